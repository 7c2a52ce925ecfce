"""Admission control in front of Django: fairness between callers and bounded queues under overload."""

import asyncio
import weakref
from base64 import b64encode
from collections import Counter
from datetime import timedelta
from functools import partial

import pytest
from django.urls import reverse
from django.utils import timezone
from hypothesis import given
from hypothesis import strategies as st

from gaia_site import admission
from gaia_site.admission import Admission, Gate, Ticket
from gaia_site.background import BEFORE_WAITING
from gaia_site.keys import issue_key, issue_session_token, principal_of
from gaia_site.logins import SessionStore
from gaia_site.problems import Problem


class Site:
    """Admission in front of views that end when they are told to."""

    def __init__(self):
        self.begun, self.calls, self.may_end = [], [], asyncio.Semaphore(0)
        self._admission = Admission(self._view)

    async def _view(self, scope, receive, send):
        while (message := await receive()).get("more_body"):
            pass
        if message["type"] == "http.disconnect":
            return
        self.begun.append(scope["client"][0])
        if scope["path"].endswith("waits"):
            BEFORE_WAITING.get()()
        if scope["path"].endswith("streams"):
            await send({"type": "http.response.start"})
        await self.may_end.acquire()

    async def ask(self, callers, path="/api/v1/tasks", method="POST", key="", shows=None, **body):
        """A request for each letter; what the last of them reads from."""
        for caller in callers:
            messages = asyncio.Queue()
            messages.put_nowait({"type": "http.request", **body})
            headers = [(b"authorization", f"Bearer {key}".encode())] if key else []
            headers += [(name.encode(), value.encode()) for name, value in (shows or {}).items()]
            scope = {"path": path, "method": method, "headers": headers, "client": (caller, 1)}
            self.calls.append(asyncio.create_task(self._admission(scope, messages.get, asyncio.Queue().put)))
        await self.end(0)
        return messages

    async def end(self, views):
        for _ in range(views):
            self.may_end.release()
        for _ in range(200):  # turns of the loop, more than all that follows takes
            await asyncio.sleep(0)


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setattr(admission, "SEATED_MAX_S", 60)
    site = Site()
    yield site
    for call in site.calls:
        call.cancel()
    await asyncio.gather(*site.calls, return_exceptions=True)


async def test_a_flood_of_one_caller_has_three_seats_and_keeps_nobody_waiting(site):
    await site.ask("a" * 500 + "b")
    await site.ask("a", method="GET")

    assert "".join(site.begun) == "aaaba"


async def test_callers_take_turns_and_the_portal_waits_for_none_of_them(site):
    await site.ask("a" * 100 + "b" * 100 + "c")
    await site.ask("t", "/classes/")
    assert "".join(site.begun) == "aaabbbt"

    await site.end(3)

    assert "c" in site.begun


@pytest.mark.parametrize(("path", "begun"), [("/api/waits", 32), ("/api/streams", 50)])
async def test_a_request_that_waits_for_something_else_leaves_its_seat(site, path, begun):
    await site.ask("a" * 50, path)

    assert len(site.begun) == begun


async def test_a_request_that_takes_long_leaves_its_seat(site, monkeypatch):
    monkeypatch.setattr(admission, "SEATED_MAX_S", 0)

    await site.ask("a" * 10)

    assert len(site.begun) == 10


async def test_a_staff_room_that_signs_in_keeps_no_dashboard_of_its_school_waiting(site):
    await site.ask("a" * 100, reverse("portal:sign-in"))
    signing_in = len(site.begun)

    await site.ask("a", "/classes/")

    assert len(site.begun) == signing_in + 1


async def test_who_sends_slowly_has_no_seat(site):
    await site.ask("abcdefgh", more_body=True)
    await site.ask("a")

    assert site.begun == ["a"]


async def test_nothing_is_begun_for_who_has_hung_up(site):
    (await site.ask("aaaa")).put_nowait({"type": "http.disconnect"})

    await site.end(3)

    assert len(site.begun) == 3
    assert all(call.done() for call in site.calls)


@pytest.mark.parametrize(
    ("requests", "size_bytes", "wait_s"), [(4, 0, 0), (1_004, 0, 60), (10, 10_000_000, 60)]
)
async def test_waiting_is_bounded_in_time_number_and_bytes(site, monkeypatch, requests, size_bytes, wait_s):
    monkeypatch.setattr(admission, "WAIT_MAX_S", wait_s)
    monkeypatch.setattr(admission, "REFUSED_AFTER_S", 0)

    await site.ask("a" * requests, body=bytes(size_bytes))

    (refusal,) = [call.exception() for call in site.calls if call.done()]
    assert isinstance(refusal, Problem)
    assert (refusal.slug, len(site.begun)) == ("overloaded", 3)


async def test_who_finds_no_room_is_not_told_at_once_and_its_body_is_not_kept_meanwhile(site):
    class Body(bytearray):
        """One that can be referred to weakly."""

    body = Body(1_000 * admission.PLACE_BYTES)
    kept = weakref.ref(body)

    await site.ask("a", body=body)
    del body

    assert not site.calls[0].done()
    assert kept() is None


async def test_who_finds_no_room_and_hangs_up_is_forgotten_at_once(site):
    messages = await site.ask("a", body=bytes(1_000 * admission.PLACE_BYTES))

    messages.put_nowait({"type": "http.disconnect"})
    await site.end(0)

    assert isinstance(site.calls[0].exception(), Problem)


async def test_credentials_that_are_made_up_for_each_request_leave_room_for_other_addresses():
    gate = Gate()
    for number in range(5_000):
        gate.enter(Ticket(("there", number), asyncio.Future()), 1)

    assert gate.enter(Ticket(("here", 0), asyncio.Future()), 1)


@pytest.fixture
def known_key(admin_user):
    _, secret = issue_key(name="k", owner=admin_user, scopes=["agent"])
    principal_of(secret)
    return secret


async def test_keys_that_are_made_up_keep_none_waiting_that_is_known_to_be_good(site, known_key):
    for number in range(40):
        await site.ask("abc", key=f"{known_key}{number}", body=bytes(100 * admission.PLACE_BYTES))
    flood = len(site.begun)

    await site.ask("a", key=known_key)

    assert len(site.begun) == flood + 1


async def test_a_good_key_buys_no_seat_where_keys_open_nothing(site, known_key):
    await site.ask("ab" * 3, reverse("portal:sign-in"))

    await site.ask("c", reverse("portal:sign-in"), key=known_key)

    assert "c" not in site.begun


@pytest.fixture
def credentials(admin_user, admin_client, settings):
    """Headers that this process can tell to be good, and some that look like them."""
    _, secret = issue_key(name="k", owner=admin_user, scopes=["metrics:write"])
    pupil = partial(issue_session_token, principal_of(secret), student_id="s", app_name="maths", ttl_s=60)
    token, old = pupil()[0], pupil(now=timezone.now() - timedelta(minutes=2))[0]
    login, stranger, ended = admin_client.session.session_key, SessionStore(), SessionStore()
    stranger.create()
    ended.update(admin_client.session)
    ended.create()
    SessionStore(ended.session_key).load()
    ended.delete()
    for session_key in (login, stranger.session_key, ended.session_key):
        SessionStore(session_key).load()
    cookie = f"theme=dark; {settings.SESSION_COOKIE_NAME}="
    return {
        "basic": {"authorization": f"Basic {b64encode(f'app:{secret}'.encode()).decode()}"},
        "token": {"authorization": f"Bearer {token}"},
        "cmi5": {"authorization": f"Basic {token}"},
        "login": {"cookie": cookie + login},
        "forged token": {"authorization": f"Bearer {token}x"},
        "old token": {"authorization": f"Bearer {old}"},
        "no base64": {"authorization": "Basic é"},
        "not signed in": {"cookie": cookie + stranger.session_key},
        "signed out": {"cookie": cookie + ended.session_key},
    }


async def test_good_credentials_of_every_kind_pass_a_crowd_and_others_do_not(site, credentials):
    for path in ("/xapi/statements", "/classes/", reverse("portal:sign-in")):
        await site.ask("ab" * 3, path)
        for kind, shows in credentials.items():
            await site.ask([f"{kind} at {path}"], path, shows=shows)

    assert [caller for caller in site.begun if caller not in "ab"] == [
        *(f"{kind} at /xapi/statements" for kind in ("basic", "token", "cmi5", "login")),
        "login at /classes/",
    ]


async def test_pupils_keep_no_key_waiting(site, credentials):
    await site.ask("ab" * 3, "/xapi/statements", shows=credentials["token"])

    await site.ask("c", "/xapi/statements", shows=credentials["basic"])

    assert "c" in site.begun


@pytest.mark.parametrize("order", [list, sorted], ids=["together", "one after the other"])
async def test_callers_who_take_every_place_they_get_leave_room_for_a_newcomer(order):
    gate = Gate()
    for number in order([*range(12)] * 1_000):
        gate.enter(Ticket(("there", number), asyncio.Future()), 1)

    assert all(gate.enter(Ticket(("here", 0), asyncio.Future()), 1) for _ in range(50))


@given(
    st.lists(
        st.tuples(st.sampled_from(["enter", "enter", "stand", "leave"]), st.integers(0, 99)), min_size=30
    )
)
def test_no_seat_is_given_twice_or_lost_and_nothing_is_kept_of_callers_that_left(steps):
    async def play():
        gate, tickets = Gate(), []
        for verb, number in steps:
            if verb == "enter":
                tickets.append(Ticket(("here", number % 12), asyncio.Future()))
                gate.enter(tickets[-1], 1)
            elif tickets:
                getattr(gate, verb)(tickets[number % len(tickets)])
            seats = Counter(one.flow for one in tickets if one.held.seats)
            assert seats.total() <= 6
            assert max(seats.values(), default=0) <= 3
        for ticket in tickets:
            gate.leave(ticket)
        assert vars(gate) == vars(Gate())

    asyncio.run(play())
