"""Rate limits by caller, shared by all web processes through Redis.

A fixed window: one counter a caller, policy and window. A process takes its share of a large quota in small
blocks, so that most requests ask nobody; what is left of a block when its window ends is lost. Where Redis is absent or does not answer, each
process counts for itself, so that a lost broker loosens the limit and never closes the API.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import Any
from weakref import WeakValueDictionary

import msgspec
import redis
import redis.asyncio
from django.conf import settings

from gaia_site import broker
from gaia_site.background import hand_back_connection
from gaia_site.problems import Problem

log = logging.getLogger("gaia.api")

REDIS_TIMEOUT_S = 0.25
REDIS_PAUSE_S = 2.0
LOCAL_SIZE = 50_000
BLOCKS_A_WINDOW = 1_000
"""A block is this part of the quota, at least one request. Who opens one waits for Redis: of hot calls one in 1,200, so
that it is not what their slowest hundredth waits for.
"""
ITEMS_A_REQUEST = 50
"""The largest batch of gaia.js: its pages never have more than a `Portion`."""
VALUES_AN_ITEM = 20
"""Its largest metric has fewer."""
TURN_WAIT_S = 20.0
"""As long as gaia.js waits for an answer. So the threads that wait are the requests of about two windows."""


@dataclass(frozen=True, slots=True)
class Policy:
    """`quota` requests in each window of `window_s` seconds; `name` stands in the headers.

    Each process lets the first `unasked` pass without Redis, so each further process loosens the limit by as many.
    """

    name: str
    quota: int
    window_s: int
    unasked: int = 0


DEFAULTS = {
    "default": Policy("default", 60_000, 60),
    "hot": Policy("hot", 1_200_000, 60),
    "anonymous": Policy("anonymous", 6_000, 60),
    # A page that was long without a network sends all it has kept, and a request for help may wait as long as a window.
    # One at work sends five, and to ask Redis about each would cost more than to store it.
    "pupil": Policy("pupil", 100, 10, unasked=10),
}


def policy(name: str) -> Policy:
    """The policy of that name; `settings.RATE_LIMITS = {name: (quota, window_s)}` overrides the defaults."""
    override = settings.RATE_LIMITS.get(name)
    return Policy(name, *override) if override else DEFAULTS[name]


class Allowance(msgspec.Struct, frozen=True):
    """What a caller has left in the present window."""

    policy: Policy
    remaining: int
    reset_s: int
    is_over: bool

    @property
    def headers(self) -> dict[str, str]:
        """`RateLimit` and `RateLimit-Policy` as in draft-ietf-httpapi-ratelimit-headers-10."""
        name, quota, window_s = self.policy.name, self.policy.quota, self.policy.window_s
        return {
            "RateLimit-Policy": f'"{name}";q={quota};w={window_s}',
            "RateLimit": f'"{name}";r={self.remaining};t={self.reset_s}',
        }

    def check(self) -> None:
        """Raises rate-limited with the time to wait where the quota is spent."""
        if self.is_over:
            raise Problem(
                "rate-limited",
                f"{self.policy.quota} requests per {self.policy.window_s} s are allowed.",
                headers=self.headers,
                retry_after_s=self.reset_s,
            )


def allowance(policy: Policy, count: int, now_s: float) -> Allowance:
    """The allowance after `count` requests in the window around `now_s` (unix seconds)."""
    reset_s = max(1, policy.window_s - int(now_s) % policy.window_s)
    return Allowance(policy, max(0, policy.quota - count), reset_s, count > policy.quota)


@dataclass(slots=True)
class LocalCounters:
    """Counts of this process alone, bounded."""

    counts: OrderedDict[str, int] = field(default_factory=OrderedDict)

    def add(self, name: str, more: int = 1) -> int:
        """So many more for `name`; the count now."""
        with _counting:
            count = self.counts.pop(name, 0) + more
            self.counts[name] = count
            if len(self.counts) > LOCAL_SIZE:
                self.counts.popitem(last=False)
        return count


class Block(msgspec.Struct, frozen=True):
    """Requests of one counter that this process may still let pass; `count` is the last of them."""

    left: int
    count: int


_counting = threading.Lock()  # views count in their threads, hot calls in the event loop
_local = LocalCounters()
_blocks: OrderedDict[str, Block] = OrderedDict()
_asking: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
_turns: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()
_finding_a_turn = threading.Lock()
_redis_rests_until_s = 0.0


def take(name: str, subject: str) -> Allowance:
    """Counts one request of `subject` under the policy `name`."""
    rule, now_s = policy(name), time.time()
    counter = _counter(rule, subject, now_s)
    known = _from_block(counter, rule)
    if known is not None:
        return allowance(rule, known, now_s)
    if _has_redis():
        try:
            pipeline = _counting_a_block(_redis(), counter, rule)
            return allowance(rule, _open_block(counter, rule, pipeline.execute()[0]), now_s)
        except (redis.RedisError, OSError) as error:
            _rest(error)
    return allowance(rule, rule.unasked + _local.add(counter), now_s)


async def take_async(name: str, subject: str) -> Allowance:
    """:func:`take` for the event loop."""
    rule, now_s = policy(name), time.time()
    counter = _counter(rule, subject, now_s)
    known = _from_block(counter, rule)
    if known is not None:
        return allowance(rule, known, now_s)
    async with _asking.setdefault(counter, asyncio.Lock()):
        known = _from_block(counter, rule)  # who asked before has opened one
        if known is not None:
            return allowance(rule, known, now_s)
        if _has_redis():
            try:
                pipeline = _counting_a_block(_redis_async(), counter, rule)
                return allowance(rule, _open_block(counter, rule, (await pipeline.execute())[0]), now_s)
            except (redis.RedisError, OSError) as error:
                _rest(error)
    return allowance(rule, rule.unasked + _local.add(counter), now_s)


class Portion:
    """What a pupil's requests to `door` may hold in one window, at this process; raises rate-limited where it is spent.

    To count requests is not enough: 64 KiB hold 700 metrics to store, or 5,000 to refuse in 0.2 s of the event loop.
    """

    def __init__(self, door: str, *, app_name: str, student_id: str) -> None:
        rule, now_s = policy("pupil"), time.time()
        self._counter = _counter(rule, f"{door}:{app_name} {student_id}", now_s)
        most = rule.quota * ITEMS_A_REQUEST
        if _local.add(self._counter, 0) >= most:
            raise Problem(
                "rate-limited",
                f"A pupil sends {most:,} metrics or {most * VALUES_AN_ITEM:,} values per {rule.window_s} s.",
                retry_after_s=allowance(rule, 0, now_s).reset_s,
            )

    def spend(self, *, values: int, items: int = 0) -> None:
        """Count one body, by its items or by its values, whichever weigh more."""
        _local.add(self._counter, max(items, values // VALUES_AN_ITEM))


@contextmanager
def turn_of(subject: str) -> Iterator[None]:
    """One request of a pupil at a time, at this process; raises overloaded after `TURN_WAIT_S`.

    In the database they wait for each other as well, but each with a connection: ten would have all of the pool.
    """
    with _finding_a_turn:
        turn = _turns.setdefault(subject, threading.Lock())
    if not turn.acquire(blocking=False):
        hand_back_connection()
        if not turn.acquire(timeout=TURN_WAIT_S):
            raise Problem("overloaded", "Earlier requests of this pupil are not answered yet; send again.")
    try:
        yield
    finally:
        turn.release()


def _counting_a_block(client: redis.Redis | redis.asyncio.Redis, counter: str, rule: Policy) -> Any:
    """A pipeline of that client, yet to be executed; its first result is the count."""
    pipeline = client.pipeline(transaction=False)
    pipeline.incrby(counter, _block_size(rule))
    pipeline.expire(counter, rule.window_s + 1)
    return pipeline


def _block_size(rule: Policy) -> int:
    return max(1, rule.quota // BLOCKS_A_WINDOW)


def _from_block(counter: str, rule: Policy) -> int | None:
    """The number of this request where the block at hand covers it."""
    with _counting:
        block = _blocks.get(counter) or Block(rule.unasked, rule.unasked)
        return _take_one(counter, block) if block.left else None


def _open_block(counter: str, rule: Policy, count: int) -> int:
    """The number of the first request in the block that ends where Redis has counted to.

    What is left of one that another thread opened meanwhile is part of it: Redis has counted that too.
    """
    with _counting:
        block, other = Block(_block_size(rule), rule.unasked + count), _blocks.get(counter)
        if other is not None and other.left:
            block = Block(block.left + other.left, max(block.count, other.count))
        return _take_one(counter, block)


def _take_one(counter: str, block: Block) -> int:
    """The number of the block's next request; the rest is kept."""
    _blocks[counter] = Block(block.left - 1, block.count)
    _blocks.move_to_end(counter)
    if len(_blocks) > LOCAL_SIZE:
        _blocks.popitem(last=False)
    return block.count - block.left + 1


def _counter(rule: Policy, subject: str, now_s: float) -> str:
    return f"gaia:rate:{rule.name}:{subject}:{int(now_s) // rule.window_s}"


def _has_redis() -> bool:
    return settings.GAIA.redis_url is not None and time.monotonic() >= _redis_rests_until_s


def _rest(error: Exception) -> None:
    """After a failure, does without Redis for a moment instead of waiting for it at every request."""
    global _redis_rests_until_s  # noqa: PLW0603  one memory a process
    _redis_rests_until_s = time.monotonic() + REDIS_PAUSE_S
    log.warning("rate_limit_counts_locally", extra={"reason": type(error).__name__})


def _options() -> dict[str, Any]:
    return {
        "socket_timeout": REDIS_TIMEOUT_S,
        "socket_connect_timeout": REDIS_TIMEOUT_S,
        "max_connections": 50,
    }


@cache
def _redis() -> redis.Redis:
    return redis.Redis.from_url(settings.GAIA.redis_url, **_options())


@cache
def _redis_async() -> redis.asyncio.Redis:
    """One client for the process: daphne runs a single event loop."""
    return redis.asyncio.Redis.from_url(settings.GAIA.redis_url, retry=broker.ONCE_MORE, **_options())
