"""Two transactions that meet, in the order a test wants."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from django.db import connection, connections

from tests.cluster import eventually


def beside(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
    """What `function` will have returned or raised, called in a thread with a database connection of its own."""

    def handing_back() -> Any:
        try:
            return function(*args, **kwargs)
        finally:
            connections.close_all()

    pool = ThreadPoolExecutor(1)
    called = pool.submit(handing_back)
    pool.shutdown(wait=False)
    return called


def until_waited_for() -> None:
    """Return once somebody waits for a lock that this connection's transaction holds."""

    def is_waited_for() -> bool:
        with connection.cursor() as cursor:
            # Not of pg_stat_activity: a transaction sees there for ever who was connected when it first looked.
            cursor.execute(
                "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid)))"
            )
            return cursor.fetchone()[0]

    eventually(is_waited_for, what="somebody who waits for this transaction")


@contextmanager
def overtaken(other: Callable[[], Any], *, after: str) -> Iterator[None]:
    """`other` runs to its end after this connection's first statement with that text."""
    ended = []

    def meeting(execute: Any, sql: str, *rest: Any) -> Any:
        result = execute(sql, *rest)
        if not ended and after in sql:
            ended.append(beside(other).result(20))
        return result

    with connection.execute_wrapper(meeting):
        yield
    assert ended, f"no statement had {after!r}"
