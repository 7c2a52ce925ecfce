"""The time that one step of a worker may spend on folding, and on writing the decisions.

A worker renews its leases between steps. Without this limit, a slice that outlasted the lease would be fenced, and
each successor would repeat it in turn.
"""

from collections.abc import Callable

from usability.detection.classroom import MustPause
from usability.worker import limits


class StepTime:
    """The time left in a step that folds up to `room_count` rooms."""

    def __init__(self, monotonic_s: Callable[[], float], room_count: int) -> None:
        self._monotonic_s = monotonic_s
        self._ends_s = monotonic_s() + limits.STEP_S
        self._least_s = limits.LAST_ROOMS_S / max(1, room_count)

    def for_room(self) -> MustPause:
        """Return the limit for a room whose fold begins now."""
        monotonic_s = self._monotonic_s
        at_s = monotonic_s()
        ends_s = at_s + min(limits.ROOM_S, max(self._least_s, self._ends_s - at_s))
        return lambda decisions: monotonic_s() + decisions * limits.DECISION_S >= ends_s

    def reserve_for(self, decisions: int) -> None:
        """Set aside the time for writing this many decisions."""
        self._ends_s -= decisions * limits.DECISION_S
