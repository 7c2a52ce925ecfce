"""While the nodes cannot write the rows and web can, nothing that is over or deleted runs again."""

import uuid
from types import SimpleNamespace

import pytest

from coordination import services
from coordination.errors import NotAvailable, RejectedError
from coordination.log.contract import LEADER, Belief
from coordination.machine.commands import PolicySet, TaskCancel, TaskDelete
from coordination.machine.policy import Policy
from coordination.models import DistributedTask, ProjectionState
from coordination.node.duties import FeedDuty
from coordination.projection import project
from coordination.selectors import wait_until_projected
from coordination.services import NewTask, submitting, tasks
from tests.coordination.fleet import CALLER
from tests.coordination.histories import History
from tests.coordination.test_projection import US

pytestmark = pytest.mark.django_db


@pytest.fixture
def history(monkeypatch) -> History:
    """A machine that the services reach, whose events nobody projects, and which remembers no finished task."""
    ProjectionState.objects.all().delete()
    history = History(Policy(remembered_finals=0))
    node = SimpleNamespace(submit=lambda commands, **_: history.wish(*commands))
    monkeypatch.setattr(submitting, "node_client", lambda: node)
    monkeypatch.setattr(tasks, "applied_revision", lambda: history.state.revision)
    monkeypatch.setattr(
        tasks, "wait_until_projected", lambda revision, **_: wait_until_projected(revision, 0)
    )
    return history


def feed(history: History) -> None:
    FeedDuty(lambda: Belief("n1", LEADER, 1, "c1"), lambda commands: history.wish(*commands)).step()


def test_a_task_that_is_sent_again_after_it_was_finished_and_forgotten_is_not_queued(history):
    wish = NewTask("once", "review")
    task = services.enqueue(wish, by=CALLER).task
    history.wish(TaskCancel(task_id=str(task.pk)))

    again = services.enqueue(wish, by=CALLER)

    assert (again.task.pk, again.is_new) == (task.pk, False)
    assert not history.state.tasks
    assert DistributedTask.objects.filter(pk=task.pk).exists()


def test_nor_does_the_feeder_queue_it_before_the_first_row_is_projected(history):
    task = services.enqueue(NewTask("once", "review"), by=CALLER).task
    history.wish(TaskCancel(task_id=str(task.pk)))

    feed(history)

    assert str(task.pk) not in history.state.tasks


def test_the_feeder_does_not_queue_a_deleted_task_whose_row_is_still_there(history):
    history.wish(PolicySet(policy=Policy()))
    task = services.enqueue(NewTask("wrong", "review"), by=CALLER).task
    history.wish(TaskDelete(task_id=str(task.pk)))

    feed(history)

    assert str(task.pk) not in history.state.tasks


def test_the_key_of_a_deleted_task_makes_a_new_one_at_once(history):
    history.wish(PolicySet(policy=Policy()))
    wish = NewTask("wrong", "review")
    services.delete_task(services.enqueue(wish, by=CALLER).task.pk, by=CALLER)

    again = services.enqueue(wish, by=CALLER)
    project(history.events, US)

    assert again.is_new
    assert list(history.state.tasks) == [str(DistributedTask.objects.get().pk)]


def test_a_retry_takes_back_no_change_that_the_row_does_not_show_yet(history):
    history.wish(PolicySet(policy=Policy()))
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
def test_a_task_that_waits_to_be_queued_is_not_said_to_be_gone(history, change):
    """It will run, and who wants to prevent that must know."""
    history.wish(PolicySet(policy=Policy(max_tasks=1)))
    _, waiting = (services.enqueue(NewTask(key, "review"), by=CALLER).task for key in "ab")

    with pytest.raises(RejectedError) as of_waiting:
        change(waiting.pk)
    with pytest.raises(RejectedError) as of_none:
        change(uuid.uuid4())

    assert (of_waiting.value.code, of_none.value.code) == ("conflict", "not-found")
    assert "waits to be queued" in of_waiting.value.detail
