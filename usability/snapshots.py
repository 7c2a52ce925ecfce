"""Snapshots: summaries of what a classroom did in one app in one time window, kept for trends.

There is one snapshot per classroom, app and window. It is computed from stored rows, so taking it again gives
the same result, or a more complete one if rows arrived late.
"""

import datetime as dt
from typing import TYPE_CHECKING, NamedTuple

from django.db import connection, transaction
from django.db.models import Avg, F, Q

from usability.models import (
    Classroom,
    ClassroomMetricsSnapshot,
    FrustrationEvent,
    Intervention,
    SatisfactionRating,
)
from usability.policies import REBUILD
from usability.querysets import EVENT_SEVERITY_RANK
from usability.selectors.activity import Totals, totals_of
from usability.selectors.classrooms import pupils_of

if TYPE_CHECKING:
    import uuid
    from collections.abc import Collection, Iterable

WINDOW = dt.timedelta(minutes=5)
# A snapshot is first taken this long after its window ends, when the rows that were in flight have arrived.
GRACE = dt.timedelta(seconds=30)
# It is taken a second and final time after this long. An app's server may send minutes late, and detection
# accepts metrics up to ten minutes old.
AGAIN_AFTER = dt.timedelta(minutes=10)
_KEY = ("classroom", "app_name", "window_start", "window_end")
_MEASURED = (
    "student_count",
    "active_count",
    "struggling_student_count",
    "average_frustration_level",
    "average_satisfaction_rating",
    "error_rate",
    "correction_rate",
    "hint_rate",
    "completion_rate",
    "snapshot_data",
    "updated_at",
)


class Window(NamedTuple):
    """The classroom, app and start time that identify a snapshot."""

    classroom_id: uuid.UUID
    app_name: str
    start: dt.datetime


def take_snapshot(
    classroom: Classroom,
    app_name: str,
    window_start: dt.datetime,
    window_end: dt.datetime,
    *,
    is_imported: bool = False,
) -> ClassroomMetricsSnapshot:
    """Create or replace the snapshot of this classroom, app and window. Rates without data are None.

    `average_frustration_level` is the mean of each student's worst severity (0 for none, 1 for low, up to 4
    for critical) over the students who were active or had a signal in the window. `is_imported` is recorded
    in `snapshot_data`: no detector has seen such a window, so its lack of signals means nothing. Raises
    ValueError unless the window ends after it starts.
    """
    if window_end <= window_start:
        raise ValueError(f"the window must end after it begins ({window_start}), but ends at {window_end}")
    pupils = pupils_of(classroom.pk)
    totals = totals_of(pupils, since=window_start, until=window_end, app_name=app_name, within=[classroom.pk])
    scope = Q(Q(classroom=classroom) | Q(classroom=None), student_id__in=pupils, app_name=app_name)
    worst = _worst_severities(scope, window_start, window_end)
    present = totals.pupils.union(worst)
    row = ClassroomMetricsSnapshot(
        classroom=classroom,
        app_name=app_name,
        window_start=window_start,
        window_end=window_end,
        student_count=len(pupils),
        active_count=totals.active,
        struggling_student_count=len(worst),
        average_frustration_level=sum(worst.values()) / len(present) if present else None,
        average_satisfaction_rating=_average_rating(scope, window_start, window_end),
        error_rate=totals.error_rate,
        correction_rate=totals.correction_share,
        hint_rate=totals.hint_rate,
        completion_rate=_completion_rate(totals, window_end - window_start),
        snapshot_data={
            "counts": totals.counts,
            "attempts": totals.attempts,
            "right": totals.right,
            "average_hesitation_s": totals.average_hesitation_s,
            "interventions": _interventions(classroom, app_name, window_start, window_end),
        }
        | ({"is_imported": True} if is_imported else {}),
    )
    ClassroomMetricsSnapshot.objects.bulk_create(
        [row], update_conflicts=True, unique_fields=_KEY, update_fields=_MEASURED
    )
    return ClassroomMetricsSnapshot.objects.get(
        classroom=classroom, app_name=app_name, window_start=window_start, window_end=window_end
    )


def start_of(moment: dt.datetime) -> dt.datetime:
    """Return the start of the window that contains `moment`, a multiple of five minutes."""
    length_s = int(WINDOW.total_seconds())
    return dt.datetime.fromtimestamp(int(moment.timestamp()) // length_s * length_s, tz=dt.UTC)


def window_before(now: dt.datetime) -> tuple[dt.datetime, dt.datetime]:
    """Return the start and end of the latest window whose rows have all arrived by `now`."""
    end = start_of(now - GRACE)
    return end - WINDOW, end


def take_due(
    classroom_ids: Iterable[uuid.UUID], *, now: dt.datetime, behind: Collection[uuid.UUID] = ()
) -> int:
    """Take each classroom's first snapshots of the latest window, and the final ones of an earlier window.

    Returns how many were taken. Windows without metrics are skipped. Classrooms whose detection is `behind`
    get no final snapshots, which would lack their signals.
    """
    taken = 0
    for classroom in Classroom.objects.filter(pk__in=list(classroom_ids)).order_by("pk"):
        for after in [dt.timedelta()] if classroom.pk in behind else [AGAIN_AFTER, dt.timedelta()]:
            begin, end = window_before(now - after)
            existing = classroom.snapshots.filter(
                window_start=begin, window_end=end, updated_at__gte=end + after
            )
            if existing.watched().exists():
                continue
            if windows := sorted(_windows_used(classroom, begin, end)):
                # All or nothing, because one app's snapshot marks the whole window as taken.
                with transaction.atomic():
                    for window in windows:
                        take_snapshot(classroom, window.app_name, begin, end)
                taken += len(windows)
    return taken


def take_missed(classroom_ids: Collection[uuid.UUID], *, before: dt.datetime, now: dt.datetime) -> int:
    """Backfill the windows that had ended by `before` but had no final snapshot by then. Return how many.

    This reaches as far back as detection catches up (`REBUILD`). Snapshots made by an import are left alone,
    because no detector has seen their metrics.
    """
    begin, end = start_of(now - REBUILD) + WINDOW, window_before(before)[1]
    if begin >= end:
        return 0
    is_final = Q(updated_at__range=(F("window_end") + AGAIN_AFTER, before))
    taken = 0
    for classroom in Classroom.objects.filter(pk__in=classroom_ids).order_by("pk"):
        existing = classroom.snapshots.filter(
            is_final | Q(snapshot_data__has_key="is_imported"), window_start__gte=begin
        )
        kept = map(Window._make, existing.values_list("classroom_id", "app_name", "window_start"))
        for _, app_name, start in sorted(_windows_used(classroom, begin, end).difference(kept)):
            take_snapshot(classroom, app_name, start, start + WINDOW)
            taken += 1
    return taken


def take_imported(windows: Collection[Window]) -> None:
    """Take the snapshots of imported windows.

    One that a worker took is kept, as it shows the class as it was then.
    """
    classrooms = Classroom.objects.in_bulk({window.classroom_id for window in windows})
    for classroom_id, app_name, start in sorted(windows):
        classroom = classrooms[classroom_id]
        existing = classroom.snapshots.filter(app_name=app_name, window_start=start)
        if not existing.watched().exists():
            take_snapshot(classroom, app_name, start, start + WINDOW, is_imported=True)


def _windows_used(classroom: Classroom, begin: dt.datetime, end: dt.datetime) -> set[Window]:
    """Return the windows, aligned to `begin`, with metrics of the classroom's students in this or no classroom.

    The students are passed as a list. With a join, the planner assumes that each has as many rows as the most
    active student, and scans the whole period.
    """
    pupils = pupils_of(classroom.pk)
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT DISTINCT app_name, date_bin(%s, timestamp, %s) FROM usability_metrics"
            " WHERE student_id = ANY(%s) AND timestamp >= %s AND timestamp < %s"
            " AND coalesce(classroom_id = %s, true)",
            [WINDOW, begin, pupils, begin, end, classroom.pk],
        )
        return {Window(classroom.pk, *row) for row in cursor.fetchall()}


def _worst_severities(scope: Q, begin: dt.datetime, end: dt.datetime) -> dict[str, int]:
    """Return the rank of the worst severity of each student who had an open event in the window."""
    events = FrustrationEvent.objects.filter(
        Q(ended_at__isnull=True) | Q(ended_at__gt=begin),
        Q(resolved_at__isnull=True) | Q(resolved_at__gt=begin),
        scope,
        detected_at__lt=end,
        detected_at__gte=begin - dt.timedelta(days=1),
    ).without_reference()
    worst: dict[str, int] = {}
    for student_id, severity in events.values_list("student_id", "severity"):
        worst[student_id] = max(worst.get(student_id, 0), EVENT_SEVERITY_RANK[severity])
    return worst


def _average_rating(scope: Q, begin: dt.datetime, end: dt.datetime) -> float | None:
    rows = SatisfactionRating.objects.filter(scope, created_at__gte=begin, created_at__lt=end)
    return rows.aggregate(mean=Avg("rating"))["mean"]


def _completion_rate(totals: Totals, length: dt.timedelta) -> float | None:
    """Return the completions per active student per minute, or None if nobody was active."""
    if not totals.active:
        return None
    return totals.counts.get("completion", 0) / totals.active / (length.total_seconds() / 60)


def _interventions(classroom: Classroom, app_name: str, begin: dt.datetime, end: dt.datetime) -> int:
    return Intervention.objects.filter(
        alert__classroom=classroom, alert__app_name=app_name, at__gte=begin, at__lt=end
    ).count()
