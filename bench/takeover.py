"""The takeover of a killed worker's classes when every class is in a lesson.

Two workers share the classes, whose students send as in `bench.folding`. One worker is killed. At that moment a
student in each of forty classes requests help, and then another once a second for ten seconds. The takeover is
complete when the watermark of every partition is past the kill and less than three seconds old. A worker writes
watermarks when it has loaded its last class, and otherwise every two seconds. Goal: 5 s.

Run: python -m bench.takeover [--classes 400] [--runs 3]
"""

import argparse
import asyncio
import time
from itertools import islice
from typing import Any

import aiohttp
import psycopg

from bench.city import CLASSES, TIMEOUT, City
from bench.figures import report
from bench.folding import pupils_at_work
from bench.school import new_classes
from bench.system import running_system
from bench.workers import Notifications, another_worker, request_help_at_once, request_help_in_turn
from tests.running import Up

# Long enough for the second worker to take its share, and for its checkpoints to reach their usual age.
SHARED_S = 60.0
CATCHES_UP_MAX_S = 300.0
POLL_S = 0.1

_HAS_CAUGHT_UP = """
SELECT bool_and(cursor_received_at > greatest(to_timestamp(%s), clock_timestamp() - interval '3 s'))
FROM usability_streampartition
"""


async def time_to_catch_up(database_url: str) -> float:
    """Return the seconds from now until detection is up to date in every partition."""
    began_s = time.time()
    async with await psycopg.AsyncConnection.connect(database_url, autocommit=True) as database:
        while await (await database.execute(_HAS_CAUGHT_UP, [began_s])).fetchone() != (True,):
            assert time.time() - began_s < CATCHES_UP_MAX_S, "the worker did not catch up"
            await asyncio.sleep(POLL_S)
    return time.time() - began_s


async def longest_wait(city: City, notifications: Notifications) -> float:
    """Return the longest time that a teacher waited for one of these help requests, in seconds."""
    await asyncio.wait_for(asyncio.gather(*notifications), CATCHES_UP_MAX_S)
    return max(city.on_socket.took.values())


async def measure(system: Up, demo: dict[str, Any], classes: dict[str, list[str]], runs: int) -> None:
    watched = dict(islice(classes.items(), CLASSES))
    pupils = (student_id for seats in zip(*watched.values(), strict=True) for student_id in seats)
    (first,) = system.pids("worker")
    waits, takeovers = [], []
    async with aiohttp.ClientSession(timeout=TIMEOUT) as http:
        city = City(http, demo, watched)
        async with city.watched():
            for _ in range(runs):
                with another_worker(like=first):
                    await asyncio.sleep(SHARED_S)
                catching_up = asyncio.ensure_future(time_to_catch_up(system.run_file()["database_url"]))
                city.on_socket.took.clear()
                notifications = await request_help_at_once(city, islice(pupils, len(watched)))
                notifications += await request_help_in_turn(city, pupils)
                waits.append(await longest_wait(city, notifications))
                takeovers.append(await catching_up)
    report("takeover", "longest wait of a help request", waits, "s", classes=len(classes))
    report("takeover", "every class is up to date", takeovers, "s", classes=len(classes))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--classes", type=int, default=400)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    with running_system() as (system, demo):
        classes = new_classes(system.run_file()["database_url"], options.classes)
        with pupils_at_work(demo, classes):
            asyncio.run(measure(system, demo, classes, options.runs))


if __name__ == "__main__":
    main()
