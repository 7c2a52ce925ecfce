"""Read-only admin pages for the xAPI record store: statements, documents and activities.

Lists show only ids, verbs and times. Text that a student typed appears only in a statement's body. Bodies are
shown one at a time, and each view is recorded in the access log.
"""

import json
from typing import Any

from django.contrib import admin
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.html import format_html

from usability.admin.access_log import AccessLoggedAdmin
from usability.admin.large_tables import LargeTableAdmin
from usability.xapi.models import XapiActivity, XapiDocument, XapiStatement

SHOWN_CHARACTERS = 20_000


def _format_json(value: Any) -> str:
    """Pretty-print a JSON value, truncated to `SHOWN_CHARACTERS`."""
    return format_html("<pre>{}</pre>", json.dumps(value, indent=2, ensure_ascii=False)[:SHOWN_CHARACTERS])


class VoidingFilter(admin.SimpleListFilter):
    """Filters for statements that void another. The condition on `target_id` lets the query use its index."""

    title = "voiding"
    parameter_name = "voiding"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        return [("yes", "voids another statement")]

    def queryset(self, request: HttpRequest, queryset: QuerySet) -> QuerySet:
        return queryset.filter(is_voiding=True, target_id__isnull=False) if self.value() else queryset


@admin.register(XapiStatement)
class XapiStatementAdmin(AccessLoggedAdmin, LargeTableAdmin):
    look = "view_xapi"
    list_display = ["stored", "app_name", "student_id", "verb", "statement_id", "is_voiding"]
    list_filter = [VoidingFilter]
    search_fields = ["student_id", "statement_id"]
    search_help_text = "A pupil's exact pseudonym, or a statement's exact id."
    ordering = ["-stored"]
    fields = [
        "statement_id",
        "app_name",
        "stored",
        "student_id",
        "verb",
        "target_id",
        "is_voiding",
        "statement",
    ]
    readonly_fields = ["statement"]

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        """Defer the bodies, which a list does not need and which may be megabytes each."""
        return super().get_queryset(request).defer("body", "keys", "digest")

    @admin.display(description="statement")
    def statement(self, row: XapiStatement) -> str:
        return _format_json(row.body)


@admin.register(XapiDocument)
class XapiDocumentAdmin(AccessLoggedAdmin, LargeTableAdmin):
    look = "view_xapi"
    list_display = ["updated_at", "app_name", "kind", "document_id", "activity", "student_id", "content_type"]
    list_filter = ["kind"]
    search_fields = ["student_id", "document_id"]
    search_help_text = "A pupil's exact pseudonym, or a document's exact id."
    ordering = ["-updated_at"]
    fields = [
        "document_id",
        "app_name",
        "kind",
        "activity",
        "student_id",
        "registration",
        "content_type",
        "etag",
    ]

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        """Defer the content, which is private to the app and never shown here."""
        return super().get_queryset(request).defer("content")


@admin.register(XapiActivity)
class XapiActivityAdmin(LargeTableAdmin):
    list_display = ["iri", "app_name", "updated_at"]
    search_fields = ["iri__icontains"]
    ordering = ["-updated_at"]
    fields = ["iri", "app_name", "updated_at", "known"]
    readonly_fields = ["known"]

    @admin.display(description="definition")
    def known(self, row: XapiActivity) -> str:
        return _format_json(row.definition)
