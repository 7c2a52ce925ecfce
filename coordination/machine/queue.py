"""The queue of claimable tasks: priority order without starvation, and claims without a scan.

A task's position is `order_ms = enqueued_ms - priority * priority_step_ms`. All pending tasks age at the same
rate, so their relative order is fixed at enqueue, and every task eventually reaches the head.

Tasks with the same requirements (target session, tier, capabilities) share a lane. Once such a lane holds two
task types, each type also gets a lane of its own. A claim without a type filter still looks at the one shared
lane, which matters because types are free text and can be as numerous as tasks. In each lane that fits the
session, a claim looks at the head, and at the first task of each lesson for which the session has a bonus.

Capabilities are free text too. To find the lanes that fit a session, each set of requirements is filed under one
keyword that a session must have to meet it, as in a publish/subscribe system's key method (Yan and García-Molina,
"Index structures for selective dissemination of information under the Boolean model", 1994). Of the sets under
a session's keywords, a signature rules out most of those that it does not meet (Helmer and Moerkotte, "Evaluation
of main memory join algorithms for joins with set comparison join predicates", 1997).
"""

from binascii import crc32
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from heapq import heapify, heappop, heappush
from itertools import islice
from operator import attrgetter

import msgspec

from .commands import TaskSpec

SIGNATURE_BITS = 256  # A session's 100 capabilities, the most it can have, leave two thirds of them clear.
_ALL_BITS = (1 << SIGNATURE_BITS) - 1


class _Place(msgspec.Struct, order=True, gc=False):
    """A task's position in the queue, smallest first. Removal only clears `is_current`; lanes drop it lazily."""

    order_ms: int
    order_seq: int
    task_id: str
    is_current: bool = True


_is_current = attrgetter("is_current")


class Lane:
    """A priority queue of places, with an extra heap per lesson.

    Most new places sort after all others, so they are appended to `run`, a sorted deque. Only the rest go
    into the heap `out_of_order`. `first` is the smallest current place in either.
    """

    __slots__ = ("first", "lessons", "out_of_order", "run", "size")

    def __init__(self) -> None:
        self.run: deque[_Place] = deque()
        self.out_of_order: list[_Place] = []
        self.lessons: dict[str, list[_Place]] = {}
        self.size = 0
        self.first: _Place | None = None

    def copy(self) -> Lane:
        """Return a lane with the same places."""
        other = Lane()
        other.run, other.out_of_order = self.run.copy(), self.out_of_order.copy()
        other.lessons = {lesson_id: heap.copy() for lesson_id, heap in self.lessons.items()}
        other.size, other.first = self.size, self.first
        return other

    def enter(self, place: _Place, lesson_id: str) -> None:
        """Add a place."""
        self.size += 1
        run = self.run
        if not run or place > run[-1]:
            run.append(place)
        else:
            heappush(self.out_of_order, place)
        if self.first is None or place < self.first:
            self.first = place
        if lesson_id in self.lessons:
            heappush(self.lessons[lesson_id], place)
        elif lesson_id:
            self.lessons[lesson_id] = [place]

    def leave(self, place: _Place, lesson_id: str, lesson_size: int) -> None:
        """Account for a place that is no longer current. `lesson_size` is its lesson's count across all lanes."""
        size = self.size = self.size - 1
        run, out_of_order = self.run, self.out_of_order
        if len(run) + len(out_of_order) > 2 * size + 64:
            run = self.run = deque(filter(_is_current, run))
            _compact(out_of_order)
        if place is self.first:
            while run and not run[0].is_current:
                run.popleft()
            while out_of_order and not out_of_order[0].is_current:
                heappop(out_of_order)
            if out_of_order and (not run or out_of_order[0] < run[0]):
                self.first = out_of_order[0]
            else:
                self.first = run[0] if run else None
        if not lesson_id:
            return
        heap = self.lessons[lesson_id]
        if len(heap) > 2 * min(size, lesson_size) + 64:
            _compact(heap)
        while heap and not heap[0].is_current:
            heappop(heap)
        if not heap:
            del self.lessons[lesson_id]


def _compact(heap: list[_Place]) -> None:
    """Remove the places that are no longer current from a heap."""
    heap[:] = filter(_is_current, heap)
    heapify(heap)


type _Demand = tuple[str, str, tuple[str, ...]]
"""The name, the tier and the capabilities that a task requires of a session. An empty name or tier means any."""
type _Lanes = dict[str | None, Lane]
"""The lanes of one demand by task type, and under None the lane of all types."""


class Queue:
    """The lanes of each demand. No lane is empty."""

    __slots__ = ("_by_keyword", "_entries", "_lanes", "lessons")

    def __init__(self) -> None:
        self._lanes: dict[_Demand, _Lanes] = {}
        self._by_keyword: dict[str, dict[_Demand, int]] = {}  # with the signature of each
        self._entries: dict[str, tuple[_Place, TaskSpec]] = {}  # by task id
        self.lessons: dict[str, int] = {}  # lesson id → number of claimable tasks

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._entries

    def add(self, task_id: str, spec: TaskSpec, order_ms: int, order_seq: int) -> None:
        """Add a task that is not in the queue yet."""
        assert task_id not in self._entries, f"task {task_id} is in the queue already"
        place, lesson_id = _Place(order_ms, order_seq, task_id), spec.lesson_id
        self._entries[task_id] = place, spec
        if lesson_id:
            self.lessons[lesson_id] = self.lessons.get(lesson_id, 0) + 1
        demand = spec.target_session, spec.tier, spec.required_capabilities
        lanes = self._lanes.get(demand) or self._file(demand)
        if spec.task_type not in lanes:
            _open_lane(lanes, spec.task_type)
        shared_lane, type_lane = lanes[None], lanes[spec.task_type]
        shared_lane.enter(place, lesson_id)
        if type_lane is not shared_lane:
            type_lane.enter(place, lesson_id)

    def discard(self, task_id: str) -> None:
        """Remove a task if it is in the queue."""
        entry = self._entries.pop(task_id, None)
        if entry is None:
            return
        place, spec = entry
        place.is_current = False
        lesson_id = spec.lesson_id
        lesson_size = 0
        if lesson_id:
            lesson_size = self.lessons[lesson_id] = self.lessons[lesson_id] - 1
            if not lesson_size:
                del self.lessons[lesson_id]
        demand = spec.target_session, spec.tier, spec.required_capabilities
        lanes = self._lanes[demand]
        shared_lane, type_lane = lanes[None], lanes[spec.task_type]
        shared_lane.leave(place, lesson_id, lesson_size)
        if type_lane is not shared_lane:
            type_lane.leave(place, lesson_id, lesson_size)
        if not type_lane.size:
            del lanes[spec.task_type]
        if not shared_lane.size:
            self._unfile(demand)

    def _file(self, demand: _Demand) -> _Lanes:
        """File a new demand under its least used keyword, which differs between members but changes no result."""
        keyword = min(_keywords(demand), key=lambda one: len(self._by_keyword.get(one, ())))
        _, _, capabilities = demand
        self._by_keyword.setdefault(keyword, {})[demand] = _signature(capabilities)
        return self._lanes.setdefault(demand, {})

    def _unfile(self, demand: _Demand) -> None:
        del self._lanes[demand]
        keyword = next(one for one in _keywords(demand) if demand in self._by_keyword.get(one, ()))
        del self._by_keyword[keyword][demand]
        if not self._by_keyword[keyword]:
            del self._by_keyword[keyword]

    @contextmanager
    def dry_run(self) -> Generator[Callable[[str], None]]:
        """Yield a `discard` for dry runs: the tasks it removes are put back when the block ends."""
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
        """Return the lanes whose tasks such a session may claim, limited to `task_types` if any are given.

        No task is in two of them. They are in no particular order, and valid until the next task is added.
        """
        offered, wanted = frozenset(capabilities), dict.fromkeys(task_types) or (None,)
        lacking = _ALL_BITS ^ _signature(capabilities)
        found: list[Lane] = []
        for keyword in dict.fromkeys(("", session_name, *capabilities)):
            for demand, signature in self._by_keyword.get(keyword, {}).items():
                if signature & lacking:
                    continue
                target, asked_tier, needed = demand
                if target in ("", session_name) and asked_tier in ("", tier) and offered.issuperset(needed):
                    lanes = self._lanes[demand]
                    found += [lanes[task_type] for task_type in wanted if task_type in lanes]
        return found


def _signature(capabilities: tuple[str, ...]) -> int:
    """Return a bit mask with one bit for each capability. A subset has no bit that the whole set lacks."""
    signature = 0
    for name in capabilities:
        signature |= 1 << crc32(name.encode()) % SIGNATURE_BITS
    return signature


def _keywords(demand: _Demand) -> tuple[str, ...]:
    """Return the keywords that a demand may be filed under. Every session has the empty one."""
    target, _, capabilities = demand
    return (target,) if target else capabilities or ("",)


def _open_lane(lanes: _Lanes, task_type: str) -> None:
    """Open a lane for a task type. The first type shares the lane of all types until a second appears."""
    if not lanes:
        lanes[None] = lanes[task_type] = Lane()
        return
    shared_lane, first_type_lane = islice(lanes.values(), 2)
    if first_type_lane is shared_lane:
        lanes[None] = shared_lane.copy()
    lanes[task_type] = Lane()


class Bonuses(msgspec.Struct, frozen=True, gc=False):
    """By how many milliseconds the tasks of some lessons move up in one session's view of the queue.

    A bonus takes time to compute, and most cannot change which task is first. So `of` is only called for a
    lesson whose first task could win with `max_ms`.
    """

    lesson_ids: list[str]
    max_ms: int
    of: Callable[[str], int]  # 0 to `max_ms`


def in_order(lanes: list[Lane], bonuses: Bonuses | None) -> Iterator[tuple[str, int]]:
    """Yield (task id, bonus) for the tasks of these lanes, ordered by position minus their lesson's bonus.

    Discard each task before asking for the next: only the lane it came from is examined again.
    """
    if len(lanes) == 1 and bonuses is None:  # the common case needs no comparisons
        (lane,) = lanes
        while lane.first is not None:
            yield lane.first.task_id, 0
        return
    heads = [head for number, lane in enumerate(lanes) if (head := _head(lane, number, bonuses))]
    heapify(heads)
    while heads:
        order_ms, place, number = heappop(heads)
        yield place.task_id, place.order_ms - order_ms
        if head := _head(lanes[number], number, bonuses):
            heappush(heads, head)


def _head(lane: Lane, number: int, bonuses: Bonuses | None) -> tuple[int, _Place, int] | None:
    """Return the lane's best task as a heap entry: (position minus bonus, place, lane number).

    Bonuses are never negative, so the best is the lane's first task or the first task of a lesson with a
    bonus.
    """
    best = lane.first
    if best is None:
        return None
    best_ms = best.order_ms
    if bonuses is not None:
        lessons = lane.lessons
        reach_ms = best_ms + bonuses.max_ms
        for lesson_id in bonuses.lesson_ids:
            if lesson_id in lessons and (first := lessons[lesson_id][0]).order_ms <= reach_ms:
                order_ms = first.order_ms - bonuses.of(lesson_id)
                if order_ms <= best_ms and (order_ms < best_ms or first < best):
                    best, best_ms, reach_ms = first, order_ms, order_ms + bonuses.max_ms
    return best_ms, best, number
