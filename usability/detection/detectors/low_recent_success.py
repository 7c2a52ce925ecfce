"""low_recent_success: few of the recent answers are right.

Rule: counts the right answers among the last `window` (10), where missing answers count as right. The signal
is raised at `low` (3) or fewer, and strong at `very_low` (1). It is cleared at `clear` (5) or more, so that
one right answer does not flip it, or after `forget_s` (300 s) without an answer.
Source: Lumilo's struggle detector (window 10, three right; Holstein, McLaren, Aleven 2018).
"""

from typing import Annotated

import msgspec

from usability.detection.detector import NOTHING, Detector, Params
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.run_of_answers import RunOfAnswers
from usability.detection.signals import Evidence, Signal, Strength
from usability.detection.words import at_skill, say


class LowRecentSuccessParams(Params, frozen=True, kw_only=True):
    window: Annotated[int, msgspec.Meta(ge=4, le=50)] = 10
    low: Annotated[int, msgspec.Meta(ge=0, le=40)] = 3
    very_low: Annotated[int, msgspec.Meta(ge=0, le=40)] = 1
    clear: Annotated[int, msgspec.Meta(ge=1, le=50)] = 5
    forget_s: Annotated[int, msgspec.Meta(ge=30, le=3600)] = 300

    def __post_init__(self) -> None:
        if not self.very_low <= self.low < self.clear <= self.window:
            raise ValueError("very_low <= low < clear <= window must hold")


class Answer(msgspec.Struct, frozen=True, array_like=True, gc=False):
    correct: bool
    at_ms: int
    id: str  # set only for wrong answers: only those are evidence, and ids do not compress


class LowRecentSuccessState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    answers: tuple[Answer, ...] = ()
    run: RunOfAnswers = RunOfAnswers()
    since_ms: int = 0
    is_raised: bool = False


class LowRecentSuccess(Detector[LowRecentSuccessState, LowRecentSuccessParams]):
    name = "low_recent_success"
    version = 2
    family = SignalFamily.ACCURACY
    listens = frozenset({MetricType.ANSWER})
    State = LowRecentSuccessState
    Params = LowRecentSuccessParams

    def advance(
        self, state: LowRecentSuccessState, observation: Observation, params: LowRecentSuccessParams
    ) -> tuple[LowRecentSuccessState, tuple[Signal, ...]]:
        is_right = bool(observation.correct)
        answer = Answer(is_right, observation.at_ms, "" if is_right else observation.id)
        answers = (*state.answers, answer)[-params.window :]
        wrong = [answer for answer in answers if not answer.correct]
        right = params.window - len(wrong)
        # Answers older than `forget_s` are not used as the onset.
        from_ms = observation.at_ms - params.forget_s * 1000
        is_raised = right < params.clear if state.is_raised else right <= params.low and not answer.correct
        after = LowRecentSuccessState(
            answers=answers,
            run=state.run.after(observation),
            since_ms=_onset(state, wrong, from_ms) if is_raised else 0,
            is_raised=is_raised,
        )
        if is_raised:
            return after, (self._signal(after, right, params),)
        return after, (self.cleared(observation.at_ms),) if state.is_raised else NOTHING

    def near(self, state: LowRecentSuccessState, now_ms: int, params: LowRecentSuccessParams) -> Evidence:
        return Evidence(
            {"right": sum(answer.correct for answer in state.answers), "answers": len(state.answers)},
            {"low": params.low, "window": params.window},
        )

    def due_ms(self, state: LowRecentSuccessState, params: LowRecentSuccessParams) -> int | None:
        return state.answers[-1].at_ms + params.forget_s * 1000 if state.is_raised else None

    def on_time(
        self, state: LowRecentSuccessState, now_ms: int, params: LowRecentSuccessParams
    ) -> tuple[LowRecentSuccessState, tuple[Signal, ...]]:
        due = self.due_ms(state, params)
        if due is None or due > now_ms:
            return state, NOTHING
        return msgspec.structs.replace(state, is_raised=False), (self.cleared(due),)

    def _signal(self, state: LowRecentSuccessState, right: int, params: LowRecentSuccessParams) -> Signal:
        given = len(state.answers)
        given_right = sum(answer.correct for answer in state.answers)
        item, skill = state.run.shared_by(given)
        return self.raised(
            at_ms=state.answers[-1].at_ms,
            since_ms=state.since_ms,
            strength=Strength.STRONG if right <= params.very_low else Strength.WARN,
            reason=say(
                "low_recent_success",
                "{right} of the last {given} answers right{at_skill}",
                right=given_right,
                given=given,
                at_skill=at_skill(skill),
                skill=skill,
            ),
            evidence=Evidence(
                numbers={"right": given_right, "answers": given},
                thresholds={"low": params.low, "window": params.window, "clear": params.clear},
                observations=tuple(answer.id for answer in state.answers if not answer.correct),
            ),
            item=item,
            skill=skill,
        )


def _onset(state: LowRecentSuccessState, wrong: list[Answer], from_ms: int) -> int:
    return (
        state.since_ms
        if state.is_raised
        else next(answer.at_ms for answer in wrong if answer.at_ms > from_ms)
    )


DETECTOR = LowRecentSuccess()
