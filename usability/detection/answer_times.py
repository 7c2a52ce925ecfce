"""How long answers take: a pupil's clock, used by the rules about pace, and what a class takes for an item."""

from statistics import median

import msgspec

from usability.detection.kinds import MetricType
from usability.detection.observations import Observation
from usability.detection.packing import digest, encoded

TOGETHER_MS = 200  # nobody answers so fast: a quiz that is handed in whole tells its answers one by one
SHORTEST_MS = 500
LONGEST_MS = 1_800_000  # longer than half an hour is an absence, not work
BEGINS = frozenset({MetricType.NAVIGATION, MetricType.FOCUS, MetricType.COMPLETION, MetricType.HINT})
ITEMS_KEPT = 512  # items of a class whose times are remembered, the latest answered
ITEMS_A_PUPIL = 128  # items that one pupil's day adds a time to: too few to push out those of the others
TIMES_KEPT = 9  # the latest right answers to each, one of a pupil a day
TIMES_NEEDED = 4
LISTENS = BEGINS | {MetricType.ANSWER, MetricType.BLUR}


class AnswerClock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """When the work on the present answer began; 0: not known."""

    from_ms: int = 0

    def after(self, observation: Observation) -> "AnswerClock":
        """The clock after one observation of a type in `LISTENS`; the app out of sight stops it."""
        is_blur = observation.metric_type == MetricType.BLUR
        return AnswerClock(0 if is_blur else max(self.from_ms, observation.at_ms))

    def took_ms(self, answer: Observation) -> int | None:
        """How long this answer took: what the app says, else since work on it began; None: not known."""
        took_ms = answer.duration_ms
        if took_ms is None and 0 < self.from_ms <= answer.at_ms - TOGETHER_MS:
            took_ms = answer.at_ms - self.from_ms
        if took_ms is None or took_ms > LONGEST_MS:
            return None
        return max(SHORTEST_MS, took_ms)


ItemTimes = dict[int, bytes]
"""What the latest right answers to items took, the item answered longest ago first.

By the digest of app and item, and encoded: with its name and as a tuple an item takes four times the memory.
"""


def times_of(times: ItemTimes, app_name: str, item: str) -> tuple[int, ...]:
    """What the latest right answers to an item took in ms, the oldest first."""
    known = times.get(digest(app_name, item))
    return msgspec.msgpack.decode(known, type=tuple[int, ...]) if known else ()


def with_time(times: ItemTimes, app_name: str, item: str, took_ms: int) -> ItemTimes:
    """The times after one more right answer; beyond `ITEMS_KEPT` the item answered longest ago is forgotten."""
    key, after = digest(app_name, item), dict(times)
    after.pop(key, None)
    if len(after) >= ITEMS_KEPT:
        del after[next(iter(after))]
    after[key] = encoded((*times_of(times, app_name, item), took_ms)[-TIMES_KEPT:])
    return after


def usual_ms(times_ms: tuple[int, ...]) -> float | None:
    """The median of what right answers to an item took; None: too few are known."""
    return median(times_ms) if len(times_ms) >= TIMES_NEEDED else None
