"""While the nodes cannot write the rows and web can, nothing that is over or deleted runs again."""

from types import SimpleNamespace

import pytest

from coordination import services
from coordination.machine.commands import TaskCancel
from coordination.machine.policy import Policy
from coordination.models import DistributedTask, ProjectionState
from coordination.services import NewTask, submitting, tasks
from tests.coordination.fleet import CALLER
from tests.coordination.histories import History

pytestmark = pytest.mark.django_db


@pytest.fixture
def history(monkeypatch) -> History:
    """A machine that the services reach, whose events nobody projects, and which remembers no finished task."""
    ProjectionState.objects.all().delete()
    history = History(Policy(remembered_finals=0))
    node = SimpleNamespace(submit=lambda commands, **_: history.wish(*commands))
    monkeypatch.setattr(submitting, "node_client", lambda: node)
    return history


def test_a_task_that_is_sent_again_after_it_was_finished_and_forgotten_is_not_queued(history):
    wish = NewTask("once", "review")
    task = services.enqueue(wish, by=CALLER).task
    history.wish(TaskCancel(task_id=str(task.pk)))

    again = services.enqueue(wish, by=CALLER)

    assert (again.task.pk, again.is_new) == (task.pk, False)
    assert not history.state.tasks
    assert DistributedTask.objects.filter(pk=task.pk).exists()


def test_a_deleted_task_leaves_no_row_that_the_feeder_would_offer(history, monkeypatch):
    wait = tasks.wait_until_projected
    monkeypatch.setattr(tasks, "wait_until_projected", lambda revision, timeout_s: wait(revision, 0))
    task = services.enqueue(NewTask("wrong", "review"), by=CALLER).task

    services.delete_task(task.pk, by=CALLER)

    assert not DistributedTask.objects.filter(pk=task.pk).exists()
