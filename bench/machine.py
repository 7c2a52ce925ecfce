"""Commands per second of the bare state machine, and the cost of snapshotting a large state.

There is no log, disk or network, so this is an upper bound for a node. Prints one JSON line per figure.

Run: python bench/machine.py [--scale 1.0]
"""

import argparse
import json
import random
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from coordination.machine import codec
from coordination.machine.commands import (
    AnyCommand,
    Batch,
    HeldTask,
    LessonDelete,
    LockAcquire,
    LockRelease,
    SessionHeartbeat,
    SessionRegister,
    TaskAssign,
    TaskCancel,
    TaskClaim,
    TaskComplete,
    TaskEnqueue,
    TasksComplete,
    TaskSpec,
    Tick,
)
from coordination.machine.machine import Applied, Machine
from coordination.machine.planning import plan_assignments

BATCH = 100
STAMP_MS = 1_700_000_000_000


def request_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


def timed(name: str, machine: Machine, commands: list[AnyCommand]) -> list[Applied]:
    """Apply `commands` in batches, and print the rate (excluding encoding) and the number rejected."""
    payloads = [
        codec.encode_batch(Batch(stamp_ms=STAMP_MS, commands=commands[at : at + BATCH]))
        for at in range(0, len(commands), BATCH)
    ]
    start = time.process_time()
    applied = [machine.apply(payload) for payload in payloads]
    elapsed = time.process_time() - start
    refused = sum(1 for one in applied for outcome in one.outcomes if type(outcome).__name__ == "Rejected")
    report(
        f"machine.{name}",
        len(commands) / elapsed,
        "commands/s",
        us_each=elapsed / len(commands) * 1e6,
        refused=refused,
    )
    return applied


def report(figure: str, value: float, unit: str, **more: float) -> None:
    rounded = {name: round(number, 2) for name, number in more.items()}
    print(json.dumps({"figure": figure, "value": round(value, 1), "unit": unit, **rounded}), flush=True)


def cpu_seconds(work: Callable[[], object]) -> float:
    start = time.process_time()
    work()
    return time.process_time() - start


def apply_entry(machine: Machine, *commands: AnyCommand) -> Any:
    """Apply `commands` as one log entry and return the result of the last."""
    payload = codec.encode_batch(Batch(stamp_ms=STAMP_MS, commands=list(commands)))
    return machine.apply(payload).outcomes[-1].value  # type: ignore[union-attr]


def longest_entries(sessions: int, tasks: int) -> None:
    """Time single entries that touch much of a large state. Like a long tick, they block every member."""

    def filled(spec_of: Callable[[int], TaskSpec], *, is_chain: bool = False) -> Machine:
        machine = Machine()
        for n in range(sessions):
            options = {"max_concurrent_tasks": BATCH, "accepts_push": True}
            apply_entry(machine, SessionRegister(session_id=f"s{n}", session_name=f"s{n}", **options))
        for n in range(tasks):
            after = (str(n - 1),) if is_chain and n else ()
            apply_entry(machine, TaskEnqueue(task_id=str(n), spec=spec_of(n), depends_on=after))
        return machine

    def measure(name: str, machine: Machine, *commands: AnyCommand) -> None:
        took_s = cpu_seconds(lambda: apply_entry(machine, *commands))
        report(f"machine.{name}", 1000 * took_s, "ms", sessions=sessions, tasks=tasks)

    claims = [TaskClaim(session_name=f"s{n}", lease_token=n + 1, max_tasks=BATCH) for n in range(sessions)]
    measure("claim_among_types", filled(lambda n: TaskSpec(task_type=str(n))), claims[0])
    machine = filled(lambda n: TaskSpec(task_type="work", required_capabilities=(str(n),)))
    measure("claim_among_capabilities", machine, claims[0])
    took_s = cpu_seconds(lambda: plan_assignments(machine.state, BATCH))
    report("machine.plan_among_capabilities", 1000 * took_s, "ms", sessions=sessions, tasks=tasks)
    machine = filled(lambda n: TaskSpec(task_type="work", lesson_id=str(n % 5)))
    plan: dict[str, str] = {}
    took_s = cpu_seconds(lambda: plan.update(plan_assignments(machine.state, BATCH)))
    report("machine.plan", 1000 * took_s, "ms", sessions=sessions, tasks=tasks, planned=len(plan))
    measure(
        "assignments", machine, *(TaskAssign(task_id=one, session_name=name) for one, name in plan.items())
    )
    measure(
        "chain_fails", filled(lambda _: TaskSpec(task_type="work"), is_chain=True), TaskCancel(task_id="0")
    )
    machine = filled(lambda _: TaskSpec(task_type="work", lesson_id="L"))
    measure("lesson_is_deleted", machine, LessonDelete(lesson_id="L"))
    apply_entry(machine, *claims)
    ticks = [cpu_seconds(lambda: apply_entry(machine, Tick(elapsed_ms=1_000, term=0))) for _ in range(40)]
    report("machine.all_leases_end", 1000 * max(ticks), "ms", sessions=sessions, tasks=tasks)


def claim_among_overlapping_sets(sets: int) -> None:
    """Time an empty claim of a session with 30 of 60 capabilities, among tasks that each require 22 of them."""
    machine, dice, names = Machine(), random.Random(1), [f"capability-{n}" for n in range(60)]
    offered = tuple(dice.sample(names, 30))
    apply_entry(machine, SessionRegister(session_id="s", session_name="s", capabilities=offered))
    for n in range(sets):
        spec = TaskSpec(task_type="work", required_capabilities=tuple(dice.sample(names, 22)))
        apply_entry(machine, TaskEnqueue(task_id=str(n), spec=spec))
    claims = [TaskClaim(session_name="s", lease_token=1)] * BATCH
    took_s = cpu_seconds(lambda: apply_entry(machine, *claims))
    report("machine.claim_among_overlapping_sets", 1e6 * took_s / BATCH, "us", sets=sets)


def longest_release(dependents: int) -> None:
    """Time the completion, in one command, of a hundred tasks that all of the `dependents` wait for."""
    machine, first_stage = Machine(), tuple(f"first{n}" for n in range(BATCH))
    apply_entry(machine, SessionRegister(session_id="s", session_name="s", max_concurrent_tasks=BATCH))
    spec = TaskSpec(task_type="work")
    apply_entry(machine, *(TaskEnqueue(task_id=task_id, spec=spec) for task_id in first_stage))
    for n in range(dependents):
        apply_entry(machine, TaskEnqueue(task_id=str(n), spec=spec, depends_on=first_stage))
    apply_entry(machine, TaskClaim(session_name="s", lease_token=1, max_tasks=BATCH))
    claims = {task_id: task.claim for task_id, task in machine.state.tasks.items() if task.claim}
    held = tuple(HeldTask(task_id=task_id, claim_token=claim.token) for task_id, claim in claims.items())
    took_s = cpu_seconds(lambda: apply_entry(machine, TasksComplete(tasks=held)))
    assert len(machine.state.queue) == dependents
    report("machine.dependencies_met", 1000 * took_s, "ms", dependencies=BATCH * dependents)


def longest_ticks(tasks: int) -> None:
    """Time the longest tick after `tasks` tasks have completed, and while a full lock queue times out.

    A member sends nothing during a tick, so one that outlasts the election timeout causes an election.
    """
    machine = Machine()
    ask = partial(apply_entry, machine)

    def longest_ms() -> float:
        return 1000 * max(cpu_seconds(lambda: ask(Tick(elapsed_ms=1_000, term=0))) for _ in range(700))

    lease = ask(SessionRegister(session_id="s", session_name="s", max_concurrent_tasks=BATCH)).lease_token
    for at in range(0, tasks, BATCH):
        ask(*(TaskEnqueue(task_id=str(at + n), spec=TaskSpec(task_type="work")) for n in range(BATCH)))
        grants = ask(TaskClaim(session_name="s", lease_token=lease, max_tasks=BATCH)).grants
        ask(*(TaskComplete(task_id=grant.task_id, claim_token=grant.claim_token) for grant in grants))
    report("machine.longest_tick_after_work", longest_ms(), "ms", tasks=tasks)
    waiters = machine.state.policy.max_waiters_per_lock
    ask(
        *(
            LockAcquire(lock_key="k", owner_id=str(n), ttl_ms=60_000, wait_ms=5_000)
            for n in range(1 + waiters)
        )
    )
    report("machine.longest_tick_of_a_lock", longest_ms(), "ms", waiters=waiters)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    scale = parser.parse_args().scale
    sessions, tasks = int(1_000 * scale), int(100_000 * scale)

    machine = Machine()
    machine.apply(codec.encode_batch(Batch(stamp_ms=STAMP_MS, commands=[Tick(elapsed_ms=0, term=1)])))
    timed(
        "register",
        machine,
        [
            SessionRegister(
                request_id=request_id(n),
                session_id=f"session-{n}",
                session_name=f"agent/{n}",
                max_concurrent_tasks=100,
            )
            for n in range(sessions)
        ],
    )
    tokens = {session.session_name: session.lease_token for session in machine.state.sessions.values()}
    timed(
        "heartbeat",
        machine,
        [
            SessionHeartbeat(session_name=name, lease_token=token)
            for _ in range(20)
            for name, token in tokens.items()
        ],
    )
    timed(
        "enqueue",
        machine,
        [
            TaskEnqueue(
                request_id=request_id(1_000_000 + n),
                task_id=f"task-{n}",
                spec=TaskSpec(task_type=f"type-{n % 5}", priority=n % 7, lesson_id=f"lesson-{n % 100}"),
            )
            for n in range(tasks)
        ],
    )
    snapshot = b""

    def take() -> None:
        nonlocal snapshot
        snapshot = machine.snapshot()

    report("machine.snapshot", cpu_seconds(take), "s", tasks=tasks, mib=len(snapshot) / 2**20)
    report("machine.restore", cpu_seconds(lambda: Machine().restore(snapshot)), "s", tasks=tasks)
    claims: list[AnyCommand] = [
        TaskClaim(request_id=request_id(2_000_000 + n), session_name=name, lease_token=tokens[name])
        for n, name in enumerate(list(tokens) * 20)
    ]
    granted = [
        grant
        for applied in timed("claim", machine, claims)
        for outcome in applied.outcomes
        for grant in outcome.value.grants  # type: ignore[union-attr]
    ]
    timed(
        "complete",
        machine,
        [
            TaskComplete(
                request_id=request_id(3_000_000 + n), task_id=grant.task_id, claim_token=grant.claim_token
            )
            for n, grant in enumerate(granted)
        ],
    )
    locks = range(int(10_000 * scale))
    held = timed(
        "lock_acquire",
        machine,
        [LockAcquire(lock_key=f"lock-{n}", owner_id="me", ttl_ms=10_000) for n in locks],
    )
    fencing = [outcome.value.fencing_token for applied in held for outcome in applied.outcomes]  # type: ignore[union-attr]
    timed(
        "lock_release",
        machine,
        [LockRelease(lock_key=f"lock-{n}", owner_id="me", fencing_token=fencing[n]) for n in locks],
    )
    timed("tick", machine, [Tick(elapsed_ms=100, term=1)] * int(1_000 * scale))
    longest_ticks(tasks)
    longest_entries(sessions, tasks)
    claim_among_overlapping_sets(int(3_000 * scale))
    longest_release(int(1_000 * scale))


if __name__ == "__main__":
    main()
