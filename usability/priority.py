"""Priority for alerts in a web process: routine work waits briefly while an alert is on its way.

An event loop has no priorities. Storing a help request and pushing its card take little processor time, but
dozens of the loop's iterations. In a busy process each iteration also handles a school's routine batches, and
competes for the GIL with the threads that render pages, so those iterations add up to seconds.

Routine work therefore calls `give_way` before it starts. The wait is bounded, so that a stream of alerts, or
one that is stuck, delays that work but cannot starve it.
"""

import asyncio
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

# This must stay well below detection's REORDER_MS, because a page sends a help request ahead of its last metrics.
GIVE_WAY_S = 0.25


@dataclass(slots=True)
class _UrgentWork:
    """The `urgent` blocks that are running in one event loop."""

    count: int = 0
    all_done: asyncio.Event = field(default_factory=asyncio.Event)


_running: dict[asyncio.AbstractEventLoop, _UrgentWork] = {}


@contextmanager
def urgent() -> Generator[None]:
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


async def give_way(since_s: float) -> None:
    """Wait until no `urgent` block is running in this event loop, or until `GIVE_WAY_S` after `since_s`.

    `since_s` is the `time.monotonic()` at which the work arrived, so the waits of queued work do not add up.
    """
    if work := _running.get(asyncio.get_running_loop()):
        with suppress(TimeoutError):
            async with asyncio.timeout(since_s + GIVE_WAY_S - time.monotonic()):
                await work.all_done.wait()
