"""The input of a detection worker: the Redis stream when it is available, backed by the metrics table.

The stream is fast but may lose entries. The table is complete but slower. A periodic *sweep* of the table
finds the rows that the stream missed, and while Redis is down the table is polled. Rows are deduplicated by
id, so each is delivered once.

The stream is read by position, not through a consumer group. PostgreSQL already records who owns a partition
and how far detection has got, in the same transaction as the decisions. A second cursor in Redis could only
disagree with it.
"""

import datetime as dt
import logging
import time
import uuid
from dataclasses import dataclass
from functools import partial
from itertools import chain, starmap
from typing import TYPE_CHECKING, Any

import msgspec
import redis
from prometheus_client import Counter, Gauge
from redis.exceptions import RedisError

from gaia_site.database.background import run_and_release_connection
from usability.ingest.rows import SETTLE, ids_in, ids_received, rows_with_ids
from usability.ingest.stream import (
    FIELD,
    GONE_MS,
    KEEP_ENTRIES,
    KEEP_MS,
    PUBLISHERS,
    StreamRow,
    decode_entry,
    key_of,
    ms_of,
)
from usability.querysets import OLDEST_THAT_COUNTS
from usability.worker import floods
from usability.worker.seen_ids import SLICE_BYTES, SeenIds

if TYPE_CHECKING:
    from collections.abc import Buffer, Callable, Collection, Iterable, Iterator
    from concurrent.futures import Executor, Future

log = logging.getLogger("gaia.detection")

ENTRIES_A_READ = 200
# Read the whole stream, because the fold would take unread rows for silence.
PAGES_A_READ = KEEP_ENTRIES // ENTRIES_A_READ
# When Redis hangs, one step waits this long for the stream and then for a hint (usability.push), up to a second
# after its last renewal. All of that must fit into a lease (usability.worker.ownership).
REDIS_TIMEOUT_S = 1.0
REDIS_RETRY_S = 2.0
# Without the stream, the table is polled. A poll overlaps the previous one by POLL_BACK, whereas a sweep
# looks back as far as a commit can lag.
POLL_EVERY_S = 0.25
POLL_BACK = dt.timedelta(seconds=2)
SWEEP_EVERY_S = 5.0
# The longest time from a row's receipt to its delivery: it commits, the next sweep begins, and that sweep is
# collected. A room's clock can be this far past a row that it has not seen.
DELIVERED_WITHIN = SETTLE + 2 * dt.timedelta(seconds=SWEEP_EVERY_S)
REMEMBER = SETTLE + dt.timedelta(seconds=30)
# An id further in the future than this was issued before the clock was set back, and is forgotten.
REMEMBER_AHEAD = dt.timedelta(hours=1)
PACK_EVERY_S = 1.0

READ = Counter("gaia_detection_rows_total", "Metrics handed to detection", ["source"])
GAPS = Counter("gaia_detection_stream_gaps_total", "Gaps in the numbering of the stream, refilled from rows")
STREAM_UP = Gauge("gaia_detection_stream_up", "Whether the stream is being read (else rows are polled)")

type Message = tuple[int, bytes]
"""An entry of the stream before it is decoded: (partition, payload)."""


class StreamReader:
    """A reader of partitions of the Redis stream, which tracks its own positions.

    `is_up` is False while Redis is unreachable or rejects writes. `has_gap` is set whenever entries may have
    been missed.
    """

    def __init__(self, redis_url: str | None, monotonic_s: Callable[[], float] = time.monotonic) -> None:
        self._url = redis_url
        self._monotonic_s = monotonic_s
        self._client: redis.Redis | None = None
        self._positions: dict[int, str] = {}
        self._numbers: dict[bytes, dict[int, int]] = {}  # last entry number, by origin and partition
        self._marker_key = f"gaia:reader:{uuid.uuid4().hex}"
        self._publishers = 0
        self._retry_at_s = float("-inf")
        self.is_up = False
        self.has_gap = False

    def follow(self, partitions: Collection[int]) -> None:
        """Follow exactly these partitions.

        New ones start at their current end, and the others keep their position.
        """
        for partition in self._positions.keys() - set(partitions):
            del self._positions[partition]
        new = set(partitions) - self._positions.keys()
        # If Redis is down now, reconnecting will move every position to the end of its stream.
        self._positions |= dict.fromkeys(new, "0-0")
        if new and self._connect():
            try:
                for partition in sorted(new):
                    self._positions[partition] = self._end_of(partition)
            except (RedisError, OSError) as error:
                self._handle_connection_loss(error)

    def read(self, block_ms: int) -> list[Message]:
        """Return the new messages, waiting up to `block_ms` for the first. Returns nothing while Redis is down."""
        if not self._positions or not self._connect():
            return []
        messages: list[Message] = []
        try:
            # To Redis, 0 means block forever, and even the shortest wait lasts until its next tick, 0.1 s.
            # None does not block.
            messages += self._read_page(block_ms or None)
            for _ in range(PAGES_A_READ if messages else 0):
                more = self._read_page(None)
                if not more:
                    break
                messages += more
            self._probe()
        except (RedisError, OSError) as error:
            self._handle_connection_loss(error)
        return messages

    def rows_in(self, messages: list[Message]) -> Iterator[StreamRow]:
        """Return the rows of `messages`. Their gaps show in `has_gap` once the iterator is exhausted.

        Messages are decoded one at a time, so that the caller gets each row while it is still in the CPU cache.
        """
        return chain.from_iterable(starmap(self._rows_of, messages))

    def rewind_recreated(self, now: dt.datetime) -> None:
        """Rewind to the start of any stream that was recreated with ids below the current position.

        Stream ids come from Redis's clock. If that clock is set back, the ids stay ahead of it until the
        stream expires. The new stream then starts at the clock, below the position.
        """
        ahead_ms = (now + SETTLE).timestamp() * 1000
        try:
            for partition, position in self._positions.items():
                if self.is_up and ahead_ms < ms_of(position) > ms_of(self._end_of(partition)):
                    self._positions[partition] = "0-0"
        except (RedisError, OSError) as error:
            self._handle_connection_loss(error)

    def renew(self) -> None:
        """Have the next read open a new connection, and go on from the same positions."""
        if self._client is not None:
            self._client.connection_pool.disconnect()

    def close(self) -> None:
        """Close the connection."""
        if self._client is not None:
            self._client.close()
        self._client, self.is_up = None, False

    def _read_page(self, block_ms: int | None) -> list[Message]:
        assert self._client is not None
        # Any, because redis-py's types cover every protocol version and decoding option at once.
        keys: dict[Any, Any] = {
            key_of(partition): position for partition, position in self._positions.items()
        }
        found: Any = self._client.xread(keys, count=ENTRIES_A_READ, block=block_ms) or []
        partitions = {key_of(partition).encode(): partition for partition in self._positions}
        messages: list[Message] = []
        for key, entries in found:
            for position, fields in entries:
                self._positions[partitions[key]] = position.decode()
                messages.append((partitions[key], fields.get(FIELD, b"")))
        return messages

    def _rows_of(self, partition: int, payload: bytes) -> list[StreamRow]:
        try:
            entry = decode_entry(payload)
        except msgspec.DecodeError:
            # The entry is foreign or from another version. A sweep will find its rows in the table.
            log.warning("stream_entry_unreadable", extra={"partition": partition})
            self.has_gap = True
            return []
        if self._numbers and entry.origin not in self._numbers:
            # A new web process may replace one that died after committing rows but before publishing them.
            self.has_gap = True
        numbers = self._numbers.setdefault(entry.origin, {})
        if partition in numbers and entry.number != numbers[partition] + 1:
            GAPS.inc()
            self.has_gap = True
        numbers[partition] = entry.number
        return entry.rows

    def _connect(self) -> bool:
        if self.is_up:
            return True
        if self._url is None or self._monotonic_s() < self._retry_at_s:
            return False
        try:
            self._client = redis.Redis.from_url(
                self._url, socket_timeout=REDIS_TIMEOUT_S, socket_connect_timeout=REDIS_TIMEOUT_S
            )
            self._probe()
            # Resume at the current end. A sweep will find the rows that arrived while disconnected.
            self._positions = {partition: self._end_of(partition) for partition in self._positions}
        except (RedisError, OSError) as error:
            self._handle_connection_loss(error)
            return False
        self.is_up, self.has_gap = True, True
        STREAM_UP.set(1)
        return True

    def _probe(self) -> None:
        """Refresh this reader's marker key, and report a gap if it was missing or a publisher has gone.

        Reads alone cannot detect a Redis that rejects writes or was flushed, or a web process that died between a
        commit and its entry: they succeed, and the stream just looks idle. Raises RedisError.
        """
        assert self._client is not None
        pipeline = self._client.pipeline(transaction=False)
        pipeline.set(self._marker_key, "", px=GONE_MS, get=True)
        pipeline.pubsub_numsub(PUBLISHERS)
        marker, [(_, publishers)] = pipeline.execute()
        if marker is None or publishers < self._publishers:
            self.has_gap = True
        self._publishers = publishers

    def _end_of(self, partition: int) -> str:
        assert self._client is not None
        newest: Any = self._client.xrevrange(key_of(partition), count=1)  # Any, as in `_read_page`
        return newest[0][0].decode() if newest else "0-0"

    def _handle_connection_loss(self, error: Exception) -> None:
        is_first_try = self._retry_at_s == float("-inf")
        if self.is_up or is_first_try:
            # The error text distinguishes a bad certificate from a wrong port. It is safe to log, because a
            # reader's commands contain no student data.
            log.warning("stream_lost", extra={"error": type(error).__name__, "reason": str(error)})
        self.close()
        STREAM_UP.set(0)
        self._retry_at_s = self._monotonic_s() + REDIS_RETRY_S


@dataclass(frozen=True, slots=True)
class _Sweep:
    """A sweep running in another thread, over the rows received from `since` to `until`."""

    found: Future[bytes]
    since: dt.datetime
    until: dt.datetime


class StoredStream:
    """The rows of the followed partitions, each delivered once, from the stream or the table. Floods are cut off.

    A sweep makes PostgreSQL read twenty seconds of everybody's rows, floods included, and nearly always finds
    nothing new. Given a `sweeper` executor, sweeps run there while the stream is read on. The caller only
    waits for a sweep if rows are known to be missing, or if the next sweep is already due.
    """

    def __init__(
        self,
        redis_url: str | None,
        monotonic_s: Callable[[], float] = time.monotonic,
        sweeper: Executor | None = None,
    ) -> None:
        self._reader = StreamReader(redis_url, monotonic_s)
        self._monotonic_s = monotonic_s
        self._sweeper = sweeper
        self._running_sweep: _Sweep | None = None
        self._floods = floods.FloodLimiter()
        self._seen = SeenIds()
        self._packed_at_s = float("-inf")
        self._swept_at_s = float("-inf")
        self._polled_at_s = float("-inf")
        self._is_missing_rows = True
        self.settled: dt.datetime | None = None  # every row received before this has been delivered
        # Nearly every row stored by this time has been delivered.
        self.read_until = dt.datetime.fromtimestamp(0, dt.UTC)

    def follow(self, partitions: Collection[int]) -> None:
        """Deliver the rows of these partitions from now on. Call this before reading their stored rows."""
        self._reader.follow(partitions)
        if not partitions:
            # Reset, so that no later sweep has to reach back to this point, however long ago it is by then.
            self.settled = self._running_sweep = None

    def sweep_from(self, moment: dt.datetime) -> None:
        """Make the next read sweep the table, reaching back at least to rows received at `moment`."""
        self.settled = moment if self.settled is None else min(self.settled, moment)
        self._is_missing_rows = True

    def mark_seen(self, rows: Iterable[StreamRow], now: dt.datetime) -> list[StreamRow]:
        """Record rows that the caller read from the table itself, and return those that had not been seen before.

        The most recent of them also count towards the flood limit.
        """
        self._floods.advance(self._monotonic_s())
        lately_ms = (now.timestamp() - floods.WINDOW_S) * 1000
        new = []
        for row in rows:
            seen = self._seen.slice_of(row.id)
            if row.id not in seen:
                seen[row.id] = None
                new.append(row)
                if row.received_ms >= lately_ms:
                    self._floods.admits(row)
        return new

    def mark_ids_seen(self, joined: Buffer) -> None:
        """Record the concatenated ids of rows that the caller has had from elsewhere."""
        for row_id in ids_in(joined):
            self._seen.slice_of(row_id)[row_id] = None

    def read(
        self,
        classroom_ids: Collection[bytes],
        now: dt.datetime,
        *,
        block_ms: int,
        keep_from: dt.datetime | None = None,
    ) -> list[StreamRow]:
        """Return the rows of these classrooms that have not been delivered yet, in no particular order.

        `classroom_ids` are in the form that rows have, `UUID.bytes`. Seen ids are remembered back to the receipt
        time `keep_from`, for later calls of `mark_seen`. Raises django.db.Error if the database is unavailable.
        """
        at_s = self._monotonic_s()  # the monotonic time of `now`, so taken before waiting for Redis
        messages = self._reader.read(block_ms)
        waited_s = self._monotonic_s() - at_s
        if waited_s > KEEP_MS / 1000:
            # Discard this read, or the entries still in the stream would overtake those it has dropped.
            self._is_missing_rows = True
            return []
        self._floods.advance(at_s)
        rows = self._keep_unseen(self._reader.rows_in(messages), classroom_ids)
        READ.labels("stream").inc(len(rows))
        self._is_missing_rows |= self._reader.has_gap
        self._reader.has_gap = False
        rows += self._read_from_table(classroom_ids, now, at_s, waited_s=waited_s)
        # A read sees rows that arrive while it blocks on the stream, but not those that arrive while the
        # process is paused or between two polls.
        seen_s = min(waited_s, block_ms / 1000) if self._reader.is_up else self._polled_at_s - at_s
        self.read_until = now + dt.timedelta(seconds=seen_s)
        if at_s - self._packed_at_s >= PACK_EVERY_S:
            self._packed_at_s = at_s
            self._pack_seen(now, keep_from or now)
        return rows

    def close(self) -> None:
        """Close the connection to Redis."""
        self._reader.close()

    def _read_from_table(
        self, classroom_ids: Collection[bytes], now: dt.datetime, at_s: float, *, waited_s: float
    ) -> list[StreamRow]:
        """Return rows that the stream missed, if a sweep or poll is due.

        The stream was read until `now + waited_s`.
        """
        is_due = at_s - self._swept_at_s >= SWEEP_EVERY_S
        if is_due:
            self._reader.rewind_recreated(now)
        if self._is_missing_rows or (is_due and self._sweeper is None):
            self._running_sweep, self._swept_at_s, self._polled_at_s = None, at_s, at_s
            since, until = self._unsettled_since(now), now + dt.timedelta(seconds=waited_s)
            rows = self._fetch_unseen(self._search(classroom_ids, since, until)(), classroom_ids, since)
            self.settled, self._is_missing_rows = now - SETTLE, False
            return rows
        return self._sweep_in_background(classroom_ids, now, at_s, is_due=is_due) + self._poll(
            classroom_ids, now, at_s
        )

    def _sweep_in_background(
        self, classroom_ids: Collection[bytes], now: dt.datetime, at_s: float, *, is_due: bool
    ) -> list[StreamRow]:
        """Return the rows that the background sweep found, once it is done.

        With none running, start one if due.
        """
        # Wait for a sweep that is still running when the next is due. Otherwise a room's clock could get
        # further past a missed row than a successor looks back from the checkpoint.
        if (sweep := self._running_sweep) and (is_due or sweep.found.done()):
            self._running_sweep = None
            rows = self._fetch_unseen(sweep.found.result(), classroom_ids, sweep.since)
            self.settled = sweep.until - SETTLE
            if rows:
                # They may have gone to a new primary. An old one that still accepts writes just looks idle.
                self._reader.renew()
            return rows
        if is_due:
            assert self._sweeper is not None  # without one, `_read_from_table` does the sweep itself
            self._swept_at_s, since = at_s, self._unsettled_since(now)
            found = self._sweeper.submit(run_and_release_connection, self._search(classroom_ids, since, now))
            self._running_sweep = _Sweep(found, since, now)
        return []

    def _poll(self, classroom_ids: Collection[bytes], now: dt.datetime, at_s: float) -> list[StreamRow]:
        """While the stream is down, return the rows received since the last poll."""
        if self._reader.is_up or at_s - self._polled_at_s < POLL_EVERY_S:
            return []
        # Start from the last poll, however long ago it was. A row that is delivered after later rows is too
        # late for detection.
        polled_at = now - dt.timedelta(seconds=at_s - self._polled_at_s)
        self._polled_at_s, since = at_s, max(polled_at - POLL_BACK, self._unsettled_since(now))
        return self._fetch_unseen(self._search(classroom_ids, since, now)(), classroom_ids, since)

    def _unsettled_since(self, now: dt.datetime) -> dt.datetime:
        """Return the time before which every row was visible at the last sweep.

        If the clock has been set back since, that time may be in the future, so it is capped at
        `now - SETTLE`.
        """
        return min(self.settled or now, now - SETTLE)

    def _search(
        self, classroom_ids: Collection[bytes], since: dt.datetime, until: dt.datetime
    ) -> Callable[[], bytes]:
        """Return a callable that queries the ids received in this period. It can be run later, in any thread."""
        return partial(
            ids_received,
            [uuid.UUID(bytes=key) for key in classroom_ids],
            since=since,
            until=until,
            at_oldest=since - OLDEST_THAT_COUNTS,
            without=list(self._floods.skipped),
            plausible=self._seen.count_since(since) + floods.ROWS_A_WINDOW,
            series_max=2 * floods.ROWS_A_WINDOW,  # the period can span two windows, and seen rows count too
        )

    def _fetch_unseen(
        self, found: bytes, classroom_ids: Collection[bytes], since: dt.datetime
    ) -> list[StreamRow]:
        """Fetch the rows of the few ids in `found` that are unseen, keeping those of the classrooms still wanted."""
        unknown = self._seen.unknown_in(found)
        stored = rows_with_ids(
            [uuid.UUID(bytes=key) for key in unknown], at_oldest=since - OLDEST_THAT_COUNTS
        )
        rows = self._keep_unseen(stored, classroom_ids)
        READ.labels("rows").inc(len(rows))
        return rows

    def _keep_unseen(self, rows: Iterable[StreamRow], classroom_ids: Collection[bytes]) -> list[StreamRow]:
        """Record and return the rows of these classrooms that are new and within the flood limit."""
        fresh, slice_name = [], None
        for row in rows:
            if row.classroom_id not in classroom_ids:
                continue
            # Neighbours nearly always share a slice.
            if slice_name is None or not row.id.startswith(slice_name):
                slice_name, seen = row.id[:SLICE_BYTES], self._seen.slice_of(row.id)
            if row.id not in seen and self._floods.admits(row):
                seen[row.id] = None
                fresh.append(row)
        return fresh

    def _pack_seen(self, now: dt.datetime, keep_from: dt.datetime) -> None:
        """Compact the seen ids, and drop those too old for any sweep or page to return again."""
        oldest = min(min(self.settled or now, now) - REMEMBER, keep_from)
        self._seen.pack(oldest=oldest, newest=now + REMEMBER_AHEAD)
