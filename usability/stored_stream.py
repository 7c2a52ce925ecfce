"""What a detection worker reads: the Redis stream while it is there, the stored rows always.

The stream is quick and may lose entries; the rows are complete and a little slower. Both give the same rows,
and each row is handed on once, known by its id. The stream is read by position and not through a consumer
group: who reads a partition is settled by its owner row in PostgreSQL, and how far detection has come stands
there too, written together with its effects; a second cursor in Redis could only disagree.
"""

from __future__ import annotations

import datetime as dt
import logging
import time
import uuid
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import msgspec
import redis
from prometheus_client import Counter, Gauge
from redis.exceptions import RedisError

from gaia_site.background import returning_connection
from usability import floods
from usability.ingest.rows import SETTLE, ids_received, rows_with_ids
from usability.ingest.stream import (
    FIELD,
    GONE_MS,
    KEEP_ENTRIES,
    KEEP_MS,
    StreamRow,
    decode_entry,
    key_of,
    ms_of,
)
from usability.querysets import OLDEST_THAT_COUNTS
from usability.seen_ids import SeenIds

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator
    from concurrent.futures import Executor, Future

    Found = list[bytes]

log = logging.getLogger("gaia.detection")

ENTRIES_A_READ = 200
PAGES_A_READ = KEEP_ENTRIES // ENTRIES_A_READ  # all there is: the fold takes what was not read for silence
REDIS_TIMEOUT_S = 2.0
REDIS_RETRY_S = 2.0
# Without the stream rows are polled; a poll looks this far behind the last, a sweep as far as commits may lag.
POLL_EVERY_S = 0.25
POLL_BACK = dt.timedelta(seconds=2)
SWEEP_EVERY_S = 5.0
REMEMBER = SETTLE + dt.timedelta(seconds=30)
# An id from further ahead is of a clock that has been set back since.
REMEMBER_AHEAD = dt.timedelta(hours=1)
PACK_EVERY_S = 1.0

READ = Counter("gaia_detection_rows_total", "Metrics handed to detection", ["source"])
GAPS = Counter("gaia_detection_stream_gaps_total", "Gaps in the numbering of the stream, refilled from rows")
STREAM_UP = Gauge("gaia_detection_stream_up", "Whether the stream is being read (else rows are polled)")


class StreamReader:
    """Reads partitions of the Redis stream by position. `is_up` is False while Redis takes no writes, or is away."""

    def __init__(self, redis_url: str | None, monotonic_s: Callable[[], float] = time.monotonic) -> None:
        self._url = redis_url
        self._monotonic_s = monotonic_s
        self._client: redis.Redis | None = None
        self._positions: dict[int, str] = {}
        self._numbers: dict[bytes, dict[int, int]] = {}  # by origin and partition
        self._mark = f"gaia:reader:{uuid.uuid4().hex}"
        self._retry_at_s = float("-inf")
        self.is_up = False
        self.has_gap = False

    def follow(self, partitions: Collection[int]) -> None:
        """Read these partitions from their present end on, and no others; those followed already go on."""
        for partition in self._positions.keys() - set(partitions):
            del self._positions[partition]
        new = set(partitions) - self._positions.keys()
        # Where Redis is away now, connecting later moves them all to their ends.
        self._positions |= dict.fromkeys(new, "0-0")
        if new and self._connect():
            try:
                for partition in sorted(new):
                    self._positions[partition] = self._end_of(partition)
            except (RedisError, OSError) as error:
                self._lose(error)

    def read(self, block_ms: int) -> list[StreamRow]:
        """What has arrived, waiting up to `block_ms` for the first; empty where Redis is away."""
        if not self._positions or not self._connect():
            return []
        rows: list[StreamRow] = []
        try:
            # To Redis 0 is for ever, and the least wait lasts until its next tick: a tenth of a second.
            rows += self._read_page(block_ms or None)
            for _ in range(PAGES_A_READ if rows else 0):
                more = self._read_page(None)
                if not more:
                    break
                rows += more
            self._probe()
        except (RedisError, OSError) as error:
            self._lose(error)
        return rows

    def go_back(self, now: dt.datetime) -> None:
        """Read a stream that has begun anew from its beginning.

        Positions are times of Redis's clock. After that was set back a stream goes on ahead of it, until it is gone.
        """
        ahead_ms = (now + SETTLE).timestamp() * 1000
        try:
            for partition, position in self._positions.items():
                if self.is_up and ahead_ms < ms_of(position) > ms_of(self._end_of(partition)):
                    self._positions[partition] = "0-0"
        except (RedisError, OSError) as error:
            self._lose(error)

    def close(self) -> None:
        """End the connection."""
        if self._client is not None:
            self._client.close()
        self._client, self.is_up = None, False

    def _read_page(self, block_ms: int | None) -> list[StreamRow]:
        keys = {key_of(partition): position for partition, position in self._positions.items()}
        found = self._client.xread(keys, count=ENTRIES_A_READ, block=block_ms) or []
        partitions = {key_of(partition).encode(): partition for partition in self._positions}
        rows: list[StreamRow] = []
        for key, messages in found:
            for position, fields in messages:
                self._positions[partitions[key]] = position.decode()
                rows += self._rows_of(partitions[key], fields)
        return rows

    def _rows_of(self, partition: int, fields: dict[bytes, bytes]) -> list[StreamRow]:
        try:
            entry = decode_entry(fields.get(FIELD, b""))
        except msgspec.DecodeError:
            # Not ours, or of another version: the sweep finds its rows in the table.
            log.warning("stream_entry_unreadable", extra={"partition": partition})
            self.has_gap = True
            return []
        if self._numbers and entry.origin not in self._numbers:
            # The web process whose place it takes may have ended between a commit and its hand-over.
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
            # What came while nobody read is found by a sweep of the rows; go on from the present end.
            self._positions = {partition: self._end_of(partition) for partition in self._positions}
        except (RedisError, OSError) as error:
            self._lose(error)
            return False
        self.is_up, self.has_gap = True, True
        STREAM_UP.set(1)
        return True

    def _probe(self) -> None:
        """Renew this reader's mark; if that is gone, entries may be. Raises RedisError.

        A Redis that takes no writes, or was emptied, is read without an error and looks like one to which nobody sends.
        """
        if self._client.set(self._mark, "", px=GONE_MS, get=True) is None:
            self.has_gap = True

    def _end_of(self, partition: int) -> str:
        newest = self._client.xrevrange(key_of(partition), count=1)
        return newest[0][0].decode() if newest else "0-0"

    def _lose(self, error: Exception) -> None:
        is_first_try = self._retry_at_s == float("-inf")
        if self.is_up or is_first_try:
            # Its text tells a wrong certificate from a wrong port; no command of a reader has a pupil's data.
            log.warning("stream_lost", extra={"error": type(error).__name__, "reason": str(error)})
        self.close()
        STREAM_UP.set(0)
        self._retry_at_s = self._monotonic_s() + REDIS_RETRY_S


@dataclass(frozen=True, slots=True)
class _Sweep:
    """One that is under way in another thread, through what was received from `since` to `until`."""

    found: Future[Found]
    since: dt.datetime
    until: dt.datetime


class StoredStream:
    """The rows of the partitions followed, each once, whichever way they come; of a flood the beginning.

    A sweep has PostgreSQL read twenty seconds of everybody's rows, floods included, and nearly always finds nothing. Where
    there is a `sweeper`, it waits for that and the stream is read on: unless rows are known to be missing, or the next
    sweep is due.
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
        self._under_way: _Sweep | None = None
        self._floods = floods.Floods()
        self._seen = SeenIds()
        self._packed_at_s = float("-inf")
        self._swept_at_s = float("-inf")
        self._polled_at_s = float("-inf")
        self._is_missing_rows = True
        self.settled: dt.datetime | None = None  # what was received before has been handed on
        self.read_until = dt.datetime.fromtimestamp(0, dt.UTC)  # and nearly all that was stored by then

    def follow(self, partitions: Collection[int]) -> None:
        """Hand on rows of these partitions from now on. Call it before reading what is stored of them."""
        self._reader.follow(partitions)
        if not partitions:  # no later sweep has to reach back to this moment, however long ago it will be
            self.settled = self._under_way = None

    def sweep_from(self, moment: dt.datetime) -> None:
        """Let the next read sweep the rows received since `moment`, where that is earlier than planned."""
        self.settled = moment if self.settled is None else min(self.settled, moment)
        self._is_missing_rows = True

    def mark_seen(self, rows: Iterable[StreamRow], now: dt.datetime) -> list[StreamRow]:
        """These rows are handed on in another way; those that were not before.

        A flood among the latest is known from now on.
        """
        self._floods.pass_time(self._monotonic_s())
        lately_ms = (now.timestamp() - floods.WINDOW_S) * 1000
        new = [row for row in rows if row.id not in self._seen.slice_of(row.id)]
        for row in new:
            self._seen.slice_of(row.id).add(row.id)
            if row.received_ms >= lately_ms:
                self._floods.admits(row)
        return new

    def read(
        self,
        classroom_ids: Collection[uuid.UUID],
        now: dt.datetime,
        *,
        block_ms: int,
        keep_from: dt.datetime | None = None,
    ) -> list[StreamRow]:
        """Rows of these classes not handed on before, in no particular order.

        `keep_from`: `mark_seen` will be asked of rows received so long ago. Raises django.db.Error if the rows are away.
        """
        at_s = self._monotonic_s()  # it stands for `now`, however long Redis takes
        streamed = self._reader.read(block_ms)
        waited_s = self._monotonic_s() - at_s
        if waited_s > KEEP_MS / 1000:  # what the stream still had would overtake what it has dropped
            self._is_missing_rows = True
            return []
        self._floods.pass_time(at_s)
        rows = self._fresh(_of_classes(streamed, classroom_ids))
        READ.labels("stream").inc(len(rows))
        self._is_missing_rows |= self._reader.has_gap
        self._reader.has_gap = False
        rows += self._from_rows(classroom_ids, now, at_s, waited_s=waited_s)
        # A read sees what comes while it waits for the stream, but not what comes during a pause or between two polls.
        seen_s = min(waited_s, block_ms / 1000) if self._reader.is_up else self._polled_at_s - at_s
        self.read_until = now + dt.timedelta(seconds=seen_s)
        if at_s - self._packed_at_s >= PACK_EVERY_S:
            self._packed_at_s = at_s
            self._pack_seen(now, keep_from or now)
        return rows

    def close(self) -> None:
        """End the connection to Redis."""
        self._reader.close()

    def _from_rows(
        self, classroom_ids: Collection[uuid.UUID], now: dt.datetime, at_s: float, *, waited_s: float
    ) -> list[StreamRow]:
        """What the stream has not brought, as far as it is time to look. It was read until `waited_s` after `now`."""
        is_due = at_s - self._swept_at_s >= SWEEP_EVERY_S
        if is_due:
            self._reader.go_back(now)
        if self._is_missing_rows or (is_due and self._sweeper is None):
            self._under_way, self._swept_at_s, self._polled_at_s = None, at_s, at_s
            since, until = self._unsettled_since(now), now + dt.timedelta(seconds=waited_s)
            rows = self._fresh_among(self._search(classroom_ids, since, until)(), classroom_ids, since)
            self.settled, self._is_missing_rows = now - SETTLE, False
            return rows
        return self._swept(classroom_ids, now, at_s, is_due=is_due) + self._polled(classroom_ids, now, at_s)

    def _swept(
        self, classroom_ids: Collection[uuid.UUID], now: dt.datetime, at_s: float, *, is_due: bool
    ) -> list[StreamRow]:
        """What the sweep under way has found, once it is done; or none, and the next is begun if it is due."""
        # No room's clock gets further ahead of a row that was missed than a successor looks back from its checkpoint.
        if (sweep := self._under_way) and (is_due or sweep.found.done()):
            self._under_way = None
            rows = self._fresh_among(sweep.found.result(), classroom_ids, sweep.since)
            self.settled = sweep.until - SETTLE
            return rows
        if is_due:
            self._swept_at_s, since = at_s, self._unsettled_since(now)
            found = self._sweeper.submit(returning_connection, self._search(classroom_ids, since, now))
            self._under_way = _Sweep(found, since, now)
        return []

    def _polled(self, classroom_ids: Collection[uuid.UUID], now: dt.datetime, at_s: float) -> list[StreamRow]:
        """What has come since the last poll, while there is no stream."""
        if self._reader.is_up or at_s - self._polled_at_s < POLL_EVERY_S:
            return []
        # From the last poll on, however long ago: what a later row has overtaken comes too late for detection.
        polled_at = now - dt.timedelta(seconds=at_s - self._polled_at_s)
        self._polled_at_s, since = at_s, max(polled_at - POLL_BACK, self._unsettled_since(now))
        return self._fresh_among(self._search(classroom_ids, since, now)(), classroom_ids, since)

    def _unsettled_since(self, now: dt.datetime) -> dt.datetime:
        """The moment before which all was visible at the last sweep.

        Where the clock was set back meanwhile that moment is still to come, and is not waited for.
        """
        return min(self.settled or now, now - SETTLE)

    def _search(
        self, classroom_ids: Collection[uuid.UUID], since: dt.datetime, until: dt.datetime
    ) -> Callable[[], Found]:
        """The question for the ids received in that stretch, which any thread may ask later."""
        return partial(
            ids_received,
            list(classroom_ids),
            since=since,
            until=until,
            at_oldest=since - OLDEST_THAT_COUNTS,
            without=list(self._floods.passed_over),
        )

    def _fresh_among(
        self, found: Found, classroom_ids: Collection[uuid.UUID], since: dt.datetime
    ) -> list[StreamRow]:
        """The rows of those ids that are not known, which are few; of classes that are still asked for."""
        # A seen row whose id is older than its receipt is not among these. It is read, and then found not to be fresh.
        unknown = self._seen.unknown_in(found, since=since, most=floods.ROWS_A_WINDOW)
        stored = rows_with_ids(
            [uuid.UUID(bytes=key) for key in unknown], at_oldest=since - OLDEST_THAT_COUNTS
        )
        rows = self._fresh(_of_classes(stored, classroom_ids))
        READ.labels("rows").inc(len(rows))
        return rows

    def _fresh(self, rows: Iterable[StreamRow]) -> list[StreamRow]:
        fresh = []
        for row in rows:
            seen = self._seen.slice_of(row.id)
            if row.id not in seen and self._floods.admits(row):
                seen.add(row.id)
                fresh.append(row)
        return fresh

    def _pack_seen(self, now: dt.datetime, keep_from: dt.datetime) -> None:
        """Ids so old that no sweep or page has them again are dropped."""
        oldest = min(min(self.settled or now, now) - REMEMBER, keep_from)
        self._seen.pack(oldest=oldest, newest=now + REMEMBER_AHEAD)


def _of_classes(rows: list[StreamRow], classroom_ids: Collection[uuid.UUID]) -> Iterator[StreamRow]:
    named = {row.classroom_id for row in rows}
    wanted = {key for key in named if key is not None and uuid.UUID(bytes=key) in classroom_ids}
    return (row for row in rows if row.classroom_id in wanted)
