"""Lull detection: whether a student's inactivity is individual or shared with the class.

The check runs whenever idle or away is signalled, which is once a minute. It considers the *present*
students: those who were active in the five minutes before this student stopped, or since.

A *lull*: at least `max(lull_minimum, lull_share x present)` (5, two thirds) have stopped mid-work, with an
item open or the app in the background, for at least half as long as this student. The bell has rung, the
teacher is explaining or the network is down, so nobody's silence is a signal.
- Students who stopped after a completion or a wrong answer have their own reason and do not excuse anyone's
  idling. The last students in a quiz are therefore still reported, and so is a class that is stuck.
- Students who stopped after a right answer may simply be finished. They excuse only those who went idle
  within `TOGETHER_MS` (1 min) of them.
- A student who does not resume with the others is reported `AFTER_MS` (2 min) after the lull was last seen.

A *group*: half that share has stopped mid-work within `TOGETHER_MS` of this student. An access point may have
failed, the teacher may be explaining at one table, or they may be stuck at the same place. There is no
telling which, so idle is raised, but as a weak signal.

*No lesson*: less than a quarter of the roster is present. Homework ends by closing the app, so away stays
weak.

Source: alarms that follow from one known state of the plant are suppressed together (state-based alarming,
ISA-18.2).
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

AbsenceContext = Literal["lesson", "lull", "group", "no_lesson"]


class Classmate(NamedTuple):
    """A student's last activity in Unix ms, whether it left work unfinished, and whether it explains a stop."""

    last_activity_ms: int
    is_unfinished: bool
    has_own_reason: bool


def classify_absence(
    signal: Signal, pupils: Iterable[Classmate], enrolled: int, policy: EpisodePolicy
) -> AbsenceContext:
    """Classify the absence that `signal` reports.

    `pupils` has one entry per student, including the absent one. `enrolled` is 0 if there is no roster.
    """
    halfway_ms = (signal.since_ms + signal.at_ms) // 2
    present = [pupil for pupil in pupils if pupil.last_activity_ms >= signal.since_ms - BEFORE_MS]
    stopped = [pupil for pupil in present if pupil.last_activity_ms <= halfway_ms]
    if signal.family == SignalFamily.PAUSE:
        stopped = [
            pupil
            for pupil in stopped
            if not pupil.has_own_reason
            and (pupil.is_unfinished or abs(pupil.last_activity_ms - signal.since_ms) <= TOGETHER_MS)
        ]
    else:
        stopped = [pupil for pupil in stopped if pupil.is_unfinished]
    if len(stopped) >= max(policy.lull_minimum, policy.lull_share * len(present)):
        return "lull"
    if signal.family == SignalFamily.PAUSE:
        together = sum(
            pupil.is_unfinished and abs(pupil.last_activity_ms - signal.since_ms) <= TOGETHER_MS
            for pupil in stopped
        )
        if together >= max(policy.lull_minimum, policy.lull_share / 2 * len(present)):
            return "group"
    return "no_lesson" if len(present) < LESSON_SHARE * enrolled else "lesson"
