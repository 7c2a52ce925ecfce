"""Races between workers, teachers and an erasure that write the same rows at the same time."""

import datetime as dt
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import pytest
from django.contrib.admin.models import CHANGE, LogEntry
from django.db import connection, transaction
from django.urls import reverse
from django.utils import timezone
from usability_lessons import APP, Clock, Lesson, opened, run_until, save_class_settings, worker_at

from tests.locks import is_waited_for, overtaken, run_concurrently, until_waited_for
from tests.polling import eventually
from usability import services
from usability.backtest import queue
from usability.backtest.spec import make_spec
from usability.detection.classroom import EpisodeClosed
from usability.errors import NotFound
from usability.ingest import direct
from usability.ingest.decode import Rules, validate_values
from usability.models import (
    Classroom,
    Enrollment,
    FrustrationEvent,
    HelpRequest,
    RoomCheckpoint,
    SatisfactionRating,
    Student,
)
from usability.services import pupil_data
from usability.worker import checkpoints, decisions, duties

pytestmark = pytest.mark.usefixtures("committed")


@contextmanager
def met_by(other, *, after_locking):
    """Start `other` once this connection has locked rows of the table `after_locking`.

    `other` must block on a lock and then succeed.
    """
    begun = []

    def meeting(execute, sql, *rest):
        result = execute(sql, *rest)
        if not begun and after_locking in sql and "UPDATE" in sql:
            begun.append(run_concurrently(other))
            until_waited_for()
        return result

    with connection.execute_wrapper(meeting):
        yield
    begun[0].result(20)


def erase():
    list(services.erase_pupil("p1", who=None))


def test_erasure_succeeds_while_a_worker_reopens_the_students_alert(room, alice):
    lesson = Lesson(room, timezone.now() - dt.timedelta(minutes=15))
    asked = lesson.does(1, "p1", "help_request")
    HelpRequest.objects.create(id=asked.id, student_id="p1", app_name=APP)
    lesson.store()
    clock = Clock(lesson.at(3))
    worker = worker_at(clock)
    worker.step()
    services.resolve_alert(room.alerts.get().pk, who=alice)
    lesson.does(5, "p1", "help_request")
    lesson.store()

    with met_by(erase, after_locking="teacher_dashboard_alerts"):
        run_until(worker, clock, lesson.at(8))
    run_until(worker, clock, lesson.at(600), step_s=60)

    assert not pupil_data.is_known("p1")


def test_erasure_succeeds_while_a_teacher_acknowledges_the_students_alert(raised, alice):
    alert = raised()

    with met_by(erase, after_locking="teacher_dashboard_alerts"):
        services.acknowledge_alert(alert.pk, who=alice)

    assert not pupil_data.is_known("p1")


def test_alert_committed_during_the_last_erasure_step_is_erased_too(raised):
    steps = services.erase_pupil("p1", who=None)
    next(kind for kind, _ in steps if kind == "enrollment")

    with transaction.atomic():
        raised()
        connection.check_constraints()  # As at the start of the commit.
        erasing = run_concurrently(list, steps)
        until_waited_for()

    erasing.result(20)
    assert not pupil_data.is_known("p1")


def recorded():
    about = {"student_id": "p1", "app_name": APP, "event_type": "accuracy", "severity": "high"}
    return services.record_event(**about, details={}, detected_at=timezone.now())


def test_unhelped_moment_committed_during_erasure_is_erased_too(room):
    event, counts = recorded(), {"before_good": 0, "before_n": 1, "after_good": 1, "after_n": 1}

    with transaction.atomic():
        event.unhelped_moments.create(classroom=room, after_s=0, at=event.detected_at, **counts)
        connection.check_constraints()  # As at the start of the commit.
        erasing = run_concurrently(erase)
        until_waited_for()

    erasing.result(20)
    assert not pupil_data.is_known("p1")


def rate(rating=3):
    return services.record_rating(student_id="p1", app_name=APP, session_id="s", rating=rating)


def ask_for_help():
    now = timezone.now()
    asked = {"student_id": "p1", "app_name": APP, "metric_type": "help_request", "metric_value": 1}
    return direct.store(validate_values([asked], received_at=now, rules=Rules()), received_at=now)


@pytest.mark.parametrize(("send", "model"), [(rate, SatisfactionRating), (ask_for_help, HelpRequest)])
def test_what_is_sent_during_the_last_erasure_step_creates_the_student_again(room, send, model):
    steps = services.erase_pupil("p1", who=None)
    next(kind for kind, _ in steps if kind == "enrollment")

    with transaction.atomic():
        list(steps)
        sending = run_concurrently(send)
        until_waited_for()

    sending.result(20)
    assert model.objects.get().student.first_seen_app == APP


def test_erasure_waits_for_a_rating_that_is_being_replaced(room):
    rate(1)
    steps = services.erase_pupil("p1", who=None)
    next(kind for kind, _ in steps if kind == "log_name")
    erasing = []

    def erase_after_the_insert(execute, sql, *rest):
        result = execute(sql, *rest)
        if not erasing and 'INTO "satisfaction_ratings"' in sql:
            erasing.append(run_concurrently(next, (kind for kind, _ in steps if kind == "rating")))
            until_waited_for()
        return result

    with connection.execute_wrapper(erase_after_the_insert):
        assert rate(5).rating == 5

    erasing[0].result(20)
    assert not SatisfactionRating.objects.exists()


def test_rating_is_kept_if_the_one_that_it_replaces_expires_meanwhile(room):
    rate(1)
    SatisfactionRating.objects.update(created_at=timezone.now() - 2 * duties.CONCLUSIONS_KEPT)

    with overtaken(partial(duties.forget_old_rows, timezone.now()), after='INTO "satisfaction_ratings"'):
        stored = rate(5)

    assert SatisfactionRating.objects.get(rating=5) == stored


@pytest.mark.parametrize(("send", "model"), [(rate, SatisfactionRating), (ask_for_help, HelpRequest)])
def test_what_is_sent_while_its_class_is_being_deleted_is_stored_without_a_class(room, send, model):
    with transaction.atomic():
        room.delete()
        sending = run_concurrently(send)
        until_waited_for()

    sending.result(20)
    assert model.objects.get().classroom is None


@pytest.fixture(params=["own page", "list"])
def delete_room(request, admin_client, room):
    """Return a function that confirms the deletion of 7B in the admin."""
    if request.param == "own page":
        url, selection = reverse("admin:usability_classroom_delete", args=[room.pk]), {}
    else:
        url = reverse("admin:usability_classroom_changelist")
        selection = {"action": "delete_selected", "_selected_action": room.pk}
    return partial(admin_client.post, url, {"post": "yes", **selection})


def test_deleting_a_class_is_refused_if_its_first_alert_is_committed_meanwhile(delete_room, raised):
    with transaction.atomic():
        raised()
        deleting = run_concurrently(delete_room)
        until_waited_for()

    assert "Is archived" in deleting.result(20).text


def test_deleting_a_class_does_not_deadlock_with_a_teacher_who_saves_seats(delete_room, room, alice):
    with met_by(delete_room, after_locking="usability_classroom"):
        services.set_seats(room.pk, who=alice, seats={"p1": "D4"})

    assert not Classroom.objects.exists()


def test_settings_saved_while_the_class_is_being_deleted_are_not_found(room, alice):
    with transaction.atomic():
        Classroom.objects.all().delete()
        saving = run_concurrently(save_class_settings, room.pk, alice, burst=1)
        until_waited_for()

    with pytest.raises(NotFound):
        saving.result(20)


def test_help_noted_in_the_portal_just_before_the_erasure_is_not_found(room, alice, client, monkeypatch):
    note_help = services.note_help
    monkeypatch.setattr(
        services, "note_help", lambda *args, **kwargs: (note_help(*args, **kwargs), erase())[0]
    )
    client.force_login(alice)

    answer = client.post(reverse("portal:helped", args=[room.pk, "p1"]), headers={"HX-Request": "true"})

    assert answer.status_code == 404


def test_admin_log_entry_written_during_erasure_is_pseudonymised(room, operator):
    steps = services.erase_pupil("p1", who=None)
    next(kind for kind, _ in steps if kind == "enrollment")

    LogEntry.objects.log_actions(operator.pk, [Student.objects.get(student_id="p1")], CHANGE)
    list(steps)

    assert LogEntry.objects.get().object_repr == "p1"


def test_backtest_examples_omit_a_student_erased_while_it_ran(room, lesson):
    lesson.answers("p1", "+---------+", every_s=20).answers("p2", "+---------+", every_s=20).store()
    stretch = {"since": lesson.at(-60), "until": lesson.at(500)}
    test = queue.ask(
        make_spec(classrooms=[str(room.pk)], changes=["error_streak.enabled=false"], **stretch), who=None
    )

    with overtaken(erase, after='AS "was_helped"'):
        queue.run_next(processes=1)

    test.refresh_from_db()
    assert {one["student_id"] for shown in test.result["examples"].values() for one in shown} == {"p2"}


def test_student_enrolled_during_the_retention_sweep_is_not_deleted(room):
    Student.objects.create(student_id="back")

    with transaction.atomic():
        Enrollment.objects.create(classroom=room, student_id="back")
        connection.check_constraints()  # As at the start of the commit.
        erased = run_concurrently(pupil_data.erase_gone, since=timezone.now()).result(20)

    assert erased == 0


def test_event_erased_while_being_resolved_is_not_found(room, alice):
    event = recorded()

    with overtaken(erase, after='UPDATE "frustration_events"'), pytest.raises(NotFound):
        services.resolve_event(event.pk, who=alice)


def test_recording_an_event_succeeds_while_the_open_one_is_being_resolved(room, alice):
    first = recorded()

    with overtaken(partial(services.resolve_event, first.pk, who=alice), after='INTO "frustration_events"'):
        second = recorded()

    assert FrustrationEvent.objects.open().get() == second != first


@pytest.mark.parametrize(
    "tap", [services.resolve_alert, services.undo, partial(services.record_intervention, kind="hinted")]
)
def test_alert_step_that_waited_for_an_erasure_is_not_found(raised, alice, tap):
    alert = raised()

    with transaction.atomic():
        erase()
        tapping = run_concurrently(tap, alert.pk, who=alice)
        until_waited_for()

    with pytest.raises(NotFound):
        tapping.result(20)


@pytest.fixture
def other_room(other_room):
    """Return 8C with p1 and p2 enrolled in it too."""
    Enrollment.objects.bulk_create(Enrollment(classroom=other_room, student_id=one) for one in ("p1", "p2"))
    return other_room


@transaction.atomic
def write(classroom, *decided):
    assert decisions.write({classroom.pk: decided}, now=timezone.now())


def test_two_workers_superseding_each_others_events_do_not_deadlock(room, other_room):
    here, there = opened(room, "p1", ago_s=60), opened(other_room, "p2", ago_s=60)
    write(room, here)
    write(other_room, there)
    other = partial(write, other_room, EpisodeClosed(there.episode), opened(other_room, "p1"))

    with met_by(other, after_locking="frustration_events"):
        write(room, EpisodeClosed(here.episode), opened(room, "p2"))

    assert dict(FrustrationEvent.objects.open().values_list("student_id", "classroom")) == {
        "p1": other_room.pk,
        "p2": room.pk,
    }


def test_two_workers_opening_the_same_events_in_opposite_order_do_not_deadlock(room, other_room, monkeypatch):
    monkeypatch.setattr("usability.worker.decisions.rows.ROWS_A_STATEMENT", 1)
    apps = [f"app-{number}" for number in range(20)]
    other = partial(write, other_room, *(opened(other_room, "p1", app) for app in reversed(apps)))

    with met_by(other, after_locking='INTO "frustration_events"'):
        write(room, *(opened(room, "p1", app, ago_s=60) for app in apps))

    assert room.alerts.count() == other_room.alerts.count() == FrustrationEvent.objects.open().count() == 20


def test_tap_on_two_alerts_does_not_deadlock_with_the_worker_of_another_class(room, other_room, alice):
    apps = (APP, "reading")
    write(room, *(opened(room, "p1", app, ago_s=60) for app in apps))
    other = partial(write, other_room, *(opened(other_room, "p1", app) for app in apps))

    with met_by(other, after_locking="frustration_events"):
        services.step_with_each(room.alerts.order_by("-event_id"), partial(services.resolve_alert, who=alice))

    assert (room.alerts.open().count(), other_room.alerts.open().count()) == (0, 2)


def forget_next_year():
    with patch.object(duties, "is_clock_trusted", return_value=True):
        duties.forget_old_rows(timezone.now() + duties.CONCLUSIONS_KEPT + dt.timedelta(days=1))


@contextmanager
def met_by_retention(*, after_locking):
    """Start retention once this connection has locked rows of `after_locking`, and let it end or block."""
    begun = []

    def meeting(execute, sql, *rest):
        result = execute(sql, *rest)
        if not begun and f' "{after_locking}" ' in sql and "UPDATE" in sql:
            begun.append(run_concurrently(forget_next_year))
            eventually(lambda: begun[0].done() or is_waited_for(), "retention to end or to wait")
        return result

    with connection.execute_wrapper(meeting):
        yield
    begun[0].result(20)


@pytest.mark.parametrize("step", [services.undo, partial(services.helped, category="hinted")])
def test_retention_leaves_an_old_alert_that_a_teacher_is_acting_on(raised, alice, step):
    alert = raised()
    services.resolve_alert(alert.pk, who=alice)

    with met_by_retention(after_locking="teacher_dashboard_alerts"):
        step(alert.pk, who=alice)

    assert alert.steps.exists()


@pytest.mark.parametrize(
    ("act", "first_locked"),
    [
        (lambda alert, step: services.step_with_each([alert], step), "frustration_events"),
        (lambda alert, step: step(alert.pk), "teacher_dashboard_alerts"),
    ],
    ids=["a tap", "a single step"],
)
def test_retention_of_an_event_does_not_deadlock_with_a_step_on_its_alert(raised, alice, act, first_locked):
    alert = raised(event=recorded())
    FrustrationEvent.objects.update(ended_at=timezone.now())

    with met_by_retention(after_locking=first_locked):
        act(alert, partial(services.acknowledge_alert, who=alice))
    forget_next_year()

    assert alert.steps.count() == 1
    assert not FrustrationEvent.objects.exists()


def test_retention_of_an_event_does_not_deadlock_with_a_step_that_records_help(raised, alice, client):
    alert = raised(event=recorded())
    FrustrationEvent.objects.update(ended_at=timezone.now())
    client.force_login(alice)

    with met_by_retention(after_locking="teacher_dashboard_alerts"):
        client.post(
            f"/api/v1/usability/alerts/{alert.pk}/acknowledge", {"kind": "talked"}, "application/json"
        )

    assert alert.steps.count() == alert.interventions.count() == 1


def test_retention_of_an_event_does_not_deadlock_with_a_worker_that_writes_to_it(room):
    decision = opened(room, "p1")
    write(room, decision)
    FrustrationEvent.objects.update(ended_at=timezone.now())

    with met_by_retention(after_locking="teacher_dashboard_alerts"):
        write(room, EpisodeClosed(decision.episode))
    assert not room.alerts.open().exists()
    forget_next_year()

    assert not FrustrationEvent.objects.exists()


@pytest.mark.parametrize("step", [1, -1], ids=["in one order", "in the other"])
def test_erasure_does_not_deadlock_with_a_batch_of_checkpoints(room, other_room, step):
    rows = [RoomCheckpoint(classroom=one, clock_ms=0, state=b"") for one in (room, other_room)]
    checkpoints.store(rows)
    first, second = rows[::step]

    with transaction.atomic():
        checkpoints.store([first])  # One statement locks its rows one by one as well.
        erasing = run_concurrently(erase)
        until_waited_for()
        checkpoints.store([second])

    erasing.result(20)
    assert not pupil_data.is_known("p1")
