"""The summary at the top of the admin index: what needs an operator's attention in either half of GAIA."""

from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from urllib.parse import urlencode

from django.http import HttpRequest, HttpResponse
from django.template.defaultfilters import pluralize
from django.template.response import TemplateResponse
from django.urls import reverse
from django.utils import timezone

from coordination import selectors, services
from coordination.admin.cluster import sentence_of
from coordination.admin.tasks import TaskAdmin
from coordination.errors import NotAvailable
from coordination.models import LIVE_CLAIM, DistributedTask
from gaia_site.models import ApiKey
from usability.models import Student, TeacherDashboardAlert

ADDRESS = "admin:{}_changelist"
OLDEST_TASK_FIRST = f"o={TaskAdmin.list_display.index('created_at') + 1}"
# A key is listed for this long before and after it expires.
KEY_NOTICE = timedelta(days=14)


@dataclass(frozen=True, slots=True)
class Need:
    """A counter that links to the rows it counts. `is_bad` means that someone should take a look."""

    number: int
    wording: str
    address: str
    is_bad: bool

    @property
    def word(self) -> str:
        """What is counted: `wording`, with `{s}` as the plural ending."""
        return self.wording.format(s=pluralize(self.number))


def summary_context(user: Any) -> dict[str, Any]:
    """Return the template context: a sentence about the cluster, and the counters that `user` may see."""
    cluster = None
    with suppress(NotAvailable):  # the sentence then says that no node responds
        cluster = services.cluster_status()
    return {
        "sentence": sentence_of(cluster),
        "is_healthy": cluster is not None and cluster.healthy,
        "may_see_cluster": user.has_perm("coordination.view_projectionstate"),
        "needs": [*_coordination(user), *_usability(user), *_keys(user)],
        "counted_at": timezone.now(),
    }


def fragment(request: HttpRequest) -> HttpResponse:
    """Render the summary alone, so that the page can refresh it."""
    return TemplateResponse(request, "admin/_needs_now.html", summary_context(request.user))


def _coordination(user: Any) -> list[Need]:
    fleet = selectors.fleet()
    sessions, tasks = fleet.sessions_by_status, fleet.tasks_by_status
    found = []
    if user.has_perm("coordination.view_claudesession"):
        found.append(
            _need(sessions.get("failed", 0), "session{s} failed", "coordination_claudesession", "failed")
        )
    if user.has_perm("coordination.view_distributedtask"):
        found.append(
            _need(
                tasks.get("failed", 0), "task{s} failed permanently", "coordination_distributedtask", "failed"
            )
        )
        found.append(_waiting(fleet))
        # With no active session, the previous counter already shows the problem.
        if fleet.sessions_active and (unsuited := DistributedTask.objects.suiting_no_session().count()):
            address = _address("coordination_distributedtask", f"waiting=unsuited&{OLDEST_TASK_FIRST}")
            found.append(Need(unsuited, "task{s} matching no session", address, is_bad=True))
    if user.has_perm("coordination.view_distributedlock"):
        found.append(
            Need(fleet.locks_held, "lock{s} held", _address("coordination_distributedlock"), is_bad=False)
        )
    return found


def _waiting(fleet: selectors.Fleet) -> Need:
    """Return the counter of waiting tasks. A backlog is a problem only if no session is free or working."""
    waiting = fleet.tasks_due
    address = _address("coordination_distributedtask", f"waiting=due&{OLDEST_TASK_FIRST}")
    if not waiting or fleet.sessions_available:
        return Need(waiting, "task{s} waiting", address, is_bad=False)
    if any(map(fleet.tasks_by_status.get, LIVE_CLAIM)):
        return Need(waiting, "task{s} waiting, no session available", address, is_bad=False)
    return Need(waiting, "task{s} waiting, no session working", address, is_bad=True)


def _usability(user: Any) -> list[Need]:
    found = []
    if user.has_perm("usability.view_teacherdashboardalert"):
        critical = TeacherDashboardAlert.objects.open().filter(severity="critical").count()
        query = "open=yes&severity__exact=critical"
        found.append(
            Need(
                critical,
                "critical alert{s} open",
                _address("usability_teacherdashboardalert", query),
                critical > 0,
            )
        )
    if user.has_perm("usability.view_student"):
        unplaced = Student.objects.unknown().count()
        address = _address("usability_student", "roster=unknown")
        found.append(Need(unplaced, "pupil{s} on no roster", address, is_bad=unplaced > 0))
    return found


def _keys(user: Any) -> list[Need]:
    """Return the counter of expiring keys, if there are any. Revoking a replaced key removes it from the count."""
    if not user.has_perm("gaia_site.view_apikey"):
        return []
    now = timezone.now()
    which = {
        "revoked_at__isnull": True,
        "expires_at__gte": now - KEY_NOTICE,
        "expires_at__lt": now + KEY_NOTICE,
    }
    ending = ApiKey.objects.filter(**which).count()
    address = _address("gaia_site_apikey", urlencode(which))
    return [Need(ending, "key{s} expiring or recently expired", address, is_bad=True)] if ending else []


def _need(number: int, wording: str, page: str, status: str) -> Need:
    return Need(number, wording, _address(page, f"status__exact={status}"), is_bad=number > 0)


def _address(page: str, query: str = "") -> str:
    return reverse(ADDRESS.format(page)) + (f"?{query}" if query else "")
