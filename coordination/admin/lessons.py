"""Admin pages for lessons, projects and affinities."""

from typing import Any

from django.contrib import admin
from django.db.models import Count, QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.safestring import SafeString

from coordination import services
from coordination.admin.window import Window, badge, related_link_to, related_link_to_history
from coordination.models import DistributedTask, Lesson, Project, SessionAffinity
from gaia_site.admin_site.row_page import RelatedLink


@admin.register(Lesson)
class LessonAdmin(Window):
    """Lessons with their progress."""

    change_list_template = "admin/coordination/list.html"
    list_display = ("title", "project", "state", "priority", "progress", "failed", "created_at")
    list_filter = ("status", "project", "created_at")
    list_select_related = ("project",)
    search_fields = ("title__icontains", "project__name__icontains")
    search_help_text = "Title or project."
    ordering = ("-priority", "created_at")
    actions = ("archive", "open_again")

    def get_fields(self, request: HttpRequest, obj: Lesson | None = None) -> list[Any]:
        """Show the status as the list does."""
        return ["state" if name == "status" else name for name in super().get_fields(request, obj)]

    def actions_for(self, request: HttpRequest, lesson: Lesson) -> list[str]:
        """Offer to archive the lesson, or to reopen it if it is archived."""
        return ["open_again" if lesson.status == "archived" else "archive"]

    def related_links(self, request: HttpRequest, lesson: Lesson) -> list[RelatedLink]:
        """Link to the lesson's tasks and history."""
        return [
            *related_link_to(
                request, DistributedTask, "View tasks", "distributedtask_changelist", lesson=lesson.pk
            ),
            *related_link_to_history(request, lesson.pk),
        ]

    @admin.display(description="status", ordering="status")
    def state(self, lesson: Lesson) -> SafeString:
        """Return the status as a badge.

        `completed` only means that no task is left, even if all failed, so failures get a badge of their own.
        """
        has_failed = lesson.status == "completed" and lesson.tasks_failed
        return badge("ended_with_failures" if has_failed else lesson.status)

    @admin.display(description="progress", ordering="tasks_completed")
    def progress(self, lesson: Lesson) -> SafeString:
        """Return a meter of completed tasks out of the total."""
        return format_html(
            '<meter class="meter" min="0" max="{}" value="{}">{} %</meter>{} of {}',
            max(1, lesson.tasks_total),
            lesson.tasks_completed,
            round(lesson.progress_percentage()),
            lesson.tasks_completed,
            lesson.tasks_total,
        )

    @admin.display(description="failed", ordering="tasks_failed")
    def failed(self, lesson: Lesson) -> int:
        """Return the number of tasks that have failed for good."""
        return lesson.tasks_failed

    @admin.action(description="Archive", permissions=["act"])
    def archive(self, request: HttpRequest, lessons: QuerySet[Lesson]) -> None:
        self.perform(
            request,
            lessons,
            lambda row, by: services.archive_lesson(row.pk, by=by),
            done="archived",
            was_already=lambda row, _: row.status == "archived",
        )

    @admin.action(description="Reopen", permissions=["act"])
    def open_again(self, request: HttpRequest, lessons: QuerySet[Lesson]) -> None:
        self.perform(
            request,
            lessons,
            lambda row, by: services.archive_lesson(row.pk, by=by, archived=False),
            done="reopened",
            was_already=lambda row, _: row.status != "archived",
        )


@admin.register(Project)
class ProjectAdmin(Window):
    """Projects, which group lessons."""

    list_display = ("name", "lessons_count", "created_at")
    search_fields = ("name__icontains",)
    ordering = ("name",)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Project]:
        """Annotate each project with its number of lessons, as `n`."""
        return super().get_queryset(request).annotate(n=Count("lessons"))

    @admin.display(description="lessons", ordering="n")
    def lessons_count(self, project: Project) -> int:
        return project.n


@admin.register(SessionAffinity)
class AffinityAdmin(Window):
    """Affinities between sessions and lessons."""

    list_display = (
        "session",
        "lesson",
        "affinity_score",
        "time_window_start",
        "time_window_end",
        "last_used",
    )
    fields = list_display
    list_select_related = ("session", "lesson")
    search_fields = ("session__session_name__icontains", "lesson__title__icontains")
    search_help_text = "Session name or lesson title."
    ordering = ("session__session_name", "-affinity_score")
    actions = ("forget",)

    @admin.action(description="Delete", permissions=["act"])
    def forget(self, request: HttpRequest, affinities: QuerySet[SessionAffinity]) -> None:
        """Delete the selected affinities."""
        self.perform(
            request, affinities, lambda row, by: services.delete_affinity(row.pk, by=by), done="deleted"
        )
