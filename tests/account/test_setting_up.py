"""Setting up, replacing and removing a second factor: who may do it, and that secrets are shown once."""

import base64
import logging

import pytest
from axes.models import AccessAttempt
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission
from django.contrib.sessions.models import Session
from django.core.management import CommandError, call_command
from django.db import IntegrityError, connection
from django.test import Client

from gaia_site import passwords
from gaia_site.account import codes, factors, views
from gaia_site.models import SecondFactor
from tests.account.phone import (
    FACTOR,
    PASSWORD,
    halfway,
    is_signed_in,
    recovery_codes_on,
    scan,
    set_up,
    signed_in_with,
)

pytestmark = pytest.mark.django_db

USERS = "/admin/auth/user/"


def test_a_teacher_sets_one_up_and_needs_it_from_then_on(ada, as_ada):
    type(ada).objects.update(is_staff=False, is_superuser=False)

    phone = set_up(as_ada)

    assert len(set(phone.recovery)) == 10
    assert is_signed_in(as_ada)
    assert not is_signed_in(halfway())
    assert is_signed_in(signed_in_with(phone.code(ahead_s=30)))


def test_the_code_that_confirmed_it_signs_nobody_in(as_ada):
    code = scan(as_ada).code()
    as_ada.post(f"{FACTOR}scan/", {"code": code})

    assert not is_signed_in(signed_in_with(code))


def test_no_secret_is_offered_without_the_password(as_ada):
    assert "password is wrong" in as_ada.post(f"{FACTOR}set-up/", {"password": "guess"}).text
    assert as_ada.get(f"{FACTOR}scan/")["Location"] == FACTOR


def test_nor_for_the_password_of_somebody_else(as_ada, admin_user):
    as_ada.post(f"{FACTOR}set-up/", {"username": "admin", "password": "password"})

    assert as_ada.get(f"{FACTOR}scan/")["Location"] == FACTOR


def test_wrong_passwords_count_as_at_the_sign_in(as_ada):
    for _ in range(10):
        as_ada.post(f"{FACTOR}set-up/", {"password": "guess"})

    assert as_ada.post(f"{FACTOR}set-up/", {"password": PASSWORD}).status_code == 429


def test_a_secret_that_no_code_confirmed_is_no_factor(as_ada):
    phone = scan(as_ada)

    answer = as_ada.post(f"{FACTOR}scan/", {"code": phone.code(ahead_s=300)})

    assert "clock of your device" in answer.text
    assert is_signed_in(halfway())


def test_an_offer_ends(as_ada, monkeypatch):
    monkeypatch.setattr(views, "OFFERED_FOR_S", -1)
    as_ada.post(f"{FACTOR}set-up/", {"password": PASSWORD})

    assert as_ada.get(f"{FACTOR}scan/")["Location"] == FACTOR


def test_it_ends_the_other_logins_and_copies_of_this_one_and_nobody_elses(as_ada, admin_client):
    other, copy = halfway(), copy_of(as_ada)

    set_up(as_ada)

    assert [is_signed_in(one) for one in (other, copy, as_ada, admin_client)] == [False, False, True, True]


@pytest.mark.parametrize("page", [f"{FACTOR}set-up/", "/account/password/"])
def test_also_one_whose_password_is_being_looked_at_just_then(ada, as_ada, monkeypatch, page):
    def enrolled_meanwhile(*_given):
        factors.enrol(ada, sealed=codes.new_sealed_secret(), step=0)
        return True

    monkeypatch.setattr(passwords, "check_password", enrolled_meanwhile)
    new = dict.fromkeys(("new_password1", "new_password2"), "another-long-password")

    as_ada.post(page, {"password": PASSWORD} | new)

    assert not is_signed_in(as_ada)
    assert type(ada).objects.get().password == ada.password


def copy_of(client):
    copy = Client()
    copy.cookies["sessionid"] = client.session.session_key
    return copy


def test_a_copy_of_the_cookie_is_not_shown_the_secret(as_ada):
    copy = copy_of(as_ada)

    scan(as_ada)

    assert not is_signed_in(copy)


def test_a_copy_that_was_made_while_it_was_shown_ends_with_the_first_code(as_ada):
    phone = scan(as_ada)
    copy = copy_of(as_ada)

    as_ada.post(f"{FACTOR}scan/", {"code": phone.code()})

    assert not is_signed_in(copy)


def test_no_row_holds_the_secret_or_a_recovery_code(as_ada):
    phone = scan(as_ada)
    kept = str([row.get_decoded() for row in Session.objects.all()])
    page = as_ada.post(f"{FACTOR}scan/", {"code": phone.code()})
    recovery = recovery_codes_on(page)
    as_ada.post(f"{FACTOR}turn-off/", {"password": "guess", "code": recovery[0]})

    kept += str([list(model.objects.values()) for model in (SecondFactor, AccessAttempt, LogEntry)])
    secrets = [phone.secret.hex(), base64.b32encode(phone.secret).decode(), *recovery]
    assert not [one for one in secrets if one.replace("-", "") in kept.replace("-", "")]
    assert "no-store" in page["Cache-Control"]
    assert as_ada.get(f"{FACTOR}scan/").status_code == 302


@pytest.mark.parametrize("step", ["set-up", "new-codes", "turn-off"])
@pytest.mark.parametrize("wrong", [{"password": "guess"}, {"code": "wrong"}, {"code": ""}], ids=str)
def test_a_change_takes_the_password_and_a_code(phone, as_ada, step, wrong):
    before = SecondFactor.objects.values_list("recovery_digests").get()

    answer = as_ada.post(f"{FACTOR}{step}/", {"password": PASSWORD, "code": phone.recovery[0]} | wrong)

    assert 'role="alert"' in answer.text
    assert SecondFactor.objects.values_list("recovery_digests").get() == before


def test_without_the_password_no_code_is_looked_at(phone, as_ada):
    """Else whoever finds the browser open could use codes up, or keep its owner waiting by wrong ones."""
    as_ada.post(f"{FACTOR}new-codes/", {"password": "", "code": phone.recovery[0]})

    assert is_signed_in(signed_in_with(phone.recovery[0]))


def test_a_new_device_takes_the_place_of_the_old(phone, as_ada):
    new = set_up(as_ada, code=phone.recovery[0])

    assert is_signed_in(signed_in_with(new.code(ahead_s=30)))
    assert not is_signed_in(signed_in_with(phone.recovery[1]))


def test_new_recovery_codes_take_the_place_of_the_old(phone, as_ada):
    page = as_ada.post(f"{FACTOR}new-codes/", {"password": PASSWORD, "code": phone.code()})

    assert is_signed_in(signed_in_with(recovery_codes_on(page)[0]))
    assert not is_signed_in(signed_in_with(phone.recovery[0]))
    assert "9 recovery codes are left" in as_ada.get(FACTOR).text


def test_new_recovery_codes_that_cannot_be_stored_cost_none_of_the_old(phone, as_ada):
    given = {"password": PASSWORD, "code": phone.recovery[0]}
    with connection.cursor() as cursor:
        cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")  # no table is altered while its checks wait
        salt = SecondFactor.objects.get().recovery_salt
        cursor.execute(f"ALTER TABLE gaia_site_secondfactor ADD CHECK (recovery_salt = '{salt}')")

    with pytest.raises(IntegrityError):
        as_ada.post(f"{FACTOR}new-codes/", given)

    assert is_signed_in(signed_in_with(phone.recovery[0]))


def test_turned_off_the_password_is_enough_again(phone, as_ada):
    copy = copy_of(as_ada)

    as_ada.post(f"{FACTOR}turn-off/", {"password": PASSWORD, "code": phone.code()})

    assert is_signed_in(as_ada)
    assert not is_signed_in(copy)
    assert is_signed_in(halfway())


@pytest.mark.parametrize("page", ["set-up", "scan", "turn-off"])
def test_a_login_that_ends_while_its_code_is_looked_at_does_not_come_back(phone, as_ada, monkeypatch, page):
    def ended_meanwhile(*_given, **_named):
        Session.objects.all().delete()
        return 1

    scan(as_ada, code=phone.recovery[0])
    monkeypatch.setattr(codes, "step_of", ended_meanwhile)

    as_ada.post(f"{FACTOR}{page}/", {"password": PASSWORD, "code": "123456"})

    assert not is_signed_in(as_ada)


def removal(user, **more):
    return {"action": "remove_second_factor", "_selected_action": user.pk, **more}


def test_an_admin_removes_anothers_after_being_asked(ada, phone, as_ada, admin_client):
    assert "Make sure" in admin_client.post(USERS, removal(ada)).text
    assert is_signed_in(as_ada)

    admin_client.post(USERS, removal(ada, confirmed=1))

    assert not is_signed_in(as_ada)
    assert is_signed_in(halfway())
    line = LogEntry.objects.latest("pk")
    assert (line.user.username, line.object_repr, line.change_message) == (
        "admin",
        "ada",
        "Second factor removed.",
    )


def test_but_not_their_own(ada, phone, as_ada):
    as_ada.post(USERS, removal(ada, confirmed=1))

    assert SecondFactor.objects.exists()


def test_nor_does_somebody_who_may_only_look(client, ada, phone, django_user_model):
    bob = django_user_model.objects.create_user("bob", is_staff=True)
    bob.user_permissions.add(Permission.objects.get(codename="view_user"))
    client.force_login(bob)

    client.post(USERS, removal(ada, confirmed=1))

    assert SecondFactor.objects.exists()


def test_the_admin_tells_who_has_one_and_nothing_of_it(ada, phone, admin_client):
    assert 'field-second_factor_state">on' in admin_client.get(USERS).text
    assert admin_client.get("/admin/gaia_site/secondfactor/").status_code == 404
    assert admin_client.get(USERS, {"second_factor__sealed_secret__startswith": "g"}).status_code == 400


def test_who_has_one_can_be_deleted(ada, phone, admin_client):
    admin_client.post(f"{USERS}{ada.pk}/delete/", {"post": "yes"})

    assert not SecondFactor.objects.exists()


def test_a_command_removes_it_and_the_log_says_so(ada, phone, caplog, django_capture_on_commit_callbacks):
    with caplog.at_level(logging.INFO), django_capture_on_commit_callbacks(execute=True):
        call_command("remove_second_factor", "ada")

    (line,) = caplog.records
    assert (line.message, line.user_id, line.by_user_id) == ("second_factor_removed", ada.pk, None)
    assert is_signed_in(halfway())


@pytest.mark.parametrize(("name", "words"), [("ada", "has no second factor"), ("nobody", "no user")])
def test_the_command_says_where_there_is_nothing_to_remove(ada, name, words):
    with pytest.raises(CommandError, match=words):
        call_command("remove_second_factor", name)
