"""What the sockets of both halves share: who is at the other end, where they go on, and why a socket closes."""

from __future__ import annotations

import asyncio
from typing import Any
from urllib.parse import parse_qs

import msgspec
from channels.generic.websocket import AsyncWebsocketConsumer
from django.db import Error as DatabaseError

from gaia_site.keys import Principal, bearer, principal_now
from gaia_site.problems import Problem

BAD_REQUEST = 4400
NOT_AUTHENTICATED = 4401
NOT_ALLOWED = 4403
INTERNAL_ERROR = 1011
TRY_AGAIN_LATER = 1013


def close_code(problem: Problem) -> int:
    """The code that tells a client of the problem."""
    return {401: NOT_AUTHENTICATED, 503: TRY_AGAIN_LATER}.get(problem.status, BAD_REQUEST)


class Socket(AsyncWebsocketConsumer):
    """One socket, opened with a key or by a signed-in browser."""

    channel_layer_alias = ""  # with a channel of its own it would not open while the broker is away
    _is_closed = False

    async def __call__(self, *connection: Any) -> None:
        """Serve it. `disconnect` is also called where this ends without hearing of one, perhaps for a second time."""
        try:
            await super().__call__(*connection)
        except BaseException:  # cancelled, because the client left long ago, or a defect
            await self.disconnect(INTERNAL_ERROR)
            raise

    async def websocket_connect(self, message: dict[str, Any]) -> None:
        """Who cannot be greeted without the database is told to come again."""
        try:
            await super().websocket_connect(message)
        except DatabaseError:
            await self.close(TRY_AGAIN_LATER)

    async def who(self) -> Principal:
        """Who is at the other end, as they are now. Raises not-authenticated."""
        return await principal_now(self.secret(), self.session_key())

    def secret(self) -> str | None:
        """The key, of the header or of the address."""
        headers = dict(self.scope["headers"])
        return bearer(headers.get(b"authorization", b"").decode("latin-1")) or self.query("key")

    def session_key(self) -> str | None:
        """The browser's login."""
        session = self.scope.get("session")
        return session.session_key if session is not None else None

    def cursor_given(self, *names: str) -> int | None:
        """The cursor that the client knows everything up to, by the first of these names that is given."""
        text = next(filter(None, map(self.query, names)), None)
        if text is None:
            return None
        if not (text.isascii() and text.isdigit() and len(text) < 19):
            raise Problem("validation-error", f"{names[0]} must be a cursor, a whole number")
        return int(text)

    def query(self, name: str) -> str | None:
        """A parameter of the address."""
        return parse_qs(self.scope["query_string"].decode("latin-1")).get(name, [None])[-1]

    async def say(self, message: dict[str, Any] | msgspec.Raw) -> None:
        """Send one message; none after the socket was closed."""
        if not self._is_closed:
            await self.send(text_data=msgspec.json.encode(message).decode())

    async def say_all(self, messages: tuple[bytes, ...]) -> None:
        """Send messages that are JSON already: in one write, or under daphne by itself with other work between them."""
        if "send_texts" in self.scope:
            self.scope["send_texts"](messages)
            return
        for message in messages:
            await self.say(msgspec.Raw(message))
            await asyncio.sleep(0)

    async def wait_for_room(self) -> None:
        """Until the client has read most of what was said, or has gone. daphne by itself does not tell."""
        if "has_room" in self.scope:
            await self.scope["has_room"].wait()

    async def close(self, code: int | None = None, reason: str | None = None) -> None:
        """Once, whichever of those who tell it news comes first."""
        if not self._is_closed:
            self._is_closed = True
            await super().close(code, reason)
