"""The projection: the only writer of the PostgreSQL rows that are derived from the log's events.

`project` writes the events after the watermark, exactly once. If events were missed, `reconcile` rewrites the
rows from the whole state. Each runs in one transaction that locks the watermark's row, so concurrent
projectors take turns. `delete_old_tasks`, `delete_old_sessions` and `delete_old_events` implement retention.
"""

from coordination.projection.retention import delete_old_events, delete_old_sessions, delete_old_tasks
from coordination.projection.watermark import (
    WATERMARK_LIVE_S,
    Watermark,
    WriterIdentity,
    database_now,
    read_voters,
    read_watermark,
    reserve_database,
    touch_watermark,
    uncounted_ms,
)
from coordination.projection.writer import (
    CLOCK_REVISION_MIN,
    REVISION_MARGIN,
    ForeignRows,
    Gap,
    cancel_unqueued_dependants,
    project,
    reconcile,
)

__all__ = [
    "CLOCK_REVISION_MIN",
    "REVISION_MARGIN",
    "WATERMARK_LIVE_S",
    "ForeignRows",
    "Gap",
    "Watermark",
    "WriterIdentity",
    "cancel_unqueued_dependants",
    "database_now",
    "delete_old_events",
    "delete_old_sessions",
    "delete_old_tasks",
    "project",
    "read_voters",
    "read_watermark",
    "reconcile",
    "reserve_database",
    "touch_watermark",
    "uncounted_ms",
]
