"""Database queries and constraints for lessons, locks and affinities."""

import uuid

import pytest
from django.db import IntegrityError, transaction

from coordination import selectors
from coordination.errors import NotFound
from coordination.models import DistributedLock, Lesson, Project, SessionAffinity
from tests.coordination import rows
from tests.coordination.rows import NOW, minutes
from tests.plans import execute, most_read, use_scratch_table

pytestmark = pytest.mark.django_db


@pytest.mark.operation(17)
def test_lesson_by_id_returns_the_lesson_or_raises():
    wanted = rows.lesson()

    assert Lesson.objects.by_id(wanted.pk) == wanted
    with pytest.raises(Lesson.DoesNotExist):
        Lesson.objects.by_id(uuid.uuid4())


@pytest.mark.operation(18)
def test_lessons_are_listed_by_priority_then_age():
    young, old = rows.lesson(created_at=minutes(1)), rows.lesson(created_at=NOW)
    urgent = rows.lesson(priority=3, created_at=minutes(2))

    assert list(Lesson.objects.listed()) == [urgent, old, young]


@pytest.mark.operation(19)
def test_for_project_returns_only_that_projects_lessons():
    project = Project.objects.create(name="compiler")
    of_it = rows.lesson(project=project)
    rows.lesson()

    assert list(Lesson.objects.for_project(project.pk)) == [of_it]


@pytest.mark.operation(20)
def test_lesson_with_status_filters_and_rejects_an_unknown_status():
    archived = rows.lesson(status="archived")
    rows.lesson()

    assert list(Lesson.objects.with_status("archived")) == [archived]
    with pytest.raises(ValueError, match="done"):
        Lesson.objects.with_status("done")


@pytest.mark.operation(23)
def test_refresh_progress_recounts_tasks_and_updates_the_lesson_status():
    lesson = rows.lesson(tasks_total=9, tasks_completed=1)
    rows.task(lesson=lesson, status="completed", claim_token=1)
    rows.task(lesson=lesson, status="failed", claim_token=2)
    rows.task(lesson=lesson, status="cancelled")
    pending = rows.task(lesson=lesson)

    assert Lesson.objects.refresh_progress(NOW) == 1
    lesson.refresh_from_db()
    assert (lesson.tasks_total, lesson.tasks_completed, lesson.tasks_failed) == (3, 1, 1)
    assert lesson.status == "in_progress"
    assert Lesson.objects.refresh_progress(NOW) == 0

    pending.status = "completed"
    pending.save()
    Lesson.objects.refresh_progress(NOW)
    lesson.refresh_from_db()
    assert lesson.status == "completed"


@pytest.mark.operation(79)
def test_lesson_progress_counts_by_status_and_estimates_from_attempts():
    lesson = rows.lesson(tasks_total=4, tasks_completed=1)
    done = rows.task(lesson=lesson, status="completed")
    rows.attempt(done, outcome="completed", ended_at=minutes(2))
    rows.attempt(done, outcome="completed", claim_token=99, started_at=minutes(480), ended_at=minutes(2))
    rows.claimed_task(rows.session(), lesson=lesson)
    rows.task(lesson=lesson)
    rows.task(lesson=lesson)

    found = Lesson.objects.with_progress().get(pk=lesson.pk)
    progress = selectors.lesson_progress(lesson.pk)

    assert (found.tasks_pending, found.tasks_running, found.tasks_cancelled) == (2, 1, 0)
    assert (progress.percent, progress.eta_s) == (25.0, 3 * 120.0)
    with pytest.raises(NotFound):
        selectors.lesson_progress(uuid.uuid4())


def test_lesson_progress_estimates_from_the_latest_completions(monkeypatch):
    monkeypatch.setattr(selectors, "ETA_TASKS", 2)
    lesson = rows.lesson()
    for ended in (3, 1, 5):
        done = rows.task(lesson=lesson, status="completed", completed_at=minutes(ended))
        rows.attempt(done, outcome="completed", ended_at=minutes(ended))
    rows.task(lesson=lesson)

    assert selectors.lesson_progress(lesson.pk).eta_s == 4 * 60.0


@pytest.mark.parametrize("table", ["coordination_distributedtask", "coordination_taskattempt"])
def test_lesson_progress_does_not_read_the_lessons_whole_history(monkeypatch, table):
    monkeypatch.setattr(selectors, "ETA_TASKS", 10)
    lesson = rows.lesson()
    use_scratch_table("coordination_distributedtask")
    use_scratch_table("coordination_taskattempt")
    execute(
        "WITH tasks AS (INSERT INTO coordination_distributedtask (id, lesson_id, status, completed_at)"
        " SELECT gen_random_uuid(), %s, CASE n WHEN 1 THEN 'pending' ELSE 'completed' END,"
        " now() - n * interval '1 s' FROM generate_series(1, 5000) n RETURNING id)"
        " INSERT INTO coordination_taskattempt (id, task_id, outcome, started_at, ended_at)"
        " SELECT id, id, 'completed', now(), now() FROM tasks",
        lesson.pk,
    )
    execute("ANALYZE coordination_distributedtask, coordination_taskattempt")

    assert most_read(table, lambda: selectors.lesson_progress(lesson.pk)) < 100


@pytest.mark.parametrize(
    ("total", "completed", "percent"), [(0, 0, 0.0), (3, 1, 100 / 3), (2, 2, 100.0), (1, 2, 100.0)]
)
def test_progress_is_capped_and_defined_for_an_empty_lesson(total, completed, percent):
    lesson = Lesson(title="x", tasks_total=total, tasks_completed=completed)

    assert lesson.progress_percentage() == pytest.approx(percent)


# Locks


@pytest.mark.operation(42)
def test_is_locked_is_false_for_expired_and_free_locks():
    rows.lock(lock_key="held", expires_at=minutes(1))
    rows.lock(lock_key="over", acquired_at=minutes(-1), expires_at=NOW)

    assert DistributedLock.objects.is_locked("held", NOW)
    assert not DistributedLock.objects.is_locked("over", NOW)
    assert not DistributedLock.objects.is_locked("free", NOW)


@pytest.mark.operation(43)
def test_owner_of_is_none_for_expired_and_free_locks():
    rows.lock(lock_key="held", owner_id="me")

    assert DistributedLock.objects.owner_of("held", NOW) == "me"
    assert DistributedLock.objects.owner_of("held", minutes(2)) is None
    assert DistributedLock.objects.owner_of("free", NOW) is None


@pytest.mark.operation(44)
def test_release_expired_deletes_only_expired_locks():
    rows.lock(acquired_at=minutes(-9), expires_at=minutes(-5))
    held = rows.lock()

    assert DistributedLock.objects.release_expired(NOW) == 1
    assert list(DistributedLock.objects.all()) == [held]


@pytest.mark.operation(45)
def test_locks_are_listed_by_key_including_expired_ones():
    rows.lock(lock_key="b")
    rows.lock(lock_key="a", acquired_at=minutes(-9), expires_at=minutes(-5))

    assert [lock.lock_key for lock in DistributedLock.objects.listed()] == ["a", "b"]


def test_lock_is_expired_exactly_at_its_expiry_time():
    assert rows.lock(expires_at=NOW).is_expired(NOW)
    assert not rows.lock(expires_at=minutes(1)).is_expired(NOW)


# Affinities


@pytest.mark.operation(47)
def test_affinities_for_a_session_are_ordered_by_best_score():
    session = rows.session()
    weak, strong = (rows.affinity(session, rows.lesson(), affinity_score=score) for score in (0.2, 0.9))
    rows.affinity(rows.session(), rows.lesson())

    assert list(SessionAffinity.objects.for_session(session.pk)) == [strong, weak]


@pytest.mark.operation(48)
def test_affinities_for_a_lesson_are_ordered_by_best_score():
    lesson = rows.lesson()
    weak, strong = (rows.affinity(rows.session(), lesson, affinity_score=score) for score in (0.2, 0.9))

    assert list(SessionAffinity.objects.for_lesson(lesson.pk)) == [strong, weak]


@pytest.mark.operation(84)
def test_open_at_returns_affinities_with_an_open_window_or_none():
    session = rows.session()
    without = rows.affinity(session, rows.lesson())
    inside = rows.affinity(
        session, rows.lesson(), time_window_start=NOW, time_window_end=minutes(1), affinity_score=0.5
    )
    rows.affinity(session, rows.lesson(), time_window_start=minutes(1))
    rows.affinity(session, rows.lesson(), time_window_end=NOW)

    assert list(SessionAffinity.objects.open_at(NOW)) == [without, inside]


@pytest.mark.operation(51)
def test_best_session_for_lesson_skips_unavailable_sessions():
    lesson = rows.lesson()
    rows.affinity(rows.session(status="offline"), lesson, affinity_score=1.0)
    rows.affinity(rows.session(current_task_count=5, max_concurrent_tasks=5), lesson, affinity_score=1.0)
    rows.affinity(rows.session(), lesson, affinity_score=1.0, time_window_end=NOW)
    good = rows.session(session_name="good")
    rows.affinity(good, lesson, affinity_score=0.4)

    assert SessionAffinity.objects.best_session_for_lesson(lesson.pk, NOW) == good
    assert SessionAffinity.objects.best_session_for_lesson(rows.lesson().pk, NOW) is None


def test_best_session_ties_break_by_load_then_last_use_then_name():
    lesson = rows.lesson()
    names = {}
    tied = [("d", 1, NOW), ("e", 0, None), ("c", 0, None), ("b", 0, NOW), ("a", 0, minutes(-9))]
    for session_name, load, used in tied:
        names[session_name] = rows.session(session_name=session_name, current_task_count=load)
        rows.affinity(names[session_name], lesson, last_used=used)
    order = []
    while best := SessionAffinity.objects.best_session_for_lesson(lesson.pk, NOW):
        order.append(best.session_name)
        best.affinities.all().delete()

    assert order == ["b", "a", "c", "e", "d"]


@pytest.mark.parametrize(
    "values",
    [
        {"affinity_score": 1.1},
        {"affinity_score": -0.1},
        {"time_window_start": minutes(1), "time_window_end": NOW},
    ],
    ids=str,
)
def test_database_rejects_an_invalid_affinity(values):
    with pytest.raises(IntegrityError), transaction.atomic():
        rows.affinity(rows.session(), rows.lesson(), **values)


def test_affinity_is_unique_per_session_and_lesson():
    session, lesson = rows.session(), rows.lesson()
    rows.affinity(session, lesson)

    with pytest.raises(IntegrityError), transaction.atomic():
        rows.affinity(session, lesson)


def test_deleting_a_session_keeps_its_tasks_and_attempts():
    session = rows.session()
    task = rows.claimed_task(session)
    attempt = rows.attempt(task, session=session)
    rows.affinity(session, rows.lesson())

    session.delete()

    task.refresh_from_db()
    attempt.refresh_from_db()
    assert (task.claimed_by, attempt.session, SessionAffinity.objects.count()) == (None, None, 0)
