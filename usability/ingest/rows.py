"""Queries for stored metrics in receipt order. Detection uses them after a start, a takeover or a stream gap.

The order is (received_at, id). A row becomes visible when it commits, which may be seconds after its receipt,
and commits can finish out of order. The order is therefore final only for rows received more than `SETTLE`
ago. A cursor that stays that far behind misses nothing.
"""

import datetime as dt
import struct
import uuid
from collections.abc import Buffer, Collection, Iterator
from operator import itemgetter
from typing import Any

import msgspec
from django.db import connection
from psycopg.pq import Format

from gaia_site.database.plans import prefer_index_scans
from usability.detection.observations import TypedMetadata, typed_metadata
from usability.ingest.stream import StreamRow
from usability.querysets import CLOCKS_APART, OLDEST_THAT_COUNTS, TIMESTAMP_AFTER_RECEIPT, moment_of

# Longer than from a row's receipt to its commit (usability.ingest.buffer, QUEUED_MAX_S + COMMIT_TIMEOUT_S).
SETTLE = dt.timedelta(seconds=15)

ID_BYTES = 16
PAGE_ROWS = 5_000
# Four times what a student sends in two hours of work. It keeps one student's flood from delaying the class.
PUPIL_ROWS_MAX = 20_000

type Series = tuple[str, str]
"""The metrics of one student and type: (student id, metric type)."""

# In the order of the fields of StreamRow.
_COLUMNS = (
    "uuid_send(id), uuid_send(classroom_id), student_id, app_name, metric_type, metric_value,"
    ' (extract(epoch FROM "timestamp") * 1000000)::bigint, session_id, metadata'
)


def rows_of_class(
    classroom_id: uuid.UUID,
    student_ids: Collection[str],
    *,
    since: dt.datetime,
    until: dt.datetime,
    late: dt.timedelta,
    limit: int,
) -> list[StreamRow]:
    """Return a class's newest `limit` rows received from `since` to `until`, in receipt order.

    Rows that were older than `late` on receipt may be missing, because the daily partitions to search are
    chosen by event time. The receipt time is bounded through the id, a UUIDv7 whose first 48 bits are the
    receipt in Unix milliseconds.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT {_COLUMNS} FROM usability_metrics"  # noqa: S608 - constants alone
            ' WHERE student_id = ANY(%s) AND "timestamp" >= %s AND "timestamp" < %s'
            " AND classroom_id = %s AND id >= %s AND id < %s ORDER BY id DESC LIMIT %s",
            [
                list(student_ids),
                since - late,
                until + TIMESTAMP_AFTER_RECEIPT,
                classroom_id,
                least_id(since),
                least_id(until + dt.timedelta(milliseconds=1)),
                limit,
            ],
        )
        return [_stream_row(row) for row in reversed(cursor.fetchall())]


# Each student's rows are read along the primary key. The key includes the id, so the minutes that are
# searched only for late rows cost just an index scan. The query leaves the planner no choice: if one student
# sent most of a day's rows, it would assume the same of every student and scan the whole day for each. The
# second branch finds the latest help request through its own table, however many metrics followed it.
_NEXT_ROWS = f"""
WITH known AS (SELECT unnest((SELECT %(known)s::uuid[])))
SELECT DISTINCT ON (id) {_COLUMNS} FROM ((
  SELECT latest.* FROM unnest(%(students)s::text[]) pupil, LATERAL (
    SELECT * FROM usability_metrics
    WHERE student_id = pupil AND "timestamp" >= %(since)s AND "timestamp" < %(until)s AND id > %(after)s
    ORDER BY "timestamp" DESC, id DESC LIMIT %(of_pupil)s
  ) latest WHERE classroom_id = %(classroom)s AND id < %(before)s AND id NOT IN (TABLE known)
  {{order}} LIMIT %(limit)s
) UNION ALL (
  SELECT asking.* FROM (
    SELECT DISTINCT ON (student_id) id, student_id, requested_at FROM usability_helprequest
    WHERE classroom_id = %(classroom)s AND student_id = ANY(%(students)s::text[])
      AND id > %(after)s AND id < %(before)s
    ORDER BY student_id, requested_at DESC, id DESC
  ) request, LATERAL (
    SELECT * FROM usability_metrics
    WHERE student_id = request.student_id AND "timestamp" = request.requested_at AND id = request.id
      AND "timestamp" >= %(since)s AND "timestamp" < %(until)s LIMIT 1
  ) asking WHERE request.id NOT IN (TABLE known)
)) page ORDER BY id LIMIT %(limit)s
"""  # noqa: S608 - constants alone


def next_rows_of_class(
    classroom_id: uuid.UUID,
    student_ids: Collection[str],
    *,
    after: uuid.UUID,
    until: dt.datetime,
    late: dt.timedelta,
    limit: int,
    without: bytes = b"",
    unordered: bool = False,
) -> list[StreamRow]:
    """Like `rows_of_class`, but return the first `limit` rows with an id above `after`.

    `without` has the concatenated ids of rows to leave out. With `unordered`, return any `limit` such rows, which
    avoids reading them all. Only each student's latest `PUPIL_ROWS_MAX` rows and latest help request are considered.
    """
    params = {
        "classroom": classroom_id,
        "students": list(student_ids),
        "since": moment_of(after) - late,
        "until": until + TIMESTAMP_AFTER_RECEIPT,
        "after": after,
        "before": least_id(until),
        "known": "{" + without.hex(",", ID_BYTES) + "}",
        "of_pupil": PUPIL_ROWS_MAX,
        "limit": limit,
    }
    with prefer_index_scans(), connection.cursor() as cursor:
        cursor.execute(_NEXT_ROWS.format(order="" if unordered else "ORDER BY id"), params)
        return [_stream_row(row) for row in cursor.fetchall()]


_WITHOUT_CARD = f"""
SELECT {_COLUMNS} FROM (
  SELECT asking.* FROM (
    SELECT DISTINCT ON (student_id, app_name) * FROM usability_helprequest
    WHERE classroom_id = %(classroom)s AND id > %(after)s
    ORDER BY student_id, app_name, requested_at DESC, id DESC
  ) request, LATERAL (
    SELECT * FROM usability_metrics
    WHERE student_id = request.student_id AND "timestamp" = request.requested_at AND id = request.id LIMIT 1
  ) asking WHERE alert_id IS NULL AND done_at IS NULL AND asking.classroom_id = %(classroom)s
    AND asking.received_at - asking."timestamp" <= %(late)s
) requests ORDER BY id
"""  # noqa: S608 - constants alone


def requests_without_card(
    classroom_id: uuid.UUID, *, after: uuid.UUID, late: dt.timedelta
) -> list[StreamRow]:
    """Return the rows of a class's pending help requests that have no card, with ids above `after`, in order.

    Only each student's latest request in each app is considered, so one that was withdrawn is left out. So is
    one that was older than `late` on receipt, because it gets no card anyway.
    """
    with connection.cursor() as cursor:
        cursor.execute(_WITHOUT_CARD, {"classroom": classroom_id, "after": after, "late": late})
        return [_stream_row(row) for row in cursor.fetchall()]


def least_id(moment: dt.datetime) -> uuid.UUID:
    """Return a lower bound for the ids of all rows received at or after `moment`."""
    return uuid.UUID(int=max(0, int(moment.timestamp() * 1000)) << 80)


def classrooms_with_metrics(*, since: dt.datetime) -> set[uuid.UUID]:
    """Return the classrooms with a metric received since `since`, ignoring metrics too old for detection."""
    with connection.cursor() as cursor:
        cursor.execute(
            'SELECT DISTINCT classroom_id FROM usability_metrics WHERE received_at >= %s AND "timestamp" >= %s',
            [since, since - OLDEST_THAT_COUNTS],
        )
        return {classroom_id for (classroom_id,) in cursor.fetchall()}


def ids_received(
    classroom_ids: Collection[uuid.UUID],
    *,
    since: dt.datetime,
    until: dt.datetime,
    at_oldest: dt.datetime,
    without: Collection[Series],
    plausible: int,
    series_max: int,
) -> bytes:
    """Return the ids of these classes' rows received in [`since`, `until`] with event times from `at_oldest` on.

    The ids are sorted and concatenated (see `ids_in`). The caller already knows nearly all of them, and a result
    row per id would dominate the cost. The series in `without` are left out. So is a manually inserted row whose
    id does not encode its receipt time, because `rows_with_ids` could not find it.

    More than the `plausible` number of ids may mean a flood, and only `series_max` ids of each series are then
    returned. That takes a second query, because telling the series apart costs PostgreSQL more than all the rest.
    """
    received = (
        'FROM usability_metrics WHERE received_at >= %s AND received_at <= %s AND "timestamp" >= %s'  # noqa: S608 - constants alone
        f' AND "timestamp" <= %s AND {_is_among("classroom_id")} AND id < %s'
        " AND (student_id, metric_type) NOT IN (SELECT * FROM unnest(%s::text[], %s::text[]))"
    )
    params = [
        since,
        until,
        at_oldest,
        until + TIMESTAMP_AFTER_RECEIPT,
        list(classroom_ids),
        least_id(until + CLOCKS_APART),
        [student_id for student_id, _ in without],
        [metric_type for _, metric_type in without],
    ]
    with connection.cursor() as cursor:
        cursor.cursor.format = Format.BINARY  # as text, the megabytes of ids would be sent in hexadecimal
        cursor.execute(
            f"SELECT string_agg(uuid_send(id), '' ORDER BY id) FROM (SELECT id {received} LIMIT %s) found",  # noqa: S608 - constants alone
            [*params, plausible + 1],
        )
        joined: bytes = cursor.fetchone()[0] or b""
        if len(joined) <= plausible * ID_BYTES:
            return joined
        cursor.execute(
            f"SELECT substr(string_agg(uuid_send(id), ''), 1, %s) {received} GROUP BY student_id, metric_type",
            [series_max * ID_BYTES, *params],
        )
        return b"".join(sorted(ids_in(b"".join(series for (series,) in cursor.fetchall()))))


def ids_in(joined: Buffer) -> Iterator[bytes]:
    """Split a concatenation of ids, each in the form of `UUID.bytes`."""
    return map(itemgetter(0), struct.iter_unpack(f"{ID_BYTES}s", joined))


def rows_with_ids(ids: Collection[uuid.UUID], *, at_oldest: dt.datetime) -> list[StreamRow]:
    """Return the rows for ids from `ids_received`, in receipt order. They are read in pages."""
    wanted = sorted(ids)
    rows: list[StreamRow] = []
    with connection.cursor() as cursor:
        for begin in range(0, len(wanted), PAGE_ROWS):
            page = wanted[begin : begin + PAGE_ROWS]
            received = moment_of(page[0]), moment_of(page[-1])
            cursor.execute(
                f"SELECT {_COLUMNS} FROM usability_metrics WHERE received_at >= %s AND received_at <= %s"  # noqa: S608 - constants alone
                f' AND "timestamp" >= %s AND {_is_among("id")} ORDER BY received_at, id',
                [received[0] - CLOCKS_APART, received[1] + CLOCKS_APART, at_oldest, page],
            )
            rows += map(_stream_row, cursor.fetchall())
    return rows


def _is_among(column: str) -> str:
    """Return the SQL condition that `column` is in a parameter's long array of UUIDs.

    This form makes PostgreSQL hash the array. In a cached plan, `= ANY` would scan it for each row.
    """
    return f"({column} IN (SELECT unnest(%s::uuid[]))) IS TRUE"


def _stream_row(row: tuple[Any, ...]) -> StreamRow:
    fields: tuple[Any, ...] = (*row[:-1], _decode_metadata(row[-1]))
    return StreamRow(*fields)


def _decode_metadata(metadata: Any) -> TypedMetadata | None:
    """Convert jsonb, which Django's cursor returns as text and a plain psycopg cursor decoded.

    Anything but a JSON object is ignored, because an error here would stop the detection of every class.
    """
    decoded = msgspec.json.decode(metadata) if isinstance(metadata, str) else metadata
    return typed_metadata(decoded) if isinstance(decoded, dict) else None
