"""`manage.py evaluate_detectors PATH --scores OUT.csv`: evaluate the wheel-spinning score on attempt sequences."""

import csv
import json
from argparse import ArgumentParser
from math import isnan
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from usability.recordings.evaluation import JUDGED_AFTER, Collector, Interval, Quality, quality, scores
from usability.recordings.formats import RecordingError, read_sequences

RESAMPLES_MAX = 100_000


class Command(BaseCommand):
    help = (
        "Measure how well the production wheel-spinning score predicts which pupils will not master a skill within"
        " ten tries. Writes the score after each attempt to a CSV file, and prints the AUC, precision and recall"
        " after 4, 5 and 6 attempts. See docs/profiles.md for the input format."
    )
    requires_system_checks = ()

    def add_arguments(self, parser: ArgumentParser) -> None:
        parser.add_argument(
            "path", type=Path, metavar="PATH", help="a file of attempt sequences, plain or .gz"
        )
        parser.add_argument(
            "--scores",
            type=Path,
            required=True,
            metavar="FILE",
            help="the CSV file to write the scores to; overwritten if it exists",
        )
        parser.add_argument(
            "--resamples",
            type=int,
            default=200,
            metavar="N",
            help="number of bootstrap resamples, by pupil, for the 95 %% intervals; 0 for no intervals (default: 200)",
        )
        parser.add_argument("--seed", type=int, default=7, help="seed for the resampling (default: 7)")
        parser.add_argument(
            "--json", action="store_true", help="print JSON, one object per number of attempts"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if not 0 <= options["resamples"] <= RESAMPLES_MAX:
            raise CommandError(f"--resamples: must be from 0 to {RESAMPLES_MAX}, not {options['resamples']}")
        if options["scores"].resolve() == options["path"].resolve():
            raise CommandError(f"--scores: {options['scores']} is the input file; name another file")
        collector = Collector()
        try:
            # Write to a temporary file first, so that a mistyped input path, or swapped paths, cannot
            # truncate an existing file.
            with TemporaryFile("w+", newline="", encoding="utf-8") as temporary:
                rows = csv.writer(temporary)
                rows.writerow(["student", "skill", "k", "score"])
                for score in scores(read_sequences(options["path"])):
                    rows.writerow([score.student, score.skill, score.k, f"{score.score:.6f}"])
                    collector.add(score)
                temporary.seek(0)
                with options["scores"].open("w", newline="", encoding="utf-8") as out:
                    out.writelines(temporary)
        except OSError as error:
            raise CommandError(str(error)) from error
        except RecordingError as error:
            raise CommandError(f"{options['path']}: {error}") from error
        for k in JUDGED_AFTER:
            found = quality(collector.judged(k), k=k, resamples=options["resamples"], seed=options["seed"])
            self.stdout.write(_json(found) if options["json"] else _sentence(found))


def _sentence(found: Quality) -> str:
    if not found.pairs:
        return f"after {found.k} attempts: no pupil-skill pair to evaluate"
    return (
        f"after {found.k} attempts: AUC {_formatted(found.auc)}; at the operating point precision "
        f"{_formatted(found.precision)}, recall {_formatted(found.recall)}, flagged {found.flagged.value:.1%}; "
        f"{found.spinning} of {found.pairs} pairs wheel-spinning, {found.students} students"
    )


def _formatted(figure: Interval) -> str:
    """Format a statistic. It has no interval without resamples, and precision is undefined if nobody is flagged."""
    if isnan(figure.value):
        return "not defined"
    interval = "" if isnan(figure.low) else f" [{figure.low:.3f}, {figure.high:.3f}]"
    return f"{figure.value:.3f}{interval}"


def _json(found: Quality) -> str:
    return json.dumps(
        {
            "bench": "wheel_spinning",
            "k": found.k,
            "auc": _rounded(found.auc.value),
            "low": _rounded(found.auc.low),
            "high": _rounded(found.auc.high),
            "precision": _with_interval(found.precision),
            "recall": _with_interval(found.recall),
            "flagged": _rounded(found.flagged.value),
            "pairs": found.pairs,
            "spinning": found.spinning,
            "students": found.students,
        }
    )


def _with_interval(figure: Interval) -> list[float | None]:
    return [_rounded(figure.value), _rounded(figure.low), _rounded(figure.high)]


def _rounded(value: float) -> float | None:
    """Round for JSON, which has no NaN: an undefined value becomes None."""
    return None if isnan(value) else round(value, 4)
