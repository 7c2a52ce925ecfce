"""Services that end a claim: complete and fail.

The log carries no results. A completion stores its result in PostgreSQL before the command is submitted.
"""

import uuid
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec
from django.db import Error as DatabaseError
from django.db import connection

from coordination.access import Caller
from coordination.errors import CoordinationError, InvalidError, NotAvailable, RejectedError, ResultKept
from coordination.machine import commands
from coordination.machine.kinds import RejectionCode, TaskStatus
from coordination.machine.outcomes import CompletedAnswer, Rejected
from coordination.models import DistributedTask
from coordination.services.submitting import (
    Outcome,
    accepted,
    as_json_text,
    id_or_fresh,
    read_each,
    refusal,
    submit,
    submit_async,
    verb,
)
from coordination.services.tasks import TaskChange, change_of
from gaia_site.api.bodies import stored_bytes
from gaia_site.database.background import Batcher, in_database
from gaia_site.database.statements import Statement

RESULT_BYTES_MAX = 1024 * 1024
ERROR_MESSAGE_MAX = 4_000

_Answer = TaskChange | CoordinationError


class Completion(msgspec.Struct, frozen=True):
    """A task's result, with the claim token that it is submitted under."""

    task_id: uuid.UUID
    claim_token: int
    result: Any = None


def complete(task_id: uuid.UUID, claim_token: int, result: Any = None, *, by: Caller) -> TaskChange:
    """Store a claimed task's result and complete the task. This is idempotent.

    Raises RejectedError `stale-token`, and leaves the task unchanged, if the claim is not the current one.
    """
    completion = Completion(task_id, claim_token, result)
    _store_results([completion], by.owner)
    with _after_storing([completion]):
        answers = read_each(submit([_complete_command(completion, by)], by), change_of)
    return _only(_with_forgotten([completion], answers))


def complete_many(completions: Sequence[Completion], *, by: Caller) -> list[TaskChange | CoordinationError]:
    """Complete a batch. Return the change or the rejection for each completion, in order."""
    _store_results(completions, by.owner)
    with _after_storing(completions):
        outcomes = submit(_complete_commands(completions, by.actor), by)
    return _with_forgotten(completions, _completed(completions, outcomes))


async def complete_async(
    task_id: uuid.UUID, claim_token: int, result: Any = None, *, by: Caller
) -> TaskChange:
    """Run `complete` on an event loop."""
    completion = Completion(task_id, claim_token, result)
    await _store_results_async([completion], by.owner)
    with _after_storing([completion]):
        answers = read_each(await submit_async([_complete_command(completion, by)], by), change_of)
    return _only(await _with_forgotten_async([completion], answers))


async def complete_many_async(
    completions: Sequence[Completion], *, by: Caller
) -> list[TaskChange | CoordinationError]:
    """Run `complete_many` on an event loop."""
    await _store_results_async(completions, by.owner)
    with _after_storing(completions):
        outcomes = await submit_async(_complete_commands(completions, by.actor), by)
    return await _with_forgotten_async(completions, _completed(completions, outcomes))


@contextmanager
def _after_storing(completions: Sequence[Completion]) -> Generator[None]:
    """Turn NotAvailable into ResultKept if any of `completions` has a result."""
    try:
        yield
    except NotAvailable as failure:
        if all(completion.result is None for completion in completions):
            raise
        raise ResultKept(failure.detail) from failure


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
type _ResultRow = tuple[uuid.UUID, int, str, msgspec.Raw]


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


@verb(answers=change_of)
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
