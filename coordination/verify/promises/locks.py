"""Checks of locks: fencing tokens and mutual exclusion."""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise

from coordination.verify.history import NS_PER_S, Operation, by_key
from coordination.verify.promises.order import DENIALS, Timeline, check_monotonic, precedes
from coordination.verify.promises.record import Findings, Record, Result
from coordination.verify.promises.tokens import fencing_token


def check_lock_tokens(record: Record) -> Result:
    """Check that fencing tokens have one owner, increase, and are rejected once superseded or released."""
    findings = Findings("lock tokens")
    keys = by_key(record.operations_of("lock.acquire", "lock.renew", "lock.release"))
    for key, operations in keys.items():
        accepted = [operation for operation in operations if operation.is_ok]
        _check_one_owner(findings, key, accepted)
        check_monotonic(findings, key, accepted, fencing_token, "a fencing token")
        # Each token's first release counts. A later one would hide everything accepted in between.
        latest_first = sorted(accepted, key=lambda operation: operation.return_ns or 0, reverse=True)
        released = {
            fencing_token(operation): operation
            for operation in latest_first
            if operation.op == "lock.release"
        }
        for operation in accepted:
            before = released.get(fencing_token(operation))
            if before is not None and precedes(before, operation):
                findings.add(
                    key,
                    f"token {fencing_token(operation)} was accepted after it had been released",
                    before,
                    operation,
                )
    return findings.result(
        "a fencing token has one holder, grows with every holder, and is void once overtaken or released",
        sum(map(len, keys.values())),
    )


def _check_one_owner(findings: Findings, key: str, accepted: Iterable[Operation]) -> None:
    owners: dict[int, Operation] = {}
    for operation in accepted:
        first = owners.setdefault(fencing_token(operation), operation)
        if first.input.get("owner_id") != operation.input.get("owner_id"):
            findings.add(key, f"token {fencing_token(operation)} belongs to two owners", first, operation)


def check_lock_holds(record: Record) -> Result:
    """Check mutual exclusion: during its TTL, a lock is neither granted again nor denied to its holder."""
    findings = Findings("lock holds")
    keys = by_key(record.operations_of("lock.acquire", "lock.renew", "lock.release"))
    for key, operations in keys.items():
        released_ns, timeline = _first_release(operations), Timeline(operations)
        grants = [operation for operation in operations if operation.is_ok and operation.op != "lock.release"]
        for hold in grants:
            token, ends_ns = fencing_token(hold), _ends_ns(hold, record.slack_s)
            for other in timeline.within(hold, ends_ns):
                if released_ns.get(token, ends_ns) <= (other.return_ns or 0):
                    continue
                if other.is_ok and other.op == "lock.acquire" and fencing_token(other) > token:
                    findings.add(key, f"granted again while token {token} held it", hold, other)
                if other.status in DENIALS and _is_by_holder(other, hold) and precedes(hold, other):
                    findings.add(key, f"token {token} was refused before its time was over", hold, other)
        _check_conflicts(findings, key, operations)
    return findings.result(
        "a lock has one holder at a time, for at least as long as was granted", sum(map(len, keys.values()))
    )


def _check_conflicts(findings: Findings, key: str, operations: Sequence[Operation]) -> None:
    """Report acquires refused in favour of an owner who cannot have held the lock during the call."""
    void_ns = _void_by(operations)
    begins: dict[str, list[int]] = defaultdict(list)
    ends: dict[str, list[float]] = defaultdict(list)
    acquires = [operation for operation in operations if operation.op == "lock.acquire"]
    for call in acquires:
        # Even a refused call may have held the lock before it returned, by an attempt whose response was lost.
        end_ns = void_ns.get(fencing_token(call), math.inf) if call.may_have_happened else call.return_ns or 0
        begins[call.input["owner_id"]].append(call.invoke_ns)
        ends[call.input["owner_id"]].append(end_ns)
    latest = {owner: list(accumulate(times, max)) for owner, times in ends.items()}
    for call in acquires:
        if call.status == 409 and (owner := (call.output or {}).get("owner_id")):
            begun = bisect_right(begins[owner], call.return_ns or 0)
            if not begun or latest[owner][begun - 1] < call.invoke_ns:
                findings.add(key, f"refused in favour of {owner}, who did not hold it", call)


def _void_by(operations: Sequence[Operation]) -> dict[int, int]:
    """Return, for each token that was released or superseded, a time by which that had certainly happened."""
    accepted = [operation for operation in operations if operation.is_ok]
    granted = {fencing_token(call): call.return_ns or 0 for call in reversed(accepted)}
    superseded = {older: granted[newer] for older, newer in pairwise(sorted(granted))}
    return superseded | {
        fencing_token(call): call.return_ns or 0 for call in accepted if call.op == "lock.release"
    }


def _is_by_holder(operation: Operation, hold: Operation) -> bool:
    """Return whether the holder made this call. An acquire presents no token, and renews its owner's lock."""
    if operation.op == "lock.acquire":
        return bool(operation.input["owner_id"] == hold.input["owner_id"])
    return fencing_token(operation) == fencing_token(hold)


def _first_release(operations: Iterable[Operation]) -> dict[int, int]:
    """Return, for each token, the earliest time at which it may have been released."""
    earliest: dict[int, int] = {}
    for operation in operations:
        if operation.op == "lock.release" and operation.may_have_happened:
            token = int(operation.input["fencing_token"])
            earliest[token] = min(operation.invoke_ns, earliest.get(token, operation.invoke_ns))
    return earliest


def _ends_ns(hold: Operation, slack_s: float) -> int:
    """Return the earliest time at which a grant or renewal may expire.

    A renewal without `ttl_s` reuses the grant's TTL, and is not checked.
    """
    ttl_s = float(hold.input.get("ttl_s") or 0.0)
    return hold.invoke_ns + int(max(0.0, ttl_s - slack_s) * NS_PER_S)
