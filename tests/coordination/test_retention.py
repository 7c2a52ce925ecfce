"""Retention of coordination rows: old ones are deleted on time, unless something still needs them."""

import pytest

from coordination.api.events import events_after
from coordination.models import (
    ClaudeSession,
    CoordinationEvent,
    DistributedTask,
    SessionAffinity,
    TaskAttempt,
    TaskResult,
)
from coordination.projection import delete_old_events, delete_old_sessions, delete_old_tasks
from tests.coordination import rows
from tests.coordination.rows import minutes

pytestmark = pytest.mark.django_db


def ended(minute: float, **values) -> DistributedTask:
    """Create a task that finished, and was last updated, at `minute`."""
    task = rows.task(**{"status": "completed", "completed_at": minutes(minute)} | values)
    DistributedTask.objects.filter(pk=task.pk).update(updated_at=minutes(minute))
    return task


def happened(raft_index: int, minute: float) -> None:
    CoordinationEvent.objects.create(
        raft_index=raft_index, sequence=0, kind="task_enqueued", subject="t", occurred_at=minutes(minute)
    )


def indexes_after(cursor: int) -> list[tuple[int, str]]:
    found, _ = events_after(cursor, 100)
    return [(event.raft_index, event.kind) for event in found]


def test_old_tasks_are_deleted_with_their_attempts_but_stay_in_lesson_counts():
    lesson = rows.lesson(tasks_total=4, tasks_completed=2, tasks_failed=1)
    old, older = ended(1, lesson=lesson), ended(0, lesson=lesson, status="failed")
    old.depends_on.add(older)
    rows.attempt(old, outcome="completed")
    TaskResult.objects.create(task=old, claim_token=1, result={})
    young, live = ended(3, lesson=lesson), rows.task(lesson=lesson)

    assert delete_old_tasks(minutes(2), 10) == 2

    assert set(DistributedTask.objects.all()) == {young, live}
    assert not TaskAttempt.objects.exists()
    assert not TaskResult.objects.exists()
    counted = (lesson.tasks_total, lesson.tasks_completed, lesson.tasks_failed)
    lesson.refresh_from_db()
    assert (lesson.tasks_total, lesson.tasks_completed, lesson.tasks_failed) == counted


def test_old_tasks_are_deleted_oldest_first_up_to_the_limit():
    tasks = [ended(minute) for minute in range(5)]

    assert delete_old_tasks(minutes(9), 3) == 3

    assert set(DistributedTask.objects.all()) == set(tasks[3:])


def test_dependency_of_a_live_task_is_kept_until_that_task_finishes():
    needed, waiting = ended(0, status="failed"), rows.task()
    waiting.depends_on.add(needed)

    assert delete_old_tasks(minutes(1), 10) == 0

    DistributedTask.objects.filter(pk=waiting.pk).update(status="failed")
    assert delete_old_tasks(minutes(1), 10) == 1


def test_retained_dependencies_do_not_block_deleting_newer_tasks():
    tasks = [ended(minute) for minute in range(8)]
    rows.task().depends_on.add(*tasks[:5])

    assert delete_old_tasks(minutes(9), 2) == 2

    assert set(DistributedTask.objects.filter(status="completed")) == {*tasks[:5], tasks[7]}


def left(minute: float) -> ClaudeSession:
    """Create an offline session whose last heartbeat was at `minute`."""
    return rows.session(status="offline", last_heartbeat=minutes(minute))


def test_old_offline_session_is_deleted_once_the_state_machine_forgets_it():
    old, known, young = left(0), left(1), left(3)
    live = rows.session(last_heartbeat=minutes(0))
    rows.affinity(old, rows.lesson())

    deleted = delete_old_sessions(minutes(2), 10, lambda names: [n for n in names if n != known.session_name])

    assert deleted == 1
    assert set(ClaudeSession.objects.all()) == {known, young, live}
    assert not SessionAffinity.objects.exists()


def test_session_is_kept_while_an_attempt_or_a_task_refers_to_it():
    worker, wanted = left(0), left(0)
    rows.attempt(rows.task(status="completed"), session=worker, outcome="completed")
    rows.task(target_session=wanted)

    assert delete_old_sessions(minutes(1), 10, lambda names: names) == 0

    DistributedTask.objects.all().delete()
    assert delete_old_sessions(minutes(1), 10, lambda names: names) == 2


def test_cursor_before_deleted_events_first_gets_events_forgotten():
    for raft_index in (3, 5, 8):
        happened(raft_index, minute=raft_index)

    assert delete_old_events(minutes(6), 10) == 2
    assert indexes_after(0) == indexes_after(3) == [(5, "events_forgotten"), (8, "task_enqueued")]
    assert indexes_after(5) == [(8, "task_enqueued")]
    assert CoordinationEvent.objects.first().data == {"through_index": 5}

    assert delete_old_events(minutes(6), 10) == 0
    assert delete_old_events(minutes(9), 10) == 1
    assert indexes_after(0) == [(8, "events_forgotten")]


def test_future_dated_events_are_deleted_with_the_following_stamp_correction():
    for raft_index, minute in ((1, 1), (2, 10**7), (3, 3), (4, 10**7)):
        happened(raft_index, minute=minute)
    CoordinationEvent.objects.filter(raft_index=3).update(kind="stamp_corrected")

    assert delete_old_events(minutes(2), 10) == 1
    assert delete_old_events(minutes(4), 10) == 2
    assert indexes_after(3) == [(4, "task_enqueued")]


def test_backdated_stamp_correction_does_not_expire_earlier_events():
    for raft_index, minute in ((1, 10), (2, -(10**6))):
        happened(raft_index, minute=minute)
    CoordinationEvent.objects.filter(raft_index=2).update(kind="stamp_corrected")

    assert delete_old_events(minutes(5), 10) == 0


def test_old_events_are_deleted_in_order_up_to_the_limit():
    for raft_index in range(1, 6):
        happened(raft_index, minute=0)

    assert delete_old_events(minutes(1), 3) == 3

    assert indexes_after(3) == [(4, "task_enqueued"), (5, "task_enqueued")]
