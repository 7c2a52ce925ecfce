"""What open pages ask for by themselves is drawn one after the other.

Forty pictures at once would have all connections to the database, and would share the interpreter with the one thread that
takes in metrics and tells of alerts. Who waits here has neither.

That thread goes first. It lets go of the interpreter for each answer that it writes, and has it back from a drawing thread only after
the switch interval: while one picture followed the other it answered nearly nobody, and requests for help stood for seconds among the rest.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from functools import wraps

from asgiref.sync import async_to_sync
from django.http import HttpRequest, HttpResponse
from prometheus_client import Counter

from gaia_site.background import hand_back_connection
from usability.portal.doors import View

# Then the next begins beside it: a class whose rows take long to read does not hold up the others.
TURN_S = 0.3
# A page gives up after eight seconds.
WAIT_S = 6.0
# An event loop that turns within so long has no backlog. One that never does is waited for so long, for each picture.
IDLE_TURN_S = 0.0005
GIVE_WAY_S = 0.05

PICTURES = Counter("gaia_portal_pictures_total", "Pictures of a class that open pages asked for", ["outcome"])


async def _until_loop_is_idle() -> None:
    ends_s = time.monotonic() + GIVE_WAY_S
    while (began_s := time.monotonic()) < ends_s:
        await asyncio.sleep(0)
        if time.monotonic() - began_s < IDLE_TURN_S:
            return


class _Line:
    """Threads that wait for the latest turn to end."""

    def __init__(self) -> None:
        self._next = threading.Lock()
        self._done = threading.Event()
        self._ends_s = -math.inf

    @property
    def is_busy(self) -> bool:
        return self._next.locked() or (not self._done.is_set() and time.monotonic() < self._ends_s)

    def turn(self) -> threading.Event | None:
        """Wait for it; what to set when done, or None where it did not come in time."""
        if not self._next.acquire(timeout=WAIT_S):
            return None
        try:
            self._done.wait(max(0.0, self._ends_s - time.monotonic()))
            async_to_sync(_until_loop_is_idle)()
            self._done, self._ends_s = threading.Event(), time.monotonic() + TURN_S
            return self._done
        finally:
            self._next.release()


def paced(view: View) -> View:
    """The view in its turn; put it before `teacher_page`, which turns strangers away: they take no turn.

    503 where the turn does not come. A page that has heard of no alert says `Prefer: wait=0` (RFC 7240): it gets 204
    instead of a place in the line.
    """
    line = _Line()

    @wraps(view)
    def in_turn(request: HttpRequest, *args: object, **kwargs: object) -> HttpResponse:
        if request.headers.get("Prefer") == "wait=0" and line.is_busy:
            PICTURES.labels("put_off").inc()
            return HttpResponse(status=204, headers={"Cache-Control": "no-store"})
        if not request.user.is_authenticated:
            return view(request, *args, **kwargs)
        hand_back_connection()
        done = line.turn()
        if done is None:
            PICTURES.labels("refused").inc()
            return HttpResponse(status=503, headers={"Retry-After": "5"})
        PICTURES.labels("drawn").inc()
        try:
            return view(request, *args, **kwargs)
        finally:
            done.set()

    return in_turn
