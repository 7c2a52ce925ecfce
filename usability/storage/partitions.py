"""Storage of metrics in one time-partitioned table: a TimescaleDB hypertable, or else native daily partitions.

TimescaleDB creates its chunks automatically. The native table has no default partition, because a stray row
in it would block the creation of that row's day. Each day's partition must therefore exist before its rows
arrive. `ensure_partitions` is called by the migration, at the start of every worker and of `up`, and hourly
after that. If no worker has run for more than `DAYS_AHEAD` days, the writer that finds a day missing creates
it.
"""

import datetime as dt
from functools import partial

from django.db import DatabaseError, OperationalError, connection, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg.errors import CheckViolation, DeadlockDetected, LockNotAvailable

from gaia_site.database.retention import run_each

TABLE = "usability_metrics"

# A row's timestamp can be up to 7 days before its receipt or 5 minutes after. The extra day behind covers the
# hours between midnight and the receipt. The days ahead cover a week without any worker.
DAYS_BEHIND = 8
DAYS_AHEAD = 7
RETENTION_DAYS = 90
OVERDUE_DAYS = 2  # longer than any backup, which also keeps an expired day from being dropped
COMPRESS_AFTER_DAYS = 8
# Dropping a partition briefly locks the whole table. While that lock waits for a long reader, such as a backup,
# every later query waits too, including detection's. Creating one waits only for maintenance, such as ANALYZE.
# Together, these timeouts stay below a worker's lease.
DDL_LOCK_TIMEOUT = "2s"
DROP_LOCK_TIMEOUT = "500ms"
SUMMARY_LOCK_TIMEOUT = "200ms"


def is_timescale_ready(db: BaseDatabaseWrapper = connection) -> bool:
    """Return whether CREATE EXTENSION timescaledb would work: the extension is installed *and* preloaded."""
    # Only a superuser may read shared_preload_libraries, but anybody can see the settings that a loaded
    # library defines.
    with db.cursor() as cursor:
        cursor.execute(
            "SELECT EXISTS (SELECT FROM pg_settings WHERE name = 'timescaledb.disable_load')"
            " AND EXISTS (SELECT FROM pg_available_extensions WHERE name = 'timescaledb')"
        )
        return cursor.fetchone()[0]


def is_native(db: BaseDatabaseWrapper = connection) -> bool:
    """Return whether the metrics are in native partitions rather than a hypertable."""
    with db.cursor() as cursor:
        cursor.execute("SELECT relkind = 'p' FROM pg_class WHERE oid = to_regclass(%s)", [TABLE])
        row = cursor.fetchone()
        return bool(row and row[0])


def partition_name(day: dt.date) -> str:
    """Return the name of the partition for one UTC day."""
    return f"{TABLE}_{day:%Y%m%d}"


def has_two_btrees(db: BaseDatabaseWrapper = connection) -> bool:
    """Return whether the table still has the layout with a (timestamp, id) key and a separate index by student."""
    with db.cursor() as cursor:
        cursor.execute("SELECT to_regclass('metric_of_student') IS NOT NULL")
        return bool(cursor.fetchone()[0])


def existing_days(db: BaseDatabaseWrapper = connection) -> list[dt.date]:
    """Return the days that have a partition or a chunk, oldest first."""
    with db.cursor() as cursor:
        if not is_native(db):
            cursor.execute(
                "SELECT (range_start AT TIME ZONE 'UTC')::date FROM timescaledb_information.chunks"
                " WHERE hypertable_schema = current_schema AND hypertable_name = %s ORDER BY 1",
                [TABLE],
            )
            return [row[0] for row in cursor.fetchall()]
        cursor.execute(
            "SELECT c.relname FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid"
            " WHERE i.inhparent = to_regclass(%s)",
            [TABLE],
        )
        names = [row[0] for row in cursor.fetchall()]
    return sorted(dt.date.fromisoformat(name.removeprefix(f"{TABLE}_")) for name in names)


def ensure_partitions(today: dt.date, *, db: BaseDatabaseWrapper = connection) -> list[dt.date]:
    """Create the missing partitions around `today` (a UTC date) and return their days.

    A no-op for a hypertable.
    """
    if not is_native(db):
        return []
    wanted = [today + dt.timedelta(days=n) for n in range(-DAYS_BEHIND, DAYS_AHEAD + 1)]
    return create_days(wanted, db=db)


def is_day_missing(refusal: CheckViolation) -> bool:
    """Return whether a row was rejected for lack of a partition. Only that violation has no constraint name."""
    return refusal.diag.constraint_name is None


def create_days(days: list[dt.date], *, db: BaseDatabaseWrapper = connection) -> list[dt.date]:
    """Create any missing partitions for exactly these days, as an import of old data needs, and return their days."""
    if not is_native(db):
        return []
    missing = sorted(set(days) - set(existing_days(db)))
    for day in missing:
        _create_day(day, db)
    return missing


def _create_day(day: dt.date, db: BaseDatabaseWrapper) -> None:
    """Create one day's partition in its own transaction. Safe when two processes try at once.

    Unlike CREATE TABLE … PARTITION OF, attaching a table neither waits for readers nor blocks ingest.
    """
    name, after = partition_name(day), day + dt.timedelta(days=1)
    with transaction.atomic(using=db.alias), db.cursor() as cursor:
        cursor.execute("SELECT set_config('lock_timeout', %s, true)", [DDL_LOCK_TIMEOUT])
        cursor.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", [TABLE])
        cursor.execute("SELECT to_regclass(%s)", [name])
        if cursor.fetchone()[0]:  # another process was first, or an operator has detached the day
            return
        # A partition would inherit the tablespace.
        cursor.execute(
            "SELECT set_config('default_tablespace', spcname, true) FROM pg_class"
            " JOIN pg_tablespace t ON t.oid = reltablespace WHERE pg_class.oid = to_regclass(%s)",
            [TABLE],
        )
        cursor.execute(f"CREATE TABLE {name} (LIKE {TABLE} INCLUDING ALL EXCLUDING INDEXES)")
        cursor.execute(
            f"ALTER TABLE {TABLE} ATTACH PARTITION {name}"
            f" FOR VALUES FROM ('{day} 00:00:00Z') TO ('{after} 00:00:00Z')"
        )


def oldest_kept(today: dt.date, keep_days: int = RETENTION_DAYS) -> dt.date:
    """Return the oldest day whose metrics are retained."""
    return today - dt.timedelta(days=keep_days)


def drop_expired(today: dt.date, *, keep_days: int = RETENTION_DAYS) -> list[dt.date]:
    """Drop the days that ended more than `keep_days` ago, and return them.

    This also handles a hypertable, which may have no retention policy. If a long query holds a lock on the
    table, the remaining days are left for the next call, unless one is more than `OVERDUE_DAYS` late. That and any
    other failure raise django.db.DatabaseError (see `run_each`).
    """
    kept = oldest_kept(today, keep_days)
    expired = [day for day in existing_days() if day < kept]
    try:
        run_each(partial(_drop_day, day, kept) for day in expired)
    except OperationalError as error:
        is_locked = isinstance(error.__cause__, LockNotAvailable | DeadlockDetected)
        if not is_locked or (kept - expired[0]).days > OVERDUE_DAYS:
            raise
    return sorted(set(expired).difference(existing_days())) if expired else []


def _drop_day(day: dt.date, kept: dt.date) -> None:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SELECT set_config('lock_timeout', %s, true)", [DROP_LOCK_TIMEOUT])
        if is_native():
            cursor.execute(f"DROP TABLE IF EXISTS {partition_name(day)}")
        else:  # a chunk may span more than its first day, and can only be dropped whole
            end = dt.datetime.combine(kept, dt.time(), tzinfo=dt.UTC)
            cursor.execute(
                "SELECT drop_chunks(%(table)s::regclass, older_than => range_end, newer_than => range_start)"
                " FROM timescaledb_information.chunks"
                " WHERE hypertable_schema = current_schema AND hypertable_name = %(table)s::text"
                " AND (range_start AT TIME ZONE 'UTC')::date = %(day)s AND range_end <= %(end)s",
                {"table": TABLE, "day": day, "end": end},
            )


def summarise_new_pages() -> int:
    """Add the pages written since the last vacuum to the BRIN indexes, and return the number of page ranges.

    Every query has to read every range that is not summarised, so a busy day would be scanned in full until
    its next vacuum. An index whose table is being vacuumed is skipped, because that vacuum summarises it.
    """
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT i.indexrelid::regclass::text FROM pg_inherits h JOIN pg_index i ON i.indrelid = h.inhrelid"
            " JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_am a ON a.oid = c.relam AND a.amname = 'brin'"
            " WHERE h.inhparent = to_regclass(%s) AND pg_stat_get_ins_since_vacuum(h.inhrelid) > 0",
            [TABLE],
        )
        indexes = [row[0] for row in cursor.fetchall()]
    return sum(_summarise(index) for index in indexes)


def _summarise(index: str) -> int:
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("SELECT set_config('lock_timeout', %s, true)", [SUMMARY_LOCK_TIMEOUT])
            cursor.execute("SELECT brin_summarize_new_values(%s::regclass)", [index])
            return cursor.fetchone()[0]
    except DatabaseError:
        return 0


COLUMNS = """
    id uuid NOT NULL,
    "timestamp" timestamptz NOT NULL,
    received_at timestamptz NOT NULL DEFAULT now(),
    metric_value double precision NOT NULL,
    classroom_id uuid,
    student_id varchar(50) NOT NULL,
    app_name varchar(50) NOT NULL,
    metric_type varchar(100) NOT NULL,
    session_id varchar(100),
    metadata jsonb,
    -- NaN = NaN is true in PostgreSQL, and one NaN makes every mean NaN.
    CONSTRAINT metric_value_is_finite CHECK (metric_value < 'Infinity' AND metric_value > '-Infinity'),
    CONSTRAINT metric_student_is_an_id CHECK (student_id <> '' AND app_name <> '' AND metric_type <> ''),
    PRIMARY KEY (student_id, "timestamp", id)
"""

CREATE_NATIVE = f'CREATE TABLE {TABLE} ({COLUMNS}) PARTITION BY RANGE ("timestamp")'
CREATE_PLAIN = f"CREATE TABLE {TABLE} ({COLUMNS})"

# The primary key serves every query by student, and it is the only B-tree: maintaining a second one took 40 %
# of the server's time per row. Queries by classroom go through its students. Queries by timestamp or by
# receipt time, such as detection's after a gap in the stream, use BRIN indexes. Those cost almost nothing to
# maintain, and they work because rows are stored nearly in time order and a worker keeps the newest pages
# summarised (`summarise_new_pages`).
CREATE_RECEIPT_INDEX = (
    f"CREATE INDEX metric_by_receipt ON {TABLE} USING brin (received_at) WITH (pages_per_range = 32)"
)
CREATE_TIME_INDEX = (
    f'CREATE INDEX metric_by_time ON {TABLE} USING brin ("timestamp") WITH (pages_per_range = 32)'
)

# These upgrade a table whose primary key does not start with the student. The constraint has PostgreSQL's
# default name.
REPLACE_KEY = (
    (f'ALTER TABLE {TABLE} DROP CONSTRAINT {TABLE}_pkey, ADD PRIMARY KEY (student_id, "timestamp", id)'),
    "DROP INDEX metric_of_student",
    CREATE_TIME_INDEX,
)

TIMESCALE_STATEMENTS = (
    "CREATE EXTENSION IF NOT EXISTS timescaledb",
    (
        f"SELECT create_hypertable('{TABLE}', by_range('timestamp', INTERVAL '1 day'),"
        " create_default_indexes => false)"
    ),
)
# These features need TimescaleDB's community licence, and other builds lack them. Migration 0031 then limits
# how long the policies wait for a lock, for which it replaces the compression policy with a job.
TIMESCALE_POLICIES = (
    (
        f"ALTER TABLE {TABLE} SET (timescaledb.compress, timescaledb.compress_segmentby = 'student_id',"
        " timescaledb.compress_orderby = 'timestamp, id')"
    ),
    f"SELECT add_compression_policy('{TABLE}', INTERVAL '{COMPRESS_AFTER_DAYS} days', if_not_exists => true)",
    f"SELECT add_retention_policy('{TABLE}', INTERVAL '{RETENTION_DAYS} days', if_not_exists => true)",
)


def store_statements(*, timescale: bool) -> list[str]:
    """Return the statements that create the metrics table and its indexes, in order."""
    statements = [CREATE_PLAIN, *TIMESCALE_STATEMENTS] if timescale else [CREATE_NATIVE]
    return [*statements, CREATE_RECEIPT_INDEX, CREATE_TIME_INDEX]


def policy_statements(licence: str | None) -> tuple[str, ...]:
    """Return the statements that set up automatic compression and retention, or none without the community licence.

    `licence` is the value of the setting `timescaledb.license`, which is available once the extension has
    been created.
    """
    return TIMESCALE_POLICIES if licence == "timescale" else ()
