"""A teacher's visit can still be recorded when the help ends the signal before the teacher notes it."""

import datetime as dt
import re
from html import unescape

import pytest
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from tests.portal.test_actions import HTMX, live, tap
from usability import selectors, services
from usability.errors import Conflict
from usability.models import Enrollment, Intervention, TeacherDashboardAlert

pytestmark = pytest.mark.django_db
QUESTION = "Did you help?</span>"


def raised(classroom, student_id="s-0"):
    return services.raise_alert(
        classroom=classroom,
        student_id=student_id,
        app_name="fractions-lab",
        alert_type="pause",
        severity="info",
        details={"reason": "Paused for 40 s, then went on"},
    )


def ends(*alerts):
    TeacherDashboardAlert.objects.filter(pk__in=[one.pk for one in alerts]).update(
        state="resolved", closed_at=timezone.now()
    )


@pytest.mark.parametrize("student_id", ["s-0", None], ids=["pupil", "class"])
def test_who_set_out_is_asked_until_the_help_is_noted(as_alice, bob, classroom, student_id):
    alert, as_bob = raised(classroom, student_id), Client()
    as_bob.force_login(bob)
    tap(as_alice, classroom, alert, "on-my-way")
    ends(alert)

    assert QUESTION in live(as_alice, classroom)
    assert QUESTION not in live(as_bob, classroom)
    tap(as_alice, classroom, alert, "helped", kind="explained")

    assert QUESTION not in live(as_alice, classroom)
    assert Intervention.objects.get().alert == alert


def test_a_visit_that_did_not_happen_leaves_a_moment_without_help(as_alice, alice, classroom, alert):
    services.on_my_way(alert.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=2))
    ends(alert)

    tap(as_alice, classroom, alert, "undo")

    alert.refresh_from_db()
    assert (alert.state, alert.helping_at) == ("resolved", None)
    assert QUESTION not in live(as_alice, classroom)


@pytest.mark.parametrize("step", [services.snooze_alert, services.acknowledge_alert])
@pytest.mark.parametrize(("is_over", "state"), [(True, "resolved"), (False, "acknowledged")])
def test_a_visit_is_taken_back_whatever_a_co_teacher_did_since(
    as_alice, alice, bob, classroom, alert, step, is_over, state
):
    services.on_my_way(alert.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=2))
    by_bob = step(alert.pk, who=bob, now=(then := timezone.now()))
    if is_over:
        ends(alert)

    assert tap(as_alice, classroom, alert, "undo").status_code == 200

    alert.refresh_from_db()
    assert (alert.state, alert.helping_at, alert.snoozed_until) == (state, None, by_bob.snoozed_until)
    assert [one.actor for one in alert.steps.filter(undone_at=None)] == [bob]
    assert QUESTION not in live(as_alice, classroom)
    undone = services.undo(alert.pk, who=bob, now=then)
    assert (undone.state, undone.helping_by, undone.snoozed_until) == (state, None, None)


def test_an_undo_that_is_too_late_for_noted_help_does_not_take_back_its_visit(alice, alert):
    set_out = timezone.now() - dt.timedelta(minutes=2)
    services.on_my_way(alert.pk, who=alice, now=set_out)
    ends(alert)
    services.helped(alert.pk, who=alice, category="hinted", now=set_out + dt.timedelta(minutes=1))

    with pytest.raises(Conflict):
        services.undo(alert.pk, who=alice)

    alert.refresh_from_db()
    assert alert.helping_at == set_out


def test_a_visit_is_not_taken_back_once_its_intervention_is_recorded(alice, alert):
    services.on_my_way(alert.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=2))
    services.record_intervention(alert.pk, who=alice, kind="hinted")

    with pytest.raises(Conflict):
        services.undo(alert.pk, who=alice)


def test_a_co_teacher_who_came_second_can_go_when_the_first_does_not(alice, bob, alert):
    services.on_my_way(alert.pk, who=alice)
    services.acknowledge_alert(alert.pk, who=bob)
    services.on_my_way(alert.pk, who=bob)
    services.undo(alert.pk, who=alice)

    assert services.on_my_way(alert.pk, who=bob).helping_by == bob


def test_nobody_is_asked_when_help_would_no_longer_count_from_the_visit(as_alice, alice, classroom, alert):
    services.on_my_way(alert.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=11))
    ends(alert)

    assert QUESTION not in live(as_alice, classroom)


def test_a_visit_about_two_signals_is_asked_about_once_when_both_are_over(as_alice, classroom, alert):
    other = raised(classroom)
    tap(as_alice, classroom, alert, "on-my-way", also=other.pk)

    ends(alert)
    assert QUESTION not in live(as_alice, classroom)
    ends(other)
    assert live(as_alice, classroom).count(QUESTION) == 1
    tap(as_alice, classroom, alert, "helped", kind="hinted", also=other.pk)
    assert QUESTION not in live(as_alice, classroom)


def test_a_new_signal_of_that_pupil_has_a_card_beside_the_question(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "on-my-way")
    ends(alert)
    raised(classroom)

    page = live(as_alice, classroom)

    assert page.index("Paused for 40 s") < page.index(QUESTION)


def helps(client, classroom, student_id):
    return client.post(reverse("portal:helped", args=[classroom.pk, student_id]), headers=HTMX)


@pytest.mark.parametrize("before", [None, dt.datetime(2026, 1, 12, 9, 30, 0, 123456, tzinfo=dt.UTC)])
def test_help_without_a_signal_moves_the_pupil_down_the_list_until_it_is_undone(
    as_alice, alice, bob, classroom, before
):
    def listed():
        return [one.pupil.student_id for one in selectors.live_class(classroom.pk, who=bob).working]

    earlier = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
    services.helped(raised(classroom).pk, who=alice, category="hinted", now=earlier)
    services.note_help(classroom.pk, "s-0", who=alice, at=before)
    services.note_help(classroom.pk, "s-1", who=alice, at=earlier)
    services.helped(raised(classroom, "s-1").pk, who=alice, category="hinted")
    assert listed() == ["s-2", "s-0", "s-1"]

    toast = helps(as_alice, classroom, "s-0")

    assert "Noted: you helped Bartek W." in toast.content.decode()
    assert listed() == ["s-2", "s-1", "s-0"]
    assert Intervention.objects.count() == TeacherDashboardAlert.objects.count() == 2
    undone = as_alice.post(undo_of(toast), headers=HTMX)
    assert "Undone: Bartek W." in undone.content.decode()
    assert Enrollment.objects.get(student="s-0").helped_at == before


def test_help_is_noted_for_ones_own_pupils_alone(as_alice, as_charlie, classroom):
    Enrollment.objects.filter(student="s-1").update(ended_on=dt.date(2026, 1, 1))

    assert helps(as_charlie, classroom, "s-0").status_code == 404
    assert helps(as_alice, classroom, "s-1").status_code == 404
    assert not Enrollment.objects.exclude(helped_at=None).exists()


def undo_of(toast):
    return unescape(re.search(r'hx-post="([^"]+)"', toast.content.decode())[1])


def test_an_undo_leaves_the_help_that_a_co_teacher_has_noted_since(as_alice, bob, classroom):
    undo = undo_of(helps(as_alice, classroom, "s-0"))
    services.note_help(classroom.pk, "s-0", who=bob, at=(then := timezone.now()))

    assert as_alice.post(undo, headers=HTMX).status_code == 409
    assert Enrollment.objects.get(student="s-0").helped_at == then


def test_the_undo_of_help_without_a_signal_may_be_sent_again(as_alice, classroom):
    undo = undo_of(helps(as_alice, classroom, "s-0"))

    assert [as_alice.post(undo, headers=HTMX).status_code for _ in range(2)] == [200, 200]
    assert Enrollment.objects.get(student="s-0").helped_at is None
