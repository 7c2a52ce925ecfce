"""The only writer of projected rows: events of the log become rows of PostgreSQL, exactly once.

`project` takes the events that follow the watermark, `reconcile` rewrites the rows from a whole state where
events were missed. Either is one transaction that holds the watermark's row, so two projectors take turns.
`delete_old_tasks`, `delete_old_sessions` and `delete_old_events` take out what is no longer kept.
"""

from coordination.projection.retention import delete_old_events, delete_old_sessions, delete_old_tasks
from coordination.projection.writer import (
    REVISION_MARGIN,
    Author,
    Behind,
    Gap,
    Watermark,
    cancel_unqueued_dependants,
    database_now,
    project,
    read_watermark,
    reconcile,
    show_life,
    uncounted_ms,
)

__all__ = [
    "REVISION_MARGIN",
    "Author",
    "Behind",
    "Gap",
    "Watermark",
    "cancel_unqueued_dependants",
    "database_now",
    "delete_old_events",
    "delete_old_sessions",
    "delete_old_tasks",
    "project",
    "read_watermark",
    "reconcile",
    "show_life",
    "uncounted_ms",
]
