"""Rate limits per caller, shared by all web processes through Redis.

There is one fixed-window counter per caller, policy and window. A process reserves a large quota in small
blocks, so that most requests need no round trip to Redis. The unused part of a block is lost when its window
ends. If Redis is not configured or not responding, each process counts on its own, so an outage loosens the
limits but never blocks the API.
"""

import logging
import math
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Generator, Mapping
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
from gaia_site.database.background import Batcher, release_connection
from gaia_site.problems import Problem

log = logging.getLogger("gaia.api")

REDIS_TIMEOUT_S = 0.25
REDIS_PAUSE_S = 2.0
LOCAL_SIZE = 50_000
BLOCKS_PER_WINDOW = 1_000
"""A block is the quota divided by this, and at least one request.

Requests wait for Redis while a block is being reserved. On the fast path that happens once in 1,200.
"""
ITEMS_A_REQUEST = 50
"""The size of gaia.js's largest batch, so that pages which use it never exhaust a `StudentBudget`."""
VALUES_PER_ITEM = 20
"""How many JSON values count as one item. The largest metric that gaia.js sends has fewer."""
TURN_WAIT_S = 20.0
"""Equal to gaia.js's request timeout. It limits the waiting threads to about two windows' worth of requests."""


@dataclass(frozen=True, slots=True)
class Policy:
    """A limit of `quota` requests per `window_s` seconds. `name` appears in the response headers.

    Each process allows the first `unasked` requests without consulting Redis, so each additional process
    loosens the limit by that many.
    """

    name: str
    quota: int
    window_s: int
    unasked: int = 0


DEFAULTS = {
    "default": Policy("default", 60_000, 60),
    "hot": Policy("hot", 1_200_000, 60),
    "anonymous": Policy("anonymous", 6_000, 60),
    # The quota must cover the backlog of a page that was offline, and the window is short because a help
    # request may have to wait for its end. An active page sends five requests per window, and asking Redis
    # about each would cost more than storing it.
    "pupil": Policy("pupil", 100, 10, unasked=10),
}


def policy(name: str) -> Policy:
    """Return the policy `name`. `settings.RATE_LIMITS = {name: (quota, window_s)}` overrides the defaults."""
    override = settings.RATE_LIMITS.get(name)
    return Policy(name, *override) if override else DEFAULTS[name]


class Allowance(msgspec.Struct, frozen=True):
    """What a caller has left in the current window."""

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
        """Raise `rate-limited`, with the time to wait, if the quota is exceeded."""
        if self.is_over:
            raise Problem(
                "rate-limited",
                f"{self.policy.quota} requests per {self.policy.window_s} s are allowed.",
                headers=self.headers,
                retry_after_s=self.reset_s,
            )


def allowance(policy: Policy, count: int, now_s: float) -> Allowance:
    """Return the allowance after `count` requests in the window that contains `now_s` (Unix seconds)."""
    reset_s = max(1, policy.window_s - int(now_s) % policy.window_s)
    return Allowance(policy, max(0, policy.quota - count), reset_s, count > policy.quota)


@dataclass(slots=True)
class LocalCounters:
    """In-process counters, of which the LOCAL_SIZE most recently used are kept."""

    counts: OrderedDict[str, int] = field(default_factory=OrderedDict)

    def add(self, name: str, more: int = 1) -> int:
        """Add `more` to the counter `name`, and return its new value."""
        with _counters_lock:
            count = self.counts.pop(name, 0) + more
            self.counts[name] = count
            if len(self.counts) > LOCAL_SIZE:
                self.counts.popitem(last=False)
        return count


class Block(msgspec.Struct, frozen=True):
    """Quota reserved by this process: `left` more requests, the last of which is number `count` in the window."""

    left: int
    count: int


type _Request = tuple[str, Policy]
"""A request to be counted: the name of its counter, and its policy."""

_counters_lock = threading.Lock()  # views count in their threads, the fast path in the event loop
_local = LocalCounters()
_blocks: OrderedDict[str, Block] = OrderedDict()
_turns: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()
_turns_lock = threading.Lock()
_redis_paused_until_s = 0.0


def take(name: str, subject: str) -> Allowance:
    """Count one request by `subject` under the policy `name`, and return what is left."""
    rule, now_s = policy(name), time.time()
    counter = _counter(rule, subject, now_s)
    known = _from_block(counter, rule)
    if known is not None:
        return allowance(rule, known, now_s)
    if _has_redis():
        try:
            total, _ = _reservation(_redis(), {(counter, rule): 1}).execute()
            (count,) = _open_block(counter, rule, total, waiting=1)
            return allowance(rule, count, now_s)
        except (redis.RedisError, OSError) as error:
            _pause_redis(error)
    return allowance(rule, rule.unasked + _local.add(counter), now_s)


async def take_async(name: str, subject: str) -> Allowance:
    """Like :func:`take`, for the event loop."""
    rule, now_s = policy(name), time.time()
    counter = _counter(rule, subject, now_s)
    known = _from_block(counter, rule)
    if known is not None:
        return allowance(rule, known, now_s)
    # Not a lock per counter: that lets one waiter go per loop iteration, which takes seconds in a busy loop.
    count = await _count_batched((counter, rule)) if _has_redis() else None
    return allowance(rule, count or rule.unasked + _local.add(counter), now_s)


async def _count_all(requests: list[_Request]) -> list[int | None]:
    """Return each request's number in its window, or None if Redis fails. Takes at most one round trip."""
    counts = [_from_block(*request) for request in requests]  # the previous batch may have reserved blocks
    missing = Counter(request for request, count in zip(requests, counts, strict=True) if count is None)
    if not missing or not _has_redis():
        return counts
    try:
        totals = (await _reservation(_redis_async(), missing).execute())[::2]
    except (redis.RedisError, OSError) as error:
        _pause_redis(error)
        return counts
    numbers = {
        request: iter(_open_block(*request, total, waiting))
        for (request, waiting), total in zip(missing.items(), totals, strict=True)
    }
    return [count or next(numbers[request]) for request, count in zip(requests, counts, strict=True)]


_count_batched = Batcher(_count_all)


class StudentBudget:
    """A student's per-process budget of metrics and JSON values for one window at the entry point `door`.

    Creating it raises `rate-limited` if the budget is spent. Counting requests is not enough: 64 KiB can hold
    700 metrics to store, or 5,000 invalid ones that take the event loop 0.2 s to reject.
    """

    def __init__(self, door: str, *, app_name: str, student_id: str) -> None:
        rule, now_s = policy("pupil"), time.time()
        self._counter = _counter(rule, f"{door}:{app_name} {student_id}", now_s)
        most = rule.quota * ITEMS_A_REQUEST
        if _local.add(self._counter, 0) >= most:
            raise Problem(
                "rate-limited",
                f"A pupil may send at most {most:,} metrics or {most * VALUES_PER_ITEM:,} values per {rule.window_s} s.",
                retry_after_s=allowance(rule, 0, now_s).reset_s,
            )

    def spend(self, *, values: int, items: int = 0) -> None:
        """Charge one body by its items or by its values, whichever costs more."""
        _local.add(self._counter, max(items, values // VALUES_PER_ITEM))


@contextmanager
def turn_of(subject: str) -> Generator[None]:
    """Serialize a student's requests within this process. Raises `overloaded` after `TURN_WAIT_S`.

    They would wait for each other in the database anyway, but holding a connection each, so ten would exhaust
    the pool.
    """
    with _turns_lock:
        turn = _turns.setdefault(subject, threading.Lock())
    if not turn.acquire(blocking=False):
        release_connection()
        if not turn.acquire(timeout=TURN_WAIT_S):
            raise Problem("overloaded", "This pupil's earlier requests are still running. Try again.")
    try:
        yield
    finally:
        turn.release()


def _reservation(client: redis.Redis | redis.asyncio.Redis, requests: Mapping[_Request, int]) -> Any:
    """Return an unexecuted pipeline that reserves blocks for this many of each request.

    Its results at even positions are the counters' new values.
    """
    pipeline = client.pipeline(transaction=False)
    for (counter, rule), waiting in requests.items():
        pipeline.incrby(counter, _reserved_for(rule, waiting))
        pipeline.expire(counter, rule.window_s + 1)
    return pipeline


def _reserved_for(rule: Policy, waiting: int) -> int:
    """Return `waiting` rounded up to whole blocks."""
    size = max(1, rule.quota // BLOCKS_PER_WINDOW)
    return math.ceil(waiting / size) * size


def _from_block(counter: str, rule: Policy) -> int | None:
    """Take a request from the reserved block and return its number, or None if Redis must be asked."""
    with _counters_lock:
        block = _blocks.get(counter) or Block(rule.unasked, rule.unasked)
        if block.left:
            return _take_one(counter, block)
        # A counter never falls within its window, so a flood need not queue for Redis with everyone else.
        return block.count + 1 if block.count >= rule.quota else None


def _open_block(counter: str, rule: Policy, count: int, waiting: int) -> list[int]:
    """Store the block just reserved, which ends at Redis's `count`, and take `waiting` numbers from it.

    The rest of a block that another thread reserved meanwhile is merged in, since Redis has counted that too.
    """
    with _counters_lock:
        block, other = Block(_reserved_for(rule, waiting), rule.unasked + count), _blocks.get(counter)
        if other is not None and other.left:
            block = Block(block.left + other.left, max(block.count, other.count))
        _blocks[counter] = block
        return [_take_one(counter, _blocks[counter]) for _ in range(waiting)]


def _take_one(counter: str, block: Block) -> int:
    """Return the number of the block's next request, and store the rest of the block."""
    _blocks[counter] = Block(block.left - 1, block.count)
    _blocks.move_to_end(counter)
    if len(_blocks) > LOCAL_SIZE:
        _blocks.popitem(last=False)
    return block.count - block.left + 1


def _counter(rule: Policy, subject: str, now_s: float) -> str:
    return f"gaia:rate:{rule.name}:{subject}:{int(now_s) // rule.window_s}"


def _has_redis() -> bool:
    return settings.GAIA.redis_url is not None and time.monotonic() >= _redis_paused_until_s


def _pause_redis(error: Exception) -> None:
    """Bypass Redis for REDIS_PAUSE_S after a failure, instead of waiting for it on every request."""
    global _redis_paused_until_s  # noqa: PLW0603  per-process state
    _redis_paused_until_s = time.monotonic() + REDIS_PAUSE_S
    log.warning("rate_limit_counts_locally", extra={"reason": type(error).__name__})


def _options() -> dict[str, Any]:
    return {
        "socket_timeout": REDIS_TIMEOUT_S,
        "socket_connect_timeout": REDIS_TIMEOUT_S,
        "max_connections": 50,
    }


@cache
def _redis() -> redis.Redis:
    return redis.Redis.from_url(settings.GAIA.redis_url, retry=broker.FOLLOW_FAILOVER, **_options())


@cache
def _redis_async() -> redis.asyncio.Redis:
    """Return the process-wide asyncio client. One is enough, because daphne runs a single event loop."""
    return redis.asyncio.Redis.from_url(settings.GAIA.redis_url, retry=broker.ONCE_MORE, **_options())
