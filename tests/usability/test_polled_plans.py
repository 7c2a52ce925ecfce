"""Query plans of frequently polled queries: they read only the relevant rows, whatever the statistics say."""

import datetime as dt
import re

import pytest
from django.db import connection
from django.utils import timezone
from usability_lessons import Lesson, opened

from tests.plans import execute, most_read, use_scratch_table
from usability import services, snapshots
from usability.ingest.rows import ids_received
from usability.models import (
    AlertStep,
    Classroom,
    DetectorProfile,
    Enrollment,
    FrustrationEvent,
    Student,
    TeacherDashboardAlert,
)
from usability.policies import room_policies
from usability.selectors.activity import ROWS_A_PUPIL, presence_of, strips_of
from usability.selectors.watch import Baseline, poll_alerts, poll_seats
from usability.worker import decisions

pytestmark = pytest.mark.usefixtures("days")


@pytest.fixture
def noon() -> dt.datetime:
    return timezone.now().replace(hour=12, minute=0, second=0, microsecond=0)


def send(student_ids: list[str], each: int, *, until: dt.datetime, metric_type: str = "keypress") -> None:
    execute(
        "INSERT INTO usability_metrics (id, timestamp, received_at, metric_value, student_id, app_name, metric_type)"
        " SELECT gen_random_uuid(), at, at, 1, pupil, 'fractions-lab', %s FROM generate_series(1, %s) n,"
        " unnest(%s::text[]) pupil, LATERAL (SELECT %s - n * interval '10 ms' AS at) moment",
        metric_type,
        each,
        student_ids,
        until,
    )


def test_presence_reads_only_the_newest_rows_of_each_student(noon):
    pupils = [f"p{number}" for number in range(200)]
    send(pupils, 50, until=noon)
    execute("ANALYZE usability_metrics")

    def ask() -> None:
        assert len(presence_of(pupils[:30], since=noon - dt.timedelta(hours=1), until=noon)) == 30

    assert most_read("usability_metrics", ask) < 30 * 2


@pytest.mark.parametrize("metric_type", ["keypress", "pause", "blur"])
def test_presence_does_not_scan_another_students_flood_of_metrics(noon, metric_type):
    send(["p0"], 5_000, until=noon, metric_type=metric_type)
    execute("ANALYZE usability_metrics")
    send(["q0"], 3, until=noon)

    def ask() -> None:
        assert presence_of(["q0", "q1"], since=noon - dt.timedelta(hours=1), until=noon).keys() == {"q0"}

    assert most_read("usability_metrics", ask) < 100


@pytest.mark.parametrize("metric_type", ["pause", "blur"])
def test_presence_reads_a_bounded_part_of_a_students_own_flood(noon, metric_type):
    send(["p0"], 10 * ROWS_A_PUPIL, until=noon, metric_type=metric_type)
    execute("ANALYZE usability_metrics")

    def ask() -> None:
        (found,) = presence_of(["p0"], since=noon - dt.timedelta(hours=1), until=noon).values()
        assert (found.away_since is not None) == (metric_type == "blur")

    assert most_read("usability_metrics", ask) < 3 * ROWS_A_PUPIL


@pytest.mark.parametrize(("plausible", "statements"), [(100, 1), (99, 2)])
def test_sweep_does_not_compare_each_row_with_every_class(room, noon, plausible, statements):
    plans = []

    def explain(run, sql, *more):
        run(f"EXPLAIN {sql}", *more)
        plans.append([line for (line,) in more[-1]["cursor"].fetchall()])
        return run(sql, *more)

    since = noon - dt.timedelta(seconds=20)
    lesson = Lesson(room, since)
    for number in range(100):
        lesson.does(number / 10, "p1", "keypress")
    lesson.store()
    with connection.execute_wrapper(explain):
        ids_received(
            [room.pk],
            since=since,
            until=noon,
            at_oldest=since,
            without=(),
            plausible=plausible,
            series_max=10,
        )

    # One hashed subplan is for the classes, and one for the series that are left out.
    hashed = [max(len(set(re.findall(r"hashed SubPlan \w+", line))) for line in plan) for plan in plans]
    assert hashed == [2] * statements


def test_strip_caps_a_flooding_student_without_cutting_off_a_classmate(noon):
    send(["p0"], 2 * ROWS_A_PUPIL, until=noon, metric_type="answer")
    send(["p1"], 3, until=noon - dt.timedelta(minutes=5), metric_type="answer")

    strips = strips_of(["p0", "p1"], until=noon, within=None)

    assert strips["p0"].words == f"Last 10 minutes: {ROWS_A_PUPIL} right"
    assert strips["p0"].marks[-1].at_s < 1
    assert strips["p1"].words == "Last 10 minutes: 3 right"


def test_snapshot_does_not_scan_a_flood_of_metrics_in_another_class(other_room, noon):
    send(["p0"], 5_000, until=noon)
    execute("ANALYZE usability_metrics")
    send(["q0"], 3, until=noon)

    read = most_read(
        "usability_metrics", lambda: snapshots.take_due([other_room.pk], now=noon + snapshots.GRACE)
    )

    assert read < 100
    assert other_room.snapshots.count() == 1


def test_backfill_does_not_read_old_snapshots(room, noon):
    table = "classroom_metrics_snapshots"
    use_scratch_table(table)
    execute(
        f"INSERT INTO {table} (id, classroom_id, app_name, window_start, window_end, snapshot_data)"
        " SELECT gen_random_uuid(), CASE WHEN mod(n, 20) = 0 THEN %s ELSE md5(mod(n, 20)::text)::uuid END,"
        " 'fractions-lab', at, at + interval '5 min', '{}'"
        " FROM generate_series(1, 10000) n, LATERAL (SELECT %s - n * interval '30 min' AS at) moment",
        room.pk,
        noon,
    )
    execute(f"ANALYZE {table}")
    execute("SET LOCAL random_page_cost = 4")  # the default, which an external server may have

    assert most_read(table, lambda: snapshots.take_missed([room.pk], before=noon, now=noon)) < 50


def test_seat_poll_does_not_scan_old_snapshots(room, noon):
    execute(
        "INSERT INTO classroom_metrics_snapshots (id, updated_at, classroom_id, app_name, window_start, window_end,"
        " student_count, active_count, struggling_student_count, snapshot_data)"
        " SELECT gen_random_uuid(), at, %s, 'fractions-lab', at - interval '5 min', at, 6, 6, 0, '{}'"
        " FROM generate_series(1, 5000) n, LATERAL (SELECT %s - n * interval '1 hour' AS at) moment",
        room.pk,
        noon,
    )
    execute("ANALYZE classroom_metrics_snapshots")

    assert most_read("classroom_metrics_snapshots", lambda: poll_seats([Baseline(room.pk)], now=noon)) < 100


def test_policy_lookup_does_not_scan_the_profiles_of_other_classes(room, noon):
    others = Classroom.objects.bulk_create(Classroom(school=room.school, name=str(n)) for n in range(1_000))
    DetectorProfile.objects.bulk_create(DetectorProfile(classroom=one) for one in (room, *others))
    execute("ANALYZE usability_detectorprofile")

    assert most_read("usability_detectorprofile", lambda: room_policies([room.pk], noon)) < 100


def test_policy_lookup_reads_only_recently_dismissed_alerts(room, alice, raised, noon):
    alerts = TeacherDashboardAlert.objects.bulk_create(
        TeacherDashboardAlert(classroom=room, severity="info", seq=-n) for n in range(1, 2_001)
    )
    AlertStep.objects.bulk_create(
        AlertStep(alert=one, verb="dismiss", at=noon - dt.timedelta(days=1)) for one in alerts[::2]
    )
    services.dismiss_alert(raised().pk, who=alice, now=noon)
    execute("ANALYZE teacher_dashboard_alerts, usability_alertstep")

    assert most_read("teacher_dashboard_alerts", lambda: room_policies([room.pk], noon)) < 100


def test_repeated_policy_lookup_for_many_classes_skips_the_steps_of_old_alerts(room, noon):
    rooms = Classroom.objects.bulk_create(Classroom(school=room.school, name=str(n)) for n in range(1_000))
    alerts = TeacherDashboardAlert.objects.bulk_create(
        TeacherDashboardAlert(classroom=one, severity="info", seq=n + 1) for n in range(3) for one in rooms
    )
    AlertStep.objects.bulk_create(
        AlertStep(alert=one, verb="dismiss", at=noon - dt.timedelta(minutes=n))
        for n, one in enumerate(alerts)
    )
    execute("ANALYZE teacher_dashboard_alerts, usability_alertstep")

    assert most_read("usability_alertstep", lambda: room_policies([one.pk for one in rooms], noon)) < 500


@pytest.mark.parametrize("model", [FrustrationEvent, TeacherDashboardAlert, Enrollment])
def test_writing_a_decision_reads_only_the_rows_that_it_concerns(room, noon, model):
    decided = [opened(room, "p1")]
    pupils = Student.objects.bulk_create(
        Student(student_id=f"other-{n}", school=room.school) for n in range(3_000)
    )
    Enrollment.objects.bulk_create(Enrollment(classroom=room, student=one) for one in pupils)
    events = FrustrationEvent.objects.bulk_create(
        FrustrationEvent(
            classroom=room, student_id=one.student_id, event_type="accuracy", severity="low", detected_at=noon
        )
        for one in pupils
    )
    TeacherDashboardAlert.objects.bulk_create(
        TeacherDashboardAlert(classroom=room, event=one, severity="info", seq=-n)
        for n, one in enumerate(events, 1)
    )
    execute(f"ANALYZE {model._meta.db_table}")

    assert most_read(model._meta.db_table, lambda: decisions.write({room.pk: decided}, now=noon)) < 100
    assert FrustrationEvent.objects.filter(student_id="p1").exists()


@pytest.mark.parametrize("classes", [1, 50])
def test_alert_poll_reads_only_changed_alerts(room, classes):
    each = 5_000 // classes
    rooms = Classroom.objects.bulk_create(
        Classroom(school=room.school, name=str(n), alert_seq=each) for n in range(classes)
    )
    TeacherDashboardAlert.objects.bulk_create(
        TeacherDashboardAlert(classroom=one, severity="info", seq=n + 1) for n in range(each) for one in rooms
    )
    execute("ANALYZE teacher_dashboard_alerts")

    def ask() -> None:
        assert all(
            len(result.changes) == 2
            for result in poll_alerts([Baseline(one.pk, each - 2) for one in rooms[:5]])
        )

    assert most_read("teacher_dashboard_alerts", ask) < 100
