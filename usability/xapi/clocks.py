"""When the metrics of a pupil's device happened, whose clock may be wrong. Statements themselves stay as they came.

xAPI does not say when a request was sent, so all that is known is its lag: how long before the receipt its newest
statement is dated. A lag below zero is a clock that is ahead. One above is a slow clock or a queue, and these differ
over time: a clock's lag stays the same, and a queue's shrinks as it is worked off.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from django.db import connection

from usability.ingest.adapters.xapi import Metric
from usability.xapi.store import Arrival

SAME_LAG = dt.timedelta(seconds=5)
"""By so much the network makes the lags of one clock differ."""

STEADY_FOR = dt.timedelta(seconds=20)
"""So long before a request the same lag must have been seen. Several times `SAME_LAG`, or a queue would pass for a clock."""

LAG_KNOWN_FOR = dt.timedelta(hours=1)
"""How far back that is looked for: a lesson, after which the pupil may sit at another device."""

HELP_LAG_LIMIT = dt.timedelta(hours=2)
"""A request for help that lags less is of now: a needless call costs less than a lost one. Covers a wrong summer time."""

# Pupil by pupil, back along `statement_of_student` to the first that fits. The planner is told neither the times nor the
# app: by statistics of before the lesson nobody has sent in the last hour, and it would read that hour of everybody.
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
    """What a device's clock is taken to have shown (`sent_at`) when its request was received."""

    sent_at: dt.datetime
    received_at: dt.datetime

    def dated(self, metric: Metric, given: dt.datetime) -> Metric:
        """The metric of a statement with that timestamp, told by its age as gaia.js tells its own."""
        is_call = metric["metric_type"] == "help_request" and self.received_at - given < HELP_LAG_LIMIT
        age_ms = 0 if is_call else (self.sent_at - given) // dt.timedelta(milliseconds=1)
        return metric | {"timestamp": None, "metadata": metric["metadata"] | {"age_ms": age_ms}}


def clocks_of(
    requests: Sequence[tuple[str, Sequence[Arrival]]],
    *,
    app_name: str,
    account: str,
    received_at: dt.datetime,
) -> list[Clock | None]:
    """The clock behind each request, which is a pupil and statements; None without a pupil, for a server is trusted.

    `account` is the authority of the pupils' tokens.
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
    """Of each pupil, the lag of the last statement that a token brought `STEADY_FOR` or longer ago."""
    with connection.cursor() as cursor:
        cursor.execute(
            _LAST_LAGS,
            [list(student_ids), now - LAG_KNOWN_FOR, now - STEADY_FOR, app_name, account],
        )
        return dict(cursor.fetchall())
