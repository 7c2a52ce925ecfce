"""The subprocess that runs back-tests and shadow counts, so that a detection worker never waits for either."""

import logging
import subprocess
import sys
import time

from django.conf import settings

log = logging.getLogger("gaia.backtest")

STOP_S = 5.0
REST_S = 60.0
# Enough for a full queue of back-tests and the shadow counts, which each give up after ten minutes.
LONGEST_S = 2 * 3_600.0


class BackTestProcess:
    """A worker's supervisor of at most one `manage.py backtest --work` process at a time.

    `has_failed` tells whether the last process that `is_free` found ended had failed.
    """

    def __init__(self) -> None:
        self.has_failed = False
        self._process: subprocess.Popen[bytes] | None = None
        self._rests_until_s = self._started_s = float("-inf")

    def is_free(self) -> bool:
        """Return whether a process may be started: none is running, and none has failed in the last minute.

        A process that has run for `LONGEST_S` is killed, because it would block all later work without an alert.
        """
        if self._process is not None and time.monotonic() - self._started_s > LONGEST_S:
            self._process.kill()
        if self._process is not None and self._process.poll() is not None:
            self.has_failed = self._process.returncode != 0
            if self.has_failed:
                log.warning("backtest_errand_failed", extra={"code": self._process.returncode})
                self._rests_until_s = time.monotonic() + REST_S
            self._process = None
        return self._process is None and time.monotonic() >= self._rests_until_s

    def start(self) -> None:
        """Start the process."""
        command = [sys.executable, str(settings.BASE_DIR / "manage.py"), "backtest", "--work"]
        self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, cwd=settings.BASE_DIR)
        self._started_s = time.monotonic()

    def stop(self) -> None:
        """Terminate the process, and kill it if it does not exit within `STOP_S`."""
        if self._process is None:
            return
        self._process.terminate()
        try:
            self._process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait(STOP_S)
        self._process = None
