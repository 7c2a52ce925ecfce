"""Signing in with a second factor, which requires both the password and a valid, unused code."""

import datetime as dt
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.sessions.models import Session
from django.db import connections
from django.db.models import F
from django.test import Client
from django.utils import timezone

from gaia_site.account import codes, factors
from gaia_site.account.sign_in import BROWSER_COOKIE
from gaia_site.keys import principal_of_login
from gaia_site.models import SecondFactor
from gaia_site.problems import Problem
from tests.account.phone import CODE, FACTOR, RIGHT, halfway, is_signed_in, signed_in_with

pytestmark = pytest.mark.django_db

both_pages = pytest.mark.parametrize("page", ["/sign-in/", "/admin/login/"])


def let_pass(seconds):
    earlier = F("throttling_failure_timestamp") - dt.timedelta(seconds=seconds)
    SecondFactor.objects.update(throttling_failure_timestamp=earlier)


@both_pages
def test_password_without_the_code_grants_no_access(client, phone, page):
    answer = client.post(page, RIGHT)

    assert answer["Location"].startswith(CODE)
    assert BROWSER_COOKIE not in client.cookies
    assert [client.get(path).status_code for path in ("/", "/admin/", FACTOR)] == [302, 302, 302]
    assert client.get("/api/v1/tasks").status_code == 401
    with pytest.raises(Problem):
        principal_of_login(client.session.session_key)


@both_pages
def test_valid_code_starts_an_eight_hour_session_and_redirects_to_next(client, phone, page):
    asked = client.post(page, RIGHT | {"next": "/admin/auth/user/?q=a&o=1"})
    before = client.session.session_key

    answer = client.post(asked["Location"], {"code": phone.code()})

    assert answer["Location"] == "/admin/auth/user/?q=a&o=1"
    assert client.get("/api/v1/tasks").status_code == 200
    assert client.session.get_expiry_age() == 8 * 3600
    assert client.session.session_key != before
    assert BROWSER_COOKIE in client.cookies


@pytest.mark.parametrize("elsewhere", ["https://evil.example/", "//evil.example", "javascript:alert(1)"])
def test_code_step_does_not_redirect_to_another_site(phone, elsewhere):
    answer = halfway().post(f"{CODE}?next={elsewhere}", {"code": phone.code()})

    assert answer["Location"] == "/admin/"


def test_code_without_the_password_does_not_sign_in(client, phone):
    client.post(CODE, {"username": "ada", "code": phone.code()})

    assert not is_signed_in(client)


@pytest.mark.parametrize("wrong", ["", "12345", "١٢٣٤٥٦", "aaaa-aaaa-aaaa-aaaa", "\0"])
def test_wrong_code_does_not_sign_in(phone, wrong):
    assert not is_signed_in(signed_in_with(wrong))


@pytest.mark.parametrize(("now_s", "step"), [(29, 1), (59, 1), (89, 1), (90, None)])
def test_totp_code_is_valid_one_step_before_and_after_its_own(now_s, step):
    """The secret and code are the first test vector of RFC 6238."""
    sealed = codes._cipher().encrypt(b"12345678901234567890").decode()

    assert codes.step_of("287 082", sealed=sealed, now_s=now_s) == step


def test_totp_code_cannot_be_reused(phone):
    code = phone.code()

    assert is_signed_in(signed_in_with(code))
    assert not is_signed_in(signed_in_with(code))


def test_recovery_code_works_once_and_ignores_case_and_separators(phone):
    assert is_signed_in(signed_in_with(phone.recovery[0].upper().replace("-", " ")))
    assert is_signed_in(signed_in_with(phone.recovery[1]))
    assert not is_signed_in(signed_in_with(phone.recovery[0]))


def test_recovery_code_use_is_recorded_in_the_users_history(ada, phone):
    signed_in_with(phone.recovery[0])

    line = LogEntry.objects.latest("pk")
    assert (line.get_edited_object(), line.change_message) == (ada, "Recovery code used.")


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_right", [True, False])
def test_concurrent_code_attempts_are_serialised(ada, phone, is_right):
    code = phone.code() if is_right else "wrong"

    def spend(_):
        try:
            return factors.spend_code(ada, code)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(6) as pool:
        answers = list(pool.map(spend, range(6)))

    assert answers.count(None) == is_right
    assert answers.count(factors.Refused()) < 3


def test_each_wrong_code_doubles_the_wait_in_every_browser(phone):
    for number in range(9):
        let_pass(2**number)
        signed_in_with("wrong")
    client = halfway()

    assert "Wait 5 minutes" in client.post(CODE, {"code": phone.code()}).text
    assert not is_signed_in(client)
    let_pass(256)
    assert client.post(CODE, {"code": phone.code()}).status_code == 302


def test_code_failure_dated_in_the_future_does_not_throttle_the_user(phone):
    signed_in_with("wrong")
    let_pass(-365 * 86_400)

    assert is_signed_in(signed_in_with(phone.code()))


def test_pending_sign_in_expires_after_five_minutes(phone):
    client = halfway()
    client.post(CODE, {"code": ""})
    assert Session.objects.get().expire_date <= timezone.now() + dt.timedelta(minutes=5)
    Session.objects.update(expire_date=timezone.now())

    answer = client.post(f"{CODE}?next=/admin/", {"code": phone.code()})

    assert 'href="/sign-in/?next=/admin/"' in answer.text
    assert not is_signed_in(client)


@pytest.mark.parametrize("change", [{"password": "another"}, {"is_active": False}])
def test_pending_sign_in_ends_on_deactivation_or_password_change(ada, phone, change):
    client = halfway()
    type(ada).objects.update(**change)

    assert "This sign-in has expired" in client.post(CODE, {"code": phone.code()}).text


def test_pending_sign_in_ends_when_the_second_factor_is_replaced(ada, phone):
    client = halfway()
    recovery = factors.enrol(ada, sealed=codes.new_sealed_secret(), step=0)

    assert "This sign-in has expired" in client.post(CODE, {"code": recovery[0]}).text


def test_enrolment_ends_a_sign_in_whose_response_is_not_yet_sent(ada, monkeypatch):
    recovery = []

    def enrolled_meanwhile(*_call):
        recovery[:] = factors.enrol(ada, sealed=codes.new_sealed_secret(), step=0)

    for step in ("gaia_site.account.sign_in", "gaia_site.account.views"):
        monkeypatch.setattr(f"{step}.remember_browser", enrolled_meanwhile)

    assert not is_signed_in(halfway())
    assert not is_signed_in(signed_in_with(recovery[0]))


def test_session_fixation_does_not_reach_the_code_step(client, phone):
    planted = Client()
    planted.cookies["sessionid"] = client.session.session_key
    client.post("/sign-in/", RIGHT)

    assert "This sign-in has expired" in planted.get(CODE).text


def test_session_cookie_with_a_nul_byte_is_treated_as_anonymous(client):
    answer = client.get("/admin/", headers={"Cookie": r'sessionid="12345678\000"'})

    assert answer["Location"].startswith("/admin/login/")


@pytest.mark.parametrize(
    ("wanted", "reached"),
    [("/admin/auth/user/", "/admin/auth/user/"), ("//evil.example/", "/admin/"), ("", "/admin/")],
)
def test_admin_sign_in_page_sends_signed_in_staff_to_the_next_page_on_this_site(
    admin_client, wanted, reached
):
    assert admin_client.get("/admin/login/", {"next": wanted})["Location"] == reached


def test_sign_in_after_an_abandoned_code_step_lasts_eight_hours(phone, django_user_model):
    django_user_model.objects.create_user("bob", password=RIGHT["password"])
    client = halfway()

    client.post("/sign-in/", RIGHT | {"username": "bob"})

    assert client.session.get_expiry_age() == 8 * 3600


def test_password_set_by_an_admin_still_requires_the_code(admin_client, ada, phone):
    new = "another-long-password"
    admin_client.post(f"/admin/auth/user/{ada.pk}/password/", {"password1": new, "password2": new})

    assert Client().post("/sign-in/", RIGHT | {"password": new})["Location"].startswith(CODE)


def test_only_recovery_codes_work_after_the_secret_key_changes(phone, settings):
    settings.SECRET_KEY = "another-key-for-tests-0123456789abcdef"

    assert is_signed_in(signed_in_with(phone.recovery[0]))
    assert not is_signed_in(signed_in_with(phone.code()))
