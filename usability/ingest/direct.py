"""Synchronous storage of metrics on Django's connection, with the endpoint's validation and encoding.

This is for service calls, imports and processes without an event loop. The endpoint uses `buffer` instead.
"""

import datetime as dt
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from django.db import IntegrityError, connection, transaction
from django.db.models.functions import Now
from psycopg.errors import CheckViolation

from usability.ingest import roster
from usability.ingest.copy import COPY_STATEMENT, Encoded, Encoder, HelpCall, copy_data, ids_from
from usability.ingest.decode import Decoded, Metric, Rejection
from usability.ingest.repeats import codes_of
from usability.models import Classroom, HelpRequest, IngestBatch, Student
from usability.storage import partitions

type Committed = Callable[[Encoded], None]
"""A callback that receives the stored metrics after the commit."""


@dataclass(frozen=True, slots=True)
class Recorded:
    """The outcome of a batch: how many metrics were accepted, and why the others were not."""

    accepted: int
    rejected: list[Rejection]
    duplicate: bool = False


def store(decoded: Decoded, *, received_at: dt.datetime, committed: Committed | None = None) -> list[str]:
    """Store a validated batch in one transaction, and return the ids of its help requests.

    The batch is durable once the surrounding transaction commits, and `committed` is called then. Without
    that callback, detection finds the rows by reading the table.
    """
    if not decoded.metrics:
        return []
    encoder = Encoder(_roster_for(decoded.metrics).classroom_of)
    received_us = round(received_at.timestamp() * 1e6)
    ids = ids_from(received_us, len(decoded.metrics))
    encoded = encoder.encode(decoded, ids, received_us)
    try:
        _store(encoded, committed)
    except IntegrityError as error:
        if not (isinstance(error.__cause__, CheckViolation) and partitions.is_day_missing(error.__cause__)):
            raise
        partitions.ensure_partitions(received_at.astimezone(dt.UTC).date())
        _store(encoded, committed)
    return [str(call.uuid) for call in encoded.help_calls]


def store_once(decoded: Decoded, *, scope: str, received_at: dt.datetime) -> list[str] | None:
    """Store a batch like `store`, but return None if its id was already used in `scope`."""
    with transaction.atomic():
        if not all(claim(scope, [decoded.batch_id])):
            return None
        help_ids = store(decoded, received_at=received_at)
        if (help_ids or decoded.rejected) and decoded.batch_id:
            IngestBatch.objects.filter(scope=scope, batch_id=decoded.batch_id).update(
                first_help_id=help_ids[0] if help_ids else None, rejections=codes_of(decoded.rejected)
            )
    return help_ids


def _store(encoded: Encoded, committed: Committed | None) -> None:
    with transaction.atomic():
        copy_rows([encoded])
        _insert_help_requests(encoded.help_calls)
        if committed is not None:
            transaction.on_commit(lambda: committed(encoded))


def copy_rows(encoded: Sequence[Encoded]) -> None:
    """Insert only the metric rows.

    Django does not wrap the errors of a COPY, so this does. Callers would not recognise psycopg's as an
    outage.
    """
    with connection.wrap_database_errors, connection.cursor() as cursor, cursor.copy(COPY_STATEMENT) as copy:
        copy.write(copy_data(encoded))


def _roster_for(metrics: Sequence[Metric]) -> roster.Roster:
    return roster.Roster(roster.look_up({metric.student_id: metric.app_name for metric in metrics}))


def claim(scope: str, batch_ids: Sequence[str | None]) -> list[bool]:
    """Record `batch_ids` and return whether each is new. A batch without an id is always new.

    Call this in the transaction that stores the batches.
    """
    # Every writer inserts in sorted order, or two of them could deadlock.
    named = sorted({batch_id for batch_id in batch_ids if batch_id is not None})
    new: dict[str, bool] = {}
    if named:
        with connection.cursor() as cursor:
            cursor.execute(
                "INSERT INTO usability_ingestbatch (scope, batch_id, fingerprint) SELECT %s, unnest(%s::text[]), ''"
                " ON CONFLICT (scope, batch_id) DO NOTHING RETURNING batch_id, true",
                [scope, named],
            )
            new = dict(cursor.fetchall())
    return [batch_id is None or new.pop(batch_id, False) for batch_id in batch_ids]


def _insert_help_requests(calls: list[HelpCall]) -> None:
    if not calls:
        return
    Student.objects.hold({call.student_id: call.app_name for call in calls})
    classrooms = Classroom.objects.hold(call.classroom_uuid for call in calls)
    HelpRequest.objects.bulk_create(
        HelpRequest(
            id=call.uuid,
            student_id=call.student_id,
            app_name=call.app_name,
            classroom_id=call.classroom_uuid if call.classroom_uuid in classrooms else None,
            requested_at=dt.datetime.fromtimestamp(call.at_us / 1e6, tz=dt.UTC),
            done_at=Now() if call.is_taking_back else None,
        )
        for call in calls
    )
