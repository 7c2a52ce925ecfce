"""Liveness, readiness and metrics endpoints, for load balancers, `up` and Prometheus."""

from functools import cache

import urllib3
from django.conf import settings
from django.db import Error as DatabaseError
from django.db import connection
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse
from django.views.decorators.http import require_safe
from redis import Redis, RedisError

from gaia_site import broker, telemetry
from gaia_site.database.background import release_connection

PROBE_TIMEOUT_S = 2.0

# This fails when a write would, but locks no table. Otherwise a migration would block the probes of all web
# processes at once.
_WOULD_WRITE = """DO $$ BEGIN
    PERFORM 'django_session'::regclass;
    IF current_setting('transaction_read_only')::bool THEN RAISE read_only_sql_transaction; END IF;
END $$"""


@require_safe
def healthz(request: HttpRequest) -> JsonResponse:
    """Return 200 as long as this process responds at all."""
    return JsonResponse({"status": "ok"})


@require_safe
def readyz(request: HttpRequest) -> JsonResponse:
    """Return 200, or 503 with the missing dependencies: `database`, `broker`, `leader`."""
    probes = {"database": database_takes_writes, "broker": _broker_answers, "leader": _leader_is_known}
    missing = [name for name, probe in probes.items() if not probe()]
    if missing:
        body = {"status": "missing", "missing": missing}
        return JsonResponse(body, status=503, headers={"Retry-After": "1"})
    return JsonResponse({"status": "ready", "missing": missing})


@require_safe
def metrics(request: HttpRequest) -> HttpResponse:
    """Return this process's Prometheus metrics. If METRICS_ADDR is set, they are not served through a proxy."""
    if settings.GAIA.metrics_addr and "X-Forwarded-Proto" in request.headers:
        raise Http404
    content, content_type = telemetry.exposition()
    return HttpResponse(content, content_type=content_type)


def database_takes_writes() -> bool:
    """Return whether the database responds, has our tables and is writable. A full disk goes undetected."""
    try:
        with connection.cursor() as cursor:
            cursor.execute(_WOULD_WRITE)
    except DatabaseError:
        return False
    finally:
        release_connection()  # a later probe may wait for a hung node, and this endpoint is public
    return True


def _broker_answers() -> bool:
    """Return whether Redis is usable. True if none is configured, since pushes then stay within the process."""
    if settings.GAIA.redis_url is None:
        return True
    client = _client_of(settings.GAIA.redis_url)
    try:
        broker.check_writable(client)
        client.publish("gaia:ready", "")  # since Redis 7, a new user has no channel permissions
    except RedisError:
        # The address may point to another server by now.
        client.connection_pool.disconnect(inuse_connections=False)
        return False
    return True


@cache
def _client_of(url: str) -> Redis:
    """Return a cached client. A new TLS connection loads all system certificates, and this endpoint is public."""
    return Redis.from_url(
        url,
        retry=broker.FOLLOW_FAILOVER,
        socket_timeout=PROBE_TIMEOUT_S,
        socket_connect_timeout=PROBE_TIMEOUT_S,
    )


# urllib3 logs a warning for each concurrent probe beyond `maxsize`.
_nodes = urllib3.PoolManager(
    timeout=urllib3.Timeout(total=PROBE_TIMEOUT_S), retries=False, maxsize=32, block=False
)


def _leader_is_known() -> bool:
    """Return whether any node reports that it is ready, which takes a leader and a cluster that may serve."""
    return any(_is_ready(url) for url in settings.GAIA.cluster_node_urls)


def _is_ready(node_url: str) -> bool:
    try:
        return bool(_nodes.request("GET", f"{node_url}/readyz").status == 200)
    except urllib3.exceptions.HTTPError:
        return False
