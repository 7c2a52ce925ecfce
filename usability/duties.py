"""What the detection workers do besides: snapshots, effects, expiry, hands of moved pupils, upkeep of the metrics' days, back-tests.

Each duty belongs to the holder of partitions, so it is done by one worker; each is safe to repeat.
"""

from __future__ import annotations

import datetime as dt
import logging
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from axes.models import AccessAttempt, AccessLog
from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.contrib.sessions.models import Session
from django.db import Error as DatabaseError
from django.db import connection
from prometheus_client import Gauge

from gaia_site.clock import is_believed
from usability import effects, hours, partitions, snapshots
from usability.backtest import queue, shadow
from usability.backtest.errand import Errand
from usability.models import (
    AppHealthCount,
    ClassroomMetricsSnapshot,
    FrustrationEvent,
    HelpRequest,
    RoomCheckpoint,
    SatisfactionRating,
    ShadowCount,
    StreamPartition,
    StudentAccess,
    TeacherDashboardAlert,
)
from usability.services.alerts import expire_alerts
from usability.services.hands import pass_on_hands
from usability.services.pupil_data import erase_gone
from usability.stream_partition import partition_of
from usability.worker import REBUILD
from usability.xapi import store as xapi

if TYPE_CHECKING:
    import uuid
    from collections.abc import Callable, Collection

    from django.db.models import QuerySet

log = logging.getLogger("gaia.detection")

FAILING = Gauge(
    "gaia_detection_duty_failing", "Whether a duty of this worker failed in its last round", ["duty"]
)

# The holder of this partition does what is to be done once in the system.
FIRST = 0
SNAPSHOTS_EVERY = dt.timedelta(seconds=20)
# A class that has been quiet for so long has had the snapshot of its last window.
SNAPSHOTS_FOR_S = (3 * snapshots.WINDOW + snapshots.AGAIN_AFTER).total_seconds()
# One step takes some 0.1 s; when a lesson of a city ends, 1,500 classes are due at once.
CLASSES_A_STEP = 5
EFFECTS_EVERY = dt.timedelta(seconds=30)
# A city has 100,000 signals an hour. One search finds many, for it takes seconds there; other duties come between steps.
EPISODES_A_ROUND = 10_000
EPISODES_A_STEP = 100
EXPIRY_EVERY = dt.timedelta(seconds=30)
HANDS_EVERY = dt.timedelta(seconds=5)
UPKEEP_EVERY = dt.timedelta(hours=1)
HOURS_EVERY = dt.timedelta(seconds=2)
# Each search for rows that the stream has missed reads all that was stored since, and detection waits for it.
PAGES_EVERY = dt.timedelta(seconds=15)
BACK_TESTS_EVERY = dt.timedelta(seconds=1)
SHADOWS_EVERY = dt.timedelta(minutes=1)
BATCH_IDS_KEPT = dt.timedelta(hours=48)
# Each page that a pupil has open sends one every two seconds, and a whole hour of them would be a long transaction.
BATCH_IDS_EVERY = dt.timedelta(seconds=5)
BATCH_IDS_A_CALL = 20_000
# Of each kind, and so soon again where there may be more: an hour of a city's lessons of a year ago is 100,000 signals.
OLD_ROWS_A_CALL = 500
OLD_ROWS_EVERY = dt.timedelta(seconds=2)
# Metrics go with their days (partitions.RETENTION_DAYS); what was concluded from them, or said, stays a school year,
# and so does who a pupil was who has left every class.
CONCLUSIONS_KEPT = dt.timedelta(days=365)
APP_HEALTH_KEPT = dt.timedelta(days=90)
LOOKS_KEPT = dt.timedelta(days=2 * 365)
LOGINS_KEPT = dt.timedelta(days=90)


class Duties:
    """Runs what is due. One duty a call, so that none is kept waiting for all of another."""

    def __init__(self, started_at: dt.datetime) -> None:
        long_ago = started_at - dt.timedelta(days=1)
        self._done_at: defaultdict[str, dt.datetime] = defaultdict(lambda: long_ago)
        self._errand = Errand()
        # Of the duties whose round is many steps: what is left of it, and those of which a step has failed.
        self._left: dict[str, list[uuid.UUID]] = {}
        self._failed: set[str] = set()
        self._has_old_rows = False
        # Since when it has held these partitions without a gap, and the classes whose earlier windows are taken.
        self._held: set[int] = set()
        self._stepped_at = self._tending_since = started_at
        self._caught_up: set[uuid.UUID] = set()

    def step(self, *, held: Collection[int], classroom_ids: Collection[uuid.UUID], now: dt.datetime) -> bool:
        """Do the duty that is most overdue, if any; whether it changed something. Raises django.db.Error alone."""
        self._note_gap(held, now)
        duties: dict[str, tuple[dt.timedelta, Callable[[], int]]] = {}
        if classroom_ids:
            every = dt.timedelta() if self._left.get("snapshots") else SNAPSHOTS_EVERY
            duties["snapshots"] = (every, lambda: self._take_snapshots(classroom_ids, now))
        if FIRST in held:
            every = dt.timedelta() if self._left.get("effects") else EFFECTS_EVERY
            duties["effects"] = (every, lambda: self._measure_effects(now))
            duties["expiry"] = (EXPIRY_EVERY, lambda: expire_alerts(now=now))
            duties["hands"] = (HANDS_EVERY, lambda: pass_on_hands(now=now))
            duties["upkeep"] = (UPKEEP_EVERY, lambda: upkeep(now))
            every = OLD_ROWS_EVERY if self._has_old_rows else UPKEEP_EVERY
            duties["old rows"] = (every, lambda: self._forget_old_rows(now))
            duties["batch ids"] = (BATCH_IDS_EVERY, lambda: forget_batch_ids(now))
            duties["hours"] = (HOURS_EVERY, lambda: count_hours(now))
            duties["pages"] = (PAGES_EVERY, partitions.summarise_new_pages)
            duties["back-tests"] = (BACK_TESTS_EVERY, lambda: self._send(is_due=queue.is_waiting, now=now))
            duties["shadows"] = (SHADOWS_EVERY, lambda: self._send(is_due=shadow.is_due, now=now))
        for name in self._done_at.keys() - duties.keys():  # another worker's by now
            FAILING.labels(name).set(0)
        # What was done in the future was done before the clock was set back: it does not wait for that moment.
        overdue = {name: abs(now - self._done_at[name]) - every for name, (every, _) in duties.items()}
        due = max(overdue, key=overdue.__getitem__, default=None)
        if due is None or overdue[due] < dt.timedelta():
            return False
        self._done_at[due] = now
        return self._do(due, duties[due][1]) > 0

    def stop(self) -> None:
        """End what was started beside; a back-test in the middle is told as interrupted."""
        self._errand.stop()

    def _do(self, name: str, duty: Callable[[], int]) -> int:
        try:
            return duty()
        except DatabaseError as error:
            self._failed.add(name)
            log.warning("duty_failed", extra={"duty": name, "error": type(error.__cause__ or error).__name__})
            raise
        except Exception as error:
            # Ending would stop detection, and the next worker would meet the same rows in its first second.
            self._failed.add(name)
            log.exception("duty_failed", extra={"duty": name, "error": type(error).__name__})
            return 0
        finally:
            if not self._left.get(name):
                FAILING.labels(name).set(name in self._failed)
                self._failed.discard(name)

    def _note_gap(self, held: Collection[int], now: dt.datetime) -> None:
        """Windows may have ended unseen before it got a partition, and while it stood still."""
        if not self._held.issuperset(held) or abs(now - self._stepped_at) > snapshots.WINDOW:
            self._tending_since, self._caught_up = now, set()
        self._held, self._stepped_at = set(held), now

    def _take_snapshots(self, classroom_ids: Collection[uuid.UUID], now: dt.datetime) -> int:
        """Of some classes; the others follow before the next round begins."""
        due = self._left.get("snapshots") or list(classroom_ids)
        some, self._left["snapshots"] = due[:CLASSES_A_STEP], due[CLASSES_A_STEP:]
        missed = self._catch_up(set(some) - self._caught_up, now)
        return missed + snapshots.take_due(some, now=now, behind=set(some) - self._caught_up)

    def _catch_up(self, classroom_ids: Collection[uuid.UUID], now: dt.datetime) -> int:
        """Take the windows from before the last gap where detection is past them: a snapshot counts its signals."""
        if not classroom_ids:
            return 0
        _, end = snapshots.window_before(self._tending_since)
        judged = set(StreamPartition.objects.filter(cursor_received_at__gte=end).values_list("pk", flat=True))
        ready = [one for one in classroom_ids if partition_of(classroom_id=str(one), student_id="") in judged]
        taken = snapshots.take_missed(ready, before=self._tending_since, now=now)
        self._caught_up.update(ready)
        return taken

    def _measure_effects(self, now: dt.datetime) -> int:
        """Of some episodes; the others follow before the next round begins, also where these fail."""
        due = self._left.get("effects") or effects.unhelped_due(now=now, limit=EPISODES_A_ROUND)
        self._left["effects"] = due[EPISODES_A_STEP:]
        return effects.measure_due(now=now, among=due[:EPISODES_A_STEP])

    def _forget_old_rows(self, now: dt.datetime) -> int:
        self._has_old_rows = forget_old_rows(now)
        return int(self._has_old_rows)

    def _send(self, *, is_due: Callable[[dt.datetime], bool], now: dt.datetime) -> int:
        """Have it done in a process of its own, unless one is at it already."""
        if self._errand.is_free() and is_due(now):
            self._errand.start()
        return 0


def count_hours(now: dt.datetime) -> int:
    """Count by a clock that is believed. With one that was set back the mark goes at once: rows arrive behind it."""
    return hours.count_step(now=now) if is_believed(now) or hours.is_mark_just_after(now) else 0


def upkeep(now: dt.datetime) -> int:
    """Make the days to come, drop those that are kept no longer, and who has long gone; how many things changed."""
    today = now.astimezone(dt.UTC).date()
    changed = len(partitions.ensure_partitions(today))
    if not is_believed(now):
        return changed
    try:
        changed += len(partitions.drop_expired(today))
    except DatabaseError as error:
        # A long query may hold a day; the next hour tries again. Making days must not fail.
        log.warning("expired_days_not_dropped", extra={"error": type(error).__name__})
    return changed + hours.drop_expired() + erase_gone(since=now - CONCLUSIONS_KEPT) + queue.forget_old(now)


def forget_old_rows(now: dt.datetime) -> bool:
    """Delete some of each kind that is kept no longer; whether there may be more."""
    if not is_believed(now):
        return False
    concluded, looked_at = now - CONCLUSIONS_KEPT, now - LOOKS_KEPT
    kinds: tuple[QuerySet[Any], ...] = (
        TeacherDashboardAlert.objects.over_before(concluded),
        FrustrationEvent.objects.over_before(concluded),
        SatisfactionRating.objects.filter(created_at__lt=concluded),
        HelpRequest.objects.filter(requested_at__lt=concluded),
        ClassroomMetricsSnapshot.objects.filter(window_end__lt=concluded),
        ShadowCount.objects.filter(window_end__lt=concluded),
        AppHealthCount.objects.filter(hour__lt=now - APP_HEALTH_KEPT),
        RoomCheckpoint.objects.filter(saved_at__lt=now - REBUILD),  # of no more use, and they name pupils
        Session.objects.filter(expire_date__lt=now),
        AccessLog.objects.filter(attempt_time__lt=now - LOGINS_KEPT),  # they name a person and their address
        AccessAttempt.objects.filter(attempt_time__lt=now - LOGINS_KEPT),
        LogEntry.objects.filter(action_time__lt=looked_at),
        StudentAccess.objects.filter(at__lt=looked_at),
    )
    counts = [_delete_some(rows) for rows in kinds]
    statements_kept = dt.timedelta(milliseconds=settings.GAIA.xapi_kept_ms)
    counts.append(xapi.delete_older_than(now - statements_kept, most=OLD_ROWS_A_CALL))
    return max(counts) >= OLD_ROWS_A_CALL


def _delete_some(rows: QuerySet[Any]) -> int:
    keys = list(rows.values_list("pk", flat=True)[:OLD_ROWS_A_CALL])
    if keys:
        rows.filter(pk__in=keys).delete()
    return len(keys)


def forget_batch_ids(now: dt.datetime) -> int:
    """Delete the oldest of those that are no longer kept; how many."""
    with connection.cursor() as cursor:
        cursor.execute(
            "DELETE FROM usability_ingestbatch WHERE id IN (SELECT id FROM usability_ingestbatch"
            " WHERE received_at < %s ORDER BY received_at LIMIT %s)",
            [now - BATCH_IDS_KEPT, BATCH_IDS_A_CALL],
        )
        return cursor.rowcount
