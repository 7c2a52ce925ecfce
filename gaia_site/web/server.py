"""The web server: uvicorn's HTTP and daphne's WebSockets on one port, in one event loop.

Twisted's HTTP handling costs three times as much as a fast-path call, whereas uvicorn's parser is written in
C. WebSockets are still handled by daphne, through an adapter from asyncio to Twisted transports. Both call
the same ASGI application, which also runs under plain `daphne gaia_site.asgi:application`.
"""

from __future__ import annotations

import asyncio
import struct
import time
import weakref
from email.utils import formatdate
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from daphne import http_protocol, server, ws_protocol
from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser
from twisted.internet import reactor
from twisted.internet.address import IPv4Address, IPv6Address, UNIXAddress
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import ITransport
from twisted.python.failure import Failure
from uvicorn import Config
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
from uvicorn.server import ServerState
from zope.interface import implementer

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

HEAD_BYTES_MAX = 32 * 1024
"""Limit for the request line and headers. A header counts as name + value + 32 bytes (RFC 9113, 6.5.2)."""

CHUNKS_MAX = 20_000
"""Maximum chunks per body, including the empty last one: four for each line of a full metrics batch.

A one-byte chunk costs the event loop as much time as a thousand-byte chunk.
"""

REQUEST_TIMEOUT_S = 60.0
"""Time allowed for a request to arrive completely, and for a new connection to start its first request."""

KEEP_ALIVE_S = 130
"""How long an idle connection stays open between requests.

A request that races with the close is lost, so the proxy should close first. By default nginx does after 60
s, Traefik after 90 s and Caddy after 120 s.
"""

FINAL_POLL_S = 0.05

SPARE_FOR_S = 3.0
SPARE_KEPT = 16
"""SPARE_FOR_S after the shutdown signal, all but this many idle connections are closed.

Otherwise a proxy with hundreds of pooled connections would keep using the draining process until a request is
cut off. Proxies reuse the most recent connection first, so closing the older ones rarely races with a
request.
"""

UNREAD_TIMEOUT_S = 60.0
"""How long a connection stays open while the client reads none of a pending response."""

LINGER_S = 5.0
"""How long the rest of an unwanted body is read, so that the client sees the rejection before the close."""

QUEUED_MAX = 100
"""Maximum pipelined requests queued on a connection. Beyond it, the connection closes once they are answered.

uvicorn resumes reading after each response, and a queued short request takes a hundred times its size in
memory.
"""

FRAMES_MAX = 500
"""Maximum frames per second from a WebSocket client. Our clients only answer pings.

Even a six-byte frame costs the event loop 40 µs.
"""

UNSENT_BYTES_MAX = 32 * 1024
"""Flush threshold for buffered frames. The transport can only apply backpressure to data that it was given."""

FRAMED_REMEMBERED = 16
"""How many message batches have their frames cached. The same batch is sent to many sockets in a row."""

BACKLOG = 1024

ACCEPTS_PER_ITERATION = 16
"""How many times the listening socket is registered with the event loop.

Since 1.45, libuv accepts one connection per listener and loop iteration. A busy loop iterates less often than
students connect at the start of a lesson.
"""


class Http(HttpToolsProtocol):
    """uvicorn's HTTP protocol, with limits on header size, request arrival time and stalled responses."""

    _head_bytes = 0
    _unparsed_bytes = 0
    _chunks = 0
    _has_head = False
    _is_complete = False
    _closes_when_complete = False
    _keep_alive_when_complete = False
    _deadline: asyncio.TimerHandle | None = None
    _stall_timer: asyncio.TimerHandle | None = None
    _running: RequestResponseCycle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Start the deadline for the first request."""
        super().connection_made(transport)
        self._close_in(REQUEST_TIMEOUT_S)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel all timers, and tell the running request of the disconnect.

        uvicorn tells only the newest request, which may be pipelined behind the running one.
        """
        self._cancel_deadline()
        self._cancel_stall_timer()
        # Uvicorn skips this after a reset, and the timer would keep the last request alive.
        self._unset_keepalive_if_required()
        if self._running is not None and not self._running.response_complete:
            self._running.disconnected = True
            self._running.message_event.set()
        super().connection_lost(exc)

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse `data`, and keep a deadline running while a request is incomplete."""
        self._unset_keepalive_if_required()
        self._unparsed_bytes += len(data)
        self._parse(bytes(data))
        # The parser buffers a header or trailer field until it ends, and skips blank lines without limit.
        if self._unparsed_bytes > 2 * HEAD_BYTES_MAX and not self.transport.is_closing():
            self.send_400_response("The head of the request is too large.")
        elif self._is_complete:
            self._cancel_deadline()
            # Restart uvicorn's keep-alive timer, which data arriving after the response has cancelled. A
            # connection that became a WebSocket is no longer in `connections`.
            if self in self.connections and self.cycle is not None and self.cycle.response_complete:
                self.timeout_keep_alive_task = self.loop.call_later(
                    self.timeout_keep_alive, self.timeout_keep_alive_handler
                )
        elif self._deadline is None:
            self._close_in(REQUEST_TIMEOUT_S)

    def on_message_begin(self) -> None:
        """Reset the counters for a new request, unless too many are pipelined."""
        if len(self.pipeline) >= QUEUED_MAX:
            raise ValueError("too many requests wait")  # the parser treats it as a bad request
        super().on_message_begin()
        self._head_bytes = self._unparsed_bytes = self._chunks = 0
        self._has_head = self._is_complete = False

    def on_url(self, url: bytes) -> None:
        """Count a piece of the URL against the header limit."""
        self._count_head(len(url))
        super().on_url(url)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Count a header against the limit. Drop trailers (RFC 9110, 6.5.1), which could bypass a proxy's filter."""
        self._count_head(len(name) + len(value) + 32)
        if not self._has_head:
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        """Start the application."""
        if self._offers_another_protocol():
            return
        earlier = self.cycle
        super().on_headers_complete()  # raises if the URL or the Host header is invalid
        self._has_head = True
        if self.cycle is not earlier:
            if self.expect_100_continue:
                # Disable keep-alive until the body has arrived. A client that gets an early response may send
                # either the body or its next request, and we could not tell which (RFC 9110, 10.1.1).
                self._keep_alive_when_complete, self.cycle.keep_alive = self.cycle.keep_alive, False
            self.cycle.transport = _ResponseTransport(self)  # type: ignore[assignment]

    def on_chunk_header(self) -> None:
        """Count a chunk against CHUNKS_MAX."""
        self._chunks += 1
        if self._chunks > CHUNKS_MAX:
            raise ValueError("the body has too many chunks")  # the parser turns this into a 400

    def on_body(self, body: bytes) -> None:
        """Pass on a piece of the body. The application limits its size."""
        self._unparsed_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Note that the request has fully arrived, and close the connection if `end` was waiting for that."""
        if self._offers_another_protocol():
            return
        self._is_complete = self.scope["has_arrived"] = True  # type: ignore[typeddict-unknown-key]
        if self._keep_alive_when_complete:
            self._keep_alive_when_complete, self.cycle.keep_alive = False, not self.cycle.response_started
        super().on_message_complete()
        if self._chunks and self.cycle.keep_alive and not self.parser.should_keep_alive():
            # The parser obeys a trailer `Connection: close`, and would ignore a proxy's next request.
            self._end_after_answers()
        if self._closes_when_complete:
            self.transport.close()

    def on_response_complete(self) -> None:
        """If the response finished before the request body arrived, read the rest for at most LINGER_S."""
        if not self._is_complete:
            self._cancel_deadline()
            self._close_in(LINGER_S)
        super().on_response_complete()

    def timeout_keep_alive_handler(self) -> None:
        """Poll the socket once more before closing it: a request may have arrived while the process was stalled."""
        self.timeout_keep_alive_task = self.loop.call_later(FINAL_POLL_S, super().timeout_keep_alive_handler)

    def pause_writing(self) -> None:
        """Start a timer that aborts the connection if the client stops reading.

        Backpressure blocks the response's producer, which may hold a thread and a database connection. That
        is acceptable for a slow client, but not for one that reads nothing.
        """
        super().pause_writing()
        self._start_stall_timer(self.transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        """Cancel the timer of `pause_writing`: the client has caught up."""
        super().resume_writing()
        self._cancel_stall_timer()

    def has_answered_early(self, answer: object) -> bool:
        """Return whether `answer` has carried a whole response to a request whose body is still arriving."""
        return self.cycle.transport is answer and self.cycle.response_complete and self.cycle.more_body

    def end(self) -> None:
        """Close the connection after its last response, once the request has fully arrived.

        Closing earlier would show a client that is still sending a connection reset instead of the response.
        """
        self._closes_when_complete = True
        if self._is_complete:
            self.transport.close()

    def send_400_response(self, msg: str) -> None:
        """Send a 400, or, if an earlier request is still unanswered, close after its response instead."""
        if self._is_answer_owed():
            self._end_after_answers()
        elif self._is_answered_early():
            self.transport.close()  # a second answer to this request would be taken for that to the next
        else:
            super().send_400_response(msg)

    def handle_websocket_upgrade(self) -> None:
        """Hand the connection to daphne, unless an earlier request's response would end up among the frames."""
        if self._is_answer_owed():
            self._end_after_answers()
        else:
            super().handle_websocket_upgrade()

    def _parse(self, data: bytes) -> None:
        try:
            self.parser.feed_data(data)
        except HttpParserError:
            self.send_400_response("Invalid HTTP request received.")
        except HttpParserUpgrade as upgrade:
            if not self._offers_another_protocol():
                self.handle_websocket_upgrade()
            elif self.parser.get_method() == b"CONNECT":
                self.send_400_response("CONNECT is not supported: this server is not a proxy.")
            else:
                self._parse_without_offer(data[upgrade.args[0] :])

    def _offers_another_protocol(self) -> bool:
        return self.parser.should_upgrade() and not self._should_upgrade()

    def _parse_without_offer(self, rest: bytes) -> None:
        """Parse the request again without its `Upgrade` header, ignoring the offer (RFC 9110, 7.8).

        The parser ends an upgrade request after its headers. Its body would be lost, or be parsed as a
        smuggled request that no proxy has seen.
        """
        method, version = self.parser.get_method(), self.parser.get_http_version().encode()
        fields = b"".join(b"%b: %b\r\n" % field for field in self.headers if field[0] != b"upgrade")
        self.parser = HttpRequestParser(self)  # the old one ignores data after `Connection: close`
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn does
        self._parse(b"%b %b HTTP/%b\r\n%b\r\n%b" % (method, self.url, version, fields, rest))

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        self._running = cycle
        super()._start_asgi_task(cycle, app)

    def _is_answer_owed(self) -> bool:
        if self.cycle is None or self.cycle.response_complete:
            return False
        is_earlier = self._is_complete or not self._has_head or self.parser.should_upgrade()
        return is_earlier or bool(self.pipeline) or self.cycle.response_started

    def _is_answered_early(self) -> bool:
        is_current = self.cycle is not None and self.cycle.scope is self.scope
        return is_current and self.cycle.response_complete and not self._is_complete

    def _end_after_answers(self) -> None:
        if self.cycle.response_started:  # the response may be endless
            self.transport.close()
        self.cycle.keep_alive = False
        self.flow.pause_reading()

    def _count_head(self, more: int) -> None:
        self._head_bytes += more
        if self._head_bytes > HEAD_BYTES_MAX:
            raise ValueError("the head of the request is too large")  # the parser turns this into a 400

    def _close_in(self, seconds: float) -> None:
        self._deadline = self.loop.call_later(seconds, self.transport.close)

    def _start_stall_timer(self, unread_bytes: int) -> None:
        def check_progress() -> None:
            left_bytes = self.transport.get_write_buffer_size()
            if left_bytes < unread_bytes:
                self._start_stall_timer(left_bytes)
            else:
                self.transport.abort()  # close() would also wait for the client to read

        self._stall_timer = self.loop.call_later(UNREAD_TIMEOUT_S, check_progress)

    def _cancel_stall_timer(self) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None

    def _cancel_deadline(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


class _ResponseTransport:
    """The transport that uvicorn writes one response to.

    It holds back the headers and sends them with the body if that follows in the same loop iteration, so the
    client gets one packet and wakes once.
    """

    def __init__(self, protocol: Http) -> None:
        self._transport, self._loop = protocol.transport, protocol.loop
        self._protocol = weakref.ref(protocol)  # a reference cycle would outlive the connection
        # None: hold back the next write. Empty: write through.
        self._head: bytes | None = b"" if protocol.scope["method"] == "HEAD" else None
        self.is_closing = protocol.transport.is_closing

    def write(self, data: bytes) -> None:
        if self._head is None:
            self._head = data
            self._loop.call_soon(self._send_head)
        else:
            data, self._head = self._head + data, b""
            self._transport.write(data)

    def close(self) -> None:
        self._send_head()
        protocol = self._protocol()
        if protocol is not None and protocol.has_answered_early(self):
            protocol.end()
        else:
            self._transport.close()

    def _send_head(self) -> None:
        if self._head and not self.is_closing():
            self.write(b"")


@implementer(ITransport)
class SocketTransport(asyncio.Protocol):
    """An adapter for one WebSocket connection: a protocol to asyncio, and a transport to Twisted."""

    def __init__(self, factory: server.WebSocketFactory) -> None:
        self._factory = factory
        self._transport: asyncio.Transport
        self._protocol: Any = None
        self._is_lost = False
        self._unsent = bytearray()
        self.has_room = asyncio.Event()
        self.has_room.set()

    # Called by asyncio

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Take over the connection from the HTTP protocol."""
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Feed daphne's protocol, creating it on the first call, which carries the upgrade request."""
        if self._protocol is None:
            self._protocol = self._factory.buildProtocol(self.getPeer())
            target = data.split(b" ", 2)[1]
            self._protocol._raw_query_string = target.partition(b"?")[2]  # noqa: SLF001  as daphne's HTTP does
            self._protocol.makeConnection(self)
        self._protocol.dataReceived(data)

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell daphne's protocol how the connection ended."""
        self._is_lost = True
        self.has_room.set()
        if self._protocol is not None:
            self._protocol.connectionLost(
                Failure(ConnectionDone() if exc is None else ConnectionLost(str(exc)))
            )

    def pause_writing(self) -> None:
        """Apply backpressure. Reading pauses too, so a client that never reads fails a ping and is dropped."""
        self.has_room.clear()
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        """Lift the backpressure: the client has caught up."""
        self.has_room.set()
        self._transport.resume_reading()

    # Called by Twisted

    def write(self, data: bytes) -> None:
        """Buffer `data` until the end of this loop iteration, since a system call costs more than a frame."""
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._send)
        self._unsent += data
        if len(self._unsent) >= UNSENT_BYTES_MAX:
            self._send()

    def _send(self) -> None:
        data, self._unsent = self._unsent, bytearray()
        if not self._is_lost and not self._transport.is_closing():
            self._transport.write(data)

    def writeSequence(self, data: list[bytes]) -> None:  # noqa: N802  Twisted's name
        """Write all the pieces."""
        self.write(b"".join(data))

    def loseConnection(self) -> None:  # noqa: N802
        """Flush, then close."""
        self._send()
        self._transport.close()

    def abortConnection(self) -> None:  # noqa: N802
        """Close without waiting for the client."""
        self._send()
        self._transport.abort()

    def getPeer(self) -> IPv4Address | IPv6Address | UNIXAddress:  # noqa: N802
        """Return the client's address."""
        return _address(self._transport.get_extra_info("peername"))

    def getHost(self) -> IPv4Address | IPv6Address | UNIXAddress:  # noqa: N802
        """Return the server's address."""
        return _address(self._transport.get_extra_info("sockname"))

    def unregisterProducer(self) -> None:  # noqa: N802
        """Do nothing. This is always called before closing, but no producer is ever registered."""

    def setTcpNoDelay(self, enabled: bool) -> None:  # noqa: N802, FBT001
        """Do nothing. Both asyncio and uvloop already set TCP_NODELAY."""


def _address(name: Any) -> IPv4Address | IPv6Address | UNIXAddress:
    if not isinstance(name, tuple):
        return UNIXAddress(name or None)
    return (IPv6Address if len(name) == 4 else IPv4Address)("TCP", name[0], name[1])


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
    """A request under plain daphne that leaves form parsing to Django."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs, parsePOSTFormSubmission=False)


class _Factory(http_protocol.HTTPFactory):
    """daphne's HTTP factory with `_Request`, and without an access log, which would expose keys in `?key=`."""

    def buildProtocol(self, addr: Any) -> Any:  # noqa: N802  Twisted's name
        """Build the protocol for one connection."""
        protocol = super().buildProtocol(addr)
        protocol.requestFactory = _Request
        return protocol

    def log(self, request: Any) -> None:
        """Do nothing. Our own log records failures, and metrics count responses."""


class _Socket(ws_protocol.WebSocketProtocol):
    """daphne's WebSocket protocol, with flood protection and support for the close code 1013.

    autobahn's `sendClose` raises for 1013, which would leave the socket open but unresponsive.
    """

    _frames = 0
    _counted_until_s = 0.0

    def onConnect(self, request: Any) -> Any:  # noqa: N802  autobahn's name
        """Drop headers that would cause a 500 in the handshake: non-ASCII subprotocols and a client's root path."""
        if not request.headers.get("sec-websocket-protocol", "").isascii():
            del request.headers["sec-websocket-protocol"]
        request.headers.pop("daphne-root-path", None)
        return super().onConnect(request)

    def onClose(self, *how: Any) -> None:  # noqa: N802
        """Notify daphne only of sockets that it tracks.

        It never sees a handshake that autobahn rejects, and soon forgets one that it rejected itself.
        """
        if hasattr(self, "server") and self in self.server.connections:
            super().onClose(*how)

    def onFrameBegin(self) -> None:  # noqa: N802
        """Count a frame of any kind. Abort on a flood, since a closing handshake would keep reading it."""
        if (now_s := time.monotonic()) >= self._counted_until_s:
            self._frames, self._counted_until_s = 0, now_s + 1
        self._frames += 1
        super().onFrameBegin()
        if self._frames > FRAMES_MAX:
            self.dropConnection(abort=True)

    def send_texts(self, texts: tuple[bytes, ...]) -> None:
        """Send `texts` as messages in one write if the socket is open. Sending each through Channels costs far more."""
        if texts and self.state == self.STATE_OPEN:
            self.sendData(_text_frames(texts))

    def handle_reply(self, message: dict[str, Any]) -> None:
        """Ignore the application's messages once closing has begun, which it only learns when closing is complete.

        autobahn would raise on a send, and an accept would reopen the socket.
        """
        if self.state in (self.STATE_CONNECTING, self.STATE_OPEN):
            super().handle_reply(message)

    def serverClose(self, code: int | None = None) -> None:  # noqa: N802  daphne's name
        """Begin the closing handshake."""
        self.sendCloseFrame(code=code or self.CLOSE_STATUS_CODE_NORMAL)


@lru_cache(FRAMED_REMEMBERED)
def _text_frames(texts: tuple[bytes, ...]) -> bytes:
    return b"".join(map(_text_frame, texts))


def _text_frame(text: bytes) -> bytes:
    """Build an unfragmented server text frame, with the shortest length encoding (RFC 6455, 5.2)."""
    if len(text) < 126:
        return struct.pack("!BB", 0x81, len(text)) + text
    if len(text) < 2**16:
        return struct.pack("!BBH", 0x81, 126, len(text)) + text
    return struct.pack("!BBQ", 0x81, 127, len(text)) + text


def patch_daphne() -> None:
    """Patch daphne to use our HTTP factory and WebSocket protocol, even when it is run on its own."""
    server.HTTPFactory = _Factory
    ws_protocol.WebSocketFactory.protocol = _Socket
