"""The few calls that come thousands of times a second, answered in front of Django.

The way to a thread and through Django's middleware costs more than these calls themselves. Here an
exact method and address leads to a coroutine; authentication, limits, errors and page origins are the same
functions that the rest of the API uses. Everything else goes on to Django, with the size of its body
checked on the way: Django writes a long one to the disk before it asks who sends it.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl

import msgspec
from django.conf import settings
from django.http import HttpResponse
from django.http.request import split_domain_port, validate_host
from django.template.loader import render_to_string
from django.urls.converters import UUIDConverter
from rest_framework.serializers import Serializer

from gaia_site import cors, idempotency, throttling
from gaia_site.api.endpoint import the_one
from gaia_site.bodies import (
    LIMIT_BYTES,
    any_json,
    check_declared_size,
    check_pupils,
    check_values,
    decode_json,
    inflate,
    needs_a_look,
    too_large,
    unreadable,
)
from gaia_site.keys import Principal, bearer, end_of_key, principal_of_async
from gaia_site.models import Scope as KeyScope
from gaia_site.problems import (
    API_PREFIXES,
    FieldError,
    Problem,
    Rendered,
    from_exception,
    invalid,
    nothing_here,
    render,
    validation,
)

BODY_TIMEOUT_S = 30.0
GIVING_UP_S = 2.0
WATCHED_AFTER_S = 0.025
SHORT_BYTES = 32 * 1024
HOSTS_REMEMBERED = 256
_OF_A_BODY = {
    "Content-Type": "application/json",
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
}

Scope = Mapping[str, Any]
Receive = Callable[[], Awaitable[dict[str, Any]]]
Send = Callable[[dict[str, Any]], Awaitable[None]]
Application = Callable[[Scope, Receive, Send], Awaitable[None]]


class HotRequest(msgspec.Struct, frozen=True):
    """One request, authenticated, its body read and inflated.

    `headers` have lower-case names; `query` keeps the last of repeated parameters; `path_values` are the
    parts of the address the route names. `site` answers other requests of the same caller. `attempt` is what its
    Idempotency-Key stands for, where the route keeps answers.
    """

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes
    principal: Principal
    site: Application
    path_values: dict[str, str] = {}
    attempt: idempotency.Attempt | None = None

    @property
    def content_type(self) -> str:
        """The media type without its parameters, lower case; empty where none is given."""
        return _media_type(self.headers)

    def only(self, *parameters: str) -> None:
        """Refuses query parameters other than these."""
        if self.query and (unknown := sorted(self.query.keys() - set(parameters))):
            known = ", ".join(parameters) or "none"
            raise validation(
                [FieldError(("query", name), f"Unknown parameter. Known here: {known}.") for name in unknown]
            )

    def validated(self, serializer: type[Serializer]) -> Any:
        """The body as the serializer of Django's view judges it. Raises its ValidationError."""
        return the_one(serializer).run_validation(decode_json(self.body))

    @property
    def command_id(self) -> bytes:
        """The id of the command this request stands for in the replicated log (16 bytes)."""
        return self.attempt.request_id if self.attempt else idempotency.new_request_id()


class HotResponse(msgspec.Struct, frozen=True):
    """An answer: `body` is bytes ready to send, or a value to encode as JSON."""

    status: int
    body: Any = b""
    headers: dict[str, str] = {}


Handler = Callable[[HotRequest], Awaitable[HotResponse]]


@dataclass(frozen=True, slots=True)
class Route:
    """One hot call.

    `path` is a template with at most one `{name}`, and `{id}` is a UUID as Django's addresses take it; `policy` the rate
    limit; `is_open_to_pages`: browsers of other origins may call it, and it takes its key as `?key=` as well
    (sendBeacon cannot set headers).
    `yields_to_django`: a browser's login goes to Django's view of the same address, which checks CSRF.
    `keeps_answers`: the first answer to an Idempotency-Key is kept, as Django's views keep it; False where the
    handler knows repetitions itself. `waits`: whether the call with this body can take long; it is then given up when the
    client hangs up, its key ends or the process does. `grants`: whether it hands out what somebody who has left must not
    get; it is then given up when the client hangs up.
    `only_short`: it takes one JSON object of up to SHORT_BYTES; Django's view takes the rest.
    """

    method: str
    path: str
    handler: Handler
    scopes: tuple[str, ...]
    policy: str = "hot"
    is_open_to_pages: bool = False
    yields_to_django: bool = True
    keeps_answers: bool = True
    waits: Callable[[bytes], bool] = lambda _: False
    grants: Callable[[bytes], bool] = lambda _: False
    only_short: bool = False

    @property
    def pattern(self) -> re.Pattern[str]:
        """The address, with or without a slash at its end."""
        with_id = re.escape(self.path).replace(r"\{id\}", f"(?P<id>(?i:{UUIDConverter.regex}))")
        return re.compile(re.sub(r"\\{(\w+)\\}", r"(?P<\1>.+?)", with_id) + "/?")


class Hot:
    """The ASGI application in front of `django`. Who waits is told so when `ending` is set."""

    def __init__(self, django: Application, routes: tuple[Route, ...], ending: asyncio.Event) -> None:
        self._django = django
        self._ending = ending
        self._is_https_only = settings.SECURE_SSL_REDIRECT
        self._hsts = (b"strict-transport-security", b"max-age=%d" % settings.SECURE_HSTS_SECONDS)
        self._routes = [(route, route.pattern) for route in routes if "{" in route.path]
        self._exact = {(route.method, route.path): route for route in routes if "{" not in route.path}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serves one HTTP request."""
        path = scope["path"]
        headers = headers_of(scope)
        send_of_django, is_in_clear = send, self._is_https_only and not is_secure(scope, headers)
        if self._is_https_only and not is_in_clear:
            send = _with_header(send, self._hsts)
        if "\0" in path:
            await _send_problem(send, nothing_here(), path)
            return
        route, values = self._route(scope["method"], path)
        if route is not None and _yields(route, headers):
            route = None
        if is_in_clear:
            route = None  # Django redirects it
        body = None
        try:
            if route is not None and route.only_short:
                body = await read_body(scope, receive, headers)
                if not _is_object(body):
                    route, receive = None, _again(body, receive)
            if scope["method"] == "OPTIONS" and (asked := self._preflighted(headers, path)) is not None:
                await _send(send, await _preflight(asked, headers))
            elif route is not None:
                if not is_our_host(headers.get("host", "")):
                    raise invalid(("header", "host"), "Is none of this site's names (ALLOWED_HOSTS).")
                await self._serve(route, values, scope, headers, body, receive, send)
            else:
                check_declared_size(headers.get("content-length"))
                await self._django(scope, _bounded(receive), send_of_django)
        except ClientGone:
            return
        except Problem as problem:
            await _turn_away(send, problem, path, headers)

    def _route(self, method: str, path: str) -> tuple[Route | None, dict[str, str]]:
        exact = self._exact.get((method, path.removesuffix("/")))
        if exact is not None:
            return exact, {}
        for route, pattern in self._routes:
            if route.method == method and (match := pattern.fullmatch(path)):
                return route, match.groupdict()
        return None, {}

    def _preflighted(self, headers: Mapping[str, str], path: str) -> Route | None:
        route, _ = self._route(headers.get("access-control-request-method", ""), path)
        return route if route is not None and route.is_open_to_pages else None

    async def _serve(
        self,
        route: Route,
        values: dict[str, str],
        scope: Scope,
        headers: dict[str, str],
        body: bytes | None,
        receive: Receive,
        send: Send,
    ) -> None:
        extra: dict[str, str] = {}
        try:
            asked = scope["query_string"]
            query = dict(parse_qsl(asked.decode("latin-1"), keep_blank_values=True)) if asked else {}
            principal, is_in_address = await _authenticate(route, headers, query, scope)
            policy = "pupil" if principal.is_pupil else route.policy
            allowance = await throttling.take_async(policy, principal.subject)
            extra |= allowance.headers
            if route.is_open_to_pages:
                cors.check(principal, headers.get("origin"))
                extra |= cors.headers(principal, headers.get("origin"))
            allowance.check()
            if is_in_address:
                _check_fit_for_address(principal)
            principal.demand(*route.scopes)
            if not route.is_open_to_pages:
                principal.demand_no_pupil()
            body = body or await read_body(scope, receive, headers)
            if principal.is_pupil:
                check_pupils(body)
            method, path = scope["method"], scope["path"].rstrip("/")
            attempt = _attempt(principal, method, path, headers, body) if route.keeps_answers else None
            request = HotRequest(method, path, query, headers, body, principal, self, values, attempt)
            answer = await self._answer(route, request, receive)
        except ClientGone:
            return
        except Exception as error:  # noqa: BLE001  the edge of the request: whatever it is becomes an answer
            problem = from_exception(error)
            if problem.status == 401 and route.is_open_to_pages:
                extra |= await cors.refusal_headers_async(headers.get("origin"))
            await _send_problem(send, problem, scope["path"], extra)
            del problem  # its traceback holds this frame, and so the body, until the collector comes
            return
        await _send(send, answer, extra)

    def _answer(self, route: Route, request: HotRequest, receive: Receive) -> Awaitable[HotResponse]:
        waits = route.waits(request.body)
        if waits and self._ending.is_set():
            raise _ending()  # at once: a fleet that asks again and again would leave no moment to end in
        work = _once(route, request) if request.attempt else route.handler(request)
        if waits:
            return _unless(work, lambda: _end_of_waiting(receive, self._ending, request.principal.key_id))
        return _unless(work, lambda: _hanging_up(receive)) if route.grants(request.body) else work


def headers_of(scope: Scope) -> dict[str, str]:
    """The lines of one name are one list (RFC 9110, 5.3), as they are to Django."""
    headers: dict[str, str] = {}
    for raw_name, raw_value in scope["headers"]:
        name, value = raw_name.decode("latin-1").lower(), raw_value.decode("latin-1")
        headers[name] = f"{headers[name]},{value}" if name in headers else value
    return headers


def _attempt(
    principal: Principal, method: str, path: str, headers: Mapping[str, str], body: bytes
) -> idempotency.Attempt | None:
    key = idempotency.read_key(headers)
    if key is None:
        return None
    return idempotency.Attempt(principal.subject, method, path[:600], key, hashlib.sha256(body).digest())


async def _once(route: Route, request: HotRequest) -> HotResponse:
    """The first answer to this request's Idempotency-Key, made now or before."""
    assert request.attempt is not None
    begun = await idempotency.begin_async(request.attempt)
    if isinstance(begun, HttpResponse):
        return HotResponse(begun.status_code, begun.content, dict(begun.items()))
    try:
        answer = await route.handler(request)
    except asyncio.CancelledError:
        # Nobody hears the answer: the key is free, and its commands keep their ids in the log.
        await idempotency.finish_async(begun, None)
        raise
    except Exception as error:  # noqa: BLE001  the answer may be a refusal, which is kept as well
        rendered = render(from_exception(error), request.path)
        answer = HotResponse(rendered.status, rendered.body, rendered.headers)
    body = _encoded(answer.body)
    await idempotency.finish_async(
        begun, Rendered(answer.status, {"Content-Type": "application/json"} | answer.headers, body)
    )
    return HotResponse(answer.status, body, answer.headers)


class ClientGone(Exception):
    """The client hung up: nobody waits for the answer."""


async def _unless(work: Awaitable[HotResponse], over: Callable[[], Awaitable[Exception]]) -> HotResponse:
    """The result of `work`; where `over` ends first, the work is cancelled and what that returned is raised.

    Quick work pays for a timer, and for no task.
    """
    loop = asyncio.get_running_loop()
    reason: Exception | None = None

    async def watch() -> None:
        nonlocal reason
        reason = await over()
        wanted.reschedule(0)
        # So long to free its Idempotency-Key before the client asks again.
        patience.reschedule(loop.time() + GIVING_UP_S)

    def begin_to_watch() -> None:
        nonlocal watching
        watching = loop.create_task(watch())

    watching: asyncio.Handle | asyncio.Task[None] = loop.call_later(WATCHED_AFTER_S, begin_to_watch)
    try:
        async with asyncio.timeout(None) as patience, asyncio.timeout(None) as wanted:
            return await work
    except TimeoutError:
        if reason is None:
            raise
        raise reason from None
    finally:
        watching.cancel()
        reason = None  # its traceback holds this frame, and so the request, until the collector comes


async def _end_of_waiting(receive: Receive, ending: asyncio.Event, key_id: str) -> Exception:
    """Whichever comes first: the client hangs up, its key is revoked or over, this process is going to end."""
    leaving, refused = asyncio.ensure_future(_hanging_up(receive)), end_of_key(key_id)
    ends: list[asyncio.Future[Any]] = [leaving, refused, asyncio.ensure_future(ending.wait())]
    try:
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if leaving.done():
            return leaving.result()
        if refused.done():
            return Problem("not-authenticated", "The key has expired or was revoked.")
        return _ending()
    finally:
        for one in ends:
            one.cancel()


def _ending() -> Problem:
    return Problem("overloaded", "This process is ending. Ask again.")


async def _hanging_up(receive: Receive) -> ClientGone:
    while (await receive())["type"] != "http.disconnect":
        pass
    return ClientGone()


async def _authenticate(
    route: Route, headers: Mapping[str, str], query: Mapping[str, str], scope: Scope
) -> tuple[Principal, bool]:
    """The caller, and whether their secret came in the address."""
    try:
        secret, is_in_address = _credential(route, headers, query)
        return await principal_of_async(secret), is_in_address
    except Problem as problem:
        if problem.status == 401:
            address = (scope.get("client") or ("",))[0]
            allowance = await throttling.take_async("anonymous", f"address:{address}")
            allowance.check()
            problem.headers |= allowance.headers
        raise


def _check_fit_for_address(principal: Principal) -> None:
    """Addresses are kept in histories and logs of proxies: what is in them may give nothing away."""
    if principal.scopes != {KeyScope.METRICS_WRITE}:
        raise Problem("permission-denied", "?key= takes a key with the scope metrics:write alone.")


def _credential(route: Route, headers: Mapping[str, str], query: Mapping[str, str]) -> tuple[str, bool]:
    """The secret, and whether it came in the address."""
    secret = bearer(headers.get("authorization", ""))
    if secret is not None:
        return secret, False
    if route.is_open_to_pages and "key" in query:
        return query["key"], True
    raise Problem("not-authenticated", "Send Authorization: Bearer <api key>.")


async def read_body(scope: Scope, receive: Receive, headers: Mapping[str, str]) -> bytes:
    """The whole inflated body. Raises payload-too-large, request-timeout; ClientGone if it never ends."""
    check_declared_size(headers.get("content-length"))
    # Of one that is here the length is known, and there is no time to be bounded.
    bounded = receive if scope.get("has_arrived") else _bounded(receive)
    chunks: list[bytes] = []
    more = True
    while more:
        message = await bounded()
        if message["type"] == "http.disconnect":
            raise ClientGone
        chunks.append(message.get("body", b""))
        more = message.get("more_body", False)
    return inflate(chunks[0] if len(chunks) == 1 else b"".join(chunks), headers.get("content-encoding", ""))


def decode(body: bytes, decoder: msgspec.json.Decoder) -> Any:
    """A typed body; the error says where and what, as everywhere in the API."""
    check_values(body)
    try:
        value = _typed(body, decoder)
    except RecursionError as error:
        raise invalid(("body",), "Nested too deep.") from error
    except msgspec.ValidationError as error:
        raise validation([_located(str(error), decoder.type)]) from error
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise unreadable(body, error) from error
    if needs_a_look(body):
        decode_json(body)
    return value


def _typed(body: bytes, decoder: msgspec.json.Decoder) -> Any:
    try:
        return decoder.decode(body)
    except msgspec.ValidationError as error:
        if not str(error).startswith("Expected `int`, got `float`"):
            raise
    return msgspec.convert(_with_whole_numbers(any_json(body)), decoder.type)


def _with_whole_numbers(value: Any) -> Any:
    """`value` with 17 for 17.0: to JSON they are one number, to msgspec two types.

    No field takes one beyond 64 bits, and 1e23 as a whole number is 99999999999999991611392.
    """
    match value:
        case float():
            return int(value) if value.is_integer() and abs(value) < 2**63 else value
        case dict():
            return {name: _with_whole_numbers(one) for name, one in value.items()}
        case list():
            return [_with_whole_numbers(one) for one in value]
    return value


# Bounded: the name of an unknown field stands there too, and may look like a path of megabytes.
_PATH_END = re.compile(r" - at `\$(?P<path>[^`]{0,200})`\Z")
_PATH_PART = re.compile(r"\.([^.\[\]]+)|\[(\d{1,9})\]|\[\.\.\.\]")
_FIELD = re.compile(r"^Object (?P<what>missing required|contains unknown) field `(?P<name>.*)`$", re.DOTALL)
_FIELD_MSG = {"missing required": "This field is required.", "contains unknown": "Unknown field."}
_SHAPE = re.compile(
    r"^Expected `str` matching regex '\\+A(?:\(\?:(?P<words>[\w|]+)\)|\[(?P<letters>.+)\]\+)\\+Z'$"
)


def _located(text: str, wanted: Any) -> FieldError:
    """The "… - at `$.completions[3].id`" as a place in the body; a field that is missing or unknown is the place.
    `wanted` is the type of the whole body.
    """
    match = _PATH_END.search(text)
    msg, path = (text[: match.start()], match["path"]) if match else (text, "")
    loc = tuple(int(index) if index else name for name, index in _PATH_PART.findall(path) if index or name)
    field = _FIELD.match(msg)
    if field is not None:
        known = getattr(wanted, "__struct_fields__", ())
        is_of_the_whole = known and not loc and field["what"] == "contains unknown"
        hint = f" Known here: {', '.join(known)}." if is_of_the_whole else ""
        return FieldError(("body", *loc, field["name"]), _FIELD_MSG[field["what"]] + hint)
    return FieldError(("body", *loc), _in_words(msg))


def _in_words(msg: str) -> str:
    """A regular expression says little to a person."""
    shape = _SHAPE.match(msg)
    if shape is None:
        return msg + "."
    if shape["words"]:
        return f"Must be one of {shape['words'].replace('|', ', ')}."
    return f"Only characters of {shape['letters']} are allowed."


def _bounded(receive: Receive) -> Receive:
    """`receive` that refuses a body which is longer than the limit, whatever its Content-Length said, or takes
    longer than BODY_TIMEOUT_S to arrive.
    """
    size_bytes = 0
    ends_s = asyncio.get_running_loop().time() + BODY_TIMEOUT_S
    is_whole = False

    async def bounded() -> dict[str, Any]:
        nonlocal size_bytes, is_whole
        if is_whole:
            return await receive()  # only the client's leaving can follow, and that has no deadline
        try:
            async with asyncio.timeout_at(ends_s):
                message = await receive()
        except TimeoutError as error:
            detail = f"The body took longer than {BODY_TIMEOUT_S:.0f} s."
            raise Problem("request-timeout", detail) from error
        size_bytes += len(message.get("body", b""))
        if size_bytes > LIMIT_BYTES:
            raise too_large()
        is_whole = not message.get("more_body", False)
        return message

    return bounded


@functools.lru_cache(HOSTS_REMEMBERED)
def is_our_host(host: str) -> bool:
    """Whether a Host header names this site, by the rule that Django's own requests are held to."""
    domain, _ = split_domain_port(host)
    return bool(domain) and validate_host(domain, settings.ALLOWED_HOSTS)


def _yields(route: Route, headers: Mapping[str, str]) -> bool:
    if route.only_short and not _announces_short_json(headers):
        return True
    return route.yields_to_django and "authorization" not in headers


def is_secure(scope: Scope, headers: Mapping[str, str]) -> bool:
    """Whether it came by TLS, by Django's rule: what the first proxy says. Of a socket Traefik says `wss`."""
    scheme = headers.get("x-forwarded-proto", scope.get("scheme", "")).partition(",")[0].strip()
    return scheme == "https" or (scheme == "wss" and scope["type"] == "websocket")


def _with_header(send: Send, header: tuple[bytes, bytes]) -> Send:
    def sending(message: dict[str, Any]) -> Awaitable[None]:
        return send(message | {"headers": [*message["headers"], header]} if "headers" in message else message)

    return sending


def _announces_short_json(headers: Mapping[str, str]) -> bool:
    length = headers.get("content-length", "")
    is_short = length.isdecimal() and float(length) <= SHORT_BYTES
    return is_short and "content-encoding" not in headers and _media_type(headers) == "application/json"


def _media_type(headers: Mapping[str, str]) -> str:
    return headers.get("content-type", "").partition(";")[0].strip().lower()


def _is_object(body: bytes) -> bool:
    try:
        return isinstance(decode_json(body), dict)
    except Problem:
        return False


def _again(body: bytes, receive: Receive) -> Receive:
    """`receive` as it was before its body was read."""
    unread = [{"type": "http.request", "body": body}]

    async def again() -> dict[str, Any]:
        return unread.pop() if unread else await receive()

    return again


async def _preflight(route: Route, headers: Mapping[str, str]) -> HotResponse:
    allowed = await cors.preflight_headers_async(headers.get("origin"), [route.method, "OPTIONS"])
    return HotResponse(204, headers={"Allow": f"{route.method}, OPTIONS"} | allowed)


async def _turn_away(send: Send, problem: Problem, path: str, headers: Mapping[str, str]) -> None:
    """Before anybody has asked who calls. That the site is busy is no secret: any page may read it, and a person is shown it."""
    is_busy = problem.slug == "overloaded"
    if is_busy and not path.startswith(API_PREFIXES) and "text/html" in headers.get("accept", ""):
        of_page = {"Content-Type": "text/html; charset=utf-8"}
        await _send(
            send, HotResponse(503, render_to_string("503.html").encode(), render(problem).headers | of_page)
        )
    else:
        await _send_problem(send, problem, path, cors.readable("*") if is_busy else None)


async def _send_problem(
    send: Send, problem: Problem, instance: str, extra: Mapping[str, str] | None = None
) -> None:
    rendered = render(problem, instance)
    await _send(send, HotResponse(rendered.status, rendered.body, rendered.headers), extra)


def _encoded(body: Any) -> bytes:
    return body if isinstance(body, bytes) else msgspec.json.encode(body)


async def _send(send: Send, answer: HotResponse, extra: Mapping[str, str] | None = None) -> None:
    body = _encoded(answer.body)
    headers = {
        **(_OF_A_BODY if body else {}),
        **(extra or {}),
        **answer.headers,
        "Content-Length": str(len(body)),
    }
    await send(
        {
            "type": "http.response.start",
            "status": answer.status,
            "headers": [
                (name.lower().encode("latin-1"), value.encode("latin-1")) for name, value in headers.items()
            ],
        }
    )
    await send({"type": "http.response.body", "body": body})
