"""The event history endpoint: pages for catching up, and server-sent events on the same URL.

The WebSocket in `coordination.consumers` reads its events through `batch_after` too.
"""

import asyncio
import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from itertools import batched
from typing import Any

import msgspec
from django.db import Error as DatabaseError
from django.http import StreamingHttpResponse
from django.http.response import HttpResponseBase
from drf_spectacular.utils import OpenApiParameter, OpenApiResponse
from rest_framework import serializers
from rest_framework.request import Request

from coordination import access, push, selectors
from coordination.api.endpoint import AGENTS, CoordinationEndpoint
from coordination.models import CoordinationEvent
from gaia_site.api.pagination import LIMIT_DEFAULT, LIMIT_MAX, whole_number
from gaia_site.api.schema import READ_PARAMETERS, describes
from gaia_site.database.background import Batcher
from gaia_site.keys import Principal, bearer, principal_now
from gaia_site.problems import Problem, invalid

log = logging.getLogger("gaia.push")

EVENT_STREAM = "text/event-stream"
SERVER_SENT = b"id: %(cursor)d\nevent: %(kind)b\ndata: %(event)b\n\n"
COMMENT_EVERY_S = 15.0
STREAM_LIFE_S = 3_600.0
TOKEN_FIELDS = frozenset({"lease_token", "claim_token"})


class EventSerializer(serializers.Serializer):
    """An entry in the history of coordination events."""

    index = serializers.IntegerField(
        source="raft_index",
        help_text="The revision at which the event happened. Several events can share one.",
    )
    sequence = serializers.IntegerField(help_text="The event's position among those with the same `index`.")
    kind = serializers.CharField(
        help_text="What happened, such as `lock_acquired`. docs/api.md lists the kinds."
    )
    subject = serializers.CharField(
        help_text=(
            "What the event is about: a session's name, a task's or lesson's id, a lock's key, or `cluster`. "
            "Empty for an affinity for any work."
        )
    )
    actor = serializers.CharField(help_text="The key, user or part of the system that caused the event.")
    at = serializers.DateTimeField(source="occurred_at", help_text="When the event happened.")
    data = serializers.DictField(
        help_text=(
            "Details that depend on `kind`. Deadlines in it are milliseconds on the cluster's logical "
            "clock. Only keys with `admin` see lease and claim tokens."
        )
    )


def shown(found: list[CoordinationEvent], requester: access.Requester) -> list[dict[str, Any]]:
    """Serialize events for `requester`.

    Only operators see lease and claim tokens, because a token would let the reader act as its holder.
    """
    lines = [_line(row) for row in found]
    return lines if access.may_operate(requester) else [_without_tokens(line) for line in lines]


def _line(row: CoordinationEvent) -> dict[str, Any]:
    """Return what `EventSerializer` describes. DRF takes several times as long, and one index can have 100,000 events."""
    return {
        "index": row.raft_index,
        "sequence": row.sequence,
        "kind": row.kind,
        "subject": row.subject,
        "actor": row.actor,
        "at": row.occurred_at,
        "data": row.data,
    }


def _without_tokens(line: dict[str, Any]) -> dict[str, Any]:
    return line | {"data": {name: value for name, value in line["data"].items() if name not in TOKEN_FIELDS}}


class EventPageSerializer(serializers.Serializer):
    """A page of events. The events of one index are never split between pages."""

    next = serializers.URLField(
        allow_null=True, help_text="The URL of the next page, or null if there are no more events yet."
    )
    previous = serializers.URLField(allow_null=True, help_text="Always null.")
    results = EventSerializer(many=True)
    last_index = serializers.IntegerField(help_text="Send this as `after_index` to continue.")


def events_after(index: int, limit: int) -> tuple[list[CoordinationEvent], bool]:
    """Return about `limit` events after `index`, and whether there are more.

    The events of one index are never split between pages.
    """
    rows = list(selectors.events_after(index, limit + 1))
    if len(rows) <= limit:
        return rows, False
    cut = rows[limit].raft_index
    whole = [row for row in rows if row.raft_index < cut]
    if whole:
        return whole, True
    whole = list(CoordinationEvent.objects.filter(raft_index=cut).order_by("sequence"))
    return whole, bool(selectors.events_after(cut, 1))


def cursors(after: int, found: Sequence[CoordinationEvent]) -> list[int]:
    """Return the resume cursor for each event in `found`, which are the events after the index `after`.

    The cursor advances to an index only with that index's last event. A reader that is cut off in the middle
    of an index therefore receives all of it again.
    """
    reached = []
    for place, row in enumerate(found, 1):
        if place == len(found) or found[place].raft_index != row.raft_index:
            after = row.raft_index
        reached.append(after)
    return reached


class _EncodedEvent(msgspec.Struct, frozen=True, gc=False):
    """An event encoded as JSON twice: `whole` for operators, and `public` without tokens for all others."""

    index: int
    cursor: int
    kind: bytes
    whole: bytes
    public: bytes


class EventBatch(msgspec.Struct, frozen=True):
    """A page of the events after the index `after`, encoded once and shared by all listeners."""

    after: int
    events: list[_EncodedEvent]
    has_more: bool
    _formatted: dict[tuple[bytes, bool], list[tuple[bytes, ...]]] = {}

    @property
    def cursor(self) -> int:
        """The index to continue from after this page."""
        return self.events[-1].index if self.events else self.after

    def to(self, requester: access.Requester, form: bytes) -> list[tuple[bytes, ...]]:
        """Return one message for each event, with only what `requester` may read, grouped into writes.

        `form` is a %-template that can use `cursor`, `kind` and `event`, the event as JSON. A page needs several
        writes only if one index has more than `LIMIT_MAX` events. In one, all would be buffered for each listener.
        """
        is_whole = access.may_operate(requester)
        if (form, is_whole) not in self._formatted:
            messages = (form % self._parts(one, is_whole=is_whole) for one in self.events)
            self._formatted[form, is_whole] = list(batched(messages, LIMIT_MAX, strict=False))
        return self._formatted[form, is_whole]

    def _parts(self, encoded: _EncodedEvent, *, is_whole: bool) -> dict[bytes, int | bytes]:
        event = encoded.whole if is_whole else encoded.public
        return {b"cursor": max(encoded.cursor, self.after), b"kind": encoded.kind, b"event": event}


def _read_batch(after: int) -> EventBatch:
    found, has_more = events_after(after, LIMIT_MAX)
    lines, encode = [_line(row) for row in found], msgspec.json.encode
    encoded = [
        _EncodedEvent(
            line["index"], cursor, line["kind"].encode(), encode(line), encode(_without_tokens(line))
        )
        for cursor, line in zip(cursors(after, found), lines, strict=True)
    ]
    return EventBatch(after, encoded, has_more)


def _batches_after(indexes: Sequence[int]) -> list[EventBatch]:
    found: dict[int, EventBatch] = {}
    batch = None
    for index in sorted(set(indexes)):
        if batch is None or (batch.has_more and index >= batch.cursor):
            batch = _read_batch(index)
        found[index] = EventBatch(
            index, [event for event in batch.events if event.index > index], batch.has_more
        )
    return [found[index] for index in indexes]


batch_after = Batcher(_batches_after)
"""An async function that returns the `EventBatch` after an index.

Concurrent listeners less than a page apart share one query, and have the same cursor from then on.
"""


class Events(CoordinationEndpoint):
    """The event history."""

    scopes = {"GET": AGENTS}

    @describes(
        tag="events",
        summary="List or stream events",
        about=(
            "Returns the coordination events after an index, in order. If some are no longer "
            "retained, the first event has the kind `events_forgotten`. An event of the kind "
            "`projection_reconciled` means that some before it may have been lost in an outage or a "
            "restore.\n\n"
            "To follow events live, send `Accept: text/event-stream`. Each server-sent event has the "
            "kind as `event`, the event as `data`, and an `id`. Without `after_index`, the stream "
            "starts now and first sends an `id` on its own. `/ws/coordination/` "
            "delivers the same events, as a WebSocket or as a stream.\n\n"
            "A stream ends after an hour at most. Reconnect with the last `id` as `Last-Event-ID`. If "
            "you were cut off between events with the same index, you receive all events of that "
            "index again."
        ),
        answers={
            200: EventPageSerializer,
            (200, EVENT_STREAM): OpenApiResponse(str, description="A page of events, or a stream of them."),
        },
        parameters=[
            OpenApiParameter(
                "after_index",
                {"type": "integer", "minimum": 0},
                description=(
                    "Only events after this revision, such as a `last_index` or an `X-Raft-Index`. Without it, "
                    "a page starts at the oldest event, and a stream starts now."
                ),
            ),
            OpenApiParameter(
                "limit",
                {"type": "integer", "minimum": 1, "maximum": LIMIT_MAX, "default": LIMIT_DEFAULT},
                description=(
                    "The maximum number of events in a page, unless a single index has more. It does not "
                    "apply to streams."
                ),
            ),
        ],
        reads_coordination=True,
        operation_id="list_events",
    )
    def get(self, request: Request) -> HttpResponseBase:
        """Return a page of events, or a stream if the client accepts `text/event-stream`."""
        self.only("after_index", "limit", *(parameter.name for parameter in READ_PARAMETERS))
        after = whole_number(request.query_params, "after_index")
        limit = whole_number(request.query_params, "limit", least=1, most=LIMIT_MAX) or LIMIT_DEFAULT
        revision = self.read_index()
        if EVENT_STREAM in request.headers.get("Accept", ""):
            secret = bearer(request.headers.get("Authorization", ""))
            authenticate = partial(principal_now, secret, request.session.session_key)
            return self._stream(self._resume_at(after), revision, authenticate)
        found, has_more = events_after(after or 0, limit)
        last = found[-1].raft_index if found else (after or 0)
        body = {
            "next": _next_page_url(request, last, limit) if has_more else None,
            "previous": None,
            "results": shown(found, self.caller),
            "last_index": last,
        }
        return self.answer(body, revision=revision)

    def _resume_at(self, after: int | None) -> int | None:
        """Return the index to resume a stream from: `Last-Event-ID` if it was sent, otherwise `after`."""
        last_seen = self.request.headers.get("Last-Event-ID")
        if last_seen is not None:
            if not re.fullmatch(r"\d{1,19}", last_seen):
                raise invalid(("header", "last-event-id"), "Must be the id of an event: a whole number.")
            return int(last_seen)
        return after

    def _stream(
        self, after: int | None, revision: int, authenticate: Callable[[], Awaitable[Principal]]
    ) -> StreamingHttpResponse:
        begin = revision if after is None else after
        return StreamingHttpResponse(
            _messages(begin, authenticate, self.request.scope["ending"], is_known=after is not None),
            content_type=f"{EVENT_STREAM}; charset=utf-8",
            headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"},
        )


def _next_page_url(request: Request, last: int, limit: int) -> str:
    return request.build_absolute_uri(f"{request.path}?after_index={last}&limit={limit}")


async def _messages(
    after: int, authenticate: Callable[[], Awaitable[Principal]], ending: asyncio.Event, *, is_known: bool
) -> AsyncIterator[bytes]:
    """Yield server-sent events, read from the database. Hints only reduce the delay.

    The stream ends after an hour, when this process shuts down, when the database fails, or when the caller
    loses access. Clients then reconnect, and get an error if they cannot listen. `is_known` says whether the
    client supplied `after` itself.
    """
    loop = asyncio.get_running_loop()
    ends_s = loop.time() + STREAM_LIFE_S
    yield b": connected\n\n"
    if not is_known:  # Send a bare id, so that a client cut off before its first event can resume from here.
        yield f"id: {after}\n\n".encode()
    last_sent_s = loop.time()
    async with push.hints() as hint:
        while loop.time() < ends_s and not ending.is_set():
            try:
                if (requester := await _listener(authenticate)) is None:
                    return
                batch = await batch_after(after)
            except DatabaseError as error:
                log.warning("stream_closed", extra={"reason": type(error).__name__})
                return
            if batch.events:
                for messages in batch.to(requester, SERVER_SENT):
                    yield b"".join(messages)
                after, last_sent_s = batch.cursor, loop.time()
            elif loop.time() - last_sent_s > COMMENT_EVERY_S:
                yield b": still here\n\n"
                last_sent_s = loop.time()
            if not batch.has_more:
                await hint()


async def _listener(authenticate: Callable[[], Awaitable[Principal]]) -> Principal | None:
    """Authenticate again. Return the caller, or None if its key or login no longer allows reading events."""
    try:
        requester = await authenticate()
    except Problem:
        return None
    return requester if access.may_use(requester) else None
