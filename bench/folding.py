"""One detection worker serving 200 classes: observations per CPU second, and memory per student.

Calm simulated students send through the web process at the rate measured in classrooms, each every two
seconds like gaia.js. The worker runs in this process, so that its objects can be measured. Its CPU time
covers the stream, sweeps, policies, decisions and checkpoints, but not the periodic duties, PostgreSQL or
Redis. The states have only grown for the length of the run; `bench.detection` measures them at their largest.
Goals: 50,000 observations per second, and 4 KiB per student.

With --stall N, the worker pauses for N seconds at the end. The figures are then the time and memory it needs
to catch up.

With --in-use, students belong to six classes, teachers have begun lessons, and detector profiles are stored
(see `bench.school`).

With --database-url, the system uses that empty database and leaves its rows there. Use it to measure TimescaleDB.

Run: python -m bench.folding [--classes 200] [--seconds 60] [--stall 0] [--in-use] [--database-url URL]
"""

import argparse
import asyncio
import math
import multiprocessing
import os
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import chain, count
from typing import Any, NamedTuple

import django
import msgspec
import psutil
from asgiref.sync import sync_to_async
from django.conf import settings
from django.utils import timezone
from prometheus_client import REGISTRY

from bench.connection import Connection
from bench.detection import size_in_memory
from bench.figures import report
from bench.ingest import METRICS
from bench.school import PUPILS_A_CLASS, new_classes
from bench.system import running_system
from gaia_site.runtime import tune_gc
from usability.simulator import ClassSimulator
lazy from usability.management.commands.usability_worker import REST_S
lazy from usability.worker.intake import waiting_count
lazy from usability.worker.loop import Worker

APP = "simulated-maths"
BATCH_EVERY_S = 2.0
# Students are split into this many groups, which send in turn. Each group shares one request, because the web
# process is not what is being measured.
TURNS = 40
BATCH_MAX = 5_000  # the API's limit, which a delayed turn can exceed
# Time for the worker to set up its rooms and for the simulated students to start (within 20 s).
WARM_UP_S = 25.0
SAMPLE_S = 10.0
CAUGHT_UP_MS = 2_000
CATCHES_UP_MAX_S = 600.0


class Sample(NamedTuple):
    """One measured interval: its wall time, the CPU time used, and the observations folded."""

    lasted_s: float
    used_s: float
    observations: float


class MemoryUse(NamedTuple):
    """The worker's memory use. `waiting` counts the rows it has read but not yet folded."""

    state_bytes: int
    all_bytes: int
    waiting: int


async def send(demo: dict[str, Any], student_ids: list[str]) -> None:
    """Send the simulated metrics of these students forever."""
    connection = await Connection(demo["url"], demo["keys"]["metrics"]).open()
    began_s = time.time()
    lessons: list[list[ClassSimulator]] = [[] for _ in range(TURNS)]
    for number, pupil in enumerate(student_ids):
        lesson = ClassSimulator([pupil], seed=1, start_ms=round(began_s * 1000), app_name=APP, struggles=0)
        lessons[number % TURNS].append(lesson)
    for turn in count():
        await asyncio.sleep(began_s + turn * BATCH_EVERY_S / TURNS - time.time())
        now_ms = round(time.time() * 1000)
        metrics = [metric for lesson in lessons[turn % TURNS] for metric in lesson.until(now_ms)]
        for begin in range(0, len(metrics), BATCH_MAX):
            batch = metrics[begin : begin + BATCH_MAX]
            status, answer = await connection.post(METRICS, msgspec.json.encode(batch))
            assert status == 202, answer


def run_senders(demo: dict[str, Any], student_ids: list[str]) -> None:
    asyncio.run(send(demo, student_ids))


@contextmanager
def pupils_at_work(demo: dict[str, Any], classes: dict[str, list[str]]) -> Generator[None]:
    """Send the metrics of these classes from another process until the block ends."""
    pupils = multiprocessing.Process(target=run_senders, args=(demo, list(chain(*classes.values()))))
    pupils.start()
    try:
        yield
        assert pupils.is_alive(), "the pupils have stopped sending"
    finally:
        pupils.kill()


def observations_folded(worker: Worker) -> float:
    """Return how many rows the worker has read, without those that are still waiting in it."""
    read = sum(
        REGISTRY.get_sample_value("gaia_detection_rows_total", {"source": source}) or 0
        for source in ("stream", "rows")
    )
    return read - waiting_count(worker.rooms.values())


def work(worker: Worker, seconds: float) -> None:
    """Step the worker for `seconds`, as `manage.py usability_worker` does."""
    ends_s = time.monotonic() + seconds
    while time.monotonic() < ends_s:
        if not worker.step():
            time.sleep(REST_S)


def sample_worker(worker: Worker) -> Sample:
    """Run the worker for `SAMPLE_S` and return the measurements."""
    folded, used_s, began_s = observations_folded(worker), time.process_time(), time.monotonic()
    work(worker, SAMPLE_S)
    return Sample(
        lasted_s=time.monotonic() - began_s,
        used_s=time.process_time() - used_s,
        observations=observations_folded(worker) - folded,
    )


def memory_of(worker: Worker) -> MemoryUse:
    """Measure the worker's memory.

    Call this only at the end. It blocks the worker for seconds, and the resulting backlog would distort later
    measurements.
    """
    return MemoryUse(
        state_bytes=size_in_memory([room.state for room in worker.rooms.values()]),
        all_bytes=size_in_memory(worker),
        waiting=waiting_count(worker.rooms.values()),
    )


def measure_stall(worker: Worker, seconds: float) -> None:
    """Pause the worker for `seconds`, then report the time and memory it needs to catch up.

    It has caught up when it has all its rooms again and no room's clock lags by `CAUGHT_UP_MS` or more.
    """
    rooms, most_bytes = len(worker.rooms), 0
    time.sleep(seconds)
    began_s = time.monotonic()
    while True:
        assert time.monotonic() - began_s < CATCHES_UP_MAX_S, "the worker did not catch up"
        work(worker, 0.5)
        most_bytes = max(most_bytes, psutil.Process().memory_info().rss)
        oldest_ms = min((room.state.clock_ms for room in worker.rooms.values()), default=0)
        if len(worker.rooms) >= rooms and time.time() * 1000 - oldest_ms < CAUGHT_UP_MS:
            break
    about = {"rooms": rooms, "stall_s": seconds}
    report("folding", "caught up after a stall", [round(time.monotonic() - began_s, 1)], "s", **about)
    report("folding", "memory meanwhile", [most_bytes >> 20], "MiB", **about)


def measure(options: argparse.Namespace) -> None:
    """Set up Django, run a worker in this process, and report the figures."""
    django.setup()
    with ThreadPoolExecutor(1) as sweeper:
        worker = Worker("bench", redis_url=settings.GAIA.redis_url, clock=timezone.now, sweeper=sweeper)
        tune_gc()
        work(worker, WARM_UP_S)
        samples = [sample_worker(worker) for _ in range(math.ceil(options.seconds / SAMPLE_S))]
        if options.stall:
            measure_stall(worker, options.stall)
        else:
            report_samples(samples, memory_of(worker), options.classes, is_in_use=options.in_use)


def report_samples(samples: list[Sample], memory: MemoryUse, classes: int, *, is_in_use: bool) -> None:
    rates = [round(one.observations / one.used_s) for one in samples]
    share = sum(one.used_s for one in samples) / sum(one.lasted_s for one in samples)
    about = {"classes": classes, "in_use": is_in_use, "of_a_core": round(share, 2)}
    report("folding", "observations", rates, "1/s of CPU time", **about)
    pupils = classes * PUPILS_A_CLASS
    other_bytes = (memory.all_bytes - memory.state_bytes) // pupils
    report("folding", "state at the end", [memory.state_bytes // pupils], "bytes a pupil")
    report(
        "folding", "beside the state at the end", [other_bytes], "bytes a pupil", waiting_rows=memory.waiting
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--classes", type=int, default=200)
    parser.add_argument(
        "--seconds", type=float, default=60.0, help="at least 40, because the worker keeps ids for a minute"
    )
    parser.add_argument("--stall", type=float, default=0.0)
    parser.add_argument("--in-use", action="store_true")
    parser.add_argument("--database-url", default="")
    options = parser.parse_args()
    settings = {"FRUSTRATION_DETECTION_ENABLED": "false", "DATABASE_URL": options.database_url}
    with running_system(**settings) as (system, demo):
        classes = new_classes(system.run_file()["database_url"], options.classes, is_in_use=options.in_use)
        os.environ.update(GAIA_DATA_DIR=str(system.data), DJANGO_SETTINGS_MODULE="gaia_site.settings")
        with pupils_at_work(demo, classes):
            # As in `usability_worker`, hints go through a lasting event loop, which keeps its Redis connection.
            asyncio.run(sync_to_async(measure, thread_sensitive=False)(options))


if __name__ == "__main__":
    main()
