"""A *room*, which is a classroom that a worker has in memory, and the fold of one slice of its rows."""

import datetime as dt
import uuid
from bisect import bisect_right
from dataclasses import dataclass, field
from operator import attrgetter
from typing import TYPE_CHECKING

import msgspec

from usability.detection import classroom as room_fold
from usability.detection.kinds import SignalFamily
from usability.ingest.rows import ID_BYTES, SETTLE, ids_in, least_id
from usability.ingest.stream import StreamRow, observation_of
from usability.policies import RoomPolicy, from_ms, to_ms
from usability.querysets import moment_of
from usability.worker import limits
from usability.worker.checkpoints import Checkpoint
from usability.worker.ownership import CLOCK_AHEAD
from usability.worker.stored_stream import DELIVERED_WITHIN

if TYPE_CHECKING:
    from collections.abc import Buffer

    from usability.detection.classroom import ClassroomState, MustPause
    from usability.worker.decisions import WritableDecision

# The cap on the backoff of a room whose classroom row is locked. The room waits as long as the lock has
# lasted so far: a teacher's action holds it for a moment, and a roster import for a minute.
LOCK_BACKOFF_MAX_S = 1.0
# Decisions made at least this long before the previous owner's watermark are assumed to be written already.
# Later ones are written again and deduplicated by id and revision.
REWRITE_WINDOW = dt.timedelta(seconds=60)
CLOCK_AHEAD_MS = CLOCK_AHEAD // dt.timedelta(milliseconds=1)

_id_of = attrgetter("id")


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
    - `folded_ids`: the concatenated ids of the latest rows in its state.
    - `set_up_rows`: how many rows it read when it was set up, until its first slice has been tried.
    - `worked_s`: when it last had anything to fold.
    - `left_behind_s`: when it got its last slice, if that slice was paused or left rows waiting.
    - `early_turns`: how many more turns it gets ahead of the other rooms that are behind.
    - `hand_ms`: the receipt time of the latest help request without a card that was found when it was set up or
      while it was behind.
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
    folded_ids: bytearray = field(default_factory=bytearray)
    set_up_rows: int = 0
    previous_watermark: dt.datetime | None = None
    has_caught_up: bool = False
    unread_after: uuid.UUID | None = None
    left_stream_at: dt.datetime | None = None
    paged_s: float = float("-inf")
    left_behind_s: float | None = None
    early_turns: int = 0
    hand_ms: int = 0
    locked_since_s: float | None = None
    backoff_until_s: float = float("-inf")
    clock_reset_s: float = float("-inf")
    key: bytes = field(init=False)  # the classroom's id as rows have it

    def __post_init__(self) -> None:
        self.key = self.classroom_id.bytes

    @property
    def is_behind(self) -> bool:
        """Whether its last slice was paused or left rows waiting, or it has pages to read."""
        return self.left_behind_s is not None or self.unread_after is not None

    @property
    def is_urgent(self) -> bool:
        """Whether a help request waits behind the room's backlog."""
        clock_ms = self.state.clock_ms  # A paused fold may have more to do at this very time.
        return clock_ms <= self.hand_ms if self.state.unfinished else clock_ms < self.hand_ms

    @property
    def overlap_since(self) -> dt.datetime | None:
        """The receipt time from which the next page may repeat rows from the stream, or None if it cannot."""
        if self.unread_after is None or self.left_stream_at is None:
            return None
        begins_at = moment_of(self.unread_after)
        return begins_at if begins_at <= self.left_stream_at + SETTLE else None

    def take_checkpoint(self) -> Checkpoint:
        """Return the room's checkpoint, and forget the ids that it does not list."""
        checkpoint = _checkpoint_of(self.state, self.folded_ids)
        self.folded_ids = bytearray(checkpoint.folded_ids)
        return checkpoint

    def rewrite_from(self, request_ms: int) -> None:
        """Stop assuming that decisions are written from the receipt of a help request that has no card.

        A watermark after it may be from a clock that ran ahead. No tolerated difference explains a much older request.
        """
        at = from_ms(request_ms)
        if self.previous_watermark and at < self.previous_watermark <= at + CLOCK_AHEAD + REWRITE_WINDOW:
            self.previous_watermark = at

    def has_work(self, until_ms: int) -> bool:
        """Return whether folding up to `until_ms` would do more than advance the room's clock."""
        return bool(self.waiting) or self.unread_after is not None or self.due_ms <= until_ms

    def idle_until(self, until_ms: int) -> None:
        """Advance the clock of a room that has no work up to `until_ms`, without the cost of a fold."""
        self.state = msgspec.structs.replace(self.state, clock_ms=max(self.state.clock_ms, until_ms))

    def adopt(self, result: FoldResult, at_s: float) -> None:
        """Continue from `result`, whose decisions must have been committed."""
        self.state, self.waiting, self.locked_since_s = result.state, result.waiting, None
        self.folded_ids += result.folded_ids
        if len(self.folded_ids) > 2 * limits.FOLDED_IDS * ID_BYTES:
            self.folded_ids = bytearray(latest_ids(self.folded_ids, after=replay_after(self.state)))
        self.due_ms, self.set_up_rows = room_fold.next_due_ms(result.state), 0
        is_first_pause = result.state.unfinished and self.left_behind_s is None
        self.early_turns = limits.EARLY_TURNS if is_first_pause else max(0, self.early_turns - 1)
        self.left_behind_s = at_s if result.waiting or result.state.unfinished else None
        if result.is_up_to_date:
            self.previous_watermark, self.has_caught_up = None, True

    def back_off(self, at_s: float) -> None:
        """Postpone the next fold, because the classroom's row was found locked."""
        self.set_up_rows = 0  # Locked rooms accumulate, so each retry gets only an ordinary slice.
        if self.locked_since_s is None:
            self.locked_since_s = at_s
        self.backoff_until_s = at_s + min(at_s - self.locked_since_s, LOCK_BACKOFF_MAX_S)


class FoldResult(msgspec.Struct, frozen=True):
    """The uncommitted result of folding one slice: the room's new state, the decisions and the remaining rows."""

    room: Room
    state: ClassroomState
    decisions: list[WritableDecision]
    left_out: list[room_fold.LeftOut]
    waiting: list[StreamRow]
    folded_ids: bytes  # those of the slice, concatenated
    is_resumed: bool = False  # then it ends where the paused slice would have, which may be long ago

    @property
    def checkpoint(self) -> Checkpoint:
        """A checkpoint of the room as it will be once it adopts this result."""
        return _checkpoint_of(self.state, self.room.folded_ids + self.folded_ids)

    @property
    def is_up_to_date(self) -> bool:
        """Whether the room has reached the present, with nothing left to fold and no pages left to read."""
        has_more = self.waiting or self.state.unfinished or self.is_resumed
        return not has_more and self.room.unread_after is None

    @property
    def opens_class_card(self) -> bool:
        """Whether one of the decisions opens a card about the whole class."""
        return any(isinstance(decision, room_fold.ClassStuckOpened) for decision in self.decisions)

    @property
    def opens_help_card(self) -> bool:
        """Whether one of the decisions opens a card for a student who asked for help."""
        return any(
            isinstance(decision, room_fold.EpisodeOpened) and decision.episode.family == SignalFamily.HELP
            for decision in self.decisions
        )


def replay_after(state: ClassroomState) -> uuid.UUID:
    """Return the id up to which every row had been delivered when the room was in this state."""
    return least_id(from_ms(state.clock_ms) - DELIVERED_WITHIN)


def latest_ids(joined: Buffer, *, after: uuid.UUID) -> bytes:
    """Return the highest `limits.FOLDED_IDS` of the concatenated ids that are above `after`."""
    first = after.bytes
    return b"".join(sorted([row_id for row_id in ids_in(joined) if row_id > first])[-limits.FOLDED_IDS :])


def _checkpoint_of(state: ClassroomState, folded_ids: Buffer) -> Checkpoint:
    return Checkpoint(state, latest_ids(folded_ids, after=replay_after(state)))


def fold_slice(room: Room, now_ms: int, max_rows: int, must_pause: MustPause) -> FoldResult:
    """Fold about `max_rows` of the room's earliest waiting rows, or continue the slice that was paused.

    The result does not depend on how the rows are sliced, because the fold steps through every receipt time.
    """
    state = room.state
    rows: list[StreamRow]
    if unfinished := state.unfinished:
        rows, later, until_ms = [], room.waiting, unfinished.until_ms
    else:
        rows, later, until_ms = _next_slice(room, now_ms, max_rows)
    written = 0
    if room.previous_watermark is not None:
        # Replay the period that the previous owner has written, and discard its decisions. A rebuilt state
        # can differ from the original only at the start of the look-back, and this keeps such differences out
        # of the database. The cut is by the fold's clock, not by each decision's own time: a decision about a
        # late answer has an old time, but has not been written.
        written_ms = min(until_ms, to_ms(room.previous_watermark - REWRITE_WINDOW))
        if not unfinished or unfinished.last_ms <= written_ms:
            written = bisect_right(rows, written_ms, key=attrgetter("received_ms"))
            state, _ = _step(state, rows[:written], room.policy, written_ms, lambda _: must_pause(0))
            if state.unfinished:
                return FoldResult(room, state, [], [], rows[written:] + later, _ids_of(rows[:written]))
    state, outputs = _step(state, rows[written:], room.policy, until_ms, must_pause)
    left_out = [decision for decision in outputs if isinstance(decision, room_fold.LeftOut)]
    decided: list[WritableDecision] = [
        decision for decision in outputs if not isinstance(decision, room_fold.LeftOut)
    ]
    return FoldResult(room, state, decided, left_out, later, _ids_of(rows), bool(unfinished))


def _next_slice(room: Room, now_ms: int, max_rows: int) -> tuple[list[StreamRow], list[StreamRow], int]:
    """Return the rows to fold, the remaining rows, and the time to which the clock advances.

    That is `now_ms` or, if more rows remain, the last receipt time in the slice. Rows received after `now_ms`, by
    a clock that runs ahead, do not hold it back.
    """
    waiting = sorted(room.waiting, key=_id_of)  # an id starts with the receipt time
    if len(waiting) > max_rows:  # never split a millisecond: the fold orders the rows within it
        max_rows = bisect_right(waiting, waiting[max_rows - 1].received_ms, key=attrgetter("received_ms"))
    rows, later = waiting[:max_rows], waiting[max_rows:]
    if later or room.unread_after is not None:
        return rows, later, min(now_ms, rows[-1].received_ms if rows else room.state.clock_ms)
    return rows, later, now_ms


def _ids_of(rows: list[StreamRow]) -> bytes:
    return b"".join(map(_id_of, rows))


def _step(
    state: ClassroomState, rows: list[StreamRow], policy: RoomPolicy, until_ms: int, must_pause: MustPause
) -> tuple[ClassroomState, list[room_fold.Decision]]:
    return room_fold.step(
        state,
        map(observation_of, rows),
        now_ms=until_ms,
        roster=policy.roster,
        profile=policy.profile,
        app_profiles=policy.app_profiles,
        controls=policy.controls,
        must_pause=must_pause,
    )


def has_clock_jumped_back(room: Room, now_ms: int) -> bool:
    """Return whether the room's clock is so far ahead of real time that every new row would count as too late."""
    limit_ms = room.state.clock_ms - CLOCK_AHEAD_MS
    return (
        now_ms < limit_ms and bool(room.waiting) and all(row.received_ms < limit_ms for row in room.waiting)
    )
