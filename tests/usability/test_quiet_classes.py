"""Idle classes, the majority at any time, cost a worker little and are still judged correctly later."""

import datetime as dt
from unittest.mock import Mock

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from usability_lessons import Clock, Lesson, arriving, run_until, worker_at

from usability.models import Classroom, RoomCheckpoint, StreamPartition, TeacherDashboardAlert
from usability.stream_partition import PARTITIONS
from usability.worker import loop as workers
from usability.worker.classrooms import classrooms_in
from usability.worker.duties import SNAPSHOTS_FOR_S

pytestmark = pytest.mark.usefixtures("days")


@pytest.fixture
def lesson(room) -> Lesson:
    return Lesson(room, (timezone.now() - dt.timedelta(minutes=40)).replace(microsecond=0))


def test_idle_class_causes_no_enrollment_query_and_no_checkpoint(lesson):
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(5))

    with CaptureQueriesContext(connection) as asked:
        run_until(worker, clock, lesson.at(60))
        worker.stop()

    assert not [one for one in asked if "usability_enrollment" in one["sql"]]
    assert not RoomCheckpoint.objects.exists()


def test_idle_class_advances_its_watermark_without_being_folded(room, lesson, monkeypatch):
    clock, fold = Clock(lesson.begin), Mock(wraps=workers.fold_slice)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(5))
    monkeypatch.setattr(workers, "fold_slice", fold)

    run_until(worker, clock, lesson.at(60))

    partition = StreamPartition.objects.get(partition=worker.rooms[room.pk].partition)
    assert lesson.at(59) < partition.cursor_received_at < lesson.at(60)
    fold.assert_not_called()


def test_class_that_becomes_active_uses_a_pause_set_while_it_was_idle(room, lesson):
    lesson.answers("p1", "++------", begin_s=60, item="8")
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(30))
    Classroom.objects.filter(pk=room.pk).update(paused_until=lesson.at(600))

    run_until(worker, clock, lesson.at(200), before_step=arriving(lesson.rows))

    assert not TeacherDashboardAlert.objects.get(alert_type="accuracy").is_interrupting


def test_detector_timers_fire_without_new_metrics_or_a_cursor_advance(lesson, monkeypatch):
    monkeypatch.setattr(workers, "WATERMARK_EVERY_S", 3600.0)
    lesson.answers("p1", "++-----", every_s=2, item="8")
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(120), before_step=arriving(lesson.rows))

    assert TeacherDashboardAlert.objects.filter(alert_type="accuracy").exists()


def test_only_recently_active_classes_are_due_for_snapshots(room, other_room, lesson):
    lesson.answers("p1", "++")
    clock = Clock(lesson.begin)
    worker = worker_at(clock)

    run_until(worker, clock, lesson.at(60), before_step=arriving(lesson.rows))

    assert len(worker.rooms) == 2
    assert worker.active_classrooms(SNAPSHOTS_FOR_S) == [room.pk]


def test_worker_drops_a_class_that_is_deleted_after_its_lesson(room, lesson):
    lesson.answers("p1", "++")
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(60), before_step=arriving(lesson.rows))
    room.enrollments.all().delete()
    room.delete()

    run_until(worker, clock, lesson.at(65))

    assert not worker.rooms


def test_new_worker_sets_up_active_classes_first_when_policies_load_slowly(room, lesson, monkeypatch):
    Classroom.objects.bulk_create(Classroom(school=room.school, name=f"quiet {n}") for n in range(20))
    Classroom.objects.create(pk=0, school=room.school, name="the first by its id")
    lesson.does(55, "p1", "help_request")
    lesson.store()
    clock = Clock(lesson.at(60))
    read = workers.room_policies

    def slowly(*args, **more):
        clock.now += dt.timedelta(seconds=2 * workers.SET_UP_S)
        return read(*args, **more)

    monkeypatch.setattr(workers, "room_policies", slowly)
    monkeypatch.setattr(workers, "SET_UP_ROOMS", 1)
    worker = worker_at(clock)
    worker.step()

    assert list(worker.rooms) == [room.pk]


def test_new_worker_sets_up_active_classes_first_when_a_few_rooms_outlast_a_step(room, lesson, monkeypatch):
    Classroom.objects.create(pk=0, school=room.school, name="the first by its id")
    lesson.does(55, "p1", "help_request")
    lesson.store()
    clock, load = Clock(lesson.at(60)), workers.checkpoints.load

    def slowly(*args):
        clock.now += dt.timedelta(seconds=2 * workers.SET_UP_S)
        return load(*args)

    monkeypatch.setattr(workers.checkpoints, "load", slowly)
    worker = worker_at(clock)
    worker.step()

    assert list(worker.rooms) == [room.pk]


def test_takeover_looks_for_active_classes_only_every_few_seconds(room, lesson, monkeypatch):
    Classroom.objects.bulk_create(Classroom(school=room.school, name=f"quiet {n}") for n in range(10))
    scan = Mock(wraps=workers.classrooms_with_metrics)
    monkeypatch.setattr(workers, "classrooms_with_metrics", scan)
    monkeypatch.setattr(workers, "SET_UP_ROOMS", 1)
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(workers.ACTIVITY_EVERY_S + 3), step_s=1)

    assert scan.call_count == 2


def test_setting_up_a_room_takes_two_statements(room, other_room, lesson):
    def statements_of_first_step() -> int:
        worker = worker_at(Clock(lesson.begin))
        with CaptureQueriesContext(connection) as asked:
            worker.step()
        assert len(worker.rooms) == Classroom.objects.count()
        worker.stop()
        return len(asked)

    statements_of_first_step()  # creates the partitions' rows
    before = statements_of_first_step()

    Classroom.objects.bulk_create(Classroom(school=room.school, name=f"quiet {n}") for n in range(10))

    assert statements_of_first_step() - before == 2 * 10


def test_class_that_becomes_active_loads_only_its_own_policy(room, other_room, lesson, monkeypatch):
    """When lessons begin across a city, some class becomes active in every step."""
    other = Lesson(other_room, lesson.begin)
    lesson.does(10, "p1", "click")
    other.does(10.4, "q0", "click")
    clock, read, asked = Clock(lesson.begin), workers.room_policies, []
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(5))
    monkeypatch.setattr(
        workers, "room_policies", lambda ids, now, **more: asked.append(ids) or read(ids, now, **more)
    )

    run_until(worker, clock, lesson.at(10.9), step_s=0.3, before_step=arriving(lesson.rows + other.rows))

    assert asked == [[room.pk], [other_room.pk]]


def test_unchanged_list_of_classes_is_served_from_the_cache(room, other_room):
    first = classrooms_in(range(PARTITIONS))

    room.save()  # This moves the row within the table.

    assert classrooms_in(range(PARTITIONS)) is first


def test_worker_loads_a_class_that_is_no_longer_archived(room, lesson):
    Classroom.objects.update(is_archived=True)
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(5))
    while_archived = set(worker.rooms)

    Classroom.objects.update(is_archived=False)
    run_until(worker, clock, lesson.at(7), step_s=1)

    assert (while_archived, set(worker.rooms)) == (set(), {room.pk})
