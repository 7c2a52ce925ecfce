"""A compact, exact set of the ids of the rows that a worker has already delivered to detection.

An id is a UUIDv7 that starts with the receipt time, so ids are grouped into time slices by prefix. A slice is
a `set` while it is in use, and is otherwise packed into one byte string, which takes a sixth of the memory. A
Bloom filter would not do, because a false positive would keep a row from ever reaching detection.
"""

import datetime as dt
import struct
from collections.abc import Iterator
from itertools import chain, filterfalse, islice
from operator import itemgetter

# The length of the id prefix that identifies a slice. It is the millisecond timestamp without its last byte,
# so a slice spans 256 ms.
SLICE_BYTES = 5
ID_BYTES = 16


class SeenIds:
    """A set of row ids that can be packed, and that expires ids by receipt time."""

    def __init__(self) -> None:
        self._open: dict[bytes, set[bytes]] = {}
        self._packed: dict[bytes, bytes] = {}

    def slice_of(self, row_id: bytes) -> set[bytes]:
        """Return the mutable set for the slice that `row_id` falls into. It is valid until the next `pack`."""
        name = row_id[:SLICE_BYTES]
        ids = self._open.get(name)
        if ids is None:
            ids = self._open[name] = set(_ids_in(self._packed.pop(name, b"")))
        return ids

    def since(self, moment: dt.datetime) -> set[bytes]:
        """Return a copy of the ids received from `moment` on, rounded down to a slice.

        Packed slices stay packed.
        """
        first = _name_at(moment)
        packed = (_ids_in(joined) for name, joined in self._packed.items() if name >= first)
        in_use = (ids for name, ids in self._open.items() if name >= first)
        return set(chain(*packed, *in_use))

    def unknown_in(self, series: list[bytes], *, since: dt.datetime, most: int) -> list[bytes]:
        """Return the unseen ids in `series`, at most `most` from each of its byte strings.

        Each string is a concatenation of ids that were received from `since` on.
        """
        is_known = self.since(since).__contains__
        # Nearly all strings hold only a few ids. Joining them avoids a setup cost per string that would
        # exceed the cost of scanning it.
        short = b"".join(joined for joined in series if len(joined) <= most * ID_BYTES)
        unknown = list(filterfalse(is_known, _ids_in(short)))
        for joined in series:
            if len(joined) > most * ID_BYTES:
                unknown += islice(filterfalse(is_known, _ids_in(joined)), most)
        return unknown

    def pack(self, *, oldest: dt.datetime, newest: dt.datetime) -> None:
        """Pack all slices, and drop those entirely outside the period from `oldest` to `newest`."""
        first, last = _name_at(oldest), _name_at(newest)
        slices = self._packed | {name: b"".join(ids) for name, ids in self._open.items()}
        self._packed = {name: joined for name, joined in slices.items() if first <= name <= last}
        self._open = {}


def _name_at(moment: dt.datetime) -> bytes:
    return max(0, int(moment.timestamp() * 1000)).to_bytes(6)[:SLICE_BYTES]


def _ids_in(joined: bytes) -> Iterator[bytes]:
    return map(itemgetter(0), struct.iter_unpack(f"{ID_BYTES}s", joined))
