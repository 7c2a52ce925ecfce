"""Back-pressure: while the rows are behind, tasks are handed out no faster than they are written.

The machine grants several times as many as PostgreSQL stores. Left alone, a long queue that is worked off in batches
overflows the backlog, and its history is lost. Only new work waits here: a completion or a renewal that did could
come too late for its claim.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from coordination.log.protocol import HELD_BACK, grants_of
from coordination.machine.commands import AnyCommand, TaskAssign
from coordination.machine.outcomes import Accepted, ClaimAnswer, Outcome
from coordination.node import meters

BEHIND_EVENTS = 3_000
"""Of the history: half a second of the projection's work."""
TRICKLE_RATE = 1_000
"""Tasks a second that pass however far behind the rows are: work goes on while PostgreSQL is away."""
CHARGED_MAX = TRICKLE_RATE
"""Of one post: those behind a hundred long polls that are served at once would wait until they give up."""
FEW_TASKS = 10
FEW_SHARE = 0.25
"""Claims of few tasks, and pushes, have a line of their own with so much of a trickle: behind batches they would starve."""
LOOK_EVERY_S = 0.01
WAIT_MOST_S = 4.0
"""Less than web waits for a node, which could not tell afterwards whether anything was granted."""

Submit = Callable[[Sequence[AnyCommand]], Awaitable[list[Outcome]]]


class _Line:
    """Those who wait in order of arrival, and their token bucket."""

    def __init__(self, rate: float) -> None:
        self.turn = asyncio.Lock()
        self.trickle = self._rate = rate
        self._filled_s = time.monotonic()

    def may_trickle(self) -> bool:
        now_s = time.monotonic()
        self.trickle = min(self._rate, self.trickle + (now_s - self._filled_s) * self._rate)
        self._filled_s = now_s
        return self.trickle > 0


class Brake:
    """Stands before `submit`, in the node's event loop. `unwritten` counts the events of the history that are in no row yet."""

    def __init__(self, submit: Submit, unwritten: Callable[[], int]) -> None:
        self._submit = submit
        self._unwritten = unwritten
        self._on_their_way = 0
        self._waiting: dict[int, set[bytes]] = {}  # of each post, the request ids that are not withdrawn
        self._few, self._many = _Line(TRICKLE_RATE * FEW_SHARE), _Line(TRICKLE_RATE)

    async def submit(self, commands: Sequence[AnyCommand], wait_s: float = 0.0) -> list[Outcome]:
        """The outcomes, after a wait in order of arrival; HELD_BACK for what was withdrawn or has waited too long.

        Long polls may wait `wait_s` longer. Cancelled while they wait, the commands are never proposed.
        """
        tasks = grants_of(commands)
        if not tasks:
            return await self._submit(commands)
        line = self._few if tasks <= FEW_TASKS or type(commands[0]) is TaskAssign else self._many
        if not self._waiting and not self._is_behind():
            return await self._let_pass(commands, tasks, line)
        wanted = await self._wanted_in_turn(commands, line, WAIT_MOST_S + wait_s)
        staying = [command for command in commands if command.request_id in wanted]
        outcomes = iter(await self._let_pass(staying, grants_of(staying), line) if staying else ())
        return [next(outcomes) if command.request_id in wanted else HELD_BACK for command in commands]

    def withdraw(self, request_id: bytes) -> bool:
        """Take a command out of a post that it shares with those of other callers; whether it was still waiting."""
        for wanted in self._waiting.values():
            if request_id and request_id in wanted:
                wanted.remove(request_id)
                return True
        return False

    async def _wanted_in_turn(
        self, commands: Sequence[AnyCommand], line: _Line, timeout_s: float
    ) -> set[bytes]:
        """Wait for their turn; the request ids of those that are to be proposed then."""
        wanted = {command.request_id for command in commands}
        self._waiting[id(wanted)] = wanted
        try:
            async with asyncio.timeout(timeout_s), line.turn:
                while wanted and self._is_behind() and not line.may_trickle():
                    await asyncio.sleep(LOOK_EVERY_S)
                    meters.BRAKED_SECONDS.inc(LOOK_EVERY_S)
        except TimeoutError:
            wanted.clear()
        finally:
            del self._waiting[id(wanted)]
        return wanted

    async def _let_pass(self, commands: Sequence[AnyCommand], tasks: int, line: _Line) -> list[Outcome]:
        charged = min(tasks, CHARGED_MAX) if self._is_behind() else 0
        line.trickle -= charged
        self._on_their_way += tasks
        outcomes: list[Outcome] = []
        try:
            outcomes = await self._submit(commands)
            return outcomes
        finally:
            self._on_their_way -= tasks
            if charged:  # most claims get fewer than they ask for
                line.trickle += max(0, charged - sum(map(_granted, outcomes)))

    def _is_behind(self) -> bool:
        return self._unwritten() + self._on_their_way >= BEHIND_EVENTS


def _granted(outcome: Outcome) -> int:
    if not isinstance(outcome, Accepted):
        return 0
    return len(outcome.value.grants) if isinstance(outcome.value, ClaimAnswer) else 1
