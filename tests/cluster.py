"""Real nodes for tests: `manage.py raft_node` processes on loopback that write to the test database.

`shared_node` is a single node that lives as long as the pytest process. The `live_node` fixture points
Django's settings at it for one test and empties the coordination tables afterwards. The node sees only
committed rows, so such a test runs outside a transaction and must not leave rows in any other table.
"""

import atexit
import contextlib
import dataclasses
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Generator, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from django.conf import settings
from django.db import connection, connections, transaction
from django.test.utils import setup_databases, teardown_databases

from coordination.errors import CoordinationError
from coordination.log.client import NodeClient, async_node_client
from coordination.machine import codec, commands
from tests.log.net import free_ports
from tests.polling import eventually
from tests.running import inherited

ROOT = Path(__file__).resolve().parent.parent
START_S = 60.0
TABLES = (
    "coordinationevent",
    "taskattempt",
    "taskresult",
    "distributedtask_depends_on",
    "sessionaffinity",
    "distributedtask",
    "claudesession",
    "distributedlock",
    "lesson",
    "project",
)


def test_database_url() -> str:
    """Return the URL of this pytest process's test database, for use by a child process."""
    parts = connection.settings_dict
    user = f"{parts['USER']}:{parts['PASSWORD']}@" if parts["PASSWORD"] else f"{parts['USER']}@"
    host = parts["HOST"].replace("/", "%2F")
    port = f":{parts['PORT']}" if parts["PORT"] else ""
    return f"postgresql://{user}{host}{port}/{parts['NAME']}"


test_database_url.__test__ = False  # type: ignore[attr-defined]


@dataclasses.dataclass
class NodeProcess:
    """A node running as a subprocess."""

    node_id: str
    http: str
    raft: str
    environment: dict[str, str]
    log_path: Path
    process: subprocess.Popen[bytes] | None = None
    arguments: tuple[str, ...] = (str(ROOT / "manage.py"), "raft_node")

    def start(self) -> None:
        """Start the process without waiting for it to be ready."""
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(
                [sys.executable, *self.arguments],
                env=self.environment,
                cwd=ROOT,
                stdout=log,
                stderr=log,
            )

    def kill(self, number: int = signal.SIGKILL) -> int:
        """Send a signal, wait for the process to exit and return its exit code."""
        assert self.process is not None
        self.process.send_signal(number)
        return self.process.wait(30)

    def stop(self) -> int:
        """Shut the node down gracefully, if it is running, and return its exit code."""
        if self.process is None or self.process.poll() is not None:
            return 0
        return self.kill(signal.SIGTERM)

    def signal(self, number: int) -> None:
        """Send a signal without waiting."""
        assert self.process is not None
        self.process.send_signal(number)

    @property
    def url(self) -> str:
        return f"http://{self.http}"

    @property
    def log(self) -> str:
        """The tail of the node's log, for failure messages."""
        return self.log_path.read_text(errors="replace")[-4000:]


class Cluster:
    """A set of nodes configured as one cluster, with their data in a temporary folder."""

    def __init__(self, count: int, *, database_url: str | None, extra: dict[str, str] | None = None) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="gaia-nodes-"))
        ports = free_ports(2 * count)
        endpoints = [(f"n{n}", ports[2 * n], ports[2 * n + 1]) for n in range(count)]
        members = ",".join(f"{node_id}=127.0.0.1:{raft}" for node_id, raft, _ in endpoints)
        self.nodes = [
            self._node(node_id, raft, http, members, count, database_url, extra or {})
            for node_id, raft, http in endpoints
        ]

    def _node(
        self,
        node_id: str,
        raft: int,
        http: int,
        members: str,
        count: int,
        database_url: str | None,
        extra: dict[str, str],
    ) -> NodeProcess:
        # Measure coverage only for a single node. More nodes would cover the same lines again and run slower.
        without = ("COVERAGE_PROCESS_CONFIG",) if count > 1 else ()
        environment = {
            **inherited(without),
            "GAIA_DATA_DIR": str(self.folder / "data"),
            "CLUSTER_ENABLED": "true" if count > 1 else "false",
            "CLUSTER_NODE_ID": node_id,
            "CLUSTER_BIND_ADDR": f"127.0.0.1:{raft}",
            "CLUSTER_ADVERTISE_ADDR": f"127.0.0.1:{raft}",
            "CLUSTER_HTTP_ADDR": f"127.0.0.1:{http}",
            "CLUSTER_DATA_DIR": str(self.folder / node_id),
            "CLUSTER_DISCOVERY_NODES": members,
            "CLUSTER_SECRET": settings.GAIA.cluster_secret,
            "DATABASE_URL": database_url or "",
            "DATABASE_POOL_MAX": "4",
            "RAFT_HEARTBEAT_TIMEOUT": "300ms",
            "RAFT_ELECTION_TIMEOUT": "900ms",
            **extra,
        }
        return NodeProcess(
            node_id, f"127.0.0.1:{http}", f"127.0.0.1:{raft}", environment, self.folder / f"{node_id}.log"
        )

    def start(self) -> Cluster:
        """Start every node and wait until the cluster has begun."""
        for node in self.nodes:
            node.start()
        self.wait_until_ready()
        return self

    def wait_until_ready(self, timeout_s: float = START_S) -> None:
        """Wait until every running node knows a leader and has applied a first command."""
        probe = self.client()
        running = [node for node in self.nodes if node.process and node.process.poll() is None]

        def is_ready() -> bool:
            for node in running:
                assert node.process is not None
                assert node.process.poll() is None, f"{node.node_id} ended:\n{node.log}"
            seen = probe.status_of_each(timeout_s=1.0)
            return all(
                (status := seen[node.url]) is not None and status["leader"] and status["revision"]
                for node in running
            )

        try:
            eventually(is_ready, "a ready cluster", timeout_s, pause_s=0.05)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *(node.log for node in self.nodes)])) from None

    @property
    def urls(self) -> tuple[str, ...]:
        return tuple(node.url for node in self.nodes)

    def client(self, *nodes: NodeProcess) -> NodeClient:
        """Return a client for `nodes`, or for all nodes if none are given."""
        return NodeClient([node.url for node in nodes or self.nodes], settings.GAIA.cluster_secret)

    def leader(self) -> NodeProcess:
        """Wait until exactly one reachable node reports itself as leader, and return it."""

        def find() -> NodeProcess | None:
            seen = [status for status in self.client().status_of_each().values() if status]
            leaders = {status["leader"] for status in seen if status["role"] == "leader"}
            if len(leaders) != 1:
                return None
            return next(node for node in self.nodes if node.node_id in leaders)

        return eventually(find, what="a leader")

    def close(self) -> None:
        """Stop all nodes and remove the folder."""
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.signal(signal.SIGCONT)
                node.signal(signal.SIGTERM)
        for node in self.nodes:
            if node.process is not None:
                try:
                    node.process.wait(20)
                except subprocess.TimeoutExpired:
                    node.kill()
        shutil.rmtree(self.folder, ignore_errors=True)


_shared: list[Cluster] = []


def shared_node() -> Cluster:
    """Return the single-node cluster shared by this pytest process, starting it on first use."""
    if not _shared:
        cluster = Cluster(1, database_url=test_database_url())
        _shared.append(cluster)
        atexit.register(cluster.close)
        cluster.start()
    return _shared[0]


def stop_shared_node() -> None:
    """Stop the shared node, if it is running. Call this before the test database is dropped."""
    while _shared:
        cluster = _shared.pop()
        atexit.unregister(cluster.close)
        cluster.close()


@contextlib.contextmanager
def without_shared_node() -> Generator[None]:
    """Stop the shared node for the duration of the block, so that it cannot rewrite rows that a test replaces."""
    for cluster in _shared:
        for node in cluster.nodes:
            node.stop()
    yield
    for cluster in _shared:
        empty_tables()  # otherwise the feeder would enqueue the block's tasks
        client = cluster.start().client()
        eventually(partial(_has_begun_its_term, client), what="the event of a new term")
        clear(client)


def _has_begun_its_term(client: NodeClient) -> bool:
    return codec.decode_snapshot(client.state()).term == client.status()["term"]


@contextlib.contextmanager
def pointed_at(cluster: Cluster) -> Generator[Cluster]:
    """Point Django's settings at this cluster's nodes for the duration of the block."""
    before = settings.GAIA
    settings.GAIA = dataclasses.replace(before, cluster_node_urls=cluster.urls)
    try:
        yield cluster
    finally:
        settings.GAIA = before


def quieten(client: NodeClient) -> None:
    """End all tasks, sessions and locks in the state machine, so that nothing expires after the test."""
    snapshot = codec.decode_snapshot(client.state())
    ends: list[commands.AnyCommand] = [
        commands.TaskCancel(task_id=task.task_id, request_id=os.urandom(16)) for task in snapshot.tasks
    ]
    ends += [
        commands.SessionDeregister(session_name=session.session_name, request_id=os.urandom(16))
        for session in snapshot.sessions
        if session.status != "offline"
    ]
    ends += [
        commands.LockRelease(
            lock_key=lock.lock_key, force=True, reason="test over", request_id=os.urandom(16)
        )
        for lock in snapshot.locks
    ]
    with contextlib.suppress(CoordinationError):
        for begin in range(0, len(ends), 1000):
            client.submit(ends[begin : begin + 1000])


def empty_tables() -> None:
    """Delete all coordination rows except the watermark."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE coordination_distributedtask SET target_session_id = NULL, claimed_by_id = NULL"
        )
        for table in TABLES:
            cursor.execute(f"DELETE FROM coordination_{table}")


def projected(client: NodeClient, timeout_s: float = 15.0) -> int:
    """Wait until everything the node has applied is projected, and return the watermark."""
    from coordination.selectors import projected_revision

    revision = client.status()["revision"]
    return eventually(
        lambda: (seen := projected_revision()) >= revision and seen, f"revision {revision}", timeout_s
    )


def clear(client: NodeClient) -> None:
    """Delete all coordination rows, and any state from which the node could later project new ones."""
    from coordination.projection.watermark import lock_watermark

    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)
        # Mark waiting tasks as enqueued, so that the feeder does not submit them after the machine is
        # emptied.
        cursor.execute(
            "UPDATE coordination_distributedtask SET enqueued_revision = 1 WHERE enqueued_revision IS NULL"
        )
    quieten(client)
    projected(client)
    empty_tables()


@pytest.fixture(scope="session")
def committed_database(django_db_setup: None, django_db_blocker: Any) -> Iterator[None]:
    """Ensure that the test database exists. pytest-django creates it only if a collected test is marked for it."""
    with django_db_blocker.unblock():
        if connection.settings_dict["NAME"].startswith("test_"):
            yield
            return
        made = setup_databases(verbosity=0, interactive=False, aliases={"default"})
        try:
            yield
        finally:
            teardown_databases(made, verbosity=0)


@pytest.fixture(scope="session")
def node_process(committed_database: None, django_db_blocker: Any) -> Iterator[Cluster]:
    """Provide the shared node, and stop it before the test database is dropped."""
    with django_db_blocker.unblock():
        cluster = shared_node()
    yield cluster
    stop_shared_node()


@pytest.fixture
def live_node(node_process: Cluster, django_db_blocker: Any) -> Iterator[Cluster]:
    """Point Django's settings at the shared node for one test, and delete the committed rows afterwards."""
    with django_db_blocker.unblock(), pointed_at(node_process):
        yield node_process
        clear(node_process.client())
        connections.close_all()


@pytest.fixture
async def async_client() -> AsyncIterator[None]:
    """Close the node connections that the test's event loop opened."""
    yield
    await async_node_client().close()
