"""Staff permissions: each admin page needs its own, and the portal and API need an additional one."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
from django.contrib import admin
from django.contrib.auth.models import Group, Permission
from django.urls import URLPattern, URLResolver, reverse

from gaia_site.keys import issue_key
from tests.coordination import rows
from usability.models import App, BackTest, DetectorProfile, Student, TeacherDashboardAlert

pytestmark = pytest.mark.usefixtures("days")

admin.autodiscover()

OPEN_TO_ALL_STAFF = {"index", "jsi18n", "password_change_done"}


@pytest.fixture
def clerk(client: Any, django_user_model: Any) -> Any:
    user = django_user_model.objects.create_user("clerk", is_staff=True)
    client.force_login(user)
    return user


def permitted(*codenames: str) -> list[Permission]:
    return [Permission.objects.get(codename=codename) for codename in codenames]


def outside_the_admin(client: Any, room: Any) -> list[int]:
    addresses = [reverse("portal:student", args=[room.pk, "p1"]), "/api/v1/tasks"]
    return [client.get(address).status_code for address in addresses]


def test_who_may_keep_the_roster_reaches_no_pupils_page_and_no_fleet(client, clerk, room):
    clerk.user_permissions.set(permitted("view_student", "change_student", "view_classroom"))

    assert client.get(reverse("admin:usability_student_changelist")).status_code == 200
    assert outside_the_admin(client, room) == [404, 403]
    assert client.delete("/api/v1/cluster/members/n2").status_code == 403


def test_the_permission_to_operate_holds_by_a_group_too_and_only_for_staff(client, clerk, room):
    operators = Group.objects.create(name="operators")
    operators.permissions.set(permitted("operate"))
    clerk.groups.add(operators)
    assert outside_the_admin(client, room) == [200, 200]

    type(clerk).objects.filter(pk=clerk.pk).update(is_staff=False)

    assert outside_the_admin(client, room) == [404, 403]


def test_in_the_admin_the_permission_of_a_page_is_enough(client, clerk, raised):
    alert = raised()
    clerk.user_permissions.set(permitted("view_teacherdashboardalert", "change_teacherdashboardalert"))

    client.post(
        reverse("admin:usability_teacherdashboardalert_changelist"),
        {"action": "resolve", "_selected_action": [alert.pk]},
    )

    assert TeacherDashboardAlert.objects.get().state == "resolved"


def test_who_may_only_look_is_offered_no_action_on_any_page(clerk, rf):
    """But for that of django-axes, which deletes what counts no more."""
    clerk.user_permissions.set(Permission.objects.filter(codename__startswith="view_"))
    request = rf.get("/")
    request.user = clerk

    offered = [page.get_actions(request) for page in admin.site._registry.values()]

    assert len(offered) > 20
    assert {action for actions in offered for action in actions} == {"cleanup_expired_attempts"}


@pytest.mark.parametrize("step", ["add", "remove", "transfer"])
def test_who_may_only_look_at_the_cluster_does_not_change_it(client, clerk, step):
    clerk.user_permissions.set(permitted("view_projectionstate"))

    assert client.post(reverse(f"admin:coordination_cluster_{step}")).status_code == 403


@pytest.mark.parametrize("action", ["export_data", "erase_data"])
@pytest.mark.parametrize(("may", "status"), [("change_student", 403), ("delete_student", 200)])
def test_a_pupils_data_is_taken_out_or_erased_by_who_may_delete_pupils(client, clerk, action, may, status):
    clerk.user_permissions.set(permitted("view_student", may))
    pupil = Student.objects.create(student_id="p1")

    answer = client.post(
        reverse("admin:usability_student_change", args=[pupil.pk]), {"action": action, "select_across": "1"}
    )

    assert answer.status_code == status


def without_arguments(patterns: list[URLPattern | URLResolver]) -> Iterator[str]:
    for one in patterns:
        if isinstance(one, URLResolver):
            yield from without_arguments(one.url_patterns)
        elif one.name and not one.pattern.regex.groups:
            yield one.name


def test_staff_without_a_permission_see_no_list_and_no_form(client, clerk):
    names = set(without_arguments(admin.site.get_urls()))

    shown = {name for name in names if client.get(reverse(f"admin:{name}")).status_code == 200}

    assert len(names) > 50
    assert shown == OPEN_TO_ALL_STAFF


def test_nor_does_the_index_count_anything_for_them(client, clerk):
    assert client.get(reverse("needs-now")).context["needs"] == []


def test_nor_do_they_see_why_a_task_waits(client, clerk):
    assert client.get(reverse("admin:coordination_task_explain", args=[rows.task().pk])).status_code == 403


@pytest.mark.parametrize(
    "page",
    [
        *(
            f"coordination_{name}"
            for name in ("claudesession", "distributedtask", "projectionstate", "lesson")
        ),
        "usability_app",
    ],
)
def test_a_list_leads_to_no_page_that_is_refused(client, clerk, page):
    App.objects.get_or_create(name="maths")
    clerk.user_permissions.set(permitted(f"view_{page.partition('_')[2]}"))

    shown = client.get(reverse(f"admin:{page}_changelist")).text

    links = set(re.findall(r'href="(/admin/(?:coordination|usability)/[^"?]*)"', shown))
    assert {client.get(link).status_code for link in links} == {200}


def ask_for_a_back_test(client: Any, room: Any) -> Any:
    asked = {"classrooms": [room.pk], "since": "2026-01-05T08:00", "until": "2026-01-06T08:00"}
    return client.post(
        reverse("admin:usability_backtest_add"), asked | {"changes": "error_streak.warn=4"}, follow=True
    )


def test_who_may_ask_for_a_back_test_and_not_see_it_is_told_so(client, clerk, room):
    clerk.user_permissions.set(permitted("add_backtest"))

    answer = ask_for_a_back_test(client, room)

    assert answer.status_code == 200
    assert "Can view back-test" in answer.text
    assert Permission.objects.get(codename="view_backtest").name == "Can view back-test"


@pytest.mark.parametrize("page", ["change", "state"])
def test_and_does_not_find_it_by_its_address(client, clerk, room, page):
    clerk.user_permissions.set(permitted("add_backtest"))
    ask_for_a_back_test(client, room)

    answer = client.get(reverse(f"admin:usability_backtest_{page}", args=[BackTest.objects.get().pk]))

    assert answer.status_code == 404


@pytest.mark.parametrize("may_add", [False, True])
def test_what_a_back_test_tried_is_saved_by_who_may_add_profiles(client, clerk, room, may_add):
    clerk.user_permissions.set(permitted("add_backtest", "view_backtest", *["add_detectorprofile"] * may_add))
    ask_for_a_back_test(client, room)

    client.post(
        reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk]), {"state": "active"}
    )

    assert DetectorProfile.objects.exists() is may_add


def test_not_even_a_superuser_changes_a_key(admin_client, alice):
    key, _ = issue_key(name="hers", owner=alice, scopes=["teacher"])

    assert admin_client.post(reverse("admin:gaia_site_apikey_change", args=[key.pk])).status_code == 403


def test_a_class_with_alerts_is_not_deleted_and_the_page_says_what_to_do(admin_client, room, raised):
    raised()

    answer = admin_client.post(reverse("admin:usability_classroom_delete", args=[room.pk]), {"post": "yes"})

    assert answer.status_code == 200
    assert "Is archived" in answer.text
    assert "permission" not in answer.text
    assert TeacherDashboardAlert.objects.exists()
