"""External PostgreSQL and Redis servers with unusual settings, standbys and restricted permissions."""

from __future__ import annotations

import datetime as dt
import itertools
import socket
import traceback
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest
import redis
from channels.layers import get_channel_layer
from channels_redis.utils import create_pool
from django.db import OperationalError, connection, transaction
from django.db.utils import ConnectionHandler
from prometheus_client import REGISTRY

from gaia_site import env, health, throttling
from gaia_site.env import SettingError
from gaia_site.statements import Statement
from tests.broker import OwnRedis
from tests.polling import eventually
from tests.relay import RedisRelay
from usability.stored_stream import StreamReader

pytestmark = pytest.mark.django_db


@contextmanager
def database_with(**options: Any) -> Iterator[Any]:
    """Django's way to the tests' PostgreSQL, by a pool of its own."""
    described = connection.settings_dict | {"OPTIONS": connection.settings_dict["OPTIONS"] | options}
    own = ConnectionHandler({"default": {}, "own": described})["own"]
    try:
        yield own
    finally:
        own.close()
        own.close_pool()


def asked(own: Any, sql: str) -> Any:
    with own.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


@pytest.mark.parametrize(
    ("setting", "sql", "answer"),
    [
        ("DateStyle=SQL,DMY", "SELECT '2026-02-01Z'::timestamptz", dt.datetime(2026, 2, 1, tzinfo=dt.UTC)),
        ("IntervalStyle=sql_standard", "SELECT interval '1 day'", dt.timedelta(days=1)),
        ("extra_float_digits=0", "SELECT 0.1::float8 + 0.2", 0.1 + 0.2),
        ("standard_conforming_strings=off", r"SELECT '\d'", r"\d"),
        ("default_transaction_isolation=serializable", "SHOW transaction_isolation", "read committed"),
        ("synchronous_commit=off", "SHOW synchronous_commit", "on"),
        ("synchronous_commit=remote_apply", "SHOW synchronous_commit", "remote_apply"),
    ],
)
def test_what_the_code_counts_on_holds_whatever_the_server_is_set_to(
    setting: str, sql: str, answer: Any
) -> None:
    with database_with(options=f"-c {setting}") as own:
        assert asked(own, sql) == answer


def test_the_server_is_told_to_notice_a_client_whose_host_has_vanished() -> None:
    # On a Unix socket their values read 0, whatever they are set to.
    told = "SELECT array_agg(name ORDER BY name) FROM pg_settings WHERE name ~ '^tcp_' AND source = 'session'"

    assert asked(connection, told) == [
        "tcp_keepalives_count",
        "tcp_keepalives_idle",
        "tcp_keepalives_interval",
        "tcp_user_timeout",
    ]


def test_connections_that_the_server_ended_while_they_were_idle_cost_no_wait() -> None:
    pool = connection.settings_dict["OPTIONS"]["pool"] | {"min_size": 5, "max_size": 5}
    with database_with(pool=pool, application_name="idle") as own:
        own.pool.open(wait=True)
        ending = "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_activity WHERE application_name = 'idle'"
        assert asked(connection, ending) == 5

        assert asked(own, "SELECT 1") == 1


def test_a_connection_that_nobody_needs_is_left_to_others() -> None:
    with database_with() as own:
        own.pool.open(wait=True)
        with own.pool.connection(), own.pool.connection():
            most = own.pool.get_stats()["pool_size"]

        eventually(lambda: own.pool.get_stats()["pool_size"] < most, timeout_s=30)


@pytest.mark.django_db(transaction=True)
def test_a_plan_that_a_migration_has_outdated_fails_once_and_as_an_outage() -> None:
    def read() -> str:
        with closing(own):
            return asked(own, "SELECT name FROM widened")

    pool = connection.settings_dict["OPTIONS"]["pool"] | {"max_size": 1}
    with database_with(pool=pool, prepare_threshold=0) as own, connection.cursor() as migration:
        migration.execute("CREATE TABLE widened AS SELECT 'ada'::varchar(10) AS name")
        try:
            read()
            migration.execute("ALTER TABLE widened ALTER name TYPE varchar(20)")

            with pytest.raises(OperationalError, match="has changed"):
                read()
            assert read() == "ada"
        finally:
            migration.execute("DROP TABLE widened")


def test_a_write_to_a_standby_is_an_outage_and_its_connection_is_not_used_again() -> None:
    with database_with() as own:
        asked(own, "SELECT set_config('default_transaction_read_only', 'on', false)")

        with pytest.raises(OperationalError, match="read-only"):
            asked(own, "DELETE FROM auth_group RETURNING id")
        own.close()

        assert asked(own, "SHOW transaction_read_only") == "off"


async def test_so_it_is_for_a_statement_of_the_event_loop() -> None:
    refused = Statement(
        "SELECT nextval('auth_group_id_seq')::text FROM set_config('transaction_read_only', 'on', true)"
    )

    with pytest.raises(OperationalError, match="read-only"):
        await refused.run_async([])


def test_a_statement_for_which_there_is_no_room_is_counted() -> None:
    before = REGISTRY.get_sample_value("gaia_database_disk_full_total")

    with database_with() as own, pytest.raises(OperationalError):
        asked(own, "DO $$ BEGIN RAISE disk_full; END $$")

    assert REGISTRY.get_sample_value("gaia_database_disk_full_total") == before + 1


def test_with_a_standby_it_is_not_ready_until_it_has_connected_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    with database_with() as own:
        monkeypatch.setattr(health, "connection", own)
        monkeypatch.setattr(health, "release_connection", own.close)
        asked(own, "SELECT set_config('default_transaction_read_only', 'on', false)")

        assert [health.database_takes_writes(), health.database_takes_writes()] == [False, True]


def lock_every_table() -> bool:
    """All or none: to wait for one while holding others is a deadlock with the shared node, which has its own order."""
    try:
        with transaction.atomic(), connection.cursor() as migration:
            migration.execute(f"LOCK {', '.join(connection.introspection.table_names())} NOWAIT")
    except OperationalError:
        return False
    return True


def test_a_migration_that_holds_every_table_does_not_hold_up_readiness(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with database_with(options="-c lock_timeout=1s") as own:
        monkeypatch.setattr(health, "connection", own)
        eventually(lock_every_table, what="a lock on every table")

        assert health.database_takes_writes()


def test_without_its_tables_it_is_not_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    with database_with(options="-c search_path=nowhere") as own:
        monkeypatch.setattr(health, "connection", own)

        assert not health.database_takes_writes()


@pytest.mark.parametrize("encoding", ["LATIN1", "SQL_ASCII"])
def test_no_tables_are_made_in_a_database_that_cannot_hold_every_name(
    encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection.prepare_database()
    monkeypatch.setattr(psycopg.ConnectionInfo, "parameter_status", lambda info, name: encoding)

    with pytest.raises(SettingError, match=f"DATABASE_URL .* {encoding}"):
        connection.prepare_database()


async def test_connections_that_redis_ended_while_they_were_idle_cost_no_hint_and_no_count(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_once(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise redis.ConnectionError("Connection lost")

    layer, counter = get_channel_layer(), throttling._redis_async.__wrapped__()
    for send in (lambda: layer.group_send("nobody", {}), counter.ping):
        await send()
        monkeypatch.setattr(redis.asyncio.connection.AbstractConnection, "send_packed_command", refuse_once)

        await send()

    await counter.aclose()


async def test_who_listens_for_hints_subscribes_anew_when_the_kernel_gives_up_on_a_silent_redis(
    settings: Any,
) -> None:
    """Not through the layer: told of no message at once, it would ask again for ever, and this test never end."""
    (host,) = settings.CHANNEL_LAYERS["default"]["CONFIG"]["hosts"]
    soon = dict.fromkeys((socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT), 1)  # else 45 s
    with closing(RedisRelay()) as relay:
        pool = create_pool(host | {"address": relay.url, "socket_keepalive_options": soon})
        async with redis.asyncio.Redis.from_pool(pool) as client, client.pubsub() as listener:
            await listener.subscribe("hints")
            subscribed = await listener.get_message(timeout=20)

            relay.lose_power()

            assert subscribed is not None
            assert await listener.get_message(timeout=20) == subscribed


async def test_who_listens_for_hints_subscribes_anew_after_redis_has_refused_it(
    settings: Any, own_redis: OwnRedis
) -> None:
    """As one does that is full or busy. The channel layer logs the error and reads on."""
    (host,) = settings.CHANNEL_LAYERS["default"]["CONFIG"]["hosts"]
    pool = create_pool(host | {"address": own_redis.url})
    own_redis.client.execute_command("ACL SETUSER default resetchannels")
    async with redis.asyncio.Redis.from_pool(pool) as client, client.pubsub() as listener:
        await listener.subscribe("hints")
        with pytest.raises(redis.exceptions.NoPermissionError):
            await listener.get_message(timeout=20)

        own_redis.client.execute_command("ACL SETUSER default allchannels")

        assert await listener.get_message(timeout=20) is not None
        assert own_redis.client.publish("hints", "") == 1


def test_with_a_redis_that_takes_no_writes_it_is_not_ready(settings: Any, own_redis: OwnRedis) -> None:
    settings.GAIA = replace(settings.GAIA, redis_url=own_redis.url)
    own_redis.client.config_set("maxmemory", 1)
    assert not health._broker_answers()

    own_redis.client.config_set("maxmemory", 0)
    assert health._broker_answers()


def test_with_a_user_of_redis_who_has_no_channels_it_is_not_ready(settings: Any, own_redis: OwnRedis) -> None:
    settings.GAIA = replace(settings.GAIA, redis_url=own_redis.url)
    own_redis.client.execute_command("ACL SETUSER default resetchannels")
    assert not health._broker_answers()

    own_redis.client.execute_command("ACL SETUSER default &gaia*")
    assert health._broker_answers()


def test_a_worker_that_never_reached_redis_says_why_once(caplog: pytest.LogCaptureFixture) -> None:
    reader = StreamReader("redis://gaia:a-secret@127.0.0.1:9", itertools.count(step=60).__next__)

    reader.follow([0])
    reader.read(1)

    (line,) = caplog.records
    assert "127.0.0.1:9" in line.reason
    assert "a-secret" not in line.reason


@pytest.mark.parametrize(
    ("name", "url"),
    [
        ("DATABASE_URL", "postgresql://gaia:hush%zz@db/gaia"),
        ("DATABASE_URL", "postgresql://gaia:hush/a@db/gaia"),
        ("DATABASE_URL", "postgresql://gaia:a@hush@db/gaia"),
        ("DATABASE_URL", "postgresql://gaia:a@hush/a@db/gaia"),
        ("DATABASE_URL", "postgresql://gaia:a@@hush@db/gaia"),
        ("DATABASE_URL", "postgresql://gaia:/hush@db/gaia"),
        ("REDIS_URL", "redis://gaia:hush/a@broker/0"),
        ("REDIS_URL", "redis://:/hush@broker/0"),
    ],
)
def test_a_password_that_is_not_percent_encoded_is_refused_and_not_quoted(
    name: str, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(name, url)

    with pytest.raises(SettingError, match=f"{name} .* percent-encoded") as refusal:
        env.load(tmp_path)

    assert "hush" not in "".join(traceback.format_exception(refusal.value))


@pytest.mark.parametrize(
    "url",
    [
        "postgresql:///gaia?host=/run/a@b",
        "postgresql://gaia@/gaia?host=db,@abstract",
        "postgresql://db,%40abstract/gaia",
        "postgresql://gaia%40cloud:a?b%40c@one,[::1]:5433,three:/gaia",
    ],
)
def test_sockets_and_several_hosts_are_not_taken_for_such_a_password(url: str) -> None:
    assert env.DATABASE.parse(url) == url
