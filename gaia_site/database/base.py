"""The backend itself, in the module where Django looks for it."""

from __future__ import annotations

import time
from typing import Any

import psycopg
from django.db.backends.postgresql import base
from psycopg_pool import PoolTimeout

from gaia_site.database import adapters
from gaia_site.database.lookout import lookout_of
from gaia_site.database.session import SET_UP
from gaia_site.database.watched import Silence
from gaia_site.env import WrongSetting

PARAMETERS_MOST = 65_535
"""Of one statement: PostgreSQL's protocol counts them in 16 bits."""


class Cursor(base.ServerBindingCursor):
    """Takes any number of parameters, as Django's does by default: `__in` makes one of each value."""

    def execute(self, query: Any, params: Any = None, **options: Any) -> Any:
        """Too many are written into the statement. libpq would refuse it with the error of an outage."""
        if params is not None and len(params) > PARAMETERS_MOST:
            query, params = psycopg.ClientCursor(self.connection).mogrify(query, params), None
        return super().execute(query, params, **options)


class DatabaseWrapper(base.DatabaseWrapper):
    """Django's own, but nobody waits for the pool while PostgreSQL is known to be away.

    A request asks several times, and sockets and hot calls queue for a few threads: their waits would add up.
    """

    def get_connection_params(self) -> dict[str, Any]:
        """Django's, with our cursor."""
        return super().get_connection_params() | {"cursor_factory": Cursor}

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """One of the pool. Raises psycopg.OperationalError."""
        lookout = lookout_of(conn_params)
        if lookout.sight.away_since_s is not None:
            lookout.look()  # it does so still, unless its thread has failed
            raise Silence("PostgreSQL does not answer")
        try:
            return self._working(conn_params) if self.pool else super().get_new_connection(conn_params)
        except PoolTimeout:
            lookout.look()
            raise

    def _working(self, conn_params: dict[str, Any]) -> Any:
        """The first of the pool that answers: a restart, or a limit on idle sessions, ends all of them at once.

        The pool's own check sleeps 1, 2 and 4 s between them, and gives up at the fourth.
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
        """What `migrate` begins with. Raises WrongSetting where some names and texts could not be stored."""
        self.ensure_connection()
        encoding = self.connection.info.parameter_status("server_encoding")
        if encoding != "UTF8":
            raise WrongSetting(
                f"DATABASE_URL names a database in the encoding {encoding}. "
                "Allowed: UTF8 (CREATE DATABASE … ENCODING 'UTF8' TEMPLATE template0)."
            )

    def chunked_cursor(self) -> Any:
        """The cursor of `iterator()`, and so of every form's choices: at the server only within a transaction.

        Behind a pooler the next transaction has another connection, which does not know it.
        """
        if not self.in_atomic_block:
            return self.cursor()
        cursor = super().chunked_cursor()
        # Its end is a statement too, and the one whose errors Django leaves psycopg's: nobody would know them for an outage.
        cursor.close = self.wrap_database_errors(cursor.close)
        return cursor

    def _configure_connection(self, connection: Any) -> bool:
        """Once for each new connection; whether there is something to commit."""
        super()._configure_connection(connection)
        adapters.register(connection.adapters)
        connection.execute(SET_UP, prepare=False)
        return True
