"""What goes through the broker."""

from coordination import push
from tests.broker import queues_left_by


async def test_a_broker_that_is_away_costs_no_memory_however_often_it_is_tried(monkeypatch):
    monkeypatch.setattr(push, "BROKER_REST_S", 0)

    assert await queues_left_by(anext(push.given_up()), push, monkeypatch) == 0
