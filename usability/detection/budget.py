"""A classroom's alert budget, which decides whether an alert interrupts the teacher or is only listed.

The budget is a token bucket. Credit is counted in integer milliseconds, so equal inputs give equal states. No
alert is dropped: one that does not interrupt stays in the ranked list.
"""

from typing import Literal

import msgspec

from usability.detection.kinds import AlertSeverity, SignalFamily
from usability.detection.policy import BudgetPolicy, QuietHours

MINUTE_MS = 60_000
DAY_MINUTES = 1440
# 1 January 1970 was a Thursday.
EPOCH_WEEKDAY = 3
# Web processes cache the roster for 20 s, so they all know of a new lesson after this long.
LESSON_KNOWN_AFTER_MS = 25_000

HeldBack = Literal[
    "",
    "info",
    "budget",
    "quiet_hours",
    "snoozed",
    "paused",
    "class_card",
    "already_told",
    "comparison",
    "dismissed",
    "not_in_class",
]


class Interval(msgspec.Struct, frozen=True, gc=False):
    """A time interval, such as a lesson during which a student's metrics go to another class."""

    since_ms: int
    until_ms: int

    @property
    def known_ms(self) -> int:
        """The time from which no metric is routed by a roster cached before the interval began."""
        return self.since_ms + LESSON_KNOWN_AFTER_MS


class Controls(msgspec.Struct, frozen=True, kw_only=True):
    """The teacher's current settings and the timetable. Times are Unix ms, or 0 if not set."""

    paused_until_ms: int = 0
    snoozed_until_ms: dict[str, int] = {}  # by student id
    # By episode or class card id: the interval in which the teacher's response keeps it from interrupting.
    answered: dict[str, Interval] = {}
    elsewhere: dict[str, list[Interval]] = {}  # by student id: lessons in other classes
    lesson_ends_ms: int = 0  # the end of this class's latest lesson
    utc_offset_minutes: int = 0  # the school's time zone, for quiet hours


class Budget(msgspec.Struct, frozen=True):
    """The token bucket: `credit_ms` of accumulated time as of `at_ms`. An interruption costs one interval."""

    credit_ms: int
    at_ms: int
    policy: BudgetPolicy | None = None  # what the credit was counted under; None until it is first used


class Verdict(msgspec.Struct, frozen=True):
    """Whether an alert interrupts and, if not, why it is only listed."""

    interrupts: bool
    held_back: HeldBack = ""


INTERRUPTS = Verdict(True)


def full(policy: BudgetPolicy) -> Budget:
    """Return a full bucket, as at the start of a lesson."""
    return Budget(credit_ms=policy.burst * policy.interval_s * 1000, at_ms=0)


def decide(
    budget: Budget,
    *,
    now_ms: int,
    severity: AlertSeverity,
    family: SignalFamily | None,
    student_id: str,
    is_in_class_card: bool,
    policy: BudgetPolicy,
    quiet_hours: tuple[QuietHours, ...],
    controls: Controls,
) -> tuple[Budget, Verdict]:
    """Decide whether an alert interrupts now, and return the updated bucket with the verdict.

    `family` is None for a class card. A help request bypasses snooze, pause and budget, and a critical alert
    bypasses snooze and budget. Nothing interrupts during quiet hours. Reference signals and info alerts never
    do.
    """
    asked = family == SignalFamily.HELP
    is_urgent = asked or severity == AlertSeverity.CRITICAL
    if family == SignalFamily.REFERENCE:
        return budget, Verdict(False, "comparison")
    if is_quiet(now_ms, quiet_hours, controls.utc_offset_minutes):
        return budget, Verdict(False, "quiet_hours")
    if now_ms < controls.paused_until_ms and not asked:
        return budget, Verdict(False, "paused")
    if is_urgent:
        return budget, INTERRUPTS
    if severity == AlertSeverity.INFO:
        return budget, Verdict(False, "info")
    if now_ms < controls.snoozed_until_ms.get(student_id, 0):
        return budget, Verdict(False, "snoozed")
    if is_in_class_card:
        return budget, Verdict(False, "class_card")
    return _spend(budget, now_ms, policy)


def is_quiet(now_ms: int, quiet_hours: tuple[QuietHours, ...], utc_offset_minutes: int) -> bool:
    """Return whether `now_ms` is in quiet hours. A period across midnight belongs to the day it starts on."""
    minutes = now_ms // MINUTE_MS + utc_offset_minutes
    minute, weekday = minutes % DAY_MINUTES, (minutes // DAY_MINUTES + EPOCH_WEEKDAY) % 7
    return any(_covers(hours, minute, weekday) for hours in quiet_hours)


def _covers(hours: QuietHours, minute: int, weekday: int) -> bool:
    start, end = _minute_of_day(hours.start), _minute_of_day(hours.end)
    if start < end:
        return weekday in hours.days and start <= minute < end
    return (weekday in hours.days and minute >= start) or ((weekday - 1) % 7 in hours.days and minute < end)


def _minute_of_day(clock: str) -> int:
    hour, minute = clock.split(":")
    return int(hour) * 60 + int(minute)


def _spend(budget: Budget, now_ms: int, policy: BudgetPolicy) -> tuple[Budget, Verdict]:
    cost_ms = policy.interval_s * 1000
    gained_ms = max(0, now_ms - budget.at_ms)
    credit_ms = min(policy.burst * cost_ms, _credit_under(policy, budget) + gained_ms)
    if credit_ms < cost_ms:
        return Budget(credit_ms, now_ms, policy), Verdict(False, "budget")
    return Budget(credit_ms - cost_ms, now_ms, policy), INTERRUPTS


def _credit_under(policy: BudgetPolicy, budget: Budget) -> int:
    """Return the credit in terms of `policy`, which may be new. The number of interruptions used carries over."""
    before = budget.policy or policy
    used_ms = (full(before).credit_ms - budget.credit_ms) * policy.interval_s // before.interval_s
    return max(0, full(policy).credit_ms - used_ms)
