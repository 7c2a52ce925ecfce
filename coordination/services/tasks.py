"""Services for tasks after enqueueing: update, delete, retry, cancel, and the life of a claim.

The log carries neither payloads nor results. A claim reads its payloads from PostgreSQL after it is granted,
and a completion stores its result there before the command is submitted.
"""

import hashlib
import json
import time
import uuid
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

import msgspec
from django.db import Error as DatabaseError
from django.db import connection, transaction
from django.db.models import Max
from django.utils import timezone

from coordination.access import Caller
from coordination.errors import (
    CoordinationError,
    InvalidError,
    NotAvailable,
    NotFound,
    OutcomeUnknown,
    RejectedError,
    after_a_change,
)
from coordination.log.client import node_client
from coordination.log.protocol import sub_id
from coordination.machine import commands
from coordination.machine.kinds import FINAL, RejectionCode, TaskStatus
from coordination.machine.outcomes import ClaimAnswer, CompletedAnswer, Grant, Rejected, TaskAnswer
from coordination.models import DistributedTask, ProjectionState, TaskAttempt
from coordination.offers import dependencies_of, depends_of, spec_of
from coordination.projection import cancel_unqueued_dependants
from coordination.selectors import latest_revision, projected_revision, wait_until_projected
from coordination.services.cluster import OTHER_ROWS, has_other_rows
from coordination.services.enqueueing import sessions_named
from coordination.services.submitting import (
    Outcome,
    accepted,
    as_json_text,
    id_or_fresh,
    in_ms,
    ms_until,
    read_each,
    refusal,
    submit,
    submit_async,
    submit_one,
    verb,
)
from coordination.services.writable import require_writable, require_writable_async
from gaia_site.api.bodies import stored_bytes
from gaia_site.database.background import Batcher, in_database, in_database_slow, is_database_timeout
from gaia_site.database.statements import Statement

RESULT_BYTES_MAX = 1024 * 1024
ERROR_MESSAGE_MAX = 4_000
PAYLOAD_TRIES = 2
"""How often to try reading payloads. One lost connection is not an outage: a new one may work."""

Payloads = dict[str, str]
"""Payloads as JSON text by task id. Reading them gives None if PostgreSQL is unavailable."""


class ClaimedTask(msgspec.Struct, frozen=True):
    """A granted claim. `task_data` is None if PostgreSQL was unavailable."""

    id: uuid.UUID
    task_type: str
    task_data: Any
    attempt: int
    claim_token: int
    claim_expires_at: datetime
    claim_expires_in_s: float
    lesson_id: uuid.UUID | None
    timeout_s: float | None
    retry_count: int


class ClaimedTasks(msgspec.Struct, frozen=True):
    """The result of a claim request.

    If `tasks` is empty, `reason` says why: nothing_pending, no_room, paused, draining, failed, unhealthy and
    so on.
    """

    tasks: tuple[ClaimedTask, ...]
    reason: str
    revision: int


class Completion(msgspec.Struct, frozen=True):
    """A task's result, with the claim token that it is submitted under."""

    task_id: uuid.UUID
    claim_token: int
    result: Any = None


class TaskChange(msgspec.Struct, frozen=True):
    """The state of a task after a command, as the log reported it.

    `known` means that the change had already been made, so nothing happened. `complete_many` may omit it.
    """

    task_id: uuid.UUID
    status: str
    retry_count: int
    claim_token: int
    claim_expires_at: datetime | None
    claim_expires_in_s: float | None
    run_after: datetime | None
    revision: int
    known: bool = False


_Answer = TaskChange | CoordinationError


def _change(outcome: Outcome) -> TaskChange:
    answer, revision = accepted(outcome, TaskAnswer)
    return TaskChange(
        task_id=uuid.UUID(answer.task_id),
        status=answer.status.value,
        retry_count=answer.retry_count,
        claim_token=answer.claim_token,
        claim_expires_at=in_ms(answer.ttl_ms) if answer.ttl_ms else None,
        claim_expires_in_s=answer.ttl_ms / 1000 if answer.ttl_ms else None,
        run_after=in_ms(answer.run_after_ms) if answer.run_after_ms else None,
        revision=revision,
        known=answer.known,
    )


# Managing queued tasks


def update_task(
    task_id: uuid.UUID,
    *,
    by: Caller,
    priority: int | None = None,
    target_session: str | None = None,
    max_retries: int | None = None,
    run_after: datetime | None = None,
) -> TaskChange:
    """Change the given fields of a pending task. `target_session=""` means any session.

    Raises NotFound for an unknown session, which the task would wait for forever. Raises RejectedError
    `conflict` if the task is claimed, finished or not queued yet.
    """
    if target_session and target_session not in sessions_named({target_session}):
        raise NotFound("session", target_session)
    command = commands.TaskUpdate(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        task_id=str(task_id),
        priority=priority,
        target_session=target_session,
        max_retries=max_retries,
        delay_ms=None if run_after is None else ms_until(run_after),
    )
    return _change(_submit_changes([command], by)[0])


def _submit_changes(
    changes: Sequence[commands.TaskUpdate | commands.TaskCancel], by: Caller
) -> list[Outcome]:
    """Submit `changes` and return their outcomes.

    The state machine answers `not-found` for a task that is stored but not queued yet, and for a finished one
    that it has forgotten. Both tasks exist, so their outcomes are changed to `conflict`.
    """
    outcomes = submit(changes, by)
    unknown = {
        index: outcome
        for index, outcome in enumerate(outcomes)
        if isinstance(outcome, Rejected) and outcome.code is RejectionCode.NOT_FOUND
    }
    statuses = _unqueued_or_finished([changes[index].task_id for index in unknown]) if unknown else {}
    for index, outcome in unknown.items():
        task_id = changes[index].task_id
        if task_id in statuses:
            outcomes[index] = _conflict(task_id, statuses[task_id], outcome.revision)
    return outcomes


def _unqueued_or_finished(task_ids: Sequence[str]) -> dict[str, str]:
    """Return the status of each of these tasks that is not queued yet or has finished."""
    rows = DistributedTask.objects.unqueued() | DistributedTask.objects.filter(status__in=FINAL)
    return {str(pk): status for pk, status in rows.filter(pk__in=task_ids).values_list("pk", "status")}


def _conflict(task_id: str, status: str, revision: int) -> Rejected:
    if status == TaskStatus.PENDING:
        detail = f"task {task_id} is stored but not queued yet: try again shortly, or delete it"
        return Rejected(revision=revision, code=RejectionCode.CONFLICT, detail=detail)
    detail = f"task {task_id} is {status}"
    return Rejected(revision=revision, code=RejectionCode.CONFLICT, detail=detail, data={"status": status})


def delete_task(task_id: uuid.UUID, *, by: Caller) -> int:
    """Delete a pending or finished task and return the revision.

    Raises RejectedError `conflict` if the task is claimed, or if a dependant that should fail with it is not
    queued yet.
    """
    task = _row_of(task_id)
    _require_dependants_queued(task_id)
    command = commands.TaskDelete(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        task_id=str(task_id),
        row_status=TaskStatus(task.status),
        lesson_id=str(task.lesson_id or ""),
    )
    try:
        _, revision = submit_one(command, by, TaskAnswer)
    except RejectedError as refused:
        # The row can look unqueued merely because the projection lags. Only this rejection proves that the
        # state machine does not have the task.
        if refused.code == RejectionCode.NOT_FOUND and _delete_unqueued(task_id):
            return refused.revision
        raise
    # Do not return while the row exists. A new task with the same key would be deduplicated against it, and
    # then be deleted with it.
    try:
        wait_until_projected(revision, timeout_s=2.0)
    except NotAvailable:
        _delete_between_projection_steps(task_id)
    return revision


def _delete_between_projection_steps(task_id: uuid.UUID) -> None:
    """Delete the row on behalf of a lagging projection, between two of its steps.

    Raises OutcomeUnknown if the projection is stuck in a step.
    """
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SET LOCAL lock_timeout = '2s'")
            ProjectionState.hold()
            cancel_unqueued_dependants(cursor, [str(task_id)])
            DistributedTask.objects.filter(pk=task_id).delete()
    except DatabaseError as error:
        raise OutcomeUnknown(
            f"task {task_id} was deleted from the cluster, but not yet from the database"
        ) from error


def _require_dependants_queued(task_id: uuid.UUID) -> None:
    """Raise RejectedError if a task that should fail with this one is not queued yet.

    The state machine fails only the dependants that it knows. An unqueued one would lose the dependency when
    the row is deleted, and then run as if it had completed.
    """
    not_done = DistributedTask.objects.filter(pk=task_id).exclude(status="completed")
    rows = DistributedTask.objects.unqueued().filter(depends_on__in=not_done, on_dependency_failure="fail")
    unqueued = rows.values_list("pk", flat=True)
    if not unqueued.exists():
        return
    wait_until_projected(latest_revision(), timeout_s=2.0)  # the dependant may just have been queued
    if dependant := unqueued.first():
        detail = f"task {dependant} depends on {task_id} and is not queued yet: delete it first, or try again shortly"
        raise RejectedError(RejectionCode.CONFLICT, detail, {"task_id": str(dependant)})


def _delete_unqueued(task_id: uuid.UUID) -> bool:
    """Delete a task that was never queued. Return whether there was such a row."""
    row = DistributedTask.objects.unqueued().filter(pk=task_id)
    with transaction.atomic(), connection.cursor() as cursor:
        if not row.select_for_update().exists():
            return False
        cancel_unqueued_dependants(cursor, [str(task_id)])
        row.delete()
    return True


def retry(task_id: uuid.UUID, *, by: Caller, reason: str = "") -> TaskChange:
    """Requeue a failed or cancelled task and reset its retry count. It waits for its dependencies again.

    Raises RejectedError `conflict` if a dependency that would fail it is itself failed or cancelled.
    """
    command = _retry_commands([task_id], by.actor).get(task_id)
    if command is None:
        raise NotFound("task", task_id)
    command = msgspec.structs.replace(command, request_id=id_or_fresh(by.request_id), reason=reason)
    return _change(submit([command], by)[0])


def retry_many(task_ids: Sequence[uuid.UUID], *, by: Caller) -> list[TaskChange | CoordinationError]:
    """Retry tasks in order, in one request to the node. Return the change or the error for each.

    `by.request_id` is ignored.
    """
    retries = _retry_commands(task_ids, by.actor)
    answers = dict(zip(retries, read_each(submit(list(retries.values()), by), _change), strict=True))
    return [answers.get(task_id) or NotFound("task", task_id) for task_id in task_ids]


def _retry_commands(task_ids: Sequence[uuid.UUID], actor: str) -> dict[uuid.UUID, commands.TaskRetry]:
    """Build a retry command for each task that has a row, in order.

    Raises NotAvailable if the projection does not catch up.
    """
    # A retry rebuilds the task's spec from its row, so it would undo an update that is not projected yet.
    wait_until_projected(latest_revision())
    rows = DistributedTask.objects.filter(pk__in=task_ids)
    with transaction.atomic():
        if len(task_ids) > 1:  # the projection updates these rows in a different order, which could deadlock
            ProjectionState.hold()
        # Touch the rows, so that retention does not delete an old task while it is being retried.
        rows.update(updated_at=timezone.now())
    seen_revision = projected_revision()  # must be read before the rows
    tasks = rows.select_related("target_session").defer("task_data", "result").in_bulk()
    # Take the highest number and not the count, because a gap in the projection loses attempts.
    recorded = TaskAttempt.objects.filter(task_id__in=task_ids).order_by()
    attempts = dict(recorded.values_list("task_id").annotate(last=Max("attempt_number")))
    dependencies = dependencies_of(task_ids)
    return {
        task.pk: commands.TaskRetry(
            request_id=id_or_fresh(b""),
            actor=actor,
            task_id=str(task.pk),
            spec=spec_of(task),
            row_status=TaskStatus(task.status),
            seen_revision=seen_revision,
            attempts=attempts.get(task.pk, 0),
            **depends_of(dependencies[task.pk]),
        )
        for task in filter(None, map(tasks.get, task_ids))
    }


def cancel(task_id: uuid.UUID, *, by: Caller, reason: str = "") -> TaskChange:
    """Cancel a pending or claimed task. Its token stops working, and the next heartbeat tells its holder.

    Raises RejectedError `conflict` if the task has completed or failed, or is not queued yet.
    """
    return _change(_submit_changes([_cancel_command(task_id, reason, by.actor, by.request_id)], by)[0])


def cancel_many(
    task_ids: Sequence[uuid.UUID], *, by: Caller, reason: str = ""
) -> list[TaskChange | RejectedError]:
    """Cancel tasks in order, in one request to the node. Return the change or the rejection for each.

    `by.request_id` is ignored.
    """
    cancellations = [_cancel_command(task_id, reason, by.actor, b"") for task_id in task_ids]
    return read_each(_submit_changes(cancellations, by), _change)


def _cancel_command(task_id: uuid.UUID, reason: str, actor: str, request_id: bytes) -> commands.TaskCancel:
    return commands.TaskCancel(
        request_id=id_or_fresh(request_id), actor=actor, task_id=str(task_id), reason=reason
    )


def _row_of(task_id: uuid.UUID) -> DistributedTask:
    task = DistributedTask.objects.select_related("target_session").filter(pk=task_id).first()
    if task is None:
        raise NotFound("task", task_id)
    return task


# Claiming and finishing tasks


def claim(
    session_name: str,
    lease_token: int,
    *,
    by: Caller,
    max_tasks: int = 1,
    task_types: tuple[str, ...] = (),
    wait_s: float = 0.0,
    request_id: str = "",
) -> ClaimedTasks:
    """Claim the best tasks for a session. The result is empty if none is available within `wait_s`.

    A claim that repeats a `request_id` gets the same tasks for as long as the log remembers the outcome, like
    a receive from Amazon SQS with a `ReceiveRequestAttemptId`. It replaces `by.request_id`.

    Raises RejectedError `lease-expired` if the lease has expired or has a different token. With a `request_id`
    it raises django.db.Error if PostgreSQL is down, read-only or known to be full when it begins.
    """
    if request_id:
        require_writable()
    command = _claim_command(session_name, lease_token, max_tasks, task_types, request_id, by)
    for attempt, left_s in _claim_attempts(command, wait_s):
        answer, revision = submit_one(attempt, by, ClaimAnswer, wait_s=left_s)
        payloads = _payloads([grant.task_id for grant in answer.grants])
        if payloads is None:
            with after_a_change():
                payloads = _null_payloads(answer, submit(_status_probes(answer), by))
        elif lost := _cancellations_of_lost(answer, payloads):
            _cancel_lost(lost, by)
        claimed = _claimed_tasks(answer, payloads, revision)
        if claimed.tasks or not answer.grants:
            break
    return claimed


async def claim_async(
    session_name: str,
    lease_token: int,
    *,
    by: Caller,
    max_tasks: int = 1,
    task_types: tuple[str, ...] = (),
    wait_s: float = 0.0,
    request_id: str = "",
) -> ClaimedTasks:
    """Run `claim` on an event loop."""
    if request_id:
        await require_writable_async()
    command = _claim_command(session_name, lease_token, max_tasks, task_types, request_id, by)
    for attempt, left_s in _claim_attempts(command, wait_s):
        (outcome,) = await submit_async([attempt], by, wait_s=left_s)
        answer, revision = accepted(outcome, ClaimAnswer)
        if not answer.grants:
            return ClaimedTasks((), answer.reason, revision)
        payloads = await _payloads_batched([grant.task_id for grant in answer.grants])
        if payloads is None:
            with after_a_change():
                payloads = _null_payloads(answer, await submit_async(_status_probes(answer), by))
        elif lost := _cancellations_of_lost(answer, payloads):
            await in_database_slow(_cancel_lost, lost, by)
        claimed = _claimed_tasks(answer, payloads, revision)
        if claimed.tasks:
            break
    return claimed


def _claim_attempts(command: commands.TaskClaim, wait_s: float) -> Iterator[tuple[commands.TaskClaim, float]]:
    """Yield `command` with `wait_s`, then copies with the time that is left, for when all its tasks were lost.

    Each copy's id is derived from the previous one, so a retried request finds the same grants.
    """
    ends_s = time.monotonic() + wait_s
    yield command, wait_s
    while (left_s := ends_s - time.monotonic()) > 0:
        # A node derives the ids for a waiting claim in the same way, from part 2 upwards.
        command = msgspec.structs.replace(command, request_id=sub_id(command.request_id, 0))
        yield command, left_s


def _claim_command(
    session_name: str,
    lease_token: int,
    max_tasks: int,
    task_types: tuple[str, ...],
    request_id: str,
    by: Caller,
) -> commands.TaskClaim:
    command_id = by.request_id
    if request_id:
        # A remembered outcome is returned without any check, so its id must cover who asks, and for what.
        identity = (by.owner, session_name, lease_token, max_tasks, task_types, request_id)
        command_id = hashlib.sha256(msgspec.msgpack.encode(identity)).digest()[:16]
    return commands.TaskClaim(
        request_id=id_or_fresh(command_id),
        actor=by.actor,
        session_name=session_name,
        lease_token=lease_token,
        max_tasks=max_tasks,
        task_types=task_types,
    )


def _status_probes(answer: ClaimAnswer) -> list[commands.TaskStart]:
    """Build a command for each grant that is rejected with its task's status, since no claim has the token 0."""
    return [commands.TaskStart(task_id=grant.task_id, claim_token=0) for grant in answer.grants]


def _null_payloads(answer: ClaimAnswer, probed: Sequence[Outcome]) -> Payloads:
    """Return the payloads to use without PostgreSQL: null for each granted task that is not cancelled.

    A retried request gets its remembered grants, including those that it found lost and cancelled before.
    """
    return {
        grant.task_id: "null"
        for grant, outcome in zip(answer.grants, probed, strict=True)
        if not (isinstance(outcome, Rejected) and outcome.data.get("status") == TaskStatus.CANCELLED)
    }


def _cancellations_of_lost(answer: ClaimAnswer, payloads: Payloads) -> list[commands.TaskCancel]:
    """Build cancellations for the granted tasks whose row is gone. Without a payload they cannot be done.

    Rows are lost by restoring PostgreSQL from an earlier backup.
    """
    return [
        commands.TaskCancel(
            request_id=id_or_fresh(b""),
            task_id=grant.task_id,
            reason="its payload is missing from the database",
        )
        for grant in answer.grants
        if grant.task_id not in payloads
    ]


def _cancel_lost(cancellations: list[commands.TaskCancel], by: Caller) -> None:
    """Submit `cancellations`, unless we are reading a different database from the cluster's.

    A copy of the database lacks every task enqueued since it was made, so a row missing there proves nothing.
    In that case this raises OutcomeUnknown.
    """
    with after_a_change():  # the claim itself was already granted
        if has_other_rows(node_client().status()):
            raise OutcomeUnknown(OTHER_ROWS)
        submit(cancellations, by)


def _claimed_tasks(answer: ClaimAnswer, payloads: Payloads, revision: int) -> ClaimedTasks:
    claimed = tuple(_claimed(grant, payloads) for grant in answer.grants if grant.task_id in payloads)
    return ClaimedTasks(claimed, answer.reason, revision)


_READ_PAYLOADS = Statement(
    "SELECT id::text, task_data::text FROM coordination_distributedtask"
    " WHERE id = ANY(ARRAY(SELECT (one #>> '{}')::uuid FROM given))"
)


def _payloads(task_ids: Sequence[str]) -> Payloads | None:
    for _ in range(PAYLOAD_TRIES):
        try:
            return dict(_READ_PAYLOADS.run(task_ids)) if task_ids else {}
        except DatabaseError as error:
            connection.close()
            if is_database_timeout(error):
                break
    return None


async def _payloads_of_many(claims: list[list[str]]) -> list[Payloads | None]:
    """Read the payloads of several claims with one query. Each claim gets the whole mapping."""
    task_ids = [task_id for claim in claims for task_id in claim]
    for _ in range(PAYLOAD_TRIES):
        try:
            return [dict(await _READ_PAYLOADS.run_async(task_ids))] * len(claims)
        except DatabaseError as error:
            if is_database_timeout(error):
                break
    return [None] * len(claims)


_payloads_batched = Batcher(_payloads_of_many)


def _claimed(grant: Grant, payloads: Payloads) -> ClaimedTask:
    return ClaimedTask(
        id=uuid.UUID(grant.task_id),
        task_type=grant.task_type,
        task_data=json.loads(payloads[grant.task_id]),
        attempt=grant.attempt,
        claim_token=grant.claim_token,
        claim_expires_at=in_ms(grant.ttl_ms),
        claim_expires_in_s=grant.ttl_ms / 1000,
        lesson_id=uuid.UUID(grant.lesson_id) if grant.lesson_id else None,
        timeout_s=grant.timeout_ms / 1000 if grant.timeout_ms else None,
        retry_count=grant.retry_count,
    )


@verb(answers=_change)
def start(task_id: uuid.UUID, claim_token: int, *, by: Caller) -> commands.TaskStart:
    """Move a claimed task from assigned to in_progress. Raises RejectedError `stale-token`."""
    return commands.TaskStart(
        request_id=id_or_fresh(by.request_id), actor=by.actor, task_id=str(task_id), claim_token=claim_token
    )


@verb(answers=_change)
def renew(
    task_id: uuid.UUID, claim_token: int, *, by: Caller, percent: int | None = None, note: str = ""
) -> commands.TaskRenew:
    """Renew a live claim, optionally reporting progress. Raises RejectedError `stale-token`."""
    return commands.TaskRenew(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        task_id=str(task_id),
        claim_token=claim_token,
        percent=-1 if percent is None else percent,
        note=note,
    )


def complete(task_id: uuid.UUID, claim_token: int, result: Any = None, *, by: Caller) -> TaskChange:
    """Store a claimed task's result and complete the task. This is idempotent.

    Raises RejectedError `stale-token`, and leaves the task unchanged, if the claim is not the current one.
    """
    completion = Completion(task_id, claim_token, result)
    _store_results([completion], by.owner)
    answers = read_each(submit([_complete_command(completion, by)], by), _change)
    return _only(_with_forgotten([completion], answers))


def complete_many(completions: Sequence[Completion], *, by: Caller) -> list[TaskChange | CoordinationError]:
    """Complete a batch. Return the change or the rejection for each completion, in order."""
    _store_results(completions, by.owner)
    outcomes = submit(_complete_commands(completions, by.actor), by)
    return _with_forgotten(completions, _completed(completions, outcomes))


async def complete_async(
    task_id: uuid.UUID, claim_token: int, result: Any = None, *, by: Caller
) -> TaskChange:
    """Run `complete` on an event loop."""
    completion = Completion(task_id, claim_token, result)
    await _store_results_async([completion], by.owner)
    answers = read_each(await submit_async([_complete_command(completion, by)], by), _change)
    return _only(await _with_forgotten_async([completion], answers))


async def complete_many_async(
    completions: Sequence[Completion], *, by: Caller
) -> list[TaskChange | CoordinationError]:
    """Run `complete_many` on an event loop."""
    await _store_results_async(completions, by.owner)
    outcomes = await submit_async(_complete_commands(completions, by.actor), by)
    return await _with_forgotten_async(completions, _completed(completions, outcomes))


def _with_forgotten(completions: Sequence[Completion], answers: Sequence[_Answer]) -> list[_Answer]:
    """Return `answers`, but accept a repeated completion of a task that the state machine has forgotten.

    The machine remembers only the latest `Policy.remembered_finals` tasks. The rows know the earlier ones.
    If they cannot be read, only the unknown tasks get NotAvailable.
    """
    found, unknown = list(answers), _not_found(answers)
    if not unknown:
        return found
    task_ids = [completions[place].task_id for place in unknown]
    rows = DistributedTask.objects.filter(pk__in=task_ids, status=TaskStatus.COMPLETED)
    try:
        retries = {
            (pk, token): count for pk, token, count in rows.values_list("pk", "claim_token", "retry_count")
        }
    except DatabaseError as error:
        connection.close()
        outage = NotAvailable(f"the database could not look up the task ({type(error).__name__})")
        return [outage if place in unknown else answer for place, answer in enumerate(answers)]
    for place, rejection in unknown.items():
        completion = completions[place]
        if (count := retries.get((completion.task_id, completion.claim_token))) is not None:
            found[place] = msgspec.structs.replace(
                _as_completed(completion, count, rejection.revision), known=True
            )
    return found


async def _with_forgotten_async(
    completions: Sequence[Completion], answers: Sequence[_Answer]
) -> list[_Answer]:
    return await in_database(_with_forgotten, completions, answers) if _not_found(answers) else list(answers)


def _not_found(answers: Sequence[_Answer]) -> dict[int, RejectedError]:
    """Return the `not-found` rejections by position."""
    return {
        place: answer
        for place, answer in enumerate(answers)
        if isinstance(answer, RejectedError) and answer.code == RejectionCode.NOT_FOUND
    }


def _only(answers: Sequence[_Answer]) -> TaskChange:
    (answer,) = answers
    if isinstance(answer, CoordinationError):
        raise answer
    return answer


def _as_completed(completion: Completion, retry_count: int, revision: int) -> TaskChange:
    status = TaskStatus.COMPLETED.value
    return TaskChange(
        completion.task_id, status, retry_count, completion.claim_token, None, None, None, revision
    )


def _complete_command(completion: Completion, by: Caller) -> commands.TaskComplete:
    return commands.TaskComplete(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        task_id=str(completion.task_id),
        claim_token=completion.claim_token,
    )


def _complete_commands(completions: Sequence[Completion], actor: str) -> list[commands.TasksComplete]:
    """Build the commands for a batch, each with up to COMPLETIONS_MAX completions.

    They have no request ids, so the state machine does not remember their outcomes: an outcome with a
    thousand rejections takes a quarter of a megabyte. They are idempotent anyway, because every task records
    the token that completed it.
    """
    return [
        commands.TasksComplete(
            actor=actor,
            tasks=tuple(
                commands.HeldTask(task_id=str(completion.task_id), claim_token=completion.claim_token)
                for completion in completions[first : first + commands.COMPLETIONS_MAX]
            ),
        )
        for first in range(0, len(completions), commands.COMPLETIONS_MAX)
    ]


def _completed(completions: Sequence[Completion], outcomes: Sequence[Outcome]) -> list[_Answer]:
    """Unpack the outcomes of `_complete_commands` into one result for each completion."""
    answers: list[_Answer] = []
    for outcome in outcomes:
        answer, revision = accepted(outcome, CompletedAnswer)
        part = completions[len(answers) :]
        changes: list[_Answer] = [
            _as_completed(completion, retries, revision)
            for completion, retries in zip(part, answer.retry_counts, strict=False)
        ]
        for rejection in answer.refused:
            changes[rejection.place] = refusal(
                Rejected(revision=revision, code=rejection.code, detail=rejection.detail, data=rejection.data)
            )
        answers += changes
    return answers


_STORE_RESULTS = Statement(
    "INSERT INTO coordination_taskresult (task_id, claim_token, owner, result, created_at)"
    " SELECT task.id, (one->>1)::bigint, one->>2, one->3, now()"
    " FROM given JOIN coordination_distributedtask AS task ON task.id = (one->>0)::uuid"
    " WHERE task.status <> 'completed' OR task.claim_token < (one->>1)::bigint"
    " ON CONFLICT DO NOTHING"
)
"""The statement that stores results before the log has checked their claims.

Ownership is not checked yet either, so results are keyed by task, token and owner, and a stranger's result
cannot displace the owner's. The first result for each key wins. The projection picks the one with the
completing token, from a user who may complete the task.

Results for a completed task are skipped, since nothing would read them. The exception is a result with a
newer token, which a restored cluster may have granted.
"""

_ResultRow = tuple[uuid.UUID, int, str, msgspec.Raw]


def _result_rows(completions: Sequence[Completion], owner: str) -> list[_ResultRow]:
    rows = []
    for completion in completions:
        if completion.result is None:
            continue
        try:
            text = as_json_text(completion.result)
        except (ValueError, TypeError) as error:
            raise InvalidError("result", str(error)) from error
        if stored_bytes(text.encode()) > RESULT_BYTES_MAX:
            raise InvalidError("result", f"must be at most {RESULT_BYTES_MAX} bytes as JSON")
        rows.append((completion.task_id, completion.claim_token, owner, msgspec.Raw(text)))
    return rows


def _store_results(completions: Sequence[Completion], owner: str) -> None:
    try:
        if rows := _result_rows(completions, owner):
            _STORE_RESULTS.run(rows)
    except DatabaseError as error:
        connection.close()
        raise _not_stored(error) from error


async def _store_results_of_many(groups: list[list[_ResultRow]]) -> list[None]:
    await _STORE_RESULTS.run_async([row for group in groups for row in group])
    return [None] * len(groups)


_results_batched = Batcher(_store_results_of_many)


async def _store_results_async(completions: Sequence[Completion], owner: str) -> None:
    try:
        if rows := _result_rows(completions, owner):
            await _results_batched(rows)
    except DatabaseError as error:
        raise _not_stored(error) from error


def _not_stored(error: DatabaseError) -> NotAvailable:
    return NotAvailable(f"the database could not store the result ({type(error).__name__})")


@verb(answers=_change)
def fail(
    task_id: uuid.UUID, claim_token: int, error_message: str, *, by: Caller, retryable: bool = True
) -> commands.TaskFail:
    """Report a failed attempt. The task is retried after a back-off, or fails for good."""
    return commands.TaskFail(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        task_id=str(task_id),
        claim_token=claim_token,
        error=error_message[:ERROR_MESSAGE_MAX].replace("\0", "�"),
        retryable=retryable,
    )
