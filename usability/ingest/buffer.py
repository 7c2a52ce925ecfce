"""Group commit: the queued batches of all requests are stored with one COPY and one commit.

A request is answered only after its batch has been committed. Two writers, each with its own connection, take
turns, so that one sends rows while the other waits for the fsync. A writer reconnects after an error. The
queue is bounded in bytes, and every commit has a timeout.

How failures reach the waiting requests:
- If the database refuses a group, each batch is retried alone, so that only the bad request fails.
- If the database is down or does not answer in time, they get `Unavailable`. Nothing was stored, unless the
  connection broke or the time ran out while the batch was being committed. A batch with an id is always safe
  to send again.
"""

import asyncio
import datetime as dt
import logging
import os
import socket
import time
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice

import psycopg
from django.conf import settings
from django.db import Error as DatabaseError
from prometheus_client import Counter as Total
from prometheus_client import Gauge, Histogram

from gaia_site.database.background import in_database
from gaia_site.database.session import SET_UP
from gaia_site.database.watched import AsyncWatchedConnection
from usability.ingest.batch import Batch, BatchKey, Mismatch, Overloaded, Refused, Unavailable
from usability.ingest.copy import Encoded
from usability.ingest.health import CountKey
from usability.ingest.transaction import write_group
from usability.storage import partitions

log = logging.getLogger("gaia.ingest")

CONNECTIONS = 2
WAITING_BYTES_LIMIT = 96 * 1024 * 1024
ROWS_A_COMMIT = 10_000
# While one writer commits, the other waits up to GATHER_S for GATHER_ROWS rows, and stops waiting when that
# commit ends. Large groups are cheaper: a commit costs the same however few rows it has, and one student's
# rows touch the same index pages. An idle buffer commits at once.
GATHER_ROWS = 5_000
GATHER_S = 0.03
CONNECT_TIMEOUT_S = 3
COMMIT_TIMEOUT_S = 8.0
# No commit begins for a batch older than this. A commit goes on after its request has timed out, and it must
# end before readers of the table take its receipt time for settled (usability.ingest.rows, SETTLE).
QUEUED_MAX_S = 6.0
RECONNECT_PAUSE_S = 0.5
COUNTS_EVERY_S = 5.0
# The most health counts that wait for their commit. Senders choose the labels, and can invent them faster than
# commits store them.
COUNTS_LIMIT = 50_000
# Large enough for a whole commit (the OS may grant less). With a smaller buffer the server would sit idle
# until the event loop sends the next part, and the loop can be busy decoding for tens of milliseconds.
SEND_BUFFER_BYTES = 2 * 1024 * 1024

STORED = Total("gaia_ingest_metrics_total", "Metrics stored")
COMMITS = Histogram(
    "gaia_ingest_commit_seconds",
    "Time of one group commit",
    buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 8),
)
COMMIT_ROWS = Histogram(
    "gaia_ingest_commit_rows",
    "Metrics of one group commit",
    buckets=(1, 10, 100, 500, 1000, 2500, 5000, 10000),
)
WAITING = Gauge("gaia_ingest_waiting_bytes", "Memory of metrics that wait for their commit")
FAILURES = Total("gaia_ingest_failures_total", "Commits and requests that failed to store metrics", ["why"])


class WriteBuffer:
    """The write buffer of one event loop.

    `committed` is called after each commit, in commit order, with the batches that the commit stored.
    `unconfirmed` is called with the batches of a commit that was cut off, and so may have stored them.
    """

    def __init__(
        self,
        conninfo: str,
        committed: Callable[[Sequence[Encoded]], None],
        *,
        unconfirmed: Callable[[Sequence[Encoded]], None] = lambda _batches: None,
    ) -> None:
        self._conninfo = conninfo
        self._committed = committed
        self._unconfirmed = unconfirmed
        self._waiting: deque[Batch] = deque()
        self._waiting_bytes = 0
        self._waiting_rows = 0
        self._committing = 0
        self._arrived = asyncio.Event()
        self._gathered = asyncio.Event()
        self._writers: list[asyncio.Task[None]] = []
        self._connected: set[asyncio.Task[None] | None] = set()
        self._closing = False
        self._counts: Counter[CountKey] = Counter()
        self._counts_due_s = 0.0

    def count(self, key: CountKey, amount: int = 1) -> None:
        """Add to an app's health counts, which are stored with a commit a few seconds later.

        A new key is dropped while `COUNTS_LIMIT` others are waiting.
        """
        if len(self._counts) >= COUNTS_LIMIT and key not in self._counts:
            return
        self._start()
        if not self._counts:
            # Without pending counts the writers sleep with no timeout, so wake them to set one. Later counts
            # need not wake them again.
            self._arrived.set()
        self._counts[key] += amount

    async def store(self, batch: Batch) -> bool:
        """Wait until `batch` is durable, and return whether it was a duplicate.

        The caller sets the timeout. Raises `Overloaded`, `Unavailable`, `Refused` or `Mismatch`.
        """
        if self._waiting_bytes + batch.size_bytes > WAITING_BYTES_LIMIT or self._closing:
            raise Overloaded("the write buffer is full or closing")
        self._start()
        self._waiting.append(batch)
        self._waiting_bytes += batch.size_bytes
        self._waiting_rows += len(batch.rows)
        WAITING.set(self._waiting_bytes)
        self._arrived.set()
        if self._waiting_rows >= GATHER_ROWS:
            self._gathered.set()
        return await batch.done

    async def close(self) -> None:
        """Stop accepting batches, flush the queue and close the connections."""
        self._closing = True
        self._arrived.set()
        self._gathered.set()
        if self._writers:
            await asyncio.wait(self._writers, timeout=COMMIT_TIMEOUT_S)
        for writer in self._writers:
            writer.cancel()
        await asyncio.gather(*self._writers, return_exceptions=True)
        self._fail_waiting(Unavailable("the process is shutting down"))

    # ------------------------------------------------------------ the writers

    def _start(self) -> None:
        self._writers = [writer for writer in self._writers if not writer.done()]
        while len(self._writers) < CONNECTIONS and not self._closing:
            self._writers.append(asyncio.create_task(self._run_writer(), name="ingest-writer"))

    async def _run_writer(self) -> None:
        connection: AsyncWatchedConnection | None = None
        writer = asyncio.current_task()
        try:
            while True:
                if connection is None:
                    self._connected.discard(writer)
                else:
                    self._connected.add(writer)
                while not self._waiting and not self._has_counts_due():
                    if self._closing and not self._counts:
                        return
                    await self._wait_for_work()
                if connection is None and self._connected:
                    connection = await self._try_second_connection()
                    continue
                if self._committing:
                    await self._gather()
                group = self._take()
                if not group and not self._has_counts_due():
                    continue  # the other writer has taken the batches
                self._committing += 1
                try:
                    connection = await self._store_group(connection, group)
                finally:
                    self._committing -= 1
                    self._gathered.set()
        finally:
            self._connected.discard(writer)
            if connection is not None:
                await connection.close()

    async def _try_second_connection(self) -> AsyncWatchedConnection | None:
        """Connect while the other writer has a connection, or return None after a pause.

        This runs before any batch is dequeued. If the database has no connection to spare, no request fails
        and the other writer stores everything.
        """
        try:
            async with asyncio.timeout(COMMIT_TIMEOUT_S):
                return await self._connect()
        except (psycopg.Error, OSError) as error:
            log.warning("ingest_has_one_connection", extra={"reason": str(error)})
            await asyncio.sleep(RECONNECT_PAUSE_S)
            return None

    async def _gather(self) -> None:
        """Wait for more batches while the other writer is committing."""
        if self._waiting_rows >= GATHER_ROWS or self._closing:
            return
        self._gathered.clear()
        try:
            async with asyncio.timeout(GATHER_S):
                await self._gathered.wait()
        except TimeoutError:
            pass

    async def _wait_for_work(self) -> None:
        self._arrived.clear()
        if self._waiting or self._closing:
            self._arrived.set()
            await asyncio.sleep(0)
            return
        pause = None
        if self._counts:
            pause = max(0.05, self._counts_due_s - asyncio.get_running_loop().time())
        try:
            async with asyncio.timeout(pause):
                await self._arrived.wait()
        except TimeoutError:
            pass

    def _has_counts_due(self) -> bool:
        return bool(self._counts) and (
            self._closing or asyncio.get_running_loop().time() >= self._counts_due_s
        )

    def _take(self) -> list[Batch]:
        """Dequeue batches up to one commit's worth of rows.

        A batch whose request was cancelled or timed out is dropped, which is safe because it was never
        acknowledged.
        """
        group: list[Batch] = []
        rows = 0
        while self._waiting and (not group or rows + len(self._waiting[0].rows) <= ROWS_A_COMMIT):
            batch = self._waiting.popleft()
            self._waiting_bytes -= batch.size_bytes
            self._waiting_rows -= len(batch.rows)
            if not batch.done.done():
                group.append(batch)
                rows += len(batch.rows)
        WAITING.set(self._waiting_bytes)
        return group

    def _fail_waiting(self, error: Exception) -> None:
        while self._waiting:
            self._waiting.popleft().fail(error)
        self._waiting_bytes = self._waiting_rows = 0
        WAITING.set(0)

    async def _store_group(
        self, connection: AsyncWatchedConnection | None, group: list[Batch]
    ) -> AsyncWatchedConnection | None:
        """Store `group` and resolve its batches. Return the connection to reuse, or None if it was lost."""
        group = _without_overdue(group)
        counts = self._take_counts()
        try:
            async with asyncio.timeout(COMMIT_TIMEOUT_S):
                # Input on an idle connection can only be the server's notice of termination.
                if connection is not None and connection.has_unread_input():
                    await connection.close()
                    connection = None
                if connection is None:
                    connection = await self._connect()
                await self._commit(connection, group, counts)
        except (
            psycopg.OperationalError,
            psycopg.InterfaceError,
            psycopg.errors.ReadOnlySqlTransaction,
            DatabaseError,
            OSError,
            TimeoutError,
        ) as error:
            self._requeue_counts(counts)
            await self._handle_outage(connection, group, error)
            return None
        except (psycopg.Error, UnicodeError) as error:
            self._requeue_counts(counts)
            FAILURES.labels("refused").inc()
            # Log no traceback, because the error message quotes the row.
            log.error("ingest_commit_refused", extra={"batches": len(group), "error": type(error).__name__})  # noqa: TRY400
            if len(group) > 1 or counts:  # another batch or the counts may be at fault
                return await self._store_singly(connection, group)
            self._fail_group(group, Refused(type(error).__name__))
        except BaseException:
            self._fail_group(group, Unavailable("the process is shutting down"))
            raise
        return connection

    async def _handle_outage(
        self, connection: AsyncWatchedConnection | None, group: list[Batch], error: Exception
    ) -> None:
        """Handle a database that is down or too slow: fail `group`, disconnect and pause before retrying."""
        FAILURES.labels("unavailable").inc()
        log_fields = {"batches": len(group), "error": type(error).__name__}
        # The message is safe to log only if we never connected, since it then cannot quote a row.
        log.error(
            "ingest_database_unavailable", extra=log_fields | ({} if connection else {"reason": str(error)})
        )
        self._fail_group(group, Unavailable("the database is not available"))
        if connection is not None:
            self._unconfirmed([batch.encoded for batch in group])
            # Closing the socket aborts a running statement without waiting for the server to answer.
            await connection.close()
        await asyncio.sleep(RECONNECT_PAUSE_S)

    async def _store_singly(
        self, connection: AsyncWatchedConnection | None, group: list[Batch]
    ) -> AsyncWatchedConnection | None:
        """Retry each batch of a refused group alone. A batch that is refused alone fails with `Refused`."""
        left = deque(group)
        current = connection
        try:
            while left:
                current = await self._store_group(current, [left.popleft()])
                if current is None:
                    break
        finally:
            self._fail_group(list(left), Unavailable("the database is not available"))
        return current

    @staticmethod
    def _fail_group(group: list[Batch], error: Exception) -> None:
        for batch in group:
            batch.fail(error)

    # ------------------------------------------------------------ one transaction

    async def _connect(self) -> AsyncWatchedConnection:
        connection = await AsyncWatchedConnection.connect(
            self._conninfo,
            autocommit=True,
            connect_timeout=CONNECT_TIMEOUT_S,
            application_name="gaia-ingest",
            prepare_threshold=settings.DATABASES["default"]["OPTIONS"]["prepare_threshold"],
        )
        with socket.socket(fileno=os.dup(connection.fileno())) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        try:
            await connection.execute(SET_UP, prepare=False)
            # These are not passed as connection `options`, which PgBouncer rejects. PgBouncer tracks the time
            # zone per client but would leak the statement timeout to other clients, so the timeout is set
            # only on a direct connection. Behind PgBouncer, the process id we were given differs from the
            # server's.
            await connection.execute(
                "SELECT set_config('timezone', 'UTC', false),"
                " CASE WHEN pg_backend_pid() = %s THEN set_config('statement_timeout', %s, false) END",
                [connection.info.backend_pid, str(int(COMMIT_TIMEOUT_S * 1000))],
            )
            # Terminate ingest transactions that are stuck waiting for their client, such as a hung web
            # process. They hold locks on batch ids that clients may now be retrying here, and no server
            # timeout ends a COPY that is waiting for data.
            with suppress(psycopg.errors.InsufficientPrivilege):  # our role may not be allowed to do this
                await connection.execute(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'gaia-ingest'"
                    " AND datname = current_database() AND usename = current_user"
                    " AND wait_event = 'ClientRead' AND xact_start < now() - %s",
                    [dt.timedelta(seconds=COMMIT_TIMEOUT_S)],
                )
        except BaseException:
            await connection.close()
            raise
        return connection

    async def _commit(
        self, connection: AsyncWatchedConnection, group: list[Batch], counts: Counter[CountKey]
    ) -> None:
        repeated, fresh = _split_off_repeats(group)
        with COMMITS.time():
            try:
                stored = await write_group(connection, fresh, counts, COMMIT_TIMEOUT_S)
            except psycopg.errors.CheckViolation as refusal:
                if not partitions.is_day_missing(refusal):
                    raise
                await in_database(partitions.ensure_partitions, dt.datetime.now(tz=dt.UTC).date())
                stored = await write_group(connection, fresh, counts, COMMIT_TIMEOUT_S)
        rows = sum(len(batch.rows) for batch in stored)
        STORED.inc(rows)
        COMMIT_ROWS.observe(rows)
        if stored:
            # This comes first, or detection would wait for hundreds of responses to be written.
            self._committed([batch.encoded for batch in stored])
        was_stored = set(map(id, stored))
        for batch in fresh:
            batch.settle(is_duplicate=id(batch) not in was_stored)
        for batch, first in repeated:
            _settle_repeat(batch, first)

    # ------------------------------------------------------------ counts of an app's health

    def _take_counts(self) -> Counter[CountKey]:
        """Remove and return the counts that are due, at most one commit's worth of rows.

        Without the cap, a backlog too large to store within the timeout would be retried forever, and each
        attempt would fail the metrics in the same commit.
        """
        if not self._has_counts_due():
            return Counter()
        counts = Counter({key: self._counts.pop(key) for key in list(islice(self._counts, ROWS_A_COMMIT))})
        if not self._counts:
            self._counts_due_s = asyncio.get_running_loop().time() + COUNTS_EVERY_S
        return counts

    def _requeue_counts(self, counts: Counter[CountKey]) -> None:
        # Postpone all counts, even if more are pending, so that the metrics are retried without them.
        # While closing they are always due, and would be retried without a pause.
        if counts and not self._closing:
            self._counts.update(counts)
            self._counts_due_s = asyncio.get_running_loop().time() + COUNTS_EVERY_S


def _without_overdue(group: list[Batch]) -> list[Batch]:
    """Fail the batches that are older than `QUEUED_MAX_S`, and return the others."""
    oldest_s = time.monotonic() - QUEUED_MAX_S
    for batch in group:
        if batch.made_s < oldest_s:
            batch.fail(Unavailable("not stored in time"))
    return [batch for batch in group if batch.made_s >= oldest_s]


def _split_off_repeats(group: list[Batch]) -> tuple[list[tuple[Batch, Batch]], list[Batch]]:
    """Split off the batches whose id appears earlier in `group`.

    Return the (repeat, first occurrence) pairs, and the group without the repeats.
    """
    first: dict[BatchKey, Batch] = {}
    repeated: list[tuple[Batch, Batch]] = []
    fresh: list[Batch] = []
    for batch in group:
        known = first.setdefault(batch.batch_key, batch) if batch.batch_key else batch
        if known is batch:
            fresh.append(batch)
        else:
            repeated.append((batch, known))
    return repeated, fresh


def _settle_repeat(batch: Batch, first: Batch) -> None:
    # If the id was known before this group, `first` was not stored and may itself be a mismatch.
    stored = first.fingerprint if first.stored_fingerprint is None else first.stored_fingerprint
    if batch.fingerprint == stored:
        batch.settle(is_duplicate=True)
    else:
        batch.fail(Mismatch("the batch id was used with another body"))
