"""Counters as facts: the events that tell a session's and a lesson's numbers after a change.

They are absolute and taken from the indices, so they cannot drift from what they count.
"""

from coordination.machine.events import AffinityDeleted, AffinityUsed, LessonProgressed, SessionCounted
from coordination.machine.kinds import WORKING, SessionStatus, TaskStatus
from coordination.machine.scoring import affinity_now
from coordination.machine.state import Lesson, Session, State, lesson_status

from .decision import Consequences

LEARNING = 8  # a result moves the affinity an eighth of the way to 1000 or to 0
FIRST_SCORE = 500


def count_session(
    state: State,
    session: Session,
    *,
    completed: int = 0,
    failed: int = 0,
    busy_ms: int = 0,
    streak: int | None = None,
) -> SessionCounted:
    """The counters of a session; `streak` is its new number of failures in a row, None to keep it."""
    count = len(state.claims_index.get(session.session_id, ()))
    return SessionCounted(
        session_id=session.session_id,
        session_name=session.session_name,
        status=working_status(session.status, count),
        current_task_count=count,
        consecutive_failures=session.consecutive_failures if streak is None else streak,
        tasks_completed=session.tasks_completed + completed,
        tasks_failed=session.tasks_failed + failed,
        busy_ms=session.busy_ms + busy_ms,
    )


def working_status(status: SessionStatus, claims: int) -> SessionStatus:
    """Idle and busy follow the claims; every other status stays."""
    if status not in WORKING:
        return status
    return SessionStatus.BUSY if claims else SessionStatus.IDLE


def count_lesson(
    state: State,
    lesson_id: str,
    *,
    total: int = 0,
    completed: int = 0,
    failed: int = 0,
    started: bool = False,
) -> tuple[LessonProgressed, ...]:
    """Move the counters of a task's lesson, if it has one and something moves."""
    if not lesson_id:
        return ()
    before = state.lessons.get(lesson_id)
    if before is None:
        before = Lesson(lesson_id=lesson_id)
    if not (total or completed or failed or (started and not before.started)):
        return ()
    return (lesson_progressed(before, total, completed, failed, started=started),)


def uncount_final(state: State, lesson_id: str, status: TaskStatus) -> Consequences:
    """Take a finished task out of its lesson's counters, where they count it: cancelled ones they do not."""
    lesson = state.lessons.get(lesson_id)
    if lesson is None:
        return
    if status is TaskStatus.COMPLETED and lesson.tasks_completed:
        yield from count_lesson(state, lesson_id, total=-1, completed=-1)
    if status is TaskStatus.FAILED and lesson.tasks_failed:
        yield from count_lesson(state, lesson_id, total=-1, failed=-1)


def lesson_progressed(
    lesson: Lesson, total: int = 0, completed: int = 0, failed: int = 0, *, started: bool = False
) -> LessonProgressed:
    """The event that tells a lesson's counters, moved by so much."""
    total += lesson.tasks_total
    completed += lesson.tasks_completed
    failed += lesson.tasks_failed
    started = started or lesson.started
    return LessonProgressed(
        lesson_id=lesson.lesson_id,
        tasks_total=total,
        tasks_completed=completed,
        tasks_failed=failed,
        started=started,
        archived=lesson.archived,
        status=lesson_status(total, completed + failed, started=started, archived=lesson.archived),
    )


def use_affinity(
    state: State, session: Session, lesson_id: str, *, completed: int = 0, failed: int = 0
) -> tuple[AffinityDeleted | AffinityUsed, ...]:
    """Mark that a session works in a lesson, and learn from the tasks it completed or failed.

    A first assignment makes the affinity; beyond the bound the one used longest ago goes, but never the one
    for any work, which somebody set.
    """
    if not lesson_id:
        return ()
    rows = state.affinities.get(session.session_id, {})
    known = rows.get(lesson_id)
    score = FIRST_SCORE if known is None else affinity_now(known, state.clock_ms, state.policy)
    used = AffinityUsed(
        affinity_id="" if known is None else known.affinity_id,
        session_id=session.session_id,
        session_name=session.session_name,
        lesson_id=lesson_id,
        score_milli=learned(score, completed=completed, failed=failed),
        window_start_ms=0 if known is None else known.window_start_ms,
        window_end_ms=0 if known is None else known.window_end_ms,
        last_used_ms=state.clock_ms if known is None else max(state.clock_ms, known.last_used_ms),
    )
    if known is not None or len(rows) < state.policy.max_affinities:
        return (used,)
    learned_rows = [(row.last_used_ms, row.lesson_id) for row in rows.values() if row.lesson_id]
    if not learned_rows:
        return ()
    oldest = rows[min(learned_rows)[1]]
    deleted = AffinityDeleted(
        affinity_id=oldest.affinity_id,
        session_id=session.session_id,
        session_name=session.session_name,
        lesson_id=oldest.lesson_id,
    )
    return deleted, used


def learned(score_milli: int, *, completed: int, failed: int) -> int:
    """A score moved towards what results say, one after the other."""
    for _ in range(completed):
        score_milli += (1000 - score_milli) // LEARNING
    for _ in range(failed):
        score_milli -= score_milli // LEARNING
    return score_milli
