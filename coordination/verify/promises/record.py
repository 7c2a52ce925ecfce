"""The input and the output of every check: a run's record, and findings about it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from coordination.verify.history import Operation, Seen, overlapping_processes

FINDINGS_MAX = 20


@dataclass(frozen=True, slots=True)
class Finding:
    """A violated (or undecidable) guarantee: its key, a description, and the operations that show it."""

    check: str
    key: str
    detail: str
    operations: tuple[Operation, ...] = ()


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one check: how many items it examined, and its findings."""

    check: str
    promise: str
    looked_at: int
    findings: tuple[Finding, ...] = ()

    @property
    def held(self) -> bool:
        """Whether the check found nothing wrong."""
        return not self.findings


@dataclass(frozen=True, slots=True)
class Record:
    """Everything recorded during a run.

    - `lease_s`: how long a lease lasts after a heartbeat.
    - `final`: the tasks by id, as the API returned them after healing; None if they were not fetched.
    - `events`: the full event history from where the watchers started; None if it was not fetched.
    - `watched`: the events that the watchers received.
    - `is_drained`: whether the run ended by completing all remaining tasks, so that none may be left open.
    - `chains`: lists of task ids in which each task depends on the previous one.
    - `faults_ns`: when each injected fault began and ended; None if the system's faults are not known.
    """

    operations: Sequence[Operation]
    lease_s: float
    slack_s: float = 0.0
    final: Mapping[str, Mapping[str, Any]] | None = None
    events: Sequence[Seen] | None = None
    watched: Sequence[Seen] = ()
    is_drained: bool = False
    chains: Sequence[Sequence[str]] = ()
    faults_ns: Sequence[Sequence[int]] | None = None

    def operations_of(self, *ops: str) -> list[Operation]:
        """Return the operations of these kinds, in order of invocation."""
        return [operation for operation in self.operations if operation.op in ops]


@dataclass(slots=True)
class Findings:
    """A collector for one check's findings. Beyond FINDINGS_MAX, it only counts them."""

    check: str
    found: list[Finding] = field(default_factory=list)
    more: int = 0

    def add(self, key: str, detail: str, *operations: Operation) -> None:
        """Record a finding, with the operations that show it."""
        if len(self.found) < FINDINGS_MAX:
            self.found.append(Finding(self.check, key, detail, operations))
        else:
            self.more += 1

    def result(self, promise: str, looked_at: int) -> Result:
        """Return the check's result."""
        findings = self.found
        if self.more:
            findings = [*findings, Finding(self.check, "", f"and {self.more} more")]
        return Result(self.check, promise, looked_at, tuple(findings))


def check_record(record: Record) -> Result:
    """Check that each process made one call at a time, which all reasoning about order relies on."""
    findings = Findings("record")
    for first, second in overlapping_processes(record.operations):
        findings.add(
            str(first.process), "a process called again before its last call had returned", first, second
        )
    return findings.result("each client process makes one call at a time", len(record.operations))
