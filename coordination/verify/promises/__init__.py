"""The API's guarantees, each as a check on a recorded history. The checks are pure functions.

They rest on two rules about time:

- An operation takes effect at some instant between its invocation and its return. So if one operation
  returned before another was invoked, it took effect first.
- A lock, claim or lease granted or renewed for `ttl_s` lasts at least that long from the *invocation* of the
  call. Deadlines are on the cluster's logical clock, which can run ahead of real time by at most one tick
  interval, and the cluster adds that interval to every deadline. `slack_s` is a further allowance for a
  leader whose tick came late.
"""

from collections.abc import Callable

from coordination.verify.linearizability import STEPS_MAX
from coordination.verify.promises.events import check_facts, check_watchers
from coordination.verify.promises.locks import check_lock_holds, check_lock_tokens
from coordination.verify.promises.record import Record, Result, check_record
from coordination.verify.promises.registers import check_fresh_reads, check_registers
from coordination.verify.promises.sessions import check_lease_tokens, check_leases_last
from coordination.verify.promises.stalls import check_stalls
from coordination.verify.promises.tasks import (
    check_chains,
    check_claims,
    check_claims_last,
    check_completions,
    check_empty_claims,
    check_enqueued,
    check_nothing_lost,
)

CHECKS: tuple[Callable[[Record], Result], ...] = (
    check_fresh_reads,
    check_lock_tokens,
    check_lock_holds,
    check_lease_tokens,
    check_leases_last,
    check_enqueued,
    check_claims,
    check_completions,
    check_claims_last,
    check_empty_claims,
    check_nothing_lost,
    check_watchers,
    check_facts,
    check_stalls,
)


def check(record: Record, *, steps_max: int = STEPS_MAX) -> list[Result]:
    """Run every check on `record`."""
    return [
        check_record(record),
        check_registers(record, steps_max),
        *(run_check(record) for run_check in CHECKS),
        *([check_chains(record)] if record.chains and record.events is not None else []),
    ]
