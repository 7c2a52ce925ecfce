"""Explanations agree with what the worker stored, also when metrics arrived late or the worker was behind."""

import datetime as dt
import html
import re

import pytest
from django.urls import reverse
from django.utils import timezone
from usability_lessons import Clock, Lesson, arriving, run_until, worker_at

from usability import selectors, services
from usability.models import Classroom, FrustrationEvent, TeacherDashboardAlert, UsabilityMetric
from usability.services.profiles import save_version

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("days")]


@pytest.fixture
def lesson(room) -> Lesson:
    """Return a lesson that began a quarter of an hour ago, at a whole second."""
    return Lesson(room, (timezone.now() - dt.timedelta(minutes=15)).replace(microsecond=0))


def answers(lesson: Lesson, marks: str, *, begin_s: float = 5, arrive_s: float = 0) -> None:
    """Add an answer by p1 every eight seconds. Those before `arrive_s` arrive only then."""
    for number, mark in enumerate(marks):
        at_s = begin_s + 8 * number
        lesson.does(at_s, "p1", "answer", float(mark == "+"), delay_s=max(0.05, arrive_s - at_s), item="8")


def work(lesson: Lesson, until_s: float, *, from_s: float = 0, dismiss_s: float | None = None, who=None):
    clock, store = Clock(lesson.at(from_s)), arriving(lesson.rows)
    worker = worker_at(clock)
    if dismiss_s is not None:
        run_until(worker, clock, lesson.at(dismiss_s), before_step=store)
        services.dismiss_alert(TeacherDashboardAlert.objects.get().pk, who=who, now=clock.now)
    run_until(worker, clock, lesson.at(until_s), before_step=store)


def explained(lesson: Lesson, seconds: float, who):
    (found,) = selectors.student_why("p1", who=who, at=lesson.at(seconds)).classes
    return found


def signals(lesson: Lesson, seconds: float, who, family: str = "accuracy"):
    found = explained(lesson, seconds, who).explanations
    return [one for one in found if one.family == family and one.status != "below"]


def outage(lesson: Lesson) -> None:
    """Add a pupil who types all the time, but whose keystrokes from second 10 to 200 arrive only then."""
    for at_s in range(5, 260, 5):
        lesson.does(at_s, "p1", "keypress", 5, delay_s=200.05 - at_s if 10 <= at_s < 200 else 0.05, item="8")


def admin_page(client, family: str) -> str:
    event = FrustrationEvent.objects.get(event_type=family)
    return client.get(reverse("admin:usability_frustrationevent_change", args=[event.pk])).text


def linked_explanation(client, family: str) -> str:
    link = re.search(r'href="([^"]+)">Explain this signal', admin_page(client, family))[1]
    return client.get(html.unescape(link)).text.partition('id="why"')[2]


# ---------------------------------------------------------------- alerts that were stored late


@pytest.mark.parametrize(("arrive_s", "from_s"), [(200, 0), (0, 200)], ids=["late metrics", "late worker"])
def test_signal_that_was_stored_later_is_explained_as_delayed_while_it_lasted(
    lesson, alice, arrive_s, from_s
):
    answers(lesson, "-----++++++++", arrive_s=arrive_s)
    work(lesson, 220, from_s=from_s)
    alert = TeacherDashboardAlert.objects.get(alert_type="accuracy")

    (one,) = signals(lesson, 40, alice)

    assert (one.status, one.since, one.recorded.raised_at) == ("delayed", lesson.at(5), alert.created_at)
    assert not one.recorded.interrupted
    assert signals(lesson, 15, alice) == signals(lesson, 180, alice) == []


def test_delayed_signal_is_not_explained_by_a_pause_that_held_it_back_later(lesson, alice):
    Classroom.objects.update(paused_until=lesson.at(600))
    answers(lesson, "-----", arrive_s=200)
    work(lesson, 220)

    found = [signals(lesson, seconds, alice)[0] for seconds in (40, 220)]

    assert [(one.status, one.held_back) for one in found] == [("delayed", ""), ("listed", "paused")]


def test_delayed_signal_is_explained_beside_an_alert_of_its_family_that_was_still_shown(lesson, alice):
    save_version(
        who=alice, classroom=lesson.classroom, changes={"parameters": {"episodes": {"cooldown_s": 30}}}
    )
    answers(lesson, "-----")
    answers(lesson, "+" * 10 + "-" * 8, begin_s=45, arrive_s=200)
    work(lesson, 220)

    assert [one.status for one in signals(lesson, 180, alice)] == ["interrupted", "delayed"]


# ---------------------------------------------------------------- alerts that were closed late


@pytest.mark.parametrize(("dismiss_s", "closed_as"), [(None, ""), (150, "dismissed")])
def test_alert_that_was_taken_back_is_explained_as_stored_until_then(lesson, alice, dismiss_s, closed_as):
    outage(lesson)
    work(lesson, 260, dismiss_s=dismiss_s, who=alice)
    alert = TeacherDashboardAlert.objects.get()
    assert alert.details["closed_by"] == "late"

    (one,) = signals(lesson, 190, alice, "pause")

    assert one.recorded is not None
    assert (one.recorded.alert_id, one.recorded.closed_as) == (alert.pk, closed_as)
    assert signals(lesson, 220, alice, "pause") == []


# ---------------------------------------------------------------- metrics that were on their way


def test_metrics_that_arrived_after_the_moment_are_reported_as_not_known(lesson, alice):
    outage(lesson)
    UsabilityMetric.objects.bulk_create(lesson.rows)

    is_told = ["late_rows" in explained(lesson, at_s, alice).not_known for at_s in (12, 100, 210)]

    assert is_told == [False, True, False]


@pytest.mark.parametrize(
    ("behind_s", "late", "is_told"),
    [(590, False, False), (610, False, True), (8 * 3600, False, True), (1, True, True)],
    ids=["just in time", "too old", "local time sent as UTC", "marked late"],
)
def test_metrics_that_arrived_too_late_to_count_are_reported(lesson, alice, behind_s, late, is_told):
    lesson.does(50 - behind_s, "p1", "help_request", delay_s=behind_s, late=late)
    UsabilityMetric.objects.bulk_create(lesson.rows)

    told = ["ignored_rows" in explained(lesson, at_s, alice).not_known for at_s in (40, 60)]

    assert told == [False, is_told]


@pytest.mark.parametrize(
    ("student_id", "metric_type", "delay_s", "told"),
    [
        ("p1", "answer", 20, {"unordered_rows"}),
        ("p1", "answer", 5, set()),
        ("p1", "answer", 700, {"ignored_rows"}),
        ("p1", "keypress", 20, set()),
        ("p2", "answer", 20, set()),
    ],
    ids=["overtaken", "in order", "too old", "a count", "a classmate"],
)
def test_outcomes_that_were_overtaken_are_reported(lesson, alice, student_id, metric_type, delay_s, told):
    lesson.does(40, student_id, "answer", 1)
    lesson.does(50 - delay_s, student_id, metric_type, delay_s=delay_s)
    UsabilityMetric.objects.bulk_create(lesson.rows)

    assert set(explained(lesson, 60, alice).not_known) == {"pauses", *told}


def test_metrics_are_too_late_by_the_profile_of_their_own_app(lesson, alice, room):
    save_version(who=alice, classroom=room, app_name="patient", changes={"parameters": {"late_s": 3600}})
    lesson.does(-650, "p1", "answer", 0, delay_s=700)
    UsabilityMetric.objects.bulk_create(lesson.rows)

    assert "ignored_rows" in explained(lesson, 60, alice).not_known


def test_nothing_is_told_of_metrics_that_went_to_another_class(lesson, alice, other_room):
    lesson.does(-650, "p1", "answer", 0, delay_s=700).classroom = other_room
    UsabilityMetric.objects.bulk_create(lesson.rows)

    assert explained(lesson, 60, alice).not_known == ("pauses",)


def test_overtaken_outcomes_of_another_app_than_the_requested_one_are_not_reported(lesson, alice):
    lesson.does(40, "p1", "answer", 1)
    lesson.does(30, "p1", "answer", 1, delay_s=20)
    UsabilityMetric.objects.bulk_create(lesson.rows)

    (found,) = selectors.student_why("p1", who=alice, at=lesson.at(60), app_name="another").classes

    assert found.not_known == ("pauses",)


# ---------------------------------------------------------------- the admin's link


def test_admin_link_shows_a_signal_that_was_over_when_its_metrics_arrived(lesson, admin_client):
    lesson.does(0, "p1", "keypress", 5, delay_s=200)
    answers(lesson, "-----++++++++", arrive_s=200)
    work(lesson, 220)

    page = linked_explanation(admin_client, "accuracy")

    assert "found this signal only later" in page
    assert "arrived only later" in page
    assert "No data" not in page


def test_admin_link_shows_a_signal_that_was_taken_back(lesson, admin_client):
    outage(lesson)
    work(lesson, 260)

    assert "Stored as an alert at" in linked_explanation(admin_client, "pause")


def test_admin_link_shows_a_help_request_that_was_withdrawn_within_seconds(lesson, admin_client):
    lesson.does(4, "p1", "help_request", 1)
    lesson.does(6, "p1", "help_request", 0)
    work(lesson, 20)

    assert "Stored as an alert at" in linked_explanation(admin_client, "help")
