"""A raised hand follows its pupil: requests for help that wait in one class are made again in another.

They are made as metrics, and so end as any other does. The first card stays, for the change of class may be a mistake.
The pupil's screen follows the new one.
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
    """Bring these to the class in which their pupils count now; how many hands that were. Within a transaction."""
    waiting = requests.select_for_update(of=["self"], skip_locked=True)
    # By hand and not by request: a button in a loop makes thousands.
    hands: defaultdict[tuple[str, str], list[uuid.UUID]] = defaultdict(list)
    for key, student_id, app_name in waiting.values_list("pk", "student_id", "app_name"):
        hands[student_id, app_name].append(key)
    for hand in _taken_back({student_id for student_id, _ in hands}):
        hands.pop(hand, None)
    there = TeacherDashboardAlert.objects.open().filter(classroom=classroom_id, alert_type="help")
    cards = {(one.student_id, one.app_name): one for one in there}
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
    """Bring hands that are up in a class which their pupil has left to the present one; how many.

    They are looked for, not told: a move may be an import, or two forms of the admin with a pause between them.
    """
    waiting = _left_behind(now)
    # The latest request says how a hand stands: the pupil may have asked again, and been heard.
    latest = latest_requests(set(waiting.values_list("student_id", flat=True)))
    hands = list(waiting.filter(pk__in=latest).values_list("student_id", "app_name")[:HANDS_A_CALL])
    roster = Roster(places_of({student_id for student_id, _ in hands}))
    passed_on = 0
    for student_id, app_name in hands:
        if classroom_id := roster.classroom_of(student_id, app_name):
            with transaction.atomic():
                passed_on += ask_again(waiting.filter(student=student_id, app_name=app_name), classroom_id)
    return passed_on


def _taken_back(student_ids: set[str]) -> list[tuple[str, str]]:
    """The hands that are down, as pupil and app. A card does not hear of that where it was said in another class."""
    latest = HelpRequest.objects.filter(pk__in=latest_requests(student_ids))
    return list(latest.filter(alert=None, done_at__isnull=False).values_list("student_id", "app_name"))


def latest_requests(student_ids: set[str]) -> list[uuid.UUID]:
    """Of each in each app, by when it was made: a request may overtake the taking back of an earlier one.

    Asked by itself: within another query the planner may compare each request with each.
    """
    requests = HelpRequest.objects.filter(student__in=student_ids)
    latest_first = requests.order_by("student_id", "app_name", "-requested_at", "-pk")
    return list(latest_first.distinct("student_id", "app_name").values_list("pk", flat=True))


def _left_behind(now: dt.datetime) -> QuerySet[HelpRequest]:
    """Requests to which nobody is on the way, of pupils who have a class and no longer the one in which they asked."""
    places = Enrollment.objects.current().filter(student=OuterRef("student"))
    return HelpRequest.objects.filter(
        Q(alert=None) | Q(alert__state__in=(AlertState.NEW, AlertState.ACKNOWLEDGED)),
        Exists(places),
        ~Exists(places.filter(classroom=OuterRef("classroom"))),
        requested_at__gte=now - HELP_RUNS_OUT,
        classroom__isnull=False,
        done_at=None,
    )
