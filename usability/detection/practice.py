"""Each student's practice of each skill, and the score that predicts wheel-spinning.

A skill is mastered by three right answers in a row. A student is wheel-spinning on a skill if that has not
happened within the first ten opportunities (Beck and Gong 2013). The score estimates the probability of that
outcome from the answers so far, in three stages:

1. A hidden Markov model of the answers (`no_mastery`). The logit of a right answer is the sum of the skill's
   easiness (from the class), the student's ability (from other skills) and a latent term for this student and
   skill. The latent term starts unknown, drifts a little between answers, and is tracked exactly on a grid of
   seven points. For each point, a walk over the states "0, 1, 2 right in a row" gives the probability that
   the remaining tries contain no three in a row.
2. A logistic model over that probability and a few simple features (`Weighing`). Its prior is `weights.py`,
   fitted by `bench/fit_wheel_spin.py` (which describes the data) and worth a few thousand examples. It keeps
   learning in use: each (student, skill) pair with a known outcome moves the weights a little (online Newton,
   that is recursive Bayes for a logistic model; Bishop 2006, 4.5, and West and Harrison 1997, 14).
3. A per-skill intercept added to the logit (`SkillNorm.leaning`). It measures how much more often the skill's
   pairs ended in wheel-spinning than the weights predicted, shrunk towards zero (one scoring step from zero;
   Breslow and Clayton 1993).

Each answer costs O(1), nothing looks ahead, and no student is identified. Data about a student starts with
the first answer of the day, and data about a skill with the first student whose day is over. The global
intercept stays that of `weights.py`, so a score means the same in the morning and at night.
"""

from functools import lru_cache
from math import exp, log, sumprod

import msgspec

from usability.detection import weights

MASTERY_RUN = 3
SPINNING_AFTER = 10
OPEN_AFTER = 4
KEPT_SKILLS = 128  # the most recently practised; a year of a tutor's exercises has about this many
KEPT_NORMS = 512  # skills kept per class and app
# After these tries the features are saved, to be learned from once the outcome is known.
LEARNED_AFTER = (4, 5, 6)
# The weight of each such example, since one pair yields up to three that are strongly correlated.
EXAMPLE_WEIGHT = 0.5

# The latent term's grid is POINTS (standard normal, -2 … 2) times GRID_SD logits.
GRID_SD = 0.9
GRID_MOVE = 0.2  # variance of its drift between two answers, in logits squared
POINTS = tuple(-2.0 + 4.0 * index / 6 for index in range(7))
BASE_STEPS = 20  # The base logit is rounded to 1/20, so that equal histories hit the cache of `no_mastery`.

# Strengths of the priors for a skill or student without data, as pseudo-counts.
SKILL_ANSWERS = 10.0
SKILL_PUPILS = 8.0
PUPIL_INFORMATION = 4.0
SKILL_INFORMATION = 24.0  # prior strength of a skill's intercept, as a sum of p x (1 - p)
LEANING_MAX = 2.0  # cap on that intercept: it is a linear approximation and would overshoot
LATELY_WEIGHT = 0.15  # weight of the newest answer in `lately`


class SkillNorm(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Totals for one skill over the first ten opportunities of each student whose day is over."""

    answers: float = 0.0
    right: float = 0.0
    firsts: float = 0.0
    firsts_right: float = 0.0
    decided: float = 0.0  # students who mastered the skill or had ten opportunities
    spinning: float = 0.0  # decided students who did not master it in time
    open: float = 0.0  # decided students who had not mastered it after four tries
    # Sums of (outcome - p) and of p x (1 - p) over the decided students' examples, where p is the prediction.
    surprise: float = 0.0
    information: float = 0.0

    def plus(self, other: SkillNorm) -> SkillNorm:
        """Return the field-by-field sum."""
        return SkillNorm(
            self.answers + other.answers,
            self.right + other.right,
            self.firsts + other.firsts,
            self.firsts_right + other.firsts_right,
            self.decided + other.decided,
            self.spinning + other.spinning,
            self.open + other.open,
            self.surprise + other.surprise,
            self.information + other.information,
        )

    @property
    def leaning(self) -> float:
        """The skill's intercept in logits: positive if the score has been too low for it, negative if too high.

        The estimate is shrunk by its reliability a second time. Up to three examples of one pair are
        correlated, so a rarely seen skill would otherwise be moved by noise.
        """
        leaning = self.surprise * self.information / (self.information + SKILL_INFORMATION) ** 2
        return max(-LEANING_MAX, min(LEANING_MAX, leaning))


NO_NORM = SkillNorm()
# The prior for a class without data: typical values from tutoring systems, with the weight of one student.
USUAL = SkillNorm(10.0, 6.5, 10.0, 6.0, 8.0, 1.0, 4.0)


class Weighing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The posterior of the weights for centred features: their `means` and covariance (`spread`)."""

    means: tuple[float, ...] = weights.WEIGHTS
    spread: tuple[tuple[float, ...], ...] = weights.SPREAD

    def logit(self, x: tuple[float, ...]) -> float:
        """Return the logit for the centred features `x`, using the fixed intercept."""
        return weights.WEIGHTS[0] + sumprod(self.means[1:], x[1:])

    def residual(self, x: tuple[float, ...], *, is_spinning: bool) -> SkillNorm:
        """Return an example's residual, as a norm with only `surprise` and `information` set."""
        chance = _logistic(sumprod(self.means, x))
        return SkillNorm(
            surprise=EXAMPLE_WEIGHT * (is_spinning - chance),
            information=EXAMPLE_WEIGHT * chance * (1.0 - chance),
        )

    def after(self, x: tuple[float, ...], *, is_spinning: bool) -> Weighing:
        """Return the posterior after one example with the centred features `x` and a known outcome."""
        gains = tuple(sumprod(row, x) for row in self.spread)
        chance = _logistic(sumprod(self.means, x))
        information = EXAMPLE_WEIGHT * chance * (1.0 - chance)
        denominator = 1.0 + information * sumprod(gains, x)
        step, shrinkage = EXAMPLE_WEIGHT * (is_spinning - chance) / denominator, information / denominator
        return Weighing(
            tuple(mean + step * gain for mean, gain in zip(self.means, gains, strict=True)),
            tuple(
                tuple(
                    covariance - shrinkage * (row_gain * column_gain)
                    for covariance, column_gain in zip(row, gains, strict=True)
                )
                for row, row_gain in zip(self.spread, gains, strict=True)
            ),
        )


class Norms(msgspec.Struct, frozen=True, array_like=True):
    """What has been learned from one class in one app: the difficulty of skills, and the weights.

    It is replaced by an updated copy whenever a student's day is over.
    """

    total: SkillNorm = USUAL
    skills: dict[str, SkillNorm] = {}
    weighing: Weighing = Weighing()

    def expected(self, skill: str) -> Expected:
        """Return the probabilities at `skill` for a student about whom nothing is known."""
        known, total = self.skills.get(skill, NO_NORM), self.total
        right, first, spinning, stuck = (
            total.right / total.answers,
            total.firsts_right / total.firsts,
            total.spinning / total.decided,
            total.spinning / total.open,
        )
        return Expected(
            right=_clamp((known.right + SKILL_ANSWERS * right) / (known.answers + SKILL_ANSWERS)),
            first=_clamp((known.firsts_right + SKILL_ANSWERS * first) / (known.firsts + SKILL_ANSWERS)),
            spinning=_clamp(
                (known.spinning + SKILL_PUPILS * spinning) / (known.decided + SKILL_PUPILS), 0.01
            ),
            spinning_usual=_clamp(spinning, 0.01),
            stuck=_clamp((known.spinning + SKILL_PUPILS * stuck) / (known.open + SKILL_PUPILS), 0.01),
            stuck_usual=_clamp(stuck, 0.01),
        )


class Expected(msgspec.Struct, frozen=True, gc=False):
    """The probabilities for one skill, shrunk towards the averages over all skills.

    `right` is for any answer being right and `first` for the first one. `spinning` is for wheel-spinning, and
    `stuck` for wheel-spinning given no mastery after four tries. The `_usual` fields are the averages.
    """

    right: float
    first: float
    spinning: float
    spinning_usual: float
    stuck: float
    stuck_usual: float


NO_NORMS = Norms()


class SkillPractice(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One student's answers at one skill so far.

    `run` counts right answers in a row. `marks` holds the first ten answers as bits (1 right, 0 wrong) after
    a leading 1. `seen` holds the centred features after each try in `LEARNED_AFTER` at which the skill was
    not yet mastered.
    """

    opportunities: int = 0
    right: int = 0
    run: int = 0
    is_mastered: bool = False
    marks: int = 1
    seen: tuple[tuple[float, ...], ...] = ()

    def after(self, *, correct: bool) -> SkillPractice:
        """Return the practice after one more answer."""
        run = self.run + 1 if correct else 0
        return SkillPractice(
            self.opportunities + 1,
            self.right + correct,
            run,
            self.is_mastered or run >= MASTERY_RUN,
            self.marks << 1 | correct if self.opportunities < SPINNING_AFTER else self.marks,
            self.seen,
        )

    @property
    def was_mastered_in_time(self) -> bool:
        """Whether the first ten answers include three right in a row."""
        return has_run(self.marks)


UNPRACTISED = SkillPractice()


class Practice(msgspec.Struct, frozen=True, array_like=True):
    """One student's practice during one day in one app.

    With p the expected probability of a right answer, `surprise` sums (answer - p) and `information` sums p x
    (1 - p). The `first_` fields do the same for the first answer at each skill. `lately` is an exponentially
    weighted average of the surprise.
    """

    skills: dict[str, SkillPractice] = {}
    surprise: float = 0.0
    information: float = 0.0
    first_surprise: float = 0.0
    first_information: float = 0.0
    lately: float = 0.0

    def of(self, skill: str) -> SkillPractice:
        """Return the student's practice of `skill`."""
        return self.skills.get(skill, UNPRACTISED)

    def after(self, skill: str, *, correct: bool, norms: Norms) -> Practice:
        """Return the practice after an answer, evicting the least recently used skill beyond `KEPT_SKILLS`."""
        expected = norms.expected(skill)
        before = self.skills.get(skill, UNPRACTISED)
        skills = {name: known for name, known in self.skills.items() if name != skill}
        if len(skills) >= KEPT_SKILLS:
            del skills[next(iter(skills))]
        skills[skill] = before.after(correct=correct)
        is_first = before.opportunities == 0
        surprise = correct - expected.right
        after = Practice(
            skills,
            self.surprise + surprise,
            self.information + expected.right * (1.0 - expected.right),
            self.first_surprise + (correct - expected.first if is_first else 0.0),
            self.first_information + (expected.first * (1.0 - expected.first) if is_first else 0.0),
            self.lately + LATELY_WEIGHT * (surprise - self.lately),
        )
        done = skills[skill]
        if done.opportunities in LEARNED_AFTER and not done.is_mastered:
            seen = (*done.seen, centred(features(after, skill, norms)))
            skills[skill] = msgspec.structs.replace(done, seen=seen)
        return after


NO_PRACTICE = Practice()


def learned(norms: Norms, practice: Practice) -> Norms:
    """Return `norms` with a student's day added, evicting the stalest skill beyond `KEPT_NORMS`."""
    total, skills, weighing = norms.total, dict(norms.skills), norms.weighing
    for skill, done in practice.skills.items():
        added = _norm_of(done)
        if added.decided:
            for x in done.seen:
                added = added.plus(weighing.residual(x, is_spinning=bool(added.spinning)))
                weighing = weighing.after(x, is_spinning=bool(added.spinning))
        total = total.plus(added)
        known = skills.pop(skill, NO_NORM)
        if len(skills) >= KEPT_NORMS:
            del skills[next(iter(skills))]
        skills[skill] = known.plus(added)
    return Norms(total, skills, weighing)


def score(practice: Practice, skill: str, norms: Norms) -> float:
    """Return the probability that the student will not master `skill` within ten opportunities."""
    done = practice.of(skill)
    if done.is_mastered and done.was_mastered_in_time:
        return 0.0
    if done.opportunities >= SPINNING_AFTER:
        return 1.0
    leaning = norms.skills.get(skill, NO_NORM).leaning
    return _logistic(norms.weighing.logit(centred(features(practice, skill, norms))) + leaning)


def features(practice: Practice, skill: str, norms: Norms) -> tuple[float, ...]:
    """Return the features in the order of `weights.NAMES`, for an unmastered skill before the tenth try."""
    done, expected = practice.of(skill), norms.expected(skill)
    tries = done.opportunities
    # Estimate ability from the other skills only, by subtracting this skill's contribution.
    surprise = practice.surprise - (done.right - tries * expected.right)
    information = practice.information - tries * expected.right * (1.0 - expected.right)
    ability = surprise / (max(0.0, information) + PUPIL_INFORMATION)
    firsts, first_information = practice.first_surprise, practice.first_information
    if tries:
        firsts -= (done.marks >> (tries - 1) & 1) - expected.first
        first_information -= expected.first * (1.0 - expected.first)
    chance = no_mastery(done.marks, round(BASE_STEPS * (_logit(expected.right) + ability)))
    return (
        1.0,
        _logit(_clamp(chance, 0.001)),
        tries - 5.0,
        _logit(expected.spinning) - _logit(expected.spinning_usual),
        float(done.run),
        firsts / (max(0.0, first_information) + 1.0),
        practice.lately,
        _logit(expected.stuck) - _logit(expected.stuck_usual),
    )


def centred(values: tuple[float, ...]) -> tuple[float, ...]:
    """Subtract each feature's usual value, so that a change of a weight leaves the usual score unchanged."""
    return tuple(x - centre for x, centre in zip(values, weights.CENTRES, strict=True))


@lru_cache(maxsize=1 << 16)
def no_mastery(marks: int, base: int) -> float:
    """Return the probability of no three right in a row by the tenth try, given `marks` (see `SkillPractice`).

    `base` is the logit of a right answer for this student and skill without the latent term, in twentieths.
    """
    chances = [_logistic(base / BASE_STEPS + GRID_SD * point) for point in POINTS]
    belief, run = list(PRIOR), 0
    tries = marks.bit_length() - 1
    for place in reversed(range(tries)):
        is_right = marks >> place & 1
        run = run + 1 if is_right else 0
        belief = _drift([w * (p if is_right else 1.0 - p) for w, p in zip(belief, chances, strict=True)])
    return sum(
        w * _without_run(p, min(run, 2), SPINNING_AFTER - tries) for w, p in zip(belief, chances, strict=True)
    )


def has_run(marks: int) -> bool:
    """Return whether `marks`, without its leading 1, contains three right answers in a row."""
    body = marks & ~(1 << (marks.bit_length() - 1))
    return bool(body & body >> 1 & body >> 2)


def _norm_of(done: SkillPractice) -> SkillNorm:
    tries = done.marks.bit_length() - 1
    in_time = done.was_mastered_in_time
    is_decided = in_time or tries >= SPINNING_AFTER
    return SkillNorm(
        float(tries),
        float(done.marks.bit_count() - 1),
        1.0,
        float(done.marks >> (tries - 1) & 1),
        float(is_decided),
        float(is_decided and not in_time),
        float(is_decided and not has_run(done.marks >> max(0, tries - OPEN_AFTER))),
    )


def _drift(belief: list[float]) -> list[float]:
    """Normalise `belief` and apply one drift step, in which the latent term may move one point up or down."""
    total = sum(belief)
    last = len(belief) - 1
    moved = [0.0] * len(belief)
    for index, raw in enumerate(belief):
        weight = raw / total
        moved[index] += weight * (1.0 - 2.0 * STEP_CHANCE)
        moved[max(0, index - 1)] += weight * STEP_CHANCE
        moved[min(last, index + 1)] += weight * STEP_CHANCE
    return moved


def _without_run(chance: float, run: int, tries: int) -> float:
    """Return the probability of no three right in a row in `tries` more tries, after `run` right answers."""
    zero, one, two = float(run == 0), float(run == 1), float(run == 2)
    for _ in range(tries):
        zero, one, two = (zero + one + two) * (1.0 - chance), zero * chance, one * chance
    return zero + one + two


def _clamp(share: float, margin: float = 0.02) -> float:
    return min(1.0 - margin, max(margin, share))


def _logit(share: float) -> float:
    return log(share / (1.0 - share))


def _logistic(x: float) -> float:
    return 1.0 / (1.0 + exp(-max(-30.0, min(30.0, x))))


_DENSITY = tuple(exp(-point * point / 2.0) for point in POINTS)
PRIOR = tuple(density / sum(_DENSITY) for density in _DENSITY)
STEP_CHANCE = min(0.33, GRID_MOVE / (2.0 * (GRID_SD * (POINTS[1] - POINTS[0])) ** 2))
