"""Checks of the event history: it holds what was acknowledged, and every watcher receives all of it."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from itertools import pairwise

from coordination.verify.history import Seen, by_key
from coordination.verify.promises.record import Findings, Record, Result
from coordination.verify.promises.tokens import fencing_token, granted_claims, lease_token

TASK_STEPS = frozenset({"task_enqueued", "task_claimed", "task_requeued", "task_failed", "task_completed"})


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
    for task, granted in granted_claims(record).items():
        for grant in granted:
            looked_at += 1
            if ("task_claimed", task, grant.token) not in facts:
                findings.add(task, f"claim {grant.token} is not in the history", grant.operation)
    for operation in record.operations_of(
        "task.enqueue", "task.complete", "lock.acquire", "session.register"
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
                is_recorded = ("lock_acquired", str(operation.key), fencing_token(operation)) in facts
            case _:
                is_recorded = ("session_registered", str(operation.key), lease_token(operation)) in facts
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
        for key, calls in by_key(record.operations_of(op)).items():
            least = len({repr(call.input[identity]) for call in calls if call.is_ok})
            most = sum(call.may_have_happened for call in calls)
            if not least <= counts[kind, key] <= most:
                findings.add(key, f"{counts[kind, key]} {kind} events, but its calls allow {least} to {most}")


def _check_task_steps(findings: Findings, record: Record) -> None:
    """Report a task of the run that is enqueued again, claimed while claimed, or completed while unclaimed."""
    tasks = by_key(record.operations_of("task.enqueue", "task.claim"))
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
