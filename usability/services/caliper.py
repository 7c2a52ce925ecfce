"""Recording Caliper envelopes. Their events become metrics and ratings, and nothing else is kept."""

import hashlib
from collections import Counter
from dataclasses import asdict, dataclass
from itertools import chain, compress, islice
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

_UNTIMELY = {
    "too_old": f"eventTime is more than {TIMESTAMP_BEFORE_RECEIPT.days} days before sendTime",
    "too_new": f"eventTime is more than {TIMESTAMP_AFTER_RECEIPT.seconds // 60} minutes after sendTime",
}


@dataclass(frozen=True, slots=True)
class _Envelope:
    """A parsed envelope.

    Each metric and rating is paired with the index of its event. `metrics` are not validated yet.
    """

    digests: list[str]  # of the events, by index
    metrics: list[tuple[int, dict[str, Any]]]
    ratings: list[tuple[int, Rating]]
    left_out: list[Rejection]


def record_envelope(
    value: Any,
    *,
    app_name: str,
    received_at: dt.datetime,
    committed: direct.Committed | None = None,
) -> Recorded:
    """Store an envelope's events atomically. An event that was stored before is accepted, but not stored again.

    Duplicates are detected per `app_name`, which is "" for all keys without an app. The envelope is a `duplicate`
    if all its accepted events are. Raises `values.InvalidValue` if `value` is not an envelope.
    """
    envelope = adapter.envelope(value)
    parts = _split_events(envelope.data, app_name, received_at - envelope.sent_at, received_at)
    # Whole events are compared, because a careless sensor may omit or reuse ids.
    events = [msgspec.json.encode(event, order="sorted") for event in envelope.data]
    read = _Envelope([hashlib.blake2b(event, digest_size=16).hexdigest() for event in events], *parts)
    return _record(read, app_name, committed, size_bytes=sum(map(len, events)))


@GroupCommit
def _record(envelopes: list[_Envelope], app_name: str, committed: direct.Committed | None) -> list[Recorded]:
    received_at, rules = timezone.now(), Rules(app_name, "", own_types)
    with transaction_of(envelopes):
        batches = [
            validate_values([metric for _, metric in one.metrics], received_at=received_at, rules=rules)
            for one in envelopes
        ]
        accepted = list(map(_accepted_digests, envelopes, batches, strict=True))
        claims = iter(direct.claim(f"c:app:{app_name}", list(chain.from_iterable(accepted))))
        results, new_batches, ratings, left_out = [], [], [], Counter[str]()
        for one, validated, digests in zip(envelopes, batches, accepted, strict=True):
            are_new = list(islice(claims, len(digests)))
            is_duplicate = bool(are_new) and not any(are_new)
            results.append(Recorded(len(digests), _rejections_of(one, validated), is_duplicate))
            if not is_duplicate:
                new_batches.append(validated.only(are_new[len(one.ratings) :]))
                ratings += [SatisfactionRating(**asdict(new)) for _, new in compress(one.ratings, are_new)]
                left_out.update(event.reason for event in one.left_out)
        decoded = Decoded.joined(new_batches)
        if ratings:
            # Create all the students up front and in one order, to avoid a deadlock with another transaction
            # that creates the same ones.
            app_names = {one.student_id: one.app_name for one in decoded.metrics}
            Student.objects.ensure(app_names | {one.student_id: one.app_name for one in ratings})
        direct.store(decoded, received_at=received_at, committed=committed)
        if ratings:
            record_ratings(ratings, now=received_at, committed=committed)
    health.count(decoded, left_out, app_name=app_name, received_at=received_at)
    return results


def _accepted_digests(envelope: _Envelope, validated: Decoded) -> list[str]:
    """Return the digests of the ratings' events, followed by those of the valid metrics' events."""
    invalid = {envelope.metrics[one.index][0] for one in validated.rejected}
    return [
        envelope.digests[index] for index, _ in (*envelope.ratings, *envelope.metrics) if index not in invalid
    ]


def _rejections_of(envelope: _Envelope, validated: Decoded) -> list[Rejection]:
    wrong = [_relocate_to_event(one, envelope.metrics[one.index][0]) for one in validated.rejected]
    return sorted([*envelope.left_out, *wrong], key=lambda one: one.index)


def _split_events(
    data: list[Any], app_name: str, skew: dt.timedelta, received_at: dt.datetime
) -> tuple[list[tuple[int, dict[str, Any]]], list[tuple[int, Rating]], list[Rejection]]:
    """Split the events into metrics, ratings and rejections, each with its event's index."""
    metrics, ratings, rejected = [], [], []
    for index, made in enumerate(adapter.translate_events(data, app_name=app_name, skew=skew)):
        untimely = _time_rejection(made.created_at, received_at) if isinstance(made, Rating) else None
        translated = untimely or made
        match translated:
            case LeftOut():
                rejected.append(Rejection(index, ("body", "data", index), translated.msg, translated.reason))
            case Rating():
                ratings.append((index, translated))
            case _:
                metrics.append((index, translated))
    return metrics, ratings, rejected


def _time_rejection(at: dt.datetime, received_at: dt.datetime) -> LeftOut | None:
    """Return the rejection for a rating whose time is outside the bounds for metrics, else None."""
    if at < received_at - TIMESTAMP_BEFORE_RECEIPT:
        return LeftOut("too_old", _UNTIMELY["too_old"])
    if at > received_at + TIMESTAMP_AFTER_RECEIPT:
        return LeftOut("too_new", _UNTIMELY["too_new"])
    return None


def _relocate_to_event(rejection: Rejection, index: int) -> Rejection:
    """Return a metric's rejection with its location changed to the event that the metric came from."""
    msg = _UNTIMELY.get(rejection.reason, f"{rejection.loc[-1]}: {rejection.msg}")
    return Rejection(index, ("body", "data", index), msg, rejection.reason)
