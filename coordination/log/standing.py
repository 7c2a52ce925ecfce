"""Whether a data directory may count towards majorities: founding a cluster, joining one, and admission.

Raft assumes that a member never forgets its votes and acknowledgements, but a wiped disk does. So each data
directory has a standing (see `identity`), which peers exchange in a greeting on every connection:

    NEW       empty, and not part of a cluster yet
    JOINING   receives the log, but neither votes nor counts until the leader admits or promotes it
    MEMBER    takes part fully

Greetings also settle the *cluster version*, the newest data version that entries may use (the idea is etcd's).
It rises once a member is connected to all the others and all know a newer version. A member stores it before
it announces it, and announces it before it sends anything that uses it. A release that does not know the
cluster version therefore never reads such an entry: its peers drop it, and it cannot open their directories.
"""

import logging

import msgspec
import pysyncobj.syncobj as core
from pysyncobj.node import Node

from coordination.log import identity, snapshot, wire
from coordination.log.state import FOLLOWER, LEADER, Joiner, ReplicaState

log = logging.getLogger(__name__)


class Admissions(ReplicaState):
    """The handlers for greetings and admissions."""

    def greet(self, node: Node) -> None:
        """Queue our greeting for a peer."""
        has_history = self.raftCurrentTerm > 0 or self.journal.last_index > 1
        mine = self.identity
        self._greeted_with[node] = self.members.index
        # Either value alone can be too high: the match index may be from an earlier term, and the progress
        # from a data directory that has since been replaced.
        acknowledged = min(self._match.get(node, 0), self._leader_state.progress.get(node, 0))
        self._outbox.send(
            node,
            wire.Greeting(
                mine.cluster_id,
                mine.instance,
                mine.standing,
                has_history,
                self._settings.address,
                self.members,
                acknowledged if self._state == LEADER else 0,
                self._settings.data_version,
                mine.version,
            ),
        )

    def _become(self, standing: str, cluster_id: str, instance: str = "") -> None:
        updated = msgspec.structs.replace(
            self.identity,
            cluster_id=cluster_id,
            standing=standing,
            instance=instance or self.identity.instance,
            version=self._agreed_version(standing),
        )
        if standing == identity.MEMBER and self.members.index == 0:
            # Persist the founders, so that later changes to the configuration cannot replace them.
            self._store_members(self.members)
        # Disk before memory, so that DiskFull leaves the standing unchanged.
        identity.store(self._disk, updated)
        self.identity = updated
        self._snapshots = snapshot.Snapshots(self._disk, self._cluster_id(), self._settings.snapshot_retain)
        log.info(
            "member_standing",
            extra={"node": self.identity.node_id, "standing": standing, "cluster": cluster_id},
        )
        if self._voters:
            self._deadline = core.monotonicTime() + self._SyncObj__generateRaftTimeout()
        self._announce_identity()

    def _announce_identity(self) -> None:
        """Greet every connected peer again, and drop those that no longer fit our identity."""
        for node, greeting in list(self._greeted.items()):
            if not self._refuse_if_incompatible(node, greeting):
                self.greet(node)

    def _agreed_version(self, standing: str) -> int:
        """Return the cluster version, as far as the greetings show it to a directory of that standing."""
        agreed = [self.identity.version, *(greeting.cluster_version for greeting in self._greeted.values())]
        if standing == identity.MEMBER and self._has_greeted_everyone():
            theirs = [self._greeted[node].data_version for node in self._nodes.values()]
            agreed.append(min([self._settings.data_version, *theirs]))
        return max(agreed)

    def _has_greeted_everyone(self) -> bool:
        """Return whether all members are connected, and no peer has a later membership, which may list more."""
        return all(node in self._greeted for node in self._nodes.values()) and all(
            greeting.members.place <= self.members.place for greeting in self._greeted.values()
        )

    def _raise_cluster_version(self) -> None:
        """Store and announce the cluster version if it has risen."""
        mine = self.identity
        if mine.version == self._settings.data_version or mine.standing == identity.NEW:
            return
        if (version := self._agreed_version(mine.standing)) > mine.version:
            raised = msgspec.structs.replace(mine, version=version)
            identity.store(self._disk, raised)
            self.identity = raised
            log.info("cluster_version_raised", extra={"node": mine.node_id, "version": version})
            self._announce_identity()

    def _refuse_if_incompatible(self, node: Node, greeting: wire.Greeting) -> bool:
        """Drop a peer of another cluster, or if either of us cannot read the other's log. Return whether it was dropped."""
        mine = self.identity
        if mine.cluster_id and greeting.cluster_id and mine.cluster_id != greeting.cluster_id:
            self._count("refused_wrong_cluster")
            event, theirs, ours = "peer_of_another_cluster", greeting.cluster_id, mine.cluster_id
        elif greeting.data_version < mine.version:
            self._count("refused_older_version")
            event, theirs, ours = "peer_of_an_older_version", str(greeting.data_version), str(mine.version)
        elif greeting.cluster_version > (known := self._settings.data_version):
            self._count("refused_newer_version")
            event, theirs, ours = "cluster_of_a_newer_version", str(greeting.cluster_version), str(known)
        else:
            return False
        if self._refused_instances.get(node) != greeting.instance:  # the peer keeps reconnecting
            self._refused_instances[node] = greeting.instance
            log.error(event, extra={"peer": node.id, "theirs": theirs, "ours": ours})
        self._links.drop(node.id, event)
        return True

    def _on_greeting(self, node: Node, sender_term: int, greeting: wire.Greeting) -> None:
        if self._refuse_if_incompatible(node, greeting):
            return
        is_new = node not in self._greeted
        self._greeted[node] = greeting
        self._learn_addresses(node, greeting)
        self._raise_cluster_version()  # at once, because the next message may use it
        if self.identity.standing == identity.NEW:
            self._bootstrap_or_join()
        # The leader may have failed before the entry that promotes us arrived here, and may now need our
        # vote.
        self._accept_promotion(greeting.members)
        if self.identity.votes and greeting.acknowledged:
            self._rejoin_if_entries_lost(node, sender_term, greeting.acknowledged)
        if is_new and self._greeted.get(node) is greeting:
            self._outbox.connected(node)
        self._dismiss(node)
        if self._greeted_with.get(node) != self.members.index:
            # Our membership changed after we greeted, and this peer may have no other member to learn it
            # from.
            self.greet(node)
        if self._state == LEADER and node in self._match:
            if greeting.standing != identity.MEMBER:
                self._match[node] = 0  # the entries it acknowledged were lost with its old data directory
                self._leader_state.progress.pop(node, None)
            if is_new:
                # What was in flight is lost. Try the journal before a snapshot: the peer may have more than we know.
                self._next[node] = min(self._next[node], max(self._match[node], self.journal.first_index) + 1)

    def _learn_addresses(self, node: Node, greeting: wire.Greeting) -> None:
        """Learn addresses from a greeting: the sender's own, and those of unknown members in a later membership."""
        if greeting.address and self._addresses.get(node.id) != greeting.address:
            self._addresses[node.id] = greeting.address
            if node.id in self._nodes:
                self._links.meet(node.id, greeting.address)
        if greeting.members.place > self.members.place:
            for member in greeting.members.configs:
                if member.id != self.identity.node_id and member.id not in self._nodes:
                    self._hinted.add(member.id)
                    self._links.meet(member.id, self._address_of(member))

    def _bootstrap_or_join(self) -> None:
        """Decide whether this NEW directory founds a cluster, joins an existing one, or keeps waiting.

        An empty directory cannot tell whether it is new or was wiped. If no other member has a history, it
        cannot have voted or acknowledged anything. Otherwise it counts towards no majority until a leader
        admits it.

        Founding needs all founders, and they must agree on who the founders are. If a majority were enough,
        two wiped members could start afresh while the third, which has all the data, is briefly down.
        """
        known = sorted({g.cluster_id for g in self._greeted.values() if g.cluster_id})
        joins = any(g.history or g.standing == identity.JOINING for g in self._greeted.values())
        founders = [self._greeted[node] for node in self._nodes.values() if node in self._greeted]
        if joins and known:
            self._become(identity.JOINING, known[0])
        elif joins or not self._settings.may_found or len(founders) < len(self._nodes):
            return
        elif any(g.members.voters != self.members.voters for g in founders):
            log.error(
                "founders_disagree",
                extra={
                    "node": self.identity.node_id,
                    "ours": sorted(self.members.voters),
                    "theirs": [sorted(g.members.voters) for g in founders],
                },
            )
        else:
            instances = [g.instance for g in founders] + [self.identity.instance]
            self._become(identity.MEMBER, known[0] if known else identity.bootstrap_cluster_id(instances))

    def _rejoin_if_entries_lost(self, leader: Node, term: int, acknowledged: int) -> None:
        """Go back to JOINING if our log lacks entries that the leader says we acknowledged.

        This directory is then an older copy, or its disk lost synced data. It is treated as wiped: it gets a
        new instance id and waits to be admitted. If we are in a later term than `term`, the gap proves
        nothing, because that term's leader may have truncated those entries.
        """
        if (self.raftCurrentTerm, self.journal.last_index) >= (term, acknowledged):
            return
        self._become(identity.JOINING, self.identity.cluster_id, identity.new_instance())
        self._SyncObj__setState(FOLLOWER)
        self._count("older_directory")
        log.error(
            "older_directory",
            extra={
                "node": self.identity.node_id,
                "peer": leader.id,
                "acknowledged": acknowledged,
                "last_entry": self.journal.last_index,
                "consequence": "this node does not vote until it has caught up",
            },
        )

    def _on_admission(self, node: Node, term: int, message: wire.Admission) -> None:
        holds = (
            self._verified[0] == message.term == self.raftCurrentTerm and self._verified[1] >= message.index
        )
        is_listed_voter = self._is_voter and self.members.index > 0
        is_ours = message.instance == self.identity.instance and self.identity.standing == identity.JOINING
        if not (holds and is_listed_voter and is_ours):
            return
        # A voter that is not connected to us may still be connected to a live process that has our previous
        # data directory.
        missing = sorted(voter.id for voter in self._others - self._greeted.keys())
        if not missing:
            self._become(identity.MEMBER, self.identity.cluster_id)
        elif missing != self._waits_for:
            log.info("admission_waits", extra={"node": self.identity.node_id, "not_connected": missing})
        self._waits_for = missing

    def _consider_admission(self, node: Node, instance: str) -> None:
        joiner = self._leader_state.joiners.get(node)
        if joiner is None or joiner.instance != instance:
            self._leader_state.joiners[node] = Joiner(instance, self._round + 1)
            self._leader_state.progress.pop(node, None)
            return
        if self._members_at(self._commit).index == 0:
            return
        if not self._is_confirmed(node) or self._commit < self._noop:
            return
        joiner.barrier = joiner.barrier or self._commit
        if self._leader_state.progress.get(node, 0) >= joiner.barrier:
            self._outbox.send(node, wire.Admission(self.raftCurrentTerm, instance, joiner.barrier))

    def _is_confirmed(self, joining: Node) -> bool:
        """Return whether the votes and acknowledgements that `joining` has forgotten can no longer matter.

        Other voters that are joining too are left out, because they can confirm nothing and would wait for
        each other. All remaining voters must have acknowledged, in our term, a round sent after the last
        joiner arrived.

        The joiners are not a majority, so a leader of a later term would have needed a vote from one of those
        remaining voters. And a candidate that asked the joiners for votes before they lost their data, and
        was not elected by then, is either in our term or has lost its own data.
        """
        # During a membership change, a forgotten vote or acknowledgement may belong to a majority of either
        # membership.
        memberships = [self._members_at(self._commit).voters, self.members.voters]
        joiners = self._leader_state.joiners
        voters = {
            node for node in self._nodes.values() if any(node.id in voter_ids for voter_ids in memberships)
        }
        wiped = {node for node in voters if node in joiners} | {joining}
        if any(2 * sum(node.id in voter_ids for node in wiped) > len(voter_ids) for voter_ids in memberships):
            return False
        asked_round = max(joiners[node].asked_round for node in wiped)
        return all(self._leader_state.acked_round.get(node, 0) >= asked_round for node in voters - wiped)
