"""A member's own stalls: a slow sync, a long step, or a process that was paused.

A member reads nothing while it is stalled, and peers that share its machine or disk may be stalled too. If it
took that time for their silence, a slow disk would cause one election after another, each needing more syncs.
"""

import logging

import pysyncobj.syncobj as core
from prometheus_client import Histogram

from coordination.log.state import ReplicaState

log = logging.getLogger(__name__)

SYNC_SECONDS = Histogram(
    "gaia_raft_sync_seconds",
    "Writing and syncing one batch of the journal",
    buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.15, 0.3, 0.5, 1, 2.5, 10),
)

STALLS_PER_TIMEOUT = 4
"""This many stalls count as one heartbeat timeout, so that a leader that is slow and cut off still steps down."""
LOG_EVERY_S = 10.0


class Stalls(ReplicaState):
    """The measuring of stalls, and their exclusion from the timeouts."""

    def _sync_journal(self) -> float:
        """Sync the journal, and return how many seconds that took."""
        began = core.monotonicTime()
        if not self.journal.sync():
            return 0.0
        sync_s: float = core.monotonicTime() - began
        SYNC_SECONDS.observe(sync_s)
        return sync_s

    def _excuse_stall(self, *, since: float, sync_s: float = 0.0) -> None:
        """Extend the timeouts if `since`, when we last could have read, is long ago. `sync_s` is the disk's part."""
        now, timeout_s = core.monotonicTime(), self._settings.heartbeat_timeout_s
        stalled_s = now - since
        if stalled_s <= timeout_s / 2:
            return
        excused_s = stalled_s - timeout_s / STALLS_PER_TIMEOUT
        if not self._may_campaign:  # a campaign starts only if the deadline has passed in this step
            self._deadline = max(self._deadline, now + self._SyncObj__generateRaftTimeout())
        # Never go past now: what was read after the stall already has a current time.
        self._heard = min(now, self._heard + excused_s)
        for node, responded_at in self._last_response.items():
            self._last_response[node] = min(now, responded_at + excused_s)
        if stalled_s > timeout_s and self._voters:
            self._report_stall(now, stalled_s, sync_s)

    def _report_stall(self, now: float, stalled_s: float, sync_s: float) -> None:
        """Count and log a stall that was long enough for the other voters to give up on this member."""
        self._count("stalls")
        if now - self._stall_logged_at >= LOG_EVERY_S:
            self._stall_logged_at = now
            log.warning(
                "member_stalled", extra={"stalled_s": round(stalled_s, 3), "sync_s": round(sync_s, 3)}
            )
