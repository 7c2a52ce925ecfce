"""When each record next changes by itself, in one order every member agrees on.

A deadline that moves to later (a renewed lease) costs nothing until its old time comes: the entry is then
put back with the time its record names. Entries therefore carry lower bounds, and what counts is asked of
the record. The order of processing is (due, kind, id), whatever the history of the heap.

Nearly every claim and lock ends long before its deadline. What these leave in the heap is dropped once it is the most,
so that memory and the work of a tick go by what is held now, not by what was granted in the last ten minutes.
"""

from collections.abc import Callable
from enum import IntEnum
from heapq import heapify, heappop, heappush, heapreplace
from typing import NamedTuple

from .kinds import quick


@quick
class DueKind(IntEnum):
    """What is due; at the same moment a session goes before its claims, and both before locks."""

    SESSION = 1
    TASK = 2
    LOCK = 3


class Due(NamedTuple):
    """A record, and when it changes."""

    due_ms: int
    kind: DueKind
    key: str


class Schedule:
    """The lower bounds of one kind of records, at most one that counts for each, and by how much all were postponed."""

    __slots__ = ("heap", "kind", "postponed_ms", "scheduled")

    def __init__(self, kind: DueKind) -> None:
        self.kind = kind
        self.heap: list[tuple[int, str]] = []
        self.scheduled: dict[str, int] = {}
        self.postponed_ms = 0

    def touch(self, key: str, due_ms: int | None) -> None:
        """Note that a record is due then, or never (None)."""
        if due_ms is None:
            self.scheduled.pop(key, None)
            return
        due_ms -= self.postponed_ms
        known = self.scheduled.get(key)
        if known is None or due_ms < known:
            self.scheduled[key] = due_ms
            heappush(self.heap, (due_ms, key))
            if len(self.heap) > 2 * len(self.scheduled) + 64:
                self._compact()

    def postpone(self, by_ms: int) -> None:
        """Note that every record is due so much later: at once, for there may be a hundred thousand."""
        self.postponed_ms += by_ms

    def _compact(self) -> None:
        """Keep the entries that count."""
        self.scheduled = dict(self.scheduled)  # a dict that was large once stays slow to go through
        self.heap = [(due_ms, key) for key, due_ms in self.scheduled.items()]
        heapify(self.heap)


class Deadlines:
    """A heap of lower bounds for each kind."""

    __slots__ = ("_kinds", "locks", "sessions", "tasks")

    def __init__(self) -> None:
        self.sessions = Schedule(DueKind.SESSION)
        self.tasks = Schedule(DueKind.TASK)
        self.locks = Schedule(DueKind.LOCK)
        self._kinds = self.sessions, self.tasks, self.locks

    def __len__(self) -> int:
        return sum(len(of.scheduled) for of in self._kinds)

    def head(self, actual_ms: Callable[[DueKind, str], int | None], by_ms: int) -> Due | None:
        """The first record that is really due by then, and when; entries up to then that are out of date are put right."""
        while (of := self._first(by_ms)) is not None:
            noted_ms, key = of.heap[0]
            actual = actual_ms(of.kind, key) if of.scheduled.get(key) == noted_ms else None
            if actual is None:
                heappop(of.heap)
                continue
            actual -= of.postponed_ms
            if actual <= noted_ms:
                return Due(noted_ms + of.postponed_ms, of.kind, key)
            of.scheduled[key] = actual
            heapreplace(of.heap, (actual, key))
        return None

    def _first(self, by_ms: int) -> Schedule | None:
        """That with the least lower bound, if that is not later; of equal ones the first kind."""
        first, least_ms = None, by_ms + 1
        for of in self._kinds:
            if of.heap and (bound_ms := of.heap[0][0] + of.postponed_ms) < least_ms:
                first, least_ms = of, bound_ms
        return first
