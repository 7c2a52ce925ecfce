"""The feeder, which queues stored tasks that have not reached the state machine."""

import logging
from collections import Counter
from collections.abc import Mapping
from uuid import UUID

from coordination.machine.commands import TaskCancel
from coordination.machine.outcomes import Accepted, Rejected
from coordination.machine.rules.tasks import QUEUE_IS_FULL
from coordination.models import DistributedTask, FeedPosition
from coordination.node import meters
from coordination.node.duties.leading import ACTOR, Status, Submit, leads
from coordination.node.replica import Replica
from coordination.offers import cancelled_among, dependencies_of, offer_of
from coordination.projection import read_watermark
from gaia_site.database.plans import without_prepared_statements

log = logging.getLogger("gaia.node")

FEED_ROWS_MAX = 1_000
FEED_PAUSE_S = 1.0


class FeedDuty:
    """The duty that enqueues pending task rows that the state machine does not know.

    Such rows remain after a crash between storing a row and submitting its command, when the queue was full,
    or when a dependency was not known yet. The duty pages through all of them before it starts over, because
    the rejected rows may be many, and may depend on a row in a later page.
    """

    def __init__(self, replica: Replica, status: Status, submit: Submit) -> None:
        self._replica = replica
        self._status = status
        self._submit = submit
        self._enqueued: dict[str, int] = {}
        self._last: FeedPosition | None = None  # the end of the previous page

    def step(self) -> bool:
        """Offer up to FEED_ROWS_MAX rows. Return True if there may be more to offer right away."""
        if not leads(self._status()):
            return False
        seen_revision = read_watermark().revision  # must be read before the rows
        self._cancel_deleted(seen_revision)
        # A cached generic plan cannot use the index dedicated to these rows, and would scan all pending
        # tasks.
        with without_prepared_statements():
            unqueued = DistributedTask.objects.unknown_to_machine(FEED_ROWS_MAX, after=self._last)
            page = list(unqueued.values_list("priority", "created_at", "id"))
            rows = self._rows_to_offer([task_id for _, _, task_id in page])
        self._last = None
        outcomes: list[Accepted | Rejected] = []
        if rows:
            dependencies = dependencies_of({row.pk for row in rows})
            if cancelled_among(dependencies):
                return True  # some of these rows were just cancelled, so read them again
            outcomes = self._offer(rows, dependencies, seen_revision)
        new = {
            str(row.pk): outcome.revision
            for row, outcome in zip(rows, outcomes, strict=True)
            if isinstance(outcome, Accepted) and not getattr(outcome.value, "known", False)
        }
        self._enqueued |= new
        is_full = any(isinstance(one, Rejected) and one.detail.endswith(QUEUE_IS_FULL) for one in outcomes)
        if len(page) == FEED_ROWS_MAX and not is_full:
            self._last = page[-1]  # if the queue is full, start over, so that the oldest rows get in first
        return len(new) == FEED_ROWS_MAX

    def _rows_to_offer(self, task_ids: list[UUID]) -> list[DistributedTask]:
        """Load the rows of those tasks that the state machine does not have, in order.

        Under load, nearly every row that looks unqueued is queued already and only waits for the projection.
        """
        with self._replica.reading() as state:
            missing = [pk for pk in task_ids if str(pk) not in state.tasks and str(pk) not in state.finals]
        if not missing:
            return []
        rows = DistributedTask.objects.filter(pk__in=missing).select_related("target_session")
        return list(rows.defer("task_data", "target_session__metadata").unknown_to_machine(FEED_ROWS_MAX))

    def _offer(
        self,
        rows: list[DistributedTask],
        dependencies: Mapping[UUID, list[tuple[UUID, str]]],
        seen_revision: int,
    ) -> list[Accepted | Rejected]:
        offers = [
            offer_of(
                row,
                dependencies[row.pk],
                request_id=b"",
                actor=row.created_by or ACTOR,
                seen_revision=max(1, seen_revision),  # 0 would mean a newly generated id
            )
            for row in rows
        ]
        outcomes = self._submit(offers)
        counts = Counter("taken" if isinstance(one, Accepted) else one.code.value for one in outcomes)
        for label, count in counts.items():
            meters.TASKS_FED.labels(label).inc(count)
        if counts["taken"] < len(rows):  # log one summary: the same thousand rows may be refused every second
            log.info("offers_refused", extra=dict(counts))
        return outcomes

    def _cancel_deleted(self, seen_revision: int) -> None:
        """Cancel the tasks whose rows were deleted between being read and being offered."""
        projected = {task_id for task_id, revision in self._enqueued.items() if revision <= seen_revision}
        if not projected:
            return
        existing = DistributedTask.objects.filter(pk__in=projected).values_list("pk", flat=True)
        gone = projected - {str(task_id) for task_id in existing}
        if gone:
            self._submit([TaskCancel(task_id=task_id, actor=ACTOR, reason="deleted") for task_id in gone])
        self._enqueued = {task_id: at for task_id, at in self._enqueued.items() if task_id not in projected}
