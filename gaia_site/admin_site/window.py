"""`Window`, the base of read-only admin lists that offer actions, and its helpers."""

import json
from typing import Any

from django.contrib import admin
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.views.main import ChangeList
from django.core.exceptions import ValidationError
from django.db import connection
from django.db.models import Q, QuerySet
from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.safestring import SafeString

from gaia_site.admin_site.row_page import RowPage

MATCHES_MAX = 1_000
"""Maximum number of matching related rows, such as students or sessions, that a search follows."""
CHOICES_MAX = 200
"""Maximum number of values that a filter offers. A free-text column may have as many values as rows."""
INDENTED_MAX = 64_000
"""JSON with more characters than this is not indented. If deeply nested, it would grow sixty-fold."""


def as_text(stored: Any) -> SafeString | str:
    """Render stored JSON as indented HTML, or as a dash if it is empty."""
    if stored in (None, {}, []):
        return "–"
    indent = 2 if len(json.dumps(stored)) <= INDENTED_MAX else None
    return format_html("<pre>{}</pre>", json.dumps(stored, indent=indent, ensure_ascii=False, sort_keys=True))


class StepFilter(admin.AllValuesFieldListFilter):
    """A filter that finds a field's distinct values by a skip scan. It needs an index that starts with the field."""

    def __init__(self, field: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(field, *args, **kwargs)
        values = distinct_values(field, CHOICES_MAX + 1)
        self.lookup_choices = values[:CHOICES_MAX]
        if len(values) > CHOICES_MAX:
            self.title = f"{field.verbose_name} (the first {CHOICES_MAX})"


def distinct_values(field: Any, most: int = CHOICES_MAX) -> list[Any]:
    """Return a model field's lowest `most` distinct values, in order. An index must start with the field."""
    table, column = field.model._meta.db_table, field.column  # noqa: SLF001  Django documents it
    least = f'SELECT min("{column}") AS value FROM "{table}"'  # noqa: S608 - our own names, here and below
    with connection.cursor() as cursor:
        cursor.execute(
            f'WITH RECURSIVE steps AS ({least} UNION ALL SELECT ({least} WHERE "{column}" > steps.value) FROM steps'  # noqa: S608
            " WHERE steps.value IS NOT NULL) SELECT value FROM steps WHERE value IS NOT NULL LIMIT %s",
            [most],
        )
        return [value for (value,) in cursor.fetchall()]


class ShrinkingList(ChangeList):
    """A list that shows its last page in place of one that it no longer has.

    Rows leave a filter at any time. Django would redirect to the unfiltered list, and silently drop an action
    that was posted from that page.
    """

    def get_results(self, request: HttpRequest) -> None:
        """Read the rows of the page."""
        try:
            super().get_results(request)
        except IncorrectLookupParameters:
            paginator = self.model_admin.get_paginator(request, self.queryset, self.list_per_page)
            self.page_num = paginator.num_pages
            super().get_results(request)


class Window(RowPage):
    """A read-only admin for rows that the system maintains. Changes go through actions, which call the services."""

    show_full_result_count = False
    list_per_page = 50

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        """Return the class of the list."""
        return ShrinkingList

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Forbid adding rows by hand."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Forbid editing rows by hand."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Forbid deleting rows by hand."""
        return False

    def has_act_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may run this page's actions, which takes the model's change permission."""
        return request.user.has_perm(f"{self.opts.app_label}.change_{self.opts.model_name}")

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """Return the rows in which any of `search_fields`, each with its own lookup, matches the term.

        Related rows are looked up first, because an OR across tables makes PostgreSQL scan both in full.
        """
        term = search_term.strip()
        if not term:
            return queryset, False
        found = Q(pk__in=[])
        for name in self.search_fields:
            first, _, lookup = name.partition("__")
            field = self.opts.get_field(first)
            if field.related_model is not None:
                rows = field.related_model._default_manager.filter(**{lookup: term})  # noqa: SLF001  Django documents it
                found |= Q(**{f"{first}__in": list(rows.only(field.target_field.name)[:MATCHES_MAX])})
                continue
            try:
                found |= Q(**{name: field.to_python(term)})
            except ValidationError:  # for example, the term is not a UUID
                continue
        return queryset.filter(found), False
