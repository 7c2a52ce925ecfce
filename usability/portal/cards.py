"""One card a pupil on the live page, however many signals there are: a teacher thinks in pupils."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime

from django.utils.translation import gettext as _

from usability.kinds import AlertState
from usability.selectors.shapes import Signal
from usability.selectors.signals import rank_of

LAST_RANK = 99


@dataclass(frozen=True, slots=True)
class Card:
    """`signal` is what the card says first, `also` what else there is about the same pupil.

    `key` stays while a pupil's signals come and go; `version` changes with each of them.
    """

    signal: Signal
    also: tuple[Signal, ...] = ()

    @property
    def key(self) -> str:
        """Whose card it is; a signal about the whole class is a card of its own, and so is a visit that is over."""
        whose = self.signal.pupil.student_id if self.signal.pupil else str(self.signal.alert_id)
        return f"{whose} visit" if self.signal.closed_at else whose

    @property
    def version(self) -> str:
        """What a page compares to know whether the card it shows is still this one."""
        return ".".join(str(one.seq) for one in (self.signal, *self.also))

    @property
    def set_out(self) -> list[datetime]:
        """When somebody said *On my way*: that names the steps which *Not now* takes back."""
        return [one.helping_since for one in (self.signal, *self.also) if one.helping_since]

    @property
    def rank(self) -> int:
        """By which a page places a card that comes before its picture; smaller first."""
        return LAST_RANK if self.signal.closed_at else min(map(rank_of, (self.signal, *self.also)))


def cards_of(signals: Iterable[Signal]) -> list[Card]:
    """The cards in the order in which the signals came. Good news waits while there is anything else to say."""
    cards: dict[str, list[Signal]] = {}
    for one in signals:
        cards.setdefault(Card(one).key, []).append(one)
    return [_card([one for one in found if one.family != "recovery"] or found) for found in cards.values()]


def call_of(signal: Signal) -> dict[str, object]:
    """What a page needs to call the teacher: which card lights up, which chime, and the words for a screen reader."""
    return {
        "id": str(signal.alert_id),
        "card": Card(signal).key,
        "isHelp": signal.kind == "help",
        "words": _spoken(signal),
    }


def _spoken(signal: Signal) -> str:
    if signal.pupil is None:
        return f"{signal.reason}."
    who = signal.pupil.short_name
    if signal.pupil.seat:
        who = _("%(name)s, seat %(seat)s") % {"name": who, "seat": signal.pupil.seat}
    return f"{who}: {signal.reason}."


def _card(signals: list[Signal]) -> Card:
    """A hand that nobody answered comes first, then that somebody is on the way, as on the seat map."""
    first = min(signals, key=lambda one: (not _is_unanswered(one), one.state != AlertState.HELPING))
    return Card(first, tuple(one for one in signals if one is not first))


def _is_unanswered(signal: Signal) -> bool:
    return signal.kind == "help" and signal.state != AlertState.HELPING
