"""Each detector in isolation: what raises its signal, what does not, and what clears it."""

import pytest

from tests.detection.lesson import START_MS, Pupil, signals_of, timeline
from usability.detection.registry import BY_NAME, DETECTORS
from usability.detection.signals import Strength
from usability.detection.words import on_item

ERROR_STREAK = BY_NAME["error_streak"]
CORRECTION_BURST = BY_NAME["correction_burst"]
HESITATION = BY_NAME["hesitation"]
IDLE = BY_NAME["idle"]
AWAY = BY_NAME["away"]
LOW_RECENT_SUCCESS = BY_NAME["low_recent_success"]
WHEEL_SPINNING = BY_NAME["wheel_spinning"]
WHEEL_SPIN_RISK = BY_NAME["wheel_spin_risk"]
RAPID_GUESS = BY_NAME["rapid_guess"]
HINT_RUSH = BY_NAME["hint_rush"]
ASKED_FOR_HELP = BY_NAME["asked_for_help"]
RECOVERED = BY_NAME["recovered"]
REFERENCE = BY_NAME["reference"]
WARN, STRONG = Strength.WARN, Strength.STRONG


# error_streak


def test_error_streak_raises_at_three_wrong_answers_and_clears_on_a_right_one():
    pupil = Pupil().answers("---+", item="8")

    assert timeline(signals_of(ERROR_STREAK, pupil)) == [
        (30.0, "3 wrong answers in a row on item 8"),
        (40.0, "cleared"),
    ]


@pytest.mark.parametrize(
    "marks",
    ["--+--+--", "+++++", "--", "", "-+-+-+-+"],
)
def test_error_streak_is_silent_without_three_in_a_row(marks):
    assert signals_of(ERROR_STREAK, Pupil().answers(marks, item="8")) == []


def test_error_streak_is_strong_from_five_and_counts_hints_since_it_began():
    pupil = Pupil().does(5, "hint").answers("---", item="8").does(31, "hint")
    pupil.answers("--", from_s=40, item="8")

    signals = signals_of(ERROR_STREAK, pupil)

    assert [signal.strength for signal in signals] == [Strength.WARN, Strength.WARN, Strength.STRONG]
    assert signals[-1].reason.text == "5 wrong answers in a row on item 8, 1 hint opened"
    assert signals[-1].since_ms == START_MS + 10_000
    assert signals[-1].evidence.numbers == {"errors_in_a_row": 5, "hints": 1}
    assert signals[-1].evidence.observations == tuple(
        observation.id for observation in pupil.observations if observation.metric_type == "answer"
    )


def test_error_streak_takes_the_value_of_an_error_as_its_count():
    assert timeline(signals_of(ERROR_STREAK, Pupil().does(10, "error", 4))) == [(10.0, "4 errors in a row")]


@pytest.mark.parametrize("value", [0, -3])
def test_error_streak_ignores_an_error_with_a_non_positive_value(value):
    assert signals_of(ERROR_STREAK, Pupil().does(10, "error", value), warn=1, strong=2) == []


def test_error_with_a_value_of_zero_does_not_prolong_an_error_streak():
    pupil = Pupil().answers("---").does(200, "error", 0)

    assert timeline(signals_of(ERROR_STREAK, pupil, until_s=1000))[1:] == [(330.0, "cleared")]


def test_error_streak_across_several_items_names_no_item():
    pupil = Pupil().answers("--", item="7").answers("-", from_s=30, item="8")

    assert timeline(signals_of(ERROR_STREAK, pupil)) == [(30.0, "3 wrong answers in a row")]


def test_error_streak_clears_on_a_completion():
    pupil = Pupil().answers("---").does(35, "completion").answers("--", from_s=40)

    assert [signal.raised for signal in signals_of(ERROR_STREAK, pupil)] == [True, False]


@pytest.mark.parametrize("name", ["error_streak", "hint_avoid", "asked_for_help"])
@pytest.mark.parametrize("correct", [True, False])
def test_only_a_successful_completion_clears_a_struggle_signal(name, correct):
    pupil = Pupil().does(1, "hint").does(2, "help_request").answers("-----", item="8")
    pupil.does(55, "completion", correct=correct)

    assert signals_of(BY_NAME[name], pupil)[-1].raised is not correct


def test_error_streak_clears_after_five_minutes_without_an_error():
    assert timeline(signals_of(ERROR_STREAK, Pupil().answers("---"), until_s=1000))[-1] == (330.0, "cleared")


def test_error_streak_below_its_threshold_expires_silently():
    pupil = Pupil().answers("--").answers("-", from_s=400)

    assert signals_of(ERROR_STREAK, pupil, until_s=1000) == []


# correction_burst


def typing(pupil: Pupil, *, bins: int, corrections: int, from_s: float = 0.0, strokes: int = 40) -> Pupil:
    """Add `bins` half minutes of typing, each with one keypress and one backspace metric."""
    for index in range(bins):
        pupil.does(from_s + index * 30, "keypress", strokes - corrections)
        pupil.does(from_s + index * 30 + 5, "backspace", corrections)
    return pupil


def half_minutes(corrections: list[int]) -> Pupil:
    pupil = Pupil()
    for index, count in enumerate(corrections):
        typing(pupil, bins=1, corrections=count, from_s=index * 30)
    return pupil


def test_correction_burst_raises_after_two_bins_far_above_the_students_baseline():
    pupil = typing(Pupil(), bins=8, corrections=4)
    typing(pupil, bins=2, corrections=20, from_s=240)

    signals = signals_of(CORRECTION_BURST, pupil, until_s=310)

    assert timeline(signals) == [(300.0, "50 % of key presses are corrections, usual 7–17 %")]
    assert signals[0].since_ms == START_MS + 240_000
    assert signals[0].evidence.numbers["corrections"] == 20
    assert signals[0].evidence.numbers["bins"] == 2


@pytest.mark.parametrize("usual", [4, 12, 20])
def test_correction_burst_is_silent_at_any_steady_correction_rate(usual):
    assert signals_of(CORRECTION_BURST, typing(Pupil(), bins=30, corrections=usual), until_s=1000) == []


def test_correction_burst_is_silent_after_a_single_high_bin():
    pupil = typing(Pupil(), bins=8, corrections=4)
    typing(pupil, bins=1, corrections=20, from_s=240)
    typing(pupil, bins=5, corrections=4, from_s=270)

    assert signals_of(CORRECTION_BURST, pupil, until_s=1000) == []


@pytest.mark.parametrize(
    ("usual_bins", "strokes", "corrections", "is_raised"),
    [(6, 15, 5, True), (5, 15, 5, False), (6, 14, 5, False), (6, 15, 4, False)],
    ids=["just enough", "a bin short", "a stroke short", "a correction short"],
)
def test_correction_burst_needs_six_usual_bins_fifteen_strokes_and_five_corrections(
    usual_bins, strokes, corrections, is_raised
):
    pupil = typing(Pupil(), bins=usual_bins, corrections=0)
    typing(pupil, bins=2, corrections=corrections, from_s=usual_bins * 30, strokes=strokes)

    signals = signals_of(CORRECTION_BURST, pupil, until_s=usual_bins * 30 + 90, z=1.5)

    assert [signal.raised for signal in signals] == [True] * is_raised


def test_correction_burst_has_no_baseline_before_six_bins():
    pupil = typing(Pupil(), bins=3, corrections=2)
    typing(pupil, bins=3, corrections=20, from_s=90)

    assert signals_of(CORRECTION_BURST, pupil, until_s=1000) == []


@pytest.mark.parametrize(
    "corrections",
    [[2, 2, 30, 38], [2, 14] * 6 + [15, 15]],
    ids=["far too early", "one who varies a lot"],
)
def test_correction_burst_is_silent_with_a_short_or_noisy_baseline(corrections):
    assert signals_of(CORRECTION_BURST, half_minutes(corrections), until_s=3000) == []


def test_correction_burst_baseline_follows_recent_typing():
    pupil = half_minutes([20] * 60 + [4] * 50 + [20, 20])

    assert signals_of(CORRECTION_BURST, pupil, until_s=4000)


def test_correction_burst_needs_its_two_high_bins_to_be_consecutive():
    assert signals_of(CORRECTION_BURST, half_minutes([4] * 8 + [20, 9, 20]), until_s=1000) == []


def test_correction_burst_ignores_bins_with_few_keystrokes():
    pupil = typing(Pupil(), bins=8, corrections=4)
    typing(pupil, bins=4, corrections=10, from_s=240, strokes=14)

    assert signals_of(CORRECTION_BURST, pupil, until_s=1000) == []


def test_correction_burst_needs_a_minimum_number_of_corrections():
    pupil = typing(Pupil(), bins=20, corrections=0, strokes=20)
    typing(pupil, bins=3, corrections=4, from_s=600, strokes=20)

    assert signals_of(CORRECTION_BURST, pupil, until_s=2000) == []


def test_correction_burst_is_strong_at_four_high_bins_and_clears_on_a_normal_one():
    pupil = typing(Pupil(), bins=20, corrections=4)
    typing(pupil, bins=4, corrections=24, from_s=600)
    typing(pupil, bins=1, corrections=4, from_s=720)

    signals = signals_of(CORRECTION_BURST, pupil, until_s=760)

    assert [signal.raised for signal in signals] == [True, True, True, False]
    assert [signal.strength for signal in signals[:3]] == [Strength.WARN, Strength.WARN, Strength.STRONG]
    assert timeline(signals)[-1] == (750.0, "cleared")


def test_correction_burst_stays_raised_between_its_raise_and_clear_thresholds():
    pupil = typing(Pupil(), bins=8, corrections=4)
    typing(pupil, bins=2, corrections=20, from_s=240)
    typing(pupil, bins=1, corrections=9, from_s=300)

    assert [signal.raised for signal in signals_of(CORRECTION_BURST, pupil, until_s=340)] == [True]


def test_correction_burst_clears_when_typing_stops():
    pupil = typing(Pupil(), bins=8, corrections=4)
    typing(pupil, bins=2, corrections=20, from_s=240)

    assert timeline(signals_of(CORRECTION_BURST, pupil, until_s=1000))[-1] == (395.0, "cleared")


def test_correction_burst_forgets_a_single_high_bin_when_typing_stops():
    pupil = typing(Pupil(), bins=8, corrections=4)
    typing(pupil, bins=1, corrections=20, from_s=240)
    typing(pupil, bins=1, corrections=20, from_s=600)

    assert signals_of(CORRECTION_BURST, pupil, until_s=640) == []


def test_correction_burst_clears_when_typing_is_too_sparse_to_judge():
    pupil = typing(Pupil(), bins=8, corrections=4)
    typing(pupil, bins=2, corrections=20, from_s=240)
    typing(pupil, bins=20, corrections=0, from_s=300, strokes=3)

    assert timeline(signals_of(CORRECTION_BURST, pupil, until_s=900))[-1] == (420.0, "cleared")


def test_correction_burst_does_not_join_high_bins_across_minutes_of_sparse_typing():
    pupil = typing(Pupil(), bins=8, corrections=4)
    typing(pupil, bins=1, corrections=20, from_s=240)
    typing(pupil, bins=20, corrections=0, from_s=270, strokes=3)
    typing(pupil, bins=1, corrections=20, from_s=870)

    assert signals_of(CORRECTION_BURST, pupil, until_s=1000) == []


def test_correction_burst_ignores_zero_counts():
    pupil = Pupil().does(1, "keypress", 0).does(2, "backspace", 0)

    assert signals_of(CORRECTION_BURST, pupil, until_s=100) == []


def test_zero_count_does_not_start_a_bin_of_correction_burst():
    pupil = typing(Pupil(), bins=8, corrections=4).does(245, "keypress", 0)
    typing(pupil, bins=2, corrections=20, from_s=260)

    assert signals_of(CORRECTION_BURST, pupil, until_s=330)[0].since_ms == START_MS + 260_000


def test_correction_burst_keeps_its_baseline_in_the_next_session():
    state = CORRECTION_BURST.start()
    params = CORRECTION_BURST.Params()
    for observation in typing(Pupil(), bins=8, corrections=4).observations:
        state, _ = CORRECTION_BURST.advance(state, observation, params)

    carried = CORRECTION_BURST.new_session(state)

    assert (carried.mean, carried.variance, carried.seen) == (state.mean, state.variance, state.seen)
    assert carried.bin_ms == 0


# hesitation


def test_hesitation_raises_on_a_reported_long_pause():
    signals = signals_of(HESITATION, Pupil().does(100, "hesitation", 45, item="3"))

    assert timeline(signals) == [(100.0, "Paused for 45 s on item 3, then went on")]
    assert signals[0].since_ms == START_MS + 55_000
    assert signals[0].strength == Strength.WEAK


@pytest.mark.parametrize("seconds", [0, 5, 29.9, -40])
def test_hesitation_is_silent_on_a_short_pause(seconds):
    assert signals_of(HESITATION, Pupil().does(100, "pause", seconds), until_s=1000) == []


def test_hesitation_infers_pauses_if_the_app_reports_none():
    pupil = Pupil().does(10, "keypress", 5, item="3").does(50, "keypress", 2, item="3")

    assert timeline(signals_of(HESITATION, pupil)) == [(50.0, "Paused for 40 s on item 3, then went on")]


def test_hesitation_infers_no_pauses_if_the_app_reports_them():
    pupil = Pupil().does(5, "hesitation", 1).does(10, "keypress", 5).does(50, "keypress", 2)

    assert signals_of(HESITATION, pupil) == []


def test_hesitation_counts_a_pause_once_if_the_app_reports_it_after_the_key_that_ended_it():
    pupil = Pupil().does(10, "keypress").does(50, "keypress").does(50.2, "hesitation", 40)

    assert timeline(signals_of(HESITATION, pupil))[-1] == (50.2, "Paused for 40 s, then went on")


@pytest.mark.parametrize("ending", ["completion", "blur"])
def test_hesitation_ignores_a_pause_after_a_completion_or_blur(ending):
    pupil = Pupil().does(10, "keypress").does(11, ending).does(60, "keypress")

    assert signals_of(HESITATION, pupil) == []


def test_hesitation_ignores_the_pause_before_a_right_answer():
    pupil = Pupil().does(10, "keypress").does(60, "answer", 1)

    assert signals_of(HESITATION, pupil) == []


def test_hesitation_ignores_the_pause_before_a_help_request():
    pupil = Pupil().does(10, "keypress").does(60, "help_request")

    assert signals_of(HESITATION, pupil) == []


def test_hesitation_ignores_the_pause_before_a_navigation():
    pupil = Pupil().does(10, "navigation").does(60, "navigation").does(110, "navigation")

    assert signals_of(HESITATION, pupil) == []


@pytest.mark.parametrize(("correct", "pauses"), [(False, 2), (True, 1)])
def test_hesitation_accumulates_pauses_across_a_failed_completion(correct, pauses):
    pupil = Pupil()
    for at_s in (10, 60):
        pupil.does(at_s, "click").does(at_s + 40, "answer", 0).does(at_s + 41, "completion", correct=correct)

    raised = [one for one in signals_of(HESITATION, pupil) if one.raised]

    assert raised[-1].evidence.numbers["pauses"] == pauses


def test_hesitation_does_not_treat_a_zero_count_as_activity():
    pupil = Pupil().does(10, "keypress").does(30, "mouse_movement", 0).does(50, "keypress")

    assert len(signals_of(HESITATION, pupil)) == 1


def test_hesitation_ignores_an_absence_of_hours():
    assert signals_of(HESITATION, Pupil().does(10, "keypress").does(7300, "keypress")) == []


def test_hesitation_ignores_a_reported_absence_of_hours():
    assert signals_of(HESITATION, Pupil().does(7300, "pause", 7290)) == []


def test_hesitation_strength_grows_with_repetition_and_length():
    twice = Pupil().does(100, "hesitation", 40).does(200, "hesitation", 40)
    long = Pupil().does(400, "hesitation", 310)
    very_long = Pupil().does(700, "hesitation", 620)

    assert signals_of(HESITATION, twice)[-1].strength == Strength.WARN
    assert signals_of(HESITATION, long)[-1].strength == Strength.WARN
    assert signals_of(HESITATION, very_long)[-1].strength == Strength.STRONG
    assert signals_of(HESITATION, twice, settle_s=300)[-1].reason.text == (
        "2 long pauses within 5 min, the longest 40 s"
    )


def test_hesitation_is_strong_from_the_fourth_pause():
    pupil = Pupil()
    for at_s in (100, 150, 200, 250):
        pupil.does(at_s, "hesitation", 40)

    strengths = [signal.strength for signal in signals_of(HESITATION, pupil)]

    assert strengths == [Strength.WEAK, Strength.WARN, Strength.WARN, Strength.STRONG]


def test_hesitation_onset_is_not_taken_from_a_pause_that_already_cleared():
    at_once = Pupil().does(100, "hesitation", 40).does(150, "hesitation", 40)
    after_work = Pupil().does(100, "hesitation", 40).does(250, "hesitation", 40)

    for pupil, since_s in ((at_once, 60), (after_work, 210)):
        last = signals_of(HESITATION, pupil)[-1]
        assert last.evidence.numbers["pauses"] == 2
        assert last.since_ms == START_MS + since_s * 1000


def written(strokes: int) -> Pupil:
    """Return a student who has typed `strokes` keys since a wrong answer, ending at second 100."""
    return Pupil().does(95, "answer", 0).does(100, "keypress", strokes)


def test_hesitation_is_silent_while_a_long_text_is_being_written():
    reported = written(100).does(200, "hesitation", 45)
    found = written(100).does(150, "keypress", 5)
    scrolled = written(100).does(105, "scrolling").does(150, "keypress", 5)

    assert signals_of(HESITATION, reported) == signals_of(HESITATION, found, until_s=400) == []
    assert signals_of(HESITATION, scrolled) == []


def test_hesitation_raises_after_little_typing_or_once_the_text_is_answered():
    little = written(99).does(200, "hesitation", 45)
    answered = written(100).does(110, "answer", 0).does(200, "hesitation", 45)

    assert [len(signals_of(HESITATION, each)) for each in (little, answered)] == [1, 1]


def test_hesitation_clears_once_a_long_text_is_being_written():
    pupil = Pupil().does(100, "hesitation", 45).does(110, "keypress", 60).does(120, "backspace", 40)

    assert timeline(signals_of(HESITATION, pupil))[-1] == (120.0, "cleared")


def test_hesitation_forgets_old_pauses():
    pupil = Pupil().does(100, "hesitation", 40).does(500, "hesitation", 40)

    assert signals_of(HESITATION, pupil)[-1].strength == Strength.WEAK


def test_hesitation_clears_on_a_right_answer_or_after_a_minute():
    by_answer = Pupil().does(100, "hesitation", 40).does(110, "answer", 1)
    by_time = Pupil().does(100, "hesitation", 40)

    assert timeline(signals_of(HESITATION, by_answer))[-1] == (110.0, "cleared")
    assert timeline(signals_of(HESITATION, by_time, until_s=400))[-1] == (160.0, "cleared")


# idle


def test_idle_raises_after_two_minutes_on_an_open_item_and_updates_each_minute():
    assert timeline(signals_of(IDLE, Pupil().does(10, "keypress"), until_s=200)) == [
        (130.0, "Nothing typed or tapped for 2 min"),
        (190.0, "Nothing typed or tapped for 3 min"),
    ]


def test_idle_is_strong_at_once_after_a_wrong_answer_and_otherwise_after_five_minutes():
    wrong = signals_of(IDLE, Pupil().does(10, "answer", 0, item="7"), until_s=140)
    slow = signals_of(IDLE, Pupil().does(10, "keypress"), until_s=320)

    assert timeline(wrong) == [(130.0, "Nothing typed or tapped for 2 min after a wrong answer")]
    assert (wrong[0].strength, wrong[0].item) == (Strength.STRONG, "7")
    assert [signal.strength for signal in slow] == [Strength.WEAK] * 3 + [Strength.STRONG]


@pytest.mark.parametrize(
    ("metric_type", "value"),
    [("completion", 1), ("answer", 1), ("blur", 1)],
)
def test_idle_is_silent_after_a_completion_right_answer_or_blur(metric_type, value):
    assert signals_of(IDLE, Pupil().does(5, "keypress").does(10, metric_type, value), until_s=1000) == []


@pytest.mark.parametrize(
    ("then", "is_idle"),
    [
        ([(10, "answer")], False),
        ([(13, "answer"), (16, "answer")], False),
        ([(13.1, "answer")], True),
        ([(11, "answer"), (20, "answer")], True),
        ([(11, "click"), (12, "answer")], True),
    ],
    ids=["with it", "one after another", "too late", "then a new item", "after a click"],
)
def test_wrong_answers_right_after_a_completion_are_its_grades_and_open_no_item(then, is_idle):
    pupil = Pupil().does(10, "completion")
    for at_s, metric_type in then:
        pupil.does(at_s, metric_type, 0 if metric_type == "answer" else 1)

    assert bool(signals_of(IDLE, pupil, until_s=200)) is is_idle


@pytest.mark.parametrize("detector", [IDLE, HESITATION], ids=lambda detector: detector.name)
def test_correct_flag_on_a_metric_that_is_no_answer_leaves_the_item_open(detector):
    pupil = Pupil().does(10, "click", correct=True).does(200, "keypress")

    assert signals_of(detector, pupil)[0].raised


def test_idle_is_silent_while_a_student_scrolls():
    pupil = Pupil()
    for at_s in range(10, 900, 100):
        pupil.does(at_s, "scrolling", 3)

    assert signals_of(IDLE, pupil, until_s=900) == []


def test_idle_does_not_treat_a_zero_count_as_activity():
    pupil = Pupil().does(10, "keypress").does(60, "mouse_movement", 0)

    assert timeline(signals_of(IDLE, pupil, until_s=131)) == [(130.0, "Nothing typed or tapped for 2 min")]


@pytest.mark.parametrize("metric_type", ["keypress", "blur", "hint", "completion"])
def test_idle_clears_on_any_student_action(metric_type):
    pupil = Pupil().does(10, "keypress").does(150, metric_type)

    assert timeline(signals_of(IDLE, pupil))[-1] == (150.0, "cleared")


# away


def test_away_raises_when_the_app_has_been_hidden_for_a_minute():
    signals = signals_of(AWAY, Pupil().does(10, "blur"), until_s=320)

    assert timeline(signals)[0] == (70.0, "The app has not been in front for 60 s")
    assert [signal.strength for signal in signals] == [Strength.WARN] * 4 + [Strength.STRONG]


@pytest.mark.parametrize("back", ["focus", "keypress", "answer"])
def test_away_is_silent_if_the_student_returns_in_time(back):
    assert signals_of(AWAY, Pupil().does(10, "blur").does(60, back), until_s=1000) == []


def test_away_is_silent_without_a_blur():
    assert signals_of(AWAY, Pupil().does(10, "keypress"), until_s=10_000) == []


def test_away_counts_from_the_first_blur_and_clears_on_return():
    pupil = Pupil().does(10, "blur").does(50, "blur").does(80, "focus")

    assert timeline(signals_of(AWAY, pupil)) == [
        (70.0, "The app has not been in front for 60 s"),
        (80.0, "cleared"),
    ]


def test_away_does_not_treat_a_zero_count_as_a_return():
    assert len(signals_of(AWAY, Pupil().does(10, "blur").does(20, "click", 0), until_s=75)) == 1


# low_recent_success


def test_low_recent_success_raises_at_seven_wrong_of_ten():
    pupil = Pupil().answers("-+-+-+----", skill="fractions")

    assert timeline(signals_of(LOW_RECENT_SUCCESS, pupil)) == [
        (100.0, "3 of the last 10 answers right at fractions")
    ]


@pytest.mark.parametrize("marks", ["-+-+-+-+-+-+", "------", "++++++++++------", ""])
def test_low_recent_success_is_silent_below_seven_wrong_of_ten(marks):
    assert signals_of(LOW_RECENT_SUCCESS, Pupil().answers(marks)) == []


def test_low_recent_success_clears_only_at_five_right():
    pupil = Pupil().answers("-------" + "+++++++++")

    signals = signals_of(LOW_RECENT_SUCCESS, pupil)

    assert [signal.raised for signal in signals] == [True] * 5 + [False]
    assert signals[-1].at_ms == START_MS + 120_000


def test_low_recent_success_is_strong_when_nearly_all_answers_are_wrong():
    assert signals_of(LOW_RECENT_SUCCESS, Pupil().answers("-" * 9))[-1].strength == Strength.STRONG


# wheel_spinning and its risk


def test_wheel_spinning_raises_at_ten_attempts_without_three_right_in_a_row():
    pupil = Pupil().answers("++-++-++-+", skill="common-denominator")

    assert timeline(signals_of(WHEEL_SPINNING, pupil)) == [
        (100.0, "10 tries at common-denominator, never three right in a row")
    ]


@pytest.mark.parametrize("marks", ["-" * 9, "+++" + "-" * 12, "------+++---", "+" * 30])
def test_wheel_spinning_is_silent_early_and_after_mastery(marks):
    assert signals_of(WHEEL_SPINNING, Pupil().answers(marks, skill="fractions")) == []


@pytest.mark.parametrize("detector", [WHEEL_SPINNING, WHEEL_SPIN_RISK])
def test_wheel_spinning_and_its_risk_are_silent_without_a_skill(detector):
    assert signals_of(detector, Pupil().answers("-" * 20, item="1")) == []


def test_wheel_spinning_counts_each_skill_separately():
    pupil = Pupil()
    for index in range(9):
        pupil.does(10 + index * 20, "answer", 0, skill="a").does(20 + index * 20, "answer", 0, skill="b")

    assert signals_of(WHEEL_SPINNING, pupil) == []


def test_wheel_spinning_clears_on_mastery_or_another_skill():
    mastered = Pupil().answers("-" * 10 + "+++", skill="a")
    elsewhere = Pupil().answers("-" * 10, skill="a").answers("+", from_s=110, skill="b")

    assert [signal.raised for signal in signals_of(WHEEL_SPINNING, mastered)] == [True, True, True, False]
    assert [signal.raised for signal in signals_of(WHEEL_SPINNING, elsewhere)] == [True, False]


def test_wheel_spinning_onset_and_evidence_come_from_the_current_skill():
    pupil = Pupil().answers("-" * 9, skill="b").answers("-" * 10, from_s=100, skill="a")
    pupil.answers("--", from_s=200, skill="b")

    signal = signals_of(WHEEL_SPINNING, pupil)[-1]

    assert signal.since_ms == START_MS + 200_000
    assert signal.evidence.observations == tuple(each.id for each in pupil.observations[-2:])


def test_wheel_spin_risk_raises_at_five_wrong_attempts_and_clears_at_the_tenth():
    signals = signals_of(WHEEL_SPIN_RISK, Pupil().answers("-" * 10, skill="fractions"))

    assert timeline(signals)[0] == (50.0, "0 of 5 tries at fractions right so far, not three in a row")
    assert [signal.raised for signal in signals] == [True] * 5 + [False]


@pytest.mark.parametrize(("from_try", "first_s"), [(4, 40.0), (6, 60.0)])
def test_wheel_spin_risk_waits_for_from_try_however_high_the_score(from_try, first_s):
    pupil = Pupil().answers("-" * 7, skill="fractions")

    signals = signals_of(WHEEL_SPIN_RISK, pupil, from_try=from_try, score=0.1, score_clear=0.1)

    assert timeline(signals)[0][0] == first_s


@pytest.mark.parametrize("marks", ["---", "+++------", "-+-+-+", "+-++-+"])
def test_wheel_spin_risk_is_silent_early_after_mastery_or_on_mixed_answers(marks):
    assert signals_of(WHEEL_SPIN_RISK, Pupil().answers(marks, skill="fractions")) == []


def test_wheel_spin_risk_clears_below_its_clear_threshold_or_on_another_skill():
    better = signals_of(WHEEL_SPIN_RISK, Pupil().answers("-----++", skill="a"))
    elsewhere = signals_of(
        WHEEL_SPIN_RISK, Pupil().answers("-----", skill="a").answers("-", from_s=60, skill="b")
    )

    assert [signal.raised for signal in better] == [True, True, False]
    assert [signal.raised for signal in elsewhere] == [True, False]


# rapid_guess


def test_rapid_guess_raises_at_three_fast_wrong_answers_of_five():
    pupil = Pupil().answers("----", every_s=3, item="4")

    signals = signals_of(RAPID_GUESS, pupil)

    assert timeline(signals) == [(19.0, "3 of the last 4 answers wrong and fast on item 4, each within 5 s")]


@pytest.mark.parametrize(
    ("marks", "every_s"),
    [("-----", 6), ("+++++", 2), ("-++-+", 2), ("---", 3)],
)
def test_rapid_guess_is_silent_on_slow_or_right_answers(marks, every_s):
    assert signals_of(RAPID_GUESS, Pupil().answers(marks, every_s=every_s)) == []


@pytest.mark.parametrize(("every_s", "is_told"), [(0, False), (0.001, False), (0.1, False), (0.3, True)])
def test_rapid_guess_is_silent_on_answers_submitted_together(every_s, is_told):
    assert bool(signals_of(RAPID_GUESS, Pupil().answers("+-+--", every_s=every_s))) is is_told


def test_rapid_guess_prefers_the_duration_reported_by_the_app():
    fast = Pupil().answers("---", every_s=60, duration_ms=2000, similar=True)
    slow = Pupil().answers("-----", every_s=2, duration_ms=20_000)

    assert signals_of(RAPID_GUESS, fast)[0].evidence.numbers["similar"] == 3
    assert signals_of(RAPID_GUESS, slow) == []


def test_rapid_guess_becomes_strong_and_clears_when_answers_slow_down():
    pupil = Pupil().answers("------", every_s=2).answers("+++++", from_s=60, every_s=20)

    signals = signals_of(RAPID_GUESS, pupil)

    assert max(signal.strength for signal in signals) == Strength.STRONG
    assert [signal.raised for signal in signals].count(False) == 1
    assert not signals[-1].raised


# hint_rush


def test_hint_rush_raises_at_three_hints_in_quick_succession():
    pupil = Pupil().does(10, "hint", 1, item="2").does(12, "hint", 2, item="2")
    pupil.does(14, "hint", 3, item="2", is_bottom=True)

    signals = signals_of(HINT_RUSH, pupil)

    assert timeline(signals) == [(14.0, "3 hints opened on item 2, each within 3 s")]
    assert signals[0].evidence.numbers == {"hints": 3, "last_hint_seen": 1}


def test_hint_rush_is_silent_on_hints_that_are_read():
    pupil = Pupil().does(10, "hint", 1).does(20, "hint", 2).does(30, "hint", 3)
    told_by_app = Pupil()
    for at_s in (10, 11, 12, 13):
        told_by_app.does(at_s, "hint", duration_ms=9000)

    assert signals_of(HINT_RUSH, pupil) == []
    assert signals_of(HINT_RUSH, told_by_app) == []


def test_hint_rush_does_not_count_a_first_hint_that_the_app_reports_as_read():
    pupil = Pupil().does(50, "hint", duration_ms=40_000)
    for at_s in (51, 52, 53):
        pupil.does(at_s, "hint", duration_ms=1000)

    assert timeline(signals_of(HINT_RUSH, pupil)) == [(53.0, "3 hints opened, each within 3 s")]


def test_hint_rush_clears_on_an_answer_or_after_a_minute():
    rush = [(10, 1), (11, 2), (12, 3)]
    by_answer, by_time, without = Pupil(), Pupil(), Pupil().does(10, "hint").does(11, "answer", 0)
    for at_s, level in rush:
        by_answer.does(at_s, "hint", level)
        by_time.does(at_s, "hint", level)
    by_answer.does(20, "answer", 0)

    assert timeline(signals_of(HINT_RUSH, by_answer))[-1] == (20.0, "cleared")
    assert timeline(signals_of(HINT_RUSH, by_time, until_s=100))[-1] == (72.0, "cleared")
    assert signals_of(HINT_RUSH, without) == []


@pytest.mark.parametrize(("at_s", "since_s"), [((10, 310, 610), []), ((10, 11, 610, 611, 612), [610])])
def test_hint_rush_forgets_brief_hints_from_minutes_ago(at_s, since_s):
    pupil = Pupil()
    for each in at_s:
        pupil.does(each, "hint", duration_ms=1000)

    assert [(signal.since_ms - START_MS) / 1000 for signal in signals_of(HINT_RUSH, pupil)] == since_s


def test_hint_rush_is_strong_at_five():
    pupil = Pupil()
    for at_s in range(10, 15):
        pupil.does(at_s, "hint")

    assert signals_of(HINT_RUSH, pupil)[-1].strength == Strength.STRONG
    assert signals_of(HINT_RUSH, pupil)[-2].strength == Strength.WARN


@pytest.mark.parametrize(
    ("detector", "pupil"),
    [
        (LOW_RECENT_SUCCESS, Pupil().answers("-" * 7)),
        (WHEEL_SPINNING, Pupil().answers("-" * 10, skill="a")),
        (WHEEL_SPIN_RISK, Pupil().answers("-" * 5, skill="a")),
        (RAPID_GUESS, Pupil().answers("-----", every_s=2)),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_answer_based_signal_clears_five_minutes_after_the_last_answer(detector, pupil):
    last_s = (pupil.observations[-1].at_ms - START_MS) / 1000

    signals = signals_of(detector, pupil, until_s=3000)

    assert timeline(signals)[-1] == (last_s + 300, "cleared")
    assert [signal.raised for signal in signals].count(False) == 1


@pytest.mark.parametrize(
    ("detector", "pupil"),
    [(LOW_RECENT_SUCCESS, Pupil().answers("-" * 8)), (RAPID_GUESS, Pupil().answers("-----", every_s=2))],
    ids=lambda value: getattr(value, "name", ""),
)
def test_expired_signal_is_raised_again_by_a_wrong_answer_but_not_a_right_one(detector, pupil):
    pupil.does(1000, "answer", 1).does(1001, "answer", 0)

    signals = [signal for signal in signals_of(detector, pupil) if signal.at_ms >= START_MS + 1_000_000]

    assert [(signal.at_ms, signal.since_ms) for signal in signals] == [(START_MS + 1_001_000,) * 2]


@pytest.mark.parametrize(
    ("detector", "pupil", "strengths", "since_s"),
    [
        (LOW_RECENT_SUCCESS, Pupil().answers("-" * 12), [WARN] * 2 + [STRONG] * 4, 10),
        (RAPID_GUESS, Pupil().answers("+-----++++", every_s=2), [WARN, *[STRONG] * 3, WARN, WARN, None], 12),
    ],
    ids=["low_recent_success", "rapid_guess"],
)
def test_sliding_answer_window_sets_the_strength_but_keeps_the_onset(detector, pupil, strengths, since_s):
    signals = signals_of(detector, pupil)

    assert [signal.strength if signal.raised else None for signal in signals] == strengths
    assert {signal.since_ms for signal in signals if signal.raised} == {START_MS + since_s * 1000}


# asked_for_help


def test_asked_for_help_raises_at_once_and_counts_repeats():
    pupil = Pupil().does(10, "help_request", item="5").does(60, "help_request", item="9")

    assert timeline(signals_of(ASKED_FOR_HELP, pupil)) == [
        (10.0, "Asked for help on item 5"),
        (60.0, "Asked for help 2 times, last on item 9"),
    ]


@pytest.mark.parametrize("marks", ["-----", "+++++", "-+-+"])
def test_asked_for_help_is_silent_without_a_request(marks):
    pupil = Pupil().answers(marks).does(100, "completion").does(110, "help_request", 0)

    assert signals_of(ASKED_FOR_HELP, pupil, until_s=5000) == []


def test_asked_for_help_clears_on_withdrawal_completion_mastery_or_expiry():
    taken_back = Pupil().does(10, "help_request").does(20, "help_request", 0)
    completed = Pupil().does(10, "help_request").does(30, "completion")
    mastered = Pupil().does(10, "help_request").answers("+-+++", from_s=20)
    long_ago = Pupil().does(10, "help_request")

    assert timeline(signals_of(ASKED_FOR_HELP, taken_back))[-1] == (20.0, "cleared")
    assert timeline(signals_of(ASKED_FOR_HELP, completed))[-1] == (30.0, "cleared")
    assert timeline(signals_of(ASKED_FOR_HELP, mastered))[-1] == (60.0, "cleared")
    assert timeline(signals_of(ASKED_FOR_HELP, long_ago, until_s=2000))[-1] == (910.0, "cleared")


def test_asked_for_help_spans_first_to_last_request_in_any_arrival_order():
    for first_s, second_s in ((10, 60), (60, 10)):
        pupil = Pupil().does(first_s, "help_request").does(second_s, "help_request")

        *_, again, over = signals_of(ASKED_FOR_HELP, pupil, until_s=2000)

        assert (again.since_ms - START_MS, over.at_ms - START_MS) == (10_000, 960_000)


def test_asked_for_help_is_not_cleared_by_an_earlier_completion():
    state, params = ASKED_FOR_HELP.start(), ASKED_FOR_HELP.Params()
    request = Pupil().does(10, "help_request").observations[0]
    earlier = Pupil().does(9, "completion").observations[0]

    state, _ = ASKED_FOR_HELP.advance(state, request, params)
    state, signals = ASKED_FOR_HELP.advance(state, earlier, params)

    assert signals == ()
    assert state.since_ms


# recovered


def test_recovered_raises_once_when_answers_go_well_again():
    pupil = Pupil().answers("-----" + "+" * 12)

    assert timeline(signals_of(RECOVERED, pupil)) == [(130.0, "8 of the last 10 answers right again")]


@pytest.mark.parametrize("marks", ["+" * 20, "-" * 20, "-+" * 10, "---+++++++"])
def test_recovered_is_silent_without_a_dip_or_without_success(marks):
    assert signals_of(RECOVERED, Pupil().answers(marks)) == []


# reference


def test_reference_doing_well_and_shift_are_disabled_by_default():
    off = {detector.name for detector in DETECTORS if not detector.Params().enabled}

    assert off == {"reference", "doing_well", "shift"}


def test_reference_raises_at_the_old_thresholds_and_clears_after_its_minute():
    pupil = Pupil()
    for at_s in (10, 20, 30):
        pupil.does(at_s, "error")

    assert timeline(signals_of(REFERENCE, pupil, until_s=200)) == [
        (30.0, "3 errors within 60 s"),
        (70.0, "cleared"),
    ]


@pytest.mark.parametrize(
    ("metric_type", "value", "times"),
    [("error", 1, 2), ("backspace", 1, 9), ("hesitation", 30, 3), ("error", 0, 9), ("keypress", 50, 9)],
)
def test_reference_is_silent_below_the_old_thresholds(metric_type, value, times):
    pupil = Pupil()
    for index in range(times):
        pupil.does(10 + index, metric_type, value)

    assert signals_of(REFERENCE, pupil, until_s=500) == []


@pytest.mark.parametrize(("third_s", "is_raised"), [(69, True), (70, False)])
def test_reference_counts_only_the_errors_of_the_last_sixty_seconds(third_s, is_raised):
    pupil = Pupil().does(10, "error").does(20, "error").does(third_s, "error")

    assert bool(signals_of(REFERENCE, pupil)) is is_raised


def test_reference_does_not_repeat_a_signal_for_a_zero_count_or_when_old_errors_expire():
    pupil = Pupil().does(10, "error").does(20, "error", 3).does(30, "error", 0)

    assert timeline(signals_of(REFERENCE, pupil, until_s=200)) == [
        (20.0, "4 errors within 60 s"),
        (80.0, "cleared"),
    ]


def test_reference_raises_a_separate_signal_for_each_condition():
    pupil = Pupil().does(10, "error", 5).does(10.2, "backspace", 12).does(10.4, "hesitation", 31)

    signals = signals_of(REFERENCE, pupil)
    last = {signal.detector: signal for signal in signals}

    assert sorted(last) == ["reference.corrections", "reference.errors", "reference.hesitation"]
    assert last["reference.errors"].strength == Strength.STRONG
    assert last["reference.corrections"].strength == Strength.WARN
    assert last["reference.hesitation"].strength == Strength.WEAK
    assert last["reference.errors"].evidence.thresholds == {"warn": 3, "strong": 5}


def test_reference_adds_up_counts_within_one_second():
    pupil = Pupil().does(10, "hesitation", 31).does(10.1, "error", 2).does(10.2, "error")

    assert timeline(signals_of(REFERENCE, pupil))[-2:] == [
        (10.2, "3 errors within 60 s"),
        (10.2, "Paused for 31 s"),
    ]


def test_reference_clears_one_condition_while_another_holds():
    pupil = Pupil().does(10, "error", 3).does(50, "backspace", 10)

    assert timeline(signals_of(REFERENCE, pupil, until_s=200))[-2:] == [(70.0, "cleared"), (110.0, "cleared")]


# All detectors


@pytest.mark.parametrize("detector", DETECTORS, ids=lambda detector: detector.name)
def test_each_detector_documents_its_rule_and_its_source(detector):
    doc = __import__(type(detector).__module__, fromlist=["DETECTOR"]).__doc__

    assert doc.startswith(f"{detector.name}:")
    assert "Rule:" in doc
    assert "Source:" in doc
    assert detector.version >= 1


@pytest.mark.parametrize(
    "detector",
    [detector for detector in DETECTORS if detector.name != "doing_well"],
    ids=lambda detector: detector.name,
)
def test_no_detector_raises_for_a_calm_student(detector):
    pupil = Pupil()
    for minute in range(20):
        at_s = minute * 60
        pupil.does(at_s + 5, "keypress", 30, item=f"{minute}", skill="s").does(at_s + 10, "backspace", 3)
        pupil.does(at_s + 25, "scrolling", 4).does(at_s + 40, "keypress", 12).does(at_s + 45, "backspace", 1)
        pupil.does(at_s + 55, "answer", minute % 4 != 3, item=f"{minute}", skill=f"s{minute // 8}")

    assert [signal for signal in signals_of(detector, pupil) if signal.raised] == []


@pytest.mark.parametrize(
    ("item", "said"), [("8", " on item 8"), ("item-8", " on item-8"), ("Item 8", " on Item 8"), ("", "")]
)
def test_on_item_does_not_repeat_the_word_item(item, said):
    assert on_item(item) == said
