"""A request's statements from bytes to rows: read, judged, stored, and what they mean for detection derived.

The metrics of a statement are stored in the transaction that stores it, hence once, whoever sends it how often; the
door is that of every metric: the same judgement, encoding and COPY (`usability.ingest.direct`). Content sends one
statement a request, so short requests of one key, or of its tokens, share a transaction.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import uuid
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from django.conf import settings
from django.db import Error as DatabaseError

from gaia_site.bodies import decode_json
from gaia_site.together import Together, transaction_of
from usability.ingest import direct, health
from usability.ingest.adapters import xapi as adapter
from usability.ingest.decode import Decoded, Rules, judge_values
from usability.ingest.direct import Committed
from usability.xapi import multipart, pupils, signatures, statement, store
from usability.xapi.clocks import Clock, clocks_of
from usability.xapi.signatures import Claims
from usability.xapi.statement import attachments_of
from usability.xapi.store import Arrival
from usability.xapi.values import Place, Wrong
from usability.xapi.versions import Version

JSON = "application/json"
MIXED = "multipart/mixed"
ERRORS_LIMIT = 20

_DIGESTS = {56: hashlib.sha224, 64: hashlib.sha256, 96: hashlib.sha384, 128: hashlib.sha512}


class SeveralWrong(ValueError):
    """More than one statement of a request breaks a rule."""

    def __init__(self, wrongs: list[Wrong]) -> None:
        super().__init__(wrongs[0].msg)
        self.wrongs = wrongs


@dataclass(frozen=True, slots=True)
class Sender:
    """Who sends: the app whose store it is, the account that answers for it, the version it speaks.

    `student_id`: the pupil whose token it is; empty for a key.
    """

    app_name: str
    home_page: str
    account: str
    version: Version
    student_id: str = ""

    @property
    def authority(self) -> dict[str, Any]:
        """The agent of that account."""
        return {"objectType": "Agent", "account": {"homePage": self.home_page, "name": self.account}}


@dataclass(frozen=True, slots=True)
class Body:
    """A request's body: the statements as JSON values, the attachments by digest. `is_list`: they came in one."""

    statements: list[Any]
    contents: dict[str, bytes] = field(default_factory=dict)
    is_list: bool = False
    size_bytes: int = 0

    def place(self, index: int) -> Place:
        """Where the statement of that index stands."""
        return ("body", index) if self.is_list else ("body",)


@dataclass(frozen=True, slots=True)
class Taken:
    """What became of a request: ids in its order, how many metrics were made, and why others were not.

    `consistent_through` is the store's after the commit; None where that is not known.
    """

    ids: list[str]
    metrics: int
    left_out: Counter[str]
    consistent_through: dt.datetime | None


@dataclass(frozen=True, slots=True)
class _Request:
    """One that was found right, and waits for its transaction."""

    arrivals: list[Arrival]
    contents: dict[str, bytes]
    student_id: str


@dataclass(frozen=True, slots=True)
class _Meaning:
    """What a request's new statements mean for detection, judged as every metric is; and why the others mean nothing."""

    decoded: Decoded
    left_out: Counter[str]


def body_of(content_type: str, content: bytes) -> Body:
    """Read a body of that Content-Type. Raises Wrong."""
    media_type = content_type.partition(";")[0].strip().lower()
    if media_type == JSON:
        return _body(decode_json(content), {}, len(content))
    if media_type != MIXED:
        raise Wrong(("header", "content-type"), f"must be {JSON} or {MIXED}")
    first, *rest = multipart.taken_apart(content, multipart.boundary_of(content_type))
    if first.content_type != JSON:
        raise Wrong(("body", 0), f"the first part must be {JSON}")
    contents: dict[str, bytes] = {}
    for index, part in enumerate(rest, 1):
        digest = part.headers.get("x-experience-api-hash", "").lower()
        if part.headers.get("content-transfer-encoding", "").lower() != "binary":
            raise Wrong(("body", index), "an attachment needs Content-Transfer-Encoding: binary")
        if not digest:
            raise Wrong(("body", index), "an attachment needs X-Experience-API-Hash")
        algorithm = _DIGESTS.get(len(digest))
        if algorithm is None or algorithm(part.content).hexdigest() != digest:
            raise Wrong(("body", index), "X-Experience-API-Hash is not the SHA-2 of the attachment")
        contents[digest] = part.content
    return _body(decode_json(first.content), contents, len(content))


def _body(value: Any, contents: dict[str, bytes], size_bytes: int) -> Body:
    if isinstance(value, list):
        if len(value) > store.BATCH_LIMIT:
            raise Wrong(("body",), f"at most {store.BATCH_LIMIT} statements at a time")
        return Body(value, contents, is_list=True, size_bytes=size_bytes)
    return Body([value], contents, size_bytes=size_bytes)


def judged(body: Body, version: Version) -> list[Arrival]:
    """The statements of a body, each obeying the rules. Raises Wrong or SeveralWrong."""
    arrivals, wrongs = [], []
    signed: dict[str, Claims] = {}
    for index, value in enumerate(body.statements):
        try:
            found = statement.statement(value, body.place(index), version)
            _check_attachments(found, body, body.place(index), version, signed)
            # Not version 7 as elsewhere: clients that go by RFC 4122 refuse it, and every page it is on.
            arrivals.append(store.arrival(found, uuid.uuid4()))
        except Wrong as wrong:
            wrongs.append(wrong.with_traceback(None))  # which holds all that was read of a signature
            if len(wrongs) >= ERRORS_LIMIT:
                break
    if wrongs:
        raise wrongs[0] if len(wrongs) == 1 else SeveralWrong(wrongs)
    ids = [one.id for one in arrivals]
    if len(set(ids)) < len(ids):
        twice = next(index for index, one in enumerate(ids) if one in ids[:index])
        raise Wrong((*body.place(twice), "id"), "two statements of this request have it")
    unclaimed = body.contents.keys() - {sha2 for one in arrivals for sha2 in one.attachments}
    if unclaimed:
        raise Wrong(("body",), "a part is the attachment of no statement")
    return arrivals


def _check_attachments(
    found: dict[str, Any], body: Body, loc: Place, version: Version, signed: dict[str, Claims]
) -> None:
    """Every attachment came along or says where it is, and signatures are right.

    The digest proves the content; a `length` that differs from it is the client's word and stays. To check a signature
    takes as long as it is large: however often a request attaches it, it is read once, and `signed` keeps for what.
    """
    claims = Claims()
    for index, one in enumerate(attachments_of(found)):
        place = (*loc, "attachments", index)
        sha2 = one["sha2"].lower()
        content = body.contents.get(sha2)
        if content is None:
            if "fileUrl" not in one:
                raise Wrong(place, "neither a part of this request nor a fileUrl has its content")
            continue
        if signatures.is_signature(one):
            signatures.check_type(one, place)
            claims = claims or signatures.claims_of(found)
            if sha2 not in signed:
                signed[sha2] = Claims()  # for nothing, where it is refused
                signed[sha2] = signatures.signed_claims(content, place, version)
            if not signed[sha2]:
                raise Wrong(place, "this signature was refused with an earlier statement")
            if not signed[sha2] <= claims:
                raise Wrong(place, "what was signed is not this statement")
    for index, one in enumerate(found.get("attachments", ())):
        if signatures.is_signature(one) and one["sha2"].lower() not in body.contents:
            raise Wrong((*loc, "attachments", index), "a signature must be a part of the request")


def take(arrivals: list[Arrival], body: Body, sender: Sender, committed: Committed | None = None) -> Taken:
    """Store the statements and their metrics, all or nothing. Raises store.Conflict; rate-limited for a pupil."""
    request = _Request(arrivals, body.contents, sender.student_id)
    return _take(request, replace(sender, student_id=""), committed, size_bytes=body.size_bytes)


@Together
def _take(requests: list[_Request], sender: Sender, committed: Committed | None) -> list[Taken]:
    received_at, app_name = dt.datetime.now(tz=dt.UTC), sender.app_name
    has_store = settings.GAIA.xapi_lrs_enabled
    with transaction_of(requests):
        new = _stored(requests, sender) if has_store else _noted(requests, app_name)
        sent = [(request.student_id, request.arrivals) for request in requests]
        clocks = clocks_of(sent, app_name=app_name, account=sender.account, received_at=received_at)
        meanings = [
            _meaning_of(some, clock, app_name, received_at) for some, clock in zip(new, clocks, strict=True)
        ]
        decoded = Decoded.joined(one.decoded for one in meanings)
        direct.store(decoded, received_at=received_at, committed=committed)
    # After the commit: the counts of an app are one row for all its requests, which none shall hold for long.
    left_out = sum((one.left_out for one in meanings), Counter())
    health.count(decoded, left_out, app_name=app_name, received_at=received_at)
    through = None
    if has_store:
        with suppress(DatabaseError):  # who is not told of the commit would send again
            through = store.consistent_through(app_name)
    return [
        Taken(
            [str(one.id) for one in request.arrivals],
            len(meaning.decoded.metrics),
            meaning.left_out + Counter(rejection.reason for rejection in meaning.decoded.rejected),
            through,
        )
        for request, meaning in zip(requests, meanings, strict=True)
    ]


def _stored(requests: Sequence[_Request], sender: Sender) -> list[list[Arrival]]:
    """Into the store, as one batch; of each request those that are new."""
    arrivals = [one for request in requests for one in request.arrivals]
    if len({one.id for one in arrivals}) < len(arrivals):
        raise ValueError("two requests have one id: the later is to be judged by what the earlier stored")
    student_ids = {request.student_id for request in requests if request.student_id}
    if student_ids:
        pupils.check_day(app_name=sender.app_name, student_ids=student_ids)
    new = store.store(
        arrivals,
        {sha2: content for request in requests for sha2, content in request.contents.items()},
        app_name=sender.app_name,
        authority=sender.authority,
        version=sender.version,
        is_defining=not student_ids,
    )
    new_ids = {one.id for one in new}
    return [[one for one in request.arrivals if one.id in new_ids] for request in requests]


def _noted(requests: Sequence[_Request], app_name: str) -> list[list[Arrival]]:
    """The same without a store of statements: each is known by its id, where the client gave one."""
    names = [
        hashlib.sha256(one.id.bytes).hexdigest() if "id" in one.statement else None
        for request in requests
        for one in request.arrivals
    ]
    are_new = iter(direct.claim(f"x:{app_name}", names))
    return [[one for one in request.arrivals if next(are_new)] for request in requests]


def _meaning_of(
    new: Sequence[Arrival], clock: Clock | None, app_name: str, received_at: dt.datetime
) -> _Meaning:
    items, left_out = [], Counter()
    for one in new:
        found = adapter.metric_of(one.statement, app_name=app_name)
        if isinstance(found, adapter.LeftOut):
            left_out[found.reason] += 1
        elif settings.GAIA.usability_metrics_enabled:
            if one.given:  # as it was read: a statement may write a time in more ways than a metric
                found = clock.dated(found, one.given) if clock else found | {"timestamp": one.given}
            items.append(found)
    return _Meaning(judge_values(items, received_at=received_at, rules=Rules(app_name=app_name)), left_out)


def one_statement(body: Body) -> Any:
    """The single statement of a PUT."""
    if body.is_list:
        raise Wrong(("body",), "must be one statement")
    return body.statements[0]
