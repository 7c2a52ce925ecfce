"""What goes through the broker."""

import asyncio

import redis
from channels_redis.pubsub import RedisPubSubChannelLayer

from coordination import push


async def test_a_broker_that_is_away_costs_no_memory_however_often_it_is_tried(monkeypatch):
    tries: asyncio.Queue[None] = asyncio.Queue()

    class Refused(redis.asyncio.Connection):
        async def _connect(self):
            tries.put_nowait(None)
            raise ConnectionRefusedError

    layer = RedisPubSubChannelLayer(hosts=[{"address": "redis://nowhere", "connection_class": Refused}])
    monkeypatch.setattr(push, "get_channel_layer", lambda: layer)
    monkeypatch.setattr(push, "BROKER_REST_S", 0)

    listening = asyncio.ensure_future(anext(push.given_up()))
    async with asyncio.timeout(20):
        for _ in range(10):
            await tries.get()
    listening.cancel()
    await asyncio.wait([listening])
    queues = len(layer.channels)
    await layer.flush()

    assert queues == 0
