"""A cheap check that PostgreSQL accepts writes, for requests that write nothing themselves.

A claim needs it because its task's result must be stored later. Without the check, idle workers would take
turns at a task in an outage, and one with a time limit would use up all its attempts.
"""

import time

from django.db import Error as DatabaseError

from gaia_site.database.background import Batcher
from gaia_site.database.statements import Statement

TRUSTED_S = 1.0
"""How long an event loop relies on a successful check."""

# It writes nothing to the table or the write-ahead log, but a read-only server refuses it.
_WRITE_NOTHING = Statement("DELETE FROM coordination_taskresult WHERE false")
_trusted_until_s = float("-inf")


def require_writable() -> None:
    """Raise django.db.Error if PostgreSQL cannot be reached or is read-only."""
    _WRITE_NOTHING.run([])


async def require_writable_async() -> None:
    """Run `require_writable` on an event loop, unless it has just succeeded. Concurrent callers share a check."""
    if time.monotonic() >= _trusted_until_s and (error := await _check_batched(None)):
        raise error


async def _check_for_all(callers: list[None]) -> list[DatabaseError | None]:
    global _trusted_until_s  # noqa: PLW0603  per-process state
    try:
        await _WRITE_NOTHING.run_async([])
    except DatabaseError as error:
        return [error] * len(callers)  # if this raised, the batcher would check again for each caller
    _trusted_until_s = time.monotonic() + TRUSTED_S
    return [None] * len(callers)


_check_batched = Batcher(_check_for_all)
