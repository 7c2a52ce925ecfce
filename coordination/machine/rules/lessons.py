"""Rules for lessons, and for the affinities of sessions to them."""

import msgspec

from coordination.machine.commands import (
    AffinityDelete,
    AffinitySet,
    AffinityUpdate,
    LessonArchive,
    LessonDelete,
)
from coordination.machine.events import AffinityChanged, AffinityDeleted, LessonDeleted
from coordination.machine.kinds import RejectionCode
from coordination.machine.outcomes import Done, LessonAnswer
from coordination.machine.state import Affinity, Lesson, State

from .counters import evict_affinity, lesson_progressed
from .decision import MAX_ID, Decision, Refusal, invalid, is_id, is_span
from .sessions import no_session


def archive(state: State, command: LessonArchive) -> Decision:
    """Archive or reopen a lesson. Its tasks are not affected."""
    if not is_id(command.lesson_id):
        return invalid(f"lesson_id must be 1 to {MAX_ID} characters")
    lesson = state.lessons.get(command.lesson_id) or Lesson(lesson_id=command.lesson_id)
    if lesson.archived is not command.archived:
        yield lesson_progressed(msgspec.structs.replace(lesson, archived=command.archived))
        lesson = state.lessons[command.lesson_id]
    return LessonAnswer(lesson_id=command.lesson_id, status=lesson.status.value)


def delete(state: State, command: LessonDelete) -> Decision:
    """Delete a lesson. Deleting one that the machine has never seen succeeds and changes nothing."""
    if not is_id(command.lesson_id):
        return invalid(f"lesson_id must be 1 to {MAX_ID} characters")
    is_known = (
        command.lesson_id in state.lessons
        or any(session.lesson_id == command.lesson_id for session in state.sessions.values())
        or any(command.lesson_id in rows for rows in state.affinities.values())
    )
    if is_known:
        yield LessonDeleted(lesson_id=command.lesson_id)
    return Done()


def set_affinity(state: State, command: AffinitySet) -> Decision:
    """Create or replace an affinity. Without a lesson, it applies to any work."""
    session = state.session_named(command.session_name)
    if session is None:
        return no_session(command.session_name)
    if len(command.lesson_id) > MAX_ID or len(command.affinity_id) > MAX_ID:
        return invalid(f"lesson_id and affinity_id are at most {MAX_ID} characters")
    if not 0 <= command.score_milli <= 1000:
        return invalid("affinity_score must be 0 to 1")
    start_ms, end_ms = command.window_start_ms, command.window_end_ms
    if not is_span(start_ms, end_ms):
        return invalid("the time window must start before it ends")
    rows = state.affinities.get(session.session_id, {})
    existing = rows.get(command.lesson_id)
    if existing is None and len(rows) >= state.policy.max_affinities:
        # An affinity that a claim created has no id.
        evicted = evict_affinity(session, (row for row in rows.values() if not row.affinity_id))
        if evicted is None or not command.makes_room:
            return Refusal(RejectionCode.OVERLOADED, f"{len(rows)} affinities are all a session can have")
        yield evicted
    ahead_ms = max(0, start_ms - state.stamp_ms) if command.waits_for_window else 0
    yield AffinityChanged(
        affinity_id=command.affinity_id,
        session_id=session.session_id,
        session_name=session.session_name,
        lesson_id=command.lesson_id,
        score_milli=command.score_milli,
        window_start_ms=start_ms,
        window_end_ms=end_ms,
        last_used_ms=state.clock_ms + ahead_ms,
    )
    return Done()


def update_affinity(state: State, command: AffinityUpdate) -> Decision:
    """Change the given fields of an affinity.

    The merge happens here and not in the caller, because task results and other callers change the affinity
    too.
    """
    existing = _affinity(state, command.session_name, command.lesson_id)
    if isinstance(existing, Refusal):
        return existing
    start_ms, end_ms = command.window_start_ms, command.window_end_ms
    merged = AffinitySet(
        affinity_id=existing.affinity_id,
        session_name=command.session_name,
        lesson_id=command.lesson_id,
        score_milli=existing.score_milli if command.score_milli is None else command.score_milli,
        window_start_ms=existing.window_start_ms if start_ms is None else start_ms,
        window_end_ms=existing.window_end_ms if end_ms is None else end_ms,
        waits_for_window=True,
    )
    return (yield from set_affinity(state, merged))


def delete_affinity(state: State, command: AffinityDelete) -> Decision:
    """Delete an affinity."""
    existing = _affinity(state, command.session_name, command.lesson_id)
    if isinstance(existing, Refusal):
        return existing
    yield AffinityDeleted(
        affinity_id=existing.affinity_id,
        session_id=existing.session_id,
        session_name=command.session_name,
        lesson_id=command.lesson_id,
    )
    return Done()


def _affinity(state: State, session_name: str, lesson_id: str) -> Affinity | Refusal:
    session = state.session_named(session_name)
    if session is None:
        return no_session(session_name)
    affinity = state.affinities.get(session.session_id, {}).get(lesson_id)
    if affinity is None:
        return Refusal(
            RejectionCode.NOT_FOUND, f"{session_name} has no affinity for {lesson_id or 'any work'}"
        )
    return affinity
