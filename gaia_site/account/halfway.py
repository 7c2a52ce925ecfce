"""Between the password and the code. There is no login meanwhile, so nothing that honours one needs to know of this."""

from __future__ import annotations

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
    """After the right password: whether that has signed them in. If not, their code is awaited."""
    if HALFWAY in request.session:
        request.session.flush()  # a login would inherit its early end
    with factors.held(user) as factor:
        if factor is None:
            login(request, user)
            request.session.save()  # now, so that an enrolment at the same moment finds it and ends it
            return True
    request.session.flush()
    request.session[HALFWAY] = [user.pk, factor.pk, user.get_session_auth_hash(), user.backend]
    request.session.set_expiry(HALFWAY_FOR)
    return False


def awaited(request: HttpRequest) -> User | None:
    """Whose code is awaited; nobody's once the time is over, or their password or factor is another."""
    if HALFWAY not in request.session:
        return None
    user_id, factor_id, password_mark, backend = request.session[HALFWAY]
    user = User.objects.filter(pk=user_id, is_active=True, second_factor=factor_id).first()
    if user is None or not constant_time_compare(password_mark, user.get_session_auth_hash()):
        return None
    user.backend = backend
    return user


def finish(request: HttpRequest, user: User, code: str) -> factors.Refused | None:
    """Sign them in if the code is right."""
    with factors.held(user):
        refused = factors.spend_code(user, code)
        if refused is None:
            request.session.flush()
            login(request, user)
            request.session[CODE_SHOWN] = True
            request.session.save()  # as in `begin`, for a removal
        return refused
