"""Helpers that poll until a condition holds, and fail the test at a deadline."""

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
    """Poll `condition` and return its first truthy value. On timeout, show the current log `lines`."""
    ends_s = time.monotonic() + timeout_s
    while not (found := condition()):
        assert time.monotonic() < ends_s, "\n".join([f"waited {timeout_s} s for {what}", *lines])
        time.sleep(pause_s)
    return found


async def until(condition: Callable[[], object], timeout_s: float = 10.0) -> None:
    """Poll `condition` until it is true, without blocking the event loop."""
    ends_s = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < ends_s, f"waited {timeout_s} s for the condition"
        await asyncio.sleep(0.01)
