"""The API's guarantees, each as a check on a recorded history. The checks are pure functions.

They rest on two rules about time:

- An operation takes effect at some instant between its invocation and its return. So if one operation
  returned before another was invoked, it took effect first.
- A lock, claim or lease granted or renewed for `ttl_s` lasts at least that long from the *invocation* of the
  call. Deadlines are on the cluster's logical clock, which can run ahead of real time by at most one tick
  interval, and the cluster adds that interval to every deadline. `slack_s` is a further allowance for a
  leader whose tick came late.
"""

import math
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, groupby, pairwise
from typing import Any

from coordination.verify.history import NS_PER_S, OPS, Operation, Seen, by_key, overlapping_processes
from coordination.verify.linearizability import STEPS_MAX, judge

FINDINGS_MAX = 20
STALL_S = 30
"""How long one kind of call may go unanswered while others succeed.

This is three times the longest stretch measured on a correct cluster, whose web processes were killed 35 times.
"""
DENIALS = frozenset({404, 409, 410, 412})
"""The statuses that tell a caller that it does not hold a lock, lease or claim, or that there is none."""
TASK_STEPS = frozenset({"task_enqueued", "task_claimed", "task_requeued", "task_failed", "task_completed"})
GAP_MARKERS = frozenset({"events_forgotten", "projection_reconciled"})
"""The kinds of event which say that earlier events may be missing (docs/api.md, "Missing events")."""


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


def check(record: Record, *, steps_max: int = STEPS_MAX) -> list[Result]:
    """Run every check on `record`."""
    return [
        check_record(record),
        check_registers(record, steps_max),
        *(run_check(record) for run_check in CHECKS),
        *([check_chains(record)] if record.chains and record.events is not None else []),
    ]


def _operations_of(record: Record, *ops: str) -> list[Operation]:
    return [operation for operation in record.operations if operation.op in ops]


# --- the record itself ---------------------------------------------------------------------------


def check_record(record: Record) -> Result:
    """Check that each process made one call at a time, which all reasoning about order relies on."""
    findings = Findings("record")
    for first, second in overlapping_processes(record.operations):
        findings.add(
            str(first.process), "a process called again before its last call had returned", first, second
        )
    return findings.result("each client process makes one call at a time", len(record.operations))


# --- registers -----------------------------------------------------------------------------------


def check_registers(record: Record, steps_max: int = STEPS_MAX) -> Result:
    """Check that each register's history is linearizable."""
    findings = Findings("registers")
    keys = by_key(_operations_of(record, "register.write", "register.read"))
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
    reads = [read for read in _operations_of(record, "register.read") if read.is_ok]
    for read in reads:
        if read.revision < (known := reached(read)):
            detail = f"read at revision {read.revision}, although a client had already seen revision {known}"
            findings.add(read.key or "", detail, read)
    return findings.result("a linearizable read reflects everything acknowledged before it", len(reads))


# --- locks ---------------------------------------------------------------------------------------


def _token(operation: Operation) -> int:
    """Return the fencing token that a lock operation was granted or presented, or 0 if there is none."""
    if operation.is_ok and operation.op in ("lock.acquire", "lock.renew"):
        assert operation.output is not None
        return int(operation.output["fencing_token"])
    return int(operation.input.get("fencing_token", 0))


def check_lock_tokens(record: Record) -> Result:
    """Check that fencing tokens have one owner, increase, and are rejected once superseded or released."""
    findings = Findings("lock tokens")
    keys = by_key(_operations_of(record, "lock.acquire", "lock.renew", "lock.release"))
    for key, operations in keys.items():
        accepted = [operation for operation in operations if operation.is_ok]
        _check_one_owner(findings, key, accepted)
        _check_monotonic(findings, key, accepted, _token, "a fencing token")
        # Each token's first release counts. A later one would hide everything accepted in between.
        latest_first = sorted(accepted, key=lambda operation: operation.return_ns or 0, reverse=True)
        released = {
            _token(operation): operation for operation in latest_first if operation.op == "lock.release"
        }
        for operation in accepted:
            before = released.get(_token(operation))
            if before is not None and _precedes(before, operation):
                findings.add(
                    key,
                    f"token {_token(operation)} was accepted after it had been released",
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
        first = owners.setdefault(_token(operation), operation)
        if first.input.get("owner_id") != operation.input.get("owner_id"):
            findings.add(key, f"token {_token(operation)} belongs to two owners", first, operation)


def _precedes(first: Operation, second: Operation) -> bool:
    return first.return_ns is not None and first.return_ns < second.invoke_ns


def _check_monotonic(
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


def check_lock_holds(record: Record) -> Result:
    """Check mutual exclusion: during its TTL, a lock is neither granted again nor denied to its holder."""
    findings = Findings("lock holds")
    keys = by_key(_operations_of(record, "lock.acquire", "lock.renew", "lock.release"))
    for key, operations in keys.items():
        released_ns, timeline = _first_release(operations), _Timeline(operations)
        grants = [operation for operation in operations if operation.is_ok and operation.op != "lock.release"]
        for hold in grants:
            token, ends_ns = _token(hold), _ends_ns(hold, record.slack_s)
            for other in timeline.within(hold, ends_ns):
                if released_ns.get(token, ends_ns) <= (other.return_ns or 0):
                    continue
                if other.is_ok and other.op == "lock.acquire" and _token(other) > token:
                    findings.add(key, f"granted again while token {token} held it", hold, other)
                if other.status in DENIALS and _is_by_holder(other, hold) and _precedes(hold, other):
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
        end_ns = void_ns.get(_token(call), math.inf) if call.may_have_happened else call.return_ns or 0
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
    granted = {_token(call): call.return_ns or 0 for call in reversed(accepted)}
    superseded = {older: granted[newer] for older, newer in pairwise(sorted(granted))}
    return superseded | {_token(call): call.return_ns or 0 for call in accepted if call.op == "lock.release"}


def _is_by_holder(operation: Operation, hold: Operation) -> bool:
    """Return whether the holder made this call. An acquire presents no token, and renews its owner's lock."""
    if operation.op == "lock.acquire":
        return bool(operation.input["owner_id"] == hold.input["owner_id"])
    return _token(operation) == _token(hold)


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


# --- sessions ------------------------------------------------------------------------------------


def _lease(operation: Operation) -> int:
    if operation.op == "session.register" and operation.is_ok:
        assert operation.output is not None
        return int(operation.output["lease_token"])
    return int(operation.input.get("lease_token") or 0)


def check_lease_tokens(record: Record) -> Result:
    """Check that lease tokens are granted once, increase, and are rejected once superseded or expired."""
    findings = Findings("lease tokens")
    keys = by_key(_operations_of(record, "session.register", "session.heartbeat"))
    for key, operations in keys.items():
        accepted = [operation for operation in operations if operation.is_ok]
        _check_monotonic(findings, key, accepted, _lease, "a lease token")
        registered = [operation for operation in accepted if operation.op == "session.register"]
        _check_granted_once(findings, key, registered)
        granted = {_lease(operation) for operation in registered}
        for operation in accepted:
            if operation.op == "session.heartbeat" and granted and _lease(operation) not in granted:
                findings.add(
                    key, f"lease token {_lease(operation)} was accepted but never granted", operation
                )
    _check_expired_leases(findings, record)
    return findings.result(
        "a lease token grows with every takeover and is void once overtaken or expired",
        sum(map(len, keys.values())),
    )


def reached_before(revisions: Iterable[tuple[Operation, int]]) -> Callable[[Operation], int]:
    """Return a function that gives the highest of these revisions that returned before a call began, or 0."""
    returned = sorted((operation.return_ns or 0, revision) for operation, revision in revisions)
    returned_ns = [at_ns for at_ns, _ in returned]
    highest = list(accumulate((revision for _, revision in returned), max, initial=0))
    return lambda call: highest[bisect_left(returned_ns, call.invoke_ns)]


def _check_expired_leases(findings: Findings, record: Record) -> None:
    """Report claims granted, and heartbeats accepted, after the revision at which their lease expired.

    A claim's token is its revision. A heartbeat has none, but follows every claim that returned before it began.
    """
    expiries: dict[str | None, list[int]] = defaultdict(list)
    for seen in record.events or ():
        if seen.kind == "session_expired":
            expiries[seen.subject].append(seen.index)
    grants = [grant for granted in _grants(record).values() for grant in granted]
    grants.sort(key=lambda grant: grant.operation.return_ns or 0)
    reached = reached_before((grant.operation, grant.token) for grant in grants)
    uses = [(grant.operation.input.get("session_name"), grant.token, grant.operation) for grant in grants] + [
        (call.key, reached(call), call) for call in _operations_of(record, "session.heartbeat") if call.is_ok
    ]
    for name, revision, call in uses:
        if any(_lease(call) < expiry < revision for expiry in expiries[name]):
            findings.add(str(name), f"lease {_lease(call)} had expired and a {call.op} was accepted", call)


def _check_granted_once(findings: Findings, key: str, registered: Iterable[Operation]) -> None:
    """Report lease tokens granted twice, except to a session that resumes by presenting its token."""
    grants: dict[int, Operation] = {}
    for operation in registered:
        if operation.input.get("lease_token") != _lease(operation):
            first = grants.setdefault(_lease(operation), operation)
            if first is not operation:
                findings.add(key, f"lease token {_lease(operation)} was granted twice", first, operation)


def check_leases_last(record: Record) -> Result:
    """Check that a session whose lease is still running is neither taken over nor treated as expired."""
    findings = Findings("leases last")
    keys = by_key(_operations_of(record, "session.register", "session.heartbeat"))
    lasts_ns = int(max(0.0, record.lease_s - record.slack_s) * NS_PER_S)
    for key, operations in keys.items():
        timeline = _Timeline(operations)
        for operation in [operation for operation in operations if operation.is_ok]:
            for other in timeline.within(operation, operation.invoke_ns + lasts_ns):
                if other.is_ok and _lease(other) > _lease(operation):
                    findings.add(
                        key, f"lease {_lease(operation)} was live and was taken over", operation, other
                    )
                if (
                    other.status in DENIALS
                    and _lease(other) == _lease(operation)
                    and _precedes(operation, other)
                ):
                    findings.add(
                        key,
                        f"lease {_lease(operation)} was live and a {other.op} was refused",
                        operation,
                        other,
                    )
    # A worker usually hears of its expiry from a claim, and then sends no further heartbeat.
    for claim in [claim for claim in _operations_of(record, "task.claim") if claim.status in DENIALS]:
        key = claim.input.get("session_name", "")
        for operation in keys.get(key, ()):
            is_live = _precedes(operation, claim) and (claim.return_ns or 0) < operation.invoke_ns + lasts_ns
            if operation.is_ok and _lease(operation) == _lease(claim) and is_live:
                findings.add(
                    key, f"lease {_lease(operation)} was live and a claim was refused", operation, claim
                )
    return findings.result(
        "no session whose heartbeats were acknowledged within its lease is expired",
        sum(map(len, keys.values())),
    )


class _Timeline:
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


# --- tasks ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Grant:
    token: int
    attempt: int
    operation: Operation


def _grants(record: Record) -> dict[str, list[_Grant]]:
    """Return the granted claims by task, in order of invocation."""
    grants: dict[str, list[_Grant]] = defaultdict(list)
    for operation in _operations_of(record, "task.claim"):
        if operation.is_ok and operation.output is not None:
            for task in operation.output.get("tasks", ()):
                grants[task["id"]].append(_Grant(int(task["claim_token"]), int(task["attempt"]), operation))
    return grants


def check_claims(record: Record) -> Result:
    """Check that each claim has one winner, and that claim tokens and attempt numbers increase together."""
    findings = Findings("claims")
    grants = _grants(record)
    for task, granted in grants.items():
        winners: dict[int, _Grant] = {}
        for grant in granted:
            first = winners.setdefault(grant.token, grant)
            if first is not grant:
                findings.add(task, f"claim {grant.token} has two winners", first.operation, grant.operation)
        token_of = {id(grant.operation): grant.token for grant in granted}
        _check_monotonic(
            findings,
            task,
            [grant.operation for grant in granted],
            lambda operation, tokens=token_of: tokens[id(operation)],  # type: ignore[misc]
            "a claim token",
        )
        ordered = sorted(winners.values(), key=lambda grant: grant.token)
        for before, after in pairwise(ordered):
            if after.attempt <= before.attempt:
                findings.add(
                    task,
                    f"attempt {after.attempt} has a newer token than attempt {before.attempt}",
                    before.operation,
                    after.operation,
                )
    return findings.result(
        "each claim of a task has one winner, and its token grows", sum(map(len, grants.values()))
    )


def check_completions(record: Record) -> Result:
    """Check that a task is completed once, with its newest claim token, and never claimed afterwards."""
    findings = Findings("completions")
    grants = _grants(record)
    done: dict[str, Operation] = {}
    completions = _operations_of(record, "task.complete")
    for operation in completions:
        if not operation.is_ok or operation.key is None:
            continue
        token = int(operation.input["claim_token"])
        first = done.setdefault(operation.key, operation)
        if int(first.input["claim_token"]) != token:
            findings.add(operation.key, "completed twice, with two tokens", first, operation)
        granted = grants.get(operation.key, [])
        if all(grant.token != token for grant in granted):
            findings.add(operation.key, f"completed with token {token}, which nobody was granted", operation)
        newer = [grant for grant in granted if grant.token > token]
        for grant in newer[:1]:
            problem = (
                "a stale token completed it" if _precedes(grant.operation, operation) else "claimed again"
            )
            findings.add(
                operation.key,
                f"{problem}: token {grant.token} is newer than {token}",
                grant.operation,
                operation,
            )
    return findings.result(
        "a completion is accepted only with the current token, and a completed task is never claimed again",
        len(completions),
    )


def check_claims_last(record: Record) -> Result:
    """Check that, until a claim expires, its completion is not rejected and its task is not reassigned."""
    findings = Findings("claims last")
    ttl_s = _claim_ttls(record)
    completions = by_key(_operations_of(record, "task.complete"))
    grants = _grants(record)
    alive = _alive_until(record)
    for task, granted in grants.items():
        for grant in granted:
            operation = grant.operation
            lasts_ns = int(max(0.0, ttl_s.get(task, 0.0) - record.slack_s) * NS_PER_S)
            ends_ns = min(operation.invoke_ns + lasts_ns, alive.get(int(operation.input["lease_token"]), 0))
            for other in completions.get(task, ()):
                is_ours = int(other.input["claim_token"]) == grant.token and _precedes(operation, other)
                if is_ours and other.status in DENIALS and (other.return_ns or 0) < ends_ns:
                    findings.add(
                        task, f"claim {grant.token} was refused before its time was over", operation, other
                    )
            for later in granted:
                ends = later.operation.return_ns or 0
                if later.token > grant.token and operation.invoke_ns < ends < ends_ns:
                    findings.add(
                        task, f"given away while claim {grant.token} held it", operation, later.operation
                    )
    return findings.result(
        "a claim of a live session is neither refused nor given away before its time",
        sum(map(len, grants.values())),
    )


def _claim_ttls(record: Record) -> dict[str, float]:
    """Return each task's claim TTL, taken from the request that enqueued it."""
    ttls = {}
    for operation in _operations_of(record, "task.enqueue"):
        if operation.is_ok and operation.output is not None and operation.input.get("claim_ttl_s"):
            ttls[str(operation.output["id"])] = float(operation.input["claim_ttl_s"])
    return ttls


def _alive_until(record: Record) -> dict[int, int]:
    """Return, for each lease token, the earliest time at which its lease may have expired."""
    lasts_ns = int(max(0.0, record.lease_s - record.slack_s) * NS_PER_S)
    expiries: dict[int, int] = {}
    for operation in _operations_of(record, "session.register", "session.heartbeat"):
        if operation.is_ok:
            expiries[_lease(operation)] = max(
                expiries.get(_lease(operation), 0), operation.invoke_ns + lasts_ns
            )
    return expiries


def check_empty_claims(record: Record) -> Result:
    """Check that no task was claimable at the revision at which a claim found nothing pending.

    That is the revision of its response, or a later one that any client had seen before the claim was invoked.
    A session that can take no task is given another reason, and is not checked.
    """
    findings = Findings("empty claims")
    revisions, claimable = claimable_tasks(record)
    reached = reached_before((operation, operation.revision) for operation in record.operations)
    looked_at = 0
    for claim in _operations_of(record, "task.claim"):
        if not claim.revision or (claim.output or {}).get("reason") != "nothing_pending":
            continue
        revision = max(claim.revision, reached(claim))
        if place := bisect_right(revisions, revision):
            looked_at += 1
            if task := claimable[place - 1]:
                findings.add(task, f"pending at revision {revision}, but a claim found nothing", claim)
    return findings.result("a claim finds nothing only if no task is pending", looked_at)


def claimable_tasks(record: Record) -> tuple[list[int], list[str]]:
    """Return the revision of each event since the last gap, and a task that was claimable after it, or "".

    This relies on the traffic: every worker suits every task in the history, and no such task has a delay, a
    dependency, or a failed attempt that would start a back-off.
    """
    tasks = by_key(_operations_of(record, "task.enqueue", "task.claim"))
    pending: dict[str, None] = {}
    revisions: list[int] = []
    claimable: list[str] = []
    for seen in record.events or ():
        if seen.kind in GAP_MARKERS:
            pending, revisions, claimable = {}, [], []
        elif seen.kind in ("task_enqueued", "task_requeued") and seen.subject in tasks:
            pending[seen.subject] = None
        else:
            pending.pop(seen.subject, None)
        revisions.append(seen.index)
        claimable.append(next(iter(pending), ""))
    return revisions, claimable


def check_enqueued(record: Record) -> Result:
    """Check that an idempotency_key yields one task, and that every claimed task was enqueued."""
    findings = Findings("enqueued once")
    enqueues = _operations_of(record, "task.enqueue")
    ids: dict[str, Operation] = {}
    invoked: dict[str, int] = {}
    for operation in enqueues:
        name = operation.input["idempotency_key"]
        invoked.setdefault(name, operation.invoke_ns)
        if operation.is_ok and operation.output is not None:
            first = ids.setdefault(name, operation)
            assert first.output is not None
            if first.output["id"] != operation.output["id"]:
                findings.add(name, "one idempotency_key became two tasks", first, operation)
    for operation in _operations_of(record, "task.claim"):
        for task in (operation.output or {}).get("tasks", ()):
            name = (task.get("task_data") or {}).get("name")
            if name is None:
                continue
            enqueued = ids.get(name)
            if enqueued is not None and enqueued.output is not None and enqueued.output["id"] != task["id"]:
                findings.add(name, "claimed under another id than it was enqueued with", enqueued, operation)
            if invoked.get(name, (operation.return_ns or 0) + 1) > (operation.return_ns or 0):
                findings.add(name, "claimed before it was enqueued", operation)
    return findings.result("an idempotency_key is one task, and no task comes from nowhere", len(enqueues))


def check_nothing_lost(record: Record) -> Result:
    """Check that every acknowledged task and completion is present at the end."""
    findings = Findings("nothing lost")
    final = record.final
    if final is None:
        return findings.result(
            "no acknowledged task or completion is lost (the final tasks were not fetched)", 0
        )
    acknowledged = [
        operation
        for operation in _operations_of(record, "task.enqueue")
        if operation.is_ok and operation.output is not None
    ]
    for operation in acknowledged:
        assert operation.output is not None
        task = str(operation.output["id"])
        if task not in final:
            findings.add(task, "acknowledged, but missing at the end", operation)
        elif record.is_drained and final[task]["status"] != "completed":
            findings.add(
                task, f"{final[task]['status']} at the end, when all tasks should be completed", operation
            )
    completed = [
        operation
        for operation in _operations_of(record, "task.complete")
        if operation.is_ok and operation.key is not None
    ]
    for operation in completed:
        status = final.get(operation.key or "", {}).get("status", "not there")
        if status != "completed":
            findings.add(
                operation.key or "",
                f"its completion was acknowledged, but at the end it is {status}",
                operation,
            )
    names: dict[str, str] = {}
    for task, row in final.items():
        other = names.setdefault(str(row["idempotency_key"]), task)
        if other != task:
            findings.add(str(row["idempotency_key"]), f"two tasks in the end: {other} and {task}")
    return findings.result("no acknowledged task or completion is lost", len(acknowledged) + len(completed))


# --- events --------------------------------------------------------------------------------------


def check_watchers(record: Record) -> Result:
    """Check that all watchers received the same events in order, without gaps or duplicates."""
    findings = Findings("watchers")
    watchers: dict[str, list[Seen]] = defaultdict(list)
    for seen in record.watched:
        watchers[seen.watcher].append(seen)
    history = list(record.events or ())
    for before, after in pairwise(history):
        if (after.index, after.sequence) <= (before.index, before.sequence):
            findings.add("events", f"{_describe(after)} comes after {_describe(before)}")
    for name, received in watchers.items():
        for before, after in pairwise(received):
            if (after.index, after.sequence) <= (before.index, before.sequence):
                findings.add(name, f"{_describe(after)} was received after {_describe(before)}")
        if record.events is not None:
            _compare_events(findings, name, received, history)
    return findings.result(
        "events come in order, none is missing or duplicated, and every watcher receives the same",
        len(record.watched) + len(history),
    )


def _describe(seen: Seen) -> str:
    return f"{seen.index}.{seen.sequence} ({seen.kind} {seen.subject})"


def _compare_events(findings: Findings, name: str, received: Sequence[Seen], history: Sequence[Seen]) -> None:
    """Report the differences between the events that a watcher received and the full history."""
    expected = {(seen.index, seen.sequence): seen for seen in history}
    received_at = {(seen.index, seen.sequence): seen for seen in received}
    for place, seen in expected.items():
        if place not in received_at:
            findings.add(name, f"did not receive {_describe(seen)}")
        elif received_at[place].digest != seen.digest:
            findings.add(name, f"received different content for {_describe(seen)}")
    for place, seen in received_at.items():
        if place not in expected:
            findings.add(name, f"received {_describe(seen)}, which is not in the history")


def check_facts(record: Record) -> Result:
    """Check that each acknowledged operation has its event, at the revision equal to any token granted."""
    findings = Findings("facts")
    if record.events is None:
        return findings.result(
            "what was acknowledged is in the history of events (the events were not fetched)", 0
        )
    facts = {(seen.kind, seen.subject, seen.index) for seen in record.events}
    subjects = {(seen.kind, seen.subject) for seen in record.events}
    looked_at = 0
    for task, granted in _grants(record).items():
        for grant in granted:
            looked_at += 1
            if ("task_claimed", task, grant.token) not in facts:
                findings.add(task, f"claim {grant.token} is not in the history", grant.operation)
    for operation in _operations_of(
        record, "task.enqueue", "task.complete", "lock.acquire", "session.register"
    ):
        if not operation.is_ok or operation.output is None:
            continue
        looked_at += 1
        match operation.op:
            case "task.enqueue":
                is_recorded = ("task_enqueued", str(operation.output["id"])) in subjects
            case "task.complete":
                is_recorded = ("task_completed", str(operation.key)) in subjects
            case "lock.acquire":
                is_recorded = ("lock_acquired", str(operation.key), _token(operation)) in facts
            case _:
                is_recorded = ("session_registered", str(operation.key), _lease(operation)) in facts
        if not is_recorded:
            findings.add(
                str(operation.key), f"an acknowledged {operation.op} is not in the history", operation
            )
    _check_event_counts(findings, record)
    _check_event_order(findings, record.events)
    _check_task_steps(findings, record)
    return findings.result("what was acknowledged is in the history of events, once", looked_at)


def _check_event_counts(findings: Findings, record: Record) -> None:
    """Report keys with fewer events than acknowledged changes, or more than can have happened.

    No response reveals a lost or repeated write that is overwritten before anybody reads it.
    """
    counts = Counter((seen.kind, seen.subject) for seen in record.events or ())
    for op, kind, identity in (
        ("register.write", "session_updated", "value"),
        ("lock.release", "lock_released", "fencing_token"),
        ("task.complete", "task_completed", "claim_token"),
    ):
        for key, calls in by_key(_operations_of(record, op)).items():
            least = len({repr(call.input[identity]) for call in calls if call.is_ok})
            most = sum(call.may_have_happened for call in calls)
            if not least <= counts[kind, key] <= most:
                findings.add(key, f"{counts[kind, key]} {kind} events, but its calls allow {least} to {most}")


def _check_task_steps(findings: Findings, record: Record) -> None:
    """Report a task of the run that is enqueued again, claimed while claimed, or completed while unclaimed."""
    tasks = by_key(_operations_of(record, "task.enqueue", "task.claim"))
    steps: dict[str, list[Seen]] = defaultdict(list)
    for seen in record.events or ():
        if seen.kind in TASK_STEPS and seen.subject in tasks:
            steps[seen.subject].append(seen)
    for task, events in steps.items():
        for before, after in pairwise(events):
            forbidden = "task_claimed" if before.kind == "task_claimed" else "task_completed"
            if after.kind in ("task_enqueued", forbidden):
                findings.add(task, f"{_describe(after)} directly after {_describe(before)}")


def _check_event_order(findings: Findings, events: Sequence[Seen]) -> None:
    """Report a lock acquired while it was held, and a task claimed or completed after its completion."""
    held: dict[str, Seen] = {}
    completed: dict[str, Seen] = {}
    for seen in events:
        match seen.kind:
            case "lock_acquired":
                if seen.subject in held:
                    findings.add(
                        seen.subject, f"acquired at {_describe(held[seen.subject])} and at {_describe(seen)}"
                    )
                held[seen.subject] = seen
            case "lock_released" | "lock_expired":
                held.pop(seen.subject, None)
            case "task_completed" | "task_claimed":
                if seen.subject in completed:
                    findings.add(
                        seen.subject, f"{_describe(seen)} after {_describe(completed[seen.subject])}"
                    )
                if seen.kind == "task_completed":
                    completed[seen.subject] = seen


def check_chains(record: Record) -> Result:
    """Check that no task is claimed before its dependency completes, and that every chain finishes."""
    findings = Findings("dependencies")
    depends_on = {task: before for chain in record.chains for before, task in pairwise(chain)}
    completed: set[str] = set()
    retried: set[str] = set()
    for seen in record.events or ():
        before = depends_on.get(seen.subject)
        if seen.kind == "task_completed":
            completed.add(seen.subject)
        elif seen.kind == "task_retried":
            retried.add(seen.subject)
        elif seen.kind == "task_claimed" and before is not None and before not in completed:
            findings.add(seen.subject, f"claimed at {seen.index}, before {before} was completed")
    done = completed & retried
    for number, chain in enumerate(record.chains, start=1):
        if not chain or not done.issuperset(chain):
            findings.add(f"chain {number}", f"not all tasks were retried and completed: {', '.join(chain)}")
    return findings.result(
        "a task waits for its dependencies, even after a retry, and then runs",
        sum(map(len, record.chains)),
    )


# --- progress ------------------------------------------------------------------------------------


def check_stalls(record: Record) -> Result:
    """Check that no kind of call goes unanswered for STALL_S seconds in which other calls succeed.

    Every call needs a quorum and PostgreSQL, so a success shows that both were there in that second. A
    rejection is an answer, because a lock or a session's name can rightly stay taken for as long as faults go on.
    """
    findings = Findings("stalls")
    healthy = {_last_second(operation) for operation in record.operations if operation.is_ok}
    for op in OPS:
        for stall in _unanswered_seconds(_operations_of(record, op), healthy):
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
