"""A pending request to the log, and the translation of pysyncobj's failure codes into outcomes."""

import logging

from pysyncobj import FAIL_REASON

from coordination.log.contract import Answer, Committed, NotApplied, Outcome, Unknown

log = logging.getLogger(__name__)

NOT_APPLIED = {
    FAIL_REASON.QUEUE_FULL: "the queue of waiting commands is full",
    FAIL_REASON.MISSING_LEADER: "no leader is known at the moment",
    FAIL_REASON.DISCARDED: "its log entry was overwritten by another leader",
    FAIL_REASON.NOT_LEADER: "the member that was asked is no longer the leader",
    FAIL_REASON.REQUEST_DENIED: "the leader refused it",
}
UNKNOWN = {
    FAIL_REASON.LEADER_CHANGED: "the leader changed before it answered",
    FAIL_REASON.UNKNOWN_OUTCOME: "the leader changed, or a snapshot replaced its log entry, before the outcome was known",
}


class PendingRequest:
    """A caller waiting for one outcome, which it gets exactly once and no later than `deadline`.

    `deadline` is on the replica's clock. `is_read` marks a request that appends nothing to the log, and so
    times out as `NotApplied` instead of `Unknown`.
    """

    __slots__ = ("_callback", "deadline", "is_read", "is_settled")

    def __init__(self, callback: Answer, deadline: float, *, is_read: bool = False) -> None:
        self._callback, self.deadline, self.is_read, self.is_settled = callback, deadline, is_read, False

    def settle(self, outcome: Outcome) -> None:
        """Pass `outcome` to the caller. Later calls are ignored."""
        if self.is_settled:
            return
        self.is_settled = True
        try:
            self._callback(outcome)
        except Exception:
            # A bug in a callback must not stop the member: the entry is already applied, and other callers
            # are waiting.
            log.exception("outcome_callback_raised")

    def answer(self, result: object, reason: int) -> None:
        """Settle from pysyncobj's callback arguments: a result and a FAIL_REASON."""
        if reason == FAIL_REASON.SUCCESS:
            self.settle(Committed(result))
        elif reason in NOT_APPLIED:
            self.settle(NotApplied(NOT_APPLIED[reason]))
        else:
            self.settle(Unknown(UNKNOWN.get(reason, f"reason {reason}")))

    def give_up(self, why: str) -> None:
        """Settle without a result: as `NotApplied` for a read, otherwise as `Unknown`."""
        self.settle(NotApplied(why) if self.is_read else Unknown(why))
