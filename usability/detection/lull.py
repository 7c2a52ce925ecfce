"""A lull: most of the class has stopped with this pupil, so the silence is the lesson's and no signal of anybody.

The bell has rung, the teacher explains, the network is down. Rule: when idle or away would be raised, look at the
pupils who were active in the five minutes before this one stopped, or since. It is a lull where at least
`max(lull_minimum, lull_share x these)` (5, two thirds) have stopped in the middle of their work, with an item open or
the app out of sight, for half as long at least. Who has finished has not stopped: the last ones at a quiz are told.
Idle and away are said again each minute, and so this is asked again. Who does not come back with the others is told
`AFTER_MS` (2 min) after the lull was last seen.
Source: alarms that follow from one known state of the plant are suppressed together (state-based alarming, ISA-18.2).
"""

from collections.abc import Iterable
from typing import NamedTuple

from usability.detection.policy import EpisodePolicy
from usability.detection.signals import Signal

BEFORE_MS = 300_000
AFTER_MS = 120_000


class Classmate(NamedTuple):
    """When a pupil last did something, in unix ms, and whether that left work unfinished."""

    last_activity_ms: int
    is_unfinished: bool


def is_lull(signal: Signal, pupils: Iterable[Classmate], policy: EpisodePolicy) -> bool:
    """Whether the class shares the absence that `signal` tells of; `pupils` has each once, the signal's own too."""
    halfway_ms = (signal.since_ms + signal.at_ms) // 2
    there = [pupil for pupil in pupils if pupil.last_activity_ms >= signal.since_ms - BEFORE_MS]
    stopped = sum(pupil.is_unfinished and pupil.last_activity_ms <= halfway_ms for pupil in there)
    return stopped >= max(policy.lull_minimum, policy.lull_share * len(there))
