"""Writing the history while the clients run."""

import time
from pathlib import Path
from typing import Any

from coordination.verify.history import Operation, encode


class Recorder:
    """The writer of the history file. Operations still pending when it closes are written as unknown."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("wb")
        self._pending: dict[int, Operation] = {}
        self._processes = 0
        self.successes_ns: list[tuple[int, int]] = []

    def process(self) -> int:
        """Return a new process number."""
        self._processes += 1
        return self._processes

    def invoke(self, process: int, op: str, key: str | None, body: dict[str, Any]) -> Operation:
        """Record the start of an operation."""
        begun = Operation(
            process=process,
            op=op,
            key=key,
            input=body,
            output=None,
            invoke_ns=time.monotonic_ns(),
            return_ns=None,
        )
        self._pending[id(begun)] = begun
        return begun

    def forget(self, begun: Operation) -> None:
        """Discard an operation whose request was never sent."""
        del self._pending[id(begun)]

    def finish(
        self,
        begun: Operation,
        key: str | None,
        output: dict[str, Any] | None,
        revision: int = 0,
        attempts: int = 1,
    ) -> None:
        """Write a finished operation; `output` is None if its outcome is unknown."""
        del self._pending[id(begun)]
        now_ns = time.monotonic_ns()
        done = Operation(
            process=begun.process,
            op=begun.op,
            key=key,
            input=begun.input,
            output=output,
            invoke_ns=begun.invoke_ns,
            return_ns=None if output is None else now_ns,
            revision=revision,
            gave_up_ns=now_ns if output is None else None,
            attempts=attempts,
        )
        if done.is_ok:
            self.successes_ns.append((done.invoke_ns, now_ns))
        self._file.write(encode(done))

    def close(self) -> None:
        """Write the pending operations as unknown, and close the file."""
        for begun in self._pending.values():
            self._file.write(encode(begun))
        self._pending.clear()
        self._file.close()
