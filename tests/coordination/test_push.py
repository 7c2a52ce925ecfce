"""Wake-up hints for event listeners: behaviour while the broker is down and when a client disconnects."""

import asyncio

import pytest

from coordination import push
from gaia_site import broker
from tests.broker import queues_left_by


async def test_reconnecting_to_an_unavailable_broker_leaks_no_queues(monkeypatch):
    monkeypatch.setattr(broker, "JOIN_AGAIN_S", 0)

    assert await queues_left_by(anext(push.cancellations()), push, monkeypatch) == 0


@pytest.mark.parametrize("turns", range(4))
async def test_listener_cancelled_just_as_a_hint_arrives_still_ends(monkeypatch, turns):
    """If that cancellation were lost, an event stream would run for an hour without a client."""
    watches = asyncio.Queue()
    monkeypatch.setattr(push, "_watch", watches.put)
    monkeypatch.setattr(push, "_watches", {})
    is_left = False

    async def listen():
        async with push.hints(look_anyway_s=3600) as hint:
            while not is_left:
                await hint()

    listener = asyncio.create_task(listen())
    (changed,) = (await watches.get()).listeners
    await asyncio.sleep(0)
    changed.set()
    for _ in range(turns):
        await asyncio.sleep(0)
    is_left = listener.cancel()

    with pytest.raises(asyncio.CancelledError):
        await listener
