"""The fast path: the few "hot" API calls that arrive thousands of times a second, served ahead of Django.

A thread switch and Django's middleware would cost more than these calls themselves. Here a method and path
map straight to a coroutine, with the same authentication, limits, errors and CORS functions as the rest of
the API. Every other request is passed to Django with its body size checked on the way, because Django would
spool a large body to disk before authenticating the sender.
"""

import asyncio
import datetime as dt
import functools
import hashlib
import re
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl

import msgspec
from django.conf import settings
from django.db import Error as DatabaseError
from django.http import HttpRequest, HttpResponse
from django.http.request import split_domain_port, validate_host
from django.urls.converters import UUIDConverter
from rest_framework.serializers import Serializer

from gaia_site.api import cors, idempotency, throttling
from gaia_site.api.bodies import (
    LIMIT_BYTES,
    check_declared_size,
    check_student_body_size,
    decode_json,
    inflate,
    too_large,
)
from gaia_site.api.endpoint import shared_serializer
from gaia_site.keys import KeysUnavailable, Principal, bearer, end_of_key, principal_of_async
from gaia_site.models import Scope as KeyScope
from gaia_site.problems import (
    API_PREFIXES,
    FieldError,
    Problem,
    Rendered,
    failure_page,
    from_exception,
    invalid,
    nothing_here,
    render,
    validation,
)

BODY_TIMEOUT_S = 30.0
CANCEL_GRACE_S = 2.0
WATCHED_AFTER_S = 0.025
SHORT_BYTES = 32 * 1024
HOSTS_REMEMBERED = 256
_BODY_HEADERS = {
    "Content-Type": "application/json",
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
}

type Scope = Mapping[str, Any]
type Receive = Callable[[], Awaitable[dict[str, Any]]]
type Send = Callable[[dict[str, Any]], Awaitable[None]]
type Application = Callable[[Scope, Receive, Send], Awaitable[None]]


class HotRequest(msgspec.Struct, frozen=True):
    """An authenticated fast-path request, with its body read and decompressed.

    - `headers` has lower-case names.
    - `query` keeps the last value of a repeated parameter.
    - `site` is the ASGI application, for making further requests on behalf of the same caller.
    - `path_values` holds the parameters of the route's path template.
    - `attempt` is set if the request has an Idempotency-Key and the route stores responses.
    - `began_s` is the Unix time at which the request was taken up, before its caller was checked or its body read.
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
    began_s: float = msgspec.field(default_factory=time.time)

    @property
    def content_type(self) -> str:
        """The lower-case media type without its parameters, or "" if none was sent."""
        return _media_type(self.headers)

    def only(self, *parameters: str) -> None:
        """Reject any query parameter that is not in `parameters`."""
        if self.query and (unknown := sorted(self.query.keys() - set(parameters))):
            known = ", ".join(parameters) or "none"
            raise validation(
                [FieldError(("query", name), f"Unknown parameter. Known here: {known}.") for name in unknown]
            )

    def validated(self, serializer: type[Serializer]) -> Any:
        """Validate the body with the serializer of the equivalent Django view. Raises DRF's ValidationError."""
        return shared_serializer(serializer).run_validation(decode_json(self.body))

    @property
    def command_id(self) -> bytes:
        """The 16-byte id of this request's command in the replicated log."""
        return self.attempt.request_id if self.attempt else idempotency.new_request_id()


class HotResponse(msgspec.Struct, frozen=True):
    """A fast-path response. `body` is either bytes to send or a value to encode as JSON."""

    status: int
    body: Any = b""
    headers: dict[str, str] = {}


type Handler = Callable[[HotRequest], Awaitable[HotResponse]]


@dataclass(frozen=True, slots=True)
class Route:
    """One fast-path call.

    - `path`: a template with at most one `{name}`. `{id}` matches a UUID, as in the Django URLs.
    - `policy`: the name of the rate limit.
    - `is_open_to_pages`: cross-origin pages may call it, and may pass the key as `?key=` because sendBeacon
      cannot set headers.
    - `yields_to_django`: a request without Authorization goes to the Django view at the same path, which
      handles browser logins and CSRF.
    - `keeps_answers`: the first response to an Idempotency-Key is stored, as in Django views. False if the
      handler deduplicates retries itself.
    - `waits`: whether a request with this body may be a long poll. If so, it is cancelled when the client
      disconnects, its key expires or is revoked, or the process shuts down.
    - `grants`: whether a request with this body hands out something that must not go to a disconnected
      client. If so, it is cancelled when the client disconnects.
    - `only_short`: it handles only a single JSON object of up to SHORT_BYTES, and the Django view handles
      other bodies.
    - `on_database_error`: called when a database error ends a request, even one in the check of its key.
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
    on_database_error: Callable[[], None] = lambda: None

    @property
    def pattern(self) -> re.Pattern[str]:
        """The regular expression for `path`, with an optional trailing slash."""
        with_id = re.escape(self.path).replace(r"\{id\}", f"(?P<id>(?i:{UUIDConverter.regex}))")
        return re.compile(re.sub(r"\\{(\w+)\\}", r"(?P<\1>.+?)", with_id) + "/?")


class Hot:
    """ASGI middleware that serves `routes` and passes the rest to `django`. Setting `ending` aborts long polls."""

    def __init__(self, django: Application, routes: tuple[Route, ...], ending: asyncio.Event) -> None:
        self._django = django
        self._ending = ending
        self._is_https_only = settings.SECURE_SSL_REDIRECT
        self._hsts = (b"strict-transport-security", b"max-age=%d" % settings.SECURE_HSTS_SECONDS)
        self._routes = [(route, route.pattern) for route in routes if "{" in route.path]
        self._exact = {(route.method, route.path): route for route in routes if "{" not in route.path}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one HTTP request."""
        path = scope["path"]
        headers = headers_of(scope)
        django_send, is_insecure = send, self._is_https_only and not is_secure(scope, headers)
        if self._is_https_only and not is_insecure:
            send = _with_header(send, self._hsts)
        if "\0" in path:
            await _send_problem(send, nothing_here(), path)
            return
        route, values = self._route(scope["method"], path)
        if route is not None and _is_for_django(route, headers):
            route = None
        if is_insecure:
            route = None  # Django redirects it to HTTPS
        body = None
        try:
            if route is not None and route.only_short:
                body = await read_body(scope, receive, headers)
                if not _is_object(body):
                    route, receive = None, _replaying(body, receive)
            if (
                scope["method"] == "OPTIONS"
                and (preflight_route := self._preflighted(headers, path)) is not None
            ):
                await _send(send, await _preflight(preflight_route, headers))
            elif route is not None:
                if not is_our_host(headers.get("host", "")):
                    raise invalid(("header", "host"), "Must be one of this site's names (ALLOWED_HOSTS).")
                await self._serve(route, values, scope, headers, body, receive, send)
            else:
                check_declared_size(headers.get("content-length"))
                scope["began_s"] = time.time()  # type: ignore[index]
                await self._django(scope, _bounded(receive), django_send)
        except ClientGone:
            return
        except Problem as problem:
            await _reject_early(send, problem, scope, headers)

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
        began_s = time.time()
        extra: dict[str, str] = {}
        try:
            query_string = scope["query_string"]
            query = (
                dict(parse_qsl(query_string.decode("latin-1"), keep_blank_values=True))
                if query_string
                else {}
            )
            principal, is_in_url = await _authenticate(route, headers, query, scope)
            policy = "pupil" if principal.is_pupil else route.policy
            allowance = await throttling.take_async(policy, principal.subject)
            extra |= allowance.headers
            if route.is_open_to_pages:
                cors.check(principal, headers.get("origin"))
                extra |= cors.headers(principal, headers.get("origin"))
            allowance.check()
            if is_in_url:
                _check_allowed_in_url(principal)
            principal.demand(*route.scopes)
            if not route.is_open_to_pages:
                principal.demand_no_pupil()
            body = b"" if route.method == "GET" else body or await read_body(scope, receive, headers)
            if principal.is_pupil:
                check_student_body_size(body)
            method, path = scope["method"], scope["path"].rstrip("/")
            attempt = _attempt(principal, method, path, headers, body) if route.keeps_answers else None
            request = HotRequest(
                method, path, query, headers, body, principal, self, values, attempt, began_s
            )
            answer = await self._answer(route, request, receive)
        except ClientGone:
            return
        except Exception as error:  # noqa: BLE001  any error must become a response
            if isinstance(error, DatabaseError | KeysUnavailable):
                route.on_database_error()
            problem = from_exception(error)
            if problem.status in cors.REFUSALS and route.is_open_to_pages and not extra:
                extra |= await cors.refusal_headers_async(headers.get("origin"))
            elif problem.status == 503 and route.is_open_to_pages and not extra:
                extra |= cors.outage_headers()
            await _send_problem(send, problem, scope["path"], extra)
            # Break the cycle through its traceback, which would keep the body alive until the next GC.
            del problem
            return
        await _send(send, answer, extra)

    def _answer(self, route: Route, request: HotRequest, receive: Receive) -> Awaitable[HotResponse]:
        waits = route.waits(request.body)
        if waits and self._ending.is_set():
            # Reject at once, or a fleet that keeps polling would never let the process drain.
            raise _shutting_down()
        work = _run_idempotently(route, request) if request.attempt else route.handler(request)
        if waits:
            return _run_until_interrupted(
                work, lambda: _wait_for_interruption(receive, self._ending, request.principal.key_id)
            )
        return (
            _run_until_interrupted(work, lambda: _wait_for_disconnect(receive))
            if route.grants(request.body)
            else work
        )


def began_at(request: HttpRequest) -> dt.datetime:
    """Return when a request for Django was taken up, before it waited for its turn and its body."""
    began_s = getattr(request, "scope", {}).get("began_s") or time.time()
    return dt.datetime.fromtimestamp(began_s, tz=dt.UTC)


def headers_of(scope: Scope) -> dict[str, str]:
    """Return the headers by lower-case name, joining repeated ones with commas as Django does (RFC 9110, 5.3)."""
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


async def _run_idempotently(route: Route, request: HotRequest) -> HotResponse:
    """Replay the stored response for the request's Idempotency-Key, or run the handler and store its response."""
    assert request.attempt is not None
    begun = await idempotency.begin_async(request.attempt)
    if isinstance(begun, HttpResponse):
        return HotResponse(begun.status_code, begun.content, dict(begun.items()))
    try:
        answer = await route.handler(request)
    except asyncio.CancelledError:
        # The response will not be delivered, so release the key. A retry's commands get the same ids in the
        # log.
        await idempotency.finish_async(begun, None)
        raise
    except Exception as error:  # noqa: BLE001  a rejection is stored too
        rendered = render(from_exception(error), request.path)
        answer = HotResponse(rendered.status, rendered.body, rendered.headers)
    body = _encoded(answer.body)
    await idempotency.finish_async(
        begun, Rendered(answer.status, {"Content-Type": "application/json"} | answer.headers, body)
    )
    return HotResponse(answer.status, body, answer.headers)


class ClientGone(Exception):
    """The client disconnected, so no response is needed."""


async def _run_until_interrupted(
    work: Awaitable[HotResponse], interruption: Callable[[], Awaitable[Exception]]
) -> HotResponse:
    """Await `work`. If `interruption()` finishes first, cancel `work` and raise the exception that `interruption()` returned.

    `interruption()` starts only after WATCHED_AFTER_S, so quick work costs a timer but no task.
    """
    loop = asyncio.get_running_loop()
    reason: Exception | None = None
    watching: asyncio.Handle | asyncio.Task[None]

    async def watch() -> None:
        nonlocal reason
        reason = await interruption()
        cancellation.reschedule(0)
        # Give the cancelled work this long to release its Idempotency-Key before the client retries.
        cleanup_timeout.reschedule(loop.time() + CANCEL_GRACE_S)

    def begin_to_watch() -> None:
        nonlocal watching
        watching = loop.create_task(watch())

    watching = loop.call_later(WATCHED_AFTER_S, begin_to_watch)
    try:
        async with asyncio.timeout(None) as cleanup_timeout, asyncio.timeout(None) as cancellation:
            return await work
    except TimeoutError:
        if reason is None:
            raise
        raise reason from None
    finally:
        watching.cancel()
        # Break the cycle through its traceback, which would keep the request alive until the next GC.
        reason = None


async def _wait_for_interruption(receive: Receive, ending: asyncio.Event, key_id: str) -> Exception:
    """Wait for a disconnect, the key's revocation or expiry, or shutdown, and return the matching exception."""
    disconnect, refused = asyncio.ensure_future(_wait_for_disconnect(receive)), end_of_key(key_id)
    ends: list[asyncio.Future[Any]] = [disconnect, refused, asyncio.ensure_future(ending.wait())]
    try:
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        if disconnect.done():
            return disconnect.result()
        if refused.done():
            return Problem("not-authenticated", "The key has expired or was revoked.")
        return _shutting_down()
    finally:
        for future in ends:
            future.cancel()


def _shutting_down() -> Problem:
    return Problem("overloaded", "This server process is shutting down. Try again.")


async def _wait_for_disconnect(receive: Receive) -> ClientGone:
    while (await receive())["type"] != "http.disconnect":
        pass
    return ClientGone()


async def _authenticate(
    route: Route, headers: Mapping[str, str], query: Mapping[str, str], scope: Scope
) -> tuple[Principal, bool]:
    """Return the caller, and whether the credential came in the URL. Failures are rate-limited by address."""
    try:
        secret, is_in_url = _credential(route, headers, query)
        return await principal_of_async(secret), is_in_url
    except Problem as problem:
        if problem.status == 401:
            address = (scope.get("client") or ("",))[0]
            allowance = await throttling.take_async("anonymous", f"address:{address}")
            allowance.check()
            problem.headers |= allowance.headers
        raise


def _check_allowed_in_url(principal: Principal) -> None:
    """Allow only write-only keys in a URL, because URLs end up in browser histories and proxy logs."""
    if principal.scopes != {KeyScope.METRICS_WRITE}:
        raise Problem("permission-denied", "?key= only accepts a key whose only scope is metrics:write.")


def _credential(route: Route, headers: Mapping[str, str], query: Mapping[str, str]) -> tuple[str, bool]:
    """Return the credential, and whether it came in the URL."""
    secret = bearer(headers.get("authorization", ""))
    if secret is not None:
        return secret, False
    if route.is_open_to_pages and "key" in query:
        return query["key"], True
    raise Problem("not-authenticated", "Send Authorization: Bearer <api key>.")


async def read_body(scope: Scope, receive: Receive, headers: Mapping[str, str]) -> bytes:
    """Read and decompress the whole body. Raises `payload-too-large`, `request-timeout` or ClientGone."""
    check_declared_size(headers.get("content-length"))
    # A body that has fully arrived has a known length and needs no timeout.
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


def _bounded(receive: Receive) -> Receive:
    """Wrap `receive` to enforce the body size limit, whatever Content-Length says, and BODY_TIMEOUT_S."""
    size_bytes = 0
    ends_s = asyncio.get_running_loop().time() + BODY_TIMEOUT_S
    is_whole = False

    async def bounded() -> dict[str, Any]:
        nonlocal size_bytes, is_whole
        if is_whole:
            return await receive()  # only a disconnect can follow, and that has no deadline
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
    """Return whether a Host header passes Django's ALLOWED_HOSTS check."""
    domain, _ = split_domain_port(host)
    return bool(domain) and validate_host(domain, settings.ALLOWED_HOSTS)


def _is_for_django(route: Route, headers: Mapping[str, str]) -> bool:
    if route.only_short and not _announces_short_json(headers):
        return True
    return route.yields_to_django and "authorization" not in headers


def is_secure(scope: Scope, headers: Mapping[str, str]) -> bool:
    """Return whether the request came over TLS, trusting the first X-Forwarded-Proto value as Django does.

    Traefik sends `wss` for a WebSocket.
    """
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


def _replaying(body: bytes, receive: Receive) -> Receive:
    """Return a `receive` that replays the already consumed `body` first."""
    unread = [{"type": "http.request", "body": body}]

    async def again() -> dict[str, Any]:
        return unread.pop() if unread else await receive()

    return again


async def _preflight(route: Route, headers: Mapping[str, str]) -> HotResponse:
    allowed = await cors.preflight_headers_async(headers.get("origin"), [route.method, "OPTIONS"])
    return HotResponse(204, headers={"Allow": f"{route.method}, OPTIONS"} | allowed)


async def _reject_early(send: Send, problem: Problem, scope: Scope, headers: Mapping[str, str]) -> None:
    """Send a problem that was raised before authentication.

    Overload is no secret, so any origin may read that response, and a browser gets an HTML page for it.
    """
    path, is_busy = scope["path"], problem.slug == "overloaded"
    if is_busy and not path.startswith(API_PREFIXES) and "text/html" in headers.get("accept", ""):
        html_headers = {"Content-Type": "text/html; charset=utf-8"}
        page = failure_page("503.html", scope["method"], path)
        await _send(send, HotResponse(503, page.encode(), render(problem).headers | html_headers))
    else:
        extra = cors.outage_headers() if is_busy else {}
        if path.startswith("/xapi/"):  # xAPI requires its version in every response
            is_second = headers.get("x-experience-api-version", "").startswith("2.0")
            extra["X-Experience-API-Version"] = "2.0.0" if is_second else "1.0.3"
        await _send_problem(send, problem, path, extra)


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
        **(_BODY_HEADERS if body else {}),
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
