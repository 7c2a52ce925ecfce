"""What teachers read of lessons that are not the simulator's: other apps, other ids, other sizes of class."""

from __future__ import annotations

import datetime as dt

import pytest
from django.utils import timezone
from usability_lessons import APP, Clock, Lesson, arriving, run_until, worker_at

from usability import selectors

MINUTE = dt.timedelta(minutes=1)


@pytest.fixture
def now(days):
    return timezone.now().replace(microsecond=0)


@pytest.fixture
def lesson(room, now):
    return Lesson(room, now - 10 * MINUTE)


def judge(lesson: Lesson, until_s: float) -> None:
    clock = Clock(lesson.begin)
    run_until(worker_at(clock), clock, lesson.at(until_s), before_step=arriving(lesson.rows))


def test_no_number_of_older_signals_hides_a_raised_hand_or_the_card_of_the_class(room, alice, raised, now):
    for number in range(200):
        raised("p0", alert_type=f"kind-{number}", detected_at=now - MINUTE)
    raised(None, alert_type="class_stuck")
    raised("p1", alert_type="help")

    picture = selectors.live_class(room.pk, who=alice, now=now)

    assert [one.kind for one in picture.signals[:2]] == ["help", "class"]
    assert picture.tally.asked_for_help == 1


def test_the_card_of_the_class_names_its_app(room, alice, lesson, client):
    for number in range(4):
        lesson.answers(f"p{number}", "---", item="1")
    judge(lesson, 60)
    client.force_login(alice)

    assert f"In {APP}" in client.get(f"/classes/{room.pk}/").text


def test_the_stored_card_counts_pupils_who_join_late(room, lesson):
    for number in range(4):
        lesson.answers(f"p{number}", "---", item="1")
    lesson.answers("p4", "+", begin_s=70).answers("p0", "-", begin_s=80, item="1")

    judge(lesson, 90)

    assert room.alerts.get(student=None).details["reason"].startswith("4 of 5 pupils")
