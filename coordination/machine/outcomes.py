"""Outcomes of commands: accepted with a value, or rejected with a code.

Deadlines (`*expires_ms`) are on the logical clock. `ttl_ms` and `lease_ms` are durations guaranteed from now.
To show a wall time, callers add the duration to the response's stamp.
"""

import msgspec

from .kinds import DirectiveKind, Health, RejectionCode, SessionStatus, TaskStatus


class Grant(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """One claimed task. A `timeout_ms` of 0 means that the attempt can be renewed without limit."""

    task_id: str
    task_type: str
    attempt: int
    claim_token: int
    expires_ms: int
    ttl_ms: int
    lesson_id: str = ""
    timeout_ms: int = 0
    retry_count: int = 0


class Directive(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """An instruction to a session, delivered in the response to a heartbeat."""

    kind: DirectiveKind
    task_id: str = ""
    claim_token: int = 0
    reason: str = ""
    grant: Grant | None = None


class SessionAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=1):
    """A session's state. `how` is "new", "resumed", "takeover", "updated" or "unchanged"."""

    session_id: str
    session_name: str
    status: SessionStatus
    health: Health
    lease_token: int
    lease_ms: int
    lease_expires_ms: int
    heartbeat_interval_ms: int
    current_task_count: int
    max_concurrent_tasks: int
    how: str


class HeartbeatAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=2):
    """The renewed lease, and the directives for the session."""

    session_id: str
    status: SessionStatus
    lease_ms: int
    lease_expires_ms: int
    directives: tuple[Directive, ...] = ()


class ClaimAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=3):
    """The granted tasks, or the `reason` why there are none.

    Reasons are nothing_pending, no_room, paused, draining, failed, unhealthy and outside_window.
    """

    session_id: str
    grants: tuple[Grant, ...] = ()
    reason: str = ""


class TaskAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=4):
    """A task's state.

    `known` is True if the command changed nothing because it had already been carried out. `run_after_ms` is
    a pending task's remaining delay.
    """

    task_id: str
    status: TaskStatus
    retry_count: int = 0
    claim_token: int = 0
    expires_ms: int = 0
    ttl_ms: int = 0
    run_after_ms: int = 0
    known: bool = False


class LockAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=5):
    """A lock request's result. `state` is "held", "queued", "released" or "expired" (the wait timed out).

    For a queued request, `position` is the number of waiters ahead of it.
    """

    state: str
    lock_key: str
    owner_id: str
    fencing_token: int = 0
    expires_ms: int = 0
    ttl_ms: int = 0
    renewed_count: int = 0
    position: int = 0


class ReleaseAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=6):
    """How many tasks were requeued, and how many failed for good, when a session failed or left."""

    session_id: str
    requeued: int = 0
    failed: int = 0


class LessonAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=7):
    """The status of a lesson."""

    lesson_id: str
    status: str


class TickAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=8):
    """A tick's result. If `more` is True, more was due than one tick may process: tick again with 0 ms."""

    clock_ms: int
    expired: int = 0
    more: bool = False


class Done(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=9):
    """Success, with no further details."""


class RefusedTask(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """Why one task of a batch was rejected. `place` is its index in the command."""

    place: int
    code: RejectionCode
    detail: str
    data: dict[str, str | int] = {}


class CompletedAnswer(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=10):
    """The result of `TasksComplete`: every task was completed except those in `refused`.

    `retry_counts` has one entry per task, in order, with 0 for a rejected one.
    """

    retry_counts: tuple[int, ...]
    refused: tuple[RefusedTask, ...] = ()


Value = (
    SessionAnswer
    | HeartbeatAnswer
    | ClaimAnswer
    | TaskAnswer
    | LockAnswer
    | ReleaseAnswer
    | LessonAnswer
    | TickAnswer
    | Done
    | CompletedAnswer
)


class Accepted(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=1):
    """An accepted command. `revision` is the machine's afterwards, and grew only if something changed."""

    revision: int
    value: Value


class Rejected(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True, tag=2):
    """A rejected command, which changed nothing. `data` holds details such as owner_id or expires_in_ms."""

    revision: int
    code: RejectionCode
    detail: str
    data: dict[str, str | int] = {}


Outcome = Accepted | Rejected
