"""TimescaleDB's background jobs, which must not make GAIA's queries wait for a backup."""

import datetime as dt
from importlib import import_module

import pytest
from django.db import connection, transaction
from django.utils import timezone

from tests.locks import run_concurrently, until_waited_for
from tests.polling import eventually
from usability.models import UsabilityMetric
from usability.storage import hours, partitions
from usability.worker.ownership import LEASE

JOBS = "timescaledb_information.jobs"


@pytest.fixture(autouse=True)
def community_licence(db):
    if not hours.is_aggregate():
        pytest.skip("this server has no TimescaleDB jobs; DATABASE_URL may name one that has")


def values_of(sql, *parameters):
    with connection.cursor() as cursor:
        return [row[0] for row in cursor.execute(sql, parameters).fetchall()]


def store(*, age_days):
    at = timezone.now() - dt.timedelta(days=age_days)
    UsabilityMetric.objects.create(
        timestamp=at, student_id="ada", app_name="maths", metric_type="click", metric_value=1
    )


def start_jobs(setting):
    """Have the scheduler start the jobs whose configuration has `setting`. Ids below 1000 are TimescaleDB's own."""
    values_of(
        f"SELECT alter_job(job_id, next_start => now()) FROM {JOBS} WHERE job_id >= 1000 AND config ? %s",
        setting,
    )


def chunks_compressed():
    return values_of(
        "SELECT is_compressed FROM timescaledb_information.chunks WHERE hypertable_name = %s ORDER BY range_start",
        partitions.TABLE,
    )


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("setting", "age_days", "compressed"),
    [("compress_after", 20, [True, True, False]), ("drop_after", 100, [False])],
)
def test_job_gives_way_to_a_backup_and_does_its_work_afterwards(setting, age_days, compressed):
    for age in (age_days + 1, age_days, 7):
        store(age_days=age)

    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"LOCK {partitions.TABLE} IN ACCESS SHARE MODE")  # as pg_dump does
        run_concurrently(start_jobs, setting).result(20)
        until_waited_for()
        assert run_concurrently(UsabilityMetric.objects.count).result(LEASE.total_seconds()) == 3

    def is_done():
        start_jobs(setting)
        return chunks_compressed() == compressed

    eventually(is_done, pause_s=0.5)


@pytest.mark.parametrize("ages", [[], ["30 days"]])
def test_migration_0031_keeps_an_operators_choice_of_compression(ages):
    migration = import_module("usability.migrations.0031_jobs_give_way")
    values_of(f"SELECT delete_job(job_id) FROM {JOBS} WHERE config ? 'compress_after'")
    for age in ages:
        values_of("SELECT add_compression_policy(%s, %s::interval)", partitions.TABLE, age)

    migration.limit_lock_waits(None, connection.schema_editor())

    assert (
        values_of(f"SELECT config ->> 'compress_after' FROM {JOBS} WHERE config ? 'compress_after'") == ages
    )
