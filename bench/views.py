"""Throughput of one web process on short requests that Django views answer.

The requests are those that learning content and Caliper sensors send, and those that agents use to read.
`about` does no work, so it shows the fixed overhead of any request. The roster has 1,200 students.

Run: python -m bench.views [--connections 64] [--seconds 3] [--runs 3]
"""

import argparse
import asyncio
import datetime as dt
import json
import random
import time
import uuid
from collections.abc import Awaitable, Callable
from itertools import chain
from typing import Any

import aiohttp
import psycopg

from bench.figures import report
from bench.school import new_classes
from bench.system import running_system
from bench.xapi import ITEMS, statement

APP = "maths"
CLASSES = 40


class Callers:
    """The simulated clients: an app with its API key, its students with session tokens, and an agent."""

    def __init__(self, http: aiohttp.ClientSession, keys: dict[str, str], pupils: list[str]) -> None:
        self._http, self._keys, self._pupils = http, keys, pupils
        self._tokens: dict[str, str] = {}
        self._task_id = ""

    async def prepare(self) -> None:
        for pupil in self._pupils:
            body = {"student_id": pupil, "app_name": APP}
            issued = await self._ask("POST", "/api/v1/usability/sessions", self._keys["metrics"], json=body)
            self._tokens[pupil] = issued["token"]
        task = {"task_type": "bench", "idempotency_key": "bench"}
        self._task_id = (await self._ask("POST", "/api/v1/tasks", self._keys["agent"], json=task))["id"]

    async def about(self) -> None:
        await self._ask("GET", "/xapi/about", self._keys["metrics"])

    async def task(self) -> None:
        await self._ask("GET", f"/api/v1/tasks/{self._task_id}", self._keys["agent"])

    async def statement_by_key(self) -> None:
        body = statement_of(random.choice(self._pupils))
        await self._ask("POST", "/xapi/statements", self._keys["metrics"], json=body)

    async def statement_by_token(self) -> None:
        pupil = random.choice(self._pupils)
        await self._ask("POST", "/xapi/statements", self._tokens[pupil], json=statement_of(pupil))

    async def state_by_token(self) -> None:
        pupil = random.choice(self._pupils)
        name = {"agent": json.dumps(agent_of(pupil)), "activityId": "urn:course", "stateId": "resume"}
        await self._ask("PUT", "/xapi/activities/state", self._tokens[pupil], params=name, data="x" * 1000)

    async def rating_by_token(self) -> None:
        pupil = random.choice(self._pupils)
        body = {"student_id": pupil, "app_name": APP, "session_id": uuid.uuid4().hex, "rating": 4}
        await self._ask("POST", "/api/v1/usability/ratings", self._tokens[pupil], json=body)

    async def caliper_event(self) -> None:
        body = envelope_of(random.choice(self._pupils))
        taken = await self._ask("POST", "/api/v1/usability/caliper", self._keys["metrics"], json=body)
        assert taken["accepted"] == 1, taken

    async def _ask(self, method: str, path: str, secret: str, **more: Any) -> Any:
        headers = {"Authorization": f"Bearer {secret}", "X-Experience-API-Version": "1.0.3"}
        async with self._http.request(method, path, headers=headers, **more) as answer:
            assert answer.ok, await answer.text()
            return await answer.json(content_type=None)


def agent_of(pupil: str) -> dict[str, object]:
    return {"account": {"homePage": "https://school.example", "name": pupil}}


def statement_of(pupil: str) -> dict[str, object]:
    return statement(random.randrange(ITEMS)) | {"actor": agent_of(pupil)}


def envelope_of(pupil: str) -> dict[str, object]:
    now = dt.datetime.now(tz=dt.UTC).isoformat()
    event = {
        "id": uuid.uuid4().urn,
        "type": "GradeEvent",
        "action": "Graded",
        "eventTime": now,
        "object": {"assignee": f"https://school.example/{pupil}", "assignable": "https://maths.example/7"},
        "generated": {"scoreGiven": 1, "maxScore": 1},
    }
    version = "http://purl.imsglobal.org/ctx/caliper/v1p2"
    return {"sensor": "https://maths.example", "sendTime": now, "dataVersion": version, "data": [event]}


async def per_second(call: Callable[[], Awaitable[None]], connections: int, seconds: float) -> float:
    began_s, answered = time.monotonic(), 0

    async def call_repeatedly() -> None:
        nonlocal answered
        while time.monotonic() < began_s + seconds:
            await call()
            answered += 1

    await asyncio.gather(*(call_repeatedly() for _ in range(connections)))
    return answered / (time.monotonic() - began_s)


async def measure(demo: dict[str, Any], pupils: list[str], options: argparse.Namespace) -> None:
    timeout, connector = aiohttp.ClientTimeout(total=30), aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(demo["url"], timeout=timeout, connector=connector) as http:
        callers = Callers(http, demo["keys"], pupils)
        await callers.prepare()
        names = (
            "about",
            "task",
            "statement_by_key",
            "statement_by_token",
            "state_by_token",
            "rating_by_token",
            "caliper_event",
        )
        rates: dict[str, list[float]] = {name: [] for name in names}
        for name in names * options.runs:
            rates[name].append(await per_second(getattr(callers, name), options.connections, options.seconds))
    for name, values in rates.items():
        report("views", name.replace("_", " "), values, "1/s", connections=options.connections)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    with running_system() as (system, demo):
        database_url = system.run_file()["database_url"]
        # A session token can use the record store only if the key that issued it is bound to an app.
        with psycopg.connect(database_url) as connection:
            connection.execute(
                "UPDATE gaia_site_apikey SET app_name = %s WHERE 'metrics:write' = ANY(scopes)", [APP]
            )
        asyncio.run(measure(demo, list(chain(*new_classes(database_url, CLASSES).values())), options))


if __name__ == "__main__":
    main()
