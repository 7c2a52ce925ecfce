"""Back-tests, which replay stored metrics through production detection with different parameters."""

import datetime as dt
import itertools
import json
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from io import StringIO
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from psycopg.errors import AdminShutdown, QueryCanceled
from usability_lessons import APP, Clock, Lesson, run_until, save_class_settings, worker_at

from tests.detection.lesson import START_MS, Pupil
from tests.locks import run_concurrently, until_waited_for
from tests.polling import eventually
from usability import selectors, services
from usability.backtest import queue, rows, shadow
from usability.backtest.compare import Label, Tally, difference, matched
from usability.backtest.replay import Outcome, Raised, Replay
from usability.backtest.run import CANDIDATE, PRESENT, TooLongError, labels_of, policies_of, replay_unit, run
from usability.backtest.spec import BackTestSpec, SpecError, from_json, make_spec, parameters, version_of
from usability.detection.budget import Controls
from usability.detection.policy import REFERENCE, from_dict, to_dict
from usability.errors import Conflict, Invalid
from usability.ingest.rows import rows_of_class
from usability.ingest.stream import observation_of
from usability.kinds import ProfileState, RunState
from usability.models import (
    BackTest,
    Classroom,
    DetectorProfile,
    FrustrationEvent,
    ShadowCount,
    Student,
    TeacherDashboardAlert,
)
from usability.policies import RoomPolicy, from_ms
from usability.services.profiles import save_candidate, save_version, set_state

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("days")]
MINUTE = dt.timedelta(minutes=1)


@pytest.fixture
def begin() -> dt.datetime:
    return dt.datetime.now(tz=dt.UTC).replace(microsecond=0) - 30 * MINUTE


@pytest.fixture
def lesson(room, begin) -> Lesson:
    """Store a lesson in which p0 gets four answers wrong in a row, p1 nine, and p2 and p3 none."""
    written = Lesson(room, begin)
    written.answers("p0", "+----++++++", item="item-1", every_s=20)
    written.answers("p1", "+---------+", item="item-2", every_s=20)
    for pupil in ("p2", "p3"):
        written.answers(pupil, "+++++++++++", every_s=20)
    written.store()
    return written


def spec_for(room, lesson, *changes: str, **more) -> BackTestSpec:
    return make_spec(
        classrooms=[str(room.pk)],
        since=lesson.begin - MINUTE,
        until=lesson.begin + 10 * MINUTE,
        changes=changes,
        **more,
    )


# ---------------------------------------------------------------- the same as the worker


def test_streaming_metrics_disables_the_servers_tcp_user_timeout(room, lesson):
    # Check the SQL, because on a Unix socket the setting has no effect and always reads 0.
    with CaptureQueriesContext(connection) as asked:
        list(rows.observations(room.pk, lesson.begin, lesson.begin + MINUTE))

    assert any("SET LOCAL tcp_user_timeout = 0" in one["sql"] for one in asked)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("name", ["idle_in_transaction_session_timeout", "statement_timeout"])
def test_streaming_metrics_disables_a_timeout_only_in_the_copy_transaction(room, lesson, monkeypatch, name):
    limit = f"current_setting('{name}')"
    monkeypatch.setattr(rows, "_SELECT", rows._SELECT.replace("coalesce(session_id, '')", limit))
    with connection.cursor() as cursor:
        cursor.execute(f"SET {name} = '1h'")
        try:
            (chunk,) = rows.observations(room.pk, lesson.begin, lesson.begin + MINUTE)
            cursor.execute(f"SELECT {limit}")
            assert (chunk[0].session_id, *cursor.fetchone()) == ("0", "1h")
        finally:
            cursor.execute(f"RESET {name}")


def test_backtest_reads_the_same_observations_as_the_worker(room, lesson):
    read = [
        one
        for chunk in rows.observations(room.pk, lesson.begin - MINUTE, lesson.begin + 30 * MINUTE)
        for one in chunk
    ]
    stored = rows_of_class(
        room.pk,
        ["p0", "p1", "p2", "p3"],
        since=lesson.begin - MINUTE,
        until=lesson.begin + 30 * MINUTE,
        late=MINUTE,
        limit=1000,
    )

    assert sorted(read, key=lambda one: one.id) == sorted(map(observation_of, stored), key=lambda one: one.id)
    assert rows.count_of(room.pk, lesson.begin - MINUTE, lesson.begin + 30 * MINUTE) == len(read) == 44


def test_backtest_reads_the_metrics_of_its_class_and_period_in_order_of_receipt(room, other_room, begin):
    written = Lesson(room, begin)
    for second, pupil in ((-1, "p0"), (0, "p1"), (30, "p0"), (60, "p0")):
        written.does(second, pupil, "click", second + 1)
    written.does(10, "p1", "click", 11, delay_s=40)
    written.store()
    Lesson(other_room, begin).answers("p0", "+").store()

    (chunk,) = rows.observations(room.pk, begin, begin + MINUTE)

    assert [one.value for one in chunk] == [1, 31, 11]


def test_chunk_does_not_end_between_metrics_that_were_received_together(room, lesson, monkeypatch):
    monkeypatch.setattr(rows, "CHUNK", 3)

    chunks = rows.observations(room.pk, lesson.begin, lesson.begin + 10 * MINUTE)

    assert [len(chunk) for chunk in chunks] == [4] * 11


def test_backtest_of_the_present_profile_matches_the_workers_alerts(room, lesson):
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.begin + 10 * MINUTE)

    found = run(spec_for(room, lesson))

    raised = TeacherDashboardAlert.objects.exclude(alert_type="recovered")
    assert raised.exists()
    assert found[PRESENT]["alerts"] == raised.count()
    assert found[PRESENT]["interrupting"] == raised.filter(is_interrupting=True).count()
    assert found["difference"] == {
        "kept": raised.count(),
        "moved": 0,
        "new": 0,
        "lost": 0,
        "starts_interrupting": 0,
        "stops_interrupting": 0,
    }


def test_preview_of_the_current_budget_matches_the_actual_interruptions(room, alice, begin):
    save_class_settings(room.pk, alice, alerts=20, burst=20)
    written = Lesson(room, begin)
    for number in range(6):
        written.answers(f"p{number}", "----", begin_s=5 + 10 * number, item="item-1")
    written.store()
    clock = Clock(begin)
    run_until(worker_at(clock), clock, begin + 2 * MINUTE + MINUTE / 4)

    preview = selectors.budget_preview(
        room.pk, who=alice, alerts_per_10_min=20, burst=20, now=clock.now + MINUTE
    )

    assert room.alerts.filter(details__held_back="class_card").exists()
    assert preview.interrupting == room.alerts.filter(is_interrupting=True).count()


def test_backtest_uses_the_roster_at_the_time_of_the_lesson(room, begin):
    """With only the two students who are still enrolled, the end of the lesson would not count as a lull."""
    written = Lesson(room, begin)
    for number in range(6):
        written.does(5 + number, f"p{number}", "click")
    written.store()
    room.enrollments.filter(student_id__gte="p2").update(ended_on=begin.date() + dt.timedelta(days=1))

    assert run(spec_for(room, written))[PRESENT]["alerts"] == 0


def test_backtest_ignores_students_who_joined_after_its_period(room, begin):
    """Two of six students make a lesson, in which leaving the app interrupts. Two of nine do not."""
    room.enrollments.update(created_at=begin)
    written = Lesson(room, begin).answers("p0", "+" * 40, every_s=15)
    written.answers("p1", "+-", every_s=15, item="x").does(30, "p1", "blur")
    written.store()
    for number in range(3):
        room.enrollments.create(student=Student.objects.create(student_id=f"new-{number}"))

    assert run(spec_for(room, written))[PRESENT]["interrupting"] == 1


def test_backtest_counts_a_student_whose_leaving_was_backdated_past_their_work(room, lesson):
    before = run(spec_for(room, lesson))[PRESENT]

    room.enrollments.filter(student_id__in=["p1", "p5"]).update(
        ended_on=lesson.begin.date() - dt.timedelta(days=3)
    )

    assert run(spec_for(room, lesson))[PRESENT] == before
    assert policies_of(spec_for(room, lesson), room.pk)[PRESENT].roster == {"p0", "p1", "p2", "p3", "p4"}


def test_backtest_stores_no_events_or_alerts(room, lesson):
    run(spec_for(room, lesson, "error_streak.warn=2", "error_streak.strong=3"))

    assert not FrustrationEvent.objects.exists()
    assert not TeacherDashboardAlert.objects.exists()


# ---------------------------------------------------------------- what differs


def test_longer_hold_loses_short_episodes_and_adds_no_alerts(room, lesson):
    found = run(spec_for(room, lesson, "episodes.hold_s=120"))

    lost = {(one["student_id"], one["family"]) for one in found["examples"]["lost"]}
    assert ("p0", "accuracy") in lost
    assert found["difference"]["new"] == 0
    assert found[CANDIDATE]["alerts"] < found[PRESENT]["alerts"]


def test_disabling_detectors_reports_lost_alerts_with_examples(room, lesson):
    less = run(spec_for(room, lesson, "error_streak.enabled=false", "low_recent_success.enabled=false"))

    assert less["difference"]["lost"] >= 2
    example = less["examples"]["lost"][0]
    assert example["classroom"] == str(room.pk)
    assert example["reason"]
    assert lesson.begin.isoformat() <= example["at"] <= (lesson.begin + 10 * MINUTE).isoformat()


def test_examples_are_taken_from_the_classes_round_robin(room, other_room, lesson, monkeypatch):
    monkeypatch.setattr("usability.backtest.run.EXAMPLES", 2)
    Lesson(other_room, lesson.begin).answers("q0", "+----++++++", every_s=20).store()
    off = ["error_streak.enabled=false", "low_recent_success.enabled=false"]

    found = run(make_spec(classrooms=["all"], since=lesson.begin, until=lesson.at(600), changes=off))

    assert found["difference"]["lost"] > 2
    assert [one["student_id"] for one in found["examples"]["lost"]] == ["p1", "q0"]


def test_classes_with_unequal_numbers_of_examples_leave_no_gaps(room, other_room, lesson):
    Lesson(other_room, lesson.begin).answers("q0", "++").store()
    off = ["error_streak.enabled=false", "low_recent_success.enabled=false"]

    found = run(make_spec(classrooms=["all"], since=lesson.begin, until=lesson.at(600), changes=off))

    assert len(found["examples"]["lost"]) == found["difference"]["lost"] > 0


def test_class_hours_count_only_time_with_activity(room, lesson):
    found = run(spec_for(room, lesson))

    assert found["class_hours"] in {round(1 / 12, 2), round(2 / 12, 2)}
    assert found["metrics"] == 44


def test_class_hours_of_several_classes_add_up(room, other_room, begin):
    Lesson(room, begin).answers("p0", "+").store()
    Lesson(other_room, begin).answers("q0", "+").store()

    found = run(make_spec(classrooms=["all"], since=begin, until=begin + MINUTE))

    assert found["class_hours"] == round(2 / 12, 2)


def test_volume_is_reported_per_class_hour_for_all_alerts_and_for_those_that_interrupt():
    tally = Tally()
    tally.add(Outcome([raised("a", 1000, interrupted_ms=1), raised("b", 1000), raised("c", 1000)]), [])

    found = tally.as_json(class_hours=0.5)

    assert (found["alerts"], found["interrupting"], found["listed"]) == (3, 1, 2)
    assert (found["alerts_per_class_hour"], found["interrupting_per_class_hour"]) == (6, 2)


def test_alert_that_the_candidate_raises_later_has_a_positive_shift(room, lesson):
    found = run(spec_for(room, lesson, "error_streak.warn=6", "error_streak.strong=7"))

    assert [(one["student_id"], one["shift_s"]) for one in found["examples"]["moved"]] == [("p1", 60)]


@pytest.mark.parametrize(
    ("present", "candidate", "starts", "stops"), [(0, 0, 0, 0), (0, 1, 1, 0), (1, 0, 0, 1), (1, 1, 0, 0)]
)
def test_alerts_that_start_or_stop_interrupting_are_counted(
    room, alice, lesson, present, candidate, starts, stops
):
    save_version(who=alice, classroom=room, changes={"alert_burst": present})

    counts = run(spec_for(room, lesson, f"budget.burst={candidate}"))["difference"]

    assert (counts["starts_interrupting"], counts["stops_interrupting"]) == (starts, stops)


def test_backtest_can_be_limited_to_one_app(room, lesson):
    lesson.answers("p4", "---------", app_name="other-app", every_s=20).store()

    of_app = run(spec_for(room, lesson, app_name="other-app"))

    assert of_app["metrics"] == 9


def test_backtest_of_one_app_does_not_take_a_student_in_another_app_for_idle(room, begin):
    written = Lesson(room, begin).answers("p0", "+-").answers("p1", "-----+")
    written.answers("p0", "+" * 30, begin_s=30, every_s=20, app_name="other-app")
    written.answers("p2", "-" * 30, every_s=20, app_name="other-app").store()
    clock = Clock(begin)
    run_until(worker_at(clock), clock, begin + 10 * MINUTE)

    found = run(spec_for(room, written, app_name=APP))

    raised = TeacherDashboardAlert.objects.filter(app_name=APP).values_list("alert_type", flat=True)
    assert found[PRESENT]["by_family"] == Counter(raised) == {"accuracy": 1}
    assert found["metrics"] == 8
    assert found["class_hours"] < 0.2


def test_backtest_that_ends_in_the_future_does_not_take_a_working_student_for_idle(room, begin):
    written = Lesson(room, begin)
    written.does(30 * 60 - 5, "p0", "click")
    written.store()

    found = run(make_spec(classrooms=[str(room.pk)], since=begin, until=begin + 90 * MINUTE))

    assert (found["metrics"], found[PRESENT]["alerts"]) == (1, 0)


def test_backtest_of_one_app_counts_moved_alerts_by_that_apps_hold(room, lesson):
    of_class = run(spec_for(room, lesson, "episodes.hold_s=90"))
    of_app = run(spec_for(room, lesson, "episodes.hold_s=90", app_name=APP))

    assert of_app["difference"] == of_class["difference"]


@pytest.mark.parametrize("is_account_deleted", [False, True])
def test_precision_against_teacher_labels_is_reported_for_both_profiles(
    room, lesson, alice, is_account_deleted
):
    clock = Clock(lesson.begin)
    run_until(worker_at(clock), clock, lesson.begin + 10 * MINUTE)
    first = TeacherDashboardAlert.objects.get(student_id="p0", alert_type="accuracy")
    second = TeacherDashboardAlert.objects.get(student_id="p1", alert_type="accuracy")
    TeacherDashboardAlert.objects.filter(pk=first.pk).update(state="dismissed", closed_by=alice)
    TeacherDashboardAlert.objects.filter(pk=second.pk).update(
        acknowledged_by=alice, acknowledged_at=clock.now
    )
    if is_account_deleted:
        alice.delete()

    found = run(spec_for(room, lesson, "episodes.hold_s=120"))

    before, after = (found[side]["against_teachers"] for side in (PRESENT, CANDIDATE))
    assert (before["problems"], before["n"], before["precision"]) == (1, 2, 0.5)
    assert (after["problems"], after["n"]) == (1, 1)
    assert before["low"] < 0.5 < before["high"]
    assert +Counter(found["labels"]) == {"dismissals_spared": 1}


def test_alert_that_a_teacher_attended_and_the_candidate_loses_is_a_missed_problem(room, lesson, alice):
    clock = Clock(lesson.begin)
    run_until(worker_at(clock), clock, lesson.begin + 10 * MINUTE)
    room.alerts.update(acknowledged_by=alice, acknowledged_at=clock.now)

    found = run(spec_for(room, lesson, "episodes.hold_s=120"))

    assert +Counter(found["labels"]) == {"problems_missed": 1}


def test_labels_are_the_attended_alerts_about_students_of_the_class_in_the_period(
    room, other_room, alice, begin
):
    def alert(student_id, minute, classroom=room):
        fields = {"app_name": APP, "alert_type": "accuracy", "severity": "warning", "details": {}}
        at = begin + minute * MINUTE
        return services.raise_alert(classroom=classroom, student_id=student_id, detected_at=at, **fields)

    alert("p0", -1), alert("p1", 0), alert("p2", 10), alert(None, 5), alert("q0", 5, other_room)
    TeacherDashboardAlert.objects.update(acknowledged_at=begin)
    services.record_intervention(alert("p3", 5).pk, who=alice, kind="explained")
    alert("p4", 5)

    labels = labels_of(room.pk, begin, begin + 10 * MINUTE)

    assert sorted((one.student_id, one.is_problem) for one in labels) == [("p1", True), ("p3", True)]


def raised(student_id: str, opened_s: float, *, closed_s: float = 0, key: str = "", **more) -> Raised:
    fields = {"app_name": APP, "family": "accuracy", "severity": "medium", **more}
    opened_ms = int(opened_s * 1000)
    return Raised(
        key=key or f"{student_id}-{opened_s}",
        student_id=student_id,
        onset_ms=opened_ms - 25_000,
        opened_ms=opened_ms,
        closed_ms=int(closed_s * 1000),
        reason="",
        **fields,
    )


def test_alert_shifted_within_the_hold_is_kept_and_beyond_it_is_moved():
    before = [raised("a", 1000), raised("b", 1000)]
    after = [raised("a", 1025), raised("b", 1026)]

    found = difference(before, after, hold_ms=25_000)

    assert [pair.before.student_id for pair in found.kept] == ["a"]
    assert [pair.before.student_id for pair in found.moved] == ["b"]
    assert found.new == found.lost == []


def test_much_later_class_alert_counts_as_moved_while_the_first_is_open():
    pupils = [Pupil(f"pupil-{n}").answers("-" * 40, from_s=100 * n, every_s=30, item="7") for n in range(8)]
    observations = [one for pupil in pupils for one in pupil.observations]

    def cards(minimum):
        lesson = Replay("class", RoomPolicy(profile=from_dict({"class_stuck": {"minimum": minimum}})), "UTC")
        lesson.take(observations)
        return [one for one in lesson.outcome(from_ms(START_MS + 3_600_000)).raised if not one.student_id]

    found = difference(cards(4), cards(8), hold_ms=25_000)

    assert (len(found.moved), found.new, found.lost) == (1, [], [])


@pytest.mark.parametrize("in_one_chunk", [True, False])
def test_replayed_quiet_hours_follow_a_daylight_saving_change(in_one_chunk):
    """Noon in Berlin, on the Friday before summer time ends and on the Monday after."""
    noons = [dt.datetime(2025, 10, day, hour, tzinfo=dt.UTC) for day, hour in ((24, 10), (27, 11))]
    days = [
        Pupil(f"on-{noon.day}").answers("----", from_s=noon.timestamp() - START_MS / 1000, every_s=5)
        for noon in noons
    ]
    profile = from_dict({"quiet_hours": [{"start": "12:00", "end": "13:00"}]})
    lesson = Replay("class", RoomPolicy(profile=profile), "Europe/Berlin")

    chunks = [one.observations for one in days]
    for chunk in [[*chunks[0], *chunks[1]]] if in_one_chunk else chunks:
        lesson.take(chunk)

    found = lesson.outcome(noons[1] + 30 * MINUTE).raised
    assert [(one.student_id, one.interrupts) for one in found if one.family == "accuracy"] == [
        ("on-24", False),
        ("on-27", False),
    ]


def test_metric_received_after_the_period_adds_no_alerts_from_after_the_period():
    working, offline = Pupil("working").does(55, "click"), Pupil("offline").does(50, "click", delay_s=3000)
    lesson = Replay("class", RoomPolicy(), "UTC")

    lesson.take([*working.observations, *offline.observations])

    assert lesson.outcome(from_ms(START_MS + 60_000)).raised == []


def replayed(policy: RoomPolicy, *pupils: Pupil, until_s: int = 600) -> list[Raised]:
    lesson = Replay("class", policy, "UTC")
    lesson.take([one for pupil in pupils for one in pupil.observations])
    return lesson.outcome(from_ms(START_MS + until_s * 1000)).raised


def test_replay_counts_no_alerts_of_the_reference_detector():
    assert replayed(RoomPolicy(profile=REFERENCE), Pupil().does(10, "error", 5)) == []


def test_replay_takes_nobody_for_idle_after_the_lesson_has_ended():
    pupil = Pupil().does(10, "click")

    assert replayed(RoomPolicy(), pupil) != []
    assert replayed(RoomPolicy(controls=Controls(lesson_ends_ms=START_MS + 20_000)), pupil) == []


def test_replayed_alert_keeps_the_time_of_its_first_interruption_and_of_its_last_signal():
    pupil = Pupil().answers("-" * 30 + "+" * 5)

    (alert,) = [one for one in replayed(RoomPolicy(), pupil) if one.family == "accuracy"]

    assert alert.severity == "critical"
    assert (alert.interrupted_ms, alert.closed_ms) == (alert.opened_ms, START_MS + 350_000)


def test_replayed_class_card_that_waited_for_the_budget_counts_as_interrupting():
    pupils = [Pupil(f"pupil-{n}").answers("-" * 12, from_s=10 * n, every_s=20, item="7") for n in range(4)]
    profile = from_dict({"budget": {"burst": 1, "interval_s": 120}})

    (card,) = [one for one in replayed(RoomPolicy(profile=profile), *pupils) if not one.student_id]

    assert card.interrupted_ms > card.opened_ms


@pytest.mark.parametrize(("later_s", "moved"), [(300, 1), (301, 0)])
def test_brief_alert_has_moved_only_if_the_other_opens_within_five_minutes(later_s, moved):
    found = difference([raised("a", 1000, closed_s=1010)], [raised("a", 1000 + later_s)], hold_ms=25_000)

    assert (len(found.moved), len(found.lost)) == (moved, 1 - moved)


def test_class_alerts_on_different_items_are_not_paired():
    before, after = ([raised("", 1000, family="class_stuck", item=item)] for item in "78")

    found = difference(before, after, hold_ms=25_000)

    assert (found.lost, found.new) == (before, after)


def test_alerts_differing_in_student_family_or_time_are_new_or_lost():
    before = [raised("a", 1000)]
    after = [raised("b", 1000), raised("a", 1000, family="pause"), raised("a", 5000)]

    found = difference(before, after, hold_ms=25_000)

    assert len(found.new) == 3
    assert found.lost == before


def test_identical_alert_is_paired_in_preference_to_an_earlier_one():
    brief, lasting = raised("a", 1000, closed_s=1020), raised("a", 1250)

    found = difference([brief, lasting], [lasting], hold_ms=25_000)

    assert (len(found.kept), found.moved, found.lost) == (1, [], [brief])


def test_difference_pairs_each_alert_at_most_once():
    found = difference([raised("a", 1000)], [raised("a", 1000), raised("a", 1100)], hold_ms=25_000)

    assert (len(found.kept), len(found.new)) == (1, 1)


def test_a_label_matches_only_an_alert_of_the_same_pupil():
    labels = [
        Label("a", APP, "accuracy", 990_000, is_problem=True),
        Label("c", APP, "accuracy", 0, is_problem=False),
    ]

    assert matched([raised("a", 1000), raised("b", 1000)], labels) == [True, False]


@pytest.mark.parametrize(
    ("onset_s", "is_matched"), [(674, False), (675, True), (1500, True), (2000, True), (2001, False)]
)
def test_label_matches_an_alert_that_began_within_five_minutes_or_was_open_then(onset_s, is_matched):
    label = Label("a", APP, "accuracy", onset_s * 1000, is_problem=True)

    assert matched([raised("a", 1000, closed_s=2000)], [label]) == [is_matched]


@pytest.mark.django_db(transaction=True)
def test_parallel_backtest_gives_the_same_result_as_a_serial_one(committed, room, lesson, monkeypatch):
    spec = spec_for(room, lesson, "episodes.hold_s=120")
    in_turn = run(spec, processes=1)
    monkeypatch.setattr("usability.backtest.run.SERIAL_METRICS_MAX", 0)
    told: list[int] = []

    apart = run(spec, processes=2, on_progress=told.append)

    assert apart | {"elapsed_s": 0} == in_turn | {"elapsed_s": 0}
    assert told[-1] == 88


@pytest.mark.django_db(transaction=True)
def test_run_that_is_stopped_does_not_wait_for_its_processes(committed, room, lesson, monkeypatch):
    monkeypatch.setattr("usability.backtest.run._is_small", lambda _spec: False)
    children = set()

    def stop(_done):
        children.update(multiprocessing.active_children())
        raise InterruptedError

    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK TABLE usability_metrics")  # so that no replay can end
        with pytest.raises(InterruptedError):
            run(spec_for(room, lesson), processes=2, on_progress=stop)

        assert children
        eventually(lambda: not children.intersection(multiprocessing.active_children()))


@pytest.mark.django_db(transaction=True)
def test_run_ends_at_its_time_limit_even_if_its_processes_hang(committed, room, lesson, monkeypatch):
    monkeypatch.setattr("usability.backtest.run._is_small", lambda _spec: False)
    give_up = Mock(side_effect=[None] * 20)

    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK TABLE usability_metrics")  # so that no replay can end
        with pytest.raises(TooLongError):
            run(spec_for(room, lesson), processes=2, limit_s=0.5, on_progress=give_up)


STOPPED_DURING_A_RESULT = """
import contextlib, math, multiprocessing.connection, os, time
import django

def write_half_a_result(*_):
    def send(pipe, _message):
        os.write(pipe.fileno(), b"\\0")
        child.counter.value = 1
        time.sleep(60)
    multiprocessing.connection.Connection._send_bytes = send

def stop(done):
    if done:
        raise InterruptedError

django.setup()
from usability.backtest import child, run
if __name__ == "__main__":
    run._replay_in_child = write_half_a_result
    with contextlib.suppress(InterruptedError):
        run._run_in_processes(None, [None], 1, math.inf, stop)
"""


def test_process_exits_after_stopping_a_child_that_was_writing_its_result(settings, tmp_path):
    script = tmp_path / "stopped.py"
    script.write_text(STOPPED_DURING_A_RESULT)

    subprocess.run(
        [sys.executable, script],
        env=os.environ | {"PYTHONPATH": str(settings.BASE_DIR)},
        check=True,
        timeout=90,
    )


STOPPED_WITH_A_POOL = """
import multiprocessing, os, signal
from concurrent.futures import ProcessPoolExecutor
from usability.backtest import child

pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), child.begin, ("none", None))
pool.submit(os.getpid).result()
signal.raise_signal(signal.SIGTERM)
"""


def test_pool_processes_exit_when_their_parent_is_terminated(settings):
    """`communicate` returns only once the last process that inherited stderr has exited."""
    command = [sys.executable, "-c", STOPPED_WITH_A_POOL]
    with subprocess.Popen(
        command, cwd=settings.BASE_DIR, stderr=subprocess.PIPE, start_new_session=True
    ) as one:
        try:
            _, said = one.communicate(timeout=60)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(one.pid, signal.SIGKILL)

    assert one.returncode == -signal.SIGTERM, said


# ---------------------------------------------------------------- what is refused


@pytest.mark.parametrize("value", ["False", "FALSE"])
def test_boolean_change_is_read_in_any_case(room, lesson, value):
    assert spec_for(room, lesson, f"idle.enabled={value}").changes == (("idle.enabled", False),)


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ("error_streek.warn=4", "error_streek is not a detector"),
        ("error_streak.worn=4", "error_streak has no parameter worn"),
        ("error_streak.warn=many", "error_streak.warn"),
        pytest.param("error_streak.warn=" + "[" * 100_000, "error_streak.warn", id="deeply nested"),
        (r'error_streak.warn="\ud800"', "error_streak.warn"),
        pytest.param("error_streak.warn=\udcff", "error_streak.warn", id="argument that is not UTF-8"),
        ("error_streak.warn=-3", "error_streak.warn"),
        ("idle.enabled=no", "idle.enabled: expected true or false, found 'no'"),
        ("episodes.hold_s=40s", "episodes.hold_s: expected whole number from 0 to 86400, found '40s'"),
        ("error_streak.warn", "not of the form"),
        ("error_streak=4", "without a parameter"),
        ("episodes.weights=4", "episodes has no parameter weights"),
        ("episodes.hold_s=99999999", "episodes.hold_s"),
        ("budget.burst=21", "budget.burst"),
    ],
)
def test_invalid_change_is_rejected_with_an_error_that_names_it(room, lesson, change, said):
    with pytest.raises(SpecError) as refused:
        spec_for(room, lesson, change)

    assert [field for field, _ in refused.value.errors] == ["set"]
    assert said in str(refused.value)


def test_budget_change_for_a_single_app_is_rejected(room, lesson):
    with pytest.raises(SpecError, match=r"budget\.burst: applies to a whole class"):
        spec_for(room, lesson, "budget.burst=1", app_name=APP)


def test_backtest_of_all_classes_is_rejected_above_the_class_limit(room, other_room, begin, monkeypatch):
    monkeypatch.setattr("usability.backtest.spec.CLASSES_MAX", 1)

    with pytest.raises(SpecError, match="there are more than 1 classes"):
        make_spec(classrooms=["all"], since=begin, until=begin + MINUTE)


def test_spec_error_lists_every_invalid_field(begin):
    with pytest.raises(SpecError) as refused:
        make_spec(classrooms=["7B"], since=begin, until=begin, profile="boldest", changes=["x"])

    assert [field for field, _ in refused.value.errors] == ["classroom", "until", "profile", "set"]


def test_every_listed_parameter_is_accepted_as_a_change(room, lesson):
    named = parameters()
    lines = [f"{one.name}={json.dumps(one.default)}" for one in named]

    assert {"error_streak.warn", "episodes.weights.pause", "budget.burst"} <= {one.name for one in named}
    for start in range(0, len(lines), 90):
        spec_for(room, lesson, *lines[start : start + 90])


def test_spec_survives_a_json_round_trip(room, lesson):
    spec = spec_for(room, lesson, "error_streak.warn=4", profile="later", app_name=APP)

    assert from_json(json.loads(json.dumps(spec.as_json()))) == spec


def test_backtest_over_its_time_limit_raises_too_long_error(room, lesson):
    with pytest.raises(TooLongError):
        run(spec_for(room, lesson), limit_s=-1)


# ---------------------------------------------------------------- the command


def command(*arguments: str) -> str:
    out = StringIO()
    call_command("backtest", *arguments, "--processes", "1", stdout=out)
    return out.getvalue()


def test_command_prints_one_json_object_with_the_json_flag(room, lesson):
    found = json.loads(
        command(
            *("--classroom", str(room.pk), "--since", lesson.begin.isoformat()),
            *("--set", "episodes.hold_s=120", "--json"),
        )
    )

    assert found["metrics"] == 44
    assert found["difference"]["lost"] >= 1


def test_command_prints_a_readable_summary_by_default(room, lesson):
    said = command("--classroom", "all", "--since", lesson.begin.isoformat(), "--profile", "later")

    assert "alerts per class-hour" in said
    assert "44 metrics of 1 class in" in said
    assert "pauses and snoozes are not replayed" in said


def test_command_warns_of_apps_whose_own_profile_overrides_the_candidate(room, alice, lesson):
    save_version(who=alice, classroom=room, app_name=APP, changes={})
    asked = ("--classroom", "all", "--since", lesson.begin.isoformat(), "--set", "episodes.hold_s=120")

    assert f"does not apply where these apps have their own profile: {APP}." in command(*asked)
    assert "does not apply" not in command(*asked, "--app", APP)


def test_only_active_profiles_of_apps_in_the_tested_classes_are_warned_of(room, other_room, alice, lesson):
    active, draft = ProfileState.ACTIVE, ProfileState.DRAFT
    for where, app_name, state in (
        (room, APP, active),
        (room, "", active),
        (room, "a", draft),
        (other_room, "b", active),
    ):
        save_version(who=alice, classroom=where, app_name=app_name, state=state, changes={})

    assert run(spec_for(room, lesson))["apps_not_reached"] == [APP]


def test_command_error_names_each_invalid_option(room):
    with pytest.raises(CommandError, match=r"--since: expected a time such as") as refused:
        command("--classroom", str(room.pk), "--since", "yesterday", "--set", "nothing.here=1")

    assert "--set: nothing.here" in str(refused.value)


def test_command_saves_the_candidate_as_a_profile(room, lesson):
    command(
        *("--classroom", str(room.pk), "--since", lesson.begin.isoformat()),
        *("--set", "episodes.hold_s=120", "--set", "budget.burst=1", "--save", "shadow"),
    )

    row = DetectorProfile.objects.get()
    assert (row.classroom, row.state, row.alert_burst) == (room, "shadow", 1)
    assert row.parameters["episodes"]["hold_s"] == 120


def test_command_refuses_to_save_a_profile_for_an_app_without_metrics(room, lesson):
    asked = ("--classroom", "all", "--set", "episodes.hold_s=120", "--save", "active")

    with pytest.raises(CommandError, match="--app: no metrics from 'fraction-lab'"):
        command(*asked, "--app", "fraction-lab")
    command(*asked, "--app", APP)

    assert DetectorProfile.objects.get().app_name == APP


def test_command_saves_one_profile_for_each_selected_class(room, other_room):
    command(
        *("--classroom", str(room.pk), "--classroom", str(other_room.pk)),
        *("--set", "error_streak.enabled=false", "--save", "active"),
    )

    assert {row.classroom for row in DetectorProfile.objects.all()} == {room, other_room}


def test_command_saves_one_global_profile_for_all_classes(room, other_room):
    command("--classroom", "all", "--set", "error_streak.enabled=false", "--save", "active")

    assert DetectorProfile.objects.get().classroom is None


def test_command_names_the_classes_that_a_global_profile_does_not_reach(room, other_room, alice):
    save_version(who=alice, classroom=other_room, changes={})
    saving = ("--set", "error_streak.enabled=false", "--save", "active")

    assert command("--classroom", "all", *saving).endswith(f"for each one:\n  --classroom {other_room.pk}\n")
    assert "does not apply" not in command("--classroom", str(other_room.pk), *saving)


# ---------------------------------------------------------------- in the admin's queue


def test_queued_backtest_runs_and_stores_its_result(room, lesson, operator):
    row = queue.ask(spec_for(room, lesson), who=operator)

    assert queue.is_waiting(lesson.begin)
    assert queue.run_next(processes=1)

    row.refresh_from_db()
    assert (row.state, row.created_by, row.error) == (RunState.DONE, operator, "")
    assert row.result["metrics"] == 44
    assert row.metrics_done == row.metrics_total == 88
    assert not queue.run_next(processes=1)


def test_connection_is_free_for_progress_updates_and_after_a_failure(room, lesson, monkeypatch):
    """The test checks the connection's lock, because a query on a busy connection would hang forever."""
    monkeypatch.setattr(rows, "CHUNK", 10)
    is_held = connection.connection.lock.locked
    told = []

    run(spec_for(room, lesson), on_progress=lambda count: told.append((count, is_held())))
    assert told == [(88, False)]

    with pytest.raises(TooLongError) as _kept:
        run(spec_for(room, lesson), limit_s=-1)
    assert not is_held()
    assert rows.count_of(room.pk, lesson.begin - MINUTE, lesson.begin + 30 * MINUTE) == 44


def test_abandoned_backtest_is_marked_failed_and_the_next_one_runs(room, lesson, operator):
    gone = queue.ask(spec_for(room, lesson), who=operator)
    waiting = queue.ask(spec_for(room, lesson), who=operator)
    now = dt.datetime.now(tz=dt.UTC)
    BackTest.objects.filter(pk=gone.pk).update(state="running", updated_at=now - 2 * MINUTE)

    assert queue.is_waiting(now)

    gone.refresh_from_db()
    assert gone.state == RunState.FAILED
    assert "interrupted" in gone.error
    assert queue.run_next(processes=1)
    waiting.refresh_from_db()
    assert waiting.state == RunState.DONE


def test_abandoned_backtest_does_not_hold_up_the_queue_without_a_worker(room, lesson, operator, monkeypatch):
    monkeypatch.setattr(os, "nice", lambda _increment: None)
    gone, _ = (queue.ask(spec_for(room, lesson), who=operator) for _ in range(2))
    BackTest.objects.filter(pk=gone.pk).update(state="running", updated_at=timezone.now() - 2 * MINUTE)

    command("--work")

    assert [row.state for row in BackTest.objects.order_by("created_at")] == [RunState.FAILED, RunState.DONE]


def test_backtest_that_is_still_counting_its_metrics_is_not_abandoned(
    room, other_room, lesson, operator, monkeypatch
):
    clock, count_of, states = Clock(timezone.now()), rows.count_of, set()

    def count_slowly(*which):
        clock.now += queue.SILENT * 0.6
        queue.is_waiting(clock.now)
        states.add(BackTest.objects.get().state)
        return count_of(*which)

    queue.ask(replace(spec_for(room, lesson), classroom_ids=(room.pk, other_room.pk)), who=operator)
    monkeypatch.setattr(timezone, "now", clock)
    monkeypatch.setattr(rows, "count_of", count_slowly)
    monkeypatch.setattr("usability.backtest.run._is_small", lambda _spec: True)

    queue.run_next(processes=1)

    assert states == {RunState.RUNNING}


@pytest.mark.django_db(transaction=True)
def test_backtest_without_progress_still_updates_its_row(committed, room, lesson, operator, monkeypatch):
    row = queue.ask(spec_for(room, lesson), who=operator)

    def run_slowly(spec, **_how):
        began = timezone.now()
        eventually(BackTest.objects.filter(updated_at__gt=began).exists)
        return run(spec)

    monkeypatch.setattr(queue, "HEARTBEAT_EVERY_S", 0.01)
    monkeypatch.setattr(queue, "run", run_slowly)

    queue.run_next(processes=1)

    row.refresh_from_db()
    assert row.state == RunState.DONE


def test_cancelled_backtest_stops_at_its_next_progress_and_the_next_one_runs(
    room, other_room, lesson, operator, monkeypatch
):
    both = replace(spec_for(room, lesson), classroom_ids=(room.pk, other_room.pk))
    cancelled, following = queue.ask(both, who=operator), queue.ask(spec_for(room, lesson), who=operator)
    replayed = []

    def cancelled_meanwhile(spec, unit, *more):
        replayed.append(unit)
        queue.cancel(cancelled)
        return replay_unit(spec, unit, *more)

    with monkeypatch.context() as patch:
        patch.setattr("usability.backtest.run.replay_unit", cancelled_meanwhile)
        assert queue.run_next(processes=1)
    assert queue.run_next(processes=1)

    assert len(replayed) == 1
    assert list(BackTest.objects.values_list("pk", "state")) == [(following.pk, RunState.DONE)]


def test_the_limit_applies_to_queued_back_tests_and_shadow_counts(room, lesson, operator, monkeypatch):
    monkeypatch.setattr(os, "nice", lambda _increment: None)
    limits = []
    monkeypatch.setattr(shadow, "count_due", lambda _now, limit_s=None: limits.append(limit_s))
    row = queue.ask(spec_for(room, lesson), who=operator)

    command("--work", "--limit", "0.000001")

    row.refresh_from_db()
    assert row.state == RunState.FAILED
    assert "more than 1e-06 s" in row.error
    assert limits == [0.000001]


def test_queued_backtest_does_not_start_while_another_is_running(room, lesson, operator):
    running = queue.ask(spec_for(room, lesson), who=operator)
    queue.ask(spec_for(room, lesson), who=operator)
    BackTest.objects.filter(pk=running.pk).update(state="running")

    assert not queue.is_waiting(dt.datetime.now(tz=dt.UTC))
    assert not queue.run_next(processes=1)


@pytest.mark.django_db(transaction=True)
def test_concurrent_runners_do_not_both_claim_a_backtest(committed, room, lesson, operator):
    for _ in range(2):
        queue.ask(spec_for(room, lesson), who=operator)

    with transaction.atomic():
        assert queue._claim_next()
        second = run_concurrently(queue.run_next, processes=1)
        until_waited_for()

    assert not second.result(20)


def test_queueing_an_eleventh_backtest_is_a_conflict(room, lesson, operator):
    for _ in range(10):
        queue.ask(spec_for(room, lesson), who=operator)

    with pytest.raises(Conflict):
        queue.ask(spec_for(room, lesson), who=operator)


def test_backtest_of_a_deleted_profile_fails_with_an_error(room, lesson, operator):
    profile = save_version(who=operator, classroom=room, state="draft", changes={})
    row = queue.ask(spec_for(room, lesson, profile=str(profile.pk)), who=operator)
    profile.delete()

    queue.run_next(processes=1)

    row.refresh_from_db()
    assert row.state == RunState.FAILED
    assert "profile" in row.error


def test_backtest_of_a_deleted_class_fails_with_an_error_that_says_so(room, other_room, lesson, operator):
    row = queue.ask(spec_for(other_room, lesson), who=operator)
    other_room.delete()

    queue.run_next(processes=1)

    row.refresh_from_db()
    assert row.state == RunState.FAILED
    assert "has been deleted" in row.error


# ---------------------------------------------------------------- versions of profiles


def test_activating_a_profile_version_retires_the_previous_one(room, alice):
    first = save_version(who=alice, classroom=room, changes={"alert_burst": 2})
    draft = save_version(who=alice, classroom=room, state="draft", changes={"alert_burst": 1})
    first.refresh_from_db()
    assert (first.state, draft.version) == ("active", 2)

    set_state(draft.pk, ProfileState.ACTIVE, who=alice)

    first.refresh_from_db()
    draft.refresh_from_db()
    assert (first.state, draft.state, draft.state_by) == ("retired", "active", alice)


def test_active_profile_version_cannot_become_a_draft(room, alice):
    row = save_version(who=alice, classroom=room, changes={})

    with pytest.raises(Conflict):
        set_state(row.pk, ProfileState.DRAFT, who=alice)


def test_profile_with_obsolete_parameters_can_be_retired_but_not_reactivated(room, alice):
    row = save_version(who=alice, classroom=room, changes={})
    DetectorProfile.objects.filter(pk=row.pk).update(parameters={"error_streak": {"of_old": 1}})

    assert set_state(row.pk, ProfileState.RETIRED, who=alice).state == "retired"
    with pytest.raises(Invalid):
        set_state(row.pk, ProfileState.ACTIVE, who=alice)


def test_profile_with_invalid_parameters_is_not_stored(room, alice):
    with pytest.raises(Invalid, match=r"detectors\.error_streak\.warn"):
        save_version(who=alice, classroom=room, changes={"parameters": {"error_streak": {"warn": -1}}})

    assert not DetectorProfile.objects.exists()


def test_saved_candidate_applies_its_changes_on_top_of_the_active_profile(room, alice, lesson):
    save_class_settings(room.pk, alice, preset="later")
    spec = spec_for(room, lesson, "error_streak.warn=4", "budget.interval_s=300")

    row = save_candidate(spec, who=alice, classroom_id=room.pk, state="draft")

    assert row.parameters["episodes"]["hold_s"] == 60
    assert row.parameters["detectors"]["error_streak"]["warn"] == 4
    assert row.alerts_per_10_min == 2.0
    assert row.version == 2


@pytest.mark.parametrize(("preset", "hold_s"), [("later", 60), ("balanced", 25)])
def test_a_preset_leaves_tuned_detectors_as_they_are(room, alice, lesson, preset, hold_s):
    tuned = {"detectors": {"error_streak": {"warn": 4}}, "episodes": {"hold_s": 40}}
    save_version(who=alice, classroom=room, changes={"parameters": tuned})

    tried = to_dict(policies_of(spec_for(room, lesson, profile=preset), room.pk)[CANDIDATE].profile)

    assert (tried["detectors"]["error_streak"]["warn"], tried["episodes"]["hold_s"]) == (4, hold_s)


def test_changes_to_a_preset_are_checked_against_tuned_detectors(room, alice, lesson):
    save_version(who=alice, classroom=room, changes={"parameters": {"hesitation": {"long_s": 60}}})

    with pytest.raises(SpecError, match="long_s must be greater than pause_s"):
        spec_for(room, lesson, "hesitation.pause_s=90", profile="later")


def nameless(policy: RoomPolicy) -> tuple[dict, dict]:
    """Return the class's profile and the app profiles as dicts, with their names and versions blanked."""
    raw = {app: to_dict(profile) for app, profile in {"": policy.profile, **policy.app_profiles}.items()}
    own = {app: {**one, "name": "", "version": 1} for app, one in raw.items()}
    return own.pop(""), own


@pytest.mark.parametrize("app_name", ["", APP, "other-app"])
@pytest.mark.parametrize("profile", ["", "later", "stored"])
@pytest.mark.parametrize("changes", [(), ("error_streak.warn=4", "episodes.hold_s=30")])
def test_saved_candidate_gives_the_same_policy_as_the_backtest_used(
    room, alice, lesson, app_name, profile, changes
):
    quiet = [{"days": [], "from": "00:00", "until": "23:59"}]
    save_version(who=alice, classroom=room, changes={"alerts_per_10_min": 3.0, "quiet_hours": quiet})
    own = {"alerts_per_10_min": 0.5, "quiet_hours": [], "parameters": {"episodes": {"hold_s": 40}}}
    stored = save_version(who=alice, classroom=room, app_name=APP, changes=own)
    spec = spec_for(
        room, lesson, *changes, app_name=app_name, profile=str(stored.pk) if profile == "stored" else profile
    )

    tried = policies_of(spec, room.pk)[CANDIDATE]
    save_candidate(spec, who=alice, classroom_id=room.pk, state="active")

    assert nameless(tried) == nameless(policies_of(spec, room.pk)[PRESENT])


@pytest.mark.parametrize(
    ("written_for", "saved_for", "burst"),
    [
        ("7B", "7B", 9),
        ("everybody", "7B", 1),
        ("the app", "7B", 1),
        ("everybody", "8C", 9),
        ("7B", "8C", 2),
        ("everybody", "everybody", 9),
        ("7B", "everybody", 2),
        ("the app", "everybody", 2),
    ],
)
def test_stored_profile_brings_its_budget_and_quiet_hours_only_where_they_would_apply(
    room, other_room, alice, lesson, written_for, saved_for, burst
):
    """Checks "Each class keeps its budget and quiet hours, unless those are what you are changing"."""

    def settings(number):
        quiet = [{"days": [1], "from": f"0{number}:00", "until": "10:00"}]
        return {"alerts_per_10_min": number, "alert_burst": number, "quiet_hours": quiet}

    classes = {"7B": room, "8C": other_room}
    save_version(who=alice, classroom=None, changes=settings(2))
    save_version(who=alice, classroom=room, changes=settings(1))
    draft = save_version(
        who=alice,
        classroom=classes.get(written_for),
        app_name=APP if written_for == "the app" else "",
        state="draft",
        changes=settings(9) | {"parameters": {"error_streak": {"warn": 4}}},
    )

    tried = version_of(spec_for(room, lesson, profile=str(draft.pk)), classes.get(saved_for))

    assert {name: getattr(tried, name) for name in settings(burst)} == settings(burst)
    assert tried.parameters == {"detectors": {"error_streak": {"warn": 4}}}


def test_run_fails_with_a_picklable_error_if_the_class_profile_now_conflicts(room, alice, lesson):
    spec = spec_for(room, lesson, "hesitation.pause_s=90")
    save_version(who=alice, classroom=room, changes={"parameters": {"hesitation": {"long_s": 60}}})

    with pytest.raises(SpecError, match="long_s must be greater than pause_s") as wrong:
        run(spec)

    assert str(pickle.loads(pickle.dumps(wrong.value))) == str(wrong.value)


def test_change_is_validated_against_the_class_profile_not_the_defaults(room, alice, lesson):
    save_version(who=alice, classroom=room, changes={"parameters": {"error_streak": {"strong": 8}}})

    spec = spec_for(room, lesson, "error_streak.warn=6")

    tried = to_dict(policies_of(spec, room.pk)[CANDIDATE].profile)["detectors"]["error_streak"]
    assert (tried["warn"], tried["strong"]) == (6, 8)


def test_change_that_conflicts_with_the_class_profile_is_rejected_before_queueing(room, alice, lesson):
    save_version(who=alice, classroom=room, changes={"parameters": {"hesitation": {"long_s": 60}}})

    with pytest.raises(SpecError, match="long_s must be greater than pause_s"):
        spec_for(room, lesson, "hesitation.pause_s=90")


def test_worker_loads_a_new_profile_version_and_records_it_on_events(room, alice, begin):
    lesson = Lesson(room, begin)
    clock = Clock(begin)
    worker = worker_at(clock)
    run_until(worker, clock, begin + MINUTE)
    save_version(who=alice, classroom=room, changes={})
    save_version(who=alice, classroom=room, changes={"parameters": {"episodes": {"hold_s": 5}}})

    clock.now += dt.timedelta(seconds=2)
    worker.step()
    lesson.answers("p0", "-----", begin_s=65, every_s=5).store()
    run_until(worker, clock, begin + 3 * MINUTE)

    event = FrustrationEvent.objects.get(student_id="p0", event_type="accuracy")
    assert event.params_version == "2"


# ---------------------------------------------------------------- in shadow


def test_shadow_profile_is_counted_without_raising_alerts(room, alice, lesson):
    bold = {
        "parameters": {
            "detectors": {"error_streak": {"enabled": False}, "low_recent_success": {"enabled": False}}
        }
    }
    profile = save_version(who=alice, classroom=room, state="shadow", changes=bold)
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=lesson.begin)
    now = lesson.begin + 45 * MINUTE

    assert shadow.is_due(now)
    shadow.count_due(now)

    counts = ShadowCount.objects.filter(profile=profile)
    assert sum(one.present_raised for one in counts) > sum(one.raised for one in counts)
    assert not shadow.is_due(now)
    assert not TeacherDashboardAlert.objects.exists()


def test_shadow_profile_of_one_app_counts_only_that_apps_alerts(room, alice, begin):
    profile = save_version(who=alice, classroom=None, app_name=APP, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=begin)
    Lesson(room, begin).answers("p0", "-----+").answers("p1", "-----+", app_name="other-app").store()

    shadow.count_due(begin + 45 * MINUTE)

    counts = ShadowCount.objects.filter(profile=profile)
    assert (sum(one.raised for one in counts), sum(one.present_raised for one in counts)) == (1, 1)


def test_shadow_counting_stores_one_row_for_consecutive_empty_windows(room, alice, begin):
    profile = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=begin)

    for minutes in (45, 45, 61, 77):
        shadow.count_due(begin + minutes * MINUTE)

    assert ShadowCount.objects.filter(profile=profile, classroom=room).count() == 1


def test_shadow_count_includes_alerts_raised_after_the_last_metric(room, alice, begin):
    quarter = begin.replace(minute=begin.minute // 15 * 15, second=0)
    Lesson(room, quarter).answers("p0", "-", begin_s=14 * 60).store()  # Idle two minutes later.
    profile = save_version(who=alice, classroom=room, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=quarter)

    for minutes in (16, 31, 46):
        shadow.count_due(quarter + minutes * MINUTE)

    assert sum(one.raised for one in profile.shadow_counts.all()) == 1


def test_shadow_count_includes_an_alert_that_first_interrupts_in_a_later_window(room, alice, begin):
    quarter = begin.replace(minute=begin.minute // 15 * 15, second=0)
    lesson = Lesson(room, quarter)
    lesson.does(11 * 60, "p0", "navigation")  # Idle two minutes later, and a warning after five.
    lesson.store()
    profile = save_version(who=alice, classroom=room, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=quarter)

    for minutes in (16, 31):
        shadow.count_due(quarter + minutes * MINUTE)

    counts = profile.shadow_counts.order_by("window_start")
    assert list(counts.values_list("raised", "interrupting")) == [(1, 0), (0, 1)]


def test_shadow_counting_starts_with_the_class_that_has_waited_longest(room, alice, begin, monkeypatch):
    Classroom.objects.create(school=room.school, name="7C")
    profile = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=begin)
    monkeypatch.setattr(shadow, "time", SimpleNamespace(monotonic=itertools.count().__next__))

    for minutes in (30, 45):
        shadow.count_due(begin + minutes * MINUTE, limit_s=1)  # Enough time for one class.

    assert ShadowCount.objects.values("classroom").distinct().count() == 2


def test_class_whose_shadow_count_fails_holds_up_no_other_and_fails_the_command(
    room, alice, begin, monkeypatch
):
    Classroom.objects.create(school=room.school, name="7C")
    broken, healthy = Classroom.objects.order_by("pk").values_list("pk", flat=True)
    profile = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=timezone.now() - 60 * MINUTE)
    monkeypatch.setattr(os, "nice", lambda _increment: None)
    monkeypatch.setattr(rows, "count_of", lambda classroom_id, *_: 0 // (classroom_id != broken))

    with pytest.raises(CommandError, match="1 of the shadow counts failed"):
        command("--work")

    assert list(ShadowCount.objects.values_list("classroom", flat=True)) == [healthy]


@pytest.mark.parametrize(
    ("cause", "raised", "tries"),
    [(QueryCanceled, shadow.CountsMissing, 2), (AdminShutdown, OperationalError, 1)],
)
def test_shadow_counting_goes_on_after_a_timeout_but_not_in_an_outage(
    room, alice, begin, monkeypatch, cause, raised, tries
):
    Classroom.objects.create(school=room.school, name="7C")
    profile = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=begin)
    error = OperationalError()
    error.__cause__ = cause()
    monkeypatch.setattr(rows, "count_of", count_of := Mock(side_effect=error))

    with pytest.raises(raised):
        shadow.count_due(begin + 30 * MINUTE)

    assert count_of.call_count == tries


def test_global_shadow_profile_skips_a_class_with_its_own_profile(room, alice, begin):
    save_version(who=alice, classroom=room, changes={})
    common = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=common.pk).update(state_at=begin)

    assert not shadow.is_due(begin + 60 * MINUTE)


def test_example_times_are_iso_timestamps_within_the_lesson(room, lesson):
    found = run(spec_for(room, lesson, "error_streak.enabled=false"))

    times = [dt.datetime.fromisoformat(one["at"]) for one in found["examples"]["lost"]]
    assert times
    assert all(lesson.begin <= at <= lesson.begin + 10 * MINUTE for at in times)
