"""An account was stolen: what the thief has, or has made, ends at once and does not come back with its person."""

import pytest
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission

from gaia_site.keys import issue_key, principal_of, principal_of_login
from gaia_site.problems import Problem
from tests.account.phone import halfway, is_signed_in, signed_in_with

pytestmark = pytest.mark.django_db

USERS = "/admin/auth/user/"
NEW = "another-long-password"


def lock_out(client, user, **more):
    return client.post(USERS, {"action": "lock_out", "_selected_action": user.pk, **more})


def test_the_question_names_the_keys_that_would_end_and_ends_nothing(ada, as_ada, admin_client):
    _, secret = issue_key(name="the maths app", owner=ada, scopes=["agent"])

    assert "the maths app" in lock_out(admin_client, ada).text
    assert is_signed_in(as_ada)
    assert principal_of(secret).user == ada


def test_neither_password_nor_login_opens_any_more(ada, as_ada, admin_client):
    lock_out(admin_client, ada, confirmed=1)

    with pytest.raises(Problem):
        principal_of_login(as_ada.session.session_key)  # what an open socket asks
    assert not is_signed_in(halfway())
    assert LogEntry.objects.latest("pk").change_message == "Locked out."


def test_a_new_password_lets_her_in_and_nothing_of_the_thief(ada, phone, admin_client, admin_user):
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


def test_nobody_locks_themselves_out(ada, as_ada):
    lock_out(as_ada, ada, confirmed=1)

    assert is_signed_in(as_ada)


def test_who_may_only_look_locks_nobody_out(ada, as_ada, client, django_user_model):
    looker = django_user_model.objects.create_user("looker", is_staff=True)
    looker.user_permissions.add(Permission.objects.get(codename="view_user"))
    client.force_login(looker)

    lock_out(client, ada, confirmed=1)

    assert is_signed_in(as_ada)
