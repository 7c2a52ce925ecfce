"""Bulk writes: one statement for all patches of a table that set the same columns.

A patch is a dict of a row's key and the columns to set. Times are Unix milliseconds and ids are text. A
reference is given in the log's terms (a session's name, a result's claim token) and resolved inside the
statement, so a missing row yields NULL instead of an error.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from django.conf import settings
from django.db.backends.utils import CursorWrapper

type Patch = dict[str, Any]
CHUNK = 5_000


@dataclass(frozen=True, slots=True)
class Column:
    """How a column is written: `kind` is the array element type, `value` the SQL expression over `v.<name>`."""

    kind: str
    value: str


def _plain(kind: str, name: str) -> Column:
    return Column(kind, f"v.{name}")


def _timestamp(name: str) -> Column:
    return Column("float8", f"to_timestamp(v.{name} / 1000.0)")


def _json(name: str) -> Column:
    return Column("text", f"v.{name}::jsonb")


def _session(name: str) -> Column:
    return Column("text", f"(SELECT s.id FROM coordination_claudesession s WHERE s.session_name = v.{name})")  # noqa: S608


def _lesson(name: str) -> Column:
    return Column("uuid", f"(SELECT l.id FROM coordination_lesson l WHERE l.id = v.{name})")  # noqa: S608


def _user(name: str) -> Column:
    table = settings.AUTH_USER_MODEL.lower().replace(".", "_")
    return Column("bigint", f"(SELECT u.id FROM {table} u WHERE u.id = v.{name})")  # noqa: S608  a setting


def result_under(claim_token: str) -> str:
    """Return SQL for the result of task `t`: the first submitted under `claim_token` by the owner or an admin.

    Anyone's result counts if the session's owner is unknown: it has none, or the claim was lost in a
    projection gap.
    """
    # Use subqueries instead of joins. If one session made most attempts, a join scans the sessions for every
    # result of a newer session.
    return (
        "coalesce((SELECT h.result FROM coordination_taskresult AS h"  # noqa: S608  a column's name
        f" WHERE h.task_id = t.id AND h.claim_token = {claim_token}"
        " AND (h.owner = '' OR h.owner = coalesce((SELECT s.user_id::text FROM coordination_claudesession AS s"
        " WHERE s.id = (SELECT a.session_id FROM coordination_taskattempt AS a"
        " WHERE a.task_id = h.task_id AND a.claim_token = h.claim_token)), h.owner))"
        " ORDER BY h.created_at LIMIT 1), t.result)"
    )


@dataclass(frozen=True, slots=True)
class Table:
    """A projected table. An upsert sets the `identity` columns only when it inserts."""

    name: str
    key: tuple[str, ...]
    columns: dict[str, Column]
    identity: frozenset[str] = frozenset({"id"})
    has_stamps: bool = True


SESSIONS = Table(
    "coordination_claudesession",
    ("session_name",),
    {
        "id": _plain("uuid", "id"),
        "session_name": _plain("text", "session_name"),
        "user_id": _user("user_id"),
        "tier": _plain("text", "tier"),
        "provider": _plain("text", "provider"),
        "status": _plain("text", "status"),
        "health_status": _plain("text", "health_status"),
        "lesson_id": _lesson("lesson_id"),
        "time_window_start": _timestamp("time_window_start"),
        "time_window_end": _timestamp("time_window_end"),
        "last_heartbeat": _timestamp("last_heartbeat"),
        "consecutive_failures": _plain("int", "consecutive_failures"),
        "max_concurrent_tasks": _plain("int", "max_concurrent_tasks"),
        "current_task_count": _plain("int", "current_task_count"),
        "capabilities": _json("capabilities"),
        "time_windows": _json("time_windows"),
        "load": _plain("float8", "load"),
        "metadata": _json("metadata"),
        "accepts_push": _plain("bool", "accepts_push"),
        "lease_token": _plain("bigint", "lease_token"),
        "lease_expires_at": _timestamp("lease_expires_at"),
        "tasks_completed": _plain("int", "tasks_completed"),
        "tasks_failed": _plain("int", "tasks_failed"),
        "avg_task_s": _plain("float8", "avg_task_s"),
    },
)

TASKS = Table(
    "coordination_distributedtask",
    ("id",),
    {
        "id": _plain("uuid", "id"),
        "priority": _plain("int", "priority"),
        "target_session_id": _session("target_session_id"),
        # None means "claimed": a renewal does not say whether the task has been started.
        "status": Column(
            "text", "coalesce(v.status, CASE t.status WHEN 'in_progress' THEN t.status ELSE 'assigned' END)"
        ),
        "claimed_by_id": _session("claimed_by_id"),
        # None with a holder means "as granted": a renewal does not say when, and the row may have been reset.
        "claimed_at": Column(
            "float8",
            "CASE WHEN v.claimed_by_id IS NOT NULL THEN coalesce(to_timestamp(v.claimed_at / 1000.0), t.claimed_at,"
            " (SELECT a.started_at FROM coordination_taskattempt AS a"
            " WHERE a.task_id = t.id AND a.claim_token = t.claim_token)) END",
        ),
        "claim_expires_at": _timestamp("claim_expires_at"),
        "claim_token": _plain("bigint", "claim_token"),
        "run_after": _timestamp("run_after"),
        "retry_count": _plain("int", "retry_count"),
        "max_retries": _plain("int", "max_retries"),
        "progress": _plain("float8", "progress"),
        "progress_note": _plain("text", "progress_note"),
        "result": Column("bigint", result_under("v.result")),
        "error_message": _plain("text", "error_message"),
        "completed_at": _timestamp("completed_at"),
        "enqueued_revision": _plain("bigint", "enqueued_revision"),
    },
)

ATTEMPTS = Table(
    "coordination_taskattempt",
    ("task_id", "claim_token"),
    {
        "id": _plain("uuid", "id"),
        "task_id": _plain("uuid", "task_id"),
        "claim_token": _plain("bigint", "claim_token"),
        "session_id": _session("session_id"),
        "attempt_number": _plain("int", "attempt_number"),
        "started_at": _timestamp("started_at"),
        "ended_at": _timestamp("ended_at"),
        "outcome": _plain("text", "outcome"),
        "error": _plain("text", "error"),
    },
)

LESSONS = Table(
    "coordination_lesson",
    ("id",),
    {
        "id": _plain("uuid", "id"),
        "tasks_total": _plain("int", "tasks_total"),
        "tasks_completed": _plain("int", "tasks_completed"),
        "tasks_failed": _plain("int", "tasks_failed"),
        "status": _plain("text", "status"),
    },
)

LOCKS = Table(
    "coordination_distributedlock",
    ("lock_key",),
    {
        "lock_key": _plain("text", "lock_key"),
        "owner_id": _plain("text", "owner_id"),
        "acquired_at": _timestamp("acquired_at"),
        "expires_at": _timestamp("expires_at"),
        "renewed_count": _plain("int", "renewed_count"),
        "fencing_token": _plain("bigint", "fencing_token"),
        "metadata": _json("metadata"),
    },
)

AFFINITIES = Table(
    "coordination_sessionaffinity",
    ("session_id", "lesson_id"),
    {
        "id": _plain("uuid", "id"),
        "session_id": _session("session_id"),
        "lesson_id": _lesson("lesson_id"),
        "affinity_score": _plain("float8", "affinity_score"),
        "time_window_start": _timestamp("time_window_start"),
        "time_window_end": _timestamp("time_window_end"),
        "last_used": _timestamp("last_used"),
    },
)

HISTORY = Table(
    "coordination_coordinationevent",
    ("raft_index", "sequence"),
    {
        "raft_index": _plain("bigint", "raft_index"),
        "sequence": _plain("int", "sequence"),
        "kind": _plain("text", "kind"),
        "subject": _plain("text", "subject"),
        "actor": _plain("text", "actor"),
        "data": _json("data"),
        "occurred_at": _timestamp("occurred_at"),
    },
    has_stamps=False,
)


def update(cursor: CursorWrapper, table: Table, patches: Iterable[Patch]) -> None:
    """Apply `patches` to the rows that exist."""
    for names, group in _grouped(patches):
        set_names = [name for name in names if name not in table.key]
        if not set_names:
            continue
        assignments = [f"{name} = {table.columns[name].value}" for name in set_names]
        if table.has_stamps:
            assignments.append("updated_at = now()")
        source, arrays = _source(table, names, group)
        where = " AND ".join(f"t.{name} = {table.columns[name].value}" for name in table.key)
        cursor.execute(
            f"UPDATE {table.name} AS t SET {', '.join(assignments)} FROM {source} WHERE {where}",  # noqa: S608
            arrays,
        )


def upsert(
    cursor: CursorWrapper, table: Table, patches: Iterable[Patch], *, only_if: str = "", keep: bool = False
) -> None:
    """Insert rows, or update the existing ones except for their identity columns.

    `only_if` is an SQL condition on `v` that filters the patches. With `keep`, existing rows are left
    unchanged.
    """
    for names, group in _grouped(patches):
        values = [table.columns[name].value for name in names]
        set_names = [name for name in names if name not in table.key and name not in table.identity]
        assignments = [f"{name} = EXCLUDED.{name}" for name in set_names]
        inserted = list(names)
        if table.has_stamps:
            inserted += ["created_at", "updated_at"]
            values += ["now()", "now()"]
            assignments.append("updated_at = now()")
        on_conflict = f"DO UPDATE SET {', '.join(assignments)}" if assignments and not keep else "DO NOTHING"
        source, arrays = _source(table, names, group)
        cursor.execute(
            f"INSERT INTO {table.name} ({', '.join(inserted)})"  # noqa: S608
            f" SELECT {', '.join(values)} FROM {source} {'WHERE ' + only_if if only_if else ''}"
            f" ON CONFLICT ({', '.join(table.key)}) {on_conflict}",
            arrays,
        )


def delete(cursor: CursorWrapper, table: Table, keys: Iterable[Patch]) -> None:
    """Delete rows by key."""
    for names, group in _grouped(keys):
        source, arrays = _source(table, names, group)
        where = " AND ".join(f"t.{name} = {table.columns[name].value}" for name in names)
        cursor.execute(f"DELETE FROM {table.name} AS t USING {source} WHERE {where}", arrays)  # noqa: S608


def _grouped(patches: Iterable[Patch]) -> Iterable[tuple[tuple[str, ...], list[Patch]]]:
    """Group patches by their set of columns, in chunks of at most CHUNK."""
    groups: dict[tuple[str, ...], list[Patch]] = defaultdict(list)
    for patch in patches:
        groups[tuple(sorted(patch))].append(patch)
    for names, group in groups.items():
        for begin in range(0, len(group), CHUNK):
            yield names, group[begin : begin + CHUNK]


def _source(table: Table, names: Sequence[str], group: Sequence[Patch]) -> tuple[str, list[str]]:
    arrays = ", ".join(f"%s::{table.columns[name].kind}[]" for name in names)
    columns = [array_of(table.columns[name].kind, [patch[name] for patch in group]) for name in names]
    return f"unnest({arrays}) AS v ({', '.join(names)})", columns


def array_of(kind: str, values: Sequence[Any]) -> str:
    """Return `values` as a PostgreSQL array literal (see "Array Input and Output Syntax" in its manual).

    psycopg adapts each element in Python, which took half of the projection's time. For UUIDs, finite
    numbers, booleans and None, the JSON spelling is also valid in an array.
    """
    if kind != "text":
        return "{" + msgspec.json.encode(values)[1:-1].decode() + "}"
    quoted = [
        "NULL" if value is None else '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
        for value in values
    ]
    return "{" + ",".join(quoted) + "}"
