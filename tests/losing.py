"""Loss of the PostgreSQL connection at a chosen statement, for tests that really commit."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.db import connection


@contextmanager
def lost_at(beginning: str, *, after: int = 0) -> Iterator[None]:
    """Drop this thread's connection at a statement that starts with `beginning`, skipping `after` matches.

    After the block, the next query opens a new connection.
    """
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
