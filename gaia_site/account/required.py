"""`STAFF_SECOND_FACTOR`: a login of the staff that has shown no code reaches nothing but the way to get one.

The login itself remembers that it has shown one, so no request asks the database about it. That stays true because
a factor that goes takes its logins along.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from django.conf import settings
from django.contrib.auth.views import redirect_to_login
from django.http import HttpRequest, HttpResponse

from gaia_site.problems import LOAD_ANEW

CODE_SHOWN = "code_shown"
# The API refuses such a login itself, in its own words, and takes a key that comes beside its cookie.
LEFT_OPEN = ("/account/second-factor/", "/admin/logout/", "/sign-out/", "/api/")


def is_required_of(user: Any) -> bool:
    """Whether this person may not do without a second factor."""
    return settings.GAIA.staff_second_factor and user.is_staff


def is_confined(user: Any, session: Any) -> bool:
    """Whether this login of theirs is good for nothing yet."""
    return is_required_of(user) and not session.get(CODE_SHOWN)


def confine(get_response: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    """The middleware for pages. The API and sockets ask :func:`is_confined` in `gaia_site.keys`."""

    def answer(request: HttpRequest) -> HttpResponse:
        if request.path_info.startswith(LEFT_OPEN) or not is_confined(request.user, request.session):
            return get_response(request)
        if request.htmx:
            return HttpResponse(status=401, headers=LOAD_ANEW)
        back = request.get_full_path() if request.method == "GET" else ""
        return redirect_to_login(back, "account:set-up")

    return answer
