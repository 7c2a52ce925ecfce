"""Rate limits: exact in one process, shared through Redis, and counted locally while Redis is down."""

import asyncio
import math
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from itertools import chain

import pytest
import redis.asyncio
from redis.connection import parse_url

from gaia_site.api import throttling
from gaia_site.api.throttling import Policy, allowance, take, take_async
from tests.relay import RedisRelay

new_client = throttling._redis.__wrapped__  # `frozen_rate_window` replaces `_redis`


@pytest.fixture(autouse=True)
def _window(settings, frozen_rate_window):
    """Start without reserved blocks, in a window that does not end during the test."""
    throttling._blocks.clear()
    settings.RATE_LIMITS = {"default": (5, 3600), "hot": (3_000, 3600)}


@pytest.fixture
def other_process(monkeypatch):
    """Return a function that drops this process's reserved blocks, to simulate another process."""
    return throttling._blocks.clear


@pytest.fixture
async def async_redis(monkeypatch):
    """Replace the process-wide asyncio client with one for this test's event loop."""
    async with throttling._redis_async.__wrapped__() as client:
        monkeypatch.setattr(throttling, "_redis_async", lambda: client)
        yield client


def test_rate_limit_allows_exactly_the_quota(name):
    subject = name("key")

    taken = [take("default", subject) for _ in range(6)]

    assert [one.is_over for one in taken] == [False] * 5 + [True]
    assert [one.remaining for one in taken] == [4, 3, 2, 1, 0, 0]


def test_processes_share_a_quota(name, other_process):
    subject = name("key")
    for _ in range(3):
        take("default", subject)

    other_process()

    assert take("default", subject).remaining == 1


def test_large_quota_is_reserved_in_blocks_without_double_counting(name, other_process):
    subject = name("key")

    first = [take("hot", subject).remaining for _ in range(4)]
    other_process()
    second = take("hot", subject).remaining

    assert first == [2_999, 2_998, 2_997, 2_996]
    assert second == 2_993  # from the third block, as two requests of the second went unused


async def test_concurrent_requests_reserve_no_more_quota_than_they_use(name, async_redis):
    """A whole fleet may share one key."""
    subject = name("key")

    taken = await asyncio.gather(*(take_async("hot", subject) for _ in range(30)))
    counted = await async_redis.get(*await async_redis.keys(f"*{subject}*"))

    assert sorted(one.remaining for one in taken) == list(range(2_970, 3_000))
    assert int(counted) == 30


async def test_requests_that_waited_for_redis_continue_in_the_same_loop_iteration(name, async_redis):
    """Under load an iteration takes tens of milliseconds, and hundreds of heartbeats may be waiting."""
    subject = name("key")
    requests = [asyncio.create_task(take_async("hot", subject)) for _ in range(200)]

    await requests[0]

    assert all(request.done() for request in requests)


async def test_concurrent_requests_of_different_callers_count_against_their_own_quotas(name, async_redis):
    callers = [("default", name("a")), ("hot", name("b")), ("pupil", name("c"))]

    taken = await asyncio.gather(*(take_async(*caller) for caller in callers * 20))
    taken += [await take_async(*caller) for caller in callers * 5]

    assert [one.is_over for one in taken[0::3]] == [False] * 5 + [True] * 20
    assert [one.remaining for one in taken[1::3]] == list(range(2_999, 2_974, -1))
    assert [one.remaining for one in taken[2::3]] == list(range(99, 74, -1))


async def test_caller_over_its_quota_is_refused_without_asking_redis(name, async_redis):
    subject = name("key")

    taken = [await take_async("default", subject) for _ in range(20)]
    counted = await async_redis.get(*await async_redis.keys(f"*{subject}*"))

    assert [one.is_over for one in taken] == [False] * 5 + [True] * 15
    assert int(counted) == 5


async def test_requests_that_wait_for_an_unreachable_redis_are_counted_locally(name, monkeypatch):
    monkeypatch.setattr(throttling, "_redis_paused_until_s", 0.0)
    monkeypatch.setattr(throttling, "_redis_async", lambda: redis.asyncio.from_url("redis://127.0.0.1:9"))
    subject = name("key")

    taken = await asyncio.gather(*(take_async("default", subject) for _ in range(6)))

    assert [one.is_over for one in taken] == [False] * 5 + [True]
    assert throttling._redis_paused_until_s > 0


def test_blocks_reserved_by_two_threads_at_once_are_both_used(name, monkeypatch):
    subject, ask = name("key"), throttling._redis

    def overtaken():
        monkeypatch.setattr(throttling, "_redis", ask)
        take("hot", subject)
        return ask()

    monkeypatch.setattr(throttling, "_redis", overtaken)

    assert [take("hot", subject).remaining for _ in range(6)] == list(range(2_998, 2_992, -1))


@pytest.mark.parametrize("rule", ["pupil", "hot"])
def test_concurrent_threads_lose_no_counts(name, monkeypatch, rule):
    """The "pupil" policy counts in a block here, and "hot" in the process's local counters."""
    monkeypatch.setattr(throttling, "_redis_paused_until_s", math.inf)
    monkeypatch.setitem(throttling.DEFAULTS, "pupil", Policy("pupil", 3_000, 3600, unasked=3_000))
    subject, usual_s = name("key"), sys.getswitchinterval()

    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            parts = list(pool.map(lambda _: [take(rule, subject).remaining for _ in range(750)], range(4)))
    finally:
        sys.setswitchinterval(usual_s)

    assert sorted(chain(*parts)) == list(range(3_000))


def test_allowance_reports_the_remaining_quota_and_time_to_reset(name):
    rule = Policy("default", 2, 60)

    assert allowance(rule, 3, 1_000_000_019.0).is_over
    assert allowance(rule, 1, 1_000_000_020.0).remaining == 1
    assert allowance(rule, 1, 1_000_000_019.5).reset_s == 1


async def test_rate_limit_is_enforced_locally_without_redis(name, monkeypatch):
    monkeypatch.setattr(throttling, "_redis_paused_until_s", time.monotonic() + 60)
    subject = name("key")

    taken = [await take_async("default", subject) for _ in range(6)]

    assert [one.is_over for one in taken] == [False] * 5 + [True]


def test_unreachable_redis_is_bypassed_for_a_while(name, monkeypatch):
    monkeypatch.setattr(throttling, "_redis_paused_until_s", 0.0)
    monkeypatch.setattr(throttling, "_redis", lambda: redis.Redis(port=9, socket_connect_timeout=0.1))

    assert not take("default", name("key")).is_over
    assert throttling._redis_paused_until_s > time.monotonic()


@pytest.mark.parametrize("is_async", [False, True])
async def test_requests_are_counted_at_the_new_primary_after_a_failover(
    name, settings, monkeypatch, own_redis, is_async
):
    """The old primary has become a replica and keeps its connections open. New connections reach the new one."""
    primary = throttling._redis()
    with closing(RedisRelay()) as address:
        new, address._to = address._to, parse_url(own_redis.url)
        own_redis.client.execute_command(
            "ACL", "SETUSER", new.get("username", "default"), "on", "nopass", "~*", "+@all"
        )
        settings.GAIA = replace(settings.GAIA, redis_url=f"{address.url}/{new.get('db', 0)}")
        with new_client() as client:
            async with throttling._redis_async.__wrapped__() as async_client:
                monkeypatch.setattr(throttling, "_redis", lambda: client)
                monkeypatch.setattr(throttling, "_redis_async", lambda: async_client)
                client.ping()
                await async_client.ping()
                own_redis.client.replicaof("127.0.0.1", "9")
                address._to, subject = new, name("key")

                _ = await take_async("default", subject) if is_async else take("default", subject)

    assert throttling._redis_paused_until_s == 0
    assert primary.keys(f"*{subject}*")


def test_student_limit_skips_redis_at_normal_rates_and_stops_a_flood(name, other_process):
    subject = name("pupil")

    at_work = [take("pupil", subject).remaining for _ in range(10)]
    assert not throttling._redis().keys(f"*{subject}*")
    in_a_loop = [take("pupil", subject).remaining for _ in range(90)]

    assert at_work + in_a_loop == list(reversed(range(100)))
    assert take("pupil", subject).is_over
    other_process()
    assert sum(not take("pupil", subject).is_over for _ in range(50)) == 10
