"""Helpers that script a student's lesson second by second and run detection on it."""

from collections.abc import Iterable
from typing import Any

import msgspec

from usability.detection import classroom
from usability.detection.classroom import ClassroomState, Decision
from usability.detection.detector import Detector
from usability.detection.kinds import SignalFamily
from usability.detection.observations import Observation, from_metric
from usability.detection.policy import DEFAULT, Profile
from usability.detection.practice import NO_NORMS, NO_PRACTICE
from usability.detection.signals import Signal
from usability.detection.skill_detector import SkillDetector, Standing
from usability.detection.state import Draft

START_MS = 1_760_000_000_000


class Pupil:
    """A builder of one student's observations. Times are in seconds since the start of the lesson."""

    def __init__(self, student_id: str = "pupil-1", app_name: str = "maths", session_id: str = "") -> None:
        self.student_id = student_id
        self.app_name = app_name
        self.session_id = session_id
        self.observations: list[Observation] = []

    def does(
        self, at_s: float, metric_type: str, value: float = 1.0, *, delay_s: float = 0.0, **metadata: Any
    ) -> Pupil:
        at_ms = START_MS + round(at_s * 1000)
        self.observations.append(
            from_metric(
                id=f"{self.student_id}-{len(self.observations):06d}",
                student_id=self.student_id,
                app_name=self.app_name,
                metric_type=metric_type,
                metric_value=value,
                at_ms=at_ms,
                received_ms=at_ms + round(delay_s * 1000),
                session_id=self.session_id,
                metadata=metadata,
            )
        )
        return self

    def answers(self, marks: str, *, from_s: float = 10.0, every_s: float = 10.0, **metadata: Any) -> Pupil:
        """Add one answer per character of `marks`: "+" is right and "-" is wrong."""
        for index, mark in enumerate(marks):
            self.does(from_s + index * every_s, "answer", 1.0 if mark == "+" else 0.0, **metadata)
        return self


def signals_of(
    detector: Detector[Any, Any], pupil: Pupil, *, until_s: float | None = None, **params: Any
) -> list[Signal]:
    """Run one detector over a student's observations, firing its timers when due, and return its signals."""
    chosen = detector.Params(**params)
    state, emitted, practice = detector.start(), [], NO_PRACTICE
    for observation in pupil.observations:
        state, emitted = _run_timers(detector, state, emitted, observation.at_ms, chosen)
        if observation.metric_type not in detector.listens:
            continue
        if isinstance(detector, SkillDetector):
            if not observation.skill:
                continue
            practice = practice.after(observation.skill, correct=bool(observation.correct), norms=NO_NORMS)
            standing = Standing(observation.skill, practice, NO_NORMS)
            state, signals = detector.advance_practice(state, observation, chosen, standing)
        else:
            state, signals = detector.advance(state, observation, chosen)
        emitted = [*emitted, *signals]
        _assert_round_trips(state, detector.State)
    if until_s is not None:
        state, emitted = _run_timers(detector, state, emitted, START_MS + round(until_s * 1000), chosen)
    _assert_round_trips((state, emitted), tuple[detector.State, list[Signal]])
    return emitted


def _assert_round_trips(value: object, kind: Any) -> None:
    """Assert that `value` survives encoding, as states and signals must between the steps of a class.

    The comparison uses `repr`, which distinguishes 3 from 3.0.
    """
    assert repr(msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=kind)) == repr(value)


def _run_timers(
    detector: Detector[Any, Any], state: Any, emitted: list[Signal], now_ms: int, params: Any
) -> tuple[Any, list[Signal]]:
    while (due := detector.due_ms(state, params)) is not None and due <= now_ms:
        state, signals = detector.on_time(state, due, params)
        emitted = [*emitted, *signals]
    return state, emitted


def timeline(signals: Iterable[Signal]) -> list[tuple[float, str]]:
    """Return each signal as (second, reason text). The text of a cleared signal is "cleared"."""
    return [
        ((signal.at_ms - START_MS) / 1000, signal.reason.text if signal.raised else "cleared")
        for signal in signals
    ]


def observed(*pupils: Pupil) -> list[Observation]:
    return [observation for pupil in pupils for observation in pupil.observations]


def run(
    *pupils: Pupil, until_s: float, profile: Profile = DEFAULT, **kwargs: Any
) -> tuple[ClassroomState, list[Decision]]:
    """Run detection over the whole lesson in one step."""
    return classroom.rebuild(
        "room-1",
        observed(*pupils),
        now_ms=START_MS + round(until_s * 1000),
        profile=profile,
        **kwargs,
    )


def episode_changes(
    decisions: Iterable[Decision], family: SignalFamily | None = None
) -> list[tuple[float, str, str]]:
    """Return the episode decisions as (event second, kind, severity), only those of `family` if given."""
    return [
        (
            (decision.episode.changed_ms - START_MS) / 1000,
            type(decision).__name__,
            decision.episode.severity.value,
        )
        for decision in decisions
        if hasattr(decision, "episode") and family in {None, decision.episode.family}
    ]


def comparable(state: ClassroomState) -> ClassroomState:
    """Return `state` with its desks decoded, and without its inboxes and plans, so that equivalent states are equal."""
    draft = Draft(state)
    for key in state.inboxes:
        draft.close_inbox(key)
    desks = {key: draft.peek_desk(key) for key in state.desks}
    for desk in desks.values():
        desk.student.decode_parts()
        desk.student.plan = None
    return msgspec.structs.replace(draft.state, desks=desks, inbox_plans={})
