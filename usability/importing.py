"""Storing recorded metrics at their original times, whatever their age, for timelines and back-tests.

They are judged by the rules of the door, but nothing is handed over to detection and nobody is alerted: each
row's receipt is its own time (to the second), which lies behind every worker's cursor.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import groupby, islice

import msgspec
from django.db import connection, transaction

from usability import hours
from usability.ingest.copy import COPY_STATEMENT, Encoded, Encoder, copy_data, ids_from
from usability.ingest.decode import BATCH_LIMIT, Decoded, Rejection, Rules, decode
from usability.ingest.roster import Roster, look_up, types_by_app
from usability.partitions import create_days
from usability.replay import Metric, Timed, rfc3339

ROWS_A_COMMIT = 20_000


@dataclass(slots=True)
class Imported:
    """What was stored, and the first refusals of what was not."""

    stored: int = 0
    rejected: int = 0
    refusals: list[Rejection] = field(default_factory=list)


def import_metrics(timed: Iterable[Timed]) -> Iterator[Imported]:
    """Store metrics, in order of time; gives the tally after each commit."""
    imported, roster, own_types = Imported(), Roster(), types_by_app()
    encoder = Encoder(roster.classroom_of)
    rules = Rules(own_types=lambda app_name: own_types.get(app_name, ()))
    remaining = iter(timed)
    while chunk := list(islice(remaining, ROWS_A_COMMIT)):
        encoded: list[Encoded] = []
        for second, group in groupby(chunk, key=lambda pair: pair[0] // 1000):
            encoded += _encoded(
                [metric | {"timestamp": rfc3339(at_ms)} for at_ms, metric in group],
                second + 1,
                encoder,
                roster,
                rules,
                imported,
            )
        create_days(sorted({datetime.fromtimestamp(at_ms / 1000, UTC).date() for at_ms, _ in chunk}))
        _copy(encoded, chunk[0][0], chunk[-1][0])
        imported.stored += sum(len(one.rows) for one in encoded)
        yield imported


def _encoded(
    metrics: list[Metric], received_s: int, encoder: Encoder, roster: Roster, rules: Rules, imported: Imported
) -> list[Encoded]:
    encoded: list[Encoded] = []
    for start in range(0, len(metrics), BATCH_LIMIT):
        body = b"\n".join(map(msgspec.json.encode, metrics[start : start + BATCH_LIMIT]))
        received_at = datetime.fromtimestamp(received_s, UTC)
        decoded = decode(body, is_lines=True, received_at=received_at, rules=rules)
        imported.rejected += len(decoded.rejected)
        imported.refusals += decoded.rejected[: max(0, 5 - len(imported.refusals))]
        _learn(decoded, roster)
        ids = ids_from(received_s * 1_000_000, len(decoded.metrics))
        encoded.append(encoder.encode(decoded, ids, received_s * 1_000_000))
    return encoded


def _learn(decoded: Decoded, roster: Roster) -> None:
    if unknown := roster.unknown({metric.student_id: metric.app_name for metric in decoded.metrics}):
        roster.learn(look_up(unknown, is_of_now=False))


def _copy(encoded: list[Encoded], first_ms: int, last_ms: int) -> None:
    """Store the rows, whose times lie between, and have them counted by the hour with those stored before."""
    first, last = (datetime.fromtimestamp(at_ms / 1000, UTC) for at_ms in (first_ms, last_ms + 1))
    ids = [metric_id for one in encoded for metric_id in one.uuids]
    with transaction.atomic():
        with connection.cursor() as cursor, cursor.copy(COPY_STATEMENT) as copy:
            copy.write(copy_data(encoded))
        hours.count_imported(ids, first=first, last=last)
