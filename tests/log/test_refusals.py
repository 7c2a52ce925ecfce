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
from tests.log.directed import begin, elect, propose
from tests.log.machines import Items
from tests.log.world import PowerLost, SimDisk, World


class Wire:
    """Links that remember what was sent and who was dropped."""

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
) -> wire.Greeting:
    return wire.Greeting(cluster_id, instance, standing, history, address, of)


class ReplicaHarness:
    """A member, of three unless said, whose peers the test plays; it founds a cluster unless they are silent."""

    def __init__(self, *, are_silent: bool = False, others: tuple[str, ...] = ("n2", "n3")) -> None:
        self.wire, self.machine, self.disk = Wire(), Items(), SimDisk(random.Random(1))
        founders = members.configured("n1", "n1", tuple((peer, peer) for peer in others))
        peers = tuple(Peer(peer, peer) for peer in others)
        self.settings = MemberSettings("n1", Path("/nowhere"), peers=peers)
        self.replica = Replica(self.settings, self.disk, self.wire, self.machine, lambda *_: None)
        for peer in others:
            self.replica.link_up(peer)
            if not are_silent:
                self.hear(
                    peer, 0, greeting("", f"instance of {peer}", identity.NEW, history=False, of=founders)
                )

    def hear(self, peer: str, term: int, message: wire.Message) -> list[wire.Message]:
        """Deliver one message, let a step pass, and return what was answered to that peer."""
        self.wire.sent.clear()
        self.replica.frame(peer, wire.encode(term, message))
        self.replica.step()
        return [sent for to, sent in self.wire.sent if to == peer]

    def fill(self, last: int) -> None:
        """The leader n2 of term 1 sends entries up to `last`, all committed."""
        entries = [(b"\0%d" % index, index, 1) for index in range(2, last + 1)]
        self.hear("n2", 1, wire.AppendEntries(1, last, 1, 0, 1, entries))

    def facts(self) -> tuple[object, ...]:
        replica = self.replica
        return replica.journal[:], replica.raftCommitIndex, replica.raftLastApplied, list(self.machine.items)


@pytest.fixture
def harness() -> ReplicaHarness:
    return ReplicaHarness()


def test_three_without_history_found_a_cluster_under_one_id(harness) -> None:
    expected = identity.bootstrap_cluster_id(
        ["instance of n2", "instance of n3", harness.replica.identity.instance]
    )

    assert harness.replica.identity.standing == identity.MEMBER
    assert harness.replica.identity.cluster_id == expected


def test_a_peer_of_another_cluster_is_dropped_and_counted(harness) -> None:
    harness.hear("n2", 9, greeting("ff" * 16, "other", identity.MEMBER, history=True))

    assert harness.wire.dropped == ["n2"]
    assert harness.replica.counters["refused_wrong_cluster"] == 1


def test_bytes_that_are_no_message_drop_the_peer(harness) -> None:
    before = harness.facts()

    harness.replica.frame("n2", b"\x80\x04no message")

    assert harness.wire.dropped == ["n2"]
    assert harness.facts() == before


@settings(max_examples=200)
@given(st.binary(max_size=200))
def test_any_bytes_are_a_message_or_malformed(data: bytes) -> None:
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
def test_nothing_is_heard_before_the_greeting(harness, message) -> None:
    harness.replica.link_down("n2")
    before = harness.facts()

    answers = harness.hear("n2", 1, message)

    assert answers == []
    assert harness.facts() == before


def test_a_deposed_leader_is_told_the_newer_term(harness) -> None:
    harness.fill(5)
    harness.hear("n3", 7, wire.AppendEntries(7, 5, 5, 1, 1, []))
    before = harness.facts()

    (answer,) = harness.hear("n2", 1, wire.AppendEntries(1, 9, 5, 1, 2, [(b"\0old", 6, 1)]))

    assert isinstance(answer, wire.AppendAnswer)
    assert not answer.success
    assert harness.facts() == before


def test_entries_that_are_here_are_neither_cut_nor_written_again(harness) -> None:
    harness.fill(8)
    before = harness.facts()

    (answer,) = harness.hear("n2", 1, wire.AppendEntries(1, 8, 3, 1, 2, [(b"\0%d" % 4, 4, 1)]))

    assert (answer.success, answer.next_index) == (True, 9)  # all that is committed is known to be equal
    assert harness.facts() == before


@pytest.mark.parametrize(
    "message",
    [
        wire.AppendEntries(2, 1, 3, 1, 1, [(b"\0other", 4, 2)]),
        wire.AppendEntries(2, 1, 8, 2, 1, [(b"\0other", 9, 2)]),
        wire.SnapshotChunk(2, 6, 2, 4, 0, 1, b"data"),
    ],
    ids=["in the place of one", "behind another", "a snapshot"],
)
def test_a_member_stops_where_its_leader_lacks_what_is_committed(harness, message) -> None:
    """It would go on with a state that no other member has, and might lead with it."""
    harness.fill(8)
    before = harness.facts()

    with pytest.raises(JournalDamaged, match="acknowledged commands are lost"):
        harness.hear("n3", 2, message)

    assert harness.facts() == before


def test_a_member_stops_where_its_leaders_log_ends_within_its_snapshot(harness) -> None:
    """It would answer for entries that it does not store, until the leader's log has grown to its own."""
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
    ids=["all is here", "an entry is not", "the term is not", "a new leader", "a deposed leader"],
)
def test_a_directory_that_lacks_what_it_acknowledged_joins_anew(
    harness, term, acknowledged, standing
) -> None:
    harness.fill(8)
    harness.hear("n3", 3, wire.AppendEntries(3, 8, 8, 1, 1, []))
    before = harness.replica.identity
    told = wire.Greeting(before.cluster_id, "instance", identity.MEMBER, True, "", FOUNDERS, acknowledged)

    harness.hear("n2", term, told)

    stored = identity.load(harness.disk, "n1")
    assert (stored.standing, stored.instance == before.instance) == (standing, standing == identity.MEMBER)


def test_a_copy_from_before_its_promotion_does_not_take_the_seat() -> None:
    """The membership names it, for it is the same instance; but it has nothing of what that has acknowledged since."""
    copy = ReplicaHarness(are_silent=True)
    copy.hear("n3", 1, greeting("ab" * 16, "instance", identity.MEMBER, history=True))
    promoted = FOUNDERS.with_promoted(5, "n1", copy.replica.identity.instance, "n1")

    copy.hear("n2", 1, wire.Greeting("ab" * 16, "instance", identity.MEMBER, True, "", promoted, 9))

    assert identity.load(copy.disk, "n1").standing == identity.JOINING


def test_a_greeting_may_have_fewer_fields_or_more() -> None:
    """So members of this version and of those beside it go through an upgrade together."""
    plain = greeting("ab", "instance", identity.MEMBER, history=True)
    term, fields = msgspec.msgpack.decode(wire.encode(1, plain))

    for other in (fields[:-1], [*fields, "of a later version"]):
        assert wire.decode(msgspec.msgpack.encode([term, other])).message == plain


def test_refusals_give_one_constant_hint(harness) -> None:
    harness.fill(4)

    hints = {
        harness.hear("n2", 1, wire.AppendEntries(1, 4, previous, 1, 2, []))[0].next_index
        for previous in (9, 20, 7)
    }

    assert hints == {5}


def test_a_chunk_of_an_older_snapshot_changes_nothing(harness) -> None:
    harness.fill(8)
    before = harness.facts()

    (answer,) = harness.hear("n2", 1, wire.SnapshotChunk(1, 6, 1, 4, 0, 2, b"data"))

    assert (answer.success, answer.next_index) == (True, 9)
    assert harness.facts() == before


def test_a_directory_that_has_lost_its_membership_does_not_start(harness) -> None:
    """It would go by its list: one that names nobody else makes it the leader of a cluster of one."""
    harness.fill(8)
    harness.replica.forceLogCompaction()
    harness.replica.step()
    harness.disk.remove(members.FILE_NAME)

    with pytest.raises(JournalDamaged, match=r"membership\.json is missing.*start with an empty one"):
        Replica(harness.settings, harness.disk, Wire(), Items(), lambda *_: None)


def test_a_snapshot_from_before_the_first_membership_keeps_nobody_from_starting() -> None:
    joiner = ReplicaHarness(are_silent=True)
    joiner.hear("n2", 1, greeting("ab" * 16, "instance", identity.MEMBER, history=True))
    joiner.fill(8)
    joiner.replica.forceLogCompaction()
    joiner.replica.step()

    again = Replica(joiner.settings, joiner.disk, Wire(), Items(), lambda *_: None)

    assert again.snapshot_index == 8


def test_a_damaged_snapshot_is_neither_installed_nor_acknowledged(harness) -> None:
    harness.fill(4)
    before = harness.facts()

    answers = harness.hear("n2", 1, wire.SnapshotChunk(1, 60, 1, 4, 0, 2, b"junk"))

    assert answers == []
    assert harness.facts() == before
    assert harness.replica.counters["refused_snapshots"] == 1


def test_a_snapshot_is_never_on_the_disk_without_the_term_of_its_sender(harness, monkeypatch) -> None:
    """With an older term the member would follow a deposed leader, and stop because that lacks what is committed."""
    harness.fill(4)
    state = snapshot.Snapshot(60, 5, Items().snapshot())
    data = snapshot.encode(state, bytes.fromhex(harness.replica.identity.cluster_id))
    monkeypatch.setattr(harness.replica.journal, "reset", Mock(side_effect=PowerLost))

    with pytest.raises(PowerLost):
        harness.hear("n3", 7, wire.SnapshotChunk(7, 60, 5, len(data), 0, 1, data, members.encode(FOUNDERS)))

    again = Replica(harness.settings, harness.disk, Wire(), Items(), lambda *_: None)
    assert (again.snapshot_index, again.raftCurrentTerm) == (60, 7)


def test_a_forwarded_payload_over_the_limit_is_refused(harness) -> None:
    said = harness.hear("n2", 0, wire.Forward(3, bytes(5 * 1024 * 1024)))
    # On a busy machine its time to stand for election may have come as well.
    (answer,) = [message for message in said if isinstance(message, wire.ForwardAnswer)]

    assert (answer.request_id, answer.error) == (3, 6)


def test_kinds_that_pysyncobj_would_unpickle_are_applied_as_nothing(harness) -> None:
    bomb = b"\x03cos\nsystem\n(S'false'\ntR."
    entries = [(bomb, 2, 1), (b"\x02" + bomb[1:], 3, 1), (b"\0real", 4, 1)]

    harness.hear("n2", 1, wire.AppendEntries(1, 4, 1, 0, 1, entries))

    assert harness.machine.items == [b"real"]
    assert harness.replica.raftLastApplied == 4


def test_a_member_that_hears_its_leader_votes_for_nobody_else(harness) -> None:
    harness.fill(4)

    assert harness.hear("n3", 1, wire.PreVote(2, 90, 90)) == []
    assert harness.hear("n3", 2, wire.RequestVote(2, 90, 90, transfer=False)) == []
    assert harness.replica.raftCurrentTerm == 1


def test_a_transfer_is_a_reason_to_vote_although_the_leader_lives(harness) -> None:
    harness.fill(4)

    answers = harness.hear("n3", 2, wire.RequestVote(2, 90, 90, transfer=True))

    assert answers == [wire.VoteGranted(2)]


def test_a_lost_vote_is_granted_again_to_the_same_candidate_only(harness) -> None:
    request = wire.RequestVote(2, 90, 90, transfer=True)

    assert harness.hear("n3", 2, request) == [wire.VoteGranted(2)]
    assert harness.hear("n3", 2, request) == [wire.VoteGranted(2)]
    assert harness.hear("n2", 2, request) == []


def test_a_directory_that_meets_a_history_joins_and_does_not_vote() -> None:
    member = ReplicaHarness(are_silent=True)

    member.hear("n2", 4, greeting("ab" * 16, "instance of n2", identity.MEMBER, history=True))

    assert (member.replica.identity.standing, member.replica.identity.cluster_id) == (
        identity.JOINING,
        "ab" * 16,
    )
    assert member.hear("n2", 5, wire.RequestVote(5, 90, 90, transfer=True)) == []
    (answer,) = member.hear("n2", 5, wire.AppendEntries(5, 1, 1, 0, 1, []))
    assert not answer.counted


def test_an_admission_for_another_directory_or_term_is_ignored() -> None:
    with World(3, 3, quiet=True) as world:
        begin(world)
        elect(world, "n1")
        propose(world, "n1", 5)
        world.run(0.5)
        world.wipe("n2")
        world.block("n3", "n1")  # so the leader cannot confirm that all others have answered
        world.restart("n2")
        world.run(1.0)
        wiped = world.members["n2"].live
        node = wiped._nodes["n1"]
        assert wiped.identity.standing == identity.JOINING

        wiped._on_admission(node, wiped.raftCurrentTerm, wire.Admission(wiped.raftCurrentTerm, "another", 2))
        wiped._on_admission(node, 0, wire.Admission(wiped.raftCurrentTerm - 1, wiped.identity.instance, 2))
        assert wiped.identity.standing == identity.JOINING

        world.unblock("n3", "n1")
        world.until(lambda: world.is_whole("n2"))
        world.judge()


def test_a_directory_is_not_admitted_while_a_voter_is_not_connected_with_it(caplog) -> None:
    """That voter may hold the connection of another process under this id, and would go on counting that one."""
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


def test_a_member_that_never_led_has_nothing_to_hand_over() -> None:
    outcomes: list[Outcome] = []
    with World(3, quiet=True) as world:
        world.until(lambda: world.leader() is not None)
        follower = next(name for name in world.names if name != world.leader())

        world.members[follower].live.transfer_to_best(PendingRequest(outcomes.append, world.now + 1))

        assert outcomes == [NotApplied("this member is not the leader")]


@pytest.fixture
def no_time_passes(monkeypatch) -> None:
    now_s = core.monotonicTime()
    monkeypatch.setattr(core, "monotonicTime", lambda: now_s)


def test_a_vote_that_is_granted_again_counts_once(no_time_passes) -> None:
    """pysyncobj counts grants, not voters: of five, two would do for a leader."""
    harness = ReplicaHarness(others=("n2", "n3", "n4", "n5"))
    harness.replica._campaign()
    harness.replica.step()

    for _ in range(2):
        harness.hear("n2", 1, wire.VoteGranted(1))
    assert harness.replica.leader_id == ""

    harness.hear("n3", 1, wire.VoteGranted(1))
    assert harness.replica.leader_id == "n1"


def test_a_late_vote_of_an_earlier_term_lets_nobody_count_twice(no_time_passes) -> None:
    harness = ReplicaHarness(others=("n2", "n3", "n4", "n5"))
    for _ in range(2):
        harness.replica._campaign()
        harness.replica.step()

    for peer, term in [("n2", 2), ("n3", 1), ("n2", 2)]:
        harness.hear(peer, term, wire.VoteGranted(term))

    assert harness.replica.leader_id == ""


def test_who_lacks_entries_is_not_told_that_it_could_win(no_time_passes, harness) -> None:
    harness.fill(5)
    harness.replica.link_down("n2")

    assert wire.PreVoteGranted(2) not in harness.hear("n3", 1, wire.PreVote(2, 4, 1))
    assert wire.PreVoteGranted(2) in harness.hear("n3", 1, wire.PreVote(2, 5, 1))


def test_nobody_but_its_leader_makes_a_member_stand_at_once(no_time_passes, harness) -> None:
    harness.fill(5)

    harness.hear("n3", 1, wire.TimeoutNow(1))
    assert harness.replica.raftCurrentTerm == 1

    harness.hear("n2", 1, wire.TimeoutNow(1))
    assert harness.replica.raftCurrentTerm == 2
