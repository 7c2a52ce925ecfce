"""The check of progress: no kind of call goes unanswered while others succeed."""

from collections.abc import Sequence
from itertools import groupby

from coordination.verify.history import NS_PER_S, OPS, Operation
from coordination.verify.promises.record import Findings, Record, Result

STALL_S = 30
"""How long one kind of call may go unanswered while others succeed.

This is three times the longest stretch measured on a correct cluster, whose web processes were killed 35 times.
"""


def check_stalls(record: Record) -> Result:
    """Check that no kind of call goes unanswered for STALL_S seconds in which other calls succeed.

    Every call needs a quorum and PostgreSQL, so a success shows that both were there in that second. A
    rejection is an answer, because a lock or a session's name can rightly stay taken for as long as faults go on.
    """
    findings = Findings("stalls")
    healthy = {_last_second(operation) for operation in record.operations if operation.is_ok}
    for op in OPS:
        for stall in _unanswered_seconds(record.operations_of(op), healthy):
            if len(stall) >= STALL_S:
                begin_s = record.operations[0].invoke_ns // NS_PER_S
                span = f"from {stall[0] - begin_s} s to {stall[-1] - begin_s} s"
                findings.add(
                    op, f"no answer {span}, although other calls succeeded in {len(stall)} of those seconds"
                )
    return findings.result("no kind of call stalls while others succeed", len(record.operations))


def _unanswered_seconds(calls: Sequence[Operation], healthy: set[int]) -> list[list[int]]:
    """Return, for each stretch without an answer, the `healthy` seconds in which one of `calls` was under way."""
    answered = {_last_second(call) for call in calls if call.is_known and call.status < 500}
    under_way = {
        second for call in calls for second in range(call.invoke_ns // NS_PER_S, _last_second(call) + 1)
    }
    stretches = groupby(sorted(under_way), key=lambda second: second in answered)
    return [sorted(healthy.intersection(seconds)) for is_answered, seconds in stretches if not is_answered]


def _last_second(call: Operation) -> int:
    """Return the last second on the history's clock in which the client is known to have waited for `call`."""
    return call.waited_until_ns // NS_PER_S
