"""The real coordination state machine inside the simulated cluster, with a projector that checks its events."""

import dataclasses
import random

import msgspec

from coordination.log.contract import MemberSettings
from coordination.machine import commands, events
from coordination.machine.codec import encode_batch
from coordination.machine.commands import AnyCommand, Batch, TaskSpec
from coordination.machine.events import Recorded
from coordination.machine.machine import Machine
from coordination.machine.state import State
from tests.log.world import SimMachine, Violation, World
from tests.machine.invariants import check_invariants
from tests.machine.rows import Rows, project, rows_of

LEASES_MS = {"ann": 0, "ben": 5_000, "cay": 90_000}  # requested lease lengths; 0 means the policy's default
NAMES = tuple(LEASES_MS)
LOCKS = ("k1", "k2")
CHECK_EVERY = 10


def random_command(rng: random.Random, state: State) -> AnyCommand:
    """Return a random command that is likely to succeed in `state`."""
    name, key = rng.choice(NAMES), rng.choice(LOCKS)
    session, lock = state.session_named(name), state.locks.get(key)
    lease = session.lease_token if session is not None else 0
    owner, fence = (lock.owner_id, lock.fencing_token) if lock is not None else (name, 0)
    claims = [(task.task_id, task.claim.token) for task in state.tasks.values() if task.claim is not None]
    task_id, claim = rng.choice(sorted(claims) or [("none", 0)])
    claim -= rng.random() < 0.1  # sometimes use a stale token
    new, request = f"t{rng.getrandbits(64)}", rng.randbytes(16)
    term = state.term + (rng.random() < 0.1)
    candidates: list[AnyCommand] = [
        commands.SessionRegister(
            session_id=f"id-{name}",
            session_name=name,
            max_concurrent_tasks=2,
            lease_ms=LEASES_MS[name],
        ),
        commands.SessionHeartbeat(session_name=name, lease_token=lease),
        commands.TaskEnqueue(request_id=request, task_id=new, spec=TaskSpec(task_type="work")),
        commands.TaskClaim(request_id=request, session_name=name, lease_token=lease, max_tasks=2),
        commands.TaskComplete(request_id=request, task_id=task_id, claim_token=claim),
        commands.TaskFail(request_id=request, task_id=task_id, claim_token=claim, error="no"),
        commands.LockAcquire(request_id=request, lock_key=key, owner_id=name, ttl_ms=5_000, wait_ms=4_000),
        commands.LockRelease(lock_key=key, owner_id=owner, fencing_token=fence),
        commands.Tick(elapsed_ms=rng.choice([250, 1_000, 6_000]), term=term),
    ]
    return rng.choice(candidates)


def has_overtaken_token(command: AnyCommand, state: State) -> bool:
    """Return whether `command` completes or fails a claimed task with a token other than the current one."""
    if (
        not isinstance(command, commands.TaskComplete | commands.TaskFail)
        or command.task_id not in state.tasks
    ):
        return False
    claim = state.tasks[command.task_id].claim
    return claim is not None and claim.token != command.claim_token


class Projector:
    """A model projection that checks that all members emit the same events in the same order.

    It builds its rows from the events alone.
    """

    def __init__(self) -> None:
        self.events_seen: list[Recorded] = []
        self.places: dict[tuple[int, int], int] = {}
        self.rows: Rows = {}
        self.tokens: dict[tuple[str, str], int] = {}

    def read(self, recorded: Recorded) -> None:
        place = self.places.setdefault((recorded.revision, recorded.sequence), len(self.events_seen))
        if place < len(self.events_seen):
            if self.events_seen[place] != recorded:
                raise Violation(f"two members tell {self.events_seen[place]} and {recorded}")
            return
        last = (self.events_seen[-1].revision, self.events_seen[-1].sequence) if self.events_seen else (0, 0)
        if (recorded.revision, recorded.sequence) not in ((last[0], last[1] + 1), (last[0] + 1, 0)):
            raise Violation(f"after event {last} came {recorded}")
        self.events_seen.append(recorded)
        event = recorded.event
        if isinstance(event, events.LockExpired):
            promised_ms = self.rows["lock", event.lock_key]["expires_ms"]
            if recorded.clock_ms < promised_ms:
                raise Violation(f"{event} at {recorded.clock_ms}, before {promised_ms}")
        project(self.rows, recorded)
        self._note_token(event)

    def _note_token(self, event: events.AnyEvent) -> None:
        match event:
            case events.SessionRegistered():
                key, token = ("session", event.session_name), event.lease_token
            case events.TaskClaimed():
                key, token = ("task", event.task_id), event.claim_token
            case events.LockAcquired():
                key, token = ("lock", event.lock_key), event.fencing_token
            case _:
                return
        if token <= self.tokens.get(key, 0):
            raise Violation(f"{key} was granted {token} after {self.tokens[key]}")
        self.tokens[key] = token


class Coordinating(SimMachine):
    """The real state machine, driven by numbers: each payload seeds a random command for the current state."""

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name)
        self.machine = Machine()

    def apply(self, payload: bytes) -> object:
        place = super().apply(payload)
        command = random_command(random.Random(int(payload)), self.machine.state)
        is_overtaken = has_overtaken_token(command, self.machine.state)
        applied = self.machine.apply(encode_batch(Batch(stamp_ms=len(self.history), commands=[command])))
        if is_overtaken and applied.events:
            raise Violation(f"{command} changed something with a token that somebody else has overtaken")
        for recorded in applied.events:
            self._world.projector.read(recorded)
        if len(self.history) % CHECK_EVERY == 0:
            check_invariants(self.machine.state)
        return place

    def snapshot(self) -> bytes:
        return msgspec.msgpack.encode((super().snapshot(), self.machine.snapshot()))

    def restore(self, data: bytes) -> None:
        history, state = msgspec.msgpack.decode(data, type=tuple[bytes, bytes])
        super().restore(history)
        self.machine.restore(state)


class Coordinated(World):
    """A simulated cluster whose members coordinate sessions, tasks and locks."""

    machine_type = Coordinating

    def __init__(self, seed: int, size: int = 3) -> None:
        self.projector = Projector()
        super().__init__(seed, size)

    def settings(self, name: str) -> MemberSettings:
        """Use larger chunks, because these snapshots are a hundred times the size of a `SimMachine`'s."""
        return dataclasses.replace(super().settings(name), chunk_bytes=4096)

    def judge(self) -> None:
        super().judge()
        states = {
            name: self.members[name].machine.machine.snapshot()
            for name in self.names
            if self.membership().find(name)
        }
        if len(set(states.values())) != 1:
            raise Violation(f"the states of {sorted(states)} are not the same bytes")
        state = self.members[next(iter(states))].machine.machine.state
        check_invariants(state)
        if rows_of(state) != self.projector.rows:
            raise Violation("the rows that were written by the events are not those of the state")
