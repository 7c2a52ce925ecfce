"""Group commit on a real database: durable before acknowledged, each batch once, bounded bytes and time."""

import asyncio
import contextlib
import datetime as dt
import time
from collections.abc import AsyncIterator, Awaitable, Generator, Iterator
from contextlib import closing
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import psycopg
import pytest
from asgiref.sync import sync_to_async
from django.db import connection
from prometheus_client import REGISTRY
from psycopg.conninfo import make_conninfo
from psycopg.generators import execute
from uuid_utils.compat import uuid7

from gaia_site.database import watched
from gaia_site.problems import Problem
from tests.ingest.senders import app_key, metric, request, send_batch
from tests.polling import until
from tests.relay import Relay
from usability.ingest import buffer, exchange, transaction
from usability.ingest.batch import ROW_OVERHEAD_BYTES, Batch, Mismatch, Overloaded, Refused, Unavailable
from usability.ingest.copy import COPY_STATEMENT, Encoded, Encoder, copy_data, ids_from
from usability.ingest.decode import Decoded, Metric
from usability.ingest.endpoint import Ingest, _conninfo
from usability.ingest.rows import SETTLE
from usability.models import Enrollment, UsabilityMetric
from usability.storage import partitions

pytestmark = pytest.mark.django_db(transaction=True)


@sync_to_async
def count() -> int:
    return UsabilityMetric.objects.count()


@pytest.fixture
async def commits(stored: None) -> AsyncIterator[buffer.WriteBuffer]:
    running = buffer.WriteBuffer(_conninfo(), lambda batches: None)
    yield running
    await running.close()


def batch(*values: float, student_id: str = "ada", key: str | None = None, body: bytes = b"") -> Batch:
    """Return a batch with one encoded row per value, bypassing validation."""
    now_us = time.time_ns() // 1000
    metrics = [Metric(student_id, "maths", "keypress", value) for value in values]
    decoded = Decoded(metrics, [one.sitting for one in metrics], [now_us] * len(metrics))
    encoded = Encoder(lambda student_id, app_name: None).encode(
        decoded, ids_from(now_us, len(metrics)), now_us
    )
    return Batch(encoded, ("b:test", key) if key else None, body)


@contextlib.contextmanager
def locked_table() -> Generator[None]:
    """Lock the metrics table from another connection, so that nothing can be stored meanwhile."""
    with psycopg.connect(_conninfo()) as holder:
        holder.execute("LOCK TABLE usability_metrics IN ACCESS EXCLUSIVE MODE")
        yield
        holder.rollback()


async def test_consecutive_student_requests_share_one_commit(
    stored: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("usability.ingest.endpoint.PUPILS_EVERY_S", 3600)
    ingest, pupil = (
        Ingest(_conninfo(), None),
        replace(app_key("maths", student_id="stu-0001"), kind="student"),
    )
    await send_batch(ingest, metric(), principal=pupil)
    waiting = []
    for _ in range(3):
        waiting.append(asyncio.create_task(send_batch(ingest, metric(metric_value=7), principal=pupil)))
        await send_batch(ingest, metric())  # an app's server does not wait for the ticker

    ingest._pupils._ticking.cancel()  # which releases its waiters
    await asyncio.gather(*waiting)
    await ingest.close()

    with psycopg.connect(_conninfo()) as asking:
        by_commit = "SELECT count(*) FROM usability_metrics WHERE metric_value = 7 GROUP BY xmin::text"
        assert asking.execute(by_commit).fetchall() == [(3,)]


@pytest.mark.parametrize(("metric_type", "is_held"), [("help_request", True), ("keypress", False)])
async def test_routine_batches_wait_only_while_a_help_request_is_being_stored(
    stored: None, monkeypatch: pytest.MonkeyPatch, metric_type: str, is_held: bool
) -> None:
    monkeypatch.setattr("usability.priority.GIVE_WAY_S", 3600)
    ingest = Ingest(_conninfo(), None)
    page = {"origin": "https://app.example"}
    dry_run = {"query": {"validate_only": "1"}}  # which does not wait for the table

    with locked_table():
        storing = asyncio.create_task(
            send_batch(ingest, metric(metric_type=metric_type, metric_value=1), **page)
        )
        await until(lambda: ingest._buffer._committing)
        routine = asyncio.create_task(send_batch(ingest, metric(), **page, **dry_run))
        await asyncio.wait([routine], timeout=0.3 if is_held else 5)
        assert routine.done() is not is_held
        assert (await send_batch(ingest, metric(), **dry_run)).status == 200  # an app's server does not wait

    async with asyncio.timeout(10):
        assert [(await storing).status, (await routine).status] == [202, 200]
    await ingest.close()


async def test_request_times_out_while_its_batch_waits_for_the_commit(
    stored: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    ingest = Ingest(_conninfo(), None)
    await send_batch(ingest, metric())
    monkeypatch.setattr("usability.ingest.endpoint.TAKE_TIMEOUT_S", 0.2)

    with locked_table(), pytest.raises(Problem) as refused:
        await asyncio.wait_for(send_batch(ingest, metric()), buffer.COMMIT_TIMEOUT_S / 2)
    await ingest.close()

    assert await UsabilityMetric.objects.acount() == 2
    assert "may or may not have been stored" in refused.value.detail


async def test_writer_that_gathered_in_vain_counts_no_commit(
    commits: buffer.WriteBuffer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "GATHER_S", 3600)
    before = REGISTRY.get_sample_value("gaia_ingest_commit_rows_count")

    with locked_table():
        first = asyncio.create_task(commits.store(batch(1)))
        await until(lambda: commits._committing)
        second = asyncio.create_task(commits.store(batch(2)))
        await until(lambda: commits._gathered._waiters)
    await asyncio.gather(first, second)
    await commits.close()

    assert REGISTRY.get_sample_value("gaia_ingest_commit_rows_count") - before == 2


async def test_buffer_connections_use_all_options_of_the_database_url(
    stored: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    said = {"sslcert": "gaia.crt", "target_session_attrs": "read-write"}
    with monkeypatch.context() as patch:
        for name, value in (said | {"options": "-c search_path=gaia"}).items():
            patch.setitem(connection.settings_dict["OPTIONS"], name, value)
        commits = buffer.WriteBuffer(_conninfo(), lambda batches: None)

    async with await commits._connect() as made:
        assert said.items() <= made.info.get_parameters().items()
        assert await (await made.execute("SHOW search_path")).fetchone() == ("gaia",)


async def test_buffer_forces_synchronous_commit_on(stored: None) -> None:
    commits = buffer.WriteBuffer(f"{_conninfo()} options='-c synchronous_commit=off'", lambda batches: None)

    async with await commits._connect() as made:
        assert await (await made.execute("SHOW synchronous_commit")).fetchone() == ("on",)


@pytest.mark.parametrize(("is_pooler", "limit"), [(False, "8s"), (True, "0")])
async def test_statement_timeout_is_set_only_on_a_direct_connection_and_not_on_a_pooler(
    stored: None, is_pooler: bool, limit: str
) -> None:
    with closing(Relay()) as relay:
        relay.is_pooler = is_pooler
        commits = buffer.WriteBuffer(relay.url, lambda batches: None)

        async with await commits._connect() as made:
            assert "options" not in made.info.get_parameters()
            assert await (await made.execute("SHOW statement_timeout")).fetchone() == (limit,)


def test_django_connection_has_its_own_application_name_so_ingest_never_kills_it() -> None:
    connection.ensure_connection()

    assert connection.connection.info.parameter_status("application_name") not in ("", "gaia-ingest")


async def test_batch_is_not_acknowledged_before_it_is_committed(ingest: Ingest) -> None:
    await send_batch(ingest, metric())
    with locked_table():
        waiting = asyncio.create_task(send_batch(ingest, metric()))
        done, _ = await asyncio.wait({waiting}, timeout=0.3)
        assert not done
    assert (await waiting).status == 202
    assert await count() == 2


async def test_decoded_metrics_are_freed_while_the_batch_waits_for_its_commit(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = Metric("ada", "maths", "keypress", 1.0)
    decoded = Decoded([one], [one.sitting], [time.time_ns() // 1000])
    monkeypatch.setattr("usability.ingest.endpoint.decode_body", lambda *_, **__: decoded)

    with locked_table():
        waiting = asyncio.create_task(send_batch(ingest, metric()))
        await until(lambda: not decoded.metrics)

    assert ((await waiting).body["accepted"], await count()) == (1, 1)


async def test_batch_refused_by_the_database_does_not_fail_the_rest_of_its_group(
    commits: buffer.WriteBuffer,
) -> None:
    # All three are queued before a writer runs, so they form one group.
    group = [batch(1, 2), batch(4, float("nan")), batch(3)]

    answers = await asyncio.gather(*map(commits.store, group), return_exceptions=True)

    assert [type(answer) for answer in answers] == [bool, Refused, bool]
    assert await count() == 3


@sync_to_async
def forget_days() -> None:
    """Drop the partitions from today on, which is the state after a week without a detection worker."""
    for day in partitions.existing_days():
        if day >= dt.datetime.now(tz=dt.UTC).date():
            with connection.cursor() as cursor:
                cursor.execute(f"DROP TABLE {partitions.partition_name(day)}")


async def test_missing_daily_partition_is_created_on_ingest(ingest: Ingest) -> None:
    if not await sync_to_async(partitions.is_native)():
        pytest.skip("a hypertable makes its days by itself")
    await forget_days()

    answers = await asyncio.gather(
        send_batch(ingest, metric()),
        send_batch(ingest, {"batch_id": str(uuid7()), "metrics": [metric(), metric()]}),
    )

    assert [answer.status for answer in answers] == [202, 202]
    assert await count() == 3


async def test_ingest_is_503_while_the_missing_partition_cannot_be_created(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not await sync_to_async(partitions.is_native)():
        pytest.skip("a hypertable makes its days by itself")
    await forget_days()
    monkeypatch.setattr(partitions, "DDL_LOCK_TIMEOUT", "50ms")

    with psycopg.connect(_conninfo()) as maintenance:
        maintenance.execute("LOCK TABLE ONLY usability_metrics IN SHARE UPDATE EXCLUSIVE MODE")
        with pytest.raises(Problem) as refused:
            await send_batch(ingest, metric())

    assert refused.value.status == 503
    assert (await send_batch(ingest, metric())).status == 202


async def test_copies_of_a_batch_in_one_group_are_stored_once(commits: buffer.WriteBuffer) -> None:
    copies = [batch(1, 2, key="b-1") for _ in range(4)]

    assert await asyncio.gather(*map(commits.store, copies)) == [False, True, True, True]
    assert await count() == 2


async def test_duplicate_that_shares_a_commit_with_a_new_batch_is_not_handed_to_detection(
    stored: None,
) -> None:
    """Its rows have new ids, so detection would count them a second time."""
    handed_over: list[Encoded] = []
    commits = buffer.WriteBuffer(_conninfo(), handed_over.extend)
    first, retry, new = batch(1, key="b-1"), batch(1, key="b-1"), batch(2, key="b-2")
    await commits.store(first)

    await asyncio.gather(commits.store(retry), commits.store(new))
    await commits.close()

    assert handed_over == [first.encoded, new.encoded]


async def test_writers_that_get_the_same_batches_in_opposite_order_do_not_deadlock(
    commits: buffer.WriteBuffer,
) -> None:
    is_blocked = "SELECT FROM pg_locks WHERE NOT granted AND pid = %s"
    async with await commits._connect() as one, await commits._connect() as other:
        await transaction._begin(one, [batch(1, key="a")], buffer.COMMIT_TIMEOUT_S)
        waiting = asyncio.create_task(
            transaction._begin(other, [batch(2, key="b"), batch(1, key="a")], buffer.COMMIT_TIMEOUT_S)
        )
        with psycopg.connect(_conninfo(), autocommit=True) as asking:
            await until(lambda: asking.execute(is_blocked, [other.info.backend_pid]).fetchall())

        assert await transaction._begin(one, [batch(2, key="b")], buffer.COMMIT_TIMEOUT_S)
        await one.commit()
        assert await waiting == []


async def test_commit_larger_than_the_socket_buffer_is_stored_completely(
    commits: buffer.WriteBuffer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "SEND_BUFFER_BYTES", 4_096)

    await commits.store(batch(*range(5_000), key="b-1"))

    assert await count() == 5_000


async def test_batch_id_never_appears_in_sql_text_that_the_server_may_log(
    commits: buffer.WriteBuffer,
) -> None:
    @sync_to_async
    def statements() -> str:
        with connection.cursor() as cursor:
            cursor.execute("SELECT query FROM pg_stat_activity WHERE application_name = 'gaia-ingest'")
            return "; ".join(query for (query,) in cursor.fetchall())

    with locked_table():
        waiting = asyncio.create_task(commits.store(batch(1, key="pupil-17")))
        end = time.monotonic() + 10
        while "COPY" not in (found := await statements()):
            assert time.monotonic() < end, found
            await asyncio.sleep(0.01)

    assert "pupil-17" not in found
    assert await waiting is False


async def test_key_reused_with_another_body_is_a_mismatch_within_and_across_groups(
    commits: buffer.WriteBuffer,
) -> None:
    same = [batch(1, key="k", body=b"one"), batch(1, key="k", body=b"two")]

    answers = await asyncio.gather(*map(commits.store, same), return_exceptions=True)

    assert answers[0] is False
    assert isinstance(answers[1], Mismatch)
    with pytest.raises(Mismatch):
        await commits.store(batch(1, key="k", body=b"three"))
    assert await count() == 1


async def test_key_repeated_within_a_group_is_compared_with_the_stored_body(
    commits: buffer.WriteBuffer,
) -> None:
    await commits.store(batch(1, key="k", body=b"one"))
    again = [batch(1, key="k", body=body) for body in (b"two", b"two", b"one")]

    answers = await asyncio.gather(*map(commits.store, again), return_exceptions=True)

    assert [type(answer) for answer in answers] == [Mismatch, Mismatch, bool]
    assert answers[2] is True
    assert await count() == 1


async def test_full_buffer_answers_503_and_loses_no_acknowledged_batch(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch
) -> None:
    await send_batch(ingest, metric())
    monkeypatch.setattr(buffer, "WAITING_BYTES_LIMIT", 40_000)
    with locked_table():
        tasks = []
        for _ in range(30):
            tasks.append(asyncio.create_task(send_batch(ingest, [metric()] * 3)))
            await asyncio.sleep(0.005)
        await until(lambda: any(task.done() for task in tasks))
    answers = await asyncio.gather(*tasks, return_exceptions=True)

    refused = [answer for answer in answers if isinstance(answer, Problem)]
    assert {answer.slug for answer in refused} == {"overloaded"}
    assert any("Too many metrics" in answer.detail for answer in refused)  # a timeout has the same slug
    assert all(answer.retry_after_s for answer in refused)
    accepted = len(answers) - len(refused)
    assert 0 < accepted < 30
    assert await count() == 1 + 3 * accepted


async def test_bodies_that_wait_for_the_database_are_bounded_but_others_and_a_help_request_find_room(
    stored: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These batches wait for their student's row, and so never reach the write buffer."""
    large = [metric()] * 100
    monkeypatch.setattr("usability.ingest.endpoint.TAKEN_LIMIT_BYTES", 4 * len(request(large).body))
    ingest, key = Ingest(_conninfo(), None), app_key()
    with psycopg.connect(_conninfo()) as holder:
        holder.execute(f"LOCK TABLE {Enrollment._meta.db_table} IN ACCESS EXCLUSIVE MODE")
        senders = [*[key] * 5, app_key(), app_key()]
        tasks = [asyncio.create_task(send_batch(ingest, large, principal=one)) for one in senders]
        asking = asyncio.create_task(send_batch(ingest, metric(metric_type="help_request", metric_value=1)))
        await until(lambda: sum(task.done() for task in tasks) == 3)
    answers = await asyncio.gather(*tasks, asking, return_exceptions=True)
    again = await send_batch(ingest, large)
    await ingest.close()

    assert [one.status for one in (*answers, again)] == [202, 202, 202, 503, 503, 202, 503, 202, 202]
    assert await count() == 5 * 100 + 1


async def test_backlogs_of_browsers_that_wait_for_their_turn_are_bounded(
    stored: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    backlog = [metric()] * 100
    monkeypatch.setattr("usability.ingest.endpoint.BACKLOGS_LIMIT_BYTES", 3 * len(request(backlog).body))
    ingest, key = Ingest(_conninfo(), None), app_key()

    sending = (send_batch(ingest, backlog, principal=key, origin="https://app.example") for _ in range(5))
    answers = await asyncio.gather(*sending, return_exceptions=True)
    await ingest.close()

    assert [one.status for one in answers] == [202, 202, 202, 503, 503], "the first has its turn at once"


async def test_buffer_refuses_a_batch_at_once_while_it_is_full_and_accepts_it_after_a_commit(
    commits: buffer.WriteBuffer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A metric's objects count as well as its encoded bytes, which are a tenth of its memory."""
    monkeypatch.setattr(buffer, "WAITING_BYTES_LIMIT", 3 * ROW_OVERHEAD_BYTES)

    answers = await asyncio.gather(*(commits.store(batch(n)) for n in range(3)), return_exceptions=True)

    assert [type(answer) for answer in answers] == [bool, bool, Overloaded]
    assert await commits.store(batch(2)) is False
    assert await count() == 3


async def test_long_queue_is_stored_in_commits_of_bounded_size(
    stored: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "ROWS_A_COMMIT", 4)
    sizes: list[int] = []
    commits = buffer.WriteBuffer(_conninfo(), lambda group: sizes.append(sum(len(one.rows) for one in group)))

    await asyncio.gather(*(commits.store(batch(*range(size))) for size in (2, 2, 1, 5)))
    await commits.close()

    assert sorted(sizes) == [1, 4, 5]  # a batch is never split


async def test_batch_whose_request_ended_in_the_queue_is_not_stored(commits: buffer.WriteBuffer) -> None:
    """The client got no acknowledgement and sends it again, so without a batch id it would be stored twice."""
    abandoned = batch(1, 2)
    abandoned.done.cancel()

    await asyncio.gather(commits.store(abandoned), commits.store(batch(3)), return_exceptions=True)

    assert await count() == 1


async def test_unreachable_database_fails_the_batch_within_5_seconds(stored: None) -> None:
    commits = buffer.WriteBuffer("host=/nowhere/at/all dbname=gaia", lambda batches: None)
    begun = time.monotonic()

    with pytest.raises(Unavailable):
        await commits.store(batch(1))

    assert time.monotonic() - begun < 5
    await commits.close()


async def test_blocked_commit_times_out_and_the_next_batch_is_stored(
    commits: buffer.WriteBuffer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await commits.store(batch(0))
    monkeypatch.setattr(buffer, "COMMIT_TIMEOUT_S", 0.3)
    with locked_table(), pytest.raises(Unavailable):
        await commits.store(batch(1))

    monkeypatch.undo()
    assert await commits.store(batch(2)) is False
    assert await count() == 2


@pytest.mark.parametrize("is_copying", [False, True])
async def test_hung_ingest_transaction_is_terminated_to_free_its_batch_ids(
    commits: buffer.WriteBuffer, monkeypatch: pytest.MonkeyPatch, is_copying: bool
) -> None:
    hanging = await commits._connect()
    try:
        await transaction._begin(hanging, [batch(1, key="b1")], buffer.COMMIT_TIMEOUT_S)
        if is_copying:
            hanging.pgconn.send_query(COPY_STATEMENT.encode())
        with psycopg.connect(_conninfo(), autocommit=True) as asking, monkeypatch.context() as patch:
            is_read = (
                "SELECT FROM pg_stat_activity WHERE pid = %s AND wait_event = 'ClientRead' AND state = %s"
            )
            wanted = [hanging.info.backend_pid, "active" if is_copying else "idle in transaction"]
            await until(lambda: asking.execute(is_read, wanted).fetchall())
            patch.setattr(buffer, "COMMIT_TIMEOUT_S", 3600)
            await (await commits._connect()).close()
            assert asking.execute(is_read, wanted).fetchall(), "terminated before its timeout"
            patch.setattr(buffer, "COMMIT_TIMEOUT_S", 0)
            await (await commits._connect()).close()

        assert await commits.store(batch(1, key="b1")) is False
    finally:
        await hanging.close()

    assert await count() == 1


@pytest.mark.parametrize("are_rows_late", [False, True])
async def test_server_refuses_a_commit_that_reaches_it_after_the_timeout(
    commits: buffer.WriteBuffer, are_rows_late: bool
) -> None:
    late = batch(1, key="b1")
    is_on_time = "SELECT FROM pg_stat_activity WHERE pid = %s AND state_change > now() - interval '2.5 s'"
    with closing(Relay()) as relay, psycopg.connect(_conninfo(), autocommit=True) as asking:
        relay.is_pooler = True  # so that the session has no timeout
        made = await buffer.WriteBuffer(relay.url, lambda batches: None)._connect()
        pid = await (await made.execute("SELECT pg_backend_pid()")).fetchone()
        await transaction._begin(made, [late], timeout_s=2.0)
        commit: Awaitable[object]
        if are_rows_late:
            made.pgconn.send_query(f"{COPY_STATEMENT}; COMMIT".encode())
            await made.wait(execute(made.pgconn))
            commit = made.wait(exchange._send_all(made.pgconn, copy_data([late.encoded])))
        else:
            await transaction._copy(made, [late], COPY_STATEMENT)
            commit = made.commit()

        await until(lambda: not asking.execute(is_on_time, pid).fetchall())
        with contextlib.suppress(psycopg.Error):
            await commit
        await made.close()

    assert await commits.store(batch(1, key="b1")) is False, "the retry counts as a duplicate"
    assert await count() == 1


async def test_batch_is_unavailable_if_the_server_ends_its_idle_transaction(
    commits: buffer.WriteBuffer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stall(made: watched.AsyncWatchedConnection, *_: object) -> None:
        await made.execute("SET LOCAL idle_in_transaction_session_timeout = 50")
        await until(lambda: made.closed or made.has_unread_input())

    with monkeypatch.context() as patch:
        patch.setattr(transaction, "_copy", stall)
        with pytest.raises(Unavailable):
            await commits.store(batch(1, key="b1"))

    assert await commits.store(batch(1, key="b1")) is False


@pytest.mark.parametrize("what", ["EXECUTE ON FUNCTION pg_terminate_backend", "SELECT ON pg_stat_activity"])
async def test_role_that_may_not_terminate_backends_can_still_store(stored: None, what: str) -> None:
    role = "pg_write_all_data"
    restricted = buffer.WriteBuffer(make_conninfo(_conninfo(), options=f"-c role={role}"), lambda _: None)
    with psycopg.connect(_conninfo(), autocommit=True) as owner:
        owner.execute(f"REVOKE {what} FROM PUBLIC")
        try:
            await restricted.store(batch(1))
        finally:
            owner.execute(f"GRANT {what} TO PUBLIC")
            await restricted.close()

    assert await count() == 1


async def test_buffer_reconnects_after_its_connections_are_terminated(ingest: Ingest) -> None:
    await asyncio.gather(*(send_batch(ingest, metric()) for _ in range(4)))
    await until(lambda: not end_connections())

    answers = [await answer_of(ingest, {"metrics": [metric()]}) for _ in range(4)]

    assert answers == [202] * 4
    assert await count() == 8


@pytest.mark.parametrize("key", [None, "b1"])
async def test_silently_lost_connection_is_abandoned_before_the_commit_timeout(
    stored: None, monkeypatch: pytest.MonkeyPatch, key: str | None
) -> None:
    monkeypatch.setattr(watched, "SILENT_S", 0.1)
    monkeypatch.setattr(watched, "LOST_S", 0.1)
    with closing(Relay()) as relay:
        commits = buffer.WriteBuffer(relay.url, lambda batches: None)
        made, lost = await commits._connect(), batch(1, key=key)
        relay.lose_connections()

        assert await commits._store_group(made, [lost]) is None

    assert time.monotonic() - lost.made_s < buffer.COMMIT_TIMEOUT_S
    assert isinstance(lost.done.exception(), Unavailable)


async def test_read_only_standby_fails_the_batch_as_unavailable_and_is_disconnected(
    commits: buffer.WriteBuffer,
) -> None:
    made, refused = await commits._connect(), batch(1)
    await made.execute("SET default_transaction_read_only = on")

    assert await commits._store_group(made, [refused]) is None
    assert isinstance(refused.done.exception(), Unavailable)


@pytest.fixture
def no_room_for_metrics() -> Iterator[None]:
    """Fail each COPY after its data has been sent, as a full disk does."""
    with psycopg.connect(_conninfo(), autocommit=True) as own:
        own.execute(
            "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';"
            " CREATE TRIGGER no_room BEFORE INSERT ON usability_metrics FOR EACH ROW EXECUTE FUNCTION no_room()"
        )
        yield
        own.execute("DROP FUNCTION no_room CASCADE")


@pytest.mark.usefixtures("no_room_for_metrics")
@pytest.mark.parametrize("key", [None, "first"])
async def test_full_disk_fails_the_batch_as_unavailable_and_is_counted(
    commits: buffer.WriteBuffer, key: str | None
) -> None:
    before = REGISTRY.get_sample_value("gaia_database_disk_full_total") or 0

    with pytest.raises(Unavailable):
        await commits.store(batch(1, 2, key=key))

    assert REGISTRY.get_sample_value("gaia_database_disk_full_total") == before + 1


@pytest.fixture
def role_with_one_connection(stored: None) -> Iterator[str]:
    role = f"one_{uuid7().hex}"
    with psycopg.connect(_conninfo(), autocommit=True) as admin:
        admin.execute(
            f"CREATE ROLE {role} LOGIN PASSWORD '{role}' CONNECTION LIMIT 1"
            " IN ROLE pg_read_all_data, pg_write_all_data"
        )
        yield f"{_conninfo()} user={role} password={role}"
        admin.execute(f"DROP ROLE {role}")


async def test_one_writer_stores_everything_if_a_second_connection_is_refused(
    role_with_one_connection: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "ROWS_A_COMMIT", 1)  # so that the second writer has work too
    commits = buffer.WriteBuffer(role_with_one_connection, lambda batches: None)
    await commits.store(batch(0))

    answers = await asyncio.gather(*(commits.store(batch(1)) for _ in range(50)), return_exceptions=True)
    await commits.close()

    assert answers == [False] * 50


async def test_failed_connection_is_logged_with_its_reason(
    stored: None, caplog: pytest.LogCaptureFixture
) -> None:
    commits = buffer.WriteBuffer(f"{_conninfo()} dbname=nowhere", lambda batches: None)

    await commits._store_group(None, [])

    assert '"nowhere" does not exist' in caplog.records[-1].reason


@pytest.mark.parametrize("condition", ["disk_full", "data_exception"])
async def test_failed_commit_is_logged_without_the_message_that_may_quote_a_row(
    commits: buffer.WriteBuffer,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    condition: str,
) -> None:
    monkeypatch.setattr(exchange, "copy", AsyncMock(side_effect=psycopg.errors.lookup(condition)("pupil-17")))

    with pytest.raises((Unavailable, Refused)):
        await commits.store(batch(1))

    (line,) = [record for record in caplog.records if record.name == "gaia.ingest"]
    assert "pupil-17" not in repr(vars(line))


def end_connections() -> int:
    """Terminate the write buffer's connections, and return how many still existed."""
    with psycopg.connect(_conninfo(), autocommit=True) as connection:
        return connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE application_name = 'gaia-ingest' AND datname = current_database()"
        ).rowcount


async def answer_of(ingest: Ingest, body: Any, **more: Any) -> int:
    try:
        return (await ingest.take(request(body, **more))).status
    except Problem as problem:
        return problem.status


async def test_retried_batches_are_stored_once_while_connections_are_killed(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buffer, "RECONNECT_PAUSE_S", 0.01)
    caller = app_key("maths")
    bodies = [{"batch_id": f"b-{uuid7()}", "metrics": [metric(metric_value=n)] * 3} for n in range(40)]

    async def persist(body: Any) -> None:
        end = time.monotonic() + 30
        while await answer_of(ingest, body, principal=caller) != 202:
            assert time.monotonic() < end
            await asyncio.sleep(0.02)

    async def disturb() -> None:
        for _ in range(12):
            await sync_to_async(end_connections)()
            await asyncio.sleep(0.03)

    disturbing = asyncio.create_task(disturb())
    for some in range(0, 40, 8):
        await asyncio.gather(*map(persist, bodies[some : some + 8]))
    await disturbing

    assert await count() == 3 * len(bodies)


async def test_cancelled_request_stores_all_of_its_batch_or_none(ingest: Ingest) -> None:
    await send_batch(ingest, metric())
    blocked = "SELECT FROM pg_locks WHERE NOT granted AND relation = 'usability_metrics'::regclass"
    with locked_table(), psycopg.connect(_conninfo(), autocommit=True) as asking:
        leaving = asyncio.create_task(send_batch(ingest, [metric()] * 5))
        await until(lambda: asking.execute(blocked).fetchall())
        leaving.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await leaving
    await send_batch(ingest, metric())
    await ingest.close()

    assert await count() in (2, 7)


async def test_close_flushes_the_queue_and_refuses_new_batches(stored: None) -> None:
    commits = buffer.WriteBuffer(_conninfo(), lambda batches: None)
    waiting = [asyncio.create_task(commits.store(batch(n))) for n in range(5)]
    await asyncio.sleep(0)

    await commits.close()

    assert await asyncio.gather(*waiting) == [False] * 5
    with pytest.raises(Overloaded):
        await commits.store(batch(9))
    assert await count() == 5


async def test_writer_cancelled_while_retrying_a_refused_group_fails_all_its_batches(
    commits: buffer.WriteBuffer,
) -> None:
    group = [batch(1), batch(2)]
    with locked_table():
        retrying = asyncio.create_task(commits._store_singly(None, group))
        asyncio.get_running_loop().call_soon(retrying.cancel)
        await asyncio.wait([retrying])

    assert [type(one.done.exception()) for one in group] == [Unavailable] * 2


@pytest.mark.parametrize("keys", ["a", "ab"])
async def test_refused_health_counts_do_not_fail_the_batches_in_their_commit(
    commits: buffer.WriteBuffer, keys: str
) -> None:
    # The batches are queued before a writer runs, or it would commit the counts alone.
    storing = asyncio.gather(*(commits.store(batch(1, key=key)) for key in keys))
    commits.count(("maths", dt.datetime(2026, 1, 12, 10, tzinfo=dt.UTC), "dead_click", "x"), 2**63)

    were_known = await storing
    commits._counts.clear()

    assert (were_known, await count()) == ([False] * len(keys), len(keys))


async def test_close_tries_refused_health_counts_only_once(
    commits: buffer.WriteBuffer, caplog: pytest.LogCaptureFixture
) -> None:
    commits.count(("maths", dt.datetime(2026, 1, 12, 10, tzinfo=dt.UTC), "dead_click", "x"), 2**63)

    await commits.close()

    assert caplog.messages.count("ingest_commit_refused") == 1


async def test_large_backlog_of_health_counts_is_stored_in_several_commits(
    commits: buffer.WriteBuffer,
) -> None:
    hour = dt.datetime(2026, 1, 12, 10, tzinfo=dt.UTC)
    for number in range(buffer.ROWS_A_COMMIT + 1):
        commits.count(("maths", hour, "dead_click", f"element-{number}"))

    await commits.close()

    with psycopg.connect(_conninfo()) as asking:
        by_commit = "SELECT count(*) FROM usability_apphealthcount GROUP BY xmin::text ORDER BY 1"
        assert asking.execute(by_commit).fetchall() == [(1,), (buffer.ROWS_A_COMMIT,)]


def test_settle_time_exceeds_the_longest_queue_wait_plus_commit() -> None:
    assert SETTLE.total_seconds() > buffer.QUEUED_MAX_S + buffer.COMMIT_TIMEOUT_S


async def test_batch_queued_too_long_is_not_stored(commits: buffer.WriteBuffer) -> None:
    stale, fresh = batch(1), batch(2)
    stale.made_s -= buffer.QUEUED_MAX_S + 1

    outcomes = await asyncio.gather(commits.store(stale), commits.store(fresh), return_exceptions=True)

    assert isinstance(outcomes[0], Unavailable)
    assert outcomes[1] is False
    assert await count() == 1


async def test_receipt_time_is_taken_after_the_roster_lookup(
    ingest: Ingest, monkeypatch: pytest.MonkeyPatch
) -> None:
    learn, learned_at = ingest._look_up_classrooms, []

    async def noting(*arguments: Any) -> None:
        await learn(*arguments)
        learned_at.append(dt.datetime.now(tz=dt.UTC))

    monkeypatch.setattr(ingest, "_look_up_classrooms", noting)
    await send_batch(ingest, metric())

    assert (await UsabilityMetric.objects.aget()).received_at >= learned_at[0]
