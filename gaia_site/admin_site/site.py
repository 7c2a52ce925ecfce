"""An admin site that validates input before any admin view sees it, including Django's and django-axes'.

The site also removes links to rows that the user may not open.
"""

import functools
import re
from collections.abc import Callable
from typing import Any

from django.contrib import admin
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.options import SOURCE_MODEL_VAR
from django.contrib.admin.templatetags.admin_urls import admin_urlname
from django.contrib.admin.views.main import ERROR_FLAG, IGNORED_PARAMS, PAGE_VAR
from django.core.exceptions import BadRequest, ValidationError
from django.db.models import Field
from django.http import HttpRequest, QueryDict
from django.template.response import TemplateResponse
from django.urls import reverse

_DATE_PART = re.compile(r"__(year|month|day)$")
# What Django's filters and date hierarchy append to the path of their field.
_FILTER_SUFFIX = re.compile(r"(?:__id)?(?:__(?:exact|isnull|gte|lt|year|month|day))?$")
_ROW_LINK = re.compile(r'<a href="(?P<address>/[^"]*/change/)"[^>]*>(?P<words>[^<]*)</a>')

# The sections into which the index divides a long app, by model. Any other model stays under its app's name.
SECTIONS = {
    f"usability.{model}": f"Usability: {section}"
    for section, models in {
        "apps and their data": "App AppHealthCount IngestBatch UsabilityMetric XapiActivity XapiDocument XapiStatement",
        "detection": "Backtest DetectorProfile StreamPartition",
        "rosters": "Classroom School Student StudentAccess",
        "signals and help": "ClassroomMetricsSnapshot FrustrationEvent HelpRequest Intervention"
        " SatisfactionRating TeacherDashboardAlert",
    }.items()
    for model in models.lower().split()
}


def can_hold(field: Field[Any, Any], text: str) -> bool:
    """Return whether `text` is a valid lookup value for `field`. Django's filters raise for an invalid one."""
    try:
        field.to_python(text)
    except ValidationError, ValueError:  # a composite key raises ValueError
        return False
    return "\0" not in text


def _check_selection(form: QueryDict, key: Field[Any, Any]) -> None:
    """Validate an action's selection. Django reads almost any `select_across`, even a space, as "all rows"."""
    if form.get("select_across", "") not in ("", "0", "1"):
        raise BadRequest("select_across must be 0 or 1")
    if not all(can_hold(key, text) for text in form.getlist(ACTION_CHECKBOX_NAME)):
        raise BadRequest("the selection contains an invalid primary key")


def _check_filters(query: QueryDict, model_admin: admin.ModelAdmin[Any]) -> None:
    """Allow only the filters that a list offers, and those in its `linked_filters`, which other pages link to.

    Django accepts any lookup on any column. With `?content__regex=`, a user could guess a hidden column bit by bit.
    """
    offered = {model_admin.date_hierarchy, *getattr(model_admin, "linked_filters", ())}
    for entry in model_admin.list_filter:
        offered.add(entry[0] if isinstance(entry, tuple) else getattr(entry, "parameter_name", entry))
    for name in query.keys() - {*IGNORED_PARAMS, PAGE_VAR, ERROR_FLAG}:
        if _FILTER_SUFFIX.sub("", name) not in offered:
            raise BadRequest("the list has no such filter")


def _check_dates(query: QueryDict) -> None:
    """Validate the years, months and days of a filter. Django raises if it cannot make a date range of them."""
    for name, texts in query.lists():
        if part := _DATE_PART.search(name):
            shape = "[12][0-9]{3}" if part[1] == "year" else "[0-9]{1,2}"
            if not all(re.fullmatch(shape, text) for text in texts):
                raise BadRequest(f"a filter contains an invalid {part[1]}")


def _without_nul(query: QueryDict) -> QueryDict:
    """Replace NUL, which PostgreSQL cannot be queried for, with U+FFFD. Dropping it would widen a filter."""
    return QueryDict(query.urlencode().replace("%00", "%EF%BF%BD"))


def _without_source_model(form: QueryDict) -> QueryDict:
    """Drop the name of the model from whose page a popup was opened.

    Django builds that model's form to find a group of choices for the new row, and raises if the name is
    malformed or the model is read-only. None of our choices are grouped.
    """
    kept = form.copy()
    del kept[SOURCE_MODEL_VAR]
    return kept


class AdminSite(admin.AdminSite):
    """An admin site that answers 400 to a malformed selection or filter, and finds nothing for a query with NUL."""

    def get_app_list(self, request: HttpRequest, app_label: str | None = None) -> list[Any]:
        """Divide the apps into `SECTIONS`, except on an app's own page, which Django names after the first."""
        apps = super().get_app_list(request, app_label)
        if app_label:
            return apps
        sections: dict[str, Any] = {}
        for app in apps:
            for model in app["models"]:
                name = SECTIONS.get(f"{app['app_label']}.{model['object_name']}".lower(), str(app["name"]))
                sections.setdefault(name, app | {"name": name, "models": []})["models"].append(model)
        return [sections[name] for name in sorted(sections)]

    def admin_view(self, view: Callable[..., Any], cacheable: bool = False) -> Any:  # noqa: FBT001, FBT002
        """Wrap `view` with Django's access check, NUL replacement and, for a ModelAdmin, the input checks."""
        owner = getattr(view, "__self__", None)

        @functools.wraps(view)
        def checked(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
            request.GET = _without_nul(request.GET)
            if isinstance(owner, admin.ModelAdmin):
                _check_selection(request.POST, owner.opts.pk)
                _check_dates(request.GET)
                if view == owner.changelist_view:
                    _check_filters(request.GET, owner)
                if SOURCE_MODEL_VAR in request.POST:
                    request.POST = _without_source_model(request.POST)
            answer = view(request, *args, **kwargs)
            if isinstance(answer, TemplateResponse):
                answer.add_post_render_callback(functools.partial(self._unlink_forbidden_rows, request))
            return answer

        return super().admin_view(checked, cacheable)

    def _unlink_forbidden_rows(self, request: HttpRequest, page: TemplateResponse) -> None:
        """Replace each link to a row that the user may not open with the link's text.

        This edits the rendered page, because Django links every read-only foreign key and has no hook for that.
        """
        forbidden = tuple(
            reverse(admin_urlname(model_admin.opts, "changelist"))
            for model_admin in self._registry.values()
            if not model_admin.has_view_or_change_permission(request)
        )
        if forbidden:
            page.content = _ROW_LINK.sub(
                lambda link: link["words"] if link["address"].startswith(forbidden) else link[0],
                page.content.decode(),
            )
