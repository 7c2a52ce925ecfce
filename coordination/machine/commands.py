"""Commands: requests to the machine, named in the imperative. Any of them may be rejected.

They are encoded as arrays with an integer tag. So that old logs still replay, a tag is never reused, a field
never moves, and new fields are appended with a default. `request_id` is 16 bytes derived from the client's
idempotency key, or empty if the outcome need not be remembered. `actor` goes into the audit log.
"""

import msgspec

from .kinds import DependencyPolicy, Health, Provider, SessionStatus, TaskStatus, Tier
from .policy import Policy

BATCH_VERSION = 2

COMPLETIONS_MAX = 1_000
"""The most tasks in one `TasksComplete`, whose events are all projected in one transaction."""


class Command(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """The fields of every command. Do not add one: it would shift the fields of all subclasses."""

    request_id: bytes = b""
    actor: str = ""


class TimeWindow(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """When a session works: an absolute span, a weekly recurrence, or both. All times are UTC.

    `start_ms` and `end_ms` are unix milliseconds, 0 means open. `days` is a bit mask, Monday is 1,
    0 means every day; the minutes count from midnight, `from_minute <= minute < to_minute`.
    """

    start_ms: int = 0
    end_ms: int = 0
    days: int = 0
    from_minute: int = 0
    to_minute: int = 1440


class TaskSpec(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """The part of a task that the machine needs; the payload stays in PostgreSQL.

    `lesson_id`, `target_session` (a session name) and `tier` are empty if the task has none. A `claim_ttl_ms`
    of 0 means the policy's default. A `timeout_ms` of 0 means an attempt can be renewed without limit.
    """

    task_type: str
    priority: int = 0
    lesson_id: str = ""
    target_session: str = ""
    tier: str = ""
    required_capabilities: tuple[str, ...] = ()
    max_retries: int = 3
    claim_ttl_ms: int = 0
    timeout_ms: int = 0
    on_dependency_failure: DependencyPolicy = DependencyPolicy.FAIL


class HeldTask(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """A claimed task, and the token of its claim."""

    task_id: str
    claim_token: int


class TaskProgress(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """Progress on a claimed task, sent with a heartbeat; it renews the claim.

    `percent` is 0 to 100, or -1 to leave it unchanged.
    """

    task_id: str
    claim_token: int
    percent: int = 0
    note: str = ""


# Sessions


class SessionRegister(Command, frozen=True, array_like=True, kw_only=True, tag=10):
    """Register a session and grant it a lease on its name.

    `session_id` is used only if the name is new to the machine: pass the id of the database row with that
    name, or else a new id. `lease_token` resumes a live lease. `metadata` is JSON text, which the machine
    does not read. `user` is the owning user's id. `lease_ms` is how long the lease lasts without a heartbeat;
    0 means the policy's default.
    """

    session_id: str
    session_name: str
    tier: Tier = Tier.WORKER
    provider: Provider = Provider.CLAUDE
    max_concurrent_tasks: int = 5
    lesson_id: str = ""
    time_windows: tuple[TimeWindow, ...] = ()
    capabilities: tuple[str, ...] = ()
    metadata: str = "{}"
    accepts_push: bool = False
    user: str = ""
    lease_token: int = 0
    lease_ms: int = 0


class SessionHeartbeat(Command, frozen=True, array_like=True, kw_only=True, tag=11):
    """Renew a lease.

    A session can set `status` to pause or drain itself; other values are ignored. `load_milli` is its
    self-reported load in thousandths, or -1 if it reports none.
    """

    session_name: str
    lease_token: int
    load_milli: int = -1
    status: SessionStatus | None = None
    progress: tuple[TaskProgress, ...] = ()


class SessionUpdate(Command, frozen=True, array_like=True, kw_only=True, tag=12):
    """Change the fields that are not None. An empty `lesson_id` takes the session out of its lesson.

    `lease_token` must be the session's current one, or 0 to change the session whichever lease it has.
    """

    session_name: str
    max_concurrent_tasks: int | None = None
    lesson_id: str | None = None
    time_windows: tuple[TimeWindow, ...] | None = None
    capabilities: tuple[str, ...] | None = None
    metadata: str | None = None
    accepts_push: bool | None = None
    health: Health | None = None
    lease_token: int = 0


class SessionTransition(Command, frozen=True, array_like=True, kw_only=True, tag=13):
    """Pause (`paused`), drain (`draining`) or resume (`idle`) a session. `lease_token` is as in `SessionUpdate`."""

    session_name: str
    to: SessionStatus
    reason: str = ""
    lease_token: int = 0


class SessionFailure(Command, frozen=True, array_like=True, kw_only=True, tag=14):
    """Fail a session: requeue its claims and release its locks. It takes no work until it is resumed.

    `lease_token` is as in `SessionUpdate`.
    """

    session_name: str
    reason: str = ""
    lease_token: int = 0


class SessionDeregister(Command, frozen=True, array_like=True, kw_only=True, tag=15):
    """End a session cleanly. `lease_token` must be the session's own, or 0 when an operator asks."""

    session_name: str
    lease_token: int = 0
    reason: str = ""


# Tasks


class TaskEnqueue(Command, frozen=True, array_like=True, kw_only=True, tag=20):
    """Put a task into the queue. If the machine already knows the task, only report its state.

    Every id in `depends_on` must be known to the machine, or be listed in `done_depends` (its row says
    completed) or `failed_depends` (its row says failed or cancelled). Otherwise the command is rejected with
    `unknown-dependency` and the task's row waits in PostgreSQL.

    `seen_revision` is 0 for a newly created id. For a row that may have been offered before (by the feeder),
    it is the projection watermark, at least 1, at which the row was read as pending. If the machine has since
    evicted finished tasks newer than that, the command is rejected, so that a finished task cannot run again.
    """

    task_id: str
    spec: TaskSpec
    depends_on: tuple[str, ...] = ()
    done_depends: tuple[str, ...] = ()
    failed_depends: tuple[str, ...] = ()
    delay_ms: int = 0
    seen_revision: int = 0


class TaskAssign(Command, frozen=True, array_like=True, kw_only=True, tag=21):
    """Push a pending task to a session. With an empty `session_name`, the machine picks the best one.

    With `allows_for_delivery`, the claim and the attempt last one heartbeat interval longer, which is how long
    the session may take to learn of them. Older log entries lack this flag.
    """

    task_id: str
    session_name: str = ""
    allows_for_delivery: bool = False


class TaskClaim(Command, frozen=True, array_like=True, kw_only=True, tag=22):
    """Claim up to `max_tasks` of the best tasks for this session, undelivered assignments first."""

    session_name: str
    lease_token: int
    max_tasks: int = 1
    task_types: tuple[str, ...] = ()


class TaskStart(Command, frozen=True, array_like=True, kw_only=True, tag=23):
    """Report that the claim's holder has started working."""

    task_id: str
    claim_token: int


class TaskRenew(Command, frozen=True, array_like=True, kw_only=True, tag=24):
    """Extend a claim. A `percent` of -1 leaves the progress unchanged."""

    task_id: str
    claim_token: int
    percent: int = -1
    note: str = ""


class TaskComplete(Command, frozen=True, array_like=True, kw_only=True, tag=25):
    """Report that the claim's holder has finished. The result itself is stored in PostgreSQL."""

    task_id: str
    claim_token: int


class TaskFail(Command, frozen=True, array_like=True, kw_only=True, tag=26):
    """Report that an attempt failed. `error` is stored with the attempt, cut to 4,096 characters."""

    task_id: str
    claim_token: int
    error: str = ""
    retryable: bool = True


class TaskCancel(Command, frozen=True, array_like=True, kw_only=True, tag=27):
    """Cancel a task, even if a session holds it."""

    task_id: str
    reason: str = ""


class TaskRetry(Command, frozen=True, array_like=True, kw_only=True, tag=28):
    """Queue a failed or cancelled task again, with its retry count reset.

    If the machine has evicted the task, it relies on the database row: `row_status`, `attempts`, and
    `seen_revision` as in `TaskEnqueue`. Dependencies are also given as in `TaskEnqueue`, and the task waits
    for them. The command is rejected if a failed dependency would fail the task again.
    """

    task_id: str
    spec: TaskSpec
    row_status: TaskStatus = TaskStatus.FAILED
    attempts: int = 0
    seen_revision: int = 0
    depends_on: tuple[str, ...] = ()
    done_depends: tuple[str, ...] = ()
    failed_depends: tuple[str, ...] = ()
    reason: str = ""


class TaskUpdate(Command, frozen=True, array_like=True, kw_only=True, tag=29):
    """Change a pending task's fields that are not None. `delay_ms` counts from now.

    With `if_run_after_ms`, the change is refused unless the task's delay still ends at that time.
    """

    task_id: str
    priority: int | None = None
    target_session: str | None = None
    max_retries: int | None = None
    delay_ms: int | None = None
    if_run_after_ms: int | None = None


class TaskDelete(Command, frozen=True, array_like=True, kw_only=True, tag=30):
    """Delete a pending or final task.

    `row_status` and `lesson_id` come from its database row, and are used if the machine has evicted the task.
    """

    task_id: str
    row_status: TaskStatus | None = None
    lesson_id: str = ""


class TasksComplete(Command, frozen=True, array_like=True, kw_only=True, tag=31):
    """Complete many tasks in one revision, with the same effect as one `TaskComplete` for each.

    A rejected task does not affect the others.
    """

    tasks: tuple[HeldTask, ...]


# Lessons


class LessonArchive(Command, frozen=True, array_like=True, kw_only=True, tag=40):
    """Archive a lesson, or open it again."""

    lesson_id: str
    archived: bool = True


class LessonDelete(Command, frozen=True, array_like=True, kw_only=True, tag=41):
    """Delete a lesson. Its tasks remain, without a lesson."""

    lesson_id: str


# Locks


class LockAcquire(Command, frozen=True, array_like=True, kw_only=True, tag=50):
    """Acquire a lock, renew it if this owner already holds it, or queue for up to `wait_ms`.

    An empty `metadata` leaves the metadata of a held lock unchanged.
    """

    lock_key: str
    owner_id: str
    ttl_ms: int
    wait_ms: int = 0
    metadata: str = "{}"


class LockRenew(Command, frozen=True, array_like=True, kw_only=True, tag=51):
    """Extend a lock. A `ttl_ms` of 0 reuses the lock's current TTL."""

    lock_key: str
    owner_id: str
    fencing_token: int
    ttl_ms: int = 0


class LockRelease(Command, frozen=True, array_like=True, kw_only=True, tag=52):
    """Release a lock. With `force`, an operator releases it whoever holds it, and must give a reason."""

    lock_key: str
    owner_id: str = ""
    fencing_token: int = 0
    force: bool = False
    reason: str = ""


class LockWaitCancel(Command, frozen=True, array_like=True, kw_only=True, tag=53):
    """Leave a lock's wait queue, because the client has disconnected."""

    lock_key: str
    owner_id: str


# Affinity


class AffinitySet(Command, frozen=True, array_like=True, kw_only=True, tag=60):
    """Create or replace a session's affinity for a lesson. `score_milli` is 0 to 1000.

    An empty `lesson_id` sets the affinity for any work, which applies to lessons that have none of their own.
    With `waits_for_window`, the score does not decay until the window begins. With `makes_room`, a session at its
    limit loses an affinity that a claim created. Older log entries lack these flags.
    """

    affinity_id: str
    session_name: str
    lesson_id: str
    score_milli: int = 1000
    window_start_ms: int = 0
    window_end_ms: int = 0
    waits_for_window: bool = False
    makes_room: bool = False


class AffinityUpdate(Command, frozen=True, array_like=True, kw_only=True, tag=62):
    """Change an existing affinity's fields that are not None. A window bound of 0 is open."""

    session_name: str
    lesson_id: str
    score_milli: int | None = None
    window_start_ms: int | None = None
    window_end_ms: int | None = None


class AffinityDelete(Command, frozen=True, array_like=True, kw_only=True, tag=61):
    """Delete a session's affinity for a lesson."""

    session_name: str
    lesson_id: str


# Cluster


class Tick(Command, frozen=True, array_like=True, kw_only=True, tag=70):
    """Advance the logical clock by the time the leader of `term` measured since its last tick.

    The leader uses its monotonic clock. `elapsed_ms` is 0 for its first tick, and after a pause during which
    nothing had a deadline. With `names_timeouts`, an attempt that reaches its time limit gets an error that says
    so. Older log entries lack this flag.
    """

    elapsed_ms: int
    term: int
    names_timeouts: bool = False


class PolicySet(Command, frozen=True, array_like=True, kw_only=True, tag=71):
    """Replace the policy, for every member at once."""

    policy: Policy


class RevisionRaise(Command, frozen=True, array_like=True, kw_only=True, tag=72):
    """Raise the revision to at least `revision`.

    A cluster that lost all its data uses this to start above the watermark in PostgreSQL, so that fencing
    tokens never go back. With `outdates_locks`, an owner who acquires a lock that it has held since before the
    jump gets a new token. Older logs lack that field.
    """

    revision: int
    outdates_locks: bool = False


class StampCorrect(Command, frozen=True, array_like=True, kw_only=True, tag=73):
    """Set the machine's wall-clock stamp back to `stamp_ms`.

    The stamp is the maximum over all log entries. Without this command, one node with a fast clock would
    freeze it until real time caught up.
    """

    stamp_ms: int


AnyCommand = (
    SessionRegister
    | SessionHeartbeat
    | SessionUpdate
    | SessionTransition
    | SessionFailure
    | SessionDeregister
    | TaskEnqueue
    | TaskAssign
    | TaskClaim
    | TaskStart
    | TaskRenew
    | TaskComplete
    | TaskFail
    | TaskCancel
    | TaskRetry
    | TaskUpdate
    | TaskDelete
    | TasksComplete
    | LessonArchive
    | LessonDelete
    | LockAcquire
    | LockRenew
    | LockRelease
    | LockWaitCancel
    | AffinitySet
    | AffinityUpdate
    | AffinityDelete
    | Tick
    | PolicySet
    | RevisionRaise
    | StampCorrect
)


class Batch(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """One log entry: the commands that were proposed together.

    `stamp_ms` is the proposer's wall clock in unix milliseconds, used only for display and time windows.

    An entry is decided by the rules of its `version`, so that old logs replay unchanged. Version 2 bounds the
    lease extensions of new terms, does not remember `overloaded` outcomes, remembers deleted tasks, and
    trusts a database row that says completed.
    """

    version: int = BATCH_VERSION
    stamp_ms: int
    commands: list[AnyCommand]
