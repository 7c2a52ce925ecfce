"""The evidence strip: what a pupil did in the last minutes, small enough to be stored with an episode."""

from operator import attrgetter
from typing import Literal

import msgspec

from usability.detection.kinds import ANSWER, BACKSPACE, MetricType
from usability.detection.observations import Observation

STRIP_MS = 600_000
STRIP_POINTS = 40
TYPING_BIN_MS = 30_000

StripKind = Literal["right", "wrong", "error", "hint", "pause", "help", "completion", "typing"]


class StripPoint(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One mark. `value`: a count, the seconds of a pause, the strokes of a typing bin; `corrections` of those."""

    at_ms: int
    kind: StripKind
    value: int | float = 1  # encoded, a small whole number has one byte and a float nine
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


def typed(typing: StripPoint | None, strokes: Observation) -> StripPoint:
    """The bin of 30 s that holds these strokes: `typing` with them, or a new one where that is over or None."""
    corrections = strokes.value if strokes.metric_type == BACKSPACE else 0
    if typing is None or strokes.at_ms >= typing.at_ms + TYPING_BIN_MS:
        return StripPoint(strokes.at_ms, "typing", strokes.value, corrections)
    return StripPoint(typing.at_ms, "typing", typing.value + strokes.value, typing.corrections + corrections)


def mark_of(observation: Observation) -> StripPoint | None:
    """The mark of what is no stroke; None where it leaves none."""
    kind = observation.metric_type
    if kind == ANSWER:
        return StripPoint(observation.at_ms, "right" if observation.correct else "wrong")
    return StripPoint(observation.at_ms, _KINDS[kind], observation.value) if kind in _KINDS else None


def extended(strip: tuple[StripPoint, ...], *marks: StripPoint | None) -> tuple[StripPoint, ...]:
    """The strip with those of the marks that are not None."""
    return (*strip, *filter(None, marks))[-STRIP_POINTS:]


def shown(strip: tuple[StripPoint, ...], now_ms: int) -> tuple[StripPoint, ...]:
    """The part of the strip that is not older than ten minutes, in the order of time."""
    recent = (point for point in strip if point.at_ms > now_ms - STRIP_MS)
    return tuple(sorted(recent, key=attrgetter("at_ms")))
