"""A student with an open help request changes class: the card must move to the new teacher's page."""

from __future__ import annotations

import datetime as dt

import pytest
from django.utils import timezone
from usability_lessons import APP, Clock, run_until, worker_at

from tests.plans import execute, most_read
from usability import selectors, services
from usability.duties import FIRST, Duties
from usability.models import Classroom, Enrollment, HelpRequest, UsabilityMetric
from usability.services.hands import pass_on_hands

pytestmark = pytest.mark.usefixtures("days", "no_time_believed")

ASKS = {"student_id": "p1", "app_name": APP, "metric_type": "help_request", "metric_value": 1}


@pytest.fixture
def judge(room, other_room):
    """Has a worker judge what is stored."""
    clock = Clock(timezone.now())
    worker = worker_at(clock)
    return lambda: run_until(
        worker, clock, max(clock.now, timezone.now()) + dt.timedelta(seconds=8), step_s=2
    )


@pytest.fixture
def hand(judge):
    """p1's request, which has its card in 7B."""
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


def test_the_hand_is_on_the_page_of_the_new_class_once(room, other_room, alice, charlie, hand, judge):
    move(to=other_room)
    do_duties()
    judge()
    do_duties()
    judge()

    assert (cards(room, alice), cards(other_room, charlie)) == ([], [("help", "Asked for help")])
    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_a_hand_that_was_only_seen_goes_along(other_room, alice, charlie, hand, judge):
    services.acknowledge_alert(hand.alert_id, who=alice)

    move(to=other_room)
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_a_hand_that_had_no_card_yet_goes_along(other_room, charlie, judge):
    services.record_metrics([ASKS])

    move(to=other_room)
    judge()

    assert cards(other_room, charlie) == [("help", "Asked for help")]


def test_a_hand_goes_along_that_has_overtaken_the_taking_back_of_an_earlier_one(
    other_room, charlie, hand, judge
):
    """In the queue of gaia.js a request goes before all that waits."""
    services.record_metrics([ASKS | {"metric_value": 0, "metadata": {"age_ms": 60_000}}])
    judge()

    move(to=other_room)
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_a_hand_waits_while_its_pupil_is_between_two_classes(other_room, charlie, hand, judge):
    move(to=None)
    judge()

    move(to=other_room)
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_a_hand_leaves_a_class_that_is_archived(room, other_room, charlie, hand, judge):
    Enrollment.objects.create(student_id="p1", classroom=other_room)
    Classroom.objects.filter(pk=room.pk).update(is_archived=True)

    do_duties()
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_a_hand_follows_through_two_moves(room, other_room, charlie, hand, judge):
    third = Classroom.objects.create(school=room.school, name="7C")
    move(to=third)
    judge()

    move(to=other_room)
    judge()

    assert state_once_coming(hand, other_room, charlie) == "coming"


def test_a_hand_that_is_moved_back_went_up_once(room, other_room, alice, hand, judge):
    move(to=other_room)
    judge()

    move(to=room)
    judge()

    assert cards(room, alice) == [("help", "Asked for help")]
    assert state_once_coming(hand, room, alice) == "coming"


@pytest.mark.parametrize("it_is", ["run out", "being helped", "resolved", "taken back", "made again there"])
def test_other_requests_are_not_made_again(other_room, alice, hand, judge, it_is):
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
def test_the_search_reads_no_metrics_but_those_of_requests(other_room, hand, has_statistics):
    services.record_metrics([ASKS | {"metric_type": "keypress"}] * 2000 + [ASKS | {"metric_value": 0}])
    Enrollment.objects.filter(student="p1").update(classroom=other_room, seat="")
    if has_statistics:
        execute("ANALYZE usability_metrics, usability_helprequest")

    assert most_read("usability_metrics", lambda: pass_on_hands(now=timezone.now())) < 10


def test_the_search_does_not_compare_each_request_of_a_button_in_a_loop_with_each(other_room, hand):
    presses = 300
    services.record_metrics([ASKS] * presses + [ASKS | {"metric_value": 0}])
    Enrollment.objects.filter(student="p1").update(classroom=other_room, seat="")

    read = most_read("usability_helprequest", lambda: pass_on_hands(now=timezone.now()))

    assert read < 10 * presses


def test_a_hand_stays_where_its_pupil_only_joins_one_more_class(other_room, hand):
    Enrollment.objects.create(student_id="p1", classroom=other_room)

    do_duties()

    assert HelpRequest.objects.get().classroom == hand.classroom
