"""Long polls: claims that wait for a task, and lock requests that wait for their turn.

A waiting claim is asked again, first come first served, when a task or its own session became free and this node's copy
of the state has something for it: so a thousand idle agents cost those at work nothing in the log. The copy only says
whom to ask; what is granted the log decides. A waiting lock request is queued in the machine itself; here its caller
waits for the event that carries its request id.
"""

import asyncio
import contextlib
import hashlib
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter, length_hint
from typing import Any

import msgspec

from coordination.errors import WAIT_WAS_OVER, CoordinationError, after_a_change
from coordination.log.protocol import WAIT_MS_MAX
from coordination.machine import events as happened
from coordination.machine.commands import LockAcquire, LockWaitCancel, TaskClaim
from coordination.machine.events import Recorded
from coordination.machine.kinds import RejectionCode
from coordination.machine.outcomes import Accepted, ClaimAnswer, LockAnswer, Rejected
from coordination.machine.rules.locks import CANCELLED, held
from coordination.machine.rules.tasks import finds_nothing
from coordination.machine.state import State
from coordination.node import meters
from coordination.node.proposer import Proposer
from coordination.node.replica import Replica

CLAIMS_WAITING_MAX = 20_000
AT_ONCE_MAX = 128
"""Waiting claims that are looked at in one turn of the loop, and asked in one entry."""
GRACE_S = 5.0
"""The machine's clock may run behind by this much before a waiter gives up by its own."""
RECHECK_S = 5.0
"""All waiting claims go through the log this often, for what no event announces: a time window that opens, a node that
is cut off."""

_Demands = set[tuple[str, frozenset[str]]]
"""The tiers and capabilities that some tasks ask of a session."""


@dataclass(slots=True, eq=False)
class _WaitingClaim:
    """Each time it is asked under an id that follows from the first one and from how often it was asked.

    So a client that lost the answer and asks again with its id goes through the same ids, and is given the
    grants it was given before.
    """

    command: TaskClaim
    answer: "asyncio.Future[Accepted | Rejected]"
    since_s: float = field(default_factory=time.monotonic)
    asking: "asyncio.Future[None] | None" = None
    turn: int = 1
    asked_id: bytes = b""
    next_id: bytes = b""

    def __post_init__(self) -> None:
        self._advance()

    def _advance(self) -> None:
        self.turn += 1
        if self.command.request_id:
            seed = self.command.request_id + self.turn.to_bytes(4, "big")
            self.next_id = hashlib.blake2b(seed, digest_size=16).digest()

    def again(self) -> TaskClaim:
        self.asked_id = self.next_id
        self._advance()
        return msgspec.structs.replace(self.command, request_id=self.asked_id)

    def answered_before(self, state: State) -> Accepted | Rejected | None:
        """What it was told before it was repeated, if anything; ids under which it found nothing are passed over."""
        while (known := state.remembers(self.next_id)) is not None and _is_worth_waiting(known):
            self._advance()
        return known

    def meets_any(self, state: State, demands: _Demands) -> bool:
        """Whether its session does. `is_worth_asking` goes through the demands of the whole queue."""
        session = state.session_named(self.command.session_name)
        if session is None:
            return False
        has = frozenset(session.capabilities)
        return any(needed <= has and tier in ("", session.tier) for tier, needed in demands)

    def is_worth_asking(self, state: State) -> bool:
        """Whether there is an answer for it."""
        return self.answered_before(state) is not None or not finds_nothing(state, self.command)


class WaitingClaims:
    """The claims that found nothing, oldest first. Used from the loop's thread only."""

    def __init__(self, proposer: Proposer, replica: Replica, loop: asyncio.AbstractEventLoop) -> None:
        self._proposer = proposer
        self._replica = replica
        self._loop = loop
        self._waiting: dict[_WaitingClaim, None] = {}
        self._of_session: dict[str, set[_WaitingClaim]] = {}
        self._freed_tasks: list[str] = []
        self._freed_sessions: set[str] = set()
        self._wake = asyncio.Event()

    async def claim(self, command: TaskClaim, wait_ms: int) -> Accepted | Rejected:
        """The outcome of a claim; an empty one only when `wait_ms` has passed."""
        ends_s = self._loop.time() + wait_ms / 1000
        (outcome,) = await self._proposer.submit([command], wait_ms / 1000)
        if wait_ms <= 0 or not _is_worth_waiting(outcome):
            return outcome
        waiting = _WaitingClaim(command, self._loop.create_future())
        known = self._replica.read(waiting.answered_before)  # at once: its time could run out at the brake
        if known is not None or len(self._waiting) >= CLAIMS_WAITING_MAX:
            return known or outcome
        self._waiting[waiting] = None
        of_session = self._of_session.setdefault(command.session_name, set())
        of_session.add(waiting)
        meters.CLAIMS_WAITING.set(len(self._waiting))
        # Something may have become claimable between the empty answer and this line.
        self.note_freed([], [command.session_name])
        try:
            async with asyncio.timeout_at(ends_s):
                return await asyncio.shield(waiting.answer)
        except TimeoutError:
            self._waiting.pop(waiting, None)
            if waiting.asking is not None and not self._proposer.withdraw(waiting.asked_id):
                # It is being asked at this moment, and a grant that nobody is told of would be lost to everybody.
                await asyncio.shield(waiting.asking)
            return waiting.answer.result() if waiting.answer.done() else outcome
        except asyncio.CancelledError:
            self._proposer.withdraw(waiting.asked_id)
            raise
        finally:
            waiting.answer.cancel()  # or asyncio logs a failure that comes when nobody listens any more
            self._waiting.pop(waiting, None)
            of_session.remove(waiting)
            if not of_session:
                del self._of_session[command.session_name]
            meters.CLAIMS_WAITING.set(len(self._waiting))

    @property
    def is_anybody_waiting(self) -> bool:
        """May be asked from any thread: who begins to wait is looked after once anyway."""
        return bool(self._waiting)

    def note_freed(self, task_ids: list[str], session_names: Iterable[str]) -> None:
        """These tasks can be claimed now that could not before, and claims of these sessions may have an answer."""
        names = [name for name in session_names if name in self._of_session]
        if names or (task_ids and self._waiting):
            self._freed_tasks += task_ids
            self._freed_sessions.update(names)
            self._wake.set()

    def note_restored(self) -> None:
        """The state is another: any claim may have an answer."""
        self.note_freed([], self._of_session)

    async def run(self) -> None:
        """Ask waiting claims again whenever there may be something for them; ends by cancellation."""
        recheck_s = self._loop.time() + RECHECK_S
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(recheck_s):
                    await self._wake.wait()
            self._wake.clear()
            task_ids, self._freed_tasks = self._freed_tasks, []
            names, self._freed_sessions = self._freed_sessions, set()
            if task_ids:
                await self._offer(self._asking_for(task_ids), task_ids)
            await self._offer(self._of_sessions(names))
            if self._loop.time() >= recheck_s:
                claims = list(self._waiting)
                for begin in range(0, len(claims), AT_ONCE_MAX):
                    await self._ask(claims[begin : begin + AT_ONCE_MAX])
                recheck_s = self._loop.time() + RECHECK_S

    def _asking_for(self, task_ids: list[str]) -> list[_WaitingClaim]:
        """Those whom the types and target sessions of these tasks do not rule out, oldest first."""
        with self._replica.reading() as state:
            specs = [state.tasks[task_id].spec for task_id in task_ids if task_id in state.queue]
        types, targets = {spec.task_type for spec in specs}, {spec.target_session for spec in specs}
        claims = self._waiting if "" in targets else self._of_sessions(targets)
        return [
            one
            for one in claims
            if not one.command.task_types or not types.isdisjoint(one.command.task_types)
        ]

    def _demands_of(self, task_ids: list[str]) -> _Demands:
        with self._replica.reading() as state:
            specs = [state.tasks[task_id].spec for task_id in task_ids if task_id in state.queue]
        return {(spec.tier, frozenset(spec.required_capabilities)) for spec in specs}

    def _of_sessions(self, names: Iterable[str]) -> list[_WaitingClaim]:
        claims = [claim for name in names for claim in self._of_session.get(name, ())]
        return sorted(claims, key=attrgetter("since_s"))

    async def _offer(self, claims: list[_WaitingClaim], task_ids: list[str] | None = None) -> None:
        """Ask those of these claims for which there is an answer, in order.

        On account of new tasks: as many as these at first, then twice as many each time, until they are all gone.
        """
        left, at_once = iter(claims), len(task_ids) if task_ids else AT_ONCE_MAX
        demands = self._demands_of(task_ids) if task_ids else set()
        while length_hint(left):
            with self._replica.reading() as state:
                while task_ids and task_ids[-1] not in state.queue:
                    task_ids.pop()
                    if not task_ids:
                        return
                worth = (
                    claim
                    for claim in islice(left, AT_ONCE_MAX)
                    if (not demands or claim.meets_any(state, demands)) and claim.is_worth_asking(state)
                )
                some = list(islice(worth, at_once))
            if some:
                await self._ask(some)
                at_once = min(2 * at_once, AT_ONCE_MAX)
            else:
                await asyncio.sleep(0)

    async def _ask(self, claims: list[_WaitingClaim]) -> None:
        """Ask those of these claims again that still wait, in one entry."""
        live = [claim for claim in claims if claim in self._waiting and not claim.answer.done()]
        if not live:
            return
        asking = self._loop.create_future()
        for claim in live:
            claim.asking = asking
        try:
            await self._ask_live(live)
        finally:
            asking.set_result(None)
            for claim in live:
                claim.asking = None

    async def _ask_live(self, live: list[_WaitingClaim]) -> None:
        try:
            # Each withdraws when its own time is over.
            outcomes = await self._proposer.submit([claim.again() for claim in live], WAIT_MS_MAX / 1000)
        except CoordinationError as failure:
            # A grant may exist that nobody was told of: the caller hears so and asks again by its request id.
            for claim in live:
                if not claim.answer.done():
                    claim.answer.set_exception(failure)
            return
        for claim, outcome in zip(live, outcomes, strict=True):
            if not _is_worth_waiting(outcome) and not claim.answer.done():
                claim.answer.set_result(outcome)


def _is_worth_waiting(outcome: Accepted | Rejected) -> bool:
    return (
        isinstance(outcome, Accepted) and isinstance(outcome.value, ClaimAnswer) and not outcome.value.grants
    )


# Asked of every event in the member's thread: one look or two must do.
_FREES_TASK: dict[type, Callable[[Any], bool]] = {
    happened.TaskEnqueued: lambda event: not (event.waiting_on or event.run_after_ms),
    happened.TaskRequeued: lambda event: not event.run_after_ms,
    happened.TaskUpdated: lambda event: not event.run_after_ms,
    happened.DependencyMet: lambda event: not event.waiting,
    happened.TaskReady: lambda _: True,
    happened.TaskRetried: lambda event: not event.waiting_on,
}
_FREES_SESSION = frozenset(
    {
        happened.TaskCompleted,
        happened.TaskFailed,
        happened.TaskCancelled,
        happened.TaskRequeued,
        happened.SessionRegistered,
        happened.SessionExpired,
        happened.SessionDeregistered,
        happened.SessionUpdated,
        happened.SessionStatusChanged,
        happened.SessionHealthChanged,
    }
)


def freed_by(events: list[Recorded]) -> tuple[list[str], set[str]]:
    """The ids of the tasks that these events may have made claimable, and the names of the sessions whose claim may have an answer now."""
    task_ids, session_names = [], set()
    for recorded in events:
        event = recorded.event
        kind = type(event)
        if kind in _FREES_TASK and _FREES_TASK[kind](event):
            task_ids.append(event.task_id)
        if kind in _FREES_SESSION or (kind is happened.TaskClaimed and event.pushed):
            session_names.add(event.session_name)
    return task_ids, session_names


@dataclass(slots=True, eq=False)
class _WaitingLock:
    """`was_queued`: the log has given it a place, however long the machine remembers that."""

    command: LockAcquire
    turn: "asyncio.Future[Accepted | Rejected]"
    was_queued: bool = False

    def has_left_queue(self, state: State) -> bool:
        """Whether it was decided, and has no place any more."""
        request_id, lock = self.command.request_id, state.locks.get(self.command.lock_key)
        is_queued = lock is not None and any(one.request_id == request_id for one in lock.waiters)
        return not is_queued and (self.was_queued or state.remembers(request_id) is not None)


class WaitingLocks:
    """Callers that wait in the queue of a lock, by the request id of their command."""

    def __init__(self, proposer: Proposer, replica: Replica, loop: asyncio.AbstractEventLoop) -> None:
        self._proposer = proposer
        self._replica = replica
        self._loop = loop
        self._waiting: dict[bytes, _WaitingLock] = {}

    async def acquire(self, command: LockAcquire) -> Accepted | Rejected:
        """The outcome of a request that may wait: held, or refused when its time in the queue is over."""
        waiting = _WaitingLock(command, self._loop.create_future())
        # Registered before the command is sent: the event may come before the outcome is looked at.
        self._waiting[command.request_id] = waiting
        meters.LOCKS_WAITING.set(len(self._waiting))
        try:
            (outcome,) = await self._proposer.submit([command])
            state = _state_of(outcome)
            if state == "expired":
                return self._was_over(command, outcome.revision)
            if state != "queued":
                return outcome
            waiting.was_queued = True
            async with asyncio.timeout(command.wait_ms / 1000 + GRACE_S):
                return await waiting.turn
        except TimeoutError:
            await self._leave(waiting)
            # Its turn may have come unheard: in this very moment, or under a later request of its owner.
            return self._replica.read(lambda state: _held_by(state, command)) or self._refused(
                command, outcome.revision
            )
        except asyncio.CancelledError:
            await self._leave(waiting)
            raise
        finally:
            if self._waiting.get(command.request_id) is waiting:
                del self._waiting[command.request_id]
            meters.LOCKS_WAITING.set(len(self._waiting))

    async def _leave(self, waiting: _WaitingLock) -> None:
        command = waiting.command
        if self._waiting.get(command.request_id) is not waiting:
            return  # its repetition has taken its place
        if self._replica.read(waiting.has_left_queue):
            return  # a cancellation names the owner alone, and would end the wait of a later request of theirs
        cancel = LockWaitCancel(lock_key=command.lock_key, owner_id=command.owner_id, actor=command.actor)
        leaving = asyncio.ensure_future(self._proposer.submit([cancel]))
        # Where its caller has gone nobody hears that it failed; the wait then ends with its time.
        leaving.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([leaving])  # not `shield`, which in newer Pythons logs that failure
        with after_a_change():  # without the cancellation the request keeps its place, and may get the lock
            leaving.result()

    def _refused(self, command: LockAcquire, revision: int) -> Rejected:
        holder = self._replica.read(lambda state: _holder(state, command.lock_key))
        return Rejected(
            revision=revision,
            code=RejectionCode.CONFLICT,
            detail=f"waited for lock {command.lock_key} in vain",
            data={"lock_key": command.lock_key, **holder},
        )

    def _was_over(self, command: LockAcquire, revision: int) -> Rejected:
        """Web may ask anew. Here it may be a stray copy, whose caller has been refused and must get no lock."""
        refusal = self._refused(command, revision)
        detail = "the wait of this request for its lock was over before it was repeated"  # an earlier web goes by this
        return msgspec.structs.replace(refusal, detail=detail, data=refusal.data | {WAIT_WAS_OVER: 1})

    def note(self, recorded: Recorded) -> None:
        """A lock's event: it may be somebody's turn."""
        event = recorded.event
        if not isinstance(event, happened.LockAcquired | happened.LockWaitExpired):
            return
        waiting = self._waiting.get(event.request_id)
        if waiting is not None and not waiting.turn.done():
            waiting.turn.set_result(self._ended_by(recorded, waiting.command))

    def _ended_by(self, recorded: Recorded, command: LockAcquire) -> Accepted | Rejected:
        if isinstance(recorded.event, happened.LockWaitExpired) and recorded.event.reason == CANCELLED:
            return self._was_over(command, recorded.revision)  # by the node that had it before
        return _held(recorded) or self._refused(command, recorded.revision)

    def note_restored(self) -> None:
        """The state is another: a turn may have come without its event, and the lock's time runs."""
        with self._replica.reading() as state:
            for waiting in self._waiting.values():
                outcome = _held_by(state, waiting.command) if waiting.was_queued else None
                if outcome is not None and not waiting.turn.done():
                    waiting.turn.set_result(outcome)


def _state_of(outcome: Accepted | Rejected) -> str:
    if isinstance(outcome, Accepted) and isinstance(outcome.value, LockAnswer):
        return outcome.value.state
    return ""


def _held(recorded: Recorded) -> Accepted | None:
    """The outcome of a request whose turn came; None where its wait was over instead."""
    event = recorded.event
    if not isinstance(event, happened.LockAcquired):
        return None
    answer = LockAnswer(
        state="held",
        lock_key=event.lock_key,
        owner_id=event.owner_id,
        fencing_token=event.fencing_token,
        expires_ms=event.expires_ms,
        ttl_ms=event.ttl_ms,
    )
    return Accepted(revision=recorded.revision, value=answer)


def _held_by(state: State, command: LockAcquire) -> Accepted | None:
    """The lock as it is, if it is held by who asked for it."""
    lock = state.locks.get(command.lock_key)
    if lock is None or lock.owner_id != command.owner_id:
        return None
    return Accepted(revision=state.revision, value=held(state, lock))


def _holder(state: State, lock_key: str) -> dict[str, str | int]:
    lock = state.locks.get(lock_key)
    if lock is None or not lock.owner_id:
        return {}
    return {"owner_id": lock.owner_id, "expires_in_ms": max(0, lock.expires_ms - state.clock_ms)}
