"""Leader election and leadership transfer.

pysyncobj holds the election itself. This module adds a pre-vote before it, counts each voter only once, and
ignores candidates while the current leader is alive, so that a returning member cannot disrupt the cluster.
"""

import math

import pysyncobj.syncobj as core
from pysyncobj.node import Node

from coordination.log import wire
from coordination.log.contract import Committed, NotApplied
from coordination.log.state import LEADER, LeaderState, ReplicaState, Transfer
from coordination.log.waiting import PendingRequest

QUIET_SHARE = 0.8
"""The leader counts as alive, and candidates are ignored, for this fraction of the heartbeat timeout."""
TRANSFER_SHARE = 0.8
"""A transfer lasts at most this fraction of the command timeout, so that the commands it holds can still commit."""


class Elections(ReplicaState):
    """The handlers for pre-votes, votes, role changes and leadership transfer."""

    def _start_pre_vote(self, now: float) -> None:
        """Start a pre-vote if the election timeout has expired. pysyncobj campaigns only if that succeeds."""
        if self._state == LEADER or self._deadline >= now:
            return
        if not self.is_promotable:
            self._deadline = math.inf
            self._fail_requests()  # the next leader may not know of us
            return
        if self._may_campaign or not self._voters:
            return
        self._count("pre_votes_asked")
        self._deadline = now + self._SyncObj__generateRaftTimeout()
        self._forget_leader()
        term = self.raftCurrentTerm + 1
        self._pre_votes = (term, set())
        for node in self._connected & self._others:
            self._outbox.send(node, wire.PreVote(term, self.journal.last_index, self.journal.last_term))

    def _forget_leader(self) -> None:
        """Give up on a silent leader, and fail the requests that wait for its response."""
        self._leader = None
        self._forwards_unknown()
        self._reads_lost()

    def _fail_requests(self) -> None:
        """Fail every pending request, because this member may not apply any more entries."""
        self._forget_leader()
        self._commits_unknown()
        confirmed, self._reads_ready = self._reads_ready, []
        for _, waiting in confirmed:
            waiting.give_up("this member no longer follows the log")

    def _SyncObj__connectedToAnyone(self) -> bool:  # noqa: N802
        """Return whether pysyncobj's tick may start an election, which is the only thing it asks this for.

        The tick reads the clock again, so the timeout can expire after `_start_pre_vote` has checked it.
        """
        is_allowed = self.is_promotable and (self._may_campaign or not self._voters)
        return is_allowed and bool(super()._SyncObj__connectedToAnyone())

    @property
    def is_promotable(self) -> bool:
        """Whether this member may be a candidate: it is an admitted voter and has not been removed."""
        return bool(self.identity.votes and self._is_voter and not self.is_removed)

    def _hears_leader(self) -> bool:
        if self._state == LEADER:
            return True
        return bool(core.monotonicTime() - self._heard < self._settings.heartbeat_timeout_s * QUIET_SHARE)

    def _on_pre_vote(self, node: Node, sender_term: int, message: wire.PreVote) -> None:
        if message.term <= self.raftCurrentTerm:
            self._outbox.send(node, wire.PreVoteGranted(0))  # a refusal; the envelope carries our newer term
            return
        theirs = (message.last_log_term, message.last_log_index)
        ours = (self.journal.last_term, self.journal.last_index)
        if theirs < ours or not self.identity.votes or self._hears_leader():
            return
        self._outbox.send(node, wire.PreVoteGranted(message.term))
        if theirs > ours or node.id < self.identity.node_id:
            self._withdraw_pre_vote()

    def _withdraw_pre_vote(self) -> None:
        """Give way to a peer whose pre-vote has crossed ours. If both succeeded, the vote would be split.

        Do so only once for each election, because that peer may be unable to win.
        """
        term, _ = self._pre_votes
        if term > self._withdrawn_term:
            self._withdrawn_term, self._pre_votes = term, (0, set())

    def _on_pre_vote_granted(self, node: Node, sender_term: int, message: wire.PreVoteGranted) -> None:
        term, voters = self._pre_votes
        if self._state == LEADER or message.term != term or term != self.raftCurrentTerm + 1:
            return
        if node not in self._others:
            return
        voters.add(node.id)
        if self._is_majority(len(voters)) and self.is_promotable:
            self._pre_votes = (0, set())
            self._campaign()

    def _campaign(self) -> None:
        """Make pysyncobj start an election in its next tick."""
        self._may_campaign, self._deadline = True, -math.inf

    def _on_request_vote(self, node: Node, sender_term: int, message: wire.RequestVote) -> None:
        if not self.identity.votes or (self._hears_leader() and not message.transfer):
            return
        if message.term == self.raftCurrentTerm and self._voted_for == node.id and self._state != LEADER:
            self._outbox.send(node, wire.VoteGranted(message.term))  # the first grant may have been lost
            return
        self._pass_to_pysyncobj(
            node,
            {
                "type": "request_vote",
                "term": message.term,
                "last_log_index": message.last_log_index,
                "last_log_term": message.last_log_term,
            },
        )

    def _on_vote_granted(self, node: Node, sender_term: int, message: wire.VoteGranted) -> None:
        """Pass a vote on to pysyncobj, once per voter and term: it would count a duplicate as a second vote."""
        if message.term != self.raftCurrentTerm:
            return
        if node in self._others and (message.term, node.id) not in self._votes:
            self._votes = {vote for vote in self._votes if vote[0] == message.term} | {
                (message.term, node.id)
            }
            self._pass_to_pysyncobj(node, {"type": "response_vote", "term": message.term})

    def _on_timeout_now(self, node: Node, sender_term: int, message: wire.TimeoutNow) -> None:
        if message.term == self.raftCurrentTerm and node == self._leader and self.is_promotable:
            self._transferring = self.campaigns_by_transfer = True
            self._campaign()

    def _on_state_changed(self, old: int, new: int) -> None:
        if new == LEADER:
            self._leader_state = LeaderState()
            self._last_broadcast = (0, 0)
            self._count("terms_led")
            self._reads_lost()  # those that we had passed to our predecessor
        elif old == LEADER:
            self._count("terms_ended")
            self._leader_state.outgoing.clear()
            self._forwards_unknown()
            self._reads_lost()
            self._commits_unknown()

    def transfer(self, node_id: str, waiting: PendingRequest) -> None:
        """Start a leadership transfer to `node_id`."""
        target = self._voters.get(node_id)
        if self._state != LEADER:
            waiting.settle(
                NotApplied("only the leader can transfer leadership, and this member is not the leader")
            )
        elif node_id == self.identity.node_id:
            waiting.settle(Committed(node_id))
        elif target is None or not self.counts(target):
            waiting.settle(NotApplied(f"{node_id} is not a connected voting member"))
        elif self._transfer is not None:
            waiting.settle(NotApplied("a transfer is already under way"))
        else:
            settings = self._settings
            limit_s = min(4 * settings.election_timeout_s, TRANSFER_SHARE * settings.command_timeout_s)
            self._transfer = Transfer(target, waiting, core.monotonicTime() + limit_s)

    def transfer_to_best(self, waiting: PendingRequest) -> None:
        """Start a leadership transfer to the connected voter with the highest match index."""
        if self._state != LEADER:  # only a leader knows the match indexes
            waiting.settle(NotApplied("this member is not the leader"))
            return
        candidates = [node for node in self._others & self._connected if self._match[node]]
        if not candidates:
            waiting.settle(NotApplied("no other voting member is available to take over"))
        else:
            self.transfer(max(candidates, key=lambda node: (self._match[node], node.id)).id, waiting)

    def _advance_transfer(self) -> None:
        """Advance a pending transfer: send TimeoutNow once the target has every entry and all are committed.

        The leader appends no new commands in the meantime.
        """
        transfer = self._transfer
        if transfer is None:
            return
        # A leader sleeps until its next heartbeat, which may be due long after the transfer's deadline.
        self._append_time = min(self._append_time, transfer.deadline)
        last = self.journal.last_index
        if self._leader == transfer.target:
            transfer.waiting.settle(Committed(transfer.target.id))
            self._transfer = None
        elif core.monotonicTime() >= transfer.deadline:
            transfer.waiting.settle(NotApplied("the member did not take over in time"))
            self._transfer = None
        elif (
            self._state == LEADER
            and not transfer.is_sent
            and self._commit == last == self._match[transfer.target]
        ):
            self._outbox.send(transfer.target, wire.TimeoutNow(self.raftCurrentTerm))
            transfer.is_sent = True
