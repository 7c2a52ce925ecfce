"""Visits to a student for which the teacher has not yet recorded whether they helped."""

from typing import TYPE_CHECKING, Any

from django.db.models import Exists, OuterRef, Q, QuerySet

from gaia_site.database.compiled import Parameter, compiled_once
from usability import access
from usability.effect_measures import WINDOW
from usability.models import Intervention, TeacherDashboardAlert
from usability.selectors.signals import roster_of, signal_of, with_people

if TYPE_CHECKING:
    import datetime as dt
    import uuid

    from usability.selectors.shapes import Signal


def visits_to_note(classroom_id: uuid.UUID, *, who: Any, now: dt.datetime) -> list[Signal]:
    """Return the signals that ended by themselves after this teacher tapped *On my way*.

    They are returned for `WINDOW` after the tap, the time in which recorded help is still dated from it. Help
    that works ends its signal before the teacher is back at the tablet, so without this prompt only
    unsuccessful help would be recorded.
    """
    # There is almost never such an alert, and building the full query takes a fifth of the time needed to
    # render the live class.
    ended_ids = _ended_during_visits(classroom_id=classroom_id, helper_id=who.pk, since=now - WINDOW)
    if not ended_ids:
        return []
    pupil = OuterRef("student_id")
    noted = Intervention.objects.filter(
        Q(alert=OuterRef("pk")) | Q(alert__student=pupil), at__gte=OuterRef("helping_at")
    )
    still_there = TeacherDashboardAlert.objects.open().filter(
        classroom_id=classroom_id, student=pupil, helping_by=who
    )
    ended = access.visible_alerts(who).filter(
        ~Exists(noted),
        ~Exists(still_there),
        pk__in=ended_ids,
        closed_at__isnull=False,  # one may have reopened since the first query
    )
    alerts = list(with_people(ended).order_by("helping_at", "id"))
    pupils = roster_of(classroom_id) if alerts else {}
    return [signal_of(alert, pupils) for alert in alerts]


@compiled_once
def _ended_during_visits(*, classroom_id: Parameter, helper_id: Parameter, since: Parameter) -> QuerySet:
    visited = TeacherDashboardAlert.objects.filter(
        classroom_id=classroom_id, helping_by_id=helper_id, helping_at__gte=since
    )
    return visited.filter(closed_at__gte=since, closed_by=None).order_by().values_list("pk", flat=True)
