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
def test_only_the_visiting_teacher_is_asked_did_you_help_until_it_is_recorded(
    as_alice, bob, classroom, student_id
):
    alert, as_bob = raised(classroom, student_id), Client()
    as_bob.force_login(bob)
    tap(as_alice, classroom, alert, "on-my-way")
    ends(alert)

    assert QUESTION in live(as_alice, classroom)
    assert QUESTION not in live(as_bob, classroom)
    tap(as_alice, classroom, alert, "helped", kind="explained")

    assert QUESTION not in live(as_alice, classroom)
    assert Intervention.objects.get().alert == alert


def test_answering_i_did_not_clears_the_visit_and_the_question(as_alice, alice, classroom, alert):
    services.on_my_way(alert.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=2))
    ends(alert)

    tap(as_alice, classroom, alert, "undo")

    alert.refresh_from_db()
    assert (alert.state, alert.helping_at) == ("resolved", None)
    assert QUESTION not in live(as_alice, classroom)


@pytest.mark.parametrize("step", [services.snooze_alert, services.acknowledge_alert])
@pytest.mark.parametrize(("is_over", "state"), [(True, "resolved"), (False, "acknowledged")])
def test_visit_can_be_undone_without_affecting_a_co_teachers_later_step(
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


def test_late_undo_of_recorded_help_does_not_undo_the_visit(alice, alert):
    set_out = timezone.now() - dt.timedelta(minutes=2)
    services.on_my_way(alert.pk, who=alice, now=set_out)
    ends(alert)
    services.helped(alert.pk, who=alice, category="hinted", now=set_out + dt.timedelta(minutes=1))

    with pytest.raises(Conflict):
        services.undo(alert.pk, who=alice)

    alert.refresh_from_db()
    assert alert.helping_at == set_out


def test_visit_cannot_be_undone_once_its_intervention_is_recorded(alice, alert):
    services.on_my_way(alert.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=2))
    services.record_intervention(alert.pk, who=alice, kind="hinted")

    with pytest.raises(Conflict):
        services.undo(alert.pk, who=alice)


def test_co_teacher_can_take_over_after_the_first_undoes_on_my_way(alice, bob, alert):
    services.on_my_way(alert.pk, who=alice)
    services.acknowledge_alert(alert.pk, who=bob)
    services.on_my_way(alert.pk, who=bob)
    services.undo(alert.pk, who=alice)

    assert services.on_my_way(alert.pk, who=bob).helping_by == bob


def test_did_you_help_is_not_asked_more_than_ten_minutes_after_on_my_way(as_alice, alice, classroom, alert):
    services.on_my_way(alert.pk, who=alice, now=timezone.now() - dt.timedelta(minutes=11))
    ends(alert)

    assert QUESTION not in live(as_alice, classroom)


def test_visit_for_two_signals_is_asked_about_once_after_both_end(as_alice, classroom, alert):
    other = raised(classroom)
    tap(as_alice, classroom, alert, "on-my-way", also=other.pk)

    ends(alert)
    assert QUESTION not in live(as_alice, classroom)
    ends(other)
    assert live(as_alice, classroom).count(QUESTION) == 1
    tap(as_alice, classroom, alert, "helped", kind="hinted", also=other.pk)
    assert QUESTION not in live(as_alice, classroom)


def test_new_signal_gets_its_own_card_above_the_did_you_help_question(as_alice, classroom, alert):
    tap(as_alice, classroom, alert, "on-my-way")
    ends(alert)
    raised(classroom)

    page = live(as_alice, classroom)

    assert page.index("Paused for 40 s") < page.index(QUESTION)


def helps(client, classroom, student_id):
    return client.post(reverse("portal:helped", args=[classroom.pk, student_id]), headers=HTMX)


@pytest.mark.parametrize("before", [None, dt.datetime(2026, 1, 12, 9, 30, 0, 123456, tzinfo=dt.UTC)])
def test_help_without_a_signal_moves_the_student_down_the_list_until_undone(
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


def test_help_without_a_signal_returns_404_for_other_or_former_students(as_alice, as_charlie, classroom):
    Enrollment.objects.filter(student="s-1").update(ended_on=dt.date(2026, 1, 1))

    assert helps(as_charlie, classroom, "s-0").status_code == 404
    assert helps(as_alice, classroom, "s-1").status_code == 404
    assert not Enrollment.objects.exclude(helped_at=None).exists()


def undo_of(toast):
    return unescape(re.search(r'hx-post="([^"]+)"', toast.content.decode())[1])


def test_undo_returns_409_if_a_co_teacher_has_recorded_help_since(as_alice, bob, classroom):
    undo = undo_of(helps(as_alice, classroom, "s-0"))
    services.note_help(classroom.pk, "s-0", who=bob, at=(then := timezone.now()))

    assert as_alice.post(undo, headers=HTMX).status_code == 409
    assert Enrollment.objects.get(student="s-0").helped_at == then


def test_undo_of_help_without_a_signal_is_idempotent(as_alice, classroom):
    undo = undo_of(helps(as_alice, classroom, "s-0"))

    assert [as_alice.post(undo, headers=HTMX).status_code for _ in range(2)] == [200, 200]
    assert Enrollment.objects.get(student="s-0").helped_at is None
