"""The charts of the trends page: their geometry, and the finding that serves as each chart's title.

Positions are in SVG units, or in per cent for charts that stretch to any width. This module chooses no
colours and runs no queries.
"""

import datetime as dt
from dataclasses import dataclass

from django.utils import timezone
from django.utils.formats import date_format
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from usability.portal import words
from usability.proportions import Share, gap, pooled
from usability.selectors.shapes import Effect
from usability.selectors.trends import DAY, WEEK, Ratings, SignalFamily, Trends, Week

LEFT, RIGHT, TOP, FLOOR = 44.0, 600.0, 24.0, 200.0
SPANS_MIN = 4  # a trend needs two days or weeks in each half


@dataclass(frozen=True, slots=True)
class Period:
    """How far back the page looks, and whether it groups by day or by week."""

    key: str
    words: str
    length: dt.timedelta
    step: str

    def since(self, now: dt.datetime) -> dt.datetime:
        """Return the local midnight at which the period's first day or week starts. A partial one would mislead."""
        first = timezone.localdate(now) - self.length
        monday = first - dt.timedelta(days=first.weekday())
        return timezone.make_aware(dt.datetime.combine(monday if self.step == WEEK else first, dt.time()))


PERIODS = (
    Period("days", gettext_lazy("2 weeks, by day"), dt.timedelta(days=13), DAY),
    Period("weeks", gettext_lazy("8 weeks"), dt.timedelta(weeks=7), WEEK),
    Period("year", gettext_lazy("School year"), dt.timedelta(weeks=43), WEEK),
)


def period_of(key: str) -> Period:
    """Return the period with that key, or eight weeks if the key is unknown."""
    return next((period for period in PERIODS if period.key == key), PERIODS[1])


@dataclass(frozen=True, slots=True)
class Dot:
    """One share with its interval on the chart."""

    x: float
    y: float
    low_y: float
    high_y: float
    words: str


@dataclass(frozen=True, slots=True)
class Tick:
    """A grid line with its label."""

    at: float
    words: str


@dataclass(frozen=True, slots=True)
class ShareChart:
    """The share of students with a signal, by day or week. `lines` have gaps where nobody worked.

    The current day or week is a detached dot, because it is incomplete and its share may still rise.
    """

    finding: str
    caution: str
    dots: tuple[Dot, ...]
    lines: tuple[str, ...]
    rows: tuple[Tick, ...]
    columns: tuple[Tick, ...]
    ends_incomplete: bool


def share_chart(trends: Trends) -> ShareChart:
    """Lay out the chart of `trends.spans`."""
    top_share = max((span.high or 0.0 for span in trends.spans), default=0.0)
    # Choose a maximum for the y axis whose quarters are round numbers.
    top = next(step for step in (0.2, 0.4, 0.6, 0.8, 1.0) if step >= min(1.0, top_share) - 1e-9)
    count = max(1, len(trends.spans) - 1)
    places = [round(LEFT + 26 + (RIGHT - LEFT - 52) * index / count, 1) for index in range(len(trends.spans))]

    def y(value: float) -> float:
        return round(FLOOR - (FLOOR - TOP) * min(1.0, value / top), 1)

    dots = []
    lines: list[str] = []
    line: list[tuple[float, float]] = []
    running, finished = (None, trends.spans) if trends.is_archived else (trends.spans[-1], trends.spans[:-1])
    for x, span in zip(places, trends.spans, strict=True):
        if span.share is None or span.low is None or span.high is None:
            lines, line = ([*lines, _path(line)] if len(line) > 1 else lines), []
            continue
        label = _("%(n)d %% so far") if span is running else _("%(n)d %%")
        dots.append(Dot(x, y(span.share), y(span.low), y(span.high), label % {"n": round(100 * span.share)}))
        if span is not running:
            line.append((x, y(span.share)))
    lines = [*lines, _path(line)] if len(line) > 1 else lines
    finding, caution = _share_finding([span for span in finished if span.share is not None], trends.step)
    every = max(1, -(-len(trends.spans) // 9))
    return ShareChart(
        finding=finding,
        caution=caution,
        dots=tuple(dots),
        lines=tuple(lines),
        rows=tuple(Tick(y(top * part / 4), f"{round(100 * top * part / 4)} %") for part in range(5)),
        columns=tuple(
            Tick(x, _day_label(span.starts_on))
            for index, (x, span) in enumerate(zip(places, trends.spans, strict=True))
            if (len(trends.spans) - 1 - index) % every == 0
        ),
        ends_incomplete=running is not None and running.share is not None,
    )


def _path(points: list[tuple[float, float]]) -> str:
    return "M" + "L".join(f"{x} {y}" for x, y in points)


def _day_label(day: dt.date) -> str:
    return date_format(day, "j M")


def _share_finding(spans: list[Week], step: str) -> tuple[str, str]:
    """Return a title that claims no more than the intervals support, and a sentence that justifies it."""
    if len(spans) < SPANS_MIN:
        return _("Too little data for a trend"), (
            _("A trend needs at least four full days of work in the app.")
            if step == "day"
            else _("A trend needs at least four full weeks of work in the app.")
        )
    # Compare the two halves, not the first span with the last. Lessons vary, and it takes several to estimate
    # by how much.
    halves = spans[: len(spans) // 2], spans[-(len(spans) // 2) :]
    first, last = (
        pooled([Share(span.with_signal, span.pupils) for span in half], groups=2) for half in halves
    )
    change = gap(first, last)
    facts = {
        "first": round(100 * (first.value or 0)),
        "last": round(100 * (last.value or 0)),
        "when": _range_label(halves[0], step),
        "then": _range_label(halves[1], step),
    }
    if change is None or change.low <= 0 <= change.high:
        return (
            _("No clear change in how many pupils had a signal"),
            _("From %(first)d %% (%(when)s) to %(last)d %% (%(then)s): the difference may be chance.")
            % facts,
        )
    return (
        _("Fewer pupils had a signal than at first")
        if change.value < 0
        else _("More pupils had a signal than at first"),
        _("From %(first)d %% (%(when)s) to %(last)d %% (%(then)s): the difference is unlikely to be chance.")
        % facts,
    )


def _range_label(spans: list[Week], step: str) -> str:
    last_day = spans[-1].starts_on + dt.timedelta(days=6 if step == WEEK else 0)
    return f"{_day_label(spans[0].starts_on)} – {_day_label(last_day)}"


# ---------------------------------------------------------------- before and after help


@dataclass(frozen=True, slots=True)
class Pair:
    """One kind of help on the chart. `before` and `after` are each (value, low, high) in per cent."""

    label: str
    count: str
    before: tuple[float, float, float]
    after: tuple[float, float, float]


@dataclass(frozen=True, slots=True)
class HelpChart:
    """The chart for one measure: a pair per kind of help, and one for similar unhelped moments if any."""

    finding: str
    title: str
    pairs: tuple[Pair, ...]
    unhelped: Pair | None


MEASURE_TITLES = {
    "right_answers": gettext_lazy("Share of right answers in the 10 minutes before and after"),
    "working": gettext_lazy("Share of time spent working in the 10 minutes before and after"),
    "uncorrected_typing": gettext_lazy(
        "Share of typing without corrections in the 10 minutes before and after"
    ),
}
# The possible titles for each measure, in this order: every kind of help beat no help; one kind did; the
# measure fell after one kind; it rose, but not clearly more than without help; no clear change.
FINDINGS = {
    "right_answers": (
        gettext_lazy("Right answers rose more with help than without"),
        gettext_lazy("Right answers rose more after “%(kind)s” than without help"),
        gettext_lazy("Right answers fell after “%(kind)s”"),
        gettext_lazy("Right answers rose after help, but not clearly more than without"),
        gettext_lazy("Right answers rose after help; too few unhelped moments to compare"),
        gettext_lazy("No clear change in right answers after help"),
    ),
    "working": (
        gettext_lazy("Working time rose more with help than without"),
        gettext_lazy("Working time rose more after “%(kind)s” than without help"),
        gettext_lazy("Working time fell after “%(kind)s”"),
        gettext_lazy("Working time rose after help, but not clearly more than without"),
        gettext_lazy("Working time rose after help; too few unhelped moments to compare"),
        gettext_lazy("No clear change in working time after help"),
    ),
    "uncorrected_typing": (
        gettext_lazy("Corrections fell more with help than without"),
        gettext_lazy("Corrections fell more after “%(kind)s” than without help"),
        gettext_lazy("Corrections rose after “%(kind)s”"),
        gettext_lazy("Corrections fell after help, but not clearly more than without"),
        gettext_lazy("Corrections fell after help; too few unhelped moments to compare"),
        gettext_lazy("No clear change in corrections after help"),
    ),
}


def help_charts(trends: Trends) -> tuple[HelpChart, ...]:
    """Return a chart for each measure that has enough interventions to show."""
    charts = []
    for measure, title in MEASURE_TITLES.items():
        kinds = [
            kind
            for kind in trends.help_kinds
            if kind.effect.measure == measure and _has_both_sides(kind.effect)
        ]
        if not kinds:
            continue
        pairs = tuple(
            Pair(
                words.help_kind(kind.kind),
                _("%(n)d times") % {"n": kind.times},
                _points(kind.effect.before, kind.effect.before_low, kind.effect.before_high),
                _points(kind.effect.after, kind.effect.after_low, kind.effect.after_high),
            )
            for kind in kinds
        )
        unhelped = (
            Pair(
                _("No help (similar moments)"),
                _("%(n)d times") % {"n": other.episodes},
                _points_of(other.before),
                _points_of(other.after),
            )
            for other in trends.unhelped
            if other.measure == measure
        )
        finding = _help_finding(measure, [(words.help_kind(kind.kind), kind.effect) for kind in kinds])
        charts.append(HelpChart(finding, str(title), pairs, next(unhelped, None)))
    return tuple(charts)


def _has_both_sides(effect: Effect) -> bool:
    return effect.before is not None and effect.after is not None


def _percent(share: float) -> float:
    return round(100 * share, 1)


def _points(value: float | None, low: float | None, high: float | None) -> tuple[float, float, float]:
    return _percent(value or 0.0), _percent(low or 0.0), _percent(1.0 if high is None else high)


def _points_of(share: Share) -> tuple[float, float, float]:
    low, high = share.interval() or (0.0, 1.0)
    return _points(share.value, low, high)


def _help_finding(measure: str, kinds: list[tuple[str, Effect]]) -> str:
    """Return a title that claims no more than the intervals and the comparison with no help support."""
    of_all, of_one, went_down, went_up, not_compared, unclear = FINDINGS[measure]
    better = [(label, effect) for label, effect in kinds if effect.verdict == "better"]
    more = [label for label, effect in better if effect.compared == "more_than_without_help"]
    if more and len(more) == len(kinds) > 1:
        return str(of_all)
    if more:
        return str(of_one) % {"kind": more[0]}
    if worse := [label for label, effect in kinds if effect.verdict == "worse"]:
        return str(went_down) % {"kind": worse[0]}
    if not better:
        return str(unclear)
    is_compared = any(effect.compared != "insufficient_data" for _label, effect in better)
    return str(went_up if is_compared else not_compared)


# ---------------------------------------------------------------- kinds of signals, ratings


@dataclass(frozen=True, slots=True)
class Bar:
    """A horizontal bar with its label and value. `width` is a percentage of the longest bar."""

    label: str
    value: str
    width: float


def _bars(rows: list[tuple[str, float, str]]) -> tuple[Bar, ...]:
    longest = max((value for _label, value, _text in rows), default=0.0)
    return tuple(
        Bar(label, text, _percent(value / longest) if longest else 0.0) for label, value, text in rows
    )


def family_bars(families: tuple[SignalFamily, ...]) -> tuple[Bar, ...]:
    """Return a bar per signal family, showing the minutes spent with such a signal."""
    return _bars(
        [
            (words.family(family.family), family.minutes, _("%(n)d min") % {"n": round(family.minutes)})
            for family in families
        ]
    )


def rating_bars(ratings: Ratings) -> tuple[Bar, ...]:
    """Return a bar per rating, from 5 down to 1, showing how often it was given."""
    return _bars(
        [
            (_("%(n)d of 5") % {"n": stars}, float(ratings.counts[stars - 1]), str(ratings.counts[stars - 1]))
            for stars in range(5, 0, -1)
        ]
    )


def charts_of(trends: Trends) -> dict[str, object]:
    """Return all charts of the page as template context."""
    return {
        "shares": share_chart(trends),
        "help_charts": help_charts(trends),
        "families": family_bars(trends.families),
        "ratings": [(ratings, rating_bars(ratings)) for ratings in trends.ratings],
    }
