"""The one log that a person reads: every line behind the name of the part it comes from."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

_COLOURS = {"web": 36, "node": 35, "worker": 33, "postgres": 34, "redis": 31, "demo": 32, "up": 1}
_NAME_WIDTH = 9


class Console:
    """Writes to the standard output, in colour on a terminal (unless NO_COLOR is set).

    A line that cannot be written is dropped: neither a full disk nor a reader that has gone stops the system.
    """

    def __init__(self) -> None:
        self._stream = sys.stdout
        self._is_coloured = self._stream.isatty() and "NO_COLOR" not in os.environ

    def write(self, source: str, line: str) -> None:
        """One line of one part."""
        label = f"{source:<{_NAME_WIDTH}}│"
        colour = _COLOURS.get(source.partition("-")[0])
        if self._is_coloured and colour:
            label = f"\x1b[{colour}m{label}\x1b[0m"
        self.say(f"{label} {line}")

    def say(self, text: str = "") -> None:
        """A line of our own, without a source."""
        # The stream's own buffer would keep what was not written, and fail the exit of the process with it.
        with suppress(OSError), open(self._stream.fileno(), "wb", closefd=False) as output:
            output.write(f"{text}\n".encode(self._stream.encoding, "replace"))
