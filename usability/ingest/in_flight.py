"""A bound on the request bodies that a web process holds while it cannot answer them yet."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from gaia_site.problems import Problem
from gaia_site.telemetry import REQUESTS_SHED

# One sender may use this much of the limit, so that the others still find room.
SHARE_OF_SENDER = 3 / 4
# A body up to this size, such as a help request, may also use a reserve of half the limit.
SMALL_BYTES = 6 * 1024


class BodiesInFlight:
    """The total size of the bodies at one stage of ingest. It belongs to one event loop."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._held_bytes = 0
        self._by_sender: Counter[str] = Counter()

    @contextmanager
    def holding(self, size_bytes: int, sender: str) -> Iterator[None]:
        """Count a body for the length of the block. Raises the problem `overloaded` if it does not fit."""
        if not self._fits(size_bytes, sender):
            raise too_many_waiting()
        self._add(size_bytes, sender)
        try:
            yield
        finally:
            self._add(-size_bytes, sender)

    def _fits(self, size_bytes: int, sender: str) -> bool:
        free_bytes = self._limit_bytes - self._held_bytes
        if size_bytes <= SMALL_BYTES:
            return size_bytes <= free_bytes + self._limit_bytes / 2
        return size_bytes <= min(free_bytes, self._limit_bytes * SHARE_OF_SENDER - self._by_sender[sender])

    def _add(self, size_bytes: int, sender: str) -> None:
        self._held_bytes += size_bytes
        self._by_sender[sender] += size_bytes
        if not self._by_sender[sender]:
            del self._by_sender[sender]


def too_many_waiting() -> Problem:
    """Count a batch that there is no room for, and return its problem."""
    REQUESTS_SHED.labels("ingest").inc()
    return Problem("overloaded", "Too many metrics are waiting to be stored. Send the batch again later.")
