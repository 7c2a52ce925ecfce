"""Admin pages for tasks and their attempts."""

from collections import Counter
from contextlib import closing
from typing import Any
from uuid import UUID

from django.contrib import admin, messages
from django.contrib.postgres.expressions import ArraySubquery
from django.db.models import OuterRef, Q, QuerySet, Subquery
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import URLPattern, path, reverse
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.text import Truncator

from coordination import selectors, services
from coordination.access import Caller
from coordination.admin.attempts import RecentAttempts, ShortError
from coordination.admin.window import ROWS_MAX, Window, badge, cluster_trouble, related_link_to_history
from coordination.errors import CoordinationError, NotAvailable, NotFound
from coordination.machine.kinds import FINAL, DependencyPolicy
from coordination.machine.scoring import MAX_CANDIDATES, is_mismatch
from coordination.models import DistributedTask, TaskAttempt
from coordination.offers import FAILED_OR_CANCELLED
from gaia_site.admin_site.row_page import RelatedLink
from gaia_site.admin_site.window import StepFilter, as_text

KEY_SHOWN = 28
"""How many characters of an idempotency key a list shows."""
ERROR_SHOWN = 80
RELATED_SHOWN = 100
"""How many related tasks a task's page lists.

This covers all of its dependencies, but not the thousands of tasks that may depend on it.
"""
CLAIMED_TASK_ADVICE = "To free it, mark that session as failed, or cancel the task and requeue it."


def name_of(task: DistributedTask) -> SafeString:
    """Return the task's type and key. A long key loses its beginning, since keys differ at the end."""
    key = task.idempotency_key
    shown = key if len(key) <= KEY_SHOWN else f"…{key[-KEY_SHOWN:]}"
    return format_html('<span class="sub">{}</span>{}', task.task_type, shown)


def _html_list(tasks: QuerySet[DistributedTask]) -> SafeString | str:
    """Return an HTML list of `tasks`, oldest first, each with its status and a link to its page."""
    shown = list(tasks.only("task_type", "idempotency_key", "status").order_by("id")[:RELATED_SHOWN])
    if not shown:
        return "–"
    lines = format_html_join(
        "",
        '<li>{} <a href="{}">{}</a></li>',
        (
            (badge(task.status), reverse("admin:coordination_distributedtask_change", args=[task.pk]), task)
            for task in shown
        ),
    )
    more = tasks.count() - len(shown) if len(shown) == RELATED_SHOWN else 0
    return format_html("<ul>{}</ul>{}", lines, f"and {more} more" if more > 0 else "")


class AttemptInline(RecentAttempts):
    """The attempts at a task, in order."""

    fk_name = "task"
    fields = readonly_fields = (
        "attempt_number",
        "session",
        "claim_token",
        "started_at",
        "ended_at",
        "outcome",
        "short_error",
    )
    ordering = ("claim_token",)


class WaitingFilter(admin.SimpleListFilter):
    """A filter for the groups of pending tasks that the admin's index page counts."""

    title = parameter_name = "waiting"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """Return the choices. The tasks that suit no session are a subset of those that are due."""
        return [("due", "due now"), ("unsuited", "no matching session")]

    def queryset(self, request: HttpRequest, queryset: Any) -> QuerySet[DistributedTask]:
        """Apply the chosen filter, if any."""
        if self.value() == "unsuited":
            return queryset.suiting_no_session()
        return queryset.due() if self.value() == "due" else queryset


@admin.register(DistributedTask)
class TaskAdmin(Window):
    """Tasks, newest first."""

    change_list_template = "admin/coordination/list.html"
    list_display = (
        "name",
        "state",
        "why",
        "priority",
        "claimed_by",
        "retries",
        "lesson",
        "created_at",
    )
    list_filter = ("status", WaitingFilter, "created_at", "lesson__project", ("task_type", StepFilter))
    linked_filters = ("lesson",)
    list_select_related = ("claimed_by", "lesson")
    search_fields = (
        "idempotency_key__startswith",
        "id__exact",
        "task_type__exact",
        "claimed_by__session_name__icontains",
        "lesson__title__icontains",
    )
    search_help_text = "Key prefix, id, type, lesson title, or name of the claiming session."
    show_facets = admin.ShowFacets.NEVER  # each facet would count all tasks
    ordering = ("-created_at", "-id")
    readonly_fields = (
        "id",
        "state",
        "timeout",
        "how_far",
        "payload",
        "handed_in",
        "dependencies",
        "needed_by",
    )
    fieldsets = (
        (
            "Task",
            {"fields": ("task_type", "idempotency_key", "id", "lesson", ("priority", "timeout"))},
        ),
        (
            "Current state",
            {
                "fields": (
                    "state",
                    ("claimed_by", "claimed_at", "claim_expires_at"),
                    "how_far",
                    ("retry_count", "max_retries", "run_after"),
                    "error_message",
                    "completed_at",
                )
            },
        ),
        ("Input and result", {"fields": ("payload", "handed_in")}),
        (
            "Scheduling",
            {
                "fields": (
                    ("required_capabilities", "required_tier", "target_session"),
                    "dependencies",
                    "on_dependency_failure",
                    "needed_by",
                )
            },
        ),
        (
            "Technical details",
            {"fields": ("claim_token", "claim_ttl_s", "created_by"), "classes": ("collapse",)},
        ),
    )
    actions = ("requeue", "cancel")
    inlines = (AttemptInline,)

    def get_urls(self) -> list[URLPattern]:
        """Add the page that explains a task's scheduling."""
        view = self.admin_site.admin_view(self.explain_view)
        return [path("<uuid:task_id>/explain/", view, name="coordination_task_explain"), *super().get_urls()]

    def get_queryset(self, request: HttpRequest) -> QuerySet[DistributedTask]:
        """Defer payloads and results, which lists do not need and which can be a megabyte each."""
        return super().get_queryset(request).defer("task_data", "result")

    def actions_for(self, request: HttpRequest, task: DistributedTask) -> list[str]:
        """Offer to cancel a live task, or to requeue a failed or cancelled one."""
        if not task.is_final():
            return ["cancel"]
        return [] if task.status == "completed" else ["requeue"]

    def related_links(self, request: HttpRequest, task: DistributedTask) -> list[RelatedLink]:
        """Link to the task's history and, unless it is finished, to the explanation of its status."""
        why = RelatedLink(
            f"Why {task.get_status_display()}?", reverse("admin:coordination_task_explain", args=[task.pk])
        )
        return [*([] if task.is_final() else [why]), *related_link_to_history(request, task.pk)]

    @admin.display(description="type and key")
    def name(self, task: DistributedTask) -> SafeString:
        return name_of(task)

    @admin.display(description="status", ordering="status")
    def state(self, task: DistributedTask) -> SafeString:
        return badge(task.status)

    @admin.display(description="timeout")
    def timeout(self, task: DistributedTask) -> str:
        """Return the time limit of each attempt."""
        return f"{task.timeout_s:.10g} s" if task.timeout_s else "none"

    @admin.display(description="progress")
    def how_far(self, task: DistributedTask) -> str:
        """Return the progress that the task's holder last reported."""
        return f"{task.progress:.0f} %" + (f": {task.progress_note}" if task.progress_note else "")

    @admin.display(description="task data")
    def payload(self, task: DistributedTask) -> SafeString | str:
        return as_text(task.task_data)

    @admin.display(description="result")
    def handed_in(self, task: DistributedTask) -> SafeString | str:
        return as_text(task.result)

    @admin.display(description="depends on")
    def dependencies(self, task: DistributedTask) -> SafeString | str:
        return _html_list(task.depends_on.all())

    @admin.display(description="needed by")
    def needed_by(self, task: DistributedTask) -> SafeString | str:
        return _html_list(task.dependants.all())

    @admin.display(description="retries", ordering="retry_count")
    def retries(self, task: DistributedTask) -> str:
        """Return the retries used out of those allowed."""
        return f"{task.retry_count} of {task.max_retries}"

    @admin.display(description="details")
    def why(self, task: DistributedTask) -> SafeString | str:
        """Return a link to the explanation for a live task, or the error message for a finished one."""
        if task.is_final():
            return Truncator(task.error_message).chars(ERROR_SHOWN) or "–"
        return format_html(
            '<a href="{}">explain</a>', reverse("admin:coordination_task_explain", args=[task.pk])
        )

    def explain_view(self, request: HttpRequest, task_id: Any) -> HttpResponse:
        """Show why the task is or is not assigned, and how each candidate session scores."""
        if not self.has_view_permission(request):
            return HttpResponse(status=403)
        try:
            task = selectors.task(task_id)
        except NotFound as error:
            raise Http404(str(error)) from error
        explained: dict[str, Any] | None = {}  # not None, which means that the cluster does not have the task
        try:
            explained = services.explain_task(task_id)
        except NotAvailable as error:
            messages.error(request, f"No response from the cluster: {error.detail}.")
        target = task.target_session.session_name if task.target_session else ""
        return self.page(
            request,
            "admin/coordination/explain.html",
            f"Why {task.idempotency_key} is {task.get_status_display()}",
            task=task,
            state=badge(task.status),
            explained=explained,
            answer=answer_of(explained, target) if explained else "",
            trouble=cluster_trouble() if explained else "",
            way_out=CLAIMED_TASK_ADVICE,
            candidates=_candidates(explained or {}),
            most=MAX_CANDIDATES,
        )

    @admin.action(description="Requeue: try again with the retry count reset", permissions=["act"])
    def requeue(self, request: HttpRequest, tasks: QuerySet[DistributedTask]) -> None:
        """Retry the selected tasks, oldest first so that dependencies come before their dependants.

        For a task that is claimed, the message tells the operator how to free it.
        """
        count = tasks.count()
        tasks = tasks.select_related("claimed_by").order_by("created_at", "id")
        # Otherwise tasks that are always rejected could take up the whole limit, however often this is chosen.
        if count > ROWS_MAX and (retryable := _first_retryable(tasks)):
            tasks = tasks.filter(pk__in=retryable)
        oldest = list(tasks[:ROWS_MAX])
        self.perform_in_batches(request, oldest, _requeue, done="requeued")
        if count > ROWS_MAX:
            message = (
                f"Only the oldest {len(oldest)} of {count} were processed, starting with those that can be requeued."
                " Filter by status and select the rest."
            )
            messages.warning(request, message)

    @admin.action(description="Cancel", permissions=["act"])
    def cancel(self, request: HttpRequest, tasks: QuerySet[DistributedTask]) -> HttpResponse | None:
        """Ask for a reason, then cancel the selected tasks.

        The newest go first, because cancelling a dependency first would fail its dependants instead of
        cancelling them.
        """
        tasks = tasks.order_by("-created_at", "-id")
        reason = self.ask(
            request,
            tasks,
            action="cancel",
            title="Cancel these tasks?",
            warning="A session working on one is notified at its next heartbeat and can no longer submit a result. "
            "Dependent tasks fail or stop waiting, according to their on_dependency_failure.",
            verb="Cancel tasks",
            applies_to=~Q(status__in=FINAL),
        )
        if isinstance(reason, HttpResponse):
            return reason
        self.perform_in_batches(
            request,
            tasks,
            lambda part, by: services.cancel_many([task.pk for task in part], by=by, reason=reason),
            done="cancelled",
            was_already=lambda _, change: change.known,
        )
        return None


def _first_retryable(tasks: QuerySet[DistributedTask]) -> set[UUID]:
    """Return the ids of the first ROWS_MAX of `tasks` that can be retried in this order, as far as the rows show."""
    # Not a join: while the statistics know of few failures, PostgreSQL would read all failed tasks for each task.
    status = DistributedTask.objects.filter(pk=OuterRef("to_distributedtask_id")).order_by().values("status")
    failed_dependencies = (
        DistributedTask.depends_on.through.objects.alias(status=Subquery(status))
        .filter(from_distributedtask_id=OuterRef("pk"), status__in=FAILED_OR_CANCELLED)
        .values("to_distributedtask_id")
    )
    rows = tasks.filter(status__in=FAILED_OR_CANCELLED).values_list(
        "pk", "on_dependency_failure", ArraySubquery(failed_dependencies)
    )
    found: set[UUID] = set()
    with closing(rows.iterator()) as remaining:
        for task_id, policy, failed in remaining:
            if policy == DependencyPolicy.RELEASE or found.issuperset(failed):
                found.add(task_id)
            if len(found) == ROWS_MAX:
                break
    return found


def _requeue(tasks: list[DistributedTask], by: Caller) -> list[object]:
    free = [task.pk for task in tasks if task.claimed_by is None]
    answers = iter(services.retry_many(free, by=by) if free else ())
    return [
        next(answers)
        if task.claimed_by is None
        else CoordinationError(
            f"Task {task.idempotency_key} is claimed by {task.claimed_by}. {CLAIMED_TASK_ADVICE}"
        )
        for task in tasks
    ]


def answer_of(explained: dict[str, Any], target: str = "") -> str:
    """Summarize in one sentence why a task is or is not assigned. `target` names its target session, if any."""
    if explained["session_name"]:
        return f"This task is claimed by {explained['session_name']}."
    if explained["obstacles"]:
        return f"This task cannot be claimed yet: {', '.join(explained['obstacles'])}."
    candidates = explained["candidates"]
    able = next((candidate["session_name"] for candidate in candidates if not candidate["reasons"]), "")
    if able:
        return f"{able} is the best match. Any eligible session can claim this task when its turn comes."
    if not candidates:
        return "No session is online."
    if target:
        reasons = next((one["reasons"] for one in candidates if one["session_name"] == target), ["offline"])
        return (
            f"This task is for {target}, which cannot claim it: {', '.join(map(_readable_reason, reasons))}."
        )
    # If some sessions match the task, it does not matter why the others do not.
    if matching := [one for one in candidates if not any(map(is_mismatch, one["reasons"]))]:
        [(reason, count)] = Counter(reason for one in matching for reason in one["reasons"]).most_common(1)
        return f"No session can claim this task now: {_readable_reason(reason)} ({count} of {len(matching)} that match it)."
    mismatches = (reason for one in candidates for reason in one["reasons"] if is_mismatch(reason))
    [(reason, count)] = Counter(mismatches).most_common(1)
    return f"No session matches this task: {reason} ({count} of {len(candidates)} sessions)."


def _candidates(explained: dict[str, Any]) -> list[tuple[str, str, dict[str, str]]]:
    """Return (name, reasons, scores) for each candidate session, best first. Scores are from 0 to 1."""
    return [
        (
            candidate["session_name"],
            ", ".join(_readable_reason(reason) for reason in candidate["reasons"]) or "eligible",
            {part: f"{value / 1000:.2f}" for part, value in (candidate["score"] or {}).items()},
        )
        for candidate in explained.get("candidates", ())
    ]


def _readable_reason(reason: str) -> str:
    """Turn a code into words. The underscores of a phrase may belong to a session or capability name."""
    return reason if is_mismatch(reason) else reason.replace("_", " ")


@admin.register(TaskAttempt)
class AttemptAdmin(ShortError, Window):
    """Every claim of every task."""

    list_display = ("started_at", "what", "attempt_number", "session", "state", "lasted", "short_error")
    list_filter = ("outcome", "started_at")
    list_select_related = ("task", "session")
    search_fields = ("session__session_name__icontains", "task__idempotency_key__startswith")
    search_help_text = "Session name or task key prefix."
    show_facets = admin.ShowFacets.NEVER  # each facet would count all attempts
    ordering = ("-started_at",)

    def get_queryset(self, request: HttpRequest) -> QuerySet[TaskAttempt]:
        """Defer the tasks' payloads and results, as the task list does."""
        return super().get_queryset(request).defer("task__task_data", "task__result")

    @admin.display(description="task")
    def what(self, attempt: TaskAttempt) -> SafeString:
        """Return the task's name as the task list shows it."""
        return name_of(attempt.task)

    @admin.display(description="outcome", ordering="outcome")
    def state(self, attempt: TaskAttempt) -> SafeString:
        return badge(attempt.outcome)

    @admin.display(description="duration")
    def lasted(self, attempt: TaskAttempt) -> str:
        """Return the attempt's duration, or a dash if it is running or a clock correction made it negative."""
        if attempt.ended_at is None or attempt.ended_at < attempt.started_at:
            return "–"
        return f"{(attempt.ended_at - attempt.started_at).total_seconds():.1f} s"
