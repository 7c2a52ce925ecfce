"""error_streak: wrong answers and errors in a row.

Rule: a wrong answer adds 1, and an `error` adds its value (a client may combine several into one). A right
answer or a completion that has not failed ends the streak. The signal is raised at `warn` (3) and strong at
`strong` (5). A streak expires after `forget_s` (300 s) without another error, so that an app that never
reports success cannot keep it raised.
Source: the reference engine's thresholds of 3 and 5. Here the errors really have to be consecutive.
"""

from typing import Annotated

import msgspec

from usability.detection.detector import NOTHING, Detector, Params, is_failed_completion
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Signal, Strength, with_evidence_id
from usability.detection.words import hints_opened, on_item, say

COUNT_LIMIT = 1000  # the most that one observation can add
HINTS_KEPT = 8


class ErrorStreakParams(Params, frozen=True, kw_only=True):
    warn: Annotated[int, msgspec.Meta(ge=1, le=50)] = 3
    strong: Annotated[int, msgspec.Meta(ge=2, le=100)] = 5
    forget_s: Annotated[int, msgspec.Meta(ge=30, le=3600)] = 300

    def __post_init__(self) -> None:
        if self.strong <= self.warn:
            raise ValueError("strong must be greater than warn")


class ErrorStreakState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    count: int = 0
    answers: int = 0
    hints: int = 0
    since_ms: int = 0
    last_ms: int = 0
    item: str = ""
    skill: str = ""
    ids: tuple[str, ...] = ()
    is_raised: bool = False
    # For errors that arrive out of order: the times of the last success and of hints since the last answer or
    # error.
    succeeded_ms: int = 0
    hints_ms: tuple[int, ...] = ()


class ErrorStreak(Detector[ErrorStreakState, ErrorStreakParams]):
    name = "error_streak"
    version = 2
    family = SignalFamily.ACCURACY
    listens = frozenset({MetricType.ANSWER, MetricType.ERROR, MetricType.COMPLETION, MetricType.HINT})
    State = ErrorStreakState
    Params = ErrorStreakParams

    def advance(
        self, state: ErrorStreakState, observation: Observation, params: ErrorStreakParams
    ) -> tuple[ErrorStreakState, tuple[Signal, ...]]:
        if is_failed_completion(observation):
            return state, NOTHING
        kind, at_ms = observation.metric_type, observation.at_ms
        if kind == MetricType.HINT:
            hints = state.hints + (0 < state.since_ms <= at_ms)
            hints_ms = (*state.hints_ms, at_ms)[-HINTS_KEPT:]
            return msgspec.structs.replace(state, hints=hints, hints_ms=hints_ms), NOTHING
        if at_ms < state.succeeded_ms:
            return state, NOTHING
        hints_ms = state.hints_ms and tuple(hint_ms for hint_ms in state.hints_ms if hint_ms > at_ms)
        if kind == MetricType.COMPLETION or (kind == MetricType.ANSWER and observation.correct):
            state = msgspec.structs.replace(state, succeeded_ms=at_ms, hints_ms=hints_ms)
            return (state, NOTHING) if at_ms < state.since_ms else self._ended(state, at_ms)
        added = 1 if kind == MetricType.ANSWER else min(int(observation.value), COUNT_LIMIT)
        if added <= 0:
            return state, NOTHING
        grown = _grown(state, observation, added, hints_ms)
        if grown.count < params.warn:
            return grown, NOTHING
        raised = msgspec.structs.replace(grown, is_raised=True)
        return raised, (self._signal(raised, params),)

    def near(self, state: ErrorStreakState, now_ms: int, params: ErrorStreakParams) -> Evidence:
        return Evidence({"errors_in_a_row": state.count}, {"warn": params.warn})

    def due_ms(self, state: ErrorStreakState, params: ErrorStreakParams) -> int | None:
        return state.last_ms + params.forget_s * 1000 if state.count else None

    def on_time(
        self, state: ErrorStreakState, now_ms: int, params: ErrorStreakParams
    ) -> tuple[ErrorStreakState, tuple[Signal, ...]]:
        due = self.due_ms(state, params)
        return self._ended(state, due) if due is not None and due <= now_ms else (state, NOTHING)

    def _ended(self, state: ErrorStreakState, at_ms: int) -> tuple[ErrorStreakState, tuple[Signal, ...]]:
        after = ErrorStreakState(succeeded_ms=state.succeeded_ms, hints_ms=state.hints_ms)
        return after, (self.cleared(at_ms),) if state.is_raised else NOTHING

    def _signal(self, state: ErrorStreakState, params: ErrorStreakParams) -> Signal:
        noun = "wrong answers" if state.answers == state.count else "errors"
        template = "{count} {noun} in a row{on_item}{hints_opened}"
        if state.count == 1:
            noun, template = noun.removesuffix("s"), "{count} {noun}{on_item}{hints_opened}"
        return self.raised(
            at_ms=state.last_ms,
            since_ms=state.since_ms,
            strength=Strength.STRONG if state.count >= params.strong else Strength.WARN,
            reason=say(
                "error_streak",
                template,
                count=state.count,
                noun=noun,
                on_item=on_item(state.item),
                hints_opened=hints_opened(state.hints),
                item=state.item,
                hints=state.hints,
            ),
            evidence=Evidence(
                numbers={"errors_in_a_row": state.count, "hints": state.hints},
                thresholds={"warn": params.warn, "strong": params.strong},
                observations=state.ids,
            ),
            item=state.item,
            skill=state.skill,
        )


def _grown(
    state: ErrorStreakState, observation: Observation, added: int, later_hints_ms: tuple[int, ...]
) -> ErrorStreakState:
    is_first = state.count == 0
    return ErrorStreakState(
        count=state.count + added,
        answers=state.answers + (added if observation.metric_type == MetricType.ANSWER else 0),
        hints=len(later_hints_ms) if is_first else state.hints,
        since_ms=observation.at_ms if is_first else state.since_ms,
        last_ms=max(state.last_ms, observation.at_ms),
        # A streak that spans several items is attributed to none of them.
        item=observation.item if is_first or state.item == observation.item else "",
        skill=observation.skill if is_first or state.skill == observation.skill else "",
        ids=with_evidence_id(state.ids, observation.id),
        is_raised=state.is_raised,
        succeeded_ms=state.succeeded_ms,
        hints_ms=later_hints_ms,
    )


DETECTOR = ErrorStreak()
