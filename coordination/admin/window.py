"""Lists of what the replicated log decides, with verbs that go through it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any
from urllib.parse import urlencode

from django.contrib import admin, messages
from django.db.models import Model, QuerySet
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString

from coordination import selectors
from coordination.access import Caller, caller_in_admin
from coordination.errors import CoordinationError, NotAvailable, OutcomeUnknown, RejectedError
from coordination.models import ProjectionState
from gaia_site import window
from gaia_site.icons import icon
from gaia_site.row_page import Way

REASON_MOST = 500
REFUSALS_TOLD = 5
ROWS_MOST = 2_000
"""Of a verb on tasks, where "select all" may mean millions, and of one that asks for a reason: each is a field of its form."""
PART_MOST = 200
"""Commands of one post: the calls of agents wait while it is applied."""

InParts = Callable[[list[Any], Caller], Sequence[object]]

BADGES = {
    "idle": ("badge-calm", "check"),
    "busy": ("badge-info", "play"),
    "paused": ("badge-warn", "pause"),
    "draining": ("badge-warn", "down"),
    "failed": ("badge-needs-now", "cross"),
    "offline": ("", "offline"),
    "healthy": ("badge-calm", "check"),
    "degraded": ("badge-warn", "medium"),
    "unhealthy": ("badge-needs-now", "alert"),
    "pending": ("", "clock"),
    "assigned": ("badge-info", "user"),
    "in_progress": ("badge-info", "play"),
    "completed": ("badge-calm", "check"),
    "ended_with_failures": ("badge-needs-now", "cross"),
    "cancelled": ("", "pause"),
    "archived": ("", "download"),
    "running": ("badge-info", "play"),
    "expired": ("badge-warn", "clock"),
    "session_lost": ("badge-warn", "offline"),
    "handed_back": ("", "undo"),
    "leader": ("badge-calm", "leader"),
    "follower": ("", "node"),
    "candidate": ("badge-warn", "refresh"),
    "learner": ("badge-info", "download"),
    "joining": ("badge-warn", "download"),
    "removed": ("badge-warn", "offline"),
}


def badge(state: str) -> SafeString:
    """Shape, word and colour of a state."""
    kind, shape = BADGES.get(state, ("", "dot"))
    return format_html('<span class="badge {}">{}{}</span>', kind, icon(shape), state.replace("_", " "))


def _seen_in(request: HttpRequest) -> int:
    """The revision that the rows showed when `Window.ask` put its question; 0 before that."""
    seen = request.POST.get("seen", "")
    return int(seen) if re.fullmatch(r"[0-9]{1,19}", seen) else 0


def as_seen(request: HttpRequest, verb: InParts, *, granted: str, news: Callable[[Any], str]) -> InParts:
    """`verb`, but not for rows whose field `granted` has a later revision than the question of `Window.ask`.

    Those were granted while the reason was typed, or by this very form sent before; `news` says so of one as it is now.
    """
    seen = _seen_in(request)

    def guarded(rows: list[Any], by: Caller) -> list[object]:
        selectors.wait_until_projected(selectors.applied_revision())
        newer = type(rows[0]).objects.filter(**{f"{granted}__gt": seen}).in_bulk([row.pk for row in rows])
        meant = [row for row in rows if row.pk not in newer]
        answers = iter(verb(meant, by) if meant else ())
        return [
            CoordinationError(f"{news(newer[row.pk])} since you were asked, and stays")
            if row.pk in newer
            else next(answers)
            for row in rows
        ]

    return guarded if seen else verb


def way_to(request: HttpRequest, model: type[Model], words: str, page: str, **query: object) -> list[Way]:
    """For `ways_from`: to a page of this model's admin, such as "lesson_changelist"; none for who may not see it."""
    if not admin.site.get_model_admin(model).has_view_permission(request):
        return []
    return [Way(words, f"{reverse(f'admin:coordination_{page}')}?{urlencode(query)}")]


def way_to_history(request: HttpRequest, subject: object) -> list[Way]:
    """To what the audit log has of one subject."""
    return way_to(request, ProjectionState, "Its history", "events", subject=subject)


class Window(window.Window):
    """Read-only, with verbs."""

    def perform(
        self, request: HttpRequest, rows: Sequence[Model], verb: Callable[[Any, Caller], object], *, done: str
    ) -> None:
        """`verb` for each row and the operator; says how many were `done` ("paused") and why others were not."""
        self.perform_in_parts(request, rows, lambda part, by: [verb(part[0], by)], done=done, size=1)

    def perform_in_parts(
        self,
        request: HttpRequest,
        rows: Iterable[Model],
        verb: InParts,
        *,
        done: str,
        size: int = PART_MOST,
    ) -> None:
        """As `perform`, by a verb that takes several rows and answers for each, with its refusal if there is one.

        Stops at the first failure of the log itself: the others would wait for it one by one.
        """
        by, changed, refusals, left = caller_in_admin(request.user), 0, [], iter(rows)
        while part := list(islice(left, size)):
            try:
                answers = verb(part, by)
            except (NotAvailable, OutcomeUnknown) as error:
                which = f"{part[0]} and {len(part) - 1} more" if part[1:] else part[0]
                known = (
                    "nothing more was changed"
                    if isinstance(error, NotAvailable)
                    else f"{which} may have changed"
                )
                messages.error(request, f"No answer from the cluster: {known}. Try again in a moment.")
                break
            except CoordinationError as error:
                answers = [error] * len(part)
            for row, answer in zip(part, answers, strict=True):
                if isinstance(answer, CoordinationError):
                    why = answer.detail if isinstance(answer, RejectedError) else str(answer)
                    refusals.append(f"{row}: {why.removesuffix('.')}.")
                else:
                    changed += 1
        for refusal in refusals[:REFUSALS_TOLD]:
            messages.warning(request, refusal)
        if untold := refusals[REFUSALS_TOLD:]:
            messages.warning(request, f"And {len(untold)} more, which stay as they were.")
        if changed:
            with suppress(NotAvailable):  # the verb is done, whether or not the rows follow
                selectors.wait_until_projected(selectors.applied_revision(), selectors.WRITE_SHOWN_S)
            name = self.opts.verbose_name if changed == 1 else self.opts.verbose_name_plural
            messages.success(request, f"{changed} {name} {'was' if changed == 1 else 'were'} {done}.")

    def ask(
        self, request: HttpRequest, rows: QuerySet[Any], *, action: str, title: str, warning: str, verb: str
    ) -> str | HttpResponse:
        """The reason an operator gave for a verb that cannot be undone, or the page that asks for it."""
        reason = request.POST.get("reason", "").replace("\0", "").strip()[:REASON_MOST]
        if request.POST.get("confirmed") and reason:
            return reason
        return self.question(
            request,
            "admin/coordination/ask.html",
            title,
            list(rows[:ROWS_MOST]),
            warning=warning,
            verb=verb,
            action=action,
            count=rows.count(),
            is_missing=bool(request.POST.get("confirmed")),
            reason_most=REASON_MOST,
            seen=_seen_in(request) or selectors.projected_revision(),
        )
