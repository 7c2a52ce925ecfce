"""Detector profiles, and the shadow counts and back-tests by which they are tuned."""

import datetime as dt
from collections.abc import Collection

from django.contrib.postgres.fields import ArrayField, DateTimeRangeField
from django.db import models
from django.db.models import Q
from django.utils import timezone
from psycopg.types.range import Range

from usability.kinds import ProfileState, RunState
from usability.models.fields import USER, Stamped, one_of
from usability.models.roster import Classroom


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
    # When this version last stopped being active. Null if it never has: a retired draft was never in force.
    active_until = models.DateTimeField(null=True, editable=False)
    # The periods in which it was active and that have ended. Read them through `periods_active`.
    active_periods = ArrayField(DateTimeRangeField(), default=list, db_default=[], editable=False)
    parameters = models.JSONField(
        default=dict,
        blank=True,
        help_text='The parameters that differ from the defaults, such as {"error_streak": {"warn": 4}}.',
    )
    # In a class's profile for every app: the global parameters that it was copied from. Whatever differs from them
    # was changed for the class. Null in other profiles, and in those that older code saves during an upgrade.
    inherited_parameters = models.JSONField(null=True, editable=False)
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
            one_of("state", ProfileState, "profile_state_known"),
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

    def periods_active(self) -> list[Range[dt.datetime]]:
        """Return the periods in which this version has been active. One that still lasts has no upper bound.

        A period has no lower bound if it was ended by a release that stored only `active_until`.
        """
        current = [Range(self.state_at, None)] if self.is_active else []
        return [*self._ended_periods(), *current]

    def end_active_period(self, now: dt.datetime) -> None:
        """Note that this active version stops being so at `now`, without saving it or changing its state."""
        # The clock may have been set back, and PostgreSQL keeps no bounds for an empty range.
        since = min(self.state_at, now - dt.timedelta.resolution)
        self.active_periods = [*self._ended_periods(), Range(since, now)]
        self.active_until = now

    def _ended_periods(self) -> list[Range[dt.datetime]]:
        is_recorded = self.active_until in (None, *(one.upper for one in self.active_periods))
        return self.active_periods if is_recorded else [*self.active_periods, Range(None, self.active_until)]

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
        indexes = [models.Index(fields=["window_end"], name="shadow_count_by_age")]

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
        constraints = [one_of("state", RunState, "back_test_state_known")]
        indexes = [
            models.Index(
                fields=["created_at"],
                condition=Q(state__in=["queued", "running"]),
                name="back_test_unfinished",
            )
        ]

    def __str__(self) -> str:
        return f"back-test of {self.created_at:%Y-%m-%d %H:%M}"
