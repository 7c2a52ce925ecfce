"""Helpers that interleave concurrent database transactions in a chosen order."""

import threading
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from django.db import connection, connections

from gaia_site.database import group_commit
from tests.polling import eventually


def run_concurrently(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
    """Call `function` in a new thread with its own database connection, and return a future of the result."""

    def run_and_close_connections() -> Any:
        try:
            return function(*args, **kwargs)
        finally:
            connections.close_all()

    pool = ThreadPoolExecutor(1)
    called = pool.submit(run_and_close_connections)
    pool.shutdown(wait=False)
    return called


def is_waited_for() -> bool:
    """Return whether another connection is blocked on a lock that this connection's transaction holds."""
    with connection.cursor() as cursor:
        # Use pg_locks, because a transaction keeps seeing pg_stat_activity as it was on first reading it.
        cursor.execute(
            "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid)))"
        )
        return cursor.fetchone()[0]


def until_waited_for() -> None:
    """Wait until `is_waited_for`."""
    eventually(is_waited_for, what="somebody who waits for this transaction")


@contextmanager
def overtaken(other: Callable[[], Any], *, after: str) -> Generator[None]:
    """Run `other` to completion on another connection, right after the first statement that contains `after`."""
    ended = []

    def run_other_after_match(execute: Any, sql: str, *rest: Any) -> Any:
        result = execute(sql, *rest)
        if not ended and after in sql:
            ended.append(run_concurrently(other).result(20))
        return result

    with connection.execute_wrapper(run_other_after_match):
        yield
    assert ended, f"no statement had {after!r}"


def in_one_group(call: Callable[[Any], Any], items: Iterable[Any]) -> list[Future[Any]]:
    """Run `call` for each item concurrently, and return the finished futures.

    The write of the `GroupCommit` is delayed until all items have joined its batch, in the given order.
    """
    arrived, all_there, lead = threading.Semaphore(0), threading.Event(), group_commit.GroupCommit._lead

    def lead_later(*args: Any) -> None:
        arrived.release()
        all_there.wait(20)
        lead(*args)

    called = []
    with (
        patch.object(group_commit.GroupCommit, "_lead", lead_later),
        patch.object(group_commit, "release_connection", lambda: (connection.close(), arrived.release())),
    ):
        for item in items:
            called.append(run_concurrently(call, item))
            assert arrived.acquire(timeout=20)
        all_there.set()
        assert not wait(called, 20).not_done
    return called
