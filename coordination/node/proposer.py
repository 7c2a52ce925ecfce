"""Group commit: commands that arrive while entries are on their way share the next entry of the log.

Lives in the node's event loop; the member answers in its own thread. Heartbeats have a lane of their own:
few of them go at once, more share an entry in HEARTBEAT_PERIOD_S, and what there is when other commands leave goes along.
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
from coordination.node import meters
from coordination.node.brake import Brake

ENTRIES_IN_FLIGHT_MAX = 4
HEARTBEAT_ENTRIES_IN_FLIGHT_MAX = 2
ENTRY_COMMANDS_MAX = 2_000
COMMANDS_WAITING_MAX = 50_000
HEARTBEAT_PERIOD_S = 0.003
"""An entry costs a hundred times what a heartbeat in it does: so many entries a second are the most."""
HEARTBEATS_AT_ONCE = 10
"""Entries that may follow one another faster after as many quiet periods."""
HEARTBEAT_ENTRY_COMMANDS_MAX = 5_000
"""Applied in less time than the shortest silence that starts an election."""
RIDERS_MAX = 100
"""Heartbeats that go along with other commands, which are answered that much later."""

Outcomes = list[Accepted | Rejected]

_ACCEPTED, _REJECTED = map(meters.COMMANDS.labels, ("accepted", "rejected"))


class _TooLarge(Exception):
    """A unit needs more than one entry."""


@dataclass(slots=True)
class _Unit:
    """Commands of one caller, applied next to one another, and where the answer goes."""

    commands: Sequence[AnyCommand]
    weight: int
    answer: "asyncio.Future[Outcomes]"
    arrived_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _Lane:
    """Units that wait for an entry, and how many entries of this lane are on their way."""

    in_flight_max: int
    in_flight: int = 0
    units: deque[_Unit] = field(default_factory=deque)

    @property
    def may_send(self) -> bool:
        return bool(self.units) and self.in_flight < self.in_flight_max


class Proposer:
    """Turns units of commands into entries. `submit` may be called from the loop's thread only.

    `unwritten` is what its `Brake` goes by; a node without rows has none.
    """

    def __init__(
        self, member: Member, loop: asyncio.AbstractEventLoop, unwritten: Callable[[], int] = int
    ) -> None:
        self._brake = Brake(self._submit, unwritten)
        self.withdraw = self._brake.withdraw
        self._member = member
        self._loop = loop
        self._others = _Lane(ENTRIES_IN_FLIGHT_MAX)
        self._heartbeats = _Lane(HEARTBEAT_ENTRIES_IN_FLIGHT_MAX)
        self._waiting = 0
        self._is_scheduled = False
        self._heartbeats_due_s = 0.0
        self._heartbeat_timer: asyncio.TimerHandle | None = None
        meters.COMMANDS_WAITING.set_function(lambda: self._waiting)

    async def submit(self, commands: Sequence[AnyCommand], wait_s: float = 0.0) -> Outcomes:
        """One outcome a command, as `Brake.submit`. Raises NotAvailable (nothing was applied) or OutcomeUnknown."""
        return await self._brake.submit(commands, wait_s) if commands else []

    async def _submit(self, commands: Sequence[AnyCommand]) -> Outcomes:
        weight = weight_of(commands)
        if self._waiting + weight > COMMANDS_WAITING_MAX:
            raise NotAvailable(f"{self._waiting} commands wait already")
        unit = _Unit(commands, weight, self._loop.create_future())
        self._waiting += weight
        try:
            self._enter(unit)
            outcomes = await unit.answer
        except _TooLarge:
            outcomes = await self._submit_halves(commands)
        finally:
            self._waiting -= weight
        meters.COMMIT_SECONDS.observe(time.monotonic() - unit.arrived_s)
        return outcomes

    async def _submit_halves(self, commands: Sequence[AnyCommand]) -> Outcomes:
        """One after the other; where the second is not applied, the first was all the same."""
        middle = len(commands) // 2
        first = await self._submit(commands[:middle])
        with after_a_change():
            return first + await self._submit(commands[middle:])

    def _enter(self, unit: _Unit) -> None:
        if all(isinstance(command, SessionHeartbeat) for command in unit.commands):
            self._heartbeats.units.append(unit)
        else:
            self._others.units.append(unit)
        self._schedule()

    def _schedule(self) -> None:
        """Send at the end of this turn of the loop, so that what arrives in it goes together."""
        if not self._is_scheduled and self._others.may_send:
            self._is_scheduled = True
            self._loop.call_soon(self._send_next)
        if self._heartbeat_timer is None and self._heartbeats.may_send:
            wait_s = max(0.0, self._heartbeats_due_s - time.monotonic())
            self._heartbeat_timer = self._loop.call_later(wait_s, self._send_heartbeats)

    def _send_next(self) -> None:
        self._is_scheduled = False
        if self._others.may_send:
            units = _taken(self._others.units, ENTRY_COMMANDS_MAX)
            if self._heartbeats.units and len(self._heartbeats.units[0].commands) <= RIDERS_MAX:
                units += _taken(self._heartbeats.units, RIDERS_MAX)
            self._send(units, self._others)
        self._schedule()

    def _send_heartbeats(self) -> None:
        self._heartbeat_timer = None
        if self._heartbeats.may_send:
            now_s = time.monotonic()
            quiet_since_s = max(self._heartbeats_due_s, now_s - HEARTBEATS_AT_ONCE * HEARTBEAT_PERIOD_S)
            self._heartbeats_due_s = quiet_since_s + HEARTBEAT_PERIOD_S
            self._send(_taken(self._heartbeats.units, HEARTBEAT_ENTRY_COMMANDS_MAX), self._heartbeats)
        self._schedule()

    def _send(self, units: list[_Unit], lane: _Lane) -> None:
        commands = [command for unit in units for command in unit.commands]
        payload = encode_batch(Batch(stamp_ms=time.time_ns() // 1_000_000, commands=commands))
        if len(payload) > PAYLOAD_BYTES_MAX and len(commands) > 1:
            # The log would refuse all of them for the size of one.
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

    def _answer(self, units: list[_Unit], lane: _Lane, outcome: Outcome) -> None:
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


def _taken(units: deque[_Unit], limit: int) -> list[_Unit]:
    """Units from the front, at least one, together of at most this weight if there is a choice."""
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
