"""Admission control in front of Django, which keeps a web process at full throughput under overload.

Django uses a thread per request. Thousands of threads would compete with the event loop for the GIL until not
even a heartbeat is read. So only a few requests run at a time, each holding a *seat*. The rest queue at a
*gate* without a thread, using up *places*, and are admitted round-robin by *flow* (roughly, by caller). Seats
and flows are as in Kubernetes' API Priority and Fairness (KEP-1040).
"""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from django.conf import settings
from django.http import parse_cookie

from gaia_site.account.logins import is_known_login
from gaia_site.api.hot import Application, Receive, Scope, Send
from gaia_site.database.background import BEFORE_WAITING
from gaia_site.keys import has_good_token, known_key
from gaia_site.models import Scope as KeyScope
from gaia_site.problems import Problem
from gaia_site.telemetry import REQUESTS_SHED, REQUESTS_WAITING

AREAS = ("api", "xapi", "admin", "sign-in", "static", "healthz", "readyz", "metrics")
"""First path segments that get their own gates. Every other path belongs to the area "portal".

This keeps teachers from queueing behind agents, and dashboards from queueing behind password hashing.
"""
AREAS_OF_KEYS = ("api", "xapi")
"""The areas that accept an API key or a student's session token."""
WAIT_MAX_S = 10.0
REFUSED_AFTER_S = 5.0
"""How long a rejection is delayed when the queue is full.

Without the delay, a client that retries immediately would keep the event loop busy rejecting it.
"""
SEATED_MAX_S = 2.0
"""How long a request may hold a seat. It then continues without one, as it may be blocked on a database lock."""
FLOWS_OF_ADDRESS = 8
"""Maximum concurrent flows per client address. Further callers at that address share one flow.

Credentials are not yet verified, so a client could invent new ones for each request.
"""
PLACES = 4_000
SHARE_OF_FLOW = 1 / 4
"""The fraction that one flow may take of the places not used by other flows.

Long queues thus stop growing while there is still room for a new flow, and nothing has to be evicted
(Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998).
"""
PLACE_BYTES = 64 * 1024
"""A queued request takes one place, plus one for every this many bytes of its body."""


@dataclass(slots=True)
class _Capacity:
    """Capacity: what a gate or flow has free, or what a ticket holds.

    A request that has given up its seat still counts against `threads`.
    """

    seats: int
    threads: int
    places: int


_gate_capacity = partial(_Capacity, seats=6, threads=256, places=PLACES)
_flow_capacity = partial(_Capacity, seats=3, threads=32, places=PLACES)


@dataclass(slots=True)
class _Flow:
    """The queued requests and remaining capacity of one caller."""

    room: _Capacity = field(default_factory=_flow_capacity)
    waiting: dict[Ticket, None] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class Ticket:
    """One request at a gate, and the capacity it holds."""

    flow: tuple[str, Hashable]  # (client address, caller)
    admitted: asyncio.Future[None]
    held: _Capacity = field(default_factory=partial(_Capacity, 0, 0, 0))


class Gate:
    """A fair queue that grants seats round-robin across flows, and in arrival order within a flow.

    Not thread-safe: use it only from the event loop.
    """

    def __init__(self) -> None:
        self._room = _gate_capacity()
        self._flows: dict[Hashable, _Flow] = {}
        self._turns: dict[Hashable, _Flow] = {}  # flows with queued requests, in round-robin order
        self._flows_at: Counter[str] = Counter()

    def enter(self, ticket: Ticket, places: int) -> bool:
        """Queue `ticket`, to be seated now or later. Return False if the queue has no room for it."""
        address = ticket.flow[0]
        if ticket.flow not in self._flows and self._flows_at[address] >= FLOWS_OF_ADDRESS:
            ticket.flow = address, None
        flow = self._flows.get(ticket.flow) or _Flow()
        taken = PLACES - flow.room.places
        if taken + places > SHARE_OF_FLOW * (taken + self._room.places):
            return False
        self._flows_at[address] += ticket.flow not in self._flows
        self._flows[ticket.flow] = self._turns[ticket.flow] = flow
        flow.waiting[ticket] = None
        self._hold(ticket, places=places)
        self._admit()
        return True

    def release_seat(self, ticket: Ticket) -> None:
        """Release the ticket's seat, if it has one. The request keeps running in its thread."""
        if ticket.held.seats:
            self._hold(ticket, threads=1)
            self._admit()

    def leave(self, ticket: Ticket) -> None:
        """Release everything that the ticket holds. Idempotent."""
        if not (ticket.held.places or ticket.held.threads):
            return
        flow = self._flows[ticket.flow]
        self._hold(ticket)
        flow.waiting.pop(ticket, None)
        if not flow.waiting:
            self._turns.pop(ticket.flow, None)
        if flow.room == _flow_capacity():
            del self._flows[ticket.flow]
            address = ticket.flow[0]
            if left := self._flows_at.pop(address) - 1:
                self._flows_at[address] = left
        self._admit()

    def _admit(self) -> None:
        while self._room.seats and self._room.threads:
            flow = next(
                (queued for queued in self._turns.values() if queued.room.seats and queued.room.threads), None
            )
            if flow is None:
                return
            ticket = next(iter(flow.waiting))
            del flow.waiting[ticket], self._turns[ticket.flow]
            if flow.waiting:
                self._turns[ticket.flow] = flow
            self._hold(ticket, seats=1, threads=1)
            ticket.admitted.set_result(None)

    def _hold(self, ticket: Ticket, *, seats: int = 0, threads: int = 0, places: int = 0) -> None:
        """Replace what the ticket holds with these amounts, and adjust the free capacity of gate and flow."""
        for room in (self._room, self._flows[ticket.flow].room):
            room.seats += ticket.held.seats - seats
            room.threads += ticket.held.threads - threads
            room.places += ticket.held.places - places
        ticket.held = _Capacity(seats, threads, places)


class _NoRoom(Exception):
    """The gate's queue has no room for a request."""


class Admission:
    """ASGI middleware that queues requests for `django`. Raises the Problem `overloaded` to shed one unstarted."""

    def __init__(self, django: Application) -> None:
        self._django = django
        self._gates: dict[tuple[str, str], Gate] = defaultdict(Gate)
        for area in (*AREAS, "portal"):
            # Create each series at zero. Prometheus sees no increase in a series that starts with its first
            # burst.
            REQUESTS_SHED.labels(area)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request.

        It holds capacity from the end of its body (Django takes no thread earlier) until its response starts,
        so a slow client holds none.
        """
        loop, area = asyncio.get_running_loop(), area_of(scope["path"])
        gate = self._gates[area, credential_kind(scope, accepts_keys=area in AREAS_OF_KEYS)]
        ticket = Ticket(_flow_of(scope), loop.create_future())
        size_bytes = 0

        async def receive_in_turn() -> dict[str, Any]:
            nonlocal size_bytes
            message = await receive()
            size_bytes += len(message.get("body", b""))
            if message["type"] != "http.request" or message.get("more_body") or ticket.admitted.done():
                return message
            if not gate.enter(ticket, 1 + size_bytes // PLACE_BYTES):
                raise _NoRoom
            if not ticket.admitted.done() and await _disconnects_while_queued(ticket, receive, area):
                return {"type": "http.disconnect"}
            loop.call_later(SEATED_MAX_S, gate.release_seat, ticket)
            return message

        async def leave_and_send(message: dict[str, Any]) -> None:
            gate.leave(ticket)
            await send(message)

        before = BEFORE_WAITING.set(partial(loop.call_soon_threadsafe, gate.release_seat, ticket))
        try:
            with suppress(_NoRoom):
                await self._django(scope, receive_in_turn, leave_and_send)
                return
        finally:
            gate.leave(ticket)
            BEFORE_WAITING.reset(before)
        # Delay the rejection. Do it here, after Django has released the body, and stop if the client
        # disconnects: only the number of open connections bounds how many requests wait here.
        with suppress(TimeoutError):
            async with asyncio.timeout(REFUSED_AFTER_S):
                await receive()
        raise _shed(area)


async def _disconnects_while_queued(ticket: Ticket, receive: Receive, area: str) -> bool:
    """Wait for a seat, and return whether the client disconnected first. Raises `overloaded` on timeout."""
    disconnect = asyncio.ensure_future(receive())
    try:
        with REQUESTS_WAITING.labels(area).track_inprogress():
            done, _ = await asyncio.wait(
                (ticket.admitted, disconnect), timeout=WAIT_MAX_S, return_when=asyncio.FIRST_COMPLETED
            )
    finally:
        disconnect.cancel()
    if not done:
        raise _shed(area)
    return disconnect in done


def _shed(area: str) -> Problem:
    REQUESTS_SHED.labels(area).inc()
    detail = "Too many requests are waiting. This one was not processed. Try again."
    # Use a long Retry-After: thousands of clients retrying every second would leave time only for rejecting
    # them.
    return Problem("overloaded", detail, retry_after_s=WAIT_MAX_S)


def area_of(path: str) -> str:
    """Return the area that a path belongs to. See `AREAS`."""
    first = path[1:].partition("/")[0]
    if first == "mcp":
        return "api"
    return first if first in AREAS else "portal"


def credential_kind(scope: Scope, *, accepts_keys: bool) -> str:
    """Return the kind of known-good credential in the request: "agent", "key", "token", "login", or "" for none.

    Each kind has its own gate per area, which requests with invented credentials cannot fill. Agents' keys are
    set apart because an app's key may be in a page for anybody to copy. This makes no query and grants no access.
    """
    headers = dict(scope["headers"])
    if accepts_keys and (authorization := headers.get(b"authorization", b"").decode("latin-1")):
        if caller := known_key(authorization):
            return "agent" if caller.has_any(KeyScope.AGENT) else "key"
        return "token" if has_good_token(authorization) else ""
    cookies = parse_cookie(headers.get(b"cookie", b"").decode("latin-1"))
    is_login = is_known_login(cookies.get(settings.SESSION_COOKIE_NAME, ""))
    return "login" if is_login and area_of(scope["path"]) != "sign-in" else ""


def _flow_of(scope: Scope) -> tuple[str, Hashable]:
    """Return the request's flow, based on its unverified credentials.

    A caller's reads are a separate flow, so that they proceed while its writes wait for a leader.
    """
    headers = dict(scope["headers"])
    caller = headers.get(b"authorization") or headers.get(b"cookie")
    return (scope.get("client") or ("",))[0], (caller, scope["method"] == "GET")
