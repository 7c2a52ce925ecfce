"""Admin pages for detector profiles.

A profile version is immutable. Only its state changes, between draft, shadow, active and retired.
"""

import datetime as dt
import json
import re
from typing import Any, cast
from urllib.parse import urlencode

from django import forms
from django.contrib import admin, messages
from django.core.exceptions import ValidationError
from django.db import transaction
from django.db.models import Max, Q, QuerySet, Sum
from django.db.models.functions import TruncDate
from django.http import HttpRequest, HttpResponse, QueryDict
from django.urls import reverse
from django.urls.converters import UUIDConverter
from django.utils import timezone
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString

from gaia_site.admin_site.row_page import RelatedLink
from gaia_site.admin_site.window import Window
from gaia_site.api.bodies import decode_json
from gaia_site.keys import principal_in_admin
from gaia_site.problems import Problem
from usability.admin.app_filter import AppFilter
from usability.admin.background import why_nothing_runs
from usability.admin.class_choices import CLASSES, ClassChoice
from usability.admin.quiet_hours import DAYS, QuietHoursField
from usability.backtest.shadow import classrooms_of
from usability.backtest.spec import Parameter, parameters
from usability.detection.policy import ALERTS_LIMIT, DEFAULT, InvalidProfile, to_dict
from usability.errors import UsabilityError
from usability.kinds import ProfileState
from usability.models import DetectorProfile, ShadowCount, valid_id
from usability.policies import profile_of
from usability.selectors.settings import quiet_in_words
from usability.selectors.signals import name_of
from usability.services.profiles import made_active_since, save_version, set_state

SHADOW_DAYS = 14
# The budget and quiet hours stored in an app's profile have no effect.
OF_THE_CLASS = "as set for the class"


class PrettyJSON(json.JSONEncoder):
    """A JSON encoder that indents and sorts keys, for editing by hand."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs |= {"indent": 2, "sort_keys": True}
        super().__init__(*args, **kwargs)


class StrictJSON(json.JSONDecoder):
    """A JSON decoder with the API's limits, which raises the only error that Django's form field handles."""

    def decode(self, s: str, *args: Any, **kwargs: Any) -> Any:
        """Reject what could not be copied, shown again or stored, such as deep nesting or a lone surrogate."""
        try:
            return decode_json(s.encode())
        except Problem as problem:
            raise json.JSONDecodeError(re.sub(r"^body(: |\.)", "", problem.detail), s, 0) from problem


class ParametersField(forms.JSONField):
    """A JSON field whose error includes the decoder's reason, which Django drops."""

    def to_python(self, value: Any) -> Any:
        """Decode the text."""
        try:
            return super().to_python(value)
        except ValidationError as invalid:
            reason = cast("json.JSONDecodeError", invalid.__context__).msg
            raise ValidationError([invalid, reason]) from invalid


class ProfileForm(forms.ModelForm):
    """A new profile version, validated as detection would validate it."""

    data: QueryDict

    class Meta:
        model = DetectorProfile
        fields = [
            *("classroom", "app_name", "state", "note"),
            *("alerts_per_10_min", "alert_burst", "quiet_hours", "parameters"),
        ]

    alerts_per_10_min = DetectorProfile._meta.get_field("alerts_per_10_min").formfield(
        min_value=0, max_value=ALERTS_LIMIT
    )
    alert_burst = DetectorProfile._meta.get_field("alert_burst").formfield(max_value=ALERTS_LIMIT)
    parameters = ParametersField(
        required=False,
        encoder=PrettyJSON,
        decoder=StrictJSON,
        initial=dict,
        widget=forms.Textarea(attrs={"rows": 14, "class": "vLargeTextField mono", "spellcheck": "false"}),
        help_text=(
            'Values that differ from the defaults: {"error_streak": {"warn": 4}}, or by section: {"detectors": {…},'
            ' "episodes": {"hold_s": 40}}. All parameters are listed below.'
        ),
    )
    quiet_hours = QuietHoursField(
        required=False,
        label="No interruptions",
        help_text=(
            "In the school’s time zone. If “until” is not later than “From”, it is on the next day. For whole"
            " days, enter 00:00 twice. A line without times is ignored."
        ),
    )
    opened_at = forms.DateTimeField(required=False, widget=forms.HiddenInput)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.initial["opened_at"] = timezone.now().isoformat()
        if "classroom" in self.fields:
            offered = Q(is_archived=False)
            # Also offer the preselected class if it is archived. Otherwise the browser would fall back to the
            # first option, "every class".
            named = str(self.data.get("classroom") or self.initial.get("classroom"))
            if re.fullmatch(UUIDConverter.regex, named):
                offered |= Q(pk=named)
            self.fields["classroom"] = ClassChoice(
                CLASSES.filter(offered), required=False, label="Class", empty_label="every class"
            )
        if "state" in self.fields:
            self.fields["state"].choices = [
                (one.value, one.label) for one in ProfileState if one != ProfileState.RETIRED
            ]
            self.fields["state"].initial = ProfileState.DRAFT

    def clean_app_name(self) -> str:
        """Require a valid app name, or none."""
        if name := self.cleaned_data["app_name"]:
            valid_id(name)
        return name

    def clean_parameters(self) -> dict[str, Any]:
        """Require a JSON object, which is empty if all parameters have their defaults."""
        found = self.cleaned_data["parameters"] or {}
        if not isinstance(found, dict):
            raise ValidationError('Enter a JSON object, such as {"error_streak": {"warn": 4}}.')
        if found.keys() & {"budget", "quiet_hours"}:
            raise ValidationError("Budget and quiet hours are set in the fields above.")
        if ignored := found.keys() & {"preset", "name", "version"}:  # `profile_of` ignores these
            raise ValidationError(f"{min(ignored)}: is not a parameter")
        return found

    def clean(self) -> dict[str, Any]:
        """Validate the whole profile, and reject it once if another version became active since the form opened."""
        found = super().clean() or self.cleaned_data
        if self.errors:
            return found
        row = DetectorProfile(**{name: found[name] for name in ProfileForm.Meta.fields if name in found})
        try:
            profile_of(row)
        except InvalidProfile as wrong:
            for place, message in wrong.errors:
                self.add_error("parameters", f"{'.'.join(place) or 'profile'}: {message}")
        opened_at = found["opened_at"]
        if opened_at and (newer := made_active_since(opened_at, row.classroom, row.app_name)):
            self.data = self.data.copy()
            self.data["opened_at"] = newer.state_at.isoformat()  # so that the next save goes through
            words = "Nothing was saved: {} since this form was opened. Copy any of its changes that you want to keep, and save again."
            raise ValidationError(format_html(words, _activation_link(newer)))
        return found


@admin.register(DetectorProfile)
class DetectorProfileAdmin(Window):
    """Lists profile versions with their states, their authors and what they would have raised in shadow."""

    list_display = [
        *("place", "version", "state", "state_at", "budget", "created_by", "note"),
    ]
    list_display_links = ["place"]
    list_filter = ["state", ("app_name", AppFilter)]
    list_select_related = ["classroom", "created_by"]
    search_fields = ["app_name__icontains", "classroom__name__icontains", "note__icontains"]
    form = ProfileForm
    add_form_template = "admin/usability/detectorprofile/add.html"
    actions = ["put_in_shadow", "make_active", "retire"]

    def has_add_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm("usability.add_detectorprofile")

    def get_fieldsets(self, request: HttpRequest, obj: DetectorProfile | None = None) -> list[Any]:
        """Return the form's fields for a new version, or a read-only description of an existing one."""
        if obj is None:
            return [
                ("Where it applies", {"fields": ["classroom", "app_name", "state", "note", "opened_at"]}),
                (
                    "Alert budget",
                    {
                        "fields": [("alerts_per_10_min", "alert_burst")],
                        "description": "Budget and quiet hours apply to a whole class. They have no effect in a profile for one app.",
                    },
                ),
                ("Quiet hours", {"fields": ["quiet_hours"]}),
                ("Parameters", {"fields": ["parameters"]}),
            ]
        return [
            ("Where it applies", {"fields": ["place", ("state", "state_at", "state_by"), "note"]}),
            ("Created", {"fields": [("created_by", "created_at")]}),
            ("Alert budget and quiet hours", {"fields": ["budget", "quiet"]}),
            ("Differences from the defaults", {"fields": ["differences"]}),
            (f"Shadow results (latest {SHADOW_DAYS} days)", {"fields": ["shadow"]}),
            ("Technical details", {"fields": ["parameters"], "classes": ["collapse"]}),
        ]

    def get_readonly_fields(self, request: HttpRequest, obj: DetectorProfile | None = None) -> list[str]:
        """Add the computed fields that describe an existing version."""
        if obj is None:
            return []
        return ["place", "budget", "quiet", "differences", "shadow"]

    def get_changeform_initial_data(self, request: HttpRequest) -> dict[str, Any]:
        """Prefill the form from the version named by the `from` query parameter."""
        initial = super().get_changeform_initial_data(request)
        row = _copied_version(request)
        if row is None:
            return initial
        initial |= {
            name: getattr(row, name)
            for name in ("app_name", "alerts_per_10_min", "alert_burst", "parameters")
        }
        # A period stored without days applies on every day.
        quiet_hours = [{**one, "days": one.get("days") or list(DAYS)} for one in row.quiet_hours]
        return {**initial, "classroom": row.classroom_id, "quiet_hours": quiet_hours}

    def add_view(
        self, request: HttpRequest, form_url: str = "", extra_context: dict[str, Any] | None = None
    ) -> HttpResponse:
        """Show the form, with all parameters listed below it."""
        return super().add_view(request, form_url, {"parameters": _parameters(), **(extra_context or {})})

    def save_model(self, request: HttpRequest, obj: DetectorProfile, form: Any, change: bool) -> None:  # noqa: FBT001
        """Save through the service, which assigns the next version number for the class and app."""
        names = ("alerts_per_10_min", "alert_burst", "quiet_hours", "parameters")
        copied = _copied_version(request)
        base = (
            copied
            if copied and (copied.classroom, copied.app_name) == (obj.classroom, obj.app_name)
            else None
        )
        newer = base and made_active_since(base.created_at, base.classroom, base.app_name)
        version = save_version(
            who=principal_in_admin(request.user),
            classroom=obj.classroom,
            app_name=obj.app_name,
            state=obj.state,
            note=obj.note,
            changes={name: getattr(obj, name) for name in names},
            copied_from=copied,
        )
        if base and version.is_active:
            warn_of_lost_changes(request, retired=newer, written=base)
        obj.pk, obj.version, obj.created_by = version.pk, version.version, version.created_by
        obj._state.adding = False

    # ------------------------------------------------------------ states

    def actions_for(self, request: HttpRequest, row: DetectorProfile) -> list[str]:
        """Offer the moves to every other state. An active version can only be retired."""
        if row.is_active:
            return ["retire"]
        leads_to = {
            "put_in_shadow": ProfileState.SHADOW,
            "make_active": ProfileState.ACTIVE,
            "retire": ProfileState.RETIRED,
        }
        return [action for action, state in leads_to.items() if state != row.state]

    def related_links(self, request: HttpRequest, row: DetectorProfile) -> list[RelatedLink]:
        """Link to the forms for a new version and for a back-test, prefilled from this version."""
        tried = urlencode({"profile": row.pk, "classrooms": row.classroom_id or "", "app_name": row.app_name})
        links = {
            "detectorprofile": RelatedLink(
                "New version from this one", f"{reverse('admin:usability_detectorprofile_add')}?from={row.pk}"
            ),
            "backtest": RelatedLink("Run a back-test", f"{reverse('admin:usability_backtest_add')}?{tried}"),
        }
        return [link for model, link in links.items() if request.user.has_perm(f"usability.add_{model}")]

    @admin.action(
        description="Put in shadow: count what it would raise, and retire the previous shadow",
        permissions=["add"],
    )
    def put_in_shadow(self, request: HttpRequest, queryset: QuerySet) -> None:
        self._move(request, queryset, ProfileState.SHADOW)

    @admin.action(description="Make active: takes effect within seconds", permissions=["add"])
    def make_active(self, request: HttpRequest, queryset: QuerySet) -> None:
        self._move(request, queryset, ProfileState.ACTIVE)

    @admin.action(description="Retire", permissions=["add"])
    def retire(self, request: HttpRequest, queryset: QuerySet) -> None:
        self._move(request, queryset, ProfileState.RETIRED)

    def _move(self, request: HttpRequest, queryset: QuerySet, state: ProfileState) -> None:
        for row in queryset.order_by("version"):  # Of several in one scope, the newest stays.
            try:
                with transaction.atomic():
                    newer = made_active_since(row.created_at, row.classroom, row.app_name)
                    row.refresh_from_db()  # Moving an earlier row may have retired this one.
                    if row.state == state:
                        messages.info(request, f"{row} was already {row.get_state_display()}.")
                        continue
                    moved = set_state(row.pk, state, who=principal_in_admin(request.user))
                    self.log_change(request, moved, f"State: {moved.get_state_display()}.")
            except UsabilityError as refusal:
                messages.error(request, refusal.detail)
                continue
            messages.success(request, f"{moved}: {moved.get_state_display()}.")
            if moved.is_active:
                warn_of_lost_changes(request, retired=newer, written=moved)

    # ------------------------------------------------------------ displayed fields

    @admin.display(description="applies to", ordering="classroom__name")
    def place(self, row: DetectorProfile) -> str:
        where = row.classroom.name if row.classroom else "every class"
        return f"{where}, {row.app_name or 'every app'}"

    @admin.display(description="alert budget")
    def budget(self, row: DetectorProfile) -> str:
        if row.app_name:
            return OF_THE_CLASS
        burst = row.alert_burst if row.alerts_per_10_min > 0 else 0  # as in `profile_of`
        return f"{row.alerts_per_10_min:g} in 10 min, {burst} at once"

    @admin.display(description="quiet hours")
    def quiet(self, row: DetectorProfile) -> str:
        return OF_THE_CLASS if row.app_name else quiet_in_words(row.quiet_hours) or "none"

    @admin.display(description="differences")
    def differences(self, row: DetectorProfile) -> SafeString | str:
        try:
            found = to_dict(profile_of(row))
        except InvalidProfile as wrong:
            return f"This profile is invalid: {wrong}"
        named = {**found["detectors"], "episodes": found["episodes"], "class_stuck": found["class_stuck"]}
        parts = [
            f"{one.name} is {json.dumps(value)} (default {json.dumps(one.default)})"
            for one in _parameters()
            if (value := _parameter_value(named, one.name)) != one.default
        ]
        if found["late_s"] != DEFAULT.late_s:
            parts.append(f"late_s is {found['late_s']} (default {DEFAULT.late_s})")
        if not parts:
            return "None. All parameters have their default values."
        return format_html("<ul>{}</ul>", format_html_join("", "<li>{}</li>", ((one,) for one in parts)))

    @admin.display(description="daily counts")
    def shadow(self, row: DetectorProfile) -> SafeString | str:
        days = _shadow_days(row)
        if not days:
            return _why_no_counts(row)
        lines = format_html_join(
            "",
            "<li>{}: would have raised {} ({} interrupting);"
            " the current parameters would have raised {} ({} interrupting)</li>",
            (
                (day["day"], day["raised"], day["interrupting"], day["present"], day["present_interrupting"])
                for day in days
            ),
        )
        return format_html("<ul>{}</ul>", lines)


def _copied_version(request: HttpRequest) -> DetectorProfile | None:
    """Return the version named by the `from` query parameter, which the form keeps when it is submitted."""
    key = request.GET.get("from", "")
    return DetectorProfile.objects.filter(pk=key).first() if re.fullmatch(UUIDConverter.regex, key) else None


def _why_no_counts(row: DetectorProfile) -> str:
    if row.state != ProfileState.SHADOW:
        return "None. This version is not in shadow."
    if not classrooms_of(row):
        return "None. This version applies in no class: each is archived or has its own profile."
    if why := why_nothing_runs():
        return f"None. {why}, so nothing is counted."
    return "None yet. Counts are added at the end of each 15-minute period."


def _shadow_days(row: DetectorProfile) -> list[dict[str, Any]]:
    """Return the daily sums of the profile's last `SHADOW_DAYS` days of counts, newest first."""
    counts = ShadowCount.objects.filter(profile=row)
    newest = counts.aggregate(at=Max("window_start"))["at"]
    if newest is None:
        return []
    midnight = timezone.localtime(newest).replace(hour=0, minute=0, second=0, microsecond=0)
    since = midnight - dt.timedelta(days=SHADOW_DAYS - 1)
    return list(
        counts.filter(window_start__gte=since, window_end__gt=since)  # only the end has an index
        .values(day=TruncDate("window_start"))
        .annotate(
            raised=Sum("raised"),
            interrupting=Sum("interrupting"),
            present=Sum("present_raised"),
            present_interrupting=Sum("present_interrupting"),
        )
        .order_by("-day")
    )


def warn_of_lost_changes(
    request: HttpRequest, *, retired: DetectorProfile | None, written: DetectorProfile
) -> None:
    """Warn that the settings of `written` have replaced `retired`, if that is another version activated since."""
    if retired not in (None, written):
        words = "{} after version {} was written. The linked version is retired now, so its changes no longer apply."
        messages.warning(request, format_html(words, _activation_link(retired), written.version))


def _activation_link(row: DetectorProfile) -> SafeString:
    return format_html(
        '{} made <a href="{}" target="_blank">version {}</a> active',
        name_of(row.state_by) or "Somebody",
        reverse("admin:usability_detectorprofile_change", args=[row.pk]),
        row.version,
    )


def _parameters() -> list[Parameter]:
    """Return the tunable parameters except the budget's, which has its own form fields."""
    return [one for one in parameters() if not one.name.startswith("budget.")]


def _parameter_value(named: dict[str, Any], name: str) -> Any:
    where: Any = named
    for part in name.split("."):
        where = where[part]
    return where
