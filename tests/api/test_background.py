"""Database access from the event loop (`gaia_site.background`): batched calls, cached reads, outages."""

from __future__ import annotations

import asyncio

import pytest
from django.db import OperationalError, connection
from psycopg_pool import PoolTimeout

from gaia_site.background import Batcher, RefreshAhead
from gaia_site.problems import from_exception


async def test_what_arrives_together_is_one_call():
    calls = []

    def double(items):
        calls.append(list(items))
        return [2 * item for item in items]

    batcher = Batcher(double)

    results = await asyncio.gather(*(batcher(item) for item in range(10)))

    assert results == [2 * item for item in range(10)]
    assert len(calls) <= 2


async def test_one_bad_item_is_refused_alone():
    def halve(items):
        return [10 // item for item in items]

    batcher = Batcher(halve)

    results = await asyncio.gather(*(batcher(item) for item in (1, 0, 5)), return_exceptions=True)

    assert (results[0], results[2]) == (10, 2)
    assert isinstance(results[1], ZeroDivisionError)


async def test_a_group_has_a_bound():
    sizes = []

    def note(items):
        sizes.append(len(items))
        return items

    batcher = Batcher(note, limit=3)

    await asyncio.gather(*(batcher(item) for item in range(10)))

    assert max(sizes) <= 3


async def test_who_gave_up_is_left_out():
    batcher = Batcher(lambda items: items)
    waiting = asyncio.ensure_future(batcher(1))
    await asyncio.sleep(0)
    waiting.cancel()

    assert await batcher(2) == 2
    with pytest.raises(asyncio.CancelledError):
        await waiting


def test_it_serves_one_event_loop_after_another():
    batcher = Batcher(lambda items: items)

    async def result_for(item):
        return await batcher(item)

    assert [asyncio.run(result_for(item)) for item in range(3)] == [0, 1, 2]


class Read:
    """A reading that ends when the test says so."""

    def __init__(self):
        self.begun = 0
        self.may_end = asyncio.Event()

    async def __call__(self):
        self.begun += 1
        await self.may_end.wait()
        return "new"


async def test_what_is_young_is_not_read():
    read = Read()

    assert await RefreshAhead().refresh_if_due("it", 0.9, 2.0, read) is None
    await asyncio.sleep(0)

    assert not read.begun


async def test_what_grows_old_is_read_once_while_all_go_on_with_it():
    refresh_ahead, read = RefreshAhead(), Read()

    assert [await refresh_ahead.refresh_if_due("it", 1.5, 2.0, read) for _ in range(3)] == [None] * 3
    await asyncio.sleep(0)

    assert read.begun == 1


async def test_for_what_is_too_old_all_wait_for_one_reading():
    refresh_ahead, read = RefreshAhead(), Read()
    waiting = [asyncio.ensure_future(refresh_ahead.refresh_if_due("it", 3.0, 2.0, read)) for _ in range(3)]
    await asyncio.sleep(0)
    waiting[0].cancel()  # the others' reading goes on
    await asyncio.sleep(0)

    read.may_end.set()

    assert await asyncio.gather(*waiting[1:]) == ["new", "new"]
    assert read.begun == 1


async def test_a_failed_reading_is_told_to_who_waits_and_tried_again():
    async def fail():
        raise LookupError

    refresh_ahead, read = RefreshAhead(), Read()
    read.may_end.set()

    with pytest.raises(LookupError):
        await refresh_ahead.refresh_if_due("it", 3.0, 2.0, fail)

    assert await refresh_ahead.refresh_if_due("it", 3.0, 2.0, read) == "new"


async def test_without_a_connection_all_are_refused_after_one_wait():
    calls = []

    def away(items):
        calls.append(items)
        raise OperationalError from PoolTimeout()

    results = await asyncio.gather(*map(Batcher(away), range(3)), return_exceptions=True)

    assert [type(one) for one in results] == [OperationalError] * 3
    assert calls == [[0, 1, 2]]


async def test_a_database_that_went_away_during_a_call_is_waited_for_once():
    calls = []

    async def gone(items):
        calls.append(items)
        raise OperationalError from (PoolTimeout() if len(calls) > 1 else ConnectionResetError())

    results = await asyncio.gather(*map(Batcher(gone), range(3)), return_exceptions=True)

    assert [type(one) for one in results] == [OperationalError] * 3
    assert calls == [[0, 1, 2], [0]]


def succeed(statements):
    try:
        with connection.cursor() as cursor:
            cursor.execute(*statements)
    except OperationalError:
        return [False]
    return [True]


@pytest.mark.django_db(transaction=True)
async def test_a_connection_that_broke_is_not_kept_though_nobody_raised():
    batcher = Batcher(succeed)

    assert not await batcher("SELECT pg_terminate_backend(pg_backend_pid())")
    assert await batcher("SELECT 1")


@pytest.mark.django_db(transaction=True)
async def test_more_busy_threads_than_the_pool_has_connections_all_get_one():
    waiting = {Batcher(succeed) for _ in range(connection.pool.max_size + 1)}

    async def busy(batcher):
        while waiting:
            assert await batcher("SELECT pg_sleep(0.01)")
            waiting.discard(batcher)

    await asyncio.gather(*map(busy, waiting))


def test_who_waited_in_vain_for_a_connection_leaves_one_line_in_the_log(caplog):
    error = OperationalError("couldn't get a connection after 5.00 sec")
    error.__cause__ = PoolTimeout()

    assert from_exception(error).status == 503
    assert [(record.msg, record.exc_info) for record in caplog.records] == [("database_unavailable", None)]
