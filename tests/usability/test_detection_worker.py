"""The detection worker, stepped manually: from stored metrics to events and alerts, and crash recovery."""

import datetime as dt
import itertools
import math
import uuid
from compression import zstd
from unittest.mock import Mock

import msgspec
import pytest
from django.db import OperationalError, ProgrammingError
from django.db.models import F
from django.utils import timezone
from prometheus_client import REGISTRY
from usability_lessons import (
    APP,
    Clock,
    Lesson,
    arriving,
    publish_rows,
    run_until,
    save_class_settings,
    worker_at,
)

from usability import effects, selectors, services
from usability.ingest import direct
from usability.ingest.decode import Rules, validate_values
from usability.ingest.rows import least_id, rows_with_ids
from usability.ingest.stream import FIELD, key_of
from usability.models import (
    Classroom,
    DetectionWorker,
    DetectorProfile,
    FrustrationEvent,
    HelpRequest,
    RoomCheckpoint,
    School,
    StreamPartition,
    Student,
    TeacherDashboardAlert,
    UsabilityMetric,
)
from usability.policies import to_ms
from usability.selectors.live import is_detection_halted
from usability.stream_partition import PARTITIONS, partition_of_classroom
from usability.worker import ownership
from usability.worker.loop import Worker

pytestmark = pytest.mark.usefixtures("days")


def begin_of_lesson(minutes: float = 15) -> dt.datetime:
    """Return the time `minutes` ago, truncated to a whole second."""
    return (timezone.now() - dt.timedelta(minutes=minutes)).replace(microsecond=0)


def outcome() -> list[tuple]:
    """Return all events and alerts, without the sequence numbers and row timestamps that vary between runs."""
    events = FrustrationEvent.objects.order_by("id").values_list(
        "id", "student_id", "event_type", "severity", "detected_at", "ended_at", "revision"
    )
    alerts = TeacherDashboardAlert.objects.order_by("id").values_list(
        "id", "student_id", "alert_type", "severity", "state", "is_interrupting", "detected_at"
    )
    return [*events, *alerts]


def test_wrong_answers_in_a_row_become_one_event_and_one_alert(room):
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "++------", item="8")
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(120), before_step=arriving(lesson.rows))

    event = FrustrationEvent.objects.get(event_type="accuracy")
    alert = TeacherDashboardAlert.objects.get(event=event)
    assert event.student_id == "p1"
    assert alert.classroom_id == room.pk
    assert alert.seq > 0
    assert "wrong" in alert.details["reason"]
    assert alert.details["opened_at"].endswith("Z")
    assert all(one["since"].endswith("Z") for one in alert.details["findings"])


def test_worker_started_before_migrate_releases_its_classes(room, monkeypatch):
    """If it kept renewing its leases, no other worker could take over and the page would not show the halt."""
    monkeypatch.setattr(
        "usability.worker.loop.room_policies", Mock(side_effect=ProgrammingError("no such column"))
    )

    with pytest.raises(ProgrammingError):
        worker_at(Clock(begin_of_lesson())).step()

    assert is_detection_halted(room.pk)
    assert not DetectionWorker.objects.exists()


@pytest.mark.parametrize(
    ("asked_s", "answered_s", "logged"),
    [(3_600, 3_600, [3_600]), (-60, -60, [-60]), (1, 1, []), (-60, 60, [])],
    ids=["ahead", "behind", "nearly right", "a slow statement"],
)
def test_worker_logs_that_its_clock_differs_from_that_of_postgresql(
    room, monkeypatch, caplog, asked_s, answered_s, logged
):
    monkeypatch.setattr(ownership._clock_warnings, "_forget_at_s", float("-inf"))
    offsets = itertools.cycle(dt.timedelta(seconds=one) for one in (asked_s, answered_s))
    monkeypatch.setattr(ownership, "timezone", Mock(now=lambda: timezone.now() + next(offsets)))

    ownership.renew("first", (), now=timezone.now())

    said = [int(one.ahead_s) for one in caplog.records if one.message == "clock_differs"]
    assert said == pytest.approx(logged, abs=30)  # the time that the statement took is not counted


def test_worker_backs_off_after_a_schema_error(room, monkeypatch):
    """If it rejoined at once, the other workers would keep losing classes before they could checkpoint them."""
    clock = Clock(begin_of_lesson())
    worker = worker_at(clock)
    with monkeypatch.context() as before_migrate:
        before_migrate.setattr("usability.worker.loop.room_policies", Mock(side_effect=ProgrammingError))
        with pytest.raises(ProgrammingError):
            worker.step()

    run_until(worker, clock, clock.now + dt.timedelta(seconds=25))
    assert not DetectionWorker.objects.exists()

    run_until(worker, clock, clock.now + dt.timedelta(seconds=10))
    assert room.pk in worker.rooms


def test_resets_are_counted_for_a_write_that_keeps_failing_but_only_once_for_an_outage(room, monkeypatch):
    clock = Clock(begin_of_lesson())
    worker = worker_at(clock)

    def resets_in_three_steps(failing: str) -> float:
        worker.step()
        before = REGISTRY.get_sample_value("gaia_detection_resets_total")
        with monkeypatch.context() as patch:
            patch.setattr(failing, Mock(side_effect=OperationalError))
            for _ in range(3):
                clock.now += dt.timedelta(seconds=5)
                with pytest.raises(OperationalError):
                    worker.step()
        return REGISTRY.get_sample_value("gaia_detection_resets_total") - before

    assert resets_in_three_steps("usability.worker.ownership.advance_watermarks") == 3
    assert resets_in_three_steps("usability.worker.ownership.renew") == 1


def test_right_answers_raise_no_event(room):
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "+++++++++")
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(120), before_step=arriving(lesson.rows))

    assert not FrustrationEvent.objects.exists()


def test_alert_closes_with_its_episode_even_if_another_class_ended_the_event(room):
    """A student has one open event per type, so an event in the student's new class ends the one in this class."""
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "++------++++", item="8")
    clock = Clock(lesson.begin)
    worker, store = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(80), before_step=store)
    assert TeacherDashboardAlert.objects.open().filter(alert_type="accuracy").exists()

    FrustrationEvent.objects.filter(event_type="accuracy").update(ended_at=lesson.at(80))
    run_until(worker, clock, lesson.at(240), before_step=store)

    assert not TeacherDashboardAlert.objects.open().filter(alert_type="accuracy").exists()


@pytest.mark.parametrize(
    ("works_from_s", "state", "words"),
    [(20, "expired", "Taken back: what the pupil did"), (190, "resolved", "Nothing typed or tapped")],
)
def test_idle_episode_is_retracted_only_if_late_metrics_show_activity_during_it(
    room, works_from_s, state, words
):
    lesson = Lesson(room, begin_of_lesson())
    lesson.does(10, "p1", "answer", 0)
    lesson.does(works_from_s, "p1", "completion", delay_s=200 - works_from_s)
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(220), step_s=20, before_step=arriving(lesson.rows))

    alert = TeacherDashboardAlert.objects.get()
    assert alert.state == state
    assert alert.details["reason"].startswith(words)
    assert alert.event.details["reason"].startswith(words)
    assert (alert.event.severity == "low") == (state == "expired")  # So it is left out of trends.


def classwork(room) -> Lesson:
    """Return a lesson with several overlapping struggles, a help request and a recovery."""
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p0", "++++++++++++", every_s=15, item="1", skill="adding")
    lesson.answers("p1", "+-------+++++++", every_s=9, item="8", skill="halves")
    lesson.answers("p2", "-+--------", every_s=12, item="3", skill="thirds")
    for second in range(5, 200, 5):
        lesson.does(second, "p3", "keypress", 20)
        lesson.does(second + 0.1, "p3", "backspace", 2 if second < 90 else 15)
    lesson.does(70, "p4", "help_request", item="9")
    lesson.answers("p4", "--+++", begin_s=80, every_s=10, item="9")
    lesson.does(20, "p5", "focus")
    lesson.does(60, "p5", "blur")
    return lesson


def undisturbed(lesson: Lesson) -> list[tuple]:
    """Return the outcome of one uninterrupted worker on the lesson, and roll the database back."""
    from django.db import transaction

    clock = Clock(lesson.begin)
    with transaction.atomic():
        run_until(worker_at(clock), clock, lesson.at(240), step_s=2, before_step=arriving(lesson.rows))
        found = outcome()
        transaction.set_rollback(True)
    for row in lesson.rows:
        row._state.adding = True
    return found


@pytest.mark.no_cover
@pytest.mark.parametrize("dies_at_s", [31, 118, 163])
def test_worker_crash_and_takeover_give_the_same_events_and_alerts(room, dies_at_s):
    lesson = classwork(room)
    expected = undisturbed(lesson)
    clock = Clock(lesson.begin)
    store = arriving(lesson.rows)
    first = worker_at(clock, "first")
    run_until(first, clock, lesson.at(dies_at_s), step_s=2, before_step=store)

    # The worker dies without releasing its leases, and metrics go unread for four seconds.
    let_leases_pass()
    clock.now += dt.timedelta(seconds=4)
    store(clock.now)
    second = worker_at(clock, "second")
    run_until(second, clock, lesson.at(240), step_s=2, before_step=store)

    assert len(expected) > 6
    assert outcome() == expected


@pytest.mark.no_cover
@pytest.mark.parametrize("dies_at_s", [74])
def test_takeover_without_checkpoints_gives_the_same_events_and_alerts(room, dies_at_s):
    lesson = classwork(room)
    expected = undisturbed(lesson)
    clock = Clock(lesson.begin)
    store = arriving(lesson.rows)
    run_until(worker_at(clock, "first"), clock, lesson.at(dies_at_s), before_step=store)
    let_leases_pass()
    RoomCheckpoint.objects.all().delete()
    run_until(worker_at(clock, "second"), clock, lesson.at(240), step_s=2, before_step=store)

    assert outcome() == expected


@pytest.mark.no_cover
@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_successor_processes_late_answers_that_arrived_during_the_takeover(room, has_checkpoint):
    lesson = Lesson(room, begin_of_lesson()).answers("p1", "---")
    lesson.does(40, "p1", "answer", 1, delay_s=82)
    expected = undisturbed(lesson)
    clock = Clock(lesson.begin)
    store = arriving(lesson.rows)
    run_until(worker_at(clock, "first"), clock, lesson.at(120), step_s=2, before_step=store)
    let_leases_pass()
    if not has_checkpoint:
        RoomCheckpoint.objects.all().delete()
    clock.now += dt.timedelta(seconds=4)
    run_until(worker_at(clock, "second"), clock, lesson.at(240), step_s=2, before_step=store)

    assert outcome() == expected
    assert TeacherDashboardAlert.objects.get().state == "resolved"


@pytest.mark.parametrize(
    "stored",
    [b"?", zstd.compress(b"?"), zstd.compress(msgspec.msgpack.encode((b"?", b"")))],
    ids=["not compressed", "not a checkpoint", "not a state"],
)
def test_successor_rebuilds_a_class_whose_checkpoint_is_unreadable(room, stored):
    lesson = Lesson(room, begin_of_lesson()).answers("p1", "++------")
    lesson.store()
    clock = Clock(lesson.at(70))
    RoomCheckpoint.objects.create(classroom=room, clock_ms=to_ms(clock.now), state=stored, saved_at=clock.now)

    worker_at(clock).step()

    assert room.alerts.filter(student="p1", alert_type="accuracy").exists()


def test_rebuild_does_not_write_what_it_decides_long_before_the_watermark(room):
    """A rebuilt state can differ from the original there, and would raise alerts that nobody was ever shown."""
    lesson = Lesson(room, begin_of_lesson())
    clock = Clock(lesson.at(300))
    worker_at(clock, "first").step()
    let_leases_pass()
    lesson.answers("p1", "------++++++", every_s=6).store()

    run_until(worker_at(clock, "second"), clock, lesson.at(305))

    assert not FrustrationEvent.objects.filter(event_type="accuracy").exists()


def test_worker_that_regains_a_partition_loads_its_classes_afresh(room):
    """Another worker has served them in between, so the state in memory is out of date."""
    clock = Clock(begin_of_lesson())
    worker = worker_at(clock, "first")
    worker.step()
    outdated = worker.rooms[room.pk]
    let_leases_pass()
    ownership.renew("second", (), now=clock.now)
    ownership.release("second")

    run_until(worker, clock, clock.now + dt.timedelta(seconds=5))

    assert worker.rooms[room.pk] is not outdated


def test_database_error_right_after_a_streamed_help_request_does_not_lose_it(room, own_redis, monkeypatch):
    lesson = Lesson(room, begin_of_lesson())
    clock = Clock(lesson.begin)
    worker = worker_at(clock, redis_url=own_redis.url)
    worker.step()
    asked = lesson.does(9, "p1", "help_request")
    lesson.store()
    publish_rows(own_redis.client, [asked], 1, worker.rooms[room.pk].partition)
    clock.now = lesson.at(10)

    with monkeypatch.context() as patch:
        patch.setattr("usability.worker.stored_stream.ids_received", Mock(side_effect=OperationalError))
        with pytest.raises(OperationalError):
            worker.step()
    run_until(worker, clock, lesson.at(15))

    assert room.alerts.filter(student="p1", alert_type="help").exists()


def test_class_card_opened_by_a_slow_commit_is_not_raised_again_after_a_takeover(room, alice, monkeypatch):
    lesson = Lesson(room, begin_of_lesson())
    for pupil in ("p0", "p1", "p2"):
        lesson.answers(pupil, "-----", every_s=10, item="8")
    lesson.answers("p3", "--", every_s=10, item="8")
    clock, store = Clock(lesson.begin), arriving(lesson.rows)
    first = worker_at(clock, "first")
    # As if it died right after writing the card.
    monkeypatch.setattr(first, "_checkpoint_overdue", lambda: None)
    run_until(first, clock, lesson.at(52), step_s=2, before_step=store)
    lesson.does(50, "p3", "answer", 0, item="8").save(force_insert=True)
    run_until(first, clock, lesson.at(58), step_s=2)
    card = room.alerts.get(alert_type="class_stuck")
    services.dismiss_alert(card.pk, who=alice, now=clock.now)
    let_leases_pass()

    run_until(worker_at(clock, "second"), clock, lesson.at(64), step_s=2)

    cards = room.alerts.filter(alert_type="class_stuck")
    assert list(cards.values_list("pk", "state")) == [(card.pk, "dismissed")]


def test_successor_finds_a_help_request_that_committed_slowly_and_was_never_streamed(room):
    lesson = Lesson(room, begin_of_lesson()).answers("p0", "+")
    clock = Clock(lesson.begin)
    first = worker_at(clock, "first")
    run_until(first, clock, lesson.at(16), step_s=1, before_step=arriving(lesson.rows))
    # It commits after 13 s, just after a sweep. The worker stops before the next one.
    lesson.does(3, "p1", "help_request").save(force_insert=True)
    run_until(first, clock, lesson.at(20), step_s=1)
    first.stop()
    assert not room.alerts.exists()

    run_until(worker_at(clock, "second"), clock, lesson.at(22), step_s=1)

    assert room.alerts.get().alert_type == "help"


def test_help_requests_that_commit_out_of_order_keep_one_card_after_a_takeover(room):
    lesson = Lesson(room, begin_of_lesson())
    lesson.does(5, "p1", "help_request")
    clock = Clock(lesson.begin)
    run_until(worker_at(clock, "first"), clock, lesson.at(6), step_s=2, before_step=arriving(lesson.rows))
    lesson.does(4, "p1", "help_request").save(force_insert=True)
    let_leases_pass()

    run_until(worker_at(clock, "second"), clock, lesson.at(10), step_s=2)

    assert [card.details["reason"] for card in room.alerts.all()] == ["Asked for help 2 times"]


def test_help_card_runs_out_although_its_student_left_the_class_before_a_takeover(room):
    lesson = Lesson(room, begin_of_lesson(20))
    lesson.does(5, "p1", "help_request")
    clock = Clock(lesson.begin)
    run_until(worker_at(clock, "first"), clock, lesson.at(6), step_s=2, before_step=arriving(lesson.rows))
    room.enrollments.filter(student="p1").update(ended_on=lesson.begin.date())
    let_leases_pass()

    run_until(worker_at(clock, "second"), clock, lesson.at(960), step_s=240)

    assert not room.alerts.get().is_open


def test_help_card_runs_out_although_its_student_was_out_of_the_class_during_a_rebuild(room):
    lesson = Lesson(room, begin_of_lesson(20))
    lesson.does(5, "p1", "help_request")
    lesson.does(5, "p2", "keypress")
    clock, place = Clock(lesson.begin), room.enrollments.filter(student="p1")
    run_until(worker_at(clock, "first"), clock, lesson.at(120), step_s=6, before_step=arriving(lesson.rows))
    place.update(ended_on=lesson.begin.date())
    RoomCheckpoint.objects.all().delete()
    let_leases_pass()
    second = worker_at(clock, "second")
    run_until(second, clock, lesson.at(130), step_s=2)
    place.update(ended_on=None)

    run_until(second, clock, lesson.at(960), step_s=240)
    services.expire_alerts(now=timezone.now() + dt.timedelta(minutes=17))

    assert not room.alerts.get(alert_type="help").is_open


def test_help_request_gets_through_although_only_the_previous_worker_ended_the_last_one(room):
    """The wrong answer commits late, so the first worker sees three right in a row and its successor does not."""
    lesson = Lesson(room, begin_of_lesson()).answers("p1", "+++", begin_s=6, every_s=2)
    lesson.does(3, "p1", "help_request")
    lesson.does(25, "p1", "help_request")
    clock, store = Clock(lesson.begin), arriving(lesson.rows)
    run_until(worker_at(clock, "first"), clock, lesson.at(14), step_s=2, before_step=store)
    assert room.alerts.get().state == "resolved"
    lesson.does(9, "p1", "answer", 0).save(force_insert=True)
    let_leases_pass()

    run_until(worker_at(clock, "second"), clock, lesson.at(28), step_s=2, before_step=store)

    assert room.alerts.get().state == "new"


def test_burst_of_help_requests_is_not_raised_again_after_a_takeover(room):
    lesson = Lesson(room, begin_of_lesson())
    for n in range(17):
        lesson.does(5 + n / 3, "p1", "help_request")
    lesson.does(12, "p1", "completion")
    clock, store = Clock(lesson.begin), arriving(lesson.rows)
    first = worker_at(clock, "first")
    run_until(first, clock, lesson.at(16), step_s=2, before_step=store)
    first.stop()
    before = list(room.alerts.values_list("state", "is_interrupting", "details__reason"))
    run_until(worker_at(clock, "second"), clock, lesson.at(24), step_s=2)
    assert list(room.alerts.values_list("state", "is_interrupting", "details__reason")) == before


def let_leases_pass() -> None:
    """Expire the leases of all partitions and workers."""
    long_ago = timezone.now() - dt.timedelta(minutes=1)
    StreamPartition.objects.update(until=long_ago)
    DetectionWorker.objects.update(until=long_ago)


def test_stalled_worker_is_fenced_when_it_resumes_after_a_takeover(room):
    lesson = classwork(room)
    clock = Clock(lesson.begin)
    store = arriving(lesson.rows)
    stopped = worker_at(clock, "stopped")
    run_until(stopped, clock, lesson.at(40), before_step=store)
    let_leases_pass()
    run_until(worker_at(clock, "successor"), clock, lesson.at(120), before_step=store)
    before = outcome()

    # The stalled worker believes that it has just renewed its lease.
    stopped._renewals.last_s = clock.monotonic_s() + 60
    clock.now += dt.timedelta(seconds=1)
    stopped.step()

    assert stopped.held == {}
    assert outcome() == before


def test_fenced_worker_writes_neither_new_decisions_nor_a_checkpoint(room):
    """The successor writes nothing here, because writes are idempotent and a duplicate would go unnoticed."""
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "++------")
    clock, store = Clock(lesson.begin), arriving(lesson.rows)
    stopped = worker_at(clock, "stopped")
    run_until(stopped, clock, lesson.at(15), before_step=store)
    let_leases_pass()
    ownership.renew("successor", (), now=clock.now)
    RoomCheckpoint.objects.all().delete()
    (its_room,) = stopped.rooms.values()

    with pytest.raises(ownership.Fenced):
        stopped._save([its_room])
    stopped._renewals.last_s = clock.monotonic_s() + 3_600
    its_room.checkpoint_due_s = stopped._renewals.last_s
    clock.now = lesson.at(120)
    store(clock.now)
    stopped.step()

    assert stopped.held == {}
    assert (outcome(), RoomCheckpoint.objects.count()) == ([], 0)


def test_worker_gauges_show_held_partitions_and_rooms_and_reset_on_forget(room):
    def told() -> list[float | None]:
        return [REGISTRY.get_sample_value(f"gaia_detection_{what}") for what in ("partitions", "rooms")]

    clock = Clock(begin_of_lesson())
    worker = worker_at(clock)
    worker.step()
    assert told() == [16, 1]

    worker.forget()

    assert told() == [0, 0]


def test_backlog_gauge_is_unknown_until_a_worker_that_forgot_has_measured_again(room):
    """A value left from before a database outage would keep GaiaDetectionBehind firing throughout it."""
    clock = Clock(begin_of_lesson())
    worker = worker_at(clock)
    worker.step()

    worker.forget()
    assert math.isnan(REGISTRY.get_sample_value("gaia_detection_backlog_seconds"))

    run_until(worker, clock, clock.now + dt.timedelta(seconds=3))
    assert REGISTRY.get_sample_value("gaia_detection_backlog_seconds") < 2


def test_worker_survives_a_class_being_deleted_during_its_lesson(room, other_room):
    lesson = Lesson(room, begin_of_lesson())
    lesson.does(10.1, "p1", "help_request", item="9")
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(10))
    lesson.store()
    room.delete()

    run_until(worker, clock, lesson.at(12), step_s=0.5)

    assert set(worker.rooms) == {other_room.pk}


@pytest.mark.parametrize("how", ["moved", "erased, and reported again"])
def test_moved_or_erased_student_raises_no_event_from_the_workers_memory(room, operator, how):
    lesson = Lesson(room, begin_of_lesson())
    for pupil in ("p1", "p2"):
        lesson.answers(pupil, "+-", item="8")
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(60), before_step=arriving(lesson.rows))
    if how == "moved":
        room.enrollments.filter(student="p1").update(ended_on=lesson.begin.date())
    else:
        list(services.erase_pupil("p1", who=operator))
        Student.objects.ensure({"p1": APP})

    run_until(worker, clock, lesson.at(300))

    assert set(FrustrationEvent.objects.values_list("student_id", flat=True)) == {"p2"}


def test_worker_drops_an_archived_class_once_its_lesson_is_over(room, other_room):
    lesson = Lesson(room, begin_of_lesson())
    lesson.does(1, "p1", "keypress", 5)
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(10), before_step=arriving(lesson.rows))
    Classroom.objects.filter(pk=room.pk).update(is_archived=True)

    run_until(worker, clock, lesson.at(20))
    in_the_lesson = set(worker.rooms)
    run_until(worker, clock, lesson.at(3 * 3600), step_s=1800)

    assert (in_the_lesson, set(worker.rooms)) == ({room.pk, other_room.pk}, {other_room.pk})


def test_stopping_worker_checkpoints_only_the_partitions_it_still_owns(room, other_room):
    clock = Clock(begin_of_lesson())
    for classroom, student_id in ((room, "p1"), (other_room, "q0")):
        lesson = Lesson(classroom, clock.now)
        lesson.does(1, student_id, "focus")
        lesson.store()
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(5))
    lost = worker.rooms[room.pk].partition
    ours = {key for key, one in worker.rooms.items() if one.partition != lost}
    StreamPartition.objects.filter(partition=lost).update(owner="successor", epoch=F("epoch") + 1)

    worker.stop()

    assert {one.classroom_id for one in RoomCheckpoint.objects.all()} == ours
    assert [one.partition for one in StreamPartition.objects.exclude(owner="")] == [lost]


def test_ingest_and_detection_work_after_a_month_without_a_worker(room):
    clock = Clock(timezone.now())
    before = worker_at(clock, "before")
    before.step()
    before.stop()
    clock.now += dt.timedelta(days=30)

    def answer_wrong(now: dt.datetime) -> None:
        answer = {"student_id": "p1", "app_name": APP, "metric_type": "answer", "metric_value": 0}
        direct.store(validate_values([answer], received_at=now, rules=Rules()), received_at=now)

    run_until(worker_at(clock), clock, clock.now + dt.timedelta(seconds=60), before_step=answer_wrong)

    assert UsabilityMetric.objects.count() == 12
    assert FrustrationEvent.objects.filter(event_type="accuracy", student_id="p1").exists()


def worked_a_day_ahead(room, begin: dt.datetime) -> tuple:
    """Run a worker on a minute of p1's answers with the clock a day ahead, then set the clock back to `begin`.

    Return the worker and its clock.
    """
    ahead = Lesson(room, begin + dt.timedelta(days=1)).answers("p1", "+++")
    clock, ticks = Clock(ahead.begin), itertools.count()
    worker = Worker("w1", redis_url=None, clock=clock, monotonic_s=lambda: next(ticks) / 4, block_ms=1)
    run_until(worker, clock, ahead.at(60), before_step=arriving(ahead.rows))
    clock.now = begin
    return worker, clock


def test_detection_resumes_after_a_clock_that_was_a_day_ahead_is_corrected(room):
    lesson = Lesson(room, begin_of_lesson()).answers("p1", "------", item="8")
    worker, clock = worked_a_day_ahead(room, lesson.begin)

    run_until(worker, clock, lesson.at(120), before_step=arriving(lesson.rows))

    assert TeacherDashboardAlert.objects.open().filter(student="p1", alert_type="accuracy").exists()
    assert StreamPartition.objects.filter(cursor_received_at__gt=timezone.now()).count() == 0


def test_state_that_starts_afresh_after_a_clock_correction_claims_no_earlier_rows(room):
    lesson = Lesson(room, begin_of_lesson())
    worker, clock = worked_a_day_ahead(room, lesson.begin)
    worker.rooms[room.pk].folded_ids += least_id(lesson.at(86_400 + 59)).bytes
    keypress = lesson.does(1, "p1", "keypress")

    run_until(worker, clock, lesson.at(5), before_step=arriving(lesson.rows))

    assert worker.rooms[room.pk].folded_ids == keypress.id.bytes


def test_detection_works_while_one_web_process_has_a_clock_ten_minutes_ahead(room):
    lesson = Lesson(room, begin_of_lesson())
    clock, leads_s = Clock(lesson.begin), itertools.cycle([0, 600])
    worker = worker_at(clock)
    worker.step()

    def answer_wrong(now: dt.datetime) -> None:
        """Answer through the two web processes in turn. Only the stream delivers rows received in the future."""
        row = Lesson(room, now).does(next(leads_s) - 1, "p1", "answer", 0, item="8")
        row.save()
        worker.rooms[room.pk].waiting += rows_with_ids([row.id], at_oldest=lesson.begin)

    run_until(worker, clock, lesson.at(90), before_step=answer_wrong)

    assert TeacherDashboardAlert.objects.filter(student="p1", alert_type="accuracy").exists()


def test_successor_ignores_a_cursor_left_by_a_clock_that_was_ahead(room):
    lesson = Lesson(room, begin_of_lesson())
    worker, _ = worked_a_day_ahead(room, lesson.begin)
    worker.stop()
    lesson.does(5, "p2", "help_request")
    lesson.store()
    clock = Clock(lesson.at(30))

    run_until(worker_at(clock, "w2"), clock, lesson.at(40))

    assert TeacherDashboardAlert.objects.filter(student="p2", alert_type="help").exists()


def stopped_ahead(room, *, lead_s: int) -> Lesson:
    """Run and stop a worker whose clock is `lead_s` ahead. Return a lesson that begins then, by the right clock."""
    ahead = Lesson(room, begin_of_lesson()).answers("p0", "+")
    clock = Clock(ahead.begin)
    worker = worker_at(clock)
    run_until(worker, clock, ahead.at(10), before_step=arriving(ahead.rows))
    worker.stop()
    return Lesson(room, ahead.at(10 - lead_s))


def asks(
    lesson: Lesson, seconds: float, student_id: str, *, withdraws: bool = False, delay_s: float = 0.05
) -> None:
    """Store a help request as ingest does: as a metric, and as a row of its own."""
    metric = lesson.does(seconds, student_id, "help_request", 0 if withdraws else 1, delay_s=delay_s)
    lesson.store()
    HelpRequest.objects.create(
        id=metric.id,
        student_id=student_id,
        classroom=lesson.classroom,
        app_name=APP,
        requested_at=metric.timestamp,
        done_at=metric.received_at if withdraws else None,
    )


@pytest.mark.parametrize("has_checkpoint", [True, False])
@pytest.mark.parametrize(
    ("lead_s", "is_still_ahead"), [*itertools.product([30, 120, 280], [True, False]), (400, False)]
)
def test_takeover_from_a_clock_that_was_ahead_loses_no_help_request(
    room, lead_s, is_still_ahead, has_checkpoint
):
    lesson = stopped_ahead(room, lead_s=lead_s)
    if not has_checkpoint:
        RoomCheckpoint.objects.all().delete()
    for seconds, student_id in enumerate(["p1", "p2", "p3"], 1):
        asks(lesson, seconds, student_id)
    asks(lesson, 4, "p3", withdraws=True)
    clock = Clock(lesson.at(40 + lead_s * is_still_ahead))

    run_until(worker_at(clock, "w2"), clock, clock.now + dt.timedelta(seconds=15))

    cards = room.alerts.open().filter(alert_type="help")
    assert sorted(cards.values_list("student_id", flat=True)) == ["p1", "p2"]


def test_takeover_finds_a_request_that_the_worker_ahead_had_missed_for_a_while(room):
    lesson = stopped_ahead(room, lead_s=280)
    asks(lesson, -25, "p1")
    clock = Clock(lesson.at(5))

    run_until(worker_at(clock, "w2"), clock, lesson.at(20))

    assert room.alerts.filter(alert_type="help").count() == 1


def test_request_during_a_long_rebuild_after_a_clock_that_was_ahead_gets_its_card(room, monkeypatch):
    monkeypatch.setattr("usability.worker.limits.FEW_ROWS", 5)
    lesson = stopped_ahead(room, lead_s=120)
    RoomCheckpoint.objects.all().delete()
    monkeypatch.setattr("usability.worker.limits.PAGE_ROWS", 5)
    Lesson(room, lesson.at(-3000)).answers("p2", "+" * 12).store()
    clock = Clock(lesson.at(2))
    worker = worker_at(clock, "w2")
    worker.step()
    assert worker.rooms[room.pk].is_behind

    asks(lesson, 2, "p1")
    run_until(worker, clock, lesson.at(30), step_s=2)

    assert room.alerts.filter(student="p1", alert_type="help").count() == 1


def test_takeover_raises_no_card_for_a_missed_request_that_was_withdrawn_since(room):
    lesson = Lesson(room, begin_of_lesson())
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(100))
    asks(lesson, 60, "p1")  # by a clock so far behind that no sweep finds it
    asks(lesson, 101, "p1", withdraws=True)
    run_until(worker, clock, lesson.at(115))
    worker.stop()

    run_until(worker_at(clock, "w2"), clock, lesson.at(130))

    assert not room.alerts.exists()


@pytest.mark.parametrize("is_paging", [False, True])
def test_requests_that_were_not_missed_do_not_make_a_rebuild_rewrite_the_past(
    room, alice, monkeypatch, is_paging
):
    if is_paging:
        monkeypatch.setattr("usability.worker.limits.FEW_ROWS", 5)
    save_class_settings(room.pk, alice, off=frozenset({"error_streak", "low_recent_success"}))
    lesson = Lesson(room, begin_of_lesson()).answers("p1", "++------" + "+" * 10)
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(330), step_s=10, before_step=arriving(lesson.rows))
    worker.stop()
    DetectorProfile.objects.all().delete()
    RoomCheckpoint.objects.all().delete()
    asks(Lesson(room, lesson.begin), -645, "p3", delay_s=700)  # too late for a card
    asks(Lesson(room, clock.now), 1, "p2")

    run_until(worker_at(clock, "w2"), clock, lesson.at(345))

    assert room.alerts.filter(student="p2", alert_type="help").exists()
    assert not room.alerts.filter(alert_type="accuracy").exists()


def test_cursor_slightly_ahead_of_the_database_clock_never_moves_back(room):
    clock = Clock(timezone.now())
    run_until(worker_at(clock), clock, clock.now + dt.timedelta(seconds=1))
    judged = timezone.now() + dt.timedelta(seconds=30)
    ownership.advance_watermarks({0: judged})

    ownership.advance_watermarks({0: judged - dt.timedelta(hours=2)})  # As when a room is rebuilt.

    assert StreamPartition.objects.get(partition=0).cursor_received_at == judged


def test_metrics_that_arrive_very_late_raise_no_event(room):
    lesson = Lesson(room, begin_of_lesson())
    for number in range(8):
        lesson.does(number * 8, "p1", "answer", 0.0, delay_s=700)
    clock = Clock(lesson.at(690))

    run_until(worker_at(clock), clock, lesson.at(830), before_step=arriving(lesson.rows))

    assert not FrustrationEvent.objects.exists()


def test_sweep_finds_a_metric_that_was_committed_late(room):
    lesson = Lesson(room, begin_of_lesson())
    asked = lesson.does(10, "p1", "help_request", item="9")
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(19))

    asked.save(force_insert=True)
    run_until(worker, clock, lesson.at(26))

    assert TeacherDashboardAlert.objects.get().alert_type == "help"


def test_help_request_interrupts_at_once_and_its_state_follows_the_alert(room, alice):
    lesson = Lesson(room, begin_of_lesson())
    asked = lesson.does(10, "p1", "help_request", item="9")
    HelpRequest.objects.create(id=asked.pk, student_id="p1", classroom=room, app_name="fractions-lab")
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(12), before_step=arriving(lesson.rows))
    alert = TeacherDashboardAlert.objects.get()
    states = [HelpRequest.objects.get().state]
    services.acknowledge_alert(alert.pk, who=alice)
    states.append(HelpRequest.objects.get().state)
    services.on_my_way(alert.pk, who=alice)
    states.append(selectors.help_request_state(asked.pk, who=alice)["state"])
    services.helped(alert.pk, who=alice, category="explained")
    states.append(selectors.help_request_state(asked.pk, who=alice)["state"])

    assert alert.is_interrupting
    assert states == ["sent", "seen", "coming", "done"]


@pytest.mark.parametrize("step", [None, services.on_my_way, services.resolve_alert])
def test_expired_help_request_is_unanswered_only_if_no_teacher_responded(room, alice, step):
    lesson = Lesson(room, begin_of_lesson())
    asked = lesson.does(10, "p1", "help_request")
    HelpRequest.objects.create(id=asked.pk, student_id="p1", classroom=room, app_name="fractions-lab")
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(12), before_step=arriving(lesson.rows))
    if step:
        step(TeacherDashboardAlert.objects.get().pk, who=alice)

    clock.now = lesson.at(900)
    run_until(worker, clock, lesson.at(940))

    told = selectors.help_request_state(asked.pk, who=alice)
    assert (told["state"], "unanswered" in told) == ("done", step is None)


def test_second_help_request_after_help_reopens_the_alert(room, alice):
    lesson = Lesson(room, begin_of_lesson())
    asked = [lesson.does(second, "p1", "help_request", item="9") for second in (10, 60)]
    for one in asked:
        HelpRequest.objects.create(id=one.pk, student_id="p1", classroom=room, app_name="fractions-lab")
    clock = Clock(lesson.begin)
    store = arriving(lesson.rows)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(20), before_step=store)
    services.helped(TeacherDashboardAlert.objects.get().pk, who=alice, category="explained")

    run_until(worker, clock, lesson.at(65), before_step=store)

    assert TeacherDashboardAlert.objects.get(alert_type="help").state == "new"
    # The first request was answered and stays so; only the second waits.
    assert [HelpRequest.objects.get(pk=one.pk).state for one in asked] == ["done", "sent"]

    services.helped(TeacherDashboardAlert.objects.get(alert_type="help").pk, who=alice, category="explained")

    assert [HelpRequest.objects.get(pk=one.pk).state for one in asked] == ["done", "done"]


def test_student_who_asks_again_after_help_queues_behind_those_still_waiting(room, alice):
    lesson = Lesson(room, begin_of_lesson())
    for second, student_id in ((10, "p1"), (30, "p2"), (40, "p1")):
        lesson.does(second, student_id, "help_request")
    clock = Clock(lesson.begin)
    worker, store = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(20), step_s=5, before_step=store)
    services.helped(TeacherDashboardAlert.objects.get().pk, who=alice, category="explained")

    run_until(worker, clock, lesson.at(80), step_s=5, before_step=store)

    hands = [one for one in selectors.live_class(room.pk, who=alice).signals if one.kind == "help"]
    assert [(one.pupil.student_id, one.since) for one in hands] == [
        ("p2", lesson.at(30)),
        ("p1", lesson.at(40)),
    ]


def test_dismissed_alert_stays_dismissed_while_its_episode_continues(room, alice):
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "-" * 40, every_s=9, item="8", skill="halves")
    clock = Clock(lesson.begin)
    store = arriving(lesson.rows)
    worker = worker_at(clock)
    run_until(worker, clock, lesson.at(75), before_step=store)
    alerts = list(TeacherDashboardAlert.objects.filter(student_id="p1"))
    for alert in alerts:
        services.dismiss_alert(alert.pk, who=alice)

    run_until(worker, clock, lesson.at(300), step_s=2, before_step=store)

    assert alerts
    again = TeacherDashboardAlert.objects.filter(pk__in=[alert.pk for alert in alerts])
    assert {alert.state for alert in again} <= {"dismissed"}
    assert any(alert.event.revision > 1 for alert in again.select_related("event"))


def test_alert_reopens_five_minutes_after_help_if_the_struggle_continues(room, alice):
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "-" * 36, every_s=20, item="8")
    clock = Clock(lesson.begin)
    worker, store = worker_at(clock), arriving(lesson.rows)
    run_until(worker, clock, lesson.at(360), step_s=10, before_step=store)
    alert = TeacherDashboardAlert.objects.get(alert_type="accuracy", severity="critical")
    services.on_my_way(alert.pk, who=alice, now=lesson.at(340))
    services.helped(alert.pk, who=alice, category="explained", now=lesson.at(360))

    def state_at(second: int) -> str:
        run_until(worker, clock, lesson.at(second), step_s=10, before_step=store)
        return TeacherDashboardAlert.objects.get(pk=alert.pk).state

    assert (state_at(650), state_at(700)) == ("resolved", "new")
    services.helped(alert.pk, who=alice, category="paired", now=lesson.at(700))
    visits = alert.interventions.order_by("at")
    assert [effects.began_at(one) for one in visits] == [lesson.at(340), lesson.at(700)]


def test_catching_up_on_metrics_from_before_the_help_does_not_reopen_the_alert(room, alice):
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "-" * 10, every_s=20, item="8")
    clock = Clock(lesson.begin)
    first, store = worker_at(clock), arriving(lesson.rows)
    run_until(first, clock, lesson.at(140), step_s=10, before_step=store)
    first.stop()
    alert = TeacherDashboardAlert.objects.select_related("event").get(alert_type="accuracy")
    services.helped(alert.pk, who=alice, category="explained", now=lesson.at(200))
    clock.now = lesson.at(510)

    run_until(worker_at(clock, "w2"), clock, lesson.at(530), step_s=10, before_step=store)

    after = TeacherDashboardAlert.objects.get(pk=alert.pk)
    assert after.event.revision > alert.event.revision
    assert (after.state, after.closed_by) == ("resolved", alice)


def test_alert_over_budget_is_listed_without_interrupting(room, alice):
    save_class_settings(room.pk, alice, alerts=0)
    lesson = Lesson(room, begin_of_lesson())
    lesson.answers("p1", "++------", item="8")
    clock = Clock(lesson.begin)

    run_until(worker_at(clock), clock, lesson.at(80), before_step=arriving(lesson.rows))

    alert = TeacherDashboardAlert.objects.filter(student_id="p1").first()
    assert not alert.is_interrupting
    assert alert.details["held_back"] == "budget"


def test_two_workers_share_the_partitions_and_take_over_from_each_other(room):
    clock = Clock(timezone.now())
    one, two = worker_at(clock, "one"), worker_at(clock, "two")
    for _ in range(4):
        clock.now += dt.timedelta(seconds=1.1)
        one.step()
        two.step()
    shared = (len(one.held), len(two.held), set(one.held) & set(two.held))
    two.stop()
    clock.now += dt.timedelta(seconds=1.1)
    one.step()

    assert shared == (PARTITIONS // 2, PARTITIONS // 2, set())
    assert len(one.held) == PARTITIONS


def class_in_partition(school: School, partition: int) -> Classroom:
    """Create a class in this partition, with one student who has the name of the class."""
    ids = (uuid.UUID(int=number) for number in itertools.count())
    pk = next(one for one in ids if partition_of_classroom(one) == partition)
    classroom = Classroom.objects.create(pk=pk, school=school, name=f"in-{partition}")
    classroom.enrollments.create(student=Student.objects.create(student_id=classroom.name, school=school))
    return classroom


def worker_with_two_classes() -> tuple[Worker, Clock, Classroom, Classroom]:
    """Return a worker that has folded a metric of a class in the first partition, and of one in the last."""
    school, clock = School.objects.create(name="Oak Road School"), Clock(begin_of_lesson())
    first, last = classrooms = [class_in_partition(school, number) for number in (0, PARTITIONS - 1)]
    rows = [Lesson(one, clock.now).does(3, one.name, "keypress") for one in classrooms]
    worker = worker_at(clock)
    run_until(worker, clock, clock.now + dt.timedelta(seconds=10), before_step=arriving(rows))
    return worker, clock, first, last


def worker_joined_by_a_newcomer() -> tuple[Worker, Clock, Classroom, Classroom]:
    """Return a worker with two classes: one that it will keep, and one beyond its share."""
    worker, clock, kept, surplus = worker_with_two_classes()
    ownership.renew("newcomer", (), now=clock.now)
    return worker, clock, kept, surplus


def test_worker_checkpoints_the_classes_that_it_hands_over_to_a_newcomer(db):
    """The newcomer then has nothing to replay."""
    worker, clock, kept, surplus = worker_joined_by_a_newcomer()
    last_state = worker.rooms[surplus.pk].state

    run_until(worker, clock, clock.now + dt.timedelta(seconds=2), step_s=2)

    assert list(worker.rooms) == [kept.pk]
    saved = RoomCheckpoint.objects.values_list("classroom", "clock_ms")
    assert list(saved) == [(surplus.pk, last_state.clock_ms)]
    assert len(ownership.renew("newcomer", (), now=clock.now)) == PARTITIONS // 2


def test_class_deleted_just_before_a_handover_does_not_cost_the_worker_its_other_classes(committed):
    worker, clock, kept, surplus = worker_joined_by_a_newcomer()
    kept_room = worker.rooms[kept.pk]
    surplus.enrollments.all().delete()
    surplus.delete()

    run_until(worker, clock, clock.now + dt.timedelta(seconds=2), step_s=2)

    assert list(worker.rooms.values()) == [kept_room]


def test_class_deleted_just_before_its_checkpoint_does_not_cost_the_worker_its_other_classes(committed):
    worker, clock, kept, deleted = worker_with_two_classes()
    kept_room = worker.rooms[kept.pk]
    worker.rooms[deleted.pk].checkpoint_due_s = -math.inf
    deleted.enrollments.all().delete()
    deleted.delete()

    # The checkpoint comes before the next renewal, which would notice the deletion.
    run_until(worker, clock, clock.now + dt.timedelta(seconds=2), step_s=0.5)

    assert list(worker.rooms.values()) == [kept_room]


def test_worker_stops_reading_the_stream_of_a_partition_that_it_has_released(room, own_redis, caplog):
    clock = Clock(timezone.now())
    worker = worker_at(clock, redis_url=own_redis.url)
    worker.step()
    before = set(worker.held)
    ownership.renew("newcomer", (), now=clock.now)
    run_until(worker, clock, clock.now + dt.timedelta(seconds=1.1), step_s=1.1)
    for partition in before:
        own_redis.client.xadd(key_of(partition), {FIELD: b"logged by whoever reads it"})

    run_until(worker, clock, clock.now + dt.timedelta(seconds=0.5), step_s=0.5)

    read = {one.partition for one in caplog.records if one.message == "stream_entry_unreadable"}
    assert read == set(worker.held) < before
