"""Renders the cards of the live list, for the page and for the socket.

A class is rendered every few seconds, and few of its cards change in between. So a card's markup is cached, with
holes for the three things that differ every time: its age, its activity strip and the CSRF token. Names and reasons
cannot imitate a hole, because each hole contains a character that templates escape.
"""

from collections.abc import Hashable
from dataclasses import replace
from datetime import datetime
from functools import lru_cache
from uuid import UUID

from django.template.loader import render_to_string
from django.utils import timezone, translation
from django.utils.html import escape

from usability.portal.cards import Card
from usability.portal.words import HELP_KINDS, minutes

# A card takes up to ten kilobytes. This is enough for forty classes in which every student has one.
CARDS_KEPT = 2_048
NO_TOKEN = "none"  # noqa: S105  a placeholder

_AGE_HOLE = "<!--age-->"
_STRIP_HOLE = "<!--strip-->"
_CSRF_FIELD = 'name="csrfmiddlewaretoken" value="{}"'


def render_card(
    card: Card,
    classroom_id: UUID,
    *,
    now: datetime,
    is_first: bool = False,
    viewer_id: int | None = None,
    csrf_token: str = NO_TOKEN,
) -> str:
    """Return the card's HTML in the current language and time zone.

    The first card of a list has its main button highlighted. Only the viewer who is on the way can undo that.
    """
    signal = card.signal
    headline, *also = (replace(one, details={}, strip=None) for one in (signal, *card.also))
    html = _render_with_holes(
        (translation.get_language(), timezone.get_current_timezone()),
        Card(headline, tuple(also)),
        classroom_id,
        primary=is_first,
        has_strip=signal.strip is not None,
        can_undo=signal.helper_id is not None and signal.helper_id == viewer_id,
    )
    if _STRIP_HOLE in html:
        html = html.replace(_STRIP_HOLE, render_to_string("portal/_strip.html", {"strip": signal.strip}))
    html = html.replace(_AGE_HOLE, minutes(now - signal.since))
    return html.replace(_CSRF_FIELD.format(NO_TOKEN), _CSRF_FIELD.format(escape(csrf_token)))


@lru_cache(CARDS_KEPT)
def _render_with_holes(_locale: Hashable, card: Card, classroom_id: UUID, **flags: bool) -> str:
    context = {
        "card": card,
        "signal": card.signal,
        "classroom": {"id": classroom_id},
        "intervention_kinds": HELP_KINDS.items(),
        "csrf_token": NO_TOKEN,
    }
    template = "portal/_visit.html" if card.signal.closed_at else "portal/_signal.html"
    return render_to_string(template, context | flags)
