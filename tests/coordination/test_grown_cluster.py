"""The original nodes of a cluster that has grown do not found another one when they lose their disks."""

import shutil
from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace

import pytest
from django.db import connection

from coordination.errors import NotAvailable
from coordination.log.contract import MemberSettings
from coordination.node import founding
from coordination.node.membership import left_out
from gaia_site.embedded.servers import Servers
from tests.cluster import Cluster, NodeProcess
from tests.coordination.test_cluster_faults import lock_token, migrated_servers, query
from tests.coordination.test_cluster_members import status_of
from tests.polling import eventually

pytestmark = pytest.mark.timeout(240)


@pytest.fixture(scope="module")
def servers() -> Iterator[Servers]:
    with migrated_servers() as started:
        yield started


@pytest.fixture
def grown(servers: Servers) -> Iterator[Cluster]:
    """Three voters that hold the lock `deploy`. The first founded the cluster alone, and still lists only itself."""
    query(servers, "TRUNCATE coordination_projectionstate, coordination_coordinationevent")
    with closing(Cluster(3, database_url=servers.postgres.url)) as cluster:
        founder, *added = cluster.nodes
        founder.environment["CLUSTER_DISCOVERY_NODES"] = f"n0={founder.raft}"
        founder.start()
        eventually(lambda: lock_token(cluster, "deploy"), "a lock", 60)
        for count, node in enumerate(added, 2):
            node.environment["CLUSTER_BOOTSTRAP"] = "false"
            node.start()
            cluster.client().add_member(node.node_id, node.raft)
            eventually(lambda count=count: len(recorded_voters(servers)) == count, "another voter", 60)
        # Voters are recorded as soon as the leader has the entry, which the others may not have yet.
        revision = eventually(lambda: lock_token(cluster, "grown"), "a later commit", 60)
        eventually(
            lambda: all(status_of(cluster, node).get("revision", 0) >= revision for node in added),
            "its replication",
            60,
        )
        yield cluster


def recorded_voters(servers: Servers) -> list[tuple[str]]:
    return query(servers, "SELECT unnest(voters) FROM coordination_projectionstate")


def wipe(cluster: Cluster, node: NodeProcess) -> None:
    node.kill()
    shutil.rmtree(cluster.folder / node.node_id)


def test_wiped_founder_rejoins_even_if_it_starts_before_postgresql_and_the_other_nodes(servers, grown):
    founder, first, second = grown.nodes
    cluster_id = status_of(grown, founder)["cluster_id"]
    wipe(grown, founder)
    first.kill()
    second.kill()
    servers.stop()
    try:
        founder.start()
        eventually(lambda: "founding_waits" in founder.log, "that it asks for the database", 60)
    finally:
        servers.start()

    assert eventually(lambda: status_of(grown, founder), "its status", 60)["role"] == "joining"
    assert "founding_refused" in founder.log

    first.start()
    second.start()
    eventually(lambda: status_of(grown, founder).get("role") in ("follower", "leader"), "its admission", 60)
    assert status_of(grown, founder)["cluster_id"] == cluster_id


def test_member_that_has_its_data_or_may_not_found_starts_without_postgresql(servers, grown):
    founder, added, _ = grown.nodes
    founder.kill()
    wipe(grown, added)
    servers.stop()
    try:
        founder.start()
        added.start()
        grown.wait_until_ready()
    finally:
        servers.start()


def test_operator_can_give_up_the_other_voters(servers, grown):
    founder = grown.nodes[0]
    for node in grown.nodes:
        wipe(grown, node)

    query(servers, "UPDATE coordination_projectionstate SET voters = '{}'")
    founder.start()

    eventually(lambda: status_of(grown, founder).get("role") == "leader", "a new cluster", 60)


@pytest.fixture
def empty_node(db, tmp_path, monkeypatch) -> MemberSettings:
    """A node that asks the database only once, within the test's transaction."""
    monkeypatch.setattr(founding, "DATABASE_WAIT_S", 0.0)
    monkeypatch.setattr(founding, "connection", SimpleNamespace(close=lambda: None))
    return MemberSettings("n0", tmp_path, bind="127.0.0.1:1")


def test_node_may_found_a_cluster_before_the_database_is_migrated(empty_node):
    connection.cursor().execute("SET LOCAL search_path = pg_catalog")

    assert not founding.would_split_cluster(empty_node)


def test_node_that_may_not_read_the_voters_does_not_assume_that_there_are_none(empty_node):
    connection.cursor().execute("SET LOCAL ROLE pg_monitor")

    with pytest.raises(NotAvailable, match="permission denied"):
        founding.would_split_cluster(empty_node)


@pytest.mark.parametrize(
    ("voters", "others"),
    [("", ""), ("abc", ""), ("ab", ""), ("abcde", "de"), ("bcd", "d"), ("xyz", "")],
    ids=["first start", "unchanged", "shrunk", "grown", "one replaced", "another cluster"],
)
def test_list_leaves_out_the_voters_that_were_added_since(voters, others):
    assert left_out(set("abc"), frozenset(voters)) == list(others)
