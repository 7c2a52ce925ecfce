"""The effect on other classes of single batches that cost detection far more than their size suggests.

Two workers run. For each batch, one class sends it, within all limits of the API. For the next ten seconds, a student
in another class requests help once a second, and the time until the teacher's socket reports it is measured.
Goal: 2 s.

Run: python -m bench.costly
"""

import argparse
import asyncio
import json
from typing import Any

import aiohttp

from bench.city import APP, CLASSES, TIMEOUT, City
from bench.connection import Connection
from bench.ingest import METRICS
from bench.school import new_classes
from bench.system import running_system
from bench.workers import another_worker, report_waits, request_help_in_turn
from tests.running import Up

type Batch = list[dict[str, Any]]


def wrong_answer(student_id: str, app_name: str, age_ms: int) -> dict[str, Any]:
    metric = {"student_id": student_id, "app_name": app_name, "metric_type": "answer", "metric_value": 0}
    return metric | {"metadata": {"item": "q1", "skill": "s1", "age_ms": age_ms}}


def looping_button(pupils: list[str]) -> Batch:
    button = {"student_id": pupils[0], "app_name": APP, "metric_type": "help_request"}
    return [
        button | {"metric_value": 1 - n % 2, "metadata": {"age_ms": 20_000 - 5 * n}} for n in range(4_000)
    ]


def many_answers(pupils: list[str]) -> Batch:
    return [wrong_answer(pupil, APP, age_ms) for age_ms in range(96_000, 0, -600) for pupil in pupils]


def many_apps(pupils: list[str]) -> Batch:
    apps = [f"app-{number}" for number in range(32)]
    return [
        wrong_answer(pupil, app, age_ms)
        for age_ms in range(45_000, 0, -9_000)
        for app in apps
        for pupil in pupils
    ]


BATCHES = {
    "a help button in a loop": looping_button,
    "160 wrong answers of each pupil": many_answers,
    "5 wrong answers of each pupil in each of 32 apps": many_apps,
}


async def measure(system: Up, demo: dict[str, Any]) -> None:
    classes = new_classes(system.run_file()["database_url"], CLASSES)
    rosters = list(classes.values())
    others = (student_id for seats in zip(*rosters[len(BATCHES) :], strict=True) for student_id in seats)
    (first,) = system.pids("worker")
    async with aiohttp.ClientSession(timeout=TIMEOUT) as http:
        city = City(http, demo, classes)
        async with city.watched():
            with another_worker(like=first):
                await asyncio.wait(await request_help_in_turn(city, others))  # while it takes its share
                for (name, batch_of), pupils in zip(BATCHES.items(), rosters, strict=False):
                    connection = await Connection(demo["url"], demo["keys"]["metrics"]).open()
                    status, answer = await connection.post(METRICS, json.dumps(batch_of(pupils)).encode())
                    assert status == 202, answer
                    await report_waits(city, "costly", f"after {name}", request_help_in_turn(city, others))


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    with running_system() as (system, demo):
        asyncio.run(measure(system, demo))


if __name__ == "__main__":
    main()
