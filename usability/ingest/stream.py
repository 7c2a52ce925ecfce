"""Publishing of stored metrics to detection through Redis Streams, about 20 entries a second per partition.

The stream is only a fast path; the table is the source of truth. Each web process numbers its entries per
partition, so a reader notices a gap (Redis was down, an entry was trimmed, a process died between commit and
publish) and reads those rows from the table with `usability.ingest.rows`. A process that dies leaves no later
entry, so each also stays subscribed to the channel `PUBLISHERS`, and readers notice when it has fewer subscribers.

An entry has the key `gaia:m:{partition}` and one field, `d`, which is an `Entry` in msgpack. Only commands of
Redis 6.2 are used.
"""

import asyncio
import logging
import math
import os
import struct
import time
import uuid
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

import msgspec
import redis.asyncio
from prometheus_client import Counter
from redis.exceptions import OutOfMemoryError, RedisError

from gaia_site.broker import ONCE_MORE, PUBLISHER_KEPT_S
from usability.detection.observations import NO_METADATA, Observation, TypedMetadata, from_typed_metric
from usability.stream_partition import PARTITIONS

if TYPE_CHECKING:
    from usability.ingest.copy import Encoded

log = logging.getLogger("gaia.ingest")

FIELD = b"d"
VERSION = 1
PUBLISHERS = "gaia:publishers"
# How long an entry stays in the stream. A reader that lags further falls back to the table.
KEEP_MS = 30_000
# An idle stream expires after this long. It is much longer than KEEP_MS because a new stream takes its ids
# from the clock. If the clock was set back in the meantime, readers would wait for it to catch up.
GONE_MS = 3_600_000
# Length cap for a stream whose ids are ahead of the clock, where trimming by age removes nothing. It is about
# what ten web processes write in KEEP_MS.
KEEP_ENTRIES = 6_000
WAITING_LIMIT_ROWS = 100_000
# Rows stored within this time share an entry. That delays nothing, as detection runs 200 ms behind receipt.
GATHER_S = 0.05
# How long an idle connection stays open.
IDLE_CLOSE_S = 1.0
TIMEOUT_S = 2.0
PAUSE_S = 2.0
# How often a busy process renews its subscription, which also keeps a proxy from closing it as idle.
SUBSCRIBE_EVERY_S = 10.0

PUBLISHED = Counter("gaia_stream_metrics_total", "Metrics handed over to detection by the stream")
DROPPED = Counter("gaia_stream_dropped_total", "Metrics whose hand-over failed; detection reads them as rows")


class StreamRow(msgspec.Struct, array_like=True, gc=False):
    """A stored metric as detection reads it from the stream or the table. Times are Unix microseconds."""

    id: bytes
    classroom_id: bytes | None
    student_id: str
    app_name: str
    metric_type: str
    metric_value: float
    at_us: int
    session_id: str | None = None
    metadata: TypedMetadata | None = None

    @property
    def received_ms(self) -> int:
        """The receipt time in Unix milliseconds, taken from the UUIDv7."""
        return int.from_bytes(self.id[:6])

    @property
    def classroom(self) -> str:
        """The classroom's UUID as text, or "" for a student who is on no roster."""
        return str(uuid.UUID(bytes=self.classroom_id)) if self.classroom_id else ""


class Entry(msgspec.Struct, array_like=True):
    """What one web process (`origin`) stored in one partition since its last entry; `number` counts from 1."""

    version: int
    origin: bytes
    number: int
    rows: list[StreamRow]


_ARRAY_32 = struct.Struct(">BI")
_decoder = msgspec.msgpack.Decoder(Entry)
_encode = msgspec.msgpack.Encoder().encode


@dataclass(frozen=True, slots=True)
class Packed:
    """Rows of one partition: their number, and the concatenated msgpack of each `StreamRow`."""

    count: int
    rows: bytes


def packed(rows: list[tuple[object, ...]]) -> Packed:
    """Encode `rows` without the array header, so that the rows of several requests can be concatenated."""
    # See "array format family" in the msgpack specification.
    head_bytes = 1 if len(rows) < 16 else 3 if len(rows) < 65_536 else 5
    return Packed(len(rows), _encode(rows)[head_bytes:])


def _entry(origin: bytes, number: int, parts: Sequence[Packed]) -> bytes:
    """Return the msgpack of an `Entry` that holds the rows of `parts`."""
    count = sum(part.count for part in parts)
    rows = b"".join([_ARRAY_32.pack(0xDD, count), *(part.rows for part in parts)])
    return _encode((VERSION, origin, number, msgspec.Raw(rows)))


def key_of(partition: int) -> str:
    """Return the Redis key of a partition's stream."""
    return f"gaia:m:{partition}"


def ms_of(position: str) -> int:
    """Return the Unix milliseconds at the start of a stream entry's id."""
    return int(position.partition("-")[0])


def decode_entry(payload: bytes) -> Entry:
    """Decode the payload of a stream message. Raises `msgspec.DecodeError` if it is not an `Entry`."""
    return _decoder.decode(payload)


def observation_of(row: StreamRow) -> Observation:
    """Convert a row to the observation that detectors see."""
    digits = row.id.hex()  # formatting with uuid.UUID would double the cost of this function
    return from_typed_metric(
        f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}",
        row.student_id,
        row.app_name,
        row.metric_type,
        row.metric_value,
        row.at_us // 1000,
        row.received_ms,
        row.session_id or "",
        row.metadata or NO_METADATA,
    )


class Streamer:
    """A publisher of committed rows, in commit order, with a bounded queue. It belongs to one event loop."""

    def __init__(self, redis_url: str | None) -> None:
        self._url = redis_url
        self._origin = os.urandom(8)
        self._own_channel = f"{PUBLISHERS}:{self._origin.hex()}"
        self._numbers: dict[int, int] = defaultdict(int)
        self._waiting: dict[int, list[Packed]] = defaultdict(list)
        self._waiting_rows = 0
        self._arrived = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._closing = False
        self._ahead: set[int] = set()
        self._subscribing: asyncio.Task[None] | None = None
        self._subscribed_s = -math.inf

    def hand_over(self, stored: Sequence[Encoded]) -> None:
        """Queue the rows of one commit for publishing, without blocking.

        The rows are dropped if Redis is not configured or the queue is full.
        """
        parts = [part for encoded in stored for part in encoded.parts.items()]
        if not parts:
            return
        count = sum(part.count for _, part in parts)
        if self._url is None or self._waiting_rows + count > WAITING_LIMIT_ROWS:
            self._drop({partition for partition, _ in parts}, count)
            return
        for partition, part in parts:
            self._waiting[partition].append(part)
        self._waiting_rows += count
        self._arrived.set()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._publish_until_idle(), name="ingest-stream")

    def leave_gap(self, unconfirmed: Sequence[Encoded]) -> None:
        """Make readers search the table for rows that may or may not have been committed."""
        self._drop({partition for encoded in unconfirmed for partition in encoded.parts}, count=0)

    async def close(self) -> None:
        """Flush the queue, giving up if Redis does not accept it in time."""
        self._closing = True
        self._arrived.set()
        if self._task is not None:
            await asyncio.wait([self._task], timeout=2 * TIMEOUT_S)
            self._task.cancel()
        if self._subscribing is not None:
            await asyncio.wait([self._subscribing], timeout=TIMEOUT_S)
            await self._subscription.aclose()

    @cached_property
    def _client(self) -> redis.asyncio.Redis:
        """The Redis client, reused across connections.

        With TLS, a new client would block the event loop while it loads all the system's certificates.
        """
        assert self._url is not None  # without a URL, nothing is queued
        return redis.asyncio.Redis.from_url(
            self._url, socket_timeout=TIMEOUT_S, socket_connect_timeout=TIMEOUT_S
        )

    @cached_property
    def _subscription(self) -> redis.asyncio.client.PubSub:
        """The subscription to `PUBLISHERS`. It has a client of its own, because it outlasts idle periods."""
        assert self._url is not None
        return redis.asyncio.Redis.from_url(self._url, retry=ONCE_MORE).pubsub()

    async def _publish_until_idle(self) -> None:
        """Publish the queue, and return once it stays empty so that no idle task remains.

        A busy connection is replaced too, because an old primary may go on accepting entries after a failover.
        """
        while self._waiting:  # more rows may have arrived while the connection was closing
            self._subscribed_s, opened_s = -math.inf, time.monotonic()
            try:
                async with self._client as client:
                    while self._waiting and time.monotonic() - opened_s < PUBLISHER_KEPT_S:
                        await self._send(client)
                        await self._subscribe_if_due(client)
                        await self._wait_for_rows()
            except (RedisError, OSError, TimeoutError) as error:
                log.warning("stream_unavailable", extra={"error": type(error).__name__})
                self._drop(*self._take())
                await asyncio.sleep(PAUSE_S)
                self._drop(*self._take())

    async def _subscribe_if_due(self, client: redis.asyncio.Redis) -> None:
        is_due = time.monotonic() - self._subscribed_s >= SUBSCRIBE_EVERY_S
        if is_due and (self._subscribing is None or self._subscribing.done()):
            self._subscribed_s = time.monotonic()
            # A demoted primary keeps a subscription and renews it, but readers count those of the new one.
            async with asyncio.timeout(TIMEOUT_S):
                [(_, own)] = await client.pubsub_numsub(self._own_channel)
            self._subscribing = asyncio.create_task(self._subscribe(anew=not own), name="ingest-subscribe")

    async def _subscribe(self, *, anew: bool) -> None:
        """Renew the subscription, on a new connection if `anew`. A failure is left to the next renewal."""
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if anew:
                    await self._subscription.aclose()
                for channel in (PUBLISHERS, self._own_channel):
                    await self._subscription.subscribe(channel)
                    await self._subscription.get_message(timeout=None)  # the confirmation
        except RedisError, OSError, TimeoutError:
            await self._subscription.aclose()

    async def _wait_for_rows(self) -> None:
        """Wait for more rows. An entry costs its writer and readers the same however many rows it has."""
        if not self._closing:
            await asyncio.sleep(GATHER_S)
        if not self._waiting and not self._closing:
            self._arrived.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(IDLE_CLOSE_S):
                    await self._arrived.wait()

    def _take(self) -> tuple[dict[int, list[Packed]], int]:
        taken = self._waiting, self._waiting_rows
        self._waiting, self._waiting_rows = defaultdict(list), 0
        return taken

    async def _send(self, client: redis.asyncio.Redis) -> None:
        # Entry ids come from Redis's clock. By another that is ahead, each entry would be trimmed as it is added.
        async with asyncio.timeout(TIMEOUT_S):
            now_s, _ = await client.time()
        now_ms = now_s * 1000
        waiting, count = self._take()
        pipeline = client.pipeline(transaction=False)
        for partition, parts in waiting.items():
            self._numbers[partition] += 1
            payload = _entry(self._origin, self._numbers[partition], parts)
            maxlen, minid = (KEEP_ENTRIES, None) if partition in self._ahead else (None, now_ms - KEEP_MS)
            # Trim exactly. Redis would otherwise wait for a whole block of old entries, which takes a quiet
            # stream hours.
            pipeline.xadd(key_of(partition), {FIELD: payload}, approximate=False, maxlen=maxlen, minid=minid)
            # Only a new entry trims the stream, so without an expiry the last entries would stay over the
            # holidays.
            pipeline.pexpire(key_of(partition), GONE_MS)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                positions = (await pipeline.execute())[::2]
        except BaseException as error:
            DROPPED.inc(count)
            if isinstance(error, OutOfMemoryError):
                await _trim_all(client, before_ms=now_ms - KEEP_MS)
            raise
        self._ahead -= waiting.keys()
        self._ahead |= {
            partition
            for partition, position in zip(waiting, positions, strict=True)
            if ms_of(position.decode()) > now_ms + KEEP_MS
        }
        PUBLISHED.inc(count)

    def _drop(self, partitions: Iterable[int], count: int) -> None:
        for partition in partitions:
            # Skip an entry number: the gap tells readers that rows were dropped.
            self._numbers[partition] += 1
        DROPPED.inc(count)


async def _trim_all(client: redis.asyncio.Redis, *, before_ms: int) -> None:
    """Remove the old entries of every stream.

    A full Redis rejects XADD together with its trimming but still renews the expiry, so it would stay full.
    """
    pipeline = client.pipeline(transaction=False)
    for partition in range(PARTITIONS):
        pipeline.xtrim(key_of(partition), approximate=False, minid=before_ms)
    async with asyncio.timeout(TIMEOUT_S):
        await pipeline.execute()
