"""The base of all WebSocket consumers: authentication, resume cursors, sending and close codes."""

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
    """Return the WebSocket close code for a problem."""
    return {401: NOT_AUTHENTICATED, 503: TRY_AGAIN_LATER}.get(problem.status, BAD_REQUEST)


class Socket(AsyncWebsocketConsumer):
    """A WebSocket that is authenticated by an API key or a browser login."""

    channel_layer_alias = ""  # no channel layer, so that it can open while Redis is down
    _is_closed = False

    async def __call__(self, *connection: Any) -> None:
        """Serve the socket. `disconnect` is also called after an error or cancellation, so it may run twice."""
        try:
            await super().__call__(*connection)
        except BaseException:  # a bug, or cancellation because the client left long ago
            await self.disconnect(INTERNAL_ERROR)
            raise

    async def websocket_connect(self, message: dict[str, Any]) -> None:
        """Handle the connection, closing it with "try again later" if the database is unavailable."""
        try:
            await super().websocket_connect(message)
        except DatabaseError:
            await self.close(TRY_AGAIN_LATER)

    async def current_principal(self) -> Principal:
        """Authenticate the client again, and return its current principal. Raises `not-authenticated`."""
        return await principal_now(self.secret(), self.session_key())

    def secret(self) -> str | None:
        """Return the API key from the Authorization header or from `?key=`, if any."""
        headers = dict(self.scope["headers"])
        return bearer(headers.get(b"authorization", b"").decode("latin-1")) or self.query("key")

    def session_key(self) -> str | None:
        """Return the session key of the browser login, if any."""
        session = self.scope.get("session")
        return session.session_key if session is not None else None

    def requested_cursor(self, *names: str) -> int | None:
        """Return the cursor to resume after, from the first query parameter in `names` that is present."""
        text = next(filter(None, map(self.query, names)), None)
        if text is None:
            return None
        if not (text.isascii() and text.isdigit() and len(text) < 19):
            raise Problem("validation-error", f"{names[0]} must be a cursor, a whole number")
        return int(text)

    def query(self, name: str) -> str | None:
        """Return the last value of a query parameter, or None."""
        return parse_qs(self.scope["query_string"].decode("latin-1")).get(name, [None])[-1]

    async def send_message(self, message: dict[str, Any] | msgspec.Raw) -> None:
        """Send one JSON message, unless the socket has been closed."""
        if not self._is_closed:
            await self.send(text_data=msgspec.json.encode(message).decode())

    async def send_messages(self, messages: tuple[bytes, ...]) -> None:
        """Send encoded JSON messages in one write, or one by one under plain daphne, yielding between them."""
        if "send_texts" in self.scope:
            self.scope["send_texts"](messages)
            return
        for message in messages:
            await self.send_message(msgspec.Raw(message))
            await asyncio.sleep(0)

    async def wait_for_room(self) -> None:
        """Wait until the client has caught up or disconnected. Plain daphne has no backpressure, so never waits."""
        if "has_room" in self.scope:
            await self.scope["has_room"].wait()

    async def close(self, code: int | None = None, reason: str | None = None) -> None:
        """Close the socket. Idempotent, because several senders may each try to."""
        if not self._is_closed:
            self._is_closed = True
            await super().close(code, reason)
