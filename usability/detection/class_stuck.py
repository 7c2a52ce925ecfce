"""class_stuck: several students struggle with the same item or skill, so the class gets one card.

Rule: at least `max(minimum, share x active students)` (4, 25 %) students have a struggle signal on the same
item, or else on the same skill, of one app, with evidence at most `window_s` (300 s) old. The card closes
when fewer than half that number remain. Students on an item's card do not count towards opening its skill's.
Source: the reporting protocol of MATHia's live view first asks whether the whole class needs re-teaching.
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
from usability.detection.signals import Reason, Signal
from usability.detection.words import named_item, named_skill, say

SubjectKind = Literal["item", "skill"]


class Topic(msgspec.Struct, frozen=True, order=True):
    """The item or skill that students are stuck on. It includes the app, since two apps may have an item "1"."""

    kind: SubjectKind
    name: str
    app_name: str


class ClassCard(msgspec.Struct, frozen=True):
    """A card about the whole class. `students` is the sorted ids of those with a signal on the topic.

    `active_pupils` includes these students even if they are no longer active.
    """

    id: str
    classroom_id: str
    topic: Topic
    opened_ms: int
    students: tuple[str, ...]
    active_pupils: int
    reason: Reason
    changed_ms: int = 0  # time of the last update, or 0


def students_needed(active_pupils: int, policy: ClassStuckPolicy) -> int:
    """Return how many stuck students it takes to open a card."""
    return max(policy.minimum, ceil(policy.share * active_pupils))


def counts_for_card(signal: Signal) -> bool:
    """Return whether `signal` counts towards a class card.

    A single finished pause does not, because every student has one after the teacher has spoken.
    """
    is_one_pause = signal.detector == Hesitation.name and signal.evidence.numbers["pauses"] == 1
    return signal.family in STRUGGLE_FAMILIES and not is_one_pause


def topics_of(signals: tuple[Signal, ...], app_name: str) -> list[Topic]:
    """Return the items and then the skills that an episode's raised `signals` name.

    The headline alone is not enough: low recent success spans several items, and often leads an error streak
    that is on one.
    """
    items = {Topic("item", signal.item, app_name) for signal in signals if signal.item}
    return sorted(items | {Topic("skill", signal.skill, app_name) for signal in signals if signal.skill})


def topics_seen(raised: Iterable[Signal]) -> dict[int, int]:
    """Return the time of a student's latest counting signal on each topic, keyed by digest of kind and name."""
    return {
        digest(kind, name): signal.at_ms
        for signal in sorted(filter(counts_for_card, raised), key=attrgetter("at_ms"))
        for kind, name in (("item", signal.item), ("skill", signal.skill))
        if name
    }


def stuck_on(
    topic: Topic, seen_by_pupil: Mapping[str, dict[int, int]], now_ms: int, policy: ClassStuckPolicy
) -> tuple[str, ...]:
    """Return the students with a recent struggle signal on `topic`, given their `topics_seen` in its app."""
    from_ms, key = now_ms - policy.window_s * 1000, digest(topic.kind, topic.name)
    return tuple(
        sorted(pupil for pupil, seen in seen_by_pupil.items() if key in seen and seen[key] >= from_ms)
    )


def card(
    classroom_id: str, topic: Topic, *, opened_ms: int, students: tuple[str, ...], active_pupils: int
) -> ClassCard:
    """Build a card whose id is derived from the classroom, topic and opening time."""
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
    """Return `card` with its students and reason updated."""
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
        "{count} of {active} pupils " + ("has" if count == 1 else "have") + " a struggle signal {where}",
        where=where,
        count=count,
        active=active_pupils,
        name=topic.name,
    )
