"""A migration operation that keeps columns out of the planner's statistics.

ANALYZE sorts a sample of every column and stores some of its values in `pg_statistic`. For a payload that no
plan depends on, the sort is wasted, and for JSON it is slow. For personal data, the stored values are a copy
that erasure and retention do not reach.
"""

from django.db.migrations import RunSQL

# While an ALTER waits for its lock, as behind a backup, every later statement on the table waits too.
LOCK_TIMEOUT = "3s"


def without_statistics(table: str, **column_types: str) -> RunSQL:
    """Return an operation that discards the statistics of these columns and stops ANALYZE from gathering more.

    Give each column's present SQL type. Setting it again is how a table's owner can discard statistics in
    every supported version of PostgreSQL. That locks the table for a moment, and does not rewrite it.
    The operation fails if it cannot get the lock within LOCK_TIMEOUT, and can be run again.
    """
    changes = [
        f"ALTER {name} TYPE {kind}, ALTER {name} SET STATISTICS 0" for name, kind in column_types.items()
    ]
    reversals = [f"ALTER {name} SET STATISTICS -1" for name in column_types]
    # Statements that are sent together form one transaction, even in a migration that is not atomic.
    alter = f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'; ALTER TABLE {table} "
    return RunSQL(alter + ", ".join(changes), alter + ", ".join(reversals))
