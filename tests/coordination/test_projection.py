"""The projection: each event is written exactly once, and the rows match the state machine's state."""

import random
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from django.db import Error, connection, connections, transaction
from django.utils import timezone
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from coordination.machine.codec import decode_snapshot
from coordination.machine.commands import (
    AffinitySet,
    LessonArchive,
    LessonDelete,
    LockAcquire,
    LockRenew,
    RevisionRaise,
    SessionDeregister,
    SessionFailure,
    SessionHeartbeat,
    SessionRegister,
    SessionTransition,
    SessionUpdate,
    StampCorrect,
    TaskCancel,
    TaskClaim,
    TaskComplete,
    TaskDelete,
    TaskEnqueue,
    TaskFail,
    TaskRenew,
    TaskRetry,
    TaskSpec,
    TaskStart,
)
from coordination.machine.events import LessonDeleted
from coordination.machine.kinds import SessionStatus, Tier
from coordination.machine.policy import Policy
from coordination.machine.state import State, state_of, wall_ms
from coordination.models import (
    ClaudeSession,
    CoordinationEvent,
    DistributedLock,
    DistributedTask,
    Lesson,
    ProjectionState,
    SessionAffinity,
    TaskAttempt,
    TaskResult,
)
from coordination.projection import (
    ForeignRows,
    Gap,
    WriterIdentity,
    changes,
    project,
    read_watermark,
    reconcile,
    reserve_database,
    watermark,
    writer,
)
from tests.cluster import without_shared_node
from tests.coordination.duties import rows_of_another
from tests.coordination.histories import BASE_MS, LESSONS, NAMES, TASKS, History
from tests.locks import run_concurrently

pytestmark = pytest.mark.django_db

US = WriterIdentity(node_id="n1", cluster_id="c1", term=1)
OTHERS = WriterIdentity(node_id="n1", cluster_id="c2", term=1)


@pytest.fixture(autouse=True)
def _nothing_is_shown_yet(request, db):
    """Remove the watermark for the test, and restore it afterwards.

    Tests with a running node commit their projection, and that node must continue from its own watermark.
    """
    commits = request.node.get_closest_marker("django_db").kwargs.get("transaction")
    with without_shared_node() if commits else nullcontext():
        shown = list(ProjectionState.objects.all())
        ProjectionState.objects.all().delete()
        yield
        ProjectionState.objects.all().delete()
        ProjectionState.objects.bulk_create(shown)


def base_rows(without: set[str] = frozenset()) -> None:
    """Create the task and lesson rows, which exist before any event."""
    Lesson.objects.bulk_create(
        Lesson(pk=uuid.UUID(lesson_id), title="x") for lesson_id in LESSONS if lesson_id not in without
    )
    DistributedTask.objects.bulk_create(
        DistributedTask(pk=uuid.UUID(task_id), idempotency_key=task_id, task_type="t") for task_id in TASKS
    )


def copy_of(state: State, history: History) -> State:
    return state_of(decode_snapshot(history.machine.snapshot()))


def shown(state: State) -> dict[str, Any]:
    """Return the projected rows of everything that `state` holds."""
    session_names = [session.session_name for session in state.sessions.values()]
    sessions = ClaudeSession.objects.filter(session_name__in=session_names)
    tasks = DistributedTask.objects.filter(pk__in=list(state.tasks))
    return {
        "sessions": list(
            sessions.order_by("session_name").values(
                "session_name",
                "tier",
                "provider",
                "status",
                "health_status",
                "lesson_id",
                "time_windows",
                "time_window_start",
                "time_window_end",
                "last_heartbeat",
                "consecutive_failures",
                "load",
                "max_concurrent_tasks",
                "current_task_count",
                "capabilities",
                "metadata",
                "accepts_push",
                "lease_token",
                "lease_expires_at",
                "tasks_completed",
                "tasks_failed",
                "avg_task_s",
            )
        ),
        "tasks": list(
            tasks.order_by("id").values(
                "id",
                "status",
                "priority",
                "claimed_by__session_name",
                "claimed_at",
                "claim_expires_at",
                "run_after",
                "retry_count",
                "max_retries",
                "progress",
                "progress_note",
                "error_message",
                "completed_at",
            )
        ),
        "tokens": list(tasks.exclude(status="pending").order_by("id").values_list("id", "claim_token")),
        "finals": list(
            DistributedTask.objects.filter(pk__in=list(state.finals))
            .order_by("id")
            .values_list("id", "status", "claim_expires_at", "claimed_by", "error_message", "completed_at")
        ),
        "running": list(
            TaskAttempt.objects.filter(outcome="running")
            .order_by("task_id")
            .values_list("task_id", "claim_token", "session__session_name", "attempt_number", "started_at")
        ),
        "lessons": list(
            Lesson.objects.filter(pk__in=list(state.lessons))
            .order_by("id")
            .values_list("id", "tasks_total", "tasks_completed", "tasks_failed", "status")
        ),
        "locks": list(DistributedLock.objects.order_by("lock_key").values()),
        "affinities": list(
            SessionAffinity.objects.filter(session__session_name__in=session_names)
            .order_by("session__session_name", "lesson_id")
            .values_list(
                "session__session_name", "lesson_id", "affinity_score", "time_window_start", "last_used"
            )
        ),
    }


def without_stamps(rows: dict[str, Any]) -> dict[str, Any]:
    for lock in rows["locks"]:
        del lock["created_at"], lock["updated_at"]
    return rows


steps = st.lists(st.tuples(st.integers(0, 16), st.integers(0, 7), st.integers(0, 4)), min_size=5, max_size=60)
BUSY = [(0, 0, 2), (0, 1, 2), (2, 0, 0), (2, 1, 0), (3, 0, 2), (5, 0, 1), (4, 0, 1), (6, 0, 4), (9, 1, 1)]


@settings(
    max_examples=40,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(steps=steps, parts=st.integers(1, 9))
@example(steps=BUSY, parts=1)
@example(steps=BUSY, parts=9)
def test_projecting_events_and_reconciling_from_state_give_the_same_rows(steps, parts):
    """project(events, rows) == rows(evolve(state, events)), for any history split into any batches."""
    history = History()
    history.tick(0)
    history.play(steps)
    deleted = {
        recorded.event.lesson_id for recorded in history.events if recorded.event.kind == "lesson_deleted"
    }
    gone = {recorded.event.task_id for recorded in history.events if recorded.event.kind == "task_deleted"}
    with transaction.atomic():
        base_rows()
        revision = history.state.revision
        for part in range(1, parts + 1):
            until = revision * part // parts
            project([recorded for recorded in history.events if recorded.revision <= until], US)
        by_events = without_stamps(shown(history.state))
        assert read_watermark().revision == revision
        transaction.set_rollback(True)
    with transaction.atomic():
        base_rows(without=deleted)
        reconcile(copy_of(history.state, history), US)
        by_state = without_stamps(shown(history.state))
        transaction.set_rollback(True)
    if gone:  # a task that was deleted and enqueued again has no row
        for rows in (by_events, by_state):
            rows["tasks"] = [row for row in rows["tasks"] if str(row["id"]) not in gone]
            for part in ("tokens", "finals", "running"):
                rows[part] = [row for row in rows[part] if str(row[0]) not in gone]

    assert by_events == by_state


def test_reconciling_after_missed_events_matches_projecting_them():
    """These histories are long enough to contain every event type, which the generated ones above seldom do."""
    kinds = set()
    for chance in map(random.Random, (4, 19, 21)):
        history = History()
        history.tick(0)
        with transaction.atomic():
            base_rows()
            for _ in range(10):
                before = history.state.revision
                history.play(
                    [(chance.randrange(17), chance.randrange(8), chance.randrange(5)) for _ in range(20)]
                )
                missed = [recorded.event for recorded in history.after(before)]
                kinds.update(map(type, missed))
                deleted = [one.lesson_id for one in missed if type(one) is LessonDeleted]
                Lesson.objects.filter(pk__in=deleted).delete()  # as `delete_lesson` itself does
                with transaction.atomic():
                    reconcile(copy_of(history.state, history), US)
                    by_state = without_stamps(shown(history.state))
                    transaction.set_rollback(True)

                project(history.events, US)

                assert without_stamps(shown(history.state)) == by_state
            transaction.set_rollback(True)
    assert kinds >= changes._FOLD.keys()


def busy_history(**values: Any) -> History:
    history = History(**values)
    history.tick(0)
    history.play(BUSY)
    return history


def all_rows() -> dict[str, Any]:
    return {
        model.__name__: list(model.objects.order_by("pk").values())
        for model in (ClaudeSession, DistributedTask, TaskAttempt, Lesson, DistributedLock, CoordinationEvent)
    }


def test_attempts_end_on_the_page_where_they_began():
    """Only then is the update heap-only, which spares an entry in each of the table's indexes."""
    base_rows()
    now = timezone.now()
    TaskAttempt.objects.bulk_create(
        TaskAttempt(task_id=TASKS[0], attempt_number=number, claim_token=number, started_at=now)
        for number in range(500)
    )
    heap_only = "SELECT pg_stat_get_xact_tuples_hot_updated('coordination_taskattempt'::regclass)"

    with connection.cursor() as cursor:
        (before,) = cursor.execute(heap_only).fetchone()
        TaskAttempt.objects.update(outcome="completed", ended_at=now, updated_at=now)
        (after,) = cursor.execute(heap_only).fetchone()

    assert after - before >= 450  # a page that earlier tests used may have run out of line pointers


def test_projection_is_idempotent():
    base_rows()
    history = busy_history()
    project(history.events, US)
    before = all_rows()

    assert project(history.events, US) == history.state.revision
    assert project(history.events[:5], US) == history.state.revision

    assert all_rows() == before
    assert CoordinationEvent.objects.count() == sum(one.event.audited for one in history.events)


def test_revision_gap_raises_and_writes_nothing():
    base_rows()
    history = busy_history()
    project([one for one in history.events if one.revision <= 3], US)
    before = all_rows()

    with pytest.raises(Gap) as gap:
        project(history.after(4), US)

    assert gap.value.watermark.revision == 3
    assert all_rows() == before


def claim_of_new_task(history: History) -> int:
    """Have a new session claim the first task, and return the claim token."""
    history.tick(0)
    history.submit(
        SessionRegister(session_id=str(uuid.uuid4()), session_name="ann"),
        TaskEnqueue(task_id=TASKS[0], spec=TaskSpec(task_type="t")),
    )
    history.submit(TaskClaim(session_name="ann", lease_token=history.lease_of("ann")))
    return history.token_of(TASKS[0])


def test_renewal_restores_a_live_claim_that_was_released_in_the_rows_alone():
    base_rows()
    history = History()
    token = claim_of_new_task(history)
    project(history.events, US)
    expires_at = DistributedTask.objects.get(pk=TASKS[0]).claim_expires_at
    assert DistributedTask.objects.release_expired_claims(expires_at, grace_s=0) == 1
    history.submit(TaskRenew(task_id=TASKS[0], claim_token=token))

    assert project(history.events, US) == history.state.revision

    row = DistributedTask.objects.get(pk=TASKS[0])
    assert (row.status, row.claimed_by.session_name, row.claim_expires_at) == ("assigned", "ann", expires_at)


@pytest.mark.parametrize("is_released", [True, False])
def test_renewed_claim_shows_when_it_was_granted(is_released):
    base_rows()
    history = History()
    token = claim_of_new_task(history)
    project(history.events, US)
    claimed = DistributedTask.objects.get(pk=TASKS[0])
    if is_released:
        DistributedTask.objects.release_expired_claims(claimed.claim_expires_at, grace_s=0)
    history.tick(1_000)
    history.submit(TaskRenew(task_id=TASKS[0], claim_token=token))

    project(history.events, US)

    assert DistributedTask.objects.get(pk=TASKS[0]).claimed_at == claimed.claimed_at


def test_claim_that_a_renewal_restored_is_queued_again_if_the_cluster_is_lost():
    base_rows()
    old, new = History(), History()
    token = claim_of_new_task(old)
    project(old.events, US)
    expires_at = DistributedTask.objects.get(pk=TASKS[0]).claim_expires_at
    DistributedTask.objects.release_expired_claims(expires_at, grace_s=0)
    old.submit(TaskRenew(task_id=TASKS[0], claim_token=token))
    project(old.events, US)
    ProjectionState.objects.update(reserved_by=OTHERS.cluster_id)
    new.submit(RevisionRaise(revision=old.state.revision + writer.REVISION_MARGIN))

    reconcile(new.state, OTHERS)

    assert DistributedTask.objects.unqueued().filter(pk=TASKS[0]).exists()


@pytest.mark.parametrize("is_start_projected", [True, False])
def test_renewal_leaves_a_started_task_in_progress(is_start_projected):
    base_rows()
    history = History()
    token = claim_of_new_task(history)
    history.submit(TaskStart(task_id=TASKS[0], claim_token=token))
    if is_start_projected:
        project(history.events, US)
    history.submit(TaskRenew(task_id=TASKS[0], claim_token=token))

    project(history.events, US)

    assert DistributedTask.objects.get(pk=TASKS[0]).status == "in_progress"


def test_reconciling_closes_a_gap_and_records_it_in_the_history():
    base_rows()
    history = busy_history()
    project([one for one in history.events if one.revision <= 3], US)

    assert reconcile(copy_of(history.state, history), US) == history.state.revision

    note = CoordinationEvent.objects.get(kind="projection_reconciled")
    assert note.data == {
        "from_revision": 3,
        "to_revision": history.state.revision,
        "cluster_was_lost": False,
    }
    told = CoordinationEvent.objects.exclude(pk=note.pk).order_by("raft_index", "sequence")
    assert [one.kind for one in told] == [one.event.kind for one in history.events if one.event.audited]
    state = ProjectionState.objects.get()
    assert (state.reconciled_count, state.node_id, state.cluster_id) == (1, "n1", "c1")
    assert reconcile(copy_of(history.state, history), US) == history.state.revision
    assert ProjectionState.objects.get().reconciled_count == 1


def test_task_completed_during_a_gap_is_reconciled_with_its_result():
    base_rows()
    history = busy_history(policy=Policy(claim_ttl_ms=20_000, max_elapsed_ms=60_000))
    claimed_at = next(one.revision for one in history.events if one.event.kind == "task_claimed")
    project([one for one in history.events if one.revision <= claimed_at], US)
    TaskResult.objects.create(task_id=uuid.UUID(TASKS[0]), claim_token=claimed_at, result={"ok": True})
    history.tick(900)

    reconcile(copy_of(history.state, history), US)

    row = DistributedTask.objects.get(pk=TASKS[0])
    assert (row.status, row.result, row.claim_expires_at) == ("completed", {"ok": True}, None)
    assert row.attempts.values_list("outcome", "ended_at").get() == ("completed", row.completed_at)


@pytest.mark.parametrize(("event_ring", "reason"), [(100, "second"), (1, writer.REASON_LOST)])
def test_task_that_ended_again_during_a_gap_does_not_keep_its_first_reason(event_ring, reason):
    base_rows()
    history = busy_history(policy=Policy(event_ring=event_ring))
    history.submit(TaskCancel(task_id=TASKS[1], reason="first"))
    project(history.events, US)
    history.submit(TaskRetry(task_id=TASKS[1], spec=TaskSpec(task_type="t")))
    history.submit(TaskCancel(task_id=TASKS[1], reason="second"))
    history.submit(LockAcquire(lock_key="later", owner_id="o", ttl_ms=1))

    reconcile(history.state, US)

    assert DistributedTask.objects.get(pk=TASKS[1]).error_message == reason


def test_task_that_ended_before_a_gap_keeps_its_reason():
    base_rows()
    history = busy_history(policy=Policy(event_ring=1))
    history.submit(TaskCancel(task_id=TASKS[1], reason="not needed"))
    project(history.events, US)
    history.submit(LockAcquire(lock_key="later", owner_id="o", ttl_ms=1))

    reconcile(history.state, US)

    assert DistributedTask.objects.get(pk=TASKS[1]).error_message == "not needed"


def test_task_that_may_have_finished_during_a_gap_is_marked_failed():
    base_rows()
    history = busy_history(policy=Policy(claim_ttl_ms=20_000, max_elapsed_ms=60_000, remembered_finals=0))
    claimed_at = next(one.revision for one in history.events if one.event.kind == "task_claimed")
    project([one for one in history.events if one.revision <= claimed_at], US)

    reconcile(copy_of(history.state, history), US)

    row = DistributedTask.objects.get(pk=TASKS[0])
    assert row.status == "failed"
    assert "longer than the cluster remembers" in row.error_message


def test_unqueued_task_is_failed_after_a_gap_unless_it_is_recent():
    base_rows()
    history = busy_history(policy=Policy(claim_ttl_ms=20_000, max_elapsed_ms=60_000, remembered_finals=0))
    now = datetime.fromtimestamp(history.state.stamp_ms / 1000, UTC)
    DistributedTask.objects.update(created_at=now)
    DistributedTask.objects.filter(pk=TASKS[0]).update(created_at=now - timedelta(minutes=1))

    reconcile(copy_of(history.state, history), US)

    assert DistributedTask.objects.get(pk=TASKS[0]).status == "failed"
    assert DistributedTask.objects.get(pk=TASKS[5]).status == "pending"


def test_task_completed_and_deleted_during_a_gap_loses_its_row():
    base_rows()
    history = busy_history()
    claimed_at = next(one.revision for one in history.events if one.event.kind == "task_claimed")
    project([one for one in history.events if one.revision <= claimed_at], US)
    history.submit(TaskDelete(task_id=TASKS[0]))

    reconcile(copy_of(history.state, history), US)

    assert not DistributedTask.objects.filter(pk=TASKS[0]).exists()


def test_reconciling_cancels_a_task_deleted_by_an_old_log_but_not_an_unqueued_one():
    base_rows()
    history = busy_history()
    project(history.events, US)
    DistributedTask.objects.update(created_at=datetime.fromtimestamp(BASE_MS / 1000, UTC))
    history.submit(TaskDelete(task_id=TASKS[1]))
    history.state.deleted.clear()  # older logs did not record deletions

    reconcile(history.state, US)

    statuses = [DistributedTask.objects.get(pk=TASKS[number]).status for number in (1, 5)]
    assert statuses == ["cancelled", "pending"]


def test_reconciling_from_a_backup_does_not_cancel_a_completed_task():
    base_rows()
    history = busy_history()
    history.submit(TaskCancel(task_id=TASKS[1]))
    DistributedTask.objects.filter(pk=TASKS[1]).update(status="completed")

    reconcile(copy_of(history.state, history), US)

    assert DistributedTask.objects.get(pk=TASKS[1]).status == "completed"


def test_completed_task_that_a_restored_backup_runs_again_loses_its_old_result():
    base_rows()
    history = busy_history()
    DistributedTask.objects.filter(pk__in=TASKS[:2]).update(status="completed", result={"run": 1})

    reconcile(copy_of(history.state, history), US)

    finished, again = (DistributedTask.objects.get(pk=task_id) for task_id in TASKS[:2])
    assert (finished.status, finished.result) == ("completed", {"run": 1})
    assert again.status != "completed"
    assert again.result is None


def test_restored_claim_does_not_show_the_outcome_that_it_had_after_the_backup():
    base_rows()
    old, new = History(), History()
    token = claim_of_new_task(old)
    new.machine.restore(old.machine.snapshot())
    old.submit(TaskFail(task_id=TASKS[0], claim_token=token, error="after the backup"))
    project(old.events, US)
    ProjectionState.objects.update(reserved_by=OTHERS.cluster_id)
    new.submit(RevisionRaise(revision=old.state.revision + writer.REVISION_MARGIN))

    reconcile(new.state, OTHERS)

    assert TaskAttempt.objects.values_list("outcome", "ended_at", "error").get() == ("running", None, "")


def test_restored_backup_resets_the_rows_of_its_lessons_and_affinities():
    """Or a lesson would show as completed while its tasks run again, and could never be reopened if archived."""
    base_rows()
    old, new = History(), History()
    old.play(BUSY[:5])
    new.machine.restore(old.machine.snapshot())
    project(old.events, US)
    at_backup = shown(new.state)
    old.submit(
        TaskComplete(task_id=TASKS[0], claim_token=old.token_of(TASKS[0])),
        LessonArchive(lesson_id=LESSONS[1]),
        AffinitySet(affinity_id="", session_name="ben", lesson_id=""),
    )
    project(old.events, US)
    ProjectionState.objects.update(reserved_by=OTHERS.cluster_id)
    new.submit(RevisionRaise(revision=old.state.revision + writer.REVISION_MARGIN))

    reconcile(new.state, OTHERS)

    restored = shown(new.state)
    assert (restored["lessons"], restored["affinities"]) == (at_backup["lessons"], at_backup["affinities"])


def test_task_lost_by_a_restore_with_the_same_cluster_id_is_requeued():
    """This happens when one backup is restored twice under the same name."""
    base_rows()
    old, new = busy_history(), History()
    project(old.events, US)
    new.submit(RevisionRaise(revision=old.state.revision + writer.REVISION_MARGIN))

    reconcile(copy_of(new.state, new), US)

    row = DistributedTask.objects.get(pk=TASKS[1])
    assert (row.status, row.enqueued_revision) == ("pending", None)


def test_task_lost_by_a_second_restore_a_minute_later_is_requeued():
    base_rows()
    first_us, new = BASE_MS * 1000, History()
    project(busy_history().events, US)
    ProjectionState.objects.update(revision=first_us)
    new.submit(RevisionRaise(revision=first_us + 60_000_000))

    reconcile(new.state, US)

    row = DistributedTask.objects.get(pk=TASKS[1])
    assert (row.status, row.enqueued_revision) == ("pending", None)


def test_new_cluster_after_total_data_loss_starts_above_the_watermark():
    """Tokens must never decrease, or an old holder could write again."""
    base_rows()
    old = busy_history()
    old.submit(SessionRegister(session_id=str(uuid.uuid4()), session_name="cay"))
    project(old.events, US)
    live = DistributedTask.objects.get(pk=TASKS[1])
    assert live.enqueued_revision is not None
    new = History()
    new.tick(0)
    ProjectionState.objects.update(reserved_by=OTHERS.cluster_id)

    with pytest.raises(Gap):
        project(new.events, OTHERS)
    with pytest.raises(ForeignRows):
        reconcile(copy_of(new.state, new), OTHERS)
    new.submit(RevisionRaise(revision=old.state.revision + 1000))
    reconcile(copy_of(new.state, new), OTHERS)
    new.submit(SessionRegister(session_id=str(uuid.uuid4()), session_name="ann"))
    project(new.events, OTHERS)

    assert set(ClaudeSession.objects.exclude(session_name="ann").values_list("status", flat=True)) == {
        "offline"
    }
    ann = ClaudeSession.objects.get(session_name="ann")
    assert ann.lease_token > old.state.revision + 1000
    row = DistributedTask.objects.get(pk=TASKS[1])
    assert (row.status, row.claimed_by, row.enqueued_revision) == ("pending", None, None)
    assert row in DistributedTask.objects.unknown_to_machine(10)
    assert DistributedTask.objects.get(pk=TASKS[0]).status == "completed"
    assert Lesson.objects.get(pk=LESSONS[0]).tasks_completed == 1
    assert CoordinationEvent.objects.get(kind="projection_reconciled").data["cluster_was_lost"] is True


def history_with_deadlines() -> History:
    base_rows()
    history = History()
    history.play(BUSY[:5])
    history.submit(*[LockAcquire(lock_key="k", owner_id="x", ttl_ms=60_000)] * 2)
    return history


def projected_deadlines(history: History) -> list[datetime]:
    project(history.events, US)
    return [
        ClaudeSession.objects.get(session_name="ann").lease_expires_at,
        DistributedTask.objects.get(pk=TASKS[0]).claim_expires_at,
        DistributedLock.objects.get(pk="k").expires_at,
    ]


def test_new_term_extends_projected_leases_claims_and_locks():
    history = history_with_deadlines()
    before = projected_deadlines(history)

    history.tick(0, term=9)

    lease = timedelta(milliseconds=history.state.policy.lease_ms)
    assert projected_deadlines(history) == [one + lease for one in before]


@pytest.mark.parametrize("write_before", [None, project, reconcile])
@pytest.mark.parametrize("is_renewed_first", [False, True])
def test_rows_show_that_deadlines_waited_for_the_end_of_an_outage(write_before, is_renewed_first):
    history = history_with_deadlines()
    if write_before:
        write_before(history.events if write_before is project else history.state, US)

    history.stood_still_ms = 7_200_000
    if is_renewed_first:
        history.submit(SessionHeartbeat(session_name="ann", lease_token=history.lease_of("ann")))
        project(history.events, US)
    history.tick(0, term=9)

    state = history.state
    logical_ms = [
        state.session_named("ann").lease_expires_ms,
        state.tasks[TASKS[0]].claim.expires_ms,
        state.locks["k"].expires_ms,
    ]
    assert [one.timestamp() for one in projected_deadlines(history)] == [
        wall_ms(state, one) / 1000 for one in logical_ms
    ]


def test_short_stalls_move_the_deadlines_once_they_add_up():
    history = history_with_deadlines()
    before = projected_deadlines(history)

    moved_s = []
    for task_id in TASKS[2:7]:
        history.stood_still_ms += 1_500
        history.submit(TaskEnqueue(task_id=task_id, spec=TaskSpec(task_type="t")))
        moved_s.append((projected_deadlines(history)[0] - before[0]).total_seconds())

    assert moved_s == [0, 3, 3, 6, 6]


def test_fast_clock_that_was_never_corrected_does_not_hide_a_later_outage():
    history = history_with_deadlines()
    history.submit(TaskEnqueue(task_id=TASKS[5], spec=TaskSpec(task_type="t")), elapsed_ms=10_000)
    history.tick(10_000)
    history.submit(LockAcquire(lock_key="later", owner_id="x", ttl_ms=20_000))

    history.stood_still_ms = 9_000
    history.tick(0, term=9)
    project(history.events, US)

    assert {row.pk: row.expires_at.timestamp() for row in DistributedLock.objects.all()} == {
        key: wall_ms(history.state, lock.expires_ms) / 1000 for key, lock in history.state.locks.items()
    }


def test_deadlines_return_when_a_fast_clock_is_corrected():
    history = history_with_deadlines()
    before = projected_deadlines(history)
    history.submit(TaskEnqueue(task_id=TASKS[5], spec=TaskSpec(task_type="t")), elapsed_ms=10**10)
    project(history.events, US)

    history.submit(StampCorrect(stamp_ms=BASE_MS))

    assert projected_deadlines(history) == before


def test_lesson_deleted_event_removes_a_row_that_the_service_left_behind():
    base_rows()
    DistributedTask.objects.update(lesson_id=LESSONS[0])
    history = busy_history()
    history.submit(SessionUpdate(session_name="ann", lesson_id=LESSONS[0]))
    project(history.events, US)
    assert SessionAffinity.objects.filter(lesson_id=LESSONS[0]).exists()

    history.submit(LessonDelete(lesson_id=LESSONS[0]))
    project(history.events, US)

    assert not Lesson.objects.filter(pk=LESSONS[0]).exists()
    assert DistributedTask.objects.filter(lesson=None).count() == len(TASKS)
    connection.check_constraints()


def test_projection_gets_past_a_statement_that_outlasts_the_servers_timeout():
    """Taking the tasks out of a large lesson can take half a minute."""
    base_rows()
    history = busy_history()
    project(history.events, US)
    history.submit(LessonDelete(lesson_id=LESSONS[0]))
    with connection.cursor() as cursor:
        cursor.execute(
            "CREATE FUNCTION pg_temp.slowly() RETURNS trigger LANGUAGE plpgsql"
            " AS 'BEGIN PERFORM pg_sleep(2.1); RETURN NULL; END';"
            "CREATE TRIGGER slow BEFORE DELETE ON coordination_lesson EXECUTE FUNCTION pg_temp.slowly();"
            "SET LOCAL statement_timeout = '2s'"
        )

    project(history.events, US)

    assert not Lesson.objects.filter(pk=LESSONS[0]).exists()


@pytest.mark.parametrize("by_events", [True, False])
def test_lock_acquired_under_a_fast_clock_is_renewable_after_the_correction(by_events):
    history = History()
    history.submit(LockAcquire(lock_key="k", owner_id="o", ttl_ms=9_000), elapsed_ms=10**10)
    project(history.events, US)
    history.submit(StampCorrect(stamp_ms=BASE_MS), LockRenew(lock_key="k", owner_id="o", fencing_token=1))

    if by_events:
        project(history.events, US)
    else:
        reconcile(history.state, US)

    lock = DistributedLock.objects.get()
    assert lock.acquired_at == datetime.fromtimestamp(BASE_MS / 1000, UTC)
    assert 9 <= (lock.expires_at - lock.acquired_at).total_seconds() < 10


def test_task_gets_the_result_stored_under_the_completing_token():
    base_rows()
    history = busy_history()
    token = next(one.event.claim_token for one in history.events if one.event.kind == "task_claimed")
    for claim_token, result in ((token - 1, "stale"), (token, "right")):
        TaskResult.objects.create(task_id=uuid.UUID(TASKS[0]), claim_token=claim_token, result=result)

    project(history.events, US)

    assert DistributedTask.objects.get(pk=TASKS[0]).result == "right"
    assert not TaskResult.objects.exists()


def claimed_by_alice(django_user_model):
    """Return a history in which Alice's session `ann` claims the first task, and the ids of Alice and Bob."""
    base_rows()
    alice, bob = (str(django_user_model.objects.create_user(name).pk) for name in ("alice", "bob"))
    history = History()
    history.submit(SessionRegister(session_id="s", session_name="ann", user=alice))
    history.submit(TaskEnqueue(task_id=TASKS[0], spec=TaskSpec(task_type="t")))
    history.submit(TaskClaim(session_name="ann", lease_token=history.lease_of("ann")))
    return history, alice, bob


@pytest.mark.parametrize("is_reconciled", [False, True])
def test_task_gets_its_owners_result_even_after_the_session_name_changes_owner(
    django_user_model, is_reconciled
):
    history, alice, bob = claimed_by_alice(django_user_model)
    project(history.events, US)
    token = history.token_of(TASKS[0])
    for owner, result in ((bob, "forged"), (alice, "right")):
        TaskResult.objects.create(task_id=TASKS[0], claim_token=token, owner=owner, result=result)
    history.submit(TaskComplete(task_id=TASKS[0], claim_token=token), SessionDeregister(session_name="ann"))
    history.submit(SessionRegister(session_id="s", session_name="ann", user=bob))

    if is_reconciled:
        reconcile(history.state, US)
    else:
        project(history.events, US)

    assert DistributedTask.objects.get(pk=TASKS[0]).result == "right"


@pytest.mark.parametrize("sent", ["right", None], ids=["with a result", "without one"])
@pytest.mark.parametrize("is_taken_over", [False, True], ids=["name kept", "name taken over"])
def test_task_claimed_during_a_gap_does_not_get_a_strangers_result(django_user_model, sent, is_taken_over):
    history, alice, bob = claimed_by_alice(django_user_model)
    token = history.token_of(TASKS[0])
    TaskResult.objects.create(task_id=TASKS[0], claim_token=token, owner=bob, result="forged")
    if sent:
        TaskResult.objects.create(task_id=TASKS[0], claim_token=token, owner=alice, result=sent)
    history.submit(TaskComplete(task_id=TASKS[0], claim_token=token), SessionDeregister(session_name="ann"))
    if is_taken_over:
        history.submit(SessionRegister(session_id="s", session_name="ann", user=bob))

    reconcile(history.state, US)

    assert DistributedTask.objects.get(pk=TASKS[0]).result == sent


def test_invalid_text_and_json_do_not_block_the_projection():
    """PostgreSQL rejects NUL, so one such error message would block the projection forever."""
    base_rows()
    history = History()
    history.submit(
        SessionRegister(
            session_id="not a uuid", session_name="s", metadata='{"a": "\\u0000", "b": "\\ud800"}'
        ),
        SessionRegister(session_id="x", session_name="t", metadata="no json\0", user="not a number"),
        SessionRegister(session_id="y", session_name="u", metadata='{"a": 1e999}'),
        SessionRegister(
            session_id="z", session_name="v", metadata='{"a": ' + "[" * 5_000 + "]" * 5_000 + "}"
        ),
        TaskEnqueue(task_id=TASKS[0], spec=TaskSpec(task_type="t")),
        TaskEnqueue(task_id="not a uuid", spec=TaskSpec(task_type="t", lesson_id="none either")),
        LockAcquire(lock_key="k\0", owner_id="o\0", ttl_ms=60_000, metadata='{"n": NaN}'),
    )
    lease = history.lease_of("s")
    history.submit(TaskClaim(session_name="s", lease_token=lease, max_tasks=5))
    history.submit(
        TaskFail(task_id=TASKS[0], claim_token=history.token_of(TASKS[0]), error="a\0b", retryable=False),
        TaskComplete(task_id="not a uuid", claim_token=history.token_of("not a uuid")),
    )

    assert project(history.events, US) == history.state.revision

    assert DistributedTask.objects.get(pk=TASKS[0]).error_message == "a�b"
    assert DistributedLock.objects.get().owner_id == "o�"
    assert ClaudeSession.objects.count() == 4


def test_events_for_missing_task_rows_are_ignored():
    history = busy_history()

    assert project(history.events, US) == history.state.revision
    assert not DistributedTask.objects.exists()
    assert not TaskAttempt.objects.exists()


def test_projection_writes_a_batch_in_a_bounded_number_of_queries(django_assert_max_num_queries):
    base_rows()
    history = History()
    history.submit(*(SessionRegister(session_id=str(uuid.uuid4()), session_name=f"s{n}") for n in range(200)))

    with django_assert_max_num_queries(9):
        project(history.events, US)

    assert ClaudeSession.objects.count() == 200


@pytest.mark.django_db(transaction=True)
def test_concurrent_projectors_write_each_event_once():
    base_rows()
    history = busy_history()
    parts = [
        [one for one in history.events if one.revision <= until]
        for until in range(1, history.state.revision + 1)
    ]
    failures: list[BaseException] = []

    def run(node_id: str) -> None:
        try:
            for part in parts:
                project(part, WriterIdentity(node_id=node_id, cluster_id="c1", term=1))
        except BaseException as failure:  # noqa: BLE001  handed to the test
            failures.append(failure)
        finally:
            connections.close_all()

    threads = [threading.Thread(target=run, args=(node_id,)) for node_id in ("n1", "n2")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)

    assert not failures
    assert read_watermark().revision == history.state.revision
    assert CoordinationEvent.objects.count() == sum(one.event.audited for one in history.events)
    assert not any(thread.is_alive() for thread in threads)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("is_used", [False, True], ids=["empty database", "database of a lost cluster"])
def test_one_of_many_clusters_that_ask_at_once_reserves_the_database(is_used):
    if is_used:
        rows_of_another(revision=7, age_s=60)
    together = threading.Barrier(4, timeout=30)

    def reserves(cluster_id: str) -> bool:
        connection.ensure_connection()
        together.wait()
        return reserve_database(cluster_id)

    asking = [run_concurrently(reserves, cluster_id) for cluster_id in "abcd"]

    assert sum(one.result(60) for one in asking) == 1


@pytest.mark.django_db(transaction=True)
def test_hung_leader_loses_the_watermark_lock_after_a_timeout(monkeypatch):
    base_rows()
    history = busy_history()
    turn = transaction.atomic()
    with ThreadPoolExecutor(1) as hanging:
        with monkeypatch.context() as patch:
            patch.setattr(watermark, "IDLE_TRANSACTION_TIMEOUT", "2s")
            hanging.submit(turn.__enter__).result()
            hanging.submit(lambda: watermark.lock_watermark(connection.cursor())).result()
        try:
            assert project(history.events, US) == history.state.revision
        finally:
            commit = hanging.submit(turn.__exit__, None, None, None)
            hanging.submit(connections.close_all)

    assert isinstance(commit.exception(), Error)


able = st.lists(st.sampled_from(["git", "gpu", "sql"]), max_size=3).map(tuple)
fates = st.sampled_from(["idle", "paused", "draining", "failed", "gone", "changed"])
offers = st.lists(st.tuples(st.sampled_from(Tier), able, fates), min_size=3, max_size=3)
wishes = st.lists(
    st.tuples(st.sampled_from(["", "", *NAMES]), st.sampled_from(["", *Tier]), able), max_size=8
)


@settings(
    max_examples=60,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(offers=offers, wishes=wishes)
def test_suiting_no_session_agrees_with_the_state_machine(offers, wishes):
    """The query duplicates the matching rules. Paused and draining sessions still count as suitable."""
    history = History()
    history.tick(0)
    for number, (name, (tier, has, fate)) in enumerate(zip(NAMES, offers, strict=True), 1):
        session_id = str(uuid.UUID(int=number))
        history.submit(SessionRegister(session_id=session_id, session_name=name, tier=tier, capabilities=has))
        if fate == "gone":
            history.submit(SessionDeregister(session_name=name))
        elif fate == "failed":
            history.submit(SessionFailure(session_name=name, reason="x"))
        elif fate == "changed":
            history.submit(SessionUpdate(session_name=name, capabilities=("gpu",)))
        else:
            history.submit(SessionTransition(session_name=name, to=SessionStatus(fate)))
    with transaction.atomic():
        ClaudeSession.objects.update(status="offline")  # sessions that a running node has projected
        project(history.events, US)
        for task_id, (target, tier, needs) in zip(TASKS, wishes, strict=False):
            DistributedTask.objects.create(
                pk=task_id,
                idempotency_key=task_id,
                target_session=ClaudeSession.objects.by_name(target) if target else None,
                required_tier=tier,
                required_capabilities=list(needs),
            )
            spec = TaskSpec(task_type="t", target_session=target, tier=tier, required_capabilities=needs)
            history.submit(TaskEnqueue(task_id=task_id, spec=spec))
        unsuited = DistributedTask.objects.suiting_no_session(datetime.fromtimestamp(BASE_MS / 1000, UTC))
        found = {str(task.pk) for task in unsuited.filter(pk__in=TASKS)}
        transaction.set_rollback(True)

    for name, (_, _, fate) in zip(NAMES, offers, strict=True):
        if fate in ("paused", "draining"):
            history.submit(SessionTransition(session_name=name, to=SessionStatus.IDLE))
        history.submit(SessionUpdate(session_name=name, max_concurrent_tasks=len(TASKS)))
        history.submit(TaskClaim(session_name=name, lease_token=history.lease_of(name), max_tasks=len(TASKS)))
    assert found == {task_id for task_id in TASKS[: len(wishes)] if not history.token_of(task_id)}
