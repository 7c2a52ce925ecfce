"""One request's metrics on their way to the database, and the ways in which storing them can fail."""

import asyncio
import time
from dataclasses import dataclass, field

from usability.ingest.copy import Encoded

# Measured memory of a queued metric on top of its encoded bytes: its share of the request body, and its
# objects.
ROW_OVERHEAD_BYTES = 1_100


class Overloaded(Exception):
    """The queue is full or closing. Nothing of this batch was accepted."""


class Unavailable(Exception):
    """The database did not store the batch in time."""


class Refused(Exception):
    """The database refused this batch's rows. That is our bug: validation should admit only storable values."""


class Mismatch(Exception):
    """The batch id was used before with a different body."""


type BatchKey = tuple[str, str]
"""The scope that owns a batch, and the batch's id within that scope."""


@dataclass(slots=True, eq=False)
class Batch:
    """One request's metrics, ready to be stored."""

    encoded: Encoded
    batch_key: BatchKey | None = None
    fingerprint: bytes = b""
    # These two are stored with the batch's id, so that a retry gets the first answer (see `repeats`).
    rejections: bytes | None = None
    first_help_id: str | None = None
    stored_fingerprint: bytes | None = None  # set if the database already had the batch's id
    size_bytes: int = 0
    made_s: float = field(default_factory=time.monotonic)
    done: asyncio.Future[bool] = field(default_factory=lambda: asyncio.get_running_loop().create_future())

    def __post_init__(self) -> None:
        self.size_bytes = sum(map(len, self.rows)) + ROW_OVERHEAD_BYTES * len(self.rows) + 200

    @property
    def rows(self) -> list[bytes]:
        """The rows, encoded for COPY."""
        return self.encoded.rows

    def settle(self, *, is_duplicate: bool) -> None:
        """Tell the waiting request that the batch is durable."""
        if not self.done.done():
            self.done.set_result(is_duplicate)

    def fail(self, error: Exception) -> None:
        """Raise `error` in the waiting request."""
        if not self.done.done():
            self.done.set_exception(error)
