"""`STAFF_SECOND_FACTOR`: staff without a second factor can only set one up or sign out."""

import dataclasses

import pytest
from asgiref.sync import async_to_sync
from channels.testing import WebsocketCommunicator
from django.db import connection
from django.test.utils import CaptureQueriesContext

from gaia_site.checks import check_second_factor
from gaia_site.keys import issue_key
from gaia_site.models import SecondFactor
from tests.account.phone import FACTOR, PASSWORD, halfway, is_signed_in, scan, set_up, signed_in_with

pytestmark = [pytest.mark.django_db, pytest.mark.usefixtures("required")]

SOME_ID = "0192f0c1-5a3e-7c44-9b7a-6d1f0e2b3c4d"


@pytest.mark.parametrize("path", ["/", "/admin/", "/admin/gaia_site/apikey/add/", "/admin/password_change/"])
def test_staff_without_a_second_factor_are_redirected_to_the_setup_page(as_ada, path):
    assert as_ada.get(path)["Location"] == f"{FACTOR}set-up/?next={path}"
    assert as_ada.post(path)["Location"] == f"{FACTOR}set-up/?next="
    assert as_ada.get(path, headers={"HX-Request": "true"})["HX-Refresh"] == "true"


@pytest.mark.parametrize("path", ["tasks", "events", "usability/classrooms"])
def test_api_returns_401_for_a_staff_session_without_a_second_factor(as_ada, path):
    answer = as_ada.get(f"/api/v1/{path}")

    assert answer.status_code == 401
    assert FACTOR in answer.json()["detail"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("path", ["/ws/coordination/", f"/ws/classrooms/{SOME_ID}/"])
def test_sockets_close_with_4401_for_a_staff_session_without_a_second_factor(as_ada, path):
    from gaia_site.asgi import application

    headers = [(b"host", b"localhost"), (b"cookie", f"sessionid={as_ada.session.session_key}".encode())]

    async def first_answer():
        link = WebsocketCommunicator(application, path, headers=headers)
        await link.connect(timeout=5)
        answer = await link.receive_output(timeout=5)
        await link.disconnect(timeout=5)
        return answer

    assert async_to_sync(first_answer)()["code"] == 4401


def test_api_keys_of_staff_without_a_second_factor_still_work(ada, as_ada):
    _, secret = issue_key(name="ops", owner=ada, scopes=["admin"])

    assert as_ada.get("/api/v1/tasks", headers={"Authorization": f"Bearer {secret}"}).status_code == 200


def test_staff_without_a_second_factor_can_sign_out(as_ada):
    as_ada.post("/admin/logout/")

    assert as_ada.get("/")["Location"].startswith("/sign-in/")


def test_setting_up_a_second_factor_lifts_the_confinement(as_ada):
    phone = scan(as_ada)
    assert not is_signed_in(as_ada)

    page = as_ada.post(f"{FACTOR}scan/?next=/admin/", {"code": phone.code()})

    assert 'href="/admin/"' in page.text
    assert [as_ada.get(path).status_code for path in ("/", "/admin/", "/api/v1/tasks")] == [200, 200, 200]


def test_staff_cannot_turn_off_a_required_second_factor(as_ada):
    phone = set_up(as_ada)

    as_ada.post(f"{FACTOR}turn-off/", {"password": PASSWORD, "code": phone.recovery[0]})

    assert SecondFactor.objects.exists()


def test_teacher_needs_a_second_factor_only_once_promoted_to_staff(ada):
    type(ada).objects.update(is_staff=False)
    client = halfway()
    assert is_signed_in(client)

    type(ada).objects.update(is_staff=True)

    assert not is_signed_in(client)


def test_second_factor_removed_before_promotion_to_staff_does_not_count(ada, phone):
    type(ada).objects.update(is_staff=False)
    client = signed_in_with(phone.code())
    client.post(f"{FACTOR}turn-off/", {"password": PASSWORD, "code": phone.recovery[0]})

    type(ada).objects.update(is_staff=True)

    assert not is_signed_in(client)


def test_second_factor_requirement_adds_no_query_to_a_page(phone, settings, django_assert_num_queries):
    client = signed_in_with(phone.code())
    with CaptureQueriesContext(connection) as asked:
        assert is_signed_in(client)
    count = len(asked)

    settings.GAIA = dataclasses.replace(settings.GAIA, staff_second_factor=False)

    with django_assert_num_queries(count):
        client.get("/")


def test_deployment_check_warns_if_staff_need_no_second_factor(settings):
    assert check_second_factor(None) == []

    settings.GAIA = dataclasses.replace(settings.GAIA, staff_second_factor=False)

    assert [one.id for one in check_second_factor(None)] == ["gaia_site.W001"]
