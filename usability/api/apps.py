"""Endpoints for education apps: session tokens, the state of a help request, and app health."""

import uuid

from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import StrictIntegerField
from gaia_site.api.schema import NOT_FOUND, describes
from gaia_site.keys import TOKEN_TTL_LIMIT_S
from usability import selectors, services
from usability.api.endpoint import SINCE, UNTIL, UsabilityEndpoint
from usability.api.fields import ABOUT_APP_NAME, IdField, PseudonymField, serializer_for
from usability.selectors.shapes import AppHealth

TAG = "apps"

AppHealthSerializer = serializer_for(AppHealth)


class NewSessionTokenSerializer(StrictSerializer):
    """The pupil and app that a token is for."""

    student_id = PseudonymField()
    app_name = IdField(max_length=50, help_text=ABOUT_APP_NAME)
    ttl_s = StrictIntegerField(
        min_value=1,
        max_value=TOKEN_TTL_LIMIT_S,
        default=3600,
        help_text="How long the token is valid, in seconds, up to a day.",
    )


class SessionTokenSerializer(serializers.Serializer):
    """A token that is safe to give to a pupil's browser."""

    token = serializers.CharField(
        help_text="Send it as `Authorization: Bearer TOKEN`, in place of an API key."
    )
    expires_at = serializers.DateTimeField()


class HelpStateSerializer(serializers.Serializer):
    """The state of a help request."""

    state = serializers.ChoiceField(choices=["sent", "seen", "coming", "done"])
    unanswered = serializers.BooleanField(
        required=False,
        help_text=(
            "Present, and true, if no teacher has come and none will: the request reaches no teacher, "
            "or it ended without a response. Tell the pupil to ask in another way."
        ),
    )


class SessionTokens(UsabilityEndpoint):
    """Session tokens for students' browsers."""

    scopes = {"POST": ("metrics:write",)}

    @describes(
        tag=TAG,
        summary="Create a session token",
        about=(
            "Creates a short-lived token for one pupil in one app. Call this from your app's server "
            "and pass the token to the pupil's browser, so that your API key stays secret.\n\n"
            "The token can send that pupil's metrics and ratings and read the state of their help "
            "requests. If your key belongs to the app, the token can also send their statements and store "
            "their documents at `/xapi/`. It can do nothing else."
        ),
        request=NewSessionTokenSerializer,
        answers={201: SessionTokenSerializer},
        errors={
            403: (
                "`permission-denied`: use an API key that has `metrics:write` and is not tied to "
                "another app. A login or a session token cannot create tokens."
            )
        },
        operation_id="create_session_token",
    )
    def post(self, request: Request) -> Response:
        """Issue a token and return it with 201."""
        self.only()
        return Response(
            services.issue_session_token(who=self.caller, **self.body(NewSessionTokenSerializer)), status=201
        )


class HelpRequestState(UsabilityEndpoint):
    """The state of a help request, which the student's page polls."""

    scopes = {"GET": ("metrics:write", "metrics:read", "teacher", "admin")}
    is_open_to_pages = True

    @describes(
        tag=TAG,
        summary="Retrieve a help request",
        about=(
            "Returns the state of a pupil's help request, for their page to poll. The id is in "
            "`help_requests` in the response to sending the `help_request` metric. A session token "
            "can read its own pupil's requests."
        ),
        answers={200: HelpStateSerializer},
        errors={404: NOT_FOUND},
        operation_id="get_help_request",
    )
    def get(self, request: Request, request_id: uuid.UUID) -> Response:
        """Return the state: `sent`, `seen`, `coming` or `done`."""
        self.only()
        return Response(selectors.help_request_state(request_id, who=self.caller))


class AppHealthView(UsabilityEndpoint):
    """The health report of an app and its clients."""

    scopes = {"GET": ("metrics:read", "teacher", "admin")}

    @describes(
        tag=TAG,
        summary="Retrieve an app's health",
        about=(
            "Returns figures that show problems in the app itself: rejected metrics, late metrics, "
            "dead, rage and error clicks, and SDK versions. They are counted by the hour, so the "
            "period is widened to whole hours at both ends."
        ),
        answers={200: AppHealthSerializer},
        parameters=[SINCE, UNTIL],
        errors={404: NOT_FOUND},
        operation_id="get_app_health",
    )
    def get(self, request: Request, app_name: str) -> Response:
        """Return the app's health figures for the requested period."""
        self.only("since", "until")
        since, until = self.span()
        return Response(selectors.app_health(app_name, who=self.caller, since=since, until=until))
