"""Query plans for a student's xAPI request: it reads only their statements, whatever the statistics say."""

import datetime as dt
from collections.abc import Callable

import pytest
from django.utils import timezone

from tests.plans import execute, most_read
from usability.xapi import clocks, pupils

pytestmark = pytest.mark.django_db

TABLE = "xapi_statement"
PUPILS, EACH = 200, 50
ASKING = ["p1", "p2", "new"]
LAG = dt.timedelta(minutes=4)


def store_a_lesson(*, ago: dt.timedelta) -> None:
    """Store half an hour of statements that ended `ago`, from all students, whose clocks are `LAG` slow."""
    execute(
        f"INSERT INTO {TABLE} (app_name, statement_id, stored, student_id, verb, body, digest, timestamp_given, keys,"
        " is_voiding, attachments, size_bytes) SELECT 'maths', gen_random_uuid(), at, 'p' || mod(n, %s), '', %s, '',"
        " at - %s, '{}', false, '{}', 1 FROM generate_series(%s::int, 1, -1) n,"
        " LATERAL (SELECT %s::timestamptz - n * %s::interval) moment (at)",
        PUPILS,
        '{"authority": {"account": {"name": "token:1"}}}',
        LAG,
        PUPILS * EACH,
        timezone.now() - ago,
        dt.timedelta(minutes=30) / (PUPILS * EACH),
    )


@pytest.fixture(params=["of an empty table", "of last week", "of now"])
def in_a_lesson(request: pytest.FixtureRequest) -> Callable[[Callable[[], object]], int]:
    """Return a function that gives the most rows a call reads, with a cached plan and stale or fresh statistics."""

    def read_by(call: Callable[[], object]) -> int:
        execute(f"TRUNCATE {TABLE}")
        if request.param == "of last week":
            store_a_lesson(ago=dt.timedelta(days=7))
            execute(f"ANALYZE {TABLE}")
        most_read(TABLE, call)
        store_a_lesson(ago=dt.timedelta(minutes=1))
        if request.param == "of now":
            execute(f"ANALYZE {TABLE}")
        return most_read(TABLE, call)

    return read_by


def lags() -> dict[str, dt.timedelta]:
    return clocks._earlier_lags(ASKING, app_name="maths", account="token:1", now=timezone.now())


def test_clock_lag_lookup_reads_one_statement_per_student(in_a_lesson) -> None:
    read = in_a_lesson(lags)

    assert read <= 2 * len(ASKING)  # The planner may read the ends of an index.
    assert lags() == {"p1": LAG, "p2": LAG}


def test_daily_limit_check_does_not_read_other_students_statements(in_a_lesson) -> None:
    read = in_a_lesson(lambda: pupils.check_daily_limit(app_name="maths", student_ids=ASKING))

    assert read <= EACH * len(ASKING)
