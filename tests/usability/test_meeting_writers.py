"""Races between workers, teachers and an erasure that write the same rows at the same time."""

from __future__ import annotations

import datetime as dt
import uuid
from contextlib import contextmanager
from functools import partial

import pytest
from django.contrib.admin.models import CHANGE, LogEntry
from django.db import connection, transaction
from django.utils import timezone
from usability_lessons import APP, Clock, Lesson, run_until, worker_at

from tests.locks import beside, overtaken, until_waited_for
from usability import decisions, services
from usability.backtest import queue
from usability.backtest.spec import make_spec
from usability.detection.classroom import EpisodeClosed, rebuild
from usability.detection.observations import Observation
from usability.errors import NotFound
from usability.models import Enrollment, FrustrationEvent, HelpRequest, Student
from usability.policies import to_ms
from usability.services import pupil_data

pytestmark = pytest.mark.usefixtures("committed")


@contextmanager
def met_by(other, *, after_locking):
    """`other` begins when this connection has first locked rows of that table, has to wait, and ends well."""
    begun = []

    def meeting(execute, sql, *rest):
        result = execute(sql, *rest)
        if not begun and after_locking in sql and "UPDATE" in sql:
            begun.append(beside(other))
            until_waited_for()
        return result

    with connection.execute_wrapper(meeting):
        yield
    begun[0].result(20)


def erase():
    list(services.erase_pupil("p1", who=None))


def test_a_pupil_is_erased_while_a_worker_brings_the_alert_back(room, alice):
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


def test_a_pupil_is_erased_while_a_teacher_taps(raised, alice):
    alert = raised()

    with met_by(erase, after_locking="teacher_dashboard_alerts"):
        services.acknowledge_alert(alert.pk, who=alice)

    assert not pupil_data.is_known("p1")


def test_an_alert_that_is_committed_during_the_last_step_is_erased_too(raised):
    steps = services.erase_pupil("p1", who=None)
    next(kind for kind, _ in steps if kind == "enrollment")

    with transaction.atomic():
        raised()
        connection.check_constraints()  # as the commit begins
        erasing = beside(list, steps)
        until_waited_for()

    erasing.result(20)
    assert not pupil_data.is_known("p1")


def recorded():
    about = {"student_id": "p1", "app_name": APP, "event_type": "accuracy", "severity": "high"}
    return services.record_event(**about, details={}, detected_at=timezone.now())


def test_a_moment_that_is_measured_while_its_event_is_erased_goes_with_it(room):
    event, counts = recorded(), {"before_good": 0, "before_n": 1, "after_good": 1, "after_n": 1}

    with transaction.atomic():
        event.unhelped_moments.create(classroom=room, after_s=0, at=event.detected_at, **counts)
        connection.check_constraints()  # as the commit begins
        erasing = beside(erase)
        until_waited_for()

    erasing.result(20)
    assert not pupil_data.is_known("p1")


def test_the_name_in_the_record_of_an_admin_who_saves_during_an_erasure_goes_too(room, operator):
    steps = services.erase_pupil("p1", who=None)
    next(kind for kind, _ in steps if kind == "enrollment")

    LogEntry.objects.log_actions(operator.pk, [Student.objects.get(student_id="p1")], CHANGE)
    list(steps)

    assert LogEntry.objects.get().object_repr == "p1"


def test_a_back_test_shows_nobody_who_was_erased_while_it_ran(room, lesson):
    lesson.answers("p1", "+---------+", every_s=20).answers("p2", "+---------+", every_s=20).store()
    stretch = {"since": lesson.at(-60), "until": lesson.at(500)}
    test = queue.ask(
        make_spec(classrooms=[str(room.pk)], changes=["error_streak.enabled=false"], **stretch), who=None
    )

    with overtaken(erase, after='AS "was_helped"'):
        queue.run_next(processes=1)

    test.refresh_from_db()
    assert {one["student_id"] for shown in test.result["examples"].values() for one in shown} == {"p2"}


def test_who_is_put_into_a_class_while_the_long_gone_are_erased_stays(room):
    Student.objects.create(student_id="back")

    with transaction.atomic():
        Enrollment.objects.create(classroom=room, student_id="back")
        connection.check_constraints()  # as the commit begins
        erased = beside(pupil_data.erase_gone, since=timezone.now()).result(20)

    assert erased == 0


def test_an_event_that_is_erased_while_it_is_resolved_is_not_found(room, alice):
    event = recorded()

    with overtaken(erase, after='UPDATE "frustration_events"'), pytest.raises(NotFound):
        services.resolve_event(event.pk, who=alice)


def test_an_event_is_recorded_while_the_open_one_of_its_kind_is_resolved(room, alice):
    first = recorded()

    with overtaken(partial(services.resolve_event, first.pk, who=alice), after='INTO "frustration_events"'):
        second = recorded()

    assert FrustrationEvent.objects.open().get() == second != first


@pytest.mark.parametrize(
    "tap", [services.resolve_alert, services.undo, partial(services.record_intervention, kind="hinted")]
)
def test_a_tap_that_waited_for_an_erasure_finds_no_alert(raised, alice, tap):
    alert = raised()

    with transaction.atomic():
        erase()
        tapping = beside(tap, alert.pk, who=alice)
        until_waited_for()

    with pytest.raises(NotFound):
        tapping.result(20)


@pytest.fixture
def other_room(other_room):
    """8C, which p1 and p2 are in as well."""
    Enrollment.objects.bulk_create(Enrollment(classroom=other_room, student_id=one) for one in ("p1", "p2"))
    return other_room


def opened(classroom, student_id, app_name=APP, *, ago_s=0):
    """What detection decides about a request for help."""
    at_ms = to_ms(timezone.now()) - ago_s * 1000
    asked = Observation(
        id=str(uuid.uuid4()),
        student_id=student_id,
        app_name=app_name,
        metric_type="help_request",
        value=1,
        at_ms=at_ms,
        received_ms=at_ms,
    )
    _, (decision,) = rebuild(str(classroom.pk), [asked], now_ms=at_ms)
    return decision


@transaction.atomic
def write(classroom, *decided):
    assert decisions.write({classroom.pk: decided}, now=timezone.now())


def test_two_workers_take_the_place_of_each_others_events(room, other_room):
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


def test_two_workers_open_events_of_the_same_kinds(room, other_room, monkeypatch):
    monkeypatch.setattr("usability.decided_rows.ROWS_A_STATEMENT", 1)
    apps = [f"app-{number}" for number in range(20)]
    other = partial(write, other_room, *(opened(other_room, "p1", app) for app in reversed(apps)))

    with met_by(other, after_locking='INTO "frustration_events"'):
        write(room, *(opened(room, "p1", app, ago_s=60) for app in apps))

    assert room.alerts.count() == other_room.alerts.count() == FrustrationEvent.objects.open().count() == 20


def test_a_tap_about_two_alerts_meets_the_worker_of_the_pupils_other_class(room, other_room, alice):
    apps = (APP, "reading")
    write(room, *(opened(room, "p1", app, ago_s=60) for app in apps))
    other = partial(write, other_room, *(opened(other_room, "p1", app) for app in apps))

    with met_by(other, after_locking="frustration_events"):
        services.step_with_each(room.alerts.order_by("-event_id"), partial(services.resolve_alert, who=alice))

    assert (room.alerts.open().count(), other_room.alerts.open().count()) == (0, 2)
