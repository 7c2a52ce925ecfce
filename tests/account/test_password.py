"""Changing one's own password, with limits that stop guessing the old one from a signed-in browser."""

import pytest
from axes.models import AccessAttempt
from django.test import Client

from gaia_site.sign_in import BROWSER_COOKIE
from tests.account.phone import PASSWORD, halfway, is_signed_in, signed_in_with
from tests.losing import lost_at

pytestmark = pytest.mark.django_db

PAGE = "/account/password/"
NEW = "another-long-password"
CHANGE = {"password": PASSWORD, "new_password1": NEW, "new_password2": NEW}


def test_a_teacher_changes_hers_and_stays_signed_in_there_alone(ada, as_ada):
    type(ada).objects.update(is_staff=False, is_superuser=False)
    other = halfway()

    assert "is changed" in as_ada.post(PAGE, CHANGE).text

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
def test_it_takes_the_old_one_and_a_good_new_one_twice(as_ada, wrong):
    assert 'role="alert"' in as_ada.post(PAGE, CHANGE | wrong).text
    assert is_signed_in(halfway())


def test_guesses_at_the_old_one_are_counted_and_the_new_one_is_not_kept_beside_them(as_ada):
    answers = [as_ada.post(PAGE, CHANGE | {"password": "guess"}).status_code for _ in range(10)]

    assert answers[-1] == 429
    assert NEW not in AccessAttempt.objects.get().post_data


def test_a_browser_that_is_known_for_another_name_gives_no_more_guesses(as_ada, django_user_model):
    """A colleague gets another such cookie at each sign-in of their own."""
    django_user_model.objects.create_user("ben", password=PASSWORD)
    for _ in range(10):
        as_ada.post(PAGE, CHANGE | {"password": "guess"})
    his = Client().post("/sign-in/", {"username": "ben", "password": PASSWORD})
    as_ada.cookies[BROWSER_COOKIE] = his.cookies[BROWSER_COOKIE].value

    assert as_ada.post(PAGE, CHANGE | {"username": "ben"}).status_code == 429


def test_of_the_browsers_that_were_known_the_one_in_which_it_is_changed_stays_so(ada):
    hers, other = halfway(), halfway()
    hers.post(PAGE, CHANGE)
    hers.post("/sign-out/")
    for _ in range(10):
        halfway("guess")

    answers = [one.post("/sign-in/", {"username": ada.username, "password": NEW}) for one in (other, hers)]

    assert [answer.status_code for answer in answers] == [429, 302]


def test_the_admins_own_page_which_counts_none_leads_here(as_ada):
    assert as_ada.post("/admin/password_change/", {"old_password": "guess"})["Location"] == PAGE


@pytest.mark.usefixtures("required")
def test_the_second_factor_stays(phone):
    client = signed_in_with(phone.code())

    client.post(PAGE, CHANGE)

    assert is_signed_in(client)
    assert not is_signed_in(halfway(NEW))


@pytest.mark.django_db(transaction=True)
def test_a_change_that_is_made_is_not_told_as_refused_where_the_login_cannot_be_saved(ada, as_ada):
    as_ada.raise_request_exception = False

    with lost_at('UPDATE "django_session"'):
        answer = as_ada.post(PAGE, CHANGE)

    assert (answer.status_code, is_signed_in(halfway(NEW))) == (503, True)
