"""Throughput of each agent command over HTTP, one command per request, against durable nodes.

Sessions register and send heartbeats, and tasks and locks go through their life cycles. Failing a task is not
measured, because a session that reports several failures in a row loses its tasks. Goal: 2,000/s from 8 to 64
connections.

Run: python -m bench.commands [--keyed] [--connections 64] [--nodes 1] [--calls 2000] [--runs 3]
"""

import argparse
import asyncio
import itertools
from collections import defaultdict
from typing import Any

import uvloop
from uuid_utils import uuid4

from bench.claims import Agent, keep_alive, max_rate
from bench.connection import Connection
from bench.figures import report
from bench.system import running_system

TASK_VERBS = ("enqueue", "claim", "start", "renew", "complete")
LOCK_VERBS = ("acquire_lock", "renew_lock", "release_lock")


class Worker(Agent):
    """An `Agent` with a method for every measured command."""

    def __init__(self, http: Connection, name: str) -> None:
        super().__init__(http, name)
        self.locks: list[dict[str, Any]] = []
        self._turns = itertools.count()

    async def register_another(self) -> None:
        await Agent(self.http, uuid4().hex).register()

    async def heartbeat(self) -> None:
        await self.post(f"sessions/{self.name}/heartbeat", {"lease_token": self.lease_token})

    async def enqueue(self) -> None:
        await self.post(
            "tasks",
            {"idempotency_key": uuid4().hex, "task_type": "bench", "task_data": {"by": self.name}},
        )

    async def start(self) -> None:
        await self._post_for_task(self._next_of(self.held), "start")

    async def renew(self) -> None:
        await self._post_for_task(self._next_of(self.held), "renew", progress={"percent": 50})

    async def acquire_lock(self) -> None:
        self.locks.append(
            await self.post(f"locks/{uuid4().hex}/acquire", {"owner_id": self.name, "ttl_s": 600})
        )

    async def renew_lock(self) -> None:
        await self._post_for_lock(self._next_of(self.locks), "renew")

    async def release_lock(self) -> None:
        await self._post_for_lock(self.locks.pop(), "release")

    def _next_of(self, items: list[dict[str, Any]]) -> dict[str, Any]:
        return items[next(self._turns) % len(items)]

    async def _post_for_task(self, task: dict[str, Any], verb: str, **more: Any) -> None:
        await self.post(f"tasks/{task['id']}/{verb}", {"claim_token": task["claim_token"], **more})

    async def _post_for_lock(self, lock: dict[str, Any], verb: str) -> None:
        await self.post(
            f"locks/{lock['lock_key']}/{verb}",
            {"owner_id": self.name, "fencing_token": lock["fencing_token"]},
        )


async def measure(url: str, key: str, options: argparse.Namespace) -> None:
    callers = options.connections
    connections = [await Connection(url, key, is_keyed=options.keyed).open() for _ in range(callers + 1)]
    agents: list[Agent] = [Worker(http, f"bench-{number}") for number, http in enumerate(connections[:-1])]
    await asyncio.gather(*(agent.register() for agent in agents))
    alive = asyncio.create_task(keep_alive(connections[-1], agents))
    rates = defaultdict(list)
    # The extra sessions register last. Otherwise their leases would expire during the other measurements.
    for verb in (*TASK_VERBS, *LOCK_VERBS, "heartbeat") * options.runs + ("register_another",) * options.runs:
        rates[verb].append(await max_rate(agents, verb, options.calls // callers))
    alive.cancel()
    for connection in connections:
        connection.close()
    for verb, values in rates.items():
        report(
            "commands",
            verb.replace("_", " "),
            values,
            "1/s",
            connections=callers,
            keyed=options.keyed,
            nodes=options.nodes,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keyed", action="store_true")
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--calls", type=int, default=2_000)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    with running_system(NODES=str(options.nodes)) as (_, demo):
        uvloop.run(measure(demo["url"], demo["keys"]["agent"], options))


if __name__ == "__main__":
    main()
