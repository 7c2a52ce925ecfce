"""The cluster: what its nodes believe, and the little an operator may change."""

import re
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.db import Error as DatabaseError

from coordination.errors import (
    InvalidError,
    NotAvailable,
    NotFound,
    OutcomeUnknown,
    RejectedError,
    after_a_change,
)
from coordination.log.client import node_client
from coordination.machine.fingerprint import Fingerprint, parted
from coordination.projection import read_watermark
from coordination.selectors import projected_revision
from gaia_site.env import split_address
from gaia_site.health import database_takes_writes


@dataclass(frozen=True, slots=True)
class ClusterMember:
    """One seat, as the leader sees it where it can be asked."""

    id: str
    address: str
    role: str
    match_index: int
    lag: int
    last_seen_s: float | None

    @property
    def counts(self) -> bool:
        """Whether it helps to a majority now. One that is down keeps the role `follower`."""
        is_heard = self.last_seen_s is not None and self.last_seen_s < SILENCE_MAX_S
        return self.role == "leader" or (is_heard and self.role not in ("learner", "joining"))


@dataclass(frozen=True, slots=True)
class ClusterStatus:
    """`healthy`: a leader is known, a majority was heard a moment ago, the nodes' states agree and the rows keep up;
    else `trouble` says why not.

    `stale` says why all this may be old, empty where it is not: no leader is known to the node, or its disk is full.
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
    snapshot_index: int
    stale: str
    trouble: str


LAG_MAX = 10_000
STUCK_MAX_S = 10.0
SILENCE_MAX_S = 5.0
SHOWN_S = 3.0
OTHER_ROWS = "this database is not kept by these nodes: see to DATABASE_URL and CLUSTER_NODE_URLS, and for a second cluster"


def cluster_status() -> ClusterStatus:
    """What the leader believes, or the node that answers where the leader does not. Raises NotAvailable."""
    seen = node_client().statuses().values()
    best = max(seen, key=lambda status: (status["role"] == "leader", status["applied_index"]))
    members = tuple(_member(member) for member in best["members"])
    try:
        projected, is_read_only = projected_revision(), not database_takes_writes()
        is_apart = has_other_rows(best)
    except (DatabaseError, ImproperlyConfigured):  # members come and go without PostgreSQL too
        projected, is_read_only, is_apart = best["projected_revision"], False, False
    stuck_s = best.get("stuck_s", 0.0)  # a node of an earlier version does not tell
    states = parted(
        {one["node_id"]: Fingerprint(*one["fingerprint"]) for one in seen if one.get("fingerprint")}
    )
    troubles = {
        f"the nodes' states differ: {' against '.join(', '.join(nodes) for nodes in states)}": bool(states),
        "no leader is known": not best["leader"],
        # A follower hears its leader alone, and a leader without a majority steps down.
        "no majority of the nodes is heard": best["role"] == "leader" and not _majority_is_heard(members),
        "PostgreSQL takes no writes": is_read_only,
        OTHER_ROWS: is_apart,
        f"the rows have stood still for {stuck_s:.0f} s: see to PostgreSQL and its disk": stuck_s
        > STUCK_MAX_S,
        "the rows are far behind": best["revision"] - projected >= LAG_MAX,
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
        snapshot_index=best["snapshot_index"],
        stale=best["stale"],
        trouble=trouble,
    )


def has_other_rows(status: dict[str, Any]) -> bool:
    """Whether our database is another cluster's, or lacks what the node that has just said this has seen in its own."""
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
    )


def _majority_is_heard(members: tuple[ClusterMember, ...]) -> bool:
    voters = [member for member in members if member.role != "learner"]
    heard = sum(member.counts for member in voters)
    return len(voters) <= 1 or 2 * heard > len(voters)


def transfer_leadership(node_id: str) -> str:
    """Hand leadership to a member; its id.

    Raises NotFound, RejectedError (the leader knows that it cannot take over), NotAvailable, OutcomeUnknown.
    """
    seen = cluster_status()
    member = next((one for one in seen.members if one.id == node_id), None)
    if member is None:
        raise NotFound("member", node_id)
    try:
        node_client().transfer(node_id)
    except NotAvailable as failure:
        # A leader that was asked may hand over after its answer, or ours, has run out of time.
        if member.counts or seen.role != "leader":
            raise OutcomeUnknown(failure.detail) from failure
        why = "the leader does not hear it" if member.role == "follower" else "it does not vote yet"
        raise RejectedError("conflict", f"{node_id} cannot lead: {why}") from failure
    return node_id


def add_member(node_id: str, address: str) -> ClusterStatus:
    """Take a member in, as a learner that becomes a voter by itself; the cluster with it.

    Raises InvalidError (an id or an address that can be none), RejectedError (it is a member at another address, or
    the address is another member's), NotAvailable, OutcomeUnknown.
    """
    _check_seat(node_id, address)
    node_client().add_member(node_id, address)
    return _status_where(lambda members: node_id in members)


def _check_seat(node_id: str, address: str) -> None:
    """Refuses what no node could be called or listen at: the log would keep it, and every member would dial it."""
    if re.fullmatch(r"[A-Za-z0-9._-]{1,64}", node_id) is None:
        raise InvalidError("id", "must be 1 to 64 of A-Z a-z 0-9 . _ -")
    try:
        host, _ = split_address(address)
    except ValueError as error:
        raise InvalidError("address", "must be HOST:PORT") from error
    if ":" in host and not address.startswith("["):  # it may as well be an address whose port was forgotten
        raise InvalidError("address", "must be HOST:PORT, an IPv6 host in brackets")


def remove_member(node_id: str) -> ClusterStatus:
    """Send a member away; the cluster without it. A leader hands over first.

    Raises NotFound, RejectedError (it is the only voter, or too few others can be reached), NotAvailable,
    OutcomeUnknown.
    """
    node_client().remove_member(node_id)
    return _status_where(lambda members: node_id not in members)


def take_snapshot() -> list[dict[str, Any]]:
    """Have every node that answers take a snapshot now; its id and how far it has applied."""
    return node_client().snapshot()


def status_after_change() -> ClusterStatus:
    """As `cluster_status`, but raises OutcomeUnknown: NotAvailable would say that nothing was changed."""
    with after_a_change("the leader took the change, then no node answered: "):
        return cluster_status()


def _status_where(is_shown: Callable[[set[str]], bool]) -> ClusterStatus:
    """The status once the leader shows the change, which it has committed already."""
    ends_s = time.monotonic() + SHOWN_S
    while True:
        status = status_after_change()
        if is_shown({member.id for member in status.members}) or time.monotonic() > ends_s:
            return status
        time.sleep(0.05)


def explain_task(task_id: uuid.UUID) -> dict[str, Any] | None:
    """Why a live task is or is not assigned, and which session would get it; None where it is not live."""
    return node_client().explain(str(task_id))
