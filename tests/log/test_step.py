"""One iteration of a member's loop: the order of sending, syncing and applying, and what may be deferred."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pysyncobj.syncobj as core
import pytest
from msgspec.structs import replace

from coordination.log import identity, wire
from coordination.log.compaction import RETRY_S
from coordination.log.contract import LEADER, Committed, NotApplied, Outcome
from coordination.log.disk import DiskFull
from coordination.log.journal import Journal
from coordination.log.replica import Replica
from coordination.log.replication import COMMIT_NOTIFY_DELAY_S
from coordination.log.waiting import PendingRequest
from tests.log.test_refusals import ReplicaHarness, greeting
from tests.log.world import PowerLost, World

LAST = 3


class Following(ReplicaHarness):
    """A harness whose replica follows n2 in term 1. The clock is frozen unless the test advances it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 3, **settings: float) -> None:
        self.now = 1000.0
        monkeypatch.setattr(core, "monotonicTime", lambda: self.now)
        others = tuple(f"n{number}" for number in range(2, size + 1))
        self.majority = others[: size // 2]
        super().__init__(others=others, **settings)
        self.fill(LAST)

    def ask(self, wish: Callable[[PendingRequest], None]) -> list[Outcome]:
        """Make a request, run one step, and return the list that will receive the outcome."""
        outcomes: list[Outcome] = []
        wish(PendingRequest(outcomes.append, self.now + 1))
        self.replica.step()
        return outcomes

    def greeted(self, peer: str, standing: str = identity.MEMBER) -> list[wire.Message]:
        """Connect to `peer` and exchange greetings. Return the messages sent to it."""
        self.replica.link_up(peer)
        return self.hear(peer, 0, greeting(self.replica.identity.cluster_id, peer, standing, history=True))

    def restart(self) -> None:
        self.now += 1
        self.replica = Replica(self.settings, self.disk, self.wire, self.machine, lambda *_: None)
        for peer in self.settings.peers:
            self.greeted(peer.node_id)

    def sent_to(self, peer: str = "n3") -> list[wire.Message]:
        return [message for to, message in self.wire.sent if to == peer]

    def pass_time(self, seconds: float) -> list[wire.Message]:
        self.now += seconds
        self.wire.sent.clear()
        self.replica.step()
        return self.sent_to()


class Elected(Following):
    """A harness whose replica leads term 2 and has committed nothing in that term."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 3, **settings: float) -> None:
        super().__init__(monkeypatch, size, **settings)
        self.hear("n2", 1, wire.TimeoutNow(1))
        for peer in self.majority:
            self.hear(peer, 2, wire.VoteGranted(2))
        self.replica.step()

    def answered(self, peer: str, **other: Any) -> list[wire.Message]:
        """Have `peer` acknowledge the latest round and all entries, unless `other` overrides those fields.

        Return the messages sent to the peer in that step.
        """
        answer = wire.AppendAnswer(self.replica.journal.last_index + 1, True, self.replica._round, True, "")
        return self.hear(peer, self.replica.raftCurrentTerm, replace(answer, **other))


class Leading(Elected):
    """A harness whose replica leads term 2 and has committed all its entries."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 3, **settings: float) -> None:
        super().__init__(monkeypatch, size, **settings)
        for peer in self.majority:
            self.answered(peer)
        self.pass_time(COMMIT_NOTIFY_DELAY_S * 2)
        assert self.replica.role == "leader"
        assert self.replica.raftCommitIndex == self.replica.journal.last_index

    def elected_again(self) -> None:
        """Let n2 lead term 3, then elect the replica for term 4, in which it has committed nothing yet."""
        last = self.replica.journal.last_index
        self.hear("n2", 3, wire.AppendEntries(3, last, last, 2, 1, []))
        self.hear("n2", 3, wire.TimeoutNow(3))
        self.hear("n2", 4, wire.VoteGranted(4))

    def have_all(self) -> list[wire.Message]:
        """Have n2 acknowledge all entries, and return the messages sent to n3 in that step."""
        self.hear("n2", 2, wire.AppendAnswer(self.replica.journal.last_index + 1, True, 1, True, ""))
        return self.sent_to()


@pytest.fixture
def leading(monkeypatch) -> Leading:
    return Leading(monkeypatch)


def propose(leading: Leading) -> list[Outcome]:
    outcomes: list[Outcome] = []
    leading.replica.propose(b"ours", PendingRequest(outcomes.append, leading.now + 1))
    leading.replica.step()
    return outcomes


@pytest.mark.parametrize("election_timeout_s", [1.3, 20.0])
def test_command_held_by_a_failing_transfer_commits_before_its_caller_gives_up(
    monkeypatch, election_timeout_s
) -> None:
    leading = Leading(
        monkeypatch, heartbeat_timeout_s=election_timeout_s / 2, election_timeout_s=election_timeout_s
    )
    leading.greeted("n3")
    leading.answered("n3")
    gives_up_at = leading.now + leading.settings.command_timeout_s
    transfer = leading.ask(lambda waiting: leading.replica.transfer("n3", waiting))
    outcomes = propose(leading)

    while not outcomes and leading.now < gives_up_at:
        leading.pass_time(leading.replica.next_wakeup() - leading.now + 0.001)
        while leading.sent_to("n2"):
            leading.answered("n2")

    assert leading.now < gives_up_at
    assert transfer == [NotApplied("the member did not take over in time")]
    assert [type(outcome) for outcome in outcomes] == [Committed]


def test_leader_sends_entries_before_its_own_fsync(leading, monkeypatch) -> None:
    leading.wire.sent.clear()
    sent_before_sync: list[wire.Message] = []
    sync = leading.replica.journal.sync

    def watched() -> bool:
        sent_before_sync.extend(leading.sent_to())
        return sync()

    monkeypatch.setattr(leading.replica.journal, "sync", watched)
    propose(leading)

    assert [len(message.entries) for message in sent_before_sync] == [1]


def test_follower_acknowledges_entries_before_applying_them(monkeypatch) -> None:
    harness = ReplicaHarness()
    answered: list[bool] = []
    apply = harness.machine.apply

    def watched(payload: bytes) -> object:
        answered.append(any(isinstance(message, wire.AppendAnswer) for _, message in harness.wire.sent))
        return apply(payload)

    monkeypatch.setattr(harness.machine, "apply", watched)
    harness.fill(LAST)

    assert answered == [True] * (LAST - 1)


def test_commit_notification_is_delayed_briefly_when_there_are_no_new_entries(leading) -> None:
    outcomes = propose(leading)

    told_at_once = leading.have_all()
    told_later = leading.pass_time(COMMIT_NOTIFY_DELAY_S * 1.1)

    assert [type(outcome) for outcome in outcomes] == [Committed]
    assert told_at_once == []
    assert [message.commit_index for message in told_later] == [leading.replica.raftCommitIndex]


def test_commit_index_is_sent_along_with_the_next_entries(leading) -> None:
    propose(leading)
    leading.have_all()
    committed = leading.replica.raftCommitIndex
    leading.wire.sent.clear()

    propose(leading)

    entries = [message for message in leading.sent_to() if message.entries]
    assert [message.commit_index for message in entries] == [committed]


def test_commit_of_a_forwarded_proposal_is_announced_at_once(leading) -> None:
    leading.hear("n3", 2, wire.Forward(1, b"theirs"))

    messages = leading.have_all()

    assert [message.commit_index for message in messages] == [leading.replica.journal.last_index]


def test_leader_steps_down_when_it_hears_from_no_majority() -> None:
    with World(1, quiet=True) as world:
        world.until(lambda: world.leader() is not None)
        world.run(0.5)
        leader = world.leader()
        world.cut(leader, *(name for name in world.names if name != leader))

        world.run(2.2 * world.settings(leader).heartbeat_timeout_s)

        assert world.members[leader].live.role != LEADER


def test_leader_waits_out_a_pause_of_the_follower_that_it_needs(leading) -> None:
    outcomes = propose(leading)
    for _ in range(9):
        leading.pass_time(leading.settings.heartbeat_timeout_s / 5)

    leading.answered("n2")

    assert [type(outcome) for outcome in outcomes] == [Committed]


def test_stall_of_the_whole_cluster_triggers_no_election() -> None:
    with World(1, quiet=True) as world:
        world.until(lambda: world.leader() is not None)
        world.run(0.5)
        leaders = dict(world.leaders)
        for is_paused in (True, False):
            for name in world.names:
                world.members[name].is_paused = is_paused
            world.run(5.0)

        assert world.leaders == leaders
        assert all(world.members[name].live.counters.get("terms_ended", 0) == 0 for name in world.names)


def test_election_timeout_that_expires_during_a_step_starts_with_a_pre_vote(monkeypatch) -> None:
    following = Following(monkeypatch)
    tick = following.replica._onTick

    def late_tick(wait_s: float) -> None:
        following.now += 1
        tick(wait_s)

    with monkeypatch.context() as patch:
        patch.setattr(following.replica, "_onTick", late_tick)
        following.replica.step()

    assert following.replica.raftCurrentTerm == 1
    assert following.pass_time(following.settings.election_timeout_s) == [wire.PreVote(2, LAST, 1)]


def test_member_waiting_to_join_does_not_busy_loop_after_the_snapshot_interval(monkeypatch) -> None:
    waiting = ReplicaHarness(are_silent=True)
    later_s = core.monotonicTime() + 2 * waiting.settings.snapshot_interval_s
    monkeypatch.setattr(core, "monotonicTime", lambda: later_s)

    waiting.replica.step()

    assert waiting.replica.next_wakeup() > later_s


def test_timed_snapshot_that_hit_a_full_disk_is_retried_after_a_pause(leading, monkeypatch) -> None:
    """The retry must also happen if the snapshot was triggered by the interval or by an operator."""
    with monkeypatch.context() as patch:
        patch.setattr(leading.disk, "replace", Mock(side_effect=DiskFull("no room")))
        leading.pass_time(leading.settings.snapshot_interval_s)

    leading.pass_time(RETRY_S - 1)
    assert leading.replica.snapshot_index == 0

    leading.pass_time(1)
    assert leading.replica.snapshot_index == leading.replica.raftLastApplied


def test_no_message_is_sent_in_a_term_that_is_not_yet_persisted(monkeypatch) -> None:
    """A sole voter elects itself within one step. If it crashed there, it would start the same term again."""
    with World(1, 1, quiet=True) as world:
        world.until(lambda: world.leader() == "n1")
        world.join("n2", contacts=["n1"])
        world.change("add", "n2")
        world.until(lambda: world.members["n2"].live.leader_id == "n1")
        world.block("n2", "n1")  # so that n2 stays a learner
        disk = world.members["n1"].disk
        disk.full = 1.0
        world.propose("n1")
        world.until(lambda: bool(world.members["n1"].live.full))
        disk.full = 0.0
        sent: list[int] = []
        send = world.send
        monkeypatch.setattr(
            world, "send", lambda *frame: (sent.append(wire.decode(frame[2]).sender_term), send(*frame))[1]
        )
        disk.crash_in = 2  # the first write is the batch that did not fit
        world.until(lambda: world.members["n1"].replica is None)

        assert max(sent, default=0) <= Journal(disk).getCurrentTerm()


def test_sole_voter_announces_no_commit_before_its_own_fsync() -> None:
    """After a crash, the learner would hold a committed entry that the leader lacks, and would stop."""
    with World(1, 1, quiet=True) as world:
        world.until(lambda: world.leader() == "n1")
        world.join("n2", contacts=["n1"])
        world.block("n2", "n1")
        world.change("add", "n2")
        leader, learner = world.members["n1"].live, world.members["n2"].live
        world.until(lambda: learner.identity.cluster_id != "")
        world.release("n2", "n1")
        for _ in range(20):  # hold back the acknowledgement that would get the learner promoted
            if learner.raftLastApplied == leader.journal.last_index:
                break
            world.release("n2", "n1", 1)
            world.run(0.1)
        assert (leader.members.learners, learner.raftLastApplied) == (("n2",), leader.journal.last_index)

        world.change("add", "n3")
        world.members["n1"].disk.crash_in = 1
        with pytest.raises(PowerLost):
            leader.step()
        world.release("n1", "n2")

        disk = world.members["n1"].disk
        for file in disk.files.values():
            file.pending = b""
        assert learner.raftCommitIndex <= Journal(disk).last_index


# Status that another thread reads during a step


def test_leader_id_is_safe_when_the_leader_is_cleared_concurrently(leading, monkeypatch) -> None:
    known = iter([leading.replica.selfNode])
    monkeypatch.setattr(type(leading.replica), "_leader", property(lambda _: next(known, None)))

    assert leading.replica.leader_id == "n1"
    assert leading.replica.leader_id == ""


def test_peer_lag_is_not_negative_when_it_acks_during_a_status_read(leading, monkeypatch) -> None:
    view = leading.replica._view

    def after_a_turn(*arguments):
        leading.now += 0.01
        propose(leading)
        leading.have_all()
        return view(*arguments)

    monkeypatch.setattr(leading.replica, "_view", after_a_turn)
    _, n2, _ = leading.replica.views()

    assert (n2.lag, n2.last_seen_s) == (0, 0.0)
