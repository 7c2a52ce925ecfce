"""Events that update the counters of sessions and lessons, and the affinities between them.

The events carry absolute values. A session's task count is read from the claims index, so it cannot drift.
"""

from collections.abc import Iterable

from coordination.machine.events import AffinityDeleted, AffinityUsed, LessonProgressed, SessionCounted
from coordination.machine.kinds import WORKING, SessionStatus, TaskStatus
from coordination.machine.scoring import affinity_now
from coordination.machine.state import Affinity, Lesson, Session, State, lesson_status

from .decision import Effects

LEARNING_DIVISOR = 8  # a result moves the affinity an eighth of the way to 1000 or to 0
INITIAL_AFFINITY = 500


def count_session(
    state: State,
    session: Session,
    *,
    completed: int = 0,
    failed: int = 0,
    busy_ms: int = 0,
    streak: int | None = None,
) -> SessionCounted:
    """Return a session's new counters. `streak` is its number of consecutive failures, or None to keep it."""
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
    """Return idle or busy, depending on `claims`, for a working session; any other status stays."""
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
    """Return the event that adds these deltas to a lesson's counters; none without a lesson or a change."""
    if not lesson_id:
        return ()
    before = state.lessons.get(lesson_id)
    if before is None:
        before = Lesson(lesson_id=lesson_id)
    if not (total or completed or failed or (started and not before.started)):
        return ()
    return (lesson_progressed(before, total, completed, failed, started=started),)


def uncount_final(state: State, lesson_id: str, status: TaskStatus) -> Effects:
    """Remove a finished task from its lesson's counters. Cancelled tasks are not counted to begin with."""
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
    """Return the event for a lesson's counters with these deltas added."""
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
    """Refresh a session's affinity for a lesson, and adjust it for tasks it has completed or failed.

    The first claim in a lesson creates the affinity. At the limit, the least recently used affinity is
    evicted, but never the one for any work, which a person has set.
    """
    if not lesson_id:
        return ()
    rows = state.affinities.get(session.session_id, {})
    existing = rows.get(lesson_id)
    score = INITIAL_AFFINITY if existing is None else affinity_now(existing, state.clock_ms, state.policy)
    used = AffinityUsed(
        affinity_id="" if existing is None else existing.affinity_id,
        session_id=session.session_id,
        session_name=session.session_name,
        lesson_id=lesson_id,
        score_milli=adjusted_score(score, completed=completed, failed=failed),
        window_start_ms=0 if existing is None else existing.window_start_ms,
        window_end_ms=0 if existing is None else existing.window_end_ms,
        last_used_ms=state.clock_ms if existing is None else max(state.clock_ms, existing.last_used_ms),
    )
    if existing is not None or len(rows) < state.policy.max_affinities:
        return (used,)
    deleted = evict_affinity(session, rows.values())
    return () if deleted is None else (deleted, used)


def evict_affinity(session: Session, candidates: Iterable[Affinity]) -> AffinityDeleted | None:
    """Delete the least recently used of the candidates that have a lesson. Return None if there is none."""
    oldest = min(
        (row for row in candidates if row.lesson_id),
        key=lambda row: (row.last_used_ms, row.lesson_id),
        default=None,
    )
    if oldest is None:
        return None
    return AffinityDeleted(
        affinity_id=oldest.affinity_id,
        session_id=session.session_id,
        session_name=session.session_name,
        lesson_id=oldest.lesson_id,
    )


def adjusted_score(score_milli: int, *, completed: int, failed: int) -> int:
    """Return the score moved towards 1000 for each completion, then towards 0 for each failure."""
    for _ in range(completed):
        score_milli += (1000 - score_milli) // LEARNING_DIVISOR
    for _ in range(failed):
        score_milli -= score_milli // LEARNING_DIVISOR
    return score_milli
