"""Long work in the event loop, one piece at a time; and short work, many pieces at a time.

Requests that arrive together would else be decoded in one go: for tens of milliseconds PostgreSQL's answers, and the
requests of everybody else, wait for all of them.
"""

from __future__ import annotations

import asyncio
import math


class Turns:
    """Who waits for a turn gets it in the order of asking, after the event loop has looked at all sockets again."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()

    async def next(self) -> None:
        """Return when it is the caller's turn, which lasts until it waits for something."""
        await self._turn.acquire()
        asyncio.get_running_loop().call_soon(self._turn.release)


class Beat:
    """Who waits for the beat goes on together with all who came since the last one, `every_s` after that at the earliest."""

    def __init__(self, every_s: float) -> None:
        self._every_s = every_s
        self._last_s = -math.inf
        self._coming: asyncio.Event | None = None

    async def next(self) -> None:
        """Return with the next beat; after a quiet time that is at once."""
        if self._coming is None:
            self._coming = asyncio.Event()
            loop = asyncio.get_running_loop()
            loop.call_later(max(0.0, self._last_s + self._every_s - loop.time()), self._strike, self._coming)
        await self._coming.wait()

    def _strike(self, coming: asyncio.Event) -> None:
        self._last_s, self._coming = asyncio.get_running_loop().time(), None
        coming.set()
