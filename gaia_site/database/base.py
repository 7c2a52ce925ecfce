"""The backend's `DatabaseWrapper`, in the module where Django looks for it."""

import time
from typing import Any

import psycopg
from django.db.backends.postgresql import base, features
from psycopg_pool import PoolTimeout

from gaia_site.database import adapters
from gaia_site.database.probe import prober_of
from gaia_site.database.session import SET_UP
from gaia_site.database.watched import DatabaseUnresponsive
from gaia_site.env import SettingError

PARAMETERS_MAX = 65_535
"""Maximum parameters per statement. PostgreSQL's protocol counts them in 16 bits."""


class Cursor(base.ServerBindingCursor):
    """A server-side binding cursor without a parameter limit, like Django's default. `__in` uses one per value."""

    def execute(self, query: Any, params: Any = None, **options: Any) -> Any:
        """Execute `query`, inlining the parameters if there are too many. libpq's error would look like an outage."""
        if params is not None and len(params) > PARAMETERS_MAX:
            query, params = psycopg.ClientCursor(self.connection).mogrify(query, params), None
        return super().execute(query, params, **options)


class DatabaseFeatures(features.DatabaseFeatures):
    """What the schema may use on every supported version of PostgreSQL."""

    # They need PostgreSQL 18. Django would ask the server during the system checks that precede a command, so a worker
    # could not start during an outage.
    supports_virtual_generated_columns = False


class DatabaseWrapper(base.DatabaseWrapper):
    """Django's wrapper, except that it fails fast instead of waiting for the pool while PostgreSQL is down.

    Those waits would add up: a request connects several times, and sockets and the fast path queue for a few
    threads.
    """

    features_class = DatabaseFeatures

    def get_connection_params(self) -> dict[str, Any]:
        """Return Django's parameters, with our cursor class."""
        return super().get_connection_params() | {"cursor_factory": Cursor}

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Borrow a connection from the pool. Raises psycopg.OperationalError."""
        prober = prober_of(conn_params)
        if prober.last_result.away_since_s is not None:
            prober.start_probing()  # it is already probing, unless its thread has died
            raise DatabaseUnresponsive("PostgreSQL does not answer")
        try:
            return (
                self._working_connection(conn_params)
                if self.pool
                else super().get_new_connection(conn_params)
            )
        except PoolTimeout:
            prober.start_probing()
            raise

    def _working_connection(self, conn_params: dict[str, Any]) -> Any:
        """Return the first pooled connection that works. A restart or idle timeout kills all of them at once.

        The pool's own check would sleep 1, 2 and 4 s between connections, and give up at the fourth.
        """
        until_s = time.monotonic() + self.pool.timeout
        while True:
            connection = super().get_new_connection(conn_params)
            try:
                self.pool.check_connection(connection)
            except BaseException as error:
                self.pool.putconn(connection)
                if not isinstance(error, psycopg.Error) or time.monotonic() >= until_s:
                    raise
            else:
                return connection

    def prepare_database(self) -> None:
        """Raise SettingError unless the database's encoding is UTF-8. `migrate` calls this first."""
        self.ensure_connection()
        encoding = self.connection.info.parameter_status("server_encoding")
        if encoding != "UTF8":
            raise SettingError(
                f"DATABASE_URL names a database in the encoding {encoding}. "
                "Allowed: UTF8 (CREATE DATABASE … ENCODING 'UTF8' TEMPLATE template0)."
            )

    def chunked_cursor(self) -> Any:
        """Return the cursor for `iterator()`, which form choices use too. It is server-side only in a transaction.

        Behind a pooler, the next transaction may get another connection, where the cursor does not exist.
        """
        if not self.in_atomic_block:
            return self.cursor()
        cursor = super().chunked_cursor()
        # Closing is a statement too, but Django does not wrap its errors, so an outage would go unrecognized.
        cursor.close = self.wrap_database_errors(cursor.close)
        return cursor

    def _configure_connection(self, connection: Any) -> bool:
        """Set up a new connection, and return whether there is something to commit."""
        super()._configure_connection(connection)
        adapters.register(connection.adapters)
        connection.execute(SET_UP, prepare=False)
        return True
