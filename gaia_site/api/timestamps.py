"""Parsing of the RFC 3339 timestamps in API bodies and query parameters."""

from datetime import UTC, datetime

# Bounds that keep every later use of a time from overflowing.
_EARLIEST = datetime(1970, 1, 1, tzinfo=UTC)
_END = datetime(3000, 1, 1, tzinfo=UTC)


def parse_rfc3339(text: object) -> datetime:
    """Return the time in UTC. One without a UTC offset is rejected rather than guessed at.

    Raises ValueError with a message for the client.
    """
    try:
        # RFC 3339, 5.6 allows lowercase t and z.
        moment = datetime.fromisoformat(text.upper()) if isinstance(text, str) else None
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise ValueError("Must be RFC 3339 with an offset, such as 2026-01-31T12:00:00Z.")
    if not _EARLIEST <= moment < _END:
        raise ValueError("Must lie between the years 1970 and 2999.")
    return moment.astimezone(UTC)
