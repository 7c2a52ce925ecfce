"""Services for tasks after enqueueing: update, delete, retry and cancel."""

import uuid
from collections.abc import Sequence
from datetime import datetime

import msgspec
from django.db import Error as DatabaseError
from django.db import connection, transaction
from django.db.models import Max
from django.utils import timezone

from coordination.access import Caller
from coordination.errors import CoordinationError, NotAvailable, NotFound, OutcomeUnknown, RejectedError
from coordination.machine import commands
from coordination.machine.kinds import FINAL, RejectionCode, TaskStatus
from coordination.machine.outcomes import Rejected, TaskAnswer
from coordination.models import DistributedTask, ProjectionState, TaskAttempt
from coordination.offers import dependencies_of, depends_of, spec_of
from coordination.projection import cancel_unqueued_dependants
from coordination.selectors import latest_revision, projected_revision, wait_until_projected
from coordination.services.enqueueing import sessions_named
from coordination.services.submitting import (
    Outcome,
    accepted,
    id_or_fresh,
    in_ms,
    ms_until,
    read_each,
    submit,
    submit_one,
)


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


def change_of(outcome: Outcome) -> TaskChange:
    """Return the task's state after an accepted command. Raises RejectedError for a rejected one."""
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
    if target_session:
        target = sessions_named({target_session}).get(target_session)
        if target is None:
            raise NotFound("session", target_session)
        target_session = target.session_name
    command = commands.TaskUpdate(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        task_id=str(task_id),
        priority=priority,
        target_session=target_session,
        max_retries=max_retries,
        delay_ms=None if run_after is None else ms_until(run_after),
    )
    return change_of(_submit_changes([command], by)[0])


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
    return change_of(submit([command], by)[0])


def retry_many(task_ids: Sequence[uuid.UUID], *, by: Caller) -> list[TaskChange | CoordinationError]:
    """Retry tasks in order, in one request to the node. Return the change or the error for each.

    `by.request_id` is ignored.
    """
    retries = _retry_commands(task_ids, by.actor)
    answers = dict(zip(retries, read_each(submit(list(retries.values()), by), change_of), strict=True))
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
    return change_of(_submit_changes([_cancel_command(task_id, reason, by.actor, by.request_id)], by)[0])


def cancel_many(
    task_ids: Sequence[uuid.UUID], *, by: Caller, reason: str = ""
) -> list[TaskChange | RejectedError]:
    """Cancel tasks in order, in one request to the node. Return the change or the rejection for each.

    `by.request_id` is ignored.
    """
    cancellations = [_cancel_command(task_id, reason, by.actor, b"") for task_id in task_ids]
    return read_each(_submit_changes(cancellations, by), change_of)


def _cancel_command(task_id: uuid.UUID, reason: str, actor: str, request_id: bytes) -> commands.TaskCancel:
    return commands.TaskCancel(
        request_id=id_or_fresh(request_id), actor=actor, task_id=str(task_id), reason=reason
    )


def _row_of(task_id: uuid.UUID) -> DistributedTask:
    task = DistributedTask.objects.select_related("target_session").filter(pk=task_id).first()
    if task is None:
        raise NotFound("task", task_id)
    return task
