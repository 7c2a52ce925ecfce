"""Measurement of a call's memory use, isolated from the other threads of the test process."""

import multiprocessing
import pickle
import tracemalloc
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import NamedTuple

import django
from coverage import Coverage

PATIENCE_S = 60


class Taken(NamedTuple):
    """The memory still allocated after a call, and the peak during it."""

    kept_bytes: int
    most_bytes: int


def taken_by(call: Callable[[], object]) -> Taken:
    """Measure `call`, a module's function or a `partial` of one, in a new process. It must not use the database.

    `tracemalloc` counts all threads, and the new process has only one. It is not forked, because it would
    inherit the locks that the other threads hold.
    """
    spawning = multiprocessing.get_context("spawn")
    ours, theirs = spawning.Pipe(duplex=False)
    child = spawning.Process(target=_measure, args=(pickle.dumps(call), theirs))
    child.start()
    theirs.close()  # so that `recv` raises if the call does
    try:
        assert ours.poll(PATIENCE_S)
        return Taken(*ours.recv())
    finally:
        child.kill()
        child.join()
        ours.close()


def _measure(pickled: bytes, parent: Connection) -> None:
    django.setup()  # before unpickling, which imports the call's module and so perhaps models
    call = pickle.loads(pickled)
    if coverage := Coverage.current():
        coverage.stop()  # it allocates memory too, the first time that it sees a file
    tracemalloc.start()
    call()
    parent.send(tracemalloc.get_traced_memory())
