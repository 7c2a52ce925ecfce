"""Checks on long polls: lock waiters are served in order, and no waiter sleeps through its turn.

No response says when a request joined a queue, and a fault may rightly delay a waiter or send it to the back.
So these checks judge only stretches without faults, and only delays beyond a margin (see `_Margins`).
"""

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import groupby

from coordination.log.client.links import LOOK_TIMEOUT_S
from coordination.verify.history import NS_PER_S, Operation, Seen, by_key
from coordination.verify.promises.order import reached_before
from coordination.verify.promises.record import Findings, Record, Result
from coordination.verify.promises.tasks import GAP_MARKERS, claimable_tasks

MARGIN_MIN_NS = NS_PER_S * 3 // 10
SLOWEST_CALLS = 2
"""The margin is as long as this many of the slowest call that was under way and did not wait."""
AFTER_FAULT_NS = NS_PER_S
SLOT_NS = NS_PER_S // 10
LOCK_CHANGES = ("lock_acquired", "lock_released", "lock_expired")

type _Offer = Callable[[int], str]
"""Describes what a waiter could have at a revision. It returns "" if there is nothing, or if that is not known."""


def check(record: Record) -> list[Result]:
    """Run the checks, unless the faults are not known: one lost packet can delay a single call for a second."""
    if record.faults_ns is None:
        return []
    margins = _Margins(record)
    return [
        _check_lock_order(record, margins),
        _check_wake_ups(record, margins, "lock.acquire", "lock wake-ups", _lock_offers(record)),
        _check_wake_ups(record, margins, "task.claim", "claim wake-ups", _task_offers(record)),
    ]


class _Margins:
    """How long a long poll may take to join its queue, or to return once it is its turn.

    That depends on how long the other calls took, and so allows for a busy machine and for the after-effects
    of a fault. There is no limit during a fault, or while any call fails or is retried. Nor is there while one
    is so slow that a web process may have given up on a node, which sends its waiters to the back.
    """

    def __init__(self, record: Record) -> None:
        self._by_slot: dict[int, float] = {}
        for begin_ns, end_ns in record.faults_ns or ():
            self._allow(begin_ns, end_ns + AFTER_FAULT_NS, math.inf)
        for call in record.operations:
            if not _is_plain(call):
                self._allow(call.invoke_ns, call.waited_until_ns, math.inf)
            elif not _may_wait(call):
                took_ns = call.waited_until_ns - call.invoke_ns
                is_stalled = took_ns >= LOOK_TIMEOUT_S * NS_PER_S
                self._allow(
                    call.invoke_ns, call.waited_until_ns, math.inf if is_stalled else SLOWEST_CALLS * took_ns
                )

    def _allow(self, begin_ns: int, end_ns: int, margin_ns: float) -> None:
        for slot in _slots(begin_ns, end_ns):
            self._by_slot[slot] = max(margin_ns, self._by_slot.get(slot, MARGIN_MIN_NS))

    def between(self, begin_ns: int, end_ns: int) -> float:
        """Return the margin for that stretch, in nanoseconds. It is infinite if the stretch cannot be judged."""
        return max(self._by_slot.get(slot, MARGIN_MIN_NS) for slot in _slots(begin_ns, end_ns))


def _slots(begin_ns: int, end_ns: int) -> range:
    return range(begin_ns // SLOT_NS, end_ns // SLOT_NS + 1)


def _is_plain(call: Operation) -> bool:
    """Return whether the call was accepted or rejected at its first attempt."""
    return call.is_known and call.status < 429 and call.attempts == 1


def _may_wait(call: Operation) -> bool:
    return bool(call.input.get("wait_s"))


def _check_lock_order(record: Record, margins: _Margins) -> Result:
    """Check that a lock is not granted while a request that began a margin earlier is still waiting for it.

    The response to a wait carries the revision at which it left the queue, with the lock or without.
    """
    findings, looked_at = Findings("lock order"), 0
    for key, calls in by_key(call for call in record.operations if call.op == "lock.acquire").items():
        invoked_ns = [call.invoke_ns for call in calls]
        for first in filter(_may_wait, calls):
            queued_ns = first.invoke_ns + margins.between(first.invoke_ns, first.waited_until_ns)
            for later in calls[
                bisect_left(invoked_ns, queued_ns) : bisect_left(invoked_ns, first.waited_until_ns)
            ]:
                if 0 < _new_token(later) < first.revision:
                    looked_at += 1
                    findings.add(
                        key, f"token {_new_token(later)} passed over an earlier waiter", first, later
                    )
                elif _may_wait(later) and 0 < _new_token(first) < later.revision:
                    looked_at += 1
    return findings.result("waiters get a lock in the order in which they asked", looked_at)


def _new_token(acquire: Operation) -> int:
    """Return the token that an acquire was granted, or 0 if it failed or only renewed its owner's lock."""
    output = acquire.output or {}
    return int(output["fencing_token"]) if acquire.is_ok and not output.get("renewed_count") else 0


def _check_wake_ups(
    record: Record, margins: _Margins, op: str, name: str, offers: Callable[[Operation], _Offer]
) -> Result:
    """Check that no long poll goes on for more than the margin while the same offer stands.

    The writes to the registers serve as a clock: each shows a revision that was current while it ran. A poll
    that passes counts as judged only if it was served after such a write, and could have missed the margin.
    """
    findings, looked_at = Findings(name), 0
    writes = [call for call in record.operations if call.op == "register.write" and call.is_ok]
    invoked_ns = [write.invoke_ns for write in writes]
    for call in record.operations:
        if call.op != op or not _may_wait(call) or not _is_plain(call):
            continue
        during = writes[
            bisect_left(invoked_ns, call.invoke_ns) : bisect_left(invoked_ns, call.waited_until_ns)
        ]
        if missed := _missed_offer(call, offers(call), during, margins):
            looked_at += 1
            findings.add(call.input.get("session_name") or str(call.key), f"slept on although {missed}", call)
        elif call.is_ok and call.key and any(write.revision < call.revision for write in during):
            looked_at += (
                margins.between(call.invoke_ns, call.waited_until_ns) < call.input["wait_s"] * NS_PER_S
            )
    return findings.result(f"a waiting {op} returns once it can be served", looked_at)


def _missed_offer(call: Operation, offer_at: _Offer, writes: Sequence[Operation], margins: _Margins) -> str:
    """Return an offer that certainly stood for more than the margin, according to `writes`, or ""."""
    in_order = sorted(writes, key=lambda write: write.revision)
    for offer, (first, *rest) in groupby(in_order, key=lambda write: offer_at(write.revision)):
        for last in rest if offer else ():
            if last.invoke_ns - first.waited_until_ns > margins.between(call.invoke_ns, last.waited_until_ns):
                return f"{offer} from revision {first.revision} to {last.revision}"
    return ""


def _task_offers(record: Record) -> Callable[[Operation], _Offer]:
    """Return a function that gives a claim's offers: the oldest pending task.

    They end when the claim is granted a task, or its session changes.
    """
    revisions, claimable = claimable_tasks(record)
    reached = reached_before((call, call.revision) for call in record.operations)
    changes = _events_by_subject(record, lambda kind: kind.startswith("session_"))

    def offers(claim: Operation) -> _Offer:
        # An empty response gives the reason of the first attempt, and the session may have changed since.
        is_able = claim.is_ok and (claim.output or {}).get("reason") in (None, "", "nothing_pending")
        later = [seen.index for seen in changes[claim.input["session_name"]] if seen.index > reached(claim)]
        until = min([*later, claim.revision if claim.key else math.inf])

        def offer_at(revision: int) -> str:
            place = bisect_right(revisions, revision)
            is_offered = is_able and place and claimable[place - 1] and revision < until
            return f"task {claimable[place - 1]} was pending" if is_offered else ""

        return offer_at

    return offers


def _lock_offers(record: Record) -> Callable[[Operation], _Offer]:
    """Return a function that gives a lock request's offers: the lock while it is free, or held by its owner."""
    changes = _events_by_subject(record, lambda kind: kind in LOCK_CHANGES)

    def offers(acquire: Operation) -> _Offer:
        events = changes[acquire.key or ""]

        def offer_at(revision: int) -> str:
            if not (place := bisect_right(events, revision, key=lambda seen: seen.index)):
                return ""
            last = events[place - 1]
            if last.kind != "lock_acquired":
                return f"the lock, freed at {last.index}, was free"
            return f"it held token {last.index}" if last.owner == acquire.input["owner_id"] else ""

        return offer_at

    return offers


def _events_by_subject(record: Record, is_wanted: Callable[[str], bool]) -> dict[str, list[Seen]]:
    """Return the events of the wanted kinds since the last gap in the history. Unknown subjects have none."""
    found: dict[str, list[Seen]] = defaultdict(list)
    for seen in record.events or ():
        if seen.kind in GAP_MARKERS:
            found.clear()
        elif is_wanted(seen.kind):
            found[seen.subject].append(seen)
    return found
