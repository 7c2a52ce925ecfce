"""Template tags shared by the portal's pages and the fragments pushed to them."""

import re
from collections.abc import Hashable
from datetime import datetime, timedelta
from functools import lru_cache

from django import template
from django.template.loader import render_to_string
from django.utils import timezone, translation
from django.utils.formats import date_format
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from gaia_site.icons import icon
from usability.effect_measures import BIN_S
from usability.portal import charts, words
from usability.portal.card_markup import render_card
from usability.portal.cards import Card
from usability.selectors.live import map_size_of
from usability.selectors.shapes import Effect, Pause, Strip

register = template.Library()
register.simple_tag(icon)
register.filter(words.minutes)
register.filter("isolated", words.isolated, is_safe=True)

SEVERITY_WORDS = {"low": "Low", "medium": "Medium", "high": "High", "critical": "Critical"}
# The size of the cache behind `part`. A student needs two entries of about a kilobyte each.
PARTS_KEPT = 16_384


@register.simple_tag(takes_context=True)
def part(context: template.Context, name: str, **given: Hashable) -> SafeString:
    """Render a template like `include … only`, caching the result by the given values.

    Few students change between two renderings of a class. The template must depend on nothing but these
    values, the language and the time zone.
    """
    if part not in context.render_context:
        context.render_context[part] = translation.get_language(), timezone.get_current_timezone()
    return _render_cached(name, context.render_context[part], **given)


@lru_cache(PARTS_KEPT)
def _render_cached(name: str, _locale: Hashable, **given: Hashable) -> SafeString:
    return render_to_string(name, given)


@register.simple_tag(takes_context=True)
def live_card(context: template.Context, card: Card, *, is_first: bool) -> SafeString:
    """Render a card of the live list for the signed-in user. The context must have `classroom` and `now`."""
    return SafeString(
        render_card(
            card,
            context["classroom"].pk,
            now=context["now"],
            is_first=is_first,
            viewer_id=context["request"].user.pk,
            csrf_token=context["csrf_token"],
        )
    )


@register.simple_tag
def severity(level: str) -> SafeString:
    """Render a severity as an icon and a word, in its colour."""
    return format_html(
        '<span class="sev sev-{}">{}{}</span>',
        level,
        icon(level),
        _(SEVERITY_WORDS.get(level, level.title())),
    )


@register.filter
def unbroken_ranges(text: str) -> str:
    """Keep each range of percentages on one line. A browser would break it after the dash."""
    return re.sub(r"(\d–)(\d+) %", "\\1\N{WORD JOINER}\\2\N{NO-BREAK SPACE}%", text)


@register.filter
def pause_in_words(pause: Pause | None, now: datetime) -> str:
    """Say until when alerts are paused. The day is named if the time alone would suggest an earlier one."""
    if pause is None:
        return ""
    if pause.until is None:
        return _("alerts paused all week")
    until = timezone.localtime(pause.until)
    is_far = until - timezone.localtime(now) >= timedelta(days=1)
    return _("alerts paused until %(until)s") % {"until": date_format(until, "l H:i" if is_far else "H:i")}


@register.filter
def since(moment: datetime | None, now: datetime | None = None) -> timedelta | None:
    """Return how long ago `moment` was."""
    return None if moment is None else (now or timezone.now()) - moment


# A loop over these in the template would take a fifth of the time needed to render the live class. Right answers get
# a row above the wrong ones, because in quick succession the dots would hide the crosses.
STRIP_SYMBOL_SVG = {
    "right": '<circle class="c-right" cx="{0.x}" cy="7" r="5"/>',
    "wrong": '<path class="c-wrong" transform="translate({0.x} 22)" d="M-4-4l8 8m0-8l-8 8"/>',
    "hint": '<path class="c-hint" transform="translate({0.x} 15)" d="M0-6l6 6-6 6-6-6z"/>',
    "pause": '<path class="c-pause" d="M{0.x} 10v10m0-5h{0.width}m0-5v10"/>',
}
STRIP_BAR_SVG = (
    '<rect class="c-{0.kind}" transform="translate({0.x} 0)" x="-4" y="{0.y}" width="8" height="{0.height}"/>'
)


@register.simple_tag
def strip_marks(strip: Strip) -> SafeString:
    """Render an activity strip's marks as SVG, with the bars behind the symbols. They hold no text to escape."""
    marks = charts.placed_on_strip(strip)
    bars = [STRIP_BAR_SVG.format(mark) for mark in marks if mark.height]
    symbols = [STRIP_SYMBOL_SVG[mark.kind].format(mark) for mark in marks if mark.kind in STRIP_SYMBOL_SVG]
    return SafeString("".join(bars + symbols))


@register.simple_tag
def strip_band(strip: Strip) -> tuple[float, float] | None:
    """Return the top and height of the band that shows the student's usual range of corrections."""
    return charts.band_on_strip(strip)


@register.simple_tag
def seat_corner(place: str) -> tuple[int, int] | None:
    """Return the upper left corner of a seat such as `C2` on the locator, or None if no room has that seat.

    The locator is the miniature seat map on a card: a grid of dots, 5 units apart.
    """
    column, row = map_size_of([place])
    return (5 * (column - 1), 5 * (row - 1)) if row else None


# The before and after figures as a phrase, by measure. Higher is better for each.
EFFECT_FACTS = {
    "right_answers": gettext_lazy(
        "%(before)d %% right before (%(before_n)d answers), %(after)d %% after (%(after_n)d)"
    ),
    "working": gettext_lazy(
        "working %(before)d %% of the time before (of %(before_min)g min), %(after)d %% after (of %(after_min)g min)"
    ),
    "uncorrected_typing": gettext_lazy(
        "%(before)d %% of keystrokes were not corrections before (in %(before_min)g min of typing), %(after)d %% after"
        " (in %(after_min)g min)"
    ),
}
EFFECT_VERDICTS = {
    "right_answers": {
        "better": gettext_lazy("more right answers after"),
        "worse": gettext_lazy("fewer right answers after"),
    },
    "working": {
        "better": gettext_lazy("more time working after"),
        "worse": gettext_lazy("less time working after"),
    },
    "uncorrected_typing": {
        "better": gettext_lazy("fewer corrections after"),
        "worse": gettext_lazy("more corrections after"),
    },
}


@register.filter
def verdict(effect: Effect) -> str:
    """Return the effect's verdict, worded for its measure."""
    if effect.verdict == "insufficient_data" or effect.before is None or effect.after is None:
        return _("too little data to say")
    found = EFFECT_VERDICTS.get(effect.measure, {}).get(effect.verdict)
    return str(found) if found else _("no clear change")


@register.filter
def in_words(effect: Effect) -> str:
    """Return the effect's verdict and figures, worded so as not to claim that the help caused them."""
    verdict_text = verdict(effect)
    if effect.verdict == "insufficient_data" or effect.before is None or effect.after is None:
        return verdict_text
    template = str(EFFECT_FACTS.get(effect.measure, EFFECT_FACTS["right_answers"]))
    facts = template % {
        "before": round(100 * effect.before),
        "before_n": effect.before_n,
        "after": round(100 * effect.after),
        "after_n": effect.after_n,
        "before_min": effect.before_n * BIN_S / 60,
        "after_min": effect.after_n * BIN_S / 60,
    }
    return f"{verdict_text}: {facts}"


@register.filter
def beside_unhelped(effect: Effect) -> str:
    """Compare the effect with similar moments in which nobody helped. Return "" if there is no verdict."""
    if effect.verdict == "insufficient_data":
        return ""
    if effect.unhelped_before is None or effect.unhelped_after is None:
        return _("Too few moments without help to compare with.")
    facts = {
        "n": effect.unhelped_episodes,
        "before": round(100 * effect.unhelped_before),
        "after": round(100 * effect.unhelped_after),
    }
    templates = {
        "more_than_without_help": _(
            "A better change than in %(n)d similar moments without help (%(before)d %% before, %(after)d %% after)."
        ),
        "less_than_without_help": _(
            "A worse change than in %(n)d similar moments without help (%(before)d %% before, %(after)d %% after)."
        ),
        "like_without_help": _(
            "Not clearly different from %(n)d similar moments without help (%(before)d %% before, %(after)d %% after)."
        ),
    }
    template = templates.get(
        effect.compared, _("Too little data to compare with %(n)d similar moments without help.")
    )
    return template % facts


@register.filter
def share(value: float | None) -> str:
    """Format a share as a whole percentage, and None as a dash."""
    return "–" if value is None else _("%(n)d %%") % {"n": round(100 * value)}


@register.simple_tag
def interval(low: float | None, high: float | None) -> str:
    """Format an interval of shares in whole percentages."""
    return (
        "–"
        if low is None or high is None
        else _("%(low)d–%(high)d %%")
        % {
            "low": round(100 * low),
            "high": round(100 * high),
        }
    )


@register.filter
def family_words(name: str) -> str:
    """Return the display name of a signal family."""
    return words.family(name)


@register.filter
def measure_words(name: str) -> str:
    """Return the display name of an effect's measure."""
    return words.measure(name)


@register.filter
def kind_words(name: str) -> str:
    """Return the display name of a kind of help."""
    return words.help_kind(name)


@register.simple_tag
def rating_boxes(rating: int) -> SafeString:
    """Render five boxes, `rating` of them filled. Screen readers skip them and read the number beside them."""
    boxes = format_html_join(
        "",
        '<rect class="{}" x="{}" y="1" width="12" height="12" rx="2"/>',
        (("r-on" if place < rating else "r-off", 1 + 16 * place) for place in range(5)),
    )
    return format_html('<svg viewBox="0 0 80 14" aria-hidden="true">{}</svg>', boxes)
