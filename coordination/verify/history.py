"""The history of a run: one request and response per line, in the format described in docs/verify.md.

Times are nanoseconds on one machine's monotonic clock. An operation with an unknown outcome has no output and
no return time: it may have taken effect at any time after its invocation, or never.
"""

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

OPS = (
    "lock.acquire",
    "lock.renew",
    "lock.release",
    "session.register",
    "session.heartbeat",
    "task.enqueue",
    "task.claim",
    "task.complete",
    "register.write",
    "register.read",
)
LINES_MAX = 5_000_000
NS_PER_S = 1_000_000_000


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """One API call and its outcome.

    `key` names the lock, session, register or task (by id, or by idempotency_key if no id was returned). A
    `process` makes one call at a time, and continues under a new number after an unknown outcome.
    `revision` is the response's X-Raft-Index, or 0 if there is none. `gave_up_ns` is when the client stopped
    waiting for an unknown outcome; the operation may still take effect after that. `attempts` counts the
    requests that were sent for it.
    """

    process: int
    op: str
    key: str | None
    input: dict[str, Any]
    output: dict[str, Any] | None
    invoke_ns: int
    return_ns: int | None
    revision: int = 0
    gave_up_ns: int | None = None
    attempts: int = 1

    @property
    def waited_until_ns(self) -> int:
        """The last moment at which the client is known to have waited for the call."""
        return self.return_ns or self.gave_up_ns or self.invoke_ns

    @property
    def is_known(self) -> bool:
        """Whether the outcome is known."""
        return self.output is not None

    @property
    def status(self) -> int:
        """The HTTP status, or 0 if the outcome is unknown."""
        return 0 if self.output is None else int(self.output["status"])

    @property
    def is_ok(self) -> bool:
        """Whether the call succeeded."""
        return 200 <= self.status < 300

    @property
    def may_have_happened(self) -> bool:
        """Whether the call succeeded or has an unknown outcome."""
        return self.is_ok or not self.is_known


class Seen(msgspec.Struct, frozen=True, kw_only=True):
    """An event as one watcher received it; `digest` is a hash of its full content, and `owner` a lock's."""

    watcher: str
    index: int
    sequence: int
    kind: str
    subject: str
    digest: str
    owner: str = ""


class HistoryDamaged(Exception):
    """A file of the record is malformed. The message says where and how."""


_operation = msgspec.json.Decoder(Operation)


def encode(operation: Operation) -> bytes:
    """Encode `operation` as one line, including the newline."""
    return msgspec.json.encode(operation) + b"\n"


def decode(lines: Iterable[bytes]) -> list[Operation]:
    """Parse `lines` and return the operations in order of invocation. Raises HistoryDamaged."""
    found = []
    for number, line in enumerate(lines, start=1):
        if number > LINES_MAX:
            raise HistoryDamaged(f"more than {LINES_MAX} lines")
        try:
            operation = _operation.decode(line)
        except msgspec.MsgspecError as error:
            raise HistoryDamaged(f"line {number}: {error}") from error
        found.append(_checked(operation, number))
    return in_order(found)


def _checked(operation: Operation, number: int) -> Operation:
    if operation.op not in OPS:
        raise HistoryDamaged(f"line {number}: op is {operation.op!r}, not one of {', '.join(OPS)}")
    if (operation.output is None) is not (operation.return_ns is None):
        raise HistoryDamaged(f"line {number}: output and return_ns must both be there, or both be null")
    if operation.return_ns is not None and operation.return_ns < operation.invoke_ns:
        raise HistoryDamaged(f"line {number}: it returned before it was invoked")
    if operation.output is not None and not isinstance(operation.output.get("status"), int):
        raise HistoryDamaged(f"line {number}: output has no status")
    return operation


def read(path: Path) -> list[Operation]:
    """Read the operations of a history file. Raises HistoryDamaged and OSError."""
    with path.open("rb") as lines:
        return decode(lines)


def in_order(operations: Iterable[Operation]) -> list[Operation]:
    """Return `operations` sorted by invocation time."""
    return sorted(operations, key=lambda operation: operation.invoke_ns)


def by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Group `operations` by key, keeping their order and omitting those without a key."""
    found: dict[str, list[Operation]] = {}
    for operation in operations:
        if operation.key is not None:
            found.setdefault(operation.key, []).append(operation)
    return found


def overlapping_processes(operations: Sequence[Operation]) -> list[tuple[Operation, Operation]]:
    """Return the pairs of calls that overlap within one process, which a valid history never has."""
    last: dict[int, Operation] = {}
    found = []
    for operation in in_order(operations):
        before = last.get(operation.process)
        if before is not None and (before.return_ns is None or before.return_ns > operation.invoke_ns):
            found.append((before, operation))
        last[operation.process] = operation
    return found
