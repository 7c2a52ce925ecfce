"""Correcting the times of metrics for a wrong clock on a student's device. Statements are never changed.

xAPI does not say when a request was sent. All that is known is the request's lag: the time from its newest
statement to its receipt. A negative lag means that the clock is ahead. A positive lag means either a slow
clock or a backlog, and the two can be told apart over time: a slow clock's lag stays constant, while a
backlog's lag shrinks as it is worked off.
"""

import datetime as dt
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from django.db import connection

from usability.ingest.adapters.xapi import Metric
from usability.xapi.store import Arrival

SAME_LAG = dt.timedelta(seconds=5)
"""Lags that differ by at most this much count as equal, which allows for network jitter."""

STEADY_FOR = dt.timedelta(seconds=20)
"""A clock counts as slow if the same lag was seen at least this long ago.

This is several times `SAME_LAG`; otherwise a shrinking backlog would be mistaken for a slow clock.
"""

LAG_KNOWN_FOR = dt.timedelta(hours=1)
"""How far back to look for an earlier lag: one lesson, after which the student may change devices."""

HELP_LAG_LIMIT = dt.timedelta(hours=2)
"""A help request that lags by less than this is dated now.

A needless alert costs less than a lost one. Two hours cover a wrong daylight saving setting.
"""

# For each student, scan `statement_of_student` backwards to the first match. The times and the app are hidden
# from the planner: statistics from before the lesson say that nothing was stored in the last hour, so it
# would scan that hour for all students.
_LAST_LAGS = """
SELECT pupil, lag FROM unnest(%s::text[]) pupil, LATERAL (
  SELECT stored - timestamp_given FROM xapi_statement
  WHERE student_id = pupil AND student_id <> '' AND stored BETWEEN (SELECT %s::timestamptz) AND (SELECT %s::timestamptz)
    AND (app_name = %s) IS TRUE AND timestamp_given IS NOT NULL AND body #>> '{authority,account,name}' = %s
  ORDER BY stored DESC LIMIT 1
) last (lag)
"""


@dataclass(frozen=True, slots=True)
class Clock:
    """A device's estimated clock: it showed `sent_at` when the request arrived at `received_at`."""

    sent_at: dt.datetime
    received_at: dt.datetime

    def dated(self, metric: Metric, given: dt.datetime) -> Metric:
        """Return `metric` dated by `age_ms`, as gaia.js does it, from the statement's timestamp `given`."""
        is_help_request = (
            metric["metric_type"] == "help_request" and self.received_at - given < HELP_LAG_LIMIT
        )
        age_ms = 0 if is_help_request else (self.sent_at - given) // dt.timedelta(milliseconds=1)
        return metric | {"timestamp": None, "metadata": metric["metadata"] | {"age_ms": age_ms}}


def clocks_of(
    requests: Sequence[tuple[str, Sequence[Arrival]]],
    *,
    app_name: str,
    account: str,
    received_at: dt.datetime,
) -> list[Clock | None]:
    """Estimate the device clock for each request, given as (student id, statements).

    The result is None for a request without a student, because a server's clock is trusted. `account` is the
    authority account name of the students' tokens.
    """
    lags = [(student_id, _lag_of(arrivals, received_at)) for student_id, arrivals in requests]
    behind = {student_id for student_id, lag in lags if student_id and lag > SAME_LAG}
    earlier = _earlier_lags(behind, app_name=app_name, account=account, now=received_at) if behind else {}
    return [
        _clock(lag, earlier.get(student_id), received_at) if student_id else None for student_id, lag in lags
    ]


def _lag_of(arrivals: Sequence[Arrival], received_at: dt.datetime) -> dt.timedelta:
    return received_at - max((one.given for one in arrivals if one.given), default=received_at)


def _clock(lag: dt.timedelta, earlier_lag: dt.timedelta | None, received_at: dt.datetime) -> Clock:
    is_ahead = lag < dt.timedelta()
    is_slow = earlier_lag is not None and abs(lag - earlier_lag) <= SAME_LAG
    return Clock(received_at - lag if is_ahead or is_slow else received_at, received_at)


def _earlier_lags(
    student_ids: Collection[str], *, app_name: str, account: str, now: dt.datetime
) -> dict[str, dt.timedelta]:
    """Return each student's lag in the last statement that a token sent at least `STEADY_FOR` ago."""
    with connection.cursor() as cursor:
        cursor.execute(
            _LAST_LAGS,
            [list(student_ids), now - LAG_KNOWN_FOR, now - STEADY_FOR, app_name, account],
        )
        return dict(cursor.fetchall())
