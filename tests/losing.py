"""Loss of the PostgreSQL connection at a chosen statement, for tests that really commit."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from django.db import connection


@contextmanager
def lost_at(beginning: str, *, after: int = 0) -> Generator[None]:
    """Drop this thread's connection at a statement that starts with `beginning`, skipping `after` matches.

    After the block, the next query opens a new connection.
    """
    matches = 0

    def drop_connection(execute: Callable[..., Any], sql: str, *rest: Any) -> Any:
        nonlocal matches
        if sql.startswith(beginning):
            matches += 1
            if matches == after + 1:
                connection.connection.pgconn.finish()
        return execute(sql, *rest)

    try:
        with connection.execute_wrapper(drop_connection):
            yield
    finally:
        connection.close()
    assert matches > after, f"no statement began with {beginning}"
