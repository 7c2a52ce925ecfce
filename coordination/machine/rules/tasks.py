"""Rules for tasks. A task is always pending, claimed by one live session, or final; it is never lost."""

import msgspec

from coordination.machine.commands import (
    COMPLETIONS_MAX,
    TaskAssign,
    TaskCancel,
    TaskClaim,
    TaskComplete,
    TaskDelete,
    TaskEnqueue,
    TaskFail,
    TaskRenew,
    TaskRetry,
    TasksComplete,
    TaskSpec,
    TaskStart,
    TaskUpdate,
)
from coordination.machine.events import (
    AssignmentsDelivered,
    TaskDeleted,
    TaskEnqueued,
    TaskRetried,
    TaskStarted,
    TaskUpdated,
)
from coordination.machine.kinds import AttemptOutcome, DependencyPolicy, RejectionCode, TaskStatus
from coordination.machine.outcomes import ClaimAnswer, CompletedAnswer, Grant, RefusedTask, TaskAnswer
from coordination.machine.scoring import (
    best_session,
    obstacles,
    push_sessions,
    tasks_for,
    why_ineligible,
)
from coordination.machine.scoring import why_unavailable as why_session_unavailable
from coordination.machine.state import Final, Session, State, Task

from .counters import count_lesson, count_session, uncount_final, use_affinity
from .decision import (
    MAX_ATTEMPTS,
    MAX_ID,
    MAX_PRIORITY,
    MAX_RETRIES,
    MAX_TEXT,
    Decision,
    Effects,
    Refusal,
    are_ids,
    invalid,
    is_duration,
    is_id,
)
from .endings import (
    cancel_task,
    claim_of,
    completion_event,
    fail_task,
    note_failure,
    requeue_or_fail,
    settle_completions,
    settle_dependents,
)
from .grants import claim_event, grant_of, renewal_event
from .sessions import leased_session, no_session

QUEUE_IS_FULL = "live tasks are all there can be"
"""The end of the message for a full queue. Callers match on it, since too many dependents is `overloaded` too."""

# Enqueueing


def enqueue(state: State, command: TaskEnqueue) -> Decision:
    """Enqueue a new task. For a known task, only report its current state."""
    task_id, spec = command.task_id, command.spec
    if task_id in state.tasks:
        return _answer(state, state.tasks[task_id], known=True)
    if task_id in state.finals:
        return _final_answer(state.finals[task_id])
    refusal = _why_not_enqueue(state, command)
    if refusal is not None:
        return refusal
    waiting_on, failed = _classify_dependencies(state, command) if command.depends_on else ((), ())
    yield TaskEnqueued(
        task_id=task_id,
        spec=spec,
        waiting_on=waiting_on,
        run_after_ms=state.clock_ms + command.delay_ms if command.delay_ms else 0,
        order_ms=order_ms(state, spec.priority, state.clock_ms),
        order_seq=state.next_revision,
    )
    yield from count_lesson(state, spec.lesson_id, total=1)
    if failed and spec.on_dependency_failure is DependencyPolicy.FAIL:
        task = state.tasks[task_id]
        yield from fail_task(state, task, AttemptOutcome.NONE, f"dependency {failed[0]} did not complete")
        return TaskAnswer(task_id=task_id, status=TaskStatus.FAILED)
    return TaskAnswer(task_id=task_id, status=TaskStatus.PENDING, run_after_ms=command.delay_ms)


def order_ms(state: State, priority: int, enqueued_ms: int) -> int:
    """Return the queue position, smallest first. One priority level is worth one step of waiting time."""
    return enqueued_ms - priority * state.policy.priority_step_ms


def _why_not_enqueue(state: State, command: TaskEnqueue) -> Refusal | None:
    problem = _why_invalid(command.task_id, command.spec)
    if problem:
        return invalid(problem)
    if not is_duration(command.delay_ms):
        return invalid("delay_ms must be 0 to ten years")
    if not are_ids(command.depends_on, state.policy.max_dependencies):
        return invalid(f"depends_on must be at most {state.policy.max_dependencies} ids")
    if command.task_id in command.depends_on:
        return Refusal(RejectionCode.DEPENDENCY_CYCLE, f"task {command.task_id} depends on itself")
    if command.task_id in state.deleted:
        return Refusal(RejectionCode.CONFLICT, f"task {command.task_id} was deleted")
    if _is_forgotten(state, command.seen_revision):
        return _stale_row(state, command.task_id)
    if len(state.tasks) >= state.policy.max_tasks:
        return Refusal(RejectionCode.OVERLOADED, f"{len(state.tasks)} {QUEUE_IS_FULL}")
    return _why_not_depend(state, command)


def _why_not_depend(state: State, command: TaskEnqueue | TaskRetry) -> Refusal | None:
    """Check that all dependencies are known. This rules out cycles: their first task names an unknown one."""
    if not command.depends_on:
        return None
    reported = {*command.done_depends, *command.failed_depends}
    for dependency in command.depends_on:
        if dependency in state.tasks:
            if len(state.dependents_index.get(dependency, ())) >= state.policy.max_dependents:
                return Refusal(RejectionCode.OVERLOADED, f"too many tasks depend on {dependency}")
        elif dependency not in state.finals and dependency not in reported:
            return Refusal(
                RejectionCode.UNKNOWN_DEPENDENCY,
                f"task {command.task_id} depends on {dependency}, which is not known here",
                {"depends_on": dependency},
            )
    return None


def _classify_dependencies(
    state: State, command: TaskEnqueue | TaskRetry
) -> tuple[tuple[str, ...], list[str]]:
    """Return the dependencies still to wait for, and those that failed or were cancelled.

    The machine's record overrides the database row, which may be older. The exception is a row that says
    completed: completion is permanent, so a machine that recorded a failure was restored from a backup.
    """
    waiting: dict[str, None] = {}
    failed = []
    for dependency in command.depends_on:
        final = state.finals.get(dependency)
        if dependency in state.tasks:
            waiting[dependency] = None
        elif dependency in command.done_depends and state.rules_version >= 2:
            continue
        elif dependency in command.failed_depends if final is None else not _is_completed(final):
            failed.append(dependency)
    return tuple(waiting), failed


def _is_completed(final: Final) -> bool:
    return final.status is TaskStatus.COMPLETED


def _is_forgotten(state: State, seen_revision: int) -> bool:
    return 0 < seen_revision < state.forgotten_revision


def _stale_row(state: State, task_id: str) -> Refusal:
    return Refusal(
        RejectionCode.CONFLICT,
        f"the row of task {task_id} was read before revision {state.forgotten_revision}; read it again",
        {"forgotten_revision": state.forgotten_revision},
    )


def update(state: State, command: TaskUpdate) -> Decision:
    """Change a pending task."""
    task = state.tasks.get(command.task_id)
    if task is None:
        return _not_live(state, command.task_id)
    if task.status is not TaskStatus.PENDING:
        return _not_pending(task)
    if command.if_run_after_ms not in (None, task.run_after_ms):
        return Refusal(RejectionCode.CONFLICT, f"the delay of task {task.task_id} has changed")
    spec = msgspec.structs.replace(
        task.spec,
        priority=task.spec.priority if command.priority is None else command.priority,
        target_session=task.spec.target_session if command.target_session is None else command.target_session,
        max_retries=task.spec.max_retries if command.max_retries is None else command.max_retries,
    )
    problem = _why_invalid(task.task_id, spec)
    if problem:
        return invalid(problem)
    if command.delay_ms is not None and not is_duration(command.delay_ms):
        return invalid("delay_ms must be 0 to ten years")
    if spec.max_retries < task.retry_count:
        return invalid(f"task {task.task_id} has been retried {task.retry_count} times")
    run_after_ms = task.run_after_ms
    if command.delay_ms is not None:
        run_after_ms = state.clock_ms + command.delay_ms if command.delay_ms else 0
    yield TaskUpdated(
        task_id=task.task_id,
        spec=spec,
        run_after_ms=run_after_ms,
        order_ms=order_ms(state, spec.priority, task.enqueued_ms),
    )
    return _answer(state, task)


def retry(state: State, command: TaskRetry) -> Decision:
    """Queue a failed or cancelled task again, waiting for its dependencies.

    This cannot close a cycle, because nothing waits for a final task.
    """
    final = state.finals.get(command.task_id)
    # Completion is permanent. If the machine disagrees with the row, it was restored from a backup.
    is_completed = command.row_status is TaskStatus.COMPLETED and state.rules_version >= 2
    status = command.row_status if final is None or is_completed else final.status
    if command.task_id in state.tasks:
        return _not_final(state.tasks[command.task_id])
    if command.task_id in state.deleted:
        return _not_live(state, command.task_id)
    if status not in (TaskStatus.FAILED, TaskStatus.CANCELLED):
        return Refusal(
            RejectionCode.CONFLICT, f"task {command.task_id} is {status}", {"status": status.value}
        )
    refusal = _why_not_retry(state, command)
    if refusal is not None:
        return refusal
    waiting_on, failed = _classify_dependencies(state, command)
    if failed and command.spec.on_dependency_failure is DependencyPolicy.FAIL:
        return Refusal(
            RejectionCode.CONFLICT,
            f"task {command.task_id} depends on {failed[0]}, which did not complete: retry that first",
            {"depends_on": failed[0]},
        )
    yield TaskRetried(
        task_id=command.task_id,
        spec=command.spec,
        was=status,
        attempt=max(final.attempt if final else 0, command.attempts),
        order_ms=order_ms(state, command.spec.priority, state.clock_ms),
        order_seq=state.next_revision,
        waiting_on=waiting_on,
        reason=command.reason[:MAX_TEXT],
    )
    yield from uncount_final(state, final.lesson_id if final else command.spec.lesson_id, status)
    yield from count_lesson(state, command.spec.lesson_id, total=1)
    return _answer(state, state.tasks[command.task_id])


def _why_not_retry(state: State, command: TaskRetry) -> Refusal | None:
    problem = _why_invalid(command.task_id, command.spec)
    if problem:
        return invalid(problem)
    if not 0 <= command.attempts <= MAX_ATTEMPTS:
        return invalid(f"attempts must be 0 to {MAX_ATTEMPTS}")
    if not are_ids(command.depends_on, state.policy.max_dependencies):
        return invalid(f"depends_on must be at most {state.policy.max_dependencies} ids")
    if command.task_id not in state.finals and _is_forgotten(state, command.seen_revision):
        return _stale_row(state, command.task_id)
    if len(state.tasks) >= state.policy.max_tasks:
        return Refusal(RejectionCode.OVERLOADED, f"{len(state.tasks)} {QUEUE_IS_FULL}")
    return _why_not_depend(state, command)


# Claiming


def claim(state: State, command: TaskClaim) -> Decision:
    """Deliver the session's undelivered assignments, then claim the best tasks that fit it."""
    session = leased_session(state, command.session_name, command.lease_token)
    if isinstance(session, Refusal):
        return session
    if not 1 <= command.max_tasks <= state.policy.max_grants:
        return invalid(f"max must be 1 to {state.policy.max_grants}")
    if not are_ids(command.task_types):
        return invalid("task_types must be at most 100 names")
    grants: list[Grant] = []
    if session.session_id in state.undelivered_index:
        pushed = state.undelivered_tasks(session.session_id)[: command.max_tasks]
        yield AssignmentsDelivered(
            session_id=session.session_id,
            session_name=session.session_name,
            task_ids=tuple(task.task_id for task in pushed),
        )
        grants.extend(grant_of(state, task) for task in pushed)
    reason = why_session_unavailable(session, state.stamp_ms)
    if not reason and len(grants) < command.max_tasks:
        yield from _pull(state, session, command, grants)
    return ClaimAnswer(
        session_id=session.session_id,
        grants=tuple(grants),
        reason="" if grants else reason or "nothing_pending",
    )


def finds_nothing(state: State, command: TaskClaim) -> bool:
    """Return whether a valid `claim` would be accepted but grant nothing. This changes no state."""
    session = leased_session(state, command.session_name, command.lease_token)
    if isinstance(session, Refusal) or session.session_id in state.undelivered_index:
        return False
    if not state.queue or why_session_unavailable(session, state.stamp_ms):
        return True
    return next(tasks_for(state, session, command.task_types), None) is None


def _pull(state: State, session: Session, command: TaskClaim, grants: list[Grant]) -> Effects:
    """Claim tasks until the request is satisfied, the session is full, or nothing else fits."""
    room = session.max_concurrent_tasks - session.current_task_count
    lessons: dict[str, None] = {}
    for task_id, bonus_ms in tasks_for(state, session, command.task_types):
        task = state.tasks[task_id]
        yield claim_event(state, session, task, pushed=False, score=bonus_ms)
        lesson_id = task.spec.lesson_id
        if lesson_id not in lessons:
            lessons[lesson_id] = None
            yield from count_lesson(state, lesson_id, started=True)
        grants.append(grant_of(state, task))
        room -= 1
        if room <= 0 or len(grants) >= command.max_tasks:
            break
    if lessons:
        for lesson_id in lessons:
            yield from use_affinity(state, session, lesson_id)
        yield count_session(state, session)


def assign(state: State, command: TaskAssign) -> Decision:
    """Push a task to a session. Checking and claiming in one command keeps two planners from overfilling it."""
    task = state.tasks.get(command.task_id)
    if task is None:
        return _not_live(state, command.task_id)
    if not task.is_claimable:
        return Refusal(
            RejectionCode.CONFLICT,
            f"task {task.task_id}: {', '.join(obstacles(task))}",
            {"status": task.status.value},
        )
    if command.session_name:
        session = state.session_named(command.session_name)
        if session is None:
            return no_session(command.session_name)
        reasons = why_ineligible(session, task, state.stamp_ms)
        if reasons or not session.accepts_push:
            why = ", ".join(reasons) or "takes no pushed tasks"
            return Refusal(RejectionCode.CONFLICT, f"session {session.session_name}: {why}")
        sessions = [session]
    else:
        sessions = push_sessions(state)
    choice = best_session(state, task, sessions)
    if choice is None:
        return Refusal(RejectionCode.CONFLICT, f"no session can be given task {task.task_id} now")
    session, score = choice
    delivery_ms = session.heartbeat_interval_ms(state.policy) if command.allows_for_delivery else 0
    yield claim_event(state, session, task, pushed=True, score=score.total, delivery_ms=delivery_ms)
    yield from count_lesson(state, task.spec.lesson_id, started=True)
    yield from use_affinity(state, session, task.spec.lesson_id)
    yield count_session(state, session)
    return _answer(state, task)


# While claimed


def start(state: State, command: TaskStart) -> Decision:
    """Mark a claimed task as in progress. Repeating this changes nothing."""
    task = _claimed_task(state, command.task_id, command.claim_token)
    if isinstance(task, Refusal):
        return task
    if task.status is TaskStatus.IN_PROGRESS:
        return _answer(state, task, known=True)
    holder = claim_of(task)
    yield TaskStarted(
        task_id=task.task_id,
        session_id=holder.session_id,
        session_name=holder.session_name,
        claim_token=holder.token,
    )
    return _answer(state, task)


def renew(state: State, command: TaskRenew) -> Decision:
    """Extend a claim and record its progress."""
    task = _claimed_task(state, command.task_id, command.claim_token)
    if isinstance(task, Refusal):
        return task
    if not -1 <= command.percent <= 100:
        return invalid("percent must be 0 to 100")
    if len(command.note) > MAX_ID:
        return invalid(f"note must be at most {MAX_ID} characters")
    yield renewal_event(state, task, percent=command.percent, note=command.note)
    return _answer(state, task)


def complete(state: State, command: TaskComplete) -> Decision:
    """Complete a task. Repeating this with the same token succeeds again and changes nothing."""
    task = _claimed_task(state, command.task_id, command.claim_token)
    if isinstance(task, Refusal):
        final = _completed_before(state, command.task_id, command.claim_token)
        return task if final is None else _final_answer(final)
    done = completion_event(state, task)
    yield done
    session = state.sessions[done.session_id]
    yield count_session(state, session, completed=1, busy_ms=done.duration_ms, streak=0)
    yield from count_lesson(state, done.lesson_id, completed=1)
    yield from use_affinity(state, session, done.lesson_id, completed=1)
    if task.task_id in state.dependents_index:
        yield from settle_dependents(state, task.task_id, succeeded=True)
    return TaskAnswer(
        task_id=task.task_id,
        status=TaskStatus.COMPLETED,
        retry_count=task.retry_count,
        claim_token=command.claim_token,
    )


def complete_many(state: State, command: TasksComplete) -> Decision:
    """Complete each task as `complete` does, but update counters and affinities once, at the end."""
    if not 0 < len(command.tasks) <= COMPLETIONS_MAX:
        return invalid(f"tasks must be 1 to {COMPLETIONS_MAX}")
    done: list[Task] = []
    refused: list[RefusedTask] = []
    retry_counts: list[int] = []
    for place, held in enumerate(command.tasks):
        task = _claimed_task(state, held.task_id, held.claim_token)
        if isinstance(task, Refusal):
            final = _completed_before(state, held.task_id, held.claim_token)
            if final is not None:
                retry_counts.append(final.retry_count)
                continue
            refused.append(RefusedTask(place=place, code=task.code, detail=task.detail, data=task.data))
            retry_counts.append(0)
            continue
        yield completion_event(state, task)
        done.append(task)
        retry_counts.append(task.retry_count)
    yield from settle_completions(state, done)
    return CompletedAnswer(retry_counts=tuple(retry_counts), refused=tuple(refused))


def _completed_before(state: State, task_id: str, claim_token: int) -> Final | None:
    """Return the task's final record if it was already completed with this token."""
    final = state.finals.get(task_id)
    if final is None or final.status is not TaskStatus.COMPLETED or final.claim_token != claim_token:
        return None
    return final


def fail(state: State, command: TaskFail) -> Decision:
    """Record a failed attempt: retry after a backoff, or fail the task for good."""
    task = _claimed_task(state, command.task_id, command.claim_token)
    if isinstance(task, Refusal):
        return task
    error = command.error[:MAX_TEXT]
    session = state.sessions[claim_of(task).session_id]
    if command.retryable:
        seed = command.request_id or f"{task.task_id}:{command.claim_token}".encode()
        yield from requeue_or_fail(state, task, AttemptOutcome.FAILED, error, backoff_seed=seed)
    else:
        yield from fail_task(state, task, AttemptOutcome.FAILED, error)
    yield from note_failure(state, session, task.spec.lesson_id)
    if command.task_id in state.tasks:
        return _answer(state, task)
    # Do not look this up in `finals`: failing many dependents may already have evicted the task's record.
    return TaskAnswer(
        task_id=task.task_id,
        status=TaskStatus.FAILED,
        retry_count=task.retry_count,
        claim_token=command.claim_token,
    )


# Cancelling and deleting


def cancel(state: State, command: TaskCancel) -> Decision:
    """Cancel a live task. Cancelling a cancelled task succeeds and changes nothing."""
    task = state.tasks.get(command.task_id)
    if task is None:
        final = state.finals.get(command.task_id)
        if final is not None and final.status is TaskStatus.CANCELLED:
            return _final_answer(final)
        return _not_live(state, command.task_id)
    yield from cancel_task(state, task, command.reason[:MAX_TEXT])
    return TaskAnswer(task_id=task.task_id, status=TaskStatus.CANCELLED, retry_count=task.retry_count)


def delete(state: State, command: TaskDelete) -> Decision:
    """Delete a pending or final task, and remove it from its lesson's counters."""
    task = state.tasks.get(command.task_id)
    final = state.finals.get(command.task_id)
    if task is not None and task.status is not TaskStatus.PENDING:
        return _not_pending(task)
    if task is not None:
        status, lesson_id = task.status, task.spec.lesson_id
    elif final is not None:
        status, lesson_id = final.status, final.lesson_id
    elif (
        command.row_status is not None
        and command.row_status.is_final
        and command.task_id not in state.deleted
    ):
        status, lesson_id = command.row_status, command.lesson_id
    else:
        return _not_live(state, command.task_id)
    yield TaskDeleted(
        task_id=command.task_id, was=status, lesson_id=lesson_id, is_remembered=state.rules_version >= 2
    )
    if status is TaskStatus.PENDING:
        yield from count_lesson(state, lesson_id, total=-1)
    else:
        yield from uncount_final(state, lesson_id, status)
    yield from settle_dependents(state, command.task_id, succeeded=False)
    return TaskAnswer(task_id=command.task_id, status=status)


# Results and rejections


def _claimed_task(state: State, task_id: str, claim_token: int) -> Task | Refusal:
    """Return the task if `claim_token` is its live claim, else a rejection."""
    task = state.tasks.get(task_id)
    if task is not None and task.claim is not None and task.claim.token == claim_token:
        return task
    if task is None and task_id not in state.finals:
        return Refusal(RejectionCode.NOT_FOUND, f"there is no live task {task_id}")
    status = task.status if task is not None else state.finals[task_id].status
    return Refusal(
        RejectionCode.STALE_TOKEN,
        f"token {claim_token} is not that of a live claim on task {task_id}, which is {status}",
        {"status": status.value},
    )


def _not_live(state: State, task_id: str) -> Refusal:
    final = state.finals.get(task_id)
    if final is None:
        return Refusal(RejectionCode.NOT_FOUND, f"there is no live task {task_id}")
    return Refusal(
        RejectionCode.CONFLICT, f"task {task_id} is {final.status}", {"status": final.status.value}
    )


def _not_pending(task: Task) -> Refusal:
    return Refusal(
        RejectionCode.CONFLICT,
        f"task {task.task_id} is {task.status}, not pending",
        {"status": task.status.value},
    )


def _not_final(task: Task) -> Refusal:
    return Refusal(
        RejectionCode.CONFLICT,
        f"task {task.task_id} is {task.status}, not failed or cancelled",
        {"status": task.status.value},
    )


def _answer(state: State, task: Task, *, known: bool = False) -> TaskAnswer:
    holder = task.claim
    return TaskAnswer(
        task_id=task.task_id,
        status=task.status,
        retry_count=task.retry_count,
        claim_token=holder.token if holder else 0,
        expires_ms=holder.expires_ms if holder else 0,
        ttl_ms=grant_of(state, task).ttl_ms if holder else 0,
        run_after_ms=max(0, task.run_after_ms - state.clock_ms) if task.run_after_ms else 0,
        known=known,
    )


def _final_answer(final: Final) -> TaskAnswer:
    """Return the result for a task that had already finished."""
    return TaskAnswer(
        task_id=final.task_id,
        status=final.status,
        retry_count=final.retry_count,
        claim_token=final.claim_token,
        known=True,
    )


def _why_invalid(task_id: str, spec: TaskSpec) -> str:
    """Return a message about the first invalid field, or "" if all are valid."""
    if not is_id(task_id):
        return f"task_id must be 1 to {MAX_ID} characters"
    if not is_id(spec.task_type):
        return f"task_type must be 1 to {MAX_ID} characters"
    if abs(spec.priority) > MAX_PRIORITY:
        return f"priority must be -{MAX_PRIORITY} to {MAX_PRIORITY}"
    if not 0 <= spec.max_retries <= MAX_RETRIES:
        return f"max_retries must be 0 to {MAX_RETRIES}"
    if len(spec.lesson_id) > MAX_ID or len(spec.target_session) > MAX_ID or len(spec.tier) > MAX_ID:
        return f"lesson_id, target_session and tier must be at most {MAX_ID} characters"
    if not are_ids(spec.required_capabilities):
        return "required_capabilities must be at most 100 names"
    if not is_duration(spec.claim_ttl_ms) or not is_duration(spec.timeout_ms):
        return "claim_ttl_ms and timeout_ms must be 0 to ten years"
    return ""
