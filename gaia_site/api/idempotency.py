"""Idempotency-Key support: a retry gets the first response, whichever process or node it reaches.

A record is inserted before the work starts, so of two concurrent requests with the same key one does the work
and the other waits. Work that a process did before it crashed is not repeated. Command ids are derived from
the key, so the replicated log answers a retry with the first outcome, and rows that are written without a
command are committed in the same transaction as the response (`answer_with_rows`).

A waiting request asks for a sign of life by raising the record's `pulse` from 0 to 1. The process that runs the
first request then increments it once a second. If the pulse stands still, the waiting request takes over, so a
killed process blocks a key for at most `SILENT_S`. The pulse is a counter rather than a time, so no clocks are
compared. It starts only on demand, because a thousand idle long polls would otherwise rewrite a thousand rows
a second.

If PostgreSQL is down when a request finishes, the process keeps the outcome in memory and stores it later.
"""

import asyncio
import hashlib
import logging
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import NamedTuple

import msgspec
from django.db import Error as DatabaseError
from django.db import connection, transaction
from django.http import HttpResponse
from django.utils import timezone
from uuid_utils import uuid4

from gaia_site.database.background import Batcher, in_database_slow, release_connection
from gaia_site.database.retention import delete_oldest
from gaia_site.database.statements import Row, Statement
from gaia_site.models import IdempotencyRecord
from gaia_site.problems import Problem, Rendered, invalid, render

log = logging.getLogger("gaia.api")

HEADER = "Idempotency-Key"
KEPT = timedelta(hours=24)
PULSE_EVERY_S = 1.0
SILENT_S = 7.0
"""How long a pulse must stand still before its process is presumed dead and a waiting request takes over.

This must be longer than a pulse may have to wait for a pooled connection.
"""
RUNNING_MAX_S = 60.0
"""No request runs this long, so one that has still not reported an outcome stops getting pulses."""
POLL_GAP_MAX_S = 2.0
"""A longer gap between two polls restarts the SILENT_S timer.

Whatever stalled the poller, such as PostgreSQL, may have stalled the pulse too.
"""
WAIT_S = 10.0
POLL_S = 0.05
POLL_MAX_S = 0.5
UNWRITTEN_MAX = 1_000
SHARED_BYTES_MAX = 300_000
"""A larger response (it may hold a hundred payloads) is committed alone, so that it does not delay a batch."""
PURGE_EVERY_S = 600.0
PURGE_MAX = 10_000
KEPT_HEADERS = (
    "Content-Type",
    "Location",
    "X-Raft-Index",
    "ETag",
    "X-Experience-API-Version",
    "X-Gaia-Metrics",
)
FAILED = 503  # Stored for a request that may have taken effect but has no response to store. Never replayed.
_FAILURE = render(Problem("overloaded", f"The last request with this {HEADER} failed. Try again."))
"""The response stored with FAILED, for an older version running alongside that replays whatever it finds."""
UNKEPT_STATUSES = frozenset({401, 403, 408, 413, 415, 429})
_KEY = re.compile(r"[\x21-\x7e]{1,255}")
_UUID7 = re.compile(r"(?i)(?P<minute>[\da-f]{8})-[\da-f]{4}-7[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}")
"""A time-ordered UUID (RFC 9562, section 5.7). Its first group counts steps of 65 s."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """A request with an Idempotency-Key."""

    caller: str
    method: str
    path: str
    key: str
    body_digest: bytes

    @property
    def request_id(self) -> bytes:
        """The 16-byte command id for the replicated log, derived from the caller, method, path and key."""
        identity = f"{self.caller}\0{self.method}\0{self.path}\0{self.key}"
        return hashlib.sha256(identity.encode()).digest()[:16]

    @property
    def stored_key(self) -> str:
        """The key as stored."""
        return stored_form(self.key)

    @property
    def name(self) -> tuple[str, str, str, str]:
        """The unique key of this attempt's record."""
        return self.caller, self.method, self.path, self.stored_key


class Started(NamedTuple):
    """Ownership of a key: the holder must do the work, then call :func:`finish` or :func:`abandon`.

    `is_successor` means that the key was taken over from an earlier request, which may have taken effect.
    """

    record_id: int
    started_at: datetime
    is_successor: bool = False


def new_request_id() -> bytes:
    """Return a unique command id for a request without an Idempotency-Key."""
    return uuid4().bytes  # as unguessable as `secrets`, but does not release the GIL


def read_key(headers: Mapping[str, str]) -> str | None:
    """Return the request's Idempotency-Key, if any. It may be bare, or quoted as in the IETF draft."""
    text = headers.get("idempotency-key")  # fast-path headers are lower-case, and Django's ignore case
    if text is None:
        return None
    key = text[1:-1] if len(text) > 1 and text[0] == text[-1] == '"' else text
    if not _KEY.fullmatch(key):
        raise invalid(
            ("header", "idempotency-key"), "Must be 1 to 255 printable ASCII characters without spaces."
        )
    return key


def stored_form(key: str) -> str:
    """Return the 64 hex digits under which a key is stored. It is hashed, because a client may put anything in it.

    A UUIDv7 keeps its minute in front, so that new keys share a few index pages. Among a day's keys, a random
    one lands on a page of its own, which PostgreSQL has to read, and then write to its log in full.
    """
    digest = hashlib.sha256(key.encode()).hexdigest()
    minute = ordered["minute"] if (ordered := _UUID7.fullmatch(key)) else ""
    return minute + digest[len(minute) :]


def begin(attempt: Attempt) -> Started | HttpResponse:
    """Acquire the attempt's key, or return the stored response if there is one.

    Waits while another request holds the key. Raises `idempotency-mismatch` if the key was used with a
    different body, and `overloaded` if the other request does not finish in time.
    """
    if _is_purge_due():
        _purge_expired()
    waiting = _WaitState()
    begun = _start(attempt)
    while begun is None and (begun := _poll(attempt, waiting)) is None:
        release_connection()
        time.sleep(waiting.next_pause_s())
    return _running.start_pulse(begun)


async def begin_async(attempt: Attempt) -> Started | HttpResponse:
    """Like `begin`, for the event loop. Concurrent requests share a commit."""
    if _is_purge_due():
        await in_database_slow(_purge_expired)
    waiting = _WaitState()
    begun = await _released_if_cancelled(_start_batched(attempt))
    while begun is None:
        if (begun := await _poll_async(attempt, waiting)) is None:
            await asyncio.sleep(waiting.next_pause_s())
    return _running.start_pulse(begun)


async def _released_if_cancelled(acquiring: asyncio.Future[Started | None]) -> Started | None:
    """Await an attempt to acquire a key. If cancelled, release the key, or it would be blocked for SILENT_S."""
    try:
        return await asyncio.shield(acquiring)
    except asyncio.CancelledError:
        with suppress(DatabaseError):
            if begun := await acquiring:
                await finish_async(begun, None)
        raise


class _WaitState:
    """The state of waiting for another request with the same key: backoff, deadline and last seen pulse."""

    def __init__(self) -> None:
        self._give_up_at_s = time.monotonic() + WAIT_S
        self._pause_s = POLL_S / 2
        self._last_pulse: tuple[datetime, int] | None = None
        self._pulse_changed_at_s = self._polled_at_s = 0.0

    def next_pause_s(self) -> float:
        if time.monotonic() >= self._give_up_at_s:
            raise Problem("overloaded", f"The first request with this {HEADER} is still running.")
        self._pause_s = min(POLL_MAX_S, self._pause_s * 2)
        return self._pause_s

    def finds_silent(self, record: IdempotencyRecord) -> bool:
        """Note the record's pulse, and return whether we have seen it stand still for SILENT_S."""
        pulse, now_s = (record.started_at, record.pulse), time.monotonic()
        if pulse != self._last_pulse or now_s - self._polled_at_s > POLL_GAP_MAX_S:
            self._last_pulse, self._pulse_changed_at_s = pulse, now_s
        self._polled_at_s = now_s
        return now_s - self._pulse_changed_at_s >= SILENT_S


def _poll(attempt: Attempt, waiting: _WaitState) -> Started | HttpResponse | None:
    """Poll an existing record: return its response, acquire the key if it is free, or return None to keep waiting."""
    (record,) = _records([attempt])
    if record is None:
        return _start(attempt)
    if _is_free(record, attempt, waiting):
        now = timezone.now()
        is_taken = _TAKE_OVER.run(_take_over_parameters([(record, attempt)], now))
        return Started(record.pk, now, is_successor=True) if is_taken else None
    return None if record.answered_at is None else _replay(record)


async def _poll_async(attempt: Attempt, waiting: _WaitState) -> Started | HttpResponse | None:
    """Like `_poll`, but batched: when a process dies, all the long polls that it held retry at once."""
    record = await _records_batched(attempt)
    if record is None:
        return await _released_if_cancelled(_start_batched(attempt))
    if _is_free(record, attempt, waiting):
        return await _released_if_cancelled(_take_over_batched((record, attempt)))
    return None if record.answered_at is None else _replay(record)


def _is_free(record: IdempotencyRecord, attempt: Attempt, waiting: _WaitState) -> bool:
    """Return whether the record has expired, or its request has failed or died. Raises `idempotency-mismatch`."""
    if record.started_at < timezone.now() - KEPT:
        return True
    # Compare bodies even if the request failed or died. It may have taken effect, and the log would then
    # answer a different body with the first outcome.
    if bytes(record.body_digest) != attempt.body_digest:
        raise Problem(
            "idempotency-mismatch", f"{HEADER} {attempt.key!r} was already used with a different body."
        )
    return waiting.finds_silent(record) if record.answered_at is None else record.status == FAILED


def answer_with_rows(started: Started, work: Callable[[], HttpResponse]) -> HttpResponse:
    """Run `work`, and store its response in the same transaction as its rows, so a crash leaves both or neither.

    If `work` raises, its rows are rolled back and the caller must still call `finish`. Raises `overloaded` if
    the pulse stalled for so long that another request took over the key.
    """
    with transaction.atomic():
        response = work()
        if not _write(_answered(started, _rendered(response))):
            raise Problem("overloaded", f"Another request with this {HEADER} has taken over.")
    _running.forget(started)
    return response


def finish(started: Started, response: HttpResponse) -> None:
    """Store the response, unless it is a 5xx or in UNKEPT_STATUSES, in which case a retry runs again.

    Never raises a database error: the work is done, and its response must reach the client.
    """
    _settle(_outcome_of(started, _rendered(response)))


def abandon(started: Started) -> None:
    """Release the key for a retry with the same body. Like `finish`, it never raises a database error."""
    _settle(_outcome_of(started, None))


async def finish_async(started: Started, answer: Rendered | None) -> None:
    """Like `finish`, for the event loop, or like `abandon` if `answer` is None. Cancellation does not stop it."""
    outcome = _outcome_of(started, answer)
    writing = _write_soon(outcome)
    writing.add_done_callback(partial(_note_written, outcome))
    with suppress(DatabaseError):
        await asyncio.shield(writing)


class _Outcome(NamedTuple):
    """How a started request ended: with a response, as FAILED, or with `status` None to delete its record."""

    started: Started
    status: int | None
    headers: dict[str, str]
    body: bytes


def _rendered(response: HttpResponse) -> Rendered:
    return Rendered(response.status_code, dict(response.items()), response.content)


def _outcome_of(started: Started, answer: Rendered | None) -> _Outcome:
    if answer is None or answer.status >= 500 or (answer.status in UNKEPT_STATUSES and started.is_successor):
        return _Outcome(started, FAILED, _FAILURE.headers, _FAILURE.body)
    if answer.status in UNKEPT_STATUSES:
        return _Outcome(started, None, {}, b"")
    return _answered(started, answer)


def _answered(started: Started, answer: Rendered) -> _Outcome:
    headers = {name: answer.headers[name] for name in KEPT_HEADERS if name in answer.headers}
    return _Outcome(started, answer.status, headers, answer.body)


class _Running:
    """This process's running requests and unwritten outcomes, which a thread attends to once a second."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._changed = threading.Event()
        self._thread: threading.Thread | None = None
        self._since_s: dict[Started, float] = {}
        self._unwritten: OrderedDict[Started, _Outcome] = OrderedDict()

    def start_pulse(self, begun: Started | HttpResponse) -> Started | HttpResponse:
        """Return `begun`, after starting its pulse if it is a `Started`."""
        if isinstance(begun, Started):
            with self._guard:
                self._since_s[begun] = time.monotonic()
            self._wake()
        return begun

    @contextmanager
    def settling(self, outcome: _Outcome) -> Generator[None]:
        """Wrap the writing of `outcome`, and queue it for a retry if the database fails.

        Beyond UNWRITTEN_MAX queued outcomes, the oldest is dropped.
        """
        try:
            yield
        except DatabaseError as error:
            log.warning("idempotency_record_waits", extra={"reason": type(error).__name__})
            with self._guard:
                self._unwritten[outcome.started] = outcome
                if len(self._unwritten) > UNWRITTEN_MAX:
                    forgotten, _ = self._unwritten.popitem(last=False)
                    self._since_s.pop(forgotten, None)
            self._wake()
        else:
            self.forget(outcome.started)

    def tick(self, now_s: float) -> None:
        """Retry the unwritten outcomes, then increment the pulses that a waiting request has asked for."""
        with self._guard:
            waiting = list(self._unwritten.values())
            for started in [
                request for request, since_s in self._since_s.items() if since_s < now_s - RUNNING_MAX_S
            ]:
                if started not in self._unwritten:
                    del self._since_s[started]
        for outcome in waiting:
            _write(outcome)
            self.forget(outcome.started)
        with self._guard:
            running = [
                request for request, since_s in self._since_s.items() if since_s <= now_s - PULSE_EVERY_S
            ]
        if running:
            _PULSE.run(running)

    def forget(self, started: Started) -> None:
        """Stop tracking a request whose outcome has been written."""
        with self._guard:
            self._since_s.pop(started, None)
            self._unwritten.pop(started, None)

    def _wake(self) -> None:
        if self._changed.is_set():
            return
        self._changed.set()
        with self._guard:
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="gaia-pulse", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        while True:
            self._changed.wait()
            time.sleep(PULSE_EVERY_S)
            self._changed.clear()
            try:
                self.tick(time.monotonic())
            except Exception as error:  # noqa: BLE001  this thread must survive, or all pulses stop
                log.warning("idempotency_pulse_failed", extra={"reason": type(error).__name__})
            finally:
                connection.close()
            if self._since_s or self._unwritten:
                self._changed.set()


_running = _Running()


def _settle(outcome: _Outcome) -> None:
    with _running.settling(outcome):
        _write(outcome)


def _write_soon(outcome: _Outcome) -> asyncio.Future[None] | asyncio.Future[bool]:
    if outcome.status is None:
        return _free_batched(outcome)
    if len(outcome.body) <= SHARED_BYTES_MAX:
        return _keep_batched(outcome)
    return asyncio.create_task(in_database_slow(_write, outcome))


def _note_written(outcome: _Outcome, writing: asyncio.Future[None] | asyncio.Future[bool]) -> None:
    if not writing.cancelled():  # it is cancelled only when the event loop shuts down
        with _running.settling(outcome):
            writing.result()


_INCREMENT_IF = (
    "UPDATE gaia_site_idempotencyrecord SET pulse = pulse + 1 WHERE id IN ("
    " SELECT id FROM gaia_site_idempotencyrecord AS record, given"
    " WHERE id = (one->>0)::bigint AND started_at = (one->>1)::timestamptz AND answered_at IS NULL"
    " AND {} FOR UPDATE OF record SKIP LOCKED)"
)
"""Increments pulses. It skips records whose response is being written, to avoid a deadlock with that statement."""
_ASK_FOR_PULSE = Statement(_INCREMENT_IF.format("pulse = 0"))
_PULSE = Statement(_INCREMENT_IF.format("pulse > 0"))


_IF_STILL_OURS = " WHERE id = (one->>0)::bigint AND started_at = (one->>1)::timestamptz AND answered_at IS NULL RETURNING id::text"
_ANSWER = Statement(
    "UPDATE gaia_site_idempotencyrecord"  # noqa: S608  only constants
    " SET answered_at = now(), status = (one->>2)::int, headers = one->3, body = decode(one->>4, 'base64')"
    f" FROM given {_IF_STILL_OURS}"
)
_FREE = Statement(f"DELETE FROM gaia_site_idempotencyrecord USING given {_IF_STILL_OURS}")  # noqa: S608


def _outcome_parameters(outcomes: Sequence[_Outcome]) -> list[tuple[object, ...]]:
    return [
        (outcome.started.record_id, outcome.started.started_at, outcome.status, outcome.headers, outcome.body)
        for outcome in outcomes
    ]


def _write(outcome: _Outcome) -> bool:
    """Write `outcome` if the record still belongs to its request, and return whether it did."""
    return bool((_FREE if outcome.status is None else _ANSWER).run(_outcome_parameters([outcome])))


async def _write_all(statement: Statement, outcomes: list[_Outcome]) -> list[None]:
    await statement.run_async(_outcome_parameters(outcomes))
    return [None] * len(outcomes)


_keep_batched = Batcher(partial(_write_all, _ANSWER))
_free_batched = Batcher(partial(_write_all, _FREE))


def delete_old(now: datetime) -> int:
    """Delete up to PURGE_MAX expired records, and return how many were deleted."""
    return delete_oldest("gaia_site_idempotencyrecord", by="started_at", before=now - KEPT, limit=PURGE_MAX)


_purge_at_s = float("-inf")


def _is_purge_due() -> bool:
    """Return True once every PURGE_EVERY_S. The request that gets it deletes expired records."""
    global _purge_at_s  # noqa: PLW0603  per-process state
    is_due = time.monotonic() >= _purge_at_s
    if is_due:
        _purge_at_s = time.monotonic() + PURGE_EVERY_S
    return is_due


def _purge_expired() -> None:
    global _purge_at_s  # noqa: PLW0603  per-process state
    if delete_old(timezone.now()) == PURGE_MAX:
        # Run again at once: more may be left, and records can expire faster than one batch per PURGE_EVERY_S.
        _purge_at_s = time.monotonic()


_START = Statement(
    "INSERT INTO gaia_site_idempotencyrecord (caller, method, path, key, body_digest, started_at, headers, body)"
    " SELECT one->>0, one->>1, one->>2, one->>3, decode(one->>4, 'base64'), (one->>5)::timestamptz, '{}', '' FROM given"
    # Skip existing records first. ON CONFLICT would make the whole batch wait for a transaction that is
    # writing one of their responses.
    " WHERE (SELECT id FROM gaia_site_idempotencyrecord"
    "   WHERE (caller, method, path, key) = (one->>0, one->>1, one->>2, one->>3)) IS NULL"
    " ON CONFLICT DO NOTHING RETURNING id::text, caller, method, path, key"
)
"""Inserts the missing records. An existing one is not an error, so retries do not fill PostgreSQL's log."""


def _start(attempt: Attempt) -> Started | None:
    """Insert the attempt's record, or return None if it already exists."""
    now = timezone.now()
    new = _START.run([(*attempt.name, attempt.body_digest, now)])
    return Started(int(new[0][0]), now) if new else None


async def _start_all(attempts: list[Attempt]) -> list[Started | None]:
    """Like `_start` for several attempts, in one statement."""
    now = timezone.now()
    names = [one.name for one in attempts]
    digests: dict[Row, bytes] = {}
    for name, attempt in zip(names, attempts, strict=True):
        digests.setdefault(name, attempt.body_digest)
    # Insert in sorted order, or two processes could deadlock.
    rows = await _START.run_async([(*name, digests[name], now) for name in sorted(digests)])
    new = {row[1:]: Started(int(row[0]), now) for row in rows}
    return [new.pop(name, None) for name in names]


_start_batched = Batcher(_start_all)


def _records(attempts: list[Attempt]) -> list[IdempotencyRecord | None]:
    """Return each attempt's record or None, and ask for a pulse from the running requests that have none yet."""
    names = [one.name for one in attempts]
    records = IdempotencyRecord.objects.raw(
        "SELECT record.* FROM jsonb_array_elements(%s::jsonb) AS given (one), LATERAL ("
        " SELECT * FROM gaia_site_idempotencyrecord"
        " WHERE (caller, method, path, key) = (one->>0, one->>1, one->>2, one->>3) LIMIT 1) AS record",
        [msgspec.json.encode(names).decode()],
    )
    found = {(one.caller, one.method, one.path, one.key): one for one in records}
    if unasked := [(one.pk, one.started_at) for one in found.values() if not (one.answered_at or one.pulse)]:
        _ASK_FOR_PULSE.run(unasked)
    return [found.get(name) for name in names]


_records_batched = Batcher(_records)

_TAKE_OVER = Statement(
    "UPDATE gaia_site_idempotencyrecord SET started_at = (one->>4)::timestamptz, answered_at = NULL, status = NULL,"
    " pulse = 0, body = '', headers = '{}', body_digest = decode(one->>5, 'base64') FROM given"
    " WHERE id = (one->>0)::bigint AND started_at = (one->>1)::timestamptz AND pulse = (one->>2)::bigint"
    " AND answered_at IS NOT DISTINCT FROM (one->>3)::timestamptz RETURNING one->>6"
)
"""Takes over the records that are unchanged since they were read, and returns their positions in the input."""

type _Overdue = tuple[IdempotencyRecord, Attempt]


def _take_over_parameters(overdue: list[_Overdue], now: datetime) -> list[tuple[object, ...]]:
    return [
        (record.pk, record.started_at, record.pulse, record.answered_at, now, attempt.body_digest, index)
        for index, (record, attempt) in enumerate(overdue)
    ]


async def _take_over_all(overdue: list[_Overdue]) -> list[Started | None]:
    now = timezone.now()
    taken = {int(index) for (index,) in await _TAKE_OVER.run_async(_take_over_parameters(overdue, now))}
    return [
        Started(record.pk, now, is_successor=True) if index in taken else None
        for index, (record, _) in enumerate(overdue)
    ]


_take_over_batched = Batcher(_take_over_all)


def _replay(record: IdempotencyRecord) -> HttpResponse:
    headers = record.headers | {"Idempotent-Replayed": "true"}
    return HttpResponse(bytes(record.body), status=record.status, headers=headers)
