"""Checks of tasks: each is enqueued once, has one holder at a time, completes once and is never lost."""

from bisect import bisect_right
from itertools import pairwise

from coordination.verify.history import NS_PER_S, Operation, by_key
from coordination.verify.promises.order import DENIALS, check_monotonic, precedes, reached_before
from coordination.verify.promises.record import Findings, Record, Result
from coordination.verify.promises.tokens import Grant, granted_claims, lease_token

GAP_MARKERS = frozenset({"events_forgotten", "projection_reconciled"})
"""The kinds of event which say that earlier events may be missing (docs/api.md, "Missing events")."""


def check_claims(record: Record) -> Result:
    """Check that each claim has one winner, and that claim tokens and attempt numbers increase together."""
    findings = Findings("claims")
    grants = granted_claims(record)
    for task, granted in grants.items():
        winners: dict[int, Grant] = {}
        for grant in granted:
            first = winners.setdefault(grant.token, grant)
            if first is not grant:
                findings.add(task, f"claim {grant.token} has two winners", first.operation, grant.operation)
        by_call = {id(grant.operation): grant.token for grant in granted}
        check_monotonic(
            findings,
            task,
            [grant.operation for grant in granted],
            lambda operation, tokens=by_call: tokens[id(operation)],  # type: ignore[misc]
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
    grants = granted_claims(record)
    done: dict[str, Operation] = {}
    completions = record.operations_of("task.complete")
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
                "a stale token completed it" if precedes(grant.operation, operation) else "claimed again"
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
    completions = by_key(record.operations_of("task.complete"))
    grants = granted_claims(record)
    alive = _alive_until(record)
    for task, granted in grants.items():
        for grant in granted:
            operation = grant.operation
            lasts_ns = int(max(0.0, ttl_s.get(task, 0.0) - record.slack_s) * NS_PER_S)
            ends_ns = min(operation.invoke_ns + lasts_ns, alive.get(int(operation.input["lease_token"]), 0))
            for other in completions.get(task, ()):
                is_ours = int(other.input["claim_token"]) == grant.token and precedes(operation, other)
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
    for operation in record.operations_of("task.enqueue"):
        if operation.is_ok and operation.output is not None and operation.input.get("claim_ttl_s"):
            ttls[str(operation.output["id"])] = float(operation.input["claim_ttl_s"])
    return ttls


def _alive_until(record: Record) -> dict[int, int]:
    """Return, for each lease token, the earliest time at which its lease may have expired."""
    lasts_ns = int(max(0.0, record.lease_s - record.slack_s) * NS_PER_S)
    expiries: dict[int, int] = {}
    for operation in record.operations_of("session.register", "session.heartbeat"):
        if operation.is_ok:
            expiries[lease_token(operation)] = max(
                expiries.get(lease_token(operation), 0), operation.invoke_ns + lasts_ns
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
    for claim in record.operations_of("task.claim"):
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
    tasks = by_key(record.operations_of("task.enqueue", "task.claim"))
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
    enqueues = record.operations_of("task.enqueue")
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
    for operation in record.operations_of("task.claim"):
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
        for operation in record.operations_of("task.enqueue")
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
        for operation in record.operations_of("task.complete")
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
