"""The evidence strip: a timeline of a student's last minutes, small enough to store with an episode."""

from operator import attrgetter
from typing import Literal

import msgspec

from usability.detection.detector import NOT_COUNTED
from usability.detection.kinds import ANSWER, BACKSPACE, MetricType
from usability.detection.observations import Observation

STRIP_MS = 600_000
STRIP_POINTS = 40
TYPING_BIN_MS = 30_000

StripKind = Literal["right", "wrong", "error", "hint", "pause", "help", "completion", "typing"]


class StripPoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One mark on the strip.

    `value` is a count, the seconds of a pause, or the keystrokes in a typing bin, of which `corrections` were
    backspaces.
    """

    at_ms: int
    kind: StripKind
    value: int | float = 1  # in msgpack, a small integer takes one byte and a float nine
    corrections: int | float = 0


_KINDS: dict[str, StripKind] = {
    MetricType.ERROR: "error",
    MetricType.HINT: "hint",
    MetricType.HESITATION: "pause",
    MetricType.PAUSE: "pause",
    MetricType.HELP_REQUEST: "help",
    MetricType.COMPLETION: "completion",
}

STROKES = frozenset({MetricType.KEYPRESS, MetricType.BACKSPACE})


def typed(typing: StripPoint | None, observation: Observation) -> StripPoint:
    """Add `observation` to the 30 s bin `typing`, or start a new bin if that one is over or None."""
    corrections = observation.value if observation.metric_type == BACKSPACE else 0
    if typing is None or observation.at_ms >= typing.at_ms + TYPING_BIN_MS:
        return StripPoint(observation.at_ms, "typing", observation.value, corrections)
    return StripPoint(
        typing.at_ms, "typing", typing.value + observation.value, typing.corrections + corrections
    )


def mark_of(observation: Observation) -> StripPoint | None:
    """Return the mark for an observation other than a keystroke, or None if it has none.

    A value of 0 reports that nothing happened, except as the level of a hint.
    """
    kind = observation.metric_type
    if kind == ANSWER:
        return StripPoint(observation.at_ms, "right" if observation.correct else "wrong")
    if kind in _KINDS and (observation.value > 0 or kind in NOT_COUNTED):
        return StripPoint(observation.at_ms, _KINDS[kind], observation.value)
    return None


def extended(strip: tuple[StripPoint, ...], *marks: StripPoint | None) -> tuple[StripPoint, ...]:
    """Append the `marks` that are not None, keeping only the newest `STRIP_POINTS`."""
    return (*strip, *filter(None, marks))[-STRIP_POINTS:]


def recent_marks(strip: tuple[StripPoint, ...], now_ms: int) -> tuple[StripPoint, ...]:
    """Return the marks of the last ten minutes, in time order."""
    recent = (point for point in strip if point.at_ms > now_ms - STRIP_MS)
    return tuple(sorted(recent, key=attrgetter("at_ms")))
