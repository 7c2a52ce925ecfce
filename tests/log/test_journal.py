"""The journal: synced records survive truncation at any byte, and corruption is detected."""

import errno
import itertools
import os
import random
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coordination.log.disk import DataDirectory, DirectoryInUse, DiskFailed, DiskFull
from coordination.log.journal import Journal, JournalDamaged, read_batches
from tests.log.small_disk import small_disk, thin_volume
from tests.log.world import PowerLost, SimDisk, SimFile

type State = tuple[list[tuple[bytes, int, int]], int, str | None]


def new_disk(seed: int = 0) -> SimDisk:
    return SimDisk(random.Random(seed))


def state(journal: Journal) -> State:
    return journal[:], journal.getCurrentTerm(), journal.getVotedForNodeId()


def some_journal(disk: SimDisk) -> list[State]:
    """Write five synced batches into one segment, and return the initial state and the state after each."""
    journal = Journal(disk)
    states = [state(journal)]
    for number in range(5):
        journal.setCurrentTerm(number + 1, f"n{number}")
        for _ in range(3):
            journal.add(
                b"\0" + b"x" * number * 7, (journal.last_index if len(journal) else 0) + 1, number + 1
            )
        if number == 3:
            journal.cut_from(journal.last_index - 3)
        journal.sync()
        states.append(state(journal))
    return states


def segment(disk: SimDisk) -> tuple[str, bytes]:
    (name,) = [name for name in disk.names() if name.startswith("journal-")]
    return name, disk.read(name)


def test_synced_entries_term_and_vote_survive_a_restart() -> None:
    disk = new_disk()

    states = some_journal(disk)

    assert state(Journal(disk)) == states[-1]


def test_unsynced_entries_are_lost_on_power_failure() -> None:
    disk = new_disk()
    states = some_journal(disk)
    journal = Journal(disk)

    journal.add(b"\0late", journal.last_index + 1, 9)
    disk.lose_power()

    assert state(Journal(disk)) == states[-1]


def test_journal_truncated_at_any_byte_recovers_its_complete_batches() -> None:
    original = new_disk()
    states = some_journal(original)
    name, data = segment(original)
    ends = [batch[-1].end for batch in read_batches(data)]
    for length in range(ends[0], len(data) + 1):
        disk = new_disk()
        disk.files[name] = SimFile(disk, data[:length])

        recovered = Journal(disk)

        assert state(recovered) == states[sum(end <= length for end in ends) - 1], length


def test_appending_after_a_torn_tail_continues_from_the_last_complete_batch() -> None:
    disk = new_disk()
    states = some_journal(disk)
    name, data = segment(disk)
    disk.files[name] = SimFile(disk, data[:-5])

    journal = Journal(disk)
    journal.add(b"\0new", journal.last_index + 1, 7)
    journal.sync()

    assert state(Journal(disk))[0] == [*states[-2][0], (b"\0new", states[-2][0][-1][1] + 1, 7)]


def test_bit_flip_before_the_last_batch_is_refused_with_its_offset() -> None:
    original = new_disk()
    some_journal(original)
    name, data = segment(original)
    ends = [batch[-1].end for batch in read_batches(data)]
    for at in range(ends[-2]):
        for bit in range(8):
            disk = new_disk()
            disk.files[name] = SimFile(disk, data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :])

            with pytest.raises(
                JournalDamaged, match=rf"{name} is damaged at byte \d+.*Restore it from a backup"
            ):
                Journal(disk)


def test_bit_flip_in_the_last_batch_is_truncated_like_a_torn_write() -> None:
    original = new_disk()
    states = some_journal(original)
    name, data = segment(original)
    ends = [batch[-1].end for batch in read_batches(data)]
    for at in range(ends[-2], len(data)):
        for bit in range(8):
            disk = new_disk()
            disk.files[name] = SimFile(disk, data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :])

            assert state(Journal(disk)) == states[-2], (at, bit)


def test_reset_segment_truncated_at_any_byte_is_refused() -> None:
    """A reset follows a leader's snapshot.

    Its segment was complete before the older ones were deleted, and holds the vote.
    """
    original = new_disk()
    some_journal(original)
    Journal(original).reset(40, 9)
    name, data = segment(original)
    for length in range(len(data)):
        disk = new_disk()
        disk.files[name] = SimFile(disk, data[:length])

        with pytest.raises(JournalDamaged, match=f"{name} is damaged at byte 0"):
            Journal(disk)


def test_batch_misdirected_over_another_batch_is_refused() -> None:
    original = new_disk()
    some_journal(original)
    name, data = segment(original)
    ends = [0] + [batch[-1].end for batch in read_batches(data)]
    batches = list(itertools.pairwise(ends))
    for place, _ in batches[:-1]:
        for start, end in batches:
            if start == place:
                continue
            disk = new_disk()
            disk.files[name] = SimFile(disk, data[:place] + data[start:end] + data[place + end - start :])

            with pytest.raises(JournalDamaged, match=rf"{name} is damaged at byte \d+"):
                Journal(disk)


def test_journal_with_a_missing_segment_is_refused() -> None:
    disk = new_disk()
    journal = Journal(disk, segment_bytes=200)
    for index in range(1, 30):
        journal.add(b"\0entry", index, 1)
        journal.sync()
    names = [name for name in disk.names() if name.startswith("journal-")]

    del disk.files[names[len(names) // 2]]

    with pytest.raises(
        JournalDamaged, match=r"is missing.*empty one.*backup only if this is the only member"
    ):
        Journal(disk)


def test_compaction_deletes_only_a_prefix_of_the_segments() -> None:
    disk = new_disk()
    journal = Journal(disk, segment_bytes=300)
    for index in range(1, 21):
        journal.add(b"\0first", index, 1)
    journal.sync()
    journal.cut_from(5)  # the next segments end at a lower index than the first one
    for index in range(5, 16):
        journal.add(b"\0other", index, 2)
        journal.sync()

    journal.drop_before(14)

    assert _tail_equal(state(Journal(disk, segment_bytes=300)), state(journal))


def in_segments(disk: SimDisk) -> Journal:
    """Return a journal with entries 1 to 12 in three segments, and a fourth segment that was just started."""
    journal = Journal(disk, segment_bytes=300)
    for index in range(1, 13):
        journal.add(b"\0entry", index, 1)
        if index % 2 == 0:
            journal.sync()
    assert len(disk.names()) == 4
    return journal


def test_torn_start_of_a_new_segment_loses_no_entries() -> None:
    disk = new_disk()
    expected = state(in_segments(disk))
    name = disk.names()[-1]
    disk.files[name] = SimFile(disk, disk.read(name)[:-1])

    journal = Journal(disk)
    journal.add(b"\0new", 13, 1)
    journal.sync()

    assert Journal(disk)[:] == [*expected[0], (b"\0new", 13, 1)]


def test_journal_torn_during_its_very_first_write_starts_afresh() -> None:
    disk = new_disk()
    Journal(disk)
    name, data = segment(disk)
    disk.files[name] = SimFile(disk, data[:-1])

    states = some_journal(disk)

    assert state(Journal(disk)) == states[-1]


def test_torn_segment_is_refused_once_the_next_segment_exists() -> None:
    disk = new_disk()
    in_segments(disk)
    full, begun = disk.names()[-2:]
    disk.files[full] = SimFile(disk, disk.read(full)[:-1])
    disk.files[begun] = SimFile(disk, b"")

    with pytest.raises(JournalDamaged, match="bytes that were synced have changed"):
        Journal(disk)


def test_segment_cleanly_missing_its_last_batch_is_refused() -> None:
    disk = new_disk()
    in_segments(disk)
    name = disk.names()[-2]
    *_, kept, _ = read_batches(disk.read(name))
    disk.files[name] = SimFile(disk, disk.read(name)[: kept[-1].end])

    with pytest.raises(JournalDamaged, match="bytes that were synced have changed"):
        Journal(disk)


@pytest.mark.parametrize("index", range(1, 13))
def test_compaction_after_a_restart_keeps_all_entries_after_the_snapshot(index: int) -> None:
    disk = new_disk()
    entries = in_segments(disk)[:]

    Journal(disk).drop_before(index)

    recovered = Journal(disk)
    assert recovered.term_at(index) == 1
    assert recovered.entries_from(index + 1, 1000) == entries[index:]


def test_recovery_replays_a_truncation_that_reaches_into_a_deleted_segment() -> None:
    disk = new_disk()
    journal = in_segments(disk)
    journal.add(b"\0entry", 13, 1)
    journal.cut_from(11)
    for index in range(11, 15):
        journal.add(b"\0other", index, 2)
    journal.sync()

    journal.drop_before(13)

    assert _tail_equal(state(Journal(disk)), state(journal))


def test_reset_survives_power_loss_before_old_segments_are_deleted() -> None:
    disk = new_disk()
    journal = in_segments(disk)
    disk.crash_in = 2

    with pytest.raises(PowerLost):
        journal.reset(40, 9)

    assert len(disk.names()) == 5
    assert [entry[1:] for entry in Journal(disk)] == [(40, 9)]


def test_reset_discards_unsynced_records() -> None:
    disk = new_disk()
    journal = in_segments(disk)
    journal.add(b"\0late", 13, 1)

    journal.reset(40, 9)
    journal.sync()

    assert state(Journal(disk)) == state(journal)


def test_gap_in_entry_indexes_is_refused() -> None:
    disk = new_disk()
    journal = in_segments(disk)
    journal.add(b"\0entry", 14, 1)
    journal.sync()

    with pytest.raises(JournalDamaged, match="entry 14 follows 12"):
        Journal(disk)


@pytest.mark.parametrize(("max_bytes", "indexes"), [(1, [3]), (12, [3, 4]), (13, [3, 4, 5])])
def test_entries_from_stops_once_max_bytes_is_reached(max_bytes: int, indexes: list[int]) -> None:
    """Otherwise all entries that a member lacks would go in one frame, which may exceed the link's limit."""
    taken = in_segments(new_disk()).entries_from(3, max_bytes)

    assert [index for _, index, _ in taken] == indexes


class _Step:
    """The operations of the property test below. Each changes the journal and makes no claim about durability."""

    @staticmethod
    def add(journal: Journal, amount: int) -> None:
        for _ in range(amount):
            journal.add(
                b"\0" + b"p" * amount * 11,
                journal.last_index + 1,
                max(journal.last_term, journal.getCurrentTerm()),
            )

    @staticmethod
    def vote(journal: Journal, amount: int) -> None:
        journal.setCurrentTerm(journal.getCurrentTerm() + amount, f"n{amount}" if amount % 2 else None)

    @staticmethod
    def cut(journal: Journal, amount: int) -> None:
        if journal.last_index - amount > journal.first_index:
            journal.cut_from(journal.last_index - amount)

    @staticmethod
    def drop(journal: Journal, amount: int) -> None:
        journal.drop_before(journal.first_index + amount)

    @staticmethod
    def reset(journal: Journal, amount: int) -> None:
        last = journal.last_index
        keep = journal[-1:] if amount % 2 and last else []
        journal.reset(last - 1 if keep else last + amount, journal.last_term, keep)


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["add", "add", "vote", "cut", "sync", "sync", "drop", "reset"]), st.integers(1, 5)
    ),
    max_size=25,
)


@settings(max_examples=150)
@given(steps=STEPS, crash_in=st.integers(1, 30), seed=st.integers(0, 10**6))
@example(steps=[("reset", 2)], crash_in=1, seed=122216)  # the reset is durable but has not returned
@example(steps=[("reset", 1), ("add", 1), ("cut", 1), ("reset", 1)], crash_in=30, seed=0)  # down to entry 0
def test_power_loss_at_any_point_recovers_the_last_synced_or_attempted_state(
    steps: list[tuple[str, int]], crash_in: int, seed: int
) -> None:
    disk = new_disk(seed)
    journal, undisturbed = Journal(disk, segment_bytes=400), Journal(new_disk(seed))
    for one in (journal, undisturbed):
        one.add(b"\x01", 1, 0)
        one.sync()
    synced = state(journal)
    disk.crash_in = crash_in
    try:
        for kind, amount in steps:
            if kind in ("sync", "drop", "reset"):
                journal.sync()
                synced = state(journal)
            if kind != "sync":
                for one in (undisturbed, journal):
                    getattr(_Step, kind)(one, amount)
            if kind in ("drop", "reset"):  # these are durable when they return
                synced = state(journal)
    except PowerLost:
        pass
    attempted = state(undisturbed)
    disk.crash_in = None
    disk.lose_power()

    recovered = Journal(disk, segment_bytes=400)

    assert _tail_equal(state(recovered), synced) or _tail_equal(state(recovered), attempted)
    recovered.add(b"\0after", recovered.last_index + 1, 99)
    recovered.sync()
    assert state(Journal(disk, segment_bytes=400))[0][-1][0] == b"\0after"


def _tail_equal(found: State, expected: State) -> bool:
    """Compare two states, ignoring older entries that a restart may find again and the base entry's command."""
    places = [(index, term) for _, index, term in expected[0]]
    tail = found[0][-len(expected[0]) :]
    return (
        found[1:] == expected[1:] and [(i, t) for _, i, t in tail] == places and tail[1:] == expected[0][1:]
    )


def test_data_directory_cannot_be_opened_twice(tmp_path) -> None:
    folder = DataDirectory(tmp_path)

    with pytest.raises(DirectoryInUse, match="in use by another process"):
        DataDirectory(tmp_path)

    folder.close()
    DataDirectory(tmp_path).close()


def test_journal_on_a_real_disk_survives_segment_rollover_and_reopening(tmp_path) -> None:
    folder = DataDirectory(tmp_path)
    journal = Journal(folder, segment_bytes=2000)
    for index in range(1, 200):
        journal.add(b"\0entry %d" % index, index, 1)
        journal.sync()
    journal.drop_before(150)
    expected = state(journal)
    journal.close()
    folder.close()

    folder = DataDirectory(tmp_path)
    reopened = Journal(folder, segment_bytes=2000)

    assert _tail_equal(state(reopened), expected)
    assert len([name for name in folder.names() if name.startswith("journal-")]) < 10
    reopened.close()
    folder.close()


def test_full_disk_raises_disk_full_and_keeps_synced_entries(tmp_path, monkeypatch) -> None:
    folder = DataDirectory(tmp_path)
    journal = Journal(folder)
    journal.add(b"\0kept", 1, 1)
    journal.sync()

    def no_room(*_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    journal.add(b"\0lost", 2, 1)
    with monkeypatch.context() as patch:
        patch.setattr("os.pwrite", no_room)
        with pytest.raises(DiskFull, match="free some space"):
            journal.sync()
    journal.close()
    folder.close()

    folder = DataDirectory(tmp_path)
    assert Journal(folder)[:] == [(b"\0kept", 1, 1)]
    folder.close()


def test_files_are_private_even_in_a_directory_that_is_not(tmp_path) -> None:
    with closing(DataDirectory(tmp_path)) as folder:
        folder.create("segment", b"entries").close()
        folder.replace("snapshot", b"state")

    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        pytest.param(lambda folder: folder.create("new", b"x").close(), ["new", "data"], id="create"),
        pytest.param(lambda folder: folder.replace("old", b"x"), ["old.new", "data"], id="replace"),
        pytest.param(lambda folder: folder.append("old", 1).close(), ["old"], id="append"),
        pytest.param(lambda folder: folder.remove("old"), ["data"], id="remove"),
    ],
)
def test_real_directory_syncs_the_file_and_then_the_changed_names(
    tmp_path, monkeypatch, operation, expected
) -> None:
    """The simulated disk takes these operations to be durable, and `kill -9` cannot show that they are not."""
    synced = []

    def note(descriptor: int) -> None:
        synced.append(Path(f"/proc/self/fd/{descriptor}").readlink().name)

    with closing(DataDirectory(tmp_path / "data")) as folder:
        folder.replace("old", b"content")
        monkeypatch.setattr(os, "fsync", note)
        monkeypatch.setattr(os, "fdatasync", note)

        operation(folder)

    assert synced == expected


def test_failed_fsync_raises_disk_failed(tmp_path, monkeypatch) -> None:
    folder = DataDirectory(tmp_path)
    journal = Journal(folder)
    journal.add(b"\0entry", 1, 1)

    def broken(*_: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr("os.fdatasync", broken)
        with pytest.raises(DiskFailed, match="check the disk, then restart the node"):
            journal.sync()
    folder.close()


def test_restart_after_a_failed_fsync_does_not_recover_the_batch_from_the_page_cache(tmp_path) -> None:
    """The kernel keeps the pages that it could not write, and a later sync succeeds without them."""
    data_dir = tmp_path / "volume" / "data"
    with small_disk(tmp_path / "pool") as pool, thin_volume(data_dir.parent, pool):
        with closing(DataDirectory(data_dir)) as folder, closing(Journal(folder)) as journal:
            journal.add(b"\0kept", 1, 1)
            journal.sync()
            pool.fill()
            # Larger than one request to the device. The first begins in a block that exists, and some kernels'
            # loop devices report such a partial write as a success.
            journal.add(b"\0never on the disk" * 300_000, 2, 1)
            with pytest.raises(DiskFailed):
                journal.sync()
        pool.free()

        with closing(DataDirectory(data_dir)) as folder, closing(Journal(folder)) as journal:
            assert journal.last_index == 1


@pytest.mark.parametrize(
    ("call", "operation"),
    [
        ("pathlib.Path.iterdir", lambda folder: folder.names()),
        ("pathlib.Path.read_bytes", lambda folder: folder.read("file")),
        ("os.ftruncate", lambda folder: folder.append("file", 0)),
        ("pathlib.Path.unlink", lambda folder: folder.remove("file")),
        ("os.open", lambda folder: folder.remove("file")),
    ],
)
def test_error_in_any_operation_on_the_folder_raises_disk_failed(
    tmp_path, monkeypatch, call, operation
) -> None:
    folder = DataDirectory(tmp_path)
    folder.replace("file", b"content")

    def broken(*_: object, **_named: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(call, broken)
        with pytest.raises(DiskFailed, match="check the disk, then restart the node"):
            operation(folder)
    folder.close()


def test_backup_copy_of_a_segment_is_ignored_and_left_in_place() -> None:
    disk = new_disk()
    states = some_journal(disk)
    name, data = segment(disk)
    disk.files[f"{name}.bak"] = SimFile(disk, data)

    assert state(Journal(disk)) == states[-1]
    assert disk.read(f"{name}.bak") == data
