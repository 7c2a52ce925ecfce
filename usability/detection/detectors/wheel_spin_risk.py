"""wheel_spin_risk: an early warning that a skill is not being mastered.

Rule: from answer number `from_try` (4) at a skill, the signal is raised while the score of `practice.py` (the
probability that ten tries pass without three right in a row) is at least `score`. It is cleared when the
score falls under `score_clear`, on mastery, by an answer at another skill, at the tenth try (even if
wheel_spinning is tuned to take over later), or after `forget_s` (300 s) without an answer.
Source: the score was fitted and measured on tutor sequences (bench/fit_wheel_spin.py, bench/wheelspin.py).
The default threshold flags the top fifth of the students who have not mastered a skill after five answers.
Teachers see a count of tries, not a probability.
"""

from typing import Annotated

import msgspec

from usability.detection.practice import SPINNING_AFTER
from usability.detection.signals import Evidence, Strength
from usability.detection.skill_detector import Finding, SkillDetector, SkillParams, Standing
from usability.detection.words import say


class WheelSpinRiskParams(SkillParams, frozen=True, kw_only=True):
    from_try: Annotated[int, msgspec.Meta(ge=3, le=9)] = 4
    score: Annotated[float, msgspec.Meta(gt=0, lt=1)] = 0.67
    score_clear: Annotated[float, msgspec.Meta(gt=0, lt=1)] = 0.45

    def __post_init__(self) -> None:
        if self.score_clear > self.score:
            raise ValueError("score_clear must not be greater than score")


class WheelSpinRisk(SkillDetector[WheelSpinRiskParams]):
    name = "wheel_spin_risk"
    version = 2
    Params = WheelSpinRiskParams

    def evaluate(self, standing: Standing, params: WheelSpinRiskParams, *, is_raised: bool) -> Finding | None:
        done = standing.done
        if done.is_mastered or not params.from_try <= done.opportunities < SPINNING_AFTER:
            return None
        score = standing.score()
        if score < (params.score_clear if is_raised else params.score):
            return None
        return Finding(
            Strength.WEAK,
            say(
                "wheel_spin_risk",
                "{right} of {tries} tries at {skill} right so far, not three in a row",
                right=done.right,
                tries=done.opportunities,
                skill=standing.skill,
            ),
            numbers={"tries": done.opportunities, "right": done.right, "score": round(score, 3)},
            thresholds={"score": params.score, "from_try": params.from_try},
        )

    def near_practice(self, standing: Standing, params: WheelSpinRiskParams) -> Evidence:
        done = standing.done
        numbers = {
            "tries": done.opportunities,
            "score": round(standing.score(), 3),
            "is_mastered": done.is_mastered,
        }
        return Evidence(numbers, {"score": params.score, "from_try": params.from_try})


DETECTOR = WheelSpinRisk()
