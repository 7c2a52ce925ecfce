"""Events: facts, named in the past tense. Only events change the state and its projection in PostgreSQL.

An event carries absolute values for everything its readers need, so readers need not know the rules.
Deadlines are on the logical clock; the wall time is `stamp_ms + (deadline - clock_ms)`, using the enclosing
`Recorded`. As with commands, tags are never reused, and new fields are appended with a default.

Events with `audited = False`, such as heartbeats and counters, are projected but left out of the audit log.
"""

import re
from functools import cache
from typing import ClassVar, final

import msgspec

from .commands import TaskSpec, TimeWindow
from .kinds import AttemptOutcome, Health, LessonStatus, Provider, SessionStatus, TaskStatus, Tier
from .outcomes import Directive
from .policy import Policy


@cache
def _kind(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "_", name).lower()


class Event(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """The base class of all events."""

    audited: ClassVar[bool] = True
    subject_field: ClassVar[str] = ""

    @property
    def kind(self) -> str:
        """The event's name in the audit log, such as `task_claimed`."""
        return _kind(type(self).__name__)

    @property
    def subject(self) -> str:
        """What the event is about: a session name, a task or lesson id, a lock key, or "cluster"."""
        return str(getattr(self, self.subject_field)) if self.subject_field else "cluster"


class SessionEvent(Event, frozen=True, array_like=True, kw_only=True):
    """Something happened to a session."""

    subject_field: ClassVar[str] = "session_name"

    session_id: str
    session_name: str


class TaskEvent(Event, frozen=True, array_like=True, kw_only=True):
    """Something happened to a task."""

    subject_field: ClassVar[str] = "task_id"

    task_id: str


class LessonEvent(Event, frozen=True, array_like=True, kw_only=True):
    """Something happened to a lesson."""

    subject_field: ClassVar[str] = "lesson_id"

    lesson_id: str


class LockEvent(Event, frozen=True, array_like=True, kw_only=True):
    """Something happened to a lock. `owner_id` is the holder or waiter concerned."""

    subject_field: ClassVar[str] = "lock_key"

    lock_key: str
    owner_id: str


# Sessions


class SessionRegistered(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=10):
    """A lease was granted or resumed. `how` is "new", "resumed" or "takeover".

    The status and failure count are reset unless the lease was resumed. `lease_ms` is the length the session
    chose, or 0 for the policy's default.
    """

    how: str
    tier: Tier
    provider: Provider
    max_concurrent_tasks: int
    lesson_id: str
    time_windows: tuple[TimeWindow, ...]
    capabilities: tuple[str, ...]
    metadata: str
    accepts_push: bool
    user: str
    status: SessionStatus
    health: Health
    consecutive_failures: int
    lease_token: int
    lease_expires_ms: int
    lease_ms: int = 0


class SessionRenewed(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=11):
    """A heartbeat renewed the lease, and delivered the session's first `delivered` queued directives."""

    audited: ClassVar[bool] = False

    lease_expires_ms: int
    health: Health
    load_milli: int
    delivered: int = 0


class SessionUpdated(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=12):
    """A session's settings changed. The event holds all of them, changed or not."""

    max_concurrent_tasks: int
    lesson_id: str
    time_windows: tuple[TimeWindow, ...]
    capabilities: tuple[str, ...]
    metadata: str
    accepts_push: bool


class SessionStatusChanged(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=13):
    """A session was paused, drained or resumed on request.

    Switches between idle and busy that follow from claims are reported by `SessionCounted` instead.
    """

    status: SessionStatus
    consecutive_failures: int
    reason: str = ""


class SessionHealthChanged(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=14):
    """Heartbeats were missed or resumed, or the health was set by a command."""

    health: Health
    consecutive_failures: int


class SessionFailed(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=15):
    """The session was failed: by an operator, by itself, or after too many consecutive task failures."""

    reason: str
    consecutive_failures: int


class SessionExpired(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=16):
    """The lease expired. The session is now offline and unhealthy."""

    lease_token: int


class SessionDeregistered(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=17):
    """The session deregistered. It is now offline, and its lease is void."""

    lease_token: int
    reason: str = ""


class SessionForgotten(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=18):
    """The machine evicted an offline session and its affinities to make room. Their rows may remain."""

    audited: ClassVar[bool] = False


class SessionCounted(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=19):
    """A session's counters, after a command that changed at least one of them."""

    audited: ClassVar[bool] = False

    status: SessionStatus
    current_task_count: int
    consecutive_failures: int
    tasks_completed: int
    tasks_failed: int
    busy_ms: int  # total time spent on completed tasks


class DirectiveQueued(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=20):
    """A directive was queued for the response to the next heartbeat."""

    audited: ClassVar[bool] = False

    directive: Directive


class AssignmentsDelivered(SessionEvent, frozen=True, array_like=True, kw_only=True, tag=21):
    """The session received tasks that had been pushed to it."""

    audited: ClassVar[bool] = False

    task_ids: tuple[str, ...]


# Tasks


class TaskEnqueued(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=30):
    """A task was enqueued at position (`order_ms`, `order_seq`); `waiting_on` lists unfinished dependencies."""

    spec: TaskSpec
    waiting_on: tuple[str, ...]
    run_after_ms: int
    order_ms: int
    order_seq: int


class TaskUpdated(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=31):
    """A pending task was changed. The event holds the new values."""

    spec: TaskSpec
    run_after_ms: int
    order_ms: int


class TaskReady(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=32):
    """A pending task's delay has ended. It can be claimed unless it waits for another task."""

    audited: ClassVar[bool] = False


class DependencyMet(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=33):
    """A pending task no longer waits for `depends_on`; `waiting` others remain."""

    audited: ClassVar[bool] = False

    depends_on: str
    waiting: int


class TaskClaimed(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=34):
    """A task was claimed, and its status is now assigned.

    `pushed` means that the coordinator chose the session, which does not know yet. The claim cannot be
    renewed beyond `deadline_ms`; 0 means no limit. `score` is the session's score for a pushed task, and its
    bonus in milliseconds for a pulled one.
    """

    session_id: str
    session_name: str
    claim_token: int
    attempt: int
    expires_ms: int
    deadline_ms: int
    lesson_id: str
    pushed: bool
    score: int = 0


class TaskStarted(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=35):
    """The holder started working; the status is now in_progress."""

    session_id: str
    session_name: str
    claim_token: int


class TaskRenewed(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=36):
    """A claim was extended, with the progress that its holder reported."""

    audited: ClassVar[bool] = False

    session_id: str
    session_name: str
    claim_token: int
    expires_ms: int
    percent: int
    note: str


class TaskCompleted(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=37):
    """The holder completed the task."""

    session_id: str
    session_name: str
    claim_token: int
    attempt: int
    retry_count: int
    lesson_id: str
    duration_ms: int  # since the claim, on the logical clock


class TaskRequeued(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=38):
    """A claim ended without completion and the task is pending again, not before `run_after_ms`."""

    session_id: str
    session_name: str
    claim_token: int
    attempt: int
    retry_count: int
    handbacks: int
    run_after_ms: int
    outcome: AttemptOutcome
    error: str


class TaskFailed(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=39):
    """The task failed for good: it has no retries left, was not retryable, or a dependency failed.

    After a failed dependency there was no claim, so the session and token are empty.
    """

    session_id: str
    session_name: str
    claim_token: int
    attempt: int
    retry_count: int
    lesson_id: str
    outcome: AttemptOutcome
    error: str


class TaskCancelled(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=40):
    """The task was cancelled. The session and token are those of the voided claim, if there was one."""

    session_id: str
    session_name: str
    claim_token: int
    attempt: int
    retry_count: int
    lesson_id: str
    reason: str


class TaskRetried(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=41):
    """A failed or cancelled task is pending again, with its retry count reset; see also `TaskEnqueued`."""

    spec: TaskSpec
    was: TaskStatus
    attempt: int
    order_ms: int
    order_seq: int
    waiting_on: tuple[str, ...] = ()
    reason: str = ""


class TaskDeleted(TaskEvent, frozen=True, array_like=True, kw_only=True, tag=42):
    """A pending or final task was deleted, and its row is deleted too.

    `is_remembered` says whether the machine keeps the id; it is False only for version 1 log entries.
    """

    was: TaskStatus
    lesson_id: str
    is_remembered: bool = False


# Lessons


class LessonProgressed(LessonEvent, frozen=True, array_like=True, kw_only=True, tag=50):
    """A lesson's counters and status, after a command that changed them. Cancelled tasks do not count."""

    audited: ClassVar[bool] = False

    tasks_total: int
    tasks_completed: int
    tasks_failed: int
    started: bool
    archived: bool
    status: LessonStatus


class LessonDeleted(LessonEvent, frozen=True, array_like=True, kw_only=True, tag=51):
    """The lesson was deleted. Its live tasks and its sessions now have no lesson."""


# Locks


class LockAcquired(LockEvent, frozen=True, array_like=True, kw_only=True, tag=60):
    """A lock has a new holder, or its holder has a new token in place of an outdated one.

    If `waited` is set, the holder came from the wait queue, and `request_id` identifies the command that
    queued it, whose caller is waiting for this event.
    """

    fencing_token: int
    expires_ms: int
    ttl_ms: int
    metadata: str
    waited: bool
    request_id: bytes


class LockQueued(LockEvent, frozen=True, array_like=True, kw_only=True, tag=61):
    """An owner joined the wait queue. If it was already waiting, it keeps its place with the new request."""

    audited: ClassVar[bool] = False

    request_id: bytes
    wait_expires_ms: int
    ttl_ms: int
    metadata: str


class LockRenewed(LockEvent, frozen=True, array_like=True, kw_only=True, tag=62):
    """The holder extended its lock. The fencing token and acquisition time do not change."""

    audited: ClassVar[bool] = False

    fencing_token: int
    expires_ms: int
    ttl_ms: int
    renewed_count: int
    metadata: str


class LockReleased(LockEvent, frozen=True, array_like=True, kw_only=True, tag=63):
    """A lock was released. `reason` is "released", "forced: …", or what happened to the owning session."""

    fencing_token: int
    reason: str


class LockExpired(LockEvent, frozen=True, array_like=True, kw_only=True, tag=64):
    """A lock's TTL ran out."""

    fencing_token: int


class LockWaitExpired(LockEvent, frozen=True, array_like=True, kw_only=True, tag=65):
    """A waiter left the queue without the lock: it timed out, disconnected, or lost its session."""

    audited: ClassVar[bool] = False

    request_id: bytes
    reason: str


# Affinity


class AffinityEvent(LessonEvent, frozen=True, array_like=True, kw_only=True):
    """An affinity's new values, upserted by (session, lesson).

    `affinity_id` is empty if the machine created the affinity itself.
    """

    affinity_id: str
    session_id: str
    session_name: str
    score_milli: int
    window_start_ms: int
    window_end_ms: int
    last_used_ms: int


class AffinityChanged(AffinityEvent, frozen=True, array_like=True, kw_only=True, tag=70):
    """An affinity was set by a command."""


class AffinityUsed(AffinityEvent, frozen=True, array_like=True, kw_only=True, tag=72):
    """An affinity was refreshed by a claim, or adjusted by a task's result."""

    audited: ClassVar[bool] = False


class AffinityDeleted(LessonEvent, frozen=True, array_like=True, kw_only=True, tag=71):
    """An affinity was deleted by a command, or evicted to make room for a newer one."""

    affinity_id: str
    session_id: str
    session_name: str


# Cluster


class TermStarted(Event, frozen=True, array_like=True, kw_only=True, tag=80):
    """A new leader's first tick extended the deadlines of all sessions, claims, locks and waiters.

    This extension (`extended_ms`) and earlier ones are used up when the logical clock reaches `until_ms`,
    which is 0 for version 1 log entries.
    """

    term: int
    extended_ms: int
    until_ms: int = 0


class PolicyChanged(Event, frozen=True, array_like=True, kw_only=True, tag=81):
    """The policy was replaced."""

    policy: Policy


class RevisionRaised(Event, frozen=True, array_like=True, kw_only=True, tag=82):
    """The revision jumped: this event's revision does not follow the previous one."""

    revision: int
    outdates_locks: bool = False


class StampCorrected(Event, frozen=True, array_like=True, kw_only=True, tag=83):
    """The stamp was set back by `ahead_ms` to `stamp_ms`, so earlier events may carry later stamps."""

    stamp_ms: int
    ahead_ms: int


@final
class ClockMoved(Event, frozen=True, array_like=True, kw_only=True, tag=90):
    """The logical clock advanced. This changes the state, but is not recorded and takes no revision."""

    clock_ms: int


AnyEvent = (
    SessionRegistered
    | SessionRenewed
    | SessionUpdated
    | SessionStatusChanged
    | SessionHealthChanged
    | SessionFailed
    | SessionExpired
    | SessionDeregistered
    | SessionForgotten
    | SessionCounted
    | DirectiveQueued
    | AssignmentsDelivered
    | TaskEnqueued
    | TaskUpdated
    | TaskReady
    | DependencyMet
    | TaskClaimed
    | TaskStarted
    | TaskRenewed
    | TaskCompleted
    | TaskRequeued
    | TaskFailed
    | TaskCancelled
    | TaskRetried
    | TaskDeleted
    | LessonProgressed
    | LessonDeleted
    | LockAcquired
    | LockQueued
    | LockRenewed
    | LockReleased
    | LockExpired
    | LockWaitExpired
    | AffinityChanged
    | AffinityUsed
    | AffinityDeleted
    | TermStarted
    | PolicyChanged
    | RevisionRaised
    | StampCorrected
)


class Recorded(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """An event with its position in the history. Every revision has at least one event.

    `sequence` counts from 0 within the revision. `stamp_ms` is unix time for display, `clock_ms` is the
    logical clock, and `actor` is who sent the command.
    """

    revision: int
    sequence: int
    stamp_ms: int
    clock_ms: int
    event: AnyEvent
    actor: str = ""
