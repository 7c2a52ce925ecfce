"""Custom querysets of the usability models.

They read and delete rows, and create the row for a new pseudonym. Updates belong in `services`. None of them
checks permissions, which is the job of `access`.
"""

import datetime as dt
import uuid
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Self

from django.contrib.postgres.aggregates import ArrayAgg
from django.db import connection, models
from django.db.models import Avg, Case, Exists, IntegerField, OuterRef, Q, Value, When
from django.utils import timezone

from usability.detection.kinds import SignalFamily
from usability.kinds import AlertState

if TYPE_CHECKING:
    from usability.models import UsabilityMetric

EVENT_SEVERITY_RANK = {"low": 1, "medium": 2, "high": 3, "critical": 4}
ALERT_SEVERITY_RANK = {"info": 1, "warning": 2, "critical": 3}

# Ingest (usability.ingest.decode) only accepts a metric whose timestamp is within these bounds of its receipt
# time. A metric's id contains its receipt time, so the id alone tells which partitions can hold the row.
TIMESTAMP_BEFORE_RECEIPT = dt.timedelta(days=7)
TIMESTAMP_AFTER_RECEIPT = dt.timedelta(minutes=5)
# Detection ignores a metric that was older on receipt than its profile's `late_s`. This caps that age, so
# that older daily partitions need not be searched.
OLDEST_THAT_COUNTS = dt.timedelta(days=1)
# How far the time in a metric's id may be from its `received_at`. They can differ for a row that was not
# stored by ingest. The margin also covers a batch that was queued in ingest, whose timestamps were validated
# against its arrival time.
CLOCKS_APART = dt.timedelta(seconds=30)
# Smaller values are left out of ratios. Ingest accepts any non-negative number, and PostgreSQL raises an
# error if a quotient underflows a double.
NEXT_TO_NOTHING = 1e-100
# How long a lesson lasts if its teacher does not end it: a double period.
LESSON_LENGTH = dt.timedelta(minutes=90)


@models.Field.register_lookup
class AnyOf(models.Lookup):
    """An `__any` lookup: like `__in`, but it sends the values as one array parameter.

    Use it for long lists of plain values. With more than 65,535, `__in` has to inline them in the statement.
    """

    lookup_name = "any"

    def get_prep_lookup(self) -> list[Any]:
        """Return the values as a list, which psycopg sends as an array."""
        return list(self.rhs)

    def as_sql(self, compiler: Any, connection: Any) -> tuple[str, list[Any]]:
        """Return the SQL condition and its parameters."""
        column, parameters = self.process_lhs(compiler, connection)
        return f"{column} = ANY(%s)", [*parameters, self.rhs]


def severity_rank(ranks: dict[str, int]) -> Case:
    """Return an expression that maps `severity` to its rank. A worse severity has a higher rank."""
    return Case(
        *(When(severity=name, then=Value(rank)) for name, rank in ranks.items()),
        default=Value(0),
        output_field=IntegerField(),
    )


def moment_of(metric_id: uuid.UUID) -> dt.datetime:
    """Return the timestamp embedded in a UUIDv7, to the millisecond (RFC 9562, section 5.7)."""
    return dt.datetime.fromtimestamp((metric_id.int >> 80) / 1000, tz=dt.UTC)


class StudentQuerySet(models.QuerySet):
    """Queries on students."""

    def unassigned(self) -> Self:
        """Return the students without a current enrollment."""
        places = self.model.enrollments.field.model.objects.current()
        return self.filter(~Exists(places.filter(student=OuterRef("student_id"))))

    def unknown(self) -> Self:
        """Return the students who are on no roster and were never enrolled.

        Those who have left are not included.
        """
        return self.filter(sourced_id=None, enrollments=None)

    def ensure(self, apps: Mapping[str, str]) -> None:
        """Create the students that do not exist yet. `apps` maps each pseudonym to the app that reported it.

        Existing students are unchanged. They are filtered out before the INSERT, which would otherwise block
        on rows that a roster import is updating.
        """
        existing = self.filter(student_id__in=apps).values_list("student_id", flat=True)
        missing = sorted(apps.keys() - set(existing))
        rows = [self.model(student_id=name, first_seen_app=apps[name]) for name in missing]
        self.bulk_create(rows, ignore_conflicts=True)

    def hold(self, apps: Mapping[str, str]) -> None:
        """Like `ensure`, but an erasure of these students then waits until the transaction has ended.

        Call it before inserting rows that refer to them. A foreign key takes the same lock, but only at the
        commit, which fails if the student is gone by then. Django has no way to ask for this weakest row lock.
        """
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT student_id FROM usability_student WHERE student_id = ANY(%s) FOR KEY SHARE",
                [list(apps)],
            )
            held = {student_id for (student_id,) in cursor.fetchall()}
        self.ensure({student_id: apps[student_id] for student_id in apps.keys() - held})


class EnrollmentQuerySet(models.QuerySet):
    """Queries on enrollments."""

    def current(self) -> Self:
        """Return the enrollments that have not ended, in classrooms that are not archived."""
        return self.filter(ended_on__isnull=True, classroom__is_archived=False)

    def lock(self) -> None:
        """Lock the enrollments until the transaction ends, in primary key order to avoid deadlocks."""
        list(self.select_for_update(no_key=True).order_by("pk").values("pk"))

    def lessons(
        self, since: dt.datetime, until: dt.datetime
    ) -> Iterable[tuple[uuid.UUID, dt.datetime, dt.datetime, list[str]]]:
        """Return the lessons that overlap the period, as (classroom id, start, end, student ids).

        They are ordered by start. If two lessons of a student overlap, the student counts in the later one.
        """
        ran = self.current().filter(
            classroom__lesson_ends_at__gt=since, classroom__lesson_begun_at__lte=until
        )
        return (
            ran.values_list("classroom_id", "classroom__lesson_begun_at", "classroom__lesson_ends_at")
            .annotate(learners=ArrayAgg("student_id"))
            .order_by("classroom__lesson_begun_at", "classroom_id")
        )


class ClassroomQuerySet(models.QuerySet):
    """Queries on classrooms."""

    def for_teacher(self, teacher: Any) -> Self:
        """Return the classrooms that `teacher` teaches."""
        return self.filter(teachers__user=teacher)

    def hold(self, keys: Iterable[uuid.UUID | None]) -> set[uuid.UUID]:
        """Return the classrooms among `keys` that still exist. They cannot be deleted until the transaction ends.

        The lock is that of `StudentQuerySet.hold`, so it does not wait for teachers, workers or an import.
        """
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT id FROM usability_classroom WHERE id = ANY(%s::uuid[]) ORDER BY id FOR KEY SHARE",
                [list(set(keys))],
            )
            return {key for (key,) in cursor.fetchall()}


class UsabilityMetricQuerySet(models.QuerySet):
    """Queries on reported metrics."""

    def for_student(
        self, student_id: str, app_name: str | None = None, since: dt.datetime | None = None
    ) -> Self:
        """Return a student's metrics, oldest first, optionally limited to one app and a start time."""
        rows = self.filter(student_id=student_id)
        if app_name is not None:
            rows = rows.filter(app_name=app_name)
        if since is not None:
            rows = rows.filter(timestamp__gte=since)
        return rows.order_by("timestamp", "id")

    def of_type(self, metric_type: str, since: dt.datetime) -> Self:
        """Return the metrics of one type from `since` on, oldest first."""
        return self.filter(metric_type=metric_type, timestamp__gte=since).order_by("timestamp", "id")

    def with_id(self, metric_id: uuid.UUID) -> UsabilityMetric:
        """Return the metric with this id, or raise `DoesNotExist`.

        No index starts with the id, so `get(pk=…)` would scan every partition. The receipt time embedded in
        the id narrows the search to the days that can hold the row, and to the table pages written around
        that time.
        """
        received = moment_of(metric_id)
        return self.get(
            id=metric_id,
            received_at__gte=received - CLOCKS_APART,
            received_at__lte=received + CLOCKS_APART,
            timestamp__gte=received - TIMESTAMP_BEFORE_RECEIPT - CLOCKS_APART,
            timestamp__lte=received + TIMESTAMP_AFTER_RECEIPT + dt.timedelta(seconds=1),
        )


OPEN_EVENT = Q(ended_at=None, resolved_at=None)


class FrustrationEventQuerySet(models.QuerySet):
    """Queries on frustration events."""

    def worst_first(self) -> Self:
        """Order by severity, worst first, and then oldest first."""
        return self.order_by(severity_rank(EVENT_SEVERITY_RANK).desc(), "detected_at", "id")

    def without_reference(self) -> Self:
        """Exclude the events of the `reference` detector, which exist for comparison and are not real struggles."""
        return self.exclude(event_type=SignalFamily.REFERENCE)

    def open(self) -> Self:
        """Return the events whose episode is still going on and that nobody has resolved."""
        return self.filter(OPEN_EVENT)

    def unresolved(self) -> Self:
        """Return the events without `resolved_at`, worst and oldest first."""
        return self.filter(resolved_at__isnull=True).worst_first()

    def for_student(self, student_id: str) -> Self:
        """Return a student's events, newest first."""
        return self.filter(student_id=student_id).order_by("-detected_at", "-id")

    def with_severity(self, severity: str) -> Self:
        """Return the events of one severity, newest first."""
        return self.filter(severity=severity).order_by("-detected_at", "-id")

    def delete_older_than(self, age: dt.timedelta, *, now: dt.datetime | None = None) -> int:
        """Delete the events that were over more than `age` ago (see `over_before`), and return their number."""
        rows = self.over_before((now or timezone.now()) - age)
        return rows.delete()[1].get(self.model._meta.label, 0)  # noqa: SLF001

    def over_before(self, moment: dt.datetime) -> Self:
        """Return the events that were resolved before `moment`, or that ended before it and were never resolved."""
        return self.resolved_before(moment) | self.ended_unresolved_before(moment)

    def resolved_before(self, moment: dt.datetime) -> Self:
        """Return the events that were resolved before `moment`."""
        return self.filter(resolved_at__lt=moment)

    def ended_unresolved_before(self, moment: dt.datetime) -> Self:
        """Return the events that ended before `moment` and were never resolved."""
        # The condition on `detected_at` is redundant, but lets the query use the index of unresolved events.
        return self.filter(resolved_at__isnull=True, ended_at__lt=moment, detected_at__lt=moment)


class SatisfactionRatingQuerySet(models.QuerySet):
    """Queries on ratings."""

    def for_student(self, student_id: str) -> Self:
        """Return a student's ratings, newest first."""
        return self.filter(student_id=student_id).order_by("-created_at", "-id")

    def average_for_app(self, app_name: str) -> float | None:
        """Return an app's mean rating, or None if it has no ratings."""
        return self.filter(app_name=app_name).aggregate(mean=Avg("rating"))["mean"]

    def recent(self, limit: int) -> Self:
        """Return the newest `limit` ratings, newest first. Raises ValueError if `limit` is below 1."""
        if limit < 1:
            raise ValueError(f"limit must be at least 1, not {limit}")
        return self.order_by("-created_at", "-id")[:limit]

    def recent_average_for_student(self, student_id: str, since: dt.datetime) -> float | None:
        """Return a student's mean rating from `since` on, or None if there are no ratings."""
        return self.filter(student_id=student_id, created_at__gte=since).aggregate(mean=Avg("rating"))["mean"]

    def with_feedback(self, app_name: str | None = None) -> Self:
        """Return the ratings that have feedback text, newest first."""
        rows = self.exclude(feedback_text="")
        if app_name is not None:
            rows = rows.filter(app_name=app_name)
        return rows.order_by("-created_at", "-id")


# A reopened alert is new again, but keeps the `acknowledged_at` of its first acknowledgement.
UNACKNOWLEDGED = Q(acknowledged_at=None) | Q(state=AlertState.NEW)


class TeacherDashboardAlertQuerySet(models.QuerySet):
    """Queries on alerts."""

    def for_teacher(self, teacher: Any) -> Self:
        """Return the alerts of a teacher's classrooms, newest first. `teacher` is a user or a user's primary key.

        Alerts addressed to another teacher are excluded.
        """
        return (
            self.filter(classroom__teachers__user=teacher)
            .filter(Q(teacher__isnull=True) | Q(teacher=teacher))
            .order_by("-created_at", "-id")
        )

    def worst_first(self) -> Self:
        """Order by severity, worst first, and then oldest first."""
        return self.order_by(severity_rank(ALERT_SEVERITY_RANK).desc(), "detected_at", "id")

    def open(self) -> Self:
        """Return the alerts on which a teacher can still act.

        The filter matches the partial index `alert_open`.
        """
        return self.filter(closed_at__isnull=True)

    def closed(self) -> Self:
        """Return the alerts that are resolved, dismissed or expired."""
        return self.filter(closed_at__isnull=False)

    def after(self, seq: int) -> Self:
        """Return the alerts that changed after the cursor `seq`, in order of change."""
        return self.filter(seq__gt=seq).order_by("seq")

    def unacknowledged(self) -> Self:
        """Return the open alerts that nobody has acknowledged, worst and oldest first."""
        return self.filter(UNACKNOWLEDGED).open().worst_first()

    def struggling_students(self, app_name: str) -> Self:
        """Return the sorted, distinct pseudonyms of the students with an open alert in this app."""
        return (
            self.open()
            .filter(app_name=app_name, student__isnull=False)
            .order_by("student_id")
            .values_list("student_id", flat=True)
            .distinct()
        )

    def delete_older_than(self, age: dt.timedelta, *, now: dt.datetime | None = None) -> int:
        """Delete the alerts that were closed more than `age` ago, and return their number."""
        rows = self.over_before((now or timezone.now()) - age)
        return rows.delete()[1].get(self.model._meta.label, 0)  # noqa: SLF001

    def over_before(self, moment: dt.datetime) -> Self:
        """Return the alerts that were closed before `moment`."""
        return self.closed().filter(closed_at__lt=moment)


class ClassroomMetricsSnapshotQuerySet(models.QuerySet):
    """Queries on snapshots."""

    def for_classroom(self, classroom: Any, since: dt.datetime | None = None) -> Self:
        """Return a classroom's snapshots, oldest first, optionally only of windows that start at or after `since`."""
        rows = self.filter(classroom=classroom)
        if since is not None:
            rows = rows.filter(window_start__gte=since)
        return rows.order_by("window_start", "app_name")

    def watched(self) -> Self:
        """Return the snapshots that a worker took, excluding those made by an import."""
        return self.exclude(snapshot_data__has_key="is_imported")
