"""The rows that decisions are about: read together, changed in memory, stored together.

So a step of the worker asks the database as often for a hundred signals as for one, and once more for each request for help.
"""

import uuid
from collections.abc import Collection

from usability.detection.episodes import Episode
from usability.models import FrustrationEvent, TeacherDashboardAlert

ROWS_A_STATEMENT = 500

# What detection changes in a row that is there.
_OF_EVENTS = ("severity", "details", "revision", "ended_at", "resolved_at", "updated_at")
_OF_ALERTS = (
    *("severity", "details", "seq", "is_interrupting", "updated_at"),
    *("state", "closed_at", "closed_by", "helping_at", "helping_by"),
)


class DecidedRows:
    """`events` and `alerts` by id, locked until the transaction ends.

    Those named, and the open events whose place a new episode takes. No others: a teacher of the pupil's other class
    may have them in hand.
    """

    def __init__(self, *, episodes: Collection[Episode], alerts: Collection[uuid.UUID]) -> None:
        self.alerts = {
            row.pk: row
            for row in TeacherDashboardAlert.objects.select_for_update(no_key=True).filter(pk__in=alerts)
        }
        # In one statement, and so in one order: the worker of a pupil's other class may want the same.
        locked = FrustrationEvent.objects.select_for_update(no_key=True).order_by("pk")
        self.events = {row.pk: row for row in locked.filter(pk__in=_named_or_replaced(episodes))}
        self._open = {_kind_of(row): row for row in self.events.values() if row.is_open}
        self._changed_events: set[uuid.UUID] = set()
        self._changed_alerts: set[uuid.UUID] = set()

    def open_event(self, event: FrustrationEvent) -> None:
        """Add it, and end another of its kind, such as one that was recorded by hand: one is open at a time."""
        other = self._open.get(_kind_of(event))
        if other is not None and other.is_open:
            other.ended_at = max(other.detected_at, event.detected_at)
            self.put_event(other)
        self._open[_kind_of(event)] = event
        self.put_event(event)

    def put_event(self, event: FrustrationEvent) -> None:
        """It has changed."""
        self.events[event.pk] = event
        self._changed_events.add(event.pk)

    def put_alert(self, alert: TeacherDashboardAlert) -> None:
        """It is new or has changed."""
        self.alerts[alert.pk] = alert
        self._changed_alerts.add(alert.pk)

    def store(self) -> None:
        """Write what was put. Events that have ended go first, and so make room for the next of their kind.

        Kinds have one order: who opens an event waits for another worker that has just opened one of its kind.
        """
        events = sorted(
            (self.events[key] for key in self._changed_events), key=lambda row: (row.is_open, _kind_of(row))
        )
        alerts = [self.alerts[key] for key in self._changed_alerts]
        for model, rows, fields in (
            (FrustrationEvent, events, _OF_EVENTS),
            (TeacherDashboardAlert, alerts, _OF_ALERTS),
        ):
            model.objects.bulk_create(
                rows, ROWS_A_STATEMENT, update_conflicts=True, unique_fields=["id"], update_fields=fields
            )


def _named_or_replaced(episodes: Collection[Episode]) -> list[uuid.UUID]:
    named = {uuid.UUID(one.id): (one.student_id, one.app_name, str(one.family)) for one in episodes}
    of_pupils = FrustrationEvent.objects.open().filter(student_id__in={one.student_id for one in episodes})
    rows = FrustrationEvent.objects.filter(pk__in=named) | of_pupils
    there = {row[0]: row[1:] for row in rows.values_list("pk", "student_id", "app_name", "event_type")}
    new = {kind for key, kind in named.items() if key not in there}
    return [*named, *(key for key, kind in there.items() if kind in new)]


def _kind_of(event: FrustrationEvent) -> tuple[str, str, str]:
    return event.student_id, event.app_name, event.event_type
