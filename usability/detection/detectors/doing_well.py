"""doing_well: most of the recent answers are right. Off unless a profile turns it on.

Rule: at least `high` (8) of the last `window` (10) answers are right, and there are that many answers. It is
signalled once, and again only after the count has dropped below `again_under` (6). It is off by default
because it holds for most students most of the time, and their cards would hide the others. Like every
positive card, it is shown only for a student who had an episode in the last 15 minutes.
Source: Lumilo's "doing well" (at least 8 of the last 10 right; Holstein, McLaren, Aleven 2018).
"""

from typing import Annotated

import msgspec

from usability.detection.detector import NOTHING, Detector, Params
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Signal, Strength
from usability.detection.words import say


class DoingWellParams(Params, frozen=True, kw_only=True):
    enabled: bool = False
    window: Annotated[int, msgspec.Meta(ge=4, le=50)] = 10
    high: Annotated[int, msgspec.Meta(ge=2, le=50)] = 8
    again_under: Annotated[int, msgspec.Meta(ge=1, le=49)] = 6

    def __post_init__(self) -> None:
        if not self.again_under < self.high <= self.window:
            raise ValueError("again_under < high <= window must hold")


class DoingWellState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    answers: tuple[bool, ...] = ()
    is_told: bool = False


class DoingWell(Detector[DoingWellState, DoingWellParams]):
    name = "doing_well"
    version = 1
    family = SignalFamily.RECOVERY
    listens = frozenset({MetricType.ANSWER})
    State = DoingWellState
    Params = DoingWellParams

    def advance(
        self, state: DoingWellState, observation: Observation, params: DoingWellParams
    ) -> tuple[DoingWellState, tuple[Signal, ...]]:
        answers = (*state.answers, bool(observation.correct))[-params.window :]
        right = sum(answers)
        if len(answers) < params.window or right < params.high or state.is_told:
            return DoingWellState(answers, state.is_told and right >= params.again_under), NOTHING
        signal = self.raised(
            at_ms=observation.at_ms,
            since_ms=observation.at_ms,
            strength=Strength.WEAK,
            reason=say(
                "doing_well", "{right} of the last {given} answers right", right=right, given=len(answers)
            ),
            evidence=Evidence(
                numbers={"right": right, "answers": len(answers)},
                thresholds={"high": params.high, "window": params.window},
                observations=(observation.id,),
            ),
            item=observation.item,
            skill=observation.skill,
        )
        return DoingWellState(answers, is_told=True), (signal,)


DETECTOR = DoingWell()
