"""Hints to the sockets of a classroom: worth sending, never worth waiting for."""

from __future__ import annotations

import asyncio
import socket
import time
import uuid
from typing import Any

import pytest
import redis
from channels_redis.pubsub import RedisPubSubChannelLayer

from usability import push


def test_a_broker_that_hangs_holds_up_a_worker_once_and_not_for_each_class(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(push, "_rests_until_s", float("-inf"))
    with socket.create_server(("127.0.0.1", 0)) as silent:  # the kernel takes connections; nobody answers
        url = f"redis://127.0.0.1:{silent.getsockname()[1]}/0"
        broker = {"BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer", "CONFIG": {"hosts": [url]}}
        settings.CHANNEL_LAYERS = {"default": broker}
        began_s = time.monotonic()

        for _ in range(5):
            push.send_hint(uuid.uuid4(), 1)

    assert push.SEND_TIMEOUT_S <= time.monotonic() - began_s < 5 * push.SEND_TIMEOUT_S


async def test_waiting_for_the_broker_costs_no_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    tries: asyncio.Queue[None] = asyncio.Queue()

    class Refused(redis.asyncio.Connection):
        async def _connect(self) -> None:
            tries.put_nowait(None)
            raise ConnectionRefusedError

    layer = RedisPubSubChannelLayer(hosts=[{"address": "redis://nowhere", "connection_class": Refused}])
    monkeypatch.setattr(push, "get_channel_layer", lambda: layer)
    monkeypatch.setattr(push, "_rests_until_s", float("-inf"))
    monkeypatch.setattr(push, "REST_S", 0.001)

    listening = asyncio.ensure_future(push.listen(uuid.uuid4(), lambda: None, asyncio.Event()))
    async with asyncio.timeout(20):
        for _ in range(10):
            await tries.get()
    listening.cancel()
    await asyncio.wait([listening])
    queues = len(layer.channels)
    await layer.flush()

    assert queues == 0
