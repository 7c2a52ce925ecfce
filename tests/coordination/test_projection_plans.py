"""Query plans of the projection: it reads only the relevant rows, even with misleading table statistics."""

import uuid

import pytest
from django.db import connection

from coordination.machine.events import Recorded, SessionRenewed, TaskClaimed, TaskCompleted
from coordination.machine.kinds import Health
from coordination.models import ClaudeSession, DistributedTask, TaskResult
from coordination.projection import database_now, delete_old_events, delete_old_sessions, delete_old_tasks
from coordination.projection.watermark import WriterIdentity
from coordination.projection.writer import _write_in_parts, reconcile
from tests.coordination import rows
from tests.coordination.histories import History
from tests.plans import UNTIL_A_PLAN_IS_KEPT, execute, most_read, use_scratch_table

pytestmark = pytest.mark.django_db

SESSIONS = "coordination_claudesession"


def tasks(count: int, status: str) -> None:
    execute(
        "INSERT INTO coordination_distributedtask (id, idempotency_key, body_digest, task_type, task_data,"
        " required_capabilities, status, claim_token, enqueued_revision, updated_at, completed_at)"
        " SELECT gen_random_uuid(), gen_random_uuid(), '', 't', '{}', '[]', %s, 1, 1, %s, %s"
        " FROM generate_series(1, %s)",
        status,
        rows.NOW,
        None if status == "pending" else rows.NOW,
        count,
    )


def sessions(count: int) -> None:
    execute(
        "INSERT INTO coordination_claudesession (id, session_name, tier, provider, capabilities, time_windows, metadata)"
        " SELECT ('f' || lpad(n::text, 31, '0'))::uuid, 'left-' || n, 'worker', 'claude', '[]', '[]', '{}'"
        " FROM generate_series(1, %s) n",
        count,
    )


def hand_in_all() -> None:
    execute(
        "INSERT INTO coordination_taskresult (task_id, claim_token, owner, result)"
        " SELECT id, 1, '1', to_jsonb(repeat('x', 500)) FROM coordination_distributedtask"
    )


def take_results(task_id: uuid.UUID) -> None:
    done = TaskCompleted(
        task_id=str(task_id),
        session_id="s",
        session_name="s",
        claim_token=1,
        attempt=1,
        retry_count=0,
        lesson_id="",
        duration_ms=0,
    )
    with connection.cursor() as cursor:
        _write_in_parts(
            cursor, [Recorded(revision=2, sequence=0, stamp_ms=0, clock_ms=0, event=done)], offset_ms=0
        )


def claim(task_id: uuid.UUID, session_name: str) -> None:
    claimed = TaskClaimed(
        task_id=str(task_id),
        session_id="s",
        session_name=session_name,
        claim_token=1,
        attempt=1,
        expires_ms=1,
        deadline_ms=0,
        lesson_id="",
        pushed=False,
    )
    with connection.cursor() as cursor:
        _write_in_parts(
            cursor, [Recorded(revision=2, sequence=0, stamp_ms=0, clock_ms=0, event=claimed)], offset_ms=0
        )
    connection.check_constraints()  # as the commit would


def test_claim_does_not_scan_sessions_with_a_plan_cached_while_they_were_few():
    first = rows.session()
    tasks(100, "pending")
    execute("ANALYZE coordination_claudesession")
    execute("SET LOCAL plan_cache_mode = force_generic_plan")
    task_ids = iter(DistributedTask.objects.values_list("pk", flat=True))
    for _ in range(UNTIL_A_PLAN_IS_KEPT):
        claim(next(task_ids), first.session_name)
    sessions(1_000)

    assert most_read(SESSIONS, lambda: claim(next(task_ids), "left-1000")) < 10


def test_result_lookup_avoids_a_scan_with_a_plan_cached_on_an_empty_table():
    execute("TRUNCATE coordination_taskresult")
    tasks(2_000, "completed")
    execute("ANALYZE coordination_taskresult, coordination_distributedtask")
    execute("SET LOCAL plan_cache_mode = force_generic_plan")
    task_ids = iter(DistributedTask.objects.values_list("pk", flat=True))
    for _ in range(UNTIL_A_PLAN_IS_KEPT):
        take_results(next(task_ids))
    hand_in_all()

    assert most_read("coordination_taskresult", lambda: take_results(next(task_ids))) < 10


def test_completion_updates_its_task_row_once():
    tasks(1, "in_progress")
    hand_in_all()
    updates = "SELECT pg_stat_get_xact_tuples_updated('coordination_distributedtask'::regclass)"

    with connection.cursor() as cursor:
        (before,) = cursor.execute(updates).fetchone()
        take_results(DistributedTask.objects.get().pk)

        assert cursor.execute(updates).fetchone() == (before + 1,)
    assert DistributedTask.objects.get(status="completed").result


def test_heartbeat_changes_no_index():
    use_scratch_table(SESSIONS)  # whose only page has room for a second version of the row
    session = rows.session()
    renewed = SessionRenewed(
        session_id="s",
        session_name=session.session_name,
        lease_expires_ms=30_000,
        health=Health.HEALTHY,
        load_milli=500,
        delivered=0,
    )

    with connection.cursor() as cursor:
        _write_in_parts(
            cursor, [Recorded(revision=2, sequence=0, stamp_ms=0, clock_ms=0, event=renewed)], offset_ms=0
        )

        cursor.execute("SELECT pg_stat_get_xact_tuples_hot_updated(%s::regclass)", [SESSIONS])
        assert cursor.fetchone() == (1,)


def test_session_queries_skip_the_sessions_that_left_recently():
    sessions(5_000)
    ClaudeSession.objects.update(status="offline", last_heartbeat=rows.minutes(2))
    rows.session()
    old = rows.session(status="offline", last_heartbeat=rows.minutes(0))
    execute(f"ANALYZE {SESSIONS}")

    assert most_read(SESSIONS, lambda: list(ClaudeSession.objects.active(rows.NOW))) < 10
    assert most_read(SESSIONS, lambda: delete_old_sessions(rows.minutes(1), 5, list)) < 10
    assert not ClaudeSession.objects.filter(pk=old.pk).exists()


def test_result_lookup_avoids_a_scan_when_statistics_say_the_table_is_empty():
    tasks(2_000, "completed")
    hand_in_all()
    TaskResult.objects.all().delete()
    execute("ANALYZE coordination_taskresult, coordination_distributedtask")
    hand_in_all()
    task_ids = iter(DistributedTask.objects.values_list("pk", flat=True))

    assert most_read("coordination_taskresult", lambda: take_results(next(task_ids))) < 10
    assert DistributedTask.objects.filter(result__isnull=False).exists()


def test_owner_lookup_for_a_new_session_does_not_scan_old_sessions():
    busy = rows.session()
    sessions(1_000)
    tasks(1_000, "completed")
    execute(
        "INSERT INTO coordination_taskattempt (id, task_id, session_id, attempt_number, claim_token, started_at)"
        " SELECT id, id, %s, 1, 1, now() FROM coordination_distributedtask",
        busy.pk,
    )
    execute("ANALYZE coordination_claudesession, coordination_taskattempt")
    task = rows.task(claim_token=1)
    rows.attempt(task, claim_token=1, session=rows.session(id=uuid.UUID("f" * 32)))

    def complete() -> None:
        TaskResult.objects.create(task=task, claim_token=1, owner="1", result="done")
        take_results(task.pk)

    assert most_read(SESSIONS, complete) < 10
    assert DistributedTask.objects.get(pk=task.pk).result == "done"


def test_reconcile_ends_a_running_attempt_without_reading_the_finished_ones():
    execute("DELETE FROM coordination_projectionstate")  # an earlier test's node may have committed one
    tasks(5_000, "completed")
    execute(
        "INSERT INTO coordination_taskattempt (id, task_id, attempt_number, claim_token, started_at, outcome)"
        " SELECT id, id, 1, 1, now(), 'completed' FROM coordination_distributedtask"
    )
    execute("ANALYZE coordination_distributedtask, coordination_taskattempt")
    attempt, history = rows.attempt(rows.task(status="in_progress", claim_token=1), claim_token=1), History()
    history.tick(1)
    writer = WriterIdentity(node_id="n1", cluster_id="c1", term=1)

    read = most_read("coordination_taskattempt", lambda: reconcile(history.state, writer), times=1)

    attempt.refresh_from_db()
    assert attempt.outcome == "expired"
    assert read < 10


def test_retention_does_not_scan_dependencies_with_stale_statistics():
    tasks(2_000, "completed")
    execute("ANALYZE coordination_distributedtask")
    tasks(2_000, "pending")
    execute(
        "INSERT INTO coordination_distributedtask_depends_on (from_distributedtask_id, to_distributedtask_id)"
        " SELECT id, lag(id, 1, id) OVER () FROM coordination_distributedtask WHERE status = 'pending'"
    )
    execute("ANALYZE coordination_distributedtask_depends_on")

    read = most_read("coordination_distributedtask_depends_on", lambda: delete_old_tasks(rows.minutes(1), 5))

    assert read < 100
    assert DistributedTask.objects.filter(status="completed").count() < 2_000


def test_event_retention_avoids_a_scan_when_the_statistics_know_only_deleted_events():
    table = "coordination_coordinationevent"
    add = (
        f"INSERT INTO {table} (raft_index, sequence, kind, occurred_at)"
        " SELECT %s + n, 0, 'task_queued', now() - interval '1 day' FROM generate_series(1, 5000) n"
    )
    use_scratch_table(table)
    execute(add, 0)
    execute(f"ANALYZE {table}")
    execute(f"DELETE FROM {table}")
    execute(add, 5_000)

    def forget() -> None:
        assert delete_old_events(database_now(), 10) == 10

    assert most_read(table, forget) < 100
