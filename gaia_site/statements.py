"""Statements that hot calls wait for, sent from the event loop itself.

The way to a thread, through Django's cursor and back costs several times what libpq does. The connection is still one of
Django's pool, so its bounds and its health check hold. PostgreSQL's manual: "Asynchronous Command Processing".
"""

from __future__ import annotations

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

from gaia_site.background import HOLD_S, is_wanted
from gaia_site.database.watched import WatchedConnection

TIMEOUT_S = 30.0
"""Of a statement that PostgreSQL works on. One that stands still is noticed sooner."""
WAKE_EVERY_S = 0.5
LOOK_EVERY_S = 0.025
"""How long somebody may have to wait for a connection that is lent and not in use."""
USES_MOST = 1_000
"""Of one plan, which may have been made for a table of a few rows."""
_NAME = b"gaia_statement"
# Through an array, so that the planner expects ten whatever is sent. Of a JSON array it expects a hundred, and reads
# whole tables for them; for an array that it can count it plans anew each time.
_GIVEN = "WITH given AS (SELECT one FROM unnest(ARRAY(SELECT jsonb_array_elements({}::jsonb))) AS one) "

Row = tuple[str, ...]


class Statement:
    """SQL over `given`, whose column `one` has each of some values as jsonb. What it returns is text, and never NULL."""

    def __init__(self, sql: str) -> None:
        self._sql = sql
        self._loan: _Loan | None = None

    def run(self, given: Sequence[Any]) -> list[Row]:
        """Its rows, by this thread's connection and within its transaction. Raises django.db.Error."""
        with connection.cursor() as cursor:
            cursor.execute(_GIVEN.format("%s") + self._sql, [msgspec.json.encode(given).decode()])
            return cursor.fetchall() if cursor.description else []

    async def run_async(self, given: Sequence[Any]) -> list[Row]:
        """As `run`, in a transaction of its own. Calls that follow one another within HOLD_S have one connection."""
        parameter = msgspec.json.encode(given)
        loan = self._loan
        if loan is None or not loan.take():
            loan = self._loan = _Loan((_GIVEN.format("$1") + self._sql).encode())
        try:
            async with asyncio.timeout(TIMEOUT_S):
                result = await loan.execute(parameter)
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


class _Loan:
    """A connection for one statement; taken by whoever makes it. A thread fetches it and hands it back: both may block."""

    def __init__(self, sql: bytes) -> None:
        self._sql = sql
        self._uses = 0
        self._used_s = 0.0
        self._is_prepared = False
        self._taken = threading.Lock()
        self._taken.acquire()
        self._over = threading.Event()
        self._lent: Future[tuple[WatchedConnection, ConnectionPool]] = Future()
        self._lent.set_running_or_notify_cancel()  # who gives up waiting does not cancel it
        threading.Thread(target=self._lend, name="gaia-loan", daemon=True).start()

    def take(self) -> bool:
        """Whether the caller has it for one `execute`; not while another has, nor once it is over."""
        return self._taken.acquire(blocking=False)

    async def execute(self, parameter: bytes) -> PGresult:
        """After any failure the loan is over, and so it is when somebody waits for the pool."""
        try:
            lent, pool = self._lent.result() if self._uses else await asyncio.wrap_future(self._lent)
            if self._uses == lent.prepare_threshold:
                lent.pgconn.send_prepare(_NAME, self._sql)
                self._is_prepared = True
                await _result_of(lent)
            if self._is_prepared:
                lent.pgconn.send_query_prepared(_NAME, [parameter])
            else:
                lent.pgconn.send_query_params(self._sql, [parameter])
            result = await _result_of(lent)
        except BaseException:
            self._over.set()
            raise
        self._uses, self._used_s = self._uses + 1, time.monotonic()
        if self._uses >= USES_MOST or is_wanted(pool):
            self._over.set()
        else:
            self._taken.release()
        return result

    def _lend(self) -> None:
        try:
            connection.ensure_connection()
        except Exception as error:  # noqa: BLE001  the edge of the thread: whoever waits gets it
            self._lent.set_exception(error)
            connection.close()
            return
        lent, pool = connection.connection, connection.pool
        self._lent.set_result((lent, pool))
        while not self._over.wait(LOOK_EVERY_S):
            if (time.monotonic() - self._used_s >= HOLD_S or is_wanted(pool)) and self.take():
                break
        if lent.pgconn.transaction_status != TransactionStatus.IDLE:
            lent.close()  # in the middle of an answer; the pool makes another
        elif self._is_prepared:
            try:
                lent.pgconn.send_close_prepared(_NAME)
                lent.wait(execute(lent.pgconn))
            except psycopg.Error:
                lent.close()
        connection.close()


async def _result_of(lent: WatchedConnection) -> PGresult:
    """Of what was sent. A commit that fails is a second result, after the statement's own."""
    results = await wait_async(lent.watched(execute(lent.pgconn)), lent.pgconn.socket, interval=WAKE_EVERY_S)
    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            with lent.left_if_unfit():
                raise error_from_result(result)
    return results[0]
