"""The coordination tables: a projection of the replicated log, which serves all reads.

The state machine makes the decisions, and `coordination.projection` alone writes them here. The exceptions
are the descriptions of lessons and projects and the payloads and results of tasks, which never enter the log
and exist only in these tables.
"""

import json
import uuid
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from enum import StrEnum

import uuid_utils.compat
from django.conf import settings
from django.contrib.postgres.fields import ArrayField
from django.core.validators import MaxValueValidator, MinValueValidator, RegexValidator
from django.db import models, transaction
from django.db.models import Case, Count, Exists, ExpressionWrapper, F, Func, OuterRef, Q, When
from django.db.models.expressions import RawSQL
from django.db.models.functions import Coalesce, Least, Now
from django.utils import timezone

from coordination.machine import kinds

SESSION_NAME_PATTERN = r"^[A-Za-z0-9._:/-]+$"
TASK_DATA_BYTES_MAX = 256 * 1024
LIVE_CLAIM = ("assigned", "in_progress")
LIVE = ("pending", *LIVE_CLAIM)
FINAL = ("completed", "failed", "cancelled")
TAKES_NO_TASK = ("paused", "draining", "failed", "offline")


def new_id() -> uuid.UUID:
    """Return a new UUIDv7, so that ids sort by creation time."""
    return uuid_utils.compat.uuid7()


def _choices(kind: type[StrEnum]) -> type[models.TextChoices]:
    """Convert a state machine enum to Django choices, so that rules, rows and forms share its values."""
    members = [(member.name, (member.value, member.value.replace("_", " "))) for member in kind]
    return models.TextChoices(kind.__name__, members, module=__name__)


Tier = _choices(kinds.Tier)
Provider = _choices(kinds.Provider)
SessionStatus = _choices(kinds.SessionStatus)
Health = _choices(kinds.Health)
TaskStatus = _choices(kinds.TaskStatus)
LessonStatus = _choices(kinds.LessonStatus)


DependencyPolicy = _choices(kinds.DependencyPolicy)
AttemptOutcome = models.TextChoices(
    "AttemptOutcome",
    [("RUNNING", ("running", "running"))]
    + [
        (kind.name, (kind.value, kind.value.replace("_", " "))) for kind in kinds.AttemptOutcome if kind.value
    ],
    module=__name__,
)


def _one_of(field: str, choices: type[models.TextChoices], name: str) -> models.CheckConstraint:
    return models.CheckConstraint(condition=Q(**{f"{field}__in": choices.values}), name=name)


def _known(value: str, choices: type[models.TextChoices]) -> str:
    """Return `value` if it is one of `choices`. Otherwise raise a ValueError that lists them."""
    if value not in choices.values:
        raise ValueError(f"{value!r} is not one of {', '.join(choices.values)}")
    return value


class Stamped(models.Model):
    """An abstract model with a UUID primary key and creation and update times."""

    id = models.UUIDField(primary_key=True, default=new_id, editable=False)
    created_at = models.DateTimeField(default=timezone.now, editable=False, db_default=Now())
    updated_at = models.DateTimeField(auto_now=True, db_default=Now())

    class Meta:
        abstract = True


class Project(Stamped):
    """A grouping of lessons."""

    name = models.CharField(max_length=255, unique=True)

    class Meta:
        ordering = ("name",)
        constraints = (models.CheckConstraint(condition=~Q(name=""), name="project_has_a_name"),)

    def __str__(self) -> str:
        return self.name


class LessonQuerySet(models.QuerySet["Lesson"]):
    """Queries on lessons."""

    def by_id(self, lesson_id: uuid.UUID) -> "Lesson":
        """Return one lesson with its project. Raises Lesson.DoesNotExist."""
        return self.select_related("project").get(pk=lesson_id)

    def listed(self) -> "LessonQuerySet":
        """Return the lessons, highest priority first, then oldest first."""
        return self.select_related("project").order_by("-priority", "created_at", "id")

    def for_project(self, project_id: uuid.UUID) -> "LessonQuerySet":
        """Return the lessons of one project."""
        return self.listed().filter(project_id=project_id)

    def with_status(self, status: str) -> "LessonQuerySet":
        """Return the lessons with `status`. Raises ValueError for an unknown status."""
        return self.listed().filter(status=_known(status, LessonStatus))

    def with_progress(self) -> "LessonQuerySet":
        """Annotate each lesson with the counts `tasks_pending`, `tasks_running` and `tasks_cancelled`."""
        return self.annotate(
            tasks_pending=Count("tasks", filter=Q(tasks__status="pending")),
            tasks_running=Count("tasks", filter=Q(tasks__status__in=LIVE_CLAIM)),
            tasks_cancelled=Count("tasks", filter=Q(tasks__status="cancelled")),
        )

    def refresh_progress(self, now: datetime | None = None) -> int:
        """Recount each lesson's tasks and repair its counters and status. Return how many had drifted.

        Archived lessons are skipped. So are lessons older than COORDINATION_KEPT, because retention may have
        deleted tasks that still count.
        """
        changed = 0
        kept = timedelta(milliseconds=settings.GAIA.coordination_kept_ms)
        whole = self.exclude(status="archived").filter(created_at__gt=(now or timezone.now()) - kept)
        counted = whole.annotate(
            counted_total=Count("tasks", filter=~Q(tasks__status="cancelled")),
            counted_completed=Count("tasks", filter=Q(tasks__status="completed")),
            counted_failed=Count("tasks", filter=Q(tasks__status="failed")),
            counted_begun=Count("tasks", filter=Q(tasks__claim_token__gt=0)),
        )
        for lesson in counted:
            status = status_by_counts(
                total=lesson.counted_total,
                done=lesson.counted_completed + lesson.counted_failed,
                begun=lesson.counted_begun,
            )
            counters = (lesson.counted_total, lesson.counted_completed, lesson.counted_failed, status)
            if counters == (lesson.tasks_total, lesson.tasks_completed, lesson.tasks_failed, lesson.status):
                continue
            changed += Lesson.objects.filter(pk=lesson.pk).update(
                tasks_total=counters[0],
                tasks_completed=counters[1],
                tasks_failed=counters[2],
                status=status,
                updated_at=timezone.now(),
            )
        return changed


def status_by_counts(*, total: int, done: int, begun: int) -> str:
    """Derive a lesson's status: completed once all its tasks are done, in progress once one is claimed."""
    if total and done == total:
        return "completed"
    return "in_progress" if begun or done else "pending"


class Lesson(Stamped):
    """A group of tasks with one objective. Its counters and status are derived from its tasks.

    `tasks_total` counts live, completed and failed tasks, but not cancelled ones.
    """

    project = models.ForeignKey(
        Project, null=True, blank=True, on_delete=models.PROTECT, related_name="lessons"
    )
    title = models.CharField(max_length=255)
    description = models.TextField(blank=True, default="", db_default="")
    status = models.CharField(
        max_length=20, choices=LessonStatus.choices, default="pending", db_default="pending"
    )
    priority = models.IntegerField(default=0, db_default=0)
    tasks_total = models.PositiveIntegerField(default=0, db_default=0)
    tasks_completed = models.PositiveIntegerField(default=0, db_default=0)
    tasks_failed = models.PositiveIntegerField(default=0, db_default=0)
    estimated_duration_minutes = models.PositiveIntegerField(null=True, blank=True)
    metadata = models.JSONField(default=dict, blank=True)

    objects = LessonQuerySet.as_manager()

    class Meta:
        constraints = (
            _one_of("status", LessonStatus, "lesson_status_known"),
            models.CheckConstraint(
                condition=Q(tasks_completed__lte=F("tasks_total") - F("tasks_failed")),
                name="lesson_counts_within_total",
            ),
        )
        indexes = (
            models.Index(F("priority").desc(), "created_at", "id", name="lesson_listing"),
            models.Index(fields=("project", "status"), name="lesson_by_project"),
            models.Index(fields=("status", "-priority"), name="lesson_by_status"),
        )

    def __str__(self) -> str:
        return self.title

    def progress_percentage(self) -> float:
        """Return the percentage of tasks that are completed, from 0 to 100. It is 0 if there are no tasks."""
        if not self.tasks_total:
            return 0.0
        return min(100.0, 100.0 * self.tasks_completed / self.tasks_total)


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

    def by_name(self, session_name: str) -> "ClaudeSession":
        """Return the session with this unique name. Raises ClaudeSession.DoesNotExist."""
        return self.get(session_name=session_name)

    def by_id(self, session_id: uuid.UUID) -> "ClaudeSession":
        """Return the session with this id. Raises ClaudeSession.DoesNotExist."""
        return self.get(pk=session_id)

    def listed(self) -> "ClaudeSessionQuerySet":
        """Return the sessions in a stable order, oldest first."""
        return self.order_by("created_at", "id")

    def with_status(self, status: str) -> "ClaudeSessionQuerySet":
        """Return the sessions with `status`. Raises ValueError for an unknown status."""
        return self.listed().filter(status=_known(status, SessionStatus))

    def of_tier(self, tier: str) -> "ClaudeSessionQuerySet":
        """Return the sessions of `tier`. Raises ValueError for an unknown tier."""
        return self.listed().filter(tier=_known(tier, Tier))

    def of_provider(self, provider: str) -> "ClaudeSessionQuerySet":
        """Return the sessions of `provider`. Raises ValueError for an unknown provider."""
        return self.listed().filter(provider=_known(provider, Provider))

    def for_lesson(self, lesson_id: uuid.UUID) -> "ClaudeSessionQuerySet":
        """Return the sessions currently bound to a lesson."""
        return self.listed().filter(lesson_id=lesson_id)

    def active(self, now: datetime | None = None) -> "ClaudeSessionQuerySet":
        """Return the sessions that have an unexpired lease and are neither failed nor offline."""
        return self.filter(lease_expires_at__gt=now or timezone.now()).exclude(
            status__in=("failed", "offline")
        )

    def healthy(self) -> "ClaudeSessionQuerySet":
        """Return the sessions with no missed heartbeat and no task failure since their last success."""
        return self.filter(health_status="healthy", consecutive_failures=0)

    def available(self, now: datetime | None = None) -> "ClaudeSessionQuerySet":
        """Return the sessions that can take a task at `now`. This is the query form of `can_take_task`."""
        now = now or timezone.now()
        return (
            self.active(now)
            .filter(health_status="healthy")
            .exclude(status__in=TAKES_NO_TASK)
            .filter(current_task_count__lt=F("max_concurrent_tasks"))
            .filter(AnyWindowOpen("time_windows", moment=now))
        )

    def expired(self, now: datetime | None = None) -> "ClaudeSessionQuerySet":
        """Return the sessions whose lease has expired, but which no tick has marked offline or failed yet."""
        return self.filter(lease_expires_at__lte=now or timezone.now()).exclude(
            status__in=("failed", "offline")
        )

    def left_before(self, moment: datetime) -> "ClaudeSessionQuerySet":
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


def _window_open_at(now: datetime) -> Q:
    begun = Q(time_window_start__isnull=True) | Q(time_window_start__lte=now)
    lasting = Q(time_window_end__isnull=True) | Q(time_window_end__gt=now)
    return begun & lasting


class Windowed(models.Model):
    """An abstract model for rows that apply only within a time window. A null bound means no limit."""

    time_window_start = models.DateTimeField(null=True, blank=True)
    time_window_end = models.DateTimeField(null=True, blank=True)

    class Meta:
        abstract = True


def _window_in_order(name: str) -> models.CheckConstraint:
    return models.CheckConstraint(
        condition=Q(time_window_start__isnull=True)
        | Q(time_window_end__isnull=True)
        | Q(time_window_start__lt=F("time_window_end")),
        name=name,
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
            _one_of("tier", Tier, "session_tier_known"),
            _one_of("provider", Provider, "session_provider_known"),
            _one_of("status", SessionStatus, "session_status_known"),
            _one_of("health_status", Health, "session_health_known"),
            _window_in_order("session_window_in_order"),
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


FeedPosition = tuple[int, datetime, uuid.UUID]
"""A place in the order in which stored tasks are queued: a task's priority, creation time and id."""


class DistributedTaskQuerySet(models.QuerySet["DistributedTask"]):
    """Queries on tasks."""

    def by_id(self, task_id: uuid.UUID) -> "DistributedTask":
        """Return the task with this id. Raises DistributedTask.DoesNotExist."""
        return self.get(pk=task_id)

    def by_idempotency_key(self, idempotency_key: str) -> "DistributedTask":
        """Return the task enqueued with this key. Raises DistributedTask.DoesNotExist."""
        return self.get(idempotency_key=idempotency_key)

    def listed(self) -> "DistributedTaskQuerySet":
        """Return the tasks, newest first."""
        return self.select_related("claimed_by", "target_session").order_by("-created_at", "-id")

    def with_status(self, status: str) -> "DistributedTaskQuerySet":
        """Return the tasks with `status`. Raises ValueError for an unknown status."""
        return self.listed().filter(status=_known(status, TaskStatus))

    def pending(self, limit: int, now: datetime | None = None) -> "DistributedTaskQuerySet":
        """Return up to `limit` claimable tasks, highest priority first, then oldest first.

        A task is claimable if it is pending, its `run_after` has passed and all its dependencies are
        completed.
        """
        if limit <= 0:
            raise ValueError(f"limit is {limit}, must be at least 1")
        waiting = DistributedTask.depends_on.through.objects.filter(
            from_distributedtask_id=OuterRef("pk")
        ).exclude(to_distributedtask__status="completed")
        return self.due(now).filter(~Exists(waiting)).order_by("-priority", "created_at", "id")[:limit]

    def due(self, now: datetime | None = None) -> "DistributedTaskQuerySet":
        """Return the pending tasks that are not delayed beyond `now`."""
        is_due = Q(run_after__isnull=True) | Q(run_after__lte=now or timezone.now())
        return self.filter(is_due, status="pending")

    def suiting_no_session(self, now: datetime | None = None) -> "DistributedTaskQuerySet":
        """Return the due tasks whose target, tier and capabilities match no active session, busy or not.

        This compares distinct task requirements with distinct session profiles. Comparing every task with
        every session could take billions of comparisons.
        """
        due, active = self.due(now), ClaudeSession.objects.active(now)
        of_tier, having = defaultdict[str, set[int]](set), defaultdict[str, set[int]](set)
        for offer, (tier, has) in enumerate(active.values_list("tier", "capabilities").distinct()):
            for offers in (of_tier[""], of_tier[tier], *(having[name] for name in has)):
                offers.add(offer)
        wishes = due.order_by().values_list("required_tier", "required_capabilities").distinct()
        unmet: dict[str, list[list[str]]] = {}
        for wanted, needs in wishes:
            fewest, *others = sorted((of_tier[wanted], *(having[name] for name in needs)), key=len)
            if not fewest.intersection(*others):
                unmet.setdefault(wanted, []).append(needs)
        found = Q(target_session__isnull=False) & ~Q(
            Q(required_tier="") | Q(required_tier=F("target_session__tier")),
            target_session__in=active,
            required_capabilities__contained_by=F("target_session__capabilities"),
        )
        for wanted, kinds_of_needs in unmet.items():
            # Pass the lists as one JSON parameter, because a statement can have at most 65,535 parameters.
            kinds_given = RawSQL("SELECT jsonb_array_elements(%s::jsonb)", [json.dumps(kinds_of_needs)])
            found |= Q(required_tier=wanted, required_capabilities__in=kinds_given)
        return due.filter(found)

    def for_lesson(self, lesson_id: uuid.UUID) -> "DistributedTaskQuerySet":
        """Return the tasks of one lesson."""
        return self.listed().filter(lesson_id=lesson_id)

    def for_session(self, session_id: uuid.UUID) -> "DistributedTaskQuerySet":
        """Return the tasks that a session holds now. Its finished work is recorded in `TaskAttempt`."""
        return self.listed().filter(claimed_by_id=session_id, status__in=LIVE_CLAIM)

    def unqueued(self) -> "DistributedTaskQuerySet":
        """Return the pending tasks that are stored but, as far as the projection shows, not queued in the log."""
        return self.filter(status="pending", enqueued_revision__isnull=True)

    def unknown_to_machine(self, limit: int, after: FeedPosition | None = None) -> "DistributedTaskQuerySet":
        """Return up to `limit` unqueued tasks in the order to queue them, continuing from `after`."""
        rows = self.unqueued()
        if after is not None:
            priority, created_at, task_id = after
            is_younger = Q(created_at__gt=created_at) | Q(created_at=created_at, id__gt=task_id)
            rows = rows.filter(Q(priority__lt=priority) | Q(priority=priority) & is_younger)
        return rows.order_by("-priority", "created_at", "id")[:limit]

    def ended_before(self, moment: datetime) -> "DistributedTaskQuerySet":
        """Return the tasks that finished before `moment` and have not changed since."""
        return self.filter(status__in=FINAL, completed_at__lt=moment, updated_at__lt=moment)

    def expired_claims(self, now: datetime | None = None) -> "DistributedTaskQuerySet":
        """Return the tasks whose claim has expired, but which no tick has released yet."""
        return self.filter(status__in=LIVE_CLAIM, claim_expires_at__lte=now or timezone.now())

    @transaction.atomic
    def release_expired_claims(self, now: datetime | None = None, grace_s: float = 60.0) -> int:
        """Reset to pending the tasks whose claim expired more than `grace_s` ago. Return how many.

        This is a repair. The state machine releases expired claims on its ticks, so a row that still shows
        one this late has drifted. The lost claim counts as a retry, and its attempt ends. Finished tasks are
        never touched.

        Only rows change. While the projection lags or the cluster has no leader, the claim may still be live.
        Its next renewal then shows the task as assigned again, and its end corrects the attempt and the count.
        """
        due = (now or timezone.now()) - timedelta(seconds=grace_s)
        task_ids = list(self.expired_claims(due).select_for_update().values_list("pk", flat=True))
        TaskAttempt.objects.filter(task__in=task_ids, outcome="running").update(
            outcome="expired", ended_at=now or timezone.now(), updated_at=timezone.now()
        )
        return self.filter(pk__in=task_ids).update(
            status="pending",
            retry_count=Least(F("retry_count") + 1, F("max_retries")),
            claimed_by=None,
            claimed_at=None,
            claim_expires_at=None,
            enqueued_revision=None,
            updated_at=timezone.now(),
        )


class DistributedTask(Stamped):
    """One unit of work. The row holds its payload and result; the state machine decides who holds it."""

    idempotency_key = models.CharField(max_length=255)
    body_digest = models.BinaryField(max_length=32, editable=False, default=b"")
    task_type = models.CharField(max_length=100)
    task_data = models.JSONField(default=dict)
    priority = models.IntegerField(default=0, db_default=0)
    lesson = models.ForeignKey(
        Lesson, null=True, blank=True, on_delete=models.SET_NULL, related_name="tasks", db_index=False
    )
    target_session = models.ForeignKey(
        ClaudeSession,
        null=True,
        blank=True,
        on_delete=models.SET_NULL,
        related_name="targeted_tasks",
        db_index=False,
    )
    required_capabilities = models.JSONField(default=list, blank=True)
    required_tier = models.CharField(
        max_length=20, choices=Tier.choices, blank=True, default="", db_default=""
    )
    depends_on = models.ManyToManyField("self", symmetrical=False, blank=True, related_name="dependants")
    status = models.CharField(
        max_length=20, choices=TaskStatus.choices, default="pending", db_default="pending"
    )
    claimed_by = models.ForeignKey(
        ClaudeSession,
        null=True,
        blank=True,
        on_delete=models.SET_NULL,
        related_name="claimed_tasks",
        db_index=False,
    )
    claimed_at = models.DateTimeField(null=True, blank=True)
    claim_expires_at = models.DateTimeField(null=True, blank=True)
    # The last token granted, kept after the claim ends.
    claim_token = models.BigIntegerField(default=0, db_default=0)
    on_dependency_failure = models.CharField(
        max_length=20, choices=DependencyPolicy.choices, default="fail", db_default="fail"
    )
    claim_ttl_s = models.FloatField(null=True, blank=True)
    run_after = models.DateTimeField(null=True, blank=True)
    retry_count = models.PositiveIntegerField(default=0, db_default=0)
    max_retries = models.PositiveIntegerField(default=3, db_default=3)
    timeout_s = models.FloatField(null=True, blank=True)
    progress = models.FloatField(default=0.0, db_default=0.0)
    progress_note = models.CharField(max_length=255, blank=True, default="", db_default="")
    result = models.JSONField(null=True, blank=True)
    error_message = models.TextField(blank=True, default="", db_default="")
    completed_at = models.DateTimeField(null=True, blank=True)
    created_by = models.CharField(max_length=255, blank=True, default="", db_default="")
    enqueued_revision = models.BigIntegerField(null=True, blank=True, editable=False)

    objects = DistributedTaskQuerySet.as_manager()

    class Meta:
        verbose_name = "task"
        constraints = (
            # `unique=True` on the field would create two indexes. This one compares bytes, whatever the
            # database's collation.
            models.UniqueConstraint(
                fields=("idempotency_key",), name="task_once_a_key", opclasses=("varchar_pattern_ops",)
            ),
            _one_of("status", TaskStatus, "task_status_known"),
            models.CheckConstraint(
                condition=Q(required_tier="") | Q(required_tier__in=Tier.values), name="task_tier_known"
            ),
            models.CheckConstraint(
                condition=Q(retry_count__lte=F("max_retries")), name="task_retries_bounded"
            ),
            models.CheckConstraint(
                condition=Q(progress__gte=0, progress__lte=100), name="task_progress_is_percent"
            ),
            models.CheckConstraint(
                condition=Q(status__in=LIVE_CLAIM) | Q(claim_expires_at__isnull=True),
                name="task_expiry_only_while_claimed",
            ),
        )
        indexes = (
            models.Index(F("created_at").desc(), F("id").desc(), name="task_listing"),
            models.Index(fields=("status", "-created_at"), name="task_by_status"),
            models.Index(
                F("priority").desc(),
                "created_at",
                "id",
                name="task_pending_order",
                condition=Q(status="pending"),
            ),
            models.Index(
                F("priority").desc(),
                "created_at",
                "id",
                name="task_unknown_to_machine",
                condition=Q(status="pending", enqueued_revision__isnull=True),
            ),
            models.Index(
                fields=("claim_expires_at",), name="task_claims_due", condition=Q(status__in=LIVE_CLAIM)
            ),
            models.Index(fields=("completed_at",), name="task_ended", condition=Q(status__in=FINAL)),
            models.Index(fields=("task_type", "-created_at"), name="task_by_type"),
            models.Index(fields=("priority", "id"), name="task_by_priority"),
            models.Index(fields=("updated_at", "id"), name="task_by_change"),
            # These indexes are partial because the columns are null in most rows, and every update of a task
            # adds an entry to each index that covers its row.
            models.Index(
                fields=("lesson", "status"), name="task_of_lesson", condition=Q(lesson__isnull=False)
            ),
            models.Index(
                fields=("claimed_by",), name="task_of_holder", condition=Q(claimed_by__isnull=False)
            ),
            models.Index(
                fields=("target_session",), name="task_of_target", condition=Q(target_session__isnull=False)
            ),
        )

    def __str__(self) -> str:
        return f"{self.task_type} {self.idempotency_key}"

    def is_expired(self, now: datetime | None = None) -> bool:
        """Return whether the task has a claim that has expired."""
        return self.claim_expires_at is not None and self.claim_expires_at <= (now or timezone.now())

    def is_final(self) -> bool:
        """Return whether the task is completed, failed or cancelled, and so will not change on its own."""
        return self.status in FINAL


class TaskResult(models.Model):
    """A submitted result, stored before the log decides whether the claim is still valid.

    `owner` is the id of the user who submitted it, or empty for an admin.
    """

    pk = models.CompositePrimaryKey("task_id", "claim_token", "owner")
    task = models.ForeignKey(DistributedTask, on_delete=models.CASCADE, related_name="+", db_index=False)
    claim_token = models.BigIntegerField()
    owner = models.TextField(blank=True, default="", db_default="")
    result = models.JSONField(null=True, blank=True)
    created_at = models.DateTimeField(default=timezone.now, editable=False, db_default=Now())


class TaskAttempt(Stamped):
    """One claim of a task: who had it, when, and how it ended."""

    task = models.ForeignKey(
        DistributedTask, on_delete=models.CASCADE, related_name="attempts", db_index=False
    )
    session = models.ForeignKey(
        ClaudeSession,
        null=True,
        blank=True,
        on_delete=models.SET_NULL,
        related_name="attempts",
        db_index=False,
    )
    attempt_number = models.PositiveIntegerField()
    claim_token = models.BigIntegerField()
    started_at = models.DateTimeField()
    ended_at = models.DateTimeField(null=True, blank=True)
    outcome = models.CharField(
        max_length=20, choices=AttemptOutcome.choices, default="running", db_default="running"
    )
    error = models.TextField(blank=True, default="", db_default="")

    class Meta:
        verbose_name = "attempt"
        ordering = ("task", "claim_token")
        constraints = (
            models.UniqueConstraint(fields=("task", "claim_token"), name="attempt_once_a_token"),
            _one_of("outcome", AttemptOutcome, "attempt_outcome_known"),
        )
        indexes = (
            models.Index(fields=("session", "-started_at"), name="attempt_by_session"),
            models.Index(fields=("started_at", "id"), name="attempt_listing"),
        )

    def __str__(self) -> str:
        return f"attempt {self.attempt_number} of {self.task_id}"


class DistributedLockQuerySet(models.QuerySet["DistributedLock"]):
    """Queries on locks."""

    def listed(self) -> "DistributedLockQuerySet":
        """Return the locks ordered by key, including expired ones."""
        return self.order_by("lock_key")

    def expired(self, now: datetime | None = None) -> "DistributedLockQuerySet":
        """Return the locks that have expired, but which no tick has released yet."""
        return self.filter(expires_at__lte=now or timezone.now())

    def is_locked(self, lock_key: str, now: datetime | None = None) -> bool:
        """Return whether somebody holds the lock."""
        return self.filter(lock_key=lock_key, expires_at__gt=now or timezone.now()).exists()

    def owner_of(self, lock_key: str, now: datetime | None = None) -> str | None:
        """Return the `owner_id` of the lock's holder, or None if it is free."""
        live = self.filter(lock_key=lock_key, expires_at__gt=now or timezone.now())
        return live.values_list("owner_id", flat=True).first()

    def release_expired(self, now: datetime | None = None, grace_s: float = 60.0) -> int:
        """Delete the rows of locks that expired more than `grace_s` ago. Return how many.

        This is a repair. The state machine releases expired locks on its ticks, so a row that remains this
        long has drifted.
        """
        count, _ = self.expired((now or timezone.now()) - timedelta(seconds=grace_s)).delete()
        return count


class DistributedLock(models.Model):
    """A held lock. Releasing it deletes the row.

    The next holder still gets a greater fencing token, because tokens are revisions.
    """

    lock_key = models.CharField(max_length=255, primary_key=True)
    owner_id = models.CharField(max_length=255)
    acquired_at = models.DateTimeField()
    expires_at = models.DateTimeField()
    renewed_count = models.PositiveIntegerField(default=0, db_default=0)
    fencing_token = models.BigIntegerField()
    metadata = models.JSONField(default=dict, blank=True)
    created_at = models.DateTimeField(default=timezone.now, editable=False, db_default=Now())
    updated_at = models.DateTimeField(auto_now=True, db_default=Now())

    objects = DistributedLockQuerySet.as_manager()

    class Meta:
        verbose_name = "lock"
        constraints = (
            models.CheckConstraint(
                condition=~Q(lock_key="") & ~Q(owner_id=""), name="lock_has_key_and_owner"
            ),
            models.CheckConstraint(
                condition=Q(expires_at__gte=F("acquired_at")), name="lock_ends_after_it_begins"
            ),
        )
        indexes = (
            models.Index(fields=("expires_at",), name="lock_due"),
            models.Index(fields=("owner_id",), name="lock_by_owner"),
        )

    def __str__(self) -> str:
        return self.lock_key

    def is_expired(self, now: datetime | None = None) -> bool:
        """Return whether the lock has expired, which it has at exactly `expires_at`."""
        return self.expires_at <= (now or timezone.now())


class SessionAffinityQuerySet(models.QuerySet["SessionAffinity"]):
    """Queries on affinities."""

    def for_session(self, session_id: uuid.UUID) -> "SessionAffinityQuerySet":
        """Return a session's affinities, highest score first."""
        return self.filter(session_id=session_id).order_by("-affinity_score", "id")

    def for_lesson(self, lesson_id: uuid.UUID) -> "SessionAffinityQuerySet":
        """Return a lesson's affinities, highest score first."""
        return self.filter(lesson_id=lesson_id).order_by("-affinity_score", "id")

    def open_at(self, moment: datetime) -> "SessionAffinityQuerySet":
        """Return the affinities that have no time window or one that is open at `moment`."""
        return self.filter(_window_open_at(moment)).order_by("-affinity_score", "id")

    def best_session_for_lesson(
        self, lesson_id: uuid.UUID, now: datetime | None = None
    ) -> "ClaudeSession | None":
        """Return the available session with the highest score for a lesson, or None.

        Ties go to the least loaded session, then the most recently used, then the first by name.
        """
        now = now or timezone.now()
        load = ExpressionWrapper(
            F("session__current_task_count") * 1.0 / F("session__max_concurrent_tasks"),
            output_field=models.FloatField(),
        )
        best = (
            self.filter(_window_open_at(now), lesson_id=lesson_id)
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
            _window_in_order("affinity_window_in_order"),
        )
        indexes = (
            models.Index(fields=("session", "-affinity_score"), name="affinity_by_session"),
            models.Index(fields=("lesson", "-affinity_score"), name="affinity_by_lesson"),
            models.Index(fields=("time_window_start", "time_window_end"), name="affinity_by_window"),
        )

    def __str__(self) -> str:
        return f"{self.session} for {self.lesson or 'any work'}"


class CoordinationEventQuerySet(models.QuerySet["CoordinationEvent"]):
    """Queries on the event history."""

    def after(self, revision: int, limit: int) -> "CoordinationEventQuerySet":
        """Return up to `limit` events after `revision`, in the order they happened."""
        return self.filter(raft_index__gt=revision).order_by("raft_index", "sequence")[:limit]


class CoordinationEvent(models.Model):
    """One event produced by the state machine. Together these rows are the ordered audit history."""

    pk = models.CompositePrimaryKey("raft_index", "sequence")
    raft_index = models.BigIntegerField()
    sequence = models.IntegerField()
    kind = models.CharField(max_length=64)
    subject = models.CharField(max_length=300)
    actor = models.CharField(max_length=255, blank=True, default="", db_default="")
    data = models.JSONField(default=dict)
    occurred_at = models.DateTimeField()

    objects = CoordinationEventQuerySet.as_manager()

    class Meta:
        indexes = (
            models.Index(fields=("subject", "-raft_index"), name="event_by_subject"),
            models.Index(fields=("kind", "-raft_index"), name="event_by_kind"),
            models.Index(fields=("actor", "-raft_index"), name="event_by_actor"),
        )

    def __str__(self) -> str:
        return f"{self.raft_index}.{self.sequence} {self.kind}"


class ProjectionState(models.Model):
    """The watermark: the last revision written to these tables, and the node and cluster that wrote it.

    `reserved_by` is a cluster that is taking the database over, until its first write. `voters` are the ids of
    the cluster's voting members (see `node.founding`).
    """

    id = models.SmallIntegerField(primary_key=True, default=1)
    cluster_id = models.CharField(max_length=64, blank=True, default="", db_default="")
    revision = models.BigIntegerField(default=0, db_default=0)
    term = models.BigIntegerField(default=0, db_default=0)
    node_id = models.CharField(max_length=255, blank=True, default="", db_default="")
    clock_ms = models.BigIntegerField(default=0, db_default=0)
    reserved_by = models.CharField(max_length=64, blank=True, default="", db_default="")
    voters = ArrayField(models.TextField(), blank=True, default=list, db_default=[])
    reconciled_count = models.PositiveIntegerField(default=0, db_default=0)
    updated_at = models.DateTimeField(auto_now=True, db_default=Now())

    class Meta:
        verbose_name = "cluster"
        verbose_name_plural = "cluster"
        constraints = (models.CheckConstraint(condition=Q(id=1), name="projection_state_is_one_row"),)

    def __str__(self) -> str:
        return f"revision {self.revision}"

    @classmethod
    def hold(cls) -> None:
        """Lock the watermark row, which pauses the projection until the caller's transaction ends.

        This first waits for the projection's current step to finish.
        """
        cls.objects.select_for_update().filter(pk=1).first()
