"""Admin pages for frustration events, alerts, interventions, help requests and class snapshots."""

from collections.abc import Callable
from typing import Any

from django.conf import settings
from django.contrib import admin, messages
from django.db.models import QuerySet
from django.http import HttpRequest
from django.urls import reverse
from django.utils.dateparse import parse_datetime
from django.utils.html import format_html
from django.utils.timesince import timesince

from gaia_site.admin_site.row_page import RowPage
from gaia_site.admin_site.window import StepFilter, as_text
from gaia_site.keys import principal_in_admin, principal_of_user
from usability import services
from usability.admin.access_log import AccessLoggedAdmin
from usability.admin.large_tables import LargeTableAdmin
from usability.detection.kinds import SignalFamily
from usability.errors import UsabilityError
from usability.kinds import OPEN_ALERT_STATES, AlertState
from usability.models import (
    ClassroomMetricsSnapshot,
    FrustrationEvent,
    HelpRequest,
    Intervention,
    TeacherDashboardAlert,
)
from usability.portal import why
from usability.selectors.students import effect_of
from usability.templatetags import gaia


class OpenFilter(admin.SimpleListFilter):
    title = "open"
    parameter_name = "open"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        return [("yes", "open"), ("no", "closed")]

    def queryset(self, request: HttpRequest, queryset: QuerySet) -> QuerySet:
        if self.value() == "yes":
            return queryset.open()
        if self.value() == "no":
            return queryset.exclude(pk__in=queryset.open().values("pk"))
        return queryset


class StateFilter(admin.ChoicesFieldListFilter):
    """Filters by state. For an open state it adds the `open()` condition, so that few rows are searched."""

    def queryset(self, request: HttpRequest, queryset: QuerySet) -> QuerySet:
        rows = super().queryset(request, queryset)
        return rows.open() if set(self.lookup_val or ()) & set(OPEN_ALERT_STATES) else rows


def apply_to_rows(
    page: RowPage,
    request: HttpRequest,
    rows: QuerySet,
    service: Callable[..., Any],
    done: str,
    *,
    is_done: Callable[[Any], bool],
) -> None:
    """Call `service` for each row unless it `is_done`. Report the counts, and the reason for each refusal."""
    changed, wanted = 0, [row for row in rows if not is_done(row)]
    for row in wanted:
        try:
            service(row.pk, who=principal_in_admin(request.user))
            changed += 1
        except UsabilityError as refusal:
            messages.warning(request, f"{row}: {refusal.detail}")
    page.report_counts(request, done, changed=changed, already=len(rows) - len(wanted))


def numbers_in_words(details: dict[str, Any]) -> str:
    """Describe what each detector found in an episode, with the thresholds that applied."""
    parts = []
    for finding in details.get("findings", ()):
        thresholds = finding.get("thresholds", {})
        numbers = ", ".join(
            f"{name.replace('_', ' ')} {value:g}"
            + (f" (threshold {thresholds[name]:g})" if name in thresholds else "")
            for name, value in finding.get("numbers", {}).items()
        )
        detector = str(finding.get("detector", "")).replace("_", " ")
        parts.append(f"{detector}: {finding.get('reason', '')}" + (f" – {numbers}" if numbers else ""))
    return "; ".join(parts) or "–"


@admin.register(FrustrationEvent)
class FrustrationEventAdmin(AccessLoggedAdmin, LargeTableAdmin):
    look = "view_frustration"
    list_display = [
        "detected_at",
        "student_id",
        "app_name",
        "event_type",
        "severity",
        "lasted",
        "classroom",
        "resolved_by",
    ]
    list_filter = [
        OpenFilter,
        "severity",
        ("event_type", StepFilter),
        ("app_name", StepFilter),
        "detected_at",
    ]
    list_select_related = ["classroom", "resolved_by"]
    search_fields = ["student__student_id__icontains"]
    search_help_text = "All or part of a pupil's pseudonym."
    ordering = ["-detected_at"]
    actions = ["acknowledge", "resolve"]
    readonly_fields = ["lasted", "reason", "found", "explained", "stored", "by_detector"]
    fieldsets: list[tuple[str, dict[str, Any]]] = [
        (
            "Signal",
            {"fields": ["student", "app_name", "event_type", "severity", "reason", "found", "explained"]},
        ),
        ("Class and time", {"fields": ["classroom", "detected_at", "ended_at", "lasted"]}),
        (
            "Response",
            {"fields": [("acknowledged_at", "acknowledged_by"), ("resolved_at", "resolved_by")]},
        ),
        ("Detection rule", {"fields": ["by_detector", "params_version", "revision"]}),
        (
            "Technical details",
            {"fields": ["id", "created_at", "updated_at", "stored"], "classes": ["collapse"]},
        ),
    ]

    def get_fieldsets(self, request: HttpRequest, obj: FrustrationEvent | None = None) -> list[Any]:
        """Show the link to the student's portal page only to admins, who may open any student's page."""
        if settings.GAIA.teacher_dashboard_enabled and principal_of_user(request.user).is_admin:
            return self.fieldsets
        return [
            (title, {**part, "fields": [name for name in part["fields"] if name != "explained"]})
            for title, part in self.fieldsets
        ]

    def actions_for(self, request: HttpRequest, event: FrustrationEvent) -> list[str]:
        """Offer only the actions that have not been taken yet."""
        done = {"acknowledge": event.acknowledged_at, "resolve": event.resolved_at}
        return [action for action, at in done.items() if at is None]

    @admin.display(description="reason")
    def reason(self, event: FrustrationEvent) -> str:
        return str(event.details.get("reason", "–"))

    @admin.display(description="findings")
    def found(self, event: FrustrationEvent) -> str:
        return numbers_in_words(event.details)

    @admin.display(description="explanation")
    def explained(self, event: FrustrationEvent) -> str:
        if event.classroom_id is None or event.event_type == SignalFamily.REFERENCE:
            return "–"  # The portal does not show these.
        page = reverse("portal:student", args=[event.classroom_id, event.student_id])
        at = (event.alerts.order_by("created_at").first() or event).created_at
        opened_at = parse_datetime(event.details.get("opened_at", "")) or at
        if event.ended_at is not None and opened_at <= event.ended_at < at:  # over before it was stored
            at = opened_at
        return format_html('<a href="{}?why={}#why">Explain this signal</a>', page, why.link_value(at))

    @admin.display(description="details")
    def stored(self, event: FrustrationEvent) -> str:
        return as_text(event.details)

    @admin.display(description="detector")
    def by_detector(self, event: FrustrationEvent) -> str:
        return event.detector.replace("_", " ") or "created manually"

    @admin.display(description="duration")
    def lasted(self, event: FrustrationEvent) -> str:
        end = event.ended_at or event.resolved_at
        if end is None:
            return "open"
        seconds = max(0, round((end - event.detected_at).total_seconds()))
        return f"{seconds} s" if seconds < 120 else timesince(event.detected_at, end)

    @admin.action(description="Acknowledge", permissions=["act"])
    def acknowledge(self, request: HttpRequest, queryset: QuerySet) -> None:
        apply_to_rows(
            self,
            request,
            queryset,
            services.acknowledge_event,
            "acknowledged",
            is_done=lambda event: event.acknowledged_at is not None,
        )

    @admin.action(description="Resolve", permissions=["act"])
    def resolve(self, request: HttpRequest, queryset: QuerySet) -> None:
        apply_to_rows(
            self,
            request,
            queryset,
            services.resolve_event,
            "resolved",
            is_done=lambda event: event.resolved_at is not None,
        )


class InterventionInline(admin.TabularInline):
    model = Intervention
    extra = 0
    can_delete = False
    fields = ["at", "teacher", "kind", "note", "what_came_after"]
    readonly_fields = ["what_came_after"]

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        """Load the teachers in the same query."""
        return super().get_queryset(request).select_related("teacher")

    @admin.display(description="outcome")
    def what_came_after(self, intervention: Intervention) -> str:
        return effect_in_words(intervention)

    def has_add_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return False


@admin.register(TeacherDashboardAlert)
class TeacherDashboardAlertAdmin(AccessLoggedAdmin, LargeTableAdmin):
    look = "view_alert"
    list_display = [
        "created_at",
        "classroom",
        "student_id",
        "alert_type",
        "severity",
        "state",
        "interrupts",
    ]
    list_filter = [
        OpenFilter,
        "severity",
        ("state", StateFilter),
        ("alert_type", StepFilter),
        "is_interrupting",
        "created_at",
    ]
    list_select_related = ["classroom"]
    search_fields = ["student__student_id__icontains", "classroom__name__icontains"]
    search_help_text = "All or part of a pupil's pseudonym or a class name."
    ordering = ["-created_at"]
    inlines = [InterventionInline]
    readonly_fields = ["reason", "found", "held_back", "interrupts", "stored", "about", "told"]
    fieldsets = [
        ("Alert", {"fields": ["about", "app_name", "alert_type", "severity", "reason", "found"]}),
        ("Notification", {"fields": ["classroom", "told", "interrupts", "held_back"]}),
        ("Timing", {"fields": [("detected_at", "created_at")]}),
        (
            "Response",
            {
                "fields": [
                    "state",
                    ("acknowledged_at", "acknowledged_by"),
                    ("helping_at", "helping_by"),
                    ("snoozed_until", "snoozed_by"),
                    ("closed_at", "closed_by"),
                    "note",
                ]
            },
        ),
        (
            "Technical details",
            {
                "fields": ["id", "event", ("first_seq", "seq"), "updated_at", "stored"],
                "classes": ["collapse"],
            },
        ),
    ]
    actions = ["resolve", "dismiss"]

    def actions_for(self, request: HttpRequest, alert: TeacherDashboardAlert) -> list[str]:
        """Offer no actions once the alert is closed."""
        return self.actions if alert.is_open else []

    @admin.display(description="interrupts", ordering="is_interrupting")
    def interrupts(self, alert: TeacherDashboardAlert) -> str:
        """Use words instead of Django's red cross, because it is normal for an alert not to interrupt."""
        return "interrupts the teacher" if alert.is_interrupting else "in the list only"

    @admin.display(description="pupil")
    def about(self, alert: TeacherDashboardAlert) -> str:
        return alert.student_id or "the whole class"

    @admin.display(description="teachers")
    def told(self, alert: TeacherDashboardAlert) -> str:
        return f"only {alert.teacher}" if alert.teacher_id else "all teachers of the class"

    @admin.display(description="reason")
    def reason(self, alert: TeacherDashboardAlert) -> str:
        return str(alert.details.get("reason", "–"))

    @admin.display(description="findings")
    def found(self, alert: TeacherDashboardAlert) -> str:
        return numbers_in_words(alert.details)

    @admin.display(description="why it did not interrupt")
    def held_back(self, alert: TeacherDashboardAlert) -> str:
        why = "" if alert.is_interrupting else alert.details.get("held_back")
        return str(why or "–").replace("_", " ")

    @admin.display(description="details")
    def stored(self, alert: TeacherDashboardAlert) -> str:
        return as_text(alert.details)

    @admin.action(description="Resolve", permissions=["act"])
    def resolve(self, request: HttpRequest, queryset: QuerySet) -> None:
        apply_to_rows(
            self,
            request,
            queryset,
            services.resolve_alert,
            "resolved",
            is_done=lambda alert: alert.state == AlertState.RESOLVED,
        )

    @admin.action(description="Dismiss as not a problem", permissions=["act"])
    def dismiss(self, request: HttpRequest, queryset: QuerySet) -> None:
        apply_to_rows(
            self,
            request,
            queryset,
            services.dismiss_alert,
            "dismissed",
            is_done=lambda alert: alert.state == AlertState.DISMISSED,
        )


@admin.register(Intervention)
class InterventionAdmin(AccessLoggedAdmin, LargeTableAdmin):
    look = "view_intervention"
    lists_free_text = True
    list_display = ["at", "teacher", "kind", "student", "verdict", "note"]
    list_filter = [("kind", StepFilter), "at"]
    list_select_related = ["teacher", "alert"]
    search_fields = ["alert__student_id", "teacher__username__icontains"]
    search_help_text = "A pupil's exact pseudonym, or the name of a teacher."
    ordering = ["-at"]

    readonly_fields = ["student", "before_and_after", "without_help", "stored"]
    fieldsets = [
        ("Intervention", {"fields": ["student", "teacher", "kind", "note", "at"]}),
        (
            "Outcome",
            {
                "fields": ["before_and_after", "without_help"],
                "description": "An improvement does not prove that the help worked. Teachers help when things are "
                "at their worst, which usually improves anyway.",
            },
        ),
        ("Technical details", {"fields": ["id", "alert", "stored"], "classes": ["collapse"]}),
    ]

    def student_id_of(self, row: Intervention) -> str | None:
        return row.alert.student_id

    @admin.display(description="pupil")
    def student(self, intervention: Intervention) -> str:
        return intervention.alert.student_id or "whole class"

    @admin.display(description="outcome")
    def verdict(self, intervention: Intervention) -> str:
        found = effect_of(intervention)
        return gaia.verdict(found) if found else "not measured yet"

    @admin.display(description="before and after")
    def before_and_after(self, intervention: Intervention) -> str:
        return effect_in_words(intervention)

    @admin.display(description="compared with no help")
    def without_help(self, intervention: Intervention) -> str:
        found = effect_of(intervention)
        return (gaia.beside_unhelped(found) if found else "") or "–"

    @admin.display(description="effect")
    def stored(self, intervention: Intervention) -> str:
        return as_text(intervention.effect)


def format_mean(mean: float | None) -> str:
    """Format a mean with two decimals, and None as a dash."""
    return "–" if mean is None else f"{mean:.2f}"


def effect_in_words(intervention: Intervention) -> str:
    """Describe the measured effect of an intervention, with its counts."""
    found = effect_of(intervention)
    return gaia.in_words(found) if found else "not measured yet"


@admin.register(HelpRequest)
class HelpRequestAdmin(AccessLoggedAdmin, LargeTableAdmin):
    look = "view_help_request"
    list_display = ["requested_at", "student_id", "app_name", "classroom", "state"]
    list_filter = [("app_name", StepFilter), "requested_at"]
    list_select_related = ["classroom", "alert"]
    search_fields = ["student__student_id__icontains"]
    search_help_text = "All or part of a pupil's pseudonym."
    ordering = ["-requested_at"]


@admin.register(ClassroomMetricsSnapshot)
class ClassroomMetricsSnapshotAdmin(LargeTableAdmin):
    list_display = [
        "window_start",
        "classroom",
        "app_name",
        "student_count",
        "active_count",
        "struggling_student_count",
        "frustration",
        "satisfaction",
    ]
    list_filter = [("app_name", StepFilter), "window_end"]
    list_select_related = ["classroom"]
    search_fields = ["classroom__name__icontains"]
    ordering = ["-window_end"]
    readonly_fields = ["frustration", "satisfaction", "stored"]
    fieldsets = [
        ("Window", {"fields": ["classroom", "app_name", ("window_start", "window_end")]}),
        ("Pupils", {"fields": [("student_count", "active_count", "struggling_student_count")]}),
        ("Signals and ratings", {"fields": ["frustration", "satisfaction"]}),
        (
            "Rates",
            {"fields": [("error_rate", "hint_rate"), ("correction_rate", "completion_rate")]},
        ),
        ("Technical details", {"fields": ["id", "updated_at", "stored"], "classes": ["collapse"]}),
    ]

    @admin.display(description="mean severity, 0 to 4")
    def frustration(self, snapshot: ClassroomMetricsSnapshot) -> str:
        return format_mean(snapshot.average_frustration_level)

    @admin.display(description="mean rating, 1 to 5")
    def satisfaction(self, snapshot: ClassroomMetricsSnapshot) -> str:
        return format_mean(snapshot.average_satisfaction_rating)

    @admin.display(description="counts")
    def stored(self, snapshot: ClassroomMetricsSnapshot) -> str:
        return as_text(snapshot.snapshot_data)
