"""The state of a classroom, and the draft through which one step changes it."""

from bisect import bisect_left, insort
from collections.abc import Iterable
from typing import Any

import msgspec

from usability.detection import inbox, ordering, runs
from usability.detection.answer_times import ItemTimes
from usability.detection.budget import Budget
from usability.detection.class_stuck import ClassCard, Topic
from usability.detection.decisions import Decision
from usability.detection.desk import Desk, Key, PackedDesk
from usability.detection.detector import NEVER
from usability.detection.inbox import Inbox
from usability.detection.kinds import AlertSeverity
from usability.detection.observations import Observation
from usability.detection.practice import Norms

FIRST_KEY: Key = ("", "")  # sorts before the key of every desk


class Visit(msgspec.Struct, frozen=True):
    """The work on a desk that is due: its place in the agenda, and its `topics_seen_ms` when that work began."""

    due_ms: int
    key: Key
    topics_before: dict[int, int]


class Unfinished(msgspec.Struct, frozen=True):
    """What a step that was paused has left to do, in this order."""

    done_before: tuple[int, Key]  # see `Draft`
    visit: Visit | None
    observations: list[Observation]
    until_ms: int

    @property
    def last_ms(self) -> int:
        """The latest time that the step will reach."""
        return max(self.until_ms, self.observations[-1].received_ms) if self.observations else self.until_ms


class ClassroomState(msgspec.Struct):
    """The fold's whole state for a classroom. `step` returns a new state and does not modify the old one."""

    classroom_id: str
    clock_ms: int = 0
    desks: dict[Key, PackedDesk] = {}
    apps_of: dict[str, tuple[str, ...]] = {}  # by student: the apps with a desk, sorted
    agenda: list[tuple[int, Key]] = []  # (due_ms, key) of each desk, sorted
    inboxes: dict[Key, Inbox] = {}  # of the desks that are quiet; see `current_desk`
    inbox_plans: dict[str, Any] = {}  # by app: the `engine.Plan` under which those desks are quiet
    budget: Budget | None = None
    # By id: the open episodes and cards that have interrupted, with their severity at the time.
    told: dict[str, AlertSeverity] = {}
    cards: dict[Topic, ClassCard] = {}
    cards_closed_ms: dict[Topic, int] = {}
    late: int = 0  # count of observations skipped as late or duplicate
    norms: dict[str, Norms] = {}  # by app: skill difficulty, learned from students whose day is over
    item_times: ItemTimes = {}  # contains no student ids
    unfinished: Unfinished | None = None


def add_desks(state: ClassroomState, desks: Iterable[tuple[PackedDesk, Inbox | None]]) -> None:
    """Add desks and their inboxes to `state`, with their places in the agenda and `apps_of`.

    The containers are replaced rather than modified, because earlier states share them.
    """
    state.desks, state.agenda = state.desks.copy(), state.agenda.copy()
    state.inboxes, state.apps_of = state.inboxes.copy(), state.apps_of.copy()
    # Classmates use the same apps, so they share the names, and the tuples of names.
    tuples = {names: names for names in state.apps_of.values()}
    known = {name: name for names in tuples for name in names}
    for desk, box in desks:
        student_id, app_name = key = desk.key[0], known.setdefault(desk.key[1], desk.key[1])
        state.desks[key] = msgspec.structs.replace(desk, key=key, plan=box and state.inbox_plans[app_name])
        state.agenda.append(((box or desk.unpacked()).due_ms, key))
        if box is not None:
            state.inboxes[key] = box
        names = tuple(sorted((*state.apps_of.get(student_id, ()), app_name)))
        state.apps_of[student_id] = tuples.setdefault(names, names)
    state.agenda.sort()


class Draft:
    """The mutable copy of a state during one step, and the step's decisions. Desks are unpacked on first use.

    Most steps change only the clock and a few inboxes. The other containers are shared with the earlier state, so
    they must be copied before they are modified.
    """

    def __init__(self, state: ClassroomState) -> None:
        self.state = msgspec.structs.replace(state, inboxes=state.inboxes.copy(), unfinished=None)
        self._earlier_agenda = state.agenda
        self.decisions: list[Decision] = []
        self.unpacked: dict[Key, Desk] = {}
        self.changed: dict[Key, Desk] = {}  # the unpacked desks that must be repacked
        self.posted: list[Key] = []  # the desks whose inboxes have had arrivals
        # The students whose desks have changed since the caller last reset this.
        self.touched: set[str] = set()
        # The place in the agenda before which all work is done. An inbox is folded up to here when it is read.
        self.done_before = (
            state.unfinished.done_before if state.unfinished else (state.clock_ms + 1, FIRST_KEY)
        )

    def finish(self) -> ClassroomState:
        """Repack the changed desks and their inboxes, and return the new state."""
        if self.changed:
            self.state.desks = self.state.desks | {
                key: desk.packed(key) for key, desk in self.changed.items()
            }
        inboxes = self.state.inboxes
        for key in [*self.changed, *self.posted]:
            box = inboxes.get(key)
            if box is not None:
                if box.arrivals:
                    box.pack()
                if not box.fits(self.state.desks[key]):
                    self._make_room(key)
        return self.state

    def _make_room(self, key: Key) -> None:
        """Empty an inbox that has outgrown its desk's share of memory, or close it if the desk needs it all."""
        desks = self.state.desks = self.state.desks.copy()
        key = desks[key].key
        desks[key] = self.read_desk(key).packed(key)
        if not self.state.inboxes[key].fits(desks[key]):
            desks[key] = self.close_inbox(key).packed(key)

    def post(self, key: Key, observation: Observation) -> bool:
        """Put `observation` into the desk's inbox, and return whether there was one that could take it.

        An inbox takes only observations that are in order, and that reach the fold before they can be due.
        """
        box, at_ms = self.state.inboxes.get(key), observation.at_ms
        if (
            box is None
            or at_ms < box.latest_ms
            or (at_ms == box.latest_ms and observation.id <= box.latest_id)
            or observation.received_ms + ordering.GATHER_MS <= self.state.clock_ms
        ):
            return False
        if box.arrivals is None:
            box = self.state.inboxes[key] = msgspec.structs.replace(box, arrivals=[observation])
            self.posted.append(key)
        elif len(box.arrivals) < inbox.ARRIVALS_MAX:
            box.arrivals.append(observation)
        else:
            return False
        box.latest_ms, box.latest_id = at_ms, observation.id
        is_routine = runs.is_routine(observation, box.session_ids)
        if not is_routine and (due_ms := ordering.in_order_at(observation)) < box.due_ms:
            self._move(key, box.due_ms, due_ms)
            box.due_ms = due_ms
        return True

    def peek_desk(self, key: Key) -> Desk:
        """Return the desk without regard to its inbox, for reading only what routine observations do not change."""
        desk = self.unpacked.get(key)
        if desk is None:
            desk = self.unpacked[key] = self.state.desks[key].unpacked()
        return desk

    def read_desk(self, key: Key) -> Desk:
        """Return the current desk, which the caller must not modify. This folds what was due in its inbox."""
        desk, box = self.peek_desk(key), self.state.inboxes.get(key)
        if box is None or not (box.size or box.arrivals or desk.pending):
            return desk
        key = self.state.desks[key].key
        self.open_inbox(key, self.edit_desk(key), inbox.empty_inbox(desk, box.due_ms))
        return desk

    def edit_desk(self, key: Key) -> Desk:
        """Return the desk for modification, and close its inbox. Afterwards, `schedule` it or `open_inbox`."""
        self.touched.add(key[0])
        desk = self.changed.get(key)
        if desk is None:
            desk = self.changed[key] = self.peek_desk(key)
        box = self.state.inboxes.pop(key, None)
        if box is not None:
            box.deliver(key, desk)
            at_ms, first_key = self.done_before
            # Whatever was due before the inbox itself is quiet.
            if due := runs.take_quiet(desk, at_ms if key < first_key else at_ms - 1, quiet_until_ms=NEVER):
                self.decisions += runs.fold(desk.student, due)
        return desk

    def close_inbox(self, key: Key) -> Desk:
        """Make a desk that has an inbox fold each observation when it is due, and return the desk."""
        key = self.state.desks[key].key
        desk = self.edit_desk(key)
        self.schedule(key, desk)
        return desk

    def close_inboxes_of(self, app_name: str) -> None:
        """Close all inboxes of an app."""
        for key in [key for key in self.state.inboxes if key[1] == app_name]:
            self.close_inbox(key)
        self._forget_plan(app_name)

    def _forget_plan(self, app_name: str) -> None:
        self.state.inbox_plans = {
            name: plan for name, plan in self.state.inbox_plans.items() if name != app_name
        }

    def schedule(self, key: Key, desk: Desk) -> None:
        """Move an edited desk to its new place in the agenda."""
        due_ms = ordering.next_work_ms(desk)
        if due_ms != desk.due_ms:
            self._move(key, desk.due_ms, due_ms)
            desk.due_ms = due_ms

    def open_inbox(self, key: Key, desk: Desk, box: Inbox) -> None:
        """Give an edited desk an empty inbox, instead of scheduling it."""
        state = self.state
        state.inboxes[key] = box
        if key[1] not in state.inbox_plans:
            state.inbox_plans = state.inbox_plans | {key[1]: desk.student.plan}
        self._move(key, desk.due_ms, box.due_ms)
        desk.due_ms = box.due_ms

    def _move(self, key: Key, from_ms: int, to_ms: int) -> None:
        agenda = self.state.agenda
        if agenda is self._earlier_agenda:
            agenda = self.state.agenda = agenda.copy()
        _, interned = agenda.pop(bisect_left(agenda, (from_ms, key)))
        insort(agenda, (to_ms, interned))

    def remove_desk(self, key: Key) -> None:
        """Remove a desk, after folding what was due in its inbox."""
        (student_id, app_name), state = key, self.state
        self.edit_desk(key)
        del self.unpacked[key], self.changed[key]
        state.agenda = [place for place in state.agenda if place[1] != key]
        state.desks = {other: desk for other, desk in state.desks.items() if other != key}
        if all(name != app_name for _, name in state.inboxes):
            self._forget_plan(app_name)
        state.apps_of = dict(state.apps_of)
        if others := tuple(name for name in state.apps_of.pop(student_id) if name != app_name):
            state.apps_of[student_id] = others


def current_desk(state: ClassroomState, key: Key) -> Desk:
    """Return a copy of a desk as it is at the state's clock, including what its inbox holds."""
    return Draft(state).read_desk(key)


def is_in_class(student_id: str, roster: frozenset[str]) -> bool:
    """Return whether the student is enrolled. With an empty `roster`, every student is."""
    return not roster or student_id in roster
