"""Endpoints for the caller's classrooms: statistics, live state, snapshots and struggling students."""

import datetime as dt
import uuid

from drf_spectacular.utils import OpenApiParameter
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from gaia_site.api.pagination import LIMIT_MAX, page
from gaia_site.api.rows import RowSerializer
from gaia_site.api.schema import NOT_FOUND, describes, help_texts, page_of, page_parameters
from usability import access, selectors
from usability.api.endpoint import APP_NAME, SINCE, UNTIL, UsabilityEndpoint, results
from usability.api.fields import serializer_for
from usability.models import ClassroomMetricsSnapshot
from usability.selectors.shapes import ClassCard, ClassroomMetrics, LiveClass, Struggling

TAG = "classrooms"
ORDERINGS = ("name",)
SNAPSHOT_ORDERINGS = ("window_start",)
READERS = ("teacher", "admin")
METRICS_SPAN = dt.timedelta(hours=1)

ClassroomSerializer = serializer_for(ClassCard, name="Classroom")
ClassroomMetricsSerializer = serializer_for(ClassroomMetrics)
LiveClassSerializer = serializer_for(LiveClass)
StrugglingSerializer = serializer_for(Struggling)


class SnapshotSerializer(RowSerializer):
    """A summary of what one class did in one app in five minutes. A rate with nothing to count is null."""

    classroom_id = serializers.UUIDField()

    class Meta:
        model = ClassroomMetricsSnapshot
        fields = (
            "id",
            "classroom_id",
            "app_name",
            "window_start",
            "window_end",
            "student_count",
            "active_count",
            "struggling_student_count",
            "average_frustration_level",
            "average_satisfaction_rating",
            "error_rate",
            "correction_rate",
            "hint_rate",
            "completion_rate",
            "snapshot_data",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            student_count="The number of pupils enrolled.",
            active_count="The number of pupils who sent a metric in the window.",
            struggling_student_count="The number of pupils with an episode that was open in the window.",
            average_frustration_level=(
                "The mean of each pupil's highest severity, from 0 (no signal) to 4 (critical), over the "
                "pupils who were active or had a signal."
            ),
            average_satisfaction_rating="The mean of the ratings given in the window, from 1 to 5.",
            error_rate="Wrong answers as a share of all answers, from 0 to 1.",
            correction_rate="Backspaces as a share of key presses plus backspaces, from 0 to 1.",
            hint_rate="Hints per answer.",
            completion_rate="Completions per active pupil per minute.",
            snapshot_data=(
                "The underlying totals: `counts` by metric type, `attempts`, `right`, "
                "`average_hesitation_s` and `interventions`. Has `is_imported` if the metrics were "
                "imported, so that no detector saw them."
            ),
        )


class ClassroomEndpoint(UsabilityEndpoint):
    """The base for read-only endpoints about the caller's own classrooms."""

    scopes = {"GET": READERS}


class Classrooms(ClassroomEndpoint):
    """The caller's classrooms that are not archived."""

    @describes(
        tag=TAG,
        summary="List classes",
        about=(
            "Returns a page of your classes that are not archived, by name, each with the number of "
            "pupils who need attention now."
        ),
        answers={200: page_of(ClassroomSerializer)},
        parameters=page_parameters(ORDERINGS),
        operation_id="list_classrooms",
    )
    def get(self, request: Request) -> Response:
        """Return a page of classrooms by name, each with the number of students who need attention."""
        self.only("limit", "cursor", "ordering")
        mine = access.visible_classrooms(self.caller).filter(is_archived=False)
        found = page(request, mine, orderings=ORDERINGS)
        cards = {card.id: card for card in selectors.classrooms_of(self.caller, among=found.rows)}
        return Response(found.as_json([cards[one.pk] for one in found.rows if one.pk in cards]))


class ClassroomMetricsView(ClassroomEndpoint):
    """A classroom's totals and rates over a period."""

    @describes(
        tag=TAG,
        summary="Retrieve a class's statistics",
        about=(
            "Returns totals and rates for the pupils who are enrolled now, by default over the last "
            "hour. Activity that counted in another class is left out."
        ),
        answers={200: ClassroomMetricsSerializer},
        parameters=[SINCE, UNTIL, APP_NAME],
        errors={404: NOT_FOUND},
        operation_id="get_classroom_metrics",
    )
    def get(self, request: Request, classroom_id: uuid.UUID) -> Response:
        """Return the statistics, by default for the last hour."""
        self.only("since", "until", "app_name")
        since, until = self.span(METRICS_SPAN)
        found = selectors.classroom_metrics(
            classroom_id, who=self.caller, since=since, until=until, app_name=self.text("app_name")
        )
        return Response(found)


class ClassroomLive(ClassroomEndpoint):
    """A classroom's live state."""

    @describes(
        tag=TAG,
        summary="Retrieve a class's live state",
        about=(
            "Returns what the teacher's live page shows: the open alerts, the state of each pupil and "
            "how fresh the data is. To follow changes from there, connect a WebSocket to "
            "`/ws/classrooms/{id}/?after=CURSOR` with the response's `cursor`."
        ),
        answers={200: LiveClassSerializer},
        errors={404: NOT_FOUND},
        operation_id="get_classroom_live",
    )
    def get(self, request: Request, classroom_id: uuid.UUID) -> Response:
        """Return the open alerts, the seat map, the students' states and the freshness of the data."""
        self.only()
        return Response(selectors.live_class(classroom_id, who=self.caller))


class ClassroomSnapshots(ClassroomEndpoint):
    """A classroom's five-minute snapshots."""

    @describes(
        tag=TAG,
        summary="List a class's snapshots",
        about=(
            "Returns a page of five-minute summaries, one per app in use, oldest first. It covers the "
            "windows that start between `since` and `until`."
        ),
        answers={200: page_of(SnapshotSerializer)},
        parameters=[SINCE, UNTIL, APP_NAME, *page_parameters(SNAPSHOT_ORDERINGS)],
        errors={404: NOT_FOUND},
        operation_id="list_classroom_snapshots",
    )
    def get(self, request: Request, classroom_id: uuid.UUID) -> Response:
        """Return a page of snapshots, oldest first."""
        self.only("since", "until", "app_name", "limit", "cursor", "ordering")
        since, until = self.span()
        rows = selectors.snapshots(
            classroom_id, who=self.caller, since=since, until=until, app_name=self.text("app_name")
        )
        found = page(request, rows, orderings=SNAPSHOT_ORDERINGS, until=until)
        return Response(found.as_json(SnapshotSerializer(found.rows, many=True).data))


class ClassroomStruggling(ClassroomEndpoint):
    """The students of a classroom who have an open alert."""

    @describes(
        tag=TAG,
        summary="List struggling pupils",
        about=(
            "Returns the pupils of a class who have an open alert other than `recovered`, once per app: the "
            "most severe first, then the longest-lasting. The list is always a single page."
        ),
        answers={200: page_of(StrugglingSerializer)},
        parameters=[
            APP_NAME,
            OpenApiParameter(
                "limit",
                {"type": "integer", "minimum": 1, "maximum": LIMIT_MAX},
                description="Only this many entries, from the top of the list. Defaults to all.",
            ),
        ],
        errors={404: NOT_FOUND},
        operation_id="list_classroom_struggling",
    )
    def get(self, request: Request, classroom_id: uuid.UUID) -> Response:
        """Return the struggling students in a single page."""
        self.only("app_name", "limit")
        limit = self.number("limit", least=1, most=LIMIT_MAX)
        found = selectors.struggling(classroom_id, who=self.caller, app_name=self.text("app_name"))
        return Response(results(found[:limit]))
