"""Access logging for admin pages about individual students."""

from collections.abc import Iterable
from typing import Any, ClassVar

from django.contrib import admin
from django.http import HttpRequest, HttpResponse

from usability import services


class AccessLoggedAdmin(admin.ModelAdmin):
    """An admin that logs access to a student's row, and to the students of a list that is more than an overview.

    `look` is the action under which the access log records it. `lists_free_text` says that the list has a column
    with what a student or teacher wrote.
    """

    look: ClassVar[str]
    lists_free_text: ClassVar[bool] = False

    def student_id_of(self, row: Any) -> str | None:
        """Return the pseudonym of the row's student, or None if the row is about a whole class."""
        return row.student_id

    def render_change_form(
        self, request: HttpRequest, context: Any, *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Log the access and render the row's page."""
        if (row := kwargs.get("obj")) is not None:
            self.log_look(request, [self.student_id_of(row)])
        return super().render_change_form(request, context, *args, **kwargs)

    def history_view(
        self, request: HttpRequest, object_id: str, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Render the row's history, which names the student, and log the access."""
        answer = super().history_view(request, object_id, extra_context)
        if (row := _from_context(answer, "object")) is not None:
            self.log_look(request, [self.student_id_of(row)])
        return answer

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Render the list, and log its students if it is the result of a search, has free text or shows only one."""
        answer = super().changelist_view(request, extra_context)
        if (shown := _from_context(answer, "cl")) is not None:
            student_ids = {self.student_id_of(row) for row in shown.result_list} - {None}
            if shown.query.strip() or self.lists_free_text or len(student_ids) == 1:
                self.log_look(request, student_ids)
        return answer

    def log_look(self, request: HttpRequest, student_ids: Iterable[str | None]) -> None:
        """Record that the user was shown these students. None, for a row about a whole class, is skipped."""
        services.log_accesses(request.user, student_ids=filter(None, student_ids), action=self.look)


def _from_context(answer: HttpResponse, name: str) -> Any:
    """Return a variable of the page's template, or None if the answer is not that page, such as a redirect."""
    return (getattr(answer, "context_data", None) or {}).get(name)
