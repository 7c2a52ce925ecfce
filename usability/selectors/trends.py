"""Queries for a class's trends by day or week, and for its CSV export. Nothing is grouped by teacher."""

import datetime as dt
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from math import ceil
from operator import attrgetter
from typing import Any

from django.db import connection
from django.db.models import F, Max, Q, Sum

from usability import access
from usability.detection.kinds import Severity
from usability.effect_measures import RIGHT_ANSWERS, WINDOW, BeforeAfter, measure_of
from usability.effects import (
    average_of,
    comparison_of_visits,
    counts_of,
    match_controls,
    match_criteria_of,
    verdict_of_visits,
)
from usability.kinds import AlertState
from usability.models import (
    Classroom,
    ClassroomMetricsSnapshot,
    Enrollment,
    Intervention,
    TeacherDashboardAlert,
    UnhelpedMoment,
)
from usability.policies import roster_during, zone_of
from usability.proportions import Share
from usability.selectors.shapes import Effect

GROUP_MIN = 5
EXPORTED_MAX = 50_000
MOMENTS_MAX = 5_000
DAY, WEEK = "day", "week"


@dataclass(frozen=True, slots=True)
class Week:
    """One day or one week (from Monday) of a class: the share of students with a signal and its 95 % interval.

    A week's value is the mean of its days, weighted by each day's amount of work, so that a week with five
    lessons does not look worse than a week with one.
    """

    starts_on: dt.date
    pupils: int
    with_signal: float
    share: float | None
    low: float | None
    high: float | None
    alerts: int
    helped: int
    average_rating: float | None
    ratings: int
    error_rate: float | None


@dataclass(frozen=True, slots=True)
class HelpKind:
    """All interventions of one kind and measure: their number and their pooled effect."""

    kind: str
    times: int
    effect: Effect


@dataclass(frozen=True, slots=True)
class Unhelped:
    """The pooled control group for one measure: moments without help that resemble those with help."""

    measure: str
    episodes: int
    before: Share
    after: Share


@dataclass(frozen=True, slots=True)
class SignalFamily:
    """How much time students spent with one family of signals, and how often a teacher came."""

    family: str
    signals: int
    minutes: float
    visits: int
    dismissed: int


@dataclass(frozen=True, slots=True)
class Ratings:
    """The ratings of one app: how many gave each of 1 to 5 stars. Not reported for fewer than five ratings.

    Only each student's last rating of a day counts.
    """

    app_name: str
    count: int
    counts: tuple[int, int, int, int, int]
    average: float | None


@dataclass(frozen=True, slots=True)
class Trends:
    """The trends of a class by day or week.

    `pupils` counts everyone who was enrolled during the period, even if the class has since ended. Only
    signals of medium severity or higher count. Groups of fewer than five are omitted, because they could
    identify a student.
    """

    classroom_id: uuid.UUID
    name: str
    since: dt.datetime
    until: dt.datetime
    step: str
    pupils: int
    class_hours: float
    spans: tuple[Week, ...]
    help_kinds: tuple[HelpKind, ...]
    help_times: int
    unhelped: tuple[Unhelped, ...]
    families: tuple[SignalFamily, ...]
    ratings: tuple[Ratings, ...]
    is_archived: bool = False


def trends(
    classroom_id: Any, *, who: Any, since: dt.datetime, until: dt.datetime, step: str = WEEK
) -> Trends:
    """Return the class's trends from `since` to `until`, by day or week in the school's time zone.

    Raise `NotFound` if `who` may not see the class.
    """
    classroom = access.get_classroom(who, classroom_id)
    helped = list(
        access.visible_interventions(who)
        .filter(classroom_id=classroom.pk, at__gte=since, at__lt=until)
        .select_related("alert__event")
        .prefetch_related("alert__steps")
        .order_by("kind", "at", "id")
    )
    measured = [row for row in helped if row.effect is not None]
    help_kinds, unhelped = _effects_by_kind(measured, _comparable_moments(measured, classroom, since, until))
    pupils = len(roster_during(classroom, since, until - dt.timedelta.resolution))  # `until` is exclusive
    return Trends(
        classroom_id=classroom.pk,
        name=classroom.name,
        since=since,
        until=until,
        step=step,
        pupils=pupils,
        class_hours=class_hours(classroom, since, until, with_imported=True),
        spans=tuple(_spans(classroom, since, until, step, pupils)),
        help_kinds=help_kinds,
        help_times=len(helped),
        unhelped=unhelped,
        families=tuple(_families(who, classroom.pk, since, until, helped)),
        ratings=tuple(_ratings(classroom, since, until)),
        is_archived=classroom.is_archived,
    )


# Nearly every student stops to think once per lesson. If low-severity signals counted, a calm class would
# look like any other.
_IS_MEDIUM_OR_WORSE = "event_type <> 'reference' AND severity <> 'low'"
# Imported metrics never went through the detectors, so they would look like lessons without any signal.
_IS_WATCHED = "NOT snapshot_data ? 'is_imported'"
# A page chooses its own session ids, so one student could otherwise outvote the class.
_DAILY_RATINGS = """(
  SELECT DISTINCT ON (student_id, app_name, day) app_name, rating, created_at
  FROM satisfaction_ratings, width_bucket(created_at, %(mornings)s::timestamptz[]) AS day
  WHERE classroom_id = %(room)s AND created_at >= %(since)s AND created_at < %(until)s
  ORDER BY student_id, app_name, day, created_at DESC, id DESC
) AS latest"""
_SPANS = f"""
WITH spans AS (
  SELECT * FROM unnest(%(days)s::date[]) WITH ORDINALITY AS one (starts_on, span)
), signalled AS (
  SELECT width_bucket(detected_at, %(mornings)s::timestamptz[]) AS day, count(DISTINCT student_id) AS pupils
  FROM frustration_events
  WHERE classroom_id = %(room)s AND detected_at >= %(since)s AND detected_at < %(until)s AND {_IS_MEDIUM_OR_WORSE}
  GROUP BY 1
), worked AS (
  SELECT width_bucket(window_start, %(mornings)s::timestamptz[]) AS day, sum(active_count) AS work
  FROM classroom_metrics_snapshots
  WHERE classroom_id = %(room)s AND window_start >= %(since)s AND window_start < %(until)s AND active_count > 0
    AND {_IS_WATCHED}
  GROUP BY 1
), signals AS (
  SELECT (day - 1) / %(length)s + 1 AS span,
         (sum(coalesce(pupils, 0) * greatest(work, pupils)) / sum(greatest(work, pupils)))::float AS pupils
  FROM signalled FULL JOIN worked USING (day) GROUP BY 1
), alerts AS (
  SELECT width_bucket(created_at, %(begins)s::timestamptz[]) AS span, count(*) AS alerts
  FROM teacher_dashboard_alerts
  WHERE classroom_id = %(room)s AND created_at >= %(since)s AND created_at < %(until)s
    AND is_interrupting GROUP BY 1
), helped AS (
  SELECT width_bucket(at, %(begins)s::timestamptz[]) AS span, count(*) AS helped
  FROM usability_intervention
  WHERE classroom_id = %(room)s AND at >= %(since)s AND at < %(until)s GROUP BY 1
), ratings AS (
  SELECT width_bucket(created_at, %(begins)s::timestamptz[]) AS span, avg(rating)::float AS mean, count(*) AS n
  FROM {_DAILY_RATINGS} GROUP BY 1
), errors AS (
  SELECT width_bucket(window_start, %(begins)s::timestamptz[]) AS span,
         sum(error_rate * answers) / sum(answers) AS error_rate
  FROM classroom_metrics_snapshots, greatest((snapshot_data->>'attempts')::float, 1) AS answers
  WHERE classroom_id = %(room)s AND window_start >= %(since)s AND window_start < %(until)s
    AND error_rate IS NOT NULL GROUP BY 1
)
SELECT starts_on,
       (SELECT count(DISTINCT student_id) FROM usability_enrollment
        WHERE classroom_id = %(room)s AND (ended_on IS NULL OR ended_on >= starts_on)
          AND created_at < %(until)s AND width_bucket(created_at, %(begins)s::timestamptz[]) <= span),
       signals.pupils, coalesce(alerts.alerts, 0), coalesce(helped.helped, 0),
       ratings.mean, coalesce(ratings.n, 0), errors.error_rate
FROM spans LEFT JOIN signals USING (span) LEFT JOIN alerts USING (span) LEFT JOIN helped USING (span)
LEFT JOIN ratings USING (span) LEFT JOIN errors USING (span) ORDER BY span
"""  # noqa: S608 - constants alone


def _spans(
    classroom: Classroom, since: dt.datetime, until: dt.datetime, step: str, pupils: int
) -> list[Week]:
    """Return one `Week` for each day or week of the period."""
    with connection.cursor() as cursor:
        cursor.execute(_SPANS, _period_params(classroom, since, until, 7 if step == WEEK else 1))
        rows = cursor.fetchall()
    return [_span(*row, pupils=pupils) for row in rows]


def _period_params(
    classroom: Classroom, since: dt.datetime, until: dt.datetime, length: int
) -> dict[str, Any]:
    """Return the query parameters for a period that is divided into spans of `length` days.

    The boundaries are computed here, because PostgreSQL has its own time zone database, which lacks some zone
    names and interprets others differently.
    """
    zone = zone_of(classroom.school.time_zone)
    first, last = since.astimezone(zone).date(), until.astimezone(zone).date()
    first -= dt.timedelta(days=first.weekday() % length)
    days = [first + dt.timedelta(days=n) for n in range((last - first).days + 1)]
    mornings = [dt.datetime.combine(day, dt.time(), zone) for day in days]
    params = {"room": classroom.pk, "since": since, "until": until, "mornings": mornings, "length": length}
    return params | {"days": days[::length], "begins": mornings[::length]}


def _span(
    starts_on: dt.date,
    enrolled: int,
    with_signal: float | None,
    alerts: int,
    helped: int,
    average_rating: float | None,
    ratings: int,
    error_rate: float | None,
    *,
    pupils: int,
) -> Week:
    """Build a `Week` from one row of `_SPANS`.

    `with_signal` is None if nobody worked. The share is then unknown, because no data does not mean that
    nobody struggled.

    Imported work can be older than every enrollment. Its group size is taken to be `pupils`, that of the whole
    period.
    """
    share = (
        Share(with_signal, max(enrolled, ceil(with_signal)))
        if with_signal is not None and enrolled >= GROUP_MIN
        else Share(0, 0)
    )
    low, high = share.interval() or (None, None)
    return Week(
        starts_on=starts_on,
        pupils=share.n,
        with_signal=with_signal or 0.0,
        share=share.value,
        low=low,
        high=high,
        alerts=alerts,
        helped=helped,
        average_rating=average_rating if ratings >= GROUP_MIN else None,
        ratings=ratings,
        error_rate=error_rate if (enrolled or pupils) >= GROUP_MIN else None,
    )


def end_of(classroom: Classroom, now: dt.datetime) -> dt.datetime:
    """Return where the class's trend periods end: now or, if it is archived, the end of its last lesson's day."""
    lessons = ClassroomMetricsSnapshot.objects.filter(classroom=classroom, active_count__gt=0)
    last = lessons.aggregate(last=Max("window_start"))["last"] if classroom.is_archived else None
    if last is None:
        return now
    zone = zone_of(classroom.school.time_zone)
    return min(now, dt.datetime.combine(last.astimezone(zone), dt.time.max, zone))


def class_hours(
    classroom: Classroom, since: dt.datetime, until: dt.datetime, *, with_imported: bool
) -> float:
    """Return the number of hours in which any student worked, summed over the snapshots' windows."""
    snapshots = classroom.snapshots.all() if with_imported else classroom.snapshots.watched()
    worked = snapshots.filter(window_start__gte=since, window_start__lt=until, active_count__gt=0)
    windows = worked.values("window_start", length=F("window_end") - F("window_start")).distinct()
    return windows.aggregate(total=Sum("length", default=dt.timedelta()))["total"] / dt.timedelta(hours=1)


# ---------------------------------------------------------------- before and after help


def _measure(row: Intervention) -> str:
    return measure_of(row.alert.alert_type)


def _counts(row: Intervention) -> BeforeAfter:
    return BeforeAfter(*(Share.from_json((row.effect or {}).get(part)) for part in ("before", "after")))


def _comparable_moments(
    helped: list[Intervention], classroom: Classroom, since: dt.datetime, until: dt.datetime
) -> list[UnhelpedMoment]:
    alike = [one.moments() for one in {match_criteria_of(row) for row in helped} if one is not None]
    if not alike:
        return []
    moments = UnhelpedMoment.objects.filter(classroom=classroom, at__gte=since, at__lt=until)
    return list(moments.filter(Q(*alike, _connector=Q.OR)).order_by("-at", "id")[:MOMENTS_MAX])


def _effects_by_kind(
    rows: list[Intervention], moments: list[UnhelpedMoment]
) -> tuple[tuple[HelpKind, ...], tuple[Unhelped, ...]]:
    """Return the effect of each kind of help against its matched unhelped moments.

    Only visits with data both before and after count. Of those that share their answers, as when two teachers
    record the same help on one card, only the first does: `rows` of a kind must be in order of time. The second
    value pools the matched moments of each measure.
    """
    groups: dict[tuple[str, str], list[Intervention]] = {}
    last_counted: dict[tuple[str, Any], Intervention] = {}
    for row in rows:
        own, earlier = _counts(row), last_counted.get((row.kind, row.alert_id))
        if own.before.n and own.after.n and (earlier is None or row.at - earlier.at > WINDOW):
            last_counted[row.kind, row.alert_id] = row
            groups.setdefault((row.kind, _measure(row)), []).append(row)
    kinds: list[HelpKind] = []
    controls: dict[str, dict[UnhelpedMoment, BeforeAfter]] = {}
    for (kind, measure), found in sorted(
        groups.items(), key=lambda pair: (pair[0][1] != RIGHT_ANSWERS, pair[0][1], -len(pair[1]))
    ):
        if len(found) < GROUP_MIN:
            continue
        pairs = match_controls(found, moments)
        if len(pairs) < GROUP_MIN:
            pairs = []
        kinds.append(HelpKind(kind, len(found), _pooled_effect(found, measure, pairs)))
        controls.setdefault(measure, {}).update((moment, counts_of(moment)) for _, moment in pairs)
    all_of = {measure: average_of(list(counts.values())) for measure, counts in controls.items() if counts}
    return tuple(kinds), tuple(
        Unhelped(measure, len(controls[measure]), both.before, both.after) for measure, both in all_of.items()
    )


def _pooled_effect(
    rows: list[Intervention], measure: str, pairs: list[tuple[Intervention, UnhelpedMoment]]
) -> Effect:
    """Pool the interventions in `rows` into one effect. Only those in `pairs` are compared with no help."""
    counts = [_counts(row) for row in rows]
    controls = [counts_of(moment) for _, moment in pairs]
    own, other = average_of(counts), average_of(controls)
    before_low, before_high = own.before.interval() or (None, None)
    after_low, after_high = own.after.interval() or (None, None)
    return Effect(
        verdict=verdict_of_visits(counts),
        before=own.before.value,
        before_n=sum(one.before.n for one in counts),
        before_low=before_low,
        before_high=before_high,
        after=own.after.value,
        after_n=sum(one.after.n for one in counts),
        after_low=after_low,
        after_high=after_high,
        window_s=WINDOW.seconds,
        measure=measure,
        compared=comparison_of_visits([_counts(row) for row, _ in pairs], controls, measure),
        unhelped_before=other.before.value,
        unhelped_after=other.after.value,
        unhelped_episodes=len(pairs),
        unhelped_among="class" if pairs else "",
    )


# ---------------------------------------------------------------- kinds of signals, ratings


def _by_student(helped: Iterable[Intervention]) -> defaultdict[str | None, list[Intervention]]:
    """Group visits by student, in time order. Those for a whole class are under None."""
    to_student: defaultdict[str | None, list[Intervention]] = defaultdict(list)
    for visit in sorted(helped, key=attrgetter("at")):
        to_student[visit.alert.student_id].append(visit)
    return to_student


def _visits_for(alert: Any, to_student: list[Intervention]) -> set[uuid.UUID]:
    """Return the ids of the visits that count for `alert`, among those to its student, which are in time order.

    A visit is recorded on the first alert of a card, but the teacher came for the card's other alerts too.
    After *On my way*, it can still be recorded once the alerts have ended by themselves.
    An alert about the whole class has a card to itself, and a recovery is never among a card's other alerts.
    """
    if alert.student_id is None or alert.alert_type == "recovered":
        return {one.pk for one in to_student if one.alert_id == alert.id}
    found = [
        one
        for one in to_student
        if one.alert_id == alert.id or alert.created_at <= one.at <= (alert.closed_at or one.at)
    ]
    if alert.helping_at and alert.closed_by_id is None:
        found += [one for one in to_student if alert.helping_at <= one.at <= alert.helping_at + WINDOW][:1]
    return {one.pk for one in found}


# A student can have the same kind of signal in two apps at once, so the episodes are merged before they are timed.
_FAMILIES = f"""
WITH of_students AS (
  SELECT event_type, count(*) AS signals, range_agg(tstzrange(detected_at, greatest(detected_at, ends_at))) AS times
  FROM frustration_events, coalesce(ended_at, resolved_at, least(%(until)s, now())) AS ends_at
  WHERE classroom_id = %(room)s AND detected_at >= %(since)s AND detected_at < %(until)s AND {_IS_MEDIUM_OR_WORSE}
  GROUP BY event_type, student_id
)
SELECT event_type, sum(signals)::int, coalesce(sum(seconds), 0)::float / 60
FROM of_students, LATERAL (SELECT sum(extract(epoch FROM upper(one) - lower(one))) AS seconds FROM unnest(times) one) t
GROUP BY 1 ORDER BY 3 DESC, 1
"""  # noqa: S608 - constants alone


def _families(
    who: Any, classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime, helped: list[Intervention]
) -> list[SignalFamily]:
    alerts = access.visible_alerts(who).filter(
        classroom_id=classroom_id, created_at__gte=since, created_at__lt=until, event__isnull=False
    )
    to_student = _by_student(helped)
    visits: dict[str, set[uuid.UUID]] = defaultdict(set)
    dismissed: Counter[str] = Counter()
    fields = (
        "id",
        "student_id",
        "alert_type",
        "state",
        "created_at",
        "helping_at",
        "closed_at",
        "closed_by_id",
    )
    for alert in alerts.exclude(event__severity=Severity.LOW).values_list(*fields, named=True):
        visits[alert.alert_type] |= _visits_for(alert, to_student[alert.student_id])
        dismissed[alert.alert_type] += alert.state == AlertState.DISMISSED
    with connection.cursor() as cursor:
        cursor.execute(_FAMILIES, {"room": classroom_id, "since": since, "until": until})
        rows = cursor.fetchall()
    return [
        SignalFamily(
            family=family,
            signals=signals,
            minutes=minutes,
            visits=len(visits[family]),
            dismissed=dismissed[family],
        )
        for family, signals, minutes in rows
    ]


def _ratings(classroom: Classroom, since: dt.datetime, until: dt.datetime) -> Iterator[Ratings]:
    by_app: dict[str, list[int]] = {}
    with connection.cursor() as cursor:
        cursor.execute(
            f"SELECT app_name, rating, count(*) FROM {_DAILY_RATINGS} GROUP BY 1, 2 ORDER BY 1",  # noqa: S608 - constants alone
            _period_params(classroom, since, until, 1),
        )
        for app_name, stars, count in cursor.fetchall():
            by_app.setdefault(app_name, [0] * 5)[stars - 1] = count
    for app_name, counts in by_app.items():
        total = sum(counts)
        if total >= GROUP_MIN:
            mean = sum(stars * n for stars, n in enumerate(counts, start=1)) / total
            one, two, three, four, five = counts
            yield Ratings(app_name, total, (one, two, three, four, five), mean)


# ---------------------------------------------------------------- CSV export


def exported_signals(
    classroom_id: Any, *, who: Any, since: dt.datetime, until: dt.datetime
) -> Iterator[tuple[TeacherDashboardAlert, str, str, list[Intervention]]]:
    """Yield (alert, student's name, seat, visits) for the class's alerts in the time range, both oldest first.

    At most the latest `EXPORTED_MAX` are included. The caller must record in the access log whose data it
    exports. Raise `NotFound` if `who` may not see the class.
    """
    classroom = access.get_classroom(who, classroom_id)
    # A student who left and came back has several enrollments. The latest comes last, so its seat is used.
    places = Enrollment.objects.filter(classroom=classroom).order_by(F("ended_on").asc(nulls_last=True))
    people = {
        row.student_id: (row.student.display_name or row.student_id, row.seat)
        for row in places.select_related("student")
    }
    alerts = (
        access.visible_alerts(who)
        .filter(classroom=classroom, detected_at__gte=since, detected_at__lt=until)
        .select_related("event")
        .order_by("-detected_at", "-id")[:EXPORTED_MAX]
    )
    helped = access.visible_interventions(who).filter(classroom_id=classroom.pk, at__gte=since)
    to_student = _by_student(helped.select_related("alert"))
    for alert in reversed(list(alerts)):
        name, seat = people.get(alert.student_id, (alert.student_id or "", ""))
        visits = to_student[alert.student_id]
        counted = _visits_for(alert, visits)
        yield alert, name, seat, [one for one in visits if one.pk in counted]
