"""The shared parts of the OpenAPI document.

The document is generated from the endpoints. This module holds what no single endpoint owns: authentication,
the problem body, and the parameters and headers for lists, consistent reads and retries.
"""

from collections.abc import Iterable, Mapping, Sequence
from copy import deepcopy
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
from gaia_site.api.fields import Flag
from gaia_site.api.pagination import LIMIT_DEFAULT, LIMIT_MAX
from gaia_site.problems import KINDS, MEDIA_TYPE

DESCRIPTION = """\
GAIA's API has two halves. Coordination is a task queue and a lock service for fleets of agents: register a
session, then enqueue, claim and complete tasks. Usability, under `/api/v1/usability/`, takes metrics from
education apps and turns them into alerts for teachers.

Authenticate with `Authorization: Bearer KEY`. Each operation names the scopes that it accepts. A signed-in
browser can use its session cookie instead, with a CSRF token for writes.

Request bodies are JSON of up to 5 MiB and 5,000 items, optionally with `Content-Encoding: gzip`. Unknown fields
and query parameters are rejected. If an object repeats a key, the last value counts. Times are RFC 3339: send
them with an offset, and they are returned in UTC. Durations that end in `_s` are in seconds.

Null for an optional field is the same as omitting it, except in a `PATCH`. There it clears a field that can be
null, and is rejected for any other.

Errors are `application/problem+json` documents (RFC 9457) with a stable `type`. After 429 or 503, retry once
`Retry-After` has passed. After any other 4xx, repeating the same request does not help until its cause is gone.

To make a write safe to retry, give it a new `Idempotency-Key` header, and send the same value with each retry.
For 24 hours, a retry returns the first response with `Idempotent-Replayed: true`, even a rejection such as 409.
A 401, 403, 408, 413, 415, 429 or 5xx is not stored, so its retry can succeed.

Lists return `{"next", "previous", "results"}`. Follow the URL in `next` until it is null. A page begins
after the last row of the one before, so rows that come or go in between displace no others. A row whose sort
field changes in between, as `updated_at` or an affinity's score can, may be listed twice or not at all.

Coordination reads can lag slightly behind writes. To read your own write, pass its `X-Raft-Index` response
header as `min_index`.
"""

NOUNS = {
    "sessions": (
        "A session is one running agent. It registers to get a lease, keeps the lease alive with "
        "heartbeats, and deregisters when it stops. If the lease expires, each of its tasks returns to the "
        "queue and uses up a retry, or fails if it has none left."
    ),
    "tasks": (
        "A task is a unit of work. A producer enqueues it, and a session claims it, then completes or "
        "fails it with the `claim_token`. One session holds a task at a time, and delivery is at least "
        "once."
    ),
    "locks": (
        "A lock gives one owner the use of a named resource for a limited time. Locks are cooperative. "
        "Each new holder gets a greater `fencing_token`."
    ),
    "lessons": "A lesson is a group of tasks with one objective, whose progress you can track.",
    "affinities": (
        "An affinity is a score for how well a session suits a lesson. The session gets that lesson's "
        "tasks sooner."
    ),
    "events": "The ordered history of changes to sessions, tasks, locks and lessons.",
    "cluster": "The status and membership of the Raft cluster behind coordination.",
    "metrics": (
        "A metric is one thing that a pupil did in an app, such as an answer, a hint or a pause. Send "
        "metrics directly, or as xAPI statements or Caliper events."
    ),
    "apps": "Session tokens for pupils' browsers, the state of help requests, and an app's health report.",
    "ratings": "A rating is a pupil's score, from 1 to 5, for one session in an app.",
    "alerts": (
        "An alert is what a teacher sees about an episode of struggle or a help request. Teachers see the "
        "alerts of their own classes."
    ),
    "frustration-events": "A frustration event is the stored record of an episode of struggle, with its evidence.",
    "classrooms": "The live state and statistics of a class. Teachers see their own classes, and admins see all.",
    "students": (
        "One pupil's records. Teachers see the pupils of their classes, and an app's key sees that app's "
        "data. Requests are recorded in the access log."
    ),
}
"""The document's tags, in the order in which a newcomer needs them."""

ENUMS = {
    "AlertSeverityEnum": "How urgent the alert is.",
    "AlertStateEnum": (
        "An alert is open while it is `new`, `acknowledged` or `helping` (a teacher is on the way). The "
        "other states are closed."
    ),
    "AttemptOutcome": (
        "How the attempt ended. `expired`: the claim ran out. `session_lost`: the session failed or its "
        "lease expired. `handed_back`: the session signed off."
    ),
    "DataVersionEnum": "The Caliper version of the events.",
    "FrustrationEventSeverityEnum": "How severe the episode is.",
    "Health": (
        "A session becomes `degraded` and then `unhealthy` as it misses heartbeats. Only a `healthy` "
        "session gets tasks, and a heartbeat restores its health."
    ),
    "HelpStateStateEnum": (
        "`sent`: no teacher has responded yet. `seen`: a teacher has acknowledged it. `coming`: a teacher "
        "is on the way. `done`: the request is closed."
    ),
    "HowEnum": (
        "What the registration did. `new`: created the session. `resumed`: continued a live lease. "
        "`takeover`: granted a new lease on a name whose lease had ended."
    ),
    "KindEnum": (
        "`pause` and `drain`: stop claiming tasks. `resume`: claim tasks again. `cancel_task`: stop "
        "working on `task_id`. `assigned`: a task was pushed to the session."
    ),
    "LessonStatus": (
        "A lesson is `completed` while all the tasks in `tasks_total` have completed or failed, unless it is "
        "`archived`. It is not if it has no tasks, or only cancelled ones. A new or retried task reopens it."
    ),
    "OnDependencyFailureEnum": (
        "What happens if a dependency fails or is cancelled: `fail` fails the task too, and `release` "
        "stops it waiting for that dependency."
    ),
    "Provider": "The model provider behind the agent. It has no effect on scheduling.",
    "ReleasedStatusEnum": "The session's new status.",
    "SessionStatus": (
        "Only `idle` and `busy` (holding tasks) sessions get tasks. `paused`, `draining` and `failed` "
        "sessions must be resumed first, and `offline` ones must register again."
    ),
    "TaskStatus": (
        "A task is `pending` in the queue, `assigned` once claimed and `in_progress` once started. It "
        "finishes as `completed`, `failed` (no more retries) or `cancelled`."
    ),
    "Tier": "The session's tier, which a task can require.",
    "TypeEnum": "The stable code of the error. Branch on this, not on `title` or `detail`.",
}
"""The description of each enumeration by its name in the document, shared by all fields that use it."""

PATH_PARAMETERS = {
    "affinity_id": "The id of the affinity.",
    "alert_id": "The id of the alert.",
    "app_name": "The name of the app, as in its metrics.",
    "classroom_id": "The id of the class.",
    "event_id": "The id of the frustration event.",
    "lesson_id": "The id of the lesson.",
    "name": "The name of the session. It may contain slashes.",
    "node_id": "The id of the member.",
    "request_id": "The id of the help request.",
    "student_id": "The pupil's pseudonym. It may contain slashes.",
    "task_id": "The id of the task.",
}
ABOUT_NEXT = "The URL of the next page, or null on the last page."
ABOUT_PREVIOUS = "The URL of the previous page, or null on the first page."
NOT_FOUND = "`not-found`: the object does not exist, or your key may not see it."


class ProblemSerializer(serializers.Serializer):
    """An error, in the format of RFC 9457. Some errors have further members."""

    type = serializers.ChoiceField(choices=sorted(KINDS))
    title = serializers.CharField(help_text="A short summary, the same for every error of this type.")
    status = serializers.IntegerField(help_text="The HTTP status.")
    detail = serializers.CharField(help_text="What went wrong in this request, for people to read.")
    instance = serializers.CharField(required=False, help_text="The path of the request.")
    errors = inline_serializer(
        "ProblemError",
        {
            "loc": serializers.ListField(
                child=serializers.JSONField(),
                help_text="The path to the error: `body`, `query`, `path` or `header`, then names and indexes.",
            ),
            "msg": serializers.CharField(help_text="What is wrong."),
        },
        many=True,
        required=False,
        help_text="The invalid parts of the request, for a `validation-error`.",
    )
    outcome = serializers.CharField(
        required=False,
        help_text=(
            "For a 503: `unknown` if the request may have been applied, or `stored` if the tasks in "
            "`task_ids` are stored and will be queued."
        ),
    )
    task_ids = serializers.ListField(
        child=serializers.UUIDField(), required=False, help_text="The tasks that are `stored`."
    )
    missing = serializers.ListField(
        child=serializers.CharField(),
        required=False,
        help_text="For a 503: what is down, such as `database`.",
    )
    task_id = serializers.UUIDField(
        required=False, help_text="For a `conflict`: the task in the way, such as one with the same key."
    )
    session_id = serializers.UUIDField(
        required=False, help_text="For a `conflict`: the live session that already has this name."
    )
    depends_on = serializers.UUIDField(
        required=False, help_text="The dependency that is unknown, or that must be retried first."
    )


IDEMPOTENCY_KEY = OpenApiParameter(
    "Idempotency-Key",
    {"type": "string", "minLength": 1, "maxLength": 255, "pattern": "^[!-~]+$"},
    OpenApiParameter.HEADER,
    description=(
        "A unique value, such as a UUID, that makes the request safe to retry for 24 hours. Send "
        "the same value and body with each retry."
    ),
)
LIST_PARAMETERS = (
    OpenApiParameter(
        "limit",
        {"type": "integer", "minimum": 1, "maximum": LIMIT_MAX, "default": LIMIT_DEFAULT},
        description="The maximum number of results in a page.",
    ),
    OpenApiParameter(
        "cursor",
        OpenApiTypes.STR,
        description="The position of a page, as it appears in the `next` or `previous` URL.",
    ),
)
READ_PARAMETERS = (
    OpenApiParameter(
        "consistency",
        OpenApiTypes.STR,
        enum=["replica", "linearizable"],
        description=(
            "`replica`, the default, may lag slightly. `linearizable` waits until the response "
            "reflects every write acknowledged before this request."
        ),
    ),
    OpenApiParameter(
        "min_index",
        {"type": "integer", "minimum": 0},
        description=(
            "Waits until the response reflects this revision, or returns 503 after five seconds. Pass "
            "the `X-Raft-Index` of a write to read your own write."
        ),
    ),
)
RATE_HEADERS = {
    "RateLimit": "The requests remaining (`r`), and the seconds until the limit resets (`t`).",
    "RateLimit-Policy": "The limit: `q` requests in `w` seconds.",
}
MEANINGS = {
    400: "`validation-error`: the request is invalid. Correct what `errors` lists.",
    401: "`not-authenticated`: the key is missing, invalid, expired or revoked.",
    403: "`permission-denied`: the key lacks the required scope, or may not make this request.",
    413: "`payload-too-large`: the body is over 5 MiB or has too many items. Split it up.",
    415: "`unsupported-media-type`: the `Content-Type` or `Content-Encoding` is not supported.",
    422: "`idempotency-mismatch`: the `Idempotency-Key` was used with a different body. Use a new key.",
    429: "`rate-limited`: too many requests. Retry after `Retry-After`.",
    503: (
        "`no-leader` or `overloaded`: retry after `Retry-After`. A write may have taken effect, so send "
        "the same `Idempotency-Key`."
    ),
}
"""The errors that operations share. An operation describes its 404, 409 and 412 itself."""


def describes(
    *,
    tag: str,
    summary: str,
    about: str,
    request: Any = None,
    answers: dict[Any, Any] | None = None,
    parameters: Iterable[OpenApiParameter] = (),
    errors: Mapping[int, str] | None = None,
    operation_id: str | None = None,
    reads_coordination: bool = False,
    **more: Any,
) -> Any:
    """Return a decorator that documents an endpoint method's request, responses and errors.

    Every operation gets 400, 401, 403, 429 and 503, and `EndpointSchema` adds the errors of writes. `errors`
    adds or replaces descriptions by status. Each should give the cause and what the client should do.
    """
    meanings = {status: MEANINGS[status] for status in (400, 401, 403, 429, 503)} | dict(errors or {})
    responses: dict[Any, Any] = {
        status: answer
        if answer is not None
        else OpenApiResponse(description="Success. The response has no body.")
        for status, answer in (answers or {}).items()
    }
    for status, meaning in sorted(meanings.items()):
        responses[(status, MEDIA_TYPE)] = OpenApiResponse(ProblemSerializer, description=meaning)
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
    """Return the query parameters of a filter set."""
    return [
        OpenApiParameter(
            name,
            _filter_type(filter_),
            description=str(filter_.extra.get("help_text", "")),
            enum=_filter_values(filter_),
        )
        for name, filter_ in filterset.base_filters.items()
    ]


def list_parameters(filterset: type[FilterSet], orderings: Sequence[str]) -> list[OpenApiParameter]:
    """Return the filter, ordering and paging parameters of a list."""
    return [*filter_parameters(filterset), *page_parameters(orderings)]


def page_parameters(orderings: Sequence[str]) -> list[OpenApiParameter]:
    """Return the parameters that `pagination.page` reads. The first of `orderings` is the default."""
    names = sorted({name.lstrip("-") for name in orderings})
    ordering = OpenApiParameter(
        "ordering",
        {
            "type": "string",
            "enum": [sign + name for name in names for sign in ("", "-")],
            "default": orderings[0],
        },
        description="The field to sort by. Prefix it with `-` for descending order.",
    )
    return [*LIST_PARAMETERS, ordering]


def answer_header(name: str, about: str, *statuses: int) -> OpenApiParameter:
    """Describe a response header for `statuses`. List the result among the operation's parameters."""
    return OpenApiParameter(
        name, OpenApiTypes.STR, OpenApiParameter.HEADER, description=about, response=list(statuses)
    )


def help_texts(**texts: str) -> dict[str, dict[str, str]]:
    """Return `extra_kwargs` that set the help text of a ModelSerializer's fields."""
    return {name: {"help_text": text} for name, text in texts.items()}


def page_of(serializer: type[serializers.Serializer]) -> Any:
    """Return a serializer that documents a page of `serializer` rows."""
    name = serializer.__name__.removesuffix("Serializer")
    return inline_serializer(
        f"{name}Page",
        {
            "next": serializers.URLField(allow_null=True, help_text=ABOUT_NEXT),
            "previous": serializers.URLField(allow_null=True, help_text=ABOUT_PREVIOUS),
            "results": serializer(many=True),
        },
    )


def one_or_many(serializer: type[serializers.Serializer], *others: type[serializers.Serializer]) -> Any:
    """Document a body that is one object, a list of such objects, or one of `others`."""
    name = serializer.__name__.removesuffix("Serializer")
    return PolymorphicProxySerializer(
        component_name=f"{name}OrList",
        serializers=[serializer, serializer(many=True), *others],
        resource_type_field_name=None,
        many=False,
    )


def lines_of(answer: type[serializers.Serializer]) -> serializers.BaseSerializer:
    """Document a batch response, in which each line is either an `answer` or a problem."""

    def get_fields(self: serializers.Serializer) -> dict[str, serializers.Field]:
        fields = (
            {"state": serializers.CharField(help_text="The status of the task or session.")}
            | ProblemSerializer().get_fields()
            | answer.get_fields(self)
        )
        del fields["instance"]
        for field in fields.values():
            field.required = field.read_only = False
        return fields | {"status": serializers.IntegerField(help_text="The HTTP status of this item.")}

    doc = (
        "The result for one item of a batch: the fields of the object if it succeeded, or else of the error."
    )
    name = answer.__name__.removesuffix("Serializer")
    line = type(f"{name}LineSerializer", (answer,), {"__doc__": doc, "get_fields": get_fields})
    return line(many=True)


def one_or_lines(serializer: type[serializers.Serializer]) -> Any:
    """Document a response that is either one object or the lines of a batch."""
    name = serializer.__name__.removesuffix("Serializer")
    return PolymorphicProxySerializer(
        component_name=f"{name}OrLines",
        serializers=[serializer, lines_of(serializer)],
        resource_type_field_name=None,
        many=False,
    )


def _filter_type(filter_: django_filters.Filter) -> Any:
    if isinstance(filter_, Flag):
        return OpenApiTypes.BOOL
    if isinstance(filter_, django_filters.UUIDFilter):
        return OpenApiTypes.UUID
    if isinstance(filter_, django_filters.NumberFilter):
        return {"type": "integer"} | _renamed(filter_, min_value="minimum", max_value="maximum")
    if isinstance(filter_, django_filters.IsoDateTimeFilter):
        return OpenApiTypes.DATETIME
    if isinstance(filter_, django_filters.CharFilter):
        return {"type": "string", "minLength": 1} | _renamed(filter_, max_length="maxLength")
    return OpenApiTypes.STR


def _renamed(filter_: django_filters.Filter, **names: str) -> dict[str, Any]:
    """Return a filter's bounds under their JSON Schema names."""
    return {theirs: filter_.extra[ours] for ours, theirs in names.items() if ours in filter_.extra}


def _filter_values(filter_: django_filters.Filter) -> list[str] | None:
    choices = filter_.extra.get("choices")
    return [value for value, _ in choices] if choices and not isinstance(filter_, Flag) else None


class EndpointSchema(AutoSchema):
    """The schema generator that adds what an `Endpoint` class declares: scopes and idempotency."""

    def get_operation(self, *args: Any, **kwargs: Any) -> dict[str, Any] | None:
        """Return the operation, adding the required scopes and the errors common to writes."""
        operation = super().get_operation(*args, **kwargs)
        if operation is None:
            return None
        scopes = " or ".join(f"`{scope}`" for scope in self.view.scopes[self.method])
        operation["description"] += f"\n\nRequires the scope {scopes}."
        # This includes writes that take no body: with an Idempotency-Key, any body is read and compared.
        if self.method in UNSAFE:
            answers = operation["responses"]
            for status in (413, 415, 422):
                answers.setdefault(str(status), answers["400"] | {"description": MEANINGS[status]})
        return operation

    def get_override_parameters(
        self,
    ) -> list[OpenApiParameter | serializers.Serializer | type[serializers.Serializer]]:
        """Add the Idempotency-Key header to writes that support it."""
        is_keyed = self.method in UNSAFE and getattr(self.view, "is_idempotent", False)
        return [IDEMPOTENCY_KEY] if is_keyed else []

    def _get_request_body(self, direction: Direction = "request") -> dict[str, Any] | None:
        """Also document the body of a DELETE, which OpenAPI 3.1 allows but drf-spectacular omits."""
        if self.method != "DELETE":
            return super()._get_request_body(direction)
        self.method = "POST"
        try:
            return super()._get_request_body(direction)
        finally:
            self.method = "DELETE"


class StrictBody(OpenApiSerializerExtension):
    """The extension which documents that a `StrictSerializer` rejects unknown fields, and where it takes null."""

    target_class = "gaia_site.api.endpoint.StrictSerializer"
    match_subclasses = True

    def map_serializer(self, auto_schema: AutoSchema, direction: Direction) -> dict[str, Any]:
        """Return the default schema, for requests with the nullable fields and `additionalProperties: false`."""
        serializer = deepcopy(self.target)  # which also drops `partial`: a PATCH can have required fields
        if direction == "request":
            for name in serializer.omitted_if_null:
                serializer.fields[name].allow_null = True
        shape = auto_schema._map_serializer(serializer, direction, bypass_extensions=True)  # noqa: SLF001  as documented
        return shape | {"additionalProperties": False} if direction == "request" else shape


class KeyScheme(OpenApiAuthenticationExtension):
    """The security scheme for API keys and session tokens."""

    target_class = "gaia_site.keys.authentication.KeyAuthentication"
    name = "key"

    def get_security_definition(self, auto_schema: AutoSchema) -> dict[str, Any]:
        """Describe Bearer authentication."""
        return {"type": "http", "scheme": "bearer", "bearerFormat": "API key"}


class BrowserScheme(OpenApiAuthenticationExtension):
    """The security scheme for browser logins."""

    target_class = "gaia_site.keys.authentication.BrowserAuthentication"
    name = "browser"

    def get_security_definition(self, auto_schema: AutoSchema) -> dict[str, Any]:
        """Describe Django's session cookie. Writes also need the CSRF token."""
        return {"type": "apiKey", "in": "cookie", "name": settings.SESSION_COOKIE_NAME}


def complete(result: dict[str, Any], generator: Any, request: Any, public: Any) -> dict[str, Any]:
    """Finish the document: add headers, describe enumerations and path parameters, and fix any-value fields."""
    for name, shape in result.get("components", {}).get("schemas", {}).items():
        if name in ENUMS:
            shape["description"] = ENUMS[name]
        for field_schema in shape.get("properties", {}).values():
            # Null matches both alternatives, so a validator would reject it under `oneOf`.
            if field_schema.get("oneOf") == [{}, {"type": "null"}]:
                del field_schema["oneOf"]
    for path, item in result.get("paths", {}).items():
        for verb, operation in item.items():
            if isinstance(operation, dict) and "responses" in operation:
                _require_body(operation)
                _describe_path(operation)
                _add_headers(path, verb, operation)
    return result


def _require_body(operation: dict[str, Any]) -> None:
    """Mark a `one_or_many` body as required, which drf-spectacular cannot infer."""
    body = operation.get("requestBody", {})
    shape = body.get("content", {}).get("application/json", {}).get("schema", {})
    if shape.get("$ref", "").endswith("OrListRequest"):
        body["required"] = True


def _describe_path(operation: dict[str, Any]) -> None:
    for parameter in operation.get("parameters", ()):
        if parameter["in"] == "path" and parameter["name"] in PATH_PARAMETERS:
            parameter.setdefault("description", PATH_PARAMETERS[parameter["name"]])


def _add_headers(path: str, verb: str, operation: dict[str, Any]) -> None:
    is_write = verb.upper() in UNSAFE
    for status, answer in operation["responses"].items():
        headers = answer.setdefault("headers", {})
        if status in ("429", "503"):
            headers["Retry-After"] = {
                "description": "Seconds to wait before retrying.",
                "schema": {"type": "integer"},
            }
        if status not in ("401", "413", "415"):
            for name, about in RATE_HEADERS.items():
                headers[name] = {"description": about, "schema": {"type": "string"}}
        # A write's rejection is also stored for its Idempotency-Key, and has a revision if it came from the
        # log.
        is_outcome = status.startswith("2") or (is_write and status in ("400", "404", "409", "412"))
        if is_write and is_outcome:
            headers["Idempotent-Replayed"] = {
                "description": "`true` if this is the stored response to an earlier request.",
                "schema": {"type": "string"},
            }
        if not path.startswith("/api/v1/usability") and (is_outcome or status == "404"):
            headers["X-Raft-Index"] = {
                "description": "The revision that this response reflects. Pass it as `min_index`.",
                "schema": {"type": "integer"},
            }
