"""From stored settings to the policy detection is given: profiles, budgets, quiet hours, snoozes.

Detection gets its policy as data and asks nobody; this module is where the data comes from.
"""

from __future__ import annotations

import datetime as dt
import json
import logging
from copy import copy, deepcopy
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from django.contrib.postgres.aggregates import ArrayAgg
from django.db import connection
from django.db.models import OuterRef, Q, Subquery

from usability.detection.budget import Controls, Stretch, is_quiet
from usability.detection.policy import ALERTS_LIMIT, DEFAULT, InvalidProfile, Profile, QuietHours, from_dict
from usability.detection.student import NEVER
from usability.kinds import AlertVerb, ProfileState
from usability.models import Classroom, DetectorProfile, Enrollment
from usability.querysets import OLDEST_THAT_COUNTS

if TYPE_CHECKING:
    import uuid
    from collections.abc import Collection, Iterable, Mapping

    from django.db.models import QuerySet

    ByApp = Mapping[str, DetectorProfile]
    Places = Mapping[uuid.UUID | None, ByApp]
    """Rows by class and then by app; None is every class, and "" every app."""
    Profiles = tuple[Profile, Mapping[str, Profile]]
    """That of a class, and those of the apps which have another there."""

log = logging.getLogger("gaia.detection")

WINDOW_S = 600  # budgets are told as alerts in ten minutes
LONGEST_INTERVAL_S = 86_400
SHORTEST_INTERVAL_S = 30
# How far back a worker reads a room without a checkpoint.
REBUILD = dt.timedelta(hours=2)
# An alert that was resolved is a teacher's matter again where its signal goes on for so long.
REOPEN_AFTER = dt.timedelta(minutes=5)

# The parts of a profile that stand beside the detectors' parameters.
_PARTS = frozenset({"detectors", "episodes", "class_stuck", "late_s"})

# All of a stored profile that detection goes by, and its key for the log.
_TOLD = ("id", "app_name", "version", "parameters", "alerts_per_10_min", "alert_burst", "quiet_hours")
# Of so many classes with settings of their own the profiles are kept: more than one worker can have at work.
CLASSES_KEPT = 2_048

# One row a class, for it is asked every second. It begins at the steps, which are few beside the alerts.
_ANSWERED = """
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

# What a teacher chooses from: how early, against how sure. `balanced` is the default of every parameter.
PRESETS: dict[str, dict[str, Any]] = {
    "balanced": {},
    "later": {"episodes": {"hold_s": 60, "clear_s": 20, "cooldown_s": 600}},
    "earlier": {"episodes": {"hold_s": 10, "clear_s": 5, "cooldown_s": 180}},
}


@dataclass(frozen=True, slots=True)
class RoomPolicy:
    """Everything `detection.classroom.step` is told about one classroom."""

    roster: frozenset[str] = frozenset()
    profile: Profile = DEFAULT
    app_profiles: Mapping[str, Profile] = field(default_factory=dict)
    controls: Controls = field(default_factory=Controls)

    @property
    def late(self) -> dt.timedelta:
        """How old a metric may be on its receipt and still count for one of the profiles."""
        seconds = max(profile.late_s for profile in (self.profile, *self.app_profiles.values()))
        return min(OLDEST_THAT_COUNTS, dt.timedelta(seconds=seconds))


def profile_of(row: DetectorProfile) -> Profile:
    """The detection profile of a stored row. Raises InvalidProfile, which the forms refuse before storing."""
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
            "quiet_hours": [_quiet(entry) for entry in row.quiet_hours],
        }
    )


def parts_of(stored: Mapping[str, Any]) -> dict[str, Any]:
    """A deep copy of stored parameters with the detectors under their key."""
    parts = deepcopy(stored) if _PARTS & stored.keys() else {"detectors": deepcopy(stored)}
    return {"detectors": {}} | {name: value for name, value in parts.items() if name != "preset"}


def with_preset(stored: Mapping[str, Any], preset: str | None) -> dict[str, Any]:
    """`parts_of` these, with the episodes of that preset if it is one. Whatever else an admin has tuned stays."""
    parts = parts_of(stored)
    if preset in PRESETS:
        parts.pop("episodes", None)
        parts |= deepcopy(PRESETS[preset])
    return parts


def _quiet(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Stored quiet hours count Monday as 1 (ISO 8601), detection's as 0."""
    days = entry.get("days") or range(1, 8)
    return {"start": entry["from"], "end": entry["until"], "days": [day - 1 for day in days]}


def room_policies(
    classroom_ids: Collection[uuid.UUID],
    now: dt.datetime,
    *,
    trying: DetectorProfile | None = None,
    since: dt.datetime | None = None,
    recent: Mapping[uuid.UUID, Controls] | None = None,
) -> dict[uuid.UUID, RoomPolicy]:
    """The policy of each classroom, in seven queries at most whatever their number; `trying`: as if that one were active.

    With the lessons that have ended and the dismissals `since`; by default as far back as a worker may have to catch up.
    The lessons of other classes take longer to find than all the rest. A class keeps those of its `recent` controls, unless
    a lesson of its own was begun or ended meanwhile.
    """
    since = since or now - REBUILD
    classrooms = Classroom.objects.filter(pk__in=classroom_ids).order_by()
    rooms = classrooms.values_list("pk", "paused_until", "lesson_ends_at", "school__time_zone")
    ends_ms = {one: to_ms(ends_at) if ends_at else 0 for one, _, ends_at, _ in rooms}
    profiles = _profiles_in(classroom_ids, trying)
    answered = _answered(classroom_ids, since, now)
    enrolled, snoozed = _enrolled_and_snoozed(_places_in(classroom_ids), now)
    away = {
        one: had.elsewhere for one, had in (recent or {}).items() if had.lesson_ends_ms == ends_ms.get(one)
    }
    away |= _elsewhere({one: pupils for one, pupils in enrolled.items() if one not in away}, since, now)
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


def _places_in(classroom_ids: Collection[uuid.UUID]) -> QuerySet[Enrollment]:
    return Enrollment.objects.current().filter(classroom__in=classroom_ids)


def _elsewhere(
    rosters: Mapping[uuid.UUID, frozenset[str]], since: dt.datetime, now: dt.datetime
) -> dict[uuid.UUID, dict[str, list[Stretch]]]:
    """By class and pupil, the lessons of other classes."""
    if not rosters:
        return {}
    lessons: dict[str, list[tuple[uuid.UUID, Stretch]]] = {}
    of_pupils = Enrollment.objects.filter(student_id__in=_places_in(rosters).values("student_id"))
    for classroom_id, begun_at, ends_at, learners in of_pupils.lessons(since, now):
        lesson = classroom_id, Stretch(to_ms(begun_at), to_ms(ends_at))
        for student_id in learners:
            lessons.setdefault(student_id, []).append(lesson)
    return {
        one: {pupil: others for pupil in pupils if (others := _away_from(one, lessons.get(pupil, ())))}
        for one, pupils in rosters.items()
    }


def _enrolled_and_snoozed(
    places: QuerySet[Enrollment], now: dt.datetime
) -> tuple[dict[uuid.UUID, frozenset[str]], dict[uuid.UUID, dict[str, int]]]:
    """By class, its pupils, and until when those are snoozed that are. One row a class, for it is asked every second."""
    is_snoozed = Q(snoozed_until__gt=now)
    rows = (
        places.order_by()
        .values_list("classroom_id")
        .annotate(
            pupils=ArrayAgg("student_id"),
            snoozed=ArrayAgg("student_id", filter=is_snoozed),
            ends=ArrayAgg("snoozed_until", filter=is_snoozed),
        )
    )
    enrolled = {one: frozenset(pupils) for one, pupils, _, _ in rows}
    return enrolled, {one: dict(zip(who, map(to_ms, ends), strict=True)) for one, _, who, ends in rows if who}


def _answered(
    classroom_ids: Collection[uuid.UUID], since: dt.datetime, now: dt.datetime
) -> dict[uuid.UUID, dict[str, Stretch]]:
    """By class, when each episode or class card calls nobody.

    For good once dismissed. A pupil's card that a teacher has closed, until it may be back; a card about the class
    for as long after any tap, and while it is snoozed.
    """
    asked = {
        "classrooms": list(classroom_ids),
        "verbs": AlertVerb.values,
        "since": since,
        "lately": now - 2 * REOPEN_AFTER,  # what is over now still holds for a fold that is minutes behind
        "rest": REOPEN_AFTER,
        "never": NEVER,
    }
    with connection.cursor() as cursor:
        cursor.execute(_ANSWERED, asked)
        return {
            classroom_id: {name: Stretch(*moments_ms) for name, moments_ms in cards.items()}
            for classroom_id, cards in cursor.fetchall()
        }


def _away_from(classroom_id: uuid.UUID, lessons: Iterable[tuple[uuid.UUID, Stretch]]) -> list[Stretch]:
    """Of a pupil's lessons, in order of beginning, those of other classes; the class's own cuts earlier ones short."""
    found: list[Stretch] = []
    for there, lesson in lessons:
        if there == classroom_id:
            begun_ms = lesson.since_ms
            found = [one if one.until_ms <= begun_ms else Stretch(one.since_ms, begun_ms) for one in found]
        else:
            found.append(lesson)
    return found


def day_of(classroom: Classroom, at: dt.datetime) -> dt.date:
    """The day that it is then at the school of the class."""
    return at.astimezone(zone_of(classroom.school.time_zone)).date()


def roster_at(classroom: Classroom, at: dt.datetime) -> frozenset[str]:
    """The pupils who had not left the class by that day of its school."""
    places = Enrollment.objects.filter(classroom=classroom).exclude(ended_on__lte=day_of(classroom, at))
    return frozenset(places.values_list("student_id", flat=True))


def _active_for(classroom_ids: Collection[uuid.UUID]) -> QuerySet[DetectorProfile]:
    """The active profiles of these classes, and those of no class."""
    return DetectorProfile.objects.filter(
        Q(classroom__in=classroom_ids) | Q(classroom=None), state=ProfileState.ACTIVE
    )


def _by_place(rows: Iterable[DetectorProfile]) -> Places:
    """The last of a place is the one that counts."""
    found: dict[uuid.UUID | None, dict[str, DetectorProfile]] = {}
    for row in rows:
        found.setdefault(row.classroom_id, {})[row.app_name] = row
    return found


def _profiles_in(
    classroom_ids: Collection[uuid.UUID], trying: DetectorProfile | None
) -> dict[uuid.UUID | None, Profiles]:
    """Those of the classes that have any of their own; under None, those of the others."""
    places = _by_place([*_active_for(classroom_ids), *([trying] if trying else [])])
    own = {one: _text_of(rows) for one, rows in places.items() if one}
    common, copied = _text_of(places.get(None, {})), _copied_by(own, places)
    return {
        one: _profiles_of(text, common, json.dumps(copied.get(one, {})))
        for one, text in (own | {None: "{}"}).items()
    }


def _text_of(rows: ByApp) -> str:
    told = {app_name: {name: getattr(row, name) for name in _TOLD} for app_name, row in rows.items()}
    return json.dumps(told, default=str)


def _rows_in(text: str) -> ByApp:
    return {app_name: DetectorProfile(**told) for app_name, told in json.loads(text).items()}


@lru_cache(maxsize=CLASSES_KEPT)
def _profiles_of(own_text: str, common_text: str, copied_text: str) -> Profiles:
    """Kept by all that they are made of, so never out of date. They are asked for every second, and to check those of a
    class takes as long as to fold a second of its lesson.
    """
    own, common, copied = _rows_in(own_text), _rows_in(common_text), json.loads(copied_text)
    found = {app: _usable(_holding_among(own, common, app, copied)) for app in sorted({"", *own, *common})}
    return found.pop(""), found


def _copied_by(classroom_ids: Collection[uuid.UUID], profiles: Places) -> dict[uuid.UUID, dict[str, Any]]:
    """The parameters for everybody from which each class's own began, where those are retired since.

    Asked only where one of `profiles` is an app's.
    """
    if not any(row.app_name for row in profiles.get(None, {}).values()):
        return {}
    then = DetectorProfile.objects.filter(
        classroom=None,
        app_name="",
        state=ProfileState.RETIRED,
        created_at__lte=OuterRef("created_at"),
        state_at__gt=OuterRef("created_at"),
    ).order_by("version")
    firsts = DetectorProfile.objects.filter(classroom__in=classroom_ids, app_name="", version=1)
    found = firsts.values_list("classroom", Subquery(then.values("parameters")[:1]))
    return {classroom_id: parameters for classroom_id, parameters in found if parameters}


def _holding_among(
    here: ByApp, everywhere: ByApp, app_name: str, copied: Mapping[str, Any]
) -> DetectorProfile | None:
    """The most specific: classroom and app, then classroom, then app, then everybody's.

    A class has its own as soon as its teacher sets a budget. What it has left as for everybody stays as tuned for the app.
    """
    of_both, of_class, of_app, of_all = (
        rows.get(app) for rows in (here, everywhere) for app in (app_name, "")
    )
    if of_both or not (of_class and of_app):
        return of_both or of_class or of_app or of_all
    own, tuned, common = (parts_of(row.parameters if row else {}) for row in (of_class, of_app, of_all))
    layers = own, tuned, common, parts_of(copied)
    detectors = _over(*(parts["detectors"] for parts in layers))
    both = copy(of_class)
    both.parameters = _over(*layers) | {"detectors": detectors}
    return both


def _over(
    own: Mapping[str, Any], tuned: Mapping[str, Any], common: Mapping[str, Any], copied: Mapping[str, Any]
) -> dict[str, Any]:
    """`tuned`, but for the entries in which `own` is not as `common`; each whole, for its numbers depend on each other.

    One that `own` lacks may have come into `common` later, and one that it has `copied` may have changed there: neither
    ends a tuning.
    """
    untuned = {name for name in common if tuned.get(name) == common[name]}
    changed = {name for name in {*own, *untuned} if own.get(name) != common.get(name)}
    changed -= {name for name in own if own[name] == copied.get(name)}
    kept = {name: value for name, value in tuned.items() if name not in changed}
    return kept | {name: value for name, value in own.items() if name in changed}


def _usable(row: DetectorProfile | None) -> Profile:
    """The profile of a row; the defaults without one, and where these detectors do not accept it, which is logged.

    Forms refuse such a row; one may come from a restore or from detectors that had other parameters.
    """
    try:
        return profile_of(row) if row else DEFAULT
    except InvalidProfile as wrong:
        log.exception("profile_unusable", extra={"profile": str(row.pk), "why": str(wrong)})
        return DEFAULT


def holding(classroom: Classroom | None, app_name: str) -> DetectorProfile:
    """The row that holds there; an unsaved one with the defaults where there is none."""
    profiles = _by_place(_active_for([classroom.pk] if classroom else []))
    copied = _copied_by([classroom.pk], profiles).get(classroom.pk, {}) if classroom else {}
    own = profiles.get(classroom.pk, {}) if classroom else {}
    return _holding_among(own, profiles.get(None, {}), app_name, copied) or DetectorProfile()


def active_profiles(classrooms: Collection[Classroom]) -> dict[uuid.UUID, DetectorProfile]:
    """The row that holds for each classroom as a whole: its own, else everybody's. Missing: the defaults hold."""
    keys = [classroom.pk for classroom in classrooms]
    by_place = {row.classroom_id: row for row in _active_for(keys).filter(app_name="")}
    return {key: found for key in keys if (found := by_place.get(key) or by_place.get(None)) is not None}


def zone_of(name: str) -> dt.tzinfo:
    """The time zone of that IANA name; UTC where the name is not known."""
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError):
        return dt.UTC


def utc_offset_minutes(time_zone: str, now: dt.datetime) -> int:
    """Minutes the school's clock is ahead of UTC at `now`."""
    offset = now.astimezone(zone_of(time_zone)).utcoffset() or dt.timedelta()
    return int(offset.total_seconds() // 60)


def quiet_until(profile: DetectorProfile | None, time_zone: str, now: dt.datetime) -> dt.datetime | None:
    """When the quiet hours of the profile that hold now end; None outside of them."""
    if profile is None:
        return None
    local, offset = now.astimezone(zone_of(time_zone)), utc_offset_minutes(time_zone, now)
    ends = [
        _next_at(entry["until"], local)
        for entry in profile.quiet_hours
        if is_quiet(to_ms(now), (QuietHours(**_quiet(entry)),), offset)
    ]
    return max(ends).astimezone(dt.UTC) if ends else None


def _next_at(clock: str, local: dt.datetime) -> dt.datetime:
    """When it is next that time of day after `local`."""
    found = dt.datetime.combine(local.date(), dt.time.fromisoformat(clock), local.tzinfo)
    return found if found > local else found + dt.timedelta(days=1)


def to_ms(moment: dt.datetime) -> int:
    """Unix milliseconds of an aware moment."""
    return int(moment.timestamp() * 1000)


def from_ms(ms: int) -> dt.datetime:
    """The moment of unix milliseconds, in UTC."""
    return dt.datetime.fromtimestamp(ms / 1000, tz=dt.UTC)
