"""The WebSocket `/ws/classrooms/{id}/`, which sends a classroom's changes to its teachers' pages and API clients.

The first message is `hello`, with the full state. It is followed by every alert that is new or has changed
since the socket's cursor, in order of change, and then by live updates. A client that reconnects with
`?after=CURSOR` misses nothing and gets no duplicates. Hints (usability.push) keep latency low, and polling
the database ensures that nothing is lost. Seat updates are not ordered relative to alerts.

With `?html=1`, an alert that no teacher has responded to includes its rendered card, or `reworded` if only
its wording has changed since the card was sent. A card that interrupts also includes `call`.

The close codes are 4400 for a malformed cursor, 4401 if the client is not authenticated, 4403 for somebody
else's classroom, and 1013 if the database cannot be read or the classroom has too many sockets.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from django.db import Error as DatabaseError
from django.urls import URLPattern
from django.utils import timezone

from gaia_site.api.addresses import LenientRoute
from gaia_site.database.background import in_database, in_thread_of
from gaia_site.keys import Principal, principal_of_login
from gaia_site.models import Scope
from gaia_site.problems import Problem
from gaia_site.web.sockets import NOT_ALLOWED, TRY_AGAIN_LATER, Socket, close_code
from usability import access, selectors, watching
from usability.errors import NotFound
from usability.kinds import AlertState
from usability.policies import zone_of
from usability.portal.card_markup import render_card
from usability.portal.cards import Card, call_of
from usability.selectors.live import is_snoozed
from usability.selectors.signals import CHANGES_LIMIT

if TYPE_CHECKING:
    import uuid
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from usability.models import Classroom
    from usability.selectors.shapes import AlertChange, LiveClass, Seat, Signal
    from usability.selectors.watch import PollResult

# Browsers cannot set headers on a WebSocket, so an API key may be passed as the second of two subprotocols.
SUBPROTOCOL = "gaia.bearer"
# The maximum age of the last access check when there is news to send, and when there is none.
CHECK_EVERY_S = 1.0
CHECK_QUIET_EVERY_S = 10.0
BUFFER_LIMIT = 100
# A page cannot see WebSocket pings, so it gets a heartbeat message with each poll, but no more often than
# this.
HEARTBEAT_EVERY_S = 2.0

_HELP_THREADS = ThreadPoolExecutor(max_workers=2, thread_name_prefix="gaia-help")


def _in_thread_for(signals: Iterable[Signal], work: Callable[[], Any]) -> Awaitable[Any]:
    """Run `work`, which must precede the sending of `signals`, in a thread that may use the ORM.

    Help requests have their own threads. In the shared ones they would queue behind every other socket's
    access check and every waiting student's poll.
    """
    if any(signal.kind == "help" and _is_unattended(signal) for signal in signals):
        return in_thread_of(_HELP_THREADS, work)
    return in_database(work)


class ClassroomConsumer(Socket):
    """One socket that watches one classroom. Updates are buffered until the initial state has been sent."""

    _watch: watching.Watch | None = None

    async def connect(self) -> None:
        """Accept the socket, and only then close it if it is refused: a rejected handshake carries no close code."""
        self._buffered: list[PollResult] | None = []
        self._send_lock = asyncio.Lock()
        # What each sent card looked like, for as long as its alert is unattended.
        self._sent_cards: dict[uuid.UUID, tuple[object, ...]] = {}
        self._is_polling, self._heartbeat_s = False, time.monotonic()
        await self.accept(SUBPROTOCOL if SUBPROTOCOL in self.scope.get("subprotocols", ()) else None)
        try:
            self._principal = await self.current_principal()
            after = self.requested_cursor("after")
        except Problem as problem:
            await self.close(close_code(problem))
            return
        self._classroom_id: uuid.UUID = self.scope["url_route"]["kwargs"]["classroom_id"]
        self._checked_s = time.monotonic()
        try:
            await self._send_initial_state(after)
        except NotFound:
            await self.close(NOT_ALLOWED)
        except watching.TooManySockets, DatabaseError:
            await self.close(TRY_AGAIN_LATER)

    async def disconnect(self, code: int) -> None:
        """Unsubscribe from the classroom."""
        if self._watch is not None:
            await watching.unsubscribe(self._watch, self)

    # ------------------------------------------------------------ initial state

    async def _send_initial_state(self, after: int | None) -> None:
        """Subscribe first and read the state second, so that any change the read misses arrives as an update."""
        await in_database(self._check_access, self._principal)
        self._watch = await watching.subscribe(self._classroom_id, self)
        await self._watch.subscriber.wait_for_broker()
        live = await in_database(self._read_state)
        self._cursor = live.cursor if after is None else min(after, live.cursor)
        is_resuming = self._cursor == after
        await self.send_message({"type": "hello", "cursor": self._cursor, "state": state_json(live)})
        if is_resuming:
            await self._catch_up(live.cursor)
        async with self._send_lock:
            buffered, self._buffered = self._buffered or [], None
            for result in buffered:
                await self._send_update(result)

    def _read_state(self) -> LiveClass:
        return selectors.live_class(self._classroom_id, who=self._principal)

    async def _catch_up(self, until: int) -> None:
        """Send the alerts that the client has missed, each once, however often it changed in the meantime."""
        client_cursor = self._cursor
        while self._cursor < until:
            changes = await in_database(selectors.alerts_after, self._classroom_id, self._cursor)
            await self._send_changes(changes, client_cursor)
            if len(changes) < CHANGES_LIMIT:
                self._cursor = max(self._cursor, until)
                return
            await self.wait_for_room()

    # ------------------------------------------------------------ updates

    async def deliver(self, result: PollResult) -> None:
        """Send or buffer an update, in order. Close the socket if the caller has lost access."""
        async with self._send_lock:
            if not await self._still_has_access(result):
                await self.close(NOT_ALLOWED)
            elif self._buffered is None:
                await self._send_update(result)
            elif len(self._buffered) < BUFFER_LIMIT:
                self._buffered.append(result)
            else:
                await self.close(TRY_AGAIN_LATER)

    async def give_up(self) -> None:
        """Close the socket because updates cannot be read or sent. The client polls instead, and reconnects."""
        await self.close(TRY_AGAIN_LATER)

    async def _send_update(self, result: PollResult) -> None:
        await self._send_changes(result.changes, self._cursor)
        self._cursor = max(self._cursor, result.baseline.cursor)
        for student_id in result.removed_ids:  # first, because somebody else may have the seat now
            await self.send_message(
                {"type": "student.removed", "cursor": self._cursor, "student_id": student_id}
            )
        for seat in result.seats:
            await self.send_message({"type": "student", "cursor": self._cursor, "student": seat_json(seat)})
        for row in result.snapshots:
            await self.send_message(
                {"type": "snapshot", "cursor": self._cursor, "snapshot": snapshot_json(row)}
            )
        if self._is_page and self._watch is not None:
            await self._send_heartbeat(is_polling=self._watch.subscriber.is_broker_down)

    async def _send_heartbeat(self, *, is_polling: bool) -> None:
        if is_polling != self._is_polling or time.monotonic() - self._heartbeat_s >= HEARTBEAT_EVERY_S:
            self._is_polling, self._heartbeat_s = is_polling, time.monotonic()
            await self.send_message({"type": "delivery", "cursor": self._cursor, "polling": is_polling})

    async def _send_changes(self, changes: Sequence[AlertChange], client_cursor: int) -> None:
        """Send the changes after the socket's cursor.

        `client_cursor` is the cursor up to which the client has everything.
        """
        new = [change for change in changes if change.cursor > self._cursor]
        visible = [
            change for change in new if change.teacher_id is None or self._is_for_caller(change.teacher_id)
        ]
        cards = await self._card_fields([change.signal for change in visible]) if self._is_page else {}
        for change in visible:
            message = {
                "type": change.type_for(client_cursor),
                "cursor": change.cursor,
                "alert": alert_json(change.signal),
            }
            await self.send_message(message | cards.get(change.signal.alert_id, {}))
        if new:
            self._cursor = new[-1].cursor

    async def _card_fields(self, signals: Sequence[Signal]) -> dict[uuid.UUID, dict[str, Any]]:
        """Return the extra message fields for a portal page, by alert id.

        A card is only rendered if it is new or its place in the list has changed. The page has no use for the
        others, and rendering them would delay help requests.
        """
        previous = {signal.alert_id: self._sent_cards.pop(signal.alert_id, None) for signal in signals}
        unattended = [signal for signal in signals if _is_unattended(signal)]
        self._sent_cards |= {
            signal.alert_id: (signal.severity, signal.interrupts, signal.since) for signal in unattended
        }
        moved = [
            signal for signal in unattended if self._sent_cards[signal.alert_id] != previous[signal.alert_id]
        ]
        rendered = await _in_thread_for(moved, partial(self._render_cards, moved)) if moved else {}
        return {signal.alert_id: {"reworded": True} for signal in unattended} | rendered

    def _render_cards(self, signals: Sequence[Signal]) -> dict[uuid.UUID, dict[str, Any]]:
        return {
            signal.alert_id: {"html": card_html(self._classroom, signal), **_chime_fields(signal)}
            for signal in signals
        }

    @cached_property
    def _is_page(self) -> bool:
        return self.query("html") == "1"

    def _is_for_caller(self, teacher_id: int) -> bool:
        return self._principal.is_admin or getattr(self._principal.user, "pk", None) == teacher_id

    # ------------------------------------------------------------ authentication

    def secret(self) -> str | None:
        """Return the API key, which may also be given as a subprotocol."""
        offered = self.scope.get("subprotocols") or []
        if len(offered) == 2 and offered[0] == SUBPROTOCOL:
            return offered[1]
        return super().secret()

    async def _still_has_access(self, result: PollResult) -> bool:
        """Return whether the key or login is still valid and may still see the classroom.

        A key is verified every time, since its cache already takes up the second that a revocation may need. The
        last check of the classroom counts for a while, and for longer if `result` has nothing to send.
        """
        every_s = CHECK_QUIET_EVERY_S if result.is_empty else CHECK_EVERY_S
        try:
            of_key = None if self.secret() is None else await self.current_principal()
            if time.monotonic() - self._checked_s >= every_s:
                self._checked_s = time.monotonic()
                # A login is read together with the classroom, on one connection.
                await _in_thread_for(
                    (change.signal for change in result.changes),
                    lambda: self._check_access(of_key or principal_of_login(self.session_key())),
                )
        except Problem as problem:
            return problem.status == 503  # access cannot be checked now, so keep the socket
        return True

    def _check_access(self, principal: Principal) -> None:
        """Adopt `principal` and load the classroom. Raises `NotFound` if the caller may not see it."""
        if not principal.has_any(Scope.TEACHER, Scope.ADMIN):
            raise NotFound
        self._principal, self._classroom = principal, access.get_classroom(principal, self._classroom_id)


# ---------------------------------------------------------------- messages


def state_json(live: LiveClass) -> dict[str, Any]:
    """Serialise the live state of a classroom, for the socket and the API."""
    return {
        "classroom_id": str(live.classroom_id),
        "name": live.name,
        "at": live.at,
        "cursor": live.cursor,
        "alerts": [alert_json(signal) for signal in live.signals],
        "snoozed": [alert_json(signal) for signal in live.snoozed],
        "tally": live.tally,
        "seats": [seat_json(seat) for seat in live.seats],
        "working": live.working,
        "freshness": live.freshness,
        "pause": live.pause,
    }


def alert_json(signal: Signal) -> dict[str, Any]:
    """Serialise one alert for a message."""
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
    """Serialise one student's state for a message."""
    return {
        "student_id": seat.pupil.student_id if seat.pupil else None,
        "name": seat.pupil.short_name if seat.pupil else "",
        "seat": seat.place,
        "state": seat.state,
        "since": seat.since,
        "words": seat.words,
    }


def snapshot_json(row: Any) -> dict[str, Any]:
    """Serialise one snapshot for a message."""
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
    return signal.state == AlertState.NEW and not is_snoozed(signal, timezone.now())


def _chime_fields(signal: Signal) -> dict[str, Any]:
    """Return the chime data for an alert, sent with its card because a page refresh can take many seconds."""
    return {"call": call_of(signal)} if signal.interrupts else {}


def card_html(classroom: Classroom, signal: Signal) -> str:
    """Render an alert's card in the school's time zone. The page fills in its own CSRF token."""
    with timezone.override(zone_of(classroom.school.time_zone)):
        return render_card(Card(signal), classroom.pk, now=timezone.now())


websocket_urlpatterns = [
    URLPattern(
        LenientRoute("ws/classrooms/<uuid:classroom_id>", is_endpoint=True), ClassroomConsumer.as_asgi()
    )
]
