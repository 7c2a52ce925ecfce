"""Moving pending help requests ("raised hands") to the class that a student is in now.

A hand is all of one student's pending requests in one app. It is raised again in the new class as a
`help_request` metric, so it follows the normal life cycle from there. The alert in the old class stays,
because the change of class may be a mistake. The student's screen shows the state of the new alert.
"""

from __future__ import annotations

import datetime as dt
from collections import defaultdict
from typing import TYPE_CHECKING

from django.db import transaction
from django.db.models import Exists, F, OuterRef, Q

from usability.ingest.roster import Roster, places_of
from usability.kinds import AlertState
from usability.models import HELP_RUNS_OUT, Enrollment, HelpRequest, TeacherDashboardAlert
from usability.services.metrics import record_metrics

if TYPE_CHECKING:
    import uuid

    from django.db.models import QuerySet

HANDS_A_CALL = 100


def ask_again(requests: QuerySet[HelpRequest], classroom_id: uuid.UUID) -> int:
    """Move `requests` to the classroom that their students are in now, and return the number of hands.

    Must be called in a transaction.
    """
    waiting = requests.select_for_update(of=["self"], skip_locked=True)
    # Group the requests by student and app, because a looping button can send thousands.
    hands: defaultdict[tuple[str, str], list[uuid.UUID]] = defaultdict(list)
    for key, student_id, app_name in waiting.values_list("pk", "student_id", "app_name"):
        hands[student_id, app_name].append(key)
    for hand in _withdrawn({student_id for student_id, _ in hands}):
        hands.pop(hand, None)
    open_alerts = TeacherDashboardAlert.objects.open().filter(classroom=classroom_id, alert_type="help")
    cards = {(one.student_id, one.app_name): one for one in open_alerts}
    for hand, keys in hands.items():
        HelpRequest.objects.filter(pk__any=keys).update(
            classroom=classroom_id, alert=cards.get(hand, F("alert"))
        )
    record_metrics(
        [
            {"student_id": student_id, "app_name": app_name, "metric_type": "help_request", "metric_value": 1}
            for student_id, app_name in hands.keys() - cards.keys()
        ]
    )
    return len(hands)


def pass_on_hands(*, now: dt.datetime) -> int:
    """Move hands from classes that their students have left to the current ones, and return the count.

    This polls instead of being notified of a move, because a move can be a roster import, or two separate
    admin forms with a pause between them.
    """
    waiting = _stranded_requests(now)
    # Only the latest request decides: the student may have asked again and been answered.
    latest = latest_requests(set(waiting.values_list("student_id", flat=True)))
    hands = list(waiting.filter(pk__in=latest).values_list("student_id", "app_name")[:HANDS_A_CALL])
    roster = Roster(places_of({student_id for student_id, _ in hands}))
    passed_on = 0
    for student_id, app_name in hands:
        if classroom_id := roster.classroom_of(student_id, app_name):
            with transaction.atomic():
                passed_on += ask_again(waiting.filter(student=student_id, app_name=app_name), classroom_id)
    return passed_on


def _withdrawn(student_ids: set[str]) -> list[tuple[str, str]]:
    """Return the (student, app) pairs whose latest request was withdrawn.

    The alert does not show this if the withdrawal counted in another class.
    """
    latest = HelpRequest.objects.filter(pk__in=latest_requests(student_ids))
    return list(latest.filter(alert=None, done_at__isnull=False).values_list("student_id", "app_name"))


def latest_requests(student_ids: set[str]) -> list[uuid.UUID]:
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
