"""A node with one deliberate bug, used to show that `verify` detects it. Only tests start it.

`GAIA_BAD_BUILD` names the mutation. No production code reads that variable.
"""

import os
import sys
from collections.abc import Callable

from django.core.management import execute_from_command_line


def stale_token() -> None:
    """Accept stale fencing tokens for locks."""
    from coordination.machine.rules import locks

    locks._is_holder = lambda lock, owner_id, fencing_token: True


def stale_lease() -> None:
    """Accept any lease token for a live session."""
    from coordination.machine.rules import sessions

    leased = sessions.leased_session

    def leased_with_any_token(state, session_name, lease_token):
        session = state.session_named(session_name)
        return leased(state, session_name, session.lease_token if session else lease_token)

    sessions.leased_session = leased_with_any_token


def stale_claim() -> None:
    """Accept any claim token for a claimed task."""
    from coordination.machine.rules import tasks

    held = tasks._claimed_task

    def held_with_any_token(state, task_id, claim_token):
        task = state.tasks.get(task_id)
        return task if task is not None and task.claim is not None else held(state, task_id, claim_token)

    tasks._claimed_task = held_with_any_token


def two_holders() -> None:
    """Grant a lock that is already held."""
    from coordination.machine.rules import locks

    locks._is_left_over = lambda state, lock: True


def stuck_lock() -> None:
    """Keep a lock for a day if its holder does not release it."""
    from coordination.machine.rules import locks, time

    def extend(state, lock):
        yield locks._renewed(state, lock, 86_400_000, lock.metadata)

    time.expire_lock = extend
    locks._is_left_over = lambda state, lock: False


def stuck_claim() -> None:
    """Keep a claim for a day, unless its session ends."""
    from coordination.machine.rules import grants

    grants.ttl_ms = lambda state, task: 86_400_000


def stuck_lease() -> None:
    """Keep a session for a day without heartbeats."""
    from coordination.machine.state import State

    deadline_ms = State.deadline_ms
    State.deadline_ms = lambda self, ttl_ms: deadline_ms(
        self, 86_400_000 if ttl_ms == self.policy.lease_ms else ttl_ms
    )


def revived_lease() -> None:
    """Accept the heartbeat of a session whose lease has expired."""
    from coordination.machine.rules import sessions

    leased = sessions.leased_session

    def leased_even_if_expired(state, session_name, lease_token):
        session = state.session_named(session_name)
        return session if session and not session.is_online else leased(state, session_name, lease_token)

    sessions.leased_session = leased_even_if_expired


def short_leases() -> None:
    """Make every deadline expire after half of the promised time."""
    from coordination.machine.state import State

    State.deadline_ms = lambda self, ttl_ms: self.clock_ms + ttl_ms // 2


def short_claims() -> None:
    """Make claims expire after half of the promised time."""
    from coordination.machine.rules import grants

    ttl_ms = grants.ttl_ms
    grants.ttl_ms = lambda state, task: ttl_ms(state, task) // 2


def lost_update() -> None:
    """Acknowledge a change of a session's metadata without making it, at every tenth revision."""
    from coordination.machine import machine
    from coordination.machine.commands import SessionUpdate
    from coordination.machine.rules import sessions

    machine._RULES[SessionUpdate] = lambda state, command: sessions.update(
        state, command if state.revision % 10 else SessionUpdate(session_name=command.session_name)
    )


def forget_requests() -> None:
    """Carry out a repeated request again."""
    from coordination.machine.state import State

    State.remembered_outcome = lambda self, request_id: None


def same_lease() -> None:
    """Reuse the previous lease token when a session is taken over."""
    from msgspec.structs import replace

    from coordination.machine.rules import sessions

    registered = sessions._registered
    tokens: dict[str, int] = {}

    def with_the_old_token(state, command, session_id, how):
        event = registered(state, command, session_id, how)
        return replace(event, lease_token=tokens.setdefault(session_id, event.lease_token))

    sessions._registered = with_the_old_token


def hasty_retry() -> None:
    """Let a retried task run without waiting for its dependencies."""
    from coordination.machine.commands import TaskRetry
    from coordination.machine.rules import tasks

    sort = tasks._classify_dependencies
    tasks._classify_dependencies = lambda state, command: (
        ((), []) if isinstance(command, TaskRetry) else sort(state, command)
    )


def blind_claim() -> None:
    """Overlook the pending tasks at every tenth revision."""
    from coordination.machine.rules import tasks

    tasks_for = tasks.tasks_for
    tasks.tasks_for = lambda state, *rest: tasks_for(state, *rest) if state.revision % 10 else iter(())


def last_in_first_out() -> None:
    """Pass a lock to the waiter that came last."""
    from msgspec.structs import replace

    from coordination.machine.rules import lock_passing

    pass_on = lock_passing._pass_on

    def pass_on_to_the_last(state, lock_key):
        for event in pass_on(state, lock_key):
            if type(event) is lock_passing.LockAcquired:
                last = state.locks[lock_key].waiters[-1]
                yield replace(event, owner_id=last.owner_id, request_id=last.request_id)
            else:
                yield event

    lock_passing._pass_on = pass_on_to_the_last


def deaf_claims() -> None:
    """Do not wake waiting claims when a task arrives."""
    from coordination.node import waiters

    waiters._FREES_TASK.clear()


def deaf_locks() -> None:
    """Do not wake a waiter when it is granted the lock."""
    from coordination.machine.events import LockAcquired
    from coordination.node.waiters import WaitingLocks

    note = WaitingLocks.note
    WaitingLocks.note = lambda self, recorded: type(recorded.event) is LockAcquired or note(self, recorded)


def late_cancel() -> None:
    """Accept the cancellation of a task that is already completed."""
    from coordination.machine import machine
    from coordination.machine.commands import TaskCancel
    from coordination.machine.rules import tasks

    def cancel(state, command):
        if final := state.finals.get(command.task_id):
            return tasks._final_answer(final)
        return (yield from tasks.cancel(state, command))

    machine._RULES[TaskCancel] = cancel


def uncounted_delete() -> None:
    """Keep counting a finished task in its lesson after it is deleted."""
    from coordination.machine.rules import tasks

    tasks.uncount_final = lambda *_: ()


def apply_twice() -> None:
    """Apply every twentieth log entry twice. Use this on one node only."""
    from coordination.node.replica import Replica

    apply, applied = Replica.apply, [0]

    def apply_again(self, payload):
        applied[0] += 1
        if applied[0] % 20 == 0:
            apply(self, payload)
        return apply(self, payload)

    Replica.apply = apply_again


def skip_sync() -> None:
    """Buffer writes in process memory, so that a kill loses them as a power failure would without fsync."""
    from coordination.log.disk import OpenFile

    write, close = OpenFile.write, OpenFile.close
    waiting: dict[int, list[bytes]] = {}

    def keep(self, data):
        waiting.setdefault(id(self), []).append(bytes(data))

    def write_and_close(self):
        for data in waiting.pop(id(self), []):
            write(self, data)
        close(self)

    OpenFile.write, OpenFile.sync, OpenFile.close = keep, lambda self: None, write_and_close


def forget_vote() -> None:
    """Forget the current term and vote on restart."""
    from coordination.log.journal import Journal

    recover = Journal._recover

    def recover_and_forget(self):
        recover(self)
        self._term, self._voted_for = 0, None

    Journal._recover = recover_and_forget


def stale_read() -> None:
    """Let linearizable reads through without waiting for the projection."""
    from coordination.log import protocol

    make = protocol.ReadIndex
    protocol.ReadIndex = lambda _: make(0)


def read_without_asking() -> None:
    """Serve linearizable reads without confirming leadership with a majority."""
    from coordination.log import reads

    make = reads.Read
    reads.Read = lambda _, *rest: make(0, *rest)


MUTATIONS: dict[str, Callable[[], None]] = {
    mutation.__name__: mutation
    for mutation in (
        stale_token,
        stale_lease,
        stale_claim,
        two_holders,
        stuck_lock,
        stuck_claim,
        stuck_lease,
        revived_lease,
        short_leases,
        short_claims,
        lost_update,
        forget_requests,
        same_lease,
        hasty_retry,
        blind_claim,
        last_in_first_out,
        deaf_claims,
        deaf_locks,
        late_cancel,
        uncounted_delete,
        apply_twice,
        skip_sync,
        forget_vote,
        stale_read,
        read_without_asking,
    )
}


def main() -> None:
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "gaia_site.settings")
    MUTATIONS[os.environ["GAIA_BAD_BUILD"]]()
    execute_from_command_line(["manage.py", "raft_node"])


if __name__ == "__main__":
    sys.exit(main())
