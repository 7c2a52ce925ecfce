"""The portal's main views. Each calls selectors or services and renders the result; none holds a rule."""

import hashlib
import json
import re
from dataclasses import astuple
from datetime import datetime, timedelta
from functools import cache, partial
from pathlib import Path
from typing import Any, ClassVar
from uuid import UUID

from django.conf import settings
from django.contrib.auth.views import LogoutView
from django.core.paginator import Paginator
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.http.response import HttpResponseBase
from django.shortcuts import redirect, render
from django.urls import reverse
from django.utils import timezone
from django.utils.crypto import salted_hmac
from django.utils.dateparse import parse_datetime
from django.utils.decorators import method_decorator
from django.utils.http import url_has_allowed_host_and_scheme, urlencode
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_GET, require_POST

from gaia_site.account.sign_in import PasswordStep, SignInForm
from usability import access, selectors, services
from usability.errors import NotFound, ReplayTooSlow, UsabilityError
from usability.kinds import AlertState, AlertVerb, InterventionKind
from usability.models import AlertStep
from usability.policies import zone_of
from usability.portal import timeline, why
from usability.portal.cards import Card, call_of, cards_of
from usability.portal.context import THEME_COOKIE, THEMES
from usability.portal.decorators import teacher_page
from usability.portal.pacing import one_at_a_time
from usability.portal.words import HELP_KINDS, isolated
from usability.selectors.live import halted_among, is_detection_halted, map_size_of
from usability.selectors.shapes import LiveClass, Signal
from usability.selectors.signals import name_of, roster_of
from usability.selectors.visits import visits_to_note

THEME_AGE = timedelta(days=365)
CLASSES_A_PAGE = 60
# The most further alerts that one action covers. A thousand would hold a database connection and the lock on the
# class's row for half a minute. Only a faulty app gives a card more, and the card then stays with the rest.
ALSO_MAX = 50
PAGE_FILE_PATTERNS = ("templates/portal/*.html", "static/portal/*.js", "static/look/*.css")


class TeacherSignInForm(SignInForm):
    """The sign-in form, with a plainer error message."""

    error_messages: ClassVar = {
        **SignInForm.error_messages,
        "invalid_login": gettext_lazy("Wrong user name or password. Check capital letters."),
    }


# LoginView checks CSRF itself, after the redirect in `dispatch`.
@method_decorator(csrf_exempt, name="dispatch")
class SignIn(PasswordStep):
    """The sign-in page. It does not reveal whether the user name or the password was wrong."""

    template_name = "portal/sign_in.html"
    authentication_form = TeacherSignInForm

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Redirect a signed-in user, even if signing in from another tab has made this form's CSRF token stale."""
        if request.user.is_authenticated:
            return HttpResponseRedirect(self.get_success_url())
        return super().dispatch(request, *args, **kwargs)


class SignOut(LogoutView):
    """Signs the user out and returns to the sign-in page."""

    next_page = "portal:sign-in"


@require_POST
def theme(request: HttpRequest) -> HttpResponse:
    """Store the chosen theme (light, dark or auto) in a cookie."""
    chosen = request.POST.get("theme", "auto")
    next_url = request.POST.get("next", "/")
    safe = url_has_allowed_host_and_scheme(next_url, {request.get_host()}, require_https=request.is_secure())
    response = HttpResponseRedirect(next_url if safe else "/")
    response.set_cookie(
        THEME_COOKIE,
        chosen if chosen in THEMES else "auto",
        max_age=THEME_AGE,
        samesite="Lax",
        secure=request.is_secure(),
        httponly=True,
    )
    return response


@require_GET
@teacher_page
def classes(request: HttpRequest) -> HttpResponse:
    """List the user's classes, those with students in need first.

    The list is paginated, because an operator may see the classes of a whole city.
    """
    now = timezone.now()
    visible = access.visible_classrooms(request.user).filter(is_archived=False)
    shown = Paginator(visible.select_related("school"), CLASSES_A_PAGE).get_page(request.GET.get("page"))
    cards = sorted(
        selectors.classrooms_of(request.user, among=shown, now=now),
        key=lambda card: (-card.needs_now - card.asked_for_help, not card.active, card.name),
    )
    zones = {classroom.pk: zone_of(classroom.school.time_zone) for classroom in shown}
    with_zones = [(card, zones[card.id]) for card in cards]
    past = selectors.past_classrooms_of(request.user)
    context = {"cards": with_zones, "shown": shown, "past": past, "now": now, "section": "classes"}
    context |= {"halted": halted_among(zones), "login": _login_fingerprint(request)}
    return render(request, "portal/classes.html", context)


def _login_fingerprint(request: HttpRequest) -> str:
    """Return a fingerprint of the login and the portal's files. A self-refreshing page reloads when it changes.

    Under another login, the page's forms would be rejected and the name in its header might be wrong. After
    an upgrade, its scripts and styles would not match the new fragments.
    """
    material = f"{request.session.session_key} {_digest_of_pages(settings.BASE_DIR)}"
    return salted_hmac("login mark", material, algorithm="sha256").hexdigest()[:16]


@cache
def _digest_of_pages(project: Path) -> str:
    files = sorted(file for pattern in PAGE_FILE_PATTERNS for file in project.glob(pattern))
    return hashlib.sha256(b"".join(map(Path.read_bytes, files))).hexdigest()


@require_GET
@teacher_page
def live(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Show the live class. The page carries the class's state and the matching cursor."""
    return render(request, "portal/live.html", _live_context(request, classroom_id))


@require_GET
@one_at_a_time
@teacher_page
def live_fragment(request: HttpRequest, classroom_id: UUID) -> HttpResponse:
    """Render the changing part of the live page, which live.js fetches after a socket message or to poll."""
    return render(request, "portal/_live.html", _live_context(request, classroom_id))


def _live_context(request: HttpRequest, classroom_id: UUID) -> dict[str, Any]:
    now = timezone.now()
    live_class = selectors.live_class(classroom_id, who=request.user, now=now)
    cards = cards_of([*live_class.signals, *visits_to_note(classroom_id, who=request.user, now=now)])
    severities = {card.key: card.signal.severity for card in cards}
    seat_columns, seat_rows = map_size_of(seat.place for seat in live_class.seats)
    return {
        "classroom": request.classroom,
        "live": live_class,
        "cards": cards,
        "seats": [(seat, seat.pupil and severities.get(seat.pupil.student_id)) for seat in live_class.seats],
        "snoozed": cards_of(live_class.snoozed),
        "now": now,
        "seat_columns": seat_columns,
        "seat_rows": seat_rows,
        # The only seat in the tab order. The arrow keys reach the others.
        "first_taken": next((seat.place for seat in live_class.seats if seat.pupil), ""),
        "pupil_count": sum(astuple(live_class.tally)),
        "is_halted": is_detection_halted(classroom_id),
        "calls": _calls(live_class),
        "login": _login_fingerprint(request),
        "section": "live",
    }


def _calls(live_class: LiveClass) -> str:
    """Return the unanswered interrupting signals as JSON. The page announces each of them once.

    Pauses and quiet hours are applied again here, because a signal that interrupted earlier may come back
    during one, after a snooze or after help.
    """
    pause_reason = live_class.pause.why if live_class.pause else ""
    calls = [
        call_of(signal)
        for card in cards_of(live_class.signals)
        for signal in (card.signal, *card.also)
        if signal.interrupts and signal.state == AlertState.NEW
        if not pause_reason or (pause_reason == "paused" and signal.kind == "help")
    ]
    if live_class.elsewhere:  # otherwise the lack of signals would look as if all were well
        words = _("Some pupils’ signals are going to another class.")
        calls.append({"id": "elsewhere", "isHelp": False, "words": words})
    return json.dumps(calls)


VERBS = {
    "on-my-way": AlertVerb.ON_MY_WAY,
    "helped": AlertVerb.HELPED,
    "dismiss": AlertVerb.DISMISS,
    "snooze": AlertVerb.SNOOZE,
}
TOASTS = {
    "on-my-way": gettext_lazy("You are on your way to %(name)s"),
    "helped": gettext_lazy("Noted: you helped %(name)s"),
    "dismiss": gettext_lazy("Noted as not a problem: %(name)s"),
    "snooze": gettext_lazy("Snoozed for 10 min: %(name)s"),
    "undo": gettext_lazy("Undone: %(name)s"),
}
ALREADY_ON_THE_WAY = gettext_lazy("%(helper)s is already on the way to %(name)s")
SEEN = gettext_lazy("Seen: %(name)s")


@require_POST
@teacher_page
def act(request: HttpRequest, classroom_id: UUID, alert_id: UUID, verb: str) -> HttpResponse:
    """Apply a teacher's action to a card, and respond with a toast that offers ten seconds to undo it.

    The action covers `alert_id` and the alerts posted in `also`, which are the same student's other signals
    on the card. Alerts raised since the card was rendered are left alone, because nobody has seen them. An
    alert may belong to another of the teacher's classes, since a student's page shows them all.

    `seen` is the version of the card that the teacher saw. An undo identifies its steps by their times, in
    `of`.
    """
    if verb not in TOASTS:
        raise Http404(verb)
    who, posted = request.user, request.POST
    # Read before the alerts, so that they say who closed the signal if a concurrent tap did.
    signal = selectors.live_signal(alert_id, who=who)
    alerts = [access.get_alert(who, raw_id) for raw_id in (alert_id, *posted.getlist("also")[:ALSO_MAX])]
    if any(alert.student_id != alerts[0].student_id for alert in alerts):
        raise Http404(str(alert_id))
    steps: list[AlertStep] = []
    if verb == "undo":
        # An invalid time is replaced by now, which matches no step.
        of = [_parse_moment(text) or timezone.now() for text in posted.getlist("of")]
        services.step_with_each(alerts, partial(services.undo, who=who, of=of))
    else:
        shown = (int(match[0]) for match in re.finditer(r"[0-9]{1,18}", posted.get("seen", "")))
        seen = {alert: next(shown, alert.seq) for alert in alerts}
        kind = posted.get("kind", InterventionKind.OTHER)
        steps = services.take_tap(seen, VERBS[verb], who=who, category=kind)
    if not request.htmx:
        return redirect("portal:live", classroom_id)
    helper = None
    if verb == "on-my-way" and not steps:
        helpers = (access.get_alert(who, alert.pk).helping_by for alert in alerts)
        helper = next((user for user in helpers if user not in (None, who)), None)
    sentence = ALREADY_ON_THE_WAY if helper else TOASTS[verb]
    if verb == "dismiss" and signal.alert_type == "recovered":
        sentence = SEEN
    context = {
        "sentence": sentence % {"name": _name_on_toast(signal, verb), "helper": isolated(name_of(helper))},
        # An alert that a person has closed, as with the first tap of a double tap, has no card for a visit.
        "about": Card(signal).subject if alerts[0].closed_by_id else Card(signal).key,
        "undo": steps and reverse("portal:act", args=[classroom_id, steps[0].alert_id, "undo"]),
        "of": [step.at for step in steps],
        "also": [step.alert_id for step in steps[1:]],
    }
    return render(request, "portal/_toast.html", context)


@require_POST
@teacher_page
def helped(request: HttpRequest, classroom_id: UUID, student_id: str) -> HttpResponse:
    """Record help for a student who has no card.

    The toast's undo posts here too, with the time of the help to undo in `of` and the previously recorded
    time in `back_to`.
    """
    now, back_to = timezone.now(), request.GET.get("back_to")
    at = now if back_to is None else _parse_moment(back_to)
    of = _parse_moment(request.GET.get("of", ""))
    before = services.note_help(
        classroom_id, student_id, who=request.user, at=at and min(at, now), instead_of=of
    )
    if not request.htmx:
        return redirect("portal:live", classroom_id)
    pupil = roster_of(classroom_id).get(student_id)
    if pupil is None:  # an import or an erasure was waiting for the enrollment
        raise NotFound
    name = isolated(pupil.short_name)
    context = {"about": student_id, "sentence": TOASTS["undo"] % {"name": name}}
    if back_to is None:
        context["sentence"] = TOASTS["helped"] % {"name": name}
        context["undo"] = f"{request.path}?{urlencode({'back_to': before or '', 'of': now})}"
    return render(request, "portal/_toast.html", context)


def _name_on_toast(signal: Signal, verb: str) -> str:
    if signal.pupil:
        return isolated(signal.pupil.short_name)
    return _("the class") if verb in ("on-my-way", "helped") else _("the Whole class card")


def _parse_moment(text: str) -> datetime | None:
    """Parse an aware datetime from 1970 on, so that subtracting from it cannot overflow. Otherwise return None."""
    try:
        parsed = parse_datetime(text)
    except ValueError:
        return None
    is_moment = parsed is not None and parsed.tzinfo is not None and parsed.year >= 1970
    return parsed if is_moment else None


@require_GET
@teacher_page
def student(request: HttpRequest, classroom_id: UUID, student_id: str) -> HttpResponse:
    """Show a student's open signals, timeline and interventions, up to the `until` parameter or now."""
    context = _student_context(request, classroom_id, student_id)
    services.log_access(request.user, student_id=student_id, action="view_timeline")
    context |= {
        "spans": timeline.SPANS,
        "why": _why_context(request, classroom_id, student_id, context["now"]),
        "section": "student",
    }
    return render(request, "portal/student.html", context)


@require_GET
@teacher_page
def student_fragment(request: HttpRequest, classroom_id: UUID, student_id: str) -> HttpResponse:
    """Render the part of a student's page that an action changes.

    The access is logged unless a recent entry covers it, because the fragment can be requested without the
    page.
    """
    context = _student_context(request, classroom_id, student_id)
    services.log_continued_access(request.user, student_id=student_id, action="view_timeline")
    return render(request, "portal/_student.html", context)


def _student_context(request: HttpRequest, classroom_id: UUID, student_id: str) -> dict[str, Any]:
    now = timezone.now()
    until = min(now, _parse_moment(request.GET.get("until", "")) or now)
    span = timeline.span_of(request.GET.get("span", ""))
    page = selectors.student_page(
        student_id,
        who=request.user,
        since=until - span.length,
        until=until,
        classroom_id=classroom_id,
        now=now,
    )
    if classroom_id not in page.classroom_ids:
        raise Http404(student_id)
    return {
        "classroom": request.classroom,
        "page": page,
        "cards": cards_of(page.signals),
        "chart": timeline.chart_of(page),
        "rows": timeline.rows_of(page),
        "span": span,
        "now": now,
        "intervention_kinds": HELP_KINDS.items(),
    }


def _why_context(request: HttpRequest, classroom_id: UUID, student_id: str, now: datetime) -> dict[str, Any]:
    """Return the context of the "Why no alert?" form, with the explanation if one was requested.

    An explanation gets its own entry in the access log.
    """
    asked = request.GET.get("why")
    # A browser leaves out seconds that are zero, so a form that shows seconds says so in `exact`.
    is_exact = asked is not None and ("exact" in request.GET or why.has_seconds(asked))
    at = why.parse_moment(asked or "", is_exact=is_exact)
    context = {
        "at": at and min(at, now),
        "is_exact": is_exact,
        "value": why.field_value(at or now, is_exact=is_exact),
        "error": "",
        "answers": None,
    }
    if asked is None:
        return context
    if at is None:
        return {**context, "error": _("Enter a date and time, such as 24 Nov 2026 10:42.")}
    if at.replace(second=0, microsecond=0) > now:
        return {**context, "error": _("That time is in the future.")}
    try:
        answer = selectors.student_why(
            student_id, who=request.user, at=min(at, now), classroom_id=classroom_id, now=now
        )
    except ReplayTooSlow:
        return {**context, "error": why.TOO_SLOW}
    except UsabilityError as refusal:
        if refusal.slug != "overloaded":
            raise
        return {**context, "error": _("GAIA is busy right now. Try again in a minute.")}
    services.log_access(request.user, student_id=student_id, action="view_explanation")
    if not answer.classes:
        return {**context, "error": _("The pupil had left this class by then.")}
    return {**context, "answers": why.answers_of(answer.classes[0])}
