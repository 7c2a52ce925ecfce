"""The ASGI application of the web process.

An HTTP request passes through `Drain` (graceful shutdown, metrics), `LargeBodies` (a bound on memory), `Hot` (the
fast path), `Admission` (load shedding) and `Handler` (Django). A WebSocket passes host and origin checks on the way
to its consumer.
"""

import asyncio
import os

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "gaia_site.settings")

import django

django.setup(set_prefix=False)  # must come before anything that imports models

from collections.abc import Callable
from ipaddress import ip_network
from threading import Thread
from typing import Any
from urllib.parse import urlparse

from channels.routing import ProtocolTypeRouter, URLRouter
from channels.security.websocket import OriginValidator
from channels.sessions import SessionMiddlewareStack
from daphne.server import reactor
from django.conf import settings
from django.urls import re_path
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

from coordination import consumers as coordination_consumers
from gaia_site.api import hot
from gaia_site.api.routes import hot_routes
from gaia_site.database.watched import WatchedConnection
from gaia_site.keys import keep_cache_swept
from gaia_site.runtime import tune_gc
from gaia_site.web.admission import Admission
from gaia_site.web.drain import Drain, flush_on_shutdown
from gaia_site.web.handler import Handler
from gaia_site.web.large_bodies import LargeBodies
from gaia_site.web.server import patch_daphne
from usability import consumers as usability_consumers
from usability.ingest.endpoint import close_ingest

settings.GAIA.require("SECRET_KEY", "DATABASE_URL", "CLUSTER_SECRET")
WatchedConnection.patience_s = 0.0  # fail fast in an outage: a client is waiting, and can retry


def _checked_host(application: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `application` to reject WebSockets with an unknown Host, or without TLS if HTTPS is required."""

    async def route(scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Any]) -> None:
        headers = hot.headers_of(scope)
        is_insecure = settings.GAIA.https_only and not hot.is_secure(scope, headers)
        is_allowed = hot.is_our_host(headers.get("host", "")) and not is_insecure
        await (application if is_allowed else _reject_socket)(scope, receive, send)

    return route


def _checked_origin(application: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `application` to reject cross-origin WebSockets, as Django's CSRF check rejects cross-origin posts.

    Checking the origin against ALLOWED_HOSTS is not enough, because browsers also attach cookies to requests
    from other ports of a host and from other hosts of the same site. A browser always sends Origin. A client
    that does not has no ambient cookies of ours, and is left to the consumer's authentication.
    """
    trusted = OriginValidator(application, settings.CSRF_TRUSTED_ORIGINS)
    schemes = (b"https",) if settings.GAIA.https_only else (b"http", b"https")

    def is_trusted(origin: bytes) -> bool:
        """Use only the validator's predicate: it rejects through a consumer, which subscribes to Redis first."""
        try:
            return bool(trusted.valid_origin(urlparse(origin.decode("latin-1"))))
        except ValueError:
            return False

    async def route(scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Any]) -> None:
        headers = dict(scope["headers"])
        origin, host = headers.get(b"origin"), headers.get(b"host", b"").lower()
        is_allowed = (
            origin is None
            or origin.lower() in [scheme + b"://" + host for scheme in schemes]
            or is_trusted(origin)
        )
        await (application if is_allowed else _reject_socket)(scope, receive, send)

    return route


async def _reject_socket(
    scope: dict[str, Any], receive: Callable[..., Any], send: Callable[..., Any]
) -> None:
    """Reject before the handshake. For an unknown path the router would raise, causing a 500."""
    await send({"type": "websocket.close"})


def _with_ipv4_mapped(networks: tuple[str, ...]) -> list[str]:
    """Add the IPv4-mapped form of each IPv4 network, as seen by a listener on `::` (RFC 4291, 2.5.5.2)."""
    of_ipv4 = [network for network in map(ip_network, networks) if network.version == 4]
    return [*networks, *(f"::ffff:{one.network_address}/{96 + one.prefixlen}" for one in of_ipv4)]


websocket_urlpatterns: list[Any] = [*coordination_consumers.websocket_urlpatterns]
if settings.GAIA.teacher_dashboard_enabled:
    websocket_urlpatterns += usability_consumers.websocket_urlpatterns
websocket_urlpatterns.append(re_path("", _reject_socket))

ending = asyncio.Event()
http: hot.Application = LargeBodies(hot.Hot(Admission(Handler()), hot_routes(), ending))
if settings.GAIA.otlp_endpoint:
    from gaia_site.tracing import traced

    http = traced(http)
drain = Drain(
    ProtocolTypeRouter(
        {
            "http": http,
            "websocket": _checked_host(
                _checked_origin(SessionMiddlewareStack(URLRouter(websocket_urlpatterns)))
            ),
        }
    ),
    ending,
)
drain.end_on_signals()
flush_on_shutdown(close_ingest)
reactor.callWhenRunning(Thread(target=keep_cache_swept, args=[ending], name="gaia-keys", daemon=True).start)
application: Callable[..., Any] = drain
if settings.GAIA.trusted_proxies:
    application = ProxyHeadersMiddleware(application, _with_ipv4_mapped(settings.GAIA.trusted_proxies))
patch_daphne()
tune_gc()
