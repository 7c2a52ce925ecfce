"""The fencing, lease and claim tokens that an operation was granted or presented."""

from collections import defaultdict
from dataclasses import dataclass

from coordination.verify.history import Operation
from coordination.verify.promises.record import Record


def fencing_token(operation: Operation) -> int:
    """Return the fencing token that a lock operation was granted or presented, or 0 if there is none."""
    if operation.is_ok and operation.op in ("lock.acquire", "lock.renew"):
        assert operation.output is not None
        return int(operation.output["fencing_token"])
    return int(operation.input.get("fencing_token", 0))


def lease_token(operation: Operation) -> int:
    """Return the lease token that an operation was granted or presented, or 0 if there is none."""
    if operation.op == "session.register" and operation.is_ok:
        assert operation.output is not None
        return int(operation.output["lease_token"])
    return int(operation.input.get("lease_token") or 0)


@dataclass(frozen=True, slots=True)
class Grant:
    """One task that a claim was granted."""

    token: int
    attempt: int
    operation: Operation


def granted_claims(record: Record) -> dict[str, list[Grant]]:
    """Return the granted claims by task, in order of invocation."""
    grants: dict[str, list[Grant]] = defaultdict(list)
    for operation in record.operations_of("task.claim"):
        if operation.is_ok and operation.output is not None:
            for task in operation.output.get("tasks", ()):
                grants[task["id"]].append(Grant(int(task["claim_token"]), int(task["attempt"]), operation))
    return grants
