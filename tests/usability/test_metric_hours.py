"""Hourly metric rollups, which must agree with the raw rows despite late data, crashes and imports."""

import datetime as dt
import random
import time
import uuid
from collections import Counter
from contextlib import contextmanager

import pytest
from django.db import connection, transaction
from django.utils import timezone
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.locks import run_concurrently, until_waited_for
from usability import services
from usability.ingest.endpoint import BACKLOG_WAIT_S, TAKE_TIMEOUT_S
from usability.models import MetricHour, MetricHoursMark, UsabilityMetric
from usability.querysets import TIMESTAMP_AFTER_RECEIPT, TIMESTAMP_BEFORE_RECEIPT
from usability.recordings import importing
from usability.selectors import activity
from usability.storage import hours, partitions
from usability.worker.ownership import LEASE

pytestmark = pytest.mark.usefixtures("days")

# A morning a few days ago, so that partitions exist on both sides. The tests' receipt times start here.
MORNING = dt.datetime.combine(timezone.now().date() - dt.timedelta(days=3), dt.time(8), tzinfo=dt.UTC)
WEEK = {
    "since": MORNING - dt.timedelta(days=4, minutes=17),
    "until": MORNING + dt.timedelta(days=2, minutes=23),
}
PUPILS = ("ada", "ben", "cleo")
OURS, ANOTHERS = uuid.UUID(int=1), uuid.UUID(int=2)
CLASSES = (None, OURS, ANOTHERS)
TYPES = ("answer", "keypress", "backspace", "error", "hint", "hesitation", "pause", "click")
METADATA = (None, {"correct": True}, {"correct": False}, {"late": True}, {"late": True, "correct": False}, {})


def minutes(number: float) -> dt.timedelta:
    return dt.timedelta(minutes=number)


def row(
    received_at,
    *,
    age_s=1.0,
    who="ada",
    kind="answer",
    value=1.0,
    metadata=None,
    app_name="maths",
    classroom_id=None,
):
    return UsabilityMetric(
        classroom_id=classroom_id,
        timestamp=received_at - dt.timedelta(seconds=age_s),
        received_at=received_at,
        student_id=who,
        app_name=app_name,
        metric_type=kind,
        metric_value=value,
        metadata=metadata,
    )


def store(*rows):
    UsabilityMetric.objects.bulk_create(rows)


def answers(app_name=None, **stretch):
    """Return the totals, buckets and last receipt times that an operator and a teacher would be shown."""
    told = []
    for within in [None] if app_name else [None, [OURS]]:
        asked = {**(stretch or WEEK), "within": within}
        told += [activity.totals_of(PUPILS, **asked, app_name=app_name)]
        told += [
            activity.buckets_of(PUPILS, **asked, bucket_s=bucket_s, app_name=app_name)
            for bucket_s in (600, 3600, 43_200)
        ]
        told += [activity.last_received_of(who, **asked) for who in PUPILS]
    return told


@contextmanager
def rows_alone(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(hours, "whole_hours", lambda since, until: None)
        yield


def counted_until_the_end(now):
    """Run rollup steps until the mark stops advancing."""
    for _ in range(2_000):
        before = MetricHoursMark.objects.values_list("counted_until", flat=True).first()
        hours.count_step(now=now)
        after = MetricHoursMark.objects.get().counted_until
        if before is not None and after == before:
            return
    pytest.fail("the mark did not arrive")


@pytest.fixture
def table(db):
    if hours.is_aggregate():
        pytest.skip("TimescaleDB keeps the hours here, by itself")


# ---------------------------------------------------------------- equal to the rows

moments = st.integers(0, 300).map(lambda number: MORNING + minutes(number))
some_rows = st.lists(
    st.builds(
        row,
        moments,
        # Metrics are on time, hours or days late, or early because the client's clock is ahead.
        age_s=st.one_of(st.sampled_from([0.0, 1.0, -240.0]), st.integers(0, 4 * 86_400).map(float)),
        who=st.sampled_from(PUPILS),
        kind=st.sampled_from(TYPES),
        value=st.sampled_from([0.0, 1.0, 2.0, 0.5, 17.25]),
        metadata=st.sampled_from(METADATA),
        app_name=st.sampled_from(["maths", "piano"]),
        classroom_id=st.sampled_from(CLASSES),
    ),
    max_size=12,
)


class Crash(Exception):
    """A simulated crash before the commit."""


def count_and_crash(now):
    with transaction.atomic():
        hours.count_step(now=now)
        raise Crash


@pytest.mark.no_cover
@given(
    batches=st.lists(st.tuples(some_rows, st.sampled_from(["count", "crash", "count late", ""])), max_size=6),
    behind=some_rows,
)
@settings(
    max_examples=30,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_rollup_matches_raw_rows_under_late_rows_crashes_and_imports(table, monkeypatch, batches, behind):
    now = MORNING
    with transaction.atomic():
        MetricHoursMark.objects.create(counted_until=MORNING - minutes(10))
        for number, (rows, then) in enumerate(batches):
            # A row that is received now cannot have a receipt time behind the mark.
            now = MORNING + minutes(60 * number)
            for one in rows:
                late = one.received_at - one.timestamp
                one.received_at = now + (one.received_at - MORNING) / 5
                one.timestamp = one.received_at - late
            store(*rows)
            for at in [now + minutes(61)] if then == "count late" else [now + minutes(3), now + minutes(30)]:
                if then == "crash":
                    with pytest.raises(Crash):
                        count_and_crash(at)
                elif then == "count":
                    hours.count_step(now=at)
        imported(behind)
        end = now + minutes(600)
        counted_until_the_end(end)

        told = answers(), answers("maths"), hours.whole_hours(**WEEK)
        with rows_alone(monkeypatch):
            assert told[:2] == (answers(), answers("maths"))
        assert told[2] is not None
        transaction.set_rollback(True)


def imported(rows):
    with transaction.atomic():
        store(*rows)
        if rows:
            times = [one.timestamp for one in rows]
            hours.count_imported([one.id for one in rows], first=min(times), last=max(times))


def test_hours_behind_the_mark_are_read_from_the_rollup_table(table):
    store(row(MORNING + minutes(5)), row(MORNING + minutes(65)), row(MORNING + minutes(125)))
    counted_until_the_end(MORNING + minutes(122) + hours.SETTLED_AFTER)
    MetricHour.objects.update(n=100)

    told = activity.totals_of(["ada"], since=MORNING, until=MORNING + minutes(180))

    assert hours.whole_hours(MORNING, MORNING + minutes(180)) == (MORNING, MORNING + minutes(120))
    assert told.attempts == 201
    assert activity.totals_of(["ada"], since=MORNING, until=MORNING + minutes(180), within=[OURS]) == told


def test_erasing_a_student_deletes_their_hourly_rollups(table):
    store(row(MORNING, who="ada"), row(MORNING, who="ben"))
    counted_until_the_end(MORNING + minutes(62) + hours.SETTLED_AFTER)

    list(services.erase_pupil("ada", who=None))

    assert list(MetricHour.objects.values_list("student_id", flat=True)) == ["ben"]


def test_metrics_ahead_of_the_mark_are_read_from_the_raw_rows(table):
    counted_until_the_end(MORNING + minutes(90))
    store(row(MORNING + minutes(95)))

    assert activity.totals_of(["ada"], since=MORNING, until=MORNING + minutes(180)).attempts == 1


def test_late_metric_is_counted_by_the_next_rollup_step(table):
    counted_until_the_end(MORNING + minutes(90))
    store(row(MORNING + minutes(95), age_s=3600 * 2))
    asked = {"since": MORNING - minutes(60), "until": MORNING}

    before = activity.totals_of(["ada"], **asked).attempts
    counted_until_the_end(MORNING + minutes(100))

    assert (before, activity.totals_of(["ada"], **asked).attempts) == (0, 1)


def test_oldest_and_newest_timestamps_that_ingest_accepts_are_counted(table):
    """Ingest checks a timestamp on arrival, and a queued batch gets its receipt time some seconds later."""
    begin = hours.hour_of(timezone.now())
    oldest = TIMESTAMP_BEFORE_RECEIPT + dt.timedelta(seconds=BACKLOG_WAIT_S + TAKE_TIMEOUT_S)
    MetricHoursMark.objects.create(counted_until=begin)
    store(row(begin, age_s=oldest.total_seconds()))
    store(row(begin + minutes(0.9), age_s=-TIMESTAMP_AFTER_RECEIPT.total_seconds()))

    assert hours.count_step(now=begin + minutes(1) + hours.SETTLED_AFTER) == 2


def test_hour_that_is_counted_in_parts_adds_them_up_and_keeps_the_latest_receipt(table):
    counted_until_the_end(MORNING)
    store(row(MORNING + minutes(30), value=0.5, metadata={"late": True}))
    counted_until_the_end(MORNING + minutes(90))

    imported([row(MORNING + minutes(5), value=0.75, metadata={"late": True})])

    kept = MetricHour.objects.values_list("n", "total", "right_answers", "late", "last_received").get()
    assert kept == (2, 1.25, 2, 2, MORNING + minutes(30))


def test_import_on_both_sides_of_the_mark_is_counted_once(table):
    MetricHoursMark.objects.create(counted_until=MORNING + minutes(10))

    imported([row(MORNING + minutes(minute)) for minute in (9, 10, 11)])
    counted_until_the_end(MORNING + minutes(90))

    assert MetricHour.objects.get().n == 3


def test_rollup_counts_each_metric_once_after_the_clock_is_set_back(table):
    counted_until_the_end(MORNING)
    store(row(MORNING + minutes(5)), row(MORNING + minutes(65)))
    store(row(MORNING + minutes(200)), row(MORNING + minutes(200), age_s=195 * 60))
    counted_until_the_end(MORNING + minutes(210))

    counted_until_the_end(MORNING + minutes(80))
    store(row(MORNING + minutes(90)))
    counted_until_the_end(MORNING + minutes(300))

    counted = MetricHour.objects.order_by("hour").values_list("hour", "n")
    assert list(counted) == [(MORNING, 2), (MORNING + minutes(60), 2), (MORNING + minutes(180), 1)]


def test_rollup_keeps_classes_apart_after_the_clock_is_set_back(table):
    counted_until_the_end(MORNING)
    store(row(MORNING + minutes(5), classroom_id=ANOTHERS))
    store(row(MORNING + minutes(200), age_s=195 * 60, classroom_id=OURS))
    counted_until_the_end(MORNING + minutes(210))

    counted_until_the_end(MORNING + minutes(80))
    counted_until_the_end(MORNING + minutes(300))

    assert dict(MetricHour.objects.values_list("classroom_id", "n")) == {OURS: 1, ANOTHERS: 1}


def test_rollup_is_not_read_before_its_first_step(table):
    assert hours.whole_hours(**WEEK) is None
    assert hours.stretches(**WEEK) == ([(WEEK["since"], WEEK["until"])], None)


def test_first_rollup_starts_now_if_there_are_no_metrics_else_at_the_oldest_day(table):
    hours.count_step(now=MORNING)
    assert MetricHoursMark.objects.get().counted_until == MORNING - hours.SETTLED_AFTER
    MetricHoursMark.objects.all().delete()

    store(row(MORNING))
    hours.count_step(now=MORNING)

    # A hypertable has no chunks for days without rows.
    oldest = MORNING - dt.timedelta(days=4) if partitions.is_native() else MORNING - hours.HOUR
    assert MetricHoursMark.objects.get().counted_until < oldest


def test_first_rollup_counts_a_metric_that_was_received_before_the_oldest_day(table):
    """A client's clock may be ahead, so the metric's timestamp is after midnight."""
    oldest = min(partitions.existing_days(), default=MORNING.date())
    store(row(dt.datetime.combine(oldest, dt.time(), tzinfo=dt.UTC) - minutes(1), age_s=-120))

    counted_until_the_end(UsabilityMetric.objects.get().received_at + minutes(10))

    assert MetricHour.objects.get().n == 1


def test_rollup_tolerates_malformed_metadata(table):
    odd = [{"correct": "perhaps", "late": [1]}, {"correct": None}, {"correct": {"a": 1}}]
    store(*(row(MORNING + minutes(5), metadata=metadata) for metadata in odd))

    counted_until_the_end(MORNING + minutes(90))

    kept = MetricHour.objects.get()
    assert (kept.n, kept.right_answers, kept.late) == (3, 1, 0)


def test_rollup_step_that_times_out_changes_nothing_and_shortens_the_next(table, monkeypatch):
    store(row(MORNING + minutes(5)))
    MetricHoursMark.objects.create(counted_until=MORNING, step_s=1600.0)
    monkeypatch.setattr(hours, "_ADD_RECEIVED", "SELECT pg_sleep(60), %s, %s, %s, %s")
    began_s = time.monotonic()

    assert hours.count_step(now=MORNING + minutes(90)) == 0

    assert time.monotonic() - began_s < LEASE.total_seconds()
    mark = MetricHoursMark.objects.get()
    assert (mark.counted_until, mark.step_s) == (MORNING, 200.0)
    assert not MetricHour.objects.exists()


def test_shortest_rollup_step_is_exempt_from_the_step_timeout(table, monkeypatch):
    MetricHoursMark.objects.create(counted_until=MORNING, step_s=hours.SHORTEST_S)
    monkeypatch.setattr(hours, "STEP_TIMEOUT", "1ms")
    monkeypatch.setattr(hours, "_ADD_RECEIVED", "SELECT 7, pg_sleep(0.05), %s, %s, %s, %s")

    assert hours.count_step(now=MORNING + minutes(90)) == 7


@pytest.mark.parametrize(
    ("length_s", "rows", "was_whole", "then_s"),
    [
        (60.0, 20_001, True, 30.0),
        (60.0, 20_000, True, 60.0),
        (60.0, 100, True, 120.0),
        (60.0, 100, False, 60.0),
        (1800.0, 0, True, 1800.0),
        (1.0, 90_000, True, 1.0),
    ],
)
def test_rollup_step_length_adapts_to_the_row_count(length_s, rows, was_whole, then_s):
    assert hours.next_length_s(length_s, rows, was_full_step=was_whole) == then_s


@pytest.mark.django_db(transaction=True)
def test_rollup_step_does_nothing_while_another_process_holds_the_lock():
    if hours.is_aggregate():
        pytest.skip("TimescaleDB keeps the hours here, by itself")
    MetricHoursMark.objects.create(counted_until=MORNING, step_s=1800.0)
    store(row(MORNING + minutes(5)))

    with transaction.atomic():
        assert hours._lock(wait=True)
        assert run_concurrently(hours.count_step, now=MORNING + minutes(90)).result(20) == 0

    assert MetricHoursMark.objects.values_list("counted_until", "step_s").get() == (MORNING, 1800.0)
    assert hours.count_step(now=MORNING + minutes(90)) == 1


@pytest.mark.usefixtures("committed", "table")
def test_import_waits_for_a_running_step_that_moves_the_mark_past_its_metrics():
    MetricHoursMark.objects.create(counted_until=MORNING, step_s=1800.0)

    with transaction.atomic():
        hours.count_step(now=MORNING + minutes(90))
        importer = run_concurrently(imported, [row(MORNING + minutes(5))])
        until_waited_for()
    importer.result(20)

    assert MetricHour.objects.get().n == 1


@pytest.mark.usefixtures("committed", "table")
def test_erasure_waits_for_a_running_step_that_has_counted_the_student():
    MetricHoursMark.objects.create(counted_until=MORNING, step_s=1800.0)
    store(row(MORNING + minutes(5), who="ada"))

    with transaction.atomic():
        hours.count_step(now=MORNING + minutes(90))
        erased = run_concurrently(hours.forget, "ada")
        until_waited_for()

    assert erased.result(20) == 1


def test_import_behind_the_mark_updates_the_rollup(table, monkeypatch):
    hours.count_step(now=timezone.now())
    at_ms = int(MORNING.timestamp() * 1000)
    metric = {"student_id": "ada", "app_name": "maths", "metric_type": "answer", "metric_value": 1}

    list(importing.import_metrics([(at_ms + number * 60_000, dict(metric)) for number in range(90)]))

    assert sum(MetricHour.objects.values_list("n", flat=True)) == 90
    told = answers()
    with rows_alone(monkeypatch):
        assert told == answers()


def test_rollup_hours_expire_with_their_metric_partitions(table):
    oldest = min(partitions.existing_days(), default=partitions.oldest_kept(timezone.now().date()))
    begin = dt.datetime.combine(oldest, dt.time(), tzinfo=dt.UTC)
    for hour in (begin - hours.HOUR, begin):
        MetricHour.objects.create(
            student_id="ada",
            hour=hour,
            app_name="maths",
            metric_type="click",
            classroom_id=OURS,
            n=1,
            total=1,
            right_answers=0,
            late=0,
            last_received=begin,
        )

    assert hours.drop_expired() == 1
    assert MetricHour.objects.get().hour == begin


# ---------------------------------------------------------------- TimescaleDB


def test_continuous_aggregate_is_used_only_under_the_timescale_licence():
    aggregate = hours.create_statements(timescale=True, licence="timescale")

    assert aggregate[0].startswith(
        "CREATE MATERIALIZED VIEW usability_metrics_hourly WITH (timescaledb.continuous"
    )
    assert any("add_continuous_aggregate_policy" in one for one in aggregate)
    assert any("INTERVAL '90 days'" in one for one in aggregate)
    for timescale, licence in ((True, "apache"), (False, None), (False, "timescale")):
        assert hours.create_statements(timescale=timescale, licence=licence)[0].startswith("CREATE TABLE")


@pytest.fixture
def hours_emptied_afterwards(transactional_db):
    """Truncate the rollup afterwards, because the flush between tests skips a continuous aggregate."""
    yield
    with connection.cursor() as cursor:
        cursor.execute(f"TRUNCATE {hours.TABLE}")


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("hours_emptied_afterwards")
@pytest.mark.no_cover
@pytest.mark.parametrize("seed", range(3))
def test_rollup_matches_raw_rows_after_each_refresh_on_either_store(monkeypatch, seed):
    """On TimescaleDB the test calls the same refresh procedure as the aggregate's policy."""
    partitions.ensure_partitions(timezone.now().date())
    chance = random.Random(seed)
    for round_number in range(3):
        received = MORNING + minutes(90 * round_number)
        store(
            *(
                row(
                    received + dt.timedelta(seconds=chance.uniform(0, 3600)),
                    age_s=chance.choice([1, 1, 1, -200, 4000, 3 * 86_400]),
                    who=chance.choice(PUPILS),
                    kind=chance.choice(TYPES),
                    value=chance.choice([0, 1, 3]),
                    metadata=chance.choice(METADATA),
                    app_name=chance.choice(["maths", "piano"]),
                    classroom_id=chance.choice(CLASSES),
                )
                for _ in range(200)
            )
        )
        if hours.is_aggregate():
            with connection.cursor() as cursor:
                cursor.execute("CALL refresh_continuous_aggregate(%s, NULL, NULL)", [hours.TABLE])
        else:
            counted_until_the_end(received + minutes(80))

        told = answers(), answers("piano"), hours.whole_hours(**WEEK)
        with rows_alone(monkeypatch):
            assert told[:2] == (answers(), answers("piano"))
        assert told[2] is not None


@pytest.mark.django_db
def test_rollup_is_indexed_by_student_and_only_an_aggregate_also_by_hour():
    table = hours.TABLE
    with connection.cursor() as cursor:
        if hours.is_aggregate():
            (table,) = cursor.execute(
                "SELECT materialization_hypertable_schema || '.' || materialization_hypertable_name"
                " FROM timescaledb_information.continuous_aggregates"
            ).fetchone()
        cursor.execute(
            "SELECT pg_get_indexdef(indexrelid, 1, true) FROM pg_index WHERE indrelid = %s::regclass", [table]
        )

        columns = sorted(column for (column,) in cursor.fetchall())

    assert columns == (["hour", "student_id"] if hours.is_aggregate() else ["student_id"])


@pytest.mark.django_db(transaction=True)
def test_continuous_aggregate_has_refresh_and_retention_policies():
    if not hours.is_aggregate():
        pytest.skip("this server has no continuous aggregates; DATABASE_URL may name one that has")
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT proc_name FROM timescaledb_information.jobs WHERE hypertable_name <> %s"
            " AND proc_name IN ('policy_refresh_continuous_aggregate', 'policy_retention')",
            [partitions.TABLE],
        )
        assert Counter(name for (name,) in cursor.fetchall()) == {
            "policy_refresh_continuous_aggregate": 1,
            "policy_retention": 1,
        }


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("hours_emptied_afterwards")
def test_refresh_policy_deletes_the_hours_of_a_dropped_day():
    if not hours.is_aggregate():
        pytest.skip("this server has no continuous aggregates; DATABASE_URL may name one that has")
    store(row(MORNING - dt.timedelta(days=1), who="ada"), row(MORNING, who="ben"))
    pupils = MetricHour.objects.values_list("student_id", flat=True)
    with connection.cursor() as cursor:
        job = cursor.execute(
            "SELECT job_id FROM timescaledb_information.jobs WHERE proc_name = 'policy_refresh_continuous_aggregate'"
        ).fetchone()
        cursor.execute("CALL run_job(%s)", job)
        assert sorted(pupils.all()) == ["ada", "ben"]

        partitions.drop_expired(MORNING.date(), keep_days=0)
        cursor.execute("CALL run_job(%s)", job)

    assert list(pupils.all()) == ["ben"]


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("hours_emptied_afterwards")
def test_partly_refreshed_continuous_aggregate_matches_raw_rows(monkeypatch):
    if not hours.is_aggregate():
        pytest.skip("this server has no continuous aggregates; DATABASE_URL may name one that has")
    with connection.cursor() as cursor:
        cursor.execute(f"DROP MATERIALIZED VIEW {hours.TABLE}")
        with transaction.atomic():
            for statement in hours.CREATE_AGGREGATE:
                cursor.execute(statement)
            cursor.execute(
                "SELECT job_id, config::text, alter_job(job_id, scheduled => false,"
                """ config => config || '{"max_batches_per_execution": 3}')"""
                " FROM timescaledb_information.jobs WHERE proc_name = 'policy_refresh_continuous_aggregate'"
            )
            job, config, _ = cursor.fetchone()
        store(*(row(MORNING + minutes(60 * hour)) for hour in range(-30, 30)))

        cursor.execute("CALL run_job(%s)", [job])
        cursor.execute("SELECT alter_job(%s, config => %s::jsonb)", [job, config])

    told = answers()
    with rows_alone(monkeypatch):
        assert told == answers()


@pytest.mark.django_db(transaction=True)
@pytest.mark.usefixtures("hours_emptied_afterwards")
def test_last_hour_is_counted_after_the_aggregate_was_refreshed_under_a_clock_ahead():
    if not hours.is_aggregate():
        pytest.skip("this server has no continuous aggregates; DATABASE_URL may name one that has")
    now = timezone.now()
    store(row(now + dt.timedelta(days=3)))
    with connection.cursor() as cursor:
        cursor.execute("CALL refresh_continuous_aggregate(%s, NULL, NULL)", [hours.TABLE])
        store(*(row(now - minutes(60 * hour)) for hour in range(4)))
        cursor.execute(
            "CALL refresh_continuous_aggregate(%s, NULL, now() - INTERVAL '1 hour')", [hours.TABLE]
        )

    assert activity.totals_of(["ada"], since=now - dt.timedelta(days=1), until=now).attempts == 4
