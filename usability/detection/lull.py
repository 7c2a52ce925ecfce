"""Whether an absence is the pupil's own, judged by what the class does meanwhile.

Asked whenever idle or away is said, which is each minute. It looks at the pupils who were active in the five minutes
before this one stopped, or since.

A *lull*: at least `max(lull_minimum, lull_share x these)` (5, two thirds) have stopped in the middle of their work, with
an item open or the app out of sight, for half as long at least. The bell has rung, the teacher explains, the network is
down: the silence is no signal of anybody. Who stopped at a completion or a wrong answer has a reason of their own and
excuses nobody's idling: the last ones at a quiz are told, and so is a class that is stuck. Who stopped at a right answer
may be done as well, and excuses only those who went idle within `TOGETHER_MS` (1 min) of that. Who does not come back with
the others is told `AFTER_MS` (2 min) after the lull was last seen.

A *group*: half that share has stopped in the middle of their work within `TOGETHER_MS` of this pupil. An access point has
failed, the teacher explains at one table, or they are stuck at the same place. Nothing tells which, so idle is said, weakly.

*No lesson*: they are fewer than a quarter of the roster. Homework ends by closing the app, so away stays weak.

Source: alarms that follow from one known state of the plant are suppressed together (state-based alarming, ISA-18.2).
"""

from collections.abc import Iterable
from typing import Literal, NamedTuple

from usability.detection.kinds import SignalFamily
from usability.detection.policy import EpisodePolicy
from usability.detection.signals import Signal

BEFORE_MS = 300_000
AFTER_MS = 120_000
TOGETHER_MS = 60_000
LESSON_SHARE = 0.25

Setting = Literal["lesson", "lull", "group", "no_lesson"]


class Classmate(NamedTuple):
    """When a pupil last did something, in unix ms; whether that left work unfinished, and was a reason to stop."""

    last_activity_ms: int
    is_unfinished: bool
    has_own_reason: bool


def setting_of(signal: Signal, pupils: Iterable[Classmate], enrolled: int, policy: EpisodePolicy) -> Setting:
    """Of the absence that `signal` tells of. `pupils` has each once, the signal's own too; `enrolled` 0: no roster."""
    halfway_ms = (signal.since_ms + signal.at_ms) // 2
    there = [pupil for pupil in pupils if pupil.last_activity_ms >= signal.since_ms - BEFORE_MS]
    stopped = [pupil for pupil in there if pupil.last_activity_ms <= halfway_ms]
    if signal.family == SignalFamily.PAUSE:
        stopped = [
            pupil
            for pupil in stopped
            if not pupil.has_own_reason
            and (pupil.is_unfinished or abs(pupil.last_activity_ms - signal.since_ms) <= TOGETHER_MS)
        ]
    else:
        stopped = [pupil for pupil in stopped if pupil.is_unfinished]
    if len(stopped) >= max(policy.lull_minimum, policy.lull_share * len(there)):
        return "lull"
    if signal.family == SignalFamily.PAUSE:
        together = sum(
            pupil.is_unfinished and abs(pupil.last_activity_ms - signal.since_ms) <= TOGETHER_MS
            for pupil in stopped
        )
        if together >= max(policy.lull_minimum, policy.lull_share / 2 * len(there)):
            return "group"
    return "no_lesson" if len(there) < LESSON_SHARE * enrolled else "lesson"
