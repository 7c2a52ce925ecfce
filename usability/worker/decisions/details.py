"""The `details` of events and alerts, which the API returns exactly as stored."""

from typing import TYPE_CHECKING, Any

import msgspec

from usability.detection.engine import ABSENCE
from usability.detection.words import say
from usability.kinds import RETRACTED
from usability.policies import from_ms
from usability.worker.decisions.kinds import ClassDecision, EpisodeDecision

if TYPE_CHECKING:
    from collections.abc import Mapping

    from usability.detection.class_stuck import ClassCard
    from usability.detection.episodes import Episode
    from usability.detection.signals import Reason

TAKEN_BACK = say("taken_back", "Taken back: what the pupil did meanwhile arrived late")


def details_of(decision: EpisodeDecision) -> dict[str, Any]:
    """Return the details of an alert and its event: the reason, the evidence and the activity strip."""
    return {**episode_details(decision.episode), "held_back": decision.held_back}


def episode_details(episode: Episode) -> dict[str, Any]:
    """Return an episode's stored details: reasons, numbers, thresholds and observation ids, but no typed text."""
    raised = [finding for finding in episode.findings if finding.is_raised]
    shown = raised or list(episode.findings)
    return {
        "family": str(episode.family),
        "severity": str(episode.severity),
        **reason_details(episode.reason),
        "evidence": "; ".join(
            finding.reason.text for finding in shown if finding.reason.text != episode.reason.text
        ),
        "item": episode.item,
        "skill": episode.skill,
        "findings": [
            {
                "detector": finding.detector,
                "version": finding.version,
                "since": format_time(finding.since_ms),
                "reason": finding.reason.text,
                "reason_key": finding.reason.key,
                "numbers": finding.evidence.numbers,
                "thresholds": finding.evidence.thresholds,
                "is_raised": finding.is_raised,
            }
            for finding in episode.findings
        ],
        "observations": observation_ids(episode),
        "strip": [msgspec.structs.asdict(point) for point in episode.strip],
        "opened_at": format_time(episode.opened_ms),
    }


def closing_details(episode: Episode) -> dict[str, Any]:
    """Return the details to add when an episode ends.

    An absence that turns out to have ended before it was reported was only a network delay, and is retracted.
    """
    ended_before_opening = (episode.closed_ms or episode.changed_ms) < episode.opened_ms
    if episode.family in ABSENCE and episode.closed_by == "evidence" and ended_before_opening:
        return {"closed_by": RETRACTED, **reason_details(TAKEN_BACK), "evidence": "", "severity": "low"}
    return {"closed_by": episode.closed_by}


def card_details(card: ClassCard, held_back: str) -> dict[str, Any]:
    """Return the details of a class-wide card: the reason, the students and the topic."""
    return {
        "family": "class_stuck",
        "severity": "high",
        **reason_details(card.reason),
        "students": list(card.students),
        "active_pupils": card.active_pupils,
        card.topic.kind: card.topic.name,
        "held_back": held_back,
    }


def updated_card_details(stored: dict[str, Any], decision: ClassDecision) -> dict[str, Any]:
    """Return a card's `stored` details as `decision` changes them."""
    former = {"former_students": _former_students(stored, decision.card)}
    return stored | card_details(decision.card, decision.held_back) | former


def _former_students(stored: Mapping[str, Any], card: ClassCard) -> dict[str, str]:
    """Return who has left a class-wide card, and when. The effect of help is measured on those students too."""
    left = stored.get("former_students", {}) | dict.fromkeys(stored["students"], format_time(card.changed_ms))
    return {student_id: at for student_id, at in left.items() if student_id not in card.students}


def reason_details(reason: Reason) -> dict[str, Any]:
    """Return a reason as a sentence, and as the key and parameters of that sentence."""
    return {"reason": reason.text, "reason_key": reason.key, "reason_params": dict(reason.params)}


def observation_ids(episode: Episode) -> list[str]:
    """Return the sorted ids of the observations in an episode's evidence."""
    return sorted({key for finding in episode.findings for key in finding.evidence.observations})


def format_time(unix_ms: int) -> str:
    """Format a time as the API does."""
    return from_ms(unix_ms).isoformat().replace("+00:00", "Z")
