"""Long polls: claims that wait for a task, and lock requests that wait for their turn.

A waiting claim is proposed again, first come first served, when a task or its own session becomes free and
the local state suggests that it would succeed. So a thousand idle agents do not burden the log that the busy
ones use. The local state only selects which claims to propose; the log decides what is granted.

A waiting lock request is queued in the state machine itself. Here its caller only waits for the event that
carries its request id.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, islice
from operator import attrgetter
from typing import Any

import msgspec

from coordination.errors import WAIT_WAS_OVER, CoordinationError, OutcomeUnknown, after_a_change
from coordination.log.protocol import WAIT_MS_MAX, is_empty_claim, sub_id
from coordination.machine import events as happened
from coordination.machine.commands import AnyCommand, LockAcquire, LockWaitCancel, TaskClaim
from coordination.machine.events import Recorded
from coordination.machine.kinds import RejectionCode
from coordination.machine.outcomes import Accepted, LockAnswer, Rejected
from coordination.machine.rules.lock_passing import TIMED_OUT
from coordination.machine.rules.locks import CANCELLED, held_answer
from coordination.machine.rules.tasks import finds_nothing
from coordination.machine.state import State
from coordination.node import meters
from coordination.node.proposer import Proposer
from coordination.node.replica import Replica
from coordination.node.throttle import FEW_TASKS

CLAIMS_WAITING_MAX = 20_000
SINGLY_TASKS_MAX = 100  # this many occupy the throttle's queue for small claims for 0.4 s
AT_ONCE_MAX = 128
"""The most waiting claims examined in one loop iteration, and proposed in one entry."""
EXAMINE_S = 0.005
"""The most processor time that one loop iteration spends on them. uvloop accepts one connection per iteration."""
GRACE_S = 5.0
"""How far the logical clock may lag before a lock request times out by this node's own clock."""
STALE_CHECK_S = 1.0
"""How often a waiting lock request checks that this node still follows the log."""
RECHECK_S = 5.0
"""How often all waiting claims are checked against the local state, to catch changes that no event announces.

Examples are a time window that opens, and this node being cut off from the cluster.
"""
ATTEMPTS_SEARCHED = 20
"""How many attempts of a long poll are searched for a grant. All but the last lost a race for a task."""
STOPPING = "the node is stopping"

_Demands = set[tuple[str, frozenset[str]]]
"""The (tier, capabilities) pairs that a group of tasks require of a session."""


def _attempt_id(request_id: bytes, turn: int) -> bytes:
    """Return the request id of a long poll's attempt number `turn`, counted from 1."""
    if turn == 1 or not request_id:
        return request_id
    return sub_id(request_id, turn)


def _attempt_ids(command: AnyCommand) -> list[bytes]:
    return [_attempt_id(command.request_id, turn) for turn in range(1, ATTEMPTS_SEARCHED + 1)]


def _granted_to_any(state: State, attempt_ids: list[bytes]) -> Accepted | Rejected | None:
    """Return the remembered outcome of the first of these attempts that changed something, if any.

    An idle fleet soon evicts the outcomes of the empty attempts before it. A retry that proposed those again
    could be granted a second task, and would never hear of the first.
    """
    return next(filter(None, map(state.remembered.get, attempt_ids)), None)


@dataclass(slots=True, eq=False)
class _WaitingClaim:
    """A long-polling claim. Each attempt's request id is derived from the original id and the attempt number.

    A client that lost the response and retries with its original id therefore goes through the same ids, and
    gets the same grants as before.
    """

    command: TaskClaim
    answer: asyncio.Future[Accepted | Rejected]
    timeout: asyncio.Timeout
    since_s: float = field(default_factory=time.monotonic)
    proposal: asyncio.Future[None] | None = None
    turn: int = 1
    proposed_id: bytes = b""
    next_id: bytes = b""

    def __post_init__(self) -> None:
        self._advance()

    def _advance(self) -> None:
        self.turn += 1
        self.next_id = _attempt_id(self.command.request_id, self.turn)

    def next_attempt(self) -> TaskClaim:
        self.proposed_id = self.next_id
        self._advance()
        return msgspec.structs.replace(self.command, request_id=self.proposed_id)

    def remembered_outcome(self, state: State) -> Accepted | Rejected | None:
        """Return the remembered outcome of this claim from before a retry, if any, skipping the empty attempts."""
        while (known := state.remembered_outcome(self.next_id)) is not None and is_empty_claim(known):
            self._advance()
        return known

    def meets_any(self, state: State, demands: _Demands) -> bool:
        """Return whether the session meets any of `demands`.

        This is a cheap filter before `is_worth_proposing`, which considers the whole queue.
        """
        session = state.session_named(self.command.session_name)
        if session is None:
            return False
        capabilities = frozenset(session.capabilities)
        return any(needed <= capabilities and tier in ("", session.tier) for tier, needed in demands)

    def is_worth_proposing(self, state: State) -> bool:
        """Return whether proposing the claim now would give anything but an empty result."""
        return self.remembered_outcome(state) is not None or not finds_nothing(state, self.command)


def _for_one_iteration(claims: Iterator[_WaitingClaim]) -> Iterator[_WaitingClaim]:
    """Yield as many of `claims` as may be examined in one loop iteration, and at least one."""
    ends_s = time.thread_time() + EXAMINE_S
    for claim in islice(claims, AT_ONCE_MAX):
        yield claim
        if time.thread_time() >= ends_s:
            return


class WaitingClaims:
    """The claims that are waiting for a task, oldest first. Use it only from the event loop's thread.

    `why_stale` is as for `WaitingLocks`.
    """

    def __init__(
        self,
        proposer: Proposer,
        replica: Replica,
        loop: asyncio.AbstractEventLoop,
        why_stale: Callable[[], str] = str,
    ) -> None:
        self._proposer = proposer
        self._replica = replica
        self._loop = loop
        self._why_stale = why_stale
        self._waiting: dict[_WaitingClaim, None] = {}
        self._of_session: dict[str, set[_WaitingClaim]] = {}
        self._freed_tasks: list[str] = []
        self._freed_sessions: set[str] = set()
        self._wake = asyncio.Event()
        self._is_closed = False

    async def claim_at_once(self, commands: list[AnyCommand]) -> list[Accepted | Rejected]:
        """Make the first attempts of several long polls in one entry, without waiting for a task or the throttle.

        Under backpressure they get HELD_BACK. Each then waits by itself, in the throttle's queue for its size.
        """
        attempt_ids = [_attempt_ids(command) for command in commands]
        with self._replica.reading() as state:
            known = [_granted_to_any(state, ids) for ids in attempt_ids]
        fresh = [command for command, outcome in zip(commands, known, strict=True) if outcome is None]
        outcomes = iter(await self._proposer.submit_at_once(fresh) if fresh else ())
        return [outcome or next(outcomes) for outcome in known]

    async def claim(self, command: TaskClaim, wait_ms: int) -> Accepted | Rejected:
        """Claim tasks, waiting up to `wait_ms` for some to become available."""
        ends_s = self._loop.time() + wait_ms / 1000
        earlier_grant = partial(_granted_to_any, attempt_ids=_attempt_ids(command))
        if known := self._replica.read(earlier_grant):
            return known
        (outcome,) = await self._proposer.submit([command], wait_ms / 1000)
        if wait_ms <= 0 or not is_empty_claim(outcome):
            return outcome
        waiting = _WaitingClaim(command, self._loop.create_future(), asyncio.timeout_at(ends_s))
        # The local state has caught up. Check now, since another attempt could time out at the throttle.
        known = self._replica.read(earlier_grant) or self._replica.read(waiting.remembered_outcome)
        if known is not None or len(self._waiting) >= CLAIMS_WAITING_MAX:
            return known or outcome
        if self._is_closed:
            raise OutcomeUnknown(STOPPING)
        self._waiting[waiting] = None
        of_session = self._of_session.setdefault(command.session_name, set())
        of_session.add(waiting)
        meters.CLAIMS_WAITING.set(len(self._waiting))
        # A task may have become claimable between the empty outcome and this line.
        self.note_freed([], [command.session_name])
        try:
            async with waiting.timeout:
                return await asyncio.shield(waiting.answer)
        except TimeoutError:
            self._waiting.pop(waiting, None)
            if waiting.proposal is not None and not self._proposer.withdraw(waiting.proposed_id):
                # An attempt is in flight. Wait for it, or it could grant a task that the caller never hears
                # about.
                await asyncio.shield(waiting.proposal)
            if waiting.answer.done():
                return waiting.answer.result()
            if self._is_closed:
                raise OutcomeUnknown(STOPPING) from None
            # The first request may still be waiting too, if only its client noticed that the connection broke.
            return self._replica.read(earlier_grant) or outcome
        except asyncio.CancelledError:
            self._proposer.withdraw(waiting.proposed_id)
            raise
        finally:
            waiting.answer.cancel()  # otherwise asyncio logs a late exception as never retrieved
            self._waiting.pop(waiting, None)
            of_session.remove(waiting)
            if not of_session:
                del self._of_session[command.session_name]
            meters.CLAIMS_WAITING.set(len(self._waiting))

    def close(self) -> None:
        """End all waits with OutcomeUnknown, now and from now on, so that they are retried at another node."""
        self._is_closed = True
        for waiting in self._waiting:
            if not waiting.timeout.expired():
                waiting.timeout.reschedule(0)  # which still delivers a grant that is in flight

    @property
    def is_anybody_waiting(self) -> bool:
        """Whether any claim is waiting. Safe from any thread, since a new waiter is always checked once anyway."""
        return bool(self._waiting)

    def note_freed(self, task_ids: list[str], session_names: Iterable[str]) -> None:
        """Note that `task_ids` became claimable, and that the claims of `session_names` may now succeed."""
        names = [name for name in session_names if name in self._of_session]
        if names or (task_ids and self._waiting):
            self._freed_tasks += task_ids
            self._freed_sessions.update(names)
            self._wake.set()

    def note_restored(self) -> None:
        """Check every claim again, since the state was replaced by a snapshot."""
        self.note_freed([], self._of_session)

    async def run(self) -> None:
        """Propose waiting claims again whenever they may succeed. This runs until it is cancelled."""
        recheck_s = self._loop.time() + RECHECK_S
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(recheck_s):
                    await self._wake.wait()
            self._wake.clear()
            task_ids, self._freed_tasks = self._freed_tasks, []
            names, self._freed_sessions = self._freed_sessions, set()
            if task_ids:
                await self._offer(self._claims_matching(task_ids), task_ids)
            await self._offer(self._of_sessions(names))
            if self._loop.time() >= recheck_s:
                await self._recheck()
                recheck_s = self._loop.time() + RECHECK_S

    async def _recheck(self) -> None:
        """Propose the waiting claims that the local state can satisfy. Ticks keep that state's time current.

        A node that is cut off proposes them all, so that they fail and are retried elsewhere.
        """
        claims = list(self._waiting)
        for begin in range(0, len(claims), AT_ONCE_MAX):
            propose = self._propose if self._why_stale() else self._offer
            await propose(claims[begin : begin + AT_ONCE_MAX])

    def _claims_matching(self, task_ids: list[str]) -> Iterator[_WaitingClaim]:
        """Return the claims that these tasks' types and target sessions do not rule out, oldest first.

        They are filtered lazily, because the first of thousands usually takes the task.
        """
        with self._replica.reading() as state:
            specs = [state.tasks[task_id].spec for task_id in task_ids if task_id in state.queue]
        types, targets = {spec.task_type for spec in specs}, {spec.target_session for spec in specs}
        claims = list(self._waiting) if "" in targets else self._of_sessions(targets)
        return (
            claim
            for claim in claims
            if not claim.command.task_types or not types.isdisjoint(claim.command.task_types)
        )

    def _demands_of(self, task_ids: list[str]) -> _Demands:
        with self._replica.reading() as state:
            specs = [state.tasks[task_id].spec for task_id in task_ids if task_id in state.queue]
        return {(spec.tier, frozenset(spec.required_capabilities)) for spec in specs}

    def _of_sessions(self, names: Iterable[str]) -> list[_WaitingClaim]:
        claims = [claim for name in names for claim in self._of_session.get(name, ())]
        return sorted(claims, key=attrgetter("since_s"))

    async def _offer(self, claims: Iterable[_WaitingClaim], task_ids: list[str] | None = None) -> None:
        """Propose, in order, those of `claims` that the local state can satisfy.

        With `task_ids`, start with one claim per task and double the batch each time, until none of those
        tasks is left in the queue.
        """
        left, at_once = iter(claims), len(task_ids) if task_ids else AT_ONCE_MAX
        demands = self._demands_of(task_ids) if task_ids else set()
        for first in left:
            with self._replica.reading() as state:
                while task_ids and task_ids[-1] not in state.queue:
                    task_ids.pop()
                    if not task_ids:
                        return
                eligible = (
                    claim
                    for claim in _for_one_iteration(chain([first], left))
                    if (not demands or claim.meets_any(state, demands)) and claim.is_worth_proposing(state)
                )
                batch = list(islice(eligible, at_once))
            if batch:
                await self._propose_by_size(batch)
                at_once = min(2 * at_once, AT_ONCE_MAX)
            else:
                await asyncio.sleep(0)

    async def _propose_by_size(self, claims: list[_WaitingClaim]) -> None:
        """Propose `claims`. Under backpressure a few small ones go singly, or they would count as one large claim.

        They stay together if any is large, so that none overtakes it.
        """
        sizes = [claim.command.max_tasks for claim in claims]
        if self._proposer.must_wait() and max(sizes) <= FEW_TASKS < sum(sizes) <= SINGLY_TASKS_MAX:
            await asyncio.gather(*(self._propose([claim]) for claim in claims))
        else:
            await self._propose(claims)

    async def _propose(self, claims: list[_WaitingClaim]) -> None:
        """Propose again, in one entry, those of `claims` that are still waiting."""
        live = [claim for claim in claims if claim in self._waiting and not claim.answer.done()]
        if not live:
            return
        proposal = self._loop.create_future()
        for claim in live:
            claim.proposal = proposal
        try:
            await self._propose_live(live)
        finally:
            proposal.set_result(None)
            for claim in live:
                claim.proposal = None

    async def _propose_live(self, live: list[_WaitingClaim]) -> None:
        try:
            # Allow the maximum wait at the throttle, since each claim withdraws itself at its own deadline.
            outcomes = await self._proposer.submit(
                [claim.next_attempt() for claim in live], WAIT_MS_MAX / 1000
            )
        except CoordinationError as failure:
            # A task may have been granted without our knowing. Fail the claims, so that each caller retries
            # with its request id.
            for claim in live:
                if not claim.answer.done():
                    claim.answer.set_exception(failure)
            return
        for claim, outcome in zip(live, outcomes, strict=True):
            if not is_empty_claim(outcome) and not claim.answer.done():
                claim.answer.set_result(outcome)


# These are consulted for every event in the member's thread, so the checks must be cheap.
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
    """Return the tasks that `events` may have made claimable, and the sessions whose claims may now succeed."""
    task_ids, session_names = [], set()
    for recorded in events:
        event: Any = recorded.event  # a lookup in the tables above does not narrow its type
        kind = type(event)
        if kind in _FREES_TASK and _FREES_TASK[kind](event):
            task_ids.append(event.task_id)
        if kind in _FREES_SESSION or (kind is happened.TaskClaimed and event.pushed):
            session_names.add(event.session_name)
    return task_ids, session_names


@dataclass(slots=True, eq=False)
class _WaitingLock:
    """A waiting lock request. `was_queued` records that it was queued, even after the machine forgets the outcome."""

    command: LockAcquire
    turn: asyncio.Future[Accepted | Rejected]
    was_queued: bool = False

    def has_left_queue(self, state: State) -> bool:
        """Return whether the request was applied and is no longer in the lock's queue."""
        request_id, lock = self.command.request_id, state.locks.get(self.command.lock_key)
        is_queued = lock is not None and any(waiter.request_id == request_id for waiter in lock.waiters)
        return not is_queued and (self.was_queued or state.remembered_outcome(request_id) is not None)


class WaitingLocks:
    """The callers that are waiting in a lock's queue, keyed by request id.

    `why_stale` returns why this node may be missing events (`Member.stale`), or "".
    """

    def __init__(
        self,
        proposer: Proposer,
        replica: Replica,
        loop: asyncio.AbstractEventLoop,
        why_stale: Callable[[], str] = str,
    ) -> None:
        self._proposer = proposer
        self._replica = replica
        self._loop = loop
        self._why_stale = why_stale
        self._waiting: dict[bytes, _WaitingLock] = {}
        self._is_closed = False
        self._keeps_places = True

    async def acquire(self, command: LockAcquire) -> Accepted | Rejected:
        """Wait for a lock. Return the grant, or a rejection once the wait has expired."""
        waiting = _WaitingLock(command, self._loop.create_future())
        # Register before submitting, because the event can arrive before we see the outcome.
        self._waiting[command.request_id] = waiting
        meters.LOCKS_WAITING.set(len(self._waiting))
        try:
            (outcome,) = await self._proposer.submit([command])
            state = _state_of(outcome)
            if state == "expired":
                return self._wait_already_ended(command, outcome.revision)
            if state != "queued":
                return outcome
            waiting.was_queued = True
            async with asyncio.timeout(command.wait_ms / 1000 + GRACE_S):
                return await self._await_turn(waiting)
        except TimeoutError:
            await self._cancel_wait(waiting)
            # The lock may have been granted without our noticing: just now, or to a later request by the same
            # owner.
            return self._replica.read(lambda state: _held_by(state, command)) or self._refused(
                command, outcome.revision
            )
        except OutcomeUnknown:
            if not self._keeps_places:
                await self._cancel_wait(waiting)
            raise
        except asyncio.CancelledError:
            await self._cancel_wait(waiting)
            raise
        finally:
            if self._waiting.get(command.request_id) is waiting:
                del self._waiting[command.request_id]
            meters.LOCKS_WAITING.set(len(self._waiting))

    async def withdraw(self, lock_key: str, request_id: bytes) -> bool:
        """Cancel a queued request, and return whether it was cancelled.

        It is spared while its owner waits here, because a cancellation names only the owner and could end a
        newer request. A lock that it was already granted stays held, because a retry may have told its owner.
        """
        with self._replica.reading() as state:
            waiters = state.locks[lock_key].waiters if lock_key in state.locks else ()
            owner_id = next((waiter.owner_id for waiter in waiters if waiter.request_id == request_id), "")
        here = ((waiting.command.lock_key, waiting.command.owner_id) for waiting in self._waiting.values())
        if not owner_id or (lock_key, owner_id) in here:
            return False
        (outcome,) = await self._proposer.submit([LockWaitCancel(lock_key=lock_key, owner_id=owner_id)])
        return isinstance(outcome, Accepted)

    def close(self, *, keeps_places: bool) -> None:
        """Like `WaitingClaims.close`. With `keeps_places`, the requests stay in their locks' queues.

        That needs another node to take them over. Without one, nobody would notice that a caller has left.
        """
        self._is_closed, self._keeps_places = True, keeps_places
        for waiting in self._waiting.values():
            if waiting.was_queued and not waiting.turn.done():
                waiting.turn.set_exception(OutcomeUnknown(STOPPING))

    async def _await_turn(self, waiting: _WaitingLock) -> Accepted | Rejected:
        """Return how the wait ended. Raises OutcomeUnknown if this node would not hear of it.

        The request then stays queued, so that its retry at another node keeps its place.
        """
        if self._is_closed and not waiting.turn.done():
            raise OutcomeUnknown(STOPPING)
        while True:
            await asyncio.wait([waiting.turn], timeout=STALE_CHECK_S)
            if waiting.turn.done():
                return waiting.turn.result()
            if reason := self._why_stale():
                raise OutcomeUnknown(reason)

    async def _cancel_wait(self, waiting: _WaitingLock) -> None:
        command = waiting.command
        if self._waiting.get(command.request_id) is not waiting:
            return  # a retry of this request has replaced it
        if self._replica.read(waiting.has_left_queue):
            return  # A cancellation names only the owner, so it could end the wait of their later request.
        cancel = LockWaitCancel(lock_key=command.lock_key, owner_id=command.owner_id, actor=command.actor)
        cancellation = asyncio.ensure_future(self._proposer.submit([cancel]))
        # Retrieve any exception, since the caller may be gone. If the cancellation fails, the wait simply
        # expires.
        cancellation.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([cancellation])  # not `shield`, which logs that failure in newer Python versions
        # If the cancellation failed, the request is still queued and may get the lock.
        with after_a_change():
            cancellation.result()

    def _refused(self, command: LockAcquire, revision: int) -> Rejected:
        detail = f"timed out waiting for lock {command.lock_key}"
        refusal = self._replica.read(lambda state: _conflict(state, command.lock_key, revision, detail))
        if owner_id := refusal.data.get("owner_id"):
            return msgspec.structs.replace(refusal, detail=f"{detail}, which is held by {owner_id}")
        return refusal

    def _wait_already_ended(self, command: LockAcquire, revision: int) -> Rejected:
        """Reject a retried request whose wait has already ended.

        The rejection carries a flag that lets the web process start a new wait. The node must not do that
        itself: the request may be a stray duplicate whose caller was already refused.
        """
        refusal = self._refused(command, revision)
        # Older web processes match on this exact text.
        detail = "the wait of this request for its lock was over before it was repeated"
        return msgspec.structs.replace(refusal, detail=detail, data=refusal.data | {WAIT_WAS_OVER: 1})

    def note(self, recorded: Recorded) -> None:
        """Wake the request that a lock event concerns, if it is waiting here."""
        event = recorded.event
        if not isinstance(event, happened.LockAcquired | happened.LockWaitExpired):
            return
        waiting = self._waiting.get(event.request_id)
        if waiting is None or waiting.turn.done():
            return
        if isinstance(event, happened.LockAcquired):
            waiting.turn.set_result(_held(event, recorded.revision))
        else:
            waiting.turn.set_result(self._ended_by(event, waiting.command, recorded.revision))

    def _ended_by(self, event: happened.LockWaitExpired, command: LockAcquire, revision: int) -> Rejected:
        if event.reason == CANCELLED:
            # The node that had the request before has cancelled it.
            return self._wait_already_ended(command, revision)
        refusal = self._refused(command, revision)
        if event.reason == TIMED_OUT:
            return refusal
        detail = f"stopped waiting for lock {command.lock_key}: {event.reason}"
        return msgspec.structs.replace(refusal, detail=detail)

    def note_restored(self) -> None:
        """Wake the requests whose wait ended in a snapshot.

        Their events were missed, and the TTL of a granted lock is running.
        """
        with self._replica.reading() as state:
            for waiting in self._waiting.values():
                if waiting.turn.done() or not waiting.has_left_queue(state):
                    continue
                if outcome := _held_by(state, waiting.command) or _dropped(state, waiting.command):
                    waiting.turn.set_result(outcome)


def _state_of(outcome: Accepted | Rejected) -> str:
    if isinstance(outcome, Accepted) and isinstance(outcome.value, LockAnswer):
        return outcome.value.state
    return ""


def _held(event: happened.LockAcquired, revision: int) -> Accepted:
    answer = LockAnswer(
        state="held",
        lock_key=event.lock_key,
        owner_id=event.owner_id,
        fencing_token=event.fencing_token,
        expires_ms=event.expires_ms,
        ttl_ms=event.ttl_ms,
    )
    return Accepted(revision=revision, value=answer)


def _held_by(state: State, command: LockAcquire) -> Accepted | None:
    """Return the current grant if the requester holds the lock, else None."""
    lock = state.locks.get(command.lock_key)
    if lock is None or lock.owner_id != command.owner_id:
        return None
    return Accepted(revision=state.revision, value=held_answer(state, lock))


def _dropped(state: State, command: LockAcquire) -> Rejected | None:
    """Return a rejection, or None if the requester is still queued under a later request."""
    if command.lock_key in state.waited_locks_index.get(command.owner_id, ()):
        return None
    detail = f"stopped waiting for lock {command.lock_key}: no longer in its queue"
    return _conflict(state, command.lock_key, state.revision, detail)


def _conflict(state: State, lock_key: str, revision: int, detail: str) -> Rejected:
    data = {"lock_key": lock_key, **_holder(state, lock_key)}
    return Rejected(revision=revision, code=RejectionCode.CONFLICT, detail=detail, data=data)


def _holder(state: State, lock_key: str) -> dict[str, str | int]:
    lock = state.locks.get(lock_key)
    if lock is None or not lock.owner_id:
        return {}
    return {"owner_id": lock.owner_id, "expires_in_ms": max(0, lock.expires_ms - state.clock_ms)}
