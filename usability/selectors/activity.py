"""Queries over the stored metrics of many students at once, along the (student, timestamp) index.

Several functions take `within`, a list of classroom ids. It excludes the metrics that were attributed to any
other class; metrics without a class are always included. None means no restriction.
"""

import datetime as dt
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from django.db import connection
from django.db.models import Count, Q, Sum

from gaia_site.database.plans import prefer_index_scans, without_prepared_statements
from usability.models import MetricHour, UsabilityMetric
from usability.querysets import NEXT_TO_NOTHING
from usability.selectors.shapes import Bucket, Mark, Strip
from usability.storage import hours
from usability.storage.buckets import ORIGIN, bucket_start

if TYPE_CHECKING:
    import uuid
    from collections.abc import Iterable, Mapping, Sequence

    from django.db.models import QuerySet

STRIP_S = 600
STRIP_BIN_S = 30
STRIP_MARKS = 60
PAUSE_MIN_S = 10
TYPED_MIN = 10
# How many of one student's latest rows a query reads. It is more than a person produces, and far less than a
# script looping in the student's page would.
ROWS_A_PUPIL = 2_000


@dataclass(frozen=True, slots=True)
class Presence:
    """When a student's app last reported, and whether it is in the foreground.

    `away_since` is when the app left the foreground, or None if it is there. `classroom_id` is the class to
    which the latest metric was attributed.
    """

    last_seen: dt.datetime
    away_since: dt.datetime | None
    classroom_id: uuid.UUID | None


_OF_PUPIL = """
  FROM usability_metrics
  WHERE student_id = pupil.student_id AND timestamp >= %(since)s AND timestamp <= %(until)s
"""
_LATEST = f"ORDER BY timestamp DESC LIMIT {ROWS_A_PUPIL}"
_INACTIVITY = "('blur', 'pause', 'hesitation')"
# The newest row nearly always shows activity, and then no other is read. The inner LIMIT also hides the filter on
# `metric_type` from the planner. Otherwise, if one student's pauses made up most of the day's rows, it would scan
# the whole day once for every student.
_PRESENCE = f"""
SELECT pupil.student_id, newest.received_at, CASE WHEN newest.metric_type IN {_INACTIVITY} THEN (
  SELECT max(timestamp) FILTER (WHERE metric_type = 'blur') FROM (
    SELECT timestamp, metric_type {_OF_PUPIL} AND timestamp > coalesce((
      SELECT timestamp FROM (SELECT timestamp, metric_type {_OF_PUPIL} {_LATEST}) AS latest
      WHERE metric_type NOT IN {_INACTIVITY} ORDER BY timestamp DESC LIMIT 1
    ), '-infinity') {_LATEST}
  ) AS since_active
) END, newest.classroom_id
FROM unnest(%(students)s::text[]) AS pupil (student_id)
CROSS JOIN LATERAL (SELECT received_at, classroom_id, metric_type {_OF_PUPIL} ORDER BY timestamp DESC LIMIT 1) AS newest
"""  # noqa: S608 - constants alone


def _fetch_all(sql: str, parameters: Sequence[Any] | Mapping[str, Any]) -> list[tuple[Any, ...]]:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return cursor.fetchall()


def presence_of(student_ids: Iterable[str], *, since: dt.datetime, until: dt.datetime) -> dict[str, Presence]:
    """Return the presence of each student with metrics in the time range, by pseudonym.

    A blur lasts until the next metric that shows activity, such as a focus or a key press. A late metric with
    an older timestamp does not advance `last_seen`.

    This runs every few seconds for every class being watched, so it reads only each student's newest rows.
    """
    params = {"students": list(student_ids), "since": since, "until": until + dt.timedelta(minutes=5)}
    # A prepared statement's generic plan has to serve all daily partitions. When students send little, it
    # expects one row per partition and sorts all the rows it finds.
    with without_prepared_statements():
        rows = _fetch_all(_PRESENCE, params)
    return {student_id: Presence(*found) for student_id, *found in rows}


def present_in(
    classroom_id: uuid.UUID, pupils: Iterable[str], presence: Mapping[str, Presence]
) -> dict[str, Presence]:
    """Return the presence of `pupils`, except for those whose latest metric belongs to another class.

    A class must not learn what its students do in other classes.
    """
    return {
        key: seen
        for key in pupils
        if (seen := presence.get(key)) and seen.classroom_id in (None, classroom_id)
    }


def strips_of(
    student_ids: Iterable[str], *, until: dt.datetime, within: list[uuid.UUID] | None
) -> dict[str, Strip]:
    """Return each student's activity strip: the ten minutes up to `until`.

    A strip shows answers, hints, pauses, and the share of corrections per half minute.
    """
    begin = until - dt.timedelta(seconds=STRIP_S)
    wanted = list(student_ids)
    marks: dict[str, list[Mark]] = {student_id: [] for student_id in wanted}
    if not wanted:
        return {}
    rows = _fetch_all(
        "SELECT student_id, metric_type, timestamp, metric_value,"
        " coalesce((metadata->>'correct')::boolean, metric_value >= 0.5)"
        " FROM unnest(%s::text[]) AS pupil, LATERAL ("
        " SELECT * FROM usability_metrics WHERE student_id = pupil AND timestamp > %s AND timestamp <= %s"
        " AND coalesce(classroom_id = ANY(%s), true)"
        # `|| ''` hides the filter on the type from the planner, as the inner LIMIT does in _PRESENCE.
        " AND metric_type || '' IN ('answer', 'hint', 'error', 'hesitation', 'pause')"
        " ORDER BY timestamp DESC LIMIT %s) AS latest ORDER BY timestamp, id",
        [list(marks), begin, until, within, ROWS_A_PUPIL],
    )
    for student_id, metric_type, at, value, is_right in rows:
        mark = _mark(metric_type, (until - at).total_seconds(), value, is_right=is_right)
        if mark is not None:
            marks[student_id].append(mark)
    for student_id, at, share in _correction_bins(wanted, begin, until, within):
        marks[student_id].append(Mark("corrections", max(0.0, (until - at).total_seconds()), share))
    return {
        student_id: Strip(
            ends_at=until, length_s=STRIP_S, marks=tuple(found[-STRIP_MARKS:]), words=_in_words(found)
        )
        for student_id, found in marks.items()
    }


def _mark(metric_type: str, at_s: float, value: float, *, is_right: bool) -> Mark | None:
    if metric_type == "answer":
        return Mark("right" if is_right else "wrong", at_s)
    if metric_type == "error":
        return Mark("wrong", at_s) if value > 0 else None
    if metric_type == "hint":
        return Mark("hint", at_s)
    return Mark("pause", at_s, value) if value >= PAUSE_MIN_S else None


def _correction_bins(
    student_ids: list[str], begin: dt.datetime, until: dt.datetime, within: list[uuid.UUID] | None
) -> list[tuple[str, dt.datetime, float]]:
    return _fetch_all(
        "SELECT student_id, date_bin(make_interval(secs => %s), timestamp, %s) AS bin,"
        " sum(metric_value) FILTER (WHERE metric_type = 'backspace')"
        " / sum(metric_value)"
        " FROM usability_metrics WHERE student_id = ANY(%s) AND timestamp > %s AND timestamp <= %s"
        " AND coalesce(classroom_id = ANY(%s), true)"
        " AND metric_type IN ('keypress', 'backspace') AND metric_value > %s"
        " GROUP BY 1, 2 HAVING sum(metric_value) >= %s"
        " AND bool_or(metric_type = 'backspace') AND bool_or(metric_type = 'keypress') ORDER BY 2",
        [STRIP_BIN_S, ORIGIN, student_ids, begin, until, within, NEXT_TO_NOTHING, TYPED_MIN],
    )


def _in_words(marks: Iterable[Mark]) -> str:
    """Return the strip's text alternative for screen readers: its counts, in the order of the legend."""
    counts: dict[str, int] = {}
    for mark in marks:
        counts[mark.kind] = counts.get(mark.kind, 0) + 1
    named = ("right", "right"), ("wrong", "wrong"), ("hint", "hints"), ("pause", "pauses")
    parts = [
        f"{counts[kind]} {kind if counts[kind] == 1 else many}" for kind, many in named if kind in counts
    ]
    return "Last 10 minutes: " + (", ".join(parts) if parts else "no answers, no hints")


_IS_RIGHT = Q(metadata__correct=True) | Q(metadata__correct__isnull=True, metric_value__gte=0.5)
_PAUSES = ("hesitation", "pause")


def _summed(field: str, *metric_types: str) -> Sum:
    return Sum(field, filter=Q(metric_type__in=metric_types), default=0)


def buckets_of(
    student_ids: Iterable[str],
    *,
    since: dt.datetime,
    until: dt.datetime,
    bucket_s: int,
    app_name: str | None = None,
    metric_type: str | None = None,
    within: list[uuid.UUID] | None = None,
) -> list[Bucket]:
    """Return counts in buckets of `bucket_s` seconds, oldest first, omitting empty buckets.

    Buckets are aligned to a fixed origin, so a timestamp falls into the same bucket whatever the range. If
    `bucket_s` is a whole number of hours, the hourly rollups (`usability.storage.hours`) are used where they exist.
    """
    params: dict[str, Any] = {"student_id__in": list(student_ids)}
    if app_name is not None:
        params["app_name"] = app_name
    if metric_type is not None:
        params["metric_type"] = metric_type
    raw_ranges, counted = [(since, until)], None
    rows, rollups = UsabilityMetric.objects.filter(**params), MetricHour.objects.filter(**params)
    if within is not None:
        rows = rows.filter(Q(classroom=None) | Q(classroom__in=within))
        rollups = rollups.filter(classroom_id__in=[hours.NO_CLASS, *within])
    if bucket_s % hours.HOUR_S == 0:
        raw_ranges, counted = hours.stretches(since, until)
    found: dict[dt.datetime, Counter[str]] = {}
    for begin, end in raw_ranges:
        metrics = rows.filter(timestamp__gte=begin, timestamp__lt=end)
        _add(found, _sums_of_rows(metrics.annotate(at=bucket_start(bucket_s))))
    if counted is not None:
        rollups = rollups.filter(hour__gte=counted[0], hour__lt=counted[1])
        _add(found, _sums_of_hours(rollups.annotate(at=bucket_start(bucket_s, field="hour"))))
    return [_bucket(at, found[at]) for at in sorted(found)]


def _sums_of_rows(metrics: QuerySet[UsabilityMetric]) -> QuerySet[Any, dict[str, Any]]:
    is_answer = Q(metric_type="answer")
    return metrics.values("at").annotate(
        keypresses=_summed("metric_value", "keypress"),
        backspaces=_summed("metric_value", "backspace"),
        errors=_summed("metric_value", "error"),
        attempts=Count("id", filter=is_answer),
        right=Count("id", filter=is_answer & _IS_RIGHT),
        hints=Count("id", filter=Q(metric_type="hint")),
        hesitation_s=_summed("metric_value", *_PAUSES),
        late_rows=Count("id", filter=Q(metadata__late=True)),
    )


def _sums_of_hours(rollups: QuerySet[MetricHour]) -> QuerySet[Any, dict[str, Any]]:
    return rollups.values("at").annotate(
        keypresses=_summed("total", "keypress"),
        backspaces=_summed("total", "backspace"),
        errors=_summed("total", "error"),
        attempts=_summed("n", "answer"),
        right=_summed("right_answers", "answer"),
        hints=_summed("n", "hint"),
        hesitation_s=_summed("total", *_PAUSES),
        late_rows=Sum("late", default=0),
    )


def _add(found: dict[dt.datetime, Counter[str]], rows: Iterable[dict[str, Any]]) -> None:
    for row in rows:
        found.setdefault(row.pop("at"), Counter()).update(row)


def _bucket(at: dt.datetime, sums: Counter[str]) -> Bucket:
    attempts, right = int(sums["attempts"]), int(sums["right"])
    return Bucket(
        at=at,
        keypresses=float(sums["keypresses"]),
        backspaces=float(sums["backspaces"]),
        errors=float(sums["errors"]),
        attempts=attempts,
        right=right,
        hints=int(sums["hints"]),
        hesitation_s=float(sums["hesitation_s"]),
        late=int(sums["late_rows"]),
        correction_share=_correction_share(sums["keypresses"], sums["backspaces"]),
        error_rate=(attempts - right) / attempts if attempts else None,
    )


def _correction_share(keypresses: float, backspaces: float) -> float | None:
    """Return backspaces as a share of all keystrokes, or None if no key presses were counted.

    For an app that reports only backspaces, the share would otherwise always be 1.
    """
    return backspaces / (keypresses + backspaces) if keypresses else None


@dataclass(frozen=True, slots=True)
class Totals:
    """Sums over a group of students in one time range."""

    pupils: frozenset[str]
    metrics: int
    counts: dict[str, float]
    attempts: int
    right: int
    hesitations: int
    last_received: dt.datetime | None

    @property
    def active(self) -> int:
        """The number of students with any metric."""
        return len(self.pupils)

    @property
    def error_rate(self) -> float | None:
        """Wrong answers as a share of all answers, or None without answers."""
        return (self.attempts - self.right) / self.attempts if self.attempts else None

    @property
    def correction_share(self) -> float | None:
        """Backspaces as a share of all keystrokes, or None without key presses."""
        return _correction_share(self.counts.get("keypress", 0), self.counts.get("backspace", 0))

    @property
    def hint_rate(self) -> float | None:
        """Hints per answer, or None without answers."""
        return self.counts.get("hint", 0) / self.attempts if self.attempts else None

    @property
    def average_hesitation_s(self) -> float | None:
        """The mean length of the reported hesitations, or None without any."""
        return self.counts.get("hesitation", 0) / self.hesitations if self.hesitations else None


NO_ACTIVITY = Totals(
    pupils=frozenset(), metrics=0, counts={}, attempts=0, right=0, hesitations=0, last_received=None
)


class Period(NamedTuple):
    """A class's students in the time range [`since`, `until`)."""

    classroom_id: uuid.UUID
    since: dt.datetime
    until: dt.datetime
    student_ids: tuple[str, ...]


_ROWS = f"""
SELECT student_id, app_name, metric_type, 1 AS n, metric_value AS total, {hours.IS_RIGHT}::int AS right_answers,
  received_at AS last_received
FROM usability_metrics
"""  # noqa: S608 - constants alone
_OF_ROWS = f"""{_ROWS}
WHERE student_id = ANY(%(students)s) AND timestamp >= %(since_{{number}})s AND timestamp < %(until_{{number}})s
  AND (%(app)s::text IS NULL OR app_name = %(app)s) AND coalesce(classroom_id = ANY(%(within)s), true)
"""
_OF_HOURS = f"""
SELECT student_id, app_name, metric_type, n, total, right_answers, last_received
FROM {hours.TABLE}
WHERE student_id = ANY(%(students)s) AND hour >= %(begin)s AND hour < %(end)s
  AND (%(app)s::text IS NULL OR app_name = %(app)s)
  AND (classroom_id = '{hours.NO_CLASS}' OR coalesce(classroom_id = ANY(%(within)s), true))
"""  # noqa: S608 - constants alone
# A metric whose value is not an amount, such as a hint's level, counts once.
_TOTALS = """
SELECT {by},
  CASE WHEN metric_type IN ('answer', 'hint', 'rating', 'completion', 'focus', 'blur', 'navigation')
    THEN sum(n) ELSE sum(total) END,
  sum(n)::bigint, sum(right_answers)::bigint, max(last_received), array_agg(student_id::text)
FROM (
  SELECT student_id, {by}, sum(n) AS n, sum(total) AS total, sum(right_answers) AS right_answers,
    max(last_received) AS last_received
  FROM ({parts}) AS part GROUP BY student_id, {by}
) AS of_student GROUP BY {by} ORDER BY {by}
"""
# The bounds of the whole list let the planner leave out the partitions of other days.
_OF_PERIOD = f"""{_ROWS}
WHERE student_id = ANY(period.student_ids) AND timestamp >= period.since AND timestamp < period.until
  AND timestamp >= %(since)s AND timestamp < %(until)s AND coalesce(classroom_id = period.classroom_id, true)
"""
_TOTALS_BY_APP = f"""
SELECT period.place, totals.* FROM jsonb_to_recordset(%(periods)s::jsonb)
  AS period (place int, classroom_id uuid, since timestamptz, until timestamptz, student_ids text[]),
LATERAL ({_TOTALS.format(by="app_name, metric_type", parts=_OF_PERIOD)}) AS totals
"""  # noqa: S608 - constants alone
_LAST = "SELECT max(last_received) FROM ({parts}) AS part"


class _TypeTotal(NamedTuple):
    """A row of `_TOTALS`."""

    metric_type: str
    total: float
    n: int
    right: int
    last_received: dt.datetime
    student_ids: list[str]


def _activity_sql(
    student_ids: Iterable[str],
    since: dt.datetime,
    until: dt.datetime,
    app_name: str | None,
    within: list[uuid.UUID] | None = None,
) -> tuple[str, dict[str, Any]]:
    """Return SQL and its parameters for the students' activity in the time range.

    The query is a union of the hourly rollups and the raw rows that those do not cover.
    """
    raw_ranges, counted = hours.stretches(since, until)
    params: dict[str, Any] = {"students": list(student_ids), "app": app_name, "within": within}
    parts = []
    for number, (begin, end) in enumerate(raw_ranges):
        parts.append(_OF_ROWS.format(number=number))
        params |= {f"since_{number}": begin, f"until_{number}": end}
    if counted is not None:
        parts.append(_OF_HOURS)
        params |= {"begin": counted[0], "end": counted[1]}
    return " UNION ALL ".join(parts), params


def totals_of(
    student_ids: Iterable[str],
    *,
    since: dt.datetime,
    until: dt.datetime,
    app_name: str | None = None,
    within: list[uuid.UUID] | None = None,
) -> Totals:
    """Return the totals by metric type of the given students.

    Values are summed, except those that are not amounts (see `_TOTALS`).
    """
    parts, params = _activity_sql(student_ids, since, until, app_name, within)
    rows = _fetch_all(_TOTALS.format(by="metric_type", parts=parts), params)
    return _totals([_TypeTotal(*row) for row in rows])


def totals_by_app(periods: Sequence[Period]) -> dict[tuple[Period, str], Totals]:
    """Return the totals of each period in each app that has metrics in it, by period and app name.

    Metrics that were attributed to another class are excluded. It takes one query, which reads no rollups.
    """
    if not periods:
        return {}
    numbered = [one._asdict() | {"place": place} for place, one in enumerate(periods)]
    params = {
        "periods": msgspec.json.encode(numbered).decode(),
        "since": min(one.since for one in periods),
        "until": max(one.until for one in periods),
    }
    # The planner cannot see who the students are, and may assume that each has as many rows as one who floods
    # the table. Any plan but the primary key's would read everybody's rows again for each period.
    with without_prepared_statements(), prefer_index_scans():
        rows = _fetch_all(_TOTALS_BY_APP, params)
    found = defaultdict(list)
    for place, app_name, *row in rows:
        found[periods[place], app_name].append(_TypeTotal(*row))
    return {key: _totals(of_app) for key, of_app in found.items()}


def _totals(rows: Sequence[_TypeTotal]) -> Totals:
    return Totals(
        pupils=frozenset(student_id for row in rows for student_id in row.student_ids),
        metrics=sum(row.n for row in rows),
        counts={row.metric_type: float(row.total) for row in rows},
        attempts=sum(row.n for row in rows if row.metric_type == "answer"),
        right=sum(row.right for row in rows),
        hesitations=sum(row.n for row in rows if row.metric_type == "hesitation"),
        last_received=max((row.last_received for row in rows), default=None),
    )


def last_received_of(
    student_id: str,
    *,
    since: dt.datetime,
    until: dt.datetime,
    app_name: str | None = None,
    within: list[uuid.UUID] | None = None,
) -> dt.datetime | None:
    """Return when the student's last metric in the time range was received, or None if there is none."""
    parts, params = _activity_sql([student_id], since, until + dt.timedelta(minutes=5), app_name, within)
    return _fetch_all(_LAST.format(parts=parts), params)[0][0]
