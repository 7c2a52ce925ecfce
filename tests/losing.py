"""A connection to PostgreSQL that is lost at one statement. For tests that commit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connection


@contextmanager
def lost_at(beginning: str, *, after: int = 0) -> Iterator[None]:
    """This thread's is lost at the statement that begins so, `after` others like it. Then there is a new one."""
    met = 0

    def losing(execute: Callable[..., Any], sql: str, *rest: Any) -> Any:
        nonlocal met
        if sql.startswith(beginning):
            met += 1
            if met == after + 1:
                connection.connection.pgconn.finish()
        return execute(sql, *rest)

    try:
        with connection.execute_wrapper(losing):
            yield
    finally:
        connection.close()
    assert met > after, f"no statement began with {beginning}"
