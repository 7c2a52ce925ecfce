"""Locking out a stolen account: its password, logins and keys end at once and stay ended on reactivation."""

import re

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.hashers import PBKDF2PasswordHasher
from django.contrib.auth.models import Permission
from django.db import connection, transaction

from gaia_site.account import factors
from gaia_site.keys import issue_key, principal_of, principal_of_login
from gaia_site.problems import Problem
from gaia_site.settings import PASSWORD_HASHERS
from tests.account.phone import FACTOR, PASSWORD, halfway, is_signed_in, scan, signed_in_with
from tests.locks import run_concurrently, until_waited_for

pytestmark = pytest.mark.django_db

USERS = "/admin/auth/user/"
NEW = "another-long-password"


def lock_out(client, user, **more):
    return client.post(USERS, {"action": "lock_out", "_selected_action": user.pk, **more})


def test_lock_out_confirmation_lists_the_keys_and_revokes_nothing(ada, as_ada, admin_client):
    _, secret = issue_key(name="the maths app", owner=ada, scopes=["agent"])

    assert "the maths app" in lock_out(admin_client, ada).text
    assert is_signed_in(as_ada)
    assert principal_of(secret).user == ada


def test_lock_out_works_from_the_users_change_page(ada, as_ada, admin_client):
    page = f"{USERS}{ada.pk}/change/"

    assert "Lock out these users?" in admin_client.post(page, {"action": "lock_out", "select_across": 1}).text
    assert is_signed_in(as_ada)
    answer = admin_client.post(page, {"action": "lock_out", "_selected_action": ada.pk, "confirmed": 1})

    assert answer["Location"] == page
    assert '<li class="success">1 user locked out.' in admin_client.get(page).text
    assert not is_signed_in(as_ada)


def test_lock_out_ends_the_password_and_existing_sessions(ada, as_ada, admin_client):
    lock_out(admin_client, ada, confirmed=1)

    with pytest.raises(Problem):
        principal_of_login(as_ada.session.session_key)  # The check that an open socket repeats.
    assert not is_signed_in(halfway())
    assert LogEntry.objects.latest("pk").change_message == "Locked out."


def test_new_password_after_lock_out_restores_no_old_session_or_key(ada, phone, admin_client, admin_user):
    thief = signed_in_with(phone.code())
    stolen, others = (issue_key(name="k", owner=one, scopes=["admin"])[1] for one in (ada, admin_user))
    lock_out(admin_client, ada, confirmed=1)

    admin_client.post(
        f"{USERS}{ada.pk}/password/", {"password1": NEW, "password2": NEW, "usable_password": "true"}
    )

    assert is_signed_in(halfway(NEW))
    assert not is_signed_in(thief)
    with pytest.raises(Problem):
        principal_of(stolen)
    assert principal_of(others).user == admin_user


def test_lock_out_revokes_the_known_browser_cookies_own_attempt_limit(ada, admin_client):
    """Each sign-in gives a thief another such cookie, worth ten guesses every ten minutes for a year."""
    thief = halfway()
    lock_out(admin_client, ada, confirmed=1)
    factors.change_password(ada, NEW)
    for _ in range(10):
        halfway("guess")

    assert thief.post("/sign-in/", {"username": ada.username, "password": NEW}).status_code == 429


def test_selected_user_is_locked_out_even_if_the_list_filter_no_longer_matches(ada, as_ada, admin_client):
    admin_client.post(
        f"{USERS}?q=her-name-before", {"action": "lock_out", "_selected_action": ada.pk, "confirmed": 1}
    )

    assert not is_signed_in(as_ada)


def test_admin_cannot_lock_out_their_own_account(ada, as_ada):
    lock_out(as_ada, ada, confirmed=1)

    assert is_signed_in(as_ada)


def test_view_only_staff_cannot_lock_out_a_user(ada, as_ada, client, django_user_model):
    looker = django_user_model.objects.create_user("looker", is_staff=True)
    looker.user_permissions.add(Permission.objects.get(codename="view_user"))
    client.force_login(looker)

    lock_out(client, ada, confirmed=1)

    assert is_signed_in(as_ada)


def a_password(_client, _user):
    return "/account/password/", {"password": PASSWORD, "new_password1": NEW, "new_password2": NEW}


def a_password_in_the_admin(_client, user):
    return f"{USERS}{user.pk}/password/", {"password1": NEW, "password2": NEW}


def a_factor(client, _user):
    return f"{FACTOR}scan/", {"code": scan(client).code()}


def a_key(_client, user):
    return "/admin/gaia_site/apikey/add/", {"name": "mine", "owner": user.pk, "scopes": "admin"}


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("wanted", [a_password, a_password_in_the_admin, a_factor, a_key])
def test_new_credentials_requested_during_a_lock_out_are_refused(ada, as_ada, admin_user, wanted):
    url, given = wanted(as_ada, ada)

    with transaction.atomic():
        factors.lock_out(ada, by=admin_user)
        asking = run_concurrently(as_ada.post, url, given)
        until_waited_for()

    assert asking.result(20).status_code == 400
    ada.refresh_from_db()
    assert (ada.has_usable_password(), factors.factor_of(ada), ada.api_keys.count()) == (False, None, 0)


@pytest.mark.django_db(transaction=True)
def test_password_rehash_during_a_lock_out_does_not_restore_the_password(ada, admin_user, settings):
    settings.PASSWORD_HASHERS = PASSWORD_HASHERS
    ada.password = PBKDF2PasswordHasher().encode(PASSWORD, "some-salt", iterations=1)
    ada.save()

    with transaction.atomic():
        factors.lock_out(ada, by=admin_user)
        signing_in = run_concurrently(halfway)
        until_waited_for()

    assert not is_signed_in(signing_in.result(20))
    ada.refresh_from_db()
    assert not ada.has_usable_password()


@pytest.mark.django_db(transaction=True)
def test_user_form_saved_during_a_lock_out_does_not_restore_the_password(ada, admin_client, admin_user):
    given = {"username": "lovelace", "date_joined_0": "2026-01-01", "date_joined_1": "08:00"}

    with transaction.atomic():
        factors.lock_out(ada, by=admin_user)
        saving = run_concurrently(admin_client.post, f"{USERS}{ada.pk}/change/", given)
        until_waited_for()

    saving.result(20)
    ada.refresh_from_db()
    assert (ada.username, ada.has_usable_password()) == ("lovelace", False)


@pytest.mark.parametrize("taken", ["is_active", "is_superuser", "user_permissions", None])
def test_stale_user_form_does_not_restore_revoked_access(ada, admin_client, taken):
    page, row = f"{USERS}{ada.pk}/change/", type(ada).objects.filter(pk=ada.pk)
    operate = Permission.objects.get(codename="operate")
    row.update(is_superuser=True)
    ada.user_permissions.add(operate)
    sent = dict(
        re.findall(
            r'<input type="(?:hidden|text)" name="([^"]+)" value="([^"]*)"', admin_client.get(page).text
        )
    )
    sent |= {"is_active": "on", "is_superuser": "on", "user_permissions": operate.pk, "first_name": "Augusta"}
    if taken == "user_permissions":
        ada.user_permissions.clear()
    elif taken:
        row.update(**{taken: False})

    answer = admin_client.post(page, sent)

    if taken:
        assert not row.values_list(taken, flat=True).get()
        assert "has changed since" in answer.text
    else:
        assert row.get().first_name == "Augusta"


@pytest.mark.django_db(transaction=True)
def test_setting_a_password_in_the_admin_does_not_undo_a_concurrent_deactivation(ada, admin_client):
    ending = []

    def meeting(execute, sql, *rest):
        if sql.startswith('UPDATE "auth_user"'):
            ending.append(run_concurrently(type(ada).objects.filter(pk=ada.pk).update, is_active=False))
            until_waited_for()
        return execute(sql, *rest)

    with connection.execute_wrapper(meeting):
        admin_client.post(*a_password_in_the_admin(admin_client, ada))

    ending[0].result(20)
    ada.refresh_from_db()
    assert (ada.is_active, ada.check_password(NEW)) == (False, True)


@pytest.mark.django_db(transaction=True)
def test_deleting_a_concurrently_deleted_user_reports_them_as_gone(ada, admin_client):
    url = f"{USERS}{ada.pk}/delete/"

    with transaction.atomic():
        ada.delete()
        deleting = run_concurrently(admin_client.post, url, {"post": "yes"}, follow=True)
        until_waited_for()

    assert "Perhaps it was deleted" in deleting.result(20).text


@pytest.mark.parametrize("is_bulk", [False, True], ids=["from its page", "from the list"])
def test_account_that_changed_another_cannot_be_deleted_with_its_history(
    ada, admin_client, django_user_model, is_bulk
):
    """A thief could otherwise work under a second account, and then delete it to leave no trace."""
    factors.lock_out(django_user_model.objects.create_user("victim"), by=ada)
    selection = {"action": "delete_selected", "_selected_action": ada.pk} if is_bulk else {}

    answer = admin_client.post(USERS if is_bulk else f"{USERS}{ada.pk}/delete/", {"post": "yes", **selection})

    assert LogEntry.objects.filter(user=ada).exists()
    assert "deactivate the account instead" in answer.text


def test_admin_cannot_hide_a_deletion_by_including_their_own_account(ada, admin_client, admin_user):
    both = [ada.pk, admin_user.pk]

    answer = admin_client.post(USERS, {"post": "yes", "action": "delete_selected", "_selected_action": both})

    assert "Ask another admin" in answer.text
    assert type(ada).objects.filter(pk__in=both).count() == 2
