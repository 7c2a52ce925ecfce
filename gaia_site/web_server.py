"""What speaks to clients: uvicorn's HTTP and daphne's WebSockets at one address, in one event loop.

Twisted's HTTP costs three times what a hot call costs; uvicorn's parser is in C. WebSockets stay daphne's, behind
a transport that Twisted's protocols accept. Both call the same ASGI application, which
`daphne gaia_site.asgi:application` serves as well.
"""

from __future__ import annotations

import asyncio
import struct
import time
from email.utils import formatdate
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from daphne import http_protocol, server, ws_protocol
from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser
from twisted.internet import reactor
from twisted.internet.address import IPv4Address, IPv6Address, UNIXAddress
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import IAddress, ITransport
from twisted.python.failure import Failure
from uvicorn import Config
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle
from uvicorn.server import ServerState
from zope.interface import implementer

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

HEAD_BYTES_MAX = 32 * 1024
"""Request line and headers; a header counts for its name, its value and 32 bytes of keeping it (RFC 9113, 6.5.2)."""

CHUNKS_MOST = 20_000
"""Of one body, the empty last one included: four for each line of a full batch of metrics. One of a single byte keeps the
event loop as long as one of a thousand."""

REQUEST_TIMEOUT_S = 60.0
"""For a whole request to arrive, and for the first one of a connection to begin."""

KEEP_ALIVE_S = 130
"""How long a connection is kept between two requests. A request that meets its end is lost, so a proxy shall end it first:
unless told otherwise nginx does after 60 s, Traefik after 90, Caddy after 120."""

LAST_LOOK_S = 0.05

SPARE_FOR_S = 3.0
SPARE_KEPT = 16
"""A proxy that keeps hundreds of connections would go on asking a process that ends, until that cuts somebody off. It takes the
latest first: so long after the signal all idle ones but so many are closed, which a request seldom meets."""

UNREAD_TIMEOUT_S = 60.0
"""How long a connection is kept while nothing of an answer is read."""

LINGER_S = 5.0
"""How long the rest of a body nobody wants is read, so that the client reads the refusal before the end."""

QUEUED_MOST = 100
"""Requests of one connection that wait behind the one being answered; it ends with the answer to the last of these.
uvicorn reads on after each answer, and keeps a hundred times the bytes of a short request."""

FRAMES_MOST = 500
"""That a socket's client may send in a second; ours only answer pings. Six bytes of one keep the event loop for 40 µs."""

UNSENT_BYTES_MOST = 32 * 1024
"""Of frames that are gathered: only what the transport has been given tells it that a client reads too slowly."""

FRAMED_REMEMBERED = 16
"""Runs of messages whose frames are kept: many sockets are sent the same, one after the other."""

BACKLOG = 1024

ACCEPTS_A_TURN = 16
"""libuv accepts one connection of a listener in a turn of the event loop (since 1.45), and a busy loop has fewer turns
than pupils come when a lesson begins. So it is given the listener so many times."""


class Http(HttpToolsProtocol):
    """uvicorn's protocol with a bound on the size of a head, on the time a request takes to arrive, and on how long an
    answer waits to be read.
    """

    _head_bytes = 0
    _unparsed_bytes = 0
    _chunks = 0
    _has_head = False
    _is_whole = False
    _ends_when_whole = False
    _is_kept_when_whole = False
    _deadline: asyncio.TimerHandle | None = None
    _reading: asyncio.TimerHandle | None = None
    _running: RequestResponseCycle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """The first request has to come."""
        super().connection_made(transport)
        self._end_in(REQUEST_TIMEOUT_S)

    def connection_lost(self, exc: Exception | None) -> None:
        """No deadline outlives its connection. uvicorn tells the newest request, which may wait behind the one that runs."""
        self._no_end()
        self._expect_nothing()
        self._unset_keepalive_if_required()  # after a reset uvicorn does not, and the timer keeps the last request
        if self._running is not None and not self._running.response_complete:
            self._running.disconnected = True
            self._running.message_event.set()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Parse; what has begun by then has to be whole in time."""
        self._unset_keepalive_if_required()
        self._unparsed_bytes += len(data)
        self._parse(data)
        # The parser keeps a field until its end comes, also one behind a body, and passes over empty lines for ever.
        if self._unparsed_bytes > 2 * HEAD_BYTES_MAX and not self.transport.is_closing():
            self.send_400_response("The head of the request is too large.")
        elif self._is_whole:
            self._no_end()
            # What came after its answer has stopped uvicorn's timer. A WebSocket has left `connections`.
            if self in self.connections and self.cycle is not None and self.cycle.response_complete:
                self.timeout_keep_alive_task = self.loop.call_later(
                    self.timeout_keep_alive, self.timeout_keep_alive_handler
                )
        elif self._deadline is None:
            self._end_in(REQUEST_TIMEOUT_S)

    def on_message_begin(self) -> None:
        """A new request."""
        if len(self.pipeline) >= QUEUED_MOST:
            raise ValueError("too many requests wait")  # to the parser it is a bad one
        super().on_message_begin()
        self._head_bytes = self._unparsed_bytes = self._chunks = 0
        self._has_head = self._is_whole = False

    def on_url(self, url: bytes) -> None:
        """A part of the address."""
        self._count_head(len(url))
        super().on_url(url)

    def on_header(self, name: bytes, value: bytes) -> None:
        """One header; what follows a body is none (RFC 9110, 6.5.1), or it would pass what a proxy takes out."""
        self._count_head(len(name) + len(value) + 32)
        if not self._has_head:
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        """The application begins."""
        if self._offers_another_protocol():
            return
        self._has_head = True
        earlier = self.cycle
        super().on_headers_complete()
        if self.cycle is not earlier:
            if self.expect_100_continue:
                # Who is answered before its body may send that or its next request: nobody can tell which (RFC 9110, 10.1.1).
                self._is_kept_when_whole, self.cycle.keep_alive = self.cycle.keep_alive, False
            self.cycle.transport = _Answer(self)  # type: ignore[assignment]

    def on_chunk_header(self) -> None:
        """A chunk begins."""
        self._chunks += 1
        if self._chunks > CHUNKS_MOST:
            raise ValueError("the body has too many chunks")  # the parser makes a 400 of it

    def on_body(self, body: bytes) -> None:
        """A part of the body, whose size the application bounds."""
        self._unparsed_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Nothing is missing any more."""
        if self._offers_another_protocol():
            return
        self._is_whole = self.scope["has_arrived"] = True  # type: ignore[typeddict-unknown-key]
        if self._is_kept_when_whole:
            self._is_kept_when_whole, self.cycle.keep_alive = False, not self.cycle.response_started
        super().on_message_complete()
        if self._ends_when_whole:
            self.transport.close()

    def on_response_complete(self) -> None:
        """Answered; where the body still comes, it is not read for ever."""
        if not self._is_whole:
            self._no_end()
            self._end_in(LINGER_S)
        super().on_response_complete()

    def timeout_keep_alive_handler(self) -> None:
        """No request was seen in time. One may have come while the process stood still: the sockets are read once more."""
        self.timeout_keep_alive_task = self.loop.call_later(LAST_LOOK_S, super().timeout_keep_alive_handler)

    def pause_writing(self) -> None:
        """More of an answer waits than the client reads at once. Whoever makes it waits too, with a thread and a
        connection of the database perhaps: for one that reads slowly, but not for one that reads nothing.
        """
        super().pause_writing()
        self._expect_reading(self.transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        """Most of it was read."""
        super().resume_writing()
        self._expect_nothing()

    def end(self) -> None:
        """The last answer is given. What still comes of the request is read first: else the client, which is still
        sending, sees a broken connection and no answer.
        """
        self._ends_when_whole = True
        if self._is_whole:
            self.transport.close()

    def send_400_response(self, msg: str) -> None:
        """Refuse what came; where an earlier request is not answered yet, give that answer and end instead."""
        if self._is_answer_owed():
            self._end_after_answers()
        else:
            super().send_400_response(msg)

    def handle_websocket_upgrade(self) -> None:
        """Hand the connection over, unless the answer to an earlier request would come among the frames."""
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
                self.send_400_response("This is no proxy.")
            else:
                self._parse_without_offer(data[upgrade.args[0] :])

    def _offers_another_protocol(self) -> bool:
        return self.parser.should_upgrade() and not self._should_upgrade()

    def _parse_without_offer(self, rest: bytes) -> None:
        """The request once more, as if it had no `Upgrade` (RFC 9110, 7.8). The parser ends one that has with its head:
        the body would be lost, or be taken for a request that no proxy has seen.
        """
        method, version = self.parser.get_method(), self.parser.get_http_version().encode()
        fields = b"".join(b"%b: %b\r\n" % field for field in self.headers if field[0] != b"upgrade")
        self.parser = HttpRequestParser(self)  # after `Connection: close` the old one hears nothing
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn's own
        self._parse(b"%b %b HTTP/%b\r\n%b\r\n%b" % (method, self.url, version, fields, rest))

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        self._running = cycle
        super()._start_asgi_task(cycle, app)

    def _is_answer_owed(self) -> bool:
        if self.cycle is None or self.cycle.response_complete:
            return False
        is_earlier = self._is_whole or not self._has_head or self.parser.should_upgrade()
        return is_earlier or bool(self.pipeline) or self.cycle.response_started

    def _end_after_answers(self) -> None:
        if self.cycle.response_started:  # it may be an endless one
            self.transport.close()
        self.cycle.keep_alive = False
        self.flow.pause_reading()

    def _count_head(self, more: int) -> None:
        self._head_bytes += more
        if self._head_bytes > HEAD_BYTES_MAX:
            raise ValueError("the head of the request is too large")  # the parser makes a 400 of it

    def _end_in(self, seconds: float) -> None:
        self._deadline = self.loop.call_later(seconds, self.transport.close)

    def _expect_reading(self, unread_bytes: int) -> None:
        def look() -> None:
            left_bytes = self.transport.get_write_buffer_size()
            if left_bytes < unread_bytes:
                self._expect_reading(left_bytes)
            else:
                self.transport.abort()  # to close it would wait for the client as well

        self._reading = self.loop.call_later(UNREAD_TIMEOUT_S, look)

    def _expect_nothing(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            self._reading = None

    def _no_end(self) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


class _Answer:
    """The transport as uvicorn sees it during one answer.

    The head leaves with the body, where that follows in the same turn of the loop: one packet, and the client wakes once.
    """

    def __init__(self, protocol: Http) -> None:
        self._transport, self._loop = protocol.transport, protocol.loop
        self._end = protocol.transport.close if protocol.cycle.keep_alive else protocol.end
        self._head: bytes | None = b"" if protocol.scope["method"] == "HEAD" else None  # empty: hold nothing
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
        self._end()

    def _send_head(self) -> None:
        if self._head and not self.is_closing():
            self.write(b"")


@implementer(ITransport)
class SocketTransport(asyncio.Protocol):
    """One connection that became a WebSocket: asyncio's protocol on one side, Twisted's transport on the other."""

    def __init__(self, factory: server.WebSocketFactory) -> None:
        self._factory = factory
        self._transport: asyncio.Transport
        self._protocol: Any = None
        self._is_lost = False
        self._unsent = bytearray()
        self.has_room = asyncio.Event()
        self.has_room.set()

    # what asyncio calls

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Take the connection over from HTTP."""
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """The head of the request first, then frames."""
        if self._protocol is None:
            self._protocol = self._factory.buildProtocol(self.getPeer())
            target = data.split(b" ", 2)[1]
            self._protocol._raw_query_string = target.partition(b"?")[2]  # noqa: SLF001  as daphne's HTTP does
            self._protocol.makeConnection(self)
        self._protocol.dataReceived(data)

    def connection_lost(self, exc: Exception | None) -> None:
        """Tell the protocol how it ended."""
        self._is_lost = True
        self.has_room.set()
        if self._protocol is not None:
            self._protocol.connectionLost(
                Failure(ConnectionDone() if exc is None else ConnectionLost(str(exc)))
            )

    def pause_writing(self) -> None:
        """More waits than the client reads at once. It is not heard meanwhile: who reads nothing misses a ping, and ends."""
        self.has_room.clear()
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        """Most of it was read."""
        self.has_room.set()
        self._transport.resume_reading()

    # what Twisted calls

    def write(self, data: bytes) -> None:
        """Send at the end of this turn of the loop, with the frames that follow: a system call costs more than a frame."""
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._send)
        self._unsent += data
        if len(self._unsent) >= UNSENT_BYTES_MOST:
            self._send()

    def _send(self) -> None:
        data, self._unsent = self._unsent, bytearray()
        if not self._is_lost and not self._transport.is_closing():
            self._transport.write(data)

    def writeSequence(self, data: list[bytes]) -> None:  # noqa: N802  Twisted's name
        """Send all of it."""
        self.write(b"".join(data))

    def loseConnection(self) -> None:  # noqa: N802
        """End when all is sent."""
        self._send()
        self._transport.close()

    def abortConnection(self) -> None:  # noqa: N802
        """End now."""
        self._send()
        self._transport.abort()

    def getPeer(self) -> IAddress:  # noqa: N802
        """The client's address."""
        return _address(self._transport.get_extra_info("peername"))

    def getHost(self) -> IAddress:  # noqa: N802
        """Our address."""
        return _address(self._transport.get_extra_info("sockname"))

    def unregisterProducer(self) -> None:  # noqa: N802
        """Called before an end in any case; nothing here registers one."""

    def setTcpNoDelay(self, enabled: bool) -> None:  # noqa: N802, FBT001
        """Both event loops send at once as it is."""


def _address(name: Any) -> IAddress:
    if not isinstance(name, tuple):
        return UNIXAddress(name or None)
    return (IPv6Address if len(name) == 4 else IPv4Address)("TCP", name[0], name[1])


class WebServer(server.Server):  # type: ignore[misc]  daphne is untyped
    """daphne without its own HTTP: `listener` is served by `Http`, and by daphne from an upgrade on.

    Once `ending` is set nobody new is let in, and each connection ends with its next answer.
    """

    def __init__(
        self, application: Callable[..., Any], listener: socket.socket, ending: asyncio.Event
    ) -> None:
        super().__init__(
            application, endpoints=["none"], signal_handlers=False, ready_callable=self._arrange, verbosity=0
        )
        self.endpoints = []  # it refuses to be made without one
        self._listener = listener
        self._ending = ending
        self._state = ServerState()

    def create_application(self, protocol: Any, scope: dict[str, Any]) -> Any:
        """That of a socket. daphne's `send` never waits, so who has much to send is told when to, and how."""
        ours = {"has_room": protocol.transport.has_room, "send_texts": protocol.send_texts}
        return super().create_application(protocol, scope | ours)

    def _arrange(self) -> None:
        # A client that breaks the protocol is told by a close code (RFC 6455, 7.1.7) before its connection ends.
        self.ws_factory.setProtocolOptions(failByDrop=False)
        reactor.callWhenRunning(lambda: asyncio.ensure_future(self._listen()))
        reactor.addSystemEventTrigger("before", "shutdown", self._close)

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
        self._tell_date()
        loop = asyncio.get_running_loop()
        with self._listener:
            accepting = [
                await loop.create_server(
                    lambda: Http(config, self._state, {}, loop), sock=self._listener.dup(), backlog=BACKLOG
                )
                for _ in range(ACCEPTS_A_TURN)
            ]
        await self._ending.wait()
        # A proxy takes a request elsewhere whose connection is refused, but no write whose connection breaks.
        for one in accepting:
            one.close()
        self._state.default_headers.append((b"connection", b"close"))
        loop.call_later(SPARE_FOR_S, self._close_spare)

    def _close_spare(self) -> None:
        timers = {one: getattr(one, "timeout_keep_alive_task", None) for one in self._state.connections}
        idle_until = {one: timer.when() for one, timer in timers.items() if timer is not None}
        for connection in sorted(idle_until, key=idle_until.__getitem__)[:-SPARE_KEPT]:
            connection.transport.close()

    def _tell_date(self) -> None:
        """Each answer says the time (RFC 9110, 6.6.1); it is written down once a second."""
        self._state.default_headers[:1] = [(b"date", formatdate(time.time(), usegmt=True).encode())]
        reactor.callLater(1, self._tell_date)

    def _close(self) -> None:
        for connection in tuple(self._state.connections):
            connection.transport.close()


class _Request(http_protocol.WebRequest):  # type: ignore[misc]
    """A request of daphne's own HTTP whose body is left alone: Django parses forms where one is wanted."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs, parsePOSTFormSubmission=False)


class _Factory(http_protocol.HTTPFactory):  # type: ignore[misc]
    """Connections whose requests are such, without an access log, which would show keys in `?key=`."""

    def buildProtocol(self, addr: Any) -> Any:  # noqa: N802  Twisted's name
        """One connection."""
        protocol = super().buildProtocol(addr)
        protocol.requestFactory = _Request
        return protocol

    def log(self, request: Any) -> None:
        """Nothing: our own log says what failed, and metrics what was answered."""


class _Socket(ws_protocol.WebSocketProtocol):  # type: ignore[misc]
    """A socket that bears no flood, and can close with 1013. autobahn's `sendClose` raises for it, and the socket stays
    open and deaf.
    """

    _frames = 0
    _counted_until_s = 0.0

    def onConnect(self, request: Any) -> Any:  # noqa: N802  autobahn's name
        """The handshake, without what would be answered with 500: subprotocols beyond ASCII, a root of the client's."""
        if not request.headers.get("sec-websocket-protocol", "").isascii():
            del request.headers["sec-websocket-protocol"]
        request.headers.pop("daphne-root-path", None)
        return super().onConnect(request)

    def onClose(self, *how: Any) -> None:  # noqa: N802
        """Of a handshake that autobahn has refused daphne knows nothing, and one that it has refused it soon forgets."""
        if hasattr(self, "server") and self in self.server.connections:
            super().onClose(*how)

    def onFrameBegin(self) -> None:  # noqa: N802
        """A frame of any kind. A flood is cut off: during a closing handshake it would still be read."""
        if (now_s := time.monotonic()) >= self._counted_until_s:
            self._frames, self._counted_until_s = 0, now_s + 1
        self._frames += 1
        super().onFrameBegin()
        if self._frames > FRAMES_MOST:
            self.dropConnection(abort=True)

    def send_texts(self, texts: tuple[bytes, ...]) -> None:
        """A message for each, while the socket is open. One by one, through channels, daphne and autobahn, they cost far more."""
        if texts and self.state == self.STATE_OPEN:
            self.sendData(_text_frames(texts))

    def handle_reply(self, message: dict[str, Any]) -> None:
        """Nothing once the closing has begun, of which the application hears only when it is over. autobahn would raise
        for a message, and an acceptance would open the socket again.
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
    """A whole message of UTF-8 from a server, its length in the shortest of three forms (RFC 6455, 5.2)."""
    if len(text) < 126:
        return struct.pack("!BB", 0x81, len(text)) + text
    if len(text) < 2**16:
        return struct.pack("!BBH", 0x81, 126, len(text)) + text
    return struct.pack("!BBQ", 0x81, 127, len(text)) + text


def arrange() -> None:
    """Let daphne use these, also one that is started by itself."""
    server.HTTPFactory = _Factory
    ws_protocol.WebSocketFactory.protocol = _Socket
