"""A worker's input: from the stream when possible, from the table otherwise, and each row exactly once.

These tests use a private Redis.
"""

import datetime as dt
import itertools
import threading
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest
import redis
from django.utils import timezone
from usability_lessons import Clock, Lesson, publish_rows

from tests.polling import eventually
from usability.ingest.buffer import COMMIT_TIMEOUT_S, QUEUED_MAX_S
from usability.ingest.stream import FIELD, KEEP_ENTRIES, PUBLISHERS, key_of, observation_of
from usability.models import UsabilityMetric
from usability.worker import floods, stored_stream
from usability.worker.stored_stream import REDIS_RETRY_S, SWEEP_EVERY_S, StoredStream, StreamReader

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.broker import OwnRedis

pytestmark = pytest.mark.usefixtures("days")

SLOWEST_COMMIT_S = QUEUED_MAX_S + COMMIT_TIMEOUT_S


@pytest.fixture
def lesson(room):
    return Lesson(room, timezone.now() - dt.timedelta(seconds=30))


def kept(rows: list[UsabilityMetric]) -> list[UsabilityMetric]:
    return UsabilityMetric.objects.bulk_create(rows)


def ids(rows) -> set[uuid.UUID]:
    return {uuid.UUID(bytes=row.id) for row in rows}


def remembered(stream: StoredStream) -> int:
    return stream._seen.count_since(dt.datetime.fromtimestamp(0, dt.UTC))


def test_stream_read_with_zero_block_time_does_not_block(own_redis):
    reader = StreamReader(own_redis.url)
    reader.follow([3])

    with own_redis.client.monitor() as commands:
        assert reader.read(block_ms=0) == []
        asked = commands.next_command()["command"]

    assert asked.startswith("XREAD")
    assert "BLOCK" not in asked


def test_one_read_returns_all_entries_that_the_stream_retains(own_redis, lesson):
    reader = StreamReader(own_redis.url)
    reader.follow([3])
    row, pipeline = lesson.does(1, "p1", "hint"), own_redis.client.pipeline()
    for number in range(KEEP_ENTRIES):
        publish_rows(pipeline, [row], number)
    pipeline.execute()

    assert len(reader.read(block_ms=0)) == KEEP_ENTRIES


def test_row_in_both_the_stream_and_the_table_is_delivered_once(own_redis, lesson):
    clock = Clock(lesson.at(30))
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    rows = kept([lesson.does(27, "p1", "hint"), lesson.does(28, "p1", "error")])
    publish_rows(own_redis.client, rows, 1)

    found = stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    clock.now += dt.timedelta(seconds=6)
    again = stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)

    assert ids(found) == {row.id for row in rows}
    assert len(found) == 2
    assert again == []


def test_row_streamed_long_after_a_sweep_found_it_is_not_delivered_again(own_redis, lesson):
    clock = Clock(lesson.at(30))
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    (swept,) = kept([lesson.does(25, "p1", "hint")])
    assert ids(stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)) == {swept.id}
    beside = lesson.does(25, "p2", "hint")  # This row is not stored, so only the stream can deliver it.
    publish_rows(own_redis.client, [swept, beside], 1)
    clock.now = lesson.at(55)

    assert ids(stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)) == {beside.id}


def test_row_missing_from_the_stream_is_found_in_the_table(own_redis, lesson):
    clock = Clock(timezone.now())
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    first, lost, third = kept([lesson.does(n, "p1", "hint", delay_s=30 - n) for n in (1, 2, 3)])
    publish_rows(own_redis.client, [first], 1)
    publish_rows(own_redis.client, [third], 3)

    found = [
        *stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1),
        *stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1),
    ]

    assert ids(found) == {first.id, lost.id, third.id}
    assert len(found) == 3


def test_row_lost_by_a_killed_web_process_is_delivered_with_its_successors_first(own_redis, lesson):
    clock, classes = Clock(lesson.at(30)), [lesson.classroom.pk.bytes]
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    publish_rows(own_redis.client, kept([lesson.does(27, "p1", "answer")]), 1)
    stream.read(classes, clock(), block_ms=0)
    lost, later = kept([lesson.does(28, "p1", "answer"), lesson.does(29, "p1", "answer")])
    publish_rows(own_redis.client, [later], 1, origin=b"its successor")

    assert ids(stream.read(classes, clock(), block_ms=0)) == {lost.id, later.id}


def test_row_lost_during_a_blocking_read_is_delivered_with_the_next_entry(own_redis, lesson):
    classes = [lesson.classroom.pk.bytes]
    # The clock advances by 0.1 s each time it is read.
    stream = StoredStream(own_redis.url, itertools.count(0.0, 0.1).__next__)
    stream.follow([3])
    publish_rows(own_redis.client, kept([lesson.does(27, "p1", "answer")]), 1)
    stream.read(classes, lesson.at(29), block_ms=100)
    lost, later = kept([lesson.does(30, "p1", "answer", delay_s=delay_s) for delay_s in (0.01, 0.05)])
    publish_rows(own_redis.client, [later], 3)

    assert ids(stream.read(classes, lesson.at(30), block_ms=100)) == {lost.id, later.id}


@pytest.mark.parametrize("is_emptied", [True, False])
def test_table_is_swept_at_once_only_if_redis_was_flushed(own_redis, lesson, is_emptied):
    clock, classes = Clock(lesson.at(30)), [lesson.classroom.pk.bytes]
    stream, another = (StoredStream(own_redis.url, clock.monotonic_s) for _ in range(2))
    stream.follow([3])
    stream.read(classes, clock(), block_ms=0)
    (lost,) = kept([lesson.does(29, "p1", "answer")])
    if is_emptied:
        publish_rows(own_redis.client, [lost], 1)
        own_redis.client.flushall()
    another.follow([4])

    assert ids(stream.read(classes, clock(), block_ms=0)) == ({lost.id} if is_emptied else set())


@pytest.mark.parametrize("has_died", [True, False])
def test_table_is_swept_at_once_when_a_web_process_dies_before_publishing(own_redis, lesson, has_died):
    clock, classes = Clock(lesson.at(30)), [lesson.classroom.pk.bytes]
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    with own_redis.client.pubsub() as web:
        web.subscribe(PUBLISHERS)
        web.get_message(timeout=5)
        stream.follow([3])
        stream.read(classes, clock(), block_ms=0)
        (lost,) = kept([lesson.does(29, "p1", "answer")])
        if has_died:
            web.close()
            eventually(lambda: own_redis.client.pubsub_numsub(PUBLISHERS)[0][1] == 0)

        assert ids(stream.read(classes, clock(), block_ms=0)) == ({lost.id} if has_died else set())


def test_row_whose_id_has_no_timestamp_does_not_block_other_rows(lesson):
    clock = Clock(timezone.now())
    by_hand, other = (lesson.does(n, "p1", "hint", delay_s=30 - n) for n in (1, 2))
    by_hand.id = uuid.UUID("f47ac10b-58cc-4372-a567-0e02b2c3d479")
    kept([by_hand, other])

    assert ids(
        StoredStream(None, clock.monotonic_s).read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    ) == {other.id}


class Sweeping:
    """A stream whose background sweep is blocked until `go_on`. The row `lost` is in the table only."""

    def __init__(self, own_redis: OwnRedis, lesson: Lesson, sweeper: ThreadPoolExecutor) -> None:
        self.clock = Clock(lesson.at(30))
        self.classes = [lesson.classroom.pk.bytes]
        self.stream = StoredStream(own_redis.url, self.clock.monotonic_s, sweeper)
        self.stream.follow([3])
        self.read()
        (self.lost,) = kept([lesson.does(31, "p1", "hint")])
        self.may_go_on = threading.Event()
        self._sweeper = sweeper
        sweeper.submit(self.may_go_on.wait, 20)
        assert self.read(after_s=SWEEP_EVERY_S) == set()

    def read(self, after_s: float = 0) -> set[uuid.UUID]:
        self.clock.now += dt.timedelta(seconds=after_s)
        return ids(self.stream.read(self.classes, self.clock(), block_ms=0))

    def go_on(self) -> None:
        self.may_go_on.set()
        self._sweeper.submit(int).result(20)


@pytest.fixture
def sweeping(transactional_db, own_redis, lesson) -> Iterator[Sweeping]:
    with ThreadPoolExecutor(1) as sweeper:
        sweeping = Sweeping(own_redis, lesson, sweeper)
        yield sweeping
        sweeping.go_on()


def test_stream_is_still_read_while_a_sweep_is_running(sweeping, own_redis, lesson):
    (streamed,) = kept([lesson.does(33, "p2", "hint")])
    publish_rows(own_redis.client, [streamed], 1)
    settled = sweeping.stream.settled

    assert sweeping.read() == {streamed.id}
    assert sweeping.stream.settled == settled
    sweeping.go_on()
    assert sweeping.read() == {sweeping.lost.id}
    assert sweeping.stream.settled > settled


def test_reader_follows_the_address_once_a_sweep_finds_rows_that_the_stream_lacked(
    sweeping, own_redis, lesson
):
    """The old primary stays connected and writable, so nothing fails."""
    with closing(redis.Redis.from_url(f"{own_redis.url}?db=1")) as new_primary:
        for connection in sweeping.stream._reader._client.connection_pool._available_connections:
            connection.db = 1  # which, like a new address, only applies when it next connects
        new_primary.set(sweeping.stream._reader._marker_key, "")  # replicated before the failover
        sweeping.go_on()
        assert sweeping.read() == {sweeping.lost.id}

        streamed = lesson.does(33, "p2", "hint")
        publish_rows(new_primary, [streamed], 1)

    assert sweeping.read() == {streamed.id}


def test_read_waits_for_the_running_sweep_when_the_next_is_due(sweeping):
    threading.Timer(0.1, sweeping.may_go_on.set).start()

    assert sweeping.read(after_s=SWEEP_EVERY_S) == {sweeping.lost.id}


def test_known_gap_is_filled_without_waiting_for_the_running_sweep(sweeping, own_redis):
    own_redis.client.xadd(key_of(3), {FIELD: b"\xff"})

    assert sweeping.read() == {sweeping.lost.id}
    sweeping.go_on()
    assert sweeping.read() == set()


def test_sweep_skips_rows_of_a_class_that_was_dropped_while_it_ran(sweeping):
    sweeping.go_on()
    sweeping.classes = []

    assert sweeping.read() == set()
    assert sweeping.stream._seen.unknown_in(sweeping.lost.id.bytes) == [sweeping.lost.id.bytes]


def test_row_that_commits_slowly_just_after_a_sweep_is_found_by_the_next(own_redis, lesson):
    clock, classes = Clock(lesson.at(30)), [lesson.classroom.pk.bytes]
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    stream.read(classes, clock(), block_ms=0)
    (slow,) = kept([lesson.does(30 - SLOWEST_COMMIT_S, "p1", "hint")])
    clock.now = lesson.at(30 + SWEEP_EVERY_S)

    assert ids(stream.read(classes, clock(), block_ms=0)) == {slow.id}


def test_row_that_commits_slowly_just_after_a_background_sweep_is_found_by_the_next(sweeping, lesson):
    sweeping.go_on()
    sweeping.read()
    (slow,) = kept([lesson.does(30 + SWEEP_EVERY_S - SLOWEST_COMMIT_S, "p1", "hint")])

    sweeping.read(after_s=SWEEP_EVERY_S)
    sweeping.go_on()

    assert sweeping.read() == {slow.id}


def test_table_is_polled_while_redis_is_down_and_streaming_resumes_afterwards(own_redis, lesson):
    clock = Clock(timezone.now())
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    assert stream._reader.is_up

    own_redis.stop()
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    clock.now += dt.timedelta(seconds=1)
    without = kept([lesson.does(30.5, "p1", "hint")])
    polled = stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    was_streaming = stream._reader.is_up

    own_redis.start()
    clock.now += dt.timedelta(seconds=3)
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    with_it = kept([lesson.does(32, "p1", "error")])
    publish_rows(own_redis.client, with_it, 1)
    streamed = stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)

    assert not was_streaming
    assert ids(polled) == {row.id for row in without}
    assert ids(streamed) == {row.id for row in with_it}
    assert stream._reader.is_up


@pytest.mark.parametrize(
    ("setting", "reason"), [("maxmemory", "maxmemory"), ("min-replicas-to-write", "NOREPLICAS")]
)
def test_table_is_polled_while_redis_refuses_writes(own_redis, lesson, caplog, setting, reason):
    clock = Clock(lesson.at(30))
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)
    own_redis.client.config_set(setting, 1)

    for at_s in (31, 32, 33, 34):  # This passes the next reconnection attempt, but not the next sweep.
        (row,) = kept([lesson.does(at_s - 0.5, "p1", "help_request")])
        clock.now = lesson.at(at_s)
        assert ids(stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)) == {row.id}
        assert not stream._reader.is_up
    assert sum(reason in record.reason for record in caplog.records if record.msg == "stream_lost") == 1

    own_redis.client.config_set(setting, 0)
    clock.now = lesson.at(37)
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)
    assert stream._reader.is_up


def test_row_stored_after_the_last_poll_is_delivered_as_soon_as_redis_is_back(own_redis, lesson):
    clock, classes = Clock(lesson.at(30)), [lesson.classroom.pk.bytes]
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    stream.read(classes, clock(), block_ms=0)
    own_redis.client.config_set("min-replicas-to-write", 1)
    stream.read(classes, clock(), block_ms=0)
    (unpublished,) = kept([lesson.does(31, "p1", "hint")])

    own_redis.client.config_set("min-replicas-to-write", 0)
    clock.now = lesson.at(30 + REDIS_RETRY_S)

    assert ids(stream.read(classes, clock(), block_ms=0)) == {unpublished.id}


def test_partitions_followed_while_redis_is_down_are_streamed_when_it_returns(own_redis, lesson):
    clock = Clock(timezone.now())
    own_redis.stop()
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)

    own_redis.start()
    clock.now += dt.timedelta(seconds=3)
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    rows = kept([lesson.does(32, "p1", "error")])
    publish_rows(own_redis.client, rows, 1)

    assert ids(stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)) == {row.id for row in rows}
    assert stream._reader.is_up


def test_rows_are_found_after_the_clock_is_set_back(lesson):
    now = timezone.now()
    # The clock advances by ten seconds each time it is read.
    stream = StoredStream(None, itertools.count(0.0, 10.0).__next__)
    stream.read([lesson.classroom.pk.bytes], now + dt.timedelta(hours=1), block_ms=1)
    rows = kept([lesson.does(20, "p1", "hint")])

    found = stream.read([lesson.classroom.pk.bytes], now, block_ms=1)

    assert ids(found) == {row.id for row in rows}


def test_recreated_stream_is_read_although_its_old_entry_ids_were_in_the_future(own_redis, lesson):
    clock = Clock(lesson.at(30))
    own_redis.client.xadd(key_of(3), {FIELD: b""}, id=int(lesson.at(365 * 86_400).timestamp() * 1000))
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    own_redis.client.delete(key_of(3))
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)
    row = lesson.does(31, "p1", "hint")  # This row is not stored, so only the stream can deliver it.
    publish_rows(own_redis.client, [row], 1)

    assert ids(stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)) == {row.id}


def test_seen_ids_from_the_future_are_dropped_when_the_clock_is_set_back(lesson):
    stream = StoredStream(None, itertools.count().__next__)
    kept([lesson.does(25, "p1", "hint")])
    assert stream.read([lesson.classroom.pk.bytes], lesson.at(30), block_ms=0)

    stream.read([lesson.classroom.pk.bytes], lesson.at(-86_400), block_ms=0)

    assert remembered(stream) == 0


def test_without_redis_every_row_is_polled_once(lesson):
    clock = Clock(timezone.now())
    stream = StoredStream("redis://127.0.0.1:1/0", clock.monotonic_s)
    stream.follow([3])
    rows = [lesson.does(30 + n / 2, "p1", "hint") for n in range(20)]
    found = []
    for row in rows:
        kept([row])
        clock.now = max(clock.now, row.received_at) + dt.timedelta(seconds=0.3)
        found += stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)

    assert [row.id for row in found] == [row.id.bytes for row in rows]


def test_without_redis_a_row_that_commits_just_after_a_poll_is_found_by_the_next(lesson):
    clock, classes = Clock(lesson.at(30)), [lesson.classroom.pk.bytes]
    stream = StoredStream(None, clock.monotonic_s)
    stream.read(classes, clock(), block_ms=0)
    (received_before,) = kept([lesson.does(29, "p1", "hint")])
    clock.now = lesson.at(30.5)

    assert ids(stream.read(classes, clock(), block_ms=0)) == {received_before.id}


@pytest.mark.parametrize("stood_s", [3, 8])
def test_without_redis_a_stalled_worker_skips_no_earlier_row(lesson, stood_s):
    clock = Clock(lesson.at(30))
    with ThreadPoolExecutor(1) as sweeper:
        stream = StoredStream(None, clock.monotonic_s, sweeper)
        stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)
        rows = kept([lesson.does(30.5, "p1", "hint"), lesson.does(29 + stood_s, "p1", "hint")])
        clock.now = lesson.at(30 + stood_s)

        found = stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0)

    assert ids(found) == {row.id for row in rows}


def test_without_redis_the_read_that_collects_a_sweep_also_polls(transactional_db, lesson):
    clock, classes = Clock(lesson.at(30)), [lesson.classroom.pk.bytes]
    with ThreadPoolExecutor(1) as sweeper:
        stream = StoredStream(None, clock.monotonic_s, sweeper)
        stream.read(classes, clock(), block_ms=0)
        clock.now = lesson.at(30 + SWEEP_EVERY_S)
        stream.read(classes, clock(), block_ms=0)
        (meanwhile,) = kept([lesson.does(50, "p1", "hint")])
        clock.now = lesson.at(60)

        assert ids(stream.read(classes, clock(), block_ms=0)) == {meanwhile.id}


def test_malformed_stream_entry_is_skipped_and_flagged_as_a_gap(own_redis, lesson):
    clock = Clock(timezone.now())
    reader = StreamReader(own_redis.url, clock.monotonic_s)
    reader.follow([3])
    reader.read(1)
    own_redis.client.xadd(key_of(3), {b"d": b"\xff\x00nonsense"})
    publish_rows(own_redis.client, [lesson.does(1, "p1", "hint")], 1)
    reader.has_gap = False

    rows = list(reader.rows_in(reader.read(1)))

    assert len(rows) == 1
    assert reader.has_gap


@pytest.mark.parametrize(
    ("metadata", "item"),
    [({"item": "8", "skill": 8, "attempt": "2", "late": None}, "8"), (["item"], "")],
    ids=["wrong types", "not an object"],
)
def test_streamed_row_with_malformed_metadata_is_delivered_with_the_usable_part(
    own_redis, lesson, metadata, item
):
    stream = StoredStream(own_redis.url, Clock(lesson.begin).monotonic_s)
    stream.follow([3])
    stream.read([lesson.classroom.pk.bytes], lesson.at(1), block_ms=0)
    lesson.does(2, "p1", "hint").metadata = metadata
    publish_rows(own_redis.client, kept(lesson.rows), 1)

    (found,) = map(observation_of, stream.read([lesson.classroom.pk.bytes], lesson.at(3), block_ms=0))

    assert (found.item, found.skill, found.attempt, found.late) == (item, "", None, False)


def test_seen_ids_expire(lesson):
    clock = Clock(timezone.now())
    stream = StoredStream(None, clock.monotonic_s)
    kept([lesson.does(25 + n / 100, "p1", "hint") for n in range(50)])
    stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
    assert remembered(stream) == 50

    for _ in range(14):
        clock.now += dt.timedelta(seconds=6)
        stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)

    assert remembered(stream) == 0


def test_rows_of_another_workers_classes_are_not_delivered(own_redis, lesson, other_room):
    stream = StoredStream(own_redis.url)
    stream.follow([3])
    ours, theirs = kept(
        [lesson.does(25, "p1", "hint"), Lesson(other_room, lesson.begin).does(25, "q0", "hint")]
    )
    publish_rows(own_redis.client, [theirs], 1)

    assert ids(stream.read([lesson.classroom.pk.bytes], lesson.at(30), block_ms=1)) == {ours.id}


@pytest.mark.parametrize("is_streamed", [True, False], ids=["from the stream", "from the rows"])
def test_flood_is_capped_without_dropping_help_requests_classmates_or_later_rows(
    own_redis, lesson, monkeypatch, is_streamed
):
    monkeypatch.setattr(floods, "ROWS_A_WINDOW", 10)
    clock = Clock(lesson.at(30))
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    kept([lesson.does(25 + n / 100, "p1", "keypress") for n in range(50)])
    beside = kept([lesson.does(26, "p1", "help_request"), lesson.does(26, "p2", "keypress")])
    if is_streamed:
        publish_rows(own_redis.client, lesson.rows, 1)
    after = kept([lesson.does(155, "p1", "keypress")])

    found = []
    while clock.now < lesson.at(170):
        found += stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)
        clock.now += dt.timedelta(seconds=6)

    assert ids(found) > {row.id for row in beside + after}
    assert len(found) == 10 + len(beside + after)


def test_help_button_in_a_loop_is_capped_long_before_other_metrics(own_redis, lesson):
    clock = Clock(lesson.at(30))
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])
    kept(
        [
            lesson.does(25 + n / 100, "p1", kind, n % 2)
            for n in range(150)
            for kind in ("help_request", "answer")
        ]
    )

    found = stream.read([lesson.classroom.pk.bytes], clock(), block_ms=1)

    assert Counter(row.metric_type for row in found) == {"help_request": 120, "answer": 150}


@pytest.fixture
def read_at(own_redis, lesson, monkeypatch):
    """Return a function that reads at a second of the lesson, with a flood limit of ten in windows from 0 s on."""
    monkeypatch.setattr(floods, "ROWS_A_WINDOW", 10)
    clock = Clock(lesson.begin)
    stream = StoredStream(own_redis.url, clock.monotonic_s)
    stream.follow([3])

    def read(second: float) -> set[uuid.UUID]:
        clock.now = lesson.at(second)
        return ids(stream.read([lesson.classroom.pk.bytes], clock(), block_ms=0))

    read(0)
    return read


def test_sweep_of_many_streamed_rows_takes_one_query(own_redis, lesson, read_at, django_assert_num_queries):
    rows = kept(
        [lesson.does(1 + n / 10, pupil, "keypress") for pupil in ("p1", "p2", "p3") for n in range(9)]
    )
    publish_rows(own_redis.client, rows, 1)

    with django_assert_num_queries(1):
        assert len(read_at(SWEEP_EVERY_S)) == len(rows)


def test_sweep_fetches_a_bounded_part_of_a_flood(lesson, read_at, monkeypatch):
    kept([lesson.does(1 + n / 100, "p1", "keypress") for n in range(200)])
    (beside,) = kept([lesson.does(4, "p1", "help_request")])
    fetch = Mock(wraps=stored_stream.rows_with_ids)
    monkeypatch.setattr(stored_stream, "rows_with_ids", fetch)

    assert beside.id in read_at(SWEEP_EVERY_S)
    assert len(fetch.call_args.args[0]) == 2 * floods.ROWS_A_WINDOW + 1


def test_rows_seen_in_one_flood_window_do_not_hide_those_of_the_next(own_redis, lesson, read_at):
    publish_rows(own_redis.client, kept([lesson.does(57 + n / 10, "p1", "keypress") for n in range(9)]), 1)
    read_at(59)
    missed = kept([lesson.does(61 + n / 10, pupil, "keypress") for pupil in ("p1", "p2") for n in range(9)])

    assert read_at(65) == {row.id for row in missed}
