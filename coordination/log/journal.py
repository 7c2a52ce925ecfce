"""The write-ahead journal: log entries, truncations and votes in one append-only sequence of records.

The journal is split into segment files. Each record has this layout, and the CRC covers everything after it:

    magic, body length, CRC-32C, batch number, kind, index, term, body

Writes only fill a buffer. `sync` closes the batch with an END record, writes it in one call and syncs once.
Recovery replays complete batches. Anything after the last END was never acknowledged, and is truncated. A
damaged record followed by an intact record of a later batch means that synced bytes have changed, and
recovery fails rather than guess.

Each new segment starts with the current vote and with the index and term of the preceding entry, so older
segments can simply be deleted. A segment that starts with RESET supersedes everything before it. That is how
a snapshot from the leader replaces the log atomically.
"""

import contextlib
import re
import struct
from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import NamedTuple, overload

import google_crc32c
from pysyncobj.journal import Journal as JournalInterface

from coordination.log.disk import AppendOnlyFile, Disk, DiskFull

type Entry = tuple[bytes, int, int]
"""A log entry as pysyncobj represents it: (command including its kind byte, index, term)."""

ENTRY, CUT, VOTE, END, RESET, SEGMENT = range(1, 7)
NO_OP = b"\x01"
MAGIC = b"\xf5GJ1"
PREFIX = struct.Struct("<4sII")
CHECKED = struct.Struct("<QBQQ")
OVERHEAD_BYTES = PREFIX.size + CHECKED.size
SEGMENT_BYTES = 16 * 1024 * 1024
WHAT_TO_DO = (
    "Move the data directory away and start with an empty one: the other members will send a snapshot. Restore it from "
    "a backup only if this is the only member, because in a larger cluster an older copy can lose acknowledged writes"
)
"""Advice for the operator.

A restored copy has the original's identity, so it votes unless a leader notices that it has lost acknowledged
entries.
"""


class JournalDamaged(RuntimeError):
    """Synced data has changed or is missing. The member must not start, or it would forget what it promised."""


class Record(NamedTuple):
    """One decoded record. `kind` determines which of `index`, `term` and `body` are used."""

    batch: int
    kind: int
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not used
    term: int
    body: bytes
    end: int
    """The offset just past the record in its segment."""


def pack_record(batch: int, kind: int, index: int = 0, term: int = 0, body: bytes = b"") -> bytes:
    """Encode one record."""
    checked = CHECKED.pack(batch, kind, index, term) + body
    return PREFIX.pack(MAGIC, len(body), google_crc32c.value(checked)) + checked


def read_record(data: bytes, at: int) -> Record | None:
    """Return the record at offset `at`, or None if it is incomplete or corrupt."""
    if len(data) - at < OVERHEAD_BYTES:
        return None
    magic, body_bytes, crc = PREFIX.unpack_from(data, at)
    end = at + OVERHEAD_BYTES + body_bytes
    if magic != MAGIC or end > len(data) or google_crc32c.value(data[at + PREFIX.size : end]) != crc:
        return None
    batch, kind, index, term = CHECKED.unpack_from(data, at + PREFIX.size)
    return Record(batch, kind, index, term, data[at + OVERHEAD_BYTES : end], end)


def read_batches(data: bytes) -> Iterator[list[Record]]:
    """Yield the complete batches in order, stopping at the first incomplete or corrupt record."""
    batch: list[Record] = []
    at = 0
    while (record := read_record(data, at)) is not None:
        batch.append(record)
        at = record.end
        if record.kind == END:
            yield batch
            batch = []


def follows(records: list[Record], batch: int) -> bool:
    """Return whether `records` is the batch after number `batch` or, if that is 0, a valid start of a journal."""
    is_beginning = not batch and records[0].kind in (SEGMENT, RESET)
    return is_beginning or records[0].batch == batch + 1


def later_record(data: bytes, intact_bytes: int, batch: int) -> int | None:
    """Return the offset of an intact record that proves the damage at offset `intact_bytes` is not a torn write, or None.

    `batch` is the last complete batch. A torn write affects only the next one, so any later batch is such
    proof.
    """
    at = data.find(MAGIC, intact_bytes)
    while at >= 0:
        record = read_record(data, at)
        if record is not None and record.batch > batch + 1:
            return at
        at = data.find(MAGIC, at + 1)
    return None


def segment_name(number: int) -> str:
    """Return the file name of a segment."""
    return f"journal-{number:010d}"


def segment_numbers(names: Iterable[str]) -> list[int]:
    """Return the segment numbers among `names`, oldest first, ignoring files such as an operator's backup copy."""
    return sorted(int(match[1]) for name in names if (match := re.fullmatch(r"journal-([0-9]{10})", name)))


class _Segment(NamedTuple):
    number: int
    highest_index: int
    """No entry in this segment has a greater index."""


class Journal(JournalInterface):
    """pysyncobj's journal interface, implemented on our segment files.

    A `position` in that interface counts from the first retained entry. There is always at least one entry,
    the base, of which only the index and term matter.

    Nothing is durable until `sync` returns. After DiskFull nothing has changed and `sync` can be retried.
    After DiskFailed the object must not be used again, because only a restart can show what is durable.
    """

    def __init__(self, disk: Disk, segment_bytes: int = SEGMENT_BYTES) -> None:
        self._disk, self._segment_bytes = disk, segment_bytes
        self._entries: list[Entry] = []
        self._term = 0
        self._voted_for: str | None = None
        self._buffer: list[bytes] = []
        self._batch = 0
        self._segments: list[_Segment] = []
        self.bytes_since_compaction = 0
        self._recover()

    # ---- recovery

    def _recover(self) -> None:
        numbers = segment_numbers(self._disk.names())
        intact_bytes = 0
        for position, number in enumerate(numbers):
            if numbers[0] + position != number:
                raise JournalDamaged(f"{segment_name(numbers[0] + position)} is missing. {WHAT_TO_DO}")
            data = self._disk.read(segment_name(number))
            intact_bytes = self._replay_segment(number, data)
            is_last = position == len(numbers) - 1
            later_offset = later_record(data, intact_bytes, self._batch)
            # Older segments are deleted only once their successor is durable, so the oldest remaining segment
            # must hold a complete batch, unless it is segment 1.
            is_begun = intact_bytes > 0 or position > 0 or number == 1
            if later_offset is not None or not is_begun or (not is_last and data[intact_bytes:].strip(b"\0")):
                raise JournalDamaged(self._damage_message(number, intact_bytes, later_offset))
            if intact_bytes == 0 and is_last and position > 0:
                # The crash happened while this segment was being created, so nothing depends on it.
                self._disk.remove(segment_name(number))
                self._reopen_segment(numbers[position - 1])
                return
        if numbers and intact_bytes:
            self._file: AppendOnlyFile = self._disk.append(segment_name(numbers[-1]), intact_bytes)
        else:
            self._start_segment(1, [], 0)

    def _reopen_segment(self, number: int) -> None:
        data = self._disk.read(segment_name(number))
        intact_bytes = max((batch[-1].end for batch in read_batches(data)), default=0)
        self._file = self._disk.append(segment_name(number), intact_bytes)

    def _damage_message(self, number: int, intact_bytes: int, later_offset: int | None) -> str:
        where = f" (intact records follow at byte {later_offset})" if later_offset is not None else ""
        return (
            f"{segment_name(number)} is damaged at byte {intact_bytes}{where}: bytes that were synced have changed. "
            f"{WHAT_TO_DO}"
        )

    def _replay_segment(self, number: int, data: bytes) -> int:
        """Replay a segment's complete batches, and return the offset just past the last one."""
        intact_bytes, highest = 0, 0
        for batch in read_batches(data):
            if not follows(batch, self._batch):
                raise JournalDamaged(self._damage_message(number, intact_bytes, intact_bytes))
            for record in batch:
                self._replay(record, number)
                if record.kind in (ENTRY, RESET, SEGMENT):
                    highest = max(highest, record.index)
            self._batch = batch[0].batch
            intact_bytes = batch[-1].end
        if intact_bytes:
            self._segments.append(_Segment(number, highest))
        return intact_bytes

    def _replay(self, record: Record, number: int) -> None:
        if record.kind == ENTRY:
            if self._entries and record.index != self._entries[-1][1] + 1:
                raise JournalDamaged(
                    f"{segment_name(number)}: entry {record.index} follows {self._entries[-1][1]}, before byte {record.end}"
                )
            self._entries.append((record.body, record.index, record.term))
        elif record.kind == CUT:
            self._drop_from(record.index)
        elif record.kind == VOTE:
            self._term, self._voted_for = record.term, record.body.decode() or None
        elif record.kind == RESET or (record.kind == SEGMENT and not self._entries and record.index):
            self._entries = [(NO_OP, record.index, record.term)]

    def _drop_from(self, index: int) -> None:
        if self._entries:
            del self._entries[max(0, index - self._entries[0][1]) :]

    # ---- pysyncobj's interface

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append an entry. It is durable after the next `sync`."""
        self._entries.append((command, index, term))
        self._write(ENTRY, index, term, command)

    def deleteEntriesFrom(self, position: int) -> None:  # noqa: N802
        """Delete the entry at `position` and all later ones."""
        index = self._entries[position][1]
        self._write(CUT, index)
        del self._entries[position:]

    def clear(self) -> None:
        """Always fail: a crash after clearing the journal would lose acknowledged entries."""
        raise AssertionError("the journal is never cleared: `reset` replaces it in one step")

    @overload
    def __getitem__(self, item: int) -> Entry: ...

    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...

    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    def __len__(self) -> int:
        return len(self._entries)

    def setCurrentTerm(self, term: int, voted_for: str | None) -> None:  # noqa: N802
        """Record the term and the vote. They are durable after the next `sync`."""
        self._term, self._voted_for = term, voted_for
        self._write(VOTE, 0, term, (voted_for or "").encode())

    def getCurrentTerm(self) -> int:  # noqa: N802
        """Return the last recorded term."""
        return self._term

    def getVotedForNodeId(self) -> str | None:  # noqa: N802
        """Return the candidate that this member voted for in the current term, if any."""
        return self._voted_for

    def getRaftCommitIndex(self) -> int:  # noqa: N802
        """Return 1, and let the leader supply the real commit index.

        A stored commit index could point past the end of a log that has lost its tail.
        """
        return 1

    def setRaftCommitIndex(self, index: int) -> None:  # noqa: N802
        """Do nothing; see `getRaftCommitIndex`."""

    def onOneSecondTimer(self) -> None:  # noqa: N802
        """Do nothing, since nothing is flushed on a timer."""

    def close(self) -> None:
        """Close the file, discarding anything that was not synced."""
        self._file.close()

    # ---- our own interface

    @property
    def first_index(self) -> int:
        """Index of the base entry."""
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        """Index of the last entry."""
        return self._entries[-1][1]

    @property
    def last_term(self) -> int:
        """Term of the last entry."""
        return self._entries[-1][2]

    def term_at(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the journal does not hold it."""
        position = index - self._entries[0][1] if self._entries else -1
        return self._entries[position][2] if 0 <= position < len(self._entries) else None

    def entries_from(self, index: int, max_bytes: int) -> list[Entry]:
        """Return the entries from `index` on, up to and including the one whose command reaches `max_bytes` in total."""
        position, taken, size = index - self._entries[0][1], [], 0
        while 0 <= position < len(self._entries) and size < max_bytes:
            taken.append(self._entries[position])
            size += len(self._entries[position][0])
            position += 1
        return taken

    def count_bytes_after(self, index: int) -> None:
        """Count the entries after the snapshot at `index` towards the next snapshot. Called at start-up."""
        self.bytes_since_compaction = sum(
            OVERHEAD_BYTES + len(command) for command, at, _ in self._entries if at > index
        )

    def cut_from(self, index: int) -> None:
        """Delete the entry at `index` and all later ones."""
        self.deleteEntriesFrom(index - self._entries[0][1])

    def sync(self) -> bool:
        """Make all buffered records durable, and return whether there were any."""
        if not self._buffer:
            return False
        data = b"".join([*self._buffer, self._pack(END)])
        self._file.write(data)
        self._file.sync()
        self._buffer.clear()
        self._batch += 1
        self.bytes_since_compaction += len(data)
        self._segments[-1] = _Segment(
            self._segments[-1].number, max(self._segments[-1].highest_index, self.last_index)
        )
        if self._file.size >= self._segment_bytes:
            # The batch is already durable. If there is no space for a new segment, keep using this one.
            with contextlib.suppress(DiskFull):
                self._start_segment(
                    self._segments[-1].number + 1,
                    [self._pack(SEGMENT, self.last_index, self.last_term)],
                    self.last_index,
                )
        return True

    def reset(self, index: int, term: int, keep: Iterable[Entry] = ()) -> None:
        """Durably replace the log with a snapshot's last entry (`index`, `term`), followed by the entries in `keep`."""
        entries = [(NO_OP, index, term), *keep]
        old = [segment.number for segment in self._segments]
        records = [self._pack(RESET, index, term)] + [
            self._pack(ENTRY, at, of, body) for body, at, of in entries[1:]
        ]
        self._start_segment(old[-1] + 1, records, entries[-1][1])
        self._entries = entries
        self._buffer.clear()
        self._forget_segments(old)

    def drop_before(self, index: int) -> None:
        """Drop the entries before `index`, which a snapshot covers. The entry at `index` becomes the base."""
        index = min(index, self.last_index)
        if index > self.first_index:
            del self._entries[: index - self.first_index]
            # Delete only a prefix of the segments. After a truncation, a newer segment can end at a lower
            # index than an older one.
            old = takewhile(lambda segment: segment.highest_index < index, self._segments[:-1])
            self._forget_segments([segment.number for segment in old])
        self.bytes_since_compaction = 0

    # ---- records and segments

    def _pack(self, kind: int, index: int = 0, term: int = 0, body: bytes = b"") -> bytes:
        return pack_record(self._batch + 1, kind, index, term, body)

    def _write(self, kind: int, index: int, term: int = 0, body: bytes = b"") -> None:
        self._buffer.append(self._pack(kind, index, term, body))

    def _start_segment(self, number: int, records: list[bytes], highest_index: int) -> None:
        vote = self._pack(VOTE, 0, self._term, (self._voted_for or "").encode())
        created = self._disk.create(segment_name(number), b"".join([*records, vote, self._pack(END)]))
        if self._segments:
            self._file.close()
        self._file = created
        self._batch += 1
        self._segments.append(_Segment(number, highest_index))

    def _forget_segments(self, numbers: list[int]) -> None:
        """Delete segments oldest first, so that a crash part-way leaves no hole."""
        for number in numbers:
            self._disk.remove(segment_name(number))
        self._segments = [segment for segment in self._segments if segment.number not in numbers]
