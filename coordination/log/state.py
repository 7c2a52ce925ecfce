"""The Raft state of one member: aliases for pysyncobj's private attributes, and our own state beside them.

`ReplicaState` holds state and makes no decisions. The handlers are subclasses of it (in `standing`, `elections`,
`changes`, `replication`, `reads`, `compaction`, `room` and `stalls`), and `replica.Replica` combines them.
"""

import math
import time
import zlib
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any

import pysyncobj.syncobj as core
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
from pysyncobj.node import Node

from coordination.log import contract, identity, members, snapshot, wire
from coordination.log.contract import AppliedHook, Machine, MemberSettings
from coordination.log.disk import Disk
from coordination.log.journal import Journal
from coordination.log.outbox import Links, Outbox
from coordination.log.waiting import PendingRequest

_stock_create_journal = core.createJournal
core.createJournal = lambda given: given if isinstance(given, Journal) else _stock_create_journal(given)
# pysyncobj's own clock is a Python function, and it is called some fifty times per entry.
core.monotonicTime = time.monotonic

FOLLOWER, CANDIDATE, LEADER = range(3)
ROLES = {FOLLOWER: contract.FOLLOWER, CANDIDATE: contract.CANDIDATE, LEADER: contract.LEADER}

type RunInBackground = Callable[[Callable[[], int]], "Future[int]"]


def run_inline(work: Callable[[], int]) -> Future[int]:
    """Run background work synchronously, as most tests do."""
    done: Future[int] = Future()
    done.set_result(work())
    return done


def _private(name: str) -> Any:
    """Return a property that aliases one of SyncObj's name-mangled attributes."""
    mangled = f"_SyncObj__{name}"
    return property(attrgetter(mangled), lambda self, value: setattr(self, mangled, value))


class PeerNode(Node):
    """A peer with the same hash in every process, so that sets of peers iterate in a reproducible order."""

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)
        self._hash = zlib.crc32(node_id.encode())

    def __hash__(self) -> int:
        return self._hash

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Node) and self.id == other.id)


@dataclass(slots=True)
class Read:
    """A linearizable read that waits for a majority to acknowledge `round`, the first one sent after it arrived.

    Either `local` is our own caller, or `requester` is the follower that asked and its request id.
    """

    round: int
    index: int
    local: PendingRequest | None
    requester: tuple[Node, int] | None


@dataclass(slots=True)
class OutgoingSnapshot:
    """A snapshot being sent to a peer. The latest chunk began at `offset`, and left in round `sent_round`."""

    position: tuple[int, int]
    data: bytes
    offset: int = 0
    sent_round: int = -1


@dataclass(slots=True)
class Joiner:
    """The leader's record of a voter that waits for admission, because its data directory is new or lost data.

    `asked_round` is the first round sent after it arrived. Once every other voter with intact data has
    acknowledged that round in this term, nothing that the old directory helped to decide can be ahead of us.
    `barrier` is the commit index at that point, which the new directory must reach before it counts again.
    """

    instance: str
    asked_round: int
    barrier: int = 0


@dataclass(slots=True)
class Transfer:
    """A leadership transfer in progress. The leader appends no new commands meanwhile."""

    target: Node
    waiting: PendingRequest
    deadline: float
    is_sent: bool = False


@dataclass(slots=True)
class CatchUpRound:
    """One catch-up round of a learner, which lasts from `began` until it has every entry up to `target`."""

    target: int
    began: float


@dataclass(slots=True)
class LeaderState:
    """A leader's state about its peers, reset at each election."""

    acked_round: dict[Node, int] = field(default_factory=dict)  # latest round acknowledged
    progress: dict[Node, int] = field(default_factory=dict)  # match index, even of peers that do not count
    rewound: dict[Node, int] = field(default_factory=dict)  # our round when it last caused a resend
    outgoing: dict[Node, OutgoingSnapshot] = field(default_factory=dict)
    joiners: dict[Node, Joiner] = field(default_factory=dict)
    seen: dict[Node, float] = field(default_factory=dict)  # time of the last response
    catching_up: dict[Node, CatchUpRound] = field(default_factory=dict)


def raft_conf(
    settings: MemberSettings, journal: Journal, on_state: Callable[[int, int], None]
) -> SyncObjConf:
    """Return the pysyncobj options that our guarantees depend on."""
    shortest, longest = (
        settings.heartbeat_timeout_s,
        max(settings.election_timeout_s, settings.heartbeat_timeout_s * 1.1),
    )
    return SyncObjConf(
        autoTick=False,
        # We send once per step ourselves; False would also leak a pipe per object.
        appendEntriesUseBatch=True,
        appendEntriesPeriod=settings.append_period_s,
        raftMinTimeout=shortest,
        raftMaxTimeout=longest,
        # Safety does not rest on a leader stepping down (Raft thesis, 6.2). Doing so early turns a follower's
        # pause into an election; doing so late keeps a leader that can send but not receive.
        leaderFallbackTimeout=2 * shortest,
        # The transport detects dead peers. pysyncobj would close idle connections, and so lose the first
        # vote.
        connectionTimeout=3600.0,
        commandsQueueSize=0,  # unbounded, because `Member` limits the number of waiting callers
        commandsWaitLeader=False,
        journalFile=journal,
        fullDumpFile=None,
        useFork=False,
        onStateChanged=on_state,
    )


class ReplicaState(SyncObj):
    """The state shared by all handlers. `Replica` initialises pysyncobj itself."""

    _others = _private("otherNodes")
    _state = _private("raftState")
    _leader = _private("raftLeader")
    _deadline = _private("raftElectionDeadline")
    _transferring = _private("transferInProgress")
    _voted_for = _private("votedForNodeId")
    _match = _private("raftMatchIndex")
    _next = _private("raftNextIndex")
    _last_response = _private("lastResponseTime")
    _commit = _private("raftCommitIndex")
    _applied = _private("raftLastApplied")
    _noop = _private("noopIDx")
    _connected = _private("connectedNodes")
    _waiting_commit = _private("commandsWaitingCommit")
    _waiting_reply = _private("commandsWaitingReply")
    _append_time = _private("newAppendEntriesTime")

    snapshot_index: int
    _compacted_at: float
    _SyncObj__forceLogCompaction: bool

    def _prepare(
        self,
        settings: MemberSettings,
        disk: Disk,
        links: Links,
        machine: Machine,
        on_applied: AppliedHook,
        run_in_background: RunInBackground,
    ) -> None:
        """Initialise our own state. This must run before pysyncobj's `__init__`, which reads some of it."""
        self._settings, self._disk, self._links, self._machine = settings, disk, links, machine
        self._on_applied, self._run_in_background = on_applied, run_in_background
        self.counters: dict[str, int] = {}
        self.identity = identity.load(disk, settings.node_id, settings.data_version)
        self.journal = Journal(disk, settings.segment_bytes)
        self._memberships: list[members.Members] = []  # oldest first; the last is in effect
        self._settled_index = 0  # index of the last membership seen to be committed
        self._stored_members_index = -1  # that of the membership file; -1 if there is no file
        self._known: dict[str, Node] = {}
        self._nodes: dict[str, Node] = {}  # peers to replicate to, including learners
        self._voters: dict[str, Node] = {}  # the other voters
        self._is_voter = False
        self._dismissed_at = 0, 0  # (term, index) of the membership that removed us
        self._addresses: dict[str, str] = {}  # as announced in greetings
        self._hinted: set[str] = set()  # peers known only from another member's later membership
        self._greeted_with: dict[Node, int] = {}  # the membership index we last sent to each peer
        self._outbox = Outbox(links)
        self._outbox.sender = self
        self.campaigns_by_transfer = False
        self._leader_state = LeaderState()
        self._round = 0  # counts our AppendEntries broadcasts
        self._reads: list[Read] = []  # on the leader, waiting for a majority
        self._reads_asked: dict[
            int, PendingRequest
        ] = {}  # on a follower, waiting for the leader's read index
        self._reads_ready: list[tuple[int, PendingRequest]] = []  # waiting for their index to be applied
        self._read_count = 0
        self._transfer: Transfer | None = None
        self._may_campaign = False
        self._pre_votes: tuple[int, set[str]] = (0, set())
        self._withdrawn_term = 0
        self._votes: set[tuple[int, str]] = set()
        self._heard = -math.inf  # when we last heard from the leader
        self._verified = (0, 0)  # (term, index) up to which our log matches that term's leader
        self._greeted: dict[Node, wire.Greeting] = {}
        self._refused_instances: dict[Node, str] = {}  # incompatible peers that are already logged
        self._waits_for: list[str] = []  # unconnected voters that hold up our admission
        self._incoming = snapshot.IncomingSnapshot()
        self._compacting: Future[int] | None = None
        self._last_broadcast = (0, 0)  # (last index, commit index) in our latest broadcast
        self._has_forwarded = False
        self._awaited_elsewhere = 0  # a follower's caller waits for commits up to this index
        self._due = math.inf  # when the next step should run, for detecting stalls
        self._stall_logged_at = -math.inf
        # pysyncobj reads these before it sets them.
        self._append_time, self._waiting_commit, self._waiting_reply = 0.0, defaultdict(list), {}

    def _count(self, name: str) -> None:
        self.counters[name] = self.counters.get(name, 0) + 1

    def _adopt(self, term: int) -> None:
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(FOLLOWER)
        self._leader = None

    def _pass_to_pysyncobj(self, node: Node, message: dict[str, Any]) -> None:
        """Pass a message to pysyncobj's own handler."""
        super()._SyncObj__onMessageReceived(node, message)

    def _is_majority(self, others: int) -> bool:
        return (others + 1) * 2 > len(self._voters) + 1

    def _node(self, node_id: str) -> Node:
        """Return the one `Node` object for this peer, whether or not it is a member."""
        if node_id not in self._known:
            self._known[node_id] = PeerNode(node_id)
        return self._known[node_id]

    def _address_of(self, member: members.MemberConfig) -> str:
        """Return where a member last announced that it listens, or else its address in the membership."""
        is_self = member.id == self.identity.node_id
        return (self._settings.address if is_self else self._addresses.get(member.id)) or member.address

    def _cluster_id(self) -> bytes:
        return bytes.fromhex(self.identity.cluster_id).ljust(identity.ID_BYTES, b"\0")

    def _forwards_unknown(self) -> None:
        """Report an unknown outcome for every forwarded command that the leader has not responded to."""
        self._SyncObj__onLeaderChanged()

    def _commits_unknown(self) -> None:
        """Report an unknown outcome to every caller that is waiting for an entry to commit."""
        waiting, self._waiting_commit = self._waiting_commit, defaultdict(list)
        for callbacks in waiting.values():
            for _, callback in callbacks:
                callback(None, FAIL_REASON.UNKNOWN_OUTCOME)
