"""Locks: one holder a key, a fencing token with each change of holder, waiters in order."""

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

import msgspec

from coordination.access import Caller
from coordination.errors import WAIT_WAS_OVER
from coordination.machine import commands
from coordination.machine.outcomes import LockAnswer, Rejected
from coordination.services.sessions import metadata_text
from coordination.services.submitting import (
    Outcome,
    accepted,
    id_or_fresh,
    in_ms,
    sub_id,
    submit,
    submit_async,
    verb,
)

WAITS_MOST = 20
"""Of one request that is cut off and repeated; each that is over costs the next repetition a command."""


@dataclass(frozen=True, slots=True)
class HeldLock:
    """A lock as its holder knows it. Whoever writes under the lock passes `fencing_token` along."""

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
    """Take a lock, renew it where the owner has it, or wait in its queue for up to `wait_s`.

    A renewal without metadata leaves what the lock has.
    Raises RejectedError `conflict` with `owner_id` and `expires_at` where somebody else holds it.
    """
    for command in _waits_of(_acquire_command(lock_key, owner_id, ttl_s, wait_s, metadata, by)):
        (outcome,) = submit([command], by, wait_s=command.wait_ms / 1000)
        if not _was_over(outcome):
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
    """As `acquire_lock`, from an event loop; cancelled, it leaves the queue."""
    for command in _waits_of(_acquire_command(lock_key, owner_id, ttl_s, wait_s, metadata, by)):
        (outcome,) = await submit_async([command], by, wait_s=command.wait_ms / 1000)
        if not _was_over(outcome):
            break
    return _held(outcome)


def _waits_of(command: commands.LockAcquire) -> Iterator[commands.LockAcquire]:
    """The command, then the same for the time that is left, under ids that follow from its own.

    Who is cut off leaves the queue, and the log remembers that as the outcome. A repetition goes through the same ids, and
    so finds a lock that was granted under one of them.
    """
    ends_s = time.monotonic() + command.wait_ms / 1000
    yield command
    for number in range(1, WAITS_MOST):
        # Never 0: only for a request that waits does a node look after what the log remembers of a wait.
        left_ms = max(1, round((ends_s - time.monotonic()) * 1000))
        yield msgspec.structs.replace(command, request_id=sub_id(command.request_id, number), wait_ms=left_ms)


def _was_over(outcome: Outcome) -> bool:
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
    """Prolong a lock; `ttl_s` 0 means the last one that was sent. Raises RejectedError `stale-token`."""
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
    """Give a lock back; the revision. Raises RejectedError `stale-token` where it is not the holder's."""
    return commands.LockRelease(
        request_id=id_or_fresh(by.request_id),
        actor=by.actor,
        lock_key=lock_key,
        owner_id=owner_id,
        fencing_token=fencing_token,
    )


@verb(answers=_revision)
def force_release_lock(lock_key: str, reason: str, *, by: Caller) -> commands.LockRelease:
    """Free a lock whoever holds it; the revision. For operators, with the reason for the history."""
    return commands.LockRelease(
        request_id=id_or_fresh(by.request_id), actor=by.actor, lock_key=lock_key, force=True, reason=reason
    )
