"""A minimal keep-alive HTTP client, so that a benchmark spends little CPU on its own side."""

import asyncio
import time
from urllib.parse import urlsplit

import httptools
from uuid_utils import uuid7

TIMEOUT_S = 60.0
"""Twice the duration of the longest long poll."""

IDLE_MAX_S = 60.0
"""Reconnect after this much idle time, so that a request cannot race with the server's keep-alive timeout."""


class Connection:
    """A connection that posts JSON with one API key, one request at a time.

    With `is_keyed`, every request gets an Idempotency-Key like the agent client's.
    """

    def __init__(self, url: str, key: str, *, is_keyed: bool = False) -> None:
        self._is_keyed = is_keyed
        parts = urlsplit(url)
        self._host, self._port = parts.hostname, parts.port
        self._head = (
            f" HTTP/1.1\r\nHost: {parts.netloc}\r\nAuthorization: Bearer {key}\r\n"
            "Content-Type: application/json\r\nContent-Length: "
        )

    async def open(self) -> Connection:
        self._loop = asyncio.get_running_loop()
        self._transport, self._responses = await self._loop.create_connection(
            _ResponseParser, self._host, self._port
        )
        self._used_s = time.monotonic()
        return self

    def close(self) -> None:
        self._transport.close()

    async def post(self, path: str, body: bytes, *, key: str | None = None) -> tuple[int, bytes]:
        """Return the status and body of the response. `key` is an explicit Idempotency-Key.

        Raises ConnectionError if the connection closes first. It is aborted after TIMEOUT_S without a
        response.
        """
        if self._transport.is_closing() or time.monotonic() - self._used_s > IDLE_MAX_S:
            self.close()
            await self.open()
        self._used_s = time.monotonic()
        key = key or (str(uuid7()) if self._is_keyed else None)
        more = f"\r\nIdempotency-Key: {key}" if key else ""
        self._responses.next = answer = self._loop.create_future()
        deadline = self._loop.call_later(TIMEOUT_S, self._transport.abort)
        self._transport.write(f"POST {path}{self._head}{len(body)}{more}\r\n\r\n".encode() + body)
        try:
            return await answer
        finally:
            deadline.cancel()


class _ResponseParser(asyncio.Protocol):
    """A response parser that resolves the future `next` with each response's status and body."""

    def __init__(self) -> None:
        self.next: asyncio.Future[tuple[int, bytes]] | None = None
        self._parts: list[bytes] = []
        self.on_body = self._parts.append
        self._parser = httptools.HttpResponseParser(self)

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_message_complete(self) -> None:
        if self.next is not None and not self.next.done():
            self.next.set_result((self._parser.get_status_code(), b"".join(self._parts)))
        self._parts.clear()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.next is not None and not self.next.done():
            self.next.set_exception(ConnectionResetError("no answer"))
