"""The Activities resource (xAPI 1.0.3, part three, section 2.5)."""

from django.http import HttpResponse

from usability.xapi import query, query_params
from usability.xapi.web import Allowed, Call, Resource, json_response


class Activities(Resource):
    """The view for /xapi/activities."""

    name = "activities"
    allowed = {"GET": Allowed(frozenset({"activityId"}), ("activityId",))}

    def do_get(self, call: Call) -> HttpResponse:
        """Return the activity, with its definition if a statement has supplied one."""
        iri = query_params.iri(call, "activityId") or ""
        known = query.definitions(call.app_name, [iri]).get(iri)
        definition = {} if known is None else {"definition": known}
        return json_response({"objectType": "Activity", "id": iri} | definition)
