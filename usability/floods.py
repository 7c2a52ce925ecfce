"""How much of one pupil detection reads: more than a person can do, and far less than an app in a loop can send.

Counted by metric type, so that a flood of key presses hides neither that pupil's answers nor a request for help.
What is passed over stays stored.
"""

import logging
import sys
from collections import defaultdict

from prometheus_client import Counter

from usability.ingest.rows import Series
from usability.ingest.stream import StreamRow

log = logging.getLogger("gaia.detection")

# Half of the silence after which a pupil counts as idle.
WINDOW_S = 60.0
# A page that told each movement of the mouse by itself would send 3,600.
ROWS_A_WINDOW = 10_000

FLOODS = Counter(
    "gaia_detection_floods_total", "Minutes in which one pupil sent more of one type than is read"
)


class Floods:
    """Counts rows in fixed windows."""

    def __init__(self) -> None:
        # They go by metric type, then by pupil: a pair of strings for each key would take several times the memory.
        self._counts: defaultdict[str, dict[str, int]] = defaultdict(dict)
        self._ends_s = float("-inf")
        self.passed_over: set[Series] = set()  # until the window ends

    def pass_time(self, at_s: float) -> None:
        """Begin the next window if it is time, by a monotonic clock."""
        if at_s >= self._ends_s:
            self._ends_s = at_s + WINDOW_S
            self.passed_over.clear()
            self._counts.clear()

    def admits(self, row: StreamRow) -> bool:
        """Count a row; whether it is to be read."""
        # Each row brings a string of its own, and one is enough for all of a pupil's types.
        counts, student_id = self._counts[row.metric_type], sys.intern(row.student_id)
        count = counts[student_id] = counts.get(student_id, 0) + 1
        if count == ROWS_A_WINDOW:
            self.passed_over.add((student_id, row.metric_type))
            FLOODS.inc()
            about = {"classroom": row.classroom, "app": row.app_name, "metric_type": row.metric_type}
            log.warning("flood_passed_over", extra=about)
        return count <= ROWS_A_WINDOW
