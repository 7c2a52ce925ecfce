"""Planner controls for the few statements for which PostgreSQL may choose a bad plan."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import connection, transaction


@contextmanager
def without_prepared_statements() -> Iterator[None]:
    """Disable prepared statements on this thread's connection, so each statement is planned for its values."""
    connection.ensure_connection()
    raw = connection.connection
    threshold, raw.prepare_threshold = raw.prepare_threshold, None
    try:
        yield
    finally:
        raw.prepare_threshold = threshold


@contextmanager
def prefer_index_scans() -> Iterator[None]:
    """Open a transaction with sequential and bitmap scans disabled, so rows are read in index order if possible."""
    allow = "SELECT set_config('enable_seqscan', %(so)s, true), set_config('enable_bitmapscan', %(so)s, true)"
    is_nested = connection.in_atomic_block
    with transaction.atomic(savepoint=False), connection.cursor() as cursor:
        cursor.execute(allow, {"so": "off"})
        yield
        if is_nested:
            cursor.execute(allow, {"so": None})
