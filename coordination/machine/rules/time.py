"""Rules for time (what expires on a tick) and for the few commands about the cluster itself."""

from coordination.machine.commands import PolicySet, RevisionRaise, StampCorrect, Tick
from coordination.machine.deadlines import DueKind
from coordination.machine.events import (
    ClockMoved,
    PolicyChanged,
    RevisionRaised,
    SessionHealthChanged,
    StampCorrected,
    TaskReady,
    TermStarted,
)
from coordination.machine.kinds import AttemptOutcome, DirectiveKind, Health, RejectionCode
from coordination.machine.outcomes import Directive, Done, TickAnswer
from coordination.machine.state import State, has_outstanding

from .decision import Decision, Effects, EndRevision, Refusal, invalid
from .endings import expire_session, note_failure, queue_directive, requeue_or_fail
from .lock_passing import expire_lock, expire_waiters

MAX_REVISION = 2**62  # the encoding's integers end at 2^63
EXTENDED_LEASES_MAX = 4
"""The most leases by which new terms can extend deadlines in total.

Without a bound, a node that restarts all night would keep the tasks and locks of dead sessions for days.
"""


def tick(state: State, command: Tick) -> Decision:
    """Advance the clock and expire what is due, up to a limit per tick and each in its own revision.

    The first tick of a term first extends every deadline by one lease, because nothing could be renewed while
    there was no leader.
    """
    if command.elapsed_ms < 0:
        return invalid("elapsed_ms must not be negative")
    if command.term < state.term:
        return Refusal(RejectionCode.CONFLICT, f"a tick of term {command.term}; the term is {state.term}")
    if command.term > state.term:
        yield _term_started(state, command.term)
        yield EndRevision()
    elapsed_ms = min(command.elapsed_ms, state.policy.max_elapsed_ms)
    if elapsed_ms:
        yield ClockMoved(clock_ms=state.clock_ms + elapsed_ms)
    expired = 0
    while (due := state.next_due(state.clock_ms)) is not None:
        if expired == state.policy.max_expiries_per_tick:
            return TickAnswer(clock_ms=state.clock_ms, expired=expired, more=True)
        match due.kind:
            case DueKind.SESSION:
                yield from _on_session_due(state, due.key)
            case DueKind.TASK:
                yield from _on_task_due(state, due.key, names_timeouts=command.names_timeouts)
            case DueKind.LOCK:
                yield from _on_lock_due(state, due.key)
        yield EndRevision()
        expired += 1
        assert state.next_due(state.clock_ms) != due, f"{due} is due again after it was dealt with"
    return TickAnswer(clock_ms=state.clock_ms, expired=expired)


def _term_started(state: State, term: int) -> TermStarted:
    """Return the event for a new term, extending deadlines by up to one lease.

    When terms change faster than leases expire, the unused extensions add up to at most EXTENDED_LEASES_MAX
    leases. After that, a new term only gives back the time that has passed.
    """
    lease_ms = state.policy.lease_ms
    if state.rules_version < 2:
        return TermStarted(term=term, extended_ms=lease_ms)
    # With no deadlines there is no extension left to use up, and the clock does not run.
    unused_ms = max(0, state.extended_until_ms - state.clock_ms) if has_outstanding(state) else 0
    extended_ms = max(0, min(lease_ms, EXTENDED_LEASES_MAX * lease_ms - unused_ms))
    return TermStarted(term=term, extended_ms=extended_ms, until_ms=state.clock_ms + unused_ms + extended_ms)


def _on_session_due(state: State, session_id: str) -> Effects:
    """Expire a session's lease, or lower its health for a missed heartbeat."""
    session = state.sessions[session_id]
    if session.lease_expires_ms <= state.clock_ms:
        yield from expire_session(state, session)
        return
    is_first = session.health is Health.HEALTHY
    yield SessionHealthChanged(
        session_id=session_id,
        session_name=session.session_name,
        health=Health.DEGRADED if is_first else Health.UNHEALTHY,
        consecutive_failures=session.consecutive_failures,
    )


def _on_task_due(state: State, task_id: str, *, names_timeouts: bool) -> Effects:
    """End a task's delay, or expire its claim: requeue it, notify the session and count a failure."""
    task = state.tasks[task_id]
    claim = task.claim
    if claim is None:
        yield TaskReady(task_id=task_id)
        return
    session = state.sessions[claim.session_id]
    error = "claim expired"
    if names_timeouts and claim.expires_ms == claim.deadline_ms:
        error = f"timed out: the attempt reached its timeout_s of {task.spec.timeout_ms / 1000:.15g}"
    yield from requeue_or_fail(state, task, AttemptOutcome.EXPIRED, error)
    yield from queue_directive(
        state,
        session,
        Directive(kind=DirectiveKind.CANCEL_TASK, task_id=task_id, claim_token=claim.token, reason=error),
    )
    yield from note_failure(state, session, task.spec.lesson_id)


def _on_lock_due(state: State, lock_key: str) -> Effects:
    lock = state.locks[lock_key]
    if lock.expires_ms <= state.clock_ms:
        yield from expire_lock(state, lock)
    else:
        yield from expire_waiters(state, lock_key)


def set_policy(state: State, command: PolicySet) -> Decision:
    """Replace the policy, if the new one is valid.

    Before the first term this always yields an event. Members may have started with different policies, and
    must still agree on the revision.
    """
    problems = command.policy.problems()
    if problems:
        return invalid("; ".join(problems))
    if command.policy != state.policy or not state.has_begun:
        yield PolicyChanged(policy=command.policy)
    return Done()


def raise_revision(state: State, command: RevisionRaise) -> Decision:
    """Skip revisions, so that tokens grow across a cluster that lost its data."""
    if command.revision > MAX_REVISION:
        return invalid(f"a revision must be at most {MAX_REVISION}")
    if command.revision > state.next_revision:
        yield RevisionRaised(revision=command.revision, outdates_locks=command.outdates_locks)
    return Done()


def correct_stamp(state: State, command: StampCorrect) -> Decision:
    """Set the stamp back if it is ahead. Deadlines are on the logical clock and do not move."""
    if command.stamp_ms <= 0:
        return invalid("stamp_ms must be positive")
    if command.stamp_ms < state.stamp_ms:
        yield StampCorrected(stamp_ms=command.stamp_ms, ahead_ms=state.stamp_ms - command.stamp_ms)
    return Done()
