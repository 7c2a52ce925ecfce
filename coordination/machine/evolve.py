"""How each event changes the state: `EVOLVE` maps every event class to one function.

These functions make no decisions and cannot fail. The rules have already checked everything.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from . import events as e
from .events import ClockMoved
from .kinds import Health, SessionStatus, TaskStatus
from .outcomes import Accepted, LockAnswer
from .state import (
    Affinity,
    Claim,
    Final,
    Lesson,
    Lock,
    Session,
    State,
    Task,
    Waiter,
    drop,
    forget_oldest,
    shared,
)

# Sessions


def _session_registered(state: State, event: e.SessionRegistered) -> None:
    if event.session_id not in state.sessions:
        state.sessions[event.session_id] = _blank_session(event)
    session = state.changing_session(event.session_id)
    session.tier = event.tier
    session.provider = event.provider
    session.max_concurrent_tasks = event.max_concurrent_tasks
    session.lesson_id = event.lesson_id
    session.time_windows = event.time_windows
    session.capabilities = event.capabilities
    session.metadata = event.metadata
    session.accepts_push = event.accepts_push
    session.user = event.user
    session.status = event.status
    session.health = event.health
    session.consecutive_failures = event.consecutive_failures
    session.lease_token = event.lease_token
    session.lease_expires_ms = event.lease_expires_ms
    session.lease_ms = event.lease_ms
    session.last_heartbeat_ms = state.clock_ms
    session.last_heartbeat_stamp_ms = state.stamp_ms
    session.offline_since = 0
    if event.how != "resumed":
        session.registered_stamp_ms = state.stamp_ms
    state.index_session(session)


def _blank_session(event: e.SessionRegistered) -> Session:
    return Session(
        session_id=event.session_id,
        session_name=event.session_name,
        tier=event.tier,
        provider=event.provider,
        status=event.status,
        health=event.health,
        lesson_id="",
        time_windows=(),
        capabilities=(),
        metadata="{}",
        accepts_push=False,
        user="",
        max_concurrent_tasks=event.max_concurrent_tasks,
        current_task_count=0,
        consecutive_failures=0,
        tasks_completed=0,
        tasks_failed=0,
        busy_ms=0,
        load_milli=-1,
        lease_token=0,
        lease_expires_ms=0,
        last_heartbeat_ms=0,
        last_heartbeat_stamp_ms=0,
        registered_stamp_ms=0,
        offline_since=0,
        directives=(),
    )


def _session_renewed(state: State, event: e.SessionRenewed) -> None:
    session = state.changing_session(event.session_id)
    session.lease_expires_ms = event.lease_expires_ms
    session.health = event.health
    session.load_milli = event.load_milli
    session.last_heartbeat_ms = state.clock_ms
    session.last_heartbeat_stamp_ms = state.stamp_ms
    if event.delivered:
        session.directives = session.directives[event.delivered :]
    state.deadlines.sessions.touch(session.session_id, session.next_due_ms(state.policy))


def _session_updated(state: State, event: e.SessionUpdated) -> None:
    session = state.changing_session(event.session_id)
    session.max_concurrent_tasks = event.max_concurrent_tasks
    session.lesson_id = event.lesson_id
    session.time_windows = event.time_windows
    session.capabilities = event.capabilities
    session.metadata = event.metadata
    session.accepts_push = event.accepts_push


def _session_status_changed(state: State, event: e.SessionStatusChanged) -> None:
    session = state.changing_session(event.session_id)
    session.status = event.status
    session.consecutive_failures = event.consecutive_failures


def _session_health_changed(state: State, event: e.SessionHealthChanged) -> None:
    session = state.changing_session(event.session_id)
    session.health = event.health
    session.consecutive_failures = event.consecutive_failures
    state.deadlines.sessions.touch(session.session_id, session.next_due_ms(state.policy))


def _session_failed(state: State, event: e.SessionFailed) -> None:
    session = state.changing_session(event.session_id)
    session.status = SessionStatus.FAILED
    session.consecutive_failures = event.consecutive_failures


def _session_ended(state: State, event: e.SessionExpired | e.SessionDeregistered) -> None:
    session = state.changing_session(event.session_id)
    session.status = SessionStatus.OFFLINE
    session.health = Health.UNHEALTHY
    session.lease_token = 0
    session.directives = ()
    session.offline_since = state.next_revision
    state.index_session(session)


def _session_forgotten(state: State, event: e.SessionForgotten) -> None:
    del state.sessions[event.session_id]
    del state.names_index[event.session_name]
    del state.offline_index[event.session_id]
    state.affinities.pop(event.session_id, None)


def _session_counted(state: State, event: e.SessionCounted) -> None:
    session = state.changing_session(event.session_id)
    session.status = event.status
    session.current_task_count = event.current_task_count
    session.consecutive_failures = event.consecutive_failures
    session.tasks_completed = event.tasks_completed
    session.tasks_failed = event.tasks_failed
    session.busy_ms = event.busy_ms


def _directive_queued(state: State, event: e.DirectiveQueued) -> None:
    session = state.changing_session(event.session_id)
    session.directives = (*session.directives, event.directive)


def _assignments_delivered(state: State, event: e.AssignmentsDelivered) -> None:
    for task_id in event.task_ids:
        _mark_delivered(state, state.changing_task(task_id))


# Tasks


def _task_enqueued(state: State, event: e.TaskEnqueued) -> None:
    task = Task(
        task_id=event.task_id,
        spec=shared(event.spec),
        status=TaskStatus.PENDING,
        order_ms=event.order_ms,
        order_seq=event.order_seq,
        run_after_ms=event.run_after_ms,
        waiting_on=event.waiting_on,
        attempt=0,
        retry_count=0,
        handbacks=0,
        enqueued_ms=state.clock_ms,
        enqueued_stamp_ms=state.stamp_ms,
    )
    state.tasks[event.task_id] = task
    state.index_task(task)


def _task_updated(state: State, event: e.TaskUpdated) -> None:
    task = state.changing_task(event.task_id)
    state.unindex_task(task)
    task.spec = event.spec
    task.run_after_ms = event.run_after_ms
    task.order_ms = event.order_ms
    state.index_task(task)


def _task_ready(state: State, event: e.TaskReady) -> None:
    task = state.changing_task(event.task_id)
    state.unindex_task(task)
    task.run_after_ms = 0
    state.index_task(task)


def _dependency_met(state: State, event: e.DependencyMet) -> None:
    task = state.changing_task(event.task_id)
    drop(state.dependents_index, event.depends_on, task.task_id)
    position = task.waiting_on.index(event.depends_on)
    task.waiting_on = task.waiting_on[:position] + task.waiting_on[position + 1 :]
    if not task.waiting_on:  # until then, its other dependencies and its delay are indexed already
        state.index_task(task)


def _task_claimed(state: State, event: e.TaskClaimed) -> None:
    task = state.changing_task(event.task_id)
    state.queue.discard(task.task_id)
    task.status = TaskStatus.ASSIGNED
    task.attempt = event.attempt
    task.claim = claim = Claim(
        session_id=event.session_id,
        session_name=event.session_name,
        token=event.claim_token,
        claimed_ms=state.clock_ms,
        claimed_stamp_ms=state.stamp_ms,
        expires_ms=event.expires_ms,
        deadline_ms=event.deadline_ms,
        is_delivered=not event.pushed,
    )
    state.index_claim(task.task_id, claim)


def _task_started(state: State, event: e.TaskStarted) -> None:
    task = state.changing_task(event.task_id)
    task.status = TaskStatus.IN_PROGRESS
    _mark_delivered(state, task)


def _task_renewed(state: State, event: e.TaskRenewed) -> None:
    task = state.changing_task(event.task_id)
    claim = _mark_delivered(state, task)
    claim.expires_ms = event.expires_ms
    claim.percent = event.percent
    claim.note = event.note
    state.deadlines.tasks.touch(task.task_id, task.next_due_ms())


def _mark_delivered(state: State, task: Task) -> Claim:
    claim = task.claim
    assert claim is not None, f"task {task.task_id} is claimed"
    if not claim.is_delivered:
        claim.is_delivered = True
        drop(state.undelivered_index, claim.session_id, task.task_id)
    return claim


_STATUS_AFTER: dict[type, TaskStatus] = {
    e.TaskCompleted: TaskStatus.COMPLETED,
    e.TaskFailed: TaskStatus.FAILED,
    e.TaskCancelled: TaskStatus.CANCELLED,
}


def _task_ended(state: State, event: e.TaskCompleted | e.TaskFailed | e.TaskCancelled) -> None:
    task = state.tasks.pop(event.task_id)
    state.unindex_task(task)
    state.finals[event.task_id] = Final(
        task_id=event.task_id,
        status=_STATUS_AFTER[type(event)],
        claim_token=event.claim_token,
        attempt=event.attempt,
        retry_count=event.retry_count,
        lesson_id=event.lesson_id,
        revision=state.next_revision,
    )
    if len(state.finals) > state.policy.remembered_finals:
        forgotten = forget_oldest(state.finals, state.policy.remembered_finals)
        state.forgotten_revision = max(state.forgotten_revision, forgotten[-1].revision)


def _task_requeued(state: State, event: e.TaskRequeued) -> None:
    task = state.changing_task(event.task_id)
    state.unindex_task(task)
    task.status = TaskStatus.PENDING
    task.claim = None
    task.retry_count = event.retry_count
    task.handbacks = event.handbacks
    task.run_after_ms = event.run_after_ms
    state.index_task(task)


def _task_retried(state: State, event: e.TaskRetried) -> None:
    state.finals.pop(event.task_id, None)
    task = Task(
        task_id=event.task_id,
        spec=shared(event.spec),
        status=TaskStatus.PENDING,
        order_ms=event.order_ms,
        order_seq=event.order_seq,
        run_after_ms=0,
        waiting_on=event.waiting_on,
        attempt=event.attempt,
        retry_count=0,
        handbacks=0,
        enqueued_ms=state.clock_ms,
        enqueued_stamp_ms=state.stamp_ms,
    )
    state.tasks[event.task_id] = task
    state.index_task(task)


def _task_deleted(state: State, event: e.TaskDeleted) -> None:
    task = state.tasks.pop(event.task_id, None)
    if task is not None:
        state.unindex_task(task)
    state.finals.pop(event.task_id, None)
    if event.is_remembered:
        state.deleted[event.task_id] = state.next_revision
    if len(state.deleted) > state.policy.remembered_finals:
        revisions = forget_oldest(state.deleted, state.policy.remembered_finals)
        state.forgotten_revision = max(state.forgotten_revision, revisions[-1])


# Lessons


def _lesson_progressed(state: State, event: e.LessonProgressed) -> None:
    state.lessons[event.lesson_id] = Lesson(
        lesson_id=event.lesson_id,
        tasks_total=event.tasks_total,
        tasks_completed=event.tasks_completed,
        tasks_failed=event.tasks_failed,
        started=event.started,
        archived=event.archived,
    )


def _lesson_deleted(state: State, event: e.LessonDeleted) -> None:
    state.lessons.pop(event.lesson_id, None)
    for task in state.tasks.values():
        if task.spec.lesson_id == event.lesson_id:
            state.changing_task(task.task_id)
            state.unindex_task(task)
            task.spec = msgspec.structs.replace(task.spec, lesson_id="")
            state.index_task(task)
    for final in [final for final in state.finals.values() if final.lesson_id == event.lesson_id]:
        state.finals[final.task_id] = msgspec.structs.replace(final, lesson_id="")
    for session in state.sessions.values():
        if session.lesson_id == event.lesson_id:
            state.changing_session(session.session_id).lesson_id = ""
    for session_id in [key for key, rows in state.affinities.items() if event.lesson_id in rows]:
        _drop_affinity(state, session_id, event.lesson_id)


# Locks


def _lock_acquired(state: State, event: e.LockAcquired) -> None:
    lock = state.locks.get(event.lock_key)
    waiters = () if lock is None else _leave_queue(state, lock, event.owner_id)
    lock = Lock(
        lock_key=event.lock_key,
        owner_id=event.owner_id,
        fencing_token=event.fencing_token,
        acquired_ms=state.clock_ms,
        acquired_stamp_ms=state.stamp_ms,
        expires_ms=event.expires_ms,
        ttl_ms=event.ttl_ms,
        renewed_count=0,
        metadata=event.metadata,
        waiters=waiters,
    )
    state.locks[event.lock_key] = lock
    state.index_holder(lock)
    if event.request_id in state.remembered:
        answer = LockAnswer(
            state="held",
            lock_key=event.lock_key,
            owner_id=event.owner_id,
            fencing_token=event.fencing_token,
            expires_ms=event.expires_ms,
            ttl_ms=event.ttl_ms,
        )
        _answer_waiter(state, event.request_id, answer)


def _answer_waiter(state: State, request_id: bytes, answer: LockAnswer) -> None:
    """Replace a queued request's remembered outcome, so that a retry learns how the wait ended."""
    state.remembered[request_id] = Accepted(revision=state.next_revision, value=answer)


def _lock_queued(state: State, event: e.LockQueued) -> None:
    lock = state.changing_lock(event.lock_key)
    waiter = Waiter(
        owner_id=event.owner_id,
        request_id=event.request_id,
        wait_expires_ms=event.wait_expires_ms,
        ttl_ms=event.ttl_ms,
        metadata=event.metadata,
    )
    positions = [position for position, other in enumerate(lock.waiters) if other.owner_id == event.owner_id]
    if positions:
        lock.waiters = (*lock.waiters[: positions[0]], waiter, *lock.waiters[positions[0] + 1 :])
    else:
        lock.waiters = (*lock.waiters, waiter)
    state.index_waiter(lock.lock_key, waiter)


def _lock_renewed(state: State, event: e.LockRenewed) -> None:
    lock = state.changing_lock(event.lock_key)
    lock.expires_ms = event.expires_ms
    lock.ttl_ms = event.ttl_ms
    lock.renewed_count = event.renewed_count
    lock.metadata = event.metadata
    state.deadlines.locks.touch(lock.lock_key, lock.expires_ms)


def _lock_freed(state: State, event: e.LockReleased | e.LockExpired) -> None:
    """Clear the lock's owner. If anyone waits, the same command goes on to grant it to the first waiter."""
    lock = state.changing_lock(event.lock_key)
    drop(state.owned_locks_index, lock.owner_id, lock.lock_key)
    lock.owner_id = ""
    _delete_if_unused(state, lock)


def _lock_wait_expired(state: State, event: e.LockWaitExpired) -> None:
    lock = state.changing_lock(event.lock_key)
    lock.waiters = _leave_queue(state, lock, event.owner_id)
    _delete_if_unused(state, lock)
    if event.request_id in state.remembered:
        answer = LockAnswer(state="expired", lock_key=event.lock_key, owner_id=event.owner_id)
        _answer_waiter(state, event.request_id, answer)


def _leave_queue(state: State, lock: Lock, owner_id: str) -> tuple[Waiter, ...]:
    """Remove a waiter from the index, and return the remaining waiters.

    Slicing keeps this fast: the waiter is nearly always the first, and a whole queue may time out in one
    tick.
    """
    drop(state.waited_locks_index, owner_id, lock.lock_key)
    for position, waiter in enumerate(lock.waiters):
        if waiter.owner_id == owner_id:
            return lock.waiters[:position] + lock.waiters[position + 1 :]
    return lock.waiters


def _delete_if_unused(state: State, lock: Lock) -> None:
    if not lock.owner_id and not lock.waiters:
        del state.locks[lock.lock_key]
        state.deadlines.locks.touch(lock.lock_key, None)


# Affinity


def _affinity_changed(state: State, event: e.AffinityEvent) -> None:
    # Share the lesson's own id string among all sessions. A claim reads dozens of these keys, and shared
    # strings stay in the CPU cache.
    lesson = state.lessons.get(event.lesson_id)
    lesson_id = event.lesson_id if lesson is None else lesson.lesson_id
    state.affinities.setdefault(event.session_id, {})[lesson_id] = Affinity(
        affinity_id=event.affinity_id,
        session_id=event.session_id,
        lesson_id=lesson_id,
        score_milli=event.score_milli,
        window_start_ms=event.window_start_ms,
        window_end_ms=event.window_end_ms,
        last_used_ms=event.last_used_ms,
    )


def _affinity_deleted(state: State, event: e.AffinityDeleted) -> None:
    _drop_affinity(state, event.session_id, event.lesson_id)


def _drop_affinity(state: State, session_id: str, lesson_id: str) -> None:
    rows = state.affinities[session_id]
    del rows[lesson_id]
    if not rows:
        del state.affinities[session_id]


# Cluster


def _term_started(state: State, event: e.TermStarted) -> None:
    state.term = event.term
    state.extended_until_ms = event.until_ms
    for session in state.sessions.values():
        if session.is_online:
            state.changing_session(session.session_id)
            session.lease_expires_ms += event.extended_ms
            session.last_heartbeat_ms += event.extended_ms
    for task_ids in state.claims_index.values():
        for task_id in task_ids:
            claim = state.changing_task(task_id).claim
            assert claim is not None, f"task {task_id} is in a claims index without a claim"
            claim.expires_ms += event.extended_ms
            claim.deadline_ms += event.extended_ms if claim.deadline_ms else 0
    for lock in state.locks.values():
        state.changing_lock(lock.lock_key)
        lock.expires_ms += event.extended_ms
        if lock.waiters:
            lock.waiters = tuple(
                msgspec.structs.replace(waiter, wait_expires_ms=waiter.wait_expires_ms + event.extended_ms)
                for waiter in lock.waiters
            )
    state.deadlines.sessions.postpone(event.extended_ms)
    state.deadlines.locks.postpone(event.extended_ms)


def _policy_changed(state: State, event: e.PolicyChanged) -> None:
    """Apply new limits and thresholds from now on. Deadlines that were already granted do not change."""
    state.policy = event.policy
    state.ring.resize(event.policy.event_ring)
    for session in state.sessions.values():
        state.deadlines.sessions.touch(session.session_id, session.next_due_ms(state.policy))


def _revision_raised(state: State, event: e.RevisionRaised) -> None:
    if event.outdates_locks:
        state.outdated_revision = state.revision
    state.set_revision(event.revision - 1)


def _stamp_corrected(state: State, event: e.StampCorrected) -> None:
    state.stamp_ms = event.stamp_ms


def _clock_moved(state: State, event: ClockMoved) -> None:
    state.clock_ms = event.clock_ms


EVOLVE: dict[type, Callable[[State, Any], None]] = {
    e.SessionRegistered: _session_registered,
    e.SessionRenewed: _session_renewed,
    e.SessionUpdated: _session_updated,
    e.SessionStatusChanged: _session_status_changed,
    e.SessionHealthChanged: _session_health_changed,
    e.SessionFailed: _session_failed,
    e.SessionExpired: _session_ended,
    e.SessionDeregistered: _session_ended,
    e.SessionForgotten: _session_forgotten,
    e.SessionCounted: _session_counted,
    e.DirectiveQueued: _directive_queued,
    e.AssignmentsDelivered: _assignments_delivered,
    e.TaskEnqueued: _task_enqueued,
    e.TaskUpdated: _task_updated,
    e.TaskReady: _task_ready,
    e.DependencyMet: _dependency_met,
    e.TaskClaimed: _task_claimed,
    e.TaskStarted: _task_started,
    e.TaskRenewed: _task_renewed,
    e.TaskCompleted: _task_ended,
    e.TaskRequeued: _task_requeued,
    e.TaskFailed: _task_ended,
    e.TaskCancelled: _task_ended,
    e.TaskRetried: _task_retried,
    e.TaskDeleted: _task_deleted,
    e.LessonProgressed: _lesson_progressed,
    e.LessonDeleted: _lesson_deleted,
    e.LockAcquired: _lock_acquired,
    e.LockQueued: _lock_queued,
    e.LockRenewed: _lock_renewed,
    e.LockReleased: _lock_freed,
    e.LockExpired: _lock_freed,
    e.LockWaitExpired: _lock_wait_expired,
    e.AffinityChanged: _affinity_changed,
    e.AffinityUsed: _affinity_changed,
    e.AffinityDeleted: _affinity_deleted,
    e.TermStarted: _term_started,
    e.PolicyChanged: _policy_changed,
    e.RevisionRaised: _revision_raised,
    e.StampCorrected: _stamp_corrected,
    ClockMoved: _clock_moved,
}
