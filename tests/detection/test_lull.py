"""Lulls: a whole class pausing for the bell, an explanation or an outage is not reported as idle students."""

from unittest.mock import Mock

import pytest

from tests.detection.lesson import START_MS, Pupil, episode_changes, run
from usability.detection import engine, lull
from usability.detection.classroom import ClassStuckOpened, EpisodeClosed, EpisodeOpened
from usability.detection.explain import explain
from usability.detection.kinds import SignalFamily
from usability.detection.policy import DEFAULT, from_dict

STOP_S = 900


def works(pupil, from_s, until_s):
    for at_s in range(from_s, until_s, 10):
        pupil.does(at_s, "click", item="7")
    return pupil


def at_work(count, until_s=STOP_S, *, name="pupil"):
    """Return students who stop within twenty seconds of each other, with an item open."""
    return [works(Pupil(f"{name}-{index}"), 0, until_s + index % 3 * 10) for index in range(count)]


def looking_away(pupils):
    return [pupil.does((pupil.observations[-1].at_ms - START_MS) / 1000 + 1, "blur") for pupil in pupils]


def told_of(decisions):
    return {each.episode.student_id for each in decisions if isinstance(each, EpisodeOpened)}


@pytest.mark.parametrize("leave", [looking_away, list], ids=["the app is closed", "nothing more comes"])
def test_whole_class_stopping_at_the_end_of_a_lesson_opens_no_episode(leave):
    assert run(*leave(at_work(24)), until_s=STOP_S + 3600)[1] == []


def test_whole_class_pausing_for_six_minutes_opens_no_episode():
    pupils = [works(pupil, STOP_S + 360 + index, STOP_S + 900) for index, pupil in enumerate(at_work(24))]

    assert run(*pupils, until_s=STOP_S + 900)[1] == []


def test_pause_that_ended_with_a_lull_does_not_add_to_a_later_pause():
    back_s = STOP_S + 660
    first, *others = at_work(24)
    works(works(first, back_s, back_s + 100), back_s + 130, back_s + 300)

    _, decisions = run(first, *(works(one, back_s, back_s + 300) for one in others), until_s=back_s + 300)

    assert [each.episode.reason.text for each in decisions if isinstance(each, EpisodeOpened)] == [
        "Paused for 40 s on item 7, then went on"
    ]
    assert not warned_of(decisions)


@pytest.mark.parametrize("minutes", [6, 20, 50])
def test_pause_that_the_app_reports_after_a_lull_is_ignored_however_long_the_lull(minutes):
    back_s = STOP_S + minutes * 60
    pupils = [works(one.does(back_s, "pause", minutes * 60), back_s, back_s + 300) for one in at_work(24)]

    assert run(*pupils, until_s=back_s + 300)[1] == []


def test_long_reported_pause_that_began_after_a_lull_counts():
    first, *others = at_work(24)
    works(first, STOP_S + 360, STOP_S + 600).does(STOP_S + 600, "completion")
    first.does(STOP_S + 1800, "pause", 1200)

    assert warned_of(run(first, *others, until_s=STOP_S + 1810)[1]) == {first.student_id}


def test_class_pause_too_short_for_a_lull_is_listed_but_does_not_interrupt():
    pupils = [works(pupil, STOP_S + 70 + index, STOP_S + 400) for index, pupil in enumerate(at_work(24))]

    _, decisions = run(*pupils, until_s=STOP_S + 400)

    assert told_of(decisions)
    assert not any(getattr(each, "interrupts", False) for each in decisions)


def test_student_who_stays_away_after_a_lull_is_reported_within_three_minutes():
    back_s = STOP_S + 360
    stays, *others = looking_away(at_work(24))

    _, decisions = run(stays, *(works(one, back_s, back_s + 400) for one in others), until_s=back_s + 180)

    assert told_of(decisions) == {stays.student_id}
    assert decisions[0].episode.onset_ms >= START_MS + (back_s - 60) * 1000


def test_absence_long_after_a_lull_has_its_own_onset():
    first, *others = looking_away(at_work(5, 30))

    _, decisions = run(
        first.does(100, "completion").does(500, "click").does(510, "blur"),
        *(one.does(100, "completion") for one in others),
        until_s=600,
    )

    assert decisions[0].episode.onset_ms == START_MS + 510_000


def test_earlier_absence_of_one_student_is_closed_by_the_lull():
    (early,) = looking_away(at_work(1, STOP_S - 200, name="early"))

    _, decisions = run(early, *looking_away(at_work(23)), until_s=STOP_S + 300)

    assert told_of(decisions) == {early.student_id}
    assert [each.episode.closed_by for each in decisions if isinstance(each, EpisodeClosed)] == ["lull"]


@pytest.mark.parametrize("then", [looking_away, list], ids=["closed the app", "sit still"])
def test_last_students_in_a_quiz_are_reported_although_the_others_have_finished(then):
    finished = [pupil.does(STOP_S - 170, "completion") for pupil in at_work(18, STOP_S - 200, name="done")]
    last = at_work(6)

    _, decisions = run(*then(finished), *last, until_s=STOP_S + 1000)

    assert told_of(decisions) == {pupil.student_id for pupil in last}
    assert {each.episode.closed_by for each in decisions if isinstance(each, EpisodeClosed)} == {"left"}


def test_away_is_not_excused_by_classmates_who_have_finished():
    pupils = [*looking_away(at_work(1)), *answering(20, STOP_S, name="done")]

    assert told_of(run(*pupils, until_s=STOP_S + 300)[1]) == {"pupil-0"}


def test_away_is_not_excused_by_finished_classmates_with_a_raised_signal():
    done = [
        Pupil(f"done-{index}").does(5, "help_request").does(10, "completion", correct=False)
        for index in range(5)
    ]

    _, decisions = run(*looking_away(at_work(1, 20)), *done, until_s=100)

    assert "pupil-0" in told_of(decisions)


def test_class_that_stops_after_a_wrong_answer_gets_a_card_instead_of_a_lull():
    stuck = [pupil.does(STOP_S + 15, "answer", 0, item="7") for pupil in at_work(16)]

    _, decisions = run(*stuck, *at_work(8, STOP_S + 300, name="busy"), until_s=STOP_S + 300)

    assert told_of(decisions) == {pupil.student_id for pupil in stuck}
    assert any(isinstance(each, ClassStuckOpened) for each in decisions)


def answering(count, until_s, *, name="pupil"):
    """Return students who send only right answers, and stop within half a minute of each other."""
    return [
        Pupil(f"{name}-{index}").answers("+" * 10, from_s=until_s - 270 - index, every_s=30)
        for index in range(count)
    ]


@pytest.mark.parametrize(("earlier_s", "told"), [(0, 0), (120, 4)], ids=["the bell", "they are done"])
def test_students_who_stop_after_a_right_answer_form_a_lull_only_if_simultaneous(earlier_s, told):
    wrong = [pupil.does(STOP_S + 10, "answer", 0) for pupil in answering(4, STOP_S, name="wrong")]

    _, decisions = run(*wrong, *answering(20, STOP_S - earlier_s), until_s=STOP_S + 3600)

    assert len(told_of(decisions)) == told


@pytest.mark.parametrize(
    ("stopped", "earlier_s", "is_unfinished", "context"),
    [(8, 200, True, "lull"), (8, 200, False, "lesson"), (5, 0, True, "group"), (4, 0, True, "lesson")],
)
def test_idling_is_shared_with_classmates_who_stopped_mid_work(stopped, earlier_s, is_unfinished, context):
    idle = Mock(family=SignalFamily.PAUSE, since_ms=START_MS, at_ms=START_MS + 120_000)
    silent = [lull.Classmate(START_MS - earlier_s * 1000, is_unfinished, has_own_reason=False)] * stopped
    working = [lull.Classmate(idle.at_ms, is_unfinished=True, has_own_reason=False)] * (10 - stopped)

    assert lull.classify_absence(idle, [*silent, *working], 10, DEFAULT.episodes) == context


def test_student_who_works_on_alone_after_a_lull_is_still_monitored():
    (alone,) = at_work(1, STOP_S + 400, name="alone")

    _, decisions = run(alone, *looking_away(at_work(23)), until_s=STOP_S + 600)

    assert told_of(decisions) == {alone.student_id}


def test_wrong_answers_and_help_requests_are_reported_during_a_lull():
    wrong, asks, *others = looking_away(at_work(24))
    wrong.answers("---", from_s=STOP_S + 100)
    asks.does(STOP_S + 100, "help_request")

    assert told_of(run(wrong, asks, *others, until_s=STOP_S + 200)[1]) == {"pupil-0", "pupil-1"}


@pytest.mark.parametrize(("stop", "go_on", "told"), [(4, 0, 4), (5, 0, 0), (15, 9, 15), (16, 8, 0)])
def test_lull_needs_five_students_and_two_thirds_of_those_present(stop, go_on, told):
    pupils = [*looking_away(at_work(stop)), *at_work(go_on, STOP_S + 300, name="busy")]

    assert len(told_of(run(*pupils, until_s=STOP_S + 300)[1])) == told


def warned_of(decisions):
    return {each.episode.student_id for each in decisions if getattr(each, "alert", "info") != "info"}


@pytest.mark.parametrize(("stop", "minutes", "warned"), [(12, 9, 0), (8, 9, 0), (7, 9, 7), (12, 11, 12)])
def test_third_of_a_class_going_idle_together_is_only_info_for_ten_minutes(stop, minutes, warned):
    until_s = STOP_S + minutes * 60

    _, decisions = run(*at_work(stop), *at_work(24 - stop, until_s, name="busy"), until_s=until_s)

    assert (len(told_of(decisions)), len(warned_of(decisions))) == (stop, warned)


def test_student_who_goes_idle_apart_from_an_idle_group_is_a_warning():
    others = [*at_work(1, STOP_S - 100, name="early"), *at_work(1, STOP_S + 100, name="late")]

    _, decisions = run(*at_work(10), *others, *at_work(12, STOP_S + 500, name="busy"), until_s=STOP_S + 500)

    assert warned_of(decisions) == {"early-0", "late-0"}


def test_third_of_a_class_finishing_together_does_not_soften_an_idle_warning():
    pupils = [*answering(10, STOP_S, name="done"), *at_work(1), *at_work(13, STOP_S + 400, name="busy")]

    assert warned_of(run(*pupils, until_s=STOP_S + 400)[1]) == {"pupil-0"}


def test_students_who_moved_to_another_app_do_not_form_a_lull():
    alone, *others = looking_away(at_work(24))
    elsewhere = [works(Pupil(one.student_id, "reading"), STOP_S + 30, STOP_S + 300) for one in others]

    assert told_of(run(alone, *others, *elsewhere, until_s=STOP_S + 300)[1]) == {alone.student_id}


def test_students_off_the_roster_do_not_form_a_lull():
    pupils = looking_away(at_work(24))

    _, decisions = run(*pupils, until_s=STOP_S + 300, roster=frozenset({"pupil-0", "pupil-1"}))

    assert "pupil-0" in told_of(decisions)


@pytest.mark.parametrize(("others", "gravest"), [(4, "low"), (5, "high")])
def test_away_outside_a_lesson_stays_at_low_severity(others, gravest):
    roster = frozenset(f"{name}-{index}" for name in ("pupil", "busy") for index in range(12))
    pupils = [*looking_away(at_work(1)), *at_work(others, STOP_S + 900, name="busy")]

    _, decisions = run(*pupils, until_s=STOP_S + 800, roster=roster)

    assert episode_changes(decisions)[-1][2] == gravest


def test_absence_that_ended_within_its_hold_does_not_date_the_end_of_the_next():
    pupil = Pupil().does(10, "blur").does(80, "focus").does(100, "blur")

    _, decisions = run(pupil, until_s=3000, profile=from_dict({"episodes": {"hold_s": 120}}))

    (episode,) = [each.episode for each in decisions if isinstance(each, EpisodeClosed)]
    assert episode.closed_ms > episode.opened_ms


def test_idle_outside_a_lesson_is_still_a_warning():
    roster = frozenset(f"pupil-{index}" for index in range(24))

    assert warned_of(run(*at_work(1), until_s=STOP_S + 400, roster=roster)[1]) == {"pupil-0"}


def test_profile_can_disable_lulls_with_a_high_minimum():
    profile = from_dict({"episodes": {"lull_minimum": 10_000}})

    assert len(told_of(run(*looking_away(at_work(24)), until_s=STOP_S + 300, profile=profile)[1])) == 24


def test_explanation_names_the_lull_and_omits_the_absence_detectors():
    state, _ = run(*looking_away(at_work(24)), until_s=STOP_S + 300)

    found = explain(state, "pupil-0", now_ms=state.clock_ms)

    assert [each.status for each in found if each.status != "below"] == ["lull"]
    assert not {"away", "idle"} & {each.detector for each in found}


def test_explanation_during_a_lull_still_shows_the_detectors_of_answers():
    state, _ = run(*at_work(24), until_s=STOP_S + 200)

    found = explain(state, "pupil-0", now_ms=state.clock_ms)

    assert {("lull", ""), ("below", "error_streak")} <= {(each.status, each.detector) for each in found}


def test_classmate_summary_is_recomputed_only_after_a_change(monkeypatch):
    """Otherwise the end of a lesson in a class of a thousand would block its worker for fifty seconds."""
    to_classmate = Mock(wraps=engine.to_classmate)
    monkeypatch.setattr(engine, "to_classmate", to_classmate)

    run(*looking_away(at_work(100, 30)), until_s=120)

    assert 100 <= to_classmate.call_count < 400
