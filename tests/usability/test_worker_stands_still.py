"""A worker that stalls, in a slow query or a paused machine, must not mistake unread metrics for silence."""

import datetime as dt
import itertools
from typing import TYPE_CHECKING, Any

import pytest
from django.db import connection, transaction
from redis.connection import AbstractConnection
from usability_lessons import Clock, Lesson, arriving, publish_rows, run_until, worker_at

from usability.ingest.stream import KEEP_MS
from usability.models import FrustrationEvent
from usability.policies import from_ms
from usability.push import SEND_TIMEOUT_S
from usability.stream_partition import partition_of_classroom
from usability.worker.loop import WATERMARK_EVERY_S, Worker
from usability.worker.ownership import LEASE, RENEW_EVERY_S
from usability.worker.stored_stream import POLL_EVERY_S, REDIS_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.broker import OwnRedis

STILL_AT_S = 110


def work(lesson: Lesson) -> None:
    """Add a lesson in which everyone types regularly.

    p1 is idle until shortly after the worker stalls, and p2 answers wrongly during the stall.
    """
    for seconds in range(5, 170, 10):
        for student_id in ("p0", "p2", "p3", "p4", "p5"):
            lesson.does(seconds, student_id, "keypress", 5)
        if not 10 < seconds < STILL_AT_S:
            lesson.does(seconds, "p1", "keypress", 5)
    lesson.answers("p2", "------", begin_s=STILL_AT_S + 1, every_s=7, item="8")


def told(
    lesson: Lesson,
    broker: OwnRedis | None,
    *,
    still_after: int | None,
    for_s: int = 0,
    is_again: bool = False,
) -> tuple[list[Any], bool]:
    """Run a worker that stalls in one step, after reply number `still_after` from PostgreSQL or Redis.

    Return its events, and whether the step had enough replies for the stall to happen.
    """
    clock, answers = Clock(lesson.begin), itertools.count()
    partition = partition_of_classroom(lesson.classroom.pk)
    store, numbers = arriving(lesson.rows), itertools.count(1)

    def ingest(now: dt.datetime) -> None:
        if store(now - dt.timedelta(milliseconds=KEEP_MS)):
            next(numbers)  # Skip a number, since the stream has already trimmed that entry.
        if (rows := store(now)) and broker:
            publish_rows(broker.client, rows, next(numbers), partition)

    def answered(ask: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        answer = ask(*args, **kwargs)
        if next(answers) == still_after:
            clock.now += dt.timedelta(seconds=for_s)
            ingest(clock.now)
        return answer

    url = broker.url if broker else None
    worker = Worker("w1", redis_url=url, clock=clock, monotonic_s=clock.monotonic_s, block_ms=1)
    if is_again:  # The worker then resets at its first step, and may not reset a second time.
        clock.now = lesson.at(25)
    with transaction.atomic():
        run_until(worker, clock, lesson.at(STILL_AT_S - 10), step_s=25, before_step=ingest)
        clock.now = lesson.at(STILL_AT_S)
        ingest(clock.now)
        read = AbstractConnection.read_response
        with connection.execute_wrapper(answered), pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                AbstractConnection, "read_response", lambda *args, **named: answered(read, *args, **named)
            )
            worker.step()
        has_stood = clock.now > lesson.at(STILL_AT_S)
        run_until(worker, clock, lesson.at(210), step_s=25, before_step=ingest)
        events = list(
            FrustrationEvent.objects.order_by("id").values_list(
                "student_id", "event_type", "detected_at", "ended_at", "revision"
            )
        )
        worker.stop()
        transaction.set_rollback(True)
    return events, has_stood


@pytest.mark.parametrize(
    ("has_redis", "for_s", "is_again"),
    [(True, 25, False), (False, 25, False), (True, 60, False), (True, 60, True)],
)
def test_stall_at_any_point_of_a_step_does_not_change_the_detected_events(
    lesson, own_redis, has_redis, for_s, is_again
):
    broker = own_redis if has_redis else None
    work(lesson)
    expected, _ = told(lesson, broker, still_after=None)
    assert {event[:2] for event in expected} == {("p1", "pause"), ("p2", "accuracy")}

    for answer in itertools.count():
        events, has_stood = told(lesson, broker, still_after=answer, for_s=for_s, is_again=is_again)
        if not has_stood:
            break
        assert events == expected, answer
    assert answer > 10


def test_step_that_waits_for_a_hanging_redis_ends_before_the_lease_does():
    longest_s = RENEW_EVERY_S + REDIS_TIMEOUT_S + SEND_TIMEOUT_S

    assert longest_s < LEASE.total_seconds()


def test_without_redis_the_class_clock_does_not_pass_an_unpolled_row(lesson):
    clock = Clock(lesson.begin)
    worker = worker_at(clock)
    worker.step()
    clock.now = lesson.at(WATERMARK_EVERY_S - 0.2)
    worker.step()
    unread = lesson.does(WATERMARK_EVERY_S - 0.2, "p1", "keypress", delay_s=0.01)
    lesson.store()
    clock.now += dt.timedelta(seconds=POLL_EVERY_S - 0.01)

    worker.step()

    assert lesson.begin < from_ms(worker.rooms[lesson.classroom.pk].state.clock_ms) < unread.received_at
