"""A worker pays its fixed costs as seldom as it can without delaying a decision."""

from __future__ import annotations

import datetime as dt

import pytest
from django.utils import timezone
from usability_lessons import Clock, Lesson, publish_rows, worker_at

from usability.models import TeacherDashboardAlert
from usability.worker.loop import STEP_EVERY_S

pytestmark = pytest.mark.usefixtures("days")


@pytest.fixture
def lesson(room) -> Lesson:
    return Lesson(room, (timezone.now() - dt.timedelta(minutes=5)).replace(microsecond=0))


@pytest.fixture
def clock(lesson) -> Clock:
    return Clock(lesson.begin)


@pytest.fixture
def busy_worker(own_redis, lesson, clock):
    """Provide a worker that has just read and folded a row from the stream, one second into the lesson."""
    worker = worker_at(clock, redis_url=own_redis.url)
    worker.step()
    publish_rows(own_redis.client, [lesson.does(0.9, "p1", "keypress")], 1)
    clock.now = lesson.at(1)
    assert worker.step()
    return worker


def test_busy_worker_does_not_read_the_stream_between_two_folds(own_redis, lesson, clock, busy_worker):
    own_redis.client.config_resetstat()
    clock.now = lesson.at(1 + STEP_EVERY_S / 2)

    assert not busy_worker.step()
    assert "cmdstat_xread" not in own_redis.client.info("commandstats")


def test_help_request_between_two_folds_is_decided_by_the_second(own_redis, lesson, clock, busy_worker):
    publish_rows(own_redis.client, [lesson.does(1, "p2", "help_request")], 2)

    for steps in (0.5, 1.1):
        clock.now = lesson.at(1 + steps * STEP_EVERY_S)
        busy_worker.step()

    assert TeacherDashboardAlert.objects.get().student_id == "p2"
