"""Adding and removing members of a real three-node cluster, by the command and through the services."""

import re
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.core.management import CommandError

from coordination import services
from coordination.errors import NotFound, RejectedError
from coordination.log.client import NodeClient
from coordination.machine import commands
from coordination.machine.codec import decode_snapshot
from tests.api.live import gauge
from tests.cluster import Cluster, NodeProcess, pointed_at
from tests.coordination.test_cluster_command import run_cluster_command
from tests.log.net import free_ports
from tests.polling import eventually

pytestmark = [pytest.mark.timeout(240), pytest.mark.usefixtures("live_node")]


@pytest.fixture
def cluster(live_node) -> Iterator[Cluster]:
    cluster = Cluster(3, database_url=None)
    try:
        cluster.start()
        with pointed_at(cluster):
            yield cluster
    finally:
        cluster.close()


def newcomer(cluster: Cluster, node_id: str) -> NodeProcess:
    """Start a node with an empty data directory, bootstrap disabled and the existing nodes as its peers."""
    raft, http = free_ports(2)
    asked = ",".join(f"{node.node_id}={node.raft}" for node in cluster.nodes)
    node = cluster._node(node_id, raft, http, asked, 3, None, {"CLUSTER_BOOTSTRAP": "false"})
    cluster.nodes.append(node)
    node.start()
    return node


def write(client: NodeClient, number: int) -> None:
    """Commit one write, by acquiring a lock."""
    key = number.to_bytes(16, "big")
    client.submit(
        [commands.LockAcquire(lock_key=f"lock-{number}", owner_id="me", ttl_ms=600_000, request_id=key)]
    )


def status_of(cluster: Cluster, node: NodeProcess) -> dict:
    return cluster.client(node).status_of_each()[node.url] or {}


def pre_votes_asked(cluster: Cluster, node: NodeProcess) -> int:
    return status_of(cluster, node)["counters"].get("pre_votes_asked", 0)


def roles(cluster: Cluster, by: NodeProcess) -> dict[str, str]:
    return {member["id"]: member["role"] for member in status_of(cluster, by).get("members", ())}


def test_address_too_long_for_the_log_is_refused_and_stops_no_node(cluster):
    valid_host = ".".join(["a" * 62] * 4)

    with pytest.raises(CommandError, match="at most 255 characters"):
        run_cluster_command("add", "far", f"{valid_host}:17400")

    assert all(set(roles(cluster, node)) == {"n0", "n1", "n2"} for node in cluster.nodes)


def test_added_member_becomes_a_voter_and_counts_towards_the_majority(cluster):
    client = cluster.client(*cluster.nodes)
    for number in range(50):
        write(client, number)
    new = newcomer(cluster, "a-new-one")
    eventually(lambda: status_of(cluster, new).get("role") == "joining", "it waits", 60)
    eventually(lambda: "not_a_member_yet" in new.log, "it says what is to be done", 20)
    assert gauge(new.url, "gaia_raft_is_joining") == 1

    added = {member["id"]: member for member in run_cluster_command("add", "a-new-one", new.raft)}

    assert added["a-new-one"]["role"] in ("learner", "follower", "joining")
    eventually(lambda: roles(cluster, cluster.leader()).get("a-new-one") == "follower", what="it votes")
    eventually(lambda: gauge(new.url, "gaia_raft_is_joining") == 0, "its metrics say that it has joined")
    assert run_cluster_command("add", "a-new-one", new.raft)  # adding is idempotent
    with pytest.raises(CommandError, match="is a member already"):
        run_cluster_command("add", "a-new-one", "127.0.0.1:9")
    with pytest.raises(RejectedError, match="another member's address"):
        services.add_member("another", new.raft)
    removed = next(node for node in cluster.nodes if node is not new and node is not cluster.leader())
    run_cluster_command("remove", removed.node_id)
    gone = next(node for node in cluster.nodes if node not in (new, removed))
    gone.kill()  # a majority of the three members now needs the new one
    write(cluster.client(*(node for node in cluster.nodes if node is not gone)), 1000)
    assert status_of(cluster, new)["revision"] >= 51


def test_removed_leader_hands_over_and_disrupts_no_term_after_a_restart(cluster):
    old = cluster.leader()
    others = [node for node in cluster.nodes if node is not old]

    left = run_cluster_command("remove", old.node_id)

    assert {member["id"] for member in left} == {node.node_id for node in others}
    eventually(lambda: status_of(cluster, old)["role"] == "removed", what="it knows")
    eventually(lambda: "removed_from_the_cluster" in old.log, what="it says so")
    term = status_of(cluster, others[0])["term"]
    old.stop()
    old.start()  # with its original configuration
    eventually(lambda: status_of(cluster, old).get("role") == "removed", "it is told again", 60)
    write(cluster.client(*others), 1)
    assert status_of(cluster, others[0])["term"] == term
    with pytest.raises(NotFound):
        services.remove_member(old.node_id)
    run_cluster_command("add", old.node_id, old.raft)  # it can rejoin without being wiped
    eventually(lambda: status_of(cluster, old)["role"] == "follower", "it is a member again", 30)


def test_removal_that_would_lose_the_majority_is_refused(cluster):
    first, second, third = cluster.nodes
    leader = cluster.leader()
    dead = next(node for node in cluster.nodes if node is not leader)
    dead.kill()
    alive = next(node for node in (first, second, third) if node not in (leader, dead))
    write(cluster.client(leader), 1)  # by now the leader has noticed the closed socket

    eventually(lambda: _is_refused(alive.node_id), what="a refusal")

    assert len(roles(cluster, leader)) == 3
    run_cluster_command("remove", dead.node_id)  # removing the dead member is allowed
    assert set(roles(cluster, leader)) == {leader.node_id, alive.node_id}


def _is_refused(node_id: str) -> bool:
    try:
        services.remove_member(node_id)
    except RejectedError as refusal:
        return "too few" in refusal.detail
    raise AssertionError("it was removed")


def test_member_id_with_special_characters_passes_the_signature_check(cluster):
    for name in ("nobody", "two words/é?#%20@"):
        with pytest.raises(NotFound, match=re.escape(name)):
            cluster.client().remove_member(name)


def test_snapshot_command_makes_every_node_take_a_snapshot(cluster):
    for number in range(10):
        write(cluster.client(), number)

    taken = run_cluster_command("snapshot")

    assert {one["node_id"] for one in taken} == {node.node_id for node in cluster.nodes}
    eventually(
        lambda: all(status_of(cluster, node)["snapshot_index"] > 5 for node in cluster.nodes),
        what="snapshots",
    )


def test_leader_transfers_leadership_on_a_graceful_stop(cluster):
    leader = cluster.leader()
    term = status_of(cluster, leader)["term"]
    # From the first election.
    asked = {node.node_id: pre_votes_asked(cluster, node) for node in cluster.nodes}

    assert leader.stop() == 0

    successor = cluster.leader()
    assert status_of(cluster, successor)["term"] == term + 1
    assert pre_votes_asked(cluster, successor) == asked[successor.node_id]


def test_members_are_listed_with_their_advertised_addresses(cluster):
    shown = {member["id"]: member["address"] for member in run_cluster_command("members")}

    assert shown == {node.node_id: node.raft for node in cluster.nodes}


def test_node_with_a_wrong_secret_is_refused_logged_and_counted(cluster):
    stranger = newcomer(cluster, "a-stranger")
    cluster.nodes.remove(stranger)
    stranger.stop()
    stranger.environment["CLUSTER_SECRET"] = "another-secret-of-forty-characters-length"
    stranger.start()
    leader = cluster.leader()
    try:
        eventually(lambda: 'kind="wrong_secret"' in _metrics(stranger), "its own counter", 30)
        eventually(
            lambda: any('kind="unproved"' in _metrics(node) for node in cluster.nodes), "the counter", 30
        )
        assert any("peer_refused" in node.log for node in cluster.nodes)
        assert cluster.leader() is leader
    finally:
        stranger.kill()


def _metrics(node: NodeProcess) -> str:
    try:
        with urllib.request.urlopen(f"{node.url}/metrics", timeout=5) as answer:
            return str(answer.read(), "utf-8")
    except OSError:  # the node is still starting
        return ""


def test_lock_waiter_at_a_removed_member_gets_its_turn_from_another(cluster):
    leader = cluster.leader()
    removed = next(node for node in cluster.nodes if node is not leader)
    client = cluster.client(leader)
    write(cluster.client(removed), 1)
    request = commands.LockAcquire(
        request_id=b"w" * 16, lock_key="lock-1", owner_id="ann", ttl_ms=600_000, wait_ms=40_000
    )
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(cluster.client(removed, leader).submit, [request], wait_s=40)
        eventually(lambda: decode_snapshot(cluster.client(removed).state()).locks[0].waiters, "the wait")

        run_cluster_command("remove", removed.node_id)
        eventually(lambda: status_of(cluster, removed)["stale"], "the loss of its leader")
        client.submit([commands.LockRelease(lock_key="lock-1", force=True, reason="its holder is done")])

        (outcome,) = waiting.result(timeout=15)
    assert (outcome.value.state, outcome.value.owner_id) == ("held", "ann")
