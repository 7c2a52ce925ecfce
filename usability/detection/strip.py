"""The evidence strip: a timeline of a student's last minutes, small enough to store with an episode."""

from collections.abc import Iterable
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


type EncodedMarks = tuple[msgspec.Raw, ...]
"""Marks in MessagePack. Every answer adds to a student's marks, but only a change of an episode reads them."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(StripPoint).decode

_KINDS: dict[str, StripKind] = {
    MetricType.ERROR: "error",
    MetricType.HINT: "hint",
    MetricType.HESITATION: "pause",
    MetricType.PAUSE: "pause",
    MetricType.HELP_REQUEST: "help",
    MetricType.COMPLETION: "completion",
}

STROKES = frozenset({MetricType.KEYPRESS, MetricType.BACKSPACE})


def typed(
    typing: StripPoint | None, counts: Iterable[Observation]
) -> tuple[list[StripPoint], StripPoint | None]:
    """Add the keystrokes among `counts` to the 30 s bin `typing`. Return the bins that ended, and the open one."""
    full_bins = []
    for count in counts:
        if count.metric_type in STROKES:
            corrections = count.value if count.metric_type == BACKSPACE else 0
            if typing is not None and count.at_ms < typing.at_ms + TYPING_BIN_MS:
                typing = StripPoint(
                    typing.at_ms, "typing", typing.value + count.value, typing.corrections + corrections
                )
                continue
            if typing is not None:
                full_bins.append(typing)
            typing = StripPoint(count.at_ms, "typing", count.value, corrections)
    return full_bins, typing


def mark_of(observation: Observation) -> StripPoint | None:
    """Return the mark for an observation other than a keystroke, or None if it has none.

    A value of 0 reports that nothing happened, except for a hint or a completion.
    """
    kind = observation.metric_type
    if kind == ANSWER:
        return StripPoint(observation.at_ms, "right" if observation.correct else "wrong")
    if kind in _KINDS and (observation.value > 0 or kind in NOT_COUNTED):
        return StripPoint(observation.at_ms, _KINDS[kind], observation.value)
    return None


def extended(strip: EncodedMarks, *marks: StripPoint | None) -> EncodedMarks:
    """Append the `marks` that are not None, keeping only the newest `STRIP_POINTS`."""
    return (*strip, *map(msgspec.Raw, map(_encode, filter(None, marks))))[-STRIP_POINTS:]


def decoded_marks(strip: EncodedMarks) -> tuple[StripPoint, ...]:
    """Decode `strip`. Raises `msgspec.DecodeError` if it holds anything but marks."""
    return tuple(map(_decode, strip))


def recent_marks(strip: tuple[StripPoint, ...], now_ms: int) -> tuple[StripPoint, ...]:
    """Return the marks of the last ten minutes, in time order."""
    recent = (point for point in strip if point.at_ms > now_ms - STRIP_MS)
    return tuple(sorted(recent, key=attrgetter("at_ms")))
