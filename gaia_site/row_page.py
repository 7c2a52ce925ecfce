"""The admin's page of one row, with the actions of its list as buttons: `templates/admin/change_form.html`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from django.contrib import admin, messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.options import TO_FIELD_VAR
from django.contrib.admin.templatetags.admin_urls import admin_urlname
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.template.response import TemplateResponse
from django.urls import reverse


@dataclass(frozen=True, slots=True)
class Verb:
    """An action as a button. Its description is "word: effect", or the word alone."""

    action: str
    word: str
    effect: str


@dataclass(frozen=True, slots=True)
class Way:
    """A link beside the buttons."""

    words: str
    address: str


def _verb(action: str, description: str) -> Verb:
    word, _, effect = description.partition(": ")
    return Verb(action, word, effect)


class RowPage(admin.ModelAdmin):
    """A button calls the action as the list does, with this row alone and by the same permissions."""

    def actions_for(self, request: HttpRequest, row: Any) -> list[str]:
        """The actions that fit the row as it is shown. Whether one is allowed, its service decides."""
        return list(self.actions or ())

    def ways_from(self, request: HttpRequest, row: Any) -> list[Way]:
        """To the pages that go on from the row, as far as they open to this person."""
        return []

    def page(self, request: HttpRequest, template: str, title: str, **more: object) -> HttpResponse:
        """One of our own in the admin's frame."""
        context = {**self.admin_site.each_context(request), "opts": self.opts, "title": title, **more}
        return TemplateResponse(request, template, context)

    def question(
        self, request: HttpRequest, template: str, title: str, rows: Sequence[Any], **more: object
    ) -> HttpResponse:
        """The page that asks before an action, and whose form posts these rows back."""
        return self.page(request, template, title, rows=rows, checkbox_name=ACTION_CHECKBOX_NAME, **more)

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """The page of a row, under its buttons."""
        if (row := kwargs.get("obj")) is not None:
            fitting = self.actions_for(request, row)
            context["verbs"] = [
                _verb(action, str(description))
                for _, action, description in self.get_actions(request).values()
                if action in fitting
            ]
            context["ways"] = self.ways_from(request, row)
        return super().render_change_form(request, context, *args, **kwargs)

    def response_action(self, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse | None:
        """Rows that were ticked in a list are meant also where they have left its filter since, as a task that was claimed."""
        is_from_list = "object_id" not in request.resolver_match.kwargs
        if is_from_list and request.POST.get("select_across", "") in ("", "0"):
            queryset = self.get_queryset(request)  # Django narrows it to them
        return super().response_action(request, queryset)

    def change_view(self, request: HttpRequest, object_id: str, *args: Any, **kwargs: Any) -> HttpResponse:
        """The page of a row, or what one of its buttons does; then that page again, or the list if the row is gone."""
        if "action" not in request.POST:
            return super().change_view(request, object_id, *args, **kwargs)
        by_field = request.GET.get(TO_FIELD_VAR)  # Django's own links name a pupil by the pseudonym
        if (
            not self.has_view_or_change_permission(request)
            or request.POST["action"] not in self.get_actions(request)
            or (by_field and not self.to_field_allowed(request, by_field))
        ):
            raise PermissionDenied
        to_list = HttpResponseRedirect(reverse(admin_urlname(self.opts, "changelist")))
        row = self.get_object(request, unquote(object_id), by_field or None)
        if row is None:
            messages.warning(request, f"That {self.opts.verbose_name} is gone: nothing was changed.")
            return to_list
        rows = self.get_queryset(request).filter(pk=row.pk)
        answer = self.response_action(request, rows) or HttpResponseRedirect(request.get_full_path())
        return answer if rows.exists() else to_list
