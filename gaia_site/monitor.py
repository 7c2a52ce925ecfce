"""A small HTTP server on the private `METRICS_ADDR`, for a process's metrics and the liveness of its loops.

It runs in its own thread, so that it responds even while the loops hang. Raft nodes do not need it, because
they serve both paths on `CLUSTER_HTTP_ADDR`.
"""

import json
import socket
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import TYPE_CHECKING

from prometheus_client import Gauge

from gaia_site import telemetry
from gaia_site.env import SettingError, split_address

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

HANGS_AFTER_S = 60.0
"""Longer than the 25 s that a loop may wait for a vanished server, which restarting this process would not fix."""

CLIENT_TIMEOUT_S = 5.0

HANGS = Gauge("gaia_loop_hangs", "1 while a loop of this process has not turned for too long", ["loop"])


class Watchdog:
    """A watchdog for one loop, which calls `beat` on every iteration."""

    def __init__(
        self,
        loop: str,
        *,
        hangs_after_s: float = HANGS_AFTER_S,
        monotonic_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self.loop = loop
        self._hangs_after_s = hangs_after_s
        self._monotonic_s = monotonic_s
        self._last_beat_s = monotonic_s()
        HANGS.labels(loop).set_function(self.has_stopped)

    def beat(self) -> None:
        """Record an iteration of the loop."""
        self._last_beat_s = self._monotonic_s()

    def has_stopped(self) -> bool:
        """Return whether the last iteration was more than `hangs_after_s` ago."""
        return self._monotonic_s() - self._last_beat_s > self._hangs_after_s


def serve(address: str | None, *watchdogs: Watchdog) -> ThreadingTCPServer | None:
    """Serve `/metrics` and `/healthz` on HOST:PORT for the life of the process. Do nothing if `address` is None.

    `/healthz` returns 200, or 503 with the names of the hanging loops. Raises SettingError if the address
    cannot be bound.
    """
    if address is None:
        return None
    try:
        server = _Server(*split_address(address), watchdogs)
    except OSError as error:
        raise SettingError(
            f"METRICS_ADDR is {address}, where this process cannot listen ({error.strerror}). "
            "Give each process an address of its own."
        ) from error
    threading.Thread(target=server.serve_forever, name="monitor", daemon=True).start()
    return server


class _Server(ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, host: str, port: int, watchdogs: Sequence[Watchdog]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.watchdogs = watchdogs
        super().__init__((host, port), _Request)


class _Request(BaseHTTPRequestHandler):
    server: _Server
    timeout = CLIENT_TIMEOUT_S

    def handle(self) -> None:
        with suppress(ConnectionError):  # the prober has disconnected
            super().handle()

    def do_GET(self) -> None:
        match self.path.partition("?")[0]:
            case "/metrics":
                self._answer(200, *telemetry.exposition())
            case "/healthz":
                hanging = [watchdog.loop for watchdog in self.server.watchdogs if watchdog.has_stopped()]
                body = {"status": "hanging", "hanging": hanging} if hanging else {"status": "ok"}
                self._answer(503 if hanging else 200, json.dumps(body).encode(), "application/json")
            case _:
                self.send_error(404)

    def _answer(self, status: int, content: bytes, content_type: str) -> None:
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *args: object) -> None:
        """Log nothing, since probes arrive every few seconds."""
