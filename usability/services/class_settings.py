"""What a teacher sets for a class: lessons, pauses, alert budget, quiet hours, detectors and seats.

Each change to the detection settings creates a new version of the class's detector profile. Old versions are
kept for back-tests.
"""

import datetime as dt
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.db import transaction
from django.utils import timezone

from usability.access import get_classroom
from usability.detection.policy import ALERTS_LIMIT
from usability.errors import Conflict, Invalid, NotFound, SeatsChanged
from usability.models import SEAT_PATTERN, Classroom, DetectorProfile, Enrollment
from usability.policies import PRESETS, effective_profile, parts_of, with_preset
from usability.push import hint_after_commit
from usability.querysets import LESSON_LENGTH
from usability.selectors.classrooms import pupils_of
from usability.selectors.settings import preset_of
from usability.selectors.signals import name_of
from usability.services.access_log import log_accesses
from usability.services.hands import bring_hands
from usability.services.numbering import take_seq
from usability.services.profiles import save_version

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

PAUSE_LIMIT_MINUTES = 24 * 60
# When a lesson begins, a help request older than this is assumed to belong to the previous lesson.
HAND_STILL_UP = dt.timedelta(minutes=5)
CLOCK = re.compile(r"([01]\d|2[0-3]):[0-5]\d")


def begin_lesson(classroom_id: Any, *, who: Any, now: dt.datetime | None = None) -> Classroom:
    """Begin a lesson, during which all activity of the class's students counts in this class.

    The lesson lasts for `LESSON_LENGTH`, or for a given student until another of their classes begins one.
    Recent unanswered help requests from other classes are moved to this one. Raises `Conflict` if the
    class is archived, because nothing counts in it then.
    """
    now = now or timezone.now()
    if get_classroom(who, classroom_id).is_archived:
        raise Conflict("This class is archived, so no lesson can begin in it.")
    with transaction.atomic():
        classroom = _update_times(classroom_id, who, lesson_begun_at=now, lesson_ends_at=now + LESSON_LENGTH)
        pupils = pupils_of(classroom.pk)
        log_accesses(who, student_ids=pupils, action="begin_lesson")
        bring_hands(pupils, classroom.pk, asked_since=now - HAND_STILL_UP)
    return classroom


def end_lesson(classroom_id: Any, *, who: Any, now: dt.datetime | None = None) -> Classroom:
    """End the current lesson, if there is one. A lesson that is already over keeps its end time."""
    now, classroom = now or timezone.now(), get_classroom(who, classroom_id)
    return _update_times(classroom_id, who, lesson_ends_at=now) if classroom.lesson_until(now) else classroom


def note_help(
    classroom_id: Any,
    student_id: str,
    *,
    who: Any,
    at: dt.datetime | None,
    instead_of: dt.datetime | None = None,
) -> dt.datetime | None:
    """Set when a student without an alert was last helped, and return the previous value for undo.

    This is not an intervention: without an episode there is no effect to measure or compare. An undo passes
    the value that it expects to replace as `instead_of`, and gets `Conflict` if help has been noted again
    since. Raises `NotFound` if the student is not in the class.
    """
    classroom = get_classroom(who, classroom_id)
    place = Enrollment.objects.current().filter(classroom=classroom, student_id=student_id)
    with transaction.atomic():
        before = list(place.select_for_update(of=["self"], no_key=True).values_list("helped_at", flat=True))
        if not before:
            raise NotFound
        if instead_of is not None and before[0] not in (instead_of, at):
            raise Conflict("This cannot be undone, because help has been noted again since.")
        place.update(helped_at=at)
    return before[0]


def pause_class(classroom_id: Any, *, who: Any, minutes: float, now: dt.datetime | None = None) -> Classroom:
    """Pause interruptions, except for help requests, for `minutes`. Alerts are still listed."""
    if not 0 < minutes <= PAUSE_LIMIT_MINUTES:
        raise Invalid("minutes", f"must be more than 0 and at most {PAUSE_LIMIT_MINUTES}, not {minutes}")
    until = (now or timezone.now()) + dt.timedelta(minutes=minutes)
    return _update_times(classroom_id, who, paused_until=until)


def resume_class(classroom_id: Any, *, who: Any) -> Classroom:
    """End the class's pause."""
    return _update_times(classroom_id, who, paused_until=None)


def _update_times(classroom_id: Any, who: Any, **moments: dt.datetime | None) -> Classroom:
    classroom = get_classroom(who, classroom_id)
    with transaction.atomic():
        seq = take_seq(classroom.pk)
        Classroom.objects.filter(pk=classroom.pk).update(**moments, updated_at=timezone.now())
        hint_after_commit(classroom.pk, seq, kind="class")
    classroom.refresh_from_db()
    return classroom


def _budget_changes(alerts: float, per_minutes: float, burst: int) -> dict[str, Any]:
    if not 0 <= alerts <= ALERTS_LIMIT:
        raise Invalid("alerts", f"must be a number from 0 to {ALERTS_LIMIT}, not {alerts}")
    if not 1 <= per_minutes <= 24 * 60:
        raise Invalid("per_minutes", f"must be from 1 to {24 * 60}, not {per_minutes}")
    if not 0 <= burst <= ALERTS_LIMIT:
        raise Invalid("burst", f"must be a whole number from 0 to {ALERTS_LIMIT}, not {burst}")
    return {"alerts_per_10_min": alerts * (10 / per_minutes), "alert_burst": burst}


def _quiet_entry(given: Mapping[str, Any]) -> dict[str, Any]:
    for name, key in (("starts_at", "from"), ("ends_at", "until")):
        if not CLOCK.fullmatch(given[key]):
            raise Invalid(name, f"must be a time such as 15:30, not {given[key]!r}")
    days = sorted(set(given["days"]))
    if not days or any(day not in range(1, 8) for day in days):
        raise Invalid("days", "must be one or more weekdays from 1 (Monday) to 7 (Sunday)")
    return {"days": days, "from": given["from"], "until": given["until"]}


@dataclass(frozen=True, slots=True)
class SubmittedSettings:
    """The values submitted by the settings page. A `preset` of None keeps the parameters an admin tuned."""

    alerts: float
    per_minutes: float
    burst: int
    preset: str | None
    off: frozenset[str]
    quiet_hours: tuple[Mapping[str, Any], ...]


def save_settings(
    classroom_id: Any, *, who: Any, wanted: SubmittedSettings, known_version: int, offered: Collection[str]
) -> DetectorProfile | None:
    """Save the settings as one new profile version, or return None if they are already in effect.

    `offered` names the detectors that the page has a switch for; the others are left as they are.
    `known_version` is the class's active version when the page was rendered, or 0 if it had none. Raises
    `Conflict` if somebody has changed it since.
    """
    changes = {
        **_budget_changes(wanted.alerts, wanted.per_minutes, wanted.burst),
        "quiet_hours": [_quiet_entry(one) for one in wanted.quiet_hours],
    }
    if wanted.preset is not None and wanted.preset not in PRESETS:
        raise Invalid("preset", f"must be one of {', '.join(PRESETS)}, not {wanted.preset!r}")
    classroom = get_classroom(who, classroom_id)
    with transaction.atomic():
        if not Classroom.objects.select_for_update(no_key=True).filter(pk=classroom.pk).exists():
            raise NotFound
        base = effective_profile(classroom, "")
        changes["parameters"] = _parameters(base.parameters, wanted, offered)
        current = {name: getattr(base, name) for name in changes} | {"parameters": parts_of(base.parameters)}
        if current == changes:
            # Checked before the version, because a retried save has already advanced the version itself.
            return None
        own = base if base.classroom_id else None
        if (own.version if own else 0) != known_version:
            name = name_of(own.state_by if own else None) or "Somebody"
            raise Conflict(f"{name} has changed these settings in the meantime. Review them and save again.")
        return save_version(who=who, classroom=classroom, changes=changes)


def _parameters(
    stored: Mapping[str, Any], wanted: SubmittedSettings, offered: Collection[str]
) -> dict[str, Any]:
    """Return `stored` with the page's preset and switches applied, keeping whatever else an admin tuned."""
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


def set_seats(
    classroom_id: Any, *, who: Any, seats: Mapping[str, str], known_seats: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Assign `seats` (pseudonym to seat) and return the class's complete seating plan.

    An empty seat takes the student off the map, and students who are not named keep their seats. Raises
    `Invalid` for a seat that is malformed or assigned twice.

    `known_seats` are the seats that the caller last saw. Raises `SeatsChanged` if a student in both mappings now
    sits neither there nor in the wanted seat. That check comes first, so a caller who gets `Invalid` has missed no move.
    """
    classroom = get_classroom(who, classroom_id)
    with transaction.atomic():
        seq = take_seq(classroom.pk)
        rows = {row.student_id: row for row in Enrollment.objects.current().filter(classroom=classroom)}
        _check_unmoved(rows, wanted=seats, known=known_seats or {})
        _check_seat_names(seats)
        if unknown := sorted(seats.keys() - rows.keys()):
            raise NotFound(f"{unknown[0]} is not in this class.")
        plan = {student_id: seats.get(student_id, row.seat) for student_id, row in rows.items()}
        moved = [row for student_id, row in rows.items() if plan[student_id] != row.seat]
        _check_seats(plan, moved={row.student_id for row in moved})
        free_seats(moved)
        for row in moved:
            row.seat = plan[row.student_id]
        Enrollment.objects.bulk_update(moved, ["seat"])
        hint_after_commit(classroom.pk, seq, kind="class")
    return plan


def free_seats(rows: Collection[Enrollment]) -> None:
    """Clear the stored seats of `rows`, so that the same transaction can swap them without violating uniqueness."""
    freed = Enrollment.objects.filter(pk__in=[row.pk for row in rows])
    freed.lock()
    freed.update(seat="")


def _check_unmoved(
    rows: Mapping[str, Enrollment], *, wanted: Mapping[str, str], known: Mapping[str, str]
) -> None:
    changed = {
        student_id: rows[student_id].seat
        for student_id in sorted(rows.keys() & wanted.keys() & known.keys())
        if rows[student_id].seat not in (known[student_id], wanted[student_id])
    }
    if changed:
        raise SeatsChanged(changed)


def _check_seat_names(seats: Mapping[str, str]) -> None:
    for student_id, place in seats.items():
        if place and not re.match(SEAT_PATTERN, place):
            raise Invalid(student_id, f"must be a column letter and a row number such as C2, not {place!r}")


def _check_seats(plan: Mapping[str, str], *, moved: set[str]) -> None:
    """Raise `Invalid` if two students share a seat. The error is for the one who moved and names the other."""
    taken: dict[str, str] = {}
    for student_id, place in sorted(plan.items(), key=lambda one: (one[0] in moved, one[0])):
        if place and place in taken:
            raise Invalid(student_id, f"seat {place} is taken by {taken[place]}")
        taken[place] = student_id
