"""Planner controls for the few statements for which PostgreSQL may choose a bad plan."""

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

from django.db import connection, transaction

_PREFERS_INDEX_SCANS = ContextVar("prefers_index_scans", default=False)


@contextmanager
def without_prepared_statements() -> Generator[None]:
    """Disable prepared statements on this thread's connection, so each statement is planned for its values."""
    connection.ensure_connection()
    raw = connection.connection
    threshold, raw.prepare_threshold = raw.prepare_threshold, None
    try:
        yield
    finally:
        raw.prepare_threshold = threshold


@contextmanager
def prefer_index_scans() -> Generator[None]:
    """Open a transaction with sequential and bitmap scans disabled, so rows are read in index order if possible.

    Inside another such block, it sends no statement.
    """
    if _PREFERS_INDEX_SCANS.get():
        yield
        return
    allow = "SELECT set_config('enable_seqscan', %(so)s, true), set_config('enable_bitmapscan', %(so)s, true)"
    is_nested = connection.in_atomic_block
    with transaction.atomic(savepoint=False), connection.cursor() as cursor:
        cursor.execute(allow, {"so": "off"})
        token = _PREFERS_INDEX_SCANS.set(True)
        try:
            yield
        finally:
            _PREFERS_INDEX_SCANS.reset(token)
        if is_nested:
            cursor.execute(allow, {"so": None})
