"""Display names for signal families, detectors, kinds of help, measures and presets, and for people's own words."""

import unicodedata
from datetime import timedelta

from django.utils.translation import gettext_lazy

from usability.kinds import InterventionKind

# The bidirectional classes of right-to-left letters, and of the controls that begin a right-to-left run.
_RIGHT_TO_LEFT = frozenset({"R", "AL", "RLE", "RLO", "RLI"})

HELP_KINDS: dict[str, str] = {
    InterventionKind.EXPLAINED: gettext_lazy("Explained it"),
    InterventionKind.HINTED: gettext_lazy("Gave a hint"),
    InterventionKind.ENCOURAGED: gettext_lazy("Encouraged"),
    InterventionKind.TALKED: gettext_lazy("Talked it over"),
    InterventionKind.PAIRED: gettext_lazy("Paired up"),
    InterventionKind.TECHNICAL: gettext_lazy("Device or app"),
    InterventionKind.OTHER: gettext_lazy("Something else"),
}

FAMILIES = {
    "help": gettext_lazy("Asked for help"),
    "accuracy": gettext_lazy("Wrong answers or failed clicks"),
    "progress": gettext_lazy("Same skill, no progress"),
    "guessing": gettext_lazy("Answering or opening hints very fast"),
    "typing": gettext_lazy("Many corrections"),
    "pace": gettext_lazy("Slower than usual"),
    "pause": gettext_lazy("Long pauses"),
    "away": gettext_lazy("App out of sight"),
    "class_stuck": gettext_lazy("Several stuck on one item or skill"),
    "recovered": gettext_lazy("Back on track"),
}

DETECTORS = {
    "asked_for_help": gettext_lazy("Asked for help"),
    "away": gettext_lazy("App out of sight"),
    "correction_burst": gettext_lazy("Correcting far more than usual"),
    "dead_click": gettext_lazy("Clicks that do nothing"),
    "error_click": gettext_lazy("Clicks that end in an error"),
    "error_streak": gettext_lazy("Several wrong answers in a row"),
    "hesitation": gettext_lazy("Long pause before an answer"),
    "hint_avoid": gettext_lazy("Many wrong answers, no hint between them"),
    "hint_rush": gettext_lazy("Opening hints too fast to read them"),
    "idle": gettext_lazy("Nothing typed or tapped for a while"),
    "low_recent_success": gettext_lazy("Few recent answers right"),
    "pace_drop": gettext_lazy("Much slower than usual"),
    "rage_click": gettext_lazy("Rapid clicks in one spot"),
    "rapid_guess": gettext_lazy("Answering faster than one can read"),
    "shift": gettext_lazy("A lasting change of habit"),
    "wheel_spin_risk": gettext_lazy("May get stuck on a skill"),
    "wheel_spinning": gettext_lazy("Same skill, no progress"),
}

MEASURES = {
    "right_answers": gettext_lazy("right answers"),
    "working": gettext_lazy("time spent working"),
    "uncorrected_typing": gettext_lazy("typing without corrections"),
}

PRESETS = {
    "earlier": (
        gettext_lazy("Earlier"),
        gettext_lazy("Waits 10 s. More signals; more of them clear up on their own."),
    ),
    "balanced": (
        gettext_lazy("Balanced"),
        gettext_lazy("Waits 25 s before anything shows; compares with what is usual for each pupil."),
    ),
    "later": (
        gettext_lazy("Later and surer"),
        gettext_lazy("Waits a minute. Fewer signals; slow struggles show up later."),
    ),
}


def isolated(text: str) -> str:
    """Keep a name or note that is written right to left from reordering the words and numbers around it (UAX #9).

    Unlike `<bdi>`, this also works inside a translated sentence and in a page's title.
    """
    if text.isascii() or _RIGHT_TO_LEFT.isdisjoint(map(unicodedata.bidirectional, text)):
        return text
    return f"\N{FIRST STRONG ISOLATE}{text}\N{POP DIRECTIONAL ISOLATE}"


def family(name: str) -> str:
    """Return the display name of a signal family. An unknown name is shown with spaces for underscores."""
    return str(FAMILIES.get(name, name.replace("_", " ").capitalize()))


def detector(name: str) -> str:
    """Return the display name of a detector."""
    return str(DETECTORS.get(name, name.replace("_", " ").capitalize()))


def help_kind(name: str) -> str:
    """Return the display name of a kind of help."""
    return str(HELP_KINDS.get(name, name.replace("_", " ").replace("-", " ").capitalize()))


def measure(name: str) -> str:
    """Return the display name of an effect's measure."""
    return str(MEASURES.get(name, name.replace("_", " ")))


def minutes(span: timedelta | float | None) -> str:
    """Format a duration as `40 s`, `9 min` or `2 h 5 min`, and None as a dash."""
    if span is None:
        return "–"
    seconds = max(0, int(span.total_seconds() if isinstance(span, timedelta) else span))
    if seconds < 60:
        return f"{seconds} s"
    if seconds < 3600:
        return f"{seconds // 60} min"
    return f"{seconds // 3600} h {seconds % 3600 // 60} min"
