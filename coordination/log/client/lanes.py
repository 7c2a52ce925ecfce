"""The queues in which `AsyncNodeClient` gathers concurrent commands, so that they share one POST to a node."""

import asyncio
import time
from collections import deque
from collections.abc import Sequence

import msgspec

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol
from coordination.machine.commands import AnyCommand, SessionHeartbeat, TasksComplete, TaskStart, Tick
from coordination.machine.outcomes import Accepted, Rejected

FOLD_COMMANDS_MAX = 2_000
FOLD_GRANTS_MAX = 500
"""The most tasks claimed in one POST.

At a node whose projection is stalled, this many delay the next POST by half a second.
"""

_REPEATABLE_WITHOUT_ID = (SessionHeartbeat, TaskStart, TasksComplete)
"""Commands that are safe to retry without a request id.

A heartbeat renews its lease from the moment it is applied, starting a task again changes nothing, and a task
remembers the token that completed it.
"""

type Outcomes = list[Accepted | Rejected]


def body_of(
    commands: Sequence[AnyCommand], owners: list[str], wait_s: float, *, are_first_attempts: bool = False
) -> bytes:
    """Encode a `protocol.Submit`."""
    return protocol.encode(
        protocol.Submit(list(commands), round(wait_s * 1000), owners, are_first_attempts=are_first_attempts)
    )


def is_safe_to_retry(commands: Sequence[AnyCommand]) -> bool:
    """Return whether sending `commands` twice has the same effect as sending them once."""
    return all(
        (command.request_id or isinstance(command, _REPEATABLE_WITHOUT_ID)) and not isinstance(command, Tick)
        for command in commands
    )


class Submission(msgspec.Struct):
    """One caller's commands, and the future for their outcomes."""

    commands: Sequence[AnyCommand]
    owner: str
    answer: asyncio.Future[Outcomes]
    arrived_s: float
    deadline_s: float
    sent_to: str = ""
    is_withdrawn: bool = False

    def resolve(self, outcomes: Outcomes) -> None:
        """Give the caller its outcomes, if it is still waiting."""
        if not self.answer.done():
            self.answer.set_result(outcomes)

    def fail(self, failure: Exception) -> None:
        """Raise `failure` in the caller, if it is still waiting."""
        if not self.answer.done():
            self.answer.set_exception(failure)

    def expire_if_unsent(self) -> None:
        """Refuse this unit if it is still queued at its deadline. Claims get HELD_BACK, as at a node's throttle."""
        if self.sent_to:
            return
        self.is_withdrawn = True
        if protocol.grants_of(self.commands):
            self.resolve([protocol.HELD_BACK] * len(self.commands))
        else:
            self.fail(NotAvailable("too many requests were waiting for a node ahead of this one"))


class Post:
    """A batch of units that are sent to a node in one request."""

    def __init__(self, units: list[Submission], *, are_first_attempts: bool) -> None:
        self._are_first_attempts = are_first_attempts
        self._failure: Exception | None = None
        self._build(units)

    def body_for(self, url: str) -> bytes:
        """Return the body for an attempt at `url`, leaving out units withdrawn since the last attempt.

        Retries can continue for seconds while there is no leader.
        """
        if any(unit.is_withdrawn for unit in self.units):
            self._build([unit for unit in self.units if not unit.is_withdrawn])
        for unit in self.units:
            unit.sent_to = url
        return self.body

    def expire(self, failure: Exception) -> bool:
        """Withdraw the units that are past their deadline, with `failure`. Return whether none is left."""
        self._failure, now_s = failure, time.monotonic()
        for unit in self.units:
            if now_s - unit.arrived_s >= unit.deadline_s:
                unit.is_withdrawn = True
                unit.fail(failure)
        return all(unit.is_withdrawn for unit in self.units)

    def resolve(self, outcomes: Outcomes) -> None:
        """Give each unit its share of the response.

        HELD_BACK says nothing about an earlier attempt whose response was lost, so that outcome stays unknown.
        """
        left = iter(outcomes)
        for unit in self.units:
            share = [next(left) for _ in unit.commands]
            if isinstance(self._failure, OutcomeUnknown) and protocol.HELD_BACK in share:
                unit.fail(self._failure)
            else:
                unit.resolve(share)

    def _build(self, units: list[Submission]) -> None:
        self.units = units
        commands = [command for unit in units for command in unit.commands]
        owners = [unit.owner for unit in units for _ in unit.commands]
        self.body = body_of(commands, owners, wait_s=0.0, are_first_attempts=self._are_first_attempts)


class Lane:
    """A queue of units for one kind of command, with counts of its POSTs in flight and its unanswered commands."""

    def __init__(self, weight_max: int = FOLD_COMMANDS_MAX) -> None:
        self.units: deque[Submission] = deque()
        self.posts = self.unanswered = 0
        self._weight_max = weight_max

    def next_post(self) -> list[Submission]:
        """Take the next batch from the front of the queue.

        A batch never mixes units that are safe to retry with units that are not, since one of the latter
        would prevent the retry of all.
        """
        waiting = self.units
        while waiting and waiting[0].is_withdrawn:
            waiting.popleft()
        if not waiting:
            return []
        units = [waiting.popleft()]
        may_repeat = is_safe_to_retry(units[0].commands)
        weight = protocol.weight_of(units[0].commands)
        while waiting:
            weight += protocol.weight_of(waiting[0].commands)
            if weight > self._weight_max or is_safe_to_retry(waiting[0].commands) is not may_repeat:
                break
            units.append(waiting.popleft())
        return units
