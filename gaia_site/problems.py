"""API errors as RFC 9457 problem details: all their kinds, and the one place that renders them.

A view or handler raises :class:`Problem`. DRF's exception handler, Django's error views under ``/api/`` and
the fast path all turn it into the same bytes through :func:`render`. The slugs are a contract with clients:
add new ones, but never rename one.
"""

import logging
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import msgspec
from django.core.exceptions import PermissionDenied, RequestDataTooBig, SuspiciousOperation
from django.db import DataError, InterfaceError, OperationalError
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect
from django.http.multipartparser import MultiPartParserError
from django.template.loader import render_to_string
from django.urls import is_valid_path
from django.views import csrf, defaults
from psycopg_pool import PoolTimeout
from rest_framework import exceptions as drf

from gaia_site.database.watched import LoggedOutage

log = logging.getLogger("gaia.api")

MEDIA_TYPE = "application/problem+json"
LOAD_ANEW = {"HX-Refresh": "true"}  # makes htmx reload, instead of swapping a whole page into a fragment
API_PREFIXES = ("/api/", "/xapi/")
PATH_SAFE = "/:@!$&'()*+,;="  # RFC 3986, section 3.3
_PASSWORD_FORMS = re.compile(r"/(sign-in|account|admin/(login|password_change|auth/user/(add|.+/password)))/")

type Location = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of problem, with its stable slug, HTTP status and fixed title."""

    slug: str
    status: int
    title: str
    retry_after_s: int | None = None


KINDS: dict[str, Kind] = {
    kind.slug: kind
    for kind in (
        Kind("validation-error", 400, "The request is not valid"),
        Kind("not-authenticated", 401, "No valid credentials"),
        Kind("permission-denied", 403, "Not allowed"),
        Kind("not-found", 404, "Not found"),
        Kind("method-not-allowed", 405, "Method not allowed"),
        Kind("request-timeout", 408, "The body did not arrive in time"),
        Kind("conflict", 409, "Conflict with the present state"),
        Kind("lease-expired", 409, "The lease is over or not yours"),
        Kind("stale-token", 412, "The token is no longer the current one"),
        Kind("precondition-failed", 412, "A condition of the request does not hold"),
        Kind("payload-too-large", 413, "Payload too large"),
        Kind("unsupported-media-type", 415, "Unsupported media type"),
        Kind("idempotency-mismatch", 422, "The idempotency key was used with another body"),
        Kind("rate-limited", 429, "Too many requests", retry_after_s=1),
        Kind("internal-error", 500, "Internal error"),
        Kind("no-leader", 503, "The cluster has no leader", retry_after_s=1),
        Kind("overloaded", 503, "Overloaded or a part is unavailable", retry_after_s=1),
    )
}


@dataclass(frozen=True, slots=True)
class FieldError:
    """An error at one location in the request. `loc` starts with body, query, path or header."""

    loc: Location
    msg: str

    def as_json(self) -> dict[str, Any]:
        """Return this error as an entry of the problem's `errors` list."""
        return {"loc": list(self.loc), "msg": self.msg}


class Problem(Exception):
    """An error to report to the client.

    `slug` is a key of :data:`KINDS`, and `errors` points to locations in the request. `extra` adds members to
    the body, such as a held lock's `owner_id`, and `headers` adds response headers.
    """

    def __init__(
        self,
        slug: str,
        detail: str = "",
        *,
        errors: Sequence[FieldError] = (),
        extra: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
        retry_after_s: float | None = None,
    ) -> None:
        self.kind = KINDS[slug]
        self.detail = detail or self.kind.title + "."
        self.errors = tuple(errors)
        self.extra = dict(extra or {})
        self.headers = dict(headers or {})
        self.retry_after_s = retry_after_s if retry_after_s is not None else self.kind.retry_after_s
        super().__init__(f"{slug}: {self.detail}")

    @property
    def slug(self) -> str:
        """The stable name of this kind of problem."""
        return self.kind.slug

    @property
    def status(self) -> int:
        """The HTTP status."""
        return self.kind.status

    def as_json(self, instance: str = "") -> dict[str, Any]:
        """Return the response body, as defined in RFC 9457 section 3."""
        body: dict[str, Any] = {
            "type": self.slug,
            "title": self.kind.title,
            "status": self.status,
            "detail": self.detail,
        }
        if instance:
            body["instance"] = instance
        if self.errors:
            body["errors"] = [error.as_json() for error in self.errors]
        return body | {name: value for name, value in self.extra.items() if name not in body}


def invalid(loc: Location, msg: str) -> Problem:
    """Return a validation problem with a single error."""
    return Problem("validation-error", f"{'.'.join(map(str, loc))}: {msg}", errors=[FieldError(loc, msg)])


@dataclass(frozen=True, slots=True)
class Rendered:
    """A response that is ready to send. Header values must be Latin-1."""

    status: int
    headers: dict[str, str]
    body: bytes


def render(problem: Problem, instance: str = "") -> Rendered:
    """Render a problem. A 429 or 503 always has Retry-After, in whole seconds and at least 1."""
    body = msgspec.json.encode(problem.as_json(quote(instance, safe=PATH_SAFE)))
    headers = {"Content-Type": MEDIA_TYPE, "Content-Length": str(len(body)), "Cache-Control": "no-store"}
    if problem.retry_after_s is not None:
        headers["Retry-After"] = str(max(1, round(problem.retry_after_s + 0.499)))
    if problem.status == 401:
        headers["WWW-Authenticate"] = 'Bearer realm="gaia"'
    return Rendered(problem.status, headers | problem.headers, body)


def response(problem: Problem, instance: str = "") -> HttpResponse:
    """Render a problem as a Django response."""
    rendered = render(problem, instance)
    return HttpResponse(rendered.body, status=rendered.status, headers=rendered.headers)


def field_errors(detail: Any, loc: Location) -> Iterator[FieldError]:
    """Yield each leaf of DRF's nested error detail, with its location.

    DRF files errors about a whole object under `non_field_errors`, which is left out of the location.
    """
    if isinstance(detail, Mapping):
        for name, inner in detail.items():
            yield from field_errors(inner, loc if name == "non_field_errors" else (*loc, name))
    elif isinstance(detail, list | tuple):
        for index, inner in enumerate(detail):
            nested = isinstance(inner, Mapping | list | tuple)
            yield from field_errors(inner, (*loc, index) if nested else loc)
    else:
        yield FieldError(loc, str(detail))


def nothing_here() -> Problem:
    """Return the problem for an unknown URL."""
    return Problem("not-found", "There is nothing at this address. See /api/docs for the endpoints.")


def _no_database() -> Problem:
    """Return the problem for a database outage.

    It must not claim that nothing was changed: a stalled server executes what it was sent when it resumes.
    """
    return Problem("overloaded", "The database is not available. Try again.", extra={"missing": ["database"]})


def validation(errors: Sequence[FieldError]) -> Problem:
    """Return a validation problem that lists `errors`."""
    first = errors[0]
    more = f" (and {len(errors) - 1} more)" if len(errors) > 1 else ""
    return Problem("validation-error", f"{'.'.join(map(str, first.loc))}: {first.msg}{more}", errors=errors)


def from_exception(error: Exception) -> Problem:
    """Map an exception to the problem that the client sees. An unexpected one is logged and becomes a 500."""
    match error:
        case Problem():
            return error
        case drf.ValidationError():
            return validation(list(field_errors(error.detail, ("body",))))
        case drf.NotAuthenticated() | drf.AuthenticationFailed():
            return Problem("not-authenticated", str(error.detail))
        case drf.PermissionDenied():
            return Problem("permission-denied", str(error.detail))
        case PermissionDenied():
            return Problem("permission-denied", str(error))
        case Http404() | drf.NotFound():
            return Problem("not-found", "There is no such object, or it is not yours.")
        case drf.MethodNotAllowed():
            return Problem("method-not-allowed", str(error.detail))
        case drf.UnsupportedMediaType():
            return Problem("unsupported-media-type", f"{error.detail} Send application/json.")
        case drf.ParseError():
            return invalid(("body",), str(error.detail))
        case drf.Throttled():
            return Problem("rate-limited", str(error.detail), retry_after_s=error.wait)
        case RequestDataTooBig():
            return Problem("payload-too-large", str(error))
        case SuspiciousOperation() | MultiPartParserError():
            return invalid(("request",), "The request was refused as malformed.")
        case DataError():
            log.warning("value_refused_by_database", exc_info=error)
            return invalid(("body",), "A value cannot be stored.")
        case OperationalError() | InterfaceError():
            # A pool timeout hits every waiting request alike, so its traceback is not worth logging.
            if isinstance(error.__cause__, PoolTimeout):
                log.error("database_unavailable", extra={"reason": str(error)})
            elif not isinstance(error.__cause__, LoggedOutage):
                log.error("database_unavailable", exc_info=error)
            return _no_database()
        case _:
            log.error("request_failed", exc_info=error)
            return Problem("internal-error", "The request failed on our side and was logged.")


def exception_handler(error: Exception, context: Mapping[str, Any]) -> HttpResponse:
    """Turn any exception from a view into a problem response. This is DRF's `EXCEPTION_HANDLER`."""
    request = context["request"]
    problem = from_exception(error)
    if isinstance(error, drf.MethodNotAllowed):
        allowed = ", ".join(context["view"].allowed_methods)
        problem = Problem(
            problem.slug, f"{problem.detail} Allowed here: {allowed}.", headers={"Allow": allowed}
        )
    return response(problem, request.path)


def is_api(request: HttpRequest) -> bool:
    """Return whether this request's errors are rendered as problems rather than HTML pages."""
    return request.path.startswith(API_PREFIXES)


def _without_csrf_check(request: HttpRequest) -> HttpRequest:
    """Keep Django's error view from parsing a form that `BoundedForms` has not seen. It ignores the verdict anyway."""
    request.csrf_processing_done = True
    return request


def bad_request(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Render a 400 as a problem or a page (`handler400`)."""
    if is_api(request):
        return response(from_exception(exception), request.path)
    return defaults.bad_request(_without_csrf_check(request), exception)


def permission_denied(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Render a 403 as a problem or a page (`handler403`)."""
    if is_api(request):
        return response(Problem("permission-denied"), request.path)
    return defaults.permission_denied(request, exception)


def page_not_found(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Render a 404 as a problem or a page (`handler404`), or redirect if a page's trailing slash is missing."""
    if is_api(request):
        return response(nothing_here(), request.path)
    path, tried = request.path_info, request.resolver_match
    with_slash = request.method in ("GET", "HEAD") and not path.endswith("/") and is_valid_path(f"{path}/")
    if with_slash and (tried is None or with_slash.route != tried.route):  # the same route would fail again
        return HttpResponseRedirect(request.get_full_path(force_append_slash=True))
    return defaults.page_not_found(_without_csrf_check(request), exception)


def failure_page(template: str, method: str | None, path: str) -> str:
    """Render the page of a 500 or 503. The form may be unread, so only its address tells whether it has a password."""
    return render_to_string(template, {"is_password_sent": method == "POST" and _PASSWORD_FORMS.match(path)})


def server_error(request: HttpRequest) -> HttpResponse:
    """Render a 500, or a 503 in a database outage, as a problem or a page (`handler500`). Django logs the error."""
    is_outage = isinstance(sys.exception(), OperationalError | InterfaceError)
    problem = _no_database() if is_outage else Problem("internal-error")
    if is_api(request):
        return response(problem, request.path)
    page = HttpResponse(failure_page("500.html", request.method, request.path), status=problem.status)
    if problem.retry_after_s is not None:
        page["Retry-After"] = problem.retry_after_s
    return page


def csrf_failure(request: HttpRequest, reason: str = "") -> HttpResponse:
    """Render a CSRF failure as a problem or a page (`CSRF_FAILURE_VIEW`)."""
    if is_api(request):
        return response(Problem("permission-denied", f"CSRF check failed: {reason}"), request.path)
    answer = csrf.csrf_failure(request, reason=reason)
    if request.headers.get("HX-Request"):
        answer["HX-Refresh"] = "true"  # htmx cannot show the error page, and a reload gets a valid token
    return answer
