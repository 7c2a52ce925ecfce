"""Translation of stored settings (profiles, budgets, quiet hours, snoozes) into the policy for detection.

Detection is pure: it receives its policy as data and runs no queries. This module loads that data.
"""

import datetime as dt
import json
import logging
from copy import copy, deepcopy
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from django.contrib.postgres.aggregates import ArrayAgg
from django.db import connection
from django.db.models import Q, StringAgg, Value

from gaia_site.database.compiled import Parameter, compiled_once
from gaia_site.database.plans import without_prepared_statements
from usability.detection.budget import Controls, Interval, is_quiet
from usability.detection.detector import NEVER
from usability.detection.policy import (
    ALERTS_LIMIT,
    DEFAULT,
    InvalidProfile,
    Profile,
    QuietHours,
    from_dict,
    to_dict,
)
from usability.kinds import AlertVerb, ProfileState
from usability.models import Classroom, DetectorProfile, Enrollment
from usability.querysets import OLDEST_THAT_COUNTS

if TYPE_CHECKING:
    import uuid
    from collections.abc import Collection, Iterable, Mapping

    from django.db.models import QuerySet

    ByApp = Mapping[str, DetectorProfile]
    ByScope = Mapping[uuid.UUID | None, ByApp]
    """Stored profiles by classroom and then by app. None stands for every classroom, and "" for every app."""
    Profiles = tuple[Profile, Mapping[str, Profile]]
    """A classroom's general profile, and the profiles of the apps that have a different one there."""
    UuidArray = str
    """The text of a PostgreSQL `uuid[]`."""

log = logging.getLogger("gaia.detection")

WINDOW_S = 600  # budgets are stored as alerts per ten minutes
LONGEST_INTERVAL_S = 86_400
SHORTEST_INTERVAL_S = 30
# How far back a worker reads metrics to rebuild the state of a classroom that has no checkpoint.
REBUILD = dt.timedelta(hours=2)
# A resolved alert is reopened if its signal continues for this long.
REOPEN_AFTER = dt.timedelta(minutes=5)
# Quiet hours repeat every week, so those that last this long never end.
QUIET_HORIZON = dt.timedelta(days=8)

# The top-level keys of stored parameters. Parameters with none of these keys are all detector parameters.
_PARTS = frozenset({"detectors", "episodes", "class_stuck", "late_s"})

# The fields of a stored profile that detection depends on, plus its id for logging.
_CACHE_KEY_FIELDS = (
    "id",
    "classroom_id",
    "app_name",
    "version",
    "parameters",
    "inherited_parameters",
    "alerts_per_10_min",
    "alert_burst",
    "quiet_hours",
)
# How many classrooms with their own settings have their profiles cached. This is more than one worker can
# have active.
CLASSES_KEPT = 2_048
# How many rosters are cached. A worker shares the entries with its rooms, so each adds only its key.
ROSTERS_KEPT = 4_096
# How many time zones are cached. The IANA database has about 600 names.
ZONES_KEPT = 1_024

# The query of `_profiles_in`. It runs every second, so it returns each classroom's profiles as a finished cache key.
_ACTIVE_PROFILES = f"""
SELECT classroom_id, json_object_agg(app_name, fields ORDER BY app_name)::text
FROM (SELECT {", ".join(_CACHE_KEY_FIELDS)} FROM usability_detectorprofile
  WHERE state = 'active' AND (classroom_id = ANY(%(classrooms)s) OR classroom_id IS NULL)) fields
GROUP BY 1
"""  # noqa: S608 - constants alone

# The query of `_muted_periods`. It runs every second, so it returns one row per classroom, and it starts from the
# alert steps, which are far fewer than the alerts.
_MUTED_PERIODS = """
SELECT classroom_id, json_object_agg(name, ARRAY[since_ms, until_ms]) FROM (
  SELECT a.classroom_id, coalesce(a.event_id, a.id) AS name,
    (date_part('epoch', min(s.at)) * 1000)::bigint AS since_ms,
    CASE WHEN bool_or(s.verb = 'dismiss') THEN %(never)s
      ELSE (date_part('epoch', greatest(
        max(s.at) + %(rest)s, max(a.snoozed_until) FILTER (WHERE s.verb = 'snooze')
      )) * 1000)::bigint END AS until_ms
  FROM usability_alertstep s JOIN teacher_dashboard_alerts a ON a.id = s.alert_id
  WHERE (s.verb IN ('dismiss', 'snooze') AND s.at >= %(since)s OR s.verb = ANY(%(verbs)s) AND s.at > %(lately)s)
    AND s.undone_at IS NULL AND a.classroom_id = ANY(%(classrooms)s)
    AND (a.student_id IS NULL OR s.at = a.closed_at)
  GROUP BY a.id
) cards GROUP BY 1
"""

# The presets that teachers choose from, which trade early alerts against certain ones. `balanced` leaves
# every parameter at its default.
PRESETS: dict[str, dict[str, Any]] = {
    "balanced": {},
    "later": {"episodes": {"hold_s": 60, "clear_s": 20, "cooldown_s": 600}},
    "earlier": {"episodes": {"hold_s": 10, "clear_s": 5, "cooldown_s": 180}},
}


@dataclass(frozen=True, slots=True)
class RoomPolicy:
    """The settings that `detection.classroom.step` needs for one classroom."""

    roster: frozenset[str] = frozenset()
    profile: Profile = DEFAULT
    app_profiles: Mapping[str, Profile] = field(default_factory=dict)
    controls: Controls = field(default_factory=Controls)

    @property
    def late(self) -> dt.timedelta:
        """The greatest age on receipt at which a metric still counts for any of the profiles."""
        seconds = max(profile.late_s for profile in (self.profile, *self.app_profiles.values()))
        return min(OLDEST_THAT_COUNTS, dt.timedelta(seconds=seconds))


def profile_of(row: DetectorProfile) -> Profile:
    """Convert a stored row to a detection profile.

    Raises InvalidProfile; forms reject such rows before saving.
    """
    if row.alerts_per_10_min > 0:
        interval_s = round(
            min(LONGEST_INTERVAL_S, max(SHORTEST_INTERVAL_S, WINDOW_S / row.alerts_per_10_min))
        )
        budget = {"interval_s": interval_s, "burst": min(ALERTS_LIMIT, row.alert_burst)}
    else:
        budget = {"interval_s": LONGEST_INTERVAL_S, "burst": 0}
    return from_dict(
        {
            **parts_of(row.parameters),
            "name": row.app_name or "every app",
            "version": max(1, row.version),
            "budget": budget,
            "quiet_hours": [_convert_quiet_hours(entry) for entry in row.quiet_hours],
        }
    )


def parts_of(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a deep copy of stored parameters, normalised so that the detectors are under "detectors"."""
    parts = deepcopy(stored) if _PARTS & stored.keys() else {"detectors": deepcopy(stored)}
    return {"detectors": {}} | {name: value for name, value in parts.items() if name != "preset"}


def with_preset(stored: Mapping[str, Any], preset: str | None) -> dict[str, Any]:
    """Return `parts_of(stored)` with the episode rules of `preset`, if it names one. Other tuning is kept."""
    parts = parts_of(stored)
    if preset in PRESETS:
        parts.pop("episodes", None)
        parts |= deepcopy(PRESETS[preset])
    return parts


def _convert_quiet_hours(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Convert stored quiet hours, where Monday is 1 (ISO 8601), to detection's form, where Monday is 0."""
    days = entry.get("days") or range(1, 8)
    return {"start": entry["from"], "end": entry["until"], "days": tuple(day - 1 for day in days)}


def room_policies(
    classroom_ids: Collection[uuid.UUID],
    now: dt.datetime,
    *,
    trying: DetectorProfile | None = None,
    since: dt.datetime | None = None,
    recent: Mapping[uuid.UUID, Controls] | None = None,
) -> dict[uuid.UUID, RoomPolicy]:
    """Return the policy of each classroom, using at most six queries however many there are.

    `trying` is a profile to treat as if it were active. `since` is how far back to load past lessons and
    dismissals, by default as far as a worker may have to catch up.

    Finding the students' lessons in other classrooms takes longer than all the rest. A classroom therefore
    reuses those in its `recent` controls, unless one of its own lessons has started or ended since.
    """
    since = since or now - REBUILD
    classrooms = _uuid_array(classroom_ids)
    rooms = _classroom_controls(classroom_ids=classrooms)
    ends_ms = {one: to_ms(ends_at) if ends_at else 0 for one, _, ends_at, _ in rooms}
    profiles = _profiles_in(classrooms, trying)
    answered = _muted_periods(classrooms, since, now)
    enrolled, snoozed = _enrolled_and_snoozed(classrooms, now)
    away = {
        one: had.elsewhere for one, had in (recent or {}).items() if had.lesson_ends_ms == ends_ms.get(one)
    }
    away |= _lessons_elsewhere(
        {one: pupils for one, pupils in enrolled.items() if one not in away}, since, now
    )
    return {
        one: RoomPolicy(
            enrolled.get(one, frozenset()),
            *profiles.get(one, profiles[None]),
            Controls(
                paused_until_ms=to_ms(paused_until) if paused_until else 0,
                snoozed_until_ms=snoozed.get(one, {}),
                answered=answered.get(one, {}),
                elsewhere=away.get(one, {}),
                lesson_ends_ms=ends_ms[one],
                utc_offset_minutes=utc_offset_minutes(time_zone, now),
            ),
        )
        for one, paused_until, _, time_zone in rooms
    }


def _uuid_array(classroom_ids: Iterable[uuid.UUID]) -> UuidArray:
    """Format ids as a query parameter. Psycopg would take several times as long, and again for each query."""
    return "{" + ",".join([one.hex for one in classroom_ids]) + "}"


@compiled_once
def _classroom_controls(*, classroom_ids: Parameter) -> QuerySet[Classroom]:
    classrooms = Classroom.objects.filter(pk__in=classroom_ids.as_uuids()).order_by()
    return classrooms.values_list("pk", "paused_until", "lesson_ends_at", "school__time_zone")


def _lessons_elsewhere(
    rosters: Mapping[uuid.UUID, frozenset[str]], since: dt.datetime, now: dt.datetime
) -> dict[uuid.UUID, dict[str, list[Interval]]]:
    """Return, by classroom and student, the periods of the student's lessons in other classrooms."""
    if not rosters:
        return {}
    lessons: dict[str, list[tuple[uuid.UUID, Interval]]] = {}
    enrolled = Enrollment.objects.current().filter(classroom__in=rosters)
    of_pupils = Enrollment.objects.filter(student_id__in=enrolled.values("student_id"))
    for classroom_id, begun_at, ends_at, learners in of_pupils.lessons(since, now):
        lesson = classroom_id, Interval(to_ms(begun_at), to_ms(ends_at))
        for student_id in learners:
            lessons.setdefault(student_id, []).append(lesson)
    return {
        one: {pupil: others for pupil in pupils if (others := _away_from(one, lessons.get(pupil, ())))}
        for one, pupils in rosters.items()
    }


def _enrolled_and_snoozed(
    classrooms: UuidArray, now: dt.datetime
) -> tuple[dict[uuid.UUID, frozenset[str]], dict[uuid.UUID, dict[str, int]]]:
    """Return, by classroom, the enrolled students and the time (Unix ms) at which each current snooze ends."""
    rows = _rosters(classroom_ids=classrooms, now=now)
    enrolled = {one: _roster_of(pupils) for one, pupils, _, _ in rows}
    return enrolled, {one: dict(zip(who, map(to_ms, ends), strict=True)) for one, _, who, ends in rows if who}


@lru_cache(maxsize=ROSTERS_KEPT)
def _roster_of(text: str) -> frozenset[str]:
    """Split a text of student ids. Rosters are read every second, and hardly ever change."""
    return frozenset(text.split())


@compiled_once
def _rosters(*, classroom_ids: Parameter, now: Parameter) -> QuerySet[Enrollment]:
    """The query runs every second, so it returns one row per classroom, with the students as one text."""
    is_snoozed = Q(snoozed_until__gt=now)
    return (
        Enrollment.objects.current()
        .filter(classroom__in=classroom_ids.as_uuids())
        .order_by()
        .values_list("classroom_id")
        .annotate(
            pupils=StringAgg("student_id", Value(" ")),  # a constraint keeps spaces out of ids
            snoozed=ArrayAgg("student_id", filter=is_snoozed),
            ends=ArrayAgg("snoozed_until", filter=is_snoozed),
        )
    )


def _muted_periods(
    classrooms: UuidArray, since: dt.datetime, now: dt.datetime
) -> dict[uuid.UUID, dict[str, Interval]]:
    """Return, by classroom, the period in which each episode or class-wide card must not interrupt the teacher.

    A dismissal lasts forever. A student's alert that a teacher has closed is muted until it may reopen
    (`REOPEN_AFTER`). A class-wide card is muted for the same time after any action on it, and while it is
    snoozed.
    """
    params = {
        "classrooms": classrooms,
        "verbs": AlertVerb.values,
        "since": since,
        # A period that has just ended still matters to a worker that lags by minutes.
        "lately": now - 2 * REOPEN_AFTER,
        "rest": REOPEN_AFTER,
        "never": NEVER,
    }
    # A cached plan would expect few classrooms and many recent steps, and read every alert that they ever had.
    with without_prepared_statements(), connection.cursor() as cursor:
        cursor.execute(_MUTED_PERIODS, params)
        return {
            classroom_id: {name: Interval(*moments_ms) for name, moments_ms in cards.items()}
            for classroom_id, cards in cursor.fetchall()
        }


def _away_from(classroom_id: uuid.UUID, lessons: Iterable[tuple[uuid.UUID, Interval]]) -> list[Interval]:
    """Return the periods that a student spent in other classrooms' lessons. `lessons` is ordered by start.

    A lesson of `classroom_id` cuts short any other lesson that started before it.
    """
    found: list[Interval] = []
    for lesson_classroom_id, lesson in lessons:
        if lesson_classroom_id == classroom_id:
            begun_ms = lesson.since_ms
            found = [one if one.until_ms <= begun_ms else Interval(one.since_ms, begun_ms) for one in found]
        else:
            found.append(lesson)
    return found


def day_of(classroom: Classroom, at: dt.datetime) -> dt.date:
    """Return the date of `at` in the time zone of the classroom's school."""
    return at.astimezone(zone_of(classroom.school.time_zone)).date()


def roster_during(classroom: Classroom, since: dt.datetime, until: dt.datetime) -> frozenset[str]:
    """Return the students who had joined the classroom by `until` and not left before the local date of `since`.

    The day of leaving counts, because an enrollment is in force until the moment at which it is ended. Imported
    work can be older than every enrollment. In that case, everybody is taken to have joined in time.
    """
    places = Enrollment.objects.filter(classroom=classroom).exclude(ended_on__lt=day_of(classroom, since))
    joined = list(places.values_list("student_id", "created_at"))
    return frozenset([one for one, at in joined if at <= until] or [one for one, _ in joined])


def _active_for(classroom_ids: Collection[uuid.UUID]) -> QuerySet[DetectorProfile]:
    """Return the active profiles of these classrooms, and those that apply to every classroom."""
    return DetectorProfile.objects.filter(
        Q(classroom__in=classroom_ids) | Q(classroom=None), state=ProfileState.ACTIVE
    )


def _by_scope(rows: Iterable[DetectorProfile]) -> ByScope:
    """Index profiles by classroom and app. If two have the same classroom and app, the later one wins."""
    found: dict[uuid.UUID | None, dict[str, DetectorProfile]] = {}
    for row in rows:
        found.setdefault(row.classroom_id, {})[row.app_name] = row
    return found


def _profiles_in(classrooms: UuidArray, trying: DetectorProfile | None) -> dict[uuid.UUID | None, Profiles]:
    """Return the profiles of each classroom that has its own, and under None those of all other classrooms."""
    # A cached plan would compare each stored profile with every one of the classrooms.
    with without_prepared_statements(), connection.cursor() as cursor:
        cursor.execute(_ACTIVE_PROFILES, {"classrooms": classrooms})
        texts = dict(cursor.fetchall())
    if trying:
        texts[trying.classroom_id] = _cache_key_with(trying, texts.get(trying.classroom_id, "{}"))
    common = texts.get(None, "{}")
    return {one: _profiles_of(text, common) for one, text in (texts | {None: "{}"}).items()}


def help_lifetimes(scopes: Collection[tuple[uuid.UUID, str]]) -> dict[tuple[uuid.UUID, str], dt.timedelta]:
    """Return how long an unanswered help request lasts in each (classroom, app)."""
    profiles = _profiles_in(_uuid_array({classroom_id for classroom_id, _ in scopes}), None)
    found = {}
    for classroom_id, app_name in scopes:
        general, by_app = profiles.get(classroom_id, profiles[None])
        params = to_dict(by_app.get(app_name, general))["detectors"]["asked_for_help"]
        found[classroom_id, app_name] = dt.timedelta(seconds=params["expire_s"])
    return found


def _cache_key_with(row: DetectorProfile, text: str) -> str:
    """Return the cache key `text` with `row` in place of its profile for the same app."""
    fields = {name: getattr(row, name) for name in _CACHE_KEY_FIELDS}
    return json.dumps(json.loads(text) | {row.app_name: fields}, default=str)


def _rows_from_cache_key(text: str) -> ByApp:
    rows = {app_name: DetectorProfile(**fields) for app_name, fields in json.loads(text).items()}
    for row in rows.values():
        row.alerts_per_10_min = float(row.alerts_per_10_min)  # PostgreSQL writes infinity as a JSON string
    return rows


@lru_cache(maxsize=CLASSES_KEPT)
def _profiles_of(own_text: str, common_text: str) -> Profiles:
    """Build a classroom's profiles from JSON of its own rows and the common rows.

    The cache key holds every input, so an entry is never stale. The cache matters because profiles are
    requested every second, and validating a classroom's takes as long as running detection on one second of
    its lesson.
    """
    return _resolve(_rows_from_cache_key(own_text), _rows_from_cache_key(common_text))


def with_profiles(policy: RoomPolicy, classroom_id: uuid.UUID, rows: Iterable[DetectorProfile]) -> RoomPolicy:
    """Return the classroom's `policy` as it would be if `rows` were the only active profiles."""
    by_scope = _by_scope(rows)
    profile, app_profiles = _resolve(by_scope.get(classroom_id, {}), by_scope.get(None, {}))
    return replace(policy, profile=profile, app_profiles=app_profiles)


def _resolve(own: ByApp, common: ByApp) -> Profiles:
    found = {
        app: _profile_or_default(_most_specific(own, common, app)) for app in sorted({"", *own, *common})
    }
    return found.pop(""), found


def _most_specific(here: ByApp, everywhere: ByApp, app_name: str) -> DetectorProfile | None:
    """Return the most specific profile: classroom and app, then classroom, then app, then global.

    A classroom profile and an app profile are merged. A classroom gets a copy of the global profile as soon as
    its teacher sets a budget, and the copied values must not undo the app's tuning.
    """
    of_both, of_class, of_app, of_all = (
        rows.get(app) for rows in (here, everywhere) for app in (app_name, "")
    )
    if of_both or not (of_class and of_app):
        return of_both or of_class or of_app or of_all
    layers = of_class.parameters, of_app.parameters, _inherited(of_class, of_all)
    both = copy(of_class)
    both.parameters = _merge_parameters(*map(parts_of, layers))
    return both


def _inherited(of_class: DetectorProfile | None, of_all: DetectorProfile | None) -> dict[str, Any]:
    if of_class and of_class.inherited_parameters is not None:
        return of_class.inherited_parameters
    return of_all.parameters if of_all else {}


def _merge_parameters(*layers: Mapping[str, Any]) -> dict[str, Any]:
    """Apply `_merge` to the sections, to the detectors' thresholds and to their switches.

    A detector's thresholds are replaced together, because they depend on each other. Its switch is independent.
    """
    thresholds, switches = zip(*(_split_switches(parts["detectors"]) for parts in layers), strict=True)
    detectors = _merge(*thresholds)
    for name, is_enabled in _merge(*switches).items():
        if isinstance(entry := detectors.get(name, {}), dict):
            detectors[name] = entry | {"enabled": is_enabled}
    return _merge(*layers) | {"detectors": detectors}


def _split_switches(detectors: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the thresholds and the switches that are set, by detector. A malformed entry is kept for validation."""
    thresholds, switches = deepcopy(detectors), {}
    for name, entry in thresholds.items():
        if isinstance(entry, dict) and "enabled" in entry:
            switches[name] = entry.pop("enabled")
    return {name: entry for name, entry in thresholds.items() if entry != {}}, switches


def _merge(own: Mapping[str, Any], tuned: Mapping[str, Any], inherited: Mapping[str, Any]) -> dict[str, Any]:
    """Apply a classroom's changes, from `inherited` to `own`, to an app's entries (`tuned`): a three-way merge.

    An entry that the classroom has removed stays if the app has a different value for it.
    """
    kept = {name: value for name, value in tuned.items() if name in own or value != inherited.get(name)}
    return kept | {name: value for name, value in own.items() if value != inherited.get(name)}


def _profile_or_default(row: DetectorProfile | None) -> Profile:
    """Return the profile of `row`, or the defaults if it is None or invalid. An invalid row is logged.

    Forms reject invalid rows, but one can come from a restored backup or from detectors that had other
    parameters.
    """
    if row is None:
        return DEFAULT
    try:
        return profile_of(row)
    except InvalidProfile as wrong:
        log.exception("profile_unusable", extra={"profile": str(row.pk), "why": str(wrong)})
        return DEFAULT


def effective_profile(classroom: Classroom | None, app_name: str) -> DetectorProfile:
    """Return the profile that applies to this classroom and app, or an unsaved one with the defaults."""
    profiles = _by_scope(_active_for([classroom.pk] if classroom else []))
    own = profiles.get(classroom.pk, {}) if classroom else {}
    return _most_specific(own, profiles.get(None, {}), app_name) or DetectorProfile()


def app_profiles_in(classroom: Classroom) -> tuple[tuple[str, ...], ByApp]:
    """Return the apps with a profile in this classroom, and what applies here to those with one for everybody."""
    profiles = _by_scope(_active_for([classroom.pk]))
    own, common = profiles.get(classroom.pk, {}), profiles.get(None, {})
    applied = {app: row for app in sorted(common) if app and (row := _most_specific(own, common, app))}
    return tuple(sorted(own.keys() - {""})), applied


def parameters_to_inherit(
    classroom: Classroom | None, app_name: str, source: DetectorProfile | None
) -> dict[str, Any] | None:
    """Return the `inherited_parameters` of a new version, or None if profiles of this scope are never merged.

    They are those of `source`, the version that it is made from, or its own parameters if it is a global one.
    Failing that, they are those of the classroom's active version, or else the global parameters that apply
    there now.
    """
    if classroom is None or app_name:
        return None
    if source and source.inherited_parameters is not None:
        return source.inherited_parameters
    if source and source.classroom_id is None and not source.app_name:
        return source.parameters
    active = {row.classroom_id: row for row in _general_profiles(frozenset({classroom.pk}))}
    return _inherited(active.get(classroom.pk), active.get(None))


def active_profiles(classrooms: Collection[Classroom]) -> dict[uuid.UUID, DetectorProfile]:
    """Return each classroom's own general profile, or else the global one.

    Classrooms with neither are omitted.
    """
    keys = [classroom.pk for classroom in classrooms]
    by_place = {row.classroom_id: row for row in _general_profiles(frozenset(keys))}
    return {key: found for key in keys if (found := by_place.get(key) or by_place.get(None)) is not None}


@compiled_once
def _general_profiles(classroom_ids: frozenset[uuid.UUID]) -> QuerySet[DetectorProfile]:
    return _active_for(classroom_ids).filter(app_name="")


@lru_cache(maxsize=ZONES_KEPT)
def zone_of(name: str) -> dt.tzinfo:
    """Return the time zone with this IANA name. An unknown name gives UTC, and is logged once per process."""
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError:
        log.warning("time_zone_unknown", extra={"time_zone": name})
        return dt.UTC


def utc_offset_minutes(time_zone: str, now: dt.datetime) -> int:
    """Return how many minutes `time_zone` is ahead of UTC at `now`."""
    offset = now.astimezone(zone_of(time_zone)).utcoffset() or dt.timedelta()
    return int(offset.total_seconds() // 60)


def quiet_until(profile: DetectorProfile, time_zone: str, now: dt.datetime) -> dt.datetime | None:
    """Return the first moment from `now` on that is outside quiet hours, or None if they cover the whole week.

    That is `now` itself outside quiet hours. Periods that overlap or adjoin count as one.
    """
    periods = tuple(QuietHours(**_convert_quiet_hours(entry)) for entry in profile.quiet_hours)
    end = _end_of_quiet(periods, time_zone, now.astimezone(dt.UTC).replace(second=0, microsecond=0))
    return end and max(now, end)


@lru_cache(maxsize=256)
def _end_of_quiet(periods: tuple[QuietHours, ...], time_zone: str, start: dt.datetime) -> dt.datetime | None:
    """Ask detection's own rule about each minute at which a period may end or the clocks may change.

    The time on the clock would not do: on two nights a year it does not occur, or occurs twice. Offsets from
    UTC, and the times at which they change, are multiples of a quarter of an hour.
    """
    past_the_quarter = {0, *(dt.time.fromisoformat(period.end).minute % 15 for period in periods)}
    moment = start
    while is_quiet(to_ms(moment), periods, utc_offset_minutes(time_zone, moment)):
        if moment - start > QUIET_HORIZON:
            return None
        moment += dt.timedelta(minutes=min((one - moment.minute) % 15 or 15 for one in past_the_quarter))
    return moment


def to_ms(moment: dt.datetime) -> int:
    """Convert an aware datetime to Unix milliseconds."""
    return int(moment.timestamp() * 1000)


def from_ms(ms: int) -> dt.datetime:
    """Convert Unix milliseconds to a datetime in UTC."""
    return dt.datetime.fromtimestamp(ms / 1000, tz=dt.UTC)
