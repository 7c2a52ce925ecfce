"""Services for the life of a claim until its result: claim, start and renew.

The log carries no payloads. A claim reads them from PostgreSQL after it is granted.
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
from django.db import connection

from coordination.access import Caller
from coordination.errors import OutcomeUnknown, after_a_change
from coordination.log.client import node_client
from coordination.log.protocol import sub_id
from coordination.machine import commands
from coordination.machine.kinds import TaskStatus
from coordination.machine.outcomes import ClaimAnswer, Grant, Rejected
from coordination.services.cluster import OTHER_ROWS, has_other_rows
from coordination.services.submitting import (
    Outcome,
    accepted,
    id_or_fresh,
    in_ms,
    submit,
    submit_async,
    submit_one,
    verb,
)
from coordination.services.tasks import change_of
from coordination.services.writable import require_writable, require_writable_async
from gaia_site.database.background import Batcher, in_database_slow, is_database_timeout
from gaia_site.database.statements import Statement

PAYLOAD_TRIES = 2
"""How often to try reading payloads. One lost connection is not an outage: a new one may work."""

type Payloads = dict[str, str]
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


@verb(answers=change_of)
def start(task_id: uuid.UUID, claim_token: int, *, by: Caller) -> commands.TaskStart:
    """Move a claimed task from assigned to in_progress. Raises RejectedError `stale-token`."""
    return commands.TaskStart(
        request_id=id_or_fresh(by.request_id), actor=by.actor, task_id=str(task_id), claim_token=claim_token
    )


@verb(answers=change_of)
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
