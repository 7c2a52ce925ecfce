"""Finding the key of a credential, in each process's cache or in the database.

A key is looked up by its public prefix and verified by its SHA-256. The secret part is 256 random bits, so a
slow hash would add nothing. Each process caches a key for less than a second, so a revocation takes effect
everywhere within a second. While the database is down, the cached state stays valid for up to
`KEY_STALE_LIMIT`, so that agents keep their leases. `keep_cache_swept` removes revoked keys from the cache
while nobody uses them, so that an outage does not bring them back.
"""

import asyncio
import hmac
import math
import time
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import cache, lru_cache
from typing import Any
from uuid import UUID

import structlog
from django.conf import settings
from django.contrib.auth import get_user_model
from django.db import Error as DatabaseError
from django.db import connection, transaction
from django.utils import timezone

from gaia_site.database.background import Batcher, RefreshAhead, run_and_release_connection
from gaia_site.database.causes import cause_of
from gaia_site.keys.credentials import TOKEN_MARK, basic_or_bearer, digest_of, prefix_of
from gaia_site.keys.principal import Principal
from gaia_site.keys.tokens import student_principal
from gaia_site.keys.watching import ended_among
from gaia_site.models import ApiKey, Scope
from gaia_site.problems import Problem

CACHE_S = 0.8
CACHE_SIZE = 10_000
SWEEP_EVERY_S = 1.0
READ_TIMEOUT_S = 2.0
USED_RESOLUTION_S = 60
log = structlog.get_logger("gaia.web")
_IMPLIED: dict[str, frozenset[str]] = {
    Scope.ADMIN: frozenset({Scope.AGENT, Scope.METRICS_READ, Scope.TEACHER}),
}


class KeysUnavailable(Problem):
    """A key cannot be checked, because the database is away and the cache has nothing recent enough."""

    def __init__(self) -> None:
        detail = "Keys cannot be checked: the database is not available."
        super().__init__("overloaded", detail, extra={"missing": ["database"]})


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


def principal_of(secret: str) -> Principal:
    """Return the caller for a key or session token, querying on a cache miss. Raises `not-authenticated`."""
    prefix = prefix_of(secret)
    entry = _cached_entry(prefix)
    if entry is None or time.monotonic() - entry.read_at_s >= CACHE_S:
        try:
            (entry,) = _read_all([secret])
        except DatabaseError as error:
            entry = _stale_entry(prefix, error)
    return _verify(secret, entry)


async def principal_of_async(secret: str) -> Principal:
    """Like :func:`principal_of`, for the event loop. A cache hit involves no thread."""
    prefix = prefix_of(secret)
    entry = _cached_entry(prefix)
    age_s = math.inf if entry is None else time.monotonic() - entry.read_at_s
    found = await _refresh_ahead.refresh_if_due(prefix, age_s, CACHE_S, lambda: _read_with_timeout(secret))
    entry = found or entry
    assert entry is not None  # without a cache entry, `refresh_if_due` waits for the read
    return _verify(secret, entry)


def known_key(authorization: str) -> Principal | None:
    """Return the caller if the header carries an API key that was valid when last cached, however long ago.

    This makes no query, so it must not be used to grant access. Session tokens do not count, since every
    student has one.
    """
    try:
        secret = basic_or_bearer(authorization)
        entry = _cache.get(prefix_of(secret))
    except Problem:
        return None
    return entry.principal if entry and hmac.compare_digest(digest_of(secret), entry.digest) else None


def evict(prefix: str) -> None:
    """Remove a key from this process's cache."""
    _cache.pop(prefix, None)


def forget_keys() -> None:
    """Clear this process's key caches, for tests."""
    _cache.clear()
    _negative_cache.clear()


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
    for key_id in ended_among(set(prefixes)):
        evict(prefixes[key_id])
        log.info("key_evicted", prefix=prefixes[key_id])


async def _read_with_timeout(secret: str) -> _CacheEntry:
    """Refresh the cache entry for the key in `secret`, treating a timeout like a database outage.

    For a cached key, the timeout counts from the start of the lookup that is ahead in the queue. An outage
    therefore delays heartbeats and lock renewals once, instead of each of them until it has been diagnosed.
    """
    prefix = prefix_of(secret)
    stalled_s = _read_batched.running_for_s() if prefix in _cache else 0.0
    try:
        async with asyncio.timeout(READ_TIMEOUT_S - stalled_s):
            return await _read_batched(secret)
    except (DatabaseError, TimeoutError) as error:
        return _stale_entry(prefix, error)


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
    prefixes = [prefix_of(secret) for secret in credentials]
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
        try:
            with transaction.atomic():
                _update_last_used(used, now)
        except DatabaseError as error:  # keys must also work on a read-only database
            _warn_of_unrecorded_use(int(read_at_s // USED_RESOLUTION_S), **cause_of(error))
    return entries


@lru_cache(maxsize=1)
def _warn_of_unrecorded_use(_minute: int, **cause: str) -> None:
    """Log once a minute. Until a use is recorded, every read of the key tries again."""
    log.warning("key_use_not_recorded", **cause)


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
        return student_principal(secret, entry.principal, now)
    if not hmac.compare_digest(digest_of(secret), entry.digest):
        raise Problem("not-authenticated", "The key is unknown, expired or revoked.")
    return entry.principal
