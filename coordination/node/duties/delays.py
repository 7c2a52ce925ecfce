"""Keeping delayed tasks on wall-clock time, although their waits run on the logical clock, which can stop."""

import time
from collections.abc import Callable
from dataclasses import dataclass

from coordination.machine.commands import TaskUpdate
from coordination.machine.events import Recorded, TaskEnqueued, TaskRequeued, TaskUpdated
from coordination.machine.state import State, has_outstanding
from coordination.node.duties.leading import ACTOR, ReadBarrier, Status, Submit, leads
from coordination.node.replica import Replica

UNCOUNTED_MS_MIN = 5_000
"""Delayed tasks are adjusted only after an outage this long. A normal election is not worth a command for each."""
UPDATES_MAX = 1_000
"""How many delayed tasks one proposal adjusts."""
DELAY_PAUSE_S = 1.0
# Linux leaves a suspension out of its monotonic clock, and has another that includes it. macOS includes it.
_UPTIME_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def _uptime_ms() -> int:
    return time.clock_gettime_ns(_UPTIME_CLOCK) // 1_000_000


@dataclass(frozen=True, slots=True)
class _Reading:
    """The machine's uptime, and the state as the leader of `term` saw it just before."""

    term: int
    revision: int
    clock_ms: int
    uptime_ms: int


class DelayDuty:
    """The duty that shortens the waits of delayed tasks after the leader was suspended, as a laptop is overnight.

    A leader that wakes up still leads, so there is no new term in which `BeginDuty` would do this. The
    time is measured by the machine's uptime, so that a jump of the wall clock cannot make a task run early.
    """

    def __init__(
        self,
        replica: Replica,
        status: Status,
        submit: Submit,
        barrier: ReadBarrier,
        uptime_ms: Callable[[], int] = _uptime_ms,
    ) -> None:
        self._replica = replica
        self._status = status
        self._submit = submit
        self._barrier = barrier
        self._uptime_ms = uptime_ms
        self._last: _Reading | None = None

    def step(self) -> bool:
        """Make up for the time that the logical clock has missed since the last step. Always return False."""
        status = self._status()
        if not leads(status) or not self._replica.read(has_outstanding):
            self._last = None
            return False
        revision, clock_ms = self._replica.read(lambda state: (state.revision, state.clock_ms))
        last, uptime_ms = self._last, self._uptime_ms()
        if last and last.term == status.term and _missed_ms(last, uptime_ms, clock_ms) >= UNCOUNTED_MS_MIN:
            self._make_up(last, uptime_ms)
        self._last = _Reading(status.term, revision, clock_ms, uptime_ms)
        return False

    def _make_up(self, last: _Reading, uptime_ms: int) -> None:
        # Catch up first, because another node may have led and advanced the logical clock meanwhile.
        self._barrier()
        with self._replica.reading() as state:
            clock_ms, ends_ms = state.clock_ms, wait_ends_ms(state)
        missed_ms = _missed_ms(last, uptime_ms, clock_ms)
        if missed_ms >= UNCOUNTED_MS_MIN:
            ends_ms = waits_unchanged_by(ends_ms, self._replica.events_after(last.revision))
            shorten_waits(self._replica, self._submit, ends_ms, clock_ms + missed_ms)


def _missed_ms(last: _Reading, uptime_ms: int, clock_ms: int) -> int:
    return (uptime_ms - last.uptime_ms) - (clock_ms - last.clock_ms)


def shorten_waits(replica: Replica, submit: Submit, ends_ms: dict[str, int], now_ms: int) -> None:
    """Shorten each wait to what would be left of it if the logical clock showed `now_ms`.

    `ends_ms` is from `wait_ends_ms`. A wait that has been changed since, perhaps by a client, is left alone.
    """
    waits = list(ends_ms.items())
    for start in range(0, len(waits), UPDATES_MAX):
        # Compare here too, because a cluster ignores `if_run_after_ms` until all its members know that field.
        with replica.reading() as state:
            updates = [
                TaskUpdate(
                    task_id=task_id, delay_ms=max(0, end_ms - now_ms), if_run_after_ms=end_ms, actor=ACTOR
                )
                for task_id, end_ms in waits[start : start + UPDATES_MAX]
                if task_id in state.tasks and state.tasks[task_id].run_after_ms == end_ms
            ]
        submit(updates)


def wait_ends_ms(state: State) -> dict[str, int]:
    """Return when the wait of each delayed task ends on the logical clock, by task id."""
    return {task.task_id: task.run_after_ms for task in state.tasks.values() if task.run_after_ms}


def waits_unchanged_by(ends_ms: dict[str, int], later: list[Recorded] | None) -> dict[str, int]:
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
    return {task_id: end_ms for task_id, end_ms in ends_ms.items() if task_id not in set_later}
