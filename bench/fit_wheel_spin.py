"""Fit the weights of the wheel-spinning score to attempt sequences, and report how well they generalise.

The sequences are used unchanged and in four derived "shapes", so that the weights rely on what all of them
have in common: easier answers with few skills per student, finer skills, coarser skills, and practice that
stops at mastery. Problem ids are not used as features.

The model is a logistic regression that predicts "not mastered within ten opportunities" after 3 to 7
attempts. It is fitted by Newton's method, with an extra intercept for every shape but the first. The weights
come with a covariance that says how far off they may be on other data. It is scaled as if there had been
`EFFECTIVE_EXAMPLES` examples, whatever the real number.

For each shape, the weights are fitted on the other shapes of half the students and evaluated on the other
half. The AUC is printed as JSON lines for three variants: the fitted weights; weights that start there and
keep learning from student to student; and those plus a per-skill residual, as in production. `--write` fits
on all students and writes `usability/detection/weights.py`.

Run: python -m bench.fit_wheel_spin PATH [--write]   (format: see usability/recordings/formats.py)
"""

import argparse
import json
import random
import sys
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from math import exp, sumprod
from operator import itemgetter
from pathlib import Path

from usability.detection import weights
from usability.detection.practice import (
    LEARNED_AFTER,
    NO_NORM,
    NO_NORMS,
    NO_PRACTICE,
    SPINNING_AFTER,
    SkillNorm,
    Weighing,
    features,
    learned,
)
from usability.recordings.evaluation import Sample, quality
from usability.recordings.formats import Attempt, read_sequences
from usability.recordings.formats import Sequence as Pupil

FITTED_AFTER = range(3, 8)
JUDGED_AFTER = (4, 5, 6)
STEPS = 8
RIDGE = 1e-3
EFFECTIVE_EXAMPLES = 5000
INTERCEPT_SPREAD = 0.5  # variance left unexplained by the other weights; affects learning but not the score
TARGET = Path(__file__).resolve().parent.parent / "usability" / "detection" / "weights.py"

type Row = tuple[int, tuple[float, ...], bool, str, str]
"""One example: (attempts so far, features, whether it ended in wheel-spinning, student, skill)."""


def as_they_are(pupils: list[Pupil], rng: random.Random) -> list[Pupil]:
    return pupils


def easier(pupils: list[Pupil], rng: random.Random) -> list[Pupil]:
    """Make 30 % of wrong answers right, split each student into students of three skills, and shuffle."""
    found = []
    for pupil in pupils:
        skills = list(dict.fromkeys(attempt.skill for attempt in pupil.attempts))
        attempts = _flipped(pupil.attempts, 0.3, rng)
        for first in range(0, len(skills), 3):
            few = set(skills[first : first + 3])
            own = tuple(attempt for attempt in attempts if attempt.skill in few)
            found.append(Pupil(f"{pupil.student}.{first}", own))
    rng.shuffle(found)
    return found


def finer(pupils: list[Pupil], rng: random.Random) -> list[Pupil]:
    """Split each skill in two, by problem."""
    return [_renamed(pupil, lambda each: f"{each.skill}.{sum(each.item.encode()) % 2}") for pupil in pupils]


def coarser(pupils: list[Pupil], rng: random.Random) -> list[Pupil]:
    """Merge the skills into twenty."""
    return [_renamed(pupil, lambda each: str(sum(each.skill.encode()) % 20)) for pupil in pupils]


def until_mastery(pupils: list[Pupil], rng: random.Random) -> list[Pupil]:
    """Make 15 % of wrong answers right, and end a skill after three right in a row or, rarely, earlier."""
    found = []
    for pupil in pupils:
        runs: dict[str, int] = defaultdict(int)
        over: set[str] = set()
        kept = []
        for attempt in _flipped(pupil.attempts, 0.15, rng):
            if attempt.skill in over:
                continue
            kept.append(attempt)
            runs[attempt.skill] = runs[attempt.skill] + 1 if attempt.correct else 0
            if runs[attempt.skill] >= 3 or rng.random() < 0.03:
                over.add(attempt.skill)
        found.append(Pupil(pupil.student, tuple(kept)))
    return found


SHAPES: dict[str, Callable[[list[Pupil], random.Random], list[Pupil]]] = {
    shape.__name__: shape for shape in (as_they_are, easier, finer, coarser, until_mastery)
}


def rows_of(pupils: list[Pupil]) -> list[Row]:
    """Return the examples, with the features that production would have computed at each attempt.

    An attempt counts if its number is in `FITTED_AFTER`, the skill is not mastered yet, and the outcome of
    the (student, skill) pair is known in the end.
    """
    rows: list[Row] = []
    norms = NO_NORMS
    for pupil in pupils:
        practice = NO_PRACTICE
        seen: dict[str, list[tuple[int, tuple[float, ...]]]] = defaultdict(list)
        for attempt in pupil.attempts:
            practice = practice.after(attempt.skill, correct=attempt.correct, norms=norms)
            done = practice.of(attempt.skill)
            if done.opportunities in FITTED_AFTER and not done.is_mastered:
                seen[attempt.skill].append((done.opportunities, features(practice, attempt.skill, norms)))
        for skill, found in seen.items():
            done = practice.of(skill)
            if done.was_mastered_in_time or done.opportunities >= SPINNING_AFTER:
                is_spinning = not done.was_mastered_in_time
                rows += [(tries, x, is_spinning, pupil.student, skill) for tries, x in found]
        norms = learned(norms, practice)
    return rows


@dataclass(frozen=True, slots=True)
class Fit:
    """Fitted weights for the features minus their `centres`. `spread` is the weights' covariance."""

    centres: list[float]
    weights: list[float]
    spread: list[list[float]]

    def centred(self, x: tuple[float, ...]) -> tuple[float, ...]:
        return tuple(value - centre for value, centre in zip(x, self.centres, strict=True))


def fitted(shapes: Sequence[list[Row]]) -> Fit:
    """Fit the weights by Newton's method. The extra intercepts of the later shapes are discarded."""
    features_ = len(weights.NAMES)
    count = sum(map(len, shapes))
    centres = [0.0] + [
        sum(row[1][place] for rows in shapes for row in rows) / count for place in range(1, features_)
    ]
    fit = Fit(centres, [], [])
    size = features_ + len(shapes) - 1
    found = [0.0] * size
    hessian: list[list[float]] = []
    for _ in range(STEPS):
        gradient = [0.0] * size
        hessian = [[RIDGE * (row == column) for column in range(size)] for row in range(size)]
        for number, rows in enumerate(shapes):
            extra = [float(number == other) for other in range(1, len(shapes))]
            for _, x, is_spinning, _, _ in rows:
                values = [*fit.centred(x), *extra]
                probability = 1.0 / (1.0 + exp(-sum(w * v for w, v in zip(found, values, strict=True))))
                left, spread = is_spinning - probability, probability * (1.0 - probability)
                for row, value in enumerate(values):
                    if value:
                        gradient[row] += left * value
                        scaled, line = spread * value, hessian[row]
                        for column in range(row + 1):
                            line[column] += scaled * values[column]
        for row in range(size):
            for column in range(row):
                hessian[column][row] = hessian[row][column]
        found = [w + step for w, step in zip(found, _solve(hessian, gradient), strict=True)]
    return Fit(centres, found[:features_], _covariance(hessian, features_, EFFECTIVE_EXAMPLES / count))


def _covariance(hessian: list[list[float]], size: int, scale: float) -> list[list[float]]:
    """Return the covariance of the first `size` weights: the inverse of the scaled `hessian`.

    The intercept is made independent of the other weights and gets the variance `INTERCEPT_SPREAD`.
    """
    rest = range(1, size)
    lines = [
        [
            scale * (hessian[row][column] - hessian[row][0] * hessian[0][column] / hessian[0][0])
            for column in rest
        ]
        for row in rest
    ]
    columns = [_solve(lines, [float(row == column) for row in rest]) for column in rest]
    return [
        [INTERCEPT_SPREAD] + [0.0] * (size - 1),
        *([0.0, *((columns[r][c] + columns[c][r]) / 2 for c in range(size - 1))] for r in range(size - 1)),
    ]


def report(shape: str, rows: list[Row], fit: Fit) -> None:
    learning, leaning = _online_scores(rows, fit)
    for name, scored in (
        ("fitted", _fixed_scores(rows, fit)),
        ("learning", learning),
        ("production", leaning),
    ):
        for k in JUDGED_AFTER:
            judged = [each for tries, each in scored if tries == k]
            auc = quality(judged, k=k, resamples=0, seed=1).auc.value
            figures = {"shape": shape, "weights": name, "k": k, "auc": round(auc, 4)}
            print(json.dumps({"bench": "fit_wheel_spin", **figures}), flush=True)


def _fixed_scores(rows: list[Row], fit: Fit) -> list[tuple[int, Sample]]:
    return [
        (tries, Sample(student, sumprod(fit.weights, fit.centred(x)), is_spinning))
        for tries, x, is_spinning, student, _ in rows
    ]


def _online_scores(rows: list[Row], fit: Fit) -> tuple[list[tuple[int, Sample]], list[tuple[int, Sample]]]:
    """Score the rows like `_fixed_scores`, but with weights that keep learning from the earlier students.

    Returns two lists: these scores, and the same with each skill's learned offset (`leaning`) added.
    """
    weighing = Weighing(tuple(fit.weights), tuple(map(tuple, fit.spread)))
    known: dict[str, SkillNorm] = {}
    learning: list[tuple[int, Sample]] = []
    leaning: list[tuple[int, Sample]] = []
    for _, group in groupby(rows, key=itemgetter(3)):
        own = [
            (tries, fit.centred(x), is_spinning, student, skill)
            for tries, x, is_spinning, student, skill in group
        ]
        for tries, x, is_spinning, student, skill in own:
            logit = sumprod(weighing.means, x) - weighing.means[0] + fit.weights[0]
            learning.append((tries, Sample(student, logit, is_spinning)))
            logit += known.get(skill, NO_NORM).leaning
            leaning.append((tries, Sample(student, logit, is_spinning)))
        for tries, x, is_spinning, _, skill in own:
            if tries in LEARNED_AFTER:
                left_over = weighing.residual(x, is_spinning=is_spinning)
                known[skill] = known.get(skill, NO_NORM).plus(left_over)
                weighing = weighing.after(x, is_spinning=is_spinning)
    return learning, leaning


def weights_source(fit: Fit) -> str:
    names = ", ".join(f'"{name}"' for name in weights.NAMES)
    spread = "".join(
        f"    ({', '.join(f'{each:.3e}'.replace('e+', 'e') for each in row)}),\n" for row in fit.spread
    )
    return (
        f'"""{weights.__doc__}"""\n\nNAMES = ({names})\n'
        f"CENTRES = ({', '.join(f'{centre:.3f}' for centre in fit.centres)})\n"
        f"WEIGHTS = ({', '.join(f'{weight:.3f}' for weight in fit.weights)})\n"
        f"SPREAD = (\n{spread})\n"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("path", type=Path, help="attempt sequences, plain or .gz")
    parser.add_argument("--write", action="store_true", help="write usability/detection/weights.py")
    options = parser.parse_args()
    pupils = list(read_sequences(options.path))
    halves = [pupils[start::2] for start in (0, 1)]
    shaped = [
        {name: rows_of(shape(half, random.Random(11))) for name, shape in SHAPES.items()} for half in halves
    ]
    for name in SHAPES:
        others = [rows for other, rows in shaped[0].items() if other != name]
        report(name, shaped[1][name], fitted(others))
    if options.write:
        whole = [rows_of(shape(pupils, random.Random(11))) for shape in SHAPES.values()]
        TARGET.write_text(weights_source(fitted(whole)))
    return 0


def _flipped(attempts: Sequence[Attempt], share: float, rng: random.Random) -> list[Attempt]:
    return [replace(each, correct=each.correct or rng.random() < share) for each in attempts]


def _renamed(pupil: Pupil, name: Callable[[Attempt], str]) -> Pupil:
    return Pupil(pupil.student, tuple(replace(each, skill=name(each)) for each in pupil.attempts))


def _solve(matrix: list[list[float]], right: list[float]) -> list[float]:
    """Solve a positive definite linear system by Gaussian elimination."""
    size = len(right)
    lines = [[*row, value] for row, value in zip(matrix, right, strict=True)]
    for pivot in range(size):
        for below in range(pivot + 1, size):
            factor = lines[below][pivot] / lines[pivot][pivot]
            for column in range(pivot, size + 1):
                lines[below][column] -= factor * lines[pivot][column]
    found = [0.0] * size
    for row in reversed(range(size)):
        rest = sum(lines[row][column] * found[column] for column in range(row + 1, size))
        found[row] = (lines[row][size] - rest) / lines[row][row]
    return found


if __name__ == "__main__":
    sys.exit(main())
