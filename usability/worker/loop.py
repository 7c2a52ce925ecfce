"""The detection worker, which runs stored metrics through the detectors and writes their decisions.

Detection is a *fold*: a pure function (usability.detection.classroom) takes a classroom's state and some
observations, and returns the new state and decisions. It works per classroom, because class-wide signals and
the alert budget need all of a class's students in one place. The stream is therefore partitioned by
classroom, each partition has one owner, and a classroom's row is locked while its alerts are numbered. A
*room* is a classroom that the worker has loaded into memory. The caller drives the worker by calling
`Worker.step` in a loop.

The worker can be killed at any time. Decisions are a function of the stored rows and their receipt times,
writes are idempotent by id and revision, and each transaction checks that the worker still owns the
partition. A successor loads the last checkpoint (or starts empty), reads the rows received since, reaches the
same decisions and writes those that are missing. Redis only reduces latency: without it, the worker polls the
table.

No classroom can stall the others. A step folds a bounded slice of the waiting rows, shared among the rooms,
so leases are renewed in time whatever the backlog. Rooms that keep up are folded in every step, and the
others take turns in the remaining time, like sparse and heavy flows in RFC 8290, section 3. A room that is
far behind leaves the stream and pages through the table instead, which keeps memory bounded. A flood from one
student is skipped (usability.worker.floods), and if a detector fails on an observation, only that observation is
dropped.

Most classrooms of a city have no lesson at any given time. For those, the worker reads nothing and only
advances the room's clock now and then.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import logging
import time
import uuid
from bisect import bisect_right
from dataclasses import dataclass, field, replace
from functools import cache, partial
from operator import attrgetter
from typing import TYPE_CHECKING

import msgspec
from django.db import Error as DatabaseError
from django.db import ProgrammingError
from prometheus_client import Counter, Gauge, Histogram

from usability.detection import classroom as room_fold
from usability.ingest.rows import SETTLE, classrooms_with_metrics, least_id, next_rows_of_class
from usability.ingest.stream import KEEP_MS, StreamRow, observation_of
from usability.models import Classroom, DetectionWorker, RoomCheckpoint
from usability.policies import REBUILD, RoomPolicy, from_ms, room_policies, to_ms
from usability.querysets import moment_of
from usability.stream_partition import partition_of
from usability.worker import decisions, ownership
from usability.worker.ownership import CLOCK_AHEAD, Fenced, Lease
from usability.worker.stored_stream import StoredStream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from concurrent.futures import Executor

    from usability.detection.classroom import ClassroomState
    from usability.worker.decisions import WritableDecision

log = logging.getLogger("gaia.detection")

# A row becomes visible some time after its receipt. The fold's clock lags by this much, so that nearly every
# row received before a given time has arrived when the clock reaches that time.
LAG = dt.timedelta(milliseconds=200)
STEP_EVERY_S = 0.1
POLICIES_EVERY_S = 1.0
# Lessons of other classrooms can be read less often than the rest of the policy, because detection only takes
# one into account LESSON_KNOWN_AFTER_MS after it starts.
LESSONS_EVERY_S = 10.0
# The policies of all rooms that had work within this time are read together.
RECENT_WORK_S = 10.0
CHECKPOINT_EVERY_S = 20.0
# The checkpoint interval of an idle room. It must stay well below REBUILD.
IDLE_CHECKPOINT_EVERY_S = 600.0
WATERMARK_EVERY_S = 2.0
# How many rows of a room are read at once. A room with fewer than FEW_ROWS to catch up on reads them when it
# is set up. Otherwise it reads pages of PAGE_ROWS, and then the most recent seconds in one larger page.
FEW_ROWS = 2_500
PAGE_ROWS = 20_000
LAST_PAGE_ROWS = 100_000
# The most observations that one step folds across all rooms, and the smallest slice per room. With smaller
# slices, forty busy classrooms would send rows faster than they are folded.
STEP_ROWS = 8_000
SLICE_MIN = 100
# The time budget per step for folding rooms that are behind, and again for reading their pages. New rows of
# other rooms are delayed by this much.
TURNS_S = 0.1
# Rooms that are behind split STEP_ROWS into at most this many slices. Every slice has a fixed cost, however
# short it is: the state of the whole class is unpacked and packed again.
TURNS_SHARING = 8
# While BUSY_ROWS rows are waiting, a room with FAR_BEHIND_ROWS of them leaves the stream. No further pages
# are read while the rooms that are paging hold BUSY_ROWS.
BUSY_ROWS = 50_000
FAR_BEHIND_ROWS = 5_000
# If this many rows are waiting nonetheless, every room with more than a minimal slice leaves the stream, and
# no further room is set up.
WAITING_MAX = 250_000
# A worker that has not read for this long stops and starts afresh, like a successor. By then the stream has
# dropped entries, and a sweep would fetch all of their rows at once.
STALL_S = KEEP_MS / 1000
# The minimum time between such restarts. If every read were that slow, the worker would do nothing but
# restart.
RESTART_EVERY_S = 300.0
# The most time that one step spends loading rooms, and the most rooms it loads.
SET_UP_S = 0.5
SET_UP_ROOMS = 100
# A classroom counts as being in a lesson for this long after it last sent a metric. This is longer than a
# takeover.
IN_A_LESSON = dt.timedelta(seconds=15)
# How long to wait before rebuilding a room whose fold raised an exception.
BROKEN_BACKOFF_S = 30.0
# A worker that cannot read the tables claims no partitions for this long. Each attempt takes rooms away from
# the other workers, without a checkpoint.
SCHEMA_BACKOFF_S = 30.0
# The minimum time between resets of a room after a backward clock jump. While one web process's clock is
# ahead of another's, the clock appears to jump back all the time.
CLOCK_RESET_EVERY_S = 600.0
# The cap on the backoff of a room whose classroom row is locked. The room waits as long as the lock has
# lasted so far: a teacher's action holds it for a moment, and a roster import for a minute.
LOCK_BACKOFF_MAX_S = 1.0
# Decisions made at least this long before the previous owner's watermark are assumed to be written already.
# Later ones are written again and deduplicated by id and revision.
REWRITE_WINDOW = dt.timedelta(seconds=60)
BLOCK_MS = 100

STEP_SECONDS = Histogram(
    "gaia_detection_step_seconds",
    "Time of one step of the worker that had rows or decisions",
    buckets=(0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 5),
)
HELD = Gauge("gaia_detection_partitions", "Partitions this worker holds")
BACKLOG = Gauge("gaia_detection_backlog_seconds", "How far detection lags behind real time")
ROOMS = Gauge("gaia_detection_rooms", "Classes this worker has in memory")
WAITING = Gauge("gaia_detection_waiting_rows", "Metrics that were read and are waiting for detection")
REBUILDS = Counter(
    "gaia_detection_rebuilds_total", "Classes whose detection state was loaded or rebuilt", ["source"]
)
LEFT_OUT = Counter("gaia_detection_left_out_total", "Observations dropped because a detector failed on them")
BROKEN = Counter(
    "gaia_detection_broken_rooms_total", "Classes whose detection failed and whose state is rebuilt"
)
FENCED = Counter("gaia_detection_fenced_total", "Writes refused because the partition had another owner")


@dataclass(slots=True)
class Room:
    """One classroom in memory: its last committed state, and the rows that have arrived since.

    - `previous_watermark`: the previous owner's watermark, until the room has caught up. Earlier rows are
      replays.
    - `has_caught_up`: the room has caught up once since it was set up, and its stored alerts were reconciled
      with its state.
    - `unread_after`: the id after which its next page starts, or None while it follows the stream.
    - `left_stream_at`: when it last left the stream. It has received everything that the stream delivered
      before then.
    - `due_ms`: when its state will next change through the passage of time alone.
    - `worked_s`: when it last had anything to fold.
    - `left_behind_s`: when it got its last slice, if that slice left rows waiting.
    """

    classroom_id: uuid.UUID
    partition: int
    state: ClassroomState
    policy: RoomPolicy
    policy_read_s: float
    lessons_read_s: float
    worked_s: float
    checkpoint_due_s: float
    due_ms: float
    waiting: list[StreamRow] = field(default_factory=list)
    previous_watermark: dt.datetime | None = None
    has_caught_up: bool = False
    unread_after: uuid.UUID | None = None
    left_stream_at: dt.datetime | None = None
    paged_s: float = float("-inf")
    left_behind_s: float | None = None
    locked_since_s: float | None = None
    backoff_until_s: float = float("-inf")
    clock_reset_s: float = float("-inf")

    @property
    def overlap_since(self) -> dt.datetime | None:
        """The receipt time from which the next page may repeat rows from the stream, or None if it cannot."""
        if self.unread_after is None or self.left_stream_at is None:
            return None
        begins_at = moment_of(self.unread_after)
        return begins_at if begins_at <= self.left_stream_at + SETTLE else None

    def has_work(self, until_ms: int) -> bool:
        """Return whether folding up to `until_ms` would do more than advance the room's clock."""
        return bool(self.waiting) or self.unread_after is not None or self.due_ms <= until_ms


@dataclass(frozen=True, slots=True)
class FoldResult:
    """The uncommitted result of folding one slice: the room's new state, the decisions and the remaining rows."""

    room: Room
    state: ClassroomState
    decisions: list[WritableDecision]
    left_out: list[room_fold.LeftOut]
    waiting: list[StreamRow]

    @property
    def is_up_to_date(self) -> bool:
        """Whether the room has no rows left to fold and no pages left to read."""
        return not self.waiting and self.room.unread_after is None

    @property
    def opens_class_card(self) -> bool:
        """Whether one of the decisions opens a card about the whole class."""
        return any(isinstance(decision, room_fold.ClassStuckOpened) for decision in self.decisions)


class Worker:
    """A worker that runs detection for the partitions it owns.

    `clock` returns the current time as an aware datetime. For `sweeper`, see `StoredStream`. Any database
    error discards all in-memory state, and the next step rebuilds it from the database.
    """

    def __init__(
        self,
        name: str,
        *,
        redis_url: str | None,
        clock: Callable[[], dt.datetime],
        monotonic_s: Callable[[], float] = time.monotonic,
        block_ms: int = BLOCK_MS,
        stall_s: float = STALL_S,
        sweeper: Executor | None = None,
    ) -> None:
        self.name = name
        self.held: dict[int, Lease] = {}
        self.rooms: dict[uuid.UUID, Room] = {}
        self._to_set_up: dict[uuid.UUID, float] = {}
        self._clock = clock
        self._monotonic_s = monotonic_s
        self._block_ms = block_ms
        self._stall_s = stall_s
        self._stream = StoredStream(redis_url, monotonic_s, sweeper)
        self._renewed_s = self._restarted_s = self._stepped_s = self._policies_s = self._watermark_s = float(
            "-inf"
        )
        self._read_s = monotonic_s()
        self._is_flowing = False  # whether the last read returned rows

    def step(self) -> bool:
        """Do whatever is due and return whether there was work.

        Raises django.db.Error after discarding all state.
        """
        try:
            return self._step()
        except Fenced as fenced:
            FENCED.inc()
            log.warning("partition_fenced", extra={"worker": self.name, "why": str(fenced)})
            self.forget()
            return True
        except ProgrammingError:
            # The schema is of another version, as before `migrate`. Give up the partitions, or each retry
            # would renew the leases and the classrooms would appear to be served.
            self.forget()
            self._renewed_s = self._monotonic_s() + SCHEMA_BACKOFF_S
            ownership.release(self.name)
            raise
        except DatabaseError:
            self.forget()
            raise

    def forget(self) -> None:
        """Discard the in-memory state. Stored rows and leases remain, and the next step starts from them."""
        self.held, self.rooms, self._to_set_up = {}, {}, {}
        for gauge in (HELD, ROOMS, WAITING):
            gauge.set(0)
        self._stream.follow(())
        self._renewed_s, self._read_s = float("-inf"), self._monotonic_s()

    def stop(self) -> None:
        """Checkpoint the rooms and release all partitions. A room that already has a new owner is skipped."""
        soon_s = self._monotonic_s() + CHECKPOINT_EVERY_S
        for room in self.rooms.values():
            if room.checkpoint_due_s <= soon_s:  # the other rooms are unchanged since their checkpoint
                with contextlib.suppress(Fenced):
                    self._save(room)
        ownership.release(self.name)
        self.forget()
        self._stream.close()

    def active_classrooms(self, within_s: float) -> list[uuid.UUID]:
        """Return the classrooms that had anything to fold in the last `within_s` seconds. Thread-safe."""
        since_s = self._monotonic_s() - within_s
        return [classroom_id for classroom_id, room in self.rooms.copy().items() if room.worked_s >= since_s]

    def _step(self) -> bool:
        now = self._clock()
        if self._is_due("_renewed_s", ownership.RENEW_EVERY_S if self.held else ownership.ASK_EVERY_S):
            self._renew(now)
        self._set_up_next(now)
        self._catch_up(now)
        if self._stop_if_stalled():
            return True
        is_behind = any(room.left_behind_s is not None for room in self._runnable_rooms())
        every_s = 0.0 if is_behind else STEP_EVERY_S
        if self._is_flowing and self._monotonic_s() - self._stepped_s < every_s:
            # New rows would only wait for the next fold, and one large read costs less than several small ones.
            return False
        self._read_s = self._monotonic_s()
        rows = self._read(self._clock())
        self._is_flowing = bool(rows)
        if self._stop_if_stalled():
            # The stall may also have come just before the read, which cannot detect it.
            return True
        if not self._is_due("_stepped_s", every_s):
            return bool(rows)
        began_s = self._monotonic_s()
        has_written = self._fold(self._clock(), to_ms(self._stream.read_until - LAG))
        if rows or has_written:
            STEP_SECONDS.observe(self._monotonic_s() - began_s)
        return bool(rows) or has_written or is_behind

    def _stop_if_stalled(self) -> bool:
        """Stop if the worker has stalled, so that the next step starts afresh. Return whether it stopped."""
        has_stalled = self._monotonic_s() - self._read_s > self._stall_s
        if not (has_stalled and self._is_due("_restarted_s", RESTART_EVERY_S)):
            return False
        log.warning("worker_stood_still", extra={"worker": self.name})
        self.stop()
        return True

    def _is_due(self, attribute: str, every_s: float) -> bool:
        at_s = self._monotonic_s()
        if at_s - getattr(self, attribute) < every_s:
            return False
        setattr(self, attribute, at_s)
        return True

    # ------------------------------------------------------------ partitions and room set-up

    def _renew(self, now: dt.datetime) -> None:
        held = ownership.renew(self.name, self.held.keys(), now=now)
        gained = [lease for number, lease in held.items() if self._epoch(number) != lease.epoch]
        kept = {number: lease for number, lease in held.items() if self._epoch(number) == lease.epoch}
        archived_by_id = dict(Classroom.objects.order_by().values_list("pk", "is_archived"))
        wanted = {
            classroom_id
            for classroom_id, is_archived in archived_by_id.items()
            if not is_archived and _partition(classroom_id) in held
        }
        for room in list(self.rooms.values()):
            is_obsolete = room.classroom_id not in (archived_by_id if room.state.desks else wanted)
            if room.partition not in kept or is_obsolete:
                del self.rooms[room.classroom_id]
        self.held = held
        HELD.set(len(held))
        self._stream.follow(held.keys())
        if gained:
            self._stream.sweep_from(now - SETTLE)
            log.info("partitions_taken", extra={"worker": self.name, "partitions": sorted(self.held)})
        missing = sorted(wanted - self.rooms.keys())
        self._to_set_up = {
            classroom_id: self._to_set_up.get(classroom_id, float("-inf")) for classroom_id in missing
        }

    def _epoch(self, number: int) -> int | None:
        lease = self.held.get(number)
        return lease.epoch if lease else None

    def _set_up_next(self, now: dt.datetime) -> None:
        """Load rooms of the owned partitions into memory, within the step's limits on time and waiting rows.

        If there are too many for one step, classrooms that are in a lesson go first.
        """
        at_s = self._monotonic_s()
        due = [classroom_id for classroom_id, after_s in self._to_set_up.items() if after_s <= at_s]
        if not due:
            return
        if len(due) > SET_UP_ROOMS:
            in_a_lesson = classrooms_with_metrics(since=now - IN_A_LESSON)
            due = sorted(due, key=lambda classroom_id: classroom_id not in in_a_lesson)[:SET_UP_ROOMS]
        policies = room_policies(due, now)
        ends_s = self._monotonic_s() + SET_UP_S
        for classroom_id in due:
            if self._waiting_count() >= WAITING_MAX or self._monotonic_s() > ends_s:
                return
            del self._to_set_up[classroom_id]
            lease = self.held.get(_partition(classroom_id))
            if lease is not None and classroom_id in policies:
                self._set_up_room(classroom_id, lease, policies[classroom_id], now)

    def _set_up_room(
        self,
        classroom_id: uuid.UUID,
        lease: Lease,
        policy: RoomPolicy,
        now: dt.datetime,
    ) -> None:
        """Load a room from its checkpoint, and queue the rows received since if there are only a few.

        A larger backlog is left for `_catch_up`. Reading its first page here would delay the rooms that are
        not set up yet.
        """
        state = _decode_checkpoint(RoomCheckpoint.objects.filter(classroom=classroom_id).first(), now)
        if state is None:
            REBUILDS.labels("rows").inc()
            state, since = room_fold.start(str(classroom_id)), now - REBUILD
        else:
            REBUILDS.labels("checkpoint").inc()
            since = from_ms(state.clock_ms) - SETTLE
        at_s = self._monotonic_s()
        is_watermark_ahead = lease.watermark is not None and lease.watermark > now + CLOCK_AHEAD
        room = self.rooms[classroom_id] = Room(
            classroom_id,
            lease.partition,
            state,
            policy,
            policy_read_s=at_s,
            lessons_read_s=at_s,
            worked_s=at_s if state.desks else float("-inf"),
            checkpoint_due_s=at_s + IDLE_CHECKPOINT_EVERY_S,
            due_ms=room_fold.next_due_ms(state),
            previous_watermark=None if is_watermark_ahead else lease.watermark,
            unread_after=least_id(since),
        )
        rows = _unread_rows(room, now, FEW_ROWS, unordered=True)
        if len(rows) < FEW_ROWS:
            self._stream.mark_seen(rows, now)
            room.waiting, room.unread_after = rows, None

    # ------------------------------------------------------------ reading rows

    def _waiting_count(self) -> int:
        return sum(len(room.waiting) for room in self.rooms.values())

    def _runnable_rooms(self) -> list[Room]:
        at_s = self._monotonic_s()
        return [room for room in self.rooms.values() if room.backoff_until_s <= at_s]

    def _catch_up(self, now: dt.datetime) -> None:
        """Read the next page of rooms that are behind, in turn, until the step's time or row budget is used up."""
        behind = [room for room in self.rooms.values() if room.unread_after is not None]
        if sum(len(room.waiting) for room in behind) >= BUSY_ROWS:
            return
        rows_read, ends_s = 0, self._monotonic_s() + TURNS_S
        for room in sorted((room for room in behind if not room.waiting), key=attrgetter("paged_s")):
            self._read_page(room, now)
            rows_read += len(room.waiting)
            if rows_read >= STEP_ROWS or self._monotonic_s() >= ends_s:
                return

    def _read_page(self, room: Room, now: dt.datetime) -> None:
        """Read the room's next page of rows. After its last page, the room follows the stream.

        Rows of the last few seconds can commit out of id order. A page that reaches that period therefore
        continues to the end: the stream will find a row that commits late, but a later page would skip it.
        """
        for max_rows in (PAGE_ROWS, LAST_PAGE_ROWS):
            rows = _unread_rows(room, now, max_rows)
            new = self._stream.mark_seen(rows, now)
            room.waiting += new if room.left_stream_at else rows
            room.unread_after = uuid.UUID(bytes=rows[-1].id) if len(rows) == max_rows else None
            if room.unread_after is None or room.unread_after < least_id(now - SETTLE):
                break
        room.paged_s = self._monotonic_s()

    def _read(self, now: dt.datetime) -> list[StreamRow]:
        """Read new rows, queue them in the rooms that follow the stream, and return them.

        The other rooms miss nothing, because every row is stored and they will read it in a page.
        """
        following = {
            classroom_id: room for classroom_id, room in self.rooms.items() if room.unread_after is None
        }
        has_work = self._is_flowing or any(room.waiting for room in self._runnable_rooms())
        keep_from = min(filter(None, (room.overlap_since for room in self.rooms.values())), default=None)
        rows = self._stream.read(
            following, now, block_ms=0 if has_work else self._block_ms, keep_from=keep_from
        )
        queues = {key: following[uuid.UUID(bytes=key)].waiting for key in {row.classroom_id for row in rows}}
        for row in rows:
            queues[row.classroom_id].append(row)
        if (waiting := self._waiting_count()) >= BUSY_ROWS:
            too_many = FAR_BEHIND_ROWS if waiting < WAITING_MAX else SLICE_MIN + 1
            for room in following.values():
                if len(room.waiting) >= too_many:
                    assert self._stream.settled is not None  # it is set while any partition is held
                    room.unread_after, room.left_stream_at = least_id(self._stream.settled), now
                    log.warning("room_far_behind", extra={"classroom": str(room.classroom_id)})
        return rows

    def _prepare(self, working: list[Room], now: dt.datetime) -> None:
        """Before a fold, schedule checkpoints, handle a backward clock jump and refresh stale policies."""
        at_s = self._monotonic_s()
        for room in working:
            room.worked_s = at_s
            room.checkpoint_due_s = min(room.checkpoint_due_s, at_s + CHECKPOINT_EVERY_S)
            if at_s - room.clock_reset_s >= CLOCK_RESET_EVERY_S and _has_clock_jumped_back(room, now):
                log.warning("room_set_back", extra={"classroom": str(room.classroom_id)})
                room.state, room.clock_reset_s = room_fold.start(str(room.classroom_id)), at_s
        stale = [room.classroom_id for room in working if at_s - room.policy_read_s >= POLICIES_EVERY_S]
        if not stale:
            return
        # Refresh all recently active rooms together, but at most once per interval. In between, read only the
        # rooms that have just become active: when lessons start, every step has one.
        if self._is_due("_policies_s", POLICIES_EVERY_S):
            stale = self.active_classrooms(RECENT_WORK_S)
        self._read_policies({classroom_id: self.rooms[classroom_id] for classroom_id in stale}, now, at_s)

    def _read_policies(self, rooms: Mapping[uuid.UUID, Room], now: dt.datetime, at_s: float) -> None:
        """Reload the policies of `rooms`, and drop any room whose classroom no longer exists."""
        recent = {
            classroom_id: room.policy.controls
            for classroom_id, room in rooms.items()
            if at_s - room.lessons_read_s < LESSONS_EVERY_S
        }
        policies = room_policies(list(rooms), now, recent=recent)
        for classroom_id, room in rooms.items():
            if classroom_id not in policies:
                del self.rooms[classroom_id]
                continue
            room.policy, room.policy_read_s = policies[classroom_id], at_s
            if classroom_id not in recent:
                room.lessons_read_s = at_s

    # ------------------------------------------------------------ folding and writing

    def _fold(self, now: dt.datetime, until_ms: int) -> bool:
        """Fold a slice of each room, up to `until_ms`, and write the decisions. Return whether there were any.

        A room adopts its new state only after the commit. If its decisions could not be written, it folds the
        same slice again.
        """
        runnable = self._runnable_rooms()
        working = [room for room in runnable if room.has_work(until_ms)]
        self._prepare(working, now)
        is_watermark_due = self._is_due("_watermark_s", WATERMARK_EVERY_S)
        rooms = [
            room for room in (runnable if is_watermark_due else working) if room.classroom_id in self.rooms
        ]
        max_rows = max(SLICE_MIN, STEP_ROWS // max(1, sum(1 for room in working if room.waiting)))
        turn_size = max(max_rows, STEP_ROWS // TURNS_SHARING)
        slices = (
            (room, max_rows if room.left_behind_s is None else turn_size)
            for room in self._in_fold_order(rooms)
        )
        folded = [result for room, size in slices if (result := self._fold_room(room, until_ms, size))]
        folded = _with_reconciliation(folded)
        advancing = rooms if is_watermark_due else [result.room for result in folded if result.decisions]
        if partitions := {room.partition for room in advancing}:
            folded = self._write(folded, partitions, now)
        for result in folded:
            result.room.state, result.room.waiting, result.room.locked_since_s = (
                result.state,
                result.waiting,
                None,
            )
            result.room.due_ms = room_fold.next_due_ms(result.state)
            result.room.left_behind_s = self._monotonic_s() if result.waiting else None
            for left_out in result.left_out:
                _report_left_out(result.room, left_out)
            if result.is_up_to_date:
                result.room.previous_watermark, result.room.has_caught_up = None, True
        if is_watermark_due:
            self._report_backlog(now)
        self._checkpoint_overdue()
        return any(result.decisions for result in folded)

    def _in_fold_order(self, rooms: list[Room]) -> Iterator[Room]:
        """Yield the rooms that keep up, then those that are behind, longest waiting first, while time remains.

        Of the lagging rooms whose classroom row was found locked, only one is tried. Its slice may be folded
        in vain, and a roster import locks many classrooms at once.
        """
        behind = [room for room in rooms if room.left_behind_s is not None]
        free = [room for room in behind if room.locked_since_s is None]
        locked = [room for room in behind if room.locked_since_s is not None]
        yield from (room for room in rooms if room.left_behind_s is None)
        yield from sorted(locked, key=attrgetter("backoff_until_s"))[:1]
        ends_s = self._monotonic_s() + TURNS_S
        for room in sorted(free, key=attrgetter("left_behind_s")):
            yield room
            if self._monotonic_s() >= ends_s:
                return

    def _write(self, folded: list[FoldResult], partitions: set[int], now: dt.datetime) -> list[FoldResult]:
        """Write the decisions and the partitions' watermarks in one transaction. Return the results to adopt."""
        decided = {result.room.classroom_id: result.decisions for result in folded if result.decisions}
        # A class card's id comes from the room's clock, which a row that commits slowly finds further on than
        # it does in a replay. So the card is committed with a checkpoint, or a successor would raise it again.
        checkpoints = [_checkpoint_of(result.state, now) for result in folded if result.opens_class_card]
        with ownership.fenced(self.name, [self.held[number] for number in partitions]):
            written = decisions.write(decided, now=now) if decided else ()
            _store_checkpoints([row for row in checkpoints if row.classroom_id in written])
            done = [
                result for result in folded if not result.decisions or result.room.classroom_id in written
            ]
            new_clocks_ms = {result.room.classroom_id: result.state.clock_ms for result in done}
            ownership.advance_watermarks(
                {number: self._watermark_of(number, new_clocks_ms) for number in partitions}
            )
        for classroom_id in decided.keys() - written:
            self._back_off(self.rooms[classroom_id])
        return done

    def _back_off(self, room: Room) -> None:
        at_s = self._monotonic_s()
        if room.locked_since_s is None:
            room.locked_since_s = at_s
        room.backoff_until_s = at_s + min(at_s - room.locked_since_s, LOCK_BACKOFF_MAX_S)

    def _watermark_of(self, partition: int, new_clocks_ms: Mapping[uuid.UUID, int]) -> dt.datetime:
        """Return a partition's watermark: the earliest clock of its rooms.

        `new_clocks_ms` has the clocks about to be written.

        A successor assumes that older decisions are written, so a room that is not loaded yet holds the
        watermark back.
        """
        if any(_partition(classroom_id) == partition for classroom_id in self._to_set_up):
            return self.held[partition].watermark or from_ms(0)
        return from_ms(
            min(
                new_clocks_ms.get(room.classroom_id, room.state.clock_ms)
                for room in self.rooms.values()
                if room.partition == partition
            )
        )

    def _fold_room(self, room: Room, now_ms: int, max_rows: int) -> FoldResult | None:
        """Fold the room's next slice. If that raises, schedule the room to be rebuilt and return None."""
        try:
            return _fold_slice(room, now_ms, max_rows)
        except Exception:
            BROKEN.inc()
            log.exception("room_broken", extra={"classroom": str(room.classroom_id)})
            RoomCheckpoint.objects.filter(classroom=room.classroom_id).delete()
            del self.rooms[room.classroom_id]
            self._to_set_up[room.classroom_id] = self._monotonic_s() + BROKEN_BACKOFF_S
            return None

    def _checkpoint_overdue(self) -> None:
        """Checkpoint the most overdue room, if any. Saving one per step spreads the load."""
        at_s = self._monotonic_s()
        due = min(self.rooms.values(), key=attrgetter("checkpoint_due_s"), default=None)
        if due is not None and due.checkpoint_due_s <= at_s:
            due.checkpoint_due_s = at_s + IDLE_CHECKPOINT_EVERY_S
            self._save(due)

    def _save(self, room: Room) -> None:
        row = _checkpoint_of(room.state, self._clock())
        with ownership.fenced(self.name, [self.held[room.partition]]):
            ownership.advance_watermarks({room.partition: self._watermark_of(room.partition, {})})
            _store_checkpoints([row])

    def _report_backlog(self, now: dt.datetime) -> None:
        oldest_ms = min((room.state.clock_ms for room in self.rooms.values()), default=to_ms(now))
        # The cap is for a room that is being rebuilt, whose clock is unset until its first page.
        backlog_s = min(max(0.0, now.timestamp() - oldest_ms / 1000), REBUILD.total_seconds())
        BACKLOG.set(backlog_s)
        ROOMS.set(len(self.rooms))
        WAITING.set(self._waiting_count())
        DetectionWorker.objects.filter(name=self.name).update(backlog_s=backlog_s)


def _unread_rows(room: Room, now: dt.datetime, limit: int, *, unordered: bool = False) -> list[StreamRow]:
    assert room.unread_after is not None
    return next_rows_of_class(
        room.classroom_id,
        room.policy.roster,
        after=room.unread_after,
        until=now + CLOCK_AHEAD,
        late=room.policy.late,
        limit=limit,
        unordered=unordered,
    )


def _fold_slice(room: Room, now_ms: int, max_rows: int) -> FoldResult:
    """Fold about `max_rows` of the room's earliest waiting rows.

    The clock advances to `now_ms` or, if more rows remain, only to the last receipt time in the slice. Rows
    received after `now_ms`, by a clock that runs ahead, do not hold it back. The result does not depend on
    how the rows are sliced, because the fold steps through every receipt time.
    """
    waiting = sorted(room.waiting, key=attrgetter("id"))  # an id starts with the receipt time
    if len(waiting) > max_rows:  # never split a millisecond: the fold orders the rows within it
        max_rows = bisect_right(waiting, waiting[max_rows - 1].received_ms, key=attrgetter("received_ms"))
    current_slice, later = waiting[:max_rows], waiting[max_rows:]
    until_ms = now_ms
    if later or room.unread_after is not None:
        until_ms = min(now_ms, current_slice[-1].received_ms if current_slice else room.state.clock_ms)
    step = partial(
        room_fold.step,
        roster=room.policy.roster,
        profile=room.policy.profile,
        app_profiles=room.policy.app_profiles,
        controls=room.policy.controls,
    )
    state = room.state
    if room.previous_watermark is not None:
        # Replay the period that the previous owner has written, and discard its decisions. A rebuilt state
        # can differ from the original only at the start of the look-back, and this keeps such differences out
        # of the database. The cut is by the fold's clock, not by each decision's own time: a decision about a
        # late answer has an old time, but has not been written.
        written_ms = min(until_ms, to_ms(room.previous_watermark - REWRITE_WINDOW))
        written = bisect_right(current_slice, written_ms, key=attrgetter("received_ms"))
        state, _ = step(state, map(observation_of, current_slice[:written]), now_ms=written_ms)
        current_slice = current_slice[written:]
    state, outputs = step(state, map(observation_of, current_slice), now_ms=until_ms)
    left_out = [decision for decision in outputs if isinstance(decision, room_fold.LeftOut)]
    decided: list[WritableDecision] = [
        decision for decision in outputs if not isinstance(decision, room_fold.LeftOut)
    ]
    return FoldResult(room, state, decided, left_out, later)


def _with_reconciliation(folded: list[FoldResult]) -> list[FoldResult]:
    """Add reconciling decisions (`decisions.reconcile`) for the rooms that have just caught up for the first time.

    This also applies to a room loaded from a checkpoint, which may have been saved halfway through a rebuild.
    """
    states = {
        result.room.classroom_id: result.state
        for result in folded
        if result.is_up_to_date and not result.room.has_caught_up
    }
    if not states:
        return folded
    corrections = decisions.reconcile(states)
    return [
        replace(result, decisions=result.decisions + corrections.get(result.room.classroom_id, []))
        for result in folded
    ]


def _has_clock_jumped_back(room: Room, now: dt.datetime) -> bool:
    """Return whether the room's clock is so far ahead of real time that every new row would count as too late."""
    limit_ms = room.state.clock_ms - CLOCK_AHEAD // dt.timedelta(milliseconds=1)
    return (
        to_ms(now) < limit_ms
        and bool(room.waiting)
        and all(row.received_ms < limit_ms for row in room.waiting)
    )


def _report_left_out(room: Room, left_out: room_fold.LeftOut) -> None:
    """Log and count a detector's failure on an observation. Only the operator is told."""
    LEFT_OUT.inc()
    about = {"classroom": str(room.classroom_id), "metric_type": left_out.metric_type}
    log.error("observation_left_out", extra={**about, "error": left_out.error})


def _checkpoint_of(state: ClassroomState, now: dt.datetime) -> RoomCheckpoint:
    return RoomCheckpoint(
        classroom_id=uuid.UUID(state.classroom_id),
        clock_ms=state.clock_ms,
        state=room_fold.encode(state),
        saved_at=now,
    )


def _store_checkpoints(rows: list[RoomCheckpoint]) -> None:
    RoomCheckpoint.objects.bulk_create(
        rows,
        update_conflicts=True,
        unique_fields=["classroom"],
        update_fields=["clock_ms", "state", "saved_at"],
    )


def _decode_checkpoint(checkpoint: RoomCheckpoint | None, now: dt.datetime) -> ClassroomState | None:
    """Return a checkpoint's state, or None if it is older than `REBUILD`, in the future or from other detectors."""
    if checkpoint is None or not to_ms(now - REBUILD) <= checkpoint.clock_ms <= to_ms(now + CLOCK_AHEAD):
        return None
    try:
        return room_fold.decode(bytes(checkpoint.state))
    except msgspec.MsgspecError:
        log.warning("checkpoint_unreadable", extra={"classroom": str(checkpoint.classroom_id)})
        return None


@cache  # called for every classroom once a second
def _partition(classroom_id: uuid.UUID) -> int:
    return partition_of(classroom_id=str(classroom_id), student_id="")
