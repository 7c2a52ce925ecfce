"""Encoding of metrics as rows for COPY … (FORMAT binary) and as entries for the Redis stream.

The format is described in the PostgreSQL manual under "COPY", section "Binary Format". Fields that repeat
(student, classroom, app) are encoded once and cached, so a row costs one `pack` and a few lookups.

A whole request is encoded up front, so that only bytes wait for the commit. The Python objects of many
waiting requests would evict each other from the CPU cache and slow down the garbage collector.
"""

import struct
from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from itertools import filterfalse
from uuid import UUID

import msgspec
from uuid_utils import uuid4

from usability.ingest.decode import Decoded, Sitting
from usability.ingest.stream import Packed, packed
from usability.stream_partition import partition_of

COPY_STATEMENT = (
    "COPY usability_metrics (student_id, app_name, session_id, classroom_id,"
    ' received_at, id, "timestamp", metric_value, metric_type, metadata) FROM STDIN (FORMAT binary)'
)
_HEADER = b"PGCOPY\n\xff\r\n\0" + struct.pack(">ii", 0, 0)
_TRAILER = struct.pack(">h", -1)

_FIELDS = struct.pack(">h", 10)
# _BEGIN packs what all rows of a request share: received_at and the first half of the id. _FIXED appends the
# second half of the id, timestamp and metric_value.
_BEGIN = struct.Struct(">iqiQ")
_FIXED = struct.Struct(">24sQiqid")
_ID = slice(16, 32)
_LENGTH = struct.Struct(">i")
_NULL = _LENGTH.pack(-1)
# PostgreSQL counts microseconds from the beginning of 2000.
_PG_EPOCH_US = 946_684_800_000_000
_JSONB_VERSION = b"\x01"
_CACHE_LIMIT = 100_000

_encode_json = msgspec.json.Encoder().encode


@dataclass(frozen=True, slots=True)
class HelpCall:
    """A student's help request, or its withdrawal. Its row is stored in the same transaction as the metric.

    A withdrawal gets a row too, marked as done from the start, so the latest row always says whether the
    student is waiting for help.
    """

    id: bytes
    student_id: str
    app_name: str
    classroom: bytes | None
    at_us: int
    is_taking_back: bool

    @property
    def uuid(self) -> UUID:
        """The id of the help request, which is also the id of its metric."""
        return UUID(bytes=self.id)

    @property
    def classroom_uuid(self) -> UUID | None:
        """The classroom's id."""
        return UUID(bytes=self.classroom) if self.classroom else None


@dataclass(frozen=True, slots=True)
class Encoded:
    """The encoded metrics of one request.

    `rows` and `ids` are for COPY. `parts` holds the same metrics by partition, for the stream.
    """

    rows: list[bytes]
    ids: range
    parts: dict[int, Packed]
    help_calls: list[HelpCall]

    @property
    def uuids(self) -> list[UUID]:
        """The ids of the metrics."""
        return [UUID(int=metric_id) for metric_id in self.ids]


def copy_data(stored: Iterable[Encoded]) -> bytes:
    """Return the input for COPY_STATEMENT.

    Rows begin with the student id and are sorted bytewise, so that neighbours in the index are written
    together.
    """
    rows: list[bytes] = []
    for encoded in stored:
        rows += encoded.rows
    rows.sort()
    return b"".join([_HEADER, *rows, _TRAILER])


class _SittingPrefix(msgspec.Struct, gc=False):
    """What the rows of one `Sitting` share. `fields` is their encoded prefix, from student to classroom."""

    fields: bytes
    partition: int
    classroom: bytes | None


def ids_from(received_us: int, count: int) -> range:
    """Return `count` consecutive UUIDv7s for the receipt time, as integers (RFC 9562, section 6.2, method 2).

    Sorting by id therefore keeps the order of a batch. All the ids share their upper 64 bits.
    """
    milliseconds = received_us // 1000 & 0xFFFF_FFFF_FFFF
    # Avoid `os.urandom`: it releases the GIL, and the event loop would have to wait to get it back.
    random_bits = uuid4().int
    # Use only 61 of the 62 random bits below the variant field, so that counting up cannot overflow into it.
    start = milliseconds << 80 | 7 << 76 | (random_bits & (0xFFF << 64)) | 1 << 63 | (random_bits % 2**61)
    return range(start, start + count)


class Encoder:
    """An encoder of batches that caches each student's classroom.

    `classroom_of(student_id, app_name)` looks the classroom up. Call `forget` whenever its answers may have
    changed.
    """

    def __init__(self, classroom_of: Callable[[str, str], UUID | None]) -> None:
        self._classroom_of = classroom_of
        self._texts: dict[str, bytes] = {}
        self._placed: dict[Sitting, _SittingPrefix] = {}

    def forget(self) -> None:
        """Drop all cached classrooms."""
        self._placed = {}

    def forget_students(self, student_ids: Container[str]) -> None:
        """Drop the cached classrooms of these students."""
        for sitting in [sitting for sitting in self._placed if sitting[0] in student_ids]:
            del self._placed[sitting]

    def unplaced(self, sittings: Iterable[Sitting]) -> dict[str, str]:
        """Return the students in `sittings` whose classroom is not cached, each mapped to an app they use."""
        new = filterfalse(self._placed.__contains__, sittings)
        return {student_id: app_name for student_id, app_name, _ in new}

    def encode(self, decoded: Decoded, ids: range, received_us: int) -> Encoded:
        """Encode the metrics of one request, keeping their order."""
        texts, placed, pack, length, join = self._texts, self._placed, _FIXED.pack, _LENGTH.pack, b"".join
        begin = _BEGIN.pack(8, received_us - _PG_EPOCH_US, 16, ids.start >> 64)
        low = ids.start & 0xFFFF_FFFF_FFFF_FFFF
        rows: list[bytes] = []
        entries: defaultdict[int, list[tuple[object, ...]]] = defaultdict(list)
        help_calls: list[HelpCall] = []
        timed_metrics = zip(decoded.metrics, decoded.sittings, decoded.at_us, strict=True)
        for number, (metric, sitting, at) in enumerate(timed_metrics, low):
            metric_type, value, metadata = metric.metric_type, metric.metric_value, metric.metadata
            place = placed.get(sitting) or self._place(sitting)
            fixed = pack(begin, number, 8, at - _PG_EPOCH_US, 8, value)
            text = texts.get(metric_type) or self._text(metric_type)
            if metadata is None:
                rows.append(join((place.fields, fixed, text, _NULL)))
            else:
                document = _encode_json(metadata)
                size = length(len(document) + 1)
                rows.append(join((place.fields, fixed, text, size, _JSONB_VERSION, document)))
            student_id, app_name, session_id = sitting
            metric_id, classroom = fixed[_ID], place.classroom
            entries[place.partition].append(
                (metric_id, classroom, student_id, app_name, metric_type, value, at, session_id, metadata)
            )
            if metric_type == "help_request":
                help_calls.append(HelpCall(metric_id, student_id, app_name, classroom, at, value <= 0))
        parts = {partition: packed(partition_rows) for partition, partition_rows in entries.items()}
        # Evict only after encoding, because the caller has looked up only the students that `unplaced`
        # returned.
        if max(len(texts), len(placed)) > _CACHE_LIMIT:
            self._texts, self._placed = {}, {}
        return Encoded(rows, ids, parts, help_calls)

    def _text(self, text: str) -> bytes:
        raw = text.encode()
        return self._texts.setdefault(text, _LENGTH.pack(len(raw)) + raw)

    def _place(self, sitting: Sitting) -> _SittingPrefix:
        student_id, app_name, session_id = sitting
        classroom_id = self._classroom_of(student_id, app_name)
        classroom = None if classroom_id is None else classroom_id.bytes
        room = _NULL if classroom is None else _LENGTH.pack(16) + classroom
        session = _NULL if session_id is None else self._text(session_id)
        fields = _FIELDS + self._text(student_id) + self._text(app_name) + session + room
        partition = partition_of(classroom_id=str(classroom_id or ""), student_id=student_id)
        return self._placed.setdefault(sitting, _SittingPrefix(fields, partition, classroom))
