"""Fairness in a worker: backlogs are processed in slices, and a detector's failure skips one observation."""

import datetime as dt
import itertools
import uuid
from collections import Counter
from collections.abc import Callable
from unittest.mock import Mock

import psycopg
import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from prometheus_client import REGISTRY
from usability_lessons import APP, Clock, Lesson, arriving, run_until, worker_at

from tests.plans import execute, most_read, rows_read, use_scratch_table
from usability.detection.registry import DETECTORS
from usability.ingest import rows as stored_rows
from usability.ingest.endpoint import _conninfo
from usability.models import (
    Classroom,
    Enrollment,
    FrustrationEvent,
    HelpRequest,
    RoomCheckpoint,
    StreamPartition,
    Student,
)
from usability.policies import to_ms
from usability.stream_partition import partition_of_classroom
from usability.worker import checkpoints, intake, limits, ownership
from usability.worker import loop as worker_module
from usability.worker import room as room_module
from usability.worker.hands import raised_hands
from usability.worker.stored_stream import DELIVERED_WITHIN

pytestmark = pytest.mark.usefixtures("days")


def begin_of_lesson() -> dt.datetime:
    return (timezone.now() - dt.timedelta(minutes=15)).replace(microsecond=0)


def told(**of: object) -> list[tuple]:
    return list(
        FrustrationEvent.objects.filter(**of)
        .order_by("id")
        .values_list("id", "student_id", "event_type", "severity", "detected_at", "ended_at", "revision")
    )


def begin_again(worker) -> None:
    """Stop the worker and delete all events, checkpoints and partition leases. The metrics stay."""
    worker.stop()
    FrustrationEvent.objects.all().delete()
    RoomCheckpoint.objects.all().delete()
    StreamPartition.objects.all().delete()


def two_strugglers(room) -> Lesson:
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "+-------+++++++", every_s=9, item="8", skill="halves")
    lesson.answers("p2", "-+--------", every_s=12, item="3", skill="thirds")
    return lesson


def test_slice_size_of_a_backlog_does_not_change_the_detected_events(room, monkeypatch):
    lesson = two_strugglers(room)
    stored = list(lesson.rows)
    lesson.store()
    clock = Clock(lesson.at(200))
    first = worker_at(clock)
    run_until(first, clock, lesson.at(240), step_s=2)
    expected = told()
    begin_again(first)
    monkeypatch.setattr(limits, "STEP_ROWS", 1)
    monkeypatch.setattr(limits, "SLICE_MIN", 3)
    monkeypatch.setattr(limits, "FEW_ROWS", 1)
    clock = Clock(lesson.at(200))
    sliced = worker_at(clock, "w2")

    run_until(sliced, clock, lesson.at(240), step_s=1)

    assert len(stored) > 20
    assert len(expected) >= 2
    assert told() == expected


def test_slice_takes_the_earliest_rows_and_never_splits_a_millisecond(room):
    lesson = Lesson(room, begin_of_lesson())
    worker = worker_at(Clock(lesson.begin))
    worker.step()
    row_ids = [lesson.does(at_s, "p1", "keypress").id for at_s in (1, 2, 2, 3)]
    lesson.store()
    *earlier, last = stored_rows.rows_with_ids(row_ids, at_oldest=lesson.begin)
    worker.rooms[room.pk].waiting = [last, *earlier]

    result = room_module.fold_slice(worker.rooms[room.pk], last.received_ms, 2, lambda _: False)

    assert result.waiting == [last]


@pytest.mark.usefixtures("committed")
def test_class_locked_by_an_import_blocks_no_other_class_and_loses_no_events(room, other_room):
    lesson = two_strugglers(room)
    lesson.store()
    Lesson(other_room, lesson.begin).answers("q0", "++------").store()
    clock = Clock(lesson.at(200))
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(240))
    expected, of_other = told(), told(student_id="q0")
    begin_again(worker)
    clock = Clock(lesson.at(200))
    worker = worker_at(clock)

    with psycopg.connect(_conninfo()) as importing:
        importing.execute("SELECT FROM usability_classroom WHERE id = %s FOR NO KEY UPDATE", [room.pk])
        run_until(worker, clock, lesson.at(235))
        assert told() == of_other != []
    worker.forget()
    run_until(worker, clock, lesson.at(240))

    assert told() == expected != of_other


@pytest.mark.usefixtures("committed")
def test_locked_class_gets_no_checkpoint_for_a_class_card_that_was_not_written(room):
    """A successor would continue from that checkpoint, and never write the decisions before it."""
    lesson = Lesson(room, begin_of_lesson())
    for student_id in ("p0", "p1", "p2", "p3"):
        lesson.answers(student_id, "-----", every_s=10, item="8")
    lesson.store()
    clock = Clock(lesson.at(60))
    worker = worker_at(clock)

    with psycopg.connect(_conninfo()) as importing:
        importing.execute("SELECT FROM usability_classroom WHERE id = %s FOR NO KEY UPDATE", [room.pk])
        worker.step()
        assert not RoomCheckpoint.objects.exists()
    run_until(worker, clock, lesson.at(62), step_s=2)

    assert room.alerts.filter(alert_type="class_stuck").exists()
    assert RoomCheckpoint.objects.exists()


@pytest.mark.usefixtures("committed")
def test_students_locked_event_in_another_class_does_not_block_a_new_event(room, other_room):
    lesson = two_strugglers(room)
    lesson.store()
    FrustrationEvent.objects.create(
        student_id="p1",
        classroom=other_room,
        app_name="lab",
        event_type="accuracy",
        severity="low",
        detected_at=lesson.begin,
    )

    with psycopg.connect(_conninfo()) as tapping:
        tapping.execute("SELECT FROM frustration_events FOR NO KEY UPDATE")
        worker_at(Clock(lesson.at(240))).step()

    assert told(student_id="p1", classroom=room)


@pytest.mark.usefixtures("committed")
def test_locked_class_with_a_backlog_backs_off_and_resumes_when_unlocked(room, monkeypatch):
    monkeypatch.setattr(limits, "STEP_ROWS", 5)
    monkeypatch.setattr(limits, "FEW_ROWS", 1)
    lesson = two_strugglers(room)
    lesson.store()
    clock = Clock(lesson.at(200))
    worker = worker_at(clock)

    with psycopg.connect(_conninfo()) as importing:
        importing.execute("SELECT FROM usability_classroom WHERE id = %s FOR NO KEY UPDATE", [room.pk])
        run_until(worker, clock, lesson.at(230))
        assert not worker.step()
    run_until(worker, clock, lesson.at(232))

    assert {student_id for _, student_id, *_ in told()} == {"p1", "p2"}


def test_event_rejected_by_postgresql_does_not_block_the_other_events(room, other_room, caplog):
    lesson = two_strugglers(room)
    lesson.store()
    Lesson(other_room, lesson.begin).answers("q0", "++------").store()
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE frustration_events ADD CHECK (student_id <> 'p1')")

    worker_at(Clock(lesson.at(240))).step()

    assert {student_id for _, student_id, *_ in told()} == {"p2", "q0"}
    refusals = {record.error for record in caplog.records if record.msg == "decision_refused"}
    assert refusals == {"CheckViolation"}  # without PostgreSQL's message, which quotes the row


def test_event_rejected_once_by_postgresql_is_written_on_retry(room):
    lesson = Lesson(room, begin_of_lesson())
    lesson.does(1, "p1", "help_request")
    lesson.store()
    with connection.cursor() as cursor:
        cursor.execute("CREATE SEQUENCE tries")
        cursor.execute("ALTER TABLE frustration_events ADD CHECK (nextval('tries') > 1)")

    worker_at(Clock(lesson.at(3))).step()

    assert told(student_id="p1")


def test_detection_delay_is_observed_once_per_stored_alert_and_not_for_rejected_ones(
    room, django_capture_on_commit_callbacks
):
    lesson = Lesson(room, begin_of_lesson())
    for student_id in ("p0", "p1", "p2"):
        lesson.does(1, student_id, "help_request")
    lesson.store()
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE frustration_events ADD CHECK (student_id <> 'p1')")
    before = REGISTRY.get_sample_value("gaia_detection_delay_seconds_count")

    with django_capture_on_commit_callbacks(execute=True):
        worker_at(Clock(lesson.at(3))).step()

    assert (
        REGISTRY.get_sample_value("gaia_detection_delay_seconds_count") - before == room.alerts.count() == 2
    )


def test_events_and_alerts_of_all_classes_are_read_and_written_in_bulk(room, other_room):
    lesson = two_strugglers(room)
    lesson.store()
    Lesson(other_room, lesson.begin).answers("q0", "++------").store()

    with CaptureQueriesContext(connection) as queries:
        worker_at(Clock(lesson.at(240))).step()

    assert {student_id for _, student_id, *_ in told()} == {"p1", "p2", "q0"}
    for table, reads in (("frustration_events", 3), ("teacher_dashboard_alerts", 3)):
        verbs = [one["sql"].lstrip("(").split()[0] for one in queries if table in one["sql"]]
        assert verbs == ["SELECT"] * reads + ["INSERT"]


def test_flooded_class_does_not_delay_other_classes(room, other_room, monkeypatch):
    monkeypatch.setattr(limits, "STEP_ROWS", 400)
    flood = Lesson(room, begin_of_lesson())
    for number in range(6_000):
        flood.does(5 + number / 100, "p0", "keypress", 3)
    quiet = Lesson(other_room, flood.begin)
    quiet.answers("q0", "++------", every_s=2)
    flood.store()
    quiet.store()
    clock = Clock(flood.at(70))
    worker = worker_at(clock)

    told_after = None
    for step in range(40):
        clock.now += dt.timedelta(seconds=1)
        worker.step()
        if told_after is None and FrustrationEvent.objects.filter(student_id="q0").exists():
            told_after = step
    flooded = worker.rooms[room.pk]

    assert told_after is not None
    assert told_after <= 3
    assert flooded.waiting == []


def wrong_in_one_batch(lesson: Lesson, student_ids: list[str], count: int) -> None:
    """Store `count` wrong answers of each student, all received at second 60."""
    for student_id, number in itertools.product(student_ids, range(count)):
        at_s = 10 + 48 * number / count
        lesson.does(at_s, student_id, "answer", 0, delay_s=60 - at_s, item="8", skill="halves")
    lesson.store()


def decisions_by_step(worker, clock: Clock, monkeypatch, end: dt.datetime) -> list[int]:
    """Step the worker until `end`, and return how many decisions each step wrote."""
    write = Mock(wraps=worker_module.decisions.write)
    monkeypatch.setattr(worker_module.decisions, "write", write)
    run_until(worker, clock, end, step_s=0.25)
    return [sum(map(len, call.args[0].values())) for call in write.call_args_list]


def test_costly_batch_is_folded_over_several_steps_while_another_class_is_served(
    room, other_room, monkeypatch
):
    lesson = Lesson(room, begin_of_lesson())
    wrong_in_one_batch(lesson, ["p0", "p1", "p2", "p3"], 150)
    other = Lesson(other_room, lesson.begin)
    other.does(61, "q0", "help_request")
    other.store()
    clock = Clock(lesson.at(62))
    worker = worker_at(clock)

    worker.step()

    assert worker.rooms[room.pk].state.unfinished
    assert other_room.alerts.filter(alert_type="help").exists()
    counts = decisions_by_step(worker, clock, monkeypatch, lesson.at(65))
    assert 200 < max(counts) < 260 < sum(counts)
    assert not worker.rooms[room.pk].is_behind


def test_many_costly_classes_share_the_time_of_one_step(room, monkeypatch):
    monkeypatch.setattr(limits, "DECISION_S", 0.01)
    begin = begin_of_lesson()
    for number in range(20):
        wrong_in_one_batch(class_of_one(room.school, f"r{number}", begin), [f"r{number}"], 120)
    clock = Clock(begin + dt.timedelta(seconds=62))

    counts = decisions_by_step(worker_at(clock), clock, monkeypatch, clock.now + dt.timedelta(seconds=3))

    assert max(counts) * limits.DECISION_S < ownership.LEASE.total_seconds() - ownership.RENEW_EVERY_S
    assert sum(counts) > 20 * 35


def test_class_with_one_large_batch_does_not_queue_behind_classes_that_stay_costly(room, monkeypatch):
    monkeypatch.setattr(limits, "DECISION_S", 0.1)
    monkeypatch.setattr(limits, "TURNS_S", 0)  # as if every turn took long
    begin = begin_of_lesson()
    for number in range(8):
        wrong_in_one_batch(class_of_one(room.school, f"r{number}", begin), [f"r{number}"], 200)
    clock = Clock(begin + dt.timedelta(seconds=62))
    run_until(worker := worker_at(clock), clock, begin + dt.timedelta(seconds=72), step_s=0.25)
    lesson = Lesson(room, clock.now)
    for student_id in ("p0", "p1", "p2", "p3"):
        lesson.does(0, student_id, "help_request")
    lesson.store()

    run_until(worker, clock, lesson.at(0.75), step_s=0.25)

    assert room.alerts.count() == 4
    assert sum(one.is_behind for one in worker.rooms.values()) >= 8


def test_help_request_goes_first_among_classes_that_were_all_just_paused(room, monkeypatch):
    monkeypatch.setattr(limits, "DECISION_S", 0.1)
    monkeypatch.setattr(limits, "TURNS_S", 0)  # as if every turn took long
    begin = begin_of_lesson()
    for number in range(8):
        wrong_in_one_batch(class_of_one(room.school, f"r{number}", begin), [f"r{number}"], 200)
    wrong_in_one_batch(Lesson(room, begin), ["p0"], 12)
    asks_for_help(lesson := Lesson(room, begin), 61, "p1")
    lesson.store()
    clock = Clock(lesson.at(62))

    run_until(worker := worker_at(clock), clock, lesson.at(63.25), step_s=0.25)

    assert room.alerts.filter(alert_type="help").exists()
    assert sum(one.early_turns > 0 for one in worker.rooms.values()) >= 8


def test_successor_that_resumes_an_old_pause_does_not_take_back_later_changes(room):
    lesson = Lesson(room, begin_of_lesson()).answers("p0", "++", every_s=9)
    lesson.does(20, "p0", "blur")  # This escalates five minutes later, just after the pause.
    lesson.store()
    wrong_in_one_batch(Lesson(room, lesson.at(260)), ["p1", "p2", "p3"], 150)
    clock = Clock(lesson.at(320.5))
    worker = worker_at(clock)
    worker.step()
    paused = checkpoints.row_of(worker.rooms[room.pk].take_checkpoint(), clock.now)
    assert worker.rooms[room.pk].state.unfinished
    run_until(worker, clock, lesson.at(332), step_s=0.25)
    worker.stop()
    checkpoints.store([paused])
    written = set(room.alerts.values_list("pk", "severity", "seq"))

    run_until(successor := worker_at(clock, "w2"), clock, lesson.at(336), step_s=0.25)

    assert successor.rooms[room.pk].has_caught_up
    assert set(room.alerts.values_list("pk", "severity", "seq")) == written


@pytest.mark.parametrize("is_saved", [True, False], ids=["handed over", "killed"])
@pytest.mark.parametrize("steps", [3, 12, 45, 70])
def test_successor_of_a_worker_that_paused_a_fold_reaches_the_same_events(room, monkeypatch, steps, is_saved):
    lesson = two_strugglers(room)
    wrong_in_one_batch(lesson, ["p0", "p3"], 8)
    clock = Clock(lesson.at(200))
    run_until(worker := worker_at(clock), clock, lesson.at(230))
    expected = told()
    begin_again(worker)
    monkeypatch.setattr(limits, "ROOM_S", 0)  # which pauses after everything
    clock = Clock(lesson.at(200))
    worker = worker_at(clock)
    for _ in range(steps):
        clock.now += dt.timedelta(seconds=0.01)
        worker.step()
    assert worker.rooms[room.pk].state.unfinished

    worker.stop() if is_saved else ownership.release(worker.name)
    successor = worker_at(clock, "w2")
    successor.step()
    while successor.rooms[room.pk].is_behind:
        successor.step()
    monkeypatch.undo()
    run_until(successor, clock, lesson.at(230), step_s=(lesson.at(230) - clock.now).total_seconds())

    assert told() == expected


def busy_class(school, student_id: str, begin: dt.datetime) -> Lesson:
    """Return a lesson of a new class with one student and a thousand metrics that are not stored yet."""
    lesson = class_of_one(school, student_id, begin)
    keys(lesson, student_id, 1_000, begin_s=5, within_s=20)
    return lesson


def class_of_one(school, student_id: str, begin: dt.datetime) -> Lesson:
    classroom = Classroom.objects.create(school=school, name=f"Class of {student_id}")
    Enrollment.objects.create(student=Student.objects.create(student_id=student_id), classroom=classroom)
    return Lesson(classroom, begin)


def fold_slowly(monkeypatch: pytest.MonkeyPatch, clock: Clock) -> list[uuid.UUID]:
    """Make slices small, and each slower than a step's time budget. Return a list that collects their class ids."""
    fold, slices = worker_module.room_fold.step, []

    def slowly(state, *args, **kwargs):
        result = fold(state, *args, **kwargs)
        clock.now += dt.timedelta(seconds=3 * limits.TURNS_S)  # afterwards, so that the fold is not paused
        slices.append(uuid.UUID(state.classroom_id))
        return result

    monkeypatch.setattr(limits, "STEP_ROWS", 1)
    monkeypatch.setattr(limits, "FEW_ROWS", 10)
    monkeypatch.setattr(worker_module.room_fold, "step", slowly)
    return slices


def test_lagging_classes_take_turns_while_a_current_class_runs_in_every_step(room, monkeypatch):
    begin = begin_of_lesson()
    for student_id in ("r0", "r1"):
        busy_class(room.school, student_id, begin).store()
    clock = Clock(begin + dt.timedelta(seconds=70))
    slices, worker, steps = fold_slowly(monkeypatch, clock), worker_at(clock), []

    for _ in range(8):  # in each of the first two, one of the busy classes reads its backlog
        Lesson(room, clock.now).answers("p0", "+", begin_s=-1).store()
        worker.step()
        steps.append(slices.copy())
        slices.clear()

    one, other = steps[2][-1], steps[3][-1]
    assert len({room.pk, one, other}) == 3
    assert steps[2:] == [[room.pk, one], [room.pk, other]] * 3


@pytest.mark.usefixtures("committed")
def test_locked_lagging_classes_yield_their_turns_to_an_unlocked_class(room, monkeypatch):
    begin = begin_of_lesson()
    for student_id in ("r0", "r1", "r2", "r3", "r4"):
        lesson = busy_class(room.school, student_id, begin)
        lesson.does(8, student_id, "help_request")  # This falls in the second slice.
        lesson.store()
    clock = Clock(lesson.at(70))
    slices, worker = fold_slowly(monkeypatch, clock), worker_at(clock)
    free = Enrollment.objects.get(student__student_id="r4").classroom_id
    for _ in range(5):  # in each, one more class reads its backlog
        worker.step()

    with psycopg.connect(_conninfo()) as importing:
        importing.execute("SELECT FROM usability_classroom WHERE id <> %s FOR NO KEY UPDATE", [free])
        for _ in range(20):
            worker.step()

    assert slices.count(free) >= 10


def in_miniature(monkeypatch: pytest.MonkeyPatch) -> None:
    """Scale all of the worker's row limits down to a hundredth."""
    for name in [
        *(name for name in vars(limits) if name.endswith("_ROWS")),
        "WAITING_MAX",
        "SLICE_MIN",
    ]:
        monkeypatch.setattr(limits, name, getattr(limits, name) // 100)
    monkeypatch.setattr(stored_rows, "PUPIL_ROWS_MAX", stored_rows.PUPIL_ROWS_MAX // 100)


def keys(lesson: Lesson, student_id: str, count: int, *, begin_s: float, within_s: float = 0.5) -> None:
    for number in range(count):
        lesson.does(begin_s + within_s * number / count, student_id, "keypress", 3)


def asks_for_help(lesson: Lesson, seconds: float, student_id: str) -> None:
    """Add a help request as ingest does, which stores a `HelpRequest` with the metric."""
    asked = lesson.does(seconds, student_id, "help_request")
    HelpRequest.objects.create(
        id=asked.id,
        student_id=student_id,
        app_name=APP,
        classroom=lesson.classroom,
        requested_at=asked.timestamp,
    )


def slow_pager(monkeypatch: pytest.MonkeyPatch, now: dt.datetime):
    """Return a worker with small pages that has time for one turn a step, and the list of its slices."""
    clock = Clock(now)
    slices = fold_slowly(monkeypatch, clock)
    for name, bound in {"STEP_ROWS": 80, "SLICE_MIN": 1, "PAGE_ROWS": 200, "BUSY_ROWS": 500}.items():
        monkeypatch.setattr(limits, name, bound)
    return worker_at(clock), slices


def lagging_classes(school, monkeypatch: pytest.MonkeyPatch, count: int):
    """Return lessons whose backlog a slow worker has begun to page through, the worker and its slices."""
    begin = begin_of_lesson()
    lessons = [busy_class(school, f"r{number}", begin) for number in range(count)]
    for lesson in lessons:
        lesson.store()
    worker, slices = slow_pager(monkeypatch, begin + dt.timedelta(seconds=70))
    for _ in range(count):
        worker.step()
    slices.clear()
    return lessons, worker, slices


def test_help_request_behind_a_backlog_does_not_wait_for_the_backlogs_of_other_classes(room, monkeypatch):
    lessons, worker, slices = lagging_classes(room.school, monkeypatch, 8)
    asking = lessons[5]
    asks_for_help(asking, 69, "r5")
    asking.store()

    for _ in range(22):  # a thousand rows in slices of 80, and a short slice at the start of each page
        worker.step()

    assert told(student_id="r5", event_type="help")
    assert sum(one != asking.classroom.pk for one in slices) >= 20, "the other classes still have turns"


def test_class_is_urgent_only_until_it_reaches_a_help_request_that_gets_no_card(room, monkeypatch):
    lessons, worker, _ = lagging_classes(room.school, monkeypatch, 3)
    asks_for_help(lessons[0], 15, "r0")  # Its metric is not stored.
    asking, was_urgent = worker.rooms[lessons[0].classroom.pk], []

    for _ in range(12):
        worker.step()
        was_urgent.append(asking.is_urgent)

    assert asking.is_behind
    assert was_urgent[0]
    assert not was_urgent[-1]


def test_urgent_classes_share_the_rows_of_a_step(room, monkeypatch):
    """With a whole step for each, a request behind a short backlog would wait for all the long ones."""
    lessons, worker, _ = lagging_classes(room.school, monkeypatch, 2)
    for number, lesson in enumerate(lessons):
        asks_for_help(lesson, 69, f"r{number}")
    before = intake.waiting_count(worker.rooms.values())

    worker.step()

    assert before - intake.waiting_count(worker.rooms.values()) == limits.STEP_ROWS // 2


def test_urgent_classes_keep_no_other_class_from_its_pages(room, monkeypatch):
    begin = begin_of_lesson()
    for number in range(8):
        lesson = busy_class(room.school, f"r{number}", begin)
        asks_for_help(lesson, 69, f"r{number}")
        lesson.store()
    calm = Lesson(room, begin).answers("p1", "++++++------", every_s=4)
    # This puts the answers on the second page, which is due when the urgent classes hold theirs.
    keys(calm, "p2", 200, begin_s=1)
    calm.store()
    worker, _ = slow_pager(monkeypatch, lesson.at(70))

    for _ in range(30):  # two hundred rows in slices of ten
        worker.step()

    assert told(student_id="p1")


def test_waiting_rows_are_bounded_when_every_lagging_class_has_a_help_request(room, monkeypatch):
    """A class stops being urgent at the start of its page, and keeps the rest of it."""
    begin = begin_of_lesson()
    for number in range(20):
        lesson = class_of_one(room.school, f"r{number}", begin)
        keys(lesson, f"r{number}", 220, begin_s=5, within_s=20)
        asks_for_help(lesson, 5, f"r{number}")
        lesson.store()
    (worker, _), waiting = slow_pager(monkeypatch, lesson.at(70)), []

    for _ in range(25):
        worker.step()
        waiting.append(intake.waiting_count(worker.rooms.values()))

    assert limits.BUSY_ROWS < max(waiting) < 2 * limits.BUSY_ROWS + limits.PAGE_ROWS


@pytest.mark.parametrize(("short_of_the_cap", "is_read"), [(1, True), (0, False)])
def test_ordinary_class_gets_no_page_while_urgent_classes_hold_the_cap_on_all_paged_rows(
    room, monkeypatch, short_of_the_cap, is_read
):
    """Classes that become urgent take their rows along, so together they can exceed their own share."""
    _, worker, _ = lagging_classes(room.school, monkeypatch, 2)
    urgent, ordinary = (one for one in worker.rooms.values() if one.unread_after is not None)
    urgent.hand_ms = urgent.state.clock_ms + 1
    urgent.waiting, ordinary.waiting = urgent.waiting[:1] * (3 * limits.BUSY_ROWS - short_of_the_cap), []

    worker._intake.catch_up([urgent, ordinary], timezone.now())

    assert bool(ordinary.waiting) is is_read


@pytest.mark.parametrize("random_page_cost", [1.1, 4])
@pytest.mark.parametrize("planned_at", [0, 300, 20_000], ids="planned at {} rows".format)
def test_help_button_in_a_loop_neither_slows_the_search_for_requests_nor_hides_another_class(
    room, other_room, planned_at, random_page_cost
):
    now, table = timezone.now(), HelpRequest._meta.db_table

    def ask(classroom: Classroom, count: int, ago_s: int) -> None:
        execute(
            f"INSERT INTO {table} (id, classroom_id)"
            " SELECT (%s || lpad(to_hex(n), 12, '0'))::uuid, %s FROM generate_series(1, %s) n",
            stored_rows.least_id(now - dt.timedelta(seconds=ago_s)).hex[:20],
            classroom.pk,
            count,
        )

    def search() -> dict[uuid.UUID, int]:
        return raised_hands([room.pk, other_room.pk], now)

    use_scratch_table(table)
    execute(f"SET LOCAL random_page_cost = {random_page_cost}")
    ask(room, planned_at, ago_s=30)
    execute(f"ANALYZE {table}")
    most_read(table, search)
    ask(other_room, 1, ago_s=20)
    ask(other_room, 1, ago_s=-3600)  # from a clock that is far ahead
    ask(room, 20_000, ago_s=10)

    assert search() == {room.pk: to_ms(now) - 10_000, other_room.pk: to_ms(now) - 20_000}
    assert most_read(table, search) <= 2


def test_stored_flood_neither_delays_classmates_nor_buries_a_help_request(room, monkeypatch):
    in_miniature(monkeypatch)
    lesson = Lesson(room, begin_of_lesson())
    lesson.does(20, "p1", "help_request")
    asks_for_help(lesson, 25, "p0")
    keys(lesson, "p0", 2_000, begin_s=30)
    lesson.does(40, "p2", "help_request")
    lesson.store()
    clock = Clock(lesson.at(70))

    run_until(worker_at(clock), clock, lesson.at(76), step_s=1)

    assert told(student_id="p0", event_type="help")
    assert told(student_id="p1")
    assert told(student_id="p2")


def test_flood_does_not_bury_a_help_request_that_overtook_an_earlier_withdrawal(room, monkeypatch):
    in_miniature(monkeypatch)
    lesson = Lesson(room, begin_of_lesson())
    for row in (lesson.does(25, "p0", "help_request"), lesson.does(20, "p0", "help_request", 0, delay_s=6)):
        HelpRequest.objects.create(
            id=row.id, student_id="p0", app_name=row.app_name, classroom=room, requested_at=row.timestamp
        )
    keys(lesson, "p0", 2_000, begin_s=30)
    lesson.store()
    clock = Clock(lesson.at(70))

    run_until(worker_at(clock), clock, lesson.at(76), step_s=1)

    assert told(student_id="p0", event_type="help")


@pytest.mark.parametrize("unordered", [False, True])
def test_backlog_query_avoids_a_scan_when_one_other_student_fills_the_table(room, other_room, unordered):
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 5_000, begin_s=30)
    lesson.store()
    execute("ANALYZE usability_metrics")  # The planner now expects every student to have that many rows.
    before = rows_read("usability_metrics")

    rows = stored_rows.next_rows_of_class(
        other_room.pk,
        ["q0", "q1", "q2"],
        after=stored_rows.least_id(lesson.begin),
        until=lesson.at(60),
        late=dt.timedelta(minutes=1),
        limit=limits.FEW_ROWS,
        unordered=unordered,
    )

    assert rows == []
    assert rows_read("usability_metrics") - before < 100


def test_new_worker_alerts_a_quiet_class_before_reading_other_backlogs(room, other_room, monkeypatch):
    monkeypatch.setattr(limits, "FEW_ROWS", 25)
    monkeypatch.setattr(limits, "STEP_ROWS", 80)
    begin = begin_of_lesson()
    for student_id in ("r0", "r1", "r2", "r3"):
        busy_class(room.school, student_id, begin).store()
    quiet = Lesson(other_room, begin)
    quiet.does(69, "q0", "help_request")
    quiet.store()
    reads = []

    def counted(*args, **kwargs):
        before = rows_read("usability_metrics")
        rows = stored_rows.next_rows_of_class(*args, **kwargs)
        reads.append(rows_read("usability_metrics") - before)
        return rows

    monkeypatch.setattr(intake, "next_rows_of_class", counted)

    worker_at(Clock(quiet.at(70))).step()

    assert told(student_id="q0", event_type="help")
    assert [count for count in reads if count > 100] == [1_000], "one of them has its turn"


@pytest.mark.parametrize("is_analysed", [False, True])
def test_backlog_query_finds_a_late_row_without_scanning_the_lateness_window(room, is_analysed):
    lesson = Lesson(room, begin_of_lesson())
    pupils = ["p0", "p1", "p2"]
    for student_id in pupils:
        keys(lesson, student_id, 1_200, begin_s=0, within_s=600)
    lesson.does(100, "p1", "hint", delay_s=495)
    lesson.store()
    if is_analysed:
        execute("ANALYZE usability_metrics")

    def read() -> None:
        after, late = stored_rows.least_id(lesson.at(590.25)), dt.timedelta(minutes=10)
        rows = stored_rows.next_rows_of_class(
            room.pk, pupils, after=after, until=lesson.at(601), late=late, limit=100
        )
        assert Counter(row.metric_type for row in rows) == {"keypress": 57, "hint": 1}

    assert most_read("usability_metrics", read) < 100


@pytest.mark.parametrize("begins_s", [0, 60], ids=["as it comes", "found at the start"])
def test_class_far_behind_delays_no_other_class_and_loses_no_events(room, other_room, monkeypatch, begins_s):
    lesson = two_strugglers(room)
    lesson.does(54, "p1", "help_request")
    for student_id in ("p0", "p1", "p2", "p3", "p4"):
        keys(lesson, student_id, 180, begin_s=55)
    lesson.does(59, "p2", "help_request")
    other = Lesson(other_room, lesson.begin)
    other.does(62, "q0", "help_request")
    store, clock = arriving(lesson.rows + other.rows), Clock(lesson.at(begins_s))
    with monkeypatch.context() as patch:
        in_miniature(patch)
        worker = worker_at(clock)
        run_until(worker, clock, lesson.at(64), step_s=2, before_step=store)

        assert told(student_id="q0")
        assert worker.rooms[room.pk].unread_after

        run_until(worker, clock, lesson.at(180), step_s=2, before_step=store)
    found = told(classroom=room)
    begin_again(worker)
    clock = Clock(lesson.at(179))
    run_until(worker_at(clock, "w2"), clock, lesson.at(180), step_s=1)
    assert len(found) >= 4
    assert found == told(classroom=room)


def test_class_that_never_catches_up_does_not_starve_another_class(room, other_room, monkeypatch):
    in_miniature(monkeypatch)
    endless = Lesson(room, begin_of_lesson())
    for student_id in ("p0", "p1", "p2", "p3", "p4"):
        keys(endless, student_id, 1_000, begin_s=0, within_s=35)
    other = Lesson(other_room, endless.begin)
    keys(other, "q1", 100, begin_s=12)
    other.does(14, "q0", "help_request")
    clock = Clock(endless.begin)

    run_until(
        worker_at(clock), clock, endless.at(35), step_s=1, before_step=arriving(endless.rows + other.rows)
    )

    assert told(student_id="q0")


def test_overloaded_worker_keeps_reading_for_classes_that_keep_up(room, other_room, monkeypatch):
    in_miniature(monkeypatch)
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 3_500, begin_s=7)
    other = Lesson(other_room, lesson.begin)
    other.does(13, "q0", "help_request")
    clock = Clock(lesson.begin)

    run_until(
        worker_at(clock), clock, lesson.at(18), step_s=6, before_step=arriving(lesson.rows + other.rows)
    )

    assert told(student_id="q0")


def test_overload_across_many_classes_bounds_the_queue_and_loses_no_events(room, monkeypatch):
    """No single class is far behind, and each step has time for only one slice."""
    begin, lessons = begin_of_lesson(), []
    for student_id in (f"r{number}" for number in range(10)):
        lessons.append(lesson := class_of_one(room.school, student_id, begin))
        keys(lesson, student_id, 200, begin_s=1, within_s=40)
        lesson.answers(student_id, "------", every_s=6, item="8")
    store, clock, waited = arriving(row for lesson in lessons for row in lesson.rows), Clock(begin), []
    worker = worker_at(clock)

    def note(now: dt.datetime) -> None:
        store(now)
        waited.append(sum(len(one.waiting) for one in worker.rooms.values()))

    with monkeypatch.context() as patch:
        bounds = {"STEP_ROWS": 20, "SLICE_MIN": 2, "BUSY_ROWS": 50, "PAGE_ROWS": 50, "WAITING_MAX": 100}
        for name, bound in (bounds | {"TURNS_S": 0}).items():
            patch.setattr(limits, name, bound)
        run_until(worker, clock, lessons[0].at(60), step_s=1, before_step=note)
    run_until(worker, clock, lessons[0].at(90), before_step=store)
    found = told()
    begin_again(worker)
    clock = Clock(lessons[0].at(89))
    run_until(worker_at(clock, "w2"), clock, lessons[0].at(90), step_s=1)

    assert 100 < max(waited) < 250
    assert len(found) >= 10
    assert found == told()


def taking(clock: Clock, is_slow: Callable[[str], bool], *, seconds: float) -> Callable[..., object]:
    """Return an execute wrapper that advances `clock` by `seconds` for each statement that `is_slow` selects."""

    def run(send, sql, *more):
        if is_slow(sql):
            clock.now += dt.timedelta(seconds=seconds)
        return send(sql, *more)

    return run


def test_worker_stalled_for_minutes_reads_the_missed_rows_in_pages(room, monkeypatch):
    """The stall is within one step, as when a migration holds a lock."""
    lesson = Lesson(room, begin_of_lesson())
    for student_id in ("p0", "p1", "p2", "p3", "p4"):
        keys(lesson, student_id, 200, begin_s=10, within_s=240)
    clock = Clock(lesson.begin)
    in_miniature(monkeypatch)
    worker = worker_module.Worker("w1", redis_url=None, clock=clock, monotonic_s=clock.monotonic_s)
    run_until(worker, clock, lesson.at(5))
    lesson.store()
    clock.now = lesson.at(7)

    with connection.execute_wrapper(taking(clock, lambda _sql: clock.now < lesson.at(300), seconds=300)):
        worker.step()
    worker.step()

    assert 0 < len(worker.rooms[room.pk].waiting) <= limits.PAGE_ROWS


def test_worker_still_detects_when_every_sweep_is_as_slow_as_a_stall(room, monkeypatch):
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 150, begin_s=5)
    lesson.does(8, "p1", "help_request")
    lesson.store()
    clock = Clock(lesson.at(30))
    in_miniature(monkeypatch)
    worker = worker_module.Worker("w1", redis_url=None, clock=clock, monotonic_s=clock.monotonic_s)

    with connection.execute_wrapper(taking(clock, lambda sql: "string_agg(uuid_send" in sql, seconds=31)):
        for _ in range(8):
            worker.step()

    assert told(student_id="p1", event_type="help")


def test_partition_cursor_does_not_advance_past_a_lagging_class(room, monkeypatch):
    monkeypatch.setattr(limits, "STEP_ROWS", 1)
    monkeypatch.setattr(limits, "SLICE_MIN", 5)
    monkeypatch.setattr(limits, "FEW_ROWS", 1)
    ids = (uuid.UUID(int=number) for number in itertools.count(1))
    in_same_partition = (one for one in ids if partition_of_classroom(one) == partition_of_classroom(room.pk))
    Classroom.objects.create(pk=next(in_same_partition), school=room.school, name="A class that keeps up")
    lesson = Lesson(room, begin_of_lesson())
    for number in range(50):
        lesson.does(number, "p0", "keypress", 3)
    lesson.store()
    clock = Clock(lesson.at(120))
    worker = worker_at(clock)

    for _ in range(4):
        clock.now += dt.timedelta(seconds=2.1)
        worker.step()
    behind = worker.rooms[room.pk]
    judged = StreamPartition.objects.get(partition=behind.partition).cursor_received_at

    assert behind.waiting
    assert judged < lesson.at(50)


def fail_on_item(monkeypatch: pytest.MonkeyPatch, item: str) -> None:
    """Make the error streak detector raise on every observation of `item`."""
    kind = type(next(one for one in DETECTORS if one.name == "error_streak"))
    advance = kind.advance

    def failing(self, state, observation, *rest, **named):
        if observation.item == item:
            raise ZeroDivisionError
        return advance(self, state, observation, *rest, **named)

    monkeypatch.setattr(kind, "advance", failing)


def test_detector_failure_skips_only_the_observation_that_caused_it(room, monkeypatch):
    lesson = two_strugglers(room)
    clock = Clock(lesson.begin)
    first = worker_at(clock)
    run_until(first, clock, lesson.at(240), step_s=2, before_step=arriving(lesson.rows))
    expected = told(student_id__in=("p1", "p2"))
    begin_again(first)
    fail_on_item(monkeypatch, "poison")
    for second in (11, 33, 34, 90):
        lesson.does(second, "p0", "answer", 0.0, item="poison")
    poison = [row for row in lesson.rows if (row.metadata or {}).get("item") == "poison"]
    clock = Clock(lesson.begin)

    run_until(worker_at(clock, "w2"), clock, lesson.at(240), step_s=2, before_step=arriving(poison))

    assert len(expected) >= 2
    assert told(student_id__in=("p1", "p2")) == expected


def test_class_whose_fold_fails_is_rebuilt_while_other_classes_continue(room, other_room, monkeypatch):
    step = worker_module.room_fold.step
    broken = {"is": True}

    def failing(state, *rest, **named):
        if broken["is"] and state.classroom_id == str(room.pk):
            raise ZeroDivisionError
        return step(state, *rest, **named)

    monkeypatch.setattr(worker_module.room_fold, "step", failing)
    lesson, other = Lesson(room, begin_of_lesson()), Lesson(other_room, begin_of_lesson())
    lesson.answers("p1", "++------", every_s=4)
    other.answers("q0", "++------", every_s=4)
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    store = arriving([*lesson.rows, *other.rows])

    run_until(worker, clock, lesson.at(60), before_step=store)
    others_meanwhile = FrustrationEvent.objects.filter(student_id="q0", event_type="accuracy").count()
    broken["is"] = False
    run_until(worker, clock, lesson.at(160), before_step=store)

    assert others_meanwhile == 1
    assert FrustrationEvent.objects.filter(student_id="p1", event_type="accuracy").count() == 1


def test_class_whose_fold_fails_loses_its_checkpoint_and_is_not_retried_at_once(room, monkeypatch):
    """The checkpoint may hold the state that the fold fails on, and each attempt reads two hours of rows."""
    lesson = Lesson(room, begin_of_lesson()).answers("p1", "+")
    lesson.store()
    clock = Clock(lesson.at(10))
    worker = worker_at(clock)
    worker.step()
    worker.stop()
    assert RoomCheckpoint.objects.exists()
    failing = Mock(side_effect=ZeroDivisionError)
    monkeypatch.setattr(worker_module.room_fold, "step", failing)

    run_until(worker, clock, lesson.at(10 + worker_module.BROKEN_BACKOFF_S))

    assert failing.call_count == 1
    assert not RoomCheckpoint.objects.exists()


@pytest.fixture
def folded(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Provide a list that collects the id of each row that is folded."""
    ids, observation_of = [], room_module.observation_of
    monkeypatch.setattr(room_module, "observation_of", lambda row: ids.append(row.id) or observation_of(row))
    return ids


@pytest.mark.parametrize("count", [10, 100], ids=["read at once", "read in pages"])
def test_recent_rows_are_folded_once_each_time_a_class_is_loaded(room, monkeypatch, folded, count):
    in_miniature(monkeypatch)
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", count, begin_s=5)
    lesson.store()
    clock = Clock(lesson.at(6))
    worker = worker_at(clock)

    run_until(worker, clock, lesson.at(10), step_s=1)
    worker.forget()
    run_until(worker, clock, lesson.at(14), step_s=1)

    assert list(Counter(folded).values()) == [2] * count


def test_row_that_commits_slowly_while_its_class_is_paging_is_folded(room, monkeypatch, folded):
    in_miniature(monkeypatch)
    lesson = Lesson(room, begin_of_lesson())
    for student_id in ("p0", "p1"):
        keys(lesson, student_id, 150, begin_s=5)
    lesson.store()
    clock = Clock(lesson.at(6))
    worker = worker_at(clock)
    worker.step()
    slow = lesson.does(4, "p2", "keypress")
    lesson.store()

    run_until(worker, clock, lesson.at(106), step_s=10)

    assert slow.id.bytes in folded


def test_no_further_pages_are_read_while_many_paged_rows_are_waiting(room, monkeypatch):
    in_miniature(monkeypatch)
    for name in ("STEP_ROWS", "SLICE_MIN"):
        monkeypatch.setattr(limits, name, 1)
    begin = begin_of_lesson()
    for student_id in ("r0", "r1", "r2", "r3", "r4"):
        lesson = class_of_one(room.school, student_id, begin)
        keys(lesson, student_id, limits.PAGE_ROWS, begin_s=5)
        lesson.store()
    clock = Clock(lesson.at(60))
    worker = worker_at(clock)

    run_until(worker, clock, lesson.at(66), step_s=1)

    assert (
        limits.BUSY_ROWS < intake.waiting_count(worker.rooms.values()) < limits.BUSY_ROWS + limits.PAGE_ROWS
    )


def test_no_further_pages_are_read_while_many_new_classes_are_still_folding_their_only_page(
    room, monkeypatch
):
    in_miniature(monkeypatch)
    for name, bound in {"STEP_ROWS": 1, "SLICE_MIN": 1, "TURNS_S": 0}.items():
        monkeypatch.setattr(limits, name, bound)
    monkeypatch.setattr(limits, "FAR_BEHIND_ROWS", limits.PAGE_ROWS)  # so that no class leaves the stream
    begin = begin_of_lesson()
    for number in range(8):
        lesson = class_of_one(room.school, f"r{number}", begin)
        keys(lesson, f"r{number}", limits.PAGE_ROWS - 10, begin_s=5, within_s=20)
        lesson.store()
    clock = Clock(lesson.at(60))
    worker = worker_at(clock)

    run_until(worker, clock, lesson.at(69), step_s=1)

    assert (
        limits.BUSY_ROWS < intake.waiting_count(worker.rooms.values()) < limits.BUSY_ROWS + limits.PAGE_ROWS
    )


def classes_at_work(school, count: int, *, seconds: int) -> list[Lesson]:
    """Return the lessons of `count` new classes, each with one student who types once a second."""
    begin = begin_of_lesson()
    lessons = [class_of_one(school, f"r{number}", begin) for number in range(count)]
    for number, lesson in enumerate(lessons):
        keys(lesson, f"r{number}", seconds, begin_s=0, within_s=seconds)
    return lessons


def test_new_worker_brings_classes_up_to_date_a_few_at_a_time(room, monkeypatch):
    """Serving all of them in turn would make every class wait until the last has caught up."""
    for name, bound in {"SET_UP_ROWS": 100, "STEP_ROWS": 1, "SLICE_MIN": 1}.items():
        monkeypatch.setattr(limits, name, bound)
    for lesson in classes_at_work(room.school, 6, seconds=50):
        lesson.store()
    clock = Clock(lesson.at(50))
    worker, served = worker_at(clock), []

    for _ in range(3):
        run_until(worker, clock, clock.now + dt.timedelta(seconds=1), step_s=1)
        served.append(sum(one.has_caught_up for one in worker.rooms.values()))
        assert intake.waiting_count(worker.rooms.values()) == 0

    assert served == [2, 4, 6]


@pytest.mark.usefixtures("committed")
def test_classes_that_are_locked_during_a_takeover_are_retried_in_slices(room, monkeypatch, folded):
    """Each step adds more of them, so folding all their rows again would soon take longer than a lease."""
    for name, bound in {"SET_UP_ROWS": 100, "STEP_ROWS": 1, "SLICE_MIN": 5}.items():
        monkeypatch.setattr(limits, name, bound)
    for number, lesson in enumerate(classes_at_work(room.school, 6, seconds=50)):
        lesson.does(1, f"r{number}", "help_request")
        lesson.store()
    clock = Clock(lesson.at(50))
    worker = worker_at(clock)

    with psycopg.connect(_conninfo()) as importing:
        importing.execute("SELECT FROM usability_classroom FOR NO KEY UPDATE")
        run_until(worker, clock, lesson.at(54), step_s=1, before_step=lambda _now: folded.clear())

    assert len(folded) == 6 * limits.SLICE_MIN


@pytest.mark.usefixtures("committed")
def test_classes_that_are_locked_during_a_takeover_keep_no_other_class_from_its_pages(room, monkeypatch):
    for name, bound in {"FEW_ROWS": 60, "BUSY_ROWS": 100}.items():
        monkeypatch.setattr(limits, name, bound)
    for number, lesson in enumerate(classes_at_work(room.school, 3, seconds=50)):
        lesson.does(1, f"r{number}", "help_request")
        lesson.store()
    free = Lesson(room, lesson.begin)
    keys(free, "p0", limits.FEW_ROWS, begin_s=5)
    free.does(49, "p1", "help_request")
    free.store()
    clock = Clock(free.at(50))

    with psycopg.connect(_conninfo()) as importing:
        importing.execute("SELECT FROM usability_classroom WHERE id <> %s FOR NO KEY UPDATE", [room.pk])
        run_until(worker_at(clock), clock, free.at(54), step_s=1)

    assert told(student_id="p1", event_type="help")


def test_help_request_during_a_takeover_gets_its_class_loaded_next(room, monkeypatch):
    monkeypatch.setattr(limits, "SET_UP_ROWS", 1)
    lessons = classes_at_work(room.school, 6, seconds=50)
    for lesson in lessons:
        lesson.store()
    clock = Clock(lesson.at(50))
    worker = worker_at(clock)
    worker.step()
    last = max(lessons, key=lambda lesson: lesson.classroom.pk)
    student_id = Enrollment.objects.get(classroom=last.classroom).student_id
    asks_for_help(last, 50, student_id)
    last.store()

    run_until(worker, clock, last.at(51), step_s=1)

    assert len(worker.rooms) == 2
    assert told(student_id=student_id, event_type="help")


def stopped_after(lesson: Lesson, at_s: float) -> Clock:
    """Let a worker fold the stored rows and stop at `at_s`, and return its clock."""
    lesson.store()
    clock = Clock(lesson.at(at_s))
    first = worker_at(clock, "first")
    first.step()
    first.stop()
    return clock


@pytest.mark.parametrize("few_rows", [100, 1], ids=["read at once", "read in pages"])
def test_successor_folds_the_rows_that_were_missed_but_not_those_in_the_checkpoint(
    room, monkeypatch, folded, few_rows
):
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 10, begin_s=1, within_s=10)
    lesson.does(8, "p0", "answer")
    asks_for_help(lesson, 9, "p0")
    clock = stopped_after(lesson, 13)
    missed = [lesson.does(5, "p0", kind) for kind in ("keypress", "answer")] + [lesson.does(14, "p1", "hint")]
    lesson.store()
    folded.clear()
    monkeypatch.setattr(limits, "FEW_ROWS", few_rows)
    clock.now = lesson.at(15)

    run_until(worker_at(clock, "second"), clock, lesson.at(30), step_s=1)

    assert sorted(folded) == sorted(row.id.bytes for row in missed)


def test_rows_are_folded_once_across_several_quick_handovers(room, folded):
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 60, begin_s=1, within_s=60)
    store, clock = arriving(lesson.rows), Clock(lesson.begin)

    for stops_s in range(7, 71, 7):
        worker = worker_at(clock, f"until {stops_s}")
        run_until(worker, clock, lesson.at(stops_s), step_s=1, before_step=store)
        worker.stop()

    assert folded == [row.id.bytes for row in lesson.rows]


@pytest.mark.parametrize(("most", "kept"), [(100, 25), (10, 10)])
def test_checkpoint_lists_only_the_latest_ids_and_the_successor_reads_the_others_again(
    room, monkeypatch, folded, most, kept
):
    monkeypatch.setattr(limits, "FOLDED_IDS", most)
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 60, begin_s=0, within_s=60)
    ids = [row.id.bytes for row in lesson.rows]
    clock = stopped_after(lesson, 60)
    folded.clear()

    assert checkpoints.load(room.pk, clock.now).folded_ids == b"".join(ids[-kept:])
    worker_at(clock, "second").step()
    assert folded == ids[-25:-kept]


def test_checkpoint_that_is_written_with_a_class_card_lists_the_latest_rows_of_that_step(room):
    lesson = Lesson(room, begin_of_lesson())
    for student_id in ("p0", "p1", "p2", "p3"):
        lesson.answers(student_id, "-----", every_s=10, item="8")
    ids = {row.id.bytes for row in lesson.rows if row.received_at > lesson.at(60) - DELIVERED_WITHIN}
    lesson.store()
    clock = Clock(lesson.at(60))

    worker_at(clock).step()

    assert room.alerts.filter(alert_type="class_stuck").exists()
    listed = stored_rows.ids_in(checkpoints.load(room.pk, clock.now).folded_ids)
    assert set(listed) == ids


def test_room_holds_a_bounded_number_of_ids_between_checkpoints(room, monkeypatch):
    monkeypatch.setattr(limits, "FOLDED_IDS", 10)
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 100, begin_s=1)
    lesson.store()
    worker = worker_at(Clock(lesson.at(5)))

    worker.step()

    assert len(worker.rooms[room.pk].folded_ids) == 10 * stored_rows.ID_BYTES


def test_room_forgets_the_ids_of_a_finished_lesson(room):
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 10, begin_s=1)
    lesson.store()
    clock = Clock(lesson.at(2))
    worker = worker_at(clock)

    run_until(worker, clock, lesson.at(700), step_s=20)

    assert not worker.rooms[room.pk].folded_ids


def test_successor_that_pages_through_missed_rows_still_leaves_out_those_in_the_checkpoint(
    room, monkeypatch, folded
):
    monkeypatch.setattr(limits, "FOLDED_IDS", 20)
    lesson = Lesson(room, begin_of_lesson())
    keys(lesson, "p0", 5, begin_s=20, within_s=5)
    clock = stopped_after(lesson, 30)
    keys(lesson, "p1", 50, begin_s=6, within_s=4)
    missed = [row.id.bytes for row in lesson.rows]
    lesson.store()
    folded.clear()
    monkeypatch.setattr(limits, "PAGE_ROWS", 20)
    monkeypatch.setattr(limits, "FEW_ROWS", 1)

    run_until(worker_at(clock, "second"), clock, lesson.at(40), step_s=1)

    assert folded == missed


def test_watermarks_advance_in_the_step_that_sets_up_the_last_room(room, other_room, monkeypatch):
    monkeypatch.setattr(worker_module, "SET_UP_ROOMS", 1)
    clock = Clock(begin_of_lesson())
    worker = worker_at(clock)
    worker.step()
    clock.now += dt.timedelta(seconds=0.2)

    worker.step()

    partitions = [one.partition for one in worker.rooms.values()]
    watermarks = StreamPartition.objects.filter(pk__in=partitions).values_list(
        "cursor_received_at", flat=True
    )
    assert len(partitions) == 2
    assert clock.now - min(watermarks) < dt.timedelta(seconds=1)


def test_checkpoints_of_many_classes_keep_their_interval_and_are_spread_over_it(room):
    """A step takes a second here, as in a busy worker, so there are fewer steps in an interval than classes."""
    lessons = classes_at_work(room.school, 40, seconds=70)
    store, clock = arriving(row for lesson in lessons for row in lesson.rows), Clock(lessons[0].begin)

    run_until(worker_at(clock), clock, lessons[0].at(65), step_s=1, before_step=store)

    ages_s = [(clock.now - one.saved_at).total_seconds() for one in RoomCheckpoint.objects.all()]
    assert len(ages_s) == 40
    assert max(ages_s) <= worker_module.CHECKPOINT_EVERY_S + 1
    assert max(Counter(ages_s).values()) <= 40 / worker_module.CHECKPOINT_EVERY_S + 1


def test_help_cards_of_several_classes_are_all_checkpointed_in_their_step(room, other_room):
    for classroom, student_id in ((room, "p1"), (other_room, "q0")):
        lesson = Lesson(classroom, begin_of_lesson())
        lesson.does(1, student_id, "help_request")
        lesson.store()

    worker_at(Clock(lesson.at(3))).step()

    assert RoomCheckpoint.objects.count() == 2


@pytest.mark.parametrize("step_s", [0.2, 10], ids=["paged soon", "paged minutes later"])
def test_burst_that_moves_a_class_from_streaming_to_paging_is_folded_once(room, monkeypatch, folded, step_s):
    in_miniature(monkeypatch)
    lesson = Lesson(room, begin_of_lesson())
    for student_id in ("p0", "p1", "p2", "p3", "p4"):
        keys(lesson, student_id, 120, begin_s=5)
    store, clock = arriving(lesson.rows), Clock(lesson.at(0))
    worker = worker_at(clock)

    run_until(worker, clock, lesson.at(6), step_s=2, before_step=store)
    assert worker.rooms[room.pk].unread_after
    lesson.does(4, "p5", "keypress").save(
        force_insert=True
    )  # It commits after the class has left the stream.
    run_until(worker, clock, lesson.at(6 + 40 * step_s), step_s=step_s)

    assert len(folded) == len(set(folded)) == 601
    assert worker.rooms[room.pk].unread_after is None


@pytest.mark.parametrize("values", [(1,), (1, 0)], ids=["asked again", "asked and taken back"])
def test_help_button_in_a_loop_takes_no_more_queries_than_one_tap(room, lesson, values):
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(5))
    rows = [lesson.does(6 + n / 100, "p1", "help_request", values[n % len(values)]) for n in range(100)]
    lesson.store()
    HelpRequest.objects.bulk_create(
        HelpRequest(id=row.id, student_id="p1", classroom=room, app_name=row.app_name)
        for row in rows
        if row.metric_value
    )

    with CaptureQueriesContext(connection) as queries:
        run_until(worker, clock, lesson.at(15))

    assert sum("usability_helprequest" in query["sql"] for query in queries) <= 2
    named = {(str(key), alert) for key, alert in HelpRequest.objects.values_list("pk", "alert")}
    assert None not in {alert for _, alert in named}
    assert {(key, one.pk) for one in room.alerts.all() for key in one.details["observations"]} <= named
