"""The fold a worker runs for a classroom: observations and time in, decisions out.

Order. An observation is folded once it is `REORDER_MS` (1 s) old in event time and `GATHER_MS` (0.25 s) after
its receipt, so observations up to a second late come out in order and a batch is seen whole. One that comes
later than something already folded for its pupil, is older than `late_s` on receipt, or is marked late by the
client, is never folded: it stays in the database and signals nothing. A repeated one is recognised by its id.
An outcome (an answer, an error, a hint, a completion) need only come in order among those of its type, for an
app's server may send it long after the page has sent the keys. Help requests are handed over on receipt;
as a sign of life, one that ends a silence of gaia.js waits for what it may have overtaken, and the timers with it.

Time. `step` moves a clock from receipt to receipt and then to `now_ms`, and does everything at the moment it
was due. So the decisions depend on the observations and their receipt stamps alone, not on how they were cut
into steps, and `rebuild` from stored rows gives the undisturbed state. A worker that is behind its stream
passes the receipt stamp of the last entry it has read as `now_ms`.

Size. Between steps a desk is two strings of bytes: as Python's objects it is five times as large. A step unpacks
the desks it needs, and packs those it has changed. The pupil's record is always compressed. The rest is needed at
each observation, so it is compressed only while the desk would take more than 4 KiB, as with several open episodes.
A record with episodes is compressed beside their usual phrases, and the rest of the very largest desks beside the record.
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
from usability.detection.budget import Budget, Controls, HeldBack, Stretch, Verdict, decide, full
from usability.detection.class_stuck import ClassCard, Topic
from usability.detection.detector import is_activity
from usability.detection.engine import Happening, Plan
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
from usability.detection.packing import compressed, decompressed, encoded, has_references
from usability.detection.phrases import PHRASES
from usability.detection.policy import DEFAULT, EpisodePolicy, Profile
from usability.detection.practice import NO_NORMS, Norms, learned
from usability.detection.registry import DETECTORS
from usability.detection.signals import Evidence, Reason, Signal
from usability.detection.student import NEVER, StudentState

FORMAT = 9  # of a snapshot; one of another format is not read
REORDER_MS = 1000
GATHER_MS = 250
BACKLOG_MS = 30_000  # who sends what is so old catches up after a time without network or server
BACKLOG_GAP_MS = 5_000  # and is given so long for the next batch before the silence since counts
PAGE_GAP_MS = 30_000  # gaia.js so long: a batch may wait 10 s behind those of its school, and then once more
HELD_MOST = 16  # requests for help, and what is between them, that wait for the backlog they overtook
PENDING_LIMIT = 5000  # observations of one pupil waiting for their turn
AT_ONCE_IDS = 16
LARGE_BYTES = 3700  # of payload and record; with the key and the objects around them that is nearly 4 KiB
EPISODES_BYTES = 120  # of those, left for what the class notes of a pupil's open episodes
APPS_A_PUPIL = 32  # each thing a pupil does is told to all their desks
APPS_WITH_NORMS = 64  # of a class, those used last: an app may put its build into its name
ACTIVE_MS = 300_000  # a pupil counts as active for so long after the last activity
CARD_REPEATED_MS = 60_000  # a class card that does not change is told again, for it may come back after help
RECOVERY_MS = 900_000  # a positive card only so long after an episode

Key = tuple[str, str]  # student id, app name
T = TypeVar("T")


class EpisodeOpened(msgspec.Struct, frozen=True, tag=True):
    """A new episode: store the event and the alert. `held_back` says why it does not interrupt."""

    episode: Episode
    alert: AlertSeverity
    interrupts: bool
    held_back: HeldBack


class EpisodeUpdated(msgspec.Struct, frozen=True, tag=True):
    """New evidence or words, same severity."""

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
    """Good news of a pupil who had an episode shortly before; never interrupts."""

    student_id: str
    app_name: str
    at_ms: int
    reason: Reason
    evidence: Evidence


class AppHealth(msgspec.Struct, frozen=True, tag=True):
    """Something about the app itself, found while this pupil used it."""

    student_id: str
    app_name: str
    signal: Signal


class LeftOut(msgspec.Struct, frozen=True, tag=True):
    """An observation that a detector failed on. Every fold leaves out the same; the rest is judged without it."""

    student_id: str
    app_name: str
    metric_type: str
    error: str


class ClassStuckOpened(msgspec.Struct, frozen=True, tag=True):
    """Several pupils struggle with the same thing: one card instead of many."""

    card: ClassCard
    interrupts: bool
    held_back: HeldBack


class ClassStuckUpdated(msgspec.Struct, frozen=True, tag=True):
    """The pupils of a class card have changed, or of how many they are; or it interrupts at last, or still goes on."""

    card: ClassCard
    interrupts: bool
    held_back: HeldBack


class ClassStuckClosed(msgspec.Struct, frozen=True, tag=True):
    """Too few are left for a class card."""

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
    """One pupil in one app, with the observations that wait for their turn."""

    student: StudentState
    pending: list[Observation] = []  # by (at_ms, id)
    seen_ms: int = 0  # last receipt
    due_ms: int = 0  # clock time of what comes next
    is_page: bool = False  # gaia.js has sent for it

    def packed(self, key: Key) -> "PackedDesk":
        """The desk as it is kept between steps. Its notes and record are put away for that, and stay so."""
        student = self.student
        record, plan = student.put_away(), student.plan
        # The record is compressed already, and all classes share the plan: both are kept beside the payload.
        student.kept_record, student.plan = b"", None
        payload = encoded(self)
        student.kept_record, student.plan = record, plan
        is_large = len(payload) + len(record) + student.has_episode * EPISODES_BYTES > LARGE_BYTES
        return PackedDesk(key, _shrunk(payload, record) if is_large else payload, is_large, record, plan)


class PackedDesk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A desk between steps."""

    key: Key  # the one object that stands for it everywhere; each observation brings strings of its own
    payload: bytes
    is_compressed: bool  # the payload; the record always is
    record: bytes
    plan: Any = None  # its timers were found by; None in a snapshot, so that they are found again

    def unpacked(self) -> Desk:
        """A desk of the caller's own, which may be changed."""
        desk = _DESK.decode(self._whole_payload() if self.is_compressed else self.payload)
        desk.student.kept_record, desk.student.plan = self.record, self.plan
        return desk

    def stored(self) -> "PackedDesk":
        """As it is in a snapshot: each part can be read by itself, also by a version with other phrases or none."""
        payload, record = self.payload, self.record
        if self.is_compressed and has_references(payload):
            payload = compressed(self._whole_payload())
        if has_references(record):
            record = compressed(decompressed(record, beside=PHRASES))
        return PackedDesk(self.key, payload, self.is_compressed, record)

    def _whole_payload(self) -> bytes:
        if has_references(self.payload):
            return decompressed(self.payload, beside=_known_from(self.record))
        return zlib.decompress(self.payload)


def _shrunk(payload: bytes, record: bytes) -> bytes:
    """Most of its ids and names stand in the record too. To refer to those takes several times as long, so it comes last."""
    alone = compressed(payload)
    if len(alone) + len(record) <= LARGE_BYTES:
        return alone
    return compressed(payload, beside=_known_from(record))


def _known_from(record: bytes) -> bytes:
    return PHRASES + decompressed(record, beside=PHRASES)


_DESK = msgspec.msgpack.Decoder(Desk)


class ClassroomState(msgspec.Struct):
    """Everything the fold knows of a classroom. `step` returns a new one and leaves the given one alone."""

    classroom_id: str
    clock_ms: int = 0
    desks: dict[Key, PackedDesk] = {}
    apps_of: dict[str, tuple[str, ...]] = {}  # by pupil, in order: where they have a desk
    agenda: list[tuple[int, Key]] = []  # each desk by its `due_ms`, in order
    budget: Budget | None = None
    told: dict[str, AlertSeverity] = {}  # open episodes and cards that have interrupted, and how severe then
    cards: dict[Topic, ClassCard] = {}
    cards_closed_ms: dict[Topic, int] = {}
    late: int = 0  # observations that came too late to be folded, and repeated ones
    norms: dict[str, Norms] = {}  # by app, what pupils whose day is over have found hard
    item_times: ItemTimes = {}  # nobody's name is with them


def start(classroom_id: str) -> ClassroomState:
    """A classroom of which nothing is known yet."""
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
    """The classroom at `now_ms`, with the decisions on the way, in order.

    `profile` is the classroom's; `app_profiles` may give an app another one for its detectors and episodes
    (budget, quiet hours and class_stuck are always the classroom's). An empty `roster` counts whoever is seen.
    """
    room = _Room(state, roster, profile, app_profiles or {}, controls or Controls())
    for observation in sorted(observations, key=_receipt_order):
        room.pass_time(observation.received_ms)
        room.receive(observation)
    room.pass_time(now_ms)
    return room.finished(), room.decisions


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
    """The state an undisturbed fold would have, from stored observations, and the decisions it would have taken."""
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
    """Until then a `step` without observations moves the clock and nothing else, whatever it is told; may be infinite."""
    return state.agenda[0][0] if state.agenda else math.inf


def open_episodes(state: ClassroomState) -> list[Episode]:
    """All open episodes, longest first."""
    students = (desk.unpacked().student for desk in state.desks.values())
    found = [
        family.episode
        for student in students
        if student.has_episode
        for family in student.record.families.values()
        if family.episode is not None
    ]
    return sorted(found, key=lambda episode: (episode.onset_ms, episode.id))


def encode(state: ClassroomState) -> bytes:
    """The state as bytes, for a snapshot."""
    return msgspec.msgpack.encode(
        {
            "format": FORMAT,
            "detectors": [(detector.name, detector.version) for detector in DETECTORS],
            "room": msgspec.structs.replace(
                state, desks={}, apps_of={}, agenda=[], cards={}, cards_closed_ms={}
            ),
            "desks": [desk.stored() for desk in state.desks.values()],
            "cards": list(state.cards.values()),
            "cards_closed": list(state.cards_closed_ms.items()),
        }
    )


def decode(payload: bytes) -> ClassroomState | None:
    """The state `encode` wrote; None where other detectors or another version wrote it, then rebuild from the rows."""
    try:
        stored = msgspec.msgpack.decode(payload, type=_Stored)
        detectors = [(detector.name, detector.version) for detector in DETECTORS]
        if stored.format != FORMAT or stored.detectors != detectors:
            return None
        state = stored.room
        for desk in stored.desks:
            whole = desk.unpacked()
            whole.student.take_out()  # what cannot be read is refused now, and breaks no step later
            _add(state, whole.packed(desk.key) if whole.student.has_episode else desk)
    except (msgspec.DecodeError, zlib.error):
        return None
    state.cards = {card.topic: card for card in stored.cards}
    state.cards_closed_ms = dict(stored.cards_closed)
    return state


def _add(state: ClassroomState, desk: PackedDesk) -> Key:
    """Put a desk into the class, on its agenda and among its pupil's; its key. `apps_of` is shared with earlier states."""
    student_id, app_name = key = desk.key[0], _shared(desk.key[1], (name for _, name in state.desks))
    state.desks[key] = msgspec.structs.replace(desk, key=key)
    insort(state.agenda, (desk.unpacked().due_ms, key))
    own = tuple(sorted((*state.apps_of.get(student_id, ()), app_name)))
    state.apps_of = state.apps_of | {student_id: _shared(own, state.apps_of.values())}
    return key


def _shared(value: T, known: Iterable[T]) -> T:
    """An equal one that is in memory already, if any: classmates use the same apps."""
    return next((one for one in known if one == value), value)


class _Stored(msgspec.Struct):
    format: int
    detectors: list[tuple[str, int]]
    room: ClassroomState
    desks: list[PackedDesk]
    cards: list[ClassCard]
    cards_closed: list[tuple[Topic, int]]


# The order in which `step` takes observations, and that in which a pupil's are folded.
_receipt_order = attrgetter("received_ms", "at_ms", "id")
_turn = attrgetter("at_ms", "id")


def _is_waiting(pending: list[Observation], turn: tuple[int, str]) -> bool:
    place = bisect_left(pending, turn, key=_turn)
    return place < len(pending) and _turn(pending[place]) == turn


class _Plans(dict[str, Plan]):
    """The plans of one step by app, each found when first asked for."""

    def __init__(self, profile: Profile, app_profiles: Mapping[str, Profile]) -> None:
        self._profile, self._app_profiles = profile, app_profiles

    def __missing__(self, app_name: str) -> Plan:
        plan = self[app_name] = engine.plan(self._app_profiles.get(app_name, self._profile))
        return plan


class _Room:
    """The working copy of one `step`. Desks are unpacked when first needed."""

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
            state.apps_of,  # this and the times of items seldom change, and are copied then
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
        self.changed: dict[Key, Desk] = {}  # those of them that are packed anew
        # Made when first asked for, and then anew of those alone whose desks were touched since.
        self.classmates: dict[str, lull.Classmate] = {}
        self.touched: set[str] = set()

    def finished(self) -> ClassroomState:
        for key, desk in self.changed.items():
            self.state.desks[key] = desk.packed(key)
        self.state.budget = self.budget
        return self.state

    def pass_time(self, clock_ms: int) -> None:
        """Do everything due up to `clock_ms`, in order."""
        agenda, state = self.state.agenda, self.state
        while agenda and agenda[0][0] <= clock_ms:
            due, key = agenda[0]
            if due > state.clock_ms:
                state.clock_ms = due
            self._catch_up(key, due)
        if clock_ms > state.clock_ms:
            state.clock_ms = clock_ms

    def receive(self, observation: Observation) -> None:
        """Put an observation in its place among those waiting."""
        plan = self.plans[observation.app_name]
        late_ms = plan.profile.late_s * 1000
        if observation.late or observation.received_ms - observation.at_ms > late_ms:
            self.state.late += 1
            return
        key = (observation.student_id, observation.app_name)
        if known := self.state.desks.get(key):
            key = known.key
        elif self._make_room(observation.student_id):
            key = _add(self.state, Desk(StudentState(*key)).packed(key))
        else:
            return
        desk = self._desk(key)
        if observation.received_ms > desk.seen_ms:
            desk.seen_ms = observation.received_ms
        if observation.sdk:
            desk.is_page = True
        if observation.metric_type in plan.at_once:
            self._receive_at_once(desk, observation, plan)
        if self._put(desk, observation) and len(desk.pending) > PENDING_LIMIT:
            self._fold_next(desk, plan)
        self._schedule(key, desk)

    def _make_room(self, student_id: str) -> bool:
        """For one more app of the pupil, in place of the one heard longest ago; False where all have an open episode."""
        own = [(student_id, app_name) for app_name in self.state.apps_of.get(student_id, ())]
        if len(own) < APPS_A_PUPIL:
            return True
        for key in sorted(own, key=lambda key: self._read(key).seen_ms):
            if not self._read(key).student.has_episode:
                self._clear_away(key)
                return True
        return False

    def _put(self, desk: Desk, observation: Observation) -> bool:
        """Let it wait for its turn; False where it is behind what was folded, or waits already."""
        turn, pending = (observation.at_ms, observation.id), desk.pending
        if engine.is_new(desk.student, observation):
            if not pending or _turn(pending[-1]) < turn:
                pending.append(observation)
                return True
            if not _is_waiting(pending, turn):
                insort(pending, observation, key=_turn)
                return True
        self.state.late += 1
        return False

    def _receive_at_once(self, desk: Desk, observation: Observation, plan: Plan) -> None:
        record = desk.student.record
        if observation.id in record.at_once_ids:
            return
        record.at_once_ids = (*record.at_once_ids, observation.id)[-AT_ONCE_IDS:]
        try:
            happenings = engine.fold_at_once(desk.student, observation, plan)
        except Exception as error:  # noqa: BLE001  one bad row must not stop a class; the caller tells it
            self._leave_out(observation, error)
        else:
            self._tell(desk, happenings)

    def _leave_out(self, observation: Observation, error: Exception) -> None:
        self.decisions.append(
            LeftOut(
                observation.student_id, observation.app_name, observation.metric_type, type(error).__name__
            )
        )

    def _catch_up(self, key: Key, clock_ms: int) -> None:
        """Bring one desk to the clock: fold what has its turn, run its timers, or clear it away."""
        desk, plan = self._desk(key), self.plans[key[1]]
        topics_before = desk.student.topics_seen_ms
        while desk.pending and _settles_at(desk) <= clock_ms:
            self._fold_next(desk, plan)
        student, horizon_ms = desk.student, clock_ms - REORDER_MS
        if _timers_at(desk) <= clock_ms or student.plan is not plan:
            happenings = self._run_timers(student, horizon_ms, plan)
            if happenings:
                self._tell(desk, happenings)
        # A signal in its hold or cooldown counts for a card too, and no episode tells of its end.
        if self.state.cards and not student.has_episode and topics_before.keys() - student.topics_seen_ms:
            self._review_cards()
        if desk.seen_ms + engine.FORGET_MS <= clock_ms:
            self._tell(desk, engine.end_day(student, horizon_ms, plan))
            self._forget(key, desk)
            return
        self._schedule(key, desk)

    def _forget(self, key: Key, desk: Desk) -> None:
        """A pupil's day is over: what it says about skills stays, without saying whose it was."""
        self._clear_away(key)
        app_name = key[1]
        if desk.student.record.practice.skills:
            norms = self.state.norms
            norms[app_name] = learned(norms.pop(app_name, NO_NORMS), desk.student.record.practice)
            while len(norms) > APPS_WITH_NORMS:
                del norms[next(iter(norms))]

    def _clear_away(self, key: Key) -> None:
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
            observation = self._beside_others(desk, observation)
        norms = self.state.norms.get(student.app_name, NO_NORMS)
        if student.due_ms <= observation.at_ms or student.plan is not plan:
            happenings = self._run_timers(student, observation.at_ms, plan)
        else:
            happenings = []
        try:
            happenings += engine.fold(student, observation, plan, norms)
        except Exception as error:  # noqa: BLE001  one bad row must not stop a class; the caller tells it
            self._leave_out(observation, error)
        if happenings:
            self._tell(desk, happenings)
        if len(self.state.apps_of[student.student_id]) > 1 and is_activity(observation):
            self._end_absence_elsewhere(observation)

    def _beside_others(self, desk: Desk, observation: Observation) -> Observation:
        """An answer with what its item usually takes; a pupil's first right one counts for those that follow."""
        took_ms = observation.duration_ms
        if took_ms is None or not observation.item:
            return observation
        times, app_name = self.state.item_times, observation.app_name
        known = times_of(times, app_name, observation.item)
        mark = crc_hqx(observation.item.encode(), 0)  # of two items with one mark the second gets no time
        record = desk.student.record
        if observation.correct and mark not in record.timed and len(record.timed) < ITEMS_A_PUPIL:
            record.timed += (mark,)
            self.state.item_times = with_time(times, app_name, observation.item, took_ms)
        return msgspec.structs.replace(observation, item_usual_ms=usual_ms(known))

    def _end_absence_elsewhere(self, observation: Observation) -> None:
        """A pupil who works in one app is not missing in the others."""
        for app_name in self.state.apps_of[observation.student_id]:
            key = (observation.student_id, app_name)
            there = self._read(key)
            if (
                app_name == observation.app_name
                or there.student.watermark_ms > observation.at_ms
                or not engine.is_waited_for(there.student)
            ):
                continue
            key = self.state.desks[key].key
            there = self._desk(key)
            self._tell(there, engine.end_absence(there.student, observation.at_ms, self.plans[app_name]))
            self._schedule(key, there)

    def _run_timers(self, student: StudentState, until_ms: int, plan: Plan) -> list[Happening]:
        """Who has sent nothing since going to another lesson, or since this one's end, leaves at the next timer."""
        setting_of = partial(self._setting_of, student.student_id)
        happenings: list[Happening] = []
        for out in self._ways_out(student.student_id):
            if student.watermark_ms < out.known_ms <= until_ms and not student.has_left:
                happenings += engine.run_timers(student, out.known_ms - 1, plan, setting_of)
                if student.due_ms <= min(until_ms, out.until_ms):
                    happenings += engine.leave(student, student.due_ms, plan)
        return happenings + engine.run_timers(student, until_ms, plan, setting_of)

    def _ways_out(self, student_id: str) -> list[Stretch]:
        ends_ms = self.controls.lesson_ends_ms
        after_own = [Stretch(ends_ms, NEVER)] if ends_ms else []
        return sorted((*self.controls.elsewhere.get(student_id, ()), *after_own), key=attrgetter("since_ms"))

    def _setting_of(self, absent_id: str, signal: Signal, policy: EpisodePolicy) -> lull.Setting:
        for student_id in self.touched if self.classmates else self.state.apps_of:
            self._look_at(student_id)
        self.touched = {absent_id}  # this pupil's turn is not over
        return lull.setting_of(signal, self.classmates.values(), len(self.roster), policy)

    def _look_at(self, student_id: str) -> None:
        """Each pupil of the class counts once, by the app in which they last did something."""
        in_apps = [
            engine.as_classmate(self._read((student_id, app_name)).student, self.plans[app_name])
            for app_name in self.state.apps_of.get(student_id, ())
        ]
        if in_apps and self._is_in_class(student_id):
            self.classmates[student_id] = max(in_apps)
        else:
            self.classmates.pop(student_id, None)

    def _read(self, key: Key) -> Desk:
        """The desk as it is now, to be left as it is."""
        desk = self.unpacked.get(key)
        if desk is None:
            desk = self.unpacked[key] = self.state.desks[key].unpacked()
        return desk

    def _desk(self, key: Key) -> Desk:
        """The desk, to be changed."""
        self.touched.add(key[0])
        desk = self.changed.get(key)
        if desk is None:
            desk = self.changed[key] = self._read(key)
        return desk

    def _schedule(self, key: Key, desk: Desk) -> None:
        due_ms, agenda = _due(desk), self.state.agenda
        if due_ms != desk.due_ms:
            del agenda[bisect_left(agenda, (desk.due_ms, key))]
            insort(agenda, (due_ms, key))
            desk.due_ms = due_ms

    def _tell(self, desk: Desk, happenings: list[Happening]) -> None:
        for happening in happenings:
            if isinstance(happening, EpisodeChange):
                self._tell_change(happening)
            elif happening.family == SignalFamily.RECOVERY:
                self._tell_recovery(desk.student, happening)
            else:
                self.decisions.append(AppHealth(desk.student.student_id, desk.student.app_name, happening))
        if self.state.cards:
            self._review_cards()

    def _tell_recovery(self, student: StudentState, signal: Signal) -> None:
        last_episode_ms = student.record.last_episode_ms
        if last_episode_ms and signal.at_ms - last_episode_ms <= RECOVERY_MS:
            self.decisions.append(
                Recovered(student.student_id, student.app_name, signal.at_ms, signal.reason, signal.evidence)
            )

    def _tell_change(self, change: EpisodeChange) -> None:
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
        told = self.state.told.get(episode.id)
        if told is not None and ALERT_RANK[alert] <= ALERT_RANK[told]:
            return Verdict(False, "already_told")
        # Nobody sees these, so they spend nothing. A request for help costs nothing, and may be a new pupil's.
        if episode.family != SignalFamily.HELP:
            if answer := self._answer_to(episode.id):
                return Verdict(False, "dismissed" if answer.until_ms == NEVER else "already_told")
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

    def _answer_to(self, name: str) -> Stretch | None:
        """For how long a teacher's answer to this episode or card holds, if one does now."""
        answer = self.controls.answered.get(name)
        return answer if answer and answer.since_ms <= self.state.clock_ms < answer.until_ms else None

    def _is_in_class(self, student_id: str) -> bool:
        return not self.roster or student_id in self.roster

    def _open_card(self, episode: Episode) -> None:
        """Open a class card if, with this episode, enough pupils are stuck on the same thing."""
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
            if len(students) < class_stuck.needed(len(active), self.profile.class_stuck) or is_cooling:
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
        """Asked until it has interrupted: its first pupils have often spent the budget, and the others wait behind it."""
        if card.id in self.state.told or self._answer_to(card.id):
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
        """Close the cards too few are left for, and bring the others up to date."""
        active = self._active_pupils()
        for topic, card in list(self.state.cards.items()):
            students = self._stuck_on(topic)
            if 2 * len(students) < class_stuck.needed(len(active), self.profile.class_stuck):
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
            key[0]: self._read(key).student.topics_seen_ms
            for key in self.state.desks
            if key[1] == topic.app_name and self._is_in_class(key[0])
        }
        return class_stuck.stuck_on(topic, seen, self.state.clock_ms - REORDER_MS, self.profile.class_stuck)

    def _active_pupils(self) -> set[str]:
        from_ms = self.state.clock_ms - ACTIVE_MS
        active = {key[0] for key in self.state.desks if self._read(key).student.last_activity_ms >= from_ms}
        return active & self.roster if self.roster else active


_DECISIONS: dict[str, type[EpisodeOpened] | type[EpisodeUpdated] | type[EpisodeEscalated]] = {
    "opened": EpisodeOpened,
    "updated": EpisodeUpdated,
    "escalated": EpisodeEscalated,
}


def _due(desk: Desk) -> int:
    """The clock time at which a desk has something to do next."""
    timers_ms, forget_ms = _timers_at(desk), desk.seen_ms + engine.FORGET_MS
    due = timers_ms if timers_ms < forget_ms else forget_ms
    if desk.pending and (settles_ms := _settles_at(desk)) < due:
        return settles_ms
    return due


def _timers_at(desk: Desk) -> int:
    """The clock time at which the pupil's next timer runs, unless an observation comes first."""
    due_ms = desk.student.due_ms + REORDER_MS
    next_batch_ms = desk.seen_ms + (PAGE_GAP_MS if desk.is_page else BACKLOG_GAP_MS)
    if due_ms >= next_batch_ms:
        return due_ms
    latest_ms = max(desk.student.watermark_ms, desk.pending[-1].at_ms if desk.pending else 0)
    return next_batch_ms if desk.seen_ms - latest_ms > BACKLOG_MS or _is_help_ahead(desk) else due_ms


def _is_help_ahead(desk: Desk) -> bool:
    """Whether the latest is a request for help that may have overtaken a page's backlog, which would then be too late."""
    if not (desk.is_page and desk.pending):
        return False
    latest = desk.pending[-1]
    is_asking = latest.metric_type == HELP_REQUEST and latest.value > 0
    return is_asking and latest.at_ms - desk.student.watermark_ms > BACKLOG_MS


def _settles_at(desk: Desk) -> int:
    """The clock time from which the first that waits may be folded."""
    observation = desk.pending[0]
    if observation.metric_type == HELP_REQUEST and len(desk.pending) <= HELD_MOST and _is_help_ahead(desk):
        return desk.seen_ms + PAGE_GAP_MS
    ordered_ms, gathered_ms = observation.at_ms + REORDER_MS, observation.received_ms + GATHER_MS
    return ordered_ms if ordered_ms > gathered_ms else gathered_ms


def topics_of(episode: Episode) -> tuple[Topic, ...]:
    """What the episode is about: its item, its skill."""
    item = (Topic("item", episode.item, episode.app_name),) if episode.item else ()
    return (*item, Topic("skill", episode.skill, episode.app_name)) if episode.skill else item
