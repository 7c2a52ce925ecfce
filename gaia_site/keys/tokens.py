"""Session tokens: signed, short-lived credentials for one student's browser in one app."""

import base64
import binascii
import hashlib
import hmac
import time
from datetime import UTC, datetime
from functools import lru_cache

import msgspec
from django.conf import settings
from django.utils import timezone

from gaia_site.keys.credentials import TOKEN_MARK, basic_or_bearer, prefix_of
from gaia_site.keys.principal import Principal
from gaia_site.models import ApiKey, Scope
from gaia_site.problems import Problem

TOKENS_REMEMBERED = 10_000
TOKEN_TTL_LIMIT_S = 86_400


class _Claims(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The payload of a session token. `expires_at_s` is in Unix seconds."""

    student_id: str
    app_name: str
    expires_at_s: int


def issue_session_token(
    principal: Principal, *, student_id: str, app_name: str, ttl_s: int, now: datetime | None = None
) -> tuple[str, datetime]:
    """Return a token for a student's browser, and its expiry.

    The token writes that student's metrics and ratings in that app, and acts as the student in the app's xAPI
    record store. It stops working when the issuing key does.
    """
    if not 1 <= ttl_s <= TOKEN_TTL_LIMIT_S:
        raise ValueError(f"ttl_s must be 1..{TOKEN_TTL_LIMIT_S}, not {ttl_s}")
    expires_at_s = int((now or timezone.now()).timestamp()) + ttl_s
    prefix = ApiKey.objects.values_list("prefix", flat=True).get(pk=principal.key_id)
    claims = _base64(msgspec.json.encode(_Claims(student_id, app_name, expires_at_s)))
    token = f"{TOKEN_MARK}_{prefix}_{claims}.{_signature(prefix, claims, settings.SECRET_KEY)}"
    return token, datetime.fromtimestamp(expires_at_s, UTC)


def has_good_token(authorization: str) -> bool:
    """Return whether the header carries an unexpired session token with our signature.

    The issuing key is not checked, so this must not be used to grant access.
    """
    try:
        return _signed_claims(basic_or_bearer(authorization), settings.SECRET_KEY).expires_at_s > time.time()
    except Problem:
        return False


def student_principal(token: str, issuer: Principal, now: datetime) -> Principal:
    """Return the principal for a session token, if it is valid and its live `issuer` may write metrics."""
    claims = _signed_claims(token, settings.SECRET_KEY)
    if claims.expires_at_s <= now.timestamp() or not issuer.has_any(Scope.METRICS_WRITE):
        raise _token_refused()
    return Principal(
        kind="student",
        subject=f"student:{claims.app_name} {claims.student_id}",  # ids may contain colons, but no spaces
        name=f"{claims.app_name}/{claims.student_id}",
        scopes=frozenset({Scope.METRICS_WRITE}),
        user=None,
        key_id=issuer.key_id,
        app_name=claims.app_name,
        student_id=claims.student_id,
        origins=issuer.origins,
        issuer=issuer,
    )


@lru_cache(TOKENS_REMEMBERED)
def _signed_claims(token: str, secret_key: str) -> _Claims:
    """Verify a token's signature and return its claims.

    Valid tokens are cached, because a page sends the same one every two seconds.
    """
    prefix = prefix_of(token)
    claims, _, signature = token.split("_", 2)[2].rpartition(".")
    if not hmac.compare_digest(signature.encode(), _signature(prefix, claims, secret_key).encode()):
        raise _token_refused()
    try:
        return msgspec.json.decode(base64.urlsafe_b64decode(claims + "=="), type=_Claims)
    except (binascii.Error, msgspec.MsgspecError, ValueError) as error:
        raise _token_refused() from error


def _token_refused() -> Problem:
    return Problem("not-authenticated", "The session token is not valid or has expired.")


def _signature(prefix: str, claims: str, secret_key: str) -> str:
    secret = hashlib.sha256(b"gaia session token\0" + secret_key.encode()).digest()
    # Not `hmac.digest`: it releases the GIL, which the event loop would have to win back on every request.
    return _base64(hmac.new(secret, f"{prefix}.{claims}".encode(), "sha256").digest())


def _base64(raw: bytes) -> str:
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()
