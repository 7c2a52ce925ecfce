"""The machine: bytes of the log in, outcomes and recorded events out, state within.

Its contract with the log, as in hashicorp/raft's FSM:

1. `apply` is called with each committed payload, once, in log order, from one thread. It never raises
   because of what a payload holds: a refusal is a value. A failed assertion means this code is wrong.
2. The same payloads give the same state, outcomes and events on every member.
3. `snapshot` is taken between two applies; its bytes depend on nothing but the state.
4. `restore` replaces the state by a snapshot's, and raises `codec.Undecodable` before it changes anything.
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
from .rules.decision import MAX_UNIX_MS, Decision, Refusal, StepEnds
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
    """What a payload came to: one outcome for each command, in order, and the events of those that
    changed something. No revision was made where `last_revision < first_revision`.
    """

    first_revision: int
    last_revision: int
    outcomes: list[Outcome]
    events: list[Recorded]


class Machine:
    """One member's copy of the state, changed by the log alone."""

    def __init__(self, policy: Policy | None = None) -> None:
        self._state = State(policy or Policy())

    @property
    def state(self) -> State:
        """Read it from the thread that applies; never change it."""
        return self._state

    def apply(self, payload: bytes) -> Applied:
        """Decide every command of a payload, in order."""
        state = self._state
        first_revision = state.at
        try:
            state.rules_version, stamp_ms, commands = codec.decode_commands(payload)
        except codec.Undecodable as error:
            stamp_ms, commands = state.stamp_ms, [error]
        state.stamp_ms = max(state.stamp_ms, min(stamp_ms, MAX_UNIX_MS))
        outcomes = _Deciding(state).run(commands)
        return Applied(
            first_revision=first_revision,
            last_revision=state.revision,
            outcomes=outcomes,
            events=state.ring.pack(),
        )

    def snapshot(self) -> bytes:
        """The bytes of the whole state."""
        return codec.encode_snapshot(snapshot_of(self._state))

    def capture(self) -> Capture:
        """The same bytes in pieces, each of which may be asked for after further payloads were applied."""
        return Capture(self._state)

    def restore(self, snapshot: bytes) -> None:
        """Replace the state by a snapshot's."""
        self._state = state_of(codec.decode_snapshot(snapshot))

    def events_after(self, revision: int) -> Iterable[Recorded] | None:
        """The recorded events after this revision; None where the ring no longer reaches back to it.

        They are those of now, and may be read while further payloads are applied.
        """
        return [] if revision >= self._state.revision else self._state.ring.after(revision)


class _Deciding:
    """The commands of one payload on their way through the rules."""

    __slots__ = ("_actor", "_made", "_outcomes", "_state")

    def __init__(self, state: State) -> None:
        self._state = state
        self._outcomes: list[Outcome] = []
        self._made: list[AnyEvent] = []  # evolved, and still without a revision
        self._actor = ""  # who wished them

    def run(self, commands: list[AnyCommand | codec.Undecodable]) -> list[Outcome]:
        """One outcome for each. Each event is evolved before its rule goes on.

        The kinds of steps are final and compared by `is`: `isinstance` takes five times as long with msgspec's classes.
        """
        state, made = self._state, self._made
        for step in self._steps(commands):
            if type(step) is StepEnds:
                self._record()
                continue
            EVOLVE[type(step)](state, step)
            if type(step) is not ClockMoved:
                made.append(step)
        return self._outcomes

    def _steps(
        self, commands: list[AnyCommand | codec.Undecodable]
    ) -> Iterator[AnyEvent | ClockMoved | StepEnds]:
        """Those of one rule after the other. A request that was decided before has none, but its remembered outcome."""
        state = self._state
        for command in commands:
            outcome: Outcome | None
            if isinstance(command, codec.Undecodable):
                outcome = Rejected(
                    revision=state.revision, code=RejectionCode.UNDECODABLE, detail=str(command)
                )
            elif (outcome := state.remembers(command.request_id)) is None:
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
        """What changed nothing is remembered apart, so that many empty claims crowd out no grant; it is remembered at all
        because a repetition that overtakes its answer must not act after all. But `overloaded` asks for a repetition.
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
        """Give the events that were made, if there are any, the next revision."""
        if not self._made:
            return
        state, actor = self._state, self._actor
        revision = state.revision = state.revision + 1
        stamp_ms, clock_ms, fresh = state.stamp_ms, state.clock_ms, state.ring.fresh
        for sequence, event in enumerate(self._made):
            fresh.append(
                Recorded(
                    revision=revision,
                    sequence=sequence,
                    stamp_ms=stamp_ms,
                    clock_ms=clock_ms,
                    event=event,
                    actor=actor,
                )
            )
        self._made.clear()
