"""Serializers for the model rows that the usability API returns."""

from typing import Any

from drf_spectacular.utils import extend_schema_field
from rest_framework import serializers

from gaia_site.api.rows import RowSerializer
from gaia_site.api.schema import help_texts, page_of
from usability.effects import BETTER, INSUFFICIENT, LESS, LIKE, MORE, UNCLEAR, WORSE
from usability.models import (
    FrustrationEvent,
    Intervention,
    SatisfactionRating,
    TeacherDashboardAlert,
    UsabilityMetric,
)


class MetricSerializer(RowSerializer):
    """A stored metric."""

    classroom_id = serializers.UUIDField(
        allow_null=True, help_text="The class in which the metric counted, or null."
    )
    metadata = serializers.SerializerMethodField(
        help_text="The details sent with the metric, such as `item` and `skill`."
    )

    class Meta:
        model = UsabilityMetric
        fields = (
            "id",
            "student_id",
            "app_name",
            "metric_type",
            "metric_value",
            "timestamp",
            "received_at",
            "session_id",
            "classroom_id",
            "metadata",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            student_id="The pupil's pseudonym.",
            metric_value="Its meaning depends on `metric_type`, as it does when the metric is sent.",
            timestamp="When it happened, corrected for the sender's clock.",
            session_id="The app's id for the pupil's session.",
        )

    def get_metadata(self, metric: UsabilityMetric) -> dict[str, Any]:
        """Return the metadata as a dict. Empty metadata is stored as NULL to save space."""
        return metric.metadata or {}


class FrustrationEventSerializer(RowSerializer):
    """An episode: a continuous stretch of one family of signals, for one pupil in one app. It records
    observed behaviour, not a feeling.
    """

    student_id = serializers.CharField(help_text="The pupil's pseudonym.")
    classroom_id = serializers.UUIDField(allow_null=True)
    is_open = serializers.BooleanField(help_text="True if the episode has neither ended nor been resolved.")

    class Meta:
        model = FrustrationEvent
        fields = (
            "id",
            "student_id",
            "classroom_id",
            "app_name",
            "event_type",
            "severity",
            "details",
            "detected_at",
            "ended_at",
            "is_open",
            "acknowledged_at",
            "resolved_at",
            "detector",
            "params_version",
            "created_at",
            "updated_at",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            event_type="The signal family, such as `accuracy` or `pause`.",
            details="The evidence, such as the measured numbers and the thresholds that they crossed.",
            detected_at="When the episode began, by the metrics' timestamps.",
            ended_at="When detection ended the episode, or null.",
            resolved_at="When a person resolved the event, or detection saw the episode end.",
            detector="The detection rule that raised the signal.",
            params_version="The version of the detection parameters in use at the time.",
        )


_NUMBER = {"type": ["number", "null"]}
_SHARE = {
    "type": "object",
    "properties": {"share": _NUMBER, "n": {"type": "integer"}, "low": _NUMBER, "high": _NUMBER},
    "required": ["share", "n", "low", "high"],
}


@extend_schema_field(
    {
        "type": "object",
        "properties": {
            "before": _SHARE,
            "after": _SHARE,
            "verdict": {"type": "string", "enum": [BETTER, WORSE, UNCLEAR, INSUFFICIENT]},
            "measure": {"type": "string"},
            "compared": {"type": "string", "enum": [MORE, LIKE, LESS, INSUFFICIENT]},
        },
        "required": ["before", "after", "verdict"],
        "additionalProperties": True,
    }
)
class EffectField(serializers.JSONField):
    """An intervention's stored effect, whose main members the schema describes."""


@extend_schema_field(
    {
        "type": "object",
        "properties": {name: {"type": "string"} for name in ("reason", "evidence", "item", "skill")},
        "additionalProperties": True,
    }
)
class DetailsField(serializers.JSONField):
    """An alert's stored details, whose main members the schema describes."""


class InterventionSerializer(RowSerializer):
    """Help that a teacher has recorded."""

    alert_id = serializers.UUIDField()
    intervention_note = serializers.CharField(source="note")
    effect = EffectField(
        allow_null=True,
        help_text=(
            "Compares the ten minutes before the help with the ten minutes after. Null until it is "
            "measured. `before` and `after` are `{share, n, low, high}` of the `measure`, and "
            "`verdict` is `better`, `worse`, `unclear` or `insufficient_data`. `compared` relates the "
            "change to similar moments without help."
        ),
    )

    class Meta:
        model = Intervention
        fields = ("id", "alert_id", "kind", "intervention_note", "at", "effect")
        read_only_fields = fields
        extra_kwargs = help_texts(
            kind="The kind of help, such as `talked` or `explained`.",
            at="When the help was recorded.",
        )


class AlertSerializer(RowSerializer):
    """What a teacher sees about an episode."""

    classroom_id = serializers.UUIDField()
    student_id = serializers.CharField(
        allow_null=True, help_text="The pupil's pseudonym. Null if the alert is about the whole class."
    )
    event_id = serializers.UUIDField(
        allow_null=True, help_text="The frustration event behind the alert, or null."
    )
    details = DetailsField(help_text="The `reason` in words, and the evidence for it.")
    interventions = InterventionSerializer(many=True)

    class Meta:
        model = TeacherDashboardAlert
        fields = (
            "id",
            "classroom_id",
            "student_id",
            "event_id",
            "app_name",
            "alert_type",
            "severity",
            "details",
            "state",
            "seq",
            "is_interrupting",
            "detected_at",
            "acknowledged_at",
            "helping_at",
            "closed_at",
            "snoozed_until",
            "note",
            "interventions",
            "created_at",
            "updated_at",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            alert_type="What the alert is about: usually a signal family, such as `help` or `accuracy`.",
            seq="The class's sequence number for the latest change to this alert. Use it as `after_seq`.",
            is_interrupting="True if the alert interrupted the teacher, false if it only appeared in the list.",
            detected_at="When the behaviour began, by the metrics' timestamps.",
            helping_at="When a teacher said that they were on their way.",
            closed_at="When the alert was resolved, dismissed or expired. Null while it is open.",
            note="The latest note from a teacher.",
        )


class RatingSerializer(RowSerializer):
    """A pupil's rating of one session in an app."""

    student_id = serializers.CharField(help_text="The pupil's pseudonym.")

    class Meta:
        model = SatisfactionRating
        fields = (
            "id",
            "student_id",
            "app_name",
            "session_id",
            "rating",
            "feedback_text",
            "created_at",
            "updated_at",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            session_id="The app's id for the pupil's session.",
            rating="From 1 (worst) to 5 (best).",
            created_at="When the current rating was given.",
        )


RatingPage = page_of(RatingSerializer)
