"""The web server: uvicorn's HTTP and daphne's WebSockets on one port, in one event loop.

Twisted's HTTP handling costs three times as much as a fast-path call, whereas uvicorn's parser is written in
C. WebSockets are still handled by daphne, through an adapter from asyncio to Twisted transports. Both call
the same ASGI application, which also runs under plain `daphne gaia_site.asgi:application`.
"""

import asyncio
import time
from email.utils import formatdate
from typing import TYPE_CHECKING, Any

from daphne import http_protocol, server, ws_protocol
from twisted.internet import reactor
from uvicorn import Config
from uvicorn.server import ServerState

from gaia_site.api.bodies import LIMIT_BYTES
from gaia_site.web.frames import SocketProtocol, SocketTransport
from gaia_site.web.http import Http

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

KEEP_ALIVE_S = 130
"""How long an idle connection stays open between requests.

A request that races with the close is lost, so the proxy should close first. By default nginx does after 60
s, Traefik after 90 s and Caddy after 120 s.
"""
SPARE_FOR_S = 3.0
SPARE_KEPT = 16
"""SPARE_FOR_S after the shutdown signal, all but this many idle connections are closed.

Otherwise a proxy with hundreds of pooled connections would keep using the draining process until a request is
cut off. Proxies reuse the most recent connection first, so closing the older ones rarely races with a
request.
"""
BACKLOG = 1024
ACCEPTS_PER_ITERATION = 16
"""How many times the listening socket is registered with the event loop.

Since 1.45, libuv accepts one connection per listener and loop iteration. A busy loop iterates less often than
students connect at the start of a lesson.
"""


class WebServer(server.Server):
    """daphne's server without its HTTP: `Http` serves `listener`, and daphne takes over after an upgrade.

    Once `ending` is set, no new connection is accepted and each open one closes after its next response.
    WebSockets are served to the end, and then closed with 1001.
    """

    def __init__(
        self, application: Callable[..., Any], listener: socket.socket, ending: asyncio.Event
    ) -> None:
        super().__init__(
            application, endpoints=["none"], signal_handlers=False, ready_callable=self._set_up, verbosity=0
        )
        self.endpoints: list[str] = []  # daphne's constructor insists on an endpoint
        self._listener = listener
        self._ending = ending
        self._state = ServerState()

    def create_application(self, protocol: Any, scope: dict[str, Any]) -> Any:
        """Start a WebSocket's application, adding `has_room` and `send_texts` to its scope.

        daphne's `send` never blocks, so these give a consumer backpressure and batched sending.
        """
        ours = {"has_room": protocol.transport.has_room, "send_texts": protocol.send_texts}
        return super().create_application(protocol, scope | ours)

    def _set_up(self) -> None:
        # On a protocol violation, send a close code before dropping the connection (RFC 6455, 7.1.7).
        self.ws_factory.setProtocolOptions(failByDrop=False)
        reactor.callWhenRunning(lambda: asyncio.ensure_future(self._listen()))
        reactor.addSystemEventTrigger("before", "shutdown", self._close)  # type: ignore[arg-type]  # zope interfaces omit `self`

    async def _listen(self) -> None:
        config = Config(
            self.application,
            interface="asgi3",
            lifespan="off",
            ws=lambda **_: SocketTransport(self.ws_factory),  # type: ignore[arg-type]
            log_config=None,
            access_log=False,
            proxy_headers=False,
            timeout_keep_alive=KEEP_ALIVE_S,
        )
        config.load()
        self._refresh_date()
        loop = asyncio.get_running_loop()
        with self._listener:
            accepting = [
                await loop.create_server(
                    lambda: Http(config, self._state, {}, loop), sock=self._listener.dup(), backlog=BACKLOG
                )
                for _ in range(ACCEPTS_PER_ITERATION)
            ]
        await self._ending.wait()
        # Stop accepting. A proxy retries a refused connection elsewhere, but not a write whose connection
        # breaks.
        for listener in accepting:
            listener.close()
        self._state.default_headers.append((b"connection", b"close"))
        loop.call_later(SPARE_FOR_S, self._close_spare)

    def _close_spare(self) -> None:
        timers = {
            protocol: getattr(protocol, "timeout_keep_alive_task", None)
            for protocol in self._state.connections
        }
        idle_until = {protocol: timer.when() for protocol, timer in timers.items() if timer is not None}
        for connection in sorted(idle_until, key=idle_until.__getitem__)[:-SPARE_KEPT]:
            connection.transport.close()

    def _refresh_date(self) -> None:
        """Refresh the cached Date header (RFC 9110, 6.6.1), once a second."""
        self._state.default_headers[:1] = [(b"date", formatdate(time.time(), usegmt=True).encode())]
        reactor.callLater(1, self._refresh_date)  # type: ignore[arg-type]  # zope interfaces omit `self`

    def _close(self) -> None:
        for connection in tuple(self._state.connections):
            connection.transport.close()
        for websocket in tuple(self.connections):
            if websocket.state == websocket.STATE_OPEN:
                websocket.serverClose(websocket.CLOSE_STATUS_CODE_GOING_AWAY)
                websocket.transport.loseConnection()


class _Request(http_protocol.WebRequest):
    """A request under plain daphne that leaves form parsing to Django, and keeps no more than a body may have."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs, parsePOSTFormSubmission=False)

    def handleContentChunk(self, data: bytes) -> None:  # noqa: N802  Twisted's name
        """Keep the body up to just over the limit, which is enough for the application to reject it.

        daphne starts the application only after the last byte, and puts all it has kept into memory.
        """
        if self.content.tell() <= LIMIT_BYTES:
            super().handleContentChunk(data)


class _Factory(http_protocol.HTTPFactory):
    """daphne's HTTP factory with `_Request`, and without an access log, which would expose keys in `?key=`."""

    def buildProtocol(self, addr: Any) -> Any:  # noqa: N802  Twisted's name
        """Build the protocol for one connection."""
        protocol = super().buildProtocol(addr)
        protocol.requestFactory = _Request
        return protocol

    def log(self, request: Any) -> None:
        """Do nothing. Our own log records failures, and metrics count responses."""


def patch_daphne() -> None:
    """Patch daphne to use our HTTP factory and WebSocket protocol, even when it is run on its own."""
    server.HTTPFactory = _Factory
    ws_protocol.WebSocketFactory.protocol = SocketProtocol
