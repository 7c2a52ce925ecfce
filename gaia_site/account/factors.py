"""What is done with a password or a second factor. Each change stands in the log and in the person's history in the admin."""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.auth import SESSION_KEY
from django.contrib.auth.models import User
from django.contrib.sessions.exceptions import SessionInterrupted
from django.contrib.sessions.models import Session
from django.db import transaction
from django.http import HttpRequest
from django.utils import timezone

from gaia_site.account import codes
from gaia_site.keys import revoke_key
from gaia_site.models import SecondFactor

log = logging.getLogger("gaia.account")

# Of two web processes, at most: beyond that they would not take the same codes either.
CLOCKS_APART = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class Refused:
    """A code did not open. With `wait_s` it was not even looked at: the last wrong one is too recent."""

    wait_s: int = 0


def factor_of(user: User) -> SecondFactor | None:
    """The person's factor, if they have one."""
    return SecondFactor.objects.filter(user=user).first()


@contextmanager
def held(user: User) -> Iterator[SecondFactor | None]:
    """:func:`factor_of` in a transaction during which nobody else uses it, changes it or makes one."""
    with transaction.atomic():
        User.objects.select_for_update(no_key=True).filter(pk=user.pk).exists()
        yield factor_of(user)


@contextmanager
def still_signed_in(request: HttpRequest) -> Iterator[None]:
    """:func:`held`, round what would outlast a login that was ended since its request began: a password, a factor, a key.

    Another password, as after a lock-out, ends a login and leaves its row.
    """
    with held(request.user):
        as_it_began = User.objects.filter(pk=request.user.pk, password=request.user.password)
        if not (as_it_began.exists() and request.session.exists(request.session.session_key)):
            raise SessionInterrupted("This login was ended meanwhile.")
        yield


def enrol(user: User, *, sealed: str, step: int, keeping: str | None = None) -> list[str]:
    """Make this secret the person's factor, in place of any other, and end all their logins but `keeping`.

    `step` is that of the code which confirmed it. Returns the recovery codes, which cannot be shown again.
    """
    with held(user) as old:
        if old is not None:
            old.delete()
        recovery = _save_with_new_codes(SecondFactor(user=user, sealed_secret=sealed, last_step=step))
        _end_logins(user, keeping=keeping)
        record("second_factor_replaced" if old else "second_factor_set_up", user, by=user)
    return recovery


def renew_recovery_codes(user: User) -> list[str]:
    """New ones in place of all that are left; none for somebody without a factor."""
    with held(user) as factor:
        if factor is None:
            return []
        record("recovery_codes_renewed", user, by=user)
        return _save_with_new_codes(factor)


def remove_factor(user: User, *, by: User | None, keeping: str | None = None) -> bool:
    """Whether there was one. Ends all logins but `keeping`: a lost device may be signed in. `by` None is a command."""
    with held(user) as factor:
        if factor is None:
            return False
        factor.delete()
        _end_logins(user, keeping=keeping)
        record("second_factor_removed", user, by=by)
        return True


def spend_code(user: User, code: str) -> Refused | None:
    """Use up a code of either kind; None where it was right. Each wrong one doubles the wait, from a second on."""
    with held(user) as factor:
        if factor is None:
            return Refused()
        now = timezone.now()
        is_allowed, why = factor.verify_is_allowed()
        # A clock that is wrong refuses every code; when it is put right, its time is not waited for.
        if not is_allowed and factor.throttling_failure_timestamp <= now + CLOCKS_APART:
            return Refused(wait_s=math.ceil((why["locked_until"] - now).total_seconds()))
        step = codes.step_of(code, sealed=factor.sealed_secret, now_s=now.timestamp(), after=factor.last_step)
        if step is not None:
            factor.last_step = step
        elif (digest := codes.digest_of(code, salt=factor.recovery_salt)) in factor.recovery_digests:
            factor.recovery_digests.remove(digest)
            record("recovery_code_used", user, by=user)
        else:
            factor.throttle_increment()
            log.warning(
                "code_refused", extra={"user_id": user.pk, "in_a_row": factor.throttling_failure_count}
            )
            return Refused()
        factor.throttle_reset(commit=False)
        factor.save()
        return None


def change_password(user: User, password: str) -> None:
    """Django ends each login that began with the old one when it is next used."""
    user.set_password(password)
    user.save(update_fields=["password"])
    record("password_changed", user, by=user)


def lock_out(user: User, *, by: User) -> None:
    """End all that a thief may have or have made: password, logins, second factor, keys. A new password lets the person in."""
    with held(user) as factor:
        user.set_unusable_password()  # ends the logins, as any other password does
        user.save(update_fields=["password"])
        if factor is not None:
            factor.delete()
        for key in user.api_keys.all():
            revoke_key(key)
        record("locked_out", user, by=by)


def record(event: str, *users: User, by: User | None) -> None:
    """Tell the log, and each one's history in the admin. `by` None is a command."""
    for user in users:
        fields = {"user_id": user.pk, "by_user_id": by.pk if by else None}
        transaction.on_commit(partial(log.info, event, extra=fields))
    # The admin's history wants somebody for each line.
    words = event.replace("_", " ").capitalize() + ("." if by else " by a command on the server.")
    LogEntry.objects.log_actions((by or users[0]).pk, users, CHANGE, words)


def _save_with_new_codes(factor: SecondFactor) -> list[str]:
    recovery = codes.new_recovery_codes()
    factor.recovery_salt = secrets.token_hex(16)
    factor.recovery_digests = [codes.digest_of(code, salt=factor.recovery_salt) for code in recovery]
    factor.save()
    return recovery


def _end_logins(user: User, *, keeping: str | None) -> None:
    # Django's rows do not say whose they are, so all are read: those of the last eight hours.
    live = Session.objects.filter(expire_date__gt=timezone.now()).exclude(pk=keeping or "")
    theirs = [row.pk for row in live.iterator() if row.get_decoded().get(SESSION_KEY) == str(user.pk)]
    Session.objects.filter(pk__in=theirs).delete()
