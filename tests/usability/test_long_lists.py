"""Paging through a school year of rows: every page is read from an index, in any order and at any depth."""

import pytest
from django.db import connection
from django.http import QueryDict
from django.test import RequestFactory
from django.test.utils import CaptureQueriesContext
from rest_framework.request import Request

from gaia_site.api.pagination import filtered, page
from tests.plans import execute
from usability.api.alerts import AlertFilter
from usability.models import (
    AppHealthCount,
    ClassroomMetricsSnapshot,
    FrustrationEvent,
    Intervention,
    SatisfactionRating,
    StudentAccess,
    TeacherDashboardAlert,
)

pytestmark = pytest.mark.django_db


def plan_of(rows) -> str:
    """Return the query plan on a freshly truncated table.

    The planner assumes that a new table has some pages, whereas all indexes cost the same on one that vacuum
    found empty. Statistics from other tests remain, so filters must use a value that no other test stores.
    """
    execute(f"TRUNCATE {rows.model._meta.db_table} CASCADE")
    execute("SET LOCAL enable_seqscan = off")
    execute("SET LOCAL enable_bitmapscan = off")
    return rows[:100].explain()


@pytest.mark.parametrize(
    ("rows_in_order", "index"),
    [
        (FrustrationEvent.objects.order_by("-detected_at", "-id"), "event_listing"),
        (FrustrationEvent.objects.order_by("created_at", "id"), "event_by_creation"),
        (FrustrationEvent.objects.filter(app_name="rare").order_by("-detected_at"), "event_of_app"),
        (FrustrationEvent.objects.filter(event_type="rare").order_by("-detected_at"), "event_of_type"),
        (TeacherDashboardAlert.objects.order_by("-created_at", "-id"), "alert_listing"),
        (TeacherDashboardAlert.objects.order_by("updated_at", "id"), "alert_by_change"),
        (TeacherDashboardAlert.objects.order_by("seq", "id"), "alert_by_seq"),
        (TeacherDashboardAlert.objects.filter(app_name="rare").order_by("-created_at"), "alert_of_app"),
        (TeacherDashboardAlert.objects.filter(alert_type="rare").order_by("-created_at"), "alert_of_type"),
        (SatisfactionRating.objects.order_by("rating", "id"), "rating_by_value"),
        (Intervention.objects.order_by("-at"), "intervention_by_time"),
        (Intervention.objects.filter(kind="rare").order_by("-at"), "intervention_of_kind"),
        (ClassroomMetricsSnapshot.objects.filter(app_name="rare").order_by("-window_end"), "snapshot_of_app"),
        (AppHealthCount.objects.order_by("-hour", "-id"), "app_health_by_age"),
        (StudentAccess.objects.filter(action="rare").order_by("-at"), "access_of_action"),
    ],
)
def test_each_list_ordering_uses_its_index_without_a_sort(rows_in_order, index):
    plan = plan_of(rows_in_order)

    assert index in plan
    assert "Sort" not in plan


def test_next_page_seeks_in_the_index_to_where_the_previous_one_ended(raised):
    """Otherwise each page would read all earlier rows, and paging to the end would take hours."""
    for pupil in ("p1", "p2"):
        raised(pupil)
    alerts = TeacherDashboardAlert.objects.all()
    first = page(Request(RequestFactory().get("/?limit=1")), alerts, orderings=("-created_at",))

    with CaptureQueriesContext(connection) as asked:
        second = page(Request(RequestFactory().get(first.next)), alerts, orderings=("-created_at",))
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL enable_seqscan = off")
        cursor.execute("SET LOCAL enable_bitmapscan = off")
        cursor.execute("EXPLAIN " + asked[0]["sql"])
        plan = "\n".join(line for (line,) in cursor.fetchall())

    assert [alert.student_id for alert in first.rows + second.rows] == ["p2", "p1"]
    assert "Index Cond: (created_at <=" in plan


@pytest.mark.parametrize("state", ["new", "acknowledged", "helping"])
def test_filtering_by_an_open_state_can_use_the_open_alerts_index(state):
    rows = filtered(AlertFilter, QueryDict(f"state={state}"), TeacherDashboardAlert.objects.all())

    assert "alert_open" in plan_of(TeacherDashboardAlert.objects.open())
    assert "closed_at IS NULL" in str(rows.query).replace('"', "").replace("teacher_dashboard_alerts.", "")
