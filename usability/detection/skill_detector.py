"""The shared logic of the detectors that judge a student's practice of a skill.

The engine updates the practice once (`practice.py`) and passes it to each of them with the answer. A signal
is about one skill at a time. It stays raised while `evaluate` returns a finding, and ends with an answer at
another skill or after `forget_s` without an answer.
"""

from typing import Annotated, Any, NamedTuple

import msgspec

from usability.detection.detector import NOTHING, Detector, Params
from usability.detection.kinds import MetricType, SignalFamily
from usability.detection.observations import Observation
from usability.detection.practice import Norms, Practice, SkillPractice, score
from usability.detection.signals import Evidence, Reason, Signal, Strength, with_evidence_id


class Standing(NamedTuple):
    """A student's standing at a skill after an answer."""

    skill: str
    practice: Practice
    norms: Norms

    @property
    def done(self) -> SkillPractice:
        """The student's answers at the skill."""
        return self.practice.of(self.skill)

    def score(self) -> float:
        """Return the probability that the skill will not be mastered in ten tries; see `practice.score`."""
        return score(self.practice, self.skill, self.norms)


class SkillParams(Params, frozen=True, kw_only=True):
    """Parameters that every skill detector has."""

    forget_s: Annotated[int, msgspec.Meta(ge=30, le=3600)] = 300


class SkillState(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The skill that the raised signal is about ("" if none is raised), with its times and answer ids."""

    skill: str = ""
    since_ms: int = 0
    last_ms: int = 0
    ids: tuple[str, ...] = ()


NOT_RAISED = SkillState()


class SkillDetector[P: SkillParams](Detector[SkillState, P]):
    """A rule over a student's practice of one skill. Subclasses implement `evaluate` and `near_practice`."""

    family = SignalFamily.PROGRESS
    listens = frozenset({MetricType.ANSWER})
    follows_practice = True
    State = SkillState

    def evaluate(self, standing: Standing, params: P, *, is_raised: bool) -> Finding | None:
        """Return a finding if the rule holds. `is_raised` says whether it already held for this skill."""
        raise NotImplementedError

    def advance_practice(
        self, state: SkillState, observation: Observation, params: P, standing: Standing
    ) -> tuple[SkillState, tuple[Signal, ...]]:
        """Fold one answer at a skill; `standing` includes it."""
        is_raised = state.skill == standing.skill
        finding = self.evaluate(standing, params, is_raised=is_raised)
        if finding is None:
            return NOT_RAISED, (self.cleared(observation.at_ms),) if state.skill else NOTHING
        after = SkillState(
            skill=standing.skill,
            since_ms=state.since_ms if is_raised else observation.at_ms,
            last_ms=observation.at_ms,
            ids=with_evidence_id(state.ids if is_raised else (), observation.id),
        )
        return after, (self._signal(after, observation, finding),)

    def near_practice(self, standing: Standing, params: P) -> Evidence:
        """Return how close the rule is to firing for the skill of the latest answer."""
        raise NotImplementedError

    def due_ms(self, state: SkillState, params: P) -> int | None:
        """Return when the signal expires, if it is raised."""
        return state.last_ms + params.forget_s * 1000 if state.skill else None

    def on_time(self, state: SkillState, now_ms: int, params: P) -> tuple[SkillState, tuple[Signal, ...]]:
        """Clear the signal if it has expired."""
        due = self.due_ms(state, params)
        return (NOT_RAISED, (self.cleared(due),)) if due is not None and due <= now_ms else (state, NOTHING)

    def _signal(self, state: SkillState, observation: Observation, finding: Finding) -> Signal:
        return self.raised(
            at_ms=observation.at_ms,
            since_ms=state.since_ms,
            strength=finding.strength,
            reason=finding.reason,
            evidence=Evidence(finding.numbers, finding.thresholds, state.ids),
            item=observation.item,
            skill=state.skill,
        )


class Finding(NamedTuple):
    """The result of a rule that holds: its strength, reason, numbers and thresholds."""

    strength: Strength
    reason: Reason
    numbers: dict[str, float]
    thresholds: dict[str, float]


AnySkillDetector = SkillDetector[Any]
