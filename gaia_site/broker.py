"""What the clients of Redis share."""

import asyncio
import logging
from typing import Any

from redis import ConnectionError as Ended
from redis import Redis, ResponseError
from redis.asyncio.connection import DefaultParser
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

log = logging.getLogger("gaia.push")

JOIN_AGAIN_S = 3.0

ONCE_MORE = Retry(NoBackoff(), 1, supported_errors=(Ended,))
"""For clients in an event loop, which learn only by using a connection that Redis ended it while it was idle.

Not after a timeout: a Redis that hangs would be waited for twice.
"""


class ListeningParser(DefaultParser):  # type: ignore[misc, valid-type]
    """For who waits for messages in an event loop: a connection that the kernel has given up has ended.

    redis-py takes that TimeoutError for its own, and says at once that no message came. The channel layer then asks again
    for ever, and nothing else in the loop runs any more.

    So has one on which Redis refused a subscription, being full or busy: only a new connection asks for it again.
    """

    async def read_response(self, *args: Any, **kwargs: Any) -> Any:
        """A time limit of the caller's comes here as a cancellation."""
        try:
            response = await super().read_response(*args, **kwargs)
        except TimeoutError as error:
            raise Ended("Redis's host does not answer") from error
        if kwargs.get("push_request") and isinstance(response, ResponseError):
            self.on_disconnect()
        return response


def must_take_writes(client: Redis) -> None:
    """Raises RedisError. A replica answers PING, and so does a server that is full."""
    client.set("gaia:ready", "", ex=1)


async def new_channel_in(layer: Any, group: str) -> str:
    """A new channel of the channel layer that hears the group. A broker that is away is waited for."""
    channel, is_told = "", False
    while True:
        try:
            # Whether it is there: the layer keeps a queue of each subscription that fails, 3 KB for ever.
            await layer.send("gaia.nobody", {})  # it adds no prefix, and our user may have only `gaia*`
            channel = channel or await layer.new_channel()
            await layer.group_add(group, channel)
        except Exception as error:  # noqa: BLE001  redis-py mixes up answers where the layer's reader connects anew too
            if not is_told:
                log.warning("hints_not_heard", extra={"error": type(error).__name__})
            is_told = True
        else:
            return channel
        await asyncio.sleep(JOIN_AGAIN_S)
