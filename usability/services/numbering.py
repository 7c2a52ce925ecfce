"""Per-classroom sequence numbers (`seq`), which order the changes that dashboards follow."""

from typing import TYPE_CHECKING

from django.db import connection

from usability.errors import NotFound

if TYPE_CHECKING:
    import uuid
    from collections.abc import Mapping


def take_seq(classroom_id: uuid.UUID) -> int:
    """Return the classroom's next sequence number, locking its row until the commit.

    The lock makes numbers visible in order: a reader that has seen n has seen everything below n. Call this
    in a transaction and before locking any of the classroom's alerts, so that all writers lock the classroom
    first.
    """
    assert connection.in_atomic_block, "sequence numbers must be taken inside a transaction"
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE usability_classroom SET alert_seq = alert_seq + 1 WHERE id = %s RETURNING alert_seq",
            [classroom_id],
        )
        row = cursor.fetchone()
    if row is None:
        raise NotFound
    return row[0]


def take_seqs_of_free(counts: Mapping[uuid.UUID, int]) -> dict[uuid.UUID, int]:
    """Reserve `counts[id]` sequence numbers in each classroom, and return the first number of each.

    Like `take_seq`, but classrooms that are locked by another transaction or do not exist are skipped.
    """
    assert connection.in_atomic_block, "sequence numbers must be taken inside a transaction"
    with connection.cursor() as cursor:
        cursor.execute(
            "WITH free AS (SELECT id, count FROM usability_classroom"
            "   JOIN unnest(%s::uuid[], %s::int[]) AS wanted (id, count) USING (id)"
            "   FOR NO KEY UPDATE OF usability_classroom SKIP LOCKED)"
            " UPDATE usability_classroom c SET alert_seq = alert_seq + count FROM free WHERE c.id = free.id"
            " RETURNING c.id, alert_seq - count + 1",
            [list(counts), list(counts.values())],
        )
        return dict(cursor.fetchall())
