"""Measurement of a call's memory use, isolated from the other threads of the test process."""

import gc
import multiprocessing
import sys
import tracemalloc
from collections.abc import Callable
from typing import NamedTuple

PATIENCE_S = 60


class Taken(NamedTuple):
    """The memory still allocated after a call, and the peak during it."""

    kept_bytes: int
    most_bytes: int


def taken_by(call: Callable[[], object]) -> Taken:
    """Measure `call` in a forked process. The call must therefore not use the database.

    `tracemalloc` counts all threads, and a forked child has only the thread that forked.
    """
    forking = multiprocessing.get_context("fork")
    ours, theirs = forking.Pipe(duplex=False)

    def measure() -> None:
        sys.settrace(None)  # coverage tracing allocates memory too
        gc.freeze()  # do not finalize garbage inherited from the parent
        tracemalloc.start()
        call()
        theirs.send(tracemalloc.get_traced_memory())

    child = forking.Process(target=measure)
    child.start()
    theirs.close()  # so that `recv` raises if the call does
    try:
        assert ours.poll(PATIENCE_S)
        return Taken(*ours.recv())
    finally:
        child.kill()
        child.join()
        ours.close()
