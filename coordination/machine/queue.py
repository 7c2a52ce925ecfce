"""The claimable tasks, in an order that never lets one starve, found without a scan.

A task's place is `order_ms = enqueued_ms - priority * priority_step_ms`: the effective priority of all
pending tasks rises with age at the same rate, so their order among each other is fixed at enqueue and
every task is at the head in the end. Tasks that ask the same of a session share a lane; a claim looks at
the head of each lane that fits, and at the heads of the few lessons the session has a bonus for: first at
that of all lanes together, which rules most lessons out.
"""

from collections import deque
from heapq import heapify, heappop, heappush

from .commands import TaskSpec

Place = tuple[int, int, str, str]
"""Where a task stands, smaller first: `order_ms`, `order_seq`, task id, and its lesson, which decides nothing.

A named tuple takes several times as long to make.
"""

_LaneKey = tuple[str, tuple[str, ...], str]
"""What a session must fulfil to be given the tasks of a lane: tier, capabilities, task type."""


class _Lane:
    """Most places come behind all others and need no heap: they wait in a run, and only the rest are sorted in."""

    __slots__ = ("first", "key", "lessons", "run", "size", "sorted_in", "target_session")

    def __init__(self, target_session: str, key: _LaneKey) -> None:
        self.target_session = target_session
        self.key = key
        self.run: deque[Place] = deque()
        self.sorted_in: list[Place] = []
        self.lessons: dict[str, list[Place]] = {}
        self.size = 0
        self.first: Place | None = None


class Queue:
    """Lanes by target session, each with its places in order, and a heap more for each lesson: in it, and in all.

    What a task leaves behind when it is discarded is dropped when it would be first, so the first place of a lane and of
    a heap is always that of a task that can be claimed.
    """

    __slots__ = ("_entries", "_lanes", "_lesson_sizes", "lessons")

    def __init__(self) -> None:
        self._lanes: dict[str, dict[_LaneKey, _Lane]] = {}  # by target session, "" for any
        self.lessons: dict[str, list[Place]] = {}  # those with a task that can be claimed
        self._lesson_sizes: dict[str, int] = {}  # how many such tasks each has
        self._entries: dict[str, tuple[Place, _Lane]] = {}  # by task

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._entries

    def add(self, task_id: str, spec: TaskSpec, order_ms: int, order_seq: int) -> None:
        """Let a task be claimed that cannot be yet."""
        assert task_id not in self._entries, f"task {task_id} is in the queue already"
        lesson_id = spec.lesson_id
        place = (order_ms, order_seq, task_id, lesson_id)
        lane = self._lane(spec)
        self._entries[task_id] = (place, lane)
        lane.size += 1
        if lane.first is None or place < lane.first:
            lane.first = place
        if not lane.run or place > lane.run[-1]:
            lane.run.append(place)
        else:
            heappush(lane.sorted_in, place)
        if lesson_id:
            _enter(lane.lessons, place)
            _enter(self.lessons, place)
            self._lesson_sizes[lesson_id] = self._lesson_sizes.get(lesson_id, 0) + 1

    def _lane(self, spec: TaskSpec) -> _Lane:
        lanes = self._lanes.get(spec.target_session)
        if lanes is None:
            lanes = self._lanes[spec.target_session] = {}
        key = spec.tier, spec.required_capabilities, spec.task_type
        lane = lanes.get(key)
        if lane is None:
            lane = lanes[key] = _Lane(spec.target_session, key)
        return lane

    def discard(self, task_id: str) -> None:
        """Take a task out, if it is in."""
        entry = self._entries.pop(task_id, None)
        if entry is None:
            return
        place, lane = entry
        lesson_id = place[3]
        if lesson_id:
            self._lesson_sizes[lesson_id] -= 1
            self._tidy_lesson(self.lessons, lesson_id, self._lesson_sizes[lesson_id])
            if lesson_id not in self.lessons:
                del self._lesson_sizes[lesson_id]
        lane.size -= 1
        if lane.size == 0:
            lane.first = None  # whoever goes through the queue may still look at it
            lane.lessons.clear()
            lanes = self._lanes[lane.target_session]
            del lanes[lane.key]
            if not lanes:
                del self._lanes[lane.target_session]
            return
        if lesson_id:
            self._tidy_lesson(lane.lessons, lesson_id, lane.size)
        if lane.sorted_in:
            self._tidy(lane.sorted_in, lane.size)
        if len(lane.run) > 2 * lane.size + 64:
            lane.run = deque(place for place in lane.run if self._is_current(place))
        if place is lane.first:
            lane.first = self._first(lane)

    def lanes_for(
        self, session_name: str, tier: str, capabilities: tuple[str, ...], task_types: tuple[str, ...]
    ) -> list[_Lane]:
        """Those whose tasks such a session may be given, of these types if any are named. Good until a task is added."""
        fitting = []
        has, wants = frozenset(capabilities), frozenset(task_types)
        for target_session in ("", session_name):
            if lanes := self._lanes.get(target_session):
                for (asked_tier, needed, task_type), lane in lanes.items():
                    if (
                        (not asked_tier or asked_tier == tier)
                        and (not needed or has.issuperset(needed))
                        and (not wants or task_type in wants)
                    ):
                        fitting.append(lane)
        return fitting

    def best(self, lanes: list[_Lane], bonus_ms: dict[str, int]) -> tuple[str, int] | None:
        """The id of the first task of these lanes, by its place less the bonus of its lesson, and that bonus.

        Only the first of a lane, or of a lesson with a bonus in it, can be that. No bonus is negative.
        """
        best: Place | None = None
        for lane in lanes:
            first = lane.first
            if first is not None and (best is None or first < best):
                best = first
        if best is None:
            return None
        best_order_ms = best[0]
        for lesson_id, bonus in bonus_ms.items():
            heap = self.lessons.get(lesson_id)
            if heap is None or heap[0][0] - bonus > best_order_ms:
                continue
            for lane in lanes:
                heap = lane.lessons.get(lesson_id)
                if heap is None:
                    continue
                first, order_ms = heap[0], heap[0][0] - bonus
                if order_ms < best_order_ms or (order_ms == best_order_ms and first < best):
                    best, best_order_ms = first, order_ms
        return best[2], best[0] - best_order_ms

    def _first(self, lane: _Lane) -> Place:
        """The first place of a lane that has one."""
        run, entries = lane.run, self._entries
        while run and (
            (entry := entries.get(run[0][2])) is None or entry[0] is not run[0]
        ):  # as `_is_current`
            run.popleft()
        if not run or (lane.sorted_in and lane.sorted_in[0] < run[0]):
            return lane.sorted_in[0]
        return run[0]

    def _tidy_lesson(self, lessons: dict[str, list[Place]], lesson_id: str, size: int) -> None:
        heap = lessons[lesson_id]
        self._tidy(heap, size)
        if not heap:
            del lessons[lesson_id]

    def _tidy(self, heap: list[Place], size: int) -> None:
        """Drop what discarded tasks left: what would be first, and all of it once it is the most."""
        while heap and not self._is_current(heap[0]):
            heappop(heap)
        if len(heap) > 2 * size + 64:
            heap[:] = [place for place in heap if self._is_current(place)]
            heapify(heap)

    def _is_current(self, place: Place) -> bool:
        """Whether this entry is the task's last one: an equal one may stand in a lane or lesson it has left."""
        entry = self._entries.get(place[2])
        return entry is not None and entry[0] is place


def _enter(lessons: dict[str, list[Place]], place: Place) -> None:
    heap = lessons.get(place[3])
    if heap is None:
        lessons[place[3]] = [place]
    else:
        heappush(heap, place)
