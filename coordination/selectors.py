"""Read-only queries on the projected coordination tables.

The tables lag behind the log, and `projected_revision` (the watermark) says how far they have got. To read
your own writes, pass the write's revision to `wait_until_projected`. For a linearizable read, wait for
`linearizable_revision`.
"""

import asyncio
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

from django.core.exceptions import ObjectDoesNotExist
from django.db.models import Avg, Count, F, Min, Prefetch, QuerySet

from coordination.errors import NotAvailable, NotFound
from coordination.log.client import node_client
from coordination.models import (
    LIVE,
    ClaudeSession,
    CoordinationEvent,
    CoordinationEventQuerySet,
    DistributedLock,
    DistributedTask,
    Lesson,
    ProjectionState,
    SessionAffinity,
    TaskAttempt,
)
from gaia_site.database.background import Batcher, release_connection
from gaia_site.database.plans import without_prepared_statements
from gaia_site.database.statements import Statement

WRITE_SHOWN_S = 1.0
"""How long the response to a write waits for the projection to include that write."""
PROJECTION_WAIT_S = 5.0
ETA_TASKS = 1_000
"""How many of a lesson's latest completions its estimate is based on. An old lesson may have millions."""
_POLL_S = 0.005


# Consistency


def projected_revision() -> int:
    """Return the watermark. The tables reflect every event up to this revision."""
    return ProjectionState.objects.values_list("revision", flat=True).first() or 0


def wait_until_projected(revision: int, timeout_s: float = PROJECTION_WAIT_S) -> int:
    """Wait until the watermark reaches `revision`, and return it. Raises NotAvailable on timeout."""
    ends_s = time.monotonic() + timeout_s
    pause_s = _POLL_S
    while True:
        projected = projected_revision()
        if projected >= revision:
            return projected
        if time.monotonic() >= ends_s:
            raise NotAvailable(f"the database is at revision {projected} and has not reached {revision} yet")
        release_connection()
        time.sleep(pause_s)
        pause_s = min(0.05, pause_s * 1.5)


async def wait_until_projected_async(revision: int, timeout_s: float) -> None:
    """Wait like `wait_until_projected`, on an event loop. Concurrent waiters share their queries."""
    ends_s = time.monotonic() + timeout_s
    while (projected := await _watermark_batched(None)) < revision:
        if time.monotonic() >= ends_s:
            raise NotAvailable(f"the database is at revision {projected} and has not reached {revision} yet")
        await asyncio.sleep(0.02)


def _watermarks(callers: list[None]) -> list[int]:
    return [projected_revision()] * len(callers)


_watermark_batched = Batcher(_watermarks)


def linearizable_revision() -> int:
    """Return a revision that includes every write acknowledged so far. Raises NotAvailable."""
    return node_client().read_index()


def latest_revision() -> int:
    """Like `linearizable_revision`, but without a leader, return the revision of whichever node responds."""
    return node_client().latest_revision()


def _get_after_catching_up[Row](read: Callable[[], Row], kind: str, name: object) -> Row:
    """Return the result of `read`, or raise NotFound.

    A new object may not be projected yet, so after a miss this lets the projection catch up and reads again.
    """
    try:
        return read()
    except ObjectDoesNotExist:
        pass
    try:
        wait_until_projected(latest_revision(), timeout_s=1.0)
    except NotAvailable:
        raise NotFound(kind, name) from None
    try:
        return read()
    except ObjectDoesNotExist:
        raise NotFound(kind, name) from None


# Objects


def session(session_name: str) -> ClaudeSession:
    """Return the session with this name. Raises NotFound."""
    query = ClaudeSession.objects.select_related("lesson", "user")
    return _get_after_catching_up(lambda: query.all().by_name(session_name), "session", session_name)


def task(task_id: uuid.UUID) -> DistributedTask:
    """Return a task with its attempts, its sessions and the ids of its dependencies. Raises NotFound."""
    query = DistributedTask.objects.select_related("claimed_by", "target_session").prefetch_related(
        Prefetch("attempts", TaskAttempt.objects.select_related("session")),
        Prefetch("depends_on", DistributedTask.objects.only("id")),
    )
    try:
        return query.by_id(task_id)
    except DistributedTask.DoesNotExist:
        raise NotFound("task", task_id) from None


def lesson(lesson_id: uuid.UUID) -> Lesson:
    """Return a lesson with its project. Raises NotFound."""
    try:
        return Lesson.objects.by_id(lesson_id)
    except Lesson.DoesNotExist:
        raise NotFound("lesson", lesson_id) from None


def lock(lock_key: str) -> DistributedLock:
    """Return a held lock. Raises NotFound if nobody holds it."""
    read = lambda: DistributedLock.objects.get(pk=lock_key)  # noqa: E731
    return _get_after_catching_up(read, "lock", lock_key)


def affinity(affinity_id: uuid.UUID) -> SessionAffinity:
    """Return an affinity with its session and lesson. Raises NotFound."""
    query = SessionAffinity.objects.select_related("session", "lesson")
    return _get_after_catching_up(lambda: query.all().get(pk=affinity_id), "affinity", affinity_id)


def affinity_of(session_name: str, lesson_id: uuid.UUID | None) -> SessionAffinity:
    """Return a session's affinity for a lesson, or for any work if `lesson_id` is None. Raises NotFound."""
    query = SessionAffinity.objects.select_related("session")
    return _get_after_catching_up(
        lambda: query.get(session__session_name=session_name, lesson_id=lesson_id),
        "affinity",
        f"of {session_name} for {lesson_id or 'any work'}",
    )


def affinity_id(session_name: str, lesson_id: uuid.UUID | None) -> uuid.UUID | None:
    """Return the id of a session's affinity for a lesson, or None. No `lesson_id` means "for any work"."""
    rows = SessionAffinity.objects.filter(session__session_name=session_name, lesson_id=lesson_id)
    return rows.values_list("id", flat=True).first()


# Summaries and history


@dataclass(frozen=True, slots=True)
class LessonProgress:
    """A lesson's task counts, the percentage completed, and the estimated seconds left."""

    tasks_total: int
    tasks_completed: int
    tasks_failed: int
    tasks_pending: int
    tasks_running: int
    percent: float
    eta_s: float | None


def lesson_progress(lesson_id: uuid.UUID) -> LessonProgress:
    """Return a lesson's progress. Raises NotFound.

    The estimate is the number of tasks left, times the mean duration of the latest `ETA_TASKS` completions,
    divided by the number of tasks running now (at least one). It is 0 if no task is left, and otherwise None
    until the first task completes.
    """
    with without_prepared_statements():  # a generic plan does not know how rare the counted statuses are
        found = Lesson.objects.filter(pk=lesson_id).with_progress().first()
    if found is None:
        raise NotFound("lesson", lesson_id)
    left = found.tasks_pending + found.tasks_running
    return LessonProgress(
        tasks_total=found.tasks_total,
        tasks_completed=found.tasks_completed,
        tasks_failed=found.tasks_failed,
        tasks_pending=found.tasks_pending,
        tasks_running=found.tasks_running,
        percent=found.progress_percentage(),
        eta_s=_eta_s(lesson_id, left, found.tasks_running),
    )


def _eta_s(lesson_id: uuid.UUID, left: int, running: int) -> float | None:
    if not left:
        return 0.0
    completed = DistributedTask.objects.filter(lesson_id=lesson_id, status="completed")
    latest = completed.order_by("-completed_at").values("pk")[:ETA_TASKS]
    # Skip negative durations: an attempt that began while a clock was ahead can end before its start.
    done = TaskAttempt.objects.filter(task__in=latest, outcome="completed", ended_at__gte=F("started_at"))
    with without_prepared_statements():  # the best index depends on the size of the lesson
        mean: timedelta | None = done.aggregate(mean=Avg(F("ended_at") - F("started_at")))["mean"]
    return None if mean is None else left * mean.total_seconds() / max(1, running)


def events_after(revision: int, limit: int = 500) -> CoordinationEventQuerySet:
    """Return up to `limit` events after `revision`, in order."""
    return CoordinationEvent.objects.after(revision, limit)


@dataclass(frozen=True, slots=True)
class Fleet:
    """Counts for the fleet overview, as of `revision`.

    `tasks_by_status` covers only live and failed tasks, because there may be millions of the others.
    `oldest_pending_s` considers only tasks that are due.
    """

    sessions_active: int
    sessions_available: int
    sessions_by_status: dict[str, int]
    tasks_by_status: dict[str, int]
    tasks_due: int
    tasks_unknown_to_machine: int
    locks_held: int
    oldest_pending_s: float | None
    revision: int


def fleet(now: datetime | None = None) -> Fleet:
    """Return the current counts of sessions, tasks and locks."""
    now = now or datetime.now(UTC)
    due = DistributedTask.objects.due(now).aggregate(count=Count("*"), oldest=Min("created_at"))
    return Fleet(
        sessions_active=ClaudeSession.objects.active(now).count(),
        sessions_available=ClaudeSession.objects.available(now).count(),
        sessions_by_status=_counts(ClaudeSession.objects.all()),
        tasks_by_status=_counts(DistributedTask.objects.filter(status__in=(*LIVE, "failed"))),
        tasks_due=due["count"],
        tasks_unknown_to_machine=DistributedTask.objects.unqueued().count(),
        locks_held=DistributedLock.objects.filter(expires_at__gt=now).count(),
        oldest_pending_s=(now - due["oldest"]).total_seconds() if due["oldest"] else None,
        revision=projected_revision(),
    )


def _counts(rows: QuerySet[Any]) -> dict[str, int]:
    return dict(rows.order_by().values_list("status").annotate(n=Count("*")))


_LESSONS = Statement("SELECT id::text FROM given JOIN coordination_lesson ON id = (one #>> '{}')::uuid")


async def _are_lessons(lesson_ids: list[uuid.UUID]) -> list[bool]:
    found = set(await _LESSONS.run_async(lesson_ids))
    return [(str(lesson_id),) in found for lesson_id in lesson_ids]


is_lesson = Batcher(_are_lessons)
"""An async check of whether a lesson id exists. Concurrent calls share one query."""
