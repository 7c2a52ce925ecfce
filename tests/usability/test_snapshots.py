"""Snapshots are taken in batches: with a fixed number of statements, and as if each classroom were alone."""

import datetime as dt
import itertools
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import IntegrityError, connection, connections, transaction
from django.test.utils import CaptureQueriesContext
from usability_lessons import APP, Lesson

from tests.plans import execute, rows_read, use_scratch_table
from tests.polling import eventually
from usability import selectors, snapshots
from usability.models import (
    Classroom,
    ClassroomMetricsSnapshot,
    Enrollment,
    FrustrationEvent,
    Intervention,
    SatisfactionRating,
    Student,
    TeacherDashboardAlert,
)
from usability.querysets import EVENT_SEVERITY_RANK
from usability.snapshots import AGAIN_AFTER, WINDOW, Window, window_before

APPS = (APP, "piano")
METRIC_TYPES = ("answer", "hint", "keypress", "backspace", "hesitation", "completion")
WINDOWS = 4


@pytest.fixture
def begin(now) -> dt.datetime:
    """Return the start of the last `WINDOWS` complete windows."""
    return window_before(now)[1] - WINDOWS * WINDOW


def take_due(keys, now):
    snapshots.take_due(keys, now=now)


def take_missed(keys, now):
    snapshots.take_missed(keys, before=now, now=now)


def take_imported(keys, now):
    starts = [window_before(now)[0] - place * WINDOW for place in range(WINDOWS)]
    snapshots.take_imported(list(map(Window._make, itertools.product(keys, APPS, starts))))


every_way = pytest.mark.parametrize("take", [take_due, take_missed, take_imported])


def random_classes(school, begin, *, count, seed):
    """Store busy classes that share students and apps. Some rows have no class, or one that the student is not in."""
    rng = random.Random(seed)
    rooms = [Classroom.objects.create(school=school, name=f"{seed}-{n}") for n in range(count)]
    pupils = Student.objects.bulk_create(Student(student_id=f"{seed}-{n}") for n in range(2 * count + 2))
    Enrollment.objects.bulk_create(
        Enrollment(classroom=room, student=pupil, ended_on=ended_on)
        for room in rooms
        for pupil, ended_on in zip(rng.sample(pupils, 4), (None, None, None, begin.date()), strict=True)
    )

    def moment():
        return begin + rng.randrange(WINDOWS * 5) * WINDOW / 5  # often on the edge of a window

    def whose():
        return {
            "student": rng.choice(pupils),
            "classroom": rng.choice([*rooms, None]),
            "app_name": rng.choice(APPS),
        }

    lesson = Lesson(None, moment())
    for _ in range(60 * count):
        row = lesson.does(0, rng.choice(pupils).student_id, rng.choice(METRIC_TYPES), rng.randrange(3))
        row.timestamp, row.classroom, row.app_name = moment(), rng.choice([*rooms, None]), rng.choice(APPS)
    lesson.store()
    for seq in range(10 * count):
        detected_at, ended_at = sorted([moment(), moment()])
        FrustrationEvent.objects.create(
            **whose(),
            event_type=rng.choice(["accuracy", "reference"]),
            severity=rng.choice(list(EVENT_SEVERITY_RANK)),
            detected_at=detected_at,
            **{rng.choice(["ended_at", "resolved_at"]): ended_at},
        )
        SatisfactionRating.objects.create(
            **whose(), rating=rng.randint(1, 5), session_id=str(seq), created_at=moment()
        )
        alert = TeacherDashboardAlert.objects.create(
            **whose() | {"classroom": rng.choice(rooms)}, alert_type="accuracy", severity="info", seq=seq
        )
        Intervention.objects.create(alert=alert, at=moment())
    return [room.pk for room in rooms]


def stored():
    rows = ClassroomMetricsSnapshot.objects.order_by("classroom", "app_name", "window_start").values()
    return [row | {"id": None, "created_at": None, "updated_at": None} for row in rows]


def statements_of(call, *args):
    with CaptureQueriesContext(connection) as statements:
        call(*args)
    return len(statements)


@every_way
def test_number_of_statements_does_not_grow_with_the_number_of_classrooms(room, now, begin, take):
    first, *others = random_classes(room.school, begin, count=10, seed=1)

    assert statements_of(take, others, now) == statements_of(take, [first], now)
    assert len({row["classroom_id"] for row in stored()}) == 10


@pytest.mark.parametrize("take", [take_due, take_missed])
def test_invented_app_names_get_a_limited_number_of_snapshots_and_displace_no_real_app(room, now, take):
    lesson = Lesson(room, window_before(now)[0])
    for number in range(3 * snapshots.APPS_A_WINDOW):
        for student_id in ("p0", "p1"):
            lesson.does(1, student_id, "answer", 1).app_name = f"app-{number}"
    for second in range(3):
        lesson.does(second, "p2", "keypress", 1).app_name = "writer"
    lesson.store()

    take([room.pk], now)

    apps = [row["app_name"] for row in stored()]
    assert (len(apps), "writer" in apps) == (snapshots.APPS_A_WINDOW, True)


@every_way
@pytest.mark.parametrize("seed", range(3))
def test_batch_equals_classrooms_taken_one_by_one(room, now, begin, take, seed):
    keys = random_classes(room.school, begin, count=4, seed=seed)
    for key in keys:
        take([key], now)
    one_by_one = stored()
    ClassroomMetricsSnapshot.objects.all().delete()

    take(keys, now)

    assert stored() == one_by_one != []


@pytest.mark.parametrize("seed", range(3))
def test_snapshot_agrees_with_the_class_metrics_of_its_window(room, operator, now, begin, seed):
    take_missed(random_classes(room.school, begin, count=4, seed=seed), now)

    assert stored()
    for one in ClassroomMetricsSnapshot.objects.all():
        told = selectors.classroom_metrics(
            one.classroom_id,
            who=operator,
            since=one.window_start,
            until=one.window_end,
            app_name=one.app_name,
        )
        assert (one.student_count, one.active_count) == (told.total_students, told.active_students)
        assert (one.snapshot_data["counts"], one.error_rate) == (told.counts, told.error_rate)
        assert one.average_satisfaction_rating == told.average_satisfaction_rating


@pytest.mark.parametrize(
    ("changed", "struggling"),
    [
        ({}, 1),
        ({"classroom": None}, 1),
        ({"ended_at": 1}, 1),
        ({"ended_at": 0}, 0),
        ({"ended_at": 1, "resolved_at": 0}, 0),
        ({"detected_at": 300}, 0),
        ({"detected_at": -86_401}, 0),
        ({"event_type": "reference"}, 0),
        ({"app_name": "piano"}, 0),
        ({"student_id": "q0"}, 0),
    ],
    ids=str,
)
def test_snapshot_counts_the_signals_of_its_class_and_app_that_were_open_in_its_window(
    room, other_room, begin, changed, struggling
):
    fields = {
        "student_id": "p1",
        "classroom": room,
        "app_name": APP,
        "event_type": "pace",
        "detected_at": -60,
    }
    FrustrationEvent.objects.create(
        severity="low",
        **{
            name: begin + dt.timedelta(seconds=value) if name.endswith("_at") else value
            for name, value in (fields | changed).items()
        },
    )

    assert snapshots.take_snapshot(room, APP, begin, begin + WINDOW).struggling_student_count == struggling


def test_intervention_counts_only_in_its_class_app_and_window(room, other_room, raised, now):
    start = window_before(now)[0]
    Intervention.objects.create(alert=raised(), at=start)

    take_imported([room.pk, other_room.pk], now)

    helped = ClassroomMetricsSnapshot.objects.get(snapshot_data__interventions__gt=0)
    assert (helped.classroom, helped.app_name, helped.window_start) == (room, APP, start)


def test_only_classrooms_that_are_behind_are_due_no_final_snapshot(room, other_room, now):
    latest, final = window_before(now)[0], window_before(now - AGAIN_AFTER)[0]

    due = snapshots.find_due([room.pk, other_room.pk], now=now, behind=[room.pk])

    assert due == {(room.pk, latest), (other_room.pk, latest), (other_room.pk, final)}


def test_import_longer_than_a_batch_gets_every_snapshot(room, begin):
    starts = [begin - place * WINDOW for place in range(snapshots.IMPORTED_A_BATCH + 1)]

    snapshots.take_imported({Window(room.pk, APP, start) for start in starts})

    assert room.snapshots.count() == len(starts)


def test_snapshot_does_not_read_the_signals_of_other_students_in_a_popular_app(room, now):
    use_scratch_table("frustration_events")
    execute(
        "INSERT INTO frustration_events (id, student_id, app_name, event_type, severity, detected_at, ended_at)"
        " SELECT gen_random_uuid(), 'p' || mod(n * 7, 3001), CASE WHEN mod(n, 5) > 0 THEN %s ELSE 'a' || mod(n, 199) END,"
        " 'pace', 'low', at, at FROM generate_series(1, 30000) n, LATERAL (SELECT now() - n * interval '3 s' AS at) x",
        APP,
    )
    execute("ANALYZE frustration_events")
    Lesson(room, window_before(now)[0]).answers("p0", "+").store()
    before = rows_read("frustration_events")

    assert snapshots.take_due([room.pk], now=now) == 1
    assert rows_read("frustration_events") - before < 500


def test_no_app_gets_its_snapshot_if_that_of_another_cannot_be_stored(room, now):
    Lesson(room, window_before(now)[0]).answers("p0", "+").answers("p1", "+", app_name="piano").store()
    with connection.cursor() as cursor:
        cursor.execute("ALTER TABLE classroom_metrics_snapshots ADD CHECK (app_name <> 'piano') NOT VALID")

    with pytest.raises(IntegrityError):
        snapshots.take_due([room.pk], now=now)

    assert not room.snapshots.exists()


def test_classroom_deleted_meanwhile_costs_the_others_no_snapshot(committed, room, other_room, now):
    Lesson(None, window_before(now)[0]).answers("p0", "+").answers("q0", "+").store()
    is_locked = threading.Event()

    def is_waited_for():
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
            )
            return cursor.rowcount > 0

    def delete_as_the_admin_does():
        try:
            with transaction.atomic():
                doomed = Classroom.objects.select_for_update().get(pk=other_room.pk)
                is_locked.set()
                eventually(is_waited_for)
                doomed.delete()
        finally:
            connections.close_all()

    with ThreadPoolExecutor() as pool:
        deletion = pool.submit(delete_as_the_admin_does)
        assert is_locked.wait(10)
        taken = snapshots.take_due([room.pk, other_room.pk], now=now)
        deletion.result()

    assert (taken, ClassroomMetricsSnapshot.objects.get().classroom) == (1, room)
