"""idle: an item is open and in the foreground, and nothing is typed or tapped.

Rule: measures the time since the last activity, while the app has the focus and an item is open. A completion
or a right answer closes the item, and any other activity opens it, except for the grades of what was completed.
The signal is raised as weak at `warn_s` (120 s). It is strong at `strong_s` (300 s), or from the start if the last
activity was a wrong answer. Any activity, a completion or losing the focus clears it. The dashboard's seat shows
"idle" after 20 s, without a signal.
Source: the tiers of 20 s, 2 min and 5 min of Lumilo's idle detector (Holstein, McLaren, Aleven 2018). The
weight is low because idleness alone does not mean struggle: in our measurement, the share of idle time did
not predict grades (AUC 0.45). A student writing a text stops for two minutes twice an hour, and for five
minutes once in four hours.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from usability.detection.detector import ACTIVITY, NOTHING, Detector, Params, is_activity, next_repeat_ms
from usability.detection.kinds import ANSWER, BLUR, COMPLETION, SignalFamily
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Signal, Strength
from usability.detection.words import duration, say

# Answers that follow a completion, each within this time of the last, are its grades. Caliper reports a quiz in
# that order, and nobody reads and answers a new item so quickly.
GRADED_WITHIN_MS = 3_000


class IdleParams(Params, frozen=True, kw_only=True):
    warn_s: Annotated[int, msgspec.Meta(ge=10, le=3600)] = 120
    strong_s: Annotated[int, msgspec.Meta(ge=20, le=7200)] = 300

    def __post_init__(self) -> None:
        if self.strong_s <= self.warn_s:
            raise ValueError("strong_s must be greater than warn_s")


class IdleState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    last_ms: int = 0
    last_id: str = ""
    item: str = ""
    skill: str = ""
    is_open: bool = False
    is_after_wrong: bool = False
    said_ms: int = 0  # when it was last signalled, or 0 if not raised
    is_handed_in: bool = False  # whether the last activity was a completion or one of its grades


class Idle(Detector[IdleState, IdleParams]):
    name = "idle"
    version = 6
    family = SignalFamily.PAUSE
    listens = ACTIVITY | {BLUR}
    State = IdleState
    Params = IdleParams

    def advance(
        self, state: IdleState, observation: Observation, params: IdleParams
    ) -> tuple[IdleState, tuple[Signal, ...]]:
        kind = observation.metric_type
        if observation.at_ms < state.last_ms or (kind != BLUR and not is_activity(observation)):
            return state, NOTHING
        is_handed_in = kind == COMPLETION or (
            kind == ANSWER and state.is_handed_in and observation.at_ms - state.last_ms <= GRADED_WITHIN_MS
        )
        is_done = is_handed_in or (kind == ANSWER and observation.correct is True)
        after = IdleState(
            last_ms=observation.at_ms,
            last_id=observation.id,
            item=observation.item or state.item,
            skill=observation.skill or state.skill,
            is_open=not is_done and kind != BLUR,
            is_after_wrong=kind == ANSWER and not observation.correct,
            is_handed_in=is_handed_in,
        )
        return after, (self.cleared(observation.at_ms),) if state.said_ms else NOTHING

    def quiet_until_ms(self, state: IdleState, from_ms: int, params: IdleParams) -> int:
        return 0 if state.said_ms else from_ms + params.warn_s * 1000

    def advance_run(self, state: IdleState, run: Sequence[Observation], params: IdleParams) -> IdleState:
        return self.advance(state, run[-1], params)[0]

    def near(self, state: IdleState, now_ms: int, params: IdleParams) -> Evidence:
        idle_s = (now_ms - state.last_ms) // 1000 if state.is_open else 0
        return Evidence({"idle_s": idle_s, "item_open": state.is_open}, {"warn_s": params.warn_s})

    def due_ms(self, state: IdleState, params: IdleParams) -> int | None:
        if not state.is_open:
            return None
        if not state.said_ms:
            return state.last_ms + params.warn_s * 1000
        return next_repeat_ms(state.said_ms, strong_ms=state.last_ms + params.strong_s * 1000)

    def on_time(
        self, state: IdleState, now_ms: int, params: IdleParams
    ) -> tuple[IdleState, tuple[Signal, ...]]:
        signals: tuple[Signal, ...] = NOTHING
        while (due := self.due_ms(state, params)) is not None and due <= now_ms:
            state = msgspec.structs.replace(state, said_ms=due)
            signals = (*signals, self._signal(state, due, params))
        return state, signals

    def _signal(self, state: IdleState, at_ms: int, params: IdleParams) -> Signal:
        is_strong = state.is_after_wrong or at_ms - state.last_ms >= params.strong_s * 1000
        return self.raised(
            at_ms=at_ms,
            since_ms=state.last_ms,
            strength=Strength.STRONG if is_strong else Strength.WEAK,
            reason=say(
                "idle_after_wrong" if state.is_after_wrong else "idle",
                "Nothing typed or tapped for {duration}"
                + (" after a wrong answer" if state.is_after_wrong else ""),
                duration=duration(at_ms - state.last_ms),
                idle_s=(at_ms - state.last_ms) // 1000,
            ),
            evidence=Evidence(
                numbers={"idle_s": (at_ms - state.last_ms) // 1000},
                thresholds={"warn_s": params.warn_s, "strong_s": params.strong_s},
                observations=(state.last_id,),
            ),
            item=state.item,
            skill=state.skill,
        )


DETECTOR = Idle()
