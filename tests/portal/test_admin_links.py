"""Staff with a single permission are shown no link that they may not follow."""

import html
import re
from unittest.mock import Mock
from urllib.parse import urljoin, urlsplit

import pytest
from django.contrib import admin
from django.contrib.auth.models import Permission
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from coordination.models import DistributedTask
from tests.portal.test_admin_lists import LISTS, add_rows, event_of
from usability import snapshots
from usability.errors import Conflict
from usability.services.profiles import save_version

pytestmark = pytest.mark.django_db


@pytest.fixture(autouse=True)
def _explained(monkeypatch):
    """Explain every task as claimed. No node runs here, and the page would wait ten seconds for one."""
    monkeypatch.setattr("coordination.services.explain_task", lambda _: {"session_name": "east/0"})


def staff_with(user, *codenames: str) -> Client:
    user.is_staff = True
    user.save()
    user.user_permissions.set(Permission.objects.filter(codename__in=codenames))
    client = Client()
    client.force_login(user)
    return client


def refused_links(client: Client) -> list[str]:
    """Follow the links from the index through the admin, and describe those that are refused."""
    start = reverse("admin:index")
    refused, found_on = [], {start: ""}
    waiting = [start]
    while waiting:
        address = waiting.pop()
        answer = client.get(address, follow=True)
        if answer.status_code != 200:
            refused.append(f"{found_on[address]} links to {address}: {answer.status_code}")
        elif address.startswith("/admin/"):
            for link in re.findall(r'<a [^>]*?href="([^"]+)"', answer.text):
                path = urlsplit(urljoin(address, html.unescape(link))).path
                if path not in found_on:
                    found_on[path] = address
                    waiting.append(path)
    return refused


@pytest.mark.parametrize("label", LISTS)
def test_staff_who_may_view_one_model_can_follow_every_link(label, classroom, alice, charlie):
    add_rows(classroom, alice, 0)
    event_of("s-0")
    save_version(who=alice, classroom=classroom, changes={})
    snapshots.take_snapshot(classroom, "fractions-lab", *snapshots.window_before(timezone.now()))

    assert refused_links(staff_with(charlie, f"view_{label.partition('.')[2]}")) == []


def test_staff_who_may_add_but_not_change_users_are_not_offered_the_form(charlie):
    assert refused_links(staff_with(charlie, "add_user")) == []


@pytest.mark.parametrize(
    ("more", "is_linked"), [([], False), (["view_classroom"], True), (["change_classroom"], True)]
)
def test_student_list_names_a_class_and_links_it_only_for_those_who_may_open_it(
    more, is_linked, classroom, charlie
):
    page = staff_with(charlie, "view_student", *more).get(reverse("admin:usability_student_changelist")).text

    assert "7B Maths" in page
    assert (reverse("admin:usability_classroom_change", args=[classroom.pk]) in page) is is_linked


@pytest.mark.parametrize(("more", "is_offered"), [([], False), (["view_claudesession"], True)])
def test_explanation_offers_the_session_only_to_those_who_may_view_it(
    more, is_offered, classroom, alice, charlie
):
    add_rows(classroom, alice, 0)
    address = reverse("admin:coordination_task_explain", args=[DistributedTask.objects.get().pk])

    page = staff_with(charlie, "view_distributedtask", *more).get(address).text

    assert ("View the session" in page) is is_offered


@pytest.mark.parametrize(("more", "page"), [([], "index"), (["view_apikey"], "gaia_site_apikey_changelist")])
def test_new_keys_page_leads_on_to_a_page_that_its_creator_may_open(more, page, charlie):
    wish = {"name": "ci", "owner": charlie.pk, "scopes": ["agent"]}

    answer = staff_with(charlie, "add_apikey", *more).post(reverse("admin:gaia_site_apikey_add"), wish)

    assert f'href="{reverse(f"admin:{page}")}">I have saved it' in answer.text


def test_refused_back_test_shows_its_reason_to_staff_who_may_not_view_the_list(charlie, monkeypatch):
    monkeypatch.setattr(admin.ModelAdmin, "changeform_view", Mock(side_effect=Conflict("The queue is full.")))

    answer = staff_with(charlie, "add_backtest").post(reverse("admin:usability_backtest_add"), follow=True)

    assert "The queue is full." in answer.text
