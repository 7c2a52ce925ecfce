"""The timers of sessions, tasks and locks, in an order on which all members agree.

Heap entries are lower bounds; the record itself holds the real deadline. So renewing a lease costs nothing:
when the old entry comes due, it is pushed back with the record's current deadline. Records come due in the
order (deadline, kind, id), whatever the history of the heap.

Nearly every claim and lock ends long before its deadline and leaves a stale entry. The heap is compacted once
these are the majority, so memory and tick time depend on what is held now, not on what was granted in the
last ten minutes.
"""

from collections.abc import Callable
from enum import IntEnum
from heapq import heapify, heappop, heappush, heapreplace
from typing import NamedTuple


class DueKind(IntEnum):
    """The kind of a due record. At equal deadlines, sessions come first, then tasks, then locks."""

    SESSION = 1
    TASK = 2
    LOCK = 3


class Due(NamedTuple):
    """A record that is due, and its deadline."""

    due_ms: int
    kind: DueKind
    key: str


class Schedule:
    """The timer heap for one kind of record.

    `scheduled` holds each record's one valid entry; other heap entries are stale. Times are stored without
    `postponed_ms`.
    """

    __slots__ = ("heap", "kind", "postponed_ms", "scheduled")

    def __init__(self, kind: DueKind) -> None:
        self.kind = kind
        self.heap: list[tuple[int, str]] = []
        self.scheduled: dict[str, int] = {}
        self.postponed_ms = 0

    def touch(self, key: str, due_ms: int | None) -> None:
        """Schedule a record for `due_ms` at the latest, or unschedule it if that is None."""
        if due_ms is None:
            self.scheduled.pop(key, None)
            return
        due_ms -= self.postponed_ms
        scheduled_ms = self.scheduled.get(key)
        if scheduled_ms is None or due_ms < scheduled_ms:
            self.scheduled[key] = due_ms
            heappush(self.heap, (due_ms, key))
            if len(self.heap) > 2 * len(self.scheduled) + 64:
                self._compact()

    def postpone(self, by_ms: int) -> None:
        """Postpone every record by `by_ms`, in constant time: there may be a hundred thousand."""
        self.postponed_ms += by_ms

    def _compact(self) -> None:
        """Drop the stale entries."""
        self.scheduled = dict(self.scheduled)  # a dict that has shrunk stays slow to iterate until copied
        self.heap = [(due_ms, key) for key, due_ms in self.scheduled.items()]
        heapify(self.heap)


class Deadlines:
    """One timer heap per kind of record."""

    __slots__ = ("_schedules", "locks", "sessions", "tasks")

    def __init__(self) -> None:
        self.sessions = Schedule(DueKind.SESSION)
        self.tasks = Schedule(DueKind.TASK)
        self.locks = Schedule(DueKind.LOCK)
        self._schedules = self.sessions, self.tasks, self.locks

    def __len__(self) -> int:
        return sum(len(schedule.scheduled) for schedule in self._schedules)

    def head(self, actual_ms: Callable[[DueKind, str], int | None], by_ms: int) -> Due | None:
        """Return the first record that is really due by `by_ms`, fixing outdated entries on the way."""
        while (schedule := self._first(by_ms)) is not None:
            entry_ms, key = schedule.heap[0]
            actual = actual_ms(schedule.kind, key) if schedule.scheduled.get(key) == entry_ms else None
            if actual is None:
                heappop(schedule.heap)
                continue
            actual -= schedule.postponed_ms
            if actual <= entry_ms:
                return Due(entry_ms + schedule.postponed_ms, schedule.kind, key)
            schedule.scheduled[key] = actual
            heapreplace(schedule.heap, (actual, key))
        return None

    def _first(self, by_ms: int) -> Schedule | None:
        """Return the schedule with the earliest entry at or before `by_ms`; the first kind wins a tie."""
        first, earliest_ms = None, by_ms + 1
        for schedule in self._schedules:
            if schedule.heap and (bound_ms := schedule.heap[0][0] + schedule.postponed_ms) < earliest_ms:
                first, earliest_ms = schedule, bound_ms
        return first
