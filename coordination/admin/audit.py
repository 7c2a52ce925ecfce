"""Formatting of events for the audit log: the subject, a link to its admin page, and the details."""

import json
import re
from dataclasses import dataclass
from typing import Any

from django.contrib import admin
from django.contrib.admin.templatetags.admin_urls import admin_urlname
from django.contrib.admin.utils import quote
from django.db.models import Model
from django.http import HttpRequest
from django.urls import reverse
from django.urls.converters import UUIDConverter

from coordination.models import ClaudeSession, CoordinationEvent, DistributedLock, DistributedTask, Lesson

_SUBJECTS: dict[str, tuple[type[Model], str]] = {
    "session": (ClaudeSession, "session_name"),
    "task": (DistributedTask, "id"),
    "lesson": (Lesson, "id"),
    "affinity": (Lesson, "id"),
    "lock": (DistributedLock, "lock_key"),
}
"""The model and field that an event's subject refers to, by the first word of the event's kind."""

_LOGICAL_CLOCK_FIELDS = frozenset(
    {
        *("deadline_ms", "expires_ms", "last_used_ms", "lease_expires_ms", "run_after_ms", "until_ms"),
        *("order_ms", "order_seq"),
    }
)
"""Event fields that hold logical clock times or queue positions, which the audit log hides.

They would mislead: a person reads "expires_ms 122394" as two minutes.
"""


@dataclass(frozen=True, slots=True)
class Line:
    """One line of the audit log.

    `address` is the URL of the subject's page. It is empty if the row is gone or the user may not view it.
    """

    event: CoordinationEvent
    subject: str
    address: str
    facts: str


def lines_of(request: HttpRequest, events: list[CoordinationEvent]) -> list[Line]:
    """Return a line for each event, using one query for each kind of subject."""
    rows = {
        subject_kind: _rows(
            request, subject_kind, {event.subject for event in events if _subject_kind(event) == subject_kind}
        )
        for subject_kind in set(map(_subject_kind, events)) & set(_SUBJECTS)
    }
    return [_line(event, rows.get(_subject_kind(event), {}).get(event.subject)) for event in events]


def _subject_kind(event: CoordinationEvent) -> str:
    return event.kind.partition("_")[0]


def _rows(request: HttpRequest, subject_kind: str, subjects: set[str]) -> dict[str, Model]:
    model, field = _SUBJECTS[subject_kind]
    page = admin.site.get_model_admin(model)
    if not page.has_view_permission(request):
        return {}
    if field == "id":  # the log accepts any string as an id
        subjects = {subject for subject in subjects if re.fullmatch(UUIDConverter.regex, subject)}
    found = page.get_queryset(request).filter(**{f"{field}__in": subjects})
    return {str(getattr(row, field)): row for row in found}


def _line(event: CoordinationEvent, row: Any) -> Line:
    if row is None:
        return Line(event, event.subject, "", _facts(event))
    address = reverse(admin_urlname(row._meta, "change"), args=[quote(row.pk)])
    return Line(event, str(row), address, _facts(event))


def _facts(event: CoordinationEvent) -> str:
    """Format the event's data as names and values, omitting empty values and repeats of the subject."""
    facts = {
        name: value
        for name, value in event.data.items()
        if name not in _LOGICAL_CLOCK_FIELDS and value not in (None, "", [], {}, event.subject)
    }
    if "session_name" in event.data:
        facts.pop("session_id", None)
    return " · ".join(
        f"{name} {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"
        for name, value in facts.items()
    )
