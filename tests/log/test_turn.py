"""One iteration of a member's loop: the order of sending, syncing and applying, and what may be deferred."""

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pysyncobj.syncobj as core
import pytest
from msgspec.structs import replace

from coordination.log import identity, wire
from coordination.log.compaction import RETRY_S
from coordination.log.contract import LEADER, Committed, Outcome
from coordination.log.disk import DiskFull
from coordination.log.journal import Journal
from coordination.log.replica import Replica
from coordination.log.replication import COMMIT_NOTIFY_DELAY_S
from coordination.log.waiting import PendingRequest
from tests.log.test_refusals import ReplicaHarness, greeting
from tests.log.world import World

LAST = 3


class Following(ReplicaHarness):
    """The member follows n2 in term 1, and time stands still unless the test moves it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 3) -> None:
        self.now = 1000.0
        monkeypatch.setattr(core, "monotonicTime", lambda: self.now)
        others = tuple(f"n{number}" for number in range(2, size + 1))
        self.majority = others[: size // 2]
        super().__init__(others=others)
        self.fill(LAST)

    def ask(self, wish: Callable[[PendingRequest], None]) -> list[Outcome]:
        """What a caller is answered, once it is."""
        outcomes: list[Outcome] = []
        wish(PendingRequest(outcomes.append, self.now + 1))
        self.replica.step()
        return outcomes

    def greeted(self, peer: str, standing: str = identity.MEMBER) -> list[wire.Message]:
        """A new connection with a peer; what that is told."""
        self.replica.link_up(peer)
        return self.hear(peer, 0, greeting(self.replica.identity.cluster_id, peer, standing, history=True))

    def restart(self) -> None:
        self.now += 1
        self.replica = Replica(self.settings, self.disk, self.wire, self.machine, lambda *_: None)
        for peer in self.settings.peers:
            self.greeted(peer.node_id)

    def told(self, peer: str = "n3") -> list[wire.Message]:
        return [message for to, message in self.wire.sent if to == peer]

    def pass_time(self, seconds: float) -> list[wire.Message]:
        self.now += seconds
        self.wire.sent.clear()
        self.replica.step()
        return self.told()


class Elected(Following):
    """The member leads term 2, and has committed nothing in it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 3) -> None:
        super().__init__(monkeypatch, size)
        self.hear("n2", 1, wire.TimeoutNow(1))
        for peer in self.majority:
            self.hear(peer, 2, wire.VoteGranted(2))
        self.replica.step()

    def answered(self, peer: str, **other: Any) -> list[wire.Message]:
        """The peer answers the latest round, and has everything, unless said; what it is told in that turn."""
        answer = wire.AppendAnswer(self.replica.journal.last_index + 1, True, self.replica._round, True, "")
        return self.hear(peer, self.replica.raftCurrentTerm, replace(answer, **other))


class Leading(Elected):
    """The member leads term 2, and a majority has everything."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, size: int = 3) -> None:
        super().__init__(monkeypatch, size)
        for peer in self.majority:
            self.answered(peer)
        self.pass_time(COMMIT_NOTIFY_DELAY_S * 2)
        assert self.replica.role == "leader"
        assert self.replica.raftCommitIndex == self.replica.journal.last_index

    def elected_again(self) -> None:
        """After a term of n2's it leads term 4, and has committed nothing in it."""
        last = self.replica.journal.last_index
        self.hear("n2", 3, wire.AppendEntries(3, last, last, 2, 1, []))
        self.hear("n2", 3, wire.TimeoutNow(3))
        self.hear("n2", 4, wire.VoteGranted(4))

    def have_all(self) -> list[wire.Message]:
        """Peer n2 has synced everything; what n3 is told in that turn."""
        self.hear("n2", 2, wire.AppendAnswer(self.replica.journal.last_index + 1, True, 1, True, ""))
        return self.told()


@pytest.fixture
def leading(monkeypatch) -> Leading:
    return Leading(monkeypatch)


def propose(leading: Leading) -> list[Outcome]:
    outcomes: list[Outcome] = []
    leading.replica.propose(b"ours", PendingRequest(outcomes.append, leading.now + 1))
    leading.replica.step()
    return outcomes


def test_entries_are_on_their_way_while_the_leaders_own_disk_writes_them(leading, monkeypatch) -> None:
    leading.wire.sent.clear()
    sent_before_sync: list[wire.Message] = []
    sync = leading.replica.journal.sync

    def watched() -> bool:
        sent_before_sync.extend(leading.told())
        return sync()

    monkeypatch.setattr(leading.replica.journal, "sync", watched)
    propose(leading)

    assert [len(message.entries) for message in sent_before_sync] == [1]


def test_a_follower_answers_for_new_entries_before_it_applies_old_ones(monkeypatch) -> None:
    harness = ReplicaHarness()
    answered: list[bool] = []
    apply = harness.machine.apply

    def watched(payload: bytes) -> object:
        answered.append(any(isinstance(message, wire.AppendAnswer) for _, message in harness.wire.sent))
        return apply(payload)

    monkeypatch.setattr(harness.machine, "apply", watched)
    harness.fill(LAST)

    assert answered == [True] * (LAST - 1)


def test_news_of_a_commit_waits_a_little_for_entries_to_go_with(leading) -> None:
    outcomes = propose(leading)

    told_at_once = leading.have_all()
    told_later = leading.pass_time(COMMIT_NOTIFY_DELAY_S * 1.1)

    assert [type(outcome) for outcome in outcomes] == [Committed]
    assert told_at_once == []
    assert [message.commit_index for message in told_later] == [leading.replica.raftCommitIndex]


def test_news_of_a_commit_goes_with_the_next_entries(leading) -> None:
    propose(leading)
    leading.have_all()
    committed = leading.replica.raftCommitIndex
    leading.wire.sent.clear()

    propose(leading)

    entries = [message for message in leading.told() if message.entries]
    assert [message.commit_index for message in entries] == [committed]


def test_a_commit_that_a_caller_elsewhere_waits_for_is_told_at_once(leading) -> None:
    leading.hear("n3", 2, wire.Forward(1, b"theirs"))

    told = leading.have_all()

    assert [message.commit_index for message in told] == [leading.replica.journal.last_index]


def test_a_leader_that_hears_no_majority_steps_down() -> None:
    with World(1, quiet=True) as world:
        world.until(lambda: world.leader() is not None)
        world.run(0.5)
        leader = world.leader()
        world.cut(leader, *(name for name in world.names if name != leader))

        world.run(1.2 * world.settings(leader).heartbeat_timeout_s)

        assert world.members[leader].live.role != LEADER


def test_a_machine_that_stood_still_elects_nobody_new() -> None:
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


def test_a_directory_that_waits_for_its_cluster_sleeps_however_long_that_takes(monkeypatch) -> None:
    waiting = ReplicaHarness(are_silent=True)
    later_s = core.monotonicTime() + 2 * waiting.settings.snapshot_interval_s
    monkeypatch.setattr(core, "monotonicTime", lambda: later_s)

    waiting.replica.step()

    assert waiting.replica.next_wakeup() > later_s


def test_a_snapshot_that_found_no_room_is_tried_again_after_a_pause(leading, monkeypatch) -> None:
    """Also where it was the time that had made it due, or an operator."""
    with monkeypatch.context() as patch:
        patch.setattr(leading.disk, "replace", Mock(side_effect=DiskFull))
        leading.pass_time(leading.settings.snapshot_interval_s)

    leading.pass_time(RETRY_S - 1)
    assert leading.replica.snapshot_index == 0

    leading.pass_time(1)
    assert leading.replica.snapshot_index == leading.replica.raftLastApplied


def test_no_entry_leaves_under_a_term_that_is_not_on_the_disk(monkeypatch) -> None:
    """The only voter elects itself within a turn. If it fell there, it would begin the same term again."""
    with World(1, 1, quiet=True) as world:
        world.until(lambda: world.leader() == "n1")
        world.join("n2", told_of=["n1"])
        world.change("add", "n2")
        world.until(lambda: world.members["n2"].live.leader_id == "n1")
        world.block("n2", "n1")  # so it stays a learner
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
        disk.crash_in = 2  # the batch that had no room is the first
        world.until(lambda: world.members["n1"].replica is None)

        assert max(sent, default=0) <= Journal(disk).getCurrentTerm()


# What another thread reads while a turn goes on


def test_a_leader_may_be_lost_while_another_thread_asks_for_it(leading, monkeypatch) -> None:
    known = iter([leading.replica.selfNode])
    monkeypatch.setattr(type(leading.replica), "_leader", property(lambda _: next(known, None)))

    assert leading.replica.leader_id == "n1"
    assert leading.replica.leader_id == ""


def test_a_peer_that_answers_while_another_thread_looks_is_not_ahead(leading, monkeypatch) -> None:
    view = leading.replica._view

    def after_a_turn(*arguments):
        leading.now += 0.01
        propose(leading)
        leading.have_all()
        return view(*arguments)

    monkeypatch.setattr(leading.replica, "_view", after_a_turn)
    _, n2, _ = leading.replica.views()

    assert (n2.lag, n2.last_seen_s) == (0, 0.0)
