"""Membership changes in a running cluster: one voter at a time, through the log.

    add       the new member is a learner: it receives entries but counts towards no majority
    promote   the leader does this by itself, once the learner has all entries and keeps up
    remove    the others commit the change, then notify the removed member, which goes idle

A membership takes effect on a member as soon as its entry is in the journal, committed or not, and is
reverted if that entry is truncated. A leader starts a change only after the previous change and the first
entry of its own term are committed. Otherwise the majorities of two memberships might not overlap. Until a
change is committed, the members of both the old and the new membership are served.
"""

import logging
from collections.abc import Callable

import msgspec
import pysyncobj.syncobj as core
from pysyncobj.node import Node

from coordination.log import identity, members, wire
from coordination.log.contract import BUSY, CONFLICT, MISSING, NOT_LEADER, Committed, NotApplied
from coordination.log.elections import Elections
from coordination.log.journal import WHAT_TO_DO, JournalDamaged
from coordination.log.members import Members
from coordination.log.snapshot import BASE_INDEX
from coordination.log.state import FOLLOWER, LEADER, CatchUpRound
from coordination.log.waiting import PendingRequest

log = logging.getLogger(__name__)


class MembershipChanges(Elections):
    """The membership handlers. Invariant: majorities are counted by the newest membership in the journal."""

    # ---- tracking the membership

    def _recover_members(self) -> None:
        """Load the membership history: the stored membership (or else the configured founders), then the journal's."""
        settings = self._settings
        peers = tuple((peer.node_id, peer.address) for peer in settings.peers)
        base = members.configured(settings.node_id, settings.address, peers)
        if members.FILE_NAME in self._disk.names():
            try:
                base = msgspec.json.decode(self._disk.read(members.FILE_NAME), type=Members)
            except (msgspec.MsgspecError, UnicodeDecodeError) as error:
                raise JournalDamaged(f"{members.FILE_NAME} cannot be read ({error}). {WHAT_TO_DO}") from error
            self._stored_members_index = base.index
        elif self.snapshot_index > BASE_INDEX:
            # The membership entries may have been compacted away, and the configured peers may not be a
            # majority of the real members.
            raise JournalDamaged(f"{members.FILE_NAME} is missing beside a snapshot. {WHAT_TO_DO}")
        elif self.snapshot_index == BASE_INDEX and not settings.may_found:
            # A restored directory votes at once, among the configured peers. Without `may_found`, those are
            # only first contacts, and there may be none.
            raise identity.WrongIdentity(
                "this data directory was restored from a backup, and takes its members from "
                "CLUSTER_DISCOVERY_NODES until its first snapshot: start it with CLUSTER_BOOTSTRAP=true and a "
                "list of all members"
            )
        logged = [members.in_command(command) for command, index, _ in self.journal if index > base.index]
        self._memberships = [base, *(membership for membership in logged if membership is not None)]

    def _persist_members_at(self, index: int) -> None:
        """Persist the membership as of `index`. Call this before storing a snapshot up to that index.

        Waiting until the journal is compacted would be too late: a snapshot can reach the disk before the
        entries it covers.
        """
        membership = self._members_at(index)
        if membership.index > self._stored_members_index:
            self._store_members(membership)
        self._memberships = [
            membership,
            *(later for later in self._memberships if later.index > membership.index),
        ]

    def _store_members(self, membership: Members) -> None:
        """Write `membership` durably to the membership file."""
        self._disk.replace(members.FILE_NAME, msgspec.json.encode(membership))
        self._stored_members_index = membership.index

    def _members_at(self, index: int) -> Members:
        """Return the membership in effect at log index `index`."""
        return [
            self._memberships[0],
            *(membership for membership in self._memberships if membership.index <= index),
        ][-1]

    def _append_membership(self, command: bytes) -> None:
        """Activate the membership in `command`, if any. Called for each entry appended to the journal."""
        membership = members.in_command(command)
        if membership is not None:
            self._memberships.append(membership)
            self._activate()

    def _truncate_memberships(self, index: int) -> None:
        """Revert the memberships from `index` on, after the journal was truncated there."""
        if self._memberships[-1].index >= index and len(self._memberships) > 1:
            self._memberships = [self._memberships[0]] + [m for m in self._memberships[1:] if m.index < index]
            self._activate()

    def _members_of_snapshot(self, membership: Members, index: int, *, keeps_tail: bool) -> None:
        """Activate `membership`, the membership of a snapshot installed up to `index`.

        `keeps_tail` says whether the entries after the snapshot, and so any later memberships, were kept.
        """
        tail = [m for m in self._memberships if m.index > index] if keeps_tail else []
        self._memberships = [membership, *tail]
        self._activate()

    # ---- the membership in effect

    @property
    def members(self) -> Members:
        """The membership in effect on this member."""
        return self._memberships[-1]

    @property
    def _is_settled(self) -> bool:
        return self.members.index <= self._commit

    def _activate(self) -> None:
        """Update peers, voters and connections to match the current membership.

        Members of the previous membership remain peers until the current one is committed.
        """
        membership, me = self.members, self.identity.node_id
        old_peers, old_voters = self._nodes.keys() | self._hinted, self._others
        self._hinted = set()
        peer_configs = {member.id: member for member in membership.configs}
        if not self._is_settled and len(self._memberships) > 1:
            peer_configs = {member.id: member for member in self._memberships[-2].configs} | peer_configs
        self._nodes = {node_id: self._node(node_id) for node_id in peer_configs if node_id != me}
        self._voters = {node_id: self._node(node_id) for node_id in membership.voters if node_id != me}
        self._others = set(self._voters.values())
        was_voter, self._is_voter = self._is_voter, me in membership.voters
        if self._state == LEADER:
            for node in self._nodes.values():
                self._init_progress(node)
            for node in self._others - old_voters:
                self._last_response[node] = core.monotonicTime()  # not updated while it was a learner
        for node_id in sorted(old_peers - self._nodes.keys()):
            self._links.forget(node_id)
            self._leader_state.outgoing.pop(self._node(node_id), None)
        for node_id, node in self._nodes.items():
            if node_id not in old_peers and node not in self._greeted:
                self._addresses.pop(node_id, None)  # it may have been removed, and added again elsewhere
            self._links.meet(node_id, self._address_of(peer_configs[node_id]))
        if self._is_voter and not was_voter and self._state != LEADER:
            self._deadline = core.monotonicTime() + self._SyncObj__generateRaftTimeout()
        self._accept_promotion(membership)
        for node in self._greeted:
            self.greet(node)

    def _init_progress(self, node: Node) -> None:
        if node not in self._last_response:
            self._next[node], self._match[node] = self.journal.last_index + 1, 0
            self._last_response[node] = core.monotonicTime()

    def _accept_promotion(self, membership: Members) -> None:
        """Become a full member if `membership` lists this data directory as a voter.

        A promotion names the instance that caught up, so no other directory with the same node id can use it.
        """
        mine = membership.find(self.identity.node_id)
        is_named = mine is not None and mine.votes and mine.instance == self.identity.instance
        if is_named and self.identity.standing == identity.JOINING:
            self._become(identity.MEMBER, self.identity.cluster_id)

    def _watch_members(self) -> None:
        """Finish a membership change once it is committed. Called in every step."""
        if self.members.index <= self._settled_index or not self._is_settled:
            return
        self._settled_index = self.members.index
        log.info(
            "members_changed",
            extra={
                "node": self.identity.node_id,
                "entry": self.members.index,
                "voters": sorted(self.members.voters),
                "learners": list(self.members.learners),
            },
        )
        self._activate()
        for node in self._greeted:
            self._dismiss(node)

    # ---- non-members

    def _accepts(self, node: Node) -> bool:
        """Return whether to process messages from `node`, which must have greeted us.

        We listen to members, to peers that know a later membership than ours, and to anyone until we are
        admitted.
        """
        greeting = self._greeted.get(node)
        if greeting is None:
            return False
        return (
            node.id in self._nodes or greeting.members.place > self.members.place or not self.identity.votes
        )

    def _dismiss(self, node: Node) -> None:
        """Tell `node` that it is not a member, if that is so and our membership is committed."""
        greeting = self._greeted.get(node)
        if greeting is None or self._accepts(node) or not self._is_settled or not self.identity.votes:
            return
        self._count("strangers_dismissed")
        # A founder is a member even before it has received its first entry.
        was_member = greeting.members.index > 0 or greeting.standing == identity.MEMBER
        self._outbox.send(node, wire.Dismissal(self.members.index, was_member, self.members.term))

    def _on_dismissal(self, node: Node, sender_term: int, message: wire.Dismissal) -> None:
        if not message.removed:
            if not self.identity.votes:
                log.warning(
                    "not_a_member_yet",
                    extra={
                        "node": self.identity.node_id,
                        "peer": node.id,
                        "how": f"manage.py cluster add {self.identity.node_id} {self._settings.address}",
                    },
                )
        elif self.members.place <= (message.term, message.index) > self._dismissed_at:
            self._dismissed_at = message.term, message.index
            self._SyncObj__setState(FOLLOWER)
            log.error(
                "removed_from_the_cluster",
                extra={
                    "node": self.identity.node_id,
                    "peer": node.id,
                    "entry": message.index,
                    "consequence": "this node is now idle; stop it, or add it again",
                },
            )
        # Even if this is no news: we may have forwarded requests since, and the sender ignores them now.
        if self.is_removed or node == self._leader:
            self._fail_requests()

    @property
    def is_removed(self) -> bool:
        """Whether a peer has told this member that it was removed.

        This stays true until the member holds a later membership. Hearing from a leader that is adding it
        back is not enough: that leader may fail before anyone else learns of the change, and nobody would
        repeat the dismissal.
        """
        return (0, 0) < self._dismissed_at >= self.members.place

    # ---- the leader

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        """Initialise replication state. A cluster's first leader also writes the configured membership to the log."""
        for node in self._nodes.values():
            self._next[node], self._match[node] = self.journal.last_index + 1, 0
        super()._SyncObj__onBecomeLeader()
        for node in self._nodes.values():
            self._init_progress(node)
        if self.members.index == 0:
            self._append_members(self.members.at(self.journal.last_index + 1))

    def _append_members(self, membership: Members) -> int:
        assert membership.index == self.journal.last_index + 1, "a membership names its own entry"
        membership = msgspec.structs.replace(membership, term=self.raftCurrentTerm)
        command = members.KIND + members.encode(membership)
        self.journal.add(command, membership.index, self.raftCurrentTerm)
        self._append_membership(command)
        return membership.index

    def _why_change_blocked(self) -> str:
        """Return the reason why no change can start now, or an empty string if one can."""
        if self._commit < self._noop:
            return "this leader has not yet committed an entry of its own"
        if not self._is_settled:
            return "another membership change is under way"
        return "leadership is being handed over" if self._transfer is not None else ""

    def _propose_members(self, membership: Members, waiting: PendingRequest) -> None:
        index = self._append_members(membership)
        self._waiting_commit[index].append((self.raftCurrentTerm, waiting.answer))

    def add_member(self, node_id: str, address: str, waiting: PendingRequest) -> None:
        """Add a learner. The outcome is `Committed(Members)`, also if it is already a member at this address."""
        if not self._leads_changes(waiting):
            return
        membership = self.members
        existing = membership.find(node_id)
        if not self._settings.bind:
            waiting.settle(NotApplied("this node runs alone: CLUSTER_ENABLED is false", CONFLICT))
        elif max(len(node_id), len(address)) > members.NAME_LENGTH_MAX:
            reason = f"an id or address can have at most {members.NAME_LENGTH_MAX} characters"
            waiting.settle(NotApplied(reason, CONFLICT))
        elif existing is not None and address in (existing.address, self._address_of(existing)):
            waiting.settle(Committed(membership))
        elif existing is not None:
            reason = f"{node_id} is a member already, at {self._address_of(existing)}"
            waiting.settle(NotApplied(reason, CONFLICT))
        elif any(self._address_of(member) == address for member in membership.configs):
            waiting.settle(NotApplied(f"{address} is another member's address", CONFLICT))
        else:
            self._propose_members(
                membership.with_learner(self.journal.last_index + 1, node_id, address), waiting
            )

    def remove_member(self, node_id: str, waiting: PendingRequest) -> None:
        """Remove a member. A leader asked to remove itself transfers leadership and responds with NOT_LEADER."""
        if not self._leads_changes(waiting):
            return
        membership = self.members
        existing, remaining = membership.find(node_id), membership.voters - {node_id}
        if existing is None:
            waiting.settle(NotApplied(f"there is no member {node_id}", MISSING))
        elif not remaining:
            waiting.settle(NotApplied(f"{node_id} is the only voting member", CONFLICT))
        elif existing.votes and not self._has_majority(remaining, self._may_be_reachable):
            waiting.settle(
                NotApplied(f"without {node_id} too few of the voting members can be reached", CONFLICT)
            )
        elif node_id == self.identity.node_id:
            self._transfer_and_leave(waiting)
        elif existing.votes and not self._has_majority(remaining, self._has_responded):
            waiting.settle(NotApplied("too few of the remaining voting members have responded yet", BUSY))
        else:
            self._propose_members(membership.without(self.journal.last_index + 1, node_id), waiting)

    def _leads_changes(self, waiting: PendingRequest) -> bool:
        if self._state != LEADER:
            waiting.settle(
                NotApplied(
                    "only the leader can change the membership, and this member is not the leader", NOT_LEADER
                )
            )
            return False
        reason = self._why_change_blocked()
        if reason:
            waiting.settle(NotApplied(reason, BUSY))
        return not reason

    def _has_majority(self, voters: frozenset[str], is_with_us: Callable[[Node], bool]) -> bool:
        found = sum(node_id == self.identity.node_id or is_with_us(self._node(node_id)) for node_id in voters)
        return 2 * found > len(voters)

    def _may_be_reachable(self, node: Node) -> bool:
        """Return whether a voter is connected and not overdue. Our election and its promotion restart that wait."""
        since = core.monotonicTime() - 2 * self._settings.election_timeout_s
        return bool(node in self._greeted and self._last_response[node] > since)

    def _has_responded(self, node: Node) -> bool:
        """Return whether a reachable voter has really responded in this term, and still counts."""
        return bool(
            self._may_be_reachable(node) and self.counts(node) and node in self._leader_state.acked_round
        )

    def _transfer_and_leave(self, waiting: PendingRequest) -> None:
        def handed_over(outcome: object) -> None:
            if isinstance(outcome, Committed):
                waiting.settle(NotApplied("leadership was handed over first: ask the new leader", NOT_LEADER))
            else:
                waiting.settle(NotApplied("leadership could not be handed over first", BUSY))

        self.transfer_to_best(PendingRequest(handed_over, waiting.deadline, is_read=True))

    def _advance_changes(self) -> None:
        """Promote a learner whose last catch-up round took at most an election timeout (Raft thesis, 4.2.1)."""
        if self._state != LEADER or not self.members.learners or self._why_change_blocked():
            return
        now, last = core.monotonicTime(), self.journal.last_index
        for node_id in self.members.learners:
            node = self._node(node_id)
            greeting = self._greeted.get(node)
            if greeting is None:
                self._leader_state.catching_up.pop(node, None)
                continue
            round_ = self._leader_state.catching_up.setdefault(node, CatchUpRound(last, now))
            if self._leader_state.progress.get(node, 0) < round_.target:
                continue
            if now - round_.began > self._settings.election_timeout_s:
                self._leader_state.catching_up[node] = CatchUpRound(last, now)
                continue
            del self._leader_state.catching_up[node]
            self._append_members(
                self.members.with_promoted(last + 1, node_id, greeting.instance, greeting.address)
            )
            return
