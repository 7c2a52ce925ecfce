"""Browsers of other origins: which pages may call with which key.

A key lists the origins it is meant for. A question without credentials (preflight) is answered for any
origin that some living key lists; the call itself is then judged by its own key.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from itertools import chain

from django.db import Error as DatabaseError

from gaia_site.background import Readings, in_database_ahead
from gaia_site.keys import Principal
from gaia_site.models import ApiKey
from gaia_site.problems import Problem

ALLOWED_HEADERS = "Authorization, Content-Type, Content-Encoding, Idempotency-Key"
EXPOSED_HEADERS = "RateLimit, RateLimit-Policy, Retry-After, Idempotent-Replayed"
MAX_AGE_S = 600
KNOWN_FOR_S = 1.0

_known: tuple[float, frozenset[str]] = (float("-inf"), frozenset())
_readings = Readings()


def check(principal: Principal, origin: str | None) -> None:
    """Refuses a key used from a page it is not meant for. Our own pages come with a login, not a key."""
    if origin is None or principal.kind == "browser" or _is_allowed(principal.origins, origin):
        return
    raise Problem("permission-denied", f"This key is not meant for pages of {origin[:200]}.")


def headers(principal: Principal, origin: str | None) -> dict[str, str]:
    """What lets the calling page read the answer; nothing for a page the key does not list."""
    if origin is None or principal.kind == "browser" or not _is_allowed(principal.origins, origin):
        return {}
    return readable(origin)


def refusal_headers(origin: str | None) -> dict[str, str]:
    """What lets a page read a 401: nobody is known, so it is any page that some living key lists.

    Without them a browser tells its page of a network error, and the page cannot ask for a new token.
    """
    return _refusal(origin, _origins())


async def refusal_headers_async(origin: str | None) -> dict[str, str]:
    """:func:`refusal_headers` for the event loop."""
    return _refusal(origin, await _origins_async())


def preflight_headers(origin: str | None, methods: Iterable[str]) -> dict[str, str]:
    """The answer to a preflight; what it knows of the keys is up to a second old."""
    return _preflight(origin, methods, _origins())


async def preflight_headers_async(origin: str | None, methods: Iterable[str]) -> dict[str, str]:
    """:func:`preflight_headers` for the event loop."""
    return _preflight(origin, methods, await _origins_async())


def _refusal(origin: str | None, known: frozenset[str]) -> dict[str, str]:
    if origin is None or not _is_allowed(known, origin):
        return {"Vary": "Origin"}
    return readable(origin)


def readable(origin: str) -> dict[str, str]:
    """What lets pages of this origin read an answer; `*` for all."""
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
    await _readings.fresher("origins", time.monotonic() - _known[0], KNOWN_FOR_S, _read_anew)
    return _known[1]


async def _read_anew() -> None:
    _remember(await in_database_ahead(_read_origins))


def _is_fresh() -> bool:
    return time.monotonic() - _known[0] < KNOWN_FOR_S


def _read_origins() -> frozenset[str]:
    """What living keys list; while the database is away, what was last known."""
    alive = ApiKey.objects.usable()
    try:
        lists = list(alive.exclude(allowed_origins=[]).values_list("allowed_origins", flat=True))
    except DatabaseError:
        return _known[1]
    return frozenset(chain.from_iterable(lists))


def _remember(origins: frozenset[str]) -> frozenset[str]:
    global _known  # noqa: PLW0603  one memory a process
    _known = (time.monotonic(), origins)
    return origins
