"""Turns the explanation of a past minute (`selectors.explain`) into sentences for a teacher."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from django.utils import timezone
from django.utils.dateparse import parse_datetime
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from usability.portal import words
from usability.selectors.explain import RESOLUTION, ClassWhy, Why

# Why an alert did not interrupt. "info" never would have; the others were suppressed by something.
HELD_BACK = {
    "info": gettext_lazy("It was marked Low, and a Low signal never interrupts."),
    "budget": gettext_lazy("The class’s alert budget was used up."),
    "quiet_hours": gettext_lazy("It came during quiet hours."),
    "snoozed": gettext_lazy("The pupil was snoozed."),
    "paused": gettext_lazy("The class’s alerts were paused."),
    "class_card": gettext_lazy("Several pupils had the same trouble, so one class card was shown."),
    "dismissed": gettext_lazy("It had been marked as not a problem."),
    "already_told": gettext_lazy("You had already been alerted."),
}

RESTING = {
    "quiet_hours": gettext_lazy("Quiet hours applied at that time."),
    "paused": gettext_lazy("The class’s alerts are paused."),
    "snoozed": gettext_lazy("The pupil was snoozed at that time."),
}

TOO_SLOW = gettext_lazy(
    "Going through the pupil’s work took too long. If that happens again, an app sent too much in the two hours"
    " before that time."
)

NOT_KNOWN = {
    "pauses": gettext_lazy(
        "GAIA does not record when alerts were paused. A pause shows here only if it held back an alert."
    ),
    "profile": gettext_lazy(
        "GAIA does not know exactly which signal and alert settings applied at that time."
    ),
    "late_rows": gettext_lazy(
        "Some of the pupil’s earlier work arrived only later, so GAIA could not see it at that time."
    ),
    "ignored_rows": gettext_lazy(
        "Some of the pupil’s work arrived too late to raise a signal. The app was offline for long, or its clock is wrong."
    ),
    "unordered_rows": gettext_lazy(
        "Some of the pupil’s answers or hints arrived after later ones, so they did not count. "
        "The app sends them out of order, or the pupil used two devices."
    ),
    "classless_rows": gettext_lazy(
        "Some of the pupil’s work arrived while the pupil was in no class, so it could not raise a signal."
    ),
    "earlier_rows": gettext_lazy(
        "The pupil’s apps sent too much in the previous two hours, so only the latest data was used."
    ),
    "classmates_rows": gettext_lazy(
        "The rest of the class sent too much in the previous two hours to use it all. "
        "A class card, a used-up alert budget or a time when everybody had stopped may be missing here."
    ),
    "deleted_rows": gettext_lazy(
        "The app data from that time is old and has been deleted. Stored alerts are still shown."
    ),
}

CLOSED_AS = {
    "dismissed": gettext_lazy("It had been marked as not a problem."),
    "resolved": gettext_lazy("It had been marked as done."),
}

_CLICKS = gettext_lazy("%(n_count)s recently; threshold: %(t_repeated)s")

# A phrase for each detector that stayed below its threshold, with its numbers (n_…) and thresholds (t_…).
BELOW = {
    "dead_click": _CLICKS,
    "error_click": _CLICKS,
    "rage_click": _CLICKS,
    "away": gettext_lazy("out of sight for %(n_away_s)s s; threshold: %(t_away_s)s s"),
    "correction_burst": gettext_lazy(
        "%(n_high_bins)s half minutes of far more corrections than usual; threshold: %(t_bins)s"
    ),
    "error_streak": gettext_lazy("%(n_errors_in_a_row)s in a row; threshold: %(t_warn)s"),
    "hesitation": gettext_lazy(
        "%(n_pauses)s pauses of %(t_pause_s)s s or more that count. Keys pressed since the last answer: %(n_typed)s; "
        "with %(t_text_strokes)s or more, the pupil is writing and pauses count as thinking"
    ),
    "hint_avoid": gettext_lazy(
        "%(n_wrong)s wrong on the item without a hint, and %(n_right)s of the last %(n_answers)s right; "
        "threshold: %(t_wrong)s, with at most %(t_low)s of %(t_window)s right"
    ),
    "hint_rush": gettext_lazy("%(n_hints)s hints opened very fast; threshold: %(t_hints)s"),
    "idle": gettext_lazy("nothing for %(n_idle_s)s s with an item open; threshold: %(t_warn_s)s s"),
    "low_recent_success": gettext_lazy(
        "%(n_right)s of the last %(n_answers)s right; threshold: at most %(t_low)s of %(t_window)s right"
    ),
    "pace_drop": gettext_lazy(
        "%(n_slow_answers)s answers in a row much slower than usual; threshold: %(t_times)s"
    ),
    "rapid_guess": gettext_lazy("%(n_fast_wrong)s fast wrong answers; threshold: %(t_wrong)s"),
    "wheel_spin_risk": gettext_lazy(
        "risk %(n_score)s after %(n_tries)s tries; threshold: %(t_score)s, after %(t_from_try)s tries"
    ),
    "wheel_spinning": gettext_lazy("%(n_tries)s tries at the skill; threshold: %(t_opportunities)s"),
}

# The display order of statuses: what the teacher could see, then what was pending, then what was absent.
_ORDER = (
    "interrupted",
    "listed",
    "delayed",
    "closing",
    "cooldown",
    "held",
    "elsewhere",
    "lull",
    "gone",
    "unknown",
    "below",
    "off",
)
_FOR_COMPARISON = "reference"


# These are not the icons of the severities, because a tone says how the teacher was told.
SYMBOLS = {"bad": "bell", "warn": "bell-off", "calm": "info"}


@dataclass(frozen=True, slots=True)
class Answer:
    """One explanation in words. `tone` is bad, warn or calm, as for the page's notes."""

    title: str
    sentences: tuple[str, ...]
    tone: str = "calm"

    @property
    def symbol(self) -> str:
        """The icon for the tone, so that colour is not the only cue."""
        return SYMBOLS[self.tone]


@dataclass(frozen=True, slots=True)
class Below:
    """A detector that stayed below its threshold. `found` gives its numbers and the threshold."""

    rule: str
    found: str
    app_name: str


@dataclass(frozen=True, slots=True)
class Answers:
    """Everything that the page says about one minute. `off` has the names of the rules that are off, by app."""

    answers: tuple[Answer, ...]
    below: tuple[Below, ...]
    off: dict[str, list[str]]
    resting: tuple[str, ...]
    not_known: tuple[str, ...]


def has_seconds(text: str) -> bool:
    """Return whether the datetime in `text` is given to the second."""
    return re.search(r":\d\d:\d\d", text) is not None


def parse_moment(text: str, *, is_exact: bool) -> datetime | None:
    """Parse a datetime, or return None if `text` is invalid.

    A value without an offset is in the current time zone. Unless `is_exact`, it means the end of its minute,
    which includes whatever began within it and is still going on.
    """
    try:
        parsed = parse_datetime(text)
    except ValueError:
        return None
    if parsed is None or not 1970 <= parsed.year <= 2999:
        return None
    aware = timezone.make_aware(parsed) if timezone.is_naive(parsed) else parsed
    return aware if is_exact else aware.replace(second=59, microsecond=999_000)


def link_value(moment: datetime) -> str:
    """Return the `why` parameter of a link that explains the first whole second after `moment`."""
    return f"{(moment + RESOLUTION).astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"


def field_value(moment: datetime, *, is_exact: bool) -> str:
    """Format `moment` as the value of the form's `datetime-local` field, with seconds if `is_exact`."""
    return timezone.localtime(moment).strftime("%Y-%m-%dT%H:%M:%S" if is_exact else "%Y-%m-%dT%H:%M")


def answers_of(class_why: ClassWhy) -> Answers:
    """Put the explanation for one class into words."""
    # "No data" says something about the student only if no metrics were deleted or ignored.
    had_rows = {"deleted_rows", "ignored_rows", "classless_rows"} & set(class_why.not_known)
    left_out = {"unknown"} if had_rows else set()
    shown = [
        why for why in class_why.explanations if why.family != _FOR_COMPARISON and why.status not in left_out
    ]
    ordered = sorted(shown, key=lambda why: _ORDER.index(why.status))
    off: dict[str, list[str]] = {}
    for why in ordered:
        if why.status == "off":
            off.setdefault(why.app_name, []).append(words.detector(why.detector))
    return Answers(
        # Each of the student's apps reports a lesson in another class, in the same words.
        answers=tuple(dict.fromkeys(_answer(why) for why in ordered if why.status not in ("below", "off"))),
        below=tuple(
            Below(words.detector(why.detector), _describe_numbers(why), why.app_name)
            for why in ordered
            if why.status == "below"
        ),
        off=off,
        resting=tuple(str(RESTING[reason]) for reason in class_why.resting),
        not_known=tuple(str(NOT_KNOWN[reason]) for reason in class_why.not_known),
    )


def _answer(why: Why) -> Answer:
    if why.status == "unknown":
        return Answer(
            _("No data"),
            (
                _(
                    "No work had arrived in the previous two hours: the pupil had not started, was offline, or was working on paper or in another class."
                ),
            ),
        )
    if why.status == "gone":
        sentence = _("No activity after %(since)s had arrived, so GAIA assumed the pupil had left that app.")
        return Answer(
            _("Not working in %(app)s") % {"app": why.app_name},
            (sentence % {"since": _format_time(why.since)},),
        )
    if why.status == "elsewhere":
        return Answer(
            _("In another lesson"),
            (
                _("From %(since)s this pupil’s signals went to another class.")
                % {"since": _format_time(why.since)},
            ),
        )
    if why.status == "lull":
        return Answer(
            _("Most of the class had stopped"),
            (_("So being idle, or having the app out of sight, did not count as a signal."),),
        )
    title = words.family(why.family)
    seen = why.reason
    if seen and why.is_last_wording:
        seen = _("The last that its card said, perhaps later: %(reason)s") % {"reason": seen}
    sentences = tuple(
        sentence for sentence in (seen, *_status_sentences(why), *_recorded_sentences(why)) if sentence
    )
    return Answer(f"{title} ({why.app_name})", sentences, _tone(why))


def _tone(why: Why) -> str:
    if why.status == "interrupted":
        return "bad"
    return "warn" if why.status in ("listed", "delayed") else "calm"


def _status_sentences(why: Why) -> tuple[str, ...]:
    times = {"since": _format_time(why.since), "until": _format_time(why.until)}
    match why.status:
        case "interrupted" if why.recorded is None:
            return (_("Under the rules, it would have interrupted you. It began at %(since)s.") % times,)
        case "interrupted":
            return (_("It interrupted you. It began at %(since)s.") % times,)
        case "listed" if why.recorded is None:
            return (
                _("Under the rules, it would have been in the list only. It began at %(since)s.") % times,
                str(HELD_BACK.get(why.held_back, "")),
            )
        case "listed":
            return (
                _("It began at %(since)s and was in the list, but did not interrupt you.") % times,
                str(HELD_BACK.get(why.held_back, "")),
            )
        case "delayed":
            return (
                _(
                    "GAIA found this signal only later, so it was not on your screen yet. It began at %(since)s."
                )
                % times,
                _("That happens when the app’s data is still on its way, or GAIA is catching up."),
            )
        case "closing":
            return (_("It was about to end, at %(until)s: the behaviour had stopped.") % times,)
        case "cooldown":
            return (
                _("It came soon after a signal of the same kind, so it was held back until %(until)s.")
                % times,
            )
        case _:
            return (_("It had not lasted long enough yet. It would have appeared at %(until)s.") % times,)


def _recorded_sentences(why: Why) -> tuple[str, ...]:
    if why.status not in ("interrupted", "listed", "delayed", "closing"):
        return ()
    if why.recorded is None:
        return (
            _(
                "No alert had been stored by then: this answer comes from applying the rules to the app’s data."
            ),
        )
    closed = CLOSED_AS.get(why.recorded.closed_as)
    return (
        _("Stored as an alert at %(at)s.") % {"at": _format_time(why.recorded.raised_at)},
        str(closed) if closed else "",
    )


def _format_time(moment: datetime | None) -> str:
    return f"{timezone.localtime(moment):%H:%M:%S}" if moment else "–"


def _describe_numbers(why: Why) -> str:
    sentence = _why_inapplicable(why) or BELOW.get(why.detector)
    values: dict[str, Any] = {f"n_{name}": _number(value) for name, value in why.numbers.items()}
    values |= {f"t_{name}": _number(value) for name, value in why.thresholds.items()}
    try:
        return str(sentence) % values if sentence else _list_numbers(why)
    except KeyError:
        return _list_numbers(why)


def _why_inapplicable(why: Why) -> str:
    """Return why the detector could not have fired whatever its numbers were, or "" if it could."""
    warm_up = why.thresholds.get("warm_up", 0)
    match why.numbers:
        case {"is_mastered": 1}:
            return _("already three right in a row on this skill")
        case {"item_open": 0}:
            return _("no item was open, or the app was out of sight")
        case {"has_hints": 0}:
            return _("no hint opened so far: the app may have none")
        case {"answers_seen": seen} if seen < warm_up:
            return _("needs %(t_warm_up)s answers to learn the usual pace; %(n_answers_seen)s so far")
        case {"bins_seen": seen} if seen < warm_up:
            return _(
                "needs %(t_warm_up)s half minutes of typing to learn what is usual; %(n_bins_seen)s so far"
            )
        case _:
            return ""


def _list_numbers(why: Why) -> str:
    """List the numbers and thresholds by name, for a detector that has no phrase in `BELOW`."""
    numbers = ", ".join(f"{name.replace('_', ' ')} {_number(value)}" for name, value in why.numbers.items())
    limits = ", ".join(f"{name.replace('_', ' ')} {_number(value)}" for name, value in why.thresholds.items())
    return _("%(numbers)s; thresholds: %(limits)s") % {"numbers": numbers, "limits": limits}


def _number(value: float) -> str:
    return f"{value:g}"
