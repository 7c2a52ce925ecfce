"""Backup of a cluster's state, its return into empty data directories, and a look into a journal.

A backup is the machine's whole state with a checksum. It is restored into every member's empty directory, so
that all begin as one new cluster; its id follows from the backup and the name of the restore, so they recognise one another.
"""

import hashlib
import os
import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from coordination.log import identity, members, snapshot
from coordination.log.disk import Folder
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
"""What an empty data directory may have: from whoever had it open, and as the top of a file system."""


class BackupDamaged(Exception):
    """The file is not a whole backup; the message says what is wrong."""


class NotEmpty(Exception):
    """The data directory holds something already; nothing was written."""


def packed(state: bytes) -> bytes:
    """The content of a backup file."""
    return MAGIC + hashlib.sha256(state).digest() + state


def save(backup: bytes, path: Path) -> None:
    """Make a new file that is on the disk and whole, or none. Raises OSError, also where there is one."""
    path.touch(mode=0o600, exist_ok=False)  # it holds the tokens of all leases and claims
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
    """The state in a backup. Raises BackupDamaged."""
    head = len(MAGIC) + DIGEST_BYTES
    if backup[: len(MAGIC)] != MAGIC:
        raise BackupDamaged("this is no backup of a cluster")
    state = backup[head:]
    if hashlib.sha256(state).digest() != backup[len(MAGIC) : head]:
        raise BackupDamaged("its checksum does not fit: the file was changed or cut")
    try:
        decode_snapshot(state)
    except Undecodable as error:
        raise BackupDamaged(f"its state is not of this version: {error}") from error
    return state


def restore(backup: bytes, data_dir: Path, node_id: str, name: str = "") -> Snapshot:
    """Make an empty data directory that of a member of the restored cluster; what it holds now.

    Members of restores with different names refuse one another. Raises BackupDamaged, NotEmpty, and what the disk
    raises: then the directory is empty again.
    """
    state = unpacked(backup)
    if data_dir.exists() and any(path.name not in NO_DATA for path in data_dir.iterdir()):
        raise NotEmpty(f"{data_dir} is not empty")
    # In the new log no term has begun: terms are counted anew, and the first leader lifts the revision before any command.
    restored = msgspec.structs.replace(decode_snapshot(state), term=0)
    state = encode_snapshot(restored)
    cluster_id = hashlib.sha256(b"restored\0" + backup + name.encode()).hexdigest()[: 2 * identity.ID_BYTES]
    disk = Folder(data_dir)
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
    return restored


_KINDS = {ENTRY: "entry", CUT: "cut", VOTE: "vote", RESET: "reset", SEGMENT: "segment"}
TORN, DAMAGED, MISSING = "torn", "damaged", "missing"
READS_MAX = 5
"""Of the segment that a running node writes to."""


@dataclass(frozen=True, slots=True)
class JournalLine:
    """One record of a journal, as far as a person wants to know it; or, with a `note`, what is wrong there.

    `torn`: a batch that was never whole, which a start cuts off. `damaged` and `missing`: a start is refused.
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
    """The records of a journal in order, read without changing anything; the node may be running."""
    segments = _segments(data_dir)
    numbers = list(segments)
    batch, is_told = 0, False  # whether what is wrong before the next batch was said already
    for position, number in enumerate(numbers):
        if position and number != numbers[position - 1] + 1:
            is_told = True
            name = segment_name(numbers[position - 1] + 1)
            yield JournalLine(name, 0, MISSING, note=f"the file is not there. {WHAT_TO_DO}")
        name, at = segment_name(number), 0
        data = segments[number]
        for records in read_batches(data):
            is_elsewhere = not is_told and not follows(records, batch)
            if is_elsewhere:
                yield JournalLine(name, at, DAMAGED, note="synced bytes have changed: this belongs elsewhere")
            for record in records:
                if record.kind in _KINDS:
                    yield _line(name, record)
            at, batch, is_told = records[-1].end, records[0].batch, is_elsewhere
        if not at and not position and number > 1:
            wrong = [JournalLine(name, 0, DAMAGED, note="synced bytes have changed: the journal began here")]
        else:
            wrong = list(_what_is_wrong(name, data, at, batch, is_last=position == len(numbers) - 1))
        yield from wrong
        is_told |= bool(wrong)


def _segments(data_dir: Path) -> dict[int, bytes]:
    """The content of each segment by its number, oldest first: all at once, for printing them takes long."""
    numbers = segment_numbers(path.name for path in data_dir.glob("*"))
    segments: dict[int, bytes] = {}
    for number in numbers:
        path = data_dir / segment_name(number)
        try:
            segments[number] = _read_growing(path) if number == numbers[-1] else path.read_bytes()
        except FileNotFoundError:
            segments.clear()  # The node has just forgotten it, and all before it.
    return segments


def _read_growing(path: Path) -> bytes:
    """A read that the writer overtakes finds reserved room with records behind it. Only real damage is found again."""
    for _ in range(READS_MAX):
        data = path.read_bytes()
        whole = max((records[-1].end for records in read_batches(data)), default=0)
        if not data[whole:].strip(b"\0"):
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


def _what_is_wrong(name: str, data: bytes, at: int, batch: int, *, is_last: bool) -> Iterator[JournalLine]:
    """What follows the last whole batch of a segment, if it is not only the room reserved for more."""
    behind = later_record(data, at, batch)
    if behind is not None:
        yield JournalLine(
            name, at, DAMAGED, note=f"synced bytes have changed: whole records follow at {behind}"
        )
    elif rest := len(data[at:].rstrip(b"\0")):
        if is_last:
            yield JournalLine(
                name, at, TORN, body_bytes=rest, note="never whole, never answered for: will be cut"
            )
        else:
            yield JournalLine(
                name, at, DAMAGED, body_bytes=rest, note="synced bytes have changed: a segment follows"
            )


def _names(body: bytes) -> tuple[str, ...]:
    """The names of the commands in an entry; the log's own entries have none of ours."""
    if body[:1] == NO_OP:
        return ("no-op",)
    if body[:1] == members.KIND:
        return ("members",)
    try:
        *_, commands = decode_commands(body[1:])
    except Undecodable:
        return ("undecodable",)
    return tuple(type(command).__name__ for command in commands)
