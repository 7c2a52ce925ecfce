"""Back-pressure: while the rows are behind, tasks are handed out no faster than they are written.

The machine grants several times as many as PostgreSQL stores. Left alone, a long queue that is worked off in batches
overflows the backlog, and its history is lost. What holds a lease, a claim or a lock never waits here.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from coordination.log.protocol import tasks_in
from coordination.machine.commands import AnyCommand
from coordination.machine.outcomes import Accepted, ClaimAnswer, CompletedAnswer, Outcome
from coordination.node import meters

BEHIND_EVENTS = 3_000
"""Of the history: half a second of the projection's work."""
TRICKLE_RATE = 1_000
"""Tasks a second that pass however far behind the rows are: work goes on while PostgreSQL is away."""
LOOK_EVERY_S = 0.01

Submit = Callable[[Sequence[AnyCommand]], Awaitable[list[Outcome]]]


class Brake:
    """Stands before `submit`, in the node's event loop. `unwritten` counts the events of the history that are in no row yet."""

    def __init__(self, submit: Submit, unwritten: Callable[[], int]) -> None:
        self._submit = submit
        self._unwritten = unwritten
        self._turn = asyncio.Lock()
        self._on_their_way = 0
        self._trickle = float(TRICKLE_RATE)  # a token bucket, which one large post may overdraw
        self._filled_s = time.monotonic()

    async def submit(self, commands: Sequence[AnyCommand]) -> list[Outcome]:
        """The outcomes, after a wait in order of arrival. Cancelled while they wait, the commands are never proposed."""
        tasks = tasks_in(commands)
        if not tasks:
            return await self._submit(commands)
        async with self._turn:
            while (is_behind := self._is_behind()) and not self._may_trickle():
                await asyncio.sleep(LOOK_EVERY_S)
                meters.BRAKED_SECONDS.inc(LOOK_EVERY_S)
        if is_behind:
            self._trickle -= tasks
        self._on_their_way += tasks
        outcomes: list[Outcome] = []
        try:
            outcomes = await self._submit(commands)
            return outcomes
        finally:
            self._on_their_way -= tasks
            if is_behind:  # most claims get fewer than they ask for
                self._trickle += tasks - sum(map(_tasks_moved, outcomes))

    def _is_behind(self) -> bool:
        return self._unwritten() + self._on_their_way >= BEHIND_EVENTS

    def _may_trickle(self) -> bool:
        now_s = time.monotonic()
        self._trickle = min(TRICKLE_RATE, self._trickle + (now_s - self._filled_s) * TRICKLE_RATE)
        self._filled_s = now_s
        return self._trickle > 0


def _tasks_moved(outcome: Outcome) -> int:
    match outcome:
        case Accepted(value=ClaimAnswer(grants=grants)):
            return len(grants)
        case Accepted(value=CompletedAnswer(retry_counts=counts, refused=refused)):
            return len(counts) - len(refused)
    return int(isinstance(outcome, Accepted))
