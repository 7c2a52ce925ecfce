"""Django's admin site, which looks at what an action is asked for before any list does, also Django's own and axes'."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from django.contrib import admin
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest, ValidationError
from django.db.models import Field
from django.http import HttpRequest, QueryDict


def can_hold(field: Field[Any, Any], text: str) -> bool:
    """Whether rows can be looked for by this text in that field; Django's filters raise where they cannot."""
    try:
        field.to_python(text)
    except (ValidationError, ValueError):  # the second of a composite key
        return False
    return "\0" not in text


def _check_selection(form: QueryDict, key: Field[Any, Any]) -> None:
    """To Django a `select_across` of white space, as of nearly any text, means all rows."""
    if form.get("select_across", "") not in ("", "0", "1"):
        raise BadRequest("select_across must be 0 or 1")
    if not all(can_hold(key, text) for text in form.getlist(ACTION_CHECKBOX_NAME)):
        raise BadRequest("what was selected is no row")


def _without_nul(query: QueryDict) -> QueryDict:
    """PostgreSQL cannot be asked for NUL. Left out it would widen a filter, so U+FFFD stands for it."""
    return QueryDict(query.urlencode().replace("%00", "%EF%BF%BD"))


class AdminSite(admin.AdminSite):
    """Refuses (400) a selection of rows that none of its pages sends. A search or filter with NUL finds nothing."""

    def admin_view(self, view: Callable[..., Any], cacheable: bool = False) -> Any:  # noqa: FBT001, FBT002
        """The view for those who may enter; that of a model after a look at the selection."""
        owner = getattr(view, "__self__", None)

        @functools.wraps(view)
        def checked(request: HttpRequest, *args: Any, **kwargs: Any) -> Any:
            request.GET = _without_nul(request.GET)
            if isinstance(owner, admin.ModelAdmin):
                _check_selection(request.POST, owner.opts.pk)
            return view(request, *args, **kwargs)

        return super().admin_view(checked, cacheable)
