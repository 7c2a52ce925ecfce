"""The decisions that can be written, and the id of the alert that each is about."""

import uuid
from dataclasses import dataclass

from usability.detection.classroom import (
    AppHealth,
    ClassStuckClosed,
    ClassStuckOpened,
    ClassStuckUpdated,
    EpisodeClosed,
    EpisodeEscalated,
    EpisodeOpened,
    EpisodeUpdated,
    Recovered,
)

NAMESPACE = uuid.UUID("6f6d7c5e-64d5-4a3e-8f5b-5f0f3b6b7d11")
# The version of name-based UUIDs. Only alerts raised by detection have one. Those created by apps or people
# have version 7.
NAMED_VERSION = 5


@dataclass(frozen=True, slots=True)
class Lost:
    """A decision to close what is stored as ongoing but is missing from the classroom's state.

    `event_id` is None for a class-wide card, which has no event.
    """

    alert_id: uuid.UUID
    event_id: uuid.UUID | None


class Held(EpisodeUpdated, frozen=True):
    """A decision to rewrite an episode that is open in the state at `clock_ms`, but whose stored rows disagree."""

    clock_ms: int


class HeldCard(ClassStuckOpened, frozen=True):
    """A decision to show a class-wide card that is open in the state at `clock_ms`, but is not stored as open."""

    clock_ms: int


EpisodeDecision = EpisodeOpened | EpisodeUpdated | EpisodeEscalated
ClassDecision = ClassStuckOpened | ClassStuckUpdated
# What can be written: `Lost`, and every decision of the fold except `LeftOut`, which the worker only reports.
AlertDecision = EpisodeDecision | EpisodeClosed | Recovered | ClassDecision | ClassStuckClosed | Lost
WritableDecision = AlertDecision | AppHealth


def alert_id_of(episode_id: str) -> uuid.UUID:
    """Return the id of an episode's alert."""
    return uuid.uuid5(NAMESPACE, episode_id)


def alert_id_of_decision(decision: AlertDecision) -> uuid.UUID:
    """Return the id of the alert that a decision is about."""
    if isinstance(decision, Lost):
        return decision.alert_id
    if isinstance(decision, EpisodeDecision | EpisodeClosed):
        return alert_id_of(decision.episode.id)
    if isinstance(decision, Recovered):
        return uuid.uuid5(NAMESPACE, f"{decision.student_id}\n{decision.app_name}\n{decision.at_ms}")
    return uuid.UUID(decision.card.id)
