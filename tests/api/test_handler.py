"""Django's request handler: the threads and connections a request holds, and no state leaking to the next."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from asgiref.testing import ApplicationCommunicator
from django.db import connections
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path
from django.utils import timezone

from gaia_site.web.handler import Handler

pytestmark = [pytest.mark.urls(__name__), pytest.mark.django_db(transaction=True)]
urlpatterns = [path("", lambda request: request.scope["view"]())]

WAIT_S = 20


async def asking(handler: Handler, view: Callable[[], Any]) -> ApplicationCommunicator:
    """Request `view` through `handler`, and return the client once the response headers have arrived."""
    scope = {"type": "http", "method": "GET", "path": "/", "headers": [(b"host", b"testserver")]}
    client = ApplicationCommunicator(handler, scope | {"view": view})
    await client.send_input({"type": "http.request"})
    assert (await client.receive_output(WAIT_S))["status"] == 200
    return client


async def test_threads_are_reused_and_the_time_zone_does_not_leak_between_requests() -> None:
    handler, threads, zones = Handler(), set(), set()

    def view() -> HttpResponse:
        threads.add(threading.current_thread())
        zones.add(timezone.get_current_timezone_name())
        timezone.activate("Asia/Tokyo")
        return HttpResponse()

    for _ in range(20):
        await (await asking(handler, view)).wait(WAIT_S)

    assert len(threads) < 10
    assert zones == {timezone.get_default_timezone_name()}


async def test_stream_holds_no_thread_or_connection_and_closes_on_disconnect() -> None:
    handler, wrappers, responses = Handler(), set(), []

    async def endless() -> AsyncIterator[bytes]:
        yield b"hello"
        await asyncio.Future()

    def view() -> StreamingHttpResponse:
        wrappers.add(connections["default"])  # one per thread
        connections["default"].ensure_connection()
        responses.append(StreamingHttpResponse(endless()))
        return responses[-1]

    clients = [await asking(handler, view) for _ in range(20)]

    assert len(wrappers) < 10
    assert not any(one.connection for one in wrappers)
    assert not any(one.closed for one in responses)
    for client in clients:
        await client.send_input({"type": "http.disconnect"})
        await asyncio.wait_for(client.future, WAIT_S)
    assert all(one.closed for one in responses)
