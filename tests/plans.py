"""Query cost measured in rows that PostgreSQL reads, which unlike time is the same on every machine."""

from collections.abc import Callable

from django.db import connection

UNTIL_A_PLAN_IS_KEPT = 12
"""psycopg prepares a statement after five uses, and PostgreSQL considers a generic plan after five more."""


def execute(sql: str, *parameters: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters or None)


def rows_read(table: str) -> int:
    """Return how many rows of `table` and its partitions this transaction has read, by any kind of scan."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"
            " LEFT JOIN pg_inherits ON inhrelid = relid WHERE coalesce(inhparent, relid) = %s::regclass",
            [table],
        )
        return cursor.fetchone()[0]


def most_read(table: str, call: Callable[[], object], times: int = UNTIL_A_PLAN_IS_KEPT) -> int:
    """Run `call` `times` times and return the most rows of `table` that one run read."""
    counts = []
    for _ in range(times):
        before = rows_read(table)
        call()
        counts.append(rows_read(table) - before)
    return max(counts)


def use_scratch_table(table: str) -> None:
    """Hide `table` behind an empty copy with the same indexes, in which only the primary key is required.

    The copy and its statistics end with the transaction. A rollback does not undo all of an ANALYZE of the
    real table.
    """
    execute(f"CREATE TEMP TABLE {table} (LIKE {table} INCLUDING INDEXES INCLUDING IDENTITY) ON COMMIT DROP")
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT attname FROM pg_attribute JOIN pg_index ON indrelid = attrelid AND indisprimary"
            " WHERE attrelid = %s::regclass AND attnum > 0 AND attnum <> ALL(indkey)",
            [table],
        )
        execute(f"ALTER TABLE {table} " + ", ".join(f'ALTER "{name}" DROP NOT NULL' for (name,) in cursor))
    execute("DISCARD PLANS")
