"""rapid_guess: wrong answers given too fast to have been worked out.

Rule: at least `wrong` (3) of the last `clip` (5) answers are wrong and took less than `fast_s` (5 s). The
time is the app's `duration_ms`, else the time since the student's previous answer. The latter also
applies to a retry of the same item whose duration runs on from the previous answer's, as in H5P. Four make
the signal strong. It is cleared when fewer than `wrong` - 1 of them remain in the clip, or after `forget_s`
(300 s) without an answer.
Source: the clips of five actions and the 5 s limit of the gaming detector of Paquette, de Carvalho and Baker
2014, as used in Lumilo. Answers that the app marks as `similar` to the previous one are counted in the
evidence.
"""

from typing import Annotated

import msgspec

from usability.detection.answer_times import TOGETHER_MS
from usability.detection.detector import NOTHING, Detector, Params
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.run_of_answers import RunOfAnswers
from usability.detection.signals import Evidence, Signal, Strength
from usability.detection.words import on_item, say

SAME_START_MS = 1_000  # allows for the network, since the store dates answers that have no timestamp


class RapidGuessParams(Params, frozen=True, kw_only=True):
    clip: Annotated[int, msgspec.Meta(ge=3, le=20)] = 5
    wrong: Annotated[int, msgspec.Meta(ge=2, le=20)] = 3
    fast_s: Annotated[float, msgspec.Meta(ge=0.5, le=60)] = 5.0
    forget_s: Annotated[int, msgspec.Meta(ge=30, le=3600)] = 300

    def __post_init__(self) -> None:
        if self.wrong > self.clip:
            raise ValueError("wrong must not be greater than clip")


class Guess(msgspec.Struct, frozen=True, array_like=True, gc=False):
    is_fast_wrong: bool
    is_similar: bool
    at_ms: int
    id: str  # set only for fast wrong answers: only those are evidence, and ids do not compress


class RapidGuessState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    clip: tuple[Guess, ...] = ()
    run: RunOfAnswers = RunOfAnswers()
    last_ms: int = 0
    since_ms: int = 0
    is_raised: bool = False
    last_duration_ms: int = 0  # as reported with the last answer, or 0


class RapidGuess(Detector[RapidGuessState, RapidGuessParams]):
    name = "rapid_guess"
    version = 5
    family = SignalFamily.GUESSING
    listens = frozenset({MetricType.ANSWER})
    State = RapidGuessState
    Params = RapidGuessParams

    def advance(
        self, state: RapidGuessState, observation: Observation, params: RapidGuessParams
    ) -> tuple[RapidGuessState, tuple[Signal, ...]]:
        is_fast_wrong = not observation.correct and _took_ms(state, observation) < params.fast_s * 1000
        guess = Guess(
            is_fast_wrong=is_fast_wrong,
            is_similar=observation.similar is True,
            at_ms=observation.at_ms,
            id=observation.id if is_fast_wrong else "",
        )
        clip = (*state.clip, guess)[-params.clip :]
        fast_wrong = tuple(guess for guess in clip if guess.is_fast_wrong)
        if state.is_raised:
            is_raised = len(fast_wrong) >= params.wrong - 1
        else:
            is_raised = guess.is_fast_wrong and len(fast_wrong) >= params.wrong
        after = RapidGuessState(
            clip=clip,
            run=state.run.after(observation),
            last_ms=observation.at_ms,
            since_ms=_onset(state, fast_wrong, observation.at_ms - params.forget_s * 1000)
            if is_raised
            else 0,
            is_raised=is_raised,
            last_duration_ms=observation.duration_ms or 0,
        )
        if is_raised:
            return after, (self._signal(after, fast_wrong, params),)
        return after, (self.cleared(observation.at_ms),) if state.is_raised else NOTHING

    def near(self, state: RapidGuessState, now_ms: int, params: RapidGuessParams) -> Evidence:
        fast_wrong = sum(guess.is_fast_wrong for guess in state.clip)
        return Evidence({"fast_wrong": fast_wrong, "answers": len(state.clip)}, {"wrong": params.wrong})

    def due_ms(self, state: RapidGuessState, params: RapidGuessParams) -> int | None:
        return state.last_ms + params.forget_s * 1000 if state.is_raised else None

    def on_time(
        self, state: RapidGuessState, now_ms: int, params: RapidGuessParams
    ) -> tuple[RapidGuessState, tuple[Signal, ...]]:
        due = self.due_ms(state, params)
        if due is None or due > now_ms:
            return state, NOTHING
        return msgspec.structs.replace(state, is_raised=False), (self.cleared(due),)

    def _signal(
        self, state: RapidGuessState, fast_wrong: tuple[Guess, ...], params: RapidGuessParams
    ) -> Signal:
        count = len(fast_wrong)
        item, skill = state.run.shared_by(len(state.clip) - state.clip.index(fast_wrong[0]))
        return self.raised(
            at_ms=state.last_ms,
            since_ms=state.since_ms,
            strength=Strength.STRONG if count > params.wrong else Strength.WARN,
            reason=say(
                "rapid_guess",
                "{wrong} of the last {clip} answers wrong and fast{on_item}, each within {fast_s:g} s",
                wrong=count,
                clip=len(state.clip),
                fast_s=params.fast_s,
                on_item=on_item(item),
                item=item,
            ),
            evidence=Evidence(
                numbers={
                    "fast_wrong": count,
                    "answers": len(state.clip),
                    "similar": sum(guess.is_similar for guess in fast_wrong),
                },
                thresholds={"wrong": params.wrong, "clip": params.clip, "fast_s": params.fast_s},
                observations=tuple(guess.id for guess in fast_wrong),
            ),
            item=item,
            skill=skill,
        )


def _onset(state: RapidGuessState, fast_wrong: tuple[Guess, ...], from_ms: int) -> int:
    """Return the signal's onset, ignoring guesses older than `forget_s`."""
    return (
        state.since_ms
        if state.is_raised
        else next(guess.at_ms for guess in fast_wrong if guess.at_ms > from_ms)
    )


def _took_ms(state: RapidGuessState, observation: Observation) -> float:
    """Return how long the answer took, or infinity (never fast) if that is unknown.

    Without `duration_ms`, it is unknown for the first answer and for near-simultaneous answers, which come
    from a quiz that was submitted all at once.
    """
    gap_ms = observation.at_ms - state.last_ms
    has_gap = state.last_ms and gap_ms >= TOGETHER_MS
    if observation.duration_ms is None:
        return gap_ms if has_gap else float("inf")
    if has_gap and state.last_duration_ms and observation.item == state.run.item:
        grown_ms = observation.duration_ms - state.last_duration_ms
        if abs(grown_ms - gap_ms) <= min(SAME_START_MS, gap_ms / 2):  # the app's clock was not restarted
            return gap_ms
    return observation.duration_ms


DETECTOR = RapidGuess()
