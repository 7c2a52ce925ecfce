"""The state: the records that the cluster owns, and indices derived from them.

Only the records go into a snapshot. The indices (the `*_index` attributes of `State`, the queue and the
deadlines) are rebuilt from the records by `State.reindex`. A rebuilt index must behave like one that grew
over time, so no rule may depend on an index's insertion order. Only `evolve` changes records or indices.
"""

from collections.abc import Hashable
from functools import lru_cache
from heapq import heappop, heappush
from itertools import islice
from typing import Protocol

import msgspec

from .commands import BATCH_VERSION, TaskSpec, TimeWindow
from .deadlines import Deadlines, Due, DueKind
from .events import Recorded
from .kinds import Health, LessonStatus, Provider, SessionStatus, TaskStatus, Tier
from .outcomes import Directive, Outcome
from .policy import Policy
from .queue import Queue
from .ring import Ring

SHARED_SPECS = 4_096
"""How many of the most recently used task specs can be shared."""


class Session(msgspec.Struct, gc=False, array_like=True, kw_only=True):
    """An agent session. Offline sessions are kept, up to a bound, so that a returning name keeps its id."""

    session_id: str
    session_name: str
    tier: Tier
    provider: Provider
    status: SessionStatus
    health: Health
    lesson_id: str
    time_windows: tuple[TimeWindow, ...]
    capabilities: tuple[str, ...]
    metadata: str
    accepts_push: bool
    user: str
    max_concurrent_tasks: int
    current_task_count: int
    consecutive_failures: int
    tasks_completed: int
    tasks_failed: int
    busy_ms: int
    load_milli: int
    lease_token: int  # 0 while offline
    lease_expires_ms: int
    last_heartbeat_ms: int
    last_heartbeat_stamp_ms: int
    registered_stamp_ms: int
    offline_since: int  # the revision at which it went offline; 0 while online
    directives: tuple[Directive, ...]
    lease_ms: int = 0  # the lease length chosen at registration; 0 for the policy's default

    @property
    def is_online(self) -> bool:
        """Whether the session holds a lease."""
        return self.status is not SessionStatus.OFFLINE

    def heartbeat_interval_ms(self, policy: Policy) -> int:
        """Return the expected time between heartbeats: a third of a chosen lease, else the policy's interval."""
        return max(1, self.lease_ms // 3) if self.lease_ms else policy.heartbeat_interval_ms

    def next_due_ms(self, policy: Policy) -> int | None:
        """Return when the session next loses health or its lease; None while it is offline."""
        if not self.is_online:
            return None
        if self.health is Health.UNHEALTHY:
            return self.lease_expires_ms
        # A heartbeat counts as missed half an interval after it was due. One miss makes a session degraded,
        # two make it unhealthy.
        halves = 3 if self.health is Health.HEALTHY else 5
        missed_ms = self.heartbeat_interval_ms(policy) * halves // 2
        return min(self.lease_expires_ms, self.last_heartbeat_ms + missed_ms + policy.tick_slack_ms)


class Claim(msgspec.Struct, gc=False, array_like=True, kw_only=True):
    """A session's hold on a task. It cannot be renewed beyond `deadline_ms`; 0 means no limit."""

    session_id: str
    session_name: str
    token: int
    claimed_ms: int
    claimed_stamp_ms: int
    expires_ms: int
    deadline_ms: int
    is_delivered: bool
    percent: int = 0
    note: str = ""


class Task(msgspec.Struct, gc=False, array_like=True, kw_only=True):
    """A live task: pending (ready, delayed, or waiting for others) or claimed."""

    task_id: str
    spec: TaskSpec
    status: TaskStatus
    order_ms: int  # queue position, smallest first; combines age and priority
    order_seq: int
    run_after_ms: int  # the end of its delay; 0 if it has none
    waiting_on: tuple[str, ...]
    attempt: int
    retry_count: int
    handbacks: int
    enqueued_ms: int
    enqueued_stamp_ms: int
    claim: Claim | None = None

    @property
    def is_claimable(self) -> bool:
        """Whether the task is in the queue: pending, not delayed, and not waiting for a dependency."""
        return self.status is TaskStatus.PENDING and not self.run_after_ms and not self.waiting_on

    def next_due_ms(self) -> int | None:
        """Return when the task's claim expires or its delay ends; None if it has neither."""
        if self.claim is not None:
            return self.claim.expires_ms
        return self.run_after_ms or None


@lru_cache(maxsize=SHARED_SPECS)
def shared(spec: TaskSpec) -> TaskSpec:
    """Return an equal spec that other tasks already use, if there is one. No rule may depend on which it gets.

    Most tasks have the spec of many others. A copy for each would take a quarter of the queue's memory, and be
    out of the CPU cache by the time the task is claimed.
    """
    return spec


class Final(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """The record kept of a completed, failed or cancelled task."""

    task_id: str
    status: TaskStatus
    claim_token: int
    attempt: int
    retry_count: int
    lesson_id: str
    revision: int


class Lesson(msgspec.Struct, gc=False, array_like=True, kw_only=True):
    """A lesson's counters. `tasks_total` counts live, completed and failed tasks, but not cancelled ones."""

    lesson_id: str
    tasks_total: int = 0
    tasks_completed: int = 0
    tasks_failed: int = 0
    started: bool = False
    archived: bool = False

    @property
    def status(self) -> LessonStatus:
        """The status that follows from the counters."""
        done = self.tasks_completed + self.tasks_failed
        return lesson_status(self.tasks_total, done, started=self.started, archived=self.archived)


def lesson_status(total: int, done: int, *, started: bool, archived: bool) -> LessonStatus:
    """Return the status of a lesson with `total` tasks, of which `done` have completed or failed."""
    if archived:
        return LessonStatus.ARCHIVED
    if total and done == total:
        return LessonStatus.COMPLETED
    return LessonStatus.IN_PROGRESS if started or done else LessonStatus.PENDING


class Waiter(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """An entry in a lock's wait queue."""

    owner_id: str
    request_id: bytes
    wait_expires_ms: int
    ttl_ms: int
    metadata: str


class Lock(msgspec.Struct, gc=False, array_like=True, kw_only=True):
    """A held lock. A free lock needs no record: fencing tokens are revisions, which only grow."""

    lock_key: str
    owner_id: str
    fencing_token: int
    acquired_ms: int
    acquired_stamp_ms: int
    expires_ms: int
    ttl_ms: int
    renewed_count: int
    metadata: str
    waiters: tuple[Waiter, ...] = ()

    def next_due_ms(self) -> int:
        """Return when the lock expires or a waiter times out, whichever comes first."""
        return min([self.expires_ms, *(waiter.wait_expires_ms for waiter in self.waiters)])


class Affinity(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """How well a session suits a lesson.

    The score decays from `last_used_ms`, which is in the future until the affinity's time window has begun.
    """

    affinity_id: str
    session_id: str
    lesson_id: str
    score_milli: int
    window_start_ms: int
    window_end_ms: int
    last_used_ms: int


class Remembered(msgspec.Struct, frozen=True, gc=False, array_like=True, kw_only=True):
    """The outcome of a request, kept to answer its retries."""

    request_id: bytes
    outcome: Outcome


class Captured(Protocol):
    """A snapshot in progress, which must see each record before it changes; see `capture.Capture`."""

    def keep_session(self, session: Session) -> None:
        """Copy a session that is about to change."""

    def keep_task(self, task: Task) -> None:
        """Copy a task that is about to change, with its claim."""

    def keep_lock(self, lock: Lock) -> None:
        """Copy a lock that is about to change."""


class State:
    """Everything the machine holds. Outside `evolve`, only read it, and only from the applying thread."""

    __slots__ = (
        "affinities",
        "captures",
        "claims_index",
        "clock_ms",
        "deadlines",
        "deleted",
        "departures",
        "dependents_index",
        "extended_until_ms",
        "finals",
        "forgotten_revision",
        "lessons",
        "locks",
        "names_index",
        "next_revision",
        "offline_index",
        "outdated_revision",
        "owned_locks_index",
        "policy",
        "queue",
        "remembered",
        "remembered_idle",
        "revision",
        "ring",
        "rules_version",
        "sessions",
        "stamp_ms",
        "tasks",
        "term",
        "undelivered_index",
        "waited_locks_index",
    )

    def __init__(self, policy: Policy) -> None:
        self.set_revision(0)
        self.clock_ms = 0
        self.stamp_ms = 0
        self.term = 0
        self.extended_until_ms = 0  # when the extensions granted by new terms are used up
        self.rules_version = BATCH_VERSION  # of the entry being applied; not part of a snapshot
        self.policy = policy
        self.sessions: dict[str, Session] = {}
        self.tasks: dict[str, Task] = {}
        self.finals: dict[str, Final] = {}  # oldest first
        # Task id → revision of its deletion, oldest first. Until the task's row is gone too, the feeder may
        # offer it again, and it must not be mistaken for a new task.
        self.deleted: dict[str, int] = {}
        self.forgotten_revision = 0  # finals and deletions up to this revision may have been evicted
        self.lessons: dict[str, Lesson] = {}
        self.locks: dict[str, Lock] = {}
        # Another cluster may have superseded the locks' tokens up to this revision.
        self.outdated_revision = 0
        self.affinities: dict[str, dict[str, Affinity]] = {}  # by session id, then lesson id
        self.remembered: dict[bytes, Outcome] = {}  # outcomes that changed the state, oldest first
        # Outcomes that changed nothing. They have a smaller bound of their own and cannot evict the others.
        self.remembered_idle: dict[bytes, Outcome] = {}
        self.ring = Ring(policy.event_ring)
        self.captures: list[Captured] = []  # snapshots in progress
        self._reset_indices()

    def set_revision(self, revision: int) -> None:
        """Set the latest revision, and with it `next_revision`.

        That is the revision of the current command if it changes anything, and the token of its grants.
        """
        self.revision, self.next_revision = revision, revision + 1

    @property
    def has_begun(self) -> bool:
        """Whether a leader has ticked in this log. Before that, a new token could repeat one already issued."""
        return self.term > 0

    def _reset_indices(self) -> None:
        self.names_index: dict[str, str] = {}
        self.offline_index: dict[str, int] = {}  # session id → offline since
        self.departures: list[tuple[int, str]] = []  # heap of (offline since, session id), some stale
        self.claims_index: dict[str, set[str]] = {}  # session id → task ids
        self.undelivered_index: dict[str, set[str]] = {}  # session id → pushed tasks not yet delivered
        self.dependents_index: dict[str, set[str]] = {}  # task id → ids of tasks waiting for it
        self.owned_locks_index: dict[str, set[str]] = {}  # owner id → lock keys
        self.waited_locks_index: dict[str, set[str]] = {}
        self.queue = Queue()
        self.deadlines = Deadlines()

    # Queries

    def session_named(self, session_name: str) -> Session | None:
        """Return the session with this name, or None."""
        session_id = self.names_index.get(session_name)
        return None if session_id is None else self.sessions[session_id]

    def claimed_tasks(self, session_id: str) -> list[Task]:
        """Return the tasks that a session has claimed, oldest claim first."""
        tasks = [self.tasks[task_id] for task_id in self.claims_index.get(session_id, ())]
        return sorted(tasks, key=claim_order)

    def undelivered_tasks(self, session_id: str) -> list[Task]:
        """Return the tasks pushed to a session that it has not acknowledged yet, oldest first."""
        task_ids = self.undelivered_index.get(session_id)
        return sorted([self.tasks[task_id] for task_id in task_ids], key=claim_order) if task_ids else []

    def dependents_of(self, task_id: str) -> list[str]:
        """Return the sorted ids of the tasks that wait for this one."""
        return sorted(self.dependents_index.get(task_id, ()))

    def longest_offline(self) -> Session | None:
        """Return the session that has been offline longest, ties broken by id; None if all are online."""
        while self.departures:
            since, session_id = self.departures[0]
            if self.offline_index.get(session_id) == since:
                return self.sessions[session_id]
            heappop(self.departures)
        return None

    def next_due(self, by_ms: int) -> Due | None:
        """Return the earliest record that is due at or before the logical time `by_ms`, or None."""
        return self.deadlines.head(self._due_ms, by_ms)

    def deadline_ms(self, ttl_ms: int) -> int:
        """Return the deadline of a grant made now for `ttl_ms` (see `Policy.tick_slack_ms`)."""
        return self.clock_ms + ttl_ms + self.policy.tick_slack_ms

    def time_left_ms(self, expires_ms: int) -> int:
        """Return how long the holder of a grant with this deadline can still rely on it."""
        return max(0, expires_ms - self.clock_ms - self.policy.tick_slack_ms)

    def remembered_outcome(self, request_id: bytes) -> Outcome | None:
        """Return the outcome of an earlier request with this id, if it is still remembered."""
        return self.remembered.get(request_id) or self.remembered_idle.get(request_id)

    # Copy on write: a snapshot in progress copies each record before it is changed

    def changing_session(self, session_id: str) -> Session:
        """Return the session, for the caller to modify right away."""
        session = self.sessions[session_id]
        for capture in self.captures:
            capture.keep_session(session)
        return session

    def changing_task(self, task_id: str) -> Task:
        """Return the task, for the caller to modify it or its claim right away."""
        task = self.tasks[task_id]
        for capture in self.captures:
            capture.keep_task(task)
        return task

    def changing_lock(self, lock_key: str) -> Lock:
        """Return the lock, for the caller to modify right away."""
        lock = self.locks[lock_key]
        for capture in self.captures:
            capture.keep_lock(lock)
        return lock

    def _due_ms(self, kind: DueKind, key: str) -> int | None:
        match kind:
            case DueKind.SESSION:
                session = self.sessions.get(key)
                return None if session is None else session.next_due_ms(self.policy)
            case DueKind.TASK:
                task = self.tasks.get(key)
                return None if task is None else task.next_due_ms()
            case DueKind.LOCK:
                lock = self.locks.get(key)
                return None if lock is None else lock.next_due_ms()

    # Indices: one function per kind of record, used both by `evolve` and after a restore

    def index_session(self, session: Session) -> None:
        """Index a session. Call this whenever it goes online or offline."""
        self.names_index[session.session_name] = session.session_id
        self.deadlines.sessions.touch(session.session_id, session.next_due_ms(self.policy))
        if session.is_online:
            self.offline_index.pop(session.session_id, None)
        else:
            self.offline_index[session.session_id] = session.offline_since
            heappush(self.departures, (session.offline_since, session.session_id))
            if len(self.departures) > 2 * len(self.offline_index) + 64:
                self.departures = sorted((since, key) for key, since in self.offline_index.items())

    def index_task(self, task: Task) -> None:
        """Index a task according to its status. Call this after a change that affects the indices."""
        if task.is_claimable:
            self.queue.add(task.task_id, task.spec, task.order_ms, task.order_seq)
        for dependency in task.waiting_on:
            self.dependents_index.setdefault(dependency, set()).add(task.task_id)
        if task.claim is not None:
            self.index_claim(task.task_id, task.claim)
        elif task.run_after_ms:
            self.deadlines.tasks.touch(task.task_id, task.run_after_ms)

    def index_claim(self, task_id: str, claim: Claim) -> None:
        """Index a new claim on a task that is already indexed."""
        claims = self.claims_index.get(claim.session_id)
        if claims is None:
            self.claims_index[claim.session_id] = {task_id}
        else:
            claims.add(task_id)
        if not claim.is_delivered:
            self.undelivered_index.setdefault(claim.session_id, set()).add(task_id)
        self.deadlines.tasks.touch(task_id, claim.expires_ms)

    def unindex_task(self, task: Task) -> None:
        """Remove a task from every index. Call this before a change that affects the indices."""
        self.deadlines.tasks.touch(task.task_id, None)
        claim = task.claim
        if claim is None:
            self.queue.discard(task.task_id)
            for dependency in task.waiting_on:
                drop(self.dependents_index, dependency, task.task_id)
        else:
            drop(self.claims_index, claim.session_id, task.task_id)
            if not claim.is_delivered:
                drop(self.undelivered_index, claim.session_id, task.task_id)

    def index_holder(self, lock: Lock) -> None:
        """Index a lock's holder and expiry."""
        self.owned_locks_index.setdefault(lock.owner_id, set()).add(lock.lock_key)
        self.deadlines.locks.touch(lock.lock_key, lock.expires_ms)

    def index_waiter(self, lock_key: str, waiter: Waiter) -> None:
        """Index a lock's waiter and its timeout."""
        self.waited_locks_index.setdefault(waiter.owner_id, set()).add(lock_key)
        self.deadlines.locks.touch(lock_key, waiter.wait_expires_ms)

    def reindex(self) -> None:
        """Rebuild every index from the records."""
        self._reset_indices()
        for session in self.sessions.values():
            self.index_session(session)
        for task in self.tasks.values():
            self.index_task(task)
        for lock in self.locks.values():
            self.index_holder(lock)
            for waiter in lock.waiters:
                self.index_waiter(lock.lock_key, waiter)


def claim_order(task: Task) -> tuple[int, str]:
    """Return the sort key for claimed tasks: oldest claim first, then by task id."""
    assert task.claim is not None, f"task {task.task_id} is in a claims index without a claim"
    return task.claim.token, task.task_id


FORGET_SHARE = 50


def forget_oldest[Key: Hashable, Record](records: dict[Key, Record], bound: int) -> list[Record]:
    """Evict the oldest records from a dict that has outgrown `bound`, and return them, oldest first.

    This evicts an extra fiftieth of `bound`. A dict finds its first key by scanning past the deleted ones, so
    evicting one record per command would cost more than the command itself.
    """
    oldest = list(islice(records, len(records) - bound + bound // FORGET_SHARE))
    return list(map(records.pop, oldest))


def drop(index: dict[str, set[str]], key: str, member: str) -> None:
    """Remove a member from an index of sets, and the set itself once it is empty."""
    members = index.get(key)
    if members is None:
        return
    members.discard(member)
    if not members:
        del index[key]


class Snapshot(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The records of a state, each kind in the order the log created them. Append new fields at the end."""

    version: int = 1
    revision: int
    clock_ms: int
    stamp_ms: int
    term: int
    policy: Policy
    sessions: list[Session]
    tasks: list[Task]
    finals: list[Final]
    forgotten_revision: int
    lessons: list[Lesson]
    locks: list[Lock]
    affinities: list[Affinity]
    remembered: list[Remembered]
    ring: list[Recorded]
    remembered_idle: list[Remembered] = []
    extended_until_ms: int = 0
    deleted: list[tuple[str, int]] = []
    outdated_revision: int = 0


def snapshot_of(state: State) -> Snapshot:
    """Return the state's records. They are not copies, so encode them before the state changes."""
    return Snapshot(
        revision=state.revision,
        clock_ms=state.clock_ms,
        stamp_ms=state.stamp_ms,
        term=state.term,
        policy=state.policy,
        sessions=list(state.sessions.values()),
        tasks=list(state.tasks.values()),
        finals=list(state.finals.values()),
        forgotten_revision=state.forgotten_revision,
        lessons=list(state.lessons.values()),
        locks=list(state.locks.values()),
        affinities=[row for rows in state.affinities.values() for row in rows.values()],
        remembered=_remembered_records(state.remembered),
        ring=list(state.ring),
        remembered_idle=_remembered_records(state.remembered_idle),
        extended_until_ms=state.extended_until_ms,
        deleted=list(state.deleted.items()),
        outdated_revision=state.outdated_revision,
    )


def _remembered_records(remembered: dict[bytes, Outcome]) -> list[Remembered]:
    return [Remembered(request_id=key, outcome=value) for key, value in remembered.items()]


def state_of(snapshot: Snapshot) -> State:
    """Return the state of a snapshot, with its indices rebuilt."""
    state = State(snapshot.policy)
    state.set_revision(snapshot.revision)
    state.clock_ms = snapshot.clock_ms
    state.stamp_ms = snapshot.stamp_ms
    state.term = snapshot.term
    state.extended_until_ms = snapshot.extended_until_ms
    state.sessions = {session.session_id: session for session in snapshot.sessions}
    for task in snapshot.tasks:
        task.spec = shared(task.spec)
        state.tasks[task.task_id] = task
    state.finals = {final.task_id: final for final in snapshot.finals}
    state.deleted = dict(snapshot.deleted)
    state.forgotten_revision = snapshot.forgotten_revision
    state.outdated_revision = snapshot.outdated_revision
    state.lessons = {lesson.lesson_id: lesson for lesson in snapshot.lessons}
    state.locks = {lock.lock_key: lock for lock in snapshot.locks}
    for affinity in snapshot.affinities:
        state.affinities.setdefault(affinity.session_id, {})[affinity.lesson_id] = affinity
    state.remembered = {remembered.request_id: remembered.outcome for remembered in snapshot.remembered}
    state.remembered_idle = {idle.request_id: idle.outcome for idle in snapshot.remembered_idle}
    state.ring.fresh += snapshot.ring
    state.ring.pack()
    state.reindex()
    return state


def has_outstanding(state: State) -> bool:
    """Return whether anything has a deadline. If nothing does, the leader need not tick."""
    return len(state.deadlines) > 0


def wall_ms(at: State | Recorded, logical_ms: int) -> int:
    """Return the unix milliseconds at which the logical clock will reach `logical_ms`, for display only."""
    return logical_ms + clock_offset_ms(at)


def clock_offset_ms(at: State | Recorded) -> int:
    """Return how far the wall clock is ahead of the logical clock.

    This grows while the logical clock stands still, and falls again after a node whose clock was fast.
    """
    return at.stamp_ms - at.clock_ms
