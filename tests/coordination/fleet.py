"""Shortcuts that create sessions and claimed tasks on a real node."""

import itertools
import threading
import uuid
from collections.abc import Callable
from typing import Any

from django.db import connections

from coordination import selectors, services
from coordination.access import Caller
from coordination.log.client import node_client
from coordination.machine.codec import decode_snapshot
from coordination.models import ClaudeSession, DistributedTask
from coordination.services import ClaimedTask, NewSession, NewTask, SessionGrant
from tests.polling import eventually

CALLER = Caller(actor="key:test", owner="")
_numbers = itertools.count(1)


def fresh(kind: str) -> str:
    """Return a unique name. The shared node remembers names from earlier tests."""
    return f"{kind}-{next(_numbers)}-{uuid.uuid4().hex[:6]}"


def registered(**values: Any) -> SessionGrant:
    """Register a session and return its lease."""
    return services.register_session(NewSession(**{"session_name": fresh("session")} | values), by=CALLER)


def enqueued(**values: Any) -> DistributedTask:
    """Enqueue a task and return its row."""
    new = NewTask(**{"idempotency_key": fresh("key"), "task_type": "review"} | values)
    return services.enqueue(new, by=CALLER).task


def claimed(session: SessionGrant, **values: Any) -> ClaimedTask:
    """Enqueue a task and claim it for `session`. A unique task type ensures that no other task is claimed."""
    task_type = fresh("type")
    enqueued(task_type=task_type, **values)
    return claim(session, task_types=(task_type,))


def claim(session: SessionGrant, **values: Any) -> ClaimedTask:
    """Claim for `session`, assert that exactly one task is granted and return it."""
    found = services.claim(session.session_name, session.lease_token, by=CALLER, **values)
    assert len(found.tasks) == 1, found.reason
    return found.tasks[0]


def claim_expiry_ms(task_id: uuid.UUID) -> int:
    """Return when a task's claim expires, on the state machine's clock."""
    (task,) = [one for one in decode_snapshot(node_client().state()).tasks if one.task_id == str(task_id)]
    return task.claim.expires_ms


def await_tick() -> None:
    """Wait until the state machine's clock advances, so that a renewal gives a later expiry."""
    before_ms = node_client().status()["clock_ms"]
    eventually(lambda: node_client().status()["clock_ms"] > before_ms, what="a tick")


def session_row(name: str, revision: int = 0) -> ClaudeSession:
    """Return a session's row once `revision` has been projected."""
    selectors.wait_until_projected(revision)
    return selectors.session(name)


def task_row(task_id: uuid.UUID, revision: int = 0) -> DistributedTask:
    """Return a task's row once `revision` has been projected."""
    selectors.wait_until_projected(revision)
    return DistributedTask.objects.get(pk=task_id)


def in_thread(function: Callable[..., object], *args: object) -> threading.Thread:
    """Start `function` in a thread that closes its database connections when it ends."""

    def run() -> None:
        try:
            function(*args)
        finally:
            connections.close_all()

    thread = threading.Thread(target=run)
    thread.start()
    return thread
