"""The cost of a large state to a member: stalls during snapshots, memory, restore and a long replay.

The benchmark calls the member's step function directly. For stalls the data directory is in /dev/shm if that
exists, so that the disk is not measured. A *stall* is the time one loop iteration takes beyond its pause. The
same loop without snapshots is reported as a baseline, which shows the noise of the host.

Run: python -m bench.snapshots [--tasks 100000] [--replay 1000000]
"""

import argparse
import gc
import itertools
import math
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from bench.figures import percentile, report
from coordination.log.contract import Committed, MemberSettings, Outcome
from coordination.log.disk import DataDirectory
from coordination.log.replica import Replica as Log
from coordination.log.waiting import PendingRequest
from coordination.machine import codec
from coordination.machine.commands import (
    AnyCommand,
    Batch,
    SessionHeartbeat,
    SessionRegister,
    TaskClaim,
    TaskComplete,
    TaskEnqueue,
    TaskSpec,
    Tick,
)
from coordination.machine.machine import Applied, Machine
from coordination.machine.outcomes import Accepted, ClaimAnswer, Grant
from coordination.machine.policy import Policy
from coordination.node.replica import Replica
from gaia_site.runtime import tune_gc

PAUSE_S = 0.002
TURNS = 2_000
SESSIONS = 1_000
BATCH = 100
STAMP_MS = 1_700_000_000_000
RAM_DISK = Path("/dev/shm")


class NoPeers:
    """Stub peer links for a single-member cluster."""

    def send(self, peer: str, frame: bytes) -> bool:
        return False

    def backlog(self, peer: str) -> int:
        return 0

    def drop(self, peer: str, reason: str) -> None:
        """Do nothing: there are no peers."""


def payload(*commands: AnyCommand) -> bytes:
    return codec.encode_batch(Batch(stamp_ms=STAMP_MS, commands=list(commands)))


def propose(log: Log, content: bytes) -> None:
    """Propose `content` to a single-member log, ignoring the outcome."""
    log.propose(content, PendingRequest(lambda _: None, math.inf))


def task(number: int, *, capabilities: tuple[str, ...] = (), after: tuple[str, ...] = ()) -> TaskEnqueue:
    spec = TaskSpec(
        task_type=f"type-{number % 5}",
        priority=number % 7,
        lesson_id=f"lesson-{number % 100}",
        required_capabilities=capabilities,
    )
    return TaskEnqueue(request_id=os.urandom(16), task_id=os.urandom(16).hex(), spec=spec, depends_on=after)


def resident_mib() -> float:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20


def stalls_ms(log: Log, *, with_snapshots: bool) -> tuple[list[float], int]:
    """Return the stall of each loop iteration in ms, and the number of snapshots finished meanwhile."""
    numbers = itertools.count()
    late, first = [], log.counters.get("snapshots_taken", 0)
    for _ in range(TURNS):
        name = f"agent/{next(numbers) % SESSIONS}"
        propose(log, payload(SessionHeartbeat(session_name=name, lease_token=1)))
        if with_snapshots:
            log.forceLogCompaction()
        started = time.perf_counter()
        log.step()
        time.sleep(PAUSE_S)
        late.append((time.perf_counter() - started - PAUSE_S) * 1000)
    return late, log.counters.get("snapshots_taken", 0) - first


def measure_stalls(tasks: int) -> None:
    pool = ThreadPoolExecutor(1)

    def run_in_background(work) -> Future[int]:  # type: ignore[no-untyped-def]
        return pool.submit(work)

    with tempfile.TemporaryDirectory(dir=RAM_DISK if RAM_DISK.is_dir() else None) as folder:
        machine = Replica(Policy())
        settings = MemberSettings("n1", Path(folder), snapshot_entries=1 << 40, snapshot_bytes=1 << 40)
        before = resident_mib()
        log = Log(
            settings, DataDirectory(Path(folder)), NoPeers(), machine, lambda *_: None, run_in_background
        )
        for at in range(0, SESSIONS, 100):
            commands = [
                SessionRegister(session_id=f"s{n}", session_name=f"agent/{n}") for n in range(at, at + 100)
            ]
            propose(log, payload(*commands))
            log.step()
        for at in range(0, tasks, 100):
            propose(log, payload(*map(task, range(at, at + 100))))
            log.step()
        while log.raftLastApplied < log.journal.last_index:
            log.step()
        gc.collect()
        report("snapshots", "member's memory", [resident_mib() - before], "MiB", tasks=tasks)
        for with_snapshots in (False, True):
            late, taken = stalls_ms(log, with_snapshots=with_snapshots)
            name = "while snapshots are taken" if with_snapshots else "without snapshots"
            for label, share in (("p50", 0.5), ("p99", 0.99), ("worst", 1.0)):
                report(
                    "snapshots",
                    f"stall {label}, {name}",
                    [percentile(late, share)],
                    "ms",
                    tasks=tasks,
                    taken=taken,
                )
        pool.shutdown(wait=True)
        log.journal.close()


def measure_restore(tasks: int) -> None:
    machine = Machine()
    before = resident_mib()
    for at in range(0, tasks, 100):
        machine.apply(payload(*map(task, range(at, at + 100))))
    gc.collect()
    report("snapshots", "machine's memory", [resident_mib() - before], "MiB", tasks=tasks)
    state = machine.snapshot()
    started = time.process_time()
    Machine().restore(state)
    report("snapshots", "restore", [time.process_time() - started], "s of CPU time", tasks=tasks)


def fill_with_heartbeats(log: Log, commands: int) -> None:
    """Fill the log with heartbeats from a hundred sessions."""
    body = payload(*(SessionHeartbeat(session_name=f"agent/{n}", lease_token=n + 1) for n in range(BATCH)))
    for _ in range(0, commands, 100 * BATCH):
        for _ in range(100):
            propose(log, body)
        log.step()


def fill_with_tasks(log: Log, commands: int) -> None:
    """Fill the log with tasks that a hundred sessions enqueue, claim and complete, a third of `commands` each.

    The tasks span five types, seven priorities and a hundred lessons. Every tenth requires a capability that
    half of the sessions have, and every fifth depends on the previous task. Each hundred tasks come with ten
    heartbeats and a tick.
    """
    round_commands = 3 * BATCH + BATCH // 10 + 1
    for turn in range(commands // round_commands):
        tasks: list[TaskEnqueue] = []
        for n in range(BATCH):
            after = (tasks[-1].task_id,) if n % 5 == 4 else ()
            tasks.append(task(turn + n, capabilities=("gpu",) if n % 10 == 0 else (), after=after))
        claims = [
            TaskClaim(request_id=os.urandom(16), session_name=f"agent/{n}", lease_token=n + 1)
            for n in range(BATCH)
        ]
        grants: list[Grant] = []

        def answered(outcome: Outcome, grants: list[Grant] = grants) -> None:
            assert isinstance(outcome, Committed)
            assert isinstance(outcome.result, Applied)
            for one in outcome.result.outcomes[BATCH:]:
                assert isinstance(one, Accepted)
                assert isinstance(one.value, ClaimAnswer)
                grants.extend(one.value.grants)

        log.propose(payload(*tasks, *claims), PendingRequest(answered, math.inf))
        while not grants:
            log.step()
        done = [
            TaskComplete(request_id=os.urandom(16), task_id=grant.task_id, claim_token=grant.claim_token)
            for grant in grants
        ]
        beats = [
            SessionHeartbeat(session_name=f"agent/{n}", lease_token=n + 1)
            for n in range(turn % 10, BATCH, 10)
        ]
        propose(log, payload(*done, *beats, Tick(elapsed_ms=250, term=1)))


def measure_replay(what: str, commands: int, fill: Callable[[Log, int], None]) -> None:
    """Time a restart that has to read, verify and apply `commands` commands after the last snapshot."""
    with tempfile.TemporaryDirectory() as folder:
        settings = MemberSettings("n1", Path(folder), snapshot_entries=1 << 40, snapshot_bytes=1 << 40)
        disk = DataDirectory(Path(folder))
        log = Log(settings, disk, NoPeers(), Replica(Policy()), lambda *_: None)
        sessions = [
            SessionRegister(
                session_id=f"s{n}", session_name=f"agent/{n}", capabilities=("gpu",) if n % 2 else ()
            )
            for n in range(BATCH)
        ]
        propose(log, payload(*sessions))
        for _ in range(5):
            log.step()
        fill(log, commands)
        log.step()
        last = log.journal.last_index
        log.journal.close()
        disk.close()
        started, cpu = time.perf_counter(), time.process_time()
        log = Log(settings, DataDirectory(Path(folder)), NoPeers(), Replica(Policy()), lambda *_: None)
        while log.raftLastApplied < last:
            log.step()
        report(
            "snapshots",
            f"start with {what} behind the last snapshot",
            [time.perf_counter() - started],
            "s",
            commands=commands,
            cpu_s=round(time.process_time() - cpu, 1),
        )
        log.journal.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=100_000)
    parser.add_argument("--replay", type=int, default=1_000_000)
    options = parser.parse_args()
    tune_gc()  # as `raft_node` does
    measure_restore(options.tasks)
    measure_stalls(options.tasks)
    if options.replay:
        measure_replay("heartbeats", options.replay, fill_with_heartbeats)
        measure_replay("tasks enqueued, claimed and completed", options.replay, fill_with_tasks)


if __name__ == "__main__":
    main()
