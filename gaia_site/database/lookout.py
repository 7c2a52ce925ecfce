"""Whether PostgreSQL answers at all, and for whom it works: asked by a new connection where the others are silent."""

from __future__ import annotations

import logging
import math
import socket
import threading
import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from typing import Any

import psycopg
from psycopg.abc import RV, PQGen

log = logging.getLogger("gaia.database")

LOOK_TIMEOUT_S = 5
"""To connect, and again for the answer."""
PAUSE_S = 0.1
"""Between two looks at a server that is away: so long after it is back it is still taken for away."""

# Who has just finished still counts: that answer is on its way.
_AT_WORK = (
    "SELECT pg_backend_pid(), ARRAY(SELECT pid FROM pg_stat_activity"
    " WHERE (state LIKE 'idle%' AND state_change < now() - interval '2 s') IS NOT TRUE)"
)


@dataclass(frozen=True, slots=True)
class Sight:
    """What one look found; times are monotonic.

    `away_since_s` None: the server answered. `at_work`: its processes that have a statement, None where it did not tell.
    """

    began_s: float
    away_since_s: float | None = None
    at_work: frozenset[int] | None = None


class Lookout:
    """Of one server. It looks when it is asked to, and then until the server answers; `sight` is the last look's."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        self.sight = Sight(-math.inf)
        self._parameters = parameters
        self._looking = threading.Lock()

    def look(self) -> None:
        """Begin to, unless a look is under way. It does not block: the event loop asks too."""
        if not self._looking.locked():
            threading.Thread(target=self._look_until_answered, name="gaia-lookout", daemon=True).start()

    def _look_until_answered(self) -> None:
        with self._looking:
            self.sight = self._seen()
            if self.sight.away_since_s is None:
                return
            log.error("database_away")
            while self.sight.away_since_s is not None:
                time.sleep(PAUSE_S)
                self.sight = self._seen()
            log.info("database_back")

    def _seen(self) -> Sight:
        began_s = time.monotonic()
        parameters = {**self._parameters, "connect_timeout": LOOK_TIMEOUT_S}
        try:
            socket.socket().close()  # libpq would not say that we have no file to spare
            connection = _Brief.connect(autocommit=True, **parameters)
        except (psycopg.Error, OSError) as error:
            if _is_ours(error):
                return Sight(began_s, self.sight.away_since_s)
            return Sight(began_s, None if _is_refusal(error) else self.sight.away_since_s or began_s)
        with closing(connection):
            return Sight(began_s, at_work=_at_work(connection))


class _Brief(psycopg.Connection):
    def wait(self, gen: PQGen[RV], *args: Any, **kwargs: Any) -> RV:
        return super().wait(gen, timeout=LOOK_TIMEOUT_S)


def _at_work(connection: _Brief) -> frozenset[int] | None:
    try:
        ((own_pid, pids),) = connection.execute(_AT_WORK)
    except psycopg.Error:
        # A full pooler lets it wait. Each statement given up for that would leave a process behind, waiting for its lock.
        return None
    # A pooler tells its clients numbers of its own making.
    return frozenset(pids) if own_pid == connection.info.backend_pid else None


def _is_ours(error: Exception) -> bool:
    """Whether the server was not even asked, for want of its address or of a socket: connections that are there work."""
    if not isinstance(error, psycopg.Error):
        return True
    return error.pgconn is None and not isinstance(error, psycopg.errors.ConnectionTimeout)


def _is_refusal(error: Exception) -> bool:
    """Whether it is the server's own word, such as "too many clients": then it is there.

    A connection that failed has no SQLSTATE. But libpq puts two blanks after a server's severity, in any language.
    """
    return ":  " in str(error)


def lookout_of(parameters: Mapping[str, Any]) -> Lookout:
    """This process's one for the server that Django connects to with these; libpq's own among them are text."""
    return _lookout_of(frozenset(one for one in parameters.items() if isinstance(one[1], str)))


@cache
def _lookout_of(parameters: frozenset[tuple[str, str]]) -> Lookout:
    return Lookout(dict(parameters))
