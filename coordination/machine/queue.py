"""The claimable tasks, in an order that never lets one starve, found without a scan.

A task's place is `order_ms = enqueued_ms - priority * priority_step_ms`: the effective priority of all
pending tasks rises with age at the same rate, so their order among each other is fixed at enqueue and
every task is at the head in the end. Tasks that ask the same of a session share a lane, and those of one type
among them a second: types are free text, and may be as many as tasks. A claim looks at the head of each lane
that fits, and in it at the heads of the few lessons the session has a bonus for.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from operator import attrgetter

import msgspec

from .commands import TaskSpec


class _Place(msgspec.Struct, order=True, gc=False):
    """Where a task stands, smaller first; or where it stood, until that is dropped."""

    order_ms: int
    order_seq: int
    task_id: str
    is_current: bool = True


_is_current = attrgetter("is_current")


class Lane:
    """Places in order, and a heap more for each lesson. What a task has left is dropped when it would be first.

    Most places come behind all others and need no heap: they wait in a run, and only the rest are sorted in.
    """

    __slots__ = ("first", "lessons", "run", "size", "sorted_in")

    def __init__(self) -> None:
        self.run: deque[_Place] = deque()
        self.sorted_in: list[_Place] = []
        self.lessons: dict[str, list[_Place]] = {}
        self.size = 0
        self.first: _Place | None = None

    def enter(self, place: _Place, lesson_id: str) -> None:
        """Add a place."""
        self.size += 1
        if self.first is None or place < self.first:
            self.first = place
        if not self.run or place > self.run[-1]:
            self.run.append(place)
        else:
            heappush(self.sorted_in, place)
        if lesson_id:
            heappush(self.lessons.setdefault(lesson_id, []), place)

    def leave(self, lesson_id: str, lesson_size: int) -> None:
        """One of its places is no longer current; its lesson has so many left in all lanes."""
        self.size -= 1
        run, sorted_in = self.run, self.sorted_in
        while run and not run[0].is_current:
            run.popleft()
        if len(run) > 2 * self.size + 64:
            run = self.run = deque(filter(_is_current, run))
        if sorted_in and _tidied(sorted_in, self.size) and (not run or sorted_in[0] < run[0]):
            self.first = sorted_in[0]
        else:
            self.first = run[0] if run else None
        if lesson_id and not _tidied(self.lessons[lesson_id], min(self.size, lesson_size)):
            del self.lessons[lesson_id]


def _tidied(heap: list[_Place], most_current: int) -> list[_Place]:
    """The heap, rid of the places that were left: of those that would be first, and of all once they are the most."""
    if len(heap) > 2 * most_current + 64:
        heap[:] = filter(_is_current, heap)
        heapify(heap)
    while heap and not heap[0].is_current:
        heappop(heap)
    return heap


_Demand = tuple[str, tuple[str, ...]]
"""The tier and the capabilities that a task asks of a session."""


class Queue:
    """Lanes by target session ("" for any), by demand, and by task type (None for all). None of them is empty."""

    __slots__ = ("_entries", "_lanes", "lessons")

    def __init__(self) -> None:
        self._lanes: dict[str, dict[_Demand, dict[str | None, Lane]]] = {}
        self._entries: dict[str, tuple[_Place, TaskSpec]] = {}  # by task
        self.lessons: dict[str, int] = {}  # those with tasks that can be claimed, and how many

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._entries

    def add(self, task_id: str, spec: TaskSpec, order_ms: int, order_seq: int) -> None:
        """Let a task be claimed that cannot be yet."""
        assert task_id not in self._entries, f"task {task_id} is in the queue already"
        place, lesson_id = _Place(order_ms, order_seq, task_id), spec.lesson_id
        self._entries[task_id] = place, spec
        if lesson_id:
            self.lessons[lesson_id] = self.lessons.get(lesson_id, 0) + 1
        demands = self._lanes.setdefault(spec.target_session, {})
        lanes = demands.setdefault((spec.tier, spec.required_capabilities), {})
        for task_type in (None, spec.task_type):
            if task_type not in lanes:
                lanes[task_type] = Lane()
            lanes[task_type].enter(place, lesson_id)

    def discard(self, task_id: str) -> None:
        """Take a task out, if it is in."""
        entry = self._entries.pop(task_id, None)
        if entry is None:
            return
        place, spec = entry
        place.is_current = False
        lesson_id = spec.lesson_id
        if lesson_size := self.lessons.pop(lesson_id, 1) - 1:
            self.lessons[lesson_id] = lesson_size
        demands, demand = self._lanes[spec.target_session], (spec.tier, spec.required_capabilities)
        lanes = demands[demand]
        for task_type in (None, spec.task_type):
            lane = lanes[task_type]
            lane.leave(lesson_id, lesson_size)
            if not lane.size:
                del lanes[task_type]
        if not lanes:
            del demands[demand]
            if not demands:
                del self._lanes[spec.target_session]

    @contextmanager
    def on_trial(self) -> Iterator[Callable[[str], None]]:
        """To see what would come next: a `discard` whose tasks are back in their places after the block."""
        taken: list[tuple[_Place, TaskSpec]] = []

        def take(task_id: str) -> None:
            taken.append(self._entries[task_id])
            self.discard(task_id)

        try:
            yield take
        finally:
            for place, spec in taken:
                self.add(place.task_id, spec, place.order_ms, place.order_seq)

    def lanes_for(
        self, session_name: str, tier: str, capabilities: tuple[str, ...], task_types: tuple[str, ...]
    ) -> list[Lane]:
        """Those whose tasks such a session may be given, of these types if any are named. Good until a task is added."""
        has = frozenset(capabilities)
        return [
            lanes[task_type]
            for target_session in ("", session_name)
            if target_session in self._lanes
            for (asked_tier, needed), lanes in self._lanes[target_session].items()
            if (not asked_tier or asked_tier == tier) and has.issuperset(needed)
            for task_type in task_types or (None,)
            if task_type in lanes
        ]


def in_order(lanes: list[Lane], bonus_ms: dict[str, int]) -> Iterator[tuple[str, int]]:
    """The ids of these lanes' tasks by their place less the bonus of their lesson, each with that bonus.

    Discard each before the next is asked for: only its lane is looked at again.
    """
    heads = [head for number, lane in enumerate(lanes) if (head := _head(lane, number, bonus_ms))]
    heapify(heads)
    while heads:
        order_ms, place, number = heappop(heads)
        if place.is_current:  # a type may have been named twice
            yield place.task_id, place.order_ms - order_ms
        if head := _head(lanes[number], number, bonus_ms):
            heappush(heads, head)


def _head(lane: Lane, number: int, bonus_ms: dict[str, int]) -> tuple[int, _Place, int] | None:
    """Only the first of a lane, or of a lesson with a bonus in it, can be its best. No bonus is negative."""
    best = lane.first
    if best is None:
        return None
    best_ms = best.order_ms
    for lesson_id, bonus in bonus_ms.items():
        if lesson_id in lane.lessons:
            first = lane.lessons[lesson_id][0]
            order_ms = first.order_ms - bonus
            if order_ms < best_ms or (order_ms == best_ms and first < best):
                best, best_ms = first, order_ms
    return best_ms, best, number
