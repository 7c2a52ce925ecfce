"""Query plans of a large xAPI store in which nearly all statements share one verb and one activity."""

import uuid
from dataclasses import replace

import pytest
from django.db import connection

from tests.plans import execute, most_read
from tests.xapi.conftest import VERB, Store, statement
from usability.xapi import query
from usability.xapi.models import XapiActivity, XapiStatement
from usability.xapi.references import Role, key
from usability.xapi.store import delete_student

TABLE = "xapi_statement"
COPIES = 5_000


@pytest.fixture(autouse=True)
def course(store: Store) -> None:
    """Store one answer by Ada in a course, followed by `COPIES` copies of it by Ben."""
    execute(f"TRUNCATE {TABLE}")
    store.put(statement("ada", object={"id": "a:course", "definition": {"name": {"en": "Fractions"}}}))
    execute(
        f"INSERT INTO {TABLE} (app_name, statement_id, stored, student_id, verb, body, digest, keys, is_voiding,"
        " attachments, size_bytes) SELECT app_name, gen_random_uuid(), clock_timestamp(), 'ben', verb, body, digest,"
        f" keys, false, attachments, size_bytes FROM {TABLE}, generate_series(1, %s::int)",
        COPIES,
    )
    execute(f"ANALYZE {TABLE}")


def test_repeated_query_by_a_common_verb_reads_only_about_one_page_of_rows() -> None:
    asked = query.Filter(keys=(key(Role.VERB, VERB + "answered"),))

    assert most_read(TABLE, lambda: query.page("maths", asked)) < 2 * query.PAGE_MAX


@pytest.fixture
def id_in_new_app() -> uuid.UUID:
    """Move some statements to the app "piano", which the statistics do not know, and return the id of one."""
    execute(f"UPDATE {TABLE} SET app_name = 'piano' WHERE id % 10 = 0")
    return XapiStatement.objects.filter(app_name="piano").latest("id").statement_id


def test_storing_does_not_scan_the_statements_of_a_new_app(other: Store, id_in_new_app: uuid.UUID) -> None:
    target = {"objectType": "StatementRef", "id": str(id_in_new_app)}

    def send() -> None:
        other.put([statement(id=str(uuid.uuid4()), object=target) for _ in range(2)])

    assert most_read(TABLE, send) < 100


def test_lookup_by_id_does_not_scan_the_statements_of_a_new_app(id_in_new_app: uuid.UUID) -> None:
    def find() -> None:
        assert query.find_statement("piano", id_in_new_app, is_voided=False)

    assert most_read(TABLE, find) < 10


def entries_read() -> int:
    """Return how many entries of the search key index this transaction has read."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_stat_get_xact_tuples_returned('statement_by_key'::regclass)")
        return cursor.fetchone()[0]


def test_erasure_finds_a_common_activity_still_in_use_without_the_key_index() -> None:
    execute("SET LOCAL enable_seqscan = off")  # Plan as for a large store.
    before = entries_read()

    assert delete_student("ada") == 1

    assert entries_read() == before
    assert XapiActivity.objects.get().iri == "a:course"


def blocks_read(asked: query.Filter) -> int:
    """Return how many blocks of the (app, time) index it takes to fetch this page."""
    so_far = "SELECT pg_stat_get_xact_blocks_fetched('statement_by_time'::regclass)"
    with connection.cursor() as cursor:
        (before,) = cursor.execute(so_far).fetchone()
        assert len(query.page("maths", asked).statements) == asked.limit
        return cursor.execute(so_far).fetchone()[0] - before


@pytest.mark.parametrize(("bound", "order"), [("since", "id"), ("until", "-id")])
def test_late_page_of_a_time_range_does_not_rescan_the_earlier_pages(bound: str, order: str) -> None:
    execute("DROP INDEX statement_by_age")  # With a single app, the planner could use this index instead.
    places = XapiStatement.objects.order_by(order).values_list("stored", "id")
    asked = query.Filter(limit=1, is_ascending=bound == "since", **{bound: places[0][0]})

    early, late = (blocks_read(replace(asked, after=places[at])) for at in (200, COPIES - 200))

    assert 0 < late <= early + 2  # A page may span two blocks.
