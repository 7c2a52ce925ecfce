"""The handler of `POST usability/metrics`: it validates a batch, stores it and then acknowledges it.

It runs in the event loop, in front of Django. The content of a request goes to the database and into the
response, never to a log.

Two things make a retry safe: the `batch_id` in the body and the Idempotency-Key header. Both are stored as
`IngestBatch` rows, in separate scopes.
"""

import asyncio
import datetime as dt
import hashlib
import math
import time
import uuid
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from weakref import WeakKeyDictionary

from django.conf import settings
from django.db import OperationalError, connection, transaction
from psycopg.conninfo import make_conninfo
from psycopg.errors import LockNotAvailable
from psycopg.pq import Conninfo

from gaia_site.api.bodies import values_in
from gaia_site.api.byte_budget import ByteBudget
from gaia_site.api.hot import HotRequest, HotResponse
from gaia_site.api.idempotency import read_key, stored_form
from gaia_site.api.throttling import ITEMS_A_REQUEST, StudentBudget
from gaia_site.database.background import Batcher, RefreshAhead, in_database, in_database_urgent
from gaia_site.keys import Principal
from gaia_site.problems import Problem, invalid
from usability import priority
from usability.ingest import health, roster
from usability.ingest.batch import Batch, BatchKey, Mismatch, Overloaded, Refused, Unavailable
from usability.ingest.buffer import WriteBuffer
from usability.ingest.copy import Encoded, Encoder, ids_from
from usability.ingest.decode import BATCH_LIMIT, Decoded, Malformed, Rules, TooManyItems, decode
from usability.ingest.in_flight import holding, too_many_waiting
from usability.ingest.repeats import Outcome, codes_of, first_delivery, may_have_passed
from usability.ingest.stream import Streamer
from usability.ingest.turns import Ticker, TurnQueue
from usability.models import Student

JSON_TYPES = frozenset({"", "application/json", "text/plain"})
LINES_TYPES = frozenset({"application/x-ndjson", "application/ndjson", "application/jsonl"})
# This covers a roster lookup, the wait in the write buffer and the commit.
TAKE_TIMEOUT_S = 15.0
# Bodies up to this size, such as one student's, are decoded without waiting for a turn. While threads render
# pages, the event loop runs fewer iterations per second than a school sends requests.
SHORT_BYTES = 16 * 1024
# A larger body from a browser is a backlog. The threshold lies between what a page collects in two seconds
# and a full gaia.js batch. After a network outage the whole school sends its backlog at once, so backlogs
# have their own queue. They wait in it for at most half of gaia.js's request timeout.
BACKLOG_BYTES = 6 * 1024
BACKLOG_WAIT_S = 10.0
# The most bytes of decompressed bodies in that queue, and from there until the response. A decoded body takes
# up to five times its size, and waits for PostgreSQL before it reaches the write buffer, which has its own limit.
BACKLOGS_LIMIT_BYTES = 64 * 1024 * 1024
TAKEN_LIMIT_BYTES = 32 * 1024 * 1024
# Maximum age of the cached custom metric types and of the cached roster.
OWN_TYPES_MAX_S = 5.0
ROSTER_MAX_S = 20.0
# The periodic roster refresh covers at most this many students. Others are looked up when they next send.
RENEWED_MAX = 20_000
# How long the insert of new students may wait for another writer's row lock. It is below the deadlock
# timeout.
ROW_WAIT_MS = 250
# Each student's page sends a few metrics every two seconds and does not need a fast response. Handled on
# arrival, nearly every batch would get its own commit, so they are released together at this interval. A
# batch with a help request does not wait.
PUPILS_EVERY_S = 0.08


def _look_up_together(lookups: list[dict[str, str]]) -> list[dict[str, tuple[roster.Place, ...]]]:
    apps = {student_id: app for lookup in lookups for student_id, app in lookup.items()}
    found = roster.look_up(apps, make_rows=_make_rows_unless_locked)
    return [{student_id: found[student_id] for student_id in lookup} for lookup in lookups]


def _make_rows_unless_locked(apps: Mapping[str, str]) -> None:
    """Create the missing `Student` rows, but give up if an import is creating some of them.

    The next roster refresh notices any student who is still without a row.
    """
    try:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(f"SET LOCAL lock_timeout = {ROW_WAIT_MS}")
            Student.objects.ensure(apps)
    except OperationalError as error:
        if not isinstance(error.__cause__, LockNotAvailable):
            raise


_look_up = Batcher(_look_up_together)


class Ingest:
    """The state that the requests of one event loop share: the roster cache, write buffer and streamer."""

    def __init__(self, conninfo: str, redis_url: str | None) -> None:
        self._turns = TurnQueue()
        self._backlogs = TurnQueue()
        self._in_backlogs = ByteBudget(BACKLOGS_LIMIT_BYTES)
        self._taken = ByteBudget(TAKEN_LIMIT_BYTES)
        self._pupils = Ticker(PUPILS_EVERY_S)
        self._streamer = Streamer(redis_url)
        self._buffer = WriteBuffer(conninfo, self._streamer.hand_over, unconfirmed=self._streamer.leave_gap)
        self._refresh_ahead = RefreshAhead()
        self._own_types: dict[str, frozenset[str]] = {}
        self._own_types_read_s = -math.inf
        self._roster = roster.Roster()
        self._roster_read_s = -math.inf
        self._sent: set[str] = set()
        self._encoder = Encoder(self._classroom_of)

    def hand_over(self, encoded: Encoded) -> None:
        """Publish to detection the metrics that another connection of this process has stored."""
        self._streamer.hand_over([encoded])

    async def close(self) -> None:
        """Stop accepting batches, then flush the buffer and the stream."""
        await self._buffer.close()
        await self._streamer.close()

    async def take(self, request: HotRequest) -> HotResponse:
        """Handle a request: 202 once the batch is durable, 200 for `validate_only`, or 503 if overloaded."""
        # The time that the body took to arrive must not pass for a sender's clock that is behind.
        arrived_at = dt.datetime.fromtimestamp(request.began_s, tz=dt.UTC)
        sender = request.principal.app_name or request.principal.subject
        try:
            if request.principal.is_pupil or "origin" in request.headers:
                await self._throttle_browser(request.body, sender)
            with holding(self._taken, request.body, sender):
                async with asyncio.timeout(TAKE_TIMEOUT_S):
                    return await self._take(request, arrived_at)
        except TimeoutError as error:
            raise _timeout_problem() from error

    async def _throttle_browser(self, body: bytes, sender: str) -> None:
        if len(body) > BACKLOG_BYTES:
            with holding(self._in_backlogs, body, sender):
                async with asyncio.timeout(BACKLOG_WAIT_S):
                    await self._backlogs.next()
        elif b'"help_request"' not in body:
            await self._pupils.next()

    async def _take(self, request: HotRequest, arrived_at: dt.datetime) -> HotResponse:
        """Validate and store the batch. Ages count from `arrived_at`."""
        request.only("validate_only", "key")
        validate_only = is_validate_only(request.query.get("validate_only"))
        try:
            decoded = await self._decode(request, arrived_at)
        except Problem as problem:
            if not validate_only and (
                key := health.key_of_refusal(problem, request.principal.app_name, arrived_at)
            ):
                self._buffer.count(key)
            raise
        verdict = Verdict.of(decoded, request.principal, dt.datetime.now(tz=dt.UTC))
        if validate_only:
            return _response(200, verdict.outcome, is_duplicate=False)
        call = _idempotent_call_of(request)
        if call is not None and (decoded.batch_id is not None or not verdict.outcome.accepted):
            return await self._take_with_separate_key(request, decoded, verdict, call)
        is_known, outcome = await self._store_metrics(request, decoded, verdict, call)
        # A repeated Idempotency-Key replays the first response, which did not say "duplicate".
        is_replay = is_known and call is not None
        return _response(202, outcome, is_duplicate=is_known and not is_replay, is_replay=is_replay)

    async def _take_with_separate_key(
        self, request: HotRequest, decoded: Decoded, verdict: Verdict, call: IdempotentCall
    ) -> HotResponse:
        """Handle an Idempotency-Key that cannot be the batch's key: the batch has its own id, or no valid rows.

        The key is reserved for this body before any rows are stored, and gets its outcome once they are durable.
        If the process dies in between, a retry carries on, and the batch id stops it from storing the rows again.
        """
        if decoded.batch_id is None or not await self._reserve(call):
            first = await in_database_urgent(_first_response, call, verdict.outcome)
            if first is not None:
                return first
        is_duplicate, outcome = await self._store_metrics(request, decoded, verdict, None)
        ours = _response(202, outcome, is_duplicate=is_duplicate)
        if await in_database(_record_outcome, call, outcome, is_duplicate=is_duplicate):
            return ours
        return await in_database_urgent(_first_response, call, verdict.outcome) or ours

    async def _reserve(self, call: IdempotentCall) -> bool:
        """Bind the Idempotency-Key to this body. Return False if it already has an outcome or another body.

        The fingerprint of a reservation is the body's digest alone, which never equals that of an outcome.
        """
        nothing = Encoded([], range(0), {}, [])
        try:
            await self._store(Batch(nothing, call.key, call.body_digest))
        except Problem as problem:
            if problem.slug != "idempotency-mismatch":
                raise
            return False
        return True

    async def _store_metrics(
        self, request: HotRequest, decoded: Decoded, verdict: Verdict, call: IdempotentCall | None
    ) -> tuple[bool, Outcome]:
        """Store the metrics. Return whether the batch was a duplicate, and the outcome of its first delivery.

        `decoded` is emptied before the wait, so that the next request can reuse its memory while that is
        still in the CPU cache.
        """
        outcome = verdict.outcome
        if not outcome.accepted:
            key = _batch_id_key(request, decoded)
            if key is not None and may_have_passed(outcome.rejected):
                first = await in_database_urgent(first_delivery, key, outcome)
                if first is not None:
                    return True, first.outcome
            self._count(verdict)
            return False, outcome
        asking = dict(_help_requesters(decoded))
        with priority.urgent() if asking else nullcontext():
            await self._look_up_classrooms(decoded, asking)
            batch = self._encode_batch(request, decoded, call)
            decoded.clear()
            is_duplicate = await self._store(batch)
        if is_duplicate:
            assert batch.batch_key is not None  # only a batch with a key can be a duplicate
            first = await in_database_urgent(first_delivery, batch.batch_key, outcome)
            return True, outcome if first is None else first.outcome
        self._count(verdict)
        if calls := batch.encoded.help_calls:
            outcome = replace(outcome, help_ids=[str(help_call.uuid) for help_call in calls])
        return False, outcome

    # ------------------------------------------------------------ steps

    async def _decode(self, request: HotRequest, arrived_at: dt.datetime) -> Decoded:
        age_s = time.monotonic() - self._own_types_read_s
        await self._refresh_ahead.refresh_if_due("types", age_s, OWN_TYPES_MAX_S, self._read_own_types)
        if len(request.body) > SHORT_BYTES:
            await self._turns.next()
        principal = request.principal
        own_types = self._own_types
        rules = Rules(
            principal.app_name, principal.student_id, lambda app_name: own_types.get(app_name, frozenset())
        )
        return decode_body(request.content_type, request.body, received_at=arrived_at, rules=rules)

    async def _look_up_classrooms(self, decoded: Decoded, asking: dict[str, str]) -> None:
        """Look up the classrooms of students who are not cached, and of those in `asking` for help."""
        age_s = time.monotonic() - self._roster_read_s
        await self._refresh_ahead.refresh_if_due("roster", age_s, ROSTER_MAX_S, self._read_roster)
        if asking:
            # Bypass the cache: a help request sent to a class that the student has just left would reach
            # nobody.
            found = await _look_up(asking)
            self._roster.learn(found)
            self._encoder.forget_students(asking)
        # Check again after each lookup, because a refresh may have replaced the cache in the meantime.
        # Keep the earlier results, or requests that overfill the cache would evict each other's forever.
        found = {}
        while unknown := self._roster.unknown(self._encoder.unplaced(decoded.sittings)):
            found |= await _look_up(unknown)
            self._roster.learn(found)

    def _classroom_of(self, student_id: str, app_name: str) -> uuid.UUID | None:
        """Return the student's classroom, and mark the student for the next roster refresh.

        The encoder calls this once per sitting after each refresh, so the calls show who is still sending.
        """
        if len(self._sent) < RENEWED_MAX:
            self._sent.add(student_id)
        return self._roster.classroom_of(student_id, app_name)

    async def _read_own_types(self) -> None:
        began_s = time.monotonic()
        self._own_types = await in_database_urgent(roster.types_by_app)
        self._own_types_read_s = began_s

    async def _read_roster(self) -> None:
        """Refresh the roster cache for the students who sent since the last refresh, and evict the others."""
        began_s = time.monotonic()
        sent, self._sent = self._sent, set()
        try:
            places = await in_database_urgent(roster.renew, sent, make_rows=_make_rows_unless_locked)
        except BaseException:
            self._sent |= sent
            raise
        self._roster, self._roster_read_s = roster.Roster(places), began_s
        self._encoder.forget()

    def _encode_batch(self, request: HotRequest, decoded: Decoded, call: IdempotentCall | None) -> Batch:
        # The receipt time is taken after every wait but the buffer's, because detection expects a row to be
        # committed soon after it.
        received_us = time.time_ns() // 1000
        ids = ids_from(received_us, len(decoded.metrics))
        encoded = self._encoder.encode(decoded, ids, received_us)
        if decoded.batch_id is not None:
            # A batch id needs no fingerprint: a client may resend the same batch with a different `sent_at`.
            key, fingerprint = _batch_id_key(request, decoded), b""
        elif call is not None:
            key, fingerprint = call.key, call.fingerprint(is_duplicate=False)
        else:
            key, fingerprint = None, b""
        first_help_id = encoded.help_calls[0].id.hex() if encoded.help_calls else None
        return Batch(encoded, key, fingerprint, codes_of(decoded.rejected), first_help_id)

    async def _store(self, batch: Batch) -> bool:
        try:
            return await self._buffer.store(batch)
        except Overloaded as error:
            raise too_many_waiting() from error
        except Unavailable as error:
            raise _timeout_problem() from error
        except Mismatch as error:
            raise _mismatch_problem() from error
        except Refused as error:
            raise Problem(
                "internal-error", "The database refused this batch; nothing of it was stored."
            ) from error

    def _count(self, verdict: Verdict) -> None:
        for key, amount in verdict.counts.items():
            self._buffer.count(key, amount)


def is_validate_only(validate_only: str | None) -> bool:
    """Return whether the request asks only for validation. Raises a `Problem` for an ambiguous value."""
    if validate_only not in (None, "1", "true", "0", "false"):
        raise invalid(("query", "validate_only"), "Must be 1, true, 0 or false.")
    return validate_only in ("1", "true")


def decode_body(content_type: str, body: bytes, *, received_at: dt.datetime, rules: Rules) -> Decoded:
    """Decode and validate `body`, and charge it to the student's quota if a student sent it.

    Raises a `Problem` if the body is not a batch or the quota is used up.
    """
    if not rules.student_id:
        return _decode_or_raise(content_type, body, received_at, rules)
    student_budget = StudentBudget("metrics", app_name=rules.app_name, student_id=rules.student_id)
    values = values_in(body)
    try:
        decoded = _decode_or_raise(content_type, body, received_at, rules)
    except Problem:
        # Each value or line may have been parsed as a metric.
        student_budget.spend(values=values, items=values + body.count(b"\n"))
        raise
    # A help request counts as a full batch. gaia.js sends it as one, and it costs as much: an extra row, and
    # a decision to write.
    items = sum(ITEMS_A_REQUEST if one.metric_type == "help_request" else 1 for one in decoded.metrics)
    student_budget.spend(values=values, items=items + len(decoded.rejected))
    return decoded


def _decode_or_raise(content_type: str, body: bytes, received_at: dt.datetime, rules: Rules) -> Decoded:
    if content_type not in JSON_TYPES and content_type not in LINES_TYPES:
        raise Problem("unsupported-media-type", "Send application/json, application/x-ndjson or text/plain.")
    try:
        return decode(body, is_lines=content_type in LINES_TYPES, received_at=received_at, rules=rules)
    except Malformed as error:
        raise invalid(error.loc, error.msg) from error
    except TooManyItems as error:
        raise Problem("payload-too-large", f"A batch has at most {BATCH_LIMIT:,} metrics.") from error


@dataclass(frozen=True, slots=True)
class Verdict:
    """What is kept of a batch once it is encoded: the data for the response and the app's health counts."""

    outcome: Outcome
    counts: Mapping[health.CountKey, int]

    @classmethod
    def of(cls, decoded: Decoded, principal: Principal, received_at: dt.datetime) -> Verdict:
        """Summarise a validated batch."""
        counts = health.counts_of(decoded, principal.app_name, received_at)
        return cls(Outcome.of(decoded), counts)


@dataclass(frozen=True, slots=True)
class IdempotentCall:
    """A request with an Idempotency-Key, which identifies one body and one response."""

    key: tuple[str, str]
    body_digest: bytes

    def fingerprint(self, *, is_duplicate: bool) -> bytes:
        """Return the body's digest plus `is_duplicate`. `repeats` restores the rest of the response."""
        return self.body_digest + bytes([is_duplicate])


def _idempotent_call_of(request: HotRequest) -> IdempotentCall | None:
    key = read_key(request.headers)
    if key is None:
        return None
    return IdempotentCall(
        (f"i:{owner_of(request.principal)}", stored_form(key)), hashlib.sha256(request.body).digest()[:15]
    )


def _batch_id_key(request: HotRequest, decoded: Decoded) -> BatchKey | None:
    return None if decoded.batch_id is None else (f"b:{owner_of(request.principal)}", decoded.batch_id)


def owner_of(principal: Principal) -> str:
    """Return the scope of the caller's batch ids. All API keys of an app share one scope."""
    if principal.student_id or not principal.app_name:
        return principal.subject
    return f"app:{principal.app_name}"


def _record_outcome(call: IdempotentCall, outcome: Outcome, *, is_duplicate: bool) -> bool:
    """Record the outcome of a new or reserved Idempotency-Key. Return False if another request came first."""
    fingerprint = call.fingerprint(is_duplicate=is_duplicate)
    first_help_id = outcome.help_ids[0] if outcome.help_ids else None
    with connection.cursor() as cursor:
        cursor.execute(
            "INSERT INTO usability_ingestbatch AS known (scope, batch_id, fingerprint, first_help_id, rejections)"
            " VALUES (%s, %s, %s, %s, %s) ON CONFLICT (scope, batch_id) DO UPDATE"
            " SET fingerprint = excluded.fingerprint, first_help_id = excluded.first_help_id,"
            " rejections = excluded.rejections WHERE known.fingerprint = %s",
            [*call.key, fingerprint, first_help_id, codes_of(outcome.rejected), call.body_digest],
        )
        return cursor.rowcount == 1


def _first_response(call: IdempotentCall, now: Outcome) -> HotResponse | None:
    """Return the response that this Idempotency-Key got before, or None if the key is new.

    Raises the problem idempotency-mismatch if the key was used with a different body.
    """
    first = first_delivery(call.key, now)
    if first is None:
        return None
    if first.fingerprint[:-1] != call.body_digest:
        raise _mismatch_problem()
    return _response(202, first.outcome, is_duplicate=bool(first.fingerprint[-1]), is_replay=True)


def _timeout_problem() -> Problem:
    """Return the problem for a batch that was not confirmed in time. Its commit may still succeed."""
    detail = (
        "The metrics may or may not have been stored. Send the batch again with the same batch_id or "
        "Idempotency-Key. Without either, it may be stored twice."
    )
    return Problem("overloaded", detail, retry_after_s=2)


def _mismatch_problem() -> Problem:
    return Problem("idempotency-mismatch", "This Idempotency-Key was already used with a different body.")


def _help_requesters(decoded: Decoded) -> list[tuple[str, str]]:
    """Return the (student id, app name) of each help request in the batch."""
    return [
        (metric.student_id, metric.app_name)
        for metric in decoded.metrics
        if metric.metric_type == "help_request"
    ]


def _response(status: int, outcome: Outcome, *, is_duplicate: bool, is_replay: bool = False) -> HotResponse:
    body = outcome.as_json(is_duplicate=is_duplicate)
    return HotResponse(status, body, {"Idempotent-Replayed": "true"} if is_replay else {})


_ingests: WeakKeyDictionary[asyncio.AbstractEventLoop, Ingest] = WeakKeyDictionary()


def ingest_here() -> Ingest:
    """Return the `Ingest` of the running event loop. A web process has one loop."""
    loop = asyncio.get_running_loop()
    if loop not in _ingests:
        _ingests[loop] = Ingest(_conninfo(), settings.GAIA.redis_url)
    return _ingests[loop]


async def hand_over(encoded: Encoded) -> None:
    """Call `Ingest.hand_over` on the running event loop's instance."""
    ingest_here().hand_over(encoded)


async def close_ingest() -> None:
    """Call `Ingest.close` on the running event loop's instance."""
    await ingest_here().close()


def _conninfo() -> str:
    """Return the libpq connection string of Django's database, whose name in tests is not the environment's."""
    parameters = connection.get_connection_params()
    known = [option.keyword.decode() for option in Conninfo.get_defaults()]
    return make_conninfo(**{name: parameters[name] for name in known if parameters.get(name)})


async def handle(request: HotRequest) -> HotResponse:
    """Handle a request to the hot route."""
    return await ingest_here().take(request)
