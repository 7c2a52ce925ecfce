"""From alert rows to the cards a teacher reads, in the order in which they should be read."""

from __future__ import annotations

import datetime as dt
import unicodedata
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from django.db.models.expressions import RawSQL
from django.utils.dateparse import parse_datetime

from gaia_site.database.plans import along_btrees
from usability import access
from usability.errors import NotFound
from usability.models import Classroom, Enrollment, TeacherDashboardAlert
from usability.querysets import EVENT_SEVERITY_RANK
from usability.selectors.shapes import AlertChange, Pupil, Signal, Strip

if TYPE_CHECKING:
    import uuid
    from collections.abc import Iterable, Mapping

    from django.db.models import QuerySet

# Where an alert carries no severity of its episode, what a teacher should take it for.
SEVERITY_OF_ALERT = {"info": "low", "warning": "medium", "critical": "critical"}
KIND_RANK = {"help": 0, "class": 1, "student": 2}
HELP_TYPES = frozenset({"help", "asked_for_help", "help_request"})
UNDO_S = 10
CHANGES_LIMIT = 200
# The planner takes a third of all alerts for changed, and would read the table. So it is shown one class at a time,
# and then an array, which it takes for ten.
_CHANGED = """
SELECT unnest(ARRAY(
  SELECT changed.id FROM unnest(%s::uuid[], %s::bigint[]) AS known (room, seq), LATERAL (
    SELECT id FROM teacher_dashboard_alerts WHERE classroom_id = known.room AND seq > known.seq OFFSET 0
  ) changed
))
"""


def with_people(alerts: QuerySet[TeacherDashboardAlert]) -> QuerySet[TeacherDashboardAlert]:
    """The alerts with what a card needs of other tables, in one query."""
    return alerts.select_related("student", "helping_by")


def pupil_of(student_id: str, display_name: str, seat: str = "") -> Pupil:
    """The pupil as the class knows it; without a name, the pseudonym."""
    name = display_name or student_id
    return Pupil(student_id, name, short_name(name), seat)


def short_name(name: str) -> str:
    """First name and initial of the last: "Thandi Z."; a pseudonym stays as it is."""
    words = name.split()
    return f"{words[0]} {words[-1][0]}." if len(words) > 1 else name


def register_key(name: str) -> tuple[str, str]:
    """Where a name stands in a register: accents and capitals tell equals apart, and no more."""
    return without_accents(name).casefold(), name


def without_accents(name: str) -> str:
    """Letters that Unicode takes for a plain one with an accent, as that one."""
    if name.isascii():
        return name
    return "".join(one for one in unicodedata.normalize("NFKD", name) if not unicodedata.combining(one))


def roster_of(classroom_id: uuid.UUID) -> dict[str, Pupil]:
    """The pupils now enrolled, by pseudonym, in the order of their names.

    Where two would have the same short name, it is the whole name: a card must not leave open who is meant.
    """
    return rosters_of([classroom_id])[classroom_id]


def rosters_of(classroom_ids: Iterable[uuid.UUID]) -> dict[uuid.UUID, dict[str, Pupil]]:
    """`roster_of` each of these classes, in one query."""
    enrolled: dict[uuid.UUID, list[Pupil]] = {one: [] for one in classroom_ids}
    rows = Enrollment.objects.current().filter(classroom_id__in=enrolled).order_by()
    for classroom_id, *pupil in rows.values_list(
        "classroom_id", "student_id", "student__display_name", "seat"
    ):
        enrolled[classroom_id].append(pupil_of(*pupil))
    return {classroom_id: _register(pupils) for classroom_id, pupils in enrolled.items()}


def _register(pupils: list[Pupil]) -> dict[str, Pupil]:
    pupils = sorted(pupils, key=lambda one: (register_key(one.name), one.student_id))
    times = Counter(pupil.short_name for pupil in pupils)
    return {
        pupil.student_id: replace(pupil, short_name=pupil.name) if times[pupil.short_name] > 1 else pupil
        for pupil in pupils
    }


def signal_of(
    alert: TeacherDashboardAlert, pupils: Mapping[str, Pupil], strips: Mapping[str, Strip] | None = None
) -> Signal:
    """The card of one alert."""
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


def _with_usual(strip: Strip | None, details: Mapping[str, Any]) -> Strip | None:
    """The pupil's usual share of corrections is known to the signal that is about them."""
    match details:
        case {"findings": [*findings]} if strip is not None:
            for finding in findings:
                match finding:
                    case {"numbers": {"usual_low": float(low), "usual_high": float(high)}}:
                        return replace(strip, usual_low=low, usual_high=high)
    return strip


def _pupil(alert: TeacherDashboardAlert, pupils: Mapping[str, Pupil]) -> Pupil | None:
    """The pupil of the alert, also one who has left the class since."""
    if alert.student_id is None:
        return None
    return pupils.get(alert.student_id) or pupil_of(alert.student_id, alert.student.display_name)


def kind_of(alert: TeacherDashboardAlert) -> str:
    """help, class or student: which of the three cards it is."""
    if alert.student_id is None:
        return "class"
    return "help" if alert.alert_type in HELP_TYPES else "student"


def severity_of(alert: TeacherDashboardAlert) -> str:
    """The severity of the episode: low, medium, high or critical."""
    given = alert.details.get("severity")
    return given if given in EVENT_SEVERITY_RANK else SEVERITY_OF_ALERT[alert.severity]


def in_order(signals: Iterable[Signal]) -> list[Signal]:
    """Asked for help, whole class, then the gravest, then the longest; the id makes it total."""
    return sorted(signals, key=lambda one: (rank_of(one), one.since, str(one.alert_id)))


def rank_of(signal: Signal) -> int:
    """Its kind and severity as one number; smaller comes first."""
    return (KIND_RANK[signal.kind] + 1) * len(EVENT_SEVERITY_RANK) - EVENT_SEVERITY_RANK[signal.severity]


def name_of(user: Any) -> str:
    """What a person is called; empty for nobody."""
    return (user.get_full_name() or user.get_username()) if user else ""


# ---------------------------------------------------------------- questions


def live_signal(alert_id: Any, *, who: Any) -> Signal:
    """One card, for a fragment. Raises `NotFound` for another's alert."""
    alert = access.get_alert(who, alert_id)
    return signal_of(alert, roster_of(alert.classroom_id))


def cursor_of(classroom_id: uuid.UUID) -> int:
    """The classroom's last number: what was rendered after reading it misses nothing before it."""
    found = Classroom.objects.filter(pk=classroom_id).values_list("alert_seq", flat=True).first()
    if found is None:
        raise NotFound
    return found


def alerts_after(classroom_id: uuid.UUID, seq: int, *, limit: int = CHANGES_LIMIT) -> list[AlertChange]:
    """What changed in the classroom after the cursor, in the order of change; at most `limit`.

    An alert that changed several times is there once, as it is now: its earlier numbers are gone.
    The caller has checked who asks; alerts addressed to one teacher alone are for that teacher (`teacher_id`).
    """
    changed = TeacherDashboardAlert.objects.filter(classroom_id=classroom_id).after(seq)
    return _changes_of(with_people(changed)[:limit]).get(classroom_id, [])


def alerts_after_each(cursors: Mapping[uuid.UUID, int]) -> dict[uuid.UUID, list[AlertChange]]:
    """All `alerts_after` the cursor of each classroom that has any, by the same queries however many there are."""
    if not cursors:
        return {}
    changed = RawSQL(_CHANGED, [list(cursors), list(cursors.values())])  # noqa: S611  a constant
    with along_btrees():
        return _changes_of(with_people(TeacherDashboardAlert.objects.filter(pk__in=changed).order_by("seq")))


def _changes_of(alerts: QuerySet[TeacherDashboardAlert]) -> dict[uuid.UUID, list[AlertChange]]:
    changes: dict[uuid.UUID, list[AlertChange]] = {row.classroom_id: [] for row in alerts}
    rosters = rosters_of(changes)
    for row in alerts:
        signal = signal_of(row, rosters[row.classroom_id])
        changes[row.classroom_id].append(AlertChange(row.seq, row.first_seq, signal, row.teacher_id))
    return changes


def help_request_state(request_id: Any, *, who: Any) -> dict[str, Any]:
    """What the pupil's page is told: `state`, and `unanswered` where it is. Raises `NotFound` for somebody else's."""
    asked = access.get_help_request(who, request_id)
    return {"state": asked.state, **({"unanswered": True} if asked.is_unanswered else {})}
