"""What apps report: metrics, their hourly rollup and ratings, and the records that ingest keeps."""

from django.db import models
from django.db.models import Q
from django.db.models.functions import Now
from django.utils import timezone
from uuid_utils.compat import uuid7

from usability import querysets
from usability.kinds import HealthMeasure
from usability.models.fields import ID_PATTERN_SQL, Stamped, one_of, valid_id
from usability.models.roster import Classroom, Student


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
    """The id of a stored batch or Caliper event, which makes retries idempotent. Inserted in the same transaction."""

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
            one_of("measure", HealthMeasure, "app_health_measure_known"),
        ]
        indexes = [models.Index(fields=["hour", "id"], name="app_health_by_age")]

    def __str__(self) -> str:
        return f"{self.app_name} {self.measure} {self.label}: {self.count}"


class SatisfactionRating(Stamped):
    """A student's rating of one session in an app."""

    student = models.ForeignKey(
        Student,
        verbose_name="pupil",
        to_field="student_id",
        on_delete=models.CASCADE,
        related_name="ratings",
        db_index=False,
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
