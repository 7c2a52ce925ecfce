"""Proportions and their differences, with confidence intervals that are valid for small samples."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from statistics import fmean, harmonic_mean, variance
from typing import Any

Z_95 = 1.959963984540054
# The terms of Student's t as a series in 1 / degrees of freedom, at Z_95 (Abramowitz and Stegun 26.7.5).
_T_95_TERMS = (Z_95, 2.3723, 2.8225, 2.5558, 1.5895)


def t_95(degrees: int) -> float:
    """Return what replaces `Z_95` if the variance is estimated. It is within 1 % from two degrees of freedom."""
    return sum(term / degrees**power for power, term in enumerate(_T_95_TERMS))


@dataclass(frozen=True, slots=True)
class Share:
    """A proportion: `right` successes out of `n`. Its value and interval are None if `n` is 0.

    `right` is fractional for a mean of `n` proportions. `design_effect` is the variance relative to that of `n`
    independent yes-or-no trials, and affects only the interval.
    """

    right: float
    n: int
    design_effect: float = 1.0

    @property
    def value(self) -> float | None:
        """The proportion, or None if `n` is 0."""
        return self.right / self.n if self.n else None

    def interval(self) -> tuple[float, float] | None:
        """Return the 95 % score interval (Wilson 1927), which stays within 0..1 and suits small counts."""
        if not self.n:
            return None
        share, z2 = self.right / self.n, Z_95**2 * self.design_effect
        middle = (share + z2 / (2 * self.n)) / (1 + z2 / self.n)
        spread = max(0.0, share * (1 - share)) / self.n + z2 / (4 * self.n**2)
        half = sqrt(z2 * spread) / (1 + z2 / self.n)
        # Rounding errors must not put the proportion outside its own interval.
        return min(share, max(0.0, middle - half)), max(share, min(1.0, middle + half))

    def as_json(self) -> dict[str, Any]:
        """Return the stored form: share, n, low and high."""
        low, high = self.interval() or (None, None)
        return {"share": self.value, "n": self.n, "low": low, "high": high}

    @classmethod
    def from_json(cls, stored: dict[str, Any] | None) -> Share:
        """Read what `as_json` wrote. A missing value gives 0 out of 0."""
        found = stored or {}
        n = int(found.get("n") or 0)
        return cls((found.get("share") or 0.0) * n, n)


@dataclass(frozen=True, slots=True)
class Gap:
    """A difference with its 95 % interval."""

    value: float
    low: float
    high: float

    def as_json(self) -> dict[str, float]:
        """Return the stored form of a difference between two proportions, which lies within -1..1."""
        return {"value": self.value, "low": max(-1.0, self.low), "high": min(1.0, self.high)}


def gap(before: Share, after: Share) -> Gap | None:
    """Return `after` minus `before`, or None if either is empty.

    The interval is built from the two Wilson intervals (Newcombe 1998, method 10).
    """
    after_interval, before_interval = after.interval(), before.interval()
    if after_interval is None or before_interval is None or after.value is None or before.value is None:
        return None
    value = after.value - before.value
    low = value - sqrt((after.value - after_interval[0]) ** 2 + (before_interval[1] - before.value) ** 2)
    high = value + sqrt((after_interval[1] - after.value) ** 2 + (before.value - before_interval[0]) ** 2)
    return Gap(value, max(-1.0, low), min(1.0, high))


def gap_of_gaps(one: Gap, other: Gap) -> Gap:
    """Return `one` minus `other`, two independent differences, by the square-and-add rule (Zou and Donner 2008)."""
    value = one.value - other.value
    low = value - sqrt((one.value - one.low) ** 2 + (other.high - other.value) ** 2)
    high = value + sqrt((one.high - one.value) ** 2 + (other.value - other.low) ** 2)
    return Gap(value, low, high)


def mean_gap(differences: Sequence[float], *, variance_min: float = 0.0) -> Gap:
    """Return the mean of at least three paired differences, with Student's t interval."""
    size, mean = len(differences), fmean(differences)
    half = t_95(size - 1) * sqrt(max(variance_min, variance(differences)) / size)
    return Gap(mean, mean - half, mean + half)


def dispersion(proportions: Sequence[float]) -> float:
    """Return the variance of `proportions` relative to yes-or-no trials with the same mean, from 0 to 1.

    This is the quasi-binomial estimate (Wedderburn 1974). It is at least 3 / n, because n steady values do not
    rule out outliers that are rarer than that (the rule of three).
    """
    size = len(proportions)
    if size <= 3:
        return 1.0
    found, mean = variance(proportions), fmean(proportions)
    return max(3 / size, found / max(found, mean * (1 - mean)) if found else 0.0)


def pooled(parts: Sequence[Share], *, groups: int = 1) -> Share:
    """Pool several proportions into one whose `n` is the effective sample size.

    Answers within one part are correlated, so their number overstates the information in them. It is divided
    by the design effect: the variance between the parts over that of independent answers (Kish 1965; ratio
    estimator). The result is at most the total count, and at least the number of parts.

    A few parts give only a rough variance, so the size is also multiplied by (z / t)² (Korn and Graubard 1998).
    If the result serves only to compare `groups` pools of as many parts, their degrees of freedom add up.
    """
    counted = [part for part in parts if part.n]
    total = sum(part.n for part in counted)
    if not total:
        return Share(0, 0)
    share = sum(part.right for part in counted) / total
    size = len(counted)
    if size == 1:
        return Share(share, 1)
    between = size / (size - 1) * sum((part.right - share * part.n) ** 2 for part in counted) / total**2
    # The fallback for zero variance between parts. Equal proportions strictly between 0 and 1 show no
    # correlation, so every answer counts. At 0 or 1 the correlation cannot be estimated, so each part counts
    # once.
    fallback_n = total if 0 < share < 1 else size
    shrinkage = (Z_95 / t_95(groups * (size - 1))) ** 2
    effective_n = shrinkage * share * (1 - share) / between if between > 0 else fallback_n
    n = int(min(total, max(size, effective_n)))
    return Share(share * n, n)


def averaged(parts: Sequence[Share]) -> Share:
    """Pool non-empty proportions with equal weights, so that one large part cannot outweigh the others."""
    # An unweighted mean is as precise as if every part had the harmonic mean of their sizes.
    n = round(harmonic_mean([part.n for part in parts])) if parts else 0
    return pooled([Share(part.right / part.n * n, n) for part in parts])
