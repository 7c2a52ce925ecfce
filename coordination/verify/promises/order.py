"""What the real-time order of operations proves, for the checks of locks, leases and claims."""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate

from coordination.verify.history import Operation
from coordination.verify.promises.record import Findings

DENIALS = frozenset({404, 409, 410, 412})
"""The statuses that tell a caller that it does not hold a lock, lease or claim, or that there is none."""


def precedes(first: Operation, second: Operation) -> bool:
    """Return whether `first` returned before `second` was invoked, and so took effect first."""
    return first.return_ns is not None and first.return_ns < second.invoke_ns


def check_monotonic(
    findings: Findings,
    key: str,
    accepted: Sequence[Operation],
    token_of: Callable[[Operation], int],
    what: str,
) -> None:
    """Report operations accepted with a token lower than one accepted before they were invoked."""
    returned = sorted(accepted, key=lambda operation: operation.return_ns or 0)
    times = [operation.return_ns or 0 for operation in returned]
    newest: list[Operation] = []
    for operation in returned:
        newest.append(operation if not newest or token_of(operation) > token_of(newest[-1]) else newest[-1])
    for operation in accepted:
        before = bisect_left(times, operation.invoke_ns)
        if before and token_of(newest[before - 1]) > token_of(operation):
            findings.add(key, f"{what} went back to {token_of(operation)}", newest[before - 1], operation)


def reached_before(revisions: Iterable[tuple[Operation, int]]) -> Callable[[Operation], int]:
    """Return a function that gives the highest of these revisions that returned before a call began, or 0."""
    returned = sorted((operation.return_ns or 0, revision) for operation, revision in revisions)
    returned_ns = [at_ns for at_ns, _ in returned]
    highest = list(accumulate((revision for _, revision in returned), max, initial=0))
    return lambda call: highest[bisect_left(returned_ns, call.invoke_ns)]


class Timeline:
    """An index of one key's operations by time. They must be sorted by invocation."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self._operations = operations
        self._invoked = [operation.invoke_ns for operation in operations]
        self._longest_ns = max(
            ((operation.return_ns or 0) - operation.invoke_ns for operation in operations), default=0
        )

    def within(self, operation: Operation, ends_ns: int) -> Iterable[Operation]:
        """Yield the operations that returned after `operation` was invoked and before `ends_ns`."""
        begin = bisect_left(self._invoked, operation.invoke_ns - self._longest_ns)
        for place in range(begin, bisect_left(self._invoked, ends_ns)):
            other = self._operations[place]
            if other.return_ns is not None and operation.invoke_ns < other.return_ns < ends_ns:
                yield other
