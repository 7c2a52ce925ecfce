"""When a node deletes old rows, and by which clock."""

from datetime import timedelta

import pytest
from django.db import IntegrityError, connection
from django.utils import timezone

from coordination.models import ClaudeSession, DistributedTask
from coordination.node.duties.forget import RetentionDuty
from tests.coordination import rows
from tests.coordination.duties import Log, register, status


def ended_before(days: int) -> None:
    """Create a task that completed `days` days ago."""
    then = timezone.now() - timedelta(days=days)
    task = rows.task(status="completed", completed_at=then)
    DistributedTask.objects.filter(pk=task.pk).update(updated_at=then)


@pytest.mark.django_db
def test_only_the_leader_runs_retention():
    ended_before(days=91)
    replica = Log().replica

    RetentionDuty(replica, lambda: status(role="follower"), timedelta(days=90)).step()
    assert DistributedTask.objects.exists()

    RetentionDuty(replica, status, timedelta(days=90)).step()
    assert not DistributedTask.objects.exists()


@pytest.mark.django_db
def test_retention_pauses_longer_after_finding_nothing_to_delete():
    ended_before(days=91)
    duty = RetentionDuty(Log().replica, status, timedelta(days=90))

    duty.step()
    after_some = duty.pause_s
    duty.step()

    assert 10 * after_some < duty.pause_s


@pytest.mark.django_db
def test_retention_deletes_nothing_if_the_nodes_clock_is_a_year_ahead(monkeypatch):
    ended_before(days=1)
    next_year = timezone.now() + timedelta(days=365)
    monkeypatch.setattr(timezone, "now", lambda: next_year)

    RetentionDuty(Log().replica, status, timedelta(days=90)).step()

    assert DistributedTask.objects.exists()


@pytest.mark.django_db
def test_retention_deletes_nothing_after_the_database_clock_jumps(monkeypatch):
    ended_before(days=1)
    duty = RetentionDuty(Log().replica, status, timedelta(days=90))
    duty.step()
    monkeypatch.setattr(
        "coordination.node.duties.forget.database_now", lambda: timezone.now() + timedelta(days=365)
    )

    duty.step()

    assert DistributedTask.objects.exists()


@pytest.mark.django_db
def test_retention_keeps_sessions_that_the_state_machine_still_holds():
    log, long_ago = Log(), timezone.now() - timedelta(days=91)
    log.submit([register("known")])
    for session_name in ("known", "forgotten"):
        rows.session(session_name=session_name, status="offline", last_heartbeat=long_ago)

    RetentionDuty(log.replica, status, timedelta(days=90)).step()

    assert [session.session_name for session in ClaudeSession.objects.all()] == ["known"]


@pytest.mark.django_db
def test_task_that_cannot_be_deleted_does_not_keep_old_sessions():
    ended_before(days=91)
    rows.session(status="offline", last_heartbeat=timezone.now() - timedelta(days=91))
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE review (task uuid REFERENCES coordination_distributedtask)")
        cursor.execute("INSERT INTO review SELECT id FROM coordination_distributedtask")

    with pytest.raises(IntegrityError):
        RetentionDuty(Log().replica, status, timedelta(days=90)).step()

    assert not ClaudeSession.objects.exists()
