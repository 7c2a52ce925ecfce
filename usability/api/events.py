"""Endpoints for listing, acknowledging and resolving frustration events."""

import uuid

import django_filters
from django.db.models import QuerySet
from rest_framework.request import Request
from rest_framework.response import Response

from gaia_site.api.fields import Flag, choices_filter
from gaia_site.api.pagination import filtered, page
from gaia_site.api.schema import NOT_FOUND, describes, list_parameters, page_of
from usability import access, services
from usability.api.endpoint import EmptySerializer, UsabilityEndpoint
from usability.api.rows import FrustrationEventSerializer
from usability.kinds import EventSeverity
from usability.models import FrustrationEvent
from usability.querysets import OPEN_EVENT

TAG = "frustration-events"
ORDERINGS = ("-detected_at", "created_at")


class EventFilter(django_filters.FilterSet):
    """The query filters of the event list."""

    severity = choices_filter(EventSeverity, help_text="Only events of this severity.")
    app_name = django_filters.CharFilter(max_length=100, help_text="Only events in this app.")
    student_id = django_filters.CharFilter(
        field_name="student_id", max_length=100, help_text="Only events of the pupil with this pseudonym."
    )
    event_type = django_filters.CharFilter(
        max_length=100, help_text="Only events of this signal family, such as `accuracy` or `pause`."
    )
    classroom_id = django_filters.UUIDFilter(
        field_name="classroom_id", help_text="Only events in this class."
    )
    unresolved = Flag(
        method="filter_unresolved",
        help_text=(
            "If true, only events that have neither ended nor been resolved. If false, only the others."
        ),
    )
    since = django_filters.IsoDateTimeFilter(
        field_name="detected_at", lookup_expr="gte", help_text="Only events detected at or after this time."
    )
    until = django_filters.IsoDateTimeFilter(
        field_name="detected_at", lookup_expr="lt", help_text="Only events detected before this time."
    )

    class Meta:
        model = FrustrationEvent
        fields: tuple[str, ...] = ()

    def filter_unresolved(self, rows: QuerySet, _name: str, wanted: bool) -> QuerySet:  # noqa: FBT001 - as django-filter calls it
        """Keep the open events if `wanted`, and otherwise all the others.

        Checking `resolved_at` would not be enough: an episode whose state was lost has ended without being
        resolved.
        """
        return rows.filter(OPEN_EVENT if wanted else ~OPEN_EVENT)


class FrustrationEvents(UsabilityEndpoint):
    """The frustration events that the caller may see."""

    scopes = {"GET": ("metrics:read", "teacher", "admin")}

    @describes(
        tag=TAG,
        summary="List frustration events",
        about=(
            "Returns a page of the frustration events that your key may see, newest first by default. "
            "Events of the comparison baseline are listed only with `event_type=reference`."
        ),
        answers={200: page_of(FrustrationEventSerializer)},
        parameters=list_parameters(EventFilter, ORDERINGS),
        operation_id="list_frustration_events",
    )
    def get(self, request: Request) -> Response:
        """Return a page of events, newest first by default."""
        visible = access.visible_events(self.caller)
        if "event_type" not in request.query_params:
            visible = visible.without_reference()
        rows: QuerySet[FrustrationEvent] = filtered(EventFilter, request.query_params, visible)
        found = page(request, rows, orderings=ORDERINGS)
        self.looked_at("list_frustration", *(event.student_id for event in found.rows))
        return Response(found.as_json(FrustrationEventSerializer(found.rows, many=True).data))


class AcknowledgeEvent(UsabilityEndpoint):
    """The action that marks an event as seen."""

    scopes = {"POST": ("teacher", "admin")}

    @describes(
        tag=TAG,
        summary="Acknowledge a frustration event",
        about=(
            "Records that a teacher has seen the event. Only the first acknowledgement is kept, so it "
            "is safe to repeat."
        ),
        request=EmptySerializer,
        answers={200: FrustrationEventSerializer},
        errors={404: NOT_FOUND},
        operation_id="acknowledge_frustration_event",
    )
    def post(self, request: Request, event_id: uuid.UUID) -> Response:
        """Acknowledge the event and return it."""
        self.only()
        self.body(EmptySerializer)
        return Response(
            FrustrationEventSerializer(services.acknowledge_event(event_id, who=self.caller)).data
        )


class ResolveEvent(UsabilityEndpoint):
    """The action that marks an event as resolved by a person."""

    scopes = {"POST": ("teacher", "admin")}

    @describes(
        tag=TAG,
        summary="Resolve a frustration event",
        about=(
            "Marks the event as resolved, and as acknowledged if it was not already. It is safe to "
            "repeat. This request does not close the event's alert; resolve that separately."
        ),
        request=EmptySerializer,
        answers={200: FrustrationEventSerializer},
        errors={404: NOT_FOUND},
        operation_id="resolve_frustration_event",
    )
    def post(self, request: Request, event_id: uuid.UUID) -> Response:
        """Resolve the event and return it."""
        self.only()
        self.body(EmptySerializer)
        return Response(FrustrationEventSerializer(services.resolve_event(event_id, who=self.caller)).data)
