"""Handling of a full disk: the member steps down, goes silent, and resumes by itself once there is space.

The batch that did not fit was rolled back on disk and never acknowledged. It stays in the journal's buffer,
so once it can be written, the episode looks like a slow disk. Until then incoming messages are dropped,
because any response would promise something that is not durable. The applied state can still be read.
"""

import logging
import math

import pysyncobj.syncobj as core
from pysyncobj.node import Node

from coordination.log import wire
from coordination.log.disk import DiskFull
from coordination.log.state import FOLLOWER, LEADER, ReplicaState

log = logging.getLogger(__name__)

RETRY_S = 0.5


class DiskFullHandling(ReplicaState):
    """The handlers for entering and leaving the disk-full state."""

    full = ""
    """The error message while the disk is full, otherwise empty."""
    _full_retry_at = math.inf
    _wanted_bytes = 0

    def _on_disk_full(self, error: DiskFull) -> None:
        """Step down, ask the best follower to take over, and fail all pending requests."""
        if not self.full:
            self._count("disk_full")
            log.error("disk_full", extra={"node": self.identity.node_id, "reason": str(error)})
        self.full, self._wanted_bytes = str(error), error.size_bytes
        self._full_retry_at = core.monotonicTime() + RETRY_S
        successor = self._successor() if self._state == LEADER else None
        self._SyncObj__setState(FOLLOWER)
        self._fail_requests()
        self._outbox.discard()
        if successor is not None:
            self._outbox.send_now(successor, wire.TimeoutNow(self.raftCurrentTerm))

    def _successor(self) -> Node | None:
        """Return the connected follower with the highest match index, if any."""
        candidates = [node for node in self._connected & self._others if self.counts(node)]
        return max(candidates, key=lambda node: self._match[node], default=None)

    def _is_disk_writable(self) -> bool:
        """Return whether the disk is writable. While it is full, retry the pending sync every RETRY_S."""
        if not self.full:
            return True
        now = core.monotonicTime()
        if now < self._full_retry_at:
            return False
        self._full_retry_at = now + RETRY_S
        try:
            had_batch = self.journal.sync()
        except DiskFull as error:
            self.full = str(error)
            return False
        # Without a batch, the sync proves nothing. A member that resumed without room for the leader's snapshot
        # would be sent it again and again, and its responses would keep in office a leader that cannot commit.
        if not had_batch and not self._disk.has_room(self._wanted_bytes):
            return False
        log.info("disk_has_room", extra={"node": self.identity.node_id})
        self.full, self._full_retry_at = "", math.inf
        self._deadline = now + self._SyncObj__generateRaftTimeout() if self._voters else -math.inf
        return True
