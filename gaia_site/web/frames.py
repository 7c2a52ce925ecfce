"""The WebSocket side of the web server: daphne's protocol, and the adapter that runs it on an asyncio connection."""

import asyncio
import struct
import time
from functools import lru_cache
from typing import Any

from daphne import server, ws_protocol
from twisted.internet.address import IPv4Address, IPv6Address, UNIXAddress
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import ITransport
from twisted.python.failure import Failure
from zope.interface import implementer

FRAMES_MAX = 500
"""Maximum frames per second from a WebSocket client. Our clients only answer pings.

Even a six-byte frame costs the event loop 40 µs.
"""
MESSAGE_BYTES_MAX = 4096
"""The largest message from a client. Ours send none, but a library may send its own pings as text."""
UNREAD_MAX = 16
"""Maximum messages from a client that wait for the application. Further ones are dropped: no consumer reads any."""
UNSENT_BYTES_MAX = 32 * 1024
"""Flush threshold for buffered frames. The transport can only apply backpressure to data that it was given."""
FRAMED_REMEMBERED = 16
"""How many message batches have their frames cached. The same batch is sent to many sockets in a row."""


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


class SocketProtocol(ws_protocol.WebSocketProtocol):
    """daphne's WebSocket protocol, with flood protection and support for the close code 1013.

    autobahn's `sendClose` raises for 1013, which would leave the socket open but unresponsive.
    """

    # autobahn would apply daphne's limit to our messages too. Without it, compression must stay off.
    maxMessagePayloadSize = 0  # noqa: N815  autobahn's name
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

    def onMessageFrameBegin(self, length: int) -> None:  # noqa: N802
        """Close with 1009 on a message that is too large."""
        super().onMessageFrameBegin(length)
        if self.message_data_total_length > MESSAGE_BYTES_MAX and not self.failedByMe:
            self._fail_connection(self.CLOSE_STATUS_CODE_MESSAGE_TOO_BIG, "message too large")

    def onMessage(self, payload: bytes, isBinary: bool) -> None:  # noqa: N802, N803, FBT001
        """Bound daphne's queue, which nobody empties while a consumer is still checking the client's credentials."""
        if self.application_queue.qsize() < UNREAD_MAX:
            super().onMessage(payload, isBinary)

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

    def serverClose(self, code: int | None = None, reason: str | None = None) -> None:  # noqa: N802  daphne's name
        """Begin the closing handshake. No reason is sent: GAIA's close codes say why."""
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
