"""A bound on the request bodies that a web process holds while it cannot answer them yet."""

from collections.abc import Iterator
from contextlib import contextmanager

from gaia_site.problems import Problem

# A body up to this size, such as a help request, may also use a reserve of half the limit.
SMALL_BYTES = 6 * 1024


class BodiesInFlight:
    """The total size of the bodies at one stage of ingest. It belongs to one event loop."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._held_bytes = 0

    @contextmanager
    def holding(self, size_bytes: int) -> Iterator[None]:
        """Count a body for the length of the block. Raises the problem `overloaded` if it does not fit."""
        reserve_bytes = self._limit_bytes // 2 if size_bytes <= SMALL_BYTES else 0
        if self._held_bytes + size_bytes > self._limit_bytes + reserve_bytes:
            raise too_many_waiting()
        self._held_bytes += size_bytes
        try:
            yield
        finally:
            self._held_bytes -= size_bytes


def too_many_waiting() -> Problem:
    """Return the problem for a batch that there is no room for."""
    return Problem("overloaded", "Too many metrics are waiting to be stored. Send the batch again later.")
