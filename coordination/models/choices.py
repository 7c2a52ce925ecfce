"""The state machine's enums as Django choices, and the groups of statuses that queries use."""

from enum import StrEnum

from django.db import models
from django.db.models import Q

from coordination.machine import kinds

LIVE_CLAIM = ("assigned", "in_progress")
LIVE = ("pending", *LIVE_CLAIM)
FINAL = ("completed", "failed", "cancelled")
TAKES_NO_TASK = ("paused", "draining", "failed", "offline")


def _choices(kind: type[StrEnum]) -> type[models.TextChoices]:
    """Convert a state machine enum to Django choices, so that rules, rows and forms share its values."""
    members = [(member.name, (member.value, member.value.replace("_", " "))) for member in kind]
    return models.TextChoices(kind.__name__, members, module=__name__)


Tier = _choices(kinds.Tier)
Provider = _choices(kinds.Provider)
SessionStatus = _choices(kinds.SessionStatus)
Health = _choices(kinds.Health)
TaskStatus = _choices(kinds.TaskStatus)
LessonStatus = _choices(kinds.LessonStatus)
DependencyPolicy = _choices(kinds.DependencyPolicy)
AttemptOutcome = models.TextChoices(
    "AttemptOutcome",
    [("RUNNING", ("running", "running"))]
    + [
        (kind.name, (kind.value, kind.value.replace("_", " "))) for kind in kinds.AttemptOutcome if kind.value
    ],
    module=__name__,
)


def one_of(field: str, choices: type[models.TextChoices], name: str) -> models.CheckConstraint:
    """Return a constraint that `field` holds one of `choices`."""
    return models.CheckConstraint(condition=Q(**{f"{field}__in": choices.values}), name=name)


def known_choice(value: str, choices: type[models.TextChoices]) -> str:
    """Return `value` if it is one of `choices`. Otherwise raise a ValueError that lists them."""
    if value not in choices.values:
        raise ValueError(f"{value!r} is not one of {', '.join(choices.values)}")
    return value
