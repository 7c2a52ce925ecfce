"""API endpoints for tasks: enqueueing, claiming, completing and failing, and the operator's actions."""

from __future__ import annotations

import uuid
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import django_filters
from drf_spectacular.utils import extend_schema_field
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint, in_order
from coordination.api.fields import (
    INTEGER_MAX,
    AnyJSONField,
    MomentField,
    ObjectField,
    OneOfField,
    PercentField,
    SessionNameField,
    StrictBooleanField,
    StrictFloatField,
    StrictUUIDField,
    capabilities,
    priority,
)
from coordination.api.refusals import item
from coordination.errors import CoordinationError, NotFound
from coordination.machine.kinds import DependencyPolicy
from coordination.machine.scoring import MAX_CANDIDATES
from coordination.models import (
    TASK_DATA_BYTES_MAX,
    AttemptOutcome,
    DistributedTask,
    TaskAttempt,
    TaskStatus,
    Tier,
)
from coordination.services.enqueueing import LARGE
from coordination.services.tasks import ERROR_MESSAGE_MAX, RESULT_BYTES_MAX
from gaia_site.api.bodies import check_batch
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import (
    BoundedListField,
    Flag,
    StrictCharField,
    StrictIntegerField,
    WholeNumberFilter,
    choices_filter,
)
from gaia_site.api.rows import RowSerializer
from gaia_site.api.schema import (
    NOT_FOUND,
    describes,
    help_texts,
    lines_of,
    list_parameters,
    one_or_lines,
    one_or_many,
    page_of,
)
from gaia_site.problems import invalid

TAG = "tasks"
ORDERINGS = ("-created_at", "priority", "updated_at")
CLAIM_WAIT_MAX_S = 30
CLAIM_MAX = 100
RETRIES_MAX = 100
DEPENDENCIES_MAX = 100
CLAIM_TTL_MAX_S = 86_400
TIMEOUT_MAX_S = 30 * 86_400
RUN_AFTER_MAX = timedelta(days=3_650)
STALE_CLAIM = (
    "`stale-token`: the claim has expired or ended, or is not yours. Nothing was changed. Stop working on "
    "the task."
)

_REFERENCES = {"lesson": "lesson_id", "session": "target_session", "task": "depends_on"}


def validate_run_after(run_after: datetime) -> None:
    """Reject a `run_after` beyond the longest delay that the state machine accepts."""
    if run_after - datetime.now(UTC) > RUN_AFTER_MAX:
        raise serializers.ValidationError("Must be at most ten years from now.")


class TaskSerializer(RowSerializer):
    """A unit of work."""

    lesson_id = serializers.UUIDField(allow_null=True)
    target_session = serializers.SlugRelatedField(
        slug_field="session_name",
        read_only=True,
        allow_null=True,
        help_text="The name of the only session that may get the task, or null for any.",
    )
    claimed_by = serializers.SlugRelatedField(
        slug_field="session_name",
        read_only=True,
        allow_null=True,
        help_text="The name of the session that holds the claim. Null if the task is pending or finished.",
    )
    required_capabilities = serializers.ListField(
        child=serializers.CharField(), help_text="The capabilities that a session needs to get the task."
    )
    required_tier = serializers.ChoiceField(
        choices=Tier.choices,
        allow_blank=True,
        help_text="The tier that a session must have to get the task. Empty for any.",
    )
    result = AnyJSONField(
        bytes_max=RESULT_BYTES_MAX,
        read_only=True,
        help_text="The result that the task was completed with, or null.",
    )
    task_data = ObjectField(bytes_max=TASK_DATA_BYTES_MAX, read_only=True, help_text="The task's input.")

    class Meta:
        model = DistributedTask
        fields: tuple[str, ...] = (
            "id",
            "idempotency_key",
            "task_type",
            "task_data",
            "status",
            "priority",
            "lesson_id",
            "target_session",
            "required_capabilities",
            "required_tier",
            "on_dependency_failure",
            "claimed_by",
            "claimed_at",
            "claim_expires_at",
            "claim_ttl_s",
            "run_after",
            "retry_count",
            "max_retries",
            "timeout_s",
            "progress",
            "progress_note",
            "result",
            "error_message",
            "completed_at",
            "created_by",
            "created_at",
            "updated_at",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            idempotency_key="The key that the task was enqueued with.",
            priority="Each point counts as one minute of waiting in the queue.",
            claim_expires_at="When the current claim expires, unless it is renewed.",
            claim_ttl_s="How long a claim lasts without a renewal, in seconds. Null for the server's default.",
            run_after="The task cannot be claimed before this time. Also set during a retry's back-off.",
            retry_count="The number of retries used so far.",
            timeout_s="The time limit of each attempt, in seconds. Null for no limit.",
            progress="The last reported progress of the current attempt, in percent. 100 once completed.",
            progress_note="The note sent with the last progress report.",
            error_message="Why the task is `failed` or `cancelled`. Each attempt has its own `error`.",
            completed_at="When the task finished, whether it was completed, failed or cancelled.",
            created_by="The key or user that enqueued the task.",
        )


class _BriefTaskSerializer(TaskSerializer):
    task_data = result = None  # type: ignore[assignment]  # how DRF removes inherited fields

    class Meta(TaskSerializer.Meta):
        fields = read_only_fields = tuple(name for name in TaskSerializer.Meta.fields if name not in LARGE)


class ListedTaskSerializer(TaskSerializer):
    """A task in a list."""

    task_data = ObjectField(
        bytes_max=TASK_DATA_BYTES_MAX,
        required=False,
        help_text="The task's input. Omitted with `brief=true`.",
    )
    result = AnyJSONField(
        bytes_max=RESULT_BYTES_MAX,
        required=False,
        help_text="The task's result, or null. Omitted with `brief=true`.",
    )
    error_message = serializers.CharField(
        required=False, help_text="Why the task failed or was cancelled. Omitted with `brief=true`."
    )


class AttemptSerializer(RowSerializer):
    """One claim of a task, and how it ended."""

    session_name = serializers.CharField(source="session.session_name", allow_null=True, default=None)
    claim_token = serializers.IntegerField(
        required=False,
        help_text="The attempt's claim token. While the attempt is running, only keys with `admin` see it.",
    )
    outcome = serializers.ChoiceField(choices=AttemptOutcome.choices)

    class Meta:
        model = TaskAttempt
        fields = (
            "attempt_number",
            "session_name",
            "claim_token",
            "started_at",
            "ended_at",
            "outcome",
            "error",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            attempt_number="Counts from 1.",
            ended_at="Null while the attempt is running.",
            error="Why the attempt did not complete the task.",
        )


class TaskWithHistorySerializer(TaskSerializer):
    """A task with its dependencies and all its attempts."""

    attempts = AttemptSerializer(many=True)
    depends_on = serializers.PrimaryKeyRelatedField(
        many=True, read_only=True, help_text="The ids of the tasks that this task depends on."
    )

    class Meta(TaskSerializer.Meta):
        fields = (*TaskSerializer.Meta.fields, "depends_on", "attempts")
        read_only_fields = fields


class NewTaskSerializer(StrictSerializer):
    """A task to enqueue."""

    idempotency_key = StrictCharField(
        max_length=255,
        help_text=(
            "Your unique name for the task. It identifies the task for as long as the task is "
            "retained, and is separate from the `Idempotency-Key` header."
        ),
    )
    task_type = StrictCharField(
        max_length=100,
        help_text=(
            "The kind of work, such as `docs.translate`. Agents can restrict their claims to certain types."
        ),
    )
    task_data = ObjectField(
        bytes_max=TASK_DATA_BYTES_MAX,
        default=dict,
        help_text="The task's input: any JSON object of up to 256 KiB. Defaults to `{}`.",
    )
    priority = priority(
        default=0,
        help_text=(
            "From -1,000 to 1,000. The oldest task goes first, and each point counts as one minute of age."
        ),
    )
    lesson_id = StrictUUIDField(
        required=False, allow_null=True, default=None, help_text="The lesson that the task belongs to."
    )
    target_session = SessionNameField(
        required=False,
        allow_null=True,
        default=None,
        help_text="The name of a registered session. Only that session can get the task.",
    )
    required_capabilities = capabilities(
        required=False,
        default=list,
        help_text="Only a session with all of these capabilities can get the task.",
    )
    required_tier = OneOfField(
        choices=Tier.choices,
        required=False,
        allow_null=True,
        default=None,
        help_text="Only a session of exactly this tier can get the task. A higher tier does not qualify.",
    )
    depends_on = BoundedListField(
        child=StrictUUIDField(),
        max_length=DEPENDENCIES_MAX,
        required=False,
        default=list,
        help_text="The ids of up to 100 existing tasks that must complete before this one can be claimed.",
    )
    on_dependency_failure = OneOfField(
        choices=[policy.value for policy in DependencyPolicy],
        default="fail",
        help_text=(
            "What happens if a dependency fails or is cancelled: `fail` fails this task too, and "
            "`release` stops it waiting for that dependency."
        ),
    )
    run_after = MomentField(
        required=False,
        allow_null=True,
        default=None,
        validators=[validate_run_after],
        help_text="The task cannot be claimed before this time, which may be up to ten years ahead.",
    )
    max_retries = StrictIntegerField(
        min_value=0,
        max_value=RETRIES_MAX,
        required=False,
        help_text=(
            "How many times the task is retried after its first attempt. Defaults to the server's "
            "setting, normally 3."
        ),
    )
    claim_ttl_s = StrictFloatField(
        min_value=0.1,
        max_value=CLAIM_TTL_MAX_S,
        required=False,
        allow_null=True,
        default=None,
        help_text=(
            "How long a claim lasts without a renewal, in seconds. Defaults to the server's setting, "
            "normally 600."
        ),
    )
    timeout_s = StrictFloatField(
        min_value=0.1,
        max_value=TIMEOUT_MAX_S,
        required=False,
        allow_null=True,
        default=None,
        help_text=(
            "The time limit of each attempt, in seconds from its claim. No renewal extends a claim "
            "beyond it. It does not lengthen `claim_ttl_s` or limit the wait in the queue. Defaults "
            "to no limit."
        ),
    )


class ChangedTaskSerializer(StrictSerializer):
    """Changes to a pending task. Omitted fields keep their values."""

    priority = priority(
        required=False,
        help_text="From -1,000 to 1,000. Each point counts as one minute of waiting in the queue.",
    )
    target_session = SessionNameField(
        required=False,
        allow_null=True,
        help_text="The name of the only session that may get the task, or null for any.",
    )
    max_retries = StrictIntegerField(
        min_value=0,
        max_value=RETRIES_MAX,
        required=False,
        help_text="The new limit on retries. It must not be less than the task's `retry_count`.",
    )
    run_after = MomentField(
        required=False,
        validators=[validate_run_after],
        help_text="The task cannot be claimed before this time. Send a past time to end a delay.",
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
        allow_null=True, help_text="The time limit of this attempt, in seconds. Null for no limit."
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
        max_length=ERROR_MESSAGE_MAX,
        allow_blank=True,
        help_text="What went wrong, in up to 4,000 characters.",
    )
    retryable = StrictBooleanField(
        default=True, help_text="Set to `false` to fail the task for good, even if it has retries left."
    )


class TaskReasonSerializer(StrictSerializer):
    """The reason for a cancellation."""

    reason = StrictCharField(
        required=False,
        allow_blank=True,
        max_length=500,
        default="",
        help_text="Becomes the task's `error_message`, and is passed to the session that holds the task.",
    )


class RetrySerializer(StrictSerializer):
    """The body is optional."""

    reason = StrictCharField(
        required=False,
        allow_blank=True,
        max_length=500,
        default="",
        help_text="Why the task is retried. It is recorded in the event history.",
    )


class TaskChangeSerializer(serializers.Serializer):
    """The state of a task after a change."""

    id = serializers.UUIDField()
    status = serializers.ChoiceField(choices=TaskStatus.choices)
    retry_count = serializers.IntegerField(help_text="The number of retries used so far.")
    claim_token = serializers.IntegerField(
        help_text="The token of the current claim, or of the claim that finished the task. Otherwise 0."
    )
    claim_expires_at = serializers.DateTimeField(
        allow_null=True, help_text="When the current claim expires. Null if there is none."
    )
    run_after = serializers.DateTimeField(
        allow_null=True, help_text="When a delayed task can next be claimed. Null if it is not delayed."
    )


class ScoreSerializer(serializers.Serializer):
    """How well a session suits a task. Each value is from 0 to 1,000, and higher is better."""

    total = serializers.IntegerField(help_text="The weighted mean of the other four values.")
    affinity = serializers.IntegerField(help_text="The session's effective affinity for the task's lesson.")
    same_lesson = serializers.IntegerField(
        help_text="1,000 if the session's `lesson_id` is the task's lesson, otherwise 0."
    )
    capacity = serializers.IntegerField(
        help_text="The share of the session's `max_concurrent_tasks` that is free."
    )
    reliability = serializers.IntegerField(
        help_text="The session's success rate, reduced for each consecutive failure."
    )


class CandidateSerializer(serializers.Serializer):
    """A session, assessed for one task."""

    session_name = serializers.CharField()
    reasons = serializers.ListField(
        child=serializers.CharField(), help_text="Why the session cannot get the task. Empty if it can."
    )
    score = ScoreSerializer(allow_null=True, help_text="Null if the session cannot get the task.")


class ExplanationSerializer(serializers.Serializer):
    """Why a task is or is not assigned."""

    task_id = serializers.UUIDField()
    status = serializers.ChoiceField(choices=TaskStatus.choices)
    obstacles = serializers.ListField(
        child=serializers.CharField(),
        help_text=(
            "Why no session can claim the task now, such as a dependency or a delay. Empty for a "
            "finished task."
        ),
    )
    session_name = serializers.CharField(
        help_text="The session that holds the claim. Empty if there is none."
    )
    waited_s = serializers.FloatField(
        allow_null=True,
        help_text="Seconds since the task was queued. Null if it is finished or not queued yet.",
    )
    candidates = CandidateSerializer(
        many=True,
        help_text=f"Up to {MAX_CANDIDATES} sessions that are online: the task's target first, then the best.",
    )


class TaskFilter(django_filters.FilterSet):
    """Query filters for the list of tasks."""

    status = choices_filter(TaskStatus, help_text="Only tasks with this status.")
    task_type = django_filters.CharFilter(strip=False, help_text="Only tasks of this type.")
    lesson_id = django_filters.UUIDFilter(field_name="lesson_id", help_text="Only tasks of this lesson.")
    claimed_by = django_filters.CharFilter(
        field_name="claimed_by__session_name",
        help_text="Only tasks that the session with this name holds now. Finished tasks never match.",
    )
    priority_min = WholeNumberFilter(
        field_name="priority",
        lookup_expr="gte",
        min_value=-(2**31),
        max_value=2**31 - 1,
        help_text="Only tasks with at least this priority.",
    )
    created_after = django_filters.IsoDateTimeFilter(
        field_name="created_at", lookup_expr="gt", help_text="Only tasks created after this time."
    )
    brief = Flag(
        method=lambda rows, *_: rows,  # filters nothing: the view reads this flag
        help_text="If true, omits `task_data`, `result` and `error_message`, which can be large.",
    )

    class Meta:
        model = DistributedTask
        fields: tuple[str, ...] = ()


class Tasks(CoordinationEndpoint):
    """The collection of tasks."""

    scopes = {"GET": AGENTS, "POST": AGENTS}

    @describes(
        tag=TAG,
        summary="List tasks",
        about=(
            "Returns a page of tasks, newest first by default. A page ends early at about 8 MiB of "
            "data and results; use `brief=true` to check on many tasks quickly."
        ),
        answers={200: page_of(ListedTaskSerializer)},
        parameters=list_parameters(TaskFilter, ORDERINGS),
        reads_coordination=True,
        operation_id="list_tasks",
    )
    def get(self, request: Request) -> Response:
        """Return a page of tasks."""
        queryset = access.tasks(self.caller).select_related("claimed_by", "target_session")
        if request.query_params.get("brief") in ("true", "1"):
            return self.one_page(queryset.defer(*LARGE), TaskFilter, ORDERINGS, _BriefTaskSerializer)
        return self.one_page(queryset, TaskFilter, ORDERINGS, TaskSerializer, large=("task_data", "result"))

    @describes(
        tag=TAG,
        summary="Enqueue tasks",
        about=(
            "Adds a task to the queue and returns it with 201. If a task with the same "
            "`idempotency_key` and body exists, returns that task with 200, even if it has failed.\n\n"
            "To enqueue a batch, send a list. The response is 200 with one result per task, in order: "
            "`status` is that item's HTTP status, and `state` is the task's status. Tasks that "
            "already exist are returned without `task_data`, `result` and `error_message` if those "
            "add up to more than 32 MiB."
        ),
        request=one_or_many(NewTaskSerializer),
        answers={201: TaskSerializer, 200: one_or_lines(TaskSerializer)},
        errors={
            400: (
                "`validation-error`: a field is invalid, or `lesson_id`, `target_session` or "
                "`depends_on` names something that does not exist. See `errors`."
            ),
            409: (
                "`conflict`: a task with this `idempotency_key` exists with a different body. Use a "
                "new key for a new task."
            ),
            503: (
                '`no-leader` or `overloaded`. If the body has `"outcome": "stored"`, the tasks in '
                "`task_ids` are stored and the next leader will queue them. In any case it is safe to "
                "repeat the request with the same `idempotency_key`."
            ),
        },
        operation_id="enqueue_task",
    )
    def post(self, request: Request) -> Response:
        """Enqueue one task (201, or 200 if it already exists) or a batch (200)."""
        self.only()
        items = self.items()
        if items is not None:
            return self._post_many(items)
        body = self.body(NewTaskSerializer)
        try:
            enqueued = services.enqueue(new_task(body), by=self.by)
        except NotFound as error:
            raise missing(error, ("body",)) from error
        status = 201 if enqueued.is_new else 200
        return self.answer(TaskSerializer(enqueued.task).data, revision=enqueued.revision, status=status)

    def _post_many(self, items: list[Any]) -> Response:
        valid, errors = self.check_items(items, NewTaskSerializer)
        answers = (
            services.enqueue_many([new_task(body) for body in valid.values()], by=self.by) if valid else []
        )
        whole, brief = TaskSerializer(), _BriefTaskSerializer()
        done = {
            index: _line(index, answer, whole, brief) for index, answer in zip(valid, answers, strict=True)
        }
        return self.answer(in_order(done, errors), revision=_highest_revision(answers))


class Task(CoordinationEndpoint):
    """One task."""

    scopes = {"GET": AGENTS, "PATCH": ("admin",), "DELETE": ("admin",)}

    @describes(
        tag=TAG,
        summary="Retrieve a task",
        about="Returns a task with its result, dependencies and attempts.",
        answers={200: TaskWithHistorySerializer},
        errors={404: NOT_FOUND},
        reads_coordination=True,
        operation_id="get_task",
    )
    def get(self, request: Request, task_id: uuid.UUID) -> Response:
        """Return the task with its attempts. Only operators see the token of a running attempt."""
        self.only("consistency", "min_index")
        revision = self.read_index()
        data = TaskWithHistorySerializer(selectors.task(task_id)).data
        if not access.may_operate(self.caller):
            for attempt in data["attempts"]:
                if attempt["outcome"] == AttemptOutcome.RUNNING:
                    del attempt["claim_token"]
        return self.answer(data, revision=revision)

    @describes(
        tag=TAG,
        summary="Update a pending task",
        about=(
            "Changes the priority, target session, retry limit or start time of a task that is `pending`."
        ),
        request=ChangedTaskSerializer,
        answers={200: TaskChangeSerializer},
        errors={
            404: NOT_FOUND,
            409: (
                "`conflict`: the task is claimed or finished, or is stored but not queued yet. "
                "Retrieve it to see its status."
            ),
        },
        operation_id="update_task",
    )
    def patch(self, request: Request, task_id: uuid.UUID) -> Response:
        """Update the pending task and return its state."""
        self.only()
        change = self.body(ChangedTaskSerializer)
        if change.get("target_session", "") is None:
            change["target_session"] = ""
        selectors.task(task_id)
        try:
            done = services.update_task(task_id, by=self.by, **change)
        except NotFound as error:
            raise missing(error, ("body",)) from error
        return self.answer(task_change(done), revision=done.revision)

    @describes(
        tag=TAG,
        summary="Delete a task",
        about=(
            "Deletes a pending or finished task. Deleting a task that is not completed counts as a "
            "failure for the tasks that depend on it."
        ),
        answers={204: None},
        errors={
            404: NOT_FOUND,
            409: (
                "`conflict`: the task is claimed, so cancel it first. Also returned if deleting it "
                "would fail a dependent task that is not queued yet; try again shortly."
            ),
        },
        operation_id="delete_task",
    )
    def delete(self, request: Request, task_id: uuid.UUID) -> Response:
        """Delete the task."""
        self.only()
        selectors.task(task_id)
        revision = services.delete_task(task_id, by=self.by)
        return self.answer(None, revision=revision or self.index_of_rows(), status=204)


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
            "Extends the claim to the task's `claim_ttl_s` from now, but never beyond its "
            "`timeout_s`, and optionally reports progress. A heartbeat renews only the claims that it "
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
            "the same token returns 200 and keeps the first result."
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
        return self.answer(in_order(done, errors), revision=_highest_revision(answers))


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


class Cancel(CoordinationEndpoint):
    """The endpoint through which an operator cancels a task."""

    scopes = {"POST": ("admin",)}

    @describes(
        tag=TAG,
        summary="Cancel a task",
        about=(
            "Cancels a pending or claimed task. Its claim token stops working, and its session "
            "receives a `cancel_task` directive with the next heartbeat. Tasks that depend on it "
            "follow their `on_dependency_failure`."
        ),
        request=TaskReasonSerializer,
        answers={200: TaskChangeSerializer},
        errors={
            404: NOT_FOUND,
            409: (
                "`conflict`: the task has already completed or failed, or is stored but not queued "
                "yet. Retrieve it to see its status."
            ),
        },
        operation_id="cancel_task",
    )
    def post(self, request: Request, task_id: uuid.UUID) -> Response:
        """Cancel the task and return its state."""
        self.only()
        reason = self.body(TaskReasonSerializer)["reason"]
        done = services.cancel(task_id, by=self.by, reason=reason)
        return self.answer(task_change(done), revision=done.revision)


class Retry(CoordinationEndpoint):
    """The endpoint through which an operator requeues a failed or cancelled task."""

    scopes = {"POST": ("admin",)}

    @describes(
        tag=TAG,
        summary="Retry a task",
        about=(
            "Returns a failed or cancelled task to the queue. Its `retry_count` and `run_after` are "
            "reset, and it waits for its dependencies again. Tasks that failed because of it are not "
            "retried."
        ),
        request=RetrySerializer,
        answers={200: TaskChangeSerializer},
        errors={
            404: NOT_FOUND,
            409: (
                "`conflict`: the task is not failed or cancelled, or a dependency that would fail it "
                "is itself failed or cancelled. In that case, retry the task named in `depends_on` "
                "first."
            ),
        },
        operation_id="retry_task",
    )
    def post(self, request: Request, task_id: uuid.UUID) -> Response:
        """Requeue the task and return its state."""
        self.only()
        done = services.retry(task_id, by=self.by, reason=self.body(RetrySerializer)["reason"])
        return self.answer(task_change(done), revision=done.revision)


class Explain(CoordinationEndpoint):
    """The endpoint that explains why a task is or is not assigned."""

    scopes = {"GET": AGENTS}

    @describes(
        tag=TAG,
        summary="Explain a task's scheduling",
        about=(
            "Shows why a task is or is not assigned: what holds it back, which sessions could get it, "
            "and why the others cannot."
        ),
        answers={200: ExplanationSerializer},
        errors={404: NOT_FOUND},
        operation_id="explain_task",
    )
    def get(self, request: Request, task_id: uuid.UUID) -> Response:
        """Return what holds the task back, and how each candidate session scores for it."""
        self.only()
        task = selectors.task(task_id)
        live = services.explain_task(task_id)
        if live is None and not task.is_final():  # it may just have finished
            task = self.read_after_write(selectors.applied_revision(), lambda: selectors.task(task_id))
        return self.answer(_explanation(task, live), revision=self.index_of_rows())


def _explanation(task: DistributedTask, live: dict[str, Any] | None) -> dict[str, Any]:
    if live is None:
        obstacles = ["waits to be queued"] if task.status == TaskStatus.PENDING else []
        nobody: dict[str, Any] = {"session_name": "", "waited_s": None, "candidates": []}
        return {"task_id": task.pk, "status": task.status, "obstacles": obstacles} | nobody
    waited_ms = live.pop("waited_ms")
    return live | {"waited_s": waited_ms / 1000}


# --- shared with the hot routes ------------------------------------------------------------------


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


def task_change(done: services.TaskChange) -> dict[str, Any]:
    """Return the response body for a command on one task."""
    return {
        "id": done.task_id,
        "status": done.status,
        "retry_count": done.retry_count,
        "claim_token": done.claim_token,
        "claim_expires_at": done.claim_expires_at,
        "run_after": done.run_after,
    }


def completion_lines(
    completions: list[services.Completion], answers: list[services.TaskChange | CoordinationError]
) -> list[dict[str, Any]]:
    """Return one batch response item for each completion."""
    return [
        item(answer if isinstance(answer, Exception) else task_change(answer), id=completion.task_id)
        for completion, answer in zip(completions, answers, strict=True)
    ]


def new_task(body: Mapping[str, Any]) -> services.NewTask:
    """Convert a validated body to the service's `NewTask`."""
    return services.NewTask(
        idempotency_key=body["idempotency_key"],
        task_type=body["task_type"],
        task_data=body["task_data"],
        priority=body["priority"],
        lesson_id=body["lesson_id"],
        target_session=body["target_session"],
        required_capabilities=tuple(body["required_capabilities"]),
        required_tier=body["required_tier"] or "",
        depends_on=tuple(body["depends_on"]),
        on_dependency_failure=body["on_dependency_failure"],
        run_after=body["run_after"],
        max_retries=body.get("max_retries"),
        claim_ttl_s=body["claim_ttl_s"],
        timeout_s=body["timeout_s"],
    )


def missing(error: NotFound, loc: tuple[str | int, ...]) -> Exception:
    """Convert NotFound for a referenced object to a validation problem on the field that refers to it."""
    return invalid((*loc, _REFERENCES[error.kind]), f"There is no {error.kind} {error.name}.")


def _line(
    index: int, answer: services.Enqueued | CoordinationError, whole: TaskSerializer, brief: TaskSerializer
) -> dict[str, Any]:
    if isinstance(answer, NotFound):
        return item(missing(answer, ("body", index)))
    if isinstance(answer, CoordinationError):
        return item(answer)
    serializer = brief if answer.task.get_deferred_fields() else whole
    return item(serializer.to_representation(answer.task), 201 if answer.is_new else 200)


def _highest_revision(answers: list[Any]) -> int:
    """Return the highest revision among a batch's results, or 0."""
    return max((getattr(answer, "revision", 0) for answer in answers), default=0)
