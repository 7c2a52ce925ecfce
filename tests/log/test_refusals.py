"""Messages that a replica must not act on: malformed, stale, from other clusters or unadmitted members."""

import random
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pysyncobj.syncobj as core
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordination.log import identity, members, snapshot, wire
from coordination.log.contract import JOINING, MemberSettings, NotApplied, Outcome, Peer
from coordination.log.journal import JournalDamaged
from coordination.log.replica import Replica
from coordination.log.waiting import PendingRequest
from coordination.machine.versions import DATA_VERSION
from tests.log.directed import begin, elect, propose
from tests.log.machines import Items
from tests.log.world import PowerLost, SimDisk, World


class Wire:
    """Fake links that record the messages sent and the peers dropped."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, wire.Message]] = []
        self.dropped: list[str] = []
        self.met: dict[str, str] = {}

    def send(self, peer: str, frame: bytes) -> bool:
        self.sent.append((peer, wire.decode(frame).message))
        return True

    def backlog(self, peer: str) -> int:
        return 0

    def drop(self, peer: str, reason: str) -> None:
        self.dropped.append(peer)

    def meet(self, peer: str, address: str) -> None:
        self.met[peer] = address

    def forget(self, peer: str) -> None:
        self.met.pop(peer, None)


FOUNDERS = members.configured("n1", "n1", (("n2", "n2"), ("n3", "n3")))


def greeting(
    cluster_id: str,
    instance: str,
    standing: str,
    *,
    history: bool,
    of: members.Members = FOUNDERS,
    address: str = "",
    acknowledged: int = 0,
) -> wire.Greeting:
    return wire.Greeting(cluster_id, instance, standing, history, address, of, acknowledged, DATA_VERSION)


class ReplicaHarness:
    """The replica n1, whose peers the test plays. It founds a cluster with them unless `are_silent` is set."""

    def __init__(
        self, *, are_silent: bool = False, others: tuple[str, ...] = ("n2", "n3"), **settings: float
    ) -> None:
        self.wire, self.machine, self.disk = Wire(), Items(), SimDisk(random.Random(1))
        founders = members.configured("n1", "n1", tuple((peer, peer) for peer in others))
        peers = tuple(Peer(peer, peer) for peer in others)
        self.settings = MemberSettings("n1", Path("/nowhere"), peers=peers, **settings)
        self.replica = Replica(self.settings, self.disk, self.wire, self.machine, lambda *_: None)
        for peer in others:
            self.replica.link_up(peer)
            if not are_silent:
                self.hear(
                    peer, 0, greeting("", f"instance of {peer}", identity.NEW, history=False, of=founders)
                )

    def hear(self, peer: str, term: int, message: wire.Message) -> list[wire.Message]:
        """Deliver one message, run one step, and return the messages sent back to that peer."""
        self.wire.sent.clear()
        self.replica.frame(peer, wire.encode(term, message))
        self.replica.step()
        return [sent for to, sent in self.wire.sent if to == peer]

    def fill(self, last: int) -> None:
        """Have n2, the leader of term 1, send entries up to `last`, all committed."""
        entries = [(b"\0%d" % index, index, 1) for index in range(2, last + 1)]
        self.hear("n2", 1, wire.AppendEntries(1, last, 1, 0, 1, entries))

    def facts(self) -> tuple[object, ...]:
        replica = self.replica
        return replica.journal[:], replica.raftCommitIndex, replica.raftLastApplied, list(self.machine.items)


@pytest.fixture(autouse=True)
def no_time_passes(monkeypatch) -> None:
    """Freeze the clock, so that no election timeout expires between two messages on a busy machine."""
    now_s = core.monotonicTime()
    monkeypatch.setattr(core, "monotonicTime", lambda: now_s)


@pytest.fixture
def harness() -> ReplicaHarness:
    return ReplicaHarness()


def test_founders_derive_the_cluster_id_from_their_instance_ids(harness) -> None:
    expected = identity.bootstrap_cluster_id(
        ["instance of n2", "instance of n3", harness.replica.identity.instance]
    )

    assert harness.replica.identity.standing == identity.MEMBER
    assert harness.replica.identity.cluster_id == expected


def test_peer_of_another_cluster_is_dropped_and_counted(harness) -> None:
    harness.hear("n2", 9, greeting("ff" * 16, "other", identity.MEMBER, history=True))

    assert harness.wire.dropped == ["n2"]
    assert harness.replica.counters["refused_wrong_cluster"] == 1


@pytest.mark.parametrize("standing", [identity.NEW, identity.JOINING, identity.MEMBER])
def test_peer_that_does_not_know_the_cluster_version_is_dropped(harness, standing) -> None:
    without_version = [
        "greeting",
        harness.replica.identity.cluster_id,
        "old",
        standing,
        False,
        "",
        FOUNDERS,
        0,
    ]

    harness.replica.frame("n2", msgspec.msgpack.encode([0, without_version]))

    assert harness.wire.dropped == ["n2"]
    assert harness.replica.counters["refused_older_version"] == 1


def test_refused_peer_that_keeps_reconnecting_is_logged_once_per_data_directory(harness, caplog) -> None:
    for instance in ("one", "one", "another"):
        harness.hear("n2", 9, greeting("ff" * 16, instance, identity.MEMBER, history=True))

    assert caplog.messages.count("peer_of_another_cluster") == 2
    assert harness.replica.counters["refused_wrong_cluster"] == len(harness.wire.dropped) == 3


def test_malformed_frame_drops_the_peer_and_changes_nothing(harness) -> None:
    before = harness.facts()

    harness.replica.frame("n2", b"\x80\x04no message")

    assert harness.wire.dropped == ["n2"]
    assert harness.facts() == before


@settings(max_examples=200)
@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_to_an_envelope_or_raise_malformed(data: bytes) -> None:
    try:
        envelope = wire.decode(data)
    except wire.Malformed:
        return
    assert isinstance(envelope, wire.Envelope)


@pytest.mark.parametrize(
    "message",
    [
        wire.AppendEntries(1, 5, 1, 0, 1, [(b"\0x", 2, 1)]),
        wire.Forward(1, b"payload"),
        wire.Admission(1, "i", 5),
        wire.SnapshotChunk(1, 9, 1, 10, 0, 1, b"0123456789"),
    ],
)
def test_messages_before_the_greeting_are_ignored(harness, message) -> None:
    harness.replica.link_down("n2")
    before = harness.facts()

    answers = harness.hear("n2", 1, message)

    assert answers == []
    assert harness.facts() == before


def test_append_entries_from_a_deposed_leader_is_rejected(harness) -> None:
    harness.fill(5)
    harness.hear("n3", 7, wire.AppendEntries(7, 5, 5, 1, 1, []))
    before = harness.facts()

    (answer,) = harness.hear("n2", 1, wire.AppendEntries(1, 9, 5, 1, 2, [(b"\0old", 6, 1)]))

    assert isinstance(answer, wire.AppendAnswer)
    assert not answer.success
    assert harness.facts() == before


def test_duplicate_entries_are_neither_truncated_nor_rewritten(harness) -> None:
    harness.fill(8)
    before = harness.facts()

    (answer,) = harness.hear("n2", 1, wire.AppendEntries(1, 8, 3, 1, 2, [(b"\0%d" % 4, 4, 1)]))

    assert (answer.success, answer.next_index) == (True, 9)  # all committed entries are known to match
    assert harness.facts() == before


@pytest.mark.parametrize(
    "message",
    [
        wire.AppendEntries(2, 1, 3, 1, 1, [(b"\0other", 4, 2)]),
        wire.AppendEntries(2, 1, 8, 2, 1, [(b"\0other", 9, 2)]),
        wire.SnapshotChunk(2, 6, 2, 4, 0, 1, b"data"),
    ],
    ids=["conflicting entry", "conflicting previous entry", "conflicting snapshot"],
)
def test_member_stops_if_its_leader_contradicts_a_committed_entry(harness, message) -> None:
    """Otherwise it would continue with a state that no other member has, and might become leader with it."""
    harness.fill(8)
    before = harness.facts()

    with pytest.raises(JournalDamaged, match="acknowledged commands are lost"):
        harness.hear("n3", 2, message)

    assert harness.facts() == before


def test_member_stops_if_its_leader_contradicts_a_compacted_entry(harness) -> None:
    """Otherwise it would acknowledge entries that it does not store, until the leader's log is as long as its own."""
    harness.fill(8)
    harness.replica.forceLogCompaction()
    harness.replica.step()
    harness.hear("n3", 2, wire.AppendEntries(2, 1, 3, 1, 1, [(b"\0four", 4, 1)]))

    with pytest.raises(JournalDamaged, match="acknowledged commands are lost"):
        harness.hear("n3", 2, wire.AppendEntries(2, 1, 4, 1, 1, [(b"\0other", 5, 2)]))


@pytest.mark.parametrize(
    ("term", "acknowledged", "standing"),
    [
        (3, 8, identity.MEMBER),
        (3, 9, identity.JOINING),
        (4, 5, identity.JOINING),
        (4, 0, identity.MEMBER),
        (2, 9, identity.MEMBER),
    ],
    ids=["nothing lost", "entry lost", "term lost", "a new leader", "a deposed leader"],
)
def test_member_that_lost_acknowledged_entries_goes_back_to_joining(
    harness, term, acknowledged, standing
) -> None:
    harness.fill(8)
    harness.hear("n3", 3, wire.AppendEntries(3, 8, 8, 1, 1, []))
    before = harness.replica.identity
    messages = greeting(
        before.cluster_id, "instance", identity.MEMBER, history=True, acknowledged=acknowledged
    )

    harness.hear("n2", term, messages)

    stored = identity.load(harness.disk, "n1")
    assert (stored.standing, stored.instance == before.instance) == (standing, standing == identity.MEMBER)


def test_directory_copy_from_before_its_promotion_does_not_become_a_voter() -> None:
    """The membership names the copy's instance id, but the copy lacks everything acknowledged since it was made."""
    copy = ReplicaHarness(are_silent=True)
    copy.hear("n3", 1, greeting("ab" * 16, "instance", identity.MEMBER, history=True))
    promoted = FOUNDERS.with_promoted(5, "n1", copy.replica.identity.instance, "n1")

    copy.hear(
        "n2", 1, greeting("ab" * 16, "instance", identity.MEMBER, history=True, of=promoted, acknowledged=9)
    )

    assert identity.load(copy.disk, "n1").standing == identity.JOINING


def test_greeting_with_fewer_or_extra_fields_still_decodes() -> None:
    """This lets members of adjacent versions work together during an upgrade."""
    plain = wire.Greeting("ab", "instance", identity.MEMBER, True, "", FOUNDERS)
    term, fields = msgspec.msgpack.decode(wire.encode(1, plain))

    for other in (fields[:-1], [*fields, "of a later version"]):
        assert wire.decode(msgspec.msgpack.encode([term, other])).message == plain


def test_append_rejections_all_give_the_same_next_index_hint(harness) -> None:
    harness.fill(4)

    hints = {
        harness.hear("n2", 1, wire.AppendEntries(1, 4, previous, 1, 2, []))[0].next_index
        for previous in (9, 20, 7)
    }

    assert hints == {5}


def test_chunk_of_an_already_committed_snapshot_changes_nothing(harness) -> None:
    harness.fill(8)
    before = harness.facts()

    (answer,) = harness.hear("n2", 1, wire.SnapshotChunk(1, 6, 1, 4, 0, 2, b"data"))

    assert (answer.success, answer.next_index) == (True, 9)
    assert harness.facts() == before


def test_directory_with_a_snapshot_but_no_membership_file_is_refused(harness) -> None:
    """Otherwise the member would use its configured peers, and with none it would lead a cluster of one."""
    harness.fill(8)
    harness.replica.forceLogCompaction()
    harness.replica.step()
    harness.disk.remove(members.FILE_NAME)

    with pytest.raises(JournalDamaged, match=r"membership\.json is missing.*start with an empty one"):
        Replica(harness.settings, harness.disk, Wire(), Items(), lambda *_: None)


def test_member_restarts_from_a_snapshot_that_predates_any_membership_entry() -> None:
    joiner = ReplicaHarness(are_silent=True)
    joiner.hear("n2", 1, greeting("ab" * 16, "instance", identity.MEMBER, history=True))
    joiner.fill(8)
    joiner.replica.forceLogCompaction()
    joiner.replica.step()

    again = Replica(joiner.settings, joiner.disk, Wire(), Items(), lambda *_: None)

    assert again.snapshot_index == 8


def test_damaged_snapshot_is_neither_installed_nor_acknowledged(harness) -> None:
    harness.fill(4)
    before = harness.facts()

    answers = harness.hear("n2", 1, wire.SnapshotChunk(1, 60, 1, 4, 0, 2, b"junk"))

    assert answers == []
    assert harness.facts() == before
    assert harness.replica.counters["refused_snapshots"] == 1


def test_senders_term_is_persisted_before_its_snapshot_is_stored(harness, monkeypatch) -> None:
    """With an older term, the member would follow a deposed leader, then stop because it lacks committed entries."""
    harness.fill(4)
    state = snapshot.Snapshot(60, 5, Items().snapshot())
    data = snapshot.encode(state, bytes.fromhex(harness.replica.identity.cluster_id))
    monkeypatch.setattr(harness.replica.journal, "reset", Mock(side_effect=PowerLost))

    with pytest.raises(PowerLost):
        harness.hear("n3", 7, wire.SnapshotChunk(7, 60, 5, len(data), 0, 1, data, members.encode(FOUNDERS)))

    again = Replica(harness.settings, harness.disk, Wire(), Items(), lambda *_: None)
    assert (again.snapshot_index, again.raftCurrentTerm) == (60, 7)


def test_forwarded_payload_over_the_size_limit_is_refused(harness) -> None:
    (answer,) = harness.hear("n2", 0, wire.Forward(3, bytes(5 * 1024 * 1024)))

    assert (answer.request_id, answer.error) == (3, 6)


def test_entry_kinds_that_pysyncobj_would_unpickle_are_no_ops(harness) -> None:
    bomb = b"\x03cos\nsystem\n(S'false'\ntR."
    entries = [(bomb, 2, 1), (b"\x02" + bomb[1:], 3, 1), (b"\0real", 4, 1)]

    harness.hear("n2", 1, wire.AppendEntries(1, 4, 1, 0, 1, entries))

    assert harness.machine.items == [b"real"]
    assert harness.replica.raftLastApplied == 4


def test_follower_with_a_live_leader_grants_no_vote_or_pre_vote(harness) -> None:
    harness.fill(4)

    assert harness.hear("n3", 1, wire.PreVote(2, 90, 90)) == []
    assert harness.hear("n3", 2, wire.RequestVote(2, 90, 90, transfer=False)) == []
    assert harness.replica.raftCurrentTerm == 1


def test_transfer_vote_is_granted_although_the_leader_is_alive(harness) -> None:
    harness.fill(4)

    answers = harness.hear("n3", 2, wire.RequestVote(2, 90, 90, transfer=True))

    assert answers == [wire.VoteGranted(2)]


def test_repeated_vote_request_is_granted_only_to_the_same_candidate(harness) -> None:
    request = wire.RequestVote(2, 90, 90, transfer=True)

    assert harness.hear("n3", 2, request) == [wire.VoteGranted(2)]
    assert harness.hear("n3", 2, request) == [wire.VoteGranted(2)]
    assert harness.hear("n2", 2, request) == []


def test_empty_directory_joins_an_existing_cluster_without_voting() -> None:
    member = ReplicaHarness(are_silent=True)

    member.hear("n2", 4, greeting("ab" * 16, "instance of n2", identity.MEMBER, history=True))

    assert (member.replica.identity.standing, member.replica.identity.cluster_id) == (
        identity.JOINING,
        "ab" * 16,
    )
    assert member.hear("n2", 5, wire.RequestVote(5, 90, 90, transfer=True)) == []
    (answer,) = member.hear("n2", 5, wire.AppendEntries(5, 1, 1, 0, 1, []))
    assert not answer.counted


def test_admission_for_another_instance_or_term_is_ignored() -> None:
    with World(3, 3, quiet=True) as world:
        begin(world)
        elect(world, "n1")
        propose(world, "n1", 5)
        world.run(0.5)
        world.wipe("n2")
        world.block("n3", "n1")  # so that the leader lacks n3's confirmation
        world.restart("n2")
        world.run(1.0)
        wiped = world.members["n2"].live
        node = wiped._nodes["n1"]
        assert wiped.identity.standing == identity.JOINING

        wiped._on_admission(node, wiped.raftCurrentTerm, wire.Admission(wiped.raftCurrentTerm, "another", 2))
        wiped._on_admission(node, 0, wire.Admission(wiped.raftCurrentTerm - 1, wiped.identity.instance, 2))
        assert wiped.identity.standing == identity.JOINING

        world.unblock("n3", "n1")
        world.until(lambda: world.is_admitted("n2"))
        world.judge()


def test_wiped_member_is_not_admitted_while_a_voter_is_not_connected_to_it(caplog) -> None:
    """That voter may be connected to another process with the same id, and would keep counting that process."""
    caplog.set_level("INFO")
    with World(3, 3, quiet=True) as world:
        begin(world)
        elect(world, "n1")
        world.wipe("n2")
        world.cut("n2", "n3")
        world.run(0.1)
        world.restart("n2")

        world.run(2.0)

        wiped, leader = world.members["n2"].live, world.members["n1"].live
        assert (wiped.role, wiped.journal.last_index) == (JOINING, leader.journal.last_index)
        assert [one.not_connected for one in caplog.records if one.msg == "admission_waits"] == [["n3"]]
        world.judge()


def test_transfer_to_best_is_refused_on_a_follower() -> None:
    outcomes: list[Outcome] = []
    with World(3, quiet=True) as world:
        world.until(lambda: world.leader() is not None)
        follower = next(name for name in world.names if name != world.leader())

        world.members[follower].live.transfer_to_best(PendingRequest(outcomes.append, world.now + 1))

        assert outcomes == [NotApplied("this member is not the leader")]


def test_duplicate_vote_counts_once() -> None:
    """pysyncobj counts grants rather than voters, so two members out of five could elect a leader."""
    harness = ReplicaHarness(others=("n2", "n3", "n4", "n5"))
    harness.replica._campaign()
    harness.replica.step()

    for _ in range(2):
        harness.hear("n2", 1, wire.VoteGranted(1))
    assert harness.replica.leader_id == ""

    harness.hear("n3", 1, wire.VoteGranted(1))
    assert harness.replica.leader_id == "n1"


def test_late_vote_from_an_earlier_term_does_not_reset_duplicate_detection() -> None:
    harness = ReplicaHarness(others=("n2", "n3", "n4", "n5"))
    for _ in range(2):
        harness.replica._campaign()
        harness.replica.step()

    for peer, term in [("n2", 2), ("n3", 1), ("n2", 2)]:
        harness.hear(peer, term, wire.VoteGranted(term))

    assert harness.replica.leader_id == ""


def test_pre_vote_is_refused_to_a_candidate_with_a_shorter_log(harness) -> None:
    harness.fill(5)
    harness.replica.link_down("n2")

    assert wire.PreVoteGranted(2) not in harness.hear("n3", 1, wire.PreVote(2, 4, 1))
    assert wire.PreVoteGranted(2) in harness.hear("n3", 1, wire.PreVote(2, 5, 1))


def test_timeout_now_is_obeyed_only_from_the_current_leader(harness) -> None:
    harness.fill(5)

    harness.hear("n3", 1, wire.TimeoutNow(1))
    assert harness.replica.raftCurrentTerm == 1

    harness.hear("n2", 1, wire.TimeoutNow(1))
    assert harness.replica.raftCurrentTerm == 2
