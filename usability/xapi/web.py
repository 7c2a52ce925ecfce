"""The HTTP layer of the xAPI resources: authentication, versioning, parameters and common headers.

A caller sends an API key as the HTTP Basic password (with any user name) or as a Bearer token. Writing needs
`metrics:write` and reading needs `metrics:read`. A student's session token is sent in the same ways and is
restricted by `pupils`. Errors are problem documents, as in the rest of the API.

See xAPI 1.0.3, part three, sections 1, 3 and 4; IEEE 9274.1.1, section 4.1.
"""

import re
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar
from urllib.parse import parse_qsl

import msgspec
from django.http import HttpRequest, HttpResponse
from django.utils.decorators import method_decorator
from django.views import View
from django.views.decorators.csrf import csrf_exempt

from gaia_site.api import cors, throttling
from gaia_site.api.bodies import LIMIT_BYTES, check_declared_size, inflate, too_large
from gaia_site.keys import Principal, basic_or_bearer, principal_of
from gaia_site.models import Scope
from gaia_site.problems import FieldError, Problem, from_exception, response, validation
from usability.xapi import pupils, versions
from usability.xapi.values import InvalidValue
from usability.xapi.versions import Version

ALLOWED_HEADERS = (
    "Authorization, Content-Type, Content-Encoding, Content-Length, If-Match, If-None-Match, Accept-Language, "
    "X-Experience-API-Version"
)
EXPOSED_HEADERS = (
    "ETag, Last-Modified, X-Experience-API-Version, X-Experience-API-Consistent-Through, X-Gaia-Metrics, "
    f"{cors.EXPOSED_HEADERS}"
)
PARAMETERS_LIMIT = 50
STRAYS_LIMIT = 1_000
"""The most percent signs that start no escape sequence to tolerate in one form name or value."""
READING = frozenset({"GET", "HEAD"})
WRITING = frozenset({"PUT", "POST", "DELETE"})

_STRAY = re.compile(r"%(?![0-9A-Fa-f]{2})")
# The alternate request syntax only recommends the first type. A page that cannot set headers sends one of the
# others, as `sendBeacon` does with a string.
_FORM_TYPES = frozenset({"application/x-www-form-urlencoded", "text/plain", ""})
# In the alternate request syntax, form fields with these names stand for headers (xAPI 1.0.3, part three,
# section 1.3).
_FORM_HEADERS = {
    name.lower()
    for name in (
        "Authorization",
        versions.HEADER,
        "Content-Type",
        "Content-Length",
        "If-Match",
        "If-None-Match",
    )
} | {"accept", "accept-language", "content-encoding"}


@dataclass(frozen=True)
class Call:
    """A parsed request. Header names are in lower case, and `body` is decompressed after authentication."""

    method: str
    path: str
    base_url: str
    parameters: dict[str, str]
    headers: dict[str, str]
    body: bytes
    request: HttpRequest
    principal: Principal | None = None
    version: Version = Version.V1

    @property
    def caller(self) -> Principal:
        """The authenticated caller."""
        assert self.principal is not None
        return self.principal

    @property
    def app_name(self) -> str:
        """The caller's app, which selects the store."""
        return self.caller.app_name

    @property
    def content_type(self) -> str:
        """The media type of the body without parameters, in lower case."""
        return self.headers.get("content-type", "").partition(";")[0].strip().lower()


@dataclass(frozen=True, slots=True)
class Allowed:
    """The query parameters that one HTTP method accepts, and those that it requires."""

    known: frozenset[str] = field(default_factory=frozenset)
    required: tuple[str, ...] = ()


@method_decorator(csrf_exempt, name="dispatch")  # safe, since cookies are never used to authenticate
class Resource(View):
    """The base view for an xAPI resource.

    A subclass sets `name` and `allowed`, and defines `do_get`, `do_put` and so on for each allowed method.
    """

    name: ClassVar[str]
    allowed: ClassVar[Mapping[str, Allowed]] = {}
    is_public: ClassVar[bool] = False

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        """Handle a request, and add the common headers to every response, including errors."""
        if request.method == "OPTIONS":
            return self._preflight(request)
        call = None
        extra: dict[str, str] = {}
        try:
            call = _from_alternate_syntax(_call_of(request))
            call = self._authenticate(call, extra)
            answer = self._handle(call)
        except InvalidValue as error:
            problem = validation([FieldError(error.loc or ("body",), error.msg)])
            self.note_error(call, problem)
            answer = response(problem, request.path)
        except Exception as error:  # noqa: BLE001  the edge of the request: whatever it is becomes an answer
            self.note_error(call, error)
            answer = response(from_exception(error), request.path)
        if answer.status_code == 401:
            answer.headers["WWW-Authenticate"] = 'Basic realm="gaia", charset="UTF-8"'
        # No key was identified, so there is no list of allowed origins.
        if not extra and "Origin" in request.headers:
            extra = cors.refusal_headers(request.headers["Origin"])
        version = call.version if call is not None else Version.V1
        answer.headers.setdefault(versions.HEADER, version.value)
        answer.headers.setdefault("Cache-Control", "no-store")
        for name, value in extra.items():
            answer.headers[name] = value
        self.finish(call, answer)
        if request.method == "HEAD":
            answer.headers["Content-Length"] = str(len(answer.content))
            answer.content = b""
        return answer

    def note_error(self, call: Call | None, error: Exception) -> None:
        """Take note of the error that ends a request. `call` is None if the request was unparsable."""

    def finish(self, call: Call | None, answer: HttpResponse) -> None:
        """Add this resource's own headers to any response. `call` is None if the request was unparsable."""

    # ------------------------------------------------------------ steps

    def _authenticate(self, call: Call, extra: dict[str, str]) -> Call:
        """Authenticate the caller, check the rate limit and origin, and return the completed call.

        Adds the rate-limit and CORS response headers to `extra`. Raises a `Problem` if a check fails.
        """
        if self.is_public and "authorization" not in call.headers:
            return call
        principal = _authenticate_caller(call)
        version = versions.parse_version(call.headers.get(versions.HEADER.lower()))
        call = replace(call, principal=principal, version=version or versions.last_of(principal.subject))
        allowance = throttling.take("pupil" if principal.is_pupil else "default", principal.subject)
        extra |= allowance.headers
        origin = call.headers.get("origin")
        if page := cors.headers(principal, origin):
            extra |= page | {"Access-Control-Expose-Headers": EXPOSED_HEADERS}
        allowance.check()
        cors.check(principal, origin)
        return call

    def _handle(self, call: Call) -> HttpResponse:
        """Check the version, method, permissions and parameters, then call the matching `do_*` handler."""
        if not self.is_public:
            _check_version(call)
        method = "GET" if call.method == "HEAD" else call.method
        allowed = self.allowed.get(method)
        if allowed is None:
            raise Problem(
                "method-not-allowed",
                f"{call.method[:20]} is not allowed on this resource.",
                headers={"Allow": ", ".join(self.allowed)},
            )
        if not self.is_public:
            call = replace(call, body=inflate(call.body, call.headers.get("content-encoding", "")))
            self._permit(call, method)
        for name in call.parameters:
            if name not in allowed.known:
                known = ", ".join(sorted(allowed.known)) or "none"
                raise InvalidValue(("query", name[:60]), f"unknown parameter; allowed here: {known}")
        for name in allowed.required:
            if not call.parameters.get(name):
                raise InvalidValue(("query", name), "required")
        is_pupil = not self.is_public and call.caller.is_pupil
        with throttling.turn_of(call.caller.subject) if is_pupil else nullcontext():
            return getattr(self, f"do_{method.lower()}")(call)

    def _permit(self, call: Call, method: str) -> None:
        """Raise a `Problem` unless the caller may use this method on this resource."""
        if call.caller.is_pupil:
            pupils.check_call(
                call.caller, resource=self.name, method=method, content_type=call.content_type, body=call.body
            )
        else:
            call.caller.demand(Scope.METRICS_READ if method == "GET" else Scope.METRICS_WRITE)

    def _preflight(self, request: HttpRequest) -> HttpResponse:
        """Answer a CORS preflight request, which has no credentials."""
        methods = [*self.allowed, "HEAD"]
        headers = {"Allow": ", ".join(methods)} | cors.preflight_headers(
            request.headers.get("Origin"), methods
        )
        if "Access-Control-Allow-Headers" in headers:
            headers["Access-Control-Allow-Headers"] = ALLOWED_HEADERS
        return HttpResponse(status=204, headers=headers)


def _check_version(call: Call) -> None:
    """Require a supported version, and remember it for the caller."""
    version = versions.parse_version(call.headers.get(versions.HEADER.lower()))
    if version is None:
        supported = ", ".join(versions.SUPPORTED)
        raise _validation_problem(
            ("header", versions.HEADER), f"required, and must be one of {supported}", call
        )
    versions.remember(call.caller.subject, version)


def _call_of(request: HttpRequest) -> Call:
    check_declared_size(request.META.get("CONTENT_LENGTH"))
    body = request.body
    if len(body) > LIMIT_BYTES:
        raise too_large()
    headers = {name.lower(): value for name, value in request.headers.items()}
    try:
        query_string = request.META.get("QUERY_STRING", "")
        pairs = parse_qsl(query_string, keep_blank_values=True, max_num_fields=PARAMETERS_LIMIT)
    except ValueError as error:
        raise InvalidValue(("query",), f"must have at most {PARAMETERS_LIMIT} parameters") from error
    return Call(
        method=request.method or "",
        path=request.path,
        base_url=request.build_absolute_uri("/xapi/"),
        parameters=_unique_parameters(pairs, "query"),
        headers=headers,
        body=body,
        request=request,
    )


def _unique_parameters(pairs: list[tuple[str, str]], where: str) -> dict[str, str]:
    found: dict[str, str] = {}
    for name, value in pairs:
        if name in found:
            raise InvalidValue((where, name[:60]), "given twice")
        if "\0" in value:
            raise InvalidValue((where, name[:60]), "must not contain the NUL character")
        found[name] = value
    return found


def _from_alternate_syntax(call: Call) -> Call:
    """Translate the alternate request syntax into an ordinary call, and return other calls unchanged.

    That syntax is `POST ?method=X` with everything else in a form body. It exists in 1.0.3 but not in 2.0.
    """
    method = call.parameters.get("method")
    if method is None:
        return call
    requested = versions.parse_version(call.headers.get(versions.HEADER.lower()))
    if requested is Version.V2 or call.method != "POST" or method not in READING | WRITING:
        raise _validation_problem(
            ("query", "method"),
            "the alternate request syntax needs xAPI 1.0, a POST, and one of GET, HEAD, PUT, POST, DELETE here",
            call,
        )
    if len(call.parameters) > 1:
        raise _validation_problem(
            ("query",), "the alternate request syntax allows only `method` in the URL", call
        )
    if call.content_type not in _FORM_TYPES and call.body:
        raise _validation_problem(
            ("header", "content-type"), "must be application/x-www-form-urlencoded or text/plain here", call
        )
    try:
        pairs = fields_of(call.body.decode())
    except ValueError as error:
        raise _validation_problem(("body",), "must be an uncompressed URL-encoded form", call) from error
    form = _unique_parameters(pairs, "body")
    content = form.pop("content", None)
    if content is None and method in ("PUT", "POST"):
        raise _validation_problem(("body", "content"), "required", call)
    form_headers = {name.lower(): form.pop(name) for name in list(form) if name.lower() in _FORM_HEADERS}
    if not all(value.isprintable() for value in form_headers.values()):
        raise _validation_problem(
            ("body",), "a form field that stands for a header must be a single printable line", call
        )
    headers = {name: value for name, value in call.headers.items() if name != "content-type"} | form_headers
    headers.pop("content-encoding", None)  # the `content` field is plain text, never compressed
    if content is not None:
        headers.setdefault("content-type", "application/json")
    return replace(call, method=method, parameters=form, headers=headers, body=(content or "").encode())


def fields_of(form: str) -> list[tuple[str, str]]:
    """Parse a URL-encoded form into (name, value) pairs. Raises `ValueError` if it is malformed.

    This runs before authentication, so it avoids `parse_qsl`, which decodes one escape at a time and can need
    a gigabyte for a body of five megabytes.
    """
    fields = [one.partition("=") for one in form.split("&", PARAMETERS_LIMIT)] if form else []
    if len(fields) > PARAMETERS_LIMIT or not all(equals for _, equals, _ in fields):
        raise ValueError("too many fields, or one without a value")
    return [(_unescaped(name), _unescaped(value)) for name, _, value in fields]


def _unescaped(text: str) -> str:
    r"""Decode like `unquote_plus`, but in one codec pass, by rewriting `%XX` as Python's `\xXX` escapes."""
    escaped = _STRAY.sub("%25", text, count=STRAYS_LIMIT).encode().replace(b"+", b" ")
    ours = escaped.replace(b"\\", b"\\\\").replace(b"%", b"\\x")
    return ours.decode("unicode_escape").encode("latin-1").decode(errors="replace")


def _validation_problem(loc: tuple[str | int, ...], msg: str, call: Call) -> Problem:
    """Return a validation problem that carries the requested xAPI version, if that is a supported one."""
    requested = versions.parse_version(call.headers.get(versions.HEADER.lower())) or call.version
    problem = validation([FieldError(loc, msg)])
    problem.headers[versions.HEADER] = requested.value
    return problem


def _authenticate_caller(call: Call) -> Principal:
    """Authenticate the caller. Raises not-authenticated; such failures are rate-limited by IP address."""
    try:
        return principal_of(basic_or_bearer(call.headers.get("authorization", "")))
    except Problem as problem:
        if problem.status == 401:
            throttling.take("anonymous", f"address:{call.request.META.get('REMOTE_ADDR', '')}").check()
        raise


def json_response(value: Any, headers: Mapping[str, str] | None = None) -> HttpResponse:
    """Return a JSON response."""
    return HttpResponse(
        msgspec.json.encode(value), content_type="application/json", headers=dict(headers or {})
    )


def no_content(headers: Mapping[str, str] | None = None) -> HttpResponse:
    """Return a 204 No Content response."""
    return HttpResponse(status=204, headers=dict(headers or {}))
