"""low_rating: the student gave the work a low rating.

Rule: a rating of `low` (2) or less out of five is added as evidence to the student's open episodes. It never
opens an episode or keeps one open. The signal is cleared after `joined_s` (10 s), but stays among the
episode's findings. Higher ratings are ignored.
Source: the reference engine's ratings from 1 to 5. A rating is the student's own opinion of the work.
"""

from typing import Annotated

import msgspec

from usability.detection.detector import NOTHING, Detector, Params
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Signal, Strength
from usability.detection.words import say


class LowRatingParams(Params, frozen=True, kw_only=True):
    low: Annotated[int, msgspec.Meta(ge=1, le=4)] = 2
    joined_s: Annotated[int, msgspec.Meta(ge=1, le=60)] = 10


class LowRatingState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    at_ms: int = 0  # time of the rating, or 0 if not raised


class LowRating(Detector[LowRatingState, LowRatingParams]):
    name = "low_rating"
    version = 1
    family = SignalFamily.RATING
    listens = frozenset({MetricType.RATING})
    State = LowRatingState
    Params = LowRatingParams

    def advance(
        self, state: LowRatingState, observation: Observation, params: LowRatingParams
    ) -> tuple[LowRatingState, tuple[Signal, ...]]:
        if not 1 <= observation.value <= params.low:
            return state, NOTHING
        signal = self.raised(
            at_ms=observation.at_ms,
            since_ms=observation.at_ms,
            strength=Strength.WEAK,
            reason=say("low_rating", "Rated {rating} of 5", rating=int(observation.value)),
            evidence=Evidence(
                numbers={"rating": observation.value},
                thresholds={"low": params.low},
                observations=(observation.id,),
            ),
        )
        return LowRatingState(observation.at_ms), (signal,)

    def due_ms(self, state: LowRatingState, params: LowRatingParams) -> int | None:
        return state.at_ms + params.joined_s * 1000 if state.at_ms else None

    def on_time(
        self, state: LowRatingState, now_ms: int, params: LowRatingParams
    ) -> tuple[LowRatingState, tuple[Signal, ...]]:
        due = self.due_ms(state, params)
        if due is None or due > now_ms:
            return state, NOTHING
        return LowRatingState(), (self.cleared(due),)


DETECTOR = LowRating()
