"""The serialised form of a classroom's state, which a worker stores as a checkpoint."""

from binascii import crc32
from compression import zstd

import msgspec

from usability.detection.class_stuck import ClassCard, Topic
from usability.detection.desk import PackedDesk
from usability.detection.phrases import PHRASES
from usability.detection.registry import DETECTORS
from usability.detection.state import ClassroomState, add_desk

FORMAT = 11  # snapshot format; snapshots in any other format are ignored
_PHRASES_CRC = crc32(PHRASES.dict_content)


class _Stored(msgspec.Struct):
    format: int
    detectors: list[tuple[str, int]]
    phrases: int
    room: ClassroomState
    desks: list[PackedDesk]
    cards: list[ClassCard]
    cards_closed: list[tuple[Topic, int]]


def encode(state: ClassroomState) -> bytes:
    """Serialise the state for a snapshot."""
    return msgspec.msgpack.encode(
        {
            "format": FORMAT,
            "detectors": [(detector.name, detector.version) for detector in DETECTORS],
            "phrases": _PHRASES_CRC,
            "room": msgspec.structs.replace(
                state, desks={}, apps_of={}, agenda=[], cards={}, cards_closed_ms={}
            ),
            "desks": [msgspec.structs.replace(desk, plan=None) for desk in state.desks.values()],
            "cards": list(state.cards.values()),
            "cards_closed": list(state.cards_closed_ms.items()),
        }
    )


def decode(payload: bytes) -> ClassroomState | None:
    """Load a snapshot, or return None if it is unreadable or has another format or set of detectors.

    On None, the caller must rebuild the state from the stored rows.
    """
    try:
        stored = msgspec.msgpack.decode(payload, type=_Stored)
        detectors = [(detector.name, detector.version) for detector in DETECTORS]
        if (stored.format, stored.detectors, stored.phrases) != (FORMAT, detectors, _PHRASES_CRC):
            return None
        state = stored.room
        for desk in stored.desks:
            unpacked = desk.unpacked()
            unpacked.student.decode_parts()  # decode everything now, so that bad data cannot break a later step
            add_desk(state, desk)
    except msgspec.DecodeError, zstd.ZstdError:
        return None
    state.cards = {card.topic: card for card in stored.cards}
    state.cards_closed_ms = dict(stored.cards_closed)
    return state
