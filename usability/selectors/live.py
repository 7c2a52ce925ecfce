"""Queries for the live class page and the list of classes: who needs the teacher, since when and why."""

import datetime as dt
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.db import connection, transaction
from django.db.models import F, Max
from django.utils import timezone

from gaia_site.database.compiled import Parameter, compiled_once
from usability import access
from usability.detection.budget import LESSON_KNOWN_AFTER_MS
from usability.kinds import AlertState
from usability.models import Classroom, DetectorProfile, Enrollment, Intervention, TeacherDashboardAlert
from usability.policies import active_profiles, quiet_until, zone_of
from usability.selectors.activity import Presence, presence_of, present_in, strips_of
from usability.selectors.shapes import (
    ClassCard,
    Freshness,
    LiveClass,
    Pause,
    Pupil,
    Seat,
    Signal,
    Tally,
    Working,
)
from usability.selectors.signals import in_order, roster_of, rosters_of, signal_of, with_people
from usability.stream_partition import partition_of_classroom
from usability.worker import ownership

if TYPE_CHECKING:
    import uuid
    from collections.abc import Container, Iterable, Mapping, Sequence

    from django.db.models import QuerySet

# A student whose app has sent nothing for this long is "silent", which the page shows as "no data".
SILENT_AFTER = dt.timedelta(minutes=5)
AWAY_AFTER = dt.timedelta(seconds=30)
LATE_AFTER = dt.timedelta(seconds=60)
HALTED_AFTER = dt.timedelta(seconds=20)
LOOK_BACK = dt.timedelta(minutes=60)
SEVERE = ("high", "critical")
# The size of the largest seat map.
MAP_COLUMNS = "ABCDEFGHIJKL"
MAP_ROWS = 12


def live_class(classroom_id: Any, *, who: Any, now: dt.datetime | None = None) -> LiveClass:
    """Return the current state of a class and the matching alert cursor, read in one database snapshot.

    Raise `NotFound` if `who` may not see the classroom.
    """
    now = now or timezone.now()
    who = access.visibility_of(who)
    is_outermost = not connection.in_atomic_block
    with transaction.atomic():
        if is_outermost:
            with connection.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        classroom = access.get_classroom(who, classroom_id)
        pupils = roster_of(classroom.pk)
        open_alerts = _open_alerts(who, classroom_id=classroom.pk)
        alerts = [alert for alert in open_alerts if _is_about_roster(alert, pupils)]
        presence = presence_of(pupils, since=now - LOOK_BACK, until=now)
        present = present_in(classroom.pk, pupils, presence)
        strips = strips_of(
            {alert.student_id for alert in alerts if alert.student_id}, until=now, within=[classroom.pk]
        )
        signals = in_order(signal_of(alert, pupils, strips) for alert in alerts)
        helped_at = dict(_times_helped(classroom_id=classroom.pk))
        return LiveClass(
            classroom_id=classroom.pk,
            name=classroom.name,
            at=now,
            cursor=classroom.alert_seq,
            signals=tuple(signal for signal in signals if not is_snoozed(signal, now)),
            snoozed=tuple(signal for signal in signals if is_snoozed(signal, now)),
            tally=_tally(pupils, signals, present, now),
            present=sum(condition_of((), seen, now)[0] == "working" for seen in present.values()),
            seats=_seats(pupils, signals, present, now),
            working=_working(pupils, signals, present, helped_at, now),
            elsewhere=tuple(
                pupil for key, pupil in pupils.items() if _is_elsewhere(presence.get(key), classroom, now)
            ),
            lesson_until=None if classroom.is_archived else classroom.lesson_until(now),
            freshness=_freshness(classroom, presence.values(), now),
            pause=_pause(classroom, active_profiles([classroom]).get(classroom.pk), now),
        )


def is_detection_halted(classroom_id: uuid.UUID) -> bool:
    """Return whether the class has been without a worker for longer than a takeover lasts.

    That means that detection is turned off, that no worker is running, or that PostgreSQL is not accepting writes.
    """
    return bool(halted_among([classroom_id]))


def halted_among(classroom_ids: Iterable[uuid.UUID]) -> set[uuid.UUID]:
    """Return the classes for which `is_detection_halted`, in one query."""
    if not settings.GAIA.frustration_detection_enabled:
        return set(classroom_ids)
    partitions = {key: partition_of_classroom(key) for key in classroom_ids}
    served = ownership.served_among(partitions.values(), max_lag=HALTED_AFTER)
    return {key for key, partition in partitions.items() if partition not in served}


@compiled_once
def _open_alerts(who: access.Visibility, *, classroom_id: Parameter) -> QuerySet[TeacherDashboardAlert]:
    """Return all open alerts of the class.

    There is no limit, because an omitted alert would make its student look fine. The page stays small, since
    each student has one card.
    """
    return with_people(access.visible_alerts(who).filter(classroom_id=classroom_id).open())


def _is_about_roster(alert: TeacherDashboardAlert, pupils: Container[str]) -> bool:
    """Return whether the alert is about the whole class or one of `pupils`, not a student who has left."""
    return alert.student_id is None or alert.student_id in pupils


def _is_elsewhere(presence: Presence | None, classroom: Classroom, now: dt.datetime) -> bool:
    since = now - SILENT_AFTER
    if classroom.lesson_until(now):
        since = max(since, classroom.lesson_begun_at + dt.timedelta(milliseconds=LESSON_KNOWN_AFTER_MS))
    if classroom.is_archived or presence is None or presence.last_seen < since:
        return False
    return presence.classroom_id not in (None, classroom.pk)


def is_snoozed(signal: Signal, now: dt.datetime) -> bool:
    """Return whether the signal is snoozed at `now`. A help request never is, nor one with a teacher on the way."""
    if signal.kind == "help" or signal.state == AlertState.HELPING:
        return False
    return signal.snoozed_until is not None and signal.snoozed_until > now


def condition_of(
    signals: Sequence[Signal], presence: Presence | None, now: dt.datetime
) -> tuple[str, dt.datetime | None, str]:
    """Return a student's most urgent condition as (state, since, description).

    The state is any state of a `Seat` except "empty". A snoozed signal counts only if no other signal does.
    """
    unsnoozed = [signal for signal in signals if not is_snoozed(signal, now)]
    for state, matches in _CONDITIONS if unsnoozed else ():
        matching = in_order(signal for signal in unsnoozed if matches(signal))
        if matching:
            return (
                state,
                min(signal.since for signal in matching),
                _STATE_WORDS.get(state, matching[0].reason),
            )
    if any(is_snoozed(signal, now) and signal.family != "recovery" for signal in signals):
        return "snoozed", None, _STATE_WORDS["snoozed"]
    if presence is None or now - presence.last_seen > SILENT_AFTER:
        # The time last seen is deliberately not part of the condition, which would otherwise keep changing.
        return "silent", None, _STATE_WORDS["silent"]
    if presence.away_since is not None and now - presence.away_since > AWAY_AFTER:
        return "away", presence.away_since, _STATE_WORDS["away"]
    return "working", None, _STATE_WORDS["working"]


def _by_pupil(signals: Iterable[Signal]) -> dict[str, list[Signal]]:
    signals_of: dict[str, list[Signal]] = {}
    for signal in signals:
        if signal.pupil is not None:
            signals_of.setdefault(signal.pupil.student_id, []).append(signal)
    return signals_of


def _tally(
    pupils: Mapping[str, Pupil], signals: Sequence[Signal], presence: Mapping[str, Presence], now: dt.datetime
) -> Tally:
    of_pupil = _by_pupil(signals)
    states = [condition_of(of_pupil.get(key, ()), presence.get(key), now)[0] for key in pupils]
    return Tally(
        needs_now=states.count("needs"),
        asked_for_help=states.count("help"),
        rising=states.count("warn"),
        being_helped=states.count("helping"),
        snoozed=states.count("snoozed"),
        working=states.count("working"),
        away=states.count("away"),
        silent=states.count("silent"),
    )


# The seat states that signals can cause, each with its predicate. The first match wins.
_CONDITIONS = (
    ("help", lambda signal: signal.kind == "help" and signal.state != AlertState.HELPING),
    ("helping", lambda signal: signal.state == AlertState.HELPING),
    ("needs", lambda signal: signal.severity in SEVERE),
    ("warn", lambda signal: signal.family != "recovery"),
)
_STATE_WORDS = {
    "help": "asked for help",
    "helping": "being helped",
    "snoozed": "snoozed",
    "away": "app not in front",
    "working": "working",
    "silent": "no data",
}


def seats_of(
    pupils: Mapping[str, Pupil], signals: Sequence[Signal], presence: Mapping[str, Presence], now: dt.datetime
) -> dict[str, Seat]:
    """Return every student's `Seat` by pseudonym. A student without a seat has an empty `place`."""
    of_pupil = _by_pupil(signals)
    return {
        key: Seat(pupil.seat, pupil, *condition_of(of_pupil.get(key, ()), presence.get(key), now))
        for key, pupil in pupils.items()
    }


def _seats(
    pupils: Mapping[str, Pupil], signals: Sequence[Signal], presence: Mapping[str, Presence], now: dt.datetime
) -> tuple[Seat, ...]:
    """Return the seat map row by row from the front, with empty seats included to keep the grid's shape."""
    taken = {seat.place: seat for seat in seats_of(pupils, signals, presence, now).values() if seat.place}
    return tuple(taken.get(place) or Seat(place, None, "empty") for place in seat_names(*map_size_of(taken)))


def map_size_of(taken: Iterable[str]) -> tuple[int, int]:
    """Return the columns and rows of the smallest seat map that holds the `taken` seats.

    Seats outside the largest map are ignored. Otherwise a typo such as ZZ99 would make the map huge.
    """
    inside = [
        (MAP_COLUMNS.index(place[0]) + 1, int(place[1:]))
        for place in taken
        if place[:1] in MAP_COLUMNS and place[1:].isdigit() and int(place[1:]) <= MAP_ROWS
    ]
    return max((column for column, _ in inside), default=0), max((row for _, row in inside), default=0)


def seat_names(columns: int, rows: int) -> list[str]:
    """Return the names of all seats, row by row from the front: A1 B1 C1, A2 B2 C2."""
    return [f"{column}{row}" for row in range(1, rows + 1) for column in MAP_COLUMNS[:columns]]


def _working(
    pupils: Mapping[str, Pupil],
    signals: Sequence[Signal],
    presence: Mapping[str, Presence],
    helped_at: Mapping[str, dt.datetime],
    now: dt.datetime,
) -> tuple[Working, ...]:
    """Return the students without a signal, starting with those who have gone longest without help.

    Ties keep the order of `pupils`.
    """
    of_pupil = _by_pupil(signals)
    students = []
    for key, pupil in pupils.items():
        state, *_ = condition_of(of_pupil.get(key, ()), presence.get(key), now)
        if state in ("working", "away", "silent"):
            seen = presence.get(key)
            students.append(Working(pupil, state, seen.last_seen if seen else None, helped_at.get(key)))
    long_ago = dt.datetime.min.replace(tzinfo=dt.UTC)
    return tuple(sorted(students, key=lambda student: student.last_helped or long_ago))


@compiled_once
def _times_helped(*, classroom_id: Parameter) -> QuerySet[Intervention]:
    """Return (student id, time) of each student's last help with a signal and without one, oldest first."""
    rows = (
        Intervention.objects.filter(classroom_id=classroom_id, student_id__isnull=False)
        .values_list("student_id")
        .annotate(at=Max("at"))
    )
    without_signal = Enrollment.objects.filter(classroom_id=classroom_id, helped_at__isnull=False)
    return rows.union(without_signal.values_list("student_id", "helped_at")).order_by("at")


def _freshness(classroom: Classroom, presence: Iterable[Presence], now: dt.datetime) -> Freshness:
    newest = max((seen.last_seen for seen in presence), default=None)
    state = "none" if newest is None else "late" if now - newest > LATE_AFTER else "live"
    return Freshness(state, newest, _delay_s(classroom, now))


def _delay_s(classroom: Classroom, now: dt.datetime) -> float | None:
    """Return today's 95th percentile of the delay from receiving a metric to storing its alert.

    The workers measure the delay. The result is None if there has been no alert today.
    """
    local = now.astimezone(zone_of(classroom.school.time_zone))
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT percentile_cont(0.95) WITHIN GROUP (ORDER BY (details->>'delay_s')::float)"
            " FROM teacher_dashboard_alerts WHERE classroom_id = %s AND created_at >= %s AND details ? 'delay_s'",
            [classroom.pk, local.replace(hour=0, minute=0, second=0, microsecond=0)],
        )
        return cursor.fetchone()[0]


def _pause(classroom: Classroom, profile: DetectorProfile | None, now: dt.datetime) -> Pause | None:
    """Return what suppresses interruptions at `now`, if anything.

    Quiet hours take precedence, as in detection: they also silence help requests, which a pause does not.
    """
    if profile and (until := quiet_until(profile, classroom.school.time_zone, now)) != now:
        return Pause(until, "quiet_hours")
    until = classroom.paused_until
    return Pause(until, "paused") if until is not None and until > now else None


# ---------------------------------------------------------------- my classes


def classrooms_of(
    who: Any, *, among: Iterable[Classroom] | None = None, now: dt.datetime | None = None
) -> list[ClassCard]:
    """Return a summary of each of the caller's classes, sorted by name, in a fixed number of queries.

    `among` restricts the result to the given classrooms.
    """
    now = now or timezone.now()
    visible = access.visible_classrooms(who).filter(is_archived=False)
    if among is not None:
        visible = visible.filter(pk__in=[classroom.pk for classroom in among])
    classrooms = list(visible.select_related("school").order_by("name", "id"))
    keys = [classroom.pk for classroom in classrooms]
    rosters = rosters_of(keys)
    presence = presence_of(set().union(*rosters.values()), since=now - LOOK_BACK, until=now)
    signals: dict[uuid.UUID, list[Signal]] = {key: [] for key in keys}
    for alert in with_people(access.visible_alerts(who).filter(classroom__in=keys).open()):
        signals[alert.classroom_id].append(signal_of(alert, rosters[alert.classroom_id]))
    profiles = active_profiles(classrooms)
    return [
        _class_card(
            classroom,
            profiles.get(classroom.pk),
            rosters[classroom.pk],
            signals[classroom.pk],
            presence,
            now,
        )
        for classroom in classrooms
    ]


def past_classrooms_of(teacher: Any) -> QuerySet[Classroom]:
    """Return the archived classes that `teacher` taught, latest first.

    Each is annotated with `ended_on`, the day its last student left.
    """
    visible = access.visible_classrooms(teacher).for_teacher(teacher).filter(is_archived=True)
    return visible.annotate(ended_on=Max("enrollments__ended_on")).order_by(
        F("ended_on").desc(nulls_last=True), "name", "id"
    )


def _class_card(
    classroom: Classroom,
    profile: DetectorProfile | None,
    pupils: Mapping[str, Pupil],
    signals: Sequence[Signal],
    presence: Mapping[str, Presence],
    now: dt.datetime,
) -> ClassCard:
    seen = [presence[key] for key in pupils if key in presence]
    present = present_in(classroom.pk, pupils, presence)
    tally = _tally(pupils, signals, present, now)
    return ClassCard(
        id=classroom.pk,
        name=classroom.name,
        subject=classroom.subject,
        pupils=len(pupils),
        needs_now=tally.needs_now,
        asked_for_help=tally.asked_for_help,
        active=sum(1 for entry in present.values() if now - entry.last_seen <= SILENT_AFTER),
        has_data=bool(seen),
        last_metric_at=max((entry.last_seen for entry in seen), default=None),
        pause=_pause(classroom, profile, now),
    )
