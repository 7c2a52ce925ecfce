"""The state of a classroom, and the draft through which one step changes it."""

from bisect import bisect_left, insort
from collections.abc import Iterable

import msgspec

from usability.detection import ordering
from usability.detection.answer_times import ItemTimes
from usability.detection.budget import Budget
from usability.detection.class_stuck import ClassCard, Topic
from usability.detection.desk import Desk, Key, PackedDesk
from usability.detection.kinds import AlertSeverity
from usability.detection.practice import Norms


class ClassroomState(msgspec.Struct):
    """The fold's whole state for a classroom. `step` returns a new state and does not modify the old one."""

    classroom_id: str
    clock_ms: int = 0
    desks: dict[Key, PackedDesk] = {}
    apps_of: dict[str, tuple[str, ...]] = {}  # by student: the apps with a desk, sorted
    agenda: list[tuple[int, Key]] = []  # (due_ms, key) of each desk, sorted
    budget: Budget | None = None
    # By id: the open episodes and cards that have interrupted, with their severity at the time.
    told: dict[str, AlertSeverity] = {}
    cards: dict[Topic, ClassCard] = {}
    cards_closed_ms: dict[Topic, int] = {}
    late: int = 0  # count of observations skipped as late or duplicate
    norms: dict[str, Norms] = {}  # by app: skill difficulty, learned from students whose day is over
    item_times: ItemTimes = {}  # contains no student ids


def add_desk(state: ClassroomState, desk: PackedDesk) -> Key:
    """Add `desk` to the desks, the agenda and `apps_of`, and return its key.

    `apps_of` is replaced rather than modified, because earlier states share it.
    """
    student_id, app_name = key = desk.key[0], _intern(desk.key[1], (name for _, name in state.desks))
    state.desks[key] = msgspec.structs.replace(desk, key=key)
    insort(state.agenda, (desk.unpacked().due_ms, key))
    app_names = tuple(sorted((*state.apps_of.get(student_id, ()), app_name)))
    state.apps_of = state.apps_of | {student_id: _intern(app_names, state.apps_of.values())}
    return key


def _intern[T](value: T, known: Iterable[T]) -> T:
    """Intern `value`: return an equal object from `known` if there is one. Classmates use the same apps."""
    return next((candidate for candidate in known if candidate == value), value)


class Draft:
    """The mutable copy of a state during one step. Desks are unpacked on first use.

    Most steps change only the clock, a few desks and the agenda. The other containers are shared with the
    earlier state, so they must be copied before they are modified.
    """

    def __init__(self, state: ClassroomState) -> None:
        self.state = msgspec.structs.replace(state, desks=state.desks.copy(), agenda=state.agenda.copy())
        self.unpacked: dict[Key, Desk] = {}
        self.changed: dict[Key, Desk] = {}  # the unpacked desks that must be repacked
        # The students whose desks were edited since the caller last reset this.
        self.touched: set[str] = set()

    def finish(self) -> ClassroomState:
        """Repack the changed desks and return the new state."""
        for key, desk in self.changed.items():
            self.state.desks[key] = desk.packed(key)
        return self.state

    def read_desk(self, key: Key) -> Desk:
        """Return the current desk, for reading only."""
        desk = self.unpacked.get(key)
        if desk is None:
            desk = self.unpacked[key] = self.state.desks[key].unpacked()
        return desk

    def edit_desk(self, key: Key) -> Desk:
        """Return the desk for modification, and mark it to be repacked."""
        self.touched.add(key[0])
        desk = self.changed.get(key)
        if desk is None:
            desk = self.changed[key] = self.read_desk(key)
        return desk

    def schedule(self, key: Key, desk: Desk) -> None:
        """Move an edited desk to its new place in the agenda."""
        due_ms, agenda = ordering.next_work_ms(desk), self.state.agenda
        if due_ms != desk.due_ms:
            del agenda[bisect_left(agenda, (desk.due_ms, key))]
            insort(agenda, (due_ms, key))
            desk.due_ms = due_ms

    def remove_desk(self, key: Key) -> None:
        """Remove a desk that has been read or edited in this step."""
        (student_id, app_name), state = key, self.state
        state.agenda.remove((self.unpacked.pop(key).due_ms, key))
        del state.desks[key]
        self.changed.pop(key, None)
        state.apps_of = dict(state.apps_of)
        if others := tuple(name for name in state.apps_of.pop(student_id) if name != app_name):
            state.apps_of[student_id] = others


def is_in_class(student_id: str, roster: frozenset[str]) -> bool:
    """Return whether the student is enrolled. With an empty `roster`, every student is."""
    return not roster or student_id in roster
