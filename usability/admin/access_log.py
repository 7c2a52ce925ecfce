"""Access logging for admin pages about individual students."""

from typing import Any, ClassVar

from django.contrib import admin
from django.http import HttpRequest, HttpResponse

from usability import services


class AccessLoggedAdmin(admin.ModelAdmin):
    """An admin that logs access to a student's row, or to a list that is about one student only.

    `look` is the action under which the access log records it.
    """

    look: ClassVar[str]

    def student_id_of(self, row: Any) -> str | None:
        """Return the pseudonym of the row's student, or None if the row is about a whole class."""
        return row.student_id

    def render_change_form(
        self, request: HttpRequest, context: Any, *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Log the access and render the row's page."""
        row = kwargs.get("obj")
        if row is not None:
            self._log_if_single_student(request, {self.student_id_of(row)})
        return super().render_change_form(request, context, *args, **kwargs)

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Render the list, and log the access if it shows one student or was a search for one."""
        answer = super().changelist_view(request, extra_context)
        shown = (getattr(answer, "context_data", None) or {}).get("cl")
        if shown is not None:
            student_ids = {self.student_id_of(row) for row in shown.result_list}
            # A search for a pseudonym also finds those that contain it, so prefer the exact match.
            self._log_if_single_student(request, student_ids & {shown.query.strip()} or student_ids)
        return answer

    def _log_if_single_student(self, request: HttpRequest, student_ids: set[str | None]) -> None:
        if len(student_ids) == 1 and (student_id := student_ids.pop()):
            services.log_access(request.user, student_id=student_id, action=self.look)
