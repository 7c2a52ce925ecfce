"""A limit on the bytes that the requests of several senders hold in memory."""

from collections import Counter
from collections.abc import Hashable

SHARE_OF_SENDER = 3 / 4
"""The fraction of the limit that one sender may use, so that the others still find room."""


class ByteBudget:
    """The bytes that each sender holds. Not thread-safe: use it only from the event loop."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._held_bytes = 0
        self._by_sender: Counter[Hashable] = Counter()

    def take(self, size_bytes: int, sender: Hashable, *, may_use_reserve: bool = False) -> bool:
        """Count the bytes if they fit, and return whether they did. The reserve is half the limit again."""
        free_bytes = self._limit_bytes - self._held_bytes
        if may_use_reserve:
            room_bytes = free_bytes + self._limit_bytes / 2
        else:
            room_bytes = min(free_bytes, self._limit_bytes * SHARE_OF_SENDER - self._by_sender[sender])
        if size_bytes > room_bytes:
            return False
        self._add(size_bytes, sender)
        return True

    def give_back(self, size_bytes: int, sender: Hashable) -> None:
        """Release bytes that `sender` has taken."""
        self._add(-size_bytes, sender)

    def _add(self, size_bytes: int, sender: Hashable) -> None:
        self._held_bytes += size_bytes
        self._by_sender[sender] += size_bytes
        if not self._by_sender[sender]:
            del self._by_sender[sender]
