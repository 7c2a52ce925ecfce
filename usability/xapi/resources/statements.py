"""The Statements resource: PUT and POST store, GET queries (xAPI 1.0.3, part three, section 2.1)."""

import datetime as dt
from collections.abc import Sequence
from itertools import chain
from typing import Any
from urllib.parse import urlencode

from django.db import Error as DatabaseError
from django.http import HttpResponse
from django.utils.http import http_date

from gaia_site.problems import Problem
from usability.xapi import multipart, processing, query, query_params, receiving, shapes, store, values
from usability.xapi.actors import identifier_of
from usability.xapi.multipart import Part
from usability.xapi.query import Filter, StoredStatement
from usability.xapi.references import Role, activities_in, key
from usability.xapi.values import InvalidValue
from usability.xapi.web import WRITING, Allowed, Call, Resource, json_response, no_content

CONSISTENT_THROUGH = "X-Experience-API-Consistent-Through"

_ID_PARAMETERS = frozenset({"statementId", "voidedStatementId"})
_FORMAT_PARAMETERS = frozenset({"format", "attachments"})
_QUERY_PARAMETERS = frozenset(
    {
        "agent",
        "verb",
        "activity",
        "registration",
        "related_activities",
        "related_agents",
        "since",
        "until",
        "limit",
        "format",
        "attachments",
        "ascending",
        "cursor",
        "consistent_through",
    }
)


class Statements(Resource):
    """The view for /xapi/statements."""

    name = "statements"
    allowed = {
        "PUT": Allowed(frozenset({"statementId"}), ("statementId",)),
        "POST": Allowed(),
        "GET": Allowed(_ID_PARAMETERS | _QUERY_PARAMETERS),
    }

    def note_error(self, call: Call | None, error: Exception) -> None:
        """Count a refusal of statements or a failure to store them, even one in the check of the key."""
        if call is not None and call.method in WRITING:
            receiving.count_failure(error, call.principal)

    def finish(self, call: Call | None, answer: HttpResponse) -> None:
        """Add the Consistent-Through header to a response for an authenticated caller, if it is missing.

        `do_get` sets the header itself from a time read before its query, so that it never promises more than
        the page reflects.
        """
        if call is None or call.principal is None or CONSISTENT_THROUGH in answer.headers:
            return
        try:
            answer.headers[CONSISTENT_THROUGH] = values.moment_text(store.consistent_through(call.app_name))
        except DatabaseError:
            # The database is unavailable, so nothing can be read and the header can be left out.
            return

    def do_put(self, call: Call) -> HttpResponse:
        """Store one statement under the id in the `statementId` parameter."""
        statement_id = query_params.parse_uuid(call, "statementId")
        body = processing.body_of(call.headers.get("content-type", ""), call.body)
        value = processing.one_statement(body)
        if isinstance(value, dict):
            body_id = value.setdefault("id", str(statement_id))
            if isinstance(body_id, str) and body_id.lower() != str(statement_id):
                raise InvalidValue(("body", "id"), "must match the statementId in the URL")
        return no_content(_headers_of(_receive(call, body)))

    def do_post(self, call: Call) -> HttpResponse:
        """Store one or more statements and return their ids."""
        body = processing.body_of(call.headers.get("content-type", ""), call.body)
        found = _receive(call, body)
        return json_response(found.ids, headers=_headers_of(found))

    def do_get(self, call: Call) -> HttpResponse:
        """Return one statement by id, or a page of the statements that match the filters."""
        # Later pages repeat the first page's time. What has been committed since may lie behind the cursor.
        through = query_params.moment(call, "consistent_through") or store.consistent_through(call.app_name)
        names = _ID_PARAMETERS & call.parameters.keys()
        answer = _statement_response(call, names) if names else _page_response(call, through)
        answer.headers[CONSISTENT_THROUGH] = values.moment_text(through)
        return answer


def _receive(call: Call, body: processing.Body) -> processing.Receipt:
    sender = receiving.sender_of(call.caller, call.base_url, call.version)
    return receiving.receive(body, sender, call.request)


def _headers_of(found: processing.Receipt) -> dict[str, str]:
    headers = receiving.headers_of(found)
    if found.consistent_through is not None:
        headers[CONSISTENT_THROUGH] = values.moment_text(found.consistent_through)
    return headers


# ---------------------------------------------------------------- queries


def _statement_response(call: Call, names: frozenset[str] | set[str]) -> HttpResponse:
    """Return one statement. A voided statement is found only by `voidedStatementId`."""
    extra = call.parameters.keys() - names - _FORMAT_PARAMETERS
    if len(names) > 1 or extra:
        raise InvalidValue(
            ("query", min(extra or names)), "cannot be combined with statementId or voidedStatementId"
        )
    name = next(iter(names))
    statement_id = query_params.parse_uuid(call, name)
    assert statement_id is not None
    found = query.find_statement(call.app_name, statement_id, is_voided=name == "voidedStatementId")
    if found is None:
        raise Problem("not-found", "There is no such statement.")
    body = _encode_in_format([found], call)[0]
    headers = {"Last-Modified": http_date(found.stored.timestamp())}
    return _response(body, [found], call, headers)


def _page_response(call: Call, through: dt.datetime) -> HttpResponse:
    filters = _parse_filter(call)
    found = query.page(call.app_name, filters)
    more = ""
    if found.has_more:
        last = found.statements[-1]
        next_parameters = call.parameters | {
            "cursor": query_params.encode_cursor(last.stored, last.id),
            "consistent_through": values.moment_text(through),
        }
        more = f"{call.path}?{urlencode(next_parameters)}"
    bodies = b",".join(_encode_in_format(found.statements, call))
    body = b'{"statements":[' + bodies + b'],"more":' + query.encode(more) + b"}"
    headers = {}
    if found.statements:
        newest = max(one.stored for one in found.statements)
        headers["Last-Modified"] = http_date(newest.timestamp())
    return _response(body, found.statements, call, headers)


def _parse_filter(call: Call) -> Filter:
    keys = []
    agent = query_params.agent(call, or_group=True)
    if agent is not None:
        name = identifier_of(agent)
        if not name:
            raise InvalidValue(
                ("query", "agent"), "must be an agent or an identified group, not an anonymous group"
            )
        keys.append(key(Role.ANY_AGENT if query_params.flag(call, "related_agents") else Role.AGENT, name))
    verb = query_params.iri(call, "verb")
    if verb is not None:
        keys.append(key(Role.VERB, verb))
    activity = query_params.iri(call, "activity")
    if activity is not None:
        is_any = query_params.flag(call, "related_activities")
        keys.append(key(Role.ANY_ACTIVITY if is_any else Role.ACTIVITY, activity))
    registration = query_params.parse_uuid(call, "registration")
    if registration is not None:
        keys.append(key(Role.REGISTRATION, str(registration)))
    query_params.flag(call, "related_agents")
    query_params.flag(call, "related_activities")
    return Filter(
        keys=tuple(keys),
        since=query_params.moment(call, "since"),
        until=query_params.moment(call, "until"),
        limit=min(query_params.whole_number(call, "limit") or query.PAGE_MAX, query.PAGE_MAX),
        is_ascending=query_params.flag(call, "ascending"),
        after=query_params.parse_cursor(call),
    )


def _encode_in_format(found: Sequence[StoredStatement], call: Call) -> list[bytes]:
    """Encode the statements in the requested format. `exact` returns the stored JSON without decoding it."""
    form = call.parameters.get("format", "exact")
    if form not in shapes.FORMATS:
        raise InvalidValue(("query", "format"), f"must be one of {', '.join(shapes.FORMATS)}")
    if form == "exact":
        return [one.body for one in found]
    decoded = [one.decoded() for one in found]
    if form == "ids":
        return [query.encode(shapes.ids_only(one)) for one in decoded]
    return _encode_canonical(decoded, call)


def _encode_canonical(decoded: Sequence[dict[str, Any]], call: Call) -> list[bytes]:
    """Encode the statements in canonical format, with the store's definitions of their activities.

    A definition is repeated wherever its activity is named, which may be a hundred thousand times. Once the
    definitions have added `PAGE_BYTES`, the remaining statements keep the definitions that they were stored
    with.
    """
    named = [[activity["id"] for activity in activities_in(statement)] for statement in decoded]
    known = query.definitions(call.app_name, set(chain.from_iterable(named)))
    sizes = {iri: len(query.encode(definition)) for iri, definition in known.items()}
    languages = shapes.languages_of(call.headers.get("accept-language", ""))
    room_bytes, shaped = query.PAGE_BYTES, []
    for statement, iris in zip(decoded, named, strict=True):
        room_bytes -= sum(sizes.get(iri, 0) for iri in iris)
        shaped.append(query.encode(shapes.canonical(statement, known if room_bytes >= 0 else {}, languages)))
    return shaped


def _response(
    body: bytes, found: Sequence[StoredStatement], call: Call, headers: dict[str, str]
) -> HttpResponse:
    """Build the response, as multipart with the attachments after the JSON if they were requested."""
    if not query_params.flag(call, "attachments"):
        return HttpResponse(body, content_type="application/json", headers=headers)
    digests = list(dict.fromkeys(sha2 for one in found for sha2 in one.attachments))
    contents = query.contents(call.app_name, digests)
    types = _attachment_types(found)
    parts = [Part(body, {"Content-Type": "application/json"})]
    parts += [
        Part(
            contents[sha2],
            {
                "Content-Type": types.get(sha2, "application/octet-stream"),
                "Content-Transfer-Encoding": "binary",
                "X-Experience-API-Hash": sha2,
            },
        )
        for sha2 in digests
        if sha2 in contents
    ]
    content_type, whole = multipart.build_body(parts)
    return HttpResponse(whole, content_type=content_type, headers=headers)


def _attachment_types(found: Sequence[StoredStatement]) -> dict[str, str]:
    """Return each attachment's declared media type by digest. Validation made it safe for a header."""
    types: dict[str, Any] = {}
    for statement in found:
        if statement.attachments:
            for attachment in processing.attachments_of(statement.decoded()):
                types.setdefault(attachment["sha2"].lower(), attachment["contentType"])
    return types
