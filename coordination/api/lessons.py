"""API endpoints for lessons, which are groups of tasks with one objective."""

import uuid
from typing import Any

import django_filters
from django.db import transaction
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint
from coordination.api.fields import ObjectField, StrictBooleanField, priority
from coordination.errors import NotFound
from coordination.models import Lesson, LessonStatus
from coordination.services.sessions import METADATA_BYTES_MAX
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import StrictCharField, StrictIntegerField, choices_filter
from gaia_site.api.rows import RowSerializer
from gaia_site.api.schema import NOT_FOUND, describes, help_texts, list_parameters, page_of
from gaia_site.problems import invalid

TAG = "lessons"
ORDERINGS = ("-created_at", "priority", "updated_at")
DESCRIPTION_MAX = 20_000
MINUTES_MAX = 1_000_000
ABOUT_PRIORITY = (
    "From -1,000 to 1,000. It only orders lists of lessons. To run tasks sooner, raise their own `priority`."
)
ABOUT_TOTAL = "The number of tasks, not counting those that are cancelled or still wait to be queued."
ABOUT_ESTIMATE = "Your own estimate, in minutes. It affects neither scheduling nor `eta_s`."


class LessonSerializer(RowSerializer):
    """A group of tasks with one objective. Its counters and status follow its tasks."""

    project = serializers.SlugRelatedField(
        slug_field="name",
        read_only=True,
        allow_null=True,
        help_text="The name of the project that the lesson belongs to, or null.",
    )
    project_id = serializers.UUIDField(allow_null=True, read_only=True)
    percent = serializers.FloatField(
        source="progress_percentage",
        read_only=True,
        help_text="Completed tasks as a percentage of `tasks_total`.",
    )
    metadata = serializers.DictField()

    class Meta:
        model = Lesson
        fields = (
            "id",
            "project",
            "project_id",
            "title",
            "description",
            "status",
            "priority",
            "tasks_total",
            "tasks_completed",
            "tasks_failed",
            "percent",
            "estimated_duration_minutes",
            "metadata",
            "created_at",
            "updated_at",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            priority="Only orders lists of lessons.",
            tasks_total=ABOUT_TOTAL,
            estimated_duration_minutes="Your own estimate. It has no effect on scheduling.",
        )


class NewLessonSerializer(StrictSerializer):
    """A lesson to create."""

    project = StrictCharField(
        max_length=255,
        required=False,
        allow_null=True,
        allow_blank=True,
        default=None,
        help_text="The project to group the lesson under: its id, or a name, which is created if it is new.",
    )
    title = StrictCharField(max_length=255, help_text="A short name for the lesson.")
    description = StrictCharField(
        max_length=DESCRIPTION_MAX,
        allow_blank=True,
        default="",
        help_text="The lesson's objective, in up to 20,000 characters.",
    )
    priority = priority(default=0, help_text=ABOUT_PRIORITY)
    estimated_duration_minutes = StrictIntegerField(
        min_value=0,
        max_value=MINUTES_MAX,
        required=False,
        allow_null=True,
        default=None,
        help_text=ABOUT_ESTIMATE,
    )
    metadata = ObjectField(
        bytes_max=METADATA_BYTES_MAX,
        default=dict,
        help_text="Any JSON object of up to 16 KiB, for your own use.",
    )


class ChangedLessonSerializer(StrictSerializer):
    """Changes to a lesson. Omitted fields keep their values."""

    is_patch = True

    project = StrictCharField(
        max_length=255,
        required=False,
        allow_null=True,
        allow_blank=True,
        help_text="A project's id, or a name, which is created if it is new. Null or empty for no project.",
    )
    title = StrictCharField(max_length=255, required=False, help_text="A short name for the lesson.")
    description = StrictCharField(
        max_length=DESCRIPTION_MAX,
        allow_blank=True,
        required=False,
        help_text="The lesson's objective, in up to 20,000 characters.",
    )
    priority = priority(required=False, help_text=ABOUT_PRIORITY)
    estimated_duration_minutes = StrictIntegerField(
        min_value=0, max_value=MINUTES_MAX, required=False, allow_null=True, help_text=ABOUT_ESTIMATE
    )
    metadata = ObjectField(
        bytes_max=METADATA_BYTES_MAX,
        required=False,
        help_text="Any JSON object of up to 16 KiB. It replaces the previous one.",
    )
    archived = StrictBooleanField(
        required=False,
        help_text=(
            "`true` archives the lesson and `false` reopens it. An archived lesson's tasks still run, "
            "and you can add more."
        ),
    )


class ProgressSerializer(serializers.Serializer):
    """The progress of a lesson."""

    tasks_total = serializers.IntegerField(help_text=ABOUT_TOTAL)
    tasks_completed = serializers.IntegerField()
    tasks_failed = serializers.IntegerField()
    tasks_pending = serializers.IntegerField(
        help_text="Unlike `tasks_total` and the lesson's status, this counts tasks that still wait to be queued."
    )
    tasks_running = serializers.IntegerField(
        help_text="The number of tasks that are `assigned` or `in_progress`."
    )
    percent = serializers.FloatField(help_text="Completed tasks as a percentage of `tasks_total`.")
    eta_s = serializers.FloatField(
        allow_null=True,
        help_text=(
            "The estimated seconds until all tasks are finished, from the mean time of the latest "
            f"{selectors.ETA_TASKS:,} completions. 0 if no task is left; otherwise null until the first "
            "completion."
        ),
    )


class LessonFilter(django_filters.FilterSet):
    """Query filters for the list of lessons."""

    status = choices_filter(LessonStatus, help_text="Only lessons with this status.")
    project = django_filters.CharFilter(
        field_name="project__name", strip=False, help_text="Only lessons of the project with this name."
    )

    class Meta:
        model = Lesson
        fields: tuple[str, ...] = ()


class Lessons(CoordinationEndpoint):
    """The collection of lessons."""

    scopes = {"GET": AGENTS, "POST": AGENTS}
    writes_rows_alone = True

    @describes(
        tag=TAG,
        summary="List lessons",
        about="Returns a page of lessons, newest first by default.",
        answers={200: page_of(LessonSerializer)},
        parameters=list_parameters(LessonFilter, ORDERINGS),
        reads_coordination=True,
        operation_id="list_lessons",
    )
    def get(self, request: Request) -> Response:
        """Return a page of lessons."""
        queryset = access.lessons(self.caller).select_related("project")
        return self.one_page(queryset, LessonFilter, ORDERINGS, LessonSerializer)

    @describes(
        tag=TAG,
        summary="Create a lesson",
        about="Creates an empty lesson. To add tasks, enqueue them with its id as `lesson_id`.",
        request=NewLessonSerializer,
        answers={201: LessonSerializer},
        operation_id="create_lesson",
    )
    def post(self, request: Request) -> Response:
        """Create a lesson and return it."""
        self.only()
        body = self.body(NewLessonSerializer)
        lesson = _with_known_project(services.create_lesson, **body)
        return self.answer(LessonSerializer(lesson).data, revision=self.index_of_rows(), status=201)


class OneLesson(CoordinationEndpoint):
    """One lesson."""

    scopes = {"GET": AGENTS, "PATCH": AGENTS, "DELETE": AGENTS}

    @describes(
        tag=TAG,
        summary="Retrieve a lesson",
        about="Returns a lesson with its status and task counters.",
        answers={200: LessonSerializer},
        errors={404: NOT_FOUND},
        reads_coordination=True,
        operation_id="get_lesson",
    )
    def get(self, request: Request, lesson_id: uuid.UUID) -> Response:
        """Return the lesson."""
        self.only("consistency", "min_index")
        revision = self.read_index()
        return self.answer(LessonSerializer(selectors.lesson(lesson_id)).data, revision=revision)

    @describes(
        tag=TAG,
        summary="Update a lesson",
        about="Changes a lesson's details, or archives or reopens it.",
        request=ChangedLessonSerializer,
        answers={200: LessonSerializer},
        errors={404: NOT_FOUND},
        operation_id="update_lesson",
    )
    def patch(self, request: Request, lesson_id: uuid.UUID) -> Response:
        """Update, archive or reopen the lesson, and return it."""
        self.only()
        change = self.body(ChangedLessonSerializer)
        archived = change.pop("archived", None)
        selectors.lesson(lesson_id)
        # If the log is unavailable, the client is told that nothing was changed, so roll everything back.
        with transaction.atomic():
            # Archive before the update locks the row, or the whole projection would wait for that lock.
            if archived is not None:
                _with_known_project(services.checked_lesson_changes, **change)
                status, revision = services.archive_lesson(lesson_id, by=self.by, archived=archived)
            data = LessonSerializer(_with_known_project(services.update_lesson, lesson_id, **change)).data
        if archived is None:
            return self.answer(data, revision=self.index_of_rows())
        return self.answer(data | {"status": status}, revision=revision)

    @describes(
        tag=TAG,
        summary="Delete a lesson",
        about="Deletes a lesson. Its tasks are kept and still run, without a lesson.",
        answers={204: None},
        errors={404: NOT_FOUND},
        operation_id="delete_lesson",
    )
    def delete(self, request: Request, lesson_id: uuid.UUID) -> Response:
        """Delete the lesson."""
        self.only()
        revision = services.delete_lesson(lesson_id, by=self.by)
        return self.answer(None, revision=revision, status=204)


class Progress(CoordinationEndpoint):
    """The progress of one lesson."""

    scopes = {"GET": AGENTS}

    @describes(
        tag=TAG,
        summary="Retrieve a lesson's progress",
        about="Returns the lesson's task counts by status, and an estimate of the time left.",
        answers={200: ProgressSerializer},
        errors={404: NOT_FOUND},
        reads_coordination=True,
        operation_id="get_lesson_progress",
    )
    def get(self, request: Request, lesson_id: uuid.UUID) -> Response:
        """Return the task counts, the percentage completed and the estimated time left."""
        self.only("consistency", "min_index")
        revision = self.read_index()
        progress = selectors.lesson_progress(lesson_id)
        return self.answer(ProgressSerializer(progress).data, revision=revision)


def _with_known_project(service: Any, *arguments: Any, **values: Any) -> Lesson:
    """Call `service`, reporting an unknown project id as a validation error instead of a 404."""
    try:
        return service(*arguments, **values)
    except NotFound as error:
        if error.kind != "project":
            raise
        raise invalid(("body", "project"), f"There is no project {error.name}.") from error
