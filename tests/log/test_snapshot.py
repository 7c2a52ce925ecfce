"""Snapshot files: the round trip, detection of corruption, and fallback to the previous snapshot."""

import itertools
import random
import sys
from collections.abc import Callable
from pathlib import Path
from types import FrameType

import google_crc32c
import pytest

from coordination.log.contract import MemberSettings
from coordination.log.disk import DataDirectory
from coordination.log.journal import JournalDamaged
from coordination.log.replica import Replica
from coordination.log.snapshot import (
    CHECKSUM,
    HEADER,
    IncomingSnapshot,
    Snapshot,
    SnapshotDamaged,
    Snapshots,
    decode,
    encode,
    file_name,
)
from tests.log.machines import Items
from tests.log.world import SimDisk, SimFile

CLUSTER = bytes(range(16))


def new_disk() -> SimDisk:
    return SimDisk(random.Random(0))


def test_snapshot_survives_encode_and_decode() -> None:
    original = Snapshot(17, 3, b"state " * 1000)

    assert decode(encode(original, CLUSTER), CLUSTER) == original


def test_snapshot_of_an_empty_state_survives_encode_and_decode() -> None:
    assert decode(encode(Snapshot(1, 1, b""), CLUSTER), CLUSTER) == Snapshot(1, 1, b"")


def test_snapshot_with_any_changed_byte_is_refused() -> None:
    data = encode(Snapshot(17, 3, b"state"), CLUSTER)
    for at in range(len(data)):
        with pytest.raises(SnapshotDamaged):
            decode(data[:at] + bytes([data[at] ^ 0x40]) + data[at + 1 :], CLUSTER)


@pytest.mark.parametrize("declared", [0, 999, 1001])
def test_snapshot_with_a_valid_checksum_but_a_wrong_size_in_its_header_is_refused(declared: int) -> None:
    data = encode(Snapshot(17, 3, bytes(1000)), CLUSTER)
    *start, _, packed_bytes = HEADER.unpack_from(data)
    forged = HEADER.pack(*start, declared, packed_bytes) + data[HEADER.size : -CHECKSUM.size]

    with pytest.raises(SnapshotDamaged, match="header declares"):
        decode(forged + CHECKSUM.pack(google_crc32c.value(forged)), CLUSTER)


def test_truncated_or_extended_snapshot_is_refused() -> None:
    data = encode(Snapshot(17, 3, b"state"), CLUSTER)
    for wrong in [data[:length] for length in range(len(data))] + [data + b"\0"]:
        with pytest.raises(SnapshotDamaged):
            decode(wrong, CLUSTER)


def test_snapshot_from_another_cluster_is_refused() -> None:
    with pytest.raises(SnapshotDamaged, match="belongs to cluster"):
        decode(encode(Snapshot(17, 3, b"state"), CLUSTER), bytes(16))


def test_snapshot_of_another_format_version_is_refused(monkeypatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("coordination.log.snapshot.VERSION", 2)
        data = encode(Snapshot(17, 3, b"state"), CLUSTER)

    with pytest.raises(SnapshotDamaged, match="expected format"):
        decode(data, CLUSTER)


def test_store_retains_only_the_newest_snapshots() -> None:
    disk = new_disk()
    snapshots = Snapshots(disk, CLUSTER, retain=2)

    for index in (10, 20, 30):
        snapshots.store(index, 1, encode(Snapshot(index, 1, b"%d" % index), CLUSTER))

    assert snapshots.positions() == [(20, 1), (30, 1)]


def test_new_snapshot_is_retained_despite_a_damaged_one_with_a_later_index() -> None:
    disk = new_disk()
    snapshots = Snapshots(disk, CLUSTER, retain=1)
    snapshots.store(20, 1, b"damage")

    snapshots.store(10, 1, encode(Snapshot(10, 1, b"10"), CLUSTER))

    assert snapshots.newest() == Snapshot(10, 1, b"10")


def test_damaged_newest_snapshot_falls_back_to_the_previous_one() -> None:
    disk = new_disk()
    snapshots = Snapshots(disk, CLUSTER, retain=2)
    for index in (10, 20):
        snapshots.store(index, 1, encode(Snapshot(index, 1, b"%d" % index), CLUSTER))

    disk.files[file_name(20, 1)].durable = b"damage"

    assert snapshots.newest() == Snapshot(10, 1, b"10")


def test_damaged_snapshots_do_not_count_towards_retention() -> None:
    disk = new_disk()
    snapshots = Snapshots(disk, CLUSTER, retain=2)
    whole = Snapshot(10, 1, b"10")
    snapshots.store(10, 1, encode(whole, CLUSTER))
    for index in (20, 30):
        snapshots.store(index, 1, encode(Snapshot(index, 1, b"later"), CLUSTER))
        disk.files[file_name(index, 1)].durable = b"damage"

        assert snapshots.newest() == whole


def test_half_written_snapshot_file_is_deleted_at_startup(tmp_path) -> None:
    (tmp_path / (file_name(30, 1) + ".new")).write_bytes(b"half of it")

    folder = DataDirectory(tmp_path)

    assert Snapshots(folder, CLUSTER, retain=2).newest() is None
    assert folder.names() == []
    folder.close()


class _Silent:
    def send(self, peer: str, frame: bytes) -> bool:
        return False

    def backlog(self, peer: str) -> int:
        return 0

    def drop(self, peer: str, reason: str) -> None:
        pass


def lone(disk: SimDisk) -> tuple[Replica, Items]:
    """Start a cluster of one on this disk, and step it until it leads and has applied its log."""
    machine = Items()
    settings = MemberSettings("n1", Path("/nowhere"), snapshot_entries=10, segment_bytes=300)
    replica = Replica(settings, disk, _Silent(), machine, lambda *_: None)
    for _ in range(4):
        replica.step()
    return replica, machine


def filled() -> tuple[SimDisk, list[bytes]]:
    disk = new_disk()
    replica, machine = lone(disk)
    for number in range(45):
        replica._applyCommand(b"item-%d" % number, None, 0)
        replica.step()
    for _ in range(3):
        replica.step()
    return disk, machine.items


def test_member_recovers_from_an_older_snapshot_if_the_newest_is_damaged() -> None:
    disk, expected = filled()
    newest = max(name for name in disk.names() if name.startswith("snapshot-"))

    disk.files[newest] = SimFile(disk, disk.read(newest)[:-3] + b"???")

    assert lone(disk)[1].items == expected


def test_member_refuses_to_start_if_no_intact_snapshot_reaches_its_journal() -> None:
    disk, _ = filled()
    for name in [name for name in disk.names() if name.startswith("snapshot-")]:
        disk.files[name] = SimFile(disk, b"damage")

    with pytest.raises(JournalDamaged, match="entries between are missing"):
        lone(disk)


def interrupted(work: Callable[[], object], by: Callable[[], object], at: int) -> bool:
    """Run `work`, and interrupt it with `by` at step `at` as another thread might.

    Return False if it has fewer steps.
    """
    steps = itertools.count()

    def step(frame: FrameType, _event: str, _argument: object) -> None:
        if frame.f_globals["__name__"].startswith("coordination.log.") and next(steps) == at:
            by()

    sys.setprofile(step)
    try:
        work()
    finally:
        sys.setprofile(None)
    return next(steps) > at


@pytest.mark.parametrize("retain", [1, 2])
@pytest.mark.parametrize(
    ("work", "by"), [("take", "install"), ("install", "take"), ("take", "send"), ("send", "take")]
)
def test_taking_a_snapshot_may_interleave_with_installing_or_sending_one(
    tmp_path: Path, work: str, by: str, retain: int
) -> None:
    def play(at: int) -> bool:
        folder = DataDirectory(tmp_path / str(at))
        snapshots = Snapshots(folder, CLUSTER, retain)

        def store(index: int) -> None:
            snapshots.store(index, 1, encode(Snapshot(index, 1, b"state"), CLUSTER))

        acts: dict[str, Callable[[], object]] = {
            "take": lambda: store(20),
            "install": lambda: store(30),
            "send": snapshots.newest_bytes,
        }
        store(10)
        have_met = interrupted(acts[work], acts[by], at)
        if have_met:
            assert snapshots.newest() == Snapshot(30 if "install" in (work, by) else 20, 1, b"state")
        folder.close()
        return have_met

    assert len(list(itertools.takewhile(play, range(1000)))) in range(10, 1000)


def test_backup_copies_of_snapshots_are_neither_read_nor_removed() -> None:
    disk, expected = filled()
    copies = {f"{name}.bak": SimFile(disk, disk.read(name)) for name in disk.names() if "snapshot" in name}
    disk.files.update(copies)

    assert lone(disk)[1].items == expected
    assert set(copies) <= set(disk.names())


def test_out_of_order_chunk_is_ignored() -> None:
    incoming = IncomingSnapshot()

    incoming.add((7, 1), 6, 0, b"abc")
    is_admitted = incoming.add((7, 1), 6, 4, b"ef")

    assert not is_admitted
    assert bytes(incoming.data) == b"abc"
    assert incoming.add((7, 1), 6, 3, b"def")


def test_chunk_beyond_the_announced_size_is_ignored() -> None:
    incoming = IncomingSnapshot()

    incoming.add((7, 1), 6, 0, b"abcdefgh")

    assert not incoming.data


@pytest.mark.parametrize(("position", "total"), [((9, 1), 4), ((9, 1), 6), ((7, 1), 4)])
def test_chunk_of_another_snapshot_restarts_the_transfer(position: tuple[int, int], total: int) -> None:
    incoming = IncomingSnapshot()
    incoming.add((7, 1), 6, 0, b"abc")

    incoming.add(position, total, 0, b"wx")

    assert bytes(incoming.data) == b"wx"
