"""API endpoints for heartbeats, which renew leases, report progress and return directives."""

from collections.abc import Mapping
from typing import Any

from drf_spectacular.utils import extend_schema_field
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint, Step
from coordination.api.fields import (
    INTEGER_MAX,
    OneOfField,
    PercentField,
    SessionNameField,
    StrictFloatField,
    StrictUUIDField,
)
from coordination.api.sessions import TAG, TASKS_MAX, Session
from coordination.errors import RejectedError
from coordination.models import SessionStatus
from gaia_site.api.bodies import check_batch
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import StrictCharField, StrictIntegerField
from gaia_site.api.schema import describes


class ProgressSerializer(StrictSerializer):
    """A progress report for one claimed task. It also renews the claim."""

    task_id = StrictUUIDField(help_text="The id of the task.")
    claim_token = StrictIntegerField(
        min_value=1,
        max_value=INTEGER_MAX,
        help_text="The task's claim token. If it is stale, the response has a `cancel_task` directive.",
    )
    percent = PercentField(
        required=False,
        allow_null=True,
        default=None,
        help_text="How much of the task is done, from 0 to 100. If omitted, the previous value is kept.",
    )
    note = StrictCharField(
        max_length=255,
        allow_blank=True,
        default="",
        help_text=(
            "A short description of the current step. A `percent` without a note clears the previous note."
        ),
    )


class HeartbeatSerializer(StrictSerializer):
    """A heartbeat of one session."""

    lease_token = StrictIntegerField(
        min_value=1,
        max_value=INTEGER_MAX,
        help_text="The token that the session received when it registered.",
    )
    load = StrictFloatField(
        required=False,
        allow_null=True,
        min_value=0,
        max_value=1_000,
        help_text=(
            "The agent's load, on a scale of your choice from 0 to 1,000. It is shown until the next "
            "heartbeat and has no effect on scheduling."
        ),
    )
    status = OneOfField(
        choices=SessionStatus.choices,
        required=False,
        allow_null=True,
        help_text=(
            "Send `paused` or `draining` to stop getting tasks. Other values are ignored, and do not "
            "resume the session."
        ),
    )
    progress = ProgressSerializer(
        many=True,
        required=False,
        max_length=TASKS_MAX,
        help_text="Progress reports for claimed tasks. Each renews that task's claim.",
    )


class NamedHeartbeatSerializer(HeartbeatSerializer):
    """One heartbeat in a batch."""

    session_name = SessionNameField(help_text="The name of the session.")


class DirectiveSerializer(serializers.Serializer):
    """An instruction to the session."""

    kind = serializers.ChoiceField(choices=["drain", "pause", "resume", "cancel_task", "assigned"])
    task_id = serializers.UUIDField(required=False, help_text="The task, for `cancel_task` and `assigned`.")
    claim_token = serializers.IntegerField(
        required=False,
        help_text="The token of the claim that has ended (`cancel_task`) or begun (`assigned`).",
    )
    reason = serializers.CharField(
        required=False,
        help_text="Why the directive was issued. `failed` on a `pause` means that the session has failed.",
    )
    task_type = serializers.CharField(required=False, help_text="Only for `assigned`.")
    attempt = serializers.IntegerField(
        required=False, help_text="The number of the attempt, counting from 1. Only for `assigned`."
    )
    claim_expires_at = serializers.DateTimeField(
        required=False, help_text="When the claim expires. Only for `assigned`."
    )


class HeartbeatAnswerSerializer(serializers.Serializer):
    """The renewed lease."""

    lease_expires_at = serializers.DateTimeField(
        help_text="When the lease expires, unless another heartbeat renews it."
    )
    status = serializers.ChoiceField(choices=SessionStatus.choices)
    directives = DirectiveSerializer(
        many=True, help_text="Instructions for the session to follow. Usually empty."
    )


@extend_schema_field(NamedHeartbeatSerializer(many=True))
class HeartbeatsField(serializers.ListField):
    """A list of arbitrary values. The view validates each, so that a bad one does not fail the batch."""


class HeartbeatsSerializer(StrictSerializer):
    """A batch of heartbeats."""

    heartbeats = HeartbeatsField(
        child=serializers.JSONField(allow_null=True), allow_empty=True, help_text="Up to 5,000 heartbeats."
    )


class RefusedHeartbeatSerializer(serializers.Serializer):
    """A heartbeat that was rejected."""

    session_name = serializers.CharField(
        allow_null=True, help_text="Null if the heartbeat did not name a session."
    )
    type = serializers.CharField(
        help_text="The error type, such as `lease-expired`, `not-found` or `validation-error`."
    )
    detail = serializers.CharField(help_text="An explanation for people.")


class HeartbeatsAnswerSerializer(serializers.Serializer):
    """The outcome of a batch of heartbeats."""

    accepted = serializers.IntegerField(help_text="The number of heartbeats that renewed a lease.")
    rejected = RefusedHeartbeatSerializer(many=True)
    directives = serializers.DictField(
        child=DirectiveSerializer(many=True),
        required=False,
        help_text="Lists of directives by session name. Omitted if there are none.",
    )


class Heartbeat(Step):
    """The heartbeat of one session."""

    resource_view = Session
    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Send a heartbeat",
        about=(
            "Renews the session's lease and returns any `directives` for it to follow. Claims expire "
            "separately: a heartbeat renews only those listed in `progress`."
        ),
        request=HeartbeatSerializer,
        answers={200: HeartbeatAnswerSerializer},
        errors={
            404: "`not-found`: no session has this name. Register it first.",
            409: (
                "`lease-expired`: the lease has expired, or the token is not yours. Stop work on the "
                "session's tasks and register again."
            ),
        },
        operation_id="send_heartbeat",
    )
    def post(self, request: Request, name: str) -> Response:
        """Renew the lease and return any directives."""
        self.only()
        body = self.body(HeartbeatSerializer)
        done = services.record_heartbeat(heartbeat_of(name, body), by=self.by)
        return self.answer(heartbeat_answer(done), revision=done.revision)


class Heartbeats(CoordinationEndpoint):
    """The endpoint for a batch of heartbeats."""

    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Send heartbeats in a batch",
        about=(
            "Renews the leases of many sessions in one request. The response is 200 even if some "
            "heartbeats are rejected, so check `rejected` and register any session with "
            "`lease-expired` again. Several heartbeats of one session are merged: the last `load` and the last "
            "report on each claim count, as does any request to pause or drain."
        ),
        request=HeartbeatsSerializer,
        answers={200: HeartbeatsAnswerSerializer},
        operation_id="send_heartbeats",
    )
    def post(self, request: Request) -> Response:
        """Renew the leases, and report how many were accepted and which were rejected."""
        self.only()
        items = self.body(HeartbeatsSerializer)["heartbeats"]
        check_batch(items)
        valid, errors = self.check_items(items, NamedHeartbeatSerializer, ("body", "heartbeats"))
        heartbeats = [heartbeat_of(body["session_name"], body) for body in valid.values()]
        done = services.record_heartbeats(heartbeats, by=self.by) if heartbeats else []
        answer = heartbeats_answer(heartbeats, done)
        answer["rejected"] += [
            {"session_name": _name_in(items[index]), "type": one["type"], "detail": one["detail"]}
            for index, one in errors.items()
        ]
        return self.answer(answer, revision=max((one.revision for one in done), default=0))


def heartbeat_of(name: str, body: Mapping[str, Any]) -> services.Heartbeat:
    """Convert a validated body to the service's `Heartbeat`."""
    return services.Heartbeat(
        session_name=name,
        lease_token=body["lease_token"],
        load=body.get("load"),
        status=body.get("status"),
        progress=tuple(
            services.Progress(step["task_id"], step["claim_token"], step["percent"], step["note"])
            for step in body.get("progress", ())
        ),
    )


def heartbeat_answer(done: services.HeartbeatDone) -> dict[str, Any]:
    """Return the response body for one heartbeat."""
    return {
        "lease_expires_at": done.lease_expires_at,
        "status": done.status,
        "directives": list(done.directives),
    }


def heartbeats_answer(
    heartbeats: list[services.Heartbeat], done: list[services.HeartbeatDone | RejectedError]
) -> dict[str, Any]:
    """Return the response body for a batch of heartbeats."""
    rejected = []
    directives: dict[str, tuple[dict[str, Any], ...]] = {}
    for body, result in zip(heartbeats, done, strict=True):
        if isinstance(result, RejectedError):
            rejected.append({"session_name": body.session_name, "type": result.code, "detail": result.detail})
        elif result.directives:
            directives[body.session_name] = result.directives
    answer = {"accepted": len(done) - len(rejected), "rejected": rejected}
    return answer | {"directives": directives} if directives else answer


def _name_in(heartbeat: Any) -> str | None:
    name = heartbeat.get("session_name") if isinstance(heartbeat, Mapping) else None
    return name if isinstance(name, str) else None
