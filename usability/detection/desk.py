"""A *desk*: the state of one student in one app, and the compact form in which it is kept.

Between steps a desk is two byte strings, the payload and the student's record; as Python objects it
is five times as large. A step unpacks the desks it needs and repacks those it has changed. The record is
always compressed, with `PHRASES` as the preset dictionary if it has an open episode. The payload is needed
for every observation, so it is compressed only while the desk would exceed 4 KiB, as with several open
episodes. The very largest payloads use the record as their dictionary.
"""

import zlib
from typing import Any

import msgspec

from usability.detection.observations import Observation
from usability.detection.packing import compressed, decompressed, encoded, needs_dictionary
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
        return PackedDesk(
            key, _compress_payload(payload, record) if is_large else payload, is_large, record, plan
        )


class PackedDesk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A desk in its serialised form, between steps."""

    key: Key  # Interned and reused everywhere, since each observation brings its own copies of the strings.
    payload: bytes
    is_compressed: bool  # applies to the payload; the record is always compressed
    record: bytes
    # The plan that its timers were computed with. It is None in a snapshot, so that they are recomputed.
    plan: Any = None

    def unpacked(self) -> Desk:
        """Return a new `Desk`, which the caller may modify."""
        desk = _DESK.decode(self._decompressed_payload() if self.is_compressed else self.payload)
        desk.student.kept_record, desk.student.plan = self.record, self.plan
        return desk

    def for_snapshot(self) -> PackedDesk:
        """Return the form for a snapshot, without preset dictionaries, so that `PHRASES` is free to change."""
        payload, record = self.payload, self.record
        if self.is_compressed and needs_dictionary(payload):
            payload = compressed(self._decompressed_payload())
        if needs_dictionary(record):
            record = compressed(decompressed(record, dictionary=PHRASES))
        return PackedDesk(self.key, payload, self.is_compressed, record)

    def _decompressed_payload(self) -> bytes:
        if needs_dictionary(self.payload):
            return decompressed(self.payload, dictionary=_dictionary_from(self.record))
        return zlib.decompress(self.payload)


def _compress_payload(payload: bytes, record: bytes) -> bytes:
    """Compress `payload`, using `record` as the dictionary if it is otherwise too large.

    Most of the payload's ids and names also occur in the record, but using it is several times slower.
    """
    plain = compressed(payload)
    if len(plain) + len(record) <= LARGE_BYTES:
        return plain
    return compressed(payload, dictionary=_dictionary_from(record))


def _dictionary_from(record: bytes) -> bytes:
    return PHRASES + decompressed(record, dictionary=PHRASES)


_DESK = msgspec.msgpack.Decoder(Desk)
