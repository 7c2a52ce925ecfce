"""The geometry of the portal's charts, and their text descriptions."""

import dataclasses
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


def test_strip_runs_from_ten_minutes_ago_on_the_left_to_now_on_the_right():
    placed = charts.placed_on_strip(strip(Mark("right", 0), Mark("wrong", 600)))

    assert [(one.kind, one.x) for one in placed] == [("right", 268.0), ("wrong", 4.0)]


def test_simultaneous_answers_are_drawn_side_by_side_in_order():
    placed = charts.placed_on_strip(strip(Mark("right", 0), Mark("wrong", 0), Mark("wrong", 0)))

    assert [(one.kind, one.x) for one in placed] == [("right", 260.0), ("wrong", 264.0), ("wrong", 268.0)]


def test_marks_older_than_the_strip_are_omitted():
    assert charts.placed_on_strip(strip(Mark("wrong", 601))) == ()


def test_pause_mark_ends_at_its_time_and_is_clipped_to_the_strip():
    (inside,) = charts.placed_on_strip(strip(Mark("pause", 60, 120)))
    (over,) = charts.placed_on_strip(strip(Mark("pause", 540, 300)))

    assert inside.x + inside.width == pytest.approx(268 - 60 * 0.44, abs=0.2)
    assert inside.width == pytest.approx(120 * 0.44, abs=0.2)
    assert over.x == 4.0


def test_only_corrections_above_the_usual_range_are_drawn_beside_answers():
    usual = strip(Mark("right", 10), Mark("corrections", 30, 0.1), usual=(0.05, 0.2))
    above = strip(Mark("right", 10), Mark("corrections", 30, 0.5), usual=(0.05, 0.2))

    assert [one.kind for one in charts.placed_on_strip(usual)] == ["right"]
    assert [one.kind for one in charts.placed_on_strip(above)] == ["right", "over"]


def test_corrections_bar_is_drawn_behind_the_answers():
    both = strip(Mark("right", 12), Mark("corrections", 10, 0.5), usual=(0.05, 0.2))

    drawn = render_to_string("portal/_strip.html", {"strip": both})

    assert drawn.index("c-over") < drawn.index("c-right")


def test_usual_range_band_is_drawn_only_when_known():
    top, height = charts.band_on_strip(strip(usual=(0.1, 0.2)))

    assert (top, height) == (19.0, 6.0)
    assert charts.band_on_strip(strip()) is None


def test_band_above_the_strip_has_zero_height():
    assert charts.band_on_strip(strip(usual=(0.6, 0.8))) == (1.0, 0.0)


@pytest.mark.parametrize(("hours", "step"), [(1, 10), (24, 240), (24 * 7, 1440)])
def test_axis_has_at_most_ten_round_ticks(hours, step):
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
def test_axis_ticks_follow_the_school_time_zone(zone, days, ticks):
    with timezone.override(zone):
        axis = charts.axis(NOON - dt.timedelta(days=days), NOON)

    assert [f"{moment:%d %H:%M}" for _, moment in axis.ticks][:4] == ticks


def test_day_ticks_stay_at_midnight_across_a_dst_change():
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
def test_ticks_during_a_dst_change_show_wall_clock_times(end, ticks):
    until = dt.datetime.fromisoformat(end)
    with timezone.override("Europe/Berlin"):
        axis = charts.axis(until - dt.timedelta(hours=1), until)

    assert [f"{moment:%H:%M}" for _, moment in axis.ticks] == ticks


def test_edge_tick_is_omitted_if_its_label_would_be_clipped():
    axis = charts.axis(NOON - dt.timedelta(minutes=61), NOON)

    assert [f"{moment:%H:%M}" for _, moment in axis.ticks][:2] == ["11:10", "11:20"]


def test_time_outside_the_axis_is_clamped_to_its_edge():
    axis = charts.axis(NOON - dt.timedelta(hours=1), NOON)

    assert axis.x(NOON - dt.timedelta(days=1)) == charts.TIMELINE_LEFT
    assert axis.x(NOON + dt.timedelta(days=1)) == charts.TIMELINE_RIGHT


def test_share_chart_scale_uses_round_percentages():
    chart = trend_charts.share_chart(trends(5, 5))

    assert [row.words for row in chart.rows] == ["0 %", "15 %", "30 %", "45 %", "60 %"]


def test_unknown_timeline_span_defaults_to_an_hour():
    assert timeline.span_of("century").key == "hour"


def trends(*with_signal: int) -> Trends:
    """Return weekly trends for a class of twenty, in which the last week has only just begun."""
    monday = dt.date(2026, 11, 23)
    spans = []
    for back, n in enumerate(reversed(with_signal)):
        low, high = Share(n, 20).interval() or (0.0, 1.0)
        starts_on = monday - dt.timedelta(weeks=back)
        spans.append(Week(starts_on, 20, n, n / 20, low, high, 0, 0, None, 0, None))
    nothing = {"help_kinds": (), "help_times": 0, "unhelped": (), "families": (), "ratings": ()}
    return Trends(uuid4(), "7B", NOON, NOON, "week", 20, 0.0, tuple(reversed(spans)), **nothing)


def test_incomplete_week_is_excluded_from_the_trend():
    chart = trend_charts.share_chart(trends(15, 15, 14, 16, 0))

    assert chart.finding == "No clear change in how many pupils had a signal"
    assert (
        chart.caution == "From 75 % (26 Oct – 8 Nov) to 75 % (9 Nov – 22 Nov): the difference may be chance."
    )
    assert [dot.words for dot in chart.dots] == ["75 %", "75 %", "70 %", "80 %", "0 % so far"]
    assert [line.count("L") for line in chart.lines] == [3]
    assert chart.ends_incomplete


@pytest.mark.parametrize(
    ("verdict", "finding"),
    [
        ("better", "Right answers rose more after “Gave a hint” than without help"),
        ("worse", "Right answers fell after “Gave a hint”"),
        ("unclear", "No clear change in right answers after help"),
    ],
)
def test_help_chart_title_matches_the_effect_verdict(verdict, finding):
    effect = Effect(verdict, 0.5, 50, 0.4, 0.6, 0.6, 50, 0.5, 0.7, 600, compared="more_than_without_help")

    (chart,) = trend_charts.help_charts(replace(trends(1), help_kinds=(HelpKind("hinted", 12, effect),)))

    assert chart.finding == finding


@pytest.mark.parametrize(
    ("compared", "finding"),
    [
        ("like_without_help", "Right answers rose after help, but not clearly more than without"),
        ("insufficient_data", "Right answers rose after help; too few unhelped moments to compare"),
    ],
)
def test_help_chart_title_claims_no_comparison_that_was_not_made(compared, finding):
    effect = Effect("better", 0.5, 50, 0.4, 0.6, 0.6, 50, 0.5, 0.7, 600, compared=compared)

    (chart,) = trend_charts.help_charts(replace(trends(1), help_kinds=(HelpKind("hinted", 12, effect),)))

    assert chart.finding == finding


def test_drop_across_completed_weeks_is_reported_as_a_trend():
    chart = trend_charts.share_chart(trends(15, 14, 3, 2, 15))

    assert chart.finding == "Fewer pupils had a signal than at first"


def test_three_completed_weeks_are_too_few_for_a_trend():
    assert trend_charts.share_chart(trends(15, 14, 2, 0)).finding == "Too little data for a trend"


def test_one_outlier_week_at_the_end_is_not_a_trend():
    chart = trend_charts.share_chart(trends(5, 7, 6, 5, 4, 14, 0))

    assert chart.finding == "No clear change in how many pupils had a signal"


def test_small_change_is_reported_as_a_trend_over_many_weeks():
    chart = trend_charts.share_chart(trends(*[10] * 6, *[6] * 6, 0))

    assert chart.finding == "Fewer pupils had a signal than at first"
    assert chart.caution.startswith("From 50 % (31 Aug – 11 Oct) to 30 % (12 Oct – 22 Nov)")


@pytest.mark.parametrize(
    ("period", "begins"), [("days", "2026-11-12T00:00:00+13:00"), ("weeks", "2026-10-05T00:00:00+13:00")]
)
def test_period_starts_at_a_day_or_week_boundary_in_the_school_zone(period, begins):
    with timezone.override("Pacific/Auckland"):
        assert trend_charts.period_of(period).since(NOON).isoformat() == begins


def test_two_week_period_spans_fourteen_days_across_a_dst_change():
    with timezone.override("Europe/Berlin"):
        since = trend_charts.period_of("days").since(dt.datetime.fromisoformat("2026-10-27T22:30Z"))

    assert since.date() == dt.date(2026, 10, 14)


def rendered(template: str, **values: object) -> str:
    return Template("{% load gaia %}" + template).render(Context(values))


@pytest.mark.parametrize(
    ("seconds", "said"),
    [(None, "–"), (40, "40 s"), (60, "1 min"), (3599, "59 min"), (7500, "2 h 5 min"), (-3, "0 s")],
)
def test_minutes_filter_formats_seconds_minutes_and_hours(seconds, said):
    assert rendered("{{ span|minutes }}", span=seconds) == said


@pytest.mark.parametrize(
    ("place", "corner"),
    [("A1", "(0, 0)"), ("C2", "(10, 5)"), ("L12", "(55, 55)"), ("", "None"), ("M1", "None"), ("A13", "None")],
)
def test_seat_locator_has_a_position_only_for_seats_within_its_grid(place, corner):
    assert rendered("{% seat_corner place as corner %}{{ corner }}", place=place) == corner


def effect(verdict: str, before: float | None = 0.4, after: float | None = 0.8) -> Effect:
    return Effect(verdict, before, 10, 0.2, 0.6, after, 5, 0.5, 0.9, 600)


def test_effect_description_includes_shares_and_answer_counts():
    said = rendered("{{ effect|in_words }}", effect=effect("better"))

    assert said == "more right answers after: 40 % right before (10 answers), 80 % after (5)"


@pytest.mark.parametrize(
    ("measure", "facts"),
    [
        ("working", "working 40 % of the time before (of 5 min), 80 % after (of 2.5 min)"),
        (
            "uncorrected_typing",
            "40 % of keystrokes were not corrections before (in 5 min of typing), 80 % after (in 2.5 min)",
        ),
    ],
)
def test_effect_that_is_measured_in_half_minutes_is_described_in_minutes(measure, facts):
    said = rendered("{{ effect|in_words }}", effect=dataclasses.replace(effect("unclear"), measure=measure))

    assert said == f"no clear change: {facts}"


def test_effect_without_enough_data_is_described_as_too_little_data():
    assert (
        rendered("{{ effect|in_words }}", effect=effect("unclear", before=None)) == "too little data to say"
    )
    assert rendered("{{ effect|in_words }}", effect=effect("insufficient_data")) == "too little data to say"
