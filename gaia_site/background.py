"""Database work for code that runs in the event loop outside Django's request handler.

There, `database_sync_to_async` gives one thread to the whole process, so one slow query stops every
socket. These threads are few, shared by all, and hand their connection back after each call: a thread
that kept one would starve the pool.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from inspect import iscoroutinefunction
from queue import Empty, SimpleQueue
from typing import Any, Generic, ParamSpec, TypeVar
from weakref import WeakKeyDictionary

from django.db import connection, connections
from psycopg_pool import ConnectionPool, PoolTimeout

from gaia_site.database.watched import Silence

THREADS = 4
HOLD_S = 0.5
"""How long folded work keeps its connection after the last call: handing it back and taking one that has to be
checked again costs more than a small query."""

P = ParamSpec("P")
R = TypeVar("R")

_POOL = ThreadPoolExecutor(max_workers=THREADS, thread_name_prefix="gaia-database")
_AHEAD = ThreadPoolExecutor(max_workers=2, thread_name_prefix="gaia-ahead")
_ASIDE = ThreadPoolExecutor(max_workers=2, thread_name_prefix="gaia-aside")

BEFORE_WAITING: ContextVar[Callable[[], object]] = ContextVar("before_waiting", default=lambda: None)
"""How the request of this thread gives up its seat (`admission`)."""


def hand_back_connection() -> None:
    """For a request's thread that is going to wait, for anything but the database; its next question takes another.

    Django keeps the connection until the answer: ten requests that wait would have all of the pool, and nobody else
    an answer. For the same reason its seat goes to the next request.
    """
    if not connection.in_atomic_block:
        connection.close()
        BEFORE_WAITING.get()()


def returning_connection(work: Callable[[], R]) -> R:
    """The result of `work`, for a thread of an executor: its connection goes back to the pool afterwards."""
    try:
        return work()
    finally:
        connections.close_all()


async def _in_thread_of(pool: ThreadPoolExecutor, work: Callable[[], R]) -> R:
    return await asyncio.get_running_loop().run_in_executor(pool, returning_connection, work)


async def in_database(function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """The result of `function`, run in one of a few threads that may use the ORM."""
    return await _in_thread_of(_POOL, lambda: function(*args, **kwargs))


async def in_database_ahead(function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """:func:`in_database` for short questions that many hot calls wait for.

    They do not queue behind the pages of a school where all teachers open theirs at once.
    """
    return await _in_thread_of(_AHEAD, lambda: function(*args, **kwargs))


async def in_database_aside(function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """:func:`in_database` for writes that may take long or wait for a lock: no socket queues behind them."""
    return await _in_thread_of(_ASIDE, lambda: function(*args, **kwargs))


class Readings:
    """What is remembered of the database, read anew beside those who use it.

    A memory may be `most_s` old. From half of that on the next caller has it read again, and goes on with what is known;
    only where that is too old does a caller wait. However many need it, it is read once.
    """

    def __init__(self) -> None:
        self._running: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[Hashable, asyncio.Task[Any]]] = (
            WeakKeyDictionary()
        )

    async def fresher(
        self, what: Hashable, age_s: float, most_s: float, read: Callable[[], Coroutine[Any, Any, R]]
    ) -> R | None:
        """What `read` found, which remembers it as well, where `what` was too old; None: go on with what is known."""
        if age_s < most_s / 2:
            return None
        running = self._running.setdefault(asyncio.get_running_loop(), {})
        reading = running.get(what)
        if reading is None:
            reading = running[what] = asyncio.create_task(read())
            reading.add_done_callback(lambda done: self._end(running, what, done))
        # It is not only this caller's to cancel.
        return await asyncio.shield(reading) if age_s >= most_s else None

    @staticmethod
    def _end(running: dict[Hashable, asyncio.Task[Any]], what: Hashable, reading: asyncio.Task[Any]) -> None:
        del running[what]
        if not reading.cancelled():
            reading.exception()  # heard by those who wait; without any it is tried again


class _HoldingThread:
    """One thread, started at its first work, that hands its connection back when nothing came for HOLD_S."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._guard = threading.Lock()
        self._thread: threading.Thread | None = None

    async def result_of(self, function: Callable[..., R], *args: object) -> R:
        """What `function` returns or raises in the thread; a failure costs it the connection."""
        loop = asyncio.get_running_loop()
        promise: asyncio.Future[R] = loop.create_future()

        def tell(settle: Callable[[Any], None], value: object) -> None:
            with suppress(RuntimeError):  # the loop was closed meanwhile: nobody waits any more
                loop.call_soon_threadsafe(_settle_open, promise, settle, value)

        def job() -> None:
            try:
                result = function(*args)
            except BaseException as error:  # noqa: BLE001  the edge of the thread: whoever waits gets it
                connections.close_all()
                tell(promise.set_exception, error)
            else:
                tell(promise.set_result, result)

        self._start()
        self._jobs.put(job)
        return await promise

    def _start(self) -> None:
        with self._guard:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="gaia-folded", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        wait_s: float | None = None
        while True:
            try:
                job = self._jobs.get(timeout=wait_s)
            except Empty:
                connections.close_all()
                wait_s = None
            else:
                job()
                wait_s = HOLD_S
                share_connection()


def share_connection() -> None:
    """For a thread that keeps its connection, between two pieces of work: it goes back where it may be broken, or another
    waits for it. A pool may have fewer than there are such threads.
    """
    if connection.connection is not None and (connection.errors_occurred or is_wanted(connection.pool)):
        connections.close_all()


def is_wanted(pool: ConnectionPool) -> bool:
    """Whether somebody waits for one of its connections."""
    return bool(pool.get_stats()["requests_waiting"])


def is_away(error: Exception) -> bool:
    """Whether the database was waited for in vain, and would be again."""
    return isinstance(error.__cause__, PoolTimeout | Silence | TimeoutError)


def _settle_open(promise: asyncio.Future[Any], settle: Callable[[Any], None], value: object) -> None:
    if not promise.done():
        settle(value)


Item = TypeVar("Item")
Result = TypeVar("Result")


class Folded(Generic[Item, Result]):
    """One call of `function` for all that waits, as a group commit: while one call runs, the next gathers.

    `function` takes a list of items and returns as many results in order. If it raises for several items
    together, each is tried alone, so that one bad item is refused alone. Unless it is a coroutine function it has a
    thread of its own, which keeps its database connection while calls follow one another within HOLD_S.
    """

    def __init__(
        self,
        function: Callable[[list[Item]], Sequence[Result] | Awaitable[Sequence[Result]]],
        limit: int = 500,
    ) -> None:
        self._call: Callable[[list[Item]], Any] = (
            function if iscoroutinefunction(function) else partial(_HoldingThread().result_of, function)
        )
        self.name: str = getattr(function, "func", function).__name__.lstrip("_")  # a partial has none
        self._limit = limit
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, _Gathering[Item, Result]] = (
            WeakKeyDictionary()
        )

    def __call__(self, item: Item) -> asyncio.Future[Result]:
        """The result for `item`, which is left out if that is cancelled before its call."""
        loop = asyncio.get_running_loop()
        gathering = self._loops.get(loop)
        if gathering is None:
            gathering = self._loops[loop] = _Gathering()
        promise: asyncio.Future[Result] = loop.create_future()
        gathering.waiting.append((item, promise))
        if gathering.running is None:
            gathering.running = loop.create_task(self._work(gathering))
        return promise

    async def _work(self, gathering: _Gathering[Item, Result]) -> None:
        try:
            while gathering.waiting:
                group = [gathering.waiting.popleft() for _ in range(min(self._limit, len(gathering.waiting)))]
                await self._settle(group)
        finally:
            gathering.running = None

    async def _settle(self, group: list[tuple[Item, asyncio.Future[Result]]]) -> None:
        parts = deque([group])
        while parts:
            part = [one for one in parts.popleft() if not one[1].done()]  # the others gave up
            try:
                results = await self._call([item for item, _ in part]) if part else []
            except Exception as error:  # noqa: BLE001  the edge: whoever waits gets the error
                # Where the database is away each would wait for it, one after the other.
                if is_away(error) or len(part) == 1:
                    for _, promise in group if is_away(error) else part:
                        _settle_open(promise, promise.set_exception, error)
                else:
                    parts.extend([one] for one in part)
            else:
                for (_, promise), result in zip(part, results, strict=True):
                    _settle_open(promise, promise.set_result, result)


@dataclass(slots=True)
class _Gathering(Generic[Item, Result]):
    """What waits in one event loop, and the task that works on it."""

    waiting: deque[tuple[Item, asyncio.Future[Result]]] = field(default_factory=deque)
    running: asyncio.Task[None] | None = None
