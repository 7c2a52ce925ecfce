"""Log replication: AppendEntries on follower and leader, proposing commands, and applying committed entries."""

from collections import defaultdict

import pysyncobj.syncobj as core
from pysyncobj import FAIL_REASON
from pysyncobj.node import Node

from coordination.log import members, wire
from coordination.log.changes import MembershipChanges
from coordination.log.journal import NO_OP, JournalDamaged
from coordination.log.state import FOLLOWER, LEADER
from coordination.log.waiting import PendingRequest

REGULAR = b"\x00"
"""pysyncobj's kind byte for a regular command. Of its other kinds, only the no-op appears in our log."""
FEED_BYTES = 4 * 1024 * 1024
"""The most sent to one peer in one round. A peer with this much unsent backlog gets only heartbeats."""
COMMIT_NOTIFY_DELAY_S = 0.002
"""How long the leader may delay announcing a new commit index, unless a follower's caller is waiting for it.

Under load the commit index then travels with the next entries, which halves the number of messages.
"""
APPLY_SLICE_S = 0.02
"""The longest a step spends applying entries, so that a member that is catching up still handles messages."""


class Replication(MembershipChanges):
    """The replication handlers. Invariant: our log matches the leader's up to every index acknowledged this term."""

    def _follow(self, node: Node, term: int) -> bool:
        """Accept `node` as the leader of the current term. If `term` is stale, reply with ours and return False."""
        if term != self.raftCurrentTerm:
            self._answer(node, self._commit + 1, success=False, in_round=0)
            return False
        now = core.monotonicTime()
        if not self._transferring:
            self._deadline = now + self._SyncObj__generateRaftTimeout()
        self._heard = now
        if self._leader != node or self._verified[0] != term:
            self._forwards_unknown()
            self._reads_lost()
            self._transferring = False
            self._pre_votes = (0, set())  # a late grant must not start an election against this leader
            self._withdrawn_term = 0
            self._verified = (term, self._commit)
        self._leader = node
        self._SyncObj__setState(FOLLOWER)
        return True

    def _answer(self, node: Node, next_index: int, *, success: bool, in_round: int) -> None:
        counted = self.identity.votes
        instance = "" if counted else self.identity.instance
        self._outbox.send(node, wire.AppendAnswer(next_index, success, in_round, counted, instance))

    def _on_append(self, node: Node, sender_term: int, message: wire.AppendEntries) -> None:
        """Handle AppendEntries: truncate only at a real conflict, and acknowledge only what this message verified."""
        if not self._follow(node, message.term):
            return
        previous = message.previous_index
        if previous <= self._commit:
            self._expect_committed(previous, message.previous_term)
        elif self.journal.term_at(previous) != message.previous_term:
            # Always give the same hint. If each message in flight got a different one, the rejections would
            # keep moving the leader's next index and we would never catch up.
            hint = max(self._verified[1], self._commit) + 1
            self._answer(node, hint, success=False, in_round=message.round)
            return
        matched = self._take(message.entries, max(previous, self._commit))
        self._verified = (message.term, max(self._verified[1], matched))
        self._answer(node, matched + 1, success=True, in_round=message.round)
        self._commit = max(self._commit, min(message.commit_index, matched))

    def _take(self, entries: list[tuple[bytes, int, int]], matched: int) -> int:
        """Append `entries`, and return the index up to which our log is now known to match the leader's."""
        for command, index, term in entries:
            if index <= self._commit:
                self._expect_committed(index, term)
                continue
            local_term = self.journal.term_at(index)
            if local_term is not None and local_term != term:
                self.journal.cut_from(index)
                self._truncate_memberships(index)
                local_term = None
            if local_term is None:
                assert index == self.journal.last_index + 1, "the leader's entries are not in sequence"
                self.journal.add(command, index, term)
                self._append_membership(command)
            matched = index
        return matched

    def _expect_committed(self, index: int, term: int) -> None:
        """Raise JournalDamaged if the leader's entry at `index` contradicts the one committed here.

        Every leader has all committed entries, unless it was elected by a member that had lost data without
        knowing. The state machine cannot undo what it has applied, so continuing would serve results from a
        different history.
        """
        local_term = self.journal.term_at(index)
        # If the entry was compacted, all we know is that its term is at most that of our first entry.
        conflicts = term > self.journal[0][2] if local_term is None else term != local_term
        if conflicts:
            raise JournalDamaged(
                f"the leader's entry {index} is not the one that was committed here: acknowledged commands are lost, which "
                "can happen when an older copy of a member's data directory is put back. Keep a copy of this node's data "
                "directory, which still has those commands, and restart the node with an empty one"
            )

    def _on_append_answer(self, node: Node, sender_term: int, message: wire.AppendAnswer) -> None:
        """Handle a response to AppendEntries.

        A success only ever advances the peer's match index and next index. A rejection only ever lowers its
        next index. The exception is a peer that does not count towards majorities, whose match index is reset
        to 0.
        """
        if sender_term != self.raftCurrentTerm or self._state != LEADER or node not in self._match:
            return
        leader_state, now = self._leader_state, core.monotonicTime()
        leader_state.seen[node] = now
        if message.counted:
            self._last_response[node] = now
            leader_state.acked_round[node] = max(leader_state.acked_round.get(node, 0), message.round)
            leader_state.joiners.pop(node, None)
        else:
            self._match[node] = 0
            if node in self._others:
                self._consider_admission(node, message.instance)
        last, matched, next_index = self.journal.last_index, self._match[node], self._next[node]
        if message.success:
            verified = min(message.next_index - 1, last)
            leader_state.progress[node] = max(leader_state.progress.get(node, 0), verified)
            if message.counted:
                self._match[node] = matched = max(matched, verified)
            next_index = max(next_index, verified + 1)
        elif message.round > leader_state.rewound.get(node, 0):
            # The other messages in flight are rejected too, and each would cause another copy of the entries.
            leader_state.rewound[node] = self._round
            next_index = min(next_index, message.next_index)
        self._next[node] = next_index = min(max(next_index, matched + 1, 2), last + 1)
        outgoing = leader_state.outgoing.get(node)
        if outgoing is not None and next_index > outgoing.position[0]:
            # The snapshot is installed; if the peer needs another, it gets the newest.
            del leader_state.outgoing[node]

    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        self._append_time = core.monotonicTime() + self._settings.append_period_s
        self._round += 1
        self._last_broadcast = (self.journal.last_index, self._commit)
        for node in self._nodes.values():
            if node in self._connected:
                self._send_append(node)

    def _send_append(self, node: Node) -> None:
        """Send `node` as many entries as its connection has room for, or at least a heartbeat."""
        next_index = self._next[node]
        if next_index <= self.journal.first_index:
            self._offer_snapshot(node)
            return
        # A member that is being removed still gets heartbeats, but not the entry that removes it (unless it
        # is added again).
        is_leaving = self.members.find(node.id) is None
        room = FEED_BYTES - self._links.backlog(node.id)
        while True:
            entries = (
                self.journal.entries_from(next_index, min(room, self._settings.batch_bytes))
                if room > 0
                else []
            )
            if is_leaving:
                entries = [entry for entry in entries if entry[1] < self.members.index]
            previous = next_index - 1
            previous_term = self.journal.term_at(previous)
            assert previous_term is not None, "the base of the journal covers what is sent next"
            message = wire.AppendEntries(
                self.raftCurrentTerm, self._commit, previous, previous_term, self._round, entries
            )
            self._outbox.send(node, message)
            if not entries:
                break
            next_index += len(entries)
            room -= sum(len(entry[0]) for entry in entries)
            if next_index > self.journal.last_index:
                break
        self._next[node] = next_index

    def propose(self, payload: bytes, waiting: PendingRequest) -> None:
        """Append `payload` to the log, or forward it to the leader."""
        self._applyCommand(payload, waiting.answer, 0)

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        """Append queued commands and decide when to send. The tick calls this after it commits.

        New entries are sent at once, and so is a commit index that a follower's caller is waiting for. Any
        other new commit index waits up to COMMIT_NOTIFY_DELAY_S for entries to travel with.
        """
        if self._transfer is None or self._state != LEADER:
            super()._checkCommandsToApply()
        if self._has_forwarded:
            self._has_forwarded, self._awaited_elsewhere = False, self.journal.last_index
        if self._state == LEADER and self._nodes:
            sent_last, sent_commit = self._last_broadcast
            has_reads = any(read.round > self._round for read in self._reads)
            is_awaited = sent_commit < min(self._commit, self._awaited_elsewhere)
            if has_reads or is_awaited or sent_last != self.journal.last_index:
                self._SyncObj__sendAppendEntries()
            elif sent_commit != self._commit:
                self._append_time = min(self._append_time, core.monotonicTime() + COMMIT_NOTIFY_DELAY_S)

    def _on_forward(self, node: Node, sender_term: int, message: wire.Forward) -> None:
        if len(message.payload) > self._settings.max_payload_bytes:
            refusal = wire.ForwardAnswer(message.request_id, FAIL_REASON.REQUEST_DENIED, 0, 0)
            self._outbox.send(node, refusal)
            return
        self._has_forwarded = True
        self._pass_to_pysyncobj(
            node,
            {"type": "apply_command", "command": REGULAR + message.payload, "request_id": message.request_id},
        )

    def _on_forward_answer(self, node: Node, sender_term: int, message: wire.ForwardAnswer) -> None:
        self._pass_to_pysyncobj(
            node,
            {
                "type": "apply_command_response",
                "request_id": message.request_id,
                "error": message.error or None,
                "log_idx": message.log_index,
                "log_term": message.log_term,
            },
        )

    def refuse_forward(self, request_id: int) -> None:
        """Fail a forwarded command that could not be sent, and so was certainly not applied."""
        callback = self._waiting_reply.pop(request_id, None)
        if callback is not None:
            callback(None, FAIL_REASON.MISSING_LEADER)

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        """Apply nothing during the tick. The step calls `_apply_committed` after it has sent its responses."""
        return False

    def _apply_committed(self) -> None:
        started = core.monotonicTime()
        while self._applied < self._commit and core.monotonicTime() - started < APPLY_SLICE_S:
            index = self._applied + 1
            command, _, term = self.journal[index - self.journal.first_index]
            result = self._SyncObj__doApplyCommand(command)
            self._applied = index
            for proposed_term, callback in self._waiting_commit.pop(index, ()):
                if proposed_term == term:
                    callback(result, FAIL_REASON.SUCCESS)
                else:
                    callback(None, FAIL_REASON.DISCARDED)
            if command == NO_OP:  # the first entry of a term
                self._discard_proposals_before(term)

    def _discard_proposals_before(self, term: int) -> None:
        """Fail the pending proposals of earlier terms, once an entry of `term` has been applied.

        Terms never decrease along the log, so those entries can no longer commit. Their callers would otherwise
        wait until the log has grown back to their indexes, which takes long if all callers are waiting.
        """
        pending, self._waiting_commit = self._waiting_commit, defaultdict(list)
        for index, proposals in pending.items():
            for proposed_term, callback in proposals:
                if proposed_term < term:
                    callback(None, FAIL_REASON.DISCARDED)
                else:
                    self._waiting_commit[index].append((proposed_term, callback))

    def _SyncObj__doApplyCommand(self, command: bytes) -> object:  # noqa: N802
        """Apply one entry. This replaces pysyncobj's method, which would unpickle the command."""
        if command[:1] != REGULAR:
            return members.in_command(command)
        index = self._applied + 1
        term = self.journal.term_at(index)
        assert term is not None, "an entry is applied from the journal"
        result = self._machine.apply(command[1:])
        self._on_applied(index, term, result)
        return result
