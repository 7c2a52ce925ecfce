"""Endpoints for one student's metrics, episodes, ratings and timeline. Every access is logged."""

import datetime as dt
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, ClassVar

from django.utils import timezone
from drf_spectacular.types import OpenApiTypes
from drf_spectacular.utils import OpenApiParameter, PolymorphicProxySerializer
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from gaia_site.api.pagination import page
from gaia_site.api.schema import ABOUT_NEXT, ABOUT_PREVIOUS, NOT_FOUND, describes, page_parameters
from gaia_site.problems import invalid
from usability import access, selectors
from usability.api.endpoint import (
    APP_NAME,
    BUCKET_S,
    METRIC_TYPE,
    SINCE,
    UNTIL,
    UsabilityEndpoint,
    results,
)
from usability.api.fields import serializer_for
from usability.api.rows import FrustrationEventSerializer, MetricSerializer, RatingPage, RatingSerializer
from usability.selectors.explain import StudentWhy
from usability.selectors.shapes import Bucket, StudentPage

TAG = "students"
METRIC_ORDERINGS = ("timestamp",)
EVENT_ORDERINGS = ("-detected_at",)
RATING_ORDERINGS = ("-created_at",)
READERS = ("metrics:read", "teacher", "admin")
YEAR = dt.timedelta(days=365)

BucketSerializer = serializer_for(Bucket)
TimelineSerializer = serializer_for(StudentPage, name="Timeline")
ExplainedSerializer = serializer_for(StudentWhy, name="Explained")


class StudentMetricsSerializer(serializers.Serializer):
    """A page of a pupil's metrics or, with `bucket_s`, all the buckets."""

    next = serializers.URLField(allow_null=True, help_text=ABOUT_NEXT)
    previous = serializers.URLField(allow_null=True, help_text=ABOUT_PREVIOUS)
    results = PolymorphicProxySerializer(
        component_name="MetricOrBucket",
        serializers=[MetricSerializer, BucketSerializer],
        resource_type_field_name=None,
        many=True,
    )


class StudentFrustrationSerializer(serializers.Serializer):
    """A page of a pupil's frustration events."""

    next = serializers.URLField(allow_null=True, help_text=ABOUT_NEXT)
    previous = serializers.URLField(allow_null=True, help_text=ABOUT_PREVIOUS)
    last_metric_at = serializers.DateTimeField(
        allow_null=True,
        help_text=(
            "The timestamp of the pupil's latest metric that your key may see, or null. Use it to "
            "tell a pupil without signals from one without data."
        ),
    )
    open_count = serializers.IntegerField(
        help_text="The number of matching events that are still open, on all pages."
    )
    results = FrustrationEventSerializer(many=True)


class StudentEndpoint(UsabilityEndpoint):
    """The base for read-only endpoints about one student."""

    scopes: ClassVar[Mapping[str, Sequence[str]]] = {"GET": READERS}

    def look_at(self, student_id: str, action: str) -> None:
        """Check that the caller may see the student, then log the access. Raises not-found."""
        access.get_student(self.caller, student_id)
        self.looked_at(action, student_id)


class StudentMetrics(StudentEndpoint):
    """A student's metrics."""

    @describes(
        tag=TAG,
        summary="List a pupil's metrics",
        about=(
            "Returns a page of the pupil's metrics, oldest first. With `bucket_s`, it returns totals "
            "per time bucket instead, in a single page and without empty buckets."
        ),
        answers={200: StudentMetricsSerializer},
        parameters=[SINCE, UNTIL, APP_NAME, METRIC_TYPE, BUCKET_S, *page_parameters(METRIC_ORDERINGS)],
        errors={404: NOT_FOUND},
        operation_id="list_student_metrics",
    )
    def get(self, request: Request, student_id: str) -> Response:
        """Return a page of metrics or, with `bucket_s`, all the time buckets."""
        self.only("since", "until", "app_name", "metric_type", "bucket_s", "limit", "cursor", "ordering")
        since, until = self.span()
        app_name, metric_type = self.text("app_name"), self.text("metric_type")
        bucket_s = self.number("bucket_s", least=1, most=86_400)
        self.look_at(student_id, "view_metrics")
        if bucket_s is not None:
            return Response(results(self._buckets(student_id, since, until, bucket_s)))
        rows = access.visible_metrics(self.caller).for_student(student_id, app_name, since)
        rows = rows.filter(timestamp__lt=until)
        if metric_type is not None:
            rows = rows.filter(metric_type=metric_type)
        found = page(request, rows, orderings=METRIC_ORDERINGS, until=until)
        return Response(found.as_json(MetricSerializer(found.rows, many=True).data))

    def _buckets(
        self, student_id: str, since: dt.datetime, until: dt.datetime, bucket_s: int
    ) -> list[Bucket]:
        return selectors.student_buckets(
            student_id,
            who=self.caller,
            since=since,
            until=until,
            bucket_s=bucket_s,
            app_name=self.text("app_name"),
            metric_type=self.text("metric_type"),
        )


class StudentFrustration(StudentEndpoint):
    """A student's frustration events."""

    @describes(
        tag=TAG,
        summary="List a pupil's frustration events",
        about=(
            "Returns a page of the pupil's frustration events, newest first, by default from the last "
            "365 days. `metric_type` and `bucket_s` are accepted but have no effect."
        ),
        answers={200: StudentFrustrationSerializer},
        parameters=[SINCE, UNTIL, APP_NAME, METRIC_TYPE, BUCKET_S, *page_parameters(EVENT_ORDERINGS)],
        errors={404: NOT_FOUND},
        operation_id="list_student_frustration",
    )
    def get(self, request: Request, student_id: str) -> Response:
        """Return a page of events, with the number still open and the time of the latest metric."""
        self.only("since", "until", "app_name", "metric_type", "bucket_s", "limit", "cursor", "ordering")
        since, until = self.span(YEAR)
        self.text("metric_type")
        self.number("bucket_s", least=1, most=86_400)
        self.look_at(student_id, "view_frustration")
        rows = access.visible_events(self.caller).filter(student_id=student_id, detected_at__lt=until)
        rows = rows.filter(detected_at__gte=since).without_reference()
        if (app_name := self.text("app_name")) is not None:
            rows = rows.filter(app_name=app_name)
        found = page(request, rows, orderings=EVENT_ORDERINGS, until=until)
        answer = found.as_json(FrustrationEventSerializer(found.rows, many=True).data)
        return Response(
            answer | {"open_count": rows.open().count(), "last_metric_at": self._last_metric_at(student_id)}
        )

    def _last_metric_at(self, student_id: str) -> dt.datetime | None:
        rows = access.visible_metrics(self.caller).filter(student_id=student_id)
        return rows.order_by("-timestamp").values_list("timestamp", flat=True).first()


class StudentRatings(StudentEndpoint):
    """A student's ratings."""

    @describes(
        tag=TAG,
        summary="List a pupil's ratings",
        about=(
            "Returns a page of the pupil's ratings, newest first, by default from the last 365 days. "
            "`metric_type` and `bucket_s` are accepted but have no effect."
        ),
        answers={200: RatingPage},
        parameters=[SINCE, UNTIL, APP_NAME, METRIC_TYPE, BUCKET_S, *page_parameters(RATING_ORDERINGS)],
        errors={404: NOT_FOUND},
        operation_id="list_student_ratings",
    )
    def get(self, request: Request, student_id: str) -> Response:
        """Return a page of ratings, newest first."""
        self.only("since", "until", "app_name", "metric_type", "bucket_s", "limit", "cursor", "ordering")
        since, until = self.span(YEAR)
        self.text("metric_type")
        self.number("bucket_s", least=1, most=86_400)
        self.look_at(student_id, "view_ratings")
        rows = access.visible_ratings(self.caller).filter(student_id=student_id)
        rows = rows.filter(created_at__gte=since, created_at__lt=until)
        if (app_name := self.text("app_name")) is not None:
            rows = rows.filter(app_name=app_name)
        found = page(request, rows, orderings=RATING_ORDERINGS, until=until)
        return Response(found.as_json(RatingSerializer(found.rows, many=True).data))


class StudentTimeline(StudentEndpoint):
    """A student's activity, episodes, interventions and ratings over a period."""

    @describes(
        tag=TAG,
        summary="Retrieve a pupil's timeline",
        about=(
            "Returns the pupil's activity in time buckets, with their episodes, interventions and "
            "ratings between `since` and `until`. `metric_type` filters only the buckets and `late_count`. "
            "Without `bucket_s`, a length is chosen that gives about 60 buckets or fewer, but at most a day.\n\n"
            "Keys without `teacher` or `admin` get the pseudonym in place of the name, and no alerts "
            "or interventions."
        ),
        answers={200: TimelineSerializer},
        parameters=[SINCE, UNTIL, APP_NAME, METRIC_TYPE, BUCKET_S],
        errors={404: NOT_FOUND},
        operation_id="get_student_timeline",
    )
    def get(self, request: Request, student_id: str) -> Response:
        """Return the timeline."""
        self.only("since", "until", "app_name", "metric_type", "bucket_s")
        since, until = self.span()
        app_name, metric_type = self.text("app_name"), self.text("metric_type")
        bucket_s = self.number("bucket_s", least=1, most=86_400)
        self.look_at(student_id, "view_timeline")
        found = selectors.student_page(
            student_id,
            who=self.caller,
            since=since,
            until=until,
            bucket_s=bucket_s,
            app_name=app_name,
            metric_type=metric_type,
        )
        return Response(self._hide_name(found))

    def _hide_name(self, found: StudentPage) -> Any:
        """Replace the name with the pseudonym and clear the seat, unless the caller may see names."""
        if self.sees_names:
            return found
        pseudonym = dict.fromkeys(("name", "short_name"), found.pupil.student_id)
        return replace(found, pupil=replace(found.pupil, seat="", **pseudonym))


class StudentExplain(StudentEndpoint):
    """An explanation of why a teacher was or was not alerted about a student at a given time."""

    scopes = {"GET": ("teacher", "admin")}

    @describes(
        tag=TAG,
        summary="Explain a pupil's alerts",
        about=(
            "Explains why a teacher was or was not alerted about the pupil at a given time. GAIA "
            "replays the class's metrics from the two hours before `at` through the detectors, with "
            "the settings of that time. A stored alert takes precedence over the replay.\n\n"
            "The response has an entry for each of the pupil's classes that you may see, up to four, "
            "starting with those in which the pupil had worked. It has none if the pupil was in no class."
        ),
        answers={200: ExplainedSerializer},
        parameters=[
            OpenApiParameter(
                "at",
                OpenApiTypes.DATETIME,
                description="The time to explain. It must not be in the future, and defaults to now.",
            ),
            APP_NAME,
        ],
        errors={
            404: NOT_FOUND,
            503: (
                "`overloaded`: the metrics could not be read or replayed in time, or other "
                "explanations are running. Retry after `Retry-After`."
            ),
        },
        operation_id="explain_student",
    )
    def get(self, request: Request, student_id: str) -> Response:
        """Return one explanation for each of the student's classrooms."""
        self.only("at", "app_name")
        now = timezone.now()
        at, app_name = self.moment("at") or now, self.text("app_name")
        if at > now:
            raise invalid(("query", "at"), "Must not be in the future.")
        self.look_at(student_id, "view_explanation")
        return Response(selectors.student_why(student_id, who=self.caller, at=at, app_name=app_name, now=now))
