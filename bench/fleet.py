"""A fleet of 1,000 sessions working through 10,000 tasks a minute, one task per request.

Each session behaves like `gaia_agent.py run`: it long-polls for a task, starts it, works for a few seconds,
completes it, and sends heartbeats. It reuses its connections. Registrations and the producer's enqueues carry
an Idempotency-Key, and claims a `request_id`. The sessions first wait idle, then the tasks arrive.

A task's wait is measured from when it was due to be sent. In the end every task must be a completed row with
a single attempt and no lease may have expired, even if `--kill` kills the first web process or node halfway
through.

With `--push`, sessions accept pushed tasks and claim no others. With `--planned`, each task has an 8 KB
prompt and a 4 KB result, belongs to one of 50 lessons, and depends on the most recently completed task.
`--sockets` and `--streams` add that many WebSocket and SSE subscribers to the events.
`--kept` begins with that many stored responses from the last 24 hours, which expire during the run as they
would on a fleet's second day. Each million takes about 1 GB of disk. `--random-keys` sends UUIDv4s as
idempotency keys, instead of the agent client's UUIDv7s.

Run: python -m bench.fleet [--sessions 1000] [--tasks-a-minute 10000] [--seconds 60] [--nodes 1] [--kill
web|node] [--push] [--planned] [--sockets 0] [--streams 0] [--kept 0] [--random-keys]
"""

import argparse
import asyncio
import json
import os
import random
import re
import signal
import time
from collections import Counter, defaultdict
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

import aiohttp
import psycopg
import uvloop
from uuid_utils import uuid4, uuid7

from bench.claims import CpuMeter
from bench.connection import Connection
from bench.figures import percentile, report
from bench.system import running_system
from coordination.agent.gaia_agent import LONG_POLL_S, REPEATABLE, RETRYABLE_STATUSES
from gaia_site.runtime import raise_open_file_limit
from tests.running import Up

BENCH = "fleet"
ARRIVING_S = 10.0
WORK_S = (1.0, 5.0)
FINISH_S = 120.0
LESSONS = 50
RESPONSES = "gaia_site_idempotencyrecord"


class Fleet:
    """The simulated sessions, the task producer, and their measurements."""

    def __init__(self, url: str, key: str, *, is_pushed: bool, has_random_keys: bool) -> None:
        self._new_key = uuid4 if has_random_keys else uuid7
        self._url, self._key, self._is_pushed = url, key, is_pushed
        self._lessons: list[str] = []
        self._last_completed: list[str] = []
        self._rng = random.Random(7)
        self.took_ms: defaultdict[str, list[float]] = defaultdict(list)
        self.waited_ms: list[float] = []
        self.put_off: Counter[str] = Counter()
        self.completed = 0

    async def post(self, idle: list[Connection], path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Post over a connection from `idle`, or a new one, and return the decoded response.

        The call is retried every second while the connection fails or the server says to try later.
        """
        verb, began_s = path.rpartition("/")[2], time.perf_counter()
        key = None if path.endswith(REPEATABLE) else str(self._new_key())
        while True:
            with suppress(ConnectionError):
                http = idle.pop() if idle else await Connection(self._url, self._key).open()
                status, answer = await http.post(f"/api/v1/{path}", json.dumps(body).encode(), key=key)
                idle.append(http)
                if status not in RETRYABLE_STATUSES:
                    break
            self.put_off[verb] += 1
            await asyncio.sleep(1)
        assert status < 300, (path, answer)
        self.took_ms[verb].append((time.perf_counter() - began_s) * 1000)
        return json.loads(answer)

    async def session(self, name: str, begin_in_s: float) -> None:
        await asyncio.sleep(begin_in_s)
        post = partial(self.post, [])
        session = {"session_name": name, "tier": "worker", "provider": "claude"}
        lease = await post("sessions", session | {"accepts_push": self._is_pushed})
        body = {
            "session_name": name,
            "wait_s": LONG_POLL_S,
            "task_types": ["none"] if self._is_pushed else [],
        }
        token = {"lease_token": lease["lease_token"]}

        async def beat() -> None:
            while True:
                await asyncio.sleep(lease["heartbeat_interval_s"])
                await post(f"sessions/{name}/heartbeat", token)

        async def work() -> None:
            while True:
                claimed = await post("tasks/claim", body | token | {"request_id": uuid4().hex})
                for task in claimed["tasks"]:
                    self.waited_ms.append((time.perf_counter() - task["task_data"]["due_s"]) * 1000)
                    held = {"claim_token": task["claim_token"]}
                    await post(f"tasks/{task['id']}/start", held)
                    await asyncio.sleep(self._rng.uniform(*WORK_S))
                    result = {"output": self._text(4_000)} if self._lessons else {"ok": True}
                    await post(f"tasks/{task['id']}/complete", held | {"result": result})
                    self._last_completed = [task["id"]]
                    self.completed += 1

        await asyncio.gather(beat(), work())

    async def plan(self) -> None:
        """Create the lessons to which all later tasks belong."""
        post = partial(self.post, [])
        self._lessons = [(await post("lessons", {"title": f"Part {n}"}))["id"] for n in range(LESSONS)]

    async def send(self, count: int, seconds: float) -> None:
        """Enqueue `count` tasks evenly over `seconds`, without waiting for earlier responses (open loop)."""
        post, began_s = partial(self.post, []), time.perf_counter()
        async with asyncio.TaskGroup() as sending:
            for number in range(count):
                due_s = began_s + seconds * number / count
                await asyncio.sleep(due_s - time.perf_counter())
                sending.create_task(post("tasks", self._task(number, due_s)))

    def _task(self, number: int, due_s: float) -> dict[str, Any]:
        task = {"idempotency_key": f"t-{number}", "task_type": "bench", "task_data": {"due_s": due_s}}
        if self._lessons:
            task["task_data"]["prompt"] = self._text(8_000)
            task |= {"lesson_id": self._rng.choice(self._lessons), "depends_on": self._last_completed}
        return task

    def _text(self, length: int) -> str:
        return self._rng.randbytes(length // 2).hex()


def completed_once(database_url: str) -> int:
    with psycopg.connect(database_url) as connection:
        return connection.execute(
            "SELECT count(*) FROM coordination_distributedtask WHERE task_type = 'bench' AND status = 'completed'"
            " AND retry_count = 0 AND result IS NOT NULL"
        ).fetchone()[0]


def keep_responses(database_url: str, count: int) -> None:
    """Store `count` responses for the caller of the only stored one, spread over the last 24 hours."""
    with psycopg.connect(database_url, autocommit=True) as connection:
        # Building this index afterwards is many times faster than inserting its random keys one by one.
        (unique,) = connection.execute(
            "SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conname = 'idempotency_key_once'"
        ).fetchone()
        connection.execute(f"ALTER TABLE {RESPONSES} DROP CONSTRAINT idempotency_key_once")
        connection.execute(
            f"INSERT INTO {RESPONSES} (caller, method, path, key, body_digest, started_at, answered_at, status, headers, body)"
            " SELECT caller, method, '/api/v1/tasks', encode(sha256(int8send(n)), 'hex'), body_digest,"
            "   now() - interval '24 h' * n / %(count)s, now(), 200, headers, repeat('x', 400)::bytea"
            f" FROM (SELECT * FROM {RESPONSES} LIMIT 1) one, generate_series(%(count)s::bigint, 1, -1) n",
            {"count": count},
        )
        connection.execute(f"ALTER TABLE {RESPONSES} ADD CONSTRAINT idempotency_key_once {unique}")
        connection.execute(f"VACUUM ANALYZE {RESPONSES}")
        connection.execute("CHECKPOINT")


def wal_bytes(database_url: str) -> int:
    with psycopg.connect(database_url) as connection:
        return connection.execute("SELECT (pg_current_wal_lsn() - '0/0')::bigint").fetchone()[0]


def bytes_a_response(database_url: str) -> float:
    """Return the disk space of a stored response, with its share of the indexes and of dead rows."""
    with psycopg.connect(database_url) as connection:
        query = f"SELECT pg_total_relation_size('{RESPONSES}') / count(*) FROM {RESPONSES}"
        return connection.execute(query).fetchone()[0]


async def listen(url: str, key: str, ages_ms: list[float], *, is_socket: bool) -> None:
    """Read events forever. Once a second, add the age of the first event in a chunk to `ages_ms`."""
    await asyncio.sleep(random.uniform(0, ARRIVING_S))
    headers = {"Authorization": f"Bearer {key}", "Accept": "text/event-stream"}
    async with aiohttp.ClientSession(url, headers=headers, timeout=aiohttp.ClientTimeout()) as http:
        if is_socket:
            pieces = (frame.data.encode() async for frame in await http.ws_connect("/ws/coordination/"))
        else:
            stream = await http.get("/api/v1/events", raise_for_status=True)
            pieces = stream.content.iter_any()
        noted_s = 0.0
        async for piece in pieces:
            if time.time() > noted_s + 1 and (found := re.search(rb'"at":"(.+?)"', piece)):
                noted_s = time.time()
                ages_ms.append(1000 * (noted_s - datetime.fromisoformat(found[1].decode()).timestamp()))
    raise ConnectionError("a listener was cut off")


def cores(meter: CpuMeter, seconds: float) -> dict[str, float]:
    return {role: round(ms / 1000 / seconds, 2) for role, ms in meter.ms_each(1).items()}


async def measure(system: Up, key: str, options: argparse.Namespace) -> None:
    fleet = Fleet(system.url, key, is_pushed=options.push, has_random_keys=options.random_keys)
    meter = CpuMeter(system)
    database_url = system.run_file()["database_url"]
    if options.kept:
        await fleet.post([], "lessons", {"title": "Yesterday"})
        keep_responses(database_url, options.kept)
    if options.planned:
        await fleet.plan()
    count = round(options.tasks_a_minute * options.seconds / 60)
    ages_ms: list[float] = []
    async with asyncio.TaskGroup() as running:
        sessions = [
            running.create_task(fleet.session(f"fleet-{number}", ARRIVING_S * number / options.sessions))
            for number in range(options.sessions)
        ]
        listeners = [
            running.create_task(listen(system.url, key, ages_ms, is_socket=number < options.sockets))
            for number in range(options.sockets + options.streams)
        ]
        await asyncio.sleep(ARRIVING_S)
        meter.start()
        logged_before = wal_bytes(database_url)
        await asyncio.sleep(LONG_POLL_S)
        logged_while_idle = wal_bytes(database_url) - logged_before
        spent = {"while all wait": cores(meter, LONG_POLL_S)}
        fleet.took_ms.clear()
        ages_ms.clear()
        meter.start()
        began_s, logged_before = time.perf_counter(), wal_bytes(database_url)
        if options.kill:
            victim = system.pids(options.kill)[0]
            asyncio.get_running_loop().call_later(options.seconds / 2, os.kill, victim, signal.SIGKILL)
        await fleet.send(count, options.seconds)
        if not options.kill:
            spent["at work"] = cores(meter, time.perf_counter() - began_s)
        async with asyncio.timeout(FINISH_S):
            while fleet.completed < count or completed_once(database_url) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.25)
        for one in (*sessions, *listeners):
            one.cancel()
    given = vars(options)
    for name, used in spent.items():
        report(BENCH, f"processor {name}", [sum(used.values()) - used["client"]], "cores", of=used, **given)
    answered = {f"{verb} answered": took for verb, took in fleet.took_ms.items() if verb != "claim"}
    heard = {"an event reaches a listener": ages_ms} if listeners else {}
    for name, took in ({"a task waits for its session": fleet.waited_ms} | answered | heard).items():
        report(
            BENCH,
            f"{name}, p99",
            [percentile(took, 0.99)],
            "ms",
            p50=round(percentile(took, 0.5), 1),
            **given,
        )
    report(BENCH, "calls put off", [fleet.put_off.total()], "calls", of=fleet.put_off, **given)
    report(BENCH, "write-ahead log while all wait", [logged_while_idle / LONG_POLL_S], "bytes/s", **given)
    report(
        BENCH, "write-ahead log a task", [(wal_bytes(database_url) - logged_before) / count], "bytes", **given
    )
    if not options.kept:
        report(BENCH, "a stored response", [bytes_a_response(database_url)], "bytes", **given)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sessions", type=int, default=1_000)
    parser.add_argument("--tasks-a-minute", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--kill", choices=("web", "node"))
    parser.add_argument("--push", action="store_true")
    parser.add_argument("--planned", action="store_true")
    parser.add_argument("--sockets", type=int, default=0)
    parser.add_argument("--streams", type=int, default=0)
    parser.add_argument("--kept", type=int, default=0)
    parser.add_argument("--random-keys", action="store_true")
    options = parser.parse_args()
    with running_system(NODES=str(options.nodes)) as (system, demo):
        # Raise the open-file limit only now, so that the system does not inherit it and has to raise its own.
        raise_open_file_limit()
        uvloop.run(measure(system, demo["keys"]["agent"], options))


if __name__ == "__main__":
    main()
