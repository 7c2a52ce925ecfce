"""Latency of the queries behind pages and snapshots, on a month of a city's metrics.

A temporary PostgreSQL is filled with 10,000 students in 400 classes and 50 million metrics, at about 260
bytes each. Every student has one 45-minute lesson on each of 30 days, in one of six daily slots. Rows are
stored in arrival order, so one student's rows lie far apart. "Now" falls in the last lesson, which has not
been vacuumed: its pages are summarised for the BRIN indexes only in the way the workers do it.

Each query is run for a random student or class, as that class's teacher, through the functions that the API
and the pages call. The weekly and monthly class queries are also run without the hourly aggregates, in the
same rounds. Goal: every query under 100 ms (p95).

With --database-url, that database is filled instead and kept. If its server has TimescaleDB, the metrics are in
a hypertable, and its compression and its continuous aggregate are brought up to date before the queries.

Run: python -m bench.storage [--rows 50000000] [--keep FOLDER | --database-url URL]
"""

import argparse
import datetime as dt
import os
import random
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any
from unittest import mock

import django
import psycopg
from django.core.management import call_command

from bench.figures import percentile, report
from bench.school import PUPILS
from gaia_site.embedded.servers import servers_in
lazy from usability.ingest.rows import rows_of_class
lazy from usability.models import (
    Classroom,
    ClassroomTeacher,
    Enrollment,
    FrustrationEvent,
    TeacherDashboardAlert,
)
lazy from usability.selectors.classrooms import classroom_metrics, snapshots, struggling
lazy from usability.selectors.live import live_class
lazy from usability.selectors.students import student_page
lazy from usability.snapshots import take_due, take_snapshot
lazy from usability.storage import hours, partitions
lazy from usability.storage.partitions import create_days

BENCH = "storage"
APP = "fractions-lab"
ROWS = 50_000_000
DAYS = 30
CLASSES = 400
PUPILS_A_CLASS = 25
LESSONS_A_DAY = 6
FIRST_HOUR = 8
LESSON = dt.timedelta(minutes=45)
QUERY_REPEATS = 100
RUNS = 3
WRITERS = 2
GOAL_MS = 100


CITY = (
    """
INSERT INTO auth_user (username, password, is_superuser, is_staff, is_active, first_name, last_name, email, date_joined)
SELECT 'teacher-' || n, '!', false, false, true, '', '', '', now() FROM generate_series(1, %(classes)s) n;
INSERT INTO usability_school (id, name, time_zone, created_at, updated_at)
VALUES (gen_random_uuid(), 'City', 'UTC', now(), now());
INSERT INTO usability_classroom (id, school_id, name, subject, app_names, alert_seq, is_archived, created_at, updated_at)
SELECT gen_random_uuid(), (SELECT id FROM usability_school), 'class-' || n, '', '[]', 0, false, now(), now()
FROM generate_series(1, %(classes)s) n;
INSERT INTO usability_classroomteacher (id, classroom_id, user_id, role, created_at, updated_at)
SELECT gen_random_uuid(), c.id, u.id, 'lead', now(), now()
FROM usability_classroom c JOIN auth_user u ON u.username = replace(c.name, 'class', 'teacher');
"""
    + PUPILS
    + """
CREATE TABLE bench_pupil AS
SELECT student_id, classroom_id, replace(c.name, 'class-', '')::int %% %(lessons)s AS lesson
FROM usability_enrollment JOIN usability_classroom c ON c.id = classroom_id;
ANALYZE;
"""
)
"""Creates the school, teachers, classes and students. Omitted columns get their database defaults."""

# Inserts one lesson for all classes in a daily slot: `steps` metrics per student, interleaved in time order.
# Each id embeds the time of receipt.
LESSON_ROWS = """
INSERT INTO usability_metrics (id, "timestamp", received_at, metric_value, classroom_id, student_id, app_name,
  metric_type, session_id, metadata)
SELECT (lpad(to_hex((extract(epoch FROM received) * 1000)::bigint), 12, '0') || '7' || substr(noise, 1, 3) || '8'
    || substr(noise, 4, 15))::uuid,
  received - interval '1 second', received, CASE kind WHEN 'answer' THEN (chance < 0.35)::int ELSE 1 END,
  classroom_id, student_id, %(app)s, kind, student_id || '-' || %(number)s,
  CASE WHEN kind IN ('answer', 'hint') THEN
    jsonb_build_object('item', 'item-' || step %% 50, 'skill', 'fractions', 'correct', chance < 0.35) END
FROM (
  SELECT *, md5(chance::text) AS noise,
    (ARRAY['answer','keypress','keypress','keypress','keypress','keypress','backspace','hesitation','hint',
      'mouse_movement'])[1 + (chance * 10)::int %% 10] AS kind,
    %(begin)s::timestamptz + (step + random()) * %(pause)s::interval + interval '1 second' AS received
  FROM (
    SELECT step, student_id, classroom_id, random() AS chance
    FROM generate_series(0, %(steps)s - 1) step CROSS JOIN bench_pupil WHERE lesson = %(lesson)s
    ORDER BY step, student_id
  ) ordered
) made
"""

NATIVE_BYTES = (
    "SELECT sum(pg_total_relation_size(inhrelid))::float8 FROM pg_inherits"
    " WHERE inhparent = 'usability_metrics'::regclass"
)
HYPERTABLE_BYTES = "SELECT hypertable_size('usability_metrics')"

SNAPSHOTS = """
INSERT INTO classroom_metrics_snapshots (id, classroom_id, app_name, window_start, window_end, student_count,
  active_count, struggling_student_count, snapshot_data, created_at, updated_at)
SELECT gen_random_uuid(), c.id, %(app)s, at, at + interval '5 minutes', %(size)s, %(size)s, 2,
  '{"counts": {}, "attempts": 40, "right": 20}', now(), now()
FROM usability_classroom c
CROSS JOIN generate_series(0, %(days)s - 1) day
CROSS JOIN LATERAL generate_series(
  %(first)s::timestamptz + day * interval '1 day'
    + (replace(c.name, 'class-', '')::int %% %(lessons)s) * interval '1 hour',
  %(first)s::timestamptz + day * interval '1 day'
    + (replace(c.name, 'class-', '')::int %% %(lessons)s) * interval '1 hour' + interval '40 minutes',
  interval '5 minutes') at
"""


@contextmanager
def running_database(folder: Path, url: str = "") -> Generator[str]:
    """Start the servers in `folder`, set up Django for their database or `url`, migrate, and yield the URL."""
    servers = servers_in(folder)
    servers.start()
    url = url or servers.postgres.url
    try:
        os.environ |= {
            "DATABASE_URL": url,
            "REDIS_URL": servers.redis.url,
            "DJANGO_SETTINGS_MODULE": "gaia_site.settings",
            "SECRET_KEY": "a-key-for-this-benchmark-alone-0123456789",
            "GAIA_DATA_DIR": str(folder / "data"),
        }
        django.setup()
        call_command("migrate", verbosity=0)
        yield url
    finally:
        servers.stop()


def first_day(today: dt.date) -> dt.date:
    """Return the first day of the simulated month, which ends yesterday."""
    return today - dt.timedelta(days=DAYS)


def lesson_begin(day: dt.date, lesson: int) -> dt.datetime:
    """Return the start of lesson number `lesson` on `day`."""
    return dt.datetime.combine(day, dt.time(FIRST_HOUR + lesson), tzinfo=dt.UTC)


def build(url: str, rows: int, today: dt.date) -> float:
    """Fill the database and return the metrics stored per second."""
    days = [first_day(today) + dt.timedelta(days=n) for n in range(DAYS)]
    *whole, newest = days
    create_days(days)
    steps = round(rows / (DAYS * CLASSES * PUPILS_A_CLASS))
    sizes = {"classes": CLASSES, "size": PUPILS_A_CLASS, "lessons": LESSONS_A_DAY}
    with psycopg.connect(url, autocommit=True, cursor_factory=psycopg.ClientCursor) as connection:
        connection.execute(CITY, sizes)
    begun = time.perf_counter()
    left = [*reversed(whole)]

    def write() -> None:
        with psycopg.connect(url, autocommit=True) as connection:
            while left:
                fill_day(connection, left.pop(), steps)

    writers = [threading.Thread(target=write) for _ in range(WRITERS)]
    for writer in writers:
        writer.start()
    for writer in writers:
        writer.join()
    took_s = time.perf_counter() - begun
    with psycopg.connect(url, autocommit=True) as connection:
        fill_day(connection, newest, steps, range(LESSONS_A_DAY - 1))
        first = lesson_begin(days[0], 0)
        connection.execute(SNAPSHOTS, {**sizes, "app": APP, "days": DAYS, "first": first})
        connection.execute("VACUUM (ANALYZE) usability_metrics")
        connection.execute("VACUUM (ANALYZE) classroom_metrics_snapshots")
        fill_day(connection, newest, steps, range(LESSONS_A_DAY - 1, LESSONS_A_DAY))
    return steps * len(whole) * CLASSES * PUPILS_A_CLASS / took_s


def fill_day(
    connection: psycopg.Connection, day: dt.date, steps: int, lessons: range = range(LESSONS_A_DAY)
) -> None:
    """Insert the given lessons of one day, each in its own transaction."""
    for lesson in lessons:
        begin = lesson_begin(day, lesson)
        given = {"app": APP, "number": f"{day:%m%d}", "begin": begin, "pause": LESSON / steps}
        connection.execute(LESSON_ROWS, {**given, "steps": steps, "lesson": lesson})


@contextmanager
def timescale_jobs_afterwards(url: str, now: dt.datetime) -> Generator[None]:
    """Switch off TimescaleDB's policies, and after the block do once what they would have done by `now`."""
    with psycopg.connect(url, autocommit=True, cursor_factory=psycopg.ClientCursor) as connection:
        connection.execute(
            "SELECT alter_job(job_id, scheduled => false) FROM timescaledb_information.jobs"
            " WHERE hypertable_name IS NOT NULL"
        )
        yield
        for days in reversed(range(DAYS)):  # in one go, the refresh would sort the whole month
            until = now - hours.HOUR - dt.timedelta(days=days)
            connection.execute("CALL refresh_continuous_aggregate(%s, NULL, %s)", [hours.TABLE, until])
        connection.execute(
            "SELECT compress_chunk(chunk) FROM show_chunks(%s, older_than => %s) AS chunk",
            [partitions.TABLE, now - dt.timedelta(days=partitions.COMPRESS_AFTER_DAYS)],
        )
        connection.execute("ANALYZE")


def add_signals(now: dt.datetime) -> None:
    """Add two ended episodes per student, and an open episode with an alert for every eighth student."""
    rng = random.Random(7)
    events, alerts = [], []
    for number, enrollment in enumerate(Enrollment.objects.order_by("student_id").iterator()):
        who = {"student_id": enrollment.student_id, "classroom_id": enrollment.classroom_id, "app_name": APP}
        for age in (rng.uniform(1, DAYS), rng.uniform(1, DAYS)):
            at = now - dt.timedelta(days=age)
            events.append(
                FrustrationEvent(
                    **who,
                    event_type="accuracy",
                    severity="medium",
                    detected_at=at,
                    ended_at=at,
                    resolved_at=at,
                )
            )
        if number % 8 == 0:
            at = now - dt.timedelta(minutes=rng.uniform(1, 20))
            event = FrustrationEvent(**who, event_type="accuracy", severity="high", detected_at=at)
            events.append(event)
            alerts.append(
                TeacherDashboardAlert(
                    **who,
                    event=event,
                    alert_type="accuracy",
                    severity="warning",
                    seq=number + 1,
                    detected_at=at,
                    details={"reason": "four wrong answers in a row", "delay_s": 0.2},
                )
            )
    FrustrationEvent.objects.bulk_create(events, batch_size=2_000)
    TeacherDashboardAlert.objects.bulk_create(alerts, batch_size=2_000)


def count_hours(now: dt.datetime) -> tuple[int, float, float]:
    """Build the hourly aggregates step by step, as a worker does.

    Returns the metrics counted, the total seconds, and the seconds of the longest step.
    """
    mark = hours.MetricHoursMark.objects
    rows, longest_s = 0, 0.0
    begun = time.perf_counter()
    while (
        at := mark.values_list("counted_until", flat=True).first()
    ) is None or now - hours.SETTLED_AFTER - at >= hours.STEP:
        step = time.perf_counter()
        rows += hours.count_step(now=now)
        longest_s = max(longest_s, time.perf_counter() - step)
    return rows, time.perf_counter() - begun, longest_s


@contextmanager
def without_hourly_aggregates() -> Generator[None]:
    """Make queries ignore the hourly aggregates for the duration of the block."""
    counted = hours.whole_hours
    hours.whole_hours = lambda *_: None
    try:
        yield
    finally:
        hours.whole_hours = counted


type Query = Callable[[Any, Any, str], object]
"""A query, called with (teacher, classroom id, student id)."""


def queries(now: dt.datetime) -> dict[str, Query]:
    """Return the queries to measure, by name."""

    def since(**length: float) -> dict[str, dt.datetime]:
        return {"since": now - dt.timedelta(**length), "until": now}

    def snapshot(_: Any, classroom: Any, __: str) -> object:
        window = now - dt.timedelta(minutes=5), now
        return take_snapshot(Classroom.objects.get(pk=classroom), APP, *window)

    return {
        "timeline of a pupil, a lesson": lambda who, _, pupil: student_page(
            pupil, who=who, now=now, **since(minutes=45)
        ),
        "timeline of a pupil, a day": lambda who, _, pupil: student_page(
            pupil, who=who, now=now, **since(days=1)
        ),
        "timeline of a pupil, a week": lambda who, _, pupil: student_page(
            pupil, who=who, now=now, **since(days=7)
        ),
        "timeline of a pupil, a month": lambda who, _, pupil: student_page(
            pupil, who=who, now=now, **since(days=DAYS)
        ),
        "numbers of a class, a lesson": lambda who, room, _: classroom_metrics(
            room, who=who, **since(minutes=45)
        ),
        "numbers of a class, a day": lambda who, room, _: classroom_metrics(room, who=who, **since(days=1)),
        "numbers of a class, a week": lambda who, room, _: classroom_metrics(room, who=who, **since(days=7)),
        "numbers of a class, a month": lambda who, room, _: classroom_metrics(
            room, who=who, **since(days=DAYS)
        ),
        "snapshots of a class, a week": lambda who, room, _: list(snapshots(room, who=who, **since(days=7))),
        "taking a snapshot": snapshot,
        "taking what is due of a class": lambda _, room, __: take_due([room], now=now),
        "live page": lambda who, room, _: live_class(room, who=who, now=now),
        "struggling pupils": lambda who, room, _: struggling(room, who=who, now=now),
        "rows of a class received in 10 minutes": lambda _, room, __: rows_of_class(
            room,
            [f"stu-{n}" for n in pupils_of(room)],
            since=now - dt.timedelta(minutes=10),
            until=now,
            late=dt.timedelta(days=7),
            limit=5_000,
        ),
    }


LONG_RANGE_QUERIES = ("numbers of a class, a week", "numbers of a class, a month")
"""The queries that are also measured without the hourly aggregates."""

_numbers: dict[Any, int] = {}
"""Classroom id → the N in its name "class-N"."""


def pupils_of(classroom: Any) -> range:
    """Return the numbers of the students in `classroom`."""
    number = _numbers[classroom]
    return range((number - 1) * PUPILS_A_CLASS + 1, number * PUPILS_A_CLASS + 1)


def time_queries(now: dt.datetime, lesson: int) -> dict[str, list[float]]:
    """Return each query's latencies in ms. Every call picks a random class in `lesson` and a student in it."""
    taught = list(ClassroomTeacher.objects.select_related("classroom", "user"))
    _numbers.update((one.classroom_id, int(one.classroom.name.removeprefix("class-"))) for one in taught)
    at_work = [one for one in taught if _numbers[one.classroom_id] % LESSONS_A_DAY == lesson]
    rng = random.Random()
    took: dict[str, list[float]] = {}

    def time_query(name: str, query: Query) -> None:
        for _ in range(QUERY_REPEATS):
            one = rng.choice(at_work)
            pupil = f"stu-{rng.choice(pupils_of(one.classroom_id))}"
            begun = time.perf_counter()
            query(one.user, one.classroom_id, pupil)
            took.setdefault(name, []).append((time.perf_counter() - begun) * 1000)

    # On TimescaleDB, the clock decides which hours are too new to be read from the aggregate.
    with mock.patch("django.utils.timezone.now", return_value=now):
        for name, query in queries(now).items():
            time_query(name, query)
            if name in LONG_RANGE_QUERIES:
                with without_hourly_aggregates():
                    time_query(f"{name}, from the rows alone", query)
    return took


def report_hours(url: str, now: dt.datetime, count: int) -> None:
    """Build and time the hourly aggregates. A database that is reused has no such work left."""
    rows, took_s, longest_s = count_hours(now)
    if rows:
        report(BENCH, "metrics counted by hour", [rows / took_s], "1/s", rows=rows)
        report(BENCH, "the longest step of counting", [longest_s], "s", rows=rows)
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("VACUUM (ANALYZE) usability_metrics_hourly")
        lines, size = connection.execute(
            "SELECT count(*), pg_total_relation_size('usability_metrics_hourly')::float8"
            " FROM usability_metrics_hourly"
        ).fetchone()
    report(BENCH, "hours on disk beside a metric, with their indexes", [size / count], "bytes", rows=lines)


def measure(folder: Path, rows: int, database_url: str) -> None:
    """Build the database unless it exists, run the queries, and report."""
    lesson = LESSONS_A_DAY - 1
    with running_database(folder, database_url) as url:
        with psycopg.connect(url) as connection:
            newest = connection.execute('SELECT max("timestamp") FROM usability_metrics').fetchone()[0]
        is_empty = newest is None
        # A database kept from an earlier day is queried at its own last lesson, where the rows are.
        last_day = (newest or dt.datetime.now(tz=dt.UTC) - dt.timedelta(days=1)).astimezone(dt.UTC).date()
        now = lesson_begin(last_day, lesson) + dt.timedelta(minutes=40)
        if is_empty:
            with timescale_jobs_afterwards(url, now) if hours.is_aggregate() else nullcontext():
                rate = build(url, rows, last_day + dt.timedelta(days=1))
            add_signals(now)
        with psycopg.connect(url) as connection:
            count = connection.execute("SELECT count(*) FROM usability_metrics").fetchone()[0]
            size = connection.execute(
                NATIVE_BYTES if partitions.is_native() else HYPERTABLE_BYTES
            ).fetchone()[0]
        if is_empty:
            report(BENCH, "metrics stored by SQL", [rate], "1/s", rows=count, writers=WRITERS)
        report(BENCH, "a metric on disk, with its indexes", [size / count], "bytes", rows=count)
        begun = time.perf_counter()
        partitions.summarise_new_pages()
        report(BENCH, "making a lesson's pages known to BRIN", [time.perf_counter() - begun], "s", rows=count)
        if not hours.is_aggregate():
            report_hours(url, now, count)
        p50, p95 = {}, {}
        for _ in range(RUNS):
            for name, took in time_queries(now, lesson).items():
                p50.setdefault(name, []).append(percentile(took, 0.5))
                p95.setdefault(name, []).append(percentile(took, 0.95))
        for name, values in p95.items():
            report(BENCH, f"{name}, p50", p50[name], "ms", rows=count)
            goal = {} if name.endswith("from the rows alone") else {"goal": GOAL_MS}
            report(BENCH, f"{name}, p95", values, "ms", **goal, rows=count)


def main(rows: int, keep: Path | None, database_url: str) -> None:
    folder = keep or Path(tempfile.mkdtemp(prefix="gaia-storage-", dir="/tmp"))
    folder.mkdir(exist_ok=True)
    folder.chmod(0o711)  # PostgreSQL may run under another account
    try:
        measure(folder, rows, database_url)
    finally:
        if keep is None:
            shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=ROWS)
    parser.add_argument(
        "--keep", type=Path, help="keep the database in this folder, and reuse it if it exists"
    )
    parser.add_argument(
        "--database-url", default="", help="an empty database, or one that an earlier run has filled"
    )
    given = parser.parse_args()
    main(given.rows, given.keep, given.database_url)
