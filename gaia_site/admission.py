"""Admission control in front of Django: asked for more than it can answer, a web process still answers all that it can.

In Django each request takes a thread. Thousands of them take the interpreter from each other and from the event loop, until
not even a heartbeat is read. So a few requests have a *seat*, and the others wait without a thread, each *flow* in its turn.
The terms are those of Kubernetes' API Priority and Fairness (KEP-1040).
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from django.conf import settings
from django.http import parse_cookie

from gaia_site.background import BEFORE_WAITING
from gaia_site.hot import Application, Receive, Scope, Send
from gaia_site.keys import has_good_token, has_known_key
from gaia_site.logins import is_known_login
from gaia_site.problems import Problem
from gaia_site.telemetry import REQUESTS_SHED, REQUESTS_WAITING

AREAS = ("api", "xapi", "admin", "sign-in", "static", "healthz", "readyz", "metrics")
"""By how an address begins; all others are the portal's. Each has its own gate: no teacher waits behind agents, and no
dashboard behind passwords."""
AREAS_OF_KEYS = ("api", "xapi")
"""Elsewhere a key or a pupil's token opens nothing."""
WAIT_MOST_S = 10.0
REFUSED_AFTER_S = 5.0
"""Where there is no room. A client that asks again as soon as it is refused would keep the event loop busy with refusing."""
SEATED_MOST_S = 2.0
"""A request that takes longer goes on without its seat: it may be waiting for a lock in the database."""
FLOWS_OF_ADDRESS = 8
"""At one time; further callers there share one. Credentials are not checked yet, and may be made up for each request."""
PLACES = 4_000
SHARE_OF_FLOW = 1 / 4
"""Of the places that the other flows leave. So long queues stop growing while there is room for a newcomer, and nobody has to be
pushed out (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998)."""
PLACE_BYTES = 64 * 1024
"""A request that waits takes one place, and one more for each so many bytes of its body."""


@dataclass(slots=True)
class _Room:
    """What is free, of a gate or of one flow's share of it. `threads` also counts requests that have left their seat."""

    seats: int
    threads: int
    places: int


_room_of_gate = partial(_Room, seats=6, threads=256, places=PLACES)
_room_of_flow = partial(_Room, seats=3, threads=32, places=PLACES)


@dataclass(slots=True)
class _Flow:
    """The requests of one caller."""

    room: _Room = field(default_factory=_room_of_flow)
    waiting: dict[Ticket, None] = field(default_factory=dict)


@dataclass(slots=True, eq=False)
class Ticket:
    """One request at a gate, and what it holds."""

    flow: tuple[str, Hashable]  # the address, and who there
    admitted: asyncio.Future[None]
    held: _Room = field(default_factory=partial(_Room, 0, 0, 0))


class Gate:
    """Seats, given to flows in turn and within each in order of arrival. For the event loop's thread alone."""

    def __init__(self) -> None:
        self._room = _room_of_gate()
        self._flows: dict[Hashable, _Flow] = {}
        self._turns: dict[Hashable, _Flow] = {}  # those that wait, the next first
        self._flows_at: Counter[str] = Counter()

    def enter(self, ticket: Ticket, places: int) -> bool:
        """Seat it, now or later; False where there is no room to wait."""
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

    def stand(self, ticket: Ticket) -> None:
        """Its seat is free, if it has one; it goes on."""
        if ticket.held.seats:
            self._hold(ticket, threads=1)
            self._admit()

    def leave(self, ticket: Ticket) -> None:
        """All that it holds is free, if anything."""
        if not (ticket.held.places or ticket.held.threads):
            return
        flow = self._flows[ticket.flow]
        self._hold(ticket)
        flow.waiting.pop(ticket, None)
        if not flow.waiting:
            self._turns.pop(ticket.flow, None)
        if flow.room == _room_of_flow():
            del self._flows[ticket.flow]
            address = ticket.flow[0]
            if left := self._flows_at.pop(address) - 1:
                self._flows_at[address] = left
        self._admit()

    def _admit(self) -> None:
        while self._room.seats and self._room.threads:
            flow = next((one for one in self._turns.values() if one.room.seats and one.room.threads), None)
            if flow is None:
                return
            ticket = next(iter(flow.waiting))
            del flow.waiting[ticket], self._turns[ticket.flow]
            if flow.waiting:
                self._turns[ticket.flow] = flow
            self._hold(ticket, seats=1, threads=1)
            ticket.admitted.set_result(None)

    def _hold(self, ticket: Ticket, *, seats: int = 0, threads: int = 0, places: int = 0) -> None:
        """This, instead of what it held."""
        for room in (self._room, self._flows[ticket.flow].room):
            room.seats += ticket.held.seats - seats
            room.threads += ticket.held.threads - threads
            room.places += ticket.held.places - places
        ticket.held = _Room(seats, threads, places)


class _NoRoom(Exception):
    """A request has found no place to wait."""


class Admission:
    """The ASGI application in front of `django`. Raises the Problem `overloaded` for a request that was not begun."""

    def __init__(self, django: Application) -> None:
        self._django = django
        self._gates: dict[tuple[str, str], Gate] = defaultdict(Gate)
        for area in (*AREAS, "portal"):
            # Of a series that begins with its first burst Prometheus sees no increase.
            REQUESTS_SHED.labels(area)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """A request counts from the end of its body, before which Django takes no thread, to the head of its answer: a
        slow client holds nothing.
        """
        loop, area = asyncio.get_running_loop(), _area_of(scope["path"])
        gate = self._gates[area, _proof_of(scope, area)]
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
            if not ticket.admitted.done() and await _hangs_up_waiting(ticket, receive, area):
                return {"type": "http.disconnect"}
            loop.call_later(SEATED_MOST_S, gate.stand, ticket)
            return message

        async def leave_and_send(message: dict[str, Any]) -> None:
            gate.leave(ticket)
            await send(message)

        before = BEFORE_WAITING.set(partial(loop.call_soon_threadsafe, gate.stand, ticket))
        try:
            with suppress(_NoRoom):
                await self._django(scope, receive_in_turn, leave_and_send)
                return
        finally:
            gate.leave(ticket)
            BEFORE_WAITING.reset(before)
        # Not before Django has let go of the body, and no longer than the client stays: its connection is the only bound.
        with suppress(TimeoutError):
            async with asyncio.timeout(REFUSED_AFTER_S):
                await receive()
        raise _shed(area)


async def _hangs_up_waiting(ticket: Ticket, receive: Receive, area: str) -> bool:
    """Wait for its seat; whether the client left before. Raises overloaded."""
    leaving = asyncio.ensure_future(receive())
    try:
        with REQUESTS_WAITING.labels(area).track_inprogress():
            done, _ = await asyncio.wait(
                (ticket.admitted, leaving), timeout=WAIT_MOST_S, return_when=asyncio.FIRST_COMPLETED
            )
    finally:
        leaving.cancel()
    if not done:
        raise _shed(area)
    return leaving in done


def _shed(area: str) -> Problem:
    REQUESTS_SHED.labels(area).inc()
    detail = "Too many requests are waiting. Nothing of this one was done; ask again."
    # Thousands who came back each second would leave no time for anything but refusing them.
    return Problem("overloaded", detail, retry_after_s=WAIT_MOST_S)


def _area_of(path: str) -> str:
    first = path[1:].partition("/")[0]
    return first if first in AREAS else "portal"


def _proof_of(scope: Scope, area: str) -> str:
    """What kind of credentials it bears that are known to be good; empty for none. Each kind has a gate of its own in
    an area, which who makes them up cannot fill. No query is made, and nothing is opened by this.
    """
    headers = dict(scope["headers"])
    if area in AREAS_OF_KEYS and (authorization := headers.get(b"authorization", b"").decode("latin-1")):
        if has_known_key(authorization):
            return "key"
        return "token" if has_good_token(authorization) else ""
    cookies = parse_cookie(headers.get(b"cookie", b"").decode("latin-1"))
    is_login = area != "sign-in" and is_known_login(cookies.get(settings.SESSION_COOKIE_NAME, ""))
    return "login" if is_login else ""


def _flow_of(scope: Scope) -> tuple[str, Hashable]:
    """Who the caller says it is. Its reads are a flow of their own: they go on while its writes wait for a leader."""
    headers = dict(scope["headers"])
    caller = headers.get(b"authorization") or headers.get(b"cookie")
    return (scope.get("client") or ("",))[0], (caller, scope["method"] == "GET")
