"""Staff permissions: each admin page needs its own, and the portal and API need an additional one."""

import re
from collections.abc import Iterator
from typing import Any

import pytest
from django.contrib import admin
from django.contrib.auth.models import Group, Permission
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.urls import URLPattern, URLResolver, reverse

from gaia_site.keys import issue_key
from tests.coordination import rows
from usability import access, services
from usability.models import App, BackTest, DetectorProfile, Enrollment, Student, TeacherDashboardAlert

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


def test_roster_permissions_give_no_access_to_student_pages_or_the_coordination_api(client, clerk, room):
    clerk.user_permissions.set(permitted("view_student", "change_student", "view_classroom"))

    assert client.get(reverse("admin:usability_student_changelist")).status_code == 200
    assert outside_the_admin(client, room) == [404, 403]
    assert client.delete("/api/v1/cluster/members/n2").status_code == 403


def test_operate_permission_works_through_a_group_and_only_for_staff(client, clerk, room):
    operators = Group.objects.create(name="operators")
    operators.permissions.set(permitted("operate"))
    clerk.groups.add(operators)
    assert outside_the_admin(client, room) == [200, 200]

    type(clerk).objects.filter(pk=clerk.pk).update(is_staff=False)

    assert outside_the_admin(client, room) == [404, 403]


def test_admin_action_needs_only_the_permissions_of_its_model(client, clerk, raised):
    alert = raised()
    clerk.user_permissions.set(permitted("view_teacherdashboardalert", "change_teacherdashboardalert"))

    client.post(
        reverse("admin:usability_teacherdashboardalert_changelist"),
        {"action": "resolve", "_selected_action": [alert.pk]},
    )

    assert TeacherDashboardAlert.objects.get().state == "resolved"


def test_view_only_staff_are_offered_no_admin_actions(clerk, rf):
    """The exception is django-axes' action, which only deletes expired login attempts."""
    clerk.user_permissions.set(Permission.objects.filter(codename__startswith="view_"))
    request = rf.get("/")
    request.user = clerk

    offered = [page.get_actions(request) for page in admin.site._registry.values()]

    assert len(offered) > 20
    assert {action for actions in offered for action in actions} == {"cleanup_expired_attempts"}


@pytest.mark.parametrize("step", ["add", "remove", "transfer"])
def test_view_only_staff_cannot_change_the_cluster(client, clerk, step):
    clerk.user_permissions.set(permitted("view_projectionstate"))

    assert client.post(reverse(f"admin:coordination_cluster_{step}")).status_code == 403


@pytest.mark.parametrize("action", ["export_data", "erase_data"])
@pytest.mark.parametrize(("may", "status"), [("change_student", 403), ("delete_student", 200)])
def test_exporting_or_erasing_a_student_needs_the_delete_permission(client, clerk, action, may, status):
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


def test_staff_without_permissions_can_open_no_admin_list_or_form(client, clerk):
    names = set(without_arguments(admin.site.get_urls()))

    shown = {name for name in names if client.get(reverse(f"admin:{name}")).status_code == 200}

    assert len(names) > 50
    assert shown == OPEN_TO_ALL_STAFF


def test_admin_index_shows_no_counts_to_staff_without_permissions(client, clerk):
    assert client.get(reverse("needs-now")).context["needs"] == []


def test_staff_without_permissions_cannot_open_the_task_explanation(client, clerk):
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
def test_admin_list_links_only_to_pages_the_user_may_open(client, clerk, page):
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


def test_adding_a_back_test_without_view_permission_names_the_missing_permission(client, clerk, room):
    clerk.user_permissions.set(permitted("add_backtest"))

    answer = ask_for_a_back_test(client, room)

    assert answer.status_code == 200
    assert "Can view back-test" in answer.text
    assert Permission.objects.get(codename="view_backtest").name == "Can view back-test"


@pytest.mark.parametrize("page", ["change", "state"])
def test_back_test_pages_are_404_without_the_view_permission(client, clerk, room, page):
    clerk.user_permissions.set(permitted("add_backtest"))
    ask_for_a_back_test(client, room)

    answer = client.get(reverse(f"admin:usability_backtest_{page}", args=[BackTest.objects.get().pk]))

    assert answer.status_code == 404


@pytest.mark.parametrize("may_add", [False, True])
def test_saving_a_back_tests_settings_needs_permission_to_add_profiles(client, clerk, room, may_add):
    clerk.user_permissions.set(permitted("add_backtest", "view_backtest", *["add_detectorprofile"] * may_add))
    ask_for_a_back_test(client, room)

    client.post(
        reverse("admin:usability_backtest_save", args=[BackTest.objects.get().pk]), {"state": "active"}
    )

    assert DetectorProfile.objects.exists() is may_add


def test_superuser_cannot_edit_an_api_key_in_the_admin(admin_client, alice):
    key, _ = issue_key(name="hers", owner=alice, scopes=["teacher"])

    assert admin_client.post(reverse("admin:gaia_site_apikey_change", args=[key.pk])).status_code == 403


def test_deleting_a_class_with_alerts_is_refused_and_suggests_archiving(admin_client, room, raised):
    raised()

    answer = admin_client.post(reverse("admin:usability_classroom_delete", args=[room.pk]), {"post": "yes"})

    assert answer.status_code == 200
    assert "Is archived" in answer.text
    assert "permission" not in answer.text
    assert TeacherDashboardAlert.objects.exists()


def test_refusing_to_delete_a_class_does_not_load_its_alerts(admin_client, room, raised):
    raised()

    with CaptureQueriesContext(connection) as asked:
        answer = admin_client.get(reverse("admin:usability_classroom_delete", args=[room.pk]))

    assert "Is archived" in answer.text
    of_alerts = [one["sql"] for one in asked if 'FROM "teacher_dashboard_alerts"' in one["sql"]]
    assert all("LIMIT" in sql for sql in of_alerts)


def test_deleting_a_class_does_not_show_its_ratings_to_other_teachers(
    admin_client, room, other_room, charlie
):
    """A record without a class is visible to every teacher of its student."""
    services.record_rating(student_id="p1", app_name="fractions-lab", session_id="s", rating=1)
    Enrollment.objects.create(student_id="p1", classroom=other_room)

    answer = admin_client.post(reverse("admin:usability_classroom_delete", args=[room.pk]), {"post": "yes"})

    assert not access.visible_ratings(charlie).exists()
    assert "Is archived" in answer.text


def test_class_without_records_can_be_deleted(admin_client, room):
    answer = admin_client.post(reverse("admin:usability_classroom_delete", args=[room.pk]), {"post": "yes"})

    assert answer.status_code == 302
