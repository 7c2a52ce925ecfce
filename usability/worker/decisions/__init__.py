"""Persistence of detection's decisions as events and numbered alerts, for many classrooms in one transaction.

Writing is idempotent, because a worker that takes over repeats the decisions made around the time its
predecessor stopped.

`batch` reads the affected `rows` together and passes each decision to `episodes` or `class_cards`. Those change
the state of `alerts` and their `details` in memory, and the rows are then stored together.
"""

from usability.worker.decisions.batch import write
from usability.worker.decisions.kinds import EpisodeDecision, WritableDecision, alert_id_of
from usability.worker.decisions.reconciliation import reconcile

__all__ = ["EpisodeDecision", "WritableDecision", "alert_id_of", "reconcile", "write"]
