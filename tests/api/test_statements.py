"""SQL statements run from the event loop on pooled connections: results, cancellation and failures."""

import asyncio
import json
import os
import socket
import threading
import uuid

import pytest
from django.contrib.auth.models import Group
from django.db import DataError, IntegrityError, OperationalError, connection, transaction

from gaia_site.database import statements
from gaia_site.database.statements import Statement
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


def test_run_and_run_async_return_the_same_rows_in_input_order():
    echo = Statement("SELECT one::text FROM given")
    given = ["é \"'\\ %s $1", {"a": [None]}, 2**63, "more than a socket holds " * 200_000]

    rows = asyncio.run(echo.run_async(given))

    assert rows == echo.run(given)
    assert [json.loads(one) for (one,) in rows] == given


def test_repeated_statement_reuses_its_plan_and_is_deallocated_on_release(monkeypatch):
    statement = Statement(f"{PREPARED} AND EXISTS (SELECT FROM given)")

    with monkeypatch.context() as patch:
        patch.setattr(statements, "HOLD_S", 60)
        found = [asyncio.run(statement.run_async([1])) for _ in range(20)]
    until_handed_back()

    assert int(found[-1][0][0]) > 0
    for _ in range(connection.pool.max_size):
        with connection.pool.connection() as one:
            assert not one.execute(PREPARED).fetchall()


async def test_sql_error_is_raised_as_djangos_and_does_not_affect_the_next_call():
    divide = Statement("SELECT (6 / one::int)::text FROM given")

    with pytest.raises(DataError):
        await divide.run_async([0])

    assert await divide.run_async([2]) == [("3",)]


async def test_failed_commit_raises():
    orphan = Statement(
        "INSERT INTO coordination_taskresult (task_id, claim_token, result, created_at)"
        " SELECT (one->>0)::uuid, 1, '1', now() FROM given"
    )

    with pytest.raises(IntegrityError):
        await orphan.run_async([[uuid.uuid4()]])


async def test_broken_connection_is_replaced():
    ending = Statement("SELECT pg_terminate_backend(pg_backend_pid())::text FROM given")

    with pytest.raises(OperationalError):
        await ending.run_async([1])

    assert await ending.run_async([]) == []


async def test_late_result_is_not_mistaken_for_the_next_calls(monkeypatch):
    sleep = Statement(SLEEP)

    with monkeypatch.context() as patch, pytest.raises(OperationalError, match="no answer"):  # noqa: PT012
        patch.setattr(statements, "TIMEOUT_S", 0.1)
        await sleep.run_async([1])

    assert await sleep.run_async([0]) == [("0", "")]


async def test_cancelled_calls_leak_no_connections():
    sleep = Statement(SLEEP)

    for turns in range(3 * connection.pool.max_size):
        asking = asyncio.create_task(sleep.run_async([0.01]))
        await asyncio.sleep(turns / 2000)
        asking.cancel()
        await asyncio.wait([asking])

    assert await sleep.run_async([0]) == [("0", "")]


async def test_busy_statements_that_outnumber_the_pool_all_get_a_connection():
    waiting = {Statement(SLEEP) for _ in range(connection.pool.max_size + 1)}

    async def busy(statement):
        while waiting:
            assert await statement.run_async([0.01])
            waiting.discard(statement)

    await asyncio.gather(*map(busy, waiting))


async def test_idle_held_connection_is_released_to_a_waiter(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(statements, "HOLD_S", 60)
        for _ in range(connection.pool.max_size + 1):
            assert await Statement(SLEEP).run_async([0])


def test_server_side_cursors_are_used_only_in_transactions_for_poolers() -> None:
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


def test_connection_lost_while_closing_a_cursor_raises_djangos_operational_error() -> None:
    """psycopg's own error would crash the leader, which uses such a cursor to read rows past their retention."""

    def read_and_lose() -> None:
        with transaction.atomic():
            cursor = connection.chunked_cursor()
            cursor.execute("SELECT 1")
            with socket.socket(fileno=os.dup(connection.connection.fileno())) as way:
                way.shutdown(socket.SHUT_RDWR)
            cursor.close()

    with pytest.raises(OperationalError):
        read_and_lose()


def test_pooled_connections_disable_jit():
    with connection.cursor() as cursor:
        cursor.execute("SELECT setting, source FROM pg_settings WHERE name = 'jit'")

        assert cursor.fetchone() == ("off", "session")
