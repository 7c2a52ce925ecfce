"""Endpoints for students' ratings of apps."""

import django_filters
from rest_framework.request import Request
from rest_framework.response import Response

from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import StrictIntegerField, WholeNumberFilter
from gaia_site.api.pagination import filtered, page
from gaia_site.api.schema import describes, filter_parameters, list_parameters
from gaia_site.keys import Principal
from gaia_site.problems import Problem
from usability import access, selectors, services
from usability.api.endpoint import UsabilityEndpoint
from usability.api.fields import ABOUT_APP_NAME, IdField, NoteField, PseudonymField, serializer_for
from usability.api.rows import RatingPage, RatingSerializer
from usability.models import SatisfactionRating
from usability.selectors import RatingsSummary
from usability.xapi.receiving import publisher_for

TAG = "ratings"
ORDERINGS = ("-created_at", "rating")
FEEDBACK_MAX = 1_000

RatingsSummarySerializer = serializer_for(RatingsSummary)


class NewRatingSerializer(StrictSerializer):
    """A pupil's rating of one session in an app."""

    student_id = PseudonymField()
    app_name = IdField(max_length=50, help_text=ABOUT_APP_NAME)
    session_id = IdField(
        max_length=100, help_text="Your id for the pupil's session in the app, of up to 100 characters."
    )
    rating = StrictIntegerField(min_value=1, max_value=5, help_text="From 1 (worst) to 5 (best).")
    feedback_text = NoteField(
        max_length=FEEDBACK_MAX,
        required=False,
        default="",
        help_text="The pupil's comment, in up to 1,000 characters of free text.",
    )


class RatingFilter(django_filters.FilterSet):
    """The query filters of the rating list."""

    student_id = django_filters.CharFilter(
        field_name="student_id", max_length=100, help_text="Only ratings by the pupil with this pseudonym."
    )
    app_name = django_filters.CharFilter(max_length=100, help_text="Only ratings of this app.")
    session_id = django_filters.CharFilter(
        max_length=100, help_text="Only ratings of this session in the app."
    )
    rating = WholeNumberFilter(min_value=1, max_value=5, help_text="Only ratings with this value.")
    since = django_filters.IsoDateTimeFilter(
        field_name="created_at", lookup_expr="gte", help_text="Only ratings given at or after this time."
    )
    until = django_filters.IsoDateTimeFilter(
        field_name="created_at", lookup_expr="lt", help_text="Only ratings given before this time."
    )

    class Meta:
        model = SatisfactionRating
        fields: tuple[str, ...] = ()


class Ratings(UsabilityEndpoint):
    """The ratings that the caller may see, and the endpoint for sending one."""

    scopes = {"GET": ("metrics:read", "teacher", "admin"), "POST": ("metrics:write",)}
    is_open_to_pages = True

    @describes(
        tag=TAG,
        summary="List ratings",
        about="Returns a page of the ratings that your key may see, newest first by default.",
        answers={200: RatingPage},
        parameters=list_parameters(RatingFilter, ORDERINGS),
        operation_id="list_ratings",
    )
    def get(self, request: Request) -> Response:
        """Return a page of ratings, newest first by default."""
        rows = filtered(RatingFilter, request.query_params, access.visible_ratings(self.caller))
        found = page(request, rows, orderings=ORDERINGS)
        self.looked_at("list_ratings", *(rating.student_id for rating in found.rows))
        return Response(found.as_json(RatingSerializer(found.rows, many=True).data))

    @describes(
        tag=TAG,
        summary="Send a rating",
        about=(
            "Stores a pupil's rating of a session in an app. A second rating with the same pupil, app "
            "and `session_id` replaces the first."
        ),
        request=NewRatingSerializer,
        answers={201: RatingSerializer},
        errors={
            403: (
                "`permission-denied`: the key lacks `metrics:write` or belongs to another app, or the "
                "session token belongs to another pupil."
            )
        },
        operation_id="record_rating",
    )
    def post(self, request: Request) -> Response:
        """Store the rating and return it with 201."""
        self.only()
        given = self.body(NewRatingSerializer)
        check_caller_may_rate(self.caller, app_name=given["app_name"], student_id=given["student_id"])
        committed = publisher_for(request._request)  # noqa: SLF001  DRF has no other name for it
        kept = services.record_rating(**given, committed=committed)
        return Response(RatingSerializer(kept).data, status=201)


def check_caller_may_rate(caller: Principal, *, app_name: str, student_id: str) -> None:
    """Raise permission-denied if the caller is bound to a different app or student."""
    if caller.app_name and caller.app_name != app_name:
        raise Problem("permission-denied", "The key belongs to another app.")
    if caller.student_id and caller.student_id != student_id:
        raise Problem("permission-denied", "The token belongs to another student.")


class RatingsSummaryView(UsabilityEndpoint):
    """The mean and distribution of ratings."""

    scopes = {"GET": ("metrics:read", "teacher", "admin")}

    @describes(
        tag=TAG,
        summary="Summarise ratings",
        about=(
            "Returns the mean and distribution of the ratings that your key may see. It takes the "
            "filters of the list, and without any covers all retained ratings."
        ),
        answers={200: RatingsSummarySerializer},
        parameters=filter_parameters(RatingFilter),
        operation_id="get_ratings_summary",
    )
    def get(self, request: Request) -> Response:
        """Return a summary of the ratings that the caller may see."""
        self.only(*RatingFilter.base_filters)
        query = request.query_params
        rows = filtered(RatingFilter, query, access.visible_ratings(self.caller))
        if "student_id" in query or "session_id" in query:
            self.looked_at("list_ratings", *rows.order_by().values_list("student_id", flat=True).distinct())
        return Response(selectors.ratings_summary(rows, app_name=query.get("app_name")))
