"""The duties that keep the state machine's two clocks: logical time and the wall-clock stamp."""

import logging
import time
from collections.abc import Callable

from coordination.errors import CoordinationError
from coordination.machine.commands import StampCorrect, Tick
from coordination.machine.outcomes import Accepted, TickAnswer
from coordination.machine.state import State, has_outstanding
from coordination.node import meters
from coordination.node.duties.leading import ACTOR, Status, Submit, leads
from coordination.node.replica import Replica
from coordination.projection import database_now
from gaia_site.clock import is_clock_trusted

log = logging.getLogger("gaia.node")

TICK_MS = 200
TICK_COUNTED_MS_MAX = 500
"""The most time that one tick can add to the logical clock.

A leader that stalled for longer received no heartbeats meanwhile, and that must not expire the leases of
sessions that kept sending them. A grant made just before a late tick loses all the time that the tick adds,
so every deadline also gets this much slack (`Policy.tick_slack_ms`).
"""
STAMP_PAUSE_S = 30.0
STAMP_AHEAD_MS = 60_000
"""The stamp is corrected only if it is this far ahead. Less resolves itself, and may be ordinary clock skew."""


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
        tick = Tick(elapsed_ms=elapsed_ms, term=self._term, names_timeouts=True, actor=ACTOR)
        try:
            (outcome,) = self._submit([tick])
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
