"""The Agents resource (xAPI 1.0.3, part three, section 2.4)."""

from django.http import HttpResponse

from usability.xapi import actors, query_params
from usability.xapi.web import Allowed, Call, Resource, json_response


class Agents(Resource):
    """The view for /xapi/agents."""

    name = "agents"
    allowed = {"GET": Allowed(frozenset({"agent"}), ("agent",))}

    def do_get(self, call: Call) -> HttpResponse:
        """Return the requested agent as a Person object, without adding stored data."""
        return json_response(actors.person(query_params.agent(call) or {}))
