"""Authentication: API keys, signed session tokens and browser logins, each resolved to a `Principal`."""

from gaia_site.keys.authentication import principal_now
from gaia_site.keys.credentials import basic_or_bearer, bearer
from gaia_site.keys.issuing import active_owner, issue_key, origins_of, revoke_key
from gaia_site.keys.logins import principal_in_admin, principal_of_login, principal_of_user
from gaia_site.keys.lookup import (
    KeysUnavailable,
    forget_keys,
    keep_cache_swept,
    known_key,
    principal_of,
    principal_of_async,
)
from gaia_site.keys.principal import Principal
from gaia_site.keys.tokens import TOKEN_TTL_LIMIT_S, has_good_token, issue_session_token
from gaia_site.keys.watching import end_of_key

__all__ = [
    "TOKEN_TTL_LIMIT_S",
    "KeysUnavailable",
    "Principal",
    "active_owner",
    "basic_or_bearer",
    "bearer",
    "end_of_key",
    "forget_keys",
    "has_good_token",
    "issue_key",
    "issue_session_token",
    "keep_cache_swept",
    "known_key",
    "origins_of",
    "principal_in_admin",
    "principal_now",
    "principal_of",
    "principal_of_async",
    "principal_of_login",
    "principal_of_user",
    "revoke_key",
]
