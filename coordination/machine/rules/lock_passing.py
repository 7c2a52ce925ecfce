"""Passing a lock from its holder to the first waiter."""

from coordination.machine.events import LockAcquired, LockExpired, LockReleased, LockWaitExpired
from coordination.machine.state import Lock, State

from .decision import Effects

TIMED_OUT = "wait expired"
"""The reason recorded when a wait has lasted as long as its caller asked."""


def free_lock(state: State, lock: Lock, reason: str) -> Effects:
    """Release a lock and pass it on."""
    yield LockReleased(
        lock_key=lock.lock_key, owner_id=lock.owner_id, fencing_token=lock.fencing_token, reason=reason
    )
    yield from _pass_on(state, lock.lock_key)


def expire_lock(state: State, lock: Lock) -> Effects:
    """Expire a lock whose TTL has run out, and pass it on."""
    yield LockExpired(lock_key=lock.lock_key, owner_id=lock.owner_id, fencing_token=lock.fencing_token)
    yield from _pass_on(state, lock.lock_key)


def expire_waiters(state: State, lock_key: str) -> Effects:
    """Remove every waiter whose wait has timed out."""
    for waiter in state.locks[lock_key].waiters:
        if waiter.wait_expires_ms <= state.clock_ms:
            yield LockWaitExpired(
                lock_key=lock_key,
                owner_id=waiter.owner_id,
                request_id=waiter.request_id,
                reason=TIMED_OUT,
            )


def _pass_on(state: State, lock_key: str) -> Effects:
    if lock_key in state.locks:
        yield from expire_waiters(state, lock_key)
    if lock_key not in state.locks:
        return
    waiter = state.locks[lock_key].waiters[0]
    yield LockAcquired(
        lock_key=lock_key,
        owner_id=waiter.owner_id,
        fencing_token=state.next_revision,
        expires_ms=state.deadline_ms(waiter.ttl_ms),
        ttl_ms=waiter.ttl_ms,
        metadata=waiter.metadata,
        waited=True,
        request_id=waiter.request_id,
    )
