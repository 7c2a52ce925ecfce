"""A real web process, backed by a real node, PostgreSQL and Redis, and an HTTP client for it."""

import dataclasses
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import urllib3

from tests.cluster import ROOT, Cluster, test_database_url
from tests.log.net import free_ports
from tests.polling import eventually

START_S = 60.0
MANAGE_WEB = ("manage.py", "web", "--host", "127.0.0.1", "--port", "{port}")
DAPHNE = ("-m", "daphne", "-b", "127.0.0.1", "-p", "{port}", "gaia_site.asgi:application")


@dataclasses.dataclass(frozen=True)
class Answer:
    """An HTTP response."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def index(self) -> int:
        """The value of the `X-Raft-Index` header."""
        return int(self.headers["X-Raft-Index"])


def gauge(url: str, name: str) -> float:
    """Scrape a gauge from a process. Note that `gaia_http_requests_open` counts the scrape itself."""
    answer = urllib3.request("GET", f"{url}/metrics", timeout=5.0, retries=False)
    (found,) = re.findall(rf"^{name} (\S+)$", answer.data.decode(), re.MULTILINE)
    return float(found)


def waiting(site: Any, what: str) -> float:
    """Return how many requests are waiting at the node; `what` is "claims" or "locks"."""
    return gauge(site.cluster.urls[0], f"gaia_node_{what}_waiting")


def is_refused_soon(call: Callable[[], Answer], within_s: float) -> bool:
    """Repeat `call` until it gets a 401. Return False if one sent after `within_s` is still accepted.

    The time of sending counts, because response times depend on the machine's load.
    """
    began_s = time.monotonic()
    sent_after_s = 0.0
    while call().status != 401:
        if sent_after_s >= within_s:
            return False
        time.sleep(0.02)
        sent_after_s = time.monotonic() - began_s
    return True


class Caller:
    """An HTTP client with one credential."""

    def __init__(self, url: str, secret: str | None = None) -> None:
        self.url = url
        self.secret = secret
        self._pool = urllib3.PoolManager(maxsize=16, retries=False)

    def __call__(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        key: str | None = None,
        timeout_s: float = 40.0,
        **headers: str,
    ) -> Answer:
        """Send one request. `body` is bytes or a JSON value, and `key` is an Idempotency-Key."""
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        if self.secret:
            named.setdefault("Authorization", f"Bearer {self.secret}")
        if key:
            named["Idempotency-Key"] = key
        data = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        if data is not None:
            named.setdefault("Content-Type", "application/json")
        address = (
            path
            if path.startswith("http")
            else self.url + (path if path.startswith("/") else f"/api/v1/{path}")
        )
        answer = self._pool.request(method, address, body=data, headers=named, timeout=timeout_s)
        return Answer(answer.status, answer.headers, answer.data)


class Web:
    """A web process, started by `manage.py web` or by another ASGI server given as `command`."""

    def __init__(self, cluster: Cluster, *, command: tuple[str, ...] = MANAGE_WEB, **extra: str) -> None:
        self.command = command
        self.folder = Path(tempfile.mkdtemp(prefix="gaia-web-"))
        (self.port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}"
        self.environment = {
            **os.environ,
            "DATABASE_URL": test_database_url(),
            "CLUSTER_NODE_URLS": ",".join(cluster.urls),
            "CLUSTER_SECRET": _secret(),
            "ALLOWED_HOSTS": "127.0.0.1,localhost",
            "GAIA_DATA_DIR": str(self.folder),
            **extra,
        }
        self.log_path = self.folder / "web.log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> Web:
        """Start the process and wait until it is healthy."""
        command = [sys.executable, *(part.format(port=self.port) for part in self.command)]
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(command, cwd=ROOT, env=self.environment, stdout=log, stderr=log)
        try:
            eventually(self._is_up, "a web process that answers", START_S, pause_s=0.1)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.log}") from None
        return self

    def _is_up(self) -> bool:
        assert self.process is not None
        assert self.process.poll() is None, self.log
        try:
            return urllib3.request("GET", f"{self.url}/healthz", timeout=2.0, retries=False).status == 200
        except urllib3.exceptions.HTTPError:
            return False

    @property
    def log(self) -> str:
        return self.log_path.read_text(errors="replace")[-6000:]

    def end(self, number: int = signal.SIGTERM) -> None:
        """Send the signal `number` and wait for the process to exit."""
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(number)
            self.process.wait(20)

    def close(self) -> None:
        """Stop the process and remove its folder."""
        self.end()
        shutil.rmtree(self.folder, ignore_errors=True)


def _secret() -> str:
    from django.conf import settings

    return settings.GAIA.cluster_secret
