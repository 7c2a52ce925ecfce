"""Best-effort wake-up hints to classroom sockets: a slow or absent broker must not hold up the sender."""

import asyncio
import socket
import time
import uuid
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest
from channels.layers import get_channel_layer
from redis.connection import parse_url

from coordination.push import CANCELLATIONS, cancellations, publish_cancellation
from gaia_site import broker
from tests.broker import OwnRedis, queues_left_by
from tests.polling import until
from tests.relay import RedisRelay
from usability import push, watching
from usability.selectors.watch import Baseline


def test_hanging_broker_delays_a_worker_once_not_for_each_hint(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(push, "_backoff_until_s", float("-inf"))
    with socket.create_server(("127.0.0.1", 0)) as silent:  # It accepts connections but never answers.
        url = f"redis://127.0.0.1:{silent.getsockname()[1]}/0"
        layer = {"BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer", "CONFIG": {"hosts": [url]}}
        settings.CHANNEL_LAYERS = {"default": layer}
        began_s = time.monotonic()

        for _ in range(5):
            push.send_hint(uuid.uuid4(), 1)

    assert push.SEND_TIMEOUT_S <= time.monotonic() - began_s < 5 * push.SEND_TIMEOUT_S


async def test_retrying_the_broker_leaks_no_queues_and_logs_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(broker, "JOIN_AGAIN_S", 0.001)
    listening, _ = push.HintSubscriber(lambda _: None)._tasks

    assert await queues_left_by(listening, push, monkeypatch) == 0
    assert caplog.messages.count("hints_not_heard") == 1


def use_redis_at(url: str, settings: Any) -> None:
    """Point the channel layer at `url`."""
    layer = settings.CHANNEL_LAYERS["default"]
    (host,) = layer["CONFIG"]["hosts"]
    config = layer["CONFIG"] | {"hosts": [host | {"address": url}]}
    settings.CHANNEL_LAYERS = {"default": layer | {"CONFIG": config}}


@pytest.fixture
def at_own_redis(settings: Any, own_redis: OwnRedis) -> OwnRedis:
    """Point the channel layer at this test's own Redis, and return that Redis."""
    use_redis_at(own_redis.url, settings)
    return own_redis


async def until_subscribed(redis: OwnRedis) -> None:
    """Wait until one listener has subscribed to both its channel and its group."""
    await until(lambda: len(redis.client.pubsub_channels()) == 2)


async def test_starting_and_stopping_watches_adds_no_broker_subscriptions(at_own_redis: OwnRedis) -> None:
    """A watch that was stopped while subscribing would leave behind a queue that grows forever."""
    for turns in range(40):
        watch = watching.Watch(Baseline(uuid.uuid4(), 0))
        for _ in range(turns):
            await asyncio.sleep(0)
        async with asyncio.timeout(10):
            await watch.stop()

    await until_subscribed(at_own_redis)

    assert at_own_redis.client.info("commandstats")["cmdstat_subscribe"]["calls"] == 2


async def test_subscriber_retries_joining_after_an_unexpected_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """This error occurs if the channel layer's reader reconnects at the same moment."""
    layer = get_channel_layer()._get_layer()

    def fail_once(*_: object) -> None:
        del layer.group_add
        raise AttributeError("'bytes' object has no attribute 'get'")

    layer.group_add = fail_once
    monkeypatch.setattr(broker, "JOIN_AGAIN_S", 0.001)
    subscriber = push.HintSubscriber(lambda _: None)

    await until(subscriber._joined.is_set)

    assert len(layer.channels) == 1


async def test_subscriber_detects_that_it_can_publish_but_not_receive(
    at_own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(push, "PROBE_EVERY_S", 0.02)
    at_own_redis.client.execute_command("ACL SETUSER default -subscribe")
    subscriber = push.HintSubscriber(lambda _: None)
    await until(lambda: subscriber.is_broker_down)

    at_own_redis.client.execute_command("ACL SETUSER default +subscribe")

    await until(lambda: not subscriber.is_broker_down)


async def test_subscriber_whose_probes_vanish_without_an_error_logs_that_once(
    at_own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(push, "PROBE_EVERY_S", 0.02)
    monkeypatch.setattr(push, "_send", lambda _: asyncio.sleep(0))  # as if sent to a demoted primary
    subscriber = push.HintSubscriber(lambda _: None)

    await until(lambda: subscriber._missed_probes > 10)

    assert caplog.messages.count("hints_lost") == 1


def let_connections_age(monkeypatch: pytest.MonkeyPatch) -> None:
    later = SimpleNamespace(monotonic=lambda: time.monotonic() + broker.PUBLISHER_KEPT_S)
    monkeypatch.setattr(broker, "time", later)


async def test_subscriber_keeps_its_connection_however_old_it_is(
    at_own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    heard = list[uuid.UUID]()
    push.HintSubscriber(heard.append)
    await until_subscribed(at_own_redis)
    (before,) = at_own_redis.client.client_list("pubsub")

    let_connections_age(monkeypatch)
    for _ in range(2):
        await push._send({"classroom": str(uuid.uuid4())})
    await until(lambda: len(heard) == 2)

    assert [one["id"] for one in at_own_redis.client.client_list("pubsub")] == [before["id"]]


async def test_hints_move_to_the_new_primary_while_the_old_one_still_accepts_them(
    settings: Any, own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(RedisRelay()) as address:
        login = address._to.get("username", "default")
        own_redis.client.execute_command("ACL", "SETUSER", login, "on", "nopass", "&*", "+@all")
        use_redis_at(address.url, settings)
        await push._send({})
        address._to = parse_url(own_redis.url)

        await push._send({})
        assert "cmdstat_publish" not in own_redis.client.info("commandstats")
        let_connections_age(monkeypatch)
        await push._send({})

        assert own_redis.client.info("commandstats")["cmdstat_publish"]["calls"] == 1
        await get_channel_layer().flush()


@pytest.mark.parametrize("query", ["", "?protocol=2"])
async def test_subscriber_moves_to_the_new_primary_if_the_old_one_passes_nothing_on(
    settings: Any, own_redis: OwnRedis, monkeypatch: pytest.MonkeyPatch, query: str
) -> None:
    monkeypatch.setattr(push, "PROBE_EVERY_S", 0.05)
    monkeypatch.setattr(broker, "PUBLISHER_KEPT_S", 0.2)
    with closing(RedisRelay()) as address:
        new_primary, address._to = address._to, parse_url(own_redis.url)
        login = new_primary.get("username", "default")
        own_redis.client.execute_command("ACL", "SETUSER", login, "on", "nopass", "&*", "+@all")
        use_redis_at(address.url + query, settings)
        subscriber = push.HintSubscriber(lambda _: None)
        await until_subscribed(own_redis)

        address._to = new_primary

        await until(lambda: not own_redis.client.pubsub_channels())
        await until(lambda: not subscriber.is_broker_down)
        for task in subscriber._tasks:
            task.cancel()
        await asyncio.wait(subscriber._tasks)
        await get_channel_layer().flush()


async def test_subscriber_rejoins_its_expired_group_on_the_in_memory_layer(
    settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.CHANNEL_LAYERS = {"default": {"BACKEND": "channels.layers.InMemoryChannelLayer"}}
    monkeypatch.setattr(push, "PROBE_EVERY_S", 0.01)
    classroom_id, heard = uuid.uuid4(), list[uuid.UUID]()
    await push.HintSubscriber(heard.append).wait_for_broker()

    get_channel_layer().groups.clear()  # Membership expires after a day.
    await until(lambda: get_channel_layer().groups)
    await push._send({"classroom": str(classroom_id)})

    await until(lambda: heard == [classroom_id])


async def test_subscriber_works_with_a_redis_acl_limited_to_gaia_channels(at_own_redis: OwnRedis) -> None:
    """This is the ACL that docs/deploying.md recommends."""
    at_own_redis.client.execute_command("ACL SETUSER default resetchannels &gaia*")
    classroom_id, heard = uuid.uuid4(), list[uuid.UUID]()
    push.HintSubscriber(heard.append)
    await until_subscribed(at_own_redis)

    await push._send({"classroom": str(classroom_id)})

    await until(lambda: heard == [classroom_id])


def say_nonsense(redis: OwnRedis, group: str) -> None:
    """Publish malformed messages to `group`, as a person trying out the broker or another program might."""
    packed: tuple[object, ...] = (1, {}, {"classroom": 5}, {"classroom": "x"})
    for message in (b"hello", b"", *map(get_channel_layer().serialize, packed)):
        assert redis.client.publish(f"gaia__group__{group}", message) == 1


async def test_subscriber_ignores_malformed_messages(at_own_redis: OwnRedis) -> None:
    classroom_id, heard = uuid.uuid4(), list[uuid.UUID]()
    push.HintSubscriber(heard.append)
    await until_subscribed(at_own_redis)

    say_nonsense(at_own_redis, push.GROUP)
    await push._send({"classroom": str(classroom_id)})

    await until(lambda: heard == [classroom_id])


async def test_cancellation_listener_ignores_malformed_messages(
    at_own_redis: OwnRedis,
) -> None:
    """An exception in the listener would stop the process's MCP server."""
    call = asyncio.ensure_future(anext(cancellations()))
    await until_subscribed(at_own_redis)

    say_nonsense(at_own_redis, CANCELLATIONS)
    await publish_cancellation("ours")

    await until(call.done)
    assert call.result() == "ours"
