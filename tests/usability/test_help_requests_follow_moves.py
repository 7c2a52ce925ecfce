"""A student with an open help request changes class: the card must move to the new teacher's page."""

import datetime as dt

import pytest
from django.utils import timezone
from usability_lessons import APP, Clock, run_until, worker_at

from tests.plans import execute, most_read
from usability import selectors, services
from usability.models import Classroom, DetectorProfile, Enrollment, HelpRequest, UsabilityMetric
from usability.services.hands import pass_on_hands
from usability.worker.duties import FIRST, Duties

pytestmark = pytest.mark.usefixtures("days", "no_time_believed")

ASKS = {"student_id": "p1", "app_name": APP, "metric_type": "help_request", "metric_value": 1}


@pytest.fixture
def judge(room, other_room):
    """Return a function that runs a worker over the metrics stored so far."""
    clock = Clock(timezone.now())
    worker = worker_at(clock)
    return lambda: run_until(
        worker, clock, max(clock.now, timezone.now()) + dt.timedelta(seconds=8), step_s=2
    )


@pytest.fixture
def hand(judge):
    """Return a help request by p1 that has a card in 7B."""
    services.record_metrics([ASKS])
    judge()
    return HelpRequest.objects.get(alert__isnull=False)


def do_duties():
    now = timezone.now()
    duties = Duties(now)
    for _ in range(12):
        duties.step(held=[FIRST], classroom_ids=[], now=now)


def move(to):
    Enrollment.objects.current().filter(student="p1").update(ended_on=timezone.now().date())
    if to:
        Enrollment.objects.create(student_id="p1", classroom=to)
    do_duties()


def cards(classroom, who):
    return [(card.kind, card.reason) for card in selectors.live_class(classroom.pk, who=who).signals]


def state_once_coming(request, classroom, who):
    (card,) = selectors.live_class(classroom.pk, who=who).signals
    services.on_my_way(card.alert_id, who=who)
    return HelpRequest.objects.get(pk=request.pk).state


def test_help_request_appears_once_in_the_new_class_and_leaves_the_old_one(
    room, other_room, alice, charlie, hand, judge
):
    move(to=other_room)
    do_duties()
    judge()
    do_duties()
    judge()

    assert (cards(room, alice), cards(other_room, charlie)) == ([], [("help", "Asked for help")])
    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_acknowledged_help_request_follows_the_student(other_room, alice, charlie, hand, judge):
    services.acknowledge_alert(hand.alert_id, who=alice)

    move(to=other_room)
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_help_request_without_a_card_yet_follows_the_student(other_room, charlie, judge):
    services.record_metrics([ASKS])

    move(to=other_room)
    judge()

    assert cards(other_room, charlie) == [("help", "Asked for help")]


def test_help_request_follows_the_student_despite_a_late_earlier_withdrawal(other_room, charlie, hand, judge):
    """gaia.js sends a help request ahead of everything else in its queue."""
    services.record_metrics([ASKS | {"metric_value": 0, "metadata": {"age_ms": 60_000}}])
    judge()

    move(to=other_room)
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_help_request_waits_while_the_student_is_between_classes(other_room, charlie, hand, judge):
    move(to=None)
    judge()

    move(to=other_room)
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_help_request_moves_out_of_an_archived_class(room, other_room, charlie, hand, judge):
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    Classroom.objects.filter(pk=room.pk).update(is_archived=True)

    do_duties()
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_help_request_follows_the_student_through_two_moves(room, other_room, charlie, hand, judge):
    third = Classroom.objects.create(school=room.school, name="7C")
    move(to=third)
    judge()

    move(to=other_room)
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_help_request_moved_back_to_its_first_class_is_not_duplicated(room, other_room, alice, hand, judge):
    move(to=other_room)
    judge()

    move(to=room)
    judge()

    assert cards(room, alice) == [("help", "Asked for help")]
    assert state_once_coming(hand, room, alice) == "coming"


@pytest.mark.parametrize("it_is", ["run out", "being helped", "resolved", "taken back", "made again there"])
def test_help_request_that_is_no_longer_waiting_is_not_raised_in_the_new_class(
    other_room, alice, hand, judge, it_is
):
    if it_is == "run out":
        HelpRequest.objects.update(requested_at=timezone.now() - dt.timedelta(minutes=16))
    elif it_is == "being helped":
        services.on_my_way(hand.alert_id, who=alice)
    elif it_is == "resolved":
        services.resolve_alert(hand.alert_id, who=alice)
    elif it_is == "taken back":
        services.record_metrics([ASKS | {"metric_value": 0}])
        judge()
    else:
        HelpRequest.objects.create(student_id="p1", app_name=APP, classroom=other_room)

    move(to=other_room)

    assert not UsabilityMetric.objects.filter(classroom=other_room).exists()


@pytest.mark.parametrize("has_statistics", [False, True])
def test_search_for_requests_to_move_does_not_scan_the_metrics(other_room, hand, has_statistics):
    services.record_metrics([ASKS | {"metric_type": "keypress"}] * 2000 + [ASKS | {"metric_value": 0}])
    Enrollment.objects.filter(student="p1").update(classroom=other_room, seat="")
    if has_statistics:
        execute("ANALYZE usability_metrics, usability_helprequest")

    assert most_read("usability_metrics", lambda: pass_on_hands(now=timezone.now())) < 10


def test_search_for_requests_to_move_is_not_quadratic_in_repeated_requests(other_room, hand):
    presses = 300
    services.record_metrics([ASKS] * presses + [ASKS | {"metric_value": 0}])
    Enrollment.objects.filter(student="p1").update(classroom=other_room, seat="")

    read = most_read("usability_helprequest", lambda: pass_on_hands(now=timezone.now()))

    assert read < 10 * presses


@pytest.mark.parametrize("minutes", [15, 60])
def test_help_card_of_a_student_who_has_left_runs_out_without_a_worker(other_room, hand, minutes):
    """A worker that rebuilds the class reads only its current students, so it would never close the card."""
    DetectorProfile.objects.create(app_name=APP, parameters={"asked_for_help": {"expire_s": minutes * 60}})
    soon, later = (timezone.now() + dt.timedelta(minutes=minutes + more) for more in (0, 2))

    move(to=other_room)

    assert [services.expire_alerts(now=now) for now in (soon, later)] == [0, 1]


def test_help_request_stays_when_the_student_only_joins_another_class(other_room, hand):
    Enrollment.objects.create(student_id="p1", classroom=other_room)

    do_duties()

    assert HelpRequest.objects.get().classroom == hand.classroom
