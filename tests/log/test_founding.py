"""Founding, joining and resizing a cluster, with real members on loopback."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordination.log.contract import Committed, MemberSettings, NotApplied, Peer
from coordination.log.identity import WrongIdentity
from coordination.log.raft import MIN_SILENCE_S, Member
from tests.log.machines import Items, outcome_of
from tests.log.net import free_ports
from tests.polling import eventually

SECRET = "a secret that all members share"


class LocalCluster:
    """Members running in this process, each with its own directory and port."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ports = dict(zip("abcdef", free_ports(6), strict=True))
        self.running: dict[str, Member] = {}
        self.machines: dict[str, Items] = {}

    def address(self, name: str) -> str:
        return f"127.0.0.1:{self._ports[name]}"

    def move(self, name: str) -> None:
        (self._ports[name],) = free_ports(1)

    def start(self, name: str, contacts: str, **values: object) -> Member:
        peers = tuple(Peer(other, self.address(other)) for other in contacts if other != name)
        settings = MemberSettings(
            name,
            self._folder / name,
            secret=SECRET,
            bind=self.address(name),
            peers=peers,
            heartbeat_timeout_s=0.3,
            election_timeout_s=0.6,
            **values,
        )
        self.machines[name] = Items()
        self.running[name] = Member(settings, self.machines[name])
        self.running[name].start()
        return self.running[name]

    def stop(self, name: str) -> None:
        self.running.pop(name).stop()

    def leader(self) -> Member:
        def leading() -> list[Member]:
            return [member for member in self.running.values() if member.status().role == "leader"]

        eventually(lambda: len(leading()) == 1, "one leader", 30.0)
        return leading()[0]

    def role(self, name: str) -> str:
        return self.running[name].status().role

    def close(self) -> None:
        for name in list(self.running):
            self.stop(name)


@pytest.fixture
def cluster(tmp_path) -> Iterator[LocalCluster]:
    cluster = LocalCluster(tmp_path)
    yield cluster
    cluster.close()


def role_once_greeted(cluster: LocalCluster, name: str, by: str) -> str:
    """Return the member's role after it has handled the greetings of the peers `by`, which decide on founding."""
    member = cluster.running[name]
    eventually(lambda: {node.id for node in list(member._replica._greeted)} >= set(by), "the greetings", 30.0)
    outcome_of(member.read_index)  # runs in the member's thread, after the handler of the last greeting
    return cluster.role(name)


def test_founding_a_cluster_waits_for_all_founders(cluster) -> None:
    cluster.start("a", "abc")
    cluster.start("b", "abc")
    assert role_once_greeted(cluster, "a", by="b") == "joining"

    cluster.start("c", "abc")

    assert isinstance(outcome_of(lambda answer: cluster.leader().propose(b"first", answer)), Committed)


def test_majority_is_enough_to_restart_a_founded_cluster(cluster) -> None:
    for name in "abc":
        cluster.start(name, "abc")
    cluster.leader()
    cluster.close()

    cluster.start("a", "abc")
    cluster.start("c", "abc")

    assert cluster.leader().status().cluster_id


def test_founders_with_different_peer_lists_do_not_found_a_cluster(cluster) -> None:
    cluster.start("a", "ab")
    cluster.start("b", "abc")
    cluster.start("c", "abc")

    assert role_once_greeted(cluster, "a", by="b") == "joining"
    assert role_once_greeted(cluster, "b", by="ac") == "joining"
    assert role_once_greeted(cluster, "c", by="ab") == "joining"


def test_separately_founded_clusters_never_merge(cluster) -> None:
    cluster.start("a", "a")
    cluster.start("b", "b")
    first, second = cluster.running["a"], cluster.running["b"]
    eventually(lambda: cluster.role("a") == cluster.role("b") == "leader", "two clusters")
    ids = first.status().cluster_id, second.status().cluster_id

    outcome_of(lambda answer: first.add_member("b", cluster.address("b"), answer))
    eventually(lambda: first.status().counters.get("refused_wrong_cluster", 0) > 0, "a refusal")

    assert (first.status().cluster_id, second.status().cluster_id) == ids
    assert ids[0] != ids[1]
    assert cluster.role("b") == "leader"
    assert [view.role for view in first.status().members if view.id == "b"] == ["learner"]


def test_empty_directory_that_may_not_found_waits_to_be_added(cluster) -> None:
    cluster.start("d", "d", may_found=False)
    assert role_once_greeted(cluster, "d", by="") == "joining"
    cluster.start("a", "a")
    cluster.leader()

    outcome_of(lambda answer: cluster.running["a"].add_member("d", cluster.address("d"), answer))

    eventually(lambda: cluster.role("d") == "follower", "it votes")
    assert cluster.running["d"].status().cluster_id == cluster.running["a"].status().cluster_id


def test_cluster_grows_from_one_to_three_members_and_shrinks_back(cluster) -> None:
    cluster.start("a", "a")
    cluster.leader()
    for name in "bc":
        cluster.start(name, "a", may_found=False)
        outcome_of(lambda answer, name=name: cluster.leader().add_member(name, cluster.address(name), answer))
        eventually(lambda name=name: cluster.role(name) == "follower", "it votes", 30.0)
    assert outcome_of(lambda answer: cluster.leader().propose(b"three", answer)) == Committed(1)

    for name in "bc":
        eventually(lambda name=name: isinstance(_removed(cluster, name), Committed), "it goes", 30.0)

    assert outcome_of(lambda answer: cluster.running["a"].propose(b"one", answer)) == Committed(2)


def _removed(cluster: LocalCluster, name: str) -> object:
    return outcome_of(lambda answer: cluster.leader().remove_member(name, answer))


def test_removing_the_only_voter_is_refused(cluster) -> None:
    cluster.start("a", "a")

    outcome = outcome_of(lambda answer: cluster.leader().remove_member("a", answer))

    assert outcome == NotApplied("a is the only voting member", "conflict")


def test_member_restarted_on_another_port_is_found_at_its_new_address(cluster) -> None:
    for name in "abc":
        cluster.start(name, "abc")
    cluster.leader()
    cluster.stop("c")
    cluster.move("c")

    cluster.start("c", "ab")  # c has the greatest id, so the others dial it, at its old address

    eventually(lambda: cluster.role("c") == "follower", "it is back", 30.0)
    shown = {view.id: view.address for view in cluster.leader().status().members}
    eventually(
        lambda: {v.id: v.address for v in cluster.leader().status().members}["c"] == cluster.address("c"),
        "its address",
    )
    assert set(shown) == {"a", "b", "c"}


def test_members_that_all_moved_reconnect_through_their_configured_peers(cluster) -> None:
    for name in "abc":
        cluster.start(name, "abc")
    cluster_id = cluster.leader().status().cluster_id
    cluster.close()
    for name in "abc":
        cluster.move(name)

    for name in "abc":
        cluster.start(name, "abc")

    assert cluster.leader().status().cluster_id == cluster_id


def test_members_added_with_a_wrong_address_reconnect_after_a_restart(cluster) -> None:
    cluster.start("a", "a")
    for name, wrong in (("b", "127.0.0.1:1"), ("c", "127.0.0.1:2")):
        cluster.start(name, "a", may_found=False)
        outcome_of(lambda answer, wrong=wrong, name=name: cluster.leader().add_member(name, wrong, answer))
        eventually(lambda name=name: cluster.role(name) == "follower", "it votes", 30.0)
    cluster.close()

    cluster.start("b", "b")
    cluster.start("c", "c")

    assert cluster.leader().status().cluster_id


def test_member_added_again_at_another_address_is_dialled_there(cluster, tmp_path) -> None:
    for name in "abc":
        cluster.start(name, "abc")
    eventually(
        lambda: all(member.status().commit_index > 2 for member in cluster.running.values()), "a cluster"
    )
    cluster.stop("c")
    eventually(lambda: isinstance(_removed(cluster, "c"), Committed), "it goes", 30.0)
    cluster.move("c")
    shutil.rmtree(tmp_path / "c")
    cluster.start("c", "c", may_found=False)  # it knows nobody, so it waits to be dialled

    added = outcome_of(lambda answer: cluster.leader().add_member("c", cluster.address("c"), answer))

    assert isinstance(added, Committed)
    eventually(lambda: cluster.role("c") == "follower", "it votes")


def test_address_is_taken_only_by_the_member_that_listens_there_now(cluster) -> None:
    for name in "abc":
        cluster.start(name, "abc")
    eventually(
        lambda: all(member.status().commit_index > 2 for member in cluster.running.values()), "a cluster"
    )
    cluster.stop("c")
    vacated = cluster.address("c")
    cluster.move("c")
    cluster.start("c", "ab")
    role_once_greeted(cluster, "a", by="c")
    role_once_greeted(cluster, "b", by="c")

    def add_at(address: str, name: str = "d") -> object:
        return outcome_of(lambda answer: cluster.leader().add_member(name, address, answer))

    eventually(lambda: isinstance(outcome_of(cluster.leader().read_index), Committed), "a settled leader")
    taken = cluster.address("c")
    assert add_at(taken) == NotApplied(f"{taken} is another member's address", "conflict")
    assert isinstance(add_at(taken, "c"), Committed)
    assert add_at("127.0.0.1:1", "c") == NotApplied(f"c is a member already, at {taken}", "conflict")
    assert isinstance(add_at(vacated), Committed)


def test_single_node_without_sockets_refuses_to_add_members(tmp_path) -> None:
    member = Member(MemberSettings("a", tmp_path / "a"), Items())
    member.start()
    try:
        eventually(lambda: member.status().role == "leader", "a leader of one")
        outcome = outcome_of(lambda answer: member.add_member("b", "127.0.0.1:1", answer))
        assert outcome == NotApplied("this node runs alone: CLUSTER_ENABLED is false", "conflict")
    finally:
        member.stop()


def test_cluster_members_directory_refuses_to_start_as_a_single_node(cluster, tmp_path) -> None:
    for name in "abc":
        cluster.start(name, "abc")
    cluster.leader()
    eventually(lambda: cluster.running["a"].status().commit_index > 2, "the members are written down")
    cluster.stop("a")

    with pytest.raises(WrongIdentity, match="belongs to a cluster of 3"):
        Member(MemberSettings("a", tmp_path / "a"), Items()).start()


def test_silent_peer_timeout_is_at_most_the_election_timeout(cluster) -> None:
    member = cluster.start("a", "a")

    assert member._links._silence_s <= max(MIN_SILENCE_S, 0.6)
    assert member._links._ping_s < member._links._silence_s / 2
