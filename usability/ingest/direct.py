"""Storing metrics from ordinary code: the same door and the same encoding, on Django's connection.

For a service call, an import, or a process without an event loop. A request's metrics go by the buffer.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from django.db import IntegrityError, connection, transaction
from psycopg.errors import CheckViolation

from usability import partitions
from usability.ingest import roster
from usability.ingest.copy import COPY_STATEMENT, Encoded, Encoder, HelpCall, copy_data, ids_from
from usability.ingest.decode import Decoded, Metric, Rejection
from usability.models import HelpRequest


@dataclass(frozen=True, slots=True)
class Recorded:
    """What became of a batch: how many were taken, why the others were not."""

    accepted: int
    rejected: list[Rejection]
    duplicate: bool = False


def store(
    decoded: Decoded,
    *,
    received_at: dt.datetime,
    batch_key: tuple[str, str] | None = None,
    committed: Callable[[Encoded], None] | None = None,
) -> bool:
    """Store a judged batch in one transaction; whether its id had been stored before.

    Durable when the surrounding transaction has committed; then `committed` is told what was stored. Without it detection finds the rows by reading the table.
    """
    if not decoded.metrics:
        return False
    encoder = Encoder(_classrooms(decoded.metrics).classroom_of)
    received_us = round(received_at.timestamp() * 1e6)
    ids = ids_from(received_us, len(decoded.metrics))
    encoded = encoder.encode(decoded, ids, received_us)
    try:
        return _store(encoded, batch_key, committed)
    except IntegrityError as error:
        if not (isinstance(error.__cause__, CheckViolation) and partitions.is_day_missing(error.__cause__)):
            raise
        partitions.ensure_partitions(received_at.astimezone(dt.UTC).date())
        return _store(encoded, batch_key, committed)


def _store(
    encoded: Encoded, batch_key: tuple[str, str] | None, committed: Callable[[Encoded], None] | None
) -> bool:
    with transaction.atomic():
        if batch_key is not None and not _claim(batch_key):
            return True
        copy_rows([encoded])
        _keep_help_calls(encoded.help_calls)
        if committed is not None:
            transaction.on_commit(lambda: committed(encoded))
    return False


def copy_rows(encoded: Sequence[Encoded]) -> None:
    """The rows alone. Raises Django's errors: it leaves those of a COPY psycopg's, which nobody would take for an outage."""
    with connection.wrap_database_errors, connection.cursor() as cursor, cursor.copy(COPY_STATEMENT) as copy:
        copy.write(copy_data(encoded))


def _classrooms(metrics: Sequence[Metric]) -> roster.Roster:
    return roster.Roster(roster.look_up({metric.student_id: metric.app_name for metric in metrics}))


def _claim(batch_key: tuple[str, str]) -> bool:
    scope, batch_id = batch_key
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO usability_ingestbatch (scope, batch_id, fingerprint) VALUES (%s, %s, '')"
            " ON CONFLICT (scope, batch_id) DO NOTHING",
            [scope, batch_id],
        )
        return cursor.rowcount == 1


def _keep_help_calls(calls: list[HelpCall]) -> None:
    HelpRequest.objects.bulk_create(
        HelpRequest(
            id=call.uuid,
            student_id=call.student_id,
            app_name=call.app_name,
            classroom_id=call.classroom_uuid,
            requested_at=dt.datetime.fromtimestamp(call.at_us / 1e6, tz=dt.UTC),
        )
        for call in calls
    )
