"""Priority for alerts in a web process: routine work waits briefly while an alert is on its way.

An event loop has no priorities. Storing a help request and pushing its card take little processor time, but
dozens of the loop's iterations. In a busy process each iteration also handles a school's routine batches, and
competes for the GIL with the threads that render pages, so those iterations add up to seconds.

Routine work therefore calls `give_way` before it starts. The wait is bounded, so that a stream of alerts, or
one that is stuck, slows that work down but cannot stop it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field


@dataclass(slots=True)
class _UrgentWork:
    """The `urgent` blocks that are running in one event loop."""

    count: int = 0
    all_done: asyncio.Event = field(default_factory=asyncio.Event)


_running: dict[asyncio.AbstractEventLoop, _UrgentWork] = {}


@contextmanager
def urgent() -> Iterator[None]:
    """Make the routine work of the running event loop give way for the duration of the block."""
    loop = asyncio.get_running_loop()
    work = _running.setdefault(loop, _UrgentWork())
    work.count += 1
    try:
        yield
    finally:
        work.count -= 1
        if not work.count:
            del _running[loop]
            work.all_done.set()


async def give_way(max_s: float) -> None:
    """Wait until no `urgent` block is running in this event loop, for `max_s` seconds at most."""
    if work := _running.get(asyncio.get_running_loop()):
        with suppress(TimeoutError):
            async with asyncio.timeout(max_s):
                await work.all_done.wait()
