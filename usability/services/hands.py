"""Moving pending help requests ("raised hands") to the class that a student is in now.

A hand is all of one student's pending requests in one app. It is raised again in the new class as a
`help_request` metric, so it follows the normal life cycle from there. The alert in the old class stays,
because the change of class may be a mistake. The student's screen shows the state of the new alert.
"""

import datetime as dt
from typing import TYPE_CHECKING

from django.db import transaction
from django.db.models import Exists, F, OuterRef, Q

from usability.ingest.roster import Roster, places_of
from usability.kinds import AlertState
from usability.models import HELP_RUNS_OUT, Enrollment, HelpRequest, TeacherDashboardAlert
from usability.services.metrics import record_metrics

if TYPE_CHECKING:
    import uuid
    from collections.abc import Collection

    from django.db.models import QuerySet

HANDS_A_CALL = 100


def bring_hands(student_ids: Collection[str], classroom_id: uuid.UUID, *, asked_since: dt.datetime) -> None:
    """Move these students' unanswered hands to the classroom whose lesson begins. Call this in a transaction.

    The latest request of a hand decides, and must have been made since `asked_since`. An earlier request's alert
    stays new if the student has asked again or withdrawn in another class.
    """
    latest = _latest_requests(student_ids)
    waiting = HelpRequest.objects.filter(
        # A request has no alert if detection has not seen it yet, or if it is an earlier one of many sent by a
        # looping button.
        Q(alert__state=AlertState.NEW) | Q(alert=None, pk__in=latest),
        student__in=student_ids,
        done_at=None,
    )
    raised = waiting.filter(pk__in=latest, requested_at__gte=asked_since)
    for student_id, app_name in raised.values_list("student_id", "app_name"):
        _ask_again(waiting.exclude(classroom=classroom_id), student_id, app_name, classroom_id)


def pass_on_hands(*, now: dt.datetime) -> int:
    """Move hands from classes that their students have left to the current ones, and return the count.

    This polls instead of being notified of a move, because a move can be a roster import, or two separate
    admin forms with a pause between them.
    """
    waiting = _stranded_requests(now)
    # Only the latest request decides: the student may have asked again and been answered.
    latest = _latest_requests(set(waiting.values_list("student_id", flat=True)))
    hands = list(waiting.filter(pk__in=latest).values_list("student_id", "app_name")[:HANDS_A_CALL])
    roster = Roster(places_of({student_id for student_id, _ in hands}))
    passed_on = 0
    for student_id, app_name in hands:
        if classroom_id := roster.classroom_of(student_id, app_name):
            with transaction.atomic():
                passed_on += _ask_again(waiting, student_id, app_name, classroom_id)
    return passed_on


def _ask_again(
    requests: QuerySet[HelpRequest], student_id: str, app_name: str, classroom_id: uuid.UUID
) -> bool:
    """Move one hand among `requests` to the classroom that its student is in now. Return whether there was one.

    Must be called in a transaction.
    """
    hand = {"student_id": student_id, "app_name": app_name}
    waiting = requests.filter(**hand).select_for_update(of=["self"], skip_locked=True)
    keys = list(waiting.values_list("pk", flat=True))  # a looping button can send thousands
    if not keys:
        return False
    card = (
        TeacherDashboardAlert.objects.open().filter(classroom=classroom_id, alert_type="help", **hand).first()
    )
    HelpRequest.objects.filter(pk__any=keys).update(classroom=classroom_id, alert=card or F("alert"))
    # A card that predates all these requests is left from an earlier hand, and would run out with that one.
    # Ids sort by receipt time.
    if card is None or max(card.details.get("observations", ()), default="") < str(min(keys)):
        record_metrics([hand | {"metric_type": "help_request", "metric_value": 1}])
    return True


def _latest_requests(student_ids: Collection[str]) -> list[uuid.UUID]:
    """Return the id of each student's latest request in each app.

    Requests are ordered by when they were made, because a new one can arrive before the withdrawal of an
    earlier one. This is a separate query because, as a subquery, the planner may compare every request with
    every other.
    """
    requests = HelpRequest.objects.filter(student__in=student_ids)
    latest_first = requests.order_by("student_id", "app_name", "-requested_at", "-pk")
    return list(latest_first.distinct("student_id", "app_name").values_list("pk", flat=True))


def _stranded_requests(now: dt.datetime) -> QuerySet[HelpRequest]:
    """Return the pending requests of students who have left the class they asked in and are in another.

    Requests to which a teacher is already on the way are excluded.
    """
    places = Enrollment.objects.current().filter(student=OuterRef("student"))
    return HelpRequest.objects.filter(
        Q(alert=None) | Q(alert__state__in=(AlertState.NEW, AlertState.ACKNOWLEDGED)),
        Exists(places),
        ~Exists(places.filter(classroom=OuterRef("classroom"))),
        requested_at__gte=now - HELP_RUNS_OUT,
        classroom__isnull=False,
        done_at=None,
    )
