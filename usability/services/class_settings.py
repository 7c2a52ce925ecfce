"""What a teacher sets for a class: lesson, pause, budget, quiet hours, which signals, seats.

Each change of detection's policy is a new version of the class's profile; the old ones stay for the back-test.
"""

from __future__ import annotations

import datetime as dt
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db import transaction
from django.db.models import Q
from django.utils import timezone

from usability.access import get_classroom
from usability.detection.policy import ALERTS_LIMIT
from usability.errors import Conflict, Invalid, NotFound
from usability.kinds import AlertState
from usability.models import SEAT_PATTERN, Classroom, DetectorProfile, Enrollment, HelpRequest
from usability.policies import PRESETS, holding, parts_of, with_preset
from usability.push import hint_after_commit
from usability.querysets import LESSON_LENGTH
from usability.selectors.classrooms import pupils_of
from usability.selectors.settings import preset_of
from usability.selectors.signals import name_of
from usability.services.hands import ask_again, latest_requests
from usability.services.looks import record_looks
from usability.services.numbering import take_seq
from usability.services.profiles import save_version

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

PAUSE_LIMIT_MINUTES = 24 * 60
# A request for help that is older when a lesson begins is taken for one of the lesson before.
HAND_STILL_UP = dt.timedelta(minutes=5)
CLOCK = re.compile(r"([01]\d|2[0-3]):[0-5]\d")


def begin_lesson(classroom_id: Any, *, who: Any, now: dt.datetime | None = None) -> Classroom:
    """The pupils are here: for `LESSON_LENGTH`, or until another of their classes begins one, all they do counts in this class."""
    now = now or timezone.now()
    with transaction.atomic():
        classroom = _set(classroom_id, who, lesson_begun_at=now, lesson_ends_at=now + LESSON_LENGTH)
        pupils = pupils_of(classroom.pk)
        record_looks(who, student_ids=pupils, action="begin_lesson")
        waiting = HelpRequest.objects.filter(
            # One that detection has yet to see has no card; nor have the earlier ones of a button in a loop.
            Q(alert__state=AlertState.NEW) | Q(alert=None, pk__in=latest_requests(set(pupils))),
            student__in=pupils,
            requested_at__gte=now - HAND_STILL_UP,
            done_at=None,
        )
        ask_again(waiting.exclude(classroom=classroom), classroom.pk)
    return classroom


def end_lesson(classroom_id: Any, *, who: Any, now: dt.datetime | None = None) -> Classroom:
    """What the pupils do counts where it would without this lesson. One that is over keeps its end."""
    now, classroom = now or timezone.now(), get_classroom(who, classroom_id)
    return _set(classroom_id, who, lesson_ends_at=now) if classroom.lesson_until(now) else classroom


def note_help(
    classroom_id: Any,
    student_id: str,
    *,
    who: Any,
    at: dt.datetime | None,
    instead_of: dt.datetime | None = None,
) -> dt.datetime | None:
    """When the pupil was last helped without a signal; answers what was noted before, which undoes it.

    It is no intervention: without an episode there is nothing to measure or to compare with. Raises `NotFound`, and
    `Conflict` where an undo finds another note than the one it is `instead_of`.
    """
    classroom = get_classroom(who, classroom_id)
    place = Enrollment.objects.current().filter(classroom=classroom, student_id=student_id)
    with transaction.atomic():
        before = list(place.select_for_update(of=["self"], no_key=True).values_list("helped_at", flat=True))
        if not before:
            raise NotFound
        if instead_of is not None and before[0] not in (instead_of, at):
            raise Conflict("Help was noted again since; that stays.")
        place.update(helped_at=at)
    return before[0]


def pause_class(classroom_id: Any, *, who: Any, minutes: float, now: dt.datetime | None = None) -> Classroom:
    """Nothing interrupts for so many minutes, help requests aside; the list goes on."""
    if not 0 < minutes <= PAUSE_LIMIT_MINUTES:
        raise Invalid("minutes", f"more than 0 and at most {PAUSE_LIMIT_MINUTES}, not {minutes}")
    until = (now or timezone.now()) + dt.timedelta(minutes=minutes)
    return _set(classroom_id, who, paused_until=until)


def resume_class(classroom_id: Any, *, who: Any) -> Classroom:
    """Ends the pause."""
    return _set(classroom_id, who, paused_until=None)


def _set(classroom_id: Any, who: Any, **moments: dt.datetime | None) -> Classroom:
    classroom = get_classroom(who, classroom_id)
    with transaction.atomic():
        seq = take_seq(classroom.pk)
        Classroom.objects.filter(pk=classroom.pk).update(**moments, updated_at=timezone.now())
        hint_after_commit(classroom.pk, seq, kind="class")
    classroom.refresh_from_db()
    return classroom


def _budget_changes(alerts: float, per_minutes: float, burst: int) -> dict[str, Any]:
    if not 0 <= alerts <= ALERTS_LIMIT:
        raise Invalid("alerts", f"a number from 0 to {ALERTS_LIMIT}, not {alerts}")
    if not 1 <= per_minutes <= 24 * 60:
        raise Invalid("per_minutes", f"from 1 to {24 * 60}, not {per_minutes}")
    if not 0 <= burst <= ALERTS_LIMIT:
        raise Invalid("burst", f"a whole number from 0 to {ALERTS_LIMIT}, not {burst}")
    return {"alerts_per_10_min": alerts * (10 / per_minutes), "alert_burst": burst}


def _quiet_entry(given: Mapping[str, Any]) -> dict[str, Any]:
    for name, key in (("starts_at", "from"), ("ends_at", "until")):
        if not CLOCK.fullmatch(given[key]):
            raise Invalid(name, f"a time such as 15:30, not {given[key]!r}")
    days = sorted(set(given["days"]))
    if not days or any(day not in range(1, 8) for day in days):
        raise Invalid("days", "some of 1 to 7, Monday is 1")
    return {"days": days, "from": given["from"], "until": given["until"]}


@dataclass(frozen=True, slots=True)
class Wanted:
    """What the settings page asks for, all of it at once. `preset` None keeps the parameters an admin has tuned."""

    alerts: float
    per_minutes: float
    burst: int
    preset: str | None
    off: frozenset[str]
    quiet_hours: tuple[Mapping[str, Any], ...]


def save_settings(
    classroom_id: Any, *, who: Any, wanted: Wanted, known_version: int, offered: Collection[str]
) -> DetectorProfile | None:
    """One new version with all of it; None where it is what holds already.

    `offered` are the detectors the page could turn off; the others stay as they are. Raises `Conflict` where the
    class's active version (0: none) is not the one the page was made from: somebody has changed it meanwhile.
    """
    changes = {
        **_budget_changes(wanted.alerts, wanted.per_minutes, wanted.burst),
        "quiet_hours": [_quiet_entry(one) for one in wanted.quiet_hours],
    }
    if wanted.preset is not None and wanted.preset not in PRESETS:
        raise Invalid("preset", f"one of {', '.join(PRESETS)}, not {wanted.preset!r}")
    classroom = get_classroom(who, classroom_id)
    with transaction.atomic():
        Classroom.objects.select_for_update(no_key=True).get(pk=classroom.pk)
        base = holding(classroom, "")
        changes["parameters"] = _parameters(base.parameters, wanted, offered)
        holds = {name: getattr(base, name) for name in changes} | {"parameters": parts_of(base.parameters)}
        if holds == changes:
            return None  # whatever the version: a save that is sent again has made the newest itself
        own = base if base.classroom_id else None
        if (own.version if own else 0) != known_version:
            name = name_of(own.state_by if own else None) or "Somebody"
            raise Conflict(f"{name} has changed these settings meanwhile. Look at them and save again.")
        return save_version(who=who, classroom=classroom, changes=changes)


def _parameters(stored: Mapping[str, Any], wanted: Wanted, offered: Collection[str]) -> dict[str, Any]:
    """Stored parameters with the page's preset and switches; whatever else an admin has tuned stays."""
    found = parts_of(stored) if wanted.preset == preset_of(stored) else with_preset(stored, wanted.preset)
    detectors = found["detectors"]
    for name in offered:
        if (detectors.get(name, {}).get("enabled") is False) == (name in wanted.off):
            continue
        own = {key: value for key, value in detectors.get(name, {}).items() if key != "enabled"}
        if name in wanted.off:
            own["enabled"] = False
        if own:
            detectors[name] = own
        else:
            detectors.pop(name, None)
    return found


def set_seats(classroom_id: Any, *, who: Any, seats: Mapping[str, str]) -> dict[str, str]:
    """Who sits where, by pseudonym; "" takes a pupil off the map. Pupils not named keep their place.

    Answers the whole plan. Raises `Invalid` naming the seat that is no place or taken twice.
    """
    classroom = get_classroom(who, classroom_id)
    for student_id, place in seats.items():
        if place and not re.match(SEAT_PATTERN, place):
            raise Invalid(student_id, f"a column letter and a row number such as C2, not {place!r}")
    with transaction.atomic():
        seq = take_seq(classroom.pk)
        rows = {row.student_id: row for row in Enrollment.objects.current().filter(classroom=classroom)}
        if unknown := sorted(seats.keys() - rows.keys()):
            raise NotFound(f"{unknown[0]} is not in this class.")
        plan = {student_id: seats.get(student_id, row.seat) for student_id, row in rows.items()}
        _check_places(plan)
        moved = [row for student_id, row in rows.items() if plan[student_id] != row.seat]
        # Everybody stands up before anybody sits down: two may change places.
        Enrollment.objects.filter(pk__in=[row.pk for row in moved]).update(seat="")
        for row in moved:
            row.seat = plan[row.student_id]
        Enrollment.objects.bulk_update(moved, ["seat"])
        hint_after_commit(classroom.pk, seq, kind="class")
    return plan


def _check_places(plan: Mapping[str, str]) -> None:
    taken: dict[str, str] = {}
    for student_id, place in sorted(plan.items()):
        if place and place in taken:
            raise Invalid(student_id, f"seat {place} is taken by {taken[place]}")
        taken[place] = student_id
