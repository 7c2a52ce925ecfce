"""The watermark's row: how far the projection has come, and which cluster uses the database.

The row doubles as a lease. A leader renews it with every write, or by touching it when idle, and another
cluster can reserve the database only once it has lapsed.
"""

import math
from dataclasses import dataclass
from datetime import datetime

from django.db import connection
from django.db.backends.utils import CursorWrapper

from coordination.machine.events import Recorded
from coordination.machine.state import State

WATERMARK_LIVE_S = 10.0
"""Another cluster that touched the watermark this recently counts as running, so its database is not taken over."""
IDLE_TRANSACTION_TIMEOUT = "30s"
"""The idle timeout within a projection transaction. Preparing the rows of the largest state takes far less."""


@dataclass(frozen=True, slots=True)
class WriterIdentity:
    """The node that writes the projection and its cluster's voters, recorded with the watermark."""

    node_id: str
    cluster_id: str
    term: int
    voters: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Watermark:
    """The last projected revision, the cluster that wrote it, and the time since its leader last touched it.

    `reserved_by` is a cluster that is about to take the database over. `clock_offset_ms` (see `ProjectionState`)
    is read only with the lock.
    """

    revision: int
    cluster_id: str
    age_s: float = math.inf
    reserved_by: str = ""
    clock_offset_ms: int | None = None

    def is_foreign_to(self, cluster_id: str) -> bool:
        """Return whether a cluster other than `cluster_id` wrote the projection."""
        return self.revision > 0 and self.cluster_id != cluster_id

    def admits(self, cluster_id: str, revision: int) -> bool:
        """Return whether a cluster may rewrite the projection from its state at `revision`.

        To replace another cluster's rows, it needs the reservation, and a revision above that cluster's tokens.
        """
        return not self.is_foreign_to(cluster_id) or (
            self.reserved_by == cluster_id and revision > self.revision
        )


def read_watermark() -> Watermark:
    """Return the watermark without locking it."""
    with connection.cursor() as cursor:
        cursor.execute(
            # `abs`, because the timestamp is in the future if the clock has been set back since.
            "SELECT revision, cluster_id, abs(extract(epoch FROM now() - updated_at))::float8, reserved_by"
            " FROM coordination_projectionstate WHERE id = 1"
        )
        found = cursor.fetchone()
    return Watermark(*found) if found else Watermark(0, "")


def read_voters() -> frozenset[str]:
    """Return the voters of the cluster that last used the database, as its leader knew them."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT unnest(voters) FROM coordination_projectionstate")
        return frozenset(node_id for (node_id,) in cursor.fetchall())


def reserve_database(cluster_id: str) -> bool:
    """Reserve the database for a cluster that was not the last to write to it. Return False if another one uses it.

    Of several clusters that ask at once, one succeeds. The revision and its author stay as they are until the
    first write, which needs to know that the rows are foreign. `uncounted_ms` is unaffected.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            # `clock_timestamp`, because the statement may have waited for another cluster's long transaction.
            "INSERT INTO coordination_projectionstate AS w (id, reserved_by) VALUES (1, %s)"
            " ON CONFLICT (id) DO UPDATE SET reserved_by = excluded.reserved_by, updated_at = clock_timestamp(),"
            " clock_ms = w.clock_ms + (extract(epoch FROM clock_timestamp() - w.updated_at) * 1000)::bigint"
            " WHERE coalesce(nullif(w.reserved_by, ''), w.cluster_id) IN ('', excluded.reserved_by)"
            " OR abs(extract(epoch FROM clock_timestamp() - w.updated_at)) >= %s",
            [cluster_id, WATERMARK_LIVE_S],
        )
        return bool(cursor.rowcount)


def touch_watermark(writer: WriterIdentity) -> None:
    """Touch the watermark to show that an idle cluster is still running. `uncounted_ms` is unaffected."""
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE coordination_projectionstate SET updated_at = now(), reserved_by = '', voters = %s,"
            " clock_ms = clock_ms + (extract(epoch FROM now() - updated_at) * 1000)::bigint WHERE id IN"
            " (SELECT id FROM coordination_projectionstate WHERE cluster_id = %s FOR UPDATE SKIP LOCKED)",
            [sorted(writer.voters), writer.cluster_id],
        )


def database_now() -> datetime:
    """Return the time by PostgreSQL's clock, the only one that all nodes share."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT now()")
        found: datetime = cursor.fetchone()[0]
    return found


def uncounted_ms(clock_ms: int) -> int:
    """Return how far the logical clock, now at `clock_ms`, has fallen behind real time since the watermark moved.

    The logical clock stops while there is no leader.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT (extract(epoch FROM now() - updated_at) * 1000)::bigint + clock_ms - %s"
            " FROM coordination_projectionstate WHERE id = 1",
            [clock_ms],
        )
        found = cursor.fetchone()
    return max(0, found[0]) if found else 0


def lock_watermark(cursor: CursorWrapper) -> Watermark:
    """Lock the watermark's row for this transaction, and return the watermark.

    If this node hangs, PostgreSQL ends the transaction after IDLE_TRANSACTION_TIMEOUT. The server's
    `statement_timeout` is lifted, because the projection can skip nothing and would retry a long statement forever.
    """
    select = (
        "SELECT revision, cluster_id, reserved_by, clock_offset_ms,"
        " set_config('idle_in_transaction_session_timeout', %s, true),"
        " set_config('statement_timeout', '0', true)"
        " FROM coordination_projectionstate WHERE id = 1 FOR UPDATE"
    )
    cursor.execute(select, [IDLE_TRANSACTION_TIMEOUT])
    found = cursor.fetchone()
    if found is None:
        cursor.execute("INSERT INTO coordination_projectionstate (id) VALUES (1) ON CONFLICT DO NOTHING")
        cursor.execute(select, [IDLE_TRANSACTION_TIMEOUT])
        found = cursor.fetchone()
    revision, cluster_id, reserved_by, clock_offset_ms, *_ = found
    return Watermark(revision, cluster_id, reserved_by=reserved_by, clock_offset_ms=clock_offset_ms)


def advance_watermark(
    cursor: CursorWrapper,
    reached: Recorded | State,
    clock_offset_ms: int,
    writer: WriterIdentity,
    *,
    reconciled: int = 0,
) -> None:
    """Move the locked watermark to an event or a state. Call this last, since the lease is renewed from this moment."""
    cursor.execute(
        "UPDATE coordination_projectionstate SET revision = %s, clock_ms = %s, clock_offset_ms = %s, term = %s,"
        " node_id = %s, cluster_id = %s, voters = %s, reserved_by = '',"
        " reconciled_count = reconciled_count + %s, updated_at = statement_timestamp() WHERE id = 1",
        [
            reached.revision,
            reached.clock_ms,
            clock_offset_ms,
            writer.term,
            writer.node_id,
            writer.cluster_id,
            sorted(writer.voters),
            reconciled,
        ],
    )
