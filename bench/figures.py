"""Reporting for benchmarks: one JSON line per figure, medians over runs, nearest-rank percentiles."""

import json
import math
import statistics
from collections.abc import Sequence


def report(bench: str, figure: str, values: Sequence[float], unit: str, **more: object) -> None:
    """Print one figure: the median of `values` (one value per run), and the values themselves."""
    line = {
        "bench": bench,
        "figure": figure,
        "value": round(statistics.median(values), 3),
        "unit": unit,
        "runs": [round(value, 3) for value in values],
    }
    print(json.dumps(line | more), flush=True)


def percentile(values: Sequence[float], share: float) -> float:
    """Return the smallest value that at least `share` of the values do not exceed (nearest rank)."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)]
