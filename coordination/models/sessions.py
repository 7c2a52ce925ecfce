"""Sessions, and their affinities for lessons."""

import re
import uuid
from collections.abc import Collection
from datetime import UTC, datetime

from django.conf import settings
from django.core.validators import MaxValueValidator, MinValueValidator, RegexValidator
from django.db import models
from django.db.models import Case, Count, Exists, ExpressionWrapper, F, Func, OuterRef, Q, When
from django.db.models.functions import Coalesce, Least, Now
from django.urls.converters import UUIDConverter
from django.utils import timezone

from coordination.models.choices import (
    LIVE_CLAIM,
    TAKES_NO_TASK,
    Health,
    Provider,
    SessionStatus,
    Tier,
    known_choice,
    one_of,
)
from coordination.models.fields import Stamped, Windowed, window_in_order, window_open_at
from coordination.models.lessons import Lesson
from coordination.models.tasks import DistributedTask, TaskAttempt

SESSION_NAME_PATTERN = r"^[A-Za-z0-9._:/-]+$"


class AnyWindowOpen(Func):
    """An SQL condition: the session has no time windows, or one is open at `moment`.

    See `machine.commands.TimeWindow` for the fields of a window.
    """

    output_field = models.BooleanField()
    template = """(jsonb_array_length(%(expressions)s) = 0 OR EXISTS (
        SELECT 1 FROM jsonb_array_elements(%(expressions)s) AS w
        WHERE ((w->>'start_ms')::bigint = 0 OR (w->>'start_ms')::bigint <= %(now_ms)d)
          AND ((w->>'end_ms')::bigint = 0 OR (w->>'end_ms')::bigint > %(now_ms)d)
          AND ((w->>'days')::int = 0 OR ((w->>'days')::int & %(day_bit)d) <> 0)
          AND (w->>'from_minute')::int <= %(minute)d AND (w->>'to_minute')::int > %(minute)d))"""

    def __init__(self, windows: str, *, moment: datetime) -> None:
        utc = moment.astimezone(UTC)
        super().__init__(
            F(windows),
            now_ms=int(utc.timestamp() * 1000),
            day_bit=1 << utc.weekday(),
            minute=utc.hour * 60 + utc.minute,
        )


class ClaudeSessionQuerySet(models.QuerySet["ClaudeSession"]):
    """Queries on sessions. Each filter agrees with the corresponding `ClaudeSession` method."""

    def by_name(self, session_name: str) -> ClaudeSession:
        """Return the session with this unique name. Raises ClaudeSession.DoesNotExist."""
        return self.get(session_name=session_name)

    def with_name_or_id(self, texts: Collection[str]) -> ClaudeSessionQuerySet:
        """Return the sessions whose name or id is one of `texts`. An id may be in upper case."""
        ids = [text for text in texts if re.fullmatch(UUIDConverter.regex, text.lower())]
        return self.filter(Q(session_name__in=texts) | Q(pk__in=ids))

    def by_id(self, session_id: uuid.UUID) -> ClaudeSession:
        """Return the session with this id. Raises ClaudeSession.DoesNotExist."""
        return self.get(pk=session_id)

    def listed(self) -> ClaudeSessionQuerySet:
        """Return the sessions in a stable order, oldest first."""
        return self.order_by("created_at", "id")

    def with_status(self, status: str) -> ClaudeSessionQuerySet:
        """Return the sessions with `status`. Raises ValueError for an unknown status."""
        return self.listed().filter(status=known_choice(status, SessionStatus))

    def of_tier(self, tier: str) -> ClaudeSessionQuerySet:
        """Return the sessions of `tier`. Raises ValueError for an unknown tier."""
        return self.listed().filter(tier=known_choice(tier, Tier))

    def of_provider(self, provider: str) -> ClaudeSessionQuerySet:
        """Return the sessions of `provider`. Raises ValueError for an unknown provider."""
        return self.listed().filter(provider=known_choice(provider, Provider))

    def for_lesson(self, lesson_id: uuid.UUID) -> ClaudeSessionQuerySet:
        """Return the sessions currently bound to a lesson."""
        return self.listed().filter(lesson_id=lesson_id)

    def active(self, now: datetime | None = None) -> ClaudeSessionQuerySet:
        """Return the sessions that have an unexpired lease and are neither failed nor offline."""
        return self.filter(lease_expires_at__gt=now or timezone.now()).exclude(
            status__in=("failed", "offline")
        )

    def healthy(self) -> ClaudeSessionQuerySet:
        """Return the sessions with no missed heartbeat and no task failure since their last success."""
        return self.filter(health_status="healthy", consecutive_failures=0)

    def available(self, now: datetime | None = None) -> ClaudeSessionQuerySet:
        """Return the sessions that can take a task at `now`. This is the query form of `can_take_task`."""
        now = now or timezone.now()
        return (
            self.active(now)
            .filter(health_status="healthy")
            .exclude(status__in=TAKES_NO_TASK)
            .filter(current_task_count__lt=F("max_concurrent_tasks"))
            .filter(AnyWindowOpen("time_windows", moment=now))
        )

    def expired(self, now: datetime | None = None) -> ClaudeSessionQuerySet:
        """Return the sessions whose lease has expired, but which no tick has marked offline or failed yet."""
        return self.filter(lease_expires_at__lte=now or timezone.now()).exclude(
            status__in=("failed", "offline")
        )

    def left_before(self, moment: datetime) -> ClaudeSessionQuerySet:
        """Return the offline sessions last seen before `moment` that no task or attempt refers to."""
        return self.filter(
            ~Exists(TaskAttempt.objects.filter(session=OuterRef("pk"))),
            ~Exists(DistributedTask.objects.filter(target_session=OuterRef("pk"))),
            ~Exists(DistributedTask.objects.filter(claimed_by=OuterRef("pk"))),
            left_at__lt=moment,
        )

    def recount_tasks(self) -> int:
        """Reset `current_task_count` to the number of live claims. Return how many rows had drifted."""
        live = (
            DistributedTask.objects.filter(claimed_by=OuterRef("pk"), status__in=LIVE_CLAIM)
            .order_by()
            .values("claimed_by")
            .annotate(n=Count("pk"))
            .values("n")
        )
        counted = Least(
            Coalesce(models.Subquery(live, output_field=models.IntegerField()), 0), F("max_concurrent_tasks")
        )
        return (
            self.annotate(counted=counted)
            .exclude(current_task_count=F("counted"))
            .update(current_task_count=counted, updated_at=timezone.now())
        )


class ClaudeSession(Stamped, Windowed):
    """One worker known to the cluster, from any provider.

    `time_windows` says when it takes tasks. `time_window_start` and `time_window_end` are the earliest start
    and the latest end among those windows.
    """

    session_name = models.CharField(
        max_length=255, unique=True, validators=[RegexValidator(SESSION_NAME_PATTERN)]
    )
    user = models.ForeignKey(
        settings.AUTH_USER_MODEL,
        null=True,
        blank=True,
        on_delete=models.SET_NULL,
        related_name="agent_sessions",
    )
    tier = models.CharField(max_length=20, choices=Tier.choices)
    provider = models.CharField(max_length=20, choices=Provider.choices)
    status = models.CharField(max_length=20, choices=SessionStatus.choices, default="idle", db_default="idle")
    health_status = models.CharField(
        max_length=20, choices=Health.choices, default="healthy", db_default="healthy"
    )
    lesson = models.ForeignKey(
        Lesson, null=True, blank=True, on_delete=models.SET_NULL, related_name="sessions"
    )
    last_heartbeat = models.DateTimeField(default=timezone.now, db_default=Now())
    left_at = models.GeneratedField(
        expression=Case(When(status="offline", then="last_heartbeat")),
        output_field=models.DateTimeField(null=True),
        db_persist=True,
    )
    consecutive_failures = models.PositiveIntegerField(default=0, db_default=0)
    max_concurrent_tasks = models.PositiveIntegerField(default=5, db_default=5)
    current_task_count = models.PositiveIntegerField(default=0, db_default=0)
    capabilities = models.JSONField(default=list, blank=True)
    time_windows = models.JSONField(default=list, blank=True)
    load = models.FloatField(null=True, blank=True)
    metadata = models.JSONField(default=dict, blank=True)
    accepts_push = models.BooleanField(default=False, db_default=False)
    lease_token = models.BigIntegerField(default=0, db_default=0)
    lease_expires_at = models.DateTimeField(null=True, blank=True)
    tasks_completed = models.PositiveIntegerField(default=0, db_default=0)
    tasks_failed = models.PositiveIntegerField(default=0, db_default=0)
    avg_task_s = models.FloatField(null=True, blank=True)

    objects = ClaudeSessionQuerySet.as_manager()

    class Meta:
        verbose_name = "session"
        constraints = (
            one_of("tier", Tier, "session_tier_known"),
            one_of("provider", Provider, "session_provider_known"),
            one_of("status", SessionStatus, "session_status_known"),
            one_of("health_status", Health, "session_health_known"),
            window_in_order("session_window_in_order"),
            models.CheckConstraint(
                condition=Q(session_name__regex=SESSION_NAME_PATTERN), name="session_name_characters"
            ),
            models.CheckConstraint(
                condition=Q(max_concurrent_tasks__gte=1), name="session_takes_at_least_one"
            ),
        )
        # No index may name a column that a heartbeat changes, or each heartbeat would add an entry to all of
        # them (PostgreSQL manual, "Heap-Only Tuples").
        indexes = (
            models.Index(fields=("created_at", "id"), name="session_listing"),
            models.Index(fields=("status", "created_at"), name="session_by_status"),
            models.Index(fields=("tier", "created_at"), name="session_by_tier"),
            models.Index(fields=("provider", "created_at"), name="session_by_provider"),
            models.Index(fields=("health_status", "created_at"), name="session_by_health"),
            models.Index(
                fields=("created_at",), name="session_living", condition=~Q(status__in=("failed", "offline"))
            ),
            models.Index(fields=("left_at",), name="session_left", condition=Q(left_at__isnull=False)),
        )

    def __str__(self) -> str:
        return self.session_name

    def is_active(self, now: datetime | None = None) -> bool:
        """Return whether the lease is unexpired and the session is neither failed nor offline."""
        if self.lease_expires_at is None or self.status in ("failed", "offline"):
            return False
        return self.lease_expires_at > (now or timezone.now())

    def is_healthy(self) -> bool:
        """Return whether no heartbeat was missed and no task has failed since the last success."""
        return self.health_status == "healthy" and self.consecutive_failures == 0

    def can_take_task(self, now: datetime | None = None) -> bool:
        """Return whether the session is active, healthy, below capacity and in a time window.

        It must not be paused or draining either. This mirrors the state machine's rule
        (`machine.scoring.why_unavailable`). Task failures matter only once they reach the threshold that sets
        the status to failed.
        """
        now = now or timezone.now()
        return (
            self.is_active(now)
            and self.health_status == "healthy"
            and self.status not in TAKES_NO_TASK
            and self.current_task_count < self.max_concurrent_tasks
            and self.any_window_open(now)
        )

    def any_window_open(self, now: datetime) -> bool:
        """Return whether one of `time_windows` is open at `now`. Having no windows means always open."""
        utc = now.astimezone(UTC)
        now_ms, day_bit, minute = int(utc.timestamp() * 1000), 1 << utc.weekday(), utc.hour * 60 + utc.minute
        return not self.time_windows or any(
            (not window["start_ms"] or window["start_ms"] <= now_ms)
            and (not window["end_ms"] or now_ms < window["end_ms"])
            and (not window["days"] or window["days"] & day_bit)
            and window["from_minute"] <= minute < window["to_minute"]
            for window in self.time_windows
        )


class SessionAffinityQuerySet(models.QuerySet["SessionAffinity"]):
    """Queries on affinities."""

    def for_session(self, session_id: uuid.UUID) -> SessionAffinityQuerySet:
        """Return a session's affinities, highest score first."""
        return self.filter(session_id=session_id).order_by("-affinity_score", "id")

    def for_lesson(self, lesson_id: uuid.UUID) -> SessionAffinityQuerySet:
        """Return a lesson's affinities, highest score first."""
        return self.filter(lesson_id=lesson_id).order_by("-affinity_score", "id")

    def open_at(self, moment: datetime) -> SessionAffinityQuerySet:
        """Return the affinities that have no time window or one that is open at `moment`."""
        return self.filter(window_open_at(moment)).order_by("-affinity_score", "id")

    def best_session_for_lesson(
        self, lesson_id: uuid.UUID, now: datetime | None = None
    ) -> ClaudeSession | None:
        """Return the available session with the highest score for a lesson, or None.

        Ties go to the least loaded session, then the most recently used, then the first by name.
        """
        now = now or timezone.now()
        load = ExpressionWrapper(
            F("session__current_task_count") * 1.0 / F("session__max_concurrent_tasks"),
            output_field=models.FloatField(),
        )
        best = (
            self.filter(window_open_at(now), lesson_id=lesson_id)
            .filter(session__in=ClaudeSession.objects.available(now))
            .annotate(load=load)
            .order_by(
                "-affinity_score", "load", F("last_used").desc(nulls_last=True), "session__session_name"
            )
            .select_related("session")
            .first()
        )
        return best.session if best else None


class SessionAffinity(Stamped, Windowed):
    """How well a session suits a lesson, within a time window if it has one."""

    session = models.ForeignKey(ClaudeSession, on_delete=models.CASCADE, related_name="affinities")
    lesson = models.ForeignKey(
        Lesson, null=True, blank=True, on_delete=models.CASCADE, related_name="affinities"
    )
    affinity_score = models.FloatField(
        default=1.0, db_default=1.0, validators=[MinValueValidator(0.0), MaxValueValidator(1.0)]
    )
    last_used = models.DateTimeField(null=True, blank=True)

    objects = SessionAffinityQuerySet.as_manager()

    class Meta:
        verbose_name = "affinity"
        verbose_name_plural = "affinities"
        constraints = (
            models.UniqueConstraint(
                fields=("session", "lesson"), nulls_distinct=False, name="affinity_once_a_lesson"
            ),
            models.CheckConstraint(
                condition=Q(affinity_score__gte=0.0, affinity_score__lte=1.0), name="affinity_score_is_share"
            ),
            window_in_order("affinity_window_in_order"),
        )
        indexes = (
            models.Index(fields=("session", "-affinity_score"), name="affinity_by_session"),
            models.Index(fields=("lesson", "-affinity_score"), name="affinity_by_lesson"),
            models.Index(fields=("time_window_start", "time_window_end"), name="affinity_by_window"),
        )

    def __str__(self) -> str:
        return f"{self.session} for {self.lesson or 'any work'}"
