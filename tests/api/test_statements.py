"""SQL statements run from the event loop on pooled connections: results, cancellation and failures."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import threading
import uuid

import pytest
from django.contrib.auth.models import Group
from django.db import DataError, IntegrityError, OperationalError, connection, transaction

from gaia_site import statements
from gaia_site.statements import Statement
from tests.polling import eventually

pytestmark = pytest.mark.django_db(transaction=True)

SLEEP = "SELECT one::text, pg_sleep(one::float)::text FROM given"
PREPARED = "SELECT generic_plans::text FROM pg_prepared_statements WHERE name = 'gaia_statement'"


def until_handed_back() -> None:
    eventually(lambda: all(thread.name != "gaia-loan" for thread in threading.enumerate()))


@pytest.fixture(autouse=True)
def _every_loan_ends():
    yield
    until_handed_back()


def test_a_thread_and_the_event_loop_get_the_same_rows_in_the_order_given():
    echo = Statement("SELECT one::text FROM given")
    given = ["é \"'\\ %s $1", {"a": [None]}, 2**63, "more than a socket holds " * 200_000]

    rows = asyncio.run(echo.run_async(given))

    assert rows == echo.run(given)
    assert [json.loads(one) for (one,) in rows] == given


def test_what_is_repeated_is_not_planned_again_and_leaves_nothing_in_the_pool(monkeypatch):
    statement = Statement(f"{PREPARED} AND EXISTS (SELECT FROM given)")

    with monkeypatch.context() as patch:
        patch.setattr(statements, "HOLD_S", 60)
        found = [asyncio.run(statement.run_async([1])) for _ in range(20)]
    until_handed_back()

    assert int(found[-1][0][0]) > 0
    for _ in range(connection.pool.max_size):
        with connection.pool.connection() as one:
            assert not one.execute(PREPARED).fetchall()


async def test_a_refusal_is_djangos_error_and_spoils_no_later_call():
    divide = Statement("SELECT (6 / one::int)::text FROM given")

    with pytest.raises(DataError):
        await divide.run_async([0])

    assert await divide.run_async([2]) == [("3",)]


async def test_a_commit_that_fails_is_a_failure():
    orphan = Statement(
        "INSERT INTO coordination_taskresult (task_id, claim_token, result, created_at)"
        " SELECT (one->>0)::uuid, 1, '1', now() FROM given"
    )

    with pytest.raises(IntegrityError):
        await orphan.run_async([[uuid.uuid4()]])


async def test_a_connection_that_broke_is_replaced():
    ending = Statement("SELECT pg_terminate_backend(pg_backend_pid())::text FROM given")

    with pytest.raises(OperationalError):
        await ending.run_async([1])

    assert await ending.run_async([]) == []


async def test_an_answer_that_comes_too_late_is_not_taken_for_the_next(monkeypatch):
    sleep = Statement(SLEEP)

    with monkeypatch.context() as patch, pytest.raises(OperationalError, match="no answer"):  # noqa: PT012
        patch.setattr(statements, "TIMEOUT_S", 0.1)
        await sleep.run_async([1])

    assert await sleep.run_async([0]) == [("0", "")]


async def test_those_who_give_up_at_any_moment_keep_no_connection():
    sleep = Statement(SLEEP)

    for turns in range(3 * connection.pool.max_size):
        asking = asyncio.create_task(sleep.run_async([0.01]))
        await asyncio.sleep(turns / 2000)
        asking.cancel()
        await asyncio.wait([asking])

    assert await sleep.run_async([0]) == [("0", "")]


async def test_more_busy_statements_than_the_pool_has_connections_all_get_one():
    waiting = {Statement(SLEEP) for _ in range(connection.pool.max_size + 1)}

    async def busy(statement):
        while waiting:
            assert await statement.run_async([0.01])
            waiting.discard(statement)

    await asyncio.gather(*map(busy, waiting))


async def test_a_connection_that_is_not_in_use_goes_to_who_waits(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(statements, "HOLD_S", 60)
        for _ in range(connection.pool.max_size + 1):
            assert await Statement(SLEEP).run_async([0])


def test_no_cursor_outlives_a_transaction_for_a_pooler_would_lose_it() -> None:
    def cursors_while_reading() -> int:
        rows = Group.objects.iterator(chunk_size=1)
        next(rows)
        with connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM pg_cursors WHERE name <> ''")
            return cursor.fetchone()[0]

    Group.objects.create(name="teachers")

    assert cursors_while_reading() == 0
    with transaction.atomic():
        assert cursors_while_reading() == 1


def test_a_connection_that_is_lost_at_the_end_of_a_cursor_is_an_outage_like_any() -> None:
    """psycopg's own error ended the leading node, which reads so what is no longer kept."""

    def read_and_lose() -> None:
        with transaction.atomic():
            cursor = connection.chunked_cursor()
            cursor.execute("SELECT 1")
            with socket.socket(fileno=os.dup(connection.connection.fileno())) as way:
                way.shutdown(socket.SHUT_RDWR)
            cursor.close()

    with pytest.raises(OperationalError):
        read_and_lose()


def test_a_connection_of_the_pool_compiles_nothing_whatever_the_server_is_set_to():
    with connection.cursor() as cursor:
        cursor.execute("SELECT setting, source FROM pg_settings WHERE name = 'jit'")

        assert cursor.fetchone() == ("off", "session")
