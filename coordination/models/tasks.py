"""Tasks, with their attempts and results."""

import json
import uuid
from collections import defaultdict
from datetime import datetime, timedelta

from django.apps import apps
from django.db import models, transaction
from django.db.models import Exists, F, OuterRef, Q
from django.db.models.expressions import RawSQL
from django.db.models.functions import Least, Now
from django.utils import timezone

from coordination.models.choices import (
    FINAL,
    LIVE_CLAIM,
    AttemptOutcome,
    DependencyPolicy,
    TaskStatus,
    Tier,
    known_choice,
    one_of,
)
from coordination.models.fields import Stamped
from coordination.models.lessons import Lesson

TASK_DATA_BYTES_MAX = 256 * 1024
type FeedPosition = tuple[int, datetime, uuid.UUID]
"""A place in the order in which stored tasks are queued: a task's priority, creation time and id."""


class DistributedTaskQuerySet(models.QuerySet["DistributedTask"]):
    """Queries on tasks."""

    def by_id(self, task_id: uuid.UUID) -> DistributedTask:
        """Return the task with this id. Raises DistributedTask.DoesNotExist."""
        return self.get(pk=task_id)

    def by_idempotency_key(self, idempotency_key: str) -> DistributedTask:
        """Return the task enqueued with this key. Raises DistributedTask.DoesNotExist."""
        return self.get(idempotency_key=idempotency_key)

    def listed(self) -> DistributedTaskQuerySet:
        """Return the tasks, newest first."""
        return self.select_related("claimed_by", "target_session").order_by("-created_at", "-id")

    def with_status(self, status: str) -> DistributedTaskQuerySet:
        """Return the tasks with `status`. Raises ValueError for an unknown status."""
        return self.listed().filter(status=known_choice(status, TaskStatus))

    def pending(self, limit: int, now: datetime | None = None) -> DistributedTaskQuerySet:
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

    def due(self, now: datetime | None = None) -> DistributedTaskQuerySet:
        """Return the pending tasks that are not delayed beyond `now`."""
        is_due = Q(run_after__isnull=True) | Q(run_after__lte=now or timezone.now())
        return self.filter(is_due, status="pending")

    def suiting_no_session(self, now: datetime | None = None) -> DistributedTaskQuerySet:
        """Return the due tasks whose target, tier and capabilities match no active session, busy or not.

        This compares distinct task requirements with distinct session profiles. Comparing every task with
        every session could take billions of comparisons.
        """
        sessions = apps.get_model("coordination.ClaudeSession").objects  # whose module imports this one
        due, active = self.due(now), sessions.active(now)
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

    def for_lesson(self, lesson_id: uuid.UUID) -> DistributedTaskQuerySet:
        """Return the tasks of one lesson."""
        return self.listed().filter(lesson_id=lesson_id)

    def for_session(self, session_id: uuid.UUID) -> DistributedTaskQuerySet:
        """Return the tasks that a session holds now. Its finished work is recorded in `TaskAttempt`."""
        return self.listed().filter(claimed_by_id=session_id, status__in=LIVE_CLAIM)

    def unqueued(self) -> DistributedTaskQuerySet:
        """Return the pending tasks that are stored but, as far as the projection shows, not queued in the log."""
        return self.filter(status="pending", enqueued_revision__isnull=True)

    def unknown_to_machine(self, limit: int, after: FeedPosition | None = None) -> DistributedTaskQuerySet:
        """Return up to `limit` unqueued tasks in the order to queue them, continuing from `after`."""
        rows = self.unqueued()
        if after is not None:
            priority, created_at, task_id = after
            is_younger = Q(created_at__gt=created_at) | Q(created_at=created_at, id__gt=task_id)
            rows = rows.filter(Q(priority__lt=priority) | Q(priority=priority) & is_younger)
        return rows.order_by("-priority", "created_at", "id")[:limit]

    def ended_before(self, moment: datetime) -> DistributedTaskQuerySet:
        """Return the tasks that finished before `moment` and have not changed since."""
        return self.filter(status__in=FINAL, completed_at__lt=moment, updated_at__lt=moment)

    def expired_claims(self, now: datetime | None = None) -> DistributedTaskQuerySet:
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
        "ClaudeSession",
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
        "ClaudeSession",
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
            one_of("status", TaskStatus, "task_status_known"),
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
        "ClaudeSession",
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
            one_of("outcome", AttemptOutcome, "attempt_outcome_known"),
        )
        indexes = (
            models.Index(fields=("session", "-started_at"), name="attempt_by_session"),
            models.Index(fields=("started_at", "id"), name="attempt_listing"),
        )

    def __str__(self) -> str:
        return f"attempt {self.attempt_number} of {self.task_id}"
