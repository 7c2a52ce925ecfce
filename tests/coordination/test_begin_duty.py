"""The start of a leader's term: the policy, the time without a leader, and another cluster's database."""

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.db import OperationalError
from django.db.models.functions import Now

from coordination.errors import NotAvailable, OutcomeUnknown
from coordination.machine.commands import PolicySet, TaskEnqueue, TaskSpec, Tick
from coordination.machine.policy import Policy
from coordination.models import ProjectionState
from coordination.node.backlog import Backlog
from coordination.node.duties.begin import BeginDuty
from coordination.node.duties.delays import shorten_waits
from coordination.node.duties.project import ProjectDuty
from coordination.projection import WATERMARK_LIVE_S, reserve_database
from tests.coordination.duties import Log, begun, projected_days_ago, register, rows_of_another, status


def test_new_leader_sets_the_policy_and_ticks_once_per_term():
    log = Log(Policy(lease_ms=60_000))
    duty = BeginDuty(log.replica, status, log.submit, lambda: None, Policy(), has_database=False)

    assert duty.step()
    assert not duty.step()

    assert [type(command).__name__ for command in log.commands] == ["PolicySet", "Tick"]
    assert log.replica.read(lambda state: (state.policy, state.term)) == (Policy(), 1)


def test_replay_gives_the_same_state_whatever_the_local_settings():
    """The log may be replayed by another member, or by this one after SESSION_LEASE_TIMEOUT has changed."""
    first, other = Log(), Log(Policy(lease_ms=60_000))
    begun(first)
    first.submit([register("s")])

    other.submit(first.commands)

    assert other.replica.encoded() == first.replica.encoded()


@pytest.mark.django_db
def test_days_without_a_leader_count_towards_task_delays():
    """`run_after` is a wall-clock time, so a shutdown over the holidays must not postpone it."""
    log, hour_ms = Log(), 3_600_000
    begun(log)
    for task_id, hours in (("over", 48), ("to come", 73)):
        spec = TaskSpec(task_type="x")
        log.submit([TaskEnqueue(task_id=task_id, spec=spec, delay_ms=hours * hour_ms)])
    projected_days_ago(log)

    BeginDuty(
        log.replica, lambda: status(term=2), log.submit, lambda: None, Policy(), has_database=True
    ).step()

    waits_ms = log.replica.read(
        lambda state: {task.task_id: task.run_after_ms - state.clock_ms for task in state.tasks.values()}
    )
    assert log.replica.read(lambda state: state.tasks["over"].is_claimable)
    assert waits_ms["to come"] == pytest.approx(hour_ms, abs=10_000)


class AfterDays(Log):
    """A log with a new leader after 72 hours without one. The task "old" has a delay of 73 hours."""

    def __init__(self) -> None:
        super().__init__()
        begun(self)
        self.delay("old", hours=73)
        projected_days_ago(self)
        self.begin = BeginDuty(
            self.replica, lambda: status(term=2), self.submit, lambda: None, Policy(), has_database=True
        )

    def delay(self, task_id: str, *, hours: int) -> None:
        self.submit([TaskEnqueue(task_id=task_id, spec=TaskSpec(task_type="x"), delay_ms=hours * 3_600_000)])

    def hours_left(self, task_id: str) -> int:
        return self.replica.read(
            lambda state: round((state.tasks[task_id].run_after_ms - state.clock_ms) / 3_600_000)
        )


@pytest.mark.django_db
def test_downtime_shortens_delays_even_if_the_projection_duty_runs_first():
    log = AfterDays()
    log.submit([Tick(elapsed_ms=0, term=2)])
    ProjectDuty(log.replica, lambda: status(term=2), Backlog(), log.begin.rows_before).step()

    log.begin.step()

    assert log.hours_left("old") == 1


@pytest.mark.django_db
def test_downtime_does_not_shorten_the_delay_of_a_task_enqueued_after_it():
    log = AfterDays()
    log.delay("new", hours=5)

    log.begin.step()

    assert (log.hours_left("old"), log.hours_left("new")) == (1, 5)


@pytest.mark.django_db
def test_downtime_does_not_shorten_the_delay_of_a_task_of_unknown_age():
    """The projection is further behind than the event ring reaches, as after a restore of PostgreSQL.

    The task must not run days early.
    """
    log = AfterDays()
    log.submit([PolicySet(policy=Policy(event_ring=2))])
    log.delay("new", hours=5)
    log.submit([register(name) for name in "abc"])

    log.begin.step()

    assert log.hours_left("new") == 5


@pytest.mark.django_db
def test_downtime_is_subtracted_once_if_the_response_was_lost(monkeypatch):
    log = AfterDays()

    def unanswered(*arguments) -> None:
        shorten_waits(*arguments)
        raise OutcomeUnknown("no answer in time")

    with monkeypatch.context() as patch:
        patch.setattr("coordination.node.duties.begin.shorten_waits", unanswered)
        with pytest.raises(OutcomeUnknown):
            log.begin.step()
    log.begin.step()

    assert log.hours_left("old") == 1


@pytest.mark.django_db
def test_downtime_is_still_subtracted_if_the_command_was_lost(monkeypatch):
    log = AfterDays()

    with monkeypatch.context() as patch:
        patch.setattr(
            "coordination.node.duties.begin.shorten_waits",
            Mock(side_effect=OutcomeUnknown("no answer in time")),
        )
        with pytest.raises(OutcomeUnknown):
            log.begin.step()
    log.begin.step()

    assert log.hours_left("old") == 1


@pytest.mark.django_db
def test_deposed_leader_does_not_mistake_a_newer_projection_for_data_loss():
    """It would raise the revision by ten billion, and the projection would be reconciled as after a gap."""
    log = Log()
    begun(log)
    projected_days_ago(log)

    def barrier_and_then_a_successor() -> None:
        ProjectionState.objects.update(revision=1_000)

    BeginDuty(
        log.replica, status, log.submit, barrier_and_then_a_successor, Policy(), has_database=True
    ).step()

    assert log.replica.read(lambda state: state.revision) < 1_000


@pytest.fixture
def now(monkeypatch) -> SimpleNamespace:
    """Give the duty a monotonic clock that the test sets."""
    now = SimpleNamespace(s=100.0)
    monkeypatch.setattr("coordination.node.duties.reservation.time", SimpleNamespace(monotonic=lambda: now.s))
    return now


@pytest.mark.django_db
@pytest.mark.parametrize(("waited_s", "begins"), [(5, True), (60, False)], ids=["stops", "has an outage"])
def test_new_cluster_begins_only_after_the_previous_one_has_stopped(now, waited_s, begins):
    log = Log()
    duty = BeginDuty(log.replica, status, log.submit, lambda: None, Policy(), has_database=True)
    rows_of_another(revision=7, age_s=1)
    for _ in range(2):
        with pytest.raises(NotAvailable, match="another cluster"):
            duty.step()
        now.s += waited_s
    assert not log.commands

    rows_of_another(revision=7, age_s=20)
    with suppress(NotAvailable):
        duty.step()

    assert bool(log.commands) is begins


@pytest.mark.django_db
@pytest.mark.parametrize(
    "failing", ["begin.read_watermark", "reservation.reserve_database"], ids=["down", "read-only"]
)
def test_new_cluster_does_not_mistake_a_database_outage_for_the_end_of_the_other(monkeypatch, now, failing):
    log = Log()
    duty = BeginDuty(log.replica, status, log.submit, lambda: None, Policy(), has_database=True)
    rows_of_another(revision=7, age_s=20)
    with monkeypatch.context() as outage, suppress(OperationalError):
        outage.setattr(f"coordination.node.duties.{failing}", Mock(side_effect=OperationalError))
        duty.step()

    with pytest.raises(NotAvailable, match="another cluster"):
        duty.step()
    now.s += WATERMARK_LIVE_S
    assert duty.step()


@pytest.mark.django_db
@pytest.mark.parametrize("was_leading", [False, True], ids=["restarted", "within its term"])
def test_replaced_cluster_takes_the_database_back_only_when_an_operator_says_so(now, was_leading):
    """Its state is older, and would undo what its successor has finished."""
    ProjectionState.objects.all().delete()
    log = Log()
    # After a restart, the state shows that the cluster has begun only once the barrier has passed.
    duty = BeginDuty(log.replica, status, log.submit, lambda: begun(log), Policy(), has_database=True)
    if was_leading:
        duty.step()
    rows_of_another(revision=1_000, age_s=3_600)
    for _ in range(2):
        with pytest.raises(NotAvailable, match="take-over"):
            duty.step(is_fenced=True)
        now.s += 60

    assert reserve_database(status().cluster_id)

    assert [duty.step(is_fenced=True), duty.step(is_fenced=True)] == [True, False]
    assert log.replica.read(lambda state: state.revision) > 1_000


@pytest.mark.django_db
def test_higher_revision_does_not_entitle_a_cluster_to_the_database_of_another():
    """An interrupted takeover leaves it higher, and the other cluster's next outage would complete that."""
    log = AfterDays()
    rows_of_another(revision=1, age_s=3_600)

    with pytest.raises(NotAvailable, match="take-over"):
        log.begin.step()


@pytest.mark.django_db
def test_logical_clock_of_the_other_cluster_makes_no_task_early_after_a_takeover():
    log = AfterDays()
    rows_of_another(revision=1_000, age_s=20)
    ProjectionState.objects.update(clock_ms=100 * 3_600_000)
    reserve_database(status().cluster_id)

    log.begin.step()

    assert log.hours_left("old") == 73


def begins(cluster_id: str) -> bool:
    """Return whether a new leader of this cluster starts its term. It projects nothing."""
    log = Log()
    leading = replace(status(), cluster_id=cluster_id)
    with suppress(NotAvailable):
        BeginDuty(log.replica, lambda: leading, log.submit, lambda: None, Policy(), has_database=True).step()
    return bool(log.commands)


@pytest.mark.django_db
@pytest.mark.parametrize("is_used", [False, True], ids=["empty database", "database of a lost cluster"])
def test_only_one_of_two_new_clusters_begins_even_before_its_first_write(is_used):
    """Both would grant the same lock. A failover within the first cluster does not cost it the reservation."""
    ProjectionState.objects.all().delete()
    if is_used:
        rows_of_another(revision=7, age_s=20)

    assert [begins("first"), begins("second"), begins("first")] == [True, False, True]


@pytest.mark.django_db
def test_reservation_lapses_if_its_cluster_never_writes():
    ProjectionState.objects.all().delete()
    assert begins("first")

    ProjectionState.objects.update(updated_at=Now() - timedelta(seconds=20))

    assert [begins("second"), begins("first")] == [True, False]


@pytest.mark.django_db
def test_cluster_that_lost_its_reservation_between_two_attempts_does_not_begin():
    ProjectionState.objects.all().delete()
    log, barrier = Log(), Mock(side_effect=[NotAvailable("no majority"), None])
    duty = BeginDuty(log.replica, status, log.submit, barrier, Policy(), has_database=True)
    with pytest.raises(NotAvailable, match="no majority"):
        duty.step()
    ProjectionState.objects.update(updated_at=Now() - timedelta(seconds=20))
    assert begins("second")

    with pytest.raises(NotAvailable, match="another cluster"):
        duty.step()

    assert not log.commands
