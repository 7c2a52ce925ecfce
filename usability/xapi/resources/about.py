"""The About resource, which lists the supported xAPI versions (xAPI 1.0.3, part three, section 2.8)."""

from django.http import HttpResponse

from usability.xapi.versions import SUPPORTED
from usability.xapi.web import Allowed, Call, Resource, json_response


class About(Resource):
    """The view for /xapi/about, which needs no authentication."""

    name = "about"
    allowed = {"GET": Allowed()}
    is_public = True

    def do_get(self, call: Call) -> HttpResponse:
        """Return the supported versions, newest first."""
        return json_response({"version": list(reversed(SUPPORTED))})
