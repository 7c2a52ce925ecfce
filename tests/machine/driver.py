"""A test wrapper of the state machine that takes commands and hides their encoding."""

from typing import Any

from coordination.machine import codec
from coordination.machine.commands import (
    BATCH_VERSION,
    AnyCommand,
    Batch,
    SessionRegister,
    TaskEnqueue,
    TaskSpec,
    Tick,
)
from coordination.machine.machine import Applied, Machine
from coordination.machine.policy import Policy

STAMP_MS = 1_700_000_000_000  # Tuesday 2023-11-14 22:13:20 UTC


class MachineDriver:
    def __init__(self, **policy: int) -> None:
        self.machine = Machine(Policy(**policy))
        self.stamp_ms = STAMP_MS
        self.version = BATCH_VERSION

    def apply(self, *commands: AnyCommand) -> Applied:
        batch = Batch(version=self.version, stamp_ms=self.stamp_ms, commands=list(commands))
        return self.machine.apply(codec.encode_batch(batch))

    def submit(self, command: AnyCommand) -> Any:
        return self.apply(command).outcomes[0]

    def register(self, name: str, **fields: Any) -> int:
        """Register a session and return its lease token."""
        return self.submit(
            SessionRegister(session_id=f"id-{name}", session_name=name, **fields)
        ).value.lease_token

    def enqueue(self, task_id: str, *, depends_on: tuple[str, ...] = (), **spec: Any) -> Any:
        return self.submit(
            TaskEnqueue(
                task_id=task_id, spec=TaskSpec(**({"task_type": "work"} | spec)), depends_on=depends_on
            )
        )

    def wait(self, milliseconds: int) -> None:
        for elapsed in [1_000] * (milliseconds // 1_000) + [milliseconds % 1_000]:
            self.submit(Tick(elapsed_ms=elapsed, term=0))
