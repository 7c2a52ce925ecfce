"""Whether the PostgreSQL projection keeps up with a long queue worked off at full speed.

The queue is filled, then claimed and completed in batches over HTTP. Each rate includes the time until the
last change is projected, and *behind* is the delay from the last response to that moment. Afterwards every
task must have its result, attempt and history. Goal: 10,000 completions/s, projected at most a second later.

Run: python -m bench.projection [--tasks 48000] [--runs 3] [--nodes 1]
"""

import argparse
import asyncio
import time
import uuid
from collections import defaultdict

import psycopg
import uvloop

from bench.claims import Agent, CpuMeter, enqueue, keep_alive
from bench.connection import Connection
from bench.figures import report
from bench.system import running_system
from tests.running import Up

TASKS_PER_SESSION = 1_000
"""Tasks per session, which is the most that a session may hold."""
BATCH = 100
CONNECTIONS = 8
CAUGHT_UP_S = 300.0
ROW_COUNTS = (
    "SELECT (SELECT count(*) FROM coordination_distributedtask WHERE status = 'completed' AND result IS NOT NULL),"
    " (SELECT count(*) FROM coordination_taskattempt WHERE outcome = 'completed'),"
    " (SELECT count(*) FROM coordination_coordinationevent WHERE kind = 'task_completed')"
)


async def enqueues(agent: Agent) -> None:
    await enqueue(agent, uuid.uuid4().hex, TASKS_PER_SESSION)


async def claims(agent: Agent) -> None:
    body = {"session_name": agent.name, "lease_token": agent.lease_token, "max": BATCH}
    for _ in range(TASKS_PER_SESSION // BATCH):
        agent.held += (await agent.post("tasks/claim", body))["tasks"]


async def completions(agent: Agent) -> None:
    while agent.held:
        batch, agent.held = agent.held[:BATCH], agent.held[BATCH:]
        done = [{"id": one["id"], "claim_token": one["claim_token"], "result": {"ok": True}} for one in batch]
        await agent.post("tasks/complete", {"completions": done})


async def pairs(agent: Agent) -> None:
    await claims(agent)
    await completions(agent)


async def wait_for_projection(agent: Agent, database: psycopg.AsyncConnection) -> None:
    """Wait until the projection includes every command acknowledged so far.

    A fencing token is a revision, so acquiring a new lock yields the revision to wait for.
    """
    lock = await agent.post(f"locks/{uuid.uuid4().hex}/acquire", {"owner_id": agent.name, "ttl_s": 1})
    shown = "SELECT FROM coordination_projectionstate WHERE revision >= %s"
    async with asyncio.timeout(CAUGHT_UP_S):
        while not (await database.execute(shown, [lock["fencing_token"]])).rowcount:  # noqa: ASYNC110  polls the database
            await asyncio.sleep(0.02)


async def measure(system: Up, url: str, key: str, sessions: int, runs: int) -> None:
    connections = [await Connection(url, key).open() for _ in range(CONNECTIONS + 1)]
    agents = [Agent(connections[number % CONNECTIONS], f"bench-{number}") for number in range(sessions)]
    for agent in agents:
        await agent.register()
    alive = asyncio.create_task(keep_alive(connections[-1], agents))
    tasks, rates, behind, spent = sessions * TASKS_PER_SESSION, defaultdict(list), defaultdict(list), {}

    async def in_turn(phase, of_one_connection: list[Agent]) -> None:
        for agent in of_one_connection:
            await phase(agent)

    database_url = system.run_file()["database_url"]
    async with await psycopg.AsyncConnection.connect(database_url, autocommit=True) as database:
        for phase in (enqueues, claims, completions, enqueues, pairs) * runs:
            meter, began_s = CpuMeter(system), time.perf_counter()
            meter.start()
            await asyncio.gather(
                *(in_turn(phase, agents[first::CONNECTIONS]) for first in range(CONNECTIONS))
            )
            answered_s = time.perf_counter()
            await wait_for_projection(agents[0], database)
            rates[phase].append(tasks / (time.perf_counter() - began_s))
            behind[phase].append(time.perf_counter() - answered_s)
            spent[phase] = {role: round(ms * 1000) for role, ms in meter.ms_each(tasks).items()}
        row_counts = await (await database.execute(ROW_COUNTS)).fetchone()
    alive.cancel()
    for connection in connections:
        connection.close()
    for phase, values in rates.items():
        report("projection", f"{phase.__name__} in the rows", values, "1/s", tasks=tasks, cpu_us=spent[phase])
        report("projection", f"rows behind the last of the {phase.__name__}", behind[phase], "s", tasks=tasks)
    assert row_counts == (2 * tasks * runs,) * 3, (
        f"expected {2 * tasks * runs} each of results, attempts and events, found {row_counts}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=48_000)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--nodes", default="1")
    options = parser.parse_args()
    with running_system(NODES=options.nodes) as (system, demo):
        uvloop.run(
            measure(
                system, demo["url"], demo["keys"]["agent"], options.tasks // TASKS_PER_SESSION, options.runs
            )
        )


if __name__ == "__main__":
    main()
