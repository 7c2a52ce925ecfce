"""Lessons, which group tasks, and projects, which group lessons."""

import uuid
from datetime import datetime, timedelta

from django.conf import settings
from django.db import models
from django.db.models import Count, F, FilteredRelation, Q
from django.utils import timezone

from coordination.models.choices import LIVE_CLAIM, LessonStatus, known_choice, one_of
from coordination.models.fields import Stamped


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

    def by_id(self, lesson_id: uuid.UUID) -> Lesson:
        """Return one lesson with its project. Raises Lesson.DoesNotExist."""
        return self.select_related("project").get(pk=lesson_id)

    def listed(self) -> LessonQuerySet:
        """Return the lessons, highest priority first, then oldest first."""
        return self.select_related("project").order_by("-priority", "created_at", "id")

    def for_project(self, project_id: uuid.UUID) -> LessonQuerySet:
        """Return the lessons of one project."""
        return self.listed().filter(project_id=project_id)

    def with_status(self, status: str) -> LessonQuerySet:
        """Return the lessons with `status`. Raises ValueError for an unknown status."""
        return self.listed().filter(status=known_choice(status, LessonStatus))

    def with_progress(self) -> LessonQuerySet:
        """Annotate each lesson with the counts `tasks_pending`, `tasks_running` and `tasks_cancelled`."""
        # The join leaves out completed and failed tasks, of which an old lesson has millions.
        is_counted = Q(tasks__status__in=("pending", *LIVE_CLAIM, "cancelled"))
        return self.annotate(counted=FilteredRelation("tasks", condition=is_counted)).annotate(
            tasks_pending=Count("counted", filter=Q(counted__status="pending")),
            tasks_running=Count("counted", filter=Q(counted__status__in=LIVE_CLAIM)),
            tasks_cancelled=Count("counted", filter=Q(counted__status="cancelled")),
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
            one_of("status", LessonStatus, "lesson_status_known"),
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
