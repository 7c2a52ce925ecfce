"""A probe that opens a fresh connection to see whether PostgreSQL is up and which of its backends are busy.

It runs when pooled connections go silent, to tell a slow statement from a dead server or a lost connection.
"""

import logging
import math
import re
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

PROBE_TIMEOUT_S = 5
"""The timeout for connecting, and again for the query."""
PAUSE_S = 0.1
"""The pause between probes of a server that is down, and so the delay in noticing that it is back."""

# A backend that has only just gone idle still counts as busy, because its reply may be in transit.
_BUSY_BACKENDS = (
    "SELECT pg_backend_pid(), ARRAY(SELECT pid FROM pg_stat_activity"
    " WHERE (state LIKE 'idle%' AND state_change < now() - interval '2 s') IS NOT TRUE)"
)

# The replies of a server in recovery. "Shutting down" is not among them: open connections may still work then.
_RECOVERING = re.compile(
    r"FATAL:  the database system is (starting up|in recovery mode|not (yet )?accepting connections)"
    r"(\n(DETAIL|HINT):  .*)*"
)
# PgBouncer's reply, to a login or a query, when it has no connection to the server and cannot open one.
_POOLER_WITHOUT_SERVER = re.compile(r"(\w+:  )?server login has been failing.*")


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of one probe. Times are monotonic.

    `away_since_s` is None if the server is up. `at_work` holds the pids of the backends that are running
    a statement, or None if that is unknown.
    """

    began_s: float
    away_since_s: float | None = None
    at_work: frozenset[int] | None = None


class Prober:
    """The prober of one server. It probes on request, then until the server responds."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        self.last_result = ProbeResult(-math.inf)
        self._parameters = parameters
        self._probing = threading.Lock()

    def start_probing(self) -> None:
        """Start probing, unless that is under way. It never blocks, because the event loop calls it too."""
        if not self._probing.locked():
            threading.Thread(target=self._probe_until_answered, name="gaia-lookout", daemon=True).start()

    def _probe_until_answered(self) -> None:
        with self._probing:
            self.last_result = self._probe()
            if self.last_result.away_since_s is None:
                return
            log.error("database_away")
            while self.last_result.away_since_s is not None:
                time.sleep(PAUSE_S)
                self.last_result = self._probe()
            log.info("database_back")

    def _probe(self) -> ProbeResult:
        began_s = time.monotonic()
        parameters = {**self._parameters, "connect_timeout": PROBE_TIMEOUT_S}
        try:
            # Detects running out of file descriptors, which libpq would not report as such.
            socket.socket().close()
            with closing(_ProbeConnection.connect(autocommit=True, **parameters)) as connection:
                return ProbeResult(began_s, at_work=_busy_backends(connection))
        except _PoolerWithoutServer:
            return ProbeResult(began_s, self.last_result.away_since_s or began_s)
        except (psycopg.Error, OSError) as error:
            if _is_local_failure(error):
                return ProbeResult(began_s, self.last_result.away_since_s)
            return ProbeResult(
                began_s, None if _is_refusal(error) else self.last_result.away_since_s or began_s
            )


class _PoolerWithoutServer(Exception):
    """A pooler accepted the connection, but cannot reach PostgreSQL."""


class _ProbeConnection(psycopg.Connection):
    def wait(self, gen: PQGen[RV], *args: Any, **kwargs: Any) -> RV:
        return super().wait(gen, timeout=PROBE_TIMEOUT_S)


def _busy_backends(connection: _ProbeConnection) -> frozenset[int] | None:
    try:
        ((own_pid, pids),) = connection.execute(_BUSY_BACKENDS)
    except psycopg.Error as error:
        if _POOLER_WITHOUT_SERVER.search(str(error)):
            raise _PoolerWithoutServer from error
        # Report "unknown", not "down": a full pooler makes this query wait. Abandoning statements for that
        # would leave a backend behind for each, still waiting for its lock.
        return None
    # A pooler gives its clients made-up pids, which cannot be compared with the server's.
    return frozenset(pids) if own_pid == connection.info.backend_pid else None


def _is_local_failure(error: Exception) -> bool:
    """Return whether the failure was local (name resolution, no socket), so existing connections still work."""
    if not isinstance(error, psycopg.Error):
        return True
    return error.pgconn is None and not isinstance(error, psycopg.errors.ConnectionTimeout)


def _is_refusal(error: Exception) -> bool:
    """Return whether the server itself sent the error, such as "too many clients", which proves that it is up.

    A failed connection has no SQLSTATE, but libpq puts two spaces after a server's severity in every
    language. A server in recovery and a PgBouncer without a server serve nobody, so their replies do not
    count. Recovery is recognized only in English.
    """
    return ":  " in _RECOVERING.sub("", _POOLER_WITHOUT_SERVER.sub("", str(error)))


def prober_of(parameters: Mapping[str, Any]) -> Prober:
    """Return this process's prober for a server. Of Django's `parameters`, only the strings are libpq's."""
    return _prober_of(frozenset(one for one in parameters.items() if isinstance(one[1], str)))


@cache
def _prober_of(parameters: frozenset[tuple[str, str]]) -> Prober:
    return Prober(dict(parameters))
