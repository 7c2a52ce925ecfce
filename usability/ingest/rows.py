"""Stored metrics in the order of their receipt: what detection reads after a start, a take-over or a loss.

The order is (received_at, id). A row becomes visible with its commit, which may be some seconds after its
receipt, and commits overtake each other; so only what was received more than `SETTLE` ago is in its final
order. A cursor that stays so far behind misses nothing.
"""

from __future__ import annotations

import datetime as dt
import uuid
from collections.abc import Collection
from typing import Any

import msgspec
from django.db import connection

from gaia_site.database.plans import along_btrees
from usability.ingest.stream import StreamRow
from usability.querysets import CLOCKS_APART, OLDEST_THAT_COUNTS, TIMESTAMP_AFTER_RECEIPT, moment_of

# Longer than any commit may take (usability.ingest.buffer, WAIT_TIMEOUT_S).
SETTLE = dt.timedelta(seconds=15)

PAGE_ROWS = 5_000
# Four times what two hours of work are. Classmates do not wait until all of a flood is read.
PUPIL_ROWS_MOST = 20_000

Series = tuple[str, str]
"""The metrics of one pupil and type: student id, metric type."""

# In the order of a StreamRow.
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
    """The newest `limit` rows of a class received from `since` to `until`, in the order of receipt.

    What was older than `late` on its receipt may be missing: event times name the days that are searched. An id is
    a UUIDv7, so its first 48 bits are the receipt in unix milliseconds, and the least ids of two moments bound it.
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


# A pupil's rows are read along the key. It has the id, so of the minutes in which a late row might lie only the index is read.
# The planner has no choice: where one pupil has sent a whole day it takes every other for that one, and would read the day for each.
# A request for help has a row of its own, by which its metric is found however much came after it.
_NEXT_ROWS = f"""
SELECT DISTINCT ON (id) {_COLUMNS} FROM ((
  SELECT latest.* FROM unnest(%(students)s::text[]) pupil, LATERAL (
    SELECT * FROM usability_metrics
    WHERE student_id = pupil AND "timestamp" >= %(since)s AND "timestamp" < %(until)s AND id > %(after)s
    ORDER BY "timestamp" DESC, id DESC LIMIT %(of_pupil)s
  ) latest WHERE classroom_id = %(classroom)s AND id < %(before)s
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
  ) asking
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
    any_of_them: bool = False,
) -> list[StreamRow]:
    """As `rows_of_class`, but the first `limit` with an id above `after`; or `any_of_them`, for which not all are read.

    Of one pupil the latest `PUPIL_ROWS_MOST` count, and the latest request for help.
    """
    asked = {
        "classroom": classroom_id,
        "students": list(student_ids),
        "since": moment_of(after) - late,
        "until": until + TIMESTAMP_AFTER_RECEIPT,
        "after": after,
        "before": least_id(until),
        "of_pupil": PUPIL_ROWS_MOST,
        "limit": limit,
    }
    with along_btrees(), connection.cursor() as cursor:
        cursor.execute(_NEXT_ROWS.format(order="" if any_of_them else "ORDER BY id"), asked)
        return [_stream_row(row) for row in cursor.fetchall()]


def least_id(moment: dt.datetime) -> uuid.UUID:
    """An id below those of all rows received from that moment on."""
    return uuid.UUID(int=max(0, int(moment.timestamp() * 1000)) << 80)


def classrooms_heard(*, since: dt.datetime) -> set[uuid.UUID]:
    """Those of which a metric that can count was received from that moment on."""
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
) -> list[bytes]:
    """The ids of these classes' rows received in [`since`, `until`] whose event time is not before `at_oldest`.

    Series by series, each as one string of bytes: nearly all are known to who asks, and a row for each would cost the most.
    A row put in by hand whose id is no time of receipt is not found again by it, and is left out.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT string_agg(uuid_send(id), '') FROM usability_metrics WHERE received_at >= %s AND received_at <= %s"
            ' AND "timestamp" >= %s AND "timestamp" <= %s AND classroom_id = ANY(%s::uuid[]) AND id < %s'
            " AND (student_id, metric_type) NOT IN (SELECT * FROM unnest(%s::text[], %s::text[]))"
            " GROUP BY student_id, metric_type",
            [
                since,
                until,
                at_oldest,
                until + TIMESTAMP_AFTER_RECEIPT,
                list(classroom_ids),
                least_id(until + CLOCKS_APART),
                [student_id for student_id, _ in without],
                [metric_type for _, metric_type in without],
            ],
        )
        return [joined for (joined,) in cursor.fetchall()]


def rows_with_ids(ids: Collection[uuid.UUID], *, at_oldest: dt.datetime) -> list[StreamRow]:
    """The rows with these ids, as `ids_received` found them, in the order of receipt; read in pages."""
    wanted = sorted(ids)
    rows: list[StreamRow] = []
    with connection.cursor() as cursor:
        for begin in range(0, len(wanted), PAGE_ROWS):
            page = wanted[begin : begin + PAGE_ROWS]
            received = moment_of(page[0]), moment_of(page[-1])
            cursor.execute(
                f"SELECT {_COLUMNS} FROM usability_metrics WHERE received_at >= %s AND received_at <= %s"  # noqa: S608 - constants alone
                # So the ids are hashed. In a plan that is kept, `= ANY` goes through all of them for each row.
                ' AND "timestamp" >= %s AND (id IN (SELECT unnest(%s::uuid[]))) IS TRUE ORDER BY received_at, id',
                [received[0] - CLOCKS_APART, received[1] + CLOCKS_APART, at_oldest, page],
            )
            rows += map(_stream_row, cursor.fetchall())
    return rows


def _stream_row(row: tuple[Any, ...]) -> StreamRow:
    return StreamRow(*row[:-1], _object(row[-1]))


def _object(metadata: Any) -> dict[str, Any] | None:
    """Django's cursor leaves jsonb as text; a plain psycopg one has decoded it."""
    return msgspec.json.decode(metadata) if isinstance(metadata, str) else metadata
