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
and pauses a fold that takes too long (usability.worker.step_time). So leases are renewed in time, whatever the
backlog and whatever its rows cost. Rooms that keep up are folded in every step, and the others take turns in the
remaining time, like sparse and heavy flows in RFC 8290, section 3. Among those, a room with a help request in its
backlog goes ahead, because the fold cannot skip to the request. A room that is far behind leaves the stream
(usability.worker.intake). A flood from one student is skipped (usability.worker.floods), and if a detector fails on
an observation, only that observation is dropped.

Most classrooms of a city have no lesson at any given time. For those, the worker reads nothing and only
advances the room's clock now and then.
"""

import contextlib
import datetime as dt
import logging
import math
import time
import uuid
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING

from django.db import Error as DatabaseError
from django.db import ProgrammingError
from msgspec.structs import replace
from prometheus_client import Counter, Gauge, Histogram

from gaia_site.database.plans import prefer_index_scans
from usability.detection import classroom as room_fold
from usability.ingest.rows import SETTLE, classrooms_with_metrics, least_id
from usability.ingest.stream import KEEP_MS
from usability.models import DetectionWorker
from usability.policies import REBUILD, RoomPolicy, from_ms, room_policies, to_ms
from usability.stream_partition import partition_of_classroom
from usability.worker import checkpoints, decisions, limits, ownership
from usability.worker.classrooms import classrooms_in
from usability.worker.hands import raised_hands
from usability.worker.intake import Intake, waiting_count
from usability.worker.ownership import CLOCK_AHEAD, Fenced, Lease
from usability.worker.room import FoldResult, Room, fold_slice, has_clock_jumped_back, replay_after
from usability.worker.step_time import StepTime
from usability.worker.stored_stream import StoredStream

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping
    from concurrent.futures import Executor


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
CHECKPOINT_EVERY_S = 10.0
# How often the overdue checkpoints are saved, in one transaction, and the longest pause that this makes up for.
SAVE_EVERY_S = 0.5
SAVES_CATCH_UP_S = 2.0
# The checkpoint interval of an idle room. It must stay well below REBUILD.
IDLE_CHECKPOINT_EVERY_S = 600.0
WATERMARK_EVERY_S = 2.0
# A worker that has not read for this long stops and starts afresh, like a successor. By then the stream has
# dropped entries, and a sweep would fetch all of their rows at once.
STALL_S = KEEP_MS / 1000
# The minimum time between such restarts. If every read were that slow, the worker would do nothing but
# restart.
RESTART_EVERY_S = 300.0
# The most time that one step spends loading rooms, and the most rooms it loads.
SET_UP_S = 0.5
SET_UP_ROOMS = 100
# A classroom counts as being in a lesson for this long after it last sent a metric.
IN_A_LESSON = dt.timedelta(seconds=15)
# How often a takeover finds those classrooms anew. It takes a scan of everybody's metrics of that period.
ACTIVITY_EVERY_S = 5.0
# How long to wait before rebuilding a room whose fold raised an exception.
BROKEN_BACKOFF_S = 30.0
# A worker that cannot read the tables claims no partitions for this long. Each attempt takes rooms away from
# the other workers, without a checkpoint.
SCHEMA_BACKOFF_S = 30.0
# The minimum time between resets of a room after a backward clock jump. While one web process's clock is
# ahead of another's, the clock appears to jump back all the time.
CLOCK_RESET_EVERY_S = 600.0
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
RESETS = Counter(
    "gaia_detection_resets_total", "Times that a database error made this worker discard its classes"
)
FENCED = Counter("gaia_detection_fenced_total", "Writes refused because the partition had another owner")


@dataclass(slots=True)
class _Timer:
    """The time at which a periodic action last ran."""

    monotonic_s: Callable[[], float]
    last_s: float = float("-inf")

    def fires(self, every_s: float) -> bool:
        """Return whether `every_s` seconds have passed, and if so, begin the next period."""
        at_s = self.monotonic_s()
        if at_s - self.last_s < every_s:
            return False
        self.last_s = at_s
        return True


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
        self._in_a_lesson: set[uuid.UUID] = set()
        self._clock = clock
        self._monotonic_s = monotonic_s
        self._block_ms = block_ms
        self._stall_s = stall_s
        self._stream = StoredStream(redis_url, monotonic_s, sweeper)
        self._intake = Intake(self._stream, monotonic_s)
        self._renewals = _Timer(monotonic_s)
        self._restarts = _Timer(monotonic_s)
        self._folds = _Timer(monotonic_s)
        self._policy_reads = _Timer(monotonic_s)
        self._watermarks = _Timer(monotonic_s)
        self._saves = _Timer(monotonic_s)
        self._activity_reads = _Timer(monotonic_s)
        self._read_s = monotonic_s()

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
        except DatabaseError as error:
            if self.held:  # An outage counts once, because its retries get no partitions.
                RESETS.inc()
            self.forget()
            if isinstance(error, ProgrammingError):
                # The schema is of another version, as before `migrate`. Give up the partitions, or each retry
                # would renew the leases and the classrooms would appear to be served.
                self._renewals.last_s = self._monotonic_s() + SCHEMA_BACKOFF_S
                ownership.release(self.name)
            raise

    def forget(self) -> None:
        """Discard the in-memory state. Stored rows and leases remain, and the next step starts from them."""
        self.held, self.rooms, self._to_set_up = {}, {}, {}
        for gauge in (HELD, ROOMS, WAITING):
            gauge.set(0)
        BACKLOG.set(math.nan)  # zero would say that detection keeps up while the database is away
        self._stream.follow(())
        self._renewals.last_s, self._read_s = float("-inf"), self._monotonic_s()

    def stop(self) -> None:
        """Checkpoint the rooms and release all partitions. A room that already has a new owner is skipped."""
        self._save_for_successor(self.held.keys())
        ownership.release(self.name)
        self.forget()
        self._stream.close()

    def active_classrooms(self, within_s: float) -> list[uuid.UUID]:
        """Return the classrooms that had anything to fold in the last `within_s` seconds. Thread-safe."""
        since_s = self._monotonic_s() - within_s
        return [classroom_id for classroom_id, room in self.rooms.copy().items() if room.worked_s >= since_s]

    def _step(self) -> bool:
        now = self._clock()
        if self._renewals.fires(ownership.RENEW_EVERY_S if self.held else ownership.ASK_EVERY_S):
            self._renew(now)
        self._set_up_next(now)
        self._catch_up(now)
        if self._stop_if_stalled():
            return True
        is_behind = any(room.waiting or room.state.unfinished for room in self._runnable_rooms())
        # Read only when a fold is due. Earlier reads would each cost round trips, and their rows would just wait.
        if not self._folds.fires(0.0 if is_behind else STEP_EVERY_S):
            return False
        self._read_s = self._monotonic_s()
        block_ms = 0 if is_behind else self._block_ms  # only a worker with nothing else to do waits for rows
        rows = self._intake.read(self.rooms.values(), self._clock(), block_ms=block_ms)
        if self._stop_if_stalled():
            # The stall may also have come just before the read, which cannot detect it.
            return True
        began_s = self._monotonic_s()
        has_written = self._fold(self._clock(), to_ms(self._stream.read_until - LAG))
        if rows or has_written:
            STEP_SECONDS.observe(self._monotonic_s() - began_s)
        return bool(rows) or has_written or is_behind

    def _stop_if_stalled(self) -> bool:
        """Stop if the worker has stalled, so that the next step starts afresh. Return whether it stopped."""
        has_stalled = self._monotonic_s() - self._read_s > self._stall_s
        if not (has_stalled and self._restarts.fires(RESTART_EVERY_S)):
            return False
        log.warning("worker_stood_still", extra={"worker": self.name})
        self.stop()
        return True

    # ------------------------------------------------------------ partitions and room set-up

    def _renew(self, now: dt.datetime) -> None:
        held = ownership.renew(self.name, self.held.keys(), now=now)
        if surplus := {number for number, lease in held.items() if lease.is_surplus}:
            self._save_for_successor(surplus)
            held = ownership.renew(self.name, held.keys() - surplus, now=now)
        gained = [lease for number, lease in held.items() if self._epoch(number) != lease.epoch]
        kept = {number: lease for number, lease in held.items() if self._epoch(number) == lease.epoch}
        classrooms = classrooms_in(held)
        for room in list(self.rooms.values()):
            is_wanted = room.classroom_id in classrooms.current or (
                room.state.desks and room.classroom_id in classrooms.archived
            )
            if room.partition not in kept or not is_wanted:
                del self.rooms[room.classroom_id]
        self.held = held
        HELD.set(len(held))
        self._stream.follow(held.keys())
        if gained:
            self._stream.sweep_from(now - SETTLE)
            log.info("partitions_taken", extra={"worker": self.name, "partitions": sorted(self.held)})
        missing = sorted(classrooms.current.difference(self.rooms))
        self._to_set_up = {
            classroom_id: self._to_set_up.get(classroom_id, float("-inf")) for classroom_id in missing
        }

    def _epoch(self, number: int) -> int | None:
        lease = self.held.get(number)
        return lease.epoch if lease else None

    def _set_up_next(self, now: dt.datetime) -> None:
        """Load rooms of the owned partitions into memory, within the step's limits on time and waiting rows.

        A step loads only what it can also fold, so that the first rooms are served while the rest wait. The most
        urgent go first, even among a few: each room costs round trips, so with a distant database a step runs out
        of time early.
        """
        at_s = self._monotonic_s()
        due = [classroom_id for classroom_id, after_s in self._to_set_up.items() if after_s <= at_s]
        if not due or waiting_count(self.rooms.values()) >= limits.WAITING_MAX:
            return
        hands = raised_hands(due, now)
        if len(due) > 1:
            due = self._by_urgency(due, hands, now)[:SET_UP_ROOMS]
        policies = room_policies(due, now)
        ends_s = self._monotonic_s() + SET_UP_S
        most_rows = min(limits.WAITING_MAX, waiting_count(self.rooms.values()) + limits.SET_UP_ROWS)
        with prefer_index_scans():  # once for all rooms, which saves each of them three round trips
            for classroom_id in due:
                if waiting_count(self.rooms.values()) >= most_rows or self._monotonic_s() > ends_s:
                    return
                del self._to_set_up[classroom_id]
                lease = self.held.get(partition_of_classroom(classroom_id))
                if lease is not None and classroom_id in policies:
                    self._set_up_room(
                        classroom_id, lease, policies[classroom_id], hands.get(classroom_id, 0), now
                    )
        if not self._to_set_up:  # The watermarks were held back until now.
            self._watermarks.last_s = float("-inf")

    def _by_urgency(
        self, classroom_ids: list[uuid.UUID], with_hands: Container[uuid.UUID], now: dt.datetime
    ) -> list[uuid.UUID]:
        """Sort classrooms: first those with a help request that has no card yet, then those that are in a lesson."""
        if self._activity_reads.fires(ACTIVITY_EVERY_S):
            self._in_a_lesson = classrooms_with_metrics(since=now - IN_A_LESSON)
        return sorted(classroom_ids, key=lambda one: (one not in with_hands, one not in self._in_a_lesson))

    def _set_up_room(
        self,
        classroom_id: uuid.UUID,
        lease: Lease,
        policy: RoomPolicy,
        hand_ms: int,
        now: dt.datetime,
    ) -> None:
        """Load a room from its checkpoint, or start it empty, and begin to read its rows."""
        checkpoint = checkpoints.load(classroom_id, now)
        REBUILDS.labels("checkpoint" if checkpoint else "rows").inc()
        state, folded_ids = checkpoint or (room_fold.start(str(classroom_id)), b"")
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
            hand_ms=hand_ms,
            folded_ids=bytearray(folded_ids),
            unread_after=replay_after(state) if checkpoint else least_id(now - REBUILD),
        )
        self._intake.begin(room, now)

    # ------------------------------------------------------------ before a fold

    def _catch_up(self, now: dt.datetime) -> None:
        """If any rooms are behind, find the help requests in their backlogs and read their next pages."""
        if behind := [room for room in self.rooms.values() if room.is_behind]:
            hands = raised_hands([room.classroom_id for room in behind], now)
            for room in behind:
                hand_ms = hands.get(room.classroom_id, 0)
                if hand_ms > room.hand_ms:  # Earlier requests were examined at set-up.
                    room.rewrite_from(hand_ms)
                room.hand_ms = hand_ms
            self._intake.catch_up(self.rooms.values(), now)

    def _runnable_rooms(self) -> list[Room]:
        at_s = self._monotonic_s()
        return [room for room in self.rooms.values() if room.backoff_until_s <= at_s]

    def _prepare(self, working: list[Room], now: dt.datetime) -> None:
        """Before a fold, schedule checkpoints, handle a backward clock jump and refresh stale policies."""
        at_s, now_ms = self._monotonic_s(), to_ms(now)
        for room in working:
            room.worked_s = at_s
            room.checkpoint_due_s = min(room.checkpoint_due_s, at_s + CHECKPOINT_EVERY_S)
            if at_s - room.clock_reset_s >= CLOCK_RESET_EVERY_S and has_clock_jumped_back(room, now_ms):
                log.warning("room_set_back", extra={"classroom": str(room.classroom_id)})
                room.state, room.clock_reset_s = room_fold.start(str(room.classroom_id)), at_s
                room.folded_ids.clear()
        stale = [room.classroom_id for room in working if at_s - room.policy_read_s >= POLICIES_EVERY_S]
        if not stale:
            return
        # Refresh all recently active rooms together, but at most once per interval. In between, read only the
        # rooms that have just become active: when lessons start, every step has one.
        if self._policy_reads.fires(POLICIES_EVERY_S):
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
        is_watermark_due = self._watermarks.fires(WATERMARK_EVERY_S)
        rooms = [
            room for room in (runnable if is_watermark_due else working) if room.classroom_id in self.rooms
        ]
        max_rows = max(
            limits.SLICE_MIN, limits.STEP_ROWS // max(1, sum(1 for room in working if room.waiting))
        )
        slices = self._slices(_skip_idle(rooms, until_ms) if is_watermark_due else rooms, max_rows)
        step_time = StepTime(self._monotonic_s, len(working))
        folded = [
            result for room, size in slices if (result := self._fold_room(room, until_ms, size, step_time))
        ]
        folded = _with_reconciliation(folded)
        advancing = rooms if is_watermark_due else [result.room for result in folded if result.decisions]
        if partitions := {room.partition for room in advancing}:
            folded = self._write(folded, partitions, now)
        for result in folded:
            result.room.adopt(result, self._monotonic_s())
            for left_out in result.left_out:
                _report_left_out(result.room, left_out)
        # A replay may not reproduce a help card, whose id comes from the first request to arrive. The checkpoint
        # comes after the commit, so that it does not delay the card.
        self._save([result.room for result in folded if result.opens_help_card])
        if is_watermark_due:
            self._report_backlog(now)
        self._checkpoint_overdue()
        return any(result.decisions for result in folded)

    def _slices(self, rooms: list[Room], max_rows: int) -> Iterator[tuple[Room, int]]:
        """Yield each room to fold, with the size of its slice. A room that keeps up gets `max_rows`.

        Those rooms come first. The ones that are behind follow, longest waiting first, while time remains: first
        those that were paused only lately, with the urgent ones in front, then the other urgent ones, which share a
        whole step's rows, and then the rest. At least one of each kind has a turn.

        Of the lagging rooms whose classroom row was found locked, only one is tried. Its slice may be folded
        in vain, and a roster import locks many classrooms at once.
        """
        behind = [room for room in rooms if room.left_behind_s is not None]
        free = sorted(
            (room for room in behind if room.locked_since_s is None), key=attrgetter("left_behind_s")
        )
        locked = [room for room in behind if room.locked_since_s is not None]
        turn_size = max(max_rows, limits.STEP_ROWS // limits.TURNS_SHARING)
        yield from ((room, max_rows + room.set_up_rows) for room in rooms if room.left_behind_s is None)
        if locked:
            yield min(locked, key=attrgetter("backoff_until_s")), turn_size
        early = [room for room in free if room.early_turns]
        early.sort(key=lambda room: (not room.is_urgent, -room.early_turns))
        urgent = [room for room in free if room.is_urgent and not room.early_turns]
        others = [room for room in free if not room.is_urgent and not room.early_turns]
        urgent_size = max(turn_size, limits.STEP_ROWS // max(1, len(urgent)))
        ends_s = self._monotonic_s() + limits.TURNS_S
        for queue, size in ((early, turn_size), (urgent, urgent_size), (others, turn_size)):
            for room in queue:
                yield room, size
                if self._monotonic_s() >= ends_s:
                    break

    def _write(self, folded: list[FoldResult], partitions: set[int], now: dt.datetime) -> list[FoldResult]:
        """Write the decisions and the partitions' watermarks in one transaction. Return the results to adopt."""
        decided = {result.room.classroom_id: result.decisions for result in folded if result.decisions}
        # A class card's id comes from the room's clock, which a row that commits slowly finds further on than
        # it does in a replay. So the card is committed with a checkpoint, or a successor would raise it again.
        with_cards = [
            checkpoints.row_of(result.checkpoint, now) for result in folded if result.opens_class_card
        ]
        with ownership.fenced(self.name, [self.held[number] for number in partitions]):
            written = decisions.write(decided, now=now) if decided else ()
            checkpoints.store([row for row in with_cards if row.classroom_id in written])
            done = [
                result for result in folded if not result.decisions or result.room.classroom_id in written
            ]
            new_clocks_ms = {result.room.key: result.state.clock_ms for result in done}
            ownership.advance_watermarks(self._watermarks_of(partitions, new_clocks_ms))
        for classroom_id in decided.keys() - written:
            self.rooms[classroom_id].back_off(self._monotonic_s())
        return done

    def _watermarks_of(
        self, partitions: set[int], new_clocks_ms: Mapping[bytes, int]
    ) -> dict[int, dt.datetime]:
        """Return each partition's watermark: the earliest clock of its rooms.

        `new_clocks_ms` has the clocks about to be written, by `Room.key`.

        A successor assumes that older decisions are written, so a room that is not loaded yet holds the
        watermark back.
        """
        loading = partitions.intersection(map(partition_of_classroom, self._to_set_up))
        clocks_ms: dict[int, list[int]] = {number: [] for number in partitions - loading}
        for room in self.rooms.values():
            if room.partition in clocks_ms:
                clocks_ms[room.partition].append(new_clocks_ms.get(room.key, room.state.clock_ms))
        held_back = {number: self.held[number].watermark or from_ms(0) for number in loading}
        return held_back | {number: from_ms(min(of_rooms)) for number, of_rooms in clocks_ms.items()}

    def _fold_room(self, room: Room, now_ms: int, max_rows: int, step_time: StepTime) -> FoldResult | None:
        """Fold the room's next slice. If that raises, schedule the room to be rebuilt and return None."""
        try:
            result = fold_slice(room, now_ms, max_rows, step_time.for_room())
        except Exception:
            BROKEN.inc()
            log.exception("room_broken", extra={"classroom": str(room.classroom_id)})
            checkpoints.discard(room.classroom_id)
            del self.rooms[room.classroom_id]
            self._to_set_up[room.classroom_id] = self._monotonic_s() + BROKEN_BACKOFF_S
            return None
        step_time.reserve_for(len(result.decisions))
        return result

    def _changed_rooms(self) -> list[Room]:
        """Return the rooms that have changed since their checkpoint, or whose idle checkpoint is nearly due."""
        soon_s = self._monotonic_s() + CHECKPOINT_EVERY_S
        return [room for room in self.rooms.values() if room.checkpoint_due_s <= soon_s]

    def _checkpoint_overdue(self) -> None:
        """Checkpoint the most overdue rooms, at the pace that reaches every changed room once per interval.

        Rooms that were set up together fall due together, and would otherwise be saved in bursts for good.
        """
        previous_s = self._saves.last_s
        if not self._saves.fires(SAVE_EVERY_S):
            return
        at_s = self._saves.last_s
        share = min(at_s - previous_s, SAVES_CATCH_UP_S) / CHECKPOINT_EVERY_S
        changed = sorted(self._changed_rooms(), key=attrgetter("checkpoint_due_s"))
        next_rooms = changed[: math.ceil(len(changed) * share)]
        self._save([room for room in next_rooms if room.checkpoint_due_s <= at_s])

    def _save_for_successor(self, partitions: Iterable[int]) -> None:
        """Checkpoint the changed rooms of partitions that are about to be released, unless they are lost already."""
        changed = self._changed_rooms()
        for partition in partitions:
            with contextlib.suppress(Fenced):
                self._save([room for room in changed if room.partition == partition])

    def _save(self, rooms: list[Room]) -> None:
        if not rooms:
            return
        rows = [checkpoints.row_of(room.take_checkpoint(), self._clock()) for room in rooms]
        partitions = {room.partition for room in rooms}
        with ownership.fenced(self.name, [self.held[number] for number in partitions]):
            ownership.advance_watermarks(self._watermarks_of(partitions, {}))
            checkpoints.store(rows)
        for room in rooms:
            room.checkpoint_due_s = self._monotonic_s() + IDLE_CHECKPOINT_EVERY_S

    def _report_backlog(self, now: dt.datetime) -> None:
        oldest_ms = min((room.state.clock_ms for room in self.rooms.values()), default=to_ms(now))
        # The cap is for a room that is being rebuilt, whose clock is unset until its first page.
        backlog_s = min(max(0.0, now.timestamp() - oldest_ms / 1000), REBUILD.total_seconds())
        BACKLOG.set(backlog_s)
        ROOMS.set(len(self.rooms))
        WAITING.set(waiting_count(self.rooms.values()))
        DetectionWorker.objects.filter(name=self.name).update(backlog_s=backlog_s)


def _skip_idle(rooms: list[Room], until_ms: int) -> list[Room]:
    """Advance the clocks of the rooms that need nothing else, and return the other rooms."""
    others = []
    for room in rooms:
        if room.has_caught_up and not room.has_work(until_ms):
            room.idle_until(until_ms)
        else:
            others.append(room)
    return others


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


def _report_left_out(room: Room, left_out: room_fold.LeftOut) -> None:
    """Log and count a detector's failure on an observation. Only the operator is told."""
    LEFT_OUT.inc()
    about = {"classroom": str(room.classroom_id), "metric_type": left_out.metric_type}
    log.error("observation_left_out", extra={**about, "error": left_out.error})
