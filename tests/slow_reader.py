"""A simulated slow WebSocket client that reads only when the test lets it."""

import asyncio


class SlowReader:
    """A stand-in for the `has_room` backpressure event in a WebSocket's ASGI scope."""

    def __init__(self) -> None:
        self._waits, self._room = asyncio.Semaphore(0), asyncio.Semaphore(0)

    async def wait(self) -> None:
        self._waits.release()
        await self._room.acquire()

    async def is_waited_for(self) -> None:
        await asyncio.wait_for(self._waits.acquire(), 10)

    def read(self) -> None:
        self._room.release()
