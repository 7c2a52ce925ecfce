"""A connection that waits as long as PostgreSQL works on its statement, and no longer.

No deadline tells a migration from a server that stands still; `statement_timeout` is kept by that very server, and TCP's
keepalives are answered by its host or a proxy. So a connection that hears nothing has the lookout ask.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, Self

import psycopg
from prometheus_client import Counter
from psycopg.abc import RV, PQGen

from gaia_site.database.lookout import Lookout, lookout_of

log = logging.getLogger("gaia.database")

DISK_FULL = Counter("gaia_database_disk_full_total", "Statements for which PostgreSQL had no room")

SILENT_S = 2.0
"""After so long without a byte the server is looked at, and as often from then on."""
LOST_S = 5.0
"""A statement that the server does not have after so long will not arrive, nor will the answer to one that it had."""


class Silence(psycopg.OperationalError):
    """PostgreSQL does not answer. What was sent to it may have been done, or may still be."""


class WatchedConnection(psycopg.Connection):
    """The connections of Django's pool."""

    patience_s: ClassVar[float] = 25.0
    """How long the server may be away before a statement is given up: as long as TCP waits for a host that vanished."""

    _lookout: Lookout

    @classmethod
    def connect(cls, conninfo: str = "", **parameters: Any) -> Self:
        """As psycopg's."""
        connection = super().connect(conninfo, **parameters)
        connection._lookout = lookout_of(parameters)  # noqa: SLF001  of this very class
        return connection

    def wait(self, gen: PQGen[RV], *args: Any, **kwargs: Any) -> RV:
        """Where psycopg waits, for whatever it is. Raises Silence, and the connection is then broken."""
        try:
            with self.left_if_unfit():
                return super().wait(self.watched(gen), *args, **kwargs)
        except Silence:
            self.pgconn.finish()
            raise

    @contextmanager
    def left_if_unfit(self) -> Iterator[None]:
        """A refusal that this connection would get again and again, and the next one may not, is as good as an outage.

        After a failover the next may find a server that takes writes; after a migration it prepares its statements anew.
        """
        try:
            yield
        except psycopg.errors.DiskFull:
            DISK_FULL.inc()  # here, for every statement passes; the connection is as good as any
            raise
        except psycopg.errors.ReadOnlySqlTransaction as error:
            log.error("database_read_only")  # noqa: TRY400  whoever gets the error has its traceback
            self.pgconn.finish()
            raise psycopg.OperationalError("PostgreSQL is read-only") from error
        except psycopg.errors.FeatureNotSupported as error:
            if error.diag.source_function != "RevalidateCachedQuery":  # its words depend on the language
                raise
            log.warning("database_plan_outdated")
            self.pgconn.finish()
            raise psycopg.OperationalError("the type of a column has changed") from error

    def watched(self, exchange: PQGen[RV]) -> PQGen[RV]:
        """The same exchange, which raises Silence. Whoever waits for it wakes it now and then with nothing ready."""
        try:
            wanted = next(exchange)
            heard_s = time.monotonic()
            while True:
                ready = yield wanted
                if ready:
                    heard_s = time.monotonic()
                else:
                    self._check_silence(heard_s, time.monotonic())
                wanted = exchange.send(ready)
        except StopIteration as end:
            return end.value

    def _check_silence(self, heard_s: float, now_s: float) -> None:
        sight = self._lookout.sight
        if now_s - heard_s < SILENT_S:
            return
        if sight.away_since_s is not None and now_s - max(heard_s, sight.away_since_s) >= self.patience_s:
            raise Silence("PostgreSQL does not answer")
        is_told = sight.at_work is not None and sight.began_s - heard_s >= LOST_S
        if is_told and self.pgconn.backend_pid not in sight.at_work:
            log.error("database_connection_lost")
            raise Silence("PostgreSQL answers, but no longer by this connection")
        if now_s - sight.began_s >= SILENT_S:
            self._lookout.look()
