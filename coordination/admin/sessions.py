"""The admin's fleet page, which lists all sessions with those in trouble first."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from django.contrib import admin
from django.db.models import Case, IntegerField, Q, QuerySet, Value, When
from django.http import HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils import timezone
from django.utils.formats import localize
from django.utils.html import format_html
from django.utils.safestring import SafeString

from coordination import selectors, services
from coordination.admin.attempts import RecentAttempts
from coordination.admin.window import Window, badge, cluster_trouble, related_link_to_history, skip_regranted
from coordination.api.fields import TimeWindowSerializer
from coordination.models import ClaudeSession, SessionAffinity, SessionStatus
from gaia_site.admin_site.row_page import RelatedLink

ORDER = ("failed", "draining", "paused", "busy", "idle", "offline")
ACTIONS_BY_STATUS = {
    "idle": ["pause", "drain", "mark_failed"],
    "busy": ["pause", "drain", "mark_failed"],
    "paused": ["resume", "drain", "mark_failed"],
    "draining": ["resume", "mark_failed"],
    "failed": ["resume"],
    "offline": [],
}
"""The actions that have an effect on a session, by its status."""


@dataclass(frozen=True, slots=True)
class Count:
    """One counter above the list. It links to the list filtered by its status."""

    word: str
    number: int
    address: str
    is_current: bool
    is_bad: bool


def session_counts(by_status: Mapping[str, int], status: str | None) -> list[Count]:
    """Return a counter for all sessions and one for each status. `status` is the current filter."""
    address = reverse("admin:coordination_claudesession_changelist")
    counts = [Count("all", sum(by_status.values()), address, status is None, is_bad=False)]
    return counts + [
        Count(
            word,
            by_status.get(word, 0),
            f"{address}?status__exact={word}",
            status == word,
            is_bad=word == "failed" and by_status.get(word, 0) > 0,
        )
        for word in SessionStatus.values
    ]


def _describe_window(window: Mapping[str, Any]) -> str:
    """Describe a time window, given in the format of `TimeWindowSerializer`."""
    days = ", ".join(window["days"]) or "every day"
    bounds = {"from": window["start"], "until": window["end"]}
    span = "".join(f" {word} {localize(moment)}" for word, moment in bounds.items() if moment)
    return f"{days} {window['from_time']}–{window['to_time']}{span}"


class AffinityInline(admin.TabularInline):
    """The session's affinities."""

    model = SessionAffinity
    fields = readonly_fields = (
        "lesson",
        "affinity_score",
        "time_window_start",
        "time_window_end",
        "last_used",
    )
    extra = 0
    can_delete = False

    def has_add_permission(self, request: HttpRequest, obj: Any) -> bool:
        """Refuse, because affinities are created through the API."""
        return False

    def get_queryset(self, request: HttpRequest) -> QuerySet[SessionAffinity]:
        """Load the session and lesson too, which an affinity's `__str__` needs."""
        return super().get_queryset(request).select_related("session", "lesson")


class AttemptInline(RecentAttempts):
    """The session's attempts, newest first."""

    fk_name = "session"
    fields = readonly_fields = ("task", "attempt_number", "started_at", "ended_at", "outcome", "short_error")
    ordering = ("-started_at",)


@admin.register(ClaudeSession)
class SessionAdmin(Window):
    """Sessions with their leases, loads and failures."""

    list_display = (
        "session_name",
        "state",
        "health",
        "kind",
        "load_now",
        "lease",
        "failures",
        "lesson",
        "done",
    )
    list_filter = ("status", "health_status", "tier", "provider", ("user", admin.RelatedOnlyFieldListFilter))
    list_select_related = ("lesson",)
    search_fields = ("session_name__icontains", "lesson__title__icontains")
    search_help_text = "Session name or lesson title."
    readonly_fields = ("state", "health", "average", "windows")
    fieldsets = (
        ("Current state", {"fields": ("state", "health", "lesson", "last_heartbeat", "lease_expires_at")}),
        (
            "Work",
            {
                "fields": (
                    ("current_task_count", "max_concurrent_tasks"),
                    ("tasks_completed", "tasks_failed", "consecutive_failures"),
                    ("average", "load"),
                )
            },
        ),
        (
            "Scheduling",
            {
                "fields": (
                    ("tier", "provider"),
                    "capabilities",
                    "windows",
                    "accepts_push",
                )
            },
        ),
        ("Technical details", {"fields": ("user", "lease_token", "metadata"), "classes": ("collapse",)}),
    )
    actions = ("pause", "resume", "drain", "mark_failed")
    inlines = (AttemptInline, AffinityInline)
    change_list_template = "admin/coordination/fleet.html"

    def get_queryset(self, request: HttpRequest) -> QuerySet[ClaudeSession]:
        """Order by status as in ORDER, then by name.

        Offline sessions are ordered by last heartbeat instead, newest first, because most names are used only
        once.
        """
        ranks = [When(status=status, then=Value(place)) for place, status in enumerate(ORDER)]
        rank = Case(*ranks, output_field=IntegerField())
        return super().get_queryset(request).order_by(rank, "-left_at", "session_name")

    def actions_for(self, request: HttpRequest, session: ClaudeSession) -> list[str]:
        """Offer the actions that apply to the session's status."""
        return ACTIONS_BY_STATUS[session.status]

    def related_links(self, request: HttpRequest, session: ClaudeSession) -> list[RelatedLink]:
        """Link to the session's history."""
        return related_link_to_history(request, session.session_name)

    def get_urls(self) -> list[URLPattern]:
        """Add the URL from which the page refreshes its counters."""
        view = self.admin_site.admin_view(self.counts_view)
        return [path("counts/", view, name="coordination_fleet_counts"), *super().get_urls()]

    def counts_view(self, request: HttpRequest) -> HttpResponse:
        """Render the counters as an HTML fragment."""
        if not self.has_view_permission(request):
            return HttpResponse(status=403)
        return TemplateResponse(request, "admin/coordination/_counts.html", self._overview(request))

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list with the counters above it."""
        return super().changelist_view(
            request, {"title": "Fleet", **self._overview(request), **(extra_context or {})}
        )

    def _overview(self, request: HttpRequest) -> dict[str, Any]:
        status = request.GET.get("status__exact")
        fleet = selectors.fleet()
        return {
            "counts": session_counts(fleet.sessions_by_status, status),
            "fleet": fleet,
            "trouble": cluster_trouble(),
            "counted_at": timezone.now(),
            "counts_query": f"?status__exact={status}" if status in SessionStatus.values else "",
        }

    @admin.display(description="status", ordering="status")
    def state(self, session: ClaudeSession) -> SafeString:
        return badge(session.status)

    @admin.display(description="health", ordering="health_status")
    def health(self, session: ClaudeSession) -> str:
        """Return a health badge, or a dash if offline: even an orderly goodbye is stored as unhealthy."""
        return "–" if session.status == "offline" else badge(session.health_status)

    @admin.display(description="tier, provider", ordering="tier")
    def kind(self, session: ClaudeSession) -> str:
        return f"{session.get_tier_display()}, {session.get_provider_display()}"

    @admin.display(description="load", ordering="current_task_count")
    def load_now(self, session: ClaudeSession) -> SafeString:
        """Return a meter of the tasks held out of the session's maximum."""
        taken, capacity = session.current_task_count, session.max_concurrent_tasks
        return format_html(
            '<meter class="meter" min="0" max="{}" value="{}">{}</meter>{} of {}',
            capacity,
            taken,
            taken,
            taken,
            capacity,
        )

    @admin.display(description="lease", ordering="lease_expires_at")
    def lease(self, session: ClaudeSession) -> str:
        """Return the time left on the lease. The row of an offline session does not say whether it signed off."""
        return (
            "ended"
            if session.status == "offline"
            else describe_time_left(session.lease_expires_at, timezone.now())
        )

    @admin.display(description="failures in a row", ordering="consecutive_failures")
    def failures(self, session: ClaudeSession) -> int:
        return session.consecutive_failures

    @admin.display(description="average task duration")
    def average(self, session: ClaudeSession) -> str:
        """Return the mean duration of the session's tasks."""
        return "–" if session.avg_task_s is None else f"{session.avg_task_s:.1f} s"

    @admin.display(description="time windows")
    def windows(self, session: ClaudeSession) -> str:
        """Describe when the session takes tasks."""
        return (
            "; ".join(map(_describe_window, TimeWindowSerializer(session.time_windows, many=True).data))
            or "always"
        )

    @admin.display(description="completed / failed", ordering="tasks_completed")
    def done(self, session: ClaudeSession) -> str:
        """Return the session's lifetime totals of completed and failed tasks."""
        return f"{session.tasks_completed} / {session.tasks_failed}"

    @admin.action(description="Pause: keep current tasks, take no new ones", permissions=["act"])
    def pause(self, request: HttpRequest, sessions: QuerySet[ClaudeSession]) -> None:
        self._set_status(request, sessions, "paused", done="paused")

    @admin.action(description="Resume: take tasks again", permissions=["act"])
    def resume(self, request: HttpRequest, sessions: QuerySet[ClaudeSession]) -> None:
        self._set_status(request, sessions, "idle", done="resumed")

    @admin.action(description="Drain: finish current tasks, take no new ones", permissions=["act"])
    def drain(self, request: HttpRequest, sessions: QuerySet[ClaudeSession]) -> None:
        self._set_status(request, sessions, "draining", done="set to draining")

    def _set_status(
        self, request: HttpRequest, sessions: QuerySet[ClaudeSession], to: str, *, done: str
    ) -> None:
        self.perform_in_batches(
            request,
            sessions,
            lambda part, by: services.set_session_status.for_each(
                [row.session_name for row in part], to, by=by
            ),
            done=done,
            was_already=lambda _, grant: grant.how == "unchanged",
        )

    @admin.action(description="Mark as failed: requeue its tasks", permissions=["act"])
    def mark_failed(self, request: HttpRequest, sessions: QuerySet[ClaudeSession]) -> HttpResponse | None:
        """Ask for a reason, then fail the selected sessions unless they have registered again meanwhile."""
        reason = self.ask(
            request,
            sessions,
            action="mark_failed",
            title="Mark as failed?",
            warning="Their tasks go back to the queue now, each using up a retry. A task with no retries "
            "left fails permanently. Their locks are released. They get no new tasks until resumed.",
            verb="Mark as failed",
            applies_to=Q(
                status__in=[status for status, of in ACTIONS_BY_STATUS.items() if "mark_failed" in of]
            ),
        )
        if isinstance(reason, HttpResponse):
            return reason
        fail = skip_regranted(
            request,
            lambda part, by: services.fail_sessions([row.session_name for row in part], reason, by=by),
            granted="lease_token",
            news=lambda _: "it registered again",
        )
        self.perform_in_batches(
            request,
            sessions,
            fail,
            done="marked as failed",
            was_already=lambda row, _: row.status == "failed",
        )
        return None


def describe_time_left(until: datetime | None, now: datetime) -> str:
    """Describe the time left until `until`, or how long ago it passed."""
    if until is None:
        return "–"
    seconds = round((until - now).total_seconds())
    if seconds < 0:
        return f"expired {_format_duration(-seconds)} ago"
    return f"{_format_duration(seconds)} left"


def _format_duration(seconds: int) -> str:
    if seconds < 120:
        return f"{seconds} s"
    if seconds < 7200:
        return f"{seconds // 60} min"
    return f"{seconds // 3600} h"
