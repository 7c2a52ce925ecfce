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

from gaia_site.account.logins import SessionStore
from gaia_site.database.background import BEFORE_WAITING
from gaia_site.keys import issue_key, issue_session_token, principal_of
from gaia_site.problems import Problem
from gaia_site.web import admission
from gaia_site.web.admission import Admission, Gate, Ticket


class Site:
    """Admission control in front of stub views that finish only when the test calls `finish_views`."""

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

    async def send_requests(self, callers, path="/api/v1/tasks", method="POST", key="", shows=None, **body):
        """Send one request for each item of `callers`, and return the receive queue of the last request."""
        for caller in callers:
            messages = asyncio.Queue()
            messages.put_nowait({"type": "http.request", **body})
            headers = [(b"authorization", f"Bearer {key}".encode())] if key else []
            headers += [(name.encode(), value.encode()) for name, value in (shows or {}).items()]
            scope = {"path": path, "method": method, "headers": headers, "client": (caller, 1)}
            self.calls.append(asyncio.create_task(self._admission(scope, messages.get, asyncio.Queue().put)))
        await self.finish_views(0)
        return messages

    async def finish_views(self, views):
        for _ in range(views):
            self.may_end.release()
        for _ in range(200):  # more event loop iterations than the resulting work needs
            await asyncio.sleep(0)


@pytest.fixture
async def site(monkeypatch):
    monkeypatch.setattr(admission, "SEATED_MAX_S", 60)
    site = Site()
    yield site
    for call in site.calls:
        call.cancel()
    await asyncio.gather(*site.calls, return_exceptions=True)


async def test_flooding_caller_gets_three_seats_and_does_not_block_others(site):
    await site.send_requests("a" * 500 + "b")
    await site.send_requests("a", method="GET")

    assert "".join(site.begun) == "aaaba"


async def test_callers_take_turns_and_the_portal_has_its_own_queue(site):
    await site.send_requests("a" * 100 + "b" * 100 + "c")
    await site.send_requests("t", "/classes/")
    assert "".join(site.begun) == "aaabbbt"

    await site.finish_views(3)

    assert "c" in site.begun


@pytest.mark.parametrize(("path", "begun"), [("/api/waits", 32), ("/api/streams", 50)])
async def test_long_poll_or_stream_gives_up_its_seat(site, path, begun):
    await site.send_requests("a" * 50, path)

    assert len(site.begun) == begun


async def test_slow_request_gives_up_its_seat(site, monkeypatch):
    monkeypatch.setattr(admission, "SEATED_MAX_S", 0)

    await site.send_requests("a" * 10)

    assert len(site.begun) == 10


async def test_sign_in_burst_does_not_block_dashboards_at_the_same_address(site):
    await site.send_requests("a" * 100, reverse("portal:sign-in"))
    signing_in = len(site.begun)

    await site.send_requests("a", "/classes/")

    assert len(site.begun) == signing_in + 1


async def test_request_holds_no_seat_while_its_body_is_still_arriving(site):
    await site.send_requests("abcdefgh", more_body=True)
    await site.send_requests("a")

    assert site.begun == ["a"]


async def test_queued_request_is_dropped_when_its_client_disconnects(site):
    (await site.send_requests("aaaa")).put_nowait({"type": "http.disconnect"})

    await site.finish_views(3)

    assert len(site.begun) == 3
    assert all(call.done() for call in site.calls)


@pytest.mark.parametrize(
    ("requests", "size_bytes", "wait_s"), [(4, 0, 0), (1_004, 0, 60), (10, 10_000_000, 60)]
)
async def test_queue_is_bounded_in_wait_time_request_count_and_bytes(
    site, monkeypatch, requests, size_bytes, wait_s
):
    monkeypatch.setattr(admission, "WAIT_MAX_S", wait_s)
    monkeypatch.setattr(admission, "REFUSED_AFTER_S", 0)

    await site.send_requests("a" * requests, body=bytes(size_bytes))

    (refusal,) = [call.exception() for call in site.calls if call.done()]
    assert isinstance(refusal, Problem)
    assert (refusal.slug, len(site.begun)) == ("overloaded", 3)


async def test_full_queue_delays_the_rejection_and_frees_the_body_at_once(site):
    class Body(bytearray):
        """A subclass, because a plain bytearray cannot be weakly referenced."""

    body = Body(1_000 * admission.PLACE_BYTES)
    kept = weakref.ref(body)

    await site.send_requests("a", body=body)
    del body

    assert not site.calls[0].done()
    assert kept() is None


async def test_delayed_rejection_ends_as_soon_as_the_client_disconnects(site):
    messages = await site.send_requests("a", body=bytes(1_000 * admission.PLACE_BYTES))

    messages.put_nowait({"type": "http.disconnect"})
    await site.finish_views(0)

    assert isinstance(site.calls[0].exception(), Problem)


async def test_flood_of_made_up_credentials_leaves_room_for_other_addresses():
    gate = Gate()
    for number in range(5_000):
        gate.enter(Ticket(("there", number), asyncio.Future()), 1)

    assert gate.enter(Ticket(("here", 0), asyncio.Future()), 1)


@pytest.fixture
def known_key(admin_user):
    _, secret = issue_key(name="k", owner=admin_user, scopes=["agent"])
    principal_of(secret)
    return secret


async def test_flood_of_made_up_keys_does_not_block_a_known_good_key(site, known_key):
    for number in range(40):
        await site.send_requests("abc", key=f"{known_key}{number}", body=bytes(100 * admission.PLACE_BYTES))
    flood = len(site.begun)

    await site.send_requests("a", key=known_key)

    assert len(site.begun) == flood + 1


async def test_good_api_key_gets_no_priority_on_the_sign_in_page(site, known_key):
    await site.send_requests("ab" * 3, reverse("portal:sign-in"))

    await site.send_requests("c", reverse("portal:sign-in"), key=known_key)

    assert "c" not in site.begun


@pytest.fixture
def credentials(admin_user, admin_client, settings):
    """Request headers by kind: credentials that this process knows to be valid, and invalid lookalikes."""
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


async def test_only_valid_credentials_bypass_a_full_anonymous_queue(site, credentials):
    for path in ("/xapi/statements", "/classes/", reverse("portal:sign-in")):
        await site.send_requests("ab" * 3, path)
        for kind, shows in credentials.items():
            await site.send_requests([f"{kind} at {path}"], path, shows=shows)

    assert [caller for caller in site.begun if caller not in "ab"] == [
        *(f"{kind} at /xapi/statements" for kind in ("basic", "token", "cmi5", "login")),
        "login at /classes/",
    ]


async def test_student_tokens_do_not_block_api_keys(site, credentials):
    await site.send_requests("ab" * 3, "/xapi/statements", shows=credentials["token"])

    await site.send_requests("c", "/xapi/statements", shows=credentials["basic"])

    assert "c" in site.begun


@pytest.mark.parametrize("order", [list, sorted], ids=["together", "one after the other"])
async def test_callers_that_fill_the_queue_leave_room_for_a_newcomer(order):
    gate = Gate()
    for number in order([*range(12)] * 1_000):
        gate.enter(Ticket(("there", number), asyncio.Future()), 1)

    assert all(gate.enter(Ticket(("here", 0), asyncio.Future()), 1) for _ in range(50))


@given(
    st.lists(
        st.tuples(st.sampled_from(["enter", "enter", "release_seat", "leave"]), st.integers(0, 99)),
        min_size=30,
    )
)
def test_gate_respects_seat_limits_and_keeps_no_state_after_callers_leave(steps):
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
