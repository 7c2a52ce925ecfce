"""Error rates of the 95 % intervals on correlated data (seed 0). The limit leaves room for sampling error."""

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench import intervals
from usability.effect_measures import RIGHT_ANSWERS, UNCORRECTED, WORKING, BeforeAfter, MeasureSeries
from usability.effects import BETTER, UNCLEAR, average_of, verdict_of, verdict_of_visits
from usability.proportions import Share, dispersion, mean_gap, t_95

CASES = {
    "five controls": partial(intervals.compared_visit, controls=5),
    "five visits": partial(intervals.help_kind, visits=5),
    "one visit to the whole class": partial(intervals.with_whole_class, visits=5),
    "four days": partial(intervals.trend, days=4),
}


@pytest.mark.parametrize("case", CASES)
def test_chance_is_mistaken_for_a_change_about_once_in_twenty(case):
    assert max(intervals.rates(CASES[case], 600).values()) < 8


@pytest.mark.parametrize("case", CASES)
def test_a_real_rise_is_called_more_often_than_chance(case):
    assert intervals.rates(partial(CASES[case], rise=0.4), 600)["called"] > 8


@pytest.mark.parametrize(("degrees", "published"), [(2, 4.303), (4, 2.776), (9, 2.262), (120, 1.980)])
def test_students_t_matches_the_published_value(degrees, published):
    assert t_95(degrees) == pytest.approx(published, rel=0.01)


@pytest.mark.parametrize("measure", [RIGHT_ANSWERS, WORKING, UNCORRECTED])
@pytest.mark.parametrize(
    "stuck", [range(-10, 0), range(-20, 4)], ids=["for five minutes", "until the teacher arrives"]
)
def test_pupil_who_was_stuck_and_goes_on_is_doing_better(measure, stuck):
    own = MeasureSeries(
        measure, {place: Share(int(place not in stuck), 1) for place in range(-20, 20)}
    ).around()

    assert verdict_of(own.before, own.after) == BETTER


def test_a_fall_in_corrections_is_told_from_chance():
    typing = partial(intervals.typing, correlation=0)

    assert intervals.rates(typing, 200)["called"] < 8
    assert intervals.rates(partial(typing, rise=0.2), 200)["called"] > 90


@pytest.mark.parametrize("bins", [5, 8, 12])
def test_a_little_typing_without_a_burst_of_corrections_is_no_improvement(bins):
    def trial(rng):
        counts = {place: Share(rng.choice([0.2, 0.9, 0.95, 0.95, 1]), 1) for place in range(-20, bins)}
        own = MeasureSeries(UNCORRECTED, counts).around()
        return {"called": verdict_of(own.before, own.after) == BETTER}

    assert intervals.rates(trial, 400)["called"] < 5


@given(st.lists(st.floats(0, 1)))
def test_proportions_never_count_for_less_than_yes_or_no_trials(proportions):
    assert 0 < dispersion(proportions) <= 1


def test_mean_difference_has_the_published_interval():
    """Student's (1908) extra hours of sleep, in tens: 1.58, from 0.70 to 2.46."""
    found = mean_gap([0.12, 0.24, 0.13, 0.13, 0, 0.1, 0.18, 0.08, 0.46, 0.14])

    assert (found.low, found.high) == pytest.approx((0.070, 0.246), abs=1e-4)


def test_differences_between_pupils_do_not_hide_a_rise():
    trial = partial(intervals.unequal_pupils, visits=10)

    assert intervals.rates(trial, 600)["called"] < 8
    assert intervals.rates(partial(trial, rise=0.2), 600)["called"] > 75


@pytest.mark.parametrize(
    "rights",
    [
        [(17, 20), (16, 20), (18, 20), (17, 20), (16, 20)],
        [(14.1, 16.0), (12.5, 14.8), (15.2, 16.9), (13.0, 15.3), (14.4, 16.1)],
    ],
    ids=["to no mistakes", "in typing"],
)
def test_a_small_rise_after_every_visit_is_found(rights):
    visits = [BeforeAfter(Share(before, 20), Share(after, 20)) for before, after in rights]

    assert verdict_of_visits(visits) == BETTER


@pytest.mark.parametrize("answers", [1, 20])
def test_one_more_right_answer_in_each_of_five_visits_is_no_clear_change(answers):
    visit = BeforeAfter(Share(answers - 1, answers), Share(answers, answers))

    assert verdict_of_visits([visit] * 5) == UNCLEAR


@given(st.lists(st.tuples(st.floats(0, 1), st.integers(1, 500), st.integers(1, 500)), min_size=5))
def test_who_answers_more_often_does_not_change_the_average(pupils):
    """Simpson's paradox: the total rises if strong pupils speed up, although nobody has improved."""
    visits = [BeforeAfter(*(Share(share * n, n) for n in sizes)) for share, *sizes in pupils]
    both = average_of(visits)

    assert both.after.value == pytest.approx(both.before.value)
    assert verdict_of_visits(visits) == UNCLEAR


def test_precision_allows_for_pupils_whose_alerts_are_judged_alike():
    assert intervals.rates(partial(intervals.precision, pupils=10), 600)["missed"] < 8
