"""The numbers in the text of a card are true of what the student did."""

import pytest

from tests.detection.lesson import Pupil, run, signals_of
from usability.detection.classroom import ClassStuckUpdated
from usability.detection.policy import ClassStuckPolicy, Profile
from usability.detection.registry import BY_NAME


def last_reason(name, pupil, **params):
    return [signal for signal in signals_of(BY_NAME[name], pupil, **params) if signal.raised][-1].reason.text


def doing(metric_type, times_s):
    pupil = Pupil()
    for at_s in times_s:
        pupil.does(at_s, metric_type)
    return pupil


def taking(seconds):
    pupil, at_s = Pupil(), 0
    for took_s in seconds:
        at_s += took_s
        pupil.does(at_s, "answer", duration_ms=took_s * 1000)
    return pupil


def test_guessing_does_not_imply_that_the_slower_answers_were_right():
    pupil = Pupil().answers("--", every_s=20).answers("---", from_s=33, every_s=3)

    assert last_reason("rapid_guess", pupil) == "3 of the last 5 answers wrong and fast, each within 5 s"


@pytest.mark.parametrize(
    ("clicks_s", "window_s", "text"),
    [
        ((0, 420, 460), 300, "2 long pauses within 8 min, the longest 7 min"),
        ((0, 200, 400), 300, "2 long pauses within 7 min, the longest 3 min"),
        ((0, 70, 145), 150, "2 long pauses within 3 min, the longest 75 s"),
        ((0, 40, 80), 90, "2 long pauses within 90 s, the longest 40 s"),
    ],
)
def test_pauses_fit_into_the_time_that_is_stated(clicks_s, window_s, text):
    assert last_reason("hesitation", doing("click", clicks_s), window_s=window_s) == text


@pytest.mark.parametrize(
    ("name", "metric_type", "times_s", "text"),
    [
        ("hesitation", "click", range(0, 280, 31), "At least 8 long pauses within 5 min, the longest 31 s"),
        (
            "dead_click",
            "dead_click",
            range(0, 90, 3),
            "Clicked what does not answer, at least 16 times within 120 s",
        ),
    ],
)
def test_count_that_has_reached_its_cap_is_not_stated_as_exact(name, metric_type, times_s, text):
    assert last_reason(name, doing(metric_type, times_s)) == text


def test_shift_does_not_call_every_answer_slow_while_the_student_catches_up():
    assert last_reason("shift", taking([10] * 15 + [20] * 12 + [6] * 2)) == (
        "The last 14 answers were slower than usual on average, the latest 6 s, usual 10 s"
    )


def test_help_request_that_arrives_late_does_not_become_the_last_one():
    pupil = Pupil().does(50, "help_request", item="9", skill="ratios")
    pupil.does(10, "help_request", item="3", skill="sums")

    signal = signals_of(BY_NAME["asked_for_help"], pupil)[-1]

    assert signal.reason.text == "Asked for help 2 times, last on item 9"
    assert (signal.item, signal.skill) == ("9", "")


def test_threshold_of_one_is_stated_in_the_singular():
    assert last_reason("error_streak", Pupil().answers("-", item="8"), warn=1) == "1 wrong answer on item 8"
    assert last_reason("error_streak", Pupil().does(1, "error"), warn=1) == "1 error"
    assert last_reason("pace_drop", taking([10] * 10 + [60]), times=1) == (
        "The last answer took much longer than usual: 60 s, usual 10 s"
    )


def test_class_card_with_one_student_left_is_stated_in_the_singular():
    stays, recovers = Pupil("a").answers("-----", item="8"), Pupil("b").answers("----+", item="8")

    _, decisions = run(stays, recovers, until_s=90, profile=Profile(class_stuck=ClassStuckPolicy(minimum=2)))

    updated = [decision for decision in decisions if isinstance(decision, ClassStuckUpdated)]
    assert updated[-1].card.reason.text == "1 of 2 pupils has a struggle signal on item 8"
