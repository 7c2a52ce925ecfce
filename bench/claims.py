"""Claims and completions over HTTP, one task per request, from 8 and 64 connections to one durable node.

Goals: 1,000/s each from 8 connections, p99 under 50 ms at 500/s, and 2,000/s from 8 to 64 connections.

The client shares the machine with the system under test, so `load1` (the one-minute load average) is reported
to reveal a busy machine. `cpu_ms` is the CPU time per call of each kind of process, including the client, as
the median over the runs.

With --wait-s, claims are like the agent client's: long polls with a `request_id`, although they never have to
wait. With --keyed, each call also carries an Idempotency-Key. With --nodes, the leader is the last node in
the web process's list, so that the web process has to find it.

Run: python -m bench.claims [--keyed] [--wait-s 0] [--nodes 1]
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import time
from typing import Any

import msgspec
import uvloop
from uuid_utils import uuid4

from bench.connection import Connection
from bench.figures import percentile, report
from bench.idle import cpu_s_by_role
from bench.system import running_system
from tests.running import ROOT, Up, inherited

CONNECTIONS = (8, 64)
TASKS = 4_000
RUNS = 3
HEARTBEAT_S = 5
PACED_RATE = 500
PACED_S = 6


class Agent:
    """A simulated agent: one session on one connection."""

    def __init__(self, http: Connection, name: str, wait_s: float = 0.0) -> None:
        self.http, self.name, self._wait_s = http, name, wait_s
        self.lease_token = 0
        self.held: list[dict[str, Any]] = []
        self.latencies_ms: list[float] = []

    async def post(self, path: str, body: Any) -> Any:
        started = time.perf_counter()
        status, answer = await self.http.post(f"/api/v1/{path}", msgspec.json.encode(body))
        self.latencies_ms.append((time.perf_counter() - started) * 1000)
        assert status < 300, answer
        return msgspec.json.decode(answer)

    async def register(self) -> None:
        body = {
            "session_name": self.name,
            "tier": "worker",
            "provider": "openai",
            "max_concurrent_tasks": 1000,
        }
        self.lease_token = (await self.post("sessions", body))["lease_token"]

    async def claim(self) -> None:
        body = {"session_name": self.name, "lease_token": self.lease_token, "max": 1}
        if self._wait_s:
            body |= {"wait_s": self._wait_s, "request_id": uuid4().hex}
        self.held += (await self.post("tasks/claim", body))["tasks"]

    async def complete(self) -> None:
        task = self.held.pop()
        await self.post(
            f"tasks/{task['id']}/complete", {"claim_token": task["claim_token"], "result": {"ok": True}}
        )


async def enqueue(agent: Agent, run: str, count: int) -> None:
    for start in range(0, count, 500):
        tasks = [
            {"idempotency_key": f"{run}-{number}", "task_type": "bench", "task_data": {"number": number}}
            for number in range(start, min(count, start + 500))
        ]
        await agent.post("tasks", tasks)


async def max_rate(agents: list[Agent], verb: str, times: int) -> float:
    """Have all agents concurrently call `verb` `times` times in a row; return total calls per second."""

    async def work(agent: Agent) -> None:
        for _ in range(times):
            await getattr(agent, verb)()

    started = time.perf_counter()
    await asyncio.gather(*map(work, agents))
    return len(agents) * times / (time.perf_counter() - started)


async def paced_p99_ms(agents: list[Agent], verb: str, rate: int, seconds: float) -> float:
    """Return the p99 latency in ms at `rate` calls per second, measured from when each call was due."""
    latencies_ms: list[float] = []
    started = time.perf_counter()

    async def work(number: int, agent: Agent) -> None:
        step = len(agents) / rate
        for turn in range(int(seconds / step)):
            due = started + (turn + number / len(agents)) * step
            await asyncio.sleep(max(0.0, due - time.perf_counter()))
            await getattr(agent, verb)()
            latencies_ms.append((time.perf_counter() - due) * 1000)

    await asyncio.gather(*(work(number, agent) for number, agent in enumerate(agents)))
    return percentile(latencies_ms, 0.99)


async def keep_alive(http: Connection, agents: list[Agent]) -> None:
    """Send the heartbeats of all agents in one periodic request, as a host of several agents does."""
    while True:
        beats = [{"session_name": agent.name, "lease_token": agent.lease_token} for agent in agents]
        status, answer = await http.post("/api/v1/heartbeats", msgspec.json.encode({"heartbeats": beats}))
        assert status == 200, answer
        await asyncio.sleep(HEARTBEAT_S)


class CpuMeter:
    """A meter of the CPU time used by each kind of process in the system, and by this client."""

    def __init__(self, system: Up) -> None:
        self._system = system
        self._before: dict[str, float] = {}

    def start(self) -> None:
        self._before = cpu_s_by_role(self._system)

    def ms_each(self, calls: int) -> dict[str, float]:
        return {
            role: (spent - self._before[role]) * 1000 / calls
            for role, spent in cpu_s_by_role(self._system).items()
        }


async def measure(system: Up, url: str, key: str, *, is_keyed: bool, wait_s: float) -> None:
    connections = [await Connection(url, key, is_keyed=is_keyed).open() for _ in range(max(CONNECTIONS) + 1)]
    agents = [Agent(http, f"bench-{number}", wait_s) for number, http in enumerate(connections[:-1])]
    await asyncio.gather(*(agent.register() for agent in agents))
    alive = asyncio.create_task(keep_alive(connections[-1], agents))
    meter = CpuMeter(system)
    rates: dict[tuple[str, int], list[float]] = {}
    spent: dict[tuple[str, int], list[dict[str, float]]] = {}
    latencies_ms: dict[str, list[float]] = {}
    for run in range(RUNS):
        for callers in CONNECTIONS:
            await enqueue(agents[0], f"fast-{run}-{callers}", TASKS)
            for verb in ("claim", "complete"):
                meter.start()
                rate = await max_rate(agents[:callers], verb, TASKS // callers)
                rates.setdefault((verb, callers), []).append(rate)
                spent.setdefault((verb, callers), []).append(meter.ms_each(TASKS // callers * callers))
        await enqueue(agents[0], f"paced-{run}", PACED_RATE * PACED_S)
        for verb in ("claim", "complete"):
            latencies_ms.setdefault(verb, []).append(
                await paced_p99_ms(agents[:8], verb, PACED_RATE, PACED_S)
            )
    alive.cancel()
    for connection in connections:
        connection.close()
    for (verb, callers), values in rates.items():
        cpu_ms = {
            role: round(statistics.median(one[role] for one in spent[verb, callers]), 2)
            for role in spent[verb, callers][0]
        }
        report(
            "claims",
            f"{verb} through HTTP",
            values,
            "1/s",
            connections=callers,
            keyed=is_keyed,
            wait_s=wait_s,
            nodes=len(system.pids("node")),
            cpu_ms=cpu_ms,
        )
    for verb, values in latencies_ms.items():
        report("claims", f"{verb} p99 at {PACED_RATE}/s", values, "ms", load1=round(os.getloadavg()[0], 1))


def make_leader(system: Up, node_id: str) -> None:
    command = [sys.executable, "manage.py", "cluster", "transfer", node_id]
    environment = inherited() | {"GAIA_DATA_DIR": str(system.data)}
    subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.DEVNULL, check=True, timeout=60)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keyed", action="store_true")
    parser.add_argument("--wait-s", type=float, default=0.0)
    parser.add_argument("--nodes", type=int, default=1)
    options = parser.parse_args()
    with running_system(NODES=str(options.nodes)) as (system, demo):
        if options.nodes > 1:
            make_leader(system, f"node-{options.nodes}")
        uvloop.run(
            measure(system, demo["url"], demo["keys"]["agent"], is_keyed=options.keyed, wait_s=options.wait_s)
        )


if __name__ == "__main__":
    main()
