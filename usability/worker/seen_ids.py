"""A compact, exact set of the ids of the rows that a worker has already delivered to detection.

An id is a UUIDv7 that starts with the receipt time, so ids are grouped into time slices by prefix. A slice is
a hash table while it is in use, and is otherwise packed into one sorted byte string, which takes a sixth of the
memory. A Bloom filter would not do, because a false positive would keep a row from ever reaching detection.
"""

import datetime as dt
from bisect import bisect_right
from collections.abc import Iterator
from itertools import filterfalse

from usability.ingest.rows import ID_BYTES, ids_in

# The length of the id prefix that identifies a slice. It is the millisecond timestamp without its last byte,
# so a slice spans 256 ms.
SLICE_BYTES = 5

type Slice = dict[bytes, None]
"""The ids of a slice, as keys. Unlike a set, it keeps their order of arrival, which is nearly sorted already."""


class SeenIds:
    """A set of row ids that can be packed, and that expires ids by receipt time."""

    def __init__(self) -> None:
        self._in_use: dict[bytes, Slice] = {}  # the slices that were used since the last `pack`
        self._cooling: dict[bytes, Slice] = {}  # those that were used just before it
        self._packed: dict[bytes, bytes] = {}

    def slice_of(self, row_id: bytes) -> Slice:
        """Return the mutable slice that `row_id` falls into. It is valid until the next `pack`."""
        name = row_id[:SLICE_BYTES]
        ids = self._in_use.get(name)
        if ids is None:
            cooling = self._cooling.pop(name, None)
            ids = self._in_use[name] = cooling or dict.fromkeys(ids_in(self._packed.pop(name, b"")))
        return ids

    def count_since(self, moment: dt.datetime) -> int:
        """Return the number of ids received from `moment` on, rounded down to a slice."""
        first = _name_at(moment)
        packed_bytes = sum(len(joined) for name, joined in self._packed.items() if name >= first)
        unpacked = sum(len(ids) for name, ids in (self._in_use | self._cooling).items() if name >= first)
        return packed_bytes // ID_BYTES + unpacked

    def unknown_in(self, joined: bytes) -> list[bytes]:
        """Return the unseen ids in `joined`, a concatenation of sorted ids. Packed slices stay packed.

        Nearly every slice of it equals the packed slice, which takes one comparison to find out.
        """
        unknown: list[bytes] = []
        for name, candidates in _slices_of(joined):
            packed = self._packed.get(name, b"")
            if candidates != packed:
                known = self._in_use.get(name) or self._cooling.get(name) or set(ids_in(packed))
                unknown += filterfalse(known.__contains__, ids_in(candidates))
        return unknown

    def pack(self, *, oldest: dt.datetime, newest: dt.datetime) -> None:
        """Pack the slices that were not used since the last call, and drop those outside `oldest` to `newest`.

        The others would soon be unpacked again: during a takeover, every room that is set up uses all of them.
        """
        first, last = _name_at(oldest), _name_at(newest)
        packed = self._packed | {name: b"".join(sorted(ids)) for name, ids in self._cooling.items()}
        self._packed = {name: joined for name, joined in packed.items() if first <= name <= last}
        self._cooling = {name: ids for name, ids in self._in_use.items() if first <= name <= last}
        self._in_use = {}


def _name_at(moment: dt.datetime) -> bytes:
    return max(0, int(moment.timestamp() * 1000)).to_bytes(6)[:SLICE_BYTES]


def _slices_of(joined: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Split a concatenation of sorted ids into slices, and yield the name and the ids of each."""

    def name_from(offset: int) -> bytes:
        return joined[offset : offset + SLICE_BYTES]

    offsets, begin = range(0, len(joined), ID_BYTES), 0
    while name := name_from(begin):
        end = bisect_right(offsets, name, key=name_from) * ID_BYTES
        yield name, joined[begin:end]
        begin = end
