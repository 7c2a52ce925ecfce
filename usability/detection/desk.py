"""A *desk*: the state of one student in one app, and the compact form in which it is kept.

Between steps a desk is two byte strings, the payload and the student's record; as Python objects it
is five times as large. A step unpacks the desks it needs and repacks those it has changed. The record is
always compressed. The payload is needed more often, so it is compressed only while the desk would exceed 4 KiB,
as with several open episodes.
"""

from compression import zstd
from typing import Any

import msgspec

from usability.detection.observations import Observation
from usability.detection.packing import as_dictionary, compressed, decompressed, encoded
from usability.detection.phrases import PHRASES
from usability.detection.student import StudentState

LARGE_BYTES = 3700  # Limit for payload plus record. With the key and object overhead, that is nearly 4 KiB.
EPISODES_BYTES = 120  # the part of LARGE_BYTES reserved for class state about open episodes

type Key = tuple[str, str]  # student id, app name


class Desk(msgspec.Struct, array_like=True, gc=False):
    """The state of one student in one app, with the observations buffered for reordering."""

    student: StudentState
    pending: list[Observation] = []  # sorted by (at_ms, id)
    seen_ms: int = 0  # time of the last receipt
    due_ms: int = 0  # clock time at which the desk next has work to do
    is_page: bool = False  # whether gaia.js has sent any of its metrics

    def packed(self, key: Key) -> PackedDesk:
        """Return the form kept between steps. As a side effect, this desk's notes and record become encoded."""
        student = self.student
        record, plan = student.encode_parts(), student.plan
        # Keep these out of the payload: the record is already compressed, and the plan is shared between
        # classes.
        student.kept_record, student.plan = b"", None
        payload = encoded(self)
        student.kept_record, student.plan = record, plan
        is_large = len(payload) + len(record) + student.has_episode * EPISODES_BYTES > LARGE_BYTES
        if is_large:
            payload = compressed(payload, dictionary=_dictionary_from(record))
        return PackedDesk(key, payload, is_large, record, plan)


class PackedDesk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A desk in its serialised form, between steps."""

    key: Key  # Interned and reused everywhere, since each observation brings its own copies of the strings.
    payload: bytes
    is_compressed: bool  # applies to the payload; the record is always compressed
    record: bytes
    # The plan that its timers were computed with. A snapshot keeps it only for a desk with an inbox.
    plan: Any = None

    def unpacked(self) -> Desk:
        """Return a new `Desk`, which the caller may modify."""
        payload = self.payload
        if self.is_compressed:
            payload = decompressed(payload, dictionary=_dictionary_from(self.record))
        desk = _DESK.decode(payload)
        desk.student.kept_record, desk.student.plan = self.record, self.plan
        return desk


def _dictionary_from(record: bytes) -> zstd.ZstdDict:
    """Return the dictionary for a payload. Most of its ids and names also occur in the record."""
    return as_dictionary(PHRASES.dict_content + decompressed(record, dictionary=PHRASES))


_DESK = msgspec.msgpack.Decoder(Desk)
