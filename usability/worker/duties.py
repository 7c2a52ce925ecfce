"""The periodic background jobs of the detection workers.

These *duties* take snapshots, measure effects, expire alerts, forward the help requests of students who
changed class, maintain the metrics table, delete old data and start back-tests. Each duty belongs to the
owner of a partition, so only one worker runs it, and each is idempotent.
"""

import datetime as dt
import logging
from collections import defaultdict
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from axes.models import AccessAttempt, AccessLog
from django.conf import settings
from django.contrib.admin.models import LogEntry
from django.contrib.sessions.models import Session
from django.db import Error as DatabaseError
from prometheus_client import Gauge

from gaia_site.api import idempotency
from gaia_site.clock import is_clock_trusted
from gaia_site.database.causes import cause_of
from gaia_site.database.plans import prefer_index_scans, without_prepared_statements
from gaia_site.database.retention import delete_oldest, run_each
from gaia_site.models import IdempotencyRecord
from usability import effects, snapshots
from usability.backtest import queue, shadow
from usability.backtest.process import BackTestProcess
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
from usability.policies import REBUILD
from usability.services.alerts import complete_interventions, expire_alerts
from usability.services.hands import pass_on_hands
from usability.services.pupil_data import erase_gone
from usability.storage import hours, partitions
from usability.stream_partition import partition_of_classroom
from usability.xapi import store as xapi

if TYPE_CHECKING:
    import uuid
    from collections.abc import Callable, Collection, Mapping

    from django.db.models import QuerySet

log = logging.getLogger("gaia.detection")

FAILING = Gauge(
    "gaia_detection_duty_failing", "Whether a duty of this worker failed in its last round", ["duty"]
)

# The owner of this partition runs the duties that are needed only once in the whole system.
FIRST = 0
SNAPSHOTS_EVERY = dt.timedelta(seconds=20)
# A classroom that has been idle for this long already has the final snapshot of its last window.
SNAPSHOTS_FOR_S = (3 * snapshots.WINDOW + snapshots.AGAIN_AFTER).total_seconds()
# A classroom whose detection lags further gets no final snapshots for now, because they could lack signals.
LAG_MAX = snapshots.AGAIN_AFTER / 2
# This keeps a step to about 0.1 s. When a city's lessons end, 1,500 classrooms are due at once.
CLASSES_A_STEP = 5
EFFECTS_EVERY = dt.timedelta(seconds=30)
# A city produces 100,000 signals an hour, and at that size the search for unmeasured episodes takes seconds.
# So one search fetches many episodes, which are then measured in small steps with other duties in between.
EPISODES_A_ROUND = 10_000
EPISODES_A_STEP = 100
EXPIRY_EVERY = dt.timedelta(seconds=30)
HANDS_EVERY = dt.timedelta(seconds=5)
UPKEEP_EVERY = dt.timedelta(hours=1)
HOURS_EVERY = dt.timedelta(seconds=2)
REFRESH_CHECKS_EVERY = dt.timedelta(minutes=5)
# Every sweep for rows that the stream missed scans all pages written since the last BRIN summary, and
# detection may have to wait for it.
PAGES_EVERY = dt.timedelta(seconds=15)
BACK_TESTS_EVERY = dt.timedelta(seconds=1)
SHADOWS_EVERY = dt.timedelta(minutes=1)
BATCH_IDS_KEPT = dt.timedelta(hours=48)
# Every page that a student has open sends a batch every two seconds, so deleting a whole hour's ids at once
# would be a long transaction.
BATCH_IDS_EVERY = dt.timedelta(seconds=5)
BATCH_IDS_BEHIND_EVERY = dt.timedelta(seconds=0.5)  # after a full call: each Caliper event has an id
BATCH_IDS_A_CALL = 20_000
# How many old rows of each kind one call deletes, and how soon it runs again if more may remain. Each hour of
# a city's lessons leaves 100,000 signals to delete a year later.
OLD_ROWS_A_CALL = 500
OLD_ROWS_EVERY = dt.timedelta(seconds=2)
# Metrics are dropped with their partitions (partitions.RETENTION_DAYS). What was derived from them or entered
# by people is kept for a school year, and so is the identity of a student who has left every class.
CONCLUSIONS_KEPT = dt.timedelta(days=365)
APP_HEALTH_KEPT = dt.timedelta(days=90)
LOOKS_KEPT = dt.timedelta(days=2 * 365)
LOGINS_KEPT = dt.timedelta(days=90)


class Duties:
    """The scheduler of a worker's duties.

    Each call runs one step of one duty, so that a long duty starves no other. Unless it `is_detecting`, it has
    only the duties that metrics and retention need.
    """

    def __init__(self, started_at: dt.datetime, *, is_detecting: bool = True) -> None:
        self._is_detecting = is_detecting
        long_ago = started_at - dt.timedelta(days=1)
        self._done_at: defaultdict[str, dt.datetime] = defaultdict(lambda: long_ago)
        self._backtest_process = BackTestProcess()
        # A round of some duties takes many steps. These hold each duty's remaining work, and the duties that
        # have had a failed step in this round.
        self._left: dict[str, list[uuid.UUID]] = {}
        self._failed: set[str] = set()
        self._has_old_rows = self._has_old_batch_ids = False
        # The partitions held, since when they have been served without a gap, and the classrooms whose
        # snapshots from before that time have been backfilled.
        self._held: set[int] = set()
        self._stepped_at = self._tending_since = started_at
        self._caught_up: set[uuid.UUID] = set()
        self._in_failed_batch: set[uuid.UUID] = set()

    def step(self, *, held: Collection[int], classroom_ids: Collection[uuid.UUID], now: dt.datetime) -> bool:
        """Run the most overdue duty, if any, and return whether it changed anything.

        Raises only django.db.Error.
        """
        self._note_gap(held, now)
        duties: dict[str, tuple[dt.timedelta, Callable[[], int]]] = {}
        if classroom_ids:
            every = dt.timedelta() if self._left.get("snapshots") else SNAPSHOTS_EVERY
            duties["snapshots"] = (every, lambda: self._take_snapshots(classroom_ids, now))
        if FIRST in held:
            # Only a closed alert is ever deleted, and its student's name only after that.
            duties["expiry"] = (EXPIRY_EVERY, lambda: expire_alerts(now=now))
            duties["upkeep"] = (UPKEEP_EVERY, lambda: upkeep(now))
            every = OLD_ROWS_EVERY if self._has_old_rows else UPKEEP_EVERY
            duties["old rows"] = (every, lambda: self._forget_old_rows(now))
            every = BATCH_IDS_BEHIND_EVERY if self._has_old_batch_ids else BATCH_IDS_EVERY
            duties["batch ids"] = (every, lambda: self._forget_batch_ids(now))
            duties["hours"] = (HOURS_EVERY, lambda: count_hours(now))
            duties["refresh"] = (REFRESH_CHECKS_EVERY, _check_refresh)
        if FIRST in held and self._is_detecting:
            every = dt.timedelta() if self._left.get("effects") else EFFECTS_EVERY
            duties["effects"] = (every, lambda: self._measure_effects(now))
            duties["hands"] = (HANDS_EVERY, lambda: pass_on_hands(now=now))
            duties["pages"] = (PAGES_EVERY, partitions.summarise_new_pages)
            duties["back-tests"] = (
                BACK_TESTS_EVERY,
                lambda: self._start_backtest_process("back-tests", is_due=queue.is_waiting, now=now),
            )
            duties["shadows"] = (
                SHADOWS_EVERY,
                lambda: self._start_backtest_process("shadows", is_due=shadow.is_due, now=now),
            )
        for name in self._done_at.keys() - duties.keys():  # these duties have moved to another worker
            FAILING.labels(name).set(0)
            # If it comes back, as after a lost connection, find out at once whether it still fails.
            del self._done_at[name]
        # A last run in the future means that the clock was set back. `abs` keeps the duty from waiting until
        # that time comes again.
        overdue = {name: abs(now - self._done_at[name]) - every for name, (every, _) in duties.items()}
        due = max(overdue, key=overdue.__getitem__, default=None)
        if due is None or overdue[due] < dt.timedelta():
            return False
        self._done_at[due] = now
        return self._run_duty(due, duties[due][1]) > 0

    def stop(self) -> None:
        """Stop the back-test process. A back-test that it was running will be reported as interrupted."""
        self._backtest_process.stop()

    def _run_duty(self, name: str, duty: Callable[[], int]) -> int:
        try:
            return duty()
        except DatabaseError as error:
            self._failed.add(name)
            log.warning("duty_failed", extra={"duty": name, **cause_of(error)})
            raise
        except Exception as error:
            # Exiting would stop detection, and the next worker would fail on the same rows within a second.
            self._failed.add(name)
            log.exception("duty_failed", extra={"duty": name, "error": type(error).__name__})
            return 0
        finally:
            if not self._left.get(name):
                FAILING.labels(name).set(name in self._failed)
                self._failed.discard(name)

    def _note_gap(self, held: Collection[int], now: dt.datetime) -> None:
        """Restart the snapshot backfill of gained partitions, or of all after a stall: they may have missed windows."""
        has_stalled = abs(now - self._stepped_at) > snapshots.WINDOW
        if gained := set(held) if has_stalled else set(held) - self._held:
            self._tending_since = now
            self._caught_up -= self._caught_up_in(gained)
        self._held, self._stepped_at = set(held), now

    def _note_lag(self, watermarks: Mapping[int, dt.datetime], now: dt.datetime) -> None:
        """Restart the backfill of classrooms whose detection has begun to lag by more than `LAG_MAX`."""
        lagging = {number for number, watermark in watermarks.items() if watermark < now - LAG_MAX}
        if classroom_ids := self._caught_up_in(lagging):
            self._tending_since = now
            self._caught_up -= classroom_ids

    def _caught_up_in(self, partition_numbers: set[int]) -> set[uuid.UUID]:
        return {one for one in self._caught_up if partition_of_classroom(one) in partition_numbers}

    def _take_snapshots(self, classroom_ids: Collection[uuid.UUID], now: dt.datetime) -> int:
        """Take the snapshots of the next few classrooms. A new round starts only when all have had their turn.

        The classrooms of a batch that failed have their next turns alone, so that only the cause keeps failing.
        """
        due = self._left.get("snapshots") or self._classrooms_due(classroom_ids, now)
        if not due:
            return 0
        batch = list(takewhile(lambda one: one not in self._in_failed_batch, due[:CLASSES_A_STEP])) or due[:1]
        self._left["snapshots"] = due[len(batch) :]
        self._in_failed_batch.update(batch)
        watermarks = dict(
            StreamPartition.objects.exclude(cursor_received_at=None).values_list("pk", "cursor_received_at")
        )
        taken = self._catch_up(set(batch) - self._caught_up, watermarks, now)
        self._note_lag(watermarks, now)
        taken += snapshots.take_due(batch, now=now, behind=set(batch) - self._caught_up)
        self._in_failed_batch.difference_update(batch)
        return taken

    def _classrooms_due(self, classroom_ids: Collection[uuid.UUID], now: dt.datetime) -> list[uuid.UUID]:
        """Return the classrooms of a new round: those that lack a snapshot, or still await their backfill."""
        lacking = {classroom_id for classroom_id, _ in snapshots.find_due(classroom_ids, now=now)}
        return [one for one in classroom_ids if one in lacking or one not in self._caught_up]

    def _catch_up(
        self, classroom_ids: Collection[uuid.UUID], watermarks: Mapping[int, dt.datetime], now: dt.datetime
    ) -> int:
        """Backfill snapshots as far as detection has got, for classrooms where it has passed the end of the last gap.

        Detection must go first, because a snapshot counts the signals in its window, and the backfill would slow
        down a takeover.
        """
        if not classroom_ids:
            return 0
        needed = max(self._tending_since, now - LAG_MAX)
        judged = {number: watermark for number, watermark in watermarks.items() if watermark >= needed}
        ready = [one for one in classroom_ids if partition_of_classroom(one) in judged]
        before = min([now, *(judged[partition_of_classroom(one)] for one in ready)])
        taken = snapshots.take_missed(ready, before=before, now=now)
        self._caught_up.update(ready)
        return taken

    def _measure_effects(self, now: dt.datetime) -> int:
        """Measure the next batch of episodes.

        The round moves on to the following batch even if this one fails.
        """
        due = self._left.get("effects") or effects.unhelped_due(now=now, limit=EPISODES_A_ROUND)
        self._left["effects"] = due[EPISODES_A_STEP:]
        return effects.measure_due(now=now, among=due[:EPISODES_A_STEP])

    def _forget_old_rows(self, now: dt.datetime) -> int:
        self._has_old_rows = True  # if one kind fails, the others must still be deleted at full pace
        self._has_old_rows = forget_old_rows(now)
        return int(self._has_old_rows)

    def _forget_batch_ids(self, now: dt.datetime) -> int:
        deleted = forget_batch_ids(now)
        self._has_old_batch_ids = deleted == BATCH_IDS_A_CALL
        return deleted

    def _start_backtest_process(
        self, name: str, *, is_due: Callable[[dt.datetime], bool], now: dt.datetime
    ) -> int:
        """Start the back-test process if it has work to do and is not already running.

        The duty counts as failing while work is left over from a process that failed.
        """
        process = self._backtest_process
        is_free = process.is_free()
        if not ((is_free or process.has_failed) and is_due(now)):
            return 0
        if process.has_failed:
            self._failed.add(name)
        if is_free:
            process.start()
        return 0


def count_hours(now: dt.datetime) -> int:
    """Advance the hourly rollup, unless the clock has jumped and is not trusted yet.

    After a backward jump it runs anyway, to rewind the watermark at once. New rows would otherwise arrive
    below the watermark and never be counted.
    """
    return hours.count_step(now=now) if is_clock_trusted(now) or hours.is_mark_just_after(now) else 0


def _check_refresh() -> int:
    hours.check_refresh()
    return 0


def upkeep(now: dt.datetime) -> int:
    """Create upcoming partitions, and delete expired metrics, departed students and old back-tests.

    Also completes the interventions that were stored during an upgrade. Returns the number of changes. Nothing is
    deleted while the clock is not trusted.
    """
    today = now.astimezone(dt.UTC).date()
    if not is_clock_trusted(now):
        return len(partitions.ensure_partitions(today))
    steps = (
        lambda: erase_gone(since=now - CONCLUSIONS_KEPT),
        lambda: queue.forget_old(now),
        complete_interventions,
        # These come last, because a long query or maintenance of the metrics can lock them out.
        lambda: len(partitions.ensure_partitions(today)),
        lambda: len(partitions.drop_expired(today)),
        hours.drop_expired,
    )
    return sum(run_each(steps))


def forget_old_rows(now: dt.datetime) -> bool:
    """Delete a batch of each kind of row that is past its retention. Return whether more may remain."""
    if not is_clock_trusted(now):
        return False
    concluded, looked_at = now - CONCLUSIONS_KEPT, now - LOOKS_KEPT
    # Each kind is ordered by the index on its age, if it has one.
    kinds: tuple[QuerySet[Any], ...] = (
        TeacherDashboardAlert.objects.over_before(concluded).order_by("closed_at"),
        FrustrationEvent.objects.resolved_before(concluded).order_by("resolved_at"),
        FrustrationEvent.objects.ended_unresolved_before(concluded).order_by("detected_at"),
        SatisfactionRating.objects.filter(created_at__lt=concluded).order_by("created_at"),
        HelpRequest.objects.filter(requested_at__lt=concluded).order_by("requested_at"),
        ClassroomMetricsSnapshot.objects.filter(window_end__lt=concluded).order_by("window_end"),
        ShadowCount.objects.filter(window_end__lt=concluded).order_by("window_end"),
        AppHealthCount.objects.filter(hour__lt=now - APP_HEALTH_KEPT).order_by("hour"),
        # Checkpoints this old are useless, and they contain student ids.
        RoomCheckpoint.objects.filter(saved_at__lt=now - REBUILD),
        Session.objects.filter(expire_date__lt=now).order_by("expire_date"),
        # Web deletes these only when another request has an Idempotency-Key, and they may name students.
        IdempotencyRecord.objects.filter(started_at__lt=now - idempotency.KEPT).order_by("started_at"),
        # Login records contain a username and an IP address.
        AccessLog.objects.filter(attempt_time__lt=now - LOGINS_KEPT),
        AccessAttempt.objects.filter(attempt_time__lt=now - LOGINS_KEPT),
        LogEntry.objects.filter(action_time__lt=looked_at),
        StudentAccess.objects.filter(at__lt=looked_at).order_by("at"),
    )
    statements_kept = dt.timedelta(milliseconds=settings.GAIA.xapi_kept_ms)
    delete_statements = partial(xapi.delete_older_than, now - statements_kept, most=OLD_ROWS_A_CALL)
    counts = run_each([*(partial(_delete_batch, rows) for rows in kinds), delete_statements])
    return max(counts) >= OLD_ROWS_A_CALL


def _delete_batch(rows: QuerySet[Any]) -> int:
    # Left alone, PostgreSQL expects to meet enough old rows early in a table scan, and reads the whole table.
    with without_prepared_statements(), prefer_index_scans():
        # Lock the rows before Django deletes what depends on them, as their writers do, or the two could
        # deadlock. A row that is in use is left for a later call.
        free = rows.select_for_update(skip_locked=True)
        keys = list(free.values_list("pk", flat=True)[:OLD_ROWS_A_CALL])
        if keys:
            rows.filter(pk__in=keys).delete()
    return len(keys)


def forget_batch_ids(now: dt.datetime) -> int:
    """Delete the oldest of the expired batch ids, and return their number."""
    if not is_clock_trusted(now):
        return 0
    before = now - BATCH_IDS_KEPT
    return delete_oldest("usability_ingestbatch", by="received_at", before=before, limit=BATCH_IDS_A_CALL)
