"""The first commands of a new cluster, and of each leader's term."""

import logging
import threading
import time
from dataclasses import dataclass
from itertools import islice

from coordination.log.contract import SoftState
from coordination.machine.commands import AnyCommand, LockWaitCancel, PolicySet, RevisionRaise, Tick
from coordination.machine.policy import Policy
from coordination.machine.state import State
from coordination.node.duties.delays import (
    UNCOUNTED_MS_MIN,
    shorten_waits,
    wait_ends_ms,
    waits_unchanged_by,
)
from coordination.node.duties.leading import ACTOR, ReadBarrier, Status, Submit, leads
from coordination.node.duties.reservation import Reservation
from coordination.node.replica import Replica
from coordination.projection import (
    CLOCK_REVISION_MIN,
    REVISION_MARGIN,
    Watermark,
    read_watermark,
    uncounted_ms,
)

log = logging.getLogger("gaia.node")

WAITS_CANCELLED_MAX = 2_000
"""How many waits for locks a restore ends. They share one entry, which must not take long to apply."""
REVISION_FLOOR_MAX = 2**52
"""The year 2112 in microseconds. However wrong a clock is, tokens stay below 2^53, exact for JSON clients."""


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
        self._reservation = Reservation(replica, status, barrier)

    def rows_before(self, term: int) -> RowsBefore:
        """Return the projection's state before the first write of `term`.

        It is read once per term, by whichever thread asks first, because that write resets the watermark's
        age. Raises NotAvailable if another running cluster uses the database, since both would hand out the
        same tasks.
        """
        with self._rows_lock:
            if self._has_database and self._rows_before.term < term:
                with self._reservation.noting_outages():
                    watermark = read_watermark()
                    self._reservation.acquire(watermark, term)
                self._rows_before = RowsBefore(term, watermark.revision, self._running_clock_ms(watermark))
            return self._rows_before

    def _running_clock_ms(self, watermark: Watermark) -> int:
        """Return `RowsBefore.clock_ms`. Another cluster's clock is ours only if we were restored from its backup."""
        if not watermark.is_foreign_to(self._status().cluster_id):
            return uncounted_ms(0)
        if self._reservation.is_replaced(watermark):
            return 0
        # A backup does not say which cluster it is from, but no more time can have passed than since its last command.
        now_ms = int(time.time() * 1000)
        latest_ms = self._replica.read(lambda state: state.clock_ms + now_ms - state.stamp_ms)
        return min(uncounted_ms(0), latest_ms)

    def _is_overtaken(self, cluster_id: str) -> bool:
        return _is_above(read_watermark(), cluster_id, self._replica.read(lambda state: state.revision))

    def step(self, *, is_fenced: bool = False) -> bool:
        """Once per term, on the leader: raise the revision if the projection is ahead, set the policy, and tick.

        A leader that loses the database during its term does so again when it is given back.
        """
        status = self._status()
        if not leads(status):
            return False
        if status.term == self._done_in_term and not (is_fenced and self._is_overtaken(status.cluster_id)):
            return False
        with self._reservation.noting_outages():
            self._begin(status)
        return True

    def _begin(self, status: SoftState) -> None:
        watermark = read_watermark() if self._has_database else None
        rows = self.rows_before(status.term)
        self._barrier()  # Now our state covers everything this cluster had projected, whoever leads by now.
        with self._replica.reading() as state:
            revision, policy, has_begun = state.revision, state.policy, state.has_begun
            passed_ms = rows.clock_ms - state.clock_ms
            ends_ms = wait_ends_ms(state)
        ends_ms = waits_unchanged_by(ends_ms, self._replica.events_after(rows.revision))
        if watermark is not None and (not has_begun or watermark.is_foreign_to(status.cluster_id)):
            self._reservation.acquire(watermark, status.term)  # it may have lapsed since an earlier attempt
        projected_revision = watermark.revision if watermark is not None else 0
        is_restored = revision > 0 and not has_begun  # tokens granted after the backup are unknown
        commands: list[AnyCommand] = []
        if is_restored or (watermark is not None and _is_above(watermark, status.cluster_id, revision)):
            begin_at = _first_revision(max(revision, projected_revision))
            commands.append(RevisionRaise(revision=begin_at, outdates_locks=True, actor=ACTOR))
            commands += self._replica.read(_cancellations_of_waits)
            log.warning("revision_raised", extra={"to": begin_at, "rows_showed": projected_revision})
        # Until the log has a policy, each member uses its own configured one.
        if policy != self._policy or not has_begun:
            commands.append(PolicySet(policy=self._policy, actor=ACTOR))
        commands.append(Tick(elapsed_ms=0, term=status.term, names_timeouts=True, actor=ACTOR))
        self._submit(commands)
        if passed_ms >= UNCOUNTED_MS_MIN:
            shorten_waits(self._replica, self._submit, ends_ms, rows.clock_ms)
        self._done_in_term = status.term
        log.info("term_begun", extra={"term": status.term, "node": status.node_id})


def _first_revision(known: int) -> int:
    """Return the revision at which a cluster replaces another, whose last known revision is `known`.

    That is normally the Unix time in microseconds. A backup or dump knows nothing of the clusters that were
    restored after it was taken. No cluster sustains a million revisions a second, so the clock has overtaken
    their tokens, provided that none of them started ahead of it. The margin is for a clock that is behind.
    """
    now_us = min(int(time.time() * 1_000_000), REVISION_FLOOR_MAX)
    return now_us if now_us > known >= CLOCK_REVISION_MIN else max(now_us, known + REVISION_MARGIN)


def _cancellations_of_waits(state: State) -> list[LockWaitCancel]:
    """Return the commands that empty the locks' queues. Those requests are long over, and would never release."""
    cancellations = (
        LockWaitCancel(lock_key=lock.lock_key, owner_id=waiter.owner_id, actor=ACTOR)
        for lock in state.locks.values()
        for waiter in lock.waiters
    )
    return list(islice(cancellations, WAITS_CANCELLED_MAX))


def _is_above(watermark: Watermark, cluster_id: str, revision: int) -> bool:
    """Return whether the projection has revisions that this cluster lacks, after data loss or from another cluster."""
    is_foreign = watermark.is_foreign_to(cluster_id)
    return watermark.revision > revision or (is_foreign and watermark.revision == revision)
