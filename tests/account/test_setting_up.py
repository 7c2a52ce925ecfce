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


def test_second_factor_is_required_at_sign_in_once_set_up(ada, as_ada):
    type(ada).objects.update(is_staff=False, is_superuser=False)

    phone = set_up(as_ada)

    assert len(set(phone.recovery)) == 10
    assert is_signed_in(as_ada)
    assert not is_signed_in(halfway())
    assert is_signed_in(signed_in_with(phone.code(ahead_s=30)))


def test_setup_confirmation_code_cannot_be_reused_to_sign_in(as_ada):
    code = scan(as_ada).code()
    as_ada.post(f"{FACTOR}scan/", {"code": code})

    assert not is_signed_in(signed_in_with(code))


def test_setup_offers_no_secret_after_a_wrong_password(as_ada):
    assert "password is wrong" in as_ada.post(f"{FACTOR}set-up/", {"password": "guess"}).text
    assert as_ada.get(f"{FACTOR}scan/")["Location"] == FACTOR


def test_setup_offers_no_secret_for_another_users_credentials(as_ada, admin_user):
    as_ada.post(f"{FACTOR}set-up/", {"username": "admin", "password": "password"})

    assert as_ada.get(f"{FACTOR}scan/")["Location"] == FACTOR


def test_wrong_passwords_at_setup_are_rate_limited(as_ada):
    for _ in range(10):
        as_ada.post(f"{FACTOR}set-up/", {"password": "guess"})

    assert as_ada.post(f"{FACTOR}set-up/", {"password": PASSWORD}).status_code == 429


def test_unconfirmed_secret_is_not_enrolled(as_ada):
    phone = scan(as_ada)

    answer = as_ada.post(f"{FACTOR}scan/", {"code": phone.code(ahead_s=300)})

    assert "device’s clock" in answer.text
    assert is_signed_in(halfway())


def test_offered_secret_expires(as_ada, monkeypatch):
    monkeypatch.setattr(views, "OFFERED_FOR_S", -1)
    as_ada.post(f"{FACTOR}set-up/", {"password": PASSWORD})

    assert as_ada.get(f"{FACTOR}scan/")["Location"] == FACTOR


def test_code_for_an_expired_secret_is_not_answered_with_the_old_devices_confirmation(as_ada, monkeypatch):
    new_phone = scan(as_ada, code=set_up(as_ada).recovery[0])
    monkeypatch.setattr(views, "OFFERED_FOR_S", -1)

    page = as_ada.post(f"{FACTOR}scan/", {"code": new_phone.code()}, follow=True)

    assert ("On since" in page.text, "was not set up" in page.text) == (False, True)


def test_cancelled_secret_is_neither_shown_again_nor_accepted(as_ada):
    phone = scan(as_ada)

    assert as_ada.post(f"{FACTOR}scan/", {"cancel": ""})["Location"] == FACTOR

    assert as_ada.get(f"{FACTOR}scan/")["Location"] == FACTOR
    assert "was not set up" in as_ada.post(f"{FACTOR}scan/", {"code": phone.code()}).text
    assert not SecondFactor.objects.exists()


def test_setup_ends_the_users_other_sessions_and_cookie_copies_only(as_ada, admin_client):
    other, copy = halfway(), copy_of(as_ada)

    set_up(as_ada)

    assert [is_signed_in(one) for one in (other, copy, as_ada, admin_client)] == [False, False, True, True]


@pytest.mark.parametrize("page", [f"{FACTOR}set-up/", "/account/password/"])
def test_enrolment_ends_a_session_that_is_in_the_middle_of_reauthentication(ada, as_ada, monkeypatch, page):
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


def test_cookie_copied_before_setup_cannot_see_the_secret(as_ada):
    copy = copy_of(as_ada)

    scan(as_ada)

    assert not is_signed_in(copy)


def test_cookie_copied_during_setup_is_invalidated_by_the_confirmation(as_ada):
    phone = scan(as_ada)
    copy = copy_of(as_ada)

    as_ada.post(f"{FACTOR}scan/", {"code": phone.code()})

    assert not is_signed_in(copy)


def test_secret_and_recovery_codes_are_never_stored_in_plain_text(as_ada):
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
def test_changing_the_second_factor_needs_the_password_and_a_code(phone, as_ada, step, wrong):
    before = SecondFactor.objects.values_list("recovery_digests").get()

    answer = as_ada.post(f"{FACTOR}{step}/", {"password": PASSWORD, "code": phone.recovery[0]} | wrong)

    assert 'role="alert"' in answer.text
    assert SecondFactor.objects.values_list("recovery_digests").get() == before


def test_code_is_not_consumed_without_the_password(phone, as_ada):
    """Otherwise anybody at an unattended browser could use up codes, or throttle the owner with wrong ones."""
    as_ada.post(f"{FACTOR}new-codes/", {"password": "", "code": phone.recovery[0]})

    assert is_signed_in(signed_in_with(phone.recovery[0]))


def test_new_device_replaces_the_old_second_factor(phone, as_ada):
    new = set_up(as_ada, code=phone.recovery[0])

    assert is_signed_in(signed_in_with(new.code(ahead_s=30)))
    assert not is_signed_in(signed_in_with(phone.recovery[1]))


def test_new_recovery_codes_replace_the_old_ones(phone, as_ada):
    page = as_ada.post(f"{FACTOR}new-codes/", {"password": PASSWORD, "code": phone.code()})

    assert is_signed_in(signed_in_with(recovery_codes_on(page)[0]))
    assert not is_signed_in(signed_in_with(phone.recovery[0]))
    assert "9 recovery codes are left" in as_ada.get(FACTOR).text


def test_failed_recovery_code_renewal_does_not_consume_an_old_code(phone, as_ada):
    given = {"password": PASSWORD, "code": phone.recovery[0]}
    with connection.cursor() as cursor:
        cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")  # ALTER TABLE fails while checks are deferred.
        salt = SecondFactor.objects.get().recovery_salt
        cursor.execute(f"ALTER TABLE gaia_site_secondfactor ADD CHECK (recovery_salt = '{salt}')")

    with pytest.raises(IntegrityError):
        as_ada.post(f"{FACTOR}new-codes/", given)

    assert is_signed_in(signed_in_with(phone.recovery[0]))


def test_password_alone_signs_in_after_the_second_factor_is_turned_off(phone, as_ada):
    copy = copy_of(as_ada)

    as_ada.post(f"{FACTOR}turn-off/", {"password": PASSWORD, "code": phone.code()})

    assert is_signed_in(as_ada)
    assert not is_signed_in(copy)
    assert is_signed_in(halfway())


@pytest.mark.parametrize("page", ["set-up", "scan", "turn-off"])
def test_session_ended_during_a_code_check_is_not_restored(phone, as_ada, monkeypatch, page):
    def ended_meanwhile(*_given, **_named):
        Session.objects.all().delete()
        return 1

    scan(as_ada, code=phone.recovery[0])
    monkeypatch.setattr(codes, "step_of", ended_meanwhile)

    as_ada.post(f"{FACTOR}{page}/", {"password": PASSWORD, "code": "123456"})

    assert not is_signed_in(as_ada)


def removal(user, **more):
    return {"action": "remove_second_factor", "_selected_action": user.pk, **more}


def test_admin_removes_another_users_second_factor_after_confirmation(ada, phone, as_ada, admin_client):
    assert "Verify their identity" in admin_client.post(USERS, removal(ada)).text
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


def test_admin_cannot_remove_their_own_second_factor(ada, phone, as_ada):
    as_ada.post(USERS, removal(ada, confirmed=1))

    assert SecondFactor.objects.exists()


def test_view_only_staff_cannot_remove_a_second_factor(client, ada, phone, django_user_model):
    bob = django_user_model.objects.create_user("bob", is_staff=True)
    bob.user_permissions.add(Permission.objects.get(codename="view_user"))
    client.force_login(bob)

    client.post(USERS, removal(ada, confirmed=1))

    assert SecondFactor.objects.exists()


def test_admin_shows_who_has_a_second_factor_but_not_its_secret(ada, phone, admin_client):
    assert 'field-second_factor_state">on' in admin_client.get(USERS).text
    assert admin_client.get("/admin/gaia_site/secondfactor/").status_code == 404
    assert admin_client.get(USERS, {"second_factor__sealed_secret__startswith": "g"}).status_code == 400


def test_user_with_a_second_factor_can_be_deleted(ada, phone, admin_client):
    admin_client.post(f"{USERS}{ada.pk}/delete/", {"post": "yes"})

    assert not SecondFactor.objects.exists()


def test_remove_second_factor_command_removes_and_logs_it(
    ada, phone, caplog, django_capture_on_commit_callbacks
):
    with caplog.at_level(logging.INFO), django_capture_on_commit_callbacks(execute=True):
        call_command("remove_second_factor", "ada")

    (line,) = caplog.records
    assert (line.message, line.user_id, line.by_user_id) == ("second_factor_removed", ada.pk, None)
    assert is_signed_in(halfway())


@pytest.mark.parametrize(("name", "words"), [("ada", "has no second factor"), ("nobody", "no user")])
def test_remove_second_factor_command_fails_without_a_user_or_factor(ada, name, words):
    with pytest.raises(CommandError, match=words):
        call_command("remove_second_factor", name)
