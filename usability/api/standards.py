"""Endpoints that accept two standard formats as sources of metrics: xAPI statements and Caliper events."""

from typing import Any, ClassVar

from django.conf import settings
from django.http import HttpRequest
from django.http.response import HttpResponseBase
from drf_spectacular.types import OpenApiTypes
from drf_spectacular.utils import OpenApiParameter, OpenApiResponse
from rest_framework import serializers
from rest_framework.parsers import BaseParser
from rest_framework.request import Request
from rest_framework.response import Response

from gaia_site.api.hot import began_at
from gaia_site.api.schema import answer_header, describes
from gaia_site.problems import FieldError, Problem, invalid, validation
from usability.api.endpoint import UsabilityEndpoint
from usability.api.metrics import AnyBody, BytesParser, RejectedMetricSerializer
from usability.ingest.adapters.caliper import VERSIONS
from usability.services.caliper import record_envelope
from usability.xapi import processing, receiving, versions
from usability.xapi.resources.statements import Statements
from usability.xapi.values import InvalidValue
from usability.xapi.versions import Version


class EnvelopeSerializer(serializers.Serializer):
    """A Caliper 1.2 envelope."""

    sensor = serializers.CharField(help_text="The IRI of the sending sensor.")
    sendTime = serializers.DateTimeField(  # noqa: N815
        help_text=(
            "The time on the sender's clock when the envelope is sent, used to correct each `eventTime`."
        )
    )
    dataVersion = serializers.ChoiceField(choices=VERSIONS)  # noqa: N815
    data = serializers.ListField(child=serializers.JSONField(), help_text="Up to 5,000 Caliper events.")


class TakenEventsSerializer(serializers.Serializer):
    """The outcome of a Caliper envelope."""

    accepted = serializers.IntegerField(help_text="The number of events that became a metric or a rating.")
    rejected = RejectedMetricSerializer(
        many=True, help_text="The events that were not stored, each with the reason."
    )
    duplicate = serializers.BooleanField(
        help_text="True if all accepted events were already received, so nothing was stored again."
    )


class StandardEndpoint(UsabilityEndpoint):
    """The base view for an endpoint that takes metrics in a standard format."""

    scopes = {"POST": ("metrics:write",)}

    def handle_exception(self, exc: Exception) -> HttpResponseBase:
        """Count a refusal of the request or a failure to store it, even one in the check of the key."""
        # Not `self.caller`, which would authenticate a rejected credential again and raise.
        receiving.count_failure(exc, getattr(self.request, "_auth", None))
        return super().handle_exception(exc)


class XapiStatements(StandardEndpoint):
    """An alias of /xapi/statements at which a POST with a Bearer key follows the API's conventions."""

    parser_classes: ClassVar[list[type[BaseParser]]] = [BytesParser]
    content_negotiation_class = AnyBody

    def dispatch(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Delegate GET, HEAD, PUT and Basic-authenticated requests to the record store, if it is enabled."""
        is_basic = request.headers.get("Authorization", "").lower().startswith("basic ")
        if settings.GAIA.xapi_lrs_enabled and (is_basic or request.method in {"GET", "HEAD", "PUT"}):
            return Statements.as_view()(request)
        return super().dispatch(request, *args, **kwargs)

    @describes(
        tag="metrics",
        summary="Send xAPI statements",
        about=(
            "Stores one xAPI 1.0.3 or 2.0 statement, or a list of up to 500, and returns their ids. "
            "Either all are stored or none. Give each statement an `id`, which makes it safe to send again: "
            "one without is stored anew each time. Send attachments as `multipart/mixed`.\n\n"
            "The `X-Gaia-Metrics` response header says how many statements became metrics, and why "
            "any others did not.\n\n"
            "The full learning record store is at `/xapi/`. Its `GET` and `PUT` of statements, and "
            "HTTP Basic authentication, also work at this path. With `XAPI_LRS_ENABLED=false` none of these exist: "
            "only the metrics are kept, and an id that was seen in the last 48 hours is skipped, never a 409."
        ),
        request={"application/json": OpenApiTypes.ANY, "multipart/mixed": OpenApiTypes.BINARY},
        answers={
            200: OpenApiResponse(
                serializers.ListSerializer(child=serializers.UUIDField()), "The ids of the statements."
            )
        },
        parameters=[
            OpenApiParameter(
                versions.HEADER,
                OpenApiTypes.STR,
                OpenApiParameter.HEADER,
                enum=versions.SUPPORTED,
                description="The xAPI version of the statements. Defaults to 2.0.0.",
            ),
            answer_header(versions.HEADER, "The xAPI version of this response.", 200),
            answer_header(
                receiving.METRICS,
                "How many new statements became metrics, and why others did not, such as `stored=2, too_old=1`.",
                200,
            ),
        ],
        errors={
            409: (
                "`conflict`: a statement's id is already taken by a different statement. Nothing was "
                "stored. Use a new id."
            )
        },
        operation_id="send_xapi_statements",
    )
    def post(self, request: Request) -> Response:
        """Store the statements and return their ids."""
        self.only()
        requested = request.headers.get(versions.HEADER)
        version = Version.V2 if requested is None else versions.parse_version(requested)
        if version is None:
            raise invalid(("header", versions.HEADER), f"must be one of {', '.join(versions.SUPPORTED)}")
        sender = receiving.sender_of(self.caller, request.build_absolute_uri("/xapi/"), version)
        try:
            # For an empty body DRF skips the parser, so `request.data` is not bytes.
            body = processing.body_of(request.headers.get("Content-Type", ""), request.data or b"")
        except InvalidValue as wrong:
            if wrong.loc[:1] == ("header",):
                raise Problem("unsupported-media-type", f"Content-Type: {wrong.msg}.") from wrong
            raise validation([FieldError(wrong.loc, wrong.msg)]) from wrong
        found = receiving.receive(body, sender, request._request)  # noqa: SLF001  DRF has no other name for it
        headers = {versions.HEADER: version.value, **receiving.headers_of(found)}
        return Response(found.ids, headers=headers)


class CaliperEvents(StandardEndpoint):
    """The endpoint to which Caliper sensors send events."""

    @describes(
        tag="metrics",
        summary="Send Caliper events",
        about=(
            "Converts the events in a Caliper 1.2 envelope. Those that detection can use become "
            "metrics, and a ranking becomes a rating. All others are listed in `rejected` and are not "
            "stored. An event that is sent again within 48 hours, in any envelope, is stored once."
        ),
        request=EnvelopeSerializer,
        answers={202: TakenEventsSerializer},
        operation_id="send_caliper_events",
    )
    def post(self, request: Request) -> Response:
        """Store the envelope's events, and return 202 once they are durable."""
        self.only()
        try:
            recorded = record_envelope(
                request.data,
                app_name=self.caller.app_name,
                received_at=began_at(request),
                committed=receiving.publisher_for(request._request),  # noqa: SLF001  DRF has no other name for it
            )
        except InvalidValue as wrong:
            raise validation([FieldError(wrong.loc, wrong.msg)]) from wrong
        answer = {
            "accepted": recorded.accepted,
            "rejected": [one.as_json() for one in recorded.rejected],
            "duplicate": recorded.duplicate,
        }
        return Response(answer, status=202)
