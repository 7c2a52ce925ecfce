"""The Django view for metrics ingest, which also defines the endpoint's OpenAPI description.

It validates like the hot route but writes directly, without the ingest buffer. In a running site, the hot
route serves these requests before Django sees them.
"""

import datetime as dt
from collections.abc import Mapping
from dataclasses import replace
from typing import IO, Any, ClassVar

from drf_spectacular.types import OpenApiTypes
from drf_spectacular.utils import OpenApiParameter, OpenApiResponse
from rest_framework import serializers
from rest_framework.parsers import BaseParser
from rest_framework.request import Request, is_form_media_type
from rest_framework.response import Response

from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.parsers import JSONWhateverIsAccepted, read
from gaia_site.api.schema import describes, one_or_many
from usability.api.endpoint import UsabilityEndpoint
from usability.api.fields import ABOUT_APP_NAME, IdField, PseudonymField
from usability.ingest import direct, health
from usability.ingest.decode import BATCH_ID_LIMIT, METRIC_TYPES, Rules
from usability.ingest.endpoint import decode_body, is_validate_only, owner_of
from usability.ingest.repeats import Outcome, first_delivery, may_have_passed
from usability.services.metrics import own_types


class MetadataSerializer(StrictSerializer):
    """Optional details of a metric. No other keys are accepted, and none takes free text."""

    item = IdField(max_length=100, required=False, help_text="The id of the exercise or question.")
    skill = IdField(max_length=100, required=False, help_text="The id of the skill that the item practises.")
    element = IdField(max_length=100, required=False, help_text="The id of the control that was clicked.")
    correct = serializers.BooleanField(
        required=False,
        help_text=(
            "Whether an `answer` or a `completion` was right. For an answer, it overrides `metric_value`."
        ),
    )
    similar = serializers.BooleanField(
        required=False, help_text="Whether an `answer` is nearly the same as the previous one."
    )
    is_bottom = serializers.BooleanField(
        required=False, help_text="Whether a `hint` is the last one for its item."
    )
    late = serializers.BooleanField(
        required=False, help_text="Marks a metric that is sent late. It is stored but raises no signals."
    )
    hint_level = serializers.FloatField(
        min_value=0, required=False, help_text="The level of a hint. Stored, but not used by detection."
    )
    attempt = serializers.FloatField(
        min_value=0,
        required=False,
        help_text="The number of this attempt at the item. Stored, but not used by detection.",
    )
    duration_ms = serializers.FloatField(
        min_value=0,
        required=False,
        help_text="How long the pupil spent on the answer or hint, in milliseconds.",
    )
    bucket_ms = serializers.FloatField(
        min_value=0,
        required=False,
        help_text="The period that a count covers, in milliseconds. Stored, but not used by detection.",
    )
    age_ms = serializers.FloatField(
        min_value=0,
        required=False,
        help_text=(
            "How long before sending it happened, in milliseconds. It dates a metric without a `timestamp`."
        ),
    )
    seq = serializers.FloatField(
        min_value=0,
        required=False,
        help_text="A sequence number of your own. Stored, but not used by detection.",
    )
    sdk = serializers.CharField(
        max_length=32, required=False, help_text="The version of the sending library, such as `1.4.2`."
    )


class NewMetricSerializer(StrictSerializer):
    """One thing that a pupil did in an app. An id consists of ASCII letters, digits and `. _ : / -`."""

    student_id = PseudonymField()
    app_name = IdField(max_length=50, help_text=ABOUT_APP_NAME)
    metric_type = IdField(
        max_length=100,
        help_text=f"One of {', '.join(f'`{name}`' for name in sorted(METRIC_TYPES))}, or a type registered for the app.",
    )
    metric_value = serializers.FloatField(
        help_text=(
            "Depends on the type. `answer`: 1 for right, 0 for wrong. `hint`: its level. "
            "`help_request`: 1 to ask, 0 to withdraw. `hesitation` and `pause`: seconds. "
            "`completion`, `focus`, `blur` and `navigation`: 1; a `completion` of 0 is still a completion. "
            "`mouse_movement`: pixels since the last report. Other built-in types: the count since the last report."
        )
    )
    timestamp = serializers.DateTimeField(
        required=False,
        allow_null=True,
        help_text=(
            "When it happened, with a UTC offset, from 7 days before receipt to 5 minutes after. "
            "Defaults to the time of receipt, less `metadata.age_ms`. A metric that arrives more than "
            "ten minutes late is stored but raises no signals."
        ),
    )
    session_id = IdField(
        max_length=100,
        required=False,
        allow_null=True,
        help_text="Your id for the pupil's session in the app, of up to 100 characters.",
    )
    metadata = MetadataSerializer(
        required=False, allow_null=True, help_text="Details such as the item and skill."
    )


class BatchSerializer(StrictSerializer):
    """An envelope of metrics, which makes retries safe and corrects for the sender's clock."""

    batch_id = IdField(
        max_length=BATCH_ID_LIMIT,
        required=False,
        allow_null=True,
        help_text=(
            "A new id for each batch. Send the same one when you retry. It is remembered for at least "
            "24 hours."
        ),
    )
    sent_at = serializers.DateTimeField(
        required=False,
        allow_null=True,
        help_text=(
            "The time on the sender's clock when this request is sent, used to correct the "
            "timestamps. Set it afresh for each retry."
        ),
    )
    metrics = NewMetricSerializer(many=True, help_text="Up to 5,000 metrics.")


class RejectedMetricSerializer(serializers.Serializer):
    """A metric or event that was rejected."""

    index = serializers.IntegerField(help_text="Its position in the batch, counting from 0.")
    loc = serializers.ListField(
        child=serializers.JSONField(),
        help_text='The path to the error, such as `["body", 1, "metric_value"]`.',
    )
    msg = serializers.CharField(help_text="What is wrong.")


class StoredSerializer(serializers.Serializer):
    """The outcome of a batch of metrics."""

    accepted = serializers.IntegerField(help_text="The number of valid metrics.")
    rejected = RejectedMetricSerializer(many=True, help_text="The invalid metrics, which were not stored.")
    duplicate = serializers.BooleanField(
        help_text="True if this `batch_id` was already received, so nothing was stored again."
    )
    help_requests = serializers.ListField(
        child=serializers.UUIDField(),
        required=False,
        help_text=(
            "The ids of the help requests in the batch, for polling their state. Omitted if there are none."
        ),
    )


class BytesParser(BaseParser):
    """A parser that returns the decompressed body as bytes, for the view to decode."""

    media_type = "*/*"

    def parse(
        self, stream: IO[bytes], media_type: str | None, parser_context: Mapping[str, Any] | None
    ) -> Any:
        """Return the body, and keep it on the request for the idempotency check."""
        request = (parser_context or {})["request"]
        request.json_bytes = read(stream, request)
        return request.json_bytes


class AnyBody(JSONWhateverIsAccepted):
    """Content negotiation that accepts any media type and leaves the view to reject unsupported ones."""

    def select_parser(self, request: Request, parsers: list[BaseParser]) -> BaseParser | None:
        """Return the only parser, or None for a form, in which Django looks for a login's CSRF token."""
        return None if is_form_media_type(request.content_type) else parsers[0]


class Metrics(UsabilityEndpoint):
    """The endpoint to which apps send metrics."""

    scopes = {"POST": ("metrics:write",)}
    is_open_to_pages = True
    parser_classes: ClassVar[list[type[BaseParser]]] = [BytesParser]
    content_negotiation_class = AnyBody

    @describes(
        tag="metrics",
        summary="Send metrics",
        about=(
            "Stores up to 5,000 metrics and passes them to detection. The response is 202 once they "
            "are committed to the database. An invalid metric does not fail its batch: it is listed "
            "in `rejected`, and the others are stored.\n\n"
            "The body is one metric, a list, an envelope `{batch_id, sent_at, metrics}`, or NDJSON "
            "(`application/x-ndjson`). For `navigator.sendBeacon`, send JSON as `text/plain` and the "
            "key as `?key=`.\n\n"
            "To make retries safe, use the envelope, and retry with the same `batch_id` and a new "
            "`sent_at`. Do not add an `Idempotency-Key`: the changed body would return 422."
        ),
        request={
            "application/json": one_or_many(NewMetricSerializer, BatchSerializer),
            "application/x-ndjson": OpenApiTypes.STR,
            "text/plain": OpenApiTypes.STR,
        },
        answers={
            202: StoredSerializer,
            200: OpenApiResponse(StoredSerializer, "With `validate_only`: nothing was stored."),
        },
        errors={
            413: (
                "`payload-too-large`: the batch has more than 5,000 metrics, or the body is over 5 MiB "
                "(64 KiB with a session token). Split it up."
            ),
            503: (
                "`overloaded`: the buffer is full or the database is unavailable. Retry with the same "
                "`batch_id` after `Retry-After`."
            ),
        },
        parameters=[
            OpenApiParameter(
                "validate_only",
                OpenApiTypes.BOOL,
                description="If true, validates the batch without storing it, and returns 200.",
            ),
            OpenApiParameter(
                "key",
                OpenApiTypes.STR,
                description=(
                    "A session token, or an API key whose only scope is `metrics:write`, for clients that "
                    "cannot set the `Authorization` header."
                ),
            ),
        ],
        operation_id="send_metrics",
    )
    def post(self, request: Request) -> Response:
        """Store the valid metrics and return 202, or with `validate_only` just validate and return 200."""
        self.only("validate_only", "key")
        validate_only = is_validate_only(request.query_params.get("validate_only"))
        received_at = dt.datetime.now(tz=dt.UTC)
        rules = Rules(self.caller.app_name, self.caller.student_id, own_types)
        media_type = (request.content_type or "").partition(";")[0].strip().lower()
        body = request.data or b""  # DRF calls no parser for an empty body, and returns an empty mapping
        decoded = decode_body(media_type, body, received_at=received_at, rules=rules)
        outcome, is_duplicate = Outcome.of(decoded), False
        if not validate_only:
            scope = f"b:{owner_of(self.caller)}"
            help_ids = (
                direct.store_once(decoded, scope=scope, received_at=received_at) if decoded.metrics else None
            )
            if help_ids is not None:
                outcome = replace(outcome, help_ids=help_ids)
            elif decoded.batch_id and (decoded.metrics or may_have_passed(decoded.rejected)):
                first = first_delivery((scope, decoded.batch_id), outcome)
                is_duplicate = first is not None or bool(decoded.metrics)
                if first is not None:
                    outcome = first.outcome
        if not validate_only and not is_duplicate:
            health.count(decoded, {}, app_name=self.caller.app_name, received_at=received_at)
        return Response(outcome.as_json(is_duplicate=is_duplicate), status=200 if validate_only else 202)
