"""External PostgreSQL and Redis servers with unusual settings, standbys and restricted permissions."""

import datetime as dt
import itertools
import socket
import traceback
from collections.abc import Generator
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

from gaia_site import env, health, problems
from gaia_site.api import throttling
from gaia_site.database.statements import Statement
from gaia_site.env import SettingError
from tests.broker import OwnRedis
from tests.polling import eventually
from tests.relay import RedisRelay
from usability.worker.stored_stream import StreamReader

pytestmark = pytest.mark.django_db


@contextmanager
def database_with(**options: Any) -> Generator[Any]:
    """Yield a Django connection to the test database, with its own pool and these extra options."""
    described = connection.settings_dict | {"OPTIONS": connection.settings_dict["OPTIONS"] | options}
    own = ConnectionHandler({"default": {}, "own": described})["own"]
    try:
        yield own
    finally:
        own.close()
        own.close_pool()


def query_value(own: Any, sql: str) -> Any:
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
def test_required_session_parameters_override_the_servers_configuration(
    setting: str, sql: str, answer: Any
) -> None:
    with database_with(options=f"-c {setting}") as own:
        assert query_value(own, sql) == answer


def test_sessions_set_server_side_tcp_keepalives() -> None:
    # Only the names are checked: on a Unix socket the values read 0, whatever they are set to.
    told = "SELECT array_agg(name ORDER BY name) FROM pg_settings WHERE name ~ '^tcp_' AND source = 'session'"

    assert query_value(connection, told) == [
        "tcp_keepalives_count",
        "tcp_keepalives_idle",
        "tcp_keepalives_interval",
        "tcp_user_timeout",
    ]


def test_pool_replaces_idle_connections_that_the_server_terminated() -> None:
    pool = connection.settings_dict["OPTIONS"]["pool"] | {"min_size": 5, "max_size": 5}
    with database_with(pool=pool, application_name="idle") as own:
        own.pool.open(wait=True)
        ending = "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_activity WHERE application_name = 'idle'"
        assert query_value(connection, ending) == 5

        assert query_value(own, "SELECT 1") == 1


def test_pool_closes_surplus_idle_connections() -> None:
    with database_with() as own:
        own.pool.open(wait=True)
        with own.pool.connection(), own.pool.connection():
            most = own.pool.get_stats()["pool_size"]

        eventually(lambda: own.pool.get_stats()["pool_size"] < most, timeout_s=30)


@pytest.mark.django_db(transaction=True)
def test_plan_outdated_by_a_migration_fails_once_with_operational_error() -> None:
    def read() -> str:
        with closing(own):
            return query_value(own, "SELECT name FROM widened")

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


def test_write_to_a_standby_raises_operational_error_and_drops_the_connection() -> None:
    with database_with() as own:
        query_value(own, "SELECT set_config('default_transaction_read_only', 'on', false)")

        with pytest.raises(OperationalError, match="read-only"):
            query_value(own, "DELETE FROM auth_group RETURNING id")
        own.close()

        assert query_value(own, "SHOW transaction_read_only") == "off"


def test_write_to_a_standby_is_a_503_logged_once_without_a_traceback(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with database_with() as own:
        query_value(own, "SELECT set_config('default_transaction_read_only', 'on', false)")

        with pytest.raises(OperationalError) as refused:
            query_value(own, "DELETE FROM auth_group RETURNING id")

    assert problems.from_exception(refused.value).status == 503
    errors = [(record.msg, record.exc_info) for record in caplog.records if record.levelname == "ERROR"]
    assert errors == [("database_read_only", None)]


async def test_async_write_to_a_standby_raises_operational_error() -> None:
    refused = Statement(
        "SELECT nextval('auth_group_id_seq')::text FROM set_config('transaction_read_only', 'on', true)"
    )

    with pytest.raises(OperationalError, match="read-only"):
        await refused.run_async([])


def test_disk_full_error_increments_its_metric() -> None:
    before = REGISTRY.get_sample_value("gaia_database_disk_full_total")

    with database_with() as own, pytest.raises(OperationalError):
        query_value(own, "DO $$ BEGIN RAISE disk_full; END $$")

    assert REGISTRY.get_sample_value("gaia_database_disk_full_total") == before + 1


def test_readiness_fails_on_a_standby_and_recovers_after_reconnecting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with database_with() as own:
        monkeypatch.setattr(health, "connection", own)
        monkeypatch.setattr(health, "release_connection", own.close)
        query_value(own, "SELECT set_config('default_transaction_read_only', 'on', false)")

        assert [health.database_takes_writes(), health.database_takes_writes()] == [False, True]


def lock_every_table() -> bool:
    """Try to lock all tables without waiting, and return whether that succeeded.

    Waiting for one table while holding others could deadlock with the shared node, which locks them in its
    own order.
    """
    try:
        with transaction.atomic(), connection.cursor() as migration:
            migration.execute(f"LOCK {', '.join(connection.introspection.table_names())} NOWAIT")
    except OperationalError:
        return False
    return True


def test_readiness_check_is_not_blocked_by_table_locks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with database_with(options="-c lock_timeout=1s") as own:
        monkeypatch.setattr(health, "connection", own)
        eventually(lock_every_table, what="a lock on every table")

        assert health.database_takes_writes()


def test_readiness_fails_if_the_tables_are_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    with database_with(options="-c search_path=nowhere") as own:
        monkeypatch.setattr(health, "connection", own)

        assert not health.database_takes_writes()


@pytest.mark.parametrize("encoding", ["LATIN1", "SQL_ASCII"])
def test_migrate_refuses_a_database_that_is_not_utf8(encoding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    connection.prepare_database()
    monkeypatch.setattr(psycopg.ConnectionInfo, "parameter_status", lambda info, name: encoding)

    with pytest.raises(SettingError, match=f"DATABASE_URL .* {encoding}"):
        connection.prepare_database()


async def test_channel_layer_and_rate_limiter_retry_on_a_closed_redis_connection(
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


async def test_pubsub_resubscribes_after_keepalive_detects_a_dead_redis(
    settings: Any,
) -> None:
    """This bypasses the channel layer, which would poll for ever if reads returned at once, and so hang the test."""
    (host,) = settings.CHANNEL_LAYERS["default"]["CONFIG"]["hosts"]
    # The configured keepalives would take 45 s.
    soon = dict.fromkeys((socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT), 1)
    with closing(RedisRelay()) as relay:
        pool = create_pool(host | {"address": relay.url, "socket_keepalive_options": soon})
        async with redis.asyncio.Redis.from_pool(pool) as client, client.pubsub() as listener:
            await listener.subscribe("hints")
            subscribed = await listener.get_message(timeout=20)

            relay.lose_power()

            assert subscribed is not None
            assert await listener.get_message(timeout=20) == subscribed


async def test_pubsub_resubscribes_after_redis_rejects_the_subscription(
    settings: Any, own_redis: OwnRedis
) -> None:
    """A full or busy Redis rejects subscriptions too. The channel layer logs the error and keeps reading."""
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


def test_readiness_fails_while_redis_accepts_no_writes(settings: Any, own_redis: OwnRedis) -> None:
    settings.GAIA = replace(settings.GAIA, redis_url=own_redis.url)
    own_redis.client.config_set("maxmemory", 1)
    assert not health._broker_answers()

    own_redis.client.config_set("maxmemory", 0)
    assert health._broker_answers()


def test_readiness_follows_a_redis_failover_at_the_first_probe(settings: Any, own_redis: OwnRedis) -> None:
    with closing(RedisRelay()) as address:
        new_primary, address._to = address._to, redis.connection.parse_url(own_redis.url)
        login = new_primary.get("username", "default")
        own_redis.client.execute_command("ACL", "SETUSER", login, "on", "nopass", "~*", "&*", "+@all")
        settings.GAIA = replace(settings.GAIA, redis_url=address.url)
        assert health._broker_answers()

        own_redis.client.replicaof("127.0.0.1", 9)
        assert not health._broker_answers()
        own_redis.client.replicaof("NO", "ONE")
        assert health._broker_answers()

        own_redis.client.replicaof("127.0.0.1", 9)
        address._to = new_primary
        assert health._broker_answers()


def test_readiness_fails_if_the_redis_user_has_no_channel_access(settings: Any, own_redis: OwnRedis) -> None:
    settings.GAIA = replace(settings.GAIA, redis_url=own_redis.url)
    own_redis.client.execute_command("ACL SETUSER default resetchannels")
    assert not health._broker_answers()

    own_redis.client.execute_command("ACL SETUSER default &gaia*")
    assert health._broker_answers()


def test_worker_logs_an_unreachable_redis_once_without_its_password(caplog: pytest.LogCaptureFixture) -> None:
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
def test_unescaped_url_password_is_rejected_without_being_shown(
    name: str, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(name, url)

    assert "hush" not in traceback_of_refusal(tmp_path, match=f"{name} .* percent-encoded")


def traceback_of_refusal(folder: Path, *, match: str) -> str:
    """Load the settings, which must fail with this message, and return all that the failure would print."""
    with pytest.raises(SettingError, match=match) as refusal:
        env.load(folder)
    return "".join(traceback.format_exception(refusal.value))


@pytest.mark.parametrize(
    "url",
    [
        "redis://:hush@broker/0?ssl_ca_certs=ca.pem",
        "redis://:hush@broker/0?ssl=true",
        "rediss://:hush@broker/0?sslrootcert=ca.pem",
        "rediss://:hush@broker/0?ssl_cert_reqs=CERT_REQUIRED",
        "rediss://:hush@broker/0?ssl_validate_ocsp=false",  # which only the blocking client knows
        "redis://:hush@broker/0?socket_timeout=soon",
        "redis://:hush@broker/0?protocol=3",
        "redis://:hush@broker/0?decode_responses=true",
        "redis://:hush@broker/0?legacy_responses=false",
    ],
)
def test_redis_url_with_an_option_that_would_break_a_client_is_rejected(
    url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDIS_URL", url)

    assert "hush" not in traceback_of_refusal(tmp_path, match=r"REDIS_URL .* options")


@pytest.mark.parametrize(
    "url",
    [
        "rediss://gaia:a%40b@broker/3?ssl_ca_certs=ca.pem&ssl_exclude_verify_flags=VERIFY_X509_STRICT",
        "rediss://broker?ssl_certfile=gaia.pem&ssl_keyfile=gaia.key&ssl_cert_reqs=required",
        "redis://broker/0?protocol=2&health_check_interval=30",
        "unix:///run/redis.sock?db=1",
    ],
)
def test_redis_url_with_connection_options_is_accepted(url: str) -> None:
    assert env.BROKER.parse(url) == url


@pytest.mark.parametrize(
    "url",
    [
        "postgresql:///gaia?host=/run/a@b",
        "postgresql://gaia@/gaia?host=db,@abstract",
        "postgresql://db,%40abstract/gaia",
        "postgresql://gaia%40cloud:a?b%40c@one,[::1]:5433,three:/gaia",
    ],
)
def test_database_url_with_sockets_or_several_hosts_is_accepted(url: str) -> None:
    assert env.DATABASE.parse(url) == url
