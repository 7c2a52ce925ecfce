"""The machine: bytes of the log in, outcomes and recorded events out, state within.

Its contract with the log, as in hashicorp/raft's FSM:

1. `apply` is called with each committed payload, once, in log order, from one thread. It never raises
   because of what a payload holds: a refusal is a value. A failed assertion means this code is wrong.
2. The same payloads give the same state, outcomes and events on every member.
3. `snapshot` is taken between two applies; its bytes depend on nothing but the state.
4. `restore` replaces the state by a snapshot's, and raises `codec.Undecodable` before it changes anything.
"""

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from . import codec
from . import commands as c
from .capture import Capture
from .commands import AnyCommand
from .events import AnyEvent, ClockMoved, Recorded
from .evolve import EVOLVE
from .kinds import RejectionCode
from .outcomes import Accepted, Outcome, Rejected, Value
from .policy import Policy
from .rules import lessons, locks, sessions, tasks, time
from .rules.decision import Decision, Refusal, StepEnds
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
        before = state.revision
        outcomes: list[Outcome] = []
        events: list[Recorded] = []
        try:
            stamp_ms, commands = codec.decode_commands(payload)
        except codec.Undecodable as error:
            return Applied(
                first_revision=before + 1,
                last_revision=before,
                outcomes=[_undecodable(state, error)],
                events=[],
            )
        state.stamp_ms = max(state.stamp_ms, stamp_ms)
        for command in commands:
            if isinstance(command, codec.Undecodable):
                outcomes.append(_undecodable(state, command))
            else:
                outcomes.append(self._answer(command, events))
        return Applied(
            first_revision=before + 1, last_revision=state.revision, outcomes=outcomes, events=events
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

    def events_after(self, revision: int) -> list[Recorded] | None:
        """The recorded events after this revision; None where the ring no longer reaches back to it."""
        ring = self._state.ring
        if revision >= self._state.revision:
            return []
        if not ring or (ring[0].revision, ring[0].sequence) > (revision + 1, 0):
            return None
        return [recorded for recorded in ring if recorded.revision > revision]

    def _answer(self, command: AnyCommand, events: list[Recorded]) -> Outcome:
        """The remembered outcome of a request that was decided before, else a decision.

        What changed nothing is remembered apart, so that many empty claims crowd out no grant; it is remembered at all
        because a repetition that overtakes its answer must not act after all.
        """
        state, request_id = self._state, command.request_id
        if not request_id:
            return self._decide(command, events)
        outcome = state.remembers(request_id)
        if outcome is not None:
            return outcome
        before = state.revision
        outcome = self._decide(command, events)
        if state.revision > before:
            remembered, bound = state.remembered, state.policy.remembered_outcomes
        else:
            remembered, bound = state.remembered_idle, state.policy.remembered_idle
        remembered[request_id] = outcome
        if len(remembered) > bound:
            forget_oldest(remembered, bound)
        return outcome

    def _decide(self, command: AnyCommand, events: list[Recorded]) -> Outcome:
        """Run the rule to its end; each event is evolved before the rule goes on.

        The kinds of steps are final and compared by `is`: `isinstance` takes five times as long with msgspec's classes.
        """
        state = self._state
        made: list[AnyEvent] = []
        ends: list[Value | Refusal] = []
        before = state.revision
        for step in _to_its_end(_RULES[type(command)](state, command), ends):
            if type(step) is StepEnds:
                self._record(made, command.actor, events)
                made = []
                continue
            EVOLVE[type(step)](state, step)
            if type(step) is not ClockMoved:
                made.append(step)
        self._record(made, command.actor, events)
        result = ends[0]
        if isinstance(result, Refusal):
            assert state.revision == before, (
                f"{type(command).__name__} was refused after it changed something"
            )
            return Rejected(revision=state.revision, code=result.code, detail=result.detail, data=result.data)
        return Accepted(revision=state.revision, value=result)

    def _record(self, made: list[AnyEvent], actor: str, events: list[Recorded]) -> None:
        """Give these events, if there are any, the next revision."""
        if not made:
            return
        state = self._state
        revision, stamp_ms, clock_ms = state.revision + 1, state.stamp_ms, state.clock_ms
        state.revision = revision
        for sequence, event in enumerate(made):
            recorded = Recorded(
                revision=revision,
                sequence=sequence,
                stamp_ms=stamp_ms,
                clock_ms=clock_ms,
                event=event,
                actor=actor,
            )
            events.append(recorded)
            state.ring.append(recorded)


def _to_its_end(
    decision: Decision, ends: list[Value | Refusal]
) -> Iterator[AnyEvent | ClockMoved | StepEnds]:
    """The steps of a decision; then `ends` holds what it returned.

    To catch that as the value of a StopIteration takes longer than the steps of most commands.
    """
    ends.append((yield from decision))


def _undecodable(state: State, error: codec.Undecodable) -> Rejected:
    return Rejected(revision=state.revision, code=RejectionCode.UNDECODABLE, detail=str(error))
