"""An event as a line of the audit log: what it happened to, with the way to its page, and its facts."""

from __future__ import annotations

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
"""By the first word of an event's kind: the rows that its subject names, and by which field."""

_OF_THE_LOGICAL_CLOCK = frozenset(
    {
        *("deadline_ms", "expires_ms", "last_used_ms", "lease_expires_ms", "run_after_ms", "until_ms"),
        *("order_ms", "order_seq"),
    }
)
"""Moments and places that only the machine can read. A person takes "expires_ms 122394" for two minutes."""


@dataclass(frozen=True, slots=True)
class Line:
    """`address` is empty where the subject has no row any more, or none that this person may see."""

    event: CoordinationEvent
    subject: str
    address: str
    facts: str


def lines_of(request: HttpRequest, events: list[CoordinationEvent]) -> list[Line]:
    """With one query for each kind of subject among them."""
    rows = {
        word: _rows(request, word, {event.subject for event in events if _word(event) == word})
        for word in set(map(_word, events)) & set(_SUBJECTS)
    }
    return [_line(event, rows.get(_word(event), {}).get(event.subject)) for event in events]


def _word(event: CoordinationEvent) -> str:
    return event.kind.partition("_")[0]


def _rows(request: HttpRequest, word: str, subjects: set[str]) -> dict[str, Model]:
    model, field = _SUBJECTS[word]
    page = admin.site.get_model_admin(model)
    if not page.has_view_permission(request):
        return {}
    if field == "id":  # to the log an id is any text
        subjects = {subject for subject in subjects if re.fullmatch(UUIDConverter.regex, subject)}
    found = page.get_queryset(request).filter(**{f"{field}__in": subjects})
    return {str(getattr(row, field)): row for row in found}


def _line(event: CoordinationEvent, row: Any) -> Line:
    if row is None:
        return Line(event, event.subject, "", _facts(event))
    address = reverse(admin_urlname(row._meta, "change"), args=[quote(row.pk)])
    return Line(event, str(row), address, _facts(event))


def _facts(event: CoordinationEvent) -> str:
    """Names and values, without the empty ones and what the subject says."""
    facts = {
        name: value
        for name, value in event.data.items()
        if name not in _OF_THE_LOGICAL_CLOCK and value not in (None, "", [], {}, event.subject)
    }
    if "session_name" in event.data:
        facts.pop("session_id", None)
    return " · ".join(
        f"{name} {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"
        for name, value in facts.items()
    )
