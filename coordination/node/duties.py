"""A node's background duties.

Each duty runs in its own thread, which calls its `step()` repeatedly and pauses whenever that returns False.

    begin      propose the first commands of a new cluster, and of each leader's term
    tick       advance the logical clock
    stamp      correct the state machine's wall-clock time (its stamp) if it is ahead
    feed       enqueue pending task rows that the state machine has not received
    schedule   assign tasks to sessions that accept pushed tasks
    project    write events to PostgreSQL
    forget     delete rows that are past their retention period

Only the leader does this work, except that followers trim their backlog in `project`. A node that wrongly
believes it is the leader does no harm.
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from django.db import Error as DatabaseError
from django.db import connection

from coordination.errors import CoordinationError, NotAvailable
from coordination.log.contract import LEADER, SoftState
from coordination.machine.codec import decode_snapshot
from coordination.machine.commands import (
    AnyCommand,
    PolicySet,
    RevisionRaise,
    StampCorrect,
    TaskAssign,
    TaskCancel,
    TaskUpdate,
    Tick,
)
from coordination.machine.events import (
    Recorded,
    SessionRegistered,
    SessionUpdated,
    TaskEnqueued,
    TaskRequeued,
    TaskUpdated,
)
from coordination.machine.outcomes import Accepted, Rejected, TickAnswer
from coordination.machine.planning import plan_assignments
from coordination.machine.policy import Policy
from coordination.machine.rules.tasks import QUEUE_IS_FULL
from coordination.machine.state import State, has_outstanding, state_of
from coordination.models import DistributedTask
from coordination.node import meters
from coordination.node.backlog import Backlog
from coordination.node.replica import Replica
from coordination.node.throttle import BEHIND_EVENTS
from coordination.node.waiters import freed_by
from coordination.offers import cancelled_among, dependencies_of, offer_of
from coordination.projection import (
    REVISION_MARGIN,
    Behind,
    Gap,
    Watermark,
    WriterIdentity,
    database_now,
    delete_old_events,
    delete_old_sessions,
    delete_old_tasks,
    project,
    read_watermark,
    reconcile,
    touch_watermark,
    uncounted_ms,
)
from gaia_site.clock import is_clock_trusted
from gaia_site.database.plans import without_prepared_statements

log = logging.getLogger("gaia.node")

Submit = Callable[[Sequence[AnyCommand]], list[Accepted | Rejected]]
ReadBarrier = Callable[[], None]
Status = Callable[[], SoftState]

ACTOR = "coordinator"
ROWS_TAKEN = (
    "another cluster has written to this database: check DATABASE_URL, CLUSTER_ENABLED and CLUSTER_DATA_DIR;"
    " to replace that cluster, stop it and then restart this node"
)
TICK_MS = 200
TICK_COUNTED_MS_MAX = 500
"""The most time that one tick can add to the logical clock.

A leader that stalled for longer received no heartbeats meanwhile, and that must not expire the leases of
sessions that kept sending them. A grant made just before a late tick loses all the time that the tick adds,
so every deadline also gets this much slack (`Policy.tick_slack_ms`).
"""
UNCOUNTED_MS_MIN = 5_000
"""Delayed tasks are adjusted only after an outage this long. A normal election is not worth a command for each."""
STAMP_PAUSE_S = 30.0
STAMP_AHEAD_MS = 60_000
"""The stamp is corrected only if it is this far ahead. Less resolves itself, and may be ordinary clock skew."""
WATERMARK_TOUCH_S = 2.0
WATERMARK_LIVE_S = 10.0
"""Another cluster that touched the watermark this recently counts as running, so its database is not taken over."""
REFUSED_AFTER_S = 30.0
"""After waiting this long for another cluster to stop, a leader gives up for the rest of its term.

Otherwise it would take over the database during that cluster's next outage.
"""
REVISION_FLOOR_MAX = 2**52
"""The year 2112 in microseconds. However wrong a clock is, tokens stay below 2^53, exact for JSON clients."""
FEED_ROWS_MAX = 1_000
FEED_PAUSE_S = 1.0
SCHEDULE_MAX = 100
SCHEDULE_RECHECK_S = 2.0
SCHEDULE_SHARE = 0.1
"""The share of time to spend on planning. Tasks accumulate for the next plan, for SCHEDULE_GATHER_S at most."""
SCHEDULE_GATHER_S = 0.04
PROJECT_HISTORY_MAX = BEHIND_EVENTS // 3
"""Audited events per transaction: few enough that the next batch is ready while the throttle holds claims back."""
CATCH_UP_EVENTS = 20_000
"""The backlog length at which transactions grow to this many audited events.

In a larger batch, repeated changes to a row are written only once.
"""
TRIM_PAUSE_S = 1.0
PROJECT_PERIOD_S = 0.1
PROJECT_AT_ONCE_EVENTS = 20
PROJECT_AT_ONCE_RATE = 200.0
FORGET_PAUSE_S = 2.0
FORGET_REST_S = 60.0
FORGET_TASKS_MAX = 500
"""The most tasks deleted per step, which blocks the projection for about 0.1 s.

That makes 15,000 a minute, above the 10,000 that SPEC 3.2 expects of one machine.
"""
FORGET_SESSIONS_MAX = 200
FORGET_EVENTS_MAX = 5_000


def leads(status: SoftState) -> bool:
    """Return whether this node believes that it is the leader."""
    return status.role == LEADER


@dataclass(frozen=True, slots=True)
class RowsBefore:
    """The projection as the leader of `term` first found it.

    `revision` is the watermark. `clock_ms` is what the logical clock would show if it had kept running since
    the watermark was written.
    """

    term: int
    revision: int
    clock_ms: int


class BeginDuty:
    """The duty that starts each leader's term.

    It raises a new cluster's revision above the watermark, applies the configured policy, and shortens the
    waits of delayed tasks by the time that passed without a leader.
    """

    def __init__(
        self,
        replica: Replica,
        status: Status,
        submit: Submit,
        barrier: ReadBarrier,
        policy: Policy,
        *,
        has_database: bool,
    ) -> None:
        self._replica = replica
        self._status = status
        self._submit = submit
        self._barrier = barrier
        self._policy = policy
        self._has_database = has_database
        self._done_in_term = -1
        self._rows_before = RowsBefore(term=-1, revision=0, clock_ms=0)
        self._rows_lock = threading.Lock()
        self._foreign_since_s: float | None = None
        self._refused_in_term = -1

    def rows_before(self, term: int) -> RowsBefore:
        """Return the projection's state before the first write of `term`.

        It is read once per term, by whichever thread asks first, because that write resets the watermark's
        age. Raises NotAvailable if another running cluster uses the database, since both would hand out the
        same tasks.
        """
        with self._rows_lock:
            if self._has_database and self._rows_before.term < term:
                watermark = read_watermark()
                self._require_free(watermark, term)
                self._rows_before = RowsBefore(term, watermark.revision, uncounted_ms(0))
            return self._rows_before

    def _require_free(self, watermark: Watermark, term: int) -> None:
        if watermark.is_foreign_to(self._status().cluster_id) and watermark.age_s < WATERMARK_LIVE_S:
            self._foreign_since_s = self._foreign_since_s or time.monotonic()
            if time.monotonic() - self._foreign_since_s >= REFUSED_AFTER_S:
                self._refused_in_term = term
        elif self._refused_in_term != term:
            self._foreign_since_s = None
            return
        raise NotAvailable(ROWS_TAKEN)

    def step(self) -> bool:
        """Once per term, on the leader: raise the revision if the projection is ahead, set the policy, and tick."""
        status = self._status()
        if not leads(status) or status.term == self._done_in_term:
            return False
        watermark = read_watermark() if self._has_database else None
        rows = self.rows_before(status.term)
        self._barrier()  # Now our state covers everything this cluster had projected, whoever leads by now.
        with self._replica.reading() as state:
            revision, policy, has_begun = state.revision, state.policy, state.has_begun
            passed_ms = rows.clock_ms - state.clock_ms
            waits_ms = _waits_ms(state)
        waits_ms = _waits_unchanged_by(waits_ms, self._replica.events_after(rows.revision))
        projected_revision = watermark.revision if watermark is not None else 0
        is_restored = revision > 0 and not has_begun  # tokens granted after the backup are unknown
        commands: list[AnyCommand] = []
        if is_restored or (watermark is not None and _is_above(watermark, status.cluster_id, revision)):
            begin_at = max(max(revision, projected_revision) + REVISION_MARGIN, _revision_floor())
            commands.append(RevisionRaise(revision=begin_at, actor=ACTOR))
            log.warning("revision_raised", extra={"to": begin_at, "rows_showed": projected_revision})
        # Until the log has a policy, each member uses its own configured one.
        if policy != self._policy or not has_begun:
            commands.append(PolicySet(policy=self._policy, actor=ACTOR))
        commands.append(Tick(elapsed_ms=0, term=status.term, actor=ACTOR))
        self._submit(commands)
        if passed_ms >= UNCOUNTED_MS_MIN:
            self._shorten(waits_ms, passed_ms)
        self._done_in_term = status.term
        log.info("term_begun", extra={"term": status.term, "node": status.node_id})
        return True

    def _shorten(self, waits_ms: dict[str, int], passed_ms: int) -> None:
        updates = [
            TaskUpdate(task_id=task_id, delay_ms=max(0, wait_ms - passed_ms), actor=ACTOR)
            for task_id, wait_ms in waits_ms.items()
        ]
        for start in range(0, len(updates), FEED_ROWS_MAX):
            self._submit(updates[start : start + FEED_ROWS_MAX])


def _revision_floor() -> int:
    """Return the lowest revision at which a cluster may replace another: the Unix time in microseconds.

    A backup or dump knows nothing of the clusters that were restored after it was taken. No cluster sustains a
    million revisions a second, so the clock has overtaken their tokens.
    """
    return min(int(time.time() * 1_000_000), REVISION_FLOOR_MAX)


def _waits_ms(state: State) -> dict[str, int]:
    """Return the remaining wait of each delayed task, by task id."""
    return {
        task.task_id: task.run_after_ms - state.clock_ms for task in state.tasks.values() if task.run_after_ms
    }


def _waits_unchanged_by(waits_ms: dict[str, int], later: list[Recorded] | None) -> dict[str, int]:
    """Return the waits that no event in `later` has set, since those may be new or already shortened.

    If the events are no longer available (`later` is None), return none: a task may run late, but never
    early.
    """
    if later is None:
        return {}
    set_later = {
        recorded.event.task_id
        for recorded in later
        if isinstance(recorded.event, TaskEnqueued | TaskRequeued | TaskUpdated)
    }
    return {task_id: wait_ms for task_id, wait_ms in waits_ms.items() if task_id not in set_later}


def _is_above(watermark: Watermark, cluster_id: str, revision: int) -> bool:
    """Return whether the projection has revisions that this cluster lacks, after data loss or from another cluster."""
    is_foreign = watermark.is_foreign_to(cluster_id)
    return watermark.revision > revision or (is_foreign and watermark.revision == revision)


class TickDuty:
    """The duty that advances the logical clock by the leader's monotonic time, while any deadline is pending."""

    def __init__(
        self,
        replica: Replica,
        status: Status,
        submit: Submit,
        monotonic_s: Callable[[], float] = time.monotonic,
    ) -> None:
        self._replica = replica
        self._status = status
        self._submit = submit
        self._monotonic_s = monotonic_s
        self._term = -1
        self._ticked_s: float | None = None
        self._has_more = False

    def step(self) -> bool:
        """Propose a tick if one is due, or if the last tick left expired deadlines unprocessed.

        Return True if this tick left some too.
        """
        status = self._status()
        if not leads(status):
            self._ticked_s = None
            return False
        if status.term != self._term:
            self._term, self._ticked_s = status.term, None
        is_outstanding, is_begun = self._replica.read(_tick_view)
        if not is_begun or not is_outstanding:
            # The logical clock stops while no deadline is pending. The next tick starts a new measurement.
            self._ticked_s = None
            return False
        now_s = self._monotonic_s()
        elapsed_ms = 0 if self._ticked_s is None else int((now_s - self._ticked_s) * 1000)
        if self._ticked_s is not None and elapsed_ms < TICK_MS // 2 and not self._has_more:
            return False
        self._has_more = self._tick(elapsed_ms, now_s)
        return self._has_more

    def _tick(self, elapsed_ms: int, now_s: float) -> bool:
        if self._ticked_s is None or elapsed_ms > TICK_COUNTED_MS_MAX:
            measured_s, elapsed_ms = now_s, min(elapsed_ms, TICK_COUNTED_MS_MAX)
        else:
            measured_s = self._ticked_s + elapsed_ms / 1000  # carry the sub-millisecond rest forward
        try:
            (outcome,) = self._submit([Tick(elapsed_ms=elapsed_ms, term=self._term, actor=ACTOR)])
        except CoordinationError as failure:
            # The tick may or may not have been applied. Never count its time again: omitting it can only make
            # a lease longer.
            self._ticked_s = measured_s
            meters.TICKS.labels("lost").inc()
            log.info("tick_lost", extra={"reason": str(failure)})
            return False
        self._ticked_s = measured_s
        meters.TICKS.labels("accepted" if isinstance(outcome, Accepted) else "rejected").inc()
        return isinstance(outcome, Accepted) and isinstance(outcome.value, TickAnswer) and outcome.value.more


def _tick_view(state: State) -> tuple[bool, bool]:
    return has_outstanding(state), state.has_begun


class StampDuty:
    """The duty that sets the state machine's stamp back if it is ahead of both this node's and PostgreSQL's clock.

    One clock is not enough. If it were behind, tasks that finish now would be backdated, and retention would
    soon delete them.
    """

    def __init__(
        self, replica: Replica, status: Status, submit: Submit, unix_s: Callable[[], float] = time.time
    ) -> None:
        self._replica = replica
        self._status = status
        self._submit = submit
        self._unix_s = unix_s

    def step(self) -> bool:
        """Correct the stamp if necessary. Always return False."""
        stamp_ms = self._replica.read(lambda state: state.stamp_ms)
        own_ms = int(self._unix_s() * 1000)
        if not leads(self._status()) or stamp_ms - own_ms < STAMP_AHEAD_MS:
            return False
        now = database_now()
        now_ms = max(own_ms, int(now.timestamp() * 1000))
        if stamp_ms - now_ms >= STAMP_AHEAD_MS and is_clock_trusted(now):
            self._submit([StampCorrect(stamp_ms=now_ms, actor=ACTOR)])
            log.warning("stamp_corrected", extra={"ahead_s": (stamp_ms - now_ms) // 1000})
        return False


class FeedDuty:
    """The duty that enqueues pending task rows that the state machine does not know.

    Such rows remain after a crash between storing a row and submitting its command, when the queue was full,
    or when a dependency was not known yet. The duty pages through all of them before it starts over, because
    the rejected rows may be many, and may depend on a row in a later page.
    """

    def __init__(self, status: Status, submit: Submit) -> None:
        self._status = status
        self._submit = submit
        self._enqueued: dict[str, int] = {}
        self._last: DistributedTask | None = None  # the last row of the previous page

    def step(self) -> bool:
        """Offer up to FEED_ROWS_MAX rows. Return True if there may be more to offer right away."""
        if not leads(self._status()):
            return False
        seen_revision = read_watermark().revision  # must be read before the rows
        self._cancel_deleted(seen_revision)
        unknown = DistributedTask.objects.unknown_to_machine(FEED_ROWS_MAX, after=self._last)
        # A cached generic plan cannot use the index dedicated to these rows, and would scan all pending
        # tasks.
        with without_prepared_statements():
            rows = list(
                unknown.select_related("target_session").defer("task_data", "target_session__metadata")
            )
        self._last = None
        if not rows:
            return False
        dependencies = dependencies_of({row.pk for row in rows})
        if cancelled_among(dependencies):
            return True  # some of these rows were just cancelled, so read them again
        offers = [
            offer_of(
                row,
                dependencies[row.pk],
                request_id=b"",
                actor=row.created_by or ACTOR,
                seen_revision=max(1, seen_revision),  # 0 would mean a newly generated id
            )
            for row in rows
        ]
        outcomes = self._submit(offers)
        counts = Counter("taken" if isinstance(one, Accepted) else one.code.value for one in outcomes)
        for label, count in counts.items():
            meters.TASKS_FED.labels(label).inc(count)
        if counts["taken"] < len(rows):  # log one summary: the same thousand rows may be refused every second
            log.info("offers_refused", extra=dict(counts))
        new = {
            str(row.pk): outcome.revision
            for row, outcome in zip(rows, outcomes, strict=True)
            if isinstance(outcome, Accepted) and not getattr(outcome.value, "known", False)
        }
        self._enqueued |= new
        is_full = any(isinstance(one, Rejected) and one.detail.endswith(QUEUE_IS_FULL) for one in outcomes)
        if len(rows) == FEED_ROWS_MAX and not is_full:
            self._last = rows[-1]  # if the queue is full, start over, so that the oldest rows get in first
        return len(new) == FEED_ROWS_MAX

    def _cancel_deleted(self, seen_revision: int) -> None:
        """Cancel the tasks whose rows were deleted between being read and being offered."""
        projected = {task_id for task_id, revision in self._enqueued.items() if revision <= seen_revision}
        if not projected:
            return
        existing = DistributedTask.objects.filter(pk__in=projected).values_list("pk", flat=True)
        gone = projected - {str(task_id) for task_id in existing}
        if gone:
            self._submit([TaskCancel(task_id=task_id, actor=ACTOR, reason="deleted") for task_id in gone])
        self._enqueued = {task_id: at for task_id, at in self._enqueued.items() if task_id not in projected}


class ScheduleDuty:
    """The duty that assigns tasks to sessions that accept pushed tasks. It listens for events to know when to plan."""

    def __init__(self, replica: Replica, status: Status, submit: Submit) -> None:
        self._replica = replica
        self._status = status
        self._submit = submit
        self._is_changed = self._has_push_sessions = True
        self._planned = 0
        self._planned_s = self._gather_s = 0.0
        self._wakeup = threading.Event()

    def await_change(self, timeout_s: float) -> None:
        """Block until there may be work, or `timeout_s` passes."""
        self._wakeup.wait(timeout_s)
        self._wakeup.clear()

    def on_events(self, events: list[Recorded]) -> None:
        """Wake up if a task or session became free or, while no session accepts pushes, if one starts to."""
        if not self._is_changed and (
            any(freed_by(events)) if self._has_push_sessions else _enables_push(events)
        ):
            self._is_changed = True
            self._wakeup.set()

    def on_restored(self) -> None:
        """Wake up, since anything may have changed."""
        self._is_changed = True
        self._wakeup.set()

    def step(self) -> bool:
        """Propose up to SCHEDULE_MAX assignments. Return True if any succeeded, since there may be more."""
        if not leads(self._status()):
            return False
        if not self._is_changed and time.monotonic() - self._planned_s < SCHEDULE_RECHECK_S:
            return False
        # Let tasks accumulate, or a large fleet would be scored again for every single task. No lock is held
        # during this sleep.
        time.sleep(max(0.0, self._planned_s + self._gather_s - time.monotonic()))
        self._is_changed, self._planned_s = False, time.monotonic()
        with self._replica.reading() as state:
            self._has_push_sessions = any(
                one.accepts_push and one.is_online for one in state.sessions.values()
            )
            plan = plan_assignments(state, SCHEDULE_MAX, self._planned) if state.has_begun else {}
        self._gather_s = min(SCHEDULE_GATHER_S, (time.monotonic() - self._planned_s) / SCHEDULE_SHARE)
        self._planned += len(plan)
        if not plan:
            return False
        # Plan again even after a rejection: that session has changed, and another may fit.
        self._is_changed = True
        outcomes = self._submit(
            [TaskAssign(task_id=task_id, session_name=name, actor=ACTOR) for task_id, name in plan.items()]
        )
        assigned = sum(isinstance(outcome, Accepted) for outcome in outcomes)
        meters.TASKS_PUSHED.labels("assigned").inc(assigned)
        meters.TASKS_PUSHED.labels("refused").inc(len(outcomes) - assigned)
        return assigned > 0


def _enables_push(events: list[Recorded]) -> bool:
    return any(
        (type(recorded.event) is SessionRegistered or type(recorded.event) is SessionUpdated)
        and recorded.event.accepts_push
        for recorded in events
    )


class ProjectionPacer:
    """A throttle for projection transactions: immediate while events are few, else one per PROJECT_PERIOD_S.

    A transaction costs a few milliseconds however small it is, so under load, fewer and larger ones leave
    more CPU time for requests. Load is measured with a leaky bucket that drains at PROJECT_AT_ONCE_RATE
    events per second, and holds at most one second's worth above the threshold.
    """

    def __init__(self) -> None:
        self._began_s = 0.0
        self._debt = 0.0

    @property
    def period_ends_s(self) -> float:
        """The time PROJECT_PERIOD_S after the latest transaction began."""
        return self._began_s + PROJECT_PERIOD_S

    def note(self, events: int, now_s: float) -> None:
        """Record the start of a transaction with this many events."""
        left = max(0.0, self._debt - (now_s - self._began_s) * PROJECT_AT_ONCE_RATE)
        self._debt = min(left + events, PROJECT_AT_ONCE_EVENTS + PROJECT_AT_ONCE_RATE)
        self._began_s = now_s

    def rest_s(self, now_s: float) -> float:
        """Return how long to let events accumulate before the next transaction."""
        passed_s = now_s - self._began_s
        if self._debt - passed_s * PROJECT_AT_ONCE_RATE < PROJECT_AT_ONCE_EVENTS:
            return 0.0
        return max(0.0, PROJECT_PERIOD_S - passed_s)


class ProjectDuty:
    """The duty that writes events to PostgreSQL on the leader, and trims the written ones from a follower's backlog.

    `has_rows` says whether the projection belonged to this cluster when last checked. Another cluster's rows
    are neither fed nor deleted, and our own events then count as unwritten.
    """

    def __init__(
        self, replica: Replica, status: Status, backlog: Backlog, before_writing: Callable[[int], object]
    ) -> None:
        self._replica = replica
        self._status = status
        self._backlog = backlog
        self._before_writing = before_writing
        self.pace = ProjectionPacer()
        self._trimmed_s = 0.0
        self._progress_s: float | None = None
        self.revision = 0
        self.has_rows = False

    def stuck_s(self) -> float:
        """Return the time since the projection was last written or checked, normally about a second."""
        return 0.0 if self._progress_s is None else time.monotonic() - self._progress_s

    def rest_s(self) -> float:
        """Return how long to wait before the next step, once there are events."""
        return self.pace.rest_s(time.monotonic()) if leads(self._status()) else PROJECT_PERIOD_S

    def step(self) -> bool:
        """Write one transaction, or trim on a follower. Return True if a full batch is already waiting.

        A database error closes the connection and is raised again.
        """
        status = self._status()
        self._progress_s = self._progress_s or time.monotonic()
        meters.PROJECTION_BACKLOG.set(len(self._backlog))
        try:
            if leads(status) and self._may_write(status.term):
                return self._project(status)
            self._trim(status)
        except DatabaseError:
            meters.PROJECTION_FAILURES.inc()
            connection.close()
            raise
        return False

    def _may_write(self, term: int) -> bool:
        try:
            self._before_writing(term)
        except NotAvailable:
            # `BeginDuty` logs the reason. Raising would make this duty back off, and the term's first events
            # could be lost to a gap.
            return False
        return True

    def _project(self, status: SoftState) -> bool:
        is_far_behind = len(self._backlog) >= CATCH_UP_EVENTS
        events = self._backlog.first(CATCH_UP_EVENTS if is_far_behind else PROJECT_HISTORY_MAX)
        if not events:
            return self._catch_up(status)
        writer = WriterIdentity(status.node_id, status.cluster_id, status.term)
        self.pace.note(len(events), time.monotonic())
        began_s = time.perf_counter()
        try:
            self._record_progress(project(events, writer))
        except Gap as gap:
            log.warning("projection_gap", extra={"watermark": gap.watermark.revision})
            self._close_gap(gap, writer)
        else:
            meters.PROJECTED_EVENTS.inc(len(events))
        meters.PROJECTION_SECONDS.observe(time.perf_counter() - began_s)
        self._backlog.drop_through(self.revision)
        return self._is_next_full()

    def _is_next_full(self) -> bool:
        return self._backlog.count_history() >= PROJECT_HISTORY_MAX

    def _catch_up(self, status: SoftState) -> bool:
        """With an empty backlog, close any gap between state and projection, or else refresh the watermark.

        After a restart from a snapshot, the state can be ahead of the projection with no event queued.
        """
        if time.monotonic() - self._trimmed_s < TRIM_PAUSE_S:
            return False
        self._trimmed_s = time.monotonic()
        watermark = self._refresh_watermark(status)
        revision = self._replica.read(lambda state: state.revision)
        if revision > watermark.revision and len(self._backlog) == 0:
            self._close_gap(
                Gap(watermark, watermark.revision + 1),
                WriterIdentity(status.node_id, status.cluster_id, status.term),
            )
        elif watermark.age_s >= WATERMARK_TOUCH_S:
            touch_watermark(status.cluster_id)
        return False

    def _close_gap(self, gap: Gap, writer: WriterIdentity) -> None:
        """Close a gap from the events that the state still holds, or else by reconciling from the whole state."""
        if gap.watermark.is_foreign_to(writer.cluster_id):
            self.has_rows = False
            is_below = self._replica.read(lambda state: state.revision) <= gap.watermark.revision
            # Check the age again: two clusters that start together can both find the database free.
            if is_below or read_watermark().age_s < WATERMARK_LIVE_S:
                raise NotAvailable(ROWS_TAKEN)
        missed = self._replica.events_after(gap.watermark.revision)
        if missed and gap.watermark.cluster_id in ("", writer.cluster_id):
            try:
                self._record_progress(project(missed, writer))
            except Gap:
                pass
            else:
                return
        state = state_of(decode_snapshot(self._replica.encoded()))
        try:
            self._record_progress(reconcile(state, writer))
        except Behind as behind:
            log.warning("reconciliation_waits", extra={"reason": str(behind)})
            return
        meters.RECONCILIATIONS.inc()
        log.warning("projection_reconciled", extra={"from": gap.watermark.revision, "to": state.revision})

    def _trim(self, status: SoftState) -> None:
        """Drop the events that the leader has projected.

        This runs every TRIM_PAUSE_S, or at every step while the backlog is long, because this node's throttle
        depends on its length.
        """
        if time.monotonic() - self._trimmed_s < TRIM_PAUSE_S and not self._is_next_full():
            return
        self._trimmed_s = time.monotonic()
        self._refresh_watermark(status)
        self._backlog.drop_through(self.revision)

    def _refresh_watermark(self, status: SoftState) -> Watermark:
        watermark = read_watermark()
        if watermark.is_foreign_to(status.cluster_id):
            self.has_rows = False
        else:
            self._record_progress(watermark.revision)
        return watermark

    def _record_progress(self, revision: int) -> None:
        self.revision, self._progress_s, self.has_rows = revision, time.monotonic(), True
        meters.PROJECTION_REVISION.set(revision)


class RetentionDuty:
    """The retention duty, which deletes finished tasks, departed sessions and events that are older than `kept`.

    It uses PostgreSQL's clock, because a node whose own clock was a year ahead would delete everything.
    """

    def __init__(self, replica: Replica, status: Status, kept: timedelta) -> None:
        self._replica = replica
        self._status = status
        self._kept = kept
        self.pause_s = FORGET_PAUSE_S

    def step(self) -> bool:
        """Delete one batch of each kind, and lengthen `pause_s` if there was nothing to delete. Always return False."""
        if leads(self._status()):
            now = database_now()
            deleted = self._delete(now - self._kept) if is_clock_trusted(now) else 0
            self.pause_s = FORGET_PAUSE_S if deleted else FORGET_REST_S
        return False

    def _delete(self, before: datetime) -> int:
        return (
            delete_old_tasks(before, FORGET_TASKS_MAX)
            + delete_old_sessions(before, FORGET_SESSIONS_MAX, self._forgotten)
            + delete_old_events(before, FORGET_EVENTS_MAX)
        )

    def _forgotten(self, session_names: Sequence[str]) -> list[str]:
        return self._replica.read(
            lambda state: [name for name in session_names if state.session_named(name) is None]
        )
