"""Is this process up, and does it have what it needs? For load balancers, `up` and Prometheus."""

from __future__ import annotations

from functools import cache

import urllib3
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import connection
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse
from django.views.decorators.http import require_safe
from redis import Redis, RedisError

from gaia_site import broker, telemetry
from gaia_site.background import hand_back_connection

PROBE_TIMEOUT_S = 2.0

# It fails where a write would, but locks no table: behind a migration the probes of all web processes would wait at once.
_WOULD_WRITE = """DO $$ BEGIN
    PERFORM 'django_session'::regclass;
    IF current_setting('transaction_read_only')::bool THEN RAISE read_only_sql_transaction; END IF;
END $$"""


@require_safe
def healthz(request: HttpRequest) -> JsonResponse:
    """200 as long as this process answers at all."""
    return JsonResponse({"status": "ok"})


@require_safe
def readyz(request: HttpRequest) -> JsonResponse:
    """200, or 503 naming what is missing: `database`, `broker`, `leader`."""
    probes = {"database": database_takes_writes, "broker": _broker_answers, "leader": _leader_is_known}
    missing = [name for name, probe in probes.items() if not probe()]
    if missing:
        body = {"status": "missing", "missing": missing}
        return JsonResponse(body, status=503, headers={"Retry-After": "1"})
    return JsonResponse({"status": "ready", "missing": missing})


@require_safe
def metrics(request: HttpRequest) -> HttpResponse:
    """This process's metrics for Prometheus. Where it has a private address for them, not through a proxy."""
    if settings.GAIA.metrics_addr and "X-Forwarded-Proto" in request.headers:
        raise Http404
    content, content_type = telemetry.exposition()
    return HttpResponse(content, content_type=content_type)


def database_takes_writes() -> bool:
    """Whether it answers, has our tables, and is no standby. Of a full disk only a write that needs room learns."""
    try:
        with connection.cursor() as cursor:
            cursor.execute(_WOULD_WRITE)
    except DatabaseError:
        return False
    finally:
        hand_back_connection()  # a node that hangs is waited for, and anybody may ask
    return True


def _broker_answers() -> bool:
    """A missing broker is no fault where none is configured: pushing then stays inside the process."""
    if settings.GAIA.redis_url is None:
        return True
    client = _client_of(settings.GAIA.redis_url)
    try:
        broker.must_take_writes(client)
        client.publish("gaia:ready", "")  # from Redis 7 on a new user has no channels
    except RedisError:
        client.connection_pool.disconnect(inuse_connections=False)  # the address may lead elsewhere by now
        return False
    return True


@cache
def _client_of(url: str) -> Redis:
    """Kept: for a new connection by TLS all the system's certificates are read, and anybody may ask."""
    return Redis.from_url(url, socket_timeout=PROBE_TIMEOUT_S, socket_connect_timeout=PROBE_TIMEOUT_S)


# Each probe beyond `maxsize` at one time costs a warning in the log.
_nodes = urllib3.PoolManager(
    timeout=urllib3.Timeout(total=PROBE_TIMEOUT_S), retries=False, maxsize=32, block=False
)


def _leader_is_known() -> bool:
    """Does any node say that it is ready, that is, it knows a leader?"""
    return any(_is_ready(url) for url in settings.GAIA.cluster_node_urls)


def _is_ready(node_url: str) -> bool:
    try:
        return bool(_nodes.request("GET", f"{node_url}/readyz").status == 200)
    except urllib3.exceptions.HTTPError:
        return False
