"""Listing large tasks: page sizes and the rows read stay bounded."""

import secrets

import pytest
from django.db import connection

from coordination.models import DistributedTask
from gaia_site.api import pagination
from tests.plans import execute

pytestmark = pytest.mark.django_db

TASK_CHARACTERS = 10_004  # the result with its quotes, plus `{}` for the task data


@pytest.fixture
def listed(client, secret_of, monkeypatch):
    """Create fifty tasks, three of which fill a page, and return a function that lists them."""
    monkeypatch.setattr(pagination, "PAGE_CHARACTERS", 3 * TASK_CHARACTERS)
    DistributedTask.objects.bulk_create(
        DistributedTask(idempotency_key=f"long-{number}", task_type="long", result=secrets.token_hex(5_000))
        for number in range(50)
    )
    headers = {"Authorization": f"Bearer {secret_of('agent')}"}
    return lambda **query: client.get("/api/v1/tasks", {"task_type": "long"} | query, headers=headers).json()


def results_read() -> int:
    """Return how many results this transaction has read, counted as index scans of the TOAST table."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT idx_scan FROM pg_stat_xact_all_tables JOIN pg_class ON reltoastrelid = relid"
            " WHERE oid = 'coordination_distributedtask'::regclass"
        )
        return cursor.fetchone()[0]


@pytest.mark.parametrize("without", ["sort", "indexscan"])
def test_page_reads_only_its_own_results_plus_one_under_any_query_plan(listed, without):
    execute(f"SET LOCAL enable_{without} = off")
    before = results_read()

    page = listed(limit=20)

    assert len(page["results"]) == 3
    assert results_read() - before == 2 * 4  # once to measure and once to send


def test_task_larger_than_the_page_limit_gets_a_page_to_itself(listed, monkeypatch):
    monkeypatch.setattr(pagination, "PAGE_CHARACTERS", TASK_CHARACTERS - 1)

    page = listed()

    assert len(page["results"]) == 1
    assert page["next"]


def test_brief_page_is_full_and_reads_no_results(listed):
    before = results_read()

    page = listed(limit=20, brief="true")

    assert len(page["results"]) == 20
    assert results_read() == before


def test_brief_task_omits_only_the_large_fields(listed):
    whole, brief = (listed(brief=word)["results"][0] for word in ("false", "true"))

    assert whole.keys() - brief.keys() == {"task_data", "result", "error_message"}
