"""The ids of the rows that a worker has handed on, exactly and in little more than their own bytes.

An id is a UUIDv7 and begins with its receipt, so the ids of one slice of time are kept together. A slice is a set while it
is in use and otherwise one string of bytes: in a set an id takes six times as much. Nothing is left to chance, as in a
Bloom filter: a row that is wrongly taken for seen never reaches detection.
"""

import datetime as dt
import struct
from collections.abc import Iterator
from itertools import chain, filterfalse, islice
from operator import itemgetter

# So many bytes of an id name its slice: all of the receipt but the last, which makes it 256 ms.
SLICE_BYTES = 5
ID_BYTES = 16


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

    def unknown_in(self, series: list[bytes], *, since: dt.datetime, most: int) -> list[bytes]:
        """Of strings of ids that were received since then, those not seen; of each string the first `most`."""
        is_known = self.since(since).__contains__
        # Nearly all have a few ids. One by one they would take longer to open than to go through.
        short = b"".join(one for one in series if len(one) <= most * ID_BYTES)
        unknown = list(filterfalse(is_known, _ids_in(short)))
        for one in series:
            if len(one) > most * ID_BYTES:
                unknown += islice(filterfalse(is_known, _ids_in(one)), most)
        return unknown

    def pack(self, *, oldest: dt.datetime, newest: dt.datetime) -> None:
        """Pack all slices, and forget those that have nothing of the time from `oldest` to `newest`."""
        first, last = _name_at(oldest), _name_at(newest)
        slices = self._packed | {name: b"".join(ids) for name, ids in self._open.items()}
        self._packed = {name: joined for name, joined in slices.items() if first <= name <= last}
        self._open = {}


def _name_at(moment: dt.datetime) -> bytes:
    return max(0, int(moment.timestamp() * 1000)).to_bytes(6)[:SLICE_BYTES]


def _ids_in(joined: bytes) -> Iterator[bytes]:
    return map(itemgetter(0), struct.iter_unpack(f"{ID_BYTES}s", joined))
