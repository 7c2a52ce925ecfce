"""Throughput and latency of commands at the node interface of a durable three-node cluster.

Commands are posted as the web process posts them. Rates use posts of a hundred commands, with eight posts in
flight to the leader. Each p99 uses one command per post, at a hundred posts per second. `cpu_us` is the CPU
time per command summed over the three nodes, and `client_us` is that of the client. A pair is the claim and
completion of a task, a hundred tasks at a time.

Goals per second: 10,000 registers, 50,000 heartbeats, 5,000 claims and 10,000 completes, with p99 under 10,
5, 15 and 10 ms respectively. An idle node should use under 1 % of a core.

Run: python -m bench.node_rates [--seconds 3] [--runs 3]
"""

import argparse
import asyncio
import itertools
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from bench.figures import percentile, report
from bench.idle import cpu_s
from bench.log import sync_ms
from bench.nodes import Nodes
from bench.peers import BATCH, LIMIT_S, NODE_SETTINGS, GaiaCallers, closed_loop
from coordination.machine.commands import SessionHeartbeat, SessionRegister, TaskClaim, TaskEnqueue, TaskSpec
from coordination.machine.outcomes import Accepted

POSTS = 8
PACED_RATE = 100
PACED_S = 4.0
OVERSLEPT_S = 0.0025
"""The last part of each pause, which uses a blocking sleep for precision.

The event loop wakes up to 2 ms late, which would count as latency of the nodes.
"""
IDLE_S = 10.0
IDLE_AGENTS = 100
SINGLE_S = 3.0
REGISTERED_MAX = "many/17999"
"""The last session name to register, to stay under the state machine's limit of 20,000 sessions."""

type Work = Callable[[int], Awaitable[int]]


class Posts(GaiaCallers):
    """Callers that post like the web process: independent posts of a hundred commands each."""

    def __init__(self, url: str) -> None:
        super().__init__(url)
        self._names = itertools.count()
        self._beating: itertools.cycle[str] = itertools.cycle(())

    def register_command(self) -> SessionRegister:
        name = f"many/{next(self._names):05}"
        return SessionRegister(
            request_id=os.urandom(16), session_id=name, session_name=name, max_concurrent_tasks=1000
        )

    async def registers(self, number: int) -> int:
        commands = [self.register_command() for _ in range(BATCH)]
        if commands[-1].session_name > REGISTERED_MAX:
            return 0
        outcomes = await self.client.submit(commands)
        return sum(isinstance(outcome, Accepted) for outcome in outcomes)

    async def claims(self, number: int) -> int:
        outcomes = await self.client.submit([self.claim_command(number) for _ in range(BATCH)])
        return sum(self.take(number, outcome.value) for outcome in outcomes)  # type: ignore[union-attr]

    async def completes(self, number: int) -> int:
        tasks, self.held[number] = self.held[number][:BATCH], self.held[number][BATCH:]
        return len(await self.client.submit([self.complete_command(task) for task in tasks]))

    async def beats(self, number: int) -> int:
        names = itertools.islice(self._beating, 1000)
        beats = [SessionHeartbeat(session_name=name, lease_token=self.tokens[name]) for name in names]
        return len(await self.client.submit(beats))

    async def whole_task(self, number: int) -> int:
        await self.one(TaskEnqueue(task_id=os.urandom(16).hex(), spec=TaskSpec(task_type="bench")))
        await self.claim(number)
        return await self.complete(number)

    async def wait_in_vain(self, name: str) -> None:
        command = TaskClaim(
            request_id=os.urandom(16), session_name=name, lease_token=self.tokens[name], task_types=("other",)
        )
        await self.client.submit([command], wait_s=SINGLE_S + 2)

    def all_beat(self) -> None:
        self._beating = itertools.cycle(self.tokens)


async def paced_latencies_s(work: Work, rate: int, seconds: float) -> list[float]:
    """Make `rate` calls per second and return their latencies in s, measured from when each was due."""
    started, taken = time.perf_counter(), list[float]()

    async def call(due: float) -> None:
        assert await work(0)
        taken.append(time.perf_counter() - due)

    async with asyncio.TaskGroup() as calls:
        for turn in range(int(seconds * rate)):
            due = started + turn / rate
            await asyncio.sleep(due - OVERSLEPT_S - time.perf_counter())
            time.sleep(max(0.0, due - time.perf_counter()))  # noqa: ASYNC251  see OVERSLEPT_S
            calls.create_task(call(due))
    return taken


class Figures:
    """The measurements by figure: one value per run, with the CPU time used."""

    def __init__(self) -> None:
        self._pids: set[int] = set()
        self._rates: dict[str, list[float]] = {}
        self._cpu_us: dict[str, list[float]] = {}
        self._client_us: dict[str, list[float]] = {}
        self._times: dict[str, list[float]] = {}

    def follow(self, nodes: Nodes) -> None:
        """Measure the CPU time of `nodes` from now on."""
        self._pids = {process.pid for process in nodes.processes}

    async def rate(self, figure: str, callers: int, work: Work, seconds: float, *, units: int = 1) -> None:
        before, mine = cpu_s(self._pids), time.process_time()
        rate, latencies = await closed_loop(callers, work, seconds)
        calls = max(1, units * len(latencies))
        self._rates.setdefault(figure, []).append(rate)
        self._cpu_us.setdefault(figure, []).append((cpu_s(self._pids) - before) * 1e6 / calls)
        self._client_us.setdefault(figure, []).append((time.process_time() - mine) * 1e6 / calls)
        if units == 1:
            self._times.setdefault(f"{figure} p50", []).append(percentile(latencies, 0.5) * 1000)

    async def light(self, figure: str, work: Work) -> None:
        latencies = await paced_latencies_s(work, PACED_RATE, PACED_S)
        for name, share in (("p50", 0.5), ("p99", 0.99)):
            self._times.setdefault(f"{figure} {name}, {PACED_RATE}/s", []).append(
                percentile(latencies, share) * 1000
            )

    def print(self) -> None:
        for figure, values in self._rates.items():
            cpu = {
                "cpu_us": round(percentile(self._cpu_us[figure], 0.5), 1),
                "client_us": round(percentile(self._client_us[figure], 0.5), 1),
            }
            report("node_rates", figure, values, "1/s", **cpu, load1=round(os.getloadavg()[0], 1))
        for figure, values in self._times.items():
            report("node_rates", figure, values, "ms", load1=round(os.getloadavg()[0], 1))


async def one_run(figures: Figures, url: str, seconds: float) -> None:
    posts = Posts(url)
    await asyncio.gather(*map(posts.register, range(BATCH)))
    await figures.rate("registers", POSTS, posts.registers, seconds, units=BATCH)
    posts.all_beat()
    await figures.rate("heartbeats", POSTS, posts.beats, seconds, units=1000)
    await posts.enqueue(60_000)
    posts.seat(POSTS)
    await figures.rate("claims", POSTS, posts.claims, seconds, units=BATCH)
    await figures.rate("completes", POSTS, posts.completes, LIMIT_S, units=BATCH)
    await posts.enqueue(60_000)
    await figures.rate("pairs in hundreds", POSTS, posts.pair_of_hundreds, seconds, units=BATCH)
    await figures.light("register", posts.register)
    names = itertools.cycle(list(posts.tokens)[:BATCH])

    async def beat(number: int) -> int:
        await posts.heartbeat(next(names))
        return 1

    await figures.light("heartbeat", beat)
    posts.seat(1)
    await posts.enqueue(10_000)
    await figures.light("claim", posts.claim)
    await figures.light("complete", posts.complete)
    await figures.rate("claims of one caller", 1, posts.claim, SINGLE_S)
    await figures.rate("completes of one caller", 1, posts.complete, SINGLE_S)
    await measure_with_idle_agents(figures, posts)
    await posts.client.close()


async def measure_with_idle_agents(figures: Figures, posts: Posts) -> None:
    """Measure one caller's enqueue, claim and complete while other agents wait for another task type."""
    for count in (0, IDLE_AGENTS):
        waiting = asyncio.gather(*map(posts.wait_in_vain, list(posts.tokens)[:count]))
        await asyncio.sleep(1)
        await figures.rate(f"tasks of one caller, {count} agents waiting", 1, posts.whole_task, SINGLE_S)
        await waiting


def measure_idle(nodes: Nodes) -> None:
    """Report each node's share of a core while there are no requests and no sessions."""
    before = [cpu_s({process.pid}) for process in nodes.processes]
    time.sleep(IDLE_S)
    spent = [cpu_s({process.pid}) - was for process, was in zip(nodes.processes, before, strict=True)]
    report("node_rates", "idle node", [share * 100 / IDLE_S for share in spent], "% of a core")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each measurement")
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="gaia-bench-") as name:
        figures = Figures()
        report("node_rates", "disk sync p50", [sync_ms(Path(name)) for _ in range(3)], "ms")
        for run in range(options.runs):
            folder = Path(name) / str(run)
            folder.mkdir()
            with Nodes(folder, **NODE_SETTINGS) as nodes:
                if run == 0:
                    measure_idle(nodes)
                figures.follow(nodes)
                asyncio.run(one_run(figures, nodes.leader_url(), options.seconds))
        figures.print()


if __name__ == "__main__":
    main()
