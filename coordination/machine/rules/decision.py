"""The form of a rule: a generator that yields events and returns the command's result.

The machine applies each event before it resumes the generator, so a rule always sees the effect of its own
events. A rule that rejects a command returns a `Refusal` before yielding anything; the machine asserts this.
"""

import re
from collections.abc import Generator
from dataclasses import dataclass, field
from typing import final

from coordination.machine.events import AnyEvent, ClockMoved
from coordination.machine.kinds import RejectionCode
from coordination.machine.outcomes import Value


@dataclass(frozen=True, slots=True)
class Refusal:
    """A rule's rejection of a command.

    Rejections are remembered in the replicated state, `detail` included. Rewording one therefore needs a new
    `BATCH_VERSION`, or old log entries would replay to a different state.

    This is a dataclass because every command's result is checked with `isinstance`, which is three times
    slower on a msgspec.Struct.
    """

    code: RejectionCode
    detail: str
    data: dict[str, str | int] = field(default_factory=dict)


@final
class EndRevision:
    """Yielded by a rule to close the current revision, so that further events get the next one.

    One tick can expire many things. If they shared a revision, a lock passed from one expired session to
    another that expires next would be granted twice with the same fencing token.
    """


type Decision = Generator[AnyEvent | ClockMoved | EndRevision, None, Value | Refusal]
type Effects = Generator[AnyEvent]

NAME = re.compile(r"[A-Za-z0-9._:/-]{1,255}")
MAX_ID = 255
MAX_LEASE_MS = 3_600_000  # the longest lease a session may choose
MAX_TEXT = 4_096
MAX_METADATA = 16_384
MAX_LIST = 100
MAX_PRIORITY = 1_000
MAX_RETRIES = 100
MAX_ATTEMPTS = 1_000_000
MAX_MS = 10 * 366 * 86_400_000  # ten years
MAX_UNIX_MS = 2**48  # after the year 9999, and still within PostgreSQL's range


def invalid(detail: str) -> Refusal:
    """Return the rejection for an invalid value."""
    return Refusal(RejectionCode.VALIDATION, detail)


def is_id(text: str) -> bool:
    """Return whether a string has a valid length for an id or a name."""
    return 0 < len(text) <= MAX_ID


def are_ids(texts: tuple[str, ...], limit: int = MAX_LIST) -> bool:
    """Return whether these are valid ids, and at most `limit` of them."""
    return not texts or (len(texts) <= limit and all(is_id(text) for text in texts))


def is_duration(value: int) -> bool:
    """Return whether this is a valid duration in milliseconds, 0 included."""
    return 0 <= value <= MAX_MS


def is_span(start_ms: int, end_ms: int) -> bool:
    """Return whether these unix milliseconds are a valid start and a later end. An end of 0 is open."""
    return 0 <= start_ms < (end_ms or MAX_UNIX_MS) <= MAX_UNIX_MS
