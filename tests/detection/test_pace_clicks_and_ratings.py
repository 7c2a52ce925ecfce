"""The detectors for pace, unused hints, ineffective clicks, ratings and good news, each in isolation."""

import random

import pytest
from msgspec.structs import replace

from tests.detection.lesson import START_MS, Pupil, episode_changes, run, signals_of, timeline
from usability.detection import classroom
from usability.detection.answer_times import ITEMS_KEPT
from usability.detection.classroom import AppHealth, EpisodeOpened, EpisodeUpdated
from usability.detection.classroom import Recovered as GoodNews
from usability.detection.kinds import SignalFamily
from usability.detection.policy import InvalidProfile, from_dict
from usability.detection.registry import BY_NAME
from usability.detection.signals import Strength

HINT_AVOID = BY_NAME["hint_avoid"]
PACE_DROP = BY_NAME["pace_drop"]
SHIFT = BY_NAME["shift"]
LOW_RATING = BY_NAME["low_rating"]
DOING_WELL = BY_NAME["doing_well"]
CLICKS = [BY_NAME[name] for name in ("rage_click", "dead_click", "error_click")]


# hint_avoid


def with_hints() -> Pupil:
    return Pupil().does(1, "hint", item="0")


def test_hint_avoid_raises_at_three_wrong_on_an_item_with_low_success_and_no_hint():
    pupil = with_hints().answers("--", item="7").answers("---", from_s=100, item="8")

    assert timeline(signals_of(HINT_AVOID, pupil)) == [
        (120.0, "3 wrong answers on item 8 with no hint between them; 0 of the last 5 answers right")
    ]


@pytest.mark.parametrize("marks", ["-----", "--+--+--+", "++++++++++---", "+++++", "--"])
def test_hint_avoid_is_silent_if_the_app_has_no_hints_on_success_or_early(marks):
    begun = Pupil() if marks == "-----" else with_hints()

    assert signals_of(HINT_AVOID, begun.answers(marks, item="8")) == []


@pytest.mark.parametrize(("metric_type", "value"), [("hint", 1), ("answer", 1), ("completion", 1)])
def test_hint_avoid_clears_on_a_hint_right_answer_or_completion(metric_type, value):
    pupil = with_hints().answers("-----", item="8").does(70, metric_type, value, item="8")

    assert timeline(signals_of(HINT_AVOID, pupil))[-1] == (70.0, "cleared")


def test_hint_avoid_does_not_deny_an_earlier_hint_on_the_same_item():
    pupil = Pupil().answers("--", item="8").does(30, "hint", item="8").answers("---", from_s=100, item="8")

    assert timeline(signals_of(HINT_AVOID, pupil)) == [
        (120.0, "3 wrong answers on item 8 with no hint between them; 0 of the last 5 answers right")
    ]


def test_hint_avoid_clears_on_another_item_or_after_five_minutes():
    elsewhere = with_hints().answers("-----", item="8").does(70, "answer", 0, item="9")
    left = with_hints().answers("-----", item="8")

    assert timeline(signals_of(HINT_AVOID, elsewhere))[-1] == (70.0, "cleared")
    assert timeline(signals_of(HINT_AVOID, left, until_s=900))[-1] == (350.0, "cleared")


def test_hint_avoid_onset_ignores_wrong_answers_from_before_a_break():
    pupil = with_hints().answers("---", item="8").answers("--", from_s=700, item="8")

    assert [signal.since_ms for signal in signals_of(HINT_AVOID, pupil)] == [START_MS + 700_000]


def test_hint_avoid_remembers_across_sessions_that_the_app_has_hints():
    state, _ = HINT_AVOID.advance(HINT_AVOID.start(), with_hints().observations[0], HINT_AVOID.Params())

    assert HINT_AVOID.new_session(state).has_hints


# pace_drop and shift


def paced(seconds, *, mark: float = 1.0, item: str = "3") -> Pupil:
    pupil = Pupil()
    for index, took_s in enumerate(seconds):
        pupil.does(100 + index * 200, "answer", mark, item=item, duration_ms=round(took_s * 1000))
    return pupil


USUAL = [20, 24, 18, 22, 26, 19, 21, 23, 20, 25]


def test_pace_drop_raises_at_two_very_slow_answers_in_a_row():
    signals = signals_of(PACE_DROP, paced([*USUAL, 90, 100]))

    assert timeline(signals) == [
        (2300.0, "The last 2 answers took much longer than usual: 100 s on item 3, usual 21 s")
    ]
    assert signals[0].since_ms == START_MS + 2_100_000 - 90_000
    assert signals[0].strength == Strength.WEAK


@pytest.mark.parametrize(
    ("took_s", "since_s"), [(100, 2700), (600, 2010)], ids=["a break", "at it all along"]
)
def test_pace_drop_onset_ignores_a_slow_answer_from_before_a_break(took_s, since_s):
    pupil = paced([*USUAL, 90]).does(2800, "answer", duration_ms=took_s * 1000)

    assert [signal.since_ms for signal in signals_of(PACE_DROP, pupil)] == [START_MS + since_s * 1000]


@pytest.mark.parametrize(
    "seconds",
    [[20] * 7 + [90, 90], [*USUAL, 90, 20, 90, 20], [*USUAL, 40, 40, 40], USUAL * 3, [], [90, 90]],
)
def test_pace_drop_is_silent_early_or_on_isolated_or_mildly_slow_answers(seconds):
    assert signals_of(PACE_DROP, paced(seconds), until_s=9000) == []


@pytest.mark.parametrize(("item", "is_told"), [("easy", True), ("hard", False)])
def test_pace_drop_is_silent_if_the_item_is_as_slow_for_the_class(item, is_told):
    others = [
        Pupil(f"other-{number}")
        .does(50, "answer", 1, item="easy", duration_ms=20_000)
        .does(150, "answer", 1, item="hard", duration_ms=95_000)
        for number in range(4)
    ]
    pupil = paced(USUAL)
    for at_s, took_s in ((2200, 90), (2400, 100)):
        pupil.does(at_s, "answer", 0, item=item, duration_ms=took_s * 1000)

    _, decisions = run(*others, pupil, until_s=2500)

    assert bool(episode_changes(decisions, SignalFamily.PACE)) is is_told


@pytest.mark.parametrize(
    ("item", "invented", "is_told"),
    [
        ("easy", [("easy", 1_800_000)] * 9, True),
        ("hard", [("hard", 500)] * 9, False),
        ("hard", [(f"made-up-{number}", 500) for number in range(ITEMS_KEPT)], False),
    ],
    ids=["slow answers", "quick answers", "other items"],
)
def test_one_student_cannot_skew_the_class_time_of_an_item(item, invented, is_told):
    others = [
        Pupil(f"other-{number}")
        .does(50, "answer", 1, item="easy", duration_ms=20_000)
        .does(150, "answer", 1, item="hard", duration_ms=95_000)
        for number in range(4)
    ]
    joker, pupil = Pupil("joker"), paced(USUAL)
    for name, took_ms in invented:
        joker.does(200, "answer", 1, item=name, duration_ms=took_ms)
    for at_s, took_s in ((2200, 90), (2400, 100)):
        pupil.does(at_s, "answer", 0, item=item, duration_ms=took_s * 1000)

    _, decisions = run(*others, joker, pupil, until_s=2500)

    assert bool(episode_changes(decisions, SignalFamily.PACE)) is is_told


@pytest.mark.parametrize(("value", "item"), [(0, "8"), (1, "")], ids=["wrong answers", "no item"])
def test_only_right_answers_with_an_item_add_to_item_times(value, item):
    pupil = Pupil().does(10, "answer", value, item=item, duration_ms=95_000)

    assert run(pupil, until_s=20)[0].item_times == {}


@pytest.mark.parametrize("detector", [PACE_DROP, SHIFT], ids=lambda each: each.name)
def test_answer_with_zero_duration_raises_no_pace_signal(detector):
    assert signals_of(detector, paced([*USUAL, 0, *USUAL])) == []


def test_record_of_timed_items_stays_small_with_long_item_names():
    def size(**more):
        pupil = Pupil("quick")
        for number in range(200):
            pupil.does(10 * number, "answer", 1, item=f"{number:0100}", **more)
        state, _ = run(pupil, until_s=2010)
        return len(classroom.encode(replace(state, item_times={})))

    assert size(duration_ms=10_000) - size() < 512


@pytest.mark.parametrize("detector", [PACE_DROP, SHIFT], ids=lambda each: each.name)
def test_slowness_is_relative_to_the_variance_of_the_students_times(detector):
    def is_told(usual):
        return bool(signals_of(detector, paced([*usual * 7, *[60] * 6])))

    assert (is_told([18, 20, 22]), is_told([7, 20, 60])) == (True, False)


def test_pace_drop_is_not_raised_just_because_the_class_is_faster():
    pupil = paced(USUAL * 2)
    pupil.observations = [replace(each, item_usual_ms=3000.0) for each in pupil.observations]

    assert signals_of(PACE_DROP, pupil) == []


def test_pace_drop_judges_from_the_ninth_answer():
    assert timeline(signals_of(PACE_DROP, paced([20] * 8 + [90, 90])))[0][0] == 1900.0


def test_mildly_slow_answer_breaks_a_run_of_slow_ones_before_pace_drop_is_raised():
    assert signals_of(PACE_DROP, paced([*USUAL, 90, 50, 100])) == []


def test_pace_drop_holds_between_its_thresholds_strengthens_and_clears():
    going_on = signals_of(PACE_DROP, paced([*USUAL, 90, 100, 50, 110, 22]), forget_s=3600)
    left = signals_of(PACE_DROP, paced([*USUAL, 90, 100]), until_s=9000)

    assert [(each.raised, each.strength) for each in going_on] == [
        (True, Strength.WEAK),
        (True, Strength.WARN),
        (False, Strength.WARN),
    ]
    assert timeline(left)[-1] == (2600.0, "cleared")


@pytest.mark.parametrize("every_s", [0, 0.02])
@pytest.mark.parametrize("detector", [PACE_DROP, SHIFT], ids=lambda each: each.name)
def test_quiz_submitted_all_at_once_sets_no_pace_baseline(detector, every_s):
    pupil = Pupil().answers("+" * 20, every_s=every_s).answers("+" * 12, from_s=30, every_s=20)

    assert signals_of(detector, pupil) == []


def test_pace_is_measured_from_navigation_if_the_app_sends_no_durations():
    pupil = Pupil()
    for index in range(10):
        pupil.does(100 * index + 10, "navigation", item="3").does(100 * index + 30, "answer", 1, item="3")
    pupil.does(1010, "navigation", item="3").does(1120, "answer", 1, item="3")
    pupil.does(1130, "navigation", item="3").does(1250, "answer", 1, item="3")

    assert timeline(signals_of(PACE_DROP, pupil))[0][0] == 1250.0


@pytest.mark.parametrize("detector", [PACE_DROP, SHIFT], ids=lambda each: each.name)
def test_time_out_of_focus_and_long_absences_do_not_count_as_slow(detector):
    pupil = paced(USUAL * 2)
    for index in range(20):
        at_s = 6000 + index * 4000
        pupil.does(at_s, "navigation").does(at_s + 1, "blur").does(at_s + 900, "answer", 1)
        pupil.does(at_s + 3000, "answer", 1)

    assert signals_of(detector, pupil) == []


@pytest.mark.parametrize("detector", [PACE_DROP, SHIFT], ids=lambda each: each.name)
def test_pace_baseline_carries_over_to_the_next_session(detector):
    state, params = detector.start(), detector.Params()
    for observation in paced(USUAL * 2).observations:
        state, _ = detector.advance(state, observation, params)
    carried = detector.new_session(state)
    found = []
    for observation in paced([120] * 7).observations:
        carried, signals = detector.advance(carried, observation, params)
        found += signals

    assert found


def test_shift_raises_on_many_mildly_slow_answers_that_pace_drop_misses():
    seconds = [*USUAL, *USUAL, *[42] * 8]

    assert signals_of(PACE_DROP, paced(seconds)) == []
    signals = signals_of(SHIFT, paced(seconds))
    assert " answers were slower than usual on average, " in signals[0].reason.text
    assert 8 <= signals[0].evidence.numbers["cusum"] <= 16
    assert signals[0].since_ms == START_MS + 100_000 + 20 * 200_000 - 42_000


def test_shift_is_silent_on_a_small_sustained_slowdown():
    assert signals_of(SHIFT, paced([20] * 15 + [26] * 40)) == []


@pytest.mark.parametrize("seconds", [USUAL * 4, [*USUAL, 200, 200], [*USUAL, *USUAL, 60, *USUAL], []])
def test_shift_is_silent_at_the_usual_pace_early_and_after_one_slow_answer(seconds):
    assert signals_of(SHIFT, paced(seconds), until_s=20_000) == []


def test_shift_clears_when_the_pace_recovers_or_work_ends():
    back = signals_of(SHIFT, paced([*USUAL, *USUAL, *[60] * 6, *[18] * 12]), forget_s=3600)
    quick = signals_of(SHIFT, paced([*USUAL, *USUAL, *[60] * 6, 1]), forget_s=3600)
    left = signals_of(SHIFT, paced([*USUAL, *USUAL, *[60] * 6]), until_s=9000)

    assert [each.raised for each in back].count(False) == 1
    assert not back[-1].raised
    assert not quick[-1].raised
    assert timeline(left)[-1] == (5400.0, "cleared")


def test_shift_has_few_false_alarms_on_a_stationary_pace():
    rng = random.Random(4)
    pupil = paced([20 * rng.lognormvariate(0, 0.5) for _ in range(3000)])

    signals = signals_of(SHIFT, pupil, forget_s=3600)

    assert [each.raised for each in signals].count(False) <= 6


# clicks


@pytest.mark.parametrize("detector", CLICKS, ids=lambda each: each.name)
def test_ineffective_click_raises_one_app_health_signal_per_element(detector):
    pupil = Pupil().does(10, detector.name, element="go", item="4").does(400, detector.name, element="go")

    (signal,) = signals_of(detector, pupil)

    assert signal.family == SignalFamily.APP_HEALTH
    assert signal.reason.text.endswith("on item 4")


@pytest.mark.parametrize("detector", CLICKS, ids=lambda each: each.name)
def test_repeated_ineffective_click_also_raises_an_accuracy_signal(detector):
    pupil = Pupil()
    for at_s in (10, 20, 30):
        pupil.does(at_s, detector.name, element="go", item="4")

    signals = [each for each in signals_of(detector, pupil, until_s=200) if each.family != "app_health"]

    assert timeline(signals) == [
        (30.0, f"{detector.what} on item 4, 3 times within 120 s"),
        (90.0, "cleared"),
    ]
    assert {(each.family, each.detector) for each in signals} == {
        (SignalFamily.ACCURACY, f"{detector.name}.repeated")
    }
    assert signals[0].since_ms == START_MS + 10_000


@pytest.mark.parametrize("detector", CLICKS, ids=lambda each: each.name)
@pytest.mark.parametrize("times", [[], [10], [10, 20], [10, 200, 400, 600]])
def test_occasional_ineffective_clicks_raise_no_student_signal(detector, times):
    pupil = Pupil()
    for at_s in times:
        pupil.does(at_s, detector.name, element="go").does(at_s + 1, detector.name, 0, element="go")

    signals = signals_of(detector, pupil, until_s=900)

    assert [each for each in signals if each.family != SignalFamily.APP_HEALTH] == []


def test_ineffective_clicks_without_an_element_raise_one_app_health_signal_per_item():
    pupil = Pupil()
    for at_s, item in ((10, "4"), (200, "5"), (400, "4")):
        pupil.does(at_s, "dead_click", item=item)

    assert [at_s for at_s, _ in timeline(signals_of(BY_NAME["dead_click"], pupil))] == [10.0, 200.0]


def test_many_clicks_on_one_element_do_not_make_another_be_reported_again():
    pupil = Pupil()
    for number, element in enumerate(["back", *["go"] * 20, "back"]):
        pupil.does(200 * number, "dead_click", element=element)

    assert len(signals_of(BY_NAME["dead_click"], pupil)) == 2


@pytest.mark.parametrize("detector", CLICKS, ids=lambda each: each.name)
def test_zero_count_of_ineffective_clicks_raises_no_signal(detector):
    assert signals_of(detector, Pupil().does(10, detector.name, 0, element="go")) == []


def test_ineffective_clicks_reported_singly_reach_the_highest_threshold_of_a_profile():
    pupil = Pupil()
    for at_s in range(1, 51):
        pupil.does(at_s, "dead_click", element="go")

    signals = signals_of(BY_NAME["dead_click"], pupil, repeated=50)

    assert [each.evidence.numbers for each in signals if each.family == SignalFamily.ACCURACY] == [
        {"count": 50}
    ]


def test_continued_ineffective_clicks_keep_the_first_as_their_onset():
    pupil = Pupil()
    for at_s in range(10, 300, 30):
        pupil.does(at_s, "dead_click", element="go")

    assert {each.since_ms for each in signals_of(BY_NAME["dead_click"], pupil)} == {START_MS + 10_000}


def test_completion_clears_the_repeated_click_signal():
    dead = BY_NAME["dead_click"]
    pupil = (
        Pupil().does(5, "completion").does(10, "dead_click", 3).does(20, "completion").does(30, "completion")
    )

    assert timeline(signals_of(dead, pupil))[-1] == (20.0, "cleared")


def test_ineffective_clicks_open_an_episode_only_when_repeated():
    once = Pupil().does(10, "rage_click", element="go")
    often = Pupil()
    for at_s in range(10, 100, 10):
        often.does(at_s, "rage_click", element="go")

    assert [type(each) for each in run(once, until_s=300)[1]] == [AppHealth]
    decisions = run(often, until_s=300)[1]
    opened = [each for each in decisions if isinstance(each, EpisodeOpened)]
    assert [each.episode.family for each in opened] == [SignalFamily.ACCURACY]
    assert opened[0].alert == "info"


# low_rating


def test_low_rating_joins_the_open_episode_and_does_not_keep_it_open():
    pupil = Pupil().answers("-----").does(80, "rating", 1).does(95, "answer", 1)

    decisions = run(pupil, until_s=300)[1]

    joined = [
        each.episode
        for each in decisions
        if isinstance(each, EpisodeUpdated)
        and any(finding.detector == "low_rating" for finding in each.episode.findings)
    ]
    assert joined
    assert joined[0].reason.text.startswith("5 wrong answers")
    assert episode_changes(decisions, SignalFamily.ACCURACY)[-1] == (105.0, "EpisodeClosed", "high")


def test_low_rating_neither_extends_an_episode_nor_replaces_its_reason():
    pupil = Pupil().answers("-----", item="8").does(80, "rating", 1).does(82, "completion")

    ended = run(pupil, until_s=300)[1][-1].episode

    assert (ended.closed_ms - START_MS, ended.item) == (82_000, "8")
    assert ended.reason.text == "5 wrong answers in a row on item 8"
    assert [finding.detector for finding in ended.findings] == ["error_streak", "low_rating"]


def test_low_rating_does_not_join_an_episode_that_opens_later():
    (opened,) = run(Pupil().answers("---").does(32, "rating", 1), until_s=40)[1]

    assert [finding.detector for finding in opened.episode.findings] == ["error_streak"]


def test_low_rating_alone_opens_no_episode():
    assert run(Pupil().does(10, "rating", 1).does(20, "rating", 2), until_s=600)[1] == []


@pytest.mark.parametrize("value", [1, 2])
def test_low_rating_raises_on_one_or_two_stars_for_ten_seconds(value):
    assert timeline(signals_of(LOW_RATING, Pupil().does(10, "rating", value), until_s=100)) == [
        (10.0, f"Rated {value} of 5"),
        (20.0, "cleared"),
    ]


@pytest.mark.parametrize("value", [0, 3, 4, 5, -1])
def test_low_rating_is_silent_on_other_ratings(value):
    assert signals_of(LOW_RATING, Pupil().does(10, "rating", value), until_s=100) == []


# doing_well


def test_doing_well_raises_once_and_again_after_a_dip():
    pupil = Pupil().answers("+" * 12 + "-" * 6 + "+" * 12)

    assert [at_s for at_s, _ in timeline(signals_of(DOING_WELL, pupil))] == [100.0, 260.0]


@pytest.mark.parametrize(("wrong", "times"), [(4, 1), (5, 2)])
def test_doing_well_raises_again_only_after_fewer_than_six_of_ten_were_right(wrong, times):
    assert len(signals_of(DOING_WELL, Pupil().answers("+" * 10 + "-" * wrong + "+" * 10))) == times


@pytest.mark.parametrize("marks", ["+" * 9, "+-" * 10, "-" * 20, "+++++++---" * 3])
def test_doing_well_is_silent_early_and_with_mixed_answers(marks):
    assert signals_of(DOING_WELL, Pupil().answers(marks)) == []


def test_doing_well_is_reported_only_after_an_episode():
    pupil = Pupil().answers("-----").answers("+" * 12, from_s=80)
    profile = from_dict({"detectors": {"doing_well": {"enabled": True}, "recovered": {"enabled": False}}})

    assert [type(each) for each in run(pupil, until_s=400, profile=profile)[1]].count(GoodNews) == 1
    calm = Pupil().answers("+" * 12)
    assert run(calm, until_s=400, profile=profile)[1] == []


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("hint_avoid", {"low": 10}),
        ("pace_drop", {"z_clear": 3.0}),
        ("pace_drop", {"warm_up": 30}),
        ("doing_well", {"again_under": 9}),
        ("doing_well", {"again_under": 8}),
        ("wheel_spin_risk", {"score_clear": 0.9}),
        ("rage_click", {"repeated": 1}),
        ("shift", {"h": 0}),
    ],
)
def test_inconsistent_or_out_of_range_parameters_are_refused(name, values):
    with pytest.raises(InvalidProfile, match=name):
        from_dict({"detectors": {name: values}})


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("pace_drop", {"z_clear": 2.5}),
        ("pace_drop", {"warm_up": 20}),
        ("doing_well", {"high": 10}),
        ("recovered", {"high": 10}),
        ("wheel_spin_risk", {"score_clear": 0.67}),
    ],
)
def test_parameter_may_equal_the_one_that_limits_it(name, values):
    assert from_dict({"detectors": {name: values}}) != from_dict({})
