"""One lock that 1 to 512 agents contend for over HTTP, on one durable node.

Each agent waits for the lock, releases it at once and queues again. A hand-over should cost the same however
long the queue is. `cpu_ms` is the CPU time per hand-over of each kind of process, in the last run. The
benchmark fails if two agents hold the lock at once or a fencing token does not rise.

Run: python -m bench.locks
"""

import asyncio
import time

import uvloop

from bench.claims import Agent, CpuMeter
from bench.connection import Connection
from bench.figures import report
from bench.system import running_system
from tests.running import Up

CONTENDERS = (1, 8, 64, 512)
HAND_OVERS = 1_024
RUNS = 3


async def hand_overs_a_second(agents: list[Agent]) -> float:
    last_token = 0

    async def contend(agent: Agent) -> None:
        nonlocal last_token
        for _ in range(HAND_OVERS // len(agents)):
            held = await agent.post("locks/main/acquire", {"owner_id": agent.name, "ttl_s": 60, "wait_s": 30})
            assert held["fencing_token"] > last_token, held
            last_token = held["fencing_token"]
            # This is refused if the lock has been granted to another agent meanwhile.
            await agent.post("locks/main/release", {"owner_id": agent.name, "fencing_token": last_token})

    began_s = time.perf_counter()
    await asyncio.gather(*map(contend, agents))
    return HAND_OVERS / (time.perf_counter() - began_s)


async def measure(system: Up, url: str, key: str) -> None:
    meter = CpuMeter(system)
    for contenders in CONTENDERS:
        agents = [Agent(await Connection(url, key).open(), f"bench-{number}") for number in range(contenders)]
        rates = []
        for _ in range(RUNS):
            meter.start()
            rates.append(await hand_overs_a_second(agents))
        cpu_ms = {role: round(spent, 2) for role, spent in meter.ms_each(HAND_OVERS).items()}
        report("locks", "hand-overs", rates, "1/s", contenders=contenders, cpu_ms=cpu_ms)
        for agent in agents:
            agent.http.close()


def main() -> None:
    with running_system() as (system, demo):
        uvloop.run(measure(system, demo["url"], demo["keys"]["agent"]))


if __name__ == "__main__":
    main()
