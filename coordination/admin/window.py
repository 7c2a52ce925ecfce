"""The base class and helpers of the coordination admin.

Its pages are read-only, because the tables are a projection of the log. An action (a "verb") changes state by
calling a service, which submits commands to the log.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import batched
from typing import Any
from urllib.parse import urlencode

from django.contrib import admin, messages
from django.db.models import Model, Q, QuerySet
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString

from coordination import selectors, services
from coordination.access import Caller, caller_in_admin
from coordination.errors import CoordinationError, NotAvailable, OutcomeUnknown, RejectedError
from coordination.models import ProjectionState
from gaia_site.admin_site import window
from gaia_site.admin_site.row_page import RelatedLink
from gaia_site.icons import icon

REASON_MAX = 500
REFUSALS_SHOWN = 5
ROWS_MAX = 2_000
"""The most rows that one action handles, if it acts on tasks or asks for a reason.

"Select all" can mean millions of tasks, and the form that asks for a reason has a field for each row.
"""
BATCH_MAX = 200
"""The most commands in one request to the node. Agents' requests wait while they are applied."""

type BatchAction = Callable[[list[Any], Caller], Sequence[object]]
type WasAlready = Callable[[Any, Any], bool]
"""Tells from a row, as read before an action, and from the action's result whether there was nothing to change."""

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
    """Return an HTML badge with the icon, name and colour of `state`."""
    kind, shape = BADGES.get(state, ("", "dot"))
    return format_html('<span class="badge {}">{}{}</span>', kind, icon(shape), state.replace("_", " "))


def _form_watermark(request: HttpRequest) -> int:
    """Return the watermark of the page on which the operator chose the action, or 0 if the form has none."""
    seen = request.POST.get("seen", "")
    return int(seen) if re.fullmatch(r"[0-9]{1,19}", seen) else 0


def skip_regranted(
    request: HttpRequest, verb: BatchAction, *, granted: str, news: Callable[[Any], str]
) -> BatchAction:
    """Wrap `verb` to skip rows that were granted anew after the operator opened the page that showed them.

    `granted` names the row's token field. Tokens are revisions, so a token above the form's watermark was
    granted while that page stood open or the operator typed the reason, or as a result of submitting the same
    form before. `news` describes what happened to such a row, given its current state.
    """
    seen = _form_watermark(request)

    def guarded(rows: list[Any], by: Caller) -> list[object]:
        selectors.wait_until_projected(selectors.latest_revision())
        newer = type(rows[0]).objects.filter(**{f"{granted}__gt": seen}).in_bulk([row.pk for row in rows])
        unchanged = [row for row in rows if row.pk not in newer]
        answers = iter(verb(unchanged, by) if unchanged else ())
        return [
            CoordinationError(f"{news(newer[row.pk])} after you opened the page, so it was left unchanged")
            if row.pk in newer
            else next(answers)
            for row in rows
        ]

    return guarded if seen else verb


def cluster_trouble() -> str:
    """Return what is wrong with the cluster, or "". A page shows this if it would otherwise look up to date."""
    try:
        return services.cluster_status().trouble
    except NotAvailable as error:
        return error.detail


def related_link_to(
    request: HttpRequest, model: type[Model], words: str, page: str, **query: object
) -> list[RelatedLink]:
    """Return a link for `related_links` to an admin page of `model`, such as "lesson_changelist".

    The list is empty if the user may not view that model.
    """
    if not admin.site.get_model_admin(model).has_view_permission(request):
        return []
    return [RelatedLink(words, f"{reverse(f'admin:coordination_{page}')}?{urlencode(query)}")]


def related_link_to_history(request: HttpRequest, subject: object) -> list[RelatedLink]:
    """Return a link to the audit log, filtered by `subject`."""
    return related_link_to(request, ProjectionState, "History", "events", subject=subject)


class Window(window.Window):
    """A read-only model admin whose actions call coordination services."""

    def changelist_view(
        self, request: HttpRequest, extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the list. Its form carries the watermark from before the rows were read, for `skip_regranted`."""
        seen = {"seen": selectors.projected_revision()}
        return super().changelist_view(request, seen | (extra_context or {}))

    def changeform_view(
        self,
        request: HttpRequest,
        object_id: str | None = None,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        """Show a row's page, whose form carries the watermark as the list's does."""
        seen = {"seen": selectors.projected_revision()}
        return super().changeform_view(request, object_id, form_url, seen | (extra_context or {}))

    def perform(
        self,
        request: HttpRequest,
        rows: Sequence[Model],
        verb: Callable[[Any, Caller], object],
        *,
        done: str,
        was_already: WasAlready | None = None,
    ) -> None:
        """Call `verb(row, caller)` for each row, and report the results as admin messages.

        `done` is the past participle for the success message, such as "paused". Pass `was_already` if the log
        accepts a repetition of the action.
        """
        self.perform_in_batches(
            request, rows, lambda part, by: [verb(part[0], by)], done=done, was_already=was_already, size=1
        )

    def perform_in_batches(
        self,
        request: HttpRequest,
        rows: Iterable[Model],
        verb: BatchAction,
        *,
        done: str,
        was_already: WasAlready | None = None,
        size: int = BATCH_MAX,
    ) -> None:
        """Work like `perform`, but pass `verb` up to `size` rows at a time.

        `verb` returns a result or a CoordinationError for each row. This stops as soon as the log is
        unavailable, because every remaining batch would wait for its own timeout.
        """
        by, changed, already, refusals = caller_in_admin(request.user), 0, 0, []
        for part in map(list, batched(rows, size, strict=False)):
            try:
                answers = verb(part, by)
            except (NotAvailable, OutcomeUnknown) as error:
                which = f"{part[0]} and {len(part) - 1} more" if part[1:] else part[0]
                effect = (
                    "nothing more was changed"
                    if isinstance(error, NotAvailable)
                    else f"{which} may have changed"
                )
                messages.error(request, f"No response from the cluster: {effect}. Try again in a moment.")
                break
            except CoordinationError as error:
                answers = [error] * len(part)
            for row, answer in zip(part, answers, strict=True):
                if isinstance(answer, CoordinationError):
                    why = answer.detail if isinstance(answer, RejectedError) else str(answer)
                    refusals.append(
                        f"The {self.opts.verbose_name} {row} was not {done}: {why.removesuffix('.')}."
                    )
                elif was_already and was_already(row, answer):
                    already += 1
                else:
                    changed += 1
        for refusal in refusals[:REFUSALS_SHOWN]:
            messages.warning(request, refusal)
        if not_shown := refusals[REFUSALS_SHOWN:]:
            messages.warning(request, f"{len(not_shown)} more could not be changed.")
        if changed:
            with suppress(NotAvailable):  # the action succeeded even if the projection lags
                selectors.wait_until_projected(selectors.latest_revision(), selectors.WRITE_SHOWN_S)
        self.report_counts(request, done, changed=changed, already=already)

    def ask(
        self,
        request: HttpRequest,
        rows: QuerySet[Any],
        *,
        action: str,
        title: str,
        warning: str,
        verb: str,
        applies_to: Q | None = None,
    ) -> str | HttpResponse:
        """Return the operator's reason for an irreversible action, or the page that asks for it.

        If there are too many rows, the page offers only those that the action `applies_to`. Otherwise repeating
        the action would take the same rows again.
        """
        reason = request.POST.get("reason", "").replace("\0", "").strip()[:REASON_MAX]
        if request.POST.get("confirmed") and reason:
            return reason
        if applies_to and rows.count() > ROWS_MAX and rows.filter(applies_to).exists():
            rows = rows.filter(applies_to)
        return self.question(
            request,
            "admin/coordination/ask.html",
            title,
            list(rows[:ROWS_MAX]),
            warning=warning,
            verb=verb,
            action=action,
            count=rows.count(),
            is_missing=bool(request.POST.get("confirmed")),
            reason_max=REASON_MAX,
            seen=_form_watermark(request) or selectors.projected_revision(),
        )
