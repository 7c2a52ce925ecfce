"""Lulls: a whole class pausing for the bell, an explanation or an outage is not reported as idle students."""

from unittest.mock import Mock

import pytest

from tests.detection.lesson import START_MS, Pupil, run, story
from usability.detection import engine
from usability.detection.classroom import ClassStuckOpened, EpisodeClosed, EpisodeOpened
from usability.detection.explain import explain
from usability.detection.policy import from_dict

STOP_S = 900


def works(pupil, from_s, until_s):
    for at_s in range(from_s, until_s, 10):
        pupil.does(at_s, "click", item="7")
    return pupil


def at_work(count, until_s=STOP_S, *, name="pupil"):
    """They stop within twenty seconds of one another, with an item open."""
    return [works(Pupil(f"{name}-{index}"), 0, until_s + index % 3 * 10) for index in range(count)]


def looking_away(pupils):
    return [pupil.does((pupil.observations[-1].at_ms - START_MS) / 1000 + 1, "blur") for pupil in pupils]


def told_of(decisions):
    return {each.episode.student_id for each in decisions if isinstance(each, EpisodeOpened)}


@pytest.mark.parametrize("leave", [looking_away, list], ids=["the app is closed", "nothing more comes"])
def test_the_end_of_a_lesson_is_no_signal_of_anybody(leave):
    assert run(*leave(at_work(24)), until_s=STOP_S + 3600)[1] == []


def test_nor_is_a_teacher_who_explains_for_six_minutes_or_the_pause_that_ends_then():
    pupils = [works(pupil, STOP_S + 360 + index, STOP_S + 900) for index, pupil in enumerate(at_work(24))]

    assert run(*pupils, until_s=STOP_S + 900)[1] == []


def test_a_stop_that_is_too_short_for_a_lull_interrupts_nobody():
    pupils = [works(pupil, STOP_S + 70 + index, STOP_S + 400) for index, pupil in enumerate(at_work(24))]

    _, decisions = run(*pupils, until_s=STOP_S + 400)

    assert told_of(decisions)
    assert not any(getattr(each, "interrupts", False) for each in decisions)


def test_who_does_not_come_back_with_the_others_is_told_within_three_minutes_as_absent_since_the_lull():
    back_s = STOP_S + 360
    stays, *others = looking_away(at_work(24))

    _, decisions = run(stays, *(works(one, back_s, back_s + 400) for one in others), until_s=back_s + 180)

    assert told_of(decisions) == {stays.student_id}
    assert decisions[0].episode.onset_ms >= START_MS + (back_s - 60) * 1000


def test_an_absence_long_after_a_lull_counts_from_its_own_beginning():
    first, *others = looking_away(at_work(5, 30))

    _, decisions = run(
        first.does(100, "completion").does(500, "click").does(510, "blur"),
        *(one.does(100, "completion") for one in others),
        until_s=600,
    )

    assert decisions[0].episode.onset_ms == START_MS + 510_000


def test_who_was_absent_alone_is_told_and_that_ends_without_success_when_the_class_has_gone_too():
    (early,) = looking_away(at_work(1, STOP_S - 200, name="early"))

    _, decisions = run(early, *looking_away(at_work(23)), until_s=STOP_S + 300)

    assert told_of(decisions) == {early.student_id}
    assert [each.episode.closed_by for each in decisions if isinstance(each, EpisodeClosed)] == ["lull"]


@pytest.mark.parametrize("then", [looking_away, list], ids=["closed the app", "sit still"])
def test_the_last_ones_at_a_quiz_are_told_until_they_leave_whatever_those_do_who_have_finished(then):
    finished = [pupil.does(STOP_S - 170, "completion") for pupil in at_work(18, STOP_S - 200, name="done")]
    last = at_work(6)

    _, decisions = run(*then(finished), *last, until_s=STOP_S + 1000)

    assert told_of(decisions) == {pupil.student_id for pupil in last}
    assert {each.episode.closed_by for each in decisions if isinstance(each, EpisodeClosed)} == {"left"}


def test_who_has_closed_the_app_is_not_excused_by_those_who_are_done():
    pupils = [*looking_away(at_work(1)), *answering(20, STOP_S, name="done")]

    assert told_of(run(*pupils, until_s=STOP_S + 300)[1]) == {"pupil-0"}


def test_nor_by_those_who_are_done_and_have_a_signal_that_is_not_forgotten_yet():
    done = [
        Pupil(f"done-{index}").does(5, "help_request").does(10, "completion", correct=False)
        for index in range(5)
    ]

    _, decisions = run(*looking_away(at_work(1, 20)), *done, until_s=100)

    assert "pupil-0" in told_of(decisions)


def test_a_class_that_stops_at_a_wrong_answer_is_stuck_and_gets_its_card():
    stuck = [pupil.does(STOP_S + 15, "answer", 0, item="7") for pupil in at_work(16)]

    _, decisions = run(*stuck, *at_work(8, STOP_S + 300, name="busy"), until_s=STOP_S + 300)

    assert told_of(decisions) == {pupil.student_id for pupil in stuck}
    assert any(isinstance(each, ClassStuckOpened) for each in decisions)


def answering(count, until_s, *, name="pupil"):
    """In content that sends nothing but answers; they stop within half a minute of one another."""
    return [
        Pupil(f"{name}-{index}").answers("+" * 10, from_s=until_s - 270 - index, every_s=30)
        for index in range(count)
    ]


@pytest.mark.parametrize(("earlier_s", "told"), [(0, 0), (120, 4)], ids=["the bell", "they are done"])
def test_who_stopped_at_a_right_answer_has_stopped_with_the_others_only_at_the_same_time(earlier_s, told):
    wrong = [pupil.does(STOP_S + 10, "answer", 0) for pupil in answering(4, STOP_S, name="wrong")]

    _, decisions = run(*wrong, *answering(20, STOP_S - earlier_s), until_s=STOP_S + 3600)

    assert len(told_of(decisions)) == told


def test_who_works_on_alone_after_the_lesson_is_looked_after_as_before():
    (alone,) = at_work(1, STOP_S + 400, name="alone")

    _, decisions = run(alone, *looking_away(at_work(23)), until_s=STOP_S + 600)

    assert told_of(decisions) == {alone.student_id}


def test_wrong_answers_and_requests_for_help_are_told_in_a_lull():
    wrong, asks, *others = looking_away(at_work(24))
    wrong.answers("---", from_s=STOP_S + 100)
    asks.does(STOP_S + 100, "help_request")

    assert told_of(run(wrong, asks, *others, until_s=STOP_S + 200)[1]) == {"pupil-0", "pupil-1"}


@pytest.mark.parametrize(("stop", "go_on", "told"), [(4, 0, 4), (5, 0, 0), (15, 9, 15), (16, 8, 0)])
def test_it_takes_five_pupils_and_two_thirds(stop, go_on, told):
    pupils = [*looking_away(at_work(stop)), *at_work(go_on, STOP_S + 300, name="busy")]

    assert len(told_of(run(*pupils, until_s=STOP_S + 300)[1])) == told


def warned_of(decisions):
    return {each.episode.student_id for each in decisions if getattr(each, "alert", "info") != "info"}


@pytest.mark.parametrize(("stop", "minutes", "warned"), [(12, 9, 0), (8, 9, 0), (7, 9, 7), (12, 11, 12)])
def test_a_third_that_falls_silent_at_once_is_listed_and_no_warning_for_ten_minutes(stop, minutes, warned):
    until_s = STOP_S + minutes * 60

    _, decisions = run(*at_work(stop), *at_work(24 - stop, until_s, name="busy"), until_s=until_s)

    assert (len(told_of(decisions)), len(warned_of(decisions))) == (stop, warned)


def test_who_stopped_at_another_time_than_that_third_is_a_warning():
    others = [*at_work(1, STOP_S - 100, name="early"), *at_work(1, STOP_S + 100, name="late")]

    _, decisions = run(*at_work(10), *others, *at_work(12, STOP_S + 500, name="busy"), until_s=STOP_S + 500)

    assert warned_of(decisions) == {"early-0", "late-0"}


def test_a_third_that_is_done_at_once_takes_no_warning_away():
    pupils = [*answering(10, STOP_S, name="done"), *at_work(1), *at_work(13, STOP_S + 400, name="busy")]

    assert warned_of(run(*pupils, until_s=STOP_S + 400)[1]) == {"pupil-0"}


def test_pupils_who_went_on_in_another_app_have_not_stopped():
    alone, *others = looking_away(at_work(24))
    elsewhere = [works(Pupil(one.student_id, "reading"), STOP_S + 30, STOP_S + 300) for one in others]

    assert told_of(run(alone, *others, *elsewhere, until_s=STOP_S + 300)[1]) == {alone.student_id}


def test_pupils_who_are_no_longer_on_the_roster_make_no_lull():
    pupils = looking_away(at_work(24))

    _, decisions = run(*pupils, until_s=STOP_S + 300, roster=frozenset({"pupil-0", "pupil-1"}))

    assert "pupil-0" in told_of(decisions)


@pytest.mark.parametrize(("others", "gravest"), [(4, "low"), (5, "high")])
def test_an_app_that_is_closed_outside_a_lesson_stays_information(others, gravest):
    roster = frozenset(f"{name}-{index}" for name in ("pupil", "busy") for index in range(12))
    pupils = [*looking_away(at_work(1)), *at_work(others, STOP_S + 900, name="busy")]

    _, decisions = run(*pupils, until_s=STOP_S + 800, roster=roster)

    assert story(decisions)[-1][2] == gravest


def test_who_sits_idle_outside_a_lesson_is_a_warning_all_the_same():
    roster = frozenset(f"pupil-{index}" for index in range(24))

    assert warned_of(run(*at_work(1), until_s=STOP_S + 400, roster=roster)[1]) == {"pupil-0"}


def test_a_profile_can_have_every_absence_told():
    profile = from_dict({"episodes": {"lull_minimum": 10_000}})

    assert len(told_of(run(*looking_away(at_work(24)), until_s=STOP_S + 300, profile=profile)[1])) == 24


def test_why_nobody_was_told_has_the_lull_for_an_answer_and_no_rule_of_absence_below_its_threshold():
    state, _ = run(*looking_away(at_work(24)), until_s=STOP_S + 300)

    found = explain(state, "pupil-0", now_ms=state.clock_ms)

    assert [each.status for each in found if each.status != "below"] == ["lull"]
    assert not {"away", "idle"} & {each.detector for each in found}


def test_a_classmate_is_looked_at_anew_only_after_a_change(monkeypatch):
    """Else the bell costs a class of a thousand fifty seconds, in which its worker does nothing else."""
    as_classmate = Mock(wraps=engine.as_classmate)
    monkeypatch.setattr(engine, "as_classmate", as_classmate)

    run(*looking_away(at_work(100, 30)), until_s=120)

    assert 100 <= as_classmate.call_count < 400
