"""The classroom WebSocket in the real ASGI application: access control, and no lost or duplicate alerts."""

import asyncio
import dataclasses
import datetime as dt
import json
import threading
from typing import Any, Self
from urllib.parse import urlsplit

import psycopg
import pytest
from asgiref.sync import sync_to_async
from channels.layers import get_channel_layer
from channels.testing import WebsocketCommunicator
from django.db import Error as DatabaseError
from django.db import transaction
from django.utils import timezone

from gaia_site import broker
from gaia_site.database.background import THREADS, Batcher, in_database
from tests.cluster import test_database_url
from tests.polling import until
from tests.slow_reader import SlowReader
from usability import consumers, push, services, snapshots, watching
from usability.models import Classroom, ClassroomTeacher, TeacherDashboardAlert
from usability.selectors.signals import CHANGES_LIMIT, alerts_after
from usability.selectors.watch import poll_alerts
from usability.services.numbering import take_seq

pytestmark = pytest.mark.usefixtures("committed")

SOON_S = 5


async def in_thread(function: Any, *args: Any, **named: Any) -> Any:
    """Run `function` in a thread with its own connection, so that the socket sees what it commits."""
    from django.db import connections

    def run() -> Any:
        try:
            return function(*args, **named)
        finally:
            connections.close_all()

    return await sync_to_async(run, thread_sensitive=False)()


class Socket:
    """A client of the classroom socket that disconnects at the end of `async with`."""

    def __init__(self, classroom_id: Any, secret: str = "", query: str = "", headers: Any = ()) -> None:
        from gaia_site.asgi import application

        given = [(b"host", b"localhost"), *headers]
        if secret:
            given.append((b"authorization", f"Bearer {secret}".encode()))
        self._link = WebsocketCommunicator(
            application, f"/ws/classrooms/{classroom_id}/{query}", headers=given
        )

    async def __aenter__(self) -> Self:
        connected, _ = await self._link.connect(timeout=SOON_S)
        assert connected
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._link.disconnect(timeout=SOON_S)

    async def next(self, *types: str) -> dict[str, Any]:
        """Return the next message of one of these types, skipping any others."""
        async with asyncio.timeout(SOON_S):
            while True:
                message = await self._link.receive_json_from(timeout=SOON_S)
                if not types or message["type"] in types:
                    return message

    async def closed_with(self, *, after: str = "") -> int:
        """Return the close code. Only messages of the type `after` may precede the close."""
        answer = await self._link.receive_output(timeout=SOON_S)
        while "text" in answer and json.loads(answer["text"])["type"] == after:
            answer = await self._link.receive_output(timeout=SOON_S)
        assert answer["type"] == "websocket.close", answer
        return answer["code"]

    async def is_quiet(self, *types: str) -> bool:
        """Return whether no message of these types arrives within 0.6 seconds."""
        end = asyncio.get_running_loop().time() + 0.6
        while (left := end - asyncio.get_running_loop().time()) > 0:
            if await self._link.receive_nothing(timeout=left, interval=0.02):
                return True
            if (await self._link.receive_json_from())["type"] in types:
                return False
        return True


@pytest.fixture
def alices_key(alice, secret_of):
    return secret_of(alice, "teacher")


async def test_hello_carries_the_class_state_and_its_cursor(room, raised, alices_key):
    alert = await in_thread(raised)

    async with Socket(str(room.pk).upper(), alices_key) as socket:
        hello = await socket.next()

    assert hello["type"] == "hello"
    assert hello["cursor"] == alert.seq == hello["state"]["cursor"]
    assert [one["id"] for one in hello["state"]["alerts"]] == [str(alert.pk)]


async def test_socket_sends_a_new_alert_and_then_its_update(room, alice, raised, alices_key):
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        alert = await in_thread(raised)
        new = await socket.next("alert", "alert.updated")
        await in_thread(services.on_my_way, alert.pk, who=alice)
        changed = await socket.next("alert", "alert.updated")

    assert (new["type"], new["alert"]["id"], new["cursor"]) == ("alert", str(alert.pk), alert.seq)
    assert (changed["type"], changed["alert"]["state"]) == ("alert.updated", "helping")
    assert changed["alert"]["helpers"] == ["Alice"]
    assert changed["cursor"] > new["cursor"]


async def test_socket_sends_the_snapshot_of_each_app(room, alices_key):
    @transaction.atomic
    def take() -> None:
        for app_name in ("maths", "reading"):
            snapshots.take_snapshot(room, app_name, *snapshots.window_before(timezone.now()))
        push.hint_after_commit(room.pk, 0)

    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        await in_thread(take)
        told = [await socket.next("snapshot"), await socket.next("snapshot")]

    assert [one["snapshot"]["app_name"] for one in told] == ["maths", "reading"]


async def test_a_reconnected_client_misses_nothing_and_sees_nothing_twice(room, raised, alices_key):
    first, second = await in_thread(raised, "p1"), await in_thread(raised, "p2")
    async with Socket(room.pk, alices_key, f"?after={first.seq}") as socket:
        hello = await socket.next()
        missed = await socket.next("alert", "alert.updated")
        third = await in_thread(raised, "p3")
        live = await socket.next("alert", "alert.updated")
        rest = await socket.is_quiet("alert", "alert.updated")

    assert hello["cursor"] == first.seq
    assert (missed["type"], missed["alert"]["id"]) == ("alert", str(second.pk))
    assert live["alert"]["id"] == str(third.pk)
    assert rest


async def test_cursor_from_the_future_is_reset_to_the_current_one(room, raised, alices_key):
    alert = await in_thread(raised)

    async with Socket(room.pk, alices_key, "?after=999999") as socket:
        hello = await socket.next("hello")

    assert hello["cursor"] == alert.seq


async def test_socket_closes_and_resumes_after_a_failover_that_lost_alerts(room, raised, alices_key):
    def lose_the_last_seconds():
        with transaction.atomic():
            TeacherDashboardAlert.objects.all().delete()
            Classroom.objects.update(alert_seq=0)
        push.send_hint(room.pk, 0)

    for pupil in ("p1", "p2"):
        await in_thread(raised, pupil)
    async with Socket(room.pk, alices_key) as socket:
        cursor = (await socket.next("hello"))["cursor"]
        await in_thread(lose_the_last_seconds)
        assert await socket.closed_with(after="student") == 1013

        async with Socket(room.pk, alices_key, f"?after={cursor}") as again:  # It shares the old watch.
            await again.next("hello")
            for pupil in ("p3", "p4"):  # Twice, because a seat update must not restore the old cursor.
                await in_thread(raised, pupil)
                awaited = {"alert", "student"}
                while awaited:
                    message = await again.next(*awaited)
                    if message[message["type"]]["student_id"] == pupil:
                        awaited.remove(message["type"])


async def test_concurrent_alerts_all_arrive_in_cursor_order(room, raised, alices_key):
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        raising = [asyncio.create_task(in_thread(raised, f"p{number % 6}")) for number in range(12)]
        alerts = await asyncio.gather(*raising)
        messages = [await socket.next("alert") for _ in alerts]

    assert {message["alert"]["id"] for message in messages} == {str(alert.pk) for alert in alerts}
    cursors = [message["cursor"] for message in messages]
    assert cursors == sorted(set(cursors))


async def test_unseen_alert_on_the_second_page_of_a_poll_is_sent_as_new(room, alice, raised, alices_key):
    """A socket that has never received the alert must not get it as `alert.updated`."""

    @transaction.atomic
    def much_at_once():
        first = raised()
        others = [raised(f"p{number % 6}") for number in range(CHANGES_LIMIT)]
        services.on_my_way(first.pk, who=alice)
        return [*others, first]

    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        alerts = await in_thread(much_at_once)
        messages = [await socket.next("alert", "alert.updated") for _ in alerts]

    assert [(one["type"], one["alert"]["id"]) for one in messages] == [
        ("alert", str(one.pk)) for one in alerts
    ]


async def test_polling_delivers_a_new_alert_when_no_hint_arrives(room, raised, alices_key, monkeypatch):
    monkeypatch.setattr(watching, "POLL_EVERY_S", 0.2)
    monkeypatch.setattr("usability.push.send_hint", lambda *_, **__: None)
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        alert = await in_thread(raised)
        message = await socket.next("alert")

    assert message["alert"]["id"] == str(alert.pk)


async def test_alerts_are_delivered_while_the_metrics_table_is_locked(room, raised, alices_key):
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        async with await psycopg.AsyncConnection.connect(test_database_url()) as operator:
            await operator.execute("LOCK usability_metrics")
            for student_id in ("p1", "p2"):
                await in_thread(raised, student_id)
                assert (await socket.next("alert"))["alert"]["student_id"] == student_id


async def test_first_hint_delivers_the_alert_and_then_its_seat_update(room, raised, alices_key, monkeypatch):
    monkeypatch.setattr(watching, "POLL_EVERY_S", 1e9)
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        await in_thread(raised, "p1")
        alert, seat = await socket.next(), await socket.next()

    assert alert["alert"]["student_id"] == seat["student"]["student_id"] == "p1"


async def test_socket_announces_students_who_leave_and_one_who_joins_the_emptied_class(room, alices_key):
    def end(places: Any, on: dt.date | None) -> int:
        count = places.update(ended_on=on)
        push.send_hint(room.pk, 0)  # only to spare the wait for the next poll
        return count

    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        count = await in_thread(end, room.enrollments.all(), timezone.localdate())
        removed = [await socket.next() for _ in range(count)]
        await in_thread(end, room.enrollments.filter(student="p1"), None)
        joined = await socket.next()

    assert {"type": "student.removed", "cursor": 0, "student_id": "p1"} in removed
    assert len({message["student_id"] for message in removed}) == count
    assert (joined["type"], joined["student"]["student_id"]) == ("student", "p1")


async def test_watch_keeps_polling_after_an_unexpected_exception(room, raised, alices_key, monkeypatch):
    failing = iter([RuntimeError("not a matter of the database"), ValueError("nor this")])

    def sometimes(*args):
        error = next(failing, None)
        if error is not None:
            raise error
        return poll_alerts(*args)

    monkeypatch.setattr(watching, "POLL_EVERY_S", 0.2)
    monkeypatch.setattr(watching, "_read_alerts", Batcher(sometimes))
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        alert = await in_thread(raised)
        message = await socket.next("alert")

    assert message["alert"]["id"] == str(alert.pk)
    assert next(failing, None) is None


async def test_database_error_while_rendering_a_card_closes_with_1013(
    room, raised, alices_key, monkeypatch, caplog
):
    def away(*_args):
        raise DatabaseError

    monkeypatch.setattr("usability.consumers.card_html", away)
    async with Socket(room.pk, alices_key, "?html=1") as socket:
        await socket.next("hello")
        await in_thread(raised)
        assert await socket.closed_with(after="student") == 1013  # Seats are polled separately from alerts.

    assert not any(record.exc_info for record in caplog.records)


async def test_catch_up_sends_every_page_of_missed_alerts(room, raised, alices_key, monkeypatch):
    monkeypatch.setattr("usability.consumers.CHANGES_LIMIT", 2)
    monkeypatch.setattr("usability.selectors.alerts_after", lambda *args: alerts_after(*args, limit=2))
    alerts = [await in_thread(raised, f"p{number % 6}") for number in range(7)]
    async with Socket(room.pk, alices_key, "?after=0") as socket:
        await socket.next("hello")
        messages = [await socket.next("alert") for _ in alerts]

    assert [message["alert"]["id"] for message in messages] == [str(alert.pk) for alert in alerts]


async def test_slow_catch_up_applies_backpressure_without_blocking_other_sockets(
    room, raised, alices_key, monkeypatch
):
    asked = []

    def page(classroom_id, cursor):
        asked.append(cursor)
        return alerts_after(classroom_id, cursor, limit=2)

    monkeypatch.setattr("usability.consumers.CHANGES_LIMIT", 2)
    monkeypatch.setattr("usability.selectors.alerts_after", page)
    alerts = [await in_thread(raised, f"p{number}") for number in range(3)]
    slow = Socket(room.pk, alices_key, "?after=0")
    slow._link.scope["has_room"] = reader = SlowReader()
    async with slow, Socket(room.pk, alices_key) as other:
        await reader.is_waited_for()
        await other.next("hello")
        alerts.append(await in_thread(raised, "p3"))
        await other.next("alert")
        assert asked == [0]
        reader.read()
        reader.read()
        messages = [await slow.next("alert") for _ in alerts]

    assert [message["alert"]["id"] for message in messages] == [str(alert.pk) for alert in alerts]


async def test_sockets_of_one_class_share_one_watch(room, alices_key, bob, secret_of):
    bobs_key = await in_thread(secret_of, bob, "teacher")
    async with Socket(room.pk, alices_key) as one, Socket(room.pk, bobs_key) as other:
        await one.next("hello")
        await other.next("hello")
        watches = [watch for (_, key), watch in watching._watches.items() if key == room.pk]
        assert [len(watch.viewers) for watch in watches] == [2]


async def test_socket_cancelled_before_hello_leaves_no_watch_behind(room, alices_key, monkeypatch):
    """The server cancels a consumer that is still busy some time after its client has gone."""
    is_reading, may_end = threading.Event(), threading.Event()

    def busy(*_args: object, **_named: object) -> None:
        is_reading.set()
        may_end.wait(SOON_S)

    monkeypatch.setattr("usability.selectors.live_class", busy)
    link = Socket(room.pk, alices_key)._link
    await link.connect(timeout=SOON_S)
    assert await asyncio.to_thread(is_reading.wait, SOON_S)

    link.stop()
    await link.wait(SOON_S)
    may_end.set()

    assert not any(key == room.pk for _, key in watching._watches)


async def test_socket_cancelled_after_hello_leaves_no_watch_behind(room, alices_key):
    """This happens after a database outage, before the consumer has processed its client's disconnect."""
    link = Socket(room.pk, alices_key)._link
    await link.connect(timeout=SOON_S)
    await link.receive_json_from(timeout=SOON_S)
    await link.receive_nothing()

    link.stop()
    await link.wait(SOON_S)

    assert not any(key == room.pk for _, key in watching._watches)


async def test_another_teachers_class_closes_with_4403(room, charlie, secret_of):
    charlies_key = await in_thread(secret_of, charlie, "teacher")
    async with Socket(room.pk, charlies_key) as socket:
        assert await socket.closed_with() == 4403


async def test_a_class_that_does_not_exist_closes_with_4403(alices_key):
    async with Socket("01890000-0000-7000-8000-000000000000", alices_key) as socket:
        assert await socket.closed_with() == 4403


async def test_a_key_without_the_scope_closes_with_4403(room, alice, secret_of):
    key = await in_thread(secret_of, alice, "agent")
    async with Socket(room.pk, key) as socket:
        assert await socket.closed_with() == 4403


async def test_metrics_read_key_closes_with_4403(room, alice, secret_of):
    async with Socket(room.pk, await in_thread(secret_of, alice, "metrics:read")) as socket:
        assert await socket.closed_with() == 4403


async def test_unauthenticated_socket_closes_with_4401(room):
    async with Socket(room.pk) as socket:
        assert await socket.closed_with() == 4401


async def test_key_lookup_timeout_closes_with_1013(room, alices_key, monkeypatch):
    monkeypatch.setattr("gaia_site.keys.lookup.READ_TIMEOUT_S", 0)
    async with Socket(room.pk, alices_key) as socket:
        assert await socket.closed_with() == 1013


async def test_database_error_during_session_lookup_closes_with_1013(room, monkeypatch):
    def away(*_args):
        raise DatabaseError

    monkeypatch.setattr("django.contrib.sessions.backends.db.SessionStore.load", away)
    async with Socket(room.pk, headers=[(b"cookie", b"sessionid=" + b"a" * 32)]) as socket:
        assert await socket.closed_with() == 1013


async def test_a_malformed_cursor_closes_with_4400(room, alices_key):
    async with Socket(room.pk, alices_key, "?after=-1") as socket:
        assert await socket.closed_with() == 4400


async def test_session_cookie_is_accepted_only_from_the_same_origin(room, alices_browser):
    cookie, _ = alices_browser

    async with Socket(room.pk, headers=[cookie, (b"origin", b"http://localhost")]) as socket:
        assert (await socket.next())["type"] == "hello"

    for origin in (b"https://evil.example", b"http://localhost.evil.example"):
        stranger = Socket(room.pk, headers=[cookie, (b"origin", origin)])
        connected, _ = await stranger._link.connect(timeout=SOON_S)
        assert not connected


@pytest.mark.parametrize(
    ("origin", "is_let_in"), [(b"https://localhost", True), (b"http://localhost", False)]
)
async def test_https_only_rejects_an_http_origin(settings, origin, is_let_in):
    from gaia_site import asgi

    async def accept(scope, receive, send):
        await send({"type": "websocket.accept"})

    settings.GAIA = dataclasses.replace(settings.GAIA, https_only=True)
    headers = [(b"host", b"localhost"), (b"origin", origin)]
    link = WebsocketCommunicator(asgi._checked_origin(accept), "/", headers=headers)

    assert (await link.connect(timeout=SOON_S))[0] is is_let_in
    await link.disconnect(timeout=SOON_S)


@pytest.mark.parametrize(
    ("origin", "is_let_in"),
    [
        (b"https://school.example", True),
        (b"https://evil.example", False),
        (b"https://school.example:x", False),
    ],
)
async def test_origin_check_does_not_use_the_broker(settings, origin, is_let_in):
    """Otherwise each rejected origin would subscribe on the one connection that carries the teachers' hints."""
    from gaia_site import asgi

    async def accept(scope, receive, send):
        await send({"type": "websocket.accept"})

    settings.CSRF_TRUSTED_ORIGINS = ["https://school.example"]
    settings.CHANNEL_LAYERS = {
        "default": settings.CHANNEL_LAYERS["default"] | {"CONFIG": {"hosts": ["unix:///no"]}}
    }
    link = WebsocketCommunicator(asgi._checked_origin(accept), "/", headers=[(b"origin", origin)])

    assert (await link.connect(timeout=SOON_S))[0] is is_let_in
    await link.disconnect(timeout=SOON_S)


async def test_teacher_removed_from_the_class_is_disconnected_at_the_next_alert(
    room, alice, raised, alices_key, monkeypatch
):
    monkeypatch.setattr("usability.consumers.CHECK_EVERY_S", 0.0)
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        await in_thread(ClassroomTeacher.objects.filter(classroom=room, user=alice).delete)
        await in_thread(raised)
        assert await socket.closed_with() == 4403


async def test_teacher_removed_from_a_quiet_class_is_disconnected_too(room, alice, alices_key, monkeypatch):
    monkeypatch.setattr(watching, "POLL_EVERY_S", 0.2)
    monkeypatch.setattr("usability.consumers.CHECK_QUIET_EVERY_S", 0.5)
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        await in_thread(ClassroomTeacher.objects.filter(classroom=room, user=alice).delete)
        assert await socket.closed_with() == 4403


async def test_revoked_key_gets_no_alert_however_recently_access_was_checked(
    room, alice, raised, monkeypatch
):
    from gaia_site.keys import issue_key, revoke_key

    monkeypatch.setattr("usability.consumers.CHECK_EVERY_S", 3600.0)
    key, secret = await in_thread(issue_key, name="a key", owner=alice, scopes=["teacher"])
    async with Socket(room.pk, secret) as socket:
        await socket.next("hello")
        await in_thread(revoke_key, key)
        await in_thread(raised)
        assert await socket.closed_with() == 4403


@pytest.fixture
def alices_browser(client, alice):
    """Sign `client` in as Alice, and return the headers with which her page opens a socket."""
    client.force_login(alice)
    return [
        (b"cookie", f"sessionid={client.cookies['sessionid'].value}".encode()),
        (b"origin", b"http://localhost"),
    ]


@pytest.mark.parametrize("alert_type", ["accuracy", "help"])
@pytest.mark.parametrize("loss", ["signed out", "removed"])
async def test_page_that_lost_access_is_disconnected_instead_of_getting_the_card(
    room, raised, client, alices_browser, monkeypatch, alert_type, loss
):
    monkeypatch.setattr(consumers, "CHECK_EVERY_S", 0.0)
    async with Socket(room.pk, query="?html=1", headers=alices_browser) as page:
        await page.next("hello")

        await in_thread(client.logout if loss == "signed out" else room.teachers.all().delete)
        await in_thread(raised, alert_type=alert_type)

        assert await page.closed_with(after="delivery") == 4403


async def test_help_card_is_sent_while_the_shared_threads_are_busy(room, raised, alices_browser, monkeypatch):
    monkeypatch.setattr(consumers, "CHECK_EVERY_S", 0.0)
    monkeypatch.setattr(push, "_backoff_until_s", float("-inf"))
    monkeypatch.setattr(watching._Poll, "_until_next_poll_s", lambda _: 3600.0)
    released = threading.Event()
    async with Socket(room.pk, query="?html=1", headers=alices_browser) as page:
        await page.next("hello")
        busy = asyncio.gather(*(in_database(released.wait) for _ in range(THREADS)))
        try:
            alert = await in_thread(raised, alert_type="help")

            assert str(alert.pk) in (await page.next("alert"))["html"]
        finally:
            released.set()
            await busy


async def test_seats_are_not_read_while_a_hinted_alert_is_on_its_way(room, raised, alices_key, monkeypatch):
    monkeypatch.setattr(push, "_backoff_until_s", float("-inf"))
    monkeypatch.setattr("usability.priority.GIVE_WAY_S", 3600.0)
    monkeypatch.setattr(watching._Poll, "_until_next_poll_s", lambda _: 3600.0)
    has_begun, may_read, read_alerts = asyncio.Event(), asyncio.Event(), watching._read_alerts

    async def read_slowly(baseline):
        has_begun.set()
        await may_read.wait()
        return await read_alerts(baseline)

    monkeypatch.setattr(watching, "_read_alerts", read_slowly)
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        await in_thread(raised)
        await until(has_begun.is_set)
        watching._watches[id(asyncio.get_running_loop()), room.pk]._alerts.then.nudged.set()
        assert await socket.is_quiet("student")

        may_read.set()

        assert [(await socket.next())["type"] for _ in range(2)] == ["alert", "student"]


async def test_alert_addressed_to_one_teacher_is_not_sent_to_another(room, bob, raised, alices_key):
    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")

        def for_bob() -> None:
            from usability.models import TeacherDashboardAlert

            alert = raised("p4")
            TeacherDashboardAlert.objects.filter(pk=alert.pk).update(teacher=bob)

        from django.db import transaction

        await in_thread(transaction.atomic(for_bob))
        shared = await in_thread(raised, "p5")
        assert (await socket.next("alert"))["alert"]["id"] == str(shared.pk)


async def test_html_socket_includes_the_card_only_while_the_alert_is_unattended(
    room, raised, alice, alices_key
):
    async with Socket(room.pk, alices_key, "?html=1") as socket:
        await socket.next("hello")
        alert = await in_thread(raised)
        message = await socket.next("alert")
        await in_thread(lambda: services.on_my_way(alert.pk, who=alice))
        assert "html" not in await socket.next("alert.updated")

    assert str(alert.pk) in message["html"]
    assert "Bartek W." in message["html"]


@transaction.atomic
def change(alert: TeacherDashboardAlert, *, is_interrupting: bool = False, **details: str) -> None:
    alert.seq, alert.is_interrupting = take_seq(alert.classroom_id), is_interrupting
    alert.details |= details
    alert.save()
    push.hint_after_commit(alert.classroom_id, alert.seq)


@pytest.mark.parametrize(
    ("changed", "besides"),
    [
        ({}, {"reworded"}),
        ({"severity": "critical"}, {"html"}),
        ({"is_interrupting": True}, {"html", "call"}),
        ({"asked_again_at": "2026-03-02T09:00:00Z"}, {"html"}),
    ],
)
async def test_card_is_rendered_again_only_if_more_than_its_wording_changed(
    room, raised, alices_key, changed, besides
):
    alert = await in_thread(raised)
    await in_thread(change, alert)
    async with Socket(room.pk, alices_key, "?html=1&after=0") as socket:
        await socket.next("alert")
        await in_thread(change, alert, reason="6 wrong answers in a row", **changed)
        message = await socket.next("alert.updated")

    assert message.keys() == {"type", "cursor", "alert", *besides}
    assert message["alert"]["reason"] == "6 wrong answers in a row"


@pytest.mark.parametrize(
    ("alert_type", "ago_minutes", "besides"),
    [("help", 0, {"html", "call"}), ("accuracy", 11, {"html", "call"}), ("accuracy", 0, set())],
    ids=["help request", "snooze over", "still snoozed"],
)
async def test_snoozed_alert_is_pushed_with_its_card_if_the_page_would_show_it(
    room, raised, alice, alices_key, alert_type, ago_minutes, besides
):
    alert = await in_thread(lambda: raised(alert_type=alert_type))
    at = timezone.now() - dt.timedelta(minutes=ago_minutes)
    alert = await in_thread(lambda: services.snooze_alert(alert.pk, who=alice, minutes=10, now=at))
    async with Socket(room.pk, alices_key, "?html=1") as socket:
        await socket.next("hello")
        await in_thread(lambda: change(alert, is_interrupting=True))
        message = await socket.next("alert.updated")

    assert message.keys() == {"type", "cursor", "alert", *besides}


async def test_socket_opens_while_the_broker_is_down_and_gets_hints_once_it_is_back(
    room, raised, alices_key, settings, monkeypatch, tmp_path
):
    monkeypatch.setattr(push, "_backoff_until_s", float("-inf"))
    monkeypatch.setattr(broker, "JOIN_AGAIN_S", 0.05)
    monkeypatch.setattr(watching._Poll, "_until_next_poll_s", lambda _: 3600.0)
    away = tmp_path / "r"
    layer = settings.CHANNEL_LAYERS["default"] | {"CONFIG": {"hosts": [f"unix://{away}"]}}
    settings.CHANNEL_LAYERS = {"default": layer}

    async with Socket(room.pk, alices_key) as socket:
        await socket.next("hello")
        away.symlink_to(urlsplit(settings.GAIA.redis_url).path)
        (watch,) = (watch for (_, key), watch in watching._watches.items() if key == room.pk)
        await asyncio.wait_for(watch.subscriber._joined.wait(), SOON_S)
        alert = await in_thread(raised)

        assert (await socket.next("alert"))["cursor"] == alert.seq


async def test_html_socket_sends_heartbeats_while_idle(room, alices_key, monkeypatch):
    monkeypatch.setattr(watching, "POLL_EVERY_S", 0.1)
    monkeypatch.setattr(consumers, "HEARTBEAT_EVERY_S", 0.2)

    async with Socket(room.pk, alices_key, "?html=1") as page:
        beats = [await page.next("delivery") for _ in range(2)]

    assert beats == [{"type": "delivery", "cursor": 0, "polling": False}] * 2


async def test_html_socket_reports_broker_outage_and_recovery(
    room, alices_key, settings, monkeypatch, tmp_path
):
    monkeypatch.setattr(watching, "POLL_EVERY_S", 0.1)
    monkeypatch.setattr(push, "PROBE_EVERY_S", 0.2)
    monkeypatch.setattr(consumers, "HEARTBEAT_EVERY_S", 600)
    way, redis = tmp_path / "r", urlsplit(settings.GAIA.redis_url).path
    way.symlink_to(redis)
    layer = settings.CHANNEL_LAYERS["default"] | {"CONFIG": {"hosts": [f"unix://{way}"]}}
    settings.CHANNEL_LAYERS = {"default": layer}

    async with Socket(room.pk, alices_key, "?html=1") as page, Socket(room.pk, alices_key) as client:
        assert await page.is_quiet("delivery")

        way.unlink()
        await get_channel_layer()._get_layer()._shards[0]._redis.connection_pool.disconnect()
        assert (await page.next("delivery"))["polling"]
        assert await client.is_quiet("delivery")

        way.symlink_to(redis)
        assert not (await page.next("delivery"))["polling"]
