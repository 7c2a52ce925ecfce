"""The order of change within a classroom: one counter, taken with the row locked."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import connection

from usability.errors import NotFound

if TYPE_CHECKING:
    import uuid
    from collections.abc import Mapping


def take_seq(classroom_id: uuid.UUID) -> int:
    """A fresh number of the classroom; the classroom's row stays locked until commit.

    Because the row is locked, numbers become visible in their order: a reader that has seen n has seen all
    below n. Must be called within a transaction, and before any alert of the classroom is locked, so that
    two writers meet on the classroom first.
    """
    assert connection.in_atomic_block, "a number taken outside a transaction orders nothing"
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
    """As `take_seq`, the first of so many numbers, of each classroom that is there and that nobody else has locked."""
    assert connection.in_atomic_block, "a number taken outside a transaction orders nothing"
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
