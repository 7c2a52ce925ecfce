"""Serialises the rendering of the fragments that open live pages poll for.

Forty concurrent renderings would take every database connection, and would compete for the GIL with the event
loop, the one thread that ingests metrics and pushes alerts. A request that waits here holds neither.

The event loop also gets priority between renderings. It releases the GIL for every response that it writes,
and gets it back from a rendering thread only after the switch interval. With back-to-back renderings it would
answer almost nobody, and help requests would wait for seconds behind other metrics.
"""

import asyncio
import threading
import time
from functools import wraps

from asgiref.sync import async_to_sync
from django.http import HttpRequest, HttpResponse
from prometheus_client import Counter

from gaia_site.database.background import release_connection
from usability import priority
from usability.portal.decorators import View

# How long a rendering holds up the next. One that waits for the database must not stall the other classes.
TURN_S = 0.3
# A turn is extended up to this while the process uses more than BUSY_CORES. There is then little time to spare on
# the GIL, and each further rendering would take its share from the event loop.
BUSY_TURN_S = 2.0
BUSY_CORES = 0.6
# The longest wait for a turn. The page's own timeout is ten seconds, which must cover the rendering too.
WAIT_S = 6.0
# The event loop counts as idle if one iteration takes less than IDLE_TURN_S. Each rendering waits up to
# IDLE_WAIT_S for that.
IDLE_TURN_S = 0.0005
IDLE_WAIT_S = 0.05

FRAGMENTS = Counter(
    "gaia_portal_pictures_total", "Pictures of a class that open pages asked for", ["outcome"]
)


async def _until_loop_is_free(arrived_s: float) -> None:
    """Wait for the alerts that are on their way, and then for the event loop to be idle."""
    await priority.give_way(arrived_s)
    ends_s = time.monotonic() + IDLE_WAIT_S
    while (began_s := time.monotonic()) < ends_s:
        await asyncio.sleep(0)
        if time.monotonic() - began_s < IDLE_TURN_S:
            return


class _Turn:
    """One rendering's turn. It lasts until `done` is set, or its time is up."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self._began_s, self._began_cpu_s = time.monotonic(), time.process_time()

    def left_s(self) -> float:
        """Return how long to wait before asking again, or 0 if the turn is over."""
        if self.done.is_set():
            return 0.0
        lasted_s = time.monotonic() - self._began_s
        is_busy = time.process_time() - self._began_cpu_s > BUSY_CORES * lasted_s
        return min(TURN_S, max(0.0, TURN_S - lasted_s, BUSY_TURN_S - lasted_s if is_busy else 0.0))


class _TurnQueue:
    """A queue of threads that take turns."""

    def __init__(self) -> None:
        self._next = threading.Lock()
        self._turn = _Turn()
        self._turn.done.set()

    @property
    def is_busy(self) -> bool:
        return self._next.locked() or self._turn.left_s() > 0

    def acquire_turn(self) -> threading.Event | None:
        """Wait for a turn. Return the event to set when done, or None after `WAIT_S` without a turn."""
        arrived_s = time.monotonic()
        if not self._next.acquire(timeout=WAIT_S):
            return None
        try:
            while left_s := self._turn.left_s():
                if time.monotonic() - arrived_s > WAIT_S:
                    return None
                self._turn.done.wait(left_s)
            async_to_sync(_until_loop_is_free)(arrived_s)
            self._turn = _Turn()
            return self._turn.done
        finally:
            self._next.release()


def _not_now(outcome: str) -> HttpResponse:
    """Tell the page to ask again. An error would make it report being offline, and replace its working socket."""
    FRAGMENTS.labels(outcome).inc()
    return HttpResponse(status=204, headers={"Cache-Control": "no-store"})


def one_at_a_time(view: View) -> View:
    """Make the view's requests take turns, and respond with 204 if a turn does not come in time.

    Apply this outside `teacher_page`. Anonymous requests skip the queue, and are rejected there.

    A page that is polling routinely, not because of an alert, sends `Prefer: wait=0` (RFC 7240). It gets 204
    if it would have to queue.
    """
    queue = _TurnQueue()

    @wraps(view)
    def in_turn(request: HttpRequest, *args: object, **kwargs: object) -> HttpResponse:
        if request.headers.get("Prefer") == "wait=0" and queue.is_busy:
            return _not_now("put_off")
        if not request.user.is_authenticated:
            return view(request, *args, **kwargs)
        release_connection()
        done = queue.acquire_turn()
        if done is None:
            return _not_now("refused")
        FRAGMENTS.labels("drawn").inc()
        try:
            return view(request, *args, **kwargs)
        finally:
            done.set()

    return in_turn
