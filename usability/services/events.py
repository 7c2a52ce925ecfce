"""Recording, acknowledging and resolving frustration events outside the detection worker."""

from typing import TYPE_CHECKING, Any

from django.db import transaction
from django.utils import timezone

from usability.access import get_event, person
from usability.errors import Invalid, NotFound
from usability.kinds import EventSeverity
from usability.models import Classroom, FrustrationEvent, Student
from usability.querysets import EVENT_SEVERITY_RANK
from usability.services.routing import classroom_of

if TYPE_CHECKING:
    import datetime as dt


def record_event(
    *,
    student_id: str,
    app_name: str,
    event_type: str,
    severity: str,
    details: dict[str, Any],
    detected_at: dt.datetime,
    detector: str = "",
    params_version: str = "",
    classroom: Classroom | None = None,
) -> FrustrationEvent:
    """Return the open event for this student, app and type, creating it if there is none.

    If one is already open and `severity` is higher, its severity and evidence are replaced. Raises `NotFound`
    for an unknown student and `Invalid` for an unknown severity.
    """
    if severity not in EventSeverity.values:
        raise Invalid("severity", f"must be one of {', '.join(EventSeverity.values)}, not {severity!r}")
    if not Student.objects.filter(student_id=student_id).exists():
        raise NotFound
    where = classroom or classroom_of(student_id, app_name)
    with transaction.atomic():
        event = FrustrationEvent(
            student_id=student_id,
            classroom=where,
            app_name=app_name,
            event_type=event_type,
            severity=severity,
            details=details,
            detected_at=detected_at,
            detector=detector,
            params_version=params_version,
        )
        # The partial unique index decides a race between two inserts; the loser reads the winner's row.
        stored = None
        while stored is None:  # retry if the winner's event ends between the insert and the read
            FrustrationEvent.objects.bulk_create([event], ignore_conflicts=True)
            stored = (
                FrustrationEvent.objects.open()
                .select_for_update(no_key=True)
                .filter(student_id=student_id, app_name=app_name, event_type=event_type)
                .first()
            )
        if stored.pk != event.pk and EVENT_SEVERITY_RANK[severity] > EVENT_SEVERITY_RANK[stored.severity]:
            stored.severity, stored.details = severity, details
            stored.save(update_fields=["severity", "details", "updated_at"])
    return stored


def acknowledge_event(event_id: Any, *, who: Any, now: dt.datetime | None = None) -> FrustrationEvent:
    """Mark the event as seen. Only the first acknowledgement's time and user are kept."""
    return _stamp_once(event_id, "acknowledged", who, now or timezone.now())


def resolve_event(event_id: Any, *, who: Any, now: dt.datetime | None = None) -> FrustrationEvent:
    """Mark the event as resolved, and as seen if it was not. Only the first time and user are kept."""
    now = now or timezone.now()
    _stamp_once(event_id, "acknowledged", who, now)
    return _stamp_once(event_id, "resolved", who, now)


def _stamp_once(event_id: Any, what: str, who: Any, now: dt.datetime) -> FrustrationEvent:
    event = get_event(who, event_id)
    FrustrationEvent.objects.filter(pk=event.pk, **{f"{what}_at__isnull": True}).update(
        **{f"{what}_at": now, f"{what}_by": person(who), "updated_at": now}
    )
    return get_event(who, event_id)
