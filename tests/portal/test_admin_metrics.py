"""The admin's list of metrics, which no index returns in time order."""

import datetime as dt
import uuid

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext
from django.utils import timezone

from usability.models import UsabilityMetric
from usability.storage import partitions

pytestmark = pytest.mark.django_db

WEEK = "/admin/usability/usabilitymetric/?time=week"


def store(ages: list[dt.timedelta]) -> list[UsabilityMetric]:
    now = timezone.now()
    partitions.ensure_partitions(now.date())
    fields = {"student_id": "ada", "app_name": "maths", "metric_type": "hint", "metric_value": 1}
    return UsabilityMetric.objects.bulk_create(UsabilityMetric(timestamp=now - age, **fields) for age in ages)


def rows_sorted_by(sql: str) -> int:
    with connection.cursor() as cursor:
        cursor.execute(sql.partition(" LIMIT ")[0])
        return cursor.rowcount


def test_first_page_does_not_sort_the_earlier_days(operator):
    store([dt.timedelta(0)] * 60 + [dt.timedelta(days=3)] * 60)

    with CaptureQueriesContext(connection) as queries:
        operator.get(WEEK)

    sorts = [query["sql"] for query in queries if 'ORDER BY "usability_metrics"' in query["sql"]]
    assert sum(map(rows_sorted_by, sorts)) == 60


@pytest.mark.parametrize(("order", "direction"), [("", 1), ("&o=0", -1)])
def test_pages_list_each_metric_of_the_week_once_and_in_order(operator, order, direction):
    week = store([dt.timedelta(seconds=40 * n * n - 100) for n in range(120)])
    store([dt.timedelta(days=7, hours=1)])

    pages = [operator.get(f"{WEEK}{order}&p={number}").context["cl"].result_list for number in (1, 2, 3)]

    assert [metric for page in pages for metric in page] == week[::direction]


@pytest.mark.parametrize("received_ms", [0, 253_402_300_799_000, 2**48 - 1], ids=["1970", "9999", "10889"])
def test_unknown_metric_is_reported_as_missing_whatever_time_its_id_encodes(operator, received_ms):
    metric_id = uuid.UUID(int=received_ms << 80)

    page = operator.get(f"/admin/usability/usabilitymetric/{metric_id}/change/", follow=True)

    assert "Perhaps it was deleted?" in page.text
