"""API endpoints for the task queue: enqueueing, reading, changing, cancelling and retrying."""

import uuid
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

import django_filters
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint, in_order
from coordination.api.fields import (
    AnyJSONField,
    MomentField,
    ObjectField,
    OneOfField,
    SessionNameField,
    StrictFloatField,
    StrictUUIDField,
    capabilities,
    priority,
)
from coordination.api.refusals import item
from coordination.errors import CoordinationError, NotFound
from coordination.machine.kinds import DependencyPolicy
from coordination.models import (
    TASK_DATA_BYTES_MAX,
    AttemptOutcome,
    ClaudeSession,
    DistributedTask,
    TaskAttempt,
    TaskStatus,
    Tier,
)
from coordination.services.enqueueing import LARGE
from coordination.services.results import RESULT_BYTES_MAX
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
    list_parameters,
    one_or_lines,
    one_or_many,
    page_of,
)
from gaia_site.problems import invalid

TAG = "tasks"
ORDERINGS = ("-created_at", "priority", "updated_at")
RETRIES_MAX = 100
DEPENDENCIES_MAX = 100
CLAIM_TTL_MAX_S = 86_400
TIMEOUT_MAX_S = 30 * 86_400
RUN_AFTER_MAX = timedelta(days=3_650)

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
        help_text="The name or id of a registered session. Only that session can get the task.",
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
        allow_blank=True,  # as in a response, so that a task can be copied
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

    is_patch = True

    priority = priority(
        required=False,
        help_text="From -1,000 to 1,000. Each point counts as one minute of waiting in the queue.",
    )
    target_session = SessionNameField(
        required=False,
        allow_null=True,
        help_text="The name or id of the only session that may get the task, or null for any.",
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
    claim_expires_in_s = serializers.FloatField(
        allow_null=True,
        help_text="The same in seconds from now, in case your clock differs from the server's.",
    )
    run_after = serializers.DateTimeField(
        allow_null=True, help_text="When a delayed task can next be claimed. Null if it is not delayed."
    )


class TaskFilter(django_filters.FilterSet):
    """Query filters for the list of tasks."""

    status = choices_filter(TaskStatus, help_text="Only tasks with this status.")
    task_type = django_filters.CharFilter(strip=False, help_text="Only tasks of this type.")
    lesson_id = django_filters.UUIDFilter(field_name="lesson_id", help_text="Only tasks of this lesson.")
    claimed_by = django_filters.CharFilter(
        method=lambda rows, _, text: rows.filter(
            claimed_by__in=ClaudeSession.objects.with_name_or_id([text])
        ),
        help_text="Only tasks that the session with this name or id holds now. Finished tasks never match.",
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
        return self.answer(in_order(done, errors), revision=highest_revision(answers))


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


def task_change(done: services.TaskChange) -> dict[str, Any]:
    """Return the response body for a command on one task."""
    return {
        "id": done.task_id,
        "status": done.status,
        "retry_count": done.retry_count,
        "claim_token": done.claim_token,
        "claim_expires_at": done.claim_expires_at,
        "claim_expires_in_s": done.claim_expires_in_s,
        "run_after": done.run_after,
    }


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


def highest_revision(answers: list[Any]) -> int:
    """Return the highest revision among a batch's results, or 0."""
    return max((getattr(answer, "revision", 0) for answer in answers), default=0)
