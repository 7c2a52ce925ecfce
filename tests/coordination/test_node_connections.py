"""A node's resource limits: more background jobs than DATABASE_POOL_MAX, and the open-file limit."""

import resource
import socket
import time
from contextlib import ExitStack, closing
from functools import partial
from http.client import HTTPConnection

import pytest
from django.db import connection

from coordination.log import protocol
from coordination.node.runner import Node
from coordination.projection import read_watermark
from tests.cluster import Cluster
from tests.polling import eventually

FILES_MAX = 256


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


@pytest.fixture
def cramped_node():
    """A node that can open only FILES_MAX files."""
    with closing(Cluster(1, database_url=None)) as cluster:
        (node,) = cluster.nodes
        limit = f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({FILES_MAX}, {FILES_MAX}))"
        run = "import os, sys; os.execv(sys.executable, [sys.executable, *sys.argv[1:]])"
        node.arguments = ("-c", f"{limit}; {run}", *node.arguments)
        cluster.start()
        yield node


def signed_status(link: HTTPConnection, secret: str) -> int:
    signature = protocol.sign(protocol.derive_key(secret), "GET", "/status", b"", time.time_ns() // 1_000_000)
    link.request("GET", "/status", headers={"Authorization": signature})
    with link.getresponse() as response:
        response.read()
        return response.status


@pytest.mark.parametrize(
    "sent",
    [b"", b"GET /healthz HTTP/1.1\r\n\r\n", b"GET /status HTTP/1.1\r\nAuthorization: GAIA 1.0\r\n\r\n"],
    ids=["nothing", "a probe", "a wrong signature"],
)
def test_unauthenticated_connections_displace_only_each_other(cramped_node, settings, sent):
    secret = settings.GAIA.cluster_secret
    with ExitStack() as stack:
        *known, new = (
            stack.enter_context(closing(HTTPConnection(cramped_node.http, timeout=15)))
            for _ in range(FILES_MAX // 2)
        )
        assert {signed_status(link, secret) for link in known} == {200}

        for _ in range(FILES_MAX):
            stack.enter_context(socket.create_connection((new.host, new.port))).sendall(sent)

        assert {signed_status(link, secret) for link in (new, *known)} == {200}
