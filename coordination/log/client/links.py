"""A minimal HTTP/1.1 client with keep-alive connections, for asyncio calls from a web process to the nodes.

Each connection carries one request at a time. Connections are opened on demand, and a limited number stay
open for reuse. A general-purpose client took a fifth of the time that a web process spent on commands.
"""

import asyncio
import heapq
import time
from collections import deque
from urllib.parse import urlsplit

import httptools

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.log import protocol

KEPT_MAX = 64
KEPT_S = 60.0
"""How long an idle connection may be reused. It is shorter than the node's idle timeout (75 s)."""
CONNECT_TIMEOUT_S = 1.0

SILENT_S = 0.3
"""After this long without a response, the node is probed, provided the request can be retried on another node."""
LOOK_TIMEOUT_S = 0.5
LOOK_EVERY_S = 0.5
GIVEN_UP_MAX = 256
"""The most requests that one failed probe ends.

Thousands of long polls that reconnected at once would overflow the node's backlog, and so fail the next probe too.
"""
LOOK_PATH = "/healthz"
"""The liveness probe. Only the node's event loop is involved, so silence means it is hung or unreachable."""

type Answer = tuple[int, bytes]
"""The status code and body of a response."""


class Links:
    """The connection pool of one event loop."""

    def __init__(self) -> None:
        self._idle: dict[str, deque[_Link]] = {}
        self._open: set[_Link] = set()
        self._silent: dict[str, dict[_Link, float]] = {}  # with the deadline of each request
        self._probes: dict[str, asyncio.Task[None]] = {}

    async def ask(
        self,
        url: str,
        method: str,
        path: str,
        authorization: str,
        body: bytes,
        timeout_s: float,
        *,
        may_leave: bool = False,
    ) -> Answer:
        """Send a request to the node at `url`, and return its response.

        Raises NotAvailable if the node was not reached, and OutcomeUnknown if it may have been but did not
        respond in time. Cancellation closes the connection, which the node notices. `may_leave` means that
        the request can be retried on another node, so it fails early if this node turns out to be hung.
        """
        loop = asyncio.get_running_loop()
        ends_s = loop.time() + timeout_s
        link = self._take_idle(url) or await self._connect(url, min(CONNECT_TIMEOUT_S, timeout_s))
        suspicion = loop.call_later(SILENT_S, self._suspect, url, link, ends_s) if may_leave else None
        deadline = loop.call_at(ends_s, link.give_up, TimeoutError)
        try:
            answer = await link.ask(method, path, authorization, body)
        except OSError as error:
            self._forget_idle(url)
            raise OutcomeUnknown(f"no answer ({type(error).__name__})") from error
        finally:
            deadline.cancel()
            if suspicion is not None:
                suspicion.cancel()
                self._silent.get(url, {}).pop(link, None)
            self._release(url, link)
        return answer

    def _suspect(self, url: str, link: _Link, ends_s: float) -> None:
        """Mark `link` as slow to respond, and start probing its node. All slow requests share one probe."""
        self._silent.setdefault(url, {})[link] = ends_s
        if url not in self._probes:
            self._probes[url] = asyncio.get_running_loop().create_task(self._probe(url))

    async def _probe(self, url: str) -> None:
        """Probe the node while slow requests are waiting for it. If a probe gets no response, fail those due first."""
        silent = self._silent[url]
        try:
            while silent:
                try:
                    await self.ask(url, "GET", LOOK_PATH, "", b"", LOOK_TIMEOUT_S)
                except NotAvailable, OutcomeUnknown:
                    for link in heapq.nsmallest(GIVEN_UP_MAX, silent, key=silent.__getitem__):
                        del silent[link]
                        link.give_up(ConnectionAbortedError)
                else:
                    await asyncio.sleep(LOOK_EVERY_S)
        finally:
            del self._probes[url]

    def close(self) -> None:
        """Close all connections. Requests in flight end with OutcomeUnknown."""
        for probe in tuple(self._probes.values()):
            probe.cancel()
        for link in tuple(self._open):
            link.end()
        self._open.clear()
        self._idle.clear()

    def _take_idle(self, url: str) -> _Link | None:
        idle = self._idle.get(url)
        while idle:
            link = idle.pop()  # most recently used first, so that surplus connections age out
            if link.is_usable and time.monotonic() - link.used_s < KEPT_S:
                return link
            self._forget(link)
        return None

    async def _connect(self, url: str, timeout_s: float) -> _Link:
        parts = urlsplit(url)
        is_secure = parts.scheme == "https"
        port = parts.port or (443 if is_secure else 80)
        try:
            async with asyncio.timeout(timeout_s):
                _, link = await asyncio.get_running_loop().create_connection(
                    lambda: _Link(parts.netloc),
                    parts.hostname,  # type: ignore[arg-type]  # asyncio takes None for the local host
                    port,
                    ssl=is_secure or None,
                )
        except (OSError, TimeoutError) as error:
            raise NotAvailable(f"cannot connect ({type(error).__name__})") from error
        self._open.add(link)
        return link

    def _release(self, url: str, link: _Link) -> None:
        idle = self._idle.setdefault(url, deque())
        if link.is_usable and len(idle) < KEPT_MAX:
            link.used_s = time.monotonic()
            idle.append(link)
        else:
            self._forget(link)

    def _forget_idle(self, url: str) -> None:
        """Close the idle connections to a node. If its host has vanished, each would cost another failed attempt."""
        for link in self._idle.pop(url, ()):
            self._forget(link)

    def _forget(self, link: _Link) -> None:
        link.end()
        self._open.discard(link)


class _Link(asyncio.Protocol):
    """One connection. `is_reusable` means that no request is in flight and another may be sent."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._parser = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport
        self._answer: asyncio.Future[Answer] | None = None
        self._parts: list[bytes] = []
        self._size_bytes = 0
        self.is_reusable = True
        self.used_s = 0.0

    @property
    def is_usable(self) -> bool:
        """Whether the connection is ready for a request and not closing."""
        return self.is_reusable and not self._transport.is_closing()

    def ask(self, method: str, path: str, authorization: str, body: bytes) -> asyncio.Future[Answer]:
        """Send one request, and return a future for its response or a ConnectionError."""
        self.is_reusable = False
        self._parts, self._size_bytes = [], 0
        self._answer = asyncio.get_running_loop().create_future()
        head = (
            f"{method} {path} HTTP/1.1\r\nHost: {self._host}\r\nAuthorization: {authorization}\r\n"
            f"Content-Length: {len(body)}\r\n\r\n"
        )
        self._transport.write(head.encode("ascii") + body)
        return self._answer

    def end(self) -> None:
        """Abort the connection."""
        self.is_reusable = False
        self._transport.abort()

    def give_up(self, why: type[OSError]) -> None:
        """Fail the request in flight, if any, with `why`."""
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(why)

    # asyncio callbacks

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Keep the transport."""
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        """Parse response data. Malformed or unsolicited data aborts the connection."""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self.end()

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the request in flight, if any."""
        self.is_reusable = False
        self.give_up(ConnectionResetError)

    # Parser callbacks

    def on_message_begin(self) -> None:
        """Reject a response if no request is in flight."""
        if self._answer is None:
            raise ValueError("received a response without a request")

    def on_body(self, body: bytes) -> None:
        """Collect part of the body, up to the size limit."""
        self._size_bytes += len(body)
        if self._size_bytes > protocol.BODY_BYTES_MAX:
            raise ValueError("the answer is too large")
        self._parts.append(body)

    def on_message_complete(self) -> None:
        """Deliver the complete response."""
        answer, self._answer = self._answer, None
        self.is_reusable = self._parser.should_keep_alive()
        if answer is not None and not answer.done():
            body = self._parts[0] if len(self._parts) == 1 else b"".join(self._parts)
            answer.set_result((self._parser.get_status_code(), body))
