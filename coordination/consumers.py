"""The WebSocket at `/ws/coordination/`, which streams coordination events to admins and agents.

Events are always read from the database. After each change hint (see `push`), and at least once a second, the
socket sends the events after its cursor. A client that reconnects with `?after=CURSOR` (or
`?after_index=CURSOR`, the list endpoint's name for it) misses nothing. If it was cut off between events with
the same index, it receives that index's events again.
"""

import asyncio
import contextlib
import logging
from dataclasses import asdict
from typing import Any

from django.db import Error as DatabaseError
from django.urls import path

from coordination import access, push, selectors
from coordination.api.events import batch_after
from gaia_site.database.background import Batcher
from gaia_site.problems import Problem
from gaia_site.web.sockets import NOT_ALLOWED, NOT_AUTHENTICATED, TRY_AGAIN_LATER, Socket, close_code

log = logging.getLogger("gaia.push")

EVENT = b'{"type":"event","cursor":%(cursor)d,"event":%(event)b}'


def _greetings(sockets: list[None]) -> list[tuple[int, dict[str, Any]]]:
    return [(selectors.projected_revision(), asdict(selectors.fleet()))] * len(sockets)


_greeting = Batcher(_greetings)
"""The watermark and fleet counts for the `hello` message.

Concurrent callers share one set of queries, because after a restart all sockets reconnect at once.
"""


class CoordinationConsumer(Socket):
    """One client's subscription to the event stream."""

    _sending: asyncio.Task[None] | None = None

    async def connect(self) -> None:
        """Accept the socket, then authenticate it and start sending.

        Accepting comes first because a rejected handshake cannot carry a close code.
        """
        await self.accept()
        try:
            self._principal = await self.current_principal()
            after = self.requested_cursor("after", "after_index")
        except Problem as problem:
            await self.close(close_code(problem))
            return
        if not access.may_use(self._principal):
            await self.close(NOT_ALLOWED)
            return
        self._sending = asyncio.create_task(self._send_while_possible(after))

    async def disconnect(self, code: int) -> None:
        """Cancel the sending task."""
        if self._sending is not None:
            self._sending.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._sending

    async def _send_while_possible(self, after: int | None) -> None:
        """Send events until the client leaves. On a database error, close and let the client reconnect later."""
        try:
            await self._send_from(after)
        except DatabaseError as error:
            log.warning("socket_closed", extra={"reason": type(error).__name__})
            await self.close(TRY_AGAIN_LATER)

    async def _send_from(self, after: int | None) -> None:
        async with push.hints() as hint:
            revision, state = await _greeting(None)
            cursor = revision if after is None else after
            await self.send_message({"type": "hello", "cursor": cursor, "state": state})
            while True:
                cursor, has_more = await self._send_after(cursor)
                if not has_more:
                    await hint()
                if not await self._is_still_authorized():
                    await self.close(NOT_AUTHENTICATED)
                    return

    async def _send_after(self, cursor: int) -> tuple[int, bool]:
        """Send the next page of events. Return the new cursor and whether more events are waiting."""
        batch = await batch_after(cursor)
        for messages in batch.to(self._principal, EVENT):
            await self.send_messages(messages)
            await self.wait_for_room()
        return batch.cursor, batch.has_more

    async def _is_still_authorized(self) -> bool:
        """Authenticate again and return whether the client may still listen.

        It may not once its key is revoked or expired, the browser has signed out, or the user has lost
        access.
        """
        try:
            self._principal = await self.current_principal()
        except Problem as problem:
            return problem.status != 401
        return access.may_use(self._principal)


websocket_urlpatterns = [path(f"ws/coordination{end}", CoordinationConsumer.as_asgi()) for end in ("/", "")]
