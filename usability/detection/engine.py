"""One pupil in one app: detectors and episodes, folded together in event time.

Timers run before each observation up to its time, in the order in which they are due, so the result does not
depend on how often a worker looks.
"""

from collections.abc import Callable, Container
from copy import copy
from functools import lru_cache
from typing import Any, cast

import msgspec

from usability.detection import episodes, lull
from usability.detection.detector import ACTIVITY, COUNTS, OUTCOMES, Detector, Params
from usability.detection.episodes import ClosedBy, EpisodeChange, FamilyState, Subject
from usability.detection.kinds import ANSWER, COMPLETION, SignalFamily
from usability.detection.observations import Observation
from usability.detection.policy import EpisodePolicy, Profile
from usability.detection.practice import NO_PRACTICE, Norms, Practice
from usability.detection.registry import DETECTORS, AnyDetector
from usability.detection.signals import Signal, Strength
from usability.detection.skill_detector import AnySkillDetector, Standing
from usability.detection.strip import StripPoint, extended

NEVER = 1 << 62
FORGET_MS = 7_200_000  # silent for so long: the pupil's state is dropped
SESSIONS_KEPT = 3  # side by side: the page's, its server's, another tab's
TRAILING_MS = 1500  # counts so soon after a wrong answer or a completion are of the work that led to it

# Signals of these make no episode: recovery makes a positive card, app health speaks of the app, a rating
# joins what is open.
WITHOUT_EPISODES = frozenset({SignalFamily.RECOVERY, SignalFamily.APP_HEALTH, SignalFamily.RATING})
# What says that nothing is done in an app: over once the pupil does something in another.
ABSENCE = (SignalFamily.PAUSE, SignalFamily.AWAY)
ABSENCE_SLOTS = tuple(slot for slot, detector in enumerate(DETECTORS) if detector.family in ABSENCE)

Happening = EpisodeChange | Signal
SettingOf = Callable[[Signal, EpisodePolicy], lull.Setting]
"""Asks the class what it does while a pupil is absent."""


class StudentState(msgspec.Struct, array_like=True):
    """Everything known of one pupil in one app. `step` copies it before it changes it."""

    student_id: str
    app_name: str
    states: list[Any]  # one a detector, in the order of the registry
    families: dict[SignalFamily, FamilyState]
    session_ids: tuple[str, ...] = ()  # those that began last
    watermark_ms: int = 0  # (watermark_ms, watermark_id): the latest observation folded
    watermark_id: str = ""
    last_activity_ms: int = 0
    has_left: bool = False
    strip: tuple[StripPoint, ...] = ()
    last_episode_ms: int = 0  # when an episode was last open
    due_ms: int = NEVER  # event time of the next timer
    practice: Practice = NO_PRACTICE
    # When each detector's timer is due, and in the last place the families'; they hold for the plan below only.
    dues: list[int] = []
    plan: Any = None
    lull_ms: int = 0  # when the class was last seen to share this pupil's absence
    has_own_reason: bool = False  # to stop: the last activity was a completion or a wrong answer
    outcome_watermarks: dict[str, tuple[int, str]] = {}  # by metric type
    elsewhere_ms: int = 0  # when the pupil was last found at another app or in another session

    def copied(self) -> "StudentState":
        """A copy whose lists may be changed."""
        other = copy(self)
        other.states = list(self.states)
        other.families = dict(self.families)
        other.dues = list(self.dues)
        return other

    def kept(self) -> "StudentState":
        """What a snapshot needs of it: without the times of timers, which follow from the rest."""
        return msgspec.structs.replace(self, dues=[], plan=None)


class Listener(msgspec.Struct, frozen=True):
    """An enabled detector with its parameters; `slot` is the place of its state."""

    slot: int
    detector: AnyDetector
    params: Params
    has_timer: bool


class Audience(msgspec.Struct, frozen=True):
    """Who hears a metric type: in turn, on receipt, and with the practice of a skill."""

    in_turn: tuple[Listener, ...] = ()
    at_once: tuple[Listener, ...] = ()
    of_practice: tuple[Listener, ...] = ()
    is_activity: bool = False


NOBODY = Audience()


class Plan(msgspec.Struct, frozen=True):
    """A profile made ready: who listens to what, who has timers."""

    profile: Profile
    audiences: dict[str, Audience]
    enabled: tuple[Listener, ...]
    timers: tuple[Listener, ...]
    left_ms: int
    at_once: frozenset[str]  # the metric types that somebody takes on receipt

    def audience(self, metric_type: str) -> Audience:
        """Who hears this type; nobody where no detector knows it."""
        return self.audiences.get(metric_type, NOBODY)


@lru_cache(maxsize=512)
def plan(profile: Profile) -> Plan:
    """The plan of a profile: its enabled detectors by what they listen to."""
    enabled = tuple(
        Listener(slot, detector, params, _has_timer(detector))
        for slot, (detector, params) in enumerate(zip(DETECTORS, profile.detectors, strict=True))
        if params.enabled
    )
    types = {name for listener in enabled for name in listener.detector.listens} | ACTIVITY
    audiences = {str(name): _audience(name, enabled) for name in types}
    return Plan(
        profile=profile,
        audiences=audiences,
        enabled=enabled,
        timers=tuple(listener for listener in enabled if listener.has_timer),
        left_ms=profile.episodes.left_s * 1000,
        at_once=frozenset(name for name, audience in audiences.items() if audience.at_once),
    )


def _has_timer(detector: AnyDetector) -> bool:
    return type(detector).due_ms is not Detector.due_ms


def _audience(name: str, enabled: tuple[Listener, ...]) -> Audience:
    hears = [listener for listener in enabled if name in listener.detector.listens]
    return Audience(
        in_turn=tuple(
            each for each in hears if name not in each.detector.at_once and not each.detector.follows_practice
        ),
        at_once=tuple(each for each in hears if name in each.detector.at_once),
        of_practice=tuple(each for each in hears if each.detector.follows_practice),
        is_activity=name in ACTIVITY,
    )


def new_student(student_id: str, app_name: str) -> StudentState:
    """A pupil of whom nothing is known yet."""
    return StudentState(student_id, app_name, [detector.start() for detector in DETECTORS], {})


def is_new(student: StudentState, observation: Observation) -> bool:
    """Whether it comes after all that was folded; an outcome, after all of its type. A repeated one never does."""
    turn, kind = (observation.at_ms, observation.id), observation.metric_type
    if turn > (student.watermark_ms, student.watermark_id):
        return True
    return kind in OUTCOMES and turn > student.outcome_watermarks.get(kind, (0, ""))


def fold(student: StudentState, observation: Observation, ready: Plan, norms: Norms) -> list[Happening]:
    """Fold one observation that `is_new` into `student`, whose timers have been run up to it."""
    happenings: list[Happening] = []
    at_ms, kind = observation.at_ms, observation.metric_type
    audience = ready.audiences.get(kind, NOBODY)
    if student.plan is not ready:
        _plan_timers(student, ready)
    if student.has_left:
        happenings += _close_all(student, at_ms, ready)
        student.has_left = False
    if observation.session_id and observation.session_id not in student.session_ids:
        happenings += _begin_session(student, observation, ready)
    turn = at_ms, observation.id
    if turn > (student.watermark_ms, student.watermark_id):
        student.watermark_ms, student.watermark_id = turn
    if kind in OUTCOMES:
        student.outcome_watermarks = student.outcome_watermarks | {kind: turn}
    is_activity = audience.is_activity and (observation.value > 0 or kind == ANSWER)
    is_trailing = student.has_own_reason and kind in COUNTS and at_ms < student.last_activity_ms + TRAILING_MS
    if is_activity and at_ms >= student.last_activity_ms and not is_trailing:
        student.last_activity_ms = at_ms
        student.has_own_reason = not observation.correct if kind == ANSWER else kind == COMPLETION
    student.strip = extended(student.strip, observation)
    listeners = audience.in_turn
    if is_trailing or at_ms < student.elsewhere_ms:  # it would begin a silence that is known to be none
        listeners = tuple(each for each in listeners if each.slot not in ABSENCE_SLOTS)
    signals = _told(student, listeners, observation)
    if kind == ANSWER and observation.skill:
        signals += _told_practice(student, audience.of_practice, observation, norms)
    if signals:
        happenings += _heard(student, signals, ready)
    student.due_ms = _next_due(student, ready)
    return happenings


def fold_at_once(student: StudentState, observation: Observation, ready: Plan) -> list[Happening]:
    """Fold an observation into the detectors that take its type on receipt, whatever else is still on its way."""
    if student.plan is not ready:
        _plan_timers(student, ready)
    signals = _told(student, ready.audience(observation.metric_type).at_once, observation)
    happenings = _heard(student, signals, ready) if signals else []
    student.has_left = False
    student.due_ms = _next_due(student, ready)
    return happenings


def is_waited_for(student: StudentState) -> bool:
    """Whether the app still looks for what the pupil does next."""
    return any(student.states[slot] != DETECTORS[slot].start() for slot in ABSENCE_SLOTS)


def as_classmate(student: StudentState, ready: Plan) -> lull.Classmate:
    """What a lull is judged by: work is unfinished where silence leads to a signal, or has led to leaving."""
    is_unfinished = student.has_left or any(
        each.detector.due_ms(student.states[each.slot], each.params) is not None
        for each in ready.timers
        if each.slot in ABSENCE_SLOTS
    )
    return lull.Classmate(student.last_activity_ms, is_unfinished, student.has_own_reason)


def end_absence(student: StudentState, at_ms: int, ready: Plan) -> list[Happening]:
    """The pupil is at another app or in another session: until something is done here, silence says nothing."""
    if student.plan is not ready:
        _plan_timers(student, ready)
    student.elsewhere_ms = at_ms
    for slot in ABSENCE_SLOTS:
        student.states[slot] = DETECTORS[slot].start()
    over = [
        msgspec.structs.replace(signal, raised=False, at_ms=at_ms, since_ms=at_ms)
        for signal in raised_signals(student)
        if signal.family in ABSENCE
    ]
    happenings = _heard(student, over, ready) if over else []
    _plan_timers(student, ready)
    return happenings


def run_timers(student: StudentState, until_ms: int, ready: Plan, setting_of: SettingOf) -> list[Happening]:
    """Let time pass for `student` up to `until_ms`, each timer at the moment it is due."""
    if student.plan is not ready:
        _plan_timers(student, ready)
    happenings: list[Happening] = []
    while student.due_ms <= until_ms:
        happenings += _run_due(student, student.due_ms, ready, setting_of)
        student.due_ms = _next_due(student, ready)
    return happenings


def raised_signals(student: StudentState) -> list[Signal]:
    """All that is raised now, shown or not yet."""
    return [signal for family in student.families.values() for signal in family.active]


def _plan_timers(student: StudentState, ready: Plan) -> None:
    """Find when everything is due under a plan that is new to this pupil."""
    student.plan = ready
    student.dues = [NEVER] * (len(DETECTORS) + 1)
    for listener in ready.timers:
        _plan_timer(student, listener)
    _plan_families(student, ready)
    student.due_ms = _next_due(student, ready)


def _next_due(student: StudentState, ready: Plan) -> int:
    due, left_ms = min(student.dues), _left_at(student, ready)
    return due if due < left_ms else left_ms


def _plan_timer(student: StudentState, listener: Listener) -> None:
    due = listener.detector.due_ms(student.states[listener.slot], listener.params)
    student.dues[listener.slot] = NEVER if due is None else due


def _plan_families(student: StudentState, ready: Plan) -> None:
    policy = ready.profile.episodes
    dues = [episodes.due_ms(state, policy, family) for family, state in student.families.items()]
    student.dues[-1] = min((due for due in dues if due is not None), default=NEVER)


def _run_due(student: StudentState, now_ms: int, ready: Plan, setting_of: SettingOf) -> list[Happening]:
    signals: list[Signal] = []
    for listener in ready.timers:
        slot = listener.slot
        if student.dues[slot] <= now_ms:
            student.states[slot], found = listener.detector.on_time(
                student.states[slot], now_ms, listener.params
            )
            _plan_timer(student, listener)
            signals += found
    happenings: list[Happening] = []
    policy = ready.profile.episodes
    for place, signal in enumerate(signals):
        setting = setting_of(signal, policy) if _is_absence(signal) else "lesson"
        if setting == "lull":
            student.lull_ms = now_ms
            happenings += _close(student, ABSENCE, now_ms, "lull", ready)
        elif setting == "group" or (setting == "no_lesson" and signal.family == SignalFamily.AWAY):
            signals[place] = msgspec.structs.replace(signal, strength=Strength.WEAK)
    if signals:
        happenings += _heard(student, signals, ready)
    if student.dues[-1] <= now_ms:
        for family, state in list(student.families.items()):
            due = episodes.due_ms(state, policy, family)
            if due is not None and due <= now_ms:
                after, changes = episodes.on_time(state, now_ms, policy, _subject(student, family, ready))
                happenings += _changed(student, family, after, changes)
        _plan_families(student, ready)
    if _left_at(student, ready) <= now_ms:
        happenings += leave(student, now_ms, ready)
    return happenings


def _told(student: StudentState, listeners: tuple[Listener, ...], observation: Observation) -> list[Signal]:
    """Hand an observation to detectors; the signals they give."""
    signals: list[Signal] = []
    states, dues = student.states, student.dues
    for listener in listeners:
        slot, detector, params = listener.slot, listener.detector, listener.params
        before = states[slot]
        after, found = detector.advance(before, observation, params)
        if after is not before:
            states[slot] = after
            if listener.has_timer:
                due = detector.due_ms(after, params)
                dues[slot] = NEVER if due is None else due
        if found:
            signals += found
    return signals


def _told_practice(
    student: StudentState, listeners: tuple[Listener, ...], observation: Observation, norms: Norms
) -> list[Signal]:
    """Count an answer at a skill, and hand it to the detectors of practice."""
    signals: list[Signal] = []
    student.practice = student.practice.after(
        observation.skill, correct=bool(observation.correct), norms=norms
    )
    standing = Standing(observation.skill, student.practice, norms)
    for listener in listeners:
        detector = cast("AnySkillDetector", listener.detector)
        student.states[listener.slot], found = detector.advance_practice(
            student.states[listener.slot], observation, listener.params, standing
        )
        _plan_timer(student, listener)
        signals += found
    return signals


def _heard(student: StudentState, signals: list[Signal], ready: Plan) -> list[Happening]:
    """Hand the signals of one moment to their families, each family's together."""
    # What was overtaken, and its timers, take no episode's time back behind what is folded.
    signals = [
        msgspec.structs.replace(signal, at_ms=max(signal.at_ms, student.watermark_ms)) for signal in signals
    ]
    happenings: list[Happening] = [
        signal
        for signal in signals
        if signal.family in WITHOUT_EPISODES - {SignalFamily.RATING} and signal.raised
    ]
    policy = ready.profile.episodes
    if student.lull_ms:
        signals = _since_lull(signals, student.lull_ms)
    for family, heard in _by_family(student, signals).items():
        state = student.families.get(family, FamilyState())
        after, changes = episodes.hear(state, heard, policy, _subject(student, family, ready))
        happenings += _changed(student, family, after, changes)
    _plan_families(student, ready)
    return happenings


def _is_absence(signal: Signal) -> bool:
    return signal.raised and signal.family in ABSENCE


def _since_lull(signals: list[Signal], lull_ms: int) -> list[Signal]:
    """Without what tells of the lull, such as the long pause that ends with it; an absence that outlasts it counts from it."""
    return [
        msgspec.structs.replace(signal, since_ms=max(signal.since_ms, lull_ms))
        if _is_absence(signal)
        else signal
        for signal in signals
        if not _is_absence(signal) or signal.at_ms >= lull_ms + lull.AFTER_MS
    ]


def _by_family(student: StudentState, signals: list[Signal]) -> dict[SignalFamily, list[Signal]]:
    """The signals by the family that hears them; a rating is heard by whatever is open."""
    heard: dict[SignalFamily, list[Signal]] = {}
    for signal in signals:
        if signal.family == SignalFamily.RATING:
            for family, state in student.families.items():
                if state.episode is not None and state.active:
                    heard.setdefault(family, []).append(msgspec.structs.replace(signal, family=family))
        elif signal.family not in WITHOUT_EPISODES:
            heard.setdefault(signal.family, []).append(signal)
    return heard


def _changed(
    student: StudentState, family: SignalFamily, after: FamilyState, changes: episodes.Changes
) -> list[Happening]:
    student.families[family] = after
    if family != SignalFamily.REFERENCE:  # a comparison is nothing to recover from
        for change in changes:
            student.last_episode_ms = max(student.last_episode_ms, change.episode.changed_ms)
    return list(changes)


def _subject(student: StudentState, family: SignalFamily, ready: Plan) -> Subject:
    return Subject(student.student_id, student.app_name, family, student.strip, ready.profile.version)


def _left_at(student: StudentState, ready: Plan) -> int:
    if student.has_left or not student.watermark_ms:
        return NEVER
    return student.watermark_ms + ready.left_ms


def leave(student: StudentState, at_ms: int, ready: Plan) -> list[Happening]:
    """The pupil has left, as a long silence or the end of a lesson says: whatever is open is closed."""
    happenings = _close_all(student, at_ms, ready)
    student.has_left = True
    return happenings


def _begin_session(student: StudentState, observation: Observation, ready: Plan) -> list[Happening]:
    """The silence before a new session was no pause. What the pupil struggles with is still there."""
    student.session_ids = (*student.session_ids, observation.session_id)[-SESSIONS_KEPT:]
    if observation.at_ms < student.watermark_ms:
        return []
    return end_absence(student, observation.at_ms, ready)


def _close_all(student: StudentState, at_ms: int, ready: Plan) -> list[Happening]:
    """End what is open and let every detector begin a new session. A request for help stays."""
    for slot, detector in enumerate(DETECTORS):
        if not detector.at_once:
            student.states[slot] = detector.new_session(student.states[slot])
    happenings = _close(student, student.families.keys() - {SignalFamily.HELP}, at_ms, "left", ready)
    _plan_timers(student, ready)
    return happenings


def _close(
    student: StudentState, families: Container[SignalFamily], at_ms: int, closed_by: ClosedBy, ready: Plan
) -> list[Happening]:
    happenings: list[Happening] = []
    for family, state in list(student.families.items()):
        if family in families:
            after, changes = episodes.close(state, at_ms, closed_by, _subject(student, family, ready))
            happenings += _changed(student, family, after, changes)
    return happenings
