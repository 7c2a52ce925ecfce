"""Answer durations for the pace detectors: a timer per student, and the class's usual time per item."""

from statistics import median

import msgspec

from usability.detection.kinds import WITHIN_ITEM, MetricType
from usability.detection.observations import Observation
from usability.detection.packing import digest, encoded

TOGETHER_MS = 200  # Nobody answers this fast. Such answers come from a quiz that was submitted all at once.
SHORTEST_MS = 500
LONGEST_MS = 1_800_000  # longer than half an hour is an absence, not work
BEGINS = frozenset({MetricType.NAVIGATION, MetricType.FOCUS, MetricType.COMPLETION, MetricType.HINT})
ITEMS_KEPT = 512  # per class; the most recently answered items are kept
# The most items that one student can add a time to in a day, so that nobody can evict everyone else's.
ITEMS_A_PUPIL = 128
TIMES_KEPT = 9  # per item: the latest right answers, at most one per student and day
TIMES_NEEDED = 4
LISTENS = BEGINS | {MetricType.ANSWER, MetricType.BLUR}


class AnswerClock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The time at which work on the current answer began, or 0 if unknown."""

    from_ms: int = 0

    def after(self, observation: Observation) -> AnswerClock:
        """Return the clock after an observation of a type in `LISTENS`. A blur resets it to unknown.

        So does a step within an item: the time from there to the answer is only the last part of the work.
        """
        is_unknown = observation.metric_type == MetricType.BLUR or observation.element == WITHIN_ITEM
        return AnswerClock(0 if is_unknown else max(self.from_ms, observation.at_ms))

    def took_ms(self, answer: Observation) -> int | None:
        """Return the answer's duration as reported by the app, else as measured here, or None if unknown."""
        took_ms = answer.duration_ms
        if took_ms is None and 0 < self.from_ms <= answer.at_ms - TOGETHER_MS:
            took_ms = answer.at_ms - self.from_ms
        if took_ms is None or took_ms > LONGEST_MS:
            return None
        return max(SHORTEST_MS, took_ms)


type ItemTimes = dict[int, bytes]
"""The durations of the latest right answers to each item, least recently answered item first.

Keys are digests of app and item, and values are msgpack. Names and tuples would take four times the memory.
"""


def times_of(times: ItemTimes, app_name: str, item: str) -> tuple[int, ...]:
    """Return the durations in ms of the latest right answers to an item, oldest first."""
    known = times.get(digest(app_name, item))
    return msgspec.msgpack.decode(known, type=tuple[int, ...]) if known else ()


def with_time(times: ItemTimes, app_name: str, item: str, took_ms: int) -> ItemTimes:
    """Return `times` with one more duration, evicting the least recently answered item beyond `ITEMS_KEPT`."""
    key, after = digest(app_name, item), dict(times)
    after.pop(key, None)
    if len(after) >= ITEMS_KEPT:
        del after[next(iter(after))]
    after[key] = encoded((*times_of(times, app_name, item), took_ms)[-TIMES_KEPT:])
    return after


def usual_ms(times_ms: tuple[int, ...]) -> float | None:
    """Return the median of an item's durations, or None if there are too few."""
    return median(times_ms) if len(times_ms) >= TIMES_NEEDED else None
