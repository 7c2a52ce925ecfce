"""What is measured before and after help: one measure a family of signals, each as so many good of so many.

More is better in each of them, so that "more after" reads the same everywhere. One query measures many
stretches; each is a lookup along (student, timestamp).
"""

from __future__ import annotations

import datetime as dt
import uuid
from collections.abc import Sequence
from dataclasses import dataclass

from django.db import connection

from usability.detection.detector import ACTIVITY
from usability.detection.lull import LESSON_SHARE
from usability.proportions import Share

BIN_S = 30
STROKES_AT_LEAST = 10

RIGHT_ANSWERS = "right_answers"
WORKING = "working"
UNCORRECTED = "uncorrected_typing"
# By family of the signal; all others are about answers.
MEASURE_OF = {"pause": WORKING, "away": WORKING, "pace": WORKING, "typing": UNCORRECTED}


def measure_of(family: str) -> str:
    """The measure by which an effect on a signal of that family is told."""
    return MEASURE_OF.get(family, RIGHT_ANSWERS)


@dataclass(frozen=True, slots=True)
class Stretch:
    """Equal lengths of time before and after `middle`, of these pupils; `app_name` "" counts every app.

    `classroom_id`: the class whose work tells when there was a lesson.
    """

    students: tuple[str, ...]
    app_name: str
    middle: dt.datetime
    length: dt.timedelta
    measure: str
    classroom_id: uuid.UUID | None = None


@dataclass(frozen=True, slots=True)
class BeforeAfter:
    """The same measure over both lengths."""

    before: Share
    after: Share


_GIVEN = """
  unnest(%(keys)s::int[], %(students)s::text[], %(apps)s::text[], %(middles)s::timestamptz[],
         %(lengths)s::interval[], %(rooms)s::uuid[]) AS s(k, student, app, middle, length, room)
"""
_IS_WORK = (
    "m.metric_type || '' = ANY(%(activity)s) AND (m.metric_value > 0 OR m.metric_type || '' = 'answer')"
)
# The half minutes, counted from the middle, in which there was a lesson: enough classmates did something. For each, only
# so many are looked at, and one row of each.
_LESSON = f"""
SELECT s.k, s.student, array_agg(bin) AS bins
FROM {_GIVEN}
CROSS JOIN LATERAL (
  SELECT array_agg(student_id) AS pupils FROM usability_enrollment
  WHERE classroom_id = s.room AND student_id <> s.student AND (ended_on IS NULL OR ended_on > s.middle::date)
) AS others
CROSS JOIN LATERAL (
  SELECT ceil(cardinality(others.pupils) * {LESSON_SHARE})::int AS pupils,
    (extract(epoch FROM s.length) / {BIN_S})::int AS bins
) AS needed
CROSS JOIN generate_series(-needed.bins, needed.bins - 1) AS bin
WHERE needed.pupils = (SELECT count(*) FROM (
  SELECT FROM unnest(others.pupils) AS other CROSS JOIN LATERAL (
    SELECT FROM usability_metrics m
    WHERE m.student_id = other AND {_IS_WORK}
      AND m."timestamp" >= s.middle + make_interval(secs => bin * {BIN_S})
      AND m."timestamp" < s.middle + make_interval(secs => (bin + 1) * {BIN_S})
      AND m."timestamp" >= %(first)s AND m."timestamp" < %(last)s
    ORDER BY m."timestamp" LIMIT 1) AS one
  LIMIT needed.pupils) AS at_work)
GROUP BY 1, 2
"""  # noqa: S608 - constants alone
_STRETCHES = f"""
  FROM {_GIVEN}
  JOIN usability_metrics m ON m.student_id = s.student
    AND m."timestamp" >= s.middle - s.length AND m."timestamp" < s.middle + s.length
    AND (m.app_name = s.app OR s.app = '')
  WHERE m."timestamp" >= %(first)s AND m."timestamp" < %(last)s
"""
_SQL = {
    # Right of all answers.
    RIGHT_ANSWERS: f"""
SELECT s.k, m."timestamp" >= s.middle AS is_after,
  count(*) FILTER (WHERE coalesce((m.metadata->>'correct')::boolean, m.metric_value >= 0.5))::float, count(*)
{_STRETCHES} AND m.metric_type = 'answer' GROUP BY 1, 2
""",
    # Half minutes in which the pupil did something, of those and the lesson's: what lies before its beginning or after
    # the bell is no silence of the pupil. Of all where there was no lesson; none where the app sent nothing at all.
    WORKING: f"""
WITH lesson AS MATERIALIZED ({_LESSON}), own AS (
  SELECT s.k, s.student, m."timestamp" >= s.middle AS is_after, extract(epoch FROM min(s.length)) / {BIN_S} AS whole,
    array_agg(DISTINCT floor(extract(epoch FROM m."timestamp" - s.middle) / {BIN_S})::int) FILTER (WHERE {_IS_WORK}) AS bins
  {_STRETCHES} GROUP BY 1, 2, 3)
SELECT k, is_after, coalesce(sum(cardinality(own.bins)), 0)::float,
  sum(CASE WHEN lesson.bins IS NULL THEN whole ELSE (
    SELECT count(DISTINCT bin) FROM unnest(own.bins || lesson.bins) AS bin WHERE (bin >= 0) = is_after) END)::int
FROM own LEFT JOIN lesson USING (k, student) GROUP BY 1, 2
""",  # noqa: S608 - constants alone
    # Strokes that are no corrections: the mean share of the half minutes in which something was typed.
    UNCORRECTED: f"""
SELECT k, is_after, sum(kept), count(*) FROM (
  SELECT s.k, s.student, m."timestamp" >= s.middle AS is_after,
    floor(extract(epoch FROM m."timestamp" - s.middle) / {BIN_S}) AS bin,
    coalesce(sum(m.metric_value) FILTER (WHERE m.metric_type = 'keypress'), 0) / sum(m.metric_value) AS kept
  {_STRETCHES} AND m.metric_type IN ('keypress', 'backspace') AND m.metric_value > 0
  GROUP BY 1, 2, 3, 4 HAVING sum(m.metric_value) >= {STROKES_AT_LEAST}) AS by_bin GROUP BY 1, 2
""",  # noqa: S608 - constants alone
}
NOTHING = Share(0, 0)


def measured(stretches: Sequence[Stretch]) -> list[BeforeAfter]:
    """Each stretch by its measure, in their order."""
    found: dict[tuple[int, bool], Share] = {}
    for measure, query in _SQL.items():
        own = [(key, one) for key, one in enumerate(stretches) if one.measure == measure and one.students]
        if own:
            with connection.cursor() as cursor:
                cursor.execute(query, _parameters(own))
                found |= {(key, is_after): Share(good, n) for key, is_after, good, n in cursor.fetchall()}
    return [
        BeforeAfter(found.get((key, False), NOTHING), found.get((key, True), NOTHING))
        for key in range(len(stretches))
    ]


def _parameters(own: Sequence[tuple[int, Stretch]]) -> dict[str, object]:
    lines = [(key, student, one) for key, one in own for student in one.students]
    return {
        "keys": [key for key, _, _ in lines],
        "students": [student for _, student, _ in lines],
        "apps": [one.app_name for _, _, one in lines],
        "middles": [one.middle for _, _, one in lines],
        "lengths": [one.length for _, _, one in lines],
        "rooms": [one.classroom_id for _, _, one in lines],
        "first": min(one.middle - one.length for _, one in own),
        "last": max(one.middle + one.length for _, one in own),
        "activity": sorted(str(name) for name in ACTIVITY),
    }
