"""Affinities: how well a session suits a lesson."""

from __future__ import annotations

import uuid

import django_filters
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint
from coordination.api.fields import MomentField, SessionNameField, StrictFloatField, StrictUUIDField
from coordination.api.sessions import check_lesson
from coordination.models import SessionAffinity
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.rows import RowSerializer
from gaia_site.schema import describes, list_parameters, page_of

TAG = "affinities"
ORDERINGS = ("-affinity_score", "created_at", "updated_at")


class AffinitySerializer(RowSerializer):
    """How well a session suits a lesson, within a time window if it has one."""

    session_name = serializers.CharField(source="session.session_name")
    lesson_id = serializers.UUIDField(allow_null=True)

    class Meta:
        model = SessionAffinity
        fields = (
            "id",
            "session_name",
            "lesson_id",
            "time_window_start",
            "time_window_end",
            "affinity_score",
            "last_used",
            "created_at",
            "updated_at",
        )
        read_only_fields = fields


class ChangedAffinitySerializer(StrictSerializer):
    """What may be changed."""

    time_window_start = MomentField(required=False, allow_null=True)
    time_window_end = MomentField(required=False, allow_null=True)
    affinity_score = StrictFloatField(
        min_value=0,
        max_value=1,
        required=False,
        help_text="1 is the best, and what a new one has; kept to 0.001. What counts halves with every hour since "
        "last_used, but not before its time window opens; results in the lesson move it.",
    )


class NewAffinitySerializer(ChangedAffinitySerializer):
    """Which session, which lesson, how well."""

    session_name = SessionNameField()
    lesson_id = StrictUUIDField(required=False, allow_null=True)


class SavedAffinitySerializer(serializers.Serializer):
    """The affinity as it is now."""

    id = serializers.UUIDField()
    session_name = serializers.CharField()
    lesson_id = serializers.UUIDField(allow_null=True)
    time_window_start = serializers.DateTimeField(allow_null=True)
    time_window_end = serializers.DateTimeField(allow_null=True)
    affinity_score = serializers.FloatField()


class AffinityFilter(django_filters.FilterSet):
    """Which affinities."""

    session_name = django_filters.CharFilter(field_name="session__session_name")
    lesson_id = django_filters.UUIDFilter(field_name="lesson_id")

    class Meta:
        model = SessionAffinity
        fields: tuple[str, ...] = ()


class Affinities(CoordinationEndpoint):
    """All affinities."""

    scopes = {"GET": AGENTS, "POST": AGENTS}

    @describes(
        tag=TAG,
        summary="List affinities",
        answers={200: page_of(AffinitySerializer)},
        parameters=list_parameters(AffinityFilter, ORDERINGS),
        reads_coordination=True,
        operation_id="list_affinities",
    )
    def get(self, request: Request) -> Response:
        """One page."""
        known = access.affinities(self.caller).select_related("session")
        return self.one_page(known, AffinityFilter, ORDERINGS, AffinitySerializer)

    @describes(
        tag=TAG,
        summary="Set the affinity of a session for a lesson",
        about="A pair that has one already is changed. Without a lesson it is for any work, and counts where the"
        " session has no affinity for the task's lesson: for pushed tasks alone. An affinity is a preference, and keeps"
        " no session from a task.",
        request=NewAffinitySerializer,
        answers={201: SavedAffinitySerializer},
        errors=(404, 409),
        operation_id="set_affinity",
    )
    def post(self, request: Request) -> Response:
        """The affinity."""
        self.only()
        wish = self.body(NewAffinitySerializer)
        if wish.get("lesson_id"):
            check_lesson(wish["lesson_id"])
        shown = {
            "lesson_id": None,
            "time_window_start": None,
            "time_window_end": None,
            "affinity_score": 1.0,
        } | wish
        new_id, revision = services.set_affinity(
            wish["session_name"],
            shown["lesson_id"],
            shown["affinity_score"],
            by=self.by,
            time_window_start=shown["time_window_start"],
            time_window_end=shown["time_window_end"],
        )
        # A pair that was set a moment before keeps the id of then, which only its row tells.
        kept_id = self.as_written(
            revision, lambda: selectors.affinity_id(wish["session_name"], shown["lesson_id"])
        )
        return self.answer({"id": kept_id or new_id, **shown}, revision=revision, status=201)


class Affinity(CoordinationEndpoint):
    """One affinity."""

    scopes = {"GET": AGENTS, "PATCH": AGENTS, "DELETE": AGENTS}

    @describes(
        tag=TAG,
        summary="One affinity",
        answers={200: AffinitySerializer},
        errors=(404,),
        reads_coordination=True,
        operation_id="get_affinity",
    )
    def get(self, request: Request, affinity_id: uuid.UUID) -> Response:
        """The affinity."""
        self.only("consistency", "min_index")
        revision = self.read_index()
        return self.answer(AffinitySerializer(selectors.affinity(affinity_id)).data, revision=revision)

    @describes(
        tag=TAG,
        summary="Change an affinity",
        request=ChangedAffinitySerializer,
        answers={200: AffinitySerializer},
        errors=(404,),
        operation_id="update_affinity",
    )
    def patch(self, request: Request, affinity_id: uuid.UUID) -> Response:
        """The affinity as it is now."""
        self.only()
        change = self.body(ChangedAffinitySerializer)
        revision = services.update_affinity(affinity_id, change, by=self.by)
        shown = self.as_written(revision, lambda: selectors.affinity(affinity_id))
        return self.answer(AffinitySerializer(shown).data | change, revision=revision)

    @describes(
        tag=TAG,
        summary="Delete an affinity",
        answers={204: None},
        errors=(404,),
        operation_id="delete_affinity",
    )
    def delete(self, request: Request, affinity_id: uuid.UUID) -> Response:
        """Nothing."""
        self.only()
        selectors.affinity(affinity_id)
        revision = services.delete_affinity(affinity_id, by=self.by)
        return self.answer(None, revision=revision, status=204)
