"""One Raft replica: pysyncobj with our own handlers and snapshots, and no response sent before the sync.

`Replica` overrides, by their mangled names, the private methods of pysyncobj 0.3.17 that lose acknowledged
commands, hang or unpickle. A test pins the source that the overrides were written against. The replica has no
thread, socket or clock of its own. A single driver thread delivers frames and calls `step`, so the simulation
runs the same code as production.

Durability depends on the order within a step:

    (frames delivered)   handlers append to the journal's buffer and queue responses
    stand, tick          hold elections, advance the commit index, append commands, queue entries
    flush_early          send entries, which promise nothing about our disk
    sync                 one sync covers entries, truncations, term and vote
    flush                send votes and responses, which promise what is now on disk
    apply                apply committed entries and call back their proposers; this comes last so
                         that no peer waits for our response meanwhile, and their disks keep working

The leader counts itself towards a majority only in the next tick, after this sync.
"""

import logging
import math
from collections.abc import Callable
from typing import Any

import pysyncobj.syncobj as core
from pysyncobj.node import Node

from coordination.log import contract, identity, snapshot, wire
from coordination.log.compaction import Compaction
from coordination.log.contract import AppliedHook, Machine, MemberSettings, MemberView
from coordination.log.disk import Disk, DiskFull
from coordination.log.journal import WHAT_TO_DO, JournalDamaged
from coordination.log.members import MemberConfig
from coordination.log.outbox import Links
from coordination.log.reads import Reads
from coordination.log.replication import Replication
from coordination.log.room import DiskFullHandling
from coordination.log.stalls import Stalls
from coordination.log.standing import Admissions
from coordination.log.state import LEADER, ROLES, PeerNode, RunInBackground, raft_conf, run_inline
from coordination.log.waiting import PendingRequest

log = logging.getLogger(__name__)


class _NoPoller:
    """A no-op replacement for the poller at the end of pysyncobj's tick. We deliver frames before the tick."""

    def poll(self, timeout: float) -> None: ...


class Replica(Admissions, Replication, Reads, Compaction, DiskFullHandling, Stalls):
    """One member's Raft state and handlers. Raises JournalDamaged or WrongIdentity if it is unsafe to start."""

    def __init__(
        self,
        settings: MemberSettings,
        disk: Disk,
        links: Links,
        machine: Machine,
        on_applied: AppliedHook,
        run_in_background: RunInBackground = run_inline,
    ) -> None:
        self._prepare(settings, disk, links, machine, on_applied, run_in_background)
        newest = self._recover_snapshot()
        self._recover_members()
        conf = raft_conf(settings, self.journal, self._on_state_changed)
        super().__init__(PeerNode(settings.node_id), [], conf, nodeClass=PeerNode, transport=self._outbox)
        self._SyncObj__needLoadDumpFile = False
        # Seed the request ids from the clock, so that a late response to a request from before a restart
        # cannot be mistaken for the response to a new one.
        self._SyncObj__commandsLocalCounter = self._read_count = int(core.monotonicTime() * 1_000_000)
        self._poller = _NoPoller()
        self._compacted_at = core.monotonicTime()
        self._handlers: dict[type, Callable[[Node, int, Any], None]] = {
            wire.AppendEntries: self._on_append,
            wire.AppendAnswer: self._on_append_answer,
            wire.SnapshotChunk: self._on_chunk,
            wire.ChunkWanted: self._on_chunk_wanted,
            wire.RequestVote: self._on_request_vote,
            wire.VoteGranted: self._on_vote_granted,
            wire.PreVote: self._on_pre_vote,
            wire.PreVoteGranted: self._on_pre_vote_granted,
            wire.Forward: self._on_forward,
            wire.ForwardAnswer: self._on_forward_answer,
            wire.TimeoutNow: self._on_timeout_now,
            wire.ReadRequest: self._on_read_request,
            wire.ReadAnswer: self._on_read_answer,
            wire.Admission: self._on_admission,
        }
        if newest is not None:
            machine.restore(newest.state)
            self._applied = self._commit = newest.index
        self._activate()
        if not self._nodes and self.identity.standing == identity.NEW and settings.may_found:
            self._become(identity.MEMBER, identity.bootstrap_cluster_id([self.identity.instance]))
        if not self._voters:
            self._deadline = -math.inf

    # ---- recovery

    def _recover_snapshot(self) -> snapshot.Snapshot | None:
        """Return the newest intact snapshot, and align the journal with it. Raises JournalDamaged if there is a gap."""
        self._snapshots = snapshot.Snapshots(self._disk, self._cluster_id(), self._settings.snapshot_retain)
        newest = self._snapshots.newest()
        first = self.journal.first_index if len(self.journal) else 1
        if first > (newest.index if newest else 1):
            raise JournalDamaged(
                f"the journal begins at entry {first}, but the newest intact snapshot ends at {newest.index if newest else 0}: "
                f"the entries between are missing. {WHAT_TO_DO}"
            )
        if newest is not None and self.journal.term_at(newest.index) != newest.term:
            # We crashed after storing a snapshot but before resetting the journal. Any conflicting entries in
            # the journal were never committed.
            self.journal.reset(newest.index, newest.term)
        self.snapshot_index = newest.index if newest else 0
        self.journal.count_bytes_after(self.snapshot_index)
        return newest

    # ---- the step

    def step(self) -> None:
        """Do all the work between two polls of the network. After DiskFailed, nothing more may be sent."""
        if not self._is_disk_writable():
            self._outbox.flush_early()  # only greetings, which promise nothing new
            return
        try:
            self._step()
        except DiskFull as error:
            self._on_disk_full(error)

    def _step(self) -> None:
        now = core.monotonicTime()
        self._excuse_stall(since=self._due)
        self._raise_cluster_version()
        self._start_pre_vote(now)
        was_sole_voter = not self._voters
        self._onTick(0)
        self._watch_members()
        self._advance_changes()
        self._may_campaign = self.campaigns_by_transfer = False
        self._serve_reads()
        self._advance_transfer()
        # A sole voter elects itself, and commits a membership change, within one step. Neither the new term
        # nor that entry is on disk yet, so nothing may be sent before the sync.
        if not was_sole_voter:
            self._outbox.flush_early()
        sync_s = self._sync_journal()
        self._outbox.flush()
        self._apply_committed()
        self._settle_reads()
        self._excuse_stall(since=now, sync_s=sync_s)

    def next_wakeup(self) -> float:
        """Return the latest time for the next step, on the replica's clock."""
        now = core.monotonicTime()
        self._due = max(now, self._next_due(now))
        return self._due

    def _next_due(self, now: float) -> float:
        if self.full:
            return self._full_retry_at
        if self._applied < self._commit or (not self._voters and self._commit < self.journal.last_index):
            return now
        compaction = (
            self._compacted_at + self._settings.snapshot_interval_s
            if self._compacting is None
            else now + 0.05
        )
        if self._compact_after > now:
            compaction = self._compact_after
        if self._state != LEADER:
            # A pause is noticed only by waking up late. Sleeping until the deadline would hide one that ends there.
            check = now + self._settings.heartbeat_timeout_s / 2 if self._leader else math.inf
            return min(self._deadline, compaction, check)
        return min(self._append_time, compaction) if self._nodes else max(now + 0.01, compaction)

    # ---- links

    def link_up(self, peer: str) -> None:
        """Greet a newly connected peer. Its Raft messages are ignored until it has greeted us too."""
        self.greet(self._node(peer))

    def link_down(self, peer: str) -> None:
        """Handle a lost connection. Any messages in flight on it are lost too."""
        node = self._node(peer)
        self._greeted.pop(node, None)
        self._leader_state.outgoing.pop(node, None)
        self._outbox.disconnected(node)
        if self._leader == node:
            self._forwards_unknown()
            self._reads_lost()
            # A closed connection does not prove that the leader is down, but it justifies an early pre-vote.
            self._heard = -math.inf
            soon = self._SyncObj__generateRaftTimeout() - self._settings.heartbeat_timeout_s
            self._deadline = min(self._deadline, core.monotonicTime() + soon)

    def partial_frame(self, peer: str) -> None:
        """Take the bytes of a large message as a sign of life, since heartbeats and responses wait behind it."""
        node, now = self._node(peer), core.monotonicTime()
        if self._state == LEADER:
            if node in self._others and self.counts(node):
                self._last_response[node] = now
        elif node == self._leader and now - self._heard >= self._settings.append_period_s:
            self._follow(node, self.raftCurrentTerm)
            # This acknowledges no entry and no round. It only keeps the leader from stepping down.
            self._answer(node, 1, success=True, in_round=0)

    def frame(self, peer: str, data: bytes) -> None:
        """Decode and handle one frame from an authenticated peer."""
        try:
            envelope = wire.decode(data)
        except wire.Malformed as error:
            self._count("refused_malformed")
            log.warning("peer_sent_no_message", extra={"peer": peer, "reason": str(error)})
            self._links.drop(peer, "it sent a malformed message")
            return
        self._receive(self._node(peer), envelope.sender_term, envelope.message)

    def _receive(self, node: Node, sender_term: int, message: wire.Message) -> None:
        try:
            self._handle(node, sender_term, message)
        except DiskFull as error:
            self._on_disk_full(error)
            if isinstance(message, wire.Greeting):
                # It will reconnect and greet again.
                self._links.drop(node.id, "our disk is too full to handle its greeting")

    def _handle(self, node: Node, sender_term: int, message: wire.Message) -> None:
        if isinstance(message, wire.Greeting):
            self._on_greeting(node, sender_term, message)
            return
        if isinstance(message, wire.Dismissal):  # always handled: it is sent only once, and needs no response
            self._on_dismissal(node, sender_term, message)
            return
        if self.full:
            return
        if self.identity.standing == identity.NEW or not self._accepts(node):
            return
        if sender_term > self.raftCurrentTerm and not isinstance(message, wire.RequestVote | wire.PreVote):
            self._adopt(sender_term)
        self._handlers[type(message)](node, sender_term, message)

    # ---- requests from callers

    def propose(self, payload: bytes, waiting: PendingRequest) -> None:
        """Append `payload` to the log or forward it to the leader, unless the disk is full."""
        if self.full:
            waiting.settle(contract.NotApplied(self.full))
        else:
            super().propose(payload, waiting)

    def read(self, waiting: PendingRequest) -> None:
        """Start a linearizable read, unless the disk is full, in which case the replica receives no updates."""
        if self.full:
            waiting.settle(contract.NotApplied(self.full))
        else:
            super().read(waiting)

    def transfer(self, node_id: str, waiting: PendingRequest) -> None:
        """Start a leadership transfer, unless the disk is full, in which case the replica has already stepped down."""
        if self.full:
            waiting.settle(contract.NotApplied(self.full))
        else:
            super().transfer(node_id, waiting)

    # ---- status, read by other threads

    @property
    def role(self) -> str:
        """One of the roles in `contract`."""
        if self.is_removed:
            return contract.REMOVED
        if not self.identity.votes:
            return contract.JOINING
        return ROLES[self._state] if self._is_voter else contract.LEARNER

    @property
    def leader_id(self) -> str:
        """The id of the leader as far as this member knows, or an empty string."""
        # Read once, because the member's thread may clear it while another thread is here.
        leader = self._leader
        return leader.id if leader is not None else ""

    def views(self) -> tuple[MemberView, ...]:
        """Return a view of every member, this one first. Only the leader knows the others' progress."""
        me = self.identity.node_id
        address, version = self._settings.address, self._settings.data_version
        mine = MemberView(me, address, self.role, self.journal.last_index, 0, 0.0, version)
        return (mine, *(self._view(member) for member in self.members.configs if member.id != me))

    def _view(self, member: MemberConfig) -> MemberView:
        node_id, address = member.id, self._address_of(member)
        node = self._node(node_id)
        role = contract.FOLLOWER if node != self._leader else contract.LEADER
        greeting = self._greeted.get(node)
        if not member.votes:
            role = contract.LEARNER
        elif greeting is not None and greeting.standing != identity.MEMBER:
            role = contract.JOINING
        version = None if greeting is None else greeting.data_version
        if self._state != LEADER:
            return MemberView(node_id, address, role, data_version=version)
        match, seen = self._leader_state.progress.get(node, 0), self._leader_state.seen.get(node)
        # Read our last index after the peer's. The member's thread keeps running, so in the other order the
        # lag could come out negative.
        last, now = self.journal.last_index, core.monotonicTime()
        silent_s = None if seen is None else now - seen
        return MemberView(node_id, address, role, match, last - match, silent_s, version)
