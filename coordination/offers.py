"""Conversion of task rows to the commands that queue them.

To "offer" a task is to send the state machine a `TaskEnqueue` for its stored row. This module is shared by
enqueue, retry and the feeder, the leader's duty that offers rows that are still unqueued.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

from coordination.machine.commands import TaskEnqueue, TaskSpec
from coordination.machine.kinds import DependencyPolicy
from coordination.models import DistributedTask

FAILED_OR_CANCELLED = ("failed", "cancelled")


def spec_of(task: DistributedTask) -> TaskSpec:
    """Return what the state machine needs to know of `task`. Load `target_session` with the row."""
    return TaskSpec(
        task_type=task.task_type,
        priority=task.priority,
        lesson_id=str(task.lesson_id or ""),
        target_session=task.target_session.session_name if task.target_session_id else "",
        tier=task.required_tier,
        required_capabilities=tuple(task.required_capabilities),
        max_retries=task.max_retries,
        claim_ttl_ms=_in_ms(task.claim_ttl_s),
        timeout_ms=_in_ms(task.timeout_s),
        on_dependency_failure=DependencyPolicy(task.on_dependency_failure),
    )


def offer_of(
    task: DistributedTask,
    dependencies: Sequence[tuple[UUID, str]],
    *,
    request_id: bytes,
    actor: str,
    seen_revision: int = 0,
) -> TaskEnqueue:
    """Build the command that queues `task`. `dependencies` holds (task id, status of its row) pairs."""
    now = datetime.now(UTC)
    delay_ms = 0 if task.run_after is None else max(0, round((task.run_after - now).total_seconds() * 1000))
    return TaskEnqueue(
        request_id=request_id,
        actor=actor,
        task_id=str(task.pk),
        spec=spec_of(task),
        delay_ms=delay_ms,
        seen_revision=seen_revision,
        **depends_of(dependencies),
    )


def depends_of(dependencies: Sequence[tuple[UUID, str]]) -> dict[str, Any]:
    """Return the command fields that describe `dependencies`."""
    return {
        "depends_on": tuple(str(pk) for pk, _ in dependencies),
        "done_depends": tuple(str(pk) for pk, status in dependencies if status == "completed"),
        "failed_depends": tuple(str(pk) for pk, status in dependencies if status in FAILED_OR_CANCELLED),
    }


def dependencies_of(task_ids: Iterable[UUID]) -> Mapping[UUID, list[tuple[UUID, str]]]:
    """Return each task's dependencies as (task id, status) pairs, using one query."""
    found: dict[UUID, list[tuple[UUID, str]]] = {task_id: [] for task_id in task_ids}
    through = DistributedTask.depends_on.through.objects
    rows = through.filter(from_distributedtask_id__in=list(found)).values_list(
        "from_distributedtask_id", "to_distributedtask_id", "to_distributedtask__status"
    )
    for task_id, dependency_id, status in rows.order_by("id"):
        found[task_id].append((dependency_id, status))
    return found


def cancelled_among(task_ids: Iterable[UUID]) -> set[UUID]:
    """Return the ids of the cancelled tasks among `task_ids`.

    Call this after `dependencies_of`. Deleting a dependency cancels its unqueued dependants in the same
    transaction, so in this order a task that was read without the dependency is also seen as cancelled.
    """
    statuses = DistributedTask.objects.filter(pk__in=task_ids).values_list("pk", "status")
    return {task_id for task_id, status in statuses if status == "cancelled"}


def _in_ms(seconds: float | None) -> int:
    return 0 if seconds is None else max(1, round(seconds * 1000))
