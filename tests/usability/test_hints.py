"""Hints to the sockets of a classroom: worth sending, never worth waiting for."""

from __future__ import annotations

import asyncio
import socket
import time
import uuid
from typing import Any

import pytest

from tests.broker import queues_left_by
from usability import push, watching
from usability.selectors.watch import Known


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
    monkeypatch.setattr(push, "_rests_until_s", float("-inf"))
    monkeypatch.setattr(push, "REST_S", 0.001)
    listening = push.listen(uuid.uuid4(), lambda: None, asyncio.Event())

    assert await queues_left_by(listening, push, monkeypatch) == 0


async def test_a_watch_ends_at_whichever_step_of_its_talk_with_the_broker_it_is_stopped() -> None:
    for turns in range(40):
        watch = watching.Watch(Known(uuid.uuid4(), 0))
        for _ in range(turns):
            await asyncio.sleep(0)

        async with asyncio.timeout(10):
            await watch.stop()
