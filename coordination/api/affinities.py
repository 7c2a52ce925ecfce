"""API endpoints for affinities, which score how well a session suits a lesson."""

import uuid
from datetime import UTC, datetime
from typing import Any

import django_filters
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint
from coordination.api.fields import MomentField, SessionNameField, StrictFloatField, StrictUUIDField
from coordination.api.sessions import check_lesson
from coordination.models import SessionAffinity
from coordination.services.submitting import unix_ms
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.rows import RowSerializer
from gaia_site.api.schema import NOT_FOUND, describes, help_texts, list_parameters, page_of
from gaia_site.problems import invalid

TAG = "affinities"
ORDERINGS = ("-affinity_score", "created_at", "updated_at")


class AffinitySerializer(RowSerializer):
    """A score for how well a session suits a lesson."""

    session_name = serializers.CharField(source="session.session_name")
    lesson_id = serializers.UUIDField(allow_null=True, help_text="Null if the affinity is for any work.")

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
        extra_kwargs = help_texts(
            time_window_start="The affinity has no effect before this time. Null for no limit.",
            time_window_end="The affinity has no effect from this time on. Null for no limit.",
            affinity_score="From 0 to 1, as of `last_used`. The effective score halves every hour after that.",
            last_used="When the affinity was last set or used.",
        )


class ScoreField(StrictFloatField):
    """A score, rounded to thousandths as the state machine keeps it, because a write's response repeats it."""

    def run_validation(self, data: Any) -> float:
        """Round after checking the range."""
        score: float = super().run_validation(data)
        return round(score * 1000) / 1000


class WindowBoundField(MomentField):
    """A bound of the time window, rounded to milliseconds for the same reason."""

    def to_internal_value(self, data: Any) -> datetime:
        """Round after checking the range."""
        return datetime.fromtimestamp(unix_ms(super().to_internal_value(data)) / 1000, UTC)


class ChangedAffinitySerializer(StrictSerializer):
    """Changes to an affinity. Omitted fields keep their values."""

    is_patch = True

    session_name = SessionNameField(required=False, help_text="If sent, it must be the affinity's session.")
    lesson_id = StrictUUIDField(
        required=False, allow_null=True, help_text="If sent, it must be the affinity's lesson."
    )
    time_window_start = WindowBoundField(
        required=False,
        allow_null=True,
        help_text="The affinity has no effect before this time. Null for no limit.",
    )
    time_window_end = WindowBoundField(
        required=False,
        allow_null=True,
        help_text="The affinity has no effect from this time on. Null for no limit.",
    )
    affinity_score = ScoreField(
        min_value=0,
        max_value=1,
        required=False,
        help_text=(
            "From 0 to 1, rounded to 0.001. Defaults to 1 when you set an affinity. The effective "
            "score halves every hour after it was last set or used, but not before its time window "
            "opens. Completed tasks of the lesson raise it, and failed ones lower it."
        ),
    )


class NamedAffinitySerializer(ChangedAffinitySerializer):
    """An affinity, identified by its session and lesson."""

    session_name = SessionNameField(help_text="The name of a registered session.")
    lesson_id = StrictUUIDField(
        required=False,
        allow_null=True,
        help_text=(
            "The lesson. If omitted, the affinity is for any work: it counts only for pushed tasks, "
            "and only if the session has no affinity for the task's lesson."
        ),
    )


class NewAffinitySerializer(NamedAffinitySerializer):
    """An affinity to create or replace."""

    is_patch = False


class SavedAffinitySerializer(serializers.Serializer):
    """The affinity as it was set."""

    id = serializers.UUIDField()
    session_name = serializers.CharField()
    lesson_id = serializers.UUIDField(allow_null=True, help_text="Null if the affinity is for any work.")
    time_window_start = serializers.DateTimeField(allow_null=True)
    time_window_end = serializers.DateTimeField(allow_null=True)
    affinity_score = serializers.FloatField(help_text="From 0 to 1.")


class AffinityFilter(django_filters.FilterSet):
    """Query filters for the list of affinities."""

    session_name = django_filters.CharFilter(
        field_name="session__session_name", help_text="Only affinities of this session."
    )
    lesson_id = django_filters.UUIDFilter(
        field_name="lesson_id", help_text="Only affinities for this lesson."
    )

    class Meta:
        model = SessionAffinity
        fields: tuple[str, ...] = ()


class Affinities(CoordinationEndpoint):
    """The collection of affinities."""

    scopes = {"GET": AGENTS, "POST": AGENTS, "PATCH": AGENTS, "DELETE": AGENTS}

    @describes(
        tag=TAG,
        summary="List affinities",
        about=(
            "Returns a page of affinities, highest score first by default. It includes those that the "
            "cluster created when a session got a lesson's task."
        ),
        answers={200: page_of(AffinitySerializer)},
        parameters=list_parameters(AffinityFilter, ORDERINGS),
        reads_coordination=True,
        operation_id="list_affinities",
    )
    def get(self, request: Request) -> Response:
        """Return a page of affinities."""
        queryset = access.affinities(self.caller).select_related("session")
        return self.one_page(queryset, AffinityFilter, ORDERINGS, AffinitySerializer)

    @describes(
        tag=TAG,
        summary="Set an affinity",
        about=(
            "Creates the affinity of a session for a lesson, or replaces the one that the pair has. "
            "An affinity is only a preference, and never keeps a session from a task."
        ),
        request=NewAffinitySerializer,
        answers={201: SavedAffinitySerializer},
        errors={
            404: "`not-found`: no session has this name. Register it first.",
            409: "`conflict`: the session already has the maximum of 32 affinities, all set by this call. Delete one first.",
        },
        operation_id="set_affinity",
    )
    def post(self, request: Request) -> Response:
        """Create or replace an affinity."""
        self.only()
        body = self.body(NewAffinitySerializer)
        if body.get("lesson_id"):
            check_lesson(body["lesson_id"])
        values = {
            "lesson_id": None,
            "time_window_start": None,
            "time_window_end": None,
            "affinity_score": 1.0,
        } | body
        new_id, revision = services.set_affinity(
            body["session_name"],
            values["lesson_id"],
            values["affinity_score"],
            by=self.by,
            time_window_start=values["time_window_start"],
            time_window_end=values["time_window_end"],
        )
        # If this pair was set a moment ago, the affinity keeps that earlier id. Only the row has it.
        kept_id = self.read_after_write(
            revision, lambda: selectors.affinity_id(body["session_name"], values["lesson_id"])
        )
        return self.answer({"id": kept_id or new_id, **values}, revision=revision, status=201)

    @describes(
        tag=TAG,
        summary="Update a session's affinity for a lesson",
        about="Works like `PATCH affinities/{id}`, on the affinity of the body's `session_name` and `lesson_id`.",
        request=NamedAffinitySerializer,
        answers={200: AffinitySerializer},
        errors={404: NOT_FOUND},
        operation_id="update_affinity_of_session",
    )
    def patch(self, request: Request) -> Response:
        """Update the affinity that the body names, and return it."""
        self.only()
        body = self.body(NamedAffinitySerializer)
        return _update(self, selectors.affinity_of(body["session_name"], body.get("lesson_id")), body)

    @describes(
        tag=TAG,
        summary="Delete a session's affinity for a lesson",
        about="Deletes the affinity of the body's `session_name` and `lesson_id`. Its other fields have no effect.",
        request=NewAffinitySerializer,
        answers={204: None},
        errors={404: NOT_FOUND},
        operation_id="delete_affinity_of_session",
    )
    def delete(self, request: Request) -> Response:
        """Delete the affinity that the body names."""
        self.only()
        body = self.body(NewAffinitySerializer)
        affinity = selectors.affinity_of(body["session_name"], body.get("lesson_id"))
        return self.answer(None, revision=services.delete_affinity(affinity.pk, by=self.by), status=204)


class Affinity(CoordinationEndpoint):
    """One affinity."""

    scopes = {"GET": AGENTS, "PATCH": AGENTS, "DELETE": AGENTS}

    @describes(
        tag=TAG,
        summary="Retrieve an affinity",
        about="Returns an affinity with its stored score, before any decay.",
        answers={200: AffinitySerializer},
        errors={404: NOT_FOUND},
        reads_coordination=True,
        operation_id="get_affinity",
    )
    def get(self, request: Request, affinity_id: uuid.UUID) -> Response:
        """Return the affinity."""
        self.only("consistency", "min_index")
        revision = self.read_index()
        return self.answer(AffinitySerializer(selectors.affinity(affinity_id)).data, revision=revision)

    @describes(
        tag=TAG,
        summary="Update an affinity",
        about=(
            "Changes an affinity's score or time window. Every update, even an empty one, sets "
            "`last_used` and so restores the full score."
        ),
        request=ChangedAffinitySerializer,
        answers={200: AffinitySerializer},
        errors={
            404: (
                "`not-found`: the affinity does not exist, or the cluster has forgotten its session. "
                "Set it again."
            )
        },
        operation_id="update_affinity",
    )
    def patch(self, request: Request, affinity_id: uuid.UUID) -> Response:
        """Update the affinity and return it."""
        self.only()
        change = self.body(ChangedAffinitySerializer)
        return _update(self, selectors.affinity(affinity_id), change)

    @describes(
        tag=TAG,
        summary="Delete an affinity",
        about=(
            "Deletes an affinity. The cluster creates a new one if the session gets another task of "
            "the lesson."
        ),
        answers={204: None},
        errors={404: NOT_FOUND},
        operation_id="delete_affinity",
    )
    def delete(self, request: Request, affinity_id: uuid.UUID) -> Response:
        """Delete the affinity."""
        self.only()
        selectors.affinity(affinity_id)
        revision = services.delete_affinity(affinity_id, by=self.by)
        return self.answer(None, revision=revision, status=204)


def _update(view: CoordinationEndpoint, affinity: SessionAffinity, change: dict[str, Any]) -> Response:
    for field, own in (("session_name", affinity.session.session_name), ("lesson_id", affinity.lesson_id)):
        if change.get(field, own) != own:
            raise invalid(("body", field), "Cannot be changed. Set a new affinity, and delete this one.")
    revision = services.update_affinity(affinity.pk, change, by=view.by)
    updated = view.read_after_write(revision, lambda: selectors.affinity(affinity.pk))
    return view.answer(AffinitySerializer(updated).data | change, revision=revision)
