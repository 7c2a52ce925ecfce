"""Import of recorded metrics at their original times, however old, for timelines, trends and back-tests.

Metrics are validated by the same rules as in ingest, but they are not published to detection and nobody is
alerted. Each row's receipt time is its own timestamp, rounded up to the second, so workers have already
passed all but the most recent. Metrics that are already stored are skipped, so an interrupted import can
simply be run again.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import groupby

from django.db import connection, transaction

from gaia_site.database.plans import without_prepared_statements
from usability import snapshots
from usability.ingest.copy import Encoded, Encoder, ids_from
from usability.ingest.decode import BATCH_LIMIT, Decoded, Rejection, Rules, decode
from usability.ingest.direct import copy_rows
from usability.ingest.roster import Roster, look_up, types_by_app
from usability.policies import from_ms
from usability.recordings.replay import REFUSALS_KEPT, Timed, rfc3339
from usability.storage import hours
from usability.storage.partitions import create_days

ROWS_A_COMMIT = 20_000

# Stored timestamps are rounded for the comparison: a recording is read to the nearest millisecond, but a row
# that came through the API may have microseconds.
_STORED = """
SELECT student_id, app_name, metric_type, metric_value, at_us
FROM usability_metrics, LATERAL (SELECT (extract(epoch FROM timestamp) * 1000)::bigint * 1000 AS at_us) AS rounded
WHERE student_id = ANY(%s) AND timestamp >= %s AND timestamp < %s AND at_us = ANY(%s::bigint[])
"""

type _Batch = tuple[int, Decoded]
"""A receipt time in Unix milliseconds, and metrics from the second before it."""


@dataclass(slots=True)
class Imported:
    """The running totals of an import: metrics stored, already `known` and rejected, and the first few rejections.

    `windows` holds the snapshot windows of all metrics that were not rejected.
    """

    stored: int = 0
    known: int = 0
    rejected: int = 0
    refusals: list[Rejection] = field(default_factory=list)
    windows: set[snapshots.Window] = field(default_factory=set)


def import_metrics(timed: Iterable[Timed]) -> Iterator[Imported]:
    """Store metrics, which must be in time order, and yield the running totals after each commit.

    A metric is skipped if a stored row has the same student, app, type, value and time. Each row matches only
    one metric.
    """
    imported, roster, own_types = Imported(), Roster(), types_by_app()
    encoder = Encoder(roster.classroom_of)
    rules = Rules(own_types=lambda app_name: own_types.get(app_name, ()))
    for batches in _decode_in_commits(timed, rules):
        since, until = from_ms(batches[0][0] - 1000), from_ms(batches[-1][0])
        stored = _count_stored(batches, since, until)
        encoded = []
        for received_ms, decoded in batches:
            _look_up_classrooms(decoded, roster)
            new = _drop_stored(decoded, stored)
            received_us = received_ms * 1000
            encoded.append(encoder.encode(new, ids_from(received_us, len(new.metrics)), received_us))
            imported.stored += len(new.metrics)
            imported.known += len(decoded.metrics) - len(new.metrics)
            imported.rejected += len(decoded.rejected)
            imported.refusals += decoded.rejected[: REFUSALS_KEPT - len(imported.refusals)]
            imported.windows |= _windows_of(decoded, from_ms(received_ms - 1), roster)
        create_days(sorted({from_ms(received_ms - 1).date() for received_ms, _ in batches}))
        _store(encoded, since, until)
        yield imported


def _decode_in_commits(timed: Iterable[Timed], rules: Rules) -> Iterator[list[_Batch]]:
    """Decode the metrics, and yield the batches of one commit at a time.

    A second is never split between commits, or identical metrics in the later commit would be skipped as
    already stored.
    """
    batches: list[_Batch] = []
    count = 0
    for received_ms, group in groupby(timed, key=lambda pair: pair[0] // 1000 * 1000 + 1000):
        # Python's json can write whatever it has read, even a lone surrogate, so the decoder gets to reject
        # just that metric.
        lines = [json.dumps(metric | {"timestamp": rfc3339(at_ms)}).encode() for at_ms, metric in group]
        for start in range(0, len(lines), BATCH_LIMIT):
            body = b"\n".join(lines[start : start + BATCH_LIMIT])
            decoded = decode(body, is_lines=True, received_at=from_ms(received_ms), rules=rules)
            batches.append((received_ms, decoded))
        count += len(lines)
        if count >= ROWS_A_COMMIT:
            yield batches
            batches, count = [], 0
    if batches:
        yield batches


def _count_stored(batches: list[_Batch], since: datetime, until: datetime) -> Counter[tuple]:
    """Count the stored rows of these batches' students at exactly their timestamps.

    In a sparse file one commit spans months, and the whole range could hold millions of rows.
    """
    student_ids = {metric.student_id for _, decoded in batches for metric in decoded.metrics}
    moments = {at_us for _, decoded in batches for at_us in decoded.at_us}
    # A cached plan would compare each row with every one of the moments, instead of hashing them.
    with without_prepared_statements(), connection.cursor() as cursor:
        cursor.execute(
            _STORED, [sorted(student_ids), since - timedelta(milliseconds=1), until, list(moments)]
        )
        return Counter(cursor.fetchall())


def _drop_stored(decoded: Decoded, stored: Counter[tuple]) -> Decoded:
    """Return the metrics that match no stored row, and remove the matched rows from `stored`."""
    is_new = []
    for metric, at_us in zip(decoded.metrics, decoded.at_us, strict=True):
        row = (metric.student_id, metric.app_name, metric.metric_type, metric.metric_value, at_us)
        is_new.append(not stored[row])
        if stored[row]:
            stored[row] -= 1
    return decoded.only(is_new)


def _look_up_classrooms(decoded: Decoded, roster: Roster) -> None:
    if unknown := roster.unknown({metric.student_id: metric.app_name for metric in decoded.metrics}):
        roster.learn(look_up(unknown, use_current_lesson=False))


def _windows_of(decoded: Decoded, at: datetime, roster: Roster) -> set[snapshots.Window]:
    return {
        snapshots.Window(classroom_id, app_name, snapshots.start_of(at))
        for student_id, app_name, _ in set(decoded.sittings)
        if (classroom_id := roster.classroom_of(student_id, app_name))
    }


def _store(encoded: list[Encoded], since: datetime, until: datetime) -> None:
    """Store the rows, whose timestamps lie between `since` and `until`, and add them to the hourly rollup."""
    with transaction.atomic():
        copy_rows(encoded)
        hours.count_imported([one for batch in encoded for one in batch.uuids], first=since, last=until)
