"""The duty that writes the projection, and its backlog of events."""

import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from django.db import OperationalError

from coordination.errors import NotAvailable
from coordination.machine.commands import (
    SessionHeartbeat,
    TaskClaim,
    TaskComplete,
    TaskEnqueue,
    TaskSpec,
    Tick,
)
from coordination.machine.policy import Policy
from coordination.models import ProjectionState
from coordination.node.backlog import Backlog
from coordination.node.duties.project import FIRST_READ_S, ProjectDuty
from coordination.projection import (
    WriterIdentity,
    read_watermark,
    reserve_database,
    touch_watermark,
    uncounted_ms,
)
from tests.coordination.duties import (
    Log,
    begun,
    heartbeat,
    projected_days_ago,
    register,
    rows_of_another,
    status,
)


@pytest.mark.django_db
def test_events_in_transit_to_the_backlog_are_not_treated_as_a_gap():
    """If an entry has more events than the ring holds, reconciling would drop the first ones from the history."""
    log, backlog = Log(Policy(event_ring=2)), Backlog()
    projection = ProjectDuty(log.replica, status, backlog, lambda term: None)
    ProjectionState.objects.all().delete()

    def project_unless_it_must_wait(events) -> None:
        if not log.replica._lock.locked():
            projection.step()

    log.replica.listen(SimpleNamespace(on_events=project_unless_it_must_wait))
    log.replica.listen(backlog)
    log.submit([Tick(elapsed_ms=0, term=term) for term in range(1, 6)])
    projection.step()

    assert ProjectionState.objects.values_list("revision", "reconciled_count").get() == (5, 0)


@pytest.fixture
def now(monkeypatch) -> SimpleNamespace:
    """Give the duty a clock that the test sets, and keep it from closing the test's connection after a failure."""
    now = SimpleNamespace(s=100.0)
    monkeypatch.setattr(
        "coordination.node.duties.project.time", SimpleNamespace(monotonic=lambda: now.s, perf_counter=float)
    )
    monkeypatch.setattr("coordination.node.duties.project.connection", Mock())
    return now


@pytest.mark.django_db
def test_projection_stall_time_counts_failures_but_not_idle_time(monkeypatch, now):
    log, backlog = Log(), Backlog()
    projection = ProjectDuty(log.replica, status, backlog, lambda term: None)
    ProjectionState.objects.all().delete()
    log.replica.listen(backlog)

    def stuck_s_a_minute_later() -> float:
        now.s += 60
        with suppress(OperationalError):
            projection.step()
        return projection.stuck_s()

    log.submit([Tick(elapsed_ms=0, term=1)])
    with monkeypatch.context() as full:
        full.setattr(
            "coordination.node.duties.project.project",
            Mock(side_effect=OperationalError("No space left on device")),
        )
        assert [stuck_s_a_minute_later() for _ in range(3)] == [0, 60, 120]
    assert [stuck_s_a_minute_later() for _ in range(2)] == [0, 0]


@pytest.mark.django_db
def test_idle_cluster_touches_the_watermark():
    log = Log()
    begun(log)
    projected_days_ago(log)
    uncounted = uncounted_ms(0)

    ProjectDuty(log.replica, status, Backlog(), lambda term: None).step()

    assert read_watermark().age_s == 0
    assert uncounted_ms(0) == uncounted


@pytest.mark.django_db
def test_idle_cluster_that_returns_cancels_a_rivals_reservation_at_once():
    log = Log()
    begun(log)
    projected_days_ago(log)
    assert reserve_database("rival")

    ProjectDuty(log.replica, status, Backlog(), lambda term: None).step()

    assert not read_watermark().reserved_by


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("revision", "age_s"),
    [(1_000, 20), (1, 1), (1, 20)],
    ids=["above", "below, and runs", "below, and is down"],
)
def test_watermark_of_another_cluster_does_not_count_as_projected(revision, age_s):
    """Otherwise a cluster whose database was taken over would report itself healthy, and no alert would fire."""
    log, backlog = Log(), Backlog()
    log.replica.listen(backlog)
    log.submit([Tick(elapsed_ms=0, term=term) for term in (1, 2)])
    rows_of_another(revision=revision, age_s=age_s)
    leader = ProjectDuty(log.replica, status, backlog, lambda term: None)
    follower = ProjectDuty(log.replica, lambda: status(role="follower"), backlog, lambda term: None)

    with pytest.raises(NotAvailable, match="another cluster"):
        leader.step()
    follower.step()

    assert [(duty.revision, duty.has_rows) for duty in (leader, follower)] == [(0, False)] * 2
    assert all("another cluster" in duty.fence() for duty in (leader, follower))
    assert read_watermark().cluster_id == "other"


@pytest.mark.django_db
@pytest.mark.parametrize(("other_returns", "owner"), [(False, "c1"), (True, "other")])
def test_takeover_is_abandoned_if_the_other_cluster_returns_before_the_rewrite(
    monkeypatch, other_returns, owner
):
    """Copying a large state takes seconds. The other cluster is serving again by then, and both would grant locks."""
    log = Log()
    begun(log)
    rows_of_another(revision=1, age_s=20)
    assert reserve_database("c1")
    leader, snapshot = ProjectDuty(log.replica, status, Backlog(), lambda term: None), log.replica.encoded()

    def copy_slowly() -> bytes:
        if other_returns:
            touch_watermark(WriterIdentity("n1", "other", 1))
        return snapshot

    monkeypatch.setattr(log.replica, "encoded", copy_slowly)
    with suppress(NotAvailable):
        leader.step()

    assert (read_watermark().cluster_id, bool(leader.fence())) == (owner, other_returns)


@pytest.mark.django_db
def test_leader_serves_before_its_first_write_and_is_fenced_when_a_write_finds_foreign_rows():
    ProjectionState.objects.all().delete()
    log, backlog, fences = Log(), Backlog(), []
    log.replica.listen(backlog)
    leader = ProjectDuty(log.replica, status, backlog, lambda term: fences.append(leader.fence()))
    log.submit([register("a")])
    leader.step()
    assert fences == [""]

    rows_of_another(revision=1_000, age_s=0)
    log.submit([register("b")])
    with pytest.raises(NotAvailable):
        leader.step()

    assert "another cluster" in leader.fence()


@pytest.mark.django_db
@pytest.mark.parametrize(
    ("last_seen", "is_fenced"),
    [("nothing", [True, False]), ("own rows", [False, False]), ("foreign rows", [True, True])],
)
def test_database_outage_leaves_the_fence_as_it_is_and_delays_a_start_only_briefly(
    monkeypatch, now, last_seen, is_fenced
):
    follower = ProjectDuty(Log().replica, lambda: status(role="follower"), Backlog(), lambda term: None)
    rows_of_another(revision=1_000 if last_seen == "foreign rows" else 0, age_s=0)
    if last_seen != "nothing":
        follower.step()
    monkeypatch.setattr("coordination.node.duties.project.read_watermark", Mock(side_effect=OperationalError))

    def is_fenced_later() -> bool:
        now.s += FIRST_READ_S
        with pytest.raises(OperationalError):
            follower.step()
        return bool(follower.fence())

    assert [is_fenced_later(), is_fenced_later()] == is_fenced


@pytest.mark.django_db
@pytest.mark.parametrize(("heartbeats", "left"), [(1, 2), (50, 0)])
def test_projection_writes_in_small_batches_unless_it_is_far_behind(monkeypatch, heartbeats, left):
    monkeypatch.setattr("coordination.node.duties.project.PROJECT_HISTORY_MAX", 2)
    monkeypatch.setattr("coordination.node.duties.project.CATCH_UP_EVENTS", 20)
    rows_of_another(revision=0, age_s=0)
    log, backlog, of_follower = Log(), Backlog(), Backlog()
    log.replica.listen(backlog)
    log.replica.listen(of_follower)
    follower = ProjectDuty(log.replica, lambda: status(role="follower"), of_follower, lambda term: None)
    follower.step()
    log.submit([*map(register, "abcd"), *[heartbeat("a")] * heartbeats])

    ProjectDuty(log.replica, status, backlog, lambda term: None).step()
    follower.step()  # it skips its pause, because the backlog is large

    assert (backlog.count_history(), of_follower.count_history()) == (left, left)


def events_of(count: int) -> list[Any]:
    log = Log()
    for number in range(count):
        log.submit([register(f"s{number}")])
    return log.replica.events_after(0)


def test_backlog_batches_contain_whole_revisions():
    log = Log()
    log.submit([register("s")])
    log.submit([TaskEnqueue(task_id="t", spec=TaskSpec(task_type="x", lesson_id="l"))])
    events = log.replica.events_after(0)
    backlog = Backlog()
    log.submit([register("later")])
    backlog.on_events(log.replica.events_after(0))

    assert {one.revision for one in backlog.first(2)} == {1, 2}
    assert len(backlog.first(2)) == len(events)
    backlog.drop_through(1)
    assert {one.revision for one in backlog.first(9)} == {2, 3}


def test_backlog_excludes_heartbeats_from_its_history_count_and_batch_size():
    log, backlog = Log(), Backlog()
    log.replica.listen(backlog)
    log.submit([register("a"), *[heartbeat("a")] * 5, register("b"), register("c")])

    assert (len(backlog), backlog.count_history()) == (8, 3)
    assert [one.revision for one in backlog.first(2)] == [*range(1, 8)]
    backlog.drop_through(7)
    assert backlog.count_history() == 1
    backlog.on_restored()
    assert backlog.count_history() == 0


def test_completion_that_unblocks_many_tasks_does_not_overflow_the_backlog():
    log, backlog, spec = Log(), Backlog(events_max=10), TaskSpec(task_type="x")
    log.submit([register("s"), TaskEnqueue(task_id="t", spec=spec)])
    (claimed,) = log.submit([TaskClaim(session_name="s", lease_token=1)])
    log.submit([TaskEnqueue(task_id=f"t{n}", spec=spec, depends_on=("t",)) for n in range(20)])
    log.replica.listen(backlog)

    log.submit([TaskComplete(task_id="t", claim_token=claimed.revision)])

    assert backlog.first(9)[0].event.kind == "task_completed"


def test_heartbeats_alone_do_not_wake_the_projection_early():
    log, backlog = Log(), Backlog()
    log.replica.listen(backlog)
    (registered,) = log.submit([register("s")])
    backlog.drop_through(registered.revision)
    beat = SessionHeartbeat(session_name="s", lease_token=registered.revision)
    log.submit([beat])

    with ThreadPoolExecutor(1) as pool:
        backlog.wait(3_600, heartbeats_until_s=time.monotonic())
        waiting = pool.submit(backlog.wait, 60, heartbeats_until_s=time.monotonic() + 60)
        log.submit([beat])
        assert wait([waiting], 0.05).not_done

        log.submit([register("other")])
        waiting.result(30)


def test_backlog_is_emptied_when_it_overflows():
    backlog = Backlog(events_max=3)

    backlog.on_events(events_of(4))

    assert (len(backlog), backlog.count_history()) == (0, 0)
