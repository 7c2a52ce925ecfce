"""The feeder, which queues stored tasks that have not reached the state machine."""

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from coordination.machine.commands import TaskCancel, TaskEnqueue, TaskSpec
from coordination.machine.policy import Policy
from coordination.models import DistributedTask
from coordination.node.duties.feed import FeedDuty
from tests.coordination.duties import Log, begun, status
from tests.plans import execute, most_read


@pytest.mark.django_db
def test_rejected_rows_do_not_block_the_feeder_from_later_ones(monkeypatch):
    """Many urgent tasks stored during an outage may depend on a less urgent one, and must not wait forever."""
    monkeypatch.setattr("coordination.node.duties.feed.FEED_ROWS_MAX", 2)
    log = Log()
    begun(log)
    first = DistributedTask.objects.create(idempotency_key="first", task_type="x")
    for number in range(4):
        urgent = DistributedTask.objects.create(idempotency_key=f"{number}", task_type="x", priority=1)
        urgent.depends_on.add(first)
    duty = FeedDuty(log.replica, status, log.submit)

    for _ in range(6):  # two passes over three pages
        duty.step()

    assert log.replica.read(lambda state: len(state.tasks)) == 5


@pytest.mark.django_db
def test_feeder_does_not_read_task_payloads():
    """While the queue is full, the feeder reads the same thousand rows every second, each up to 256 KiB."""
    stored("waits")
    log = Log()

    with CaptureQueriesContext(connection) as queries:
        FeedDuty(log.replica, status, log.submit).step()

    assert not [query for query in queries if "task_data" in query["sql"]]


@pytest.mark.django_db
def test_feeder_does_not_scan_a_table_that_grew_after_its_plan_was_cached():
    log = Log()
    table, duty = DistributedTask._meta.db_table, FeedDuty(log.replica, status, log.submit)
    DistributedTask.objects.create(
        idempotency_key="done", task_type="x", status="completed", enqueued_revision=1
    )
    execute(f"ANALYZE {table}")  # replace the statistics that other tests left
    most_read(table, duty.step)
    DistributedTask.objects.bulk_create(
        DistributedTask(idempotency_key=f"{number}", task_type="x", enqueued_revision=1)
        for number in range(2_000)
    )

    assert most_read(table, duty.step) < 10


def stored(key: str, *needs: DistributedTask) -> DistributedTask:
    """Store an unqueued task with a lower priority than all earlier ones."""
    priority = -DistributedTask.objects.count()
    row = DistributedTask.objects.create(idempotency_key=key, task_type="x", priority=priority)
    row.depends_on.add(*needs)
    return row


@pytest.mark.django_db
def test_exceeding_the_dependant_limit_does_not_block_the_feeder(monkeypatch):
    """If that rejection were taken for a full queue, the feeder would never get past their page."""
    monkeypatch.setattr("coordination.node.duties.feed.FEED_ROWS_MAX", 2)
    log = Log(Policy(max_dependents=1))
    gate = stored("gate")
    for number in range(4):
        stored(f"{number}", gate)
    later = stored("later")
    duty = FeedDuty(log.replica, status, log.submit)

    for _ in range(3):
        duty.step()

    assert log.replica.read(lambda state: str(later.pk) in state.tasks)


@pytest.mark.django_db
def test_feeder_retries_its_first_page_while_the_queue_is_full(monkeypatch):
    monkeypatch.setattr("coordination.node.duties.feed.FEED_ROWS_MAX", 2)
    log = Log(Policy(max_tasks=1))
    waiting = [str(stored(f"{number}").pk) for number in range(4)]
    duty = FeedDuty(log.replica, status, log.submit)

    for _ in range(2):
        duty.step()

    assert [command.task_id for command in log.commands] == [waiting[0], waiting[1], waiting[1]]


@pytest.mark.django_db
def test_feeder_passes_over_tasks_that_only_wait_for_the_projection(monkeypatch):
    """Offering them again would add work just when the projection is behind."""
    monkeypatch.setattr("coordination.node.duties.feed.FEED_ROWS_MAX", 2)
    log = Log()
    queued, finished, missed = (str(stored(key).pk) for key in ("queued", "finished", "missed"))
    log.submit([TaskEnqueue(task_id=task_id, spec=TaskSpec(task_type="x")) for task_id in (queued, finished)])
    log.submit([TaskCancel(task_id=finished)])
    log.commands.clear()
    duty = FeedDuty(log.replica, status, log.submit)

    for _ in range(2):
        duty.step()

    assert [command.task_id for command in log.commands] == [missed]
