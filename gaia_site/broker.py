"""Retry policy, parser and helpers shared by the Redis clients."""

import asyncio
import logging
import time
from typing import Any

from redis import ConnectionError as Ended
from redis import ReadOnlyError, Redis, ResponseError
from redis.asyncio.connection import DefaultParser
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.retry import Retry as BlockingRetry

log = logging.getLogger("gaia.push")

JOIN_AGAIN_S = 3.0
PUBLISHER_KEPT_S = 30.0
"""How long the channel layer publishes through one connection before it opens another.

A demoted primary keeps its connections open and accepts a message without passing it on, so no error tells a
publisher of a failover. A subscriber can stay while it hears its probes, because a replica delivers what its
primary publishes.
"""

ONCE_MORE = Retry(NoBackoff(), 1, supported_errors=(Ended, ReadOnlyError))
"""One retry for asyncio clients, which only discover on use that Redis has closed an idle connection.

Timeouts are not retried, as that would double the wait for a hung Redis. A write that a replica rejects is
retried as with `FOLLOW_FAILOVER`.
"""

FOLLOW_FAILOVER = BlockingRetry(NoBackoff(), 1, supported_errors=(ReadOnlyError,))
"""One retry on a new connection for blocking clients. A demoted primary keeps its connections open."""


class LayerParser(DefaultParser):  # type: ignore[misc, valid-type]
    """The channel layer's parser, which treats a dead or outdated connection as closed.

    When the kernel times out a connection, redis-py mistakes the TimeoutError for its own read timeout and
    immediately reports that there is no message. The channel layer then polls in a tight loop that starves
    the event loop.

    The connection is also dropped if Redis rejects a subscription because it is full or busy, since only a
    reconnect subscribes again.
    """

    _outdated_before_s = float("-inf")

    @classmethod
    def renew_connections(cls) -> None:
        """Have this process's channel layer reconnect, since the address may lead to another server by now."""
        cls._outdated_before_s = time.monotonic()

    def on_connect(self, connection: Any) -> None:
        """Note when the connection was opened."""
        super().on_connect(connection)
        self._opened_s = time.monotonic()

    async def can_read(self) -> Any:
        """Have the pool, which asks this before each use, replace a connection that is too old or outdated."""
        if self._opened_s < max(time.monotonic() - PUBLISHER_KEPT_S, self._outdated_before_s):
            raise Ended("the address may lead to another server by now")
        return await super().can_read()

    async def read_response(self, *args: Any, **kwargs: Any) -> Any:
        """Read one response. The caller's timeout arrives as a cancellation, so a TimeoutError is the kernel's."""
        if self._opened_s < self._outdated_before_s:  # with `protocol=2`, nothing marks a subscriber's reads
            raise Ended("the address may lead to another server by now")
        try:
            response = await super().read_response(*args, **kwargs)
        except TimeoutError as error:
            raise Ended("Redis's host does not answer") from error
        if kwargs.get("push_request") and isinstance(response, ResponseError):
            self.on_disconnect()
        return response


def check_writable(client: Redis) -> None:
    """Raise RedisError unless Redis accepts writes. PING also succeeds on a replica or a full server."""
    client.set("gaia:ready", "", ex=1)


async def new_channel_in(layer: Any, group: str) -> str:
    """Return a new channel that is subscribed to `group`, retrying for as long as Redis is down."""
    channel, is_logged = "", False
    while True:
        try:
            # Check first that Redis is up, because the layer leaks a 3 KB queue for every failed
            # subscription. `send` adds no prefix, and our Redis user may be limited to `gaia*` channels.
            await layer.send("gaia.nobody", {})
            channel = channel or await layer.new_channel()
            await layer.group_add(group, channel)
        except Exception as error:  # noqa: BLE001  redis-py mixes up replies if the layer's reader also reconnects
            if not is_logged:
                log.warning("hints_not_heard", extra={"error": type(error).__name__})
            is_logged = True
        else:
            return channel
        await asyncio.sleep(JOIN_AGAIN_S)
