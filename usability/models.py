"""The usability models: the roster, what apps report, what was detected and what teachers did.

Apps know a student only by a pseudonym, `student_id`. The name is stored in `Student.display_name` and
nowhere else. Every relation states its delete behaviour, every state column has a check constraint, and every
query of the portal, the admin or the API has an index.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime, timedelta

from django.conf import settings
from django.core.validators import RegexValidator
from django.db import models
from django.db.models import F, Q
from django.db.models.functions import Now
from django.utils import timezone
from uuid_utils.compat import uuid7

from usability import querysets
from usability.kinds import (
    OPEN_ALERT_STATES,
    AlertSeverity,
    AlertState,
    AlertVerb,
    EventSeverity,
    HealthMeasure,
    InterventionKind,
    ProfileState,
    RunState,
    TeacherRole,
)
from usability.xapi import models as xapi_models  # noqa: F401  Django finds its tables through this module

# The format of pseudonyms, session ids and item ids. Spaces are excluded so that an id cannot hold free text.
ID_PATTERN = r"^[A-Za-z0-9._:/-]+\Z"
# The same pattern in PostgreSQL's syntax, for CHECK constraints.
ID_PATTERN_SQL = r"^[A-Za-z0-9._:/-]+$"
SEAT_PATTERN = r"^[A-Z]{1,2}[1-9][0-9]?\Z"
SEAT_PATTERN_SQL = r"^([A-Z]{1,2}[1-9][0-9]?)?$"
SLUG_PATTERN_SQL = r"^[a-z0-9_-]{1,50}$"

valid_id = RegexValidator(ID_PATTERN, "Only letters, digits and . _ : / - are allowed.")
valid_seat = RegexValidator(SEAT_PATTERN, "A seat is a column letter and a row number, such as C2.")

USER = settings.AUTH_USER_MODEL

# A help request that raised no alert (because it arrived late, say) expires after this long, as its alert
# would have.
HELP_RUNS_OUT = timedelta(minutes=15)


def _one_of(field: str, choices: type[models.TextChoices], name: str) -> models.CheckConstraint:
    return models.CheckConstraint(condition=Q(**{f"{field}__in": choices.values}), name=name)


class Stamped(models.Model):
    """An abstract model with a time-ordered UUIDv7 primary key and creation and update timestamps."""

    id = models.UUIDField(primary_key=True, default=uuid7, editable=False)
    created_at = models.DateTimeField(default=timezone.now, db_default=Now(), editable=False)
    updated_at = models.DateTimeField(auto_now=True)

    class Meta:
        abstract = True


# ---------------------------------------------------------------- the roster


class School(Stamped):
    """A school, whose time zone defines the days and quiet hours of its classrooms."""

    name = models.CharField(max_length=200)
    time_zone = models.CharField(
        max_length=64,
        default="UTC",
        help_text=(
            "An IANA time zone name, such as Europe/London. It defines the school's days and quiet hours."
        ),
    )
    sourced_id = models.CharField(
        max_length=255,
        null=True,
        blank=True,
        unique=True,
        help_text="The school's sourcedId in OneRoster (orgs.csv). Empty if no roster has listed it.",
    )

    class Meta:
        ordering = ["name", "id"]

    def __str__(self) -> str:
        return self.name


class Classroom(Stamped):
    """A class of students. `alert_seq` is the counter that numbers the changes to its alerts."""

    school = models.ForeignKey(School, on_delete=models.PROTECT, related_name="classrooms")
    name = models.CharField(max_length=200)
    subject = models.CharField(max_length=100, blank=True, default="")
    sourced_id = models.CharField(
        max_length=255,
        null=True,
        blank=True,
        unique=True,
        help_text="The class's sourcedId in OneRoster (classes.csv). Empty if no roster has listed it.",
    )
    app_names = models.JSONField(
        default=list,
        blank=True,
        help_text=(
            "The apps that this class uses. Outside a lesson, the metrics of a pupil in several classes "
            "count in the class that lists the app."
        ),
    )
    alert_seq = models.BigIntegerField(
        default=0,
        editable=False,
        help_text="The last sequence number given to a change in this class or its alerts.",
    )
    paused_until = models.DateTimeField(
        null=True,
        blank=True,
        help_text=(
            "Until this time, only help requests interrupt the teacher; other alerts are just listed. Empty "
            "if no pause is set."
        ),
    )
    lesson_begun_at = models.DateTimeField(
        null=True,
        blank=True,
        help_text=(
            "When the latest lesson began, or empty if none has. During a lesson, the pupils' activity "
            "counts in this class rather than in their other classes."
        ),
    )
    lesson_ends_at = models.DateTimeField(null=True, blank=True)
    is_archived = models.BooleanField(default=False)

    objects = querysets.ClassroomQuerySet.as_manager()

    class Meta:
        ordering = ["name", "id"]
        indexes = [models.Index(fields=["lesson_ends_at"], name="classroom_by_lesson_end")]
        constraints = [
            models.CheckConstraint(condition=Q(alert_seq__gte=0), name="classroom_alert_seq_not_negative"),
        ]

    def __str__(self) -> str:
        return self.name

    def lesson_until(self, now: datetime) -> datetime | None:
        """Return when the lesson that a teacher started will end, or None if none is running at `now`."""
        begun_at, ends_at = self.lesson_begun_at, self.lesson_ends_at
        return ends_at if begun_at and ends_at and begun_at <= now < ends_at else None


class Student(Stamped):
    """A student. Apps, metrics and logs use only the pseudonym, `student_id`."""

    student_id = models.CharField(max_length=50, unique=True, validators=[valid_id])
    display_name = models.CharField(max_length=200, blank=True, default="")
    school = models.ForeignKey(
        School, null=True, blank=True, on_delete=models.SET_NULL, related_name="students"
    )
    sourced_id = models.CharField(  # noqa: DJ001  nullable like the other roster ids
        max_length=255,
        null=True,
        blank=True,
        help_text="The pupil's sourcedId in OneRoster (users.csv). Empty if no roster has listed the pupil.",
    )
    first_seen_app = models.CharField(
        max_length=50,
        blank=True,
        default="",
        help_text=(
            "The app that reported this pupil before they were on any roster. Empty if the pupil was added "
            "in another way."
        ),
    )

    objects = querysets.StudentQuerySet.as_manager()

    class Meta:
        ordering = ["student_id"]
        indexes = [models.Index(fields=["school", "student_id"], name="student_of_school")]
        constraints = [
            models.CheckConstraint(condition=Q(student_id__regex=ID_PATTERN_SQL), name="student_id_is_an_id"),
            # A partial unique index cannot be the target of a foreign key, so PostgreSQL takes a weaker row
            # lock to update the column. An import that sets it therefore does not block writers of rows that
            # reference the student.
            models.UniqueConstraint(
                fields=["sourced_id"], condition=Q(sourced_id__isnull=False), name="student_of_roster_once"
            ),
        ]

    def __str__(self) -> str:
        return self.display_name or self.student_id


class Enrollment(Stamped):
    """A student's membership of a classroom, with their seat. It has ended once `ended_on` is set."""

    student = models.ForeignKey(
        Student, to_field="student_id", on_delete=models.CASCADE, related_name="enrollments"
    )
    classroom = models.ForeignKey(Classroom, on_delete=models.CASCADE, related_name="enrollments")
    seat = models.CharField(max_length=4, blank=True, default="", validators=[valid_seat])
    sourced_id = models.CharField(
        max_length=255,
        null=True,
        blank=True,
        unique=True,
        help_text=(
            "The enrollment's sourcedId in OneRoster (enrollments.csv). Empty if no roster has listed it."
        ),
    )
    snoozed_until = models.DateTimeField(
        null=True,
        blank=True,
        help_text=(
            "Until this time, only help requests and critical alerts about this pupil interrupt the "
            "teacher. Empty if no snooze is set."
        ),
    )
    helped_at = models.DateTimeField(
        null=True,
        blank=True,
        help_text="When a teacher last noted helping this pupil without an alert. Empty if none has.",
    )
    ended_on = models.DateField(null=True, blank=True)

    objects = querysets.EnrollmentQuerySet.as_manager()

    class Meta:
        constraints = [
            models.UniqueConstraint(
                fields=["classroom", "student"], condition=Q(ended_on__isnull=True), name="enrolled_once"
            ),
            models.UniqueConstraint(
                fields=["classroom", "seat"],
                condition=Q(ended_on__isnull=True) & ~Q(seat=""),
                name="seat_taken_once",
            ),
            models.CheckConstraint(condition=Q(seat__regex=SEAT_PATTERN_SQL), name="seat_is_a_place"),
        ]

    def __str__(self) -> str:
        return f"{self.student_id} in {self.classroom_id}"


class ClassroomTeacher(Stamped):
    """A teacher's assignment to a classroom, which grants access to it."""

    Role = TeacherRole

    classroom = models.ForeignKey(Classroom, on_delete=models.CASCADE, related_name="teachers")
    user = models.ForeignKey(USER, on_delete=models.CASCADE, related_name="taught_classrooms")
    role = models.CharField(max_length=20, choices=Role.choices, default=Role.LEAD)
    sourced_id = models.CharField(  # noqa: DJ001
        max_length=255,
        null=True,
        blank=True,
        help_text=(
            "The sourcedId of the teacher's enrollment in OneRoster (enrollments.csv). Empty if no roster "
            "has listed it."
        ),
    )
    user_sourced_id = models.CharField(  # noqa: DJ001
        max_length=255,
        null=True,
        blank=True,
        help_text=(
            "The teacher's sourcedId in OneRoster (users.csv). Empty if no roster has listed this assignment."
        ),
    )

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["classroom", "user"], name="teaches_once"),
            _one_of("role", TeacherRole, "classroom_teacher_role_known"),
        ]

    def __str__(self) -> str:
        return f"{self.user_id} of {self.classroom_id}"


# ---------------------------------------------------------------- what apps report


class App(Stamped):
    """An education app, with the metric types it may send in addition to the standard ones."""

    name = models.CharField(max_length=50, unique=True, validators=[valid_id])
    title = models.CharField(max_length=200, blank=True, default="")
    metric_types = models.JSONField(
        default=list,
        blank=True,
        help_text="The custom metric types that the app may send, in addition to the standard ones.",
    )

    class Meta:
        ordering = ["name"]
        constraints = [
            models.CheckConstraint(condition=Q(name__regex=ID_PATTERN_SQL), name="app_name_is_an_id")
        ]

    def __str__(self) -> str:
        return self.title or self.name


class UsabilityMetric(models.Model):
    """One metric that an app reported about one student.

    The table is partitioned by time, so its primary key in the database is `(student_id, timestamp, id)`.
    Django is told that the key is `id` alone, because the admin does not support composite keys. Use
    `objects.with_id` to look up a metric by id.
    """

    id = models.UUIDField(primary_key=True, default=uuid7, editable=False)
    timestamp = models.DateTimeField()
    received_at = models.DateTimeField(default=timezone.now, db_default=Now())
    metric_value = models.FloatField()
    classroom = models.ForeignKey(
        Classroom,
        null=True,
        on_delete=models.DO_NOTHING,
        db_constraint=False,
        db_index=False,
        related_name="+",
        help_text=(
            "The class in which the metric counted when it was received. Empty if the pupil was in no class."
        ),
    )
    student_id = models.CharField(max_length=50)
    app_name = models.CharField(max_length=50)
    metric_type = models.CharField(max_length=100)
    # Null rather than "": some apps send most metrics without a session id, and a null takes no space.
    session_id = models.CharField(max_length=100, null=True)  # noqa: DJ001
    metadata = models.JSONField(null=True)

    objects = querysets.UsabilityMetricQuerySet.as_manager()

    class Meta:
        verbose_name = "metric"
        db_table = "usability_metrics"

    def __str__(self) -> str:
        return f"{self.metric_type} of {self.student_id} in {self.app_name}"


class MetricHour(models.Model):
    """The hourly rollup of one student's metrics of one type, app and classroom. Hours are in UTC.

    `usability.storage.hours` maintains it. It is a table, or a view if TimescaleDB keeps it as a continuous
    aggregate.
    """

    pk = models.CompositePrimaryKey("student_id", "hour", "app_name", "metric_type", "classroom_id")
    student_id = models.CharField(max_length=50)
    hour = models.DateTimeField()
    app_name = models.CharField(max_length=50)
    metric_type = models.CharField(max_length=100)
    classroom_id = models.UUIDField()  # `hours.NO_CLASS` for metrics without a classroom
    n = models.IntegerField()
    total = models.FloatField()
    right_answers = models.IntegerField()
    late = models.IntegerField()
    last_received = models.DateTimeField()

    class Meta:
        db_table = "usability_metrics_hourly"

    def __str__(self) -> str:
        return f"{self.n} of {self.metric_type} of {self.student_id} in {self.app_name}"


class MetricHoursMark(models.Model):
    """The watermark of the hourly rollup, a single row.

    Every metric received before `counted_until` has been rolled up. The next step advances it by at most
    `step_s` seconds.
    """

    id = models.SmallIntegerField(primary_key=True, default=1)
    counted_until = models.DateTimeField()
    step_s = models.FloatField(default=60.0)

    class Meta:
        db_table = "usability_metrics_hourly_mark"
        constraints = [models.CheckConstraint(condition=Q(id=1), name="metric_hours_have_one_mark")]

    def __str__(self) -> str:
        return f"metrics received before {self.counted_until} are counted"


class IngestBatch(models.Model):
    """The id of a stored batch, which makes retries idempotent. Inserted in the same transaction as the batch."""

    # The namespace of the batch id: the app for an API key, or the app and student for a session token.
    scope = models.CharField(max_length=120)
    batch_id = models.CharField(max_length=100)
    fingerprint = models.BinaryField(
        max_length=16,
        help_text=(
            "A digest of the request body, used to reject an Idempotency-Key that is reused with a "
            "different body. Empty for a batch that is identified by its own id."
        ),
    )
    first_help_id = models.UUIDField(
        null=True,
        blank=True,
        help_text=(
            "The id of the batch's first help request, used to repeat the response to a retry. Empty if the "
            "batch has none."
        ),
    )
    rejections = models.BinaryField(
        null=True,
        blank=True,
        help_text=(
            "One status byte per metric, up to the last rejected one, used to repeat the response to a "
            "retry. Empty if no metric was rejected."
        ),
    )
    received_at = models.DateTimeField(default=timezone.now, db_default=Now())

    class Meta:
        verbose_name = "ingest batch"
        verbose_name_plural = "ingest batches"
        constraints = [models.UniqueConstraint(fields=["scope", "batch_id"], name="batch_stored_once")]
        indexes = [models.Index(fields=["received_at"], name="batch_by_age")]

    def __str__(self) -> str:
        return f"{self.scope} {self.batch_id}"


class AppHealthCount(models.Model):
    """An hourly counter of an app's health, such as rejected metrics. It is not tied to any student."""

    Measure = HealthMeasure

    app_name = models.CharField(max_length=50)
    hour = models.DateTimeField()
    measure = models.CharField(max_length=20, choices=Measure.choices)
    label = models.CharField(
        max_length=100,
        blank=True,
        default="",
        help_text=(
            "What is counted, depending on the measure: a rejection reason, a clicked item or element, or "
            "an SDK version. Empty for accepted and late metrics."
        ),
    )
    count = models.BigIntegerField(default=0)

    class Meta:
        constraints = [
            models.UniqueConstraint(
                fields=["app_name", "hour", "measure", "label"], name="app_health_counted_once"
            ),
            _one_of("measure", HealthMeasure, "app_health_measure_known"),
        ]
        indexes = [models.Index(fields=["hour", "id"], name="app_health_by_age")]

    def __str__(self) -> str:
        return f"{self.app_name} {self.measure} {self.label}: {self.count}"


class SatisfactionRating(Stamped):
    """A student's rating of one session in an app."""

    student = models.ForeignKey(
        Student, to_field="student_id", on_delete=models.CASCADE, related_name="ratings", db_index=False
    )
    classroom = models.ForeignKey(
        Classroom, null=True, blank=True, on_delete=models.SET_NULL, related_name="ratings"
    )
    app_name = models.CharField(max_length=50)
    session_id = models.CharField(max_length=100)
    rating = models.PositiveSmallIntegerField()
    feedback_text = models.CharField(max_length=1000, blank=True, default="")

    objects = querysets.SatisfactionRatingQuerySet.as_manager()

    class Meta:
        db_table = "satisfaction_ratings"
        constraints = [
            models.UniqueConstraint(
                fields=["student", "app_name", "session_id"], name="one_rating_a_sitting"
            ),
            models.CheckConstraint(condition=Q(rating__gte=1, rating__lte=5), name="rating_from_1_to_5"),
        ]
        indexes = [
            models.Index(fields=["student", "-created_at"], name="rating_of_student"),
            models.Index(fields=["app_name", "-created_at"], name="rating_of_app"),
            models.Index(fields=["-created_at"], name="rating_by_time"),
            models.Index(fields=["rating", "id"], name="rating_by_value"),
        ]

    def __str__(self) -> str:
        return f"{self.rating} by {self.student_id} for {self.app_name}"


# ---------------------------------------------------------------- what was detected


class FrustrationEvent(Stamped):
    """The stored record of an episode. It holds observed behaviour and evidence, not a claim about feelings."""

    Severity = EventSeverity

    student = models.ForeignKey(
        Student,
        to_field="student_id",
        on_delete=models.CASCADE,
        related_name="frustration_events",
        db_index=False,
    )
    classroom = models.ForeignKey(
        Classroom,
        null=True,
        blank=True,
        on_delete=models.SET_NULL,
        related_name="frustration_events",
        db_index=False,
    )
    app_name = models.CharField(max_length=50)
    event_type = models.CharField(max_length=50, help_text="The signal family, such as accuracy or pause.")
    severity = models.CharField(max_length=10, choices=Severity.choices)
    details = models.JSONField(
        default=dict,
        help_text="The evidence, such as the measured numbers and the thresholds that they crossed.",
    )
    detected_at = models.DateTimeField(help_text="When the episode began, by the metrics' timestamps.")
    ended_at = models.DateTimeField(null=True, blank=True)
    acknowledged_at = models.DateTimeField(null=True, blank=True)
    acknowledged_by = models.ForeignKey(
        USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+"
    )
    resolved_at = models.DateTimeField(null=True, blank=True)
    resolved_by = models.ForeignKey(USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+")
    revision = models.PositiveIntegerField(
        default=0,
        help_text=(
            "The number of the latest change to the episode that detection has stored, counting from 1."
        ),
    )
    detector = models.CharField(max_length=50, blank=True, default="")
    params_version = models.CharField(max_length=50, blank=True, default="")

    objects = querysets.FrustrationEventQuerySet.as_manager()

    class Meta:
        verbose_name = "struggle signal"
        db_table = "frustration_events"
        constraints = [
            models.UniqueConstraint(
                fields=["student", "app_name", "event_type"],
                condition=Q(ended_at__isnull=True, resolved_at__isnull=True),
                name="one_open_event",
            ),
            _one_of("severity", EventSeverity, "event_severity_known"),
            models.CheckConstraint(
                condition=Q(ended_at__isnull=True) | Q(ended_at__gte=F("detected_at")),
                name="event_ends_after_start",
            ),
        ]
        indexes = [
            models.Index(fields=["student", "-detected_at"], name="event_of_student"),
            models.Index(fields=["classroom", "-detected_at"], name="event_of_classroom"),
            models.Index(fields=["detected_at", "id"], name="event_listing"),
            models.Index(fields=["created_at", "id"], name="event_by_creation"),
            models.Index(fields=["app_name", "detected_at"], name="event_of_app"),
            models.Index(fields=["event_type", "detected_at"], name="event_of_type"),
            models.Index(
                fields=["detected_at"], condition=Q(resolved_at__isnull=True), name="event_unresolved"
            ),
            models.Index(
                fields=["resolved_at"], condition=Q(resolved_at__isnull=False), name="event_resolved"
            ),
        ]

    def __str__(self) -> str:
        return f"{self.event_type} ({self.severity}) of {self.student_id}"

    @property
    def is_open(self) -> bool:
        """Whether the episode is still going on and nobody has resolved it."""
        return self.ended_at is None and self.resolved_at is None


class TeacherDashboardAlert(Stamped):
    """What a teacher sees about an episode.

    `seq` is the sequence number of the alert's latest change, allocated from `Classroom.alert_seq`. A client
    keeps the last `seq` it saw as its cursor and asks for the alerts after it.
    """

    Severity = AlertSeverity

    State = AlertState

    OPEN_STATES = OPEN_ALERT_STATES

    classroom = models.ForeignKey(Classroom, on_delete=models.CASCADE, related_name="alerts", db_index=False)
    teacher = models.ForeignKey(
        USER,
        null=True,
        blank=True,
        on_delete=models.SET_NULL,
        related_name="+",
        help_text="The only teacher who sees this alert. Empty if all teachers of the class see it.",
    )
    student = models.ForeignKey(
        Student,
        to_field="student_id",
        null=True,
        blank=True,
        on_delete=models.CASCADE,
        related_name="alerts",
        help_text="The pupil whom the alert is about. Empty if it is about the whole class.",
    )
    event = models.ForeignKey(
        FrustrationEvent, null=True, blank=True, on_delete=models.SET_NULL, related_name="alerts"
    )
    app_name = models.CharField(max_length=50)
    alert_type = models.CharField(max_length=50)
    severity = models.CharField(max_length=10, choices=Severity.choices)
    details = models.JSONField(default=dict, help_text="The reason in words, and the evidence for it.")
    state = models.CharField(max_length=20, choices=State.choices, default=State.NEW)
    seq = models.BigIntegerField()
    first_seq = models.BigIntegerField(
        default=0, help_text="The class's sequence number at which the alert was created."
    )
    is_interrupting = models.BooleanField(
        default=True,
        help_text="Whether the alert interrupted the teacher, rather than only appearing in the list.",
    )
    detected_at = models.DateTimeField(
        default=timezone.now, help_text="When the behaviour began, by the metrics' timestamps."
    )
    acknowledged_at = models.DateTimeField(null=True, blank=True)
    acknowledged_by = models.ForeignKey(
        USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+"
    )
    helping_at = models.DateTimeField(null=True, blank=True)
    helping_by = models.ForeignKey(USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+")
    closed_at = models.DateTimeField(
        null=True,
        blank=True,
        help_text="When the alert was resolved, dismissed or expired. Empty while it is open.",
    )
    closed_by = models.ForeignKey(USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+")
    snoozed_until = models.DateTimeField(null=True, blank=True)
    snoozed_by = models.ForeignKey(USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+")
    note = models.CharField(max_length=1000, blank=True, default="")

    objects = querysets.TeacherDashboardAlertQuerySet.as_manager()

    class Meta:
        verbose_name = "alert"
        db_table = "teacher_dashboard_alerts"
        constraints = [
            models.UniqueConstraint(fields=["classroom", "seq"], name="one_alert_a_seq"),
            _one_of("severity", AlertSeverity, "alert_severity_known"),
            _one_of("state", AlertState, "alert_state_known"),
            models.CheckConstraint(
                condition=Q(state__in=OPEN_ALERT_STATES, closed_at__isnull=True)
                | (~Q(state__in=OPEN_ALERT_STATES) & Q(closed_at__isnull=False)),
                name="alert_closed_has_a_time",
            ),
        ]
        indexes = [
            models.Index(fields=["classroom", "-created_at"], name="alert_of_classroom"),
            models.Index(
                fields=["classroom", "app_name"], condition=Q(closed_at__isnull=True), name="alert_open"
            ),
            models.Index(fields=["closed_at"], condition=Q(closed_at__isnull=False), name="alert_closed"),
            models.Index(fields=["created_at", "id"], name="alert_listing"),
            models.Index(fields=["updated_at", "id"], name="alert_by_change"),
            models.Index(fields=["seq", "id"], name="alert_by_seq"),
            models.Index(fields=["app_name", "created_at"], name="alert_of_app"),
            models.Index(fields=["alert_type", "created_at"], name="alert_of_type"),
        ]

    def __str__(self) -> str:
        return f"{self.alert_type} ({self.severity}) {self.state}"

    @property
    def is_open(self) -> bool:
        """Whether a teacher can still act on the alert."""
        return self.state in self.OPEN_STATES

    @property
    def how_it_ended(self) -> AlertState | None:
        """The final state according to detection, whatever a teacher did before. None while the signal lasts."""
        if "closed_by" not in self.details:
            return None
        return AlertState.RESOLVED if self.details["closed_by"] == "evidence" else AlertState.EXPIRED


class AlertStep(models.Model):
    """One action that a person took on an alert, with the previous field values, for undo, audit and back-tests."""

    Verb = AlertVerb

    id = models.UUIDField(primary_key=True, default=uuid7, editable=False)
    alert = models.ForeignKey(TeacherDashboardAlert, on_delete=models.CASCADE, related_name="steps")
    actor = models.ForeignKey(USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+")
    verb = models.CharField(max_length=20, choices=Verb.choices)
    at = models.DateTimeField(default=timezone.now)
    before = models.JSONField(
        default=dict, help_text="The previous values of the alert's fields, used to undo this action."
    )
    undone_at = models.DateTimeField(null=True, blank=True)

    class Meta:
        constraints = [_one_of("verb", AlertVerb, "alert_step_verb_known")]
        indexes = [
            models.Index(
                fields=["verb", "-at"], condition=Q(undone_at__isnull=True), name="alert_step_of_verb"
            )
        ]

    def __str__(self) -> str:
        return f"{self.verb} at {self.at:%Y-%m-%d %H:%M}"


class HelpRequest(models.Model):
    """A student's request for help.

    It shares its id with the `help_request` metric, and the app knows that id.
    """

    id = models.UUIDField(primary_key=True, default=uuid7, editable=False)
    student = models.ForeignKey(
        Student, to_field="student_id", on_delete=models.CASCADE, related_name="help_requests"
    )
    classroom = models.ForeignKey(
        Classroom, null=True, blank=True, on_delete=models.SET_NULL, related_name="+"
    )
    app_name = models.CharField(max_length=50)
    alert = models.ForeignKey(
        TeacherDashboardAlert, null=True, blank=True, on_delete=models.SET_NULL, related_name="help_requests"
    )
    requested_at = models.DateTimeField(default=timezone.now)
    done_at = models.DateTimeField(
        null=True,
        blank=True,
        help_text=(
            "When the request was marked as done, because it is a withdrawal or a later request reopened "
            "its alert. While this is empty, the request's state follows its alert."
        ),
    )

    class Meta:
        indexes = [
            models.Index(fields=["requested_at"], name="help_request_by_age"),
            models.Index(fields=["app_name", "requested_at"], name="help_request_of_app"),
        ]

    def __str__(self) -> str:
        return f"help for {self.student_id} in {self.app_name}"

    @property
    def state(self) -> str:
        """The status shown on the student's page: sent, seen, coming or done."""
        if self.done_at is not None:
            return "done"
        if self.alert is None or self.alert.state == TeacherDashboardAlert.State.NEW:
            return "sent"
        if self.alert.state == TeacherDashboardAlert.State.ACKNOWLEDGED:
            return "seen"
        if self.alert.state == TeacherDashboardAlert.State.HELPING:
            return "coming"
        return "done"

    @property
    def is_unanswered(self) -> bool:
        """Whether nobody came and nobody will: the request reaches no teacher, or its alert closed unattended."""
        if self.done_at is not None:
            return False
        if self.alert is None:
            is_over = timezone.now() - self.requested_at > HELP_RUNS_OUT
            return is_over or self.classroom_id is None or not settings.GAIA.frustration_detection_enabled
        has_ended_alone = not self.alert.is_open and self.alert.closed_by_id is None
        # Only help given since this request counts, because the alert may have been reopened.
        helped_since = self.alert.interventions.filter(at__gte=self.requested_at)
        return has_ended_alone and self.alert.helping_at is None and not helped_since.exists()


class Intervention(Stamped):
    """The help that a teacher gave in response to an alert, and its measured effect."""

    Kind = InterventionKind

    alert = models.ForeignKey(TeacherDashboardAlert, on_delete=models.CASCADE, related_name="interventions")
    teacher = models.ForeignKey(
        USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="interventions"
    )
    kind = models.CharField(max_length=50, default=Kind.OTHER)
    note = models.CharField(max_length=1000, blank=True, default="")
    at = models.DateTimeField(default=timezone.now)
    effect = models.JSONField(
        null=True,
        blank=True,
        help_text=(
            "How the pupil did before and after the help, with a verdict. Empty until it has been measured."
        ),
    )

    class Meta:
        constraints = [
            models.CheckConstraint(
                condition=Q(kind__regex=SLUG_PATTERN_SQL), name="intervention_kind_is_a_slug"
            )
        ]
        indexes = [
            models.Index(fields=["at"], condition=Q(effect__isnull=True), name="intervention_unmeasured"),
            models.Index(fields=["at"], name="intervention_by_time"),
            models.Index(fields=["kind", "at"], name="intervention_of_kind"),
        ]

    def __str__(self) -> str:
        return f"{self.kind} at {self.at:%Y-%m-%d %H:%M}"


class UnhelpedMoment(models.Model):
    """A control observation: how a student fared without help, `after_s` seconds into an episode.

    These rows are the baseline for the effects of interventions, and use the same measure over windows of the
    same length. Each window has `good` successes out of `n`. `good` may be fractional if the measure is a
    mean of proportions.
    """

    event = models.ForeignKey(FrustrationEvent, on_delete=models.CASCADE, related_name="unhelped_moments")
    classroom = models.ForeignKey(
        Classroom, on_delete=models.CASCADE, related_name="unhelped_moments", db_index=False
    )
    family = models.CharField(max_length=50)
    severity = models.CharField(max_length=10)
    after_s = models.PositiveIntegerField()
    at = models.DateTimeField()
    measure = models.CharField(max_length=30)
    before_good = models.FloatField()
    before_n = models.PositiveIntegerField()
    after_good = models.FloatField()
    after_n = models.PositiveIntegerField()

    class Meta:
        constraints = [
            models.UniqueConstraint(fields=["event", "after_s"], name="unhelped_measured_once"),
        ]
        indexes = [models.Index(fields=["classroom", "family", "-at"], name="unhelped_of_classroom")]

    def __str__(self) -> str:
        return f"{self.family} after {self.after_s} s without help"


class ClassroomMetricsSnapshot(Stamped):
    """A summary of one classroom's use of one app in one time window.

    A rate or mean without data is null, not 0.
    """

    classroom = models.ForeignKey(
        Classroom, on_delete=models.CASCADE, related_name="snapshots", db_index=False
    )
    app_name = models.CharField(max_length=50)
    window_start = models.DateTimeField()
    window_end = models.DateTimeField()
    student_count = models.PositiveIntegerField(default=0)
    active_count = models.PositiveIntegerField(default=0)
    struggling_student_count = models.PositiveIntegerField(default=0)
    average_frustration_level = models.FloatField(
        null=True,
        help_text=(
            "The mean of each pupil's highest severity, from 0 (no signal) to 4 (critical). Empty if no "
            "pupil was active or had a signal."
        ),
    )
    average_satisfaction_rating = models.FloatField(null=True)
    error_rate = models.FloatField(
        null=True,
        help_text="Wrong answers as a share of all answers, from 0 to 1. Empty if there were no answers.",
    )
    correction_rate = models.FloatField(
        null=True,
        help_text=(
            "Backspaces as a share of key presses plus backspaces, from 0 to 1. Empty if there were no key "
            "presses."
        ),
    )
    hint_rate = models.FloatField(
        null=True, help_text="The number of hints per answer. Empty if there were no answers."
    )
    completion_rate = models.FloatField(
        null=True,
        help_text="The number of completions per active pupil per minute. Empty if no pupil was active.",
    )
    snapshot_data = models.JSONField(default=dict)

    objects = querysets.ClassroomMetricsSnapshotQuerySet.as_manager()

    class Meta:
        verbose_name = "class snapshot"
        db_table = "classroom_metrics_snapshots"
        constraints = [
            models.UniqueConstraint(
                fields=["classroom", "app_name", "window_start", "window_end"], name="one_snapshot_a_window"
            ),
            models.CheckConstraint(
                condition=Q(window_end__gt=F("window_start")), name="snapshot_window_has_length"
            ),
            models.CheckConstraint(
                condition=Q(active_count__lte=F("student_count"))
                & Q(struggling_student_count__lte=F("student_count")),
                name="snapshot_counts_fit",
            ),
        ]
        indexes = [
            models.Index(fields=["window_end"], name="snapshot_by_age"),
            models.Index(fields=["app_name", "window_end"], name="snapshot_of_app"),
        ]

    def __str__(self) -> str:
        return f"{self.classroom_id} {self.app_name} {self.window_start:%Y-%m-%d %H:%M}"


class DetectorProfile(Stamped):
    """One version of the detection parameters.

    The most specific active profile applies: the classroom's, then the app's, then the global one. A draft
    has no effect. A profile in shadow is replayed over incoming metrics without alerting anybody (see
    `ShadowCount`).
    """

    State = ProfileState

    app_name = models.CharField(
        max_length=50,
        blank=True,
        default="",
        help_text="The app that the profile applies to. Empty means every app.",
    )
    classroom = models.ForeignKey(
        Classroom,
        null=True,
        blank=True,
        on_delete=models.CASCADE,
        related_name="profiles",
        help_text="The class that the profile applies to. Empty means every class.",
    )
    version = models.PositiveIntegerField(default=1)
    state = models.CharField(max_length=10, choices=State.choices, default=State.ACTIVE)
    state_at = models.DateTimeField(
        default=timezone.now, help_text="When this version entered its current state."
    )
    state_by = models.ForeignKey(USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+")
    parameters = models.JSONField(
        default=dict,
        blank=True,
        help_text='The parameters that differ from the defaults, such as {"error_streak": {"warn": 4}}.',
    )
    alerts_per_10_min = models.FloatField(
        default=1.0,
        help_text=(
            "How many alerts may interrupt the teacher per 10 minutes, on average. Help requests and "
            "critical alerts are exempt."
        ),
    )
    alert_burst = models.PositiveSmallIntegerField(
        default=3, help_text="How many alerts may interrupt the teacher in quick succession."
    )
    quiet_hours = models.JSONField(
        default=list,
        blank=True,
        help_text=(
            "The periods in which no alert interrupts, in the time zone of the school. Each has the form "
            '{"days": [1, 2], "from": "12:00", "until": "13:00"}, where day 1 is Monday.'
        ),
    )
    note = models.CharField(max_length=200, blank=True, default="", help_text="Why this version was created.")
    created_by = models.ForeignKey(USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+")

    class Meta:
        ordering = ["app_name", "classroom_id", "-version"]
        constraints = [
            models.UniqueConstraint(
                fields=["app_name", "classroom", "version"], nulls_distinct=False, name="profile_version_once"
            ),
            models.UniqueConstraint(
                fields=["app_name", "classroom"],
                condition=Q(state="active"),
                nulls_distinct=False,
                name="profile_active_once",
            ),
            models.UniqueConstraint(
                fields=["app_name", "classroom"],
                condition=Q(state="shadow"),
                nulls_distinct=False,
                name="profile_shadow_once",
            ),
            _one_of("state", ProfileState, "profile_state_known"),
            models.CheckConstraint(
                condition=Q(alerts_per_10_min__gte=0) & Q(alert_burst__gte=0),
                name="profile_budget_not_negative",
            ),
        ]

    def __str__(self) -> str:
        where = self.classroom.name if self.classroom_id else "every class"
        return f"{self.app_name or 'every app'}, {where}, version {self.version}"

    @property
    def is_active(self) -> bool:
        """Whether detection uses this version."""
        return self.state == ProfileState.ACTIVE

    def validate_constraints(self, exclude: Collection[str] | None = None) -> None:
        """Skip the constraints on `state`, because saving retires any other version in the same state."""
        super().validate_constraints({*(exclude or ()), "state"})


class ShadowCount(models.Model):
    """How many alerts a shadow profile and the active profile raised when one classroom and window were replayed."""

    profile = models.ForeignKey(DetectorProfile, on_delete=models.CASCADE, related_name="shadow_counts")
    classroom = models.ForeignKey(
        Classroom, on_delete=models.CASCADE, related_name="shadow_counts", db_index=False
    )
    window_start = models.DateTimeField()
    window_end = models.DateTimeField()
    raised = models.PositiveIntegerField(
        help_text="The number of alerts that the shadow profile would have raised."
    )
    interrupting = models.PositiveIntegerField(
        help_text="How many of the shadow profile's alerts would have interrupted the teacher."
    )
    present_raised = models.PositiveIntegerField(
        help_text="The number of alerts that the active profile raised on the same metrics."
    )
    present_interrupting = models.PositiveIntegerField()

    class Meta:
        constraints = [
            models.UniqueConstraint(
                fields=["profile", "classroom", "window_start"], name="shadow_counted_once"
            ),
        ]

    def __str__(self) -> str:
        return f"{self.raised} in shadow against {self.present_raised}, {self.window_start:%Y-%m-%d %H:%M}"


class BackTest(Stamped):
    """A replay of stored metrics with other parameters: its request (`wish`), progress and result."""

    State = RunState

    created_by = models.ForeignKey(USER, null=True, blank=True, on_delete=models.SET_NULL, related_name="+")
    wish = models.JSONField(
        help_text="The request: the classes, app and period to replay, and the profile and changes to try."
    )
    state = models.CharField(max_length=10, choices=State.choices, default=State.QUEUED)
    started_at = models.DateTimeField(null=True, blank=True)
    ended_at = models.DateTimeField(null=True, blank=True)
    metrics_total = models.BigIntegerField(
        default=0,
        help_text=(
            "The number of metrics to replay. Each counts twice: once with the current parameters and once "
            "with the candidate's."
        ),
    )
    metrics_done = models.BigIntegerField(default=0)
    result = models.JSONField(null=True, blank=True)
    error = models.CharField(max_length=500, blank=True, default="")

    class Meta:
        verbose_name = "back-test"
        ordering = ["-created_at"]
        constraints = [_one_of("state", RunState, "back_test_state_known")]
        indexes = [
            models.Index(
                fields=["created_at"],
                condition=Q(state__in=["queued", "running"]),
                name="back_test_unfinished",
            )
        ]

    def __str__(self) -> str:
        return f"back-test of {self.created_at:%Y-%m-%d %H:%M}"


# ---------------------------------------------------------------- bookkeeping


class StreamPartition(models.Model):
    """The lease on one partition of the metric stream, and how far detection has got in it.

    A worker takes ownership with one UPDATE, which requires that `until` has passed and increments `epoch`.
    The epoch is a fencing token: every detection transaction checks it, so a worker that has lost its lease
    writes nothing.
    """

    partition = models.PositiveSmallIntegerField(primary_key=True)
    owner = models.CharField(max_length=100, blank=True, default="")
    epoch = models.BigIntegerField(default=0)
    until = models.DateTimeField(null=True, blank=True)
    cursor_received_at = models.DateTimeField(
        null=True,
        blank=True,
        help_text=(
            "Detection has processed the metrics received up to this time. Empty if it has not recorded any "
            "progress yet."
        ),
    )

    class Meta:
        ordering = ["partition"]

    def __str__(self) -> str:
        return f"partition {self.partition} of {self.owner or 'nobody'}"


class RoomCheckpoint(models.Model):
    """The saved detection state of one classroom, from which the next owner of its partition resumes.

    It is only an optimisation. Without a checkpoint, the state is rebuilt from the stored metrics.
    """

    classroom = models.OneToOneField(
        Classroom, primary_key=True, on_delete=models.CASCADE, related_name="checkpoint"
    )
    clock_ms = models.BigIntegerField(
        help_text="The time up to which the saved state is current, in Unix milliseconds."
    )
    state = models.BinaryField()
    saved_at = models.DateTimeField(default=timezone.now)

    def __str__(self) -> str:
        return f"checkpoint of {self.classroom_id}"


class DetectionWorker(models.Model):
    """The liveness record of a detection worker. Workers count these rows to divide the partitions among them."""

    name = models.CharField(max_length=100, primary_key=True)
    started_at = models.DateTimeField(default=timezone.now)
    until = models.DateTimeField(
        help_text="The worker is considered dead after this time, unless it renews its lease."
    )
    backend_pid = models.IntegerField(
        null=True,
        blank=True,
        help_text=(
            "The process id of the worker's PostgreSQL backend. The worker is considered dead once that "
            "process ends. Empty behind a connection pooler."
        ),
    )
    backlog_s = models.FloatField(
        default=0, help_text="How far the worker's detection lags behind real time, in seconds."
    )

    class Meta:
        ordering = ["name"]

    def __str__(self) -> str:
        return self.name


class StudentAccess(models.Model):
    """An access log entry: somebody viewed or acted on one student's data. Append-only."""

    id = models.UUIDField(primary_key=True, default=uuid7, editable=False)
    at = models.DateTimeField(default=timezone.now, db_default=Now())
    user = models.ForeignKey(USER, null=True, on_delete=models.SET_NULL, related_name="+")
    key_name = models.CharField(
        max_length=100,
        blank=True,
        default="",
        help_text="The name of the API key that was used. Empty if none was.",
    )
    # Not a foreign key, because the log entry outlives the student's data.
    student_id = models.CharField(max_length=50)
    action = models.CharField(
        max_length=50, help_text="What was done, such as view_metrics, export or erase."
    )

    class Meta:
        verbose_name = "pupil access record"
        verbose_name_plural = "pupil access records"
        indexes = [
            models.Index(fields=["student_id", "-at"], name="access_of_student"),
            models.Index(fields=["user", "-at"], name="access_by_user"),
            models.Index(fields=["at"], name="access_by_age"),
            models.Index(fields=["action", "at"], name="access_of_action"),
        ]

    def __str__(self) -> str:
        return f"{self.action} of {self.student_id}"
