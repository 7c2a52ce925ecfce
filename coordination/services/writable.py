"""A cheap check that PostgreSQL accepts writes, for requests that write nothing themselves.

A claim needs it because its task's result must be stored later. Without the check, idle workers would take
turns at a task in an outage, and one with a time limit would use up all its attempts.
"""

import time
from collections.abc import Generator
from contextlib import contextmanager

from django.db import Error as DatabaseError
from psycopg.errors import ConfigurationLimitExceeded

from gaia_site.database.background import Batcher
from gaia_site.database.statements import Statement
from gaia_site.database.watched import disk_was_full

TRUSTED_S = 1.0
"""How long an event loop relies on a successful check."""

# It writes nothing to the table or the write-ahead log, but a read-only server refuses it.
_WRITE_NOTHING = Statement("DELETE FROM coordination_taskresult WHERE false")
# The same, but the series exceeds `work_mem` and spills into a temporary file of 1 MB, which a full disk refuses.
# A trial row would prove nothing, because it may fit into a page that exists already.
_WRITE_TEMPORARY_FILE = Statement(
    "DELETE FROM coordination_taskresult WHERE 0 = (SELECT count(*)"
    " FROM set_config('work_mem', '64kB', true) AS first, generate_series(length(first), 75000))"
)
_trusted_until_s = float("-inf")


def require_writable() -> None:
    """Raise django.db.Error if PostgreSQL cannot be reached, is read-only, or is still out of disk space."""
    with _checking() as check:
        check.run([])


async def require_writable_async() -> None:
    """Run `require_writable` on an event loop, unless it has just succeeded. Concurrent callers share a check."""
    is_due = time.monotonic() >= _trusted_until_s or disk_was_full.is_set()
    if is_due and (error := await _check_batched(None)):
        raise error


@contextmanager
def _checking() -> Generator[Statement]:
    """Yield the check to run. After a statement has found the disk full, that is the costly one until it passes."""
    if not disk_was_full.is_set():
        yield _WRITE_NOTHING
        return
    try:
        yield _WRITE_TEMPORARY_FILE
    except DatabaseError as error:
        # With a `temp_file_limit` below its size the check would never pass.
        if not isinstance(error.__cause__, ConfigurationLimitExceeded):
            raise
    disk_was_full.clear()


async def _check_for_all(callers: list[None]) -> list[DatabaseError | None]:
    global _trusted_until_s  # noqa: PLW0603  per-process state
    try:
        with _checking() as check:
            await check.run_async([])
    except DatabaseError as error:
        return [error] * len(callers)  # if this raised, the batcher would check again for each caller
    _trusted_until_s = time.monotonic() + TRUSTED_S
    return [None] * len(callers)


_check_batched = Batcher(_check_for_all)
