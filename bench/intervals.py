"""How often the 95 % intervals miss the truth, and how often a verdict is given with and without a real change.

Unlike `bench.placebo`, this needs no database: it draws correlated counts, whose true share is known, and
passes them to the functions that production uses. The correlations are assumptions, not measurements.

Run: python -m bench.intervals [--trials 2000]
"""

import argparse
import os
from collections import Counter
from collections.abc import Callable
from datetime import date
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import django

from bench.figures import report
from usability.proportions import Share
lazy from usability import effects
lazy from usability.backtest.compare import Label, precision_of
lazy from usability.effect_measures import UNCORRECTED, WORKING, BeforeAfter, MeasureSeries
lazy from usability.portal.trend_charts import _share_finding

type Trial = Callable[[Random], dict[str, bool]]
USUAL = 0.5


def clustered(rng: Random, share: float, n: int, correlation: float) -> Share:
    """Draw `n` trials, any two of which have this correlation (beta-binomial)."""
    weight = 1 / correlation - 1
    own = rng.betavariate(share * weight, (1 - share) * weight)
    return Share(sum(rng.random() < own for _ in range(n)), n)


def moment(rng: Random, rise: float = 0, pupils: int = 1) -> BeforeAfter:
    """Draw the answers around a moment."""
    return BeforeAfter(
        *(clustered(rng, share, pupils * rng.randint(10, 40), 0.2) for share in (USUAL, USUAL + rise))
    )


def is_missed(share: Share) -> bool:
    low, high = share.interval() or (0, 1)
    return not low <= USUAL <= high


def visit(rng: Random, *, correlation: float, rise: float = 0) -> dict[str, bool]:
    """Judge one visit. Each half minute repeats the last with probability `correlation` (a Markov chain)."""
    series, luck = MeasureSeries(WORKING), rng.random()
    for place in range(-20, 20):
        luck = luck if rng.random() < correlation else rng.random()
        series.counts[place] = Share(luck < USUAL + rise * (place >= 0), 1)
    own = series.around()
    verdict = effects.verdict_of(own.before, own.after)
    return {"missed": is_missed(own.before), "called": verdict in (effects.BETTER, effects.WORSE)}


def typing(rng: Random, *, correlation: float, rise: float = 0) -> dict[str, bool]:
    """Judge one visit to a pupil who types 40 keys in every half minute and corrects about 30 % of them.

    The pupil's accuracy varies by up to 20 points, and stays the same with probability `correlation`.
    """
    series, luck = MeasureSeries(UNCORRECTED), rng.uniform(-2 / 3, 2 / 3)
    for place in range(-20, 20):
        luck = luck if rng.random() < correlation else rng.uniform(-2 / 3, 2 / 3)
        corrected = (0.3 - rise * (place >= 0)) * (1 + luck)
        series.counts[place] = Share(clustered(rng, 1 - corrected, 40, 0.05).right / 40, 1)
    own = series.around()
    return {"called": effects.verdict_of(own.before, own.after) != effects.UNCLEAR}


def compared_visit(rng: Random, *, controls: int, rise: float = 0) -> dict[str, bool]:
    """Compare one visit with unhelped moments."""
    compared = effects.comparison_of_visit(moment(rng, rise), [moment(rng) for _ in range(controls)])
    return {"called": compared in (effects.MORE, effects.LESS)}


def help_kind(rng: Random, *, visits: int, rise: float = 0) -> dict[str, bool]:
    """Compare a kind of help with as many unhelped moments."""
    own, others = ([moment(rng, by) for _ in range(visits)] for by in (rise, 0))
    is_called = effects.comparison_of_visits(own, others) != effects.LIKE
    return {"missed": is_missed(effects.average_of(own).before), "called": is_called}


def with_whole_class(rng: Random, *, visits: int, rise: float = 0) -> dict[str, bool]:
    """Judge a kind of help that once went to a whole class of 25, and otherwise to single pupils."""
    own = [moment(rng, rise, pupils=25), *(moment(rng, rise) for _ in range(visits - 1))]
    is_called = effects.verdict_of_visits(own) != effects.UNCLEAR
    return {"missed": is_missed(effects.average_of(own).before), "called": is_called}


def unequal_pupils(rng: Random, *, visits: int, rise: float = 0) -> dict[str, bool]:
    """Judge a kind of help for steady pupils who get between 10 % and 70 % right."""
    own = [
        BeforeAfter(*(clustered(rng, level + by, rng.randint(10, 40), 0.02) for by in (0, rise)))
        for level in (rng.uniform(0.1, 0.7) for _ in range(visits))
    ]
    return {"called": effects.verdict_of_visits(own) != effects.UNCLEAR}


def precision(rng: Random, *, pupils: int) -> dict[str, bool]:
    """Estimate a back-test's precision from up to 20 labelled alerts for each pupil."""
    shares = [clustered(rng, USUAL, rng.randint(1, 20), 0.3) for _ in range(pupils)]
    found = precision_of(
        Label(str(pupil), "", "", 0, is_problem=place < share.right)
        for pupil, share in enumerate(shares)
        for place in range(share.n)
    )
    return {"missed": not found["low"] <= USUAL <= found["high"]}


def trend(rng: Random, *, days: int, rise: float = 0) -> dict[str, bool]:
    """Choose the title of the trend chart for a class of 25 whose lessons differ."""
    shares = [clustered(rng, USUAL + rise * (day >= days / 2), 25, 0.1) for day in range(days)]
    spans: Any = [SimpleNamespace(starts_on=date.min, with_signal=one.right, pupils=one.n) for one in shares]
    title, _ = _share_finding(spans, "day")
    return {"called": title.startswith(("More", "Fewer"))}


def rates(trial: Trial, trials: int) -> dict[str, float]:
    """Return the percentage of trials with each outcome. The seed is always 0."""
    rng = Random(0)
    counts: Counter[str] = Counter()
    for _ in range(trials):
        counts.update(trial(rng))
    return {outcome: 100 * count / trials for outcome, count in counts.items()}


CASES = (
    *(partial(visit, correlation=correlation, rise=0.4) for correlation in (0, 0.3, 0.6, 0.8)),
    *(partial(typing, correlation=correlation, rise=0.2) for correlation in (0, 0.3, 0.6, 0.8)),
    *(partial(compared_visit, controls=controls, rise=0.4) for controls in (5, 10, 40)),
    *(partial(help_kind, visits=visits, rise=0.4) for visits in (5, 10, 40)),
    *(partial(with_whole_class, visits=visits, rise=0.4) for visits in (5, 10, 40)),
    *(partial(unequal_pupils, visits=visits, rise=0.2) for visits in (5, 10, 40)),
    *(partial(trend, days=days, rise=0.4) for days in (4, 6, 10, 40)),
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=2000)
    options = parser.parse_args()
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "gaia_site.settings")
    django.setup()
    for case in CASES:
        null, real = rates(partial(case, rise=0), options.trials), rates(case, options.trials)
        more = {"interval_missed": null.get("missed"), "rise_called": real["called"], **case.keywords}
        report("intervals", f"{case.func.__name__}, called without a change", [null["called"]], "%", **more)
    for pupils in (5, 10, 40):
        missed = rates(partial(precision, pupils=pupils), options.trials)["missed"]
        report("intervals", "precision, interval missed", [missed], "%", pupils=pupils)


if __name__ == "__main__":
    main()
