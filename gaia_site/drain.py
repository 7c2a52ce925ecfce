"""A web process that ends without cutting anybody off, and tells how long its answers took.

daphne stops at once on SIGTERM: whoever is being answered gets an empty reply. Here the signal first sets
`ending`, then waits until no request is open or has come for a moment, then stops daphne. With `ending` `/readyz`
answers 503 and our server lets nobody new in; every request's scope has it, for those who hold requests open until
something happens.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from functools import cache
from http import HTTPMethod
from typing import TYPE_CHECKING, Any

import structlog
from daphne import server  # noqa: F401 - puts the reactor over asyncio in place, before anybody takes another
from twisted.internet import reactor
from uuid_utils import uuid4

from gaia_site.telemetry import OF_REQUEST, REQUEST_SECONDS, REQUESTS, REQUESTS_OPEN

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Awaitable, Callable, MutableMapping

    Message = MutableMapping[str, Any]
    Scope = MutableMapping[str, Any]
    Receive = Callable[[], Awaitable[Message]]
    Send = Callable[[Message], Awaitable[None]]
    Application = Callable[[Scope, Receive, Send], Awaitable[None]]

DRAIN_MOST_S = 10.0
EXIT_MOST_S = 3.0
"""From the stop of the server to the end of the process; the last spans take one second of it."""
QUIET_S = 0.25
"""A proxy that has just been answered may be about to ask again by the same connection."""
POLL_S = 0.05
PROBE = "/readyz"
"""Who asks it several times a second is told what is missing; the log need not say it too."""

log = structlog.get_logger("gaia.web")

_METHODS = frozenset(HTTPMethod.__members__)
# To find a series by its labels takes longer than to count in it.
_requests = cache(REQUESTS.labels)
_seconds = cache(REQUEST_SECONDS.labels)


class Drain:
    """ASGI application in front of another: counts and names HTTP requests, and ends the process politely."""

    def __init__(self, application: Application, ending: asyncio.Event) -> None:
        self._application = application
        self._ending = ending
        self._open = 0
        self._quiet_since_s = float("-inf")
        REQUESTS_OPEN.set_function(lambda: self._open)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass on one connection."""
        if scope["type"] != "http":
            await self._application(scope, receive, send)
        elif self._ending.is_set() and scope["path"] == PROBE:
            await _say_draining(send)
        else:
            scope["ending"] = self._ending
            await self._counted(scope, receive, send)

    async def _counted(self, scope: Scope, receive: Receive, send: Send) -> None:
        began, status = time.perf_counter(), 0
        # Ours, never the caller's: nothing that a client wrote reaches the log.
        request_id = uuid4().hex
        OF_REQUEST.set(of_request := {"request_id": request_id})

        async def noting_status(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = message["status"]
                message["headers"] = [*message.get("headers", ()), (b"x-request-id", request_id.encode())]
            await send(message)

        self._open += 1
        try:
            await self._application(scope, receive, noting_status)
        finally:
            self._open -= 1
            self._quiet_since_s = time.perf_counter()
            took_s = self._quiet_since_s - began
            # daphne's own HTTP takes any word for a method, and each would be measured for ever.
            method = scope["method"] if scope["method"] in _METHODS else "other"
            _requests(method, status).inc()
            _seconds(method).observe(took_s)
            if status >= 500 and scope["path"] != PROBE:
                # Not the whole address: what follows names a pupil, a session or a lock.
                place = "/".join(scope["path"].split("/")[:4])
                log.warning("request_failed", method=scope["method"], path=place, status=status)
            of_request.clear()

    def end_on_signals(self) -> None:
        """Replace the reactor's own signal handlers, once it runs: it puts them in place while it starts."""
        reactor.callWhenRunning(reactor.callLater, 0, self._take_signals)

    def _take_signals(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: reactor.callFromThread(self._begin))

    def _begin(self) -> None:
        if self._ending.is_set():
            self._stop()  # asked twice: at once
            return
        self._ending.set()
        self._quiet_since_s = time.perf_counter()  # somebody may have been let in and not read yet
        log.info("draining", open_requests=self._open)
        self._stop_when_empty(time.monotonic() + DRAIN_MOST_S)

    def _stop_when_empty(self, deadline: float) -> None:
        is_asked = self._open or time.perf_counter() - self._quiet_since_s < QUIET_S
        if is_asked and time.monotonic() < deadline:
            reactor.callLater(POLL_S, self._stop_when_empty, deadline)
        else:
            self._stop()

    def _stop(self) -> None:
        if self._open:
            # Their threads wait for the event loop, and Python at its end would wait for them for ever.
            log.warning("cut_off", open_requests=self._open)
            reactor.addSystemEventTrigger("after", "shutdown", _leave)
        # So would that of a request which comes after the count, or of a socket.
        leaving = threading.Timer(EXIT_MOST_S, _leave)
        leaving.daemon = True
        leaving.start()
        reactor.stop()


def _leave() -> None:
    sys.stdout.flush()
    os._exit(0)


async def _say_draining(send: Send) -> None:
    body = b'{"status": "missing", "missing": ["draining"]}'
    headers = [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": 503, "headers": headers})
    await send({"type": "http.response.body", "body": body})
