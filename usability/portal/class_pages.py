"""The views for a class other than its live page: trends, settings and the CSV export of signals."""

import datetime as dt
import math
import re
from itertools import starmap
from typing import Any
from uuid import UUID

from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.utils import timezone
from django.utils.dateparse import parse_datetime
from django.utils.translation import gettext as _
from django.views.decorators.http import require_GET, require_http_methods, require_POST
from django_htmx.http import push_url

from gaia_site import spreadsheets
from usability import selectors, services
from usability.errors import Conflict, Invalid, SeatsChanged
from usability.kinds import AlertState
from usability.models import Intervention, TeacherDashboardAlert
from usability.portal import trend_charts, words
from usability.portal.decorators import teacher_page
from usability.portal.forms import CUSTOM, OFFERED, BudgetForm, RulesForm, initial_data
from usability.selectors.live import MAP_COLUMNS, MAP_ROWS, map_size_of, seat_names
from usability.selectors.settings import ClassSettings, quiet_in_words
from usability.selectors.signals import all_reasons
from usability.selectors.trends import EXPORTED_MAX, end_of

PAUSE_MINUTES_MAX = 120
SEAT_FIELD = "seat:"
SEAT_BEFORE = "was:"
# Names the saved part for the one visit that follows a save. It is not kept in the session, where writing it would
# extend the login.
SAVED_COOKIE = "saved"
SAVED_COOKIE_AGE_S = 60


# ---------------------------------------------------------------- trends


@require_GET
@teacher_page
def trends(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Show a class's trends. An htmx request gets only the part that depends on the period."""
    end = end_of(request.classroom, timezone.now())
    period = trend_charts.period_of(request.GET.get("period", ""))
    data = selectors.trends(
        classroom_id, who=request.user, since=period.since(end), until=end, step=period.step
    )
    context = {
        "classroom": request.classroom,
        "found": data,
        "period": period,
        "periods": trend_charts.PERIODS,
        **trend_charts.charts_of(data),
        "section": "trends",
    }
    if not request.htmx:
        return render(request, "portal/trends.html", context)
    # With `hx-push-url` on the link, a failed request would change the address too.
    return push_url(render(request, "portal/_trends.html", context), request.get_full_path())


CSV_HEADER = (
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
    rows = list(
        selectors.exported_signals(classroom_id, who=request.user, since=period.since(end), until=end)
    )
    pupils = sorted({alert.student_id for alert, *_others in rows if alert.student_id})
    services.log_accesses(request.user, student_ids=pupils, action="export_signals")
    name = re.sub(r"[^A-Za-z0-9]+", "-", request.classroom.name).strip("-") or "class"
    if len(rows) == EXPORTED_MAX:
        name += f"-latest-{EXPORTED_MAX}"
    return spreadsheets.download(
        f"signals-{name}-{timezone.localdate(now)}", CSV_HEADER, starmap(_csv_row, rows)
    )


def _csv_row(
    alert: TeacherDashboardAlert, name: str, seat: str, helped: list[Intervention]
) -> tuple[str, ...]:
    ended = _end_of_signal(alert)
    return (
        _format_time(alert.detected_at),
        _format_time(ended) if ended else "",
        alert.student_id or "",
        name,
        seat,
        alert.app_name,
        alert.alert_type,
        str(alert.details.get("severity") or alert.severity),
        all_reasons(str(alert.details.get("reason", "")), alert.details),
        alert.state,
        "yes" if alert.is_interrupting else "no",
        ", ".join(intervention.kind for intervention in helped),
        _format_time(helped[0].at) if helped else "",
        alert.event.params_version if alert.event else "",
        str(alert.details.get("item", "")),
        str(alert.details.get("skill", "")),
    )


def _end_of_signal(alert: TeacherDashboardAlert) -> dt.datetime | None:
    """Return when the alert's signal ended, which may be long after a teacher closed its card."""
    if alert.event:
        return alert.event.ended_at or alert.event.resolved_at
    if alert.student_id is None and alert.how_it_ended is None and alert.state != AlertState.EXPIRED:
        return None
    return parse_datetime(alert.details.get("episode_closed_at", "")) or alert.closed_at


def _format_time(moment: dt.datetime) -> str:
    """Format `moment` in the school's time zone, with its UTC offset."""
    return timezone.localtime(moment).isoformat(timespec="seconds")


# ---------------------------------------------------------------- settings


@require_http_methods(["GET", "POST"])
@teacher_page
def settings(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Show or save the class's settings.

    The page has three forms: the rules (budget, signals and quiet hours), the seats, and the pause.
    """
    current = selectors.class_settings(classroom_id, who=request.user)
    if request.method == "GET":
        saved = request.COOKIES.get(SAVED_COOKIE, "")
        response = _render_settings(request, current, saved=saved)
        if saved:
            response.delete_cookie(SAVED_COOKIE, path=request.path, samesite="Lax")
        return response
    if request.POST.get("part") == "seats":
        return _save_seats(request, current)
    if request.POST.get("part") == "pause":
        _apply_pause(request, classroom_id)
        return _redirect_after_save(request, "pause")
    return _save_rules(request, current)


def _render_settings(
    request: HttpRequest, current: ClassSettings, *, status: int = 200, **extra: Any
) -> HttpResponse:
    now = timezone.now()
    typed = extra.pop("typed_seats", {})
    columns, places = _editor_grid(current)
    form = extra.pop("form", None) or RulesForm(initial=initial_data(current), settings=current)
    context = {
        "classroom": current.classroom,
        "settings": current,
        "form": form,
        "presets": [
            (name, *words.PRESETS[name])
            if name in words.PRESETS
            else (name, _("As set by an admin"), _("These match none of the choices above, and are kept."))
            for name, _label in form.fields["preset"].choices
        ],
        "off_in_apps": [
            (app, [words.detector(name) for name in OFFERED if name in off - current.off])
            for app, off in current.off_in_apps.items()
        ],
        "more_quiet_hours": quiet_in_words(current.quiet_hours[1:]),
        "preview": _preview(request, current.classroom.pk, current.alerts_per_10_min, current.alert_burst),
        "history": [
            (version, [_describe_change(change) for change in version.changes]) for version in current.history
        ],
        "seats": [(pupil, typed.get(pupil.student_id, pupil.seat)) for pupil in current.pupils],
        "columns": columns,
        "places": places,
        "is_paused": bool(current.classroom.paused_until and current.classroom.paused_until > now),
        "saved": "",
        "now": now,
        "section": "settings",
        **extra,
    }
    return render(request, "portal/settings.html", context, status=status)


def _save_rules(request: HttpRequest, current: ClassSettings) -> HttpResponse:
    form = RulesForm(request.POST, settings=current)
    if not form.is_valid():
        return _render_settings(request, current, status=422, form=form)
    known_version = form.cleaned_data["version"]
    try:
        services.save_settings(
            current.classroom.pk,
            who=request.user,
            wanted=form.to_settings(),
            known_version=known_version,
            offered=[name for name, _label in form.fields["detectors"].choices],
        )
    except Conflict as refusal:
        return _render_settings(request, current, status=409, conflict=refusal.detail)
    except Invalid as refusal:
        form.add_error(None, refusal.detail)
        return _render_settings(request, current, status=422, form=form)
    return _redirect_after_save(request, "rules")


def _save_seats(request: HttpRequest, current: ClassSettings) -> HttpResponse:
    typed = {
        pupil.student_id: request.POST[SEAT_FIELD + pupil.student_id].strip().upper()[:4]
        for pupil in current.pupils
        if SEAT_FIELD + pupil.student_id in request.POST
    }
    # The whole table is posted. Save only the seats that were edited, because a co-teacher may have changed
    # the others since the page was loaded.
    known = {key: request.POST[SEAT_BEFORE + key] for key in typed if SEAT_BEFORE + key in request.POST}
    edited = {key: seat for key, seat in typed.items() if seat != known.get(key)}
    try:
        services.set_seats(current.classroom.pk, who=request.user, seats=edited, known_seats=known)
    except SeatsChanged as refusal:
        # The new page is filled from the stored seats, so saving it again goes through.
        seat_error = (next(iter(refusal.seats)), _changed_seats_text(refusal.seats, current))
        return _render_settings(request, current, status=409, typed_seats=edited, seat_error=seat_error)
    except Invalid as refusal:
        error = refusal.errors[0]
        student_id = str(error.loc[-1])
        return _render_settings(
            request,
            current,
            status=422,
            typed_seats=edited,
            seat_error=(student_id, _seat_error_text(student_id, error.msg, current)),
        )
    return _redirect_after_save(request, "seats")


def _changed_seats_text(seats: dict[str, str], current: ClassSettings) -> str:
    """Name every student whom somebody else has moved, because the next save overwrites all those moves."""
    moves = ", ".join(
        f"{pupil.name} ({seats[pupil.student_id] or _('no seat')})"
        for pupil in current.pupils
        if pupil.student_id in seats
    )
    return _(
        "While you were editing, somebody else moved %(moves)s. Check the map, then press Save seats again."
    ) % {"moves": moves}


def _seat_error_text(student_id: str, message: str, current: ClassSettings) -> str:
    """Say whose seat an error is about, and replace the pseudonym at the end of "is taken by" with a name."""
    names = {pupil.student_id: pupil.name for pupil in current.pupils}
    start, by, occupant = message.rpartition(" by ")
    return _("Seat of %(name)s: %(error)s") % {
        "name": names.get(student_id, student_id),
        "error": start + by + names.get(occupant, occupant),
    }


@require_POST
@teacher_page
def lesson(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Begin or end a lesson, during which the students' metrics count in this class."""
    if "end" in request.POST:
        services.end_lesson(classroom_id, who=request.user)
        return _confirm(request, "lesson", _("Your lesson has ended."))
    services.begin_lesson(classroom_id, who=request.user)
    return _confirm(request, "lesson", _("Your lesson has begun."))


@require_POST
@teacher_page
def pause(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Pause or resume the class's alerts from the live page."""
    minutes = _apply_pause(request, classroom_id)
    return _confirm(request, "pause", _("Alerts are paused.") if minutes else _("The pause has ended."))


def _confirm(request: HttpRequest, about: str, sentence: str) -> HttpResponse:
    """Answer the live page with a toast, or return to that page if it has no JavaScript."""
    if not request.htmx:
        return redirect("portal:live", request.classroom.pk)
    return render(request, "portal/_toast.html", {"about": about, "sentence": sentence})


def _apply_pause(request: HttpRequest, classroom_id: UUID) -> int:
    """Pause alerts for the posted minutes, and return that number. Resume them if it is 0 or not a number."""
    text = request.POST.get("minutes", "")
    is_number = text.isascii() and text.isdigit() and len(text) < 10
    minutes = min(int(text), PAUSE_MINUTES_MAX) if is_number else 0
    if minutes:
        services.pause_class(classroom_id, who=request.user, minutes=minutes)
    else:
        services.resume_class(classroom_id, who=request.user)
    return minutes


def _redirect_after_save(request: HttpRequest, part: str) -> HttpResponse:
    response = redirect(request.path)
    response.set_cookie(
        SAVED_COOKIE,
        part,
        max_age=SAVED_COOKIE_AGE_S,
        path=request.path,
        samesite="Lax",
        secure=request.is_secure(),
        httponly=True,
    )
    return response


@require_GET
@teacher_page
def budget_preview(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Show what the budget being typed would have meant for the alerts of the last two weeks."""
    form = BudgetForm(request.GET)
    preview = None
    if form.is_valid():
        budget = form.cleaned_data
        per_10 = budget["alerts"] * 10 / budget["per_minutes"]
        preview = _preview(request, classroom_id, per_10, budget["burst"])
    return render(request, "portal/_budget_preview.html", {"preview": preview})


def _preview(request: HttpRequest, classroom_id: UUID, per_10_min: float, burst: int) -> Any:
    return selectors.budget_preview(
        classroom_id, who=request.user, alerts_per_10_min=per_10_min, burst=burst, now=timezone.now()
    )


def _describe_change(change: tuple[str, str, str]) -> str:
    """Describe one change of the settings for the history below the form."""
    what, before, after = change
    if what == "budget":
        return _("Budget: %(after)s (was %(before)s)") % {
            "after": _describe_budget(after),
            "before": _describe_budget(before),
        }
    if what == "quiet_hours":
        return _("Quiet hours: %(after)s") % {"after": after or _("none")}
    if what == "preset":
        return _("Signals: %(after)s") % {"after": _describe_preset(after)}
    template = _("Off: %(name)s") if what == "off" else _("On: %(name)s")
    return template % {"name": words.detector(before)}


def _describe_budget(stored: str) -> str:
    alerts, _slash, burst = stored.partition("/")
    return _("%(alerts)s in 10 min, %(burst)s at once") % {"alerts": alerts, "burst": burst}


def _describe_preset(name: str) -> str:
    return (
        str(words.PRESETS[name][0]) if name != CUSTOM and name in words.PRESETS else _("as set by an admin")
    )


# ---------------------------------------------------------------- the seat map


def _editor_grid(current: ClassSettings) -> tuple[int, list[str]]:
    """Return the column count and all seats of the seat editor.

    There is a seat for every student, and a spare row and column, as far as the largest map allows.
    """
    columns, rows = map_size_of(pupil.seat for pupil in current.pupils)
    columns = max(5, columns, math.ceil(math.sqrt(len(current.pupils))))
    rows = max(3, rows, math.ceil(len(current.pupils) / columns))
    columns, rows = min(len(MAP_COLUMNS), columns + 1), min(MAP_ROWS, rows + 1)
    return columns, seat_names(columns, rows)
