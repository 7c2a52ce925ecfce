"""Retention: deletion of old finished tasks (with their attempts and results), sessions and events.

Each call deletes a bounded batch while it holds the projection's lock. Lesson counters are left unchanged,
since they record the work that was done.
"""

import itertools
import uuid
from collections.abc import Callable, Sequence
from datetime import datetime

from django.db import connection, transaction
from django.db.models import OuterRef, QuerySet, Subquery

from coordination.models import LIVE, ClaudeSession, CoordinationEvent, DistributedTask
from coordination.projection.watermark import database_now, lock_watermark
from coordination.projection.writer import delete_tasks
from gaia_site.database.plans import prefer_index_scans, without_prepared_statements

EVENTS_FORGOTTEN = "events_forgotten"
READ_CHUNK = 50


def delete_old_tasks(before: datetime, limit: int) -> int:
    """Delete up to `limit` tasks that ended before `before`, oldest first, and return how many.

    Tasks that a live task depends on are kept.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)
        old = DistributedTask.objects.ended_before(before)
        first = old.filter(pk__in=_first_unneeded(old.order_by("completed_at"), limit))
        locked = list(first.select_for_update(skip_locked=True).values_list("pk", flat=True))
        # Check again, because a dependent task may have been stored before we took the locks.
        deleted_ids = [str(task_id) for task_id in _unneeded(locked)]
        delete_tasks(cursor, deleted_ids)
        return len(deleted_ids)


def _first_unneeded(tasks: QuerySet[DistributedTask], limit: int) -> list[uuid.UUID]:
    found: list[uuid.UUID] = []
    task_ids = tasks.values_list("pk", flat=True).iterator(limit)
    while len(found) < limit and (page := list(itertools.islice(task_ids, limit))):
        found += _unneeded(page)
    return found[:limit]


def _unneeded(task_ids: Sequence[uuid.UUID]) -> list[uuid.UUID]:
    """Return those of `task_ids` that no live task depends on.

    This avoids a join. If its statistics show no live tasks, the planner would compare each id with the
    dependencies of every live task.
    """
    dependant = DistributedTask.objects.filter(pk=OuterRef("from_distributedtask_id"))
    needed = set(
        DistributedTask.depends_on.through.objects.alias(status=Subquery(dependant.values("status")))
        .filter(to_distributedtask_id__in=task_ids, status__in=LIVE)
        .values_list("to_distributedtask_id", flat=True)
        .distinct()
    )
    return [task_id for task_id in task_ids if task_id not in needed]


def delete_old_sessions(
    before: datetime, limit: int, forgotten: Callable[[Sequence[str]], Sequence[str]]
) -> int:
    """Delete up to `limit` offline sessions last heard from before `before`, and return how many.

    Sessions that a task or an attempt refers to are kept. So are those that the state machine still knows:
    `forgotten` filters a list of names down to the ones it does not.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)
        old = ClaudeSession.objects.left_before(before).order_by("left_at")
        ids = dict(old.values_list("session_name", "pk")[:limit])
        deleted_ids = [ids[session_name] for session_name in forgotten(list(ids))]
        if deleted_ids:
            cursor.execute(
                "DELETE FROM coordination_sessionaffinity WHERE session_id = ANY(%s)", [deleted_ids]
            )
            cursor.execute("DELETE FROM coordination_claudesession WHERE id = ANY(%s)", [deleted_ids])
        return len(deleted_ids)


def delete_old_events(before: datetime, limit: int) -> int:
    """Delete the leading events of the history that are older than `before`, about `limit` at a time. Return how many.

    A marker event replaces them, so a reader that resumes from too old a cursor learns that it missed events.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        lock_watermark(cursor)
        events = CoordinationEvent.objects.exclude(kind=EVENTS_FORGOTTEN)
        first = events.order_by("raft_index", "sequence").values_list("raft_index", "occurred_at")[:limit]
        # Read in chunks, since usually only a few events are old enough.
        old = list(itertools.takewhile(_is_older_than(before), first.iterator(READ_CHUNK)))
        if not old:
            return 0
        through_index, occurred_at = old[-1]
        with prefer_index_scans():  # stale statistics count the events that are already deleted
            CoordinationEvent.objects.filter(raft_index__lte=through_index).delete()
        CoordinationEvent.objects.create(
            raft_index=through_index,
            sequence=0,
            kind=EVENTS_FORGOTTEN,
            subject="cluster",
            actor="projection",
            data={"through_index": through_index},
            occurred_at=min(occurred_at, before),
        )
        return len(old)


def _is_older_than(before: datetime) -> Callable[[tuple[int, datetime]], bool]:
    """Return a predicate that tests whether an event's (index, time) is older than `before`.

    An event dated in the future counts as old if a stamp correction after it is old. That applies only to
    future events, because the correction itself may have come from a clock that was behind.
    """
    corrections = CoordinationEvent.objects.filter(kind="stamp_corrected", occurred_at__lt=before)
    with without_prepared_statements():  # a generic plan does not know how rare this kind is
        corrected_index = (
            corrections.order_by("-raft_index").values_list("raft_index", flat=True).first() or 0
        )
    now = database_now()
    return lambda event: event[1] < before or (event[1] > now and event[0] < corrected_index)
