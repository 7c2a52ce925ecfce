"""Turns alert rows into the signals that a teacher sees, orders them, and reads their changes."""

import datetime as dt
import unicodedata
from collections import Counter
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from django.db.models.expressions import RawSQL
from django.utils.dateparse import parse_datetime

from gaia_site.database.compiled import Parameter, compiled_once
from gaia_site.database.plans import prefer_index_scans
from usability import access, kinds
from usability.errors import NotFound
from usability.models import Classroom, Enrollment, TeacherDashboardAlert
from usability.querysets import EVENT_SEVERITY_RANK
from usability.selectors.shapes import AlertChange, Pupil, Signal, Strip

if TYPE_CHECKING:
    import uuid
    from collections.abc import Collection, Iterable, Mapping

    from django.db.models import QuerySet

# The episode severity to assume when an alert's details contain none, by the alert's own severity.
SEVERITY_OF_ALERT = {"info": "low", "warning": "medium", "critical": "critical"}
KIND_RANK = {"help": 0, "class": 1, "student": 2}
UNDO_S = 10
CHANGES_LIMIT = 200
ROSTERS_KEPT = 256
# Letters that Unicode does not decompose into a base letter and an accent.
_PLAIN = str.maketrans(
    {"æ": "ae", "đ": "d", "ð": "d", "\u0131": "i", "ł": "l", "ø": "o", "œ": "oe", "þ": "th"}
)
# Given a plain join, the planner estimates that a third of all alerts have changed and scans the table. So
# the subquery looks at one class at a time (OFFSET 0 stops it from being flattened), and the result passes
# through an array, which the planner estimates at ten rows.
_CHANGED = """
SELECT unnest(ARRAY(
  SELECT changed.id FROM unnest(%s::uuid[], %s::bigint[]) AS known (room, seq), LATERAL (
    SELECT id FROM teacher_dashboard_alerts WHERE classroom_id = known.room AND seq > known.seq OFFSET 0
  ) changed
))
"""


def with_people(alerts: QuerySet[TeacherDashboardAlert]) -> QuerySet[TeacherDashboardAlert]:
    """Join the related rows that `signal_of` needs, so that they are read in the same query."""
    return alerts.select_related("student", "helping_by")


def pupil_of(student_id: str, display_name: str, seat: str = "") -> Pupil:
    """Build a `Pupil`. A student without a display name is shown by pseudonym."""
    name = display_name or student_id
    return Pupil(student_id, name, short_name(name), seat)


def short_name(name: str) -> str:
    """Return the first name and last initial, such as "Thandi Z.".

    A single word is returned unchanged. So is a name in a script without capitals, where the first letter may be
    an article, a bare vowel or the whole family name. An addition with a digit, such as "(7c)", gives no initial.
    """
    words = unicodedata.normalize("NFC", name).split()
    last = next((word for word in reversed(words[1:]) if not any(map(str.isdigit, word))), "")
    initial = next((letter for letter in last if letter.lower() != letter.upper()), "")
    return f"{words[0]} {initial}." if initial else name


def name_sort_key(name: str) -> tuple[str, str]:
    """Return the sort key of a name in a class list. Accents and case only break ties."""
    return without_accents(name.casefold()), name


def without_accents(name: str) -> str:
    """Strip the accents and strokes from the letters of a name in lower case."""
    if name.isascii():
        return name
    letters = (one for one in unicodedata.normalize("NFKD", name) if not unicodedata.combining(one))
    return "".join(letters).translate(_PLAIN)


def roster_of(classroom_id: uuid.UUID) -> dict[str, Pupil]:
    """Return the students now enrolled, keyed by pseudonym and sorted by name.

    Students who would share a short name get their full name instead, so that no card is ambiguous.
    """
    return rosters_of([classroom_id])[classroom_id]


def rosters_of(classroom_ids: Iterable[uuid.UUID]) -> dict[uuid.UUID, dict[str, Pupil]]:
    """Return `roster_of` for each of the classes, in one query."""
    enrolled: dict[uuid.UUID, set[tuple[str, str, str]]] = {one: set() for one in classroom_ids}
    if not enrolled:
        return {}
    for classroom_id, student_id, display_name, seat in _enrollments(classroom_ids=list(enrolled)):
        enrolled[classroom_id].add((student_id, display_name, seat))
    return {classroom_id: dict(_roster_from(frozenset(rows))) for classroom_id, rows in enrolled.items()}


@compiled_once
def _enrollments(*, classroom_ids: Parameter) -> QuerySet[Enrollment]:
    rows = Enrollment.objects.current().filter(classroom_id__in=classroom_ids.as_uuids()).order_by()
    return rows.values_list("classroom_id", "student_id", "student__display_name", "seat")


@lru_cache(ROSTERS_KEPT)
def _roster_from(rows: frozenset[tuple[str, str, str]]) -> Mapping[str, Pupil]:
    """Sort and disambiguate the names. The cache's key is the rows themselves, so it cannot be out of date."""
    pupils = sorted(
        (pupil_of(*row) for row in rows), key=lambda one: (name_sort_key(one.name), one.student_id)
    )
    times = Counter(pupil.short_name for pupil in pupils)
    return {
        pupil.student_id: replace(pupil, short_name=pupil.name) if times[pupil.short_name] > 1 else pupil
        for pupil in pupils
    }


def signal_of(
    alert: TeacherDashboardAlert, pupils: Mapping[str, Pupil], strips: Mapping[str, Strip] | None = None
) -> Signal:
    """Build the `Signal` for one alert."""
    details = alert.details
    step_at = max(filter(None, (alert.helping_at, alert.closed_at, alert.acknowledged_at)), default=None)
    return Signal(
        alert_id=alert.pk,
        seq=alert.seq,
        kind=kind_of(alert),
        state=alert.state,
        severity=severity_of(alert),
        alert_severity=alert.severity,
        family=str(details.get("family", alert.alert_type)),
        alert_type=alert.alert_type,
        app_name=alert.app_name,
        pupil=_pupil(alert, pupils),
        reason=str(details.get("reason", alert.alert_type.replace("_", " "))),
        evidence=str(details.get("evidence", "")),
        details=details,
        detected_at=alert.detected_at,
        since=parse_datetime(str(details.get("asked_again_at", ""))) or alert.detected_at,
        updated_at=alert.updated_at,
        interrupts=alert.is_interrupting,
        snoozed_until=alert.snoozed_until,
        helpers=(name_of(alert.helping_by),) if alert.helping_by else (),
        helper_id=alert.helping_by_id,
        helping_since=alert.helping_at,
        undo_until=step_at + dt.timedelta(seconds=UNDO_S) if step_at else None,
        closed_at=alert.closed_at,
        event_id=alert.event_id,
        strip=_with_usual((strips or {}).get(alert.student_id or ""), details),
    )


def all_reasons(latest: str, details: Mapping[str, Any]) -> str:
    """Join an episode's latest reason and those of the other findings in its `details`.

    Its severity never falls, so it may be due to a finding that has since ended.
    """
    reasons = [latest]
    match details:
        case {"closed_by": kinds.RETRACTED}:
            pass
        case {"findings": [*findings]}:
            reasons += (str(one["reason"]) for one in findings if isinstance(one, dict) and one.get("reason"))
    return "; ".join(dict.fromkeys(reasons))


def _with_usual(strip: Strip | None, details: Mapping[str, Any]) -> Strip | None:
    """Add the student's usual range of corrections to `strip`, if a finding in `details` contains it."""
    match details:
        case {"findings": [*findings]} if strip is not None:
            for finding in findings:
                match finding:
                    case {"numbers": {"usual_low": float(low), "usual_high": float(high)}}:
                        return replace(strip, usual_low=low, usual_high=high)
    return strip


def _pupil(alert: TeacherDashboardAlert, pupils: Mapping[str, Pupil]) -> Pupil | None:
    """Return the alert's student, even if they have since left the class."""
    if alert.student_id is None:
        return None
    return pupils.get(alert.student_id) or pupil_of(alert.student_id, alert.student.display_name)


def kind_of(alert: TeacherDashboardAlert) -> str:
    """Return the kind of card that shows the alert: help, class or student."""
    if alert.student_id is None:
        return "class"
    return "help" if alert.alert_type in kinds.HELP_TYPES else "student"


def severity_of(alert: TeacherDashboardAlert) -> str:
    """Return the severity of the alert's episode: low, medium, high or critical."""
    given = alert.details.get("severity")
    return given if given in EVENT_SEVERITY_RANK else SEVERITY_OF_ALERT[alert.severity]


def in_order(signals: Iterable[Signal]) -> list[Signal]:
    """Sort signals for display: help requests, then whole-class signals, then the rest.

    Within each kind the most severe come first, then the oldest. The alert id breaks ties.
    """
    return sorted(signals, key=lambda one: (rank_of(one), one.since, str(one.alert_id)))


def rank_of(signal: Signal) -> int:
    """Combine the signal's kind and severity into one sort key. Smaller comes first."""
    return (KIND_RANK[signal.kind] + 1) * len(EVENT_SEVERITY_RANK) - EVENT_SEVERITY_RANK[signal.severity]


def name_of(user: Any) -> str:
    """Return the user's full name, falling back to the username. Return "" for None."""
    return (user.get_full_name() or user.get_username()) if user else ""


# ---------------------------------------------------------------- queries


def live_signal(alert_id: Any, *, who: Any) -> Signal:
    """Return the signal for one alert. Raise `NotFound` if `who` may not see it."""
    alert = access.get_alert(who, alert_id)
    return signal_of(alert, roster_of(alert.classroom_id))


def cursor_of(classroom_id: uuid.UUID) -> int:
    """Return the classroom's latest alert sequence number.

    Anything read after this call includes every change up to that number.
    """
    found = Classroom.objects.filter(pk=classroom_id).values_list("alert_seq", flat=True).first()
    if found is None:
        raise NotFound
    return found


def alerts_after(classroom_id: uuid.UUID, seq: int, *, limit: int = CHANGES_LIMIT) -> list[AlertChange]:
    """Return at most `limit` of the classroom's alerts that changed after `seq`, in order of change.

    An alert that changed several times appears once, in its current state and under its latest number.

    The caller must check access, and must pass a change that has a `teacher_id` only to that teacher.
    """
    changed = TeacherDashboardAlert.objects.filter(classroom_id=classroom_id).after(seq)
    return _changes_of(with_people(changed)[:limit]).get(classroom_id, [])


def alerts_after_each(cursors: Mapping[uuid.UUID, int]) -> dict[uuid.UUID, list[AlertChange]]:
    """Return `alerts_after` for many classrooms, without a limit and in a fixed number of queries.

    Classrooms without changes are omitted.
    """
    if not cursors:
        return {}
    with prefer_index_scans():
        return _changes_of(_rows_after_each(classroom_ids=list(cursors), seqs=list(cursors.values())))


@compiled_once
def _rows_after_each(*, classroom_ids: Parameter, seqs: Parameter) -> QuerySet[TeacherDashboardAlert]:
    changed = RawSQL(_CHANGED, [classroom_ids, seqs])  # noqa: S611  a constant
    return with_people(TeacherDashboardAlert.objects.filter(pk__in=changed).order_by("seq"))


def _changes_of(alerts: Collection[TeacherDashboardAlert]) -> dict[uuid.UUID, list[AlertChange]]:
    changes: dict[uuid.UUID, list[AlertChange]] = {row.classroom_id: [] for row in alerts}
    rosters = rosters_of(changes)
    for row in alerts:
        signal = signal_of(row, rosters[row.classroom_id])
        changes[row.classroom_id].append(AlertChange(row.seq, row.first_seq, signal, row.teacher_id))
    return changes


def help_request_state(request_id: Any, *, who: Any) -> dict[str, Any]:
    """Return a help request's `state` for the student's page, plus `unanswered` if nobody will respond.

    Raise `NotFound` if `who` may not see the request.
    """
    request = access.get_help_request(who, request_id)
    return {"state": request.state, **({"unanswered": True} if request.is_unanswered else {})}
