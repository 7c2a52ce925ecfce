"""What statements cost, by the rows that PostgreSQL reads: unlike time, that is the same on every machine."""

from collections.abc import Callable

from django.db import connection

UNTIL_A_PLAN_IS_KEPT = 12
"""psycopg prepares a statement after five uses, and PostgreSQL considers one plan for all values after five more."""


def execute(sql: str, *parameters: object) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters or None)


def rows_read(table: str) -> int:
    """Of the table or its partitions, by this transaction, in any way."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"
            " LEFT JOIN pg_inherits ON inhrelid = relid WHERE coalesce(inhparent, relid) = %s::regclass",
            [table],
        )
        return cursor.fetchone()[0]


def most_read(table: str, call: Callable[[], object], times: int = UNTIL_A_PLAN_IS_KEPT) -> int:
    """The most rows of the table that one of so many calls reads."""
    counts = []
    for _ in range(times):
        before = rows_read(table)
        call()
        counts.append(rows_read(table) - before)
    return max(counts)
