"""The fold that a worker runs for one classroom: observations and time in, decisions out.

The state has one *desk* for each student and app, and an *agenda* of when each desk is next due.

Ordering. An observation is buffered until it is `REORDER_MS` (1 s) old in event time and `GATHER_MS` (0.25 s)
past its receipt. Observations up to a second late are thus folded in order, and a batch is seen as a whole.
An observation is skipped if it precedes one already folded for its student, is older than `late_s` on
receipt, or is marked late by the client. It stays in the database but raises no signal. Duplicates are
recognised by id. There are two exceptions:

- An outcome (answer, error, hint or completion) only has to be in order within its own type, because an app's
  server may send it long after the page has sent the keystrokes.
- A help request is signalled on receipt. But if it ends a silence of gaia.js, it may have overtaken a
  backlog. It then counts as activity only after waiting for that backlog, and the student's timers wait too.

Time. `step` advances a clock from one receipt time to the next and then to `now_ms`, and does all work at the
time it was due. Decisions therefore depend only on the observations and their receipt times, not on how they
were divided into steps, and `rebuild` reproduces the state from stored rows. A worker that lags behind its
stream passes the receipt time of the last entry it has read as `now_ms`.

Memory. Between steps a desk is two byte strings, the payload and the student's record; as Python objects it
is five times as large. A step unpacks the desks it needs and repacks those it has changed. The record is
always compressed, with `PHRASES` as the preset dictionary if it has an open episode. The payload is needed
for every observation, so it is compressed only while the desk would exceed 4 KiB, as with several open
episodes. The very largest payloads use the record as their dictionary.
"""

import math
import zlib
from binascii import crc_hqx
from bisect import bisect_left, insort
from collections.abc import Iterable, Mapping
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar

import msgspec

from usability.detection import class_stuck, engine, lull
from usability.detection.answer_times import ITEMS_A_PUPIL, ItemTimes, times_of, usual_ms, with_time
from usability.detection.budget import Budget, Controls, HeldBack, Interval, Verdict, decide, full
from usability.detection.class_stuck import ClassCard, Topic
from usability.detection.detector import is_activity
from usability.detection.engine import Output, Plan
from usability.detection.episodes import Episode, EpisodeChange
from usability.detection.kinds import (
    ALERT_RANK,
    ALERT_SEVERITY,
    ANSWER,
    HELP_REQUEST,
    STRUGGLE_FAMILIES,
    AlertSeverity,
    SignalFamily,
)
from usability.detection.observations import Observation
from usability.detection.packing import compressed, decompressed, encoded, needs_dictionary
from usability.detection.phrases import PHRASES
from usability.detection.policy import DEFAULT, EpisodePolicy, Profile
from usability.detection.practice import NO_NORMS, Norms, learned
from usability.detection.registry import DETECTORS
from usability.detection.signals import Evidence, Reason, Signal
from usability.detection.student import NEVER, StudentState

FORMAT = 9  # snapshot format; snapshots in any other format are ignored
REORDER_MS = 1000
GATHER_MS = 250
BACKLOG_MS = 30_000  # a sender of metrics this old is catching up after an outage
BACKLOG_GAP_MS = 5_000  # How long to wait for that sender's next batch before its silence counts.
# The same wait for gaia.js, whose batch may queue for 10 s behind the rest of the school, and then once more.
PAGE_GAP_MS = 30_000
# The most observations that a help request can hold up while it waits for the backlog it overtook.
HELD_MAX = 16
PENDING_LIMIT = 5000  # buffered observations per desk
AT_ONCE_IDS = 16
LARGE_BYTES = 3700  # Limit for payload plus record. With the key and object overhead, that is nearly 4 KiB.
EPISODES_BYTES = 120  # the part of LARGE_BYTES reserved for class state about open episodes
APPS_A_PUPIL = 32  # bounded because each activity is passed on to all of the student's desks
# Per class, keeping the most recently used. An app may put its build number in its name.
APPS_WITH_NORMS = 64
ACTIVE_MS = 300_000  # a student counts as active for this long after the last activity
# An unchanged class card is reported again at this interval, because it may reappear after the teacher
# helped.
CARD_REPEATED_MS = 60_000
RECOVERY_MS = 900_000  # a positive card is shown only within this time after an episode

Key = tuple[str, str]  # student id, app name
T = TypeVar("T")


class EpisodeOpened(msgspec.Struct, frozen=True, tag=True):
    """A new episode: store the event and the alert. `held_back` says why it does not interrupt."""

    episode: Episode
    alert: AlertSeverity
    interrupts: bool
    held_back: HeldBack


class EpisodeUpdated(msgspec.Struct, frozen=True, tag=True):
    """The episode has new evidence or a new reason, at the same severity."""

    episode: Episode
    alert: AlertSeverity
    interrupts: bool
    held_back: HeldBack


class EpisodeEscalated(msgspec.Struct, frozen=True, tag=True):
    """The episode's severity has grown."""

    episode: Episode
    alert: AlertSeverity
    interrupts: bool
    held_back: HeldBack


class EpisodeClosed(msgspec.Struct, frozen=True, tag=True):
    """The episode is over; `episode.closed_ms` and `closed_by` say when and why."""

    episode: Episode


class Recovered(msgspec.Struct, frozen=True, tag=True):
    """A positive card for a student who recently had an episode. It never interrupts."""

    student_id: str
    app_name: str
    at_ms: int
    reason: Reason
    evidence: Evidence


class AppHealth(msgspec.Struct, frozen=True, tag=True):
    """A problem with the app itself, found while this student was using it."""

    student_id: str
    app_name: str
    signal: Signal


class LeftOut(msgspec.Struct, frozen=True, tag=True):
    """An observation on which a detector raised an exception.

    The fold continues without it. The failure is deterministic, so every replay skips the same observation.
    """

    student_id: str
    app_name: str
    metric_type: str
    error: str


class ClassStuckOpened(msgspec.Struct, frozen=True, tag=True):
    """Several students struggle with the same thing, so the class gets one card instead of many."""

    card: ClassCard
    interrupts: bool
    held_back: HeldBack


class ClassStuckUpdated(msgspec.Struct, frozen=True, tag=True):
    """A class card's students or active count changed, it now interrupts, or its periodic repeat is due."""

    card: ClassCard
    interrupts: bool
    held_back: HeldBack


class ClassStuckClosed(msgspec.Struct, frozen=True, tag=True):
    """Too few students are still stuck to keep the class card open."""

    card: ClassCard
    at_ms: int


Decision = (
    EpisodeOpened
    | EpisodeUpdated
    | EpisodeEscalated
    | EpisodeClosed
    | Recovered
    | AppHealth
    | LeftOut
    | ClassStuckOpened
    | ClassStuckUpdated
    | ClassStuckClosed
)


class Desk(msgspec.Struct, array_like=True, gc=False):
    """The state of one student in one app, with the observations buffered for reordering."""

    student: StudentState
    pending: list[Observation] = []  # sorted by (at_ms, id)
    seen_ms: int = 0  # time of the last receipt
    due_ms: int = 0  # clock time at which the desk next has work to do
    is_page: bool = False  # whether gaia.js has sent any of its metrics

    def packed(self, key: Key) -> "PackedDesk":
        """Return the form kept between steps. As a side effect, this desk's notes and record become encoded."""
        student = self.student
        record, plan = student.encode_parts(), student.plan
        # Keep these out of the payload: the record is already compressed, and the plan is shared between
        # classes.
        student.kept_record, student.plan = b"", None
        payload = encoded(self)
        student.kept_record, student.plan = record, plan
        is_large = len(payload) + len(record) + student.has_episode * EPISODES_BYTES > LARGE_BYTES
        return PackedDesk(
            key, _compress_payload(payload, record) if is_large else payload, is_large, record, plan
        )


class PackedDesk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A desk in its serialised form, between steps."""

    key: Key  # Interned and reused everywhere, since each observation brings its own copies of the strings.
    payload: bytes
    is_compressed: bool  # applies to the payload; the record is always compressed
    record: bytes
    # The plan that its timers were computed with. It is None in a snapshot, so that they are recomputed.
    plan: Any = None

    def unpacked(self) -> Desk:
        """Return a new `Desk`, which the caller may modify."""
        desk = _DESK.decode(self._decompressed_payload() if self.is_compressed else self.payload)
        desk.student.kept_record, desk.student.plan = self.record, self.plan
        return desk

    def for_snapshot(self) -> "PackedDesk":
        """Return the form for a snapshot, without preset dictionaries, so that `PHRASES` is free to change."""
        payload, record = self.payload, self.record
        if self.is_compressed and needs_dictionary(payload):
            payload = compressed(self._decompressed_payload())
        if needs_dictionary(record):
            record = compressed(decompressed(record, dictionary=PHRASES))
        return PackedDesk(self.key, payload, self.is_compressed, record)

    def _decompressed_payload(self) -> bytes:
        if needs_dictionary(self.payload):
            return decompressed(self.payload, dictionary=_dictionary_from(self.record))
        return zlib.decompress(self.payload)


def _compress_payload(payload: bytes, record: bytes) -> bytes:
    """Compress `payload`, using `record` as the dictionary if it is otherwise too large.

    Most of the payload's ids and names also occur in the record, but using it is several times slower.
    """
    plain = compressed(payload)
    if len(plain) + len(record) <= LARGE_BYTES:
        return plain
    return compressed(payload, dictionary=_dictionary_from(record))


def _dictionary_from(record: bytes) -> bytes:
    return PHRASES + decompressed(record, dictionary=PHRASES)


_DESK = msgspec.msgpack.Decoder(Desk)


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


def start(classroom_id: str) -> ClassroomState:
    """Return the initial state of a classroom."""
    return ClassroomState(classroom_id)


def step(
    state: ClassroomState,
    observations: Iterable[Observation],
    *,
    now_ms: int,
    roster: frozenset[str] = frozenset(),
    profile: Profile = DEFAULT,
    app_profiles: Mapping[str, Profile] | None = None,
    controls: Controls | None = None,
) -> tuple[ClassroomState, list[Decision]]:
    """Fold `observations` and advance to `now_ms`. Return the new state and the decisions, in order.

    `profile` is the classroom's. `app_profiles` may override it for an app's detectors and episodes, but
    budget, quiet hours and class_stuck always come from `profile`. With an empty `roster`, every student
    counts as enrolled.
    """
    room = _Room(state, roster, profile, app_profiles or {}, controls or Controls())
    for observation in sorted(observations, key=_receipt_order):
        room.advance_to(observation.received_ms)
        room.receive(observation)
    room.advance_to(now_ms)
    return room.finish(), room.decisions


def rebuild(
    classroom_id: str,
    observations: Iterable[Observation],
    *,
    now_ms: int,
    roster: frozenset[str] = frozenset(),
    profile: Profile = DEFAULT,
    app_profiles: Mapping[str, Profile] | None = None,
    controls: Controls | None = None,
) -> tuple[ClassroomState, list[Decision]]:
    """Replay stored observations, and return the state and decisions of an uninterrupted fold."""
    return step(
        start(classroom_id),
        observations,
        now_ms=now_ms,
        roster=roster,
        profile=profile,
        app_profiles=app_profiles,
        controls=controls,
    )


def next_due_ms(state: ClassroomState) -> float:
    """Return the clock time at which a desk is next due, or infinity.

    Before then, a `step` without observations only moves the clock, whatever its other arguments are.
    """
    return state.agenda[0][0] if state.agenda else math.inf


def open_episodes(state: ClassroomState) -> list[Episode]:
    """Return all open episodes, oldest first."""
    students = (desk.unpacked().student for desk in state.desks.values())
    episodes = [
        family.episode
        for student in students
        if student.has_episode
        for family in student.record.families.values()
        if family.episode is not None
    ]
    return sorted(episodes, key=lambda episode: (episode.onset_ms, episode.id))


def encode(state: ClassroomState) -> bytes:
    """Serialise the state for a snapshot."""
    return msgspec.msgpack.encode(
        {
            "format": FORMAT,
            "detectors": [(detector.name, detector.version) for detector in DETECTORS],
            "room": msgspec.structs.replace(
                state, desks={}, apps_of={}, agenda=[], cards={}, cards_closed_ms={}
            ),
            "desks": [desk.for_snapshot() for desk in state.desks.values()],
            "cards": list(state.cards.values()),
            "cards_closed": list(state.cards_closed_ms.items()),
        }
    )


def decode(payload: bytes) -> ClassroomState | None:
    """Load a snapshot, or return None if it is unreadable or has another format or set of detectors.

    On None, the caller must rebuild the state from the stored rows.
    """
    try:
        stored = msgspec.msgpack.decode(payload, type=_Stored)
        detectors = [(detector.name, detector.version) for detector in DETECTORS]
        if stored.format != FORMAT or stored.detectors != detectors:
            return None
        state = stored.room
        for desk in stored.desks:
            unpacked = desk.unpacked()
            unpacked.student.decode_parts()  # decode everything now, so that bad data cannot break a later step
            _add_desk(state, unpacked.packed(desk.key) if unpacked.student.has_episode else desk)
    except (msgspec.DecodeError, zlib.error):
        return None
    state.cards = {card.topic: card for card in stored.cards}
    state.cards_closed_ms = dict(stored.cards_closed)
    return state


def _add_desk(state: ClassroomState, desk: PackedDesk) -> Key:
    """Add `desk` to the desks, the agenda and `apps_of`, and return its key.

    `apps_of` is replaced rather than modified, because earlier states share it.
    """
    student_id, app_name = key = desk.key[0], _intern(desk.key[1], (name for _, name in state.desks))
    state.desks[key] = msgspec.structs.replace(desk, key=key)
    insort(state.agenda, (desk.unpacked().due_ms, key))
    app_names = tuple(sorted((*state.apps_of.get(student_id, ()), app_name)))
    state.apps_of = state.apps_of | {student_id: _intern(app_names, state.apps_of.values())}
    return key


def _intern(value: T, known: Iterable[T]) -> T:
    """Intern `value`: return an equal object from `known` if there is one. Classmates use the same apps."""
    return next((candidate for candidate in known if candidate == value), value)


class _Stored(msgspec.Struct):
    format: int
    detectors: list[tuple[str, int]]
    room: ClassroomState
    desks: list[PackedDesk]
    cards: list[ClassCard]
    cards_closed: list[tuple[Topic, int]]


# The order in which `step` receives observations, and the order in which one student's are folded.
_receipt_order = attrgetter("received_ms", "at_ms", "id")
_fold_order = attrgetter("at_ms", "id")


def _is_buffered(pending: list[Observation], order: tuple[int, str]) -> bool:
    index = bisect_left(pending, order, key=_fold_order)
    return index < len(pending) and _fold_order(pending[index]) == order


def _was_folded_at_once(desk: Desk, observation: Observation) -> bool:
    """Return whether `observation` is a duplicate of one that was folded on receipt.

    Only the latest ids are remembered. An earlier id counts as a duplicate unless the observation is new to
    the reorder buffer, as it is if the clock that gave the id is behind.
    """
    ids = desk.student.record.at_once_ids
    if len(ids) < AT_ONCE_IDS or observation.id >= min(ids):
        return observation.id in ids
    return not engine.is_new(desk.student, observation) or _is_buffered(
        desk.pending, _fold_order(observation)
    )


class _Plans(dict[str, Plan]):
    """The plan for each app during one step, looked up on first use."""

    def __init__(self, profile: Profile, app_profiles: Mapping[str, Profile]) -> None:
        self._profile, self._app_profiles = profile, app_profiles

    def __missing__(self, app_name: str) -> Plan:
        plan = self[app_name] = engine.compile_plan(self._app_profiles.get(app_name, self._profile))
        return plan


class _Room:
    """The mutable working copy of the state during one `step`. Desks are unpacked on first use."""

    def __init__(
        self,
        state: ClassroomState,
        roster: frozenset[str],
        profile: Profile,
        app_profiles: Mapping[str, Profile],
        controls: Controls,
    ) -> None:
        self.budget = state.budget or full(profile.budget)
        self.state = ClassroomState(
            state.classroom_id,
            state.clock_ms,
            dict(state.desks),
            state.apps_of,  # this and item_times rarely change, so they are copied on write
            list(state.agenda),
            self.budget,
            dict(state.told),
            dict(state.cards),
            dict(state.cards_closed_ms),
            state.late,
            dict(state.norms),
            state.item_times,
        )
        self.roster = roster
        self.profile = profile
        self.controls = controls
        self.decisions: list[Decision] = []
        self.plans = _Plans(profile, app_profiles)
        self.unpacked: dict[Key, Desk] = {}
        self.changed: dict[Key, Desk] = {}  # the unpacked desks that must be repacked
        # Built on first use. After that, only the students in `touched` are recomputed.
        self.classmates: dict[str, lull.Classmate] = {}
        self.touched: set[str] = set()

    def finish(self) -> ClassroomState:
        for key, desk in self.changed.items():
            self.state.desks[key] = desk.packed(key)
        self.state.budget = self.budget
        return self.state

    def advance_to(self, clock_ms: int) -> None:
        """Run everything that is due up to `clock_ms`, in order."""
        agenda, state = self.state.agenda, self.state
        while agenda and agenda[0][0] <= clock_ms:
            due, key = agenda[0]
            if due > state.clock_ms:
                state.clock_ms = due
            self._catch_up(key, due)
        if clock_ms > state.clock_ms:
            state.clock_ms = clock_ms

    def receive(self, observation: Observation) -> None:
        """Buffer an observation at its desk, unless it is late. Types in `plan.at_once` are also folded now."""
        plan = self.plans[observation.app_name]
        late_ms = plan.profile.late_s * 1000
        if observation.late or observation.received_ms - observation.at_ms > late_ms:
            self.state.late += 1
            return
        key = (observation.student_id, observation.app_name)
        if known := self.state.desks.get(key):
            key = known.key
        elif self._free_desk_slot(observation.student_id):
            key = _add_desk(self.state, Desk(StudentState(*key)).packed(key))
        else:
            return
        desk = self._edit_desk(key)
        if observation.received_ms > desk.seen_ms:
            desk.seen_ms = observation.received_ms
        if observation.sdk:
            desk.is_page = True
        if observation.metric_type in plan.at_once:
            self._receive_at_once(desk, observation, plan)
        if self._buffer(desk, observation) and len(desk.pending) > PENDING_LIMIT:
            self._fold_next(desk, plan)
        self._schedule(key, desk)

    def _free_desk_slot(self, student_id: str) -> bool:
        """Make room for another desk of this student, evicting the least recently used one if necessary.

        Desks with an open episode are never evicted. Return False if that leaves no room.
        """
        keys = [(student_id, app_name) for app_name in self.state.apps_of.get(student_id, ())]
        if len(keys) < APPS_A_PUPIL:
            return True
        for key in sorted(keys, key=lambda key: self._read_desk(key).seen_ms):
            if not self._read_desk(key).student.has_episode:
                self._remove_desk(key)
                return True
        return False

    def _buffer(self, desk: Desk, observation: Observation) -> bool:
        """Insert `observation` into the reorder buffer. Return False if it is too late or a duplicate."""
        order, pending = (observation.at_ms, observation.id), desk.pending
        if engine.is_new(desk.student, observation):
            if not pending or _fold_order(pending[-1]) < order:
                pending.append(observation)
                return True
            if not _is_buffered(pending, order):
                insort(pending, observation, key=_fold_order)
                return True
        self.state.late += 1
        return False

    def _receive_at_once(self, desk: Desk, observation: Observation, plan: Plan) -> None:
        record = desk.student.record
        if _was_folded_at_once(desk, observation):
            return
        record.at_once_ids = tuple(sorted((*record.at_once_ids, observation.id))[-AT_ONCE_IDS:])
        try:
            outputs = engine.fold_at_once(desk.student, observation, plan)
        except Exception as error:  # noqa: BLE001  one bad row must not stop a class; the caller tells it
            self._leave_out(observation, error)
        else:
            self._emit(desk, outputs)

    def _leave_out(self, observation: Observation, error: Exception) -> None:
        self.decisions.append(
            LeftOut(
                observation.student_id, observation.app_name, observation.metric_type, type(error).__name__
            )
        )

    def _catch_up(self, key: Key, clock_ms: int) -> None:
        """Advance one desk to `clock_ms`: fold what is ready, run its timers, and drop it if it has expired."""
        desk, plan = self._edit_desk(key), self.plans[key[1]]
        topics_before = desk.student.topics_seen_ms
        while desk.pending and _settles_at(desk) <= clock_ms:
            self._fold_next(desk, plan)
        student, horizon_ms = desk.student, clock_ms - REORDER_MS
        if _timers_at(desk) <= clock_ms or student.plan is not plan:
            outputs = self._run_timers(student, horizon_ms, plan)
            if outputs:
                self._emit(desk, outputs)
        # A signal in its hold or cooldown also counts towards a card, but no episode change reports its end.
        if self.state.cards and not student.has_episode and topics_before.keys() - student.topics_seen_ms:
            self._review_cards()
        if desk.seen_ms + engine.FORGET_MS <= clock_ms:
            self._emit(desk, engine.end_day(student, horizon_ms, plan))
            self._expire_desk(key, desk)
            return
        self._schedule(key, desk)

    def _expire_desk(self, key: Key, desk: Desk) -> None:
        """Drop the desk at the end of a student's day, and add its practice to the class's anonymous norms."""
        self._remove_desk(key)
        app_name = key[1]
        if desk.student.record.practice.skills:
            norms = self.state.norms
            norms[app_name] = learned(norms.pop(app_name, NO_NORMS), desk.student.record.practice)
            while len(norms) > APPS_WITH_NORMS:
                del norms[next(iter(norms))]

    def _remove_desk(self, key: Key) -> None:
        (student_id, app_name), state = key, self.state
        state.agenda.remove((self.unpacked.pop(key).due_ms, key))
        del state.desks[key]
        self.changed.pop(key, None)
        state.apps_of = dict(state.apps_of)
        if others := tuple(name for name in state.apps_of.pop(student_id) if name != app_name):
            state.apps_of[student_id] = others

    def _fold_next(self, desk: Desk, plan: Plan) -> None:
        observation, student = desk.pending.pop(0), desk.student
        if observation.metric_type == ANSWER:
            observation = self._with_usual_time(desk, observation)
        norms = self.state.norms.get(student.app_name, NO_NORMS)
        if student.due_ms <= observation.at_ms or student.plan is not plan:
            outputs = self._run_timers(student, observation.at_ms, plan)
        else:
            outputs = []
        try:
            outputs += engine.fold(student, observation, plan, norms)
        except Exception as error:  # noqa: BLE001  one bad row must not stop a class; the caller tells it
            self._leave_out(observation, error)
        if outputs:
            self._emit(desk, outputs)
        if len(self.state.apps_of[student.student_id]) > 1 and is_activity(observation):
            self._end_absence_elsewhere(observation)

    def _with_usual_time(self, desk: Desk, observation: Observation) -> Observation:
        """Return the answer with its item's usual duration added.

        A student's first right answer to an item also becomes a sample for later answers.
        """
        took_ms = observation.duration_ms
        if took_ms is None or not observation.item:
            return observation
        times, app_name = self.state.item_times, observation.app_name
        samples_ms = times_of(times, app_name, observation.item)
        item_hash = crc_hqx(observation.item.encode(), 0)  # on a collision, the second item gets no sample
        record = desk.student.record
        if observation.correct and item_hash not in record.timed and len(record.timed) < ITEMS_A_PUPIL:
            record.timed += (item_hash,)
            self.state.item_times = with_time(times, app_name, observation.item, took_ms)
        return msgspec.structs.replace(observation, item_usual_ms=usual_ms(samples_ms))

    def _end_absence_elsewhere(self, observation: Observation) -> None:
        """End the student's idle and away signals in other apps, since the student is active in this one."""
        for app_name in self.state.apps_of[observation.student_id]:
            key = (observation.student_id, app_name)
            other = self._read_desk(key)
            if (
                app_name == observation.app_name
                or other.student.watermark_ms > observation.at_ms
                or not engine.is_absence_tracked(other.student)
            ):
                continue
            key = self.state.desks[key].key
            other = self._edit_desk(key)
            self._emit(other, engine.end_absence(other.student, observation.at_ms, self.plans[app_name]))
            self._schedule(key, other)

    def _run_timers(self, student: StudentState, until_ms: int, plan: Plan) -> list[Output]:
        """Run the student's timers up to `until_ms`.

        A student who has sent nothing since another class's lesson began, or since this class's lesson ended,
        is treated as having left when the next timer is due.
        """
        classify_absence = partial(self._classify_absence, student.student_id)
        outputs: list[Output] = []
        for interval in self._departure_intervals(student.student_id):
            if student.watermark_ms < interval.known_ms <= until_ms and not student.has_left:
                outputs += engine.run_timers(student, interval.known_ms - 1, plan, classify_absence)
                if student.due_ms <= min(until_ms, interval.until_ms):
                    outputs += engine.leave(student, student.due_ms, plan)
        return outputs + engine.run_timers(student, until_ms, plan, classify_absence)

    def _departure_intervals(self, student_id: str) -> list[Interval]:
        ends_ms = self.controls.lesson_ends_ms
        after_lesson = [Interval(ends_ms, NEVER)] if ends_ms else []
        return sorted(
            (*self.controls.elsewhere.get(student_id, ()), *after_lesson), key=attrgetter("since_ms")
        )

    def _classify_absence(self, absent_id: str, signal: Signal, policy: EpisodePolicy) -> lull.AbsenceContext:
        for student_id in self.touched if self.classmates else self.state.apps_of:
            self._update_classmate(student_id)
        self.touched = {absent_id}  # this student's desk is still being changed
        return lull.classify_absence(signal, self.classmates.values(), len(self.roster), policy)

    def _update_classmate(self, student_id: str) -> None:
        """Update the student's entry in `classmates`, using the app in which they were last active."""
        in_apps = [
            engine.to_classmate(self._read_desk((student_id, app_name)).student, self.plans[app_name])
            for app_name in self.state.apps_of.get(student_id, ())
        ]
        if in_apps and self._is_in_class(student_id):
            self.classmates[student_id] = max(in_apps)
        else:
            self.classmates.pop(student_id, None)

    def _read_desk(self, key: Key) -> Desk:
        """Return the current desk, for reading only."""
        desk = self.unpacked.get(key)
        if desk is None:
            desk = self.unpacked[key] = self.state.desks[key].unpacked()
        return desk

    def _edit_desk(self, key: Key) -> Desk:
        """Return the desk for modification, and mark it to be repacked."""
        self.touched.add(key[0])
        desk = self.changed.get(key)
        if desk is None:
            desk = self.changed[key] = self._read_desk(key)
        return desk

    def _schedule(self, key: Key, desk: Desk) -> None:
        due_ms, agenda = _next_work_ms(desk), self.state.agenda
        if due_ms != desk.due_ms:
            del agenda[bisect_left(agenda, (desk.due_ms, key))]
            insort(agenda, (due_ms, key))
            desk.due_ms = due_ms

    def _emit(self, desk: Desk, outputs: list[Output]) -> None:
        for output in outputs:
            if isinstance(output, EpisodeChange):
                self._emit_change(output)
            elif output.family == SignalFamily.RECOVERY:
                self._emit_recovery(desk.student, output)
            else:
                self.decisions.append(AppHealth(desk.student.student_id, desk.student.app_name, output))
        if self.state.cards:
            self._review_cards()

    def _emit_recovery(self, student: StudentState, signal: Signal) -> None:
        last_episode_ms = student.record.last_episode_ms
        if last_episode_ms and signal.at_ms - last_episode_ms <= RECOVERY_MS:
            self.decisions.append(
                Recovered(student.student_id, student.app_name, signal.at_ms, signal.reason, signal.evidence)
            )

    def _emit_change(self, change: EpisodeChange) -> None:
        episode = change.episode
        if change.change == "closed":
            self.state.told.pop(episode.id, None)
            self.decisions.append(EpisodeClosed(episode))
            return
        if change.change == "opened" or change.has_moved:
            self._open_card(episode)
        alert = ALERT_SEVERITY[episode.severity]
        verdict = self._verdict(episode, alert)
        if verdict.interrupts:
            self.state.told[episode.id] = alert
        kind = _DECISIONS[change.change]
        self.decisions.append(kind(episode, alert, verdict.interrupts, verdict.held_back))

    def _verdict(self, episode: Episode, alert: AlertSeverity) -> Verdict:
        interrupted_with = self.state.told.get(episode.id)
        if interrupted_with is not None and ALERT_RANK[alert] <= ALERT_RANK[interrupted_with]:
            return Verdict(False, "already_told")
        # Nobody sees these alerts, so they spend no budget. Help requests are exempt: they cost no budget,
        # and may come from a student who is not on the roster yet.
        if episode.family != SignalFamily.HELP:
            if response := self._response_to(episode.id):
                return Verdict(False, "dismissed" if response.until_ms == NEVER else "already_told")
            if not self._is_in_class(episode.student_id):
                return Verdict(False, "not_in_class")
        self.budget, verdict = decide(
            self.budget,
            now_ms=self.state.clock_ms,
            severity=alert,
            family=episode.family,
            student_id=episode.student_id,
            is_in_class_card=any(topic in self.state.cards for topic in topics_of(episode)),
            policy=self.profile.budget,
            quiet_hours=self.profile.quiet_hours,
            controls=self.controls,
        )
        return verdict

    def _response_to(self, alert_id: str) -> Interval | None:
        """Return the interval of the teacher's response to this episode or card, if one is in effect now."""
        response = self.controls.answered.get(alert_id)
        return response if response and response.since_ms <= self.state.clock_ms < response.until_ms else None

    def _is_in_class(self, student_id: str) -> bool:
        return not self.roster or student_id in self.roster

    def _open_card(self, episode: Episode) -> None:
        """Open a class card if, with this episode, enough students are stuck on the same topic."""
        if episode.family not in STRUGGLE_FAMILIES or any(
            topic in self.state.cards for topic in topics_of(episode)
        ):
            return
        active = self._active_pupils()
        for topic in topics_of(episode):
            students = self._stuck_on(topic)
            closed_ms = self.state.cards_closed_ms.get(topic, 0)
            is_cooling = (
                closed_ms and self.state.clock_ms < closed_ms + self.profile.episodes.cooldown_s * 1000
            )
            if (
                len(students) < class_stuck.students_needed(len(active), self.profile.class_stuck)
                or is_cooling
            ):
                continue
            card = class_stuck.card(
                self.state.classroom_id,
                topic,
                opened_ms=self.state.clock_ms,
                students=students,
                active_pupils=len(active.union(students)),
            )
            self.state.cards[topic] = card
            verdict = self._verdict_on_card(card)
            self.decisions.append(ClassStuckOpened(card, verdict.interrupts, verdict.held_back))
            return

    def _verdict_on_card(self, card: ClassCard) -> Verdict:
        """Decide whether `card` interrupts now.

        This is retried until it does, because the first students' own alerts have often used up the budget,
        and the card holds back the alerts of the others.
        """
        if card.id in self.state.told or self._response_to(card.id):
            return Verdict(False, "already_told")
        self.budget, verdict = decide(
            self.budget,
            now_ms=self.state.clock_ms,
            severity=AlertSeverity.WARNING,
            family=None,
            student_id="",
            is_in_class_card=False,
            policy=self.profile.budget,
            quiet_hours=self.profile.quiet_hours,
            controls=self.controls,
        )
        if verdict.interrupts:
            self.state.told[card.id] = AlertSeverity.WARNING
        return verdict

    def _review_cards(self) -> None:
        """Close the cards that have too few students left, and update the others."""
        active = self._active_pupils()
        for topic, card in list(self.state.cards.items()):
            students = self._stuck_on(topic)
            if 2 * len(students) < class_stuck.students_needed(len(active), self.profile.class_stuck):
                del self.state.cards[topic]
                self.state.told.pop(card.id, None)
                self.state.cards_closed_ms[topic] = self.state.clock_ms
                self.decisions.append(ClassStuckClosed(card, self.state.clock_ms))
            else:
                self._update_card(class_stuck.with_students(card, students, len(active.union(students))))
        self._forget_closed_cards()

    def _update_card(self, card: ClassCard) -> None:
        verdict, now_ms = self._verdict_on_card(card), self.state.clock_ms
        is_due = now_ms >= (card.changed_ms or card.opened_ms) + CARD_REPEATED_MS
        if card != self.state.cards[card.topic] or verdict.interrupts or is_due:
            card = self.state.cards[card.topic] = msgspec.structs.replace(card, changed_ms=now_ms)
            self.decisions.append(ClassStuckUpdated(card, verdict.interrupts, verdict.held_back))

    def _forget_closed_cards(self) -> None:
        oldest_ms = self.state.clock_ms - self.profile.episodes.cooldown_s * 1000
        self.state.cards_closed_ms = {
            topic: closed_ms
            for topic, closed_ms in self.state.cards_closed_ms.items()
            if closed_ms > oldest_ms
        }

    def _stuck_on(self, topic: Topic) -> tuple[str, ...]:
        seen = {
            key[0]: self._read_desk(key).student.topics_seen_ms
            for key in self.state.desks
            if key[1] == topic.app_name and self._is_in_class(key[0])
        }
        return class_stuck.stuck_on(topic, seen, self.state.clock_ms - REORDER_MS, self.profile.class_stuck)

    def _active_pupils(self) -> set[str]:
        from_ms = self.state.clock_ms - ACTIVE_MS
        active = {
            key[0] for key in self.state.desks if self._read_desk(key).student.last_activity_ms >= from_ms
        }
        return active & self.roster if self.roster else active


_DECISIONS: dict[str, type[EpisodeOpened] | type[EpisodeUpdated] | type[EpisodeEscalated]] = {
    "opened": EpisodeOpened,
    "updated": EpisodeUpdated,
    "escalated": EpisodeEscalated,
}


def _next_work_ms(desk: Desk) -> int:
    """Return the clock time at which `desk` next has work to do."""
    timers_ms, forget_ms = _timers_at(desk), desk.seen_ms + engine.FORGET_MS
    due = timers_ms if timers_ms < forget_ms else forget_ms
    if desk.pending and (settles_ms := _settles_at(desk)) < due:
        return settles_ms
    return due


def _timers_at(desk: Desk) -> int:
    """Return the clock time of the student's next timer, postponed while a backlog may still be arriving."""
    due_ms = desk.student.due_ms + REORDER_MS
    next_batch_ms = desk.seen_ms + (PAGE_GAP_MS if desk.is_page else BACKLOG_GAP_MS)
    if due_ms >= next_batch_ms:
        return due_ms
    latest_ms = max(desk.student.watermark_ms, desk.pending[-1].at_ms if desk.pending else 0)
    return next_batch_ms if desk.seen_ms - latest_ms > BACKLOG_MS or _is_help_ahead(desk) else due_ms


def _is_help_ahead(desk: Desk) -> bool:
    """Return whether the latest buffered observation is a help request that may have overtaken a backlog.

    Folding it now would move the watermark past the page's backlog, which would then be skipped as late.
    """
    if not (desk.is_page and desk.pending):
        return False
    latest = desk.pending[-1]
    is_asking = latest.metric_type == HELP_REQUEST and latest.value > 0
    return is_asking and latest.at_ms - desk.student.watermark_ms > BACKLOG_MS


def _settles_at(desk: Desk) -> int:
    """Return the clock time from which the first buffered observation may be folded."""
    observation = desk.pending[0]
    if observation.metric_type == HELP_REQUEST and len(desk.pending) <= HELD_MAX and _is_help_ahead(desk):
        return desk.seen_ms + PAGE_GAP_MS
    ordered_ms, gathered_ms = observation.at_ms + REORDER_MS, observation.received_ms + GATHER_MS
    return ordered_ms if ordered_ms > gathered_ms else gathered_ms


def topics_of(episode: Episode) -> tuple[Topic, ...]:
    """Return the episode's item and skill as topics, where it has them."""
    item = (Topic("item", episode.item, episode.app_name),) if episode.item else ()
    return (*item, Topic("skill", episode.skill, episode.app_name)) if episode.skill else item
