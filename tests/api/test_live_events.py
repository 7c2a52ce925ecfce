"""The coordination event WebSocket and stream: access control, and resuming from a cursor without gaps."""

import asyncio
import json
import re
import time
from contextlib import closing
from itertools import chain
from types import SimpleNamespace
from typing import get_args
from unittest.mock import patch

import pytest
import urllib3
import websockets
from channels.testing import WebsocketCommunicator
from django.contrib.auth import SESSION_KEY, get_user_model
from django.test import Client
from django.utils import timezone
from hypothesis import given
from hypothesis import strategies as st

from coordination import consumers, selectors
from coordination.api import events
from coordination.machine.events import AnyEvent
from coordination.models import CoordinationEvent
from gaia_site.api.pagination import LIMIT_MAX
from gaia_site.database.background import in_database
from gaia_site.keys import revoke_key
from gaia_site.web.sockets import Socket
from tests.api.live import DAPHNE, MANAGE_WEB, Web
from tests.cluster import clear
from tests.ingest.senders import app_key
from tests.relay import Relay
from tests.running import ROOT
from tests.slow_reader import SlowReader

NOWHERE = "redis://127.0.0.1:1/0"


async def receive_until(socket, kind, subject):
    """Return the messages up to and including the event of `kind` about `subject`."""
    seen = []
    async with asyncio.timeout(15):
        while True:
            message = json.loads(await socket.recv())
            seen.append(message)
            event = message.get("event", {})
            if event.get("kind") == kind and event.get("subject") == subject:
                return seen


async def receive_all(socket):
    """Discard messages until the socket closes, which raises `ConnectionClosed`."""
    while True:
        await socket.recv()


def connect(site, secret="agent", query=""):
    headers = {"Authorization": f"Bearer {site.secrets[secret]}"} if secret else {}
    return websockets.connect(
        site.url.replace("http", "ws") + f"/ws/coordination/{query}", additional_headers=headers
    )


async def register(site, name):
    return await asyncio.to_thread(site.session, name)


async def test_socket_sends_hello_and_then_events(site, name):
    session_name = name("s")

    async with connect(site) as socket:
        hello = json.loads(await socket.recv())
        await register(site, session_name)
        (event,) = [
            message
            for message in await receive_until(socket, "session_registered", session_name)
            if message.get("event", {}).get("subject") == session_name
        ]

    assert hello["type"] == "hello"
    assert hello["cursor"] >= 0
    assert "sessions_by_status" in hello["state"]
    assert event["type"] == "event"
    assert event["cursor"] == event["event"]["index"]


async def test_socket_opens_without_redis(site, settings):
    from gaia_site.asgi import application

    broker = {"BACKEND": "channels_redis.pubsub.RedisPubSubChannelLayer", "CONFIG": {"hosts": [NOWHERE]}}
    settings.CHANNEL_LAYERS = {"default": broker}
    headers = [(b"host", b"localhost"), (b"authorization", f"Bearer {site.secrets['agent']}".encode())]
    socket = WebsocketCommunicator(application, "/ws/coordination/", headers=headers)

    assert (await socket.connect(timeout=10))[0]
    assert (await socket.receive_json_from(timeout=10))["type"] == "hello"
    await socket.disconnect()


@pytest.mark.parametrize(("events_an_index", "writes_a_page"), [(1, 1), (2 * LIMIT_MAX + 1, 3)])
async def test_socket_writes_again_only_after_the_client_has_taken_the_last_write(
    site, monkeypatch, events_an_index, writes_a_page
):
    """Otherwise the whole history would be buffered in memory, once for each socket that is not read."""
    from gaia_site.asgi import application

    asked, written = [], []

    def endless(after, _limit):
        asked.append(after)
        return [
            CoordinationEvent(raft_index=after + 1, sequence=place) for place in range(events_an_index)
        ], True

    monkeypatch.setattr(events, "events_after", endless)
    headers = [(b"host", b"localhost"), (b"authorization", f"Bearer {site.secrets['agent']}".encode())]
    socket = WebsocketCommunicator(application, "/ws/coordination/?after=0", headers=headers)
    socket.scope["has_room"] = reader = SlowReader()
    socket.scope["send_texts"] = written.append

    assert (await socket.connect(timeout=10))[0]
    for done in range(2 * writes_a_page):
        if done:
            reader.read()
        await reader.is_waited_for()
        assert (len(written), len(asked)) == (done + 1, done // writes_a_page + 1)
    await socket.disconnect(timeout=10)

    assert sum(map(len, written)) == 2 * events_an_index


@pytest.mark.parametrize("parameter", ["after", "after_index"])
async def test_socket_resumed_from_a_cursor_has_no_gaps_or_duplicates(site, name, parameter):
    first, second = name("s"), name("s")
    async with connect(site) as socket:
        await socket.recv()  # only events after the hello are sent
        await register(site, first)
        cursor = (await receive_until(socket, "session_registered", first))[-1]["cursor"]

    await register(site, second)
    async with connect(site, query=f"?{parameter}={cursor}") as socket:
        seen = await receive_until(socket, "session_registered", second)

    subjects = [message["event"]["subject"] for message in seen if message["type"] == "event"]
    assert subjects.count(second) == 1
    assert first not in subjects


@pytest.mark.parametrize(
    ("secret", "query", "code"),
    [(None, "", 4401), ("teacher", "", 4403), ("agent", "?after=x", 4400), (None, "?key=gaia_x", 4401)],
)
async def test_refused_socket_closes_with_a_code_for_the_reason(site, secret, query, code):
    async with connect(site, secret, query) as socket:
        with pytest.raises(websockets.ConnectionClosed) as caught:
            await asyncio.wait_for(socket.recv(), 10)

    assert caught.value.rcvd.code == code


@pytest.mark.parametrize("command", [MANAGE_WEB, DAPHNE], ids=["web", "daphne"])
async def test_socket_closes_with_1013_when_the_database_is_down(site, command):
    headers = {"Authorization": f"Bearer {site.secrets['agent']}"}
    with (
        closing(Relay()) as relay,
        closing(Web(site.cluster, command=command, DATABASE_URL=relay.url).start()) as web,
    ):
        address = web.url.replace("http", "ws") + "/ws/coordination/"
        async with websockets.connect(address, additional_headers=headers) as socket:
            await socket.recv()

            relay.close()

            with pytest.raises(websockets.ConnectionClosed) as caught:
                await asyncio.wait_for(receive_all(socket), 40)

    assert caught.value.rcvd.code == 1013


async def test_unknown_socket_path_is_403_and_the_trailing_slash_is_optional(site):
    base = site.url.replace("http", "ws", 1)
    for address in ("/ws/classrooms/no-uuid/", "/ws/nothing", "/healthz"):
        with pytest.raises(websockets.InvalidStatus) as refused:
            async with websockets.connect(base + address):
                pass
        assert refused.value.response.status_code == 403

    async with websockets.connect(f"{base}/ws/coordination?key={site.secrets['agent']}") as socket:
        assert json.loads(await asyncio.wait_for(socket.recv(), 10))["type"] == "hello"


async def test_socket_closes_when_its_key_is_revoked(site):
    key, secret = await in_database(site.disposable_key, "agent")
    async with connect(site, None, f"?key={secret}") as socket:
        await socket.recv()
        await in_database(revoke_key, key)
        with pytest.raises(websockets.ConnectionClosed) as caught:
            await asyncio.wait_for(receive_all(socket), 15)

    assert caught.value.rcvd.code == 4401


def leave_the_staff(client):
    get_user_model().objects.filter(pk=client.session[SESSION_KEY]).update(is_staff=False)


@pytest.mark.parametrize("leave", [Client.logout, leave_the_staff])
async def test_socket_closes_when_its_user_signs_out_or_loses_staff_status(site, leave):
    client = await in_database(site.signed_in)
    cookie = f"sessionid={client.cookies['sessionid'].value}"
    address = site.url.replace("http", "ws", 1) + "/ws/coordination/"
    async with websockets.connect(address, origin=site.url, additional_headers={"Cookie": cookie}) as socket:
        assert json.loads(await asyncio.wait_for(socket.recv(), 10))["type"] == "hello"
        await in_database(leave, client)
        with pytest.raises(websockets.ConnectionClosed) as caught:
            await asyncio.wait_for(receive_all(socket), 15)

    assert caught.value.rcvd.code == 4401


def test_event_stream_resumes_after_last_event_id(site, name):
    start = site.agent("GET", "events?limit=1&consistency=linearizable").index
    session_name = name("s")
    site.session(session_name)

    def stream(**headers):
        return urllib3.request(
            "GET",
            f"{site.url}/api/v1/events",
            headers={
                "Authorization": f"Bearer {site.secrets['agent']}",
                "Accept": "text/event-stream",
                **headers,
            },
            preload_content=False,
            timeout=urllib3.Timeout(connect=5, read=20),
            retries=False,
        )

    answer = stream(**{"Last-Event-ID": str(start)})
    assert answer.headers["Content-Type"].startswith("text/event-stream")
    blocks = b""
    while session_name.encode() not in blocks:
        chunk = answer.read1(65536)
        assert chunk, "the stream ended early"
        blocks += chunk
    answer.close()

    block = next(part for part in blocks.decode().split("\n\n") if session_name in part)
    fields = dict(line.split(": ", 1) for line in block.split("\n"))
    assert int(fields["id"]) > start
    assert fields["event"] == "session_registered"
    assert json.loads(fields["data"])["subject"] == session_name
    assert "lease_token" not in json.loads(fields["data"])["data"]


def test_documented_kinds_of_event_are_those_of_the_history_and_have_their_members():
    table = (ROOT / "docs" / "api.md").read_text().partition("### Kinds of event")[2].partition("###")[0]
    rows = re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", table, re.MULTILINE)
    documented = {kind.title().replace("_", ""): set(re.findall(r"\w+", members)) for kind, members in rows}
    audited = {event.__name__: set(event.__struct_fields__) for event in get_args(AnyEvent) if event.audited}

    assert documented.keys() == audited.keys()
    assert [name for name, members in documented.items() if not members <= audited[name]] == []


@pytest.mark.django_db
@pytest.mark.parametrize("at", ["2027-01-09T12:00:00+02:00", "2027-01-09T12:00:00.120Z"])
def test_event_is_encoded_as_its_serializer_documents(at):
    values = {"kind": "lock_acquired", "subject": "k", "actor": "ann", "data": {"ttl_ms": 5}}
    row = CoordinationEvent.objects.create(raft_index=2**62, sequence=1, occurred_at=at, **values)
    row.refresh_from_db()

    (encoded,) = events._read_batch(row.raft_index - 1).events

    assert json.loads(encoded.whole) == events.EventSerializer(row).data


def test_cursor_advances_only_at_the_last_event_of_a_log_entry():
    found = [CoordinationEvent(raft_index=index) for index in (8, 9, 9, 9, 12)]

    assert events.cursors(5, found) == [8, 8, 8, 9, 12]


def opened_stream(site, path="/api/v1/events", **headers):
    stream = urllib3.request(
        "GET",
        f"{site.url}{path}",
        headers={"Accept": "text/event-stream", **headers},
        preload_content=False,
        timeout=urllib3.Timeout(connect=5, read=10),  # shorter than the keep-alive interval
        retries=False,
    )
    assert stream.read1(64) == b": connected\n\n"
    return stream


@pytest.mark.parametrize("path", ["/ws/coordination/", "/ws/coordination"])
def test_event_stream_is_also_served_at_the_path_of_the_socket(site, name, path):
    with closing(opened_stream(site, path, Authorization=f"Bearer {site.secrets['agent']}")) as stream:
        session_name = site.session(name("s"))["session_name"]

        assert any(session_name.encode() in block for block in iter(stream.read1, b""))
    assert (site.nobody("GET", path).status, site.teacher("GET", path).status) == (401, 403)


def test_event_stream_sends_a_resume_id_before_its_first_event(site, name):
    key = f"Bearer {site.secrets['agent']}"
    before = site.agent("GET", "events?limit=1&consistency=linearizable").index
    with closing(opened_stream(site, Authorization=key)) as stream:
        told = re.fullmatch(rb"id: (\d+)\n\n", stream.read1(64))
    assert told is not None
    assert int(told[1]) >= before

    missed = site.session(name("s"))["session_name"]

    with closing(opened_stream(site, Authorization=key, **{"Last-Event-ID": told[1].decode()})) as stream:
        blocks = iter(stream.read1, b"")
        first = next(blocks)
        assert b"data: " in first  # some clients take a lone id for an event, and none is needed here
        assert any(missed.encode() in block for block in chain([first], blocks))


@pytest.mark.parametrize("query", ["limit=0", "consistency=strong", "min_index=x"])
def test_event_stream_refuses_invalid_parameters_like_the_list_does(site, query):
    answer = site.agent("GET", f"events?{query}", timeout_s=5, Accept="text/event-stream")

    assert answer.status == 400
    assert answer.json()["errors"][0]["loc"] == ["query", query.partition("=")[0]]


def test_event_stream_ends_when_its_key_is_revoked(site):
    key, secret = site.disposable_key("agent")
    stream = opened_stream(site, Authorization=f"Bearer {secret}")

    revoke_key(key)

    assert stream.read().count(b"still here") == 0


def test_event_stream_ends_when_its_user_loses_staff_status(site):
    client = site.signed_in()
    stream = opened_stream(site, Cookie=f"sessionid={client.cookies['sessionid'].value}")

    leave_the_staff(client)

    assert stream.read().count(b"still here") == 0


def test_event_stream_ends_cleanly_when_the_database_is_down(site):
    with closing(Relay()) as relay, closing(Web(site.cluster, DATABASE_URL=relay.url).start()) as web:
        stream = urllib3.request(
            "GET",
            f"{web.url}/api/v1/events",
            headers={"Authorization": f"Bearer {site.secrets['agent']}", "Accept": "text/event-stream"},
            preload_content=False,
            timeout=urllib3.Timeout(connect=5, read=40),
            retries=False,
        )
        assert stream.status == 200

        relay.close()

        assert stream.read().startswith(b": connected")  # `read` would raise if the response were truncated


async def test_shutdown_closes_sockets_with_1001(site):
    headers = {"Authorization": f"Bearer {site.secrets['agent']}"}
    with closing(Web(site.cluster).start()) as web:
        address = web.url.replace("http", "ws", 1) + "/ws/coordination/"
        async with websockets.connect(address, additional_headers=headers) as socket:
            await socket.recv()
            await asyncio.to_thread(web.end)

    assert socket.close_code == 1001


def test_shutdown_ends_open_event_streams_promptly_and_cleanly(site):
    clear(site.cluster.client())  # other tests' sessions would emit events as their leases expire
    ending = Web(site.cluster).start()
    try:
        stream = urllib3.request(
            "GET",
            f"{ending.url}/api/v1/events",
            headers={"Authorization": f"Bearer {site.secrets['agent']}", "Accept": "text/event-stream"},
            preload_content=False,
            timeout=urllib3.Timeout(connect=5, read=10),
            retries=False,
        )
        assert stream.read1(64) == b": connected\n\n"
        began_s = time.monotonic()
        ending.end()
        took_s = time.monotonic() - began_s
    finally:
        ending.close()

    assert took_s < 5
    assert b"data" not in stream.read()  # `read` would raise if the response were truncated


async def test_socket_with_an_unknown_host_header_is_refused(site):
    with pytest.raises(websockets.InvalidStatus) as refused:
        async with websockets.connect(
            "ws://evil.example/ws/coordination/",
            host="127.0.0.1",
            port=site.web.port,
            additional_headers={"Authorization": f"Bearer {site.secrets['agent']}"},
        ):
            pass

    assert refused.value.response.status_code == 403


@pytest.mark.parametrize("origin", ["http://127.0.0.1:9", "http://localhost:{port}", "null"])
async def test_cross_origin_page_cannot_open_a_socket_with_the_browser_login(site, origin):
    """A browser sends its cookies to every port of a host, and to every host of a site."""
    client = await in_database(site.signed_in)
    address = site.url.replace("http", "ws", 1) + "/ws/coordination/"
    with pytest.raises(websockets.InvalidStatus):
        async with websockets.connect(
            address,
            origin=origin.format(port=site.web.port),
            additional_headers={"Cookie": f"sessionid={client.cookies['sessionid'].value}"},
        ):
            pass


async def test_socket_hides_lease_tokens_from_agents(site, name):
    session_name = name("s")

    async with connect(site) as socket:
        await socket.recv()
        await register(site, session_name)
        seen = await receive_until(socket, "session_registered", session_name)

    assert "lease_token" not in seen[-1]["event"]["data"]


@given(
    st.lists(st.integers(1, 40), max_size=30).map(sorted),
    st.lists(st.integers(0, 42), min_size=1, max_size=20),
)
def test_listeners_share_queries_and_each_gets_exactly_the_events_after_its_cursor(indexes, beginnings):
    rows = [
        CoordinationEvent(raft_index=index, sequence=place, data={}) for place, index in enumerate(indexes)
    ]
    asked = []

    def page(after, _limit):
        asked.append(after)
        later = sorted({index for index in indexes if index > after})
        return [row for row in rows if row.raft_index in later[:5]], len(later) > 5

    async def listen(begin):
        batch, told = events.EventBatch(begin, [], has_more=True), []
        while batch.has_more:
            batch = await events.batch_after(batch.cursor)
            told += map(json.loads, chain(*batch.to(app_key(), consumers.EVENT)))
        reached = [begin, *(one["cursor"] for one in told)]
        assert reached == sorted(reached)
        assert [one["event"]["sequence"] for one in told] == [
            row.sequence for row in rows if row.raft_index > begin
        ]

    async def all_of_them():
        await asyncio.gather(*map(events.batch_after, beginnings))
        assert len(asked) <= len(set(indexes)) // 5 + 1
        await asyncio.gather(*map(listen, beginnings))

    with patch.object(events, "events_after", page):
        asyncio.run(all_of_them())


@pytest.mark.django_db
def test_page_that_one_index_overfills_has_a_next_only_if_more_events_follow(api):
    CoordinationEvent.objects.all().delete()
    CoordinationEvent.objects.bulk_create(
        CoordinationEvent(raft_index=index, sequence=place, occurred_at=timezone.now())
        for index in (7, 8)
        for place in range(3)
    )

    first, last = (api("agent")("GET", f"events?after_index={after}&limit=2").json() for after in (0, 7))

    assert (len(first["results"]), len(last["results"])) == (3, 3)
    assert first["next"].endswith("?after_index=7&limit=2")
    assert last["next"] is None


def test_encoded_events_are_shared_only_between_listeners_with_equal_rights():
    row = CoordinationEvent(raft_index=1, sequence=0, data={"lease_token": 7})
    with patch.object(events, "events_after", return_value=([row], False)):
        batch = events._read_batch(0)
    admin = SimpleNamespace(scopes={"admin"})

    (whole,), (first,), (second,) = (batch.to(one, consumers.EVENT) for one in (admin, app_key(), app_key()))

    assert first is second
    assert b"lease_token" in whole[0]
    assert b"lease_token" not in first[0]
    assert batch.to(admin, events.SERVER_SENT)[0][0].startswith(b"id: 1\n")


async def test_concurrent_sockets_share_the_fleet_query_for_their_hello(site):
    from gaia_site.asgi import application

    headers = [(b"host", b"localhost"), (b"authorization", f"Bearer {site.secrets['agent']}".encode())]
    sockets = [WebsocketCommunicator(application, "/ws/coordination/", headers=headers) for _ in range(30)]

    with patch.object(selectors, "fleet", wraps=selectors.fleet) as fleet:
        await asyncio.gather(*(socket.connect(timeout=10) for socket in sockets))
        for socket in sockets:
            assert (await socket.receive_json_from(timeout=10))["type"] == "hello"
            await socket.disconnect(timeout=10)

    assert fleet.call_count < 10


async def test_say_all_yields_between_messages_under_plain_daphne():
    done = []

    async def send(message):
        done.append(message["text"])
        asyncio.get_running_loop().call_soon(done.append, "heartbeat")

    socket = Socket()
    socket.scope, socket.base_send = {}, send

    await socket.send_messages((b"1", b"2"))

    assert done == ["1", "heartbeat", "2", "heartbeat"]


def test_head_of_the_event_stream_leaves_the_connection_reusable(site):
    """A proxy may reuse that connection for another client."""
    asked = {"Authorization": f"Bearer {site.secrets['agent']}", "Accept": "text/event-stream"}
    with urllib3.HTTPConnectionPool("127.0.0.1", site.web.port, timeout=10, retries=False) as pool:
        head = pool.request("HEAD", "/api/v1/events", headers=asked)

        assert head.headers["Content-Type"].startswith("text/event-stream")
        assert pool.request("GET", "/healthz").status == 200
        assert pool.num_connections == 1
