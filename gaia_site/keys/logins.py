"""The principal of a user who has signed in with a browser."""

from importlib import import_module
from typing import Any

from django.conf import settings
from django.contrib.auth import get_user
from django.http import HttpRequest

from gaia_site.account.required import is_confined
from gaia_site.keys.principal import Principal
from gaia_site.models import Scope
from gaia_site.problems import Problem


def principal_of_user(user: Any) -> Principal:
    """Return the principal for a signed-in user: a teacher, or an operator if they are staff with `operate`.

    Queries the database for staff who are not superusers.
    """
    return _signed_in(user, operates=user.is_staff and user.has_perm("gaia_site.operate"))


def principal_in_admin(user: Any) -> Principal:
    """Return an operator principal for an admin page or action, whose permission the admin has already checked."""
    return _signed_in(user, operates=True)


def _signed_in(user: Any, *, operates: bool) -> Principal:
    scopes = {Scope.TEACHER, Scope.METRICS_READ}
    if operates:
        scopes |= {Scope.ADMIN, Scope.AGENT}
    return Principal(
        kind="browser",
        subject=f"user:{user.pk}",
        name=user.get_username(),
        scopes=frozenset(map(str, scopes)),
        user=user,
    )


def principal_of_login(session_key: str | None) -> Principal:
    """Load the current principal for a browser login, for connections that outlive a request.

    Raises `not-authenticated` once the user has signed out, been locked out or changed their password.
    Queries the database.
    """
    request = HttpRequest()
    request.session = import_module(settings.SESSION_ENGINE).SessionStore(session_key)
    user = get_user(request)
    if not user.is_authenticated:
        raise Problem("not-authenticated", "The browser is not signed in, or its login has ended.")
    return principal_of_browser(user, request.session)


def principal_of_browser(user: Any, session: Any) -> Principal:
    """Return the principal of a signed-in user. Raises `not-authenticated` for staff who lack a second factor."""
    if is_confined(user, session):
        raise Problem(
            "not-authenticated", "Staff need a second factor: set it up at /account/second-factor/."
        )
    return principal_of_user(user)
