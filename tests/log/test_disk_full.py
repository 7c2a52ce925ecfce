"""A full disk: the member steps down, refuses writes with a reason, stays readable and recovers by itself."""

import errno
import os
from contextlib import closing
from pathlib import Path

import pytest

from coordination.log import members, wire
from coordination.log.contract import REMOVED, Committed, MemberSettings, NotApplied, Outcome, Unknown
from coordination.log.disk import DataDirectory, DiskFull
from coordination.log.journal import Journal
from coordination.log.raft import Member
from coordination.log.snapshot import Snapshot, encode
from tests.log.cluster import Cluster
from tests.log.directed import begin, change, elect, propose
from tests.log.machines import Items, outcome_of
from tests.log.small_disk import small_disk
from tests.log.test_refusals import FOUNDERS, ReplicaHarness
from tests.log.world import TICK_S, SimDisk, World
from tests.polling import eventually

# In the simulation


def test_leader_with_a_full_disk_hands_over_and_catches_up_once_space_is_freed() -> None:
    with World(1, quiet=True) as world:
        world.until(lambda: world.leader() is not None)
        first = world.leader()
        world.until(lambda: bool(world.acked) or not world.propose(first) + 1)
        world.members[first].disk.full = 1.0
        world.propose(first)

        world.until(lambda: world.leader() not in (None, first), limit=0.5)
        refused: list[Outcome] = []
        _ask(world, first, refused)
        assert [type(outcome) for outcome in refused] == [NotApplied]
        assert "full" in refused[0].reason
        second = world.leader()
        lost = [world.propose(second) for _ in range(5)]
        world.until(lambda: set(lost) <= world.acked.keys())
        history = world.members[first].machine.history
        assert history, "what it had can be read"

        world.members[first].disk.full = 0.0
        world.until(lambda: world.members[first].machine.history == world.members[second].machine.history)
        world.judge()


def _ask(world: World, name: str, outcomes: list[Outcome]) -> None:
    from coordination.log.waiting import PendingRequest

    world.members[name].live.propose(b"-1", PendingRequest(outcomes.append, world.now + 1))


def test_member_with_a_full_disk_learns_of_its_removal() -> None:
    with World(1, quiet=True) as world:
        begin(world)
        elect(world, "n1")
        world.members["n3"].disk.full = 1.0
        world.propose("n1")
        world.until(lambda: bool(world.members["n3"].live.full))

        change(world, "remove", "n3")
        world.run(0.5)
        world.members["n3"].disk.full = 0.0

        world.until(lambda: world.members["n3"].live.role == REMOVED)
        world.judge()


def test_member_without_room_for_the_leaders_snapshot_stays_silent_until_it_has_room() -> None:
    """It has no batch to retry. If it resumed anyway, it would be sent the whole snapshot twice a second."""
    with World(1, quiet=True, retain=1) as world:
        begin(world)
        elect(world, "n1")
        world.kill("n3")
        propose(world, "n1", 10)
        world.until(lambda: len(world.acked) == 10)
        world.members["n1"].live.forceLogCompaction()
        world.run(0.3)
        world.restart("n3")
        behind = world.members["n3"]
        behind.disk.full = 1.0
        world.until(lambda: bool(behind.live.full))

        world.run(3.0)
        assert behind.live.counters["disk_full"] == 1

        behind.disk.full = 0.0
        world.until(lambda: behind.live.counters.get("snapshots_installed") == 1)
        world.judge()


@pytest.mark.parametrize("is_late", [False, True])
def test_half_installed_snapshot_does_not_let_compaction_drop_unapplied_entries(monkeypatch, is_late) -> None:
    """The snapshot is stored, but the disk fills up before the journal is reset.

    Another leader then sends the entries themselves, and the member takes a snapshot of its own while it
    still lags. With `is_late`, it had started that snapshot earlier and finishes it only now.
    """
    with World(1, quiet=True, retain=1, batch_bytes=12) as world:
        begin(world)
        elect(world, "n1")
        world.cut("n3", "n1", "n2")
        propose(world, "n1", 10)
        world.run(0.3)
        propose(world, "n1", 10)
        world.run(2 * TICK_S)
        world.block("n1", "n2")  # n2 has the last ten entries, but does not know they are committed
        world.until(lambda: len(world.acked) == 20)
        world.members["n1"].live.forceLogCompaction()
        for other in ("n1", "n2"):
            world.reset(world.connection("n3", other))
        world.run(0.3)
        with monkeypatch.context() as patch:
            patch.setattr(SimDisk, "create", _no_room_to_create)
            world.heal("n3", "n1")
            behind = world.members["n3"].live
            world.until(lambda: bool(behind.full))
        world.kill("n1")
        world.until(lambda: not behind.full)
        world.heal("n2", "n3")
        elect(world, "n2", 0.0)
        world.run(0.1)
        world.block("n3", "n2")
        world.run(0.2)
        assert behind.raftLastApplied < behind.journal.last_index

        if is_late:
            behind._finish_compaction(behind.raftLastApplied)
        else:
            behind.forceLogCompaction()
            world.step("n3")

        world.unblock("n3", "n2")
        world.run(1.0)
        world.restart("n1")
        world.judge()


def test_greeting_is_sent_even_if_the_disk_fills_up_in_the_same_step() -> None:
    """A greeting is sent once per connection, and the peer ignores all other messages without it."""
    harness = ReplicaHarness()
    state = Items().snapshot()
    data = encode(Snapshot(60, 1, state), bytes.fromhex(harness.replica.identity.cluster_id))
    harness.replica.link_down("n3")
    harness.replica.link_up("n3")
    harness.disk.full = 1.0

    harness.hear("n2", 1, wire.SnapshotChunk(1, 60, 1, len(data), 0, 1, data, members.encode(FOUNDERS)))

    assert harness.replica.full
    assert [type(message) for peer, message in harness.wire.sent if peer == "n3"] == [wire.Greeting]


# The journal


def test_journal_sync_can_be_retried_after_disk_full(tmp_path, monkeypatch) -> None:
    folder = DataDirectory(tmp_path)
    journal = Journal(folder)
    journal.add(b"\0kept", 1, 1)
    journal.sync()
    journal.add(b"\0waits", 2, 1)
    with monkeypatch.context() as patch:
        patch.setattr("os.pwrite", _no_room)
        for _ in range(3):
            with pytest.raises(DiskFull):
                journal.sync()

    assert journal.sync()
    journal.add(b"\0after", 3, 1)
    journal.sync()
    journal.close()
    folder.close()

    folder = DataDirectory(tmp_path)
    assert [body for body, _, _ in Journal(folder)[:]] == [b"\0kept", b"\0waits", b"\0after"]
    folder.close()


def test_journal_stays_in_its_segment_while_there_is_no_space_for_a_new_one(tmp_path, monkeypatch) -> None:
    folder = DataDirectory(tmp_path)
    journal = Journal(folder, segment_bytes=200)

    with monkeypatch.context() as patch:
        patch.setattr(DataDirectory, "create", _no_room_to_create)
        for index in range(1, 20):
            journal.add(b"\0entry", index, 1)
            journal.sync()
    assert len([name for name in folder.names() if name.startswith("journal-")]) == 1
    journal.add(b"\0entry", 20, 1)
    journal.sync()

    assert len([name for name in folder.names() if name.startswith("journal-")]) == 2
    journal.close()
    assert Journal(folder, segment_bytes=200).last_index == 20
    folder.close()


def test_file_that_did_not_fit_has_room_only_beside_a_new_segment(tmp_path) -> None:
    with small_disk(tmp_path / "disk", mebibytes=4) as disk, closing(DataDirectory(disk.path)) as folder:
        folder.replace("other", bytes(2 * 2**20))
        with pytest.raises(DiskFull) as raised:
            folder.replace("snapshot", bytes(5 * 2**19))
        assert not folder.has_room(raised.value.size_bytes)

        folder.replace("other", bytes(2**20))
        assert not folder.has_room(raised.value.size_bytes)

        folder.remove("other")
        assert folder.has_room(raised.value.size_bytes)


def test_create_on_a_full_disk_leaves_no_file_behind(tmp_path, monkeypatch) -> None:
    folder = DataDirectory(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("os.pwrite", _no_room)
        with pytest.raises(DiskFull, match="is full"):
            folder.create("journal-0000000007", b"content")

    assert folder.names() == []
    folder.close()


def _no_room(*_: object) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


def _no_room_to_create(*_: object) -> None:
    raise DiskFull("no room")


# A member with its thread


def test_single_member_with_a_full_disk_refuses_requests_then_recovers(tmp_path, monkeypatch) -> None:
    machine, stopped = Items(), []
    member = Member(MemberSettings("n1", tmp_path / "data"), machine, on_stopped=stopped.append)
    member.start()
    try:
        eventually(lambda: member.status().role == "leader", "a leader of one")
        assert outcome_of(lambda answer: member.propose(b"kept", answer)) == Committed(1)
        with monkeypatch.context() as patch:
            patch.setattr("os.pwrite", _no_room)
            in_flight = outcome_of(lambda answer: member.propose(b"perhaps", answer))
            refused = outcome_of(lambda answer: member.propose(b"never", answer))
            read = outcome_of(member.read_index)
            status = member.status()
        eventually(lambda: member.status().role == "leader", "the leader again")

        assert isinstance(in_flight, Unknown)
        assert isinstance(refused, NotApplied)
        assert isinstance(read, NotApplied)
        assert "the disk is full" in refused.reason
        assert "the disk is full" in status.stale
        assert (status.role, status.leader) == ("follower", "")
        assert outcome_of(lambda answer: member.propose(b"after", answer)) == Committed(3)
        assert machine.items == [b"kept", b"perhaps", b"after"]
        assert member.status().stale == ""
        assert not stopped
    finally:
        member.stop()


def test_snapshot_that_hit_a_full_disk_is_retried(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("coordination.log.compaction.RETRY_S", 0.1)
    machine = Items()
    member = Member(MemberSettings("n1", tmp_path / "data", snapshot_entries=20), machine)
    member.start()
    try:
        eventually(lambda: member.status().role == "leader", "a leader of one")
        replace = os.fsync
        with monkeypatch.context() as patch:
            patch.setattr("os.fsync", _no_room)
            for number in range(30):
                outcome_of(lambda answer, number=number: member.propose(b"%d" % number, answer))
            eventually(lambda: "snapshots_without_room" in member.status().counters, "the refused snapshot")
        assert os.fsync is replace
        eventually(lambda: member.status().snapshot_index > 0, "a snapshot")
        assert len(machine.items) == 30
    finally:
        member.stop()


# Real processes on a real small file system


def test_cluster_stays_available_while_one_real_disk_is_full(tmp_path: Path) -> None:
    with small_disk(tmp_path / "n1") as disk:
        cluster = Cluster(tmp_path, heartbeat_timeout_s=0.3, election_timeout_s=0.6)
        try:
            cluster.start()
            cluster.wait_for_leader()
            cluster.write("before")
            eventually(lambda: _leads(cluster, "n1"), "n1 leads", 20.0)

            disk.fill()
            outcomes = [
                cluster.nodes["n1"].ask(op="propose", payload="x" * 200_000 + str(number))["outcome"]
                for number in range(8)
            ]
            eventually(lambda: cluster.leader() not in (None, "n1"), "another leader")
            assert outcomes[-1] == "NotApplied"
            assert "the disk is full" in cluster.status("n1")["stale"]
            assert "before" in cluster.items("n1")
            cluster.kill("n1")
            cluster.start("n1")
            others = cluster.write("meanwhile")

            disk.free()
            eventually(lambda: others in cluster.items("n1"), "n1 caught up", 20.0)
            eventually(lambda: cluster.status("n1")["stale"] == "", "n1 is itself again")
            cluster.write("after")
            cluster.wait_for_agreement()
        finally:
            cluster.close()


def _leads(cluster: Cluster, name: str) -> bool:
    leader = cluster.leader()
    if leader not in (None, name):
        cluster.nodes[leader].ask(op="transfer", to=name)
    return leader == name
