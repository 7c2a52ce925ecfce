"""The workers' periodic maintenance jobs ("duties"): each runs when due, on one worker, and is idempotent."""

import datetime as dt
import itertools
import shutil
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import psycopg
import pytest
from axes.models import AccessLog
from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.auth import get_user_model
from django.contrib.contenttypes.models import ContentType
from django.contrib.sessions.models import Session
from django.core.management import call_command
from django.db import DatabaseError, IntegrityError, connection, connections
from django.utils import timezone
from prometheus_client import REGISTRY
from usability_lessons import APP, Clock, Lesson, run_until, worker_at

from gaia_site.models import IdempotencyRecord
from tests.plans import rows_read
from tests.polling import eventually
from usability import services
from usability.backtest.process import BackTestProcess
from usability.ingest.endpoint import _conninfo
from usability.management.commands import usability_worker
from usability.models import (
    AppHealthCount,
    Classroom,
    ClassroomMetricsSnapshot,
    DetectionWorker,
    DetectorProfile,
    Enrollment,
    FrustrationEvent,
    HelpRequest,
    IngestBatch,
    Intervention,
    MetricHour,
    MetricHoursMark,
    SatisfactionRating,
    ShadowCount,
    StreamPartition,
    Student,
    StudentAccess,
    UnhelpedMoment,
    UsabilityMetric,
)
from usability.selectors import activity
from usability.services.profiles import save_version
from usability.snapshots import AGAIN_AFTER, Window, take_imported, take_missed, take_snapshot, window_before
from usability.storage import hours, partitions
from usability.storage.partitions import existing_days, partition_name
from usability.stream_partition import PARTITIONS, partition_of_classroom
from usability.worker import ownership
from usability.worker.duties import (
    CLASSES_A_STEP,
    SNAPSHOTS_EVERY,
    Duties,
    forget_old_rows,
    upkeep,
)

pytestmark = pytest.mark.usefixtures("days", "no_time_believed")


def all_turns(duties, room, now, *, held):
    return [duties.step(held=held, classroom_ids=[room.pk], now=now) for _ in range(12)]


def test_each_due_duty_runs_once(room, alice, raised):
    now = timezone.now()
    lesson = Lesson(room, window_before(now)[0])
    lesson.does(5, "p1", "keypress", 10, app_name=APP)
    lesson.store()
    services.record_intervention(raised().pk, who=alice, kind="explained", now=now - dt.timedelta(minutes=20))
    duties = Duties(now)

    all_turns(duties, room, now, held=[0])

    assert ClassroomMetricsSnapshot.objects.count() == 1
    assert Intervention.objects.get().effect is not None
    assert duties.step(held=[0], classroom_ids=[room.pk], now=now) is False


def test_snapshots_are_taken_for_a_limited_number_of_classes_per_step(monkeypatch):
    taken = []
    monkeypatch.setattr("usability.snapshots.take_due", lambda some, **_: taken.append(some) or len(some))
    classes = [uuid.uuid4() for _ in range(2 * CLASSES_A_STEP + 1)]
    now = timezone.now()
    duties = Duties(now)

    while duties.step(held=[3], classroom_ids=classes, now=now):
        pass

    assert [len(some) for some in taken] == [CLASSES_A_STEP, CLASSES_A_STEP, 1]
    assert list(itertools.chain(*taken)) == classes


def test_round_with_no_snapshot_due_is_one_statement(room, now, django_assert_num_queries):
    rooms = [Classroom.objects.create(school=room.school, name=str(n)) for n in range(2 * CLASSES_A_STEP)]
    for one, ago in itertools.product(rooms, (dt.timedelta(), AGAIN_AFTER)):
        take_snapshot(one, APP, *window_before(now - ago))
    classes, earlier = [one.pk for one in rooms], now - SNAPSHOTS_EVERY
    detect_until(now)
    duties = Duties(earlier)
    for _ in range(2):  # the first round looks for missed snapshots
        duties.step(held=[3], classroom_ids=classes, now=earlier)

    with django_assert_num_queries(1):
        for _ in classes:
            duties.step(held=[3], classroom_ids=classes, now=now)


def missed_lesson(room, now):
    """Store a lesson that spans three windows an hour ago. p1 struggles in the second."""
    lesson = Lesson(room, window_before(now - dt.timedelta(hours=1))[0])
    lesson.answers("p0", "+" * 44, every_s=20).answers("p1", "++------", begin_s=310, item="8").store()
    return lesson


def detect_until(now):
    clock = Clock(now)
    run_until(worker_at(clock), clock, now + dt.timedelta(seconds=10))


def test_missed_snapshots_are_taken_once_detection_has_caught_up(room, now):
    missed_lesson(room, now)
    duties = Duties(now)
    all_turns(duties, room, now, held=[3])
    assert not room.snapshots.exists()

    detect_until(now)
    all_turns(duties, room, now + dt.timedelta(minutes=1), held=[3])

    first, second, _ = room.snapshots.order_by("window_start")
    assert (first.struggling_student_count, second.struggling_student_count) == (0, 1)


def test_final_snapshot_waits_until_detection_has_passed_its_window(room, now):
    lesson = Lesson(room, window_before(now - AGAIN_AFTER)[0])
    lesson.answers("p1", "++------").store()

    all_turns(Duties(now), room, now, held=[3])

    assert not room.snapshots.exists()


@pytest.mark.parametrize(
    ("regained", "after_minutes", "windows"),
    [(None, 1, 0), ("another", 1, 0), ("its own", 1, 3), (None, 20, 3), (None, 180, 0)],
    ids=[
        "not while it goes on",
        "not after a takeover of other classes",
        "after a takeover",
        "after it stood still",
        "not beyond two hours",
    ],
)
def test_missed_snapshots_are_sought_again_only_after_a_takeover_or_a_stall(
    room, now, monkeypatch, regained, after_minutes, windows
):
    monkeypatch.setattr("usability.worker.duties.FIRST", -1)  # the class may be in any partition
    own = partition_of_classroom(room.pk)
    held = {"its own": own, "another": (own + 1) % PARTITIONS}
    later = now + dt.timedelta(minutes=after_minutes)
    detect_until(later)
    duties = Duties(now)
    all_turns(duties, room, now, held=held.values())
    missed_lesson(room, now)
    duties.step(held=[number for name, number in held.items() if name != regained], classroom_ids=[], now=now)

    all_turns(duties, room, later, held=held.values())

    assert room.snapshots.count() == windows


@pytest.mark.parametrize("struggle_s", [100, 400, 700])
def test_final_snapshots_wait_for_a_class_that_has_fallen_behind_without_a_takeover(
    room, now, monkeypatch, struggle_s
):
    lesson = Lesson(room, window_before(now - dt.timedelta(hours=1))[0])
    clock = Clock(lesson.at(-10))
    monkeypatch.setattr("django.utils.timezone.now", clock)  # for the time at which a snapshot was taken
    worker, duties = worker_at(clock), Duties(clock.now)

    def do_duties(at):
        all_turns(duties, room, at, held=[3])

    run_until(worker, clock, lesson.at(60), step_s=30, before_step=do_duties)
    lesson.answers("p1", "++------", begin_s=struggle_s).store()
    while clock.now < lesson.at(1900):  # Detection makes no progress.
        clock.now += dt.timedelta(minutes=1)
        do_duties(clock.now)
    assert room.snapshots.get().struggling_student_count == 0

    worker.forget()
    run_until(worker, clock, lesson.at(2100), step_s=30, before_step=do_duties)

    assert room.snapshots.get().struggling_student_count == 1


def test_missed_snapshots_wait_while_detection_still_lags(room, now):
    missed_lesson(room, now)
    detect_until(now - dt.timedelta(minutes=8))
    duties = Duties(now - dt.timedelta(minutes=12))
    for minutes in (12, 8, 4):
        duties.step(held=[3], classroom_ids=[], now=now - dt.timedelta(minutes=minutes))

    all_turns(duties, room, now, held=[3])

    assert not room.snapshots.exists()


def test_missed_snapshots_wait_for_the_end_of_a_takeover(room, now):
    missed_lesson(room, now)
    detect_until(now - dt.timedelta(seconds=15))

    all_turns(Duties(now), room, now, held=[3])

    assert not room.snapshots.exists()


def test_snapshot_catch_up_reads_no_metrics_of_windows_that_have_their_final_snapshot(room, now):
    missed_lesson(room, now)
    assert take_missed([room.pk], before=now, now=now) == 3
    soon, before = timezone.now(), rows_read("usability_metrics")

    assert take_missed([room.pk], before=soon, now=soon) == 0
    assert rows_read("usability_metrics") == before


def test_snapshot_catch_up_keeps_imported_and_final_snapshots(room, now):
    lesson = missed_lesson(room, now)
    take_imported([Window(room.pk, APP, lesson.begin)])
    for begin_s, taken_s in ((300, 1_230), (600, 930)):
        window = {"window_start": lesson.at(begin_s), "window_end": lesson.at(begin_s + 300)}
        room.snapshots.create(app_name=APP, **window)
        room.snapshots.filter(**window).update(updated_at=lesson.at(taken_s))
    detect_until(now)

    all_turns(Duties(now), room, now, held=[3])

    imported, for_good, preliminary = room.snapshots.order_by("window_start")
    assert imported.snapshot_data["is_imported"]
    assert (for_good.active_count, preliminary.active_count) == (0, 1)


def test_all_due_episodes_are_measured_in_one_round_in_batches(room):
    now = timezone.now()
    over = now - dt.timedelta(minutes=20)
    alike = {"app_name": APP, "event_type": "accuracy", "severity": "high", "classroom": room}
    FrustrationEvent.objects.bulk_create(
        FrustrationEvent(student_id="p1", detected_at=over, ended_at=over, resolved_at=over, **alike)
        for _ in range(250)
    )
    duties = Duties(now)

    measured = set()
    for _ in range(20):
        duties.step(held=[0], classroom_ids=[], now=now)
        measured.add(UnhelpedMoment.objects.count())

    assert measured - {0} == {100, 200, 250}


@pytest.mark.parametrize("held", [[0], [3]], ids=["it succeeds", "it is another's"])
def test_duty_failing_gauge_clears_on_success_or_when_the_duty_moves_away(room, monkeypatch, caplog, held):
    def refused(*, now):
        raise DatabaseError

    def failing():
        return REGISTRY.get_sample_value("gaia_detection_duty_failing", {"duty": "expiry"})

    now = timezone.now()
    duties = Duties(now)
    with monkeypatch.context() as patch:
        patch.setattr("usability.worker.duties.expire_alerts", refused)
        with pytest.raises(DatabaseError):
            all_turns(duties, room, now, held=[0])
    assert failing() == 1
    assert [one.duty for one in caplog.records if one.msg == "duty_failed"] == ["expiry"]

    all_turns(duties, room, now + dt.timedelta(minutes=1), held=held)

    assert failing() == 0


def test_class_whose_snapshot_fails_is_reported_and_delays_the_rest_of_its_batch_by_one_round(
    monkeypatch, caplog
):
    classes = [uuid.uuid4() for _ in range(3 * CLASSES_A_STEP)]
    poisoned, taken = {classes[CLASSES_A_STEP + 1]}, []

    def take_due(some, **_):
        if poisoned & set(some):
            raise OverflowError
        taken.append(some)
        return len(some)

    def run_round(minutes):
        """Return the batches that were taken, and whether the duty then counts as failing."""
        taken.clear()
        for _ in classes:
            duties.step(held=[3], classroom_ids=classes, now=now + dt.timedelta(minutes=minutes))
        return taken, REGISTRY.get_sample_value("gaia_detection_duty_failing", {"duty": "snapshots"})

    monkeypatch.setattr("usability.snapshots.take_due", take_due)
    now = timezone.now()
    duties = Duties(now)
    first, second, third = map(list, itertools.batched(classes, CLASSES_A_STEP, strict=True))

    assert run_round(0) == ([first, third], 1)
    assert [one.exc_info[0] for one in caplog.records if one.msg == "duty_failed"] == [OverflowError]
    assert run_round(1) == ([first, *([one] for one in second if one not in poisoned), third], 1)
    poisoned.clear()
    assert run_round(2)[1] == 0
    assert run_round(3) == ([first, second, third], 0)


def test_hourly_rollup_reports_a_duty_failure_only_at_its_shortest_step(room, monkeypatch):
    """The error must reach the gauge, or the `GaiaDutyFails` alert could not fire for this duty."""
    if hours.is_aggregate():
        pytest.skip("TimescaleDB keeps the hours here, by itself")
    now = timezone.now()
    MetricHoursMark.objects.create(counted_until=now - dt.timedelta(hours=1), step_s=2 * hours.SHORTEST_S)
    monkeypatch.setattr("usability.worker.duties.is_clock_trusted", lambda _: True)
    monkeypatch.setattr(hours, "_ADD_RECEIVED", "SELECT 1 / 0, %s, %s, %s, %s")
    duties = Duties(now)

    all_turns(duties, room, now, held=[0])
    with pytest.raises(DatabaseError):
        all_turns(duties, room, now + dt.timedelta(minutes=1), held=[0])

    assert REGISTRY.get_sample_value("gaia_detection_duty_failing", {"duty": "hours"}) == 1


def test_shadow_duty_fails_while_work_is_left_from_a_failed_process(room, alice, monkeypatch):
    now = timezone.now()
    profile = save_version(who=alice, classroom=None, state="shadow", changes={})
    DetectorProfile.objects.filter(pk=profile.pk).update(state_at=now - dt.timedelta(hours=1))
    monkeypatch.setattr("sys.executable", shutil.which("false"))
    duties, minutes = Duties(now), itertools.count()

    def is_failing() -> bool:
        later = now + dt.timedelta(minutes=next(minutes))
        all_turns(duties, room, later, held=[0])
        return REGISTRY.get_sample_value("gaia_detection_duty_failing", {"duty": "shadows"}) == 1

    eventually(is_failing)
    assert is_failing()

    profile.delete()
    assert not is_failing()


def test_backtest_process_that_hangs_is_killed_and_counts_as_failed(tmp_path, monkeypatch):
    hanging = tmp_path / "python"
    hanging.write_text("#!/bin/sh\ntrap '' TERM\nexec sleep 600\n")
    hanging.chmod(0o700)
    monkeypatch.setattr("sys.executable", str(hanging))
    process = BackTestProcess()
    process.start()
    try:
        assert (process.is_free(), process.has_failed) == (False, False)

        monkeypatch.setattr("usability.backtest.process.LONGEST_S", 0.0)

        eventually(lambda: not process.is_free() and process.has_failed)
    finally:
        process.stop()


def test_global_duties_are_skipped_without_the_first_partition(room, alice, raised):
    now = timezone.now()
    services.record_intervention(raised().pk, who=alice, kind="explained", now=now - dt.timedelta(minutes=20))

    all_turns(Duties(now), room, now, held=[3])

    assert Intervention.objects.get().effect is None


def test_duties_still_run_after_the_clock_is_set_back(room):
    now = timezone.now()
    duties = Duties(now)
    all_turns(duties, room, now, held=[0])
    IngestBatch.objects.create(
        scope="s", batch_id="old", fingerprint=b"", received_at=now - dt.timedelta(hours=50)
    )

    all_turns(duties, room, now - dt.timedelta(hours=1), held=[0])

    assert not IngestBatch.objects.exists()


def test_clock_a_year_ahead_for_some_hours_deletes_nothing(room):
    now = timezone.now()
    Lesson(room, now).answers("p1", "+").store()
    HelpRequest.objects.create(student_id="p1", app_name=APP, requested_at=now)
    IngestBatch.objects.create(scope="s", batch_id="new", fingerprint=b"", received_at=now)
    Enrollment.objects.update(ended_on=now.date())
    duties = Duties(now)
    all_turns(duties, room, now, held=[0])

    for later in (0, 5):
        all_turns(duties, room, now + dt.timedelta(days=400, hours=later), held=[0])

    assert (UsabilityMetric.objects.count(), HelpRequest.objects.count()) == (1, 1)
    assert Student.objects.count() == 6
    assert IngestBatch.objects.exists()


def test_clock_a_year_behind_does_not_rewind_the_hourly_rollup(room):
    now = timezone.now()
    duties = Duties(now)
    all_turns(duties, room, now, held=[0])
    counted = list(MetricHoursMark.objects.values_list("counted_until"))

    all_turns(duties, room, now - dt.timedelta(days=365), held=[0])

    assert list(MetricHoursMark.objects.values_list("counted_until")) == counted


def test_hourly_rollup_counts_new_metrics_after_the_clock_is_set_back_by_days(room):
    if hours.is_aggregate():
        pytest.skip("TimescaleDB counts by itself")
    now = timezone.now()
    duties = Duties(now)
    all_turns(duties, room, now + dt.timedelta(days=3), held=[0])
    MetricHoursMark.objects.update(counted_until=now + dt.timedelta(days=3), step_s=2 * 86_400)

    all_turns(duties, room, now, held=[0])
    Lesson(room, now).answers("p1", "+").store()
    all_turns(duties, room, now + dt.timedelta(hours=25), held=[0])

    assert [line.n for line in MetricHour.objects.all()] == [1]


def test_retention_resumes_on_the_second_day_after_a_year_without_a_worker(room):
    now = timezone.now()
    HelpRequest.objects.create(student_id="p1", app_name=APP, requested_at=now)

    for days in (0, 400, 401):
        forget_old_rows(now + dt.timedelta(days=days))

    assert not HelpRequest.objects.exists()


@pytest.mark.parametrize(("overdue_days", "is_failure"), [(2, False), (8, True)])
def test_long_metrics_reader_does_not_block_upkeep_beyond_the_lease(committed, overdue_days, is_failure):
    """A waiting partition drop blocks all later queries, ingest included, and the worker would lose its lease."""
    if not partitions.is_native():
        pytest.skip("a hypertable drops its days by itself")
    now = timezone.now()
    kept = partitions.oldest_kept(now.date())
    partitions.create_days([kept - dt.timedelta(days=n + 1) for n in range(overdue_days)])
    with psycopg.connect(_conninfo()) as reader:
        reader.execute("SELECT count(*) FROM usability_metrics")
        began_s = time.monotonic()
        with pytest.raises(DatabaseError, match="lock timeout") if is_failure else nullcontext():
            upkeep(now)
        took_s = time.monotonic() - began_s

    assert took_s < ownership.LEASE.total_seconds()
    assert len(partitions.drop_expired(now.date())) == overdue_days


def test_expired_batch_ids_are_deleted_in_successive_batches(db, monkeypatch):
    now = timezone.now()
    for batch_id, age in (("old", 49), ("older", 50), ("oldest", 51), ("new", 1)):
        IngestBatch.objects.create(
            scope="s", batch_id=batch_id, fingerprint=b"", received_at=now - dt.timedelta(hours=age)
        )
    monkeypatch.setattr("usability.worker.duties.BATCH_IDS_A_CALL", 1)
    duties = Duties(now)

    for seconds in (0, 10, 20):
        for _ in range(10):
            duties.step(held=[0], classroom_ids=[], now=now + dt.timedelta(seconds=seconds))

    assert [batch.batch_id for batch in IngestBatch.objects.all()] == ["new"]


@pytest.fixture
def undroppable_day(db) -> None:
    """Make three days of metrics expire, with a view that depends on the first."""
    moments = [timezone.now() - dt.timedelta(days=n) for n in (100, 101, 102)]
    partitions.create_days([moment.date() for moment in moments])
    for moment in moments:
        UsabilityMetric.objects.create(
            student_id="p1", app_name=APP, metric_type="click", metric_value=1, timestamp=moment
        )
    with connection.cursor() as cursor:
        cursor.execute("SELECT tableoid::regclass::text FROM usability_metrics ORDER BY timestamp LIMIT 1")
        cursor.execute(f"CREATE VIEW report AS TABLE {cursor.fetchone()[0]}")


@pytest.fixture
def review_table(committed) -> Iterator[None]:
    """Add an analyst's table, whose foreign key refers to help requests."""
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE TABLE review (request uuid CONSTRAINT reviewed REFERENCES usability_helprequest)"
        )
    yield
    with connection.cursor() as cursor:
        cursor.execute("DROP TABLE review")


def test_row_that_cannot_be_deleted_is_reported_by_its_constraint_and_keeps_no_other_kind(
    room, review_table, caplog
):
    now = timezone.now()
    long_ago = now - dt.timedelta(days=800)
    kept = HelpRequest.objects.create(student_id="p1", app_name=APP, requested_at=long_ago)
    StudentAccess.objects.create(student_id="p1", action="export", at=long_ago)
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO review VALUES (%s)", [kept.pk])

    with pytest.raises(DatabaseError):
        all_turns(Duties(now), room, now, held=[0])

    assert not StudentAccess.objects.exists()
    (reason,) = [one.reason for one in caplog.records if one.msg == "duty_failed"]
    assert '"reviewed"' in reason
    assert str(kept.pk) not in reason


def test_old_rows_are_deleted_at_full_pace_while_one_kind_fails(room, monkeypatch):
    monkeypatch.setattr("usability.worker.duties.OLD_ROWS_A_CALL", 1)
    monkeypatch.setattr("usability.xapi.store.delete_older_than", Mock(side_effect=IntegrityError))
    now = timezone.now()
    for _ in range(2):
        StudentAccess.objects.create(student_id="p1", action="export", at=now - dt.timedelta(days=800))
    duties = Duties(now)

    for seconds in (0, 3):
        with pytest.raises(IntegrityError):
            all_turns(duties, room, now + dt.timedelta(seconds=seconds), held=[0])

    assert not StudentAccess.objects.exists()


def test_student_who_cannot_be_erased_does_not_keep_expired_metrics(room, monkeypatch):
    monkeypatch.setattr("usability.worker.duties.erase_gone", Mock(side_effect=IntegrityError))
    now = timezone.now()
    partitions.create_days([now.date() - dt.timedelta(days=100)])
    Lesson(room, now - dt.timedelta(days=100)).answers("p1", "+").store()

    with pytest.raises(IntegrityError):
        upkeep(now)

    assert not UsabilityMetric.objects.exists()


def test_hourly_duty_that_comes_back_after_a_lost_connection_fails_again_at_once(undroppable_day, room):
    """Its gauge was cleared meanwhile. If it stayed so for an hour, its alert might never fire."""
    now = timezone.now()
    duties = Duties(now)

    for _ in range(2):
        with pytest.raises(DatabaseError):
            all_turns(duties, room, now, held=[0])
        duties.step(held=[], classroom_ids=[], now=now)


@pytest.fixture
def run_upkeep_only_worker(settings, monkeypatch) -> Callable[[], None]:
    """Return a function that gives each duty of a worker without detection a turn, in this thread."""
    settings.GAIA = replace(settings.GAIA, frustration_detection_enabled=False, metrics_addr=None)
    run_in_threads = AsyncMock()
    monkeypatch.setattr(usability_worker, "_run_in_threads", run_in_threads)
    # After a failed duty, closing the connection would end the test's transaction.
    monkeypatch.setattr(usability_worker.connections, "close_all", Mock())

    def run() -> None:
        call_command("usability_worker")
        (loop,) = run_in_threads.call_args.args
        loop(Mock(is_set=Mock(side_effect=[False] * 10 + [True])))

    return run


def test_day_that_cannot_be_dropped_fails_upkeep_but_keeps_nothing_else(undroppable_day):
    now = timezone.now()
    Student.objects.ensure({"gone": APP})
    Student.objects.update(created_at=now - dt.timedelta(days=800))

    with pytest.raises(DatabaseError, match="other objects depend on it"):
        upkeep(now)

    expired = [day for day in partitions.existing_days() if day < partitions.oldest_kept(now.date())]
    assert expired == [now.date() - dt.timedelta(days=102)]
    assert not Student.objects.exists()


def test_upkeep_only_worker_reports_a_failing_duty_and_does_the_others(
    undroppable_day, run_upkeep_only_worker, caplog
):
    StudentAccess.objects.create(
        student_id="s-1", action="export", at=timezone.now() - dt.timedelta(days=800)
    )

    run_upkeep_only_worker()

    assert REGISTRY.get_sample_value("gaia_detection_duty_failing", {"duty": "upkeep"}) == 1
    assert ["view report" in one.reason for one in caplog.records if one.msg == "duty_failed"] == [True]
    assert not StudentAccess.objects.exists()


def test_upkeep_only_worker_expires_stale_alerts(raised, run_upkeep_only_worker, monkeypatch):
    alert = raised()
    tomorrow = timezone.now() + dt.timedelta(days=1)
    monkeypatch.setattr(timezone, "now", lambda: tomorrow)

    run_upkeep_only_worker()

    alert.refresh_from_db()
    assert alert.state == "expired"


def test_upkeep_only_worker_counts_a_late_metric_into_its_hour(room, run_upkeep_only_worker):
    if hours.is_aggregate():
        pytest.skip("TimescaleDB counts by itself")
    now = timezone.now()
    MetricHoursMark.objects.create(counted_until=now - dt.timedelta(minutes=10), step_s=3_600)
    lesson = Lesson(room, now - dt.timedelta(hours=3))
    lesson.does(0, "p1", "answer", delay_s=175 * 60)
    lesson.store()

    run_upkeep_only_worker()

    assert activity.totals_of(["p1"], since=now - dt.timedelta(hours=6), until=now).attempts == 1


def test_old_rows_are_deleted_in_limited_batches(room, monkeypatch):
    monkeypatch.setattr("usability.worker.duties.OLD_ROWS_A_CALL", 2)
    now = timezone.now()
    for _ in range(5):
        StudentAccess.objects.create(student_id="s-1", action="export", at=now - dt.timedelta(days=800))
    duties = Duties(now)

    left = []
    for seconds in (0, 3, 6):
        all_turns(duties, room, now + dt.timedelta(seconds=seconds), held=[0])
        left.append(StudentAccess.objects.count())

    assert left == [3, 1, 0]


def test_backlog_of_batch_ids_does_not_wait_for_the_usual_interval(room, monkeypatch):
    monkeypatch.setattr("usability.worker.duties.BATCH_IDS_A_CALL", 2)
    now = timezone.now()
    for batch_id in "abcde":
        IngestBatch.objects.create(scope="maths", batch_id=batch_id, received_at=now - dt.timedelta(days=3))
    duties = Duties(now)

    for seconds in range(3):
        all_turns(duties, room, now + dt.timedelta(seconds=seconds), held=[0])

    assert not IngestBatch.objects.exists()


def test_logs_health_counts_and_sessions_are_deleted_after_their_retention(db):
    now = timezone.now()
    admin = get_user_model().objects.create_user("rosa")
    for days in (729, 731):
        at = now - dt.timedelta(days=days)
        StudentAccess.objects.create(student_id="s-1", action="view_timeline", at=at)
        LogEntry.objects.create(user=admin, action_flag=CHANGE, action_time=at)
    for days in (89, 91):
        hour = (now - dt.timedelta(days=days)).replace(minute=0, second=0, microsecond=0)
        AppHealthCount.objects.create(app_name="fractions-lab", hour=hour, measure="accepted", count=1)
        login = AccessLog.objects.create(username="alice")
        AccessLog.objects.filter(pk=login.pk).update(attempt_time=now - dt.timedelta(days=days))
    for minutes in (-1, 1):
        ends = now + dt.timedelta(minutes=minutes)
        Session.objects.create(session_key=f"ends-{minutes}", session_data="", expire_date=ends)

    forget_old_rows(now)

    assert [(now - one.at).days for one in StudentAccess.objects.all()] == [729]
    assert [(now - one.action_time).days for one in LogEntry.objects.all()] == [729]
    assert AppHealthCount.objects.get().hour > now - dt.timedelta(days=90)
    assert AccessLog.objects.get().attempt_time > now - dt.timedelta(days=90)
    assert Session.objects.get().expire_date > now


def test_responses_kept_for_retries_are_deleted_after_a_day_without_any_further_request(db):
    """A kept response may hold a session token, which names a student."""
    now = timezone.now()
    for age_h in (23, 25):
        IdempotencyRecord.objects.create(key=str(age_h), started_at=now - dt.timedelta(hours=age_h))

    forget_old_rows(now)

    assert IdempotencyRecord.objects.get().key == "23"


def test_prepare_command_creates_a_missing_partition_for_today(days):
    if not partitions.is_native():
        pytest.skip("a hypertable makes its days by itself")
    today = timezone.now().date()
    with connection.cursor() as cursor:
        cursor.execute(f"DROP TABLE {partition_name(today)}")

    call_command("prepare")

    assert today in existing_days()


def test_events_snapshots_ratings_and_help_requests_are_deleted_after_a_year(room):
    now = timezone.now()
    shadow = DetectorProfile.objects.create(state="shadow")
    counts = {"raised": 1, "interrupting": 1, "present_raised": 1, "present_interrupting": 1}
    for days in (364, 366):
        at = now - dt.timedelta(days=days)
        ShadowCount.objects.create(profile=shadow, classroom=room, window_start=at, window_end=at, **counts)
        SatisfactionRating.objects.create(
            student_id="p1", app_name=APP, session_id=str(days), rating=2, feedback_text="hard", created_at=at
        )
        HelpRequest.objects.create(student_id="p1", app_name=APP, requested_at=at)
        ClassroomMetricsSnapshot.objects.create(
            classroom=room, app_name=APP, window_start=at - dt.timedelta(minutes=5), window_end=at
        )
        # The worker's state was lost, so no evidence has resolved this event.
        FrustrationEvent.objects.create(
            student_id="p1", app_name=APP, event_type="pause", severity="low", detected_at=at, ended_at=at
        )

    forget_old_rows(now)

    assert SatisfactionRating.objects.get().session_id == "364"
    assert (now - HelpRequest.objects.get().requested_at).days == 364
    assert (now - ClassroomMetricsSnapshot.objects.get().window_end).days == 364
    assert (now - ShadowCount.objects.get().window_end).days == 364
    assert (now - FrustrationEvent.objects.get().ended_at).days == 364


def test_student_is_deleted_a_year_after_leaving_their_last_class(room, raised):
    now = timezone.now()
    Student.objects.update(created_at=now - dt.timedelta(days=800))
    for student_id, days in (("p1", 364), ("p2", 367), ("p3", 367), ("p4", 367)):
        left_on = (now - dt.timedelta(days=days)).date()
        Enrollment.objects.filter(student_id=student_id).update(ended_on=left_on)
    raised("p3")  # A teacher may still need the name behind this alert.
    Enrollment.objects.create(student_id="p4", classroom=room)  # p4 has enrolled again.
    changed = LogEntry.objects.create(
        user=room.teachers.first().user,
        content_type=ContentType.objects.get_for_model(Student),
        object_id=str(Student.objects.get(student_id="p2").pk),
        object_repr="Chiyo Sato",
        action_flag=CHANGE,
    )

    upkeep(now)

    assert sorted(Student.objects.values_list("student_id", flat=True)) == ["p0", "p1", "p3", "p4", "p5"]
    changed.refresh_from_db()
    assert changed.object_repr == "p2"


def test_students_of_an_archived_class_are_deleted_after_a_year(room):
    now = timezone.now()
    Student.objects.update(created_at=now - dt.timedelta(days=800))
    archived = Classroom.objects.filter(pk=room.pk)

    archived.update(is_archived=True, updated_at=now - dt.timedelta(days=364))
    upkeep(now)
    assert Student.objects.count() == 6

    archived.update(updated_at=now - dt.timedelta(days=366))
    upkeep(now)
    assert not Student.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_partitions_are_free_as_soon_as_their_workers_connection_closes(monkeypatch):
    monkeypatch.setattr(ownership, "LEASE", dt.timedelta(hours=1))
    now = timezone.now()
    with ThreadPoolExecutor(1) as other:
        held = other.submit(ownership.renew, "first", (), now=now).result()
        assert ownership.renew("second", (), now=now) == {}
        other.submit(lambda: (connection.connection.close(), connection.close())).result()

    taken = eventually(lambda: ownership.renew("second", (), now=now), what="the take-over")

    assert taken.keys() == held.keys()
    with pytest.raises(ownership.Fenced), ownership.fenced("first", [held[0]]):
        pass


@pytest.mark.django_db(transaction=True)
def test_worker_that_hangs_in_a_transaction_is_replaced_and_cannot_commit(monkeypatch):
    now = timezone.now()
    with ThreadPoolExecutor(1) as other:
        held = other.submit(ownership.renew, "first", (), now=now).result()
        hanging = ownership.fenced("first", held.values())
        with monkeypatch.context() as patch:
            patch.setattr(ownership, "HANGS_AFTER", "2s")
            other.submit(hanging.__enter__).result()
        try:
            eventually(lambda: ownership.renew("second", (), now=now), what="the take-over")
        finally:
            commit = other.submit(hanging.__exit__, None, None, None)
            other.submit(connections.close_all)

    assert isinstance(commit.exception(), DatabaseError)


def test_worker_without_a_recorded_backend_pid_keeps_its_lease(db, monkeypatch):
    monkeypatch.setattr(ownership, "LEASE", dt.timedelta(hours=1))
    ownership.renew("earlier", (), now=timezone.now())
    DetectionWorker.objects.update(backend_pid=None)

    assert ownership.renew("later", (), now=timezone.now()) == {}


def test_worker_that_stops_renewing_is_replaced_within_five_seconds():
    """One second is left for the successor to load its classes."""
    assert ownership.LEASE.total_seconds() + ownership.ASK_EVERY_S <= 4


def test_worker_cannot_renew_partitions_that_another_has_taken_over(db):
    lost = ownership.renew("first", (), now=timezone.now())
    StreamPartition.objects.update(until=timezone.now() - dt.timedelta(minutes=1))
    DetectionWorker.objects.all().delete()
    ownership.renew("second", (), now=timezone.now())

    assert ownership.renew("first", lost.keys(), now=timezone.now()) == {}


def test_released_partition_is_fenced_before_another_worker_takes_it(db):
    held = ownership.renew("first", (), now=timezone.now())

    ownership.release("first")

    with pytest.raises(ownership.Fenced), ownership.fenced("first", [held[0]]):
        pass


def test_lease_dated_far_in_the_future_counts_as_expired(db):
    held = ownership.renew("dead", (), now=timezone.now())
    ahead = timezone.now() + dt.timedelta(hours=2)
    DetectionWorker.objects.update(until=ahead, backend_pid=None)
    StreamPartition.objects.update(until=ahead)

    taken = ownership.renew("alive", (), now=timezone.now())

    assert taken.keys() == held.keys()
    assert DetectionWorker.objects.get().name == "alive"


def test_restarted_worker_retakes_its_own_partitions_with_a_new_epoch(db):
    before, after = (ownership.renew("one", (), now=timezone.now()) for _ in range(2))

    assert [after[number].epoch - held.epoch for number, held in before.items()] == [1] * len(before)


def test_old_epoch_is_fenced_even_under_the_same_worker_name(db):
    before, _ = (ownership.renew("one", (), now=timezone.now()) for _ in range(2))

    with pytest.raises(ownership.Fenced), ownership.fenced("one", [before[0]]):
        pass


@pytest.mark.django_db(transaction=True)
def test_expired_partition_is_not_taken_while_its_owner_is_writing():
    held = ownership.renew("first", (), now=timezone.now())
    StreamPartition.objects.update(until=timezone.now() - dt.timedelta(minutes=1))
    DetectionWorker.objects.all().delete()

    with ThreadPoolExecutor(1) as other, ownership.fenced("first", [held[0]]):
        taken = other.submit(ownership.renew, "second", (), now=timezone.now()).result()
        other.submit(connections.close_all)

    assert taken.keys() == held.keys() - {0}
