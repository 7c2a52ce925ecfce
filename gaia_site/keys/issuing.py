"""Issuing and revoking API keys."""

import re
import secrets
from collections.abc import Iterable
from datetime import datetime

from django.contrib.auth.models import AbstractBaseUser
from django.core.exceptions import ValidationError
from django.utils import timezone

from gaia_site.keys.credentials import KEY_MARK, digest_of
from gaia_site.keys.lookup import evict
from gaia_site.models import ApiKey

# Any scheme is allowed, because pages embedded in native apps use their own.
_ORIGIN = re.compile(r"\*|[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?")
_DEFAULT_PORT = re.compile(r"\A(?:(https://.+):443|(http://.+):80)\Z")


def issue_key(
    *,
    name: str,
    owner: AbstractBaseUser,
    scopes: Iterable[str],
    app_name: str = "",
    allowed_origins: Iterable[str] = (),
    expires_at: datetime | None = None,
) -> tuple[ApiKey, str]:
    """Create a key, and return it with its secret, which is not stored. Raises ValidationError for bad fields."""
    prefix = secrets.token_hex(6)
    secret = f"{KEY_MARK}_{prefix}_{secrets.token_urlsafe(32)}"
    key = ApiKey(
        name=name,
        owner=active_owner(owner),
        prefix=prefix,
        digest=digest_of(secret),
        scopes=sorted(set(scopes)),
        app_name=app_name,
        allowed_origins=origins_of(allowed_origins),
        expires_at=expires_at,
    )
    key.full_clean()
    key.save(force_insert=True)
    return key, secret


def active_owner(user: AbstractBaseUser) -> AbstractBaseUser:
    """Return `user`, or raise ValidationError if they are inactive, since their keys would not work."""
    if not user.is_active:
        raise ValidationError(
            f"The user {user.get_username()!r} is not active, so their keys would not work."
        )
    return user


def origins_of(given: Iterable[str]) -> list[str]:
    """Normalize origins as browsers send them, without default port or slash. Raises ValidationError."""
    origins = [_DEFAULT_PORT.sub(r"\1\2", origin.lower().rstrip("/")) for origin in given]
    for origin in origins:
        if not _ORIGIN.fullmatch(origin):
            raise ValidationError(
                f"{origin!r} is not an origin. Expected a value such as https://app.example, or * for all."
            )
    return origins


def revoke_key(key: ApiKey) -> None:
    """Revoke a key permanently. Every process rejects it within a second."""
    ApiKey.objects.filter(pk=key.pk, revoked_at=None).update(
        revoked_at=timezone.now(), updated_at=timezone.now()
    )
    evict(key.prefix)
