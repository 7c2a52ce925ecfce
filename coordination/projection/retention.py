"""What is over and older than it is kept leaves the rows: tasks with their attempts and results, sessions, the history.

Each call deletes so many at most, in a turn with the projection. Counters of lessons stay: they tell what was done.
"""

import itertools
import uuid
from collections.abc import Callable, Sequence
from datetime import datetime

from django.db import connection, transaction
from django.db.models import OuterRef, QuerySet, Subquery

from coordination.models import LIVE, ClaudeSession, CoordinationEvent, DistributedTask
from coordination.projection.writer import database_now, delete_tasks, take_turn

EVENTS_FORGOTTEN = "events_forgotten"
READ_AT_ONCE = 50


def delete_old_tasks(before: datetime, most: int) -> int:
    """Delete tasks that ended before this moment, the oldest first, but for those a live task depends on; how many."""
    with transaction.atomic(), connection.cursor() as cursor:
        take_turn(cursor)
        old = DistributedTask.objects.ended_before(before)
        first = old.filter(pk__in=_first_unneeded(old.order_by("completed_at"), most))
        locked = list(first.select_for_update(skip_locked=True).values_list("pk", flat=True))
        # Asked again: a task that depends on one may have been stored before it was locked.
        gone = [str(task_id) for task_id in _unneeded(locked)]
        delete_tasks(cursor, gone)
        return len(gone)


def _first_unneeded(tasks: QuerySet[DistributedTask], most: int) -> list[uuid.UUID]:
    found: list[uuid.UUID] = []
    task_ids = tasks.values_list("pk", flat=True).iterator(most)
    while len(found) < most and (page := list(itertools.islice(task_ids, most))):
        found += _unneeded(page)
    return found[:most]


def _unneeded(task_ids: Sequence[uuid.UUID]) -> list[uuid.UUID]:
    """Those that no live task depends on.

    By no join: where statistics know of no live task, that holds each of these against the dependencies of all that live.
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
    before: datetime, most: int, forgotten: Callable[[Sequence[str]], Sequence[str]]
) -> int:
    """Delete sessions that were last heard before this moment, but for those a task or an attempt names; how many.

    `forgotten` tells which of these names the machine has forgotten: what it still knows stays in the rows.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        take_turn(cursor)
        old = ClaudeSession.objects.left_before(before).order_by("last_heartbeat")
        ids = dict(old.values_list("session_name", "pk")[:most])
        gone = [ids[session_name] for session_name in forgotten(list(ids))]
        if gone:
            cursor.execute("DELETE FROM coordination_sessionaffinity WHERE session_id = ANY(%s)", [gone])
            cursor.execute("DELETE FROM coordination_claudesession WHERE id = ANY(%s)", [gone])
        return len(gone)


def delete_old_events(before: datetime, most: int) -> int:
    """Delete the history's first events as far as they are older than this moment; how many.

    In their place stands one that says so: whoever reads on from a cursor that is too old reads it first.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        take_turn(cursor)
        events = CoordinationEvent.objects.exclude(kind=EVENTS_FORGOTTEN)
        first = events.order_by("raft_index", "sequence").values_list("raft_index", "occurred_at")[:most]
        # Read in parts: most of the time only few of them are old.
        old = list(itertools.takewhile(_is_older_than(before), first.iterator(READ_AT_ONCE)))
        if not old:
            return 0
        through_index, occurred_at = old[-1]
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
    """Asks it of an event's index and time. One whose time is still to come is as old as the correction that followed it.

    Only such a one: the correction may itself have been made by a clock that was behind.
    """
    corrections = CoordinationEvent.objects.filter(kind="stamp_corrected", occurred_at__lt=before)
    corrected_index = corrections.order_by("-raft_index").values_list("raft_index", flat=True).first() or 0
    now = database_now()
    return lambda event: event[1] < before or (event[1] > now and event[0] < corrected_index)
