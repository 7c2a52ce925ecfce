"""Tasks and the attempts at them."""

from __future__ import annotations

from collections import Counter
from typing import Any

from django.contrib import admin, messages
from django.db.models import QuerySet
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import URLPattern, path, reverse
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.text import Truncator

from coordination import selectors, services
from coordination.access import Caller
from coordination.admin.window import ROWS_MOST, Window, badge, way_to_history
from coordination.errors import CoordinationError, NotAvailable, NotFound
from coordination.machine.scoring import MAX_CANDIDATES
from coordination.models import DistributedTask, TaskAttempt
from gaia_site.row_page import Way
from gaia_site.window import StepFilter, as_text

KEY_SHOWN = 28
"""Characters of a key in the list."""
ERROR_SHOWN = 80
RELATED_SHOWN = 100
"""Tasks listed on the page of another: all its dependencies, but not the ten thousand that may wait for it."""
WAY_OUT = "To free it, mark that session as failed, or cancel the task and requeue it."


def name_of(task: DistributedTask) -> SafeString:
    """Type and key, the key's beginning left out where it is long: the end tells tasks apart."""
    key = task.idempotency_key
    shown = key if len(key) <= KEY_SHOWN else f"…{key[-KEY_SHOWN:]}"
    return format_html('<span class="sub">{}</span>{}', task.task_type, shown)


def _listed(tasks: QuerySet[DistributedTask]) -> SafeString | str:
    """Each with its status and the way to its page, oldest first."""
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


class AttemptInline(admin.TabularInline):
    """The history of a task."""

    model = TaskAttempt
    fields = readonly_fields = (
        "attempt_number",
        "session",
        "claim_token",
        "started_at",
        "ended_at",
        "outcome",
        "error",
    )
    extra = 0
    can_delete = False
    ordering = ("claim_token",)

    def has_add_permission(self, request: HttpRequest, obj: Any) -> bool:
        """They follow from claims."""
        return False

    def get_queryset(self, request: HttpRequest) -> QuerySet[TaskAttempt]:
        """With the sessions' names."""
        return super().get_queryset(request).select_related("session")


class WaitingFilter(admin.SimpleListFilter):
    """The pending tasks that the first page counts."""

    title = parameter_name = "waiting"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        """The second are among the first."""
        return [("due", "due now"), ("unsuited", "suits no session")]

    def queryset(self, request: HttpRequest, queryset: Any) -> QuerySet[DistributedTask]:
        """All where neither is chosen."""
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
    list_select_related = ("claimed_by", "lesson")
    search_fields = (
        "idempotency_key__startswith",
        "id__exact",
        "task_type__exact",
        "claimed_by__session_name__icontains",
        "lesson__title__icontains",
    )
    search_help_text = "Beginning of the key, id, type, lesson, or name of the claiming session."
    show_facets = admin.ShowFacets.NEVER  # each would count all tasks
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
            "What",
            {"fields": ("task_type", "idempotency_key", "id", "lesson", ("priority", "timeout"))},
        ),
        (
            "Now",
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
        ("Asked and answered", {"fields": ("payload", "handed_in")}),
        (
            "Who may take it, and when",
            {
                "fields": (
                    ("required_capabilities", "required_tier", "target_session"),
                    "dependencies",
                    "on_dependency_failure",
                    "needed_by",
                )
            },
        ),
        ("As stored", {"fields": ("claim_token", "claim_ttl_s", "created_by"), "classes": ("collapse",)}),
    )
    actions = ("requeue", "cancel")
    inlines = (AttemptInline,)

    def get_urls(self) -> list[URLPattern]:
        """The page that explains."""
        view = self.admin_site.admin_view(self.explain_view)
        return [path("<uuid:task_id>/explain/", view, name="coordination_task_explain"), *super().get_urls()]

    def get_queryset(self, request: HttpRequest) -> QuerySet[DistributedTask]:
        """A list needs no payloads, which may be megabytes each."""
        return super().get_queryset(request).defer("task_data", "result")

    def actions_for(self, request: HttpRequest, task: DistributedTask) -> list[str]:
        """Completed is for good."""
        if not task.is_final():
            return ["cancel"]
        return [] if task.status == "completed" else ["requeue"]

    def ways_from(self, request: HttpRequest, task: DistributedTask) -> list[Way]:
        """The explanation while there is something to explain, and its history."""
        why = Way(
            f"Why {task.get_status_display()}?", reverse("admin:coordination_task_explain", args=[task.pk])
        )
        return [*([] if task.is_final() else [why]), *way_to_history(request, task.pk)]

    @admin.display(description="type and key")
    def name(self, task: DistributedTask) -> SafeString:
        """What it is."""
        return name_of(task)

    @admin.display(description="status", ordering="status")
    def state(self, task: DistributedTask) -> SafeString:
        """The status as a badge."""
        return badge(task.status)

    @admin.display(description="time-out")
    def timeout(self, task: DistributedTask) -> str:
        """Of one attempt."""
        return f"{task.timeout_s:.10g} s" if task.timeout_s else "none"

    @admin.display(description="progress")
    def how_far(self, task: DistributedTask) -> str:
        """What its holder said last."""
        return f"{task.progress:.0f} %" + (f": {task.progress_note}" if task.progress_note else "")

    @admin.display(description="task data")
    def payload(self, task: DistributedTask) -> SafeString | str:
        """What is asked."""
        return as_text(task.task_data)

    @admin.display(description="result")
    def handed_in(self, task: DistributedTask) -> SafeString | str:
        """What came of it."""
        return as_text(task.result)

    @admin.display(description="depends on")
    def dependencies(self, task: DistributedTask) -> SafeString | str:
        """What must be done before it."""
        return _listed(task.depends_on.all())

    @admin.display(description="needed by")
    def needed_by(self, task: DistributedTask) -> SafeString | str:
        """What depends on it."""
        return _listed(task.dependants.all())

    @admin.display(description="retries", ordering="retry_count")
    def retries(self, task: DistributedTask) -> str:
        """How many of those allowed."""
        return f"{task.retry_count} of {task.max_retries}"

    @admin.display(description="why")
    def why(self, task: DistributedTask) -> SafeString | str:
        """The way to the explanation while there is something to explain, then what went wrong."""
        if task.is_final():
            return Truncator(task.error_message).chars(ERROR_SHOWN) or "–"
        return format_html(
            '<a href="{}">explain</a>', reverse("admin:coordination_task_explain", args=[task.pk])
        )

    def explain_view(self, request: HttpRequest, task_id: Any) -> HttpResponse:
        """Why the task is, or is not, with the session it is with."""
        if not self.has_view_permission(request):
            return HttpResponse(status=403)
        try:
            task = selectors.task(task_id)
        except NotFound as error:
            raise Http404(str(error)) from error
        explained: dict[str, Any] | None = {}  # None is the cluster's word that it does not hold the task
        try:
            explained = services.explain_task(task_id)
        except NotAvailable as error:
            messages.error(request, f"No answer from the cluster: {error.detail}.")
        return self.page(
            request,
            "admin/coordination/explain.html",
            f"Why {task.idempotency_key} is {task.get_status_display()}",
            task=task,
            state=badge(task.status),
            explained=explained,
            answer=answer_of(explained) if explained else "",
            way_out=WAY_OUT,
            candidates=_candidates(explained or {}),
            most=MAX_CANDIDATES,
        )

    @admin.action(description="Requeue: try again, retries counted anew", permissions=["act"])
    def requeue(self, request: HttpRequest, tasks: QuerySet[DistributedTask]) -> None:
        """Retry each, the oldest first and so before those that depend on it; one that is held is told how to get free."""
        count = tasks.count()
        oldest = tasks.select_related("claimed_by").order_by("created_at", "id")[:ROWS_MOST]
        self.perform_in_parts(request, oldest, _requeue, done="requeued")
        if count > ROWS_MOST:
            words = f"These were the oldest {ROWS_MOST} of {count}. Filter by status and select the others."
            messages.warning(request, words)

    @admin.action(description="Cancel", permissions=["act"])
    def cancel(self, request: HttpRequest, tasks: QuerySet[DistributedTask]) -> HttpResponse | None:
        """Cancel each, with a reason; the newest first, for one whose dependency went before it would fail instead."""
        tasks = tasks.order_by("-created_at", "-id")
        reason = self.ask(
            request,
            tasks,
            action="cancel",
            title="Cancel these tasks?",
            warning="Who holds one is told with the next heartbeat and cannot hand in a result any more. "
            "Tasks that depend on it fail or are released, as they ask.",
            verb="Cancel tasks",
        )
        if isinstance(reason, HttpResponse):
            return reason
        self.perform_in_parts(
            request,
            tasks,
            lambda part, by: services.cancel_many([task.pk for task in part], by=by, reason=reason),
            done="cancelled",
        )
        return None


def _requeue(tasks: list[DistributedTask], by: Caller) -> list[object]:
    free = [task.pk for task in tasks if task.claimed_by is None]
    answers = iter(services.retry_many(free, by=by) if free else ())
    return [
        next(answers)
        if task.claimed_by is None
        else CoordinationError(f"Task {task.idempotency_key} is with {task.claimed_by}. {WAY_OUT}")
        for task in tasks
    ]


def answer_of(explained: dict[str, Any]) -> str:
    """Why a task is where it is, in a sentence."""
    if explained["session_name"]:
        return f"{explained['session_name']} has it."
    if explained["obstacles"]:
        return f"Nobody may take it yet: {', '.join(explained['obstacles'])}."
    candidates = explained["candidates"]
    able = next((one["session_name"] for one in candidates if not one["reasons"]), "")
    if able:
        return f"{able} suits it best; any that suits may take it when its turn comes."
    if not candidates:
        return "No session is online."
    reasons = Counter(reason for one in candidates for reason in one["reasons"])
    reason, count = reasons.most_common(1)[0]
    return f"No session can take it: {_words(reason)}, {count} of {len(candidates)}."


def _candidates(explained: dict[str, Any]) -> list[tuple[str, str, dict[str, str]]]:
    """The sessions that were considered, best first: name, finding, and the score with its parts from 0 to 1."""
    return [
        (
            one["session_name"],
            ", ".join(_words(reason) for reason in one["reasons"]) or "suits",
            {part: f"{value / 1000:.2f}" for part, value in (one["score"] or {}).items()},
        )
        for one in explained.get("candidates", ())
    ]


def _words(reason: str) -> str:
    """A code such as no_room; what is in words already may name a session or a capability."""
    return reason if " " in reason else reason.replace("_", " ")


@admin.register(TaskAttempt)
class AttemptAdmin(Window):
    """Every claim of every task."""

    list_display = ("started_at", "what", "attempt_number", "session", "state", "lasted", "error")
    list_filter = ("outcome", "started_at")
    list_select_related = ("task", "session")
    search_fields = ("session__session_name__icontains", "task__idempotency_key__startswith")
    search_help_text = "Name of the session or beginning of the task's key."
    show_facets = admin.ShowFacets.NEVER  # each would count all attempts
    ordering = ("-started_at",)

    def get_queryset(self, request: HttpRequest) -> QuerySet[TaskAttempt]:
        """Without payloads, as the tasks."""
        return super().get_queryset(request).defer("task__task_data", "task__result")

    @admin.display(description="task")
    def what(self, attempt: TaskAttempt) -> SafeString:
        """The task, as its own list names it."""
        return name_of(attempt.task)

    @admin.display(description="outcome", ordering="outcome")
    def state(self, attempt: TaskAttempt) -> SafeString:
        """The outcome as a badge."""
        return badge(attempt.outcome)

    @admin.display(description="lasted")
    def lasted(self, attempt: TaskAttempt) -> str:
        """From claim to end; not known where a clock was put right in between."""
        if attempt.ended_at is None or attempt.ended_at < attempt.started_at:
            return "–"
        return f"{(attempt.ended_at - attempt.started_at).total_seconds():.1f} s"
