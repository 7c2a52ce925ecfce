"""How much memory a call takes, whatever else the process of the tests is doing."""

from __future__ import annotations

import gc
import multiprocessing
import sys
import tracemalloc
from collections.abc import Callable
from typing import NamedTuple

PATIENCE_S = 60


class Taken(NamedTuple):
    """What is still held after a call, and the most that was held during it."""

    kept_bytes: int
    most_bytes: int


def taken_by(call: Callable[[], object]) -> Taken:
    """Makes the call in a fork, so it must leave the database alone.

    `tracemalloc` counts all threads, and a fork has only the one that made it.
    """
    forking = multiprocessing.get_context("fork")
    ours, theirs = forking.Pipe(duplex=False)

    def measure() -> None:
        sys.settrace(None)  # counting the lines that are run takes memory too
        gc.freeze()  # and what the parent has left over is the parent's to close
        tracemalloc.start()
        call()
        theirs.send(tracemalloc.get_traced_memory())

    child = forking.Process(target=measure)
    child.start()
    theirs.close()  # where the call raises, `recv` does too
    try:
        assert ours.poll(PATIENCE_S)
        return Taken(*ours.recv())
    finally:
        child.kill()
        child.join()
        ours.close()
