"""Query plans of the pages that show a teacher's help: they skip the help given in other classes."""

import datetime as dt

import pytest
from django.utils import timezone

from tests.plans import execute, most_read, use_scratch_table
from usability.selectors.students import interventions_of
from usability.selectors.trends import exported_signals, trends

ALERTS, HELP = "teacher_dashboard_alerts", "usability_intervention"
ROWS = 3_000


@pytest.fixture
def year(room, operator):
    """Store and analyse a year of help in 100 classes, of which 7B is one. Return the arguments that ask for all."""
    use_scratch_table(ALERTS)
    use_scratch_table(HELP)
    # Most alerts lead to no help. The note makes a row as wide as its measured effect would.
    execute(
        f"INSERT INTO {ALERTS} (id, classroom_id, student_id) SELECT md5(n::text)::uuid,"
        " CASE WHEN mod(n, 100) = 0 THEN %s ELSE md5(mod(n, 100)::text)::uuid END, 'p' || mod(n, 1000)"
        f" FROM generate_series(1, {5 * ROWS}) n",
        room.pk,
    )
    execute(
        f"INSERT INTO {HELP} (id, alert_id, classroom_id, student_id, kind, note, at)"
        " SELECT id, id, classroom_id, student_id, 'talked', repeat('x', 600), now() - n * interval '2 h'"
        f" FROM generate_series(1, {ROWS}) n JOIN {ALERTS} ON id = md5(n::text)::uuid ORDER BY n DESC"
    )
    execute(f"ANALYZE {ALERTS}, {HELP}")
    now = timezone.now()
    return {"who": operator, "since": now - dt.timedelta(days=300), "until": now}


def test_trends_read_only_the_help_of_their_class(room, year):
    def ask() -> None:
        assert trends(room.pk, **year).help_times == ROWS / 100

    assert most_read(HELP, ask) < ROWS / 10


def test_export_reads_only_the_help_of_its_class(room, year):
    assert most_read(HELP, lambda: list(exported_signals(room.pk, **year))) < ROWS / 10


def test_students_page_reads_only_the_help_of_that_student(year):
    def ask() -> None:
        assert len(interventions_of("p0", **year)) == ROWS / 1_000

    assert most_read(HELP, ask) < ROWS / 10
