"""Detection for a whole classroom: ordering, late observations, class cards, rebuilding and snapshots."""

import random
import sys
import time
import timeit
from functools import partial
from itertools import product
from unittest.mock import Mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.detection.lesson import START_MS, Pupil, comparable, episode_changes, observed, run
from usability.detection import class_stuck, classroom, engine, ordering
from usability.detection.answer_times import times_of
from usability.detection.budget import Controls, Interval
from usability.detection.classroom import (
    AppHealth,
    ClassStuckClosed,
    ClassStuckOpened,
    ClassStuckUpdated,
    EpisodeClosed,
    EpisodeOpened,
    LeftOut,
    Recovered,
)
from usability.detection.detector import NEVER
from usability.detection.detectors.asked_for_help import AskedForHelp
from usability.detection.explain import explain
from usability.detection.kinds import SEVERITY_RANK, MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.policy import DEFAULT, REFERENCE, from_dict
from usability.detection.practice import SkillNorm
from usability.detection.registry import DETECTORS
from usability.detection.signals import Signal
from usability.detection.student import StudentState

ACCURACY = SignalFamily.ACCURACY


def words(decisions):
    """Return decisions as plain data, with times relative to the start and without the time-derived ids."""
    return [_relative(decision, START_MS) for decision in decisions]


def _relative(value, start_ms):
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    if isinstance(value, dict):
        return {
            key: (
                each - start_ms
                if key.endswith("_ms") and isinstance(each, int) and each
                else _relative(each, start_ms)
            )
            for key, each in value.items()
            if key != "id"
        }
    return [_relative(each, start_ms) for each in value] if isinstance(value, list | tuple) else value


# Order and lateness


def test_observation_up_to_a_second_late_is_folded_in_event_order():
    pupil = Pupil().does(10, "answer", 0).does(20, "answer", 0)
    pupil.does(29.5, "answer", 1, delay_s=0.7).does(30, "answer", 0)

    assert episode_changes(run(pupil, until_s=100)[1], ACCURACY) == []


def test_slightly_late_right_answer_prevents_an_episode_that_would_open_at_once():
    pupil = Pupil().answers("--", from_s=0).does(29.5, "answer", 1, delay_s=0.7).does(30, "answer", 0)

    assert run(pupil, until_s=100)[1] == []


def test_observation_waits_its_own_second_even_if_an_earlier_one_is_folded():
    pupil = Pupil().does(10, "click").does(10.9, "click").does(10.5, "click", delay_s=0.9)

    assert run(pupil, until_s=20)[0].late == 0


def test_duplicate_of_the_latest_buffered_observation_is_counted_once():
    pupil = Pupil().answers("--")
    pupil.observations.append(pupil.observations[-1])

    assert run(pupil, until_s=100)[1] == []


def test_observation_older_than_one_already_folded_is_skipped_as_late():
    pupil = Pupil().answers("---")
    late = Pupil("pupil-1").does(35, "answer", 1, delay_s=9)
    pupil.does(40, "answer", 0)
    observations = [*pupil.observations, msgspec.structs.replace(late.observations[0], id="late")]

    state, decisions = classroom.rebuild("room-1", observations, now_ms=START_MS + 50_000)

    assert [kind for _, kind, _ in episode_changes(decisions, ACCURACY)] == [
        "EpisodeOpened",
        "EpisodeUpdated",
    ]
    assert state.late == 1


def test_delayed_batch_is_evaluated_in_event_time():
    pupil = Pupil()
    for index in range(5):
        pupil.does(10 + index * 10, "answer", 0, delay_s=60 - 10 - index * 10, item="8")

    _, decisions = run(pupil, until_s=60.5)

    assert episode_changes(decisions, ACCURACY)[0] == (35.0, "EpisodeOpened", "medium")
    assert episode_changes(decisions, ACCURACY)[-1] == (50.0, "EpisodeEscalated", "high")


@pytest.mark.parametrize("delay_s", [601, 86_400])
def test_observation_over_ten_minutes_old_on_receipt_raises_no_signal(delay_s):
    pupil = Pupil()
    for index in range(8):
        pupil.does(10 + index, "answer", 0, delay_s=delay_s)
    pupil.does(20, "help_request", delay_s=delay_s)

    state, decisions = run(pupil, until_s=delay_s + 2000)

    assert decisions == []
    assert state.late == 9
    assert state.desks == {}


def test_observation_marked_late_by_the_client_raises_no_signal():
    pupil = Pupil().answers("-----", late=True).does(60, "help_request", late=True)

    assert run(pupil, until_s=500)[1] == []


def test_future_timestamp_is_capped_at_the_receipt_time():
    pupil = Pupil().does(310, "answer", 0, delay_s=-300)

    assert pupil.observations[0].at_ms == START_MS + 10_000


def test_help_request_is_reported_on_receipt_even_after_newer_observations():
    pupil = Pupil().answers("+++").does(12, "help_request", delay_s=30)

    _, decisions = run(pupil, until_s=42)

    assert [(type(each), each.episode.onset_ms) for each in decisions] == [(EpisodeOpened, START_MS + 12_000)]


def test_new_help_request_is_reported_even_if_its_id_precedes_all_remembered_ones():
    """Ids start with the receipt time, and the clock of one web process may be behind another's."""
    pupil = Pupil()
    for at_s in range(10, 10 + ordering.AT_ONCE_IDS):
        pupil.does(at_s, "help_request")
    pupil.does(30, "completion").does(40, "help_request")
    pupil.observations[-1] = msgspec.structs.replace(pupil.observations[-1], id="a")

    _, decisions = run(pupil, until_s=41)

    assert len([each for each in decisions if isinstance(each, EpisodeOpened)]) == 2


def test_duplicate_help_request_is_reported_once():
    pupil = Pupil().does(12, "help_request")

    _, decisions = classroom.rebuild("room-1", pupil.observations * 3, now_ms=START_MS + 90_000)

    assert len(decisions) == 1


@pytest.mark.parametrize("again_s", [10.5, 30], ids=["still buffered", "folded"])
@pytest.mark.parametrize("which", [0, -1], ids=["forgotten", "remembered"])
def test_duplicate_is_recognised_among_more_help_requests_than_are_remembered(which, again_s):
    pupil = Pupil()
    for number in range(ordering.AT_ONCE_IDS + 1):
        pupil.does(10 + number / 100, "help_request")
    once = run(pupil, until_s=40)[1]
    again_ms = START_MS + round(again_s * 1000)
    pupil.observations.append(msgspec.structs.replace(pupil.observations[which], received_ms=again_ms))

    assert run(pupil, until_s=40)[1] == once


@pytest.mark.parametrize("metric_type", ["help_request", "keypress"])
def test_first_metric_with_value_zero_causes_no_decision(metric_type):
    assert run(Pupil().does(10, metric_type, 0), until_s=60)[1] == []


def test_hint_of_level_zero_is_activity_like_any_other_hint():
    def lesson(level):
        pupil = Pupil().does(10, "answer", 0).does(100, "hint", level)
        state, decisions = run(pupil, until_s=200)
        (desk,) = state.desks.values()
        return episode_changes(decisions), desk.unpacked().student.last_activity_ms

    assert lesson(0) == lesson(1)


def test_detector_error_on_a_help_request_skips_only_that_observation(monkeypatch):
    monkeypatch.setattr(AskedForHelp, "_asked", Mock(side_effect=ZeroDivisionError))
    pupil = Pupil().does(5, "help_request").answers("---")

    _, (left_out, *others) = run(pupil, until_s=60)

    assert left_out == LeftOut("pupil-1", "maths", "help_request", "ZeroDivisionError")
    assert episode_changes(others) == [(35.0, "EpisodeOpened", "medium")]


def test_reorder_buffer_overflow_is_folded_early(monkeypatch):
    monkeypatch.setattr(classroom, "PENDING_LIMIT", 5)
    pupil = Pupil()
    for index in range(40):
        pupil.does(10 + index / 1000, "keypress")

    state, _ = run(pupil, until_s=10.05)

    assert len(state.desks["pupil-1", "maths"].unpacked().pending) == 5


def test_out_of_order_batch_is_gathered_before_it_is_folded():
    pupil = Pupil().does(20, "answer", 0, delay_s=5).does(10, "answer", 0, delay_s=15)
    first, second = pupil.observations

    state, _ = classroom.step(classroom.start("room-1"), [first], now_ms=START_MS + 25_100)
    state, _ = classroom.step(state, [second], now_ms=START_MS + 26_000)

    assert state.late == 0


# Whole sequences


def test_error_streak_opens_updates_escalates_and_closes_one_episode():
    pupil = Pupil().answers("+++-----", item="8", skill="s1")
    pupil.answers("+" * 9, from_s=130, item="9", skill="s2")

    _, decisions = run(pupil, until_s=400)

    assert episode_changes(decisions) == [
        (65.0, "EpisodeOpened", "medium"),
        (70.0, "EpisodeUpdated", "medium"),
        (80.0, "EpisodeEscalated", "high"),
        (140.0, "EpisodeClosed", "high"),
    ]


def test_calm_class_causes_no_decisions():
    pupils = [Pupil(f"pupil-{index}") for index in range(20)]
    for index, pupil in enumerate(pupils):
        for minute in range(15):
            at_s = minute * 60 + index
            pupil.does(at_s + 5, "keypress", 30, item=f"{minute}").does(at_s + 6, "backspace", 3)
            pupil.does(at_s + 30, "mouse_movement", 900).does(at_s + 40, "click", 2)
            pupil.does(
                at_s + 50, "answer", (minute + index) % 4 != 0, item=f"{minute}", skill=f"s{minute // 5}"
            )

    assert run(*pupils, until_s=900)[1] == []


def test_recovery_is_reported_only_for_a_student_who_had_an_episode():
    struggled = Pupil("one").answers("-" * 6).answers("+" * 12, from_s=100)
    slipped = Pupil("two").answers("-+--+-" + "+" * 12)

    _, decisions = run(struggled, slipped, until_s=400)

    recovered = [each for each in decisions if isinstance(each, Recovered)]
    assert [(each.student_id, each.reason.text) for each in recovered] == [
        ("one", "8 of the last 10 answers right again")
    ]


@pytest.mark.parametrize(("from_s", "is_told"), [(800, True), (1000, False)])
def test_recovery_is_reported_only_within_15_minutes_of_an_episode(from_s, is_told):
    pupil = Pupil().answers("-----+").does(500, "completion").answers("+" * 8, from_s=from_s)

    assert any(isinstance(each, Recovered) for each in run(pupil, until_s=1200)[1]) is is_told


def test_reference_episode_does_not_lead_to_a_recovery_card():
    slipped = Pupil().answers("-+" * 5 + "+" * 12).does(1, "backspace", 25)

    _, decisions = run(
        slipped, until_s=400, profile=from_dict({"detectors": {"reference": {"enabled": True}}})
    )

    assert {each.episode.family for each in decisions if isinstance(each, EpisodeOpened)} == {"reference"}
    assert not [each for each in decisions if isinstance(each, Recovered)]


def test_each_app_of_a_student_has_its_own_state_and_profile():
    maths, music = Pupil().answers("--"), Pupil(app_name="music").answers("--")
    strict = from_dict({"detectors": {"error_streak": {"warn": 2, "strong": 3}}})

    state, decisions = run(maths, music, until_s=60, app_profiles={"music": strict})

    assert sorted(state.desks) == [("pupil-1", "maths"), ("pupil-1", "music")]
    assert [each.episode.app_name for each in decisions] == ["music"]


def folded_on(state, pupil: Pupil, until_s: float, profile):
    """Fold the student's observations from the state's clock to `until_s`. Return the new state and decisions."""
    now_ms = START_MS + round(until_s * 1000)
    between = [one for one in pupil.observations if state.clock_ms < one.received_ms <= now_ms]
    return classroom.step(state, between, now_ms=now_ms, profile=profile)


@pytest.mark.parametrize(
    ("name", "pupil"), [("error_streak", Pupil().answers("++++-----")), ("idle", Pupil().answers("-"))]
)
def test_disabling_a_detector_closes_the_episode_of_its_raised_signal(name, pupil):
    """Otherwise it would stay for the rest of the session, become critical and hide others of its family."""
    off = from_dict({"detectors": {name: {"enabled": False}, "low_recent_success": {"enabled": False}}})
    state, _ = folded_on(classroom.start("room-1"), pupil, 200, DEFAULT)
    (episode,) = [one for one in classroom.open_episodes(state) if name in [f.detector for f in one.findings]]

    state, decisions = folded_on(state, pupil.does(210, "keypress", 3), 211.5, off)
    state, later = folded_on(state, pupil, 300, off)

    closed = [one.episode for one in decisions + later if isinstance(one, EpisodeClosed)]
    assert [(one.severity, one.closed_ms >= one.opened_ms) for one in closed if one.id == episode.id] == [
        (episode.severity, True)
    ]


@pytest.mark.parametrize(
    ("name", "raised"),
    [("error_streak", {"warn": 10, "strong": 20}), ("hint_avoid", {"wrong": 10})],
)
def test_right_answer_clears_a_signal_whose_threshold_was_raised_meanwhile(name, raised):
    pupil = Pupil().does(1, "hint").answers("------+", item="8")
    state, _ = folded_on(classroom.start("room-1"), pupil, 55, DEFAULT)
    assert name in [finding.detector for one in classroom.open_episodes(state) for finding in one.findings]

    state, _ = folded_on(state, pupil, 100, from_dict({"detectors": {name: raised}}))

    assert classroom.open_episodes(state) == []


def test_re_enabled_detector_starts_from_a_fresh_state():
    """Otherwise its last observation of a student who has worked ever since would start an idle period."""
    off, pupil = from_dict({"detectors": {"idle": {"enabled": False}}}), Pupil().answers("-")
    for second in range(30, 600, 20):
        pupil.does(second, "keypress", 3)
    state, _ = folded_on(classroom.start("room-1"), pupil, 20, DEFAULT)
    state, _ = folded_on(state, pupil, 400, off)

    _, decisions = folded_on(state, pupil, 600, DEFAULT)

    assert episode_changes(decisions, SignalFamily.PAUSE) == []


def test_silent_student_is_forgotten_after_two_hours():
    state, _ = run(Pupil().answers("+"), until_s=7100)
    assert len(state.desks) == 1

    state, _ = run(Pupil().answers("+"), until_s=7300)
    assert state.desks == {}


@pytest.mark.parametrize(
    ("metric_type", "patient"),
    [
        ("keypress", {"episodes": {"left_s": 86_400}}),
        ("help_request", {"detectors": {"asked_for_help": {"expire_s": 7200}}}),
    ],
)
def test_open_episode_closes_when_its_student_is_forgotten(metric_type, patient):
    state, decisions = run(Pupil().does(1, metric_type), until_s=7300, profile=from_dict(patient))

    assert episode_changes(decisions)[-1][:2] == (7200.0, "EpisodeClosed")
    assert (state.desks, state.told) == ({}, {})


def test_forgotten_student_no_longer_counts_as_a_classmate():
    yesterday, today = Pupil("one").does(10, "blur"), Pupil("two").does(86_400, "blur")

    assert episode_changes(run(yesterday, today, until_s=86_470)[1])[-1] == (86_460.0, "EpisodeOpened", "low")


def test_student_returning_next_day_within_one_step_starts_with_fresh_practice():
    two_days = Pupil().answers("-----").answers("+", from_s=86_400)

    state, _ = run(two_days, until_s=86_500)

    first_day, _ = run(Pupil().answers("+"), until_s=100)
    assert [desk.unpacked().student.record.practice for desk in state.desks.values()] == [
        desk.unpacked().student.record.practice for desk in first_day.desks.values()
    ]


def test_metrics_of_unknown_types_change_no_decision():
    pupil = Pupil().answers("---")
    for at_s in range(10, 90, 7):
        pupil.does(at_s + 0.5, "eye_gaze", 3)

    assert episode_changes(run(pupil, until_s=100)[1]) == episode_changes(
        run(Pupil().answers("---"), until_s=100)[1]
    )


@pytest.mark.parametrize("leaves", ["blur", "keypress"], ids=["app hidden", "app left open"])
def test_work_in_another_app_ends_idle_and_away_in_the_first(leaves):
    first = Pupil().answers("-", item="1").does(20, leaves)
    second = Pupil(app_name="reading")
    for at_s in range(200, 900, 10):
        second.does(at_s, "keypress", 3)

    alone, _ = run(first, until_s=800)
    both, _ = run(first, second, until_s=800)

    assert len(classroom.open_episodes(alone)) == 1
    assert classroom.open_episodes(both) == []


@pytest.mark.parametrize(
    ("there", "closed_s"),
    [
        (Pupil(app_name="reading").does(100, "keypress", 3), [110.0]),
        (Pupil(app_name="reading").does(100, "keypress", 0), []),
        (Pupil(app_name="reading").does(100, "pause", 5), []),
        (Pupil(app_name="reading").does(15, "keypress", 3, delay_s=85), []),
    ],
    ids=["work", "a count of nothing", "no work", "work from before"],
)
def test_only_newer_real_activity_in_another_app_ends_an_absence(there, closed_s):
    _, decisions = run(Pupil().does(20, "blur"), there, until_s=112)

    assert episode_changes(decisions) == [
        (80.0, "EpisodeOpened", "low"),
        *((at_s, "EpisodeClosed", "low") for at_s in closed_s),
    ]


@pytest.mark.parametrize("is_report_first", [True, False])
@pytest.mark.parametrize(("back_s", "paused_s", "episodes"), [(700, 690, 0), (740, 40, 1)])
def test_reported_pause_does_not_count_if_it_was_spent_in_another_app(
    back_s, paused_s, episodes, is_report_first
):
    here, there = Pupil().does(10, "click"), Pupil(app_name="reading")
    for at_s in range(20, 700, 10):
        there.does(at_s, "keypress", 3)
    here.does(700, "click").does(back_s + (-0.1 if is_report_first else 0.1), "pause", paused_s)

    _, decisions = run(here, there, until_s=760)

    assert sum(isinstance(each, EpisodeOpened) for each in decisions) == episodes


@pytest.mark.parametrize(
    "controls",
    [
        Controls(elsewhere={"pupil-1": [Interval(START_MS + 20_000, START_MS + 2_700_000)]}),
        Controls(lesson_ends_ms=START_MS + 20_000),
    ],
    ids=["another class's lesson", "after the lesson"],
)
def test_reported_pause_does_not_count_if_the_student_had_left_the_lesson(controls):
    pupil = Pupil().does(10, "click").does(2800, "pause", 2790).does(2800, "click")

    assert episode_changes(run(pupil, until_s=2830, controls=controls)[1]) == []


def test_work_in_another_app_ends_an_absence_restored_from_a_snapshot():
    missing, _ = run(Pupil().answers("-", item="1").does(20, "blur"), until_s=400)
    second = Pupil(app_name="reading").does(401, "keypress", 3)
    saved = classroom.decode(classroom.encode(missing))

    _, decisions = classroom.step(saved, observed(second), now_ms=START_MS + 800_000)

    assert len(classroom.open_episodes(missing)) == 1
    assert decisions == classroom.step(missing, observed(second), now_ms=START_MS + 800_000)[1]


# Class cards


def stuck(count: int, *, item: str = "7", every_s: float = 3, skill: str = "") -> list[Pupil]:
    metadata = {"skill": skill} if skill else {"item": item}
    return [
        Pupil(f"stuck-{index}").answers("---", from_s=100 + index, every_s=every_s, **metadata)
        for index in range(count)
    ]


def working(count: int) -> list[Pupil]:
    return [Pupil(f"busy-{index}").answers("+" * 8, every_s=20, item=f"{index}") for index in range(count)]


def test_four_students_stuck_on_an_item_open_a_card_instead_of_interrupting_singly():
    state, decisions = run(*stuck(4), *working(4), until_s=150)

    cards = [each for each in decisions if isinstance(each, ClassStuckOpened)]
    singles = [each for each in decisions if isinstance(each, EpisodeOpened)]
    assert [(each.card.topic.kind, each.card.topic.name, each.interrupts) for each in cards] == [
        ("item", "7", True)
    ]
    assert cards[0].card.reason.text == "4 of 8 pupils have a struggle signal on item 7"
    assert cards[0].card.students == ("stuck-0", "stuck-1", "stuck-2", "stuck-3")
    assert [each.held_back for each in singles] == ["class_card"] * 4
    assert len(state.cards) == 1


def test_single_pause_does_not_count_for_a_card_however_long_it_was():
    pupils = [Pupil(f"pupil-{index}").does(10, "click", item="7").does(370, "click") for index in range(8)]
    without_idle = from_dict({"detectors": {"idle": {"enabled": False}}})

    state, _ = run(*pupils, until_s=400, profile=without_idle)

    assert len(classroom.open_episodes(state)) == 8
    assert state.cards == {}


@pytest.mark.parametrize(
    ("metric_type", "at_s", "cards"), [("pause", [50], 0), ("pause", [50, 100], 1), ("click", [0], 1)]
)
def test_single_pause_does_not_count_for_a_card_but_two_pauses_or_idling_do(metric_type, at_s, cards):
    pupils = [Pupil(f"pupil-{index}") for index in range(4)]
    for pupil, each in product(pupils, at_s):
        pupil.does(each, metric_type, 40, item="7")
    pupils[0] = stuck(1)[0]

    assert len(run(*pupils, until_s=130)[0].cards) == cards


def test_card_opens_when_a_second_pause_joins_the_open_episode_of_the_first():
    pupils = [
        Pupil(f"pupil-{index}").does(50, "pause", 40, item="7").does(100, "pause", 40, item="7")
        for index in range(4)
    ]

    state, _ = run(*pupils, until_s=110)

    assert [(card.topic.name, len(card.students)) for card in state.cards.values()] == [("7", 4)]


def test_card_opens_when_students_with_open_episodes_move_to_the_same_item():
    pupils = [
        Pupil(f"stuck-{index}").answers("---+", item=f"{index}").does(45, "error", 3, item="7")
        for index in range(4)
    ]

    state, decisions = run(*pupils, until_s=60)

    assert [each.episode.item for each in decisions if isinstance(each, EpisodeOpened)] == list("0123")
    assert [(card.topic.name, len(card.students)) for card in state.cards.values()] == [("7", 4)]


def test_card_opens_on_an_item_that_the_headlines_of_the_episodes_do_not_name():
    pupils = [
        Pupil(f"stuck-{index}").answers("--+--+--+-+").answers("---", from_s=120, every_s=20, item="7")
        for index in range(4)
    ]

    state, _ = run(*pupils, until_s=170)

    assert {each.reason.text for each in classroom.open_episodes(state)} == {"3 of the last 10 answers right"}
    assert [(card.topic.name, len(card.students)) for card in state.cards.values()] == [("7", 4)]


def test_card_opens_when_open_episodes_reach_an_item_that_a_held_signal_already_names():
    pupils = [Pupil(f"stuck-{index}").answers("--+--+--+-+") for index in range(4)]
    for pupil in pupils:
        for second in (120, 121, 122):
            pupil.does(second, "hint", item="7")
        pupil.does(124, "error", 3, item="7")

    state, _ = run(*pupils, until_s=130)

    assert {each.family for each in classroom.open_episodes(state)} == {SignalFamily.ACCURACY}
    assert [(card.topic.name, len(card.students)) for card in state.cards.values()] == [("7", 4)]


def test_card_opens_at_the_next_error_once_a_held_signal_completes_the_group():
    first = [Pupil(f"stuck-{index}").answers("---", from_s=10, every_s=20, item="7") for index in range(3)]
    last = Pupil("last").answers("---", from_s=60, every_s=2, item="7")
    first[0].does(70, "error", item="7")

    state, _ = run(*first, last, until_s=75)

    assert "last" not in {each.student_id for each in classroom.open_episodes(state)}
    assert [(card.topic.name, len(card.students)) for card in state.cards.values()] == [("7", 4)]


@pytest.mark.parametrize("skill", ["", "fractions"])
def test_card_still_stands_for_its_students_when_their_headlines_no_longer_name_its_item(skill):
    pupils = [
        Pupil(f"stuck-{index}")
        .answers("-+", item="6", skill=skill)
        .answers("-" * 8, from_s=30, every_s=7, item="7", skill=skill)
        for index in range(4)
    ]

    state, decisions = run(*pupils, until_s=90)

    assert [type(each) for each in decisions if getattr(each, "interrupts", False)] == [ClassStuckOpened]
    reasons = explain(state, "stuck-0", now_ms=state.clock_ms)
    assert ("low_recent_success", "class_card") in {(each.detector, each.held_back) for each in reasons}


def test_card_opens_for_a_skill_when_the_items_differ():
    pupils = [
        Pupil(f"stuck-{index}").answers("---", from_s=100, every_s=3, item=f"{index}", skill="fractions")
        for index in range(4)
    ]

    _, decisions = run(*pupils, until_s=150)

    cards = [each for each in decisions if isinstance(each, ClassStuckOpened)]
    assert [each.card.reason.text for each in cards] == ["4 of 4 pupils have a struggle signal at fractions"]


@pytest.mark.parametrize(
    ("elsewhere", "cards", "held_back"),
    [(1, [("item", 4)], ""), (3, [("item", 4)], ""), (4, [("item", 4), ("skill", 8)], "class_card")],
)
def test_skill_card_opens_beside_an_item_card_only_if_enough_other_students_are_stuck(
    elsewhere, cards, held_back
):
    on_one_item = [
        Pupil(f"stuck-{index}").answers("---", from_s=100, every_s=3, item="7", skill="fractions")
        for index in range(4)
    ]
    others = [
        Pupil(f"other-{index}").answers("---", from_s=130, every_s=3, item=f"{index}", skill="fractions")
        for index in range(elsewhere)
    ]

    _, decisions = run(*on_one_item, *others, until_s=160)

    opened = [each.card for each in decisions if isinstance(each, ClassStuckOpened)]
    assert [(card.topic.kind, len(card.students)) for card in opened] == cards
    first_other = next(
        each for each in decisions if isinstance(each, EpisodeOpened) and each.episode.student_id == "other-0"
    )
    assert first_other.held_back == held_back


def test_skill_card_takes_over_when_the_class_spreads_from_an_item_over_its_skill():
    pupils = [
        Pupil(f"stuck-{index}").answers("---", from_s=100, every_s=8, item="7", skill="fractions")
        for index in range(4)
    ]
    for index, pupil in enumerate(pupils[:3]):
        pupil.does(160 + 10 * index, "answer", 0, item=f"other-{index}", skill="fractions")

    state, _ = run(*pupils, until_s=190)

    assert [(topic.name, len(card.students)) for topic, card in state.cards.items()] == [("fractions", 4)]


def test_skill_card_takes_over_when_all_evidence_on_the_item_leaves_the_window_at_once():
    pupils = [
        Pupil(f"stuck-{index}").answers("---", from_s=100 + index, every_s=8, item="7", skill="fractions")
        for index in range(4)
    ]
    for index, pupil in enumerate(pupils):
        for at_s in range(375, 380):
            pupil.does(at_s, "hint", item=f"other-{index}", skill="fractions")

    state, _ = run(*pupils, until_s=430)

    assert [(topic.name, len(card.students)) for topic, card in state.cards.items()] == [("fractions", 4)]


def test_card_on_an_item_of_another_skill_does_not_hold_back_a_skill_card():
    at_geometry = [
        Pupil(f"stuck-{index}").answers("---", from_s=100, every_s=8, item="7", skill="geometry")
        for index in range(4)
    ]
    others = [Pupil(f"other-{index}") for index in range(3)]
    for index, pupil in enumerate([at_geometry[0], *others]):
        for at_s in range(160, 165):
            pupil.does(at_s, "hint", item=f"other-{index}", skill="fractions")

    state, _ = run(*at_geometry, *others, until_s=215)

    assert {topic.name: len(card.students) for topic, card in state.cards.items()} == {"7": 4, "fractions": 4}


@pytest.mark.parametrize(
    "pupils",
    [
        stuck(3),
        [*stuck(4), *working(20)],  # a quarter of 24 is six
        [Pupil(f"pupil-{index}").answers("---", item=f"{index}") for index in range(4)],
    ],
    ids=["three pupils", "four of twenty-four", "four items"],
)
def test_too_few_students_on_one_item_open_no_card(pupils):
    _, decisions = run(*pupils, until_s=150)

    assert not [each for each in decisions if isinstance(each, ClassStuckOpened)]


@pytest.mark.parametrize(("in_each", "cards"), [(2, []), (4, [("french", 4), ("maths", 4)])])
def test_same_item_name_in_two_apps_is_two_card_topics(in_each, cards):
    pupils = [
        Pupil(f"{app_name}-{index}", app_name).answers("---", from_s=100, every_s=3, item="1", skill="1")
        for app_name in ("french", "maths")
        for index in range(in_each)
    ]

    state, _ = run(*pupils, until_s=150)

    assert sorted((card.topic.app_name, len(card.students)) for card in state.cards.values()) == cards
    assert len({card.id for card in state.cards.values()}) == len(cards)


@pytest.mark.parametrize(("earlier_s", "cards"), [(250, 1), (400, 0)])
def test_signal_older_than_five_minutes_does_not_count_for_a_card(earlier_s, cards):
    lasting = from_dict({"detectors": {"error_streak": {"forget_s": 900}}})
    early = Pupil().answers("---", from_s=100 - earlier_s, item="7").does(125 - earlier_s, "blur")

    assert len(run(early, *stuck(3), until_s=150, profile=lasting)[0].cards) == cards


def test_only_struggle_families_count_for_a_card():
    """This calls `counts_for_card` directly, because no detector of the other families names an item yet."""
    (desk,) = run(*stuck(1), until_s=150)[0].desks.values()
    signal = engine.raised_signals(desk.unpacked().student)[0]

    left_out = {
        one
        for one in SignalFamily
        if not class_stuck.counts_for_card(msgspec.structs.replace(signal, family=one))
    }

    assert left_out == {"away", "rating", "app_health", "recovery", "reference"}


def test_only_enrolled_students_count_as_active_for_a_card():
    pupils = [*stuck(4), *working(20)]

    _, decisions = run(*pupils, until_s=150, roster=frozenset(f"stuck-{index}" for index in range(4)))

    assert [each.card.active_pupils for each in decisions if isinstance(each, ClassStuckOpened)] == [4]


def test_students_who_send_only_zero_counts_are_not_active_for_a_card():
    absent = [Pupil(f"absent-{index}").does(90, "mouse_movement", 0) for index in range(20)]

    assert [card.active_pupils for card in run(*stuck(4), *absent, until_s=150)[0].cards.values()] == [4]


def test_only_enrolled_students_count_as_stuck_for_a_card():
    assert run(*stuck(4), until_s=150, roster=frozenset({"stuck-0", "stuck-1", "stuck-2"}))[0].cards == {}


def test_help_request_interrupts_despite_a_class_card():
    pupils = stuck(4)
    pupils[0].does(140, "help_request", item="7")

    _, decisions = run(*pupils, until_s=150)

    opened = [each for each in decisions if isinstance(each, EpisodeOpened)]
    assert [each.episode.family for each in opened if each.interrupts] == [SignalFamily.HELP]


def test_card_updates_as_students_recover_and_closes_when_too_few_remain():
    pupils = stuck(4)
    for index in range(3):
        pupils[index].does(150 + index * 10, "answer", 1, item="7")

    state, decisions = run(*pupils, until_s=300)

    told = [each for each in decisions if isinstance(each, ClassStuckUpdated | ClassStuckClosed)]
    counts = [len(each.card.students) for each in told if isinstance(each, ClassStuckUpdated)]
    assert counts == [3, 2]
    assert isinstance(told[-1], ClassStuckClosed)
    assert state.cards == {}
    assert len(state.cards_closed_ms) == 1


def test_card_closes_even_if_its_last_students_have_no_open_episode():
    first, *cooling = stuck(4)
    for pupil in cooling:
        pupil.answers("---+", item="6").does(200, "completion")

    _, decisions = run(first.does(140, "completion"), *cooling, until_s=300)

    assert [each.at_ms - START_MS for each in decisions if isinstance(each, ClassStuckClosed)] == [201_000]


def test_card_counts_students_who_become_active_after_it_opened():
    pupils = stuck(4)
    pupils[0].does(170, "answer", 0, item="7")
    latecomers = [Pupil(f"late-{index}").does(160, "answer", 1) for index in range(8)]

    state, _ = run(*pupils, *latecomers, until_s=180)

    assert [card.reason.text for card in state.cards.values()] == [
        "4 of 12 pupils have a struggle signal on item 7"
    ]


def test_card_counts_stuck_but_inactive_students_in_the_class_size():
    pupils = stuck(5)
    pupils[4].does(480, "answer", 1, item="7")

    _, decisions = run(*pupils, *working(1), until_s=500)

    cards = [each.card for each in decisions if isinstance(each, ClassStuckOpened | ClassStuckUpdated)]
    assert cards[-1].reason.text == "4 of 5 pupils have a struggle signal on item 7"


@pytest.mark.parametrize(("is_dismissed", "times"), [(False, 1), (True, 0)])
def test_held_back_card_interrupts_once_later_unless_dismissed(is_dismissed, times):
    pupils = [pupil.answers("---", from_s=200, item="7") for pupil in stuck(4)]
    paused = Controls(paused_until_ms=START_MS + 150_000)
    (card,) = run(*pupils, until_s=300, controls=paused)[0].cards.values()
    answered = {card.id: Interval(START_MS + 140_000, NEVER)} if is_dismissed else {}

    _, decisions = run(*pupils, until_s=300, controls=msgspec.structs.replace(paused, answered=answered))

    assert sum(each.interrupts for each in decisions if isinstance(each, ClassStuckUpdated)) == times


def updates_of_an_unchanged_card(controls: Controls | None = None) -> list[tuple[int, bool]]:
    """Return (second, interrupts) for each update of a card, one of whose students answers wrongly every 20 s."""
    pupils = stuck(4)
    pupils[0].answers("-" * 8, from_s=140, every_s=20, item="7")
    _, decisions = run(*pupils, until_s=300, controls=controls)
    updates = [each for each in decisions if isinstance(each, ClassStuckUpdated)]
    return [((each.card.changed_ms - START_MS) // 1000, each.interrupts) for each in updates]


def test_unchanged_card_is_repeated_at_the_first_signal_after_each_minute():
    assert updates_of_an_unchanged_card() == [(201, False), (261, False)]


def test_held_back_card_interrupts_at_the_next_signal_without_waiting_for_its_repetition():
    assert updates_of_an_unchanged_card(Controls(paused_until_ms=START_MS + 135_000))[0] == (141, True)


def test_card_does_not_reopen_within_its_cooldown():
    first, second = stuck(4), []
    for index, pupil in enumerate(first):
        pupil.does(150, "answer", 1, item="7")
        second.append(Pupil(f"more-{index}").answers("---", from_s=200, every_s=3, item="7"))

    _, decisions = run(*first, *second, until_s=260)

    assert len([each for each in decisions if isinstance(each, ClassStuckOpened)]) == 1


def stuck_twice(again_s: float) -> list[Pupil]:
    """Return four students who are stuck until second 150, and four more who are stuck from `again_s`."""
    more = [Pupil(f"more-{index}").answers("---", from_s=again_s, every_s=3, item="7") for index in range(4)]
    return [*(pupil.does(150, "answer", 1, item="7") for pupil in stuck(4)), *more]


def test_card_reopens_after_its_cooldown_and_the_closed_one_is_forgotten():
    state, _ = run(*stuck_twice(500), until_s=530)

    assert [card.students for card in state.cards.values()] == [("more-0", "more-1", "more-2", "more-3")]
    assert state.cards_closed_ms == {}


# Signals that open no episode


def test_app_health_signal_is_passed_on_and_rating_only_joins_an_open_episode(monkeypatch):
    def heard(family, at_s):
        return Signal(
            "extra", 1, family, raised=True, at_ms=START_MS + at_s * 1000, since_ms=START_MS + at_s * 1000
        )

    pupil = Pupil().answers("---")
    state, _ = run(pupil, until_s=60)
    student = state.desks["pupil-1", "maths"].unpacked().student
    ready = engine.compile_plan(DEFAULT)

    joined = engine._apply_signals(student, [heard(SignalFamily.RATING, 60)], ready)
    health = engine._apply_signals(student, [heard(SignalFamily.APP_HEALTH, 60)], ready)
    nobody = StudentState("x", "y")
    engine.run_timers(nobody, 0, ready, lambda *_: "lesson")
    alone = engine._apply_signals(nobody, [heard(SignalFamily.RATING, 60)], ready)

    assert [finding.detector for finding in joined[0].episode.findings] == ["error_streak", "extra"]
    assert health[0].family == SignalFamily.APP_HEALTH
    assert alone == []
    room = classroom._Room(state, frozenset(), DEFAULT, {}, classroom.Controls(), must_pause=lambda _: False)
    room.alerting.emit(state.desks["pupil-1", "maths"].unpacked(), health)
    assert [type(each) for each in room.draft.decisions] == [AppHealth]


# Rebuilding and snapshots


def kept(state):
    """Return the state without its timers, which are recomputed from the rest."""
    state = comparable(state)
    for desk in state.desks.values():
        desk.student.dues = {}
    return state


def test_step_does_not_mutate_its_input_state():
    before, _ = run(Pupil().answers("--"), until_s=25)
    copy = classroom.encode(before)

    classroom.step(before, Pupil().does(30, "answer", 0).observations, now_ms=START_MS + 500_000)

    assert classroom.encode(before) == copy


def test_step_that_forgets_a_student_does_not_mutate_its_input_state():
    before, _ = run(Pupil().answers("+"), until_s=25)

    classroom.step(before, [], now_ms=START_MS + 8_000_000)

    assert before.apps_of == {"pupil-1": ("maths",)}


def test_restored_snapshot_has_the_same_state_and_later_decisions():
    pupils = [*stuck(5), *working(3), Pupil("typist").does(5, "keypress", 40).does(6, "blur")]
    state, _ = run(*pupils, until_s=135)

    restored = classroom.decode(classroom.encode(state))

    assert kept(restored) == kept(state)
    now_ms = START_MS + 1_500_000
    (again, told_again), (after, told) = (
        classroom.step(each, [], now_ms=now_ms) for each in (restored, state)
    )
    assert told_again == told
    assert kept(again) == kept(after)


@pytest.mark.parametrize(
    "pupils",
    [
        [Pupil(f"pupil-{index}").answers("---+", from_s=index * 50, every_s=15) for index in range(4)],
        stuck_twice(200),
        [Pupil(f"pupil-{index}").does(index * 6, "click").does(index * 6 + 1, "blur") for index in range(5)],
    ],
    ids=["the budget", "the cooldown of a card", "a lull"],
)
def test_budget_cooldown_and_lull_survive_snapshots_and_expire_after_the_day(pupils):
    state, decisions = classroom.start("room-1"), []

    for until_s in (*range(0, 300, 5), 8000):
        now_ms = START_MS + until_s * 1000
        received = [each for each in observed(*pupils) if state.clock_ms < each.received_ms <= now_ms]
        state, more = classroom.step(classroom.decode(classroom.encode(state)), received, now_ms=now_ms)
        decisions += more

    assert decisions == run(*pupils, until_s=8000)[1]
    assert (state.desks, state.cards, state.told) == ({}, {}, {})


def test_a_snapshot_of_another_format_is_refused(monkeypatch):
    payload = classroom.encode(run(Pupil().answers("---"), until_s=60)[0])
    monkeypatch.setattr("usability.detection.snapshot.FORMAT", 99)

    assert classroom.decode(payload) is None


def test_class_norms_are_learned_when_a_students_day_ends():
    pupil = Pupil().answers("-" * 11, skill="ratios").answers("+++", from_s=200, skill="sums")
    pupil.answers("-+", from_s=300, skill="both")
    during, _ = run(pupil, until_s=400)
    after, _ = run(pupil, until_s=7_600)

    assert during.norms == {}
    assert after.desks == {}
    skills = after.norms["maths"].skills
    ratios = skills["ratios"]
    assert ratios.surprise > 0
    assert skills == {
        "ratios": SkillNorm(10, 0, 1, 0, 1, 1, 1, ratios.surprise, ratios.information),
        "sums": SkillNorm(3, 3, 1, 1, 1, 0),
        "both": SkillNorm(2, 1, 1, 0, 0, 0),
    }
    assert classroom.decode(classroom.encode(after)).norms == after.norms


def test_class_keeps_norms_only_for_its_most_recent_apps(monkeypatch):
    monkeypatch.setattr(classroom, "APPS_WITH_NORMS", 2)
    pupils = [
        Pupil(f"pupil-{number}", app).answers("+", from_s=number, skill="sums")
        for number, app in enumerate("cbca")
    ]

    state, _ = run(*pupils, until_s=7_600)

    assert list(classroom.decode(classroom.encode(state)).norms) == ["c", "a"]


def test_item_times_keep_the_latest_right_answers_without_student_ids():
    pupils = [
        Pupil(f"pupil-{number}")
        .does(10 + number, "answer", 1, item="8", duration_ms=1000 * number)
        .does(60, "answer", 0, item="8", duration_ms=90_000)
        for number in range(1, 12)
    ]

    state, _ = run(*pupils, until_s=100)

    assert len(state.item_times) == 1
    assert times_of(state.item_times, "maths", "8") == tuple(range(3000, 12_000, 1000))
    assert classroom.decode(classroom.encode(state)).item_times == state.item_times


def test_student_without_answers_adds_no_norms():
    state, _ = run(Pupil().does(10, "keypress"), until_s=7_600)

    assert (state.desks, state.norms) == ({}, {})


def test_snapshot_with_other_detector_versions_is_refused(monkeypatch):
    state, _ = run(Pupil().answers("---"), until_s=60)
    payload = classroom.encode(state)
    monkeypatch.setattr(type(DETECTORS[0]), "version", 99)

    assert classroom.decode(payload) is None


@pytest.mark.parametrize("payload", [b"", b"\x00", msgspec.msgpack.encode({"detectors": [], "room": 1})])
def test_unreadable_snapshot_is_refused(payload):
    assert classroom.decode(payload) is None


def test_open_episodes_are_listed_oldest_first():
    first_seen = Pupil("b").does(1, "click").answers("---", from_s=20)

    state, _ = run(first_seen, Pupil("a").answers("---"), until_s=100)

    assert [episode.student_id for episode in classroom.open_episodes(state)] == ["a", "b"]


KINDS = st.sampled_from(
    [
        ("answer", 0.0),
        ("answer", 0.0),
        ("answer", 1.0),
        ("error", 2.0),
        ("keypress", 25.0),
        ("backspace", 12.0),
        ("hint", 1.0),
        ("hesitation", 45.0),
        ("blur", 1.0),
        ("focus", 1.0),
        ("completion", 1.0),
        ("mouse_movement", 0.0),
        ("navigation", 1.0),
        ("rage_click", 2.0),
        ("dead_click", 1.0),
        ("rating", 1.0),
    ]
)


@st.composite
def lessons(draw, kinds=KINDS, most=60):
    """Draw a lesson of up to three students, one of them in two apps, with gaps from 0.1 s to minutes."""
    pupils = [Pupil(f"pupil-{index}", session_id="s") for index in range(3)]
    pupils.append(Pupil("pupil-0", "reading", "s"))
    at_s = 10.0
    for _ in range(draw(st.integers(1, most))):
        at_s += draw(st.sampled_from([0.1, 1.0, 4.0, 12.0, 31.0, 140.0]))
        metric_type, value = draw(kinds)
        pupil = draw(st.sampled_from(pupils))
        pupil.does(at_s, metric_type, value, item=draw(st.sampled_from(["7", "8"])), skill="s")
    return sorted(observed(*pupils), key=lambda each: each.at_ms)


END_MS = START_MS + 12_000_000
SEEDS = st.integers(0, 10_000)
TWO_MAKE_A_LULL = from_dict({"episodes": {"lull_minimum": 2}})


@pytest.mark.no_cover
@settings(max_examples=40)
@given(lessons(), SEEDS, st.sampled_from([DEFAULT, TWO_MAKE_A_LULL]))
def test_rebuild_matches_the_fold_for_any_division_into_steps(lesson, seed, profile):
    rng = random.Random(seed)
    whole_state, whole = classroom.rebuild("room-1", lesson, now_ms=END_MS, profile=profile)
    state, decisions = classroom.start("room-1"), []
    rest = list(lesson)
    while rest:
        taken = rng.randint(1, 4)
        batch, rest = rest[:taken], rest[taken:]
        rng.shuffle(batch)
        until_ms = batch[0].received_ms if not rest else rest[0].received_ms - rng.randint(0, 90)
        now_ms = max(until_ms, *(each.received_ms for each in batch))
        state, more = classroom.step(state, batch, now_ms=now_ms, profile=profile)
        decisions += more
    while state.clock_ms < END_MS:
        state, more = classroom.step(
            state, [], now_ms=min(END_MS, state.clock_ms + rng.randint(1, 2_000_000)), profile=profile
        )
        decisions += more

    assert decisions == whole
    assert comparable(state) == comparable(whole_state)


@pytest.mark.no_cover
@settings(max_examples=40)
@given(lessons(), st.integers(-10_000_000_000, 10_000_000_000))
def test_shifting_all_times_changes_only_the_times_in_decisions(lesson, shift_ms):
    shifted = [
        msgspec.structs.replace(each, at_ms=each.at_ms + shift_ms, received_ms=each.received_ms + shift_ms)
        for each in lesson
    ]

    _, decisions = classroom.rebuild("room-1", lesson, now_ms=END_MS)
    _, moved = classroom.rebuild("room-1", shifted, now_ms=END_MS + shift_ms)

    assert [_relative(each, START_MS + shift_ms) for each in moved] == words(decisions)


@pytest.mark.no_cover
@settings(max_examples=40)
@given(lessons(), SEEDS)
def test_duplicate_observations_do_not_change_decisions_or_state(lesson, seed):
    rng = random.Random(seed)
    repeated = [each for each in lesson for _ in range(rng.choice([1, 1, 2, 3]))]

    state, decisions = classroom.rebuild("room-1", lesson, now_ms=END_MS)
    again, told = classroom.rebuild("room-1", repeated, now_ms=END_MS)

    assert told == decisions
    again.late = state.late
    assert comparable(again) == comparable(state)


@pytest.mark.no_cover
@settings(max_examples=40)
@given(lessons(), SEEDS)
def test_delays_within_the_reorder_window_do_not_change_decisions(lesson, seed):
    rng = random.Random(seed)
    delayed = [
        msgspec.structs.replace(
            each, received_ms=each.at_ms + rng.randint(0, ordering.REORDER_MS - ordering.GATHER_MS)
        )
        for each in lesson
    ]
    rng.shuffle(delayed)

    assert (
        classroom.rebuild("room-1", delayed, now_ms=END_MS)[1]
        == classroom.rebuild("room-1", lesson, now_ms=END_MS)[1]
    )


PROFILES = st.sampled_from(
    [DEFAULT, REFERENCE, TWO_MAKE_A_LULL, from_dict({"episodes": {"left_s": 300, "cooldown_s": 30}})]
)
POLICIES = st.fixed_dictionaries(
    {
        "profile": PROFILES,
        "app_profiles": st.dictionaries(st.just("reading"), PROFILES),
        "roster": st.frozensets(st.sampled_from(["pupil-0", "pupil-1", "pupil-2"])),
    }
)


def coming_and_going(rng):
    """Return a lesson of three students in two apps each, who often leave the app and sometimes reload it."""
    pupils = [Pupil(f"pupil-{index}", app_name) for index in range(3) for app_name in ("maths", "reading")]
    at_s = 10.0
    for _ in range(30):
        at_s += rng.choice([0.1, 4, 31, 31, 140])
        pupil = rng.choice(pupils)
        pupil.session_id = rng.choice("sssssssst")
        for metric_type in rng.choice([("answer", "blur"), ("answer",) * 3, (rng.choice(list(MetricType)),)]):
            pupil.does(at_s, metric_type, rng.choice([0, 0, 1, 40]), item="7", skill="s", duration_ms=900)
    return sorted(observed(*pupils), key=lambda each: each.at_ms)


@pytest.mark.no_cover
@settings(max_examples=12)
@given(SEEDS, st.lists(POLICIES, max_size=2))
def test_snapshot_round_trip_before_each_step_does_not_change_the_fold(seed, later):
    policies = [{}, *later]
    steps = [*(([each], each.received_ms) for each in coming_and_going(random.Random(seed))), ([], END_MS)]
    state = saved = classroom.start("room-1")

    for index, (batch, now_ms) in enumerate(steps):
        policy = policies[index * len(policies) // len(steps)]
        saved = classroom.decode(classroom.encode(saved))
        state, decisions = classroom.step(state, batch, now_ms=now_ms, **policy)
        saved, again = classroom.step(saved, batch, now_ms=now_ms, **policy)

        assert again == decisions
        assert kept(saved) == kept(state)


TWO_MAKE_A_CARD = from_dict({"class_stuck": {"minimum": 2}, "episodes": {"lull_minimum": 2}})


@pytest.mark.no_cover
@settings(max_examples=40)
@given(SEEDS, st.sampled_from([1, 5_000, 90_000]), st.sampled_from([DEFAULT, TWO_MAKE_A_CARD]))
def test_pausing_anywhere_does_not_change_the_fold(seed, batch_ms, profile):
    rng = random.Random(seed)
    lesson = [
        msgspec.structs.replace(each, received_ms=each.at_ms + -each.at_ms % batch_ms)
        for each in coming_and_going(rng)
    ]
    whole_state, whole = classroom.rebuild("room-1", lesson, now_ms=END_MS, profile=profile)

    step = partial(classroom.step, profile=profile, must_pause=lambda _: rng.random() < 0.7)
    state, decisions = step(classroom.start("room-1"), lesson, now_ms=END_MS)
    while state.unfinished:
        if rng.random() < 0.2:
            state = classroom.decode(classroom.encode(state))
        state, more = step(state, [], now_ms=0)
        decisions += more

    assert decisions == whole
    assert comparable(state) == comparable(whole_state)


@pytest.mark.parametrize("metric_type", ["answer", "help_request"])
def test_step_can_pause_within_one_batch_of_one_student(metric_type):
    pupil = Pupil()
    for number in range(50):
        pupil.does(10 + number, metric_type, number % 2 if metric_type == "help_request" else 0)
    batch = [msgspec.structs.replace(each, received_ms=START_MS + 60_000) for each in observed(pupil)]
    step = partial(classroom.step, now_ms=START_MS + 61_000, must_pause=lambda decisions: decisions >= 3)

    state, decisions = step(classroom.start("room-1"), batch)
    counts = [len(decisions)]
    while state.unfinished:
        assert classroom.next_due_ms(state) <= state.clock_ms
        state, decisions = step(state, [])
        counts.append(len(decisions))

    assert max(counts) <= 5  # one answer can decide about three families
    assert len(counts) > 5


WITHOUT_SUCCESS = st.sampled_from(
    [("answer", 0.0), ("error", 1.0), ("error", 3.0), ("keypress", 20.0), ("backspace", 8.0)]
)


@pytest.mark.no_cover
@settings(max_examples=40)
@given(st.data())
def test_more_evidence_of_errors_never_lowers_severity(data):
    def played(observations: list[Observation]) -> int:
        _, decisions = classroom.rebuild("room-1", observations, now_ms=START_MS + 240_000)
        found = [each.episode for each in decisions if hasattr(each, "episode")]
        ranks = [SEVERITY_RANK[episode.severity] for episode in found if episode.family == ACCURACY]
        return max(ranks, default=-1)

    pupil = Pupil()
    for at_s in sorted(data.draw(st.lists(st.integers(10, 200), max_size=12))):
        pupil.does(at_s, *data.draw(WITHOUT_SUCCESS))
    extra = Pupil()
    extra.observations = list(pupil.observations)
    for at_s in data.draw(st.lists(st.integers(10, 200), min_size=1, max_size=6)):
        extra.does(at_s, "error", 1)

    assert played(extra.observations) >= played(pupil.observations)


@pytest.mark.no_cover
def test_random_hour_keeps_the_state_bounded_and_episode_ids_consistent():
    rng = random.Random(4)
    pupil = Pupil()
    for index in range(3000):
        pupil.does(
            10 + index,
            rng.choice(["answer", "hint", "error", "keypress", "backspace", "pause", "help_request", "blur"]),
            rng.choice([0, 1, 40]),
            skill=f"skill-{rng.randint(0, 60)}",
            item=f"{index // 4}",
        )

    state, decisions = run(pupil, until_s=3100)

    desk = state.desks["pupil-1", "maths"].unpacked()
    assert len(classroom.encode(state)) < 40_000
    assert len(desk.student.record.at_once_ids) <= ordering.AT_ONCE_IDS
    closed = {each.episode.id for each in decisions if isinstance(each, EpisodeClosed)}
    opened = [each.episode.id for each in decisions if isinstance(each, EpisodeOpened)]
    assert len(opened) == len(set(opened))
    assert closed <= set(opened)
    assert state.told.keys() <= set(opened) - closed


# A sender that uses a new app name for each activity


def _in_many_apps(metric_type: str) -> Pupil:
    pupil = Pupil()
    for number in range(3 * classroom.APPS_A_PUPIL):
        pupil.app_name = f"activity-{number}"
        pupil.does(1 + number / 10, metric_type)
    return pupil


def test_desks_per_student_are_capped_and_those_with_open_episodes_are_kept():
    """Without the cap, one batch with 2,000 app names would delay every class of the worker for seconds."""
    pupil = _in_many_apps("click")
    pupil.app_name = "maths"
    pupil.does(0, "help_request")
    pupil.app_name = "reading"
    pupil.does(30, "help_request")

    state, _ = run(pupil, until_s=40)

    assert len(state.desks) == classroom.APPS_A_PUPIL
    assert [episode.app_name for episode in classroom.open_episodes(state)] == ["maths", "reading"]


def test_least_recently_used_app_of_a_student_is_evicted(monkeypatch):
    monkeypatch.setattr(classroom, "APPS_A_PUPIL", 2)
    apps = [Pupil(app_name=name).does(at_s, "click") for at_s, name in enumerate("abac")]

    assert run(*apps, until_s=10)[0].apps_of == {"pupil-1": ("a", "c")}


def test_new_app_is_ignored_while_every_desk_has_an_open_episode():
    state, decisions = run(_in_many_apps("help_request"), until_s=40)

    opened = [one for one in decisions if isinstance(one, EpisodeOpened)]
    assert len(state.desks) == len(opened) == classroom.APPS_A_PUPIL


def _calls_to_fold(apps: int) -> int:
    pupil, events = Pupil(), []
    for number in range(apps):
        pupil.app_name = f"activity-{number}"
        pupil.does(number / 10, "click")
    before = sys.getprofile()
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        run(pupil, until_s=apps / 10)
    finally:
        sys.setprofile(before)
    return len(events)


def test_time_to_load_a_snapshot_grows_only_linearly_with_the_desks():
    def snapshot_of(count):
        pupils = [Pupil(f"pupil-{number}").does(10, "click") for number in range(count)]
        return classroom.encode(run(*pupils, until_s=10.5)[0])

    def seconds_for(payload):
        return min(
            timeit.repeat(lambda: classroom.decode(payload), timer=time.thread_time, number=1, repeat=3)
        )

    assert seconds_for(snapshot_of(1600)) < 2.5 * 16 * seconds_for(snapshot_of(100))


def test_evicted_apps_keep_the_cost_of_a_step_linear():
    assert _calls_to_fold(800) < 2.2 * _calls_to_fold(400)


# Optional values and tuned parameters


@pytest.mark.parametrize("value", [0, 0.3, 1])
def test_completion_of_any_value_closes_the_item(value):
    pupil = Pupil().does(5, "click", item="7").does(10, "completion", value)

    assert run(pupil.does(400, "click"), until_s=450)[1] == []


@pytest.mark.parametrize(("every_s", "is_guessing"), [(25, False), (2, True)])
def test_answers_with_a_duration_of_zero_are_timed_by_their_gaps(every_s, is_guessing):
    _, decisions = run(Pupil().answers("---+-", every_s=every_s, duration_ms=0), until_s=150)

    assert bool(episode_changes(decisions, SignalFamily.GUESSING)) == is_guessing


def test_durations_of_zero_do_not_become_the_usual_pace():
    pupil = Pupil().answers("+" * 10, every_s=20, duration_ms=0)
    pupil.answers("+++", from_s=210, every_s=20, duration_ms=20_000)

    assert run(pupil, until_s=300)[1] == []


@pytest.mark.parametrize(
    ("last", "tuned", "strong_at_s"),
    [
        ("blur", {"away": {"away_s": 15}}, 310),
        ("click", {"idle": {"warn_s": 100}}, 310),
        ("click", {"idle": {"warn_s": 60, "strong_s": 70}}, 80),
    ],
)
def test_tuned_absence_becomes_strong_on_time_between_two_repeats(last, tuned, strong_at_s):
    _, decisions = run(Pupil().does(10, last), until_s=400, profile=from_dict({"detectors": tuned}))

    assert next(at_s for at_s, _, severity in episode_changes(decisions) if severity != "low") == strong_at_s
