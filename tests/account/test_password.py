"""Changing one's own password, with limits that stop guessing the old one from a signed-in browser."""

import pytest
from axes.models import AccessAttempt
from django.test import Client

from gaia_site.account.sign_in import BROWSER_COOKIE
from tests.account.phone import PASSWORD, halfway, is_signed_in, signed_in_with
from tests.losing import lost_at

pytestmark = pytest.mark.django_db

PAGE = "/account/password/"
NEW = "another-long-password"
CHANGE = {"password": PASSWORD, "new_password1": NEW, "new_password2": NEW}


def test_password_change_ends_every_session_but_the_current_one(ada, as_ada):
    type(ada).objects.update(is_staff=False, is_superuser=False)
    other = halfway()

    assert "was changed" in as_ada.post(PAGE, CHANGE).text

    assert [is_signed_in(one) for one in (as_ada, other, halfway(), halfway(NEW))] == [
        True,
        False,
        False,
        True,
    ]


@pytest.mark.parametrize(
    "wrong",
    [
        {"password": "guess"},
        {"new_password2": "typo"},
        *({"new_password1": new, "new_password2": new} for new in ("short", "eleven-long", "1qaz2wsx3edc")),
    ],
    ids=str,
)
def test_password_change_needs_the_old_password_and_a_valid_confirmed_new_one(as_ada, wrong):
    assert 'role="alert"' in as_ada.post(PAGE, CHANGE | wrong).text
    assert is_signed_in(halfway())


def test_wrong_old_passwords_are_rate_limited_and_the_new_one_is_not_logged(as_ada):
    answers = [as_ada.post(PAGE, CHANGE | {"password": "guess"}).status_code for _ in range(10)]

    assert answers[-1] == 429
    assert NEW not in AccessAttempt.objects.get().post_data


def test_another_users_known_browser_cookie_gives_no_extra_guesses(as_ada, django_user_model):
    """A colleague gets a new cookie of this kind at each of their own sign-ins."""
    django_user_model.objects.create_user("ben", password=PASSWORD)
    for _ in range(10):
        as_ada.post(PAGE, CHANGE | {"password": "guess"})
    his = Client().post("/sign-in/", {"username": "ben", "password": PASSWORD})
    as_ada.cookies[BROWSER_COOKIE] = his.cookies[BROWSER_COOKIE].value

    assert as_ada.post(PAGE, CHANGE | {"username": "ben"}).status_code == 429


def test_password_change_keeps_only_the_current_browser_known(ada):
    hers, other = halfway(), halfway()
    hers.post(PAGE, CHANGE)
    hers.post("/sign-out/")
    for _ in range(10):
        halfway("guess")

    answers = [one.post("/sign-in/", {"username": ada.username, "password": NEW}) for one in (other, hers)]

    assert [answer.status_code for answer in answers] == [429, 302]


def test_admin_password_change_redirects_to_the_rate_limited_page(as_ada):
    assert as_ada.post("/admin/password_change/", {"old_password": "guess"})["Location"] == PAGE


@pytest.mark.usefixtures("required")
def test_password_change_keeps_the_second_factor(phone):
    client = signed_in_with(phone.code())

    client.post(PAGE, CHANGE)

    assert is_signed_in(client)
    assert not is_signed_in(halfway(NEW))


@pytest.mark.django_db(transaction=True)
def test_session_save_failure_after_a_password_change_returns_503(ada, as_ada):
    as_ada.raise_request_exception = False

    with lost_at('UPDATE "django_session"'):
        answer = as_ada.post(PAGE, CHANGE)

    assert (answer.status_code, is_signed_in(halfway(NEW))) == (503, True)
