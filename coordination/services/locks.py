"""Locks: one holder a key, a fencing token with each change of holder, waiters in order."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from coordination.access import Caller
from coordination.machine import commands
from coordination.machine.outcomes import LockAnswer
from coordination.services.sessions import metadata_text
from coordination.services.submitting import Outcome, accepted, id_or_fresh, in_ms, submit, submit_async, verb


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
    command = _acquire_command(lock_key, owner_id, ttl_s, wait_s, metadata, by)
    (outcome,) = submit([command], by, wait_s=wait_s)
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
    command = _acquire_command(lock_key, owner_id, ttl_s, wait_s, metadata, by)
    (outcome,) = await submit_async([command], by, wait_s=wait_s)
    return _held(outcome)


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
    """Prolong a lock; `ttl_s` 0 means the time it was acquired with. Raises RejectedError `stale-token`."""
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
