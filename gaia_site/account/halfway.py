"""The state between the password step and the code step of a sign-in.

The user is not logged in during it, so code that trusts a login need not know about it.
"""

from datetime import timedelta

from django.contrib.auth import login
from django.contrib.auth.models import User
from django.http import HttpRequest
from django.utils.crypto import constant_time_compare

from gaia_site.account import factors
from gaia_site.account.required import CODE_SHOWN

HALFWAY = "halfway"
HALFWAY_FOR = timedelta(minutes=5)


def begin(request: HttpRequest, user: User) -> bool:
    """Continue after a correct password. Return True if the user is now signed in, False if a code is needed."""
    if HALFWAY in request.session:
        request.session.flush()  # or the login would inherit its short expiry
    with factors.held(user) as factor:
        if factor is None:
            login(request, user)
            request.session.save()  # save under the lock, so that a concurrent enrolment finds and ends it
            return True
    request.session.flush()
    request.session[HALFWAY] = [user.pk, factor.pk, user.get_session_auth_hash(), user.backend]
    request.session.set_expiry(HALFWAY_FOR)
    return False


def awaited(request: HttpRequest) -> User | None:
    """Return the user whose code is awaited, or None if time is up or their password or factor has changed."""
    if HALFWAY not in request.session:
        return None
    user_id, factor_id, password_mark, backend = request.session[HALFWAY]
    user = User.objects.filter(pk=user_id, is_active=True, second_factor=factor_id).first()
    if user is None or not constant_time_compare(password_mark, user.get_session_auth_hash()):
        return None
    user.backend = backend
    return user


def finish(request: HttpRequest, user: User, code: str) -> factors.Refused | None:
    """Sign the user in if `code` is valid, or else return the refusal."""
    with factors.held(user):
        refused = factors.spend_code(user, code)
        if refused is None:
            request.session.flush()
            login(request, user)
            request.session[CODE_SHOWN] = True
            request.session.save()  # as in `begin`, for a concurrent removal of the factor
        return refused
