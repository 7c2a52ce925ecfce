"""SQL statements that the fast path sends directly from the event loop.

Switching to a thread and going through Django's cursor costs several times as much as the libpq call itself.
The connection is still borrowed from Django's pool, so the pool's limits and health check apply. See
"Asynchronous Command Processing" in PostgreSQL's manual.
"""

import asyncio
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

import msgspec
import psycopg
from django.db import OperationalError, connection
from psycopg.errors import error_from_result
from psycopg.generators import execute
from psycopg.pq import ExecStatus, TransactionStatus
from psycopg.pq.abc import PGresult
from psycopg.waiting import wait_async
from psycopg_pool import ConnectionPool

from gaia_site.database.background import HOLD_S, has_waiters
from gaia_site.database.watched import WatchedConnection

TIMEOUT_S = 30.0
"""Timeout for a statement that PostgreSQL is working on. A stalled server is detected sooner."""
WAKE_EVERY_S = 0.5
CHECK_WAITERS_EVERY_S = 0.025
"""How often an idle lease checks whether someone else is waiting for its connection."""
USES_MAX = 1_000
"""Maximum executions of one prepared plan, which may have been made when the table had only a few rows."""
_NAME = b"gaia_statement"
# Going through ARRAY(...) makes the planner always estimate ten rows. For a JSON array it estimates a hundred
# and chooses sequential scans, and for an array of known length it replans every time.
_GIVEN = "WITH given AS (SELECT one FROM unnest(ARRAY(SELECT jsonb_array_elements({}::jsonb))) AS one) "

type Row = tuple[Any, ...]
"""A row of text columns. Unlike `tuple[str, ...]`, this type is accepted where the length is fixed."""


class Statement:
    """SQL that reads a batch of values from the CTE `given`, one per row in the jsonb column `one`.

    Any columns that it returns must be text and never NULL.
    """

    def __init__(self, sql: str) -> None:
        self._sql = sql
        self._lease: _ConnectionLease | None = None

    def run(self, given: Sequence[Any]) -> list[Row]:
        """Run the statement on this thread's connection, in its current transaction. Raises django.db.Error."""
        with connection.cursor() as cursor:
            cursor.execute(_GIVEN.format("%s") + self._sql, [msgspec.json.encode(given).decode()])
            return cursor.fetchall() if cursor.description else []

    async def run_async(self, given: Sequence[Any]) -> list[Row]:
        """Like `run`, but in its own transaction. Calls less than HOLD_S apart reuse the same connection."""
        parameter = msgspec.json.encode(given)
        lease = self._lease
        if lease is None or not lease.take():
            lease = self._lease = _ConnectionLease((_GIVEN.format("$1") + self._sql).encode())
        try:
            async with asyncio.timeout(TIMEOUT_S):
                result = await lease.execute(parameter)
        except TimeoutError as error:
            raise OperationalError(f"no answer within {TIMEOUT_S:.0f} s") from error
        except psycopg.Error:
            with connection.wrap_database_errors:
                raise
        columns = range(result.nfields)
        return [
            tuple((result.get_value(row, column) or b"").decode() for column in columns)
            for row in range(result.ntuples)
        ]


class _ConnectionLease:
    """A pooled connection leased to the event loop for one `Statement`. It starts out taken by its creator.

    A helper thread borrows and releases the connection, because both may block.
    """

    def __init__(self, sql: bytes) -> None:
        self._sql = sql
        self._uses = 0
        self._used_s = 0.0
        self._is_prepared = False
        self._taken = threading.Lock()
        self._taken.acquire()
        self._ended = threading.Event()
        self._borrowed: Future[tuple[WatchedConnection, ConnectionPool]] = Future()
        self._borrowed.set_running_or_notify_cancel()  # so that a waiter's cancellation cannot cancel it
        threading.Thread(target=self._hold_connection, name="gaia-loan", daemon=True).start()

    def take(self) -> bool:
        """Try to reserve the lease for one `execute`. Return False if it is in use or has ended."""
        return self._taken.acquire(blocking=False)

    async def execute(self, parameter: bytes) -> PGresult:
        """Run the statement. The lease ends on any failure, after USES_MAX uses, or if someone waits for the pool."""
        try:
            borrowed, pool = (
                self._borrowed.result() if self._uses else await asyncio.wrap_future(self._borrowed)
            )
            if self._uses == borrowed.prepare_threshold:
                borrowed.pgconn.send_prepare(_NAME, self._sql)
                self._is_prepared = True
                await _result_of(borrowed)
            if self._is_prepared:
                borrowed.pgconn.send_query_prepared(_NAME, [parameter])
            else:
                borrowed.pgconn.send_query_params(self._sql, [parameter])
            result = await _result_of(borrowed)
        except BaseException:
            self._ended.set()
            raise
        self._uses, self._used_s = self._uses + 1, time.monotonic()
        if self._uses >= USES_MAX or has_waiters(pool):
            self._ended.set()
        else:
            self._taken.release()
        return result

    def _hold_connection(self) -> None:
        try:
            connection.ensure_connection()
        except Exception as error:  # noqa: BLE001  passed on to the waiting caller
            self._borrowed.set_exception(error)
            connection.close()
            return
        borrowed, pool = connection.connection, connection.pool
        self._borrowed.set_result((borrowed, pool))
        while not self._ended.wait(CHECK_WAITERS_EVERY_S):
            if (time.monotonic() - self._used_s >= HOLD_S or has_waiters(pool)) and self.take():
                break
        if borrowed.pgconn.transaction_status != TransactionStatus.IDLE:
            borrowed.close()  # abandoned mid-statement; the pool replaces it
        elif self._is_prepared:
            try:
                borrowed.pgconn.send_close_prepared(_NAME)
                borrowed.wait(execute(borrowed.pgconn))
            except psycopg.Error:
                borrowed.close()
        connection.close()


async def _result_of(borrowed: WatchedConnection) -> PGresult:
    """Await the result of what was sent. A failed commit arrives as a second result, so all are checked."""
    results = await wait_async(
        borrowed.watched(execute(borrowed.pgconn)), borrowed.pgconn.socket, interval=WAKE_EVERY_S
    )
    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            with borrowed.closing_if_unusable():
                raise error_from_result(result)
    return results[0]
