"""Back-tests, which replay stored metrics through production detection with different parameters."""

from __future__ import annotations

import datetime as dt
import itertools
import json
import os
import pickle
import signal
import subprocess
import sys
from contextlib import suppress
from io import StringIO
from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.test.utils import CaptureQueriesContext
from usability_lessons import APP, Clock, Lesson, run_until, settle, worker_at

from tests.detection.lesson import START_MS, Pupil
from tests.locks import beside, until_waited_for
from usability import selectors
from usability.backtest import queue, rows, shadow
from usability.backtest.compare import Label, difference, label_counts, matched
from usability.backtest.replay import Raised, Replay
from usability.backtest.run import CANDIDATE, PRESENT, TooLongError, policies_of, run
from usability.backtest.spec import BackTestSpec, SpecError, from_json, make_spec, parameters
from usability.detection.policy import from_dict, to_dict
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
    """p0 answers wrong four times in a row and then right, p1 nine times; the others are right."""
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


def test_the_server_is_told_to_wait_for_a_fold_however_long_it_reads_nothing(room, lesson):
    # By the statements: on a Unix socket the setting does nothing, and reads 0 whatever it is.
    with CaptureQueriesContext(connection) as asked:
        list(rows.observations(room.pk, lesson.begin, lesson.begin + MINUTE))

    assert any("SET LOCAL tcp_user_timeout = 0" in one["sql"] for one in asked)


@pytest.mark.django_db(transaction=True)
def test_it_is_told_so_within_the_copys_transaction_for_a_pooler_gives_the_next_another_connection(
    room, lesson, monkeypatch
):
    limit = "current_setting('idle_in_transaction_session_timeout')"
    monkeypatch.setattr(rows, "_SELECT", rows._SELECT.replace("coalesce(session_id, '')", limit))
    with connection.cursor() as cursor:
        cursor.execute("SET idle_in_transaction_session_timeout = '1h'")
        try:
            (chunk,) = rows.observations(room.pk, lesson.begin, lesson.begin + MINUTE)
            cursor.execute(f"SELECT {limit}")
            assert (chunk[0].session_id, *cursor.fetchone()) == ("0", "1h")
        finally:
            cursor.execute("RESET idle_in_transaction_session_timeout")


def test_the_rows_are_those_the_worker_folds(room, lesson):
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


def test_the_present_profile_raises_what_the_worker_raised(room, lesson):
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


def test_the_preview_of_the_budget_that_held_counts_what_interrupted(room, alice, begin):
    settle(room.pk, alice, alerts=20, burst=20)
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


def test_a_lesson_is_judged_with_the_class_of_then(room, begin):
    """With the two who are left today, its bell would be no lull."""
    written = Lesson(room, begin)
    for number in range(6):
        written.does(5 + number, f"p{number}", "click")
    written.store()
    room.enrollments.filter(student_id__gte="p2").update(ended_on=begin.date() + dt.timedelta(days=1))

    assert run(spec_for(room, written))[PRESENT]["alerts"] == 0


def test_nothing_is_written_and_nobody_is_alerted(room, lesson):
    run(spec_for(room, lesson, "error_streak.warn=2", "error_streak.strong=3"))

    assert not FrustrationEvent.objects.exists()
    assert not TeacherDashboardAlert.objects.exists()


# ---------------------------------------------------------------- what differs


def test_a_longer_hold_moves_what_lasts_and_loses_what_does_not(room, lesson):
    found = run(spec_for(room, lesson, "episodes.hold_s=120"))

    lost = {(one["student_id"], one["family"]) for one in found["examples"]["lost"]}
    assert ("p0", "accuracy") in lost
    assert found["difference"]["new"] == 0
    assert found[CANDIDATE]["alerts"] < found[PRESENT]["alerts"]


def test_a_lower_threshold_raises_more_and_shows_where(room, lesson):
    less = run(spec_for(room, lesson, "error_streak.enabled=false", "low_recent_success.enabled=false"))

    assert less["difference"]["lost"] >= 2
    example = less["examples"]["lost"][0]
    assert example["classroom"] == str(room.pk)
    assert example["reason"]
    assert lesson.begin.isoformat() <= example["at"] <= (lesson.begin + 10 * MINUTE).isoformat()


def test_the_classes_take_turns_in_the_examples(room, other_room, lesson, monkeypatch):
    monkeypatch.setattr("usability.backtest.run.EXAMPLES", 2)
    Lesson(other_room, lesson.begin).answers("q0", "+----++++++", every_s=20).store()
    off = ["error_streak.enabled=false", "low_recent_success.enabled=false"]

    found = run(make_spec(classrooms=["all"], since=lesson.begin, until=lesson.at(600), changes=off))

    assert found["difference"]["lost"] > 2
    assert [one["student_id"] for one in found["examples"]["lost"]] == ["p1", "q0"]


def test_a_class_hour_is_counted_where_there_was_work(room, lesson):
    found = run(spec_for(room, lesson))

    assert found["class_hours"] in {round(1 / 12, 2), round(2 / 12, 2)}
    assert found["metrics"] == 44


def test_an_app_alone_can_be_replayed(room, lesson):
    lesson.answers("p4", "---------", app_name="other-app", every_s=20).store()

    of_app = run(spec_for(room, lesson, app_name="other-app"))

    assert of_app["metrics"] == 9


def test_only_dismissals_and_help_count_as_labels(room, lesson, alice):
    clock = Clock(lesson.begin)
    run_until(worker_at(clock), clock, lesson.begin + 10 * MINUTE)
    first = TeacherDashboardAlert.objects.get(student_id="p0", alert_type="accuracy")
    second = TeacherDashboardAlert.objects.get(student_id="p1", alert_type="accuracy")
    TeacherDashboardAlert.objects.filter(pk=first.pk).update(state="dismissed", closed_by=alice)
    TeacherDashboardAlert.objects.filter(pk=second.pk).update(acknowledged_by=alice)

    found = run(spec_for(room, lesson, "episodes.hold_s=120"))

    before, after = (found[side]["against_teachers"] for side in (PRESENT, CANDIDATE))
    assert (before["problems"], before["n"], before["precision"]) == (1, 2, 0.5)
    assert (after["problems"], after["n"]) == (1, 1)
    assert before["low"] < 0.5 < before["high"]
    assert found["labels"]["dismissals_spared"] == 1
    assert found["labels"]["problems_missed"] == 0


def raised(student_id: str, opened_s: float, *, closed_s: float = 0, key: str = "", **more) -> Raised:
    fields = {"app_name": APP, "family": "accuracy", "severity": "medium", "interrupts": False, **more}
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


def test_an_alert_within_a_hold_is_kept_and_one_beyond_it_has_moved():
    before = [raised("a", 1000), raised("b", 1000)]
    after = [raised("a", 1025), raised("b", 1026)]

    found = difference(before, after, hold_ms=25_000)

    assert [pair.before.student_id for pair in found.kept] == ["a"]
    assert [pair.before.student_id for pair in found.moved] == ["b"]
    assert found.new == found.lost == []


def test_a_card_about_the_class_that_comes_much_later_has_moved_while_the_first_is_open():
    pupils = [Pupil(f"pupil-{n}").answers("-" * 40, from_s=100 * n, every_s=30, item="7") for n in range(8)]
    observations = [one for pupil in pupils for one in pupil.observations]

    def cards(minimum):
        lesson = Replay("class", RoomPolicy(profile=from_dict({"class_stuck": {"minimum": minimum}})), "UTC")
        lesson.take(observations)
        return [one for one in lesson.outcome(from_ms(START_MS + 3_600_000)).raised if not one.student_id]

    found = difference(cards(4), cards(8), hold_ms=25_000)

    assert (len(found.moved), found.new, found.lost) == (1, [], [])


@pytest.mark.parametrize("in_one_chunk", [True, False])
def test_quiet_hours_follow_the_clock_of_the_school_when_it_is_changed(in_one_chunk):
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


def test_alerts_of_other_pupils_families_or_times_are_new_and_lost():
    before = [raised("a", 1000)]
    after = [raised("b", 1000), raised("a", 1000, family="pause"), raised("a", 5000)]

    found = difference(before, after, hold_ms=25_000)

    assert len(found.new) == 3
    assert found.lost == before


def test_an_alert_that_both_sides_raise_is_kept_whatever_came_shortly_before():
    brief, lasting = raised("a", 1000, closed_s=1020), raised("a", 1250)

    found = difference([brief, lasting], [lasting], hold_ms=25_000)

    assert (len(found.kept), found.moved, found.lost) == (1, [], [brief])


def test_each_alert_is_paired_once():
    found = difference([raised("a", 1000)], [raised("a", 1000), raised("a", 1100)], hold_ms=25_000)

    assert (len(found.kept), len(found.new)) == (1, 1)


def test_a_label_nobody_gave_counts_for_nothing():
    labels = [
        Label("a", APP, "accuracy", 990_000, is_problem=True),
        Label("c", APP, "accuracy", 0, is_problem=False),
    ]

    found = label_counts(matched([raised("a", 1000), raised("b", 1000)], labels), labels)

    assert (found.right, found.n, found.dismissed) == (1, 1, 0)


@pytest.mark.django_db(transaction=True)
def test_several_processes_come_to_the_same_result(committed, room, lesson, monkeypatch):
    spec = spec_for(room, lesson, "episodes.hold_s=120")
    in_turn = run(spec, processes=1)
    monkeypatch.setattr("usability.backtest.run.SMALL", 0)
    told: list[int] = []

    apart = run(spec, processes=2, tell=told.append)

    assert apart | {"elapsed_s": 0} == in_turn | {"elapsed_s": 0}
    assert told[-1] == 88


STOPPED_WITH_A_POOL = """
import multiprocessing, os, signal
from concurrent.futures import ProcessPoolExecutor
from usability.backtest import child

pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), child.begin, ("none", None))
pool.submit(os.getpid).result()
signal.raise_signal(signal.SIGTERM)
"""


def test_the_processes_of_a_run_end_with_it(settings):
    """A worker that was stopped during a large one left them behind for ever. Their output ends with the last."""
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


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ("error_streek.warn=4", "error_streek is not a detector"),
        ("error_streak.worn=4", "error_streak has no parameter worn"),
        ("error_streak.warn=many", "error_streak.warn"),
        ("error_streak.warn=-3", "error_streak.warn"),
        ("error_streak.warn", "not of the form"),
        ("error_streak=4", "without a parameter"),
        ("episodes.weights=4", "episodes has no parameter weights"),
        ("episodes.hold_s=99999999", "episodes.hold_s"),
        ("budget.burst=21", "budget.burst"),
    ],
)
def test_a_wrong_change_is_refused_by_its_name(room, lesson, change, said):
    with pytest.raises(SpecError) as refused:
        spec_for(room, lesson, change)

    assert [field for field, _ in refused.value.errors] == ["set"]
    assert said in str(refused.value)


def test_a_budget_is_not_tried_for_one_app_as_it_is_the_classs(room, lesson):
    with pytest.raises(SpecError, match=r"budget\.burst: applies to a whole class"):
        spec_for(room, lesson, "budget.burst=1", app_name=APP)


def test_all_classes_are_not_cut_short_without_a_word(room, other_room, begin, monkeypatch):
    monkeypatch.setattr("usability.backtest.spec.CLASSES_MAX", 1)

    with pytest.raises(SpecError, match="there are more than 1 classes"):
        make_spec(classrooms=["all"], since=begin, until=begin + MINUTE)


def test_every_wrong_field_is_told_at_once(begin):
    with pytest.raises(SpecError) as refused:
        make_spec(classrooms=["7B"], since=begin, until=begin, profile="boldest", changes=["x"])

    assert [field for field, _ in refused.value.errors] == ["classroom", "until", "profile", "set"]


def test_every_parameter_named_for_people_can_be_changed(room, lesson):
    named = parameters()
    lines = [f"{one.name}={json.dumps(one.default)}" for one in named]

    assert {"error_streak.warn", "episodes.weights.pause", "budget.burst"} <= {one.name for one in named}
    for start in range(0, len(lines), 90):
        spec_for(room, lesson, *lines[start : start + 90])


def test_a_wish_is_read_again_as_it_was_written(room, lesson):
    spec = spec_for(room, lesson, "error_streak.warn=4", profile="later", app_name=APP)

    assert from_json(json.loads(json.dumps(spec.as_json()))) == spec


def test_a_run_that_takes_too_long_ends(room, lesson):
    with pytest.raises(TooLongError):
        run(spec_for(room, lesson), limit_s=-1)


# ---------------------------------------------------------------- the command


def command(*arguments: str) -> str:
    out = StringIO()
    call_command("backtest", *arguments, "--processes", "1", stdout=out)
    return out.getvalue()


def test_the_command_prints_one_json_object(room, lesson):
    found = json.loads(
        command(
            *("--classroom", str(room.pk), "--since", lesson.begin.isoformat()),
            *("--set", "episodes.hold_s=120", "--json"),
        )
    )

    assert found["metrics"] == 44
    assert found["difference"]["lost"] >= 1


def test_the_command_tells_a_person(room, lesson):
    said = command("--classroom", "all", "--since", lesson.begin.isoformat(), "--profile", "later")

    assert "alerts a class-hour" in said
    assert "44 metrics of 1 classes" in said
    assert "pauses and snoozes are not replayed" in said


def test_the_command_names_an_app_whose_own_profile_the_candidate_does_not_reach(room, alice, lesson):
    save_version(who=alice, classroom=room, app_name=APP, changes={})
    asked = ("--classroom", "all", "--since", lesson.begin.isoformat(), "--set", "episodes.hold_s=120")

    assert f"does not apply where these apps have their own profile: {APP}." in command(*asked)
    assert "does not apply" not in command(*asked, "--app", APP)


def test_the_command_names_the_option_that_is_wrong(room):
    with pytest.raises(CommandError, match=r"--since: expected a time such as") as refused:
        command("--classroom", str(room.pk), "--since", "yesterday", "--set", "nothing.here=1")

    assert "--set: nothing.here" in str(refused.value)


def test_the_command_saves_what_it_tried(room, lesson):
    command(
        *("--classroom", str(room.pk), "--since", lesson.begin.isoformat()),
        *("--set", "episodes.hold_s=120", "--set", "budget.burst=1", "--save", "shadow"),
    )

    row = DetectorProfile.objects.get()
    assert (row.classroom, row.state, row.alert_burst) == (room, "shadow", 1)
    assert row.parameters["episodes"]["hold_s"] == 120


def test_nothing_is_saved_for_an_app_of_which_nothing_was_tried(room, lesson):
    asked = ("--classroom", "all", "--set", "episodes.hold_s=120", "--save", "active")

    with pytest.raises(CommandError, match="--app: no metrics from 'fraction-lab'"):
        command(*asked, "--app", "fraction-lab")
    command(*asked, "--app", APP)

    assert DetectorProfile.objects.get().app_name == APP


def test_what_was_tried_in_some_classes_is_saved_for_these_alone(room, other_room):
    command(
        *("--classroom", str(room.pk), "--classroom", str(other_room.pk)),
        *("--set", "error_streak.enabled=false", "--save", "active"),
    )

    assert {row.classroom for row in DetectorProfile.objects.all()} == {room, other_room}


def test_what_was_tried_in_all_classes_is_saved_once_for_everybody(room, other_room):
    command("--classroom", "all", "--set", "error_streak.enabled=false", "--save", "active")

    assert DetectorProfile.objects.get().classroom is None


# ---------------------------------------------------------------- in the admin's queue


def test_what_is_asked_for_is_run_and_its_result_kept(room, lesson, operator):
    row = queue.ask(spec_for(room, lesson), who=operator)

    assert queue.is_waiting(lesson.begin)
    assert queue.run_next(processes=1)

    row.refresh_from_db()
    assert (row.state, row.created_by, row.error) == (RunState.DONE, operator, "")
    assert row.result["metrics"] == 44
    assert row.metrics_done == row.metrics_total == 88
    assert not queue.run_next(processes=1)


def test_the_connection_is_free_to_note_progress_and_failure_of_several_chunks(room, lesson, monkeypatch):
    """The queue's process waited for it for ever. By its lock: a statement would hang here too."""
    monkeypatch.setattr(rows, "CHUNK", 10)
    is_held = connection.connection.lock.locked
    told = []

    run(spec_for(room, lesson), tell=lambda count: told.append((count, is_held())))
    assert told == [(88, False)]

    with pytest.raises(TooLongError) as _kept:
        run(spec_for(room, lesson), limit_s=-1)
    assert not is_held()
    assert rows.count_of(room.pk, lesson.begin - MINUTE, lesson.begin + 30 * MINUTE) == 44


def test_a_run_whose_process_has_gone_has_failed_and_the_next_begins(room, lesson, operator):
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


def test_two_are_not_run_at_once(room, lesson, operator):
    running = queue.ask(spec_for(room, lesson), who=operator)
    queue.ask(spec_for(room, lesson), who=operator)
    BackTest.objects.filter(pk=running.pk).update(state="running")

    assert not queue.is_waiting(dt.datetime.now(tz=dt.UTC))
    assert not queue.run_next(processes=1)


@pytest.mark.django_db(transaction=True)
def test_nor_are_two_taken_in_one_moment(committed, room, lesson, operator):
    for _ in range(2):
        queue.ask(spec_for(room, lesson), who=operator)

    with transaction.atomic():
        assert queue._take()
        second = beside(queue.run_next, processes=1)
        until_waited_for()

    assert not second.result(20)


def test_more_than_ten_may_not_wait(room, lesson, operator):
    for _ in range(10):
        queue.ask(spec_for(room, lesson), who=operator)

    with pytest.raises(Conflict):
        queue.ask(spec_for(room, lesson), who=operator)


def test_a_run_of_a_profile_that_has_gone_says_so(room, lesson, operator):
    profile = save_version(who=operator, classroom=room, state="draft", changes={})
    row = queue.ask(spec_for(room, lesson, profile=str(profile.pk)), who=operator)
    profile.delete()

    queue.run_next(processes=1)

    row.refresh_from_db()
    assert row.state == RunState.FAILED
    assert "profile" in row.error


# ---------------------------------------------------------------- versions of profiles


def test_a_new_version_takes_the_place_of_the_active_one(room, alice):
    first = save_version(who=alice, classroom=room, changes={"alert_burst": 2})
    draft = save_version(who=alice, classroom=room, state="draft", changes={"alert_burst": 1})
    first.refresh_from_db()
    assert (first.state, draft.version) == ("active", 2)

    set_state(draft.pk, ProfileState.ACTIVE, who=alice)

    first.refresh_from_db()
    draft.refresh_from_db()
    assert (first.state, draft.state, draft.state_by) == ("retired", "active", alice)


def test_an_active_version_does_not_become_a_draft(room, alice):
    row = save_version(who=alice, classroom=room, changes={})

    with pytest.raises(Conflict):
        set_state(row.pk, ProfileState.DRAFT, who=alice)


def test_a_version_that_these_detectors_no_longer_accept_can_be_retired_and_not_come_back(room, alice):
    row = save_version(who=alice, classroom=room, changes={})
    DetectorProfile.objects.filter(pk=row.pk).update(parameters={"error_streak": {"of_old": 1}})

    assert set_state(row.pk, ProfileState.RETIRED, who=alice).state == "retired"
    with pytest.raises(Invalid):
        set_state(row.pk, ProfileState.ACTIVE, who=alice)


def test_a_version_that_detection_would_refuse_is_not_stored(room, alice):
    with pytest.raises(Invalid, match=r"detectors\.error_streak\.warn"):
        save_version(who=alice, classroom=room, changes={"parameters": {"error_streak": {"warn": -1}}})

    assert not DetectorProfile.objects.exists()


def test_a_candidate_is_saved_with_the_changes_on_what_holds(room, alice, lesson):
    settle(room.pk, alice, preset="later")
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
    """What detection is told, without what the profiles are called."""
    raw = {app: to_dict(profile) for app, profile in {"": policy.profile, **policy.app_profiles}.items()}
    own = {app: {**one, "name": "", "version": 1} for app, one in raw.items()}
    return own.pop(""), own


@pytest.mark.parametrize("app_name", ["", APP, "other-app"])
@pytest.mark.parametrize("profile", ["", "later", "stored"])
@pytest.mark.parametrize("changes", [(), ("error_streak.warn=4", "episodes.hold_s=30")])
def test_what_a_back_test_tries_is_what_holds_once_it_is_saved(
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


def test_what_is_tried_goes_with_what_holds_in_the_class(room, alice, lesson):
    spec = spec_for(room, lesson, "hesitation.pause_s=90")
    save_version(who=alice, classroom=room, changes={"parameters": {"hesitation": {"long_s": 60}}})

    with pytest.raises(SpecError, match="long_s must be greater than pause_s") as wrong:
        run(spec)

    assert str(pickle.loads(pickle.dumps(wrong.value))) == str(wrong.value)


def test_a_change_that_goes_with_the_class_and_not_with_the_defaults_can_be_tried(room, alice, lesson):
    save_version(who=alice, classroom=room, changes={"parameters": {"error_streak": {"strong": 8}}})

    spec = spec_for(room, lesson, "error_streak.warn=6")

    tried = to_dict(policies_of(spec, room.pk)[CANDIDATE].profile)["detectors"]["error_streak"]
    assert (tried["warn"], tried["strong"]) == (6, 8)


def test_a_change_that_does_not_go_with_the_class_is_refused_before_it_waits(room, alice, lesson):
    save_version(who=alice, classroom=room, changes={"parameters": {"hesitation": {"long_s": 60}}})

    with pytest.raises(SpecError, match="long_s must be greater than pause_s"):
        spec_for(room, lesson, "hesitation.pause_s=90")


def test_the_worker_takes_a_new_version_within_seconds_and_events_name_it(room, alice, begin):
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


def test_a_profile_in_shadow_is_counted_and_alerts_nobody(room, alice, lesson):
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


def test_a_window_is_counted_once_and_silence_takes_one_row(room, alice, begin):
    profile = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=begin)

    for minutes in (45, 45, 61, 77):
        shadow.count_due(begin + minutes * MINUTE)

    assert ShadowCount.objects.filter(profile=profile, classroom=room).count() == 1


def test_what_is_raised_after_the_last_report_of_a_lesson_is_counted_in_shadow(room, alice, begin):
    quarter = begin.replace(minute=begin.minute // 15 * 15, second=0)
    Lesson(room, quarter).answers("p0", "-", begin_s=14 * 60).store()  # idle two minutes later
    profile = save_version(who=alice, classroom=room, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=quarter)

    for minutes in (16, 31, 46):
        shadow.count_due(quarter + minutes * MINUTE)

    assert sum(one.raised for one in profile.shadow_counts.all()) == 1


def test_where_time_is_short_the_class_that_has_waited_longest_is_counted_first(
    room, alice, begin, monkeypatch
):
    Classroom.objects.create(school=room.school, name="7C")
    profile = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=begin)
    monkeypatch.setattr(shadow, "time", SimpleNamespace(monotonic=itertools.count().__next__))

    for minutes in (30, 45):
        shadow.count_due(begin + minutes * MINUTE, limit_s=1)  # enough for one class

    assert ShadowCount.objects.values("classroom").distinct().count() == 2


def test_a_profile_for_every_class_is_no_shadow_of_a_class_with_its_own(room, alice, begin):
    save_version(who=alice, classroom=room, changes={})
    common = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=common.pk).update(state_at=begin)

    assert not shadow.is_due(begin + 60 * MINUTE)


def test_times_in_examples_are_moments(room, lesson):
    found = run(spec_for(room, lesson, "error_streak.enabled=false"))

    for example in found["examples"]["lost"]:
        assert dt.datetime.fromisoformat(example["at"]) > from_ms(0)
