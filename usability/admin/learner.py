"""Rows about single learners: who opens one, or a list that is about one learner alone, is noted."""

from __future__ import annotations

from typing import Any, ClassVar

from django.contrib import admin
from django.http import HttpRequest, HttpResponse

from usability import services


class OfLearner(admin.ModelAdmin):
    """`look` is what the record of looks calls it."""

    look: ClassVar[str]

    def learner_of(self, row: Any) -> str | None:
        """The pseudonym of whom the row is about; None: the whole class."""
        return row.student_id

    def render_change_form(
        self, request: HttpRequest, context: Any, *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """The page of one row."""
        row = kwargs.get("obj")
        if row is not None:
            self._note(request, {self.learner_of(row)})
        return super().render_change_form(request, context, *args, **kwargs)

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """The list; whoever searches for one learner reads that learner's record."""
        answer = super().changelist_view(request, extra_context)
        shown = (getattr(answer, "context_data", None) or {}).get("cl")
        if shown is not None:
            learners = {self.learner_of(row) for row in shown.result_list}
            # A pseudonym also finds those that it is a part of.
            self._note(request, learners & {shown.query.strip()} or learners)
        return answer

    def _note(self, request: HttpRequest, learners: set[str | None]) -> None:
        if len(learners) == 1 and (learner := learners.pop()):
            services.record_look(request.user, student_id=learner, action=self.look)
