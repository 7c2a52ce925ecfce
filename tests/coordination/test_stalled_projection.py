"""A stalled projection: stale rows must not cause a finished or deleted task to run again."""

import uuid
from types import SimpleNamespace

import pytest

from coordination import services
from coordination.errors import NotAvailable, RejectedError
from coordination.log.contract import LEADER, SoftState
from coordination.machine.commands import PolicySet, TaskCancel, TaskDelete
from coordination.machine.policy import Policy
from coordination.models import DistributedTask, ProjectionState
from coordination.node.duties.feed import FeedDuty
from coordination.node.replica import Replica
from coordination.offers import dependencies_of
from coordination.projection import project
from coordination.selectors import wait_until_projected
from coordination.services import NewTask, submitting, tasks
from tests.coordination.fleet import CALLER
from tests.coordination.histories import History
from tests.coordination.test_projection import US

pytestmark = pytest.mark.django_db


@pytest.fixture
def history(monkeypatch) -> History:
    """A state machine behind the services. Its events are not projected, and it remembers no finished task."""
    ProjectionState.objects.all().delete()
    history = History(Policy(remembered_finals=0))
    node = SimpleNamespace(submit=lambda commands, **_: history.submit(*commands))
    monkeypatch.setattr(submitting, "node_client", lambda: node)
    monkeypatch.setattr(tasks, "latest_revision", lambda: history.state.revision)
    monkeypatch.setattr(
        tasks, "wait_until_projected", lambda revision, **_: wait_until_projected(revision, 0)
    )
    return history


def feed(history: History) -> None:
    FeedDuty(
        Replica(Policy()),
        lambda: SoftState("n1", LEADER, 1, "c1"),
        lambda commands: history.submit(*commands),
    ).step()


def test_repeated_enqueue_does_not_requeue_a_finished_and_forgotten_task(history):
    wish = NewTask("once", "review")
    task = services.enqueue(wish, by=CALLER).task
    history.submit(TaskCancel(task_id=str(task.pk)))

    again = services.enqueue(wish, by=CALLER)

    assert (again.task.pk, again.is_new) == (task.pk, False)
    assert not history.state.tasks
    assert DistributedTask.objects.filter(pk=task.pk).exists()


def test_feeder_does_not_requeue_a_finished_task_before_anything_is_projected(history):
    task = services.enqueue(NewTask("once", "review"), by=CALLER).task
    history.submit(TaskCancel(task_id=str(task.pk)))

    feed(history)

    assert str(task.pk) not in history.state.tasks


def test_feeder_does_not_queue_a_deleted_task_whose_row_remains(history):
    history.submit(PolicySet(policy=Policy()))
    task = services.enqueue(NewTask("wrong", "review"), by=CALLER).task
    history.submit(TaskDelete(task_id=str(task.pk)))

    feed(history)

    assert str(task.pk) not in history.state.tasks


def test_key_of_a_deleted_task_is_reusable_while_the_projection_is_stalled(history):
    history.submit(PolicySet(policy=Policy()))
    wish = NewTask("wrong", "review")
    services.delete_task(services.enqueue(wish, by=CALLER).task.pk, by=CALLER)

    again = services.enqueue(wish, by=CALLER)
    project(history.events, US)

    assert again.is_new
    assert list(history.state.tasks) == [str(DistributedTask.objects.get().pk)]


def deleted_with_its_row_left(history: History, status: str = "pending") -> uuid.UUID:
    history.submit(PolicySet(policy=Policy()))
    task = services.enqueue(NewTask("deleted", "review"), by=CALLER).task
    project(history.events, US)
    DistributedTask.objects.filter(pk=task.pk).update(status=status)
    history.submit(TaskDelete(task_id=str(task.pk)))
    return task.pk


@pytest.mark.parametrize("by_whom", ["projection", "service"])
def test_task_is_cancelled_if_its_dependency_was_just_deleted(history, by_whom):
    deleted = deleted_with_its_row_left(history)
    late = services.enqueue(NewTask("late", "review", depends_on=(deleted,)), by=CALLER).task

    if by_whom == "service":
        tasks._delete_between_projection_steps(deleted)
    project(history.events, US)
    feed(history)

    late.refresh_from_db()
    assert not history.state.tasks
    assert (late.status, late.error_message) == ("cancelled", f"dependency {deleted} was deleted")
    assert late.completed_at is not None


@pytest.mark.parametrize("reader", ["services.enqueueing", "node.duties.feed"], ids=["enqueue", "feeder"])
def test_task_is_not_queued_if_its_dependency_row_vanishes_before_it_is_read(history, monkeypatch, reader):
    def read_after_the_projection(task_ids):
        project(history.events, US)
        return dependencies_of(task_ids)

    deleted = deleted_with_its_row_left(history)
    monkeypatch.setattr(f"coordination.{reader}.dependencies_of", read_after_the_projection)

    services.enqueue(NewTask("late", "review", depends_on=(deleted,)), by=CALLER)
    feed(history)

    assert not history.state.tasks


def test_task_stored_while_its_unqueued_dependency_is_deleted_is_cancelled(history, monkeypatch):
    def submit_after_a_dependant_was_stored(*arguments):
        late.depends_on.add(deleted)
        return submitting.submit_one(*arguments)

    history.submit(PolicySet(policy=Policy()))
    project(history.events, US)
    deleted, late = (DistributedTask.objects.create(idempotency_key=key, task_type="x") for key in "ab")
    monkeypatch.setattr(tasks, "submit_one", submit_after_a_dependant_was_stored)

    services.delete_task(deleted.pk, by=CALLER)
    feed(history)

    assert not history.state.tasks
    assert list(DistributedTask.objects.values_list("pk", "status")) == [(late.pk, "cancelled")]


@pytest.mark.parametrize(("status", "policy"), [("pending", "release"), ("completed", "fail")])
def test_task_runs_if_its_deleted_dependency_completed_or_its_policy_is_release(history, status, policy):
    deleted = deleted_with_its_row_left(history, status)
    late = DistributedTask.objects.create(idempotency_key="late", task_type="x", on_dependency_failure=policy)
    late.depends_on.add(deleted)

    project(history.events, US)
    feed(history)

    assert list(history.state.tasks) == [str(late.pk)]


def test_retry_does_not_undo_an_unprojected_update(history):
    history.submit(PolicySet(policy=Policy()))
    task = services.enqueue(NewTask("changed", "review"), by=CALLER).task
    services.update_task(task.pk, priority=50, by=CALLER)
    services.cancel(task.pk, by=CALLER)

    with pytest.raises(NotAvailable):
        services.retry(task.pk, by=CALLER)

    project(history.events, US)
    services.retry(task.pk, by=CALLER)
    assert history.state.tasks[str(task.pk)].spec.priority == 50


def cancel_among_many(task_id):
    (refusal,) = services.cancel_many([task_id], by=CALLER)
    raise refusal


@pytest.mark.parametrize(
    "change",
    [
        lambda task_id: services.cancel(task_id, by=CALLER),
        cancel_among_many,
        lambda task_id: services.update_task(task_id, priority=1, by=CALLER),
    ],
    ids=["cancel", "cancel many", "update"],
)
def test_changing_an_unqueued_task_is_a_conflict_instead_of_not_found(history, change):
    """The task is still going to run, and a caller who wants to prevent that must know."""
    history.submit(PolicySet(policy=Policy(max_tasks=1)))
    _, waiting = (services.enqueue(NewTask(key, "review"), by=CALLER).task for key in "ab")

    with pytest.raises(RejectedError) as of_waiting:
        change(waiting.pk)
    with pytest.raises(RejectedError) as of_none:
        change(uuid.uuid4())

    assert (of_waiting.value.code, of_none.value.code) == ("conflict", "not-found")
    assert "not queued yet" in of_waiting.value.detail


@pytest.mark.parametrize(
    "change",
    [
        lambda task_id: services.cancel(task_id, by=CALLER),
        lambda task_id: services.update_task(task_id, priority=1, by=CALLER),
    ],
    ids=["cancel", "update"],
)
def test_changing_a_failed_task_that_the_cluster_has_forgotten_is_a_conflict(history, change):
    task = services.enqueue(NewTask("old", "review"), by=CALLER).task
    lease = services.register_session(services.NewSession("ann"), by=CALLER).lease_token
    (claimed,) = services.claim("ann", lease, by=CALLER).tasks
    services.fail(task.pk, claimed.claim_token, "no", retryable=False, by=CALLER)
    project(history.events, US)

    with pytest.raises(RejectedError) as refused:
        change(task.pk)

    assert (refused.value.code, refused.value.data) == ("conflict", {"status": "failed"})
