"""A ring buffer of the latest events, from which a lagging projection catches up.

Events are stored encoded. Most are never read. As objects they would take more memory, and freeing them long
after they left the CPU cache costs more than encoding them. It follows that every event must be encodable:
its integers must fit in 64 bits.
"""

from collections import deque
from collections.abc import Iterator
from copy import copy
from itertools import chain, dropwhile, islice
from typing import Self

import msgspec

from .events import Recorded

CHUNK_EVENTS = 256
"""Small enough that a chunk is decoded in well under a millisecond."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Recorded]).decode


class _Chunk(msgspec.Struct, frozen=True, gc=False):
    count: int
    last_revision: int
    encoded: bytes


class Ring:
    """The last `size` events, oldest first. Append to `fresh`; readers see new events after `pack`."""

    __slots__ = ("_chunks", "_evicted", "_packed", "_size", "fresh")

    def __init__(self, size: int) -> None:
        self.fresh: list[Recorded] = []
        self._size = size
        self._chunks: deque[_Chunk] = deque()
        self._packed = 0  # events in the chunks
        self._evicted = 0  # evicted events whose chunk is still partly in use

    def __len__(self) -> int:
        return self._packed - self._evicted

    def __iter__(self) -> Iterator[Recorded]:
        return islice(_events_of(iter(self._chunks)), self._evicted, None)

    def after(self, revision: int) -> Iterator[Recorded] | None:
        """Return the events after `revision`, or None if the first of them may have been evicted.

        They are decoded lazily, and events added later are not included.
        """
        oldest = next(iter(self), None)
        if oldest is None or (oldest.revision, oldest.sequence) > (revision + 1, 0):
            return None
        chunks = dropwhile(lambda chunk: chunk.last_revision <= revision, self._chunks.copy())
        return (recorded for recorded in _events_of(chunks) if recorded.revision > revision)

    def copy(self) -> Self:
        """Return a copy that later changes do not affect."""
        other = copy(self)
        other.fresh = []
        other._chunks = self._chunks.copy()  # noqa: SLF001  of this very class
        return other

    def resize(self, size: int) -> None:
        """Change the capacity. Events beyond the old capacity stay evicted, even if they are not packed yet."""
        self._evict_overflow()
        self._size = size

    def pack(self) -> list[Recorded]:
        """Encode the fresh events into the ring, and return them."""
        self._evict_overflow()
        events, self.fresh = self.fresh, []
        for start in range(0, len(events), CHUNK_EVENTS):
            chunk_events = events[start : start + CHUNK_EVENTS]
            self._chunks.append(_Chunk(len(chunk_events), chunk_events[-1].revision, _encode(chunk_events)))
        self._packed += len(events)
        while self._chunks and self._chunks[0].count <= self._evicted:
            count = self._chunks.popleft().count
            self._packed -= count
            self._evicted -= count
        return events

    def _evict_overflow(self) -> None:
        self._evicted = max(self._evicted, self._packed + len(self.fresh) - self._size)


def _events_of(chunks: Iterator[_Chunk]) -> Iterator[Recorded]:
    return chain.from_iterable(_decode(chunk.encoded) for chunk in chunks)
