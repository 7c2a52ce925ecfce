"""A new task: a row with the payload first, then a place in the machine's queue."""

import hashlib
import uuid
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from datetime import datetime
from itertools import accumulate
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
from coordination.log.client import async_node_client, node_client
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
from coordination.selectors import wait_until_projected, wait_until_projected_async
from coordination.services.submitting import (
    accepted,
    as_json_text,
    id_or_fresh,
    refusal,
    sub_id,
    submit,
    submit_async,
)
from gaia_site.background import Folded, in_database_aside
from gaia_site.bodies import stored_bytes
from gaia_site.statements import Statement

LATER = frozenset({RejectionCode.UNKNOWN_DEPENDENCY, RejectionCode.OVERLOADED, RejectionCode.CONFLICT})
"""Refusals after which the row waits in PostgreSQL and the feeder offers it again. A conflict is of a row that lags."""

CATCH_UP_S = 2.0

LARGE = ("task_data", "result", "error_message")
KNOWN_BYTES_MOST = 32 * 2**20
"""Where the known tasks of a batch have more in these columns together, their rows are read without them."""
_LARGE_BYTES = Func(
    *LARGE, template="octet_length(jsonb_build_array(%(expressions)s)::text)", output_field=IntegerField()
)

_COLUMNS = (
    "id, created_at, updated_at, created_by, idempotency_key, task_type, task_data, priority, lesson_id,"
    " required_capabilities, required_tier, on_dependency_failure, run_after, max_retries, claim_ttl_s, timeout_s"
)
_DEFAULTS = {column.attname: column.get_default() for column in DistributedTask._meta.concrete_fields}  # noqa: SLF001  Django documents it
"""Every column, in the model's order. Those whose default is made anew for each row are among `_COLUMNS`."""
_TIERS, _POLICIES = frozenset(Tier), frozenset(DependencyPolicy)

_Kept = tuple[DistributedTask, bool] | CoordinationError
_Dependencies = Sequence[tuple[uuid.UUID, str]]
_SessionsOf = Callable[[set[str]], dict[str, ClaudeSession]]
_Wish = tuple[DistributedTask, "NewTask"]


def _inserting(lock: str) -> Statement:
    """Stores, with their dependencies, the tasks of `_given` whose key is new and which name only rows that it finds.

    Of each it returns the id, that of its session or "", and as a JSON object the status of each task it depends on.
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
        # In one order everywhere, or two batches with the same keys could wait for each other.
        " ORDER BY idempotency_key, one->2 ON CONFLICT (idempotency_key) DO NOTHING RETURNING id),"
        # IS TRUE: by a hash, and not by the nested loop that suits the ten rows which the planner expects.
        " new AS (SELECT * FROM wished WHERE (task_id IN (TABLE stored)) IS TRUE),"
        " linked AS (INSERT INTO coordination_distributedtask_depends_on (from_distributedtask_id, to_distributedtask_id)"
        " SELECT task_id, jsonb_array_elements_text(one->4)::uuid FROM new)"
        " SELECT task_id::text, coalesce(session_id::text, ''), statuses::text FROM new"
    )


_INSERT = _inserting("")
# A row that is being deleted would be waited for by all who share the commit.
_INSERT_UNLESS_LOCKED = _inserting("FOR KEY SHARE SKIP LOCKED")


@dataclass(frozen=True, slots=True)
class NewTask:
    """What a client asks for. `target_session` is a name; `depends_on` are ids of tasks that exist.

    `max_retries` None: as many as the site gives (TASK_MAX_RETRIES).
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
    """The row of a task; `is_new` is False where its key was known with the same body."""

    task: DistributedTask
    is_new: bool
    revision: int


def enqueue(task: NewTask, *, by: Caller) -> Enqueued:
    """Store a task and queue it; a known key with the same body answers the task it has.

    Raises RejectedError `conflict` for a known key with another body, InvalidError, NotFound for a lesson,
    session or dependency that does not exist, Stored where the row waits for the log.
    """
    (answer,) = enqueue_many([task], by=by)
    if isinstance(answer, CoordinationError):
        raise answer
    return answer


async def enqueue_async(task: NewTask, *, by: Caller) -> Enqueued:
    """As `enqueue`, from an event loop. Those that come together share a commit."""
    row, is_new = _row(task, by.actor), True
    dependencies = await _insert_together((row, task))
    if dependencies is None:
        row, is_new, dependencies = await _store_alone(task, by.actor)
    if not _waits_for_offer(row):
        return Enqueued(row, is_new, row.enqueued_revision or 0)
    offer = _offer(row, dependencies, sub_id(id_or_fresh(by.request_id), 0), by)
    try:
        (outcome,) = await submit_async([offer], by)
    except (NotAvailable, OutcomeUnknown) as failure:
        raise Stored(failure, [row.pk]) from failure
    if isinstance(outcome, Rejected) and outcome.code not in LATER:
        raise await in_database_aside(_take_back, row, outcome)
    _note_failure(row, outcome)
    return Enqueued(row, is_new, outcome.revision)


def enqueue_many(tasks: Sequence[NewTask], *, by: Caller) -> list[Enqueued | CoordinationError]:
    """Store and queue a batch: the task or what is wrong for each, in order. One failure spoils no other.

    Raises Stored where the log does not answer: the rows are there, the leader's feeder queues them, and the same
    call again answers them.
    """
    stored = _store(tasks, by.actor, sessions_named)
    rows = [one[0] for one in stored if not isinstance(one, CoordinationError)]
    revisions = iter(_offered(rows, by, has_dependants=any(task.depends_on for task in tasks)))
    answers: list[Enqueued | CoordinationError] = []
    for one in stored:
        if isinstance(one, CoordinationError):
            answers.append(one)
        else:
            offered = next(revisions)
            answers.append(offered if isinstance(offered, RejectedError) else Enqueued(*one, offered))
    return answers


def _store(tasks: Sequence[NewTask], actor: str, sessions_of: _SessionsOf) -> list[_Kept]:
    """The stored row and whether it is new, or what is wrong, for each: one INSERT for all.

    Two of one batch with the same key come to one row, as two calls would.
    """
    wishes = _checked(tasks, actor, sessions_of)
    good = {row: task for row, task in zip(wishes, tasks, strict=True) if isinstance(row, DistributedTask)}
    try:
        with transaction.atomic():
            inserted = {task_id for task_id, *_ in _INSERT.run(_given(good.items()))}
            new = {row.idempotency_key: row for row in good if str(row.pk) in inserted}
            rows = (
                _known(Counter(row.idempotency_key for row in good if row.idempotency_key not in new)) | new
            )
            if all(row.idempotency_key in rows for row in good):
                return [
                    one if isinstance(one, CoordinationError) else _compared(one, rows[one.idempotency_key])
                    for one in wishes
                ]
            transaction.set_rollback(True)
    except IntegrityError as error:
        if not isinstance(error.__cause__, ForeignKeyViolation):
            raise
    # A lesson, a dependency or the task that had a key was deleted since it was found: a second look tells whose.
    return _store(tasks, actor, sessions_of)


def _known(times: Mapping[str, int]) -> dict[str, DistributedTask]:
    """The rows by their keys, each of which is answered so many times; each with the watermark as its `seen_revision`."""
    if not times:
        return {}  # Django would compile both queries before it finds them empty
    rows = DistributedTask.objects.filter(idempotency_key__in=times)
    # By a cursor: to measure all of 5 GB would take PostgreSQL longer than a statement may.
    with closing(rows.values_list("idempotency_key", _LARGE_BYTES).iterator(100)) as sizes:
        if any(total > KNOWN_BYTES_MOST for total in accumulate(size * times[key] for key, size in sizes)):
            rows = rows.defer(*LARGE)
    watermark = Subquery(ProjectionState.objects.values("revision"))
    rows = rows.select_related("target_session", "claimed_by").annotate(seen_revision=Greatest(watermark, 1))
    return {
        row.idempotency_key: row for row in rows.defer("target_session__metadata", "claimed_by__metadata")
    }


def _checked(
    tasks: Sequence[NewTask], actor: str, sessions_of: _SessionsOf
) -> list[DistributedTask | CoordinationError]:
    """A row, not yet stored, or what is wrong with it, for each; references by three queries for all."""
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
    rows: list[DistributedTask | CoordinationError] = []
    for task in tasks:
        try:
            _check_references(task, lessons, sessions, known)
            rows.append(_row(task, actor, sessions.get(task.target_session or "")))
        except (InvalidError, NotFound) as wrong:
            rows.append(wrong)
    return rows


def sessions_named(names: set[str]) -> dict[str, ClaudeSession]:
    """Those there are, by name. One registered a moment ago may not have its row yet: then the rows catch up first."""
    found = _sessions_with_rows(names)
    if len(found) < len(names):
        wait_until_projected(node_client().status()["revision"], CATCH_UP_S)
        found = _sessions_with_rows(names)
    return found


def _sessions_with_rows(names: set[str]) -> dict[str, ClaudeSession]:
    return ClaudeSession.objects.in_bulk(names, field_name="session_name")


def _check_references(
    task: NewTask, lessons: set[uuid.UUID], sessions: Mapping[str, ClaudeSession], known: set[uuid.UUID]
) -> None:
    if task.lesson_id and task.lesson_id not in lessons:
        raise NotFound("lesson", task.lesson_id)
    if task.target_session and task.target_session not in sessions:
        raise NotFound("session", task.target_session)
    for dependency in task.depends_on:
        if dependency not in known:
            raise NotFound("task", dependency)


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
    row = DistributedTask(*columns.values())  # by their names it takes Django five times as long
    if session:
        row.target_session = session
    return row


def _digest(task: NewTask) -> bytes:
    """Equal for two bodies that ask for the same."""
    try:
        payload = as_json_text(dict(task.task_data))
    except (ValueError, TypeError) as error:
        raise InvalidError("task_data", str(error)) from error
    if stored_bytes(payload.encode()) > TASK_DATA_BYTES_MAX:
        raise InvalidError("task_data", f"longer than {TASK_DATA_BYTES_MAX} bytes")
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
        # The same key must mean the same task after the site has changed its mind, too.
        "max_retries": 3 if task.max_retries is None else task.max_retries,
        "claim_ttl_s": task.claim_ttl_s,
        "timeout_s": task.timeout_s,
    }
    return hashlib.sha256(f"{as_json_text(rest)}\n{payload}".encode()).digest()


def _given(wishes: Iterable[_Wish]) -> list[tuple[Any, ...]]:
    names = _COLUMNS.split(", ")
    return [
        (
            row.body_digest,
            {name: getattr(row, name) for name in names},
            place,
            task.target_session or None,
            list(dict.fromkeys(task.depends_on)),
        )
        for place, (row, task) in enumerate(wishes)
    ]


async def _insert_all(wishes: list[_Wish]) -> list[_Dependencies | None]:
    """How the tasks stand that each depends on; None for one that was not stored now."""
    inserted = {task_id: found for task_id, *found in await _INSERT_UNLESS_LOCKED.run_async(_given(wishes))}
    return [
        _as_stored(row, task, *found) if (found := inserted.get(str(row.pk))) else None
        for row, task in wishes
    ]


_insert_together = Folded(_insert_all)


def _as_stored(row: DistributedTask, task: NewTask, session_id: str, statuses: str) -> _Dependencies:
    """Give the row its session; its dependencies in the order in which they were named."""
    if session_id:
        row.target_session = ClaudeSession(id=uuid.UUID(session_id), session_name=task.target_session)
    status_of = msgspec.json.decode(statuses)
    return [(one, status_of[str(one)]) for one in dict.fromkeys(task.depends_on)]


async def _store_alone(task: NewTask, actor: str) -> tuple[DistributedTask, bool, _Dependencies]:
    """Its key is known, or what it names is locked or missing. No thread is held while the rows catch up."""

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
        return await in_database_aside(store)
    except NotFound as missing:
        if missing.kind != "session":
            raise
    await wait_until_projected_async((await async_node_client().status())["revision"], CATCH_UP_S)
    return await in_database_aside(store)


def _compared(wish: DistributedTask, found: DistributedTask) -> tuple[DistributedTask, bool] | RejectedError:
    if bytes(found.body_digest) == wish.body_digest:
        return found, found is wish
    detail = f"idempotency_key {wish.idempotency_key} is known with another body"
    return RejectedError("conflict", detail, {"task_id": str(found.pk)})


def _offered(
    rows: Sequence[DistributedTask], by: Caller, *, has_dependants: bool
) -> list[int | RejectedError]:
    """Offer to the machine the rows it does not have; the revision of each, or the refusal."""
    waiting = [row for row in rows if _waits_for_offer(row)]
    if not waiting:
        return [row.enqueued_revision or 0 for row in rows]
    dependencies, request = dependencies_of({row.pk for row in waiting}), id_or_fresh(by.request_id)
    if has_dependants:
        _note_cancellations(waiting)
        waiting = [row for row in waiting if _waits_for_offer(row)]
    # Numbered among all: in a repetition fewer wait, and each must have its own id again.
    offers = [
        _offer(row, dependencies[row.pk], sub_id(request, part), by)
        for part, row in enumerate(rows)
        if _waits_for_offer(row)
    ]
    try:
        outcomes = submit(offers, by)
    except (NotAvailable, OutcomeUnknown) as failure:
        raise Stored(failure, [row.pk for row in waiting]) from failure
    found: dict[uuid.UUID, int | RejectedError] = {}
    for row, outcome in zip(waiting, outcomes, strict=True):
        if isinstance(outcome, Rejected) and outcome.code not in LATER:
            found[row.pk] = _take_back(row, outcome)
        else:
            found[row.pk] = outcome.revision
            _note_failure(row, outcome)
    return [found.get(row.pk, row.enqueued_revision or 0) for row in rows]


def _offer(row: DistributedTask, dependencies: _Dependencies, request_id: bytes, by: Caller) -> TaskEnqueue:
    """A row that was there before may have been offered before; where the rows are far behind, even finished and forgotten."""
    seen_revision = getattr(row, "seen_revision", 0)
    return offer_of(row, dependencies, request_id=request_id, actor=by.actor, seen_revision=seen_revision)


def _note_failure(row: DistributedTask, outcome: Accepted | Rejected) -> None:
    if isinstance(outcome, Accepted) and accepted(outcome, TaskAnswer)[0].status is TaskStatus.FAILED:
        row.status = "failed"  # with its dependency; the row was read before


def _note_cancellations(rows: Sequence[DistributedTask]) -> None:
    cancelled = cancelled_among([row.pk for row in rows])
    for row in rows:
        if row.pk in cancelled:
            row.status = "cancelled"  # with the deletion of a dependency; the row was read before


def _waits_for_offer(row: DistributedTask) -> bool:
    return row.status == "pending" and row.enqueued_revision is None


def _take_back(row: DistributedTask, outcome: Rejected) -> RejectedError:
    """Delete a row that the machine will never take, of which nobody was promised anything; the refusal."""
    DistributedTask.objects.filter(pk=row.pk, enqueued_revision__isnull=True).delete()
    return refusal(outcome)
