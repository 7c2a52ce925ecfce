"""The outcome of a run, as text or JSON.

A run holds only if every check held, including the check that there was enough traffic to prove anything.
"""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from coordination.verify.faults import FaultAttempt
from coordination.verify.history import OPS, Operation
from coordination.verify.promises.record import Finding, Result

SUCCESSES_MIN = 5
"""Successes required per kind of operation: a kind that hardly ever succeeded was not really tested."""
RATE_MIN = 1.0
"""Successes required per second, averaged over the run."""
SHOWN_OPERATIONS = 12


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault as the verdict reports it: its times in seconds since the traffic began, and its impact."""

    kind: str
    detail: str
    begin_s: float
    end_s: float
    recovery_s: float | None
    longest_gap_s: float | None
    skipped: str = ""


@dataclass(frozen=True, slots=True)
class Verdict:
    """The full result of one run."""

    run: str
    seed: int
    mode: str
    nodes: int
    network: str
    seconds: float
    folder: str
    counts: Mapping[str, Mapping[str, int]]
    faults: Sequence[Fault]
    results: Sequence[Result]
    notes: Sequence[str] = field(default_factory=tuple)

    @property
    def held(self) -> bool:
        """Whether every check held."""
        return bool(self.results) and all(result.held for result in self.results)

    @property
    def unjudged(self) -> list[str]:
        """The checks that found nothing to judge, and so show nothing."""
        return [result.check for result in self.results if result.held and not result.looked_at]


def counted(operations: Sequence[Operation]) -> dict[str, dict[str, int]]:
    """Count the outcomes of each kind of operation, by HTTP status or as "unknown"."""
    counts = Counter(
        (operation.op, str(operation.status) if operation.is_known else "unknown") for operation in operations
    )
    found: dict[str, dict[str, int]] = {}
    for (op, outcome), count in sorted(counts.items()):
        found.setdefault(op, {})[outcome] = count
    return found


def enough_traffic(operations: Sequence[Operation], seconds: float, ops: Sequence[str] = OPS) -> Result:
    """Check that enough operations succeeded for the other checks to mean something."""
    check = "traffic"
    done = Counter(operation.op for operation in operations if operation.is_ok)
    findings = [
        Finding(check, op, f"succeeded {done[op]} times, fewer than {SUCCESSES_MIN}")
        for op in ops
        if done[op] < SUCCESSES_MIN
    ]
    least = int(seconds * RATE_MIN)
    if done.total() < least:
        findings.append(
            Finding(check, "", f"{done.total()} successes in {seconds:.0f} s, fewer than {least}")
        )
    return Result(check, "there was traffic of every kind, and it succeeded", done.total(), tuple(findings))


def faults_of(
    done: Sequence[FaultAttempt], recoveries: Sequence[tuple[float | None, float | None]], begin_ns: int
) -> list[Fault]:
    """Return the faults with their recovery times, and with times relative to `begin_ns`."""
    return [
        Fault(
            kind=attempt.kind,
            detail=attempt.detail,
            begin_s=round((attempt.begin_ns - begin_ns) / 1e9, 2),
            end_s=round((attempt.end_ns - begin_ns) / 1e9, 2),
            recovery_s=None if recovery is None or attempt.skipped else round(recovery, 3),
            longest_gap_s=None if gap is None or attempt.skipped else round(gap, 3),
            skipped=attempt.skipped,
        )
        for attempt, (recovery, gap) in zip(done, recoveries, strict=True)
    ]


def untried(kinds: Sequence[str], done: Sequence[FaultAttempt]) -> list[str]:
    """Return a note listing the requested faults that never ran, since a short run can hold without them."""
    tried = {attempt.kind for attempt in done if not attempt.skipped}
    left = [kind for kind in kinds if kind not in tried]
    return [f"not tried in this run: {', '.join(left)}"] if left else []


def as_json(verdict: Verdict) -> str:
    """Format `verdict` as one JSON object."""
    return json.dumps(msgspec.to_builtins(verdict) | {"held": verdict.held, "unjudged": verdict.unjudged})


def as_text(verdict: Verdict) -> str:
    """Format `verdict` for a terminal."""
    lines = [
        f"run {verdict.run}: seed {verdict.seed}, {verdict.mode}, {verdict.nodes} nodes",
        f"network by {verdict.network}, {verdict.seconds:.0f} s",
        "",
        "operations",
        *(f"  {op:<18}{_outcomes(counts)}" for op, counts in verdict.counts.items()),
    ]
    if verdict.faults:
        lines += [
            "",
            "faults               begin     end  recovery  longest gap",
            *map(_fault, verdict.faults),
        ]
    lines += ["", "checks", *(line for result in verdict.results for line in _result(result))]
    lines += ["", *verdict.notes]
    if verdict.unjudged:
        lines.append(f"nothing to judge in this run: {', '.join(verdict.unjudged)}")
    lines.append(f"record: {verdict.folder}")
    lines.append(f"{'HELD' if verdict.held else 'BROKEN'}  seed {verdict.seed}")
    return "\n".join(lines)


def _outcomes(counts: Mapping[str, int]) -> str:
    return "  ".join(f"{outcome} {count}" for outcome, count in counts.items())


def _fault(fault: Fault) -> str:
    if fault.skipped:
        return f"  {fault.kind:<18}{fault.begin_s:7.1f}  skipped: {fault.skipped}"
    return (
        f"  {fault.kind:<18}{fault.begin_s:7.1f} {fault.end_s:7.1f} {_seconds(fault.recovery_s)}"
        f"     {_seconds(fault.longest_gap_s)}  {fault.detail}"
    )


def _seconds(value: float | None) -> str:
    return "   never" if value is None else f"{value:6.2f} s"


def _result(result: Result) -> list[str]:
    mark = "BROKEN" if not result.held else "held  " if result.looked_at else "EMPTY "
    lines = [f"  {mark} {result.check:<16}{result.looked_at:>8}  {result.promise}"]
    for finding in result.findings:
        lines.append(f"           {finding.key}: {finding.detail}")
        lines += [
            f"             {_operation(operation)}" for operation in finding.operations[:SHOWN_OPERATIONS]
        ]
        if len(finding.operations) > SHOWN_OPERATIONS:
            lines.append(f"             and {len(finding.operations) - SHOWN_OPERATIONS} more")
    return lines


def _operation(operation: Operation) -> str:
    output: Any = "unknown" if operation.output is None else operation.output
    ended = "…" if operation.return_ns is None else f"{operation.return_ns / 1e9:.4f}"
    return f"p{operation.process} {operation.invoke_ns / 1e9:.4f}–{ended} {operation.op} {operation.input} → {output}"
