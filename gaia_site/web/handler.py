"""An ASGI handler for a Django site whose views and middleware are all synchronous.

Django's own handler starts a thread per request and switches to it and back for every signal, hook and view,
which costs more than most views. This one hands each request to a pooled thread once, as under WSGI.
"""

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

from gaia_site.api.bodies import PlainRequest
from gaia_site.api.hot import Receive, Scope, Send


class Handler(ASGIHandler):
    """The ASGI application for every request that a Django view serves."""

    request_class = PlainRequest

    def __init__(self) -> None:
        self.load_middleware(is_async=False)
        # The pool is unbounded because `admission` limits concurrency. A request with a seat must not queue
        # again behind blocked requests that gave up theirs.
        threads = ThreadPoolExecutor(sys.maxsize, thread_name_prefix="gaia-request")
        self._respond_in_thread = sync_to_async(self._respond, thread_sensitive=False, executor=threads)

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request. Once started, the view runs to completion even if the client disconnects."""
        with suppress(RequestAborted), await self.read_body(receive) as body:
            response = await self._respond_in_thread(scope, body)
            if response.streaming:
                if scope["method"] == "HEAD":  # an endless stream would block the connection's next request
                    response.streaming_content = _empty_stream()
                await self._stream(response, receive, send)
            else:
                await self.send_response(response, send)

    def _respond(self, scope: Scope, body: IO[bytes]) -> HttpResponseBase:
        """Run the view, and release its database connection before the response goes to a possibly slow client."""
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
        """Send a streaming response until it ends or the client disconnects.

        A stream that calls `sync_to_async` gets a thread of its own.
        """
        sending = asyncio.create_task(self.send_response(response, send))
        disconnect = asyncio.ensure_future(receive())
        disconnect.add_done_callback(lambda _: sending.cancel())
        try:
            await sending
        except asyncio.CancelledError:
            if not disconnect.done():
                raise
        finally:
            disconnect.cancel()
            await sync_to_async(response.close)()


async def _empty_stream() -> AsyncIterator[bytes]:
    yield b""
