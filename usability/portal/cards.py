"""Groups signals into the cards of the live page: one card per student, however many signals they have."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from datetime import datetime

from django.utils.translation import gettext as _

from usability.kinds import AlertState
from usability.selectors.shapes import Signal
from usability.selectors.signals import rank_of

LAST_RANK = 99
ALSO_SHOWN = 5


@dataclass(frozen=True, slots=True)
class Card:
    """One card: `signal` is its headline, and `also` holds the same student's other signals.

    `key` stays the same while the student's signals come and go. `version` changes whenever one of them does.
    """

    signal: Signal
    also: tuple[Signal, ...] = ()

    @property
    def subject(self) -> str:
        """The student's pseudonym, or the alert's id for a whole-class signal."""
        return self.signal.pupil.student_id if self.signal.pupil else str(self.signal.alert_id)

    @property
    def key(self) -> str:
        """The card's identity, normally its subject. A finished visit gets a card of its own."""
        return f"{self.subject} visit" if self.signal.closed_at else self.subject

    @property
    def version(self) -> str:
        """A value that the page compares to find out whether the card it shows is out of date."""
        return ".".join(str(signal.seq) for signal in (self.signal, *self.also))

    @property
    def also_shown(self) -> tuple[Signal, ...]:
        """The other signals that get a line. A faulty app can cause enough to fill several screens."""
        return self.also[:ALSO_SHOWN]

    @property
    def also_not_shown(self) -> int:
        """The number of other signals that get no line."""
        return len(self.also[ALSO_SHOWN:])

    @property
    def helping_times(self) -> list[datetime]:
        """The times of the *On my way* taps, which identify the steps that *Not now* undoes."""
        return [signal.helping_since for signal in (self.signal, *self.also) if signal.helping_since]

    @property
    def rank(self) -> int:
        """The sort key, smallest first. The page uses it to place a card pushed ahead of the next fragment."""
        return LAST_RANK if self.signal.closed_at else min(map(rank_of, (self.signal, *self.also)))


def cards_of(signals: Iterable[Signal]) -> list[Card]:
    """Group signals into cards, keeping their order. A recovery is shown only if the student has no other signal."""
    cards: dict[str, list[Signal]] = {}
    for signal in signals:
        cards.setdefault(Card(signal).key, []).append(signal)
    return [
        _build_card(
            _with_apps_named([signal for signal in grouped if signal.family != "recovery"] or grouped)
        )
        for grouped in cards.values()
    ]


def call_of(signal: Signal) -> dict[str, object]:
    """Return what the page needs to interrupt the teacher: the card, the chime, and the screen reader's text."""
    return {
        "id": str(signal.alert_id),
        "card": Card(signal).key,
        "isHelp": signal.kind == "help",
        "words": _spoken_text(signal),
    }


def _spoken_text(signal: Signal) -> str:
    if signal.pupil is None:
        return f"{signal.reason}."
    who = signal.pupil.short_name
    if signal.pupil.seat:
        who = _("%(name)s, seat %(seat)s") % {"name": who, "seat": signal.pupil.seat}
    return f"{who}: {signal.reason}."


def _with_apps_named(signals: list[Signal]) -> list[Signal]:
    """Add the app to the reason of each signal that the student also has in another app."""
    return [
        replace(one, reason=_("%(reason)s (in %(app)s)") % {"reason": one.reason, "app": one.app_name})
        if any(other.alert_type == one.alert_type and other.app_name != one.app_name for other in signals)
        else one
        for one in signals
    ]


def _build_card(signals: list[Signal]) -> Card:
    """Build a card, choosing its headline as the seat map does.

    An unanswered help request comes first, then a signal for which a teacher is on the way.
    """
    first = min(signals, key=lambda signal: (not _is_unanswered(signal), signal.state != AlertState.HELPING))
    return Card(first, tuple(signal for signal in signals if signal is not first))


def _is_unanswered(signal: Signal) -> bool:
    return signal.kind == "help" and signal.state != AlertState.HELPING
