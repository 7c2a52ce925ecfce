"""Comparison of the alerts that two policies raise from the same metrics, with each other and teachers' labels.

The module is pure: it takes alerts and returns counts and examples.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from usability.backtest.replay import Outcome, Raised
from usability.proportions import Share, pooled

EXAMPLES = 25
# Two alerts of the same student and family are about the same struggle if they overlap or open within this
# time of each other.
SAME_STRUGGLE_MS = 300_000
BIN_MS = 300_000

type Key = tuple[str, str, str, str]


@dataclass(frozen=True, slots=True)
class Label:
    """A teacher's verdict on an alert that was really raised. `is_problem` is False for "not a problem"."""

    student_id: str
    app_name: str
    family: str
    onset_ms: int
    is_problem: bool


@dataclass(frozen=True, slots=True)
class Pair:
    """An alert under the present profile, and the corresponding alert under the candidate."""

    before: Raised
    after: Raised


@dataclass(slots=True)
class Difference:
    """How the candidate's alerts differ from the present ones in one classroom."""

    kept: list[Pair] = field(default_factory=list)
    moved: list[Pair] = field(default_factory=list)
    new: list[Raised] = field(default_factory=list)
    lost: list[Raised] = field(default_factory=list)


def difference(before: Sequence[Raised], after: Sequence[Raised], *, hold_ms: int) -> Difference:
    """Match alerts of the same student, app and family by time. A pair more than `hold_ms` apart has moved."""
    found = Difference()
    after_by_key = _by_key(after)
    for key, own in _by_key(before).items():
        others = after_by_key.pop(key, [])
        pairs = [Pair(one, other) for one in own for other in others if _is_same_struggle(one, other)]
        # Match the closest pairs first, or an alert could take the next alert's partner.
        for pair in sorted(pairs, key=_apart_ms):
            if pair.before in own and pair.after in others:
                own.remove(pair.before)
                others.remove(pair.after)
                (found.moved if _apart_ms(pair) > hold_ms else found.kept).append(pair)
        found.lost += own
        found.new += others
    found.new += [one for others in after_by_key.values() for one in others]
    found.new.sort(key=_opening_order)
    found.lost.sort(key=_opening_order)
    found.moved.sort(key=lambda pair: _opening_order(pair.before))
    return found


def _apart_ms(pair: Pair) -> int:
    return abs(pair.after.opened_ms - pair.before.opened_ms)


def _opening_order(alert: Raised) -> tuple[int, str]:
    return alert.opened_ms, alert.key


def _by_key(raised: Iterable[Raised]) -> dict[Key, list[Raised]]:
    found: dict[Key, list[Raised]] = defaultdict(list)
    for alert in raised:
        topic = alert.item if not alert.student_id else ""
        found[(alert.student_id, alert.app_name, alert.family, topic)].append(alert)
    return found


def _is_same_struggle(alert: Raised, other: Raised) -> bool:
    if abs(alert.opened_ms - other.opened_ms) <= SAME_STRUGGLE_MS:
        return True
    overlap = min(_end_ms(alert), _end_ms(other)) - max(alert.onset_ms, other.onset_ms)
    return overlap > 0


def _end_ms(alert: Raised) -> int:
    return alert.closed_ms or alert.opened_ms + SAME_STRUGGLE_MS


def matched(raised: Iterable[Raised], labels: Sequence[Label]) -> list[bool]:
    """Return, for each label, whether `raised` contains the labelled alert.

    A label matches an alert of the same student, app and family that began within five minutes of it or was
    open at the time.
    """
    by_key = _by_key(raised)
    return [
        any(
            abs(one.onset_ms - label.onset_ms) <= SAME_STRUGGLE_MS
            or one.onset_ms <= label.onset_ms <= _end_ms(one)
            for one in by_key.get((label.student_id, label.app_name, label.family, ""), ())
        )
        for label in labels
    ]


def precision_of(labels: Iterable[Label]) -> dict[str, Any]:
    """Return the share of labelled alerts that were a real problem, with its 95 % interval and the counts.

    The interval allows for a teacher's tendency to judge all of one student's alerts alike.
    """
    by_student: dict[str, list[bool]] = defaultdict(list)
    for label in labels:
        by_student[label.student_id].append(label.is_problem)
    parts = [Share(sum(verdicts), len(verdicts)) for verdicts in by_student.values()]
    total = Share(sum(part.right for part in parts), sum(part.n for part in parts))
    low, high = pooled(parts).interval() or (None, None)
    return {
        "precision": total.value,
        "n": total.n,
        "problems": total.right,
        "dismissed": total.n - total.right,
        "low": low,
        "high": high,
    }


def bins_with_work(at_ms: Iterable[int]) -> set[int]:
    """Return the five-minute bins in which any metric was reported. Twelve of them make a class-hour."""
    return {moment // BIN_MS for moment in at_ms}


@dataclass(slots=True)
class Tally:
    """The totals of one side (present or candidate) over all classrooms."""

    raised: int = 0
    interrupting: int = 0
    by_family: Counter[str] = field(default_factory=Counter)
    labels: list[Label] = field(default_factory=list)

    def add(self, outcome: Outcome, labels: Iterable[Label]) -> None:
        """Add the results of one classroom, and the labels that match its alerts."""
        self.raised += len(outcome.raised)
        self.interrupting += sum(one.interrupts for one in outcome.raised)
        self.by_family.update(one.family for one in outcome.raised)
        self.labels += labels

    def as_json(self, class_hours: float) -> dict[str, Any]:
        """Return the counts and rates. Rates are None if `class_hours` is 0."""
        return {
            "alerts": self.raised,
            "interrupting": self.interrupting,
            "listed": self.raised - self.interrupting,
            "alerts_per_class_hour": _rate(self.raised, class_hours),
            "interrupting_per_class_hour": _rate(self.interrupting, class_hours),
            "by_family": dict(sorted(self.by_family.items())),
            "against_teachers": precision_of(self.labels),
        }


def _rate(count: int, hours: float) -> float | None:
    return round(count / hours, 3) if hours else None
