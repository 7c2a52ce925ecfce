"""How tests wait for something: they ask until it is so, and fail at a deadline."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any


def eventually(
    condition: Callable[[], Any],
    what: str = "the condition",
    timeout_s: float = 15.0,
    lines: Sequence[str] = (),
    *,
    pause_s: float = 0.02,
) -> Any:
    """The first true value of `condition`. A failure shows the `lines` of a log, as they are by then."""
    ends_s = time.monotonic() + timeout_s
    while not (found := condition()):
        assert time.monotonic() < ends_s, "\n".join([f"waited {timeout_s} s for {what}", *lines])
        time.sleep(pause_s)
    return found


async def until(condition: Callable[[], object], timeout_s: float = 10.0) -> None:
    """The same in an event loop."""
    ends_s = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < ends_s, f"waited {timeout_s} s for the condition"
        await asyncio.sleep(0.01)
