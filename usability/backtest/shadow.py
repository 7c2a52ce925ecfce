"""Counts of the alerts that profiles in shadow would have raised from real metrics. Nobody is alerted.

Every quarter of an hour, the windows that have ended are replayed once under the active profile and once
under the one in shadow. Each replay starts two hours early to warm up the detectors. A longer warm-up would
change nothing, because a silent student is forgotten after two hours.
"""

import datetime as dt
import logging
import time
import uuid
from collections.abc import Iterator
from contextlib import closing
from operator import itemgetter

from django.db import OperationalError
from django.db.models import Max
from psycopg.errors import QueryCanceled

from usability.backtest import rows
from usability.backtest.replay import Raised, replay
from usability.backtest.run import LIMIT_S
from usability.detection.engine import FORGET_MS
from usability.kinds import ProfileState
from usability.models import Classroom, DetectorProfile, ShadowCount
from usability.policies import room_policies, to_ms

log = logging.getLogger("gaia.backtest")

WINDOW = dt.timedelta(minutes=15)
# How long after the end of a window to wait for rows that are still in flight.
GRACE = dt.timedelta(seconds=60)
# After an outage, missed windows are only counted this far back.
BACK = dt.timedelta(hours=24)
WARM_UP = dt.timedelta(milliseconds=FORGET_MS)


class CountsMissing(Exception):
    """Some classrooms could not be counted. The log has the error of each."""


def is_due(now: dt.datetime) -> bool:
    """Return whether any profile in shadow has a finished window that is not counted yet, in any classroom."""
    return any(True for _ in _due(now))


def count_due(now: dt.datetime, *, limit_s: float = LIMIT_S) -> int:
    """Count the finished windows, and return the number of rows written. After `limit_s`, leave the rest for later.

    The classrooms that are furthest behind go first. Otherwise, if a round took longer than a window, the
    first classrooms would be due again before the last had their turn. A classroom that fails stays in front,
    so the others are counted before `CountsMissing` is raised.
    """
    deadline_s = time.monotonic() + limit_s
    written = failed = 0
    for profile, classroom, since, until in sorted(_due(now), key=itemgetter(2)):
        if time.monotonic() > deadline_s:
            break
        try:
            written += _count_windows(profile, classroom, since, until, now)
        except Exception as error:
            if isinstance(error, OperationalError) and not isinstance(error.__cause__, QueryCanceled):
                raise  # an outage would recur for every classroom
            log.exception("shadow_failed", extra={"profile": str(profile.pk), "classroom": str(classroom.pk)})
            failed += 1
    if failed:
        raise CountsMissing(f"{failed} of the shadow counts failed; see `shadow_failed` in the log")
    return written


def _due(now: dt.datetime) -> Iterator[tuple[DetectorProfile, Classroom, dt.datetime, dt.datetime]]:
    until = _floor(now - GRACE)
    for profile in DetectorProfile.objects.filter(state=ProfileState.SHADOW).select_related("classroom"):
        start = max(_floor(profile.state_at), until - BACK)
        recent = ShadowCount.objects.filter(profile=profile, window_end__gt=start)
        counted = dict(recent.values_list("classroom").annotate(last=Max("window_end")))
        for classroom in classrooms_of(profile):
            since = counted.get(classroom.pk, start)
            if since < until:
                yield profile, classroom, since, until


def _floor(moment: dt.datetime) -> dt.datetime:
    length_s = int(WINDOW.total_seconds())
    return dt.datetime.fromtimestamp(int(moment.timestamp()) // length_s * length_s, tz=dt.UTC)


def classrooms_of(profile: DetectorProfile) -> list[Classroom]:
    """Return the classrooms where the profile would apply: its own, or else all without a profile of their own."""
    open_rooms = Classroom.objects.filter(is_archived=False).select_related("school").order_by("pk")
    if profile.classroom_id is not None:
        return list(open_rooms.filter(pk=profile.classroom_id))
    own = DetectorProfile.objects.filter(
        state=ProfileState.ACTIVE, app_name=profile.app_name, classroom__isnull=False
    )
    return list(open_rooms.exclude(pk__in=own.values("classroom")))


def _count_windows(
    profile: DetectorProfile,
    classroom: Classroom,
    since: dt.datetime,
    until: dt.datetime,
    now: dt.datetime,
) -> int:
    # Check the previous window too, because idle, away and signals with a hold time are raised after the last
    # metric.
    if not rows.count_of(classroom.pk, since - WINDOW, until):
        return _record_silence(profile, classroom.pk, since, until)
    policies = [
        room_policies([classroom.pk], now, trying=trying, since=since - WARM_UP)[classroom.pk]
        for trying in (None, profile)
    ]
    # After an error, the unfinished read would keep the connection from the next classroom.
    with closing(rows.observations(classroom.pk, since - WARM_UP, until)) as chunks:
        *_, outcomes = replay(
            str(classroom.pk),
            chunks,
            policies,
            time_zone=classroom.school.time_zone,
            until=until,
            app_name=profile.app_name,
        )
    assert isinstance(outcomes, list)
    raised = [outcome.raised for outcome in outcomes]
    counts = [_count_window(profile, classroom.pk, window, raised) for window in _windows(since, until)]
    ShadowCount.objects.bulk_create(counts, ignore_conflicts=True)
    return len(counts)


def _record_silence(
    profile: DetectorProfile, classroom_id: uuid.UUID, since: dt.datetime, until: dt.datetime
) -> int:
    """Record that nothing arrived up to `until`. Consecutive silent windows extend a single row."""
    silence = ShadowCount.objects.filter(
        profile=profile, classroom=classroom_id, window_end=since, raised=0, present_raised=0
    )
    if silence.update(window_end=until):
        return 0
    ShadowCount.objects.create(
        profile=profile,
        classroom_id=classroom_id,
        window_start=since,
        window_end=until,
        raised=0,
        interrupting=0,
        present_raised=0,
        present_interrupting=0,
    )
    return 1


def _windows(since: dt.datetime, until: dt.datetime) -> list[dt.datetime]:
    return [since + index * WINDOW for index in range(int((until - since) / WINDOW))]


def _count_window(
    profile: DetectorProfile, classroom_id: uuid.UUID, window: dt.datetime, raised: list[list[Raised]]
) -> ShadowCount:
    """Count the alerts that opened in the window, and those that first interrupted in it.

    An alert may interrupt long after it opened, when the window of its opening has already been counted.
    """
    within = range(to_ms(window), to_ms(window + WINDOW))
    present, shadow = raised
    return ShadowCount(
        profile=profile,
        classroom_id=classroom_id,
        window_start=window,
        window_end=window + WINDOW,
        raised=sum(one.opened_ms in within for one in shadow),
        interrupting=sum(one.interrupted_ms in within for one in shadow),
        present_raised=sum(one.opened_ms in within for one in present),
        present_interrupting=sum(one.interrupted_ms in within for one in present),
    )
