"""A broker that is away, and what waiting for it leaves behind."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from types import ModuleType

import pytest
import redis
from channels_redis.pubsub import RedisPubSubChannelLayer

TRIES = 10


async def queues_left_by(
    waiting: Awaitable[object], push: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> int:
    """How many queues the channel layer of `push` holds once `waiting` has been refused ten times."""
    tries: asyncio.Queue[None] = asyncio.Queue()

    class Refused(redis.asyncio.Connection):
        async def _connect(self) -> None:
            tries.put_nowait(None)
            raise ConnectionRefusedError

    layer = RedisPubSubChannelLayer(hosts=[{"address": "redis://nowhere", "connection_class": Refused}])
    monkeypatch.setattr(push, "get_channel_layer", lambda: layer)

    listening = asyncio.ensure_future(waiting)
    async with asyncio.timeout(20):
        for _ in range(TRIES):
            await tries.get()
    listening.cancel()
    await asyncio.wait([listening])
    queues = len(layer.channels)
    await layer.flush()
    return queues
