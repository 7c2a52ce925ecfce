"""What the deletion of old rows needs in both halves of GAIA."""

from collections.abc import Callable, Iterable
from datetime import datetime

from django.db import DatabaseError, OperationalError, connection

from gaia_site.database.plans import prefer_index_scans


def run_each[T](deletions: Iterable[Callable[[], T]]) -> list[T]:
    """Run every deletion and return their results, or else raise the first django.db.DatabaseError at the end.

    Somebody's own view or foreign key can block one deletion for good, which must not keep other data beyond its
    retention. An OperationalError, such as an outage or a lock timeout, would recur and is raised at once.
    """
    results, refusals = [], []
    for deletion in deletions:
        try:
            results.append(deletion())
        except OperationalError:
            raise
        except DatabaseError as refusal:
            refusals.append(refusal)
    if refusals:
        raise refusals[0]
    return results


def delete_oldest(table: str, *, by: str, before: datetime, limit: int) -> int:
    """Delete up to `limit` rows whose column `by` is earlier than `before`, oldest first, and return how many.

    The table needs a primary key `id` and an index on `by`, and no foreign key may refer to it. Both names go into the
    SQL unquoted, so pass constants.
    """
    with prefer_index_scans(), connection.cursor() as cursor:
        cursor.execute(
            # With IN, stale statistics make PostgreSQL join these ids with the whole table.
            f"DELETE FROM {table} WHERE id = ANY(ARRAY("  # noqa: S608  constants
            f" SELECT id FROM {table} WHERE {by} < %s ORDER BY {by} LIMIT %s"
            # Recheck each row, to spare one that was updated meanwhile. IS TRUE keeps this condition from
            # choosing the index.
            f")) AND ({by} < %s) IS TRUE",
            [before, limit, before],
        )
        return cursor.rowcount
