"""The log's public types: outcomes, the state machine interface, settings and status.

To use the log, a caller needs only this module and `raft.Member`.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from coordination.machine.versions import DATA_VERSION

LEADER, FOLLOWER, CANDIDATE, JOINING = "leader", "follower", "candidate", "joining"
LEARNER, REMOVED = "learner", "removed"

NOT_LEADER, BUSY, CONFLICT, MISSING = "not_leader", "busy", "conflict", "missing"
"""The codes for a refused membership change.

- NOT_LEADER: ask the leader.
- BUSY: retry in a moment.
- CONFLICT: the change is impossible in the current state.
- MISSING: there is no such member.
"""

PAYLOAD_BYTES_MAX = 4 * 1024 * 1024
"""The default size limit of one payload."""


@dataclass(frozen=True, slots=True)
class Committed:
    """The payload is in the log of a majority and was applied here. `result` is the state machine's result."""

    result: object


@dataclass(frozen=True, slots=True)
class NotApplied:
    """The payload was not applied and never will be, so it is safe to propose it again.

    `code` is NOT_LEADER, BUSY, CONFLICT, MISSING or empty.
    """

    reason: str
    code: str = ""


@dataclass(frozen=True, slots=True)
class Unknown:
    """The payload may have been applied, or may still be. Retry only with the same request id."""

    reason: str


Outcome = Committed | NotApplied | Unknown
type Answer = Callable[[Outcome], None]
type AppliedHook = Callable[[int, int, object], None]
type StoppedHook = Callable[[BaseException | None], None]


class Machine(Protocol):
    """The replicated state machine. Its methods are called in the member's thread.

    `apply` must accept any payload and report a rejection as a result. An exception is a bug and stops the
    member. `restore` is the inverse of `snapshot`.
    """

    def apply(self, payload: bytes) -> object:
        """Apply one committed payload and return its result, which must be the same on every member."""

    def snapshot(self) -> bytes | Iterable[bytes]:
        """Return the encoded state, either as bytes or as an iterable of pieces.

        Another thread consumes the pieces while `apply` continues. They must still describe the state at the
        time of this call.
        """

    def restore(self, data: bytes) -> None:
        """Replace the whole state by one that `snapshot` returned."""


@dataclass(frozen=True, slots=True)
class Peer:
    """Another member as configured: its node id and the `host:port` at which it listens for members."""

    node_id: str
    address: str


@dataclass(frozen=True, slots=True)
class MemberSettings:
    """The configuration of one member.

    Without `peers` it is a single-node cluster, and without `bind` it opens no sockets. `peers` are the other
    founders of a new cluster, and the first contacts of a new member. A membership stored in the data
    directory overrides them. `advertise` is the address at which others reach this member, and defaults to
    `bind`. If `may_found` is False, an empty data directory never bootstraps a cluster: it waits to be
    greeted by a member of an existing one.

    `heartbeat_timeout_s` and `election_timeout_s` are RAFT_HEARTBEAT_TIMEOUT and RAFT_ELECTION_TIMEOUT. A
    member that has not heard from a leader for a random time between the two starts an election. A leader
    sends just over three heartbeats per heartbeat timeout, because pysyncobj requires more than three.
    """

    node_id: str
    data_dir: Path
    secret: str = ""
    bind: str = ""
    advertise: str = ""
    peers: tuple[Peer, ...] = ()
    may_found: bool = True
    heartbeat_timeout_s: float = 0.15
    election_timeout_s: float = 0.3
    command_timeout_s: float = 5.0
    max_waiting: int = 20_000
    max_payload_bytes: int = PAYLOAD_BYTES_MAX
    snapshot_interval_s: float = 120.0
    snapshot_entries: int = 50_000
    snapshot_bytes: int = 16 * 1024 * 1024
    """Journal growth that triggers a snapshot: about 270,000 task commands, or some 15 s of replay at start-up."""
    snapshot_retain: int = 2
    segment_bytes: int = 16 * 1024 * 1024
    batch_bytes: int = 256 * 1024
    """Size of the commands in one AppendEntries message. It is a soft limit, since a command is never split."""
    chunk_bytes: int = 256 * 1024
    """Size of the snapshot data in one message."""
    data_version: int = DATA_VERSION
    """The newest data version that the state machine knows."""

    @property
    def address(self) -> str:
        """The address at which others reach this member."""
        return self.advertise or self.bind

    @property
    def append_period_s(self) -> float:
        """The interval between a leader's heartbeats when it has no new entries."""
        return self.heartbeat_timeout_s / 3.3


@dataclass(frozen=True, slots=True)
class MemberView:
    """One member of the cluster, as seen by this member.

    Only the leader knows `match_index`, `lag` and `last_seen_s`; elsewhere they are 0, 0 and None.
    `last_seen_s` is the time since the member last responded, or None if it never has.
    `data_version` is the newest one that its release knows, or None while it is not connected.
    """

    id: str
    address: str
    role: str
    match_index: int = 0
    lag: int = 0
    last_seen_s: float | None = None
    data_version: int | None = None


@dataclass(frozen=True, slots=True)
class SoftState:
    """The subset of `MemberStatus` that is cheap enough to poll many times a second."""

    node_id: str
    role: str
    term: int
    cluster_id: str
    voters: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """A member's current view of the cluster. `leader` may be out of date by one election timeout."""

    node_id: str
    role: str
    leader: str
    term: int
    commit_index: int
    applied_index: int
    members: tuple[MemberView, ...] = ()
    cluster_id: str = ""
    cluster_version: int = 0
    snapshot_index: int = 0
    counters: dict[str, int] = field(default_factory=dict)
    stale: str = ""
    """Why reads here may be stale and writes fail (a hang, a full disk, or no known leader), or empty."""
