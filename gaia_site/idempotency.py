"""Idempotency-Key: the first answer to a key is the answer, whichever process, node or day hears it again.

The record is made before the work starts, so of two equal requests at once one works and the other waits.
What a process had done before it died is not done again: the id of a command in the replicated log is derived from the
same key, so the log answers the retry with the first outcome; and rows that no command stands for are written in one
transaction with the answer (`answer_with_rows`).

While a request runs, its process counts up the pulse of its record once a second. Who waits for the answer and sees
the pulse stand still takes over: a process that was killed holds no key for longer than `SILENT_S`. The pulse is a
count, not a time, so no two clocks are compared.

What became of a request while PostgreSQL was away is remembered by its process and written down when it is back.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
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

from gaia_site.background import Folded, hand_back_connection, in_database_aside
from gaia_site.models import IdempotencyRecord
from gaia_site.problems import Problem, Rendered, invalid, render
from gaia_site.statements import Row, Statement

log = logging.getLogger("gaia.api")

HEADER = "Idempotency-Key"
KEPT = timedelta(hours=24)
PULSE_EVERY_S = 1.0
SILENT_S = 7.0
"""A request whose pulse stood still for so long has died with its process; whoever waits for it takes over. Longer than
a pulse may have to wait for a connection of the pool."""
RUNNING_MOST_S = 60.0
"""No request runs for so long: one that never said how it ended loses its pulse."""
LOOKS_APART_S = 2.0
"""Who looked no oftener was held up, by PostgreSQL perhaps, and then the pulse was too: that is no silence."""
WAIT_S = 10.0
POLL_S = 0.05
POLL_MOST_S = 0.5
UNWRITTEN_MOST = 1_000
SHARED_BYTES_MOST = 300_000
"""A longer answer, which may have a hundred payloads, shares no commit: the others would wait for it."""
TIDY_EVERY_S = 600.0
TIDY_MOST = 10_000
KEPT_HEADERS = (
    "Content-Type",
    "Location",
    "X-Raft-Index",
    "ETag",
    "X-Experience-API-Version",
    "X-Gaia-Metrics",
)
FAILED = 503  # written down of a request that may have been done and has no answer to keep; never replayed
_FAILURE = render(Problem("overloaded", f"The last request with this {HEADER} failed. Ask again."))
"""Written with it for an earlier version beside us, which replays whatever it finds."""
UNKEPT_STATUSES = frozenset({401, 403, 408, 413, 415, 429})
_KEY = re.compile(r"[\x21-\x7e]{1,255}")


@dataclass(frozen=True, slots=True)
class Attempt:
    """One keyed request, and the identity its commands carry in the log."""

    caller: str
    method: str
    path: str
    key: str
    body_digest: bytes

    @property
    def request_id(self) -> bytes:
        """The id of the command that stands for this key of this caller at this address (16 bytes)."""
        told = f"{self.caller}\0{self.method}\0{self.path}\0{self.key}"
        return hashlib.sha256(told.encode()).digest()[:16]

    @property
    def kept_key(self) -> str:
        """The key as it is stored: digested, for a header may say anything."""
        return hashlib.sha256(self.key.encode()).hexdigest()

    @property
    def name(self) -> tuple[str, str, str, str]:
        """What its record is known by."""
        return self.caller, self.method, self.path, self.kept_key


class Started(NamedTuple):
    """This process shall do the work and then call :func:`finish` or :func:`abandon`.

    `is_successor`: an earlier request had the key, and may have been done.
    """

    record_id: int
    started_at: datetime
    is_successor: bool = False


def new_request_id() -> bytes:
    """The id of a command whose caller gave no key: never equal to another."""
    return uuid4().bytes  # as secret as `secrets`, and keeps the interpreter


def read_key(headers: Mapping[str, str]) -> str | None:
    """The Idempotency-Key of a request. A quoted string (as in the draft) and a bare word mean the same."""
    text = headers.get("idempotency-key")  # as hot calls have their names; Django's headers take any case
    if text is None:
        return None
    key = text[1:-1] if len(text) > 1 and text[0] == text[-1] == '"' else text
    if not _KEY.fullmatch(key):
        raise invalid(
            ("header", "idempotency-key"), "Must be 1 to 255 printable ASCII characters without spaces."
        )
    return key


def begin(attempt: Attempt) -> Started | HttpResponse:
    """Starts the work of a key, or the first answer where it is known.

    Waits while another process answers the same key. Raises idempotency-mismatch for another body and
    overloaded where the other does not finish in time.
    """
    if _is_tidying_due():
        _tidy()
    waiting = _Patience()
    begun = _start(attempt)
    while begun is None and (begun := _look(attempt, waiting)) is None:
        hand_back_connection()
        time.sleep(waiting.next_pause_s())
    return _running.with_pulse(begun)


async def begin_async(attempt: Attempt) -> Started | HttpResponse:
    """As `begin`, from an event loop: requests that come together share a commit."""
    if _is_tidying_due():
        await in_database_aside(_tidy)
    waiting = _Patience()
    begun = await _unless_left(_start_together(attempt))
    while begun is None:
        if (begun := await _look_async(attempt, waiting)) is None:
            await asyncio.sleep(waiting.next_pause_s())
    return _running.with_pulse(begun)


async def _unless_left(trying: asyncio.Future[Started | None]) -> Started | None:
    """What came of it. Who is cancelled meanwhile gives a start back: it would hold its key for SILENT_S."""
    try:
        return await asyncio.shield(trying)
    except asyncio.CancelledError:
        with suppress(DatabaseError):
            if begun := await trying:
                await finish_async(begun, None)
        raise


class _Patience:
    """How long to wait for another request with the same key, a little longer each time, and for its pulse."""

    def __init__(self) -> None:
        self._give_up_at_s = time.monotonic() + WAIT_S
        self._pause_s = POLL_S / 2
        self._heard: tuple[datetime, int] | None = None
        self._heard_at_s = self._looked_at_s = 0.0

    def next_pause_s(self) -> float:
        if time.monotonic() >= self._give_up_at_s:
            raise Problem("overloaded", f"The first request with this {HEADER} is still running.")
        self._pause_s = min(POLL_MOST_S, self._pause_s * 2)
        return self._pause_s

    def finds_silent(self, record: IdempotencyRecord) -> bool:
        """Whether we have watched its pulse stand still for SILENT_S."""
        heard, now_s = (record.started_at, record.pulse), time.monotonic()
        if heard != self._heard or now_s - self._looked_at_s > LOOKS_APART_S:
            self._heard, self._heard_at_s = heard, now_s
        self._looked_at_s = now_s
        return now_s - self._heard_at_s >= SILENT_S


def _look(attempt: Attempt, waiting: _Patience) -> Started | HttpResponse | None:
    """Of a key that had a record: the first answer, our start in its place, or None while another request runs."""
    (record,) = _records([attempt])
    if record is None:
        return _start(attempt)
    if _is_free(record, attempt, waiting):
        now = timezone.now()
        is_taken = _TAKE_OVER.run(_to_take([(record, attempt)], now))
        return Started(record.pk, now, is_successor=True) if is_taken else None
    return None if record.answered_at is None else _replay(record)


async def _look_async(attempt: Attempt, waiting: _Patience) -> Started | HttpResponse | None:
    """As `_look`, together with others: after the death of a process all whose long polls it held look at once."""
    record = await _records_together(attempt)
    if record is None:
        return await _unless_left(_start_together(attempt))
    if _is_free(record, attempt, waiting):
        return await _unless_left(_take_over_together((record, attempt)))
    return None if record.answered_at is None else _replay(record)


def _is_free(record: IdempotencyRecord, attempt: Attempt, waiting: _Patience) -> bool:
    """Whether it is no longer kept, or its request has failed or died. Raises idempotency-mismatch."""
    if record.started_at < timezone.now() - KEPT:
        return True
    # Such a one may have been done, and the log would answer another body with its outcome.
    if bytes(record.body_digest) != attempt.body_digest:
        raise Problem("idempotency-mismatch", f"{HEADER} {attempt.key!r} came before with another body.")
    return waiting.finds_silent(record) if record.answered_at is None else record.status == FAILED


def answer_with_rows(started: Started, work: Callable[[], HttpResponse]) -> HttpResponse:
    """The answer of `work`, kept in one transaction with the rows it writes: a process that dies leaves both or none.

    Where `work` raises, its rows are taken back, and what became of the request is still to be said by `finish`.
    Raises overloaded where the request was silent for so long that another one has taken over.
    """
    with transaction.atomic():
        response = work()
        if not _write(_answered(started, _rendered(response))):
            raise Problem("overloaded", f"Another request with this {HEADER} has taken over.")
    _running.forget(started)
    return response


def finish(started: Started, response: HttpResponse) -> None:
    """Keeps the answer. Failures of ours and refusals before the work are not kept: a retry tries anew.

    Never fails: the work is done, and its answer must reach the client.
    """
    _settle(_ended(started, _rendered(response)))


def abandon(started: Started) -> None:
    """Frees the key for a retry with the same body. Never fails, as `finish`."""
    _settle(_ended(started, None))


async def finish_async(started: Started, answer: Rendered | None) -> None:
    """`finish` from an event loop, or `abandon` without an answer. It is done also where the caller is cancelled."""
    outcome = _ended(started, answer)
    writing = _write_soon(outcome)
    writing.add_done_callback(partial(_note_written, outcome))
    with suppress(DatabaseError):
        await asyncio.shield(writing)


class _Outcome(NamedTuple):
    """What became of a started request: its answer, FAILED, or a `status` of None where it is as if never asked."""

    started: Started
    status: int | None
    headers: dict[str, str]
    body: bytes


def _rendered(response: HttpResponse) -> Rendered:
    return Rendered(response.status_code, dict(response.items()), response.content)


def _ended(started: Started, answer: Rendered | None) -> _Outcome:
    if answer is None or answer.status >= 500 or (answer.status in UNKEPT_STATUSES and started.is_successor):
        return _Outcome(started, FAILED, _FAILURE.headers, _FAILURE.body)
    if answer.status in UNKEPT_STATUSES:
        return _Outcome(started, None, {}, b"")
    return _answered(started, answer)


def _answered(started: Started, answer: Rendered) -> _Outcome:
    headers = {name: answer.headers[name] for name in KEPT_HEADERS if name in answer.headers}
    return _Outcome(started, answer.status, headers, answer.body)


class _Running:
    """What this process works on, shown once a second by its thread, and outcomes PostgreSQL was not there to take."""

    def __init__(self) -> None:
        self._guard = threading.Lock()
        self._changed = threading.Event()
        self._thread: threading.Thread | None = None
        self._since_s: dict[Started, float] = {}
        self._unwritten: OrderedDict[Started, _Outcome] = OrderedDict()

    def with_pulse(self, begun: Started | HttpResponse) -> Started | HttpResponse:
        """`begun`, which has a pulse from now on where it is a start of ours."""
        if isinstance(begun, Started):
            with self._guard:
                self._since_s[begun] = time.monotonic()
            self._wake()
        return begun

    @contextmanager
    def settling(self, outcome: _Outcome) -> Iterator[None]:
        """Around the writing of an outcome. Where that fails it is written as soon as PostgreSQL is back; beyond
        UNWRITTEN_MOST the oldest is forgotten.
        """
        try:
            yield
        except DatabaseError as error:
            log.warning("idempotency_record_waits", extra={"reason": type(error).__name__})
            with self._guard:
                self._unwritten[outcome.started] = outcome
                if len(self._unwritten) > UNWRITTEN_MOST:
                    forgotten, _ = self._unwritten.popitem(last=False)
                    self._since_s.pop(forgotten, None)
            self._wake()
        else:
            self.forget(outcome.started)

    def show(self, now_s: float) -> None:
        """Writes what waits, then counts up the pulse of whatever has run for a while."""
        with self._guard:
            waiting = list(self._unwritten.values())
            for started in [
                one for one, since_s in self._since_s.items() if since_s < now_s - RUNNING_MOST_S
            ]:
                if started not in self._unwritten:
                    del self._since_s[started]
        for outcome in waiting:
            _write(outcome)
            self.forget(outcome.started)
        with self._guard:
            running = [one for one, since_s in self._since_s.items() if since_s <= now_s - PULSE_EVERY_S]
        if running:
            _PULSE.run(running)

    def forget(self, started: Started) -> None:
        """Its outcome is written: it needs no pulse any more."""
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
                self.show(time.monotonic())
            except Exception as error:  # noqa: BLE001  the edge of the thread: without it no request has a pulse
                log.warning("idempotency_pulse_failed", extra={"reason": type(error).__name__})
            finally:
                connection.close()
            if self._since_s or self._unwritten:
                self._changed.set()


_running = _Running()


def _settle(outcome: _Outcome) -> None:
    with _running.settling(outcome):
        _write(outcome)


def _write_soon(outcome: _Outcome) -> asyncio.Future[object]:
    if outcome.status is None:
        return _free_together(outcome)
    if len(outcome.body) <= SHARED_BYTES_MOST:
        return _keep_together(outcome)
    return asyncio.create_task(in_database_aside(_write, outcome))


def _note_written(outcome: _Outcome, writing: asyncio.Future[object]) -> None:
    if not writing.cancelled():  # else the event loop is at its end
        with _running.settling(outcome):
            writing.result()


_PULSE = Statement(
    "UPDATE gaia_site_idempotencyrecord SET pulse = pulse + 1 WHERE id IN ("
    " SELECT id FROM gaia_site_idempotencyrecord AS record, given"
    " WHERE id = (one->>0)::bigint AND started_at = (one->>1)::timestamptz AND answered_at IS NULL"
    " FOR UPDATE OF record SKIP LOCKED)"
)
"""Not of those whose answers are being written: the two statements could wait for each other."""


_IF_STILL_OURS = " WHERE id = (one->>0)::bigint AND started_at = (one->>1)::timestamptz AND answered_at IS NULL RETURNING id::text"
_ANSWER = Statement(
    "UPDATE gaia_site_idempotencyrecord"  # noqa: S608  constants alone
    " SET answered_at = now(), status = (one->>2)::int, headers = one->3, body = decode(one->>4, 'base64')"
    f" FROM given {_IF_STILL_OURS}"
)
_FREE = Statement(f"DELETE FROM gaia_site_idempotencyrecord USING given {_IF_STILL_OURS}")  # noqa: S608


def _given(outcomes: Sequence[_Outcome]) -> list[tuple[object, ...]]:
    return [
        (one.started.record_id, one.started.started_at, one.status, one.headers, one.body) for one in outcomes
    ]


def _write(outcome: _Outcome) -> bool:
    """Into the record, if that is still this request's; whether it was."""
    return bool((_FREE if outcome.status is None else _ANSWER).run(_given([outcome])))


async def _write_all(statement: Statement, outcomes: list[_Outcome]) -> list[None]:
    await statement.run_async(_given(outcomes))
    return [None] * len(outcomes)


_keep_together = Folded(partial(_write_all, _ANSWER))
_free_together = Folded(partial(_write_all, _FREE))


def delete_old(now: datetime) -> int:
    """Deletes records that are no longer kept, so many at a time; how many."""
    old = IdempotencyRecord.objects.filter(started_at__lt=now - KEPT)
    some = old.order_by("started_at")[:TIDY_MOST].values("pk")
    # `old` asks again of the row itself: one that is taken over meanwhile is not old any more.
    return old.filter(pk__in=some).delete()[0]


_tidy_at_s = float("-inf")


def _is_tidying_due() -> bool:
    """Now and then, for one who comes with a key."""
    global _tidy_at_s  # noqa: PLW0603  one memory a process
    is_due = time.monotonic() >= _tidy_at_s
    if is_due:
        _tidy_at_s = time.monotonic() + TIDY_EVERY_S
    return is_due


def _tidy() -> None:
    global _tidy_at_s  # noqa: PLW0603  one memory a process
    if delete_old(timezone.now()) == TIDY_MOST:
        _tidy_at_s = time.monotonic()  # there may be more, and more come than go in TIDY_EVERY_S


_START = Statement(
    "INSERT INTO gaia_site_idempotencyrecord (caller, method, path, key, body_digest, started_at, headers, body)"
    " SELECT one->>0, one->>1, one->>2, one->>3, decode(one->>4, 'base64'), (one->>5)::timestamptz, '{}', '' FROM given"
    # ON CONFLICT would wait for who is writing that record's answer, and all of these with it.
    " WHERE (SELECT id FROM gaia_site_idempotencyrecord"
    "   WHERE (caller, method, path, key) = (one->>0, one->>1, one->>2, one->>3)) IS NULL"
    " ON CONFLICT DO NOTHING RETURNING id::text, caller, method, path, key"
)
"""A key that has a record is no error, so that repetitions fill no log of PostgreSQL."""


def _start(attempt: Attempt) -> Started | None:
    """Our record of it; None where there is one."""
    now = timezone.now()
    new = _START.run([(*attempt.name, attempt.body_digest, now)])
    return Started(int(new[0][0]), now) if new else None


async def _start_all(attempts: list[Attempt]) -> list[Started | None]:
    """`_start` of each, by one statement."""
    now = timezone.now()
    names = [one.name for one in attempts]
    digests: dict[Row, bytes] = {}
    for name, attempt in zip(names, attempts, strict=True):
        digests.setdefault(name, attempt.body_digest)
    # In one order everywhere, or two processes could wait for each other.
    rows = await _START.run_async([(*name, digests[name], now) for name in sorted(digests)])
    new = {row[1:]: Started(int(row[0]), now) for row in rows}
    return [new.pop(name, None) for name in names]


_start_together = Folded(_start_all)


def _records(attempts: list[Attempt]) -> list[IdempotencyRecord | None]:
    names = [one.name for one in attempts]
    records = IdempotencyRecord.objects.raw(
        "SELECT record.* FROM jsonb_array_elements(%s::jsonb) AS given (one), LATERAL ("
        " SELECT * FROM gaia_site_idempotencyrecord"
        " WHERE (caller, method, path, key) = (one->>0, one->>1, one->>2, one->>3) LIMIT 1) AS record",
        [msgspec.json.encode(names).decode()],
    )
    found = {(one.caller, one.method, one.path, one.key): one for one in records}
    return [found.get(name) for name in names]


_records_together = Folded(_records)

_TAKE_OVER = Statement(
    "UPDATE gaia_site_idempotencyrecord SET started_at = (one->>4)::timestamptz, answered_at = NULL, status = NULL,"
    " body = '', headers = '{}', body_digest = decode(one->>5, 'base64') FROM given"
    " WHERE id = (one->>0)::bigint AND started_at = (one->>1)::timestamptz AND pulse = (one->>2)::bigint"
    " AND answered_at IS NOT DISTINCT FROM (one->>3)::timestamptz RETURNING one->>6"
)
"""Makes records ours that are still as they were seen, and tells their places: at the others somebody was faster."""

_Overdue = tuple[IdempotencyRecord, Attempt]


def _to_take(overdue: list[_Overdue], now: datetime) -> list[tuple[object, ...]]:
    return [
        (record.pk, record.started_at, record.pulse, record.answered_at, now, attempt.body_digest, place)
        for place, (record, attempt) in enumerate(overdue)
    ]


async def _take_over_all(overdue: list[_Overdue]) -> list[Started | None]:
    now = timezone.now()
    taken = {int(place) for (place,) in await _TAKE_OVER.run_async(_to_take(overdue, now))}
    return [
        Started(record.pk, now, is_successor=True) if place in taken else None
        for place, (record, _) in enumerate(overdue)
    ]


_take_over_together = Folded(_take_over_all)


def _replay(record: IdempotencyRecord) -> HttpResponse:
    headers = record.headers | {"Idempotent-Replayed": "true"}
    return HttpResponse(bytes(record.body), status=record.status, headers=headers)
