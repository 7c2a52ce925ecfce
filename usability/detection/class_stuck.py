"""class_stuck: several pupils struggle with the same item or skill, so the class gets one card.

Rule: at least `max(minimum, share x active pupils)` (4, 25 %) pupils have a struggle signal whose latest
evidence is at most `window_s` (300 s) old, on the same item, or else on the same skill, of one app. The card
closes when fewer than half of that number are left.
Source: the report protocol of MATHia's live view asks first whether the whole class needs re-teaching.
"""

from collections.abc import Iterable, Mapping
from hashlib import blake2b
from math import ceil
from operator import attrgetter
from typing import Literal
from uuid import UUID

import msgspec

from usability.detection.detectors.hesitation import Hesitation
from usability.detection.kinds import STRUGGLE_FAMILIES
from usability.detection.packing import digest
from usability.detection.policy import ClassStuckPolicy
from usability.detection.signals import Reason, Signal, Strength
from usability.detection.words import named_item, named_skill, say

SubjectKind = Literal["item", "skill"]


class Topic(msgspec.Struct, frozen=True, order=True):
    """What pupils are stuck on. Any two apps may have an item "1"."""

    kind: SubjectKind
    name: str
    app_name: str


class ClassCard(msgspec.Struct, frozen=True):
    """A card about the class. `students` are those with a signal on the topic, sorted.

    `active_pupils` counts them too where they do nothing any more.
    """

    id: str
    classroom_id: str
    topic: Topic
    opened_ms: int
    students: tuple[str, ...]
    active_pupils: int
    reason: Reason
    changed_ms: int = 0  # when it was last updated; 0: never


def needed(active_pupils: int, policy: ClassStuckPolicy) -> int:
    """How many pupils make a card."""
    return max(policy.minimum, ceil(policy.share * active_pupils))


def counts(signal: Signal) -> bool:
    """Whether it speaks of the work. A single pause that has ended does not: all have one when the teacher has spoken."""
    is_one_pause = signal.detector == Hesitation.name and signal.strength == Strength.WEAK
    return signal.family in STRUGGLE_FAMILIES and not is_one_pause


def topics_seen(raised: Iterable[Signal]) -> dict[int, int]:
    """When a pupil's latest signal that counts was raised about each topic, by the digest of its kind and name."""
    return {
        digest(kind, name): signal.at_ms
        for signal in sorted(filter(counts, raised), key=attrgetter("at_ms"))
        for kind, name in (("item", signal.item), ("skill", signal.skill))
        if name
    }


def stuck_on(
    topic: Topic, seen_by_pupil: Mapping[str, dict[int, int]], now_ms: int, policy: ClassStuckPolicy
) -> tuple[str, ...]:
    """The pupils with a recent struggle signal on the topic, from the `topics_seen` of each in its app."""
    from_ms, key = now_ms - policy.window_s * 1000, digest(topic.kind, topic.name)
    return tuple(
        sorted(pupil for pupil, seen in seen_by_pupil.items() if key in seen and seen[key] >= from_ms)
    )


def card(
    classroom_id: str, topic: Topic, *, opened_ms: int, students: tuple[str, ...], active_pupils: int
) -> ClassCard:
    """The card, with an id made from classroom, topic and opening."""
    parts = msgspec.msgpack.encode((classroom_id, topic.kind, topic.name, topic.app_name, opened_ms))
    return ClassCard(
        id=str(UUID(bytes=blake2b(parts, digest_size=16).digest(), version=5)),
        classroom_id=classroom_id,
        topic=topic,
        opened_ms=opened_ms,
        students=students,
        active_pupils=active_pupils,
        reason=_reason(topic, len(students), active_pupils),
    )


def with_students(card: ClassCard, students: tuple[str, ...], active_pupils: int) -> ClassCard:
    """The card with the pupils it has now."""
    return msgspec.structs.replace(
        card,
        students=students,
        active_pupils=active_pupils,
        reason=_reason(card.topic, len(students), active_pupils),
    )


def _reason(topic: Topic, count: int, active_pupils: int) -> Reason:
    where = f"on {named_item(topic.name)}" if topic.kind == "item" else f"at {named_skill(topic.name)}"
    return say(
        f"class_stuck_{topic.kind}",
        "{count} of {active} pupils have a struggle signal {where}",
        where=where,
        count=count,
        active=active_pupils,
        name=topic.name,
    )
