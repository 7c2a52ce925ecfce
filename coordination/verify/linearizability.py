"""A linearizability checker for one register, which shrinks a violation to a few operations.

It uses the search of Wing and Gong ("Testing and verifying concurrent objects", 1993) with Lowe's memoisation
of visited configurations ("Testing for linearizability", 2017). Registers are independent, so each is checked
separately ("locality" in Herlihy and Wing, 1990; "P-compositionality" in Horn and Kroening, 2015).

A configuration consists of the first operation that has not taken effect, the set of later operations that
have, and the register's value. The set holds only overlapping operations, so it stays small however long the
history is.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from coordination.verify.history import Operation

STEPS_MAX = 2_000_000
SHRINK_STEPS_MAX = 200_000
SHRINK_TRIES_MAX = 400


class Access(NamedTuple):
    """A read or write of a register; `returned` is infinite if the outcome is unknown."""

    invoked: int
    returned: float
    is_write: bool
    value: Any
    operation: Operation


class CheckResult(NamedTuple):
    """The result for one register; `is_linearizable` is None if the search gave up after `steps` steps."""

    is_linearizable: bool | None
    steps: int
    witness: tuple[Operation, ...] = ()


def accesses(operations: Sequence[Operation]) -> list[Access]:
    """Return the operations that constrain the register's history, in order of invocation.

    This omits reads that returned no value, rejected writes, and writes with an unknown outcome whose value
    was never read. Such a write can always be treated as not having happened yet.
    """
    read = {
        _frozen(operation.output.get("value"))
        for operation in operations
        if _is_read(operation) and operation.output
    }
    found = []
    for operation in operations:
        if _is_read(operation):
            assert operation.output is not None
            assert operation.return_ns is not None
            found.append(
                Access(
                    operation.invoke_ns,
                    operation.return_ns,
                    False,
                    _frozen(operation.output.get("value")),
                    operation,
                )
            )
        elif operation.op == "register.write" and operation.may_have_happened:
            value = _frozen(operation.input.get("value"))
            if operation.is_known or value in read:
                returned = math.inf if operation.return_ns is None else operation.return_ns
                found.append(Access(operation.invoke_ns, returned, True, value, operation))
    return sorted(found, key=lambda access: access.invoked)


def _is_read(operation: Operation) -> bool:
    return operation.op == "register.read" and operation.is_ok


def _frozen(value: Any) -> Any:
    """Return a hashable form of `value`; lists and dicts are represented by their repr."""
    return repr(value) if isinstance(value, list | dict) else value


def judge(operations: Sequence[Operation], *, initial: Any = None, steps_max: int = STEPS_MAX) -> CheckResult:
    """Check one register's history. If it is not linearizable, `witness` is a small subset that shows it."""
    found = accesses(operations)
    verdict, steps = search(found, initial, steps_max)
    if verdict is not False:
        return CheckResult(verdict, steps)
    return CheckResult(False, steps, tuple(access.operation for access in shrink(found, initial)))


def search(found: Sequence[Access], initial: Any, steps_max: int) -> tuple[bool | None, int]:
    """Return whether some order of the accesses explains every read, and the number of steps taken.

    The first value is None if the search exceeds `steps_max`.
    """
    must = [access for access in found if access.returned < math.inf]
    may = [access for access in found if access.returned == math.inf]
    tried: set[tuple[int, int, int, Any]] = set()
    # A configuration is (first, later, unknown, value). All of must[:first] have taken effect. `later` is a
    # bit set of the accesses that have too, counted from must[first], and `unknown` is the same for `may`.
    stack: list[tuple[int, int, int, Any]] = [(0, 0, 0, initial)]
    steps = 0
    while stack:
        first, later, unknown, value = stack.pop()
        if first == len(must):
            return True, steps
        for configuration in _successors(must, may, first, later, unknown, value):
            steps += 1
            if steps > steps_max:
                return None, steps
            if configuration not in tried:
                tried.add(configuration)
                stack.append(configuration)
    return False, steps


def _successors(
    must: Sequence[Access],
    may: Sequence[Access],
    first: int,
    later: int,
    unknown: int,
    value: Any,
) -> Iterator[tuple[int, int, int, Any]]:
    """Yield the configurations reached by applying one more access.

    An access can be next only if it was invoked before every other pending access returned.
    """
    limit = math.inf
    place = first
    candidates = []
    while place < len(must) and must[place].invoked <= limit:
        if not later >> (place - first) & 1:
            limit = min(limit, must[place].returned)
            candidates.append(place)
        place += 1
    for number, access in enumerate(may):
        if access.invoked <= limit and not unknown >> number & 1:
            yield first, later, unknown | 1 << number, access.value
    # Yield the earliest return last, so that the stack tries it first: it usually took effect first.
    for place in sorted(candidates, key=lambda index: -must[index].returned):
        access = must[place]
        if not (access.is_write or access.value == value):
            continue
        done, ahead = later | 1 << (place - first), first
        while done & 1:
            done, ahead = done >> 1, ahead + 1
        yield ahead, done, unknown, access.value


def shrink(found: Sequence[Access], initial: Any) -> list[Access]:
    """Reduce a non-linearizable history to a small subset that is still not linearizable.

    1. Find the shortest failing prefix. Bisection works because every prefix of a linearizable history is
       linearizable.
    2. Try removing each value: its write together with its reads, so that no read is left without a write.
    3. Try removing each read.
    """

    def fails(part: Sequence[Access]) -> bool:
        return search(part, initial, SHRINK_STEPS_MAX)[0] is False

    part = _shortest_prefix(found, fails)
    tries = 0
    values = list(dict.fromkeys(access.value for access in reversed(part)))
    for value in values:
        smaller = [access for access in part if access.value != value]
        if tries < SHRINK_TRIES_MAX and fails(smaller):
            part = smaller
        tries += 1
    for access in [other for other in part if not other.is_write]:
        smaller = [other for other in part if other is not access]
        if tries < SHRINK_TRIES_MAX and fails(smaller):
            part = smaller
        tries += 1
    return part


def _shortest_prefix(found: Sequence[Access], fails: Callable[[Sequence[Access]], bool]) -> list[Access]:
    ends = sorted(access.returned for access in found if access.returned < math.inf)
    low, high = 0, len(ends) - 1
    while low < high:
        middle = (low + high) // 2
        if fails(_until(found, ends[middle])):
            high = middle
        else:
            low = middle + 1
    return _until(found, ends[high])


def _until(found: Sequence[Access], end: float) -> list[Access]:
    """Return the history as of time `end`: pending writes become unknown, and pending reads are dropped."""
    known = []
    for access in found:
        if access.invoked > end:
            break
        if access.returned <= end:
            known.append(access)
        elif access.is_write:
            known.append(access._replace(returned=math.inf))
    return known
