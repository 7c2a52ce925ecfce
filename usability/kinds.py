"""The enumerations of the usability models. Check constraints enforce all of them except `InterventionKind`.

`TextChoices` is already a `StrEnum`. Naming both tells mypy, for which Django is untyped.
"""

from enum import StrEnum

from django.db.models import TextChoices


class TeacherRole(TextChoices, StrEnum):
    """A teacher's role in a classroom."""

    LEAD = "lead"
    CO_TEACHER = "co_teacher", "Co-teacher"
    ASSISTANT = "assistant"


class EventSeverity(TextChoices, StrEnum):
    """How bad an episode is, lowest first."""

    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"
    CRITICAL = "critical"


class AlertSeverity(TextChoices, StrEnum):
    """How urgent an alert is, lowest first."""

    INFO = "info"
    WARNING = "warning"
    CRITICAL = "critical"


class AlertState(TextChoices, StrEnum):
    """The lifecycle state of an alert."""

    NEW = "new"
    ACKNOWLEDGED = "acknowledged"
    HELPING = "helping"
    RESOLVED = "resolved"
    DISMISSED = "dismissed"
    EXPIRED = "expired"


class AlertVerb(TextChoices, StrEnum):
    """What a person can do with an alert."""

    ACKNOWLEDGE = "acknowledge"
    ON_MY_WAY = "on_my_way", "On my way"
    HELPED = "helped"
    DISMISS = "dismiss"
    SNOOZE = "snooze"
    RESOLVE = "resolve"


OPEN_ALERT_STATES = (AlertState.NEW, AlertState.ACKNOWLEDGED, AlertState.HELPING)

# The alert types that are shown as a help request. Detection raises only the first.
HELP_TYPES = frozenset({"help", "asked_for_help", "help_request"})

# What `details["closed_by"]` of an episode and its alert can be, besides the detectors' own `ClosedBy`.
LOST = "lost"  # a rebuilt state no longer had the episode
RETRACTED = "late"  # the absence was only a delay in the network


class HealthMeasure(TextChoices, StrEnum):
    """What an app's hourly health counters count."""

    ACCEPTED = "accepted"
    LATE = "late"
    REJECTED = "rejected"
    SDK = "sdk", "SDK version"
    DEAD_CLICK = "dead_click", "Dead click"
    RAGE_CLICK = "rage_click", "Rage click"
    ERROR_CLICK = "error_click", "Error click"


class InterventionKind(TextChoices, StrEnum):
    """The kinds of intervention that the portal offers. API clients may use others."""

    TALKED = "talked"
    EXPLAINED = "explained"
    HINTED = "hinted"
    ENCOURAGED = "encouraged"
    PAIRED = "paired"
    TECHNICAL = "technical"
    OTHER = "other"


class ProfileState(TextChoices, StrEnum):
    """The lifecycle state of a version of a detector profile."""

    DRAFT = "draft", "draft"
    SHADOW = "shadow", "in shadow"
    ACTIVE = "active", "active"
    RETIRED = "retired", "retired"


class RunState(TextChoices, StrEnum):
    """The lifecycle state of a back-test."""

    QUEUED = "queued"
    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"
