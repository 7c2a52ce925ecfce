"""The rules by which a leader reserves a database that its cluster was not the last to write to."""

import time
from collections.abc import Generator
from contextlib import contextmanager

from django.db import Error as DatabaseError

from coordination.errors import NotAvailable
from coordination.node.duties.leading import ReadBarrier, Status
from coordination.node.replica import Replica
from coordination.projection import WATERMARK_LIVE_S, Watermark, reserve_database

ROWS_TAKEN = (
    "another cluster has written to this database: check DATABASE_URL, CLUSTER_ENABLED and CLUSTER_DATA_DIR;"
    " to replace that cluster, stop it and then run `manage.py cluster take-over`"
)
REFUSED_AFTER_S = 30.0
"""After waiting this long for another cluster to stop, a leader gives up for the rest of its term.

Otherwise it would take over the database during that cluster's next outage.
"""


class Reservation:
    """A node's attempts to reserve the database for its cluster.

    A new or restored cluster may reserve one that no other cluster is using. A replaced cluster needs an operator
    to do it, because its state would overwrite newer results.
    """

    def __init__(self, replica: Replica, status: Status, barrier: ReadBarrier) -> None:
        self._replica = replica
        self._status = status
        self._barrier = barrier
        self._waiting_since_s: float | None = None
        self._refused_in_term = -1
        self._takeover_after_s = 0.0

    def acquire(self, watermark: Watermark, term: int) -> None:
        """Make or renew the reservation, unless the database is ours already. Raises NotAvailable if refused."""
        cluster_id = self._status().cluster_id
        # A normal failover needs no reservation, and must not wait for a row that a hung predecessor has locked.
        if watermark.cluster_id == cluster_id or (
            self._may_try(watermark, cluster_id, term) and reserve_database(cluster_id)
        ):
            self._waiting_since_s = None
            return
        self._waiting_since_s = self._waiting_since_s or time.monotonic()
        if time.monotonic() - self._waiting_since_s >= REFUSED_AFTER_S:
            self._refused_in_term = term
        raise NotAvailable(ROWS_TAKEN)

    def is_replaced(self, watermark: Watermark) -> bool:
        """Return whether the rows are another cluster's, although this one is neither new nor just restored."""
        if not watermark.is_foreign_to(self._status().cluster_id):
            return False
        self._barrier()  # until its log is applied, a restarted cluster looks like a new one
        return self._replica.read(lambda state: state.has_begun)

    @contextmanager
    def noting_outages(self) -> Generator[None]:
        """After a database error, let the database's own cluster go first: it could not renew its reservation."""
        try:
            yield
        except DatabaseError:
            self._takeover_after_s = time.monotonic() + WATERMARK_LIVE_S
            raise

    def _may_try(self, watermark: Watermark, cluster_id: str, term: int) -> bool:
        if watermark.reserved_by == cluster_id:
            return True
        if self._refused_in_term == term or self.is_replaced(watermark):
            return False
        return not watermark.is_foreign_to(cluster_id) or time.monotonic() >= self._takeover_after_s
