"""A base admin for tables that grow without bound. No filter, search or page of a list reads all rows."""

from django.contrib import admin
from django.core.paginator import Paginator
from django.db import connection
from django.http import HttpRequest
from django.utils.functional import cached_property

from gaia_site.admin_site.window import Window

COUNTED_MAX = 10_000
PAGES_MAX = 200


class EstimatingPaginator(Paginator):
    """A paginator that counts up to `COUNTED_MAX` rows, and uses the planner's estimate beyond that.

    Counting a year of rows would take longer than reading the page. The number of pages is capped too,
    because a large offset is just as slow. To see older rows, narrow the list with a filter.
    """

    @cached_property
    def count(self) -> int:
        """The number of rows: exact below `COUNTED_MAX`, and otherwise an estimate."""
        counted = self.object_list.order_by()[:COUNTED_MAX].count()
        if counted < COUNTED_MAX:
            return counted
        sql, params = self.object_list.query.sql_with_params()
        with connection.cursor() as cursor:
            cursor.execute(f"EXPLAIN (FORMAT JSON) {sql}", params)
            plan = cursor.fetchone()[0]
        return max(counted, int(plan[0]["Plan"]["Plan Rows"]))

    @cached_property
    def num_pages(self) -> int:
        """The number of pages, capped at `PAGES_MAX`."""
        return min(super().num_pages, PAGES_MAX)


class LargeTableAdmin(Window):
    """A read-only admin for a large table, which can be sorted only by time and shows the newest rows first."""

    paginator = EstimatingPaginator
    show_facets = admin.ShowFacets.NEVER  # each facet would count all rows

    def get_sortable_by(self, request: HttpRequest) -> list[str]:
        """Allow sorting only by the time column in `ordering`."""
        return [name.removeprefix("-") for name in self.ordering]
