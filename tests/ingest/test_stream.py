"""The Redis stream that feeds detection: it carries the same rows as the table, and gaps are detectable."""

import asyncio
import datetime as dt
import ssl
import time
import uuid
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest
import redis.asyncio
from asgiref.sync import sync_to_async
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import REGISTRY
from redis.connection import parse_url

from gaia_site.problems import Problem
from tests.broker import OwnRedis
from tests.ingest.senders import app_key, metric, send_batch, stored_rows_of
from tests.polling import until
from tests.relay import RedisRelay
from usability.ingest import stream
from usability.ingest.copy import Encoded, ids_from
from usability.ingest.endpoint import Ingest, _conninfo
from usability.ingest.stream import FIELD, Entry, StreamRow, decode_entry, key_of, observation_of
from usability.ingest.transaction import write_group
from usability.models import Classroom, Enrollment, School, Student
from usability.querysets import moment_of
from usability.stream_partition import PARTITIONS, partition_of, partition_of_classroom

pytestmark = pytest.mark.django_db(transaction=True)


class Reader:
    """A reader of the stream entries that arrive after its creation."""

    def __init__(self, url: str) -> None:
        self._client = redis.Redis.from_url(url)
        self._positions = {key_of(number): self._end(key_of(number)) for number in range(PARTITIONS)}
        self.entries: dict[int, list[Entry]] = defaultdict(list)

    def _end(self, key: str) -> str:
        last = self._client.xrevrange(key, count=1)
        return last[0][0].decode() if last else "0-0"

    def read(self) -> None:
        for key, messages in self._client.xread(self._positions):
            for position, fields in messages:
                self._positions[key.decode()] = position.decode()
                self.entries[int(key.decode().rpartition(":")[2])].append(decode_entry(fields[FIELD]))

    def entries_of(self, student_id: str) -> list[Entry]:
        """Return the entries that contain rows of this student."""
        every = [entry for entries in self.entries.values() for entry in entries]
        return [entry for entry in every if any(row.student_id == student_id for row in entry.rows)]

    async def until(self, rows: int, *student_ids: str) -> list[StreamRow]:
        """Wait for `rows` rows and return them. Name the students, because rows of earlier tests may still arrive."""
        end = time.monotonic() + 10
        while True:
            self.read()
            found = [
                row
                for entries in self.entries.values()
                for entry in entries
                for row in entry.rows
                if not student_ids or row.student_id in student_ids
            ]
            if len(found) >= rows:
                return found
            assert time.monotonic() < end, f"{len(found)} rows of {rows}"
            await asyncio.sleep(0.01)


async def test_stream_carries_the_same_rows_as_the_table(ingest: Ingest, settings: Any) -> None:
    reader = Reader(settings.GAIA.redis_url)
    details = {"item": "i-1", "correct": False, "duration_ms": 1200}

    await send_batch(
        ingest,
        [
            metric(student_id="told-1", metric_type="answer", metric_value=0, metadata=details),
            metric(student_id="told-2"),
        ],
    )

    streamed = await reader.until(2, "told-1", "told-2")
    stored = await sync_to_async(stored_rows_of)(["told-1", "told-2"])
    by_id = lambda rows: sorted(rows, key=lambda row: row.id)  # noqa: E731
    assert by_id(streamed) == by_id(stored)
    assert [observation_of(row) for row in by_id(streamed)] == [observation_of(row) for row in by_id(stored)]
    assert observation_of(by_id(streamed)[0]).correct is False


async def test_stream_is_partitioned_by_class_or_by_student_if_unassigned(
    ingest: Ingest, settings: Any
) -> None:
    @sync_to_async
    def enroll() -> Classroom:
        room = Classroom.objects.create(school=School.objects.create(name="North"), name="5a")
        for student_id in ("ada", "ben", "cleo"):
            Student.objects.create(student_id=student_id)
            Enrollment.objects.create(classroom=room, student_id=student_id)
        return room

    room = await enroll()
    reader = Reader(settings.GAIA.redis_url)

    await send_batch(
        ingest, [metric(student_id=student_id) for student_id in ("ada", "ben", "cleo", "stranger")]
    )

    rows = {row.student_id: row for row in await reader.until(4, "ada", "ben", "cleo", "stranger")}
    where = {
        row.student_id: number
        for number, entries in reader.entries.items()
        for entry in entries
        for row in entry.rows
    }
    assert {rows[name].classroom for name in ("ada", "ben", "cleo")} == {str(room.pk)}
    assert {where[name] for name in ("ada", "ben", "cleo")} == {partition_of_classroom(room.pk)}
    assert rows["stranger"].classroom == ""
    assert where["stranger"] == partition_of(classroom_id="", student_id="stranger")


async def test_entries_of_a_partition_are_numbered_without_gaps(ingest: Ingest, settings: Any) -> None:
    reader = Reader(settings.GAIA.redis_url)
    for count in range(1, 6):
        await send_batch(ingest, metric(student_id="numbered"))
        await reader.until(count, "numbered")

    entries = reader.entries_of("numbered")
    assert [entry.number for entry in entries] == [1, 2, 3, 4, 5]
    assert len({entry.origin for entry in entries}) == 1


async def test_stream_key_has_an_expiry(ingest: Ingest, settings: Any) -> None:
    reader = Reader(settings.GAIA.redis_url)

    await send_batch(ingest, metric(student_id="leaver"))

    await reader.until(1, "leaver")
    key = key_of(partition_of(classroom_id="", student_id="leaver"))
    assert 0 < redis.Redis.from_url(settings.GAIA.redis_url).pttl(key) <= stream.GONE_MS


async def test_new_entry_removes_a_single_old_one_from_a_quiet_stream(ingest: Ingest, settings: Any) -> None:
    """Each entry renews the stream's expiry, so a trickle would otherwise keep old metrics for hours."""
    key = key_of(partition_of(classroom_id="", student_id="trickle"))
    client = redis.Redis.from_url(settings.GAIA.redis_url)
    client.delete(key)
    old = client.xadd(key, {FIELD: b""}, id=int(time.time() - 3_000) * 1000)
    reader = Reader(settings.GAIA.redis_url)

    await send_batch(ingest, metric(student_id="trickle"))

    await reader.until(1, "trickle")
    assert client.xrange(key, old, old) == []


async def test_entries_stay_in_the_stream_of_a_redis_whose_clock_is_behind(
    ingest: Ingest, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    redis.Redis.from_url(settings.GAIA.redis_url).delete(
        key_of(partition_of(classroom_id="", student_id="skewed"))
    )
    reader, unix_s = Reader(settings.GAIA.redis_url), time.time
    monkeypatch.setattr(time, "time", lambda: unix_s() + 120)

    await send_batch(ingest, metric(student_id="skewed"))

    assert len(await reader.until(1, "skewed")) == 1


async def test_stream_with_ids_ahead_of_the_clock_is_trimmed_by_length(
    ingest: Ingest, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "KEEP_ENTRIES", 10)
    key = key_of(partition_of(classroom_id="", student_id="ahead"))
    client = redis.Redis.from_url(settings.GAIA.redis_url)
    client.xadd(key, {FIELD: b""}, id=int(time.time() + 86_400) * 1000)
    try:
        for _ in range(500):
            client.xadd(key, {FIELD: b""})
        reader = Reader(settings.GAIA.redis_url)
        for count in (1, 2):
            await send_batch(ingest, metric(student_id="ahead"))
            await reader.until(count, "ahead")

        assert client.xlen(key) == 10
    finally:
        client.delete(key)


async def test_dropped_rows_leave_a_gap_in_the_entry_numbers(
    ingest: Ingest, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = Reader(settings.GAIA.redis_url)
    await send_batch(ingest, metric(student_id="holed"))
    await reader.until(1, "holed")
    streamer = ingest._streamer
    monkeypatch.setattr(streamer, "_url", None)
    await send_batch(ingest, metric(student_id="holed"))
    monkeypatch.undo()
    await send_batch(ingest, metric(student_id="holed"))

    await reader.until(2, "holed")

    entries = reader.entries_of("holed")
    assert [entry.number for entry in entries] == [1, 3]


async def test_rows_beyond_the_limit_of_the_publishing_queue_are_dropped_and_counted(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "WAITING_LIMIT_ROWS", 4)
    streamer, reader = stream.Streamer(settings.GAIA.redis_url), Reader(settings.GAIA.redis_url)
    row = (bytes(16), None, "queued", "maths", "keypress", 1.0, 0)
    two_rows = Encoded([], range(0), {3: stream.packed([row, row])}, [])
    before = REGISTRY.get_sample_value("gaia_stream_dropped_total")

    for _ in range(3):
        streamer.hand_over([two_rows])
    dropped = REGISTRY.get_sample_value("gaia_stream_dropped_total") - before
    await streamer.close()

    assert (len(await reader.until(4, "queued")), dropped) == (4, 2)


async def test_commit_whose_confirmation_is_lost_leaves_a_gap_in_the_entry_numbers(
    ingest: Ingest, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = Reader(settings.GAIA.redis_url)

    async def unconfirmed(*arguments: Any) -> None:
        await write_group(*arguments)
        raise psycopg.OperationalError("server closed the connection unexpectedly")

    await send_batch(ingest, metric(student_id="unconfirmed"))
    await reader.until(1, "unconfirmed")

    monkeypatch.setattr("usability.ingest.buffer.write_group", unconfirmed)
    with pytest.raises(Problem):
        await send_batch(ingest, metric(student_id="unconfirmed"))
    monkeypatch.undo()
    await send_batch(ingest, metric(student_id="unconfirmed"))

    await reader.until(2, "unconfirmed")
    assert len(await sync_to_async(stored_rows_of)(["unconfirmed"])) == 3
    assert [entry.number for entry in reader.entries_of("unconfirmed")] == [1, 3]


async def test_metrics_are_stored_and_acknowledged_while_redis_is_down(stored: None) -> None:
    alone = Ingest(_conninfo(), "unix:///nowhere/at/all.sock")

    answers = [await send_batch(alone, metric()) for _ in range(3)]
    await alone.close()

    assert [answer.status for answer in answers] == [202] * 3
    assert len(await sync_to_async(stored_rows_of)(["stu-0001"])) == 3


async def test_tls_certificates_are_loaded_once_across_reconnects(monkeypatch: pytest.MonkeyPatch) -> None:
    read = []
    monkeypatch.setattr(ssl.SSLContext, "load_default_certs", lambda *given: read.append(given))
    monkeypatch.setattr(stream, "PAUSE_S", 0)
    streamer = stream.Streamer("rediss://127.0.0.1:9")

    for _ in range(2):
        streamer._waiting[0] = []
        await streamer._publish_until_idle()
    await streamer.close()

    assert len(read) == 1


async def test_redis_that_is_full_of_old_entries_is_trimmed_and_accepts_entries_again(
    own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "PAUSE_S", 0)
    client, streamer = own_redis.client, stream.Streamer(own_redis.url)
    row = (bytes(16), None, "after-the-peak", "maths", "keypress", 1.0, 0)
    client.xadd(key_of(5), {FIELD: bytes(4_000_000)}, id="1-0")
    client.xadd(key_of(6), {FIELD: b"recent"})
    client.config_set("maxmemory", 4_000_000)

    def is_published_after_a_batch() -> bool:
        streamer.hand_over([Encoded([], range(0), {3: stream.packed([row])}, [])])
        return client.xlen(key_of(3)) > 0

    await until(is_published_after_a_batch)
    await streamer.close()

    assert (client.xlen(key_of(5)), client.xlen(key_of(6))) == (0, 1)


async def test_publisher_stays_subscribed_while_idle_and_again_after_redis_restarts(
    own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "IDLE_CLOSE_S", 0.01)
    streamer = stream.Streamer(own_redis.url)
    row = (bytes(16), None, "present", "maths", "keypress", 1.0, 0)

    def publishers() -> int:
        return own_redis.client.pubsub_numsub(stream.PUBLISHERS)[0][1]

    for _ in range(2):
        own_redis.stop()
        own_redis.start()
        streamer.hand_over([Encoded([], range(0), {3: stream.packed([row])}, [])])
        await asyncio.gather(streamer._task, until(lambda: publishers() == 1))
        assert publishers() == 1

    await streamer.close()
    await until(lambda: publishers() == 0)


async def test_publisher_that_is_never_idle_renews_a_lost_subscription(
    own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stream, "IDLE_CLOSE_S", 3600)
    monkeypatch.setattr(stream, "SUBSCRIBE_EVERY_S", 0.1)
    streamer = stream.Streamer(own_redis.url)
    row = (bytes(16), None, "busy", "maths", "keypress", 1.0, 0)

    def is_subscribed_after_a_batch() -> bool:
        streamer.hand_over([Encoded([], range(0), {3: stream.packed([row])}, [])])
        return own_redis.client.pubsub_numsub(stream.PUBLISHERS)[0][1] == 1

    await until(is_subscribed_after_a_batch)
    assert own_redis.client.client_kill_filter(_type="pubsub") == 1
    await until(is_subscribed_after_a_batch)
    await streamer.close()


@pytest.mark.parametrize("is_ever_idle", [True, False])
async def test_publisher_and_its_subscription_follow_a_failover_that_closes_no_connection(
    own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch, is_ever_idle: bool
) -> None:
    monkeypatch.setattr(stream, "IDLE_CLOSE_S", 0.01 if is_ever_idle else 3600)
    monkeypatch.setattr(stream, "PUBLISHER_KEPT_S", 3600 if is_ever_idle else 0.1)
    row = (bytes(16), None, "moving", "maths", "keypress", 1.0, 0)
    with closing(RedisRelay()) as address:
        login = urlsplit(address.url).username or "default"
        streamer = stream.Streamer(address.url)
        with TemporaryDirectory() as folder:
            new = OwnRedis(Path(folder))
            new.start()

            async def send_until_present_at(server: OwnRedis) -> None:
                server.client.execute_command("ACL", "SETUSER", login, "on", "nopass", "~*", "&*", "+@all")
                address._to = parse_url(server.url)
                async with asyncio.timeout(20):
                    while not (
                        server.client.xlen(key_of(3)) and server.client.pubsub_numsub(stream.PUBLISHERS)[0][1]
                    ):
                        streamer.hand_over([Encoded([], range(0), {3: stream.packed([row])}, [])])
                        await (streamer._task if is_ever_idle else asyncio.sleep(0.02))

            try:
                await send_until_present_at(own_redis)
                await send_until_present_at(new)
            finally:
                await streamer.close()
                new.stop()


async def test_rows_stored_while_the_connection_closes_are_still_published(
    ingest: Ingest, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    reader = Reader(settings.GAIA.redis_url)
    closing, may_close = asyncio.Event(), asyncio.Event()

    async def close_slowly(client: redis.asyncio.Redis, *_: object) -> None:
        closing.set()
        await may_close.wait()
        await client.aclose()

    monkeypatch.setattr(stream, "IDLE_CLOSE_S", 0.01)
    monkeypatch.setattr(redis.asyncio.Redis, "__aexit__", close_slowly)
    await send_batch(ingest, metric(student_id="in-time"))
    await closing.wait()

    await send_batch(ingest, metric(student_id="while-closing"))
    may_close.set()

    await reader.until(1, "while-closing")


async def test_duplicate_batch_is_not_published_again(ingest: Ingest, settings: Any) -> None:
    reader = Reader(settings.GAIA.redis_url)
    caller = app_key("maths")
    for _ in range(3):
        await send_batch(
            ingest, {"batch_id": "b-1", "metrics": [metric(student_id="thrice")]}, principal=caller
        )
    await send_batch(ingest, metric(student_id="last"))
    await ingest.close()  # publishes whatever is still queued

    await reader.until(1, "last")
    assert len(await reader.until(1, "thrice")) == 1


@given(st.integers(0, 2**47), st.integers(1, 5000))
def test_ids_are_consecutive_uuidv7s_that_encode_the_receipt_time(received_ms: int, count: int) -> None:
    ids = ids_from(received_ms * 1000, count)

    first, last = uuid.UUID(int=ids[0]), uuid.UUID(int=ids[-1])
    assert (first.version, first.variant, last.version, last.variant) == (7, uuid.RFC_4122, 7, uuid.RFC_4122)
    assert first.int >> 80 == last.int >> 80 == received_ms
    assert last.int - first.int == count - 1


@pytest.mark.parametrize("counts", [[1], [15], [16], [15, 16, 500], [70_000]])
def test_packed_rows_of_several_requests_decode_as_one_entry_in_order(counts: list[int]) -> None:
    numbers = iter(range(100_000))
    rows = [
        [(bytes(16), None, "ada", "maths", "keypress", float(next(numbers)), 5, None, None) for _ in range(n)]
        for n in counts
    ]

    entry = decode_entry(stream._entry(b"12345678", 3, [stream.packed(some) for some in rows]))

    assert (entry.origin, entry.number) == (b"12345678", 3)
    assert [row.metric_value for row in entry.rows] == list(range(sum(counts)))


def test_moment_of_returns_the_receipt_time_of_an_id() -> None:
    now = dt.datetime(2026, 11, 24, 12, 0, 0, 123_000, tzinfo=dt.UTC)

    assert moment_of(uuid.UUID(int=ids_from(round(now.timestamp() * 1e6), 1)[0])) == now
