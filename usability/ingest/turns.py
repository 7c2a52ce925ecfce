"""Scheduling in the event loop: `TurnQueue` spreads long jobs out, and `Ticker` groups short ones.

Without `TurnQueue`, requests that arrive together would be decoded back to back. PostgreSQL's responses and all
other requests would then wait for tens of milliseconds.
"""

import asyncio
import math
import time

from usability import priority


class TurnQueue:
    """A FIFO queue that lets the event loop poll its sockets between one waiter's turn and the next."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()

    async def next(self) -> None:
        """Wait for the caller's turn, which lasts until the caller next yields to the event loop."""
        await self._turn.acquire()
        asyncio.get_running_loop().call_soon(self._turn.release)


class Ticker:
    """A timer that releases all its waiters together, at most once per `every_s`. It gives way to alerts."""

    def __init__(self, every_s: float) -> None:
        self._every_s = every_s
        self._last_s = -math.inf
        self._coming: asyncio.Event | None = None
        self._ticking: asyncio.Task[None] | None = None  # the loop keeps only a weak reference

    async def next(self) -> None:
        """Wait for the next release. After an idle period it comes at once."""
        if self._coming is None:
            self._coming = asyncio.Event()
            self._ticking = asyncio.create_task(self._tick(self._coming))
        await self._coming.wait()

    async def _tick(self, coming: asyncio.Event) -> None:
        began_s = time.monotonic()
        try:
            await asyncio.sleep(self._last_s + self._every_s - began_s)
            await priority.give_way(began_s)
        finally:
            self._last_s, self._coming = time.monotonic(), None
            coming.set()
