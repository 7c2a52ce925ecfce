"""TimescaleDB's background jobs, which must neither make GAIA's queries wait for a backup nor stop unnoticed."""

import datetime as dt
from importlib import import_module

import pytest
from django.db import connection, transaction
from django.utils import timezone
from prometheus_client import REGISTRY

from tests.locks import run_concurrently, until_waited_for
from tests.polling import eventually
from usability.models import UsabilityMetric
from usability.storage import hours, partitions
from usability.worker.duties import Duties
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
        "SELECT alter_job(job_id, scheduled => true, next_start => now())"  # another test may have paused it
        f" FROM {JOBS} WHERE job_id >= 1000 AND config ? %s",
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


def is_refresh_reported() -> bool:
    now = timezone.now()
    duties = Duties(now, is_detecting=False)
    for _ in range(10):
        duties.step(held=[0], classroom_ids=[], now=now)
    return REGISTRY.get_sample_value("gaia_detection_duty_failing", {"duty": "refresh"}) == 1


def test_refresh_is_not_reported_before_it_is_overdue():
    assert not is_refresh_reported()


def test_deleted_refresh_policy_is_reported(monkeypatch, caplog):
    monkeypatch.setattr(hours, "REFRESH_OVERDUE", dt.timedelta())

    values_of("SELECT remove_continuous_aggregate_policy(%s)", hours.TABLE)

    assert is_refresh_reported()
    assert "TimescaleDB has not refreshed usability_metrics_hourly" in caplog.text


@pytest.mark.django_db(transaction=True)
def test_refresh_that_fails_is_reported_until_it_succeeds_again(monkeypatch):
    # The job is due every minute, so this gives it two seconds.
    monkeypatch.setattr(hours, "REFRESH_OVERDUE", dt.timedelta(seconds=-58))

    def after_a_start() -> tuple[str | None, bool]:
        start_jobs("end_offset")
        (status,) = values_of(
            f"SELECT last_run_status FROM {JOBS} JOIN timescaledb_information.job_stats USING (job_id)"
            " WHERE config ? 'end_offset'"
        )
        return status, is_refresh_reported()

    with connection.cursor() as cursor:
        cursor.execute("CREATE PUBLICATION everything FOR ALL TABLES")
        try:
            store(age_days=2)
            eventually(lambda: after_a_start() == ("Failed", True), pause_s=0.5)
        finally:
            cursor.execute("DROP PUBLICATION everything")

    eventually(lambda: after_a_start() == ("Success", False), pause_s=0.5)
