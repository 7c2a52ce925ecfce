"""Database queries, indexes and constraints for tasks."""

import uuid

import pytest
from django.db import IntegrityError, connection, transaction

from coordination import selectors
from coordination.models import CoordinationEvent, DistributedTask, TaskAttempt
from tests.coordination import rows
from tests.coordination.rows import NOW, minutes
from tests.plans import execute

pytestmark = pytest.mark.django_db


@pytest.mark.operation(25)
def test_task_by_id_returns_the_task_or_raises():
    wanted = rows.task()

    assert DistributedTask.objects.by_id(wanted.pk) == wanted
    with pytest.raises(DistributedTask.DoesNotExist):
        DistributedTask.objects.by_id(uuid.uuid4())


@pytest.mark.operation(37)
def test_by_idempotency_key_returns_the_task_or_raises():
    wanted = rows.task(idempotency_key="once")

    assert DistributedTask.objects.by_idempotency_key("once") == wanted
    with pytest.raises(DistributedTask.DoesNotExist):
        DistributedTask.objects.by_idempotency_key("twice")


@pytest.mark.operation(26)
def test_tasks_are_listed_newest_first():
    old, new = rows.task(created_at=NOW), rows.task(created_at=minutes(1))

    assert list(DistributedTask.objects.listed()) == [new, old]


@pytest.mark.operation(27)
def test_task_with_status_filters_and_rejects_an_unknown_status():
    failed = rows.task(status="failed")
    rows.task()

    assert list(DistributedTask.objects.with_status("failed")) == [failed]
    with pytest.raises(ValueError, match="lost"):
        DistributedTask.objects.with_status("lost")


@pytest.mark.operation(28)
def test_pending_returns_claimable_tasks_by_priority_then_age():
    done, open_ = rows.task(status="completed"), rows.task(status="failed")
    late = rows.task(created_at=minutes(2))
    urgent = rows.task(priority=5, created_at=minutes(3))
    ready = rows.task(created_at=minutes(1))
    ready.depends_on.add(done)
    rows.task(run_after=minutes(60))
    rows.task().depends_on.add(open_)

    assert list(DistributedTask.objects.pending(10, minutes(5))) == [urgent, ready, late]
    assert list(DistributedTask.objects.pending(1, minutes(5))) == [urgent]
    with pytest.raises(ValueError, match="limit"):
        DistributedTask.objects.pending(0)


@pytest.mark.operation(29)
def test_for_lesson_returns_only_that_lessons_tasks():
    lesson = rows.lesson()
    of_it = rows.task(lesson=lesson)
    rows.task()

    assert list(DistributedTask.objects.for_lesson(lesson.pk)) == [of_it]


@pytest.mark.operation(30)
def test_for_session_returns_only_that_sessions_live_claims():
    session = rows.session()
    claimed = rows.claimed_task(session)
    rows.claimed_task(rows.session())
    rows.task(status="completed", claimed_by=session)

    assert list(DistributedTask.objects.for_session(session.pk)) == [claimed]


@pytest.mark.operation(38)
def test_release_expired_claims_counts_a_retry_and_skips_finished_tasks():
    session = rows.session()
    lost = rows.claimed_task(session, claim_expires_at=minutes(-5))
    spent = rows.claimed_task(session, claim_expires_at=minutes(-5), retry_count=3)
    live = rows.claimed_task(session)
    done = rows.task(status="completed")
    attempts = [rows.attempt(lost), rows.attempt(live)]

    assert DistributedTask.objects.release_expired_claims(NOW) == 2
    for row in (lost, spent, live, done, *attempts):
        row.refresh_from_db()
    assert (lost.status, lost.retry_count, lost.claimed_by, lost.claim_expires_at) == (
        "pending",
        1,
        None,
        None,
    )
    assert spent.retry_count == 3
    assert (live.status, done.status) == ("assigned", "completed")
    assert [attempt.outcome for attempt in attempts] == ["expired", "running"]


def test_pending_queue_order_uses_its_index():
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL enable_seqscan = off")
        cursor.execute("SET LOCAL enable_sort = off")  # it still sorts if no index has the order
        # Cheaper still on a table analysed as empty.
        cursor.execute("SET LOCAL enable_incremental_sort = off")
        cursor.execute(
            "EXPLAIN SELECT id FROM coordination_distributedtask WHERE status = 'pending'"
            " ORDER BY priority DESC, created_at, id LIMIT 10"
        )
        plan = "\n".join(line for (line,) in cursor.fetchall())

    assert "task_pending_order" in plan
    assert "Sort" not in plan


def test_fleet_summary_omits_completed_and_cancelled_tasks():
    """It is requested every three seconds, and there may be millions of those tasks."""
    for status in ("completed", "cancelled", "failed", "pending"):
        rows.task(status=status)

    assert selectors.fleet().tasks_by_status.keys() == {"failed", "pending"}


@pytest.mark.parametrize(
    ("rows_in_order", "index"),
    [
        (DistributedTask.objects.order_by("-created_at", "-id"), "task_listing"),
        (DistributedTask.objects.order_by("priority", "id"), "task_by_priority"),
        (DistributedTask.objects.order_by("updated_at", "id"), "task_by_change"),
        (TaskAttempt.objects.order_by("-started_at", "-id"), "attempt_listing"),
    ],
)
def test_each_list_ordering_uses_its_index(rows_in_order, index):
    """With 90 days of tasks, sorting the list for every page takes seconds."""
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL enable_seqscan = off")
        plan = rows_in_order[:100].explain()

    assert index in plan
    assert "Sort" not in plan


def test_events_by_actor_use_their_index():
    """The primary key has this order too, so without these rows other tests would decide the plan."""
    execute(
        "INSERT INTO coordination_coordinationevent (raft_index, sequence, kind, subject, actor, data, occurred_at)"
        " SELECT n, 0, 'k', 's', 'key:' || mod(n, 100), '{}', now() FROM generate_series(1, 20000) n"
    )
    execute("ANALYZE coordination_coordinationevent")
    execute("SET LOCAL enable_sort = off")

    plan = CoordinationEvent.objects.filter(actor="admin:rosa").order_by("-raft_index")[:100].explain()

    assert "event_by_actor" in plan
    assert "Sort" not in plan


@pytest.mark.parametrize(
    "values",
    [
        {"status": "lost"},
        {"retry_count": 4, "max_retries": 3},
        {"progress": 101.0},
        {"required_tier": "boss"},
        {"status": "completed", "claim_expires_at": NOW},
    ],
    ids=str,
)
def test_database_rejects_an_invalid_task(values):
    with pytest.raises(IntegrityError), transaction.atomic():
        rows.task(**values)


def test_idempotency_key_is_unique_across_tasks():
    rows.task(idempotency_key="once")

    with pytest.raises(IntegrityError), transaction.atomic():
        rows.task(idempotency_key="once")


def test_claim_is_expired_exactly_at_its_expiry_time():
    session = rows.session()

    assert rows.claimed_task(session, claim_expires_at=NOW).is_expired(NOW)
    assert not rows.claimed_task(session, claim_expires_at=minutes(1)).is_expired(NOW)
    assert not rows.task().is_expired(NOW)
