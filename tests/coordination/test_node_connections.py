"""A node's resource limits: more background jobs than DATABASE_POOL_MAX, and the open-file limit."""

import resource
from functools import partial

import pytest
from django.db import connection

from coordination.node.runner import Node
from coordination.projection import read_watermark
from tests.cluster import Cluster
from tests.polling import eventually


@pytest.mark.django_db(transaction=True)
def test_every_duty_runs_with_more_duties_than_database_connections():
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


def test_node_raises_its_open_file_limit_to_the_hard_limit():
    """Each long-polling agent holds a connection to the node, and most systems default to 1,024 files."""
    cluster, (soft, hard) = Cluster(1, database_url=None), resource.getrlimit(resource.RLIMIT_NOFILE)
    (node,) = cluster.nodes
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, hard - 1), hard))
        node.start()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        cluster.wait_until_ready()

        assert resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        cluster.close()
