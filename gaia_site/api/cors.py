"""CORS: which origins may call the API with which key.

Each key lists its allowed origins. A preflight request has no credentials, so it succeeds for any origin that
some usable key lists. The actual request is then checked against its own key.
"""

import time
from collections.abc import Iterable
from itertools import chain

from django.db import Error as DatabaseError

from gaia_site.database.background import RefreshAhead, in_database_urgent
from gaia_site.keys import Principal
from gaia_site.models import ApiKey
from gaia_site.problems import Problem

ALLOWED_HEADERS = "Authorization, Content-Type, Content-Encoding, Idempotency-Key"
EXPOSED_HEADERS = "RateLimit, RateLimit-Policy, Retry-After, Idempotent-Replayed"
MAX_AGE_S = 600
KNOWN_FOR_S = 1.0
REFUSALS = frozenset({401, 429})
"""The statuses that a wrong key gets: 401, or 429 once its address has sent too many."""

_known: tuple[float, frozenset[str]] = (float("-inf"), frozenset())
_refresh_ahead = RefreshAhead()


def check(principal: Principal, origin: str | None) -> None:
    """Reject a key that is used from an origin it does not list. Our own pages use a login, not a key."""
    if origin is None or principal.kind == "browser" or _is_allowed(principal.origins, origin):
        return
    raise Problem("permission-denied", f"This key is not meant for pages of {origin[:200]}.")


def headers(principal: Principal, origin: str | None) -> dict[str, str]:
    """Return the headers that let the calling page read the response, or none if the key does not list `origin`."""
    if origin is None or principal.kind == "browser" or not _is_allowed(principal.origins, origin):
        return {}
    return readable(origin)


def refusal_headers(origin: str | None) -> dict[str, str]:
    """Return the CORS headers for a wrong key. It has no origins, so any that a usable key lists is allowed.

    Without them the browser reports a network error, and the page cannot tell that it needs a new token, or
    how long to wait.
    """
    return _refusal(origin, _origins())


async def refusal_headers_async(origin: str | None) -> dict[str, str]:
    """Like :func:`refusal_headers`, for the event loop."""
    return _refusal(origin, await _origins_async())


def outage_headers() -> dict[str, str]:
    """Return the CORS headers for a 503 before the key is known. They let every origin read `Retry-After`.

    An outage is no secret, and looking up the keys' origins would wait for the database a second time.
    """
    return readable("*")


def preflight_headers(origin: str | None, methods: Iterable[str]) -> dict[str, str]:
    """Return the headers of a preflight response, based on key data that is up to a second old."""
    return _preflight(origin, methods, _origins())


async def preflight_headers_async(origin: str | None, methods: Iterable[str]) -> dict[str, str]:
    """Like :func:`preflight_headers`, for the event loop."""
    return _preflight(origin, methods, await _origins_async())


def _refusal(origin: str | None, known: frozenset[str]) -> dict[str, str]:
    if origin is None or not _is_allowed(known, origin):
        return {"Vary": "Origin"}
    return readable(origin)


def readable(origin: str) -> dict[str, str]:
    """Return the headers that let pages of `origin` read a response. `*` allows every origin."""
    return {
        "Access-Control-Allow-Origin": origin,
        "Access-Control-Expose-Headers": EXPOSED_HEADERS,
        "Vary": "Origin",
    }


def _preflight(origin: str | None, methods: Iterable[str], known: frozenset[str]) -> dict[str, str]:
    if origin is None or not _is_allowed(known, origin):
        return {"Vary": "Origin"}
    return {
        "Access-Control-Allow-Origin": origin,
        "Access-Control-Allow-Methods": ", ".join(methods),
        "Access-Control-Allow-Headers": ALLOWED_HEADERS,
        "Access-Control-Max-Age": str(MAX_AGE_S),
        "Vary": "Origin",
    }


def _is_allowed(origins: Iterable[str], origin: str) -> bool:
    return any(allowed in ("*", origin) for allowed in origins)


def _origins() -> frozenset[str]:
    return _known[1] if _is_fresh() else _remember(_read_origins())


async def _origins_async() -> frozenset[str]:
    await _refresh_ahead.refresh_if_due(
        "origins", time.monotonic() - _known[0], KNOWN_FOR_S, _refresh_origins
    )
    return _known[1]


async def _refresh_origins() -> None:
    _remember(await in_database_urgent(_read_origins))


def _is_fresh() -> bool:
    return time.monotonic() - _known[0] < KNOWN_FOR_S


def _read_origins() -> frozenset[str]:
    """Return the origins that usable keys list, or the last known set while the database is down."""
    alive = ApiKey.objects.usable()
    try:
        lists = list(alive.exclude(allowed_origins=[]).values_list("allowed_origins", flat=True))
    except DatabaseError:
        return _known[1]
    return frozenset(chain.from_iterable(lists))


def _remember(origins: frozenset[str]) -> frozenset[str]:
    global _known  # noqa: PLW0603  per-process state
    _known = (time.monotonic(), origins)
    return origins
