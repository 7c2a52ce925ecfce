"""Query plans of the search for unhelped episodes: it reads few of the alerts that a class has collected."""

import pytest
from django.utils import timezone

from tests.plans import execute, most_read, use_scratch_table
from usability import effects

ALERTS, EVENTS, MOMENTS = "teacher_dashboard_alerts", "frustration_events", "usability_unhelpedmoment"
ROWS = 2_000
CLASSES = 50


@pytest.fixture(autouse=True)
def history(db):
    """Store and analyse old alerts, help and moments. Class 1 has all the class-wide alerts."""
    key = "md5(n::text)::uuid"
    for table, columns, values in (
        (EVENTS, "id, resolved_at", f"{key}, at"),
        (MOMENTS, "event_id", key),
        (
            ALERTS,
            "id, event_id, classroom_id, student_id",
            f"{key}, {key}, md5((n % {CLASSES})::text)::uuid, CASE WHEN n % {CLASSES} <> 1 THEN 'p' || n END",
        ),
        ("usability_intervention", "id, alert_id, at", f"{key}, {key}, at"),
    ):
        use_scratch_table(table)
        execute(
            f"INSERT INTO {table} ({columns}) SELECT {values} FROM generate_series(1, {ROWS}) n,"
            " LATERAL (SELECT now() - (n + 500) * interval '1 h' AS at) moment"
        )
        execute(f"ANALYZE {table}")


def add_episodes(count: int) -> None:
    execute(
        f"INSERT INTO {EVENTS} (id, classroom_id, student_id, details, detected_at, ended_at, resolved_at)"
        " SELECT gen_random_uuid(), md5('0')::uuid, 'p50', '{}', at, at, at"
        " FROM generate_series(1, %s::int), (SELECT now() - interval '1 h' AS at) moment",
        count,
    )


def search() -> list:
    return effects.unhelped_due(now=timezone.now(), limit=100)


def test_search_reads_no_alerts_for_episodes_that_are_already_measured():
    add_episodes(50)
    execute(f"INSERT INTO {MOMENTS} (event_id) SELECT id FROM {EVENTS} WHERE student_id = 'p50'")

    assert most_read(ALERTS, search) < 10
    assert search() == []


def test_search_does_not_read_the_alerts_of_other_students():
    add_episodes(1)
    execute("UPDATE usability_intervention SET at = now() - interval '1 h' WHERE id <> md5('50')::uuid")
    execute(
        "SET LOCAL enable_bitmapscan = off"
    )  # `most_read` does not see the index entries that a bitmap reads

    assert most_read(ALERTS, search) < 10
    assert len(search()) == 1


def test_search_reads_no_alerts_for_episodes_that_were_helped_in_their_class():
    add_episodes(50)
    execute(
        "UPDATE usability_intervention SET at = now() - interval '1 h', classroom_id = md5('0')::uuid,"
        " student_id = 'p50' WHERE id = md5('50')::uuid"
    )

    assert most_read(ALERTS, search) < 10
    assert search() == []


def test_search_does_not_read_the_moments_of_old_episodes():
    execute(f"DELETE FROM {EVENTS}")
    add_episodes(500)
    execute(f"ANALYZE {EVENTS}")

    assert most_read(MOMENTS, search) < 100
