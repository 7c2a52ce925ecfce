"""The detection worker: reads what was stored, folds it, writes what was decided. One `step` at a time.

The fold is per classroom (usability.detection.classroom): class-wide signals and the alert budget need all
pupils of a class in one place. So the stream is partitioned by classroom, a partition has one owner, and the
classroom's row is locked while its alerts are numbered.

What makes it safe to kill: decisions are a function of the stored rows and their receipts, they are written
once by name and revision, and each transaction checks that the partition is still ours. A successor takes
the last checkpoint, or nothing, reads the rows received since, comes to the same decisions and writes those
that are missing. Redis only makes it quicker; without it rows are polled.

No class stalls the others. A step folds a bounded slice of what waits, shared out among the rooms, so leases
are renewed in time whatever the backlog. Rooms that keep up are folded in every step; those that do not take turns in
the time that is left, as sparse and heavy flows do in RFC 8290, 3. A room that is far behind leaves the stream and reads
its rows page by page, so no overload fills the memory. A flood from one pupil is passed over (usability.floods), and an
observation that a detector cannot take is left out alone.

Most classes of a city have no lesson at any one time. Such a room's clock is moved now and then, and nothing is read for it.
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

from usability import decisions, ownership
from usability.detection import classroom as room_fold
from usability.ingest.rows import SETTLE, classrooms_heard, least_id, next_rows_of_class
from usability.ingest.stream import KEEP_MS, StreamRow, observation_of
from usability.models import Classroom, DetectionWorker, RoomCheckpoint
from usability.ownership import CLOCK_AHEAD, Fenced, Holding
from usability.policies import REBUILD, RoomPolicy, from_ms, room_policies, to_ms
from usability.querysets import moment_of
from usability.stored_stream import StoredStream
from usability.stream_partition import partition_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from concurrent.futures import Executor

    from usability.decisions import Lost
    from usability.detection.classroom import ClassroomState, Decision

log = logging.getLogger("gaia.detection")

# A row is visible some time after its receipt. The fold's clock runs behind by this, so that what was
# received before a moment has nearly always arrived when the clock gets there.
LAG = dt.timedelta(milliseconds=200)
STEP_EVERY_S = 0.1
POLICIES_EVERY_S = 1.0
# But the lessons of other classes: detection heeds one only LESSON_KNOWN_AFTER_MS after its beginning.
LESSONS_EVERY_S = 10.0
# Rooms that had something to fold within so long have their policies read together.
LATELY_S = 10.0
CHECKPOINT_EVERY_S = 20.0
# Of a room in which nothing happens; well within REBUILD.
QUIET_CHECKPOINT_EVERY_S = 600.0
CURSOR_EVERY_S = 2.0
# Rows of a room read at once: when it is set up, if that is all; else by page, and then the last seconds whole.
FEW_ROWS = 2_500
PAGE_ROWS = 20_000
LAST_PAGE_ROWS = 100_000
# The most observations one step folds, all rooms together, and of one room at least. Smaller slices leave forty busy
# classes less than they send meanwhile.
STEP_ROWS = 8_000
SLICE_AT_LEAST = 100
# How long one step folds rooms that are behind, and how long it reads their pages. What comes for another room waits for it.
TURNS_S = 0.1
# Their slices are a step's rows shared among so many at most: each has its whole class unpacked and packed, however short.
TURNS_SHARING = 8
# While so many wait, a room that is far behind, by so many, leaves the stream; and no more are read by page.
BUSY_ROWS = 50_000
FAR_BEHIND_ROWS = 5_000
# With so many waiting all the same, every room leaves it that has more than a slice, and no other is set up.
WAITING_MAX = 250_000
# Who has not read for so long stops, and is its own successor. The stream has dropped entries by then, and a sweep would
# fetch all of them at once.
STOOD_STILL_S = KEEP_MS / 1000
# But no more often: where each reading takes that long it would come to nothing else.
ANEW_EVERY_S = 300.0
# The longest that one step brings rooms into memory, and how many at most.
SET_UP_S = 0.5
SET_UP_ROOMS = 100
# A class counts as in a lesson for so long after it has sent; longer than a take-over.
IN_A_LESSON = dt.timedelta(seconds=15)
# A room whose state could not be folded at all is built again from its rows, but not at once.
BROKEN_FOR_S = 30.0
# A worker that cannot read the tables asks for no partition for so long: each try takes rooms from the others, unsaved.
STAYS_AWAY_S = 30.0
# A room begins anew no more often: while one web process is ahead of another, it seems set back all the time.
SET_BACK_EVERY_S = 600.0
# A room whose row is locked rests for as long as it has been so: a tap has it for a moment, an import for a minute.
LOCKED_REST_MOST_S = 1.0
# What was decided so long before the predecessor's clock stopped was written by it. The rest is known by name and revision.
REPEATED = dt.timedelta(seconds=60)
BLOCK_MS = 100

STEP_SECONDS = Histogram(
    "gaia_detection_step_seconds",
    "Time of one step of the worker that had rows or decisions",
    buckets=(0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 5),
)
HELD = Gauge("gaia_detection_partitions", "Partitions this worker holds")
BACKLOG = Gauge("gaia_detection_backlog_seconds", "How far the fold's clock is behind now")
ROOMS = Gauge("gaia_detection_rooms", "Classes this worker has in memory")
WAITING = Gauge("gaia_detection_waiting_rows", "Metrics that were read and wait to be folded")
REBUILDS = Counter("gaia_detection_rebuilds_total", "Rooms set up again", ["source"])
LEFT_OUT = Counter("gaia_detection_left_out_total", "Observations a detector failed on, left out alone")
BROKEN = Counter(
    "gaia_detection_broken_rooms_total", "Rooms whose state could not be folded, to be built again"
)
FENCED = Counter("gaia_detection_fenced_total", "Writes refused because the partition had another owner")


@dataclass(slots=True)
class Room:
    """One classroom in memory: the state that is written, and what has arrived since.

    `repeated_before`: up to there the predecessor had judged, while the room has not caught up with it.
    `has_caught_up`: it has done so once since it was set up, and its stored cards were made those of its state.
    `unread_after`: the id after which its next page begins; None while it follows the stream.
    `left_stream_at`: when it last ceased to do so; until then it has had all that the stream has handed on.
    `due_ms`: when time alone next changes its state. `worked_s`: when it last had anything to fold.
    `left_behind_s`: when it had its last slice, if that left rows waiting.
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
    repeated_before: dt.datetime | None = None
    has_caught_up: bool = False
    unread_after: uuid.UUID | None = None
    left_stream_at: dt.datetime | None = None
    paged_s: float = float("-inf")
    left_behind_s: float | None = None
    locked_since_s: float | None = None
    rests_until_s: float = float("-inf")
    set_back_s: float = float("-inf")

    @property
    def had_since(self) -> dt.datetime | None:
        """From which receipt on its next page may have rows that it got from the stream; None where it cannot."""
        if self.unread_after is None or self.left_stream_at is None:
            return None
        begins_at = moment_of(self.unread_after)
        return begins_at if begins_at <= self.left_stream_at + SETTLE else None

    def has_work(self, until_ms: int) -> bool:
        """Whether a fold up to then would do more than move its clock."""
        return bool(self.waiting) or self.unread_after is not None or self.due_ms <= until_ms


@dataclass(frozen=True, slots=True)
class Folded:
    """A room after one slice: its new state, what was decided on the way, what still waits."""

    room: Room
    state: ClassroomState
    decisions: list[Decision | Lost]
    left_out: list[room_fold.LeftOut]
    waiting: list[StreamRow]

    @property
    def is_up_to_date(self) -> bool:
        """Whether nothing is left to fold or to read by page."""
        return not self.waiting and self.room.unread_after is None


class Worker:
    """Detects in the partitions it holds. `clock` gives the present, an aware datetime; `sweeper`: see `StoredStream`.

    Any database error drops everything held in memory: the next step sets it up again from the rows.
    """

    def __init__(
        self,
        name: str,
        *,
        redis_url: str | None,
        clock: Callable[[], dt.datetime],
        monotonic_s: Callable[[], float] = time.monotonic,
        block_ms: int = BLOCK_MS,
        stood_still_s: float = STOOD_STILL_S,
        sweeper: Executor | None = None,
    ) -> None:
        self.name = name
        self.held: dict[int, Holding] = {}
        self.rooms: dict[uuid.UUID, Room] = {}
        self._to_set_up: dict[uuid.UUID, float] = {}
        self._clock = clock
        self._monotonic_s = monotonic_s
        self._block_ms = block_ms
        self._stood_still_s = stood_still_s
        self._stream = StoredStream(redis_url, monotonic_s, sweeper)
        self._renewed_s = self._anew_s = self._stepped_s = self._policies_s = self._cursor_s = float("-inf")
        self._read_s = monotonic_s()

    def step(self) -> bool:
        """Do what is due; whether there was work. Raises django.db.Error after forgetting all state."""
        try:
            return self._step()
        except Fenced as fenced:
            FENCED.inc()
            log.warning("partition_fenced", extra={"worker": self.name, "why": str(fenced)})
            self.forget()
            return True
        except ProgrammingError:
            # Tables of another version, as before `migrate`. Each try renews the leases, as if the classes were tended.
            self.forget()
            self._renewed_s = self._monotonic_s() + STAYS_AWAY_S
            ownership.release(self.name)
            raise
        except DatabaseError:
            self.forget()
            raise

    def forget(self) -> None:
        """Drop what is in memory; rows and leases stay, and the next step begins from them."""
        self.held, self.rooms, self._to_set_up = {}, {}, {}
        for gauge in (HELD, ROOMS, WAITING):
            gauge.set(0)
        self._stream.follow(())
        self._renewed_s, self._read_s = float("-inf"), self._monotonic_s()

    def stop(self) -> None:
        """Save where it stands and let everything go. A room that has another owner by now is saved by that one."""
        soon_s = self._monotonic_s() + CHECKPOINT_EVERY_S
        for room in self.rooms.values():
            if room.checkpoint_due_s <= soon_s:  # in the others nothing has happened since they were saved
                with contextlib.suppress(Fenced):
                    self._save(room)
        ownership.release(self.name)
        self.forget()
        self._stream.close()

    def classrooms_at_work(self, within_s: float) -> list[uuid.UUID]:
        """Those that had anything to fold within so long. Any thread may ask."""
        since_s = self._monotonic_s() - within_s
        return [one for one, room in self.rooms.copy().items() if room.worked_s >= since_s]

    def _step(self) -> bool:
        now = self._clock()
        if self._is_due("_renewed_s", ownership.RENEW_EVERY_S if self.held else ownership.ASK_EVERY_S):
            self._renew(now)
        self._set_up_next(now)
        self._catch_up(now)
        if self._stop_if_stood_still():
            return True
        self._read_s = self._monotonic_s()
        rows = self._read(self._clock())
        if self._stop_if_stood_still():  # also just before the read, which cannot know of that
            return True
        is_behind = any(room.left_behind_s is not None for room in self._awake())
        if not self._is_due("_stepped_s", 0.0 if is_behind else STEP_EVERY_S):
            return bool(rows)
        began_s = self._monotonic_s()
        has_written = self._fold(self._clock(), to_ms(self._stream.read_until - LAG))
        if rows or has_written:
            STEP_SECONDS.observe(self._monotonic_s() - began_s)
        return bool(rows) or has_written or is_behind

    def _stop_if_stood_still(self) -> bool:
        """Whether it did; the next step begins anew."""
        has_stood_still = self._monotonic_s() - self._read_s > self._stood_still_s
        if not (has_stood_still and self._is_due("_anew_s", ANEW_EVERY_S)):
            return False
        log.warning("worker_stood_still", extra={"worker": self.name})
        self.stop()
        return True

    def _is_due(self, what: str, every_s: float) -> bool:
        at_s = self._monotonic_s()
        if at_s - getattr(self, what) < every_s:
            return False
        setattr(self, what, at_s)
        return True

    # ------------------------------------------------------------ who holds what

    def _renew(self, now: dt.datetime) -> None:
        held = ownership.renew(self.name, self.held.keys(), now=now)
        gained = [one for number, one in held.items() if self._epoch(number) != one.epoch]
        kept = {number: one for number, one in held.items() if self._epoch(number) == one.epoch}
        there = dict(Classroom.objects.order_by().values_list("pk", "is_archived"))
        wanted = {one for one, is_archived in there.items() if not is_archived and _partition(one) in held}
        for room in list(self.rooms.values()):
            is_over = room.classroom_id not in (there if room.state.desks else wanted)
            if room.partition not in kept or is_over:
                del self.rooms[room.classroom_id]
        self.held = held
        HELD.set(len(held))
        if gained or len(kept) != len(held):
            self._stream.follow(held.keys())
            self._stream.sweep_from(now - SETTLE)
            log.info("partitions_taken", extra={"worker": self.name, "partitions": sorted(self.held)})
        missing = sorted(wanted - self.rooms.keys())
        self._to_set_up = {one: self._to_set_up.get(one, float("-inf")) for one in missing}

    def _epoch(self, number: int) -> int | None:
        holding = self.held.get(number)
        return holding.epoch if holding else None

    def _set_up_next(self, now: dt.datetime) -> None:
        """Bring rooms that are ours into memory, as many as a step has time and room for.

        Of many, those first that are in a lesson.
        """
        at_s = self._monotonic_s()
        due = [one for one, after_s in self._to_set_up.items() if after_s <= at_s]
        if not due:
            return
        if len(due) > SET_UP_ROOMS:
            heard = classrooms_heard(since=now - IN_A_LESSON)
            due = sorted(due, key=lambda one: one not in heard)[:SET_UP_ROOMS]
        policies = room_policies(due, now)
        ends_s = self._monotonic_s() + SET_UP_S
        for classroom_id in due:
            if self._waiting() >= WAITING_MAX or self._monotonic_s() > ends_s:
                return
            del self._to_set_up[classroom_id]
            holding = self.held.get(_partition(classroom_id))
            if holding is not None and classroom_id in policies:
                self._set_up_room(classroom_id, holding, policies[classroom_id], now)

    def _set_up_room(
        self,
        classroom_id: uuid.UUID,
        holding: Holding,
        policy: RoomPolicy,
        now: dt.datetime,
    ) -> None:
        """The room as its predecessor left it, with what was received since waiting to be folded, if that is little.

        The first page of much takes as long as any, and the rooms that are not set up yet would wait for it.
        """
        state = _decoded(RoomCheckpoint.objects.filter(classroom=classroom_id).first(), now)
        if state is None:
            REBUILDS.labels("rows").inc()
            state, since = room_fold.start(str(classroom_id)), now - REBUILD
        else:
            REBUILDS.labels("checkpoint").inc()
            since = from_ms(state.clock_ms) - SETTLE
        at_s = self._monotonic_s()
        is_set_back = holding.judged_until is not None and holding.judged_until > now + CLOCK_AHEAD
        room = self.rooms[classroom_id] = Room(
            classroom_id,
            holding.partition,
            state,
            policy,
            policy_read_s=at_s,
            lessons_read_s=at_s,
            worked_s=at_s if state.desks else float("-inf"),
            checkpoint_due_s=at_s + QUIET_CHECKPOINT_EVERY_S,
            due_ms=room_fold.next_due_ms(state),
            repeated_before=None if is_set_back else holding.judged_until,
            unread_after=least_id(since),
        )
        rows = _unread(room, now, FEW_ROWS, any_of_them=True)
        if len(rows) < FEW_ROWS:
            self._stream.mark_seen(rows, now)
            room.waiting, room.unread_after = rows, None

    # ------------------------------------------------------------ rows to rooms

    def _waiting(self) -> int:
        return sum(len(room.waiting) for room in self.rooms.values())

    def _awake(self) -> list[Room]:
        at_s = self._monotonic_s()
        return [room for room in self.rooms.values() if room.rests_until_s <= at_s]

    def _catch_up(self, now: dt.datetime) -> None:
        """Read the next pages of rooms that are behind, as many as a step has time for and folds: they take turns."""
        behind = [room for room in self.rooms.values() if room.unread_after is not None]
        if sum(len(room.waiting) for room in behind) >= BUSY_ROWS:
            return
        read, ends_s = 0, self._monotonic_s() + TURNS_S
        for room in sorted((room for room in behind if not room.waiting), key=attrgetter("paged_s")):
            self._read_page(room, now)
            read += len(room.waiting)
            if read >= STEP_ROWS or self._monotonic_s() >= ends_s:
                return

    def _read_page(self, room: Room, now: dt.datetime) -> None:
        """After the last page the room follows the stream.

        Commits of the last seconds overtake each other, so a page that reaches them goes on to the end: the stream
        finds what appears there later, another page would not.
        """
        for most in (PAGE_ROWS, LAST_PAGE_ROWS):
            rows = _unread(room, now, most)
            new = self._stream.mark_seen(rows, now)
            room.waiting += new if room.left_stream_at else rows
            room.unread_after = uuid.UUID(bytes=rows[-1].id) if len(rows) == most else None
            if room.unread_after is None or room.unread_after < least_id(now - SETTLE):
                break
        room.paged_s = self._monotonic_s()

    def _read(self, now: dt.datetime) -> list[StreamRow]:
        """What is new, sorted into the rooms that follow the stream.

        Other rooms miss nothing: what is handed on here is stored, and is read with their pages.
        """
        following = {one: room for one, room in self.rooms.items() if room.unread_after is None}
        has_work = any(room.waiting for room in self._awake())
        keep_from = min(filter(None, (room.had_since for room in self.rooms.values())), default=None)
        rows = self._stream.read(
            following, now, block_ms=0 if has_work else self._block_ms, keep_from=keep_from
        )
        queues = {key: following[uuid.UUID(bytes=key)].waiting for key in {row.classroom_id for row in rows}}
        for row in rows:
            queues[row.classroom_id].append(row)
        if (waiting := self._waiting()) >= BUSY_ROWS:
            too_many = FAR_BEHIND_ROWS if waiting < WAITING_MAX else SLICE_AT_LEAST + 1
            for room in following.values():
                if len(room.waiting) >= too_many:
                    room.unread_after, room.left_stream_at = least_id(self._stream.settled), now
                    log.warning("room_far_behind", extra={"classroom": str(room.classroom_id)})
        return rows

    def _prepare(self, working: list[Room], now: dt.datetime) -> None:
        """These are about to be folded: by a policy that is fresh, anew if the clock was set back, and to be saved soon."""
        at_s = self._monotonic_s()
        for room in working:
            room.worked_s = at_s
            room.checkpoint_due_s = min(room.checkpoint_due_s, at_s + CHECKPOINT_EVERY_S)
            if at_s - room.set_back_s >= SET_BACK_EVERY_S and _is_set_back(room, now):
                log.warning("room_set_back", extra={"classroom": str(room.classroom_id)})
                room.state, room.set_back_s = room_fold.start(str(room.classroom_id)), at_s
        stale = [room.classroom_id for room in working if at_s - room.policy_read_s >= POLICIES_EVERY_S]
        if not stale:
            return
        # Between two readings for all, one that wakes is read alone: when lessons begin, each step has such a one.
        if self._is_due("_policies_s", POLICIES_EVERY_S):
            stale = self.classrooms_at_work(LATELY_S)
        self._read_policies({one: self.rooms[one] for one in stale}, now, at_s)

    def _read_policies(self, rooms: Mapping[uuid.UUID, Room], now: dt.datetime, at_s: float) -> None:
        """A room whose class is gone is dropped."""
        recent = {
            one: room.policy.controls
            for one, room in rooms.items()
            if at_s - room.lessons_read_s < LESSONS_EVERY_S
        }
        policies = room_policies(list(rooms), now, recent=recent)
        for one, room in rooms.items():
            if one not in policies:
                del self.rooms[one]
                continue
            room.policy, room.policy_read_s = policies[one], at_s
            if one not in recent:
                room.lessons_read_s = at_s

    # ------------------------------------------------------------ folding and writing

    def _fold(self, now: dt.datetime, until_ms: int) -> bool:
        """Fold a slice of each room, and its time up to `until_ms`; write what was decided. Whether there was any.

        A room takes its new state only after the commit. One that could not be written folds the same slice again.
        """
        awake = self._awake()
        working = [room for room in awake if room.has_work(until_ms)]
        self._prepare(working, now)
        is_cursor_due = self._is_due("_cursor_s", CURSOR_EVERY_S)
        rooms = [room for room in (awake if is_cursor_due else working) if room.classroom_id in self.rooms]
        most = max(SLICE_AT_LEAST, STEP_ROWS // max(1, sum(1 for room in working if room.waiting)))
        in_a_turn = max(most, STEP_ROWS // TURNS_SHARING)
        slices = ((room, most if room.left_behind_s is None else in_a_turn) for room in self._in_turn(rooms))
        folded = [one for room, size in slices if (one := self._fold_room(room, until_ms, size))]
        folded = _amended(folded)
        judged = rooms if is_cursor_due else [one.room for one in folded if one.decisions]
        if partitions := {room.partition for room in judged}:
            folded = self._write(folded, partitions, now)
        for one in folded:
            one.room.state, one.room.waiting, one.room.locked_since_s = one.state, one.waiting, None
            one.room.due_ms = room_fold.next_due_ms(one.state)
            one.room.left_behind_s = self._monotonic_s() if one.waiting else None
            for left_out in one.left_out:
                _tell_left_out(one.room, left_out)
            if one.is_up_to_date:
                one.room.repeated_before, one.room.has_caught_up = None, True
        if is_cursor_due:
            self._tell_backlog(now)
        self._checkpoint()
        return any(one.decisions for one in folded)

    def _in_turn(self, rooms: list[Room]) -> Iterator[Room]:
        """All that keep up; then, for as long as there is time, those that are behind, the longest without a slice first.

        Of those that were found locked one is tried: its slice may be folded in vain, and an import locks many.
        """
        behind = [room for room in rooms if room.left_behind_s is not None]
        free = [room for room in behind if room.locked_since_s is None]
        locked = [room for room in behind if room.locked_since_s is not None]
        yield from (room for room in rooms if room.left_behind_s is None)
        yield from sorted(locked, key=attrgetter("rests_until_s"))[:1]
        ends_s = self._monotonic_s() + TURNS_S
        for room in sorted(free, key=attrgetter("left_behind_s")):
            yield room
            if self._monotonic_s() >= ends_s:
                return

    def _write(self, folded: list[Folded], partitions: set[int], now: dt.datetime) -> list[Folded]:
        """Write the decisions and how far these partitions are judged, in one transaction; the rooms that may go on."""
        decided = {one.room.classroom_id: one.decisions for one in folded if one.decisions}
        with ownership.fenced(self.name, [self.held[number] for number in partitions]):
            written = decisions.write(decided, now=now) if decided else ()
            done = [one for one in folded if not one.decisions or one.room.classroom_id in written]
            after = {one.room.classroom_id: one.state.clock_ms for one in done}
            ownership.note_judged({number: self._judged_until(number, after) for number in partitions})
        for classroom_id in decided.keys() - written:
            self._rest(self.rooms[classroom_id])
        return done

    def _rest(self, locked: Room) -> None:
        at_s = self._monotonic_s()
        if locked.locked_since_s is None:
            locked.locked_since_s = at_s
        locked.rests_until_s = at_s + min(at_s - locked.locked_since_s, LOCKED_REST_MOST_S)

    def _judged_until(self, partition: int, after: Mapping[uuid.UUID, int]) -> dt.datetime:
        """How far all rooms of a partition are judged; `after` has the clocks that are about to be written.

        A successor takes what is older for written, so a room that is not in memory yet holds it back.
        """
        if any(_partition(one) == partition for one in self._to_set_up):
            return self.held[partition].judged_until or from_ms(0)
        return from_ms(
            min(
                after.get(room.classroom_id, room.state.clock_ms)
                for room in self.rooms.values()
                if room.partition == partition
            )
        )

    def _fold_room(self, room: Room, now_ms: int, most: int) -> Folded | None:
        """The room after the next slice; None where its state can no longer be folded: it is built again."""
        try:
            return _folded(room, now_ms, most)
        except Exception:
            BROKEN.inc()
            log.exception("room_broken", extra={"classroom": str(room.classroom_id)})
            RoomCheckpoint.objects.filter(classroom=room.classroom_id).delete()
            del self.rooms[room.classroom_id]
            self._to_set_up[room.classroom_id] = self._monotonic_s() + BROKEN_FOR_S
            return None

    def _checkpoint(self) -> None:
        """Save one room whose turn it is: one a step spreads the work."""
        at_s = self._monotonic_s()
        due = min(self.rooms.values(), key=attrgetter("checkpoint_due_s"), default=None)
        if due is not None and due.checkpoint_due_s <= at_s:
            due.checkpoint_due_s = at_s + QUIET_CHECKPOINT_EVERY_S
            self._save(due)

    def _save(self, room: Room) -> None:
        row = RoomCheckpoint(
            classroom_id=room.classroom_id,
            clock_ms=room.state.clock_ms,
            state=room_fold.encode(room.state),
            saved_at=self._clock(),
        )
        with ownership.fenced(self.name, [self.held[room.partition]]):
            ownership.note_judged({room.partition: self._judged_until(room.partition, {})})
            RoomCheckpoint.objects.bulk_create(
                [row],
                update_conflicts=True,
                unique_fields=["classroom"],
                update_fields=["clock_ms", "state", "saved_at"],
            )

    def _tell_backlog(self, now: dt.datetime) -> None:
        oldest_ms = min((room.state.clock_ms for room in self.rooms.values()), default=to_ms(now))
        # A room that is built anew has no clock before its first page.
        backlog_s = min(max(0.0, now.timestamp() - oldest_ms / 1000), REBUILD.total_seconds())
        BACKLOG.set(backlog_s)
        ROOMS.set(len(self.rooms))
        WAITING.set(self._waiting())
        DetectionWorker.objects.filter(name=self.name).update(backlog_s=backlog_s)


def _unread(room: Room, now: dt.datetime, limit: int, *, any_of_them: bool = False) -> list[StreamRow]:
    return next_rows_of_class(
        room.classroom_id,
        room.policy.roster,
        after=room.unread_after,
        until=now + CLOCK_AHEAD,
        late=room.policy.late,
        limit=limit,
        any_of_them=any_of_them,
    )


def _folded(room: Room, now_ms: int, most: int) -> Folded:
    """The room with some `most` observations received first, at the moment of the last of them, or at `now_ms`.

    Receipts after `now_ms`, of a clock that runs ahead, do not hold it back. The result does not depend on
    how what waits is divided: the fold passes through every receipt.
    """
    waiting = sorted(room.waiting, key=attrgetter("id"))  # an id begins with the receipt
    if len(waiting) > most:  # the order within one millisecond is the fold's to find
        most = bisect_right(waiting, waiting[most - 1].received_ms, key=attrgetter("received_ms"))
    now_slice, later = waiting[:most], waiting[most:]
    until_ms = now_ms
    if later or room.unread_after is not None:
        until_ms = min(now_ms, now_slice[-1].received_ms if now_slice else room.state.clock_ms)
    step = partial(
        room_fold.step,
        roster=room.policy.roster,
        profile=room.policy.profile,
        app_profiles=room.policy.app_profiles,
        controls=room.policy.controls,
    )
    state = room.state
    if room.repeated_before is not None:
        # A rebuilt beginning can only differ from what was at the far end of the look-back; this keeps it out. By the
        # clock, not by a decision's own time: that of a late answer is old, and nobody has written it.
        written_ms = min(until_ms, to_ms(room.repeated_before - REPEATED))
        written = bisect_right(now_slice, written_ms, key=attrgetter("received_ms"))
        state, _ = step(state, map(observation_of, now_slice[:written]), now_ms=written_ms)
        now_slice = now_slice[written:]
    state, found = step(state, map(observation_of, now_slice), now_ms=until_ms)
    left_out = [one for one in found if isinstance(one, room_fold.LeftOut)]
    decided = [one for one in found if not isinstance(one, room_fold.LeftOut)]
    return Folded(room, state, decided, left_out, later)


def _amended(folded: list[Folded]) -> list[Folded]:
    """With the amends of the rooms that catch up just now. Also after a checkpoint: it may be of a rebuild half done."""
    states = {
        one.room.classroom_id: one.state for one in folded if one.is_up_to_date and not one.room.has_caught_up
    }
    if not states:
        return folded
    amends = decisions.amends(states)
    return [replace(one, decisions=one.decisions + amends.get(one.room.classroom_id, [])) for one in folded]


def _is_set_back(room: Room, now: dt.datetime) -> bool:
    """Whether the room's clock is so far ahead that all which comes would be too late for it."""
    limit_ms = room.state.clock_ms - CLOCK_AHEAD // dt.timedelta(milliseconds=1)
    return (
        to_ms(now) < limit_ms
        and bool(room.waiting)
        and all(row.received_ms < limit_ms for row in room.waiting)
    )


def _tell_left_out(room: Room, left_out: room_fold.LeftOut) -> None:
    """Say to the operator, and to nobody else, that a detector failed on an observation."""
    LEFT_OUT.inc()
    about = {"classroom": str(room.classroom_id), "metric_type": left_out.metric_type}
    log.error("observation_left_out", extra={**about, "error": left_out.error})


def _decoded(checkpoint: RoomCheckpoint | None, now: dt.datetime) -> ClassroomState | None:
    """The state of a checkpoint that can be used: of the present detectors, not older than a rebuild, not of a time to come."""
    if checkpoint is None or not to_ms(now - REBUILD) <= checkpoint.clock_ms <= to_ms(now + CLOCK_AHEAD):
        return None
    try:
        return room_fold.decode(bytes(checkpoint.state))
    except msgspec.MsgspecError:
        log.warning("checkpoint_unreadable", extra={"classroom": str(checkpoint.classroom_id)})
        return None


@cache  # asked of every class once a second
def _partition(classroom_id: uuid.UUID) -> int:
    return partition_of(classroom_id=str(classroom_id), student_id="")
