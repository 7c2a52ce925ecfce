"""A node has more duties than DATABASE_POOL_MAX may allow connections."""

from functools import partial

import pytest
from django.db import connection

from coordination.node.runner import Node
from coordination.projection import read_watermark
from tests.cluster import eventually


@pytest.mark.django_db(transaction=True)
def test_every_duty_gets_its_turn_at_the_database():
    node = Node(settings=None)
    names = [str(number) for number in range(connection.pool.max_size + 1)]
    waiting = set(names)

    def step(name: str) -> bool:
        read_watermark()
        waiting.discard(name)
        return False

    try:
        for name in names:
            node._start(name, partial(step, name), partial(node._pause, 0.05))
        eventually(lambda: not waiting, what="a step of every duty")
    finally:
        node._stopping.set()
        for thread in node._threads:
            thread.join(10)
