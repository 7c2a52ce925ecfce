"""The scheduler, which pushes tasks to sessions."""

import threading
import time

from coordination.machine.commands import TaskAssign
from coordination.machine.events import Recorded, SessionRegistered, SessionUpdated
from coordination.machine.outcomes import Accepted
from coordination.machine.planning import plan_assignments
from coordination.node import meters
from coordination.node.duties.leading import ACTOR, Status, Submit, leads
from coordination.node.replica import Replica
from coordination.node.waiters import freed_by

SCHEDULE_MAX = 100
SCHEDULE_RECHECK_S = 2.0
SCHEDULE_SHARE = 0.1
"""The share of time to spend on planning. Tasks accumulate for the next plan, for SCHEDULE_GATHER_S at most
unless plans are slow."""
SCHEDULE_GATHER_S = 0.04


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
        self._is_changed = False
        with self._replica.reading() as state:
            self._planned_s = time.monotonic()
            self._has_push_sessions = any(
                one.accepts_push and one.is_online for one in state.sessions.values()
            )
            plan = plan_assignments(state, SCHEDULE_MAX, self._planned) if state.has_begun else {}
        took_s = time.monotonic() - self._planned_s
        # Nothing is applied during a plan, so a slow one is followed by as long a pause, up to a limit.
        pause_s = min(took_s, SCHEDULE_RECHECK_S)
        self._gather_s = max(took_s + pause_s, min(SCHEDULE_GATHER_S, took_s / SCHEDULE_SHARE))
        self._planned += len(plan)
        if not plan:
            return False
        # Plan again even after a rejection: that session has changed, and another may fit.
        self._is_changed = True
        outcomes = self._submit(
            [
                TaskAssign(task_id=task_id, session_name=name, allows_for_delivery=True, actor=ACTOR)
                for task_id, name in plan.items()
            ]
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
