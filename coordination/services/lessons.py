"""Services for lessons and projects.

Descriptive fields are written directly to PostgreSQL. A lesson's counters and status follow its tasks, so
archiving and deleting go through the log.
"""

import uuid
from collections.abc import Mapping
from functools import partial
from typing import Any

from django.db import transaction
from django.utils import timezone

from coordination.access import Caller
from coordination.errors import InvalidError, NotFound
from coordination.log.protocol import sub_id
from coordination.machine import commands
from coordination.machine.outcomes import Done, LessonAnswer
from coordination.models import Lesson, LessonStatus, Project, ProjectionState
from coordination.services.sessions import metadata_text
from coordination.services.submitting import accepted, id_or_fresh, submit, submit_one

TITLE_MAX = 255
CHANGEABLE = frozenset(
    {"title", "description", "priority", "estimated_duration_minutes", "metadata", "project"}
)


def create_project(name: str) -> Project:
    """Return the project with this name, creating it if necessary."""
    if not 1 <= len(name) <= TITLE_MAX:
        raise InvalidError("project", f"must be 1 to {TITLE_MAX} characters")
    return Project.objects.get_or_create(name=name)[0]


def create_lesson(
    title: str,
    *,
    project: str | uuid.UUID | None = None,
    description: str = "",
    priority: int = 0,
    estimated_duration_minutes: int | None = None,
    metadata: Mapping[str, Any] | None = None,
) -> Lesson:
    """Create a pending lesson. `project` is an id, or a name, which is created if it is new."""
    values = _checked({"title": title, "description": description, "metadata": metadata or {}})
    return Lesson.objects.create(
        **values,
        project=_project(project),
        priority=priority,
        estimated_duration_minutes=estimated_duration_minutes,
    )


def update_lesson(lesson_id: uuid.UUID, **changes: Any) -> Lesson:
    """Change the given fields, which cannot include counters or status. Raises NotFound, InvalidError."""
    Lesson.objects.filter(pk=lesson_id).update(**checked_lesson_changes(**changes), updated_at=timezone.now())
    return _row_of(lesson_id)


def checked_lesson_changes(**changes: Any) -> dict[str, Any]:
    """Validate `changes` and return the values that `update_lesson` would write.

    This creates the project if its name is new. Raises NotFound, InvalidError.
    """
    for name in changes:
        if name not in CHANGEABLE:
            raise InvalidError(
                name, f"cannot be changed; the changeable fields are {', '.join(sorted(CHANGEABLE))}"
            )
    if "project" in changes:
        changes["project"] = _project(changes["project"])
    return _checked(changes)


def archive_lesson(lesson_id: uuid.UUID, *, by: Caller, archived: bool = True) -> tuple[str, int]:
    """Archive or reopen a lesson. Return its status and the revision. Its tasks keep running."""
    lesson, request_id = _row_of(lesson_id), id_or_fresh(by.request_id)
    archive = partial(commands.LessonArchive, actor=by.actor, lesson_id=str(lesson_id))
    steps = [archive(request_id=request_id, archived=archived)]
    if not archived and lesson.status == LessonStatus.ARCHIVED:
        # A cluster that started empty takes the lesson for open, so reopening it alone would cause no event
        # and leave the row archived. For any other cluster, archiving it again changes nothing. Both steps
        # get new ids, because an earlier attempt of this request may have sent the reopening alone.
        steps = [
            archive(request_id=sub_id(request_id, 0), archived=True),
            archive(request_id=sub_id(request_id, 1), archived=False),
        ]
    answer, revision = accepted(submit(steps, by)[-1], LessonAnswer)
    return answer.status, revision


def delete_lesson(lesson_id: uuid.UUID, *, by: Caller) -> int:
    """Delete a lesson and return the revision. Its tasks remain, without a lesson. Raises NotFound."""
    lesson = _row_of(lesson_id)
    command = commands.LessonDelete(
        request_id=id_or_fresh(by.request_id), actor=by.actor, lesson_id=str(lesson_id)
    )
    _, revision = submit_one(command, by, Done)
    with transaction.atomic():
        # The projection also updates this lesson's tasks and sessions, in a different order. Pause it to
        # avoid a deadlock.
        ProjectionState.hold()
        # Lock the lesson, so that a concurrent enqueue waits and then finds no lesson instead of making the
        # delete fail.
        Lesson.objects.select_for_update().filter(pk=lesson_id).first()
        lesson.delete()
    return revision


def _row_of(lesson_id: uuid.UUID) -> Lesson:
    lesson = Lesson.objects.select_related("project").filter(pk=lesson_id).first()
    if lesson is None:
        raise NotFound("lesson", lesson_id)
    return lesson


def _project(project: str | uuid.UUID | None) -> Project | None:
    if project is None or project == "":
        return None
    try:
        project_id = project if isinstance(project, uuid.UUID) else uuid.UUID(project)
    except ValueError:
        return create_project(str(project))
    if found := Project.objects.filter(pk=project_id).first():
        return found
    if str(project).lower() == str(project_id):
        raise NotFound("project", project_id)
    return create_project(str(project))  # `UUID` also accepts any 32 hex digits, such as a digest


def _checked(values: dict[str, Any]) -> dict[str, Any]:
    if "title" in values and not 1 <= len(values["title"]) <= TITLE_MAX:
        raise InvalidError("title", f"must be 1 to {TITLE_MAX} characters")
    for name in ("title", "description"):
        if "\0" in values.get(name, ""):
            raise InvalidError(name, "a NUL character cannot be stored")
    if "metadata" in values:
        metadata_text(values["metadata"])
        values = values | {"metadata": dict(values["metadata"])}
    return values
