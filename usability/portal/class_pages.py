"""The views for a class other than its live page: trends, settings and the CSV export of signals."""

from __future__ import annotations

import datetime as dt
import re
from itertools import starmap
from typing import Any
from uuid import UUID

from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.urls import reverse
from django.utils import timezone
from django.utils.translation import gettext as _
from django.views.decorators.http import require_GET, require_http_methods, require_POST

from gaia_site import spreadsheets
from usability import selectors, services
from usability.errors import Conflict, Invalid
from usability.models import TeacherDashboardAlert
from usability.portal import trend_charts, words
from usability.portal.doors import teacher_page
from usability.portal.forms import CUSTOM, BudgetForm, RulesForm, initial_of
from usability.selectors.live import ROOM_ROWS, places_of, room_of
from usability.selectors.settings import ClassSettings, quiet_in_words
from usability.selectors.trends import EXPORTED_MAX, end_of

PAUSE_MINUTES_MAX = 120
SEAT_FIELD = "seat:"
SEAT_BEFORE = "was:"


# ---------------------------------------------------------------- trends


@require_GET
@teacher_page
def trends(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Show a class's trends. An htmx request gets only the part that depends on the period."""
    end = end_of(request.classroom, timezone.now())
    period = trend_charts.period_of(request.GET.get("period", ""))
    found = selectors.trends(
        classroom_id, who=request.user, since=period.since(end), until=end, step=period.step
    )
    context = {
        "classroom": request.classroom,
        "found": found,
        "period": period,
        "periods": trend_charts.PERIODS,
        **trend_charts.charts_of(found),
        "section": "trends",
    }
    return render(request, "portal/_trends.html" if request.htmx else "portal/trends.html", context)


HEAD = (
    "began",
    "ended",
    "pupil_id",
    "pupil",
    "seat",
    "app",
    "signal",
    "severity",
    "reason",
    "state",
    "interrupted",
    "help",
    "helped_at",
    "parameters",
    "item",
    "skill",
)


@require_GET
@teacher_page
def signals_csv(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Export the class's signals of the period as CSV, and record their students in the access log."""
    now = timezone.now()
    end = end_of(request.classroom, now)
    period = trend_charts.period_of(request.GET.get("period", ""))
    found = list(
        selectors.exported_signals(classroom_id, who=request.user, since=period.since(end), until=end)
    )
    pupils = sorted({alert.student_id for alert, _name, _seat in found if alert.student_id})
    services.log_accesses(request.user, student_ids=pupils, action="export_signals")
    name = re.sub(r"[^A-Za-z0-9]+", "-", request.classroom.name).strip("-") or "class"
    if len(found) == EXPORTED_MAX:
        name += f"-latest-{EXPORTED_MAX}"
    return spreadsheets.download(f"signals-{name}-{timezone.localdate(now)}", HEAD, starmap(_line, found))


def _line(alert: TeacherDashboardAlert, name: str, seat: str) -> tuple[str, ...]:
    ended = alert.event.ended_at if alert.event else alert.closed_at
    helped = sorted(alert.interventions.all(), key=lambda one: one.at)
    return (
        _time(alert.detected_at),
        _time(ended) if ended else "",
        alert.student_id or "",
        name,
        seat,
        alert.app_name,
        alert.alert_type,
        str(alert.details.get("severity") or alert.severity),
        str(alert.details.get("reason", "")),
        alert.state,
        "yes" if alert.is_interrupting else "no",
        ", ".join(one.kind for one in helped),
        _time(helped[0].at) if helped else "",
        alert.event.params_version if alert.event else "",
        str(alert.details.get("item", "")),
        str(alert.details.get("skill", "")),
    )


def _time(moment: dt.datetime) -> str:
    """Format `moment` in the school's time zone, with its UTC offset."""
    return timezone.localtime(moment).isoformat(timespec="seconds")


# ---------------------------------------------------------------- settings


@require_http_methods(["GET", "POST"])
@teacher_page
def settings(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Show or save the class's settings.

    The page has three forms: the rules (budget, signals and quiet hours), the seats, and the pause.
    """
    found = selectors.class_settings(classroom_id, who=request.user)
    if request.method == "GET":
        return _page(request, found)
    if request.POST.get("part") == "seats":
        return _save_seats(request, found)
    if request.POST.get("part") == "pause":
        _pause(request, classroom_id)
        return redirect(_saved(found, "pause"))
    return _save_rules(request, found)


def _page(request: HttpRequest, found: ClassSettings, *, status: int = 200, **more: Any) -> HttpResponse:
    now = timezone.now()
    typed = more.pop("typed_seats", {})
    columns, places = _room(found)
    form = more.pop("form", None) or RulesForm(initial=initial_of(found), settings=found)
    context = {
        "classroom": found.classroom,
        "settings": found,
        "form": form,
        "presets": [
            (name, *words.PRESETS[name])
            if name in words.PRESETS
            else (name, _("As set by an admin"), _("These match none of the choices above, and are kept."))
            for name, _label in form.fields["preset"].choices
        ],
        "more_quiet_hours": quiet_in_words(found.quiet_hours[1:]),
        "preview": _preview(request, found.classroom.pk, found.alerts_per_10_min, found.alert_burst),
        "history": [(version, [_change_words(one) for one in version.changes]) for version in found.history],
        "seats": [(one, typed.get(one.student_id, one.seat)) for one in found.pupils],
        "columns": columns,
        "places": places,
        "is_paused": bool(found.classroom.paused_until and found.classroom.paused_until > now),
        "saved": request.GET.get("saved", ""),
        "now": now,
        "section": "settings",
        **more,
    }
    return render(request, "portal/settings.html", context, status=status)


def _save_rules(request: HttpRequest, found: ClassSettings) -> HttpResponse:
    form = RulesForm(request.POST, settings=found)
    if not form.is_valid():
        return _page(request, found, status=422, form=form)
    known = form.cleaned_data["version"]
    try:
        services.save_settings(
            found.classroom.pk,
            who=request.user,
            wanted=form.wanted(),
            known_version=known,
            offered=[name for name, _label in form.fields["detectors"].choices],
        )
    except Conflict as refusal:
        return _page(request, found, status=409, conflict=refusal.detail)
    except Invalid as refusal:
        form.add_error(None, refusal.detail)
        return _page(request, found, status=422, form=form)
    return redirect(_saved(found, "rules"))


def _save_seats(request: HttpRequest, found: ClassSettings) -> HttpResponse:
    typed = {
        one.student_id: request.POST[SEAT_FIELD + one.student_id].strip().upper()[:4]
        for one in found.pupils
        if SEAT_FIELD + one.student_id in request.POST
    }
    # The whole table is posted. Save only the seats that were edited, because a co-teacher may have changed
    # the others since the page was loaded.
    given = {key: seat for key, seat in typed.items() if seat != request.POST.get(SEAT_BEFORE + key)}
    try:
        services.set_seats(found.classroom.pk, who=request.user, seats=given)
    except Invalid as refusal:
        error = refusal.errors[0]
        return _page(
            request,
            found,
            status=422,
            typed_seats=given,
            seat_error=(str(error.loc[-1]), _seat_words(error.msg, found)),
        )
    return redirect(_saved(found, "seats"))


def _seat_words(message: str, found: ClassSettings) -> str:
    """Replace the pseudonym at the end of a "seat is taken" error with the student's name."""
    for one in found.pupils:
        if message.endswith(f" by {one.student_id}"):
            return message.removesuffix(one.student_id) + one.name
    return message


@require_POST
@teacher_page
def lesson(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Begin or end a lesson, during which the students' metrics count in this class."""
    step = services.end_lesson if "end" in request.POST else services.begin_lesson
    step(classroom_id, who=request.user)
    return redirect("portal:live", classroom_id)


@require_POST
@teacher_page
def pause(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Pause or resume the class's alerts, and return to the live page."""
    _pause(request, classroom_id)
    return redirect("portal:live", classroom_id)


def _pause(request: HttpRequest, classroom_id: UUID) -> None:
    """Pause alerts for the posted number of minutes. Resume them if it is 0 or not a number."""
    given = request.POST.get("minutes", "")
    is_number = given.isascii() and given.isdigit() and len(given) < 10
    minutes = min(int(given), PAUSE_MINUTES_MAX) if is_number else 0
    if minutes:
        services.pause_class(classroom_id, who=request.user, minutes=minutes)
    else:
        services.resume_class(classroom_id, who=request.user)


def _saved(found: ClassSettings, part: str) -> str:
    return f"{reverse('portal:settings', args=[found.classroom.pk])}?saved={part}"


@require_GET
@teacher_page
def budget_preview(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Show what the budget being typed would have meant for the alerts of the last two weeks."""
    form = BudgetForm(request.GET)
    preview = None
    if form.is_valid():
        wanted = form.cleaned_data
        per_10 = wanted["alerts"] * 10 / wanted["per_minutes"]
        preview = _preview(request, classroom_id, per_10, wanted["burst"])
    return render(request, "portal/_budget_preview.html", {"preview": preview})


def _preview(request: HttpRequest, classroom_id: UUID, per_10_min: float, burst: int) -> Any:
    return selectors.budget_preview(
        classroom_id, who=request.user, alerts_per_10_min=per_10_min, burst=burst, now=timezone.now()
    )


def _change_words(change: tuple[str, str, str]) -> str:
    """Describe one change of the settings for the history below the form."""
    what, before, after = change
    if what == "budget":
        return _("Budget: %(after)s (was %(before)s)") % {
            "after": _budget_words(after),
            "before": _budget_words(before),
        }
    if what == "quiet_hours":
        return _("Quiet hours: %(after)s") % {"after": after or _("none")}
    if what == "preset":
        return _("Signals: %(after)s") % {"after": _preset_words(after)}
    template = _("Off: %(name)s") if what == "off" else _("On: %(name)s")
    return template % {"name": words.detector(before)}


def _budget_words(stored: str) -> str:
    alerts, _slash, burst = stored.partition("/")
    return _("%(alerts)s in 10 min, %(burst)s at once") % {"alerts": alerts, "burst": burst}


def _preset_words(name: str) -> str:
    return (
        str(words.PRESETS[name][0]) if name != CUSTOM and name in words.PRESETS else _("as set by an admin")
    )


# ---------------------------------------------------------------- the seat map


def _room(found: ClassSettings) -> tuple[int, list[str]]:
    """Return the column count and all seats of the seat editor, with a free row behind the last one in use."""
    columns, rows = room_of(one.seat for one in found.pupils)
    columns, rows = max(6, columns), min(ROOM_ROWS, max(4, rows + 1))
    return columns, places_of(columns, rows)
