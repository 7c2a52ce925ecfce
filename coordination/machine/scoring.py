"""Matching sessions to tasks: hard filters that give reasons, then a score, then ties broken by name.

All arithmetic is on integers, so that every member computes the same result. Scores are in thousandths.
"""

from collections.abc import Iterable, Iterator

import msgspec

from .commands import TimeWindow
from .kinds import WORKING, Health
from .policy import Policy
from .queue import Bonuses, in_order
from .state import Affinity, Session, State, Task

DAY_MS = 86_400_000
MINUTE_MS = 60_000
EPOCH_WEEKDAY = 3  # 1970-01-01 was a Thursday; Monday is 0

# The weights of a score, which sum to 1000. Affinity counts most, because a session that knows a lesson keeps
# its context. Free capacity spreads the load among equals, and reliability prefers sessions that fail less.
AFFINITY_SHARE = 400
SAME_LESSON_SHARE = 250
CAPACITY_SHARE = 200
RELIABILITY_SHARE = 150

MAX_CANDIDATES = 100

type Rank = tuple[int, int, str]


class Score(msgspec.Struct, frozen=True, kw_only=True):
    """A session's score for a task. Each part ranges from 0 to 1000, and `total` is their weighted mean."""

    total: int
    affinity: int
    same_lesson: int
    capacity: int
    reliability: int


class Candidate(msgspec.Struct, frozen=True, kw_only=True):
    """One session evaluated for one task: either the `reasons` that rule it out, or its score."""

    session_name: str
    reasons: tuple[str, ...]
    score: Score | None


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """Why a task is or is not assigned.

    `obstacles` concern the task itself, whatever the session. `candidates` lists the best first.
    """

    task_id: str
    status: str
    obstacles: tuple[str, ...]
    session_name: str
    waited_ms: int
    candidates: tuple[Candidate, ...]


# Hard filters


def is_open(window: TimeWindow, stamp_ms: int) -> bool:
    """Return whether a window is open at the unix time `stamp_ms`."""
    if stamp_ms < window.start_ms or (window.end_ms and stamp_ms >= window.end_ms):
        return False
    weekday = (stamp_ms // DAY_MS + EPOCH_WEEKDAY) % 7
    if window.days and not window.days >> weekday & 1:
        return False
    return window.from_minute <= stamp_ms % DAY_MS // MINUTE_MS < window.to_minute


def _has_open_window(session: Session, stamp_ms: int) -> bool:
    return any(is_open(window, stamp_ms) for window in session.time_windows)


def why_unavailable(session: Session, stamp_ms: int) -> str:
    """Return the first reason why a session takes no task now, or "" if it is available."""
    if session.status not in WORKING:
        return session.status.value
    if session.health is not Health.HEALTHY:
        return "unhealthy"
    if session.current_task_count >= session.max_concurrent_tasks:
        return "no_room"
    if session.time_windows and not _has_open_window(session, stamp_ms):
        return "outside_window"
    return ""


def why_ineligible(session: Session, task: Task, stamp_ms: int) -> tuple[str, ...]:
    """Return every reason that rules out giving this task to this session."""
    spec = task.spec
    reasons = [why_unavailable(session, stamp_ms)]
    if spec.target_session and spec.target_session != session.session_name:
        reasons.append(f"task is for session {spec.target_session}")
    if spec.tier and spec.tier != session.tier:
        reasons.append(f"task asks for tier {spec.tier}")
    if spec.required_capabilities and (
        missing := set(spec.required_capabilities) - set(session.capabilities)
    ):
        reasons.append(f"lacks {', '.join(sorted(missing))}")
    return tuple(filter(None, reasons))


def is_mismatch(reason: str) -> bool:
    """Return whether `reason` is a phrase such as "lacks gpu", and not a code for unavailability such as no_room."""
    return " " in reason


def obstacles(task: Task) -> tuple[str, ...]:
    """Return the reasons why no session at all can be given this task now."""
    found = []
    if task.claim is not None:
        found.append(f"claimed by {task.claim.session_name}")
    if task.run_after_ms:
        found.append("held back until its time")
    found.extend(f"waits for task {dependency}" for dependency in task.waiting_on)
    return tuple(found)


# Scores


def affinity_now(affinity: Affinity, clock_ms: int, policy: Policy) -> int:
    """Return the decayed score in thousandths: halved per half-life since its last use, linear in between."""
    score, half_life_ms = affinity.score_milli, policy.affinity_half_life_ms
    unused_ms = clock_ms - affinity.last_used_ms
    if unused_ms <= 0:
        return score
    if unused_ms >= half_life_ms:
        halvings, unused_ms = divmod(unused_ms, half_life_ms)
        if halvings > 10:  # below a thousandth
            return 0
        score >>= halvings
    return score - score * unused_ms // (2 * half_life_ms)


def affinity_for(state: State, session: Session, lesson_id: str) -> int:
    """Return the session's current affinity for a lesson, falling back to its affinity for any work ("").

    The result is 0 if it has neither, or if the affinity's time window is closed.
    """
    rows = state.affinities.get(session.session_id, {})
    affinity = rows.get(lesson_id) or rows.get("")
    if affinity is None or not _is_in_window(affinity, state.stamp_ms):
        return 0
    return affinity_now(affinity, state.clock_ms, state.policy)


def _is_in_window(affinity: Affinity, stamp_ms: int) -> bool:
    return affinity.window_start_ms <= stamp_ms and not 0 < affinity.window_end_ms <= stamp_ms


def reliability(session: Session) -> int:
    """Return the session's success rate (assuming one prior success), less a third per consecutive failure."""
    done = session.tasks_completed + 1
    rate = 1000 * done // (done + session.tasks_failed)
    return rate * max(0, 3 - session.consecutive_failures) // 3


def score(state: State, session: Session, task: Task) -> Score:
    """Return how well a session that passed the filters suits a task."""
    lesson_id = task.spec.lesson_id
    return weighted_score(session, lesson_id, affinity_for(state, session, lesson_id))


def weighted_score(session: Session, lesson_id: str, affinity: int) -> Score:
    """Return the score of a session whose affinity for the task's lesson is `affinity` thousandths."""
    same_lesson = 1000 if lesson_id and session.lesson_id == lesson_id else 0
    free = session.max_concurrent_tasks - session.current_task_count
    capacity = 1000 * free // session.max_concurrent_tasks
    reliability_score = reliability(session)
    total = (
        AFFINITY_SHARE * affinity
        + SAME_LESSON_SHARE * same_lesson
        + CAPACITY_SHARE * capacity
        + RELIABILITY_SHARE * reliability_score
    )
    return Score(
        total=total // 1000,
        affinity=affinity,
        same_lesson=same_lesson,
        capacity=capacity,
        reliability=reliability_score,
    )


# Choices


def bonuses(state: State, session: Session) -> Bonuses | None:
    """Return the session's bonuses for the lessons that have claimable tasks; None if it has none.

    The affinity for any work is left out, since it would favour every task equally.
    """
    queued = state.queue.lessons
    if not queued:
        return None
    policy, current_lesson = state.policy, session.lesson_id
    rows = state.affinities.get(session.session_id, {})
    lesson_ids, max_ms = list(filter(queued.__contains__, rows)), policy.affinity_bonus_ms
    if current_lesson in queued:
        max_ms += policy.lesson_bonus_ms
        if current_lesson not in rows:
            lesson_ids.append(current_lesson)

    def bonus_ms(lesson_id: str) -> int:
        found = policy.lesson_bonus_ms if lesson_id == current_lesson else 0
        row = rows.get(lesson_id)
        if row is not None and _is_in_window(row, state.stamp_ms):
            found += affinity_now(row, state.clock_ms, policy) * policy.affinity_bonus_ms // 1000
        return found

    return Bonuses(lesson_ids, max_ms, bonus_ms) if lesson_ids else None


def tasks_for(state: State, session: Session, task_types: tuple[str, ...] = ()) -> Iterator[tuple[str, int]]:
    """Yield (task id, bonus) for the tasks a session should take, best first, of `task_types` if given.

    Claim each task before asking for the next.
    """
    lanes = state.queue.lanes_for(session.session_name, session.tier, session.capabilities, task_types)
    return in_order(lanes, bonuses(state, session))


def rank(session: Session, session_score: Score) -> Rank:
    """Return a sort key with the best session first: highest score, then fewest tasks, then name."""
    return -session_score.total, session.current_task_count, session.session_name


def best_session(state: State, task: Task, sessions: Iterable[Session]) -> tuple[Session, Score] | None:
    """Return the best eligible session for a task with its score, or None."""
    eligible = [session for session in sessions if not why_ineligible(session, task, state.stamp_ms)]
    if not eligible:
        return None
    scored = [(session, score(state, session, task)) for session in eligible]
    return min(scored, key=lambda pair: rank(*pair))


def push_sessions(state: State) -> list[Session]:
    """Return the sessions that can be pushed a task now, sorted by name."""
    eligible = [
        session
        for session in state.sessions.values()
        if session.accepts_push and not why_unavailable(session, state.stamp_ms)
    ]
    return sorted(eligible, key=lambda session: session.session_name)


def explain(state: State, task_id: str, *, now_ms: int = 0) -> Explanation | None:
    """Explain why a live task is or is not assigned, listing up to 100 sessions. None if it is not live.

    The wait is measured up to `now_ms` (Unix time), because the logical clock stands still while nothing has a
    deadline. If the wall clock has been set back, the logical clock's wait is the longer one and counts instead.
    """
    task = state.tasks.get(task_id)
    if task is None:
        return None
    candidates = [
        _candidate_of(state, session, task) for session in state.sessions.values() if session.is_online
    ]
    candidates.sort(key=lambda c: (c.score is None, -(c.score.total if c.score else 0), c.session_name))
    # The reasons that matter are those of the target, or of the sessions that match. They must survive the cut below.
    candidates.sort(
        key=lambda c: (c.session_name != task.spec.target_session, any(map(is_mismatch, c.reasons)))
    )
    return Explanation(
        task_id=task_id,
        status=task.status.value,
        obstacles=obstacles(task),
        session_name=task.claim.session_name if task.claim else "",
        waited_ms=max(state.clock_ms - task.enqueued_ms, now_ms - task.enqueued_stamp_ms),
        candidates=tuple(candidates[:MAX_CANDIDATES]),
    )


def _candidate_of(state: State, session: Session, task: Task) -> Candidate:
    # `why_unavailable` says "unhealthy" for degraded sessions too. That word is part of replicated claim
    # outcomes and cannot change, so the exact health is filled in here.
    reasons = tuple(
        session.health.value if reason == "unhealthy" else reason
        for reason in why_ineligible(session, task, state.stamp_ms)
    )
    return Candidate(
        session_name=session.session_name,
        reasons=reasons,
        score=None if reasons else score(state, session, task),
    )
