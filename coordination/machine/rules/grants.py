"""Granting and renewing claims."""

from coordination.machine.events import TaskClaimed, TaskRenewed
from coordination.machine.outcomes import Grant
from coordination.machine.state import Session, State, Task

from .endings import claim_of


def ttl_ms(state: State, task: Task) -> int:
    """Return how long a claim on this task lasts."""
    return task.spec.claim_ttl_ms or state.policy.claim_ttl_ms


def claim_event(
    state: State, session: Session, task: Task, *, pushed: bool, score: int, delivery_ms: int = 0
) -> TaskClaimed:
    """Return the event for a new claim. Its token is the revision of the command that grants it.

    `delivery_ms` is added to the claim's TTL and to the attempt's time limit.
    """
    spec = task.spec
    deadline_ms = state.deadline_ms(delivery_ms + spec.timeout_ms) if spec.timeout_ms else 0
    expires_ms = state.deadline_ms(delivery_ms + ttl_ms(state, task))
    return TaskClaimed(
        task_id=task.task_id,
        session_id=session.session_id,
        session_name=session.session_name,
        claim_token=state.next_revision,
        attempt=task.attempt + 1,
        expires_ms=min(expires_ms, deadline_ms) if deadline_ms else expires_ms,
        deadline_ms=deadline_ms,
        lesson_id=spec.lesson_id,
        pushed=pushed,
        score=score,
    )


def grant_of(state: State, task: Task) -> Grant:
    """Return the claim as reported to its holder. The reported TTL excludes the tick slack."""
    claim, spec = claim_of(task), task.spec
    return Grant(
        task_id=task.task_id,
        task_type=spec.task_type,
        attempt=task.attempt,
        claim_token=claim.token,
        expires_ms=claim.expires_ms,
        ttl_ms=state.time_left_ms(claim.expires_ms),
        lesson_id=spec.lesson_id,
        timeout_ms=spec.timeout_ms,
        retry_count=task.retry_count,
    )


def renewal_event(state: State, task: Task, *, percent: int, note: str) -> TaskRenewed:
    """Return the event that extends a claim by its full TTL, but not beyond the attempt's deadline.

    A negative `percent` leaves the progress unchanged, and the note too unless a new one is given.
    """
    claim = claim_of(task)
    expires_ms = max(claim.expires_ms, state.deadline_ms(ttl_ms(state, task)))
    return TaskRenewed(
        task_id=task.task_id,
        session_id=claim.session_id,
        session_name=claim.session_name,
        claim_token=claim.token,
        expires_ms=min(expires_ms, claim.deadline_ms) if claim.deadline_ms else expires_ms,
        percent=claim.percent if percent < 0 else percent,
        note=note or claim.note if percent < 0 else note,
    )
