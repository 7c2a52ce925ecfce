"""Backup and restore of a cluster's state, and inspection of a journal.

A backup is the whole encoded state with a checksum. It is restored into the empty data directory of every
member, which creates a new cluster. The cluster id is derived from the backup, the name of the restore and
the list of members, so the members recognise each other.
"""

import hashlib
import os
import secrets
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from coordination.log import identity, members, snapshot
from coordination.log.disk import DataDirectory
from coordination.log.journal import (
    CUT,
    ENTRY,
    NO_OP,
    OVERHEAD_BYTES,
    RESET,
    SEGMENT,
    VOTE,
    WHAT_TO_DO,
    Journal,
    Record,
    follows,
    later_record,
    read_batches,
    segment_name,
    segment_numbers,
)
from coordination.log.snapshot import BASE_INDEX, BASE_TERM
from coordination.machine.codec import Undecodable, decode_commands, decode_snapshot, encode_snapshot
from coordination.machine.state import Snapshot

MAGIC = b"GAIABACKUP1\n"
DIGEST_BYTES = 32
NO_DATA = frozenset({"lock", "lost+found"})
"""Names allowed in an "empty" data directory: our own lock file, and `lost+found` if it is a mount point."""


class BackupDamaged(Exception):
    """The file is not an intact backup. The message says what is wrong."""


class NotEmpty(Exception):
    """The data directory is not empty, so nothing was written."""


def packed(state: bytes) -> bytes:
    """Return the content of a backup file for an encoded state."""
    return MAGIC + hashlib.sha256(state).digest() + state


def save(backup: bytes, path: Path) -> None:
    """Write `backup` to a new file and sync it.

    Raises OSError if the file exists, which is left untouched, or if writing fails, which leaves no file.
    """
    path.touch(mode=0o600, exist_ok=False)  # private, as it holds the tokens of all leases and claims
    try:
        path.write_bytes(backup)
        for written in (path, path.parent):
            descriptor = os.open(written, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
    except BaseException:
        path.unlink()
        raise


def unpacked(backup: bytes) -> bytes:
    """Return the encoded state in a backup. Raises BackupDamaged."""
    head = len(MAGIC) + DIGEST_BYTES
    if backup[: len(MAGIC)] != MAGIC:
        raise BackupDamaged("this file is not a cluster backup")
    state = backup[head:]
    if hashlib.sha256(state).digest() != backup[len(MAGIC) : head]:
        raise BackupDamaged("the backup's checksum does not match: the file was changed or truncated")
    try:
        decode_snapshot(state)
    except Undecodable as error:
        raise BackupDamaged(f"this version of GAIA cannot read the backup's state: {error}") from error
    return state


def restore(
    backup: bytes, data_dir: Path, node_id: str, name: str = "", member_ids: Iterable[str] = ()
) -> tuple[Snapshot, str]:
    """Initialise an empty data directory from `backup`. Return the restored state and the new cluster's id.

    Members restored with a different `name` or different `member_ids` reject each other. BackupDamaged and
    NotEmpty are raised before anything is written. After a disk error the directory is emptied again.
    """
    state = unpacked(backup)
    if data_dir.exists() and any(path.name not in NO_DATA for path in data_dir.iterdir()):
        raise NotEmpty(f"{data_dir} is not empty")
    # Term 0 marks the state as not begun. The new log counts terms from the start, and its first leader
    # raises the revision before it accepts any command.
    restored = msgspec.structs.replace(decode_snapshot(state), term=0)
    state = encode_snapshot(restored)
    label = "\0".join([name, *sorted(member_ids)]).encode()
    cluster_id = hashlib.sha256(b"restored\0" + backup + label).hexdigest()[: 2 * identity.ID_BYTES]
    disk = DataDirectory(data_dir)
    try:
        content = snapshot.encode(snapshot.Snapshot(BASE_INDEX, BASE_TERM, state), bytes.fromhex(cluster_id))
        snapshot.Snapshots(disk, bytes.fromhex(cluster_id), retain=1).store(BASE_INDEX, BASE_TERM, content)
        journal = Journal(disk)
        journal.reset(BASE_INDEX, BASE_TERM)
        journal.setCurrentTerm(BASE_TERM, None)
        journal.sync()
        journal.close()
        instance = secrets.token_hex(identity.ID_BYTES)
        identity.store(disk, identity.Identity(node_id, instance, cluster_id, identity.MEMBER))
    except BaseException:
        disk.remove(*disk.names())
        raise
    finally:
        disk.close()
    return restored, cluster_id


_KINDS = {ENTRY: "entry", CUT: "cut", VOTE: "vote", RESET: "reset", SEGMENT: "segment"}
TORN, DAMAGED, MISSING = "torn", "damaged", "missing"
READS_MAX = 5
"""The most reads of the last segment, which a running node may be writing to."""


@dataclass(frozen=True, slots=True)
class JournalLine:
    """One line of a journal listing: a summary of a record, or a problem described in `note`.

    The kind `torn` is an incomplete batch, which the next start truncates. With `damaged` or `missing`, the
    node refuses to start.
    """

    segment: str
    offset: int
    kind: str
    index: int = 0
    term: int = 0
    body_bytes: int = 0
    commands: tuple[str, ...] = ()
    note: str = ""


def inspected(data_dir: Path) -> Iterator[JournalLine]:
    """Yield a journal's records and problems in order. This changes nothing, so the node may be running."""
    segments = _segments(data_dir)
    numbers = list(segments)
    batch, is_reported = 0, False  # Whether a break before the next batch has already been reported.
    for position, number in enumerate(numbers):
        if position and number != numbers[position - 1] + 1:
            is_reported = True
            name = segment_name(numbers[position - 1] + 1)
            yield JournalLine(name, 0, MISSING, note=f"the file is not there. {WHAT_TO_DO}")
        name, at = segment_name(number), 0
        data = segments[number]
        for records in read_batches(data):
            is_out_of_sequence = not is_reported and not follows(records, batch)
            if is_out_of_sequence:
                yield JournalLine(
                    name, at, DAMAGED, note="synced bytes have changed: this batch is out of sequence"
                )
            for record in records:
                if record.kind in _KINDS:
                    yield _line(name, record)
            at, batch, is_reported = records[-1].end, records[0].batch, is_out_of_sequence
        if not at and not position and number > 1:
            problems = [
                JournalLine(
                    name, 0, DAMAGED, note="synced bytes have changed: the oldest segment has no intact batch"
                )
            ]
        else:
            problems = list(_tail_problems(name, data, at, batch, is_last=position == len(numbers) - 1))
        yield from problems
        is_reported |= bool(problems)


def _segments(data_dir: Path) -> dict[int, bytes]:
    """Return the content of each segment by number, oldest first.

    All are read up front, because a running node may delete some during the slow printing.
    """
    numbers = segment_numbers(path.name for path in data_dir.glob("*"))
    segments: dict[int, bytes] = {}
    for number in numbers:
        path = data_dir / segment_name(number)
        try:
            segments[number] = _read_growing(path) if number == numbers[-1] else path.read_bytes()
        except FileNotFoundError:
            segments.clear()  # the node has just compacted away this segment and all earlier ones
    return segments


def _read_growing(path: Path) -> bytes:
    """Read a segment that may be growing, and read it again if its tail looks damaged.

    A read that races with the writer can see preallocated zeros followed by records. Only real damage
    persists.
    """
    for _ in range(READS_MAX):
        data = path.read_bytes()
        intact_bytes = max((records[-1].end for records in read_batches(data)), default=0)
        if not data[intact_bytes:].strip(b"\0"):
            break
    return data


def _line(name: str, record: Record) -> JournalLine:
    return JournalLine(
        name,
        record.end - OVERHEAD_BYTES - len(record.body),
        _KINDS[record.kind],
        record.index,
        record.term,
        len(record.body),
        _names(record.body) if record.kind == ENTRY else (),
    )


def _tail_problems(name: str, data: bytes, at: int, batch: int, *, is_last: bool) -> Iterator[JournalLine]:
    """Yield a problem if anything but preallocated zeros follows a segment's last complete batch."""
    later_offset = later_record(data, at, batch)
    if later_offset is not None:
        yield JournalLine(
            name, at, DAMAGED, note=f"synced bytes have changed: intact records follow at byte {later_offset}"
        )
    elif rest := len(data[at:].rstrip(b"\0")):
        if is_last:
            yield JournalLine(
                name,
                at,
                TORN,
                body_bytes=rest,
                note="incomplete write, never acknowledged: the next start truncates it",
            )
        else:
            yield JournalLine(
                name,
                at,
                DAMAGED,
                body_bytes=rest,
                note="synced bytes have changed: incomplete batch before the next segment",
            )


def _names(body: bytes) -> tuple[str, ...]:
    """Return the names of the commands in an entry, or a label for the log's internal entries."""
    if body[:1] == NO_OP:
        return ("no-op",)
    if body[:1] == members.KIND:
        return ("members",)
    try:
        *_, commands = decode_commands(body[1:])
    except Undecodable:
        return ("undecodable",)
    return tuple(type(command).__name__ for command in commands)
