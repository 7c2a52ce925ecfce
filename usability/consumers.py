"""`/ws/classrooms/{id}/`: a classroom as it changes, for its teachers' pages and keys.

First comes `hello` with the whole state; then each alert that is new or has changed after the socket's
cursor, in the order of change, then what is new from moment to moment. A client that reconnects with
`?after=CURSOR` misses nothing and sees nothing twice. Hints make it quick; the rows make it complete.
Seats are in no order with alerts. With `?html=1` an alert that nobody has attended to brings its card, unless
only its words have changed since: then it says `reworded`. A request for help that interrupts brings its `call` too.

A client that is not signed in is closed with 4401, one that asks for another's classroom with 4403, a
malformed cursor with 4400. While rows cannot be read, or too many look on, sockets close with 1013.
"""

from __future__ import annotations

import asyncio
import time
from functools import cached_property
from typing import TYPE_CHECKING, Any

from django.db import Error as DatabaseError
from django.template.loader import render_to_string
from django.urls import URLPattern
from django.utils import timezone

from gaia_site.api.addresses import LenientRoute
from gaia_site.background import in_database
from gaia_site.models import Scope
from gaia_site.problems import Problem
from gaia_site.sockets import NOT_ALLOWED, TRY_AGAIN_LATER, Socket, close_code
from usability import access, selectors, watching
from usability.errors import NotFound
from usability.kinds import AlertState
from usability.policies import zone_of
from usability.portal.cards import Card, call_of
from usability.portal.words import HELP_KINDS
from usability.selectors.signals import CHANGES_LIMIT

if TYPE_CHECKING:
    import uuid
    from collections.abc import Sequence

    from usability.models import Classroom
    from usability.selectors.shapes import AlertChange, LiveClass, Seat, Signal
    from usability.selectors.watch import News

# Browsers cannot set headers on a socket; a key may come as the second of two subprotocols.
SUBPROTOCOL = "gaia.bearer"
# How long ago the right to look may have been checked when something is told, and when nothing is.
CHECK_EVERY_S = 1.0
CHECK_QUIET_EVERY_S = 10.0
HELD_LIMIT = 100
# A page cannot see pings. It is told with each poll, but no more often than this, that the socket lives.
BEAT_EVERY_S = 2.0


class ClassroomConsumer(Socket):
    """One socket on one classroom. Until its state is sent, what it is told is held."""

    _watch: watching.Watch | None = None

    async def connect(self) -> None:
        """Accepts, then closes with the reason where there is one: a refused handshake has no code."""
        self._held: list[News] | None = []
        self._telling = asyncio.Lock()
        self._standing: dict[uuid.UUID, tuple[object, ...]] = {}  # of the cards sent, while unattended
        self._is_polling, self._beat_s = False, time.monotonic()
        await self.accept(SUBPROTOCOL if SUBPROTOCOL in self.scope.get("subprotocols", ()) else None)
        try:
            self._principal = await self.who()
            after = self.cursor_given("after")
        except Problem as problem:
            await self.close(close_code(problem))
            return
        self._classroom_id: uuid.UUID = self.scope["url_route"]["kwargs"]["classroom_id"]
        self._checked_s = time.monotonic()
        try:
            await self._begin(after)
        except NotFound:
            await self.close(NOT_ALLOWED)
        except (watching.TooMany, DatabaseError):
            await self.close(TRY_AGAIN_LATER)

    async def disconnect(self, code: int) -> None:
        """Looks away."""
        if self._watch is not None:
            await watching.look_away(self._watch, self)

    # ------------------------------------------------------------ the beginning

    async def _begin(self, after: int | None) -> None:
        """Look on first, then read: whatever is not in what is read will be told."""
        await self._check()
        self._watch = await watching.look_on(self._classroom_id, self)
        await self._watch.ear.wait_for_broker()
        picture = await in_database(self._picture)
        is_known = after is not None and after <= picture.cursor
        self._cursor = after if is_known else picture.cursor
        await self.say({"type": "hello", "cursor": self._cursor, "state": state_json(picture)})
        if is_known:
            await self._catch_up(picture.cursor)
        async with self._telling:
            held, self._held = self._held or [], None
            for news in held:
                await self._tell(news)

    def _picture(self) -> LiveClass:
        return selectors.live_class(self._classroom_id, who=self._principal)

    async def _catch_up(self, until: int) -> None:
        """Send what the client has missed; one alert once, however often it changed meanwhile."""
        known = self._cursor
        while self._cursor < until:
            changes = await in_database(selectors.alerts_after, self._classroom_id, self._cursor)
            await self._send_changes(changes, known)
            if len(changes) < CHANGES_LIMIT:
                self._cursor = max(self._cursor, until)
                return
            await self.wait_for_room()

    # ------------------------------------------------------------ what comes

    async def deliver(self, news: News) -> None:
        """Pass on what is new to this socket, in order; closes where the caller may no longer look."""
        async with self._telling:
            if not await self._may_stay(CHECK_QUIET_EVERY_S if news.is_empty else CHECK_EVERY_S):
                await self.close(NOT_ALLOWED)
            elif self._held is None:
                await self._tell(news)
            elif len(self._held) < HELD_LIMIT:
                self._held.append(news)
            else:
                await self.close(TRY_AGAIN_LATER)

    async def give_up(self) -> None:
        """The rows cannot be read: let the client poll and come again."""
        await self.close(TRY_AGAIN_LATER)

    async def _tell(self, news: News) -> None:
        await self._send_changes(news.changes, self._cursor)
        self._cursor = max(self._cursor, news.known.cursor)
        for seat in news.seats:
            await self.say({"type": "student", "cursor": self._cursor, "student": seat_json(seat)})
        for row in news.snapshots:
            await self.say({"type": "snapshot", "cursor": self._cursor, "snapshot": snapshot_json(row)})
        if self._is_page and self._watch is not None:
            await self._beat(is_polling=self._watch.ear.is_deaf)

    async def _beat(self, *, is_polling: bool) -> None:
        if is_polling != self._is_polling or time.monotonic() - self._beat_s >= BEAT_EVERY_S:
            self._is_polling, self._beat_s = is_polling, time.monotonic()
            await self.say({"type": "delivery", "cursor": self._cursor, "polling": is_polling})

    async def _send_changes(self, changes: Sequence[AlertChange], known: int) -> None:
        """Send each once; `known` is the cursor of which the client knows everything."""
        new = [change for change in changes if change.cursor > self._cursor]
        mine = [one for one in new if one.teacher_id is None or self._is_for_me(one.teacher_id)]
        cards = await self._cards_of([one.signal for one in mine]) if self._is_page else {}
        for change in mine:
            message = {
                "type": change.type_for(known),
                "cursor": change.cursor,
                "alert": alert_json(change.signal),
            }
            await self.say(message | cards.get(change.signal.alert_id, {}))
        if new:
            self._cursor = new[-1].cursor

    async def _cards_of(self, signals: Sequence[Signal]) -> dict[uuid.UUID, dict[str, Any]]:
        """What a page is told besides, by alert.

        It has no use for a card that stays in its place, and a request for help would wait while those are drawn.
        """
        stood = {one.alert_id: self._standing.pop(one.alert_id, None) for one in signals}
        unattended = [one for one in signals if _is_unattended(one)]
        self._standing |= {one.alert_id: (one.severity, one.interrupts, one.since) for one in unattended}
        moved = [one for one in unattended if self._standing[one.alert_id] != stood[one.alert_id]]
        drawn = await in_database(self._drawn, moved) if moved else {}
        return {one.alert_id: {"reworded": True} for one in unattended} | drawn

    def _drawn(self, signals: Sequence[Signal]) -> dict[uuid.UUID, dict[str, Any]]:
        return {
            one.alert_id: {"html": card_html(self._classroom, one), **_call_ahead(one)} for one in signals
        }

    @cached_property
    def _is_page(self) -> bool:
        return self.query("html") == "1"

    def _is_for_me(self, teacher_id: int) -> bool:
        return self._principal.is_admin or getattr(self._principal.user, "pk", None) == teacher_id

    # ------------------------------------------------------------ who

    def secret(self) -> str | None:
        """The key, also of the subprotocols."""
        offered = self.scope.get("subprotocols") or []
        if len(offered) == 2 and offered[0] == SUBPROTOCOL:
            return offered[1]
        return super().secret()

    async def _may_stay(self, every_s: float) -> bool:
        """Whether the key or login still holds and the classroom is still this person's."""
        if time.monotonic() - self._checked_s < every_s:
            return True
        self._checked_s = time.monotonic()
        try:
            self._principal = await self.who()
            await self._check()
        except Problem as problem:
            return problem.status == 503  # nobody can say now
        return True

    async def _check(self) -> None:
        """Raises `NotFound` where the caller may not look at the classroom."""
        if not self._principal.has_any(Scope.TEACHER, Scope.ADMIN):
            raise NotFound
        self._classroom = await in_database(access.get_classroom, self._principal, self._classroom_id)


# ---------------------------------------------------------------- messages


def state_json(picture: LiveClass) -> dict[str, Any]:
    """The live class as the socket and the API show it."""
    return {
        "classroom_id": str(picture.classroom_id),
        "name": picture.name,
        "at": picture.at,
        "cursor": picture.cursor,
        "alerts": [alert_json(signal) for signal in picture.signals],
        "snoozed": [alert_json(signal) for signal in picture.snoozed],
        "tally": picture.tally,
        "seats": [seat_json(seat) for seat in picture.seats],
        "working": picture.working,
        "freshness": picture.freshness,
        "pause": picture.pause,
    }


def alert_json(signal: Signal) -> dict[str, Any]:
    """One alert in a message."""
    return {
        "id": str(signal.alert_id),
        "seq": signal.seq,
        "kind": signal.kind,
        "state": signal.state,
        "severity": signal.alert_severity,
        "event_severity": signal.severity,
        "alert_type": signal.alert_type,
        "family": signal.family,
        "app_name": signal.app_name,
        "student_id": signal.pupil.student_id if signal.pupil else None,
        "pupil": signal.pupil,
        "reason": signal.reason,
        "evidence": signal.evidence,
        "details": signal.details,
        "detected_at": signal.detected_at,
        "since": signal.since,
        "updated_at": signal.updated_at,
        "interrupts": signal.interrupts,
        "snoozed_until": signal.snoozed_until,
        "helpers": signal.helpers,
        "closed_at": signal.closed_at,
        "event_id": str(signal.event_id) if signal.event_id else None,
    }


def seat_json(seat: Seat) -> dict[str, Any]:
    """One pupil's condition in a message."""
    return {
        "student_id": seat.pupil.student_id if seat.pupil else None,
        "name": seat.pupil.short_name if seat.pupil else "",
        "seat": seat.place,
        "state": seat.state,
        "since": seat.since,
        "words": seat.words,
    }


def snapshot_json(row: Any) -> dict[str, Any]:
    """One snapshot in a message."""
    return {
        "id": str(row.pk),
        "app_name": row.app_name,
        "window_start": row.window_start,
        "window_end": row.window_end,
        "student_count": row.student_count,
        "active_count": row.active_count,
        "struggling_student_count": row.struggling_student_count,
        "average_frustration_level": row.average_frustration_level,
        "average_satisfaction_rating": row.average_satisfaction_rating,
        "error_rate": row.error_rate,
        "correction_rate": row.correction_rate,
        "hint_rate": row.hint_rate,
        "completion_rate": row.completion_rate,
    }


def _is_unattended(signal: Signal) -> bool:
    return signal.state == AlertState.NEW and signal.snoozed_until is None


def _call_ahead(signal: Signal) -> dict[str, Any]:
    """A raised hand chimes with its card: a busy server may take many seconds for the picture."""
    return {"call": call_of(signal)} if signal.kind == "help" and signal.interrupts else {}


def card_html(classroom: Classroom, signal: Signal) -> str:
    """The card as the page shows it, in the school's time; the page puts its CSRF token into the forms."""
    context = {
        "card": Card(signal),
        "signal": signal,
        "classroom": classroom,
        "now": timezone.now(),
        "intervention_kinds": HELP_KINDS.items(),
        "csrf_token": "none",
    }
    # Plain text: the encoder refuses Django's marked kind of string.
    with timezone.override(zone_of(classroom.school.time_zone)):
        return render_to_string("portal/_signal.html", context) + ""


websocket_urlpatterns = [
    URLPattern(
        LenientRoute("ws/classrooms/<uuid:classroom_id>", is_endpoint=True), ClassroomConsumer.as_asgi()
    )
]
