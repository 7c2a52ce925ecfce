"""An admin change page that shows the list's actions as buttons. See `templates/admin/change_form.html`."""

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
    """A button for an admin action, parsed from a description of the form "word: effect" or just "word"."""

    action: str
    word: str
    effect: str


@dataclass(frozen=True, slots=True)
class RelatedLink:
    """A link shown next to the buttons."""

    words: str
    address: str


def _verb(action: admin.Action) -> Verb:
    word, _, effect = str(action.description).partition(": ")
    return Verb(action.name, word, effect)


class RowPage(admin.ModelAdmin):
    """A ModelAdmin whose change page has a button per action, run on that row with the list's permissions.

    Django's `ActionLocation.CHANGE_FORM` does not suit these actions. It offers the same ones for every row,
    and it expects other field names than the list does, so a confirmation page could not serve both.
    """

    def actions_for(self, request: HttpRequest, row: Any) -> list[str]:
        """Return the actions to offer for `row`. The service behind an action decides whether it is allowed."""
        return list(self.actions or ())

    def related_links(self, request: HttpRequest, row: Any) -> list[RelatedLink]:
        """Return links to the pages related to `row` that this user may open."""
        return []

    def list_or_index_address(self, request: HttpRequest) -> str:
        """Return the address of the list, or of the admin's index for a user who may not view the list."""
        may_view = self.has_view_or_change_permission(request)
        return reverse(admin_urlname(self.opts, "changelist") if may_view else "admin:index")

    def page(self, request: HttpRequest, template: str, title: str, **more: object) -> HttpResponse:
        """Render a custom page within the admin's layout."""
        context = {**self.admin_site.each_context(request), "opts": self.opts, "title": title, **more}
        return TemplateResponse(request, template, context)

    def question(
        self, request: HttpRequest, template: str, title: str, rows: Sequence[Any], **more: object
    ) -> HttpResponse:
        """Render an action's confirmation page, whose form posts `rows` back."""
        return self.page(request, template, title, rows=rows, checkbox_name=ACTION_CHECKBOX_NAME, **more)

    def report_counts(self, request: HttpRequest, done: str, *, changed: int, already: int) -> None:
        """Say how many rows an action changed, and how many were already in the state that it leads to.

        `done` is the action's past participle, such as "paused".
        """
        for count, level, words in (
            (changed, messages.SUCCESS, done),
            (already, messages.INFO, "already in that state"),
        ):
            if count:
                rows = (
                    f"{self.opts.verbose_name} was" if count == 1 else f"{self.opts.verbose_name_plural} were"
                )
                self.message_user(request, f"{count} {rows} {words}.", level)

    def render_change_form(
        self, request: HttpRequest, context: dict[str, Any], *args: Any, **kwargs: Any
    ) -> HttpResponse:
        """Render the change page, adding the row's buttons and links."""
        if (row := kwargs.get("obj")) is not None:
            offered = self.actions_for(request, row)
            context["verbs"] = [
                _verb(action) for action in self.get_actions(request).values() if action.name in offered
            ]
            context["related_links"] = self.related_links(request, row)
        return super().render_change_form(request, context, *args, **kwargs)

    def response_action(
        self, request: HttpRequest, queryset: QuerySet[Any], **kwargs: Any
    ) -> HttpResponse | None:
        """Run an action on the selected rows, even those that no longer match the filter, like a claimed task."""
        is_from_list = "object_id" not in request.resolver_match.kwargs
        if is_from_list and request.POST.get("select_across", "") in ("", "0"):
            queryset = self.get_queryset(request).filter(pk__in=request.POST.getlist(ACTION_CHECKBOX_NAME))
            if not queryset.exists():
                gone = f"The selected {self.opts.verbose_name_plural} no longer exist."
                messages.warning(request, f"{gone} Nothing was changed.")
                return None
        return super().response_action(request, queryset, **kwargs)

    def change_view(self, request: HttpRequest, object_id: str, *args: Any, **kwargs: Any) -> HttpResponse:
        """Show the change page, or run a button's action and return to the page, or to the list if the row is gone."""
        if "action" not in request.POST:
            return super().change_view(request, object_id, *args, **kwargs)
        by_field = request.GET.get(TO_FIELD_VAR)  # Django's own links identify a student by pseudonym
        if (
            not self.has_view_or_change_permission(request)
            or request.POST["action"] not in self.get_actions(request)
            or (by_field and not self.to_field_allowed(request, by_field))
        ):
            raise PermissionDenied
        to_list = HttpResponseRedirect(reverse(admin_urlname(self.opts, "changelist")))
        row = self.get_object(request, unquote(object_id), by_field or None)
        if row is None:
            messages.warning(request, f"That {self.opts.verbose_name} no longer exists. Nothing was changed.")
            return to_list
        rows = self.get_queryset(request).filter(pk=row.pk)
        answer = self.response_action(request, rows) or HttpResponseRedirect(request.get_full_path())
        return answer if rows.exists() else to_list
