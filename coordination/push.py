"""Hints that wake this process's sockets and streams when the coordination tables change.

Each event loop has one watcher, which polls the watermark a few times a second while there are listeners.
When the watermark moves, each listener reads the events after its own cursor. Hints need no message broker,
so a broker outage does not affect them and the nodes need not know who is listening.

The broker carries only what no row records: that a client has cancelled a call. The cancellation may arrive
at a different web process from the one that is running the call.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from channels.layers import get_channel_layer
from django.db import Error as DatabaseError
from redis.exceptions import RedisError

from coordination import selectors
from gaia_site.broker import new_channel_in
from gaia_site.database.background import in_database

log = logging.getLogger("gaia.push")

WATCH_EVERY_S = 0.25
HINT_TIMEOUT_S = 1.0
CANCELLATIONS = "coordination.given_up"
BROKER_TIMEOUT_S = 1.0


@dataclass(slots=True)
class _Watch:
    """The listeners of one event loop, and the task that polls on their behalf."""

    listeners: set[asyncio.Event] = field(default_factory=set)
    task: asyncio.Task[None] | None = None


_watches: WeakKeyDictionary[asyncio.AbstractEventLoop, _Watch] = WeakKeyDictionary()


@asynccontextmanager
async def hints(look_anyway_s: float = HINT_TIMEOUT_S) -> AsyncGenerator[Callable[[], Awaitable[None]]]:
    """Subscribe to changes. Yield a function that waits for the next one, for at most `look_anyway_s`."""
    loop = asyncio.get_running_loop()
    watch = _watches.setdefault(loop, _Watch())
    changed = asyncio.Event()

    async def hint() -> None:
        try:
            async with asyncio.timeout(look_anyway_s):
                await changed.wait()
        except TimeoutError:
            return
        changed.clear()

    watch.listeners.add(changed)
    if watch.task is None:
        watch.task = loop.create_task(_watch(watch))
    try:
        yield hint
    finally:
        watch.listeners.discard(changed)


async def _watch(watch: _Watch) -> None:
    """Poll the watermark and wake the listeners when it moves. Return once no listener is left."""
    seen = 0
    try:
        while watch.listeners:
            await asyncio.sleep(WATCH_EVERY_S)
            try:
                revision = await in_database(selectors.projected_revision)
            except DatabaseError as error:
                log.warning("watermark_unknown", extra={"reason": type(error).__name__})
                continue
            if revision != seen:
                seen = revision
                for changed in watch.listeners:
                    changed.set()
    finally:
        watch.task = None


async def publish_cancellation(call: str) -> None:
    """Broadcast to all web processes that the client has cancelled `call`.

    A broker failure is logged, not raised. The call then keeps running.
    """
    try:
        async with asyncio.timeout(BROKER_TIMEOUT_S):
            await get_channel_layer().group_send(CANCELLATIONS, {"type": CANCELLATIONS, "call": call})
    except (OSError, RedisError) as error:
        log.warning("given_up_not_told", extra={"reason": type(error).__name__})


async def cancellations() -> AsyncIterator[str]:
    """Yield the name of each call that is cancelled from now on, through any web process."""
    layer = get_channel_layer()
    channel = await new_channel_in(layer, CANCELLATIONS)
    while True:
        try:
            call = str((await layer.receive(channel))["call"])
        except KeyError, TypeError, ValueError:  # not a message from `publish_cancellation`
            continue
        yield call
