"""One watch a classroom and process: reads what is new in the rows and hands it to the sockets that look on.

Classrooms that poll at the same time are read together, however many sockets they have. A hint makes the next poll come at
once; without hints, because the broker is away, the poll comes every few seconds and nothing is missed.
Alerts are polled apart from seats, whose reading goes through the metrics of every pupil. Belongs to one event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from dataclasses import dataclass, field, replace
from functools import cache
from typing import TYPE_CHECKING, Protocol

from django.db import Error as DatabaseError
from prometheus_client import Gauge

from gaia_site.background import Folded, in_database
from usability import push, selectors
from usability.selectors.watch import Known, News, news_of_alerts, news_of_seats

if TYPE_CHECKING:
    import uuid
    from collections.abc import Awaitable, Callable

log = logging.getLogger("gaia.push")

POLL_EVERY_S = 3.0
# Classrooms poll in so many shifts: together they cost a fraction, and a hint waits for one shift at most.
SHIFTS = 3
READ_TIMEOUT_S = 10.0
# Hints that come meanwhile are one poll.
REST_S = 0.1
SOCKETS_LIMIT = 500
FAILURES_LIMIT = 5

SOCKETS = Gauge("gaia_usability_sockets", "Open classroom sockets of this process")

_read_alerts = Folded(news_of_alerts)
_read_seats = Folded(news_of_seats)


class Looker(Protocol):
    """A socket, as the watch sees it."""

    async def deliver(self, news: News) -> None:
        """Pass on what is new to this socket."""
        ...

    async def give_up(self) -> None:
        """Close: what is new cannot be read or passed on."""
        ...


class TooMany(Exception):
    """The classroom has as many sockets as it may have in this process."""


class Watch:
    """The sockets of one classroom, which are told what comes after `known` until it is stopped."""

    def __init__(self, known: Known) -> None:
        self.classroom_id = classroom_id = known.classroom_id
        self.lookers: set[Looker] = set()
        # Without the cursor: theirs would stay as it is now, when that of the alerts has gone back.
        seats = _Poll(_read_seats, replace(known, cursor=0), self.lookers, failures_limit=math.inf)
        self._alerts = _Poll(_read_alerts, known, self.lookers, then=seats)
        self.ear = _ear_of(asyncio.get_running_loop())
        self._tasks = [
            asyncio.create_task(poll.for_ever(), name=f"watch-{classroom_id}")
            for poll in (self._alerts, seats)
        ]

    def nudge(self) -> None:
        """Poll now."""
        self._alerts.nudged.set()

    async def stop(self) -> None:
        """End the polling."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)


@dataclass(eq=False)
class _Poll:
    """One kind of news. `known` is what all lookers have been told; a nudge goes on to `then` when they have."""

    read: Callable[[Known], Awaitable[News]]
    known: Known
    lookers: set[Looker]
    failures_limit: float = FAILURES_LIMIT
    then: _Poll | None = None
    nudged: asyncio.Event = field(default_factory=asyncio.Event)

    async def for_ever(self) -> None:
        failures = 0
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._until_shift_s()):
                    await self.nudged.wait()
            was_nudged = self.nudged.is_set()
            self.nudged.clear()
            try:
                await self._poll()
                failures = 0
            except Exception as error:
                # Whatever it is: a watch that ended would leave its sockets open and deaf.
                failures += 1
                is_expected = isinstance(error, DatabaseError | TimeoutError)
                log.warning(
                    "watch_without_database" if is_expected else "watch_failed",
                    extra={"error": type(error).__name__, "failures": failures},
                    exc_info=None if is_expected else error,
                )
                if failures >= self.failures_limit:
                    await self._tell_all(lambda looker: looker.give_up())
            if was_nudged and self.then is not None:
                self.then.nudged.set()
            await asyncio.sleep(REST_S)

    def _until_shift_s(self) -> float:
        begins_s = self.known.classroom_id.int % SHIFTS * POLL_EVERY_S / SHIFTS
        return (begins_s - asyncio.get_running_loop().time()) % POLL_EVERY_S

    async def _poll(self) -> None:
        async with asyncio.timeout(READ_TIMEOUT_S):
            news = await self.read(self.known)
        is_set_back = news.known.cursor < self.known.cursor
        self.known = news.known
        if is_set_back:  # their cursors would pass over the alerts that get those numbers again
            await self._tell_all(lambda looker: looker.give_up())
        # Also when nothing is new: each socket looks whether it may still be there.
        await self._tell_all(lambda looker: _deliver(looker, news))

    async def _tell_all(self, tell: Callable[[Looker], Awaitable[None]]) -> None:
        answers = await asyncio.gather(
            *(tell(looker) for looker in list(self.lookers)), return_exceptions=True
        )
        for answer in answers:
            if isinstance(answer, DatabaseError):
                log.warning("socket_closed", extra={"reason": type(answer).__name__})
            elif isinstance(answer, Exception):
                log.error("socket_not_told", exc_info=answer)


async def _deliver(looker: Looker, news: News) -> None:
    """Pass the news on; who could not be told is closed, and asks for what it has missed when it comes again."""
    try:
        await looker.deliver(news)
    except Exception:
        await looker.give_up()
        raise


_watches: dict[tuple[int, uuid.UUID], Watch] = {}


@cache
def _ear_of(loop: asyncio.AbstractEventLoop) -> push.Ear:
    def nudge(classroom_id: uuid.UUID) -> None:
        if watch := _watches.get((id(loop), classroom_id)):
            watch.nudge()

    return push.Ear(nudge)


async def look_on(classroom_id: uuid.UUID, looker: Looker) -> Watch:
    """Let the looker be told of what comes from now on. Raises `TooMany`.

    What the looker reads afterwards includes everything that the watch knows, of alerts and of seats, so nothing
    can fall between its own reading and what it is told.
    """
    key = (id(asyncio.get_running_loop()), classroom_id)
    watch = _watches.get(key)
    if watch is None:
        cursor = await in_database(selectors.cursor_of, classroom_id)
        first = await _read_seats(Known(classroom_id, cursor))
        watch = _watches.get(key)
        if watch is None:
            watch = _watches[key] = Watch(first.known)
    if len(watch.lookers) >= SOCKETS_LIMIT:
        raise TooMany
    watch.lookers.add(looker)
    SOCKETS.inc()
    return watch


async def look_away(watch: Watch, looker: Looker) -> None:
    """Forget the looker; the last one ends the watch."""
    if looker not in watch.lookers:
        return
    watch.lookers.discard(looker)
    SOCKETS.dec()
    if not watch.lookers:
        key = (id(asyncio.get_running_loop()), watch.classroom_id)
        if _watches.get(key) is watch:
            del _watches[key]
        await watch.stop()
