"""The cost of a district's roster of mostly idle classes, and its effect on the active ones.

Twenty classes have a teacher's socket open, and once a second a student in one of them requests help. Then a
second worker joins and is killed, as in `bench.workers`. Goals: the teacher is notified within 2 s, and
within 5 s after kill -9.

Run: python -m bench.district [--classes 3000]
"""

import argparse
import asyncio
import random
import time
from itertools import islice
from typing import Any

import aiohttp

from bench.city import TIMEOUT, City, cpu_and_steal_s
from bench.figures import report
from bench.school import new_classes
from bench.system import running_system
from bench.workers import another_worker, report_waits, request_help_at_once, request_help_in_turn
from tests.running import Up

AT_WORK = 20
SETTLE_S = 45.0


async def measure(system: Up, demo: dict[str, Any], count: int) -> None:
    classes = dict(
        random.Random(1).sample([*new_classes(system.run_file()["database_url"], count).items()], AT_WORK)
    )
    pupils = (student_id for seats in zip(*classes.values(), strict=True) for student_id in seats)
    (first,) = system.pids("worker")
    async with aiohttp.ClientSession(timeout=TIMEOUT) as http:
        city = City(http, demo, classes)
        async with city.watched():
            await asyncio.sleep(SETTLE_S)
            await report_waits(
                city, "district", "at first", request_help_at_once(city, islice(pupils, AT_WORK))
            )
            before, began = cpu_and_steal_s(system), time.monotonic()
            await report_waits(city, "district", "at rest", request_help_in_turn(city, pupils))
            after, lasted_s = cpu_and_steal_s(system), time.monotonic() - began
            for role in ("worker", "postgres"):
                share = 100 * (after[role] - before[role]) / lasted_s
                report("district", f"processor, {role}", [share], "% of a core", classes=count)
            with another_worker(like=first):
                asking = request_help_in_turn(city, pupils, asyncio.ensure_future(asyncio.sleep(SETTLE_S)))
                await report_waits(city, "district", "while a second worker takes its share", asking)
            await report_waits(
                city,
                "district",
                "after kill -9 of the second",
                request_help_at_once(city, islice(pupils, AT_WORK)),
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--classes", type=int, default=3_000)
    options = parser.parse_args()
    with running_system() as (system, demo):
        asyncio.run(measure(system, demo, options.classes))


if __name__ == "__main__":
    main()
