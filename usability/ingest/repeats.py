"""The first answer to a batch that is sent again.

Validating the same body again finds the same rejections, except those that depend on the clock or on the
app's registered types. A batch with rejections therefore stores one code byte per metric, and a replay
corrects the new validation with these codes. That is at most `BATCH_LIMIT` bytes, and no client text.
"""

import uuid
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from usability.ingest.decode import (
    AGE_TOO_HIGH,
    BATCH_LIMIT,
    TOO_NEW,
    TOO_OLD,
    UNKNOWN_TYPE,
    Decoded,
    Place,
    Rejection,
    Violation,
)
from usability.models import HelpRequest, IngestBatch

# These codes are stored, so they must not be renumbered.
_ACCEPTED = 0
_ALWAYS_REJECTED = 1
_CHANGEABLE = {2: UNKNOWN_TYPE, 3: TOO_OLD, 4: TOO_NEW, 5: AGE_TOO_HIGH}
_CORRECTED_SINCE: Violation = (
    (),
    "rejected when this batch_id was first sent; send the corrected metric under a new batch_id",
    "corrected_since",
)
_CODES = {msg: code for code, (_, msg, _) in _CHANGEABLE.items()}


@dataclass(frozen=True, slots=True)
class Outcome:
    """What a response says about a batch's metrics. `list_at` is as in `Decoded`."""

    accepted: int
    rejected: list[Rejection]
    list_at: Place | None
    help_ids: Sequence[str] = ()

    @classmethod
    def of(cls, decoded: Decoded) -> Outcome:
        """Return the outcome of a validated batch, before any help requests are stored."""
        return cls(len(decoded.metrics), decoded.rejected, decoded.list_at)

    def as_json(self, *, is_duplicate: bool) -> dict[str, Any]:
        """Return the body of the response."""
        body: dict[str, Any] = {
            "accepted": self.accepted,
            "rejected": [rejection.as_json() for rejection in self.rejected],
            "duplicate": is_duplicate,
        }
        if self.help_ids:
            body["help_requests"] = list(self.help_ids)
        return body


@dataclass(frozen=True, slots=True)
class Delivery:
    """The first delivery of a batch: the fingerprint that was stored with its key, and its outcome."""

    fingerprint: bytes
    outcome: Outcome


def codes_of(rejected: list[Rejection]) -> bytes | None:
    """Return a code for each metric up to the last rejected one, or None if none was rejected."""
    if not rejected:
        return None
    codes = bytearray(max(rejection.index for rejection in rejected) + 1)
    for rejection in rejected:
        codes[rejection.index] = _CODES.get(rejection.msg, _ALWAYS_REJECTED)
    return bytes(codes)


def may_have_passed(rejected: list[Rejection]) -> bool:
    """Return whether an earlier validation might have accepted one of these metrics."""
    return any(one.msg in _CODES for one in rejected)


def first_delivery(key: tuple[str, str], current: Outcome) -> Delivery | None:
    """Return the first delivery with `key`, or None if the key is not known.

    `current` is the result of validating the repeated body.
    """
    scope, batch_id = key
    noted = IngestBatch.objects.filter(scope=scope, batch_id=batch_id)
    row = noted.values_list("fingerprint", "rejections", "first_help_id").first()
    if row is None:
        return None
    fingerprint, rejections, first_help_id = row
    outcome = _corrected(current, bytes(rejections or b""))
    return Delivery(bytes(fingerprint), replace(outcome, help_ids=_help_ids(first_help_id)))


def _corrected(current: Outcome, stored_codes: bytes) -> Outcome:
    """Return `current` with its changeable rejections replaced by those of the first delivery."""
    size = current.accepted + len(current.rejected)
    # A batch id may be reused with a shorter body.
    codes = stored_codes[:size].ljust(size, bytes([_ACCEPTED]))
    by_index = {
        one.index: one for one in current.rejected if one.msg not in _CODES or codes[one.index] != _ACCEPTED
    }
    for index, code in enumerate(codes):
        if code in _CHANGEABLE or (code == _ALWAYS_REJECTED and index not in by_index):
            where, msg, reason = _CHANGEABLE.get(code, _CORRECTED_SINCE)
            place = ("body",) if current.list_at is None else (*current.list_at, index)
            by_index[index] = Rejection(index, (*place, *where), msg, reason)
    rejected = [by_index[index] for index in sorted(by_index)]
    return replace(current, accepted=size - len(rejected), rejected=rejected)


def _help_ids(first: uuid.UUID | None) -> list[str]:
    if first is None:
        return []
    # The ids of a batch are consecutive from a random start.
    own = HelpRequest.objects.filter(id__gte=first, id__lt=uuid.UUID(int=first.int + BATCH_LIMIT))
    return [str(key) for key in own.order_by("id").values_list("id", flat=True)]
