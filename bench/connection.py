"""One kept connection that speaks as much HTTP as is needed: the client of a benchmark shall cost little."""

from __future__ import annotations

import asyncio
import os
import time
from urllib.parse import urlsplit

TIMEOUT_S = 60.0
"""Twice the longest long poll."""

KEPT_S = 60.0
"""An idle connection is left before the server ends it, which a request could meet."""


class Connection:
    """Posts JSON under one API key, one request at a time; `is_keyed`: each with an Idempotency-Key."""

    def __init__(self, url: str, key: str, *, is_keyed: bool = False) -> None:
        self._is_keyed = is_keyed
        parts = urlsplit(url)
        self._host, self._port = parts.hostname, parts.port
        self._head = (
            f" HTTP/1.1\r\nHost: {parts.netloc}\r\nAuthorization: Bearer {key}\r\n"
            "Content-Type: application/json\r\nContent-Length: "
        )

    async def open(self) -> Connection:
        self._reader, self._writer = await asyncio.open_connection(self._host, self._port)
        self._used_s = time.monotonic()
        return self

    def close(self) -> None:
        self._writer.close()

    async def post(self, path: str, body: bytes, *, key: str | None = None) -> tuple[int, bytes]:
        """Status and body of the answer; `key` is an Idempotency-Key of the caller's choice."""
        async with asyncio.timeout(TIMEOUT_S):
            if self._reader.at_eof() or time.monotonic() - self._used_s > KEPT_S:
                self.close()
                await self.open()
            self._used_s = time.monotonic()
            key = key or (os.urandom(16).hex() if self._is_keyed else None)
            more = f"\r\nIdempotency-Key: {key}" if key else ""
            self._writer.write(f"POST {path}{self._head}{len(body)}{more}\r\n\r\n".encode() + body)
            head = await self._reader.readuntil(b"\r\n\r\n")
            length = next(line for line in head.lower().split(b"\r\n") if line.startswith(b"content-length:"))
            return int(head[9:12]), await self._reader.readexactly(int(length.partition(b":")[2]))
