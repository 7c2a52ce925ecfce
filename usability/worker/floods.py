"""A per-student rate limit on the metrics that detection reads.

The limit is more than a person can produce, and far less than an app stuck in a loop can send. It applies per
metric type, so that a flood of key presses hides neither the student's answers nor a help request. Skipped
metrics are still stored.
"""

import logging
import sys
from collections import defaultdict

from prometheus_client import Counter

from usability.detection.kinds import HELP_REQUEST
from usability.ingest.rows import Series
from usability.ingest.stream import StreamRow

log = logging.getLogger("gaia.detection")

# Half the time without activity after which a student counts as idle.
WINDOW_S = 60.0
# For comparison, a page that reported every single mouse movement would send 3,600.
ROWS_A_WINDOW = 10_000
# No cooldown or budget holds back a request for help. A button in a loop would store an alert for every other row.
HELP_ROWS_A_WINDOW = 120

FLOODS = Counter(
    "gaia_detection_floods_total", "Times a pupil reached the per-minute limit for one metric type"
)


class FloodLimiter:
    """A fixed-window rate limiter, keyed by student and metric type."""

    def __init__(self) -> None:
        # Counts are nested by metric type and then by student. Tuple keys would take several times the
        # memory.
        self._counts: defaultdict[str, dict[str, int]] = defaultdict(dict)
        self._ends_s = float("-inf")
        self.skipped: set[Series] = set()  # the series that are skipped until the window ends

    def advance(self, at_s: float) -> None:
        """Start a new window if the current one has ended. `at_s` is monotonic time."""
        if at_s >= self._ends_s:
            self._ends_s = at_s + WINDOW_S
            self.skipped.clear()
            self._counts.clear()

    def admits(self, row: StreamRow) -> bool:
        """Count a row, and return whether it is within the limit."""
        # Each row has its own copy of the student id. Interning shares one string across all of the student's
        # metric types.
        counts, student_id = self._counts[row.metric_type], sys.intern(row.student_id)
        count = counts[student_id] = counts.get(student_id, 0) + 1
        limit = HELP_ROWS_A_WINDOW if row.metric_type == HELP_REQUEST else ROWS_A_WINDOW
        if count == limit:
            self.skipped.add((student_id, row.metric_type))
            FLOODS.inc()
            about = {"classroom": row.classroom, "app": row.app_name, "metric_type": row.metric_type}
            log.warning("flood_passed_over", extra=about)
        return count <= limit
