"""Enqueueing of new tasks.

Enqueueing has two steps. First the task is stored in PostgreSQL with its payload, deduplicated by its
idempotency key. Then it is offered to the state machine, which queues it. If the second step fails, the row
stays and the leader's feeder offers it later.
"""

import hashlib
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import datetime
from itertools import accumulate, compress
from typing import Any

import msgspec
from django.conf import settings
from django.db import IntegrityError, transaction
from django.db.models import Func, IntegerField, Subquery
from django.db.models.functions import Greatest
from django.utils import timezone
from psycopg.errors import ForeignKeyViolation

from coordination.access import Caller
from coordination.errors import (
    CoordinationError,
    InvalidError,
    NotAvailable,
    NotFound,
    OutcomeUnknown,
    RejectedError,
    Stored,
)
from coordination.log.client import async_node_client
from coordination.log.protocol import sub_id
from coordination.machine.commands import TaskEnqueue
from coordination.machine.kinds import DependencyPolicy, RejectionCode, TaskStatus, Tier
from coordination.machine.outcomes import Accepted, Rejected, TaskAnswer
from coordination.models import (
    TASK_DATA_BYTES_MAX,
    ClaudeSession,
    DistributedTask,
    Lesson,
    ProjectionState,
    new_id,
)
from coordination.offers import cancelled_among, dependencies_of, offer_of
from coordination.selectors import latest_revision, wait_until_projected, wait_until_projected_async
from coordination.services.submitting import (
    accepted,
    as_json_text,
    id_or_fresh,
    refusal,
    submit,
    submit_async,
)
from gaia_site.api.bodies import stored_bytes
from gaia_site.database.background import Batcher, in_database_slow
from gaia_site.database.statements import Statement

TEMPORARY_REJECTIONS = frozenset(
    {RejectionCode.UNKNOWN_DEPENDENCY, RejectionCode.OVERLOADED, RejectionCode.CONFLICT}
)
"""Temporary rejections, after which the row stays in PostgreSQL and the feeder offers it again.

A conflict here means that the row was read from a lagging projection.
"""

CATCH_UP_S = 2.0

LARGE = ("task_data", "result", "error_message")
KNOWN_BYTES_MAX = 32 * 2**20
"""If the existing tasks of a batch exceed this size in the LARGE columns, they are read without them."""
_LARGE_BYTES = Func(
    *LARGE, template="octet_length(jsonb_build_array(%(expressions)s)::text)", output_field=IntegerField()
)

_COLUMNS = (
    "id, created_at, updated_at, created_by, idempotency_key, task_type, task_data, priority, lesson_id,"
    " required_capabilities, required_tier, on_dependency_failure, run_after, max_retries, claim_ttl_s, timeout_s"
)
_DEFAULTS = {column.attname: column.get_default() for column in DistributedTask._meta.concrete_fields}  # noqa: SLF001  Django documents it
"""The default of every column, in the model's order.

Defaults that must be computed for each row, such as the id, belong to `_COLUMNS` and are set in `_row`.
"""
_TIERS, _POLICIES = frozenset(Tier), frozenset(DependencyPolicy)

type _StoreResult = tuple[DistributedTask, bool] | CoordinationError
_Dependencies = Sequence[tuple[uuid.UUID, str]]
type _SessionsOf = Callable[[set[str]], dict[str, ClaudeSession]]
type _RowAndTask = tuple[DistributedTask, "NewTask"]


def _insert_statement(lock: str) -> Statement:
    """Build the statement that inserts tasks, as encoded by `_insert_parameters`, and their dependency links.

    It skips a task if its key exists, or if a session, lesson or dependency that it refers to is not found.
    `lock` is the locking clause for those lookups. For each inserted task it returns the id, the target
    session's id or "", and a JSON object with the status of each dependency.
    """
    return Statement(
        ", wished AS MATERIALIZED (SELECT one, (one->1->>'id')::uuid AS task_id,"  # noqa: S608  constants alone
        f" (SELECT id FROM coordination_claudesession WHERE session_name = one->>3 {lock}) AS session_id,"
        " (SELECT coalesce(jsonb_object_agg(named,"
        f" (SELECT status FROM coordination_distributedtask WHERE id = named::uuid {lock})), '{{}}')"
        " FROM jsonb_array_elements_text(one->4) AS named) AS statuses FROM given),"
        f" stored AS (INSERT INTO coordination_distributedtask (body_digest, target_session_id, {_COLUMNS})"
        f" SELECT decode(one->>0, 'base64'), session_id, {_COLUMNS}"
        " FROM wished, jsonb_populate_record(NULL::coordination_distributedtask, one->1)"
        " WHERE (one->>3 IS NULL OR session_id IS NOT NULL) AND statuses = jsonb_strip_nulls(statuses)"
        f" AND (lesson_id IS NULL OR EXISTS (SELECT FROM coordination_lesson WHERE id = lesson_id {lock}))"
        # Always insert in key order, or two batches with the same keys could deadlock.
        " ORDER BY idempotency_key, one->2 ON CONFLICT (idempotency_key) DO NOTHING RETURNING id),"
        # IS TRUE forces a hashed subplan. The planner expects ten rows and would choose a nested loop.
        " new AS (SELECT * FROM wished WHERE (task_id IN (TABLE stored)) IS TRUE),"
        " linked AS (INSERT INTO coordination_distributedtask_depends_on (from_distributedtask_id, to_distributedtask_id)"
        " SELECT task_id, jsonb_array_elements_text(one->4)::uuid FROM new)"
        " SELECT task_id::text, coalesce(session_id::text, ''), statuses::text FROM new"
    )


_INSERT = _insert_statement("")
# For group commits, where waiting for one row that is being deleted would block every caller in the group.
_INSERT_UNLESS_LOCKED = _insert_statement("FOR KEY SHARE SKIP LOCKED")


@dataclass(frozen=True, slots=True)
class NewTask:
    """A task to enqueue.

    `target_session` is a session's name or id, and `depends_on` holds ids of existing tasks. If `max_retries` is
    None, the TASK_MAX_RETRIES setting applies.
    """

    idempotency_key: str
    task_type: str
    task_data: Mapping[str, Any] = field(default_factory=dict)
    priority: int = 0
    lesson_id: uuid.UUID | None = None
    target_session: str | None = None
    required_capabilities: tuple[str, ...] = ()
    required_tier: str = ""
    depends_on: tuple[uuid.UUID, ...] = ()
    on_dependency_failure: str = "fail"
    run_after: datetime | None = None
    max_retries: int | None = None
    claim_ttl_s: float | None = None
    timeout_s: float | None = None


@dataclass(frozen=True, slots=True)
class Enqueued:
    """An enqueued task. `is_new` is False if a task with the same key and body already existed."""

    task: DistributedTask
    is_new: bool
    revision: int


def enqueue(task: NewTask, *, by: Caller) -> Enqueued:
    """Store and queue a task, or return the existing task with the same key and body.

    Raises RejectedError `conflict` if the key exists with a different body, NotFound for an unknown lesson,
    session or dependency, and InvalidError. Raises Stored if the row was stored but the log did not respond.
    """
    (answer,) = enqueue_many([task], by=by)
    if isinstance(answer, CoordinationError):
        raise answer
    return answer


async def enqueue_async(task: NewTask, *, by: Caller) -> Enqueued:
    """Run `enqueue` on an event loop. Concurrent calls share one commit."""
    row, is_new = _row(task, by.actor), True
    dependencies = await _insert_batched((row, task))
    if dependencies is None:
        row, is_new, dependencies = await _store_alone(task, by.actor)
    if not _waits_for_offer(row):
        return Enqueued(row, is_new, row.enqueued_revision or 0)
    offer = _offer(row, dependencies, sub_id(id_or_fresh(by.request_id), 0), by)
    try:
        (outcome,) = await submit_async([offer], by)
    except (NotAvailable, OutcomeUnknown) as failure:
        raise Stored(failure, [row.pk]) from failure
    if isinstance(outcome, Rejected) and outcome.code not in TEMPORARY_REJECTIONS:
        raise await in_database_slow(_delete_rejected, row, outcome)
    _note_failure(row, outcome)
    return Enqueued(row, is_new, outcome.revision)


def enqueue_many(tasks: Sequence[NewTask], *, by: Caller) -> list[Enqueued | CoordinationError]:
    """Store and queue a batch. Return the task or the error for each item, in order.

    An error in one item does not affect the others. Raises Stored if the log does not respond: the rows
    exist, the leader's feeder will queue them, and a retry returns them.
    """
    stored = _store(tasks, by.actor, sessions_named)
    rows = [result[0] for result in stored if not isinstance(result, CoordinationError)]
    revisions = iter(_offer_unqueued(rows, by, has_dependants=any(task.depends_on for task in tasks)))
    answers: list[Enqueued | CoordinationError] = []
    for result in stored:
        if isinstance(result, CoordinationError):
            answers.append(result)
        else:
            offered = next(revisions)
            answers.append(offered if isinstance(offered, RejectedError) else Enqueued(*result, offered))
    return answers


def _store(tasks: Sequence[NewTask], actor: str, sessions_of: _SessionsOf) -> list[_StoreResult]:
    """Store `tasks` with one INSERT. Return (row, whether it is new) or the error for each.

    Two tasks in the batch with the same key share one row, as they would in separate calls.
    """
    checked = _validated_rows(tasks, actor, sessions_of)
    good = {row: task for row, task in zip(checked, tasks, strict=True) if isinstance(row, DistributedTask)}
    try:
        with transaction.atomic():
            inserted = {task_id for task_id, *_ in _INSERT.run(_insert_parameters(good.items()))}
            new = {row.idempotency_key: row for row in good if str(row.pk) in inserted}
            rows = (
                _existing_tasks(
                    Counter(row.idempotency_key for row in good if row.idempotency_key not in new)
                )
                | new
            )
            if all(row.idempotency_key in rows for row in good):
                return [
                    result
                    if isinstance(result, CoordinationError)
                    else _match_stored(result, rows[result.idempotency_key])
                    for result in checked
                ]
            transaction.set_rollback(True)
    except IntegrityError as error:
        if not isinstance(error.__cause__, ForeignKeyViolation):
            raise
    # A lesson, a dependency or the existing task with one of the keys was deleted after we looked it up.
    # Starting again finds out which items that affects.
    return _store(tasks, actor, sessions_of)


def _existing_tasks(key_counts: Mapping[str, int]) -> dict[str, DistributedTask]:
    """Return the existing tasks by key, each annotated with the watermark as `seen_revision`.

    `key_counts` maps each key to how often its task appears in the response, which counts towards
    KNOWN_BYTES_MAX.
    """
    if not key_counts:
        return {}  # Django would compile both queries before noticing that they match nothing
    rows = DistributedTask.objects.filter(idempotency_key__in=key_counts)
    # Use a cursor so that we can stop early. Measuring up to 5 GB would exceed the statement timeout.
    with closing(rows.values_list("idempotency_key", _LARGE_BYTES).iterator(100)) as sizes:
        if any(
            total > KNOWN_BYTES_MAX for total in accumulate(size * key_counts[key] for key, size in sizes)
        ):
            rows = rows.defer(*LARGE)
    watermark = Subquery(ProjectionState.objects.values("revision"))
    rows = rows.select_related("target_session", "claimed_by").annotate(seen_revision=Greatest(watermark, 1))
    return {
        row.idempotency_key: row for row in rows.defer("target_session__metadata", "claimed_by__metadata")
    }


def _validated_rows(
    tasks: Sequence[NewTask], actor: str, sessions_of: _SessionsOf
) -> list[DistributedTask | CoordinationError]:
    """Return an unsaved row or the error for each task. Three queries check all the references.

    A missing reference is no error if the task's key exists, because it may have been deleted since that task
    was stored. The INSERT skips such a row, and the bodies are compared as for any repeated key.
    """
    lessons = set(
        Lesson.objects.filter(pk__in={task.lesson_id for task in tasks if task.lesson_id}).values_list(
            "pk", flat=True
        )
    )
    sessions = sessions_of({task.target_session for task in tasks if task.target_session})
    wanted = {dependency for task in tasks for dependency in task.depends_on}
    known = (
        set(DistributedTask.objects.filter(pk__in=wanted).values_list("pk", flat=True)) if wanted else set()
    )
    missing = [_missing_reference(task, lessons, sessions, known) for task in tasks]
    repeated = _existing_keys({task.idempotency_key for task in compress(tasks, missing)})
    rows: list[DistributedTask | CoordinationError] = []
    for task, reference in zip(tasks, missing, strict=True):
        if reference and task.idempotency_key not in repeated:
            rows.append(reference)
            continue
        try:
            rows.append(_row(task, actor, sessions.get(task.target_session or "")))
        except InvalidError as error:
            rows.append(error)
    return rows


def _existing_keys(keys: set[str]) -> set[str]:
    if not keys:
        return set()
    rows = DistributedTask.objects.filter(idempotency_key__in=keys)
    return set(rows.values_list("idempotency_key", flat=True))


def sessions_named(names: set[str]) -> dict[str, ClaudeSession]:
    """Return the session for each of `names` that is a session's name or, failing that, its id.

    A session that has just registered may have no row yet, so after a miss this lets the projection catch up
    and looks again.
    """
    found = _sessions_with_rows(names)
    if len(found) < len(names):
        wait_until_projected(latest_revision(), CATCH_UP_S)
        found = _sessions_with_rows(names)
    return found


def _sessions_with_rows(names: set[str]) -> dict[str, ClaudeSession]:
    rows = list(ClaudeSession.objects.with_name_or_id(names)) if names else []
    by_name, by_id = {row.session_name: row for row in rows}, {str(row.pk): row for row in rows}
    return {name: row for name in names if (row := by_name.get(name) or by_id.get(name.lower()))}


def _missing_reference(
    task: NewTask, lessons: set[uuid.UUID], sessions: Mapping[str, ClaudeSession], known: set[uuid.UUID]
) -> NotFound | None:
    if task.lesson_id and task.lesson_id not in lessons:
        return NotFound("lesson", task.lesson_id)
    if task.target_session and task.target_session not in sessions:
        return NotFound("session", task.target_session)
    for dependency in task.depends_on:
        if dependency not in known:
            return NotFound("task", dependency)
    return None


def _row(task: NewTask, actor: str, session: ClaudeSession | None = None) -> DistributedTask:
    if not 1 <= len(task.idempotency_key) <= 255:
        raise InvalidError("idempotency_key", "must be 1 to 255 characters")
    if not 1 <= len(task.task_type) <= 100:
        raise InvalidError("task_type", "must be 1 to 100 characters")
    if task.required_tier and task.required_tier not in _TIERS:
        raise InvalidError("required_tier", f"must be one of {', '.join(Tier)}")
    if task.on_dependency_failure not in _POLICIES:
        raise InvalidError("on_dependency_failure", f"must be one of {', '.join(DependencyPolicy)}")
    now = timezone.now()
    columns = dict(
        _DEFAULTS,
        id=new_id(),
        created_at=now,
        updated_at=now,
        created_by=actor[:255],
        idempotency_key=task.idempotency_key,
        body_digest=_digest(task),
        task_type=task.task_type,
        task_data=dict(task.task_data),
        priority=task.priority,
        lesson_id=task.lesson_id,
        required_capabilities=list(task.required_capabilities),
        required_tier=task.required_tier,
        on_dependency_failure=task.on_dependency_failure,
        run_after=task.run_after,
        max_retries=settings.GAIA.task_max_retries if task.max_retries is None else task.max_retries,
        claim_ttl_s=task.claim_ttl_s,
        timeout_s=task.timeout_s,
    )
    row = DistributedTask(*columns.values())  # keyword arguments take Django five times as long
    if session:
        row.target_session = session
    return row


def _digest(task: NewTask) -> bytes:
    """Validate the payload and return a hash that is equal for equivalent task bodies."""
    try:
        payload = as_json_text(dict(task.task_data))
    except (ValueError, TypeError) as error:
        raise InvalidError("task_data", str(error)) from error
    if stored_bytes(payload.encode()) > TASK_DATA_BYTES_MAX:
        raise InvalidError("task_data", f"must be at most {TASK_DATA_BYTES_MAX} bytes as JSON")
    rest = {
        "task_type": task.task_type,
        "priority": task.priority,
        "lesson_id": str(task.lesson_id or ""),
        "target_session": task.target_session or "",
        "required_capabilities": sorted(task.required_capabilities),
        "required_tier": task.required_tier,
        "depends_on": sorted(str(dependency) for dependency in task.depends_on),
        "on_dependency_failure": task.on_dependency_failure,
        "run_after": task.run_after.isoformat() if task.run_after else "",
        # Use a fixed default, so that a retry still matches after TASK_MAX_RETRIES has changed.
        "max_retries": 3 if task.max_retries is None else task.max_retries,
        "claim_ttl_s": task.claim_ttl_s,
        "timeout_s": task.timeout_s,
    }
    return hashlib.sha256(f"{as_json_text(rest)}\n{payload}".encode()).digest()


def _insert_parameters(rows_and_tasks: Iterable[_RowAndTask]) -> list[tuple[Any, ...]]:
    names = _COLUMNS.split(", ")
    return [
        (
            row.body_digest,
            {name: getattr(row, name) for name in names},
            index,
            row.target_session.session_name if row.target_session else task.target_session or None,
            list(dict.fromkeys(task.depends_on)),
        )
        for index, (row, task) in enumerate(rows_and_tasks)
    ]


async def _insert_all(rows_and_tasks: list[_RowAndTask]) -> list[_Dependencies | None]:
    """Insert the tasks. Return each one's dependencies with their statuses, or None if it was skipped."""
    inserted = {
        task_id: found
        for task_id, *found in await _INSERT_UNLESS_LOCKED.run_async(_insert_parameters(rows_and_tasks))
    }
    return [
        _as_stored(row, task, *found) if (found := inserted.get(str(row.pk))) else None
        for row, task in rows_and_tasks
    ]


_insert_batched = Batcher(_insert_all)


def _as_stored(row: DistributedTask, task: NewTask, session_id: str, statuses: str) -> _Dependencies:
    """Set the row's target session. Return its dependencies with their statuses, in the order given."""
    if session_id:
        row.target_session = ClaudeSession(id=uuid.UUID(session_id), session_name=task.target_session)
    status_of = msgspec.json.decode(statuses)
    return [(dependency, status_of[str(dependency)]) for dependency in dict.fromkeys(task.depends_on)]


async def _store_alone(task: NewTask, actor: str) -> tuple[DistributedTask, bool, _Dependencies]:
    """Store a task that the group insert skipped: its key exists, or a reference is locked or missing.

    If the target session has no row yet, this waits for the projection without holding a thread.
    """

    def store() -> tuple[DistributedTask, bool, _Dependencies]:
        (stored,) = _store([task], actor, _sessions_with_rows)
        if isinstance(stored, CoordinationError):
            raise stored
        row, is_new = stored
        if not task.depends_on:
            return row, is_new, ()
        dependencies = dependencies_of([row.pk])[row.pk]
        _note_cancellations([row])
        return row, is_new, dependencies

    try:
        return await in_database_slow(store)
    except NotFound as missing:
        if missing.kind != "session":
            raise
    await wait_until_projected_async(await async_node_client().latest_revision(), CATCH_UP_S)
    return await in_database_slow(store)


def _match_stored(
    new: DistributedTask, stored: DistributedTask
) -> tuple[DistributedTask, bool] | RejectedError:
    if bytes(stored.body_digest) == new.body_digest:
        return stored, stored is new
    detail = f"a task with idempotency_key {new.idempotency_key} already exists with a different body"
    return RejectedError("conflict", detail, {"task_id": str(stored.pk)})


def _offer_unqueued(
    rows: Sequence[DistributedTask], by: Caller, *, has_dependants: bool
) -> list[int | RejectedError]:
    """Offer the unqueued rows to the state machine. Return the revision or the rejection for every row."""
    waiting = [row for row in rows if _waits_for_offer(row)]
    if not waiting:
        return [row.enqueued_revision or 0 for row in rows]
    request = id_or_fresh(by.request_id)
    dependencies: Mapping[uuid.UUID, _Dependencies] = {}
    if has_dependants:
        dependencies = dependencies_of({row.pk for row in waiting})
        _note_cancellations(waiting)
        waiting = [row for row in waiting if _waits_for_offer(row)]
    # Derive each id from the position among all rows. On a retry fewer rows are unqueued, and each must get
    # the same id as before.
    offers = [
        _offer(row, dependencies.get(row.pk, ()), sub_id(request, part), by)
        for part, row in enumerate(rows)
        if _waits_for_offer(row)
    ]
    try:
        outcomes = submit(offers, by)
    except (NotAvailable, OutcomeUnknown) as failure:
        raise Stored(failure, [row.pk for row in waiting]) from failure
    found: dict[uuid.UUID, int | RejectedError] = {}
    for row, outcome in zip(waiting, outcomes, strict=True):
        if isinstance(outcome, Rejected) and outcome.code not in TEMPORARY_REJECTIONS:
            found[row.pk] = _delete_rejected(row, outcome)
        else:
            found[row.pk] = outcome.revision
            _note_failure(row, outcome)
    return [found.get(row.pk, row.enqueued_revision or 0) for row in rows]


def _offer(row: DistributedTask, dependencies: _Dependencies, request_id: bytes, by: Caller) -> TaskEnqueue:
    """Build the command that queues `row`.

    An existing row may have been offered before. If the projection is far behind, the state machine may even
    have finished and forgotten the task. `seen_revision` lets it detect that.
    """
    seen_revision = getattr(row, "seen_revision", 0)
    return offer_of(row, dependencies, request_id=request_id, actor=by.actor, seen_revision=seen_revision)


def _note_failure(row: DistributedTask, outcome: Accepted | Rejected) -> None:
    if isinstance(outcome, Accepted) and accepted(outcome, TaskAnswer)[0].status is TaskStatus.FAILED:
        row.status = "failed"  # it failed with its dependency, after the row was read


def _note_cancellations(rows: Sequence[DistributedTask]) -> None:
    cancelled = cancelled_among([row.pk for row in rows])
    for row in rows:
        if row.pk in cancelled:
            row.status = "cancelled"  # a dependency was deleted after the row was read


def _waits_for_offer(row: DistributedTask) -> bool:
    return row.status == "pending" and row.enqueued_revision is None


def _delete_rejected(row: DistributedTask, outcome: Rejected) -> RejectedError:
    """Delete a row that the state machine has rejected for good, and return the rejection.

    This is safe because no client has been told that the task was accepted.
    """
    DistributedTask.objects.filter(pk=row.pk, enqueued_revision__isnull=True).delete()
    return refusal(outcome)
