"""Locks that are held."""

from __future__ import annotations

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils import timezone

from coordination import selectors, services
from coordination.access import Caller
from coordination.admin.sessions import left
from coordination.admin.window import Window, seen_in, way_to_history
from coordination.errors import CoordinationError
from coordination.models import DistributedLock
from gaia_site.row_page import Way


@admin.register(DistributedLock)
class LockAdmin(Window):
    """Who holds what, and until when."""

    change_list_template = "admin/coordination/list.html"
    list_display = ("lock_key", "owner_id", "ends", "fencing_token", "renewed_count", "acquired_at")
    search_fields = ("lock_key__icontains", "owner_id__icontains")
    search_help_text = "Key or owner."
    list_filter = ("acquired_at",)
    ordering = ("expires_at",)
    actions = ("force_release",)

    def ways_from(self, request: HttpRequest, lock: DistributedLock) -> list[Way]:
        """Who has held it."""
        return way_to_history(request, lock.lock_key)

    @admin.display(description="ends", ordering="expires_at")
    def ends(self, lock: DistributedLock) -> str:
        """How long it is held still."""
        return left(lock.expires_at, timezone.now())

    @admin.action(description="Force release", permissions=["act"])
    def force_release(self, request: HttpRequest, locks: QuerySet[DistributedLock]) -> HttpResponse | None:
        """Free each from who holds it, with a reason."""
        reason = self.ask(
            request,
            locks,
            action="force_release",
            title="Take these locks from their holders?",
            warning="The holders are not asked and may still be at work: only what checks the fencing token is safe. "
            "The next waiter gets the lock at once.",
            verb="Force release",
        )
        if isinstance(reason, HttpResponse):
            return reason
        seen = seen_in(request)
        self.perform_in_parts(request, locks, lambda part, by: _free(part, reason, seen, by), done="freed")
        return None


def _free(locks: list[DistributedLock], reason: str, seen: int, by: Caller) -> list[object]:
    """Not those granted after the revision `seen`, while the reason was typed or by this very form sent before."""
    keys, newer = [lock.lock_key for lock in locks], {}
    if seen:
        selectors.wait_until_projected(selectors.applied_revision())
        granted = DistributedLock.objects.filter(pk__in=keys, fencing_token__gt=seen)
        newer = dict(granted.values_list("lock_key", "owner_id"))
    meant = [key for key in keys if key not in newer]
    answers = iter(services.force_release_lock.for_each(meant, reason, by=by) if meant else ())
    return [
        CoordinationError(f"it has gone to {newer[key]} since you were asked, and stays")
        if key in newer
        else next(answers)
        for key in keys
    ]
