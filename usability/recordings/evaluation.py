"""Offline evaluation of how well the wheel-spinning score ranks students, on recorded attempt sequences.

The score is the one that the `wheel_spin_risk` detector uses in production, computed after each answer. It
depends on the student's own earlier attempts and, for the difficulty of a skill, on the students earlier in
the file. A student-skill pair is *decided* if the skill was mastered (three right in a row) within ten
opportunities, or had at least ten. It is *wheel-spinning* if it was not mastered within the first ten (Beck
and Gong 2013).
"""

import random
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from usability.detection.detectors.wheel_spin_risk import DETECTOR
from usability.detection.practice import (
    MASTERY_RUN,
    NO_NORMS,
    NO_PRACTICE,
    SPINNING_AFTER,
    learned,
)
from usability.detection.skill_detector import Standing
from usability.recordings.formats import Sequence

JUDGED_AFTER = (4, 5, 6)

type Pair = tuple[str, int, str]


@dataclass(frozen=True, slots=True)
class Score:
    """The score after a student's `k`-th attempt at a skill. `place` is the index of the sequence in its file.

    `is_flagged` tells whether the detector's signal is then raised, with the default parameters.
    """

    student: str
    skill: str
    k: int
    score: float
    correct: bool
    place: int
    is_flagged: bool = False

    @property
    def pair(self) -> Pair:
        """The key of the student-skill pair.

        A repeated student index, as in concatenated files, is a new student.
        """
        return self.student, self.place, self.skill


@dataclass(frozen=True, slots=True)
class Sample:
    """A decided pair that was not yet mastered after k attempts: its score at that point and its final outcome.

    `student` must be unique to a student, which an index alone is not.
    """

    student: str
    score: float
    is_spinning: bool
    is_flagged: bool = False


@dataclass(frozen=True, slots=True)
class Interval:
    """A statistic with its 95 % bootstrap interval, resampled by student. Undefined values are NaN."""

    value: float
    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Quality:
    """The score's quality after `k` attempts: ROC AUC, and precision, recall and flagged share of the signal."""

    k: int
    pairs: int
    students: int
    spinning: int
    auc: Interval
    precision: Interval
    recall: Interval
    flagged: Interval


def scores(sequences: Iterable[Sequence]) -> Iterator[Score]:
    """Yield the score after each attempt, in file order. As in production, one without a skill is left out."""
    norms, params = NO_NORMS, DETECTOR.Params()
    for place, sequence in enumerate(sequences):
        practice, flagged_skill = NO_PRACTICE, None
        # Counted here, because the detector only remembers a limited number of skills.
        tries: Counter[str] = Counter()
        for attempt in sequence.attempts:
            if not attempt.skill:
                continue
            practice = practice.after(attempt.skill, correct=attempt.correct, norms=norms)
            tries[attempt.skill] += 1
            standing = Standing(attempt.skill, practice, norms)
            # A raised signal lasts down to a lower score, so no single threshold reproduces it.
            finding = DETECTOR.evaluate(standing, params, is_raised=attempt.skill == flagged_skill)
            flagged_skill = attempt.skill if finding else None
            yield Score(
                student=sequence.student,
                skill=attempt.skill,
                k=tries[attempt.skill],
                score=standing.score(),
                correct=attempt.correct,
                place=place,
                is_flagged=finding is not None,
            )
        norms = learned(norms, practice)


class Collector:
    """An accumulator of scores that determines which pairs are decided."""

    def __init__(self) -> None:
        self._scores: dict[Pair, list[Score]] = defaultdict(list)
        self._runs: dict[Pair, int] = defaultdict(int)
        self._mastered_at: dict[Pair, int] = {}

    def add(self, score: Score) -> None:
        """Record a score. Attempts after the tenth are ignored, as they cannot change the outcome."""
        pair = score.pair
        if score.k > SPINNING_AFTER:
            return
        self._scores[pair].append(score)
        self._runs[pair] = self._runs[pair] + 1 if score.correct else 0
        if self._runs[pair] >= MASTERY_RUN:
            self._mastered_at.setdefault(pair, score.k)

    def judged(self, k: int) -> list[Sample]:
        """Return the decided pairs that had at least `k` attempts and were not mastered by then."""
        found = []
        for pair, kept in self._scores.items():
            mastered_at = self._mastered_at.get(pair)
            is_decided = mastered_at is not None or len(kept) >= SPINNING_AFTER
            if is_decided and len(kept) >= k and (mastered_at is None or mastered_at > k):
                then = kept[k - 1]
                found.append(Sample(str(then.place), then.score, mastered_at is None, then.is_flagged))
        return found


def quality(judged: list[Sample], *, k: int, resamples: int, seed: int) -> Quality:
    """Compute the quality after `k` attempts.

    A statistic is NaN if an outcome it needs never occurs. So is an interval without two students to resample.
    """
    ordered = _by_score(judged)
    students = sorted({each.student for each in judged})
    rng = random.Random(seed)
    whole = _statistics(ordered, dict.fromkeys(students, 1))
    resampled = [
        _statistics(ordered, Counter(rng.choices(students, k=len(students))))
        for _ in range(resamples if len(students) > 1 else 0)
    ]
    auc, precision, recall, flagged = (
        _interval(value, [each[place] for each in resampled]) for place, value in enumerate(whole)
    )
    return Quality(
        k=k,
        pairs=len(judged),
        students=len(students),
        spinning=sum(each.is_spinning for each in judged),
        auc=auc,
        precision=precision,
        recall=recall,
        flagged=flagged,
    )


def _by_score(judged: list[Sample]) -> list[list[Sample]]:
    """Group the pairs by score, lowest first."""
    groups: dict[float, list[Sample]] = defaultdict(list)
    for sample in judged:
        groups[sample.score].append(sample)
    return [groups[score] for score in sorted(groups)]


def _statistics(ordered: list[list[Sample]], weights: dict[str, int]) -> tuple[float, float, float, float]:
    """Return the AUC, precision, recall and flagged share, weighting each student by `weights`.

    The AUC is the probability that a wheel-spinning pair scores higher than another pair, with ties counting
    half.
    """
    below = wins = spinning_total = hits = flagged = 0.0
    for group in ordered:
        spinning = others = 0
        for sample in group:
            weight = weights.get(sample.student, 0)
            if sample.is_flagged:
                flagged += weight
                hits += weight * sample.is_spinning
            if sample.is_spinning:
                spinning += weight
            else:
                others += weight
        wins += spinning * (below + others / 2)
        below += others
        spinning_total += spinning
    nan = float("nan")
    return (
        wins / (spinning_total * below) if spinning_total and below else nan,
        hits / flagged if flagged else nan,
        hits / spinning_total if spinning_total else nan,
        flagged / (spinning_total + below) if spinning_total + below else nan,
    )


def _interval(value: float, resampled: list[float]) -> Interval:
    known = sorted(each for each in resampled if each == each)  # noqa: PLR0124  filters out NaN
    return Interval(value, _quantile(known, 0.025), _quantile(known, 0.975))


def _quantile(ordered: list[float], share: float) -> float:
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else float("nan")
