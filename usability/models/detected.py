"""What was detected, and what teachers did about it."""

from datetime import timedelta

from django.conf import settings
from django.db import models
from django.db.models import F, Q
from django.utils import timezone
from uuid_utils.compat import uuid7

from usability import querysets
from usability.kinds import (
    OPEN_ALERT_STATES,
    AlertSeverity,
    AlertState,
    AlertVerb,
    EventSeverity,
    InterventionKind,
)
from usability.models.fields import SLUG_PATTERN_SQL, USER, Stamped, one_of
from usability.models.roster import Classroom, Student

# A help request that raised no alert (because it arrived late, say) expires after this long, as its alert
# would have.
HELP_RUNS_OUT = timedelta(minutes=15)


class FrustrationEvent(Stamped):
    """The stored record of an episode. It holds observed behaviour and evidence, not a claim about feelings."""

    Severity = EventSeverity

    student = models.ForeignKey(
        Student,
        verbose_name="pupil",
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
            one_of("severity", EventSeverity, "event_severity_known"),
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
        verbose_name="pupil",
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
            one_of("severity", AlertSeverity, "alert_severity_known"),
            one_of("state", AlertState, "alert_state_known"),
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
            models.Index(
                fields=["classroom"], condition=Q(student__isnull=True), name="alert_of_whole_class"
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
        constraints = [one_of("verb", AlertVerb, "alert_step_verb_known")]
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
        Student,
        verbose_name="pupil",
        to_field="student_id",
        on_delete=models.CASCADE,
        related_name="help_requests",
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
            models.Index(
                fields=["classroom", "id"],
                condition=models.Q(alert=None, done_at=None),
                name="help_request_without_card",
            ),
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
        if self.alert.is_open or self.alert.closed_by_id is not None or self.alert.helping_at is not None:
            return False
        # Only help given since this request counts, because the alert may have been reopened.
        return not self.alert.interventions.filter(at__gte=self.requested_at).exists()


class Intervention(Stamped):
    """The help that a teacher gave in response to an alert, and its measured effect."""

    Kind = InterventionKind

    alert = models.ForeignKey(TeacherDashboardAlert, on_delete=models.CASCADE, related_name="interventions")
    # Copies of the alert's, which never change. They spare a class's pages a join with a year of alerts. An older
    # version that runs during an upgrade leaves them empty until the next upkeep, so access checks and erasure go
    # through the alert.
    classroom_id = models.UUIDField(null=True, editable=False)
    student_id = models.CharField(max_length=50, null=True, editable=False)  # noqa: DJ001  as in the alert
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
            models.Index(fields=["classroom_id", "student_id", "at"], name="intervention_in_classroom"),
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
    student_count = models.PositiveIntegerField(default=0, verbose_name="pupil count")
    active_count = models.PositiveIntegerField(default=0)
    struggling_student_count = models.PositiveIntegerField(default=0, verbose_name="struggling pupil count")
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
