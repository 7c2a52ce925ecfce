"""Invitation links: a user sets their own password through a single-use link to their account."""

import csv
import datetime as dt
import io
import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.contrib.auth.tokens import PasswordResetTokenGenerator
from django.db import connection
from django.test import Client

from gaia_site.account import factors, invitations
from tests.account.phone import PASSWORD, halfway, is_signed_in

pytestmark = pytest.mark.django_db

PAGE = "/account/invitation/"
NEW = "another-long-password"


@pytest.fixture
def ben(django_user_model):
    """Create a user without a password, as a roster import does."""
    return django_user_model.objects.create_user("ben", first_name="Ben")


def invite(admin, *users, **more):
    return admin.post(
        "/admin/auth/user/", {"action": "invite", "_selected_action": [u.pk for u in users], **more}
    )


def link_for(admin, user):
    return re.search(r'id="secret"[^>]*>([^<]+)', invite(admin, user).text)[1]


def choose(link, password=NEW, again=None):
    return Client().post(PAGE, {"code": link, "new_password1": password, "new_password2": again or password})


def opens(link):
    return "Set password" in Client().post(PAGE, {"code": link}).text


def signs_in(name, password):
    client = Client()
    client.post("/sign-in/", {"username": name, "password": password})
    return is_signed_in(client)


def test_invitation_link_sets_a_password_only_once(as_ada, ben):
    link = link_for(as_ada, ben)
    assert link.startswith(f"http://testserver{PAGE}#")
    assert opens(link)
    assert opens(link.partition("#")[2])

    assert "is set" in choose(link).text
    assert "has already been used" in choose(link, "yet-another-password").text

    assert signs_in("ben", NEW)
    history = LogEntry.objects.filter(object_id=ben.pk).order_by("pk")
    assert [(one.user.username, one.change_message) for one in history] == [
        ("ada", "Invited."),
        ("ben", "Invitation accepted."),
    ]


def test_inviting_again_keeps_the_first_link_valid_until_either_is_used(as_ada, ben, monkeypatch):
    """Reloading the page with the link invites again, perhaps after the admin has sent the first."""
    first = link_for(as_ada, ben)
    later = PasswordResetTokenGenerator()._now() + dt.timedelta(minutes=1)
    monkeypatch.setattr(PasswordResetTokenGenerator, "_now", lambda _self: later)
    second = link_for(as_ada, ben)

    assert second != first
    assert "is set" in choose(first).text
    assert not opens(second)


def test_responses_with_an_invitation_link_are_not_cacheable(as_ada, ben):
    answers = [invite(as_ada, ben), invite(as_ada, ben, User.objects.get(username="ada"))]
    answers.append(Client().post(PAGE, {"code": link_for(as_ada, ben)}))

    assert all("no-store" in answer["Cache-Control"] for answer in answers)


@pytest.mark.parametrize(("password", "again"), [(NEW, "typo"), ("short", None), ("1qaz2wsx3edc", None)])
def test_rejected_password_does_not_consume_the_invitation(as_ada, ben, password, again):
    link = link_for(as_ada, ben)

    page = choose(link, password, again).text

    assert 'role="alert"' in page
    assert "Set password" in page
    assert opens(link)


ENDINGS = {
    "he is locked out": lambda ada, ben: factors.lock_out(ben, by=ada),
    "he is not active": lambda ada, ben: User.objects.filter(pk=ben.pk).update(is_active=False),
    "his address changes": lambda ada, ben: User.objects.filter(pk=ben.pk).update(email="ben@school.example"),
    "he is deleted": lambda ada, ben: ben.delete(),
    "he signs in": lambda ada, ben: Client().force_login(ben),
    "she is locked out": lambda ada, ben: factors.lock_out(ada, by=ben),
    "she is not active": lambda ada, ben: User.objects.filter(pk=ada.pk).update(is_active=False),
    "she leaves the staff": lambda ada, ben: User.objects.filter(pk=ada.pk).update(is_staff=False),
    "she may not change users": lambda ada, ben: User.objects.filter(pk=ada.pk).update(is_superuser=False),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_invitation_is_invalidated_by_a_change_to_the_invitee_or_inviter(ada, as_ada, ben, ending):
    link = link_for(as_ada, ben)

    ENDINGS[ending](ada, ben)

    assert not opens(link)


@pytest.mark.parametrize(("hours", "is_open"), [(7 * 24 - 2, True), (7 * 24 + 2, False)])
def test_invitation_expires_after_a_week(as_ada, ben, monkeypatch, hours, is_open):
    link = link_for(as_ada, ben)

    then = PasswordResetTokenGenerator()._now() + dt.timedelta(hours=hours)
    monkeypatch.setattr(PasswordResetTokenGenerator, "_now", lambda _: then)

    assert opens(link) is is_open


def test_forged_or_malformed_invitation_is_rejected(ada, as_ada, ben):
    other = User.objects.create_superuser("eve")
    User.objects.filter(pk=other.pk).update(password=ben.password)
    token = link_for(as_ada, ben).partition("#")[2].split("-", 2)[2]

    forged = [
        f"{other.pk}-{ada.pk}-{token}",
        f"{ben.pk}-{other.pk}-{token}",
        f"{ben.pk}-{ada.pk}-{token[:-1]}",
    ]
    broken = ["", "#", "1-1-\0", f"{'9' * 30}-1-a-b", f"{ben.pk}-{ada.pk}-{'z' * 900}-0", "²-²-a-b"]

    assert not any(map(opens, forged + broken))


def test_old_password_lasts_until_acceptance_which_also_clears_the_attempt_limit(as_ada, ben):
    factors.change_password(ben, PASSWORD)
    elsewhere = Client()
    elsewhere.force_login(ben)
    link = link_for(as_ada, ben)
    assert is_signed_in(elsewhere)
    for _ in range(10):
        signs_in("ben", "guess")

    choose(link)

    assert (signs_in("ben", NEW), signs_in("ben", PASSWORD), is_signed_in(elsewhere)) == (True, False, False)


def test_accepting_an_invitation_signs_out_the_browsers_current_user(as_ada, ben):
    shown = {"code": link_for(as_ada, ben)}
    as_ada.post(PAGE, shown)
    assert is_signed_in(as_ada)

    as_ada.post(PAGE, shown | {"new_password1": NEW, "new_password2": NEW})

    assert not is_signed_in(as_ada)


@pytest.mark.parametrize("written", ["{}.", "({})", "<{}>,", "“{}”", "{}%3E"])
def test_invitation_link_is_accepted_with_surrounding_punctuation(as_ada, ben, written):
    assert opens(written.format(link_for(as_ada, ben)))


def test_invitation_does_not_bypass_the_second_factor(ada, phone):
    (code,) = invitations.invite([ada], by=User.objects.create_superuser("eve"))

    answer = choose(code)

    assert "is set" in answer.text
    assert not is_signed_in(answer.client)
    assert not is_signed_in(halfway(NEW))


def test_bulk_invitation_gives_a_csv_of_active_users_without_a_password(
    as_ada, ben, django_assert_max_num_queries
):
    User.objects.create_user("has-one", password=PASSWORD)
    User.objects.create_user("left", is_active=False)
    for number in range(30):
        User.objects.create_user(f"t{number}", last_name="=1+1")

    with django_assert_max_num_queries(12):
        answer = invite(as_ada, ben, select_across="1")

    rows = {row["username"]: row for row in csv.DictReader(answer.content.decode("utf-8-sig").splitlines())}
    assert rows.keys() == {"ben", *(f"t{number}" for number in range(30))}
    assert (rows["ben"]["first_name"], rows["t0"]["last_name"]) == ("Ben", "'=1+1")
    assert "<b>t7</b>" in Client().post(PAGE, {"code": rows["t7"]["link"]}).text


@pytest.mark.parametrize("rank", ["is_staff", "is_superuser"])
def test_bulk_invitation_skips_staff_and_superusers(ada, as_ada, ben, rank):
    eve = User.objects.create_user("eve", password=PASSWORD, **{rank: True})
    factors.lock_out(eve, by=ada)

    table = invite(as_ada, ben, select_across="1").text

    assert [row[0] for row in csv.reader(table.splitlines()[1:])] == ["ben"]
    assert opens(link_for(as_ada, eve))


@pytest.mark.parametrize("name", ["Ben\n=1+1;", "Ben\r=1+1;", "\r=1+1;", 'Ben;"=1+1;', "Ben;\t;=1+1;"])
def test_invitation_csv_prevents_formula_injection_with_semicolon_delimiters(ada, as_ada, ben, name):
    User.objects.filter(pk=ben.pk).update(first_name=name)

    table = io.StringIO(invite(as_ada, ben, ada).text, newline="")

    assert not [cell for row in csv.reader(table, delimiter=";") for cell in row if cell.startswith("=")]


def test_self_invitation_and_invitation_by_view_only_staff_are_refused(ada, as_ada, ben):
    looker = User.objects.create_user("eve", is_staff=True)
    looker.user_permissions.add(Permission.objects.get(codename="view_user"))
    as_looker = Client()
    as_looker.force_login(looker)

    assert PAGE not in invite(as_ada, ada).text + invite(as_looker, ben).text
    assert not LogEntry.objects.exists()


@pytest.mark.django_db(transaction=True)
def test_only_one_of_two_concurrent_acceptances_sets_the_password(ada, ben):
    (code,) = invitations.invite([ben], by=ada)

    def accept(password):
        try:
            return invitations.accept(ben, code, password)
        finally:
            connection.close()

    with ThreadPoolExecutor(2) as pool:
        done = dict(zip((NEW, PASSWORD), pool.map(accept, (NEW, PASSWORD)), strict=True))

    assert sorted(done.values()) == [False, True]
    ben.refresh_from_db()
    assert {password: ben.check_password(password) for password in done} == done
