"""The workers' leases and checkpoints, and the log of access to students' data."""

from django.db import models
from django.db.models.functions import Now
from django.utils import timezone
from uuid_utils.compat import uuid7

from usability.models.fields import USER
from usability.models.roster import Classroom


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
    user = models.ForeignKey(USER, null=True, on_delete=models.PROTECT, related_name="+")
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
