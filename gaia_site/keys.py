"""Authentication: API keys, signed session tokens and browser logins, each resolved to a `Principal`.

A key is looked up by its public prefix and verified by its SHA-256. The secret part is 256 random bits, so a
slow hash would add nothing. Each process caches a key for less than a second, so a revocation takes effect
everywhere within a second. While the database is down, the cached state stays valid for up to
`KEY_STALE_LIMIT`, so that agents keep their leases. `keep_cache_swept` removes revoked keys from the cache
while nobody uses them, so that an outage does not bring them back.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hashlib
import hmac
import math
import re
import secrets
import time
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache, lru_cache
from importlib import import_module
from typing import Any
from uuid import UUID

import msgspec
import structlog
from django.conf import settings
from django.contrib.auth import get_user, get_user_model
from django.contrib.auth.models import AbstractBaseUser
from django.core.exceptions import ValidationError
from django.db import Error as DatabaseError
from django.db import connection, transaction
from django.db.models import TextField
from django.db.models.expressions import RawSQL
from django.db.models.functions import Cast
from django.http import HttpRequest
from django.utils import timezone
from rest_framework import authentication
from rest_framework.request import Request

from gaia_site.account.required import is_confined
from gaia_site.database.background import (
    Batcher,
    RefreshAhead,
    in_database,
    in_database_urgent,
    run_and_release_connection,
)
from gaia_site.models import ApiKey, Scope
from gaia_site.problems import Problem

KEY_MARK = "gaia"
TOKEN_MARK = "gaiat"  # noqa: S105  a prefix, not a secret
CACHE_S = 0.8
CACHE_SIZE = 10_000
WATCH_EVERY_S = 0.5
SWEEP_EVERY_S = 1.0
TOKENS_REMEMBERED = 10_000
READ_TIMEOUT_S = 2.0
USED_RESOLUTION_S = 60
TOKEN_TTL_LIMIT_S = 86_400

log = structlog.get_logger("gaia.web")

_PREFIX = re.compile(r"[0-9a-f]{12}")
# Any scheme is allowed, because pages embedded in native apps use their own.
_ORIGIN = re.compile(r"\*|[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?")
_DEFAULT_PORT = re.compile(r"\A(?:(https://.+):443|(http://.+):80)\Z")

_IMPLIED: dict[str, frozenset[str]] = {
    Scope.ADMIN: frozenset({Scope.AGENT, Scope.METRICS_READ, Scope.TEACHER}),
}


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated caller of a request.

    - `kind`: "key", "browser", or "student" for a session token, which is limited to one student and app.
    - `subject`: a unique, permanent id. Idempotency keys and rate limits are scoped to it.
    - `app_name`: the app that the caller is bound to, or "" for none.
    - `origins`: the origins whose pages may use this credential.
    - `issuer`: for a session token, the current state of the key that issued it.
    """

    kind: str
    subject: str
    name: str
    scopes: frozenset[str]
    user: AbstractBaseUser | None
    key_id: str = ""
    app_name: str = ""
    student_id: str = ""
    origins: tuple[str, ...] = ()
    issuer: Principal | None = None

    @property
    def actor(self) -> str:
        """The caller's name in the audit log."""
        return f"{self.kind}:{self.name}"

    @property
    def is_admin(self) -> bool:
        """Whether the caller may operate the system."""
        return Scope.ADMIN in self.scopes

    @property
    def is_pupil(self) -> bool:
        """Whether the caller is a student's browser, which gets tight limits because any token holder can abuse it."""
        return self.kind == "student"

    def has_any(self, *scopes: str) -> bool:
        """Return whether the caller has one of `scopes`, directly or implied by `admin`."""
        return not self.scopes.isdisjoint(scopes)

    def demand_no_pupil(self) -> None:
        """Raise `permission-denied` for a session token, which has its key's scope but may use fewer endpoints."""
        if self.is_pupil:
            raise Problem("permission-denied", "A session token only writes its own student's metrics.")

    def demand(self, *scopes: str) -> None:
        """Raise `permission-denied` unless the caller has one of `scopes`."""
        if not self.has_any(*scopes):
            raise Problem("permission-denied", f"This needs the scope {' or '.join(map(str, scopes))}.")


@dataclass(frozen=True, slots=True)
class _CacheEntry:
    """The cache entry for one key prefix. `principal` is None if no usable key has that prefix."""

    digest: bytes
    expires_at: datetime | None
    principal: Principal | None
    read_at_s: float

    def is_too_stale(self, now_s: float) -> bool:
        """Return whether the entry is too old to be trusted even while the database is down."""
        return (now_s - self.read_at_s) * 1000 > settings.GAIA.key_stale_limit_ms


_cache: OrderedDict[str, _CacheEntry] = OrderedDict()
_negative_cache: OrderedDict[str, _CacheEntry] = OrderedDict()
"""The negative cache. It is separate so that invented prefixes cannot evict real keys."""
_refresh_ahead = RefreshAhead()


def forget_keys() -> None:
    """Clear this process's key caches, for tests."""
    _cache.clear()
    _negative_cache.clear()


# --- issuing -------------------------------------------------------------------------------------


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
        digest=_digest(secret),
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
    _cache.pop(key.prefix, None)


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


# --- looking up ----------------------------------------------------------------------------------


def principal_of(secret: str) -> Principal:
    """Return the caller for a key or session token, querying on a cache miss. Raises `not-authenticated`."""
    prefix = _prefix(secret)
    entry = _cached_entry(prefix)
    if entry is None or time.monotonic() - entry.read_at_s >= CACHE_S:
        try:
            (entry,) = _read_all([secret])
        except DatabaseError as error:
            entry = _stale_entry(prefix, error)
    return _verify(secret, entry)


async def principal_of_async(secret: str) -> Principal:
    """Like :func:`principal_of`, for the event loop. A cache hit involves no thread."""
    prefix = _prefix(secret)
    entry = _cached_entry(prefix)
    age_s = math.inf if entry is None else time.monotonic() - entry.read_at_s
    found = await _refresh_ahead.refresh_if_due(prefix, age_s, CACHE_S, lambda: _read_with_timeout(secret))
    entry = found or entry
    assert entry is not None  # without a cache entry, `refresh_if_due` waits for the read
    return _verify(secret, entry)


def has_known_key(authorization: str) -> bool:
    """Return whether the header carries an API key that was valid when last cached, however long ago.

    This makes no query, so it must not be used to grant access. Session tokens do not count, since every
    student has one.
    """
    try:
        secret = basic_or_bearer(authorization)
        entry = _cache.get(_prefix(secret))
    except Problem:
        return False
    return entry is not None and hmac.compare_digest(_digest(secret), entry.digest)


def has_good_token(authorization: str) -> bool:
    """Return whether the header carries an unexpired session token with our signature.

    The issuing key is not checked, so this must not be used to grant access.
    """
    try:
        return _signed_claims(basic_or_bearer(authorization), settings.SECRET_KEY).expires_at_s > time.time()
    except Problem:
        return False


async def _read_with_timeout(secret: str) -> _CacheEntry:
    """Refresh the cache entry for the key in `secret`, treating a timeout like a database outage.

    For a cached key, the timeout counts from the start of the lookup that is ahead in the queue. An outage
    therefore delays heartbeats and lock renewals once, instead of each of them until it has been diagnosed.
    """
    prefix = _prefix(secret)
    stalled_s = _read_batched.running_for_s() if prefix in _cache else 0.0
    try:
        async with asyncio.timeout(READ_TIMEOUT_S - stalled_s):
            return await _read_batched(secret)
    except (DatabaseError, TimeoutError) as error:
        return _stale_entry(prefix, error)


def _prefix(secret: str) -> str:
    """Return the key prefix in a key or session token. Raises `not-authenticated` for anything else."""
    mark, _, rest = secret.partition("_")
    prefix, _, tail = rest.partition("_")
    if mark not in (KEY_MARK, TOKEN_MARK) or not _PREFIX.fullmatch(prefix) or not tail or len(secret) > 2_000:
        raise Problem("not-authenticated", "This is not an API key of this system.")
    return prefix


def _store_entry(prefix: str, entry: _CacheEntry) -> _CacheEntry:
    target, other = (_negative_cache, _cache) if entry.principal is None else (_cache, _negative_cache)
    other.pop(prefix, None)
    target[prefix] = entry
    target.move_to_end(prefix)
    while len(target) > CACHE_SIZE:
        target.popitem(last=False)
    return entry


def _cached_entry(prefix: str) -> _CacheEntry | None:
    return _cache.get(prefix) or _negative_cache.get(prefix)


class KeysUnavailable(Problem):
    """A key cannot be checked, because the database is away and the cache has nothing recent enough."""

    def __init__(self) -> None:
        super().__init__("overloaded", "Keys cannot be checked: the database is not available.")


def _stale_entry(prefix: str, error: Exception) -> _CacheEntry:
    entry = _cached_entry(prefix)
    if entry is None or entry.is_too_stale(time.monotonic()):
        raise KeysUnavailable from error
    return entry


def _read_all(credentials: Sequence[str]) -> list[_CacheEntry]:
    """Read and cache the key of each credential. A valid one updates `last_used_at`, at most once a minute.

    Caching happens here, so that a revocation is noticed even by a read whose caller has stopped waiting.
    """
    read_at_s, now = time.monotonic(), timezone.now()
    prefixes = [_prefix(secret) for secret in credentials]
    keys = {
        key.prefix: key for key in _keys_with_owners(prefixes) if key.is_usable(now) and key.owner.is_active
    }
    entries = [_store_entry(prefix, _entry_of(keys.get(prefix), read_at_s)) for prefix in prefixes]
    noted_since = now - timedelta(seconds=USED_RESOLUTION_S)
    used = []
    for secret, key, entry in zip(credentials, map(keys.get, prefixes), entries, strict=True):
        if key is not None and (key.last_used_at is None or key.last_used_at < noted_since):
            with suppress(Problem):
                _verify(secret, entry)
                used.append(key.pk)
    if used:
        with suppress(DatabaseError), transaction.atomic():  # keys must also work on a read-only database
            _update_last_used(used, now)
    return entries


_read_batched = Batcher(_read_all)
"""Batched key lookup for the event loop. It has its own thread, because every fast-path call waits for it."""


def _keys_with_owners(prefixes: Sequence[str]) -> list[ApiKey]:
    """Fetch keys and their owners with cached SQL.

    An agent with its own key misses the cache on most calls, and building the query would be most of the
    cost.
    """
    with connection.cursor() as cursor:
        cursor.execute(f"{_select_keys()} WHERE prefix IN ({', '.join(['%s'] * len(prefixes))})", prefixes)
        return [_key_of(row) for row in cursor.fetchall()]


@cache
def _select_keys() -> str:
    """Return a SELECT of all columns of a key followed by all of its owner, each in model order."""
    return str(ApiKey.objects.select_related("owner").order_by().query)


def _key_of(row: tuple[Any, ...]) -> ApiKey:
    width = len(ApiKey._meta.concrete_fields)  # noqa: SLF001  Django documents it
    key = ApiKey.from_db(connection.alias, (), row[:width])  # a complete row needs no field names
    key.owner = get_user_model().from_db(connection.alias, (), row[width:])
    return key


def _update_last_used(key_ids: list[UUID], now: datetime) -> None:
    """Set `last_used_at`, skipping locked rows: waiting for one would block the lookup of all keys."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE gaia_site_apikey SET last_used_at = %s"
            " WHERE id IN (SELECT id FROM gaia_site_apikey WHERE id = ANY(%s) FOR UPDATE SKIP LOCKED)",
            [now, key_ids],
        )


def _entry_of(key: ApiKey | None, read_at_s: float) -> _CacheEntry:
    if key is None:
        return _CacheEntry(b"", None, None, read_at_s)
    scopes = frozenset(key.scopes).union(*(_IMPLIED.get(scope, frozenset()) for scope in key.scopes))
    principal = Principal(
        kind="key",
        subject=f"key:{key.pk}",
        name=key.name,
        scopes=scopes,
        user=key.owner,
        key_id=str(key.pk),
        app_name=key.app_name,
        origins=tuple(key.allowed_origins),
    )
    return _CacheEntry(bytes(key.digest), key.expires_at, principal, read_at_s)


def _verify(secret: str, entry: _CacheEntry) -> Principal:
    now = timezone.now()
    if entry.principal is None or (entry.expires_at is not None and entry.expires_at <= now):
        raise Problem("not-authenticated", "The key is unknown, expired or revoked.")
    if secret.startswith(TOKEN_MARK + "_"):
        return _student_principal(secret, entry.principal, now)
    if not hmac.compare_digest(_digest(secret), entry.digest):
        raise Problem("not-authenticated", "The key is unknown, expired or revoked.")
    return entry.principal


# --- watching ------------------------------------------------------------------------------------

_Ends = dict[asyncio.Future[None], str]
"""Maps each future returned by `end_of_key` to the id of its key."""

_watches: dict[asyncio.AbstractEventLoop, tuple[asyncio.Task[None], _Ends]] = {}


def end_of_key(key_id: str) -> asyncio.Future[None]:
    """Return a future that completes when the key is revoked or expires. Cancel it to stop watching.

    One query polls for all watchers, which may be a whole fleet with a key each.
    """
    loop = asyncio.get_running_loop()
    if loop not in _watches:
        # Use an empty context, or the queries for all watchers would appear in the first request's trace.
        _watches[loop] = loop.create_task(_watch(), context=Context()), {}
    end, (_, ends) = loop.create_future(), _watches[loop]
    ends[end] = key_id
    end.add_done_callback(ends.pop)
    return end


async def _watch() -> None:
    loop = asyncio.get_running_loop()
    _, ends = _watches[loop]
    try:
        while ends:
            with suppress(DatabaseError):  # keys stay valid while the database is down
                ended = await in_database_urgent(_ended_among, set(ends.values()))
                for end, key_id in ends.items():
                    if key_id in ended and not end.done():
                        end.set_result(None)
            await asyncio.sleep(WATCH_EVERY_S)
    finally:
        del _watches[loop]


def keep_cache_swept(ending: asyncio.Event) -> None:
    """Call :func:`sweep_cache` every `SWEEP_EVERY_S`, until `ending` is set. Needs a thread of its own."""
    while not ending.is_set():
        with suppress(DatabaseError):  # keys stay valid while the database is down
            run_and_release_connection(sweep_cache)
        time.sleep(SWEEP_EVERY_S)


def sweep_cache() -> None:
    """Evict the keys that are no longer usable but would still be trusted in an outage. Makes one query at most."""
    now_s = time.monotonic()
    prefixes = {
        entry.principal.key_id: prefix
        for prefix, entry in _cache.copy().items()  # other threads change the cache
        if entry.principal is not None and not entry.is_too_stale(now_s)
    }
    if not prefixes:
        return
    for key_id in _ended_among(set(prefixes)):
        _cache.pop(prefixes[key_id], None)
        log.info("key_evicted", prefix=prefixes[key_id])


def _ended_among(key_ids: set[str]) -> set[str]:
    # Pass ids as text in both directions. Otherwise each is converted to a UUID twice, and each number of ids
    # is a different statement.
    ids = RawSQL("SELECT unnest(string_to_array(%s, ',')::uuid[])", [",".join(key_ids)])
    usable = ApiKey.objects.usable().filter(pk__in=ids, owner__is_active=True).order_by()
    return key_ids - set(usable.values_list(Cast("pk", TextField()), flat=True))


# --- session tokens ------------------------------------------------------------------------------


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


def _student_principal(token: str, issuer: Principal, now: datetime) -> Principal:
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
    prefix = _prefix(token)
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


# --- browser logins ------------------------------------------------------------------------------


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
    return _principal_of_browser(user, request.session)


def _principal_of_browser(user: Any, session: Any) -> Principal:
    if is_confined(user, session):
        raise Problem(
            "not-authenticated", "Staff need a second factor: set it up at /account/second-factor/."
        )
    return principal_of_user(user)


async def principal_now(secret: str | None, session_key: str | None) -> Principal:
    """Authenticate by `secret`, or else by browser login. Raises `not-authenticated`.

    Long-lived connections call this repeatedly, to notice when their access ends.
    """
    if secret is not None:
        return await principal_of_async(secret)
    return await in_database(principal_of_login, session_key)


def bearer(authorization: str) -> str | None:
    """Return the Bearer credential of an Authorization header, or None if it is empty. Rejects other schemes."""
    if not authorization:
        return None
    scheme, _, credential = authorization.partition(" ")
    if scheme.lower() != "bearer" or not credential.strip():
        raise Problem("not-authenticated", "Send Authorization: Bearer <api key>.")
    return credential.strip()


def basic_or_bearer(authorization: str) -> str:
    """Return the Bearer credential, or the HTTP Basic password (RFC 7617) that the xAPI record store also accepts.

    Raises `not-authenticated` if there is neither.
    """
    scheme, _, rest = authorization.partition(" ")
    if scheme.lower() == "basic":
        # cmi5 content sends its auth-token after "Basic" unencoded. This is unambiguous: Base64 has no
        # underscore.
        if rest.strip().startswith(f"{TOKEN_MARK}_"):
            return rest.strip()
        try:
            _, colon, password = base64.b64decode(rest.strip(), validate=True).decode().partition(":")
        except ValueError as error:
            raise Problem(
                "not-authenticated", "The HTTP Basic credentials are not valid Base64 of UTF-8 text."
            ) from error
        if not colon:
            raise Problem("not-authenticated", "HTTP Basic needs a user name, a colon and an API key.")
        return password
    secret = bearer(authorization)
    if secret is None:
        raise Problem(
            "not-authenticated", "Send HTTP Basic with an API key as password, or the key as Bearer."
        )
    return secret


# --- DRF -----------------------------------------------------------------------------------------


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
        return None if found is None else (found[0], _principal_of_browser(found[0], request.session))
