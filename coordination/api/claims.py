"""API endpoints for the life of a claim: claiming a task, then starting, renewing, completing or failing it."""

import uuid
from typing import Any

from drf_spectacular.utils import extend_schema_field
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint, in_order
from coordination.api.fields import (
    INTEGER_MAX,
    AnyJSONField,
    ObjectField,
    PercentField,
    SessionNameField,
    StrictBooleanField,
    StrictFloatField,
    StrictUUIDField,
)
from coordination.api.refusals import item
from coordination.api.tasks import TAG, TaskChangeSerializer, highest_revision, task_change
from coordination.errors import CoordinationError
from coordination.models import TASK_DATA_BYTES_MAX
from coordination.services.results import ERROR_MESSAGE_MAX, RESULT_BYTES_MAX
from gaia_site.api.bodies import check_batch
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import BoundedListField, StrictCharField, StrictIntegerField
from gaia_site.api.schema import NOT_FOUND, describes, lines_of

CLAIM_WAIT_MAX_S = 30
CLAIM_MAX = 100
REQUEST_ID_MAX = 255
STALE_CLAIM = (
    "`stale-token`: the claim has expired or ended, or is not yours. Nothing was changed. Stop working on "
    "the task."
)


class ClaimSerializer(StrictSerializer):
    """A session's request for tasks."""

    session_name = SessionNameField(help_text="The name of the session that will do the work.")
    lease_token = StrictIntegerField(
        min_value=1,
        max_value=INTEGER_MAX,
        help_text="The token that the session received when it registered.",
    )
    max = StrictIntegerField(
        min_value=1,
        max_value=CLAIM_MAX,
        default=1,
        help_text="The maximum number of tasks to claim. The session's `max_concurrent_tasks` also applies.",
    )
    wait_s = StrictFloatField(
        min_value=0,
        max_value=CLAIM_WAIT_MAX_S,
        default=0,
        help_text="How long to wait if no task is available, in seconds.",
    )
    task_types = BoundedListField(
        child=StrictCharField(max_length=100),
        max_length=100,
        default=list,
        help_text="Claim only tasks of these types. Defaults to all types.",
    )
    request_id = StrictCharField(
        max_length=REQUEST_ID_MAX,
        required=False,
        help_text=(
            "A new value for each claim, such as a UUID. If the response is lost, send the same body again "
            "at once to get the same tasks. This costs much less than an `Idempotency-Key`."
        ),
    )


class ClaimedTaskSerializer(serializers.Serializer):
    """A task that the session has claimed."""

    id = serializers.UUIDField()
    task_type = serializers.CharField()
    task_data = ObjectField(
        bytes_max=TASK_DATA_BYTES_MAX,
        allow_null=True,
        help_text=(
            "The task's input. Null only if the database was unavailable: retrieve the task before "
            "you start work."
        ),
    )
    attempt = serializers.IntegerField(help_text="The number of this attempt, counting from 1.")
    claim_token = serializers.IntegerField(
        help_text="Send this token to start, renew, complete or fail the task."
    )
    claim_expires_at = serializers.DateTimeField(help_text="When the claim expires, unless you renew it.")
    claim_expires_in_s = serializers.FloatField(
        help_text="Seconds until the claim expires. Use this if your clock may differ from the server's."
    )
    lesson_id = serializers.UUIDField(allow_null=True)
    timeout_s = serializers.FloatField(
        allow_null=True,
        help_text=(
            "The time limit of this attempt, in seconds. A pushed task gets one heartbeat interval "
            "more. Null for no limit."
        ),
    )
    retry_count = serializers.IntegerField(help_text="The number of retries used so far.")


class ClaimAnswerSerializer(serializers.Serializer):
    """The tasks that were claimed."""

    tasks = ClaimedTaskSerializer(many=True)
    reason = serializers.CharField(
        required=False,
        help_text=(
            "Why `tasks` is empty: `nothing_pending`, `no_room` (the session is at its "
            "`max_concurrent_tasks`), `outside_window`, `unhealthy`, `paused`, `draining` or "
            "`failed`."
        ),
    )


class TokenSerializer(StrictSerializer):
    """Identifies a claim."""

    claim_token = StrictIntegerField(
        min_value=1,
        max_value=INTEGER_MAX,
        help_text="The token that you received when you claimed the task.",
    )


class TaskProgressSerializer(StrictSerializer):
    """A progress report. It replaces the previous one; without a report, the previous one is kept."""

    percent = PercentField(
        help_text="How much of the task is done, from 0 to 100. Fractions are rounded down."
    )
    note = StrictCharField(
        max_length=255, allow_blank=True, default="", help_text="A short description of the current step."
    )


class RenewTaskSerializer(TokenSerializer):
    """A claim to renew."""

    progress = TaskProgressSerializer(
        required=False,
        allow_null=True,
        help_text="A progress report, which replaces the previous one. Omit it to keep the previous one.",
    )


class CompleteSerializer(TokenSerializer):
    """A claim and the task's result."""

    result = AnyJSONField(
        bytes_max=RESULT_BYTES_MAX,
        required=False,
        allow_null=True,
        default=None,
        help_text="The task's output: any JSON value of up to 1 MiB.",
    )


class CompletionSerializer(CompleteSerializer):
    """One completion in a batch."""

    id = StrictUUIDField(help_text="The id of the task.")


@extend_schema_field(CompletionSerializer(many=True))
class CompletionsField(serializers.ListField):
    """A list of arbitrary values. The view validates each, so that a bad one does not fail the batch."""


class CompletionsSerializer(StrictSerializer):
    """A batch of completions."""

    completions = CompletionsField(
        child=serializers.JSONField(allow_null=True), allow_empty=True, help_text="Up to 5,000 completions."
    )


class FailSerializer(TokenSerializer):
    """A claim and the reason why the attempt failed."""

    error_message = StrictCharField(
        allow_blank=True,
        help_text=f"What went wrong. Only the first {ERROR_MESSAGE_MAX:,} characters are kept.",
    )
    retryable = StrictBooleanField(
        default=True, help_text="Set to `false` to fail the task for good, even if it has retries left."
    )


class Claim(CoordinationEndpoint):
    """The endpoint through which sessions claim tasks."""

    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Claim tasks",
        about=(
            "Claims up to `max` tasks that suit the session. No other session gets a task while its "
            "claim lasts. Renew each claim before it expires, and finish by completing or failing the "
            "task.\n\n"
            "With `wait_s` this is a long poll, which returns as soon as a task is available. If "
            "there is none, the response is 200 with an empty list and a `reason`.\n\n"
            "Tasks that were pushed to the session and not yet collected come first, whatever "
            "`task_types` says."
        ),
        request=ClaimSerializer,
        answers={200: ClaimAnswerSerializer},
        errors={
            404: "`not-found`: no session has this name. Register it first.",
            409: (
                "`lease-expired`: the lease has expired, or the token is not yours. Register the "
                "session again."
            ),
        },
        operation_id="claim_tasks",
    )
    def post(self, request: Request) -> Response:
        """Claim tasks and return them with their payloads and tokens."""
        self.only()
        body = self.body(ClaimSerializer)
        claimed = services.claim(
            body["session_name"],
            body["lease_token"],
            by=self.by,
            max_tasks=body["max"],
            task_types=tuple(body["task_types"]),
            wait_s=body["wait_s"],
            request_id=body.get("request_id", ""),
        )
        return self.answer(claim_answer(claimed), revision=claimed.revision)


class Start(CoordinationEndpoint):
    """The endpoint that starts a claimed task."""

    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Start a task",
        about=(
            "Moves a claimed task from `assigned` to `in_progress`. This step is optional, is safe to "
            "repeat, and does not renew the claim."
        ),
        request=TokenSerializer,
        answers={200: TaskChangeSerializer},
        errors={404: NOT_FOUND, 412: STALE_CLAIM},
        operation_id="start_task",
    )
    def post(self, request: Request, task_id: uuid.UUID) -> Response:
        """Mark the task as in progress and return its state."""
        self.only()
        body = self.body(TokenSerializer)
        done = services.start(task_id, body["claim_token"], by=self.by)
        return self.answer(task_change(done), revision=done.revision)


class Renew(CoordinationEndpoint):
    """The endpoint that renews a claim."""

    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Renew a claim",
        about=(
            "Extends the claim to the task's `claim_ttl_s` from now, but never beyond the "
            "attempt's time limit, and optionally reports progress. A heartbeat renews only the claims that it "
            "reports progress for."
        ),
        request=RenewTaskSerializer,
        answers={200: TaskChangeSerializer},
        errors={404: NOT_FOUND, 412: STALE_CLAIM},
        operation_id="renew_task",
    )
    def post(self, request: Request, task_id: uuid.UUID) -> Response:
        """Renew the claim and return the task's state with its new `claim_expires_at`."""
        self.only()
        body = self.body(RenewTaskSerializer)
        progress = body.get("progress") or {}
        done = services.renew(
            task_id,
            body["claim_token"],
            by=self.by,
            percent=progress.get("percent"),
            note=progress.get("note", ""),
        )
        return self.answer(task_change(done), revision=done.revision)


class Complete(CoordinationEndpoint):
    """The endpoint that completes a task."""

    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Complete a task",
        about=(
            "Marks a claimed task as `completed` and stores its result. Repeating the request with "
            "the same token returns 200 and keeps the first result. A result that is sent only with the "
            "repetition may or may not be stored."
        ),
        request=CompleteSerializer,
        answers={200: TaskChangeSerializer},
        errors={404: NOT_FOUND, 412: STALE_CLAIM},
        operation_id="complete_task",
    )
    def post(self, request: Request, task_id: uuid.UUID) -> Response:
        """Complete the task and return its state."""
        self.only()
        body = self.body(CompleteSerializer)
        done = services.complete(task_id, body["claim_token"], body["result"], by=self.by)
        return self.answer(task_change(done), revision=done.revision)


class Completions(CoordinationEndpoint):
    """The endpoint that completes a batch of tasks."""

    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Complete tasks in a batch",
        about=(
            "Completes many claimed tasks in one request. A rejected completion does not affect the "
            "others.\n\n"
            "The response is 200 with one result per completion, in order. Check each `status`: it is "
            "the HTTP status that completing that task alone would have returned, such as 412 for a "
            "stale token."
        ),
        request=CompletionsSerializer,
        answers={200: lines_of(TaskChangeSerializer)},
        operation_id="complete_tasks",
    )
    def post(self, request: Request) -> Response:
        """Complete the tasks and return one result for each, in order."""
        self.only()
        items = self.body(CompletionsSerializer)["completions"]
        check_batch(items)
        valid, errors = self.check_items(items, CompletionSerializer, ("body", "completions"))
        completions = [
            services.Completion(body["id"], body["claim_token"], body["result"]) for body in valid.values()
        ]
        answers = services.complete_many(completions, by=self.by) if completions else []
        lines = completion_lines(completions, answers)
        done = dict(zip(valid, lines, strict=True))
        return self.answer(in_order(done, errors), revision=highest_revision(answers))


class Fail(CoordinationEndpoint):
    """The endpoint that reports a failed attempt."""

    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Fail a task",
        about=(
            "Reports that the attempt failed. The task returns to `pending` and can be claimed again "
            "after a back-off. It becomes `failed` instead if it has no retries left or `retryable` "
            "is false.\n\n"
            "After three task failures in a row, the session itself becomes `failed` and gets no "
            "tasks until it is resumed."
        ),
        request=FailSerializer,
        answers={200: TaskChangeSerializer},
        errors={404: NOT_FOUND, 412: STALE_CLAIM},
        operation_id="fail_task",
    )
    def post(self, request: Request, task_id: uuid.UUID) -> Response:
        """Fail the attempt and return the task's `status`, `retry_count` and `run_after`."""
        self.only()
        body = self.body(FailSerializer)
        done = services.fail(
            task_id, body["claim_token"], body["error_message"], by=self.by, retryable=body["retryable"]
        )
        return self.answer(task_change(done), revision=done.revision)


def claim_answer(claimed: services.ClaimedTasks) -> dict[str, Any]:
    """Return the response body for a claim request."""
    tasks = [
        {
            "id": task.id,
            "task_type": task.task_type,
            "task_data": task.task_data,
            "attempt": task.attempt,
            "claim_token": task.claim_token,
            "claim_expires_at": task.claim_expires_at,
            "claim_expires_in_s": task.claim_expires_in_s,
            "lesson_id": task.lesson_id,
            "timeout_s": task.timeout_s,
            "retry_count": task.retry_count,
        }
        for task in claimed.tasks
    ]
    return {"tasks": tasks} if tasks else {"tasks": [], "reason": claimed.reason}


def completion_lines(
    completions: list[services.Completion], answers: list[services.TaskChange | CoordinationError]
) -> list[dict[str, Any]]:
    """Return one batch response item for each completion."""
    return [
        item(answer if isinstance(answer, Exception) else task_change(answer), id=completion.task_id)
        for completion, answer in zip(completions, answers, strict=True)
    ]
