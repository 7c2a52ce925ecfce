"""Listing large tasks: page sizes and the rows read stay bounded."""

import secrets

import pytest
from django.db import connection

from coordination.models import DistributedTask
from gaia_site import pagination
from tests.plans import execute

pytestmark = pytest.mark.django_db

TASK_CHARACTERS = 10_004  # the result with its quotes, and {}


@pytest.fixture
def listed(client, secret_of, monkeypatch):
    """Asks for a page of fifty tasks, three of which fill one."""
    monkeypatch.setattr(pagination, "PAGE_CHARACTERS", 3 * TASK_CHARACTERS)
    DistributedTask.objects.bulk_create(
        DistributedTask(idempotency_key=f"long-{number}", task_type="long", result=secrets.token_hex(5_000))
        for number in range(50)
    )
    headers = {"Authorization": f"Bearer {secret_of('agent')}"}
    return lambda **query: client.get("/api/v1/tasks", {"task_type": "long"} | query, headers=headers).json()


def results_read() -> int:
    """By this transaction. PostgreSQL keeps long values in a table of their own, and looks each up."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT idx_scan FROM pg_stat_xact_all_tables JOIN pg_class ON reltoastrelid = relid"
            " WHERE oid = 'coordination_distributedtask'::regclass"
        )
        return cursor.fetchone()[0]


@pytest.mark.parametrize("without", ["sort", "indexscan"])
def test_a_page_reads_its_own_results_and_one_more_however_it_is_planned(listed, without):
    execute(f"SET LOCAL enable_{without} = off")
    before = results_read()

    page = listed(limit=20)

    assert len(page["results"]) == 3
    assert results_read() - before == 2 * 4  # to measure, and to send


def test_a_task_that_is_larger_than_a_page_has_one_to_itself(listed, monkeypatch):
    monkeypatch.setattr(pagination, "PAGE_CHARACTERS", TASK_CHARACTERS - 1)

    page = listed()

    assert len(page["results"]) == 1
    assert page["next"]


def test_a_brief_page_is_full_and_reads_no_result(listed):
    before = results_read()

    page = listed(limit=20, brief="true")

    assert len(page["results"]) == 20
    assert results_read() == before


def test_a_brief_task_lacks_only_what_may_be_long(listed):
    whole, brief = (listed(brief=word)["results"][0] for word in ("false", "true"))

    assert whole.keys() - brief.keys() == {"task_data", "result", "error_message"}
