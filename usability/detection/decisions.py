"""The decisions that the fold of a classroom returns."""

import msgspec

from usability.detection.budget import HeldBack
from usability.detection.class_stuck import ClassCard
from usability.detection.episodes import Episode
from usability.detection.kinds import AlertSeverity
from usability.detection.observations import Observation
from usability.detection.signals import Evidence, Reason, Signal


class EpisodeOpened(msgspec.Struct, frozen=True, tag=True):
    """A new episode: store the event and the alert. `held_back` says why it does not interrupt."""

    episode: Episode
    alert: AlertSeverity
    interrupts: bool
    held_back: HeldBack


class EpisodeUpdated(msgspec.Struct, frozen=True, tag=True):
    """The episode has new evidence or a new reason, at the same severity."""

    episode: Episode
    alert: AlertSeverity
    interrupts: bool
    held_back: HeldBack


class EpisodeEscalated(msgspec.Struct, frozen=True, tag=True):
    """The episode's severity has grown."""

    episode: Episode
    alert: AlertSeverity
    interrupts: bool
    held_back: HeldBack


class EpisodeClosed(msgspec.Struct, frozen=True, tag=True):
    """The episode is over; `episode.closed_ms` and `closed_by` say when and why."""

    episode: Episode


class Recovered(msgspec.Struct, frozen=True, tag=True):
    """A positive card for a student who recently had an episode. It never interrupts."""

    student_id: str
    app_name: str
    at_ms: int
    reason: Reason
    evidence: Evidence


class AppHealth(msgspec.Struct, frozen=True, tag=True):
    """A problem with the app itself, found while this student was using it."""

    student_id: str
    app_name: str
    signal: Signal


class LeftOut(msgspec.Struct, frozen=True, tag=True):
    """An observation on which a detector raised an exception.

    The fold continues without it. The failure is deterministic, so every replay skips the same observation.
    """

    student_id: str
    app_name: str
    metric_type: str
    error: str

    @classmethod
    def of(cls, observation: Observation, error: Exception) -> LeftOut:
        """Describe the failure without the exception's message, which could quote the observation."""
        return cls(
            observation.student_id, observation.app_name, observation.metric_type, type(error).__name__
        )


class ClassStuckOpened(msgspec.Struct, frozen=True, tag=True):
    """Several students struggle with the same thing, so the class gets one card instead of many."""

    card: ClassCard
    interrupts: bool
    held_back: HeldBack


class ClassStuckUpdated(msgspec.Struct, frozen=True, tag=True):
    """A class card's students or active count changed, it now interrupts, or its periodic repeat is due."""

    card: ClassCard
    interrupts: bool
    held_back: HeldBack


class ClassStuckClosed(msgspec.Struct, frozen=True, tag=True):
    """Too few students are still stuck to keep the class card open."""

    card: ClassCard
    at_ms: int


Decision = (
    EpisodeOpened
    | EpisodeUpdated
    | EpisodeEscalated
    | EpisodeClosed
    | Recovered
    | AppHealth
    | LeftOut
    | ClassStuckOpened
    | ClassStuckUpdated
    | ClassStuckClosed
)
