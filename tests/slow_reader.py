"""A client of a socket that reads only when a test lets it."""

from __future__ import annotations

import asyncio


class SlowReader:
    """In place of `has_room` in the scope of a socket."""

    def __init__(self) -> None:
        self._waits, self._room = asyncio.Semaphore(0), asyncio.Semaphore(0)

    async def wait(self) -> None:
        self._waits.release()
        await self._room.acquire()

    async def is_waited_for(self) -> None:
        await asyncio.wait_for(self._waits.acquire(), 10)

    def read(self) -> None:
        self._room.release()
