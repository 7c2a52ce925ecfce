"""Recording Caliper envelopes. Their events become metrics and ratings, and nothing else is kept."""

from __future__ import annotations

import hashlib
from collections import Counter
from dataclasses import asdict, dataclass
from itertools import compress
from typing import TYPE_CHECKING, Any

import msgspec
from django.utils import timezone

from gaia_site.database.group_commit import GroupCommit, transaction_of
from usability.ingest import direct, health
from usability.ingest.adapters import caliper as adapter
from usability.ingest.adapters.caliper import Rating
from usability.ingest.adapters.xapi import LeftOut
from usability.ingest.decode import Decoded, Rejection, Rules, validate_values
from usability.ingest.direct import Recorded
from usability.models import SatisfactionRating, Student
from usability.querysets import TIMESTAMP_AFTER_RECEIPT, TIMESTAMP_BEFORE_RECEIPT
from usability.services.metrics import own_types
from usability.services.ratings import record_ratings

if TYPE_CHECKING:
    import datetime as dt


@dataclass(frozen=True, slots=True)
class _Envelope:
    """A parsed envelope.

    `name` is the digest of its events, used to detect duplicates. `metrics` are not validated yet; each is
    paired with the index of its event.
    """

    name: str
    metrics: list[tuple[int, dict[str, Any]]]
    ratings: list[Rating]
    left_out: list[Rejection]


def record_envelope(
    value: Any,
    *,
    app_name: str,
    owner: str,
    received_at: dt.datetime,
    committed: direct.Committed | None = None,
) -> Recorded:
    """Store an envelope's events atomically. A duplicate is acknowledged but not stored again.

    `owner` identifies the sender, and duplicates are detected per owner. Raises `values.InvalidValue` if `value` is
    not an envelope.
    """
    envelope = adapter.envelope(value)
    parts = _split_events(envelope.data, app_name, received_at - envelope.sent_at, received_at)
    events = msgspec.json.encode(envelope.data, order="sorted")
    read = _Envelope(hashlib.sha256(events).hexdigest(), *parts)
    return _record(read, app_name, owner, committed, size_bytes=len(events))


@GroupCommit
def _record(
    envelopes: list[_Envelope], app_name: str, owner: str, committed: direct.Committed | None
) -> list[Recorded]:
    received_at, rules = timezone.now(), Rules(app_name, "", own_types)
    with transaction_of(envelopes):
        batches = [
            validate_values([metric for _, metric in one.metrics], received_at=received_at, rules=rules)
            for one in envelopes
        ]
        names = [
            one.name if validated.metrics or one.ratings else None
            for one, validated in zip(envelopes, batches, strict=True)
        ]
        are_new = direct.claim(f"c:{owner}", names)
        new, decoded = list(compress(envelopes, are_new)), Decoded.joined(compress(batches, are_new))
        ratings = [SatisfactionRating(**asdict(rating)) for one in new for rating in one.ratings]
        if ratings:
            # Create all the students up front and in one order, to avoid a deadlock with another transaction
            # that creates the same ones.
            app_names = {one.student_id: one.app_name for one in decoded.metrics}
            Student.objects.ensure(app_names | {one.student_id: one.app_name for one in ratings})
        direct.store(decoded, received_at=received_at, committed=committed)
        if ratings:
            record_ratings(ratings, now=received_at, committed=committed)
    left_out = Counter(event.reason for one in new for event in one.left_out)
    health.count(decoded, left_out, app_name=app_name, received_at=received_at)
    return [
        Recorded(
            len(validated.metrics) + len(one.ratings), _rejections_of(one, validated), duplicate=not is_new
        )
        for one, validated, is_new in zip(envelopes, batches, are_new, strict=True)
    ]


def _rejections_of(envelope: _Envelope, validated: Decoded) -> list[Rejection]:
    wrong = [_relocate_to_event(one, envelope.metrics[one.index][0]) for one in validated.rejected]
    return sorted([*envelope.left_out, *wrong], key=lambda one: one.index)


def _split_events(
    data: list[Any], app_name: str, skew: dt.timedelta, received_at: dt.datetime
) -> tuple[list[tuple[int, dict[str, Any]]], list[Rating], list[Rejection]]:
    """Split the events into metrics (each with its event's index), ratings and rejections."""
    metrics, ratings, rejected = [], [], []
    for index, event in enumerate(data):
        translated = adapter.translate_event(event, app_name=app_name, skew=skew)
        if isinstance(translated, Rating):
            translated = _time_rejection(translated.created_at, received_at) or translated
        match translated:
            case LeftOut():
                rejected.append(Rejection(index, ("body", "data", index), translated.msg, translated.reason))
            case Rating():
                ratings.append(translated)
            case _:
                metrics.append((index, translated))
    return metrics, ratings, rejected


def _time_rejection(at: dt.datetime, received_at: dt.datetime) -> LeftOut | None:
    """Return the rejection for a rating whose time is outside the bounds for metrics, else None."""
    if at < received_at - TIMESTAMP_BEFORE_RECEIPT:
        return LeftOut("too_old", f"eventTime is more than {TIMESTAMP_BEFORE_RECEIPT.days} days in the past")
    if at > received_at + TIMESTAMP_AFTER_RECEIPT:
        return LeftOut(
            "too_new", f"eventTime is more than {TIMESTAMP_AFTER_RECEIPT.seconds // 60} minutes in the future"
        )
    return None


def _relocate_to_event(rejection: Rejection, index: int) -> Rejection:
    """Return a metric's rejection with its location changed to the event that the metric came from."""
    return Rejection(
        index, ("body", "data", index), f"{rejection.loc[-1]}: {rejection.msg}", rejection.reason
    )
