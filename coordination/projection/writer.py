"""The projection's transactions: lock the watermark's row, write the changes in bulk, and advance the watermark."""

from collections.abc import Collection, Iterable, Iterator, Sequence

from django.db import connection, transaction
from django.db.backends.utils import CursorWrapper

from coordination.machine.events import (
    LessonDeleted,
    Recorded,
    SessionRegistered,
    StampCorrected,
    TaskCancelled,
    TaskCompleted,
    TaskFailed,
    TermStarted,
)
from coordination.machine.state import State, clock_offset_ms
from coordination.projection import tables
from coordination.projection.changes import Changes, changes_of, fold, history_of, is_uuid, json_text, text
from coordination.projection.tables import Patch
from coordination.projection.watermark import Watermark, WriterIdentity, advance_watermark, lock_watermark

GAP_SEQUENCE = 2_000_000_000
"""The sequence number of a gap marker in the history, which sorts it after every event of its revision."""
REVISION_MARGIN = 10_000_000_000
"""How far above the projection's and the backup's revision a new cluster starts if its clock is behind them.

The margin must exceed the number of revisions that the lost cluster used after those, or tokens would go
backwards. The heartbeats of 20,000 sessions use 170 million revisions a day.
"""
CLOCK_REVISION_MIN = 10**15
"""The year 2001 in microseconds. Only a cluster that took its first revision from the clock gets this high."""
OFFERED_WITHIN_MS = 10_000
"""A task row younger than this may still be on its way to the machine, and cannot be finished and forgotten yet."""
DRIFT_MS_MIN = 2_000
"""Deadlines are moved once the logical and the wall clock have drifted this far apart. Less may be a late tick."""
REASON_LOST = "the reason was lost during a gap in the projection"


class Gap(Exception):
    """The events do not continue from the watermark, so the projection must be reconciled from a state."""

    def __init__(self, watermark: Watermark, offered: int) -> None:
        super().__init__(f"the rows show revision {watermark.revision}, the events begin at {offered}")
        self.watermark = watermark


class ForeignRows(Exception):
    """The projection is another cluster's, and the writer may not replace it (`Watermark.admits`)."""

    def __init__(self, watermark: Watermark) -> None:
        super().__init__(f"the rows show revision {watermark.revision} of another cluster")
        self.watermark = watermark


def project(events: Sequence[Recorded], writer: WriterIdentity) -> int:
    """Write the events above the watermark, and return the new watermark.

    `events` must be in order, and include every event of each revision they cover. Those at or below the
    watermark are skipped, so the call is idempotent. Raises Gap if a revision is missing.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        watermark = lock_watermark(cursor)
        new = [recorded for recorded in events if recorded.revision > watermark.revision]
        _require_next(new, watermark, writer)
        if not new:
            return watermark.revision
        offset_ms = _write_in_parts(cursor, new, watermark.clock_offset_ms)
        advance_watermark(cursor, new[-1], offset_ms, writer)
        return new[-1].revision


def _require_next(new: Sequence[Recorded], watermark: Watermark, writer: WriterIdentity) -> None:
    if watermark.is_foreign_to(writer.cluster_id):
        raise Gap(watermark, new[0].revision if new else watermark.revision)
    last = watermark.revision
    for recorded in new:
        if recorded.revision not in (last, last + 1):
            raise Gap(watermark, recorded.revision)
        last = recorded.revision


def _write_in_parts(cursor: CursorWrapper, events: Sequence[Recorded], offset_ms: int | None) -> int:
    """Fold and write `events`, flushing the batch at each event whose effect depends on what is already written.

    `offset_ms` is the clock offset that the rows' deadlines assume. Return the one that they assume afterwards.
    """
    if offset_ms is None:
        offset_ms = clock_offset_ms(events[0])
    changes = Changes()
    for recorded in events:
        event = recorded.event
        drift_ms = clock_offset_ms(recorded) - offset_ms
        has_offset_moved = abs(drift_ms) >= DRIFT_MS_MIN
        if (
            has_offset_moved
            or type(event) in (TermStarted, StampCorrected, LessonDeleted)
            or _may_change_owner(recorded, changes)
        ):
            _write(cursor, changes)
            changes = Changes()
        if type(event) is TermStarted:
            _move_deadlines(cursor, event.extended_ms)
        elif type(event) is StampCorrected:
            _cap_lock_acquired_at(cursor, event.stamp_ms)
        if has_offset_moved:
            _move_deadlines(cursor, drift_ms)
            offset_ms += drift_ms
        fold(recorded, changes)
        if type(event) is LessonDeleted:
            _write(cursor, changes)
            changes = Changes()
    _write(cursor, changes)
    return offset_ms


def _may_change_owner(recorded: Recorded, changes: Changes) -> bool:
    """Return whether this event may give a session's name to another user while completions are unwritten.

    The batch must then be flushed first, because a task's result is selected by its session's owner.
    """
    event = recorded.event
    return (
        type(event) is SessionRegistered
        and event.how != "resumed"
        and event.session_name in changes.sessions
        and bool(changes.completed)
    )


def _move_deadlines(cursor: CursorWrapper, by_ms: int) -> None:
    """Move the deadline of every lease, claim and lock, although no event names them."""
    by = [by_ms / 1000]
    cursor.execute(
        "UPDATE coordination_claudesession SET lease_expires_at = lease_expires_at + make_interval(secs => %s)"
        " WHERE status <> 'offline'",
        by,
    )
    cursor.execute(
        "UPDATE coordination_distributedtask SET claim_expires_at = claim_expires_at + make_interval(secs => %s)"
        " WHERE status IN ('assigned', 'in_progress')",
        by,
    )
    cursor.execute(
        "UPDATE coordination_distributedlock"
        " SET expires_at = GREATEST(acquired_at, expires_at + make_interval(secs => %s))",
        by,
    )


def _cap_lock_acquired_at(cursor: CursorWrapper, stamp_ms: int) -> None:
    """Cap each lock's `acquired_at` at the corrected stamp.

    Otherwise a renewal could make the lock expire before it was acquired, which violates a constraint.
    """
    cursor.execute(
        "UPDATE coordination_distributedlock SET acquired_at = LEAST(acquired_at, to_timestamp(%s / 1000.0))",
        [stamp_ms],
    )


def _write(cursor: CursorWrapper, changes: Changes) -> None:
    """Write all patches. Sessions and attempts go first, because later statements look them up. Deletions go last."""
    _avoid_table_scans(cursor)
    registered = [patch for name, patch in changes.sessions.items() if name in changes.registered]
    tables.upsert(cursor, tables.SESSIONS, registered)
    tables.update(
        cursor,
        tables.SESSIONS,
        [patch for name, patch in changes.sessions.items() if name not in changes.registered],
    )
    tables.update(cursor, tables.LESSONS, changes.lessons.values())
    # An existing attempt is overwritten, because a restored backup can revive a claim that had ended.
    tables.upsert(cursor, tables.ATTEMPTS, changes.attempts.values(), only_if=_TASK_EXISTS)
    tables.update(cursor, tables.ATTEMPTS, changes.ended.values())
    tables.update(cursor, tables.TASKS, changes.tasks.values())
    _delete_submitted_results(cursor, changes.completed)
    _write_locks(cursor, changes)
    _write_affinities(cursor, changes)
    cancel_unqueued_dependants(cursor, changes.deleted_tasks)
    delete_tasks(cursor, changes.deleted_tasks)
    _delete_lessons(cursor, changes.deleted_lessons)
    tables.upsert(cursor, tables.HISTORY, changes.history, keep=True)


_TASK_EXISTS = "EXISTS (SELECT 1 FROM coordination_distributedtask t WHERE t.id = v.task_id)"
_BOTH_EXIST = (
    "EXISTS (SELECT 1 FROM coordination_claudesession s WHERE s.session_name = v.session_id)"
    " AND (v.lesson_id IS NULL OR EXISTS (SELECT 1 FROM coordination_lesson l WHERE l.id = v.lesson_id))"
)


def _avoid_table_scans(cursor: CursorWrapper) -> None:
    """Disable sequential scans for the rest of the transaction, including the foreign key checks at its commit.

    A plan cached while there were few sessions, or no submitted results, would scan their whole table for each
    task, however large it has grown since.
    """
    cursor.execute("SET LOCAL enable_seqscan = off")


def _delete_submitted_results(cursor: CursorWrapper, task_ids: Collection[str]) -> None:
    """Delete all results submitted for these tasks. Call this once the accepted ones are copied to the tasks."""
    if task_ids:
        cursor.execute(
            "DELETE FROM coordination_taskresult WHERE task_id = ANY(%s::uuid[])",
            [tables.array_of("uuid", sorted(task_ids))],
        )


def _write_locks(cursor: CursorWrapper, changes: Changes) -> None:
    freed = [{"lock_key": key} for key, patch in changes.locks.items() if patch is None]
    held = [patch for patch in changes.locks.values() if patch is not None]
    tables.delete(cursor, tables.LOCKS, freed)
    tables.upsert(cursor, tables.LOCKS, [patch for patch in held if "owner_id" in patch])
    tables.update(cursor, tables.LOCKS, [patch for patch in held if "owner_id" not in patch])


def _write_affinities(cursor: CursorWrapper, changes: Changes) -> None:
    gone = [
        {"session_id": session_name, "lesson_id": lesson_id}
        for (session_name, lesson_id), patch in changes.affinities.items()
        if patch is None and lesson_id
    ]
    gone_for_any_work = [
        session_name
        for (session_name, lesson_id), patch in changes.affinities.items()
        if patch is None and not lesson_id
    ]
    set_rows = [patch for patch in changes.affinities.values() if patch is not None]
    tables.delete(cursor, tables.AFFINITIES, gone)
    if gone_for_any_work:
        cursor.execute(
            "DELETE FROM coordination_sessionaffinity AS a USING coordination_claudesession AS s"
            " WHERE s.id = a.session_id AND a.lesson_id IS NULL AND s.session_name = ANY(%s::text[])",
            [gone_for_any_work],
        )
    tables.upsert(cursor, tables.AFFINITIES, set_rows, only_if=_BOTH_EXIST)


def cancel_unqueued_dependants(cursor: CursorWrapper, task_ids: Iterable[str]) -> None:
    """Cancel the unqueued tasks that would fail with one of `task_ids`. Call this before deleting those rows.

    The state machine does not know these dependants, so they would lose the dependency with its row, and then
    run. They are cancelled instead of failed because no lesson has counted them.
    """
    gone = sorted(task_ids)
    if not gone:
        return
    # Lock the rows, so that a dependant stored from now on blocks, and then finds its dependency gone.
    cursor.execute(
        "SELECT id FROM coordination_distributedtask WHERE id = ANY(%s::uuid[]) FOR UPDATE", [gone]
    )
    cursor.execute(
        "UPDATE coordination_distributedtask AS t SET status = 'cancelled', run_after = NULL, completed_at = now(),"
        " error_message = 'dependency ' || gone.id || ' was deleted', updated_at = now()"
        " FROM coordination_distributedtask AS gone"
        " JOIN coordination_distributedtask_depends_on AS link ON link.to_distributedtask_id = gone.id"
        " WHERE gone.id = ANY(%s::uuid[]) AND gone.status <> 'completed' AND t.id = link.from_distributedtask_id"
        " AND t.status = 'pending' AND t.enqueued_revision IS NULL AND t.on_dependency_failure = 'fail'",
        [gone],
    )


def delete_tasks(cursor: CursorWrapper, task_ids: Iterable[str]) -> None:
    """Delete tasks with their attempts, results and dependency links."""
    gone = sorted(task_ids)
    if not gone:
        return
    for statement in (
        "DELETE FROM coordination_taskattempt WHERE task_id = ANY(%s::uuid[])",
        "DELETE FROM coordination_taskresult WHERE task_id = ANY(%s::uuid[])",
        "DELETE FROM coordination_distributedtask_depends_on WHERE from_distributedtask_id = ANY(%s::uuid[])",
        "DELETE FROM coordination_distributedtask_depends_on WHERE to_distributedtask_id = ANY(%s::uuid[])",
        "DELETE FROM coordination_distributedtask WHERE id = ANY(%s::uuid[])",
    ):
        cursor.execute(statement, [gone])


def _delete_lessons(cursor: CursorWrapper, lesson_ids: Iterable[str]) -> None:
    gone = sorted(lesson_ids)
    if not gone:
        return
    for statement in (
        "UPDATE coordination_distributedtask SET lesson_id = NULL WHERE lesson_id = ANY(%s::uuid[])",
        "UPDATE coordination_claudesession SET lesson_id = NULL WHERE lesson_id = ANY(%s::uuid[])",
        "DELETE FROM coordination_sessionaffinity WHERE lesson_id = ANY(%s::uuid[])",
        "DELETE FROM coordination_lesson WHERE id = ANY(%s::uuid[])",
    ):
        cursor.execute(statement, [gone])


# Reconciliation after a gap


def reconcile(state: State, writer: WriterIdentity) -> int:
    """Rewrite the rows from `state`, record the gap in the history, and return the new watermark.

    A state that is not ahead of its own cluster's projection changes nothing. Raises ForeignRows.
    """
    with transaction.atomic(), connection.cursor() as cursor:
        watermark = lock_watermark(cursor)
        if not watermark.admits(writer.cluster_id, state.revision):
            raise ForeignRows(watermark)
        if state.revision <= watermark.revision:
            return watermark.revision
        is_foreign = watermark.is_foreign_to(writer.cluster_id)
        _rewrite(cursor, state, watermark, is_lost=is_foreign)
        _note_gap(cursor, state, watermark, is_lost=is_foreign)
        advance_watermark(cursor, state, clock_offset_ms(state), writer, reconciled=1)
        return state.revision


def _rewrite(cursor: CursorWrapper, state: State, watermark: Watermark, *, is_lost: bool) -> None:
    changes, ends = changes_of(state), _ends(state)
    _end_unknown_attempts(cursor, state, ends, changes)
    changes.deleted_tasks.update(filter(is_uuid, state.deleted))
    _drop_strangers_results(cursor, state)
    _settle_finals(cursor, state, _finals(state, ends), watermark)
    _clear_results_of_live_tasks(cursor, state)
    _settle_unknown_tasks(cursor, state, watermark, is_lost=is_lost)
    _drop_unknown_locks_and_affinities(cursor, state)
    cursor.execute(
        "UPDATE coordination_claudesession SET status = 'offline', health_status = 'unhealthy', lease_token = 0,"
        " current_task_count = 0, updated_at = now()"
        " WHERE status <> 'offline' AND NOT session_name = ANY(%s::text[])",
        [sorted(changes.sessions)],
    )
    changes.history = [
        history_of(recorded)
        for recorded in state.ring
        if recorded.event.audited and recorded.revision > watermark.revision
    ]
    _write(cursor, changes)


type _Ends = dict[str, tuple[int, str]]
"""When (in Unix milliseconds) and why each task ended, by task id."""


def _end_unknown_attempts(cursor: CursorWrapper, state: State, ends: _Ends, changes: Changes) -> None:
    """End the attempts that are running in the rows but not in the state, since they ended during the gap.

    They are not matched in SQL: if its statistics know of no running attempt, PostgreSQL compares each one with
    every task of the state.
    """
    for task_id, token in _running_attempts(cursor):
        final = state.finals.get(task_id)
        if final is not None and final.claim_token == token:
            ended_ms, error = ends[task_id]
            changes.attempt_ended(task_id, token, outcome=final.status.value, ended_at=ended_ms, error=error)
        elif (task_id, token) not in changes.attempts:
            error = "ended during a gap in the projection"
            changes.attempt_ended(task_id, token, outcome="expired", ended_at=state.stamp_ms, error=error)


def _running_attempts(cursor: CursorWrapper) -> list[tuple[str, int]]:
    """Return their task ids and claim tokens. They are found through their tasks, because `outcome` has no index."""
    cursor.execute(
        "SELECT task_id::text, claim_token FROM coordination_taskattempt WHERE outcome = 'running' AND task_id ="
        " ANY(ARRAY(SELECT id FROM coordination_distributedtask WHERE status IN ('assigned', 'in_progress')))"
    )
    return cursor.fetchall()


_FINALS = (
    "unnest(%s::uuid[], %s::bigint[], %s::text[], %s::int[], %s::bigint[], %s::bigint[], %s::text[])"
    " AS f (task_id, token, status, retry_count, revision, ended_ms, error)"
)


def _ends(state: State) -> _Ends:
    """Return the ends of the finished tasks that the machine remembers.

    When and why a task ended is known only if that event is among the state's latest.
    """
    known: _Ends = {}
    for recorded in state.ring:
        match recorded.event:
            case TaskFailed(task_id=task_id, error=why) | TaskCancelled(task_id=task_id, reason=why):
                known[task_id] = recorded.stamp_ms, text(why)
            case TaskCompleted(task_id=task_id):
                known[task_id] = recorded.stamp_ms, ""
    return {
        task_id: known.get(task_id, (state.stamp_ms, "" if final.status == "completed" else REASON_LOST))
        for task_id, final in state.finals.items()
        if is_uuid(task_id)
    }


def _finals(state: State, ends: _Ends) -> list[str]:
    """Return the arrays for _FINALS."""
    finals = [state.finals[task_id] for task_id in ends]
    return [
        tables.array_of("uuid", [final.task_id for final in finals]),
        tables.array_of("bigint", [final.claim_token for final in finals]),
        tables.array_of("text", [final.status.value for final in finals]),
        tables.array_of("int", [final.retry_count for final in finals]),
        tables.array_of("bigint", [final.revision for final in finals]),
        tables.array_of("bigint", [ended_ms for ended_ms, _ in ends.values()]),
        tables.array_of("text", [error for _, error in ends.values()]),
    ]


def _drop_strangers_results(cursor: CursorWrapper, state: State) -> None:
    """Delete the results that other owners sent for the completions among the state's latest events.

    A claim that began during the gap has no attempt row from which `tables.result_under` could tell its owner.
    """
    if completions := list(_owned_completions(state)):
        cursor.execute(
            "DELETE FROM coordination_taskresult AS r"
            " USING unnest(%s::uuid[], %s::bigint[], %s::text[]) AS c (task_id, token, owner)"
            " WHERE r.task_id = c.task_id AND r.claim_token = c.token AND r.owner NOT IN ('', c.owner)",
            [list(column) for column in zip(*completions, strict=True)],
        )


def _owned_completions(state: State) -> Iterator[tuple[str, int, str]]:
    """Yield the task id, claim token and owner of each completion in the ring whose owner is known."""
    events = [recorded.event for recorded in state.ring]
    owners = {session.session_name: session.user for session in state.sessions.values()}
    for event in events:
        if type(event) is SessionRegistered and event.how != "resumed":
            owners.pop(event.session_name, None)  # the name may have had another owner before this event
    for event in events:
        if type(event) is SessionRegistered:
            owners[event.session_name] = event.user
        elif type(event) is TaskCompleted and is_uuid(event.task_id) and owners.get(event.session_name):
            yield event.task_id, event.claim_token, owners[event.session_name]


def _settle_finals(cursor: CursorWrapper, state: State, finals: list[str], watermark: Watermark) -> None:
    """Update the tasks that ended during the gap, as far as the machine remembers them.

    A completed row is never changed, because a restored backup may predate the completion.
    """
    completed = [
        task_id for task_id, final in state.finals.items() if final.status == "completed" and is_uuid(task_id)
    ]
    _avoid_table_scans(cursor)
    cursor.execute(
        "UPDATE coordination_distributedtask AS t SET status = f.status, claimed_by_id = NULL, claimed_at = NULL,"  # noqa: S608
        " claim_expires_at = NULL, run_after = NULL, claim_token = GREATEST(t.claim_token, f.token),"
        " retry_count = LEAST(t.max_retries, f.retry_count),"
        " progress = CASE WHEN f.status = 'completed' THEN 100 ELSE 0 END, progress_note = '',"
        f" result = CASE WHEN f.status = 'completed' THEN {tables.result_under('f.token')} ELSE t.result END,"
        " error_message = f.error, completed_at = to_timestamp(f.ended_ms / 1000.0),"
        f" enqueued_revision = %s, updated_at = now() FROM {_FINALS}"
        " WHERE t.id = f.task_id AND t.status <> 'completed' AND (t.status <> f.status OR f.revision > %s)",
        [state.revision, *finals, watermark.revision],
    )
    _delete_submitted_results(cursor, completed)
    cursor.execute("SET LOCAL enable_seqscan = DEFAULT")  # the next statements do read most of their tables


def _clear_results_of_live_tasks(cursor: CursorWrapper, state: State) -> None:
    """Clear the results of completed tasks that a restored backup runs again, or they would pass for the new ones."""
    cursor.execute(
        "UPDATE coordination_distributedtask SET result = NULL"
        " WHERE id = ANY(%s::uuid[]) AND status = 'completed'",
        [tables.array_of("uuid", sorted(filter(is_uuid, state.tasks)))],
    )


def _settle_unknown_tasks(
    cursor: CursorWrapper, state: State, watermark: Watermark, *, is_lost: bool
) -> None:
    """Resolve the live task rows that the state machine does not hold.

    - If the machine has forgotten tasks that finished after the watermark, any such row may have finished
      unseen, even one never marked as queued. It must not run again automatically, so it is failed and left
      for a person to decide.
    - Otherwise, rows that were never queued are left alone.
    - If the cluster was lost, or a restore raised its revision, the queued rows did not finish. They go back
      to pending, and the feeder queues them again.
    - In the remaining case they were deleted, in a log from an earlier version. They are cancelled, so that
      no lesson counts them.
    """
    known = [*state.tasks, *state.finals]
    has_forgotten = not is_lost and state.forgotten_revision > watermark.revision
    was_restored = state.revision >= min(watermark.revision + REVISION_MARGIN, CLOCK_REVISION_MIN)
    condition = (
        " WHERE status IN ('pending', 'assigned', 'in_progress') AND NOT id::text = ANY(%s::text[])"
        " AND (enqueued_revision IS NOT NULL OR status <> 'pending' OR created_at < to_timestamp(%s / 1000.0))"
    )
    maybe_queued_before_ms = state.stamp_ms - OFFERED_WITHIN_MS if has_forgotten else 0
    if is_lost or (was_restored and not has_forgotten):
        cursor.execute(
            "UPDATE coordination_distributedtask SET status = 'pending', claimed_by_id = NULL, claimed_at = NULL,"  # noqa: S608
            " claim_expires_at = NULL, progress = 0, progress_note = '', enqueued_revision = NULL,"
            " updated_at = now()" + condition,
            [known, maybe_queued_before_ms],
        )
        return
    ending = (
        (
            "failed",
            "outcome unknown: the projection lagged for longer than the cluster remembers finished tasks",
        )
        if has_forgotten
        else ("cancelled", "deleted during a gap in the projection")
    )
    cursor.execute(
        "UPDATE coordination_distributedtask SET status = %s, error_message = %s, claimed_by_id = NULL,"  # noqa: S608
        " claimed_at = NULL, claim_expires_at = NULL, run_after = NULL,"
        " completed_at = to_timestamp(%s / 1000.0), updated_at = now()" + condition,
        [*ending, state.stamp_ms, known, maybe_queued_before_ms],
    )


def _drop_unknown_locks_and_affinities(cursor: CursorWrapper, state: State) -> None:
    held = [text(lock.lock_key) for lock in state.locks.values() if lock.owner_id]
    cursor.execute("DELETE FROM coordination_distributedlock WHERE NOT lock_key = ANY(%s::text[])", [held])
    pairs = [
        (state.sessions[session_id].session_name, lesson_id)
        for session_id, rows in state.affinities.items()
        for lesson_id in rows
    ]
    cursor.execute(
        "DELETE FROM coordination_sessionaffinity AS a USING coordination_claudesession AS s"
        " WHERE s.id = a.session_id AND s.session_name = ANY(%s::text[])"
        " AND NOT EXISTS (SELECT 1 FROM unnest(%s::text[], %s::text[]) AS v (session_name, lesson_id)"
        " WHERE v.session_name = s.session_name AND v.lesson_id = coalesce(a.lesson_id::text, ''))",
        [
            [session.session_name for session in state.sessions.values()],
            [session_name for session_name, _ in pairs],
            [lesson_id for _, lesson_id in pairs],
        ],
    )


def _note_gap(cursor: CursorWrapper, state: State, watermark: Watermark, *, is_lost: bool) -> None:
    note: Patch = {
        "raft_index": state.revision,
        "sequence": GAP_SEQUENCE,
        "kind": "projection_reconciled",
        "subject": "cluster",
        "actor": "projection",
        "data": json_text(
            {"from_revision": watermark.revision, "to_revision": state.revision, "cluster_was_lost": is_lost}
        ),
        "occurred_at": state.stamp_ms,
    }
    tables.upsert(cursor, tables.HISTORY, [note], keep=True)
