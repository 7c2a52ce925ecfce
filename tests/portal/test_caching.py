"""The live page caches markup and SQL, but shows nothing stale and nothing that belongs to another viewer."""

import datetime as dt
import re
from dataclasses import replace

import pytest
from django.contrib.sessions.models import Session
from django.test import Client
from django.urls import reverse
from django.utils import timezone
from django.utils.html import escape

from tests.portal.test_actions import HTMX, live, tap
from usability.models import Student
from usability.portal.card_markup import render_card
from usability.portal.cards import Card
from usability.selectors import live_signal
from usability.selectors.shapes import Mark, Strip

pytestmark = pytest.mark.django_db


@pytest.fixture
def fragment(classroom):
    return reverse("portal:live-fragment", args=[classroom.pk])


def test_unchanged_card_is_rendered_once(as_alice, fragment, alert):
    rendered = [[one.name for one in as_alice.get(fragment).templates] for _ in range(2)]

    assert [names.count("portal/_signal.html") for names in rendered] == [1, 0]


def test_each_teacher_gets_a_card_with_their_own_csrf_token(alice, bob, classroom, fragment, alert):
    tokens = {}
    for teacher in (alice, bob):
        browser = Client(enforce_csrf_checks=True)
        browser.force_login(teacher)
        page = browser.get(fragment).content.decode()
        (tokens[teacher],) = set(re.findall(r'"csrfmiddlewaretoken" value="(\w+)"', page))

    assert tap(browser, classroom, alert, "snooze", csrfmiddlewaretoken=tokens[alice]).status_code == 403
    assert tap(browser, classroom, alert, "snooze", csrfmiddlewaretoken=tokens[bob]).status_code == 200


def test_only_the_teacher_on_the_way_is_offered_not_now(as_alice, client, bob, classroom, alert):
    client.force_login(bob)
    tap(as_alice, classroom, alert, "on-my-way")

    assert ['data-verb="undo"' in live(one, classroom) for one in (as_alice, client)] == [True, False]


def test_age_and_strip_of_a_cached_card_are_current(alice, classroom, alert):
    signal = live_signal(alert.pk, who=alice)
    for age_min, kind in ((1, "wrong"), (2, "hint")):
        now = signal.since + dt.timedelta(minutes=age_min)
        card = Card(replace(signal, strip=Strip(now, 600, (Mark(kind, 5),))))

        html = render_card(card, classroom.pk, now=now)

        assert f">{age_min} min</b>" in html
        assert f'class="c-{kind}"' in html


def test_reason_cannot_imitate_a_hole(alice, classroom, alert):
    reason = '<!--age--><!--strip--> name="csrfmiddlewaretoken" value="none"'
    card = Card(replace(live_signal(alert.pk, who=alice), reason=reason))

    assert escape(reason) in render_card(card, classroom.pk, now=timezone.now(), csrf_token="secret")


def test_renamed_pupil_loses_the_old_name_at_once(as_alice, classroom, alert):
    assert "Bartek" in live(as_alice, classroom)
    Student.objects.filter(student_id="s-0").update(display_name="Basia Wolska")

    assert "Bartek" not in live(as_alice, classroom)


def test_demoted_operator_loses_the_class_at_once(operator, fragment, django_user_model):
    assert operator.get(fragment).status_code == 200
    django_user_model.objects.update(is_superuser=False, is_staff=False)

    assert operator.get(fragment).status_code == 404


def test_login_ends_when_it_expires(as_alice, fragment):
    assert as_alice.get(fragment).status_code == 200
    Session.objects.update(expire_date=timezone.now())

    assert as_alice.get(fragment, headers=HTMX).status_code == 401


def test_overlong_session_cookie_is_not_looked_up(client, fragment, settings, django_assert_num_queries):
    client.cookies[settings.SESSION_COOKIE_NAME] = "x" * 30_000

    with django_assert_num_queries(0):
        assert client.get(fragment, headers=HTMX).status_code == 401
