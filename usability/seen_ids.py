"""The ids of the rows that a worker has handed on, exactly and in little more than their own bytes.

An id is a UUIDv7 and begins with its receipt, so the ids of one slice of time are kept together. A slice is a set while it
is in use and otherwise one string of bytes: in a set an id takes six times as much. Nothing is left to chance, as in a
Bloom filter: a row that is wrongly taken for seen never reaches detection.
"""

import datetime as dt
import struct
from collections.abc import Iterator
from itertools import chain
from operator import itemgetter

# So many bytes of an id name its slice: all of the receipt but the last, which makes it 256 ms.
SLICE_BYTES = 5


class SeenIds:
    """A set of ids that can be packed, and forgets by receipt."""

    def __init__(self) -> None:
        self._open: dict[bytes, set[bytes]] = {}
        self._packed: dict[bytes, bytes] = {}

    def slice_of(self, row_id: bytes) -> set[bytes]:
        """The ids among which this one is, if it was seen. What is added to them before the next `pack` is kept."""
        name = row_id[:SLICE_BYTES]
        ids = self._open.get(name)
        if ids is None:
            ids = self._open[name] = set(_ids_in(self._packed.pop(name, b"")))
        return ids

    def since(self, moment: dt.datetime) -> set[bytes]:
        """A copy of those received from that moment on, and of some just before it; no slice is opened for that."""
        first = _name_at(moment)
        packed = (_ids_in(joined) for name, joined in self._packed.items() if name >= first)
        in_use = (ids for name, ids in self._open.items() if name >= first)
        return set(chain(*packed, *in_use))

    def pack(self, *, oldest: dt.datetime, newest: dt.datetime) -> None:
        """Pack all slices, and forget those that have nothing of the time from `oldest` to `newest`."""
        first, last = _name_at(oldest), _name_at(newest)
        slices = self._packed | {name: b"".join(ids) for name, ids in self._open.items()}
        self._packed = {name: joined for name, joined in slices.items() if first <= name <= last}
        self._open = {}


def _name_at(moment: dt.datetime) -> bytes:
    return max(0, int(moment.timestamp() * 1000)).to_bytes(6)[:SLICE_BYTES]


def _ids_in(joined: bytes) -> Iterator[bytes]:
    return map(itemgetter(0), struct.iter_unpack("16s", joined))
