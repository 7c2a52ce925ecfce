"""Authentication by a key or else by a browser login, for DRF views and long-lived connections."""

from typing import Any

from rest_framework import authentication
from rest_framework.request import Request

from gaia_site.database.background import in_database
from gaia_site.keys.credentials import bearer
from gaia_site.keys.logins import principal_of_browser, principal_of_login
from gaia_site.keys.lookup import principal_of, principal_of_async
from gaia_site.keys.principal import Principal


async def principal_now(secret: str | None, session_key: str | None) -> Principal:
    """Authenticate by `secret`, or else by browser login. Raises `not-authenticated`.

    Long-lived connections call this repeatedly, to notice when their access ends.
    """
    if secret is not None:
        return await principal_of_async(secret)
    return await in_database(principal_of_login, session_key)


class KeyAuthentication(authentication.BaseAuthentication):
    """Authentication by `Authorization: Bearer`. `request.user` is the key's owner, `request.auth` the principal."""

    def authenticate(self, request: Request) -> tuple[Any, Principal] | None:
        """Return the user and principal, or None to fall back to the browser login."""
        secret = bearer(request.META.get("HTTP_AUTHORIZATION", ""))
        if secret is None:
            return None
        principal = principal_of(secret)
        return principal.user, principal

    def authenticate_header(self, request: Request) -> str:
        """Return the challenge, which makes DRF answer 401 rather than 403 to an unauthenticated request."""
        return 'Bearer realm="gaia"'


class BrowserAuthentication(authentication.SessionAuthentication):
    """Authentication by browser login. DRF's base class enforces CSRF."""

    def authenticate(self, request: Request) -> tuple[Any, Principal] | None:
        """Return the user and principal, or None if the browser is not signed in."""
        found = super().authenticate(request)
        return None if found is None else (found[0], principal_of_browser(found[0], request.session))
