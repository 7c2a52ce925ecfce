"""Cluster status, and the operator's actions: membership changes, leadership transfer and snapshots."""

import re
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError
from psycopg.errors import LockNotAvailable

from coordination.errors import (
    InvalidError,
    NotAvailable,
    NotFound,
    OutcomeUnknown,
    RejectedError,
    after_a_change,
)
from coordination.log.client import node_client
from coordination.log.members import NAME_LENGTH_MAX
from coordination.machine.fingerprint import Fingerprint, diverged_groups
from coordination.projection import WATERMARK_LIVE_S, read_watermark, reserve_database
from coordination.selectors import projected_revision
from gaia_site.env import split_address
from gaia_site.health import database_takes_writes


@dataclass(frozen=True, slots=True)
class ClusterMember:
    """One member of the cluster, as the leader sees it if the leader is reachable."""

    id: str
    address: str
    role: str
    match_index: int
    lag: int
    last_seen_s: float | None
    data_version: int | None = None

    @property
    def counts(self) -> bool:
        """Whether the member counts towards a majority now.

        The role alone does not say, because a member that is down keeps the role `follower`.
        """
        is_heard = self.last_seen_s is not None and self.last_seen_s < SILENCE_MAX_S
        return self.role == "leader" or (is_heard and self.role not in ("learner", "joining"))


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """The state of the cluster as one node reports it.

    `healthy` means that a leader is known, a majority was in contact recently, the nodes' states agree and
    the projection is keeping up. Otherwise `trouble` says what is wrong.

    `stale` is empty, or says why this report may be out of date: the node knows no leader, or its disk is
    full. A node of an earlier release reports neither `cluster_version` nor its members' `data_version`.
    """

    node_id: str
    role: str
    leader: str
    term: int
    commit_index: int
    applied_index: int
    revision: int
    projected_index: int
    members: tuple[ClusterMember, ...]
    healthy: bool
    cluster_id: str
    cluster_version: int | None
    snapshot_index: int
    stale: str
    trouble: str

    def member(self, node_id: str) -> ClusterMember:
        """Return the member with this id. Raises NotFound."""
        for member in self.members:
            if member.id == node_id:
                return member
        raise NotFound("member", node_id)

    def require_leader(self) -> None:
        """Raise NotAvailable if no leader is known. `members` may then lack some, so it justifies no refusal."""
        if not self.leader:
            raise NotAvailable("no leader is known")


NODE_ID_LENGTH_MAX = 64
"""The same limit as for CLUSTER_NODE_ID in `gaia_site.env`, which may not import it from here."""
LAG_MAX = 10_000
STUCK_MAX_S = 10.0
SILENCE_MAX_S = 5.0
CHANGE_VISIBLE_WAIT_S = 3.0
OTHER_ROWS = (
    "this database is not the one that these nodes write to: "
    "check DATABASE_URL and CLUSTER_NODE_URLS, and whether a second cluster is running or has replaced this one"
    " (see `manage.py cluster take-over --help`)"
)
WRITE_UNDER_WAY = (
    "a leader is writing to this database, or hung while it was: "
    "stop the other cluster, and try again in a minute"
)


def cluster_status() -> ClusterStatus:
    """Return the leader's status, or else that of the most up-to-date node. Raises NotAvailable."""
    statuses = node_client().statuses().values()
    # A leader that is cut off may not know yet that it has a successor.
    best = max(
        statuses,
        key=lambda status: (status["term"] if status["role"] == "leader" else 0, status["applied_index"]),
    )
    members = tuple(_member(member) for member in best["members"])
    try:
        projected, is_read_only = projected_revision(), not database_takes_writes()
        is_other_database = has_other_rows(best)
    except DatabaseError, ImproperlyConfigured:  # membership changes must work without PostgreSQL
        projected, is_read_only, is_other_database = best["projected_revision"], False, False
    stuck_s = best.get("stuck_s", 0.0)  # nodes of an older version do not report this
    states = diverged_groups(
        {
            report["node_id"]: Fingerprint(*report["fingerprint"])
            for report in statuses
            if report.get("fingerprint")
        }
    )
    # A node that has yet to join knows of no cluster.
    clusters = sorted({status["cluster_id"] for status in statuses} - {""})
    mixed = f"the nodes belong to different clusters ({', '.join(clusters)}): check CLUSTER_NODE_URLS"
    troubles = {
        mixed: len(clusters) > 1,
        f"the nodes' states differ: {' against '.join(', '.join(nodes) for nodes in states)}": bool(states),
        "no leader is known": not best["leader"],
        # Only the leader can judge this, because a follower is in contact with the leader alone. A leader
        # that has lost its majority steps down.
        "the leader cannot reach a majority of the nodes": best["role"] == "leader"
        and not _majority_is_heard(members),
        "PostgreSQL is not accepting writes": is_read_only,
        OTHER_ROWS: is_other_database,
        f"the projection has been stalled for {stuck_s:.0f} s: check PostgreSQL and its disk": stuck_s
        > STUCK_MAX_S,
        "the projection into PostgreSQL is far behind the log": best["revision"] - projected >= LAG_MAX,
    }
    trouble = best["stale"] or next((words for words, holds in troubles.items() if holds), "")
    return ClusterStatus(
        node_id=best["node_id"],
        role=best["role"],
        leader=best["leader"],
        term=best["term"],
        commit_index=best["commit_index"],
        applied_index=best["applied_index"],
        revision=best["revision"],
        projected_index=projected,
        members=members,
        healthy=not trouble,
        cluster_id=best["cluster_id"],
        cluster_version=best.get("cluster_version"),
        snapshot_index=best["snapshot_index"],
        stale=best["stale"],
        trouble=trouble,
    )


def has_other_rows(status: dict[str, Any]) -> bool:
    """Return whether our database is not the one that the node which reported `status` projects into.

    That is the case if it belongs to another cluster, or is behind what the node has already seen in its own
    database. `status` must have been fetched before this call.
    """
    written = status["projected_revision"]
    if not written and not status.get("stuck_s"):
        return False  # the node has no database
    watermark = read_watermark()
    return watermark.is_foreign_to(status["cluster_id"]) or watermark.revision < written


def _member(member: dict[str, Any]) -> ClusterMember:
    return ClusterMember(
        id=member["id"],
        address=member["address"],
        role=member["role"],
        match_index=member["match_index"] or 0,
        lag=member["lag"] or 0,
        last_seen_s=member["last_seen_s"] and round(member["last_seen_s"], 3),
        data_version=member.get("data_version"),
    )


def _majority_is_heard(members: tuple[ClusterMember, ...]) -> bool:
    voters = [member for member in members if member.role != "learner"]
    heard = sum(member.counts for member in voters)
    return len(voters) <= 1 or 2 * heard > len(voters)


def transfer_leadership(node_id: str) -> str:
    """Transfer leadership to a member and return its id.

    Raises NotFound, NotAvailable or OutcomeUnknown, or RejectedError if the leader knows that the member
    cannot take over.
    """
    status = cluster_status()
    status.require_leader()
    member = status.member(node_id)
    try:
        node_client().transfer(node_id)
    except NotAvailable as failure:
        # The transfer can still happen after the leader's timeout, or ours, has expired.
        if member.counts or status.role != "leader":
            raise OutcomeUnknown(failure.detail) from failure
        why = "the leader cannot reach it" if member.role == "follower" else "it does not vote yet"
        raise RejectedError("conflict", f"{node_id} cannot lead: {why}") from failure
    return node_id


def add_member(node_id: str, address: str) -> ClusterStatus:
    """Add a member as a learner, which becomes a voter automatically. Return the new cluster status.

    Raises InvalidError for a malformed id or address, and RejectedError if the id is a member at another
    address or the address belongs to another member. Also raises NotAvailable or OutcomeUnknown.
    """
    _check_id_and_address(node_id, address)
    node_client().add_member(node_id, address)
    return _status_where(lambda members: node_id in members)


def _check_id_and_address(node_id: str, address: str) -> None:
    """Reject a malformed id or address, which the log would otherwise keep and every member would dial."""
    if re.fullmatch(r"[A-Za-z0-9._-]+", node_id) is None or len(node_id) > NODE_ID_LENGTH_MAX:
        raise InvalidError("id", f"must be 1 to {NODE_ID_LENGTH_MAX} characters from A-Z a-z 0-9 . _ -")
    try:
        host, _ = split_address(address)
    except ValueError as error:
        raise InvalidError("address", "must be HOST:PORT") from error
    if ":" in host and not address.startswith("["):  # ambiguous: it could be an IPv6 address without a port
        raise InvalidError("address", "must be HOST:PORT, with an IPv6 host in brackets")


def remove_member(node_id: str) -> ClusterStatus:
    """Remove a member and return the new cluster status. A leader transfers leadership first.

    Raises RejectedError if the member is the only voter or too few of the others are reachable. Also raises
    NotAvailable, OutcomeUnknown or NotFound. Only the leader can tell that there is no such member: a status
    also lacks one whose removal is not committed, and may never be.
    """
    if len(node_id) > NAME_LENGTH_MAX:  # a node would not even read the request
        raise NotFound("member", node_id)
    node_client().remove_member(node_id)
    return _status_where(lambda members: node_id not in members)


def take_snapshot() -> list[dict[str, Any]]:
    """Make every reachable node take a snapshot. Return each node's id, cluster id and applied index."""
    return node_client().snapshot()


def take_over_database() -> str:
    """Reserve another cluster's database for this one, whose leader then rewrites the projection. Return its id.

    Raises RejectedError if no other cluster has the database, or if that cluster is still running. Also raises
    NotAvailable.
    """
    cluster_id = cluster_status().cluster_id
    if not cluster_id:
        raise NotAvailable("the nodes have not formed a cluster yet")
    if not read_watermark().is_foreign_to(cluster_id):
        raise RejectedError("conflict", "no other cluster has this database")
    try:
        is_reserved = reserve_database(cluster_id)
    except DatabaseError as error:
        if not isinstance(error.__cause__, LockNotAvailable):
            raise
        raise RejectedError("conflict", WRITE_UNDER_WAY) from error
    if not is_reserved:
        why = (
            f"another cluster used this database in the last {WATERMARK_LIVE_S:.0f} s: stop it, and try again"
        )
        raise RejectedError("conflict", why)
    return cluster_id


def status_after_change() -> ClusterStatus:
    """Return `cluster_status`, but raise OutcomeUnknown, as NotAvailable would imply that nothing changed."""
    with after_a_change("the leader accepted the change, but then no node reported its status: "):
        return cluster_status()


def _status_where(is_visible: Callable[[set[str]], bool]) -> ClusterStatus:
    """Poll the status until its member ids satisfy `is_visible`, for at most CHANGE_VISIBLE_WAIT_S.

    The change is already committed, so the last status is returned either way.
    """
    ends_s = time.monotonic() + CHANGE_VISIBLE_WAIT_S
    while True:
        status = status_after_change()
        if is_visible({member.id for member in status.members}) or time.monotonic() > ends_s:
            return status
        time.sleep(0.05)


def explain_task(task_id: uuid.UUID) -> dict[str, Any] | None:
    """Return why a task is or is not assigned and which session would get it, or None if it is not live."""
    return node_client().explain(str(task_id))
