"""Database access for code that runs in the event loop, outside Django's request handler.

In that setting `database_sync_to_async` uses a single thread for the whole process, so one slow query would
stall every socket. This module uses a few shared threads instead. They release their connection after each
call, since holding on to it would starve the pool. `RefreshAhead` refreshes caches ahead of time, and `Batcher`
batches concurrent calls.
"""

import asyncio
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from inspect import iscoroutinefunction
from queue import Empty, SimpleQueue
from typing import Any
from weakref import WeakKeyDictionary

from django.db import connection, connections
from psycopg_pool import ConnectionPool, PoolTimeout

from gaia_site.database.watched import DatabaseUnresponsive

THREADS = 4
HOLD_S = 0.5
"""How long a batching thread keeps its connection after its last call.

Releasing it and borrowing another, which needs a health check, costs more than a small query.
"""


_POOL = ThreadPoolExecutor(max_workers=THREADS, thread_name_prefix="gaia-database")
_URGENT_POOL = ThreadPoolExecutor(max_workers=2, thread_name_prefix="gaia-ahead")
_SLOW_POOL = ThreadPoolExecutor(max_workers=2, thread_name_prefix="gaia-aside")

BEFORE_WAITING: ContextVar[Callable[[], object]] = ContextVar("before_waiting", default=lambda: None)
"""The callback with which the current request gives up its seat (see `admission`)."""


def release_connection() -> None:
    """Release this request's database connection and admission seat, before waiting for something else.

    Django holds the connection until the response is ready, so ten waiting requests would exhaust the pool.
    The next query borrows a new connection. Does nothing inside a transaction.
    """
    if not connection.in_atomic_block:
        connection.close()
        BEFORE_WAITING.get()()


def run_and_release_connection[R](work: Callable[[], R]) -> R:
    """Call `work` in an executor's thread, then release the thread's connection to the pool."""
    try:
        return work()
    finally:
        connections.close_all()


async def in_thread_of[R](pool: ThreadPoolExecutor, work: Callable[[], R]) -> R:
    """Like :func:`in_database`, in a thread of `pool`."""
    return await asyncio.get_running_loop().run_in_executor(pool, run_and_release_connection, work)


async def in_database[**P, R](function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Run `function` in one of a few shared threads that may use the ORM, and return its result."""
    return await in_thread_of(_POOL, lambda: function(*args, **kwargs))


async def in_database_urgent[**P, R](function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Like :func:`in_database`, for short queries that many fast-path calls wait for.

    They use separate threads, so they are not delayed when all of a school's teachers open their pages at
    once.
    """
    return await in_thread_of(_URGENT_POOL, lambda: function(*args, **kwargs))


async def in_database_slow[**P, R](function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
    """Like :func:`in_database`, for writes that may be slow or wait for a lock and must not delay sockets."""
    return await in_thread_of(_SLOW_POOL, lambda: function(*args, **kwargs))


class RefreshAhead:
    """Refresh-ahead for values that the caller caches from the database.

    A value may be up to `max_s` old. From half that age on, a caller starts a background refresh and
    continues with the cached value. Callers wait only if the value is too old, and concurrent callers share
    one read.
    """

    def __init__(self) -> None:
        self._running: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[Hashable, asyncio.Task[Any]]] = (
            WeakKeyDictionary()
        )

    async def refresh_if_due[R](
        self, key: Hashable, age_s: float, max_s: float, read: Callable[[], Coroutine[Any, Any, R]]
    ) -> R | None:
        """Refresh `key` if due. Return the result of `read` if the cached value was too old to use, else None.

        `read` must update the cache itself.
        """
        if age_s < max_s / 2:
            return None
        running = self._running.setdefault(asyncio.get_running_loop(), {})
        reading = running.get(key)
        if reading is None:
            reading = running[key] = asyncio.create_task(read())
            reading.add_done_callback(lambda done: self._end(running, key, done))
        # Shield the read, because other callers share it.
        return await asyncio.shield(reading) if age_s >= max_s else None

    @staticmethod
    def _end(running: dict[Hashable, asyncio.Task[Any]], key: Hashable, reading: asyncio.Task[Any]) -> None:
        del running[key]
        if not reading.cancelled():
            reading.exception()  # Mark it as retrieved. Any waiters get it, and the next caller retries.


class _HoldingThread:
    """A lazily started thread that keeps its database connection until it has been idle for HOLD_S."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self._guard = threading.Lock()
        self._thread: threading.Thread | None = None

    async def result_of[R](self, function: Callable[..., R], *args: object) -> R:
        """Run `function` in the thread, and return its result or raise its error. An error releases the connection."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[R] = loop.create_future()

        def settle_in_loop(settle: Callable[[Any], None], value: object) -> None:
            with suppress(RuntimeError):  # the loop has closed, so nobody is waiting
                loop.call_soon_threadsafe(_settle_if_pending, future, settle, value)

        def job() -> None:
            try:
                result = function(*args)
            except BaseException as error:  # noqa: BLE001  passed on to the waiting caller
                connections.close_all()
                settle_in_loop(future.set_exception, error)
            else:
                settle_in_loop(future.set_result, result)

        self._start()
        self._jobs.put(job)
        return await future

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
                release_connection_if_needed()


def release_connection_if_needed() -> None:
    """Release this thread's connection if it may be broken, or if another thread is waiting for the pool.

    Threads that keep a connection call this between jobs, because they may outnumber the pool's connections.
    """
    if connection.connection is not None and (connection.errors_occurred or has_waiters(connection.pool)):
        connections.close_all()


def has_waiters(pool: ConnectionPool) -> bool:
    """Return whether a thread is waiting for one of the pool's connections."""
    return bool(pool.get_stats()["requests_waiting"])


def is_database_timeout(error: Exception) -> bool:
    """Return whether `error` means that the database did not respond in time, so a retry would wait in vain too."""
    return isinstance(error.__cause__, PoolTimeout | DatabaseUnresponsive | TimeoutError)


def _settle_if_pending(future: asyncio.Future[Any], settle: Callable[[Any], None], value: object) -> None:
    if not future.done():
        settle(value)


class Batcher[Item, Result]:
    """Group commit for the event loop: items submitted while one call of `function` runs form the next batch.

    `function` takes a list of items and returns one result per item, in order. If it raises for a batch, each
    item is retried alone, so that a bad item fails only its own caller. Unless `function` is a coroutine
    function, it runs in a dedicated thread that keeps its database connection until it has been idle for
    HOLD_S.
    """

    def __init__(
        self,
        function: Callable[[list[Item]], Sequence[Result] | Awaitable[Sequence[Result]]],
        limit: int = 500,
    ) -> None:
        self._call: Callable[[list[Item]], Any] = (
            function if iscoroutinefunction(function) else partial(_HoldingThread().result_of, function)
        )
        self.name: str = getattr(function, "func", function).__name__.lstrip("_")  # a partial has no name
        self._limit = limit
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, _BatchQueue[Item, Result]] = (
            WeakKeyDictionary()
        )

    def __call__(self, item: Item) -> asyncio.Future[Result]:
        """Submit `item`, and return a future for its result. Cancelling it before its batch runs drops the item."""
        loop = asyncio.get_running_loop()
        batch_queue = self._loops.get(loop)
        if batch_queue is None:
            batch_queue = self._loops[loop] = _BatchQueue()
        future: asyncio.Future[Result] = loop.create_future()
        batch_queue.waiting.append((item, future))
        if batch_queue.running is None:
            batch_queue.running = loop.create_task(self._work(batch_queue))
        return future

    def running_for_s(self) -> float:
        """Return how long the current batch has been running, or 0 if there is none."""
        batch_queue = self._loops.get(asyncio.get_running_loop())
        began_s = batch_queue.began_s if batch_queue else None
        return 0.0 if began_s is None else time.monotonic() - began_s

    async def _work(self, batch_queue: _BatchQueue[Item, Result]) -> None:
        try:
            while batch_queue.waiting:
                group = [
                    batch_queue.waiting.popleft() for _ in range(min(self._limit, len(batch_queue.waiting)))
                ]
                batch_queue.began_s = time.monotonic()
                await self._settle(group)
        finally:
            batch_queue.running = batch_queue.began_s = None

    async def _settle(self, group: list[tuple[Item, asyncio.Future[Result]]]) -> None:
        parts = deque([group])
        while parts:
            part = [entry for entry in parts.popleft() if not entry[1].done()]  # skip cancelled items
            try:
                results = await self._call([item for item, _ in part]) if part else []
            except Exception as error:  # noqa: BLE001  passed on to the waiting callers
                # In an outage fail the whole group, since each single retry would wait for its own timeout.
                if is_database_timeout(error) or len(part) == 1:
                    for _, future in group if is_database_timeout(error) else part:
                        _settle_if_pending(future, future.set_exception, error)
                else:
                    parts.extend([entry] for entry in part)
            else:
                for (_, future), result in zip(part, results, strict=True):
                    _settle_if_pending(future, future.set_result, result)


@dataclass(slots=True)
class _BatchQueue[Item, Result]:
    """One event loop's queued items, the task that processes them, and when its current batch began."""

    waiting: deque[tuple[Item, asyncio.Future[Result]]] = field(default_factory=deque)
    running: asyncio.Task[None] | None = None
    began_s: float | None = None
