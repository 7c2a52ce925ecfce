"""The output of long-running commands, such as the combined log of the processes that `up` starts."""

import os
import sys
from contextlib import suppress
from typing import TextIO

_COLOURS = {"web": 36, "node": 35, "worker": 33, "postgres": 34, "redis": 31, "demo": 32, "up": 1}
_NAME_WIDTH = 9


class Console:
    """A log on `stream` or standard output, in colour on a terminal unless NO_COLOR is set.

    A line that cannot be written is dropped, so a full disk or a closed pipe does not stop the system.
    """

    def __init__(self, stream: TextIO | None = None) -> None:
        self._stream = stream or sys.stdout
        self._is_coloured = self._stream.isatty() and "NO_COLOR" not in os.environ

    def write(self, source: str, line: str) -> None:
        """Write one line of output from the part named `source`."""
        label = f"{source:<{_NAME_WIDTH}}│"
        colour = _COLOURS.get(source.partition("-")[0])
        if self._is_coloured and colour:
            label = f"\x1b[{colour}m{label}\x1b[0m"
        self.print_line(f"{label} {line}")

    def print_line(self, text: str = "") -> None:
        """Write a line without a prefix."""
        # Bypass the stream's buffer, which would keep unwritten data and make the flush at exit fail.
        with suppress(OSError), open(self._stream.fileno(), "wb", closefd=False) as output:
            output.write(f"{text}\n".encode(self._stream.encoding, "replace"))
