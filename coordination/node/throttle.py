"""Backpressure: while the projection lags, tasks are handed out no faster than it can write them.

The state machine can grant tasks several times faster than PostgreSQL can store them. Without a throttle,
draining a long queue in batches would overflow the backlog and lose event history. Only claims and
assignments wait here, because a delayed completion or renewal could arrive after its claim has expired.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from coordination.log.protocol import HELD_BACK, grants_of
from coordination.machine.commands import AnyCommand, TaskAssign
from coordination.machine.outcomes import Accepted, ClaimAnswer, Outcome
from coordination.node import meters

BEHIND_EVENTS = 3_000
"""The throttle engages at this many unwritten audited events, which is half a second of projection work."""
TRICKLE_RATE = 1_000
"""Tasks per second that pass however far the projection lags, so that work continues while PostgreSQL is down."""
CHARGED_MAX = TRICKLE_RATE
"""The most tokens charged for one batch.

Otherwise, serving a hundred long polls at once would make the claims queued after them time out.
"""
FEW_TASKS = 10
FEW_SHARE = 0.25
"""The share of TRICKLE_RATE for small claims and pushed tasks.

They have their own queue, so that large batches cannot starve them.
"""
LOOK_EVERY_S = 0.01
WAIT_MAX_S = 4.0
"""The longest wait at the throttle.

It is shorter than the web process's timeout, after which that process could not tell whether anything was
granted.
"""

type Submit = Callable[[Sequence[AnyCommand]], Awaitable[list[Outcome]]]


class _WaitQueue:
    """A first-come, first-served queue of waiting requests, with its token bucket."""

    def __init__(self, rate: float) -> None:
        self.turn = asyncio.Lock()
        self.trickle = self._rate = rate
        self._filled_s = time.monotonic()

    def may_trickle(self) -> bool:
        now_s = time.monotonic()
        self.trickle = min(self._rate, self.trickle + (now_s - self._filled_s) * self._rate)
        self._filled_s = now_s
        return self.trickle > 0


class Throttle:
    """A wrapper around `submit` that delays grants while the projection lags. It runs in the event loop.

    `unwritten` returns the number of audited events that are not projected yet.
    """

    def __init__(self, submit: Submit, unwritten: Callable[[], int]) -> None:
        self._submit = submit
        self._unwritten = unwritten
        self._in_flight = 0
        self._waiting: dict[int, set[bytes]] = {}  # per waiting batch, the request ids not yet withdrawn
        self._small_claims, self._large_claims = (
            _WaitQueue(TRICKLE_RATE * FEW_SHARE),
            _WaitQueue(TRICKLE_RATE),
        )

    async def submit(self, commands: Sequence[AnyCommand], wait_s: float = 0.0) -> list[Outcome]:
        """Wait for a turn if necessary, then submit `commands` and return their outcomes.

        A command that was withdrawn or waited too long gets HELD_BACK. Long polls may wait `wait_s` longer.
        If the call is cancelled while it waits, the commands are never proposed.
        """
        tasks = grants_of(commands)
        if not tasks:
            return await self._submit(commands)
        queue = (
            self._small_claims
            if tasks <= FEW_TASKS or type(commands[0]) is TaskAssign
            else self._large_claims
        )
        if not self.must_wait():
            return await self._admit(commands, tasks, queue)
        wanted = await self._await_turn(commands, queue, WAIT_MAX_S + wait_s)
        staying = [command for command in commands if command.request_id in wanted]
        outcomes = iter(await self._admit(staying, grants_of(staying), queue) if staying else ())
        return [next(outcomes) if command.request_id in wanted else HELD_BACK for command in commands]

    async def submit_at_once(self, commands: Sequence[AnyCommand]) -> list[Outcome]:
        """Like `submit`, but the commands get HELD_BACK instead of waiting for a turn."""
        if self.must_wait():
            return [HELD_BACK] * len(commands)
        return await self._admit(commands, grants_of(commands), self._large_claims)

    def must_wait(self) -> bool:
        """Return whether a claim that is submitted now has to queue."""
        return bool(self._waiting) or self._is_behind()

    def withdraw(self, request_id: bytes) -> bool:
        """Remove one command from a waiting batch that other callers share. Return whether it was still waiting."""
        for wanted in self._waiting.values():
            if request_id and request_id in wanted:
                wanted.remove(request_id)
                return True
        return False

    async def _await_turn(
        self, commands: Sequence[AnyCommand], queue: _WaitQueue, timeout_s: float
    ) -> set[bytes]:
        """Wait for this batch's turn, and return the request ids that should still be proposed."""
        wanted = {command.request_id for command in commands}
        self._waiting[id(wanted)] = wanted
        try:
            async with asyncio.timeout(timeout_s), queue.turn:
                while wanted and self._is_behind() and not queue.may_trickle():
                    await asyncio.sleep(LOOK_EVERY_S)
                    meters.THROTTLED_SECONDS.inc(LOOK_EVERY_S)
        except TimeoutError:
            wanted.clear()
        finally:
            del self._waiting[id(wanted)]
        return wanted

    async def _admit(self, commands: Sequence[AnyCommand], tasks: int, queue: _WaitQueue) -> list[Outcome]:
        charged = min(tasks, CHARGED_MAX) if self._is_behind() else 0
        queue.trickle -= charged
        self._in_flight += tasks
        outcomes: list[Outcome] = []
        try:
            outcomes = await self._submit(commands)
            return outcomes
        finally:
            self._in_flight -= tasks
            if charged:  # refund what was not granted: most claims get fewer tasks than they ask for
                queue.trickle += max(0, charged - sum(map(_granted, outcomes)))

    def _is_behind(self) -> bool:
        return self._unwritten() + self._in_flight >= BEHIND_EVENTS


def _granted(outcome: Outcome) -> int:
    if not isinstance(outcome, Accepted):
        return 0
    return len(outcome.value.grants) if isinstance(outcome.value, ClaimAnswer) else 1
