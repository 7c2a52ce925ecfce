"""The geometry of the portal's charts, and their text descriptions."""

from __future__ import annotations

import datetime as dt
from dataclasses import replace
from uuid import uuid4

import pytest
from django.template import Context, Template
from django.template.loader import render_to_string
from django.utils import timezone

from usability.portal import charts, timeline, trend_charts
from usability.proportions import Share
from usability.selectors.shapes import Effect, Mark, Strip
from usability.selectors.trends import HelpKind, Trends, Week

NOON = dt.datetime(2026, 11, 24, 12, 0, tzinfo=dt.UTC)


def strip(*marks: Mark, usual: tuple[float, float] | None = None) -> Strip:
    low, high = usual or (None, None)
    return Strip(ends_at=NOON, length_s=600, marks=marks, usual_low=low, usual_high=high)


def test_the_end_of_a_strip_is_on_the_right_and_ten_minutes_ago_on_the_left():
    placed = charts.placed_on_strip(strip(Mark("right", 0), Mark("wrong", 600)))

    assert [(one.kind, one.x) for one in placed] == [("right", 268.0), ("wrong", 4.0)]


def test_answers_of_one_moment_stand_side_by_side_in_their_order():
    placed = charts.placed_on_strip(strip(Mark("right", 0), Mark("wrong", 0), Mark("wrong", 0)))

    assert [(one.kind, one.x) for one in placed] == [("right", 260.0), ("wrong", 264.0), ("wrong", 268.0)]


def test_what_is_older_than_the_strip_is_left_out():
    assert charts.placed_on_strip(strip(Mark("wrong", 601))) == ()


def test_a_pause_ends_where_it_ended_and_never_begins_before_the_strip():
    (inside,) = charts.placed_on_strip(strip(Mark("pause", 60, 120)))
    (over,) = charts.placed_on_strip(strip(Mark("pause", 540, 300)))

    assert inside.x + inside.width == pytest.approx(268 - 60 * 0.44, abs=0.2)
    assert inside.width == pytest.approx(120 * 0.44, abs=0.2)
    assert over.x == 4.0


def test_corrections_above_the_usual_are_drawn_beside_answers_and_usual_ones_are_not():
    usual = strip(Mark("right", 10), Mark("corrections", 30, 0.1), usual=(0.05, 0.2))
    above = strip(Mark("right", 10), Mark("corrections", 30, 0.5), usual=(0.05, 0.2))

    assert [one.kind for one in charts.placed_on_strip(usual)] == ["right"]
    assert [one.kind for one in charts.placed_on_strip(above)] == ["right", "over"]


def test_a_bar_of_corrections_covers_no_answer():
    both = strip(Mark("right", 12), Mark("corrections", 10, 0.5), usual=(0.05, 0.2))

    drawn = render_to_string("portal/_strip.html", {"strip": both})

    assert drawn.index("c-over") < drawn.index("c-right")


def test_the_band_of_the_usual_is_drawn_where_it_is_known():
    top, height = charts.band_on_strip(strip(usual=(0.1, 0.2)))

    assert (top, height) == (19.0, 6.0)
    assert charts.band_on_strip(strip()) is None


def test_a_band_above_the_strip_has_no_height_below_zero():
    assert charts.band_on_strip(strip(usual=(0.6, 0.8))) == (1.0, 0.0)


@pytest.mark.parametrize(("hours", "step"), [(1, 10), (24, 240), (24 * 7, 1440)])
def test_an_axis_has_at_most_ten_round_ticks(hours, step):
    axis = charts.axis(NOON - dt.timedelta(hours=hours, minutes=7), NOON)

    assert 2 <= len(axis.ticks) <= 10
    assert all(moment.timestamp() % (step * 60) == 0 for _, moment in axis.ticks)
    assert [x for x, _ in axis.ticks] == sorted(x for x, _ in axis.ticks)


@pytest.mark.parametrize(
    ("zone", "days", "ticks"),
    [
        ("Pacific/Auckland", 1, ["24 04:00", "24 08:00", "24 12:00", "24 16:00"]),
        ("Asia/Kolkata", 7, ["18 00:00", "19 00:00", "20 00:00", "21 00:00"]),
        ("Europe/Berlin", 7, ["18 00:00", "19 00:00", "20 00:00", "21 00:00"]),
    ],
)
def test_an_axis_is_marked_by_the_clock_of_the_school(zone, days, ticks):
    with timezone.override(zone):
        axis = charts.axis(NOON - dt.timedelta(days=days), NOON)

    assert [f"{moment:%d %H:%M}" for _, moment in axis.ticks][:4] == ticks


def test_days_begin_at_midnight_also_after_the_clocks_have_changed():
    with timezone.override("Europe/Berlin"):
        axis = charts.axis(dt.datetime(2026, 10, 23, tzinfo=dt.UTC), dt.datetime(2026, 10, 28, tzinfo=dt.UTC))

    assert [f"{moment:%d %H:%M %z}" for _, moment in axis.ticks][1:3] == ["25 00:00 +0200", "26 00:00 +0100"]


@pytest.mark.parametrize(
    ("end", "ticks"),
    [
        ("2026-03-29T01:25Z", ["01:30", "01:40", "01:50", "03:00", "03:10", "03:20"]),
        ("2026-10-25T01:25Z", ["02:30", "02:40", "02:50", "02:00", "02:10", "02:20"]),
    ],
)
def test_the_hour_in_which_the_clocks_change_is_marked_as_they_showed_it(end, ticks):
    until = dt.datetime.fromisoformat(end)
    with timezone.override("Europe/Berlin"):
        axis = charts.axis(until - dt.timedelta(hours=1), until)

    assert [f"{moment:%H:%M}" for _, moment in axis.ticks] == ticks


def test_a_tick_at_the_edge_whose_words_would_be_cut_off_is_left_out():
    axis = charts.axis(NOON - dt.timedelta(minutes=61), NOON)

    assert [f"{moment:%H:%M}" for _, moment in axis.ticks][:2] == ["11:10", "11:20"]


def test_a_moment_outside_an_axis_stays_on_its_edge():
    axis = charts.axis(NOON - dt.timedelta(hours=1), NOON)

    assert axis.x(NOON - dt.timedelta(days=1)) == charts.TIMELINE_LEFT
    assert axis.x(NOON + dt.timedelta(days=1)) == charts.TIMELINE_RIGHT


def test_the_scale_of_the_shares_has_round_numbers():
    chart = trend_charts.share_chart(trends(5, 5))

    assert [row.words for row in chart.rows] == ["0 %", "15 %", "30 %", "45 %", "60 %"]


def test_an_unknown_span_is_the_shortest():
    assert timeline.span_of("century").key == "hour"


def trends(*with_signal: int) -> Trends:
    """Weeks of a class of twenty, the last of which has only begun."""
    monday = dt.date(2026, 11, 23)
    spans = []
    for back, n in enumerate(reversed(with_signal)):
        low, high = Share(n, 20).interval() or (0.0, 1.0)
        starts_on = monday - dt.timedelta(weeks=back)
        spans.append(Week(starts_on, 20, n, n / 20, low, high, 0, 0, None, 0, None))
    nothing = {"help_kinds": (), "help_times": 0, "unhelped": (), "families": (), "ratings": ()}
    return Trends(uuid4(), "7B", NOON, NOON, "week", 20, 0.0, tuple(reversed(spans)), **nothing)


def test_a_week_that_has_only_begun_is_no_trend():
    chart = trend_charts.share_chart(trends(15, 15, 14, 16, 0))

    assert chart.finding == "No clear change in how many pupils had a signal"
    assert (
        chart.caution == "From 75 % (26 Oct – 8 Nov) to 75 % (9 Nov – 22 Nov): the difference may be chance."
    )
    assert [dot.words for dot in chart.dots] == ["75 %", "75 %", "70 %", "80 %", "0 % so far"]
    assert [line.count("L") for line in chart.lines] == [3]


@pytest.mark.parametrize(
    ("verdict", "finding"),
    [
        ("better", "After “Gave a hint” more answers were right, more so than without help"),
        ("worse", "After “Gave a hint” fewer answers were right"),
        ("unclear", "No clear change in right answers after help"),
    ],
)
def test_a_title_says_more_were_right_only_where_they_were(verdict, finding):
    effect = Effect(verdict, 0.5, 50, 0.4, 0.6, 0.6, 50, 0.5, 0.7, 600, compared="more_than_without_help")

    (chart,) = trend_charts.help_charts(replace(trends(1), help_kinds=(HelpKind("hinted", 12, effect),)))

    assert chart.finding == finding


def test_weeks_that_are_over_are_compared():
    chart = trend_charts.share_chart(trends(15, 14, 3, 2, 15))

    assert chart.finding == "Fewer pupils had a signal than at first"


def test_three_weeks_do_not_show_how_much_weeks_differ():
    assert trend_charts.share_chart(trends(15, 14, 2, 0)).finding == "Too little data for a trend"


def test_one_hard_week_at_the_end_is_no_trend():
    chart = trend_charts.share_chart(trends(5, 7, 6, 5, 4, 14, 0))

    assert chart.finding == "No clear change in how many pupils had a signal"


def test_a_change_too_small_for_two_weeks_shows_over_many():
    chart = trend_charts.share_chart(trends(*[10] * 6, *[6] * 6, 0))

    assert chart.finding == "Fewer pupils had a signal than at first"
    assert chart.caution.startswith("From 50 % (31 Aug – 11 Oct) to 30 % (12 Oct – 22 Nov)")


@pytest.mark.parametrize(
    ("period", "begins"), [("days", "2026-11-12T00:00:00+13:00"), ("weeks", "2026-10-05T00:00:00+13:00")]
)
def test_a_period_begins_with_a_whole_day_or_week_of_the_school(period, begins):
    with timezone.override("Pacific/Auckland"):
        assert trend_charts.period_of(period).since(NOON).isoformat() == begins


def test_two_weeks_are_fourteen_days_also_when_the_clocks_have_changed():
    with timezone.override("Europe/Berlin"):
        since = trend_charts.period_of("days").since(dt.datetime.fromisoformat("2026-10-27T22:30Z"))

    assert since.date() == dt.date(2026, 10, 14)


def rendered(template: str, **values: object) -> str:
    return Template("{% load gaia %}" + template).render(Context(values))


@pytest.mark.parametrize(
    ("seconds", "said"),
    [(None, "–"), (40, "40 s"), (60, "1 min"), (3599, "59 min"), (7500, "2 h 5 min"), (-3, "0 s")],
)
def test_a_duration_is_said_as_a_teacher_reads_it(seconds, said):
    assert rendered("{{ span|minutes }}", span=seconds) == said


@pytest.mark.parametrize(
    ("place", "corner"),
    [("A1", "(-1, -1)"), ("C2", "(9, 4)"), ("F5", "(24, 19)"), ("", "None"), ("G1", "None"), ("A6", "None")],
)
def test_a_seat_has_its_place_on_the_locator_if_that_is_large_enough(place, corner):
    assert rendered("{% seat_corner place as corner %}{{ corner }}", place=place) == corner


def effect(verdict: str, before: float | None = 0.4, after: float | None = 0.8) -> Effect:
    return Effect(verdict, before, 10, 0.2, 0.6, after, 5, 0.5, 0.9, 600)


def test_what_came_after_help_is_said_with_its_counts():
    said = rendered("{{ effect|in_words }}", effect=effect("better"))

    assert said == "more right after: 40 % right before (10 answers), 80 % after (5)"


def test_too_little_data_says_so():
    assert (
        rendered("{{ effect|in_words }}", effect=effect("unclear", before=None)) == "too little data to say"
    )
    assert rendered("{{ effect|in_words }}", effect=effect("insufficient_data")) == "too little data to say"
