"""The replicated log alone, with durable commits: throughput, latency, idle cost and failover.

Clusters of one and of three members are measured. Each member is a process on this machine, and the load is
generated inside the leader's process. Failover runs from `kill -9` of the leader to the first payload that a
survivor commits. The disk's own sync time is reported for comparison.

Run: python -m bench.log
"""

import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import Any

from bench.figures import percentile, report
from coordination.log.contract import Committed, MemberSettings, Outcome, Peer
from coordination.log.raft import Member

PAYLOAD_BYTES = 100
WINDOWS = {1: 500, 64: 10_000, 2000: 40_000}
"""Payloads in flight → total payloads in a run."""
RUNS = 3
RUNS_MAX = 10
FAILOVERS = 30
IDLE_S = 5.0
SYNCS = 300
SECRET = "a secret for benchmarks alone"
LIMIT_S = 60.0


class Counter:
    """The cheapest possible state machine: it counts payloads. `state_bytes` of noise pad its snapshots."""

    def __init__(self, state_bytes: int) -> None:
        self.count, self.padding = 0, random.Random(0).randbytes(state_bytes)

    def apply(self, payload: bytes) -> object:
        self.count += 1
        return self.count

    def snapshot(self) -> bytes:
        return b"%d %b" % (self.count, self.padding)

    def restore(self, data: bytes) -> None:
        self.count = int(data.partition(b" ")[0])


def drive(member: Member, count: int, window: int, payload_bytes: int) -> dict[str, float] | None:
    """Commit `count` payloads with `window` in flight, and return the rate and latencies.

    Returns None if the member loses leadership meanwhile.
    """
    room, latencies, payload = threading.Semaphore(window), [], bytes(payload_bytes)
    is_over, failed = threading.Event(), []

    def propose() -> None:
        asked = time.perf_counter()

        def answer(outcome: Outcome) -> None:
            if isinstance(outcome, Committed):
                latencies.append(time.perf_counter() - asked)
            else:
                failed.append(outcome)
            if failed or len(latencies) == count:
                is_over.set()
            room.release()

        member.propose(payload, answer)

    started = time.perf_counter()
    for _ in range(count):
        room.acquire()
        if failed:
            return None
        propose()
    assert is_over.wait(LIMIT_S), "not all payloads were committed"
    taken = time.perf_counter() - started
    if failed:
        return None
    return {
        "rate": count / taken,
        "p50_ms": percentile(latencies, 0.5) * 1000,
        "p99_ms": percentile(latencies, 0.99) * 1000,
    }


def commit_once(member: Member) -> float:
    """Propose a payload until it commits, and return the monotonic time of the commit."""
    is_done, moments = threading.Event(), []

    def answer(outcome: Outcome) -> None:
        if isinstance(outcome, Committed):
            moments.append(time.monotonic())
        is_done.set()

    deadline = time.monotonic() + LIMIT_S
    while not moments:
        assert time.monotonic() < deadline, "nothing was committed"
        is_done.clear()
        member.propose(bytes(PAYLOAD_BYTES), answer)
        is_done.wait(LIMIT_S)
        if not moments:
            time.sleep(0.001)
    return moments[0]


def load(member: Member, window: int) -> None:
    """Keep `window` payloads in flight forever, whether or not they commit."""
    room = threading.Semaphore(window)

    def answered(outcome: Outcome) -> None:
        if not isinstance(outcome, Committed):
            time.sleep(0.0005)  # do not spin: without a leader, proposals fail immediately
        room.release()

    while True:
        room.acquire()
        member.propose(bytes(PAYLOAD_BYTES), answered)


def slow_down_disk(stall_s: float, every_s: float) -> None:
    """Block syncs for the first `stall_s` of every `every_s`, in step with other processes as on a shared disk.

    If `every_s` is 0, every sync takes `stall_s`.
    """
    fdatasync = os.fdatasync

    def slow_sync(descriptor: int) -> None:
        time.sleep(max(0.0, stall_s - (time.monotonic() % every_s if every_s else 0.0)))
        fdatasync(descriptor)

    os.fdatasync = slow_sync


def serve(options: dict[str, Any]) -> None:
    """Run a member in this process, answering JSON requests from stdin on stdout, one per line."""
    peers = tuple(Peer(*peer) for peer in options.pop("peers"))
    machine = Counter(options.pop("state_bytes", 0))
    settings = MemberSettings(
        data_dir=Path(options.pop("data_dir")), peers=peers, max_waiting=100_000, **options
    )
    member = Member(settings, machine, on_stopped=lambda error: os._exit(3) if error else None)
    member.start()
    for line in sys.stdin:
        request = json.loads(line)
        if request["op"] == "drive":
            answer: object = drive(
                member, request["count"], request["window"], request.get("payload_bytes", PAYLOAD_BYTES)
            )
        elif request["op"] == "commit":
            answer = commit_once(member)
        elif request["op"] == "load":
            threading.Thread(target=load, args=(member, request["window"]), daemon=True).start()
            answer = True
        elif request["op"] == "slow_down_disk":
            slow_down_disk(request["stall_s"], request["every_s"])
            answer = True
        elif request["op"] == "applied":
            answer = machine.count
        elif request["op"] == "term":
            answer = member.status().term
        else:
            answer = member.status().role
        print(json.dumps(answer), flush=True)
    member.stop()


class Process:
    def __init__(self, options: dict[str, Any]) -> None:
        command = [sys.executable, "-m", "bench.log", json.dumps(options)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def ask(self, **request: object) -> Any:
        self.send(**request)
        return self.hear()

    def send(self, **request: object) -> None:
        self.process.stdin.write(json.dumps(request) + "\n")
        self.process.stdin.flush()

    def hear(self) -> Any:
        line = self.process.stdout.readline()
        assert line, f"the member exited with status {self.process.wait(10)}"
        return json.loads(line)

    def cpu_s(self) -> float:
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def end(self, number: signal.Signals = signal.SIGKILL) -> float:
        moment = time.monotonic()
        self.process.send_signal(number)
        self.process.wait(10)
        self.process.stdin.close()
        self.process.stdout.close()
        return moment


class Cluster:
    bind_host = advertised_host = "127.0.0.1"

    def __init__(self, folder: Path, size: int, **settings: float) -> None:
        self.folder, self.settings = folder, settings
        sockets = [socket.create_server((self.bind_host, 0)) for _ in range(size)]
        self.ports = {f"n{n}": s.getsockname()[1] for n, s in enumerate(sockets, 1)}
        for each in sockets:
            each.close()
        self.running: dict[str, Process] = {}
        for name in self.ports:
            self.start(name)

    def start(self, name: str) -> None:
        addresses = {member: f"{self.advertised_host}:{port}" for member, port in self.ports.items()}
        options = {
            "node_id": name,
            "data_dir": str(self.folder / name),
            "secret": SECRET,
            "bind": f"{self.bind_host}:{self.ports[name]}",
            "advertise": addresses[name],
            "peers": [peer for peer in addresses.items() if peer[0] != name],
        }
        self.running[name] = Process(options | self.settings)

    def leader(self) -> str:
        deadline = time.monotonic() + LIMIT_S
        while time.monotonic() < deadline:
            for name, process in self.running.items():
                if process.ask(op="role") == "leader":
                    return name
            time.sleep(0.01)
        raise AssertionError("no leader was elected")

    def highest(self, op: str) -> int:
        """Return the highest answer of any running member to `op`, such as "term"."""
        return max(process.ask(op=op) for process in self.running.values())

    def close(self) -> None:
        for process in self.running.values():
            process.end()


def sync_ms(folder: Path) -> float:
    """Return the disk's median time for the I/O of one log step: a small append and an fdatasync."""
    taken = []
    descriptor = os.open(folder / "sync", os.O_RDWR | os.O_CREAT)
    os.posix_fallocate(descriptor, 0, SYNCS * 4096)
    os.fsync(descriptor)
    for _ in range(SYNCS):
        os.write(descriptor, bytes(512))
        started = time.perf_counter()
        os.fdatasync(descriptor)
        taken.append((time.perf_counter() - started) * 1000)
    os.close(descriptor)
    return percentile(taken, 0.5)


def one_run(
    cluster: Cluster, count: int, window: int, payload_bytes: int = PAYLOAD_BYTES
) -> dict[str, float]:
    """Return the leader's results for one run, retrying if a busy machine caused an election meanwhile."""
    for _ in range(RUNS_MAX):
        leader = cluster.running[cluster.leader()]
        if found := leader.ask(op="drive", count=count, window=window, payload_bytes=payload_bytes):
            return found
    raise AssertionError(f"the leader changed during each of {RUNS_MAX} runs")


def measure_throughput(cluster: Cluster, members: str) -> None:
    for window, count in WINDOWS.items():
        found = [one_run(cluster, count, window) for _ in range(RUNS)]
        more = {"outstanding": window, "payload_bytes": PAYLOAD_BYTES}
        report("log", f"payloads committed, {members}", [run["rate"] for run in found], "1/s", **more)
        report("log", f"commit p50, {members}", [run["p50_ms"] for run in found], "ms", **more)
        report("log", f"commit p99, {members}", [run["p99_ms"] for run in found], "ms", **more)


def measure_idle(cluster: Cluster) -> None:
    time.sleep(1.0)
    before = {name: process.cpu_s() for name, process in cluster.running.items()}
    time.sleep(IDLE_S)
    leader = cluster.leader()
    shares = {name: (p.cpu_s() - before[name]) / IDLE_S * 100 for name, p in cluster.running.items()}
    report("log", "idle leader", [shares.pop(leader)], "% of a core", members=len(cluster.running))
    if shares:
        report("log", "idle follower", list(shares.values()), "% of a core", members=len(cluster.running))


def measure_failover(cluster: Cluster) -> None:
    taken = []
    for _ in range(FAILOVERS):
        leader = cluster.leader()
        killed = cluster.running.pop(leader).end()
        for process in cluster.running.values():
            process.send(op="commit")
        taken.append((min(process.hear() for process in cluster.running.values()) - killed) * 1000)
        cluster.start(leader)
        cluster.running[leader].ask(op="commit")
    report("log", "failover median", taken, "ms")
    report("log", "failover p99", [percentile(taken, 0.99)], "ms", trials=FAILOVERS)


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="gaia-bench-") as folder:
        report("log", "disk sync p50", [sync_ms(Path(folder)) for _ in range(RUNS)], "ms")
        for size, members in ((1, "one member"), (3, "three members")):
            cluster = Cluster(Path(folder) / members.replace(" ", "-"), size)
            try:
                cluster.leader()
                measure_throughput(cluster, members)
                measure_idle(cluster)
                if size > 1:
                    measure_failover(cluster)
            finally:
                cluster.close()


if __name__ == "__main__":
    if len(sys.argv) > 1:
        serve(json.loads(sys.argv[1]))
    else:
        main()
