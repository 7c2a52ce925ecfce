"""Queries for a class's settings page: the settings, their history, and the preview of an alert budget."""

import datetime as dt
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from django.db.models import Q
from django.utils.dates import WEEKDAYS_ABBR

from usability import access
from usability.detection.budget import Controls, decide, full
from usability.detection.kinds import AlertSeverity, SignalFamily
from usability.detection.policy import InvalidProfile, Profile
from usability.models import Classroom, DetectorProfile, TeacherDashboardAlert
from usability.policies import (
    PRESETS,
    active_profiles,
    app_profiles_in,
    parts_of,
    profile_of,
    to_ms,
    utc_offset_minutes,
)
from usability.profile_history import ProfileHistory
from usability.selectors.shapes import Pupil
from usability.selectors.signals import name_of, roster_of
from usability.selectors.trends import class_hours

HISTORY = 8
PREVIEW_BACK = dt.timedelta(days=14)
PREVIEW_MAX = 5_000
_FAMILIES = frozenset(one.value for one in SignalFamily)


@dataclass(frozen=True, slots=True)
class Version:
    """One version of a class's settings. Each of its `changes` is (what, before, after)."""

    version: int
    state: str
    has_applied: bool  # whether it has ever been active
    by: str
    at: dt.datetime
    note: str
    changes: tuple[tuple[str, str, str], ...]


@dataclass(frozen=True, slots=True)
class ClassSettings:
    """The settings in force in a class.

    `active_version` is 0 if the class has no profile of its own and uses the one for all classes. `preset` is
    "custom" if an admin has set episode parameters that match no preset. `off` names the disabled detectors.
    Neither applies in `tuned_apps`, which have a profile of their own in this class. `off_in_apps` names the
    detectors that are disabled in each app that has a profile for everybody.
    """

    classroom: Classroom
    active_version: int
    preset: str
    off: frozenset[str]
    tuned_apps: tuple[str, ...]
    off_in_apps: Mapping[str, frozenset[str]]
    alerts_per_10_min: float
    alert_burst: int
    quiet_hours: tuple[Mapping[str, Any], ...]
    pupils: tuple[Pupil, ...]
    history: tuple[Version, ...]


def class_settings(classroom_id: Any, *, who: Any) -> ClassSettings:
    """Return the settings of a class. Raise `NotFound` if `who` may not see it."""
    classroom = access.get_classroom(who, classroom_id)
    versions = list(
        DetectorProfile.objects.filter(Q(classroom=classroom) | Q(classroom__isnull=True), app_name="")
        .select_related("created_by")
        .order_by("-version")
    )
    own = [one for one in versions if one.classroom_id]
    row = active_profiles([classroom]).get(classroom.pk) or DetectorProfile()
    history = ProfileHistory(versions)
    tuned_apps, of_apps = app_profiles_in(classroom)
    return ClassSettings(
        classroom=classroom,
        active_version=row.version if row.classroom_id else 0,
        preset=preset_of(row.parameters),
        off=_turned_off(row),
        tuned_apps=tuned_apps,
        off_in_apps={app: _turned_off(one) for app, one in of_apps.items()},
        alerts_per_10_min=row.alerts_per_10_min,
        alert_burst=row.alert_burst,
        quiet_hours=tuple(row.quiet_hours),
        pupils=tuple(roster_of(classroom.pk).values()),
        history=tuple(_version(one, history) for one in own[:HISTORY]),
    )


def detectors_of(parameters: Mapping[str, Any]) -> dict[str, Mapping[str, Any]]:
    """Return the per-detector part of a profile's stored parameters."""
    return {name: one for name, one in parts_of(parameters)["detectors"].items() if isinstance(one, Mapping)}


def _turned_off(row: DetectorProfile) -> frozenset[str]:
    detectors = detectors_of(row.parameters)
    return frozenset(name for name, one in detectors.items() if one.get("enabled") is False)


def preset_of(parameters: Mapping[str, Any]) -> str:
    """Return the name of the preset that `parameters` match, or "custom".

    Only the episode parameters are compared, because a preset sets nothing else.
    """
    episodes = dict(parameters.get("episodes", {}))
    return next((name for name, one in PRESETS.items() if one.get("episodes", {}) == episodes), "custom")


def _admin_parameters(parameters: Mapping[str, Any]) -> tuple[Any, ...]:
    """Return the parameters that only an admin can set, for comparing two versions."""
    thresholds = {
        (name, key): value
        for name, one in detectors_of(parameters).items()
        for key, value in one.items()
        if key != "enabled"
    }
    return thresholds, parameters.get("class_stuck"), parameters.get("late_s")


def _version(row: DetectorProfile, history: ProfileHistory) -> Version:
    return Version(
        version=row.version,
        state=row.state,
        has_applied=row.is_active or row.active_until is not None,
        by=name_of(row.created_by),
        at=row.created_at,
        note=row.note,
        changes=tuple(_changes(_profile_before(row, history), row)),
    )


def _profile_before(row: DetectorProfile, history: ProfileHistory) -> DetectorProfile:
    """Return the profile that was in force when `row` was made. The class's own takes precedence."""
    active = history.active_at(row.created_at - dt.timedelta.resolution)
    return min(active, key=lambda one: one.classroom_id is None, default=DetectorProfile())


def _changes(before: DetectorProfile, after: DetectorProfile) -> list[tuple[str, str, str]]:
    found = []
    if (before.alerts_per_10_min, before.alert_burst) != (after.alerts_per_10_min, after.alert_burst):
        found.append(("budget", _budget(before), _budget(after)))
    if before.quiet_hours != after.quiet_hours:
        found.append(("quiet_hours", quiet_in_words(before.quiet_hours), quiet_in_words(after.quiet_hours)))
    if _admin_parameters(before.parameters) != _admin_parameters(after.parameters):
        found.append(("preset", preset_of(before.parameters), "custom"))
    elif preset_of(before.parameters) != preset_of(after.parameters):
        found.append(("preset", preset_of(before.parameters), preset_of(after.parameters)))
    off = _turned_off(before), _turned_off(after)
    found += [("off", name, "") for name in sorted(off[1] - off[0])]
    found += [("on", name, "") for name in sorted(off[0] - off[1])]
    return found


def _budget(row: DetectorProfile) -> str:
    return f"{row.alerts_per_10_min:g}/{row.alert_burst}"


def quiet_in_words(quiet_hours: Iterable[Mapping[str, Any]]) -> str:
    """Format a profile's quiet hours as text. The days are named unless a period applies on all of them."""
    parts = []
    for period in quiet_hours:
        days = [str(name) for day, name in WEEKDAYS_ABBR.items() if day + 1 in (period.get("days") or ())]
        on = f" ({', '.join(days)})" if 0 < len(days) < len(WEEKDAYS_ABBR) else ""
        parts.append(f"{period.get('from')}–{period.get('until')}{on}")
    return ", ".join(parts)


# ---------------------------------------------------------------- what a budget would have meant


@dataclass(frozen=True, slots=True)
class BudgetPreview:
    """How many alerts of the last two weeks would have interrupted, and how many would only have been listed."""

    interrupting: int
    waiting: int
    class_hours: float

    @property
    def per_hour(self) -> float | None:
        """Interruptions per hour of class time.

        None if there is less than an hour of data: three in five minutes does not mean 36 an hour.
        """
        return self.interrupting / self.class_hours if self.class_hours >= 1 else None


def budget_preview(
    classroom_id: Any, *, who: Any, alerts_per_10_min: float, burst: int, now: dt.datetime
) -> BudgetPreview:
    """Replay the class's stored alerts through detection's budget logic, with the given budget.

    A budget that detection would reject is replaced by the default. Raise `NotFound` if `who` may not see the
    class.
    """
    classroom = access.get_classroom(who, classroom_id)
    row = active_profiles([classroom]).get(classroom.pk)
    trial = DetectorProfile(
        alerts_per_10_min=alerts_per_10_min, alert_burst=burst, quiet_hours=row.quiet_hours if row else []
    )
    try:
        profile = profile_of(trial)
    except InvalidProfile:
        profile = Profile()
    since = now - PREVIEW_BACK
    alerts = list(
        TeacherDashboardAlert.objects.filter(classroom=classroom, created_at__gte=since, created_at__lt=now)
        .exclude(alert_type="recovered")
        .order_by("-created_at", "-id")
        .values_list("created_at", "severity", "alert_type", "student_id", "details__held_back")[:PREVIEW_MAX]
    )
    if len(alerts) == PREVIEW_MAX:
        since = alerts[-1][0]  # so that the hours are those of the alerts that were read
    budget, interrupting, waiting = full(profile.budget), 0, 0
    for at, severity, family, student_id, held_back in reversed(alerts):
        offset = utc_offset_minutes(classroom.school.time_zone, at)  # per alert, because DST may have changed
        budget, verdict = decide(
            budget,
            now_ms=to_ms(at),
            severity=AlertSeverity(severity),
            family=SignalFamily(family) if family in _FAMILIES else None,
            student_id=student_id or "",
            is_in_class_card=held_back == "class_card",
            policy=profile.budget,
            quiet_hours=profile.quiet_hours,
            controls=Controls(utc_offset_minutes=offset),
        )
        interrupting += verdict.interrupts
        waiting += not verdict.interrupts
    return BudgetPreview(interrupting, waiting, class_hours(classroom, since, now, with_imported=False))
