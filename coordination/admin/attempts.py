"""How attempts are shown in their own list, and on the pages of their tasks and sessions."""

from typing import Any

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.html import format_html

from coordination.models import TaskAttempt

ATTEMPTS_SHOWN = 50
# How many characters of a long error a table shows. A traceback gives its cause at the end.
ERROR_HEAD, ERROR_TAIL = 80, 160


class ShortError:
    """A column with an attempt's error. In full, one can be taller than the screen."""

    @admin.display(description="error", ordering="error")
    def short_error(self, attempt: TaskAttempt) -> str:
        """Return the error, or both ends of a long one with a link to all of it."""
        error = attempt.error
        if len(error) <= ERROR_HEAD + ERROR_TAIL:
            return error
        address = reverse("admin:coordination_taskattempt_change", args=[attempt.pk])
        return format_html(
            '{} … {} <a href="{}">Whole error</a>', error[:ERROR_HEAD], error[-ERROR_TAIL:], address
        )


class RecentAttempts(ShortError, admin.TabularInline):
    """The latest attempts of the task or session being viewed. `fk_name` says which it is."""

    model = TaskAttempt
    extra = 0
    can_delete = False
    verbose_name_plural = "recent attempts"

    def has_add_permission(self, request: HttpRequest, obj: Any) -> bool:
        """Refuse, because only claims create attempts."""
        return False

    def get_queryset(self, request: HttpRequest) -> QuerySet[TaskAttempt]:
        """Return the latest ATTEMPTS_SHOWN, without their tasks' payloads and results."""
        match = request.resolver_match
        attempts = super().get_queryset(request)
        own = attempts.filter(**{self.fk_name: match.kwargs.get("object_id") if match else None})
        latest = own.order_by("-started_at").values_list("pk", flat=True)[:ATTEMPTS_SHOWN]
        shown = attempts.filter(pk__in=list(latest))
        return shown.select_related("task", "session").defer("task__task_data", "task__result")
