"""A runner of `manage.py up` as a subprocess, used by the tests of the whole system."""

import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import urllib3

from tests.log.net import free_ports
from tests.polling import eventually

ROOT = Path(__file__).resolve().parents[1]
START_TIMEOUT_S = 90.0
STOP_TIMEOUT_S = 60.0
GIVEN_BY_THE_TESTS = (
    "DATABASE_URL",
    "REDIS_URL",
    "SECRET_KEY",
    "CLUSTER_SECRET",
    "GAIA_DATA_DIR",
    "PYTEST_CURRENT_TEST",
)
UNMEASURED = (*GIVEN_BY_THE_TESTS, "COVERAGE_PROCESS_CONFIG")
"""Variables to drop to also disable coverage, which is slow, where other tests cover the same lines."""


def inherited(without: tuple[str, ...] = UNMEASURED) -> dict[str, str]:
    """Return this process's environment minus the variables in `without`."""
    return {name: value for name, value in os.environ.items() if name not in without}


class Up:
    """A `manage.py up` subprocess and its captured output."""

    def __init__(self, data: Path, *, without: tuple[str, ...] = GIVEN_BY_THE_TESTS, **settings: str) -> None:
        self.data = data
        environment = (
            inherited(without)
            | {"GAIA_DATA_DIR": str(data), "PORT": str(free_port()), "DEMO": "0"}
            | settings
        )
        self.port = int(environment["PORT"])
        self.url = f"http://127.0.0.1:{self.port}"
        self.process = subprocess.Popen(
            [sys.executable, "manage.py", "up"],
            cwd=ROOT,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        )
        self.lines: list[str] = []
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.lines.append(line.rstrip())

    def wait_until_ready(self) -> Up:
        def ready() -> bool:
            assert self.process.poll() is None, "\n".join(self.lines)
            return any("GAIA is ready" in line for line in self.lines)

        eventually(ready, "up to be ready", START_TIMEOUT_S, self.lines)
        return self

    def run_file(self) -> dict[str, Any]:
        return json.loads((self.data / "run.json").read_text())

    def pids(self, *roles: str) -> list[int]:
        found = self.run_file()["processes"]
        return [one["pid"] for one in found if not roles or one["role"] in roles]

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def wait_for_end(self) -> int:
        return self.process.wait(STOP_TIMEOUT_S)


def free_port() -> int:
    return free_ports(1)[0]


def status_of(url: str) -> int:
    try:
        return urllib3.request("GET", url, timeout=5.0, retries=False).status
    except urllib3.exceptions.HTTPError:
        return 0
