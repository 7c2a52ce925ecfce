"""Back-pressure: while the rows are behind, tasks are handed out no faster than they are written.

The machine grants several times as many as PostgreSQL stores. Left alone, a long queue that is worked off in batches
overflows the backlog, and its history is lost. Only new work waits here: a completion or a renewal that did could
come too late for its claim.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from coordination.log.protocol import grants_of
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

Submit = Callable[[Sequence[AnyCommand]], Awaitable[list[Outcome]]]
Choose = Callable[[], Sequence[AnyCommand]]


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
        self._few, self._many = _Line(TRICKLE_RATE * FEW_SHARE), _Line(TRICKLE_RATE)

    async def submit(self, commands: Sequence[AnyCommand], choose: Choose | None = None) -> list[Outcome]:
        """The outcomes, after a wait in order of arrival. Cancelled while they wait, the commands are never proposed.

        For claims of several callers, `choose` says after the wait what is proposed in their place: some may have left.
        """
        tasks = grants_of(commands)
        if not tasks and choose is None:
            return await self._submit(commands)
        line = self._few if tasks <= FEW_TASKS or type(commands[0]) is TaskAssign else self._many
        async with line.turn:
            while (is_behind := self._is_behind()) and not line.may_trickle():
                await asyncio.sleep(LOOK_EVERY_S)
                meters.BRAKED_SECONDS.inc(LOOK_EVERY_S)
        if choose is not None and not (commands := choose()):
            return []
        charged = min(tasks, CHARGED_MAX) if is_behind else 0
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
