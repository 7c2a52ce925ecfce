"""A single-member cluster, the embedded default, with its real thread and disk."""

import errno
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordination.log.contract import Committed, MemberSettings, NotApplied, Outcome, Unknown
from coordination.log.disk import DirectoryInUse, DiskFailed, OpenFile
from coordination.log.identity import WrongIdentity
from coordination.log.raft import Member
from tests.log.machines import Items, outcome_of
from tests.polling import eventually


class Started:
    """A factory that starts members and waits until they lead. The fixture stops them after the test."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._members: list[Member] = []
        self.stopped: list[BaseException | None] = []
        self.applied: list[tuple[int, int, object]] = []

    def __call__(self, machine: Items, **settings: object) -> Member:
        values = {"node_id": "n1", "data_dir": self._folder, **settings}
        member = Member(
            MemberSettings(**values),
            machine,
            lambda *applied: self.applied.append(applied),
            self.stopped.append,
        )
        self._members.append(member)
        member.start()
        eventually(
            lambda: member.status().role == "leader" and member.status().applied_index > 1, "a leader of one"
        )
        return member

    def stop(self) -> None:
        for member in self._members:
            member.stop()


@pytest.fixture
def started(tmp_path) -> Iterator[Started]:
    started = Started(tmp_path / "data")
    yield started
    started.stop()


def propose(member: Member, payload: bytes) -> Outcome:
    return outcome_of(lambda answer: member.propose(payload, answer))


def test_propose_returns_the_machines_result_and_calls_the_applied_hook(started) -> None:
    machine = Items()
    member = started(machine)

    assert propose(member, b"first") == Committed(1)
    assert propose(member, b"second") == Committed(2)
    assert machine.items == [b"first", b"second"]
    assert [result for _, _, result in started.applied] == [1, 2]
    (first, term, _), (second, _, _) = started.applied
    assert (second - first, term) == (1, 1)


def test_committed_proposals_survive_a_restart(started) -> None:
    member = started(Items())
    for number in range(50):
        propose(member, b"%d" % number)
    member.stop()

    machine = Items()
    member = started(machine)
    eventually(lambda: len(machine.items) == 50, "the journal replayed")

    assert propose(member, b"more") == Committed(51)
    assert machine.items == [b"%d" % number for number in range(50)] + [b"more"]


def test_status_reports_term_and_applied_index_separately(started) -> None:
    started(Items()).stop()
    member = started(Items())
    before = member.status()

    propose(member, b"one more")

    after = member.status()
    assert (before.term, after.term) == (2, 2)
    assert after.applied_index == after.commit_index == before.applied_index + 1


def test_member_restarts_from_a_snapshot_and_the_entries_after_it(started) -> None:
    # On a slow disk the next snapshot is due before the first is stored, and then waits for the interval.
    member = started(Items(), snapshot_entries=20, segment_bytes=2000, snapshot_interval_s=5.0)
    for number in range(110):
        propose(member, b"%d" % number)
    eventually(lambda: member.status().snapshot_index >= 60, "a snapshot")
    member.stop()

    machine = Items()
    started(machine, snapshot_entries=20, segment_bytes=2000)
    eventually(lambda: len(machine.items) == 110, "everything recovered")

    assert machine.items == [b"%d" % number for number in range(110)]


def test_member_commits_while_its_snapshot_is_being_encoded(started, monkeypatch) -> None:
    machine, has_begun, may_end = Items(), threading.Event(), threading.Event()

    def pieces(state: bytes) -> Iterator[bytes]:
        has_begun.set()
        may_end.wait(30)
        yield state

    monkeypatch.setattr(machine, "snapshot", lambda: pieces(Items.snapshot(machine)))
    member = started(machine)
    member.take_snapshot(lambda _: None)
    assert has_begun.wait(10)

    try:
        assert propose(member, b"meanwhile") == Committed(1)
        assert member.status().snapshot_index == 0
    finally:
        may_end.set()
    eventually(lambda: member.status().snapshot_index, "the snapshot")


def test_proposal_that_is_never_answered_times_out_as_unknown(started, monkeypatch) -> None:
    """Pysyncobj never calls back if a command that it has forwarded is lost while the leader stays."""
    member = started(Items(), command_timeout_s=1.0)
    monkeypatch.setattr(member._replica, "_applyCommand", lambda *_: None)

    assert propose(member, b"lost") == Unknown("no answer within the time limit")


def test_concurrent_proposals_share_an_fsync(started, monkeypatch) -> None:
    import os

    syncs = []
    fdatasync = os.fdatasync
    monkeypatch.setattr("os.fdatasync", lambda descriptor: (syncs.append(1), fdatasync(descriptor)))
    member = started(Items())
    outcomes: list[Outcome] = []
    syncs.clear()

    for number in range(2000):
        member.propose(b"%d" % number, outcomes.append)
    eventually(lambda: len(outcomes) == 2000, "all outcomes")

    assert all(isinstance(outcome, Committed) for outcome in outcomes)
    assert len(syncs) < 1000


def test_proposal_is_not_acknowledged_before_its_fsync(started, monkeypatch) -> None:
    import os

    member = started(Items())
    fdatasync, may_sync, outcomes = os.fdatasync, threading.Event(), []
    entered = threading.Event()

    def wait_and_sync(descriptor: int) -> None:
        entered.set()
        may_sync.wait(10)
        fdatasync(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr("os.fdatasync", wait_and_sync)
        member.propose(b"durable first", outcomes.append)
        assert entered.wait(10)
        assert outcomes == []
        may_sync.set()
        eventually(lambda: outcomes == [Committed(1)], "the outcome")


def test_member_whose_fsync_hangs_is_stale_and_refuses_requests_until_it_returns(
    started, monkeypatch
) -> None:
    member = started(Items(), command_timeout_s=1.0)
    may_sync = threading.Event()

    with monkeypatch.context() as patch:
        patch.setattr("os.fdatasync", lambda _: may_sync.wait(30))
        member.propose(b"stuck", lambda _: None)
        eventually(lambda: "blocked" in member.status().stale, "the hang to be noticed")
        refusals = [propose(member, b"refused"), outcome_of(member.read_index)]
        may_sync.set()

    assert [type(refusal) for refusal in refusals] == [NotApplied] * 2
    eventually(lambda: not member.stale, "the recovery")
    assert propose(member, b"next") == Committed(2)


def test_read_barrier_covers_acknowledged_writes(started) -> None:
    member = started(Items())
    propose(member, b"written")

    outcome = outcome_of(member.read_index)

    assert isinstance(outcome, Committed)
    assert outcome.result >= started.applied[-1][0]


def test_transfer_to_the_current_leader_succeeds_at_once(started) -> None:
    """A repeated transfer must not be refused on the grounds that the leader is not a connected voter."""
    member = started(Items())

    assert outcome_of(lambda answer: member.transfer("n1", answer)) == Committed("n1")


def test_idle_member_uses_almost_no_cpu(started) -> None:
    member = started(Items())
    propose(member, b"once")
    clock = time.pthread_getcpuclockid(member._thread.ident)  # other tests may have left busy threads
    used, began = time.clock_gettime(clock), time.monotonic()
    eventually(lambda: time.monotonic() - began > 0.5, "half a second")

    assert time.clock_gettime(clock) - used < 0.05


def test_payload_over_the_size_limit_is_not_applied(started) -> None:
    member = started(Items(), max_payload_bytes=100)

    assert isinstance(propose(member, bytes(101)), NotApplied)
    assert propose(member, bytes(100)) == Committed(1)


def test_proposals_beyond_max_waiting_are_refused_at_once(started, monkeypatch) -> None:
    import os

    member = started(Items(), max_waiting=10)
    may_sync, fdatasync, outcomes = threading.Event(), os.fdatasync, []
    with monkeypatch.context() as patch:
        patch.setattr("os.fdatasync", lambda descriptor: (may_sync.wait(10), fdatasync(descriptor)))
        for number in range(40):
            member.propose(b"%d" % number, outcomes.append)
        refused = [outcome for outcome in outcomes if isinstance(outcome, NotApplied)]
        may_sync.set()

    assert len(refused) >= 20
    assert "10 callers are already waiting" in refused[0].reason
    eventually(lambda: len(outcomes) == 40, "an outcome for each")


def test_exception_in_a_callback_does_not_stop_the_member(started) -> None:
    member = started(Items())

    def raise_it(outcome: Outcome) -> None:
        raise RuntimeError("a caller's defect")

    member.propose(b"first", raise_it)

    assert propose(member, b"second") == Committed(2)


def test_failed_fsync_stops_the_member_and_reports_unknown(started, monkeypatch) -> None:
    member = started(Items())
    propose(member, b"kept")  # the election is now over, so the next sync is that of the proposal

    def broken(*_: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("os.fdatasync", broken)
        outcome = propose(member, b"perhaps")
        eventually(lambda: bool(started.stopped), "the hook")

    assert isinstance(outcome, Unknown)
    assert isinstance(started.stopped[0], DiskFailed)
    assert isinstance(propose(member, b"after"), NotApplied)


def test_disk_failure_is_reported_even_if_closing_the_journal_fails_too(started, monkeypatch) -> None:
    member = started(Items())
    propose(member, b"kept")

    def broken(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("os.fdatasync", broken)
        patch.setattr(OpenFile, "close", broken)  # as on a network file system
        propose(member, b"perhaps")
        eventually(lambda: bool(started.stopped), "the hook")

    assert isinstance(started.stopped[0], DiskFailed)


def test_exception_in_the_state_machine_stops_the_member(started) -> None:
    class Defective(Items):
        def apply(self, payload: bytes) -> object:
            raise ValueError("not total")

    member = started(Defective())

    assert isinstance(propose(member, b"any"), Unknown)
    eventually(lambda: bool(started.stopped), "the hook")
    assert isinstance(started.stopped[0], ValueError)


def test_stop_is_idempotent_and_settles_every_pending_proposal(started) -> None:
    member = started(Items())
    outcomes: list[Outcome] = []
    for number in range(200):
        member.propose(b"%d" % number, outcomes.append)

    member.stop()
    member.stop()

    assert len(outcomes) == 200
    assert started.stopped == [None]


def test_second_member_cannot_use_the_same_directory(started, tmp_path) -> None:
    started(Items())

    with pytest.raises(DirectoryInUse):
        Member(MemberSettings("n1", tmp_path / "data"), Items()).start()


def test_directory_of_another_node_id_is_refused(started, tmp_path) -> None:
    started(Items()).stop()

    with pytest.raises(WrongIdentity, match="belongs to node 'n1', not to 'n2'"):
        Member(MemberSettings("n2", tmp_path / "data"), Items()).start()


def test_directory_with_a_missing_journal_is_refused(started, tmp_path) -> None:
    started(Items()).stop()
    for path in (tmp_path / "data").glob("journal-*"):
        path.unlink()

    with pytest.raises(WrongIdentity, match="journal is missing"):
        Member(MemberSettings("n1", tmp_path / "data"), Items()).start()
