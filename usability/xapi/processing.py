"""Processing a request's statements: parsing, validating, storing, and deriving metrics for detection.

A statement's metric is written in the transaction that stores the statement, so it counts once however often
the statement is sent. It goes through the same validation, encoding and COPY as any other metric
(`usability.ingest.direct`).

Learning content typically sends one statement per request, so small concurrent requests from one key, or from
its tokens, share a transaction (`GroupCommit`).
"""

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

from gaia_site.api.bodies import decode_json
from gaia_site.database.group_commit import GroupCommit, transaction_of
from usability.ingest import direct, health
from usability.ingest.adapters import xapi as adapter
from usability.ingest.decode import Decoded, Rules, validate_values
from usability.ingest.direct import Committed
from usability.xapi import multipart, pupils, signatures, statement, store
from usability.xapi.clocks import Clock, clocks_of
from usability.xapi.signatures import Claims
from usability.xapi.statement import attachments_of
from usability.xapi.store import Arrival
from usability.xapi.values import InvalidValue, Place
from usability.xapi.versions import Version

JSON = "application/json"
MIXED = "multipart/mixed"
ERRORS_LIMIT = 20

_DIGESTS = {56: hashlib.sha224, 64: hashlib.sha256, 96: hashlib.sha384, 128: hashlib.sha512}


class InvalidStatements(ValueError):
    """Several statements in a request are invalid. `errors` has one error for each."""

    def __init__(self, errors: list[InvalidValue]) -> None:
        super().__init__(errors[0].msg)
        self.errors = errors


@dataclass(frozen=True, slots=True)
class Sender:
    """The sender of a request: its app, the account recorded as the authority, and its xAPI version.

    `student_id` is the student of a session token, and empty for an API key.
    """

    app_name: str
    home_page: str
    account: str
    version: Version
    student_id: str = ""

    @property
    def authority(self) -> dict[str, Any]:
        """The agent that is stored as the `authority` of the sender's statements."""
        return {"objectType": "Agent", "account": {"homePage": self.home_page, "name": self.account}}


@dataclass(frozen=True, slots=True)
class Body:
    """A parsed request body: statements as JSON values, and attachment contents by digest.

    `is_list` says whether the statements were sent as a JSON array.
    """

    statements: list[Any]
    contents: dict[str, bytes] = field(default_factory=dict)
    is_list: bool = False
    size_bytes: int = 0

    def place(self, index: int) -> Place:
        """Return the error location of the statement at `index`."""
        return ("body", index) if self.is_list else ("body",)


@dataclass(frozen=True, slots=True)
class Receipt:
    """The outcome of a request: its statement ids in order, and how many metrics they produced.

    `left_out` counts, by reason, the new statements that produced none. `consistent_through` is the store's
    value after the commit, or None if it is unknown.
    """

    ids: list[str]
    metrics: int
    left_out: Counter[str]
    consistent_through: dt.datetime | None


@dataclass(frozen=True, slots=True)
class _Request:
    """A validated request that is waiting for its transaction."""

    arrivals: list[Arrival]
    contents: dict[str, bytes]
    student_id: str


@dataclass(frozen=True, slots=True)
class _DerivedMetrics:
    """The validated metrics from a request's new statements, and counts of why others produced none."""

    decoded: Decoded
    left_out: Counter[str]


def body_of(content_type: str, content: bytes) -> Body:
    """Parse a JSON or multipart/mixed body. Raises `InvalidValue`."""
    media_type = content_type.partition(";")[0].strip().lower()
    if media_type == JSON:
        return _make_body(decode_json(content), {}, len(content))
    if media_type != MIXED:
        raise InvalidValue(("header", "content-type"), f"must be {JSON} or {MIXED}")
    first, *rest = multipart.parse_parts(content, multipart.boundary_of(content_type))
    if first.content_type != JSON:
        raise InvalidValue(("body", 0), f"the first part must be {JSON}")
    contents: dict[str, bytes] = {}
    for index, part in enumerate(rest, 1):
        digest = part.headers.get("x-experience-api-hash", "").lower()
        if part.headers.get("content-transfer-encoding", "").lower() != "binary":
            raise InvalidValue(("body", index), "an attachment needs Content-Transfer-Encoding: binary")
        if not digest:
            raise InvalidValue(("body", index), "an attachment needs X-Experience-API-Hash")
        algorithm = _DIGESTS.get(len(digest))
        if algorithm is None or algorithm(part.content).hexdigest() != digest:
            raise InvalidValue(("body", index), "X-Experience-API-Hash is not the SHA-2 of the attachment")
        contents[digest] = part.content
    return _make_body(decode_json(first.content), contents, len(content))


def _make_body(value: Any, contents: dict[str, bytes], size_bytes: int) -> Body:
    if isinstance(value, list):
        if len(value) > store.BATCH_LIMIT:
            raise InvalidValue(("body",), f"must have at most {store.BATCH_LIMIT} statements")
        return Body(value, contents, is_list=True, size_bytes=size_bytes)
    return Body([value], contents, size_bytes=size_bytes)


def validate_statements(body: Body, version: Version) -> list[Arrival]:
    """Validate the body's statements and return them as arrivals. Raises `InvalidValue` or `InvalidStatements`."""
    arrivals, errors = [], []
    signed: dict[str, Claims] = {}
    for index, value in enumerate(body.statements):
        try:
            found = statement.statement(value, body.place(index), version)
            _check_attachments(found, body, body.place(index), version, signed)
            # UUID version 4, not 7 as elsewhere: clients that follow RFC 4122 reject version 7, and with it
            # every page that contains such an id.
            arrivals.append(store.make_arrival(found, uuid.uuid4()))
        except InvalidValue as error:
            # The traceback would keep a decoded signature in memory.
            errors.append(error.with_traceback(None))
            if len(errors) >= ERRORS_LIMIT:
                break
    if errors:
        raise errors[0] if len(errors) == 1 else InvalidStatements(errors)
    ids = [one.id for one in arrivals]
    if len(set(ids)) < len(ids):
        twice = next(index for index, one in enumerate(ids) if one in ids[:index])
        raise InvalidValue((*body.place(twice), "id"), "already used by an earlier statement in this request")
    unclaimed = body.contents.keys() - {sha2 for one in arrivals for sha2 in one.attachments}
    if unclaimed:
        raise InvalidValue(("body",), "contains a part that no statement declares as an attachment")
    return arrivals


def _check_attachments(
    found: dict[str, Any], body: Body, loc: Place, version: Version, signed: dict[str, Claims]
) -> None:
    """Check that each attachment is in the request or has a `fileUrl`, and that signatures are valid.

    The digest proves the content, so a wrong `length` is accepted and stored as sent. Verifying a signature
    takes time proportional to its size. Each is therefore verified once per request, and `signed` caches its
    claims by digest.
    """
    claims: Claims = frozenset()
    for index, attachment in enumerate(attachments_of(found)):
        place = (*loc, "attachments", index)
        sha2 = attachment["sha2"].lower()
        content = body.contents.get(sha2)
        if content is None:
            if "fileUrl" not in attachment:
                raise InvalidValue(
                    place, "needs a fileUrl, or a part in this request whose hash matches its sha2"
                )
            continue
        if signatures.is_signature(attachment):
            signatures.check_type(attachment, place)
            claims = claims or signatures.claims_of(found)
            if sha2 not in signed:
                signed[sha2] = frozenset()  # stays empty if the next line rejects the signature
                signed[sha2] = signatures.signed_claims(content, place, version)
            if not signed[sha2]:
                raise InvalidValue(place, "this signature was refused with an earlier statement")
            if not signed[sha2] <= claims:
                raise InvalidValue(place, "the signature's payload does not match this statement")
    for index, attachment in enumerate(found.get("attachments", ())):
        if signatures.is_signature(attachment) and attachment["sha2"].lower() not in body.contents:
            raise InvalidValue(
                (*loc, "attachments", index),
                "a signature must be sent as a part of the request, not by fileUrl",
            )


def store_request(
    arrivals: list[Arrival], body: Body, sender: Sender, committed: Committed | None = None
) -> Receipt:
    """Store the statements and their metrics atomically.

    Raises `store.Conflict`, or rate-limited if a student has reached the daily limit.
    """
    request = _Request(arrivals, body.contents, sender.student_id)
    return _store_group(request, replace(sender, student_id=""), committed, size_bytes=body.size_bytes)


@GroupCommit
def _store_group(requests: list[_Request], sender: Sender, committed: Committed | None) -> list[Receipt]:
    received_at, app_name = dt.datetime.now(tz=dt.UTC), sender.app_name
    has_store = settings.GAIA.xapi_lrs_enabled
    with transaction_of(requests):
        new = _store_statements(requests, sender) if has_store else _deduplicate(requests, app_name)
        sent = [(request.student_id, request.arrivals) for request in requests]
        clocks = clocks_of(sent, app_name=app_name, account=sender.account, received_at=received_at)
        derived = [
            _derive_metrics(arrivals, clock, app_name, received_at)
            for arrivals, clock in zip(new, clocks, strict=True)
        ]
        decoded = Decoded.joined(one.decoded for one in derived)
        direct.store(decoded, received_at=received_at, committed=committed)
    # Count after the commit: all of an app's requests update the same health row, so none may hold it for
    # long.
    left_out = sum((one.left_out for one in derived), Counter())
    health.count(decoded, left_out, app_name=app_name, received_at=received_at)
    through = None
    if has_store:
        with suppress(DatabaseError):  # Failing now would make the client resend what is already committed.
            through = store.consistent_through(app_name)
    return [
        Receipt(
            [str(one.id) for one in request.arrivals],
            len(result.decoded.metrics),
            result.left_out + Counter(rejection.reason for rejection in result.decoded.rejected),
            through,
        )
        for request, result in zip(requests, derived, strict=True)
    ]


def _store_statements(requests: Sequence[_Request], sender: Sender) -> list[list[Arrival]]:
    """Store the statements of all requests as one batch, and return the new ones of each request."""
    arrivals = [one for request in requests for one in request.arrivals]
    if len({one.id for one in arrivals}) < len(arrivals):
        raise ValueError("two requests in the group share a statement id, so they must be stored separately")
    student_ids = {request.student_id for request in requests if request.student_id}
    if student_ids:
        pupils.check_daily_limit(app_name=sender.app_name, student_ids=student_ids)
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


def _deduplicate(requests: Sequence[_Request], app_name: str) -> list[list[Arrival]]:
    """Return the new statements of each request without storing them, for when the store is disabled.

    Duplicates are recognised by id. A statement without an id is always new.
    """
    names = [
        hashlib.sha256(one.id.bytes).hexdigest() if "id" in one.statement else None
        for request in requests
        for one in request.arrivals
    ]
    are_new = iter(direct.claim(f"x:{app_name}", names))
    return [[one for one in request.arrivals if next(are_new)] for request in requests]


def _derive_metrics(
    new: Sequence[Arrival], clock: Clock | None, app_name: str, received_at: dt.datetime
) -> _DerivedMetrics:
    made: list[tuple[adapter.Metric, dt.datetime | None]] = []
    left_out: Counter[str] = Counter()
    for arrival in new:
        found = adapter.metric_of(arrival.statement, app_name=app_name)
        if isinstance(found, adapter.LeftOut):
            left_out[found.reason] += 1
        elif settings.GAIA.usability_metrics_enabled:
            # Use the parsed time, because xAPI allows more timestamp formats than metrics do.
            if arrival.given:
                found = clock.dated(found, arrival.given) if clock else found | {"timestamp": arrival.given}
            goes_before = bool(made) and _belongs_before(found, arrival.given, *made[-1])
            made.insert(len(made) - goes_before, (found, arrival.given))
    items = [metric for metric, _ in made]
    return _DerivedMetrics(
        validate_values(items, received_at=received_at, rules=Rules(app_name=app_name)), left_out
    )


def _belongs_before(
    metric: adapter.Metric, given: dt.datetime | None, last: adapter.Metric, last_given: dt.datetime | None
) -> bool:
    """Return whether `metric` is an answer that was handed in with the completion `last`.

    Moodle reports a quiz's completion ahead of its answers. In that order, passing the quiz would not end a
    run of wrong answers at its end.
    """
    return (
        (metric["metric_type"], last["metric_type"]) == ("answer", "completion")
        and metric["student_id"] == last["student_id"]
        and given is not None
        and given == last_given
    )


def one_statement(body: Body) -> Any:
    """Return the single statement in the body of a PUT. Raises `InvalidValue` for a list."""
    if body.is_list:
        raise InvalidValue(("body",), "must be a single statement, not a list")
    return body.statements[0]
