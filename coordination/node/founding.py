"""The check that keeps a cluster's original nodes from founding it a second time.

An empty data directory founds a cluster if all the listed nodes are empty too. Once the cluster has grown, that
proves nothing: its history may live on in members that the list does not name. PostgreSQL knows of them,
because the leader records the voters with the watermark.
"""

import logging
import time

from django.db import DatabaseError, connection
from psycopg.errors import UndefinedColumn, UndefinedTable

from coordination.errors import NotAvailable
from coordination.log import identity
from coordination.log.contract import MemberSettings
from coordination.node.membership import left_out
from coordination.projection import read_voters

log = logging.getLogger("gaia.node")

DATABASE_WAIT_S = 120.0
DATABASE_PAUSE_S = 1.0


def would_split_cluster(member: MemberSettings) -> bool:
    """Return whether this node is about to found a cluster without some voters of the one it belongs to.

    Only a node that could found a cluster asks PostgreSQL. Raises NotAvailable if it cannot be read in time.
    """
    if not (member.bind and member.may_found and identity.is_new(member.data_dir)):
        return False
    others = left_out({member.node_id, *(peer.node_id for peer in member.peers)}, _await_voters())
    if others:
        log.warning(
            "founding_refused",
            extra={
                "node": member.node_id,
                "not_listed": others,
                "consequence": "this node waits to join their cluster; if that is lost, see 'When a cluster"
                " has outgrown its list' in docs/cluster.md",
            },
        )
    return bool(others)


def _await_voters() -> frozenset[str]:
    ends_s = time.monotonic() + DATABASE_WAIT_S
    while True:
        try:
            return read_voters()
        except DatabaseError as error:
            if isinstance(error.__cause__, UndefinedTable | UndefinedColumn):
                return frozenset()  # not migrated yet, so no leader has recorded any
            reason = (
                "a node with an empty data directory needs PostgreSQL to tell whether its cluster exists already."
                f" To join a running cluster without it, set CLUSTER_BOOTSTRAP=false ({error})"
            )
            if time.monotonic() >= ends_s:
                raise NotAvailable(reason) from error
            log.warning("founding_waits", extra={"reason": reason})
        finally:
            connection.close()
        time.sleep(DATABASE_PAUSE_S)
