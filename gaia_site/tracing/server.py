"""One span per request, on the fast path or not, named after its route.

OpenTelemetry's ASGI middleware is not used, because it records the full URL, the client and exception
messages.
"""

import re
from contextvars import ContextVar
from http import HTTPMethod
from typing import Any

from django.urls import Resolver404, resolve
from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind, StatusCode, Tracer, format_trace_id, set_span_in_context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from gaia_site.api.hot import Application, Receive, Scope, Send
from gaia_site.telemetry import OF_REQUEST

_request: ContextVar[tuple[Tracer, Span] | None] = ContextVar("traced_request", default=None)
_VARIABLE = re.compile(r"\(\?P<(\w+)>[^)]*\)|<(?:\w+:)?(\w+)>")


class Traced:
    """ASGI middleware that traces HTTP requests. It must run inside `Drain`, whose request id it records."""

    def __init__(self, application: Application, tracer: Tracer) -> None:
        self._application = application
        self._tracer = tracer

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        method = scope["method"] if scope["method"] in HTTPMethod.__members__ else "_OTHER"
        span = self._tracer.start_span(method, _parent(scope), SpanKind.SERVER)
        _request.set((self._tracer, span))
        if not span.is_recording():
            await self._application(scope, receive, send)
            return
        log_fields = OF_REQUEST.get()
        log_fields["trace_id"] = format_trace_id(span.get_span_context().trace_id)
        span.set_attributes({"http.request.method": method, "gaia.request_id": log_fields["request_id"]})
        if (route := _route_of(scope["path"])) is not None:
            span.update_name(f"{method} {route}")
            span.set_attribute("http.route", route)

        async def noting_status(message: dict[str, Any]) -> None:
            if message["type"] == "http.response.start":
                span.set_attribute("http.response.status_code", message["status"])
                if message["status"] >= 500:
                    span.set_status(StatusCode.ERROR)
            await send(message)

        failure = None
        try:
            await self._application(scope, receive, noting_status)
        except Exception as error:
            failure = error
            raise
        finally:
            end(span, failure)


def begin_child(name: str) -> Span | None:
    """Start a child span of the current request. Return None if there is none, or it has ended or is unsampled."""
    request = _request.get()
    if request is None or not request[1].is_recording():
        return None
    tracer, parent = request
    return tracer.start_span(name, set_span_in_context(parent), SpanKind.CLIENT)


def end(span: Span, failure: BaseException | None) -> None:
    """End `span`, recording only the class of any `failure`."""
    if failure is not None:
        span.set_attribute("error.type", type(failure).__name__)
        span.set_status(StatusCode.ERROR)
    span.end()


def _parent(scope: Scope) -> Context:
    """Extract the parent from `traceparent` only. `tracestate` is free text, and would be exported."""
    traceparent = dict(scope["headers"]).get(b"traceparent", b"").decode("latin-1")
    return TraceContextTextMapPropagator().extract({"traceparent": traceparent})


def _route_of(path: str) -> str | None:
    """Return the route, such as `/api/v1/tasks/{task_id}`. Fast-path calls have Django URLs too, and use those."""
    try:
        route = resolve(path).route
    except Resolver404:
        return None
    plain = route.removeprefix("^").removesuffix("$").removesuffix("/?")
    return "/" + _VARIABLE.sub(lambda found: f"{{{found[1] or found[2]}}}", plain)
