"""How claims, tasks and sessions end, whether by a command, a failure or a timeout."""

from collections import deque
from collections.abc import Sequence
from hashlib import blake2b

from coordination.machine.events import (
    AnyEvent,
    DependencyMet,
    DirectiveQueued,
    LockWaitExpired,
    SessionDeregistered,
    SessionExpired,
    SessionFailed,
    TaskCancelled,
    TaskCompleted,
    TaskFailed,
    TaskRequeued,
)
from coordination.machine.kinds import AttemptOutcome, DependencyPolicy, DirectiveKind, SessionStatus
from coordination.machine.outcomes import Directive
from coordination.machine.policy import Policy
from coordination.machine.state import Claim, Session, State, Task

from .counters import count_lesson, count_session, use_affinity
from .decision import Effects
from .lock_passing import free_lock


def backoff_ms(policy: Policy, retry_count: int, seed: bytes) -> int:
    """Return the delay before the `retry_count`-th retry: exponential backoff with full jitter.

    The delay is uniform in 0..min(max, base · 2^(n-1)), as in "Exponential Backoff And Jitter" (AWS
    Architecture Blog, 2015). It is derived from a hash of `seed`, so that all members get the same value.
    """
    ceiling = min(policy.backoff_max_ms, policy.backoff_base_ms << min(retry_count - 1, 40))
    draw = int.from_bytes(blake2b(seed + retry_count.to_bytes(4, "big"), digest_size=8).digest(), "big")
    return draw % (ceiling + 1)


def claim_of(task: Task) -> Claim:
    """Return the claim of a task that is known to have one."""
    assert task.claim is not None, f"task {task.task_id} is {task.status} without a claim"
    return task.claim


def completion_event(state: State, task: Task) -> TaskCompleted:
    """Return the event for a task completed by its holder."""
    claim = claim_of(task)
    return TaskCompleted(
        task_id=task.task_id,
        session_id=claim.session_id,
        session_name=claim.session_name,
        claim_token=claim.token,
        attempt=task.attempt,
        retry_count=task.retry_count,
        lesson_id=task.spec.lesson_id,
        duration_ms=state.clock_ms - claim.claimed_ms,
    )


def settle_completions(state: State, done: Sequence[Task]) -> Effects:
    """Update the counters and affinities for tasks that were just completed, and release their dependents.

    Each session, lesson and affinity gets one event, however many of the tasks concern it.
    """
    durations_ms: dict[tuple[str, str], list[int]] = {}  # (session id, lesson id) → each task's duration
    for task in done:
        claim = claim_of(task)
        pair = claim.session_id, task.spec.lesson_id
        if pair not in durations_ms:
            durations_ms[pair] = []
        durations_ms[pair].append(state.clock_ms - claim.claimed_ms)
    sessions: dict[str, list[int]] = {}
    lessons: dict[str, int] = {}
    for (session_id, lesson_id), times_ms in durations_ms.items():
        sessions.setdefault(session_id, []).extend(times_ms)
        lessons[lesson_id] = lessons.get(lesson_id, 0) + len(times_ms)
    for session_id, times_ms in sessions.items():
        session = state.sessions[session_id]
        yield count_session(state, session, completed=len(times_ms), busy_ms=sum(times_ms), streak=0)
    for lesson_id, completed in lessons.items():
        yield from count_lesson(state, lesson_id, completed=completed)
    for (session_id, lesson_id), times_ms in durations_ms.items():
        yield from use_affinity(state, state.sessions[session_id], lesson_id, completed=len(times_ms))
    for task in done:
        if task.task_id in state.dependents_index:
            yield from settle_dependents(state, task.task_id, succeeded=True)


def requeue_or_fail(
    state: State, task: Task, outcome: AttemptOutcome, error: str, *, backoff_seed: bytes | None = None
) -> Effects:
    """End a claim without completion: requeue the task and count a retry, or fail it if none is left.

    With `backoff_seed` the retry is delayed by a backoff; without it the task is claimable at once.
    """
    claim = claim_of(task)
    is_free = outcome is AttemptOutcome.HANDED_BACK and task.handbacks < state.policy.free_handbacks
    if not is_free and task.retry_count >= task.spec.max_retries:
        yield from fail_task(state, task, outcome, error)
        return
    retry_count = task.retry_count + (not is_free)
    delay_ms = 0 if backoff_seed is None else backoff_ms(state.policy, retry_count, backoff_seed)
    yield TaskRequeued(
        task_id=task.task_id,
        session_id=claim.session_id,
        session_name=claim.session_name,
        claim_token=claim.token,
        attempt=task.attempt,
        retry_count=retry_count,
        handbacks=task.handbacks + is_free,
        run_after_ms=state.clock_ms + delay_ms if delay_ms else 0,
        outcome=outcome,
        error=error,
    )


def fail_task(state: State, task: Task, outcome: AttemptOutcome, error: str) -> Effects:
    """Fail a task for good (dead letter), update its lesson, and settle its dependents."""
    yield _failed(task, outcome, error)
    yield from count_lesson(state, task.spec.lesson_id, failed=1)
    yield from settle_dependents(state, task.task_id, succeeded=False)


def _failed(task: Task, outcome: AttemptOutcome, error: str) -> TaskFailed:
    claim = task.claim
    return TaskFailed(
        task_id=task.task_id,
        session_id=claim.session_id if claim else "",
        session_name=claim.session_name if claim else "",
        claim_token=claim.token if claim else 0,
        attempt=task.attempt,
        retry_count=task.retry_count,
        lesson_id=task.spec.lesson_id,
        outcome=outcome,
        error=error,
    )


def cancel_task(state: State, task: Task, reason: str) -> Effects:
    """Cancel a live task: void its claim, notify its session, and settle its dependents."""
    claim = task.claim
    yield TaskCancelled(
        task_id=task.task_id,
        session_id=claim.session_id if claim else "",
        session_name=claim.session_name if claim else "",
        claim_token=claim.token if claim else 0,
        attempt=task.attempt,
        retry_count=task.retry_count,
        lesson_id=task.spec.lesson_id,
        reason=reason,
    )
    yield from count_lesson(state, task.spec.lesson_id, total=-1)
    if claim is not None:
        session = state.sessions[claim.session_id]
        yield from queue_directive(state, session, _cancellation(task.task_id, claim, reason))
        yield count_session(state, session)
    yield from settle_dependents(state, task.task_id, succeeded=False)


def _cancellation(task_id: str, claim: Claim, reason: str) -> Directive:
    return Directive(kind=DirectiveKind.CANCEL_TASK, task_id=task_id, claim_token=claim.token, reason=reason)


def queue_directive(state: State, session: Session, directive: Directive) -> Effects:
    """Queue a directive for the session's next heartbeat, or drop it if the queue is full.

    Dropping is safe: a session that reports progress on a void claim is told to cancel the task anyway.
    """
    if len(session.directives) < state.policy.max_directives:
        yield DirectiveQueued(
            session_id=session.session_id, session_name=session.session_name, directive=directive
        )


def settle_dependents(state: State, task_id: str, *, succeeded: bool) -> Effects:
    """Release or fail the tasks that wait for this one, according to their policy. Failures cascade.

    This is iterative because a dependency chain can be as long as the queue.
    """
    settled = deque([(task_id, succeeded)])
    while settled:
        dependency, has_succeeded = settled.popleft()
        for dependent_id in state.dependents_of(dependency):
            dependent = state.tasks[dependent_id]
            if has_succeeded or dependent.spec.on_dependency_failure is DependencyPolicy.RELEASE:
                yield DependencyMet(
                    task_id=dependent_id, depends_on=dependency, waiting=len(dependent.waiting_on) - 1
                )
                continue
            yield _failed(dependent, AttemptOutcome.NONE, f"dependency {dependency} did not complete")
            yield from count_lesson(state, dependent.spec.lesson_id, failed=1)
            settled.append((dependent_id, False))


def note_failure(state: State, session: Session, lesson_id: str) -> Effects:
    """Count a task failure against a session, and fail the session after too many in a row."""
    streak = session.consecutive_failures + 1
    yield from use_affinity(state, session, lesson_id, failed=1)
    yield count_session(state, session, failed=1, streak=streak)
    is_working = session.status not in (SessionStatus.FAILED, SessionStatus.OFFLINE)
    if is_working and streak >= state.policy.failure_threshold:
        yield from fail_session(state, session, f"{streak} task failures in a row")


def fail_session(state: State, session: Session, reason: str) -> Effects:
    """Fail a session: requeue its claims, pass on its locks, and tell it to cancel its tasks."""
    voided = [(task.task_id, claim_of(task)) for task in state.claimed_tasks(session.session_id)]
    yield SessionFailed(
        session_id=session.session_id,
        session_name=session.session_name,
        reason=reason,
        consecutive_failures=session.consecutive_failures,
    )
    yield from _release_everything(state, session, AttemptOutcome.SESSION_LOST, f"session failed: {reason}")
    for task_id, claim in voided:
        yield from queue_directive(state, session, _cancellation(task_id, claim, "session failed"))
    yield count_session(state, session)


def expire_session(state: State, session: Session) -> Effects:
    """End a session whose lease has expired."""
    ended = SessionExpired(
        session_id=session.session_id, session_name=session.session_name, lease_token=session.lease_token
    )
    yield from _end_session(state, session, ended, AttemptOutcome.SESSION_LOST, "session lease expired")


def deregister_session(state: State, session: Session, reason: str) -> Effects:
    """End a session that has deregistered."""
    ended = SessionDeregistered(
        session_id=session.session_id,
        session_name=session.session_name,
        lease_token=session.lease_token,
        reason=reason,
    )
    yield from _end_session(state, session, ended, AttemptOutcome.HANDED_BACK, "session left")


def _end_session(
    state: State, session: Session, ended: AnyEvent, outcome: AttemptOutcome, error: str
) -> Effects:
    yield ended
    yield from _release_everything(state, session, outcome, error)
    yield count_session(state, session)


def _release_everything(state: State, session: Session, outcome: AttemptOutcome, error: str) -> Effects:
    """Requeue the session's claims, remove it from lock queues, and then pass on its locks."""
    for task in state.claimed_tasks(session.session_id):
        yield from requeue_or_fail(state, task, outcome, error)
    name = session.session_name
    for lock_key in sorted(state.waited_locks_index.get(name, ())):
        waiter = next(waiter for waiter in state.locks[lock_key].waiters if waiter.owner_id == name)
        yield LockWaitExpired(lock_key=lock_key, owner_id=name, request_id=waiter.request_id, reason=error)
    for lock_key in sorted(state.owned_locks_index.get(name, ())):
        yield from free_lock(state, state.locks[lock_key], error)
