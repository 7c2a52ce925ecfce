"""Coordinates for the portal's inline SVG charts, which the templates draw.

This module is pure geometry. Colours come from classes in the style sheet.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from itertools import pairwise

from django.utils import timezone

from usability.selectors.shapes import Mark, Strip

STRIP_LEFT, STRIP_RIGHT = 4.0, 268.0
STRIP_FLOOR, STRIP_BAR = 31.0, 60.0
STRIP_GAP = 4.0  # minimum gap between answers (10 wide): a quiz may submit twenty at once
TIMELINE_LEFT, TIMELINE_RIGHT, TIMELINE_WIDTH = 112.0, 790.0, 800.0
HALF_A_LABEL = 18.0  # half the width of a tick's label, which is centred on the tick


@dataclass(frozen=True, slots=True)
class Placed:
    """A positioned mark on a chart.

    `x` is its centre, or the left end of a pause. `width` is set for a pause, and `height` for a bar.
    """

    kind: str
    x: float
    y: float = 0.0
    width: float = 0.0
    height: float = 0.0


def placed_on_strip(strip: Strip) -> tuple[Placed, ...]:
    """Position the marks of an activity strip, which is 272 units wide with the latest on the right."""
    scale = (STRIP_RIGHT - STRIP_LEFT) / strip.length_s
    has_answers = any(mark.kind in {"right", "wrong"} for mark in strip.marks)
    places = []
    for mark, x in zip(strip.marks, _spread(strip.marks, scale), strict=True):
        if x < STRIP_LEFT:
            continue
        if mark.kind == "pause":
            left = max(STRIP_LEFT, x - mark.size * scale)
            places.append(Placed("pause", round(left, 1), width=round(x - left, 1)))
        elif mark.kind == "corrections":
            height = round(min(STRIP_FLOOR - 1, STRIP_BAR * mark.size), 1)
            kind = "over" if strip.usual_high is not None and mark.size > strip.usual_high else "fill"
            if kind == "over" or not has_answers:  # normal corrections would only hide the answers
                places.append(Placed(kind, x, y=STRIP_FLOOR - height, height=height))
        else:
            places.append(Placed(mark.kind, x))
    return tuple(places)


def _spread(marks: tuple[Mark, ...], scale: float) -> list[float]:
    """Return the x of each mark, shifting an answer to the left where the next one would hide it."""
    xs = [round(STRIP_RIGHT - mark.at_s * scale, 1) for mark in marks]
    answers = sorted(
        (n for n, mark in enumerate(marks) if mark.kind in {"right", "wrong"}), key=xs.__getitem__
    )
    for later, earlier in pairwise(reversed(answers)):
        xs[earlier] = min(xs[earlier], round(xs[later] - STRIP_GAP, 1))
    return xs


def band_on_strip(strip: Strip) -> tuple[float, float] | None:
    """Return the top and height of the student's usual range of corrections, or None if it is unknown."""
    if strip.usual_low is None or strip.usual_high is None:
        return None
    low, high = (min(STRIP_FLOOR - 1, STRIP_BAR * share) for share in (strip.usual_low, strip.usual_high))
    return round(STRIP_FLOOR - high, 1), round(high - low, 1)


@dataclass(frozen=True, slots=True)
class Axis:
    """A time axis. Each of its `ticks` is (x, time)."""

    start: datetime
    end: datetime
    ticks: tuple[tuple[float, datetime], ...]

    # A centred label further right than this would be cut off, so it is right-aligned to its tick instead.
    last_middle = TIMELINE_WIDTH - HALF_A_LABEL

    def x(self, moment: datetime) -> float:
        """Return the x of `moment`, clamped to the chart."""
        span = (self.end - self.start).total_seconds()
        share = (moment - self.start).total_seconds() / span
        return round(TIMELINE_LEFT + min(1.0, max(0.0, share)) * (TIMELINE_RIGHT - TIMELINE_LEFT), 1)


TICK_STEPS = [timedelta(minutes=m) for m in (1, 2, 5, 10, 15, 30, 60, 120, 240, 480, 1440)]


def axis(start: datetime, end: datetime) -> Axis:
    """Return an axis from `start` to `end` with at most ten ticks, at round times in the current time zone."""
    step = next((step for step in TICK_STEPS if (end - start) / step <= 10), TICK_STEPS[-1])
    midnight = timezone.localtime(start).replace(hour=0, minute=0, second=0, microsecond=0)
    # At a DST change a local time occurs twice or not at all. Try both folds of each time, and keep those
    # that the clock really showed as a round time.
    clocks = (midnight + n * step for n in range((end - start + timedelta(hours=26)) // step + 1))
    stamps = {clock.replace(fold=fold).timestamp() for clock in clocks for fold in (0, 1)}
    shown = (datetime.fromtimestamp(stamp, midnight.tzinfo) for stamp in sorted(stamps))
    moments = [
        moment
        for moment in shown
        if start <= moment.astimezone(UTC) <= end and not (moment - midnight) % step
    ]
    plain = Axis(start, end, ())
    ticks = tuple((plain.x(moment), moment) for moment in moments)
    return Axis(start, end, tuple(tick for tick in ticks if tick[0] >= TIMELINE_LEFT + HALF_A_LABEL))
