"""The fold for one student in one app: it runs the detectors and feeds their signals into episodes.

Everything here is in event time. Before each observation, the timers due up to its time run in order, so the
result does not depend on how often a worker polls.
"""

from collections.abc import Callable, Container, Sequence
from functools import lru_cache
from typing import cast

import msgspec

from usability.detection import class_stuck, episodes, lull, strip
from usability.detection.detector import (
    ACTIVITY,
    COUNTS,
    NEVER,
    NOT_COUNTED,
    OUTCOMES,
    ROUTINE,
    Detector,
    Params,
)
from usability.detection.detectors.hesitation import REPORTED, Hesitation, without_pauses, without_text
from usability.detection.episodes import ClosedBy, EpisodeChange, FamilyState, Subject
from usability.detection.kinds import ANSWER, BLUR, COMPLETION, SignalFamily
from usability.detection.observations import Observation
from usability.detection.policy import EpisodePolicy, Profile
from usability.detection.practice import Norms
from usability.detection.registry import DETECTORS, AnyDetector
from usability.detection.signals import Signal, Strength
from usability.detection.skill_detector import AnySkillDetector, Standing
from usability.detection.strip import StripPoint
from usability.detection.student import COUNT_DETECTORS, FAMILIES, StudentState

FORGET_MS = 7_200_000  # a student's state is dropped after this long without metrics
SESSIONS_KEPT = 3  # sessions can run concurrently: the page's, its server's, another tab's
MARKS_BUFFERED = 8  # strip marks buffered in the notes before they are flushed to the record
# A class with its own settings has one plan per app. If the cache were smaller than the number in use, every
# step would rebuild its plans.
PLANS_KEPT = 4096
# Counts this soon after an answer or a completion belong to the work before it, and are not new activity.
TRAILING_MS = 1500
SUBMISSIONS = frozenset({ANSWER, COMPLETION})

# These families open no episodes. Recovery makes a positive card, app health is about the app, and a rating
# joins the episodes that are already open.
WITHOUT_EPISODES = frozenset({SignalFamily.RECOVERY, SignalFamily.APP_HEALTH, SignalFamily.RATING})
# The families that report inactivity in an app. They end when the student is active in another app.
ABSENCE = (SignalFamily.PAUSE, SignalFamily.AWAY)
ABSENCE_DETECTORS = {detector.name: detector for detector in DETECTORS if detector.family in ABSENCE}

Output = EpisodeChange | Signal
type ClassifyAbsence = Callable[[Signal, EpisodePolicy], lull.AbsenceContext]
"""A callback that classifies a student's absence by what the rest of the class is doing."""


class Listener(msgspec.Struct, frozen=True):
    """An enabled detector with its parameters."""

    name: str
    detector: AnyDetector
    params: Params
    has_timer: bool


class Audience(msgspec.Struct, frozen=True):
    """The detectors subscribed to one metric type, grouped by when they are called.

    `in_turn` are called after reordering, `at_once` on receipt, and `of_practice` for an answer that has a
    skill.
    """

    in_turn: tuple[Listener, ...] = ()
    at_once: tuple[Listener, ...] = ()
    of_practice: tuple[Listener, ...] = ()
    is_activity: bool = False


NO_AUDIENCE = Audience()


class Plan(msgspec.Struct, frozen=True):
    """A profile compiled for the fold: the subscribers of each metric type, and the detectors with timers."""

    profile: Profile
    audiences: dict[str, Audience]
    enabled: tuple[Listener, ...]
    turned_off: dict[str, object]  # the initial state of each disabled detector, by name
    timers: tuple[Listener, ...]
    of_counts: tuple[Listener, ...]  # the subscribers of any of `COUNTS`
    of_routine: tuple[Listener, ...]  # those that a `ROUTINE` observation can make emit or start a timer
    left_ms: int
    at_once: frozenset[str]  # the metric types that some detector handles on receipt

    def audience(self, metric_type: str) -> Audience:
        """Return the subscribers of `metric_type`, which are empty for an unknown type."""
        return self.audiences.get(metric_type, NO_AUDIENCE)


@lru_cache(maxsize=PLANS_KEPT)
def compile_plan(profile: Profile) -> Plan:
    """Compile `profile` into a plan."""
    enabled = tuple(
        Listener(detector.name, detector, params, _has_timer(detector))
        for detector, params in zip(DETECTORS, profile.detectors, strict=True)
        if params.enabled
    )
    types = {name for listener in enabled for name in listener.detector.listens} | ACTIVITY
    audiences = {str(name): _audience(name, enabled) for name in types}
    return Plan(
        profile=profile,
        audiences=audiences,
        enabled=enabled,
        turned_off={
            detector.name: detector.start()
            for detector, params in zip(DETECTORS, profile.detectors, strict=True)
            if not params.enabled
        },
        timers=tuple(listener for listener in enabled if listener.has_timer),
        of_counts=tuple(listener for listener in enabled if listener.name in COUNT_DETECTORS),
        of_routine=tuple(
            listener
            for listener in enabled
            if (listener.detector.listens & ROUTINE) - listener.detector.quiet_on
        ),
        left_ms=profile.episodes.left_s * 1000,
        at_once=frozenset(name for name, audience in audiences.items() if audience.at_once),
    )


def _has_timer(detector: AnyDetector) -> bool:
    return type(detector).due_ms is not Detector.due_ms


def _audience(name: str, enabled: tuple[Listener, ...]) -> Audience:
    subscribers = [listener for listener in enabled if name in listener.detector.listens]
    return Audience(
        in_turn=tuple(
            listener
            for listener in subscribers
            if name not in listener.detector.at_once and not listener.detector.follows_practice
        ),
        at_once=tuple(listener for listener in subscribers if name in listener.detector.at_once),
        of_practice=tuple(listener for listener in subscribers if listener.detector.follows_practice),
        is_activity=name in ACTIVITY,
    )


def is_new(student: StudentState, observation: Observation) -> bool:
    """Return whether `observation` is past the watermark, which a duplicate never is.

    An outcome only has to be past the watermark of its own type.
    """
    order, kind = (observation.at_ms, observation.id), observation.metric_type
    if order > (student.watermark_ms, student.watermark_id):
        return True
    return kind in OUTCOMES and order > student.notes.outcome_watermarks.get(kind, (0, ""))


def fold(student: StudentState, observation: Observation, plan: Plan, norms: Norms) -> list[Output]:
    """Fold one observation into `student`.

    The observation must pass `is_new`, and the timers must have been run up to its time with the plan
    `plan`.
    """
    at_ms, kind = observation.at_ms, observation.metric_type
    audience = plan.audiences.get(kind, NO_AUDIENCE)
    outputs: list[Output] = []
    student.has_left = False
    if observation.session_id and observation.session_id not in student.session_ids:
        outputs += _begin_session(student, observation, plan)
    order = at_ms, observation.id
    if order > (student.watermark_ms, student.watermark_id):
        student.watermark_ms, student.watermark_id = order
    if kind in OUTCOMES:
        student.notes.outcome_watermarks[kind] = order
    is_activity = audience.is_activity and (observation.value > 0 or kind in NOT_COUNTED)
    is_trailing = at_ms < student.trailing_until_ms and kind in COUNTS
    # A late submission is still the last activity if only its own trailing counts have overtaken it.
    is_overtaken = (
        kind in SUBMISSIONS
        and student.last_event_ms <= at_ms < student.last_activity_ms < at_ms + TRAILING_MS
    )
    if kind not in COUNTS and (is_activity or kind == BLUR):
        student.last_event_ms = max(student.last_event_ms, at_ms)
    if is_activity and (at_ms >= student.last_activity_ms or is_overtaken) and not is_trailing:
        student.last_activity_ms = max(student.last_activity_ms, at_ms)
        student.trailing_until_ms = at_ms + TRAILING_MS if kind in SUBMISSIONS else 0
        student.has_own_reason = not observation.correct if kind == ANSWER else kind == COMPLETION
    _add_to_strip(student, observation)
    listeners = audience.in_turn
    # A trailing count, or activity from before the student moved elsewhere, must not start an absence timer:
    # the silence after it is already explained.
    if (
        is_trailing
        or at_ms < student.elsewhere_ms
        or (kind in REPORTED and _is_pause_explained(student, observation, plan))
    ):
        listeners = tuple(listener for listener in listeners if listener.name not in ABSENCE_DETECTORS)
        if kind in SUBMISSIONS:  # it still ends the writing of a text
            student.set_state(Hesitation.name, without_text(student.state_of(Hesitation.name)))
    signals = (_run_overtaken if is_overtaken else _run_detectors)(student, listeners, observation)
    if kind == ANSWER and observation.skill:
        signals += _run_skill_detectors(student, audience.of_practice, observation, norms)
    if signals:
        outputs += _apply_signals(student, signals, plan)
    student.due_ms = _next_due(student, plan)
    return outputs


def quiet_until_ms(student: StudentState, plan: Plan) -> int:
    """Return the event time before which no timer falls due, and routine observations cause no output.

    See `runs.is_routine`. The student's timers must have been computed with `plan`.
    """
    from_ms = student.watermark_ms
    until_ms = min(student.due_ms, from_ms + plan.left_ms)
    for listener in plan.of_routine:
        promised_ms = listener.detector.quiet_until_ms(
            student.state_of(listener.name), from_ms, listener.params
        )
        if promised_ms < until_ms:
            until_ms = promised_ms
    return until_ms


def starts_run(student: StudentState, count: Observation) -> bool:
    """Return whether a routine count is ordinary activity. If so, all routine counts that follow it are too."""
    return count.at_ms >= student.trailing_until_ms and count.at_ms >= student.elsewhere_ms


def fold_run(student: StudentState, run: Sequence[Observation], plan: Plan) -> None:
    """Do what `fold` would do for each of a run of routine counts with the same item and skill.

    The first must pass `starts_run`, and all must be before `quiet_until_ms`. If a detector raises an exception,
    the student is left unchanged.
    """
    states, last = student.states, run[-1]
    advanced = [
        listener.detector.advance_run(getattr(states, listener.name), run, listener.params)
        for listener in plan.of_counts
    ]
    for listener, after in zip(plan.of_counts, advanced, strict=True):
        if after is not getattr(states, listener.name):
            setattr(states, listener.name, after)
            _schedule_timer(student, listener, after)
    _add_to_typing(student, run)
    student.watermark_ms, student.watermark_id = last.at_ms, last.id
    student.last_activity_ms, student.trailing_until_ms = last.at_ms, 0
    student.has_left = student.has_own_reason = False
    student.due_ms = _next_due(student, plan)


def fold_at_once(student: StudentState, observation: Observation, plan: Plan) -> list[Output]:
    """Fold an observation into the detectors that handle its type on receipt, without reordering."""
    outputs = [] if student.plan is plan else _switch_plan(student, observation.at_ms, plan)
    if signals := _run_detectors(student, plan.audience(observation.metric_type).at_once, observation):
        outputs += _apply_signals(student, signals, plan)
    student.due_ms = _next_due(student, plan)
    return outputs


def is_absence_tracked(student: StudentState) -> bool:
    """Return whether any absence detector is tracking the student in this app."""
    return any(
        (state := student.state_of(name)) != detector.new_session(state)
        for name, detector in ABSENCE_DETECTORS.items()
    )


def to_classmate(student: StudentState, plan: Plan) -> lull.Classmate:
    """Summarise the student for lull detection.

    Work counts as unfinished if an absence timer is running, or if the student has been marked as having
    left.
    """
    is_unfinished = student.has_left or any(
        listener.detector.due_ms(student.state_of(listener.name), listener.params) is not None
        for listener in plan.timers
        if listener.name in ABSENCE_DETECTORS
    )
    return lull.Classmate(student.last_activity_ms, is_unfinished, student.has_own_reason)


def end_absence(student: StudentState, at_ms: int, plan: Plan) -> list[Output]:
    """Reset the absence detectors and clear their signals, as the student is in another app or session.

    Silence in this app then means nothing until the student is active here again.
    """
    outputs = [] if student.plan is plan else _switch_plan(student, at_ms, plan)
    student.elsewhere_ms = at_ms
    for name, detector in ABSENCE_DETECTORS.items():
        student.set_state(name, detector.new_session(student.state_of(name)))
    obsolete = [signal for signal in raised_signals(student) if signal.family in ABSENCE]
    return outputs + _clear_signals(student, obsolete, at_ms, plan)


def run_timers(
    student: StudentState, until_ms: int, plan: Plan, classify_absence: ClassifyAbsence
) -> list[Output]:
    """Advance `student` to `until_ms`, running each timer at the time it is due."""
    outputs = [] if student.plan is plan else _switch_plan(student, until_ms, plan)
    while student.due_ms <= until_ms:
        outputs += _run_due(student, student.due_ms, plan, classify_absence)
        student.due_ms = _next_due(student, plan)
    return outputs


def raised_signals(student: StudentState) -> list[Signal]:
    """Return all raised signals, including those that have not opened an episode yet."""
    return [signal for family in student.record.families.values() for signal in family.active]


def _add_to_strip(student: StudentState, observation: Observation) -> None:
    """Add `observation` to the evidence strip. A typing bin collects keystrokes until the next mark."""
    if observation.metric_type in COUNTS:
        _add_to_typing(student, (observation,))
    elif mark := strip.mark_of(observation):
        before, student.typing = student.typing, None
        _buffer_marks(student, observation, before, mark)


def _add_to_typing(student: StudentState, counts: Sequence[Observation]) -> None:
    full_bins, student.typing = strip.typed(student.typing, counts)
    for full_bin in full_bins:
        _buffer_marks(student, counts[-1], full_bin)


def _buffer_marks(student: StudentState, observation: Observation, *marks: StripPoint | None) -> None:
    """Buffer `marks` in the notes, and flush them on an answer, which has to unpack the record anyway."""
    notes = student.notes
    notes.marks = strip.extended(notes.marks, *marks)
    if observation.metric_type == ANSWER or len(notes.marks) >= MARKS_BUFFERED:
        record = student.record
        record.strip, notes.marks = strip.extended(record.strip + notes.marks), ()


def _switch_plan(student: StudentState, at_ms: int, plan: Plan) -> list[Output]:
    """Switch the student to a new plan.

    Detectors that it disables are reset and their signals cleared, since nothing else would ever clear them.
    """
    student.plan = plan
    for name, start in plan.turned_off.items():
        student.set_state(name, start)
    obsolete = [
        signal for signal in raised_signals(student) if signal.detector.partition(".")[0] in plan.turned_off
    ]
    return _clear_signals(student, obsolete, at_ms, plan)


def _clear_signals(student: StudentState, obsolete: list[Signal], at_ms: int, plan: Plan) -> list[Output]:
    """Clear the signals in `obsolete`, whose detectors have been reset, and recompute the timers."""
    cleared = [
        msgspec.structs.replace(signal, raised=False, at_ms=at_ms, since_ms=at_ms) for signal in obsolete
    ]
    outputs = _apply_signals(student, cleared, plan) if cleared else []
    _schedule_timers(student, plan)
    return outputs


def _schedule_timers(student: StudentState, plan: Plan) -> None:
    """Recompute all of the student's timers."""
    student.dues = {}
    for listener in plan.timers:
        _schedule_timer(student, listener, student.state_of(listener.name))
    _schedule_families(student, plan)
    student.due_ms = _next_due(student, plan)


def _next_due(student: StudentState, plan: Plan) -> int:
    due, left_ms = min(student.dues.values()), _left_at(student, plan)
    return due if due < left_ms else left_ms


def _schedule_timer(student: StudentState, listener: Listener, state: object) -> None:
    due = listener.detector.due_ms(state, listener.params)
    if due is None:
        student.dues.pop(listener.name, None)
    else:
        student.dues[listener.name] = due


def _schedule_families(student: StudentState, plan: Plan) -> None:
    policy = plan.profile.episodes
    dues = [episodes.due_ms(state, policy, family) for family, state in student.record.families.items()]
    student.dues[FAMILIES] = min((due for due in dues if due is not None), default=NEVER)


def _run_due(
    student: StudentState, now_ms: int, plan: Plan, classify_absence: ClassifyAbsence
) -> list[Output]:
    signals: list[Signal] = []
    for listener in plan.timers:
        name = listener.name
        if student.dues.get(name, NEVER) <= now_ms:
            after, emitted = listener.detector.on_time(student.state_of(name), now_ms, listener.params)
            student.set_state(name, after)
            _schedule_timer(student, listener, after)
            signals += emitted
    outputs: list[Output] = []
    policy = plan.profile.episodes
    for index, signal in enumerate(signals):
        context = classify_absence(signal, policy) if _is_absence(signal) else "lesson"
        if context == "lull":
            student.lull_ms = now_ms
            outputs += _close(student, ABSENCE, now_ms, "lull", plan)
        elif context == "group" or (context == "no_lesson" and signal.family == SignalFamily.AWAY):
            signals[index] = msgspec.structs.replace(signal, strength=Strength.WEAK)
    if signals:
        outputs += _apply_signals(student, signals, plan)
    if student.dues[FAMILIES] <= now_ms:
        for family, state in list(student.record.families.items()):
            due = episodes.due_ms(state, policy, family)
            if due is not None and due <= now_ms:
                after, changes = episodes.on_time(state, now_ms, policy, _subject(student, family, plan))
                outputs += _store_family(student, family, after, changes)
        _schedule_families(student, plan)
    if _left_at(student, plan) <= now_ms:
        outputs += leave(student, now_ms, plan)
    return outputs


def _run_detectors(
    student: StudentState, listeners: tuple[Listener, ...], observation: Observation
) -> list[Signal]:
    """Pass an observation to `listeners` and return their signals.

    This is the hottest loop of the fold, so it inlines `state_of`, `set_state` and `_schedule_timer`.
    """
    signals: list[Signal] = []
    dues = student.dues
    for listener in listeners:
        name, detector, params = listener.name, listener.detector, listener.params
        states = student.states if name in COUNT_DETECTORS else student.states_holding(name)
        before = getattr(states, name)
        after, emitted = detector.advance(before, observation, params)
        if after is not before:
            setattr(states, name, after)
            if listener.has_timer and (due := detector.due_ms(after, params)) is not None:
                dues[name] = due
            elif name in dues:
                del dues[name]
        if emitted:
            signals += emitted
    return signals


def _run_overtaken(
    student: StudentState, listeners: tuple[Listener, ...], submission: Observation
) -> list[Signal]:
    """Pass a submission to `listeners`. The absence detectors get it as of the counts that overtook it."""
    moved = msgspec.structs.replace(submission, at_ms=student.last_activity_ms)
    signals: list[Signal] = []
    for listener in listeners:
        is_absence = listener.detector.family in ABSENCE
        signals += _run_detectors(student, (listener,), moved if is_absence else submission)
    return signals


def _run_skill_detectors(
    student: StudentState, listeners: tuple[Listener, ...], observation: Observation, norms: Norms
) -> list[Signal]:
    """Add an answer to the student's practice, then pass it to the skill detectors and return their signals."""
    signals: list[Signal] = []
    record = student.record
    record.practice = record.practice.after(observation.skill, correct=bool(observation.correct), norms=norms)
    standing = Standing(observation.skill, record.practice, norms)
    for listener in listeners:
        detector = cast("AnySkillDetector", listener.detector)
        before = student.state_of(listener.name)
        after, emitted = detector.advance_practice(before, observation, listener.params, standing)
        student.set_state(listener.name, after)
        _schedule_timer(student, listener, after)
        signals += emitted
    return signals


def _apply_signals(student: StudentState, signals: list[Signal], plan: Plan) -> list[Output]:
    """Apply the signals of one moment to the episodes, one family at a time."""
    # Signals from a late outcome, or from its timers, must not move an episode's time back before the
    # watermark.
    signals = [
        msgspec.structs.replace(signal, at_ms=max(signal.at_ms, student.watermark_ms)) for signal in signals
    ]
    outputs: list[Output] = [
        signal
        for signal in signals
        if signal.family in WITHOUT_EPISODES - {SignalFamily.RATING} and signal.raised
    ]
    policy = plan.profile.episodes
    if student.lull_ms:
        signals = _since_lull(student, signals)
    for family, by_family in _by_family(student, signals).items():
        state = student.record.families.get(family, FamilyState())
        after, changes = episodes.on_signals(state, by_family, policy, _subject(student, family, plan))
        outputs += _store_family(student, family, after, changes)
    _schedule_families(student, plan)
    return outputs


def _is_absence(signal: Signal) -> bool:
    return signal.raised and signal.family in ABSENCE


def _since_lull(student: StudentState, signals: list[Signal]) -> list[Signal]:
    """Drop the absence signals that the lull explains, and forget the long pause that ends with it.

    An absence that outlasts the lull is kept, with its onset moved up to the lull.
    """
    kept = []
    for signal in signals:
        if not _is_absence(signal):
            kept.append(signal)
        elif signal.at_ms >= student.lull_ms + lull.AFTER_MS:
            kept.append(msgspec.structs.replace(signal, since_ms=max(signal.since_ms, student.lull_ms)))
        elif signal.detector == Hesitation.name:
            student.set_state(Hesitation.name, without_pauses(student.state_of(Hesitation.name)))
            student.dues.pop(Hesitation.name, None)
    return kept


def _is_pause_explained(student: StudentState, report: Observation, plan: Plan) -> bool:
    """Return whether a reported pause has a cause that the app cannot know.

    Either the student went to another app or lesson, or counted as gone during a lull. Nothing checks for a
    lull once the student has left, so `_since_lull` cannot tell when such a lull ended.
    """
    paused_ms = report.value * 1000
    began_ms = report.at_ms - paused_ms
    return began_ms < student.departed_ms or (paused_ms >= plan.left_ms and began_ms < student.lull_ms)


def _by_family(student: StudentState, signals: list[Signal]) -> dict[SignalFamily, list[Signal]]:
    """Group `signals` by family. A rating goes to every family that has an open episode."""
    by_family: dict[SignalFamily, list[Signal]] = {}
    for signal in signals:
        if signal.family == SignalFamily.RATING:
            for family, state in student.record.families.items():
                if state.episode is not None:
                    by_family.setdefault(family, []).append(msgspec.structs.replace(signal, family=family))
        elif signal.family not in WITHOUT_EPISODES:
            by_family.setdefault(signal.family, []).append(signal)
    return by_family


def _store_family(
    student: StudentState, family: SignalFamily, after: FamilyState, changes: episodes.Changes
) -> list[Output]:
    record = student.record
    record.families[family] = after
    student.has_episode = any(state.episode for state in record.families.values())
    student.topics_seen_ms = class_stuck.topics_seen(raised_signals(student))
    if family != SignalFamily.REFERENCE:  # a reference episode must not lead to a recovery card
        for change in changes:
            record.last_episode_ms = max(record.last_episode_ms, change.episode.changed_ms)
    return list(changes)


def _subject(student: StudentState, family: SignalFamily, plan: Plan) -> Subject:
    marks = strip.decoded_marks(strip.extended(student.record.strip + student.notes.marks, student.typing))
    return Subject(student.student_id, student.app_name, family, marks, plan.profile.version)


def _left_at(student: StudentState, plan: Plan) -> int:
    if student.has_left or not student.watermark_ms:
        return NEVER
    return student.watermark_ms + plan.left_ms


def leave(student: StudentState, at_ms: int, plan: Plan) -> list[Output]:
    """Mark the student as having left, after a long silence or at the end of a lesson.

    Open episodes close and the detectors start a new session. A help request stays open.
    """
    for detector in DETECTORS:
        if not detector.at_once:
            student.set_state(detector.name, detector.new_session(student.state_of(detector.name)))
    outputs = _close(student, student.record.families.keys() - {SignalFamily.HELP}, at_ms, "left", plan)
    _schedule_timers(student, plan)
    student.has_left = True
    return outputs


def end_day(student: StudentState, at_ms: int, plan: Plan) -> list[Output]:
    """Close all episodes before the state is dropped. A profile's timeouts may be longer than `FORGET_MS`."""
    return _close(student, student.record.families.keys(), at_ms, "left", plan)


def _begin_session(student: StudentState, observation: Observation, plan: Plan) -> list[Output]:
    """Record a new session. The silence before it does not count as a pause, but other signals remain."""
    student.session_ids = (*student.session_ids, observation.session_id)[-SESSIONS_KEPT:]
    if observation.at_ms < student.watermark_ms:
        return []
    return end_absence(student, observation.at_ms, plan)


def _close(
    student: StudentState, families: Container[SignalFamily], at_ms: int, closed_by: ClosedBy, plan: Plan
) -> list[Output]:
    outputs: list[Output] = []
    for family, state in list(student.record.families.items()):
        if family in families:
            after, changes = episodes.close(state, at_ms, closed_by, _subject(student, family, plan))
            outputs += _store_family(student, family, after, changes)
    return outputs
