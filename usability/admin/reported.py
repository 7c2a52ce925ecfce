"""Admin pages for what apps report: metrics and ratings."""

from datetime import datetime, timedelta
from itertools import chain
from typing import Any
from uuid import UUID

from django.contrib import admin
from django.core.paginator import Page
from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils import timezone

from gaia_site.admin_site.window import StepFilter, as_text
from gaia_site.database.plans import without_prepared_statements
from usability.admin.access_log import AccessLoggedAdmin
from usability.admin.large_tables import EstimatingPaginator, LargeTableAdmin
from usability.ingest.decode import METRIC_TYPES
from usability.models import App, SatisfactionRating, UsabilityMetric

SPANS = {"hour": timedelta(hours=1), "day": timedelta(days=1), "week": timedelta(days=7)}
DEFAULT_SPAN = "hour"
# The ages at which one stretch of the list ends and the next begins.
STRETCH_AGES = (
    *(timedelta(minutes=minutes) for minutes in (1, 10, 60, 360)),
    *(timedelta(days=days) for days in range(1, 7)),
)


class TimeFilter(admin.SimpleListFilter):
    """A time filter without an "All" choice, which would make the list read every partition."""

    title = "time"
    parameter_name = "time"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        return [("hour", "last hour"), ("day", "last day"), ("week", "last 7 days")]

    def choices(self, changelist: Any) -> Any:
        for key, words in self.lookup_choices:
            yield {
                "selected": key == (self.value() or DEFAULT_SPAN),
                "query_string": changelist.get_query_string({self.parameter_name: key}),
                "display": words,
            }

    def queryset(self, request: HttpRequest, queryset: QuerySet) -> QuerySet:
        return queryset.filter(timestamp__gte=since(timezone.now(), self.value()))


class TypeFilter(admin.AllValuesFieldListFilter):
    """Offers the metric types that apps may send. Finding those actually sent would scan all metrics."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        own = chain.from_iterable(App.objects.values_list("metric_types", flat=True))
        self.lookup_choices = sorted({*METRIC_TYPES, "rating", *own})


def since(now: datetime, span: str | None) -> datetime:
    """Return the start of the named span that ends at `now`. An unknown name means the default span."""
    return now - SPANS.get(span or DEFAULT_SPAN, SPANS[DEFAULT_SPAN])


class MetricPaginator(EstimatingPaginator):
    """A paginator that reads back in time, a stretch at a time, until its page is full.

    No index returns everybody's metrics in time order, so a single query would sort the whole span.
    """

    def page(self, number: int | str) -> Page:
        """Return the page with this number."""
        if self.object_list.query.order_by[0] != "-timestamp":
            return super().page(number)
        number = self.validate_number(number)
        # A generic plan would not know that a stretch is short.
        with without_prepared_statements():
            newest = _newest(self.object_list, number * self.per_page, timezone.now())
        return Page(newest[(number - 1) * self.per_page :], number, self)


def _newest(metrics: QuerySet[UsabilityMetric], count: int, now: datetime) -> list[UsabilityMetric]:
    found: list[UsabilityMetric] = []
    older = metrics
    for age in STRETCH_AGES:
        found += older.filter(timestamp__gte=now - age)[: count - len(found)]
        if len(found) == count:
            return found
        older = metrics.filter(timestamp__lt=now - age)
    return [*found, *older[: count - len(found)]]


@admin.register(UsabilityMetric)
class UsabilityMetricAdmin(AccessLoggedAdmin, LargeTableAdmin):
    look = "view_metrics"
    paginator = MetricPaginator
    list_display = [
        "timestamp",
        "student_id",
        "app_name",
        "metric_type",
        "metric_value",
        "session_id",
        "delay",
    ]
    list_filter = [TimeFilter, ("metric_type", TypeFilter)]
    search_fields = ["student_id"]
    search_help_text = "A pupil's exact pseudonym."
    ordering = ["-timestamp"]
    readonly_fields = ["delay", "stored"]
    fieldsets = [
        (
            "Metric",
            {"fields": ["student_id", "app_name", "metric_type", "metric_value", "stored"]},
        ),
        ("Timing", {"fields": ["timestamp", "received_at", "delay"]}),
        ("Context", {"fields": ["classroom", "session_id"]}),
        ("Technical details", {"fields": ["id"], "classes": ["collapse"]}),
    ]

    @admin.display(description="metadata")
    def stored(self, metric: UsabilityMetric) -> str:
        return as_text(metric.metadata)

    @admin.display(description="delay")
    def delay(self, metric: UsabilityMetric) -> str:
        return f"{(metric.received_at - metric.timestamp).total_seconds():.1f} s"

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> Any:
        """Look only in the daily partition that the id encodes."""
        try:
            return UsabilityMetric.objects.with_id(UUID(object_id))
        except ValueError, OverflowError, UsabilityMetric.DoesNotExist:
            return None


@admin.register(SatisfactionRating)
class SatisfactionRatingAdmin(AccessLoggedAdmin, LargeTableAdmin):
    look = "view_ratings"
    lists_free_text = True
    list_display = ["created_at", "student_id", "app_name", "rating", "feedback_text", "classroom"]
    list_filter = [("rating", StepFilter), ("app_name", StepFilter), "created_at"]
    list_select_related = ["classroom"]
    search_fields = ["student__student_id__icontains"]
    search_help_text = "All or part of a pupil's pseudonym."
    ordering = ["-created_at"]
