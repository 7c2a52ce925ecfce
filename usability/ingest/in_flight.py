"""The bound on batches of any size that a web process holds while it cannot answer them yet."""

from collections.abc import Iterator
from contextlib import contextmanager

from gaia_site.api.byte_budget import ByteBudget
from gaia_site.problems import Problem
from gaia_site.telemetry import REQUESTS_SHED

# A body up to this size, such as a help request, may use a budget's reserve.
SMALL_BYTES = 6 * 1024
SHED = REQUESTS_SHED.labels("ingest")


@contextmanager
def holding(budget: ByteBudget, body: bytes, sender: str) -> Iterator[None]:
    """Count a body for the length of the block. Raises the problem `overloaded` if it does not fit."""
    if not budget.take(len(body), sender, may_use_reserve=len(body) <= SMALL_BYTES):
        raise too_many_waiting()
    try:
        yield
    finally:
        budget.give_back(len(body), sender)


def too_many_waiting() -> Problem:
    """Count a batch that there is no room for, and return its problem."""
    SHED.inc()
    return Problem("overloaded", "Too many metrics are waiting to be stored. Send the batch again later.")
