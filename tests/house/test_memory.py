"""The measurement of a call's memory use."""

import threading
from functools import partial

from tests.memory import taken_by

LOCK = threading.Lock()


def take_lock() -> None:
    assert LOCK.acquire(blocking=False)


def test_measured_call_does_not_inherit_a_held_lock() -> None:
    """A forked child would wait for ever for a lock that another thread held at the time."""
    with LOCK:
        taken_by(take_lock)


def test_peak_counts_memory_that_the_call_has_freed() -> None:
    taken = taken_by(partial(bytearray, 1_000_000))

    assert taken.kept_bytes < 10_000
    assert 1_000_000 <= taken.most_bytes < 1_010_000
