"""A minimal HTTP/1.1 server for the node's private interface: keep-alive, one request at a time per connection.

A general-purpose server spent more time on a command than the state machine does.
"""

import asyncio
import logging
import resource
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from http import HTTPStatus

import httptools
import msgspec

from coordination.node import meters

log = logging.getLogger("gaia.node")

HEAD_BYTES_MAX = 16 * 1024
"""The most bytes buffered for an incomplete request line and headers."""
ARRIVING_BYTES_MAX = 256 * 1024 * 1024
"""The most bytes buffered for incomplete bodies, across all connections.

A request can be authenticated only once its body is complete. Legitimate bodies arrive almost at once.
"""
STRANGERS_MAX = 20_000
"""The most connections that have not sent an authenticated request yet.

It allows one for each session, because the long polls of a failed node all connect to the next before any sends.
"""
STRANGERS_SHARE = 0.5
"""Their largest share of what the authenticated connections leave of the process's open-file limit."""
IDLE_S = 75.0
"""How long a connection may be idle between requests, and how long a request may take to arrive."""
SWEEP_S = 5.0
BACKLOG = 1024


class Request(msgspec.Struct, gc=False):
    """A complete request. `target` is the path and query string, exactly as sent."""

    method: str
    target: str
    authorization: str
    body: bytes


class Response(msgspec.Struct, gc=False):
    """A response to send."""

    body: bytes
    status: int = 200
    content_type: str = "text/plain; charset=utf-8"
    headers: dict[str, str] = {}


type Handler = Callable[[Request], Awaitable[Response]]


class Server:
    """A server that passes each request to `handler`, and responds with 500 if the handler raises.

    A connection is a stranger until one of its requests passes `is_authenticated`. Only strangers are limited
    in number. Refusing their requests is left to the handler.
    """

    def __init__(
        self, handler: Handler, body_bytes_max: int, is_authenticated: Callable[[Request], bool]
    ) -> None:
        self.handler = handler
        self.body_bytes_max = body_bytes_max
        self.is_authenticated = is_authenticated
        self.connections: set[_Connection] = set()
        self.strangers: OrderedDict[_Connection, None] = OrderedDict()  # oldest first
        self._files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self.arriving_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._listening: asyncio.Server | None = None
        self._sweep: asyncio.TimerHandle | None = None

    async def listen(self, host: str, port: int) -> None:
        """Start accepting connections."""
        self._listening = await self._loop.create_server(
            lambda: _Connection(self, self._loop), host, port, backlog=BACKLOG, reuse_address=True
        )
        self._end_idle()

    async def close(self, patience_s: float) -> None:
        """Stop accepting connections, and give the requests in progress `patience_s` to finish."""
        if self._listening is not None:
            self._listening.close()
        if self._sweep is not None:
            self._sweep.cancel()
        answering = [connection.close_when_answered() for connection in tuple(self.connections)]
        tasks = [task for task in answering if task is not None]
        if tasks:
            _, late = await asyncio.wait(tasks, timeout=patience_s)
            for task in late:
                task.cancel()
        for connection in tuple(self.connections):
            connection.end()

    def admit(self, connection: _Connection) -> None:
        """Register a new connection as a stranger, and drop the oldest stranger if there are too many.

        If the newest were refused instead, a client that held every slot could lock the web processes out.
        """
        self.connections.add(connection)
        self.strangers[connection] = None
        files_left = self._files_max - (len(self.connections) - len(self.strangers))
        if len(self.strangers) > min(STRANGERS_MAX, files_left * STRANGERS_SHARE):
            oldest, _ = self.strangers.popitem(last=False)
            oldest.drop()
            meters.REQUESTS_REFUSED.labels("too_many_strangers").inc()

    def make_room(self) -> None:
        """Drop connections with incomplete bodies, oldest first, until they fit in ARRIVING_BYTES_MAX."""
        arriving = sorted(
            (one for one in self.connections if one.has_part_of_body), key=lambda one: one.quiet_since_s
        )
        for connection in arriving:
            if self.arriving_bytes <= ARRIVING_BYTES_MAX:
                break
            connection.drop()

    def _end_idle(self) -> None:
        """Close idle connections. One periodic sweep is cheaper than a timer for each request."""
        before_s = self._loop.time() - IDLE_S
        for connection in tuple(self.connections):
            connection.end_if_quiet_since(before_s)
        self._sweep = self._loop.call_later(SWEEP_S, self._end_idle)


class _Connection(asyncio.Protocol):
    """One client connection. If the client disconnects, its request is cancelled."""

    def __init__(self, server: Server, loop: asyncio.AbstractEventLoop) -> None:
        self._server, self._loop = server, loop
        self._parser = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport
        self._waiting: deque[tuple[Request, bool]] = deque()  # (request, keep-alive)
        self._answering: asyncio.Task[None] | None = None
        self._has_room = asyncio.Event()  # cleared while the write buffer is full
        self._has_room.set()
        self._is_ending = False
        self.quiet_since_s = loop.time()
        self._body_bytes = 0
        self._begin()

    def _begin(self) -> None:
        self._target = b""
        self._authorization = ""
        self._forget_body()
        self._head_bytes = 0
        self._has_head = False

    def _forget_body(self) -> None:
        self._server.arriving_bytes -= self._body_bytes
        self._body: list[bytes] = []
        self._body_bytes = 0

    @property
    def has_part_of_body(self) -> bool:
        """Whether a request body is partly received."""
        return self._body_bytes > 0

    def drop(self) -> None:
        """Abort the connection and discard the partial body."""
        self._is_ending = True
        self._forget_body()
        self._transport.abort()

    def close_when_answered(self) -> asyncio.Task[None] | None:
        """Close the connection now, or after the response in progress. Return that response's task, if any."""
        self._is_ending = True
        if self._answering is None:
            self._transport.close()
        return self._answering

    def end(self) -> None:
        """Close the connection once the write buffer is flushed."""
        self._transport.close()

    def end_if_quiet_since(self, moment_s: float) -> None:
        """Close the connection if no request has started since `moment_s` and none is in progress."""
        if self._answering is None and self.quiet_since_s < moment_s:
            self._transport.close()

    # asyncio callbacks

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Register the connection with the server."""
        self._transport = transport
        self._server.admit(self)

    def data_received(self, data: bytes) -> None:
        """Parse request data, and reject the request if it is malformed or too large."""
        if self._is_ending:
            return
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserUpgrade:
            self._refuse(HTTPStatus.BAD_REQUEST)
        except httptools.HttpParserError as error:
            cause = error.__context__
            self._refuse(cause.status if isinstance(cause, _Refused) else HTTPStatus.BAD_REQUEST)
        else:
            self._bound_head(len(data))

    def pause_writing(self) -> None:
        """Hold back further responses until the client has read the earlier ones."""
        self._has_room.clear()

    def resume_writing(self) -> None:
        """Resume sending responses."""
        self._has_room.set()

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the request in progress, and drop the queued ones."""
        self._server.connections.discard(self)
        self._server.strangers.pop(self, None)
        self._forget_body()
        self._is_ending = True
        self._waiting.clear()
        if self._answering is not None:
            self._answering.cancel()

    def _bound_head(self, more: int) -> None:
        """Enforce HEAD_BYTES_MAX. The parser would buffer an unterminated header of any length."""
        if self._has_head:
            return
        self._head_bytes += more
        if self._head_bytes > HEAD_BYTES_MAX:
            self._refuse(HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)

    # Parser callbacks

    def on_message_begin(self) -> None:
        """Start a new request."""
        self.quiet_since_s = self._loop.time()
        self._begin()

    def on_url(self, url: bytes) -> None:
        """Collect part of the request target."""
        self._target += url

    def on_header(self, name: bytes, value: bytes) -> None:
        """Keep Authorization and honour Expect. Reject chunked bodies, whose framing has no size limit."""
        if name.lower() == b"authorization":
            self._authorization = value.decode("latin-1")
        elif name.lower() == b"expect":
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        elif name.lower() == b"transfer-encoding":
            raise _Refused(HTTPStatus.LENGTH_REQUIRED)

    def on_headers_complete(self) -> None:
        """Note that the headers are complete."""
        self._has_head = True

    def on_body(self, body: bytes) -> None:
        """Collect part of the body, enforcing the per-request and server-wide limits."""
        self._body_bytes += len(body)
        self._server.arriving_bytes += len(body)
        if self._body_bytes > self._server.body_bytes_max:
            raise _Refused(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        self._body.append(body)
        if self._server.arriving_bytes > ARRIVING_BYTES_MAX:
            self._server.make_room()
            if self._is_ending:
                raise _Refused(HTTPStatus.SERVICE_UNAVAILABLE)

    def on_message_complete(self) -> None:
        """Queue the complete request for the handler."""
        body = self._body[0] if len(self._body) == 1 else b"".join(self._body)
        self._forget_body()
        method = self._parser.get_method().decode("ascii")
        request = Request(method, self._target.decode("latin-1"), self._authorization, body)
        if self in self._server.strangers and self._server.is_authenticated(request):
            del self._server.strangers[self]
        self._waiting.append((request, self._parser.should_keep_alive()))
        if self._answering is None:
            self._answering = self._loop.create_task(self._answer_waiting())
        else:
            self._transport.pause_reading()  # backpressure for a client that pipelines requests

    # Responses

    async def _answer_waiting(self) -> None:
        try:
            while self._waiting:
                request, may_follow = self._waiting.popleft()
                response = await self._response_to(request)
                self._is_ending = self._is_ending or not may_follow
                self._write(response, with_body=request.method != "HEAD")
                if self._is_ending:
                    break
                await self._has_room.wait()
        finally:
            self._answering = None
            self.quiet_since_s = self._loop.time()
        if self._is_ending:
            self._transport.close()
        else:
            self._transport.resume_reading()

    async def _response_to(self, request: Request) -> Response:
        try:
            return await self._server.handler(request)
        except Exception:
            log.exception("request_failed", extra={"method": request.method, "target": request.target})
            return Response(b"", HTTPStatus.INTERNAL_SERVER_ERROR)

    def _refuse(self, status: HTTPStatus) -> None:
        """Reject an invalid request and close the connection, since nothing after it can be parsed."""
        self._is_ending = True
        if self._answering is None:
            self._write(Response(status.phrase.encode(), status))
            self._transport.close()

    def _write(self, response: Response, *, with_body: bool = True) -> None:
        if self._transport.is_closing():  # the client disconnected just as the response became ready
            return
        more = "".join(f"{name}: {value}\r\n" for name, value in response.headers.items())
        end = "Connection: close\r\n" if self._is_ending else ""
        head = (
            f"HTTP/1.1 {response.status} {HTTPStatus(response.status).phrase}\r\n"
            f"Content-Type: {response.content_type}\r\nContent-Length: {len(response.body)}\r\n{more}{end}\r\n"
        )
        self._transport.write(head.encode("latin-1") + (response.body if with_body else b""))


class _Refused(Exception):
    """A rejection raised in a parser callback. httptools passes it on as the `__context__` of its own error."""

    def __init__(self, status: HTTPStatus) -> None:
        super().__init__(status)
        self.status = status
