"""The duty that keeps PostgreSQL's projection in step with the log."""

import logging
import time
from collections.abc import Callable

from django.db import Error as DatabaseError
from django.db import connection

from coordination.errors import NotAvailable
from coordination.log.contract import SoftState
from coordination.machine.codec import decode_snapshot
from coordination.machine.state import state_of
from coordination.node import meters
from coordination.node.backlog import Backlog
from coordination.node.duties.leading import Status, leads
from coordination.node.duties.reservation import ROWS_TAKEN
from coordination.node.replica import Replica
from coordination.node.throttle import BEHIND_EVENTS
from coordination.projection import (
    ForeignRows,
    Gap,
    Watermark,
    WriterIdentity,
    project,
    read_watermark,
    reconcile,
    touch_watermark,
)

log = logging.getLogger("gaia.node")

FIRST_READ_S = 3.0
"""How long a starting node waits to learn whose database it has. After that, it assumes an outage and serves."""
WATERMARK_TOUCH_S = 2.0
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
    """The duty that writes events to PostgreSQL on the leader, and trims the written ones from a follower's backlog."""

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
        self._seen: Watermark | None = None
        self.revision = 0

    @property
    def has_rows(self) -> bool:
        """Whether the projection belonged to this cluster when it was last read or written.

        Another cluster's rows are neither fed nor deleted, and our own events then count as unwritten.
        """
        return self._seen is not None and not self._seen.is_foreign_to(self._status().cluster_id)

    def fence(self) -> str:
        """Return why this node must not serve clients, or "" if it may.

        A cluster that has been replaced would grant locks and tasks that its successor has granted too. The
        answer does not change while PostgreSQL is unreachable, because claims must outlast such an outage.
        """
        if self._seen is None:
            return "the node has not read the database yet" if self.stuck_s() < FIRST_READ_S else ""
        return "" if self.has_rows else "another cluster was the last to write to the database"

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
            if self._seen is None:
                # `fence` must not wait for a long first transaction.
                self._refresh_watermark(status.cluster_id)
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
        writer = WriterIdentity(status.node_id, status.cluster_id, status.term, status.voters)
        if not events:
            return self._catch_up(writer)
        self.pace.note(len(events), time.monotonic())
        began_s = time.perf_counter()
        try:
            self._record_progress(project(events, writer), writer.cluster_id)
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

    def _catch_up(self, writer: WriterIdentity) -> bool:
        """With an empty backlog, close any gap between state and projection, or else refresh the watermark.

        After a restart from a snapshot, the state can be ahead of the projection with no event queued.
        """
        if time.monotonic() - self._trimmed_s < TRIM_PAUSE_S:
            return False
        self._trimmed_s = time.monotonic()
        watermark = self._refresh_watermark(writer.cluster_id)
        revision = self._replica.read(lambda state: state.revision)
        if revision > watermark.revision and len(self._backlog) == 0:
            self._close_gap(Gap(watermark, watermark.revision + 1), writer)
        elif watermark.age_s >= WATERMARK_TOUCH_S or watermark.reserved_by:  # a rival has reset the age
            touch_watermark(writer)
        return False

    def _close_gap(self, gap: Gap, writer: WriterIdentity) -> None:
        """Close a gap from the events that the state still holds, or else by reconciling from the whole state."""
        self._seen = gap.watermark
        revision = self._replica.read(lambda state: state.revision)
        # `reconcile` decides this under its lock. Asking first saves copying the state, only to be refused.
        if not gap.watermark.admits(writer.cluster_id, revision):
            raise NotAvailable(ROWS_TAKEN)
        missed = self._replica.events_after(gap.watermark.revision)
        if missed and gap.watermark.cluster_id in ("", writer.cluster_id):
            try:
                self._record_progress(project(missed, writer), writer.cluster_id)
            except Gap:
                pass
            else:
                return
        state = state_of(decode_snapshot(self._replica.encoded()))
        try:
            self._record_progress(reconcile(state, writer), writer.cluster_id)
        except ForeignRows as refusal:
            self._seen = refusal.watermark
            raise NotAvailable(ROWS_TAKEN) from refusal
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
        self._refresh_watermark(status.cluster_id)
        self._backlog.drop_through(self.revision)

    def _refresh_watermark(self, cluster_id: str) -> Watermark:
        watermark = read_watermark()
        if watermark.is_foreign_to(cluster_id):
            self._seen = watermark
        else:
            self._record_progress(watermark.revision, watermark.cluster_id)
        return watermark

    def _record_progress(self, revision: int, cluster_id: str) -> None:
        self._seen = Watermark(revision, cluster_id)
        self.revision, self._progress_s = revision, time.monotonic()
        meters.PROJECTION_REVISION.set(revision)
