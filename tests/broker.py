"""Helpers for Redis outages: a private Redis server, and a leak check for listeners that cannot connect."""

import asyncio
import subprocess
from collections.abc import Awaitable
from pathlib import Path
from types import ModuleType

import pytest
import redis
from channels_redis.pubsub import RedisPubSubChannelLayer

from gaia_site.embedded.binaries import find_binaries
from tests.polling import eventually

TRIES = 10


class OwnRedis:
    """A private Redis server that can be stopped, and restarts empty."""

    def __init__(self, folder: Path) -> None:
        self._socket = folder / "r.sock"
        self.url = f"unix://{self._socket}"
        self._process: subprocess.Popen[bytes] | None = None
        self.client = redis.Redis.from_url(self.url, socket_timeout=2)

    def start(self) -> None:
        self._process = subprocess.Popen(
            [str(find_binaries(18).redis), "--port", "0", "--unixsocket", str(self._socket), "--save", ""],
            cwd=self._socket.parent,
            stdout=subprocess.DEVNULL,
        )
        eventually(self._answers, "Redis", 20)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait(timeout=10)
            self._socket.unlink(missing_ok=True)

    def _answers(self) -> bool:
        try:
            return bool(self.client.ping())
        except redis.RedisError:
            return False


async def queues_left_by(
    waiting: Awaitable[object], push: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> int:
    """Run `waiting` through ten refused connections and count the queues left in the channel layer of `push`."""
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
