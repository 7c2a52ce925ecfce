"""Snapshots: summaries of what a classroom did in one app in one time window, kept for trends.

There is one snapshot per classroom, app and window. It is computed from stored rows, so taking it again gives
the same result, or a more complete one if rows arrived late. Snapshots are taken in batches, with a fixed
number of statements, because the time that a worker spends on them in Python is taken from detection.
"""

import datetime as dt
import itertools
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from django.contrib.postgres.aggregates import ArrayAgg
from django.db import connection, transaction
from django.db.models import F, Q

from gaia_site.database.plans import without_prepared_statements
from usability.detection.kinds import SignalFamily
from usability.models import Classroom, ClassroomMetricsSnapshot, Enrollment
from usability.policies import REBUILD
from usability.querysets import EVENT_SEVERITY_RANK
from usability.selectors.activity import NO_ACTIVITY, Period, Totals, totals_by_app

if TYPE_CHECKING:
    import uuid
    from collections.abc import Collection, Mapping, Sequence

    from django.db.models import QuerySet

WINDOW = dt.timedelta(minutes=5)
# A snapshot is first taken this long after its window ends, when the rows that were in flight have arrived.
GRACE = dt.timedelta(seconds=30)
# It is taken a second and final time after this long. An app's server may send minutes late, and detection
# accepts metrics up to ten minutes old.
AGAIN_AFTER = dt.timedelta(minutes=10)
# An import may span months, so its windows are taken this many at a time.
IMPORTED_A_BATCH = 100
# A faulty app may invent a name for every metric. Each snapshot reads the class's signals, and is sent to its sockets.
APPS_A_WINDOW = 32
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
# The app's name is made an expression to keep the planner off its index, which would read a day of everybody's rows.
_OF_CLASS = """
student_id = ANY(wanted.student_ids) AND app_name || '' = wanted.app_name
AND coalesce(classroom_id = wanted.classroom_id, true)
"""
# The interventions are read once for the whole batch, since no index finds those of one class in one window.
_REACTIONS = f"""
WITH helped AS MATERIALIZED (
  SELECT alert.classroom_id, app_name, at FROM usability_intervention
  JOIN teacher_dashboard_alerts AS alert ON alert.id = alert_id
  WHERE alert.classroom_id = ANY(%(classrooms)s) AND at >= %(since)s AND at < %(until)s
)
SELECT
  ARRAY(
    SELECT ARRAY[student_id, severity]::text[] FROM frustration_events
    WHERE {_OF_CLASS} AND event_type <> '{SignalFamily.REFERENCE}'
      AND detected_at >= since - interval '24 hours' AND detected_at < until
      AND coalesce(least(ended_at, resolved_at) > since, true)
  ),
  (
    SELECT avg(rating)::float8 FROM satisfaction_ratings
    WHERE {_OF_CLASS} AND created_at >= since AND created_at < until
  ),
  (
    SELECT count(*) FROM helped
    WHERE classroom_id = wanted.classroom_id AND app_name = wanted.app_name AND at >= since AND at < until
  )
FROM ROWS FROM (
  jsonb_to_recordset(%(wanted)s::jsonb)
  AS (classroom_id uuid, since timestamptz, until timestamptz, student_ids text[], app_name text)
) WITH ORDINALITY AS wanted
ORDER BY ordinality
"""  # noqa: S608 - constants alone


class Window(NamedTuple):
    """The classroom, app and start time that identify a snapshot."""

    classroom_id: uuid.UUID
    app_name: str
    start: dt.datetime


class _Reactions(NamedTuple):
    """A row of `_REACTIONS`: what detectors, students and teachers made of one app in one window."""

    signals: list[tuple[str, str]]  # the student and severity of each event that was open in the window
    average_rating: float | None
    interventions: int


def take_snapshot(
    classroom: Classroom, app_name: str, window_start: dt.datetime, window_end: dt.datetime
) -> ClassroomMetricsSnapshot:
    """Create or replace the snapshot of this classroom, app and window. Rates without data are None.

    `average_frustration_level` is the mean of each student's worst severity (0 for none, 1 for low, up to 4
    for critical) over the students who were active or had a signal in the window. Raises ValueError
    unless the window ends after it starts.
    """
    if window_end <= window_start:
        raise ValueError(f"the window must end after it begins ({window_start}), but ends at {window_end}")
    window = Window(classroom.pk, app_name, window_start.astimezone(dt.UTC))
    _take_windows([window], length=window_end - window.start, is_imported=False)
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


def find_due(
    classroom_ids: Collection[uuid.UUID], *, now: dt.datetime, behind: Collection[uuid.UUID] = ()
) -> set[tuple[uuid.UUID, dt.datetime]]:
    """Return the classroom and start of each window that lacks its first or final snapshots, in one query.

    It reads no metrics, so a window without any stays due. Classrooms whose detection is `behind` are due no
    final snapshots, which would lack their signals.
    """
    latest, final = window_before(now), window_before(now - AGAIN_AFTER)
    due = {(one, latest[0]) for one in classroom_ids}
    due |= {(one, final[0]) for one in classroom_ids if one not in behind}
    taken = ClassroomMetricsSnapshot.objects.watched().filter(
        Q(window_start=latest[0], window_end=latest[1], updated_at__gte=latest[1])
        | Q(window_start=final[0], window_end=final[1], updated_at__gte=final[1] + AGAIN_AFTER),
        classroom__in=classroom_ids,
    )
    return due.difference(taken.values_list("classroom_id", "window_start"))


def take_due(
    classroom_ids: Collection[uuid.UUID], *, now: dt.datetime, behind: Collection[uuid.UUID] = ()
) -> int:
    """Take the snapshots that `find_due` finds, one for each of the busiest apps, and return how many."""
    return _store(_of_busiest_apps(_periods(find_due(classroom_ids, now=now, behind=behind))))


def take_missed(classroom_ids: Collection[uuid.UUID], *, before: dt.datetime, now: dt.datetime) -> int:
    """Backfill the windows that had ended by `before` but had no final snapshot by then. Return how many.

    This reaches as far back as detection catches up (`REBUILD`). Snapshots made by an import are left alone,
    because no detector has seen their metrics.
    """
    begin, end = start_of(now - REBUILD) + WINDOW, window_before(before)[1]
    starts = [begin + place * WINDOW for place in range((end - begin) // WINDOW)]
    # Given the list of starts instead of a range, PostgreSQL 15 reads all snapshots of the classrooms.
    existing = ClassroomMetricsSnapshot.objects.filter(
        classroom__in=classroom_ids, window_start__gte=begin, window_start__lt=end
    )
    final = existing.watched().filter(
        window_end=F("window_start") + WINDOW, updated_at__range=(F("window_end") + AGAIN_AFTER, before)
    )
    missed = set(itertools.product(classroom_ids, starts)).difference(
        final.values_list("classroom_id", "window_start")
    )
    imported = _windows_of(existing.filter(snapshot_data__has_key="is_imported"))
    used = _of_busiest_apps(_periods(missed))
    return _store({key: totals for key, totals in used.items() if _window_of(*key) not in imported})


def take_imported(windows: Collection[Window]) -> None:
    """Take the snapshots of imported windows.

    They have `is_imported` in `snapshot_data`: no detector has seen such a window, so its lack of signals means
    nothing. One that a worker took is kept, as it shows the class as it was then.
    """
    # In order of time, so that a batch reads few daily partitions.
    in_order = sorted(windows, key=lambda one: one.start)
    for batch in itertools.batched(in_order, IMPORTED_A_BATCH, strict=False):
        keys, _, starts = map(set, zip(*batch, strict=True))
        existing = ClassroomMetricsSnapshot.objects.filter(classroom__in=keys, window_start__in=starts)
        _take_windows(set(batch) - _windows_of(existing.watched()), length=WINDOW, is_imported=True)


def _of_busiest_apps(periods: Sequence[Period]) -> dict[tuple[Period, str], Totals]:
    """Return the totals of each period in the `APPS_A_WINDOW` apps that sent the most metrics in it."""
    used = totals_by_app(periods)
    ranked: dict[Period, list[tuple[int, str]]] = {}
    for (period, app_name), totals in used.items():
        ranked.setdefault(period, []).append((-totals.metrics, app_name))
    return {
        (period, app_name): used[period, app_name]
        for period, apps in ranked.items()
        for _, app_name in sorted(apps)[:APPS_A_WINDOW]
    }


def _windows_of(snapshots: QuerySet[ClassroomMetricsSnapshot]) -> set[Window]:
    return set(map(Window._make, snapshots.values_list("classroom_id", "app_name", "window_start")))


def _window_of(period: Period, app_name: str) -> Window:
    return Window(period.classroom_id, app_name, period.since)


def _periods(
    starts: Collection[tuple[uuid.UUID, dt.datetime]], length: dt.timedelta = WINDOW
) -> list[Period]:
    """Return a period for each classroom and start, in their order, with the students now enrolled."""
    enrolled = Enrollment.objects.current().filter(classroom__in={key for key, _ in starts})
    pupils = dict(enrolled.values_list("classroom_id").annotate(pupils=ArrayAgg("student_id")))
    return [Period(key, start, start + length, tuple(pupils.get(key, ()))) for key, start in starts]


def _take_windows(windows: Collection[Window], *, length: dt.timedelta, is_imported: bool) -> None:
    """Take the snapshots of these windows, even of those without metrics."""
    periods = _periods([(one.classroom_id, one.start) for one in windows], length)
    used = totals_by_app(list(set(periods)))
    keys = zip(periods, (one.app_name for one in windows), strict=True)
    _store({key: used.get(key, NO_ACTIVITY) for key in keys}, is_imported=is_imported)


def _store(activity: Mapping[tuple[Period, str], Totals], *, is_imported: bool = False) -> int:
    """Create or replace the snapshot of each period and app, and return how many. Deleted classrooms get none.

    It is all or nothing, because one app's snapshot marks the whole window as taken.
    """
    if not activity:
        return 0
    # Every writer locks the rows in this order, or a worker and an import could deadlock.
    keys = sorted(activity)
    rows = [
        _snapshot(*key, activity[key], reactions, is_imported=is_imported)
        for key, reactions in zip(keys, _reactions(keys), strict=True)
    ]
    with transaction.atomic():
        # The classrooms come first, as they do for an admin who deletes some with their snapshots.
        held = Classroom.objects.hold(row.classroom_id for row in rows)
        rows = [row for row in rows if row.classroom_id in held]
        ClassroomMetricsSnapshot.objects.bulk_create(
            rows, update_conflicts=True, unique_fields=_KEY, update_fields=_MEASURED
        )
    return len(rows)


def _reactions(keys: Sequence[tuple[Period, str]]) -> list[_Reactions]:
    """Return the reactions in each period and app, in the order of `keys`."""
    wanted = [period._asdict() | {"app_name": app_name} for period, app_name in keys]
    params = {
        "wanted": msgspec.json.encode(wanted).decode(),
        "classrooms": [period.classroom_id for period, _ in keys],
        "since": min(period.since for period, _ in keys),
        "until": max(period.until for period, _ in keys),
    }
    # A generic plan would not know how short the time range is, and would read all alerts of the classes.
    with without_prepared_statements(), connection.cursor() as cursor:
        cursor.execute(_REACTIONS, params)
        return [_Reactions(*row) for row in cursor.fetchall()]


def _snapshot(
    period: Period, app_name: str, totals: Totals, reactions: _Reactions, *, is_imported: bool
) -> ClassroomMetricsSnapshot:
    worst: dict[str, int] = {}
    for student_id, severity in reactions.signals:
        worst[student_id] = max(worst.get(student_id, 0), EVENT_SEVERITY_RANK[severity])
    present = totals.pupils.union(worst)
    return ClassroomMetricsSnapshot(
        classroom_id=period.classroom_id,
        app_name=app_name,
        window_start=period.since,
        window_end=period.until,
        student_count=len(period.student_ids),
        active_count=totals.active,
        struggling_student_count=len(worst),
        average_frustration_level=sum(worst.values()) / len(present) if present else None,
        average_satisfaction_rating=reactions.average_rating,
        error_rate=totals.error_rate,
        correction_rate=totals.correction_share,
        hint_rate=totals.hint_rate,
        completion_rate=_completion_rate(totals, period.until - period.since),
        snapshot_data={
            "counts": totals.counts,
            "attempts": totals.attempts,
            "right": totals.right,
            "average_hesitation_s": totals.average_hesitation_s,
            "interventions": reactions.interventions,
        }
        | ({"is_imported": True} if is_imported else {}),
    )


def _completion_rate(totals: Totals, length: dt.timedelta) -> float | None:
    """Return the completions per active student per minute, or None if nobody was active."""
    if not totals.active:
        return None
    return totals.counts.get("completion", 0) / totals.active / (length.total_seconds() / 60)
