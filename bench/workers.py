"""The effect of a flood of metrics, and then of a killed worker, on other classes.

A million metrics are sent as fast as they are accepted, first from one student and then, in a fresh system,
from twenty classes. Once a second a student in one of twenty other classes requests help, and the time until
the teacher's socket reports it is measured. Then a second worker joins and is killed, and at that moment one
student in each of those twenty classes requests help. Goals: 2 s, and 5 s after kill -9.

Run: python -m bench.workers [--metrics 1000000]
"""

import argparse
import asyncio
import json
import math
import random
import subprocess
import sys
import time
from collections.abc import Awaitable, Generator, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any

import aiohttp

from bench.city import APP, CLASSES, NOTIFY_TIMEOUT_S, TIMEOUT, City
from bench.connection import Connection
from bench.figures import percentile, report
from bench.ingest import BATCH, METRICS
from bench.school import PUPILS_A_CLASS, new_classes
from bench.system import running_system
from tests.running import ROOT, Up

CONNECTIONS = 4
FLOODED_CLASSES = 20
ROUND_S = 10.0

type Notifications = list[asyncio.Future[None]]


async def flood(demo: dict[str, Any], student_ids: list[str], count: int) -> None:
    metric = {"app_name": APP, "metric_type": "keypress", "metric_value": 1}
    body = json.dumps([metric | {"student_id": random.choice(student_ids)} for _ in range(BATCH)]).encode()

    async def send() -> None:
        connection = await Connection(demo["url"], demo["keys"]["metrics"]).open()
        for _ in range(count // BATCH // CONNECTIONS):
            status, answer = await connection.post(METRICS, body)
            assert status == 202, answer

    began = time.perf_counter()
    await asyncio.gather(*(send() for _ in range(CONNECTIONS)))
    report(
        "workers",
        "flood",
        [count / (time.perf_counter() - began)],
        "1/s",
        metrics=count,
        pupils=len(student_ids),
    )


async def request_help_in_turn(
    city: City, pupils: Iterator[str], until: asyncio.Future[None] | None = None
) -> Notifications:
    """Request help for one student per second, for one round or in rounds until `until` is done."""
    notifications = await city.ask_for_help(pupils, time.monotonic() + ROUND_S)
    while until is not None and not until.done():
        notifications += await city.ask_for_help(pupils, time.monotonic() + ROUND_S)
    return notifications


async def request_help_at_once(city: City, pupils: Iterator[str]) -> Notifications:
    return [
        one for (one,) in await asyncio.gather(*(city.ask_for_help([pupil], math.inf) for pupil in pupils))
    ]


async def report_waits(city: City, bench: str, when: str, asking: Awaitable[Notifications]) -> None:
    """Print how long the teachers waited for the help requests that `asking` sends."""
    city.on_socket.took.clear()
    notifications = await asking
    await asyncio.wait(notifications, timeout=4 * NOTIFY_TIMEOUT_S)
    took = list(city.on_socket.took.values())
    assert len(took) == len(notifications), (
        f"{len(took)} of {len(notifications)} requests for help arrived {when}"
    )
    p50 = round(percentile(took, 0.5), 2)
    report(
        bench, f"longest wait of another class, {when}", [max(took)], "s", p50=p50, asked=len(notifications)
    )


@contextmanager
def another_worker(*, like: int) -> Generator[None]:
    """Run a second worker with the environment of process `like`, and kill it when the block ends."""
    settings = dict(one.split("=", 1) for one in Path(f"/proc/{like}/environ").read_text().split("\0") if one)
    del settings["METRICS_ADDR"]
    command = [sys.executable, "manage.py", "usability_worker"]
    with subprocess.Popen(command, cwd=ROOT, env=settings, stdout=sys.stderr) as worker:
        try:
            yield
            assert worker.poll() is None, "the second worker exited unexpectedly"
        finally:
            worker.kill()


async def measure(system: Up, demo: dict[str, Any], count: int, senders: int) -> None:
    classes = new_classes(system.run_file()["database_url"], CLASSES)
    rosters = list(classes.values())
    flooding_pupils = [student_id for roster in rosters[:FLOODED_CLASSES] for student_id in roster][:senders]
    others = rosters[FLOODED_CLASSES:]
    pupils = (student_id for seats in zip(*others, strict=True) for student_id in seats)
    (first,) = system.pids("worker")
    async with aiohttp.ClientSession(timeout=TIMEOUT) as http:
        city = City(http, demo, classes)
        async with city.watched():
            await report_waits(city, "workers", "at rest", request_help_in_turn(city, pupils))
            flooding = asyncio.ensure_future(flood(demo, flooding_pupils, count))
            await report_waits(
                city, "workers", "during the flood", request_help_in_turn(city, pupils, flooding)
            )
            await flooding
            with another_worker(like=first):
                await report_waits(
                    city,
                    "workers",
                    "while a second worker takes its share",
                    request_help_in_turn(city, pupils),
                )
            await report_waits(
                city,
                "workers",
                "after kill -9 of the second",
                request_help_at_once(city, islice(pupils, len(others))),
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--metrics", type=int, default=1_000_000)
    options = parser.parse_args()
    for senders in (1, FLOODED_CLASSES * PUPILS_A_CLASS):
        with running_system() as (system, demo):
            asyncio.run(measure(system, demo, options.metrics, senders))


if __name__ == "__main__":
    main()
