"""What a large store reads, where nearly all its statements name one verb and one activity."""

from __future__ import annotations

import pytest

from tests.plans import execute, most_read
from tests.xapi.conftest import VERB, Store, statement
from usability.xapi import query
from usability.xapi.references import Role, key

TABLE = "xapi_statement"
COPIES = 5_000


@pytest.fixture(autouse=True)
def course(store: Store) -> None:
    """Ada's answer in a course, and after it many such of Ben."""
    execute(f"TRUNCATE {TABLE}")
    store.put(statement("ada", object={"id": "a:course", "definition": {"name": {"en": "Fractions"}}}))
    execute(
        f"INSERT INTO {TABLE} (app_name, statement_id, stored, student_id, verb, body, digest, keys, is_voiding,"
        " attachments, size_bytes) SELECT app_name, gen_random_uuid(), clock_timestamp(), 'ben', verb, body, digest,"
        f" keys, false, attachments, size_bytes FROM {TABLE}, generate_series(1, %s::int)",
        COPIES,
    )
    execute(f"ANALYZE {TABLE}")


def test_a_page_by_a_common_verb_reads_its_own_statements_however_often_it_is_asked_for() -> None:
    asked = query.Filter(keys=(key(Role.VERB, VERB + "answered"),))

    assert most_read(TABLE, lambda: query.page("maths", asked)) < 2 * query.PAGE_MOST
