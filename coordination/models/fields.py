"""The columns that several models share: id and times, and a time window."""

import uuid
from datetime import datetime

import uuid_utils.compat
from django.db import models
from django.db.models import F, Q
from django.db.models.functions import Now
from django.utils import timezone


def new_id() -> uuid.UUID:
    """Return a new UUIDv7, so that ids sort by creation time."""
    return uuid_utils.compat.uuid7()


class Stamped(models.Model):
    """An abstract model with a UUID primary key and creation and update times."""

    id = models.UUIDField(primary_key=True, default=new_id, editable=False)
    created_at = models.DateTimeField(default=timezone.now, editable=False, db_default=Now())
    updated_at = models.DateTimeField(auto_now=True, db_default=Now())

    class Meta:
        abstract = True


class Windowed(models.Model):
    """An abstract model for rows that apply only within a time window. A null bound means no limit."""

    time_window_start = models.DateTimeField(null=True, blank=True)
    time_window_end = models.DateTimeField(null=True, blank=True)

    class Meta:
        abstract = True


def window_open_at(now: datetime) -> Q:
    """Return the condition that the window of a `Windowed` row is open at `now`."""
    begun = Q(time_window_start__isnull=True) | Q(time_window_start__lte=now)
    lasting = Q(time_window_end__isnull=True) | Q(time_window_end__gt=now)
    return begun & lasting


def window_in_order(name: str) -> models.CheckConstraint:
    """Return a constraint that the window of a `Windowed` row starts before it ends."""
    return models.CheckConstraint(
        condition=Q(time_window_start__isnull=True)
        | Q(time_window_end__isnull=True)
        | Q(time_window_start__lt=F("time_window_end")),
        name=name,
    )
