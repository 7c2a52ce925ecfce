"""Group commit: commands that arrive while entries are in flight share the next log entry.

This runs in the node's event loop, while the member calls back from its own thread. Heartbeats have their own
lane. At a low rate they are proposed immediately, and at a higher rate they share one entry per
HEARTBEAT_PERIOD_S. Waiting heartbeats also piggyback on the entries of other commands.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from coordination.errors import NotAvailable, OutcomeUnknown, after_a_change
from coordination.log.contract import PAYLOAD_BYTES_MAX, Committed, NotApplied, Outcome
from coordination.log.protocol import weight_of
from coordination.log.raft import Member
from coordination.machine.codec import encode_batch
from coordination.machine.commands import AnyCommand, Batch, SessionHeartbeat
from coordination.machine.machine import Applied
from coordination.machine.outcomes import Accepted, Rejected
from coordination.machine.versions import DATA_VERSION, as_of
from coordination.node import meters
from coordination.node.throttle import Throttle

ENTRIES_IN_FLIGHT_MAX = 4
HEARTBEAT_ENTRIES_IN_FLIGHT_MAX = 2
ENTRY_COMMANDS_MAX = 2_000
COMMANDS_WAITING_MAX = 50_000
HEARTBEAT_PERIOD_S = 0.001
"""The average minimum interval between heartbeat entries. An entry costs as much as a hundred heartbeats in it."""
HEARTBEATS_AT_ONCE = 10
"""The burst size of that rate limit: each quiet period saves up one entry, up to this many."""
HEARTBEAT_ENTRY_COMMANDS_MAX = 5_000
"""Few enough to be applied within the shortest election timeout."""
PIGGYBACK_MAX = 100
"""The most heartbeats that piggyback on an entry of other commands, whose responses they delay."""
HANG_CHECK_S = 1.0
"""How often the member is checked for a hang while callers wait for it."""

type Outcomes = list[Accepted | Rejected]

_ACCEPTED, _REJECTED = map(meters.COMMANDS.labels, ("accepted", "rejected"))


class _TooLarge(Exception):
    """A unit does not fit in one entry."""


@dataclass(slots=True)
class _Submission:
    """One caller's commands, which are applied consecutively, and the future for their outcomes."""

    commands: Sequence[AnyCommand]
    weight: int
    answer: asyncio.Future[Outcomes]
    arrived_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _Lane:
    """A queue of units that wait for an entry, with a count of its entries in flight."""

    in_flight_max: int
    in_flight: int = 0
    units: deque[_Submission] = field(default_factory=deque)

    @property
    def may_send(self) -> bool:
        return bool(self.units) and self.in_flight < self.in_flight_max


class Proposer:
    """A batcher of callers' commands into log entries. Call `submit` only from the event loop's thread.

    `unwritten` returns the projection's backlog, for the `Throttle`. The default, for a node without a database,
    is always 0.
    """

    def __init__(
        self, member: Member, loop: asyncio.AbstractEventLoop, unwritten: Callable[[], int] = int
    ) -> None:
        self._throttle = Throttle(self._submit, unwritten)
        self.submit_at_once = self._throttle.submit_at_once
        self.must_wait = self._throttle.must_wait
        self.withdraw = self._throttle.withdraw
        self._member = member
        self._loop = loop
        self._others = _Lane(ENTRIES_IN_FLIGHT_MAX)
        self._heartbeats = _Lane(HEARTBEAT_ENTRIES_IN_FLIGHT_MAX)
        self._waiting = 0
        self._answers: set[asyncio.Future[Outcomes]] = set()
        self._hang_timer: asyncio.TimerHandle | None = None
        self._is_scheduled = False
        self._heartbeats_due_s = 0.0
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        meters.COMMANDS_WAITING.set_function(lambda: self._waiting)

    async def submit(self, commands: Sequence[AnyCommand], wait_s: float = 0.0) -> Outcomes:
        """Return one outcome per command; see `Throttle.submit`. Raises NotAvailable (not applied) or OutcomeUnknown."""
        return await self._throttle.submit(commands, wait_s) if commands else []

    async def _submit(self, commands: Sequence[AnyCommand]) -> Outcomes:
        if hang := self._member.hang:  # they would be queued behind entries that get no answer
            raise NotAvailable(hang)
        weight = weight_of(commands)
        if self._waiting + weight > COMMANDS_WAITING_MAX:
            raise NotAvailable(f"{self._waiting} commands are already waiting")
        unit = _Submission(commands, weight, self._loop.create_future())
        self._waiting += weight
        self._answers.add(unit.answer)
        if self._hang_timer is None:
            self._check_for_hang()
        try:
            self._enqueue(unit)
            outcomes = await unit.answer
        except _TooLarge:
            outcomes = await self._submit_halves(commands)
        finally:
            self._waiting -= weight
            self._answers.remove(unit.answer)
        meters.COMMIT_SECONDS.observe(time.monotonic() - unit.arrived_s)
        return outcomes

    def _check_for_hang(self) -> None:
        """Send the waiting callers elsewhere if the member hangs, because it cannot time them out itself."""
        if hang := self._member.hang:
            for answer in self._answers:
                if not answer.done():
                    answer.set_exception(OutcomeUnknown(hang))
        self._hang_timer = (
            self._loop.call_later(HANG_CHECK_S, self._check_for_hang) if self._answers else None
        )

    async def _submit_halves(self, commands: Sequence[AnyCommand]) -> Outcomes:
        """Submit the two halves in turn. If the second fails, the first is already applied: the outcome is unknown."""
        middle = len(commands) // 2
        first = await self._submit(commands[:middle])
        with after_a_change():
            return first + await self._submit(commands[middle:])

    def _enqueue(self, unit: _Submission) -> None:
        if all(isinstance(command, SessionHeartbeat) for command in unit.commands):
            self._heartbeats.units.append(unit)
        else:
            self._others.units.append(unit)
        self._schedule()

    def _schedule(self) -> None:
        """Schedule sending for the end of this loop iteration, so that commands arriving in it share an entry."""
        if not self._is_scheduled and self._others.may_send:
            self._is_scheduled = True
            self._loop.call_soon(self._send_next)
        if self._heartbeat_timer is None and self._heartbeats.may_send:
            wait_s = max(0.0, self._heartbeats_due_s - time.monotonic())
            self._heartbeat_timer = self._loop.call_later(wait_s, self._send_heartbeats)

    def _send_next(self) -> None:
        self._is_scheduled = False
        if self._others.may_send:
            units = _pop_batch(self._others.units, ENTRY_COMMANDS_MAX)
            if self._heartbeats.units and len(self._heartbeats.units[0].commands) <= PIGGYBACK_MAX:
                units += _pop_batch(self._heartbeats.units, PIGGYBACK_MAX)
            self._send(units, self._others)
        self._schedule()

    def _send_heartbeats(self) -> None:
        self._heartbeat_timer = None
        if self._heartbeats.may_send:
            now_s = time.monotonic()
            quiet_since_s = max(self._heartbeats_due_s, now_s - HEARTBEATS_AT_ONCE * HEARTBEAT_PERIOD_S)
            self._heartbeats_due_s = quiet_since_s + HEARTBEAT_PERIOD_S
            self._send(_pop_batch(self._heartbeats.units, HEARTBEAT_ENTRY_COMMANDS_MAX), self._heartbeats)
        self._schedule()

    def _send(self, units: list[_Submission], lane: _Lane) -> None:
        commands = [command for unit in units for command in unit.commands]
        if (version := self._member.cluster_version) < DATA_VERSION:
            commands = as_of(version, commands)
        payload = encode_batch(Batch(stamp_ms=time.time_ns() // 1_000_000, commands=commands))
        if len(payload) > PAYLOAD_BYTES_MAX and len(commands) > 1:
            # Split the batch, or the log would reject every command because of the total size.
            if len(units) == 1:
                if not units[0].answer.done():
                    units[0].answer.set_exception(_TooLarge())
                return
            half = len(units) // 2
            self._send(units[:half], lane)
            self._send(units[half:], lane)
            return
        lane.in_flight += 1
        meters.ENTRY_COMMANDS.observe(len(commands))

        def answered(outcome: Outcome) -> None:
            if not self._loop.is_closed():
                self._loop.call_soon_threadsafe(self._answer, units, lane, outcome)

        self._member.propose(payload, answered)

    def _answer(self, units: list[_Submission], lane: _Lane, outcome: Outcome) -> None:
        lane.in_flight -= 1
        if isinstance(outcome, Committed):
            assert isinstance(outcome.result, Applied)
            outcomes = iter(outcome.result.outcomes)
            for unit in units:
                taken = [next(outcomes) for _ in unit.commands]
                if not unit.answer.done():
                    unit.answer.set_result(taken)
            _count(outcome.result.outcomes)
        else:
            for unit in units:
                if not unit.answer.done():
                    unit.answer.set_exception(_failure(outcome))
        self._schedule()


def _pop_batch(units: deque[_Submission], limit: int) -> list[_Submission]:
    """Pop units from the front up to a total weight of `limit`, but always at least one."""
    taken = [units.popleft()]
    weight = taken[0].weight
    while units and weight + units[0].weight <= limit:
        taken.append(units.popleft())
        weight += taken[-1].weight
    return taken


def _failure(outcome: Outcome) -> NotAvailable | OutcomeUnknown:
    if isinstance(outcome, NotApplied):
        meters.COMMANDS.labels("not_applied").inc()
        return NotAvailable(outcome.reason)
    meters.COMMANDS.labels("unknown").inc()
    return OutcomeUnknown(getattr(outcome, "reason", "no answer"))


def _count(outcomes: Outcomes) -> None:
    accepted = sum(type(outcome) is Accepted for outcome in outcomes)
    if accepted:
        _ACCEPTED.inc(accepted)
    if len(outcomes) - accepted:
        _REJECTED.inc(len(outcomes) - accepted)
