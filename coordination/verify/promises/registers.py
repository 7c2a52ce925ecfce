"""Checks of reads: registers are linearizable, and no read is stale."""

from coordination.verify.history import by_key
from coordination.verify.linearizability import STEPS_MAX, judge
from coordination.verify.promises.order import reached_before
from coordination.verify.promises.record import Findings, Record, Result


def check_registers(record: Record, steps_max: int = STEPS_MAX) -> Result:
    """Check that each register's history is linearizable."""
    findings = Findings("registers")
    keys = by_key(record.operations_of("register.write", "register.read"))
    for key, operations in keys.items():
        judgement = judge(operations, steps_max=steps_max)
        if judgement.is_linearizable is None:
            findings.add(key, f"not decided within {judgement.steps} steps of the search")
        elif not judgement.is_linearizable:
            findings.add(key, "no order of these operations explains the values read", *judgement.witness)
        for operation in operations:
            if operation.op == "register.read" and operation.status == 404:
                findings.add(key, "not found, although its creation was acknowledged", operation)
    looked_at = sum(map(len, keys.values()))
    return findings.result("reads and writes of a register are linearizable", looked_at)


def check_fresh_reads(record: Record) -> Result:
    """Check that a linearizable read reflects the revision of every call that returned before it began.

    A register's values rarely show a stale read, because its write waits for the projection before it returns.
    Claims, completions and lock operations do not wait.
    """
    findings = Findings("fresh reads")
    reached = reached_before((call, call.revision) for call in record.operations if call.revision)
    reads = [read for read in record.operations_of("register.read") if read.is_ok]
    for read in reads:
        if read.revision < (known := reached(read)):
            detail = f"read at revision {read.revision}, although a client had already seen revision {known}"
            findings.add(read.key or "", detail, read)
    return findings.result("a linearizable read reflects everything acknowledged before it", len(reads))
