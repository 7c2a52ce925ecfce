"""The HTTP side of the web server: uvicorn's protocol, with limits on what a client may send or leave unread."""

import asyncio
import weakref
from typing import Any

from httptools import HttpParserError, HttpParserUpgrade, HttpRequestParser
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

HEAD_BYTES_MAX = 32 * 1024
"""Limit for the request line and headers. A header counts as name + value + 32 bytes (RFC 9113, 6.5.2)."""
CHUNKS_MAX = 20_000
"""Maximum chunks per body, including the empty last one: four for each line of a full metrics batch.

A one-byte chunk costs the event loop as much time as a thousand-byte chunk.
"""
REQUEST_TIMEOUT_S = 60.0
"""Time allowed for a request to arrive completely, and for a new connection to start its first request."""
FINAL_POLL_S = 0.05
UNREAD_TIMEOUT_S = 60.0
"""How long a connection stays open while the client reads none of a pending response."""
LINGER_S = 5.0
"""How long the rest of an unwanted body is read, so that the client sees the rejection before the close."""
QUEUED_MAX = 100
"""Maximum pipelined requests queued on a connection. Beyond it, the connection closes once they are answered.

uvicorn resumes reading after each response, and a queued short request takes a hundred times its size in
memory.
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
        """Count a header or trailer field against the limit."""
        self._count_head(len(name) + len(value) + 32)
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
