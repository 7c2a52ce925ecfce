"""Stopping a node cleanly, as a rolling upgrade does, costs its callers and its cluster nothing."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psutil
import psycopg
import pytest

from coordination.machine import commands
from coordination.machine.codec import decode_snapshot
from coordination.node.http import SHUTDOWN_S
from coordination.node.runner import STOP_S
from tests.cluster import ROOT, Cluster, NodeProcess
from tests.coordination.test_cluster_faults import lock_token, migrated_servers, query
from tests.coordination.test_cluster_members import status_of
from tests.log.net import free_ports
from tests.polling import eventually

pytestmark = pytest.mark.timeout(240)

WAIT_S = 40


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with closing(Cluster(3, database_url=None)) as cluster:
        yield cluster.start()


def leader_and_follower(cluster: Cluster) -> tuple[NodeProcess, NodeProcess]:
    leader = cluster.leader()
    return leader, next(node for node in cluster.nodes if node is not leader)


def stop_promptly(node: NodeProcess) -> None:
    began_s = time.monotonic()
    assert node.stop() == 0
    assert time.monotonic() - began_s < SHUTDOWN_S


def wait_for_lock(owner_id: str) -> list[commands.LockAcquire]:
    return [
        commands.LockAcquire(
            request_id=os.urandom(16),
            lock_key="deploy",
            owner_id=owner_id,
            ttl_ms=600_000,
            wait_ms=WAIT_S * 1000,
        )
    ]


def test_lock_waiter_keeps_its_place_when_its_node_stops(cluster):
    stopping, staying = leader_and_follower(cluster)
    client = cluster.client(staying)
    client.submit(wait_for_lock("holder"))

    def queue() -> list[str]:
        return [waiter.owner_id for waiter in decode_snapshot(client.state()).locks[0].waiters]

    with ThreadPoolExecutor() as pool:
        ann = pool.submit(cluster.client(stopping, staying).submit, wait_for_lock("ann"), wait_s=WAIT_S)
        eventually(queue, "the first waiter")
        bob = pool.submit(client.submit, wait_for_lock("bob"), wait_s=WAIT_S)
        eventually(lambda: "bob" in queue(), "the second waiter")

        stop_promptly(stopping)

        assert queue() == ["ann", "bob"]
        for waiting in (ann, bob):
            client.submit([commands.LockRelease(lock_key="deploy", force=True, reason="its holder is done")])
            assert waiting.result(timeout=15)[0].value.state == "held"


def test_waiting_claim_moves_to_another_node_and_does_not_delay_the_stop(cluster):
    stopping, staying = leader_and_follower(cluster)
    client = cluster.client(staying)
    (lease,) = client.submit([commands.SessionRegister(session_id="ann", session_name="ann")])
    claim = commands.TaskClaim(request_id=b"c" * 16, session_name="ann", lease_token=lease.value.lease_token)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(cluster.client(stopping, staying).submit, [claim], wait_s=WAIT_S)
        eventually(lambda: claim.request_id in client.state(), "its first attempt")

        stop_promptly(stopping)
        client.submit([commands.TaskEnqueue(task_id="t", spec=commands.TaskSpec(task_type="work"))])

        assert [grant.task_id for grant in waiting.result(timeout=15)[0].value.grants] == ["t"]


def test_leader_hands_over_without_waiting_for_a_blocked_projection():
    """Its other duties have stopped, so nothing would expire or be assigned meanwhile."""
    with migrated_servers() as servers, closing(Cluster(3, database_url=servers.postgres.url)) as cluster:
        stopping, staying = leader_and_follower(cluster.start())
        with psycopg.connect(servers.postgres.url) as blocker:
            blocker.execute("LOCK coordination_coordinationevent")
            eventually(lambda: lock_token(cluster, "deploy"), "an event")
            eventually(lambda: query(servers, "SELECT pid FROM pg_locks WHERE NOT granted"), "the projection")

            stopping.signal(signal.SIGTERM)

            eventually(
                lambda: status_of(cluster, staying).get("leader") not in (None, "", stopping.node_id),
                "a successor",
                STOP_S / 2,
            )


def test_first_process_of_a_container_can_be_stopped_while_it_starts():
    container = ["unshare", "--user", "--map-root-user", "--pid", "--kill-child"]
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("this machine allows no user namespaces")
    (port,) = free_ports(1)
    with closing(Cluster(2, database_url=f"postgresql://gaia@127.0.0.1:{port}/gaia")) as cluster:
        node = cluster.nodes[0]
        with node.log_path.open("ab") as log:
            command = [*container, sys.executable, ROOT / "manage.py", "raft_node"]
            node.process = subprocess.Popen(command, env=node.environment, stdout=log, stderr=log)
        eventually(lambda: "founding_waits" in node.log, "that it waits for the database", 60)

        psutil.Process(node.process.pid).children()[0].terminate()

        assert node.process.wait(20) == 128 + signal.SIGTERM
