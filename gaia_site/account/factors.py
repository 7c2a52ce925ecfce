"""Services for passwords and second factors. Every change is logged and added to the user's admin history."""

import logging
import math
import secrets
from collections.abc import Generator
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

# The maximum clock skew between web processes. With more, they would not accept the same codes either.
CLOCK_SKEW_MAX = timedelta(minutes=1)


@dataclass(frozen=True, slots=True)
class Refused:
    """A rejected code. If `wait_s` is set, it was not even checked, because the last wrong code was too recent."""

    wait_s: int = 0


def factor_of(user: User) -> SecondFactor | None:
    """Return the user's second factor, if any."""
    return SecondFactor.objects.filter(user=user).first()


@contextmanager
def held(user: User) -> Generator[SecondFactor | None]:
    """Lock the user's row in a transaction and yield their factor, so nobody else can use, change or create one."""
    with transaction.atomic():
        User.objects.select_for_update(no_key=True).filter(pk=user.pk).exists()
        yield factor_of(user)


@contextmanager
def still_signed_in(request: HttpRequest) -> Generator[None]:
    """Lock the user like :func:`held`, and raise SessionInterrupted if the login has ended since the request began.

    Use it around changes that would outlast the login, such as a new password, factor or key. The password is
    compared too, because changing it, as a lock-out does, ends a login without deleting its session row.
    """
    with held(request.user):
        unchanged = User.objects.filter(pk=request.user.pk, password=request.user.password)
        if not (unchanged.exists() and request.session.exists(request.session.session_key)):
            raise SessionInterrupted("This login was ended meanwhile.")
        yield


def enrol(user: User, *, sealed: str, step: int, keeping: str | None = None) -> list[str]:
    """Make `sealed` the user's second factor, replacing any other, and end all their logins except `keeping`.

    `step` is the time step of the code that confirmed it. Return the recovery codes, which cannot be shown
    again.
    """
    with held(user) as old:
        if old is not None:
            old.delete()
        recovery = _save_with_new_codes(SecondFactor(user=user, sealed_secret=sealed, last_step=step))
        _end_logins(user, keeping=keeping)
        record("second_factor_replaced" if old else "second_factor_set_up", user, by=user)
    return recovery


def renew_recovery_codes(user: User) -> list[str]:
    """Replace the user's recovery codes and return the new ones, or none if the user has no second factor."""
    with held(user) as factor:
        if factor is None:
            return []
        record("recovery_codes_renewed", user, by=user)
        return _save_with_new_codes(factor)


def remove_factor(user: User, *, by: User | None, keeping: str | None = None) -> bool:
    """Remove the user's second factor, and return whether there was one.

    All logins except `keeping` are ended, since a lost device may be signed in. `by` is None for a management
    command.
    """
    with held(user) as factor:
        if factor is None:
            return False
        factor.delete()
        _end_logins(user, keeping=keeping)
        record("second_factor_removed", user, by=by)
        return True


def spend_code(user: User, code: str) -> Refused | None:
    """Consume a TOTP or recovery code. Return None if it is valid, or else the refusal.

    After a wrong code, none is checked for a second. Each further wrong code in a row doubles that wait.
    """
    with held(user) as factor:
        if factor is None:
            return Refused()
        now = timezone.now()
        is_allowed, why = factor.verify_is_allowed()
        # Ignore a failure dated in the future. A wrong clock rejects every code, and once it is corrected the
        # user must not have to wait until that date.
        if not is_allowed and factor.throttling_failure_timestamp <= now + CLOCK_SKEW_MAX:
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
    """Set the password. Django ends each login made with the old one on its next use."""
    user.set_password(password)
    user.save(update_fields=["password"])
    record("password_changed", user, by=user)


def lock_out(user: User, *, by: User) -> None:
    """Revoke all that a thief may hold: password, logins, second factor and keys. A new password restores access."""
    with held(user) as factor:
        user.set_unusable_password()  # ends the logins, like any password change
        user.save(update_fields=["password"])
        if factor is not None:
            factor.delete()
        for key in user.api_keys.all():
            revoke_key(key)
        record("locked_out", user, by=by)


def record(event: str, *users: User, by: User | None) -> None:
    """Add `event` to the log and to each user's admin history. `by` is None for a management command."""
    for user in users:
        fields = {"user_id": user.pk, "by_user_id": by.pk if by else None}
        transaction.on_commit(partial(log.info, event, extra=fields))
    # The admin history requires an acting user, so a command's entry is attributed to the affected user.
    message = event.replace("_", " ").capitalize() + ("." if by else " by a command on the server.")
    LogEntry.objects.log_actions((by or users[0]).pk, users, CHANGE, message)


def _save_with_new_codes(factor: SecondFactor) -> list[str]:
    recovery = codes.new_recovery_codes()
    factor.recovery_salt = secrets.token_hex(16)
    factor.recovery_digests = [codes.digest_of(code, salt=factor.recovery_salt) for code in recovery]
    factor.save()
    return recovery


def _end_logins(user: User, *, keeping: str | None) -> None:
    # Session rows have no user column, so decode all live ones, which are those of the last eight hours.
    live = Session.objects.filter(expire_date__gt=timezone.now()).exclude(pk=keeping or "")
    session_keys = [row.pk for row in live.iterator() if row.get_decoded().get(SESSION_KEY) == str(user.pk)]
    Session.objects.filter(pk__in=session_keys).delete()
