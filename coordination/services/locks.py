"""Services for locks: one holder per key, a new fencing token per holder, and waiters served in order."""

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import msgspec

from coordination.access import Caller
from coordination.errors import WAIT_WAS_OVER
from coordination.log.protocol import sub_id
from coordination.machine import commands
from coordination.machine.outcomes import LockAnswer, Rejected
from coordination.services.sessions import metadata_text
from coordination.services.submitting import (
    Outcome,
    accepted,
    id_or_fresh,
    in_ms,
    submit,
    submit_async,
    verb,
)

WAITS_MAX = 20
"""The most waits that one request can start by being cut off and retried.

Each wait that has ended costs the next retry one more command (see `_acquire_attempts`).
"""


@dataclass(frozen=True, slots=True)
class HeldLock:
    """A lock as its holder sees it. Pass `fencing_token` with every write made under the lock."""

    lock_key: str
    owner_id: str
    fencing_token: int
    expires_at: datetime
    renewed_count: int
    revision: int


def _revision(outcome: Outcome) -> int:
    return accepted(outcome, LockAnswer)[1]


def _held(outcome: Outcome) -> HeldLock:
    answer, revision = accepted(outcome, LockAnswer)
    return HeldLock(
        lock_key=answer.lock_key,
        owner_id=answer.owner_id,
        fencing_token=answer.fencing_token,
        expires_at=in_ms(answer.ttl_ms),
        renewed_count=answer.renewed_count,
        revision=revision,
    )


def acquire_lock(
    lock_key: str,
    owner_id: str,
    *,
    ttl_s: float,
    by: Caller,
    wait_s: float = 0.0,
    metadata: Mapping[str, Any] | None = None,
) -> HeldLock:
    """Acquire a lock, waiting up to `wait_s` in its queue. If `owner_id` already holds it, renew it.

    A renewal without `metadata` keeps the existing metadata. Raises RejectedError `conflict`, with `owner_id`
    and `expires_at` in its data, if somebody else holds the lock.
    """
    for command in _acquire_attempts(_acquire_command(lock_key, owner_id, ttl_s, wait_s, metadata, by)):
        (outcome,) = submit([command], by, wait_s=command.wait_ms / 1000)
        if not _wait_had_ended(outcome):
            break
    return _held(outcome)


async def acquire_lock_async(
    lock_key: str,
    owner_id: str,
    *,
    ttl_s: float,
    by: Caller,
    wait_s: float = 0.0,
    metadata: Mapping[str, Any] | None = None,
) -> HeldLock:
    """Run `acquire_lock` on an event loop. Cancelling the call leaves the lock's queue."""
    for command in _acquire_attempts(_acquire_command(lock_key, owner_id, ttl_s, wait_s, metadata, by)):
        (outcome,) = await submit_async([command], by, wait_s=command.wait_ms / 1000)
        if not _wait_had_ended(outcome):
            break
    return _held(outcome)


def _acquire_attempts(command: commands.LockAcquire) -> Iterator[commands.LockAcquire]:
    """Yield `command`, then copies that wait for the remaining time, with ids derived from its id.

    A client that is cut off leaves the queue, and the log remembers that as the outcome of its request id, so
    a retry needs a new id to wait again. Every retry goes through the same sequence of ids, and therefore
    finds a lock that was granted under any of them.
    """
    ends_s = time.monotonic() + command.wait_ms / 1000
    yield command
    for number in range(1, WAITS_MAX):
        # Never 0, because a node checks the remembered outcome of an earlier wait only for a command that
        # waits.
        left_ms = max(1, round((ends_s - time.monotonic()) * 1000))
        yield msgspec.structs.replace(command, request_id=sub_id(command.request_id, number), wait_ms=left_ms)


def _wait_had_ended(outcome: Outcome) -> bool:
    return isinstance(outcome, Rejected) and WAIT_WAS_OVER in outcome.data


def _acquire_command(
    lock_key: str, owner_id: str, ttl_s: float, wait_s: float, metadata: Mapping[str, Any] | None, by: Caller
) -> commands.LockAcquire:
    return commands.LockAcquire(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        lock_key=lock_key,
        owner_id=owner_id,
        ttl_ms=round(ttl_s * 1000),
        wait_ms=round(wait_s * 1000),
        metadata="" if metadata is None else metadata_text(metadata),
    )


@verb(answers=_held)
def renew_lock(
    lock_key: str, owner_id: str, fencing_token: int, *, by: Caller, ttl_s: float = 0.0
) -> commands.LockRenew:
    """Renew a lock. A `ttl_s` of 0 reuses the last one sent. Raises RejectedError `stale-token`."""
    return commands.LockRenew(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        lock_key=lock_key,
        owner_id=owner_id,
        fencing_token=fencing_token,
        ttl_ms=round(ttl_s * 1000),
    )


@verb(answers=_revision)
def release_lock(lock_key: str, owner_id: str, fencing_token: int, *, by: Caller) -> commands.LockRelease:
    """Release a lock and return the revision. Raises RejectedError `stale-token` unless it is the holder's."""
    return commands.LockRelease(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        lock_key=lock_key,
        owner_id=owner_id,
        fencing_token=fencing_token,
    )


@verb(answers=_revision)
def force_release_lock(lock_key: str, reason: str, *, by: Caller) -> commands.LockRelease:
    """Release a lock whoever holds it, and return the revision. For operators; `reason` is recorded."""
    return commands.LockRelease(
        request_id=id_or_fresh(by.request_id), actor=by.actor, lock_key=lock_key, force=True, reason=reason
    )
