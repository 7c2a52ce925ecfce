"""The deletion of rows that are past their retention period."""

from collections.abc import Sequence
from datetime import datetime, timedelta

from coordination.node.duties.leading import Status, leads
from coordination.node.replica import Replica
from coordination.projection import database_now, delete_old_events, delete_old_sessions, delete_old_tasks
from gaia_site.clock import is_clock_trusted
from gaia_site.database.retention import run_each

FORGET_PAUSE_S = 2.0
FORGET_REST_S = 60.0
FORGET_TASKS_MAX = 500
"""The most tasks deleted per step, which blocks the projection for about 0.1 s.

That makes 15,000 a minute, above the 10,000 that SPEC 3.2 expects of one machine.
"""
FORGET_SESSIONS_MAX = 200
FORGET_EVENTS_MAX = 5_000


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
        deletions = (
            lambda: delete_old_tasks(before, FORGET_TASKS_MAX),
            lambda: delete_old_sessions(before, FORGET_SESSIONS_MAX, self._forgotten),
            lambda: delete_old_events(before, FORGET_EVENTS_MAX),
        )
        return sum(run_each(deletions))

    def _forgotten(self, session_names: Sequence[str]) -> list[str]:
        return self._replica.read(
            lambda state: [name for name in session_names if state.session_named(name) is None]
        )
