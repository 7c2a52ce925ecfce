"""Back-pressure: while the rows are behind, tasks are handed out no faster than they are written.

The machine grants several times as many as PostgreSQL stores. Left alone, a long queue that is worked off in batches
overflows the backlog, and its history is lost. Only new work waits here: a completion or a renewal that did could
come too late for its claim.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from coordination.log.protocol import grants_of
from coordination.machine.commands import AnyCommand
from coordination.machine.outcomes import Accepted, ClaimAnswer, Outcome
from coordination.node import meters

BEHIND_EVENTS = 3_000
"""Of the history: half a second of the projection's work."""
TRICKLE_RATE = 1_000
"""Tasks a second that pass however far behind the rows are: work goes on while PostgreSQL is away."""
CHARGED_MAX = TRICKLE_RATE
"""Of one post: those behind a hundred long polls that are served at once would wait until they give up."""
LOOK_EVERY_S = 0.01

Submit = Callable[[Sequence[AnyCommand]], Awaitable[list[Outcome]]]


class Brake:
    """Stands before `submit`, in the node's event loop. `unwritten` counts the events of the history that are in no row yet."""

    def __init__(self, submit: Submit, unwritten: Callable[[], int]) -> None:
        self._submit = submit
        self._unwritten = unwritten
        self._turn = asyncio.Lock()
        self._on_their_way = 0
        self._trickle = float(TRICKLE_RATE)  # a token bucket
        self._filled_s = time.monotonic()

    async def submit(self, commands: Sequence[AnyCommand]) -> list[Outcome]:
        """The outcomes, after a wait in order of arrival. Cancelled while they wait, the commands are never proposed."""
        tasks = grants_of(commands)
        if not tasks:
            return await self._submit(commands)
        async with self._turn:
            while (is_behind := self._is_behind()) and not self._may_trickle():
                await asyncio.sleep(LOOK_EVERY_S)
                meters.BRAKED_SECONDS.inc(LOOK_EVERY_S)
        charged = min(tasks, CHARGED_MAX) if is_behind else 0
        self._trickle -= charged
        self._on_their_way += tasks
        outcomes: list[Outcome] = []
        try:
            outcomes = await self._submit(commands)
            return outcomes
        finally:
            self._on_their_way -= tasks
            if charged:  # most claims get fewer than they ask for
                self._trickle += max(0, charged - sum(map(_granted, outcomes)))

    def _is_behind(self) -> bool:
        return self._unwritten() + self._on_their_way >= BEHIND_EVENTS

    def _may_trickle(self) -> bool:
        now_s = time.monotonic()
        self._trickle = min(TRICKLE_RATE, self._trickle + (now_s - self._filled_s) * TRICKLE_RATE)
        self._filled_s = now_s
        return self._trickle > 0


def _granted(outcome: Outcome) -> int:
    if not isinstance(outcome, Accepted):
        return 0
    return len(outcome.value.grants) if isinstance(outcome.value, ClaimAnswer) else 1
