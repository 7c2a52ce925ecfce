"""Django under ASGI, for a site whose views and middleware are all synchronous.

Its own handler starts a thread for each request, and goes there and back for every signal, hook and view: that costs more than
most views. Here a request goes once, as under WSGI, to a thread that has answered others before.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import IO

from asgiref.sync import sync_to_async
from django.core.exceptions import RequestAborted
from django.core.handlers.asgi import ASGIHandler, get_script_prefix
from django.core.signals import request_started
from django.db import close_old_connections
from django.http.response import HttpResponseBase
from django.urls import set_script_prefix

from gaia_site.bodies import PlainRequest
from gaia_site.hot import Receive, Scope, Send


class Handler(ASGIHandler):
    """The ASGI application of everything that has a view."""

    request_class = PlainRequest

    def __init__(self) -> None:
        self.load_middleware(is_async=False)
        # `admission` bounds them. Who has a seat must not queue again, behind those who wait without one.
        threads = ThreadPoolExecutor(sys.maxsize, thread_name_prefix="gaia-request")
        self._respond_in_thread = sync_to_async(self._respond, thread_sensitive=False, executor=threads)

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        """One request. A view that has begun comes to its end, whatever the client does."""
        with suppress(RequestAborted), await self.read_body(receive) as body:
            response = await self._respond_in_thread(scope, body)
            if response.streaming:
                if scope["method"] == "HEAD":  # an endless one would hold up the connection's next request
                    response.streaming_content = _nothing()
                await self._stream(response, receive, send)
            else:
                await self.send_response(response, send)

    def _respond(self, scope: Scope, body: IO[bytes]) -> HttpResponseBase:
        """An answer leaves without the connection it was made with: its client may read it as slowly as it likes."""
        set_script_prefix(get_script_prefix(scope))
        request_started.send(sender=type(self), scope=scope)
        try:
            request, response = self.create_request(scope, body)
            if request is not None:
                response = self.get_response(request)
        finally:
            close_old_connections()
        if not response.streaming:
            response.close()
        return response

    async def _stream(self, response: HttpResponseBase, receive: Receive, send: Send) -> None:
        """Until its end or the client's leaving. One that calls `sync_to_async` gets a thread of its own."""
        sending = asyncio.create_task(self.send_response(response, send))
        leaving = asyncio.ensure_future(receive())
        leaving.add_done_callback(lambda _: sending.cancel())
        try:
            await sending
        except asyncio.CancelledError:
            if not leaving.done():
                raise
        finally:
            leaving.cancel()
            await sync_to_async(response.close)()


async def _nothing() -> AsyncIterator[bytes]:
    yield b""
