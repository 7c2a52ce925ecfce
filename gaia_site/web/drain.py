"""Graceful shutdown for the web process, and the ids and metrics of HTTP requests.

daphne stops immediately on SIGTERM, so requests in flight get an empty reply. Here the signal first sets the
event `ending`, then waits until no request has been open for a moment, and only then stops daphne. Once
`ending` is set, `/readyz` returns 503 and our server accepts no new connections. The event is in every
request's scope, so that long polls and streams can finish early.
"""

import asyncio
import os
import signal
import sys
import threading
import time
from functools import cache
from http import HTTPMethod
from itertools import product
from typing import TYPE_CHECKING, Any

import structlog
from daphne import server  # noqa: F401 - puts the reactor over asyncio in place, before anybody takes another
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from uuid_utils import uuid4

from gaia_site.telemetry import OF_REQUEST, REQUEST_SECONDS, REQUESTS, REQUESTS_OPEN

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, MutableMapping

    Message = MutableMapping[str, Any]
    Scope = MutableMapping[str, Any]
    Receive = Callable[[], Awaitable[Message]]
    Send = Callable[[Message], Awaitable[None]]
    Application = Callable[[Scope, Receive, Send], Awaitable[None]]

DRAIN_MAX_S = 10.0
EXIT_MAX_S = 3.0
"""Time allowed between stopping the server and exiting. Exporting the last spans takes up to a second of it."""
FLUSH_MAX_S = 1.0
"""The part of EXIT_MAX_S that `flush_on_shutdown` may take."""
QUIET_S = 0.25
"""How long no request must be open before stopping. A proxy may be about to reuse the connection it just used."""
POLL_S = 0.05
PROBE = "/readyz"
"""The readiness probe. Its failures are not logged: it is polled often, and the response says what is missing."""

log = structlog.get_logger("gaia.web")

_METHODS = frozenset(HTTPMethod.__members__)
# Looking up a series by its labels takes longer than updating it.
_requests = cache(REQUESTS.labels)
_seconds = cache(REQUEST_SECONDS.labels)


class Drain:
    """ASGI middleware that gives HTTP requests an id, measures them, and drains them on shutdown."""

    def __init__(self, application: Application, ending: asyncio.Event) -> None:
        self._application = application
        self._ending = ending
        self._open = 0
        self._quiet_since_s = float("-inf")
        REQUESTS_OPEN.set_function(lambda: self._open)
        # Prometheus sees no increase in a series that starts with its first burst.
        for method, status in product(("GET", "POST"), (500, 503)):
            _requests(method, status)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request or WebSocket."""
        if scope["type"] != "http":
            await self._application(scope, receive, send)
        elif self._ending.is_set() and scope["path"] == PROBE:
            await _send_draining(send)
        else:
            scope["ending"] = self._ending
            await self._counted(scope, receive, send)

    async def _counted(self, scope: Scope, receive: Receive, send: Send) -> None:
        began, status = time.perf_counter(), 0
        # Never take the id from the client, so that no client text reaches the log.
        request_id = uuid4().hex
        OF_REQUEST.set(log_fields := {"request_id": request_id})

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
            # Plain daphne accepts any word as a method, and each would create a permanent series.
            method = scope["method"] if scope["method"] in _METHODS else "other"
            _requests(method, status).inc()
            _seconds(method).observe(took_s)
            is_sent_away = status == 503 and self._ending.is_set()  # as is every long poll of a fleet
            if status >= 500 and scope["path"] != PROBE and not is_sent_away:
                # Log only the start of the path. The rest may name a student, a session or a lock.
                path_prefix = "/".join(scope["path"].split("/")[:4])
                log.warning("request_failed", method=scope["method"], path=path_prefix, status=status)
            log_fields.clear()

    def end_on_signals(self) -> None:
        """Replace the reactor's signal handlers. This waits until it runs, because it installs them at startup."""
        reactor.callWhenRunning(reactor.callLater, 0, self._take_signals)

    def _take_signals(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: reactor.callFromThread(self._begin))

    def _begin(self) -> None:
        if self._ending.is_set():
            self._stop()  # a second signal stops at once
            return
        self._ending.set()
        self._quiet_since_s = time.perf_counter()  # a connection may be accepted but not yet read
        log.info("draining", open_requests=self._open)
        self._stop_when_empty(time.monotonic() + DRAIN_MAX_S)

    def _stop_when_empty(self, deadline: float) -> None:
        is_busy = self._open or time.perf_counter() - self._quiet_since_s < QUIET_S
        if is_busy and time.monotonic() < deadline:
            reactor.callLater(POLL_S, self._stop_when_empty, deadline)  # type: ignore[arg-type]  # zope interfaces omit `self`
        else:
            self._stop()

    def _stop(self) -> None:
        if self._open:
            # Force the exit. The threads of these requests wait for the event loop, and Python would wait
            # forever to join them.
            log.warning("cut_off", open_requests=self._open)
            reactor.addSystemEventTrigger("after", "shutdown", _force_exit)  # type: ignore[arg-type]  # zope interfaces omit `self`
        # The thread of a WebSocket, or of a request that arrives after this check, could block the exit too.
        exit_timer = threading.Timer(EXIT_MAX_S, _force_exit)
        exit_timer.daemon = True
        exit_timer.start()
        reactor.stop()  # type: ignore[misc]  # zope interfaces omit `self`


def flush_on_shutdown(flush: Callable[[], Awaitable[None]]) -> None:
    """Run `flush` after draining, and keep the event loop running for it for up to FLUSH_MAX_S."""

    def begin() -> Deferred[Any]:
        # Unlike `wait_for`, this does not wait for a cancellation, which a stalled database would delay.
        waiting = asyncio.wait([asyncio.ensure_future(flush())], timeout=FLUSH_MAX_S)
        return Deferred.fromFuture(asyncio.ensure_future(waiting))

    reactor.addSystemEventTrigger("before", "shutdown", begin)  # type: ignore[arg-type]  # zope interfaces omit `self`


def _force_exit() -> None:
    sys.stdout.flush()
    os._exit(0)


async def _send_draining(send: Send) -> None:
    body = b'{"status": "missing", "missing": ["draining"]}'
    headers = [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": 503, "headers": headers})
    await send({"type": "http.response.body", "body": body})
