"""The state machine's entry point: apply log payloads, and return their outcomes and events.

Its contract with the log follows hashicorp/raft's FSM:

1. `apply` is called once for each committed payload, in log order, from one thread. No payload makes it
   raise: a rejection is a return value. A failed assertion is a bug in this package.
2. The same payloads produce the same state, outcomes and events on every member.
3. `snapshot` is called between two applies, and its bytes depend only on the state.
4. `restore` replaces the state with a snapshot. If it raises `codec.Undecodable`, nothing has changed.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from . import codec
from . import commands as c
from .capture import Capture
from .commands import AnyCommand
from .events import AnyEvent, ClockMoved, Recorded
from .evolve import EVOLVE
from .kinds import RejectionCode
from .outcomes import Accepted, Outcome, Rejected
from .policy import Policy
from .rules import lessons, locks, sessions, tasks, time
from .rules.decision import MAX_UNIX_MS, Decision, EndRevision, Refusal
from .state import State, forget_oldest, snapshot_of, state_of

_RULES: dict[type, Callable[[State, Any], Decision]] = {
    c.SessionRegister: sessions.register,
    c.SessionHeartbeat: sessions.heartbeat,
    c.SessionUpdate: sessions.update,
    c.SessionTransition: sessions.transition,
    c.SessionFailure: sessions.fail,
    c.SessionDeregister: sessions.deregister,
    c.TaskEnqueue: tasks.enqueue,
    c.TaskAssign: tasks.assign,
    c.TaskClaim: tasks.claim,
    c.TaskStart: tasks.start,
    c.TaskRenew: tasks.renew,
    c.TaskComplete: tasks.complete,
    c.TaskFail: tasks.fail,
    c.TaskCancel: tasks.cancel,
    c.TaskRetry: tasks.retry,
    c.TaskUpdate: tasks.update,
    c.TaskDelete: tasks.delete,
    c.TasksComplete: tasks.complete_many,
    c.LessonArchive: lessons.archive,
    c.LessonDelete: lessons.delete,
    c.LockAcquire: locks.acquire,
    c.LockRenew: locks.renew,
    c.LockRelease: locks.release,
    c.LockWaitCancel: locks.cancel_wait,
    c.AffinitySet: lessons.set_affinity,
    c.AffinityUpdate: lessons.update_affinity,
    c.AffinityDelete: lessons.delete_affinity,
    c.Tick: time.tick,
    c.PolicySet: time.set_policy,
    c.RevisionRaise: time.raise_revision,
    c.StampCorrect: time.correct_stamp,
}


class Applied(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one payload: an outcome for each command, in order, and the events they produced.

    `last_revision < first_revision` means that no command changed anything.
    """

    first_revision: int
    last_revision: int
    outcomes: list[Outcome]
    events: list[Recorded]


class Machine:
    """One member's copy of the state, changed only by applying the log."""

    def __init__(self, policy: Policy | None = None) -> None:
        self._state = State(policy or Policy())

    @property
    def state(self) -> State:
        """The live state. Read it only from the applying thread, and never modify it."""
        return self._state

    def apply(self, payload: bytes) -> Applied:
        """Decide and apply every command of a payload, in order."""
        state = self._state
        first_revision = state.next_revision
        try:
            state.rules_version, stamp_ms, commands = codec.decode_commands(payload)
        except codec.Undecodable as error:
            stamp_ms, commands = state.stamp_ms, [error]
        state.stamp_ms = max(state.stamp_ms, min(stamp_ms, MAX_UNIX_MS))
        outcomes = _BatchRunner(state).run(commands)
        return Applied(
            first_revision=first_revision,
            last_revision=state.revision,
            outcomes=outcomes,
            events=state.ring.pack(),
        )

    def snapshot(self) -> bytes:
        """Return the whole state, encoded."""
        return codec.encode_snapshot(snapshot_of(self._state))

    def capture(self) -> Capture:
        """Return the same bytes as `snapshot`, in pieces that can be read while later payloads are applied."""
        return Capture(self._state)

    def restore(self, snapshot: bytes) -> None:
        """Replace the state with the one in `snapshot`."""
        self._state = state_of(codec.decode_snapshot(snapshot))

    def events_after(self, revision: int) -> Iterable[Recorded] | None:
        """Return the recorded events after `revision`, or None if the ring has already dropped some of them.

        The result is fixed at the time of the call, so it can be iterated while later payloads are applied.
        """
        return [] if revision >= self._state.revision else self._state.ring.after(revision)


class _BatchRunner:
    """Runs the commands of one payload through their rules."""

    __slots__ = ("_actor", "_outcomes", "_pending", "_state")

    def __init__(self, state: State) -> None:
        self._state = state
        self._outcomes: list[Outcome] = []
        self._pending: list[AnyEvent] = []  # applied to the state, but not yet given a revision
        self._actor = ""  # who sent the command that produced them

    def run(self, commands: list[AnyCommand | codec.Undecodable]) -> list[Outcome]:
        """Return one outcome per command. Each event is applied to the state before its rule resumes.

        The step classes are final and compared with `is`, because `isinstance` is five times slower on
        msgspec's classes.
        """
        state, pending = self._state, self._pending
        for step in self._steps(commands):
            if type(step) is EndRevision:
                self._record()
                continue
            EVOLVE[type(step)](state, step)
            if type(step) is not ClockMoved:
                pending.append(step)
        return self._outcomes

    def _steps(
        self, commands: list[AnyCommand | codec.Undecodable]
    ) -> Iterator[AnyEvent | ClockMoved | EndRevision]:
        """Yield the steps of each command's rule in turn. A repeated request only gets its remembered outcome."""
        state = self._state
        for command in commands:
            outcome: Outcome | None
            if isinstance(command, codec.Undecodable):
                outcome = Rejected(
                    revision=state.revision, code=RejectionCode.UNDECODABLE, detail=str(command)
                )
            elif (outcome := state.remembered_outcome(command.request_id)) is None:
                before, self._actor = state.revision, command.actor
                result = yield from _RULES[type(command)](state, command)
                self._record()
                if isinstance(result, Refusal):
                    assert state.revision == before, (
                        f"{type(command).__name__} was refused after it changed something"
                    )
                    outcome = Rejected(
                        revision=before, code=result.code, detail=result.detail, data=result.data
                    )
                else:
                    outcome = Accepted(revision=state.revision, value=result)
                if command.request_id:
                    self._remember(command.request_id, outcome, before)
            self._outcomes.append(outcome)

    def _remember(self, request_id: bytes, outcome: Outcome, revision_before: int) -> None:
        """Remember an outcome, so that a retry of the request gets the same answer.

        Outcomes that changed nothing are remembered too, because a delayed duplicate must not take effect
        later. They have their own bound, so that a flood of empty claims cannot evict a grant. `overloaded`
        is not remembered: it tells the client to retry.
        """
        state = self._state
        if (
            type(outcome) is Rejected
            and outcome.code is RejectionCode.OVERLOADED
            and state.rules_version >= 2
        ):
            return
        if state.revision > revision_before:
            remembered, bound = state.remembered, state.policy.remembered_outcomes
        else:
            remembered, bound = state.remembered_idle, state.policy.remembered_idle
        remembered[request_id] = outcome
        if len(remembered) > bound:
            forget_oldest(remembered, bound)

    def _record(self) -> None:
        """Record the pending events, if there are any, under the next revision."""
        if not self._pending:
            return
        state, actor = self._state, self._actor
        revision = state.next_revision
        state.set_revision(revision)
        stamp_ms, clock_ms, fresh = state.stamp_ms, state.clock_ms, state.ring.fresh
        for sequence, event in enumerate(self._pending):
            fresh.append(Recorded(revision, sequence, stamp_ms, clock_ms, event, actor))
        self._pending.clear()
