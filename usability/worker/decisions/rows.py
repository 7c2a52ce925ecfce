"""A unit of work for the rows that decisions affect: read together, changed in memory and stored together.

A worker's step therefore makes as many queries for a hundred signals as for one, plus two if there are help
requests.
"""

import uuid
from collections.abc import Collection, Iterable
from operator import attrgetter

from django.db import connection
from django.db.models import QuerySet

from gaia_site.database.compiled import Parameter, compiled_once
from usability.detection.episodes import Episode
from usability.models import FrustrationEvent, TeacherDashboardAlert

ROWS_A_STATEMENT = 500

# The fields that detection may update in an existing row.
_EVENT_FIELDS = ("severity", "details", "revision", "ended_at", "resolved_at", "updated_at")
_ALERT_FIELDS = (
    *("severity", "details", "seq", "is_interrupting", "updated_at"),
    *("state", "closed_at", "closed_by", "helping_at", "helping_by", "snoozed_until", "snoozed_by"),
)
_LINK_OWN = """
UPDATE usability_helprequest r SET alert_id = n.alert FROM unnest(%s::uuid[], %s::uuid[]) AS n(alert, request)
WHERE r.id = n.request AND r.alert_id IS NULL
"""
# Relinks the requests that `services.hands` has moved here from another classroom.
_LINK_MOVED = """
UPDATE usability_helprequest r SET alert_id = n.alert
FROM unnest(%s::uuid[], %s::uuid[], %s::text[], %s::text[]) AS n(alert, room, student, app)
WHERE r.student_id = n.student AND r.app_name = n.app AND r.classroom_id = n.room
  AND n.room <> (SELECT classroom_id FROM teacher_dashboard_alerts WHERE id = r.alert_id)
"""


class DecidedRows:
    """The `events` and `alerts` that a batch of decisions affects, by id, locked until the transaction ends.

    These are the rows that the decisions name, plus the open events that a new episode displaces. No other
    rows are locked, because a teacher of the student's other classroom may be changing them.
    """

    def __init__(
        self, *, episodes: Collection[Episode], events: Collection[uuid.UUID], alerts: Collection[uuid.UUID]
    ) -> None:
        self.events = {row.pk: row for row in _lock_events(ids=[*events, *_event_ids_to_lock(episodes)])}
        self._open = {_kind_of(row): row for row in self.events.values() if row.is_open}
        # Lock the alerts after their events, because retention holds an event while it unlinks its alerts.
        self.alerts = {row.pk: row for row in _lock_alerts(ids=list(alerts))}
        self._urgency_before = {key: _urgency_fields(row) for key, row in self.alerts.items()}
        self._changed_events: set[uuid.UUID] = set()
        self._changed_alerts: set[uuid.UUID] = set()
        # Pending links from help requests to alerts, by request id and by (classroom, student, app). The
        # first alert to claim a key wins.
        self._own_links: dict[tuple[uuid.UUID], uuid.UUID] = {}
        self._moved_links: dict[tuple[uuid.UUID, str, str], uuid.UUID] = {}

    def displaced_by(self, event: FrustrationEvent) -> FrustrationEvent | None:
        """Return the other open event, if any, with the same student, app and family as `event`."""
        other = self._open.get(_kind_of(event))
        return other if other is not None and other is not event and other.is_open else None

    def open_event(self, event: FrustrationEvent) -> None:
        """Add an open event, and end any other of its kind (one recorded by hand, say), as only one may be open."""
        if other := self.displaced_by(event):
            other.ended_at = max(other.detected_at, event.detected_at)
            self.put_event(other)
        self._open[_kind_of(event)] = event
        self.put_event(event)

    def put_event(self, event: FrustrationEvent) -> None:
        """Mark an event as new or changed."""
        self.events[event.pk] = event
        self._changed_events.add(event.pk)

    def put_alert(self, alert: TeacherDashboardAlert) -> None:
        """Mark an alert as new or changed."""
        self.alerts[alert.pk] = alert
        self._changed_alerts.add(alert.pk)

    def put_requests(self, alert: TeacherDashboardAlert, requests: Iterable[str]) -> None:
        """Link `alert` to `requests`, and to its student's help requests moved from another classroom."""
        for request in requests:
            self._own_links.setdefault((uuid.UUID(request),), alert.pk)
        self._moved_links.setdefault((alert.classroom_id, alert.student_id, alert.app_name), alert.pk)

    def urgent_seqs(self) -> dict[uuid.UUID, int]:
        """Return each classroom's highest `seq` among alerts that are new or changed beyond their wording."""
        changed = sorted((self.alerts[key] for key in self._changed_alerts), key=attrgetter("seq"))
        return {
            row.classroom_id: row.seq
            for row in changed
            if _urgency_fields(row) != self._urgency_before.get(row.pk)
        }

    def store_requests(self) -> None:
        """Write the pending links of help requests.

        Their alerts need not be stored yet: foreign keys are deferred.
        """
        with connection.cursor() as cursor:
            for statement, alerts in ((_LINK_OWN, self._own_links), (_LINK_MOVED, self._moved_links)):
                if alerts:
                    cursor.execute(statement, [list(alerts.values()), *map(list, zip(*alerts, strict=True))])
                    alerts.clear()

    def store(self) -> None:
        """Write all changed rows. Ended events go first, to make way for the next open event of their kind.

        Events are also sorted by kind to avoid deadlocks, because opening one waits for any other worker that
        has just opened one of the same kind.
        """
        self.store_requests()
        events = sorted(
            (self.events[key] for key in self._changed_events), key=lambda row: (row.is_open, _kind_of(row))
        )
        alerts = [self.alerts[key] for key in self._changed_alerts]
        for model, rows, fields in (
            (FrustrationEvent, events, _EVENT_FIELDS),
            (TeacherDashboardAlert, alerts, _ALERT_FIELDS),
        ):
            model.objects.bulk_create(
                rows, ROWS_A_STATEMENT, update_conflicts=True, unique_fields=["id"], update_fields=fields
            )


@compiled_once
def _lock_events(*, ids: Parameter) -> QuerySet[FrustrationEvent]:
    """Lock in one ordered statement, because the worker of a student's other classroom may want the same rows."""
    return (
        FrustrationEvent.objects.select_for_update(no_key=True).filter(pk__in=ids.as_uuids()).order_by("pk")
    )


@compiled_once
def _lock_alerts(*, ids: Parameter) -> QuerySet[TeacherDashboardAlert]:
    return TeacherDashboardAlert.objects.select_for_update(no_key=True).filter(pk__in=ids.as_uuids())


@compiled_once
def _ongoing_events(*, ids: Parameter, student_ids: Parameter) -> QuerySet[FrustrationEvent]:
    """Return the id and kind of those events among `ids` that have not ended, and of the students' open events."""
    events = FrustrationEvent.objects.order_by().values_list("pk", "student_id", "app_name", "event_type")
    named = events.filter(pk__in=ids.as_uuids(), ended_at=None)
    return named.union(events.open().filter(student_id__in=student_ids.as_texts()), all=True)


def _event_ids_to_lock(episodes: Collection[Episode]) -> list[uuid.UUID]:
    named = {
        uuid.UUID(episode.id): (episode.student_id, episode.app_name, str(episode.family))
        for episode in episodes
    }
    # An event that has ended may open again, so it counts as new.
    rows = _ongoing_events(ids=list(named), student_ids=list({episode.student_id for episode in episodes}))
    stored = {row[0]: row[1:] for row in rows}
    new_kinds = {kind for key, kind in named.items() if key not in stored}
    return [*named, *(key for key, kind in stored.items() if kind in new_kinds)]


def _urgency_fields(alert: TeacherDashboardAlert) -> tuple[object, ...]:
    return (
        alert.state,
        alert.is_interrupting,
        alert.details.get("severity"),
        alert.details.get("asked_again_at"),
    )


def _kind_of(event: FrustrationEvent) -> tuple[str, str, str]:
    return event.student_id, event.app_name, event.event_type
