"""Admin pages for back-tests: request one, follow its run, and save its parameters as a profile version.

The admin only queues a back-test. It runs in a process beside a detection worker.
"""

import datetime as dt
import json
from contextlib import suppress
from typing import Any
from uuid import UUID

from django import forms
from django.conf import settings
from django.contrib import admin, messages
from django.contrib.admin.models import LogEntry
from django.core.exceptions import PermissionDenied
from django.db import transaction
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.shortcuts import render
from django.urls import path, reverse
from django.utils import timezone
from django.utils.dateparse import parse_datetime
from django_htmx.http import HttpResponseClientRedirect

from gaia_site.admin_site.window import Window, distinct_values
from gaia_site.keys import principal_in_admin
from usability.admin.background import why_nothing_runs
from usability.admin.class_choices import CLASSES, ClassChoices, label_of
from usability.admin.profiles import warn_of_lost_changes
from usability.backtest import queue
from usability.backtest.spec import BackTestSpec, SpecError, from_json, make_spec, parameters
from usability.errors import UsabilityError
from usability.kinds import ProfileState, RunState
from usability.models import App, BackTest, ClassroomMetricsSnapshot, DetectorProfile
from usability.policies import PRESETS
from usability.portal import why, words
from usability.services.profiles import classes_not_reached, made_active_since, save_candidate

MOMENT = "%Y-%m-%dT%H:%M"
# By this long after an episode has opened, its metrics have usually arrived. Closing takes longer (10 s by
# default).
JUST_OPENED = dt.timedelta(seconds=4)
# Maps the field names in a `SpecError` to those of the form.
FIELDS = {
    "classroom": "classrooms",
    "set": "changes",
    "since": "since",
    "until": "until",
    "profile": "profile",
}


def moment_field(label: str) -> forms.DateTimeField:
    """Return a field for a UTC time that uses the browser's `datetime-local` control."""
    return forms.DateTimeField(
        label=label,
        input_formats=[MOMENT, "%Y-%m-%dT%H:%M:%S"],
        widget=forms.DateTimeInput(attrs={"type": "datetime-local"}, format=MOMENT),
    )


class BackTestForm(forms.ModelForm):
    """A request for a back-test: which metrics to replay, and with which parameters."""

    classrooms = ClassChoices(
        CLASSES.filter(is_archived=False),
        label="Classes",
        help_text="Hold Ctrl, or Command on a Mac, to select more than one.",
        widget=forms.SelectMultiple(attrs={"size": 6}),
    )
    app_name = forms.ChoiceField(label="App", required=False)
    since = moment_field("Since (UTC)")
    until = moment_field("Until (UTC)")
    profile = forms.ChoiceField(
        label="Based on",
        required=False,
        help_text="The parameters to which the changes below are applied.",
    )
    changes = forms.CharField(
        label="Changes",
        required=False,
        widget=forms.Textarea(attrs={"rows": 5, "class": "vLargeTextField mono", "spellcheck": "false"}),
        help_text="One per line, such as error_streak.warn=4. All parameters are listed below.",
    )

    class Meta:
        model = BackTest
        fields: list[str] = []

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # An app need not be registered to report or to have a profile. Snapshots name the apps that classes
        # have used, and unlike the metrics they are indexed by app.
        used = distinct_values(ClassroomMetricsSnapshot._meta.get_field("app_name"))
        tuned = DetectorProfile.objects.exclude(app_name="").order_by().values_list("app_name", flat=True)
        apps = sorted({*used, *App.objects.order_by().values_list("name", flat=True).union(tuned)})
        self.fields["app_name"].choices = [("", "every app"), *((name, name) for name in apps)]
        self.fields["profile"].choices = [
            ("", "each class's current parameters"),
            *((name, f"preset: {words.PRESETS[name][0]}") for name in PRESETS),
            *(
                (str(row.pk), f"{row} ({row.get_state_display()})")
                for row in _offered_profiles(self["profile"].value())
            ),
        ]
        now = timezone.now().replace(second=0, microsecond=0)
        self.fields["since"].initial = now - dt.timedelta(days=7)
        self.fields["until"].initial = now

    def clean(self) -> dict[str, Any]:
        """Build the back-test's request (its `wish`), and attach each error to its form field."""
        found = super().clean() or self.cleaned_data
        if self.errors:
            return found
        try:
            self.instance.wish = make_spec(
                classrooms=[str(one.pk) for one in found["classrooms"]],
                since=found["since"],
                until=found["until"],
                app_name=found["app_name"],
                profile=found["profile"],
                changes=found["changes"].splitlines(),
            ).as_json()
        except SpecError as wrong:
            for field, message in wrong.errors:
                self.add_error(FIELDS[field], message)
        return found


def _offered_profiles(named: str | None) -> list[DetectorProfile]:
    """Return the profiles to offer: those not retired, plus the one with the id `named`, whatever its state."""
    rows = DetectorProfile.objects.select_related("classroom")
    found = list(
        rows.exclude(state=ProfileState.RETIRED).order_by("app_name", "classroom__name", "-version")[:200]
    )
    with suppress(ValueError):
        found += [row for row in rows.filter(pk=UUID(named or "")) if row not in found]
    return found


@admin.register(BackTest)
class BackTestAdmin(Window):
    """Queues back-tests and shows their progress and results."""

    list_display = ["created_at", "created_by", "what", "changes_in_words", "state", "outcome"]
    list_filter = ["state", "created_at"]
    list_select_related = ["created_by"]
    ordering = ["-created_at"]
    form = BackTestForm
    add_form_template = "admin/usability/backtest/ask.html"
    change_form_template = "admin/usability/backtest/result.html"
    fieldsets = [
        ("Metrics", {"fields": ["classrooms", "app_name", ("since", "until")]}),
        ("Parameters", {"fields": ["profile", "changes"]}),
    ]

    def has_add_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm("usability.add_backtest")

    def get_urls(self) -> list[Any]:
        """Add the URLs of the progress fragment, of cancelling, and of saving the tested parameters."""
        view = self.admin_site.admin_view
        return [
            path("<uuid:key>/state/", view(self.state_view), name="usability_backtest_state"),
            path("<uuid:key>/cancel/", view(self.cancel_view), name="usability_backtest_cancel"),
            path("<uuid:key>/save/", view(self.save_view), name="usability_backtest_save"),
            *super().get_urls(),
        ]

    def add_view(
        self, request: HttpRequest, form_url: str = "", extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the form, with all parameters listed below it."""
        context = {"title": "New back-test", "parameters": parameters(), **(extra_context or {})}
        return super().add_view(request, form_url, context)

    def save_model(self, request: HttpRequest, obj: BackTest, form: Any, change: bool) -> None:  # noqa: FBT001
        """Queue the back-test instead of saving `obj` directly."""
        row = queue.ask(from_json(obj.wish), who=principal_in_admin(request.user))
        obj.pk, obj.created_by = row.pk, row.created_by
        obj._state.adding = False

    def _redirect_with_error(self, request: HttpRequest, refusal: UsabilityError) -> HttpResponse:
        """Leave the form and show the error."""
        messages.error(request, refusal.detail)
        return HttpResponseRedirect(self.list_or_index_address(request))

    def changeform_view(
        self,
        request: HttpRequest,
        object_id: str | None = None,
        form_url: str = "",
        extra_context: dict[str, Any] | None = None,
    ) -> HttpResponse:
        """Show the form for a new back-test, or the result page of an existing one."""
        if object_id is not None:
            return self.result_view(request, object_id)
        try:
            return super().changeform_view(request, object_id, form_url, extra_context)
        except UsabilityError as refusal:
            return self._redirect_with_error(request, refusal)

    def response_add(
        self, request: HttpRequest, obj: BackTest, post_url_continue: str | None = None
    ) -> HttpResponse:
        """Redirect to the page of the new back-test, if the user may view it."""
        if not self.has_view_permission(request):
            messages.warning(
                request, "Queued. To see the result, you need the permission “Can view back-test”."
            )
            return HttpResponseRedirect(reverse("admin:index"))
        return HttpResponseRedirect(reverse("admin:usability_backtest_change", args=[obj.pk]))

    def result_view(self, request: HttpRequest, object_id: str) -> HttpResponse:
        """Show the back-test's progress or its result."""
        try:
            key = UUID(object_id)
        except ValueError:
            raise Http404(object_id) from None
        row = self._row(request, key)
        return self.page(
            request,
            "admin/usability/backtest/result.html",
            str(row).capitalize(),
            may_cancel=_may_cancel(request, row),
            **_result_context(row),
        )

    def state_view(self, request: HttpRequest, key: UUID) -> HttpResponse:
        """Render the part of the result page that is polled during the run."""
        if (row := self._row_if_any(request, key)) is None:  # it was cancelled
            return HttpResponseClientRedirect(self.list_or_index_address(request))
        return render(request, "admin/usability/backtest/_state.html", _result_context(row))

    def cancel_view(self, request: HttpRequest, key: UUID) -> HttpResponse:
        """Cancel an unfinished back-test, which deletes it."""
        if request.method != "POST":
            return _back_after_sign_in(request, key)
        if (row := self._row_if_any(request, key)) is None:  # as after a double click
            return HttpResponseRedirect(self.list_or_index_address(request))
        if not _may_cancel(request, row):
            raise PermissionDenied
        try:
            with transaction.atomic():
                queue.cancel(row)
                self.log_deletions(request, [row])
        except UsabilityError as refusal:
            return self._redirect_with_error(request, refusal)
        messages.success(request, f"The {row} was cancelled.")
        return HttpResponseRedirect(self.list_or_index_address(request))

    def save_view(self, request: HttpRequest, key: UUID) -> HttpResponse:
        """Save the tested parameters as a new profile version."""
        if request.method != "POST":
            return _back_after_sign_in(request, key)
        row = self._row(request, key)
        back = HttpResponseRedirect(reverse("admin:usability_backtest_change", args=[key]))
        if not request.user.has_perm("usability.add_detectorprofile"):
            messages.error(request, "You do not have permission to create profiles.")
            return back
        spec, classroom_id = from_json(row.wish), request.POST.get("classroom", "")
        base = _base_version(spec, classroom_id)
        try:
            with transaction.atomic():
                newer = base and made_active_since(base.created_at, base.classroom, base.app_name)
                version = save_candidate(
                    spec,
                    who=principal_in_admin(request.user),
                    classroom_id=classroom_id or None,
                    state=request.POST.get("state", ProfileState.DRAFT),
                    note=request.POST.get("note", "").replace("\0", ""),
                )
                saved = f"Saved as {version} ({version.get_state_display()})."
                # A double click saves once.
                if not LogEntry.objects.filter(object_id=str(row.pk), change_message=saved).exists():
                    self.log_change(request, row, saved)
        except UsabilityError as refusal:
            messages.error(request, refusal.detail)
            return back
        messages.success(request, f"Saved: {version}, {version.get_state_display()}.")
        if not classroom_id:
            _warn_of_classes_not_reached(request, spec)
        if base and version.is_active and version != newer:
            warn_of_lost_changes(request, retired=newer, written=base)
        if not self.admin_site.get_model_admin(DetectorProfile).has_view_permission(request):
            return back
        return HttpResponseRedirect(reverse("admin:usability_detectorprofile_change", args=[version.pk]))

    def _row(self, request: HttpRequest, key: UUID) -> BackTest:
        if (row := self._row_if_any(request, key)) is None:
            raise Http404(key)
        return row

    def _row_if_any(self, request: HttpRequest, key: UUID) -> BackTest | None:
        if not self.has_view_permission(request):
            raise Http404
        return BackTest.objects.select_related("created_by").filter(pk=key).first()

    @admin.display(description="scope")
    def what(self, row: BackTest) -> str:
        count = len(row.wish["classrooms"])
        return f"{count} {'class' if count == 1 else 'classes'}, {row.wish['since'][:10]} to {row.wish['until'][:10]}"

    @admin.display(description="changes")
    def changes_in_words(self, row: BackTest) -> str:
        parts = [f"{name}={json.dumps(value)}" for name, value in row.wish["changes"][:3]]
        more = len(row.wish["changes"]) - 3
        return ", ".join(parts) + (f" and {more} more" if more > 0 else "") or "none"

    @admin.display(description="outcome")
    def outcome(self, row: BackTest) -> str:
        if row.result is None:
            return row.error or "–"
        if not row.result["metrics"]:
            return "no metrics"
        found = row.result["difference"]
        return f"{found['new']} new, {found['lost']} lost, {found['moved']} moved"


def _back_after_sign_in(request: HttpRequest, key: UUID) -> HttpResponse:
    """Return to the result page. After an expired login, signing in leads to the form's address, with a GET."""
    messages.warning(request, "Nothing was changed. If you had to sign in again, repeat your last step.")
    return HttpResponseRedirect(reverse("admin:usability_backtest_change", args=[key]))


def _warn_of_classes_not_reached(request: HttpRequest, spec: BackTestSpec) -> None:
    """Name the tested classes in which a version for every class has no effect, although the result counts them."""
    if names := ", ".join(map(label_of, CLASSES.filter(pk__in=classes_not_reached(spec)))):
        messages.warning(
            request,
            f"It does not apply in these classes, which have their own profile: {names}. Save it for each one.",
        )


def _base_version(spec: BackTestSpec, classroom_id: str) -> DetectorProfile | None:
    """Return the stored version that `spec` is based on, if it is for the same app and this class ("" for all)."""
    if not spec.has_stored_profile:
        return None
    row = DetectorProfile.objects.filter(pk=spec.profile, app_name=spec.app_name).first()
    return row if row and str(row.classroom_id or "") == classroom_id else None


FAMILY_ORDER = tuple(words.FAMILIES)


def _may_cancel(request: HttpRequest, row: BackTest) -> bool:
    return row.created_by == request.user or request.user.has_perm("usability.delete_backtest")


def _result_context(row: BackTest) -> dict[str, Any]:
    """Return the template context for the result page and its fragment."""
    spec = row.wish
    names = {str(one.pk): label_of(one) for one in CLASSES.filter(pk__in=spec["classrooms"])}
    context: dict[str, Any] = {
        "row": row,
        "is_unfinished": row.state in queue.UNFINISHED,
        "why_nothing_runs": why_nothing_runs() if row.state == RunState.QUEUED else "",
        "since": parse_datetime(spec["since"]),
        "until": parse_datetime(spec["until"]),
        "classrooms": names.items(),
        "profile": _base_in_words(spec["profile"]),
        "changes": [(name, json.dumps(value)) for name, value in spec["changes"]],
        "percent": round(100 * row.metrics_done / row.metrics_total) if row.metrics_total else 0,
    }
    if row.result is not None:
        result = row.result
        families = sorted(
            result["present"]["by_family"].keys() | result["candidate"]["by_family"].keys(),
            key=lambda name: (FAMILY_ORDER.index(name) if name in FAMILY_ORDER else 99, name),
        )
        context |= {
            "result": result,
            "classes": [one | {"name": names.get(one["id"], one["name"])} for one in result["classes"]],
            "families": [
                (
                    words.family(name),
                    result["present"]["by_family"].get(name, 0),
                    result["candidate"]["by_family"].get(name, 0),
                )
                for name in families
            ],
            "examples": [
                (kind, title, [_example_context(one) for one in result["examples"][kind]])
                for kind, title in (
                    ("new", "New: only the candidate raises these"),
                    ("lost", "Lost: only the current parameters raise these"),
                    ("moved", "Moved: raised earlier or later, by more than the hold time"),
                )
            ],
        }
    return context


def _base_in_words(profile: str) -> str:
    """Name what a back-test is based on: a preset, the stored version with this id, or nothing."""
    if not profile:
        return "the current parameters"
    if profile in words.PRESETS:
        return str(words.PRESETS[profile][0])
    return str(DetectorProfile.objects.filter(pk=profile).first() or "a version that has been deleted")


def _example_context(example: dict[str, Any]) -> dict[str, Any]:
    """Add to an example its parsed time, its family's display name and a link to the student's page then."""
    at = parse_datetime(example["at"])
    link = ""
    if settings.GAIA.teacher_dashboard_enabled and example["student_id"] and at is not None:
        link = reverse("portal:student", args=[example["classroom"], example["student_id"]])
        link += f"?until={at + dt.timedelta(minutes=10):%Y-%m-%dT%H:%M:%SZ}"
        link += f"&why={why.link_value(at + JUST_OPENED)}#why"
    return {**example, "moment": at, "family_words": words.family(example["family"]), "link": link}
