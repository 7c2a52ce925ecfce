"""Who is calling: API keys, signed session tokens and browser logins, all seen as a `Principal`.

A key is looked up by its public prefix and compared by SHA-256: the secret part is 256 random bits, so
a slow hash would protect nothing. Every process remembers a key for less than a second, so that
revoking one takes effect within a second everywhere. While the database cannot be asked, what was last
known stands: nobody can revoke a key then either.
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
from gaia_site.background import Folded, Readings, in_database, in_database_ahead
from gaia_site.models import ApiKey, Scope
from gaia_site.problems import Problem

KEY_MARK = "gaia"
TOKEN_MARK = "gaiat"  # noqa: S105  how a token begins
CACHE_S = 0.8
CACHE_SIZE = 10_000
WATCH_EVERY_S = 0.5
TOKENS_REMEMBERED = 10_000
STALE_LIMIT_S = 600.0
READ_TIMEOUT_S = 2.0
USED_RESOLUTION_S = 60
TOKEN_TTL_LIMIT_S = 86_400

_PREFIX = re.compile(r"[0-9a-f]{12}")
# Pages inside apps have schemes of their own.
_ORIGIN = re.compile(r"\*|[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:]+\])(:[0-9]{1,5})?")
_USUAL_PORT = re.compile(r"\A(?:(https://.+):443|(http://.+):80)\Z")

_IMPLIED: dict[str, frozenset[str]] = {
    Scope.ADMIN: frozenset({Scope.AGENT, Scope.METRICS_READ, Scope.TEACHER}),
}


@dataclass(frozen=True, slots=True)
class Principal:
    """The caller of one request.

    `kind` is "key", "browser" or "student" (a signed session token: that student and app only).
    `subject` names the caller uniquely and for ever: idempotency and rate limits count by it.
    `app_name` empty: not bound to an app. `origins`: pages that may call with it from a browser.
    `issuer`: the key that a session token was made with, as it is now.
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
        """How the audit log names the caller."""
        return f"{self.kind}:{self.name}"

    @property
    def is_admin(self) -> bool:
        """Whether the caller may operate the system."""
        return Scope.ADMIN in self.scopes

    @property
    def is_pupil(self) -> bool:
        """Whether it is a pupil's browser, which sends little: whoever holds a token can try more."""
        return self.kind == "student"

    def has_any(self, *scopes: str) -> bool:
        """Whether one of `scopes` is held, directly or by what `admin` includes."""
        return not self.scopes.isdisjoint(scopes)

    def demand_no_pupil(self) -> None:
        """Raises permission-denied for a session token, which has the scope of its key and opens less."""
        if self.is_pupil:
            raise Problem("permission-denied", "A session token only writes its own student's metrics.")

    def demand(self, *scopes: str) -> None:
        """Raises permission-denied unless one of `scopes` is held."""
        if not self.has_any(*scopes):
            raise Problem("permission-denied", f"This needs the scope {' or '.join(map(str, scopes))}.")


@dataclass(frozen=True, slots=True)
class _Known:
    """What was read about one prefix: the digest and the principal it opens, or nothing."""

    digest: bytes
    expires_at: datetime | None
    principal: Principal | None
    read_at_s: float


_cache: OrderedDict[str, _Known] = OrderedDict()
_refused: OrderedDict[str, _Known] = OrderedDict()
"""Prefixes that open nothing are kept apart: anybody can make up enough of them to push all others out."""
_readings = Readings()


def forget_keys() -> None:
    """Empties this process's memory of keys, for tests."""
    _cache.clear()
    _refused.clear()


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
    """A new key and its secret, which cannot be shown again. Raises ValidationError for wrong fields."""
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
    """That user. Raises ValidationError for one whose keys would not open."""
    if not user.is_active:
        raise ValidationError(f"The user {user.get_username()!r} is not active, so no key of theirs opens.")
    return user


def origins_of(given: Iterable[str]) -> list[str]:
    """The origins as browsers say them, without the usual port or a slash. Raises ValidationError for what is none."""
    origins = [_USUAL_PORT.sub(r"\1\2", origin.lower().rstrip("/")) for origin in given]
    for origin in origins:
        if not _ORIGIN.fullmatch(origin):
            raise ValidationError(f"{origin!r} is no origin such as https://app.example; * alone allows all.")
    return origins


def revoke_key(key: ApiKey) -> None:
    """Ends a key for good; every process refuses it within a second."""
    ApiKey.objects.filter(pk=key.pk, revoked_at=None).update(
        revoked_at=timezone.now(), updated_at=timezone.now()
    )
    _cache.pop(key.prefix, None)


def _digest(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()


# --- looking up ----------------------------------------------------------------------------------


def principal_of(secret: str) -> Principal:
    """The caller a bearer credential names. Raises not-authenticated. Asks the database when due."""
    prefix = _prefix(secret)
    known = _recall(prefix)
    if known is None or time.monotonic() - known.read_at_s >= CACHE_S:
        try:
            (known,) = _read_all([prefix])
        except DatabaseError as error:
            known = _stale(prefix, error)
        _remember(prefix, known)
    return _judge(secret, known)


async def principal_of_async(secret: str) -> Principal:
    """:func:`principal_of` for code in the event loop; the common case touches no thread."""
    prefix = _prefix(secret)
    known = _recall(prefix)
    age_s = math.inf if known is None else time.monotonic() - known.read_at_s
    found = await _readings.fresher(prefix, age_s, CACHE_S, lambda: _read_in_time(prefix))
    return _judge(secret, found or known)


def has_known_key(authorization: str) -> bool:
    """Whether an Authorization header bears an API key that was good when this process last looked, however long ago.

    Asks nobody, and so opens nothing. A session token is none: any pupil holds one.
    """
    try:
        secret = basic_or_bearer(authorization)
        known = _cache.get(_prefix(secret))
    except Problem:
        return False
    return known is not None and hmac.compare_digest(_digest(secret), known.digest)


def has_good_token(authorization: str) -> bool:
    """Whether it bears a session token that we signed and that is not over. Its key may be: this opens nothing either."""
    try:
        return _signed_claims(basic_or_bearer(authorization), settings.SECRET_KEY).expires_at_s > time.time()
    except Problem:
        return False


async def _read_in_time(prefix: str) -> _Known:
    """What the database says; one that does not answer is as good as one that is away."""
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            known = await _read_together(prefix)
    except (DatabaseError, TimeoutError) as error:
        known = _stale(prefix, error)
    return _remember(prefix, known)


def _prefix(secret: str) -> str:
    """The key prefix inside a key or a session token; raises not-authenticated for anything else."""
    mark, _, rest = secret.partition("_")
    prefix, _, tail = rest.partition("_")
    if mark not in (KEY_MARK, TOKEN_MARK) or not _PREFIX.fullmatch(prefix) or not tail or len(secret) > 2_000:
        raise Problem("not-authenticated", "This is not an API key of this system.")
    return prefix


def _remember(prefix: str, known: _Known) -> _Known:
    memory, other = (_refused, _cache) if known.principal is None else (_cache, _refused)
    other.pop(prefix, None)
    memory[prefix] = known
    memory.move_to_end(prefix)
    while len(memory) > CACHE_SIZE:
        memory.popitem(last=False)
    return known


def _recall(prefix: str) -> _Known | None:
    return _cache.get(prefix) or _refused.get(prefix)


def _stale(prefix: str, error: Exception) -> _Known:
    known = _recall(prefix)
    if known is None or time.monotonic() - known.read_at_s > STALE_LIMIT_S:
        raise Problem("overloaded", "Keys cannot be checked: the database is not available.") from error
    return known


def _read_all(prefixes: Sequence[str]) -> list[_Known]:
    """What the database says about each prefix; also notes, at most once a minute, that a key is in use."""
    read_at_s, now = time.monotonic(), timezone.now()
    found = _keys_with_owners(prefixes)
    keys = {key.prefix: key for key in found if key.is_usable(now) and key.owner.is_active}
    resolution = timedelta(seconds=USED_RESOLUTION_S)
    used = [
        key.pk for key in keys.values() if key.last_used_at is None or now - key.last_used_at > resolution
    ]
    if used:
        with suppress(DatabaseError), transaction.atomic():  # keys open also where it takes no writes
            _note_use(used, now)
    return [_known_of(keys.get(prefix), read_at_s) for prefix in prefixes]


_read_together = Folded(_read_all)
"""From the event loop: every hot call waits for its key, so it does not queue behind other work."""


def _keys_with_owners(prefixes: Sequence[str]) -> list[ApiKey]:
    """An agent with a key of its own has it read for most calls, and to build the query is most of what that costs."""
    with connection.cursor() as cursor:
        cursor.execute(f"{_select_keys()} WHERE prefix IN ({', '.join(['%s'] * len(prefixes))})", prefixes)
        return [_key_of(row) for row in cursor.fetchall()]


@cache
def _select_keys() -> str:
    """All columns of a key, then all of its owner, each in the order of its model."""
    return str(ApiKey.objects.select_related("owner").order_by().query)


def _key_of(row: tuple[Any, ...]) -> ApiKey:
    width = len(ApiKey._meta.concrete_fields)  # noqa: SLF001  Django documents it
    key = ApiKey.from_db(connection.alias, (), row[:width])  # a whole row needs no names
    key.owner = get_user_model().from_db(connection.alias, (), row[width:])
    return key


def _note_use(key_ids: list[UUID], now: datetime) -> None:
    """A row that somebody works on waits for its next minute: here all keys would wait for it."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE gaia_site_apikey SET last_used_at = %s"
            " WHERE id IN (SELECT id FROM gaia_site_apikey WHERE id = ANY(%s) FOR UPDATE SKIP LOCKED)",
            [now, key_ids],
        )


def _known_of(key: ApiKey | None, read_at_s: float) -> _Known:
    if key is None:
        return _Known(b"", None, None, read_at_s)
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
    return _Known(bytes(key.digest), key.expires_at, principal, read_at_s)


def _judge(secret: str, known: _Known) -> Principal:
    now = timezone.now()
    if known.principal is None or (known.expires_at is not None and known.expires_at <= now):
        raise Problem("not-authenticated", "The key is unknown, expired or revoked.")
    if secret.startswith(TOKEN_MARK + "_"):
        return _student(secret, known.principal, now)
    if not hmac.compare_digest(_digest(secret), known.digest):
        raise Problem("not-authenticated", "The key is unknown, expired or revoked.")
    return known.principal


# --- watching ------------------------------------------------------------------------------------

_Ends = dict[asyncio.Future[None], str]
"""Who waits for the end of a key, and its id."""

_watches: dict[asyncio.AbstractEventLoop, tuple[asyncio.Task[None], _Ends]] = {}


def end_of_key(key_id: str) -> asyncio.Future[None]:
    """Done once the key is revoked or over; who need not know any more cancels it.

    One query asks for all who wait: that may be a whole fleet, each with a key of its own.
    """
    loop = asyncio.get_running_loop()
    if loop not in _watches:
        # In no request's context: the trace of the first would get the queries for all.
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
            with suppress(DatabaseError):  # keys hold while the database is away
                over = await in_database_ahead(_over_among, set(ends.values()))
                for end, key_id in ends.items():
                    if key_id in over and not end.done():
                        end.set_result(None)
            await asyncio.sleep(WATCH_EVERY_S)
    finally:
        del _watches[loop]


def _over_among(key_ids: set[str]) -> set[str]:
    # As text both ways: else each id is made a UUID twice, and each number of them is another statement.
    asked = RawSQL("SELECT unnest(string_to_array(%s, ',')::uuid[])", [",".join(key_ids)])
    holding = ApiKey.objects.usable().filter(pk__in=asked, owner__is_active=True).order_by()
    return key_ids - set(holding.values_list(Cast("pk", TextField()), flat=True))


# --- session tokens ------------------------------------------------------------------------------


class _Claims(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """What a session token says: whose, for which app, until when (unix seconds)."""

    student_id: str
    app_name: str
    expires_at_s: int


def issue_session_token(
    principal: Principal, *, student_id: str, app_name: str, ttl_s: int, now: datetime | None = None
) -> tuple[str, datetime]:
    """A token a pupil's browser may hold, and when it ends: it writes that student's metrics and ratings
    in that app, and is that student in the app's record store. It dies with the key it was made with.
    """
    if not 1 <= ttl_s <= TOKEN_TTL_LIMIT_S:
        raise ValueError(f"ttl_s must be 1..{TOKEN_TTL_LIMIT_S}, not {ttl_s}")
    expires_at_s = int((now or timezone.now()).timestamp()) + ttl_s
    prefix = ApiKey.objects.values_list("prefix", flat=True).get(pk=principal.key_id)
    claims = _base64(msgspec.json.encode(_Claims(student_id, app_name, expires_at_s)))
    token = f"{TOKEN_MARK}_{prefix}_{claims}.{_signature(prefix, claims, settings.SECRET_KEY)}"
    return token, datetime.fromtimestamp(expires_at_s, UTC)


def _student(token: str, issuer: Principal, now: datetime) -> Principal:
    """The principal of a session token whose issuing key is alive and may write metrics."""
    said = _signed_claims(token, settings.SECRET_KEY)
    if said.expires_at_s <= now.timestamp() or not issuer.has_any(Scope.METRICS_WRITE):
        raise _token_refused()
    return Principal(
        kind="student",
        subject=f"student:{said.app_name} {said.student_id}",  # ids may hold colons, and no blank
        name=f"{said.app_name}/{said.student_id}",
        scopes=frozenset({Scope.METRICS_WRITE}),
        user=None,
        key_id=issuer.key_id,
        app_name=said.app_name,
        student_id=said.student_id,
        origins=issuer.origins,
        issuer=issuer,
    )


@lru_cache(TOKENS_REMEMBERED)
def _signed_claims(token: str, secret_key: str) -> _Claims:
    """What a token of ours says; a page shows the same one every two seconds. Those refused are not remembered."""
    prefix = _prefix(token)
    claims, _, signature = token.split("_", 2)[2].rpartition(".")
    if not hmac.compare_digest(signature.encode(), _signature(prefix, claims, secret_key).encode()):
        raise _token_refused()
    try:
        return msgspec.json.decode(base64.urlsafe_b64decode(claims + "=="), type=_Claims)
    except (binascii.Error, msgspec.MsgspecError, ValueError) as error:
        raise _token_refused() from error


def _token_refused() -> Problem:
    return Problem("not-authenticated", "The session token is not valid or is over.")


def _signature(prefix: str, claims: str, secret_key: str) -> str:
    secret = hashlib.sha256(b"gaia session token\0" + secret_key.encode()).digest()
    # `hmac.digest` lets go of the interpreter, and the event loop would have to wait for it at every request.
    return _base64(hmac.new(secret, f"{prefix}.{claims}".encode(), "sha256").digest())


def _base64(raw: bytes) -> str:
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


# --- browser logins ------------------------------------------------------------------------------


def principal_of_user(user: Any) -> Principal:
    """The caller behind a signed-in browser: everybody has their own classrooms, staff who may operate the system.

    Asks the database for staff who are no superusers.
    """
    return _signed_in(user, operates=user.is_staff and user.has_perm("gaia_site.operate"))


def principal_in_admin(user: Any) -> Principal:
    """The caller behind a page or action of the admin, which has checked their permission for it."""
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
    """The caller behind a browser's login as it is now, for what outlives a request.

    Raises not-authenticated once they signed out, were locked or changed their password. Asks the database.
    """
    request = HttpRequest()
    request.session = import_module(settings.SESSION_ENGINE).SessionStore(session_key)
    user = get_user(request)
    if not user.is_authenticated:
        raise Problem("not-authenticated", "The browser is not signed in, or no longer.")
    return _principal_of_browser(user, request.session)


def _principal_of_browser(user: Any, session: Any) -> Principal:
    if is_confined(user, session):
        raise Problem(
            "not-authenticated", "Staff need a second factor: set it up at /account/second-factor/."
        )
    return principal_of_user(user)


async def principal_now(secret: str | None, session_key: str | None) -> Principal:
    """The caller as they are now, by their key or else by their browser's login: asked again and again by what
    outlives a request. Raises not-authenticated.
    """
    if secret is not None:
        return await principal_of_async(secret)
    return await in_database(principal_of_login, session_key)


def bearer(authorization: str) -> str | None:
    """The credential of an Authorization header, None where there is none; another scheme is refused."""
    if not authorization:
        return None
    scheme, _, credential = authorization.partition(" ")
    if scheme.lower() != "bearer" or not credential.strip():
        raise Problem("not-authenticated", "Send Authorization: Bearer <api key>.")
    return credential.strip()


def basic_or_bearer(authorization: str) -> str:
    """As `bearer`, or the password of HTTP Basic (RFC 7617), which the record store takes too. Raises Problem for none."""
    scheme, _, rest = authorization.partition(" ")
    if scheme.lower() == "basic":
        # cmi5 content puts its auth-token behind the word as it got it. Base64 has no underscore.
        if rest.strip().startswith(f"{TOKEN_MARK}_"):
            return rest.strip()
        try:
            _, colon, password = base64.b64decode(rest.strip(), validate=True).decode().partition(":")
        except ValueError as error:
            raise Problem("not-authenticated", "Not the credentials of HTTP Basic.") from error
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
    """`Authorization: Bearer`: sets `request.user` to the owner and `request.auth` to the principal."""

    def authenticate(self, request: Request) -> tuple[Any, Principal] | None:
        """DRF's hook; None lets the browser's login speak."""
        secret = bearer(request.META.get("HTTP_AUTHORIZATION", ""))
        if secret is None:
            return None
        principal = principal_of(secret)
        return principal.user, principal

    def authenticate_header(self, request: Request) -> str:
        """Makes DRF answer 401 rather than 403 where nobody is known."""
        return 'Bearer realm="gaia"'


class BrowserAuthentication(authentication.SessionAuthentication):
    """The signed-in browser, with CSRF enforced by DRF's own session class."""

    def authenticate(self, request: Request) -> tuple[Any, Principal] | None:
        """DRF's hook."""
        found = super().authenticate(request)
        return None if found is None else (found[0], _principal_of_browser(found[0], request.session))
