"""Database access from the event loop (`gaia_site.database.background`): batched calls, cached reads, outages."""

import asyncio

import pytest
from django.db import OperationalError, connection
from psycopg_pool import PoolTimeout

from gaia_site.database.background import Batcher, RefreshAhead
from gaia_site.problems import from_exception


async def test_batcher_combines_concurrent_items_into_few_calls():
    calls = []

    def double(items):
        calls.append(list(items))
        return [2 * item for item in items]

    batcher = Batcher(double)

    results = await asyncio.gather(*(batcher(item) for item in range(10)))

    assert results == [2 * item for item in range(10)]
    assert len(calls) <= 2


async def test_batcher_fails_only_the_caller_of_a_bad_item():
    def halve(items):
        return [10 // item for item in items]

    batcher = Batcher(halve)

    results = await asyncio.gather(*(batcher(item) for item in (1, 0, 5)), return_exceptions=True)

    assert (results[0], results[2]) == (10, 2)
    assert isinstance(results[1], ZeroDivisionError)


async def test_batcher_respects_its_batch_size_limit():
    sizes = []

    def note(items):
        sizes.append(len(items))
        return items

    batcher = Batcher(note, limit=3)

    await asyncio.gather(*(batcher(item) for item in range(10)))

    assert max(sizes) <= 3


async def test_batcher_keeps_working_after_a_caller_is_cancelled():
    seen, begun, may_end = [], asyncio.Event(), asyncio.Event()

    async def echo(items):
        seen.extend(items)
        begun.set()
        await may_end.wait()
        return items

    batcher = Batcher(echo)
    running = batcher(1)
    await begun.wait()
    queued = batcher(2)
    running.cancel()
    queued.cancel()
    may_end.set()

    assert await asyncio.wait_for(batcher(3), 10) == 3
    assert seen == [1, 3]  # an item that is cancelled while queued is dropped


def test_batcher_works_across_successive_event_loops():
    batcher = Batcher(lambda items: items)

    async def result_for(item):
        return await batcher(item)

    assert [asyncio.run(result_for(item)) for item in range(3)] == [0, 1, 2]


class Read:
    """A read function that counts its calls and blocks until `may_end` is set."""

    def __init__(self):
        self.begun = 0
        self.may_end = asyncio.Event()

    async def __call__(self):
        self.begun += 1
        await self.may_end.wait()
        return "new"


async def test_refresh_ahead_does_not_read_a_fresh_value():
    read = Read()

    assert await RefreshAhead().refresh_if_due("it", 0.9, 2.0, read) is None
    await asyncio.sleep(0)

    assert not read.begun


async def test_refresh_ahead_reads_an_ageing_value_once_without_blocking_callers():
    refresh_ahead, read = RefreshAhead(), Read()

    assert [await refresh_ahead.refresh_if_due("it", 1.5, 2.0, read) for _ in range(3)] == [None] * 3
    await asyncio.sleep(0)

    assert read.begun == 1


async def test_refresh_ahead_makes_callers_of_an_expired_value_share_one_read():
    refresh_ahead, read = RefreshAhead(), Read()
    waiting = [asyncio.ensure_future(refresh_ahead.refresh_if_due("it", 3.0, 2.0, read)) for _ in range(3)]
    await asyncio.sleep(0)
    waiting[0].cancel()  # this must not cancel the shared read
    await asyncio.sleep(0)

    read.may_end.set()

    assert await asyncio.gather(*waiting[1:]) == ["new", "new"]
    assert read.begun == 1


async def test_refresh_ahead_raises_a_failed_read_and_retries_on_the_next_call():
    async def fail():
        raise LookupError

    refresh_ahead, read = RefreshAhead(), Read()
    read.may_end.set()

    with pytest.raises(LookupError):
        await refresh_ahead.refresh_if_due("it", 3.0, 2.0, fail)

    assert await refresh_ahead.refresh_if_due("it", 3.0, 2.0, read) == "new"


async def test_batcher_fails_the_whole_batch_after_one_pool_timeout():
    calls = []

    def away(items):
        calls.append(items)
        raise OperationalError from PoolTimeout()

    results = await asyncio.gather(*map(Batcher(away), range(3)), return_exceptions=True)

    assert [type(one) for one in results] == [OperationalError] * 3
    assert calls == [[0, 1, 2]]


async def test_batcher_stops_retrying_single_items_at_the_first_pool_timeout():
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
async def test_batcher_replaces_a_broken_connection_even_if_the_error_was_swallowed():
    batcher = Batcher(succeed)

    assert not await batcher("SELECT pg_terminate_backend(pg_backend_pid())")
    assert await batcher("SELECT 1")


@pytest.mark.django_db(transaction=True)
async def test_busy_batchers_that_outnumber_the_pool_all_get_a_connection():
    waiting = {Batcher(succeed) for _ in range(connection.pool.max_size + 1)}

    async def busy(batcher):
        while waiting:
            assert await batcher("SELECT pg_sleep(0.01)")
            waiting.discard(batcher)

    await asyncio.gather(*map(busy, waiting))


def test_pool_timeout_is_a_503_logged_once_without_a_traceback(caplog):
    error = OperationalError("couldn't get a connection after 5.00 sec")
    error.__cause__ = PoolTimeout()

    assert from_exception(error).status == 503
    assert [(record.msg, record.exc_info) for record in caplog.records] == [("database_unavailable", None)]
