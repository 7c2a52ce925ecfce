"""Log compaction: taking snapshots, trimming the journal, and sending snapshots to followers that lag."""

import logging
import math

import pysyncobj.syncobj as core
from pysyncobj import FAIL_REASON
from pysyncobj.node import Node

from coordination.log import identity, members, snapshot, wire
from coordination.log.disk import DiskFull
from coordination.log.state import LEADER, OutgoingSnapshot, ReplicaState

log = logging.getLogger(__name__)

RETRY_S = 5.0
"""How long to wait before retrying a snapshot that failed because the disk was full."""


class Compaction(ReplicaState):
    """The snapshot handlers. Invariant: snapshot and journal together cover every acknowledged entry."""

    _compact_after = -math.inf

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        now = core.monotonicTime()
        if self._incoming.data and self._incoming.position[0] <= self._commit:
            self._incoming = snapshot.IncomingSnapshot()  # another leader sent the entries instead
        if self._compacting is not None:
            if self._compacting.done():
                self._finish_compaction(self._compacting.result())
            return
        settings = self._settings
        is_due = (
            self._applied - self.snapshot_index >= settings.snapshot_entries
            or self.journal.bytes_since_compaction >= settings.snapshot_bytes
            or now - self._compacted_at >= settings.snapshot_interval_s
            or self._SyncObj__forceLogCompaction
        )
        if is_due and now >= self._compact_after:
            self._compacted_at = now
            self._SyncObj__forceLogCompaction = False
            if self.identity.cluster_id and self._applied > max(self.snapshot_index, 1):
                self._compact(self._applied)

    def _compact(self, index: int) -> None:
        term = self.journal.term_at(index)
        assert term is not None, "what was applied last is in the journal"
        try:
            self._persist_members_at(index)
        except DiskFull as error:
            log.warning("snapshot_has_no_room", extra={"index": index, "reason": str(error)})
            self._finish_compaction(0)
            return
        state, cluster_id, snapshots = self._machine.snapshot(), self._cluster_id(), self._snapshots
        pieces = [state] if isinstance(state, bytes) else state

        def store() -> int:
            content = snapshot.encode_pieces(index, term, pieces, cluster_id)
            try:
                snapshots.store(index, term, content)
            except DiskFull as error:
                log.warning("snapshot_has_no_room", extra={"index": index, "reason": str(error)})
                return 0
            return index

        self._compacting = self._run_in_background(store)
        if self._compacting.done():
            self._finish_compaction(self._compacting.result())

    def _finish_compaction(self, index: int) -> None:
        """Trim the journal after a snapshot up to `index`, or schedule a retry if `index` is 0 (disk full).

        Entries after the oldest retained snapshot are kept, for lagging followers and in case the newest
        snapshot is damaged.
        """
        self._compacting = None
        if not index:
            self._count("snapshots_without_room")
            self._compact_after = core.monotonicTime() + RETRY_S
            self.forceLogCompaction()
            return
        self._count("snapshots_taken")
        self.snapshot_index = max(self.snapshot_index, index)
        # Never trim past `index`. A later snapshot from the leader may have replaced ours meanwhile, and the
        # disk may have filled up before the journal was reset to it.
        self.journal.drop_before(min(index, self._snapshots.positions()[0][0]))

    def _offer_snapshot(self, node: Node) -> None:
        """Send an empty chunk. It is the heartbeat of a peer that needs a snapshot, and asks how much it has."""
        outgoing = self._leader_state.outgoing.get(node)
        if outgoing is None:
            newest = self._snapshots.newest_bytes()
            if newest is None or newest[0][0] < self.journal.first_index:
                # The snapshot that the journal continues is damaged. Take another, even if nothing was
                # applied since.
                self.snapshot_index = 0
                self.forceLogCompaction()
                return
            outgoing = self._leader_state.outgoing[node] = OutgoingSnapshot(*newest)
        self._send_chunk(node, outgoing, 0)

    def _send_chunk(self, node: Node, outgoing: OutgoingSnapshot, size_bytes: int) -> None:
        index, snapshot_term = outgoing.position
        chunk = wire.SnapshotChunk(
            self.raftCurrentTerm,
            index,
            snapshot_term,
            len(outgoing.data),
            outgoing.offset,
            self._round,
            outgoing.data[outgoing.offset : outgoing.offset + size_bytes],
            members.encode(self._members_at(index)),
        )
        self._outbox.send(node, chunk)

    def _on_chunk_wanted(self, node: Node, sender_term: int, message: wire.ChunkWanted) -> None:
        if sender_term != self.raftCurrentTerm or self._state != LEADER:
            return
        self._leader_state.seen[node] = core.monotonicTime()
        if self.counts(node):
            self._last_response[node] = self._leader_state.seen[node]
            self._leader_state.acked_round[node] = max(
                self._leader_state.acked_round.get(node, 0), message.round
            )
        outgoing = self._leader_state.outgoing.get(node)
        if outgoing is None or outgoing.position != (message.index, message.snapshot_term):
            return
        # Connections keep order, so a chunk is lost only if the peer still wants it after a later round. Resending
        # on a timer instead would fill a slow link with copies, each of which delays the next chunk further.
        is_in_flight = message.offset == outgoing.offset and message.round <= outgoing.sent_round
        if not is_in_flight and self._next[node] <= self.journal.first_index:
            outgoing.offset, outgoing.sent_round = message.offset, self._round
            self._send_chunk(node, outgoing, self._settings.chunk_bytes)

    def counts(self, node: Node) -> bool:
        """Return whether the peer's responses count towards majorities, according to its greeting."""
        greeting = self._greeted.get(node)
        return greeting is not None and greeting.standing == identity.MEMBER

    def _on_chunk(self, node: Node, sender_term: int, message: wire.SnapshotChunk) -> None:
        """Handle a snapshot chunk.

        The log and the commit index change only once the complete snapshot is stored and loaded, and nothing
        new is acknowledged before that.
        """
        if not self._follow(node, message.term):
            return
        position = (message.index, message.snapshot_term)
        if message.index <= self._commit:
            self._expect_committed(*position)
            self._answer(node, self._commit + 1, success=True, in_round=message.round)
        elif self._incoming.add(position, message.total, message.offset, message.data):
            self._install(node, message)
        else:
            wanted = wire.ChunkWanted(*position, len(self._incoming.data), message.round)
            self._outbox.send(node, wanted)

    def _install(self, node: Node, message: wire.SnapshotChunk) -> None:
        data, self._incoming = bytes(self._incoming.data), snapshot.IncomingSnapshot()
        try:
            received = snapshot.decode(data, self._cluster_id())
        except snapshot.SnapshotDamaged as error:
            self._count("refused_snapshots")
            log.warning("snapshot_refused", extra={"peer": node.id, "reason": str(error)})
            return
        index, term = received.index, received.term
        try:
            membership = members.decode(message.members)
        except members.NotMembers as error:
            self._count("refused_snapshots")
            log.warning("snapshot_refused", extra={"peer": node.id, "reason": str(error)})
            return
        keep = []
        if self.journal.term_at(index) == term:
            keep = self.journal[index + 1 - self.journal.first_index :]
        # Persist the term first. After a crash with the snapshot but an older term, we could follow a leader
        # that lacks the snapshot's entries.
        self.journal.sync()
        # Then the membership. With the snapshot but an older membership, we would count the wrong majorities.
        self._store_members(membership)
        self._snapshots.store(index, term, data)
        self.journal.reset(index, term, keep)
        self._machine.restore(received.state)
        self._applied = self._commit = self.snapshot_index = index
        self._members_of_snapshot(membership, index, keeps_tail=bool(keep))
        self._verified = (message.term, max(self._verified[1], index))
        self._count("snapshots_installed")
        for covered in [at for at in self._waiting_commit if at <= index]:
            for _, callback in self._waiting_commit.pop(covered):
                callback(None, FAIL_REASON.UNKNOWN_OUTCOME)
        self._discard_proposals_before(term)
        self._answer(node, index + 1, success=True, in_round=message.round)
