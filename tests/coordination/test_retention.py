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
    """A task that ended then and was not touched since."""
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


def test_tasks_go_with_all_that_is_theirs_and_their_lesson_still_counts_them():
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


def test_those_that_ended_first_go_first_and_so_many_at_a_time():
    tasks = [ended(minute) for minute in range(5)]

    assert delete_old_tasks(minutes(9), 3) == 3

    assert set(DistributedTask.objects.all()) == set(tasks[3:])


def test_what_a_live_task_depends_on_stays_until_that_is_over():
    needed, waiting = ended(0, status="failed"), rows.task()
    waiting.depends_on.add(needed)

    assert delete_old_tasks(minutes(1), 10) == 0

    DistributedTask.objects.filter(pk=waiting.pk).update(status="failed")
    assert delete_old_tasks(minutes(1), 10) == 1


def test_however_many_of_the_oldest_are_needed_those_after_them_go():
    tasks = [ended(minute) for minute in range(8)]
    rows.task().depends_on.add(*tasks[:5])

    assert delete_old_tasks(minutes(9), 2) == 2

    assert set(DistributedTask.objects.filter(status="completed")) == {*tasks[:5], tasks[7]}


def left(minute: float) -> ClaudeSession:
    """A session that was last heard then."""
    return rows.session(status="offline", last_heartbeat=minutes(minute))


def test_a_session_goes_when_it_left_long_ago_and_the_machine_has_forgotten_it():
    old, known, young = left(0), left(1), left(3)
    live = rows.session(last_heartbeat=minutes(0))
    rows.affinity(old, rows.lesson())

    deleted = delete_old_sessions(minutes(2), 10, lambda names: [n for n in names if n != known.session_name])

    assert deleted == 1
    assert set(ClaudeSession.objects.all()) == {known, young, live}
    assert not SessionAffinity.objects.exists()


def test_a_session_stays_as_long_as_a_task_tells_who_worked_on_it_or_shall():
    worker, wanted = left(0), left(0)
    rows.attempt(rows.task(status="completed"), session=worker, outcome="completed")
    rows.task(target_session=wanted)

    assert delete_old_sessions(minutes(1), 10, lambda names: names) == 0

    DistributedTask.objects.all().delete()
    assert delete_old_sessions(minutes(1), 10, lambda names: names) == 2


def test_who_reads_on_from_a_cursor_that_is_too_old_is_told_first():
    for raft_index in (3, 5, 8):
        happened(raft_index, minute=raft_index)

    assert delete_old_events(minutes(6), 10) == 2
    assert indexes_after(0) == indexes_after(3) == [(5, "events_forgotten"), (8, "task_enqueued")]
    assert indexes_after(5) == [(8, "task_enqueued")]
    assert CoordinationEvent.objects.first().data == {"through_index": 5}

    assert delete_old_events(minutes(6), 10) == 0
    assert delete_old_events(minutes(9), 10) == 1
    assert indexes_after(0) == [(8, "events_forgotten")]


def test_events_of_when_a_clock_was_ahead_go_with_the_correction_that_followed_them():
    for raft_index, minute in ((1, 1), (2, 10**7), (3, 3), (4, 10**7)):
        happened(raft_index, minute=minute)
    CoordinationEvent.objects.filter(raft_index=3).update(kind="stamp_corrected")

    assert delete_old_events(minutes(2), 10) == 1
    assert delete_old_events(minutes(4), 10) == 2
    assert indexes_after(3) == [(4, "task_enqueued")]


def test_a_correction_by_a_clock_that_was_behind_makes_nothing_before_it_old():
    for raft_index, minute in ((1, 10), (2, -(10**6))):
        happened(raft_index, minute=minute)
    CoordinationEvent.objects.filter(raft_index=2).update(kind="stamp_corrected")

    assert delete_old_events(minutes(5), 10) == 0


def test_the_history_goes_from_its_beginning_and_so_much_at_a_time():
    for raft_index in range(1, 6):
        happened(raft_index, minute=0)

    assert delete_old_events(minutes(1), 3) == 3

    assert indexes_after(3) == [(4, "task_enqueued"), (5, "task_enqueued")]
