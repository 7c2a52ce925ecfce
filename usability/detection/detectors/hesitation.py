"""hesitation: long pauses after which the student resumed work.

Rule: a pause is what the app reports as `hesitation` or `pause`, in seconds. For an app that reports neither,
it is a gap between two activities while an item is open and in the foreground. Pauses of at least `pause_s`
(30 s) count. One is a weak signal. `repeated` (2) within `window_s` (300 s), or one of `long_s` (300 s), make
it a warning, and twice either makes it strong. It is cleared by a right answer, by a completion that has not
failed, or `settle_s` (60 s) after the last pause.

- A student who has typed `text_strokes` (100) keys since the last answer or completion is writing a text, and
  writers stop to think. This clears the signal, and no pause counts until the next answer. The idle detector
  still reports a long silence.
- A gap that ends with a navigation is reading and does not count. A slide course reports nothing else.
- A gap that ends with a help request does not count. The student has not resumed, and has a card already.
- A pause of over an hour means that the student had left, and does not count. Nor does one in which the
  student worked in another app, went to another class's lesson, or left because the lesson had ended.
- A pause that has not ended is left to idle, and a gap with the app in the background to away. A pause
  that the app reports counts even if it was in the background.
- The onset is the start of the pause that raised the signal. Pauses from before it was last cleared still
  count, but do not move the onset back.

Source: 30 s is the reference engine's threshold. Of the writing sessions we measured, 90 % contain such a
pause and students average 17 an hour, so a single pause under `long_s` is only listed and never interrupts.
"""

from collections.abc import Sequence
from typing import Annotated

import msgspec

from usability.detection.detector import (
    ACTIVITY,
    NOTHING,
    Detector,
    Params,
    is_activity,
    is_failed_completion,
)
from usability.detection.kinds import ANSWER, BLUR, COMPLETION, MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Signal, Strength
from usability.detection.words import duration, duration_at_most, on_item, say

KEPT_PAUSES = 8
STROKES = frozenset({MetricType.KEYPRESS, MetricType.BACKSPACE})
SUBMISSIONS = frozenset({MetricType.ANSWER, MetricType.COMPLETION})
NOT_RESUMING = frozenset({MetricType.BLUR, MetricType.NAVIGATION, MetricType.HELP_REQUEST})
REPORTED = frozenset({MetricType.HESITATION, MetricType.PAUSE})
LONGEST_PAUSE_S = 3600.0  # anything longer means that the student left


class HesitationParams(Params, frozen=True, kw_only=True):
    pause_s: Annotated[int, msgspec.Meta(ge=5, le=600)] = 30
    long_s: Annotated[int, msgspec.Meta(ge=10, le=1200)] = 300
    repeated: Annotated[int, msgspec.Meta(ge=2, le=4)] = 2
    window_s: Annotated[int, msgspec.Meta(ge=30, le=3600)] = 300
    settle_s: Annotated[int, msgspec.Meta(ge=10, le=600)] = 60
    text_strokes: Annotated[int, msgspec.Meta(ge=10, le=100_000)] = 100

    def __post_init__(self) -> None:
        if self.long_s <= self.pause_s:
            raise ValueError("long_s must be greater than pause_s")


class Pause(msgspec.Struct, frozen=True, array_like=True, gc=False):
    started_ms: int
    ended_ms: int
    id: str
    item: str
    skill: str = ""


class HesitationState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    pauses: tuple[Pause, ...] = ()
    last_ms: int = 0  # last activity
    is_open: bool = False  # an item is open and in the foreground
    has_reports: bool = False
    item: str = ""
    skill: str = ""
    since_ms: int = 0  # onset of the signal, or 0 if not raised
    typed: int = 0  # strokes since the last answer or completion, capped at `text_strokes`


def without_pauses(state: HesitationState) -> HesitationState:
    """Return `state` without its pauses, so that they do not add to later ones."""
    return msgspec.structs.replace(state, pauses=(), since_ms=0)


def without_text(state: HesitationState) -> HesitationState:
    """Return `state` after the text that was being written has been submitted."""
    return msgspec.structs.replace(state, typed=0)


class Hesitation(Detector[HesitationState, HesitationParams]):
    name = "hesitation"
    version = 13
    family = SignalFamily.PAUSE
    listens = ACTIVITY | REPORTED | {BLUR}
    State = HesitationState
    Params = HesitationParams

    def new_session(self, state: HesitationState) -> HesitationState:
        """Keep the count of strokes: a text is still being written after a look at another app or tab."""
        return HesitationState(typed=state.typed)

    def advance(
        self, state: HesitationState, observation: Observation, params: HesitationParams
    ) -> tuple[HesitationState, tuple[Signal, ...]]:
        kind = observation.metric_type
        if kind in REPORTED:
            state = msgspec.structs.replace(
                state,
                has_reports=True,
                item=observation.item or state.item,
                skill=observation.skill or state.skill,
            )
            if observation.value > LONGEST_PAUSE_S:
                return state, NOTHING
            return self._add_pause(state, observation, int(observation.value * 1000), params)
        if kind != BLUR and not is_activity(observation):
            return state, NOTHING
        is_done = kind == COMPLETION or (kind == ANSWER and observation.correct is True)
        has_succeeded = is_done and not is_failed_completion(observation)
        if observation.at_ms < state.last_ms:  # it arrived out of order, so it ends no gap
            state = without_text(state) if kind in SUBMISSIONS else state
            # A success also clears later pauses: if answers arrive this late, the ones that would clear those
            # pauses are still in transit.
            return self._reset(state, observation.at_ms) if has_succeeded else (state, NOTHING)
        gap_ms = observation.at_ms - state.last_ms if state.is_open and not state.has_reports else 0
        signals: tuple[Signal, ...] = NOTHING
        is_pause = params.pause_s * 1000 <= gap_ms <= LONGEST_PAUSE_S * 1000
        if is_pause and kind not in NOT_RESUMING and not is_done:
            state, signals = self._add_pause(state, observation, gap_ms, params)
        typed = state.typed
        if kind in STROKES:
            typed = min(params.text_strokes, typed + int(observation.value))
        elif kind in SUBMISSIONS:
            typed = 0
        state = HesitationState(
            pauses=state.pauses,
            last_ms=observation.at_ms,
            is_open=not is_done and kind != BLUR,
            has_reports=state.has_reports,
            item=observation.item or state.item,
            skill=observation.skill or state.skill,
            since_ms=state.since_ms,
            typed=typed,
        )
        if has_succeeded or (state.pauses and typed >= params.text_strokes):
            return self._reset(state, observation.at_ms)
        return state, signals

    def quiet_until_ms(self, state: HesitationState, from_ms: int, params: HesitationParams) -> int:
        if state.since_ms:
            return 0
        return (state.last_ms if state.is_open else from_ms) + params.pause_s * 1000

    def advance_run(
        self, state: HesitationState, run: Sequence[Observation], params: HesitationParams
    ) -> HesitationState:
        """No gap in a run is a pause, so only the strokes of the counts before the last one matter."""
        strokes = sum([int(count.value) for count in run[:-1] if count.metric_type in STROKES])
        if strokes:
            state = msgspec.structs.replace(state, typed=min(params.text_strokes, state.typed + strokes))
        return self.advance(state, run[-1], params)[0]

    def near(self, state: HesitationState, now_ms: int, params: HesitationParams) -> Evidence:
        from_ms = now_ms - params.window_s * 1000
        pauses = sum(pause.ended_ms >= from_ms for pause in state.pauses)
        return Evidence(
            {"pauses": pauses, "typed": state.typed},
            {"pause_s": params.pause_s, "text_strokes": params.text_strokes},
        )

    def due_ms(self, state: HesitationState, params: HesitationParams) -> int | None:
        return state.pauses[-1].ended_ms + params.settle_s * 1000 if state.since_ms else None

    def on_time(
        self, state: HesitationState, now_ms: int, params: HesitationParams
    ) -> tuple[HesitationState, tuple[Signal, ...]]:
        due = self.due_ms(state, params)
        if due is None or due > now_ms:
            return state, NOTHING
        return msgspec.structs.replace(state, since_ms=0), (self.cleared(due),)

    def _reset(self, state: HesitationState, at_ms: int) -> tuple[HesitationState, tuple[Signal, ...]]:
        return without_pauses(state), (self.cleared(at_ms),) if state.since_ms else NOTHING

    def _add_pause(
        self, state: HesitationState, observation: Observation, paused_ms: int, params: HesitationParams
    ) -> tuple[HesitationState, tuple[Signal, ...]]:
        if paused_ms < params.pause_s * 1000 or state.typed >= params.text_strokes:
            return state, NOTHING
        ended_ms = observation.at_ms
        from_ms = ended_ms - params.window_s * 1000
        # A pause that ended in the second half of this one is the same pause: it was inferred from the gap
        # before the app's first report of it arrived.
        until_ms = ended_ms - paused_ms // 2
        pauses = (
            *(pause for pause in state.pauses if from_ms <= pause.ended_ms <= until_ms),
            Pause(ended_ms - paused_ms, ended_ms, observation.id, state.item, state.skill),
        )[-KEPT_PAUSES:]
        since_ms = state.since_ms or pauses[-1].started_ms
        state = msgspec.structs.replace(state, pauses=pauses, since_ms=since_ms)
        return state, (self._signal(state, params),)

    def _signal(self, state: HesitationState, params: HesitationParams) -> Signal:
        longest_ms = max(pause.ended_ms - pause.started_ms for pause in state.pauses)
        count = len(state.pauses)
        if count >= 2 * params.repeated or longest_ms >= 2 * params.long_s * 1000:
            strength = Strength.STRONG
        elif count >= params.repeated or longest_ms >= params.long_s * 1000:
            strength = Strength.WARN
        else:
            strength = Strength.WEAK
        item = state.item if all(pause.item == state.item for pause in state.pauses) else ""
        skill = state.skill if all(pause.skill == state.skill for pause in state.pauses) else ""
        template = "Paused for {duration}{on_item}, then went on"
        if count > 1:
            template = "{count} long pauses{on_item} within {window}, the longest {duration}"
        if count == KEPT_PAUSES:
            template = "At least " + template
        # A pause counts if it ended within the window, so it may have begun long before.
        span_ms = state.pauses[-1].ended_ms - min(pause.started_ms for pause in state.pauses)
        return self.raised(
            at_ms=state.pauses[-1].ended_ms,
            since_ms=state.since_ms,
            strength=strength,
            reason=say(
                "hesitation" if count == 1 else "hesitation_repeated",
                template,
                count=count,
                duration=duration(longest_ms),
                window=duration_at_most(max(span_ms, params.window_s * 1000)),
                on_item=on_item(item),
                item=item,
            ),
            evidence=Evidence(
                numbers={"pauses": count, "longest_s": longest_ms / 1000},
                thresholds={"pause_s": params.pause_s, "repeated": params.repeated, "long_s": params.long_s},
                observations=tuple(pause.id for pause in state.pauses),
            ),
            item=item,
            skill=skill,
        )


DETECTOR = Hesitation()
