"""Which node a client uses: calls move to the leader, quickly leave a node that hangs, and apply nothing twice."""

import asyncio
import os
import signal
import time
from collections.abc import AsyncGenerator, Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest
import urllib3
from django.conf import settings
from msgspec.structs import replace

from coordination import services
from coordination.api.cluster import _cluster
from coordination.api.endpoint import CoordinationEndpoint
from coordination.errors import NotAvailable, NotFound
from coordination.log.client import ATTEMPT_TIMEOUT_S, AsyncNodeClient, NodeClient
from coordination.machine.commands import (
    LockAcquire,
    LockRelease,
    SessionRegister,
    TaskCancel,
    TaskClaim,
    TaskEnqueue,
    TaskSpec,
)
from coordination.machine.outcomes import Accepted, SessionAnswer
from tests.api.live import gauge
from tests.cluster import Cluster, NodeProcess, pointed_at
from tests.polling import eventually

pytestmark = pytest.mark.timeout(120)

LEFT_S = 3.0
"""The time allowed for a failover: half the timeout of one attempt, which leaves slack for a busy machine."""
NODE_WITH_BLOCKABLE_DISK = """
import os, pathlib, runpy, sys, time

def sync_unless_blocked(descriptor, sync=os.fdatasync):
    while pathlib.Path(os.environ["CLUSTER_DATA_DIR"] + ".blocked").exists():
        time.sleep(0.05)
    sync(descriptor)

os.fdatasync, sys.argv = sync_unless_blocked, ["manage.py", "raft_node"]
runpy.run_path("manage.py", run_name="__main__")
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    cluster = Cluster(3, database_url=None)
    for node in cluster.nodes:
        node.arguments = ("-c", NODE_WITH_BLOCKABLE_DISK)
    try:
        yield cluster.start()
    finally:
        cluster.close()


@contextmanager
def hanging(node: NodeProcess) -> Generator[None]:
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


@contextmanager
def disk_hanging(node: NodeProcess) -> Generator[None]:
    marker = Path(node.environment["CLUSTER_DATA_DIR"] + ".blocked")
    marker.touch()
    try:
        yield
    finally:
        marker.unlink()


def followers(cluster: Cluster) -> list[NodeProcess]:
    leader = cluster.leader()
    return [node for node in cluster.nodes if node is not leader]


def wait_until_able_to_lead(cluster: Cluster, node: NodeProcess) -> None:
    """Wait until the leader is connected to `node`. One that has just been resumed can know the leader before that."""

    def is_connected() -> bool:
        members = cluster.client(cluster.leader()).status()["members"]
        return any(one["id"] == node.node_id and one["data_version"] is not None for one in members)

    eventually(is_connected, f"the leader to be connected to {node.node_id}")


def preferring(cluster: Cluster, first: NodeProcess) -> list[str]:
    return [first.url, *(node.url for node in cluster.nodes if node is not first)]


def wish() -> LockAcquire:
    return LockAcquire(lock_key=os.urandom(4).hex(), owner_id="me", ttl_ms=60_000, request_id=os.urandom(16))


@asynccontextmanager
async def async_client_of(urls: list[str]) -> AsyncGenerator[AsyncNodeClient]:
    client = AsyncNodeClient(urls, settings.GAIA.cluster_secret)
    try:
        yield client
    finally:
        await client.close()


async def submit_until_at_the_leader(client: AsyncNodeClient) -> str:
    async with asyncio.timeout(60):
        while (status := await client.status())["role"] != "leader":
            await client.submit([wish()])
    return status["node_id"]


@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
def test_client_fails_over_quickly_from_a_hung_node(cluster, is_leader):
    cluster.wait_until_ready()
    node = cluster.leader() if is_leader else followers(cluster)[0]
    client = NodeClient(preferring(cluster, node), settings.GAIA.cluster_secret)
    assert isinstance(client.submit([wish()])[0], Accepted)

    with hanging(node):
        begun_s = time.monotonic()
        (outcome,) = client.submit([wish()])
        took_s = time.monotonic() - begun_s

    assert isinstance(outcome, Accepted)
    assert took_s < (ATTEMPT_TIMEOUT_S - 1 if is_leader else LEFT_S)  # a hung leader needs an election


@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
def test_node_whose_disk_hangs_is_not_ready_and_sends_its_waiters_elsewhere(cluster, is_leader):
    """Its event loop still answers probes, so only the node itself can tell that it has stopped following."""
    cluster.wait_until_ready()
    node = cluster.leader() if is_leader else followers(cluster)[0]
    others = cluster.client(*(other for other in cluster.nodes if other is not node))
    client = NodeClient(preferring(cluster, node), settings.GAIA.cluster_secret)
    first = wish()
    # Only at this node: while it recovers from an earlier test, `client` would move on and wait elsewhere.
    (held,) = cluster.client(node).submit([first])
    second = replace(first, owner_id="next", wait_ms=60_000, request_id=os.urandom(16))
    release = LockRelease(
        request_id=os.urandom(16),
        lock_key=first.lock_key,
        owner_id="me",
        fencing_token=held.value.fencing_token,
    )

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client.submit, [second], wait_s=60.0)
        eventually(lambda: others.read_index() > held.revision, "the waiter to be queued")
        with disk_hanging(node):
            others.submit([release], deadline_s=30)
            (granted,) = waiting.result(timeout=30)
            readiness = urllib3.request("GET", f"{node.url}/readyz", retries=False)
            assert gauge(node.url, "gaia_node_ready") == 0
            with pytest.raises(NotAvailable, match="blocked"):
                cluster.client(node).submit([wish()], deadline_s=1)

    assert (granted.value.state, granted.value.owner_id) == ("held", "next")
    assert readiness.status == 503
    cluster.wait_until_ready()


def test_long_poll_that_is_in_flight_when_the_disk_hangs_moves_to_another_node(cluster):
    """The others may grant the lock, whose time would run out while its caller waits at the blocked node."""
    cluster.wait_until_ready()
    node, _ = followers(cluster)
    client = NodeClient(preferring(cluster, node), settings.GAIA.cluster_secret)

    with ThreadPoolExecutor(1) as pool, disk_hanging(node):
        waiting = pool.submit(client.submit, [replace(wish(), wait_ms=60_000)], wait_s=60.0)
        (granted,) = waiting.result(timeout=30)

    assert granted.value.state == "held"


@pytest.mark.django_db
def test_status_from_an_isolated_node_is_marked_stale(cluster):
    cluster.wait_until_ready()
    last, *others = cluster.nodes

    with pointed_at(cluster), hanging(others[0]), hanging(others[1]):
        eventually(
            lambda: (cluster.client(last).status_of_each()[last.url] or {}).get("stale"), what="it knows"
        )
        seen = services.cluster_status()
        answer = _cluster(CoordinationEndpoint(), 200, seen)

    assert (seen.node_id, seen.healthy, seen.stale) == (last.node_id, False, "no leader is known")
    assert answer.headers["X-Raft-Stale"] == "true"
    assert answer.data["stale"] == seen.stale


async def test_async_calls_and_long_polls_fail_over_quickly_from_a_hung_node(cluster):
    cluster.wait_until_ready()
    node, _ = followers(cluster)
    async with async_client_of(preferring(cluster, node)) as client:
        await client.status()  # opens a connection; a command would also move the client to the leader
        (session,) = cluster.client().submit(
            [SessionRegister(request_id=os.urandom(16), session_id="s", session_name=os.urandom(4).hex())]
        )
        assert isinstance(session, Accepted)
        assert isinstance(session.value, SessionAnswer)
        with hanging(node):
            begun_s = time.monotonic()
            claim = TaskClaim(
                request_id=os.urandom(16),
                session_name=session.value.session_name,
                lease_token=session.value.lease_token,
                max_tasks=1,
            )
            polling = asyncio.create_task(client.submit([claim], wait_s=1.0))
            answers = await asyncio.gather(*(client.submit([wish()]) for _ in range(20)))
            took_s = time.monotonic() - begun_s
            (polled,) = await polling
            polled_s = time.monotonic() - begun_s

    assert all(isinstance(outcome, Accepted) for (outcome,) in answers)
    assert took_s < LEFT_S
    assert isinstance(polled, Accepted)
    assert polled_s < 1.0 + LEFT_S


async def test_latest_revision_covers_a_write_that_the_first_node_has_not_applied(cluster):
    """Otherwise a session that has just registered through another node would be reported as not found."""
    cluster.wait_until_ready()
    node, other = followers(cluster)
    urls, secret = preferring(cluster, node), settings.GAIA.cluster_secret

    with disk_hanging(node):
        (written,) = cluster.client(other).submit([wish()])
        async with async_client_of(urls) as client:
            revisions = NodeClient(urls, secret).latest_revision(), await client.latest_revision()
        lagging = cluster.client(node).status()["revision"]

    assert lagging < written.revision <= min(revisions)


def test_explanation_covers_a_task_that_the_first_node_has_not_applied(cluster):
    """The fast path enqueues at the leader, so the task would be explained as still waiting to be queued."""
    cluster.wait_until_ready()
    node, other = followers(cluster)
    client = NodeClient(preferring(cluster, node), settings.GAIA.cluster_secret)

    with disk_hanging(node):
        cluster.client(other).submit([TaskEnqueue(task_id="new", spec=TaskSpec(task_type="explained"))])
        explained = client.explain("new")
    cluster.client(other).submit([TaskCancel(task_id="new")])

    assert explained is not None


async def test_latest_revision_needs_no_leader(cluster):
    cluster.wait_until_ready()
    last, *others = cluster.nodes
    (written,) = cluster.client(last).submit([wish()])

    with hanging(others[0]), hanging(others[1]):
        async with async_client_of([last.url]) as client:
            revisions = cluster.client(last).latest_revision(), await client.latest_revision()

    assert min(revisions) >= written.revision


@pytest.mark.parametrize("fault", [hanging, disk_hanging])
async def test_commands_follow_the_leader_and_leave_it_when_it_hangs(cluster, monkeypatch, fault):
    monkeypatch.setattr("coordination.log.client.batching.LEADER_SEARCH_S", 0.05)
    cluster.wait_until_ready()
    node, successor = followers(cluster)

    async with async_client_of(preferring(cluster, node)) as client:
        await submit_until_at_the_leader(client)
        wait_until_able_to_lead(cluster, successor)
        cluster.client().transfer(successor.node_id)
        leader_id = await submit_until_at_the_leader(client)
        with fault(next(one for one in cluster.nodes if one.node_id == leader_id)):
            begun_s = time.monotonic()
            (outcome,) = await client.submit([wish()])
            took_s = time.monotonic() - begun_s
        in_use = (await client.status())["node_id"]  # the old leader would respond again by now

    assert isinstance(outcome, Accepted)
    assert in_use != leader_id
    assert took_s < ATTEMPT_TIMEOUT_S - 1


async def test_client_searches_for_no_leader_for_a_while_after_one_has_failed(cluster, monkeypatch):
    """A leader that reports its status but fails commands would otherwise delay one batch after each search."""
    monkeypatch.setattr("coordination.log.client.batching.LEADER_SEARCH_S", 0.0)
    monkeypatch.setattr("coordination.log.client.attempts.LEADER_FAILED_S", 3600.0)
    cluster.wait_until_ready()
    node, _ = followers(cluster)

    async with async_client_of(preferring(cluster, node)) as client:
        failed = cluster.leader()
        leader_id = failed.node_id
        client._nodes.leader = failed.url  # real searches would still be running when it fails
        with hanging(failed):
            await client.submit([wish()])
        eventually(lambda: cluster.client(failed).status()["leader"] not in ("", leader_id), "it to follow")
        wait_until_able_to_lead(cluster, failed)
        cluster.client().transfer(leader_id)  # the node in use is now a follower, which prompts a search
        for _ in range(50):
            await client.submit([wish()])

    assert not client._nodes.leader


async def test_search_that_began_before_the_leader_failed_does_not_restore_it(cluster, monkeypatch):
    """A search waits for its slowest node, so the leader's status can be out of date when the search ends."""
    cluster.wait_until_ready()
    failed, has_reported, may_end = cluster.leader(), asyncio.Event(), asyncio.Event()

    async with async_client_of(preferring(cluster, failed)) as client:
        status_of = client._status_of

        async def late_status_of(url):
            status = await status_of(url)
            if url == failed.url:
                has_reported.set()
            await may_end.wait()
            return status

        monkeypatch.setattr(client, "_status_of", late_status_of)
        client._nodes.leader = failed.url
        # Only a follower's response would prompt a search, and any node may be elected at any moment.
        search = asyncio.create_task(client._find_leader())
        await asyncio.wait_for(has_reported.wait(), 10)
        with hanging(failed):
            await client.submit([wish()])
        may_end.set()
        await search

    assert not client._nodes.leader


async def test_commands_stay_with_a_follower_if_the_leader_is_not_listed(cluster, monkeypatch):
    monkeypatch.setattr("coordination.log.client.batching.LEADER_SEARCH_S", 0.0)
    cluster.wait_until_ready()
    node, _ = followers(cluster)

    async with async_client_of([node.url, "http://127.0.0.1:1"]) as client:
        outcomes = [await client.submit([wish()]) for _ in range(20)]

    assert all(isinstance(outcome, Accepted) for (outcome,) in outcomes)


def test_membership_changes_succeed_while_the_first_node_hangs(cluster):
    cluster.wait_until_ready()
    node, _ = followers(cluster)
    client = NodeClient(preferring(cluster, node), settings.GAIA.cluster_secret)

    with hanging(node):
        client.add_member("passing", "127.0.0.1:1", deadline_s=30)
        client.remove_member("passing", deadline_s=30)
        with pytest.raises(NotFound):
            client.remove_member("passing", deadline_s=30)


def test_leadership_transfer_is_not_delayed_by_a_hung_first_node(cluster):
    cluster.wait_until_ready()
    node, next_leader = followers(cluster)
    wait_until_able_to_lead(cluster, next_leader)
    client = NodeClient(preferring(cluster, node), settings.GAIA.cluster_secret)

    with hanging(node):
        started_s = time.monotonic()
        client.transfer(next_leader.node_id)
        took_s = time.monotonic() - started_s

    assert took_s < ATTEMPT_TIMEOUT_S
