"""How the API describes itself: what every operation shares in the OpenAPI document.

The document is generated from the endpoints; here stand the parts that no single endpoint owns: how to
authenticate, the problem body, the parameters and headers of lists, reads and repetitions.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import django_filters
from django.conf import settings
from django_filters import FilterSet
from drf_spectacular.extensions import OpenApiAuthenticationExtension, OpenApiSerializerExtension
from drf_spectacular.openapi import AutoSchema
from drf_spectacular.types import OpenApiTypes
from drf_spectacular.utils import (
    Direction,
    OpenApiParameter,
    OpenApiResponse,
    PolymorphicProxySerializer,
    extend_schema,
    inline_serializer,
)
from rest_framework import serializers

from gaia_site.api.endpoint import UNSAFE
from gaia_site.pagination import LIMIT_DEFAULT, LIMIT_MOST
from gaia_site.problems import KINDS, MEDIA_TYPE

DESCRIPTION = """\
Sessions, tasks, locks and lessons of agents (coordination), and metrics, signals and alerts of classrooms
(usability).

Send `Authorization: Bearer <api key>`. Times are RFC 3339 in UTC, durations end in `_s`, sizes in `_bytes`.
Bodies are JSON of at most 5 MiB and 5,000 items, gzip or not; of two equal names in an object the last
counts. Unknown fields and filters are refused.

Errors are `application/problem+json` with a stable `type`. 409 and 412 are never worth a retry as they are;
429 and 503 always are, after `Retry-After`. What changes something may carry an `Idempotency-Key`, new for each
call, and then be repeated for 24 hours: the answer is the first one, marked `Idempotent-Replayed: true`.

Lists answer `{"next", "previous", "results"}`; follow `next` until it is null.
"""

NOUNS = {
    "sessions": "An agent registers, keeps its lease with heartbeats, and says goodbye. Its claims and locks end with its lease.",
    "tasks": "Enqueue, claim, then complete or fail with the `claim_token`. A task is with one session at a time.",
    "locks": "Held for a time, waited for in order. Each grant has a `fencing_token` greater than all before it.",
    "lessons": "Tasks that belong together, and how far they are.",
    "affinities": "How well a session suits a lesson. Its tasks go to that session sooner.",
    "events": "What has happened to sessions, tasks, locks and lessons, in the order of the log.",
    "cluster": "The Raft nodes, and changes to them.",
    "metrics": "What learners do in an app. The answer comes once it is stored.",
    "apps": "What else an app needs: tokens for its pages, the answer to a raised hand, and what it has sent wrong.",
    "ratings": "How learners liked a sitting.",
    "alerts": "What a teacher is told, and does about it.",
    "frustration-events": "Episodes of struggle as detection found them, with their evidence.",
    "classrooms": "A teacher's classes, now and over time.",
    "students": "One learner over time.",
}
"""The document's tags, in the order in which a newcomer needs them."""


class ProblemSerializer(serializers.Serializer):
    """RFC 9457."""

    type = serializers.ChoiceField(choices=sorted(KINDS))
    title = serializers.CharField()
    status = serializers.IntegerField()
    detail = serializers.CharField()
    instance = serializers.CharField(required=False)
    errors = inline_serializer(
        "ProblemError",
        {
            "loc": serializers.ListField(
                child=serializers.JSONField(),
                help_text="Where: body, query, path or header, then names and indexes.",
            ),
            "msg": serializers.CharField(),
        },
        many=True,
        required=False,
    )


IDEMPOTENCY_KEY = OpenApiParameter(
    "Idempotency-Key",
    {"type": "string", "minLength": 1, "maxLength": 255, "pattern": "^[!-~]+$"},
    OpenApiParameter.HEADER,
    description="Makes the call safe to repeat for 24 hours; another body with the same key is 422.",
)
LIST_PARAMETERS = (
    OpenApiParameter(
        "limit",
        {"type": "integer", "minimum": 1, "maximum": LIMIT_MOST, "default": LIMIT_DEFAULT},
        description="Most results of a page.",
    ),
    OpenApiParameter("cursor", OpenApiTypes.STR, description="From `next` or `previous`."),
)
READ_PARAMETERS = (
    OpenApiParameter(
        "consistency",
        OpenApiTypes.STR,
        enum=["replica", "linearizable"],
        description="`linearizable`: not older than any answer given before this call.",
    ),
    OpenApiParameter(
        "min_index",
        {"type": "integer", "minimum": 0},
        description="Wait until this X-Raft-Index is applied here: read your own writes.",
    ),
)
MEANINGS = {
    400: "The request is not valid; `errors` says where.",
    401: "No valid credentials.",
    403: "A scope is missing.",
    404: "No such object, or somebody else's.",
    409: "Conflict with the present state; repeating changes nothing.",
    412: "The token is no longer the current one; nothing was changed.",
    413: "More than 5 MiB or 5,000 items.",
    415: "Not JSON, or an unknown Content-Encoding.",
    422: "The Idempotency-Key came before with another body.",
    429: "Too many requests; wait for Retry-After.",
    503: "Overloaded or without a leader; nothing is lost by trying again after Retry-After.",
}


def describes(
    *,
    tag: str,
    summary: str,
    request: Any = None,
    answers: dict[Any, Any] | None = None,
    parameters: Iterable[OpenApiParameter] = (),
    errors: Sequence[int] = (),
    about: str | None = None,
    operation_id: str | None = None,
    reads_coordination: bool = False,
    **more: Any,
) -> Any:
    """The decorator of one method of an endpoint: what it takes and answers, errors included.

    401, 403, 429 and 503 are added to all, 400 too; 413, 415 and 422 to what has a body.
    """
    statuses = {400, 401, 403, 429, 503, *errors} | ({413, 415, 422} if request is not None else set())
    responses: dict[Any, Any] = {
        status: answer if answer is not None else OpenApiResponse(description="Done; no body.")
        for status, answer in (answers or {}).items()
    }
    for status in sorted(statuses):
        responses[(status, MEDIA_TYPE)] = OpenApiResponse(ProblemSerializer, description=MEANINGS[status])
    extra = READ_PARAMETERS if reads_coordination else ()
    return extend_schema(
        tags=[tag],
        summary=summary,
        description=about,
        request=request,
        responses=responses,
        parameters=[*parameters, *extra],
        operation_id=operation_id,
        **more,
    )


def filter_parameters(filterset: type[FilterSet]) -> list[OpenApiParameter]:
    """The query parameters a filter set understands."""
    return [
        OpenApiParameter(
            name, _filter_type(one), description=str(one.extra.get("help_text", "")), enum=_filter_values(one)
        )
        for name, one in filterset.base_filters.items()
    ]


def list_parameters(filterset: type[FilterSet], orderings: Sequence[str]) -> list[OpenApiParameter]:
    """Filters, order and page of a list; the first of `orderings` is its default."""
    names = sorted({name.lstrip("-") for name in orderings})
    ordering = OpenApiParameter(
        "ordering",
        {
            "type": "string",
            "enum": [sign + name for name in names for sign in ("", "-")],
            "default": orderings[0],
        },
        description="A minus in front: descending.",
    )
    return [*filter_parameters(filterset), *LIST_PARAMETERS, ordering]


def page_of(serializer: type[serializers.Serializer]) -> Any:
    """The serializer of a page of those rows, for the document."""
    name = serializer.__name__.removesuffix("Serializer")
    return inline_serializer(
        f"{name}Page",
        {
            "next": serializers.URLField(allow_null=True),
            "previous": serializers.URLField(allow_null=True),
            "results": serializer(many=True),
        },
    )


def one_or_many(serializer: type[serializers.Serializer], *others: type[serializers.Serializer]) -> Any:
    """A body that is one object, a list of such objects, or one of `others`."""
    name = serializer.__name__.removesuffix("Serializer")
    return PolymorphicProxySerializer(
        component_name=f"{name}OrList",
        serializers=[serializer, serializer(many=True), *others],
        resource_type_field_name=None,
        many=False,
    )


def lines_of(answer: type[serializers.Serializer]) -> serializers.BaseSerializer:
    """The lines of a batch whose items alone get `answer`, or a problem."""

    def get_fields(self: serializers.Serializer) -> dict[str, serializers.Field]:
        fields = (
            {"state": serializers.CharField()} | answer.get_fields(self) | ProblemSerializer().get_fields()
        )
        del fields["instance"]
        for field in fields.values():
            field.required = field.read_only = False
        return fields | {"status": serializers.IntegerField()}

    doc = """The code this item alone would have got, and that answer's members: what became of it, or a problem.

    An object with a status of its own shows it as `state`.
    """
    name = answer.__name__.removesuffix("Serializer")
    line = type(f"{name}LineSerializer", (answer,), {"__doc__": doc, "get_fields": get_fields})
    return line(many=True)


def one_or_lines(serializer: type[serializers.Serializer]) -> Any:
    """An answer that is one object, or the lines of a batch."""
    name = serializer.__name__.removesuffix("Serializer")
    return PolymorphicProxySerializer(
        component_name=f"{name}OrLines",
        serializers=[serializer, lines_of(serializer)],
        resource_type_field_name=None,
        many=False,
    )


def _filter_type(one: django_filters.Filter) -> Any:
    if isinstance(one, django_filters.UUIDFilter):
        return OpenApiTypes.UUID
    if isinstance(one, django_filters.NumberFilter):
        return {"type": "integer"} | _renamed(one, min_value="minimum", max_value="maximum")
    if isinstance(one, django_filters.IsoDateTimeFilter):
        return OpenApiTypes.DATETIME
    if isinstance(one, django_filters.CharFilter):
        return {"type": "string", "minLength": 1} | _renamed(one, max_length="maxLength")
    return OpenApiTypes.STR


def _renamed(one: django_filters.Filter, **names: str) -> dict[str, Any]:
    """The bounds of a filter under the names JSON Schema has for them."""
    return {theirs: one.extra[ours] for ours, theirs in names.items() if ours in one.extra}


def _filter_values(one: django_filters.Filter) -> list[str] | None:
    choices = one.extra.get("choices")
    return [value for value, _ in choices] if choices else None


class EndpointSchema(AutoSchema):
    """Adds what every call that changes something has."""

    def get_override_parameters(self) -> list[OpenApiParameter]:
        """The Idempotency-Key of what creates, changes or deletes."""
        is_keyed = self.method in UNSAFE and getattr(self.view, "is_idempotent", False)
        return [IDEMPOTENCY_KEY] if is_keyed else []


class StrictBody(OpenApiSerializerExtension):
    """Bodies whose unknown fields are refused say so."""

    target_class = "gaia_site.api.endpoint.StrictSerializer"
    match_subclasses = True

    def map_serializer(self, auto_schema: AutoSchema, direction: Direction) -> dict[str, Any]:
        """As without this class, and closed where it comes from a client."""
        shape = auto_schema._map_serializer(self.target, direction, bypass_extensions=True)  # noqa: SLF001  as documented
        return shape | {"additionalProperties": False} if direction == "request" else shape


class KeyScheme(OpenApiAuthenticationExtension):
    """Bearer keys."""

    target_class = "gaia_site.keys.KeyAuthentication"
    name = "key"

    def get_security_definition(self, auto_schema: AutoSchema) -> dict[str, Any]:
        """An API key, or a session token where the call says so."""
        return {"type": "http", "scheme": "bearer", "bearerFormat": "API key"}


class BrowserScheme(OpenApiAuthenticationExtension):
    """The browser's login."""

    target_class = "gaia_site.keys.BrowserAuthentication"
    name = "browser"

    def get_security_definition(self, auto_schema: AutoSchema) -> dict[str, Any]:
        """Django's session cookie; writes need the CSRF token too."""
        return {"type": "apiKey", "in": "cookie", "name": settings.SESSION_COOKIE_NAME}


def complete(result: dict[str, Any], generator: Any, request: Any, public: Any) -> dict[str, Any]:
    """drf-spectacular's last hook: headers that every answer of an operation carries, and fields of any value."""
    for shape in result.get("components", {}).get("schemas", {}).values():
        for said in shape.get("properties", {}).values():
            # Null is a value like any other, and matches both of these: a validator refuses it as ambiguous.
            if said.get("oneOf") == [{}, {"type": "null"}]:
                del said["oneOf"]
    for path, item in result.get("paths", {}).items():
        for verb, operation in item.items():
            if isinstance(operation, dict) and "responses" in operation:
                _require_body(operation)
                _add_headers(path, verb, operation)
    return result


def _require_body(operation: dict[str, Any]) -> None:
    """A body of alternatives may not be left out, which drf-spectacular cannot tell."""
    body = operation.get("requestBody", {})
    shape = body.get("content", {}).get("application/json", {}).get("schema", {})
    if shape.get("$ref", "").endswith("OrListRequest"):
        body["required"] = True


def _add_headers(path: str, verb: str, operation: dict[str, Any]) -> None:
    for status, answer in operation["responses"].items():
        headers = answer.setdefault("headers", {})
        if status in ("429", "503"):
            headers["Retry-After"] = {"description": "Seconds to wait.", "schema": {"type": "integer"}}
        if status not in ("401", "413", "415"):
            for name in ("RateLimit", "RateLimit-Policy"):
                headers[name] = {"schema": {"type": "string"}}
        if verb.upper() in UNSAFE and status.startswith("2"):
            headers["Idempotent-Replayed"] = {
                "description": "true where this is a repetition.",
                "schema": {"type": "string"},
            }
        if not path.startswith("/api/v1/usability") and status.startswith("2"):
            headers["X-Raft-Index"] = {
                "description": "The state this answer is about.",
                "schema": {"type": "integer"},
            }
