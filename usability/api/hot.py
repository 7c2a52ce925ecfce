"""The usability endpoints on the hot path, which are served before a request reaches Django."""

from django.conf import settings

from gaia_site.api.hot import HotRequest, HotResponse, Route
from gaia_site.database.background import in_database
from gaia_site.models import Scope
from usability import selectors, services
from usability.api.apps import HelpRequestState, NewSessionTokenSerializer, SessionTokens
from usability.ingest import buffer, endpoint


def routes() -> tuple[Route, ...]:
    """Return the hot routes for ingest, help-request polling and session tokens, if metrics are enabled.

    The ingest route does not keep responses for replay, because ingest detects duplicates itself, in the
    transaction that stores the rows.
    """
    if not settings.GAIA.usability_metrics_enabled:
        return ()
    return (
        Route(
            method="POST",
            path="/api/v1/usability/metrics",
            handler=endpoint.handle,
            scopes=(Scope.METRICS_WRITE,),
            is_open_to_pages=True,
            yields_to_django=False,
            keeps_answers=False,
            # In an outage, a batch fails when its key, types or classes are looked up, and never reaches a commit.
            on_database_error=buffer.FAILURES.labels("lookup").inc,
        ),
        Route(
            method="GET",
            path="/api/v1/usability/help-requests/{id}",
            handler=_help_request_state,
            scopes=HelpRequestState.scopes["GET"],
            policy="default",
            is_open_to_pages=True,
            keeps_answers=False,
        ),
        Route(
            method="POST",
            path="/api/v1/usability/sessions",
            handler=_session_token,
            scopes=SessionTokens.scopes["POST"],
            policy="default",
            only_short=True,
        ),
    )


async def _session_token(request: HotRequest) -> HotResponse:
    """Issue a session token. This is hot because a whole school asks for tokens when a lesson begins."""
    request.only()
    fields = request.validated(NewSessionTokenSerializer)
    return HotResponse(201, await in_database(services.issue_session_token, who=request.principal, **fields))


async def _help_request_state(request: HotRequest) -> HotResponse:
    """Return a help request's state. This is hot because each waiting student polls every few seconds."""
    request.only()
    state = await in_database(selectors.help_request_state, request.path_values["id"], who=request.principal)
    return HotResponse(200, state)
