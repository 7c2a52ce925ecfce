"""The serialised form of a classroom's state, which a worker stores as a checkpoint."""

from binascii import crc32
from compression import zstd
from functools import lru_cache

import msgspec
from msgspec.structs import replace

from usability.detection.class_stuck import ClassCard, Topic
from usability.detection.desk import Key, PackedDesk
from usability.detection.engine import PLANS_KEPT, Plan, compile_plan
from usability.detection.inbox import Inbox
from usability.detection.phrases import PHRASES
from usability.detection.policy import from_dict, to_dict
from usability.detection.registry import DETECTORS
from usability.detection.state import ClassroomState, add_desks

FORMAT = 12  # snapshot format; snapshots in any other format are ignored
_PHRASES_CRC = crc32(PHRASES.dict_content)


class _Stored(msgspec.Struct):
    format: int
    detectors: list[tuple[str, int]]
    phrases: int
    room: ClassroomState
    desks: list[PackedDesk]
    inboxes: list[tuple[Key, Inbox]]
    # By app, in JSON. The current profile may not be the one to fold them with.
    inbox_profiles: dict[str, bytes]
    cards: list[ClassCard]
    cards_closed: list[tuple[Topic, int]]


def encode(state: ClassroomState) -> bytes:
    """Serialise the state for a snapshot."""
    return msgspec.msgpack.encode(
        _Stored(
            format=FORMAT,
            detectors=[(detector.name, detector.version) for detector in DETECTORS],
            phrases=_PHRASES_CRC,
            room=replace(
                state,
                desks={},
                apps_of={},
                agenda=[],
                inboxes={},
                inbox_plans={},
                cards={},
                cards_closed_ms={},
            ),
            desks=[replace(desk, plan=None) for desk in state.desks.values()],
            inboxes=list(state.inboxes.items()),
            inbox_profiles={
                app_name: msgspec.json.encode(to_dict(plan.profile))
                for app_name, plan in state.inbox_plans.items()
            },
            cards=list(state.cards.values()),
            cards_closed=list(state.cards_closed_ms.items()),
        )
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
        state, inboxes = stored.room, dict(stored.inboxes)
        state.inbox_plans = {name: _plan_of(profile) for name, profile in stored.inbox_profiles.items()}
        for desk in stored.desks:
            _check(desk, inboxes.get(desk.key))
        add_desks(state, ((desk, inboxes.get(desk.key)) for desk in stored.desks))
    except ValueError, KeyError, TypeError, zstd.ZstdError:
        return None
    state.cards = {card.topic: card for card in stored.cards}
    state.cards_closed_ms = dict(stored.cards_closed)
    return state


@lru_cache(maxsize=PLANS_KEPT)
def _plan_of(profile: bytes) -> Plan:
    return compile_plan(from_dict(msgspec.json.decode(profile)))


def _check(packed: PackedDesk, box: Inbox | None) -> None:
    """Decode everything now, so that bad data raises here and cannot break a later step."""
    desk = packed.unpacked()
    desk.student.decode_parts()
    if box is not None:
        box.deliver(packed.key, desk)
