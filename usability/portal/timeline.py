"""The timeline on a student's page, as a chart and as an equivalent table."""

from dataclasses import dataclass
from datetime import datetime, timedelta

from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from usability.portal import charts, words
from usability.querysets import EVENT_SEVERITY_RANK
from usability.selectors.shapes import Bucket, Episode, StudentPage
from usability.selectors.signals import all_reasons


@dataclass(frozen=True, slots=True)
class Span:
    """How far back the page looks."""

    key: str
    words: str
    length: timedelta


SPANS = (
    Span("hour", gettext_lazy("Last hour"), timedelta(hours=1)),
    Span("day", gettext_lazy("Last day"), timedelta(days=1)),
    Span("week", gettext_lazy("Last week"), timedelta(days=7)),
)


def span_of(key: str) -> Span:
    """Return the span with that key, or the shortest if the key is unknown."""
    return next((span for span in SPANS if span.key == key), SPANS[0])


@dataclass(frozen=True, slots=True)
class Bar:
    """A positioned element of the chart: an episode, a pause, a bar of answers, an intervention or a rating."""

    x: float
    width: float
    y: float = 0.0
    height: float = 0.0
    kind: str = ""
    words: str = ""


@dataclass(frozen=True, slots=True)
class Chart:
    """The elements of the timeline, in SVG units.

    From the top, its rows are help requests, other episodes, answers, hints, corrections, help and ratings.
    """

    title: str
    axis: charts.Axis
    episodes: tuple[Bar, ...]
    right: tuple[Bar, ...]
    wrong: tuple[Bar, ...]
    hints: tuple[float, ...]
    pauses: tuple[Bar, ...]
    corrections: str
    helps: tuple[Bar, ...]
    ratings: tuple[Bar, ...]
    now_x: float


REQUESTS_TOP, EPISODES_TOP, EPISODE_HEIGHT = 6.0, 37.0, 20.0
ANSWERS_MIDDLE, ANSWERS_HALF = 86.0, 18.0
CORRECTIONS_FLOOR, CORRECTIONS_HEIGHT = 208.0, 56.0
HALF_A_RATING = 24.0  # half the width of a rating's label, which is centred on its time


def chart_of(page: StudentPage) -> Chart:
    """Lay out the page's data on a chart of 800 by 306 units."""
    axis = charts.axis(page.since, page.until)
    step = timedelta(seconds=page.bucket_s)
    max_count = max((max(bucket.right, _wrong_count(bucket)) for bucket in page.buckets), default=0)
    return Chart(
        title=page.pupil.name,
        axis=axis,
        episodes=tuple(
            _episode_bar(axis, episode, page.until)
            # The most serious come last, so that no other bar covers them.
            for episode in sorted(page.episodes, key=lambda one: EVENT_SEVERITY_RANK[one.severity])
            if _overlaps(page, episode)
        ),
        right=tuple(
            _answer_bar(axis, bucket, step, bucket.right, max_count, up=True)
            for bucket in page.buckets
            if bucket.right
        ),
        wrong=tuple(
            _answer_bar(axis, bucket, step, _wrong_count(bucket), max_count, up=False)
            for bucket in page.buckets
            if _wrong_count(bucket)
        ),
        hints=tuple(axis.x(bucket.at + step / 2) for bucket in page.buckets if bucket.hints),
        pauses=tuple(_pause_bar(axis, bucket, step) for bucket in page.buckets if bucket.hesitation_s > 0),
        corrections=_corrections_path(axis, page.buckets, step),
        helps=tuple(
            Bar(axis.x(intervention.at), 0.0, words=intervention.kind)
            for intervention in page.interventions
            if page.since <= intervention.at <= page.until
        ),
        ratings=tuple(
            Bar(_clamp_rating_x(axis.x(rating.at)), 0.0, words=_("%(n)d of 5") % {"n": rating.rating})
            for rating in page.ratings
            if page.since <= rating.at <= page.until
        ),
        now_x=axis.x(page.until),
    )


def _clamp_rating_x(x: float) -> float:
    """Clamp a rating's x so that its label is not cut off at the edge."""
    return min(max(x, charts.TIMELINE_LEFT + HALF_A_RATING), charts.TIMELINE_WIDTH - HALF_A_RATING)


def _wrong_count(bucket: Bucket) -> int:
    """Count wrong answers plus errors, as the activity strip does: some apps report only errors."""
    return bucket.attempts - bucket.right + round(bucket.errors)


def _overlaps(page: StudentPage, episode: Episode) -> bool:
    return episode.started_at <= page.until and (episode.ended_at or page.until) >= page.since


def _episode_bar(axis: charts.Axis, episode: Episode, now: datetime) -> Bar:
    left, right = axis.x(episode.started_at), axis.x(episode.ended_at or now)
    if episode.event_type == "help":
        y, kind = REQUESTS_TOP, "c-asked"
    else:
        y, kind = EPISODES_TOP, "c-ep" if episode.severity in {"high", "critical"} else "c-ep-med"
    return Bar(left, max(3.0, round(right - left, 1)), y, EPISODE_HEIGHT, kind, episode.reason)


def _answer_bar(
    axis: charts.Axis, bucket: Bucket, step: timedelta, count: int, max_count: int, *, up: bool
) -> Bar:
    left, right = axis.x(bucket.at), axis.x(bucket.at + step)
    height = round(ANSWERS_HALF * count / max_count, 1)
    width = max(2.0, round(right - left - 1, 1))
    return Bar(left, width, y=ANSWERS_MIDDLE - height if up else ANSWERS_MIDDLE, height=height)


def _pause_bar(axis: charts.Axis, bucket: Bucket, step: timedelta) -> Bar:
    end = axis.x(bucket.at + step)
    shown_s = min(bucket.hesitation_s, (axis.end - axis.start).total_seconds())  # unbounded input
    start = axis.x(bucket.at + step - timedelta(seconds=shown_s))
    return Bar(start, max(2.0, round(end - start, 1)))


def _corrections_path(axis: charts.Axis, buckets: tuple[Bucket, ...], step: timedelta) -> str:
    """Return an SVG path for the share of corrections, with gaps where nothing was typed."""
    shares = {bucket.at: bucket.correction_share for bucket in buckets if bucket.correction_share is not None}
    path: list[str] = []
    for at, share in shares.items():
        y = round(CORRECTIONS_FLOOR - CORRECTIONS_HEIGHT * min(1.0, share), 1)
        path.append(f"{'L' if at - step in shares else 'M'}{axis.x(at + step / 2)} {y}")
        if at - step not in shares and at + step not in shares:
            path.append("m-3 0h6")  # a single point would be invisible, so draw a short dash
    return "".join(path)


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the timeline's table."""

    at: datetime
    until: datetime | None
    what: str
    detail: str
    severity: str = ""


def rows_of(page: StudentPage) -> tuple[Row, ...]:
    """Return the chart's data as table rows, newest first."""
    step = timedelta(seconds=page.bucket_s)
    rows = [
        Row(
            episode.started_at,
            episode.ended_at or page.until,
            _("Signal"),
            all_reasons(episode.reason, episode.details),
            "" if episode.event_type == "help" else episode.severity,  # as on its card
        )
        for episode in page.episodes
        if _overlaps(page, episode)
    ]
    rows += [
        Row(bucket.at, bucket.at + step, _("Work"), _describe_work(bucket))
        for bucket in page.buckets
        if _describe_work(bucket)
    ]
    rows += [
        Row(
            intervention.at,
            None,
            _("Help given"),
            f"{words.help_kind(intervention.kind)}, {words.isolated(intervention.by)}"
            + (f": {words.isolated(intervention.note)}" if intervention.note else ""),
        )
        for intervention in page.interventions
        if page.since <= intervention.at <= page.until
    ]
    rows += [
        Row(rating.at, None, _("Rating"), _("%(n)d of 5") % {"n": rating.rating})
        for rating in page.ratings
        if page.since <= rating.at <= page.until
    ]
    return tuple(sorted(rows, key=lambda row: row.at, reverse=True))


def _describe_work(bucket: Bucket) -> str:
    """Describe a bucket in words. Return "" if there is nothing to say."""
    parts = []
    if bucket.attempts:
        parts.append(
            _("%(right)d right, %(wrong)d wrong")
            % {"right": bucket.right, "wrong": bucket.attempts - bucket.right}
        )
    if errors := round(bucket.errors):
        parts.append(ngettext("%(n)d error", "%(n)d errors", errors) % {"n": errors})
    if bucket.hints:
        parts.append(ngettext("%(n)d hint", "%(n)d hints", bucket.hints) % {"n": bucket.hints})
    if bucket.hesitation_s:
        parts.append(_("paused %(n)d s") % {"n": round(bucket.hesitation_s)})
    if bucket.correction_share is not None and bucket.keypresses + bucket.backspaces >= 10:
        parts.append(_("%(n)d %% corrections") % {"n": round(100 * bucket.correction_share)})
    elif not bucket.keypresses and (deleted := round(bucket.backspaces)):
        parts.append(ngettext("%(n)d correction", "%(n)d corrections", deleted) % {"n": deleted})
    if bucket.late:
        parts.append(_("%(n)d arrived late") % {"n": bucket.late})
    return ", ".join(parts)
