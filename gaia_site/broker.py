"""What the clients of Redis share."""

from redis import ConnectionError as Ended
from redis import Redis
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

ONCE_MORE = Retry(NoBackoff(), 1, supported_errors=(Ended,))
"""For clients in an event loop, which learn only by using a connection that Redis ended it while it was idle.

Not after a timeout: a Redis that hangs would be waited for twice.
"""


def must_take_writes(client: Redis) -> None:
    """Raises RedisError. A replica answers PING, and so does a server that is full."""
    client.set("gaia:ready", "", ex=1)
