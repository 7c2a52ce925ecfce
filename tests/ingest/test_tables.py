"""The usability tables: daily partitions, hypertables, constraints, SQL views and the cost of lookups."""

import datetime as dt
import importlib
import re
import time
from typing import Any

import pytest
from django.contrib.auth import get_user_model
from django.db import IntegrityError, connection, transaction
from django.test.utils import CaptureQueriesContext
from django.utils import timezone
from psycopg.errors import LockNotAvailable

from tests.locks import run_concurrently, until_waited_for
from usability.models import (
    Classroom,
    ClassroomTeacher,
    Enrollment,
    FrustrationEvent,
    SatisfactionRating,
    School,
    Student,
    TeacherDashboardAlert,
    UsabilityMetric,
)
from usability.services import erase_pupil
from usability.storage import partitions

pytestmark = pytest.mark.django_db

TODAY = dt.datetime.now(tz=dt.UTC).date()
NOW = timezone.now()


def stored(**fields: Any) -> UsabilityMetric:
    whole = {
        "timestamp": NOW,
        "student_id": "ada",
        "app_name": "maths",
        "metric_type": "keypress",
        "metric_value": 1.0,
    }
    return UsabilityMetric.objects.create(**whole | fields)


def refused() -> Any:
    return pytest.raises(IntegrityError)


# ---------------------------------------------------------------- daily partitions


@pytest.fixture
def days(db: None) -> None:
    partitions.ensure_partitions(TODAY)


@pytest.fixture
def native_days(days: None) -> None:
    if not partitions.is_native():
        pytest.skip("the metrics are in a hypertable here, whose days come and go by themselves")


@pytest.fixture
def hypertable(days: None) -> None:
    if partitions.is_native():
        pytest.skip("this server has no TimescaleDB; DATABASE_URL may name one that has")


@pytest.fixture
def compression(hypertable: None) -> None:
    if asked("SHOW timescaledb.license") != [("timescale",)]:
        pytest.skip("TimescaleDB's Apache edition has neither compression nor policies")


def test_partitions_exist_for_every_accepted_timestamp(native_days: None) -> None:
    existing = partitions.existing_days()

    wanted = [TODAY + dt.timedelta(days=n) for n in range(-8, 8)]
    assert set(wanted) <= set(existing)
    for edge in (NOW - dt.timedelta(days=7), NOW + dt.timedelta(minutes=5)):
        stored(timestamp=edge)


def test_ensure_partitions_is_idempotent(native_days: None) -> None:
    today = timezone.now().date()  # midnight may have passed since TODAY was set
    partitions.ensure_partitions(today)

    assert partitions.ensure_partitions(today) == []
    assert partitions.ensure_partitions(today + dt.timedelta(days=1)) == [today + dt.timedelta(days=8)]


def test_ensure_partitions_creates_eight_days_behind_and_seven_ahead(native_days: None) -> None:
    """The day is far from today, whose partitions the migration has already created."""
    day = TODAY + dt.timedelta(days=100)

    assert partitions.ensure_partitions(day) == [day + dt.timedelta(days=n) for n in range(-8, 8)]


@pytest.mark.django_db(transaction=True)
def test_two_processes_can_create_the_same_partition_at_once(
    native_days: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partitions, "DDL_LOCK_TIMEOUT", "20s")
    day = TODAY + dt.timedelta(days=200)

    try:
        with transaction.atomic():
            partitions.create_days([day])
            other = run_concurrently(partitions.create_days, [day])
            until_waited_for()

        assert other.result(20) == [day]
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"DROP TABLE IF EXISTS {partitions.partition_name(day)}")


@pytest.mark.django_db
def test_detached_day_does_not_keep_later_days_from_being_created(native_days: None) -> None:
    detached, later = (TODAY + dt.timedelta(days=days) for days in (300, 301))
    partitions.create_days([detached])
    with connection.cursor() as cursor:
        cursor.execute(
            f"ALTER TABLE usability_metrics DETACH PARTITION {partitions.partition_name(detached)}"
        )

    partitions.create_days([detached, later])

    assert later in partitions.existing_days()


@pytest.mark.django_db(transaction=True)
def test_partition_is_created_beside_a_long_reader(native_days: None) -> None:
    day = TODAY + dt.timedelta(days=300)

    try:
        with transaction.atomic():
            UsabilityMetric.objects.count()
            assert run_concurrently(partitions.create_days, [day]).result(20) == [day]
    finally:
        with connection.cursor() as cursor:
            cursor.execute(f"DROP TABLE IF EXISTS {partitions.partition_name(day)}")


@pytest.mark.django_db(transaction=True)
def test_creating_a_partition_gives_up_behind_long_maintenance(
    native_days: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(partitions, "DDL_LOCK_TIMEOUT", "10ms")

    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("LOCK TABLE ONLY usability_metrics IN SHARE UPDATE EXCLUSIVE MODE")
        error = run_concurrently(partitions.create_days, [TODAY + dt.timedelta(days=300)]).exception(20)

    assert isinstance(error.__cause__, LockNotAvailable)


def test_row_without_a_partition_is_refused_as_there_is_no_default_partition(native_days: None) -> None:
    with refused(), transaction.atomic():
        stored(timestamp=NOW - dt.timedelta(days=400))


def test_drop_expired_drops_only_partitions_beyond_retention(days: None) -> None:
    old = [TODAY - dt.timedelta(days=n) for n in (91, 92, 90)]
    partitions.create_days(old)
    for day in old:
        stored(timestamp=dt.datetime.combine(day, dt.time(12), tzinfo=dt.UTC))
    stored()

    dropped = partitions.drop_expired(TODAY, keep_days=90)

    assert dropped == sorted(old[:2])
    assert UsabilityMetric.objects.count() == 2
    assert partitions.drop_expired(TODAY, keep_days=90) == []


def test_week_long_chunk_is_dropped_only_when_all_of_it_has_expired(hypertable: None) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT set_chunk_time_interval('usability_metrics', INTERVAL '7 days')")
    stored(timestamp=NOW - dt.timedelta(days=400))
    end = partitions.existing_days()[0] + dt.timedelta(days=7)

    partitions.drop_expired(end + dt.timedelta(days=89))
    assert UsabilityMetric.objects.count() == 1
    partitions.drop_expired(end + dt.timedelta(days=90))
    assert UsabilityMetric.objects.count() == 0


def test_partitions_are_bounded_by_utc_days(native_days: None) -> None:
    stored(timestamp=dt.datetime.combine(TODAY, dt.time(23, 59, 59, 999_999), tzinfo=dt.UTC))

    with connection.cursor() as cursor:
        cursor.execute("SELECT tableoid::regclass::text FROM usability_metrics")
        assert cursor.fetchall() == [(partitions.partition_name(TODAY),)]


def test_store_statements_create_a_hypertable_with_timescaledb() -> None:
    statements = partitions.store_statements(timescale=True)

    assert statements[0].startswith("CREATE TABLE usability_metrics")
    assert "PARTITION BY" not in statements[0]
    assert 'PRIMARY KEY (student_id, "timestamp", id)' in statements[0]
    assert statements[1] == "CREATE EXTENSION IF NOT EXISTS timescaledb"
    assert "by_range('timestamp', INTERVAL '1 day')" in statements[2]


def test_timescaledb_check_does_not_need_a_superuser() -> None:
    is_ready = partitions.is_timescale_ready()

    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL ROLE pg_database_owner")

    assert partitions.is_timescale_ready() is is_ready


def test_compression_and_retention_policies_need_the_timescale_licence() -> None:
    statements = partitions.policy_statements("timescale")

    assert any("add_compression_policy" in statement for statement in statements)
    assert any("add_retention_policy('usability_metrics', INTERVAL '90 days'" in one for one in statements)
    assert partitions.policy_statements("apache") == ()
    assert partitions.policy_statements(None) == ()


def test_native_store_is_partitioned_by_day_and_needs_no_extension() -> None:
    statements = partitions.store_statements(timescale=False)

    assert statements[0].endswith('PARTITION BY RANGE ("timestamp")')
    assert not any("EXTENSION" in statement or "hypertable" in statement for statement in statements)


def asked(sql: str, *parameters: Any) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return cursor.fetchall()


def test_hypertable_has_the_primary_key_daily_chunks_and_policies(compression: None) -> None:
    stored()
    stored(timestamp=NOW - dt.timedelta(days=3))

    key = (
        "SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = %s::regclass AND contype = 'p'"
    )
    chunks = "SELECT range_end - range_start FROM timescaledb_information.chunks WHERE hypertable_name = %s"
    jobs = "SELECT proc_name, config ->> 'drop_after', config ->> 'compress_after' FROM"
    jobs += " timescaledb_information.jobs WHERE hypertable_name = %s OR config ? 'compress_after' ORDER BY 3"
    assert asked(key, partitions.TABLE) == [('PRIMARY KEY (student_id, "timestamp", id)',)]
    assert asked(chunks, partitions.TABLE) == [(dt.timedelta(days=1),)] * 2
    assert [(drop, compress) for _, drop, compress in asked(jobs, partitions.TABLE)] == [
        (None, f"{partitions.COMPRESS_AFTER_DAYS} days"),
        (f"{partitions.RETENTION_DAYS} days", None),
    ]


def test_compressed_chunk_supports_reads_late_inserts_and_erasure(compression: None) -> None:
    long_ago = NOW - dt.timedelta(days=20)
    for student_id in ("ada", "ben"):
        for minute in range(50):
            stored(student_id=student_id, timestamp=long_ago + dt.timedelta(minutes=minute))

    asked("SELECT compress_chunk(c) FROM show_chunks(%s, older_than => %s) c", partitions.TABLE, NOW)
    packed = (
        "SELECT count(*) FROM timescaledb_information.chunks WHERE hypertable_name = %s AND is_compressed"
    )
    assert asked(packed, partitions.TABLE)[0][0] >= 1
    stored(timestamp=long_ago, metric_value=7.0)
    UsabilityMetric.objects.filter(student_id="ben").delete()

    found = UsabilityMetric.objects.for_student("ada", "maths", long_ago - dt.timedelta(hours=1))
    assert len(found) == 51
    assert not UsabilityMetric.objects.filter(student_id="ben").exists()


def test_erasure_deletes_a_compressed_day_beyond_the_decompression_limit(compression: None) -> None:
    for student_id in ("ada", "ada", "ada", "ben"):
        stored(student_id=student_id, timestamp=NOW - dt.timedelta(days=20))
    asked("SELECT compress_chunk(c) FROM show_chunks(%s) c", partitions.TABLE)
    asked("SELECT set_config('timescaledb.max_tuples_decompressed_per_dml_transaction', '2', true)")

    list(erase_pupil("ada", who=None))

    assert UsabilityMetric.objects.get().student_id == "ben"


def test_migration_0010_replaces_two_btrees_with_one_and_keeps_the_rows(native_days: None) -> None:
    """The test first restores the indexes that the native store had before this migration."""
    asked_for = (
        f'ALTER TABLE {partitions.TABLE} DROP CONSTRAINT {partitions.TABLE}_pkey, ADD PRIMARY KEY ("timestamp", id)',
        f'CREATE INDEX metric_of_student ON {partitions.TABLE} (student_id, "timestamp")',
        "DROP INDEX metric_by_time",
    )
    with connection.cursor() as cursor:
        for statement in asked_for:
            cursor.execute(statement)
    kept = stored()
    migration = importlib.import_module("usability.migrations.0010_one_btree")

    for _ in range(2):
        with connection.schema_editor() as editor:
            migration.replace_key(None, editor)

    indexes = "SELECT indexdef FROM pg_indexes WHERE tablename = %s ORDER BY indexdef"
    methods = [definition.partition(" USING ")[2] for (definition,) in asked(indexes, partitions.TABLE)]
    assert methods == [
        "brin (received_at) WITH (pages_per_range='32')",
        "brin (\"timestamp\") WITH (pages_per_range='32')",
        'btree (student_id, "timestamp", id)',
    ]
    assert UsabilityMetric.objects.with_id(kept.id) == kept


# ---------------------------------------------------------------- BRIN summaries


@pytest.mark.django_db(transaction=True)
def test_new_pages_are_summarised_in_the_brin_indexes_once() -> None:
    partitions.ensure_partitions(TODAY)
    # Pages left by other tests' rolled-back and vacuumed rows are already summarised, so start empty.
    with connection.cursor() as cursor:
        cursor.execute(f"TRUNCATE {partitions.TABLE}")
    # These rows fill more than one BRIN range of 32 pages, all in the same partition.
    UsabilityMetric.objects.bulk_create(
        [
            UsabilityMetric(
                timestamp=NOW,
                received_at=NOW,
                student_id=f"pupil-{number}",
                app_name="maths",
                metric_type="keypress",
                metric_value=1.0,
                session_id="s" * 100,
            )
            for number in range(3_000)
        ]
    )

    # The statistics for the new rows become visible to other transactions only after a moment.
    known, deadline = 0, time.monotonic() + 20
    while not known and time.monotonic() < deadline:
        asked("SELECT pg_stat_force_next_flush()")
        known = partitions.summarise_new_pages()

    assert known >= 2  # at least one range in each of the two indexes
    assert partitions.summarise_new_pages() == 0


# ---------------------------------------------------------------- the table


@pytest.mark.parametrize("value", [float("nan"), float("inf"), float("-inf")])
def test_database_refuses_a_non_finite_metric_value(days: None, value: float) -> None:
    with refused(), transaction.atomic():
        stored(metric_value=value)


def test_with_id_finds_a_late_metric_and_raises_for_an_unknown_id(days: None) -> None:
    late = stored(timestamp=NOW - dt.timedelta(days=6, hours=23))

    assert UsabilityMetric.objects.with_id(late.id) == late
    with pytest.raises(UsabilityMetric.DoesNotExist):
        UsabilityMetric.objects.with_id(Student().id)


def test_with_id_skips_partitions_that_cannot_hold_the_metric(native_days: None) -> None:
    old = TODAY - dt.timedelta(days=20)
    partitions.create_days([old])
    row = stored()

    with CaptureQueriesContext(connection) as queries:
        UsabilityMetric.objects.with_id(row.id)
    plan = str(asked(f"EXPLAIN {queries[0]['sql']}"))

    assert partitions.partition_name(NOW.date()) in plan
    assert partitions.partition_name(old) not in plan


def plan_of(queryset: Any) -> str:
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("SET LOCAL enable_seqscan = off")
        return queryset.explain()


def test_student_query_uses_the_primary_key_and_skips_older_partitions(days: None) -> None:
    since = NOW - dt.timedelta(hours=1)

    stored()
    plan = plan_of(UsabilityMetric.objects.for_student("ada", "maths", since))

    # The index of a chunk, or of a partition.
    assert "usability_metrics_pkey" in plan or "_pkey on usability_metrics_2" in plan
    asked_days = re.findall(rf"{partitions.TABLE}_(\d{{8}})", plan)
    assert all(day >= f"{since:%Y%m%d}" for day in asked_days)  # older partitions are pruned


# ---------------------------------------------------------------- SQL functions and views


@pytest.mark.parametrize(
    ("errors", "backspaces", "hesitation_s", "level"),
    [
        (0, 0, 0, "low"),
        (1, 5, 10, "low"),
        (2, 0, 0, "medium"),
        (0, 6, 0, "medium"),
        (0, 0, 10.5, "medium"),
        (3, 10, 30, "medium"),
        (4, 0, 0, "high"),
        (0, 11, 0, "high"),
        (0, 0, 30.5, "high"),
        (5, 20, 60, "high"),
        (6, 0, 0, "critical"),
        (0, 21, 0, "critical"),
        (0, 0, 60.5, "critical"),
        (None, None, None, "low"),
        (None, 21, None, "critical"),
    ],
)
def test_sql_frustration_level_has_the_known_thresholds(
    errors: int, backspaces: int, hesitation_s: float, level: str
) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT calculate_frustration_level(%s, %s, %s)", [errors, backspaces, hesitation_s])
        assert cursor.fetchone() == (level,)


@pytest.fixture
def room(db: None) -> Classroom:
    room = Classroom.objects.create(school=School.objects.create(name="North"), name="5a")
    for student_id in ("ada", "ben", "cleo"):
        Student.objects.create(student_id=student_id)
        Enrollment.objects.create(classroom=room, student_id=student_id)
    return room


def event(
    room: Classroom | None, student_id: str, at: dt.datetime, severity: str = "critical", **more: Any
) -> FrustrationEvent:
    return FrustrationEvent.objects.create(
        student_id=student_id,
        classroom=room,
        app_name="maths",
        event_type=more.pop("event_type", "accuracy"),
        severity=severity,
        detected_at=at,
        **more,
    )


def rating(
    room: Classroom, student_id: str, stars: int, at: dt.datetime, session_id: str = "s"
) -> SatisfactionRating:
    return SatisfactionRating.objects.create(
        student_id=student_id,
        classroom=room,
        app_name="maths",
        session_id=session_id,
        rating=stars,
        created_at=at,
    )


def test_struggle_view_counts_each_event_and_rating_once_per_class_and_hour(room: Classroom) -> None:
    hour = dt.datetime(2026, 3, 2, 9, tzinfo=dt.UTC)
    inside, later = hour + dt.timedelta(minutes=20), hour + dt.timedelta(minutes=70)
    event(room, "ada", inside)
    event(room, "ben", inside, resolved_at=later)
    event(room, "ben", inside, "high", event_type="typing")
    event(room, "ada", later, "low", event_type="pause")
    event(None, "cleo", inside)
    for number, stars in enumerate((1, 2, 3, 4, 5)):
        rating(room, "ada", stars, inside, f"s-{number}")

    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT window_start, student_count, struggling_student_count, event_count, critical_event_count,"
            " high_event_count, unresolved_event_count, rating_count, average_rating"
            " FROM classroom_struggle_analysis WHERE classroom_id = %s ORDER BY window_start",
            [room.pk],
        )
        rows = cursor.fetchall()

    # Joining five ratings must not turn two critical events into ten.
    assert rows == [
        (hour, 3, 2, 3, 2, 1, 2, 5, 3.0),
        (hour + dt.timedelta(hours=1), 3, 1, 1, 0, 0, 1, 0, None),
    ]


def test_struggle_view_ignores_reference_events(room: Classroom) -> None:
    event(room, "ada", NOW)
    event(room, "ben", NOW, event_type="reference")

    with connection.cursor() as cursor:
        cursor.execute("SELECT struggling_student_count, event_count FROM classroom_struggle_analysis")
        assert cursor.fetchall() == [(1, 1)]


def test_struggle_view_does_not_count_an_ended_event_as_unresolved(room: Classroom) -> None:
    event(room, "ada", NOW)
    event(room, "ben", NOW, ended_at=NOW)

    with connection.cursor() as cursor:
        cursor.execute("SELECT event_count, unresolved_event_count FROM classroom_struggle_analysis")
        assert cursor.fetchall() == [(2, 1)]


def test_struggle_view_includes_an_hour_with_only_ratings(room: Classroom) -> None:
    rating(room, "ada", 2, dt.datetime(2026, 3, 2, 9, 5, tzinfo=dt.UTC))

    with connection.cursor() as cursor:
        cursor.execute("SELECT event_count, rating_count, average_rating FROM classroom_struggle_analysis")
        assert cursor.fetchall() == [(0, 1, 2.0)]


# ---------------------------------------------------------------- constraints


def test_student_has_at_most_one_open_event_of_each_type(room: Classroom) -> None:
    first = event(room, "ada", NOW)
    with refused(), transaction.atomic():
        event(room, "ada", NOW)
    event(room, "ada", NOW, event_type="typing")
    event(room, "ben", NOW)

    first.resolved_at = NOW
    first.save()

    event(room, "ada", NOW)


def test_event_cannot_end_before_it_was_detected(room: Classroom) -> None:
    with refused(), transaction.atomic():
        event(room, "ada", NOW, ended_at=NOW - dt.timedelta(seconds=1))


def test_database_refuses_an_unknown_severity(room: Classroom) -> None:
    with refused(), transaction.atomic():
        event(room, "ada", NOW, "dreadful")


@pytest.mark.parametrize("stars", [0, 6])
def test_database_refuses_a_rating_outside_1_to_5(room: Classroom, stars: int) -> None:
    with refused(), transaction.atomic():
        rating(room, "ada", stars, NOW)


def test_database_refuses_a_second_rating_of_a_session(room: Classroom) -> None:
    rating(room, "ada", 3, NOW)
    with refused(), transaction.atomic():
        rating(room, "ada", 4, NOW)


def alert(room: Classroom, seq: int, **more: Any) -> TeacherDashboardAlert:
    whole = {"student_id": "ada", "app_name": "maths", "alert_type": "accuracy", "severity": "warning"}
    return TeacherDashboardAlert.objects.create(classroom=room, seq=seq, **whole | more)


def test_alert_sequence_number_is_unique_within_a_classroom(room: Classroom) -> None:
    alert(room, 1)
    with refused(), transaction.atomic():
        alert(room, 1)


@pytest.mark.parametrize(("state", "closed"), [("resolved", False), ("new", True), ("gone", False)])
def test_alert_needs_a_known_state_and_closed_at_exactly_when_closed(
    room: Classroom, state: str, closed: bool
) -> None:
    with refused(), transaction.atomic():
        alert(room, 1, state=state, closed_at=NOW if closed else None)


@pytest.mark.parametrize("seat", ["c2", "2C", "C0", "CCC1", "some"])
def test_database_refuses_a_seat_that_is_not_a_column_and_a_row(room: Classroom, seat: str) -> None:
    with refused(), transaction.atomic():
        Enrollment.objects.filter(student_id="ada").update(seat=seat)


def test_database_refuses_a_shared_seat_and_a_duplicate_enrollment(room: Classroom) -> None:
    Enrollment.objects.filter(student_id="ada").update(seat="C2")
    with refused(), transaction.atomic():
        Enrollment.objects.filter(student_id="ben").update(seat="C2")
    with refused(), transaction.atomic():
        Enrollment.objects.create(classroom=room, student_id="ada")


def test_database_refuses_a_name_as_a_student_id(db: None) -> None:
    with refused(), transaction.atomic():
        Student.objects.create(student_id="Ada Lovelace")


def test_deleting_a_student_cascades_to_events_ratings_and_alerts(room: Classroom) -> None:
    alert(room, 1, event=event(room, "ada", NOW))
    rating(room, "ada", 3, NOW)
    rating(room, "ben", 3, NOW)

    Student.objects.get(student_id="ada").delete()

    assert (FrustrationEvent.objects.count(), TeacherDashboardAlert.objects.count()) == (0, 0)
    assert [row.student_id for row in SatisfactionRating.objects.all()] == ["ben"]


# ---------------------------------------------------------------- querysets


def test_for_teacher_returns_class_alerts_except_those_for_another_teacher(room: Classroom) -> None:
    rosa, otto = (get_user_model().objects.create_user(name) for name in ("rosa", "otto"))
    ClassroomTeacher.objects.create(classroom=room, user=rosa)
    shared, private = alert(room, 1), alert(room, 2, teacher=otto)
    other = Classroom.objects.create(school=room.school, name="5b")
    ClassroomTeacher.objects.create(classroom=other, user=otto)
    ClassroomTeacher.objects.create(classroom=room, user=otto)

    assert list(TeacherDashboardAlert.objects.for_teacher(rosa.pk)) == [shared]
    assert list(TeacherDashboardAlert.objects.for_teacher(otto)) == [private, shared]


def test_students_without_a_current_class_are_unassigned(room: Classroom) -> None:
    Student.objects.ensure({"dan": "maths", "ada": "maths"})
    Enrollment.objects.filter(student_id="ben").update(ended_on=TODAY)

    assert sorted(student.student_id for student in Student.objects.unassigned()) == ["ben", "dan"]
    assert Student.objects.get(student_id="ada").first_seen_app == ""
