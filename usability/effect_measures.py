"""The measures that are taken before and after help. Each family of signals has one, a proportion of successes.

Higher is better in every measure, so an increase always means an improvement. One query measures many periods
in half-minute bins, each by an index lookup on (student, timestamp).
"""

import datetime as dt
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from django.db import connection

from gaia_site.database.plans import prefer_index_scans, without_prepared_statements
from usability.detection.detector import ACTIVITY, NOT_COUNTED
from usability.detection.lull import LESSON_SHARE
from usability.models import Classroom
from usability.policies import day_of
from usability.proportions import Share, dispersion
from usability.querysets import NEXT_TO_NOTHING
from usability.storage.hours import IS_RIGHT

BIN_S = 30
WINDOW = dt.timedelta(minutes=10)
STROKES_MIN = 10
# In a larger class, a sample of this size decides when a lesson was running. Otherwise the cost would grow
# with the square of the class size.
CLASSMATES_MAX = 40
# A few classmates who were active in fewer bins than this say nothing about when a lesson was running.
COMPANY_BINS_MIN = 5

RIGHT_ANSWERS = "right_answers"
WORKING = "working"
UNCORRECTED = "uncorrected_typing"
# The measure by family of signal. Families that are not listed use RIGHT_ANSWERS.
MEASURE_OF = {"pause": WORKING, "away": WORKING, "pace": WORKING, "typing": UNCORRECTED}


def measure_of(family: str) -> str:
    """Return the measure for the effect of help on signals of this family."""
    return MEASURE_OF.get(family, RIGHT_ANSWERS)


@dataclass(frozen=True, slots=True)
class Stretch:
    """A period to measure for some students, from `WINDOW` before `start` to `WINDOW` after `start + length_s`.

    An empty `app_name` means any app, and `WORKING` always counts every app. The activity of `classroom_id`
    determines when a lesson was running, and metrics attributed to another classroom are excluded.
    """

    students: tuple[str, ...]
    app_name: str
    start: dt.datetime
    measure: str
    classroom_id: uuid.UUID | None = None
    length_s: int = 0


@dataclass(frozen=True, slots=True)
class BeforeAfter:
    """The same measure over `WINDOW` before a moment and after it."""

    before: Share
    after: Share

    @property
    def change(self) -> float:
        """`after` minus `before`. Neither may be empty."""
        return self.after.right / self.after.n - self.before.right / self.before.n


@dataclass(frozen=True, slots=True)
class MeasureSeries:
    """The measurements of a `Stretch` in half-minute bins, numbered from its start.

    `counts` has the bins for which the app sent data, `lesson` the bins in which a lesson was running, and
    `in_company` those in which any classmate was working.
    """

    measure: str
    counts: dict[int, Share] = field(default_factory=dict)
    lesson: set[int] = field(default_factory=set)
    in_company: set[int] = field(default_factory=set)

    def around(self, after_s: int = 0) -> BeforeAfter:
        """Return the measure before and after the time `after_s` (a multiple of `BIN_S`) into the stretch."""
        middle, length = after_s // BIN_S, WINDOW.seconds // BIN_S
        before, after = range(middle - length, middle), range(middle, middle + length)
        if self.measure == WORKING:
            return self._time_worked(before, after)
        return BeforeAfter(self._total(before), self._total(after))

    def _total(self, bins: range) -> Share:
        sent = [self.counts[place] for place in bins if place in self.counts]
        rights = [one.right for one in sent]
        # A bin of steady typing is worth several trials.
        design_effect = dispersion(rights) if self.measure == UNCORRECTED else 1.0
        return Share(sum(rights), sum(one.n for one in sent), design_effect)

    def _time_worked(self, before: range, after: range) -> BeforeAfter:
        """Return the shares of bins with work, leaving out the time before a lesson and after the bell.

        If too few were present for a lesson, any classmates show when that was. If the student worked alone, all
        bins count. Silence is an outcome only in a lesson, because otherwise the student may have gone home.
        """
        bins = {*before, *after}
        lesson, in_company = self.lesson & bins, self.in_company & bins
        has_company = len(in_company) >= COMPANY_BINS_MIN
        if has_company and len(lesson) < COMPANY_BINS_MIN:  # the class only touched the size of a lesson
            lesson = set()
        counted = lesson or (in_company if has_company else bins)
        worked = {place for place in counted if place in self.counts and self.counts[place].right}

        def share_of(side: range) -> Share:
            if not lesson and self.counts.keys().isdisjoint(side):
                return Share(0, 0)
            return Share(len(worked.intersection(side)), len(counted.intersection(side)))

        return BeforeAfter(share_of(before), share_of(after))


_STRETCHES = """
  unnest(%(keys)s::int[], %(students)s::text[], %(apps)s::text[], %(rooms)s::uuid[], %(starts)s::timestamptz[],
         %(begins)s::timestamptz[], %(ends)s::timestamptz[]) AS s(k, student, app, room, start, begins, ends)
"""
_OF_ALL = 'm."timestamp" >= %(first)s AND m."timestamp" < %(last)s'
_IS_HERE = "coalesce(m.classroom_id = s.room, true)"
_BIN = f'floor(extract(epoch FROM m."timestamp" - s.start) / {BIN_S})::int'
_ROWS = f"""
  FROM {_STRETCHES} JOIN usability_metrics m ON m.student_id = s.student
    AND m."timestamp" >= s.begins AND m."timestamp" < s.ends AND (m.app_name = s.app OR s.app = '')
  WHERE {_OF_ALL} AND {_IS_HERE}
"""
# `|| ''` hides the metric type from the planner, which would otherwise search by type rather than through the
# student's rows.
_IS_WORK = (
    "m.metric_type || '' = ANY(%(activity)s)"
    " AND (m.metric_value > 0 OR m.metric_type || '' = ANY(%(not_counted)s))"
)
_COUNTS = {
    # The share of answers that are right.
    RIGHT_ANSWERS: f"""
SELECT s.k, {_BIN}, count(*) FILTER (WHERE {IS_RIGHT}), count(*)
{_ROWS} AND m.metric_type = 'answer' GROUP BY 1, 2
""",
    # The share of bins in which the student did something.
    WORKING: f"SELECT s.k, {_BIN}, bool_or({_IS_WORK})::int, 1 {_ROWS} GROUP BY 1, 2",
    # The share of keystrokes that are not corrections, averaged over the bins with enough typing.
    UNCORRECTED: f"""
SELECT s.k, {_BIN}, coalesce(sum(m.metric_value) FILTER (WHERE m.metric_type = 'keypress'), 0) / sum(m.metric_value), 1
{_ROWS} AND m.metric_type IN ('keypress', 'backspace') AND m.metric_value > {NEXT_TO_NOTHING}
GROUP BY 1, 2 HAVING sum(m.metric_value) >= {STROKES_MIN}
""",
}
# The bins in which a classmate was active and the student's latest metric was not from another classroom, and
# whether enough were active for a lesson. The query stops at that number of classmates, and reads one row of each.
# As in `policies.roster_during`, a classmate still counts on the day of leaving.
_LESSON = f"""
SELECT s.k, (extract(epoch FROM bin - s.start) / {BIN_S})::int, active.n = others.needed
FROM {_STRETCHES}
CROSS JOIN LATERAL (
  SELECT array_agg(student_id) AS pupils, ceil(count(*) * {LESSON_SHARE}) AS needed FROM (
    SELECT student_id FROM usability_enrollment
    WHERE classroom_id = s.room AND student_id <> s.student
      AND (ended_on IS NULL OR ended_on >= (%(days)s::date[])[s.k + 1])
    ORDER BY hashtext(student_id) LIMIT {CLASSMATES_MAX}) AS sample
) AS others
CROSS JOIN generate_series(s.begins, s.ends - interval '1 s', interval '{BIN_S} s') AS bin
CROSS JOIN LATERAL (SELECT count(*) AS n FROM (
  SELECT FROM unnest(others.pupils) AS other CROSS JOIN LATERAL (
    SELECT FROM usability_metrics m
    WHERE m.student_id = other AND m."timestamp" >= bin AND m."timestamp" < bin + interval '{BIN_S} s'
      AND {_OF_ALL} AND {_IS_WORK} AND {_IS_HERE}
    ORDER BY m."timestamp" LIMIT 1) AS one
  LIMIT others.needed) AS at_work) AS active
WHERE active.n > 0 AND coalesce((
    SELECT {_IS_HERE} FROM usability_metrics m
    WHERE m.student_id = s.student AND m."timestamp" >= s.begins AND m."timestamp" < bin + interval '{BIN_S} s' AND {_OF_ALL}
    ORDER BY m."timestamp" DESC LIMIT 1), true)
"""  # noqa: S608 - constants alone


def measured(stretches: Sequence[Stretch]) -> list[MeasureSeries]:
    """Measure each stretch, and return the results in the same order."""
    series = [MeasureSeries(one.measure) for one in stretches]
    for measure, query in _COUNTS.items():
        for key, place, good, n in _rows(query, stretches, measure):
            series[key].counts[place] = Share(float(good), n)
    for key, place, is_lesson in _rows(_LESSON, stretches, WORKING, days=_school_days(stretches)):
        series[key].in_company.add(place)
        if is_lesson:
            series[key].lesson.add(place)
    return series


def _school_days(stretches: Sequence[Stretch]) -> list[dt.date | None]:
    """Return each stretch's date in its school's time zone, or None where no lesson is looked for."""
    ids = {one.classroom_id for one in stretches if one.measure == WORKING}
    rooms = Classroom.objects.select_related("school").in_bulk(ids - {None})
    return [day_of(room, one.start) if (room := rooms.get(one.classroom_id)) else None for one in stretches]


def _rows(query: str, stretches: Sequence[Stretch], measure: str, **more: Any) -> list[tuple[Any, ...]]:
    """Run `query` for the stretches that use `measure`. Each result row starts with an index into `stretches`."""
    lines = [
        (key, student, one)
        for key, one in enumerate(stretches)
        if one.measure == measure
        for student in one.students
    ]
    if not lines:
        return []
    begins = [one.start - WINDOW for _, _, one in lines]
    ends = [one.start + dt.timedelta(seconds=one.length_s) + WINDOW for _, _, one in lines]
    params = {
        "keys": [key for key, _, _ in lines],
        "students": [student for _, student, _ in lines],
        # As in detection, a student who has gone on in another app is not idle.
        "apps": ["" if measure == WORKING else one.app_name for _, _, one in lines],
        "rooms": [one.classroom_id for _, _, one in lines],
        "starts": [one.start for _, _, one in lines],
        "begins": begins,
        "ends": ends,
        "first": min(begins),
        "last": max(ends),
        "activity": sorted(str(name) for name in ACTIVITY),
        "not_counted": sorted(str(name) for name in NOT_COUNTED),
    }
    # On TimescaleDB, a cached plan may scan the whole day, and a bitmap scan reads a whole bin where one row
    # would do.
    with without_prepared_statements(), prefer_index_scans(), connection.cursor() as cursor:
        cursor.execute(query, params | more)
        return cursor.fetchall()
