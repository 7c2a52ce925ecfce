"""Admin pages for apps and their health: rejected metrics by reason, and clicks that failed."""

from datetime import timedelta
from typing import Any

from django import forms
from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import URLPattern, path, reverse
from django.utils import timezone
from django.utils.html import format_html

from gaia_site.admin_site.window import StepFilter
from gaia_site.keys import principal_in_admin
from usability import selectors
from usability.admin.large_tables import LargeTableAdmin
from usability.admin.lines import ids_in_lines
from usability.admin.roster import RosterAdmin
from usability.detection.kinds import MetricType
from usability.errors import NotFound
from usability.ingest.decode import APP_NAME_LIMIT, TYPE_LIMIT, is_id
from usability.models import App, AppHealthCount
from usability.selectors.apps import ITEMS_SHOWN
from usability.storage.hours import hour_of

SPANS = {"day": timedelta(days=1), "week": timedelta(days=7), "month": timedelta(days=30)}
DEFAULT_SPAN = "day"

# For each rejection reason, what it means and how the app's developer can fix it.
ADVICE = {
    "bad_body": (
        "A whole request was refused, and counts once: it is not JSON, or not a metric, list or envelope, or it "
        "has an invalid xAPI statement, or too many statements or events. The response says where."
    ),
    "bad_id": (
        "An id is empty or too long, or contains a space or another forbidden character, or sdk is not a version. "
        "Send ids, never text."
    ),
    "bad_parameter": (
        "A whole xAPI or Caliper request was refused for its query or a header, and counts once. "
        "Check X-Experience-API-Version, and the statementId of a PUT."
    ),
    "bad_value": "metric_value is not a number in the range for its type. An answer must be 1 or 0.",
    "foreign_app": (
        "The app_name is not the app that the key or token belongs to. Check its spelling and case. "
        "gaia.js may send such metrics again and again, and each attempt counts."
    ),
    "id_taken": "A whole xAPI request was refused, and counts once: a different statement has the same id.",
    "missing": "A required field is missing: student_id, app_name, metric_type or metric_value.",
    "not_for_a_token": (
        "A whole xAPI request was refused, and counts once. With a pupil's token, the actor's account name must be "
        "the pupil's id, the object must be an activity, and the context must name nobody else."
    ),
    "not_json": "A metric, or a line of NDJSON, is not valid JSON in UTF-8.",
    "too_many_metrics": "A whole request was refused, and counts once. Send at most 5,000 metrics in a batch.",
    "too_new": (
        "The time is more than 5 minutes in the future. Check the sender's clock, and that sent_at or Caliper's "
        "sendTime is the time of sending."
    ),
    "too_old": "The time is more than 7 days in the past. Use replay_metrics --import for old records.",
    "unknown_key": "The API does not know a field or a metadata key. No field accepts free text.",
    "unknown_type": "The metric type is neither built in nor registered for this app under Apps.",
    "wrong_content_type": (
        "A whole request was refused, and counts once. Send it as application/json. Metrics may also be NDJSON, "
        "and xAPI statements multipart/mixed."
    ),
    "wrong_type": (
        "A value has the wrong type or form, such as a string where a number is expected, a timestamp without a "
        "UTC offset, or a negative number in the metadata."
    ),
}
NO_METRIC = "An xAPI statement or Caliper event produced no metric. docs/xapi.md lists those that do."


class AppForm(forms.ModelForm):
    """An app, with its custom metric types entered one per line."""

    metric_types = forms.CharField(
        required=False,
        widget=forms.Textarea(attrs={"rows": 3}),
        help_text="Custom types, one per line, such as drag. They are stored but raise no signals.",
    )

    class Meta:
        model = App
        fields = ("name", "title", "metric_types")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        kept = self.instance.metric_types  # older rows may hold any JSON, which saving this form repairs
        self.initial["metric_types"] = "\n".join(map(str, kept if isinstance(kept, list) else [kept]))

    def clean_metric_types(self) -> list[str]:
        """Split the text into a list of valid metric types."""
        names = ids_in_lines(self.cleaned_data["metric_types"], limit=TYPE_LIMIT)
        if MetricType.RATING in names:
            raise forms.ValidationError("The type rating is reserved: send ratings to usability/ratings.")
        return names


@admin.register(App)
class AppAdmin(RosterAdmin):
    form = AppForm
    list_display = ["name", "title", "metric_types", "health"]
    search_fields = ["name", "title"]

    def get_list_display(self, request: HttpRequest) -> list[str]:
        """Show the health link only to users who may open it."""
        may_follow = self.admin_site.get_model_admin(AppHealthCount).has_view_permission(request)
        return [name for name in self.list_display if may_follow or name != "health"]

    @admin.display(description="health")
    def health(self, app: App) -> str:
        return format_html(
            '<a href="{}">last day</a>', reverse("admin:usability_app_health", args=[app.name])
        )


@admin.register(AppHealthCount)
class AppHealthCountAdmin(LargeTableAdmin):
    change_list_template = "admin/usability/apphealthcount/list.html"
    list_display = ["hour", "app_name", "measure", "label", "count"]
    list_filter = ["measure", ("app_name", StepFilter), "hour"]
    search_fields = ["app_name__icontains", "label__icontains"]
    ordering = ["-hour"]

    def get_urls(self) -> list[URLPattern]:
        """Add the health pages, ahead of Django's catch-all patterns."""
        wrap = self.admin_site.admin_view
        return [
            path("apps/", wrap(self.apps_view), name="usability_apps_health"),
            path("apps/<path:app_name>/", wrap(self.app_view), name="usability_app_health"),
            *super().get_urls(),
        ]

    def apps_view(self, request: HttpRequest) -> HttpResponse:
        """List every app with its counts, those with rejected metrics first."""
        span, since, until = self._span(request)
        apps = selectors.health_of_apps(who=principal_in_admin(request.user), since=since, until=until)
        context = {"apps": apps, "spans": SPANS, "span": span, "since": since, "most": ITEMS_SHOWN}
        return self.page(request, "admin/usability/apphealthcount/apps.html", "App health", **context)

    def app_view(self, request: HttpRequest, app_name: str) -> HttpResponse:
        """Show one app's rejected metrics, by hour and with advice, and its failed clicks."""
        span, since, until = self._span(request)
        if not is_id(app_name, APP_NAME_LIMIT):
            raise Http404
        who = principal_in_admin(request.user)
        try:
            health = selectors.app_health(app_name, who=who, since=since, until=until)
        except NotFound as error:
            raise Http404 from error
        refused = selectors.refusals(app_name, who=who, since=since, until=until)
        context = {
            "health": health,
            "reasons": [
                (reason, count, ADVICE.get(reason, NO_METRIC)) for reason, count in health.rejected.items()
            ],
            "refusals": refused,
            "clicks": [
                ("Dead clicks: nothing changed within 2.5 s", health.dead_clicks),
                ("Rage clicks: three in one place within a second", health.rage_clicks),
                ("Error clicks: a script failed within 0.1 s", health.error_clicks),
            ],
            "spans": SPANS,
            "span": span,
            "since": since,
        }
        return self.page(
            request, "admin/usability/apphealthcount/app.html", f"Health of {app_name}", **context
        )

    def _span(self, request: HttpRequest) -> tuple[str, Any, Any]:
        if not self.has_view_permission(request):
            raise PermissionDenied
        requested = request.GET.get("span", "")
        span = requested if requested in SPANS else DEFAULT_SPAN
        until = timezone.now()
        return span, hour_of(until - SPANS[span]), until
