"""A log without Raft, and the commands and rows with which the tests of a node's parts set it up."""

from datetime import timedelta
from typing import Any

from django.db.models.functions import Now

from coordination.log.contract import SoftState
from coordination.machine import codec
from coordination.machine.commands import SessionHeartbeat, SessionRegister
from coordination.machine.policy import Policy
from coordination.models import ProjectionState
from coordination.node.duties.begin import BeginDuty
from coordination.node.replica import Replica
from coordination.projection import database_now


def register(name: str) -> SessionRegister:
    return SessionRegister(session_id=f"id-{name}", session_name=name)


def heartbeat(name: str) -> SessionHeartbeat:
    return SessionHeartbeat(session_name=name, lease_token=1)


def status(*, role: str = "leader", term: int = 1) -> SoftState:
    return SoftState("n1", role, term, "c1")


class Log:
    """A fake log that applies the commands of duties to a replica at once."""

    def __init__(self, policy: Policy | None = None) -> None:
        self.replica = Replica(policy or Policy())
        self.commands: list[Any] = []
        self.failure: Exception | None = None

    def submit(self, commands):
        if self.failure:
            raise self.failure
        self.commands.extend(commands)
        payload = codec.encode_batch(codec.Batch(stamp_ms=1, commands=list(commands)))
        return self.replica.apply(payload).outcomes

    @property
    def clock_ms(self) -> int:
        return self.replica.read(lambda state: state.clock_ms)


def begun(log: Log, *, term: int = 1) -> None:
    BeginDuty(
        log.replica, lambda: status(term=term), log.submit, lambda: None, Policy(), has_database=False
    ).step()


def projected_days_ago(log: Log) -> None:
    shown = {"revision": log.replica.read(lambda state: state.revision), "clock_ms": log.clock_ms}
    ProjectionState.objects.update_or_create(id=1, defaults={**shown, "cluster_id": "c1"})
    ProjectionState.objects.update(updated_at=Now() - timedelta(hours=72))


def rows_of_another(*, revision: int, age_s: int) -> None:
    ProjectionState.objects.update_or_create(id=1, defaults={"revision": revision, "cluster_id": "other"})
    written_at = database_now() - timedelta(seconds=age_s)
    ProjectionState.objects.update(updated_at=written_at, reserved_by="")
