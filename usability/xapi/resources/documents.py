"""The three document resources: State, Activity Profile and Agent Profile.

See xAPI 1.0.3, part three, sections 2.2, 2.3, 2.6 and 2.7.
"""

from contextlib import nullcontext
from typing import Any, ClassVar

from django.http import HttpResponse
from django.utils.http import http_date

from gaia_site.api.bodies import decode_json
from gaia_site.problems import Problem
from usability.ingest.adapters.ids import erasure_id_of
from usability.xapi import documents, pupils, query_params
from usability.xapi.actors import identifier_of, pseudonym_of
from usability.xapi.documents import (
    ConditionFailed,
    Conditions,
    Exists,
    Owner,
    PreconditionMissing,
    ScopeFull,
)
from usability.xapi.models import DocumentKind, XapiDocument
from usability.xapi.values import InvalidValue
from usability.xapi.versions import Version
from usability.xapi.web import WRITING, Allowed, Call, Resource, json_response, no_content

CONTENT_TYPE_LIMIT = 255
_DEFAULT_CONTENT_TYPE = "application/octet-stream"


class Documents(Resource):
    """The base view for the document resources. `id_name` is the query parameter that names a document."""

    kind: ClassVar[DocumentKind]
    id_name: ClassVar[str]

    def owner(self, call: Call) -> Owner:
        """Return the owner of the documents that the query parameters select."""
        raise NotImplementedError

    def conditions(self, call: Call) -> Conditions:
        """Return the request's preconditions, and whether it is required to have one.

        Replacing a profile always needs a precondition, and replacing a state needs one in 2.0. The 1.0.3
        conformance suite also demands one for creating a profile.
        """
        is_profile = self.kind is not DocumentKind.STATE
        return Conditions(
            if_match=call.headers.get("if-match", ""),
            if_none_match=call.headers.get("if-none-match", ""),
            is_required=is_profile or call.version is Version.V2,
            is_always_required=is_profile and call.version is Version.V1,
        )

    def do_get(self, call: Call) -> HttpResponse:
        """Return the named document, or the list of document ids if none is named."""
        owner, name = self._owner_and_id(call)
        if name is not None:
            found = documents.find(owner, name)
            if found is None:
                raise Problem("not-found", "There is no such document.")
            return _document_response(found)
        names, newest = documents.ids(owner, query_params.moment(call, "since"))
        return json_response(
            names, headers={"Last-Modified": http_date(newest.timestamp())} if newest else None
        )

    def do_put(self, call: Call) -> HttpResponse:
        """Create or replace the document, without parsing it.

        Authoring tools label plain text as application/json (LearningLocker/learninglocker, issue 1022).
        """
        return self._write_document(documents.replace, call)

    def do_post(self, call: Call) -> HttpResponse:
        """Create the document, or merge it into the existing JSON object."""
        if call.content_type == documents.JSON:
            decode_json(call.body)
        return self._write_document(documents.merge, call)

    def do_delete(self, call: Call) -> HttpResponse:
        """Delete the named document, or all of the owner's state documents if none is named."""
        return self._apply(documents.delete, *self._owner_and_id(call), self.conditions(call))

    def _owner_and_id(self, call: Call) -> tuple[Owner, str | None]:
        """Return the requested owner and document id. Raises permission-denied if a token may not use them."""
        name, owner = query_params.bounded_string(call, self.id_name), self.owner(call)
        if call.caller.is_pupil:
            pupils.check_document(call.caller, owner, name, is_changing=call.method in WRITING)
        return owner, name

    def _write_document(self, write: Any, call: Call) -> HttpResponse:
        owner, name = self._owner_and_id(call)
        content_type = call.headers.get("content-type") or _DEFAULT_CONTENT_TYPE
        if len(content_type) > CONTENT_TYPE_LIMIT:
            raise InvalidValue(
                ("header", "content-type"), f"must have at most {CONTENT_TYPE_LIMIT} characters"
            )
        with pupils.within_document_quota(call.caller) if call.caller.is_pupil else nullcontext():
            return self._apply(write, owner, name, content_type, call.body, self.conditions(call))

    @staticmethod
    def _apply(change: Any, *arguments: Any) -> HttpResponse:
        try:
            change(*arguments)
        except ConditionFailed as error:
            raise Problem(
                "precondition-failed", "The document does not meet the If-Match or If-None-Match condition."
            ) from error
        except Exists as error:
            raise Problem(
                "conflict",
                "The document already exists. To replace it, read it and send its ETag in If-Match.",
            ) from error
        except ScopeFull as error:
            raise Problem(
                "permission-denied",
                f"At most {documents.SCOPE_LIMIT:,} documents can be stored for the same activity and/or agent."
                " Delete some before you create another.",
            ) from error
        except PreconditionMissing as error:
            raise InvalidValue(
                ("header", "if-none-match"), "send If-None-Match: * to create a profile"
            ) from error
        return no_content()


def _document_response(found: XapiDocument) -> HttpResponse:
    headers = {
        "ETag": f'"{found.etag}"',
        "Last-Modified": http_date(found.updated_at.timestamp()),
        # An app can store anything in a document, so browsers must not render it as a page of this site.
        "Content-Security-Policy": "sandbox; default-src 'none'",
        "X-Content-Type-Options": "nosniff",
    }
    return HttpResponse(bytes(found.content), content_type=found.content_type, headers=headers)


def _agent(call: Call) -> dict[str, Any]:
    found = query_params.agent(call)
    assert found is not None
    return found


def _allowed_parameters(
    owner: tuple[str, ...], name: str, *optional: str, may_delete_all: bool = False
) -> dict[str, Allowed]:
    """Return the allowed query parameters for each method.

    The `owner` parameters are always required, and the document id `name` is required for changes. `optional`
    lists optional parameters.
    """
    known = frozenset({*owner, name, *optional})
    single = Allowed(known, (*owner, name))
    return {
        "PUT": single,
        "POST": single,
        "GET": Allowed(known | {"since"}, owner),
        "DELETE": Allowed(known, owner) if may_delete_all else single,
    }


class State(Documents):
    """The view for /xapi/activities/state."""

    name = "activities/state"
    kind = DocumentKind.STATE
    id_name = "stateId"
    allowed = _allowed_parameters(("activityId", "agent"), "stateId", "registration", may_delete_all=True)

    def owner(self, call: Call) -> Owner:
        """Return the owner for the requested agent, activity and optional registration."""
        found = _agent(call)
        return Owner(
            app_name=call.app_name,
            kind=self.kind,
            activity=query_params.iri(call, "activityId") or "",
            agent=identifier_of(found),
            student_id=erasure_id_of(pseudonym_of(found)),
            registration=query_params.parse_uuid(call, "registration"),
        )


class ActivityProfile(Documents):
    """The view for /xapi/activities/profile."""

    name = "activities/profile"
    kind = DocumentKind.ACTIVITY_PROFILE
    id_name = "profileId"
    allowed = _allowed_parameters(("activityId",), "profileId")

    def owner(self, call: Call) -> Owner:
        """Return the owner for the requested activity."""
        return Owner(
            app_name=call.app_name, kind=self.kind, activity=query_params.iri(call, "activityId") or ""
        )


class AgentProfile(Documents):
    """The view for /xapi/agents/profile."""

    name = "agents/profile"
    kind = DocumentKind.AGENT_PROFILE
    id_name = "profileId"
    allowed = _allowed_parameters(("agent",), "profileId")

    def owner(self, call: Call) -> Owner:
        """Return the owner for the requested agent."""
        found = _agent(call)
        return Owner(
            app_name=call.app_name,
            kind=self.kind,
            agent=identifier_of(found),
            student_id=erasure_id_of(pseudonym_of(found)),
        )
