"""The base class of every API call that Django serves.

An endpoint declares its scopes and has one method per HTTP verb. The base class handles authentication, rate
limits, Idempotency-Key, CORS and the common response headers.
"""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cache, cached_property, partial
from typing import Any, ClassVar

from django.http import HttpResponse
from django.http.response import HttpResponseBase
from rest_framework import serializers
from rest_framework.fields import empty
from rest_framework.request import Request
from rest_framework.response import Response
from rest_framework.views import APIView

from gaia_site.api import cors, idempotency, throttling
from gaia_site.api.bodies import check_batch
from gaia_site.api.pagination import check_parameters
from gaia_site.keys import Principal
from gaia_site.problems import Problem, invalid

UNSAFE = frozenset({"POST", "PUT", "PATCH", "DELETE"})
UNKNOWN_NAMED_MAX = 20
"""Maximum unknown fields reported per object. A body may have half a million, whose errors would take a gigabyte."""


class _Replay(Exception):
    """Raised to skip the view method and return the stored response instead."""

    def __init__(self, answer: HttpResponse) -> None:
        self.answer = answer


class StrictSerializer(serializers.Serializer):
    """A JSON object in a request. Unknown fields are rejected, so that a misspelt option never passes silently.

    Each field validates its own value and raises DRF's ValidationError, and `validate` checks them together.
    A field's `source` and `validate_<field>` methods are ignored.

    Null counts as omitted for an optional field without `allow_null`, because that is how many clients write
    a value that is not set. Not so if `is_patch`: there it could mean either "keep" or "clear".
    """

    is_patch: ClassVar[bool] = False

    @cached_property
    def omitted_if_null(self) -> frozenset[str]:
        """The names of the fields for which null counts as omitted."""
        names = (name for name, field in self._known.items() if not field.required and not field.allow_null)
        return frozenset(() if self.is_patch else names)

    def to_internal_value(self, data: Any) -> Any:
        """Validate `data` and report all errors at once, unknown fields first, as they often explain missing ones.

        Omitted optional fields bypass DRF. Most fields are omitted, and DRF's handling of defaults would take
        a fifth of an enqueue.
        """
        if not isinstance(data, Mapping):
            return super().to_internal_value(data)  # which rejects it
        value: dict[str, Any] = {}
        errors: dict[str, Any] = {} if data.keys() <= self._known.keys() else self._unknown(data)
        for name, field in self._known.items():
            is_given = name in data and (data[name] is not None or name not in self.omitted_if_null)
            if is_given or field.required:
                try:
                    value[name] = field.run_validation(data.get(name, empty))
                except serializers.ValidationError as error:
                    errors[name] = error.detail
            elif (default := field.default) is not empty:
                value[name] = default() if callable(default) else default
        if errors:
            raise serializers.ValidationError(errors)
        return value

    def run_validators(self, value: Any) -> None:
        """Skip this step if there are no validators, since DRF would still iterate over all fields."""
        if self.validators:
            super().run_validators(value)

    @cached_property
    def _known(self) -> dict[str, serializers.Field]:
        return dict(self.fields)

    def _unknown(self, data: Mapping[str, Any]) -> dict[str, str]:
        names = [str(name) for name in data if name not in self._known][:UNKNOWN_NAMED_MAX]
        errors = dict.fromkeys(names, "Unknown field.")
        errors[names[0]] += f" Known here: {', '.join(self._known) or 'none'}."
        return errors


class Endpoint(APIView):
    """The view for one API path.

    - `scopes`: for each HTTP verb, the scopes of which the caller needs at least one.
    - `is_open_to_pages`: cross-origin pages may call it, with a key that lists their origin.
    - `is_idempotent`: whether writes honour Idempotency-Key. False if POST changes nothing.
    - `writes_rows_alone`: it writes rows directly, not through the replicated log. With an Idempotency-Key,
      the rows and the stored response are committed in one transaction.
    """

    permission_classes: ClassVar[Sequence[Any]] = ()  # `scopes` is used instead
    scopes: ClassVar[Mapping[str, Sequence[str]]] = {}
    is_open_to_pages: ClassVar[bool] = False
    is_idempotent: ClassVar[bool] = True
    writes_rows_alone: ClassVar[bool] = False

    _started: idempotency.Started | None = None
    _allowance: throttling.Allowance | None = None

    # Helpers for view methods -------------------------------------------------------------------

    @property
    def caller(self) -> Principal:
        """The authenticated caller."""
        return self.request.auth

    @cached_property
    def command_id(self) -> bytes:
        """The 16-byte id of this request's command in the replicated log."""
        attempt = self._attempt()
        return attempt.request_id if attempt else idempotency.new_request_id()

    def only(self, *parameters: str) -> None:
        """Reject any query parameter that is not in `parameters`."""
        check_parameters(self.request.query_params, parameters)

    def body(self, serializer: type[serializers.Serializer]) -> Any:
        """Return the validated body, which must be an object. A missing body counts as an empty object."""
        return shared_serializer(serializer).run_validation(_object(self.request.data))

    def items(self) -> list[Any] | None:
        """Return the body if it is a batch (a list), else None. Raises `payload-too-large`."""
        data = self.request.data
        if not isinstance(data, list):
            return None
        check_batch(data)
        return data

    # DRF's hooks --------------------------------------------------------------------------------

    def check_permissions(self, request: Request) -> None:
        """Count the call against the rate limit, then require a scope for its verb. HEAD is treated as GET."""
        if not isinstance(request.auth, Principal):
            raise Problem("not-authenticated", "Send Authorization: Bearer <api key>, or sign in.")
        self._check_rate_limit("pupil" if self.caller.is_pupil else "default", self.caller.subject)
        request.auth.demand(*self.scopes["GET" if request.method == "HEAD" else request.method])

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        """Check credentials, rate, scope and origin, serialize a student's requests, and replay a stored response."""
        if request.method not in self.allowed_methods:
            return  # DRF answers 405
        try:
            super().initial(request, *args, **kwargs)
        except Problem as problem:
            if problem.status == 401:
                self._check_rate_limit("anonymous", f"address:{request.META.get('REMOTE_ADDR', '')}")
            raise
        if self.is_open_to_pages:
            cors.check(self.caller, request.headers.get("Origin"))
        else:
            self.caller.demand_no_pupil()
        if self.caller.is_pupil:
            self._until_answered.enter_context(throttling.turn_of(self.caller.subject))
        if request.method in UNSAFE and self.is_idempotent:
            self._begin(request)

    def options(self, request: Request, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Answer a CORS preflight or other OPTIONS request, which needs no credentials."""
        headers = {"Allow": ", ".join(self.allowed_methods)}
        if self.is_open_to_pages:
            headers |= cors.preflight_headers(request.headers.get("Origin"), self.allowed_methods)
        return HttpResponse(status=204, headers=headers)

    def dispatch(self, request: Any, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Answer OPTIONS without authentication, and dispatch everything else through DRF."""
        if request.method == "OPTIONS":
            self.request = request
            return self.options(request)
        with ExitStack() as self._until_answered:
            return super().dispatch(request, *args, **kwargs)

    def handle_exception(self, exc: Exception) -> HttpResponseBase:
        """Return a replayed response as is. Other exceptions become problems in :mod:`gaia_site.problems`."""
        if isinstance(exc, _Replay):
            return exc.answer
        return super().handle_exception(exc)

    def finalize_response(
        self, request: Request, response: HttpResponseBase, *args: Any, **kwargs: Any
    ) -> HttpResponseBase:
        """Add the common headers, and store the response if the request has an Idempotency-Key."""
        response = super().finalize_response(request, response, *args, **kwargs)
        if self._allowance is not None:
            for name, value in self._allowance.headers.items():
                response.headers.setdefault(name, value)
        response.headers.setdefault("Cache-Control", "no-store")
        # Not `request.auth`, which would authenticate a rejected credential again and raise.
        caller = getattr(request, "_auth", None)
        if self.is_open_to_pages and isinstance(caller, Principal):
            for name, value in cors.headers(caller, request.headers.get("Origin")).items():
                response.headers[name] = value
        elif self.is_open_to_pages and response.status_code in cors.REFUSALS:
            for name, value in cors.refusal_headers(request.headers.get("Origin")).items():
                response.headers[name] = value
        elif self.is_open_to_pages and response.status_code == 503:
            for name, value in cors.outage_headers().items():
                response.headers[name] = value
        if self._started is not None:
            self._store_response(self._started, response)
        return response

    # Internals ----------------------------------------------------------------------------------

    def _check_rate_limit(self, policy: str, subject: str) -> None:
        self._allowance = throttling.take(policy, subject)
        self._allowance.check()

    def _attempt(self) -> idempotency.Attempt | None:
        key = idempotency.read_key(self.request.headers)
        if key is None:
            return None
        data = self.request.data  # parse now, so that a bad body is rejected before anything is stored
        body = getattr(self.request, "json_bytes", b"") if data is not None else b""
        return idempotency.Attempt(
            caller=self.caller.subject,
            method=self.request.method or "",
            path=self.request.path.rstrip("/")[:600],
            key=key,
            body_digest=hashlib.sha256(body).digest(),
        )

    def _begin(self, request: Request) -> None:
        attempt = self._attempt()
        if attempt is None:
            return
        begun = idempotency.begin(attempt)
        if isinstance(begun, HttpResponse):
            raise _Replay(begun)
        self._started = begun
        if self.writes_rows_alone:
            verb = request.method.lower()
            # DRF looks up the handler by the verb's name next, so wrap it there.
            setattr(self, verb, partial(self._answer_with_rows, begun, getattr(self, verb)))

    def _answer_with_rows(
        self,
        started: idempotency.Started,
        method: Callable[..., Response],
        request: Request,
        *args: Any,
        **kwargs: Any,
    ) -> HttpResponse:
        def rendered() -> HttpResponse:
            response = method(request, *args, **kwargs)
            return super(Endpoint, self).finalize_response(request, response, *args, **kwargs).render()

        answer = idempotency.answer_with_rows(started, rendered)
        self._started = None
        return answer

    def _store_response(self, started: idempotency.Started, response: HttpResponseBase) -> None:
        if isinstance(response, Response):
            # Render now. Django would later, but not for a client that has disconnected and will retry.
            response.render()
        if isinstance(response, HttpResponse):
            idempotency.finish(started, response)
        else:
            idempotency.abandon(started)


def _object(data: Any) -> Any:
    if not isinstance(data, Mapping):
        raise invalid(("body",), "Must be a JSON object.")
    return data


def cached_per_class[Class: type, Value](function: Callable[[Class], Value]) -> Callable[[Class], Value]:
    """Return `functools.cache(function)` with its own signature, as mypy rejects a class as a `Hashable` argument."""
    return cache(function)


@cached_per_class
def shared_serializer(serializer: type[serializers.Serializer]) -> serializers.Serializer:
    """Return one shared instance of `serializer`, since building its fields costs several times more than using them.

    The instance therefore has no request context, and its messages stay in the first request's language.
    """
    return serializer()
