"""Admin pages for the cluster and the audit log.

The admin needs a model to attach pages to, so these use `ProjectionState`, the watermark. The audit log is a
custom page because Django's change lists do not support the events' composite primary key.
"""

import re
from collections.abc import Callable
from typing import Any

from django.contrib import admin, messages
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.defaultfilters import pluralize
from django.template.response import TemplateResponse
from django.urls import URLPattern, path, reverse
from django.utils import timezone
from django.utils.text import get_text_list

from coordination import selectors, services
from coordination.admin.audit import lines_of
from coordination.admin.window import Window, badge
from coordination.errors import CoordinationError, NotAvailable, OutcomeUnknown
from coordination.models import CoordinationEvent, ProjectionState

EVENTS_SHOWN = 100
_NODE_ID = re.compile(r"[A-Za-z0-9._-]{1,255}")
_ADDRESS = re.compile(r"[A-Za-z0-9.\[\]:_-]{1,249}:\d{1,5}")


@admin.register(ProjectionState)
class ClusterAdmin(Window):
    """The cluster's status, membership changes, leadership transfer and the audit log."""

    def get_urls(self) -> list[URLPattern]:
        """Put the custom pages before Django's, so that they match first."""
        wrap = self.admin_site.admin_view
        return [
            path("status/", wrap(self.status_view), name="coordination_cluster_status"),
            path("transfer/", wrap(self.transfer_view), name="coordination_cluster_transfer"),
            path("add/", wrap(self.add_member_view), name="coordination_cluster_add"),
            path("remove/", wrap(self.remove_member_view), name="coordination_cluster_remove"),
            path("events/", wrap(self.events_view), name="coordination_events"),
            *super().get_urls(),
        ]

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show a one-sentence summary of the cluster, and its members with their lag."""
        self._check_view(request)
        return self.page(request, "admin/coordination/cluster.html", "Cluster", **self._overview(request))

    def status_view(self, request: HttpRequest) -> HttpResponse:
        """Render the part of the page that refreshes itself."""
        self._check_view(request)
        return TemplateResponse(request, "admin/coordination/_cluster_status.html", self._overview(request))

    def _overview(self, request: HttpRequest) -> dict[str, Any]:
        try:
            status, no_response = services.cluster_status(), ""
        except NotAvailable as error:
            status, no_response = None, error.detail
        return {
            "status": status,
            "no_response": no_response,
            "read_at": timezone.now(),
            "sentence": sentence_of(status),
            "members": [(member, badge(member.role)) for member in status.members] if status else [],
            "is_standalone": status is not None and not any(member.address for member in status.members),
            "projected": ProjectionState.objects.first(),
            "may_act": self.has_act_permission(request),
        }

    def transfer_view(self, request: HttpRequest) -> HttpResponse:
        """Transfer leadership to the chosen member."""
        if not self.has_act_permission(request):
            raise PermissionDenied
        node_id = request.POST.get("node_id", "")
        if request.method == "POST" and _NODE_ID.fullmatch(node_id):
            try:
                services.transfer_leadership(node_id)
                messages.success(request, f"The leader is now {node_id}.")
            except CoordinationError as error:
                messages.error(request, _failure("Leadership was not transferred", error))
        return HttpResponseRedirect(reverse("admin:coordination_projectionstate_changelist"))

    def add_member_view(self, request: HttpRequest) -> HttpResponse:
        """Add the member that the form describes."""
        if not self.has_act_permission(request):
            raise PermissionDenied
        node_id, address = (request.POST.get(name, "").strip() for name in ("node_id", "address"))
        if request.method == "POST":
            if not _NODE_ID.fullmatch(node_id) or not _ADDRESS.fullmatch(address):
                messages.error(
                    request, "The id may contain only A-Z a-z 0-9 . _ - and the address must be HOST:PORT."
                )
            else:
                self._change(
                    request,
                    lambda: services.add_member(node_id, address),
                    f"The members now include {node_id}. A new member becomes a voter once it has caught up.",
                )
        return HttpResponseRedirect(reverse("admin:coordination_projectionstate_changelist"))

    def remove_member_view(self, request: HttpRequest) -> HttpResponse:
        """Ask for confirmation, then remove the chosen member."""
        if not self.has_act_permission(request):
            raise PermissionDenied
        node_id = request.POST.get("node_id", "")
        if request.method == "POST" and _NODE_ID.fullmatch(node_id):
            if not request.POST.get("confirmed"):
                return self.page(
                    request,
                    "admin/coordination/cluster_remove.html",
                    f"Remove {node_id}?",
                    node_id=node_id,
                )
            self._change(
                request,
                lambda: services.remove_member(node_id),
                f"The member {node_id} was removed from the cluster.",
            )
        return HttpResponseRedirect(reverse("admin:coordination_projectionstate_changelist"))

    def _change(self, request: HttpRequest, change: Callable[[], object], done: str) -> None:
        try:
            change()
            messages.success(request, done)
        except CoordinationError as error:
            messages.error(request, _failure("The members were not changed", error))

    def events_view(self, request: HttpRequest) -> HttpResponse:
        """Show the audit log, newest first, optionally filtered by kind, subject or actor."""
        self._check_view(request)
        filters = {name: request.GET.get(name, "").strip()[:300] for name in ("kind", "subject", "actor")}
        rows = CoordinationEvent.objects.filter(**{name: value for name, value in filters.items() if value})
        if before := re.fullmatch(r"([0-9]{1,18})\.([0-9]{1,9})", request.GET.get("before", "")):
            rows = rows.filter(pk__lt=tuple(map(int, before.groups())))
        found = list(rows.order_by("-raft_index", "-sequence")[:EVENTS_SHOWN])
        return self.page(
            request,
            "admin/coordination/events.html",
            "Audit log",
            asked=filters,
            lines=lines_of(request, found),
            older=found[-1] if len(found) == EVENTS_SHOWN else None,
            watermark=selectors.projected_revision(),
        )

    def _check_view(self, request: HttpRequest) -> None:
        if not self.has_view_permission(request):
            raise PermissionDenied


def _failure(prefix: str, error: CoordinationError) -> str:
    """Return an error message that begins with `prefix`, unless the change may have been made after all."""
    outcome = "It is not known whether this was done" if isinstance(error, OutcomeUnknown) else prefix
    return f"{outcome}: {error}."


def sentence_of(status: services.ClusterStatus | None) -> str:
    """Summarize the cluster's health, and how many more node failures it can survive."""
    if status is None:
        return "No node is responding: nothing can be registered, claimed or completed."
    if not status.leader:
        return "No leader: nothing can be changed until one is elected."
    if status.trouble:
        return f"Unhealthy: {status.trouble}."
    voters = [member for member in status.members if member.role != "learner"]
    missing = [member.id for member in voters if not member.counts]
    spare = (len(voters) - 1) // 2 - len(missing)
    if status.role != "leader":  # only the leader knows which members are reachable
        detail = "Member status is unavailable."
    elif missing:
        absent = f"{get_text_list(missing, 'and')} {'is' if len(missing) == 1 else 'are'}"
        more = f"{spare} more failure{pluralize(spare)}" if spare > 0 else "no more failures"
        detail = f"{absent} unreachable or still joining. The cluster can tolerate {more}."
    elif len(voters) <= 1:
        detail = "A single node cannot tolerate a failure."
    else:
        detail = f"The cluster can tolerate the failure of {spare} of its {len(voters)} voters."
    return f"Healthy: {status.leader} is the leader. {detail}"
