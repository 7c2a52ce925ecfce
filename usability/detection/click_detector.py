"""The shared logic of the dead, rage and error click detectors.

The SDK detects these clicks and sends counts. They point to a problem in the app, so each element is reported
once as app health. Only if one student keeps making them do they also raise a weak signal about that student.
"""

from typing import Annotated, ClassVar

import msgspec

from usability.detection.detector import NO_EVIDENCE, NOTHING, Detector, Params
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Signal, Strength, with_evidence_id
from usability.detection.words import on_item, say

COUNT_LIMIT = 100  # the most that one observation can add
KEPT = 16  # how many click reports are kept, unless `repeated` needs more
ELEMENTS = 8  # how many recently reported elements are kept

REPEATED = "repeated"


class ClickParams(Params, frozen=True, kw_only=True):
    """`repeated` clicks within `window_s` raise a student signal, and `forget_s` without one clears it."""

    repeated: Annotated[int, msgspec.Meta(ge=2, le=50)] = 3
    window_s: Annotated[int, msgspec.Meta(ge=10, le=900)] = 120
    forget_s: Annotated[int, msgspec.Meta(ge=10, le=900)] = 60


class ClickState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The recent clicks of one student.

    `counts` holds (event time in ms, count) pairs, oldest first. `elements` were already reported as app
    health. `since_ms` is the onset of the student signal, or 0 if it is not raised. `item` and `skill` are
    those that all clicks have shared since the window was last empty, or "".
    """

    counts: tuple[tuple[int, int], ...] = ()
    elements: tuple[str, ...] = ()
    ids: tuple[str, ...] = ()
    since_ms: int = 0
    item: str = ""
    skill: str = ""


class ClickDetector(Detector[ClickState, ClickParams]):
    """The base of the click detectors. Subclasses set the metric type and `what`, the text for teachers."""

    family = SignalFamily.APP_HEALTH
    State = ClickState
    Params = ClickParams
    what: ClassVar[str]

    def advance(
        self, state: ClickState, observation: Observation, params: ClickParams
    ) -> tuple[ClickState, tuple[Signal, ...]]:
        """Count the reported clicks and return any signals. A completion resets the count."""
        if observation.metric_type == MetricType.COMPLETION:
            return self._ended(state, observation.at_ms)
        count = min(int(observation.value), COUNT_LIMIT)
        if count <= 0:
            return state, NOTHING
        at_ms = observation.at_ms
        from_ms = at_ms - params.window_s * 1000
        kept = max(KEPT, params.repeated)
        counts = (*(report for report in state.counts if report[0] > from_ms), (at_ms, count))[-kept:]
        place = observation.element or observation.item
        signals: tuple[Signal, ...] = (
            NOTHING if place in state.elements else (self._health(observation, count),)
        )
        total = sum(number for _, number in counts)
        is_first, is_repeated = len(counts) == 1, total >= params.repeated
        after = ClickState(
            counts=counts,
            elements=(*(element for element in state.elements if element != place), place)[-ELEMENTS:],
            ids=with_evidence_id(state.ids, observation.id),
            since_ms=(state.since_ms or counts[0][0]) if is_repeated else state.since_ms,
            item=observation.item if is_first or state.item == observation.item else "",
            skill=observation.skill if is_first or state.skill == observation.skill else "",
        )
        if is_repeated:
            signals = (*signals, self._repeated(after, observation, total, params))
        return after, signals

    def near(self, state: ClickState, now_ms: int, params: ClickParams) -> Evidence:
        """Return the number of clicks in the window, or no evidence if there were none."""
        from_ms = now_ms - params.window_s * 1000
        total = sum(number for at_ms, number in state.counts if at_ms > from_ms)
        return Evidence({"count": total}, {"repeated": params.repeated}) if total else NO_EVIDENCE

    def due_ms(self, state: ClickState, params: ClickParams) -> int | None:
        """Return when the student signal expires, if it is raised."""
        return state.counts[-1][0] + params.forget_s * 1000 if state.since_ms else None

    def on_time(
        self, state: ClickState, now_ms: int, params: ClickParams
    ) -> tuple[ClickState, tuple[Signal, ...]]:
        """Clear the student signal if it has expired."""
        due = self.due_ms(state, params)
        return self._ended(state, due) if due is not None and due <= now_ms else (state, NOTHING)

    def _ended(self, state: ClickState, at_ms: int) -> tuple[ClickState, tuple[Signal, ...]]:
        if not state.counts or at_ms < (state.since_ms or state.counts[0][0]):
            return state, NOTHING
        cleared = msgspec.structs.replace(self.cleared(at_ms, REPEATED), family=SignalFamily.ACCURACY)
        return ClickState(elements=state.elements), (cleared,) if state.since_ms else NOTHING

    def _health(self, observation: Observation, count: int) -> Signal:
        return self.raised(
            at_ms=observation.at_ms,
            since_ms=observation.at_ms,
            strength=Strength.WEAK,
            reason=say(
                self.name,
                "{what}{on_item}",
                what=self.what,
                on_item=on_item(observation.item),
                element=observation.element,
            ),
            evidence=Evidence(numbers={"count": count}, observations=(observation.id,)),
            item=observation.item,
            skill=observation.skill,
        )

    def _repeated(
        self, state: ClickState, observation: Observation, total: int, params: ClickParams
    ) -> Signal:
        at_least = "at least " if len(state.counts) >= KEPT else ""  # older reports may have been dropped
        signal = self.raised(
            at_ms=observation.at_ms,
            since_ms=state.since_ms,
            strength=Strength.WEAK,
            reason=say(
                f"{self.name}_repeated",
                "{what}{on_item}, " + at_least + "{times} times within {window_s} s",
                what=self.what,
                on_item=on_item(state.item),
                times=total,
                window_s=params.window_s,
                item=state.item,
            ),
            evidence=Evidence(
                numbers={"count": total},
                thresholds={"repeated": params.repeated, "window_s": params.window_s},
                observations=state.ids,
            ),
            item=state.item,
            skill=state.skill,
            condition=REPEATED,
        )
        return msgspec.structs.replace(signal, family=SignalFamily.ACCURACY)
