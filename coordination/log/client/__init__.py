"""The clients through which a web process sends commands to the nodes, with retries and failover.

`NodeClient` is for threads (views, services, management commands). `AsyncNodeClient` is for the event loop of
a hot route. It batches concurrent commands into one POST, and moves to the leader when it can.

Both retry a failed request on the next node with the same request ids, so a command is never applied twice. A
command that is unsafe to retry and may have been applied raises OutcomeUnknown; a read never does. A node
that is slow to respond is probed, and abandoned if it is hung.
"""

import asyncio
import functools
import threading

lazy from django.conf import settings  # the rest of this package needs no Django

from coordination.log.client.attempts import ATTEMPT_TIMEOUT_S
from coordination.log.client.batching import AsyncNodeClient
from coordination.log.client.blocking import NodeClient
lazy from gaia_site.database.background import release_connection

__all__ = ["ATTEMPT_TIMEOUT_S", "AsyncNodeClient", "NodeClient", "async_node_client", "node_client"]

_guard = threading.Lock()


@functools.cache
def _client_of(urls: tuple[str, ...], secret: str) -> NodeClient:
    return NodeClient(urls, secret)


def node_client() -> NodeClient:
    """Return this process's client for the configured nodes.

    The caller is about to wait for a node, so its database connection is first returned to the pool.
    """
    release_connection()
    settings.GAIA.require("CLUSTER_SECRET")
    with _guard:
        return _client_of(tuple(settings.GAIA.cluster_node_urls), settings.GAIA.cluster_secret)


_async_clients: dict[asyncio.AbstractEventLoop, AsyncNodeClient] = {}


def async_node_client() -> AsyncNodeClient:
    """Return the running event loop's client for the configured nodes."""
    loop = asyncio.get_running_loop()
    client = _async_clients.get(loop)
    if client is None:
        settings.GAIA.require("CLUSTER_SECRET")
        for closed in [known for known in _async_clients if known.is_closed()]:
            del _async_clients[closed]
        client = AsyncNodeClient(tuple(settings.GAIA.cluster_node_urls), settings.GAIA.cluster_secret)
        _async_clients[loop] = client
    return client
