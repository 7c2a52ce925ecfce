"""The fold that a worker runs for one classroom: observations and time in, decisions out.

The `state` has one `desk` for each student and app, and an *agenda* of when each desk is next due. An
observation waits at its desk until it is in order (`ordering`), and is then folded by the `engine`. `alerting`
turns the results into `decisions`. To save time, routine observations wait longer in an `inbox`, and are folded
in `runs`. This module drives those parts, and exports what a caller needs of them.

`step` advances a clock from one receipt time to the next and then to `now_ms`, and does all work at the
time it was due. Decisions therefore depend only on the observations and their receipt times, not on how they
were divided into steps, and `rebuild` reproduces the state from stored rows. A worker that lags behind its
stream passes the receipt time of the last entry it has read as `now_ms`.

The cost of a step cannot be told from its observations: one batch or one timer can set off seconds of work. A caller
can therefore have a step *pause* after any observation or desk, and the next step continues exactly there.
"""

import math
from binascii import crc_hqx
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property, partial
from operator import attrgetter

import msgspec

from usability.detection import engine, inbox, lull, ordering, runs
from usability.detection.alerting import Alerting
from usability.detection.answer_times import ITEMS_A_PUPIL, times_of, usual_ms, with_time
from usability.detection.budget import Controls, Interval, full
from usability.detection.decisions import (
    AppHealth,
    ClassStuckClosed,
    ClassStuckOpened,
    ClassStuckUpdated,
    Decision,
    EpisodeClosed,
    EpisodeEscalated,
    EpisodeOpened,
    EpisodeUpdated,
    LeftOut,
    Recovered,
)
from usability.detection.desk import Desk, Key
from usability.detection.detector import COUNTS, NEVER, is_activity
from usability.detection.engine import Output, Plan
from usability.detection.episodes import Episode
from usability.detection.inbox import Inbox
from usability.detection.kinds import ANSWER
from usability.detection.observations import Observation
from usability.detection.ordering import AT_ONCE_IDS, PENDING_LIMIT, REORDER_MS
from usability.detection.policy import DEFAULT, EpisodePolicy, Profile
from usability.detection.practice import NO_NORMS, learned
from usability.detection.signals import Signal
from usability.detection.snapshot import decode, encode
from usability.detection.state import (
    FIRST_KEY,
    ClassroomState,
    Draft,
    Unfinished,
    Visit,
    add_desks,
    is_in_class,
)
from usability.detection.student import StudentState

__all__ = [
    "AppHealth",
    "ClassStuckClosed",
    "ClassStuckOpened",
    "ClassStuckUpdated",
    "ClassroomState",
    "Controls",
    "Decision",
    "EpisodeClosed",
    "EpisodeEscalated",
    "EpisodeOpened",
    "EpisodeUpdated",
    "LeftOut",
    "MustPause",
    "Recovered",
    "decode",
    "encode",
    "next_due_ms",
    "open_episodes",
    "rebuild",
    "start",
    "step",
]

APPS_A_PUPIL = 32  # bounded because each activity is passed on to all of the student's desks
# Per class, keeping the most recently used. An app may put its build number in its name.
APPS_WITH_NORMS = 64

type MustPause = Callable[[int], bool]
"""A callback that is given the number of a step's decisions so far, and returns whether it must pause."""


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
    must_pause: MustPause = lambda _: False,
) -> tuple[ClassroomState, list[Decision]]:
    """Fold `observations` and advance to `now_ms`. Return the new state and the decisions, in order.

    `profile` is the classroom's. `app_profiles` may override it for an app's detectors and episodes, but
    budget, quiet hours and class_stuck always come from `profile`. With an empty `roster`, every student
    counts as enrolled.

    A step always makes some progress before it asks `must_pause`. If it pauses, the new state holds the rest as
    `unfinished`, which the next step does first.
    """
    ordered, visit = sorted(observations, key=_receipt_order), None
    if left := state.unfinished:
        ordered, visit, now_ms = left.observations + ordered, left.visit, max(left.until_ms, now_ms)
    room = _Room(state, roster, profile, app_profiles or {}, controls or Controls(), must_pause)
    room.close_outdated_inboxes()
    received = 0
    try:
        if visit:
            room.catch_up(visit)
        for observation in ordered:
            room.advance_to(observation.received_ms)
            received += 1
            room.receive(observation)
        room.advance_to(now_ms)
    except _Paused as paused:
        room.state.unfinished = Unfinished(room.draft.done_before, paused.visit, ordered[received:], now_ms)
    return room.draft.finish(), room.draft.decisions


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
    """Return the clock time at which a desk is next due, or infinity. An unfinished step is always due.

    Before then, a `step` without observations only moves the clock, whatever its other arguments are.
    """
    if state.unfinished:
        return -math.inf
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


# The order in which `step` receives observations.
_receipt_order = attrgetter("received_ms", "at_ms", "id")


class _Paused(Exception):
    """The step has paused, in the middle of `visit` if there is one."""

    def __init__(self, visit: Visit | None = None) -> None:
        self.visit = visit


class _Plans(dict[str, Plan]):
    """The plan for each app during one step, looked up on first use."""

    def __init__(self, profile: Profile, app_profiles: Mapping[str, Profile]) -> None:
        self._profile, self._app_profiles = profile, app_profiles

    def __missing__(self, app_name: str) -> Plan:
        plan = self[app_name] = engine.compile_plan(self._app_profiles.get(app_name, self._profile))
        return plan


class _Room:
    """One `step` in progress: it receives observations and runs each desk when it is due."""

    def __init__(
        self,
        state: ClassroomState,
        roster: frozenset[str],
        profile: Profile,
        app_profiles: Mapping[str, Profile],
        controls: Controls,
        must_pause: MustPause,
    ) -> None:
        self.draft = Draft(state)
        self.state = self.draft.state
        self.state.budget = state.budget or full(profile.budget)
        self.roster = roster
        self.profile = profile
        self.controls = controls
        self.must_pause = must_pause
        self.plans = _Plans(profile, app_profiles)
        # Built on first use. After that, only the students in `draft.touched` are recomputed.
        self.classmates: dict[str, lull.Classmate] = {}

    @cached_property
    def alerting(self) -> Alerting:
        """Created on first use, because most steps decide nothing."""
        return Alerting(self.draft, self.roster, self.profile, self.controls)

    def close_outdated_inboxes(self) -> None:
        """Close the inboxes of the desks whose profile has changed, because they may no longer be quiet."""
        for app_name, plan in self.state.inbox_plans.items():
            if plan is not self.plans[app_name]:
                self.draft.close_inboxes_of(app_name)

    def advance_to(self, clock_ms: int) -> None:
        """Run everything that is due up to `clock_ms`, in order."""
        state, draft = self.state, self.draft
        while state.agenda and state.agenda[0][0] <= clock_ms:
            due, key = first = state.agenda[0]
            if first > draft.done_before:
                draft.done_before, state.clock_ms = first, due
            self.catch_up(Visit(due, key, draft.peek_desk(key).student.topics_seen_ms))
        if clock_ms >= state.clock_ms:
            draft.done_before, state.clock_ms = (clock_ms + 1, FIRST_KEY), clock_ms

    def receive(self, observation: Observation) -> None:
        """Buffer an observation at its desk, unless it is late. Types in `plan.at_once` are also folded now."""
        plan = self.plans[observation.app_name]
        if ordering.is_too_late(observation, plan.profile):
            self.state.late += 1
            return
        key = (observation.student_id, observation.app_name)
        if observation.metric_type in plan.at_once or not self.draft.post(key, observation):
            self._deliver(key, observation, plan)
            self._pause_if_due()

    def _pause_if_due(self, visit: Visit | None = None) -> None:
        if self.must_pause(len(self.draft.decisions)):
            raise _Paused(visit)

    def _deliver(self, key: Key, observation: Observation, plan: Plan) -> None:
        """Give a desk an observation that cannot wait in an inbox, and create the desk if it is new."""
        if key not in self.state.desks:
            if not self._free_desk_slot(observation.student_id):
                return
            add_desks(self.state, [(Desk(StudentState(*key)).packed(key), None)])
        key = self.state.desks[key].key
        for other in self._other_desks(key):
            if other in self.state.inboxes:  # activity there may now have to end an absence here
                self.draft.close_inbox(other)
        desk = self.draft.edit_desk(key)
        if observation.received_ms > desk.seen_ms:
            desk.seen_ms = observation.received_ms
        if observation.sdk:
            desk.is_page = True
        if observation.metric_type in plan.at_once:
            self._receive_at_once(desk, observation, plan)
        if not ordering.buffer(desk, observation):
            self.state.late += 1
        elif len(desk.pending) > PENDING_LIMIT:
            self._fold_next(desk, plan)
        self.draft.schedule(key, desk)

    def _other_desks(self, key: Key) -> Sequence[Key]:
        """Return the keys of the student's desks in other apps."""
        student_id, own_app = key
        app_names = self.state.apps_of[student_id]
        return [(student_id, name) for name in app_names if name != own_app] if len(app_names) > 1 else ()

    def _free_desk_slot(self, student_id: str) -> bool:
        """Make room for another desk of this student, evicting the least recently used one if necessary.

        Desks with an open episode are never evicted. Return False if that leaves no room.
        """
        keys = [(student_id, app_name) for app_name in self.state.apps_of.get(student_id, ())]
        if len(keys) < APPS_A_PUPIL:
            return True
        for key in sorted(keys, key=lambda key: self.draft.read_desk(key).seen_ms):
            if not self.draft.read_desk(key).student.has_episode:
                self.draft.remove_desk(key)
                return True
        return False

    def _receive_at_once(self, desk: Desk, observation: Observation, plan: Plan) -> None:
        record = desk.student.record
        if ordering.was_folded_at_once(desk, observation):
            return
        record.at_once_ids = tuple(sorted((*record.at_once_ids, observation.id))[-AT_ONCE_IDS:])
        try:
            outputs = engine.fold_at_once(desk.student, observation, plan)
        except Exception as error:  # noqa: BLE001  one bad row must not stop a class; the caller tells it
            self.draft.decisions.append(LeftOut.of(observation, error))
        else:
            self.alerting.emit(desk, outputs)

    def catch_up(self, visit: Visit) -> None:
        """Advance a desk to the time it was due: fold what is ready, run its timers, and drop it if it has expired."""
        key, clock_ms, topics_before = visit.key, visit.due_ms, visit.topics_before
        desk, plan = self.draft.edit_desk(key), self.plans[key[1]]
        while desk.pending and ordering.settles_at(desk) <= clock_ms:
            if not self._fold_runs(key, desk, plan, clock_ms):
                self._fold_next(desk, plan)
            if desk.pending:
                self._pause_if_due(visit)
        student, horizon_ms = desk.student, clock_ms - REORDER_MS
        if ordering.timers_at(desk) <= clock_ms or student.plan is not plan:
            outputs = self._run_timers(student, horizon_ms, plan)
            if outputs:
                self.alerting.emit(desk, outputs)
        # A signal in its hold or cooldown also counts towards a card, but no episode change reports its end.
        if self.state.cards and not student.has_episode and topics_before.keys() - student.topics_seen_ms:
            self.alerting.review_cards()
        if desk.seen_ms + engine.FORGET_MS <= clock_ms:
            self.alerting.emit(desk, engine.end_day(student, horizon_ms, plan))
            self._expire_desk(key, desk)
        elif box := self._inbox_for(key, desk, plan):
            self.draft.open_inbox(key, desk, box)
        else:
            self.draft.schedule(key, desk)
        self._pause_if_due()

    def _fold_runs(self, key: Key, desk: Desk, plan: Plan, clock_ms: int) -> bool:
        """Fold the counts at the head of the buffer together, if they are quiet. Return whether there were any."""
        pending, student = desk.pending, desk.student
        are_several = (
            len(pending) > 1 and pending[0].metric_type in COUNTS and pending[1].metric_type in COUNTS
        )
        if not are_several or student.plan is not plan or not self._is_only_desk_in_use(key):
            return False
        counts = runs.take_quiet(desk, clock_ms, quiet_until_ms=engine.quiet_until_ms(student, plan))
        self.draft.decisions += runs.fold(student, counts)
        return bool(counts)

    def _inbox_for(self, key: Key, desk: Desk, plan: Plan) -> Inbox | None:
        """Return an inbox for a desk that has just done its work, or None if it is not quiet or has no room."""
        pending, student, clock_ms = desk.pending, desk.student, self.state.clock_ms
        if pending and (len(pending) > inbox.PENDING_MAX or ordering.in_order_at(pending[0]) <= clock_ms):
            return None
        first_other = next((one for one in pending if not runs.is_routine(one, student.session_ids)), None)
        if pending and first_other is pending[0]:  # the desk is due again within a second
            return None
        due_ms = min(
            engine.quiet_until_ms(student, plan) + REORDER_MS,
            ordering.in_order_at(first_other) if first_other else desk.seen_ms + engine.FORGET_MS,
        )
        if due_ms <= clock_ms:
            return None
        box = inbox.empty_inbox(desk, due_ms)
        return box if box.fits(self.state.desks[key]) and self._is_only_desk_in_use(key) else None

    def _is_only_desk_in_use(self, key: Key) -> bool:
        """Return whether activity at this desk has no effect on the student's other desks, as long as they get none."""
        for other_key in self._other_desks(key):
            if other_key in self.state.inboxes:
                return False
            other = self.draft.peek_desk(other_key)
            if other.pending or engine.is_absence_tracked(other.student):
                return False
        return True

    def _expire_desk(self, key: Key, desk: Desk) -> None:
        """Drop the desk at the end of a student's day, and add its practice to the class's anonymous norms."""
        self.draft.remove_desk(key)
        app_name = key[1]
        if desk.student.record.practice.skills:
            norms = self.state.norms = dict(self.state.norms)
            norms[app_name] = learned(norms.pop(app_name, NO_NORMS), desk.student.record.practice)
            while len(norms) > APPS_WITH_NORMS:
                del norms[next(iter(norms))]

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
            self.draft.decisions.append(LeftOut.of(observation, error))
        if outputs:
            self.alerting.emit(desk, outputs)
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
        for key in self._other_desks((observation.student_id, observation.app_name)):
            student = self.draft.read_desk(key).student
            if student.watermark_ms > observation.at_ms or not engine.is_absence_tracked(student):
                continue
            other = self.draft.edit_desk(self.state.desks[key].key)
            other.student.departed_ms = observation.at_ms
            self.alerting.emit(
                other, engine.end_absence(other.student, observation.at_ms, self.plans[key[1]])
            )
            self.draft.schedule(key, other)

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
                    student.departed_ms = interval.known_ms
                    outputs += engine.leave(student, student.due_ms, plan)
        return outputs + engine.run_timers(student, until_ms, plan, classify_absence)

    def _departure_intervals(self, student_id: str) -> list[Interval]:
        ends_ms = self.controls.lesson_ends_ms
        after_lesson = [Interval(ends_ms, NEVER)] if ends_ms else []
        return sorted(
            (*self.controls.elsewhere.get(student_id, ()), *after_lesson), key=attrgetter("since_ms")
        )

    def _classify_absence(self, absent_id: str, signal: Signal, policy: EpisodePolicy) -> lull.AbsenceContext:
        for key in list(self.state.inboxes):
            self.draft.read_desk(key)  # which marks it as touched if anything was waiting
        for student_id in self.draft.touched if self.classmates else self.state.apps_of:
            self._update_classmate(student_id)
        self.draft.touched = {absent_id}  # this student's desk is still being changed
        return lull.classify_absence(signal, self.classmates.values(), len(self.roster), policy)

    def _update_classmate(self, student_id: str) -> None:
        """Update the student's entry in `classmates`, using the app in which they were last active."""
        in_apps = [
            engine.to_classmate(self.draft.read_desk((student_id, app_name)).student, self.plans[app_name])
            for app_name in self.state.apps_of.get(student_id, ())
        ]
        if in_apps and is_in_class(student_id, self.roster):
            self.classmates[student_id] = max(in_apps)
        else:
            self.classmates.pop(student_id, None)
