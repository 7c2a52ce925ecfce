"""Batched deletion of old rows, for tables that no foreign key refers to."""

from datetime import datetime

from django.db import connection

from gaia_site.database.plans import prefer_index_scans


def delete_oldest(table: str, *, by: str, before: datetime, limit: int) -> int:
    """Delete up to `limit` rows whose column `by` is earlier than `before`, oldest first, and return how many.

    The table needs a primary key `id` and an index on `by`. Both names go into the SQL unquoted, so pass constants.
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
