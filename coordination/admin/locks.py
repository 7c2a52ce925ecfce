"""The admin page for held locks."""

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils import timezone

from coordination import services
from coordination.admin.sessions import describe_time_left
from coordination.admin.window import Window, related_link_to_history, skip_regranted
from coordination.models import DistributedLock
from gaia_site.admin_site.row_page import RelatedLink


@admin.register(DistributedLock)
class LockAdmin(Window):
    """Locks with their holders and expiry times."""

    change_list_template = "admin/coordination/list.html"
    list_display = ("lock_key", "owner_id", "ends", "fencing_token", "renewed_count", "acquired_at")
    search_fields = ("lock_key__icontains", "owner_id__icontains")
    search_help_text = "Key or owner."
    list_filter = ("acquired_at",)
    ordering = ("expires_at",)
    actions = ("force_release",)

    def related_links(self, request: HttpRequest, lock: DistributedLock) -> list[RelatedLink]:
        """Link to the lock's history."""
        return related_link_to_history(request, lock.lock_key)

    @admin.display(description="expiry", ordering="expires_at")
    def ends(self, lock: DistributedLock) -> str:
        """Return the time until the lock expires."""
        return describe_time_left(lock.expires_at, timezone.now())

    @admin.action(description="Force release", permissions=["act"])
    def force_release(self, request: HttpRequest, locks: QuerySet[DistributedLock]) -> HttpResponse | None:
        """Ask for a reason, then release the selected locks unless they have changed hands meanwhile."""
        reason = self.ask(
            request,
            locks,
            action="force_release",
            title="Force release these locks?",
            warning="The holders are not notified and may still be working. Only resources that check the "
            "fencing token are protected. The next waiter gets the lock at once.",
            verb="Force release",
        )
        if isinstance(reason, HttpResponse):
            return reason
        free = skip_regranted(
            request,
            lambda part, by: services.force_release_lock.for_each([row.pk for row in part], reason, by=by),
            granted="fencing_token",
            news=lambda lock: f"it was acquired by {lock.owner_id}",
        )
        self.perform_in_batches(request, locks, free, done="released")
        return None
