"""What all duties share: the node's operations that they are given, and the check for leadership."""

from collections.abc import Callable, Sequence

from coordination.log.contract import LEADER, SoftState
from coordination.machine.commands import AnyCommand
from coordination.machine.outcomes import Accepted, Rejected

type Submit = Callable[[Sequence[AnyCommand]], list[Accepted | Rejected]]
type ReadBarrier = Callable[[], None]
type Status = Callable[[], SoftState]

ACTOR = "coordinator"


def leads(status: SoftState) -> bool:
    """Return whether this node believes that it is the leader."""
    return status.role == LEADER
