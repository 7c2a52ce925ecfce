"""Enforcement of `STAFF_SECOND_FACTOR`: a staff login without a code is confined to the set-up pages.

The session records that a code was entered, so the check needs no query. That flag cannot go stale, because
removing a factor ends the user's logins.
"""

from collections.abc import Callable
from typing import Any

from django.conf import settings
from django.contrib.auth.views import redirect_to_login
from django.http import HttpRequest, HttpResponse

from gaia_site.problems import LOAD_ANEW

CODE_SHOWN = "code_shown"
# The API is exempt because it rejects such a login with its own error, and accepts a key sent along with the
# cookie.
EXEMPT_PATHS = ("/account/second-factor/", "/admin/logout/", "/sign-out/", "/api/")


def is_required_of(user: Any) -> bool:
    """Return whether `user` must have a second factor."""
    return settings.GAIA.staff_second_factor and user.is_staff


def is_confined(user: Any, session: Any) -> bool:
    """Return whether this login is confined to setting up a second factor."""
    return is_required_of(user) and not session.get(CODE_SHOWN)


def confine(get_response: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    """Build the middleware that confines pages. The API and sockets check :func:`is_confined` in `gaia_site.keys`."""

    def answer(request: HttpRequest) -> HttpResponse:
        if request.path_info.startswith(EXEMPT_PATHS) or not is_confined(request.user, request.session):
            return get_response(request)
        if request.htmx:
            return HttpResponse(status=401, headers=LOAD_ANEW)
        back = request.get_full_path() if request.method == "GET" else ""
        return redirect_to_login(back, "account:set-up")

    return answer
