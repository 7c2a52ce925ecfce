"""Query plans of retention: it reads little more than it deletes, whatever the statistics say."""

import datetime as dt

import pytest
from django.utils import timezone

from tests.plans import execute, most_read, use_scratch_table
from usability import models
from usability.storage import hours
from usability.worker import duties
from usability.xapi import store

pytestmark = pytest.mark.django_db

ROWS = 2_000
BATCH = 10
KINDS = [
    (models.TeacherDashboardAlert, ["closed_at"]),
    (models.FrustrationEvent, ["detected_at", "resolved_at"]),
    (models.FrustrationEvent, ["detected_at", "ended_at"]),
    (models.SatisfactionRating, ["created_at"]),
    (models.HelpRequest, ["requested_at"]),
    (models.ClassroomMetricsSnapshot, ["window_end"]),
]


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(duties, "OLD_ROWS_A_CALL", BATCH)


def add(table: str, columns: list[str], *, days_ago: int) -> None:
    execute(
        f"INSERT INTO {table} (id, {', '.join(columns)}) SELECT gen_random_uuid(){', at' * len(columns)}"
        " FROM generate_series(1, %s) n, LATERAL (SELECT %s + n * interval '1 s' AS at) moment",
        ROWS,
        timezone.now() - dt.timedelta(days=days_ago),
    )


def forget() -> None:
    duties.forget_old_rows(timezone.now())


@pytest.mark.parametrize("is_stale", [False, True])
@pytest.mark.parametrize(("model", "columns"), KINDS)
def test_batch_reads_neither_the_kept_rows_nor_the_backlog(model, columns, is_stale):
    table = model._meta.db_table
    use_scratch_table(table)
    if is_stale:
        add(table, columns, days_ago=500)
        execute(f"ANALYZE {table}")
        execute(f"DELETE FROM {table}")
    add(table, columns, days_ago=1)  # New rows come first when they reuse the space of deleted ones.
    add(table, columns, days_ago=400)
    if not is_stale:
        execute(f"ANALYZE {table}")

    assert most_read(table, forget, times=12) < 10 * BATCH
    assert model.objects.count() == 2 * ROWS - 12 * BATCH


def test_deleting_events_does_not_scan_alerts_that_were_few_at_first():
    events, alerts = "frustration_events", "teacher_dashboard_alerts"
    use_scratch_table(events)
    use_scratch_table(alerts)
    add(events, ["resolved_at"], days_ago=400)
    execute(f"ANALYZE {events}, {alerts}")
    most_read(alerts, forget)
    add(alerts, ["closed_at"], days_ago=1)

    assert most_read(alerts, forget) < 10 * BATCH


@pytest.mark.usefixtures("no_time_believed")
def test_batch_ids_are_not_scanned_when_the_statistics_know_only_deleted_ones():
    table = "usability_ingestbatch"
    insert = (
        f"INSERT INTO {table} (received_at) SELECT %s + n * interval '1 s' FROM generate_series(1, 5000) n"
    )
    start = timezone.now()
    use_scratch_table(table)
    execute(insert, start - dt.timedelta(days=1))
    execute(f"ANALYZE {table}")
    execute(f"DELETE FROM {table}")
    execute(insert, start)
    now = start + duties.BATCH_IDS_KEPT + dt.timedelta(seconds=BATCH + 1)

    assert most_read(table, lambda: duties.forget_batch_ids(now)) < 10 * BATCH
    assert models.IngestBatch.objects.count() == 5_000 - BATCH


@pytest.mark.parametrize(
    ("table", "column"), [("xapi_attachment", "used_at"), ("xapi_document", "updated_at")]
)
def test_xapi_batch_does_not_scan_a_table_that_was_empty_at_first(table, column):
    def forget_xapi() -> None:
        store.delete_older_than(timezone.now(), most=BATCH)

    use_scratch_table(table)
    execute(f"ANALYZE {table}")
    most_read(table, forget_xapi)
    execute(
        f"INSERT INTO {table} ({column}) SELECT now() - n * interval '1 h' FROM generate_series(1, {ROWS}) n"
    )

    assert BATCH <= most_read(table, forget_xapi) < 10 * BATCH


def test_search_for_expired_hours_reads_few_rows_where_older_ones_were_deleted():
    if hours.is_aggregate():
        pytest.skip("TimescaleDB maintains the rollup on this server")
    use_scratch_table(hours.TABLE)
    execute(
        f"INSERT INTO {hours.TABLE} (student_id, hour, app_name, metric_type, classroom_id)"
        " SELECT 'p' || n % 5, now() - days * interval '1 day', 'maths', n, gen_random_uuid()"
        f" FROM generate_series(1, {ROWS}) n, unnest(ARRAY[1, 400]) days ORDER BY n"
    )
    assert hours.drop_expired() == ROWS
    execute(f"ANALYZE {hours.TABLE}")

    assert most_read(hours.TABLE, hours.drop_expired) < ROWS / 10
    assert models.MetricHour.objects.count() == ROWS
