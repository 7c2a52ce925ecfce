"""Checks of sessions: lease tokens, and leases that last as long as promised."""

from collections import defaultdict
from collections.abc import Iterable

from coordination.verify.history import NS_PER_S, Operation, by_key
from coordination.verify.promises.order import DENIALS, Timeline, check_monotonic, precedes, reached_before
from coordination.verify.promises.record import Findings, Record, Result
from coordination.verify.promises.tokens import granted_claims, lease_token


def check_lease_tokens(record: Record) -> Result:
    """Check that lease tokens are granted once, increase, and are rejected once superseded or expired."""
    findings = Findings("lease tokens")
    keys = by_key(record.operations_of("session.register", "session.heartbeat"))
    for key, operations in keys.items():
        accepted = [operation for operation in operations if operation.is_ok]
        check_monotonic(findings, key, accepted, lease_token, "a lease token")
        registered = [operation for operation in accepted if operation.op == "session.register"]
        _check_granted_once(findings, key, registered)
        granted = {lease_token(operation) for operation in registered}
        for operation in accepted:
            if operation.op == "session.heartbeat" and granted and lease_token(operation) not in granted:
                findings.add(
                    key, f"lease token {lease_token(operation)} was accepted but never granted", operation
                )
    _check_expired_leases(findings, record)
    return findings.result(
        "a lease token grows with every takeover and is void once overtaken or expired",
        sum(map(len, keys.values())),
    )


def _check_expired_leases(findings: Findings, record: Record) -> None:
    """Report claims granted, and heartbeats accepted, after the revision at which their lease expired.

    A claim's token is its revision. A heartbeat has none, but follows every claim that returned before it began.
    """
    expiries: dict[str | None, list[int]] = defaultdict(list)
    for seen in record.events or ():
        if seen.kind == "session_expired":
            expiries[seen.subject].append(seen.index)
    grants = [grant for granted in granted_claims(record).values() for grant in granted]
    grants.sort(key=lambda grant: grant.operation.return_ns or 0)
    reached = reached_before((grant.operation, grant.token) for grant in grants)
    uses = [(grant.operation.input.get("session_name"), grant.token, grant.operation) for grant in grants] + [
        (call.key, reached(call), call) for call in record.operations_of("session.heartbeat") if call.is_ok
    ]
    for name, revision, call in uses:
        if any(lease_token(call) < expiry < revision for expiry in expiries[name]):
            findings.add(
                str(name), f"lease {lease_token(call)} had expired and a {call.op} was accepted", call
            )


def _check_granted_once(findings: Findings, key: str, registered: Iterable[Operation]) -> None:
    """Report lease tokens granted twice, except to a session that resumes by presenting its token."""
    grants: dict[int, Operation] = {}
    for operation in registered:
        if operation.input.get("lease_token") != lease_token(operation):
            first = grants.setdefault(lease_token(operation), operation)
            if first is not operation:
                findings.add(key, f"lease token {lease_token(operation)} was granted twice", first, operation)


def check_leases_last(record: Record) -> Result:
    """Check that a session whose lease is still running is neither taken over nor treated as expired."""
    findings = Findings("leases last")
    keys = by_key(record.operations_of("session.register", "session.heartbeat"))
    lasts_ns = int(max(0.0, record.lease_s - record.slack_s) * NS_PER_S)
    for key, operations in keys.items():
        timeline = Timeline(operations)
        for operation in [operation for operation in operations if operation.is_ok]:
            for other in timeline.within(operation, operation.invoke_ns + lasts_ns):
                if other.is_ok and lease_token(other) > lease_token(operation):
                    findings.add(
                        key, f"lease {lease_token(operation)} was live and was taken over", operation, other
                    )
                if (
                    other.status in DENIALS
                    and lease_token(other) == lease_token(operation)
                    and precedes(operation, other)
                ):
                    findings.add(
                        key,
                        f"lease {lease_token(operation)} was live and a {other.op} was refused",
                        operation,
                        other,
                    )
    # A worker usually hears of its expiry from a claim, and then sends no further heartbeat.
    for claim in [claim for claim in record.operations_of("task.claim") if claim.status in DENIALS]:
        key = claim.input.get("session_name", "")
        for operation in keys.get(key, ()):
            is_live = precedes(operation, claim) and (claim.return_ns or 0) < operation.invoke_ns + lasts_ns
            if operation.is_ok and lease_token(operation) == lease_token(claim) and is_live:
                findings.add(
                    key, f"lease {lease_token(operation)} was live and a claim was refused", operation, claim
                )
    return findings.result(
        "no session whose heartbeats were acknowledged within its lease is expired",
        sum(map(len, keys.values())),
    )
