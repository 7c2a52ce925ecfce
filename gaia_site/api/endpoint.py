"""The class behind every call of the API that Django serves.

An endpoint names its scopes and has one method a verb. Here, once for all: who calls, how often, with
which Idempotency-Key, from which page; and what every answer carries.
"""

from __future__ import annotations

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

from gaia_site import cors, idempotency, throttling
from gaia_site.bodies import check_batch
from gaia_site.keys import Principal
from gaia_site.pagination import check_parameters
from gaia_site.problems import Problem, invalid

UNSAFE = frozenset({"POST", "PUT", "PATCH", "DELETE"})
UNKNOWN_NAMED_MOST = 20
"""Of the unknown fields of one object. A body may have half a million, whose errors would take a gigabyte."""


class _Replay(Exception):
    """Carries the first answer past the method that would work again."""

    def __init__(self, answer: HttpResponse) -> None:
        self.answer = answer


class StrictSerializer(serializers.Serializer):
    """A JSON object of a request. It refuses fields it does not know, so that a misspelt option never passes silently.

    Each field judges its own value and raises DRF's ValidationError; `validate` judges them together. Neither a field's
    `source` nor a method `validate_<field>` counts.
    """

    def to_internal_value(self, data: Any) -> Any:
        """Tells everything that is wrong at once, unknown names first: they explain what is missing.

        A field that was left out is not asked: most are, and DRF's way to their defaults was a fifth of a whole enqueue.
        """
        if not isinstance(data, Mapping):
            return super().to_internal_value(data)  # which refuses it
        value: dict[str, Any] = {}
        errors: dict[str, Any] = {} if data.keys() <= self._known.keys() else self._unknown(data)
        for name, field in self._known.items():
            if name in data or field.required:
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
        """DRF goes through all fields for these, also where there are none."""
        if self.validators:
            super().run_validators(value)

    @cached_property
    def _known(self) -> dict[str, serializers.Field]:
        return dict(self.fields)

    def _unknown(self, data: Mapping[str, Any]) -> dict[str, str]:
        names = [str(name) for name in data if name not in self._known][:UNKNOWN_NAMED_MOST]
        errors = dict.fromkeys(names, "Unknown field.")
        errors[names[0]] += f" Known here: {', '.join(self._known)}."
        return errors


class Endpoint(APIView):
    """One address of the API.

    `scopes`: verb to the scopes of which a caller needs one.
    `is_open_to_pages`: browsers of other origins may call it, with a key that lists their origin.
    `is_idempotent`: False where POST changes nothing.
    `writes_rows_alone`: its changes are rows that no command of the replicated log stands for; with an Idempotency-Key
    they and the answer are one transaction.
    """

    permission_classes: ClassVar[Sequence[Any]] = ()  # the scopes decide
    scopes: ClassVar[Mapping[str, Sequence[str]]] = {}
    is_open_to_pages: ClassVar[bool] = False
    is_idempotent: ClassVar[bool] = True
    writes_rows_alone: ClassVar[bool] = False

    _started: idempotency.Started | None = None
    _allowance: throttling.Allowance | None = None

    # What a method may ask ----------------------------------------------------------------------

    @property
    def caller(self) -> Principal:
        """Who calls."""
        return self.request.auth

    @cached_property
    def command_id(self) -> bytes:
        """The id (16 bytes) of the command this request stands for in the replicated log."""
        attempt = self._attempt()
        return attempt.request_id if attempt else idempotency.new_request_id()

    def only(self, *parameters: str) -> None:
        """Refuses query parameters other than these."""
        check_parameters(self.request.query_params, parameters)

    def body(self, serializer: type[serializers.Serializer]) -> Any:
        """The validated body: an object. One left out counts as empty."""
        return the_one(serializer).run_validation(_object(self.request.data))

    def items(self) -> list[Any] | None:
        """The body as a batch; None where it is a single object. Raises payload-too-large."""
        data = self.request.data
        if not isinstance(data, list):
            return None
        check_batch(data)
        return data

    # DRF's hooks --------------------------------------------------------------------------------

    def check_permissions(self, request: Request) -> None:
        """Counts the call, refused or not, and demands a scope of this verb. HEAD is a GET without its body."""
        if not isinstance(request.auth, Principal):
            raise Problem("not-authenticated", "Send Authorization: Bearer <api key>, or sign in.")
        self._count("pupil" if self.caller.is_pupil else "default", self.caller.subject)
        request.auth.demand(*self.scopes["GET" if request.method == "HEAD" else request.method])

    def initial(self, request: Request, *args: Any, **kwargs: Any) -> None:
        """Before the method: caller, rate, scope, page of origin, a pupil's turn, and whether the answer is known."""
        if request.method not in self.allowed_methods:
            return  # DRF answers 405
        try:
            super().initial(request, *args, **kwargs)
        except Problem as problem:
            if problem.status == 401:
                self._count("anonymous", f"address:{request.META.get('REMOTE_ADDR', '')}")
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
        """A browser's question before it sends; asked without credentials."""
        headers = {"Allow": ", ".join(self.allowed_methods)}
        if self.is_open_to_pages:
            headers |= cors.preflight_headers(request.headers.get("Origin"), self.allowed_methods)
        return HttpResponse(status=204, headers=headers)

    def dispatch(self, request: Any, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """OPTIONS needs no caller; everything else goes DRF's way."""
        if request.method == "OPTIONS":
            self.request = request
            return self.options(request)
        with ExitStack() as self._until_answered:
            return super().dispatch(request, *args, **kwargs)

    def handle_exception(self, exc: Exception) -> HttpResponseBase:
        """A known answer is an answer; the rest becomes a problem in :mod:`gaia_site.problems`."""
        if isinstance(exc, _Replay):
            return exc.answer
        return super().handle_exception(exc)

    def finalize_response(
        self, request: Request, response: HttpResponseBase, *args: Any, **kwargs: Any
    ) -> HttpResponseBase:
        """After the method: headers, and the answer kept for repetitions."""
        response = super().finalize_response(request, response, *args, **kwargs)
        if self._allowance is not None:
            for name, value in self._allowance.headers.items():
                response.headers.setdefault(name, value)
        response.headers.setdefault("Cache-Control", "no-store")
        # Not `request.auth`, which would judge a refused credential anew and raise.
        caller = getattr(request, "_auth", None)
        if self.is_open_to_pages and isinstance(caller, Principal):
            for name, value in cors.headers(caller, request.headers.get("Origin")).items():
                response.headers[name] = value
        elif self.is_open_to_pages and response.status_code == 401:
            for name, value in cors.refusal_headers(request.headers.get("Origin")).items():
                response.headers[name] = value
        if self._started is not None:
            self._keep(self._started, response)
        return response

    # Ours ---------------------------------------------------------------------------------------

    def _count(self, policy: str, subject: str) -> None:
        self._allowance = throttling.take(policy, subject)
        self._allowance.check()

    def _attempt(self) -> idempotency.Attempt | None:
        key = idempotency.read_key(self.request.headers)
        if key is None:
            return None
        data = self.request.data  # parsed here, so that a bad body is refused before anything is kept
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
            # DRF calls next what it finds under the verb's name.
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

    def _keep(self, started: idempotency.Started, response: HttpResponseBase) -> None:
        if isinstance(response, Response):
            response.render()  # Django would later, but not for a client that has hung up and will ask again
        if isinstance(response, HttpResponse):
            idempotency.finish(started, response)
        else:
            idempotency.abandon(started)


def _object(data: Any) -> Any:
    if not isinstance(data, Mapping):
        raise invalid(("body",), "Must be a JSON object.")
    return data


@cache
def the_one(serializer: type[serializers.Serializer]) -> serializers.Serializer:
    """One for all requests: to make its fields takes several times as long as to use them.

    So it knows no request, and its messages stay in the language of the first.
    """
    return serializer()
