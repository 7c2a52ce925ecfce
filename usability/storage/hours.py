"""The hourly rollup of metrics, which queries over weeks and months read instead of the raw rows.

It has one row per student, hour, app, metric type and classroom, under the same name with either kind of
storage. TimescaleDB maintains it as a continuous aggregate. Otherwise it is a table that a worker adds to:
each step counts the metrics *received* in the next interval, whatever their timestamps, and advances a
watermark (`MetricHoursMark`) in the same transaction. A crash can therefore delay counting, but never counts
a metric twice. The watermark stays `SETTLED_AFTER` behind the clock, to allow for commits in flight and clock
skew between web processes.

A reader takes the whole hours before the watermark from the rollup, and the rest from the raw rows. The
result equals that of the raw rows, except that a metric received after its hour has ended is missing until
the watermark passes it, which takes up to `SETTLED_AFTER` plus `STEP`. An hour is deleted when its raw rows
are.
"""

import datetime as dt
import logging
import uuid
from functools import cache
from typing import TYPE_CHECKING

from django.db import DatabaseError, connection, transaction
from django.utils import timezone

from gaia_site.database.plans import prefer_index_scans
from usability.models import MetricHoursMark
from usability.querysets import CLOCKS_APART, TIMESTAMP_AFTER_RECEIPT, TIMESTAMP_BEFORE_RECEIPT
from usability.storage import partitions

if TYPE_CHECKING:
    from collections.abc import Sequence

    from django.db.backends.base.base import BaseDatabaseWrapper

log = logging.getLogger("gaia.detection")

TABLE = "usability_metrics_hourly"
NO_CLASS = uuid.UUID(int=0)
"""The classroom id of metrics without a classroom, since a primary key cannot contain NULL."""
HOUR = dt.timedelta(hours=1)
HOUR_S = 3600
SETTLED_AFTER = dt.timedelta(minutes=2)
STEP = dt.timedelta(minutes=1)

# The target for the most rows per step (about 0.1 s of work). The interval of a step is adapted to meet it.
ROWS_A_STEP = 20_000
SHORTEST_S = 1.0
LONGEST_S = 1800.0
# Other duties wait for a step, so it has a short timeout. A step of the shortest interval gets longer, or it
# would be retried forever and nothing after it would be counted.
STEP_TIMEOUT = "2s"
SHORTEST_TIMEOUT = "60s"
# How long after it was due a continuous aggregate's refresh may still lack a success.
REFRESH_OVERDUE = dt.timedelta(minutes=30)

# SQL conditions on a metric. They cannot raise, whatever its metadata holds, because one odd row must not
# block the others.
IS_RIGHT = (
    "(metric_type = 'answer' AND coalesce(metadata ->> 'correct', (metric_value >= 0.5)::text) = 'true')"
)
IS_LATE = "(coalesce(metadata ->> 'late', '') = 'true')"

_KEY = "student_id, hour, app_name, metric_type, classroom_id"
_CLASS = f"coalesce(classroom_id, '{NO_CLASS}')"
_COUNTED = (
    f"app_name, metric_type, {_CLASS} AS classroom_id, count(*) AS n, sum(metric_value) AS total,"
    f" count(*) FILTER (WHERE {IS_RIGHT}) AS right_answers,"
    f" count(*) FILTER (WHERE {IS_LATE}) AS late, max(received_at) AS last_received"
)

CREATE_TABLE = (
    f"""CREATE TABLE {TABLE} (
    student_id varchar(50) NOT NULL,
    hour timestamptz NOT NULL,
    app_name varchar(50) NOT NULL,
    metric_type varchar(100) NOT NULL,
    classroom_id uuid NOT NULL,
    n integer NOT NULL,
    total double precision NOT NULL,
    right_answers integer NOT NULL,
    late integer NOT NULL,
    last_received timestamptz NOT NULL,
    PRIMARY KEY ({_KEY})
) WITH (fillfactor = 80)""",
)
# Real-time aggregation makes the view compute from the raw rows whatever is not materialized yet. With no
# start offset, the policy picks up late rows and imports of any age, and it only recomputes the periods that
# changed.
CREATE_AGGREGATE = (
    (
        f"CREATE MATERIALIZED VIEW {TABLE} WITH (timescaledb.continuous, timescaledb.materialized_only = false) AS"  # noqa: S608 - constants alone
        f" SELECT student_id, time_bucket(INTERVAL '1 hour', \"timestamp\") AS hour, {_COUNTED}"
        f" FROM {partitions.TABLE} GROUP BY 1, 2, 3, 4, 5 WITH NO DATA"
    ),
    (
        f"SELECT add_continuous_aggregate_policy('{TABLE}', start_offset => NULL,"
        " end_offset => INTERVAL '1 hour', schedule_interval => INTERVAL '1 minute')"
    ),
    # Refresh the oldest hours first. Only hours newer than everything materialized are read from the raw
    # rows, so with the newest first, older hours would read as empty until their turn. Older TimescaleDB
    # versions reject this option as an argument above.
    (
        "SELECT alter_job(job_id, config => config || jsonb_build_object('refresh_newest_first', false))"  # noqa: S608 - a constant
        " FROM timescaledb_information.jobs, timescaledb_information.continuous_aggregates"
        f" WHERE proc_name = 'policy_refresh_continuous_aggregate' AND view_name = '{TABLE}'"
        " AND view_schema = current_schema AND jobs.hypertable_name IN (view_name, materialization_hypertable_name)"
    ),
    f"SELECT add_retention_policy('{TABLE}', INTERVAL '{partitions.RETENTION_DAYS} days')",
)

_ADD = f"""
WITH counted AS (
  SELECT student_id, date_bin('1 hour', "timestamp", TIMESTAMPTZ '2000-01-01Z') AS hour, {_COUNTED}
  FROM {partitions.TABLE} WHERE {{which}} GROUP BY 1, 2, 3, 4, 5
), added AS (
  INSERT INTO {TABLE} AS kept ({_KEY}, n, total, right_answers, late, last_received)
  SELECT {_KEY}, n, total, right_answers, late, last_received FROM counted ORDER BY {_KEY}
  ON CONFLICT ({_KEY}) DO UPDATE SET
    n = kept.n + excluded.n, total = kept.total + excluded.total,
    right_answers = kept.right_answers + excluded.right_answers, late = kept.late + excluded.late,
    last_received = greatest(kept.last_received, excluded.last_received)
)
SELECT coalesce(sum(n), 0)::bigint FROM counted
"""  # noqa: S608 - constants alone
# The bounds on `timestamp` follow from what ingest accepts, and limit the scan to the partitions that can
# match.
_ADD_RECEIVED = _ADD.format(
    which='received_at >= %s AND received_at < %s AND "timestamp" >= %s AND "timestamp" <= %s'
)
_ADD_IDS = _ADD.format(which='id = ANY(%s) AND received_at < %s AND "timestamp" >= %s AND "timestamp" <= %s')
_DELETE_ROLLUP_ROWS = f"DELETE FROM {TABLE} WHERE last_received >= %s RETURNING {_KEY}"  # noqa: S608 - a constant
_ADD_ROLLUP_ROWS = _ADD.format(
    which='received_at < %s AND "timestamp" >= %s AND student_id = ANY(%s)'  # noqa: S608 - constants alone
    " AND (student_id, date_bin('1 hour', \"timestamp\", TIMESTAMPTZ '2000-01-01Z'), app_name, metric_type,"
    f" {_CLASS}) IN (SELECT * FROM unnest(%s::text[], %s::timestamptz[], %s::text[], %s::text[], %s::uuid[]))"
)
# This visits each student's first row by the primary key (a loose index scan). A BRIN index on the hour would not do:
# its summaries still cover deleted rows, so after two retention periods it would match every page.
_DELETE_EXPIRED = f"""
WITH RECURSIVE firsts AS (
  (SELECT student_id, hour FROM {TABLE} ORDER BY student_id, hour LIMIT 1)
  UNION ALL
  SELECT following.* FROM firsts, LATERAL (
    SELECT student_id, hour FROM {TABLE} WHERE student_id > firsts.student_id ORDER BY student_id, hour LIMIT 1
  ) AS following
)
DELETE FROM {TABLE}
WHERE student_id = ANY(ARRAY(SELECT student_id FROM firsts WHERE hour < %(oldest)s)) AND hour < %(oldest)s
"""  # noqa: S608 - a constant
# The time since the refresh last succeeded, and how often it should. It cannot have run before the server started
# or the aggregate was created. Depending on the version, its job is listed under the view or under its hypertable.
_LAST_REFRESH = f"""
SELECT now() - greatest(max(last_successful_finish), pg_postmaster_start_time(), (SELECT max(applied) FROM django_migrations)),
  coalesce(min(schedule_interval), INTERVAL '0')
FROM timescaledb_information.continuous_aggregates, timescaledb_information.jobs
  LEFT JOIN timescaledb_information.job_stats USING (job_id)
WHERE view_schema = current_schema AND view_name = '{TABLE}' AND proc_name = 'policy_refresh_continuous_aggregate'
  AND (jobs.hypertable_schema, jobs.hypertable_name) IN (
    (view_schema, view_name), (materialization_hypertable_schema, materialization_hypertable_name))
"""  # noqa: S608 - a constant


class RefreshOverdue(Exception):
    """TimescaleDB no longer refreshes the rollup, which therefore keeps the rows of expired and erased metrics."""


def create_statements(*, timescale: bool, licence: str | None) -> tuple[str, ...]:
    """Return the statements that create the rollup.

    A continuous aggregate needs TimescaleDB's community licence.
    """
    return CREATE_AGGREGATE if timescale and licence == "timescale" else CREATE_TABLE


def is_aggregate(db: BaseDatabaseWrapper = connection) -> bool:
    """Return whether TimescaleDB maintains the rollup, rather than a worker."""
    with db.cursor() as cursor:
        cursor.execute("SELECT relkind = 'v' FROM pg_class WHERE oid = to_regclass(%s)", [TABLE])
        row = cursor.fetchone()
        return bool(row and row[0])


@cache
def _is_kept_by_timescale() -> bool:
    """Return `is_aggregate()`, cached because a migration decides it once."""
    return is_aggregate()


# ---------------------------------------------------------------- reading


def hour_of(moment: dt.datetime) -> dt.datetime:
    """Return the start of the UTC hour that contains `moment`."""
    return moment.astimezone(dt.UTC).replace(minute=0, second=0, microsecond=0)


def whole_hours(since: dt.datetime, until: dt.datetime) -> tuple[dt.datetime, dt.datetime] | None:
    """Return the range of whole, rolled-up hours within [`since`, `until`), or None if there are none."""
    begin = hour_of(since + HOUR - dt.timedelta(microseconds=1))
    end = hour_of(until)
    if end <= begin:
        return None
    if _is_kept_by_timescale():
        # The policy leaves out the last hour, and the view fills in only what is after its newest row. A clock
        # that was once ahead leaves that row in the future.
        end = min(end, hour_of(timezone.now() - HOUR - SETTLED_AFTER))
    else:
        mark = MetricHoursMark.objects.values_list("counted_until", flat=True).first()
        if mark is None:
            return None
        end = min(end, hour_of(mark))
    return (begin, end) if begin < end else None


def stretches(
    since: dt.datetime, until: dt.datetime
) -> tuple[list[tuple[dt.datetime, dt.datetime]], tuple[dt.datetime, dt.datetime] | None]:
    """Split [`since`, `until`) into the ranges to read from the raw rows, and the range to read from the rollup."""
    counted = whole_hours(since, until)
    if counted is None:
        return [(since, until)], None
    begin, end = counted
    return [(a, b) for a, b in ((since, begin), (end, until)) if a < b], counted


# ---------------------------------------------------------------- counting


def count_step(*, now: dt.datetime) -> int:
    """Roll up the next interval in one transaction, if one is due, and return the number of metrics counted.

    Does nothing while another process is counting. If the step fails, as on a timeout, the next one tries a
    shorter interval. If the interval cannot be shortened, the error is raised.
    """
    if _is_kept_by_timescale():
        return 0
    settled = now - SETTLED_AFTER
    try:
        with transaction.atomic():
            return _count_step(settled) if _lock(wait=False) else 0
    except DatabaseError as error:
        log.warning("metric_hours_not_counted", extra={"error": type(error).__name__})
        with transaction.atomic():
            mark = MetricHoursMark.objects.select_for_update().first()
            if mark is None or mark.step_s <= SHORTEST_S:
                raise
            mark.step_s = max(SHORTEST_S, mark.step_s / 8)
            mark.save(update_fields=["step_s"])
        return 0


def check_refresh() -> None:
    """Raise `RefreshOverdue` if the continuous aggregate's job keeps failing, does not run or has been deleted."""
    if not _is_kept_by_timescale():
        return
    with connection.cursor() as cursor:
        age, every = cursor.execute(_LAST_REFRESH).fetchone()
    if age > every + REFRESH_OVERDUE:
        raise RefreshOverdue(
            f"TimescaleDB has not refreshed {TABLE} for {age.total_seconds() // 60:.0f} min;"
            " see timescaledb_information.job_stats and job_errors"
        )


def is_mark_just_after(now: dt.datetime) -> bool:
    """Return whether the watermark is ahead of `now` by less than the retention period.

    Rewinding it any further would mean counting everything again.
    """
    kept = dt.timedelta(days=partitions.RETENTION_DAYS)
    return MetricHoursMark.objects.filter(counted_until__range=(now, now + kept)).exists()


def forget(student_id: str) -> int:
    """Delete a student's rows from the rollup table (plain PostgreSQL only), and return their number.

    Call this after deleting the student's metrics. It waits for a running step, which may have read them
    before they were deleted.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        _lock(wait=True)
        cursor.execute(f"DELETE FROM {TABLE} WHERE student_id = %s", [student_id])  # noqa: S608 - a constant
        return cursor.rowcount


def _lock(*, wait: bool) -> bool:
    """Take the rollup's advisory lock until the end of the transaction, and return whether it was acquired."""
    function = "pg_advisory_xact_lock" if wait else "pg_try_advisory_xact_lock"
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT {function}(hashtext(%s))", [TABLE])
        return cursor.fetchone()[0] is not False


def _count_step(settled: dt.datetime) -> int:
    mark = MetricHoursMark.objects.first()
    if mark is None:
        MetricHoursMark.objects.create(counted_until=_first_receipt(settled))
        return 0
    if mark.counted_until > settled + SETTLED_AFTER:
        _rewind(mark, settled)
    if settled - mark.counted_until < STEP:
        return 0
    wanted = mark.counted_until + dt.timedelta(seconds=mark.step_s)
    until = min(settled, wanted)
    timeout = STEP_TIMEOUT if mark.step_s > SHORTEST_S else SHORTEST_TIMEOUT
    with connection.cursor() as cursor:
        cursor.execute("SELECT set_config('statement_timeout', %s, true)", [timeout])
        cursor.execute(
            _ADD_RECEIVED,
            [
                mark.counted_until,
                until,
                mark.counted_until - TIMESTAMP_BEFORE_RECEIPT - CLOCKS_APART,
                until + TIMESTAMP_AFTER_RECEIPT,
            ],
        )
        counted = cursor.fetchone()[0]
    mark.step_s = next_length_s(mark.step_s, counted, was_full_step=until == wanted)
    mark.counted_until = until
    mark.save()
    return counted


def _rewind(mark: MetricHoursMark, to: dt.datetime) -> None:
    """Rewind the watermark to `to`, and remove the metrics received since then from the rollup.

    This is needed after the clock was set back, because new metrics would be received below the watermark.
    """
    with connection.cursor() as cursor:
        cursor.execute(_DELETE_ROLLUP_ROWS, [to])
        if lines := cursor.fetchall():
            pupils, begins, *rest = map(list, zip(*lines, strict=True))
            cursor.execute(_ADD_ROLLUP_ROWS, [to, min(begins), list(set(pupils)), pupils, begins, *rest])
    mark.counted_until = to
    mark.save()


def next_length_s(length_s: float, rows: int, *, was_full_step: bool) -> float:
    """Return the interval of the next step, given that a step of `length_s` counted `rows` metrics."""
    if rows > ROWS_A_STEP:
        return max(SHORTEST_S, length_s / 2)
    if was_full_step and rows < ROWS_A_STEP / 4:
        return min(LONGEST_S, length_s * 2)
    return length_s


def _first_receipt(settled: dt.datetime) -> dt.datetime:
    """Return a time before every stored receipt, to start counting from.

    A timestamp is at most minutes after its receipt, so an hour before the oldest timestamp is early enough.
    """
    with connection.cursor() as cursor:
        cursor.execute(f"SELECT EXISTS (SELECT FROM {partitions.TABLE})")  # noqa: S608 - constants alone
        if not cursor.fetchone()[0]:
            return settled
        if partitions.is_native():
            oldest = dt.datetime.combine(partitions.existing_days()[0], dt.time(), tzinfo=dt.UTC)
        else:
            cursor.execute(f'SELECT min("timestamp") FROM {partitions.TABLE}')  # noqa: S608 - constants alone
            oldest = cursor.fetchone()[0]
    return min(settled, hour_of(oldest - HOUR))


def count_imported(ids: Sequence[uuid.UUID], *, first: dt.datetime, last: dt.datetime) -> None:
    """Roll up the imported metrics `ids` whose receipt time is below the watermark.

    The current transaction must have stored them, with timestamps in [`first`, `last`]. Other counting is
    locked out until it ends. Metrics above the watermark are left to the regular steps, and TimescaleDB picks
    up all of them by itself.
    """
    if _is_kept_by_timescale():
        return
    _lock(wait=True)
    mark = MetricHoursMark.objects.first()
    if mark is not None:
        with connection.cursor() as cursor:
            cursor.execute(_ADD_IDS, [list(ids), mark.counted_until, first, last])


def drop_expired() -> int:
    """Delete the hours before the oldest day of retained metrics, and return how many rows were deleted.

    A continuous aggregate loses them at its next refresh, and its retention policy drops the emptied chunks.
    """
    if _is_kept_by_timescale():
        return 0
    # A hypertable without rows has no chunks, and so no days.
    days = partitions.existing_days() or [partitions.oldest_kept(timezone.now().date())]
    oldest = dt.datetime.combine(days[0], dt.time(), tzinfo=dt.UTC)
    with prefer_index_scans(), connection.cursor() as cursor:
        cursor.execute(_DELETE_EXPIRED, {"oldest": oldest})
        return cursor.rowcount
