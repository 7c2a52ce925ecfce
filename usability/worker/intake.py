"""How rows reach a worker's rooms: from the stream, or in pages from the table.

A room follows the stream while it keeps up. A room that is far behind leaves the stream and pages through the
table instead, which keeps memory bounded.
"""

import datetime as dt
import logging
import uuid
from operator import attrgetter
from typing import TYPE_CHECKING

from usability.ingest.rows import SETTLE, least_id, next_rows_of_class, requests_without_card
from usability.ingest.stream import StreamRow
from usability.querysets import moment_of
from usability.worker import limits
from usability.worker.ownership import CLOCK_AHEAD
from usability.worker.room import Room, latest_ids
from usability.worker.stored_stream import StoredStream

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

log = logging.getLogger("gaia.detection")


class Intake:
    """Fills the rooms' queues of waiting rows. Its methods raise django.db.Error if the database is unavailable."""

    def __init__(self, stream: StoredStream, monotonic_s: Callable[[], float]) -> None:
        self._stream = stream
        self._monotonic_s = monotonic_s

    def begin(self, room: Room, now: dt.datetime) -> None:
        """Queue the unread rows of a new room if there are only a few, so that it follows the stream at once.

        A larger backlog is left for `catch_up`. Reading its first page here would delay the rooms that are
        not set up yet.
        """
        self._stream.mark_ids_seen(room.folded_ids)
        if room.hand_ms:
            self._recover_requests(room, now)
        rows = _unread_rows(room, now, limits.FEW_ROWS, unordered=True)
        if len(rows) < limits.FEW_ROWS:
            self._stream.mark_seen(rows, now)
            room.waiting += rows
            room.unread_after = None
            room.set_up_rows = len(room.waiting)

    def _recover_requests(self, room: Room, now: dt.datetime) -> None:
        """Make a new room answer the help requests that the previous owner missed because the hosts' clocks differ.

        Such a request can seem to be from before the room's checkpoint, or from the period that is written already.
        """
        assert room.unread_after is not None
        earliest = least_id(moment_of(room.unread_after) - CLOCK_AHEAD)
        for row in requests_without_card(room.classroom_id, after=earliest, late=room.policy.late):
            room.rewrite_from(row.received_ms)
            if row.id <= room.unread_after.bytes:
                room.waiting.append(row)
        self._stream.mark_seen(room.waiting, now)

    def catch_up(self, rooms: Collection[Room], now: dt.datetime) -> None:
        """Read the next pages of rooms that are behind, those of urgent rooms first.

        Urgent rooms and the others each have their own share of the waiting rows, so neither can shut the other
        out. The limits are on the total as well, because a room takes its rows along when its urgency changes.
        """
        holding = list(filter(_holds_up_pages, rooms))
        others = [room for room in holding if not room.is_urgent]
        if waiting_count(holding) < 2 * limits.BUSY_ROWS:
            self._read_pages((room for room in holding if room.is_urgent), now)
        if waiting_count(others) < limits.BUSY_ROWS and waiting_count(holding) < 3 * limits.BUSY_ROWS:
            self._read_pages(others, now)

    def _read_pages(self, rooms: Iterable[Room], now: dt.datetime) -> None:
        """Read a page of each room that needs one, in turn, until the time or row budget is used up."""
        due = (room for room in rooms if room.unread_after is not None and not room.waiting)
        rows_read, ends_s = 0, self._monotonic_s() + limits.TURNS_S
        for room in sorted(due, key=attrgetter("paged_s")):
            self._read_page(room, now)
            rows_read += len(room.waiting)
            if rows_read >= limits.STEP_ROWS or self._monotonic_s() >= ends_s:
                return

    def _read_page(self, room: Room, now: dt.datetime) -> None:
        """Read the room's next page of rows. After its last page, the room follows the stream.

        Rows of the last few seconds can commit out of id order. A page that reaches that period therefore
        continues to the end: the stream will find a row that commits late, but a later page would skip it.
        """
        for max_rows in (limits.PAGE_ROWS, limits.LAST_PAGE_ROWS):
            rows = _unread_rows(room, now, max_rows)
            new = self._stream.mark_seen(rows, now)
            room.waiting += new if room.left_stream_at else rows
            room.unread_after = uuid.UUID(bytes=rows[-1].id) if len(rows) == max_rows else None
            if room.unread_after is None or room.unread_after < least_id(now - SETTLE):
                break
        room.paged_s = self._monotonic_s()

    def read(self, rooms: Collection[Room], now: dt.datetime, *, block_ms: int) -> list[StreamRow]:
        """Read new rows, queue them in the rooms that follow the stream, and return them.

        The other rooms miss nothing, because every row is stored and they will read it in a page.
        """
        following = [room for room in rooms if room.unread_after is None]
        overlaps = (room.overlap_since for room in rooms if room.unread_after is not None)
        queues = {room.key: room.waiting for room in following}
        keep_from = min(filter(None, overlaps), default=None)
        rows = self._stream.read(queues, now, block_ms=block_ms, keep_from=keep_from)
        for row in rows:
            assert row.classroom_id is not None  # it is one of the keys asked for
            queues[row.classroom_id].append(row)
        if (waiting := waiting_count(rooms)) >= limits.BUSY_ROWS:
            too_many = limits.FAR_BEHIND_ROWS if waiting < limits.WAITING_MAX else limits.SLICE_MIN + 1
            for room in following:
                if len(room.waiting) >= too_many:
                    assert self._stream.settled is not None  # it is set while any partition is held
                    room.unread_after, room.left_stream_at = least_id(self._stream.settled), now
                    log.warning("room_far_behind", extra={"classroom": str(room.classroom_id)})
        return rows


def waiting_count(rooms: Iterable[Room]) -> int:
    """Return how many rows these rooms have read but not yet folded."""
    return sum(len(room.waiting) for room in rooms if room.waiting)


def _holds_up_pages(room: Room) -> bool:
    """Return whether the room's waiting rows count towards the limit on reading pages.

    Those of a new room do, unless its classroom is locked: they then wait for as long as the lock lasts.
    """
    return room.unread_after is not None or (not room.has_caught_up and room.locked_since_s is None)


def _unread_rows(room: Room, now: dt.datetime, limit: int, *, unordered: bool = False) -> list[StreamRow]:
    assert room.unread_after is not None
    return next_rows_of_class(
        room.classroom_id,
        room.policy.roster,
        after=room.unread_after,
        until=now + CLOCK_AHEAD,
        late=room.policy.late,
        limit=limit,
        without=latest_ids(room.folded_ids, after=room.unread_after),
        unordered=unordered,
    )
