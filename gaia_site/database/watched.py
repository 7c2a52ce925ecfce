"""A connection that waits for as long as PostgreSQL is working on its statement, and no longer.

No fixed timeout can tell a long migration from a stalled server. `statement_timeout` is enforced by that same
server, and TCP keepalives are answered by its host or a proxy. So a connection that receives nothing has the
`Prober` check the server.
"""

import logging
import select
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, ClassVar, Self

import psycopg
from prometheus_client import Counter
from psycopg.abc import RV, PQGen
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq.abc import PGconn
from psycopg.waiting import Wait

from gaia_site.database.probe import Prober, prober_of

log = logging.getLogger("gaia.database")

DISK_FULL = Counter("gaia_database_disk_full_total", "Statements for which PostgreSQL had no room")
disk_was_full = threading.Event()
"""Set whenever PostgreSQL has no room for a statement of this process. The check before a claim clears it."""

SILENT_S = 2.0
"""How long a connection may receive nothing before the server is probed, and the interval between probes."""
LOST_S = 5.0
"""If the backend is not busy after this much silence, the statement or its reply is presumed lost."""


class LoggedOutage(psycopg.OperationalError):
    """An outage whose cause was logged where it was detected, so callers need not log a traceback."""


class DatabaseReadOnly(LoggedOutage):
    """PostgreSQL refused a write, as a standby does."""


class DatabaseUnresponsive(LoggedOutage):
    """PostgreSQL is not responding. What was sent may have been executed, or may still be."""


class _Watching:
    """The part that the blocking and the asynchronous connection share."""

    patience_s: ClassVar[float] = 25.0
    """How long the server may be down before a statement is abandoned. Equal to our TCP timeout for a vanished host.
    """

    pgconn: PGconn
    _prober: Prober

    def watched(self, exchange: PQGen[RV]) -> PQGen[RV]:
        """Wrap `exchange` to raise DatabaseUnresponsive. The caller must resume it periodically, even when nothing is ready."""
        try:
            wanted = next(exchange)
            received_at_s = time.monotonic()
            while True:
                ready = yield wanted
                if ready:
                    received_at_s = time.monotonic()
                elif self._is_silent(wanted, received_at_s):
                    self._check_silence(received_at_s, time.monotonic())
                wanted = exchange.send(ready)
        except StopIteration as end:
            return end.value

    def has_unread_input(self) -> bool:
        """Return whether the server has sent anything that is still unread, or has closed the connection."""
        poll = select.poll()
        poll.register(self.pgconn.socket, select.POLLIN)
        return bool(poll.poll(0))

    def _is_silent(self, wanted: Wait, received_at_s: float) -> bool:
        if time.monotonic() - received_at_s < SILENT_S:
            return False
        # Ask the socket itself: after a stall, uvloop runs its timers before it reports what has arrived.
        return not (wanted & Wait.R and self.has_unread_input())

    def _check_silence(self, received_at_s: float, now_s: float) -> None:
        last_result = self._prober.last_result
        if (
            last_result.away_since_s is not None
            and now_s - max(received_at_s, last_result.away_since_s) >= self.patience_s
        ):
            raise DatabaseUnresponsive("PostgreSQL does not answer")
        if (
            last_result.at_work is not None
            and last_result.began_s - received_at_s >= LOST_S
            and self.pgconn.backend_pid not in last_result.at_work
        ):
            log.error("database_connection_lost")
            raise DatabaseUnresponsive("PostgreSQL is up, but this connection to it was lost")
        if now_s - last_result.began_s >= SILENT_S:
            self._prober.start_probing()


class WatchedConnection(_Watching, psycopg.Connection):
    """The connection class of Django's pool, which detects an unresponsive server."""

    @classmethod
    def connect(cls, conninfo: str = "", **parameters: Any) -> Self:
        """Connect, and attach the server's prober."""
        connection = super().connect(conninfo, **parameters)
        connection._prober = prober_of(parameters)  # noqa: SLF001  our own class
        return connection

    def wait(self, gen: PQGen[RV], *args: Any, **kwargs: Any) -> RV:
        """Run any blocking psycopg operation under watch. Raises DatabaseUnresponsive, which leaves the connection closed."""
        try:
            with self.closing_if_unusable():
                return super().wait(self.watched(gen), *args, **kwargs)
        except DatabaseUnresponsive:
            self.pgconn.finish()
            raise

    @contextmanager
    def closing_if_unusable(self) -> Generator[None]:
        """Close the connection and report an outage for errors that only a new connection can get past.

        After a failover, a new connection may reach a writable server. After a migration, it prepares its
        statements afresh.
        """
        try:
            yield
        except psycopg.errors.DiskFull:
            # Noted here because every statement but ingest's passes through. The connection itself is fine.
            _note_disk_full()
            raise
        except psycopg.errors.ReadOnlySqlTransaction as error:
            log.error("database_read_only")  # noqa: TRY400  not a bug of ours
            self.pgconn.finish()
            raise DatabaseReadOnly("PostgreSQL is read-only") from error
        except psycopg.errors.FeatureNotSupported as error:
            if error.diag.source_function != "RevalidateCachedQuery":  # the message is localized
                raise
            log.warning("database_plan_outdated")
            self.pgconn.finish()
            raise psycopg.OperationalError("the type of a column has changed") from error


class AsyncWatchedConnection(_Watching, psycopg.AsyncConnection):
    """The connection class of ingest's writers, which detects a lost connection.

    If the server is down, their commit timeout ends the wait before `patience_s` does.
    """

    @classmethod
    async def connect(cls, conninfo: str = "", **parameters: Any) -> Self:
        """Connect, and attach the prober of the server that `conninfo` names."""
        connection = await super().connect(conninfo, **parameters)
        connection._prober = prober_of(conninfo_to_dict(conninfo))  # noqa: SLF001  our own class
        return connection

    async def wait(self, gen: PQGen[RV], *args: Any, **kwargs: Any) -> RV:
        """Like `WatchedConnection.wait`, but the server's own errors pass unchanged."""
        try:
            return await super().wait(self.watched(gen), *args, **kwargs)
        except DatabaseUnresponsive:
            self.pgconn.finish()
            raise
        except psycopg.errors.DiskFull:
            _note_disk_full()
            raise


def _note_disk_full() -> None:
    DISK_FULL.inc()
    disk_was_full.set()
