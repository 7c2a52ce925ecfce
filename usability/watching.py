"""Polling of the database for changes to watched classrooms, and fan-out to their sockets.

Each process has one `Watch` per classroom, however many sockets it has, and classrooms that poll at the same
time share their queries. A hint triggers a poll at once. Without hints, as when the broker is down, polls
still run every few seconds and nothing is missed. Alerts are polled separately from seats, whose query has to
read every student's metrics. A watch belongs to one event loop.
"""

import asyncio
import contextlib
import logging
import math
import time
from dataclasses import dataclass, field, replace
from functools import cache
from typing import TYPE_CHECKING, Protocol

from django.db import Error as DatabaseError
from prometheus_client import Gauge

from gaia_site.database.background import Batcher, in_database
from usability import priority, push, selectors
from usability.selectors.watch import Baseline, PollResult, poll_alerts, poll_seats

if TYPE_CHECKING:
    import uuid
    from collections.abc import Awaitable, Callable

log = logging.getLogger("gaia.push")

POLL_EVERY_S = 3.0
# Classrooms poll in this many staggered groups. Polling together costs a fraction of polling one by one, and
# a hint waits behind one group's query at most.
POLL_GROUPS = 3
READ_TIMEOUT_S = 10.0
# The pause after each poll. Hints that arrive during it are coalesced into one poll.
COALESCE_S = 0.1
# After a poll of the seats, the pause is this many times as long as the poll took, up to POLL_EVERY_S. A stream of
# alerts would otherwise have a busy process read them back to back, at the expense of the next alerts.
REST_FACTOR = 5
SOCKETS_LIMIT = 500
FAILURES_LIMIT = 5

SOCKETS = Gauge("gaia_usability_sockets", "Open classroom sockets of this process")

_read_alerts = Batcher(poll_alerts)
_read_seats = Batcher(poll_seats)


class Viewer(Protocol):
    """A subscriber of a watch, in practice a socket."""

    async def deliver(self, result: PollResult) -> None:
        """Send an update to the client."""
        ...

    async def give_up(self) -> None:
        """Close the connection, because updates cannot be read or delivered."""
        ...


class TooManySockets(Exception):
    """The classroom has reached its limit of sockets in this process."""


class Watch:
    """The pollers of one classroom, which send its sockets every change after `baseline` until stopped."""

    def __init__(self, baseline: Baseline) -> None:
        self.classroom_id = classroom_id = baseline.classroom_id
        self.viewers: set[Viewer] = set()
        # The seat poll gets no cursor. It would never update it, and so would pass on a stale value after the
        # alert cursor has moved back.
        seats = _Poll(_read_seats, replace(baseline, cursor=0), self.viewers, failures_limit=math.inf)
        self._alerts = _Poll(_read_alerts, baseline, self.viewers, is_urgent=True, then=seats)
        self.subscriber = _subscriber_of(asyncio.get_running_loop())
        self._tasks = [
            asyncio.create_task(poll.run_forever(), name=f"watch-{classroom_id}")
            for poll in (self._alerts, seats)
        ]

    def nudge(self) -> None:
        """Trigger a poll now."""
        self._alerts.nudged.set()

    async def stop(self) -> None:
        """Stop polling."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)


@dataclass(eq=False)
class _Poll:
    """The polling loop for one kind of update.

    `baseline` is the state that all viewers have been sent. A nudge is forwarded to the poll `then` once this
    one has delivered. If it `is_urgent`, a nudged poll has priority. If not, it gives way.
    """

    read: Callable[[Baseline], Awaitable[PollResult]]
    baseline: Baseline
    viewers: set[Viewer]
    failures_limit: float = FAILURES_LIMIT
    is_urgent: bool = False
    then: _Poll | None = None
    nudged: asyncio.Event = field(default_factory=asyncio.Event)

    async def run_forever(self) -> None:
        failures = 0
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._until_next_poll_s()):
                    await self.nudged.wait()
            if not self.is_urgent:
                await priority.give_way(time.monotonic())
            was_nudged = self.nudged.is_set()
            self.nudged.clear()
            began_s = time.monotonic()
            try:
                with priority.urgent() if was_nudged and self.is_urgent else contextlib.nullcontext():
                    await self._poll()
                failures = 0
            except Exception as error:
                # Catch everything: if the loop ended, its sockets would stay open and never be updated.
                failures += 1
                is_expected = isinstance(error, DatabaseError | TimeoutError)
                log.warning(
                    "watch_without_database" if is_expected else "watch_failed",
                    extra={"error": type(error).__name__, "failures": failures},
                    exc_info=None if is_expected else error,
                )
                if failures >= self.failures_limit:
                    await self._broadcast(lambda viewer: viewer.give_up())
            if was_nudged and self.then is not None:
                self.then.nudged.set()
            await asyncio.sleep(self._pause_after(time.monotonic() - began_s))

    def _pause_after(self, took_s: float) -> float:
        return COALESCE_S if self.is_urgent else max(COALESCE_S, min(REST_FACTOR * took_s, POLL_EVERY_S))

    def _until_next_poll_s(self) -> float:
        begins_s = self.baseline.classroom_id.int % POLL_GROUPS * POLL_EVERY_S / POLL_GROUPS
        return (begins_s - asyncio.get_running_loop().time()) % POLL_EVERY_S

    async def _poll(self) -> None:
        async with asyncio.timeout(READ_TIMEOUT_S):
            result = await self.read(self.baseline)
        has_cursor_gone_back = result.baseline.cursor < self.baseline.cursor
        self.baseline = result.baseline
        if has_cursor_gone_back:
            # The sequence has gone back, as after a database failover. The sockets' cursors would skip the
            # alerts that reuse those numbers.
            await self._broadcast(lambda viewer: viewer.give_up())
        # Deliver even if nothing is new, because that is when each socket rechecks its access.
        await self._broadcast(lambda viewer: _deliver(viewer, result))

    async def _broadcast(self, send: Callable[[Viewer], Awaitable[None]]) -> None:
        outcomes = await asyncio.gather(
            *(send(viewer) for viewer in list(self.viewers)), return_exceptions=True
        )
        for outcome in outcomes:
            if isinstance(outcome, DatabaseError):
                log.warning("socket_closed", extra={"reason": type(outcome).__name__})
            elif isinstance(outcome, Exception):
                log.error("socket_not_told", exc_info=outcome)


async def _deliver(viewer: Viewer, result: PollResult) -> None:
    """Deliver `result`, and close the socket if that fails. The client catches up when it reconnects."""
    try:
        await viewer.deliver(result)
    except Exception:
        await viewer.give_up()
        raise


_watches: dict[tuple[int, uuid.UUID], Watch] = {}


@cache
def _subscriber_of(loop: asyncio.AbstractEventLoop) -> push.HintSubscriber:
    def nudge(classroom_id: uuid.UUID) -> None:
        if watch := _watches.get((id(loop), classroom_id)):
            watch.nudge()

    return push.HintSubscriber(nudge)


async def subscribe(classroom_id: uuid.UUID, viewer: Viewer) -> Watch:
    """Subscribe `viewer` to the classroom's changes from now on. Raises `TooManySockets`.

    Any state that the viewer reads afterwards includes all alerts and seats that the watch already knows, so
    no change can fall between that read and the updates.
    """
    key = (id(asyncio.get_running_loop()), classroom_id)
    watch = _watches.get(key)
    if watch is None:
        cursor = await in_database(selectors.cursor_of, classroom_id)
        first = await _read_seats(Baseline(classroom_id, cursor))
        watch = _watches.get(key)
        if watch is None:
            watch = _watches[key] = Watch(first.baseline)
    if len(watch.viewers) >= SOCKETS_LIMIT:
        raise TooManySockets
    watch.viewers.add(viewer)
    SOCKETS.inc()
    return watch


async def unsubscribe(watch: Watch, viewer: Viewer) -> None:
    """Unsubscribe `viewer`, and stop the watch if it was the last one."""
    if viewer not in watch.viewers:
        return
    watch.viewers.discard(viewer)
    SOCKETS.dec()
    if not watch.viewers:
        key = (id(asyncio.get_running_loop()), watch.classroom_id)
        if _watches.get(key) is watch:
            del _watches[key]
        await watch.stop()
